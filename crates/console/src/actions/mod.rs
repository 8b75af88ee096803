//! The `POST` and `DELETE` routes of `/api/v1`. The cluster's own checks and ACLs apply. Every route reports the old and new
//! values, and stops before the change if the request is a dry run. A request that loses data must repeat the name of its topic
//! or group as confirmation.

mod body;
mod groups;
mod produce;
mod replica_settings;
mod replicas;
mod topics;

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use serde_json::{Value, json};
use tools::client::consumer::TopicPartition;
use tools::client::{Client, ClientError};

use crate::api::{ApiError, Session, parts};
use crate::parameters::check_change;
use crate::request::Request;
use crate::response::Response;
use crate::topics::require_topic;
use body::Body;

/// An error message names at most this many partitions.
const NAMED_MAX: usize = 20;
/// A response lists at most this many changes, and counts all.
const CHANGES_MAX: usize = 500;
/// This stands for an old value that the cluster does not report.
const UNKNOWN: &str = "unknown";

/// An HTTP status and a message.
#[derive(Debug)]
struct ActionError(&'static str, String);

type Result<T> = std::result::Result<T, ActionError>;

impl ActionError {
    fn conflict(why: String) -> ActionError {
        ActionError("409 Conflict", why)
    }

    fn not_found(why: String) -> ActionError {
        ActionError("404 Not Found", why)
    }
}

impl From<String> for ActionError {
    fn from(why: String) -> ActionError {
        ActionError("400 Bad Request", why)
    }
}

impl From<&str> for ActionError {
    fn from(why: &str) -> ActionError {
        why.to_owned().into()
    }
}

impl From<ApiError> for ActionError {
    fn from(error: ApiError) -> ActionError {
        ActionError(error.status, error.message)
    }
}

impl From<ClientError> for ActionError {
    fn from(error: ClientError) -> ActionError {
        let is_rejection = error.code().is_some();
        match ApiError::from(error) {
            error if is_rejection && !error.status.starts_with("403") => ActionError::conflict(error.message),
            error => error.into(),
        }
    }
}

/// One request for a change, and the report on it.
struct Action<'a> {
    session: &'a mut Session,
    request: &'a Request,
    is_dry_run: bool,
    report: Value,
    changes: Vec<Value>,
    change_count: usize,
    warnings: Vec<String>,
}

impl Action<'_> {
    /// `None` means that there is no value.
    fn record_change(&mut self, subject: impl Into<String>, old: impl Into<Value>, new: impl Into<Value>) {
        self.change_count += 1;
        if self.changes.len() < CHANGES_MAX {
            self.changes.push(json!({ "subject": subject.into(), "old": old.into(), "new": new.into() }));
        }
    }

    fn warn(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if self.warnings.len() < NAMED_MAX && !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Reports the body that makes exactly the listed changes, even after the partitions have grown.
    fn pin(&mut self, body: Value) {
        if self.is_dry_run {
            self.report["body"] = body;
        }
    }

    fn require_confirmation(&mut self, name: &str, loss: &str) -> Result<()> {
        self.report["confirm"] = name.into();
        match self.is_dry_run || self.request.text("confirm") == Some(name) {
            true => Ok(()),
            false => Err(format!("{loss}: confirm={name} has to be among the parameters").into()),
        }
    }

    /// Returns the listed partitions after checking that they exist, or all.
    fn partitions(&mut self, topic: &str, listed: Option<Vec<i32>>) -> Result<Vec<i32>> {
        let existing = &require_topic(&mut self.session.client, topic)?.partitions;
        let Some(listed) = listed else { return Ok(existing.keys().copied().collect()) };
        match listed.iter().find(|number| !existing.contains_key(number)) {
            Some(number) => Err(ActionError::not_found(format!("there is no partition {topic}-{number}"))),
            None => Ok(listed),
        }
    }
}

pub fn respond(session: &mut Session, path: &str, request: &Request) -> Response {
    let is_dry_run = request.flag("dry_run");
    let (report, changes, warnings) = (json!({ "dry_run": is_dry_run }), Vec::new(), Vec::new());
    session.client.doubtful_changes = 0;
    let mut action = Action { session, request, is_dry_run, report, changes, change_count: 0, warnings };
    match route(&mut action, path) {
        Ok(summary) => {
            action.warnings.extend(action.session.client.may_be_outdated().then(|| crate::api::OUTDATED.to_owned()));
            let mut report = action.report;
            (report["summary"], report["warnings"]) = (summary.into(), action.warnings.into());
            (report["changes"], report["change_count"]) = (action.changes.into(), action.change_count.into());
            Response::json(report)
        }
        // A retry of a change that has taken effect is rejected, for example because the topic now exists.
        Err(ActionError(status, why)) if !is_dry_run && is_in_doubt(status, &why, &action) => Response::error(
            "502 Bad Gateway",
            &format!("{}. The change may have been made, or may still take effect.", why.trim_end_matches('.')),
        ),
        Err(ActionError(status, why)) => Response::error(status, &action.session.qualify(why)),
    }
}

fn is_in_doubt(status: &str, why: &str, action: &Action<'_>) -> bool {
    action.session.client.doubtful_changes > 0 || status.starts_with("502") || why.contains("timed out")
}

/// Returns a sentence that says what the change does.
fn route(action: &mut Action<'_>, path: &str) -> Result<String> {
    let parts = parts(path)?;
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let request = action.request;
    check_change(request, request.method == "DELETE" || matches!(parts[..], ["topics", _, "leaders"]))?;
    let body = &request.json()?;
    match (request.method.as_str(), &parts[..]) {
        ("POST", ["topics"]) => topics::create(action, body),
        ("POST", ["topics", topic, "partitions"]) => topics::add_partitions(action, topic, body),
        ("POST", ["topics", topic, "configs"]) => topics::configure(action, topic, body),
        ("POST", ["topics", topic, "replicas"]) => replicas::reassign(action, topic, body),
        ("POST", ["topics", topic, "leaders"]) => replicas::elect(action, topic, body),
        ("POST", ["topics", topic, "records"]) => produce::produce(action, topic, body),
        ("DELETE", ["topics", topic, "records"]) => topics::delete_records(action, topic, body),
        ("DELETE", ["topics", topic]) => Body::of(body, &[]).and_then(|_| topics::delete(action, topic)),
        ("POST", ["groups", group, "offsets"]) => groups::reset(action, group, body),
        ("DELETE", ["groups", group]) => Body::of(body, &[]).and_then(|_| groups::delete(action, group)),
        _ => Err(ActionError::not_found("this route does not exist; docs/page.md lists the routes".to_owned())),
    }
}

fn outcome(code: i16, message: Option<&str>) -> std::result::Result<(), ClientError> {
    match ErrorCode::from_i16(code) {
        ErrorCode::None => Ok(()),
        code => Err(ClientError::server(code, message)),
    }
}

/// The message of a partial failure says that the other partitions have changed.
fn check_results(
    results: impl IntoIterator<Item = (TopicPartition, std::result::Result<(), ClientError>)>,
) -> Result<()> {
    let (mut failures, mut status, mut changed) = (Vec::new(), None, 0);
    for ((topic, partition), result) in results {
        let Err(error) = result else {
            changed += 1;
            continue;
        };
        let error = ActionError::from(error);
        status.get_or_insert(error.0);
        failures.extend(
            (failures.len() < NAMED_MAX).then(|| format!("{topic}-{partition}: {}", error.1.trim_end_matches('.'))),
        );
    }
    failures.extend((changed > 0).then(|| format!("the change succeeded for {}", counted(changed, "other partition"))));
    status.map_or(Ok(()), |status| Err(ActionError(status, failures.join("; "))))
}

/// Looks up an offset in every partition, and fails unless all leaders answer.
fn offsets_at(client: &mut Client, topic: &str, partitions: &[i32], time: i64) -> Result<BTreeMap<i32, i64>> {
    let wanted: Vec<(TopicPartition, i64)> = partitions.iter().map(|p| ((topic.to_owned(), *p), time)).collect();
    let mut found = client.offsets(&wanted, false);
    let offset = |(key, _): &(TopicPartition, i64)| {
        let result = found.remove(key).unwrap_or_else(|| Err(ClientError::server(ErrorCode::LeaderNotAvailable, None)));
        let ActionError(status, why) = match result {
            Ok(found) => return Ok((key.1, found.offset)),
            Err(error) => error.into(),
        };
        Err(ActionError(status, format!("the offsets of {topic}-{} are unknown, so nothing was changed: {why}", key.1)))
    };
    wanted.iter().map(offset).collect()
}

fn by_partition(offsets: &BTreeMap<i32, i64>) -> Value {
    offsets.iter().map(|(partition, offset)| (partition.to_string(), Value::from(*offset))).collect()
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

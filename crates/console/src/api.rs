//! The routes of `/api/v1`. Every response is bounded in size and time.

use std::collections::BTreeMap;

use chronicle::Subject;
use chronicle::stop::{judge, to_json};
use serde_json::{Value, json};
use tools::client::{Client, ClientError};
use tools::why::{self, Why};

use crate::request::{Request, decode};
use crate::{Response, actions, cluster, groups, records, topics};

const SENTENCES_MAX: usize = 200;

pub type Result<T> = std::result::Result<T, String>;

/// One request's connections to the cluster. A live view reuses them for every query.
pub struct Session {
    pub client: Client,
    /// Clients for queries that only one particular node can answer.
    pub node_clients: BTreeMap<i32, Client>,
    /// The visitor's user name, if the listener needs a login.
    pub user: Option<String>,
    pub may_write: bool,
}

pub fn text(error: ClientError) -> String {
    error.to_string()
}

/// Splits and decodes the path after `/api/v1/`.
pub fn parts(path: &str) -> Result<Vec<String>> {
    let parts: Option<Vec<String>> = path.split('/').map(decode).collect();
    parts.ok_or_else(|| "the path is not percent-encoded UTF-8".to_owned())
}

pub fn respond(session: &mut Session, path: &str, request: &Request) -> Response {
    if !request.is_read_only() {
        return actions::respond(&mut session.client, path, request);
    }
    match query(session, path, request) {
        Ok(Some(value)) => Response::json(value),
        Ok(None) => Response::error("404 Not Found", "this route does not exist; docs/page.md lists the routes"),
        Err(why) => Response::error("502 Bad Gateway", &why),
    }
}

/// Returns `None` for an unknown route.
pub fn query(session: &mut Session, path: &str, request: &Request) -> Result<Option<Value>> {
    let parts = parts(path)?;
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let client = &mut session.client;
    Ok(Some(match parts[..] {
        ["visitor"] => json!({ "user": session.user, "may_write": session.may_write }),
        ["cluster"] => cluster::overview(client)?,
        ["topics"] => topics::list(client, request)?,
        ["topics", topic] => topics::replicas(session, topic, request)?,
        ["topics", topic, "records"] => records::read(client, topic, request)?,
        ["topics", topic, "configs"] => topics::configs(client, topic)?,
        ["nodes", node, "configs"] => cluster::configs(client, node)?,
        ["nodes", node, "can-stop"] => {
            let node = node.parse().map_err(|_| format!("{node} is not a node id"))?;
            let verdict = judge(&client.facts_of(node).map_err(text)?);
            serde_json::from_str(&to_json(&verdict)).map_err(|error| error.to_string())?
        }
        ["groups"] => groups::list(client)?,
        ["groups", group] => groups::describe(client, group)?,
        ["why"] => sentences(&explain(client, request)?),
        _ => return Ok(None),
    }))
}

fn explain(client: &mut Client, request: &Request) -> Result<Why> {
    match (request.text("topic"), request.number("node"), request.text("group")) {
        (Some(topic), ..) => why::of_topic(client, topic),
        (_, Some(node), _) => why::ask(client, None, Subject::Broker(node), Vec::new()),
        (.., Some(group)) => why::of_group(client, group),
        _ => why::ask(client, None, Subject::Everything, Vec::new()),
    }
}

fn sentences(why: &Why) -> Value {
    let from = why.sentences.len().saturating_sub(SENTENCES_MAX);
    let told = why.sentences[from..].iter();
    let told: Vec<Value> = told.map(|sentence| json!({ "at_ms": sentence.at_ms, "text": sentence.text })).collect();
    json!({ "now": why.now, "sentences": told, "missing": why.missing })
}

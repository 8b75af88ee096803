//! Builds a mirror's settings from a file and the flags, and tries them against the source.

use std::collections::BTreeMap;

use metadata::mirror::settings::*;
use metadata::mirror::{MirrorReport, Query, try_filter};
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::MetadataRequest;
use security::acl::Operation;

use super::output::{listed, warn};
use super::{Cluster, is_copy, try_fetch_report};
use crate::argparse::Parsed;
use crate::client::{ClientError, Target};
use crate::props::Props;
use crate::terminal::Terminal;

pub type Values = BTreeMap<String, String>;
pub type Changes = BTreeMap<String, Option<String>>;

pub const PROTOCOL: &str = "security.protocol";
/// From this version on, a source tells a consumer where their logs diverge.
const FETCH_VERSION_MIN: i16 = 12;
/// An unknown key with such a prefix is a misspelled setting, and ignoring it could select too much.
const OWN_PREFIXES: [&str; 6] = ["topic", "groups.", "acl", "source.", "replication.", "mirror."];

pub fn load(path: Option<&str>) -> Result<Values, String> {
    let props = path.map(Props::load).transpose()?.unwrap_or_default();
    Ok(props.iter().map(|(key, value)| (key.to_owned(), value.trim().to_owned())).collect())
}

/// Turns a client's properties into settings that brokers can use.
pub fn adapt(mut values: Values, terminal: &mut Terminal<'_>) -> Result<Values, String> {
    let ignored = Vec::from_iter(values.extract_if(.., |key, _| !is_known_key(key)).map(|(key, _)| key));
    // A broken line of a secret also parses as a key, so only keys of the usual form are quoted.
    let is_plain = |key: &str| key == "acks" || key.contains('.') && key.chars().all(|c| matches!(c, 'a'..='z' | '.'));
    let shown = Vec::from_iter(ignored.iter().map(|key| if is_plain(key) { key } else { "another key" }));
    if let Some(key) = shown.iter().find(|key| OWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix))) {
        return Err(format!("{key} is not a setting of a mirror"));
    } else if !shown.is_empty() {
        terminal.error(format_args!("Note: a mirror ignores these keys of the file: {}.", listed(shown)));
    }
    for (key, value) in values.iter_mut().filter(|(key, value)| key.ends_with(".location") && !value.is_empty()) {
        *value = std::path::absolute(&*value).map_err(|error| format!("{key}: {error}"))?.display().to_string();
    }
    Ok(values)
}

/// Reads the file of the option `file`. Each of `flags` overrides a key.
pub fn read(
    parsed: &Parsed,
    file: &str,
    flags: &[(&str, &str)],
    terminal: &mut Terminal<'_>,
) -> Result<Values, String> {
    let mut values = adapt(load(parsed.get(file))?, terminal)?;
    values.extend(flags.iter().filter_map(|(flag, key)| Some(((*key).to_owned(), parsed.get(flag)?.to_owned()))));
    Ok(values)
}

/// Returns a mirror's settings without its login.
pub fn stored(mirror: &MirrorReport) -> Values {
    let own = mirror.settings.iter().filter(|(key, _)| !is_security_key(key));
    own.filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect()
}

pub fn has_login(mirror: &MirrorReport) -> bool {
    mirror.setting(PROTOCOL).is_some_and(|protocol| !protocol.eq_ignore_ascii_case("PLAINTEXT"))
}

/// Values with a security protocol replace the whole login, so that no old key store stays behind.
pub fn changes(mirror: &MirrorReport, values: &Values) -> Changes {
    let obsolete = mirror.settings.keys().filter(|key| values.contains_key(PROTOCOL) && is_security_key(key));
    let new = values.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
    obsolete.map(|key| (key.clone(), None)).chain(new).collect()
}

/// Appends patterns to a mirror's list or to its default.
pub fn extended(mirror: &MirrorReport, key: &str, more: &str) -> String {
    let default = KEYS.iter().find(|(name, _)| *name == key).map(|(_, default)| *default);
    merged(mirror.setting(key).or(default).unwrap_or_default(), more)
}

/// Joins two lists of patterns, unless one contains the other.
pub fn merged(old: &str, more: &str) -> String {
    let contains = |list: &str, part: &str| part.is_empty() || format!(",{list},").contains(&format!(",{part},"));
    match (contains(old, more), contains(more, old)) {
        (true, _) => old.to_owned(),
        (_, true) => more.to_owned(),
        _ => format!("{old},{more}"),
    }
}

/// Connects as the brokers will. Returns `None` if this machine cannot, and the settings name the source's id.
pub fn probe(name: &str, values: &Values, terminal: &mut Terminal<'_>) -> Result<Option<Cluster>, String> {
    let address = values.get(BOOTSTRAP_SERVERS).ok_or("--from is required")?;
    let mut complete = values.clone();
    complete.entry(SOURCE_CLUSTER_ID.to_owned()).or_insert("unknown".to_owned());
    let settings = MirrorSettings::validate(&complete)?;
    let is_local_cause = |error: &ClientError| matches!(error, ClientError::Network(_) | ClientError::Bootstrap(_));
    let mut source = match (Cluster::remote(name, values), values.get(SOURCE_CLUSTER_ID)) {
        (Ok(source), Some(id)) if source.id != *id => {
            return Err(format!("the cluster at {address} has the id {}, and not {id}", source.id));
        }
        (Ok(source), _) => source,
        (Err(error), Some(_)) if is_local_cause(&error) => {
            warn(terminal, format_args!("this command cannot check the source at {address}: {error}"));
            return Ok(None);
        }
        (Err(error), _) => {
            let advice = ". If only the brokers can connect, set source.cluster.id in the mirror's file";
            let advice = if is_local_cause(&error) { advice } else { "" };
            return Err(format!("the connection to {address} failed: {error}{advice}"));
        }
    };
    let brokers = Vec::from_iter(source.client.metadata.brokers.keys().copied());
    let mut client = source.client.with_short_timeouts();
    let versions = brokers.into_iter().take(3).find_map(|id| client.versions(id).ok());
    if versions.is_some_and(|versions| versions.common(ApiKey::Fetch).unwrap_or(0) < FETCH_VERSION_MIN) {
        return Err(format!("the source lacks Fetch {FETCH_VERSION_MIN}; a mirror needs Apache Kafka 2.8 or newer"));
    }
    let denied = denied_topics(&mut source).map_err(|error| format!("{address}: {error}"))?;
    let denied = try_filter(denied, |name| settings.selects_topic(name))?;
    if !denied.is_empty() {
        warn(terminal, format_args!("the mirror's user needs Read and DescribeConfigs on {}", listed(denied)));
    }
    Ok(Some(source))
}

fn denied_topics(source: &mut Cluster) -> Result<Vec<String>, ClientError> {
    let build = |_| MetadataRequest { topics: None, include_topic_authorized_operations: true, ..Default::default() };
    let answer = source.client.call("metadata", Target::Any, build, |_| ErrorCode::None)?;
    let needed = 1 << Operation::Read as i32 | 1 << Operation::DescribeConfigs as i32;
    let is_denied = |operations: i32| operations >= 0 && operations & needed != needed;
    let denied = answer.get()?.topics.into_iter().filter(|topic| is_denied(topic.topic_authorized_operations));
    Ok(denied.filter_map(|topic| Some(topic.name?.into_owned())).collect())
}

/// Refuses a source that copies selected topics from this cluster. A source that hides its mirrors passes, and the brokers then
/// report a conflict for each such topic.
pub fn check_loop(local: &mut Cluster, source: &mut Cluster, values: &Values) -> Result<(), String> {
    let Ok(Some(report)) = try_fetch_report(&mut source.client, &Query::default()) else { return Ok(()) };
    let ours = MirrorSettings::parse(values)?;
    for (name, mirror) in report.mirrors {
        if !mirror.is_running || mirror.setting(SOURCE_CLUSTER_ID) != Some(&local.id) {
            continue;
        }
        let theirs = MirrorSettings::parse(&stored(&mirror))?;
        let is_copied = |topic: &String| {
            mirror.topics.get(topic).map_or_else(|| theirs.selects_topic(topic), |topic| Ok(is_copy(topic)))
        };
        let topics = local.topics()?.into_keys().chain(source.topics()?.into_keys());
        if let Some(topic) = try_filter(topics, |topic| Ok(is_copied(topic)? && ours.selects_topic(topic)?))?.first() {
            return Err(format!(
                "the source's mirror {name} copies {topic} from this cluster, so the two would form a loop; select other topics"
            ));
        }
    }
    Ok(())
}

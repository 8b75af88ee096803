//! Finds and deletes the repartition and changelog topics of a Kafka Streams application.

use protocol::error::ErrorCode;

use crate::client::{Client, ClientError};
use crate::consumer_groups::{Failure, group_error};
use crate::jopt::Parsed;
use crate::terminal::Terminal;

const SUFFIXES: [&str; 4] =
    ["-changelog", "-repartition", "-subscription-registration-topic", "-subscription-response-topic"];
/// The topics of an unnamed foreign-key join end with one of these, a number and `-topic`.
const JOIN_INFIXES: [&str; 2] =
    ["-KTABLE-FK-JOIN-SUBSCRIPTION-REGISTRATION-", "-KTABLE-FK-JOIN-SUBSCRIPTION-RESPONSE-"];

/// Whether Kafka Streams would give this name to an internal topic of the application.
pub fn has_internal_name(topic: &str, application: &str) -> bool {
    let numbered = topic.strip_suffix("-topic").filter(|rest| rest.ends_with(|c: char| c.is_ascii_digit()));
    let stem = numbered.map(|rest| rest.trim_end_matches(|c: char| c.is_ascii_digit())).unwrap_or_default();
    let has_suffix =
        SUFFIXES.iter().any(|end| topic.ends_with(end)) || JOIN_INFIXES.iter().any(|end| stem.ends_with(end));
    has_suffix && topic.strip_prefix(application).is_some_and(|rest| rest.starts_with('-'))
}

/// Returns the internal topics of a group's topology. A topic with another name may belong to the user and is kept.
pub fn of_group(group: &str, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<Vec<String>, Failure> {
    let subtopologies = client.describe_streams_group(group)?.subtopologies;
    let mut topics = Vec::new();
    for topic in subtopologies.iter().flat_map(|one| one.repartition_source_topics.iter().chain(&one.changelog_topics))
    {
        if topics.contains(topic) || subtopologies.iter().any(|one| one.source_topics.contains(topic)) {
            continue;
        }
        match has_internal_name(topic, group) {
            true => topics.push(topic.clone()),
            false => group_error(
                &format!(
                    "The internal topic '{topic}' is not inferred as internal and thus will not be deleted with the \
                     group '{group}'."
                ),
                terminal,
            ),
        }
    }
    Ok(topics)
}

/// Returns the topics that could not be deleted.
pub fn delete<'a>(topics: &'a [String], client: &mut Client) -> Vec<(&'a String, ClientError)> {
    topics.iter().filter_map(|topic| Some((topic, client.delete_topic(topic).err()?))).collect()
}

/// Deletes the topics that the options of `--reset-offsets` name, and returns whether all are gone.
pub fn delete_after_reset(
    parsed: &Parsed,
    group: &str,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<bool, Failure> {
    let topics = match parsed.has("delete-all-internal-topics") {
        true => of_group(group, client, terminal)?,
        false => parsed.all("delete-internal-topic").to_vec(),
    };
    if let Some((_, error)) = delete(&topics, client).first() {
        let reason = match error.code() {
            Some(ErrorCode::UnknownTopicOrPartition) => "because the topics do not exist.".to_owned(),
            _ => format!("due to {}", error.exception()),
        };
        group_error(&format!("Deleting internal topics for group '{group}' failed {reason}"), terminal);
        return Ok(false);
    }
    Ok(true)
}

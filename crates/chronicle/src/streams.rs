//! The sentences about streams groups that are not ready or were shut down.

use crate::access::WITHHELD;
use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::story::Subject;

pub(crate) fn concerns(subject: &Subject, group: &str) -> bool {
    matches!(subject, Subject::Everything) || subject.is_group(group)
}

pub(crate) fn sentence(event: &EventKind) -> Option<String> {
    match event {
        EventKind::StreamsGroupBlocked { group, reason } => {
            Some(format!("streams group {group} could not assign its tasks: {}.", reason.trim_end_matches('.')))
        }
        EventKind::StreamsShutdown { group, member, client, host } => Some(format!(
            "client {client} at {host} had a fatal error and asked all members of streams group {group} to stop (member id \
             {member}). Its log has the exception. The application can start again once all members have left."
        )),
        _ => None,
    }
}

pub(crate) fn diagnose(all: &[MergedEvent], subject: &Subject) -> Vec<String> {
    let line = |entry: &MergedEvent| {
        let EventKind::StreamsGroupNotReady { group, reason } = &entry.event.kind else { return None };
        // The reason is the status that the members get.
        let remedy = match reason {
            _ if reason == WITHHELD => "The application's log has the reason.",
            _ if reason.starts_with("Source topics") => "Create them, or correct their names in the application.",
            _ if reason.starts_with("Internal topics") => {
                "Check the application's replication.factor, its topic configs and its permission to create topics."
            }
            _ if reason.starts_with("Existing topic") => {
                "The partitions of a source topic have probably changed. Stop the application and run `zwirn \
                 streams-application-reset`, which deletes its internal topics and thus its state."
            }
            _ => "Give the joined topics the same number of partitions, or repartition one of them in the application.",
        };
        let reason = reason.trim_end_matches('.');
        concerns(subject, group).then(|| format!("Now streams group {group} has no tasks: {reason}. {remedy}"))
    };
    all.iter().filter_map(line).collect()
}

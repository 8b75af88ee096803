//! Sentences about the changes that operators make. Each names the old values, so that the change can be undone by hand.

use crate::codec::LIST_MAX;
use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::story::Subject;
use crate::text::{list, shell_word};

/// The `resource` of a [`EventKind::ResourceConfigChanged`] that concerns a group.
pub const GROUP_RESOURCE: &str = "group";

/// A partition and its offsets before and after a change.
pub type OffsetMove = (i32, i64, i64);
/// The partition has no offset.
pub const NO_OFFSET: i64 = -1;
/// The node could not read the partition's old offset.
pub const UNKNOWN_OFFSET: i64 = -2;

/// Splits the moves into the fields `partitions`, `before` and `after` of as many events as they need.
pub fn columns(moves: &[OffsetMove]) -> impl Iterator<Item = (Vec<i32>, Vec<i64>, Vec<i64>)> {
    moves.chunks(LIST_MAX).map(|chunk| chunk.iter().copied().collect())
}

fn rows<'a>(partitions: &'a [i32], before: &'a [i64], after: &'a [i64]) -> impl Iterator<Item = OffsetMove> + 'a {
    partitions.iter().zip(before).zip(after).map(|((partition, before), after)| (*partition, *before, *after))
}

/// Returns `None` for other events. `is_consumed` says whether the group that is the subject reads a topic.
pub(crate) fn concerns(entry: &MergedEvent, subject: &Subject, is_consumed: impl Fn(&str) -> bool) -> Option<bool> {
    let (group, place) = match &entry.event.kind {
        EventKind::OffsetsChanged { group, topic, partitions, .. } => (Some(group), Some((topic, partitions))),
        EventKind::GroupDeleted { group, .. } => (Some(group), None),
        EventKind::RecordsDeleted { topic, partitions, .. } => (None, Some((topic, partitions))),
        EventKind::ResourceConfigChanged { resource, name, .. } => ((resource == GROUP_RESOURCE).then_some(name), None),
        _ => return None,
    };
    Some(match subject {
        Subject::Everything => true,
        Subject::Broker(_) => false,
        Subject::Topic { topic: wanted, partition, .. } => place.is_some_and(|(topic, partitions)| {
            topic == wanted && partition.is_none_or(|number| partitions.contains(&number))
        }),
        Subject::Group { .. } => match group {
            Some(group) => subject.is_group(group),
            None => place.is_some_and(|(topic, _)| is_consumed(topic)),
        },
    })
}

/// Describes a changed setting. `by` names the requester.
pub(crate) fn describe_setting(what: &EventKind, by: &str) -> Option<String> {
    let (of, key, new, old) = match what {
        EventKind::ConfigChanged {
            topic,
            broker,
            key,
            value,
            is_set,
            old_value,
            was_set,
            has_values,
            is_secret,
            ..
        } => {
            let of = match (topic.is_empty(), broker.is_empty()) {
                (false, _) => format!("topic {topic}"),
                (true, false) => format!("broker {broker}"),
                _ => "all brokers".to_owned(),
            };
            if !has_values {
                let verb = match (is_set, value.is_empty()) {
                    (true, false) => format!("set to {value}"),
                    (true, true) => "set".to_owned(),
                    (false, _) => "unset".to_owned(),
                };
                let note = if *is_secret { " Its values may be secret and are not recorded." } else { "" };
                return Some(format!("{key} of {of} was {verb}{by}.{note}"));
            }
            (of, key, is_set.then_some(value), was_set.then_some(old_value))
        }
        EventKind::ResourceConfigChanged { resource, name, key, value, is_set, old_value, was_set } => {
            (format!("{resource} {name}"), key, is_set.then_some(value), was_set.then_some(old_value))
        }
        _ => return None,
    };
    let shown = |value: &str| if value.is_empty() { "an empty value".to_owned() } else { value.to_owned() };
    let verb = new.map_or("unset".to_owned(), |value| format!("set to {}", shown(value)));
    let old = old.map_or("It was not set before".to_owned(), |value| format!("Before, it was {}", shown(value)));
    Some(format!("{key} of {of} was {verb}{by}. {old}."))
}

/// Returns a sentence with what is needed to create a deleted topic again, or an empty string.
pub(crate) fn describe_deleted_topic(what: &EventKind) -> String {
    let EventKind::TopicChanged { partitions: partitions @ 1.., replication_factor, settings, .. } = what else {
        return String::new();
    };
    let noun = if *partitions == 1 { "partition" } else { "partitions" };
    let settings = if settings.is_empty() { String::new() } else { format!(" Its settings were {}.", list(settings)) };
    format!(" It had {partitions} {noun} and a replication factor of {replication_factor}.{settings}")
}

pub(crate) fn sentence(what: &EventKind) -> Option<String> {
    Some(match what {
        EventKind::OffsetsChanged { .. } => describe_offsets(what)?,
        EventKind::GroupDeleted { group, is_share, by, is_confirmed } => {
            format!("{} {group} was deleted{}.{}", kind_of_group(*is_share), requester(by), doubt(*is_confirmed))
        }
        EventKind::RecordsDeleted { topic, partitions, before, after, by } => {
            let (within, prefix) = partition_labels(topic, partitions.len());
            let ranges = rows(partitions, before, after).map(|(partition, from, to)| {
                format!("{} of {prefix}{partition}", crate::durability::extent(from, to.saturating_sub(1), 0))
            });
            format!(
                "records were deleted{}: {within}{}. Only their source or a backup can restore them.",
                requester(by),
                list(&ranges.collect::<Vec<_>>())
            )
        }
        _ => return None,
    })
}

/// Returns the text before a list of partitions, and that before each number. A long list names its topic once.
fn partition_labels(topic: &str, count: usize) -> (String, String) {
    match count {
        0..=8 => (String::new(), format!("{topic}-")),
        _ => (format!("in topic {topic}, "), "partition ".to_owned()),
    }
}

fn kind_of_group(is_share: bool) -> &'static str {
    if is_share { "share group" } else { "group" }
}

fn requester(by: &str) -> String {
    if by.is_empty() { String::new() } else { format!(" at the request of {by}") }
}

fn doubt(is_confirmed: bool) -> &'static str {
    if is_confirmed { "" } else { " The coordinator could not confirm the change, so it may not have taken effect." }
}

fn describe_offsets(what: &EventKind) -> Option<String> {
    let EventKind::OffsetsChanged { group, is_share, topic, partitions, before, after, omitted, by, is_confirmed } =
        what
    else {
        return None;
    };
    let is_deletion = after.iter().all(|offset| *offset == NO_OFFSET);
    let shown = |offset: i64| match offset {
        NO_OFFSET => "no offset".to_owned(),
        UNKNOWN_OFFSET => "an unknown offset".to_owned(),
        _ => offset.to_string(),
    };
    let (within, prefix) = partition_labels(topic, partitions.len());
    let describe = |(partition, old, new): OffsetMove| match is_deletion {
        true => format!("{prefix}{partition} was at {}", shown(old)),
        false => format!("{prefix}{partition} from {} to {}", shown(old), shown(new)),
    };
    let moves: Vec<String> = rows(partitions, before, after).map(describe).collect();
    let verb = if is_deletion { "deleted" } else { "reset" };
    let mut text = format!(
        "the offsets of {} {group} were {verb}{}: {within}{}.",
        kind_of_group(*is_share),
        requester(by),
        list(&moves)
    );
    if *omitted > 0 {
        text += &format!(" The request concerned {omitted} more partitions, whose offsets are not recorded.");
    }
    text += doubt(*is_confirmed);
    if let Some((partition, old, _)) = rows(partitions, before, after).find(|(_, old, _)| *old >= 0) {
        text += &format!(
            " `zwirn {} --group {} --reset-offsets --topic {}:{partition} --to-offset {old} --execute` {}{}.",
            if *is_share { "share-groups" } else { "consumer-groups" },
            shell_word(group),
            shell_word(topic),
            if *is_share {
                "restores the start offset and repeats the finished records above it"
            } else {
                "undoes that"
            },
            if moves.len() > 1 { " for one partition" } else { "" }
        );
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_of_partitions_names_its_topic_once() {
        let deletion = |count: usize| {
            let (topic, partitions) = ("orders".to_owned(), (0..).take(count).collect());
            let (before, after, by) = (vec![0; count], vec![6; count], String::new());
            sentence(&EventKind::RecordsDeleted { topic, partitions, before, after, by }).expect("it has a sentence")
        };
        assert!(deletion(2).contains(": offsets 0 to 5 of orders-0 and offsets 0 to 5 of orders-1."));
        let long = deletion(200);
        assert!(long.contains(": in topic orders, offsets 0 to 5 of partition 0, offsets 0 to 5 of partition 1, "));
        assert_eq!((long.matches("orders").count(), long.matches("partition").count()), (1, 200));
    }
}

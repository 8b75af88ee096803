//! Sentences about mirrors: operators' changes, read-only topics, and the reasons why a copy does not advance.

use std::collections::{BTreeMap, BTreeSet};

use crate::durability::extent;
use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::text::{abbreviated, abbreviated_of, abbreviated_topics};

/// The `resource` of a [`EventKind::ResourceConfigChanged`] that concerns a mirror.
pub const RESOURCE: &str = "mirror";
/// A broker records a truncation and its quarantine entries within this time of each other.
const QUARANTINE_MS: i64 = 60_000;

/// The `state` of a [`EventKind::MirrorCondition`], the most serious first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// The problem concerns the whole mirror, and the condition names no topic.
    Incomplete,
    Failed,
    TopicFailed,
    Fenced,
    Stopping,
    Waiting,
    /// An open transaction of the source holds back the last stable offset.
    Transaction,
    Paused,
    ReadOnly,
}

const STATES: [(State, &str); 9] = [
    (State::Incomplete, "incomplete"),
    (State::Failed, "failed"),
    (State::TopicFailed, "topic-failed"),
    (State::Fenced, "fenced"),
    (State::Stopping, "stopping"),
    (State::Waiting, "waiting"),
    (State::Transaction, "transaction"),
    (State::Paused, "paused"),
    (State::ReadOnly, "read-only"),
];

impl State {
    /// A condition without partitions concerns the whole topic.
    pub fn condition(self, mirror: &str, topic: &str, partitions: Vec<i32>, problem: &str) -> EventKind {
        let [mirror, topic, state, problem] = [mirror, topic, STATES[self as usize].1, problem].map(str::to_owned);
        EventKind::MirrorCondition { mirror, topic, count: partitions.len() as i32, partitions, state, problem }
    }
}

/// The topics and partitions that share a sentence.
#[derive(Default)]
struct Extent<'a> {
    topics: BTreeSet<&'a str>,
    partitions: BTreeSet<(&'a str, i32)>,
    unlisted: usize,
}

pub(crate) fn diagnose(all: &[MergedEvent], covers: &dyn Fn(i32, &str, Option<i32>) -> bool) -> Vec<String> {
    let (mut groups, mut covered) = (BTreeMap::<_, Extent<'_>>::new(), BTreeSet::new());
    for MergedEvent { node, event, .. } in all {
        let EventKind::MirrorCondition { mirror, topic, partitions, count, state, problem } = &event.kind else {
            continue;
        };
        let Some((state, _)) = STATES.iter().find(|(_, name)| name == state) else { continue };
        let numbers = Vec::from_iter(partitions.iter().filter(|number| covers(*node, topic, Some(**number))));
        let is_covered = !numbers.is_empty() || partitions.is_empty() && covers(*node, topic, None);
        covered.extend(is_covered.then_some(mirror));
        if is_covered || topic.is_empty() {
            let extent = groups.entry((*state, mirror, problem)).or_default();
            extent.topics.insert(topic);
            extent.unlisted += usize::try_from(*count).unwrap_or(0).saturating_sub(partitions.len());
            extent.partitions.extend(numbers.into_iter().map(|number| (topic.as_str(), *number)));
        }
    }
    let groups = groups.iter().filter(|((_, mirror, _), _)| covered.contains(mirror));
    groups.map(|((state, mirror, problem), extent)| describe_condition(*state, mirror, problem, extent)).collect()
}

fn describe_condition(state: State, mirror: &str, problem: &str, extent: &Extent<'_>) -> String {
    let topics = abbreviated_topics(&Vec::from_iter(extent.topics.iter().map(ToString::to_string)));
    let names = Vec::from_iter(extent.partitions.iter().map(|(topic, number)| format!("{topic}-{number}")));
    let partitions = abbreviated_of(&names, names.len() + extent.unlisted);
    let why = if problem.is_empty() { String::new() } else { format!(": {}", problem.trim_end_matches('.')) };
    match state {
        State::Incomplete => format!("Now mirror {mirror} has a problem{why}."),
        State::Failed => format!("Now mirror {mirror} cannot copy {partitions}{why}."),
        State::TopicFailed => format!("Now mirror {mirror} cannot create or update {topics}{why}."),
        State::Fenced => format!(
            "Now producers cannot write to {topics}, because a switchover or failback of mirror {mirror} has stopped the \
             writes. If that command was interrupted, run it again. To undo an unfinished switchover, run it \
             against the other cluster with --cancel."
        ),
        State::Stopping => format!("Now mirror {mirror} has yet to make {partitions} writable{why}."),
        State::Waiting => format!("Now mirror {mirror} makes no progress in {partitions}{why}."),
        State::Transaction => format!(
            "Now an open transaction blocks read_committed consumers of {}. It belongs to the source of mirror {mirror}, \
             and ends here when the mirror copies its marker or a failover aborts it.",
            abbreviated(&names)
        ),
        State::Paused => format!(
            "Now mirror {mirror} is paused for {topics}, so no records arrive, and producers get POLICY_VIOLATION. `zwirn \
             mirror resume {mirror}` continues."
        ),
        State::ReadOnly => format!(
            "Now mirror {mirror} keeps a read-only copy of {topics} here, so producers get POLICY_VIOLATION. `zwirn mirror \
             describe {mirror}` shows the lag."
        ),
    }
}

/// Returns the text before and after the topics of a [`EventKind::MirrorChanged`]. `by` names the requester.
pub(crate) fn describe_change(mirror: &str, change: &str, by: &str) -> Option<(String, String)> {
    let (verb, after) = match change {
        "created" | "deleted" | "stopped" | "restarted" => ("was", format!("{change}{by}.")),
        "copied" => ("created a read-only copy of", ".".to_owned()),
        "paused" => ("paused", format!("{by}.")),
        "resumed" => ("resumed", format!("{by}.")),
        "promoted" => ("stopped copying", format!("{by}, in a failover or switchover to this cluster.")),
        "fenced" => ("stopped the writes to", format!("{by}, for a switchover or failback.")),
        "unfenced" => ("allowed writes to", format!(" again{by}.")),
        "reversed" => ("turned", format!(" into a read-only copy of the other cluster{by}.")),
        _ => return None,
    };
    Some((format!("mirror {mirror} {verb} "), after))
}

/// The facts about mirrors that change the meaning of other events.
#[derive(Default)]
pub(crate) struct MirrorIndex<'a> {
    /// The topics that are or were copies.
    topics: BTreeSet<&'a str>,
    /// The offsets of the records that created copies.
    creations: BTreeSet<i64>,
    /// The times at which each mirror was created or deleted.
    lifetimes: BTreeSet<(&'a str, i64)>,
    /// The truncations of leaders, by node, partition and time.
    truncations: BTreeSet<(i32, (&'a str, i32), i64)>,
}

impl<'a> MirrorIndex<'a> {
    pub fn new(all: &'a [MergedEvent]) -> Self {
        let mut index = MirrorIndex::default();
        for MergedEvent { node, event, .. } in all {
            match &event.kind {
                EventKind::MirrorChanged { mirror, change, .. } if change == "created" || change == "deleted" => {
                    index.lifetimes.insert((mirror, event.at_ms));
                }
                EventKind::MirrorChanged { topic, change, .. } => {
                    index.topics.insert(topic);
                    index.creations.extend((change == "copied").then(|| event.offset.saturating_sub(1)));
                }
                EventKind::MirrorCondition { topic, .. } => drop(index.topics.insert(topic)),
                EventKind::Truncated { topic, partition, leader, .. } if leader == node => {
                    index.truncations.insert((*node, (topic, *partition), event.at_ms));
                }
                _ => {}
            }
        }
        index
    }

    /// Whether the sentence of a [`EventKind::MirrorChanged`] covers the event.
    pub fn is_implied(&self, MergedEvent { event, .. }: &MergedEvent) -> bool {
        match &event.kind {
            // The deletion of a stopped mirror also removes the key that stops it.
            EventKind::MirrorChanged { mirror, change, .. } => {
                change == "restarted" && self.lifetimes.contains(&(mirror, event.at_ms))
            }
            EventKind::TopicChanged { .. } => self.creations.contains(&event.offset),
            EventKind::ResourceConfigChanged { resource, name, .. } => {
                resource == RESOURCE && self.lifetimes.contains(&(name, event.at_ms))
            }
            _ => false,
        }
    }

    /// The leader of a copy truncates to match the source. Returns the text before and after the partition's name.
    pub fn describe_truncation(&self, &MergedEvent { node, ref event, .. }: &MergedEvent) -> Option<(String, String)> {
        let replica = event.kind.replica().filter(|(topic, _)| self.topics.contains(topic))?;
        let [first, last] = [-QUARANTINE_MS, QUARANTINE_MS].map(|ms| (node, replica, event.at_ms.saturating_add(ms)));
        self.truncations.range(first..=last).next()?;
        Some(match &event.kind {
            EventKind::Truncated { from, to, leader, .. } if *leader == node && to < from => (
                format!("broker {node}, the leader, truncated "),
                format!(" from offset {from} to {to}: beyond that offset the mirror's source has another history."),
            ),
            EventKind::Truncated { from, to, leader, .. } if *leader == node => (
                format!("broker {node} mirrors "),
                match from {
                    0 => " from the start of the source's log; the source had deleted older records.".to_owned(),
                    _ => format!(
                        " again from offset {to}: the copy ended at {from}, and the source has deleted the records in between."
                    ),
                },
            ),
            EventKind::Quarantined { topic, reason, first_offset, last_offset, bytes, .. }
                if reason.ends_with("-by-leader") =>
            {
                (
                    format!("broker {node} quarantined {} of ", extent(*first_offset, *last_offset, *bytes)),
                    format!(
                        " to follow the mirror's source. `zwirn quarantine show --topic {topic}` prints the records."
                    ),
                )
            }
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Event, Recording, Subject, explain, merge};

    fn merged(kinds: impl IntoIterator<Item = EventKind>) -> Vec<MergedEvent> {
        let events = (0..).zip(kinds).map(|(seq, kind)| Event { seq, at_ms: 0, offset: seq, kind }).collect();
        merge(vec![Recording { node: 1, events }])
    }

    #[test]
    fn a_change_of_many_topics_is_one_sentence() {
        let paused =
            |n| EventKind::MirrorChanged { mirror: "dr".into(), topic: format!("t{n}"), change: "paused".into() };
        let texts =
            Vec::from_iter(explain(&merged((0..9).map(paused)), &Subject::Everything).into_iter().map(|s| s.text));
        assert_eq!(texts, ["mirror dr paused topics t0, t1, t2 and 6 more."]);
    }

    #[test]
    fn a_mirror_problem_concerns_only_its_own_topics() {
        assert!(STATES.is_sorted());
        let all = merged([
            State::Incomplete.condition("dr", "", Vec::new(), "the source is down"),
            State::ReadOnly.condition("dr", "copy", Vec::new(), ""),
        ]);
        assert_eq!(
            diagnose(&all, &|_, topic, _| topic == "copy")[0],
            "Now mirror dr has a problem: the source is down."
        );
        assert!(diagnose(&all, &|_, topic, _| topic == "other").is_empty());
    }
}

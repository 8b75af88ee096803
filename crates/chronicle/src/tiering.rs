//! Sentences about what is wrong with tiered storage now. `zwirn why`, the page and a broker's own log all use them.

use std::collections::BTreeMap;

use crate::codec::TEXT_CHARS_MAX;
use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::text::{abbreviated_of, duration, list, size};

/// The most serious cause comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The elected replica has no record, and waits for remote storage before it leads.
    Leaderless,
    /// No segment holds some offsets of the remote head.
    Missing,
    /// The broker's store has none of a sample of the partition's segments.
    WrongStore,
    Unreadable,
    /// The objects may be intact, but the broker lacks their key pair or does not know their format.
    Unsupported,
    /// The replica has a remote head, but its topic has lost `remote.storage.enable`.
    Untiered,
    /// The broker has a replica of a tiered topic, but no tiered storage.
    NoStore,
    Denied,
    Full,
    Unavailable,
    Slow,
    Metadata,
    Unverified,
    Uncopied,
    Quota,
    /// Segments have outlasted the local retention without a copy, and the broker knows no other cause.
    Overdue,
    Follower,
    Undeleted,
    /// Remote segments serve no offset. They cost money and harm nobody.
    Unused,
}

/// The tasks that a fault of the store affects, as bits of `RemoteTrouble::tasks`.
pub const COPY: i32 = 1;
pub const VERIFY: i32 = 2;
pub const DELETE: i32 = 4;
pub const READ: i32 = 8;
pub const RESTORE: i32 = 16;

impl Cause {
    /// Events and the labels of metrics have these names.
    pub const ALL: [(Cause, &str); 19] = [
        (Cause::Leaderless, "leaderless"),
        (Cause::Missing, "missing"),
        (Cause::WrongStore, "wrong-store"),
        (Cause::Unreadable, "unreadable"),
        (Cause::Unsupported, "unsupported"),
        (Cause::Untiered, "untiered"),
        (Cause::NoStore, "no-store"),
        (Cause::Denied, "denied"),
        (Cause::Full, "full"),
        (Cause::Unavailable, "unavailable"),
        (Cause::Slow, "slow"),
        (Cause::Metadata, "metadata"),
        (Cause::Unverified, "unverified"),
        (Cause::Uncopied, "uncopied"),
        (Cause::Quota, "quota"),
        (Cause::Overdue, "overdue"),
        (Cause::Follower, "follower"),
        (Cause::Undeleted, "undeleted"),
        (Cause::Unused, "unused"),
    ];

    pub fn name(self) -> &'static str {
        Cause::ALL[self as usize].1
    }

    /// Returns `None` for a cause that only a newer release knows.
    pub fn parse(name: &str) -> Option<Cause> {
        Cause::ALL.into_iter().find(|(_, known)| *known == name).map(|(cause, _)| cause)
    }

    /// States the problem without the partitions and the remedy.
    pub fn headline(self, node: i32) -> String {
        match self {
            Cause::Missing => format!("broker {node} finds no remote segment for some offsets"),
            Cause::Unreadable => format!("broker {node} cannot read some remote segments"),
            Cause::Unsupported => format!("broker {node} cannot decode some remote segments"),
            Cause::WrongStore => format!("the remote store of broker {node} lacks the listed segments"),
            Cause::Untiered => format!("broker {node} has remote records of topics that are not tiered"),
            Cause::NoStore => format!("broker {node} has replicas of tiered topics, but no tiered storage"),
            Cause::Denied => format!("the remote store refuses broker {node} access"),
            Cause::Full => format!("the remote store of broker {node} is full"),
            Cause::Unavailable => format!("the remote store is unavailable to broker {node}"),
            Cause::Slow => format!("the remote store is slow for broker {node}"),
            Cause::Metadata => format!("__remote_log_metadata is unavailable to broker {node}"),
            Cause::Unverified => format!("broker {node} cannot verify some remote copies"),
            Cause::Uncopied => format!("broker {node} cannot copy some segments to remote storage"),
            Cause::Quota => format!("the copy quota of broker {node} cannot keep up"),
            Cause::Overdue => format!("broker {node} keeps segments beyond their local retention"),
            Cause::Leaderless => format!("broker {node} cannot begin to lead a tiered log"),
            Cause::Follower => format!("broker {node} cannot catch up as a follower of a tiered log"),
            Cause::Undeleted => format!("broker {node} cannot delete some remote segments"),
            Cause::Unused => format!("broker {node} keeps remote segments that serve no offset"),
        }
    }
}

/// Whether the tasks' failure keeps segments on the local disk.
pub fn fills_disk(tasks: i32) -> bool {
    tasks & (COPY | VERIFY) != 0
}

/// Splits an error for `RemoteTrouble`. An event cuts long texts, and a store's error ends with its remedy.
pub fn error_parts(error: &str) -> Vec<String> {
    let chars: Vec<char> = error.chars().collect();
    chars.chunks(TEXT_CHARS_MAX).take(4).map(String::from_iter).collect()
}

/// The events of one broker and one cause.
#[derive(Default)]
struct Problem {
    names: Vec<String>,
    count: usize,
    tasks: i32,
    /// The longest duration, and the error of that event.
    ms: i64,
    error: String,
    bytes: i64,
    /// The first partition and its offsets.
    example: Option<(String, i64, i64)>,
}

impl Problem {
    fn effects(&self) -> String {
        let effects = [
            (COPY, "copies"),
            (VERIFY, "deletions of local segments"),
            (DELETE, "deletions of remote segments"),
            (READ, "reads of remote records"),
            (RESTORE, "new replicas"),
        ];
        let effects = effects.iter().filter(|(task, _)| self.tasks & task != 0).map(|(_, effect)| effect);
        list(&effects.collect::<Vec<_>>())
    }

    fn missing_offsets(&self, node: i32, names: &str) -> String {
        let (example, first, last) = self.example.clone().unwrap_or_default();
        format!(
            "consumers cannot read all of {names} on broker {node}, because no remote segment is listed for offsets {first} to \
             {last} of {example}. If `zwirn storage remote verify` finds one, make another replica the leader. Otherwise restore \
             the lost records of __remote_log_metadata, or give the offsets up with `zwirn delete-records` and the offset {}.",
            last.saturating_add(1)
        )
    }

    fn sentence(&self, node: i32, cause: Cause) -> String {
        let (names, time, effects) = (abbreviated_of(&self.names, self.count), duration(self.ms), self.effects());
        let (error, headline) = (self.error.trim_end_matches('.'), cause.headline(node));
        let check = "`zwirn storage remote check` tries the store with the broker's file.";
        match cause {
            Cause::Denied | Cause::Full | Cause::Unavailable => {
                format!("{headline}, so {effects} have failed for {time} on {names}. The error is: {error}. {check}")
            }
            Cause::Slow => format!(
                "{headline}: a job has taken {time}, and {effects} wait on {names}. Check the store and the network to it; {check}"
            ),
            Cause::Metadata => format!(
                "{headline}: {error}. For {time}, {effects} have waited on {names}. Ask `zwirn why __remote_log_metadata`."
            ),
            Cause::Missing => self.missing_offsets(node, &names),
            Cause::Unreadable => format!(
                "broker {node} cannot read remote records of {names}, and consumers wait there: {error}. Check that all brokers \
                 name the same store, and whether a replica still has the records. If the objects are lost or damaged, restore them \
                 in the store, or give the records up with `zwirn delete-records`."
            ),
            Cause::Unsupported => format!("{headline} of {names}, so {effects} wait there: {error}."),
            Cause::WrongStore => format!(
                "{headline} of {names}, so {effects} have waited for {time}: {error}. Give it the bucket and the prefix to which \
                 they were copied. If the objects are lost, restore them, or give the remote records up: see docs/tiered-storage.md."
            ),
            Cause::Untiered => format!(
                "consumers cannot read the remote records of {names} on broker {node}, because the topic is not tiered. Set \
                 remote.storage.enable=true, or remote.log.delete.on.disable=true to delete them."
            ),
            Cause::NoStore => format!(
                "broker {node} has no tiered storage, but it has replicas of {names} with remote.storage.enable=true. It copies \
                 nothing as their leader, and cannot catch up as a follower. Give it remote.log.storage.system.enable=true and \
                 the other brokers' store, and restart it."
            ),
            Cause::Unverified => format!(
                "broker {node} keeps local segments of {names}, because their remote copies have failed verification for {time}: \
                 {error}. A replica that has the records replaces a missing or damaged copy."
            ),
            Cause::Uncopied => {
                format!("broker {node} has been unable to copy a segment of {names} for {time}: {error}.")
            }
            Cause::Quota => format!(
                "{headline}: copies of {names} have waited for it for {time}, and the backlog does not shrink. Raise \
                 remote.log.manager.copy.max.bytes.per.second{}.",
                if self.bytes > 0 { format!(", which is {}", self.bytes) } else { String::new() }
            ),
            Cause::Overdue => format!(
                "broker {node} keeps segments of {names} beyond their local retention, because their leader has finished no copy for \
                 {time}. If no other line names the cause, look for an open transaction, too few in-sync replicas, or a leader \
                 whose copier threads are all busy."
            ),
            Cause::Leaderless => format!(
                "clients have been unable to use {names} for {time}. Broker {node} is elected but has no record, and leads once it has \
                 read __remote_log_metadata and the last remote segment."
            ),
            Cause::Follower => format!(
                "broker {node} has been unable to catch up on {names} for {time}, because it cannot continue behind a \
                 remote segment: {error}. If objects are lost, restore them, or see docs/tiered-storage.md."
            ),
            Cause::Undeleted => {
                format!("broker {node} has been unable to delete remote segments of {names} for {time}: {error}.")
            }
            Cause::Unused => format!(
                "remote storage keeps {} of {names} that serve no offset: they lie below the log start, or belong to another \
                 history, as after an unclean election. They may be the only copy of lost records, so broker {node} deletes them \
                 only when the retention or `zwirn delete-records` covers them.",
                size(self.bytes)
            ),
        }
    }
}

/// `covers` says whether a report of a node about a topic or one of its partitions belongs to the subject.
type Covers<'a> = &'a dyn Fn(i32, &str, Option<i32>) -> bool;

fn problems<'a>(
    events: impl Iterator<Item = (i32, &'a EventKind)>,
    covers: Covers<'_>,
) -> BTreeMap<(Cause, i32), Problem> {
    let mut problems: BTreeMap<(Cause, i32), Problem> = BTreeMap::new();
    for (node, event) in events {
        let EventKind::RemoteTrouble { cause, topic, partitions, count, tasks, ms, error, bytes, offsets } = event
        else {
            continue;
        };
        let covered = partitions.iter().filter(|number| covers(node, topic, Some(**number)));
        let names: Vec<String> = covered.map(|number| format!("{topic}-{number}")).collect();
        let Some(cause) = Cause::parse(cause).filter(|_| !names.is_empty()) else { continue };
        let problem = problems.entry((cause, node)).or_default();
        // An event lists only its first partitions.
        let unlisted = usize::try_from(*count).unwrap_or(0).saturating_sub(partitions.len());
        problem.count += names.len() + if names.len() == partitions.len() { unlisted } else { 0 };
        if problem.names.is_empty() || *ms > problem.ms {
            (problem.ms, problem.error) = (*ms, error.concat());
        }
        if let (None, [first, last]) = (&problem.example, &offsets[..]) {
            problem.example = Some((names[0].clone(), *first, *last));
        }
        problem.bytes = if cause == Cause::Quota { *bytes } else { problem.bytes.saturating_add(*bytes) };
        problem.tasks |= tasks;
        problem.names.extend(names);
    }
    problems
}

/// Returns the time until the disk is full, or `i64::MAX`, and the sentences about a `RemoteBacklog`.
fn backlog(node: i32, event: &EventKind) -> Option<(i64, String)> {
    let EventKind::RemoteBacklog { segments, bytes, unknown, dir, free_bytes, growth, measured_ms } = event else {
        return None;
    };
    let known = match segments {
        0 => "no segment waits".to_owned(),
        1 => format!("1 segment ({}) waits", size(*bytes)),
        _ => format!("{segments} segments ({}) wait", size(*bytes)),
    };
    let more = if *unknown > 0 { ", and the backlog of some replicas is unknown" } else { "" };
    let waiting = match (segments, unknown) {
        (0, 1..) => format!("broker {node} does not know how much waits for a copy to remote storage."),
        _ => format!("{known} on broker {node} for a copy to remote storage{more}."),
    };
    let (free, window) = (size(*free_bytes), duration(*measured_ms));
    let left_ms = (*growth > 0).then(|| free_bytes.saturating_mul(1_000) / growth);
    let disk = match left_ms {
        _ if dir.is_empty() => "The free space of its disks is unknown.".to_owned(),
        _ if *measured_ms == 0 => format!("{dir} has {free} free; how long that will last is not known yet."),
        Some(left_ms) => format!(
            "{dir} has {free} free, and will be full in {} at the {}/s of the last {window}.",
            duration(left_ms),
            size(*growth)
        ),
        None => format!("{dir} has {free} free, and its use has not grown in the last {window}."),
    };
    Some((left_ms.unwrap_or(i64::MAX), format!("{waiting} {disk}")))
}

/// Returns the lines about causes, and those about the brokers' backlogs. The disk that fills up first leads the latter.
pub(crate) fn diagnose(all: &[MergedEvent], covers: Covers<'_>) -> [Vec<String>; 2] {
    let events = all.iter().map(|entry| (entry.node, &entry.event.kind));
    let problems = problems(events.clone(), covers);
    let is_stuck = |id: i32| problems.iter().any(|((_, node), problem)| *node == id && fills_disk(problem.tasks));
    let mut backlogs: Vec<_> =
        events.filter_map(|(node, event)| backlog(node, event).filter(|_| is_stuck(node))).collect();
    backlogs.sort();
    [
        problems.iter().map(|((cause, node), problem)| format!("Now {}", problem.sentence(*node, *cause))).collect(),
        backlogs.into_iter().map(|(_, text)| format!("Now {text}")).collect(),
    ]
}

/// Returns a line for each cause in one broker's conditions. A cause that fills the disk is followed by the backlog.
pub fn log_lines(node: i32, conditions: &[EventKind]) -> Vec<(Cause, String)> {
    let backlog = conditions.iter().find_map(|event| backlog(node, event));
    let line = |((cause, _), problem): ((Cause, i32), Problem)| {
        let backlog = backlog.as_ref().filter(|_| fills_disk(problem.tasks)).map(|(_, text)| format!(" Now {text}"));
        (cause, crate::sanitize(&(problem.sentence(node, cause) + &backlog.unwrap_or_default())))
    };
    problems(conditions.iter().map(|event| (node, event)), &|_, _, _| true).into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Event, Recording, Subject, decode, encode, merge};

    #[test]
    fn one_cause_is_one_sentence_and_a_long_error_keeps_its_remedy() {
        assert!(Cause::ALL.iter().all(|(cause, name)| cause.name() == *name));
        let trouble = |topic: &str, count: i32| EventKind::RemoteTrouble {
            cause: "denied".to_owned(),
            topic: topic.to_owned(),
            partitions: (0..count).collect(),
            count,
            tasks: COPY,
            ms: count.into(),
            error: error_parts(&format!("{}; check the credentials", "é".repeat(500))),
            bytes: 0,
            offsets: Vec::new(),
        };
        let events = [trouble("a", 1_000), trouble("b", 2)].map(|kind| Event { seq: 0, at_ms: 0, offset: 0, kind });
        let events = decode(&encode(events.map(|event| event.to_bytes()).iter().map(Vec::as_slice)));
        let all = merge(vec![Recording { node: 1, events }]);
        let lines = crate::diagnose(&all, &Subject::Everything);
        let [line] = &lines[..] else { panic!("{lines:?}") };
        assert!(line.contains("a-2 and 999 more partitions") && line.contains("é; check the credentials."), "{line}");
        let about = |topic: &str| Subject::Topic { topic: topic.to_owned(), partition: Some(5), replicas: vec![1] };
        assert!(crate::diagnose(&all, &about("a"))[0].contains(" on a-5. "));
        assert!(crate::diagnose(&all, &about("b")).is_empty());
    }
}

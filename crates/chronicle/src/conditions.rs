//! Describes what is wrong now. A node computes its conditions for each request and appends them to its recording, and this
//! module joins those of different nodes: a partition's leader knows that a transaction blocks it, and the coordinator knows
//! whose transaction that is.

use std::collections::{BTreeMap, BTreeSet};

use crate::access;
use crate::clients::Clients;
use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::story::Subject;
use crate::text::{abbreviated, broker_list, duration, list, sanitize, shell_word};

/// Records, offsets and transactions must have waited this long to count as trouble. Consumers commit every 5 s by default.
pub const STALLED_MS: i64 = 10_000;
/// Each kind of trouble gets at most this many lines.
const LINES_MAX: usize = 8;

impl EventKind {
    /// Whether the event describes the present. Such an event is never stored.
    pub fn is_condition(&self) -> bool {
        (100..120).contains(&self.id())
            || matches!(self, EventKind::RecordsInFlight { .. } | EventKind::StreamsGroupNotReady { .. })
            || matches!(self, EventKind::NoReplicaOnline { .. } | EventKind::DirectoriesOffline { .. })
            || matches!(self, EventKind::RemoteTrouble { .. } | EventKind::RemoteBacklog { .. })
            || matches!(self, EventKind::LogsOrphaned { .. } | EventKind::DirectoriesFull { .. })
            || matches!(self, EventKind::MirrorCondition { .. })
    }

    /// Whether this is a condition that only a partition's leader or a coordinator reports.
    pub fn is_condition_of_leader(&self) -> bool {
        use EventKind::*;
        matches!(self, UnderMinIsr { .. } | PartitionEnd { .. } | BlockingTransaction { .. } | OpenTransaction { .. })
            || matches!(
                self,
                GroupState { .. } | GroupOffset { .. } | StreamsGroupNotReady { .. } | RecordsInFlight { .. }
            )
            || matches!(self, IdleThrottle { .. } | ThrottledMove { .. } | MirrorCondition { .. })
    }
}

/// Returns a sentence for each current problem of the subject, the most serious first. The last one says if nodes have
/// withheld something.
pub fn diagnose(all: &[MergedEvent], subject: &Subject) -> Vec<String> {
    let scope = Scope { all, subject, clients: Clients::new(all, subject) };
    let covers = |node: i32, topic: &str, partition: Option<i32>| scope.covers(node, topic, partition);
    let [remote_problems, remote_backlogs] = crate::tiering::diagnose(all, &covers);
    let kinds = [
        scope.quorum().into_iter().collect(),
        scope.fenced_brokers(),
        scope.directories(),
        scope.missing_listeners(),
        scope.uncreated_topics(),
        scope.offline_partitions().into_iter().collect(),
        scope.leaderless(),
        scope.under_min_isr(),
        scope.damaged_replicas(),
        remote_problems,
        remote_backlogs,
        crate::mirrors::diagnose(all, &covers),
        scope.transactions(),
        crate::streams::diagnose(all, subject),
        crate::groups::diagnose(all, subject),
        crate::share_groups::diagnose(all, subject),
        crate::throttles::diagnose(all, &covers),
        scope.stranded_clients(),
        scope.differing_defaults(),
        scope.truncated_reports(),
    ];
    let mut out = Vec::new();
    for lines in kinds {
        out.extend(lines.iter().take(LINES_MAX).map(|line| sanitize(line)));
        if lines.len() > LINES_MAX {
            out.push(format!("There are {} more problems of that kind.", lines.len() - LINES_MAX));
        }
    }
    out.extend(access::notice(all).map(|line| sanitize(&line)));
    out
}

/// Whether the nodes that answered agree that the cluster has no active controller.
pub fn lacks_controller(all: &[MergedEvent]) -> bool {
    let leaders = all.iter().filter_map(|entry| match entry.event.kind {
        EventKind::Membership { controller, .. } => Some(controller),
        _ => None,
    });
    leaders.max().is_some_and(|leader| leader < 0)
}

type Partitions<'a> = BTreeSet<(&'a str, i32)>;

struct Scope<'a> {
    all: &'a [MergedEvent],
    subject: &'a Subject,
    clients: Clients<'a>,
}

impl Scope<'_> {
    /// Whether a report of `node` about a topic or one of its partitions belongs to the subject.
    fn covers(&self, node: i32, topic: &str, partition: Option<i32>) -> bool {
        match self.subject {
            Subject::Everything => true,
            Subject::Topic { topic: wanted, partition: number, .. } => {
                wanted == topic && number.zip(partition).is_none_or(|(wanted, number)| wanted == number)
            }
            Subject::Broker(id) => *id == node,
            Subject::Group { home, .. } => {
                self.clients.is_consumed(topic)
                    || home.as_ref().is_some_and(|(t, p)| t == topic && Some(*p) == partition)
            }
        }
    }

    /// The view of the node with the newest metadata.
    fn membership(&self) -> Option<&EventKind> {
        let views = self.all.iter().filter(|entry| matches!(entry.event.kind, EventKind::Membership { .. }));
        views.max_by_key(|entry| entry.event.offset).map(|entry| &entry.event.kind)
    }

    fn quorum(&self) -> Option<String> {
        let EventKind::Membership { voters, voters_down, .. } =
            self.membership().filter(|_| lacks_controller(self.all))?
        else {
            return None;
        };
        let majority = voters.len() / 2 + 1;
        let (cause, hint) = match voters.len().saturating_sub(voters_down.len()) < majority {
            true if voters_down.len() == 1 => (format!(", and node {} is down", list(voters_down)), "Start it."),
            true => (format!(", and nodes {} are down", list(voters_down)), "Start those nodes."),
            false => (String::new(), "If that lasts, check that the controllers run and can reach each other."),
        };
        Some(format!(
            "Now the cluster has no active controller: the quorum needs {majority} of the nodes {}{cause}. No leader can be \
             elected and no ISR can change, so partitions with an in-sync replica on a missing broker cannot complete writes \
             with acks=all. {hint}",
            list(voters)
        ))
    }

    fn fenced_brokers(&self) -> Vec<String> {
        let Some(EventKind::Membership { fenced, .. }) = self.membership() else { return Vec::new() };
        let is_wanted = |id: &&i32| match self.subject {
            Subject::Everything => true,
            Subject::Topic { replicas, .. } => replicas.contains(id),
            Subject::Broker(wanted) => wanted == *id,
            Subject::Group { .. } => false,
        };
        let line = |id: &i32| {
            let is_running = self.all.iter().any(|entry| entry.node == *id && entry.event.kind.is_condition());
            let hint = match is_running {
                true => "Its process runs; it is starting or stopping, or its events say what keeps it out.",
                false => "It does not answer: remove the cause that its events name, if any, and start it.",
            };
            format!("Now broker {id} is fenced and serves no clients. {hint}")
        };
        fenced.iter().filter(is_wanted).map(line).collect()
    }

    /// Whether the subject is the cluster or one of these brokers. A topic's own lines describe its replicas.
    fn covers_any_broker(&self, brokers: &[i32]) -> bool {
        match self.subject {
            Subject::Everything => true,
            Subject::Broker(id) => brokers.contains(id),
            _ => false,
        }
    }

    fn directories(&self) -> Vec<String> {
        let line = |entry: &MergedEvent| match &entry.event.kind {
            _ if matches!(self.subject, Subject::Broker(id) if *id != entry.node) => None,
            // The next two can hide the records of any topic, and the offsets of any group.
            EventKind::LogsOrphaned { count } => Some(format!(
                "Now broker {} has set {count} of its logs aside, and cannot tell whether their topics were deleted or the metadata have \
                 lost them. `zwirn metadata adopt` lists them. They may be the only copy, even if a client has created a topic of the \
                 same name since. Check metadata.log.dir on the controllers. Delete a log only if you know that its topic was deleted on \
                 purpose; the broker notices that at its next start.",
                entry.node
            )),
            EventKind::DirectoriesOffline { count } if self.covers_any_broker(&[entry.node]) => Some(format!(
                "Now broker {} lacks {count} of its log directories. Mount, repair or format the disk and restart the broker, or recreate the replicas \
                 elsewhere with `zwirn rebalance`.",
                entry.node
            )),
            EventKind::DirectoriesFull { count } if self.covers_any_broker(&[entry.node]) => Some(format!(
                "Now broker {0} has no space in {count} of its log directories, so its replicas there take no records and cannot catch up. \
                 Lower a topic's retention.ms, delete a topic, enlarge the disk, or run `zwirn drain {0}`.",
                entry.node
            )),
            _ => None,
        };
        self.all.iter().filter_map(line).collect()
    }

    fn offline_partitions(&self) -> Option<String> {
        let name = |entry: &MergedEvent| match &entry.event.kind {
            EventKind::NoReplicaOnline { topic, partition, replicas } if self.covers_any_broker(replicas) => {
                Some(format!("{topic}-{partition}"))
            }
            _ => None,
        };
        let names: BTreeSet<String> = self.all.iter().filter_map(name).collect();
        (!names.is_empty()).then(|| {
            format!("Now clients cannot read or write {}: no replica is online.", abbreviated(&Vec::from_iter(names)))
        })
    }

    fn leaderless(&self) -> Vec<String> {
        let mut groups: BTreeMap<(&[i32], &[i32]), Partitions<'_>> = BTreeMap::new();
        for entry in self.all {
            if let EventKind::NoLeader { topic, partition, eligible, absent } = &entry.event.kind
                && absent.iter().chain([&entry.node]).any(|node| self.covers(*node, topic, Some(*partition)))
            {
                groups.entry((eligible, absent)).or_default().insert((topic, *partition));
            }
        }
        let line = |((eligible, absent), partitions): ((&[i32], &[i32]), Partitions<'_>)| {
            let (topic, partition) = partitions.first().copied().unwrap_or_default();
            let wait = match (eligible, absent) {
                ([], []) => "no replica is known to be complete, and the controller cannot compare the logs".to_owned(),
                ([], _) => {
                    format!("no replica is known to be complete, so the election waits for {}", broker_list(absent))
                }
                _ => format!("the election waits for a complete replica, on {}", broker_list(eligible)),
            };
            format!(
                "Now no broker leads {}: {wait}. `zwirn leader-election --election-type unclean --topic {topic} --partition \
                 {partition}` ends the wait of one partition, but can lose acknowledged records.",
                abbreviated(&Vec::from_iter(
                    partitions.iter().map(|(topic, partition)| format!("{topic}-{partition}"))
                ))
            )
        };
        groups.into_iter().map(line).collect()
    }

    fn damaged_replicas(&self) -> Vec<String> {
        let line = |entry: &MergedEvent| {
            let EventKind::DamagedReplica { topic, partition, delays_reassignment } = &entry.event.kind else {
                return None;
            };
            let effect = if *delays_reassignment { ", and its reassignment waits for the repair" } else { "" };
            self.covers(entry.node, topic, Some(*partition)).then(|| {
                format!(
                    "Now {topic}-{partition} is damaged on broker {}{effect}. That broker's log names the file.",
                    entry.node
                )
            })
        };
        self.all.iter().filter_map(line).collect()
    }

    /// Any partition can move to such a broker, so this belongs to every subject.
    fn missing_listeners(&self) -> Vec<String> {
        let line = |entry: &MergedEvent| match &entry.event.kind {
            EventKind::ListenerMissing { broker, listener } => Some(format!(
                "Now broker {broker} lacks the listener {listener}, whose clients cannot use the partitions that it leads. Add \
                 it to that broker's listeners and advertised.listeners."
            )),
            _ => None,
        };
        BTreeSet::from_iter(self.all.iter().filter_map(line)).into_iter().collect()
    }

    fn differing_defaults(&self) -> Vec<String> {
        let line = |entry: &MergedEvent| {
            let EventKind::DefaultsDiffer { key, value, lenient, overridden } = &entry.event.kind else { return None };
            let source = if lenient.is_empty() { String::new() } else { format!(" of {}", broker_list(lenient)) };
            // No cleanup policy is common to all brokers.
            let value = if value.is_empty() { "(none, so nothing is removed)" } else { value };
            Some(format!(
                "Now the brokers' defaults differ, so the most lenient one applies: {key}={value}{source}, and not that of {}. \
                 Give all brokers the same value, and unregister those that are gone.",
                broker_list(overridden)
            ))
        };
        BTreeSet::from_iter(self.all.iter().filter_map(line)).into_iter().collect()
    }

    fn under_min_isr(&self) -> Vec<String> {
        let mut groups: BTreeMap<(usize, i32, Vec<i32>), Vec<String>> = BTreeMap::new();
        for entry in self.all {
            if let EventKind::UnderMinIsr { topic, partition, isr, replicas, min_isr } = &entry.event.kind {
                let mut missing: Vec<i32> = replicas.iter().copied().filter(|id| !isr.contains(id)).collect();
                missing.sort_unstable();
                if missing.iter().chain([&entry.node]).any(|node| self.covers(*node, topic, Some(*partition))) {
                    groups.entry((isr.len(), *min_isr, missing)).or_default().push(format!("{topic}-{partition}"));
                }
            }
        }
        let line = |((in_sync, min_isr, missing), mut names): ((usize, i32, Vec<i32>), Vec<String>)| {
            names.sort();
            let min_isr = if min_isr > 0 { min_isr.to_string() } else { access::WITHHELD.to_owned() };
            format!(
                "Now writes with acks=all to {} are refused, and consumers see no new records: min.insync.replicas is \
                 {min_isr}, but the ISR has only {in_sync}. Get {} back in sync, or lower min.insync.replicas and accept \
                 fewer copies.",
                abbreviated(&names),
                broker_list(&missing)
            )
        };
        groups.into_iter().map(line).collect()
    }

    fn transactions(&self) -> Vec<String> {
        let mut blocked: BTreeMap<i64, Vec<(&str, i32, i64, i64)>> = BTreeMap::new();
        let mut owners = BTreeMap::new();
        for entry in self.all {
            match &entry.event.kind {
                EventKind::BlockingTransaction { topic, partition, producer_id, first_offset, blocked: count }
                    if self.covers(entry.node, topic, Some(*partition)) =>
                {
                    blocked.entry(*producer_id).or_default().push((topic, *partition, *first_offset, *count));
                }
                EventKind::OpenTransaction { transactional_id, producer_id, open_ms, timeout_ms } => {
                    owners.insert(*producer_id, (transactional_id, *open_ms, *timeout_ms));
                }
                _ => {}
            }
        }
        let line = |(producer_id, partitions): (i64, Vec<(&str, i32, i64, i64)>)| {
            let names =
                partitions.iter().map(|(topic, number, offset, _)| format!("{topic}-{number} at offset {offset}"));
            let count = partitions.iter().fold(0i64, |sum, (.., count)| sum.saturating_add(*count));
            let owner = match owners.get(&producer_id) {
                Some((id, open_ms, timeout_ms)) => format!(
                    "The producer with transactional.id {id} began it {} ago, and it times out after {}. Make that producer \
                     commit, or abort it with `zwirn transactions forceTerminateTransaction --transactionalId {}`.",
                    duration(*open_ms),
                    duration(*timeout_ms),
                    shell_word(id)
                ),
                None if producer_id < 0 => "Finding its producer needs READ on the topic.".to_owned(),
                None if access::lacks_transactions(self.all) => {
                    format!(
                        "It belongs to producer id {producer_id}, whose transactional id you may not be allowed to describe."
                    )
                }
                None => format!(
                    "No coordinator that answered has an open transaction of producer id {producer_id}. Its coordinator may be \
                     down or wait for a repair, and may have committed it. Before you abort it, read \"Hanging transactions\" in \
                     docs/guarantees.md."
                ),
            };
            format!(
                "Now an open transaction blocks read_committed consumers of {}; they cannot read the last {count} offsets. {owner}",
                abbreviated(&names.collect::<Vec<_>>())
            )
        };
        blocked.into_iter().map(line).collect()
    }

    /// Any client may need an internal topic, so those belong to every subject.
    fn uncreated_topics(&self) -> Vec<String> {
        let mut latest = BTreeMap::new();
        for entry in self.all {
            if let EventKind::TopicNotCreated { topic, is_internal, reason, setting, ago_ms } = &entry.event.kind
                && (*is_internal || self.covers(entry.node, topic, None))
            {
                let attempt = (*ago_ms, entry.node, reason, setting);
                let known = latest.entry((!is_internal, topic)).or_insert(attempt);
                *known = attempt.min(*known);
            }
        }
        let lines = latest.into_iter().map(|((_, topic), (ago_ms, node, reason, setting))| {
            let effect = match topic.as_str() {
                "__consumer_offsets" => "no group works without it",
                "__transaction_state" => "no transaction can begin without it",
                "__share_group_state" => "no share group works without it",
                _ => "a client waits for it",
            };
            let hint = match setting.is_empty() {
                true => String::new(),
                false => format!(" Broker {node} has {setting}: start as many brokers, or lower that setting and restart."),
            };
            format!(
                "Now topic {topic} cannot be created, and {effect}. The controller refused the last attempt {} ago: {}.{hint}",
                duration(ago_ms),
                reason.trim_end_matches('.')
            )
        });
        lines.collect()
    }

    fn truncated_reports(&self) -> Vec<String> {
        let line = |entry: &MergedEvent| {
            let EventKind::ReportTruncated { has_more_groups } = entry.event.kind else { return None };
            Some(format!(
                "Broker {} has more {} than one answer covers, so the state of the others is unknown. Ask about one {}.",
                entry.node,
                if has_more_groups { "groups and offsets" } else { "partitions" },
                if has_more_groups { "group" } else { "topic" }
            ))
        };
        self.all.iter().filter_map(line).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn stranded_clients(&self) -> Vec<String> {
        let line = |entry: &MergedEvent| {
            let EventKind::StrandedClient { client, host, listener, address, topic, group, ago_ms } = &entry.event.kind
            else {
                return None;
            };
            let is_of_group = !group.is_empty() && self.subject.is_group(group);
            let wanted = if topic.is_empty() { format!("group {group}") } else { format!("topic {topic}") };
            (is_of_group || self.covers(entry.node, topic, None)).then(|| {
                format!(
                    "Now client {client} at {host} may be unable to reach broker {node}: it asked for {wanted} {} ago, was given \
                     the address {address}, and has not used it since. If the client cannot resolve or reach that address, \
                     set one that it can for the listener {listener} in advertised.listeners of broker {node}.",
                    duration(*ago_ms),
                    node = entry.node
                )
            })
        };
        self.all.iter().filter_map(line).collect()
    }
}

//! Sentences about clients: refused writes, fenced producers, quotas and the members of groups.

use std::collections::{BTreeMap, BTreeSet};

use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::story::Subject;
use crate::text::{duration, list, partition_names, topic_list};

/// Kafka's Java consumer gives this reason when it leaves because of `max.poll.interval.ms`.
const POLL_TIMEOUT_REASON: &str = "poll timeout";
/// A member's departure is recorded within this time after the rebalance that it caused.
const DEPARTURE_MS: i64 = 30_000;
const POLL_HINT: &str =
    "Make it process fewer records per poll (max.poll.records), raise the interval, or find where it hangs.";

/// A sentence, and the indexes of the events that it uses besides its own.
type Explanation = (String, Vec<usize>);

/// Indexes of the events that explain a client's trouble.
pub(crate) struct Clients<'a> {
    all: &'a [MergedEvent],
    subject: &'a Subject,
    /// `EpochRevoked` events, keyed by producer id and epoch.
    revocations: BTreeMap<(i64, i32), usize>,
    /// `MemberLeft` events and joins, keyed by member id and index.
    departures: BTreeSet<(&'a str, usize)>,
    joins: BTreeSet<(&'a str, usize)>,
    /// The topics and client ids of the group that is the subject.
    topics: BTreeSet<&'a str>,
    members: BTreeSet<&'a str>,
}

impl<'a> Clients<'a> {
    pub fn new(all: &'a [MergedEvent], subject: &'a Subject) -> Self {
        let (revocations, departures, joins, topics, members) = Default::default();
        let mut out = Clients { all, subject, revocations, departures, joins, topics, members };
        for (at, entry) in all.iter().enumerate() {
            match &entry.event.kind {
                EventKind::EpochRevoked { producer_id, epoch, .. } => {
                    out.revocations.insert((*producer_id, *epoch), at);
                }
                EventKind::MemberLeft { member, .. } => drop(out.departures.insert((member, at))),
                EventKind::Rebalanced { group, member, client, cause, .. } => {
                    out.joins.extend((cause == "joined").then_some((member.as_str(), at)));
                    out.members.extend(subject.is_group(group).then_some(client.as_str()));
                }
                EventKind::GroupOffset { group, topic, client, .. } if subject.is_group(group) => {
                    out.topics.insert(topic);
                    out.members.insert(client);
                }
                EventKind::OffsetsChanged { group, topic, .. } if subject.is_group(group) => {
                    out.topics.insert(topic);
                }
                EventKind::OffsetsDropped { group, topics } if subject.is_group(group) => {
                    out.topics.extend(topics.iter().map(String::as_str));
                }
                _ => {}
            }
        }
        out
    }

    /// Whether the group that is the subject reads the topic.
    pub fn is_consumed(&self, topic: &str) -> bool {
        self.topics.contains(topic)
    }

    /// Whether an event about a client belongs to the subject. Returns `None` for other events.
    pub fn concerns(&self, entry: &MergedEvent) -> Option<bool> {
        let what = &entry.event.kind;
        let topics: Vec<&String> = match what {
            EventKind::StreamsGroupBlocked { group, .. } | EventKind::StreamsShutdown { group, .. } => {
                return Some(crate::streams::concerns(self.subject, group));
            }
            EventKind::WriteRefused { topic, .. } | EventKind::ReaderOvertaken { topic, .. } => vec![topic],
            EventKind::ProducerFenced { topics, producer_id, epoch, .. } => {
                let revoked = self.revocations.get(&(*producer_id, *epoch)).map(|at| &self.all[*at].event.kind);
                match revoked {
                    Some(EventKind::EpochRevoked { topics: more, .. }) => topics.iter().chain(more).collect(),
                    _ => topics.iter().collect(),
                }
            }
            EventKind::Throttled { topics, .. }
            | EventKind::EpochRevoked { topics, .. }
            | EventKind::OffsetsDropped { topics, .. } => topics.iter().collect(),
            _ => return None,
        };
        Some(match (self.subject, what) {
            (Subject::Everything, _) => true,
            (Subject::Broker(id), _) => entry.node == *id,
            (Subject::Topic { partition: Some(number), .. }, EventKind::WriteRefused { partitions, .. })
                if !partitions.contains(number) =>
            {
                false
            }
            // Repeats may have occurred in any partition of the topic.
            (Subject::Topic { partition: Some(number), .. }, EventKind::ReaderOvertaken { partition, repeats, .. })
                if number != partition && repeats.count <= 1 =>
            {
                false
            }
            (Subject::Topic { topic, .. }, _) => topics.contains(&topic),
            (Subject::Group { .. }, EventKind::OffsetsDropped { group, .. }) => self.subject.is_group(group),
            (Subject::Group { .. }, EventKind::Throttled { client, quota, .. }) => {
                quota != "produce" && self.members.contains(client.as_str())
            }
            (Subject::Group { .. }, EventKind::ReaderOvertaken { group, .. }) if !group.is_empty() => {
                self.subject.is_group(group)
            }
            // A fetch names no group, and a consumer that assigns its partitions itself is no member.
            (Subject::Group { .. }, EventKind::ReaderOvertaken { topic, client, .. }) => {
                let may_be_member = self.members.contains(client.as_str()) || client == crate::access::WITHHELD;
                self.is_consumed(topic) && (may_be_member || self.members.iter().all(|member| member.is_empty()))
            }
            (Subject::Group { .. }, EventKind::EpochRevoked { .. }) => {
                topics.iter().any(|topic| self.is_consumed(topic))
            }
            (Subject::Group { .. }, _) => false,
        })
    }

    pub fn sentence(&self, at: usize) -> Option<Explanation> {
        let entry = &self.all[at];
        let text = match &entry.event.kind {
            EventKind::Throttled { .. } => describe_throttling(entry)?,
            what @ EventKind::ReaderOvertaken { .. } => describe_overtaking(what)?,
            EventKind::WriteRefused { .. } => return self.describe_refusal(entry),
            EventKind::Rebalanced { .. } => return self.describe_rebalance(at),
            EventKind::ProducerFenced { transactional_id, producer_id, epoch, repeats, .. } => {
                let (cause, evidence) = self.explain_fencing(*producer_id, *epoch);
                let repeats = repeats.suffix();
                let text =
                    format!("the producer with transactional.id {transactional_id} was fenced{repeats}: {cause}");
                return Some((text, evidence));
            }
            // A producer that starts while no transaction is open is routine.
            EventKind::EpochRevoked { open_ms: ..0, .. } => return None,
            EventKind::EpochRevoked { transactional_id, is_timeout, open_ms, timeout_ms, topics, .. } => format!(
                "the coordinator aborted the transaction of {transactional_id} after {}, because {}. Until then, \
                 read_committed consumers of {} could not read past its records.",
                duration(*open_ms),
                match is_timeout {
                    true => format!("it exceeded its transaction.timeout.ms of {}", duration(*timeout_ms)),
                    false => "another producer or an administrator took over its transactional.id".to_owned(),
                },
                topic_list(topics)
            ),
            what @ (EventKind::StreamsGroupBlocked { .. } | EventKind::StreamsShutdown { .. }) => {
                crate::streams::sentence(what)?
            }
            EventKind::OffsetsDropped { group, topics } => format!(
                "group {group} lost its committed offsets for {} because the topic was deleted. If it is created again, \
                 restart the group's consumers: they may keep their old positions and skip records. After a restart, \
                 auto.offset.reset decides where they begin.",
                topic_list(topics)
            ),
            _ => return None,
        };
        Some((text, Vec::new()))
    }

    fn describe_refusal(&self, entry: &MergedEvent) -> Option<Explanation> {
        let EventKind::WriteRefused { topic, partitions, error, detail, client, host, producer_id, epoch, repeats } =
            &entry.event.kind
        else {
            return None;
        };
        let (cause, evidence) = match error.as_str() {
            "INVALID_PRODUCER_EPOCH" | "PRODUCER_FENCED" => {
                let (cause, evidence) = self.explain_fencing(*producer_id, *epoch);
                (format!("the producer was fenced; {cause}"), evidence)
            }
            "NOT_ENOUGH_REPLICAS" => {
                (format!("{detail}. Writes with acks=all succeed again once enough replicas are in sync."), Vec::new())
            }
            "MESSAGE_TOO_LARGE" => {
                let hint = "Send smaller records or batches, compress them, or raise max.message.bytes of the topic.";
                (format!("{detail}. {hint}"), Vec::new())
            }
            "RECORD_LIST_TOO_LARGE" => {
                let text =
                    "a batch is larger than segment.bytes. Send smaller batches, or raise segment.bytes of the topic.";
                (text.to_owned(), Vec::new())
            }
            _ => (format!("{}.", detail.trim_end_matches('.')), Vec::new()),
        };
        let (node, names, repeats) = (entry.node, partition_names(topic, partitions), repeats.suffix());
        let text = format!(
            "broker {node} refused writes of client {client} at {host} to {names} with {error}{repeats}: {cause}"
        );
        Some((text, evidence))
    }

    fn explain_fencing(&self, producer_id: i64, epoch: i32) -> Explanation {
        let at = self.revocations.get(&(producer_id, epoch)).copied();
        let text = match at.map(|at| &self.all[at].event.kind) {
            Some(EventKind::EpochRevoked { is_timeout: true, timeout_ms, .. }) => format!(
                "its transaction exceeded transaction.timeout.ms ({}) and was aborted. Commit sooner or raise that timeout.",
                duration(*timeout_ms)
            ),
            Some(EventKind::EpochRevoked { transactional_id, .. }) => format!(
                "a newer producer started with the same transactional.id, {transactional_id}. Stop the old instance, or \
                 give each instance its own id."
            ),
            _ => "its epoch is outdated. The usual causes are a second producer with the same transactional.id and a \
                  transaction that timed out."
                .to_owned(),
        };
        (text, at.into_iter().collect())
    }

    fn describe_rebalance(&self, at: usize) -> Option<Explanation> {
        let EventKind::Rebalanced { group, generation, member, client, host, cause, .. } = &self.all[at].event.kind
        else {
            return None;
        };
        let (hint, evidence) = match cause.as_str() {
            "left" => self.explain_departure(at).unwrap_or_default(),
            _ if cause.starts_with("sent no heartbeat") => {
                (" Its process ended, was paused or lost its connection.".to_owned(), Vec::new())
            }
            _ if cause.starts_with("did not") => (
                format!(" It did not call poll() within max.poll.interval.ms, or its process ended. {POLL_HINT}"),
                Vec::new(),
            ),
            _ => Default::default(),
        };
        let text = format!(
            "group {group} began a rebalance after generation {generation}: client {client} at {host} {cause} (member id \
             {member}).{hint}"
        );
        Some((text, evidence))
    }

    /// Only Java's classic consumer says why it leaves. Any consumer that is closed also closes its connection.
    fn explain_departure(&self, at: usize) -> Option<Explanation> {
        let entry = &self.all[at];
        let EventKind::Rebalanced { member, poll_interval_ms, .. } = &entry.event.kind else { return None };
        let is_near = |other: &usize| (self.all[*other].at_ms - entry.at_ms).abs() <= DEPARTURE_MS;
        let departures = self.departures.range((member.as_str(), 0)..=(member.as_str(), usize::MAX));
        let departure = departures.map(|(_, at)| *at).filter(is_near).min_by_key(|other| other.abs_diff(at))?;
        let EventKind::MemberLeft { reason, .. } = &self.all[departure].event.kind else { return None };
        let joined = self.joins.range((member.as_str(), 0)..(member.as_str(), at)).next_back();
        let was_member_long_enough =
            joined.is_none_or(|(_, at)| entry.at_ms - self.all[*at].at_ms >= *poll_interval_ms);
        // A share consumer does not send its interval.
        let interval = match *poll_interval_ms {
            ..0 => "max.poll.interval.ms".to_owned(),
            ms => format!("max.poll.interval.ms ({})", duration(ms)),
        };
        let text = match reason.as_str() {
            _ if reason.contains(POLL_TIMEOUT_REASON) => {
                format!(" It had stopped polling for longer than {interval}. {POLL_HINT}")
            }
            "" if was_member_long_enough => format!(
                " It stayed connected, so it had stopped polling for longer than {interval}, unless it unsubscribed. {POLL_HINT}"
            ),
            "" => return None,
            _ => format!(" Its reason: {}.", reason.trim_end_matches('.')),
        };
        Some((text, vec![departure]))
    }
}

fn describe_overtaking(what: &EventKind) -> Option<String> {
    let EventKind::ReaderOvertaken { topic, partition, offset, log_start, group, client, host, repeats } = what else {
        return None;
    };
    let (reader, effect) = match group.is_empty() {
        true => (format!("client {client} at {host}"), "Its auto.offset.reset decides where it continues."),
        false => (format!("share group {group}"), "It continues at the start of the log."),
    };
    Some(format!(
        "{reader} needed offset {offset} of {topic}-{partition}, but retention or DeleteRecords had deleted the records up to \
         offset {}, so it misses {} offsets{}. {effect} Raise retention.ms or retention.bytes of the topic, or read faster.",
        log_start.saturating_sub(1),
        log_start.saturating_sub(*offset),
        repeats.suffix()
    ))
}

fn describe_throttling(entry: &MergedEvent) -> Option<String> {
    let EventKind::Throttled { user, client, quota, ms_max, topics, repeats } = &entry.event.kind else { return None };
    let key = match quota.as_str() {
        "produce" => "producer_byte_rate",
        "fetch" => "consumer_byte_rate",
        _ => "request_percentage",
    };
    let times = if repeats.count > 1 { format!(" ({} times)", repeats.count) } else { String::new() };
    let on = if topics.is_empty() { String::new() } else { format!(" on {}", list(topics)) };
    Some(format!(
        "broker {} throttled client {client} of user {user} for up to {}{times}: the client exceeded its {quota} quota{on}. \
         Raise {key} with `zwirn configs`, or reduce the client's load.",
        entry.node,
        duration(*ms_max)
    ))
}

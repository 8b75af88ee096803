//! Decides what a user may see of each event.
//!
//! A fact needs the permission with which Kafka's own APIs return it, or the closest one if no API does. [`Viewer::redact`]
//! matches every kind of event without a wildcard, so a new kind does not compile until it declares what it needs. The node
//! applies the rules before it answers, and DESCRIBE on the cluster is required in addition.

use std::collections::BTreeSet;

use crate::changes::GROUP_RESOURCE;
use crate::codec::TEXT_CHARS_MAX;
use crate::event::{Event, EventKind};
use crate::merge::MergedEvent;
use crate::queues::QueueReport;
use crate::text::list;
use crate::tiering::Cause;

use Permission::*;

/// Replaces a text that the user may not see. A withheld setting reads as 0, and a withheld producer id or epoch as −1.
pub const WITHHELD: &str = "(withheld)";
/// The value of this setting of a group is a topic's name.
const DEAD_LETTER_KEY: &str = "errors.deadletterqueue.topic.name";
/// Nodes cut the names that clients choose at this length or later. No topic name is that long.
const CUT_NAME_CHARS_MIN: usize = 250;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    DescribeTopic(&'a str),
    /// DescribeProducers needs this to show who writes to a topic.
    ReadTopic(&'a str),
    DescribeTopicConfigs(&'a str),
    DescribeGroup(&'a str),
    DescribeGroupConfigs(&'a str),
    DescribeTransactionalId(&'a str),
    /// The settings of brokers, and quotas.
    DescribeClusterConfigs,
    /// The fact may be about any resource.
    SuperUser,
}

impl Permission<'_> {
    /// Describes the permission without the resource's name, which the user may not know.
    fn label(self) -> &'static str {
        match self {
            DescribeTopic(_) => "DESCRIBE on some topics",
            ReadTopic(_) => "READ on some topics",
            DescribeTopicConfigs(_) => "DESCRIBE_CONFIGS on some topics",
            DescribeGroup(_) => "DESCRIBE on some groups",
            DescribeGroupConfigs(_) => "DESCRIBE_CONFIGS on some groups",
            DescribeTransactionalId(_) => "DESCRIBE on some transactional ids",
            DescribeClusterConfigs => "DESCRIBE_CONFIGS on the cluster",
            SuperUser => "an entry in super.users",
        }
    }
}

/// The permissions of the user who asks, and those whose lack has hidden something so far.
pub struct Viewer<'a> {
    is_allowed: &'a dyn Fn(Permission<'_>) -> bool,
    lacking: BTreeSet<&'static str>,
}

impl<'a> Viewer<'a> {
    pub fn new(is_allowed: &'a dyn Fn(Permission<'_>) -> bool) -> Self {
        Viewer { is_allowed, lacking: BTreeSet::new() }
    }

    /// Whether the user has all the permissions. Only the first that is lacking is reported.
    pub fn may(&mut self, needed: &[Permission<'_>]) -> bool {
        let mut needed = needed.iter().map(|permission| match permission {
            // The ACLs of the whole name do not match a name that was cut.
            DescribeGroup(name) | DescribeGroupConfigs(name) | DescribeTransactionalId(name)
                if name.chars().nth(CUT_NAME_CHARS_MIN - 1).is_some() =>
            {
                SuperUser
            }
            other => *other,
        });
        let lacking = needed.find(|permission| !(self.is_allowed)(*permission));
        self.lacking.extend(lacking.map(Permission::label));
        lacking.is_none()
    }

    /// Removes the events and fields that the user may not see. If there were any, it appends a condition that says
    /// so, which `now` stamps.
    pub fn filter(mut self, mut events: Vec<Event>, now: impl FnOnce(EventKind) -> Event) -> Vec<Event> {
        events.retain_mut(|event| self.redact(&mut event.kind));
        // A decision names its requester, and is needed only to explain a change that the user sees.
        let changes: BTreeSet<i64> =
            events.iter().filter(|event| event.kind.is_committed()).map(|event| event.offset).collect();
        events.retain(|event| match &event.kind {
            EventKind::Decided { first, last, by, .. } if !by.is_empty() => {
                changes.range(first..).next().is_some_and(|offset| offset <= last)
            }
            _ => true,
        });
        let lacking: Vec<String> = self.lacking.into_iter().map(str::to_owned).collect();
        events.extend((!lacking.is_empty()).then(|| now(EventKind::Withheld { lacking })));
        events
    }

    fn may_see(&mut self, topic: &str) -> bool {
        self.may(&[DescribeTopic(topic)])
    }

    fn may_see_log(&mut self, event: &EventKind) -> bool {
        event.replica().is_some_and(|(topic, _)| self.may_see(topic))
    }

    /// Returns whether the user may see the event, and replaces the fields that need more.
    fn redact(&mut self, event: &mut EventKind) -> bool {
        use EventKind::*;
        match event {
            // Metadata, DescribeQuorum and DescribeLogDirs show the state of the nodes.
            BrokerChanged { .. } | DiskReplaced { .. } | Membership { .. } | Withheld { .. } => true,
            Started { .. } | Stopping { .. } | StoodStill { .. } | ClockJumped { .. } | OutOfDescriptors { .. } => true,
            DirectoryFormatted { .. } | DirectoryFull { .. } | DirectoriesFull { .. } => true,
            QuorumLeader { .. } | QuorumLeaderLost { .. } | Decided { .. } | ClientsReleased { .. } => true,
            Evacuated { .. } | EvacuationWithheld { .. } | EvacuationEnded { .. } | CertificateExpired { .. } => true,
            ReplacementStarted { .. } | ReplacementEnded { .. } | ReportTruncated { .. } | LogsOrphaned { .. } => true,
            OfflineReplicasReplaced { .. } | DirectoriesOffline { .. } | RemoteBacklog { .. } => true,
            OutOfReach { address, .. } | IdTaken { address, .. } => self.hide(address, &[DescribeClusterConfigs]),
            ListenerMissing { listener, .. } => self.hide(listener, &[DescribeClusterConfigs]),
            NodeFailed { error } => self.hide(error, &[SuperUser]),
            SlowDisk { what: text, .. } | DirectoryFailed { error: text, .. } => self.hide_partition_names(text),
            ReplacementBlocked { example, .. } => self.hide_partition_names(example),
            Announced { event, .. } => self.redact_announcement(event),

            // These show a broker's settings or a quota.
            ReplacementSuspended { .. } | CopiesSlowed { .. } => self.may(&[DescribeClusterConfigs]),
            ConnectionRejected { .. } | ClientLimited { .. } => self.may(&[DescribeClusterConfigs]),
            DefaultsDiffer { .. } => self.may(&[DescribeClusterConfigs]),
            Throttled { topics, .. } => self.may(&[DescribeClusterConfigs]) && self.hide_topics(topics),

            TopicChanged { .. } | ConfigChanged { .. } | ResourceConfigChanged { .. } => self.redact_settings(event),
            TopicNotCreated { .. } | IdleThrottle { .. } | ThrottledMove { .. } => self.redact_settings(event),
            MirrorChanged { topic, .. } | MirrorCondition { topic, .. } => topic.is_empty() || self.may_see(topic),
            RemoteTrouble { .. } => self.redact_settings(event),
            PartitionChanged { topic, .. } | PartitionsAdded { topic, .. } => self.may_see(topic),
            RecordsDeleted { topic, .. } => self.may_see(topic),
            FellBehind { topic, .. } | NoLeader { topic, .. } | NoReplicaOnline { topic, .. } => self.may_see(topic),
            PartitionEnd { topic, .. } | DamagedReplica { topic, .. } => self.may_see(topic),
            Truncated { .. } | OldLogKept { .. } | RecordsLost { .. } => self.may_see_log(event),
            Quarantined { .. } | QuarantineEvicted { .. } | SegmentUnreadable { .. } => self.may_see_log(event),
            RangeDamaged { .. } | RangeRepaired { .. } | RangeUnrepaired { .. } => self.may_see_log(event),
            ReplicaDamaged { .. } | ReplicasDiffer { .. } | RecordsInDoubt { .. } => self.may_see_log(event),
            ReplicaOffline { topic, error, .. } => self.may_see(topic) && self.hide_partition_names(error),
            UnderMinIsr { topic, min_isr, .. } => {
                self.may_see(topic) && self.hide(min_isr, &[DescribeTopicConfigs(topic)])
            }
            WriteRefused { .. } | BlockingTransaction { .. } => self.redact_client(event),
            StrandedClient { .. } | ReaderOvertaken { .. } => self.redact_client(event),
            OpenTransaction { transactional_id: id, .. } => self.may(&[DescribeTransactionalId(id)]),
            EpochRevoked { transactional_id: id, topics, .. } | ProducerFenced { transactional_id: id, topics, .. } => {
                self.may(&[DescribeTransactionalId(id)]) && self.hide_topics(topics)
            }

            // Earlier releases did not record the group.
            MemberLeft { group, .. } if group.is_empty() => self.may(&[SuperUser]),
            MemberLeft { group, .. } | Rebalanced { group, .. } => self.may(&[DescribeGroup(group)]),
            GroupState { group, .. } | StreamsShutdown { group, .. } => self.may(&[DescribeGroup(group)]),
            StreamsGroupBlocked { group, reason } | StreamsGroupNotReady { group, reason } => {
                self.may(&[DescribeGroup(group)]) && self.hide_topic_names(reason)
            }
            OffsetsDropped { group, topics } => {
                self.may(&[DescribeGroup(group)]) && self.hide_topics(topics) && topics != &[WITHHELD]
            }
            ShareSessionRefused { group, .. } => self.may(&[DescribeGroup(group), DescribeClusterConfigs]),
            GroupDeleted { group, .. } => self.may(&[DescribeGroup(group)]),
            GroupOffset { group, topic, .. }
            | ShareStateFailed { group, topic, .. }
            | OffsetsChanged { group, topic, .. } => self.may(&[DescribeGroup(group), DescribeTopic(topic)]),
            RecordsArchived { group, topic, .. }
            | RecordLocksExpired { group, topic, .. }
            | DeadLettersLost { group, topic, .. }
            | RecordsInFlight { group, topic, .. } => {
                self.may(&[DescribeGroup(group), DescribeTopic(topic)]) && self.hide_share_settings(event)
            }
        }
    }

    fn redact_announcement(&mut self, bytes: &mut Vec<u8>) -> bool {
        let Ok(Some(mut event)) = Event::from_bytes(bytes) else { return false };
        let is_visible = !matches!(event.kind, EventKind::Announced { .. }) && self.redact(&mut event.kind);
        *bytes = event.to_bytes();
        is_visible
    }

    fn redact_client(&mut self, event: &mut EventKind) -> bool {
        match event {
            // The detail quotes the topic's settings, or a record's timestamp.
            EventKind::WriteRefused { topic, detail, client, host, producer_id, epoch, .. } => {
                if !self.may_see(topic) {
                    return false;
                }
                if !self.may(&[ReadTopic(topic)]) {
                    (*client, *host, *producer_id, *epoch) = (WITHHELD.to_owned(), WITHHELD.to_owned(), -1, -1);
                }
                detail.is_empty() || self.hide(detail, &[ReadTopic(topic), DescribeTopicConfigs(topic)])
            }
            EventKind::BlockingTransaction { topic, producer_id, .. } => {
                let is_visible = self.may_see(topic);
                if is_visible && !self.may(&[ReadTopic(topic)]) {
                    *producer_id = -1;
                }
                is_visible
            }
            EventKind::ReaderOvertaken { topic, group, .. } if !group.is_empty() => {
                self.may(&[DescribeGroup(group), DescribeTopic(topic)])
            }
            EventKind::ReaderOvertaken { topic, client, host, .. } => {
                self.may_see(topic) && self.hide(client, &[ReadTopic(topic)]) && self.hide(host, &[ReadTopic(topic)])
            }
            EventKind::StrandedClient { topic, group, address, .. } => {
                (topic.is_empty() || self.may(&[DescribeTopic(topic), ReadTopic(topic)]))
                    && (group.is_empty() || self.may(&[DescribeGroup(group)]))
                    && self.hide(address, &[DescribeClusterConfigs])
            }
            _ => false,
        }
    }

    fn redact_settings(&mut self, event: &mut EventKind) -> bool {
        match event {
            EventKind::ConfigChanged { topic, .. } if topic.is_empty() => self.may(&[DescribeClusterConfigs]),
            EventKind::ConfigChanged { topic, .. } => self.may(&[DescribeTopic(topic), DescribeTopicConfigs(topic)]),
            EventKind::IdleThrottle { topic, .. } | EventKind::ThrottledMove { topic, .. } => {
                self.may(&[DescribeTopic(topic), DescribeTopicConfigs(topic), DescribeClusterConfigs])
            }
            EventKind::TopicChanged { topic, settings, .. } => {
                self.may_see(topic) && (settings.is_empty() || self.hide(settings, &[DescribeTopicConfigs(topic)]))
            }
            EventKind::ResourceConfigChanged { resource, name, key, value, old_value, .. }
                if resource == GROUP_RESOURCE =>
            {
                let mut topics =
                    [value, old_value].into_iter().filter(|value| key == DEAD_LETTER_KEY && !value.is_empty());
                self.may(&[DescribeGroup(name), DescribeGroupConfigs(name)])
                    && topics.all(|topic| self.hide_topic_names(topic))
            }
            EventKind::ResourceConfigChanged { .. } => self.may(&[DescribeClusterConfigs]),
            // A store's error names its endpoint and its bucket.
            EventKind::RemoteTrouble { cause, topic, error, bytes, .. } => {
                self.may_see(topic)
                    && (error.is_empty() || self.hide(error, &[DescribeClusterConfigs]))
                    && (cause != Cause::Quota.name() || self.hide(bytes, &[DescribeClusterConfigs]))
            }
            // The reason quotes the brokers' settings, and can name a topic whose name collides with this one.
            EventKind::TopicNotCreated { topic, reason, setting, .. } => {
                self.may_see(topic)
                    && (setting.is_empty() || self.hide(setting, &[DescribeClusterConfigs]))
                    && self.hide(reason, &[DescribeClusterConfigs])
                    && (!setting.is_empty() || self.hide_topic_names(reason))
            }
            _ => false,
        }
    }

    fn hide_share_settings(&mut self, event: &mut EventKind) -> bool {
        match event {
            EventKind::RecordLocksExpired { group, lock_ms, .. } => self.hide(lock_ms, &[DescribeGroupConfigs(group)]),
            EventKind::RecordsArchived { group, dead_letter_topic, .. } => {
                self.hide_dead_letter_topic(group, dead_letter_topic, &mut String::new())
            }
            EventKind::DeadLettersLost { group, dead_letter_topic, reason, .. } => {
                self.hide_dead_letter_topic(group, dead_letter_topic, reason)
            }
            EventKind::RecordsInFlight { group, delivery_limit, dead_letter_topic, obstacle, .. } => {
                self.hide(delivery_limit, &[DescribeGroupConfigs(group)])
                    && self.hide_dead_letter_topic(group, dead_letter_topic, obstacle)
            }
            _ => false,
        }
    }

    /// The topic's name is a setting of the group. An obstacle can quote the settings of that topic and of the broker.
    fn hide_dead_letter_topic(&mut self, group: &str, topic: &mut String, obstacle: &mut String) -> bool {
        let name = topic.clone();
        let needed =
            [DescribeGroupConfigs(group), DescribeTopic(&name), DescribeTopicConfigs(&name), DescribeClusterConfigs];
        (obstacle.is_empty() || self.hide(obstacle, &needed))
            && self.hide(topic, &needed[..if name.is_empty() { 1 } else { 2 }])
    }

    /// Applies the rules of the events about a share group's records to the page's report on them.
    pub fn redact_queues(&mut self, group: &str, report: &mut QueueReport) {
        for partition in &mut report.partitions {
            if !self.may(&[DescribeGroupConfigs(group)]) {
                (partition.delivery_limit, partition.lock_limit) = (0, i32::MAX);
            }
            for letter in &mut partition.dead_letters {
                self.hide_dead_letter_topic(group, &mut letter.topic, &mut String::new());
            }
        }
    }

    /// Replaces the field unless the user has the permissions. Like all `hide` methods, it returns true, because the rest of
    /// the event stays visible.
    fn hide(&mut self, field: &mut impl Field, needed: &[Permission<'_>]) -> bool {
        if !self.may(needed) {
            field.withhold();
        }
        true
    }

    fn hide_topics(&mut self, topics: &mut Vec<String>) -> bool {
        let count = topics.len();
        topics.retain(|topic| self.may_see(topic));
        topics.extend((topics.len() < count).then(|| WITHHELD.to_owned()));
        true
    }

    /// Any word of the text may be a topic, even one that does not exist.
    fn hide_topic_names(&mut self, text: &mut String) -> bool {
        self.hide_names(text, |word| vec![word, word.trim_end_matches('.')])
    }

    /// The text may name partitions or their directories, such as `orders-0` or `orders-0.1f-delete`.
    fn hide_partition_names(&mut self, text: &mut String) -> bool {
        self.hide_names(text, |word| {
            let is_number = |rest: &str| rest.split('.').next().is_some_and(|number| number.parse::<u32>().is_ok());
            word.match_indices('-').filter(|(at, _)| is_number(&word[at + 1..])).map(|(at, _)| &word[..at]).collect()
        })
    }

    fn hide_names(&mut self, text: &mut String, topics_in: fn(&str) -> Vec<&str>) -> bool {
        let whole = text.clone();
        let words = whole.split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c));
        let topics = words.flat_map(topics_in).filter(|topic| !topic.is_empty());
        // A text that was cut may end with a part of a name.
        match whole.chars().nth(TEXT_CHARS_MAX) {
            Some(_) => self.hide(text, &[SuperUser]),
            None => self.hide(text, &topics.map(DescribeTopic).collect::<Vec<_>>()),
        }
    }
}

trait Field {
    fn withhold(&mut self);
}

impl Field for String {
    fn withhold(&mut self) {
        *self = WITHHELD.to_owned();
    }
}

impl Field for Vec<String> {
    fn withhold(&mut self) {
        *self = vec![WITHHELD.to_owned()];
    }
}

impl Field for i32 {
    fn withhold(&mut self) {
        *self = 0;
    }
}

impl Field for i64 {
    fn withhold(&mut self) {
        *self = 0;
    }
}

/// Returns the permissions whose lack made any node withhold something.
fn lacking(all: &[MergedEvent]) -> BTreeSet<&str> {
    let lists = all.iter().filter_map(|entry| match &entry.event.kind {
        EventKind::Withheld { lacking } => Some(lacking),
        _ => None,
    });
    lists.flatten().map(String::as_str).collect()
}

/// Whether a node has withheld anything.
pub fn is_incomplete(all: &[MergedEvent]) -> bool {
    !lacking(all).is_empty()
}

/// Whether a coordinator may have withheld an open transaction.
pub(crate) fn lacks_transactions(all: &[MergedEvent]) -> bool {
    let lacking = lacking(all);
    [DescribeTransactionalId(""), SuperUser].iter().any(|permission| lacking.contains(permission.label()))
}

pub(crate) fn notice(all: &[MergedEvent]) -> Option<String> {
    let lacking = Vec::from_iter(lacking(all));
    (!lacking.is_empty())
        .then(|| format!("This answer may omit events and problems, because you lack {}.", list(&lacking)))
}

#[cfg(test)]
pub(crate) mod tests;

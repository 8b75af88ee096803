//! The state of the mirrors as the brokers see it. Each broker reports the partitions that it leads and the groups that it coordinates,
//! in a tagged field of DescribeCluster.

use std::collections::BTreeMap;

use protocol::messages::DescribeClusterRequest;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset};
use security::acl::Acl;

use super::codec::{wire_enum, wire_struct};
use super::{Cut, TopicState, Wire};

/// It needs Describe on the cluster, and Alter if it changes something.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// `None` selects all mirrors.
    pub mirror: Option<String>,
    /// The broker looks at the source's topics and groups again at once. [`MirrorReport::sync_layout`] is unknown until it has.
    pub refreshes: bool,
    /// The [recoverable](PartitionReport::is_recoverable) partitions of these topics go on.
    pub recovers: Vec<Uuid>,
    /// It asks for [`MirrorReport::copied_acls`].
    pub with_acls: bool,
}

wire_struct!(Query { mirror, refreshes, recovers, with_acls });

impl Query {
    pub fn to_request(&self) -> DescribeClusterRequest {
        DescribeClusterRequest { unknown_tags: self.to_tags(), ..Default::default() }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartitionState {
    /// No leader has reported.
    #[default]
    Unknown,
    /// The leader is looking for the source's leader, or compares both logs.
    Connecting,
    /// The source has confirmed that the log is a prefix of its own.
    Mirroring,
    Paused,
    Failed,
    Stopping,
    /// The partition is writable.
    Stopped,
    /// The partition belongs to a source, and its leader refuses producers.
    Fenced,
}

wire_enum!(PartitionState {
    0 => Unknown, 1 => Connecting, 2 => Mirroring, 3 => Paused, 4 => Failed, 5 => Stopping, 6 => Stopped, 7 => Fenced
});

impl PartitionState {
    pub fn name(self) -> &'static str {
        match self {
            PartitionState::Unknown => "UNKNOWN",
            PartitionState::Connecting => "CONNECTING",
            PartitionState::Mirroring => "MIRRORING",
            PartitionState::Paused => "PAUSED",
            PartitionState::Failed => "FAILED",
            PartitionState::Stopping => "STOPPING",
            PartitionState::Stopped => "STOPPED",
            PartitionState::Fenced => "FENCED",
        }
    }
}

/// The offsets mean nothing in the state [`PartitionState::Unknown`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionReport {
    pub state: PartitionState,
    pub leader: NodeId,
    pub leader_epoch: LeaderEpoch,
    pub log_start: Offset,
    /// Users have deleted the records below this offset.
    pub deleted_end: Offset,
    pub last_stable_offset: Offset,
    pub high_watermark: Offset,
    pub log_end: Offset,
    pub size_bytes: i64,
    /// The leader epoch of the last committed batch, or −1.
    pub last_epoch: LeaderEpoch,
    /// The source's high watermark, if the source has answered lately.
    pub source_offset: Option<Offset>,
    /// How long the oldest missing record has been missing. It is known together with `source_offset`.
    pub lag_ms: Option<i64>,
    /// Why the partition does not advance or is not a sound copy, and the remedy.
    pub problem: Option<String>,
    /// `zwirn mirror recover` can end the problem.
    pub is_recoverable: bool,
    /// A recovery removes the records from this offset on.
    pub diverges_at: Option<Offset>,
}

wire_struct!(PartitionReport {
    state,
    leader,
    leader_epoch,
    log_start,
    deleted_end,
    last_stable_offset,
    high_watermark,
    log_end,
    size_bytes,
    last_epoch,
    source_offset,
    lag_ms,
    problem,
    is_recoverable,
    diverges_at
});

impl PartitionReport {
    /// The lag in offsets, if it is known.
    pub fn lag(&self) -> Option<i64> {
        self.source_offset.map(|offset| offset.saturating_since(self.high_watermark).max(0))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicReport {
    pub id: Uuid,
    pub source_id: Uuid,
    /// This is `None` for a fenced topic that has never been a copy.
    pub state: Option<TopicState>,
    pub is_fenced: bool,
    /// The id of the cluster for which the topic is fenced.
    pub fence_destination: String,
    /// It has every partition. Those that the broker does not lead are in the state [`PartitionState::Unknown`].
    pub partitions: BTreeMap<i32, PartitionReport>,
    /// A stopped topic has the cuts that its leaders have reported. After a failback or a switchover, a copy has its source's.
    pub cuts: BTreeMap<i32, Cut>,
}

wire_struct!(TopicReport { id, source_id, state, is_fenced, fence_destination, partitions, cuts });

impl TopicReport {
    /// Whether the source has confirmed all partitions.
    pub fn is_mirroring(&self) -> bool {
        self.partitions.values().all(|p| p.state == PartitionState::Mirroring)
    }
}

/// How the brokers divide the work of a round. If their rounds have different layouts, each may have left a part to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncLayout {
    /// It copies the topics and ACLs.
    pub first_broker: NodeId,
    /// This sum rises with each election of a group coordinator.
    pub coordinator_epochs: i64,
}

wire_struct!(SyncLayout { first_broker, coordinator_epochs });

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MirrorReport {
    /// A secret has no value. The map is empty if this cluster only has fences in the mirror's name.
    pub settings: BTreeMap<String, Option<String>>,
    pub is_running: bool,
    /// Why the source, its groups or its ACLs cannot be read.
    pub problems: Vec<String>,
    /// The selected topics that cannot be created or brought up to date, each with the reason.
    pub topic_problems: BTreeMap<String, String>,
    /// The time since the start of the last round that copied all that it could: the topics, settings, ACLs and groups' offsets.
    pub sync_age_ms: Option<i64>,
    /// The layout of that round, if it is still current and all brokers agree on it.
    pub sync_layout: Option<SyncLayout>,
    /// These groups are behind the source's offsets in these topics, and have members in this cluster.
    pub active_groups: BTreeMap<String, Vec<String>>,
    pub topics: BTreeMap<String, TopicReport>,
    /// The number of further topics, which the user may not describe.
    pub hidden_topics: i32,
    /// These ACLs have come from the mirror's source.
    pub copied_acls: Vec<Acl>,
}

wire_struct!(MirrorReport {
    settings,
    is_running,
    problems,
    topic_problems,
    sync_age_ms,
    active_groups,
    topics,
    hidden_topics,
    copied_acls,
    sync_layout
});

impl MirrorReport {
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(key)?.as_deref()
    }

    pub fn partitions(&self) -> impl Iterator<Item = (&str, i32, &PartitionReport)> {
        let topics = self.topics.iter();
        topics.flat_map(|(name, topic)| topic.partitions.iter().map(move |(number, p)| (name.as_str(), *number, p)))
    }

    /// Adds what a broker with the same or older metadata reports.
    fn absorb(&mut self, other: MirrorReport) {
        self.sync_age_ms = self.sync_age_ms.zip(other.sync_age_ms).map(|(ours, theirs)| ours.max(theirs));
        self.sync_layout.take_if(|ours| Some(*ours) != other.sync_layout);
        self.topic_problems.extend(other.topic_problems);
        self.active_groups.extend(other.active_groups);
        self.problems.extend(other.problems);
        self.problems.sort();
        self.problems.dedup();
        for (name, theirs) in other.topics {
            let identity = |topic: &TopicReport| (topic.id, topic.state, topic.is_fenced);
            let Some(ours) = self.topics.get_mut(&name).filter(|ours| identity(ours) == identity(&theirs)) else {
                continue;
            };
            for (number, partition) in theirs.partitions {
                let is_current = |known: &&mut PartitionReport| known.leader_epoch == partition.leader_epoch;
                if let Some(known) = ours.partitions.get_mut(&number).filter(is_current)
                    && known.state == PartitionState::Unknown
                {
                    *known = partition;
                }
            }
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub cluster_id: String,
    pub metadata_offset: Offset,
    pub mirrors: BTreeMap<String, MirrorReport>,
}

wire_struct!(Report { cluster_id, metadata_offset, mirrors });

impl Report {
    /// Joins the answers of all unfenced brokers, with `None` for one that gave none. The newest metadata decide which topics exist and
    /// who leads them. Returns `None` without any answer.
    pub fn merge(answers: impl IntoIterator<Item = Option<Report>>) -> Option<Report> {
        let mut answers = Vec::from_iter(answers);
        answers.sort_by_key(|answer| answer.as_ref().map(|report| report.metadata_offset));
        let mut merged = answers.pop()??;
        for mut other in answers.into_iter().map(Option::unwrap_or_default) {
            for (name, mirror) in &mut merged.mirrors {
                mirror.absorb(other.mirrors.remove(name).unwrap_or_default());
            }
        }
        Some(merged)
    }
}

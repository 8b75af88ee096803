//! A replica's availability. One value says whether the replica is served, whether it fetches, whether it may move, and
//! which directory the controller should know for it.
//!
//! | State | Requests | Fetches | May move | Reported directory |
//! |---|---|---|---|---|
//! | `Online` | served | yes | yes | its own |
//! | `Moving` | served | yes | yes | the target |
//! | `Refilling` | served | yes | no | LOST |
//! | `Full` | only reads | only offsets | yes | see [`Assignment`] |
//! | `Truncating` | NOT_LEADER_OR_FOLLOWER | no | no | unchanged |
//! | `Offline` | KAFKA_STORAGE_ERROR | no | no | LOST, or the failed directory |
//! | `Absent` | NOT_LEADER_OR_FOLLOWER | no | no | none |
//!
//! Damage is not a state: a damaged replica keeps working, and `replica_report.rs` tells the controller about it.

use std::collections::{BTreeMap, BTreeSet};

use metadata::MetadataImage;
use metadata::image::{self, DIRECTORY_LOST};
use protocol::error::ErrorCode;
use protocol::wire::Uuid;
use protocol::{NodeId, Offset, PartitionKey};

use crate::replicas::{LogDirs, ReplicaTable, ServiceState, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replicas) enum Availability {
    Online,
    /// The future replica in the directory with this index has caught up and is announced to the controller.
    Moving(usize),
    /// An empty log replaces one in a missing directory. A controller of Apache Kafka leaves such a replica in the ELR, so
    /// it counts as lost until it has caught up or has left the ELR.
    Refilling,
    /// The replica's directory has no free space.
    Full(Assignment),
    /// A worker has the log.
    Truncating,
    /// The log or its directory has failed, or the log could not be created or found.
    Offline,
    /// The replica is not assigned to this broker, or its log is still being created.
    Absent,
}

/// The directory that the controller should know for an open replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replicas) enum Assignment {
    Own,
    /// The target of a move, as an index into the node's log directories.
    Target(usize),
    /// The replica is refilling, or it is full and the controller ignores replica reports.
    Lost,
}

impl Availability {
    /// Returns the error for a move to another log directory, if the state rules one out.
    pub fn move_error(self) -> Option<ErrorCode> {
        match self {
            Self::Online | Self::Moving(_) | Self::Full(_) => None,
            Self::Refilling | Self::Offline => Some(ErrorCode::KafkaStorageError),
            Self::Truncating | Self::Absent => Some(ErrorCode::ReplicaNotAvailable),
        }
    }

    /// Returns `None` without an open log. `dir_failures.rs` and `offline_logs.rs` report a replica when it goes offline.
    fn assignment(self) -> Option<Assignment> {
        match self {
            Self::Online => Some(Assignment::Own),
            Self::Moving(target) => Some(Assignment::Target(target)),
            Self::Refilling => Some(Assignment::Lost),
            Self::Full(assignment) => Some(assignment),
            Self::Truncating | Self::Offline | Self::Absent => None,
        }
    }
}

/// The replicas that are offline, refilling or full. Only this file changes them, and [`ReplicaTable::availability`] combines them.
///
/// Invariant: an offline replica is neither open nor refilling nor full.
#[derive(Default)]
pub(super) struct Restrictions {
    offline: BTreeSet<PartitionKey>,
    /// The offline replicas whose logs could not be created on a full disk.
    without_space: BTreeSet<PartitionKey>,
    refilling: BTreeSet<PartitionKey>,
    /// The value says whether the replica is reported as lost.
    full: BTreeMap<PartitionKey, bool>,
}

impl ReplicaTable {
    pub fn offline(&self) -> impl ExactSizeIterator<Item = PartitionKey> {
        self.restrictions.offline.iter().copied()
    }

    /// The replicas that ask to leave the ISR because their disk is full.
    pub fn full(&self) -> impl Iterator<Item = PartitionKey> {
        self.restrictions.full.keys().chain(&self.restrictions.without_space).copied()
    }

    pub fn set_without_space(&mut self, key: PartitionKey) {
        self.set_offline(key);
        self.restrictions.without_space.insert(key);
    }

    /// The replica has no open log and must not get an empty one.
    pub fn set_offline(&mut self, key: PartitionKey) {
        self.clear_restrictions(key);
        self.restrictions.offline.insert(key);
    }

    /// The replica was opened, closed or removed.
    pub fn clear_restrictions(&mut self, key: PartitionKey) {
        self.restrictions.offline.remove(&key);
        self.restrictions.without_space.remove(&key);
        self.restrictions.refilling.remove(&key);
        self.restrictions.full.remove(&key);
    }

    /// Returns the replicas that were full before. The values say which are reported as lost.
    pub fn replace_full(&mut self, full: BTreeMap<PartitionKey, bool>) -> BTreeMap<PartitionKey, bool> {
        std::mem::replace(&mut self.restrictions.full, full)
    }

    #[inline]
    pub fn is_refilling(&self, key: PartitionKey) -> bool {
        self.restrictions.refilling.contains(&key)
    }

    /// The follower has caught up. Returns whether that has ended [`Availability::Refilling`].
    pub fn end_refilling(&mut self, key: PartitionKey) -> bool {
        self.restrictions.refilling.remove(&key)
    }

    pub fn availability(&self, key: PartitionKey) -> Availability {
        let Some(replica) = self.open.get(&key) else {
            return match self.lent.contains_key(&key) {
                true => Availability::Truncating,
                false if self.is_offline(key) => Availability::Offline,
                false => Availability::Absent,
            };
        };
        let target = replica.read().future.as_ref().filter(|future| future.is_announced).map(|future| future.dir);
        let is_refilling = self.restrictions.refilling.contains(&key);
        match (self.restrictions.full.get(&key), target) {
            (Some(_), Some(target)) => Availability::Full(Assignment::Target(target)),
            (Some(is_lost), None) if *is_lost || is_refilling => Availability::Full(Assignment::Lost),
            (Some(_), None) => Availability::Full(Assignment::Own),
            (None, Some(target)) => Availability::Moving(target),
            (None, None) if is_refilling => Availability::Refilling,
            (None, None) => Availability::Online,
        }
    }

    /// Tests for [`Availability::Offline`] without a search among all replicas.
    pub fn is_offline(&self, key: PartitionKey) -> bool {
        self.restrictions.offline.contains(&key)
    }

    /// Returns the error for a partition that exists but that this broker does not serve.
    pub fn absence(&self, key: PartitionKey) -> ErrorCode {
        if self.is_offline(key) { ErrorCode::KafkaStorageError } else { ErrorCode::NotLeaderOrFollower }
    }

    /// A controller that ignores replica reports would let a full follower that fetches rejoin the ISR. A mirror's leader
    /// learns nothing from its source without records.
    pub fn may_fetch(&self, key: PartitionKey) -> bool {
        let is_lost = self.restrictions.full.get(&key);
        self.partition(key).is_some_and(|partition| is_lost.is_none_or(|is_lost| !is_lost && !partition.is_leader()))
    }

    #[inline]
    pub fn is_full(&self, key: PartitionKey) -> bool {
        self.restrictions.full.contains_key(&key)
    }

    #[inline]
    pub fn has_full(&self) -> bool {
        !self.restrictions.full.is_empty()
    }

    pub fn directory_to_report(&self, key: PartitionKey, dirs: &LogDirs) -> Option<Uuid> {
        Some(match self.availability(key).assignment()? {
            Assignment::Own => dirs[self.get(key)?.dir()].id,
            Assignment::Target(dir) => dirs[dir].id,
            Assignment::Lost => DIRECTORY_LOST,
        })
    }

    /// Begins or ends [`Availability::Refilling`] after a change of the metadata. `is_new` is set if the log was just opened.
    pub fn update_refilling(
        &mut self,
        key: PartitionKey,
        state: &image::Partition,
        is_new: bool,
        local: NodeId,
        dirs: &LogDirs,
    ) {
        if !state.elr.contains(&local) {
            self.restrictions.refilling.remove(&key);
        } else if is_new && state.replicas.len() > 1 {
            let assigned = state.directory_of(local).filter(|id| !id.is_reserved());
            let is_replaced = assigned.is_some_and(|id| dirs.iter().all(|dir| dir.id != id));
            if is_replaced && self.partition(key).is_some_and(|partition| partition.log().end_offset() == Offset::ZERO)
            {
                self.restrictions.refilling.insert(key);
            }
        }
    }

    pub(super) fn check_availability(&self) {
        let Restrictions { offline, refilling, full, .. } = &self.restrictions;
        assert!(offline.iter().all(|key| !self.open.contains_key(key)), "no replica is both served and offline");
        let is_open = |key: &PartitionKey| self.open.contains_key(key) || self.lent.contains_key(key);
        assert!(refilling.iter().chain(full.keys()).all(is_open), "only an open replica is refilling or full");
    }

    /// Returns the error for a partition that this broker does not serve.
    pub fn missing(&self, key: PartitionKey, by_id: bool, image: &MetadataImage, service: ServiceState) -> ErrorCode {
        match (image.partition(key.topic_id, key.partition).is_some(), by_id) {
            (true, _) => self.absence(key),
            (false, true) if service.is_published() && !image.topics.contains_key(&key.topic_id) => {
                ErrorCode::UnknownTopicId
            }
            (false, _) => service.unknown_partition_error(),
        }
    }
}

/// Returns whether another in-sync replica can lead the partition.
pub(in crate::replicas) fn is_served_elsewhere(key: PartitionKey, world: &World<'_>) -> bool {
    let Some(partition) = world.image.partition(key.topic_id, key.partition) else { return false };
    let serves = |id: &NodeId| {
        let broker = world.image.brokers.get(id).filter(|broker| broker.is_active());
        *id != world.config.node_id && broker.is_some_and(|b| b.has_online(partition.directory_of(*id)))
    };
    partition.isr.iter().any(serves)
}

/// Whether the metadata can mark a single replica as lost.
pub(in crate::replicas) fn can_report_lost(world: &World<'_>) -> bool {
    world.image.metadata_version().has_directories()
}

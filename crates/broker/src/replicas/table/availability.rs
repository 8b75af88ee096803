//! A replica's availability. One value says whether the replica is served, whether it fetches, whether it may move, and
//! which directory the controller should know for it.
//!
//! | State | Requests | Fetches | May move | Reported directory |
//! |---|---|---|---|---|
//! | `Online` | served | yes | yes | its own |
//! | `Moving` | served | yes | yes | the target |
//! | `Refilling` | served | yes | no | LOST |
//! | `Full` | only reads | no | yes | see [`Assignment`] |
//! | `Truncating` | NOT_LEADER_OR_FOLLOWER | no | no | unchanged |
//! | `Offline` | KAFKA_STORAGE_ERROR | no | no | LOST, or the failed directory |
//! | `Absent` | NOT_LEADER_OR_FOLLOWER | no | no | none |
//!
//! Damage is not a state: a damaged replica keeps working, and `replica_report.rs` tells the controller about it.

use std::collections::{BTreeMap, BTreeSet};

use metadata::image::{self, DIRECTORY_LOST};
use protocol::error::ErrorCode;
use protocol::wire::Uuid;
use replication::{Fetcher, Partition, PartitionKey};

use crate::replicas::{Replicas, World};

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
    pub fn may_fetch(self) -> bool {
        matches!(self, Self::Online | Self::Moving(_) | Self::Refilling)
    }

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

/// The replicas that are offline, refilling or full. Only this file changes them, and [`Replicas::availability`] combines them.
///
/// Invariant: an offline replica is neither open nor refilling nor full.
#[derive(Default)]
pub(in crate::replicas) struct Restrictions {
    offline: BTreeSet<PartitionKey>,
    /// The offline replicas whose logs could not be created on a full disk.
    without_space: BTreeSet<PartitionKey>,
    refilling: BTreeSet<PartitionKey>,
    /// The value says whether the replica is reported as lost.
    full: BTreeMap<PartitionKey, bool>,
}

impl Restrictions {
    pub fn offline(&self) -> impl ExactSizeIterator<Item = PartitionKey> {
        self.offline.iter().copied()
    }

    /// The replicas that ask to leave the ISR because their disk is full.
    pub fn full(&self) -> impl Iterator<Item = PartitionKey> {
        self.full.keys().chain(&self.without_space).copied()
    }

    pub fn set_without_space(&mut self, key: PartitionKey) {
        self.set_offline(key);
        self.without_space.insert(key);
    }

    /// The replica has no open log and must not get an empty one.
    pub fn set_offline(&mut self, key: PartitionKey) {
        self.clear(key);
        self.offline.insert(key);
    }

    /// The replica was opened, closed or removed.
    pub fn clear(&mut self, key: PartitionKey) {
        self.offline.remove(&key);
        self.without_space.remove(&key);
        self.refilling.remove(&key);
        self.full.remove(&key);
    }
}

impl Replicas {
    pub(in crate::replicas) fn availability(&self, key: PartitionKey) -> Availability {
        let Some(replica) = self.all.get(&key) else {
            return match self.truncating.contains_key(&key) {
                true => Availability::Truncating,
                false if self.is_offline(key) => Availability::Offline,
                false => Availability::Absent,
            };
        };
        let target = replica.future.as_ref().filter(|future| future.is_announced).map(|future| future.dir);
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
    pub(in crate::replicas) fn is_offline(&self, key: PartitionKey) -> bool {
        self.restrictions.offline.contains(&key)
    }

    /// Returns the error for a partition that exists but that this broker does not serve.
    pub(in crate::replicas) fn absence(&self, key: PartitionKey) -> ErrorCode {
        if self.is_offline(key) { ErrorCode::KafkaStorageError } else { ErrorCode::NotLeaderOrFollower }
    }

    pub(in crate::replicas) fn may_fetch(&self, key: PartitionKey) -> bool {
        self.availability(key).may_fetch()
    }

    /// Adds a follower to its leader's fetcher or removes it, as its availability requires.
    pub(in crate::replicas) fn sync_fetcher(&mut self, key: PartitionKey, world: &World<'_>) {
        let Some(leader) = self.get(key).and_then(Partition::followed_leader) else { return };
        if self.may_fetch(key) {
            self.fetchers.entry(leader).or_insert_with(|| Fetcher::new(world.config.node_id)).add(key);
        } else if let Some(fetcher) = self.fetchers.get_mut(&leader) {
            fetcher.remove(key);
        }
    }

    pub(in crate::replicas) fn directory_to_report(&self, key: PartitionKey) -> Option<Uuid> {
        Some(match self.availability(key).assignment()? {
            Assignment::Own => self.log_dirs[self.all.get(&key)?.dir].id,
            Assignment::Target(dir) => self.log_dirs[dir].id,
            Assignment::Lost => DIRECTORY_LOST,
        })
    }

    pub(in crate::replicas) fn report_directory(&mut self, key: PartitionKey) {
        if let Some(dir) = self.directory_to_report(key) {
            self.assignments.want(key, dir);
        }
    }

    /// Replaces the set of full replicas, and returns whether it has other members now. The values say which are to be
    /// reported as lost.
    pub(in crate::replicas) fn set_full_replicas(
        &mut self,
        full: BTreeMap<PartitionKey, bool>,
        world: &World<'_>,
    ) -> bool {
        let before = std::mem::replace(&mut self.restrictions.full, full);
        let mut has_changed = false;
        for key in before.keys().chain(self.restrictions.full.keys()).copied().collect::<BTreeSet<_>>() {
            let (old, new) = (before.get(&key).copied(), self.restrictions.full.get(&key).copied());
            if old.is_some() != new.is_some() {
                has_changed = true;
                self.sync_fetcher(key, world);
            }
            if old.unwrap_or(false) != new.unwrap_or(false) {
                self.report_directory(key);
            }
        }
        has_changed
    }

    /// Begins or ends [`Availability::Refilling`] after a change of the metadata. `is_new` is set if the log was just opened.
    pub(in crate::replicas) fn update_refilling(
        &mut self,
        key: PartitionKey,
        state: &image::Partition,
        is_new: bool,
        local: i32,
    ) {
        if !state.elr.contains(&local) {
            self.restrictions.refilling.remove(&key);
        } else if is_new && state.replicas.len() > 1 {
            let assigned = state.directory_of(local).filter(|id| !id.is_reserved());
            let is_replaced = assigned.is_some_and(|id| self.log_dirs.iter().all(|dir| dir.id != id));
            if is_replaced && self.get(key).is_some_and(|partition| partition.log().end_offset() == 0) {
                self.restrictions.refilling.insert(key);
            }
        }
    }

    /// Ends [`Availability::Refilling`], because the follower has caught up.
    pub(in crate::replicas) fn report_found(&mut self, key: PartitionKey) {
        if !self.restrictions.refilling.is_empty() && self.restrictions.refilling.remove(&key) {
            self.report_directory(key);
        }
    }

    pub(in crate::replicas) fn check_availability(&self) {
        let Restrictions { offline, refilling, full, .. } = &self.restrictions;
        assert!(offline.iter().all(|key| !self.all.contains_key(key)), "no replica is both served and offline");
        let is_open = |key: &PartitionKey| self.all.contains_key(key) || self.truncating.contains_key(key);
        assert!(refilling.iter().chain(full.keys()).all(is_open), "only an open replica is refilling or full");
    }
}

/// Whether the metadata can mark a single replica as lost.
pub(in crate::replicas) fn can_report_lost(world: &World<'_>) -> bool {
    world.image.metadata_version().has_directories()
}

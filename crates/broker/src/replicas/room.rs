//! Full disks. Clients' records stop before a disk is full, and a broker whose directory has no room leaves to others what
//! they have as well. What nobody else has is served on, as far as that can be done without writing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use chronicle::EventKind;
use metadata::config::TopicConfig;
use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::{Fetcher, Partition, PartitionKey};
use storage::Disk;

use super::{Outcome, Replica, Replicas, World};
use crate::status::DirStatus;

/// A full disk is said once in so long; appends to it fail thousands of times meanwhile.
const FULL_NOTICE_MS: i64 = 10_000;
/// Clients' records leave so much free, or a hundredth of a small disk: for the metadata log, for committed offsets, and
/// for a start, without which nothing could be deleted.
const SPARED_BYTES: u64 = 64 << 20;
/// Free space is looked at again after so much at most, or so long.
const LOOK_BYTES: u64 = 1 << 20;
const LOOK_MS: i64 = 1_000;
/// The quarantine leaves this much free, or 4 % of a small disk, so that it yields before producers are refused.
const QUARANTINE_HEADROOM_BYTES: u64 = 512 << 20;

/// What was last seen of a directory's free space.
#[derive(Clone, Copy, Default)]
struct Room {
    /// May be appended before the disk is asked again.
    left: u64,
    due_ms: i64,
    free: u64,
    total: u64,
    /// What found no room; 0 if there was room for everything.
    refused: u64,
}

fn spared(total: u64) -> u64 {
    SPARED_BYTES.min(total / 100)
}

impl Room {
    /// The bytes that the quarantine should give up.
    fn shortfall(&self) -> u64 {
        (QUARANTINE_HEADROOM_BYTES.min(self.total / 25) + self.refused).saturating_sub(self.free)
    }

    fn look(&mut self, disk: &dyn Disk, path: &Path) {
        // A disk that does not tell is tried.
        (self.free, self.total) = disk.space(path).unwrap_or((u64::MAX, u64::MAX));
        let spared = spared(self.total);
        if self.free <= spared {
            self.refused = self.refused.max(1);
        } else if self.free - spared > spared + self.refused {
            self.refused = 0;
        }
    }
}

#[derive(Default)]
pub(crate) struct Rooms {
    /// By the directory's index.
    dirs: BTreeMap<usize, Room>,
    noticed_ms: Option<i64>,
    look_ms: i64,
    /// Replicas in full directories that others lead meanwhile. The controller takes them for lost.
    left: BTreeSet<PartitionKey>,
    /// Directories that the recorder has been told of.
    told: BTreeSet<usize>,
}

impl Rooms {
    /// Whether a directory may take so many more bytes of clients.
    pub fn has_room(&mut self, disk: &dyn Disk, index: usize, path: &Path, len: usize, now: Now) -> bool {
        let (room, len) = (self.dirs.entry(index).or_default(), len as u64);
        if len > room.left || now.mono_ms >= room.due_ms {
            room.due_ms = now.mono_ms + LOOK_MS;
            room.look(disk, path);
            room.left = room.free.saturating_sub(spared(room.total)).min(LOOK_BYTES.max(len));
        }
        let fits = len <= room.left;
        room.left -= if fits { len } else { 0 };
        if !fits {
            self.refused(index, len);
        }
        fits
    }

    /// Whether the log should have it once more.
    fn is_news(&mut self, now: Now) -> bool {
        let is_news = self.noticed_ms.is_none_or(|at| now.mono_ms - at >= FULL_NOTICE_MS);
        if is_news {
            self.noticed_ms = Some(now.mono_ms);
        }
        is_news
    }

    fn refused(&mut self, index: usize, len: u64) {
        let room = self.dirs.entry(index).or_default();
        if room.refused == 0 {
            self.look_ms = i64::MIN;
        }
        room.refused = room.refused.max(len).max(1);
    }

    fn is_full(&self, index: usize) -> bool {
        self.dirs.get(&index).is_some_and(|room| room.refused > 0)
    }

    /// What is appended there would not last: followers do not fetch for it.
    pub fn is_left(&self, key: PartitionKey) -> bool {
        self.left.contains(&key)
    }

    pub fn next_deadline(&self) -> i64 {
        if self.dirs.values().any(|room| room.refused > 0) { self.look_ms } else { i64::MAX }
    }

    pub fn status(&self, index: usize, path: &Path) -> DirStatus {
        let room = self.dirs.get(&index).copied().unwrap_or_default();
        let (free_bytes, total_bytes) = (room.free, room.total);
        DirStatus { path: path.to_owned(), free_bytes, total_bytes, is_full: room.refused > 0 }
    }
}

impl Replicas {
    /// A partition to which clients may write so many bytes here, and its topic's configuration.
    pub fn writable(
        &mut self,
        key: PartitionKey,
        by_id: bool,
        len: usize,
        world: &World<'_>,
    ) -> Result<(&mut Partition, &TopicConfig), ErrorCode> {
        let Some(replica) = self.all.get(&key) else { return Err(self.missing(key, by_id, world.image)) };
        if !self.is_published || !replica.partition.is_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if self.repairs.is_withdrawn(key) {
            return Err(ErrorCode::KafkaStorageError);
        }
        let path = &self.log_dirs[replica.dir].path;
        if !self.rooms.has_room(&*self.disk, replica.dir, path, len, world.now) {
            let error = format!("{} has no room", path.display());
            self.notice_full(&error, world);
            return Err(ErrorCode::KafkaStorageError);
        }
        self.led(key).ok_or(ErrorCode::NotLeaderOrFollower)
    }

    /// DIFFERS: Apache Kafka takes a full directory offline, or stops if it is the only one, and is full again when it
    /// starts. Here clients' appends are refused while some room is left, others lead meanwhile where there are others,
    /// everything else goes on, and what deleting topics or retention gives back is used at once.
    pub(super) fn notice_full(&mut self, error: &dyn fmt::Display, world: &World<'_>) {
        if self.rooms.is_news(world.now) {
            tracing::error!(%error, "the disk is full: nothing is appended until topics are deleted or retention has run");
        }
    }

    /// DIFFERS: Apache Kafka takes the directory offline, and stops if it is the only one. Here what needs one more file
    /// fails, and may work a moment later.
    pub(super) fn notice_too_many_files(&mut self, error: &dyn fmt::Display, world: &World<'_>) {
        if self.rooms.is_news(world.now) {
            tracing::error!(%error, "too many files are open: raise the limit (ulimit -n, LimitNOFILE of a service) and restart this node");
        }
    }

    /// A write found the disk full, whatever it had said before. How much there was no room for is not known, but that it
    /// was no more than may be written between two looks.
    pub(super) fn found_full(&mut self, path: &Path) {
        if let Some(index) = self.directory_of_path(path) {
            self.rooms.refused(index, LOOK_BYTES);
        }
    }

    pub(super) fn poll_rooms(&mut self, world: &World<'_>) {
        if world.now.mono_ms < self.rooms.look_ms {
            return;
        }
        self.rooms.look_ms = world.now.mono_ms + LOOK_MS;
        let online: BTreeSet<usize> = self.online_dirs(world.config).collect();
        for index in &online {
            self.rooms.dirs.entry(*index).or_default().look(&*self.disk, &self.log_dirs[*index].path);
            self.reclaim_quarantine_space(*index, self.rooms.dirs[index].shortfall(), world);
        }
        let full: BTreeSet<usize> = online.iter().copied().filter(|index| self.rooms.is_full(*index)).collect();
        for index in full.difference(&self.rooms.told) {
            let dir = self.log_dirs[*index].path.display().to_string();
            self.outcomes.push(Outcome::Noted(EventKind::DirectoryFull { dir }));
        }
        self.rooms.told = full;
        let is_full = |replica: &Replica| online.contains(&replica.dir) && self.rooms.is_full(replica.dir);
        let in_full = self.all.iter().filter(|(_, replica)| is_full(replica)).map(|(key, _)| *key);
        let left: BTreeSet<PartitionKey> = in_full.filter(|key| is_served_elsewhere(*key, world)).collect();
        let before = std::mem::replace(&mut self.rooms.left, left);
        let left = &self.rooms.left;
        if before == *left {
            return;
        }
        match (before.is_empty(), left.is_empty()) {
            (true, _) => {
                tracing::warn!(partitions = left.len(), "no room: these are left to other brokers until there is")
            }
            (_, true) => tracing::info!(partitions = before.len(), "there is room, and these are followed again"),
            _ => {}
        }
        let can_tell = world.image.metadata_version().has_directories();
        // Leaders of Apache Kafka go on waiting for a replica that was in sync a moment ago, unless its broker is fenced. And
        // before 3.7 the controller cannot be told of single partitions.
        let is_needed = can_tell && left.len() < self.all.len();
        self.outcomes.push(Outcome::WantsFence(!left.is_empty() && !is_needed));
        for key in before.symmetric_difference(left).copied().collect::<Vec<_>>() {
            self.leave_or_return(key, world);
            if can_tell {
                self.tell_directory(key);
            }
        }
    }

    pub(super) fn may_fetch(&self, key: PartitionKey) -> bool {
        !self.rooms.is_left(key) && !self.repairs.is_withdrawn(key)
    }

    pub(super) fn leave_or_return(&mut self, key: PartitionKey, world: &World<'_>) {
        let is_left = !self.may_fetch(key);
        let Some(leader) = self.get(key).and_then(Partition::followed_leader) else { return };
        match self.fetchers.get_mut(&leader) {
            Some(fetcher) if is_left => fetcher.remove(key),
            None if is_left => {}
            _ => {
                let new = || Fetcher::new(world.config.node_id);
                self.fetchers.entry(leader).or_insert_with(new).add(key);
            }
        }
    }
}

/// Somebody else can lead the partition.
pub(super) fn is_served_elsewhere(key: PartitionKey, world: &World<'_>) -> bool {
    let Some(partition) = world.image.partition(key.0, key.1) else { return false };
    let serves = |id: &i32| {
        let broker = world.image.brokers.get(id).filter(|broker| broker.is_active());
        *id != world.config.node_id && broker.is_some_and(|b| b.has_online(partition.directory_of(*id)))
    };
    partition.isr.iter().any(serves)
}

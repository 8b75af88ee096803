//! Free disk space. The broker refuses client records before a disk is completely full. It asks the controller to hand
//! the partitions of a full directory to other in-sync replicas, and keeps serving reads of those that have none.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use chronicle::EventKind;
use metadata::config::TopicConfig;
use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::{Partition, PartitionKey};
use storage::{Disk, LogDir};

use crate::replicas::table::availability::can_report_lost;
use crate::replicas::{Outcome, Replicas, World};
use crate::status::DirStatus;

/// A full disk is logged at most once in this interval, although thousands of appends may fail.
const FULL_NOTICE_MS: i64 = 10_000;
/// Client records leave this much free, or 1 % of a small disk. The reserve is for the metadata log, committed offsets
/// and a restart, without which nothing could be deleted.
const RESERVE_BYTES: u64 = 64 << 20;
/// Free space is measured this often, and by the writes themselves after each megabyte.
const MEASURE_MS: i64 = 1_000;
/// A directory in which a write has failed counts as full until it has this much more free space.
const FAILED_WRITE_BYTES: u64 = 1 << 20;
/// The quarantine leaves this much free, or 4 % of a small disk, so that it yields before producers are refused.
const QUARANTINE_HEADROOM_BYTES: u64 = 512 << 20;

/// The last measurement of a directory's free space.
#[derive(Clone, Copy, Default)]
struct DirSpace {
    /// The bytes that may be appended before the next measurement.
    budget: u64,
    free: u64,
    total: u64,
    /// The size of the largest refused write, or 0 if the directory is not full.
    refused: u64,
    device: Option<u64>,
}

fn reserve(total: u64) -> u64 {
    RESERVE_BYTES.min(total / 100)
}

impl DirSpace {
    /// The bytes that the quarantine should give up.
    fn shortfall(&self) -> u64 {
        (QUARANTINE_HEADROOM_BYTES.min(self.total / 25) + self.refused).saturating_sub(self.free)
    }

    /// `queued` bytes have been accepted and are not written yet.
    fn update(&mut self, space: (u64, u64), queued: u64) {
        (self.free, self.total) = space;
        let reserve = reserve(self.total);
        self.budget = self.free.saturating_sub(reserve + queued);
        if self.free <= reserve {
            self.refused = self.refused.max(1);
        } else if self.free - reserve > reserve + self.refused {
            self.refused = 0;
        }
    }
}

#[derive(Default)]
pub(crate) struct DiskSpace {
    /// The measurements by directory index.
    dirs: BTreeMap<usize, DirSpace>,
    noticed_ms: Option<i64>,
    measure_ms: i64,
    /// The controller runs Apache Kafka or an earlier release.
    are_reports_ignored: bool,
    /// The full directories that have been reported to the recorder.
    reported: BTreeSet<usize>,
}

impl DiskSpace {
    pub fn new(disk: &dyn Disk, dirs: &[LogDir]) -> DiskSpace {
        let mut space = DiskSpace::default();
        for (index, dir) in dirs.iter().enumerate() {
            let of_dir = space.dirs.entry(index).or_default();
            of_dir.device = disk.device(&dir.path);
            // If the free space is unknown, writes are attempted.
            of_dir.update(disk.space(&dir.path).unwrap_or((u64::MAX, u64::MAX)), 0);
        }
        space
    }

    pub fn device(&self, index: usize) -> Option<u64> {
        self.dirs.get(&index)?.device
    }

    /// The last measurement of a directory, or zeros if it has failed.
    pub fn free_and_total(&self, index: usize) -> (u64, u64) {
        self.dirs.get(&index).filter(|space| space.total < u64::MAX).map_or((0, 0), |space| (space.free, space.total))
    }

    /// Returns whether a directory can take `len` more bytes of client records.
    pub fn has_space(&mut self, index: usize, len: usize) -> bool {
        let (space, len) = (self.dirs.entry(index).or_default(), len as u64);
        let fits = len <= space.budget;
        space.budget -= if fits { len } else { 0 };
        if !fits {
            self.refused(index, len);
        }
        fits
    }

    /// Returns whether the error should be logged again.
    fn should_log(&mut self, now: Now) -> bool {
        let should_log = self.noticed_ms.is_none_or(|at| now.mono_ms - at >= FULL_NOTICE_MS);
        if should_log {
            self.noticed_ms = Some(now.mono_ms);
        }
        should_log
    }

    fn refused(&mut self, index: usize, len: u64) {
        let space = self.dirs.entry(index).or_default();
        if space.refused == 0 {
            self.measure_ms = i64::MIN;
        }
        space.refused = space.refused.max(len).max(1);
    }

    pub fn is_full(&self, index: usize) -> bool {
        self.dirs.get(&index).is_some_and(|space| space.refused > 0)
    }

    pub fn next_deadline(&self) -> i64 {
        if self.dirs.values().any(|space| space.refused > 0) { self.measure_ms } else { i64::MAX }
    }

    pub fn status(&self, index: usize, path: &Path) -> DirStatus {
        let space = self.dirs.get(&index).copied().unwrap_or_default();
        let (free_bytes, total_bytes) = (space.free, space.total);
        DirStatus { path: path.to_owned(), free_bytes, total_bytes, is_full: space.refused > 0 }
    }
}

impl Replicas {
    /// Returns the partition and its topic's configuration if clients may append `len` bytes to it on this broker.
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
        let path = &self.log_dirs[replica.dir].path;
        if !self.space.has_space(replica.dir, len) {
            let error = format!("{} has no free space", path.display());
            self.notice_full(&error, world);
            return Err(ErrorCode::KafkaStorageError);
        }
        self.led(key).ok_or(ErrorCode::NotLeaderOrFollower)
    }

    /// DIFFERS: Kafka takes a full log directory offline, or stops if it is the only one, and the disk is still full
    /// after a restart. Zwirn refuses client appends while some free space remains, moves leaderships to other in-sync
    /// replicas and keeps everything else running. It uses space that retention or topic deletion frees at once.
    pub(in crate::replicas) fn notice_full(&mut self, error: &dyn fmt::Display, world: &World<'_>) {
        if self.space.should_log(world.now) {
            tracing::error!(%error, "the disk is full: nothing is appended until topics are deleted or retention has run");
        }
    }

    /// DIFFERS: when it runs out of file descriptors, Kafka takes the log directory offline, and stops if it is the
    /// only one. Zwirn fails only the operation that needed another file, and a retry may succeed.
    pub(in crate::replicas) fn notice_too_many_files(&mut self, error: &dyn fmt::Display, world: &World<'_>) {
        let (action, repeats) = ("open a file".to_owned(), chronicle::Repeats::ONCE);
        self.outcomes.push(Outcome::Event(EventKind::OutOfDescriptors { action, limit: 0, repeats }));
        if self.space.should_log(world.now) {
            tracing::error!(%error, "too many files are open: raise the limit (ulimit -n, LimitNOFILE of a service) and restart this node");
        }
    }

    /// Marks a directory as full after a write has failed despite the last measurement.
    pub(in crate::replicas) fn found_full(&mut self, path: &Path) {
        if let Some(index) = self.directory_of_path(path) {
            self.space.refused(index, FAILED_WRITE_BYTES);
        }
    }

    pub(in crate::replicas) fn poll_disk_space(&mut self, world: &World<'_>) {
        if world.now.mono_ms < self.space.measure_ms {
            return;
        }
        self.space.measure_ms = world.now.mono_ms + MEASURE_MS;
        for index in self.online_dirs(world.config).collect::<Vec<_>>() {
            self.queues[index].measure();
        }
    }

    /// Measures the directories that are short of space again, because the backlog may have deleted files.
    pub fn on_backlog_done(&mut self) {
        for (index, _) in self.space.dirs.iter().filter(|(_, space)| self.is_published && space.shortfall() > 0) {
            self.queues[*index].measure();
        }
    }

    pub(in crate::replicas) fn on_space_measured(
        &mut self,
        index: usize,
        space: (u64, u64),
        is_periodic: bool,
        world: &World<'_>,
    ) {
        self.space.dirs.entry(index).or_default().update(space, self.queues[index].writes.queued_bytes());
        if is_periodic && self.is_published && self.is_online(index) {
            self.reclaim_quarantine_space(index, self.space.dirs[&index].shortfall(), world);
            self.update_full_replicas(world);
        }
    }

    /// Records whether the active controller acts on replica reports, as its last heartbeat response shows.
    pub(in crate::replicas) fn set_reports_ignored(&mut self, are_ignored: bool) {
        self.space.are_reports_ignored = are_ignored;
    }

    /// Rule 26: finds the replicas in full directories. They stop fetching, and the heartbeats ask for them to leave the ISR.
    fn update_full_replicas(&mut self, world: &World<'_>) {
        let dirs: BTreeSet<usize> = self.online_dirs(world.config).filter(|index| self.space.is_full(*index)).collect();
        if dirs.is_empty() && self.space.reported.is_empty() {
            return;
        }
        for index in dirs.difference(&self.space.reported) {
            let dir = self.log_dirs[*index].path.display().to_string();
            tracing::warn!(
                dir,
                "no free space; the broker asks the controller to move partitions to other in-sync replicas"
            );
            self.outcomes.push(Outcome::Event(EventKind::DirectoryFull { dir }));
        }
        for index in self.space.reported.difference(&dirs).filter(|index| self.is_online(**index)) {
            tracing::info!(dir = %self.log_dirs[*index].path.display(), "free space is available; replication resumes");
        }
        // Any other controller takes a single replica out of the ISR only if it is lost, and leaves the decision to the broker.
        let uses_lost = self.space.are_reports_ignored && can_report_lost(world);
        let lent = self.truncating.iter().map(|(key, lent)| (key, &lent.replica));
        let in_full = self.all.iter().chain(lent).filter(|(_, replica)| dirs.contains(&replica.dir));
        let full: BTreeMap<PartitionKey, bool> =
            in_full.map(|(key, _)| (*key, uses_lost && is_served_elsewhere(*key, world))).collect();
        // Apache Kafka leaders keep waiting for a recently in-sync replica unless its broker is fenced. A fence is also the only
        // request that such a controller understands before metadata.version 3.7. It must not cost any partition its leader.
        let needs_fence = full.len() >= self.all.len() || (self.space.are_reports_ignored && !uses_lost);
        let wants_fence =
            !full.is_empty() && needs_fence && self.all.keys().all(|key| is_served_elsewhere(*key, world));
        self.outcomes.push(Outcome::WantsFence(wants_fence));
        self.space.reported = dirs;
        if self.set_full_replicas(full, world) {
            self.outcomes.push(Outcome::ReportChanged);
        }
    }
}

/// Returns whether another in-sync replica can lead the partition.
pub(in crate::replicas) fn is_served_elsewhere(key: PartitionKey, world: &World<'_>) -> bool {
    let Some(partition) = world.image.partition(key.0, key.1) else { return false };
    let serves = |id: &i32| {
        let broker = world.image.brokers.get(id).filter(|broker| broker.is_active());
        *id != world.config.node_id && broker.is_some_and(|b| b.has_online(partition.directory_of(*id)))
    };
    partition.isr.iter().any(serves)
}

//! Free disk space. The broker refuses client records before a disk is completely full. It asks the controller to hand
//! the partitions of a full directory to other in-sync replicas, and keeps serving reads of those that have none.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use protocol::time::Now;
use storage::{Disk, LogDir};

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
    pub fn should_log(&mut self, now: Now) -> bool {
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

    pub fn on_write_failed(&mut self, index: usize) {
        self.refused(index, FAILED_WRITE_BYTES);
    }

    /// Returns whether the periodic measurement is due, and if so schedules the next one.
    pub fn is_measurement_due(&mut self, now: Now) -> bool {
        let is_due = now.mono_ms >= self.measure_ms;
        if is_due {
            self.measure_ms = now.mono_ms + MEASURE_MS;
        }
        is_due
    }

    pub fn on_measured(&mut self, index: usize, space: (u64, u64), queued: u64) {
        self.dirs.entry(index).or_default().update(space, queued);
    }

    /// The bytes that a directory's quarantine should give up.
    pub fn shortfall(&self, index: usize) -> u64 {
        self.dirs[&index].shortfall()
    }

    pub fn replace_reported(&mut self, full: BTreeSet<usize>) -> BTreeSet<usize> {
        std::mem::replace(&mut self.reported, full)
    }
}

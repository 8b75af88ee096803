//! Free disk space. The broker refuses client records before a disk is completely full. It asks the controller to hand
//! the partitions of a full directory to other in-sync replicas, and keeps serving reads of those that have none.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use locks::Mutex;
use protocol::time::Now;
use storage::{Disk, LogDir, free_space, quarantine};

use crate::status::DirStatus;

/// A full disk is logged at most once in this interval, although thousands of appends may fail.
const FULL_NOTICE_MS: i64 = 10_000;
/// Free space is measured this often, and by the writes themselves after each megabyte.
const MEASURE_MS: i64 = 1_000;
/// A directory in which a write has failed counts as full until it has this much more free space.
const FAILED_WRITE_BYTES: u64 = 1 << 20;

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

impl DirSpace {
    /// The bytes that the quarantine should give up.
    fn shortfall(&self) -> u64 {
        (quarantine::headroom_bytes(self.total) + self.refused).saturating_sub(self.free)
    }

    /// `queued` bytes have been accepted and are not written yet.
    fn update(&mut self, free: u64, total: u64, queued: u64) {
        (self.free, self.total) = (free, total);
        let reserve = free_space::reserve_bytes(self.total);
        self.budget = self.free.saturating_sub(reserve + queued);
        if self.free <= reserve {
            self.refused = self.refused.max(1);
        } else if self.free - reserve > reserve + self.refused {
            self.refused = 0;
        }
    }
}

pub(crate) struct DiskSpace {
    /// The measurements by directory index.
    dirs: Vec<Mutex<DirSpace>>,
    noticed_ms: Mutex<Option<i64>>,
    measure_ms: AtomicI64,
    /// The full directories that have been reported to the recorder.
    reported: BTreeSet<usize>,
}

impl DiskSpace {
    pub fn new(disk: &dyn Disk, dirs: &[LogDir]) -> DiskSpace {
        let measure = |dir: &LogDir| {
            let mut space = DirSpace { device: disk.device(&dir.path), ..DirSpace::default() };
            // If the free space is unknown, writes are attempted.
            let (free, total) = disk.space(&dir.path).unwrap_or((u64::MAX, u64::MAX));
            space.update(free, total, 0);
            Mutex::new(space)
        };
        let (noticed_ms, measure_ms, reported) = Default::default();
        DiskSpace { dirs: dirs.iter().map(measure).collect(), noticed_ms, measure_ms, reported }
    }

    fn of(&self, index: usize) -> DirSpace {
        *self.dirs[index].lock()
    }

    pub fn device(&self, index: usize) -> Option<u64> {
        self.of(index).device
    }

    /// The last measurement of a directory, or zeros if it has failed.
    pub fn free_and_total(&self, index: usize) -> (u64, u64) {
        Some(self.of(index)).filter(|space| space.total < u64::MAX).map_or((0, 0), |space| (space.free, space.total))
    }

    /// Returns whether a directory can take `len` more bytes of client records.
    pub fn has_space(&self, index: usize, len: usize) -> bool {
        let (mut space, len) = (self.dirs[index].lock(), len as u64);
        let fits = len <= space.budget;
        if fits {
            space.budget -= len
        } else {
            self.refuse(&mut space, len)
        }
        fits
    }

    /// Returns whether the error should be logged again.
    pub fn should_log(&self, now: Now) -> bool {
        let mut noticed_ms = self.noticed_ms.lock();
        let should_log = noticed_ms.is_none_or(|at| now.mono_ms - at >= FULL_NOTICE_MS);
        if should_log {
            *noticed_ms = Some(now.mono_ms);
        }
        should_log
    }

    fn refuse(&self, space: &mut DirSpace, len: u64) {
        if space.refused == 0 {
            self.measure_ms.store(i64::MIN, Relaxed);
        }
        space.refused = space.refused.max(len).max(1);
    }

    pub fn is_full(&self, index: usize) -> bool {
        self.of(index).refused > 0
    }

    pub fn is_exhausted(&self, index: usize) -> bool {
        let space = self.of(index);
        free_space::is_exhausted(space.free, space.total)
    }

    /// Whether a directory has refused its first append since the last full turn.
    #[inline]
    pub fn has_become_full(&self) -> bool {
        self.measure_ms.load(Relaxed) == i64::MIN
    }

    pub fn next_deadline(&self) -> i64 {
        if (0..self.dirs.len()).any(|index| self.is_full(index)) { self.measure_ms.load(Relaxed) } else { i64::MAX }
    }

    pub fn status(&self, index: usize, path: &Path) -> DirStatus {
        let space = self.of(index);
        let (free_bytes, total_bytes) = (space.free, space.total);
        DirStatus { path: path.to_owned(), free_bytes, total_bytes, is_full: space.refused > 0 }
    }

    pub fn on_write_failed(&mut self, index: usize) {
        self.refuse(&mut self.dirs[index].lock(), FAILED_WRITE_BYTES);
    }

    /// Returns whether the periodic measurement is due, and if so schedules the next one.
    pub fn is_measurement_due(&mut self, now: Now) -> bool {
        let is_due = now.mono_ms >= *self.measure_ms.get_mut();
        if is_due {
            *self.measure_ms.get_mut() = now.mono_ms + MEASURE_MS;
        }
        is_due
    }

    pub fn on_measured(&self, index: usize, free: u64, total: u64, queued: u64) {
        self.dirs[index].lock().update(free, total, queued);
    }

    /// The bytes that a directory's quarantine should give up.
    pub fn shortfall(&self, index: usize) -> u64 {
        self.of(index).shortfall()
    }

    pub fn replace_reported(&mut self, full: BTreeSet<usize>) -> BTreeSet<usize> {
        std::mem::replace(&mut self.reported, full)
    }
}

//! Measures how fast the log directories fill.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};

use super::DirStatus;

/// These samples cover an hour, which evens out the segments that retention deletes.
const DISK_SAMPLES: usize = 360;
/// The last five minutes count instead if their growth would fill the disk within an hour.
const DISK_SAMPLES_RECENT: usize = 30;
const DISK_URGENT_SECONDS: f64 = 3_600.0;
const DISK_SAMPLES_MIN: usize = 3;

/// The time and the free bytes of each sample, by log directory. The samples are about 10 s apart.
#[derive(Default)]
pub(crate) struct DiskSamples(BTreeMap<PathBuf, VecDeque<(i64, u64)>>);

impl DiskSamples {
    pub fn add(&mut self, dirs: Vec<DirStatus>, now_ms: i64) {
        for dir in dirs {
            push(self.0.entry(dir.path).or_default(), (now_ms, dir.free_bytes), DISK_SAMPLES);
        }
    }

    /// Returns how many bytes the disk loses per second, and the time over which that was measured.
    pub fn growth(&self, path: &Path) -> (f64, i64) {
        let Some(samples) = self.0.get(path).filter(|all| all.len() >= DISK_SAMPLES_MIN) else { return (0.0, 0) };
        let (now_ms, free) = samples[samples.len() - 1];
        let since = |index: usize| {
            let (then_ms, free_then) = samples[index];
            ((free_then as f64 - free as f64) * 1e3 / (now_ms - then_ms).max(1) as f64, now_ms - then_ms)
        };
        let recent = since(samples.len().saturating_sub(DISK_SAMPLES_RECENT + 1));
        if recent.0 * DISK_URGENT_SECONDS > free as f64 { recent } else { since(0) }
    }
}

pub(crate) fn push<T>(samples: &mut VecDeque<T>, sample: T, max: usize) {
    if samples.len() == max {
        samples.pop_front();
    }
    samples.push_back(sample);
}

//! Paced writeback. The kernel keeps dirty pages until they are old or many, so the flush of a full segment would write all of it at
//! once, and appends would wait behind that burst. These threads start writing each step of a file as soon as it is complete.
//!
//! This makes nothing durable, and it reports no error: both remain the job of the next flush.

use std::collections::HashMap;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use parking_lot::Mutex;
use storage::real::{DirtyRange, RealDisk};

use crate::platform;

/// If a disk falls further behind than this, new ranges are left to the kernel.
const QUEUED_RANGES_MAX: usize = 1024;

/// Each file system has its own thread, because the call waits while the device's queue is full.
#[derive(Default)]
struct WritebackThreads {
    by_device: Mutex<HashMap<u64, SyncSender<DirtyRange>>>,
}

// DIFFERS: Kafka leaves the writeback of a segment to the kernel until the segment rolls. Zwirn starts it after every
// `zwirn.writeback.bytes`.
pub fn paced_disk(step_bytes: i64) -> RealDisk {
    if step_bytes == 0 {
        return RealDisk::default();
    }
    // A step that ended within a page would have that page written twice.
    let (step_bytes, threads) = (step_bytes.unsigned_abs().next_multiple_of(64 << 10), WritebackThreads::default());
    RealDisk::with_writeback(step_bytes, move |range| threads.submit(range))
}

impl WritebackThreads {
    fn submit(&self, range: DirtyRange) {
        let mut by_device = self.by_device.lock();
        let number = by_device.len();
        _ = by_device.entry(range.device).or_insert_with(|| spawn(number)).try_send(range);
    }
}

fn spawn(number: usize) -> SyncSender<DirtyRange> {
    let (sender, ranges) = sync_channel::<DirtyRange>(QUEUED_RANGES_MAX);
    let serve = move || {
        for range in ranges {
            if let Some(file) = range.file.upgrade() {
                platform::start_writeback(&file, range.bytes);
            }
        }
    };
    if let Err(error) = thread::Builder::new().name(format!("writeback-{number}")).spawn(serve) {
        tracing::warn!(%error, "the node cannot start a writeback thread, so flushes may delay producers");
    }
    sender
}

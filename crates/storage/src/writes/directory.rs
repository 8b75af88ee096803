//! The queued writes of one log directory: which logs have any, and how many bytes they hold.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use protocol::PartitionKey;

use super::{Status, WriteQueue, lock};
use crate::backlog::{Backlog, Lane};
use crate::free_space;

/// The free space is measured again after this many written bytes.
const MEASURE_BYTES: u64 = 1 << 20;

pub struct DirectoryWrites {
    path: PathBuf,
    pub(super) lane: Arc<Lane>,
    ready: Mutex<Vec<Weak<WriteQueue>>>,
    /// This is false only if `ready` is empty.
    has_ready: AtomicBool,
    blocked: Mutex<Vec<Weak<WriteQueue>>>,
    queued_bytes: AtomicU64,
    /// While more than this is queued, producers wait and followers pause.
    pub(super) congested_bytes: u64,
    unmeasured_bytes: AtomicU64,
    pub(super) created_segments: AtomicU64,
}

/// Work that runs the write queues of some logs in one directory.
pub struct WriteWork {
    directory: Arc<DirectoryWrites>,
    queues: Vec<Weak<WriteQueue>>,
    measures: bool,
}

pub struct WriteOutput {
    /// Each of these logs needs a call of [`Log::on_written`](crate::Log::on_written), also after an error.
    pub logs: Vec<(PartitionKey, io::Result<()>)>,
    /// The free and total bytes of the file system, if they were measured. If that failed, both are `u64::MAX`.
    pub space: Option<(u64, u64)>,
}

impl DirectoryWrites {
    /// `memory` is what the queued records should take.
    pub fn new(backlog: &Backlog, path: &Path, memory: usize) -> Arc<DirectoryWrites> {
        let (ready, has_ready, blocked, queued_bytes, unmeasured_bytes, created_segments) = Default::default();
        let (path, lane) = (path.to_owned(), backlog.lane(path).clone());
        let congested_bytes = (memory as u64).clamp(8 << 20, 32 << 20);
        Arc::new(DirectoryWrites {
            congested_bytes,
            path,
            lane,
            ready,
            has_ready,
            blocked,
            queued_bytes,
            unmeasured_bytes,
            created_segments,
        })
    }

    /// The bytes of records and producer snapshots that are not written yet.
    pub fn queued_bytes(&self) -> u64 {
        self.queued_bytes.load(Ordering::Relaxed)
    }

    /// The number of segments that queued writes have created.
    pub fn created_segments(&self) -> u64 {
        self.created_segments.load(Ordering::Relaxed)
    }

    pub fn has_work(&self) -> bool {
        self.has_ready.load(Ordering::Acquire)
    }

    /// Takes the logs that have writes and are in no other work. With `measures`, the work measures the free space even
    /// if it writes little.
    pub fn take_work(self: &Arc<Self>, measures: bool) -> WriteWork {
        let mut ready = lock(&self.ready);
        self.has_ready.store(false, Ordering::Release);
        WriteWork { directory: self.clone(), queues: std::mem::take(&mut ready), measures }
    }

    /// Has the next work repeat the writes that have failed.
    pub fn retry(&self) {
        let blocked = std::mem::take(&mut *lock(&self.blocked));
        for queue in blocked.iter().filter_map(Weak::upgrade) {
            // The queue counts as blocked until a write has succeeded.
            self.schedule(&queue);
        }
    }

    pub(super) fn schedule(&self, queue: &Arc<WriteQueue>) {
        let mut ready = lock(&self.ready);
        ready.push(Arc::downgrade(queue));
        self.has_ready.store(true, Ordering::Release);
    }

    pub(super) fn add_bytes(&self, bytes: u64) {
        self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn on_written(&self, bytes: u64) {
        self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.unmeasured_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn run(&self, queue: &Arc<WriteQueue>) -> Option<(PartitionKey, io::Result<()>)> {
        let result = queue.run();
        let mut state = lock(&queue.state);
        match &result {
            _ if state.status == Status::Cancelled => return None,
            Err(_) => {
                state.status = Status::Blocked;
                lock(&self.blocked).push(Arc::downgrade(queue));
            }
            Ok(()) if state.waiting.is_empty() => state.status = Status::Idle,
            Ok(()) => {
                state.status = Status::Scheduled;
                self.schedule(queue);
            }
        }
        Some((queue.owner.get()?.1, result))
    }
}

impl WriteWork {
    pub fn path(&self) -> &Path {
        &self.directory.path
    }

    pub fn run(self) -> WriteOutput {
        let WriteWork { directory, queues, measures } = self;
        let logs = queues.iter().filter_map(|queue| directory.run(&queue.upgrade()?)).collect();
        let space = (measures || directory.unmeasured_bytes.load(Ordering::Relaxed) >= MEASURE_BYTES).then(|| {
            directory.unmeasured_bytes.store(0, Ordering::Relaxed);
            let (disk, path) = (directory.lane.disk(), &directory.path);
            if measures { free_space::measure(disk, path) } else { disk.space(path) }.unwrap_or((u64::MAX, u64::MAX))
        });
        WriteOutput { logs, space }
    }
}

//! Queued writes. An append changes a log in memory and adds to the log's [`WriteQueue`]. A thread that does not hold the
//! node runs the queue, and [`Log::written_end`](crate::Log::written_end) then follows.
//!
//! The writes of one log run in order, and those of different logs run on any number of threads. A write that fails stays
//! at the head of its queue, so the files are always a prefix of the log. A log that belongs to no [`DirectoryWrites`]
//! writes at once; recovery, the cleaner and the tools work that way.

mod directory;
mod log;
mod write;

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use protocol::{Offset, PartitionKey};

use crate::disk::DiskRef;
pub use directory::{DirectoryWrites, WriteOutput, WriteWork};
pub(crate) use log::Unwritten;
pub(crate) use write::{Records, SegmentFile, Write};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Status {
    #[default]
    Idle,
    /// The queue is in its directory's list, or in a running [`WriteWork`].
    Scheduled,
    /// The first write has failed and waits for [`DirectoryWrites::retry`].
    Blocked,
    Cancelled,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Write>,
    status: Status,
    /// The bytes of records and producer snapshots in waiting and running writes.
    bytes: u64,
    /// The log end that finished writes have reached, until the log asks for it.
    reached: Option<Offset>,
}

pub(crate) struct WriteQueue {
    disk: DiskRef,
    owner: OnceLock<(Arc<DirectoryWrites>, PartitionKey)>,
    /// Only the log's owner changes this.
    is_deferred: AtomicBool,
    /// A detached segment's queue drops its writes, and notes here whether there were any.
    discarded: Option<AtomicBool>,
    /// This lock is never held during I/O.
    state: Mutex<State>,
    /// The thread that runs the queue holds this.
    runner: Mutex<()>,
    /// It is held during each write, so that a rename of the log's directory can wait for the last one.
    io: Mutex<()>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("not poisoned")
}

impl WriteQueue {
    pub fn new(disk: DiskRef) -> Arc<WriteQueue> {
        WriteQueue::with(disk, None)
    }

    pub fn discarding(disk: DiskRef) -> Arc<WriteQueue> {
        WriteQueue::with(disk, Some(AtomicBool::new(false)))
    }

    fn with(disk: DiskRef, discarded: Option<AtomicBool>) -> Arc<WriteQueue> {
        let (owner, is_deferred, state, runner, io) = Default::default();
        Arc::new(WriteQueue { disk, owner, is_deferred, discarded, state, runner, io })
    }

    pub fn has_discarded(&self) -> bool {
        self.discarded.as_ref().is_some_and(|discarded| discarded.load(Ordering::Relaxed))
    }

    pub fn disk(&self) -> &DiskRef {
        &self.disk
    }

    pub fn is_deferred(&self) -> bool {
        self.is_deferred.load(Ordering::Relaxed)
    }

    /// Returns the previous setting.
    pub fn set_deferred(&self, is_deferred: bool) -> bool {
        self.is_deferred.swap(is_deferred, Ordering::Relaxed)
    }

    /// Queues a write, or runs it if writes are not deferred.
    pub fn submit(self: &Arc<Self>, write: Write) -> io::Result<()> {
        if let Some(discarded) = &self.discarded {
            discarded.store(true, Ordering::Relaxed);
            return Ok(());
        }
        if !self.is_deferred() {
            return write.execute(&*self.disk, &*self.disk);
        }
        let bytes = write.queued_bytes();
        self.enqueue(|waiting| waiting.push_back(write), bytes);
        Ok(())
    }

    /// Adds `head` and `body` to a segment at `at`. Consecutive appends become one system call.
    pub fn append(
        self: &Arc<Self>,
        (file, at): (&Arc<SegmentFile>, u32),
        (head, body): (&[u8], crate::Payload<'_>),
    ) -> io::Result<()> {
        let queued = self.owner.get().map_or(0, |(directory, _)| directory.queued_bytes());
        if !self.is_deferred() {
            let mut records = Records::new(file, at);
            records.add(head, body, queued);
            return self.submit(Write::Records(records));
        }
        let add = |waiting: &mut VecDeque<Write>| {
            if !matches!(waiting.back(), Some(Write::Records(last)) if Arc::ptr_eq(&last.file, file)) {
                waiting.push_back(Write::Records(Records::new(file, at)));
            }
            if let Some(Write::Records(last)) = waiting.back_mut() {
                last.add(head, body, queued);
            }
        };
        self.enqueue(add, (head.len() + body.len()) as u64);
        Ok(())
    }

    /// The log ends at `offset` once the writes so far have run.
    fn mark_end(self: &Arc<Self>, offset: Offset) {
        let mark = |waiting: &mut VecDeque<Write>| match waiting.back_mut() {
            Some(Write::Records(last)) => last.end_offset = Some(offset),
            _ => waiting.push_back(Write::End(offset)),
        };
        self.enqueue(mark, 0);
    }

    fn enqueue(self: &Arc<Self>, change: impl FnOnce(&mut VecDeque<Write>), bytes: u64) {
        let (directory, _) = self.owner.get().expect("a deferred queue has a directory");
        let mut state = lock(&self.state);
        change(&mut state.waiting);
        state.bytes += bytes;
        directory.add_bytes(bytes);
        if state.status == Status::Idle {
            state.status = Status::Scheduled;
            directory.schedule(self);
        }
    }

    /// Runs the writes that are waiting now. Later ones are left to the next run, so that a run always ends.
    fn run(&self) -> io::Result<()> {
        let Some((directory, _)) = self.owner.get() else { return Ok(()) };
        let _runner = lock(&self.runner);
        let count = lock(&self.state).waiting.len();
        for _ in 0..count {
            let Some(write) = lock(&self.state).waiting.pop_front() else { break };
            let result = self.execute(&write, directory);
            let mut state = lock(&self.state);
            if result.is_err() {
                state.waiting.push_front(write);
                return result;
            }
            let bytes = write.queued_bytes();
            state.bytes -= bytes;
            state.reached = write.end_offset().or(state.reached);
            drop(state);
            directory.on_written(bytes);
            if matches!(write, Write::CreateSegment(_)) {
                directory.created_segments.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    fn execute(&self, write: &Write, directory: &DirectoryWrites) -> io::Result<()> {
        // The backlog may wait for `io`, so it must not be run with that lock.
        write.unopened_path().map_or(Ok(()), |path| directory.lane.settle(path))?;
        let _io = lock(&self.io);
        let is_cancelled = lock(&self.state).status == Status::Cancelled;
        if is_cancelled { Ok(()) } else { write.execute(directory.lane.disk(), &*self.disk) }
    }

    /// Returns when no write of a cancelled queue can reach the disk any more.
    pub fn await_cancellation(&self) {
        drop(lock(&self.io));
    }
}

impl Drop for WriteQueue {
    fn drop(&mut self) {
        if let Some((directory, _)) = self.owner.get() {
            directory.on_written(lock(&self.state).bytes);
        }
    }
}

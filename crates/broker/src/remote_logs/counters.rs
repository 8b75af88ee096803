//! Counts and times the jobs that use the store. It sees each job when it leaves for a worker and when it returns.

use std::collections::BTreeMap;

use chronicle::tiering::{COPY, DELETE, READ, RESTORE, VERIFY};
use protocol::wire::Uuid;
use protocol::{Offset, PartitionKey};
use remote::{ErrorKind, StoreError};
use tiering::{Job, JobResult};

use super::{JobOf, Outcome};
use crate::status::{RecentValues, RemoteTraffic};

/// A job is slow once it has taken this long, plus the time for its bytes and its segments.
const SLOW_MS: i64 = 5_000;
const SLOW_BYTES_PER_MS: i64 = 2_000;
const SLOW_MS_PER_SEGMENT: i64 = 1_000;
/// A slow job or a failed read counts for this long after its end, unless a later one succeeds.
pub(super) const RECENT_MS: i64 = 60_000;

impl RemoteTraffic {
    fn count(&mut self, job: &RunningJob, has_failed: bool) {
        let counts = match job.task {
            COPY => &mut self.copies,
            READ if job.offset.is_some() => &mut self.fetches,
            DELETE => &mut self.deletions,
            RESTORE => &mut self.restores,
            _ => return,
        };
        counts.requests += job.requests;
        counts.errors += u64::from(has_failed);
        counts.bytes += if has_failed { 0 } else { job.bytes };
    }
}

struct RunningJob {
    /// One of the bits in [`chronicle::tiering`].
    task: i32,
    began_ms: i64,
    slow_ms: i64,
    requests: u64,
    bytes: u64,
    /// The offset of a read of records.
    offset: Option<Offset>,
}

impl RunningJob {
    /// Returns `None` for a job that does not use the store.
    fn of(job: &Job, now_ms: i64) -> Option<RunningJob> {
        let (task, requests, bytes) = match job {
            Job::Snapshot(_, None) => return None,
            Job::Snapshot(export, _) => (VERIFY, 1, export.size()),
            Job::Export(_, earlier) if earlier.is_empty() => return None,
            Job::Export(export, _) => (COPY, 1, export.size()),
            Job::Upload(segment, _) => (COPY, 1, segment.size),
            Job::Verify(segment, _) => (VERIFY, 1, segment.size),
            Job::Find(_) => (VERIFY, 1, 0),
            Job::Delete(segments) | Job::DeleteAll(segments, ..) => (DELETE, segments.len() as i64, 0),
            Job::Read(_) | Job::ReadAhead(..) | Job::Search(_) | Job::Repair(_) => (READ, 1, 0),
            Job::Restore { replaced, skipped, .. } => {
                let bytes = replaced.iter().flatten().map(|(of, _)| of.size).fold(0, u32::saturating_add);
                (RESTORE, skipped.as_ref().map_or(0, |of| of.copy_count() as i64).max(1), bytes)
            }
        };
        Some(RunningJob {
            task,
            began_ms: now_ms,
            slow_ms: SLOW_MS + i64::from(bytes) / SLOW_BYTES_PER_MS + (requests - 1).max(0) * SLOW_MS_PER_SEGMENT,
            requests: requests as u64,
            bytes: bytes.into(),
            offset: if let Job::Read(read) = job { Some(read.offset()) } else { None },
        })
    }
}

pub(super) struct ReadFailure {
    pub error: StoreError,
    /// A search has none.
    pub offset: Option<Offset>,
    pub since_ms: i64,
    pub last_ms: i64,
}

#[derive(Default)]
pub(super) struct Counters {
    running: BTreeMap<JobOf, RunningJob>,
    /// The end and the duration of each partition's last job for a task, if it was slow.
    slow: BTreeMap<(PartitionKey, i32), (i64, i64)>,
    pub read_failures: BTreeMap<PartitionKey, ReadFailure>,
    pub total: RemoteTraffic,
    pub topics: BTreeMap<Uuid, RemoteTraffic>,
    pub read_ms: RecentValues,
}

fn partition_of(of: JobOf) -> PartitionKey {
    match of {
        JobOf::Step(key) | JobOf::Read(key, _) | JobOf::Repair(key, _) | JobOf::Restore(key) => key,
    }
}

impl Counters {
    pub fn on_outcomes(&mut self, outcomes: &[Outcome], now_ms: i64) {
        for outcome in outcomes {
            if let Outcome::Run(of, job) = outcome {
                self.running.extend(RunningJob::of(job, now_ms).map(|job| (*of, job)));
            }
        }
    }

    pub fn on_job_done(&mut self, of: JobOf, result: &JobResult, now_ms: i64) {
        let Some(mut job) = self.running.remove(&of) else { return };
        let (key, took_ms) = (partition_of(of), now_ms - job.began_ms);
        let error = match result {
            JobResult::Upload(Err(error)) | JobResult::Status(Err(error)) | JobResult::Repair(Err(error)) => {
                Some(error)
            }
            JobResult::Records(Err(failure)) | JobResult::Offset(Err(failure)) | JobResult::State(Err(failure)) => {
                Some(&failure.error)
            }
            JobResult::Export { result: Err(error), .. } | JobResult::Snapshot(Err(error))
                if error.kind != ErrorKind::Source =>
            {
                Some(error)
            }
            JobResult::Export { .. } | JobResult::Snapshot(_) | JobResult::LargeBatch(_) => return,
            _ => None,
        };
        if let JobResult::Records(Ok(records)) = result {
            job.bytes = records.bytes.len() as u64;
            self.read_ms.add(took_ms);
        }
        self.total.count(&job, error.is_some());
        self.topics.entry(key.topic_id).or_default().count(&job, error.is_some());
        _ = match took_ms >= job.slow_ms && error.is_none() {
            true => self.slow.insert((key, job.task), (now_ms, took_ms)),
            false => self.slow.remove(&(key, job.task)),
        };
        if matches!(result, JobResult::Records(_) | JobResult::Offset(_)) {
            self.on_read_done(key, job.offset, error, now_ms);
        }
    }

    fn on_read_done(&mut self, key: PartitionKey, offset: Option<Offset>, error: Option<&StoreError>, now_ms: i64) {
        let known = self.read_failures.get(&key);
        if let Some(error) = error {
            let since_ms = known.filter(|of| now_ms - of.last_ms < RECENT_MS).map_or(now_ms, |of| of.since_ms);
            self.read_failures.insert(key, ReadFailure { error: error.clone(), offset, since_ms, last_ms: now_ms });
        } else if known.is_some_and(|known| !known.is_about_objects() || known.offset == offset) {
            self.read_failures.remove(&key);
        }
    }

    /// The partition, the task and the duration of each job that is slow or was so recently.
    pub fn slow_jobs(&self, now_ms: i64) -> impl Iterator<Item = (PartitionKey, i32, i64)> {
        let running = self.running.iter().filter(move |(_, job)| now_ms - job.began_ms >= job.slow_ms);
        let ended = self.slow.iter().filter(move |(_, (ended_ms, _))| now_ms - ended_ms < RECENT_MS);
        running
            .map(move |(of, job)| (partition_of(*of), job.task, now_ms - job.began_ms))
            .chain(ended.map(|((key, task), (_, took_ms))| (*key, *task, *took_ms)))
    }

    pub fn forget(&mut self, has_partition: impl Fn(&PartitionKey) -> bool, has_topic: impl Fn(&Uuid) -> bool) {
        self.slow.retain(|(key, _), _| has_partition(key));
        self.read_failures.retain(|key, _| has_partition(key));
        self.topics.retain(|id, _| has_topic(id));
    }
}

impl ReadFailure {
    /// Such a failure lasts until a read at the same offset succeeds, or the offset expires.
    pub fn is_about_objects(&self) -> bool {
        super::status::store_cause(&self.error).is_none()
    }
}

//! Answers the repairs of local segments, for which remote storage is one more source.
//!
//! A repair gives offsets up once all its sources lack them. The store therefore answers only from a catalog that was read after the
//! question, because the other replicas may just have offloaded those offsets.

use std::collections::BTreeMap;

use protocol::PartitionKey;
use tiering::{Job, JobResult, RepairAnswer, RepairRead};

use super::metadata_topic::MetadataTopic;
use super::steps::grace_ms;
use super::{JobOf, Outcome, Partitions};
use crate::replicas::{REPAIR_FETCH_TIMEOUT_MS, RepairFetch, RepairId, RepairResponse, Replicas};
use crate::world::World;

/// A job outlasts its fetch if the store hangs.
const JOBS_MAX: usize = 8;

struct Fetch {
    id: RepairId,
    wanted: RepairFetch,
    deadline_ms: i64,
}

#[derive(Default)]
pub(super) struct Repairs {
    /// These wait for their catalog or for a worker.
    waiting: Vec<Fetch>,
    /// By job. A job that has missed its deadline has no fetch.
    running: BTreeMap<u64, Option<Fetch>>,
    next_job: u64,
    /// The time at which each damaged log's repair has first met a missing or damaged object.
    missing_ms: BTreeMap<PartitionKey, i64>,
}

impl Fetch {
    /// An error completes a sentence about remote storage.
    fn answer(self, answer: Result<RepairAnswer, String>, replicas: &mut Replicas, world: &World<'_>) {
        let response = answer.map(|answer| RepairResponse::of_remote_storage(answer.batches, answer.report));
        replicas.on_repair_fetched(self.id, response, world);
    }
}

impl Repairs {
    pub fn add(&mut self, id: RepairId, wanted: RepairFetch, world: &World<'_>) {
        self.waiting.push(Fetch { id, wanted, deadline_ms: world.now.mono_ms + REPAIR_FETCH_TIMEOUT_MS });
    }

    pub fn next_deadline(&self) -> i64 {
        let all = self.waiting.iter().chain(self.running.values().flatten());
        all.map(|fetch| fetch.deadline_ms).min().unwrap_or(i64::MAX)
    }

    pub fn poll(
        &mut self,
        partitions: &Partitions,
        metadata: &MetadataTopic,
        replicas: &mut Replicas,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        self.missing_ms.retain(|key, _| replicas.get(*key).is_some_and(|p| p.log().damaged_offsets().next().is_some()));
        let is_late = |fetch: &Fetch| fetch.deadline_ms <= world.now.mono_ms;
        for fetch in self.running.values_mut().filter_map(|fetch| fetch.take_if(|fetch| is_late(fetch))) {
            fetch.answer(Err("did not answer".to_owned()), replicas, world);
        }
        for fetch in std::mem::take(&mut self.waiting) {
            let RepairFetch { key, fetch_offset, max_bytes, .. } = fetch.wanted;
            let Some((entry, partition)) = partitions.get(&key).zip(replicas.get_mut(key)) else {
                fetch.answer(Err("cannot be asked now".to_owned()), replicas, world);
                continue;
            };
            let read = || RepairRead::new(entry.state.catalog(), partition.log(), fetch_offset, max_bytes as u32);
            let read = (entry.is_current() || !metadata.exists()).then(read);
            match read.filter(|_| metadata.exists() || metadata.is_absent(replicas)) {
                Some(read) if let Some(answer) = read.answer_from_catalog() => {
                    fetch.answer(Ok(answer), replicas, world)
                }
                Some(read) if self.running.len() < JOBS_MAX => {
                    self.next_job += 1;
                    self.running.insert(self.next_job, Some(fetch));
                    outcomes.push(Outcome::Run(JobOf::Repair(key, self.next_job), Job::Repair(Box::new(read))));
                }
                _ if !is_late(&fetch) => self.waiting.push(fetch),
                Some(_) => fetch.answer(Err("did not answer".to_owned()), replicas, world),
                None => fetch.answer(Err("waits for __remote_log_metadata".to_owned()), replicas, world),
            }
        }
    }

    pub fn on_job_done(&mut self, job: u64, result: JobResult, replicas: &mut Replicas, world: &World<'_>) {
        let JobResult::Repair(result) = result else { unreachable!("a job returns the result of its kind") };
        let Some(fetch) = self.running.remove(&job).flatten() else { return };
        let answer = match result {
            Ok(RepairAnswer { missing: Some(error), .. }) if !self.has_waited(fetch.wanted.key, world) => Err(error),
            result => result,
        };
        fetch.answer(answer.map_err(|error| format!("cannot be read ({error})")), replicas, world);
    }

    /// Notes a missing or damaged object, and returns whether the operator has had the time to restore it.
    fn has_waited(&mut self, key: PartitionKey, world: &World<'_>) -> bool {
        let now_ms = world.now.mono_ms;
        let since_ms = *self.missing_ms.entry(key).or_insert(now_ms);
        now_ms - since_ms >= grace_ms(world.config)
    }
}

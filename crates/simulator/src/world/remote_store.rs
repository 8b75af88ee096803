//! The cluster's object store. A job takes a seeded time, and has its effect at a seeded moment within that time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker::{Job, Output, WorkId};
use protocol::wire::Uuid;
use remote::mem::{FaultMode, MemoryStore};
use remote::{Format, SegmentStore};

use super::{Event, RETRY_MS, World};

const CHECK_INTERVAL_MS: i64 = 200;
/// The share of the requests that fail while their process dies.
const DYING_PERCENT: u8 = 30;

enum Stage {
    /// The result arrives this long after the effect.
    Waiting(Job, i64),
    Finished(Output),
}

struct PendingJob {
    node: i32,
    id: WorkId,
    stage: Stage,
}

#[derive(Default)]
pub struct RemoteStore {
    pub objects: Arc<MemoryStore>,
    pub fault: FaultMode,
    /// Most jobs take up to the first time, and one in eight takes up to the second.
    pub latency_ms: (i64, i64),
    /// The size of each node's cache.
    pub cache_bytes: usize,
    /// Each of these uploads has come after its segment's deletion, and its node has died since. Nobody knows its objects.
    pub forgotten_uploads: BTreeSet<Uuid>,
    /// The node of each upload that has come after its segment's deletion.
    late_uploads: BTreeMap<Uuid, i32>,
    deleted: BTreeSet<Uuid>,
    jobs: BTreeMap<u64, PendingJob>,
    next_job: u64,
    next_check_ms: i64,
}

impl RemoteStore {
    pub(super) fn open(&self) -> Arc<SegmentStore> {
        Arc::new(SegmentStore::new(self.objects.clone(), Format::default(), self.cache_bytes))
    }

    /// A node that is in the middle of an upload.
    pub fn uploader(&self) -> Option<i32> {
        let is_uploading = |job: &&PendingJob| match &job.stage {
            Stage::Waiting(Job::Remote(_, job), _) => matches!(**job, tiering::Job::Upload(..)),
            Stage::Finished(Output::Remote(result)) => matches!(**result, tiering::JobResult::Upload(_)),
            _ => false,
        };
        self.jobs.values().find(is_uploading).map(|job| job.node)
    }

    fn run(&mut self, node: i32, job: Job, fault: FaultMode, seed: u64) -> Output {
        if let Job::Remote(_, job) = &job {
            match &**job {
                tiering::Job::Upload(of, _) if self.deleted.contains(&of.id) => {
                    _ = self.late_uploads.insert(of.id, node)
                }
                tiering::Job::Delete(all) | tiering::Job::DeleteAll(all, ..) => {
                    self.deleted.extend(all.iter().map(|of| of.id))
                }
                _ => {}
            }
        }
        let reseeded = match fault {
            FaultMode::Flaky { percent, .. } => FaultMode::Flaky { seed, percent },
            fault => fault,
        };
        self.objects.set_fault(reseeded);
        job.run()
    }
}

fn describe(job: &Job) -> String {
    let Job::Remote(_, job) = job else { unreachable!("only these jobs use the store") };
    let name = |of: &Arc<remote::RemoteSegment>| {
        format!("{}-{} {}..{} {}", of.topic, of.key.partition, of.start, of.end, of.id)
    };
    match &**job {
        tiering::Job::Upload(segment, _) => format!("uploads {}", name(segment)),
        tiering::Job::Delete(all) | tiering::Job::DeleteAll(all, ..) => {
            format!("deletes {:?}", Vec::from_iter(all.iter().map(name)))
        }
        _ => String::new(),
    }
}

impl World {
    pub(super) fn start_remote_job(&mut self, node: i32, id: WorkId, job: Job) {
        let store = self.store.as_mut().expect("only a node with a store has such jobs");
        let total_ms = if self.rng.u8(..8) == 0 { store.latency_ms.1 } else { store.latency_ms.0 };
        let total_ms = self.rng.i64(0..=total_ms);
        let (effect_ms, number) = (self.rng.i64(0..=total_ms), store.next_job);
        store.next_job += 1;
        store.jobs.insert(number, PendingJob { node, id, stage: Stage::Waiting(job, total_ms - effect_ms) });
        self.post(effect_ms, Event::Remote(number));
    }

    pub(super) fn continue_remote_job(&mut self, number: u64) {
        let store = self.store.as_mut().expect("only a node with a store has such jobs");
        let Some(PendingJob { node, id, stage }) = store.jobs.remove(&number) else { return };
        let (mut what, now) = (String::new(), self.now);
        let (stage, delay_ms) = match stage {
            stage if self.hosts[&node].is_paused => (stage, RETRY_MS),
            Stage::Waiting(job, rest_ms) => {
                what = describe(&job);
                (Stage::Finished(store.run(node, job, store.fault, self.rng.u64(..))), rest_ms)
            }
            Stage::Finished(output) => {
                self.trace.event(now.mono_ms, "~remote job done", &[node as u8]);
                self.notify(node, |node| node.done(id, output, now));
                self.touched.insert(node);
                return;
            }
        };
        store.jobs.insert(number, PendingJob { node, id, stage });
        self.post(delay_ms, Event::Remote(number));
        if !what.is_empty() {
            self.note(&format!("node {node} {what}"));
        }
    }

    /// Each job of a process that dies has had no effect, a part of it, or all of it.
    pub(super) fn end_remote_jobs(&mut self, node: i32) {
        let Some(store) = &mut self.store else { return };
        let mut notes = Vec::new();
        for (_, job) in Vec::from_iter(store.jobs.extract_if(.., |_, job| job.node == node)) {
            if let Stage::Waiting(job, _) = job.stage
                && self.rng.bool()
            {
                notes.push(describe(&job));
                store.run(node, job, FaultMode::Flaky { seed: 0, percent: DYING_PERCENT }, self.rng.u64(..));
            }
        }
        store.forgotten_uploads.extend(store.late_uploads.extract_if(.., |_, of| *of == node).map(|(id, _)| id));
        notes
            .iter()
            .filter(|what| !what.is_empty())
            .for_each(|what| self.note(&format!("the dying node {node} {what}")));
    }

    pub(super) fn check_store_if_due(&mut self) {
        if self.store.as_ref().is_some_and(|store| store.next_check_ms <= self.now.mono_ms) {
            self.check_store();
        }
    }

    pub fn check_store(&mut self) {
        let Some(store) = &mut self.store else { return };
        store.next_check_ms = self.now.mono_ms + CHECK_INTERVAL_MS;
        let nodes: Vec<_> = self.hosts.values().filter_map(|host| Some((host.node.as_ref()?, &host.disk))).collect();
        self.checkers.remote_logs.check(&nodes, &store.objects, self.now.wall_ms, &mut self.checkers.violations);
    }
}

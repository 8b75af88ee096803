//! Blocking work: the node hands it to its driver and routes each output to the component that asked for it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use chronicle::EventKind;
use metadata::config::Trial;
use protocol::PartitionKey;
use protocol::time::Now;
use storage::{Backlog, FlushWork, StorageError, WriteOutput, WriteWork};

use super::Node;
use crate::effect::{Job, Output, Owner, Work, WorkId, WriteId};
use crate::gateway::{Reply, ReplyTo};
use crate::handlers::Handled;
use crate::handlers::alter_configs::CheckedRequest;
use crate::handlers::produce::DeferredProduce;
use crate::handlers::transactions::UnfilteredList;
use crate::{quorum, replicas};

/// Beyond this number of running trials of listeners and keys, further ones are refused.
const TRIALS_MAX: usize = 100;

/// The purpose of running work.
pub(super) enum Task {
    Quorum(quorum::FlushOf),
    MetadataScrub,
    Replicas(replicas::Task),
    /// It carries out the changes of directories in the [`Backlog`].
    Backlog,
    Recording,
    /// It measures the speed of the log directories for the health component.
    DiskTest,
    ConfigTrial(Box<CheckedRequest>),
    Validation(Box<DeferredProduce>),
    /// The id of the share partitions' operation.
    DeadLetters(u64),
    RemoteLogs(crate::remote_logs::JobOf),
    StoreCheck(ReplyTo),
    Subscription(Box<coordinator::RegexQuery>),
    ListTransactions(Box<UnfilteredList>),
}

pub(super) struct Tasks {
    next: u64,
    /// Each task with the time at which it began.
    running: BTreeMap<u64, (Task, i64)>,
    backlog: Arc<Backlog>,
}

impl Tasks {
    pub fn new(backlog: Arc<Backlog>) -> Tasks {
        Tasks { next: 0, running: BTreeMap::new(), backlog }
    }

    #[inline]
    pub fn is_backlog_waiting(&self) -> bool {
        self.backlog.needs_worker()
    }

    fn any(&self, is_wanted: impl Fn(&Task) -> bool) -> bool {
        self.running.values().any(|(task, _)| is_wanted(task))
    }

    pub fn count(&self, is_wanted: impl Fn(&Task) -> bool) -> usize {
        self.running.values().filter(|(task, _)| is_wanted(task)).count()
    }

    /// Whether a worker is writing to a log directory for the replicas.
    pub fn is_flushing_replicas(&self) -> bool {
        self.any(|task| {
            matches!(
                task,
                Task::Replicas(
                    replicas::Task::Flush(_)
                        | replicas::Task::Patch
                        | replicas::Task::Truncate(_)
                        | replicas::Task::QuarantineMoved { .. }
                        | replicas::Task::Rebuild(_)
                        | replicas::Task::Replay(_)
                ) | Task::Backlog
            )
        })
    }

    /// The partitions whose logs are being flushed, each with the time at which that began.
    pub fn partition_flushes(&self) -> impl Iterator<Item = (PartitionKey, i64)> {
        self.running.values().filter_map(|(task, began_ms)| match task {
            Task::Replicas(replicas::Task::Flush(replicas::FlushOf::Partition { key, .. })) => Some((*key, *began_ms)),
            _ => None,
        })
    }

    /// Whether nothing is being flushed or waits to be.
    pub fn is_disk_idle(&self) -> bool {
        let is_flushing = self.is_flushing_replicas()
            || self.any(|task| matches!(task, Task::Quorum(_) | Task::Recording | Task::DiskTest));
        !is_flushing && !self.backlog.has_work()
    }
}

impl Node {
    pub(super) fn run(&mut self, task: Task, work: Work, now: Now) {
        self.tasks.next += 1;
        self.tasks.running.insert(self.tasks.next, (task, now.mono_ms));
        self.effects.get_mut().push(Owner::Task(self.tasks.next).run(work));
    }

    pub(super) fn flush(&mut self, task: Task, work: FlushWork, now: Now) {
        self.run(task, Work::Job(Job::Flush(work)), now);
    }

    /// The work of an [`Effect::Run`](crate::Effect::Run) has ended.
    pub fn done(&mut self, id: WorkId, output: Output, now: Now) {
        let declined = self.first_thread().done(id, output, now);
        if let Some(output) = declined {
            self.finish_in_pause(id, output, now);
        }
        self.catch_up(now);
    }

    fn finish_in_pause(&mut self, id: WorkId, output: Output, now: Now) {
        self.schedule.require_full_turn();
        let (world, effects) = (&world!(self, now), self.effects.get_mut());
        match (id.0, output) {
            (Owner::Task(number), output) => self.on_task_done(number, output, now),
            (Owner::Write(id), Output::Write(output)) => self.on_written(id, output, now),
            (Owner::Connection(_), Output::Credential(derived)) => {
                self.gateway.credential_made(derived.0, derived.1, world, effects);
                let held = self.holds.release_logins(&self.gateway);
                self.handle_held(held, now);
            }
            (Owner::Connection(conn), Output::Verdict(verdict)) => {
                if let Some((to, response)) = self.gateway.login_verified(conn, verdict, world, effects) {
                    self.reply(to, to.respond(&response));
                }
            }
            (Owner::Link(link), Output::ScramProof(proof)) => self.links.get_mut().answered(link, *proof, now, effects),
            (Owner::Link(link), Output::LoginMessage(next)) => {
                self.links.get_mut().login_produced(link, next, now, effects)
            }
            _ => unreachable!("the driver returns the output of the work that it was given"),
        }
    }

    /// Takes queued writes before the turn would emit them as [`Effect::Run`](crate::Effect::Run). A driver that runs
    /// them first needs only one turn for a produce request.
    pub fn next_write(&self, now: Now) -> Option<(WorkId, WriteWork)> {
        let (id, work) = self.replicas.next_write(now).filter(|_| !self.has_failed)?;
        Some((WorkId(Owner::Write(id)), work))
    }

    pub(super) fn poll_writes(&mut self, now: Now) {
        while let Some((id, work)) = self.next_write(now) {
            self.effects.get_mut().push(id.0.run(Work::Job(Job::Write(work))));
        }
    }

    fn on_written(&mut self, id: WriteId, mut output: WriteOutput, now: Now) {
        if output.logs.iter().any(|(_, result)| result.is_err()) {
            self.replicas.retry_writes(id, now);
        }
        // The key stays in the output, because a slow write is reported under its first log.
        let of_quorum = output.logs.iter_mut().filter(|(key, _)| key.topic_id == raft::METADATA_TOPIC_ID);
        for result in of_quorum.map(|(_, result)| std::mem::replace(result, Ok(()))) {
            if let Some(error) = result.as_ref().err().filter(|error| storage::free_space::is_out_of_space(error)) {
                self.replicas.dirs().notice_full(&format_args!("the metadata log waits for space: {error}"), now);
            }
            self.quorum.on_log_written(result);
        }
        self.first_thread().on_written(id, output, now);
    }

    fn on_task_done(&mut self, number: u64, output: Output, now: Now) {
        let Some((task, began_ms)) = self.tasks.running.remove(&number) else { return };
        self.note_slow_disk(&task, began_ms, now);
        match (task, output) {
            (Task::Replicas(task), output) => self.replicas.done(task, output, &world!(self, now)),
            (Task::Quorum(of), Output::Flush(result)) => self.quorum.flushed(of, result, now),
            (Task::MetadataScrub, Output::ScrubMetadata(check, result)) => {
                self.quorum.on_scrubbed(*check, result, &self.config, now);
            }
            (Task::Backlog, Output::Flush(result)) => self.on_backlog_done(result, now),
            (Task::Recording, Output::Flush(result)) => self.recorder.written(&result, now),
            (Task::DiskTest, Output::Flush(result)) => self.health.on_disk_tested(result.is_ok(), now),
            (Task::Validation(request), Output::Validate(work)) => self.on_validation_step(request, work, now),
            (Task::DeadLetters(id), Output::DeadLetters(batch)) => self.shares.on_dead_letters_encoded(id, batch),
            (Task::RemoteLogs(of), Output::Remote(result)) => {
                self.remote_logs.on_job_done(of, *result, &mut self.replicas, &world!(self, now));
            }
            (Task::StoreCheck(to), Output::Remote(result)) => {
                let is_reached = matches!(*result, tiering::JobResult::Status(Ok(())));
                self.reply(to, super::remote_logs::store_check_reply(to, is_reached));
            }
            (Task::Subscription(query), Output::Match(topics)) => {
                self.coordinators.on_regex_matched(&query, topics, &world!(self, now));
                self.on_match_done(now);
            }
            (Task::ListTransactions(list), Output::Match(ids)) => {
                self.reply(list.to, list.respond(ids));
                self.on_match_done(now);
            }
            (Task::ConfigTrial(request), Output::Trial(result)) => {
                let to = request.request.cx.reply;
                let handled = request.forward(result, &mut self.forwarder, &world!(self, now));
                self.finish(to, handled);
                self.settle_forwarder(now);
            }
            _ => unreachable!("the driver returns the output of the work that it was given"),
        }
    }

    pub(super) fn try_config(&mut self, request: CheckedRequest, trial: Trial, now: Now) -> Handled {
        if self.tasks.count(|task| matches!(task, Task::ConfigTrial(_))) >= TRIALS_MAX {
            let why = "too many changes of listeners or keys are under way".to_owned();
            return request.forward(Err(why), &mut self.forwarder, &world!(self, now));
        }
        self.run(Task::ConfigTrial(Box::new(request)), Work::TryConfig(trial), now);
        Ok(Reply::Later)
    }

    pub(super) fn poll_backlog(&mut self, now: Now) {
        while let Some(work) = self.tasks.backlog.work() {
            self.flush(Task::Backlog, work, now);
        }
    }

    fn on_backlog_done(&mut self, result: io::Result<()>, now: Now) {
        self.replicas.on_backlog_done();
        let Err(error) = result else { return };
        match error.downcast::<StorageError>() {
            Ok(error) => self.replicas.storage_failed(error, &world!(self, now)),
            Err(error) => self.fail(format!("log.dirs: {error}")),
        }
    }

    fn note_slow_disk(&mut self, task: &Task, began_ms: i64, now: Now) {
        use replicas::FlushOf;
        let Some(ms) = self.recorder.slowness(began_ms, now) else { return };
        let what = match task {
            Task::Quorum(quorum::FlushOf::Log | quorum::FlushOf::Vote) => "the metadata log".to_owned(),
            Task::Replicas(replicas::Task::Flush(FlushOf::Partition { key, .. })) => {
                let Some(partition) = self.replicas.get(*key) else { return };
                format!("{}-{}", partition.topic, key.partition)
            }
            Task::Replicas(replicas::Task::Flush(FlushOf::Checkpoints(_))) => "small files".to_owned(),
            // The other tasks can take long on a healthy disk.
            _ => return,
        };
        self.record(EventKind::SlowDisk { what, ms }, now);
    }
}

//! Blocking work: the node hands it to its driver and routes each result to the component that asked for it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use chronicle::EventKind;
use metadata::config::Trial;
use protocol::time::Now;
use security::sasl::Answered;
use security::scram::Credential;
use security::tokens::CredentialWork;
use security::vouched::Verdict;
use storage::{Backlog, CleanStep, CleanWork, FlushWork, Log, NewLog, StorageError};

use super::Node;
use crate::effect::{CleanId, ConnId, Effect, FlushId, LinkId, ReadId, TryId};
use crate::gateway::Reply;
use crate::handlers::Handled;
use crate::handlers::alter_configs::CheckedRequest;
use crate::{quorum, replicas};

/// Beyond this number of running trials of listeners and keys, further ones are refused.
const TRIALS_MAX: usize = 100;

/// What a flush is for.
pub(super) enum FlushOf {
    Quorum(quorum::FlushOf),
    Replicas(replicas::FlushOf),
    /// The changes of directories in the [`Backlog`].
    Backlog,
    Recording,
}

pub(super) struct Tasks {
    next: u64,
    /// Each flush with the time at which it began.
    flushes: BTreeMap<FlushId, (FlushOf, i64)>,
    trials: BTreeMap<TryId, CheckedRequest>,
    backlog: Arc<Backlog>,
    is_backlog_running: bool,
}

impl Tasks {
    pub fn new(backlog: Arc<Backlog>) -> Tasks {
        Tasks { next: 0, flushes: BTreeMap::new(), trials: BTreeMap::new(), backlog, is_backlog_running: false }
    }

    pub fn flushes(&self) -> impl Iterator<Item = &FlushOf> {
        self.flushes.values().map(|(of, _)| of)
    }

    /// Whether nothing is being written or waits to be.
    pub fn is_disk_idle(&self) -> bool {
        self.flushes.is_empty() && self.backlog.work().is_none()
    }
}

impl Node {
    pub(super) fn flush(&mut self, of: FlushOf, work: FlushWork, now: Now) {
        let id = FlushId(self.tasks.next);
        self.tasks.next += 1;
        self.tasks.flushes.insert(id, (of, now.mono_ms));
        self.effects.push(Effect::Flush { id, work });
    }

    pub(super) fn try_config(&mut self, request: CheckedRequest, trial: Trial, now: Now) -> Handled {
        if self.tasks.trials.len() >= TRIALS_MAX {
            let why = "too many changes of listeners or keys are under way".to_owned();
            return request.forward(Err(why), &mut self.forwarder, now);
        }
        let id = TryId(self.tasks.next);
        self.tasks.next += 1;
        self.tasks.trials.insert(id, request);
        self.effects.push(Effect::TryConfig { id, trial });
        Ok(Reply::Later)
    }

    pub fn tried_config(&mut self, id: TryId, result: Result<(), String>, now: Now) {
        let Some(request) = self.tasks.trials.remove(&id) else { return };
        let to = request.request.cx.reply;
        let handled = request.forward(result, &mut self.forwarder, now);
        self.finish(to, handled);
        self.settle_forwarder(now);
    }

    pub fn vouched(&mut self, conn: ConnId, verdict: Verdict, now: Now) {
        if let Some((to, response)) = self.gateway.vouched(conn, verdict, &world!(self, now), &mut self.effects) {
            self.reply(to, to.respond(&response));
        }
    }

    pub fn answered(&mut self, link: LinkId, answered: Answered, now: Now) {
        self.links.answered(link, answered, now, &mut self.effects);
    }

    pub fn presented(&mut self, link: LinkId, next: Result<Option<Vec<u8>>, String>, now: Now) {
        self.links.presented(link, next, now, &mut self.effects);
    }

    /// An fsync asked for by [`Effect::Flush`] has ended.
    pub fn flushed(&mut self, id: FlushId, result: io::Result<()>, now: Now) {
        let Some((of, began_ms)) = self.tasks.flushes.remove(&id) else { return };
        self.note_slow_disk(&of, began_ms, now);
        match of {
            FlushOf::Quorum(of) => self.quorum.flushed(of, result, now),
            FlushOf::Replicas(of) => self.replicas.flushed(of, result, &world!(self, now)),
            FlushOf::Backlog => self.on_backlog_done(result, now),
            FlushOf::Recording => self.recorder.written(&result, now),
        }
    }

    /// A read asked for by [`Effect::Read`] has ended.
    pub fn bytes_read(&mut self, id: ReadId, result: io::Result<Vec<u8>>, now: Now) {
        self.replicas.on_read(id, result, &world!(self, now));
    }

    /// Work asked for by [`Effect::MakeLogs`] has ended.
    pub fn logs_made(&mut self, made: Vec<(NewLog, Result<Log, StorageError>)>, now: Now) {
        self.replicas.logs_made(made, &world!(self, now));
    }

    /// Work asked for by [`Effect::MakeCredential`] has ended.
    pub fn credential_made(&mut self, work: CredentialWork, credential: Credential, now: Now) {
        let held = self.gateway.credential_made(work, credential, &world!(self, now));
        self.handle_held(held, now);
    }

    /// Work asked for by [`Effect::Clean`] has come to the end of a step.
    pub fn cleaned(&mut self, id: CleanId, work: Box<CleanWork>, result: io::Result<CleanStep>, now: Now) {
        self.replicas.cleaned(id, work, result, &world!(self, now));
    }

    /// Only one worker runs the backlog at a time, because its changes have an order.
    pub(super) fn poll_backlog(&mut self, now: Now) {
        if !self.tasks.is_backlog_running
            && let Some(work) = self.tasks.backlog.work()
        {
            self.tasks.is_backlog_running = true;
            self.flush(FlushOf::Backlog, work, now);
        }
    }

    fn on_backlog_done(&mut self, result: io::Result<()>, now: Now) {
        self.tasks.is_backlog_running = false;
        let Err(error) = result else { return };
        match error.downcast::<StorageError>() {
            Ok(error) => self.replicas.storage_failed(error, &world!(self, now)),
            Err(error) => self.fail(format!("log.dirs: {error}")),
        }
    }

    pub(super) fn poll_recorder(&mut self, now: Now) {
        for delay in self.gateway.take_delays() {
            self.record(delay, now);
        }
        if let Some(work) = self.recorder.poll_write(!self.keeps_replicas(), now) {
            self.flush(FlushOf::Recording, work, now);
        }
    }

    fn note_slow_disk(&mut self, of: &FlushOf, began_ms: i64, now: Now) {
        let Some(ms) = self.recorder.slowness(began_ms, now) else { return };
        let what = match of {
            FlushOf::Quorum(quorum::FlushOf::Log | quorum::FlushOf::Vote) => "the metadata log".to_owned(),
            FlushOf::Replicas(replicas::FlushOf::Partition { key, .. })
                if let Some(partition) = self.replicas.get(*key) =>
            {
                format!("{}-{}", partition.topic, key.1)
            }
            FlushOf::Replicas(replicas::FlushOf::Checkpoints(_)) => "small files".to_owned(),
            // The other flushes can take long on a healthy disk.
            _ => return,
        };
        self.record(EventKind::SlowDisk { what, ms }, now);
    }
}

//! The data path: what a network thread does with the node while other threads use it too.
//!
//! It handles produce and fetch requests, leaders' responses and finished writes, and ends each batch of them with a short turn. It
//! declines everything else, and the driver then calls the [`Node`] method of the same name in a pause. A driver with one thread
//! only calls those, and they come here for traffic.
//!
//! A step that meets something rare leaves it for the next pause. No further step begins until [`Node::begin_pause`] has handled that.

use locks::Guard;
use protocol::api::ApiKey;
use protocol::time::Now;
use storage::{OwnedPayload, Payload, WriteOutput};

use super::Node;
use super::outbound::Pending;
use crate::effect::{ConnId, Job, LinkId, Output, Owner, Work, WorkId, WriteId};
use crate::gateway::{Context, Head, Inspection, Reply, ReplyTo, Verdict};
use crate::handlers::produce::{Obstacle, Progress};
use crate::handlers::{DataPath, Handled, fetch, fetch_response, produce, produce_response};
use crate::replicas::{FetcherId, Outcome, PeerRequest, reuse};
use crate::thread_state::ThreadState;

/// The result of offering a request.
#[must_use]
pub enum Attempt {
    Taken,
    /// The driver must offer the same frame again, before any other, once [`Node::may_read`] allows it.
    Retry,
    /// The request is not ordinary traffic.
    NeedsPause(Inspection),
}

/// Work that a thread leaves for the next pause.
pub(super) enum Deferred {
    Reply(ReplyTo, Reply),
    Outcome(Outcome),
    Request(Box<BlockedRequest>),
}

/// An admitted request that has met an obstacle.
pub(super) struct BlockedRequest {
    pub cx: Context,
    pub frame: OwnedPayload,
    pub body_at: usize,
    /// A fetch has none.
    pub obstacle: Option<Obstacle>,
}

/// One network thread's access to the node.
pub struct NodeThread<'a> {
    node: &'a Node,
    state: Guard<'a, ThreadState>,
}

impl<'a> NodeThread<'a> {
    /// `has_company` is false in a pause.
    #[inline]
    pub(super) fn new(node: &'a Node, thread: usize, has_company: bool) -> Self {
        let mut state = node.threads[thread].0.lock();
        state.agenda.has_company = has_company;
        NodeThread { node, state }
    }

    #[inline]
    pub(super) fn path(&mut self) -> DataPath<'_> {
        DataPath { replicas: &self.node.replicas, gateway: &self.node.gateway, thread: &mut self.state }
    }

    #[inline]
    fn may_begin(&self) -> bool {
        self.node.replicas.is_published() && !self.node.has_failed && !self.node.needs_pause()
    }

    /// Offers a request. `frame` excludes the length prefix.
    pub fn frame(&mut self, conn: ConnId, frame: Payload<'_>, inspection: Inspection, now: Now) -> Attempt {
        let node = self.node;
        // The requests that arrived during a stall come before the turn that would notice it.
        let may_begin = Node::is_traffic(&frame) && self.may_begin() && !node.health.is_overdue(now);
        let Some(head) = may_begin.then(|| Head::parse(&frame).ok()).flatten() else {
            return Attempt::NeedsPause(inspection);
        };
        let body_at = head.body_at;
        let cx = match node.gateway.admit_traffic(conn, head, &frame, &world!(node, now)) {
            Verdict::Admitted(cx) => Context { inspection, ..cx },
            Verdict::Wait => return Attempt::Retry,
            Verdict::NeedsPause => return Attempt::NeedsPause(inspection),
        };
        node.schedule.on_traffic();
        let handled = self.handle(&cx, frame, body_at, None, now);
        self.reply(cx.reply, cx.reply.or_close(handled));
        // A quota may have muted the connection.
        if cx.client.is_some() {
            node.schedule.add_deadline(node.gateway.next_deadline());
        }
        Attempt::Taken
    }

    /// Runs the handler of a produce or fetch request.
    #[inline]
    pub(super) fn handle(
        &mut self,
        cx: &Context,
        frame: Payload<'_>,
        body_at: usize,
        progress: Option<Progress>,
        now: Now,
    ) -> Handled {
        let call = call!(self.node, cx, now);
        let result = match cx.reply.key {
            ApiKey::Produce => produce::handle(call, frame, body_at, progress, &mut self.path())?.map_err(Some),
            _ => fetch::handle(call, frame.get(body_at..).unwrap_or_default(), &mut self.path())?.ok_or(None),
        };
        self.carry_out_all(now);
        Ok(result.unwrap_or_else(|obstacle| {
            let cx = Context { is_resumed: true, ..cx.clone() };
            let request = BlockedRequest { cx, frame: OwnedPayload::of(frame), body_at, obstacle };
            self.node.deferred.push(Deferred::Request(Box::new(request)));
            Reply::Later
        }))
    }

    /// Offers a response to one of this node's requests, and returns whether it was taken.
    #[must_use]
    pub fn link_frame(&mut self, link: LinkId, frame: Payload<'_>, now: Now) -> bool {
        let node = self.node;
        if !self.may_begin() {
            return false;
        }
        let mut links = node.links.lock();
        if !matches!(links.awaited(link, &frame), Some(Pending::Fetch(_))) {
            return false;
        }
        let answered = links.frame(link, &frame, now, &mut self.state.effects);
        self.emit_effects();
        node.schedule.add_deadline(links.deadline_of(link, now));
        drop(links);
        node.schedule.on_traffic();
        if let Some(answered) = answered
            && let Pending::Fetch(id) = answered.pending
        {
            self.on_fetch_answer(id, answered.version, frame.slice(answered.body_at..frame.len()), now);
        }
        true
    }

    pub(super) fn on_fetch_answer(&mut self, id: FetcherId, version: i16, body: Payload<'_>, now: Now) {
        self.node.replicas.on_fetch_answer(id, version, body, &mut self.state.agenda, &world!(self.node, now));
        self.carry_out_all(now);
    }

    /// The caller holds the links, so that each link's requests leave in the order of their correlation ids.
    #[inline]
    fn emit_effects(&mut self) {
        if !self.state.effects.is_empty() {
            self.node.effects.extend(self.state.effects.drain(..));
        }
    }

    /// Offers the output of finished work, and returns it if it was not taken.
    #[must_use]
    pub fn done(&mut self, id: WorkId, output: Output, now: Now) -> Option<Output> {
        let is_ordinary = |output: &WriteOutput| {
            output.logs.iter().all(|(key, result)| key.topic_id != raft::METADATA_TOPIC_ID && result.is_ok())
        };
        match (id.0, output) {
            (Owner::Write(id), Output::Write(output)) if self.may_begin() && is_ordinary(&output) => {
                self.node.schedule.on_traffic();
                self.on_written(id, output, now);
                None
            }
            (_, output) => Some(output),
        }
    }

    pub(super) fn on_written(&mut self, id: WriteId, output: WriteOutput, now: Now) {
        let replicas = &self.node.replicas;
        let began_ms = replicas.on_write_done(id, output.space);
        if let Some(ms) = self.node.recorder.slowness(began_ms, now)
            && let Some((key, _)) = output.logs.first()
        {
            let topic = replicas.get(*key).map(|partition| format!("{}-{}", partition.topic, key.partition));
            let event = chronicle::EventKind::SlowDisk { what: topic.unwrap_or("the metadata log".to_owned()), ms };
            self.state.agenda.outcomes.push(Outcome::Event(event));
        }
        for (key, result) in output.logs {
            replicas.on_log_written(id.dir, key, result, &mut self.state.agenda, now);
        }
        self.carry_out_all(now);
    }

    /// Ends a batch of this thread's events. Returns false if the node needs [`Node::turn`], which also does this thread's work.
    #[must_use]
    pub fn turn(&mut self, now: Now) -> bool {
        let node = self.node;
        let is_calm = self.may_begin()
            && node.replicas.is_steady()
            && !node.holds.depends_on_traffic()
            && !node.coordinators.has_outcomes();
        // The thread does its own work before a routine full turn, which would otherwise do it while the others wait.
        let is_due = node.schedule.is_full_turn_due(now);
        let is_routine = || self.state.agenda.has_company && !node.schedule.is_component_due(now);
        if !is_calm || (is_due && !is_routine()) {
            return false;
        }
        let mut has_work = self.state.agenda.has_work() || node.replicas.fetch_deadline() <= now.mono_ms;
        while has_work && !node.needs_pause() {
            node.schedule.on_traffic();
            node.schedule.add_deadline(node.replicas.settle(&mut self.state.agenda, &world!(node, now)));
            self.carry_out_all(now);
            has_work = self.state.agenda.has_work();
        }
        // A follower's side files, such as its epochs, wait in the backlog.
        if is_due || node.needs_pause() || node.tasks.is_backlog_waiting() {
            return false;
        }
        node.schedule.add_deadline(node.replicas.traffic_deadline().min(node.gateway.events_deadline(now)));
        while let Some((id, work)) = node.next_write(now) {
            node.effects.push(id.0.run(Work::Job(Job::Write(work))));
        }
        true
    }

    #[inline]
    pub(super) fn carry_out_all(&mut self, now: Now) {
        while !self.state.agenda.outcomes.is_empty() {
            let mut outcomes = std::mem::take(&mut self.state.agenda.outcomes);
            outcomes.drain(..).for_each(|outcome| self.carry_out(outcome, now));
            reuse(&mut self.state.agenda.outcomes, outcomes);
        }
    }

    /// Carries out an outcome of traffic, and defers any other.
    pub(super) fn carry_out(&mut self, outcome: Outcome, now: Now) {
        let (node, world) = (self.node, &world!(self.node, now));
        match outcome {
            Outcome::ProduceDone(wait) => {
                self.state.agenda.latency.add(now.mono_ms - wait.appended_ms);
                self.reply(wait.reply, produce_response::respond(wait, world, &node.gateway));
            }
            Outcome::Fetch(fetch) => {
                let (to, has_quota) = (fetch.wait.reply, fetch.wait.client.is_some());
                let reply = fetch_response::respond(fetch, world, &mut self.path());
                self.reply(to, reply);
                if has_quota {
                    node.schedule.add_deadline(node.gateway.next_deadline());
                }
            }
            Outcome::Send(PeerRequest::Fetch { fetcher, peer, request }) => {
                let pending = (Pending::Fetch(fetcher), node.config.replica_socket_timeout_ms);
                let mut links = node.links.lock();
                let due_ms = links.request(&peer, request, pending, now, &mut self.state.effects);
                node.schedule.add_deadline(due_ms);
                self.emit_effects();
            }
            Outcome::BytesReplicated { topic, bytes } => self.state.traffic.count_replicated(topic, &node.image, bytes),
            Outcome::PartitionAdvanced(key) if !node.coordinators.watches(key) && !node.shares.watches(key) => {}
            outcome => node.deferred.push(Deferred::Outcome(outcome)),
        }
    }

    #[inline]
    fn reply(&self, to: ReplyTo, reply: Reply) {
        if let Some(reply) = self.node.gateway.try_send(to, reply, &self.node.effects) {
            self.node.deferred.push(Deferred::Reply(to, reply));
        }
    }
}

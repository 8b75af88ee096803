//! Carries out the components' outcomes: replies, requests to other nodes, and notifications for other components.

use chronicle::EventKind;
use protocol::messages::FetchResponse;
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId};

use super::Node;
use super::outbound::{ControllerRequest, Pending};
use super::thread::Deferred;
use super::work::Task;
use crate::authorization::Requester;
use crate::controller::{self, Liveness};
use crate::coordinators::{self};
use crate::effect::{Job, Work};
use crate::handlers::produce::Progress;
use crate::handlers::{digest, disasters, quarantine};
use crate::links::{Contact, Outgoing, Purpose};
use crate::pattern_queue::PatternQuery;
use crate::registration::lifecycle::Due;
use crate::replicas::{self, PeerRequest, Reader, replica_fetch};
use crate::{forwarding, mirrors, peers, quorum, registration};

/// A request that checks whether another node is alive closes its link after this time, so the next one tries a new connection.
const PEER_TIMEOUT_MS: i64 = 5_000;
/// A mirror tries another broker of its source after this time.
const SOURCE_TIMEOUT_MS: i64 = 10_000;

impl Node {
    /// Runs the broker's due registration and replica work, and returns whether there was any.
    pub(super) fn drive_broker(&mut self, now: Now) -> bool {
        let mut busy = self.drive_registration(now);
        busy |= self.replicas.drive(&mut self.threads[0].0.get_mut().agenda, &world!(self, now));
        self.settle_outcomes(now) | busy
    }

    /// Returns whether there was any work.
    pub(super) fn settle_outcomes(&mut self, now: Now) -> bool {
        let mut any = false;
        loop {
            any |= self.needs_pause();
            self.catch_up(now);
            let Some(mut outcomes) = self.replicas.take_outcomes() else { return any };
            any = true;
            for outcome in outcomes.drain(..) {
                self.settle_outcome(outcome, now);
            }
            self.replicas.reuse_outcomes(outcomes);
        }
    }

    /// Does what the data path has left for a pause.
    #[inline]
    pub(super) fn catch_up(&mut self, now: Now) {
        while self.needs_pause() {
            self.handle_deferred(now);
        }
    }

    #[inline(never)]
    fn handle_deferred(&mut self, now: Now) {
        self.schedule.require_full_turn();
        self.replicas.handle_notices(&world!(self, now));
        for deferred in self.deferred.take() {
            match deferred {
                Deferred::Reply(to, reply) => self.reply(to, reply),
                Deferred::Outcome(outcome) => self.settle_outcome(outcome, now),
                Deferred::Request(request) => self.unblock(*request, now),
            }
        }
    }

    fn settle_outcome(&mut self, outcome: replicas::Outcome, now: Now) {
        match outcome {
            replicas::Outcome::Run(task, job) => self.run(Task::Replicas(task), Work::Job(job), now),
            replicas::Outcome::Fail(message) => self.fail(message),
            replicas::Outcome::ProduceDone(_)
            | replicas::Outcome::Fetch(_)
            | replicas::Outcome::BytesReplicated { .. } => self.first_thread().carry_out(outcome, now),
            replicas::Outcome::MarkersDone(wait) => self.reply(wait.reply, wait.reply.respond(&wait.response)),
            replicas::Outcome::DeleteRecordsDone(wait) => self.reply(wait.reply, wait.reply.respond(&wait.response)),
            replicas::Outcome::FetchRefused(wait, code) => {
                let (error_code, session_id) = (code.into(), wait.source.session_id());
                self.reply(
                    wait.reply,
                    wait.reply.respond(&FetchResponse { error_code, session_id, ..Default::default() }),
                );
            }
            replicas::Outcome::Read(reader, results) => match reader {
                Reader::Offsets { cx, body } => self.resume_list_offsets(&cx, &body, results, now),
                Reader::Shard(key) => self.coordinators.on_read(key, results),
                Reader::SharePartition(id) => self.shares.on_read(id, results, &world!(self, now)),
                Reader::Mirror(key) => self.mirrors.on_batch_read(key, results, &self.replicas, &world!(self, now)),
            },
            replicas::Outcome::SourceHalted(key, halt) => {
                self.mirrors.on_halt(key, halt, &mut self.replicas, &world!(self, now))
            }
            replicas::Outcome::RemoteRepair(id, fetch) => self.remote_logs.begin_repair(id, fetch, &world!(self, now)),
            replicas::Outcome::RemoteRead(read) => {
                self.remote_logs.begin_read(read, &mut self.replicas, &world!(self, now))
            }
            replicas::Outcome::MovedToRemote(key) => {
                self.remote_logs.begin_restore(key, &self.replicas, &world!(self, now))
            }
            replicas::Outcome::LogStartHeld(key) => self.remote_logs.on_log_start_held(key),
            replicas::Outcome::QuarantineRead(to, result) => self.reply(to, quarantine::on_read(to, result)),
            replicas::Outcome::Strays(to, result) => self.reply(to, disasters::on_strays_listed(to, result)),
            replicas::Outcome::Respond(to, reply) => self.reply(to, reply),
            replicas::Outcome::RecordsRestored { key, is_rebuilt } => self.coordinators.on_restored(key, is_rebuilt),
            replicas::Outcome::Digest(to, result) => self.reply(to, digest::respond(to, &result)),
            replicas::Outcome::FetchDenied(peer) => {
                self.peers.on_contact(&peer, Contact::Unauthorized, self.quorum.raft(), &world!(self, now));
            }
            replicas::Outcome::RoleChanged { topic, partition } => {
                self.coordinators.on_role_changed(&topic, partition, &world!(self, now));
            }
            replicas::Outcome::UnreadyLeaders(brokers) => self.peers.set_unready_leaders(brokers),
            replicas::Outcome::PartitionAdvanced(key) => {
                self.coordinators.on_moved(key);
                self.shares.on_partition_changed(key);
            }
            replicas::Outcome::DirectoryFailed(id) => {
                self.registration.broker_mut().into_iter().for_each(|broker| broker.directory_failed(id));
            }
            replicas::Outcome::WantsFence(is_wanted) => {
                self.registration.broker_mut().into_iter().for_each(|broker| broker.want_fence(is_wanted));
            }
            replicas::Outcome::ReportChanged => {
                self.registration.broker_mut().into_iter().for_each(|broker| broker.on_report_changed());
            }
            replicas::Outcome::Send(ask) => self.ask_for_replicas(ask, now),
            replicas::Outcome::Event(what) => self.record(what, now),
            replicas::Outcome::ConsumerOvertaken { conn, key, offset, log_start } => {
                self.record_overtaken(conn, key, offset..log_start, now)
            }
        }
    }

    fn ask_for_replicas(&mut self, ask: PeerRequest, now: Now) {
        let timeout_ms = self.config.replica_socket_timeout_ms;
        let effects = self.effects.get_mut();
        match ask {
            PeerRequest::Fetch { fetcher, peer, request } => {
                let pending = (Pending::Fetch(fetcher), timeout_ms);
                self.links.get_mut().request(&peer, request, pending, now, effects);
            }
            PeerRequest::WakeUpFetch { peer, request } => {
                let pending = (Pending::Ignored, timeout_ms);
                self.links.get_mut().request(&peer, request, pending, now, effects);
            }
            PeerRequest::Probe { probe, peer, request } => {
                let pending = (Pending::Probe(probe), replicas::LEADER_CHECK_MS);
                self.links.get_mut().request(&peer, replica_fetch(request, &self.image), pending, now, effects);
            }
            PeerRequest::RepairFetch { id, peer, request } => {
                let pending = (Pending::RepairFetch(id), replicas::REPAIR_FETCH_TIMEOUT_MS);
                self.links.get_mut().request(&peer, replica_fetch(request, &self.image), pending, now, effects);
            }
            PeerRequest::Digest { broker, request } => {
                self.ask_broker(
                    broker,
                    Purpose::Comparison,
                    Outgoing::new(request),
                    (Pending::Digest, timeout_ms),
                    now,
                );
            }
            PeerRequest::ListOffsets { query, peer, request } => {
                let pending = (Pending::Offsets(query), timeout_ms);
                self.links.get_mut().request(&peer, Outgoing::within((4, 7), request), pending, now, effects);
            }
            PeerRequest::AlterPartition(asked, request) => {
                self.send_to_controller(ControllerRequest::AlterPartition(asked), Outgoing::new(request), now);
            }
            PeerRequest::AssignReplicasToDirs(asked, request) => {
                self.send_to_controller(ControllerRequest::AssignDirectories(asked), Outgoing::new(request), now);
            }
        }
    }

    /// Returns true, because a step may have changed a log or a fetcher.
    pub(super) fn drive_mirrors(&mut self, now: Now) -> bool {
        use mirrors::{Outcome, Target};
        for outcome in self.mirrors.drive(self.registration.cluster_id(), &mut self.replicas, &world!(self, now)) {
            match outcome {
                Outcome::Ask(Target::Source(peer), request, slot) => {
                    let pending = (Pending::Mirrors(slot), SOURCE_TIMEOUT_MS);
                    self.links.get_mut().request(&peer, request, pending, now, self.effects.get_mut());
                }
                Outcome::Ask(Target::Broker(id), request, slot) => {
                    self.ask_broker(id, Purpose::Mirrors, request, (Pending::Mirrors(slot), PEER_TIMEOUT_MS), now)
                }
                Outcome::Ask(Target::Controller, request, slot) => {
                    self.send_to_controller(ControllerRequest::Mirrors(slot), request, now)
                }
                Outcome::CloseLinks(name) => {
                    self.links.get_mut().close_if(|peer| peer.listener == name, self.effects.get_mut())
                }
                Outcome::KeyAdded => self.follow_settings(),
                Outcome::CreateOffsetsTopic => {
                    self.topic_creation.request(vec![coordinator::OFFSETS_TOPIC.to_owned()], &self.config);
                    self.send_topic_creations(now);
                }
            }
        }
        self.settle_outcomes(now);
        true
    }

    /// Returns whether there was any work.
    pub(super) fn drive_coordinators(&mut self, now: Now) -> bool {
        let busy = self.coordinators.drive(&mut self.replicas, &world!(self, now));
        self.settle_coordinators(now) | busy
    }

    /// Returns whether there was any work.
    pub(super) fn settle_coordinators(&mut self, now: Now) -> bool {
        use coordinators::Outcome;
        let outcomes = self.coordinators.take_outcomes();
        if outcomes.is_empty() {
            return false;
        }
        for outcome in outcomes {
            match outcome {
                Outcome::Respond(to, frame) => self.reply(to, to.encoded(frame)),
                Outcome::Refuse(to, body, code) => self.finish(to, to.refuse_raw(&body, code, None)),
                Outcome::AskBroker { broker, op, request } => self.send_to_broker(broker, op, request, now),
                Outcome::AllocateProducerIds(request) => {
                    self.send_to_controller(ControllerRequest::AllocateProducerIds, Outgoing::new(request), now);
                }
                Outcome::CreateInternalTopic(name) => {
                    self.topic_creation.request(vec![name.to_owned()], &self.config);
                    self.send_topic_creations(now);
                }
                Outcome::ShareStateRead { id, result } => self.shares.on_state_read(id, result, &world!(self, now)),
                Outcome::ShareStateWritten { id, result } => {
                    self.shares.on_state_written(id, result, &world!(self, now))
                }
                Outcome::Event(what) => self.record(what, now),
                Outcome::MatchRegex(query, requester) => {
                    let client = requester.as_ref().map(Requester::client_key).unwrap_or_default();
                    self.match_on_worker(client, PatternQuery::Subscription(query, requester), now)
                }
                Outcome::ProduceVerified(conn, verified) => {
                    let Some(request) = self.holds.take(conn) else { continue };
                    let progress = Progress { verified, ..Default::default() };
                    self.resume_produce(&request.cx, (&request.frame).into(), request.body_at, progress, now);
                }
                Outcome::OffsetsVerified(conn, verified) => {
                    let Some(request) = self.holds.take(conn) else { continue };
                    self.resume_txn_offset_commit(&request.cx, request.body(), verified, now);
                }
            }
        }
        true
    }

    /// Returns whether the controller had anything to do.
    pub(super) fn drive_controller(&mut self, now: Now) -> bool {
        if !self.controller.is_active() {
            return false;
        }
        let (world, liveness) = (world!(self, now), Liveness { peers: &self.peers, gateway: &self.gateway });
        let busy = self.controller.drive(&mut self.quorum, liveness, &world);
        self.settle_controller(now);
        busy
    }

    /// Runs after a connection from or to the broker has closed.
    pub(super) fn fence_if_dead(&mut self, broker: NodeId, now: Now) {
        let (world, liveness) = (world!(self, now), Liveness { peers: &self.peers, gateway: &self.gateway });
        self.controller.fence_if_dead(broker, &mut self.quorum, liveness, &world);
        self.settle_controller(now);
    }

    pub(super) fn settle_controller(&mut self, now: Now) {
        use controller::Outcome;
        if !self.controller.has_outcomes() {
            return;
        }
        for outcome in self.controller.take_outcomes() {
            match outcome {
                Outcome::Reply(to, reply) => self.reply(to, reply),
                Outcome::Event(what) => self.record(what, now),
                Outcome::BrokerConnected { to, broker } => {
                    self.peers.monitors_mut().on_request_from(broker, now);
                    self.gateway.note_broker(to, broker);
                }
                Outcome::Deactivated => self.loopback.fail_controller_requests(),
                Outcome::Fail(message) => self.fail(message),
            }
        }
    }

    pub(super) fn drive_forwarder(&mut self, now: Now) -> bool {
        if self.forwarder.is_idle() {
            return false;
        }
        self.forwarder.poll(&world!(self, now));
        let busy = self.forwarder.has_outcomes();
        self.settle_forwarder(now);
        busy
    }

    pub(super) fn settle_forwarder(&mut self, now: Now) {
        while let outcomes = self.forwarder.take_outcomes()
            && !outcomes.is_empty()
        {
            for outcome in outcomes {
                match outcome {
                    forwarding::Outcome::Send(forward) => self.send_forward(forward, now),
                    forwarding::Outcome::Reply { to, reply, throttle_ms } => {
                        if let Some(conn) = to.to.conn() {
                            self.gateway.mute(conn, i64::from(throttle_ms), now);
                        }
                        self.reply(to, reply);
                    }
                }
            }
        }
    }

    fn on_quorum_leader(&mut self, leader: Option<NodeId>, epoch: LeaderEpoch, is_me: bool, now: Now) {
        tracing::info!(node = self.config.node_id.0, leader = leader.map(|id| id.0), epoch = epoch.0, "quorum leader");
        if !is_me || self.controller.epoch() != Some(epoch) {
            self.controller.deactivate();
        }
        if is_me && !self.controller.is_active() {
            let (world, liveness) = (world!(self, now), Liveness { peers: &self.peers, gateway: &self.gateway });
            self.controller.activate((epoch, self.rng.u64(..)), &self.config, &mut self.quorum, liveness, &world);
        }
        self.settle_controller(now);
        // The previous leader may be frozen, and with it every request that waits for its response.
        self.links.get_mut().close_all(Purpose::Control, self.effects.get_mut());
        self.links.get_mut().close_all(Purpose::Forwarding, self.effects.get_mut());
        self.links.get_mut().close_all(Purpose::Access, self.effects.get_mut());
        // This broker's session with a new controller starts now.
        self.registration.hurry();
    }

    /// Returns whether there was any work.
    pub(super) fn drive_quorum(&mut self, now: Now) -> bool {
        let mut any = false;
        loop {
            let outcomes = self.quorum.take_outcomes(now);
            if outcomes.is_empty() {
                return any;
            }
            any = true;
            for outcome in outcomes {
                self.settle_quorum(outcome, now);
            }
        }
    }

    fn settle_quorum(&mut self, outcome: quorum::Outcome, now: Now) {
        use quorum::Outcome;
        match outcome {
            Outcome::Respond(to, frame) => self.reply(to, to.encoded(frame)),
            Outcome::Send { peer, request, token, timeout_ms } => {
                let pending = Pending::Quorum { token, key: request.key };
                self.links.get_mut().request(&peer, request, (pending, timeout_ms), now, self.effects.get_mut());
            }
            Outcome::GiveUp(peer) => self.links.get_mut().give_up(&peer, self.effects.get_mut()),
            Outcome::PeerRejected(peer, contact) => {
                self.peers.on_contact(&peer, contact, self.quorum.raft(), &world!(self, now));
            }
            Outcome::Flush(of, work) => self.flush(Task::Quorum(of), work, now),
            Outcome::Scrub(check) => self.run(Task::MetadataScrub, Work::Job(Job::ScrubMetadata(check)), now),
            Outcome::Committed => self.on_committed(now),
            Outcome::LeaderChanged { leader, epoch, is_me } => {
                self.replay_if_due(now);
                self.record(EventKind::QuorumLeader { leader: leader.unwrap_or(NodeId::NONE).0, epoch: epoch.0 }, now);
                self.on_quorum_leader(leader, epoch, is_me, now);
            }
            Outcome::LeaderLost { leader, epoch, is_refused } => {
                self.record(EventKind::QuorumLeaderLost { leader: leader.0, epoch: epoch.0, is_refused }, now);
            }
            Outcome::Event(quorum::Note { what, offset, at_ms }) => {
                self.health.on_committed(&what, offset, &self.image);
                self.recorder.committed(what, offset, at_ms);
            }
            Outcome::ShutDown => self.on_quorum_shut_down(),
            Outcome::Fail(message) => self.fail(message),
        }
    }

    /// Returns whether there was any work.
    pub(super) fn drive_peers(&mut self, now: Now) -> bool {
        self.peers.tick(&world!(self, now));
        let outcomes = self.peers.take_outcomes();
        let any = !outcomes.is_empty();
        for outcome in outcomes {
            match outcome {
                peers::Outcome::Ask(peer, request, question) => {
                    let pending = (Pending::Peer(question), PEER_TIMEOUT_MS);
                    self.links.get_mut().request(&peer, request, pending, now, self.effects.get_mut());
                }
                peers::Outcome::Refused(node) => self.fence_if_dead(node, now),
                peers::Outcome::LostLeaderships(lost) => self.health.on_lost_leaderships(lost, now),
                peers::Outcome::Event(what) => self.record(what, now),
            }
        }
        // This is the last step of a round, so the holds see the changes of all components.
        self.poll_holds(now) | any
    }

    /// Returns whether there was any work.
    fn drive_registration(&mut self, now: Now) -> bool {
        self.registration.poll_controller(&world!(self, now));
        let due = self.registration.broker_mut().and_then(|broker| broker.poll(now));
        if due == Some(Due::Register) {
            self.follow_settings();
        }
        if let Some(due) = due {
            self.registration.ask_as_broker(due, &self.replicas, &self.health, &world!(self, now));
        }
        let outcomes = self.registration.take_outcomes();
        if outcomes.is_empty() {
            return false;
        }
        for outcome in outcomes {
            match outcome {
                registration::Outcome::Send(kind, request) => {
                    self.send_to_controller(ControllerRequest::Registration(kind), request, now)
                }
                registration::Outcome::Registered => self.on_image_changed(now),
                registration::Outcome::Evacuations(all) => self.health.on_evacuations(all, &world!(self, now)),
                registration::Outcome::Fail(message) => self.fail(message),
            }
        }
        true
    }
}

//! What the rooms want done is done here: answers, requests to others, news for the rest of the node.

use chronicle::What;
use protocol::messages::FetchResponse;
use protocol::time::Now;

use crate::control::ControlOp;
use crate::coordinators::{self, CoordinatorOp};
use crate::links::{Contact, Failure, Outgoing, Peer, Purpose};
use crate::node::{FlushOf, Node, Pending};
use crate::peers;
use crate::quorum;
use crate::registration;
use crate::registration::lifecycle::Due;
use crate::replicas::{self, Ask, Reader};
use crate::world::world;

/// For answers that say whether another node is there.
const PEER_TIMEOUT_MS: i64 = 5_000;

impl Node {
    /// Everything that this broker has due towards the cluster and its replicas; whether there was anything.
    pub(crate) fn drive_broker(&mut self, now: Now) -> bool {
        let mut busy = self.drive_registration(now);
        busy |= self.replicas.drive(&world!(self, now));
        busy |= self.poll_produce_holds(now);
        self.settle_outcomes(now) | busy
    }

    /// Whether there was anything.
    pub(crate) fn settle_outcomes(&mut self, now: Now) -> bool {
        let mut any = false;
        loop {
            let outcomes = self.replicas.take_outcomes();
            if outcomes.is_empty() {
                return any;
            }
            any = true;
            for outcome in outcomes {
                self.settle_outcome(outcome, now);
            }
        }
    }

    fn settle_outcome(&mut self, outcome: replicas::Outcome, now: Now) {
        match outcome {
            replicas::Outcome::Effect(effect) => self.effects.push(effect),
            replicas::Outcome::Flush(of, work) => self.flush(FlushOf::Replicas(of), work, now),
            replicas::Outcome::Fail(message) => self.fail(message),
            replicas::Outcome::Produced(wait) => self.respond_produce(wait.reply, wait.listener, wait.response),
            replicas::Outcome::Marked(wait) => self.respond(wait.reply, &wait.response),
            replicas::Outcome::Deleted(wait) => self.respond(wait.reply, &wait.response),
            replicas::Outcome::Fetch(wait) => self.answer_fetch(&wait, now),
            replicas::Outcome::FetchRefused(wait, code) => {
                let (error_code, session_id) = (code.into(), wait.session_id());
                self.respond(wait.reply, &FetchResponse { error_code, session_id, ..Default::default() });
            }
            replicas::Outcome::Read(reader) => self.go_on(reader),
            replicas::Outcome::QuarantineRead(reply, result) => self.on_quarantine_read(reply, result),
            replicas::Outcome::Denied(peer) => {
                self.peers.on_contact(&peer, Contact::Unauthorized, self.quorum.raft(), &world!(self, now));
            }
            replicas::Outcome::RoleChanged { topic, partition } => {
                self.coordinators.on_role_changed(&topic, partition);
            }
            replicas::Outcome::UnreadyLeaders(brokers) => self.peers.set_unready_leaders(brokers),
            replicas::Outcome::Moved(key) => self.coordinators.on_moved(key),
            replicas::Outcome::Received { topic, bytes } => self.gateway.count_replicated(topic, &self.image, bytes),
            replicas::Outcome::DirectoryFailed(id) => {
                self.registration.broker_mut().into_iter().for_each(|broker| broker.directory_failed(id));
            }
            replicas::Outcome::WantsFence(is_wanted) => {
                self.registration.broker_mut().into_iter().for_each(|broker| broker.want_fence(is_wanted));
            }
            replicas::Outcome::Ask(ask) => self.ask_for_replicas(ask, now),
            replicas::Outcome::Noted(what) => self.tell(what, now),
        }
    }

    fn ask_for_replicas(&mut self, ask: Ask, now: Now) {
        // Topic ids, and the broker epoch beside the replica id: what every broker with KRaft understands.
        let versions = (15, self.image.metadata_version().replica_fetch().max(15));
        let timeout_ms = self.config.replica_socket_timeout_ms;
        let effects = &mut self.effects;
        match ask {
            Ask::Fetches { leader, peer, request } => {
                let pending = (Pending::Fetch { leader }, timeout_ms);
                self.links.request(&peer, Outgoing::within(versions, request), pending, now, effects);
            }
            Ask::CallsForAnswer { peer, request } => {
                let pending = (Pending::Nothing, timeout_ms);
                self.links.request(&peer, Outgoing::within(versions, request), pending, now, effects);
            }
            Ask::Probes { probe, peer, request } => {
                let pending = (Pending::Probe(probe), replicas::LEADER_CHECK_MS);
                self.links.request(&peer, Outgoing::within(versions, request), pending, now, effects);
            }
            Ask::AsksOffset { leader, key, asks_latest, peer, request } => {
                let pending = (Pending::Offsets { leader, key, asks_latest }, timeout_ms);
                self.links.request(&peer, Outgoing::within((4, 7), request), pending, now, effects);
            }
            Ask::AltersPartitions(asked, request) => {
                self.ask_controller(ControlOp::AlterPartition(asked), Outgoing::new(request), now);
            }
            Ask::AssignsDirectories(asked, request) => {
                self.ask_controller(ControlOp::AssignDirectories(asked), Outgoing::new(request), now);
            }
        }
    }

    /// What was needed is in memory.
    fn go_on(&mut self, reader: Reader) {
        match reader {
            Reader::Offsets { cx, body, step } => {
                // It was decoded before.
                let _ = self.list_offsets(&cx, &body, step);
            }
            Reader::Shard(key) => self.coordinators.on_warm(key),
        }
    }

    /// Whether there was anything.
    pub(crate) fn drive_coordinators(&mut self, now: Now) -> bool {
        let busy = self.coordinators.drive(&mut self.replicas, &world!(self, now));
        let timely = self.coordinators.take_timely(&world!(self, now));
        self.handle_held(timely, now) | self.settle_coordinators(now) | busy
    }

    /// Whether there was anything.
    pub(crate) fn settle_coordinators(&mut self, now: Now) -> bool {
        use coordinators::Outcome;
        let outcomes = self.coordinators.take_outcomes();
        let any = !outcomes.is_empty();
        for outcome in outcomes {
            match outcome {
                Outcome::Respond(reply, answer) => self.deliver_encoded(reply, answer),
                Outcome::Refuse(reply, body, code) => {
                    if let Err(error) = self.refuse_any(reply, &body, code, None) {
                        unreachable!("the request was read before: {error}");
                    }
                }
                Outcome::AskBroker { broker, op, request } => self.ask_broker(broker, op, request, now),
                Outcome::AllocateProducerIds(request) => {
                    self.ask_controller(ControlOp::AllocateProducerIds, Outgoing::new(request), now);
                }
                Outcome::Noted(what) => self.tell(what, now),
                Outcome::Produce(held) => self.resume_produce(held, now),
                Outcome::CommitOffsets { cx, body, verified } => {
                    self.resume_txn_offset_commit(&cx, &body, verified, now);
                }
            }
        }
        any
    }

    fn ask_broker(&mut self, broker: i32, op: CoordinatorOp, request: Outgoing, now: Now) {
        if broker == self.config.node_id {
            return self.ask_itself(Pending::Coordinators(op), request, now);
        }
        let registration = self.image.brokers.get(&broker);
        let Some(endpoint) = registration.and_then(|b| b.endpoint(&self.config.inter_broker_listener_name)) else {
            return self.coordinators.on_failure(op, Failure::Disconnected, &world!(self, now));
        };
        let (listener, host) = (endpoint.name.clone(), endpoint.host.clone());
        let peer = Peer { purpose: Purpose::Transactions, listener, host, port: endpoint.port };
        let pending = (Pending::Coordinators(op), self.config.request_timeout_ms);
        self.links.request(&peer, request, pending, now, &mut self.effects);
    }

    /// Whether there was anything.
    pub(crate) fn drive_quorum(&mut self, now: Now) -> bool {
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
            Outcome::Respond(reply, answer) => self.deliver_encoded(reply, answer),
            Outcome::Ask { peer, request, token, timeout_ms } => {
                let pending = Pending::Quorum { token, key: request.key };
                self.links.request(&peer, request, (pending, timeout_ms), now, &mut self.effects);
            }
            Outcome::GiveUp(peer) => self.links.give_up(&peer, &mut self.effects),
            Outcome::Useless(peer, contact) => {
                self.peers.on_contact(&peer, contact, self.quorum.raft(), &world!(self, now));
            }
            Outcome::Flush(of, work) => self.flush(FlushOf::Quorum(of), work, now),
            Outcome::Committed => match self.quorum.replay(&mut self.image, &mut self.delta) {
                Ok(()) => self.on_image_changed(now),
                Err(why) => self.fail(why),
            },
            Outcome::LeaderChanged { leader, epoch, is_me } => {
                self.tell(What::QuorumLeader { leader: leader.unwrap_or(-1), epoch }, now);
                self.on_quorum_leader(leader, epoch, is_me, now);
            }
            Outcome::LeaderLost { leader, epoch, is_refused } => {
                self.tell(What::QuorumLeaderLost { leader, epoch, is_refused }, now);
            }
            Outcome::Noted(quorum::Note { what, offset, at_ms }) => self.recorder.committed(what, offset, at_ms),
            Outcome::ShutDown => self.on_quorum_shut_down(),
            Outcome::Fail(message) => self.fail(message),
        }
    }

    /// Whether there was anything.
    pub(crate) fn drive_peers(&mut self, now: Now) -> bool {
        self.peers.tick(now);
        let outcomes = self.peers.take_outcomes();
        let any = !outcomes.is_empty();
        for outcome in outcomes {
            match outcome {
                peers::Outcome::Ask(peer, request, question) => {
                    let pending = (Pending::Peer(question), PEER_TIMEOUT_MS);
                    self.links.request(&peer, request, pending, now, &mut self.effects);
                }
                peers::Outcome::Refused(node) => self.judge_broker(node, now),
                peers::Outcome::Noted(what) => self.tell(what, now),
            }
        }
        let settled = self.peers.settle_doubts(&world!(self, now));
        self.handle_held(settled, now) | any
    }

    /// Whether there was anything.
    fn drive_registration(&mut self, now: Now) -> bool {
        self.registration.poll_controller(&world!(self, now));
        let due = self.registration.broker_mut().and_then(|broker| broker.poll(now));
        if due == Some(Due::Register) {
            self.follow_settings();
        }
        if let Some(due) = due {
            self.registration.ask_as_broker(due, &self.replicas, &world!(self, now));
        }
        let outcomes = self.registration.take_outcomes();
        let any = !outcomes.is_empty();
        for outcome in outcomes {
            match outcome {
                registration::Outcome::Ask(op, request) => self.ask_controller(op, request, now),
                registration::Outcome::Registered => self.on_image_changed(now),
                registration::Outcome::Fail(message) => self.fail(message),
            }
        }
        any
    }
}

//! The way to the active controller, which may be this node: requests of the broker itself, and requests that clients
//! sent to a broker but that only the controller can carry out (KIP-590).

use std::collections::VecDeque;

use protocol::api::ApiKey;
use protocol::codec::{Decode, decode_all};
use protocol::error::ErrorCode;
use protocol::header::decode_request_header;
use protocol::messages::{EnvelopeRequest, EnvelopeResponse};
use protocol::refusal::{self, Refusal, RefusalParams};
use protocol::time::Now;
use protocol::wire::{DecodeError, Reader, Uuid};
use replication::PartitionKey;

use crate::api::Handled;
use crate::applied_offset::{self, UnappliedAnswer};
use crate::effect::Frame;
use crate::gateway::{Client, Context, ReplyTo};
use crate::handlers::SettledConfigs;
use crate::in_force;
use crate::links::{Failure, Outgoing, Peer, Purpose};
use crate::node::{Node, Pending};
use crate::world::world;

/// Client requests waiting for a controller to be elected; beyond it they are refused at once.
const FORWARDS_WAITING_MAX: usize = 10_000;
/// How long a client's request waits for a controller; clients give up after `request.timeout.ms`, 30 s by default.
const FORWARD_TIMEOUT_MS: i64 = 30_000;
/// Shorter heartbeat intervals do not make a busy controller faster.
const HEARTBEAT_TIMEOUT_MIN_MS: i64 = 1_000;
/// Between attempts while the controller is not known or says that it is none.
const RETRY_MS: i64 = 20;

/// What one request to the controller is for, and so what its answer (or the lack of one) means.
pub(crate) enum ControlOp {
    Register,
    Heartbeat,
    RegisterController,
    /// The partitions whose ISR the request changes, each with its partition epoch.
    AlterPartition(Vec<(PartitionKey, i32)>),
    AllocateProducerIds,
    /// Topics that a metadata request asked to create.
    AutoCreate(Vec<String>),
    /// Replicas, each with its directory.
    AssignDirectories(Vec<(PartitionKey, Uuid)>),
    /// For those who want to know whether this node may be stopped.
    DescribeQuorum,
    Forward(Box<Forward>),
}

/// A client's request on its way to the controller.
pub(crate) struct Forward {
    reply: ReplyTo,
    /// Header and body as the client sent them.
    request: Vec<u8>,
    /// What this broker has refused of it, and the controller does not hear of.
    refused: SettledConfigs,
    client: Client,
    deadline_ms: i64,
    not_before_ms: i64,
}

#[derive(Default)]
pub(crate) struct ControlChannel {
    /// Forwards that found no controller, or one that had just lost its office.
    waiting: VecDeque<Box<Forward>>,
    pub unapplied: Vec<UnappliedAnswer>,
}

impl ControlChannel {
    pub fn next_deadline(&self) -> i64 {
        let forwards = self.waiting.iter().map(|f| f.not_before_ms.min(f.deadline_ms));
        forwards.chain(self.unapplied.iter().map(|answer| answer.until_ms)).min().unwrap_or(i64::MAX)
    }
}

impl Node {
    /// Asks the active controller. The end comes back through `on_control_answer` or `on_control_failure`, perhaps at
    /// once.
    pub(crate) fn ask_controller(&mut self, op: ControlOp, request: Outgoing, now: Now) {
        // A heartbeat that is late is worth nothing; the next one may find another connection, or another controller.
        let timeout_ms = match request.key {
            ApiKey::BrokerHeartbeat => self.config.broker_heartbeat_interval_ms.max(HEARTBEAT_TIMEOUT_MIN_MS),
            _ => self.config.controller_socket_timeout_ms,
        };
        if self.active.is_some() {
            self.ask_itself(Pending::Control(op), request, now);
        } else if let Some(peer) = self.controller_peer(Purpose::Control) {
            self.links.request(&peer, request, (Pending::Control(op), timeout_ms), now, &mut self.effects);
        } else {
            self.on_control_failure(op, Failure::Disconnected, now);
        }
    }

    /// Where the active controller takes requests, as the quorum knows it.
    fn controller_peer(&self, purpose: Purpose) -> Option<Peer> {
        let (leader, endpoint) = self.quorum.raft().leader_endpoint()?;
        // As long as this node is to lead but has not taken office, no controller can be asked.
        let (listener, host) = (self.quorum.raft().config().listener_name.clone(), endpoint.host);
        let peer = Peer { purpose, listener, host, port: endpoint.port };
        (leader != self.config.node_id).then_some(peer)
    }

    /// A client's request goes to the controller as it is.
    pub(crate) fn hand_over(&mut self, cx: &Context, frame: &mut [u8], _: usize, now: Now) -> Handled {
        self.forward(cx, frame, Vec::new(), now);
        Ok(())
    }

    /// A client's request that the controller must carry out; `frame` is header and body, without what was `refused`.
    pub(crate) fn forward(&mut self, cx: &Context, frame: &[u8], refused: SettledConfigs, now: Now) {
        let principal = cx.principal.clone().expect("this node asks its controller itself");
        let forward = Forward {
            reply: cx.reply,
            request: frame.to_vec(),
            refused,
            client: Client { peer: cx.peer, principal },
            deadline_ms: now.mono_ms + FORWARD_TIMEOUT_MS,
            not_before_ms: now.mono_ms,
        };
        self.send_forward(Box::new(forward), now);
    }

    fn send_forward(&mut self, forward: Box<Forward>, now: Now) {
        let purpose = if in_force::is_awaited(forward.reply.key) { Purpose::Access } else { Purpose::Control };
        if self.active.is_some() {
            let mut request = forward.request.clone();
            let (reply, client) = (forward.reply, forward.client.clone());
            let pending = Pending::Control(ControlOp::Forward(forward));
            let sent = self.dispatch_own(pending, (reply.key, reply.version), Some(&client), &mut request, now);
            if let Err(error) = sent {
                self.hang_up(reply, format!("{} request: {error}", reply.key.name()));
            }
        } else if let Some(peer) = self.controller_peer(purpose) {
            let envelope = EnvelopeRequest {
                request_data: forward.request.clone().into(),
                request_principal: Some(forward.client.serialized_principal().into()),
                client_host_address: forward.client.address().into(),
                ..Default::default()
            };
            let left_ms = (forward.deadline_ms - now.mono_ms).max(1);
            let pending = (Pending::Control(ControlOp::Forward(forward)), left_ms);
            self.links.request(&peer, Outgoing::new(envelope), pending, now, &mut self.effects);
        } else {
            self.forward_later(forward, now);
        }
    }

    fn forward_later(&mut self, mut forward: Box<Forward>, now: Now) {
        if self.control.waiting.len() >= FORWARDS_WAITING_MAX {
            return self.refuse_forward(*forward, ErrorCode::RequestTimedOut, now);
        }
        forward.not_before_ms = now.mono_ms + RETRY_MS;
        self.control.waiting.push_back(forward);
    }

    /// Tries what waits for a controller again, and gives up what has waited too long.
    pub(crate) fn poll_forwards(&mut self, now: Now) {
        self.deliver_applied(now);
        let due = |f: &Forward| f.deadline_ms <= now.mono_ms || f.not_before_ms <= now.mono_ms;
        if !self.control.waiting.iter().any(|f| due(f)) {
            return;
        }
        for forward in std::mem::take(&mut self.control.waiting) {
            if forward.deadline_ms <= now.mono_ms {
                self.refuse_forward(*forward, ErrorCode::RequestTimedOut, now);
            } else if forward.not_before_ms <= now.mono_ms {
                self.send_forward(forward, now);
            } else {
                self.control.waiting.push_back(forward);
            }
        }
    }

    /// The answer to one request to the controller; `body` is without its header.
    pub(crate) fn on_control_answer(&mut self, op: ControlOp, version: i16, body: &[u8], now: Now) {
        let outcome = match op {
            ControlOp::Register => decode_all(body, version)
                .map(|r| self.registration.on_registered(&r, &mut self.replicas, &world!(self, now))),
            ControlOp::Heartbeat => decode_all(body, version).map(|r| self.registration.on_heartbeat(&r, now)),
            ControlOp::RegisterController => {
                decode_all(body, version).map(|r| self.registration.on_controller_registered(&r, &world!(self, now)))
            }
            ControlOp::AlterPartition(asked) => {
                decode_all(body, version).map(|r| self.replicas.on_partitions_altered(&asked, &r, &world!(self, now)))
            }
            ControlOp::AllocateProducerIds => decode_all(body, version).map(|r| self.coordinators.on_producer_ids(&r)),
            ControlOp::AutoCreate(names) => {
                self.topic_creation.end(&names);
                decode_all(body, version).map(|r| self.topic_creation.on_answer(&r, &self.config, now))
            }
            ControlOp::AssignDirectories(asked) => {
                decode_all(body, version).map(|r| self.replicas.on_directories_assigned(&asked, &r, &world!(self, now)))
            }
            ControlOp::DescribeQuorum => decode_all(body, version).map(|r| self.on_quorum_described(&r, now)),
            ControlOp::Forward(forward) => self.on_forwarded(forward, body, now),
        };
        if let Err(error) = outcome {
            tracing::error!(%error, "the controller's answer cannot be read");
        }
    }

    fn on_forwarded(&mut self, forward: Box<Forward>, body: &[u8], now: Now) -> Result<(), DecodeError> {
        let envelope = EnvelopeResponse::decode(&mut Reader::new(body), 0)?;
        match ErrorCode::from_i16(envelope.error_code) {
            ErrorCode::None => {
                let data = envelope.response_data.unwrap_or_default();
                let mut bytes = Vec::with_capacity(data.len() + 4);
                bytes.extend_from_slice(&(data.len() as i32).to_be_bytes());
                bytes.extend_from_slice(&data);
                self.deliver_when_applied(applied_offset::read(&envelope.unknown_tags), *forward, bytes, now);
            }
            ErrorCode::NotController => self.forward_later(forward, now),
            // The client asks for the versions anew once it has another connection.
            ErrorCode::UnsupportedVersion => {
                self.hang_up(forward.reply, "the controller does not have this version".to_owned());
            }
            error => {
                tracing::warn!(
                    api = forward.reply.key.name(),
                    error = error.name(),
                    "the controller refuses an envelope"
                );
                self.refuse_forward(*forward, ErrorCode::UnknownServerError, now);
            }
        }
        Ok(())
    }

    /// Answers in the place of the controller.
    fn refuse_forward(&mut self, forward: Forward, code: ErrorCode, now: Now) {
        let (reply, mut reader) = (forward.reply, Reader::new(&forward.request));
        let params =
            RefusalParams { version: reply.version, correlation_id: reply.correlation_id, code, message: None };
        let refused = decode_request_header(&mut reader).and_then(|_| {
            let body = forward.request.get(reader.position()..).unwrap_or_default();
            refusal::refuse(reply.key, body, params)
        });
        match refused {
            Ok(Refusal::Response(bytes)) => self.deliver_forwarded(forward, bytes, now),
            Ok(_) | Err(_) => self.hang_up(reply, format!("{}: {}", reply.key.name(), code.name())),
        }
    }

    /// The controller may have found that the client changes the cluster too fast: it is this broker that knows the
    /// client's connection (KIP-599).
    pub(crate) fn deliver_forwarded(&mut self, forward: Forward, bytes: Vec<u8>, now: Now) {
        let Forward { reply, refused, .. } = forward;
        let at = reply.key.throttle_at(reply.version);
        let field = at.and_then(|at| bytes.get(at..at + 4)).and_then(|field| field.try_into().ok());
        let throttle_ms = field.map_or(0, i32::from_be_bytes);
        if let (1.., Some(conn)) = (throttle_ms, reply.to.conn()) {
            self.gateway.mute(conn, i64::from(throttle_ms), now);
        }
        match refused.is_empty() {
            true => self.deliver(reply, Frame { bytes, ..Frame::default() }),
            false => self.answer_alter_configs(reply, refused, bytes.get(4..)),
        }
    }

    pub(crate) fn on_control_failure(&mut self, op: ControlOp, failure: Failure, now: Now) {
        match op {
            ControlOp::Register | ControlOp::Heartbeat => self.registration.on_broker_failure(failure, now),
            ControlOp::RegisterController => self.registration.on_controller_failure(&world!(self, now)),
            ControlOp::AlterPartition(asked) => self.replicas.on_alter_partition_failed(&asked, &world!(self, now)),
            ControlOp::AllocateProducerIds => self.coordinators.on_producer_ids_failed(),
            ControlOp::AutoCreate(names) => self.topic_creation.end(&names),
            ControlOp::AssignDirectories(_) => self.replicas.on_assignment_failed(&world!(self, now)),
            // Who waits for it gives up, or asks again.
            ControlOp::DescribeQuorum => {}
            ControlOp::Forward(forward) => self.forward_later(forward, now),
        }
    }
}

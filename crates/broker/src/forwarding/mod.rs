//! Clients' requests that only the active controller can carry out (KIP-590): retries while there is no controller, and responses
//! that wait until this broker has applied their change.

mod configs;
mod deletions;
mod parts;

use std::collections::{BTreeMap, VecDeque};

use protocol::Offset;
use protocol::codec::Decode;
use protocol::error::ErrorCode;
use protocol::header::decode_request_header;
use protocol::messages::{EnvelopeRequest, EnvelopeResponse};
use protocol::time::Now;
use protocol::wire::{DecodeError, Reader};

use crate::client_key::ClientKey;
use crate::gateway::{Client, Context, Reply, ReplyTo, applied_offset_of};
use crate::limits::Limit;
use crate::links::REQUESTS_MAX;
use crate::memory::Holdings;
use crate::world::World;
use deletions::{Repetition, Targets};
use parts::Parts;

pub(crate) use configs::{ConfigResult, LocalResults, respond_to_alter_configs};

/// The clients share this much for the requests that the controller has not answered yet.
const PENDING_BYTES_MAX: usize = 16 << 20;
/// A request counts at least this much, so that all of them fit one link.
const CHARGE_BYTES_MIN: usize = PENDING_BYTES_MAX / REQUESTS_MAX;
/// The gateway counts the memory of larger requests.
const CHARGE_BYTES_MAX: usize = 32 << 10;
/// The controller reads a broker's link in order, so a client's further requests wait here.
const CLIENT_ACTIVE_MAX: usize = 4;
/// Clients give up after `request.timeout.ms`, which is 30 s by default.
pub(crate) const TIMEOUT_MS: i64 = 30_000;
/// The pause between attempts while the controller is unknown or answers NOT_CONTROLLER.
const RETRY_MS: i64 = 20;
/// The node serves other clients for this long before it sends a large request or its next part.
const PAUSE_MS: i64 = 5;
/// A request waits one such turn for each of these many bytes.
const TURN_BYTES: usize = 128 << 10;
/// A broker that reaches the controller but not the metadata log holds a response for at most this long.
const APPLY_WAIT_MS: i64 = 1_000;
/// An envelope's header and fields take less than this, apart from the request and the user's name.
const ENVELOPE_BYTES: usize = 128;

/// Fails if the controller would close the link at the request's envelope. The controller is assumed to have this node's limit.
// DIFFERS: Kafka forwards a request even if its envelope exceeds `socket.request.max.bytes`. Zwirn's broker answers
// INVALID_REQUEST, because the controller would close the connection that other clients' requests share.
pub(crate) fn check_envelope_size(cx: &Context, frame: &[u8], world: &World<'_>) -> Result<(), Limit> {
    let bytes_max = world.config.socket_request_max_bytes.max(0) as usize;
    let name_bytes = cx.principal.as_ref().map_or(0, |principal| principal.name.len());
    if frame.len() + name_bytes + ENVELOPE_BYTES <= bytes_max { Ok(()) } else { Err(Limit::EnvelopeBytes(bytes_max)) }
}

pub(crate) enum Outcome {
    /// The node sends it to the active controller, or hands it back with [`Forwarder::retry_later`].
    Send(Box<Forward>),
    /// The controller may have throttled the client, but only this broker can mute its connection (KIP-599).
    Reply { to: ReplyTo, reply: Reply, throttle_ms: i32 },
}

/// A client's request on its way to the controller.
pub(crate) struct Forward {
    pub reply: ReplyTo,
    /// The header and the body, of the current part if there are several.
    request: Vec<u8>,
    pub client: Client,
    pub deadline_ms: i64,
    pub charge: Charge,
    /// The resources that this broker has taken out of the request.
    local: LocalResults,
    parts: Option<Parts>,
    targets: Option<Targets>,
    /// It takes the place of `request` once an attempt to delete topics may have taken effect.
    repetition: Option<Repetition>,
    skipped_turns: usize,
    not_before_ms: i64,
}

/// A request's part of [`PENDING_BYTES_MAX`].
#[derive(Clone, Copy)]
pub(crate) struct Charge {
    client: ClientKey,
    bytes: usize,
    /// Its part of [`CLIENT_ACTIVE_MAX`].
    places: usize,
}

impl Charge {
    fn of(cx: &Context, frame: &[u8]) -> Charge {
        Charge { client: cx.client_key(), bytes: frame.len().clamp(CHARGE_BYTES_MIN, CHARGE_BYTES_MAX), places: 1 }
    }
}

impl Forward {
    /// The header and the body that the controller gets.
    pub fn request(&self) -> Vec<u8> {
        self.repetition.as_ref().map_or(&self.request, |repetition| &repetition.request).clone()
    }

    pub fn envelope(&self) -> EnvelopeRequest<'static> {
        self.client.envelope(self.request())
    }
}

/// A response that holds as of a metadata offset which this broker has not applied yet.
struct UnappliedResponse {
    offset: Offset,
    until_ms: i64,
    forward: Forward,
    frame: Vec<u8>,
}

/// Invariant: `pending` holds the charge of each [`Forward`], here or on its way, until its reply.
#[derive(Default)]
pub(crate) struct Forwarder {
    pending: Holdings,
    /// For each client with pending requests: the places of those that are under way, and the others.
    clients: BTreeMap<ClientKey, (usize, VecDeque<Box<Forward>>)>,
    waiting: VecDeque<Box<Forward>>,
    /// Large requests and parts take turns here. The first one goes at `paced_ms`, which the next poll sets.
    paced: VecDeque<Box<Forward>>,
    paced_ms: Option<i64>,
    unapplied: Vec<UnappliedResponse>,
    outcomes: Vec<Outcome>,
}

impl Forwarder {
    /// Fails if the client's pending requests have used up its share.
    pub fn check_share(&self, cx: &Context, frame: &[u8]) -> Result<(), Limit> {
        let Charge { client, bytes, .. } = Charge::of(cx, frame);
        if self.pending.allows(client, bytes, PENDING_BYTES_MAX) { Ok(()) } else { Err(Limit::Forwards) }
    }

    /// `frame` is the request's header and body, without the resources in `local`.
    pub fn forward(&mut self, cx: &Context, frame: &[u8], local: LocalResults, world: &World<'_>) {
        let principal = cx.principal.clone().expect("a node sends its own requests to the controller directly");
        let (mut parts, now) = (Parts::of(cx, frame, world), world.now);
        // A client has only one large request under way at a time.
        let places = if parts.is_some() || frame.len() > CHARGE_BYTES_MAX { CLIENT_ACTIVE_MAX - 1 } else { 1 };
        let charge = Charge { places, ..Charge::of(cx, frame) };
        self.pending.add(charge.client, charge.bytes);
        self.clients.entry(charge.client).or_default().1.push_back(Box::new(Forward {
            reply: cx.reply,
            request: parts.as_mut().and_then(Parts::next_request).unwrap_or_else(|| frame.to_vec()),
            client: Client { peer: cx.peer, principal },
            deadline_ms: now.mono_ms + TIMEOUT_MS,
            charge,
            local,
            parts,
            targets: Targets::of(cx, frame, world),
            repetition: None,
            skipped_turns: 0,
            not_before_ms: now.mono_ms,
        }));
        self.send_next(charge.client);
    }

    fn send_next(&mut self, client: ClientKey) {
        let Some((active, queue)) = self.clients.get_mut(&client) else { return };
        while let Some(forward) = queue.pop_front_if(|next| *active + next.charge.places <= CLIENT_ACTIVE_MAX) {
            *active += forward.charge.places;
            match forward.charge.places > 1 {
                true => self.paced.push_back(forward),
                false => self.outcomes.push(Outcome::Send(forward)),
            }
        }
        if *active == 0 {
            self.clients.remove(&client);
        }
    }

    /// The controller may have carried out the request.
    pub fn repeat_later(&mut self, mut forward: Box<Forward>, now: Now) {
        if let (Some(targets), None) = (&forward.targets, &forward.repetition) {
            forward.repetition = targets.repeat(forward.reply, &forward.request);
        }
        self.retry_later(forward, now);
    }

    /// The request has not reached a controller.
    pub fn retry_later(&mut self, mut forward: Box<Forward>, now: Now) {
        forward.not_before_ms = now.mono_ms + RETRY_MS;
        self.waiting.push_back(forward);
    }

    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.paced.is_empty() && self.unapplied.is_empty() && self.outcomes.is_empty()
    }

    pub fn next_deadline(&self) -> i64 {
        let retries = self.waiting.iter().map(|forward| forward.not_before_ms.min(forward.deadline_ms));
        let paced = self.paced.front().map(|_| self.paced_ms.unwrap_or(0));
        retries.chain(paced).chain(self.unapplied.iter().map(|response| response.until_ms)).min().unwrap_or(i64::MAX)
    }

    pub fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    pub fn has_outcomes(&self) -> bool {
        !self.outcomes.is_empty()
    }

    /// Releases applied responses, retries waiting requests, and refuses those that have timed out.
    pub fn poll(&mut self, world: &World<'_>) {
        let now_ms = world.now.mono_ms;
        let is_due = |response: &mut UnappliedResponse| response.offset <= world.offset || response.until_ms <= now_ms;
        for response in self.unapplied.extract_if(.., is_due).collect::<Vec<_>>() {
            self.on_response(response.forward, response.frame);
        }
        if let Some(mut forward) =
            self.paced.pop_front_if(|_| *self.paced_ms.get_or_insert(now_ms + PAUSE_MS) <= now_ms)
        {
            self.paced_ms = None;
            if forward.skipped_turns < forward.request.len() / TURN_BYTES {
                forward.skipped_turns += 1;
                self.paced.push_back(forward);
            } else {
                self.outcomes.push(Outcome::Send(forward));
            }
        }
        if self.waiting.iter().all(|forward| forward.not_before_ms.min(forward.deadline_ms) > now_ms) {
            return;
        }
        for forward in std::mem::take(&mut self.waiting) {
            if forward.deadline_ms <= now_ms {
                self.refuse(*forward, ErrorCode::RequestTimedOut);
            } else if forward.not_before_ms <= now_ms {
                self.outcomes.push(Outcome::Send(forward));
            } else {
                self.waiting.push_back(forward);
            }
        }
    }

    // DIFFERS: With Kafka a client can create a topic and hear from the same broker that it does not exist, because the broker
    // has not replayed the record yet. Zwirn's broker passes the controller's response on after it has applied the change.
    pub fn on_envelope_response(
        &mut self,
        forward: Box<Forward>,
        body: &[u8],
        world: &World<'_>,
    ) -> Result<(), DecodeError> {
        let envelope = match EnvelopeResponse::decode(&mut Reader::new(body), 0) {
            Ok(envelope) => envelope,
            Err(error) => {
                self.refuse(*forward, ErrorCode::UnknownServerError);
                return Err(error);
            }
        };
        match ErrorCode::from_i16(envelope.error_code) {
            ErrorCode::None => {
                let data = envelope.response_data.as_deref().unwrap_or_default();
                let frame = [&(data.len() as i32).to_be_bytes(), data].concat();
                let is_last = forward.parts.as_ref().is_none_or(Parts::are_all_sent);
                match applied_offset_of(&envelope).filter(|offset| is_last && *offset > world.offset) {
                    Some(offset) => {
                        let until_ms = world.now.mono_ms + APPLY_WAIT_MS;
                        self.unapplied.push(UnappliedResponse { offset, until_ms, forward: *forward, frame });
                    }
                    None => self.on_response(*forward, frame),
                }
            }
            ErrorCode::NotController => self.repeat_later(forward, world.now),
            // The client asks for the API versions again on its next connection.
            ErrorCode::UnsupportedVersion => {
                self.end(*forward, Reply::Close("the controller does not have this version".to_owned()));
            }
            error => {
                tracing::warn!(
                    api = forward.reply.key.name(),
                    error = error.name(),
                    "the controller refuses an envelope"
                );
                self.refuse(*forward, ErrorCode::UnknownServerError);
            }
        }
        Ok(())
    }

    /// `frame` is the controller's whole response to the client's request, or to its current part.
    pub fn on_response(&mut self, mut forward: Forward, mut frame: Vec<u8>) {
        if let Some(repetition) = forward.repetition.take() {
            match repetition.response(forward.reply, &frame) {
                Some(response) => frame = response,
                None => return self.refuse(forward, ErrorCode::UnknownServerError),
            }
        }
        let next = self.finish_part(forward, frame);
        self.paced.extend(next.map(Box::new));
    }

    /// Returns the request if it has another part, and responds otherwise.
    fn finish_part(&mut self, mut forward: Forward, frame: Vec<u8>) -> Option<Forward> {
        if let Some(parts) = &mut forward.parts {
            if parts.add_response(forward.reply, &frame).is_none() {
                self.end(forward, Reply::Close("the controller's response is malformed".to_owned()));
                return None;
            }
            if let Some(request) = parts.next_request() {
                return Some(Forward { request, skipped_turns: 0, ..forward });
            }
        }
        let Forward { reply: to, local, charge, parts, .. } = forward;
        let frame = parts.map_or(frame, |parts| parts.join(to));
        self.release(charge);
        let field = to.key.throttle_at(to.version).and_then(|at| frame.get(at..)?.first_chunk());
        let throttle_ms = field.map_or(0, |field| i32::from_be_bytes(*field));
        let reply =
            if local.is_empty() { Reply::frame(frame) } else { respond_to_alter_configs(to, local, frame.get(4..)) };
        self.outcomes.push(Outcome::Reply { to, reply, throttle_ms });
        None
    }

    /// Responds in the controller's place. The parts that it has answered keep their results.
    pub fn refuse(&mut self, forward: Forward, code: ErrorCode) {
        let mut rest = Some(forward);
        while let Some(forward) = rest {
            let (to, mut reader) = (forward.reply, Reader::new(&forward.request));
            rest = match decode_request_header(&mut reader).and_then(|_| to.refuse_raw(reader.rest(), code, None)) {
                Ok(Reply::Send(frame)) => self.finish_part(forward, frame.bytes),
                _ => return self.end(forward, Reply::Close(format!("{}: {}", to.key.name(), code.name()))),
            };
        }
    }

    /// Ends a request without a response.
    pub fn end(&mut self, forward: Forward, reply: Reply) {
        self.release(forward.charge);
        self.outcomes.push(Outcome::Reply { to: forward.reply, reply, throttle_ms: 0 });
    }

    pub fn release(&mut self, charge: Charge) {
        self.pending.remove(charge.client, charge.bytes);
        self.clients.entry(charge.client).and_modify(|(active, _)| *active -= charge.places);
        self.send_next(charge.client);
    }

    pub fn check(&self) {
        let charges = self.waiting.iter().chain(&self.paced).map(|forward| forward.charge.bytes);
        assert!(charges.sum::<usize>() <= self.pending.total(), "each request that waits for a controller is counted");
    }
}

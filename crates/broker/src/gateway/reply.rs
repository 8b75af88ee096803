//! Responses: what a handler replies, and how the reply reaches a connection, an envelope or this node itself.

use locks::Queue;
use protocol::Offset;
use protocol::api::ApiKey;
use protocol::codec::Message;
use protocol::error::ErrorCode;
use protocol::header::encode_response;
use protocol::messages::EnvelopeResponse;
use protocol::refusal::{self, Refusal, RefusalParams};
use protocol::wire::{DecodeError, EncodeError, UnknownTags};

use super::Gateway;
use super::flow::Slot;
use crate::effect::{ConnId, Effect, Frame, Region};
use crate::memory::Charge;

/// Zwirn's tagged field in EnvelopeResponse. It holds the last metadata offset that the controller had applied, as an int64.
const APPLIED_OFFSET_TAG: u32 = 0x5a57;

/// The result of handling a request.
#[must_use]
pub(crate) enum Reply {
    Send(Frame),
    /// The request has no response (acks=0).
    Nothing,
    /// No response that the client would understand exists, so its connection closes for this reason.
    Close(String),
    /// A component has kept the request's [`ReplyTo`] and replies later.
    Later,
    /// The handler has made a part of the response, and the node calls it again for the rest.
    Slice(Box<ListSlice>),
}

/// A part of a response that lists a result for each item of the request.
pub(crate) struct ListSlice {
    /// The frame up to the first result.
    pub head: Vec<u8>,
    pub items: Vec<u8>,
    /// Results that belong at the end of the list.
    pub last_items: Vec<u8>,
    /// The bytes that follow the list.
    pub end: Vec<u8>,
    /// The number of results.
    pub answered: usize,
    /// The bytes that the node has copied or encoded for the slice.
    pub work: usize,
}

impl ListSlice {
    /// Sets the length prefix of the assembled frame.
    pub fn with_length(mut frame: Vec<u8>) -> Vec<u8> {
        let len = frame.len() as i32 - 4;
        frame[..4].copy_from_slice(&len.to_be_bytes());
        frame
    }
}

impl Reply {
    /// `bytes` is a whole frame with its header.
    pub fn frame(bytes: Vec<u8>) -> Reply {
        Reply::Send(Frame { bytes, ..Frame::default() })
    }
}

/// The address of one response. A component that replies later keeps a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyTo {
    pub to: Destination,
    pub key: ApiKey,
    pub version: i16,
    pub correlation_id: i32,
}

impl Reply {
    #[inline]
    pub fn with_charge(mut self, charge: impl FnOnce(&Frame) -> Charge) -> Reply {
        if let Reply::Send(frame) = &mut self {
            frame.charge = charge(frame);
        }
        self
    }
}

impl ReplyTo {
    /// Encodes a response that has no file regions.
    pub fn encode(&self, message: &impl Message) -> Result<Vec<u8>, EncodeError> {
        encode_response(self.key, self.version, self.correlation_id, message).map(|(bytes, _)| bytes)
    }

    /// A malformed request closes its connection.
    #[inline]
    pub fn or_close(&self, handled: Result<Reply, DecodeError>) -> Reply {
        handled.unwrap_or_else(|error| {
            Reply::Close(format!("{} version {} request: {error}", self.key.name(), self.version))
        })
    }

    /// Wraps the result of [`ReplyTo::encode`].
    pub fn encoded(&self, frame: Result<Vec<u8>, EncodeError>) -> Reply {
        frame.map_or_else(|error| self.unencodable(error), Reply::frame)
    }

    pub fn respond(&self, message: &impl Message) -> Reply {
        self.respond_with_regions(message, Vec::new())
    }

    /// `regions[i]` holds the bytes of the message's i-th external records field.
    pub fn respond_with_regions(&self, message: &impl Message, regions: Vec<Region>) -> Reply {
        match encode_response(self.key, self.version, self.correlation_id, message) {
            Ok((bytes, splices)) => {
                assert_eq!(splices.len(), regions.len(), "every external records field has its region");
                Reply::Send(Frame { bytes, splices, regions, charge: Default::default() })
            }
            Err(error) => self.unencodable(error),
        }
    }

    /// Builds the error response of any API from the request's undecoded body.
    pub fn refuse_raw(&self, body: &[u8], code: ErrorCode, message: Option<&str>) -> Result<Reply, DecodeError> {
        self.refuse(body, (code, message), false)
    }

    /// Does the same for a request that may be too large to decode. The response covers only its first items.
    pub fn refuse_large(&self, body: &[u8], code: ErrorCode, message: Option<&str>) -> Result<Reply, DecodeError> {
        self.refuse(body, (code, message), true)
    }

    fn refuse(
        &self,
        body: &[u8],
        (code, message): (ErrorCode, Option<&str>),
        is_partial: bool,
    ) -> Result<Reply, DecodeError> {
        let params =
            RefusalParams { version: self.version, correlation_id: self.correlation_id, code, message, is_partial };
        Ok(match refusal::refuse(self.key, body, params)? {
            Refusal::Response(bytes) => Reply::frame(bytes),
            // A client that expects no response can only notice a closed connection.
            Refusal::NoResponse => Reply::Close(format!("{} was refused: {}", self.key.name(), code.name())),
            Refusal::Unencodable(error) => self.unencodable(error),
        })
    }

    /// A value does not fit the client's version. That is a defect of this node, and the client must not wait for it.
    #[cold]
    fn unencodable(&self, error: EncodeError) -> Reply {
        tracing::error!(api = self.key.name(), version = self.version, %error, "the response cannot be encoded");
        Reply::Close(format!("{} response: {error}", self.key.name()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    Client {
        conn: ConnId,
        slot: Slot,
    },
    /// The request arrived in an Envelope (KIP-590), so the response goes into one too.
    Envelope {
        conn: ConnId,
        slot: Slot,
        correlation_id: i32,
    },
    /// This node sent the request to itself, for example because it is the active controller.
    Local(LocalId),
}

impl Destination {
    pub fn conn(&self) -> Option<ConnId> {
        match self {
            Destination::Client { conn, .. } | Destination::Envelope { conn, .. } => Some(*conn),
            Destination::Local(_) => None,
        }
    }

    /// Returns the address of the enclosing Envelope's response, if the request arrived in one.
    pub fn envelope(&self) -> Option<ReplyTo> {
        let Destination::Envelope { conn, slot, correlation_id } = *self else { return None };
        Some(ReplyTo { to: Destination::Client { conn, slot }, key: ApiKey::Envelope, version: 0, correlation_id })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalId(pub u64);

/// Returns `None` for a controller of Apache Kafka, which does not send the field.
pub(crate) fn applied_offset_of(envelope: &EnvelopeResponse<'_>) -> Option<Offset> {
    let bytes = envelope.unknown_tags.get(APPLIED_OFFSET_TAG)?;
    bytes.try_into().ok().map(i64::from_be_bytes).map(Offset)
}

impl Gateway {
    /// `applied` is the last metadata offset that this node has applied.
    pub fn send(&mut self, to: ReplyTo, reply: Reply, applied: Offset, effects: &mut Vec<Effect>) {
        match (reply, to.to) {
            (Reply::Send(frame), to) => self.send_frame(to, frame, applied, effects),
            (Reply::Nothing, Destination::Client { conn, slot }) => {
                self.connections.answer(conn, slot, None, |effect| effects.push(effect))
            }
            (Reply::Close(reason), Destination::Client { conn, .. }) => self.close(conn, reason, effects),
            // Other clients' requests share the broker's connection.
            (Reply::Close(_), Destination::Envelope { conn, slot, correlation_id }) => {
                let envelope = EnvelopeResponse { error_code: ErrorCode::InvalidRequest.into(), ..Default::default() };
                self.send_envelope((conn, slot), correlation_id, &envelope, effects);
            }
            (Reply::Close(_), Destination::Local(id)) => self.local_answers.push_back((id, Vec::new())),
            (Reply::Nothing | Reply::Later, _) => {}
            (Reply::Slice(_), _) => unreachable!("the node joins the slices of a response"),
        }
    }

    /// Sends an ordinary reply outside a pause. Returns any other, which needs [`Gateway::send`].
    #[inline]
    pub fn try_send(&self, to: ReplyTo, reply: Reply, effects: &Queue<Effect>) -> Option<Reply> {
        let (conn, slot, frame) = match (to.to, reply) {
            (_, Reply::Later) => return None,
            (Destination::Client { conn, slot }, Reply::Send(frame)) => (conn, slot, Some(frame)),
            (Destination::Client { conn, slot }, Reply::Nothing) => (conn, slot, None),
            (_, reply) => return Some(reply),
        };
        self.connections.answer(conn, slot, frame, |effect| effects.push(effect));
        None
    }

    fn send_frame(&mut self, to: Destination, frame: Frame, applied: Offset, effects: &mut Vec<Effect>) {
        match to {
            Destination::Client { conn, slot } => {
                self.connections.answer(conn, slot, Some(frame), |effect| effects.push(effect))
            }
            Destination::Envelope { conn, slot, correlation_id } => {
                assert!(frame.regions.is_empty(), "no forwarded request is answered with file regions");
                let inner = frame.bytes.get(4..).unwrap_or_default();
                let unknown_tags = UnknownTags::one(APPLIED_OFFSET_TAG, &applied.0.to_be_bytes());
                let envelope =
                    EnvelopeResponse { response_data: Some(inner.into()), unknown_tags, ..Default::default() };
                self.send_envelope((conn, slot), correlation_id, &envelope, effects);
            }
            Destination::Local(id) => self.local_answers.push_back((id, frame.bytes)),
        }
    }

    fn send_envelope(
        &mut self,
        (conn, slot): (ConnId, Slot),
        correlation_id: i32,
        envelope: &EnvelopeResponse<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let (bytes, _) = encode_response(ApiKey::Envelope, 0, correlation_id, envelope)
            .expect("an envelope holds any frame that was itself encoded");
        self.connections.answer(conn, slot, Some(Frame { bytes, ..Frame::default() }), |effect| effects.push(effect));
    }

    /// The frame is empty if the handler has given no response.
    pub fn next_local_answer(&mut self) -> Option<(LocalId, Vec<u8>)> {
        self.local_answers.pop_front()
    }
}

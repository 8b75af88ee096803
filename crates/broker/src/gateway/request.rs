//! From a frame to what a handler has to know of the request: header, listener, version, and the client's quotas.

use std::net::IpAddr;
use std::sync::Arc;

use protocol::api::ApiKey;
use protocol::codec::Decode;
use protocol::header::decode_request_header;
use protocol::messages::AddPartitionsToTxnRequest;
use protocol::wire::{DecodeError, Reader};
use security::Principal;

use super::Inspection;
use super::connections::Connection;
use super::{Client, Destination, Gateway, QuotaClient, ReplyTo};
use crate::apis::{self, is_forwarded};
use crate::effect::{ConnId, ListenerKind};
use crate::world::World;

/// What a handler knows of a request beside its body.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub reply: ReplyTo,
    pub kind: ListenerKind,
    /// The listener that the client came by, see [`Gateway::listener`]; `None` for requests of this node and of envelopes.
    pub listener: Option<usize>,
    /// The client's address, also if a broker passed the request on.
    pub peer: IpAddr,
    /// Whom the client speaks for; `None` is this node itself, which may do everything.
    pub principal: Option<Arc<Principal>>,
    /// Whom it counts for, if there are quotas.
    pub client: Option<Arc<QuotaClient>>,
    /// What the client has to wait for the time that its requests took.
    pub throttle_ms: i32,
    /// It was put aside for a moment and is answered now, whatever is missing.
    pub has_waited: bool,
    pub inspection: Inspection,
}

impl Context {
    /// Bytes behind the request are left alone, as Kafka leaves them.
    pub fn decode<'a, M: Decode<'a>>(&self, body: &'a [u8]) -> Result<M, DecodeError> {
        M::decode(&mut Reader::new(body), self.reply.version)
    }
}

/// What stands before the body.
pub(crate) struct Head {
    pub key: ApiKey,
    pub version: i16,
    pub correlation_id: i32,
    pub body_at: usize,
}

impl Head {
    /// `frame` is without its length bytes.
    pub fn parse(frame: &[u8]) -> Result<Head, DecodeError> {
        let mut reader = Reader::new(frame);
        let header = decode_request_header(&mut reader)?;
        let key =
            ApiKey::try_from(header.request_api_key).map_err(|_| DecodeError::UnknownApiKey(header.request_api_key))?;
        Ok(Head {
            key,
            version: header.request_api_version,
            correlation_id: header.correlation_id,
            body_at: reader.position(),
        })
    }

    fn reply(&self, to: Destination) -> ReplyTo {
        ReplyTo { to, key: self.key, version: self.version, correlation_id: self.correlation_id }
    }
}

/// Whether a request is carried out while others like it still wait for their answers: batches are appended in the order
/// in which they come, and a node's connection to another carries requests of several parts of it, each of which waits for
/// its own answer.
fn may_pipeline(head: &Head, connection: &Connection) -> bool {
    match head.key {
        ApiKey::Produce | ApiKey::WriteTxnMarkers => true,
        // Older ones are clients'.
        ApiKey::AddPartitionsToTxn => head.version >= AddPartitionsToTxnRequest::TRANSACTIONS_SINCE,
        // An administrator may speak with a controller directly (KIP-919).
        key => connection.kind == ListenerKind::Controller && (connection.broker.is_some() || !is_forwarded(key)),
    }
}

/// The client id of a request whose header can be read; empty without one.
pub(super) fn client_id(frame: &[u8]) -> String {
    let header = decode_request_header(&mut Reader::new(frame)).ok();
    header.and_then(|header| header.client_id.map(|id| id.into_owned())).unwrap_or_default()
}

impl Gateway {
    /// Whether the connection's next request may be carried out now. If not, the connection is not read until that is so,
    /// and the request comes again then.
    pub fn admits(&mut self, conn: ConnId, head: &Result<Head, DecodeError>) -> bool {
        let Some(connection) = self.connections.get(conn) else { return true };
        let pipelined = head.as_ref().is_ok_and(|head| may_pipeline(head, connection));
        self.connections.admits(conn, pipelined)
    }

    /// Whether a request that is not admitted calls for the answers of the fetches that wait on its connection.
    ///
    /// For followers see Fetcher::call_for_answer. Two fetches of a client wait for each other: one that always has a
    /// second one under way would be answered without a pause.
    pub fn ends_fetches(&self, conn: ConnId, head: &Result<Head, DecodeError>) -> bool {
        // DIFFERS: with Apache Kafka what a consumer asks behind its fetch waits for as long as the fetch does, which is
        // 500 ms and more where there are no new records. librdkafka looks for a lost coordinator that way.
        let is_follower = self.connections.get(conn).is_some_and(|connection| connection.is_follower);
        is_follower || head.as_ref().is_ok_and(|head| head.key != ApiKey::Fetch)
    }

    /// Whether the connection's next requests wait until the one that is under way is answered, though they might be
    /// pipelined.
    pub fn hold_back(&mut self, conn: ConnId, is_held: bool) {
        self.connections.set_pipelined(conn, !is_held);
    }

    /// Takes a request that is admitted; or says why its connection has to be closed.
    pub fn take(&mut self, conn: ConnId, head: Head, frame: &[u8], world: &World<'_>) -> Result<Context, String> {
        if let Some(why) = self.objection(conn, head.key, world) {
            return Err(format!("{}: {why}", head.key.name()));
        }
        let Some(connection) = self.connections.get(conn) else { return Err("it is closed".to_owned()) };
        let (kind, listener, peer) = (connection.kind, connection.listener, connection.peer);
        let principal = Some(connection.principal.clone());
        // ApiVersions has an answer for versions that are not known.
        if head.key != ApiKey::ApiVersions && !self.serves(&head, kind) {
            return Err(format!("{} version {} is not served on this listener", head.key.name(), head.version));
        }
        let client = self.quota_client(frame, principal.as_deref());
        let mut throttle_ms = 0;
        if let Some(client) = client.as_ref().filter(|_| kind == ListenerKind::Broker) {
            throttle_ms = self.throttle_request(conn, client, world.now);
        }
        let throttle = head.key.throttle_at(head.version).filter(|_| throttle_ms > 0).map(|at| (at, throttle_ms));
        let slot = self.connections.take_slot(conn, head.key, throttle, world.now);
        let slot = slot.expect("the connection was found above");
        let reply = head.reply(Destination::Client { conn, slot });
        Ok(Context {
            reply,
            kind,
            listener: Some(listener),
            peer,
            principal,
            client,
            throttle_ms,
            has_waited: false,
            inspection: Inspection::default(),
        })
    }

    /// A request for the controller that came by no connection of its own: in an envelope, from a client of this node, or
    /// without a client from this node itself.
    pub fn for_controller(&self, to: Destination, client: Option<&Client>, head: &Head, frame: &[u8]) -> Context {
        Context {
            reply: head.reply(to),
            kind: ListenerKind::Controller,
            listener: None,
            peer: client.map_or(IpAddr::from([127, 0, 0, 1]), |client| client.peer),
            principal: client.map(|client| client.principal.clone()),
            client: self.quota_client(frame, client.map(|client| &*client.principal)),
            throttle_ms: 0,
            has_waited: false,
            inspection: Inspection::default(),
        }
    }

    pub fn serves(&self, head: &Head, kind: ListenerKind) -> bool {
        let served = apis::served(head.key, kind, self.offers_telemetry());
        served.is_some_and(|(min, max)| (min..=max).contains(&head.version))
    }
}

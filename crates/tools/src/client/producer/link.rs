//! A producer connection. The producer's thread writes to it, and a dedicated thread reads the responses.

use std::collections::VecDeque;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use protocol::api::ApiKey;
use protocol::header::encode_request;
use protocol::messages::ProduceRequest;

use crate::client::stream::Writer;
use crate::client::{Address, ClientError, Connection, Settings, Versions, read_frame};

/// An event from a reader thread.
pub enum Event {
    Frame { node: i32, serial: u64, frame: Vec<u8> },
    Closed { node: i32, serial: u64, reason: String },
}

/// A request that awaits its response.
pub struct InFlight {
    pub version: i16,
    pub sent_at: Instant,
    pub batches: Vec<((String, i32), u64)>,
}

pub struct Link {
    /// Distinguishes this connection's events from those of an earlier connection to the same broker.
    pub serial: u64,
    pub versions: Versions,
    pub in_flight: VecDeque<InFlight>,
    writer: Writer,
    correlation_id: i32,
    client_id: String,
    /// When the SASL session is about to expire.
    ends: Option<Instant>,
}

impl Link {
    pub fn open(
        node: i32,
        address: &Address,
        settings: &Settings,
        timeout: Duration,
        serial: u64,
        events: Sender<Event>,
    ) -> Result<Link, ClientError> {
        let connection = Connection::open(address, &settings.client_id, timeout, &settings.security)?;
        let ends = connection.ends();
        let (mut reader, writer, versions) = connection.into_halves();
        writer.socket.set_read_timeout(None).map_err(|error| ClientError::Network(error.to_string()))?;
        std::thread::spawn(move || {
            loop {
                let event = match read_frame(&mut reader) {
                    Ok(frame) => Event::Frame { node, serial, frame },
                    Err(error) => Event::Closed { node, serial, reason: error.to_string() },
                };
                let last = matches!(event, Event::Closed { .. });
                if events.send(event).is_err() || last {
                    return;
                }
            }
        });
        let client_id = settings.client_id.clone();
        Ok(Link { serial, versions, in_flight: VecDeque::new(), writer, correlation_id: 0, client_id, ends })
    }

    pub fn send(&mut self, version: i16, request: &ProduceRequest<'_>) -> Result<(), ClientError> {
        self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
        let frame = encode_request(ApiKey::Produce, version, self.correlation_id, Some(&self.client_id), request)
            .map_err(|error| ClientError::Encode(error.to_string()))?;
        self.writer.write_all(&frame).map_err(|error| ClientError::Network(error.to_string()))
    }

    /// Returns whether the SASL session is about to expire. Requests in flight are still answered.
    pub fn is_over(&self, now: Instant) -> bool {
        self.ends.is_some_and(|ends| now >= ends)
    }

    /// Responses arrive in order, so the oldest request times out first.
    pub fn is_late(&self, timeout: Duration, now: Instant) -> bool {
        self.in_flight.front().is_some_and(|oldest| oldest.sent_at + timeout <= now)
    }
}

impl Drop for Link {
    /// Wakes the reading thread, which ends.
    fn drop(&mut self) {
        self.writer.shut_down();
    }
}

//! A producer connection.

use std::collections::VecDeque;
use std::io::{ErrorKind, Write};
use std::sync::Arc;
use std::time::Instant;

use floor::Inbox;
use mio::net::TcpStream;
use protocol::error::ErrorCode;
use protocol::header::decode_response;
use protocol::messages::ProduceRequest;

use crate::Failure;
use crate::figures::Latencies;
use crate::target::PRODUCE;

/// The in-flight limit per connection, which is the default of Kafka's producer.
pub const IN_FLIGHT: usize = 5;

pub struct Connection {
    stream: TcpStream,
    /// One request for each partition that the node leads. They are sent round-robin.
    frames: Arc<Vec<Vec<u8>>>,
    next: usize,
    /// The bytes of the current frame that have been written.
    written: usize,
    /// The due times of the requests that have not been sent yet.
    pub wanted: VecDeque<Instant>,
    /// The due times of the requests in flight.
    pub sent: VecDeque<Instant>,
    inbox: Inbox,
    pub is_writable: bool,
    /// Set when a leader was not ready. The caller resets it.
    pub is_early: bool,
    is_floor: bool,
}

impl Connection {
    pub fn new(stream: TcpStream, frames: Arc<Vec<Vec<u8>>>, next: usize, is_floor: bool) -> Connection {
        let (wanted, sent, inbox) = (VecDeque::new(), VecDeque::new(), Inbox::default());
        Connection {
            stream,
            frames,
            next,
            written: 0,
            wanted,
            sent,
            inbox,
            is_writable: false,
            is_early: false,
            is_floor,
        }
    }

    /// Returns whether due requests are waiting to be sent.
    pub fn is_late(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Sends due requests until the socket would block or the in-flight limit is reached.
    pub fn write(&mut self) -> Result<(), Failure> {
        while self.is_writable && (self.written > 0 || !self.wanted.is_empty() && self.sent.len() < IN_FLIGHT) {
            let frame = &self.frames[self.next % self.frames.len()];
            match self.stream.write(&frame[self.written..]) {
                Ok(n) => {
                    if self.written == 0 {
                        self.sent.extend(self.wanted.pop_front());
                    }
                    self.written += n;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_writable = false,
                Err(error) => return Err(format!("a broker closed a connection: {error}")),
            }
            if self.written == frame.len() {
                self.written = 0;
                self.next += 1;
            }
        }
        Ok(())
    }

    /// Returns the number of responses. Unless `is_measured`, errors from a leader that is not ready are tolerated.
    pub fn read(&mut self, latencies: &mut Latencies, is_measured: bool) -> Result<u64, Failure> {
        let mut count = 0;
        loop {
            let has_more =
                self.inbox.fill(&mut self.stream).map_err(|e| format!("a broker closed a connection: {e}"))?;
            while let Some(frame) = self.inbox.frame() {
                if !self.is_floor && !is_taken(frame, is_measured)? {
                    self.is_early = true;
                }
                latencies.add(self.sent.pop_front().ok_or("an answer too many")?.elapsed());
                count += 1;
            }
            if !has_more {
                return Ok(count);
            }
        }
    }
}

fn is_taken(frame: &[u8], is_measured: bool) -> Result<bool, Failure> {
    let (_, response) = decode_response::<ProduceRequest<'_>>(frame, PRODUCE).map_err(|e| e.to_string())?;
    let code = response.responses.iter().flat_map(|t| &t.partition_responses).map(|p| p.error_code).max();
    match ErrorCode::from_i16(code.unwrap_or(0)) {
        ErrorCode::None => Ok(true),
        // The topic is new: leaders may not know it yet, and followers may not have joined the ISR.
        ErrorCode::NotLeaderOrFollower | ErrorCode::UnknownTopicOrPartition | ErrorCode::NotEnoughReplicas
            if !is_measured =>
        {
            Ok(false)
        }
        code => Err(format!("a record was refused: {}", code.name())),
    }
}

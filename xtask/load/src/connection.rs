//! A producer connection.

use std::collections::VecDeque;
use std::io::{ErrorKind, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use floor::Inbox;
use protocol::error::ErrorCode;
use protocol::header::decode_response;
use protocol::messages::ProduceRequest;

use crate::Failure;
use crate::figures::Latencies;
use crate::idempotence::Producer;
use crate::stream::Stream;
use crate::target::PRODUCE;

/// The in-flight limit per connection, which is the default of Kafka's producer.
pub const IN_FLIGHT: usize = 5;

/// An encoded request with one batch for each of its partitions.
pub struct PreparedRequest {
    pub frame: Vec<u8>,
    /// Each batch's partition, numbered among those that the node leads, and its place in the frame.
    pub batches: Vec<(usize, Range<usize>)>,
    /// The records of one batch.
    pub records: i32,
}

pub struct Connection {
    stream: Stream,
    /// The requests cover the partitions that the node leads. They are sent round-robin, unless there is an `rng`.
    requests: Arc<Vec<PreparedRequest>>,
    next: usize,
    pub rng: Option<fastrand::Rng>,
    producer: Option<Producer>,
    /// The frame that is being sent, and how much of it is written.
    frame: Vec<u8>,
    written: usize,
    /// The due times of the requests that have not been sent yet.
    pub wanted: VecDeque<Instant>,
    /// The due time and the producer epoch of each request in flight.
    pub sent: VecDeque<(Instant, i16)>,
    inbox: Inbox,
    pub is_writable: bool,
    /// Set when a leader was not ready. The caller resets it.
    pub is_early: bool,
    is_floor: bool,
}

impl Connection {
    pub fn new(
        stream: Stream,
        requests: Arc<Vec<PreparedRequest>>,
        next: usize,
        producer: Option<Producer>,
        is_floor: bool,
    ) -> Connection {
        let (wanted, sent, inbox) = (VecDeque::new(), VecDeque::new(), Inbox::default());
        Connection {
            stream,
            requests,
            next,
            rng: None,
            producer,
            frame: Vec::new(),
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
        while self.is_writable {
            let is_idle = self.written == self.frame.len() && !self.begin_request();
            let result =
                if is_idle { self.stream.flush().map(|()| 0) } else { self.stream.write(&self.frame[self.written..]) };
            match result {
                Ok(_) if is_idle => break,
                Ok(n) => self.written += n,
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_writable = false,
                Err(error) => return Err(format!("a broker closed a connection: {error}")),
            }
        }
        Ok(())
    }

    /// Returns false if no request is due, or too many are in flight.
    fn begin_request(&mut self) -> bool {
        let Some(due) = self.wanted.pop_front_if(|_| self.sent.len() < IN_FLIGHT) else { return false };
        let number = self.rng.as_mut().map_or(self.next, |rng| rng.usize(..));
        let request = &self.requests[number % self.requests.len()];
        self.frame.clone_from(&request.frame);
        if let Some(producer) = &mut self.producer {
            for (partition, place) in &request.batches {
                producer.stamp(&mut self.frame[place.clone()], *partition, request.records);
            }
        }
        self.sent.push_back((due, self.producer.as_ref().map_or(0, Producer::epoch)));
        (self.next, self.written) = (self.next + 1, 0);
        true
    }

    /// Returns the number of responses. Unless `is_measured`, errors from a leader that is not ready are tolerated.
    pub fn read(&mut self, latencies: &mut Latencies, is_measured: bool) -> Result<u64, Failure> {
        let mut count = 0;
        loop {
            let has_more =
                self.inbox.fill(&mut self.stream).map_err(|e| format!("a broker closed a connection: {e}"))?;
            while let Some(frame) = self.inbox.frame() {
                let (due, epoch) = self.sent.pop_front().ok_or("an answer too many")?;
                if !self.is_floor && !is_taken(frame, is_measured)? {
                    self.is_early = true;
                    self.producer.iter_mut().for_each(|producer| producer.on_refused(epoch));
                }
                latencies.add(due.elapsed());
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
        // The batches behind a refused one are out of sequence.
        ErrorCode::NotLeaderOrFollower
        | ErrorCode::UnknownTopicOrPartition
        | ErrorCode::NotEnoughReplicas
        | ErrorCode::OutOfOrderSequenceNumber
            if !is_measured =>
        {
            Ok(false)
        }
        code => Err(format!("a record was refused: {}", code.name())),
    }
}

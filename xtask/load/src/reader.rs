//! A consumer's connection to one node. It fetches a topic's partitions on that leader, with Kafka's consumer defaults.

use std::io::{ErrorKind, Write};

use floor::Inbox;
use mio::net::TcpStream;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::header::{decode_response, encode_request};
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::records::Batches;

use crate::Failure;
use crate::nodes::CLIENT_ID;

/// The last Fetch version that identifies topics by name.
const FETCH: i16 = 12;
const MAX_WAIT_MS: i32 = 500;
const BYTES_MAX: i32 = 50 << 20;
const PARTITION_BYTES_MAX: i32 = 1 << 20;
pub const OVERTAKEN: &str = "retention has overtaken a reader";

#[derive(Clone, Copy, PartialEq)]
pub enum Begin {
    WithLoad,
    WhenMeasured,
}

pub struct Reader {
    stream: TcpStream,
    /// Empty for the floor.
    topic: String,
    positions: Vec<Position>,
    request: Vec<u8>,
    written: usize,
    inbox: Inbox,
    is_writable: bool,
    may_ask: bool,
}

#[derive(Clone, Copy)]
struct Position {
    partition: i32,
    offset: i64,
    has_caught_up: bool,
}

impl Reader {
    /// Creates a reader of these partitions. The floor ignores them and returns all its data.
    pub fn new(stream: TcpStream, topic: &str, partitions: &[i32], begin: Begin) -> Result<Reader, Failure> {
        let position = |partition: &i32| Position { partition: *partition, offset: 0, has_caught_up: false };
        let mut reader = Reader {
            stream,
            topic: topic.to_owned(),
            positions: partitions.iter().map(position).collect(),
            request: Vec::new(),
            written: 0,
            inbox: Inbox::default(),
            is_writable: false,
            may_ask: begin == Begin::WithLoad,
        };
        reader.ask()?;
        Ok(reader)
    }

    /// Called when the measurement starts.
    pub fn measured(&mut self) -> Result<(), Failure> {
        self.may_ask = true;
        self.write()
    }

    /// Sets the first offset of a partition, before the first event.
    pub fn seek(&mut self, partition: i32, offset: i64) -> Result<(), Failure> {
        self.positions.iter_mut().filter(|at| at.partition == partition).for_each(|at| at.offset = offset);
        self.ask()
    }

    pub fn has_caught_up(&self) -> bool {
        self.positions.iter().all(|position| position.has_caught_up)
    }

    fn ask(&mut self) -> Result<(), Failure> {
        self.written = 0;
        if self.topic.is_empty() {
            self.request = floor::request(floor::READ, 0, &[]);
            return Ok(());
        }
        let partition = |position: &Position| FetchPartition {
            partition: position.partition,
            fetch_offset: position.offset,
            partition_max_bytes: PARTITION_BYTES_MAX,
            ..Default::default()
        };
        let partitions = self.positions.iter().map(partition).collect();
        let topic = FetchTopic { topic: self.topic.as_str().into(), partitions, ..Default::default() };
        let request = FetchRequest {
            max_wait_ms: MAX_WAIT_MS,
            min_bytes: 1,
            max_bytes: BYTES_MAX,
            topics: vec![topic],
            ..Default::default()
        };
        let encoded = encode_request(ApiKey::Fetch, FETCH, 1, Some(CLIENT_ID), &request);
        self.request = encoded.map_err(|e| e.to_string())?;
        Ok(())
    }

    fn write(&mut self) -> Result<(), Failure> {
        while self.may_ask && self.is_writable && self.written < self.request.len() {
            match self.stream.write(&self.request[self.written..]) {
                Ok(n) => self.written += n,
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_writable = false,
                Err(error) => return Err(format!("a broker closed a reader's connection: {error}")),
            }
        }
        Ok(())
    }

    /// Returns the number of batch bytes received.
    pub fn on_event(&mut self, is_writable: bool) -> Result<u64, Failure> {
        self.is_writable |= is_writable;
        let mut bytes = 0;
        loop {
            let has_more = self.inbox.fill(&mut self.stream).map_err(|e| format!("a reader's connection: {e}"))?;
            if let Some(frame) = self.inbox.frame() {
                bytes += match self.topic.is_empty() {
                    true => frame.len() as u64,
                    false => take(&mut self.positions, frame)?,
                };
                self.ask()?;
            }
            if !has_more {
                break;
            }
        }
        self.write()?;
        Ok(bytes)
    }
}

fn take(positions: &mut [Position], frame: &[u8]) -> Result<u64, Failure> {
    let (_, response) = decode_response::<FetchRequest<'_>>(frame, FETCH).map_err(|e| e.to_string())?;
    let mut bytes = 0;
    for part in response.responses.iter().flat_map(|topic| &topic.partitions) {
        match ErrorCode::from_i16(part.error_code) {
            ErrorCode::None => {}
            // The topic is new, and the leader may not know it yet.
            ErrorCode::NotLeaderOrFollower | ErrorCode::UnknownTopicOrPartition => continue,
            ErrorCode::OffsetOutOfRange => return Err(OVERTAKEN.to_owned()),
            code => return Err(format!("a fetch was refused: {}", code.name())),
        }
        let position = positions.iter_mut().find(|position| position.partition == part.partition_index);
        let position = position.ok_or("the partition was not requested")?;
        for batch in Batches::new(part.records.as_ref().map_or(&[], |records| records.bytes())) {
            let batch = batch.map_err(|e| e.to_string())?;
            position.offset = batch.header.next_offset().0;
            bytes += batch.bytes.len() as u64;
        }
        position.has_caught_up = position.offset >= part.high_watermark;
    }
    Ok(bytes)
}

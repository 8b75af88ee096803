//! The clients that only the tiered runs have.

use std::collections::VecDeque;

use protocol::api::ApiKey;
use protocol::messages::ProduceRequest;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::records::{BatchBuilder, BatchHeader, BatchSpec};
use protocol::time::Now;
use protocol::wire::{Records, Uuid};

use super::ARCHIVE;
use super::rereader::Rereader;
use crate::checkers::Checkers;
use crate::client::{ClientRequest, MetadataCache, Reply, To, accept, decoded, frame};

const PRODUCE_VERSION: i16 = 13;

pub enum TieredClient {
    Writer(Writer),
    Rereader(Rereader),
    /// It sends each request once, and ignores the response.
    Admin(VecDeque<ClientRequest>),
}

impl TieredClient {
    pub fn topics(&self) -> Vec<&'static str> {
        match self {
            TieredClient::Writer(_) => vec![ARCHIVE],
            TieredClient::Rereader(reader) => vec![reader.topic],
            TieredClient::Admin(_) => Vec::new(),
        }
    }

    pub fn next_request(&mut self, metadata_cache: &MetadataCache, now: Now) -> Result<ClientRequest, i64> {
        match self {
            TieredClient::Writer(writer) => writer.next_request(metadata_cache, now),
            TieredClient::Rereader(reader) => reader.next_request(metadata_cache, now),
            TieredClient::Admin(requests) => requests.pop_front().ok_or(now.mono_ms + 100),
        }
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        match self {
            TieredClient::Writer(writer) => writer.on_response(reply, checkers),
            TieredClient::Rereader(reader) => reader.on_response(reply, checkers),
            TieredClient::Admin(_) => Ok(()),
        }
    }

    pub fn on_lost(&mut self) {
        if let TieredClient::Rereader(reader) = self {
            reader.on_lost();
        }
    }

    pub fn drain(&mut self) {
        match self {
            TieredClient::Writer(writer) => writer.next_at_ms = i64::MAX,
            TieredClient::Rereader(reader) => reader.stop_after(0),
            TieredClient::Admin(_) => {}
        }
    }
}

/// A producer of [`ARCHIVE`]. It has no producer id, because that topic may lose its records.
pub struct Writer {
    partition: i32,
    /// The topic id and the checksum of the last batch.
    sent: (Uuid, u32),
    next_at_ms: i64,
    rng: fastrand::Rng,
}

impl Writer {
    pub fn new(partition: i32, seed: u64) -> Writer {
        Writer { partition, sent: (Uuid::ZERO, 0), next_at_ms: 0, rng: fastrand::Rng::with_seed(seed) }
    }

    fn next_request(&mut self, metadata_cache: &MetadataCache, now: Now) -> Result<ClientRequest, i64> {
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms.min(now.mono_ms + 1_000));
        }
        self.next_at_ms = now.mono_ms + self.rng.i64(0..200);
        let mut builder = BatchBuilder::new(BatchSpec::default());
        for _ in 0..self.rng.u8(1..4) {
            let value = self.rng.u64(..).to_string().repeat(self.rng.usize(1..6));
            builder.append(now.wall_ms, None, Some(value.as_bytes()), &[]);
        }
        let (batch, topic_id) = (builder.build(), metadata_cache.topic_id(ARCHIVE));
        self.sent = (topic_id, BatchHeader::parse(&batch).expect("it was just built").crc);
        let records = Some(Records::Inline(batch.into()));
        let partition_data = vec![PartitionProduceData { index: self.partition, records, ..Default::default() }];
        let topic_data = vec![TopicProduceData { topic_id, partition_data, ..Default::default() }];
        let request = ProduceRequest { acks: -1, timeout_ms: 1_000, topic_data, ..Default::default() };
        let frame = frame(ApiKey::Produce, PRODUCE_VERSION, &request);
        Ok(ClientRequest::new(To::Leader(ARCHIVE, self.partition), ApiKey::Produce, frame))
    }

    fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<ProduceRequest<'_>>(reply.frame, PRODUCE_VERSION)?;
        let part = response.responses.first().and_then(|topic| topic.partition_responses.first());
        let part = part.ok_or("the response lacks the partition")?;
        accept(part.error_code)?;
        let (topic_id, crc) = self.sent;
        checkers.remote_logs.history(ARCHIVE, topic_id, self.partition).on_acknowledged(part.base_offset, crc);
        Ok(())
    }
}

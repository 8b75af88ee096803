//! An idempotent producer, like Kafka's clients by default. It retries a batch with the same
//! sequence numbers until it is acknowledged, and only then sends the next.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{InitProducerIdRequest, ProduceRequest};
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::time::Now;
use protocol::wire::Records;

use crate::checkers::compacted::key_of;
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, TOPIC, To, accept, decoded, frame};
use crate::simulation::NODES;

const INIT_VERSION: i16 = 5;
const PRODUCE_VERSION: i16 = 13;

struct Batch {
    values: Vec<String>,
    sequence: i32,
    timestamp: i64,
}

pub struct Producer {
    name: usize,
    partition: i32,
    id: Option<(i64, i16)>,
    sequence_next: i32,
    value_next: u64,
    batch: Option<Batch>,
    next_at_ms: i64,
    rng: fastrand::Rng,
    /// If set, the producer finishes its current batch and starts no new one.
    pub is_draining: bool,
    /// Records have keys, because the topic is compacted.
    has_keys: bool,
    /// The producer sends an acknowledged batch again for this long, as if the responses were lost.
    repeats_ms: i64,
}

impl Producer {
    pub fn new(name: usize, partition: i32, has_keys: bool, seed: u64) -> Self {
        Producer {
            name,
            partition,
            id: None,
            sequence_next: 0,
            value_next: 0,
            batch: None,
            next_at_ms: 0,
            rng: fastrand::Rng::with_seed(seed),
            is_draining: false,
            has_keys,
            repeats_ms: 0,
        }
    }

    /// The retries go on until only remote storage has the batch.
    pub fn repeating(self) -> Self {
        Producer { repeats_ms: 20_000, ..self }
    }

    pub fn is_done(&self) -> bool {
        self.is_draining && self.batch.is_none()
    }

    /// Returns the next request, or the time at which there will be one.
    pub fn next_request(&mut self, metadata_cache: &MetadataCache, now: Now) -> Result<ClientRequest, i64> {
        let Some((producer_id, producer_epoch)) = self.id else {
            let request = InitProducerIdRequest {
                transactional_id: None,
                transaction_timeout_ms: i32::MAX,
                producer_id: -1,
                producer_epoch: -1,
                ..Default::default()
            };
            let frame = frame(ApiKey::InitProducerId, INIT_VERSION, &request);
            let node = self.rng.i32(1..=NODES);
            return Ok(ClientRequest::new(To::Node(node), ApiKey::InitProducerId, frame));
        };
        if self.repeats_ms > 0 && now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        if self.batch.is_none() {
            if self.is_draining || now.mono_ms < self.next_at_ms {
                return Err(if self.is_draining { now.mono_ms + 1_000 } else { self.next_at_ms });
            }
            let count = self.rng.u64(1..4);
            let values = (self.value_next..self.value_next + count).map(|n| format!("{}:{n}", self.name)).collect();
            self.value_next += count;
            self.batch = Some(Batch { values, sequence: self.sequence_next, timestamp: now.wall_ms });
            self.sequence_next += count as i32;
        }
        let batch = self.batch.as_ref().expect("made above");
        let spec = BatchSpec { producer_id, producer_epoch, base_sequence: batch.sequence, ..Default::default() };
        let mut builder = BatchBuilder::new(spec);
        for value in &batch.values {
            let key = key_of(value).filter(|_| self.has_keys).map(|(key, _)| key);
            builder.append(batch.timestamp, key.as_deref().map(str::as_bytes), Some(value.as_bytes()), &[]);
        }
        let records = Some(Records::Inline(builder.build().into()));
        let data = PartitionProduceData { index: self.partition, records, ..Default::default() };
        let topic = TopicProduceData {
            topic_id: metadata_cache.topic_id(TOPIC),
            partition_data: vec![data],
            ..Default::default()
        };
        let request = ProduceRequest { acks: -1, timeout_ms: 1_000, topic_data: vec![topic], ..Default::default() };
        let frame = frame(ApiKey::Produce, PRODUCE_VERSION, &request);
        Ok(ClientRequest::new(To::Leader(TOPIC, self.partition), ApiKey::Produce, frame))
    }

    pub fn on_response(&mut self, key: ApiKey, frame: &[u8], now: Now, checkers: &mut Checkers) -> Result<(), String> {
        if key == ApiKey::InitProducerId {
            let response = decoded::<InitProducerIdRequest<'_>>(frame, INIT_VERSION)?;
            accept(response.error_code)?;
            checkers.acknowledged.on_producer_id(response.producer_id, &mut checkers.violations);
            self.id = Some((response.producer_id, response.producer_epoch));
            return Ok(());
        }
        let response = decoded::<ProduceRequest<'_>>(frame, PRODUCE_VERSION)?;
        let part = response.responses.first().and_then(|topic| topic.partition_responses.first());
        let part = part.ok_or("the response lacks the partition")?;
        match ErrorCode::from_i16(part.error_code) {
            ErrorCode::None => {}
            // An earlier attempt was written, too long ago for the broker to know its offset.
            ErrorCode::DuplicateSequenceNumber => {}
            error @ (ErrorCode::NotLeaderOrFollower
            | ErrorCode::UnknownTopicOrPartition
            | ErrorCode::UnknownTopicId
            | ErrorCode::NotEnoughReplicas
            | ErrorCode::NotEnoughReplicasAfterAppend
            | ErrorCode::RequestTimedOut
            | ErrorCode::LeaderNotAvailable
            | ErrorCode::FencedLeaderEpoch
            | ErrorCode::KafkaStorageError) => return Err(error.to_string()),
            error => {
                // All earlier batches were acknowledged, so this one cannot be out of order.
                let first = self.batch.as_ref().map(|batch| batch.values[0].clone());
                checkers.violation(
                    Checker::Producer,
                    format!("the batch of {first:?} for partition {} was refused: {error}", self.partition),
                );
                return Err(error.to_string());
            }
        }
        let offset = (part.error_code == 0).then_some(part.base_offset);
        let is_repeated = |batch: &&Batch| !self.is_draining && now.wall_ms < batch.timestamp + self.repeats_ms;
        if let Some(batch) = self.batch.as_ref().filter(is_repeated) {
            checkers.acknowledged.on_acknowledged(self.partition, offset, batch.values.clone());
            self.next_at_ms = now.mono_ms + self.rng.i64(0..1_000);
            return Ok(());
        }
        if let Some(batch) = self.batch.take() {
            checkers.acknowledged.on_acknowledged(self.partition, offset, batch.values);
            // Simulate a restart of the producer.
            if self.rng.u8(0..20) == 0 {
                (self.id, self.sequence_next) = (None, 0);
            }
        }
        self.next_at_ms = now.mono_ms + self.rng.i64(0..40);
        Ok(())
    }
}

//! A consumer of one partition that transactions write to. With read_committed it filters out
//! aborted records as real clients do, using the response's list of aborted transactions and the
//! markers. With read_uncommitted it takes every record.

use std::collections::BTreeSet;

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::fetch_response::PartitionData;
use protocol::records::{Batches, ControlRecordType, Scratch};

use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, OUTPUT, Reply, To, decoded, frame};

pub const FETCH_VERSION: i16 = 17;

/// `isolation.level`, with its number on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    Uncommitted = 0,
    Committed = 1,
}

pub struct Reader {
    pub topic: &'static str,
    pub partition: i32,
    pub isolation: Isolation,
    pub position: i64,
    /// The values from the leader's last response.
    pub high_watermark: i64,
    pub last_stable_offset: i64,
    scratch: Scratch,
}

/// Returns the offset and value of each record that the response does not list as aborted, and the
/// next fetch offset.
pub fn read(
    part: &PartitionData<'_>,
    position: i64,
    scratch: &mut Scratch,
) -> Result<(Vec<(i64, String)>, i64), String> {
    let mut aborted: Vec<(i64, i64)> =
        part.aborted_transactions.iter().flatten().map(|a| (a.first_offset, a.producer_id)).collect();
    aborted.sort_unstable();
    let mut aborted = aborted.into_iter().peekable();
    let mut aborting = BTreeSet::new();
    let mut records_read = Vec::new();
    let mut next = position;
    let bytes = part.records.as_ref().map_or(&[][..], |records| records.bytes());
    for batch in Batches::new(bytes) {
        let batch = batch.map_err(|error| error.to_string())?;
        batch.verify_crc().map_err(|error| error.to_string())?;
        let (producer, last) = (batch.header.producer_id, batch.header.last_offset().0);
        while let Some((_, producer)) = aborted.next_if(|(first, _)| *first <= last) {
            aborting.insert(producer);
        }
        if batch.header.is_control() {
            let mut records = batch.records(scratch).map_err(|error| error.to_string())?;
            let marker = records.next().and_then(Result::ok).and_then(|record| record.key);
            if marker.and_then(ControlRecordType::parse) == Some(ControlRecordType::Abort) {
                aborting.remove(&producer);
            }
        } else if !(batch.header.is_transactional() && aborting.contains(&producer)) {
            for record in batch.records(scratch).map_err(|error| error.to_string())? {
                let record = record.map_err(|error| error.to_string())?;
                if record.offset.0 >= position {
                    let value = String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned();
                    records_read.push((record.offset.0, value));
                }
            }
        }
        next = next.max(batch.header.next_offset().0);
    }
    Ok((records_read, next))
}

pub fn fetch(
    metadata_cache: &MetadataCache,
    (topic, partition): (&'static str, i32),
    position: i64,
    isolation: Isolation,
) -> ClientRequest {
    let part = FetchPartition {
        partition,
        fetch_offset: position,
        current_leader_epoch: -1,
        partition_max_bytes: 4_000,
        ..Default::default()
    };
    let request = FetchRequest {
        max_wait_ms: 100,
        min_bytes: 1,
        max_bytes: 10_000,
        isolation_level: isolation as i8,
        session_epoch: -1,
        topics: vec![FetchTopic {
            topic_id: metadata_cache.topic_id(topic),
            partitions: vec![part],
            ..Default::default()
        }],
        ..Default::default()
    };
    ClientRequest::new(To::Leader(topic, partition), ApiKey::Fetch, frame(ApiKey::Fetch, FETCH_VERSION, &request))
}

impl Reader {
    pub fn new(topic: &'static str, partition: i32, isolation: Isolation) -> Self {
        let scratch = Scratch::default();
        Reader { topic, partition, isolation, position: 0, high_watermark: 0, last_stable_offset: 0, scratch }
    }

    pub fn next_request(&mut self, metadata_cache: &MetadataCache) -> ClientRequest {
        fetch(metadata_cache, (self.topic, self.partition), self.position, self.isolation)
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<FetchRequest<'_>>(reply.frame, FETCH_VERSION)?;
        let part = response.responses.first().and_then(|topic| topic.partitions.first());
        let part = part.ok_or("the response lacks the partition")?;
        match ErrorCode::from_i16(part.error_code) {
            ErrorCode::None => {}
            error @ ErrorCode::OffsetOutOfRange => {
                let (topic, partition, position) = (self.topic, self.partition, self.position);
                checkers.violation(
                    Checker::Consumer,
                    format!("offset {position} of {topic}-{partition} was readable and is gone"),
                );
                return Err(error.to_string());
            }
            error => return Err(error.to_string()),
        }
        let place = (self.topic, self.partition);
        checkers.high_watermark.on_fetched(place.0, place.1, part.high_watermark);
        checkers.transactions.on_last_stable_offset(place, part.last_stable_offset);
        self.high_watermark = part.high_watermark;
        self.last_stable_offset = part.last_stable_offset;
        let (records_read, next) = read(part, self.position, &mut self.scratch)?;
        for (offset, value) in records_read {
            if self.isolation == Isolation::Uncommitted {
                checkers.transactions.on_read_uncommitted(place, offset, &value);
                continue;
            }
            if offset >= part.last_stable_offset {
                checkers.violation(
                    Checker::Consumer,
                    format!("{value} at {offset} was read beyond {}", part.last_stable_offset),
                );
            }
            checkers.transactions.on_read_committed(place, offset, &value);
            if self.topic == OUTPUT {
                checkers.pipeline.on_read_committed(self.partition, offset, &value);
            }
        }
        self.position = next;
        Ok(())
    }
}

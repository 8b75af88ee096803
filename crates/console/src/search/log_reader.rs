//! Reads one topic's records from the partition leaders. Every fetch waits for its turn in the node's [`Budget`].

use std::time::Duration;

use protocol::enums::list_offsets_timestamp::EARLIEST;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::records::{Batches, Record, RecordError, Scratch};
use protocol::wire::Uuid;
use tools::client::{Client, ClientError, Target, Topics};

use super::Budget;
use crate::api::ApiError;

/// A fetch is tried this often, because its leader may have changed.
const ATTEMPTS: usize = 3;
const FETCH_WAIT_MS: i32 = 500;
const THROTTLE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Each record is charged this much in addition to its content.
const RECORD_COST: usize = 8;
/// A turn ends with the batch that exceeds this much uncompressed and decoded content.
const TURN_BYTES_MAX: usize = 8 << 20;

#[derive(Debug)]
pub enum ReadError {
    /// The visitor may not read the topic.
    Denied(String),
    /// Retention has deleted the offset, and the log now begins at `start`.
    Deleted {
        start: i64,
    },
    /// The visitor's quota is used up for now.
    Throttled,
    Unavailable(String),
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> ApiError {
        match error {
            ReadError::Denied(why) => ApiError::forbidden(why),
            ReadError::Deleted { start } => {
                ApiError::not_found(format!("the record was deleted; the partition now begins at offset {start}"))
            }
            ReadError::Throttled => "a quota delays this user's reads; try again".to_owned().into(),
            ReadError::Unavailable(why) => why.into(),
        }
    }
}

pub trait RecordSource {
    /// Returns batches from the one that holds `offset`. The first is complete, even if it exceeds `max_bytes`.
    fn fetch(&mut self, partition: i32, offset: i64, max_bytes: usize) -> Result<Vec<u8>, ReadError>;
}

pub struct TopicSource<'a> {
    pub client: &'a mut Client,
    pub topic: &'a str,
}

impl RecordSource for TopicSource<'_> {
    fn fetch(&mut self, partition: i32, offset: i64, max_bytes: usize) -> Result<Vec<u8>, ReadError> {
        let mut why = String::new();
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                std::thread::sleep(self.client.settings.retry_backoff);
                let _ = self.client.refresh_once(Topics::Named(&[self.topic]), false);
            }
            match self.fetch_once(partition, offset, max_bytes as i32) {
                Ok((bytes, _)) if !bytes.is_empty() => return Ok(bytes),
                Ok((_, throttle_ms @ 1..)) => {
                    std::thread::sleep(Duration::from_millis(throttle_ms as u64).min(THROTTLE_WAIT_MAX));
                    return Err(ReadError::Throttled);
                }
                Ok(_) => why = format!("its leader returns no records from offset {offset}"),
                Err(error) if error.code() == Some(ErrorCode::TopicAuthorizationFailed) => {
                    return Err(ReadError::Denied(format!("this user may not read the topic {}", self.topic)));
                }
                Err(error) if error.code() == Some(ErrorCode::OffsetOutOfRange) => {
                    return Err(self.out_of_range(partition, offset));
                }
                Err(error) => why = error.to_string(),
            }
        }
        Err(ReadError::Unavailable(why))
    }
}

impl TopicSource<'_> {
    /// Returns the batches and the throttle time.
    fn fetch_once(&mut self, partition: i32, fetch_offset: i64, max_bytes: i32) -> Result<(Vec<u8>, i32), ClientError> {
        let (name, metadata) = (self.topic, &self.client.metadata);
        let leader = metadata.leader(name, partition);
        let leader =
            leader.ok_or_else(|| ClientError::server(ErrorCode::LeaderNotAvailable, Some("it has no leader")))?;
        let id = metadata.topics.get(name).map_or(Uuid::ZERO, |topic| topic.id);
        let build = |version: i16| {
            let (name, topic_id) = if version >= FetchTopic::TOPIC_ID_SINCE { ("", id) } else { (name, Uuid::ZERO) };
            let wanted =
                FetchPartition { partition, fetch_offset, partition_max_bytes: max_bytes, ..Default::default() };
            let topics =
                vec![FetchTopic { topic: name.into(), topic_id, partitions: vec![wanted], ..Default::default() }];
            FetchRequest {
                max_wait_ms: FETCH_WAIT_MS,
                min_bytes: 1,
                max_bytes,
                session_epoch: -1,
                topics,
                ..Default::default()
            }
        };
        let answer = self.client.once(Target::Broker(leader), build)?;
        let response = answer.get()?;
        let data = response.responses.first().and_then(|topic| topic.partitions.first());
        match ErrorCode::from_i16(data.map_or(response.error_code, |data| data.error_code)) {
            ErrorCode::None => {
                let records = data.and_then(|data| data.records.as_ref());
                Ok((records.map(|records| records.bytes().to_vec()).unwrap_or_default(), response.throttle_time_ms))
            }
            code => Err(ClientError::server(code, None)),
        }
    }

    fn out_of_range(&mut self, partition: i32, offset: i64) -> ReadError {
        let key = (self.topic.to_owned(), partition);
        match self.client.offsets(&[(key.clone(), EARLIEST)], false).remove(&key) {
            Some(Ok(start)) if start.offset > offset => ReadError::Deleted { start: start.offset },
            _ => ReadError::Unavailable(format!("it has no offset {offset}")),
        }
    }
}

pub struct LogReader<'a, S> {
    source: S,
    budget: &'a Budget,
    scratch: Scratch,
    /// The bytes that have been fetched.
    pub bytes: usize,
}

pub struct ReadProgress {
    /// The offset after the last batch that was read.
    pub next_offset: i64,
    /// The size of the batches that overlap the wanted offsets.
    pub bytes_in_range: usize,
}

impl<'a, S: RecordSource> LogReader<'a, S> {
    pub fn new(source: S, budget: &'a Budget) -> Self {
        LogReader { source, budget, scratch: Scratch::default(), bytes: 0 }
    }

    /// Fetches once at `offset`, and passes the `wanted` records to `take`. It returns the bytes of its own work, which are
    /// charged to the budget together with the uncompressed records.
    pub fn read(
        &mut self,
        partition: i32,
        offset: i64,
        wanted: std::ops::Range<i64>,
        max_bytes: usize,
        mut take: impl FnMut(&Record<'_>) -> usize,
    ) -> Result<ReadProgress, ReadError> {
        let mut turn = self.budget.take_turn();
        let bytes = self.source.fetch(partition, offset, max_bytes)?;
        (self.bytes, turn.bytes) = (self.bytes + bytes.len(), bytes.len());
        let damaged =
            |error: RecordError| ReadError::Unavailable(format!("a batch after offset {offset} is damaged: {error}"));
        let (mut progress, mut work) = (ReadProgress { next_offset: offset, bytes_in_range: 0 }, 0);
        for batch in Batches::new(&bytes) {
            let batch = batch.map_err(damaged)?;
            progress.next_offset = progress.next_offset.max(batch.header.next_offset());
            if batch.header.base_offset >= wanted.end {
                break;
            }
            progress.bytes_in_range += batch.bytes.len();
            if batch.header.is_control() {
                continue;
            }
            batch.verify_crc().map_err(damaged)?;
            for record in batch.records(&mut self.scratch).map_err(damaged)? {
                let record = record.map_err(damaged)?;
                work += RECORD_COST + size(&record) + if wanted.contains(&record.offset) { take(&record) } else { 0 };
            }
            turn.bytes = work.max(bytes.len());
            // Highly compressed batches would otherwise make one turn arbitrarily long.
            if work > TURN_BYTES_MAX {
                progress.bytes_in_range = progress.bytes_in_range.max(work);
                break;
            }
        }
        match progress.next_offset > offset {
            true => Ok(progress),
            false => Err(ReadError::Unavailable(format!("its leader returns no complete batch at offset {offset}"))),
        }
    }
}

fn size(record: &Record<'_>) -> usize {
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    len(record.key)
        + len(record.value)
        + record.headers.clone().map(|(name, value)| 2 + name.len() + len(value)).sum::<usize>()
}

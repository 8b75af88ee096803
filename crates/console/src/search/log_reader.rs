//! Reads one topic's records from the partition leaders. Every fetch waits for its turn in the node's [`Budget`], and
//! batches are decompressed within the request's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use protocol::enums::list_offsets_timestamp::EARLIEST;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::records::{Batch, Batches, Compression, DECOMPRESSED_BYTES_MAX, Record, RecordError, Scratch};
use protocol::wire::Uuid;
use tools::client::{Client, ClientError, Target, Topics};

use super::budget::{Budget, Turn};
use super::transactions::FetchedBatches;
use crate::api::ApiError;
use crate::memory::{Lease, SessionMemory, Shortage};

/// A fetch is tried this often, because its leader may have changed.
const ATTEMPTS: usize = 3;
const FETCH_WAIT_MS: i32 = 500;
const THROTTLE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Each record is charged this much in addition to its content.
const RECORD_COST: usize = 8;
/// A turn ends with the batch that exceeds this much uncompressed and decoded content.
const TURN_BYTES_MAX: usize = 8 << 20;
/// A batch does not state its uncompressed size, so the room for it starts here and doubles until it fits. Each size is a little
/// above a power of two, as batches with a record of a round size are.
const ROOM_BYTES_FIRST: usize = 144 << 10;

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
    Memory(Shortage),
}

impl From<Shortage> for ReadError {
    fn from(shortage: Shortage) -> ReadError {
        ReadError::Memory(shortage)
    }
}

impl From<RecordError> for ReadError {
    fn from(error: RecordError) -> ReadError {
        ReadError::Unavailable(format!("a batch is damaged: {error}"))
    }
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
            ReadError::Memory(shortage) => shortage.into(),
        }
    }
}

pub trait RecordSource {
    /// Returns batches from the one that holds `offset`. The first is complete, even if it exceeds `max_bytes`.
    fn fetch(&mut self, partition: i32, offset: i64, max_bytes: usize) -> Result<FetchedBatches, ReadError>;
}

/// The batches and the throttle time.
type FetchResult = Result<(FetchedBatches, i32), ClientError>;

pub struct TopicSource<'a> {
    client: &'a mut Client,
    topic: &'a str,
    /// The last stable offsets of the partitions in which transactions have appeared.
    stable_ends: BTreeMap<i32, i64>,
}

impl RecordSource for TopicSource<'_> {
    fn fetch(&mut self, partition: i32, offset: i64, max_bytes: usize) -> Result<FetchedBatches, ReadError> {
        let mut why = String::new();
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                std::thread::sleep(self.client.settings.retry_backoff);
                let _ = self.client.refresh_once(Topics::Named(&[self.topic]), false);
            }
            match self.fetch_with_outcomes(partition, offset, max_bytes as i32) {
                Ok((batches, _)) if !batches.bytes.is_empty() => return Ok(batches),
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
                Err(ClientError::OverBudget(why)) => return Err(Shortage(why).into()),
                Err(error) => why = error.to_string(),
            }
        }
        Err(ReadError::Unavailable(why))
    }
}

impl<'a> TopicSource<'a> {
    pub fn new(client: &'a mut Client, topic: &'a str) -> TopicSource<'a> {
        TopicSource { client, topic, stable_ends: BTreeMap::new() }
    }

    /// Only a `read_committed` fetch names the aborted transactions, and only a `read_uncommitted` one reaches the end of the log.
    fn fetch_with_outcomes(&mut self, partition: i32, offset: i64, max_bytes: i32) -> FetchResult {
        let is_stable = self.stable_ends.get(&partition).is_some_and(|end| offset < *end);
        let has_batches = |result: &FetchResult| result.as_ref().is_ok_and(|(batches, _)| !batches.bytes.is_empty());
        let first = self.fetch_once(partition, offset, max_bytes, is_stable);
        let needs_other = match &first {
            _ if is_stable => !has_batches(&first),
            Ok((batches, _)) if batches.has_stable_transaction() => {
                self.stable_ends.insert(partition, batches.last_stable_offset);
                true
            }
            _ => false,
        };
        let second = needs_other.then(|| self.fetch_once(partition, offset, max_bytes, !is_stable));
        second.filter(has_batches).unwrap_or(first)
    }

    fn fetch_once(&mut self, partition: i32, fetch_offset: i64, max_bytes: i32, read_committed: bool) -> FetchResult {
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
                isolation_level: i8::from(read_committed),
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
                let batches = data.map_or_else(FetchedBatches::default, |data| {
                    let aborted = data.aborted_transactions.iter().flatten();
                    FetchedBatches {
                        bytes: data.records.as_ref().map(|records| records.bytes().to_vec()).unwrap_or_default(),
                        last_stable_offset: data.last_stable_offset,
                        aborted: read_committed
                            .then(|| aborted.map(|one| (one.first_offset, one.producer_id)).collect()),
                    }
                });
                Ok((batches, response.throttle_time_ms))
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
    pub memory: &'a SessionMemory,
    /// The bytes that have been fetched.
    pub bytes: usize,
}

/// The batches of one fetch. The turn lasts until this is dropped.
pub struct Fetch<'a> {
    batches: FetchedBatches,
    offset: i64,
    turn: Turn<'a>,
    memory: &'a SessionMemory,
}

pub struct ReadProgress {
    /// The offset after the last batch that was read.
    pub next_offset: i64,
    /// The number of transaction markers that were passed.
    pub markers: i64,
    /// The size of the batches that overlap the wanted offsets.
    pub bytes_in_range: usize,
    /// The offsets of a batch that is too large to decompress, up to the wanted end, and the reason. The read ends with that batch.
    pub skipped: Option<(Range<i64>, Shortage)>,
}

/// A visitor of records returns the bytes of its own work, which count against the rate together with the uncompressed records.
pub type Work = Result<usize, Shortage>;

impl<'a, S: RecordSource> LogReader<'a, S> {
    pub fn new(source: S, budget: &'a Budget, memory: &'a SessionMemory) -> Self {
        LogReader { source, budget, memory, bytes: 0 }
    }

    pub fn fetch(&mut self, partition: i32, offset: i64, max_bytes: usize) -> Result<Fetch<'a>, ReadError> {
        self.memory.account.check()?;
        let mut turn = self.budget.take_turn();
        let batches = turn.fetch(|| self.source.fetch(partition, offset, max_bytes))?;
        let bytes = &batches.bytes;
        self.memory.keep_fetched(bytes.len());
        (self.bytes, turn.bytes) = (self.bytes + bytes.len(), bytes.len());
        Ok(Fetch { batches, offset, turn, memory: self.memory })
    }

    /// Visits the `wanted` records of the batch in which they begin, and returns the offset after that batch.
    pub fn read_batch(
        &mut self,
        partition: i32,
        wanted: Range<i64>,
        take: impl FnMut(&Record<'_>) -> Work,
    ) -> Result<ReadProgress, ReadError> {
        let mut progress = self.fetch(partition, wanted.start, 1)?.visit(wanted, take)?;
        progress.skipped.take().map_or(Ok(progress), |(_, shortage)| Err(shortage.into()))
    }
}

impl Fetch<'_> {
    pub fn visit(
        &mut self,
        wanted: Range<i64>,
        mut take: impl FnMut(&Record<'_>) -> Work,
    ) -> Result<ReadProgress, ReadError> {
        let mut progress = ReadProgress { next_offset: self.offset, markers: 0, bytes_in_range: 0, skipped: None };
        let (mut unpacker, mut work, mut all_decoding) = (Unpacker::new(self.memory), 0, 0);
        for batch in Batches::new(&self.batches.bytes) {
            let batch = batch?;
            progress.next_offset = progress.next_offset.max(batch.header.next_offset().0);
            if batch.header.base_offset.0 >= wanted.end {
                break;
            }
            progress.bytes_in_range += batch.bytes.len();
            if batch.header.is_control() {
                progress.markers += 1;
                continue;
            }
            batch.verify_crc()?;
            let skipped = unpacker.for_each(&batch, |record| {
                let decoding = if wanted.contains(&record.offset.0) { take(record)? } else { 0 };
                self.turn.add_decoding(decoding);
                all_decoding += decoding;
                work += RECORD_COST + size(record) + decoding;
                Ok(())
            })?;
            if let Some(shortage) = skipped {
                progress.skipped =
                    Some((batch.header.base_offset.0..batch.header.next_offset().0.min(wanted.end), shortage));
                work += TURN_BYTES_MAX + self.memory.account.limit() / 2;
            }
            self.turn.bytes = (work - all_decoding).max(self.batches.bytes.len());
            // Highly compressed batches would otherwise make one turn arbitrarily long.
            if work > TURN_BYTES_MAX {
                progress.bytes_in_range = progress.bytes_in_range.max(work);
                break;
            }
        }
        match progress.next_offset > self.offset {
            true => Ok(progress),
            false => {
                Err(ReadError::Unavailable(format!("its leader returns no complete batch at offset {}", self.offset)))
            }
        }
    }

    /// Visits some records again, each with the outcome of its transaction if it has one.
    pub fn revisit(
        &mut self,
        offsets: &BTreeSet<i64>,
        mut take: impl FnMut(&Record<'_>, Option<&str>) -> Work,
    ) -> Result<(), ReadError> {
        if offsets.is_empty() {
            return Ok(());
        }
        let (mut unpacker, outcomes) = (Unpacker::new(self.memory), self.batches.outcomes());
        for batch in Batches::new(&self.batches.bytes).map_while(Result::ok).filter(|batch| !batch.header.is_control())
        {
            let (start, end) = (batch.header.base_offset.0, batch.header.next_offset().0);
            if offsets.range(start..).next().is_some_and(|first| *first < end) {
                batch.verify_crc()?;
                let outcome = outcomes.get(&batch.header.base_offset).copied();
                let skipped = unpacker.for_each(&batch, |record| {
                    self.turn.add_decoding(if offsets.contains(&record.offset.0) { take(record, outcome)? } else { 0 });
                    Ok(())
                })?;
                skipped.map_or(Ok(()), Err)?;
            }
        }
        Ok(())
    }

    /// Counts further work against the rate.
    pub fn charge(&mut self, bytes: usize) {
        self.turn.bytes += bytes;
    }
}

impl Drop for Fetch<'_> {
    fn drop(&mut self) {
        self.memory.keep_fetched(0);
    }
}

/// Decompresses batches into a buffer that it holds a lease for.
struct Unpacker<'a> {
    memory: &'a SessionMemory,
    scratch: Scratch,
    room_bytes: usize,
    lease: Lease,
}

impl Unpacker<'_> {
    fn new(memory: &SessionMemory) -> Unpacker<'_> {
        Unpacker {
            memory,
            scratch: Scratch::default(),
            room_bytes: ROOM_BYTES_FIRST,
            lease: memory.account.empty_lease(),
        }
    }

    /// Returns the shortage if the batch is too large for this request.
    fn for_each(
        &mut self,
        batch: &Batch<'_>,
        mut take: impl FnMut(&Record<'_>) -> Result<(), Shortage>,
    ) -> Result<Option<Shortage>, ReadError> {
        // A buffer is copied when it grows, and lz4 and zstd keep a block or a window beside it.
        let (copies_peak, copies) = match batch.header.compression()? {
            Compression::None => (0, 0),
            Compression::Gzip | Compression::Snappy => (2, 1),
            Compression::Lz4 | Compression::Zstd => (3, 2),
        };
        loop {
            let kept = self.lease.bytes().max(copies * self.room_bytes);
            if let Err(shortage) = self.lease.grow((copies_peak * self.room_bytes).saturating_sub(self.lease.bytes())) {
                *self = Unpacker::new(self.memory);
                return Ok(self.memory.account.check().map(|()| Some(shortage))?);
            }
            match batch.records_up_to(self.room_bytes, &mut self.scratch) {
                Ok(mut records) => {
                    self.lease.shrink_to(kept);
                    return records.try_for_each(|record| Ok(take(&record?)?)).map(|()| None);
                }
                Err(error) if error.is_over_limit() && self.room_bytes < DECOMPRESSED_BYTES_MAX => {
                    self.room_bytes = (2 * self.room_bytes).min(DECOMPRESSED_BYTES_MAX);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The bytes of a record's key, value and headers.
pub fn size(record: &Record<'_>) -> usize {
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    len(record.key)
        + len(record.value)
        + record.headers.clone().map(|(name, value)| 2 + name.len() + len(value)).sum::<usize>()
}

//! Finds the record batches that a share partition acquires from, and their bytes.
//!
//! The log knows the positions of its latest batches. For older ones a worker verifies a stretch of the log and returns its
//! headers, and that window serves the following fetches of all members.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use coordinator::share_partition::{AcquireLimits, LogBatch, Member, OffsetRange};
use protocol::error::ErrorCode;
use protocol::records::{BatchHeader, HEADER_LEN};
use protocol::{LeaderEpoch, Offset, PartitionKey};
use replication::{Isolation, Partition, ReadRequest};
use storage::{COPY_BYTES_MAX, LoadedRecords, ReadAnswer, ReadPlan, RecordQuery};

use super::{CacheKey, Delivery, OperationKind, SharePartitions};
use crate::client_key::ClientKey;
use crate::replicas::{ReadQuery, Replicas};
use crate::world::World;

/// The page cache keeps a window's bytes for at least this long.
const WINDOW_MS: i64 = 5_000;
/// A window holds several deliveries of the latest size, within these bounds.
const WINDOW_DELIVERIES: u32 = 4;
const WINDOW_BYTES_MIN: u32 = 256 << 10;
const WINDOW_BYTES_MAX: u32 = 4 << 20;
const FIRST_WINDOW_BYTES: u32 = 1 << 20;
/// The pause after a read that a change of the log has overtaken.
const RETRY_MS: i64 = 50;
/// A fetch waits this long for a worker's read, although its time is up or other partitions have records.
pub(super) const DISK_WAIT_MS: i64 = 500;
/// The longest wait for an overdue partition. Clients give up on a request after 30 s.
pub(super) const TURN_WAIT_MAX_MS: i64 = 10_000;
/// A partition is overdue if it has delivered nothing for this long. More frequent fetches find the window that an earlier one has
/// asked for, so they need not wait for it.
const OVERDUE_MS: i64 = 1_000;

/// How much of a response one partition may use.
pub(super) struct ByteBudget<'a> {
    pub client: ClientKey,
    pub bytes: u32,
    /// The first batch may have this size instead.
    pub first_batch: u32,
    /// No worker is started once the fetch's other partitions have used this up.
    pub read_ahead: &'a mut u32,
}

pub(super) enum ReadProgress {
    /// The records would lie in memory, and the member's client has no room for them.
    NoMemory,
    Delivered(Delivery),
    /// A worker has to read first. The partition counts as changed when it has.
    Reading,
    Nothing,
}

struct Window {
    records: LoadedRecords,
    batches: Vec<LogBatch>,
    expires_ms: i64,
    /// The read has waited for the memory of one copy of its records. Deliveries have not used this much of it yet.
    admitted_bytes: u32,
}

/// Bounds the memory of all windows. A window counts until its expiry, even if it is replaced earlier.
#[derive(Default)]
pub(super) struct WindowMemory {
    /// The share partition, the expiry and the size of each window, oldest first.
    windows: VecDeque<(CacheKey, i64, usize)>,
    bytes: usize,
}

impl WindowMemory {
    fn add(&mut self, key: CacheKey, expires_ms: i64, bytes: usize) {
        self.windows.push_back((key, expires_ms, bytes));
        self.bytes += bytes;
    }

    /// Returns the oldest window if it has expired or must make room. The latest one always stays.
    fn pop_surplus(&mut self, bytes_max: usize, now_ms: i64) -> Option<(CacheKey, i64)> {
        let is_full = self.bytes > bytes_max && self.windows.len() > 1;
        let (key, expires_ms, bytes) =
            self.windows.pop_front_if(|(_, expires_ms, _)| is_full || *expires_ms <= now_ms)?;
        self.bytes -= bytes;
        Some((key, expires_ms))
    }
}

/// A share partition's view of its log.
pub(super) struct LogReader {
    pub isolation: Isolation,
    window: Option<Window>,
    window_bytes: u32,
    is_reading: bool,
    retry_ms: Option<i64>,
    /// The start of the latest read, or of the first one in a series that has brought no window.
    read_since_ms: i64,
    /// The end of the latest read, if it has brought no window.
    overtaken_ms: Option<i64>,
    /// The duration of the latest read, until a fetch has used its window.
    unused_read_ms: i64,
    delivered_ms: Option<i64>,
}

impl LogReader {
    pub fn new(isolation: Isolation) -> LogReader {
        LogReader {
            isolation,
            window: None,
            window_bytes: FIRST_WINDOW_BYTES,
            is_reading: false,
            retry_ms: None,
            read_since_ms: 0,
            overtaken_ms: None,
            unused_read_ms: 0,
            delivered_ms: None,
        }
    }

    /// A window and a running read are valid only for their isolation level.
    pub fn set_isolation(&mut self, isolation: Isolation) {
        if isolation != self.isolation {
            *self = LogReader::new(isolation);
        }
    }

    pub fn is_busy(&self) -> bool {
        self.is_reading || self.retry_ms.is_some()
    }

    fn is_overdue(&self, now_ms: i64) -> bool {
        self.delivered_ms.is_none_or(|at_ms| now_ms - at_ms >= OVERDUE_MS)
    }

    /// Returns how long a fetch waits for the running read before it turns to other partitions. A hung disk thus delays them once. The
    /// wait is longer if the previous read came too late for its fetch, so that a slow disk gets its turn too.
    pub fn awaited_until_ms(&self, now_ms: i64) -> Option<i64> {
        let wait_ms = (DISK_WAIT_MS + 2 * self.unused_read_ms).min(TURN_WAIT_MAX_MS);
        (self.is_busy() && self.is_overdue(now_ms)).then_some(self.read_since_ms + wait_ms)
    }

    fn on_delivery(&mut self, bytes: u32, now_ms: i64) {
        (self.delivered_ms, self.unused_read_ms) = (Some(now_ms), 0);
        self.window_bytes = bytes.saturating_mul(WINDOW_DELIVERIES).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        self.window.iter_mut().for_each(|window| window.admitted_bytes = window.admitted_bytes.saturating_sub(bytes));
    }

    pub fn next_deadline(&self) -> i64 {
        self.window.as_ref().map_or(i64::MAX, |window| window.expires_ms).min(self.retry_ms.unwrap_or(i64::MAX))
    }

    pub fn expire(&mut self, now_ms: i64) {
        self.window.take_if(|window| window.expires_ms <= now_ms);
        self.retry_ms.take_if(|at_ms| *at_ms <= now_ms);
    }

    /// Counts the bytes from `offset` on, until there are `enough`.
    pub fn readable_bytes(&self, key: PartitionKey, offset: Offset, enough: u64, replicas: &Replicas) -> u64 {
        let count = |partition: &Partition| match partition.log().remote_head().contains(&offset) {
            true => enough,
            false => partition.log().bytes_from(offset, partition.readable_end(self.isolation), None, enough),
        };
        replicas.get(key).map_or(0, |partition| count(&partition))
    }

    /// Returns the window's batches from `offset` on, if it has that offset.
    fn window_at(&self, offset: Offset, partition: &Partition) -> Option<(&ReadPlan, &[LogBatch])> {
        let Window { records, batches, .. } = self.window.as_ref().filter(|window| window.records.offset <= offset)?;
        let batches = &batches[batches.partition_point(|batch| batch.offsets.end <= offset)..];
        (!batches.is_empty() && partition.log().may_serve(records)).then_some((&records.plan, batches))
    }
}

/// Returns the first batches, as far as they fit into the budget.
fn within_budget<'a>(batches: &'a [LogBatch], budget: &ByteBudget<'_>) -> &'a [LogBatch] {
    let Some(first) = batches.first().filter(|first| first.bytes <= budget.first_batch) else { return &[] };
    &batches[..batches.partition_point(|batch| batch.at + batch.bytes - first.at <= budget.bytes.max(first.bytes))]
}

/// Narrows a plan to the batches that overlap `offsets`.
fn slice(plan: &ReadPlan, batches: &[LogBatch], offsets: OffsetRange) -> ReadPlan {
    let first = &batches[batches.partition_point(|batch| batch.offsets.end <= offsets.start)];
    let last = &batches[batches.partition_point(|batch| batch.offsets.start < offsets.end) - 1];
    let (at, len) = (u64::from(first.at), last.at + last.bytes - first.at);
    let loaded = plan.loaded.as_ref().map(|bytes| bytes[(at - plan.at) as usize..][..len as usize].to_vec());
    ReadPlan { file: plan.file.clone(), at, len, base_offset: first.offsets.start, loaded }
}

/// Plans a read of the batches that overlap `wanted`. Returns `None` if a worker has to read them.
fn read_latest(
    key: PartitionKey,
    wanted: OffsetRange,
    (isolation, bytes_max): (Isolation, u32),
    replicas: &mut Replicas,
    world: &World<'_>,
) -> Result<Option<(ReadPlan, Vec<LogBatch>)>, ErrorCode> {
    let partition = replicas.leader_for_reads(key, world.image)?;
    if wanted.start < partition.log().local_start() {
        return Ok(None);
    }
    let end = wanted.end.min(partition.readable_end(isolation));
    let (mut batches, mut total) = (Vec::new(), 0);
    for batch in partition.log().cached_batches(wanted.start).take_while(|batch| batch.base_offset < end) {
        // Only its header tells an emptied batch, or one behind a gap, from a message of the old formats.
        let expected = batches.last().map_or(wanted.start, |last: &LogBatch| last.offsets.end);
        let needs_header = batch.bytes as usize == HEADER_LEN || batch.base_offset > expected;
        if (total > 0 && total + batch.bytes > bytes_max) || needs_header {
            break;
        }
        total += batch.bytes;
        let offsets = OffsetRange::new(batch.base_offset, batch.next_offset);
        batches.push(LogBatch {
            offsets,
            at: batch.at,
            bytes: batch.bytes,
            is_aborted: false,
            is_marker: batch.is_control,
        });
    }
    drop(partition);
    let Some(end) = batches.last().map(|last| last.offsets.end) else { return Ok(None) };
    let offset = wanted.start;
    let request = ReadRequest {
        offset,
        bytes_max: total,
        whole_first: true,
        isolation,
        leader_epoch: LeaderEpoch::NONE,
        last_fetched_epoch: LeaderEpoch::NONE,
    };
    let Some(read) = replicas.read_if_hot(key, &request, world)? else { return Ok(None) };
    // Only the headers say which batches belong to an aborted transaction.
    let plan = read.plan.filter(|_| read.aborted.iter().all(|aborted| aborted.first_offset >= end));
    Ok(plan.filter(|plan| plan.len == total).map(|plan| (plan, batches)))
}

/// Describes the batches that a worker has read, and frees their headers and aborted transactions.
fn log_batches(records: &mut LoadedRecords) -> Vec<LogBatch> {
    let aborted = std::mem::take(&mut records.aborted).into_iter();
    let aborted = aborted.map(|txn| ((txn.producer_id, txn.first_offset), txn.last_offset));
    let aborted: BTreeMap<(i64, Offset), Offset> = aborted.collect();
    let is_aborted = |header: &BatchHeader| {
        let latest =
            aborted.range((header.producer_id, Offset::MIN)..=(header.producer_id, header.base_offset)).next_back();
        header.is_transactional()
            && !header.is_control()
            && latest.is_some_and(|(_, marker)| header.base_offset < *marker)
    };
    let (mut at, end) = (records.plan.at as u32, records.plan.at as u32 + records.plan.len);
    let mut previous_end = records.offset;
    // DIFFERS: Kafka delivers the offsets that compaction has removed from a batch, even without any record, and its clients then stall.
    // Zwirn begins a delivery at a record, except in a very large batch, in remote storage and in a replica that has just been copied.
    let batches = std::mem::take(&mut records.headers).into_iter().flat_map(|(header, runs)| {
        // A remote read has no runs.
        let is_empty = !header.is_old() && !header.is_control() && header.records_count == 0;
        let (start, bytes, is_aborted) = (at, header.size() as u32, is_empty || is_aborted(&header));
        at += bytes;
        let last = header.last_offset()..header.next_offset();
        // Without its runs, a wrapper may have every offset since the previous batch.
        let first = if header.is_wrapper() { previous_end.min(last.start) } else { header.base_offset };
        previous_end = last.end;
        let whole = runs.is_none().then_some(first..last.end);
        // A removed last offset is passed like an aborted record. Otherwise the next read would return this batch again.
        let lacks_end = runs.as_ref().is_some_and(|runs| runs.last().is_none_or(|run| run.end < last.end));
        let runs = whole.into_iter().chain(runs.into_iter().flatten()).filter(move |run| run.end > first);
        let runs = runs.map(move |run| (run.start.max(first)..run.end, is_aborted));
        let runs = runs.chain(lacks_end.then_some((last, true)));
        runs.map(move |(run, is_aborted)| LogBatch {
            offsets: OffsetRange::new(run.start, run.end),
            at: start,
            bytes,
            is_aborted,
            is_marker: header.is_control(),
        })
    });
    // The plan ends before a damaged range.
    batches.take_while(|batch| batch.at + batch.bytes <= end).collect()
}

impl SharePartitions {
    /// Acquires records of a loaded share partition for a member.
    pub(super) fn read(
        &mut self,
        key: CacheKey,
        member: &Arc<Member>,
        limits: AcquireLimits,
        budget: ByteBudget<'_>,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) -> Result<ReadProgress, ErrorCode> {
        let holds_too_much = || world.memory.responses().holds_too_much(budget.client);
        loop {
            self.visits += 1;
            let partition = replicas.leader_for_reads(key.0, world.image)?;
            let Some((state, reader)) = self.partitions.get_mut(&key).and_then(|cached| cached.state_and_reader())
            else {
                return Ok(ReadProgress::Nothing);
            };
            let end = partition.readable_end(reader.isolation);
            let Some(offset) = state.next_offset().filter(|offset| *offset < end) else {
                return Ok(ReadProgress::Nothing);
            };
            let window = reader.window_at(offset, &partition);
            let needs_remote_read = window.is_none() && partition.log().remote_head().contains(&offset);
            drop(partition);
            // A window that nobody can take would only push out the others.
            if needs_remote_read && holds_too_much() {
                return Ok(ReadProgress::NoMemory);
            }
            // A window would be lost if its first copy waited for other clients again. Members that share a batch need further ones.
            let lacks_memory = |batch: &LogBatch| match reader.window.as_ref() {
                Some(window) if batch.bytes <= window.admitted_bytes => holds_too_much(),
                _ => world.memory.responses().is_used_up(budget.client, batch.bytes as usize),
            };
            let latest;
            let (plan, batches) = match window {
                Some((plan, [first, ..])) if plan.memory() > COPY_BYTES_MAX as usize && lacks_memory(first) => {
                    return Ok(ReadProgress::NoMemory);
                }
                Some(found) => found,
                None if reader.is_busy() => return Ok(ReadProgress::Reading),
                None => {
                    let wanted = OffsetRange::new(offset, state.in_flight().end.saturating_add(limits.max_records));
                    latest = read_latest(key.0, wanted, (reader.isolation, budget.bytes), replicas, world)?;
                    let Some((plan, batches)) = &latest else {
                        let wanted = OffsetRange::new(offset, end);
                        self.read_ahead(key, member, wanted, budget.read_ahead, replicas, world);
                        return Ok(ReadProgress::Reading);
                    };
                    (plan, &batches[..])
                }
            };
            let batches = within_budget(batches, &budget);
            let acquired = state.acquire(member, limits, batches, world.now.mono_ms);
            let (Some(first), Some(last)) = (acquired.first(), acquired.last()) else {
                // The offset has moved if the batches were aborted or markers.
                if state.next_offset() == Some(offset) {
                    return Ok(ReadProgress::Nothing);
                }
                self.take_outputs(key, None, world);
                continue;
            };
            let records = slice(plan, batches, OffsetRange::new(first.offsets.start, last.offsets.end));
            reader.on_delivery(records.len, world.now.mono_ms);
            self.partitions.entry(key).and_modify(|cached| cached.note_delivery(&acquired, world.now.mono_ms));
            self.take_outputs(key, None, world);
            return Ok(ReadProgress::Delivered(Delivery { acquired, records }));
        }
    }

    fn read_ahead(
        &mut self,
        key: CacheKey,
        member: &Member,
        offsets: OffsetRange,
        bytes_left: &mut u32,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) {
        let Some(reader) = self.partitions.get_mut(&key).map(|cached| &mut cached.reader).filter(|_| *bytes_left > 0)
        else {
            return;
        };
        let (bytes_max, with_aborted) = (reader.window_bytes, reader.isolation == Isolation::Committed);
        let query =
            RecordQuery { offset: offsets.start, upto: offsets.end, bytes_max, with_aborted, with_bytes: false };
        let read = |partition: &Partition| ReadQuery::of(partition.log(), query, |read| read.with_headers(true));
        let Some(query) = replicas.get(key.0).and_then(|partition| read(&partition)) else { return };
        (reader.is_reading, reader.window, *bytes_left) = (true, None, bytes_left.saturating_sub(bytes_max));
        if reader.overtaken_ms.take().is_none_or(|at_ms| world.now.mono_ms - at_ms > DISK_WAIT_MS) {
            reader.read_since_ms = world.now.mono_ms;
        }
        let kind = OperationKind::ReadRecords(reader.isolation);
        self.begin_read(key, (kind, query), self.client_of(key.1, member), replicas, world);
    }

    pub(super) fn on_records_read(
        &mut self,
        key: CacheKey,
        isolation: Isolation,
        result: Result<ReadAnswer, ErrorCode>,
        world: &World<'_>,
    ) {
        let Some(cached) = self.partitions.get_mut(&key).filter(|cached| cached.reader.isolation == isolation) else {
            return;
        };
        let (reader, now_ms) = (&mut cached.reader, world.now.mono_ms);
        reader.is_reading = false;
        if reader.is_overdue(now_ms) {
            // The fetches that get none of these records may have left those of other partitions for them.
            self.runnable.extend(&cached.waiters);
        }
        match result {
            Ok(ReadAnswer::Records(mut records)) if records.plan.len > 0 => {
                let mut batches = log_batches(&mut records);
                batches.shrink_to_fit();
                let bytes =
                    size_of::<Window>() + size_of_val(&batches[..]) + records.plan.loaded.as_ref().map_or(0, Vec::len);
                self.window_memory.add(key, now_ms + WINDOW_MS, bytes);
                let admitted_bytes = records.plan.len;
                reader.window = Some(Window { records, batches, expires_ms: now_ms + WINDOW_MS, admitted_bytes });
                reader.unused_read_ms = now_ms - reader.read_since_ms;
            }
            Ok(_) => (reader.retry_ms, reader.overtaken_ms) = (Some(now_ms + RETRY_MS), Some(now_ms)),
            Err(code) => self.fail_waiters(key, code, world),
        }
        self.due.insert(key);
        while let Some((key, expires_ms)) = self.window_memory.pop_surplus(world.memory.budget().buffer(), now_ms) {
            self.partitions
                .entry(key)
                .and_modify(|cached| _ = cached.reader.window.take_if(|window| window.expires_ms == expires_ms));
        }
    }
}

#[cfg(test)]
mod tests {
    use protocol::wire::Uuid;

    use super::*;

    #[test]
    fn the_oldest_windows_make_room_and_the_latest_one_stays() {
        let (mut memory, key) = (WindowMemory::default(), |group| (PartitionKey::new(Uuid::ZERO, 0), group));
        (1..=3).for_each(|group| memory.add(key(group), 100, 1_000 / 2));
        assert_eq!([memory.pop_surplus(1_000, 0), memory.pop_surplus(1_000, 0)], [Some((key(1), 100)), None]);
        memory.add(key(4), 200, 2 * 1_000);
        assert_eq!(std::iter::from_fn(|| memory.pop_surplus(1_000, 0)).count(), 2);
        assert_eq!((memory.pop_surplus(1_000, 200), memory.bytes), (Some((key(4), 200)), 0));
    }
}

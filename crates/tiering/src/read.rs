//! Reads records and offsets from a log's remote head, on a worker.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use protocol::Offset;
use protocol::records::BatchHeader;
use protocol::wire::Uuid;
use remote::{Depth, ErrorKind, LargeBatch, RemoteSegment, SegmentStore, StoreError};
use storage::{AbortedTxn, LocalMarkers, Log, RecordQuery, TimestampOffset};

use crate::coverage::{Coverage, Extent, agreed_end, epoch_at};
use crate::job::{is_loss, parse_snapshot};

/// One read passes this many segments that have no further record.
const GAPS_MAX: usize = 16;
const SCAN_BYTES: u32 = 1 << 20;

#[derive(Debug)]
pub struct ReadError {
    pub error: StoreError,
    /// This segment is missing or damaged.
    pub(crate) lost: Option<Uuid>,
}

impl ReadError {
    pub(crate) fn of(segment: &RemoteSegment) -> impl Fn(StoreError) -> ReadError + use<> {
        let id = segment.id;
        move |error| ReadError { lost: is_loss(&error).then_some(id), error }
    }

    pub(crate) fn unlisted(offset: Offset) -> ReadError {
        let message = format!("__remote_log_metadata lists no segment for offset {offset}");
        ReadError { error: StoreError::new(ErrorKind::NotFound, message), lost: None }
    }
}

pub struct RemoteRecords {
    pub bytes: Vec<u8>,
    pub headers: Vec<BatchHeader>,
    pub aborted: Vec<AbortedTxn>,
    pub(crate) segment: Arc<RemoteSegment>,
}

impl RemoteRecords {
    /// A truncation may have overtaken the read.
    pub fn belong_to(&self, log: &Log) -> bool {
        let end = agreed_end(&self.segment, log.epochs().entries(), log.end_offset());
        self.headers.last().is_some_and(|last| Some(last.last_offset()) < end)
    }
}

pub struct RecordRead {
    pub(crate) query: RecordQuery,
    pub(crate) batch_bytes_max: usize,
    pub(crate) coverage: Arc<Coverage>,
    pub(crate) local_start: Offset,
    /// This is set for a `read_committed` reader.
    pub(crate) markers: Option<LocalMarkers>,
    /// A check begins at this offset. Wherever it enters a segment, it verifies the objects and uses nothing that was cached before.
    pub(crate) check_from: Option<Offset>,
}

impl RecordRead {
    pub fn offset(&self) -> Offset {
        self.query.offset
    }

    pub(crate) fn run(&self, store: &SegmentStore) -> Result<Result<RemoteRecords, LargeBatch>, ReadError> {
        let (mut offset, end) = (self.query.offset, self.query.upto.min(self.local_start));
        let mut gaps = 0;
        loop {
            let Extent { segment, offsets, .. } =
                self.coverage.at(offset).ok_or_else(|| ReadError::unlisted(offset))?;
            if self.check_from.is_some_and(|start| offset <= offsets.start.max(start)) {
                store.forget(segment);
                store.verify(segment, Depth::Objects).map_err(ReadError::of(segment))?;
            }
            let upto = end.min(offsets.end);
            let read = store.read_unless_large(segment, (offset, upto), (self.query.bytes_max, self.batch_bytes_max));
            let (mut bytes, mut headers) = match read.map_err(ReadError::of(segment))? {
                Ok(batches) => batches,
                Err(large) => return Ok(Err(large)),
            };
            // librdkafka takes a response without a record for a sign of a large one, so a read passes the gaps that compaction has left.
            if headers.is_empty() && upto < end && gaps < GAPS_MAX && self.coverage.at(upto).is_some() {
                (offset, gaps) = (upto, gaps + 1);
                continue;
            }
            if headers.is_empty() && offset < upto {
                bytes = Log::gap_batch(offset..upto, epoch_at(&segment.epochs, offset).unwrap_or_default());
                headers.extend(BatchHeader::parse(&bytes));
            }
            let aborted = match &self.markers {
                Some(markers) => self.aborted(store, offset, &headers, markers)?,
                None => Vec::new(),
            };
            return Ok(Ok(RemoteRecords { bytes, headers, aborted, segment: segment.clone() }));
        }
    }

    /// A segment's index lists the transactions that it aborts, and its snapshot those that outlast it.
    // DIFFERS: Kafka reads the transaction indexes of all later segments until one has an entry behind the fetch. Here the search ends
    // with the last transaction of the returned batches, and needs no index if they have none.
    fn aborted(
        &self,
        store: &SegmentStore,
        from: Offset,
        headers: &[BatchHeader],
        markers: &LocalMarkers,
    ) -> Result<Vec<AbortedTxn>, ReadError> {
        let has_records = |header: &BatchHeader| header.is_transactional() && !header.is_control();
        let Some(last) = headers.last().filter(|_| headers.iter().any(has_records)) else { return Ok(Vec::new()) };
        let (offsets, mut open) = (from..last.next_offset(), open_transactions(headers));
        let (mut aborted, mut at) = (Vec::new(), offsets.start);
        while at == offsets.start || (!open.is_empty() && at < self.local_start) {
            let Extent { segment, offsets: held, is_whole, .. } =
                self.coverage.at(at).ok_or_else(|| ReadError::unlisted(at))?;
            let listed = store.aborted(segment).map_err(ReadError::of(segment))?;
            let end = if *is_whole { segment.end } else { held.end };
            let later = &listed[listed.partition_point(|txn| txn.last_offset < at)..];
            for txn in later.iter().filter(|txn| (txn.last_offset < end || *is_whole) && txn.first_offset < offsets.end)
            {
                // Zwirn lists a transaction in each segment that has a part of it.
                if txn.last_offset < offsets.end || open.remove(&txn.producer_id).is_some() {
                    aborted.push(*txn);
                }
            }
            if !open.is_empty() && *is_whole {
                let snapshot = store.end_state(segment).and_then(|(_, bytes)| parse_snapshot(segment, &bytes));
                let producers = snapshot.map_err(ReadError::of(segment))?;
                open.retain(|id, first| producers.open_transaction_start(*id).is_some_and(|began| began <= *first));
            } else if !open.is_empty() && end >= self.local_start {
                // The snapshot belongs to another history.
                forget_ended(store, segment, at.max(offsets.end)..self.local_start, &mut open)?;
            }
            at = end;
        }
        if !open.is_empty() {
            let found = markers.aborted(&open).map_err(|error| undecided(&open, &error.to_string()))?;
            aborted.extend(found.ok_or_else(|| undecided(&open, "its marker was not found yet"))?);
        }
        Ok(aborted)
    }
}

/// Removes the producers that have a marker among these offsets of a segment.
fn forget_ended(
    store: &SegmentStore,
    segment: &RemoteSegment,
    mut offsets: Range<Offset>,
    open: &mut BTreeMap<i64, Offset>,
) -> Result<(), ReadError> {
    while !open.is_empty() {
        let (_, headers) =
            store.read(segment, offsets.start, offsets.end, SCAN_BYTES).map_err(ReadError::of(segment))?;
        let Some(last) = headers.last() else { break };
        offsets.start = last.next_offset();
        headers.iter().filter(|header| header.is_control()).for_each(|marker| _ = open.remove(&marker.producer_id));
    }
    Ok(())
}

/// The first offset of each transaction whose marker is not among the batches, by producer.
fn open_transactions(headers: &[BatchHeader]) -> BTreeMap<i64, Offset> {
    let mut open = BTreeMap::new();
    for header in headers.iter().filter(|header| header.is_transactional()) {
        match header.is_control() {
            true => _ = open.remove(&header.producer_id),
            false => _ = open.entry(header.producer_id).or_insert(header.base_offset),
        }
    }
    open
}

fn undecided(open: &BTreeMap<i64, Offset>, why: &str) -> ReadError {
    let offset = open.values().min().copied().unwrap_or_default();
    let message = format!("the outcome of the transaction at offset {offset} is unknown: {why}");
    ReadError { error: StoreError::new(ErrorKind::Source, message), lost: None }
}

/// Continues a search by timestamp that has covered the local segments.
pub struct TimeSearch {
    /// `None` stands for the largest timestamp of each segment.
    pub(crate) timestamp: Option<i64>,
    pub(crate) coverage: Arc<Coverage>,
    pub(crate) head: Range<Offset>,
    pub(crate) local: Option<TimestampOffset>,
}

impl TimeSearch {
    /// The extents of the remote head whose segments reach the timestamp.
    pub(crate) fn candidates(&self) -> impl DoubleEndedIterator<Item = &Extent> {
        let least = self.timestamp.or(self.local.map(|found| found.timestamp)).unwrap_or(0);
        self.coverage.overlapping(self.head.clone()).iter().filter(move |extent| extent.segment.max_timestamp >= least)
    }

    pub(crate) fn run(&self, store: &SegmentStore) -> Result<Option<TimestampOffset>, ReadError> {
        let mut candidates = Vec::from_iter(self.candidates());
        if self.timestamp.is_none() {
            // The record with a segment's largest timestamp may be deleted, and the next segment then has to answer.
            candidates.sort_by_key(|extent| std::cmp::Reverse(extent.segment.max_timestamp));
        }
        for Extent { segment, offsets, .. } in candidates {
            let found = store
                .search(segment, self.timestamp.unwrap_or(segment.max_timestamp), offsets.start)
                .map_err(ReadError::of(segment))?;
            if let Some(found) = found.filter(|found| found.offset < offsets.end.min(self.head.end)) {
                return Ok(Some(found));
            }
        }
        Ok(self.local)
    }
}

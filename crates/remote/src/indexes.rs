//! Parses the side files in a segment's `.indexes` object.

use protocol::{LeaderEpoch, Offset};
use storage::{AbortedTxn, EpochEntry, ProducerStates};

use crate::{RemoteSegment, StoreError};

const OFFSET_ENTRY_LEN: usize = 8;
const TIME_ENTRY_LEN: usize = 12;
const TXN_ENTRY_LEN: usize = 34;
/// A search tries this many index entries before it scans the segment from the start.
const CANDIDATES_MAX: usize = 3;

/// The offset index and the time index. No checksum covers them, so a batch has to confirm each entry that is used.
#[derive(Default)]
pub(crate) struct Hints {
    offsets: Vec<u8>,
    times: Vec<u8>,
}

impl Hints {
    pub fn new(offsets: Vec<u8>, times: Vec<u8>) -> Hints {
        Hints { offsets: trimmed::<OFFSET_ENTRY_LEN>(offsets), times: trimmed::<TIME_ENTRY_LEN>(times) }
    }

    pub fn heap_bytes(&self) -> usize {
        self.offsets.capacity() + self.times.capacity()
    }

    /// The offsets and positions of the last few entries at or below `offset`, the nearest first.
    pub fn positions_before(&self, base: Offset, offset: Offset) -> impl Iterator<Item = (Offset, u64)> {
        let decode = move |&[a, b, c, d, position @ ..]: &[u8; OFFSET_ENTRY_LEN]| {
            (absolute(base, [a, b, c, d]), u64::from(u32::from_be_bytes(position)))
        };
        last_entries(&self.offsets, decode, move |entry| entry.0 <= offset)
    }

    /// The timestamps and offsets of the last few entries below `timestamp`, the nearest first.
    pub fn offsets_before(&self, base: Offset, timestamp: i64) -> impl Iterator<Item = (i64, Offset)> {
        let decode = move |&[time @ .., a, b, c, d]: &[u8; TIME_ENTRY_LEN]| {
            (i64::from_be_bytes(time), absolute(base, [a, b, c, d]))
        };
        // Timestamps can repeat, so a later batch may confirm an entry whose offset is damaged. The next entry exposes that.
        let entries = self.times.as_chunks::<TIME_ENTRY_LEN>().0;
        let next = entries.get(entries.partition_point(|entry| decode(entry).0 < timestamp)).map(decode);
        last_entries(&self.times, decode, move |entry| entry.0 < timestamp)
            .filter(move |entry| next.is_none_or(|next| entry.1 < next.1))
    }
}

fn absolute(base: Offset, relative: [u8; 4]) -> Offset {
    base.saturating_add(i64::from(u32::from_be_bytes(relative)))
}

/// Removes the zeros at the end of an index file that Kafka has preallocated.
fn trimmed<const LEN: usize>(mut index: Vec<u8>) -> Vec<u8> {
    let last = index.as_chunks::<LEN>().0.iter().rposition(|entry| *entry != [0; LEN]);
    index.truncate(last.map_or(0, |last| (last + 1) * LEN));
    index.shrink_to_fit();
    index
}

fn last_entries<const LEN: usize, T>(
    index: &[u8],
    decode: impl Fn(&[u8; LEN]) -> T,
    is_before: impl Fn(&T) -> bool,
) -> impl Iterator<Item = T> {
    let entries = index.as_chunks::<LEN>().0;
    let count = entries.partition_point(|entry| is_before(&decode(entry)));
    // A damaged index may be out of order.
    entries[..count].iter().rev().take(CANDIDATES_MAX).map(decode).filter(is_before)
}

pub(crate) fn parse_aborted(
    index: &[u8],
    segment: &RemoteSegment,
    snapshot: impl FnOnce() -> Result<Vec<u8>, StoreError>,
) -> Result<Vec<AbortedTxn>, StoreError> {
    let (entries, rest) = index.as_chunks::<TXN_ENTRY_LEN>();
    if !rest.is_empty() {
        return Err(StoreError::damaged("the transaction index ends within an entry"));
    }
    if !entries.is_empty() && !segment.may_have_aborts {
        return Err(StoreError::damaged("the transaction index has entries, but the segment's metadata deny that"));
    }
    let mut previous = segment.start;
    let parse = |(number, entry): (usize, &[u8; TXN_ENTRY_LEN])| {
        let txn = AbortedTxn::decode(entry).filter(|txn| {
            entry.starts_with(&[0, 0])
                && txn.last_offset >= previous
                && (Offset::ZERO..=txn.last_offset.min(segment.end - 1)).contains(&txn.first_offset)
        });
        let txn =
            txn.ok_or_else(|| StoreError::damaged(format!("entry {number} of the transaction index is invalid")))?;
        previous = txn.last_offset;
        Ok(txn)
    };
    let txns: Vec<AbortedTxn> = entries.iter().enumerate().map(parse).collect::<Result<_, _>>()?;
    // The snapshot has a checksum, and confirms the transactions that outlast the segment.
    let outlasting = &txns[txns.partition_point(|txn| txn.last_offset < segment.end)..];
    if !outlasting.is_empty() {
        let producers = ProducerStates::parse_snapshot(&snapshot()?, segment.end).unwrap_or_default();
        if outlasting.iter().any(|txn| producers.open_transaction_start(txn.producer_id) != Some(txn.first_offset)) {
            return Err(StoreError::damaged("the transaction index does not match the producer snapshot"));
        }
    }
    Ok(txns)
}

/// Parses the text of a leader epoch checkpoint. Epochs and start offsets both increase strictly in the result.
pub(crate) fn parse_epochs(text: &[u8], segment: &RemoteSegment) -> Result<Vec<EpochEntry>, StoreError> {
    let epochs = if text.is_empty() { Some(Vec::new()) } else { parse_checkpoint(text) };
    let epochs = epochs.ok_or_else(|| StoreError::damaged("the leader epoch checkpoint is malformed"))?;
    let last = segment.end.saturating_sub(1);
    let is_contradicted = epoch_at(&epochs, last).zip(epoch_at(&segment.epochs, last)).is_some_and(|(a, b)| a != b);
    if is_contradicted || epochs.last().is_some_and(|entry| entry.start_offset > segment.end) {
        return Err(StoreError::damaged("the leader epoch checkpoint contradicts the segment's metadata"));
    }
    Ok(epochs)
}

fn parse_checkpoint(text: &[u8]) -> Option<Vec<EpochEntry>> {
    let mut lines = str::from_utf8(text).ok().filter(|text| text.ends_with('\n'))?.lines();
    lines.next().filter(|version| *version == "0")?;
    let mut epochs: Vec<EpochEntry> = Vec::new();
    for _ in 0..lines.next()?.parse::<u32>().ok()? {
        let (epoch, start) = lines.next()?.split_once(' ')?;
        let entry = EpochEntry { epoch: epoch.parse().ok()?, start_offset: start.parse().ok()? };
        let before = epochs.last().map_or((LeaderEpoch::NONE, Offset::ZERO), |last| (last.epoch, last.start_offset));
        if entry.epoch <= before.0 || entry.start_offset < before.1 {
            return None;
        }
        // An epoch without records gives way to the next one.
        epochs.pop_if(|last| last.start_offset == entry.start_offset);
        epochs.push(entry);
    }
    lines.next().is_none().then_some(epochs)
}

pub(crate) fn epoch_at(epochs: &[EpochEntry], offset: Offset) -> Option<LeaderEpoch> {
    epochs[..epochs.partition_point(|entry| entry.start_offset <= offset)].last().map(|entry| entry.epoch)
}

//! Unpacks stored batches. A few KB can expand to 100 MiB, and the memory budget has room for one such batch. The threads of a process
//! therefore take turns with large ones.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, DECOMPRESSED_BYTES_MAX, RecordError, RecordIter, Scratch};

use crate::disk::FileRef;

/// A batch up to this size, stored or unpacked, needs no turn.
pub const ORDINARY_BATCH_BYTES: usize = 8 << 20;

/// Waits until no other thread has a large batch in memory. The holder must free its own before it drops the turn.
pub fn large_batch_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Passes a batch's records to `read`, which must not unpack another batch.
pub fn with_records<R>(
    batch: &Batch<'_>,
    scratch: &mut Scratch,
    read: impl FnOnce(RecordIter<'_>) -> R,
) -> Result<R, RecordError> {
    match batch.records_up_to(ORDINARY_BATCH_BYTES, scratch) {
        Err(RecordError::ExpandsBeyond(_)) => {
            let _turn = large_batch_turn();
            let mut scratch = Scratch::with_room_for(DECOMPRESSED_BYTES_MAX);
            batch.records(&mut scratch).map(read)
        }
        records => records.map(read),
    }
}

/// Returns the timestamp and the offset of a batch's first record that satisfies `is_match`, or `None` if the batch is damaged.
pub(crate) fn find_record(
    file: &FileRef,
    at: u64,
    header: &BatchHeader,
    is_match: impl Fn((i64, Offset)) -> bool,
) -> io::Result<Option<(i64, Offset)>> {
    let turn = (header.size() > ORDINARY_BATCH_BYTES).then(large_batch_turn);
    let mut stored = vec![0; header.size()];
    file.read_at(&mut stored, at).map(|len| stored.truncate(len))?;
    let Ok(batch) = Batch::parse(&stored) else { return Ok(None) };
    if turn.is_none() {
        return Ok(find_record_in(&batch, is_match));
    }
    let mut scratch = Scratch::with_room_for(DECOMPRESSED_BYTES_MAX);
    Ok(batch.records(&mut scratch).ok().and_then(|records| find(records, is_match)))
}

/// Like [`find_record`], for a batch that is in memory.
pub fn find_record_in(batch: &Batch<'_>, is_match: impl Fn((i64, Offset)) -> bool) -> Option<(i64, Offset)> {
    let batch = Batch::parse(batch.bytes).ok()?;
    with_records(&batch, &mut Scratch::default(), |records| find(records, is_match)).ok()?
}

fn find(records: RecordIter<'_>, is_match: impl Fn((i64, Offset)) -> bool) -> Option<(i64, Offset)> {
    records.flatten().map(|record| (record.timestamp, record.offset)).find(|record| is_match(*record))
}

//! The buffers in which searches by timestamp unpack batches. Clients can keep all disks' threads searching, so the threads
//! take turns with two of them. The buffers are reused, because the allocator keeps each thread's freed memory for a second.

use std::io;
use std::sync::{Mutex, PoisonError};

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, Compression, DECOMPRESSED_BYTES_MAX, RecordError, Scratch};

use crate::disk::FileRef;
use crate::scan::WHOLE_BATCH_BYTES_MAX;

const ORDINARY_BATCH_BYTES: usize = 8 << 20;
static ORDINARY: Mutex<Option<Buffers>> = Mutex::new(None);
static LARGE: Mutex<Option<Buffers>> = Mutex::new(None);

struct Buffers {
    stored: Vec<u8>,
    scratch: Scratch,
}

fn with_buffers<R>(shared: &Mutex<Option<Buffers>>, work: impl FnOnce(&mut Buffers) -> R) -> R {
    let mut buffers = shared.lock().unwrap_or_else(PoisonError::into_inner);
    work(buffers.get_or_insert_with(|| Buffers { stored: Vec::new(), scratch: Scratch::for_large_batches() }))
}

/// Frees the buffers that no search is using.
pub fn free_search_buffers() {
    [&ORDINARY, &LARGE].into_iter().flat_map(Mutex::try_lock).for_each(|mut buffers| *buffers = None);
}

/// Returns the timestamp and the offset of a batch's first record that satisfies `is_match`, or `None` if the batch is damaged.
pub(crate) fn find_record(
    file: &FileRef,
    at: u64,
    header: &BatchHeader,
    is_match: impl Fn((i64, Offset)) -> bool,
) -> io::Result<Option<(i64, Offset)>> {
    let read = |stored: &mut Vec<u8>| {
        stored.resize(header.size(), 0);
        file.read_at(stored, at).map(|len| stored.truncate(len))
    };
    if header.size() > WHOLE_BATCH_BYTES_MAX {
        return with_buffers(&LARGE, |Buffers { stored, scratch }| {
            read(stored).map(|()| find(stored, &is_match, DECOMPRESSED_BYTES_MAX, scratch).ok().flatten())
        });
    }
    let mut stored = Vec::new();
    read(&mut stored)?;
    Ok(find_record_in(&Batch { header: *header, bytes: &stored }, is_match))
}

/// Like [`find_record`], for a batch that is in memory.
pub fn find_record_in(batch: &Batch<'_>, is_match: impl Fn((i64, Offset)) -> bool) -> Option<(i64, Offset)> {
    let find_in = |shared, bytes_max| {
        with_buffers(shared, |buffers| find(batch.bytes, &is_match, bytes_max, &mut buffers.scratch))
    };
    let found = match batch.header.compression() {
        Ok(Compression::None) => find(batch.bytes, &is_match, DECOMPRESSED_BYTES_MAX, &mut Scratch::default()),
        _ => find_in(&ORDINARY, ORDINARY_BATCH_BYTES).or_else(|_| find_in(&LARGE, DECOMPRESSED_BYTES_MAX)),
    };
    found.ok().flatten()
}

fn find(
    stored: &[u8],
    is_match: &impl Fn((i64, Offset)) -> bool,
    bytes_max: usize,
    scratch: &mut Scratch,
) -> Result<Option<(i64, Offset)>, RecordError> {
    let records = Batch::parse(stored)?.records_up_to(bytes_max, scratch)?;
    Ok(records.flatten().map(|record| (record.timestamp, record.offset)).find(|record| is_match(*record)))
}

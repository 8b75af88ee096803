//! The index of a segment's aborted transactions (`.txnindex`), which read_committed consumers must
//! skip. It is a cache; see [`crate::aborts`].

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;

use protocol::Offset;

use crate::disk::{Disk, OpenMode};
use crate::disposal::SideFiles;

const ENTRY_LEN: usize = 34;
/// Each entry stands for a batch and a marker of 139 bytes or more, and a segment has at most 2 GiB.
const FILE_BYTES_MAX: u64 = 512 << 20;
/// A search reads a file in pieces of this size.
const CHUNK_BYTES: usize = 4096 * ENTRY_LEN;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTxn {
    pub producer_id: i64,
    pub first_offset: Offset,
    pub last_offset: Offset,
    pub last_stable_offset: Offset,
}

impl AbortedTxn {
    pub(crate) fn overlaps(&self, range: &Range<Offset>) -> bool {
        self.last_offset >= range.start && self.first_offset < range.end
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(ENTRY_LEN);
        out.extend_from_slice(&0i16.to_be_bytes());
        for v in [self.producer_id, self.first_offset.0, self.last_offset.0, self.last_stable_offset.0] {
            out.extend_from_slice(&v.to_be_bytes());
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<AbortedTxn> {
        let field = |i: usize| bytes.get(2 + 8 * i..)?.first_chunk().map(|b| i64::from_be_bytes(*b));
        Some(AbortedTxn {
            producer_id: field(0)?,
            first_offset: Offset(field(1)?),
            last_offset: Offset(field(2)?),
            last_stable_offset: Offset(field(3)?),
        })
    }
}

pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<AbortedTxn>> {
    if !disk.exists(path) {
        return Ok(Vec::new());
    }
    Ok(decode_all(&disk.read_head(path, FILE_BYTES_MAX as usize)?).collect())
}

fn decode_all(bytes: &[u8]) -> impl Iterator<Item = AbortedTxn> {
    bytes.chunks_exact(ENTRY_LEN).filter_map(AbortedTxn::decode).filter(|txn| txn.first_offset < txn.last_offset)
}

/// Adds the entries of one file that overlap a range. Returns whether an entry shows that no later one does.
fn collect_from(
    disk: &dyn Disk,
    (path, bytes_max): (&Path, u64),
    range: &Range<Offset>,
    found: &mut Vec<AbortedTxn>,
) -> io::Result<bool> {
    if !disk.exists(path) {
        return Ok(false);
    }
    let file = disk.open(path, OpenMode::Read)?;
    let len = file.len()?.min(bytes_max).min(FILE_BYTES_MAX) as usize;
    let mut chunk = vec![0; len.min(CHUNK_BYTES)];
    for at in (0..len).step_by(CHUNK_BYTES) {
        let read = file.read_at(&mut chunk[..CHUNK_BYTES.min(len - at)], at as u64)?;
        found.extend(decode_all(&chunk[..read]).filter(|txn| txn.overlaps(range)));
        if decode_all(&chunk[..read]).any(|txn| txn.last_stable_offset >= range.end) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The entries that overlap a range. `segments` has the path and the size of each segment from that of the range on. An index
/// that cannot be read counts as lost.
pub fn collect<'a>(
    disk: &dyn Disk,
    segments: impl Iterator<Item = (&'a Path, u64)>,
    unwritten: &[AbortedTxn],
    range: Range<Offset>,
) -> Vec<AbortedTxn> {
    let mut found = Vec::new();
    for (segment, size) in segments {
        // An entry is smaller than its marker.
        if collect_from(disk, (&segment.with_extension("txnindex"), size), &range, &mut found).unwrap_or(false) {
            break;
        }
    }
    found.extend(unwritten.iter().filter(|txn| txn.overlaps(&range)));
    found
}

/// The first aborted transaction creates the file.
pub fn append(disk: &dyn Disk, path: &Path, txn: &AbortedTxn) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Create)?;
    let end = file.len()? / ENTRY_LEN as u64 * ENTRY_LEN as u64;
    file.write_at(&mut [IoSlice::new(&txn.encode())], end)
}

/// Makes these the entries of a sealed segment's index.
pub fn replace(disk: &dyn Disk, path: &Path, entries: &[AbortedTxn]) -> io::Result<()> {
    match entries {
        _ if read(disk, path).is_ok_and(|stored| stored == entries) => Ok(()),
        [] => disk.remove_side_file(path),
        _ => disk.write_atomically(path, &entries.iter().flat_map(AbortedTxn::encode).collect::<Vec<u8>>()),
    }
}

/// Drops the entries whose markers are at or beyond an offset.
pub fn truncate(disk: &dyn Disk, path: &Path, end_offset: Offset) -> io::Result<()> {
    if !disk.exists(path) {
        return Ok(());
    }
    // The entries are in the order of their markers. The file is shortened in place, so a crash cannot take earlier ones.
    let is_kept =
        |entry: &&[u8]| AbortedTxn::decode(entry).is_some_and(|txn| (Offset(1)..end_offset).contains(&txn.last_offset));
    let bytes = disk.read_head(path, FILE_BYTES_MAX as usize)?;
    let len = (bytes.chunks_exact(ENTRY_LEN).take_while(is_kept).count() * ENTRY_LEN) as u64;
    disk.resize_side_file(path, len, len)
}

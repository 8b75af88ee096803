//! Reads and writes past the page cache, which only Linux offers here. Other systems, and file systems that refuse it, use the cache.
//!
//! A store's objects would evict the local segments from the cache, and a copy that is read back from there proves nothing.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The address, the position and the length of a direct transfer are multiples of this.
const ALIGNMENT: usize = 4096;
/// Manifests and small indexes use the page cache.
const DIRECT_BYTES_MIN: usize = 64 << 10;

/// Returns zeros, and the position of the first of `len` aligned ones.
pub fn aligned_buffer(len: usize) -> io::Result<(Vec<u8>, usize)> {
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(len.saturating_add(ALIGNMENT))?;
    bytes.resize(len + ALIGNMENT, 0);
    let start = bytes.as_ptr().align_offset(ALIGNMENT);
    Ok((bytes, start))
}

/// Returns `None` if the caller has to use the page cache.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
fn directly<T>(file: &File, len: usize, transfer: impl FnOnce() -> io::Result<T>) -> io::Result<Option<T>> {
    let is_worthwhile = len >= DIRECT_BYTES_MIN && len.is_multiple_of(ALIGNMENT);
    #[cfg(target_os = "linux")]
    if is_worthwhile && rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::DIRECT).is_ok() {
        let result = transfer();
        rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::empty())?;
        if !result.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Interrupted))
        {
            return result.map(Some);
        }
    }
    Ok(None)
}

/// `bytes` lie in an [`aligned_buffer`].
pub fn write_at(file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
    let write = || file.write_all_at(bytes, at);
    directly(file, bytes.len(), write)?.map_or_else(write, Ok)
}

/// Returns the bytes of a range. They are fewer if the file ends earlier.
pub fn read(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let len = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    let len = usize::try_from(len).map_err(|_| ErrorKind::OutOfMemory)?;
    let skip = (range.start % ALIGNMENT as u64) as usize;
    let (at, blocks_len) = (range.start - skip as u64, (skip + len).next_multiple_of(ALIGNMENT));
    let (mut bytes, start) = aligned_buffer(blocks_len)?;
    let blocks = &mut bytes[start..start + blocks_len];
    let filled = directly(file, blocks_len, || file.read_at(blocks, at))?.unwrap_or(0).clamp(skip, skip + len);
    file.read_exact_at(&mut blocks[filled..skip + len], at + filled as u64)?;
    bytes.truncate(start + skip + len);
    bytes.drain(..start + skip);
    Ok(bytes)
}

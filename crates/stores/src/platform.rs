//! Reads and writes past the page cache, which only Linux offers here. Other systems, and file systems that refuse it, use the cache.
//!
//! A store's objects would evict the local segments from the cache, and a copy that is read back from there proves nothing.
#![allow(unsafe_code)] // Zeroing a read's buffer first would cost as much as verifying its checksums, and a segment has a raw descriptor.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use remote::PlainStream;

/// The address, the position and the length of a direct transfer are multiples of this.
const ALIGNMENT: usize = 4096;
/// Manifests and small indexes use the page cache.
const DIRECT_BYTES_MIN: usize = 64 << 10;

/// Returns a buffer whose next byte is aligned, with room for `len` more.
pub fn aligned_buffer(len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::<u8>::new();
    bytes.try_reserve_exact(len.saturating_add(ALIGNMENT))?;
    bytes.resize(bytes.as_ptr().align_offset(ALIGNMENT), 0);
    Ok(bytes)
}

/// Returns `None` if the caller has to use the page cache.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
fn directly<T>(file: &File, len: usize, transfer: impl FnOnce() -> io::Result<T>) -> io::Result<Option<T>> {
    let is_portable = || std::env::var_os("ZWIRN_PORTABLE").is_some_and(|on| on == "1");
    let is_worthwhile = len >= DIRECT_BYTES_MIN && len.is_multiple_of(ALIGNMENT) && !is_portable();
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

/// Moves whole blocks from the source's page cache to the start of `file` without a copy, and returns their size. It stops at any
/// failure. The caller's reads and writes continue there, and report the cause if they meet it too.
#[cfg(target_os = "linux")]
pub fn splice(source: &mut PlainStream<'_>, file: &File, block_bytes: usize) -> u64 {
    use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
    let mut written = 0;
    let move_blocks = || {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
        fcntl_setpipe_size(&writer, block_bytes)?;
        while let Some((fd, mut from)) = source.file_position().filter(|_| source.remaining() as usize >= block_bytes) {
            // SAFETY: The descriptor stays open while the source lives.
            let (segment, flags) = (unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) }, SpliceFlags::empty());
            if splice(segment, Some(&mut from), &writer, None, block_bytes, flags)? < block_bytes
                || splice(&reader, None, file, Some(&mut { written }), block_bytes, flags)? < block_bytes
            {
                break;
            }
            source.skip(block_bytes as u32);
            written += block_bytes as u64;
        }
        Ok(())
    };
    drop(directly(file, block_bytes, move_blocks));
    written
}

#[cfg(not(target_os = "linux"))]
pub fn splice(_: &mut PlainStream<'_>, _: &File, _: usize) -> u64 {
    0
}

/// Returns the bytes of a range. They are fewer if the file ends earlier.
pub fn read(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let len = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    let len = usize::try_from(len).map_err(|_| ErrorKind::OutOfMemory)?;
    let skip = (range.start % ALIGNMENT as u64) as usize;
    let (at, blocks_len) = (range.start - skip as u64, (skip + len).next_multiple_of(ALIGNMENT));
    let mut bytes = aligned_buffer(blocks_len)?;
    let start = bytes.len();
    let room = &mut bytes.spare_capacity_mut()[..blocks_len];
    let filled = directly(file, blocks_len, || Ok(rustix::io::pread(file, room, at)?.0.len()))?.unwrap_or(0);
    // SAFETY: The read has initialized this many bytes of the spare capacity.
    unsafe { bytes.set_len(start + filled) };
    bytes.resize(start + skip + len, 0);
    let filled = filled.clamp(skip, skip + len);
    file.read_exact_at(&mut bytes[start + filled..], at + filled as u64)?;
    bytes.drain(..start + skip);
    Ok(bytes)
}

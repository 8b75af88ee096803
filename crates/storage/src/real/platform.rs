//! File calls that differ between Linux and other Unix systems.
//!
//! `ZWIRN_PORTABLE=1` selects the fallbacks on Linux too, so that they can be tested there (docs/install.md).

use std::fs::File;
use std::io;
use std::sync::OnceLock;

pub fn uses_linux_calls() -> bool {
    static USES: OnceLock<bool> = OnceLock::new();
    cfg!(target_os = "linux") && *USES.get_or_init(|| std::env::var_os("ZWIRN_PORTABLE").is_none_or(|on| on != "1"))
}

/// Makes a file's data, and the metadata needed to read it back, survive a power loss.
pub fn sync_data(file: &File) -> io::Result<()> {
    if uses_linux_calls() { file.sync_data() } else { sync_all(file) }
}

#[cfg(not(target_vendor = "apple"))]
pub fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// On macOS `fsync` leaves the data in the drive's cache, and only `F_FULLFSYNC` flushes that. Network file systems may lack
/// it; `fsync` is the strongest call there.
#[cfg(target_vendor = "apple")]
pub fn sync_all(file: &File) -> io::Result<()> {
    use rustix::io::{Errno, retry_on_intr};

    match retry_on_intr(|| rustix::fs::fcntl_fullfsync(file)) {
        Err(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) => Ok(retry_on_intr(|| rustix::fs::fsync(file))?),
        result => Ok(result?),
    }
}

/// Whether the byte at `at` can be read without waiting. Systems and file systems without `RWF_NOWAIT` cannot tell.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
pub fn is_cached(file: &File, at: u64) -> Option<bool> {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        use rustix::io::{Errno, ReadWriteFlags, preadv2};

        return match preadv2(file, &mut [io::IoSliceMut::new(&mut [0])], at, ReadWriteFlags::NOWAIT) {
            Ok(_) => Some(true),
            Err(Errno::AGAIN) => Some(false),
            Err(_) => None,
        };
    }
    None
}

/// Drops the file's clean pages, except those that a socket still sends from.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
pub fn drop_cache(file: &File) {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    }
}

/// Gives the file blocks beyond its end. Other systems do nothing.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, bytes)?;
    }
    Ok(())
}

/// Whether the kernel serves the file's cached pages without asking a server or a process. Other systems are assumed to.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
pub fn is_local(file: &File) -> bool {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        // These are ext4, XFS, Btrfs, F2FS, ZFS, bcachefs, tmpfs and overlayfs; see statfs(2).
        const LOCAL: [u32; 8] =
            [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010, 0x2FC1_2FC1, 0xCA45_1A4E, 0x0102_1994, 0x794C_7630];
        return rustix::fs::fstatfs(file).is_ok_and(|stat| LOCAL.contains(&(stat.f_type as u32)));
    }
    true
}

/// Reads with `O_DIRECT`, which sees the disk and leaves the page cache as it is. Returns `None` if the system or the file
/// system does not support that.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
pub fn read_direct(file: &File, buf: &mut [u8], at: u64) -> io::Result<Option<usize>> {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        use rustix::fs::{OFlags, fcntl_setfl};
        use rustix::io::{Errno, pread, retry_on_intr};

        /// The address, position and length of a direct read must be multiples of the disk's block size.
        const BLOCK_BYTES: usize = 4096;

        if fcntl_setfl(file, OFlags::DIRECT).is_err() {
            return Ok(None);
        }
        let skip = (at % BLOCK_BYTES as u64) as usize;
        let len = (skip + buf.len()).next_multiple_of(BLOCK_BYTES);
        let mut memory = vec![0; len + BLOCK_BYTES];
        let start = memory.as_ptr().align_offset(BLOCK_BYTES);
        let blocks = &mut memory[start..start + len];
        let read = retry_on_intr(|| pread(file, &mut *blocks, at - skip as u64));
        fcntl_setfl(file, OFlags::empty())?;
        return match read {
            Ok(read) if read >= skip + buf.len() => {
                buf.copy_from_slice(&blocks[skip..skip + buf.len()]);
                Ok(Some(buf.len()))
            }
            // An ordinary read finds out whether the file really ends here.
            Ok(_) | Err(Errno::INVAL) => Ok(None),
            Err(error) => Err(error.into()),
        };
    }
    Ok(None)
}

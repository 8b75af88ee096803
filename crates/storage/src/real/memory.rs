//! Locates witness files in shared memory, and detects orphaned ones. There is one for each log
//! directory that a process of this user is using, or was using when it was killed.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

const SHARED_MEMORY: &str = "/dev/shm";
/// The `statfs` type of tmpfs.
const TMPFS: u64 = 0x0102_1994;
/// The search for a renamed directory gives up after this many entries. Its witness then stays
/// until the next reboot.
const ENTRIES_MAX: usize = 10_000;

fn boot_id() -> Option<String> {
    // Shared memory can move to another machine with a container, but the boot id cannot.
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().map(|id| id.trim().to_owned())
}

/// The path of a directory's witness file. It depends on the inode, so a copy of the directory has
/// another.
pub fn of(dir: &Path) -> Option<PathBuf> {
    // Other systems have neither /dev/shm nor a boot id. A killed node recovers there as after a power loss.
    if !super::platform::uses_linux_calls() {
        return None;
    }
    let dir = fs::metadata(dir).ok()?;
    Some(private_dir()?.join(format!("{}-{:x}-{:x}", boot_id()?, dir.dev(), dir.ino())))
}

/// A directory in shared memory that only this user can access.
fn private_dir() -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let own = Path::new(SHARED_MEMORY).join(format!("zwirn-{user}"));
    if rustix::fs::statfs(SHARED_MEMORY).ok()?.f_type as u64 != TMPFS {
        return None;
    }
    match fs::DirBuilder::new().mode(0o700).create(&own) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return None,
        _ => {}
    }
    let meta = fs::symlink_metadata(&own).ok()?;
    (meta.is_dir() && meta.uid() == user && meta.mode() & 0o077 == 0).then_some(own)
}

/// The id of this process, its mount namespace, and the directory's path in that namespace.
pub fn location(dir: &Path) -> Option<String> {
    let process = fs::read_link("/proc/self").ok()?;
    let namespace = fs::read_link("/proc/self/ns/mnt").ok()?;
    let path = fs::canonicalize(dir).ok()?;
    Some(format!("{} {} {}", process.to_str()?, namespace.to_str()?, path.to_str()?))
}

/// Whether both the directory and the process that a witness describes are certainly gone. A
/// missing path is no proof: another container has other paths, a disk may be unmounted, and the
/// directory may have been renamed within its parent. A directory that was moved further away loses
/// its witness, and is recovered as after a power loss.
pub fn is_gone(file: &Path, location: &str) -> bool {
    try_is_gone(file, location).unwrap_or(false)
}

fn try_is_gone(file: &Path, location: &str) -> Option<bool> {
    let (witness_boot, inode) = file.file_name()?.to_str()?.rsplit_once('-')?;
    let (witness_boot, device) = witness_boot.rsplit_once('-')?;
    let (device, inode) = (u64::from_str_radix(device, 16).ok()?, u64::from_str_radix(inode, 16).ok()?);
    let mut words = location.splitn(3, ' ');
    let (process, namespace, path) = (words.next()?, words.next()?, Path::new(words.next()?));
    let is_same_namespace = fs::read_link("/proc/self/ns/mnt").ok()?.to_str() == Some(namespace);
    if witness_boot != boot_id()?
        || !is_same_namespace
        || !path.is_absolute()
        || Path::new("/proc").join(process).exists()
    {
        return Some(false);
    }
    let is_same_inode = |meta: &fs::Metadata| (meta.dev(), meta.ino()) == (device, inode);
    for ancestor in path.ancestors() {
        let meta = match fs::metadata(ancestor) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found.ok()?,
        };
        if is_same_inode(&meta) {
            return Some(false);
        }
        // Another directory may have taken its name.
        if ancestor == path {
            continue;
        }
        let mut entries = fs::read_dir(ancestor).ok()?;
        for entry in entries.by_ref().take(ENTRIES_MAX) {
            match entry.ok()?.metadata() {
                Ok(meta) if is_same_inode(&meta) => return Some(false),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return None,
                _ => {}
            }
        }
        return Some(meta.dev() == device && entries.next().is_none());
    }
    None
}

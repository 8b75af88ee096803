//! Files in the machine's memory, one for each log directory that a process of this user has in use, or had when it was
//! killed; and which of the latter nobody will ask for.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

const SHARED_MEMORY: &str = "/dev/shm";
/// The kernel's number for a file system in memory.
const TMPFS: u64 = 0x0102_1994;
/// Among more entries a directory is not looked for: what is said of it stays until the machine goes down.
const ENTRIES_MAX: usize = 10_000;

fn boot() -> Option<String> {
    // Memory may be moved to another machine, as containers are; the boot is not.
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().map(|id| id.trim().to_owned())
}

/// The file of a directory: another one, a copy among them, has another.
pub fn of(dir: &Path) -> Option<PathBuf> {
    // Other systems have neither /dev/shm nor a boot id. A killed node recovers there as after a power loss.
    if !super::platform::uses_linux_calls() {
        return None;
    }
    let dir = fs::metadata(dir).ok()?;
    Some(own_memory()?.join(format!("{}-{:x}-{:x}", boot()?, dir.dev(), dir.ino())))
}

/// A directory in memory where nobody else writes.
fn own_memory() -> Option<PathBuf> {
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

/// Who uses a directory and where it is: the process, what it sees of the file systems, and the path there.
pub fn whereabouts(dir: &Path) -> Option<String> {
    let process = fs::read_link("/proc/self").ok()?;
    let view = fs::read_link("/proc/self/ns/mnt").ok()?;
    let path = fs::canonicalize(dir).ok()?;
    Some(format!("{} {} {}", process.to_str()?, view.to_str()?, path.to_str()?))
}

/// Whether the directory that a file is about is gone for certain, and so is the process that used it. Another container
/// has other paths, a disk may not be mounted now, and a directory may have got another name beside the old one. One that
/// was moved further away than that is missed: it is recovered as after a loss of power.
pub fn is_gone(file: &Path, whereabouts: &str) -> bool {
    has_gone(file, whereabouts).unwrap_or(false)
}

fn has_gone(file: &Path, whereabouts: &str) -> Option<bool> {
    let (of_boot, inode) = file.file_name()?.to_str()?.rsplit_once('-')?;
    let (of_boot, device) = of_boot.rsplit_once('-')?;
    let (device, inode) = (u64::from_str_radix(device, 16).ok()?, u64::from_str_radix(inode, 16).ok()?);
    let mut words = whereabouts.splitn(3, ' ');
    let (process, view, path) = (words.next()?, words.next()?, Path::new(words.next()?));
    let is_same_view = fs::read_link("/proc/self/ns/mnt").ok()?.to_str() == Some(view);
    if of_boot != boot()? || !is_same_view || !path.is_absolute() || Path::new("/proc").join(process).exists() {
        return Some(false);
    }
    let is_it = |meta: &fs::Metadata| (meta.dev(), meta.ino()) == (device, inode);
    for above in path.ancestors() {
        let meta = match fs::metadata(above) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found.ok()?,
        };
        if is_it(&meta) {
            return Some(false);
        }
        // Another one may have its name now.
        if above == path {
            continue;
        }
        let mut entries = fs::read_dir(above).ok()?;
        for entry in entries.by_ref().take(ENTRIES_MAX) {
            match entry.ok()?.metadata() {
                Ok(meta) if is_it(&meta) => return Some(false),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return None,
                _ => {}
            }
        }
        return Some(meta.dev() == device && entries.next().is_none());
    }
    None
}

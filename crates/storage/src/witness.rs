//! What the machine's memory says of a log directory: who used it last, and how far each of its logs had come.
//!
//! It outlives a process that is killed, whose writes are all in the page cache, and is gone when the machine has been
//! down. A copy of the directory does not have it, and an older state of the directory does not reach what it says.
//!
//! A page for who and, behind a zero, where; then a slot of [`SLOT_BYTES`] for each log.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use protocol::wire::Uuid;

use crate::Log;
use crate::disk::{Disk, DiskRef, FileRef, OpenMode};
use crate::disposal::SideFiles;

const HEAD_BYTES: usize = 4096;
const SLOT_BYTES: usize = 32;
/// More logs than a node can have.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// More restarts than this without ever being registered are forgotten.
const INCARNATIONS_MAX: usize = 16;

/// A topic's id and a partition.
pub type LogKey = (Uuid, i32);

/// How far a log has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    pub end_offset: i64,
    /// Of the last record, −1 if it has none.
    pub epoch: i32,
}

impl LogEnd {
    pub fn of(log: &Log) -> LogEnd {
        let end_offset = log.end_offset();
        LogEnd { end_offset, epoch: log.epochs().epoch_at(end_offset - 1).unwrap_or(-1) }
    }

    /// It is the log of which `earlier` was noted, or a later state of it.
    fn includes(&self, earlier: LogEnd) -> bool {
        self.end_offset >= earlier.end_offset && self.epoch >= earlier.epoch
    }
}

/// What the last process that used a log directory in this boot of the machine knew of itself, and of its logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootNote {
    /// −1 before the broker was registered.
    pub broker_epoch: i64,
    /// Under which it has asked for an epoch since, and those before it that died before they had an answer.
    pub incarnations: Vec<Uuid>,
    pub logs: BTreeMap<LogKey, LogEnd>,
}

impl BootNote {
    /// A log that is not there, or shorter than it was: the directory, or some of it, was put back from a copy.
    pub fn missing(&self, found: &BTreeMap<LogKey, LogEnd>) -> Option<LogKey> {
        let is_there = |key, noted| found.get(key).is_some_and(|found| found.includes(noted));
        self.logs.iter().find(|(key, noted)| !is_there(key, **noted)).map(|(key, _)| *key)
    }
}

/// Invariant: the file says of each log what `slots` has, or there is no file.
pub(crate) struct Witness {
    disk: DiskRef,
    directory: Uuid,
    /// `None` where memory cannot be had.
    path: Option<PathBuf>,
    whereabouts: String,
    file: Option<FileRef>,
    slots: BTreeMap<LogKey, (usize, LogEnd)>,
    free: Vec<usize>,
}

impl Witness {
    /// Only looks.
    pub fn of(disk: &DiskRef, dir: &Path, directory: Uuid) -> (Witness, Option<BootNote>) {
        let path = disk.memory_of(dir);
        let note = path.as_ref().and_then(|path| read(&**disk, path, directory));
        let whereabouts = disk.whereabouts(dir).unwrap_or_default();
        let (slots, free) = Default::default();
        (Witness { disk: disk.clone(), directory, path, whereabouts, file: None, slots, free }, note)
    }

    /// From now on this process uses the directory. Until all is written it says nothing.
    pub fn begin(&mut self, note: &BootNote) -> io::Result<()> {
        self.forget();
        let Some(path) = self.path.clone() else { return Ok(()) };
        let file = self.disk.create_side_file(&path)?;
        self.slots = note.logs.iter().enumerate().map(|(at, (key, reached))| (*key, (at, *reached))).collect();
        let slots: Vec<u8> = note.logs.iter().flat_map(|(key, reached)| slot(*key, *reached)).collect();
        file.write_at(&mut [IoSlice::new(&slots)], HEAD_BYTES as u64)?;
        self.file = Some(file);
        self.note_broker(note.broker_epoch, &note.incarnations)?;
        forget_gone(&*self.disk, path.parent().unwrap_or(&path));
        Ok(())
    }

    pub fn note_broker(&mut self, broker_epoch: i64, incarnations: &[Uuid]) -> io::Result<()> {
        let mut text = format!("{}\n{broker_epoch}\n", self.directory);
        for incarnation in incarnations.iter().rev().take(INCARNATIONS_MAX) {
            text.push_str(&format!("{incarnation}\n"));
        }
        if text.len() + self.whereabouts.len() + 2 <= HEAD_BYTES {
            text.push('\0');
            text.push_str(&self.whereabouts);
        }
        let mut head = text.into_bytes();
        head.resize(HEAD_BYTES, 0);
        self.write(&head, 0)
    }

    /// `None` for a log that is no longer in the directory.
    pub fn note_log(&mut self, key: LogKey, reached: Option<LogEnd>) -> io::Result<()> {
        let known = self.slots.get(&key).copied();
        if self.file.is_none() || known.map(|(_, noted)| noted) == reached {
            return Ok(());
        }
        let at = known.map(|(at, _)| at).or_else(|| self.free.pop()).unwrap_or(self.slots.len());
        let bytes = match reached {
            Some(reached) => {
                self.slots.insert(key, (at, reached));
                slot(key, reached)
            }
            None => {
                self.slots.remove(&key);
                self.free.push(at);
                [0; SLOT_BYTES]
            }
        };
        self.write(&bytes, HEAD_BYTES + at * SLOT_BYTES)
    }

    fn write(&mut self, bytes: &[u8], at: usize) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let written = file.write_at(&mut [IoSlice::new(bytes)], at as u64);
        if written.is_err() {
            self.forget();
        }
        written
    }

    /// Nothing is vouched for any more.
    pub fn forget(&mut self) {
        self.slots.clear();
        self.free.clear();
        if let Some(file) = self.file.take() {
            let _ = file.write_at(&mut [IoSlice::new(&[0])], 0);
        }
        if let Some(path) = self.path.as_ref().filter(|path| self.disk.exists(path)) {
            if let Err(error) = self.disk.remove_side_file(path) {
                tracing::warn!(path = %path.display(), %error, "cannot be removed");
            }
        }
    }
}

/// Nobody is left who would ask for what the memory says of directories that are gone. What names none, or is none of
/// these files, stays.
fn forget_gone(disk: &dyn Disk, memory: &Path) {
    for entry in disk.read_dir(memory).unwrap_or_default() {
        let path = memory.join(&entry.name);
        if !entry.is_dir && whereabouts_in(disk, &path).is_some_and(|whereabouts| disk.is_gone(&path, &whereabouts)) {
            tracing::info!(path = %path.display(), "its log directory is gone");
            let _ = disk.remove_side_file(&path);
        }
    }
}

fn whereabouts_in(disk: &dyn Disk, path: &Path) -> Option<String> {
    let mut head = [0; HEAD_BYTES];
    let n = disk.open(path, OpenMode::Read).and_then(|file| file.read_at(&mut head, 0)).ok()?;
    let whereabouts = head.get(..n)?.split(|byte| *byte == 0).nth(1)?;
    String::from_utf8(whereabouts.to_vec()).ok().filter(|text| !text.is_empty())
}

fn slot((topic, partition): LogKey, reached: LogEnd) -> [u8; SLOT_BYTES] {
    let mut out = [0; SLOT_BYTES];
    out[..16].copy_from_slice(&topic.0);
    out[16..20].copy_from_slice(&partition.to_be_bytes());
    out[20..24].copy_from_slice(&reached.epoch.to_be_bytes());
    out[24..].copy_from_slice(&reached.end_offset.to_be_bytes());
    out
}

/// `None` unless everything in it makes sense.
fn read(disk: &dyn Disk, path: &Path, directory: Uuid) -> Option<BootNote> {
    let len = disk.open(path, OpenMode::Read).and_then(|file| file.len()).ok()?;
    if len > FILE_BYTES_MAX {
        return None;
    }
    let bytes = disk.read(path).ok()?;
    let (head, slots) = bytes.split_at_checked(HEAD_BYTES)?;
    let text = std::str::from_utf8(head.split(|byte| *byte == 0).next()?).ok()?;
    let mut lines = text.lines();
    if Uuid::parse(lines.next()?)? != directory {
        return None;
    }
    let broker_epoch = lines.next()?.parse().ok()?;
    let mut incarnations = lines.take(INCARNATIONS_MAX).map(Uuid::parse).collect::<Option<Vec<_>>>()?;
    incarnations.reverse();
    let mut logs = BTreeMap::new();
    for slot in slots.chunks_exact(SLOT_BYTES).filter(|slot| slot.iter().any(|byte| *byte != 0)) {
        let topic = Uuid(*slot.first_chunk()?);
        let partition = i32::from_be_bytes(*slot.get(16..)?.first_chunk()?);
        let epoch = i32::from_be_bytes(*slot.get(20..)?.first_chunk()?);
        let end_offset = i64::from_be_bytes(*slot.get(24..)?.first_chunk()?);
        logs.insert((topic, partition), LogEnd { end_offset, epoch });
    }
    Some(BootNote { broker_epoch, incarnations, logs })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mem::MemDisk;

    #[test]
    fn only_what_was_noted_in_full_and_of_this_directory_counts() {
        let (disk, dir, id) = (MemDisk::new(), Path::new("/data"), Uuid([1; 16]));
        let disk: DiskRef = std::sync::Arc::new(disk);
        let (mut witness, before) = Witness::of(&disk, dir, id);
        assert_eq!(before, None);
        let key = |partition| (Uuid([7; 16]), partition);
        let at = |end_offset, epoch| LogEnd { end_offset, epoch };
        let logs = BTreeMap::from([(key(0), at(5, 1)), (key(1), at(0, -1))]);
        witness.begin(&BootNote { broker_epoch: -1, incarnations: vec![], logs }).expect("memory");
        witness.note_log(key(0), None).expect("memory");
        witness.note_log(key(2), Some(at(9, 3))).expect("memory");
        witness.note_broker(44, &[Uuid([3; 16]), Uuid([4; 16])]).expect("memory");
        let note = Witness::of(&disk, dir, id).1.expect("noted");
        assert_eq!((note.broker_epoch, &note.incarnations[..]), (44, &[Uuid([3; 16]), Uuid([4; 16])][..]));
        let found = |epoch, end| BTreeMap::from([(key(1), at(0, -1)), (key(2), at(end, epoch))]);
        assert_eq!(note.logs, found(3, 9));
        // The process may have died before it noted its last write; another history may be longer.
        let missing = [found(3, 9), found(4, 12), found(3, 8), found(2, 12)].map(|found| note.missing(&found));
        assert_eq!(missing, [None, None, Some(key(2)), Some(key(2))]);

        assert_eq!(Witness::of(&disk, dir, Uuid([2; 16])).1, None, "a directory that was formatted anew");
        let path = disk.memory_of(dir).expect("memory");
        disk.resize_side_file(&path, HEAD_BYTES as u64 - 1, HEAD_BYTES as u64 - 1).expect("memory");
        assert_eq!(Witness::of(&disk, dir, id).1, None);
        witness.forget();
        assert!(!disk.exists(&path));
    }
}

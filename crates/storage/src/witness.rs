//! The witness of a log directory: a file in shared memory that records which process used the
//! directory last, and where each of its logs ended.
//!
//! The witness survives a killed process, whose writes are all in the page cache, but not a reboot.
//! A copy of the directory has no witness, and a restored older state falls short of the recorded
//! log ends.
//!
//! The first page holds the directory id, the broker epoch and the incarnation ids, then a zero
//! byte and the directory's location. A slot of [`SLOT_BYTES`] for each log follows.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use rustc_hash::FxHashMap;

use crate::Log;
use crate::disk::{Disk, DiskRef, FileRef, OpenMode};
use crate::disposal::SideFiles;

const HEAD_BYTES: usize = 4096;
const SLOT_BYTES: usize = 32;
/// This is enough for more logs than a node can have.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Only this many consecutive restarts without a registration are remembered.
const INCARNATIONS_MAX: usize = 16;

/// The end of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    pub end_offset: Offset,
    /// The leader epoch of the last record, or −1 if it has none.
    pub epoch: LeaderEpoch,
}

impl LogEnd {
    /// No log includes this end, so the next start treats the log as incomplete.
    pub(crate) const UNKNOWN: LogEnd = LogEnd { end_offset: Offset::MAX, epoch: LeaderEpoch::MAX };

    pub fn of(log: &Log) -> LogEnd {
        let end_offset = log.written_end();
        LogEnd { end_offset, epoch: log.epochs().epoch_at(end_offset - 1).unwrap_or(LeaderEpoch::NONE) }
    }

    /// Whether this is the same state of the log as `earlier`, or a later one.
    fn includes(&self, earlier: LogEnd) -> bool {
        self.end_offset >= earlier.end_offset && self.epoch >= earlier.epoch
    }
}

/// The record that the last process to use a log directory since the machine booted has kept about
/// itself and its logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootNote {
    /// This is −1 if the broker had not registered.
    pub broker_epoch: i64,
    /// The incarnation id with which the process registered, and those of earlier processes that
    /// died before their registration was answered.
    pub incarnations: Vec<Uuid>,
    pub logs: BTreeMap<PartitionKey, LogEnd>,
}

impl BootNote {
    /// Returns the logs that are missing or shorter than recorded. They were restored from a copy,
    /// or went offline.
    pub fn missing(&self, found: &BTreeMap<PartitionKey, LogEnd>) -> Vec<PartitionKey> {
        let is_intact = |key, recorded| found.get(key).is_some_and(|found| found.includes(recorded));
        self.logs.iter().filter(|(key, recorded)| !is_intact(key, **recorded)).map(|(key, _)| *key).collect()
    }
}

/// Invariant: either the file matches `slots`, or it does not exist.
pub(crate) struct Witness {
    disk: DiskRef,
    directory: Uuid,
    /// `None` if the machine has no shared memory.
    path: Option<PathBuf>,
    location: String,
    file: Option<FileRef>,
    slots: FxHashMap<PartitionKey, (usize, LogEnd)>,
    free: Vec<usize>,
}

impl Witness {
    /// Reads a directory's witness without changing it.
    pub fn of(disk: &DiskRef, dir: &Path, directory: Uuid) -> (Witness, Option<BootNote>) {
        let path = disk.witness_path(dir);
        let note = path.as_ref().and_then(|path| read(&**disk, path, directory));
        let location = disk.location(dir).unwrap_or_default();
        let (slots, free) = Default::default();
        (Witness { disk: disk.clone(), directory, path, location, file: None, slots, free }, note)
    }

    /// Writes a new witness for this process. The file is invalid until it is completely written.
    pub fn begin(&mut self, note: &BootNote) -> io::Result<()> {
        self.forget();
        let Some(path) = self.path.clone() else { return Ok(()) };
        let file = self.disk.create_side_file(&path)?;
        self.slots = note.logs.iter().enumerate().map(|(at, (key, log_end))| (*key, (at, *log_end))).collect();
        let slots: Vec<u8> = note.logs.iter().flat_map(|(key, log_end)| slot(*key, *log_end)).collect();
        file.write_at(&mut [IoSlice::new(&slots)], HEAD_BYTES as u64)?;
        self.file = Some(file);
        self.note_broker(note.broker_epoch, &note.incarnations)?;
        remove_orphans(&*self.disk, path.parent().unwrap_or(&path));
        Ok(())
    }

    pub fn note_broker(&mut self, broker_epoch: i64, incarnations: &[Uuid]) -> io::Result<()> {
        let mut text = format!("{}\n{broker_epoch}\n", self.directory);
        for incarnation in incarnations.iter().rev().take(INCARNATIONS_MAX) {
            text.push_str(&format!("{incarnation}\n"));
        }
        if text.len() + self.location.len() + 2 <= HEAD_BYTES {
            text.push('\0');
            text.push_str(&self.location);
        }
        let mut head = text.into_bytes();
        head.resize(HEAD_BYTES, 0);
        self.write(&head, 0)
    }

    /// `None` for a log that is no longer in the directory.
    pub fn note_log(&mut self, key: PartitionKey, log_end: Option<LogEnd>) -> io::Result<()> {
        let known = self.slots.get(&key).copied();
        if self.file.is_none() || known.map(|(_, recorded)| recorded) == log_end {
            return Ok(());
        }
        let at = known.map(|(at, _)| at).or_else(|| self.free.pop()).unwrap_or(self.slots.len());
        let bytes = match log_end {
            Some(log_end) => {
                self.slots.insert(key, (at, log_end));
                slot(key, log_end)
            }
            // An offline log is not served, but it is still in the directory.
            None if known.is_some_and(|(_, recorded)| recorded == LogEnd::UNKNOWN) => return Ok(()),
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

    /// Invalidates and removes the witness.
    pub fn forget(&mut self) {
        self.slots.clear();
        self.free.clear();
        if let Some(file) = self.file.take() {
            let _ = file.write_at(&mut [IoSlice::new(&[0])], 0);
        }
        if let Some(path) = self.path.as_ref().filter(|path| self.disk.exists(path)) {
            if let Err(error) = self.disk.remove_side_file(path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove the witness file");
            }
        }
    }
}

/// Removes the witnesses of directories that no longer exist. Other files, and witnesses without a
/// location, stay.
fn remove_orphans(disk: &dyn Disk, memory: &Path) {
    for entry in disk.read_dir(memory).unwrap_or_default() {
        let path = memory.join(&entry.name);
        if !entry.is_dir && location_in(disk, &path).is_some_and(|location| disk.is_gone(&path, &location)) {
            tracing::info!(path = %path.display(), "removing the witness file of a log directory that no longer exists");
            let _ = disk.remove_side_file(&path);
        }
    }
}

fn location_in(disk: &dyn Disk, path: &Path) -> Option<String> {
    let mut head = [0; HEAD_BYTES];
    let n = disk.open(path, OpenMode::Read).and_then(|file| file.read_at(&mut head, 0)).ok()?;
    let location = head.get(..n)?.split(|byte| *byte == 0).nth(1)?;
    String::from_utf8(location.to_vec()).ok().filter(|text| !text.is_empty())
}

fn slot(key: PartitionKey, log_end: LogEnd) -> [u8; SLOT_BYTES] {
    let mut out = [0; SLOT_BYTES];
    out[..16].copy_from_slice(&key.topic_id.0);
    out[16..20].copy_from_slice(&key.partition.to_be_bytes());
    out[20..24].copy_from_slice(&log_end.epoch.0.to_be_bytes());
    out[24..].copy_from_slice(&log_end.end_offset.0.to_be_bytes());
    out
}

/// Returns `None` unless the whole file is valid.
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
        let epoch = LeaderEpoch(i32::from_be_bytes(*slot.get(20..)?.first_chunk()?));
        let end_offset = Offset(i64::from_be_bytes(*slot.get(24..)?.first_chunk()?));
        logs.insert(PartitionKey::new(topic, partition), LogEnd { end_offset, epoch });
    }
    Some(BootNote { broker_epoch, incarnations, logs })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mem::MemDisk;

    #[test]
    fn only_a_complete_witness_of_this_directory_counts() {
        let (disk, dir, id) = (MemDisk::new(), Path::new("/data"), Uuid([1; 16]));
        let disk: DiskRef = std::sync::Arc::new(disk);
        let (mut witness, before) = Witness::of(&disk, dir, id);
        assert_eq!(before, None);
        let key = |partition| PartitionKey::new(Uuid([7; 16]), partition);
        let at = |end_offset, epoch| LogEnd { end_offset, epoch };
        let logs =
            BTreeMap::from([(key(0), at(Offset(5), LeaderEpoch(1))), (key(1), at(Offset::ZERO, LeaderEpoch::NONE))]);
        witness.begin(&BootNote { broker_epoch: -1, incarnations: vec![], logs }).expect("memory");
        witness.note_log(key(0), None).expect("memory");
        witness.note_log(key(2), Some(at(Offset(9), LeaderEpoch(3)))).expect("memory");
        witness.note_broker(44, &[Uuid([3; 16]), Uuid([4; 16])]).expect("memory");
        let note = Witness::of(&disk, dir, id).1.expect("noted");
        assert_eq!((note.broker_epoch, &note.incarnations[..]), (44, &[Uuid([3; 16]), Uuid([4; 16])][..]));
        let found =
            |epoch, end| BTreeMap::from([(key(1), at(Offset::ZERO, LeaderEpoch::NONE)), (key(2), at(end, epoch))]);
        assert_eq!(note.logs, found(LeaderEpoch(3), Offset(9)));
        // The process may have died before it recorded its last write. A log with an older epoch is
        // missing records even if it is longer.
        let missing = [
            found(LeaderEpoch(3), Offset(9)),
            found(LeaderEpoch(4), Offset(12)),
            found(LeaderEpoch(3), Offset(8)),
            found(LeaderEpoch(2), Offset(12)),
        ]
        .map(|found| note.missing(&found));
        assert_eq!(missing, [vec![], vec![], vec![key(2)], vec![key(2)]]);

        assert_eq!(Witness::of(&disk, dir, Uuid([2; 16])).1, None, "a directory that was reformatted");
        let path = disk.witness_path(dir).expect("memory");
        disk.resize_side_file(&path, HEAD_BYTES as u64 - 1, HEAD_BYTES as u64 - 1).expect("memory");
        assert_eq!(Witness::of(&disk, dir, id).1, None);
        witness.forget();
        assert!(!disk.exists(&path));
    }
}

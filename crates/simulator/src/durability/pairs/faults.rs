//! The faults that one replica can have, and the offsets that they leave without an intact copy.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use protocol::records::{Batch, Batches};
use storage::Disk;
use storage::mem::MemDisk;

use super::writer::Content;
use crate::durability::damage::{Damage, Files, is_segment};
use crate::durability::rig::LOG_DIRS;

const SECTOR: Range<usize> = 512..1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    FlippedRecord,
    FlippedLength,
    FlippedOffset,
    FlippedMarker,
    ZeroedSector,
    /// The start has to rebuild the producer state from a log with a flipped bit.
    FlippedRecordNoSnapshots,
    ShortSegment,
    /// The segment's indexes stay.
    NoMiddleLog,
    NoMiddleSegment,
    NoOldestLog,
    NoOldestSegment,
    /// Nothing shows where the log started.
    NoOldestNoEpochs,
    NoLastSegment,
    /// The two oldest segments are lost while the files that delete-records has renamed still exist.
    NoOldestAfterDeleteRecords,
    NoTxnIndexes,
    NoSnapshots,
    NoEpochs,
    /// The segments that compaction or delete-records removed are back from a backup.
    BackupOverlay,
    NoDirectory,
    /// The directory of another replicated partition is lost.
    NoNeighbour,
    /// The directory of a partition that only this broker has is lost.
    NoSoleNeighbour,
    /// The disk is full for a moment.
    FullDisk,
}

/// Which of the middle segments a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Early,
    Late,
}

/// One replica's files.
pub struct Replica<'a> {
    pub id: i32,
    pub disk: MemDisk,
    pub topic: &'a str,
}

pub fn neighbour(id: i32) -> String {
    format!("neighbour{id}")
}

pub fn sole_neighbour(id: i32) -> String {
    format!("sole{id}")
}

fn dir_of(topic: &str) -> PathBuf {
    Path::new(LOG_DIRS[0]).join(format!("{topic}-0"))
}

impl Fault {
    pub const ALL: [Fault; 23] = [
        Fault::None,
        Fault::FlippedRecord,
        Fault::FlippedLength,
        Fault::FlippedOffset,
        Fault::FlippedMarker,
        Fault::ZeroedSector,
        Fault::FlippedRecordNoSnapshots,
        Fault::ShortSegment,
        Fault::NoMiddleLog,
        Fault::NoMiddleSegment,
        Fault::NoOldestLog,
        Fault::NoOldestSegment,
        Fault::NoOldestNoEpochs,
        Fault::NoLastSegment,
        Fault::NoOldestAfterDeleteRecords,
        Fault::NoTxnIndexes,
        Fault::NoSnapshots,
        Fault::NoEpochs,
        Fault::BackupOverlay,
        Fault::NoDirectory,
        Fault::NoNeighbour,
        Fault::NoSoleNeighbour,
        Fault::FullDisk,
    ];

    pub fn applies_to(self, content: Content) -> bool {
        match self {
            Fault::FlippedMarker | Fault::NoTxnIndexes => content.is_transactional(),
            _ if content == Content::OldMessages => self == Fault::None || self.is_in_place(),
            // In a compacted log, a replica cannot tell a missing middle segment from the cleaner's work.
            Fault::NoMiddleSegment | Fault::NoOldestAfterDeleteRecords => !content.is_compacted(),
            // These do not depend on what the log holds.
            Fault::NoNeighbour | Fault::NoSoleNeighbour => content == Content::Plain,
            _ => true,
        }
    }

    fn is_in_place(self) -> bool {
        use Fault::*;
        matches!(self, FlippedRecord | FlippedLength | FlippedOffset | FlippedMarker | ZeroedSector)
    }

    /// A running broker keeps its open files, so files are removed or replaced only while it is stopped.
    pub fn needs_stop(self) -> bool {
        !self.is_in_place() && !matches!(self, Fault::None | Fault::FullDisk)
    }

    pub fn has_place(self) -> bool {
        use Fault::*;
        self.is_in_place() || matches!(self, FlippedRecordNoSnapshots | ShortSegment | NoMiddleLog | NoMiddleSegment)
    }

    /// Whether the snapshots and `.txnindex` files still know the transactions of the lost batches.
    pub fn keeps_side_files(self) -> bool {
        self.is_in_place() || matches!(self, Fault::None | Fault::ShortSegment | Fault::NoMiddleLog)
    }

    pub fn loses_log_end(self) -> bool {
        matches!(self, Fault::NoLastSegment | Fault::NoDirectory)
    }

    pub fn leaves_log_untouched(self) -> bool {
        matches!(self, Fault::None | Fault::NoNeighbour | Fault::NoSoleNeighbour | Fault::FullDisk)
    }

    /// Changes the replica's files. `backup` holds those of an earlier time.
    pub fn apply(self, replica: &Replica<'_>, place: Place, backup: &Files) {
        let (disk, dir, segments) = (&replica.disk, dir_of(replica.topic), replica.segments());
        let middle = &segments[if place == Place::Early { segments.len() / 3 } else { segments.len() * 2 / 3 }];
        let bytes = disk.read(middle).expect("memory");
        let batch = middle_batch(&bytes, self == Fault::FlippedMarker);
        let remove_all = |ending: &str| {
            let files = replica.files().into_iter().filter(|path| path.to_string_lossy().ends_with(ending));
            files.for_each(|path| Damage::Missing.apply(disk, &path));
        };
        tracing::info!(broker = replica.id, fault = ?self, middle = %middle.display(), "a fault is applied");
        match self {
            Fault::None | Fault::FullDisk => {}
            Fault::FlippedRecord | Fault::FlippedMarker => disk.flip_bits(middle, batch.end - 3, 1),
            Fault::FlippedLength => disk.flip_bits(middle, batch.start + 11, 4),
            // The offset moves beyond the log's end, and so not into a gap that compaction has left.
            Fault::FlippedOffset => disk.flip_bits(middle, batch.start + 5, 1),
            Fault::ZeroedSector => SECTOR.take_while(|at| *at < bytes.len()).for_each(|at| {
                disk.flip_bits(middle, at, bytes[at]);
            }),
            Fault::FlippedRecordNoSnapshots => {
                disk.flip_bits(middle, batch.end - 3, 1);
                remove_all(".snapshot");
            }
            Fault::ShortSegment => disk.put(middle, &bytes[..batch.end - 20]),
            Fault::NoMiddleLog => Damage::Missing.apply(disk, middle),
            Fault::NoMiddleSegment => Damage::MissingWithIndexes.apply(disk, middle),
            Fault::NoOldestLog => Damage::Missing.apply(disk, &segments[0]),
            Fault::NoOldestSegment => Damage::MissingWithIndexes.apply(disk, &segments[0]),
            Fault::NoOldestNoEpochs => {
                Damage::MissingWithIndexes.apply(disk, &segments[0]);
                remove_all("leader-epoch-checkpoint");
            }
            Fault::NoLastSegment => Damage::MissingWithIndexes.apply(disk, &segments[segments.len() - 1]),
            Fault::NoOldestAfterDeleteRecords => {
                segments[..2].iter().for_each(|segment| Damage::MissingWithIndexes.apply(disk, segment));
            }
            Fault::NoTxnIndexes => remove_all(".txnindex"),
            Fault::NoSnapshots => remove_all(".snapshot"),
            Fault::NoEpochs => remove_all("leader-epoch-checkpoint"),
            Fault::BackupOverlay => {
                let removed = backup.iter().filter(|(name, _)| !disk.exists(&dir.join(name)));
                removed.for_each(|(name, bytes)| disk.put(dir.join(name), bytes));
            }
            Fault::NoDirectory => Damage::Missing.apply(disk, &dir),
            Fault::NoNeighbour => Damage::Missing.apply(disk, &dir_of(&neighbour(replica.id))),
            Fault::NoSoleNeighbour => Damage::Missing.apply(disk, &dir_of(&sole_neighbour(replica.id))),
        }
    }
}

/// The position of a marker or of a data batch in the middle of a segment.
fn middle_batch(segment: &[u8], is_marker: bool) -> Range<usize> {
    let (mut at, mut candidates) = (0, Vec::new());
    for batch in Batches::new(segment).flatten() {
        if batch.header.is_control() == is_marker {
            candidates.push(at..at + batch.bytes.len());
        }
        at += batch.bytes.len();
    }
    candidates.swap_remove(candidates.len() / 2)
}

impl Replica<'_> {
    pub fn dir(&self) -> PathBuf {
        dir_of(self.topic)
    }

    fn files(&self) -> Vec<PathBuf> {
        let dir = self.dir();
        self.disk.paths().into_iter().filter(|path| path.parent() == Some(&dir)).collect()
    }

    fn segments(&self) -> Vec<PathBuf> {
        self.files().into_iter().filter(|path| is_segment(path)).collect()
    }

    pub fn ask_for_rebuild(&self) {
        self.disk.put(self.dir().join("zwirn-damage"), b"");
    }

    /// Replaces the segments, and removes the side files that describe the present ones.
    pub fn replace_segments(&self, segments: &Files) {
        let files = self.files().into_iter().filter(|path| !path.ends_with("partition.metadata"));
        files.for_each(|path| Damage::Missing.apply(&self.disk, &path));
        segments.iter().for_each(|(name, bytes)| self.disk.put(self.dir().join(name), bytes));
    }

    pub fn second_base_offset(&self) -> i64 {
        let segment = self.disk.read(&self.segments()[1]).expect("memory");
        Batch::parse(&segment).expect("an intact batch").header.base_offset.0
    }
}

/// Returns the offsets whose batches no replica has unchanged after `damage`.
pub fn offsets_lost_by(replicas: &[Replica<'_>], damage: impl FnOnce()) -> BTreeSet<i64> {
    let read = |replica: &Replica<'_>| -> Vec<(i32, PathBuf, Vec<u8>)> {
        let segments = replica.segments().into_iter();
        segments.map(|path| (replica.id, path.clone(), replica.disk.read(&path).expect("memory"))).collect()
    };
    let before: Vec<_> = replicas.iter().flat_map(read).collect();
    damage();
    let after: Vec<_> = replicas.iter().flat_map(read).collect();
    let (mut all, mut intact) = (BTreeSet::new(), BTreeSet::new());
    for (id, path, old) in &before {
        let new = after.iter().find(|file| (&file.0, &file.1) == (id, path)).map_or(&[][..], |file| &file.2);
        let mut at = 0;
        for batch in Batches::new(old).flatten() {
            let offsets = batch.header.base_offset.0..batch.header.next_offset().0;
            if new.get(at..at + batch.bytes.len()) == Some(batch.bytes) {
                intact.extend(offsets.clone());
            }
            all.extend(offsets);
            at += batch.bytes.len();
        }
    }
    &all - &intact
}

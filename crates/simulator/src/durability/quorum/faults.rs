//! The faults in a stopped node's metadata directory.

use std::path::{Path, PathBuf};

use protocol::records::Batches;
use protocol::wire::Uuid;
use storage::mem::MemDisk;
use storage::{Disk, MetaProperties};

use super::LogShape;
use crate::durability::damage::{Damage, Files};
use crate::durability::rig::{METADATA_DIR, METADATA_LOG};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `metadata.log.dir` is empty and has a new directory id.
    NewDisk,
    /// `__cluster_metadata-0` is deleted, and the directory id stays.
    NoDirectory,
    OlderCopy,
    /// A bit flips in the log's first batch.
    FlippedFirstBatch,
    /// A bit flips in the first batch of the last changes, which no snapshot covers.
    FlippedChange,
    FlippedLastBatch,
    /// The log ends in the middle of the first batch of the last changes.
    CutInBatch,
    /// The log ends before that batch, and looks complete.
    CutAtBatch,
    CutSnapshot,
    FlippedSnapshot,
    NoSnapshot,
    NoQuorumState,
}

impl Fault {
    pub const ALL: [Fault; 12] = [
        Fault::NewDisk,
        Fault::NoDirectory,
        Fault::OlderCopy,
        Fault::FlippedFirstBatch,
        Fault::FlippedChange,
        Fault::FlippedLastBatch,
        Fault::CutInBatch,
        Fault::CutAtBatch,
        Fault::CutSnapshot,
        Fault::FlippedSnapshot,
        Fault::NoSnapshot,
        Fault::NoQuorumState,
    ];

    pub fn empties_directory(self) -> bool {
        matches!(self, Fault::NewDisk | Fault::NoDirectory)
    }

    /// Whether the node needs another node's copy afterwards.
    pub fn loses_records(self, shape: LogShape) -> bool {
        match self {
            Fault::NoQuorumState | Fault::FlippedFirstBatch => false,
            Fault::CutSnapshot | Fault::FlippedSnapshot | Fault::NoSnapshot => shape == LogShape::Trimmed,
            _ => true,
        }
    }

    /// The last changes begin at the offset `changes`.
    pub fn apply(self, disk: &MemDisk, older_copy: &Files, changes: i64) {
        let (dir, batches) = (Path::new(METADATA_LOG), batches(disk));
        let last = batches.last().expect("the log has a batch");
        // A voter that has missed the changes loses its last batch instead.
        let change = batches.iter().find(|batch| batch.offset >= changes).unwrap_or(last);
        let snapshot = files(disk, "checkpoint").pop().expect("the node has a snapshot");
        let snapshot_middle = disk.read(&snapshot).expect("memory").len() / 2;
        let cut = |path: &Path, len: usize| disk.put(path, &disk.read(path).expect("memory")[..len]);
        match self {
            Fault::NewDisk => {
                let dir = Path::new(METADATA_DIR);
                let old = MetaProperties::read(disk, dir).expect("memory").expect("a formatted directory");
                let directory_id = old.node_id.map(|id| Uuid::from_random([0x40 + id.0 as u8; 16]));
                Damage::Replace(Vec::new()).apply(disk, dir);
                MetaProperties { directory_id, ..old }.write(disk, dir).expect("memory");
            }
            Fault::NoDirectory => Damage::Missing.apply(disk, dir),
            Fault::OlderCopy => Damage::Replace(older_copy.clone()).apply(disk, dir),
            Fault::FlippedFirstBatch => disk.flip_bits(&batches[0].segment, batches[0].end - 2, 1),
            Fault::FlippedChange => disk.flip_bits(&change.segment, change.end - 2, 1),
            Fault::FlippedLastBatch => disk.flip_bits(&last.segment, last.end - 2, 1),
            Fault::CutInBatch | Fault::CutAtBatch => {
                cut(&change.segment, if self == Fault::CutAtBatch { change.start } else { change.end - 10 });
                let later = files(disk, "log").into_iter().filter(|segment| *segment > change.segment);
                later.for_each(|segment| Damage::MissingWithIndexes.apply(disk, &segment));
            }
            Fault::CutSnapshot => cut(&snapshot, snapshot_middle),
            Fault::FlippedSnapshot => disk.flip_bits(&snapshot, snapshot_middle, 1),
            Fault::NoSnapshot => Damage::Missing.apply(disk, &snapshot),
            Fault::NoQuorumState => Damage::Missing.apply(disk, &dir.join(raft::state_file::FILE_NAME)),
        }
    }
}

/// The files of the metadata log with this extension, oldest first.
pub fn files(disk: &MemDisk, extension: &str) -> Vec<PathBuf> {
    let mut paths = disk.paths();
    paths.retain(|path| path.starts_with(METADATA_LOG) && path.extension().is_some_and(|found| found == extension));
    paths
}

struct BatchPosition {
    offset: i64,
    segment: PathBuf,
    start: usize,
    end: usize,
}

fn batches(disk: &MemDisk) -> Vec<BatchPosition> {
    let mut positions = Vec::new();
    for segment in files(disk, "log") {
        let mut start = 0;
        for batch in Batches::new(&disk.read(&segment).expect("memory")).map_while(Result::ok) {
            let end = start + batch.bytes.len();
            positions.push(BatchPosition { offset: batch.header.base_offset.0, segment: segment.clone(), start, end });
            start = end;
        }
    }
    positions
}

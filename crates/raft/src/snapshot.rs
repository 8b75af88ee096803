//! The snapshot files next to the metadata log: their names, their index and their life cycle.
//!
//! A snapshot is written as `…-N.checkpoint.part`, then synced, made read-only and renamed. Before deletion it is
//! renamed to `.checkpoint.deleted`. Startup removes files of both kinds that a crash left behind.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use protocol::records::Batch;
use protocol::{LeaderEpoch, Offset};
use storage::disposal::SideFiles;
use storage::{DiskRef, FileRef, FlushWork, OpenMode};

use crate::control;
use crate::lineage::Lineage;
use crate::types::OffsetAndEpoch;

/// The snapshot that `kafka-storage format` writes for a dynamic voter. It precedes the log and is never sent to other
/// replicas. Its records are input for the first leader, not state.
pub const BOOTSTRAP_SNAPSHOT_ID: OffsetAndEpoch = OffsetAndEpoch::new(Offset::ZERO, LeaderEpoch::ZERO);

const SUFFIX: &str = ".checkpoint";
const PART_SUFFIX: &str = ".checkpoint.part";
const DELETED_SUFFIX: &str = ".checkpoint.deleted";
/// Neither Kafka nor Zwirn reads or deletes such a file.
pub(crate) const DAMAGED_EXTENSION: &str = "checkpoint-damaged";
/// The first batch of a snapshot holds the header and the voter set.
const FIRST_BATCH_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    Complete,
    Part,
    Deleted,
}

/// A name is the end offset and the epoch as `%020d-%010d`, followed by a suffix. A partial file has a number before
/// the suffix.
fn parse_name(name: &str) -> Option<(OffsetAndEpoch, FileKind)> {
    let (stem, kind) = if let Some(stem) = name.strip_suffix(PART_SUFFIX) {
        (stem, FileKind::Part)
    } else if let Some(stem) = name.strip_suffix(DELETED_SUFFIX) {
        (stem, FileKind::Deleted)
    } else {
        (name.strip_suffix(SUFFIX)?, FileKind::Complete)
    };
    let offset = stem.get(..20)?.parse().ok()?;
    let epoch = stem.get(21..31)?.parse().ok()?;
    let separated = stem.get(20..21) == Some("-") && (stem.len() == 31 || kind == FileKind::Part);
    separated.then_some((OffsetAndEpoch { offset, epoch }, kind))
}

/// The id of a complete snapshot with this file name.
pub fn id_of(name: &str) -> Option<OffsetAndEpoch> {
    parse_name(name).filter(|(_, kind)| *kind == FileKind::Complete).map(|(id, _)| id)
}

/// Returns the batches of a snapshot that is intact from its header to its footer. An error completes a sentence about the file.
pub fn verify(bytes: &[u8], id: OffsetAndEpoch) -> Result<Vec<Batch<'_>>, String> {
    let (mut batches, mut at) = (Vec::<Batch<'_>>::new(), 0);
    while at < bytes.len() {
        let next = batches.last().map_or(Offset::ZERO, |last| last.header.next_offset());
        let batch = Batch::parse(&bytes[at..]).ok().filter(|b| b.verify_crc().is_ok() && b.header.base_offset == next);
        batches.push(batch.ok_or_else(|| format!("is damaged or cut short at position {at}"))?);
        at += batches[batches.len() - 1].bytes.len();
    }
    control::snapshot_timestamp(bytes).map_err(|_| "has no header".to_owned())?;
    // The format's snapshot does not state its name. No other has offset 0 or epoch 0.
    let of_format =
        || (id.offset == Offset::ZERO || id.epoch == LeaderEpoch::ZERO).then(|| file_name(BOOTSTRAP_SNAPSHOT_ID));
    if let Some(name) = control::snapshot_file_name(bytes).or_else(of_format).filter(|name| *name != file_name(id)) {
        return Err(format!("was written as {name:?}"));
    }
    batches.last().is_some_and(control::is_snapshot_footer).then_some(batches).ok_or_else(|| "is cut short".to_owned())
}

fn read_verified(disk: &DiskRef, path: &Path, id: OffsetAndEpoch) -> io::Result<Vec<u8>> {
    let bytes = disk.read(path)?;
    verify(&bytes, id)
        .map_err(|why| io::Error::new(io::ErrorKind::InvalidData, format!("{} {why}", path.display())))?;
    Ok(bytes)
}

pub fn file_name(id: OffsetAndEpoch) -> String {
    format!("{:020}-{:010}{SUFFIX}", id.offset, id.epoch)
}

/// The complete snapshots of a metadata directory. Invariant: every listed id has a frozen file.
pub struct Snapshots {
    disk: DiskRef,
    dir: PathBuf,
    /// The size of each snapshot.
    complete: BTreeMap<OffsetAndEpoch, u64>,
    /// The timestamp of each snapshot whose header is readable, so that retention does not wait for the disk.
    timestamps: BTreeMap<OffsetAndEpoch, i64>,
    /// The latest snapshot states this.
    pub lineage: Lineage,
    deleted: Vec<(i64, PathBuf)>,
    part_next: u64,
}

impl Snapshots {
    /// Removes what is partial, deleted, or older than the log, and lists the rest.
    pub fn open(disk: DiskRef, dir: &Path, log_start_offset: Offset) -> io::Result<Self> {
        let (complete, timestamps) = (BTreeMap::new(), BTreeMap::new());
        let mut out = Self {
            disk,
            dir: dir.to_owned(),
            complete,
            timestamps,
            lineage: Lineage::default(),
            deleted: Vec::new(),
            part_next: 0,
        };
        let mut unneeded = Vec::new();
        for entry in out.disk.read_dir(dir)? {
            let Some((id, kind)) = parse_name(&entry.name) else { continue };
            if kind == FileKind::Complete && id.offset >= log_start_offset {
                out.add(id, entry.len);
            } else {
                unneeded.push(entry.name);
            }
        }
        if log_start_offset > Offset::ZERO && out.latest().is_none() {
            let reason = format!(
                "{}: the metadata log starts at {log_start_offset}, but there is no snapshot at or beyond that offset",
                dir.display()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        // Files are removed only after the check above, because an older snapshot may be all that is left if it fails.
        for file in unneeded {
            tracing::info!(file, "removing a snapshot file that is not needed");
            out.disk.remove_side_file(&dir.join(file))?;
        }
        Ok(out)
    }

    pub fn latest(&self) -> Option<OffsetAndEpoch> {
        self.complete.last_key_value().map(|(&id, _)| id)
    }

    pub fn earliest(&self) -> Option<OffsetAndEpoch> {
        self.complete.first_key_value().map(|(&id, _)| id)
    }

    pub fn contains(&self, id: OffsetAndEpoch) -> bool {
        self.complete.contains_key(&id)
    }

    pub fn size(&self, id: OffsetAndEpoch) -> Option<u64> {
        self.complete.get(&id).copied()
    }

    /// Returns the time of the last record that the snapshot covers.
    pub fn timestamp(&self, id: OffsetAndEpoch) -> Option<i64> {
        self.timestamps.get(&id).copied()
    }

    /// Returns the snapshots with their sizes, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (OffsetAndEpoch, u64)> {
        self.complete.iter().map(|(&id, &size)| (id, size))
    }

    pub fn path(&self, id: OffsetAndEpoch) -> PathBuf {
        self.dir.join(file_name(id))
    }

    pub fn read(&self, id: OffsetAndEpoch) -> io::Result<Vec<u8>> {
        read_verified(&self.disk, &self.path(id), id)
    }

    /// Up to `len` bytes from `position`.
    pub fn read_chunk(&self, id: OffsetAndEpoch, position: u64, len: usize) -> io::Result<Vec<u8>> {
        let file = self.disk.open(&self.path(id), OpenMode::Read)?;
        let left = self.size(id).unwrap_or(0).saturating_sub(position);
        let mut out = vec![0; len.min(usize::try_from(left).unwrap_or(usize::MAX))];
        let n = file.read_at(&mut out, position)?;
        out.truncate(n);
        Ok(out)
    }

    pub fn begin(&mut self, id: OffsetAndEpoch) -> io::Result<SnapshotPart> {
        let stem = file_name(id);
        let stem = stem.strip_suffix(SUFFIX).expect("file_name appends the suffix");
        let path = self.dir.join(format!("{stem}-{}{PART_SUFFIX}", self.part_next));
        self.part_next += 1;
        let file = self.disk.create_side_file(&path)?;
        Ok(SnapshotPart { disk: self.disk.clone(), file, path, final_path: self.path(id), id, size: 0 })
    }

    /// Registers a snapshot whose file is frozen.
    pub fn add(&mut self, id: OffsetAndEpoch, size: u64) {
        self.complete.insert(id, size);
        let head = self.read_chunk(id, 0, FIRST_BATCH_BYTES_MAX);
        match head.and_then(|head| Ok((control::snapshot_timestamp(&head)?, control::snapshot_lineage(&head)))) {
            Ok((timestamp, lineage)) => {
                self.timestamps.insert(id, timestamp);
                if self.latest() == Some(id) {
                    self.lineage = lineage;
                }
            }
            Err(error) => tracing::warn!(
                snapshot = %id, %error,
                "the snapshot's header cannot be read, so only metadata.max.retention.bytes can delete it"
            ),
        }
    }

    /// Removes the snapshots before `id`. Their files are renamed and kept until `due_ms`, for readers that still use
    /// them.
    pub fn remove_before(&mut self, id: OffsetAndEpoch, due_ms: i64) -> io::Result<()> {
        self.timestamps = self.timestamps.split_off(&id);
        let kept = self.complete.split_off(&id);
        for (old, _) in std::mem::replace(&mut self.complete, kept) {
            let path = self.path(old);
            let deleted = path.with_extension("checkpoint.deleted");
            self.disk.rename_side_file_later(&path, &deleted)?;
            tracing::info!(snapshot = %old, "snapshot marked for deletion");
            self.deleted.push((due_ms, deleted));
        }
        Ok(())
    }

    /// Deletes the renamed files that are due.
    pub fn delete_due_files(&mut self, now_ms: i64) {
        let disk = &self.disk;
        self.deleted.retain(|(due_ms, path)| {
            if *due_ms > now_ms {
                return true;
            }
            if let Err(error) = disk.remove_side_file_later(path) {
                tracing::warn!(file = %path.display(), %error, "cannot delete a snapshot; the next start removes it");
            }
            false
        });
    }

    pub fn next_deadline(&self) -> i64 {
        self.deleted.iter().map(|(due_ms, _)| *due_ms).min().unwrap_or(i64::MAX)
    }
}

/// A snapshot being written or downloaded.
pub struct SnapshotPart {
    disk: DiskRef,
    file: FileRef,
    path: PathBuf,
    final_path: PathBuf,
    id: OffsetAndEpoch,
    size: u64,
}

impl SnapshotPart {
    pub fn id(&self) -> OffsetAndEpoch {
        self.id
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(&mut [IoSlice::new(bytes)], self.size)?;
        self.size += bytes.len() as u64;
        Ok(())
    }

    pub fn read(&self) -> io::Result<Vec<u8>> {
        read_verified(&self.disk, &self.path, self.id)
    }

    /// Ends the writing. The returned work makes the file durable under its final name.
    pub fn freeze(self) -> io::Result<FlushWork> {
        self.disk.set_read_only(&self.path)?;
        Ok(FlushWork::publish(self.disk, self.file, self.path, self.final_path))
    }

    pub fn discard(self) {
        if let Err(error) = self.disk.remove_side_file(&self.path) {
            tracing::warn!(file = %self.path.display(), %error, "cannot remove a partial snapshot; the next start removes it");
        }
    }
}

impl std::fmt::Debug for SnapshotPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SnapshotPart({}, {} bytes)", self.id, self.size)
    }
}

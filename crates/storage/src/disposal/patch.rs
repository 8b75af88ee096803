//! Overwrites a damaged range of a segment with another replica's batches, and keeps the old bytes in the quarantine.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use protocol::Offset;
use protocol::records::{Batch, crc32c};

use super::PERMIT;
use crate::EpochEntry;
use crate::disk::{Disk, DiskRef, OpenMode};
use crate::index::{Index, Stamp};
use crate::quarantine::Entry;
use crate::scan::{ReadMode, Scanner, Summary};
use crate::scrub::{DamagedRange, Defect, RangeCopy};

/// The file keeps its length and every batch its position, so the indexes and running reads stay valid. The old bytes are on
/// disk in the quarantine before the first one changes. A crash during the write leaves the range damaged, as it was.
pub struct Patch {
    pub(crate) disk: DiskRef,
    pub(crate) path: PathBuf,
    pub(crate) range: DamagedRange,
    pub(crate) copy: RangeCopy,
    pub(crate) epochs: Vec<EpochEntry>,
    pub(crate) template: Entry,
    /// A sealed segment keeps its modification time, which retention may use.
    pub(crate) modified_ms: Option<i64>,
    /// The segment's time index, if the log has not loaded it.
    pub(crate) time_index: Option<Index<Stamp>>,
}

/// The time index that a patch has loaded for [`crate::Log::on_patched`].
#[derive(Debug)]
pub struct StoredTimes(pub(crate) Option<Index<Stamp>>);

#[derive(Debug)]
pub enum PatchResult {
    /// The range is intact and on disk. The entry has the old bytes.
    Repaired(Entry, StoredTimes),
    /// The copy equals the local bytes.
    Identical,
    /// The copy does not fit the range.
    Mismatch,
    /// The file no longer has the bytes that the check saw.
    Outdated,
    /// The entry, if any, was written before the error.
    Failed(io::Error, Option<Entry>),
}

impl Patch {
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn run(mut self) -> PatchResult {
        let mut entry = None;
        self.apply(&mut entry).unwrap_or_else(|error| PatchResult::Failed(error, entry))
    }

    fn apply(&mut self, quarantined: &mut Option<Entry>) -> io::Result<PatchResult> {
        let range = &self.range;
        // The same descriptor reads and writes, because the path may meanwhile name another log's file.
        let file = match self.disk.open(&self.path, OpenMode::ReadWrite) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(PatchResult::Outdated),
            file => file?,
        };
        let mode = if range.defect == Defect::Unreadable { ReadMode::Salvage } else { ReadMode::Disk };
        let mut scanner = Scanner::with_mode(file.clone(), range.to.at, mode);
        let old = scanner.bytes_at(range.from.at, range.bytes() as usize)?;
        if crc32c(old) != range.fingerprint {
            return Ok(PatchResult::Outdated);
        }
        let Some(batches) = self.copy.fit(range, old) else { return Ok(PatchResult::Mismatch) };
        let Some((skipped, changed)) = differing(&batches, old) else { return Ok(PatchResult::Identical) };
        if !RangeCopy::has_epochs(&batches, &self.epochs) {
            return Ok(PatchResult::Mismatch);
        }
        let new: Vec<u8> = changed.iter().flat_map(|batch| batch.bytes).copied().collect();
        // A shortened file has fewer bytes than the range.
        let replaced = &old[skipped..old.len().min(skipped + new.len())];
        let entry = quarantined.insert(self.quarantine(replaced, changed)?);
        // On a file system without direct reads, bytes that have not reached the disk would hide the damage.
        let written = file.write_at(&mut [IoSlice::new(&new)], range.from.at + skipped as u64);
        written.and_then(|()| file.sync()).inspect_err(|_| file.drop_cache())?;
        if mode == ReadMode::Salvage {
            // A disk normally replaces a bad sector when it is written.
            Scanner::with_mode(file, range.to.at, ReadMode::Disk).bytes_at(range.from.at, range.bytes() as usize)?;
        }
        if let Some(modified_ms) = self.modified_ms {
            // The segment may have been deleted meanwhile, and a new time only delays retention.
            let _ = self.disk.set_modified(&self.path, modified_ms);
        }
        let time_index = self.time_index.take().and_then(|mut index| index.load(&*self.disk).then_some(index));
        Ok(PatchResult::Repaired(entry.clone(), StoredTimes(time_index)))
    }

    /// The entry's name describes the intact batches, because the old bytes cannot be trusted.
    fn quarantine(&self, old: &[u8], batches: &[Batch<'_>]) -> io::Result<Entry> {
        let (first, last) = (batches[0].header, batches[batches.len() - 1].header);
        let summary = Summary {
            first_offset: first.base_offset,
            last_offset: last.last_offset(),
            first_epoch: first.partition_leader_epoch,
            last_epoch: last.partition_leader_epoch,
            max_timestamp: batches.iter().map(|batch| batch.header.max_timestamp).fold(-1, i64::max),
        };
        let mut entry = Entry { summary, bytes: old.len() as u64, ..self.template.clone() };
        // The time makes the name unique.
        while self.disk.exists(&entry.path()) {
            entry.time_ms += 1;
        }
        let file = self.disk.open(&entry.path(), OpenMode::Create)?;
        let written = file.write_at(&mut [IoSlice::new(old)], 0).and_then(|()| file.sync());
        match written.and_then(|()| self.disk.sync_dir(&entry.log_dir)) {
            Ok(()) => Ok(entry),
            Err(error) => {
                // The segment still has all the bytes.
                let _ = self.disk.remove_file(&entry.path(), PERMIT);
                Err(error)
            }
        }
    }
}

/// Overwrites the base offset of the batch at a position. No checksum covers that field, and no record changes.
pub(crate) fn restore_base_offset(disk: &dyn Disk, path: &Path, at: u64, base_offset: Offset) -> io::Result<()> {
    let file = disk.open(path, OpenMode::ReadWrite)?;
    file.write_at(&mut [IoSlice::new(&base_offset.0.to_be_bytes())], at)?;
    file.sync()
}

/// Writes verified bytes of the page cache again where the disk has others. After a failed writeback Linux keeps the pages and
/// marks them clean, so a later fsync succeeds without writing them.
pub(crate) fn rewrite_lost_pages(disk: &dyn Disk, path: &Path, verified: std::ops::Range<u64>) -> io::Result<()> {
    const STEP_BYTES: u64 = 1 << 20;
    let file = disk.open(path, OpenMode::ReadWrite)?;
    let (mut cached, mut stored, mut bytes) = (Vec::new(), Vec::new(), 0);
    for at in verified.clone().step_by(STEP_BYTES as usize) {
        let len = (verified.end - at).min(STEP_BYTES) as usize;
        cached.resize(len, 0);
        stored.resize(len, 0);
        if file.read_at(&mut cached, at)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if file.read_direct_at(&mut stored, at).ok() != Some(len) || stored != cached {
            file.write_at(&mut [IoSlice::new(&cached)], at)?;
            bytes += len;
        }
    }
    if bytes == 0 {
        return Ok(());
    }
    tracing::warn!(file = %path.display(), bytes, "the disk lacks records that the page cache has, so the node writes them again; check the disk");
    file.sync()
}

/// The batches from the first to the last one that differs from `old`, and the number of bytes before them.
fn differing<'a, 'b>(batches: &'a [Batch<'b>], old: &[u8]) -> Option<(usize, &'a [Batch<'b>])> {
    let starts = batches.iter().scan(0, |at, batch| Some(std::mem::replace(at, *at + batch.bytes.len())));
    let mut changed =
        starts.enumerate().filter(|(i, at)| !old.get(*at..).is_some_and(|old| old.starts_with(batches[*i].bytes)));
    let (first, skipped) = changed.next()?;
    Some((skipped, &batches[first..=changed.last().map_or(first, |(last, _)| last)]))
}

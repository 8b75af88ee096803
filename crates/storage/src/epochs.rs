//! The leader epoch cache (KIP-101), which holds the start offset of each epoch, and its file
//! `leader-epoch-checkpoint`.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use protocol::{LeaderEpoch, Offset};

use crate::checkpoint;
use crate::disk::DiskRef;
use crate::disposal::SideFiles;

const FILE: &str = "leader-epoch-checkpoint";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEntry {
    pub epoch: LeaderEpoch,
    pub start_offset: Offset,
}

/// The end offset of an epoch. `epoch` is the largest known epoch that is not above the requested
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    pub epoch: LeaderEpoch,
    pub end_offset: Offset,
}

/// Invariant: epochs and start offsets both increase strictly.
#[derive(Clone)]
pub struct LeaderEpochs {
    disk: DiskRef,
    path: Box<Path>,
    entries: Vec<EpochEntry>,
    /// The file was replaced since the last flush.
    is_dirty: bool,
    /// The file had no entries when the log was opened.
    was_empty: bool,
    /// See [`Log::has_unconfirmed_history`](crate::Log::has_unconfirmed_history). This is the log start that the entries have to reach.
    pub(crate) noted_start: Option<Offset>,
    /// The entries that the leader has sent for the next append.
    pub(crate) of_source: Vec<EpochEntry>,
}

impl LeaderEpochs {
    /// A missing or damaged file gives no entries, and recovery reads them from the batches.
    pub fn open(disk: DiskRef, dir: &Path) -> LeaderEpochs {
        let mut epochs = LeaderEpochs {
            disk,
            path: dir.join(FILE).as_path().into(),
            entries: Vec::new(),
            is_dirty: false,
            was_empty: false,
            noted_start: None,
            of_source: Vec::new(),
        };
        if let Err(error) = epochs.load() {
            tracing::warn!(%error, "the leader epochs cannot be read and are rebuilt from the batches");
        }
        LeaderEpochs { was_empty: epochs.entries.is_empty(), ..epochs }
    }

    /// Whether the entries may come from the batches alone, and so lack the epochs of a hole.
    pub fn may_be_rebuilt(&self) -> bool {
        self.was_empty
    }

    fn load(&mut self) -> io::Result<()> {
        for line in checkpoint::read_lines(&*self.disk, &self.path)? {
            let entry = line.split_once(' ').and_then(|(epoch, start)| {
                Some(EpochEntry { epoch: epoch.parse().ok()?, start_offset: start.parse().ok()? })
            });
            let entry = entry
                .filter(|e| self.entries.last().is_none_or(|l| l.epoch < e.epoch && l.start_offset <= e.start_offset));
            let Some(entry) = entry else {
                self.entries.clear();
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("{}: line {line:?}", self.path.display()),
                ));
            };
            self.push(entry);
        }
        Ok(())
    }

    /// An epoch without records is replaced by the next one, which starts at the same offset.
    fn push(&mut self, entry: EpochEntry) {
        while self.entries.last().is_some_and(|last| last.start_offset >= entry.start_offset) {
            self.entries.pop();
        }
        self.entries.push(entry);
    }

    pub(crate) fn save(&mut self) -> io::Result<()> {
        assert!(
            self.entries.is_sorted_by(|a, b| a.epoch < b.epoch),
            "{}: the epochs do not increase",
            self.path.display()
        );
        self.is_dirty = true;
        self.disk.replace_later(&self.path, LeaderEpochs::text(&self.entries))
    }

    /// Replaces the file, and waits for the disk.
    pub(crate) fn save_durably(&self) -> io::Result<()> {
        self.disk.write_atomically(&self.path, &LeaderEpochs::text(&self.entries))
    }

    /// The file's path and its current content, for a caller that queues the write itself.
    pub(crate) fn file(&self) -> (PathBuf, Vec<u8>) {
        (self.path.to_path_buf(), LeaderEpochs::text(&self.entries))
    }

    /// The content of a checkpoint file with these entries.
    pub(crate) fn text(entries: &[EpochEntry]) -> Vec<u8> {
        checkpoint::format_lines(entries.iter().map(|e| format!("{} {}", e.epoch, e.start_offset))).into_bytes()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub fn entries(&self) -> &[EpochEntry] {
        &self.entries
    }

    pub fn latest(&self) -> Option<EpochEntry> {
        self.entries.last().copied()
    }

    /// Records that `epoch` starts at `start_offset`. A known or older epoch is ignored.
    pub fn assign(&mut self, epoch: LeaderEpoch, start_offset: Offset) -> io::Result<()> {
        if !epoch.is_known() || self.latest().is_some_and(|last| last.epoch >= epoch) {
            return Ok(());
        }
        self.push(EpochEntry { epoch, start_offset });
        self.save()
    }

    /// Adds an entry in memory only, during a rebuild. Call [`LeaderEpochs::save`] afterwards.
    pub(crate) fn note(&mut self, epoch: LeaderEpoch, start_offset: Offset) {
        if epoch.is_known() && self.latest().is_none_or(|last| last.epoch < epoch) {
            self.push(EpochEntry { epoch, start_offset });
        }
    }

    /// Puts back an entry whose first batch is missing, in memory only, unless its neighbours contradict it.
    pub(crate) fn restore(&mut self, entry: EpochEntry) {
        let at = self.entries.partition_point(|known| known.epoch < entry.epoch);
        let is_behind_previous = self.entries[..at].last().is_none_or(|known| known.start_offset < entry.start_offset);
        let Some(next) =
            self.entries.get(at).filter(|next| is_behind_previous && next.start_offset > entry.start_offset)
        else {
            return;
        };
        let replaced = at..at + usize::from(next.epoch == entry.epoch);
        self.entries.splice(replaced, [entry]);
    }

    /// Drops the entries that start at or beyond an offset, in memory only.
    pub(crate) fn forget_from(&mut self, offset: Offset) {
        self.entries.retain(|e| e.start_offset < offset);
    }

    /// The file's path, if the log's next flush must sync it.
    pub(crate) fn unsynced(&self) -> Option<&Path> {
        self.is_dirty.then_some(&*self.path)
    }

    pub(crate) fn on_flush_begun(&mut self) {
        self.is_dirty = false;
    }

    /// As `LeaderEpochFileCache.endOffsetFor`: the latest epoch ends at the log end, and any other
    /// where the next known one starts. Returns `None` for a negative epoch or one above all known
    /// epochs.
    pub fn end_offset_for(&self, epoch: LeaderEpoch, log_end: Offset) -> Option<EpochEnd> {
        let latest = self.latest()?;
        if !epoch.is_known() || epoch > latest.epoch {
            return None;
        }
        if epoch == latest.epoch {
            return Some(EpochEnd { epoch, end_offset: log_end });
        }
        let after = self.entries.partition_point(|e| e.epoch <= epoch);
        let end_offset = self.entries.get(after)?.start_offset;
        let floor = after.checked_sub(1).and_then(|i| self.entries.get(i)).map_or(epoch, |e| e.epoch);
        Some(EpochEnd { epoch: floor, end_offset })
    }

    /// The epoch of the record at `offset`.
    pub fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        let after = self.entries.partition_point(|e| e.start_offset <= offset);
        after.checked_sub(1).and_then(|i| self.entries.get(i)).map(|e| e.epoch)
    }

    /// The log now ends at `end_offset`.
    pub fn truncate_from_end(&mut self, end_offset: Offset) -> io::Result<()> {
        let before = self.entries.len();
        self.entries.retain(|e| e.start_offset < end_offset);
        if self.entries.len() == before { Ok(()) } else { self.save() }
    }

    /// The log now starts at `start_offset`; the epoch that wrote there keeps an entry.
    pub fn truncate_from_start(&mut self, start_offset: Offset) -> io::Result<()> {
        if self.forget_before(start_offset) { self.save() } else { Ok(()) }
    }

    /// Like [`LeaderEpochs::truncate_from_start`], but in memory only. Returns whether anything
    /// changed.
    pub(crate) fn forget_before(&mut self, start_offset: Offset) -> bool {
        let after = self.entries.partition_point(|e| e.start_offset <= start_offset);
        if after == 0 || (after == 1 && self.entries[0].start_offset == start_offset) {
            return false;
        }
        self.entries.drain(..after - 1);
        self.entries[0].start_offset = start_offset;
        true
    }

    /// Makes the entries reach back to an offset. The first known epoch stands in for lost ones.
    pub(crate) fn extend_to(&mut self, start_offset: Offset) -> io::Result<()> {
        match self.entries.first_mut() {
            Some(first) if first.start_offset <= start_offset => return Ok(()),
            Some(first) => first.start_offset = start_offset,
            None => self.entries.push(EpochEntry { epoch: LeaderEpoch::ZERO, start_offset }),
        }
        self.save()
    }

    /// Replaces the entries of these offsets with those of the batches that a rebuild has put there. The batches from there to `log_end`
    /// keep their epochs.
    pub(crate) fn splice(&mut self, offsets: Range<Offset>, new: &[EpochEntry], log_end: Offset) -> io::Result<()> {
        let old = std::mem::take(&mut self.entries);
        let before = old.iter().filter(|entry| entry.start_offset < offsets.start);
        let continued = old.iter().rfind(|entry| entry.start_offset <= offsets.end).filter(|_| offsets.end < log_end);
        let continued = continued.map(|entry| EpochEntry { start_offset: offsets.end, ..*entry });
        let after = old.iter().filter(|entry| entry.start_offset >= offsets.end);
        before.chain(new).chain(&continued).chain(after).for_each(|entry| self.note(entry.epoch, entry.start_offset));
        // The first entry confirms the log start, which may lie in a gap.
        if let Some(first) = self.entries.first_mut() {
            first.start_offset = first.start_offset.min(offsets.start);
        }
        self.save()
    }

    /// Copies the entries of a log that has the same records.
    pub(crate) fn copy_from(&mut self, other: &LeaderEpochs) -> io::Result<()> {
        if self.entries == other.entries {
            return Ok(());
        }
        self.entries.clone_from(&other.entries);
        self.save()
    }

    /// The log's directory was renamed.
    pub(crate) fn moved_to(&mut self, dir: &Path) {
        self.path = dir.join(FILE).into();
    }

    /// Drops all entries and removes the file before it returns.
    pub(crate) fn remove(&mut self) -> io::Result<()> {
        self.entries.clear();
        self.disk.remove_side_file(&self.path)
    }

    pub fn truncate_all(&mut self) -> io::Result<()> {
        if self.entries.is_empty() {
            return Ok(());
        }
        self.entries.clear();
        self.save()
    }
}

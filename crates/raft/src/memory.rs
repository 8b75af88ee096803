//! A node records how far its log is committed and whether it is still catching up. It can then notice that its own log or
//! the leader's has lost committed records.
//!
//! Two small files beside the log keep this. Apache Kafka ignores both.

use std::io;
use std::path::{Path, PathBuf};

use protocol::{LeaderEpoch, Offset};
use storage::disposal::SideFiles;
use storage::{DiskRef, FlushWork};

/// It holds an offset below which the log is committed, and the epoch there. It may be older than the log, or missing.
const COMMITTED_FILE: &str = "zwirn-committed";
/// It says that the node may lack records which it has had, unless it holds `done`.
const CATCHING_UP_FILE: &str = "zwirn-catching-up";
const WRITE_PERIOD_MS: i64 = 1_000;

/// Why a node may lack records that it has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    /// The directory was empty. Either the cluster is new, or the node has lost its disk.
    Empty,
    /// Damage has shortened the log.
    Damage,
    /// The quorum was recovered without this voter.
    Superseded,
}

pub(crate) struct Memory {
    disk: DiskRef,
    dir: PathBuf,
    pub gap: Option<Gap>,
    /// All offsets below this were committed, in this run or an earlier one.
    pub committed: Offset,
    /// The file's epoch at the start. It shows whether the log has other records below the offset.
    pub stored_epoch: LeaderEpoch,
    /// The last committed record that has changed the state machine lies below this offset. The file holds it.
    pub changed_end: Offset,
    written_end: Offset,
    written_ms: i64,
    /// The time of a write that [`Memory::save`] has put off.
    pub due_ms: i64,
}

impl Memory {
    pub fn read(disk: DiskRef, dir: &Path) -> Memory {
        let text = |name| disk.read_head(&dir.join(name), 128).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let gap = match text(CATCHING_UP_FILE).as_deref() {
            Some("empty\n") => Some(Gap::Empty),
            Some("superseded\n") => Some(Gap::Superseded),
            Some("done\n") => None,
            _ => disk.exists(&dir.join(CATCHING_UP_FILE)).then_some(Gap::Damage),
        };
        // The file repeats its line, which guards against a flipped bit.
        let end = text(COMMITTED_FILE).and_then(|text| {
            let (line, rest) = text.split_once('\n')?;
            let (offset, epoch) = line.split_once(' ').filter(|_| rest.trim_end() == line)?;
            Some((offset.parse().ok()?, epoch.parse().ok()?))
        });
        let ((committed, stored_epoch), dir) = (end.unwrap_or((Offset::ZERO, LeaderEpoch::ZERO)), dir.to_owned());
        Memory {
            disk,
            dir,
            gap,
            due_ms: i64::MAX,
            committed,
            stored_epoch,
            changed_end: committed,
            written_end: committed,
            written_ms: i64::MIN,
        }
    }

    /// The change is on disk when this returns.
    pub fn open_gap(&mut self, gap: Gap) -> io::Result<()> {
        self.gap = Some(gap);
        let text = match gap {
            Gap::Empty => "empty\n",
            Gap::Damage => "damaged\n",
            Gap::Superseded => "superseded\n",
        };
        self.disk.write_atomically(&self.dir.join(CATCHING_UP_FILE), text.as_bytes())
    }

    /// The work that closes the gap on disk. The node sends nothing until it has run, because others may then rely on its vote.
    pub fn close_gap(&mut self) -> Option<FlushWork> {
        self.gap.take()?;
        Some(FlushWork::replace(self.disk.clone(), vec![(self.dir.join(CATCHING_UP_FILE), b"done\n".to_vec())]))
    }

    pub fn on_gap_closed(&self) -> io::Result<()> {
        self.disk.remove_side_file_later(&self.dir.join(CATCHING_UP_FILE))
    }

    /// The log has lost its end. The change is on disk when this returns.
    pub fn forget_committed(&mut self) -> io::Result<()> {
        (self.committed, self.changed_end, self.written_end) = (Offset::ZERO, Offset::ZERO, Offset::ZERO);
        self.disk.remove_side_file(&self.dir.join(COMMITTED_FILE)).and_then(|()| self.disk.sync_dir(&self.dir))
    }

    pub fn has_pending_sync(&self) -> bool {
        self.disk.has_pending_sync(&self.dir)
    }

    /// Writes the committed offset at most once a second. A worker writes and syncs the file.
    pub fn save(
        &mut self,
        durable_end: Offset,
        epoch_at: impl Fn(Offset) -> LeaderEpoch,
        now_ms: i64,
        is_last_chance: bool,
    ) {
        let offset = self.changed_end.min(durable_end);
        self.due_ms = if offset > self.written_end { self.written_ms + WRITE_PERIOD_MS } else { i64::MAX };
        if offset > self.written_end && (is_last_chance || now_ms >= self.due_ms) {
            (self.written_end, self.written_ms, self.due_ms) = (offset, now_ms, i64::MAX);
            let (path, line) = (self.dir.join(COMMITTED_FILE), format!("{offset} {}\n", epoch_at(offset - 1)));
            // A disk that cannot take this reports that with the log's next write.
            let _ = self.disk.replace_later(&path, line.repeat(2).into_bytes());
            let _ = self.disk.sync_file_later(&path).and_then(|()| self.disk.sync_dir_later(&self.dir));
        }
    }
}

//! One segment: its file of batches, its two indexes, and a cache of its latest batches' positions.

mod cached_batches;
mod detached;
mod idle;
mod search;

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use protocol::Offset;
use protocol::records::{BatchHeader, HEADER_LEN, MESSAGE_LEN_MIN, crc32c};

use crate::disk::{DirEntry, Disk, FileRef, OpenMode};
use crate::disposal::Piece;
use crate::index::{Index, Position, Stamp};
use crate::retention::AgeCheck;
use crate::scan::{Scanner, Step};
use crate::scrub::Boundary;
use crate::writes::{SegmentFile, Write, WriteQueue};
use crate::{LogConfig, Payload, ReadPlan};

pub use cached_batches::CachedBatch;

/// The number of latest batches whose positions are cached, for followers and for consumers near
/// the log end.
const TAIL_MAX: usize = 4096;
/// A file system may need this much beyond a file's length, for its last block and its extent tree.
const BLOCK_SLACK_BYTES: u64 = 64 << 10;

/// The largest timestamp of a batch whose records have no timestamps.
const NO_TIMESTAMP: i64 = -1;

#[derive(Clone, Copy, Debug)]
struct TailBatch {
    base_offset: Offset,
    last_offset_delta: i32,
    at: u32,
    /// The wall-clock time of its append, or 0 if recovery has found it.
    written_seconds: u32,
    is_control: bool,
}

impl TailBatch {
    #[inline]
    fn on_disk(at: u32, header: &BatchHeader) -> TailBatch {
        let BatchHeader { base_offset, last_offset_delta, .. } = *header;
        TailBatch { base_offset, last_offset_delta, at, written_seconds: 0, is_control: header.is_control() }
    }

    #[inline]
    fn next_offset(&self) -> Offset {
        self.base_offset.saturating_add(i64::from(self.last_offset_delta) + 1)
    }
}

/// Where a segment's largest timestamp comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeSource {
    Index,
    /// The time index names one of the last batches, and that batch agrees.
    IndexAndTail,
    /// This process has written or verified every batch.
    Batches,
}

pub struct Segment {
    writes: Arc<WriteQueue>,
    pub base_offset: Offset,
    file: Arc<SegmentFile>,
    /// This includes queued writes.
    pub size: u32,
    pub index: Index<Position>,
    pub time_index: Index<Stamp>,
    bytes_since_index: u32,
    /// The largest timestamp of the first batch, for time-based rolling.
    pub first_timestamp: Option<i64>,
    /// The largest timestamp and the last offset of its batch, or `None` while no record has a
    /// timestamp.
    pub max_timestamp: Option<Stamp>,
    pub time_source: TimeSource,
    /// A worker reads the batches before retention deletes the segment.
    pub age_check: Option<Arc<AgeCheck>>,
    /// The share of tombstones and markers in `size`, if a pass of this process has measured it.
    pub tombstone_bytes: Option<u32>,
    /// When the segment was created or opened. Time-based rolling uses this if the first batch has
    /// no timestamp.
    pub created_ms: i64,
    /// The time of the last write. It serves as the age of records without a timestamp.
    pub modified_ms: i64,
    tail: VecDeque<TailBatch>,
    /// The offset after the last transactional batch that this process has noted.
    transactions_end: Offset,
    /// The segment was sealed or searched since the last poll.
    was_used: bool,
}

/// The files of a segment, in the order in which Kafka renames them. The last one often does not
/// exist.
pub(crate) const FILE_SUFFIXES: [&str; 4] = ["log", "index", "timeindex", "txnindex"];
/// The suffix of files that the cleaner is still writing. Complete ones have `SWAP` until they
/// replace their originals.
pub(crate) const CLEANED: &str = ".cleaned";
/// The suffix of a rebuild's files. Like the cleaner's, they are removed at a start, also by Apache Kafka.
pub(crate) const REBUILT: &str = ".rebuilt.cleaned";
/// A rebuild writes no index of aborted transactions; the replay after it does.
pub(crate) const REBUILT_SUFFIXES: [&str; 3] = ["log", "index", "timeindex"];
pub(crate) const SWAP: &str = ".swap";
pub(crate) const DELETED: &str = ".deleted";

pub fn file_name(base_offset: Offset, suffix: &str) -> String {
    format!("{base_offset:020}.{suffix}")
}

/// The inverse of [`file_name`].
pub fn base_of(name: &str, suffix: &str) -> Option<Offset> {
    let (digits, rest) = name.split_once('.')?;
    (rest == suffix && digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit()))
        .then(|| digits.parse().ok())?
}

impl Segment {
    pub fn create(
        writes: &Arc<WriteQueue>,
        dir: &Path,
        base_offset: Offset,
        config: &LogConfig,
        now_ms: i64,
    ) -> io::Result<Box<Segment>> {
        Segment::create_as(writes, dir, base_offset, "", config, now_ms)
    }

    /// Creates a segment whose file names end with `extra_suffix`.
    // DIFFERS: With `preallocate`, Kafka extends a new segment's file to its full size, which reserves no blocks on Linux.
    // Here the setting has no effect, and the file grows with its batches.
    pub fn create_as(
        writes: &Arc<WriteQueue>,
        dir: &Path,
        base_offset: Offset,
        extra_suffix: &str,
        config: &LogConfig,
        now_ms: i64,
    ) -> io::Result<Box<Segment>> {
        let path = dir.join(file_name(base_offset, "log") + extra_suffix);
        let file = SegmentFile::new(path, None);
        writes.submit(Write::CreateSegment(file.clone()))?;
        let index_path = dir.join(file_name(base_offset, "index") + extra_suffix);
        let time_path = dir.join(file_name(base_offset, "timeindex") + extra_suffix);
        Ok(Box::new(Segment {
            writes: writes.clone(),
            base_offset,
            file,
            size: 0,
            index: Index::create(writes, &index_path, base_offset, config.index_bytes)?,
            time_index: Index::create(writes, &time_path, base_offset, config.index_bytes)?,
            bytes_since_index: 0,
            first_timestamp: None,
            max_timestamp: None,
            time_source: TimeSource::Batches,
            age_check: None,
            tombstone_bytes: None,
            created_ms: now_ms,
            modified_ms: now_ms,
            tail: VecDeque::new(),
            transactions_end: Offset::ZERO,
            was_used: false,
        }))
    }

    /// Opens an existing segment. Its indexes are read on demand.
    pub fn open(
        writes: &Arc<WriteQueue>,
        dir: &Path,
        base_offset: Offset,
        len: u64,
        config: &LogConfig,
        now_ms: i64,
    ) -> io::Result<Box<Segment>> {
        let size = u32::try_from(len).ok().filter(|size| *size <= i32::MAX as u32).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{} exceeds 2 GiB", file_name(base_offset, "log")))
        })?;
        let index_path = dir.join(file_name(base_offset, "index"));
        let time_path = dir.join(file_name(base_offset, "timeindex"));
        Ok(Box::new(Segment {
            modified_ms: now_ms,
            writes: writes.clone(),
            base_offset,
            file: SegmentFile::new(dir.join(file_name(base_offset, "log")), None),
            size,
            index: Index::unloaded(&index_path, base_offset, config.index_bytes),
            time_index: Index::unloaded(&time_path, base_offset, config.index_bytes),
            bytes_since_index: 0,
            first_timestamp: None,
            max_timestamp: None,
            time_source: TimeSource::Index,
            age_check: None,
            tombstone_bytes: None,
            created_ms: now_ms,
            tail: VecDeque::new(),
            transactions_end: Offset::ZERO,
            was_used: false,
        }))
    }

    /// Frees the blocks beyond the end of the file, which `entry` describes. Release 336474b6 reserved up to 16 MiB there, and
    /// did not free them after a crash. The listing shows such blocks, so other segments cost no system call.
    pub(crate) fn release_reserved_blocks(&self, entry: &DirEntry) {
        if entry.allocated_bytes > entry.len.saturating_add(BLOCK_SLACK_BYTES)
            && let Err(error) =
                self.disk().open(self.path(), OpenMode::ReadWrite).and_then(|file| file.release_blocks())
        {
            tracing::warn!(segment = %self.path().display(), %error, "cannot free the blocks beyond the end of the segment");
        }
    }

    pub fn file(&mut self) -> io::Result<FileRef> {
        self.file.open(self.disk()).cloned()
    }

    pub fn scanner(&mut self) -> io::Result<Scanner> {
        Ok(Scanner::new(self.file()?, u64::from(self.size)))
    }

    pub(crate) fn piece(&self, from: u32) -> Piece {
        Piece { path: self.file.path.clone(), from: u64::from(from), end: u64::from(self.size) }
    }

    pub(crate) fn opened(&self) -> Option<&FileRef> {
        self.file.opened()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.file.path
    }

    pub(crate) fn shared_file(&self) -> &Arc<SegmentFile> {
        &self.file
    }

    fn disk(&self) -> &dyn Disk {
        &**self.writes.disk()
    }

    /// Writes and indexes a run of whole batches, which consists of `head` and `body`.
    pub fn append(
        &mut self,
        (head, body): (&[u8], Payload<'_>),
        batches: &[BatchHeader],
        config: &LogConfig,
    ) -> io::Result<()> {
        self.writes.append((&self.file, self.size), (head, body))?;
        for header in batches {
            self.note(header, config)?;
        }
        Ok(())
    }

    /// Adds a batch at the current end to the segment's size, indexes and cache.
    pub fn note(&mut self, header: &BatchHeader, config: &LogConfig) -> io::Result<()> {
        let last = header.last_offset();
        if self.first_timestamp.is_none() {
            self.first_timestamp = Some(header.max_timestamp);
        }
        self.note_time(header);
        if header.is_transactional() {
            self.transactions_end = last + 1;
        }
        if self.bytes_since_index > config.index_interval_bytes {
            if let Some(max) = self.max_timestamp {
                self.time_index.maybe_append(&self.writes, max)?;
            }
            // Recovery resumes at the last offset index entry on disk, so the time index must be
            // written up to there first.
            if self.index.is_due() {
                self.time_index.write(&self.writes)?;
            }
            self.index.maybe_append(&self.writes, Position { offset: last, at: self.size })?;
            self.bytes_since_index = 0;
        }
        if self.tail.len() >= TAIL_MAX && !self.writes.is_deferred() {
            self.tail.pop_front();
        }
        self.tail.push_back(TailBatch {
            written_seconds: if self.writes.is_deferred() { (self.modified_ms / 1_000) as u32 } else { 0 },
            ..TailBatch::on_disk(self.size, header)
        });
        self.bytes_since_index = self.bytes_since_index.saturating_add(header.size() as u32);
        self.size += header.size() as u32;
        Ok(())
    }

    fn note_time(&mut self, header: &BatchHeader) {
        let latest = self.max_timestamp.map_or(NO_TIMESTAMP, |max| max.timestamp);
        if header.max_timestamp > latest {
            self.max_timestamp = Some(Stamp { timestamp: header.max_timestamp, offset: header.last_offset() });
        }
    }

    /// Takes a time index that a worker has read, unless the segment has loaded its own. Returns whether it has one now.
    pub(crate) fn adopt_time_index(&mut self, stored: Option<Index<Stamp>>) -> bool {
        if let Some(mut stored) = stored.filter(|_| !self.time_index.is_loaded()) {
            stored.moved_to(self.path().parent().unwrap_or(self.path()));
            self.time_index = stored;
        }
        self.max_timestamp = self.max_timestamp.or(self.last_stamp());
        self.time_index.is_loaded()
    }

    /// Corrects the loaded time index and the largest timestamp for batches that a patch has restored. Returns whether the file
    /// has to be written again.
    pub(crate) fn restore_times(&mut self, batches: impl Iterator<Item = BatchHeader>) -> bool {
        let mut is_changed = false;
        for header in batches.filter(|header| header.max_timestamp > NO_TIMESTAMP) {
            let stamp = Stamp { timestamp: header.max_timestamp, offset: header.last_offset() };
            is_changed |= self.time_index.drop_contradicted(stamp);
            if self.max_timestamp.is_none_or(|max| (max.timestamp, stamp.offset) < (stamp.timestamp, max.offset)) {
                (self.max_timestamp, is_changed) = (Some(stamp), true);
            }
        }
        if is_changed {
            self.time_index.mark_unwritten();
        }
        is_changed
    }

    /// Makes this the last entry of the loaded time index.
    pub(crate) fn set_largest_timestamp(&mut self, largest: Option<Stamp>) -> io::Result<()> {
        self.max_timestamp = largest;
        self.time_index.truncate(|e| largest.is_some_and(|max| e.timestamp < max.timestamp && e.offset < max.offset));
        largest.map_or(Ok(()), |max| self.time_index.maybe_append(&self.writes, max))
    }

    /// The last entry of the time index. Earlier versions also wrote entries of −1, which are
    /// ignored.
    fn last_stamp(&self) -> Option<Stamp> {
        self.time_index.last().copied().filter(|stamp| stamp.timestamp > NO_TIMESTAMP)
    }

    /// Ends appends: adds the largest timestamp to the time index and trims the files to their
    /// contents.
    pub fn seal(&mut self) -> io::Result<()> {
        self.was_used = true;
        if let Some(max) = self.max_timestamp {
            self.time_index.maybe_append(&self.writes, max)?;
        }
        self.index.seal(&self.writes)?;
        self.time_index.seal(&self.writes)
    }

    /// Drops the position cache, because the segment is no longer active.
    pub fn retire(&mut self) {
        self.tail = VecDeque::new();
    }

    /// Limits the position cache. It keeps the batches that are not written yet, because no read could find them.
    pub fn trim_tail(&mut self, written_end: Offset) {
        while self.tail.len() > TAIL_MAX && self.tail.pop_front_if(|first| first.next_offset() <= written_end).is_some()
        {
        }
    }

    pub fn is_retired(&self) -> bool {
        self.tail.is_empty()
    }

    /// Prepares the index files for appends.
    pub fn activate(&mut self) -> io::Result<()> {
        self.index.unseal(&self.writes)?;
        self.time_index.unseal(&self.writes)?;
        self.time_index.write(&self.writes)?;
        self.index.write(&self.writes)
    }

    /// Closes the file until its next use. A node may have more segments than file descriptors.
    pub fn close(&mut self) {
        self.file = SegmentFile::new(self.file.path.clone(), None);
    }

    /// Has the write queue close the file.
    pub fn close_later(&mut self) -> io::Result<()> {
        let Some(_file) = self.opened().map(|_| self.file.clone()) else { return Ok(()) };
        self.close();
        self.writes.submit(Write::Close { _file })
    }

    /// The header of the batch at a position, or `None` if no whole batch is there.
    pub fn header_at(&mut self, at: u32) -> io::Result<Option<BatchHeader>> {
        let left = self.size.saturating_sub(at) as usize;
        if left < MESSAGE_LEN_MIN {
            return Ok(None);
        }
        let mut buf = [0u8; HEADER_LEN];
        // The file may still hold truncated data beyond `size`.
        let n = self.file()?.read_at(&mut buf[..left.min(HEADER_LEN)], u64::from(at))?;
        Ok(buf.get(..n).and_then(|bytes| BatchHeader::parse(bytes).ok()).filter(|header| header.size() <= left))
    }

    /// The batch that contains an offset or follows it, if the position cache covers the offset.
    fn cached_batch(&self, offset: Offset) -> Option<TailBatch> {
        self.tail.front().filter(|first| first.base_offset <= offset)?;
        self.tail.get(self.tail.partition_point(|b| b.next_offset() <= offset)).copied()
    }

    /// The offset from which on the position cache has no transactional batch, or `None` if it is empty.
    pub(crate) fn without_transactions_from(&self) -> Option<Offset> {
        self.tail.front().map(|first| first.base_offset.max(self.transactions_end))
    }

    /// The position of an offset's batch, if the position cache covers the offset.
    pub(crate) fn cached_position(&self, offset: Offset) -> Option<u32> {
        self.tail.front().filter(|first| first.base_offset <= offset)?;
        Some(self.cached_batch(offset).map_or(self.size, |batch| batch.at))
    }

    /// The bytes between two offsets, without a read. Outside the position cache this may count too many; `from_at` is the
    /// first position if the caller knows it.
    pub(crate) fn bytes_between(&self, (from, from_at): (Offset, Option<u32>), upto: Offset) -> u32 {
        let start = from_at.or_else(|| self.cached_position(from)).unwrap_or_else(|| self.index.floor(from));
        self.cached_position(upto).unwrap_or(self.size).saturating_sub(start)
    }

    pub fn last_batch(&mut self) -> io::Result<Option<BatchHeader>> {
        self.load_index()?;
        let (mut at, mut last) = self.search_start(Offset::MAX)?;
        while let Some(header) = self.header_at(at)? {
            (at, last) = (at.saturating_add(header.size() as u32), Some(header));
        }
        Ok(last)
    }

    /// See [`Index::read_last`].
    pub fn last_index_entries(&self) -> (Option<Option<Position>>, Option<Option<Stamp>>) {
        (self.index.read_last(&**self.writes.disk()), self.time_index.read_last(&**self.writes.disk()))
    }

    /// Loads the offset index if necessary, and rebuilds it if it is unusable.
    pub fn load_index(&mut self) -> io::Result<()> {
        self.was_used = true;
        let is_loaded = self.index.is_loaded() || self.index.load(&**self.writes.disk());
        let is_usable = is_loaded && self.index.last().is_none_or(|last| last.at < self.size.max(1));
        if is_usable { Ok(()) } else { self.rebuild_indexes() }
    }

    pub fn load_time_index(&mut self) -> io::Result<()> {
        let is_loaded = self.time_index.is_loaded() || self.time_index.load(&**self.writes.disk());
        if is_loaded { Ok(()) } else { self.rebuild_indexes() }
    }

    /// Rebuilds both indexes from the intact batches.
    pub fn rebuild_indexes(&mut self) -> io::Result<()> {
        tracing::warn!(segment = %self.path().display(), "the indexes are missing or do not match the segment, and are rebuilt");
        let (size, config, mut scanner) = (self.size, LogConfig::default(), self.scanner()?);
        let tail = std::mem::take(&mut self.tail);
        let was_deferred = self.writes.set_deferred(false);
        let rebuilt = self.forget().and_then(|()| {
            let mut here = Boundary { at: 0, offset: self.base_offset };
            while here.at < u64::from(size) {
                here = match scanner.step(here, self.offset_limit())? {
                    Step::Intact(header) => self.note(&header, &config).map(|()| here.after(&header))?,
                    Step::Damaged(_, to) => {
                        // The first batch behind the damage gets an entry, so that later searches start there.
                        (self.size, self.bytes_since_index) = (to.at as u32, u32::MAX);
                        to
                    }
                };
            }
            Ok(())
        });
        (self.size, self.tail) = (size, tail);
        let sealed = rebuilt.and_then(|()| self.seal());
        self.writes.set_deferred(was_deferred);
        sealed
    }

    /// Where a truncation to `offset` cuts the file. It takes the whole segment if damage hides the place.
    pub fn cut_position(&mut self, offset: Offset) -> io::Result<u32> {
        Ok(self.locate_by_headers(offset)?.map_or_else(|at| if at < self.size { 0 } else { at }, |batch| batch.at))
    }

    /// The position of `offset`'s batch, or the segment's end.
    pub fn position_of(&mut self, offset: Offset) -> io::Result<u32> {
        Ok(self.locate(offset)?.map_or(self.size, |batch| batch.at))
    }

    /// Plans a read of up to `bytes_max` bytes from the batch that contains `offset`. With
    /// `whole_first`, the first batch may exceed that. Batches that begin at or beyond `upto` are
    /// excluded, and `next_base` is the next segment's base offset. Returns `None` if the segment
    /// has nothing at or above `offset`, and [`io::ErrorKind::InvalidData`] if damage makes that
    /// unknown.
    pub fn read(
        &mut self,
        offset: Offset,
        bytes_max: u32,
        whole_first: bool,
        upto: Option<Offset>,
        next_base: Offset,
    ) -> io::Result<Option<ReadPlan>> {
        let first = match self.locate(offset)? {
            Ok(first) if first.next_offset() > next_base => return Err(io::ErrorKind::InvalidData.into()),
            Ok(first) => first,
            Err(at) if at < self.size => return Err(io::ErrorKind::InvalidData.into()),
            Err(_) => return Ok(None),
        };
        let limit = match upto {
            Some(upto) if upto <= first.base_offset => first.at,
            Some(upto) => self.position_of(upto)?,
            None => self.size,
        };
        let available = limit.saturating_sub(first.at);
        let mut len = available.min(bytes_max);
        if len < available {
            len = self.whole_batches(first.at, len);
        }
        // The available range ends with a whole batch, so only a shorter read can split the first
        // one.
        if whole_first && len < available {
            let size = match self.cached_position(first.next_offset()).filter(|_| self.cached_batch(offset).is_some()) {
                Some(end) => end - first.at,
                None => self.header_at(first.at)?.map_or(0, |header| header.size() as u32),
            };
            len = len.max(size.min(available));
        }
        let file = self.file()?;
        Ok(Some(ReadPlan {
            file: Some(file),
            at: u64::from(first.at),
            len,
            base_offset: first.base_offset,
            loaded: None,
        }))
    }

    /// Shortens a length to whole batches if the position cache covers them. Otherwise the reader
    /// skips the partial batch.
    // DIFFERS: Kafka fills a fetch response up to its limit with a part of the next batch, which
    // the reader discards. Near the log end, Zwirn sends only whole batches.
    fn whole_batches(&self, at: u32, len: u32) -> u32 {
        let end = at.saturating_add(len);
        match self.tail.front() {
            Some(first) if first.at <= at => {
                let after = self.tail.partition_point(|b| b.at <= end);
                after.checked_sub(1).map_or(len, |i| self.tail[i].at.saturating_sub(at))
            }
            _ => len,
        }
    }

    /// The size without the known tombstones and markers.
    pub(crate) fn live_bytes(&self) -> u64 {
        u64::from(self.size.saturating_sub(self.tombstone_bytes.unwrap_or(0)))
    }

    pub(crate) fn knows_largest_timestamp(&self) -> bool {
        self.max_timestamp.is_some() || self.size == 0 || self.time_index.is_loaded()
    }

    /// The segment's largest timestamp. For a segment that was opened from disk, it comes from the
    /// time index.
    pub fn largest_timestamp(&mut self) -> Option<Stamp> {
        if self.max_timestamp.is_none() && self.size > 0 {
            if let Err(error) = self.load_time_index() {
                tracing::error!(segment = %self.path().display(), %error, "cannot read the time index");
            }
            self.max_timestamp = self.last_stamp();
        }
        self.max_timestamp
    }

    /// The time that retention and compaction use: the largest timestamp or, if there is none, the
    /// file's modification time.
    pub fn latest_ms(&mut self) -> i64 {
        self.largest_timestamp().map_or(self.modified_ms, |stamp| stamp.timestamp)
    }

    /// The time that rolling and `max.compaction.lag.ms` count from.
    pub fn first_batch_timestamp(&mut self) -> io::Result<Option<i64>> {
        if self.first_timestamp.is_none() && self.size > 0 {
            self.first_timestamp = self.header_at(0)?.map(|header| header.max_timestamp);
        }
        Ok(self.first_timestamp)
    }

    /// How much earlier than `segment.ms` the segment is rolled, up to `segment.jitter.ms`. It is
    /// derived from the path, so it differs between segments and is stable for each.
    pub fn roll_jitter_ms(&self, config: &LogConfig) -> i64 {
        let most = config.segment_jitter_ms.min(config.segment_ms);
        if most <= 0 {
            return 0;
        }
        let drawn = crc32c(self.path().as_os_str().as_encoded_bytes());
        i64::from(drawn) % most
    }

    /// Makes this the active segment after a truncation to `end_offset` has left `size` bytes of
    /// it. Returns the offset after its last batch.
    pub fn reopen(&mut self, size: u32, end_offset: Offset) -> io::Result<Offset> {
        self.load_index().and_then(|()| self.load_time_index())?;
        (self.size, self.age_check, self.tombstone_bytes) = (size, None, None);
        self.tail.retain(|b| b.at < size);
        self.index.truncate(|e| e.offset < end_offset && e.at < size);
        self.time_index.truncate(|e| e.offset < end_offset);
        (self.max_timestamp, self.time_source) = (self.last_stamp(), TimeSource::Index);
        // The batches after the last index entry may hold the largest timestamp.
        let (from, _) = self.search_start(end_offset)?;
        let (mut at, mut next_offset) = (from, self.base_offset);
        while let Some(header) = self.header_at(at)? {
            self.note_time(&header);
            (at, next_offset) = (at.saturating_add(header.size() as u32), next_offset.max(header.next_offset()));
        }
        self.bytes_since_index = size - from;
        self.first_batch_timestamp()?;
        self.activate().map(|()| next_offset)
    }

    /// Accepts the segment up to its last index entry below `offset`, from where the caller notes the batches again.
    /// Returns the base offset of that batch, or `None` if the indexes do not fit the file.
    pub fn resume_below(&mut self, offset: Offset) -> io::Result<Option<Offset>> {
        if !self.index.load(&**self.writes.disk()) || !self.time_index.load(&**self.writes.disk()) {
            return Ok(None);
        }
        let (at, Some(header)) = self.search_start(offset.saturating_sub(1))? else { return Ok(None) };
        self.index.truncate(|e| e.at <= at);
        self.time_index.truncate(|e| e.offset <= header.last_offset());
        let is_named = self.index.last().is_some_and(|entry| entry.offset == header.last_offset());
        // A time index that has lost entries ends below the batch's timestamp.
        if !is_named || self.last_stamp().map_or(NO_TIMESTAMP, |stamp| stamp.timestamp) < header.max_timestamp {
            return Ok(None);
        }
        self.first_batch_timestamp()?;
        self.max_timestamp = self.last_stamp();
        self.tail.clear();
        self.bytes_since_index = 0;
        self.size = at;
        Ok(Some(header.base_offset))
    }

    /// The log's directory was renamed. Open files stay open.
    pub fn moved_to(&mut self, dir: &Path) {
        self.file = SegmentFile::new(dir.join(self.path().file_name().unwrap_or_default()), self.opened().cloned());
        self.index.moved_to(dir);
        self.time_index.moved_to(dir);
    }

    /// Clears the indexes and the position cache, so that the caller can add the batches again.
    pub fn forget(&mut self) -> io::Result<()> {
        self.index.reset(&**self.writes.disk())?;
        self.time_index.reset(&**self.writes.disk())?;
        self.time_source = TimeSource::Index;
        self.tail.clear();
        self.bytes_since_index = 0;
        self.first_timestamp = None;
        self.max_timestamp = None;
        self.size = 0;
        Ok(())
    }
}

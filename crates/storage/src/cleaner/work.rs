//! One compaction pass over a log, as work for a thread that may block.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, Batches, Scratch};

use super::aborts::UncommittedTransactions;
use super::filter::{self, PassParams};
use super::map::OffsetMap;
use super::reader::{DamagedSegment, SegmentReader};
use super::transactions::Transactions;
use crate::LogConfig;
use crate::disk::{DiskRef, OpenMode, unless_missing};
use crate::disposal::SideFiles;
use crate::index::Stamp;
use crate::scan::{Scanner, Step};
use crate::scrub::Boundary;
use crate::segment::{CLEANED, FILE_SUFFIXES, Segment, file_name};
use crate::txn_index::{self, AbortedTxn};
use crate::writes::WriteQueue;

/// The cleaner's memory limits from the broker's configuration.
#[derive(Clone, Copy, Debug)]
pub struct CleanLimits {
    /// One thread's share of `log.cleaner.dedupe.buffer.size`.
    pub map_bytes: i64,
    /// `log.cleaner.io.buffer.load.factor`
    pub load_factor: f64,
    /// The size of each of a thread's two buffers, from `log.cleaner.io.buffer.size`.
    pub io_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CleanStats {
    /// The size of the segments that were rewritten.
    pub bytes_read: u64,
    pub bytes_written: u64,
    /// Records without a key, which compaction drops.
    pub keyless: u64,
}

/// The result of one run of the work.
#[derive(Debug)]
pub enum CleanStep {
    /// A group of segments has been rewritten and can be swapped in.
    Rewritten(RewrittenGroup),
    /// Everything below `end_offset` is clean and on disk.
    Finished { end_offset: Offset },
    /// The log has changed meanwhile. The pass has removed its files.
    Cancelled,
}

/// The base offsets of a group's segments in order, and the size of the cleaned segment that
/// replaces them.
#[derive(Clone, Debug)]
pub struct RewrittenGroup {
    pub(super) old: Vec<Offset>,
    pub(super) size: u64,
    /// Only a log with a size limit needs it.
    pub(super) tombstone_bytes: Option<u64>,
    pub(super) max_timestamp: Option<Stamp>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub base: Offset,
    /// The pass reads from this position on.
    pub from: u32,
    pub size: u32,
}

pub struct CleanWork {
    pub(super) disk: DiskRef,
    pub(super) dir: PathBuf,
    pub(super) config: LogConfig,
    pub(super) limits: CleanLimits,
    pub(super) params: PassParams,
    pub(super) log_start: Offset,
    pub(super) first_dirty: Offset,
    /// The segments that may be cleaned.
    pub(super) sources: Vec<Source>,
    /// The later segments, which may hold the markers of transactions that began earlier.
    pub(super) later: Vec<Source>,
    /// The base offsets of the segments that may have records which are not on disk.
    pub(super) unflushed: Vec<Offset>,
    pub(super) cancelled: Arc<AtomicBool>,
    /// Files were renamed since the directory was last synced.
    pub(super) has_swapped: bool,
    pub(super) stats: CleanStats,
    pub(super) pass: Option<Pass>,
}

/// The state of a pass once the dirty section has been read.
pub(super) struct Pass {
    map: OffsetMap,
    transactions: Transactions,
    groups: VecDeque<Vec<Source>>,
}

impl fmt::Debug for CleanWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CleanWork {{ {}, dirty from {} }}", self.dir.display(), self.first_dirty)
    }
}

impl CleanWork {
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn stats(&self) -> CleanStats {
        self.stats
    }

    /// Rewrites the next group. The first run also builds the offset map. `throttle` gets the
    /// number of bytes read or written, and may sleep.
    pub fn run(&mut self, throttle: &mut dyn FnMut(u64)) -> io::Result<CleanStep> {
        let mut pass = self.pass.take();
        let group = pass.as_ref().and_then(|pass| pass.groups.front()).and_then(|group| group.first()).copied();
        let step = self.step(&mut pass, throttle);
        self.pass = pass;
        let is_cancelled = self.cancelled.load(Ordering::Relaxed);
        if is_cancelled || step.is_err() {
            let begun = match &step {
                Ok(CleanStep::Rewritten(rewritten)) => rewritten.old.first().copied(),
                _ => group.or(self.sources.first().copied()).map(|first| first.base),
            };
            begun.into_iter().for_each(|base| self.discard(base));
        }
        if is_cancelled { Ok(CleanStep::Cancelled) } else { step }
    }

    /// The flag that is set when the pass is cancelled.
    pub fn cancelled(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.cancelled)
    }

    fn step(&mut self, pass: &mut Option<Pass>, throttle: &mut dyn FnMut(u64)) -> io::Result<CleanStep> {
        self.sync_unflushed()?;
        if std::mem::take(&mut self.has_swapped) {
            self.disk.sync_dir(&self.dir)?;
        }
        let pass = match pass {
            Some(pass) => pass,
            None => pass.insert(self.read_dirty_section(throttle)?),
        };
        let Some(group) = pass.groups.front() else {
            return Ok(CleanStep::Finished { end_offset: pass.map.latest_offset + 1 });
        };
        let group = group.clone();
        // DIFFERS: Kafka trusts `cleaner-offset-checkpoint`. If a partition's directory is restored from an older copy, it
        // drops the tombstones below that offset and keeps the values that they delete.
        let Some(rewritten) = self.rewrite(&group, pass, throttle)? else {
            tracing::warn!(dir = %self.dir.display(), "the log is not compacted as far as cleaner-offset-checkpoint says; the next pass covers all of it");
            self.discard(group[0].base);
            return Ok(CleanStep::Finished { end_offset: self.log_start });
        };
        pass.groups.pop_front();
        Ok(CleanStep::Rewritten(rewritten))
    }

    /// The cleaner syncs through its own file descriptors, so that the log's next flush still sees a writeback error.
    // DIFFERS: Kafka drops a flushed value for a later value or a commit marker that is not flushed, so a power failure loses both.
    // Here those reach the disk first.
    fn sync_unflushed(&mut self) -> io::Result<()> {
        let bases = std::mem::take(&mut self.unflushed);
        for base in &bases {
            let file = self.disk.open(&self.dir.join(file_name(*base, "log")), OpenMode::Read);
            unless_missing(file.and_then(|file| file.sync()))?;
        }
        if bases.is_empty() { Ok(()) } else { self.disk.sync_dir(&self.dir) }
    }

    /// Makes the pass begin behind the damaged bytes that lie below the log start offset. A user has deleted those records.
    fn skip_deleted_damage(&mut self, throttle: &mut dyn FnMut(u64)) -> io::Result<()> {
        let mut next_base = self.params.upper_bound;
        for source in self.sources.iter_mut().rev() {
            let end_offset = std::mem::replace(&mut next_base, source.base);
            if source.base >= self.log_start {
                continue;
            }
            let file = self.disk.open(&self.dir.join(file_name(source.base, "log")), OpenMode::Read)?;
            let mut scanner = Scanner::new(file, u64::from(source.size));
            let mut here = Boundary { at: 0, offset: source.base };
            while here.at < u64::from(source.size) && here.offset < self.log_start {
                if self.cancelled.load(Ordering::Relaxed) {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                let next = match scanner.step(here, end_offset)? {
                    Step::Intact(header) => here.after(&header),
                    Step::Damaged(_, to) if to.offset > self.log_start => break,
                    Step::Damaged(_, to) => {
                        source.from = to.at as u32;
                        to
                    }
                };
                throttle(next.at - here.at);
                here = next;
            }
        }
        Ok(())
    }

    fn read_dirty_section(&mut self, throttle: &mut dyn FnMut(u64)) -> io::Result<Pass> {
        self.skip_deleted_damage(throttle)?;
        let UncommittedTransactions { aborted, undecided } = self.uncommitted_transactions(throttle)?;
        let (from, end) = (self.first_dirty, self.params.upper_bound);
        // DIFFERS: If the offset map fills up in the middle of a segment, Kafka's next pass treats
        // aborted transactions that ended before that point as still open, and does not index the
        // later records of their producers. Older records of the same keys then stay until the keys
        // are written again. Here such transactions are ignored.
        let is_dirty = |txn: &&AbortedTxn| txn.last_offset >= from;
        let mut transactions = Transactions::new(aborted.iter().filter(is_dirty).copied().collect());
        let keys = end.0.abs_diff(from.0);
        let mut map = OffsetMap::new(self.limits.map_bytes, self.limits.load_factor, keys);
        let first = self.sources.partition_point(|source| source.base <= from).saturating_sub(1);
        let mut dirty: Vec<Source> = self.sources.get(first..).unwrap_or_default().to_vec();
        if from >= end {
            (dirty, map.latest_offset) = (Vec::new(), end - 1);
        }
        let mut scratch = Scratch::default();
        let mut is_full = false;
        let lag_ms = self.config.min_compaction_lag_ms;
        let young_after_ms = if lag_ms > 0 { self.params.now_ms.saturating_sub(lag_ms) } else { i64::MAX };
        for (i, source) in dirty.iter().enumerate() {
            self.each_batch(source, throttle, &mut |batch| {
                if batch.header.max_timestamp > young_after_ms {
                    return Err(io::Error::other("a time index hides records that min.compaction.lag.ms protects"));
                }
                if undecided.get(&batch.header.producer_id).is_some_and(|first| batch.header.base_offset >= *first) {
                    return Ok(true);
                }
                is_full =
                    filter::index(batch, from, &mut map, &mut transactions, &mut scratch).map_err(io::Error::other)?;
                Ok(!is_full)
            })?;
            if is_full {
                break;
            }
            // Offsets whose records are already gone count as clean too.
            map.latest_offset = dirty.get(i + 1).map_or(end, |next| next.base) - 1;
        }
        if map.latest_offset < from && from < end {
            let what = "log.cleaner.dedupe.buffer.size is too small for a single key";
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, what));
        }
        let groups = self.groups(map.latest_offset + 1)?;
        // The rewrite counts these bytes again.
        self.stats.bytes_read = 0;
        tracing::debug!(dir = %self.dir.display(), from = from.0, end = map.latest_offset.0 + 1, keys = map.len(), groups = groups.len(), "built the offset map");
        Ok(Pass { map, transactions: Transactions::new(aborted), groups })
    }

    /// Calls `each` for the batches of a segment until it returns false. A damaged batch fails the
    /// pass, so that no record is dropped because of it.
    fn each_batch(
        &mut self,
        source: &Source,
        throttle: &mut dyn FnMut(u64),
        each: &mut dyn FnMut(&Batch<'_>) -> io::Result<bool>,
    ) -> io::Result<()> {
        let mut reader =
            SegmentReader::open(&self.disk, (&self.dir, source.base), source.from..source.size, self.limits.io_bytes)?;
        let mut bases = self.sources.iter().chain(&self.later).map(|other| other.base);
        let mut offsets = source.base..bases.find(|base| *base > source.base).unwrap_or(Offset::MAX);
        while let Some(piece) = reader.next_piece()? {
            if self.cancelled.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            self.stats.bytes_read += piece.len() as u64;
            throttle(piece.len() as u64);
            for batch in Batches::new(piece) {
                let batch = batch.and_then(|batch| batch.verify_crc().map(|()| batch));
                let batch = batch.map_err(|error| DamagedSegment::error(source.base, error))?;
                // With a damaged base offset an old value would pass for the latest of its key.
                if batch.header.base_offset < offsets.start || batch.header.next_offset() > offsets.end {
                    let offset = batch.header.base_offset;
                    return Err(DamagedSegment::error(source.base, format_args!("offset {offset} is out of order")));
                }
                offsets.start = batch.header.next_offset();
                if !each(&batch)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Groups adjacent segments that fit into one segment (`Cleaner.groupSegmentsBySize`).
    fn groups(&self, end: Offset) -> io::Result<VecDeque<Vec<Source>>> {
        let index_len = |base: Offset, suffix: &str| -> io::Result<u64> {
            let path = self.dir.join(file_name(base, suffix));
            if self.disk.exists(&path) { self.disk.open(&path, OpenMode::Read)?.len() } else { Ok(0) }
        };
        let mut groups: VecDeque<Vec<Source>> = VecDeque::new();
        let mut total = [0u64; 3];
        let limits = [self.config.segment_bytes, self.config.index_bytes, self.config.index_bytes];
        let sources: Vec<Source> = self.sources.iter().filter(|source| source.base < end).copied().collect();
        for (i, source) in sources.iter().enumerate() {
            let sizes =
                [u64::from(source.size), index_len(source.base, "index")?, index_len(source.base, "timeindex")?];
            let last = sources.get(i + 1).map_or(self.params.upper_bound, |next| next.base) - 1;
            let fits = (0..3).all(|i| total[i] + sizes[i] <= limits[i]);
            let is_near = |first: &Source| source.size == 0 || last - first.base <= i64::from(i32::MAX);
            match groups.back_mut().filter(|group| fits && group.first().is_some_and(is_near)) {
                Some(group) => {
                    group.push(*source);
                    (0..3).for_each(|i| total[i] += sizes[i]);
                }
                None => {
                    groups.push_back(vec![*source]);
                    total = sizes;
                }
            }
        }
        Ok(groups)
    }

    /// Writes the retained records of a group to a `.cleaned` segment and syncs it. Returns `None` if the clean section has a
    /// tombstone that no pass has seen.
    fn rewrite(
        &mut self,
        group: &[Source],
        pass: &mut Pass,
        throttle: &mut dyn FnMut(u64),
    ) -> io::Result<Option<RewrittenGroup>> {
        let (Pass { map, transactions, .. }, base) = (pass, group[0].base);
        self.discard(base);
        let mut output = Output::create(self, base)?;
        let mut scratch = Scratch::default();
        let (mut keyless, mut is_dirty) = (0, false);
        let mut tombstone_bytes = self.config.size_limit().map(|_| 0);
        let clean = self.log_start..self.first_dirty;
        for source in group {
            // The closure cannot borrow the parameters from `self`, so they are moved out for the
            // call.
            let params = std::mem::take(&mut self.params);
            let result = self.each_batch(source, throttle, &mut |batch| {
                let at = output.bytes.len();
                let kept = params.filter(batch, map, transactions, &mut scratch, &mut output.bytes);
                let kept = kept.map_err(io::Error::other)?;
                keyless += kept.keyless;
                if let Some(sum) = tombstone_bytes.as_mut().filter(|_| kept.header.is_some()) {
                    *sum += filter::tombstone_bytes(&output.bytes[at..], &mut scratch).map_err(io::Error::other)?;
                }
                output.note(kept.header, kept.aborted.as_ref())?;
                let has_clean_part =
                    clean.start.max(batch.header.base_offset) < clean.end.min(batch.header.next_offset());
                is_dirty = kept.has_new_tombstone && has_clean_part;
                Ok(!is_dirty)
            });
            self.params = params;
            result?;
            if is_dirty {
                return Ok(None);
            }
            throttle(std::mem::take(&mut output.unthrottled_bytes));
        }
        let written = output.finish()?;
        self.stats.bytes_written += written;
        self.stats.keyless += keyless;
        let old = group.iter().map(|source| source.base).collect();
        Ok(Some(RewrittenGroup { old, size: written, tombstone_bytes, max_timestamp: output.segment.max_timestamp }))
    }

    /// Has the backlog remove a cleaned segment that will not be swapped in.
    pub fn forget(&self, new: &RewrittenGroup) {
        for path in new.old.first().into_iter().flat_map(|base| self.cleaned_files(*base)) {
            let _ = self.disk.remove_side_file_later(&path);
        }
    }

    fn cleaned_files(&self, base: Offset) -> [PathBuf; FILE_SUFFIXES.len()] {
        FILE_SUFFIXES.map(|suffix| self.dir.join(file_name(base, suffix) + CLEANED))
    }

    /// Removes the `.cleaned` files of a group. The next start removes any that remain.
    pub(super) fn discard(&self, base: Offset) {
        for path in self.cleaned_files(base) {
            if self.disk.exists(&path) {
                let _ = self.disk.remove_side_file(&path);
            }
        }
    }
}

/// The cleaned segment while it is being written.
struct Output {
    disk: DiskRef,
    dir: PathBuf,
    config: LogConfig,
    segment: Box<Segment>,
    io_bytes: usize,
    /// The buffered batches and their headers.
    bytes: Vec<u8>,
    headers: Vec<BatchHeader>,
    unthrottled_bytes: u64,
}

impl Output {
    fn create(work: &CleanWork, base: Offset) -> io::Result<Output> {
        // A full time index would lose its last entry, which holds the segment's largest timestamp.
        let index_bytes = work.config.index_bytes.saturating_mul(2).saturating_add(64);
        let config = LogConfig { index_bytes, ..work.config.clone() };
        let segment = Segment::create_as(&WriteQueue::new(work.disk.clone()), &work.dir, base, CLEANED, &config, 0)?;
        Ok(Output {
            disk: work.disk.clone(),
            dir: work.dir.clone(),
            config,
            segment,
            io_bytes: work.limits.io_bytes,
            bytes: Vec::new(),
            headers: Vec::new(),
            unthrottled_bytes: 0,
        })
    }

    fn path(&self, suffix: &str) -> PathBuf {
        self.dir.join(file_name(self.segment.base_offset, suffix) + CLEANED)
    }

    /// Records the result of filtering a batch into `bytes`, and adds an aborted transaction that
    /// still had data to the index.
    fn note(&mut self, header: Option<BatchHeader>, aborted: Option<&AbortedTxn>) -> io::Result<()> {
        self.headers.extend(header);
        if let Some(aborted) = aborted {
            txn_index::append(&*self.disk, &self.path("txnindex"), aborted)?;
        }
        if self.bytes.len() >= self.io_bytes { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> io::Result<()> {
        if self.headers.iter().any(|h| h.last_offset() - self.segment.base_offset > i64::from(i32::MAX)) {
            return Err(io::Error::other("the segment's offsets exceed the range of its index"));
        }
        // A batch grows if its producer has compressed it better than the cleaner does.
        if u64::from(self.segment.size) + self.bytes.len() as u64 > i32::MAX as u64 {
            return Err(io::Error::other("the cleaned segment would exceed 2 GiB"));
        }
        self.segment.append((&[], (&self.bytes).into()), &self.headers, &self.config)?;
        self.unthrottled_bytes += self.bytes.len() as u64;
        self.bytes.clear();
        self.headers.clear();
        Ok(())
    }

    fn finish(&mut self) -> io::Result<u64> {
        self.write()?;
        self.segment.seal()?;
        for suffix in FILE_SUFFIXES {
            let path = self.path(suffix);
            if self.disk.exists(&path) {
                self.disk.open(&path, OpenMode::ReadWrite)?.sync()?;
            }
        }
        Ok(u64::from(self.segment.size))
    }
}

//! Reads that may wait for the disk. A worker runs them on detached copies of the segments, which share the open files but
//! no state with the log. A file that a worker opens stays open only until its records are sent.
//! [`Log::finish_read`] takes the result, and keeps the indexes that the worker has loaded.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, Scratch};
use protocol::time::Now;

use crate::aborts::{AbortSearch, Obstacle};
use crate::damage::HoleKind;
use crate::disk::{DiskRef, OpenMode};
use crate::log::{OutOfRange, ReadPlan, TimestampOffset};
use crate::retention::AgeCheck;
use crate::scrub::listed_epoch;
use crate::segment::Segment;
use crate::times::TimeSearch;
use crate::txn_index::AbortedTxn;
use crate::unpacking::find_record_in;
use crate::{EpochEntry, Log, times};

/// A range up to this size is copied into the response, which is cheaper than a system call of its own.
pub const COPY_BYTES_MAX: u32 = 16 << 10;
/// One work returns about this many bytes in memory, where the page cache cannot be relied on to keep them.
pub(crate) const KEPT_BYTES_MAX: usize = 8 << 20;
/// One read decompresses this much to find the offsets of thinned batches. Each record and each run counts more, which bounds their
/// numbers. It suffices for the largest batch of librdkafka's defaults.
const THINNED_BYTES_MAX: usize = 3 << 20;
const RECORD_BYTES: usize = 64;
const RUN_BYTES: usize = 256;

/// A read of a file that belongs to no log, for a thread that may block.
pub struct ReadWork {
    pub disk: DiskRef,
    pub path: PathBuf,
    pub at: u64,
    pub len: usize,
}

impl ReadWork {
    pub fn run(self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.len];
        let read = self.disk.open(&self.path, OpenMode::Read)?.read_at(&mut bytes, self.at)?;
        bytes.truncate(read);
        Ok(bytes)
    }
}

/// The records that a reader wants.
#[derive(Clone, Copy, Debug)]
pub struct RecordQuery {
    pub offset: Offset,
    /// Batches that begin at or beyond this offset are excluded.
    pub upto: Offset,
    /// The first batch may exceed this.
    pub bytes_max: u32,
    /// The reader needs the aborted transactions of the range.
    pub with_aborted: bool,
    /// The reader needs the bytes, and not only their place in the file.
    pub with_bytes: bool,
}

/// Whole batches whose checksums and offsets a worker has verified.
pub struct LoadedRecords {
    pub offset: Offset,
    /// The base offset of their segment.
    pub segment: Offset,
    pub plan: ReadPlan,
    pub aborted: Vec<AbortedTxn>,
    /// This is empty without [`ColdRead::with_headers`], and may reach beyond the plan. See [`remaining_runs`] for the ranges.
    pub headers: Vec<(BatchHeader, Option<Vec<Range<Offset>>>)>,
    generation: Arc<()>,
}

impl LoadedRecords {
    /// The records belong to no local segment.
    pub(crate) fn in_memory(
        offset: Offset,
        bytes: Vec<u8>,
        headers: Vec<BatchHeader>,
        aborted: Vec<AbortedTxn>,
        generation: Arc<()>,
    ) -> LoadedRecords {
        let base_offset = headers.first().map_or(offset, |first| first.base_offset);
        let plan = ReadPlan { file: None, at: 0, len: bytes.len() as u32, base_offset, loaded: Some(bytes) };
        let headers = headers.into_iter().map(|header| (header, None)).collect();
        LoadedRecords { offset, segment: Offset::NONE, plan, aborted, headers, generation }
    }
}

pub enum ReadAnswer {
    Records(LoadedRecords),
    Offset(Option<TimestampOffset>),
    /// The read has only loaded indexes or searched for a marker, or the log has changed meanwhile.
    Nothing,
}

enum Query {
    Records {
        query: RecordQuery,
        /// The base offsets of the segments from the first detached one on, and the log's end offset.
        bases: Vec<Offset>,
        aborts: Option<Box<AbortSearch>>,
    },
    /// A timestamp of `None` selects the record with the largest one.
    Timestamp {
        timestamp: Option<i64>,
        /// From the log start to the written end.
        offsets: Range<Offset>,
        /// The end offset of each detached segment, by its base offset.
        ends: BTreeMap<Offset, Offset>,
        /// See [`Log::declare_unrepairable`].
        unrepairable: Vec<Range<Offset>>,
        /// See [`Log::first_repairable_offset`].
        repairable: Option<Offset>,
    },
    Age(Arc<AgeCheck>),
}

pub struct ColdRead {
    disk: DiskRef,
    dir: PathBuf,
    /// See [`Log::generation`].
    generation: Arc<()>,
    segments: BTreeMap<Offset, Box<Segment>>,
    query: Query,
    with_headers: bool,
    with_runs: bool,
    kept_batch_bytes_max: usize,
    /// The base offset of a segment in which the read has found damage, and an offset near it.
    damage: Option<(Offset, Offset)>,
    /// The answer depends on records that a repair may restore: a transaction's marker, or those that a search by timestamp has passed.
    awaits_repair: bool,
    /// See [`Log::epochs_for_read`].
    epochs: Vec<EpochEntry>,
    answer: io::Result<ReadAnswer>,
}

impl ColdRead {
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Makes a read of records return the headers of their batches too, and `with_runs` the remaining offsets of thinned ones.
    pub fn with_headers(self, with_runs: bool) -> ColdRead {
        ColdRead { with_headers: true, with_runs, ..self }
    }

    /// Makes a read of records return only the place of a first batch that is larger than this.
    pub fn with_batches_up_to(self, bytes: usize) -> ColdRead {
        ColdRead { kept_batch_bytes_max: bytes, ..self }
    }

    /// The memory of the indexes that [`Log::finish_read`] may keep.
    pub fn index_bytes(&self) -> usize {
        self.segments.values().map(|segment| segment.index_bytes()).sum()
    }

    /// Keeps the indexes that the worker has loaded out of the log's memory. The next read loads them again.
    pub fn drop_indexes(&mut self) {
        self.segments.values_mut().for_each(|segment| segment.drop_loaded_indexes());
    }

    /// Runs the reads in order. Those beyond the limit of memory get no answer.
    pub fn run_all(reads: &mut [ColdRead]) {
        let mut kept_bytes = 0;
        for read in reads {
            if kept_bytes < KEPT_BYTES_MAX {
                read.answer = read.run();
            }
            // Closing a file can wait for the disk too, so only a plan without its bytes takes one back to the node.
            read.segments.values_mut().for_each(|segment| segment.close());
            if let Ok(ReadAnswer::Records(records)) = &read.answer {
                kept_bytes += records.plan.loaded.as_ref().map_or(0, Vec::len);
            }
        }
    }

    fn answer_search(
        &mut self,
        search: TimeSearch,
        awaits_repair: impl Fn(Option<TimestampOffset>) -> bool,
    ) -> ReadAnswer {
        match search {
            TimeSearch::Complete(found) if awaits_repair(found) => self.awaits_repair = true,
            TimeSearch::Complete(found) => return ReadAnswer::Offset(found),
            TimeSearch::Damaged { segment, offset } => self.damage = Some((segment, offset)),
        }
        ReadAnswer::Nothing
    }

    fn run(&mut self) -> io::Result<ReadAnswer> {
        match &mut self.query {
            Query::Records { query, bases, aborts } => {
                let next_base = |base: Offset| bases.iter().copied().find(|next| *next > base).unwrap_or(Offset::MAX);
                for (&base, segment) in &mut self.segments {
                    let (mut headers, mut raised_at) = (Vec::new(), None);
                    let (mut scratch, mut bytes_left) = (Scratch::default(), THINNED_BYTES_MAX);
                    let mut accept = |at: u64, header: &BatchHeader, bytes: &[u8]| {
                        // A follower would refuse such a batch, or copy and truncate it again and again.
                        if listed_epoch(header, &self.epochs)
                            .is_some_and(|listed| listed < header.partition_leader_epoch)
                        {
                            raised_at = Some(header.base_offset);
                            return false;
                        }
                        let hides_offsets = header.records_count <= header.last_offset_delta || header.is_wrapper();
                        let runs = (self.with_runs && hides_offsets)
                            .then(|| remaining_runs(bytes, &mut scratch, &mut bytes_left));
                        // The next read begins with this batch, and has all its bytes for it.
                        if runs == Some(None) && !headers.is_empty() {
                            return false;
                        }
                        let is_accepted = aborts.as_mut().is_none_or(|aborts| aborts.note(at, header, bytes));
                        if is_accepted && self.with_headers {
                            headers.push((*header, runs.and_then(|runs| runs.or_else(|| wrapper_span(header, bytes)))));
                        }
                        is_accepted
                    };
                    let (plan, damaged_at) =
                        segment.load(query, next_base(base), self.kept_batch_bytes_max, &mut accept)?;
                    let damaged_at = damaged_at.or(raised_at);
                    self.damage = damaged_at.map(|offset| (base, offset));
                    let Some(mut plan) = plan else { if damaged_at.is_some() { break } else { continue } };
                    let mut aborted = Vec::new();
                    if let Some(aborts) = aborts {
                        let found = aborts.finish(&*self.disk, base, query.offset..query.upto.min(next_base(base)))?;
                        aborted = found.list;
                        if let Some((end, obstacle)) = found.limit {
                            plan.len = (end - plan.at) as u32;
                            self.awaits_repair = obstacle != Obstacle::Distance;
                            self.damage = obstacle.damage().or(self.damage.filter(|_| plan.len > 0));
                        }
                    }
                    if plan.len == 0 {
                        break;
                    }
                    let (offset, generation) = (query.offset, self.generation.clone());
                    let records = LoadedRecords { offset, segment: base, plan, aborted, headers, generation };
                    return Ok(ReadAnswer::Records(records));
                }
                Ok(ReadAnswer::Nothing)
            }
            Query::Timestamp { timestamp, offsets, ends, unrepairable, repairable } => {
                let search = match timestamp {
                    Some(time) => {
                        times::find_timestamp(&mut self.segments, ends, *time, offsets.clone(), unrepairable)?
                    }
                    None => times::find_latest(&mut self.segments, ends)?,
                };
                let (is_latest, end, repairable) = (timestamp.is_none(), offsets.end, *repairable);
                Ok(self.answer_search(search, |found| {
                    repairable.is_some_and(|offset| offset < found.filter(|_| !is_latest).map_or(end, |f| f.offset))
                }))
            }
            Query::Age(check) => {
                self.segments.values_mut().for_each(|it| _ = (it.largest_timestamp(), it.first_batch_timestamp()));
                check.run(&*self.disk).map(|_| ReadAnswer::Nothing)
            }
        }
    }
}

/// Returns the runs of offsets that a thinned batch or a wrapper has, or `None` if its records are malformed or exceed `bytes_left`.
fn remaining_runs(bytes: &[u8], scratch: &mut Scratch, bytes_left: &mut usize) -> Option<Vec<Range<Offset>>> {
    let (batch, mut runs) = (Batch::parse(bytes).ok()?, Vec::<Range<Offset>>::new());
    let mut left = std::mem::take(bytes_left);
    let first = if batch.header.is_wrapper() { Offset::ZERO } else { batch.header.base_offset };
    for record in batch.records_up_to(left, scratch).ok()? {
        let (record, first_free) = (record.ok()?, runs.last().map_or(first, |run| run.end));
        let headers = record.headers.flat_map(|(name, value)| [Some(name), value]);
        let parts = [record.key, record.value].into_iter().chain(headers);
        left = left.checked_sub(RECORD_BYTES + parts.map(|part| part.map_or(0, <[u8]>::len) + 2).sum::<usize>())?;
        match runs.last_mut() {
            _ if !(first_free..batch.header.next_offset()).contains(&record.offset) => return None,
            Some(run) if run.end == record.offset => run.end += 1,
            _ => {
                left = left.checked_sub(RUN_BYTES)?;
                runs.push(record.offset..record.offset + 1);
            }
        }
    }
    *bytes_left = left;
    Some(runs)
}

/// Returns one run from a wrapper's first record to its last, which excludes a compaction gap before it. Its header cannot tell.
fn wrapper_span(header: &BatchHeader, bytes: &[u8]) -> Option<Vec<Range<Offset>>> {
    let (_, first) = header.is_wrapper().then(|| find_record_in(&Batch { header: *header, bytes }, |_| true))??;
    let span = first..header.next_offset();
    (!span.is_empty()).then(|| vec![span])
}

impl Log {
    fn cold(&self, query: Query, segments: impl Iterator<Item = Box<Segment>>) -> ColdRead {
        ColdRead {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            generation: self.generation().clone(),
            segments: segments.map(|segment| (segment.base_offset, segment)).collect(),
            query,
            with_headers: false,
            with_runs: false,
            kept_batch_bytes_max: usize::MAX,
            damage: None,
            awaits_repair: false,
            epochs: Vec::new(),
            answer: Ok(ReadAnswer::Nothing),
        }
    }

    /// Whether [`Log::read`] can serve an offset from memory. That holds for the batches that this process has checked
    /// and appended to the active segment in the last seconds. See also [`Log::knows_aborts`].
    pub fn is_hot(&self, offset: Offset, now: Now) -> bool {
        self.segments.last_key_value().is_some_and(|(_, active)| active.is_hot(offset, now))
    }

    /// Whether the active segment knows the position of an offset without a read.
    pub fn knows_position(&self, offset: Offset) -> bool {
        self.segments.last_key_value().is_some_and(|(_, active)| active.cached_position(offset).is_some())
    }

    /// Returns `None` if the log has nothing to read there.
    pub fn cold_read(&self, query: RecordQuery) -> Option<ColdRead> {
        let query = RecordQuery { upto: query.upto.min(self.written_end()), ..query };
        if !(self.log_start..query.upto).contains(&query.offset) {
            return None;
        }
        let first = self.segments.range(..=query.offset).next_back().map_or(Offset::MIN, |(base, _)| *base);
        if self.is_withheld(query.offset) {
            // The search for the end of a large damaged range is too expensive to repeat for every retry.
            let read = self.cold(Query::Records { query, bases: Vec::new(), aborts: None }, std::iter::empty());
            return Some(ColdRead { damage: Some((first, query.offset)), ..read });
        }
        // The first segment may end below the offset. The next one with records then has it.
        let with_records = self.segments.range(first..query.upto).filter(|(_, segment)| segment.size > 0).take(2);
        let segments: Vec<_> = with_records.map(|(_, segment)| segment.detach(query.offset, None)).collect();
        let until = segments.last().map_or(Offset::MAX, |last| self.segment_end(last.base_offset));
        let bases = self.segments.range(first..=until).map(|(base, _)| *base).chain([self.next_offset]).collect();
        let aborts = query.with_aborted.then(|| Box::new(self.abort_search(first)));
        let read = self.cold(Query::Records { query, bases, aborts }, segments.into_iter());
        Some(ColdRead { epochs: self.epochs_for_read(query.offset, until), ..read })
    }

    fn is_withheld(&self, offset: Offset) -> bool {
        let nothing = ReadPlan { file: None, at: u64::MAX, len: 0, base_offset: offset, loaded: None };
        self.withhold_damage(self.base_of_segment(offset), offset, nothing).is_err()
    }

    /// The search for the first record at or after a timestamp or, with `None`, for the one with the largest timestamp.
    pub fn cold_search(&self, timestamp: Option<i64>) -> ColdRead {
        let written = || self.segments.range(..self.written_end()).map(|(_, segment)| &**segment);
        let largest = || written().filter_map(|segment| Some(segment.max_timestamp?.timestamp)).max();
        let wanted = timestamp.or_else(largest).unwrap_or(i64::MAX);
        let may_have = |segment: &&Segment| {
            !segment.knows_largest_timestamp() || segment.max_timestamp.is_some_and(|max| max.timestamp >= wanted)
        };
        let segments = written().filter(may_have).map(|segment| match timestamp {
            Some(timestamp) => segment
                .detach(segment.time_index.floor_entry(timestamp).map_or(Offset::ZERO, |e| e.offset), Some(timestamp)),
            None => segment.detach(segment.max_timestamp.map_or(Offset::ZERO, |max| max.offset), None),
        });
        let bases = written().filter(may_have).map(|segment| segment.base_offset);
        let ends = bases.map(|base| (base, self.segment_end(base).min(self.next_offset))).collect();
        let (offsets, unrepairable) = (self.log_start..self.written_end(), self.unrepairable_offsets());
        let repairable = self.first_repairable_offset(&unrepairable);
        self.cold(Query::Timestamp { timestamp, offsets, ends, unrepairable, repairable }, segments)
    }

    pub(crate) fn cold_age(&self, base: Offset, check: Arc<AgeCheck>) -> ColdRead {
        self.cold(Query::Age(check), self.segments.get(&base).map(|segment| segment.detach(base, None)).into_iter())
    }

    /// Whether the records are still where the worker has found them.
    pub fn still_has(&self, records: &LoadedRecords) -> bool {
        Arc::ptr_eq(&records.generation, self.generation())
    }

    /// Whether records that a worker has read some time ago are still in place, and none of them is withheld since.
    pub fn may_serve(&self, records: &LoadedRecords) -> bool {
        let plan = ReadPlan { file: None, loaded: None, ..records.plan };
        let served = self.withhold_damage(records.segment, records.offset, plan);
        self.still_has(records) && served.is_ok_and(|served| served.len == records.plan.len)
    }

    /// Takes the result of a read. Damage behind the returned records is noted too.
    pub fn finish_read(&mut self, read: ColdRead) -> Result<ReadAnswer, OutOfRange> {
        let is_current = Arc::ptr_eq(&read.generation, self.generation())
            && read.segments.keys().all(|base| self.segments.contains_key(base));
        if !is_current {
            // A search that a compaction has overtaken is as good as one that came a moment earlier.
            return Ok(read
                .answer
                .ok()
                .filter(|answer| matches!(answer, ReadAnswer::Offset(_)))
                .unwrap_or(ReadAnswer::Nothing));
        }
        for (base, detached) in read.segments {
            let segment = self.segments.get_mut(&base).expect("checked above");
            if segment.adopt_indexes(detached) {
                segment.seal().and_then(|()| self.on_rolled(base)).map_err(|e| OutOfRange::Storage(self.failed(e)))?;
            }
        }
        if let Some((base, offset)) = read.damage {
            self.note_damage(base, &format!("is damaged near offset {offset}"));
        }
        match read.answer {
            Ok(ReadAnswer::Nothing) if read.damage.is_some() || read.awaits_repair => Err(OutOfRange::Damaged),
            Ok(ReadAnswer::Records(mut records)) => {
                records.plan = self.withhold_damage(records.segment, records.offset, records.plan)?;
                records.plan.loaded.iter_mut().for_each(|bytes| bytes.truncate(records.plan.len as usize));
                Ok(ReadAnswer::Records(records))
            }
            answer => answer.map_err(|e| OutOfRange::Storage(self.failed(e))),
        }
    }

    /// The first offset whose record a repair may still restore. The time indexes may have been built without it.
    fn first_repairable_offset(&self, unrepairable: &[Range<Offset>]) -> Option<Offset> {
        let holes = self.holes().iter().filter(|hole| !hole.kind.is_suspicion() && hole.kind != HoleKind::Lost);
        let ranges = self.withheld_ranges().filter(|range| !times::is_among(unrepairable, range.from.offset));
        let all = holes.map(|hole| hole.offsets.clone()).chain(ranges.map(|range| range.from.offset..range.to.offset));
        all.filter(|offsets| offsets.end > self.log_start).map(|offsets| offsets.start.max(self.log_start)).min()
    }

    /// Runs [`Log::cold_search`] on the calling thread.
    pub fn search_now(&mut self, timestamp: Option<i64>) -> Result<Option<TimestampOffset>, OutOfRange> {
        let mut read = self.cold_search(timestamp);
        read.answer = read.run();
        self.finish_read(read).map(|answer| if let ReadAnswer::Offset(found) = answer { found } else { None })
    }
}

#[cfg(test)]
mod tests {
    use protocol::records::{BatchBuilder, retain};

    use super::*;

    #[test]
    fn the_span_of_a_wrapper_begins_at_its_first_record() {
        let batches = protocol::records::Batches::new(include_bytes!("../../protocol/tests/golden/old-1.log"));
        let mut first = Offset(100);
        for Batch { header, bytes } in batches.flatten() {
            let span = first..header.next_offset();
            first = span.end;
            assert_eq!(wrapper_span(&header, bytes), header.is_wrapper().then(|| vec![span]));
        }
    }

    #[test]
    fn a_default_batch_has_its_runs_however_it_is_thinned_and_a_denser_one_has_none() {
        for (count, period, runs) in [(10_000, 2, Some(5_000)), (10_000, 5_000, Some(2)), (40_000, 2, None)] {
            let (mut builder, mut scratch, mut thinned) =
                (BatchBuilder::new(Default::default()), Scratch::default(), Vec::new());
            (0..count).for_each(|_| builder.append(0, Some(b"k"), Some(&[0; 90]), &[]));
            let (bytes, keep) = (builder.build(), Vec::from_iter((0..count).map(|at| at % period != 0)));
            let batch = Batch::parse(&bytes).unwrap();
            retain(&batch.header, batch.records(&mut scratch).unwrap(), &keep, None, &mut thinned).unwrap();
            let mut bytes_left = THINNED_BYTES_MAX;
            assert_eq!(remaining_runs(&thinned, &mut scratch, &mut bytes_left).map(|runs| runs.len()), runs);
        }
    }
}

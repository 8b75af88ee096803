//! Searches many partitions, newest records first.
//!
//! A log can be read only forwards, so each step reads a window at the end of a range and then moves the end back. The next step
//! goes to the range whose records are newest. A match is returned once no other range can have a newer one.

use std::collections::VecDeque;

use super::cursor::Range;
use super::filter::Filter;
use super::log_reader::{LogReader, ReadError, RecordSource};
use super::matcher::{Keep, Matcher, add_undecoded};
use crate::decoder::Decoder;
use crate::memory::Shortage;
use crate::records::{PREVIEW_BYTES, RecordList, list_bytes_max, record_json};
use crate::response::LeasedJson;

/// A window is sized for one fetch of this size. A larger fetch would occupy the broker's network thread for longer.
pub const FETCH_BYTES: usize = 256 << 10;
const FETCH_BYTES_MIN: usize = 16 << 10;
/// A window grows or shrinks by at most this factor, since the size of records can change anywhere.
const WINDOW_FACTOR: i64 = 8;
/// A step that has read this much without finishing its window starts again with a smaller one.
const WINDOW_BYTES_MAX: usize = 4 << 20;

struct Match {
    offset: i64,
    timestamp: i64,
    record: LeasedJson,
}

/// A range, and the matches above its end that have not been returned yet, oldest first.
struct Lane {
    range: Range,
    pending: VecDeque<Match>,
}

impl Lane {
    /// The lane with the highest rank is next. On a tie, returning a match comes before reading.
    fn rank(&self) -> Option<(bool, i64, bool)> {
        match self.pending.back() {
            Some(newest) => Some((!self.range.is_late, newest.timestamp, true)),
            None if self.range.offsets() == 0 => None,
            None => Some((!self.range.is_late, self.range.frontier_ms.unwrap_or(i64::MAX), false)),
        }
    }

    /// Returns the pending matches to the range.
    fn rewind(&mut self) {
        if let Some(newest) = self.pending.back() {
            (self.range.end, self.range.frontier_ms) = (newest.offset + 1, Some(newest.timestamp));
        }
        self.pending.clear();
    }
}

#[derive(Default)]
pub struct ScanResult {
    /// The matches, newest first.
    pub records: RecordList,
    /// The ranges that are left to search.
    pub ranges: Vec<Range>,
    /// The ranges that could not be read, with the reason.
    pub failures: Vec<(Range, String)>,
    /// The number of records that could not be examined completely, and the last reason.
    pub undecoded: Option<(u64, String)>,
}

pub struct Scan<'a, S> {
    pub reader: LogReader<'a, S>,
    pub filter: Filter,
    pub decoder: Decoder<'a>,
    pub limit: usize,
}

impl<S: RecordSource> Scan<'_, S> {
    /// Searches until it has `limit` matches or a full list, the ranges are exhausted or `is_due` ends it. It always makes some progress.
    pub fn run(&mut self, ranges: Vec<Range>, mut is_due: impl FnMut() -> bool) -> Result<ScanResult, ReadError> {
        let mut lanes: Vec<Lane> = ranges.into_iter().map(|range| Lane { range, pending: VecDeque::new() }).collect();
        let (mut result, mut has_read, mut pending_bytes) = (ScanResult::default(), false, 0);
        let account = self.decoder.account().clone();
        while result.records.has_room(self.limit, &account) {
            let ranks = lanes.iter().enumerate().filter_map(|(index, lane)| Some((lane.rank()?, index)));
            let Some((_, index)) = ranks.max() else { break };
            if let Some(newest) = lanes[index].pending.pop_back() {
                pending_bytes -= newest.record.lease.bytes();
                result.records.0.push(newest.record);
                continue;
            }
            if has_read && is_due() {
                break;
            }
            // Matches that wait for other partitions are dropped, and found again later.
            if pending_bytes > list_bytes_max(&account) {
                lanes.iter_mut().for_each(Lane::rewind);
                pending_bytes = 0;
            }
            has_read = true;
            let lane = &mut lanes[index];
            match self.step(lane, &mut result) {
                Ok(()) => pending_bytes += lane.pending.iter().map(|found| found.record.lease.bytes()).sum::<usize>(),
                Err(ReadError::Deleted { start }) => lane.range.start = start.min(lane.range.end),
                Err(ReadError::Throttled) => break,
                Err(ReadError::Unavailable(why) | ReadError::Memory(Shortage(why))) => {
                    account.check()?;
                    result.failures.push((lane.range, why));
                    lane.range.end = lane.range.start;
                }
                Err(denied @ ReadError::Denied(_)) => return Err(denied),
            }
        }
        lanes.iter_mut().for_each(Lane::rewind);
        result.ranges = lanes.into_iter().map(|lane| lane.range).filter(|range| range.offsets() > 0).collect();
        Ok(result)
    }

    /// Reads the window at the end of a lane's range.
    fn step(&mut self, lane: &mut Lane, result: &mut ScanResult) -> Result<(), ReadError> {
        let Scan { reader, filter, decoder, limit } = self;
        let (range, wanted) = (&mut lane.range, *limit - result.records.0.len());
        let is_selective = filter.reads_content() || range.is_late;
        let from = range.end.saturating_sub(range.window).max(range.start);
        let (mut found, mut oldest, mut undecoded) = (VecDeque::<Match>::new(), None, None);
        let (mut position, mut bytes, mut has_dropped) = (from, 0, false);
        let mut fetch_bytes = if range.frontier_ms.is_some() { FETCH_BYTES } else { FETCH_BYTES_MIN };
        let (mut start, mut found_bytes, found_bytes_max) = (from, 0, list_bytes_max(decoder.account()));
        while position < range.end {
            if bytes > WINDOW_BYTES_MAX {
                range.window = ((range.end - from) / WINDOW_FACTOR).max(1);
                return Ok(());
            }
            // The first batch may begin before the window. A selective search scans all of it instead of fetching it again.
            let first = if position == from && is_selective { range.start } else { position };
            let mut fetch = reader.fetch(range.partition, position, fetch_bytes)?;
            let mut matcher = Matcher::new(filter, decoder, Keep::Newest(wanted));
            let read = fetch.visit(first..range.end, |record| {
                start = start.min(record.offset);
                oldest.get_or_insert(record.timestamp);
                matcher.examine(record)
            })?;
            let (matches, work) = matcher.finish()?;
            fetch.charge(work);
            has_dropped |= matches.has_dropped;
            add_undecoded(&mut undecoded, matches.undecoded);
            if let Some((offsets, Shortage(why))) = read.skipped {
                // The whole batch is skipped, or each later window would decompress it again.
                let first = offsets.start.max(range.start);
                start = start.min(first);
                add_undecoded(&mut undecoded, Some(((offsets.end - first).max(0) as u64, why)));
            }
            fetch.revisit(&matches.offsets, |matched| {
                let (spent, record) = (decoder.spent(), record_json(range.partition, matched, PREVIEW_BYTES, decoder)?);
                found_bytes += record.lease.bytes();
                found.push_back(Match { offset: matched.offset, timestamp: matched.timestamp, record });
                while found.len() > wanted || found.len() > 1 && found_bytes > found_bytes_max {
                    found_bytes -= found.pop_front().map_or(0, |dropped| dropped.record.lease.bytes());
                    has_dropped = true;
                }
                Ok(decoder.spent() - spent)
            })?;
            (position, bytes, fetch_bytes) = (read.next_offset, bytes + read.bytes_in_range, FETCH_BYTES);
        }
        // The window aims at nine tenths of a fetch, so that one fetch usually covers it.
        let offsets = range.end - start;
        let fitting = offsets as f64 * 0.9 * FETCH_BYTES as f64 / bytes.max(1) as f64;
        range.window = (fitting as i64).clamp(1, offsets.saturating_mul(WINDOW_FACTOR));
        if !is_selective && !found.is_empty() {
            range.window = range.window.min(*limit as i64);
        }
        (range.end, range.frontier_ms) = match found.front().filter(|_| has_dropped) {
            Some(kept) => (kept.offset, Some(kept.timestamp)),
            None => (start, oldest.or(range.frontier_ms)),
        };
        lane.pending = found;
        add_undecoded(&mut result.undecoded, undecoded);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use protocol::records::{BatchBuilder, BatchSpec, Compression};
    use protocol::wire::Uuid;

    use super::super::{Budget, cursor};
    use super::*;
    use crate::decoder::ProcessPool;
    use crate::decoder::tests::in_thread;
    use crate::memory::{MemoryBudget, SessionMemory};

    /// The batches of each partition, with their next offsets. A partition without an entry is unavailable.
    struct MemoryLogs(Vec<Vec<(i64, Vec<u8>)>>);

    impl RecordSource for &MemoryLogs {
        fn fetch(&mut self, partition: i32, offset: i64, max_bytes: usize) -> Result<Vec<u8>, ReadError> {
            let log = self.0.get(partition as usize).ok_or(ReadError::Unavailable("it has no leader".to_owned()))?;
            let mut out = Vec::new();
            for (_, batch) in log.iter().filter(|(next, _)| *next > offset) {
                if !out.is_empty() && out.len() + batch.len() > max_bytes {
                    break;
                }
                out.extend_from_slice(batch);
            }
            Ok(out)
        }
    }

    /// Three partitions with interleaved timestamps, a gap as compaction leaves it, and a run of large records. Every seventh
    /// record is a hit. The timestamps of all records and of the hits are returned too.
    fn logs() -> (MemoryLogs, Vec<i64>, Vec<i64>) {
        let (mut logs, mut all, mut hits) = (vec![Vec::new(); 3], Vec::new(), Vec::new());
        for batch in 0..150 {
            let log: &mut Vec<(i64, Vec<u8>)> = &mut logs[batch % 3];
            let base_offset = log.last().map_or(0, |(next, _)| *next) + if batch == 90 { 1 << 33 } else { 0 };
            let is_large = batch % 3 == 0 && (30..90).contains(&batch);
            let mut builder = BatchBuilder::new(BatchSpec { base_offset, ..Default::default() });
            for _ in 0..if is_large { 1 } else { 1 + batch % 11 } {
                let time = all.len() as i64;
                let mut value = if time % 7 == 0 { b"a HIT".to_vec() } else { b"a miss".to_vec() };
                value.resize(if is_large { 300_000 } else { 10 }, b' ');
                builder.append(time, None, Some(&value), &[]);
                all.push(time);
                hits.extend(Some(time).filter(|time| time % 7 == 0));
            }
            log.push((base_offset + i64::from(builder.count()), builder.build()));
        }
        (MemoryLogs(logs), all, hits)
    }

    /// Runs one request with a small memory budget.
    fn scan(logs: &MemoryLogs, ranges: Vec<Range>, filter: Filter, limit: usize, is_due: bool) -> ScanResult {
        let (budget, memory) = (
            Budget::new(i64::MAX),
            SessionMemory::new(MemoryBudget::new(if filter.parses_json() { 32 << 20 } else { 8 << 20 }).account()),
        );
        let (reader, decoder) = (
            LogReader::new(logs, &budget, &memory),
            Decoder::new(None, &ProcessPool::new(in_thread), memory.account.clone()),
        );
        Scan { reader, filter, decoder, limit }.run(ranges, || is_due).unwrap()
    }

    /// Continues a search through its cursor until it ends, and returns the timestamps of the matches.
    fn search(logs: &MemoryLogs, text: Option<&str>, limit: usize, is_due: bool) -> Vec<i64> {
        let ends = logs.0.iter().map(|log| log.last().unwrap().0);
        let mut ranges: Vec<Range> = (0..).zip(ends).map(|(partition, end)| Range::new(partition, 0, end)).collect();
        let mut found = Vec::new();
        while !ranges.is_empty() {
            let result = scan(logs, ranges, Filter::containing(text, None), limit, is_due);
            assert!(result.records.0.len() <= limit && result.failures.is_empty());
            found.extend(result.records.0.iter().map(|record| record.json["timestamp"].as_i64().unwrap()));
            ranges = cursor::decode(&cursor::encode(Uuid::ZERO, &result.ranges), Uuid::ZERO).unwrap();
        }
        found.reverse();
        found
    }

    #[test]
    fn every_match_is_returned_once_and_newest_first_wherever_the_search_pauses() {
        let (logs, all, hits) = logs();
        assert_eq!(search(&logs, Some("hit"), 200, false), hits);
        assert_eq!(search(&logs, Some("hit"), 20, true), hits);
        assert_eq!(search(&logs, None, 37, false), all);
        assert_eq!(search(&logs, None, 50, true), all);
    }

    #[test]
    fn an_unavailable_partition_is_reported_and_the_others_are_searched() {
        let result = scan(&logs().0, vec![Range::new(0, 0, 3), Range::new(9, 0, 5)], Filter::default(), 50, false);
        assert_eq!((result.records.0.len(), result.failures.len(), result.ranges.len()), (3, 1, 0));
    }

    /// One partition with a batch for each value. Timestamps equal offsets.
    fn log_of(values: &[Vec<u8>], compression: Compression) -> MemoryLogs {
        let batch = |(base_offset, value): (i64, &Vec<u8>)| {
            let mut builder = BatchBuilder::new(BatchSpec { base_offset, compression, ..Default::default() });
            builder.append(base_offset, None, Some(value), &[]);
            (base_offset + 1, builder.build())
        };
        MemoryLogs(vec![(0..).zip(values).map(batch).collect()])
    }

    #[test]
    fn a_batch_that_expands_beyond_the_budget_is_counted_and_its_neighbours_are_found() {
        for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
            let logs = log_of(&[300_000, 2_500_000, 1].map(|size| vec![b'a'; size]), codec);
            let result = scan(&logs, vec![Range::new(0, 0, 3)], Filter::containing(Some("a"), None), 50, false);
            assert_eq!((result.records.0.len(), result.failures.len()), (2, 0), "{codec:?}");
            assert!(result.undecoded.is_some_and(|(count, why)| count == 1 && why.contains("8 MiB")), "{codec:?}");
        }
    }

    #[test]
    fn a_skipped_batch_is_not_fetched_again_for_each_window() {
        let mut builder = BatchBuilder::new(BatchSpec { compression: Compression::Zstd, ..Default::default() });
        (0..2500).for_each(|time| builder.append(time, None, Some(&[0; 1000]), &[]));
        let logs = MemoryLogs(vec![vec![(2500, builder.build())]]);
        let result = scan(&logs, vec![Range::new(0, 0, 2500)], Filter::default(), 50, true);
        assert_eq!((result.undecoded.map(|(count, _)| count), result.ranges.len()), (Some(2500), 0));
    }

    #[test]
    fn large_matches_come_in_shorter_lists() {
        let logs = log_of(&vec![vec![0xff; PREVIEW_BYTES]; 50], Compression::None);
        assert!(scan(&logs, vec![Range::new(0, 0, 50)], Filter::default(), 50, false).records.0.len() < 50);
        assert_eq!(search(&logs, None, 50, false), Vec::from_iter(0..50));
    }

    #[test]
    fn the_decoder_finds_fields_across_batches() {
        let values = Vec::from_iter((0..1200).map(|at| format!(r#"{{"id":{}}}"#, at % 500).into_bytes()));
        let filter = Filter::with([None, None, Some("id=7")]).unwrap();
        let result = scan(&log_of(&values, Compression::None), vec![Range::new(0, 0, 1200)], filter, 50, false);
        assert_eq!(Vec::from_iter(result.records.0.iter().map(|record| &record.json["offset"])), [1007, 507, 7]);
    }
}

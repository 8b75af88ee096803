//! Rebuilds between two logs in memory. The simulator covers the brokers' part.

mod histories;
mod losses;
mod several_faults;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::records::{BatchBuilder, BatchSpec, Batches, ControlRecordType, Scratch, end_txn_marker};
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset};

use super::{
    AnswerVerdict, Cancellations, NextStep, RebuildInput, RebuildScope, RebuildStep, ReplayStep, SourceAnswer,
    SourceId, SourceSelection,
};
use crate::disk::Disk;
use crate::mem::MemDisk;
use crate::{AppendOrigin, CleanLimits, CleanStep, Evidence, Log, LogConfig, OpenOptions, OutOfRange, quarantine};

const DIR: &str = "/logs/t-0";
const RETENTION_MS: i64 = 1_000;

fn at(ms: i64) -> Now {
    Now { mono_ms: ms, wall_ms: 1_700_000_000_000 + ms }
}

#[derive(Debug, Default)]
struct Outcome {
    has_lost: bool,
    is_blocked: bool,
    doubts: Vec<Range<Offset>>,
}

struct Replica {
    disk: MemDisk,
    log: Log,
}

impl Replica {
    fn new(compact: bool) -> Replica {
        let config = LogConfig {
            segment_bytes: 500,
            index_interval_bytes: 100,
            index_bytes: 400,
            compact,
            min_cleanable_ratio: 0.0,
            delete_retention_ms: RETENTION_MS,
            producer_expiration_ms: 8 * RETENTION_MS,
            ..LogConfig::default()
        };
        let disk = MemDisk::new();
        let log = Log::create(Arc::new(disk.clone()), Path::new(DIR), None, config, at(0)).expect("memory");
        Replica { disk, log }
    }

    fn restart(&mut self, change_files: impl FnOnce(&MemDisk)) {
        self.log.close().expect("memory");
        change_files(&self.disk);
        self.open(Evidence::CleanShutdown, self.log.end_offset());
    }

    fn open(&mut self, evidence: Evidence, recovery_point: Offset) {
        let options = OpenOptions {
            topic_id: None,
            evidence,
            recovery_point,
            log_start_offset: Offset::NONE,
            epochs_checksum: None,
            now: at(0),
        };
        let config = self.log.config().clone();
        self.log = Log::open(Arc::new(self.disk.clone()), Path::new(DIR), config, &options).expect("opens");
        self.log.check_against_metadata(LeaderEpoch(0));
        self.log.trim_damage();
    }

    fn append(&mut self, batch: &[u8]) {
        self.log.append_as_leader(batch, LeaderEpoch(0), AppendOrigin::Internal, at(0)).expect("accepted");
    }

    fn compact(&mut self, now: Now) {
        let range = self.log.cleanable(self.log.last_stable_offset(self.log.end_offset()), now).expect("memory");
        let Some(range) = range.filter(|range| range.is_due) else { return };
        let limits = CleanLimits { map_bytes: 1 << 14, load_factor: 0.9, io_bytes: 300 };
        let mut work = self.log.begin_cleaning(&range, limits, now);
        loop {
            match work.run(&mut |_| {}).expect("intact") {
                CleanStep::Rewritten(new) => assert!(self.log.swap_in(&mut work, &new, now).expect("memory")),
                CleanStep::Finished { end_offset } => return assert!(self.log.on_cleaned(&work, end_offset)),
                CleanStep::Cancelled => panic!("nothing cancels the pass"),
            }
        }
    }

    fn sealed_files(&self) -> Vec<PathBuf> {
        let mut segments: Vec<_> = self.log.segments.values().collect();
        segments.pop();
        segments.iter().filter(|segment| segment.size > 0).map(|segment| segment.path().to_owned()).collect()
    }

    /// Returns whether any records were lost.
    fn rebuild_from(&mut self, source: &Log, now: Now) -> bool {
        let outcome = self.swap_in_from(&[Some(source)], now);
        self.replay(now);
        assert!(!outcome.is_blocked);
        outcome.has_lost
    }

    /// Runs rebuilds as a broker does until the log has no damage. A source that is down is `None`.
    fn swap_in_from(&mut self, sources: &[Option<&Log>], now: Now) -> Outcome {
        let (mut outcome, mut scope, mut selection) = <(Outcome, RebuildScope, SourceSelection)>::default();
        'pass: while let Some(mut work) = self.log.begin_rebuild(&mut scope, &[], now).expect("memory") {
            selection.on_new_pass();
            selection.begin_attempt((0..sources.len() as i32).map(NodeId).map(SourceId::Broker).collect());
            loop {
                let input = match selection.next_step(&work) {
                    NextStep::Run(input) => input,
                    NextStep::Blocked(_) => return Outcome { is_blocked: true, ..outcome },
                    NextStep::Ask { source, offset } => {
                        let Some(log) = sources[source.broker().unwrap().0 as usize] else {
                            selection.on_unavailable("is down".to_owned());
                            continue;
                        };
                        let SourceAnswer { batches, report, .. } =
                            log.read_for_repair((offset, 200), log.end_offset(), &[]).run().expect("memory");
                        match selection.on_answer(&mut work, 0, &report) {
                            AnswerVerdict::Use => RebuildInput::Source {
                                batches,
                                report,
                                trusted_end: report.confirmed_end,
                                matched_end: Offset::NONE,
                            },
                            AnswerVerdict::Skip => continue,
                            AnswerVerdict::Restart => {
                                scope.cancellations = Cancellations::default();
                                continue 'pass;
                            }
                            AnswerVerdict::Fail => panic!("no source comes and goes"),
                        }
                    }
                };
                work.set_input(input);
                match work.run().expect("memory") {
                    RebuildStep::Advanced => {}
                    RebuildStep::SourceLacks(until) => selection.on_lacks(until),
                    RebuildStep::MoreDamage(offsets) => {
                        self.log.widen_damage(offsets);
                        continue 'pass;
                    }
                    RebuildStep::CancelsRecords(cancellations) => {
                        scope.cancellations = cancellations;
                        continue 'pass;
                    }
                    RebuildStep::Blocked(_) => return Outcome { is_blocked: true, ..outcome },
                    RebuildStep::Complete => break,
                    other => panic!("{other:?}"),
                }
            }
            outcome.has_lost |= !work.lost_offsets().is_empty();
            outcome.doubts.extend(work.doubtful_offsets());
            self.log.swap_in_rebuild(&work, now).expect("memory");
            (scope.cancellations, scope.log_end) = (Cancellations::default(), None);
            selection.on_swapped_in();
        }
        outcome
    }

    fn replay(&mut self, now: Now) {
        while let Some(mut replay) = self.log.begin_replay(now) {
            let mut step = ReplayStep::Advanced;
            while step == ReplayStep::Advanced {
                step = replay.run().expect("memory");
                self.log.continue_replay(&mut replay, step).expect("memory");
            }
        }
    }

    /// The keys and values that a consumer reads, by offset.
    fn records(&mut self) -> BTreeMap<Offset, (u8, Option<u8>)> {
        let (mut records, mut offset) = (BTreeMap::new(), self.log.log_start_offset());
        while offset < self.log.end_offset() {
            let bytes = self.log.read(offset, 1 << 20, true, None).expect("readable").bytes().expect("memory");
            assert!(!bytes.is_empty(), "offset {offset} has a batch");
            for batch in Batches::new(&bytes).map(|batch| batch.expect("whole")) {
                batch.verify_crc().expect("intact");
                assert!(batch.header.next_offset() > offset, "the offsets rise");
                offset = batch.header.next_offset();
                for record in batch.records(&mut Scratch::default()).expect("readable").flatten() {
                    records.insert(record.offset, (record.key.expect("keyed")[0], record.value.map(|value| value[0])));
                }
            }
        }
        records
    }
}

fn batch_of(spec: BatchSpec, records: &[(u8, Option<u8>)], now: Now) -> Vec<u8> {
    let mut builder = BatchBuilder::new(spec);
    for (key, value) in records {
        builder.append(now.wall_ms, Some(&[*key]), value.as_ref().map(std::slice::from_ref), &[]);
    }
    builder.build()
}

fn table(records: impl IntoIterator<Item = (u8, Option<u8>)>) -> BTreeMap<u8, u8> {
    let last: BTreeMap<u8, Option<u8>> = records.into_iter().collect();
    last.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

fn remove_segment(disk: &MemDisk, path: &Path) {
    disk.remove_file(path).expect("it exists");
}

#[test]
fn two_logs_that_each_lack_other_records_end_up_complete() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut pair = [Replica::new(false), Replica::new(false)];
        for number in 0..40 {
            let batch = batch_of(BatchSpec::default(), &vec![(number, Some(number)); rng.usize(1..4)], at(0));
            pair.iter_mut().for_each(|replica| replica.append(&batch));
        }
        let expected = pair[0].records();
        let mut files = pair[0].sealed_files();
        rng.shuffle(&mut files);
        for (replica, files) in pair.iter_mut().zip(files.chunks(2)) {
            replica.restart(|disk| {
                remove_segment(disk, &files[0]);
                let bytes = disk.read(&files[1]).expect("memory");
                disk.put(&files[1], &bytes[..rng.usize(..bytes.len())]);
            });
            let hole = replica.log.holes().iter().map(|hole| hole.offsets.end - 1).max().expect("the start notices it");
            assert!(matches!(replica.log.read(hole, 100, true, None), Err(OutOfRange::Damaged)), "seed {seed}");
        }
        let [first, second] = &mut pair;
        assert!(!first.rebuild_from(&second.log, at(0)) && !second.rebuild_from(&first.log, at(0)), "seed {seed}");
        for replica in &mut pair {
            replica.restart(|_| {});
            assert_eq!((replica.records(), replica.log.damage()), (expected.clone(), None), "seed {seed}");
        }
    }
}

#[test]
fn a_log_that_was_never_compacted_prefers_a_source_that_was_not_either() {
    let mut all = [false, true, false].map(Replica::new);
    for number in 0..40 {
        let batch = batch_of(BatchSpec::default(), &[(number % 3, Some(number))], at(0));
        all.iter_mut().for_each(|replica| replica.append(&batch));
    }
    let [damaged, misconfigured, intact] = &mut all;
    misconfigured.compact(at(0));
    let middle = damaged.sealed_files().remove(2);
    damaged.restart(|disk| remove_segment(disk, &middle));
    assert!(damaged.swap_in_from(&[Some(&misconfigured.log), None], at(0)).is_blocked);
    damaged.swap_in_from(&[Some(&misconfigured.log), Some(&intact.log)], at(0));
    assert_eq!(damaged.records(), intact.records());
}

/// The disk has rejected a patch, which is still in the page cache. The source has the same flip only in its cache.
#[test]
fn a_rebuild_believes_the_disks_and_not_their_cached_pages() {
    let [mut damaged, mut source] = [Replica::new(false), Replica::new(false)];
    for number in 0..20 {
        let batch = batch_of(BatchSpec::default(), &[(number, Some(number))], at(0));
        damaged.append(&batch);
        source.append(&batch);
    }
    let file = damaged.sealed_files().remove(0);
    damaged.disk.flip_bits(&file, 62, 1);
    damaged.disk.flip_cached_bits(&file, 62, 1);
    source.disk.flip_cached_bits(&file, 62, 1);
    damaged.log.widen_damage(Offset(0)..Offset(1));
    assert!(!damaged.rebuild_from(&source.log, at(0)));
    let segments = |replica: &Replica| replica.disk.files_with(Path::new(DIR), ".log");
    assert!(segments(&damaged) == segments(&source));
}

#[test]
fn foreign_bytes_make_size_retention_delete_no_records() {
    let mut replica = Replica::new(false);
    for number in 0..40 {
        replica.append(&batch_of(BatchSpec::default(), &[(number, Some(number))], at(0)));
    }
    let retention_bytes = replica.log.size_bytes() as i64;
    replica.log.update_config(LogConfig { retention_bytes, retention_ms: -1, ..replica.log.config().clone() });
    let files = replica.sealed_files();
    replica.restart(|disk| {
        let overlapping: Vec<_> = files[2..].iter().map(|file| disk.read(file).expect("memory")).collect();
        disk.put(&files[2], &overlapping.concat());
    });
    assert!(!replica.log.apply_retention(Offset(40), at(0)).expect("memory"));
}

/// The two cleaners run at other times, so each log has tombstones that the other has dropped.
#[test]
fn a_compacted_log_gets_neither_deleted_keys_nor_old_values_back() {
    for seed in 0..400 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut pair, mut history, mut now) = ([Replica::new(true), Replica::new(true)], Vec::new(), at(0));
        let stops_cleaning_at = [rng.u8(..60), rng.u8(..60)];
        for number in 0..60 {
            let records: Vec<_> = (0..rng.usize(1..4)).map(|_| (rng.u8(..25), rng.bool().then_some(number))).collect();
            now = at(i64::from(number) * RETENTION_MS / 2);
            for (replica, stop) in pair.iter_mut().zip(stops_cleaning_at) {
                replica.append(&batch_of(BatchSpec::default(), &records, now));
                if number < stop && rng.u8(..4) == 0 {
                    replica.compact(now);
                }
            }
            history.extend(records);
        }
        let [damaged, source] = &mut pair;
        let mut files = damaged.sealed_files();
        rng.shuffle(&mut files);
        damaged.restart(|disk| {
            remove_segment(disk, &files[0]);
            // Nothing has noticed this flip when the rebuild begins.
            files.get(1).into_iter().for_each(|file| disk.flip_bits(file, 62, 1));
        });
        damaged.rebuild_from(&source.log, now);
        assert_eq!(table(damaged.records().into_values()), table(history.clone()), "seed {seed}");
        assert_eq!(damaged.log.log_start_offset(), Offset(0), "seed {seed}");
        damaged.compact(at(now.mono_ms + 2 * RETENTION_MS));
        assert_eq!(table(damaged.records().into_values()), table(history), "seed {seed}, after a further pass");
    }
}

/// The follower has not compacted, and fetches its lost end from a leader that has.
#[test]
fn a_log_that_has_lost_its_end_drops_the_keys_whose_tombstones_have_expired() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let ([mut follower, mut leader], mut history) = ([Replica::new(true), Replica::new(true)], Vec::new());
        let kept = rng.u8(1..60);
        for number in 0..60 {
            let records: Vec<_> = (0..rng.usize(1..4)).map(|_| (rng.u8(..25), rng.bool().then_some(number))).collect();
            let now = at(i64::from(number) * RETENTION_MS / 2);
            let batch = batch_of(BatchSpec::default(), &records, now);
            leader.append(&batch);
            leader.compact(now);
            if number < kept {
                follower.append(&batch);
            }
            history.extend(records);
        }
        follower.log.check_for_lost_end(true);
        follower.follow(&mut leader);
        follower.log.on_caught_up(at(30 * RETENTION_MS));
        follower.rebuild_from(&leader.log, at(30 * RETENTION_MS));
        assert_eq!(table(follower.records().into_values()), table(history), "seed {seed}");
    }
}

#[test]
fn a_lost_end_starts_no_rebuild_while_its_tombstones_cannot_have_expired() {
    for (age_ms, needs_rebuild) in [(RETENTION_MS - 1, false), (RETENTION_MS, true)] {
        let [mut follower, mut leader] = [Replica::new(true), Replica::new(true)];
        (0..30).for_each(|value| leader.append(&batch_of(BatchSpec::default(), &[(0, Some(value))], at(0))));
        follower.append(&batch_of(BatchSpec::default(), &[(0, Some(0))], at(0)));
        leader.compact(at(0));
        follower.log.check_for_lost_end(true);
        follower.follow(&mut leader);
        assert_eq!(follower.log.on_caught_up(at(age_ms)), needs_rebuild);
        assert_eq!(follower.log.damage().is_some(), needs_rebuild);
    }
}

/// One log has dropped the transaction and its marker. Whatever either log took from the other would join the next transaction.
#[test]
fn an_aborted_batch_goes_with_its_lost_marker() {
    for is_emptied in [false, true] {
        let mut pair = [Replica::new(true), Replica::new(true)];
        let spec = BatchSpec {
            producer_id: 7,
            producer_epoch: 0,
            base_sequence: 0,
            transactional: true,
            ..Default::default()
        };
        for number in 0..40 {
            let batch = match number {
                1 => batch_of(spec, &[(0, None)], at(0)),
                10 => end_txn_marker(7, 0, ControlRecordType::Abort, 0, at(0).wall_ms),
                30 => batch_of(BatchSpec { base_sequence: 1, ..spec }, &[(30, Some(0))], at(0)),
                31 => end_txn_marker(7, 0, ControlRecordType::Commit, 0, at(0).wall_ms),
                _ => batch_of(BatchSpec::default(), &[(number, Some(0))], at(0)),
            };
            pair.iter_mut().for_each(|replica| replica.append(&batch));
            if is_emptied && number == 19 {
                // The cleaner keeps the producer's last batch, without its record.
                pair[0].log.on_high_watermark(Offset(20));
                pair[0].compact(at(0));
            }
        }
        let [damaged, source] = &mut pair;
        source.log.on_high_watermark(Offset(40));
        for pass in 0..3 {
            source.log.set_cleaned_upto(None);
            source.compact(at(pass * 2 * RETENTION_MS));
        }
        let lost = damaged.log.segment_path(damaged.log.base_of_segment(Offset(10)));
        damaged.restart(|disk| remove_segment(disk, &lost));
        let (expected, last) = (source.records(), source.sealed_files().pop().expect("it has rolled"));
        source.restart(|disk| remove_segment(disk, &last));
        source.rebuild_from(&damaged.log, at(0));
        damaged.rebuild_from(&source.log, at(0));
        assert_eq!([damaged.records(), source.records()], [expected.clone(), expected]);
        assert!(damaged.batches().iter().all(|(header, _)| header.base_offset != Offset(1)), "emptied: {is_emptied}");
    }
}

#[test]
fn a_limited_answer_ends_at_its_limit_and_at_the_next_hole() {
    let mut pair = [Replica::new(true), Replica::new(true)];
    for key in 0..30 {
        pair.iter_mut().for_each(|replica| replica.append(&batch_of(BatchSpec::default(), &[(key, Some(0))], at(0))));
    }
    let [damaged, source] = &mut pair;
    let (hole_start, lost) =
        (damaged.log.base_of_segment(Offset(15)), damaged.log.segment_path(damaged.log.base_of_segment(Offset(15))));
    let first = damaged.log.segment_path(Offset(0));
    damaged.restart(|disk| remove_segment(disk, &lost));
    // Nothing has noticed this flip in the fifth batch.
    damaged.disk.flip_bits(&first, 5 * batch_of(BatchSpec::default(), &[(0, Some(0))], at(0)).len() - 1, 1);
    let mut work =
        damaged.log.begin_rebuild(&mut RebuildScope::default(), &[], at(0)).expect("memory").expect("damaged");
    for (limit, expected) in [(3, Offset(3)), (25, Offset(4)), (25, hole_start)] {
        let answer = source.log.read_for_repair((Offset(0), 1 << 20), Offset(30), &[]).run().expect("memory");
        work.limit_answer(Offset(limit));
        work.set_input(RebuildInput::Source {
            batches: answer.batches,
            report: answer.report,
            trusted_end: Offset(30),
            matched_end: Offset::NONE,
        });
        assert_eq!((work.run().expect("memory"), work.wanted_offset()), (RebuildStep::Advanced, Some(expected)));
    }
}

#[test]
fn records_stay_although_the_source_has_lost_them_unnoticed() {
    let mut pair = [Replica::new(true), Replica::new(true)];
    for key in 0..30 {
        pair.iter_mut().for_each(|replica| replica.append(&batch_of(BatchSpec::default(), &[(key, Some(0))], at(0))));
    }
    let [damaged, source] = &mut pair;
    let (expected, files) = (damaged.records(), damaged.sealed_files());
    source.restart(|disk| {
        ["log", "index", "timeindex"].iter().for_each(|s| remove_segment(disk, &files[1].with_extension(s)))
    });
    damaged.restart(|disk| remove_segment(disk, &files[2]));
    assert!(source.log.damage().is_none() && !damaged.rebuild_from(&source.log, at(10 * RETENTION_MS)));
    assert_eq!(damaged.records(), expected);
    assert_eq!(quarantine::list(&damaged.disk, Path::new("/logs")).expect("memory"), []);
}

#[test]
fn a_verification_keeps_the_leader_epochs_that_begin_in_a_hole() {
    let mut replica = Replica::new(false);
    for number in 0..30 {
        let (batch, epoch) =
            (batch_of(BatchSpec::default(), &[(0, Some(0))], at(0)), [8, 10].partition_point(|at| *at <= number));
        replica
            .log
            .append_as_leader(&batch, LeaderEpoch(epoch as i32), AppendOrigin::Internal, at(0))
            .expect("accepted");
    }
    let (expected, lost) = (replica.log.epochs().entries().to_vec(), replica.log.base_of_segment(Offset(8)));
    assert_eq!((expected.len(), replica.log.base_of_segment(Offset(10))), (3, lost));
    replica.log.close().expect("memory");
    remove_segment(&replica.disk, &replica.log.segment_path(lost));
    let log = Log::create(Arc::new(replica.disk), Path::new(DIR), None, LogConfig::default(), at(0)).expect("opens");
    assert_eq!(log.epochs().entries(), expected);
}

#[test]
fn a_marker_whose_offset_was_raised_blocks_no_reader_after_the_rebuild() {
    let mut pair = [Replica::new(false), Replica::new(false)];
    let spec =
        BatchSpec { producer_id: 7, producer_epoch: 0, base_sequence: 0, transactional: true, ..Default::default() };
    let first = batch_of(spec, &[(0, Some(0))], at(0));
    let last = batch_of(BatchSpec::default(), &[(0, Some(0))], at(0));
    for batch in [&first, &end_txn_marker(7, 0, ControlRecordType::Commit, 0, at(0).wall_ms), &last] {
        pair.iter_mut().for_each(|replica| replica.append(batch));
    }
    let [damaged, source] = &mut pair;
    // Without a snapshot, the start replays the marker.
    damaged.restart(|disk| {
        disk.flip_bits(&Path::new(DIR).join("00000000000000000000.log"), first.len() + 2, 1);
        let snapshots = disk.paths().into_iter().filter(|path| path.extension().is_some_and(|e| e == "snapshot"));
        snapshots.for_each(|path| disk.remove_file(&path).expect("memory"));
        disk.put(Path::new(DIR).join("zwirn-damage"), b"");
    });
    damaged.rebuild_from(&source.log, at(0));
    damaged.log.on_high_watermark(Offset(3));
    assert_eq!(damaged.log.last_stable_offset(Offset(3)), Offset(3));
}

#[test]
fn a_transaction_whose_marker_was_in_the_hole_is_closed_and_indexed_after_the_rebuild() {
    let mut pair = [Replica::new(false), Replica::new(false)];
    let spec =
        BatchSpec { producer_id: 7, producer_epoch: 0, base_sequence: 0, transactional: true, ..Default::default() };
    for number in 0..30 {
        let batch = match number {
            2 => batch_of(spec, &[(0, Some(0))], at(0)),
            10 => end_txn_marker(7, 0, ControlRecordType::Abort, 0, at(0).wall_ms),
            _ => batch_of(BatchSpec::default(), &[(0, Some(0))], at(0)),
        };
        pair.iter_mut().for_each(|replica| replica.append(&batch));
    }
    let [damaged, source] = &mut pair;
    let lost = damaged.log.segment_path(damaged.log.base_of_segment(Offset(10)));
    let snapshots = damaged.disk.paths().into_iter().filter(|path| path.extension().is_some_and(|e| e == "snapshot"));
    let snapshots: Vec<_> = snapshots.map(|path| (damaged.disk.read(&path).expect("memory"), path)).collect();
    damaged.restart(|disk| {
        let is_lost =
            |path: &PathBuf| path.with_extension("log") == lost || path.extension().is_some_and(|e| e == "snapshot");
        disk.paths().into_iter().filter(is_lost).for_each(|path| remove_segment(disk, &path));
    });
    assert_eq!(damaged.log.last_stable_offset(Offset(30)), Offset(2));
    // A verification leaves the snapshots in place, so they agree with the replay although the log's state is wrong.
    snapshots.iter().for_each(|(bytes, path)| damaged.disk.put(path, bytes));
    damaged.swap_in_from(&[Some(&source.log)], at(0));
    damaged.restart(|_| {});
    assert_eq!(damaged.log.last_stable_offset(Offset(30)), Offset(2));
    damaged.replay(at(0));
    for _ in 0..2 {
        assert_eq!(damaged.log.last_stable_offset(Offset(30)), Offset(30));
        let index = lost.with_extension("txnindex");
        assert_eq!(damaged.disk.read(&index).expect("rebuilt"), source.disk.read(&index).expect("memory"));
        damaged.restart(|_| {});
    }
}

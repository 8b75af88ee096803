//! Tests the view of a `read_committed` consumer when `.txnindex` files or markers are lost.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use protocol::LeaderEpoch;
use protocol::records::{BatchBuilder, BatchSpec, Batches, ControlRecordType, end_txn_marker};
use protocol::time::Now;

use super::*;
use crate::mem::MemDisk;
use crate::quarantine::Reason;
use crate::{
    AppendOrigin, ColdRead, Evidence, LoadedRecords, LogConfig, OpenOptions, OutOfRange, ReadAnswer, RecordQuery,
};

const DIR: &str = "/logs/t-0";
const NOW: Now = Now { mono_ms: 0, wall_ms: 1_700_000_000_000 };

fn open(disk: &MemDisk) -> Log {
    let evidence = Evidence::CleanShutdown;
    let options = OpenOptions {
        topic_id: None,
        evidence,
        recovery_point: Offset(0),
        log_start_offset: Offset::NONE,
        epochs_checksum: None,
        now: NOW,
    };
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    Log::open(Arc::new(disk.clone()), Path::new(DIR), LogConfig::default(), &options).expect("opens")
}

fn append(log: &mut Log, batch: Vec<u8>) -> Offset {
    log.append_as_leader(&batch, LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted").first_offset
}

fn write(log: &mut Log, producer_id: i64, bytes: usize) -> Offset {
    let transactional = producer_id >= 0;
    let mut batch =
        BatchBuilder::new(BatchSpec { producer_id, producer_epoch: 0, transactional, ..BatchSpec::default() });
    batch.append(NOW.wall_ms, None, Some(&vec![7; bytes]), &[]);
    append(log, batch.build())
}

fn end(log: &mut Log, producer_id: i64, commits: bool) -> Offset {
    let kind = if commits { ControlRecordType::Commit } else { ControlRecordType::Abort };
    append(log, end_txn_marker(producer_id, 0, kind, 0, NOW.wall_ms))
}

fn roll(log: &mut Log) {
    log.roll(log.end_offset(), NOW).expect("memory");
}

fn cold_read(log: &mut Log, offset: Offset, bytes_max: u32) -> Result<LoadedRecords, OutOfRange> {
    let query = RecordQuery { offset, upto: Offset::MAX, bytes_max, with_aborted: true, with_bytes: true };
    let mut reads = [log.cold_read(query).expect("in range")];
    ColdRead::run_all(&mut reads);
    let [read] = reads;
    log.finish_read(read)
        .map(|answer| if let ReadAnswer::Records(records) = answer { records } else { panic!("{offset}") })
}

/// Reads as a consumer does. Returns the offsets of the records that it sees, and the offset at which it ends or fails.
fn consume(log: &mut Log, mut offset: Offset, bytes_max: u32) -> (Vec<Offset>, Offset) {
    let mut seen = Vec::new();
    while offset < log.end_offset() {
        let (plan, mut aborted) = if log.knows_position(offset) && log.knows_aborts(offset) {
            let plan = log.read(offset, bytes_max, true, None).expect("in memory");
            let end = log.end_of_plan(&plan);
            (plan, log.aborted_transactions(offset, end).expect("in memory"))
        } else {
            let Ok(records) = cold_read(log, offset, bytes_max) else { break };
            (records.plan, records.aborted)
        };
        let mut hidden = BTreeSet::new();
        for batch in Batches::new(&plan.bytes().expect("memory")).flatten() {
            let header = batch.header;
            let begun = aborted.extract_if(.., |txn| txn.first_offset <= header.last_offset());
            hidden.extend(begun.map(|txn| txn.producer_id));
            match Marker::parse(&header, batch.bytes) {
                Some(marker) => _ = marker.is_abort && hidden.remove(&header.producer_id),
                None if header.is_transactional() && hidden.contains(&header.producer_id) => {}
                None => seen.push(header.base_offset),
            }
            offset = header.next_offset();
        }
    }
    (seen, offset)
}

/// Writes overlapping transactions of four producers into several segments, and returns the committed offsets.
fn fill(log: &mut Log, seed: u64) -> Vec<Offset> {
    let (mut rng, mut open, mut committed) = (fastrand::Rng::with_seed(seed), vec![Vec::new(); 4], Vec::new());
    for step in 0..124 {
        let id = if step < 120 { rng.usize(0..4) } else { step - 120 };
        if step >= 120 || rng.u32(0..4) == 0 {
            let commits = rng.bool();
            end(log, id as i64, commits);
            committed.extend(std::mem::take(&mut open[id]).into_iter().filter(|_| commits));
        } else if rng.u32(0..5) == 0 {
            committed.push(write(log, -1, 10));
        } else {
            open[id].push(write(log, id as i64, rng.usize(0..200)));
        }
        if step % 32 == 31 {
            roll(log);
        }
    }
    committed.sort_unstable();
    committed
}

fn index_paths(log: &Log) -> Vec<PathBuf> {
    log.segments.values().map(|segment| segment.path().with_extension("txnindex")).collect()
}

#[test]
fn a_lost_short_foreign_or_wrong_index_changes_nothing_that_a_consumer_sees() {
    for (seed, fault, restarts) in (0..40).map(|n| (n, n % 4, n % 8 < 4)) {
        let (disk, foreign) = (MemDisk::new(), MemDisk::new());
        fill(&mut open(&foreign), seed + 100);
        let mut log = open(&disk);
        let committed = fill(&mut log, seed);
        log.close().expect("memory");
        for path in index_paths(&log) {
            let mut bytes = disk.read(&path).unwrap_or_default();
            match fault {
                0 => _ = disk.remove_file(&path),
                1 => disk.put(path, &bytes[..bytes.len() / 2]),
                2 => disk.put(&path, &foreign.read(&path).unwrap_or_default()),
                _ => {
                    bytes.chunks_exact_mut(34).for_each(|entry| entry[9 + 8 * (seed as usize % 3)] ^= 2);
                    disk.put(path, &bytes);
                }
            }
        }
        let mut log = if restarts { open(&disk) } else { log };
        for (from, bytes_max) in [(0, 1), (0, 700), (50, 1 << 20), (110, 1 << 20)] {
            let expected = Vec::from_iter(committed.iter().copied().filter(|offset| *offset >= Offset(from)));
            assert_eq!(
                consume(&mut log, Offset(from), bytes_max).0,
                expected,
                "seed {seed}, from {from}, {bytes_max} bytes"
            );
        }
    }
}

#[test]
fn a_read_lists_exactly_the_entries_of_an_intact_index_up_to_its_last_batch() {
    for seed in 0..4 {
        let mut log = open(&MemDisk::new());
        fill(&mut log, seed);
        for (offset, bytes_max) in Offset(0).until(log.end_offset()).flat_map(|offset| [(offset, 1), (offset, 1_000)]) {
            let records = cold_read(&mut log, offset, bytes_max).expect("intact");
            let bytes = records.plan.bytes().expect("memory");
            let end = Batches::new(&bytes).flatten().last().expect("a batch").header.next_offset();
            let listed = log.aborted_transactions(offset, end).expect("memory");
            assert_eq!(records.aborted, listed, "seed {seed}: {offset}");
        }
    }
}

#[test]
fn after_a_restart_only_batches_before_a_transactional_one_need_a_worker() {
    let disk = MemDisk::new();
    let mut log = open(&disk);
    write(&mut log, -1, 10);
    log.close().expect("memory");
    let mut log = open(&disk);
    assert!(log.knows_aborts(Offset(0)));
    write(&mut log, 1, 10);
    end(&mut log, 1, false);
    write(&mut log, -1, 10);
    log.close().expect("memory");
    let log = open(&disk);
    assert_eq!([1, 3].map(|offset| log.knows_aborts(Offset(offset))), [false, true]);
}

/// A plain record, a transaction's record, its marker alone in a segment, and the producer's next transaction.
fn with_lone_marker(commits: bool, next_commits: bool) -> (MemDisk, Log) {
    let disk = MemDisk::new();
    let mut log = open(&disk);
    write(&mut log, -1, 10);
    write(&mut log, 1, 10);
    roll(&mut log);
    end(&mut log, 1, commits);
    roll(&mut log);
    write(&mut log, 1, 10);
    end(&mut log, 1, next_commits);
    roll(&mut log);
    (disk, log)
}

#[test]
fn a_reader_waits_for_a_lost_marker_until_nobody_can_repair_it() {
    for (commits, next_commits, is_missing) in (0..8).map(|n| (n & 1 > 0, n & 2 > 0, n & 4 > 0)) {
        let (disk, mut log) = with_lone_marker(commits, next_commits);
        let case = format!("commits: {commits}, the next commits: {next_commits}, is missing: {is_missing}");
        let path = log.segment_path(Offset(2));
        if is_missing {
            disk.remove_file(&path).expect("it exists");
            assert!(log.forget_missing_segments());
        } else {
            // This bit is the marker's type.
            disk.flip_bits(&path, 69, 1);
            assert_eq!(
                consume(&mut log, Offset(0), 1 << 20),
                (vec![Offset(0)], Offset(if commits { 1 } else { 2 })),
                "{case}"
            );
            assert!(log.has_suspects(), "{case}");
        }
        let _ = disk.remove_file(&path.with_extension("txnindex"));
        assert_eq!(consume(&mut log, Offset(0), 1 << 20), (vec![Offset(0)], Offset(1)), "{case}");
        assert!(matches!(cold_read(&mut log, Offset(1), 1), Err(OutOfRange::Damaged)), "{case}");
        log.declare_unrepairable(Offset(2)..Offset(3));
        assert!(
            consume(&mut log, Offset(0), 1 << 20).0.starts_with(&[Offset(0), Offset(1)]),
            "no entry aborts it; {case}"
        );
        disk.remove_file(&log.segment_path(Offset(3)).with_extension("txnindex")).ok();
        assert_eq!(
            consume(&mut log, Offset(0), 1 << 20).0.contains(&Offset(1)),
            next_commits,
            "the next marker decides; {case}"
        );
    }
}

#[test]
fn long_overlapping_transactions_cost_one_scan_until_the_log_is_rewritten() {
    let mut log = open(&MemDisk::new());
    let mut committed = Vec::new();
    for step in 0..400 {
        // Each transaction spans 100 steps.
        if step < 300 {
            committed.extend(Some(write(&mut log, step, 1_000)).filter(|_| step % 2 == 0));
        }
        if step >= 100 {
            end(&mut log, step - 100, step % 2 == 0);
        }
    }
    roll(&mut log);
    assert_eq!(consume(&mut log, Offset(0), 1).0, committed);
    let cache = log.cold_aborts.cache.get().expect("a read has used it").clone();
    assert!(cache.lock().expect("not poisoned").scanned_bytes <= log.size_bytes());
    // Offset 101 has committed the first transaction, and now aborts it.
    log.truncate_to(Offset(101), Reason::Diverged, NOW).expect("memory");
    end(&mut log, 0, false);
    assert_eq!(cold_read(&mut log, Offset(0), 1).expect("intact").aborted.len(), 1);
}

#[test]
fn readers_wait_at_a_repaired_transaction_that_the_producer_state_does_not_know() {
    let mut log = open(&MemDisk::new());
    let (plain, first) = (write(&mut log, -1, 10), write(&mut log, 1, 10));
    log.producers.clear(log.end_offset());
    log.note_stale_producers(Offset(0)..log.end_offset());
    assert_eq!(consume(&mut log, Offset(0), 1 << 20), (vec![plain], first));
    let marker = end(&mut log, 1, false);
    assert_eq!(consume(&mut log, Offset(0), 1 << 20), (vec![plain], marker + 1));
}

#[test]
fn readers_pass_a_repaired_transaction_that_has_ended_although_its_marker_is_damaged() {
    let disk = MemDisk::new();
    let mut log = open(&disk);
    let (first, _) = (write(&mut log, 1, 10), write(&mut log, 1, 10));
    let marker_at = log.size_bytes() as usize;
    let marker = end(&mut log, 1, true);
    disk.flip_bits(&log.segment_path(Offset(0)), marker_at + 70, 1);
    log.begin_scrub(Offset(0), marker + 1);
    for check in log.plan_scrub(marker + 1, &mut (1 << 20), NOW) {
        assert_eq!(log.on_checked(check.run()).expect("memory").len(), 1);
    }
    log.declare_unrepairable(marker..marker + 1);
    log.note_stale_producers(first..first + 1);
    assert!(cold_read(&mut log, first, 1).is_ok_and(|read| read.plan.len > 0));
}

#[test]
fn many_aborts_take_bounded_memory_and_a_small_read_lists_only_its_own() {
    let mut log = open(&MemDisk::new());
    let mut committed = Vec::new();
    // This transaction overlaps all others, and its entry is the last one of a long index.
    write(&mut log, 2, 1);
    for number in 0..ACTIVE_ABORTS_MAX + 500 {
        let (offset, commits) = (write(&mut log, 1, 1), number % 100 == 99);
        end(&mut log, 1, commits);
        committed.extend(commits.then_some(offset));
    }
    let last = end(&mut log, 2, false);
    assert!(log.active_aborts.list.len() < ACTIVE_ABORTS_MAX && !log.knows_aborts(Offset(0)));
    assert_eq!(cold_read(&mut log, Offset(1), 1).expect("intact").aborted.len(), 2);
    let plan = log.read(last - 1_000, 1, true, None).expect("in memory");
    assert_eq!(log.aborted_transactions(last - 1_000, log.end_of_plan(&plan)).expect("in memory").len(), 2);
    assert_eq!(consume(&mut log, Offset(0), 50_000).0, committed);
}

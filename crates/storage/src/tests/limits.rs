//! Tests that producers and readers cannot make a log hold or write much more than its records.

use protocol::PartitionKey;
use protocol::wire::Uuid;

use super::*;
use crate::{ColdRead, DirectoryWrites, ReadAnswer, RecordQuery};

const WEEK_MS: i64 = 7 * 24 * 3_600_000;

fn add_producers(log: &mut Log, count: i64) {
    (0..count).for_each(|id| {
        _ = log.append_as_leader(&batch(id, 0, 1, 0), LeaderEpoch(0), CLIENT, NOW).expect("a new producer")
    });
}

/// Appends one batch for each of these weeks from now, and each rolls the segment.
fn append_weekly(log: &mut Log, weeks: std::ops::Range<i64>) {
    for week in weeks {
        let spec = BatchSpec { producer_id: 0, producer_epoch: 0, base_sequence: week as i32, ..BatchSpec::default() };
        let mut builder = BatchBuilder::new(spec);
        builder.append(NOW.wall_ms + week * (WEEK_MS + 1), None, None, &[]);
        log.append_as_leader(&builder.build(), LeaderEpoch(0), CLIENT, NOW).expect("the next sequence");
    }
}

fn snapshots(disk: &MemDisk) -> Vec<Vec<u8>> {
    disk.files_with(Path::new(DIR), ".snapshot")
}

#[test]
fn rolls_by_timestamp_write_no_more_snapshots_than_records() {
    let disk = MemDisk::new();
    let mut log = create(&disk, LogConfig::default());
    add_producers(&mut log, 1_000);
    append_weekly(&mut log, 1..51);
    assert_eq!((log.segment_count(), snapshots(&disk).len()), (51, 1));
    assert_eq!(snapshots(&disk)[0].len() as u64, log.producers.snapshot_len());
    let restarted = open(&disk.copy(), &LogConfig::default(), Evidence::Unknown);
    assert!(restarted.producers.agrees_with(&log.producers, i64::MIN));
    for week in 51..55 {
        log.poll(NOW).expect("memory");
        assert_eq!(snapshots(&disk).len(), 2, "each substitute replaces the previous one");
        append_weekly(&mut log, week..week + 1);
    }
}

#[test]
fn producers_outlive_their_segments_although_the_rolls_have_skipped_their_snapshots() {
    let disk = MemDisk::new();
    let mut log = create(&disk, LogConfig::default());
    add_producers(&mut log, 1_000);
    append_weekly(&mut log, 1..5);
    log.set_log_start(log.end_offset() - 1, NOW).and_then(|()| log.poll(NOW)).expect("memory");
    assert_eq!(open(&disk.copy(), &LogConfig::default(), Evidence::SameBoot).producers.entries().count(), 1_000);
}

#[test]
fn a_queued_snapshot_counts_towards_the_queue() {
    let disk = MemDisk::new();
    let mut log = create(&disk, LogConfig::default());
    add_producers(&mut log, 100);
    let directory = DirectoryWrites::new(&Backlog::new(Arc::new(disk), &[]), Path::new("/logs"), 0);
    log.defer_writes(&directory, PartitionKey::new(Uuid::ZERO, 0));
    log.roll(log.end_offset(), NOW).expect("memory");
    assert_eq!(directory.queued_bytes(), log.producers.copy_bytes() as u64);
    directory.take_work(false).run();
    assert_eq!(directory.queued_bytes(), 0);
}

#[test]
fn a_tiny_segment_among_many_takes_its_snapshot_along() {
    let disk = MemDisk::new();
    let mut log = create(&disk, LogConfig::default());
    append_weekly(&mut log, 0..300);
    for start in [2, 3, 4, 200] {
        log.set_log_start(Offset(start), NOW).expect("memory");
        assert_eq!(snapshots(&disk).len() as i64, 300 - start);
    }
}

#[test]
fn queued_rolls_congest_their_log() {
    let disk = MemDisk::new();
    let mut log = create(&disk, LogConfig::default());
    let directory = DirectoryWrites::new(&Backlog::new(Arc::new(disk), &[]), Path::new("/logs"), 0);
    log.defer_writes(&directory, PartitionKey::new(Uuid::ZERO, 0));
    append_weekly(&mut log, 0..21);
    assert!(log.is_congested(1) && !log.is_congested(2));
    directory.take_work(false).run();
    log.on_written().expect("memory");
    assert_eq!((log.is_congested(1), directory.created_segments()), (false, 20));
}

#[test]
fn an_interim_snapshot_is_held_encoded_and_only_while_producers_may_retry() {
    let disk = MemDisk::new();
    let mut log = create(&disk, LogConfig::default());
    add_producers(&mut log, 100);
    log.append_as_leader(&batch(-1, -1, 1, 16 << 20), LeaderEpoch(0), CLIENT, NOW).expect("memory");
    log.poll(NOW).expect("memory");
    assert!((1..log.producers.snapshot_len()).contains(&(log.held_snapshot_bytes() as u64)));
    assert_eq!(snapshots(&disk).len(), 0);
    log.poll(Now { mono_ms: 600_000, ..NOW }).expect("memory");
    assert_eq!((log.held_snapshot_bytes(), snapshots(&disk).len()), (0, 1));
}

/// Returns a log whose first segment is sealed, and has an index entry for each of its 100 batches but the first.
fn log_with_sealed_indexes(disk: &MemDisk) -> Log {
    let mut log = create(disk, LogConfig { index_interval_bytes: 0, ..LogConfig::default() });
    for offset in 0..100 {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(NOW.wall_ms + offset, None, None, &[]);
        log.append_as_leader(&builder.build(), LeaderEpoch(0), CLIENT, NOW).expect("memory");
    }
    log.roll(Offset(100), NOW).expect("memory");
    log
}

fn run_read(log: &Log, offset: i64) -> ColdRead {
    let query =
        RecordQuery { offset: Offset(offset), upto: Offset::MAX, bytes_max: 1, with_aborted: false, with_bytes: true };
    let mut reads = [log.cold_read(query).expect("in range")];
    ColdRead::run_all(&mut reads);
    let [read] = reads;
    read
}

fn index_bytes_after_poll(log: &mut Log) -> usize {
    log.poll(NOW).expect("memory");
    log.sealed_index_bytes()
}

#[test]
fn a_sealed_segment_keeps_its_indexes_only_while_it_is_read() {
    let disk = MemDisk::new();
    let mut log = log_with_sealed_indexes(&disk);
    assert!(index_bytes_after_poll(&mut log) > 0);
    assert_eq!(index_bytes_after_poll(&mut log), 0);
    let (deleted, blocking) = disk.serve(|| log.apply_retention(Offset(100), NOW).expect("memory"));
    assert_eq!((deleted, blocking), (false, Vec::new()), "retention reads no index");
    for is_kept in [false, true, true, true] {
        let mut read = run_read(&log, 50);
        if !is_kept {
            read.drop_indexes();
        }
        assert!(
            matches!(log.finish_read(read), Ok(ReadAnswer::Records(records)) if records.plan.base_offset == Offset(50))
        );
        assert_eq!(index_bytes_after_poll(&mut log) > 0, is_kept);
    }
    assert_eq!(log.search_now(Some(NOW.wall_ms + 70)).expect("intact").map(|found| found.offset), Some(Offset(70)));
}

#[test]
fn a_slow_read_does_not_replace_an_unloaded_index_with_its_excerpt() {
    let mut log = log_with_sealed_indexes(&MemDisk::new());
    let read = run_read(&log, 50);
    (0..2).for_each(|_| log.poll(NOW).expect("memory"));
    log.finish_read(read).expect("intact");
    assert!(!log.segments[&Offset(0)].index.is_loaded() && !log.segments[&Offset(0)].time_index.is_loaded());
}

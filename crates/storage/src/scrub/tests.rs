//! Flips every bit of a small log, and checks what the scrub finds and what a patch changes.

use std::path::Path;

use protocol::LeaderEpoch;
use protocol::records::{BatchBuilder, BatchSpec, Batches};

use super::*;
use crate::mem::MemDisk;
use crate::{AppendOrigin, CleanLimits, CleanStep, Disk, Evidence, LogConfig, OpenOptions, quarantine};

const DIR: &str = "/logs/t-0";
const NOW: Now = Now { mono_ms: 0, wall_ms: 1_700_000_000_000 };

fn open(disk: &MemDisk, compact: bool) -> Log {
    let config = LogConfig { segment_bytes: 300, compact, min_cleanable_ratio: 0.0, ..LogConfig::default() };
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
    Log::open(Arc::new(disk.clone()), Path::new(DIR), config, &options).expect("opens")
}

/// Nine batches of two records, three to a segment, in three leader epochs. Compaction removes every third batch.
fn filled(compact: bool) -> (MemDisk, Log) {
    let disk = MemDisk::new();
    let mut log = open(&disk, compact);
    for number in 0..9u8 {
        let mut batch = BatchBuilder::new(BatchSpec::default());
        for key in if number % 3 == 1 { [0, 1] } else { [10 + number, 20 + number] } {
            batch.append(NOW.wall_ms, Some(&[key]), Some(&[number; 6]), &[]);
        }
        log.append_as_leader(&mut batch.build(), LeaderEpoch(i32::from(number / 4)), AppendOrigin::Internal, NOW)
            .expect("accepted");
    }
    log.flush_now().expect("memory");
    (disk, log)
}

fn compact(log: &mut Log) {
    let range = log.cleanable(log.end_offset(), NOW).expect("memory").expect("dirty");
    let mut work = log.begin_cleaning(&range, CleanLimits { map_bytes: 1 << 20, load_factor: 0.9, io_bytes: 300 }, NOW);
    while let CleanStep::Rewritten(group) = work.run(&mut |_| {}).expect("memory") {
        assert!(log.swap_in(&mut work, &group, NOW).expect("memory"));
    }
}

/// Runs a pass in steps of this many bytes, and returns its findings.
fn scrub(log: &mut Log, step_bytes: u64) -> Vec<DamagedRange> {
    let (end, mut found) = (log.end_offset(), Vec::new());
    log.begin_scrub(Offset(0), end);
    while log.scrub_position().is_some() {
        for check in log.plan_scrub(end, &mut step_bytes.clone(), NOW) {
            found.extend(log.on_checked(check.run()).expect("memory"));
        }
    }
    found
}

fn patch(log: &Log, range: &DamagedRange, source: &mut Log) -> Patch {
    let mut copy = RangeCopy::new(range, Offset(0));
    loop {
        let records = source.read(copy.fetch_offset(), 100, true, None).expect("intact").bytes().expect("memory");
        match copy.extend(range, &records) {
            CopyProgress::Partial => {}
            CopyProgress::Complete => return log.plan_patch(range, copy, NOW),
            other => panic!("{other:?}"),
        }
    }
}

fn segments(disk: &MemDisk) -> Vec<Vec<u8>> {
    disk.files_with(Path::new(DIR), ".log")
}

#[test]
fn every_flipped_bit_is_found_and_only_its_batch_is_withheld_and_replaced() {
    let ((disk, mut log), (_, mut source)) = (filled(false), filled(false));
    let (intact, bases) = (segments(&disk), log.segments.keys().copied().collect::<Vec<_>>());
    assert_eq!(bases, [0, 6, 12].map(Offset));
    let size = intact[0].len() / 3;
    for (segment, at, bit) in (0..3).flat_map(|s| (0..3 * size * 8).map(move |bit| (s, bit / 8, bit % 8))) {
        let (path, place) = (log.segment_path(bases[segment]), format!("bit {bit} at {at} of segment {segment}"));
        disk.flip_bits(&path, at, 1 << bit);
        let damaged = segments(&disk)[segment][at / size * size..][..size].to_vec();
        let found = scrub(&mut log, if bit % 2 == 0 { 1 } else { 1 << 20 });
        let ([range], offset) = (&found[..], bases[segment] + (at / size * 2) as i64) else {
            panic!("{place}: {found:?}")
        };
        assert_eq!((range.from.offset, range.to.offset), (offset, offset + 2), "{place}");
        assert!(matches!(log.read(offset + 1, 1 << 20, true, None), Err(OutOfRange::Damaged)), "{place}");
        if range.from.at > 0 {
            let before = log.read(range.segment, 1 << 20, true, None).expect("intact");
            assert_eq!(u64::from(before.len), range.from.at, "{place}");
        }
        let PatchResult::Repaired(entry, _) = patch(&log, range, &mut source).run() else { panic!("{place}") };
        log.forget_range(range.id());
        assert_eq!((segments(&disk), disk.read(&entry.path()).ok()), (intact.clone(), Some(damaged)), "{place}");
        disk.remove_file(&entry.path()).expect("it exists");
    }
}

#[test]
fn a_patch_corrects_a_time_index_that_was_built_without_its_batch() {
    let filled = || {
        let disk = MemDisk::new();
        let mut log = open(&disk, false);
        log.update_config(LogConfig { segment_bytes: 40_000, ..LogConfig::default() });
        for ms in [1, 9, 3, 4, 5, 6, 7, 8, 0] {
            let mut batch = BatchBuilder::new(BatchSpec::default());
            batch.append(NOW.wall_ms + ms, None, Some(&[0; 5_000]), &[]);
            log.append_as_leader(&batch.build(), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted");
        }
        (disk, log)
    };
    for is_loaded in [false, true] {
        let ((disk, mut log), (_, mut source)) = (filled(), filled());
        disk.flip_bits(&log.segment_path(Offset(0)), 7_000, 1);
        log.segments.get_mut(&Offset(0)).expect("the first").rebuild_indexes().expect("memory");
        if !is_loaded {
            log.close().expect("memory");
            log = open(&disk, false);
        }
        let range = scrub(&mut log, 1 << 20).pop().expect("a finding");
        let patch = patch(&log, &range, &mut source);
        let copy = patch.copy.clone();
        let PatchResult::Repaired(_, times) = patch.run() else { panic!("the copy fits") };
        log.forget_range(range.id());
        log.on_patched(&range, &copy, times).expect("memory");
        for _ in 0..2 {
            for wanted in [Some(NOW.wall_ms + 6), Some(NOW.wall_ms + 9), None] {
                assert_eq!(
                    log.search_now(wanted).expect("intact").map(|found| found.offset),
                    Some(Offset(1)),
                    "{wanted:?}"
                );
            }
            log.close().expect("memory");
            log = open(&disk, false);
        }
    }
}

#[test]
fn the_scrub_corrects_every_flipped_bit_in_the_last_entry_of_a_time_index() {
    let disk = MemDisk::new();
    let mut log = open(&disk, false);
    log.update_config(LogConfig { segment_bytes: 26_000, ..LogConfig::default() });
    // The start reads only each segment's last batches, and those do not have its largest timestamp.
    for number in 0..48 {
        let mut batch = BatchBuilder::new(BatchSpec::default());
        let ms = if number % 24 < 12 { 10 * number } else { 0 };
        batch.append(NOW.wall_ms + ms, None, Some(&[0; 1_000]), &[]);
        log.append_as_leader(&batch.build(), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted");
    }
    log.close().expect("memory");
    for (base, bit) in [0, 24].into_iter().flat_map(|base| (0..96).map(move |bit| (base, bit))) {
        let (disk, index) = (disk.copy(), Path::new(DIR).join(file_name(Offset(base), "timeindex")));
        disk.flip_bits(&index, disk.read(&index).expect("memory").len() - 12 + bit / 8, 1 << (bit % 8));
        let mut log = open(&disk, false);
        assert!(scrub(&mut log, if bit % 2 == 0 { 1 } else { 1 << 20 }).is_empty());
        for _ in 0..2 {
            let found = [Some(NOW.wall_ms + 110), Some(NOW.wall_ms + 111), Some(NOW.wall_ms + 350), None]
                .map(|wanted| log.search_now(wanted).expect("intact").map(|found| found.offset));
            assert_eq!(found, [11, 24, 35, 35].map(Offset).map(Some), "bit {bit} of segment {base}");
            let latest: Vec<_> = log.segments.values_mut().map(|segment| segment.latest_ms() - NOW.wall_ms).collect();
            assert_eq!(latest, [110, 350], "bit {bit} of segment {base}");
            log.close().expect("memory");
            log = open(&disk, false);
        }
    }
}

#[test]
fn no_flipped_bit_in_a_middle_entry_of_the_time_index_misleads_a_lookup() {
    let disk = MemDisk::new();
    let mut log = open(&disk, false);
    log.update_config(LogConfig::default());
    for number in 0..24 {
        let mut batch = BatchBuilder::new(BatchSpec::default());
        batch.append(NOW.wall_ms + 10 * number, None, Some(&[0; 1_000]), &[]);
        log.append_as_leader(&batch.build(), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted");
    }
    log.close().expect("memory");
    for bit in 0..96 {
        let disk = disk.copy();
        disk.flip_bits(&Path::new(DIR).join(file_name(Offset(0), "timeindex")), 24 + bit / 8, 1 << (bit % 8));
        let mut log = open(&disk, false);
        for number in 0..24 {
            let found = log.search_now(Some(NOW.wall_ms + 10 * number)).expect("intact");
            assert_eq!(found.map(|found| found.offset), Some(Offset(number)), "bit {bit}");
        }
    }
}

#[test]
fn a_compacted_log_takes_only_its_own_batches_from_a_replica_that_has_more() {
    let ((disk, mut log), (_, mut source)) = (filled(true), filled(true));
    compact(&mut log);
    assert!(scrub(&mut log, 1).is_empty(), "gaps are no damage");
    let intact = segments(&disk);
    let behind_gap = Batches::new(&intact[0]).flatten().next().expect("a batch").bytes.len();
    // These hit the base offset, the length, the checksum and the records of the batch behind the first gap.
    for at in [6, 11, 18, 70] {
        disk.flip_bits(&log.segment_path(Offset(0)), behind_gap + at, 1);
        let range = scrub(&mut log, 1).pop().expect("a finding");
        assert_eq!(log.cleanable(log.end_offset(), NOW).expect("memory"), None);
        assert!(matches!(patch(&log, &range, &mut source).run(), PatchResult::Repaired(..)), "byte {at}");
        log.forget_range(range.id());
        assert_eq!(segments(&disk), intact);
    }
}

#[test]
fn a_replica_that_has_compacted_a_batch_away_cannot_repair_it() {
    let ((disk, mut log), (_, mut source)) = (filled(true), filled(true));
    compact(&mut source);
    disk.flip_bits(&log.segment_path(Offset(0)), 160, 1);
    let (range, damaged) = (scrub(&mut log, 1).pop().expect("a finding"), segments(&disk));
    assert!(matches!(patch(&log, &range, &mut source).run(), PatchResult::Mismatch));
    assert_eq!(segments(&disk), damaged);
}

#[test]
fn a_check_of_a_segment_that_was_rewritten_meanwhile_finds_nothing() {
    let rewrites: [fn(&mut Log); 4] = [
        compact,
        |log| log.truncate_to(Offset(2), Reason::Diverged, NOW).expect("memory"),
        |log| log.set_log_start(Offset(12), NOW).expect("memory"),
        |log| log.rename_to(Path::new("/logs/t-1")).expect("memory"),
    ];
    for rewrite in rewrites {
        let (_, mut log) = filled(true);
        log.begin_scrub(Offset(0), Offset(18));
        let checks = log.plan_scrub(Offset(18), &mut (1 << 20), NOW);
        rewrite(&mut log);
        assert!(checks.into_iter().all(|check| log.on_checked(check.run()).expect("no error").is_empty()));
    }
}

#[test]
fn a_power_loss_during_a_patch_leaves_the_old_bytes_in_the_segment_or_in_the_quarantine() {
    for (operations, seed) in (0..8).flat_map(|operations| (0..8).map(move |seed| (operations, seed))) {
        let ((disk, mut log), (healthy, mut source)) = (filled(false), filled(false));
        disk.flip_bits(&log.segment_path(Offset(0)), 70, 1);
        let (range, damaged) = (scrub(&mut log, 1).pop().expect("a finding"), segments(&disk));
        disk.fail_after(operations, io::ErrorKind::Other);
        let is_repaired = matches!(patch(&log, &range, &mut source).run(), PatchResult::Repaired(..));
        disk.lose_power(&mut fastrand::Rng::with_seed(seed));
        disk.heal();
        assert_eq!(is_repaired, operations == 7);
        if is_repaired || segments(&disk) != damaged {
            let entry = quarantine::list(&disk, Path::new("/logs")).expect("memory").pop().expect("an entry");
            assert_eq!(disk.read(&entry.path()).expect("memory"), damaged[0][..range.bytes() as usize]);
            assert_eq!(segments(&disk), segments(&healthy));
        }
    }
}

fn check_suspect(log: &mut Log, offset: Offset) -> Vec<DamagedRange> {
    log.note_damage(offset, "has failed a reader");
    let check = log.plan_suspect_check(log.end_offset(), 1 << 20).expect("a suspect");
    log.on_checked(check.run()).expect("memory")
}

#[test]
fn intact_pages_in_the_cache_hide_no_known_damage() {
    let ((disk, mut log), (_, mut source)) = (filled(false), filled(false));
    let (intact, path) = (segments(&disk), log.segment_path(Offset(0)));
    disk.flip_bits(&path, 160, 1);
    disk.flip_cached_bits(&path, 160, 1);
    assert!(scrub(&mut log, 1 << 20).is_empty(), "a pass reads a recent segment from the cache");
    let range = check_suspect(&mut log, Offset(0)).pop().expect("a finding");
    scrub(&mut log, 1 << 20);
    assert_eq!(log.damaged_ranges().count(), 1);
    assert!(matches!(patch(&log, &range, &mut source).run(), PatchResult::Repaired(..)));
    assert_eq!(segments(&disk), intact);
}

#[test]
fn earlier_damage_is_found_again_without_a_high_watermark() {
    let (disk, mut log) = filled(false);
    disk.flip_bits(&log.segment_path(Offset(6)), 160, 1);
    log.note_earlier_damage(Offset(6));
    let check = log.plan_suspect_check(Offset(0), 1 << 20).expect("a suspect");
    assert_eq!(log.on_checked(check.run()).expect("memory").len(), 1);
}

#[test]
fn a_damaged_page_over_an_intact_disk_is_dropped_from_the_cache() {
    let (disk, mut log) = filled(false);
    let (intact, path) = (segments(&disk), log.segment_path(Offset(0)));
    disk.flip_cached_bits(&path, 160, 1);
    assert!(scrub(&mut log, 1 << 20).is_empty());
    assert!(check_suspect(&mut log, Offset(0)).is_empty());
    assert_eq!(disk.read(&path).expect("memory"), intact[0]);
}

#[test]
fn a_patch_on_a_full_disk_changes_nothing() {
    let ((disk, mut log), (_, mut source)) = (filled(false), filled(false));
    disk.flip_bits(&log.segment_path(Offset(0)), 70, 1);
    let (range, paths, damaged) = (scrub(&mut log, 1).remove(0), disk.paths(), segments(&disk));
    disk.limit_free_space("/", 10);
    assert!(matches!(patch(&log, &range, &mut source).run(), PatchResult::Failed(_, None)));
    assert_eq!((disk.paths(), segments(&disk)), (paths, damaged));
    disk.heal();
    assert!(matches!(patch(&log, &range, &mut source).run(), PatchResult::Repaired(..)));
}

#[test]
fn a_zeroed_stretch_and_a_shortened_file_are_repaired() {
    let ((disk, mut log), (healthy, mut source)) = (filled(false), filled(false));
    let file = |base| disk.open(&log.segment_path(base), crate::OpenMode::ReadWrite).expect("it exists");
    file(Offset(0)).write_at(&mut [io::IoSlice::new(&[0; 100])], 50).expect("memory");
    file(Offset(6)).set_len(100, crate::disposal::TEST_PERMIT).expect("memory");
    for range in scrub(&mut log, 1 << 20) {
        assert!(matches!(patch(&log, &range, &mut source).run(), PatchResult::Repaired(..)));
    }
    assert_eq!(segments(&disk), segments(&healthy));
}

#[test]
fn logs_that_kafka_wrote_have_no_findings() {
    for name in ["segments", "transactions", "idempotent", "epochs"] {
        assert!(scrub(&mut open(&crate::tests::golden(name).0, false), 1_000).is_empty(), "{name}");
    }
}

#[test]
fn a_damaged_length_does_not_hide_later_producers_from_a_replay() {
    for mask in [0x01, 0x10, 0x80] {
        let disk = MemDisk::new();
        let mut log = open(&disk, false);
        for producer_id in 0..3 {
            let spec = BatchSpec { producer_id, producer_epoch: 0, base_sequence: 0, ..BatchSpec::default() };
            let mut batch = BatchBuilder::new(spec);
            batch.append(NOW.wall_ms, None, Some(b"value"), &[]);
            log.append_as_leader(&mut batch.build(), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted");
        }
        log.flush_now().expect("memory");
        disk.flip_bits(&log.segment_path(Offset(0)), 11, mask);
        log.recover_producers(Offset(0), NOW).expect("memory");
        assert!([1, 2].iter().all(|id| log.producers().get(*id).is_some()), "{mask:#x}");
    }
}

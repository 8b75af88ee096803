//! Damage hides only the damaged batches, in every message format.

use std::io::IoSlice;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use protocol::records::{BatchBuilder, BatchSpec, Batches, Scratch, set_base_offset, set_partition_leader_epoch};
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset};

use super::Scanner;
use super::{READ_BYTES, WHOLE_BATCH_BYTES_MAX};
use crate::mem::MemDisk;
use crate::{
    CleanLimits, CleanStep, ColdRead, Disk, Evidence, Log, LogConfig, OpenMode, OpenOptions, OutOfRange, ReadAnswer,
    RecordQuery,
};

const SEGMENT: &str = "/logs/t-0/00000000000000000000.log";
const NOW: Now = Now { mono_ms: 0, wall_ms: 1_700_000_000_000 };
/// Every batch of these tests has two offsets, unless it is a plain old message.
const OFFSETS: i64 = 120;

fn time_of(offset: i64) -> i64 {
    NOW.wall_ms - 10_000 + 10 * offset
}

fn crc32(bytes: &[u8]) -> u32 {
    let add = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |c, _| (c >> 1) ^ ((c & 1) * 0xEDB8_8320));
    !bytes.iter().fold(!0, add)
}

fn message(magic: u8, attributes: u8, (offset, timestamp): (i64, i64), value: &[u8]) -> Vec<u8> {
    let timestamp = &timestamp.to_be_bytes()[..8 * usize::from(magic)];
    let body = [&[magic, attributes], timestamp, &[0xFF; 4], &(value.len() as u32).to_be_bytes(), value].concat();
    [&offset.to_be_bytes()[..], &(body.len() as u32 + 4).to_be_bytes(), &crc32(&body).to_be_bytes(), &body].concat()
}

/// Two messages in a gzip stream of one stored block, which holds them verbatim.
fn wrapper(magic: u8, first: i64) -> Vec<u8> {
    let inner = |i: i64| message(magic, 0, (if magic == 0 { first + i } else { i }, time_of(first + i)), &[7; 30]);
    let inner = [inner(0), inner(1)].concat();
    let len = inner.len() as u16;
    let head = [&[0x1F, 0x8B, 8, 0, 0, 0, 0, 0, 0, 0xFF, 1][..], &len.to_le_bytes(), &(!len).to_le_bytes()].concat();
    let gzip = [&head[..], &inner, &crc32(&inner).to_le_bytes(), &u32::from(len).to_le_bytes()].concat();
    message(magic, 1, (first + 1, time_of(first + 1)), &gzip)
}

fn batch(first: i64, value: &[u8]) -> Vec<u8> {
    let mut batch = BatchBuilder::new(BatchSpec::default());
    (first..first + 2).for_each(|offset| batch.append(time_of(offset), Some(&[offset as u8 % 4]), Some(value), &[]));
    let mut bytes = batch.build();
    set_base_offset(&mut bytes, Offset(first));
    set_partition_leader_epoch(&mut bytes, LeaderEpoch(0));
    bytes
}

/// The batches of one segment in each format. Some have values that look like the log's next batches.
fn formats() -> Vec<(&'static str, Vec<Vec<u8>>)> {
    let plain = |magic, offset, value: &[u8]| message(magic, 0, (offset, time_of(offset)), value);
    let set = |first: i64| [plain(1, first, b"false"), plain(1, first + 1, b"false")].concat();
    let singles = |each: &dyn Fn(i64) -> Vec<u8>| (0..OFFSETS).map(each).collect();
    let pairs = |each: &dyn Fn(i64) -> Vec<u8>| (0..OFFSETS).step_by(2).map(each).collect();
    vec![
        ("format 0", singles(&|offset| plain(0, offset, &[7; 102]))),
        ("format 1", singles(&|offset| plain(1, offset, &[7; 100]))),
        ("format 1 with messages as values", singles(&|offset| plain(1, offset, &set(offset + 20)))),
        ("format 0, compressed", pairs(&|first| wrapper(0, first))),
        ("format 1, compressed", pairs(&|first| wrapper(1, first))),
        ("format 2", pairs(&|first| batch(first, &[7; 20]))),
        ("format 2 with messages as values", pairs(&|first| batch(first, &set(first + 1)))),
        ("format 2 with a batch as value", pairs(&|first| batch(first, &batch(first + 2, b"false")))),
    ]
}

/// A log whose sealed segment has these batches.
fn open(batches: &[Vec<u8>], compact: bool) -> (MemDisk, Log) {
    let disk = MemDisk::new();
    disk.put(SEGMENT, &batches.concat());
    disk.put(format!("/logs/t-0/{OFFSETS:020}.log"), &batch(OFFSETS, b"active"));
    let config = LogConfig { compact, index_interval_bytes: 1_000, min_cleanable_ratio: 0.0, ..LogConfig::default() };
    let evidence = Evidence::Unknown;
    let options = OpenOptions {
        topic_id: None,
        evidence,
        recovery_point: Offset(0),
        log_start_offset: Offset::NONE,
        epochs_checksum: None,
        now: NOW,
    };
    let log = Log::open(Arc::new(disk.clone()), Path::new("/logs/t-0"), config, &options).expect("opens");
    (disk, log)
}

fn zero(disk: &MemDisk, bytes: Range<usize>) {
    let file = disk.open(Path::new(SEGMENT), OpenMode::ReadWrite).expect("it exists");
    file.write_at(&mut [IoSlice::new(&vec![0; bytes.len()])], bytes.start as u64).expect("memory");
}

/// The first batch that a worker reads at an offset, or `None` if the read fails as damaged.
fn read(log: &mut Log, offset: i64) -> Option<Vec<u8>> {
    let query =
        RecordQuery { offset: Offset(offset), upto: Offset::MAX, bytes_max: 1, with_aborted: false, with_bytes: true };
    let mut reads = [log.cold_read(query).expect("in range")];
    ColdRead::run_all(&mut reads);
    let [read] = reads;
    match log.finish_read(read) {
        Ok(ReadAnswer::Records(records)) => Some(records.plan.bytes().expect("memory")),
        Err(OutOfRange::Damaged) => None,
        _ => panic!("no answer at offset {offset}"),
    }
}

fn scrub(log: &mut Log) {
    let end = log.end_offset();
    log.begin_scrub(Offset(0), end);
    for check in log.plan_scrub(end, &mut (1 << 30), NOW) {
        log.on_checked(check.run()).expect("memory");
    }
}

/// Asserts that reads at these offsets fail if their batch has changed, and otherwise return it.
fn assert_reads(disk: &MemDisk, log: &mut Log, batches: &[Vec<u8>], offsets: Range<i64>, place: &str) {
    let (file, size) = (disk.read(Path::new(SEGMENT)).expect("memory"), batches[0].len());
    for offset in offsets {
        let number = offset as usize * batches.len() / OFFSETS as usize;
        let expected = Some(&batches[number]).filter(|batch| file[number * size..].starts_with(batch));
        assert!(read(log, offset).as_ref() == expected, "{place}: offset {offset}, intact: {}", expected.is_some());
    }
}

#[test]
fn zeroed_bytes_hide_only_their_batches_from_reads_rebuilt_indexes_the_scrub_and_a_salvage() {
    for (name, batches) in formats() {
        let size = batches[0].len();
        // These end within a header, within a value and between two batches.
        for (from, to) in [(0, 30), (size - 9, 2 * size + 20), (40, 3 * size - 20), (size, 3 * size), (70, 80)] {
            let ((disk, mut log), place) = (open(&batches, false), format!("{name}, bytes {from} to {to}"));
            for first in [5, 11] {
                zero(&disk, first * size + from..first * size + to);
            }
            assert_reads(&disk, &mut log, &batches, 0..40, &place);
            log.segments.get_mut(&Offset(0)).expect("sealed").rebuild_indexes().expect("memory");
            assert_reads(&disk, &mut log, &batches, 0..40, &format!("{place}, rebuilt"));
            scrub(&mut log);
            assert_reads(&disk, &mut log, &batches, 0..OFFSETS, &format!("{place}, scrubbed"));
            if name != "format 2 with a batch as value" {
                let (file, mut scanner) = (disk.read(Path::new(SEGMENT)).expect("memory"), scanner(&disk));
                let intact = file.chunks(size).zip(&batches).filter(|(found, batch)| found == batch).count();
                assert_eq!(scanner.summarize(0, Offset(0)).expect("memory").1, (intact * size) as u64, "{place}");
            }
        }
    }
}

fn scanner(disk: &MemDisk) -> Scanner {
    let file = disk.open(Path::new(SEGMENT), OpenMode::Read).expect("it exists");
    Scanner::new(file.clone(), file.len().expect("memory"))
}

#[test]
fn a_large_batch_is_verified_in_pieces() {
    let large = batch(0, &vec![7; WHOLE_BATCH_BYTES_MAX]);
    let (disk, mut log) = open(&[large.clone(), batch(2, b"small")], false);
    assert!(read(&mut log, 0).is_some_and(|bytes| bytes == large));
    let header = scanner(&disk).header_at(0).expect("memory").expect("it is valid");
    for at in [21, READ_BYTES.end, large.len() - 1] {
        for is_valid in [false, true] {
            disk.flip_bits(Path::new(SEGMENT), at, 1);
            let mut scanner = scanner(&disk);
            assert_eq!(scanner.has_valid_checksum(0, &header).expect("memory"), is_valid, "{at}");
            assert!(scanner.buffer.capacity() <= 2 * READ_BYTES.end);
        }
    }
}

#[test]
fn a_flipped_bit_in_a_header_hides_no_later_batch() {
    for (name, batches) in formats() {
        let ((disk, mut log), size) = (open(&batches, false), batches[0].len());
        let behind = 4 * OFFSETS / batches.len() as i64;
        for (at, mask) in (0..27 * 8).map(|bit| (3 * size + bit / 8, 1 << (bit % 8))) {
            disk.flip_bits(Path::new(SEGMENT), at, mask);
            assert_reads(&disk, &mut log, &batches, behind..behind + 4, &format!("{name}, {mask:#x} at {}", at % size));
            disk.flip_bits(Path::new(SEGMENT), at, mask);
        }
    }
}

#[test]
fn a_lookup_by_time_passes_only_damage_that_is_deleted_or_unrepairable() {
    for (name, batches) in formats().into_iter().filter(|(name, _)| !name.starts_with("format 0")) {
        let ((disk, mut log), size) = (open(&batches, false), batches[0].len());
        let per_batch = OFFSETS / batches.len() as i64;
        let (inside, behind) = (2 * per_batch, 3 * per_batch);
        zero(&disk, 2 * size..3 * size);
        let search =
            |log: &mut Log, offset| log.search_now(Some(time_of(offset))).map(|found| found.map(|f| f.offset.0));
        for offset in 0..inside {
            assert_eq!(search(&mut log, offset).expect("intact"), Some(offset), "{name}");
        }
        assert!(matches!(search(&mut log, inside), Err(OutOfRange::Damaged)), "{name}");
        assert!(matches!(search(&mut log, behind), Err(OutOfRange::Damaged)), "{name}");
        log.declare_unrepairable(Offset(inside)..Offset(behind));
        for offset in inside..OFFSETS {
            assert_eq!(search(&mut log, offset).expect("given up"), Some(offset.max(behind)), "{name}");
        }
        log.invalidate_checks();
        log.set_log_start(Offset(behind), NOW).expect("memory");
        assert_eq!(search(&mut log, 0).expect("the damage is deleted"), Some(behind), "{name}");
    }
}

#[test]
fn the_cleaner_passes_over_damage_once_all_its_offsets_are_deleted() {
    let batches: Vec<_> = (0..OFFSETS).step_by(2).map(|first| batch(first, b"value")).collect();
    let ((disk, mut log), size) = (open(&batches, true), batches[0].len());
    zero(&disk, 2 * size + 30..4 * size + 30);
    for (log_start, is_cleaned) in [(9, false), (10, true)] {
        log.set_log_start(Offset(log_start), NOW).expect("memory");
        let range = log.cleanable(log.end_offset(), NOW).expect("memory").expect("dirty");
        let limits = CleanLimits { map_bytes: 1 << 20, load_factor: 0.9, io_bytes: 300 };
        let mut work = log.begin_cleaning(&range, limits, NOW);
        let step = work.run(&mut |_| {});
        assert_eq!(step.is_ok(), is_cleaned);
        if let Ok(CleanStep::Rewritten(group)) = step {
            assert!(log.swap_in(&mut work, &group, NOW).expect("memory"));
        }
    }
    let file = disk.read(Path::new(SEGMENT)).expect("memory");
    let count = |batch: protocol::records::Batch<'_>| batch.records(&mut Scratch::default()).expect("valid").count();
    assert_eq!(Batches::new(&file).map(|batch| count(batch.expect("valid"))).sum::<usize>(), 4);
}

#[test]
fn false_headers_cost_a_bounded_number_of_checksums() {
    // Each of these messages is well formed, fails its checksum and reaches to the end of the file.
    let len = 26 * 4_000;
    let head = |at: usize| {
        let sizes = [len - at - 12, len - at - 26].map(|size| (size as u32).to_be_bytes());
        [&(at as i64).to_be_bytes()[..], &sizes[0], &[1, 2, 3, 4, 0, 0], &[0xFF; 4], &sizes[1]].concat()
    };
    let disk = MemDisk::new();
    disk.put(SEGMENT, &(0..len).step_by(26).flat_map(head).collect::<Vec<_>>());
    let mut scanner = scanner(&disk);
    assert_eq!(scanner.next_intact(0).expect("memory"), None);
    assert!((len..12 * len).contains(&(scanner.wasted_bytes as usize)));
}

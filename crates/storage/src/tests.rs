//! Tests with logs that Kafka wrote, with damaged logs, and with random operations that are
//! compared to a model.

mod copies;
mod deletions;
mod forgetting;
mod limits;
mod mixed;
mod tiered;

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use protocol::error::ErrorCode;
use protocol::records::{Batch, BatchBuilder, BatchSpec, Batches, ControlRecordType, crc32c, end_txn_marker};
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset};

use crate::disk::{Disk, DiskRef, OpenMode};
use crate::disposal::TEST_PERMIT;
use crate::mem::{MemDisk, Op};
use crate::quarantine::Reason;
use crate::{AppendOrigin, Backlog, Evidence, Log, LogConfig, OpenOptions, OutOfRange, Verification};

const DIR: &str = "/logs/t-0";
const CLIENT: AppendOrigin = AppendOrigin::Client(Verification::Open);
const NOW: Now = Now { mono_ms: 0, wall_ms: 1_700_000_100_000 };

fn open(disk: &MemDisk, config: &LogConfig, evidence: Evidence) -> Log {
    open_at(disk, config, evidence, NOW)
}

fn open_at(disk: &MemDisk, config: &LogConfig, evidence: Evidence, now: Now) -> Log {
    open_on(Arc::new(disk.clone()), config, evidence, now)
}

fn open_on(disk: DiskRef, config: &LogConfig, evidence: Evidence, now: Now) -> Log {
    let options = OpenOptions {
        topic_id: None,
        evidence,
        recovery_point: Offset(0),
        log_start_offset: Offset::NONE,
        epochs_checksum: None,
        now,
    };
    Log::open(disk, Path::new(DIR), config.clone(), &options).expect("opens")
}

fn put(disk: &MemDisk, name: &str, bytes: &[u8]) {
    let file = disk.open(&Path::new(DIR).join(name), OpenMode::Truncate(TEST_PERMIT)).expect("a file in memory");
    file.write_at(&mut [IoSlice::new(bytes)], 0).expect("memory");
}

pub(crate) fn golden(name: &str) -> (MemDisk, Vec<(String, Vec<u8>)>) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut files = Vec::new();
    for entry in crate::real::RealDisk::default().read_dir(&dir).expect("golden directory") {
        let bytes = crate::real::RealDisk::default().read(&dir.join(&entry.name)).expect("golden file");
        put(&disk, &entry.name, &bytes);
        files.push((entry.name, bytes));
    }
    (disk, files)
}

/// The settings with which the directory `segments` was recorded.
fn small_segments() -> LogConfig {
    LogConfig { index_bytes: 600, index_interval_bytes: 150, segment_bytes: 1 << 20, ..LogConfig::default() }
}

fn read_all(log: &mut Log) -> Vec<u8> {
    let mut out = Vec::new();
    let mut offset = log.log_start_offset();
    while offset < log.end_offset() {
        let bytes = log.read(offset, 1 << 20, true, None).expect("in range").bytes().expect("memory");
        let last = Batches::new(&bytes).last().expect("progress").expect("valid");
        offset = last.header.next_offset();
        let whole = bytes.len() - {
            let mut b = Batches::new(&bytes);
            b.by_ref().for_each(drop);
            b.rest().len()
        };
        out.extend_from_slice(&bytes[..whole]);
    }
    out
}

#[test]
fn a_start_after_a_failed_fsync_writes_the_pages_that_only_the_cache_has() {
    let (disk, _) = golden("idempotent");
    let path = Path::new(DIR).join("00000000000000000000.log");
    let intact = disk.read(&path).expect("memory");
    disk.flip_bits(&path, 65, 1);
    disk.flip_cached_bits(&path, 65, 1);
    open(&disk, &LogConfig::default(), Evidence::Unknown);
    disk.open(&path, OpenMode::Read).expect("memory").drop_cache();
    assert_eq!(disk.read(&path).expect("memory"), intact);
}

#[test]
fn a_log_that_the_last_process_did_not_open_is_recovered_in_full() {
    let disk: DiskRef = Arc::new(golden("idempotent").0);
    let id = crate::recovery::read_topic_id(&*disk, Path::new(DIR)).unwrap().unwrap();
    let meta = format!("version=1\nnode.id=1\ncluster.id={id}\ndirectory.id={id}\n");
    disk.write_atomically(Path::new("/logs/meta.properties"), meta.as_bytes()).unwrap();
    let start = || crate::LogDir::open(disk.clone(), Path::new("/logs")).unwrap();
    for (opened, evidence) in [(0, Evidence::SameBoot), (1, Evidence::Unknown)] {
        let end = crate::witness::LogEnd { end_offset: Offset(9), epoch: LeaderEpoch(0) };
        start().note_start(id, [(protocol::PartitionKey::new(id, opened), end)].into()).unwrap();
        assert_eq!(start().evidence_of(Path::new(DIR), 0), evidence);
    }
}

#[test]
fn rebuilt_indexes_and_snapshots_equal_those_of_kafka() {
    for name in ["segments", "transactions", "idempotent", "epochs"] {
        let config = if name == "segments" { small_segments() } else { LogConfig::default() };
        let (disk, files) = golden(name);
        let last_snapshot = files.iter().filter(|(n, _)| n.ends_with(".snapshot")).map(|(n, _)| n).max();
        // Kafka loaded the log `epochs` from its earlier snapshot, long after all producers in it
        // had expired.
        let (kept, evidence, now) = match name {
            "epochs" => {
                let late = Now { mono_ms: 0, wall_ms: NOW.wall_ms + 7 * 86_400_000 };
                ("00000000000000000006.snapshot", Evidence::SameBoot, late)
            }
            _ => ("", Evidence::Unknown, NOW),
        };
        let derived = |n: &str| !n.ends_with(".log") && n != "partition.metadata" && n != kept;
        for (file, _) in files.iter().filter(|(n, _)| derived(n)) {
            disk.remove_file(&Path::new(DIR).join(file)).expect("was put there");
        }
        let mut log = open_at(&disk, &config, evidence, now);
        log.close().expect("memory");
        for (file, bytes) in files.iter().filter(|(n, _)| derived(n)) {
            if file.ends_with(".snapshot") && Some(file) != last_snapshot {
                continue;
            }
            let again = disk.read(&Path::new(DIR).join(file)).unwrap_or_else(|e| panic!("{name}/{file}: {e}"));
            if file.ends_with(".snapshot") {
                // Kafka writes the entries in the order of a hash map.
                assert_eq!(snapshot_entries(&again), snapshot_entries(bytes), "{name}/{file}");
                continue;
            }
            assert_eq!(again, *bytes, "{name}/{file}");
        }
    }
}

fn snapshot_entries(bytes: &[u8]) -> Vec<&[u8]> {
    let mut entries: Vec<&[u8]> = bytes[10..].chunks(46).collect();
    entries.sort();
    entries
}

#[test]
fn a_clean_directory_of_kafka_is_opened_as_it_is() {
    let (disk, files) = golden("segments");
    let mut log = open(&disk, &small_segments(), Evidence::CleanShutdown);
    assert_eq!((log.log_start_offset(), log.end_offset(), log.segment_count()), (Offset(0), Offset(300), 4));
    let logs: Vec<u8> = files.iter().filter(|(n, _)| n.ends_with(".log")).flat_map(|(_, b)| b.clone()).collect();
    assert_eq!(read_all(&mut log), logs);
    assert_eq!(log.read(Offset(98), 1, true, None).expect("in range").base_offset, Offset(98));
    assert_eq!(log.read(Offset(99), 1, true, None).expect("the next segment").base_offset, Offset(99));
    let (disk, _) = golden("transactions");
    let log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    assert_eq!(log.end_offset(), Offset(16));
    let aborted = log.aborted_transactions(Offset(0), Offset(16)).expect("memory");
    assert_eq!(aborted.len(), 2);
    assert!(log.last_stable_offset(Offset(16)) < Offset(16), "one transaction is open");
}

#[test]
fn a_torn_tail_is_cut_at_the_last_whole_batch() {
    let (disk, files) = golden("idempotent");
    let bytes = &files.iter().find(|(n, _)| n.ends_with(".log")).expect("a log").1;
    let ends: Vec<(usize, Offset)> = {
        let mut at = 0;
        let batch_end = |b: Batch<'_>| {
            at += b.bytes.len();
            (at, b.header.next_offset())
        };
        Batches::new(bytes).map(|b| b.expect("valid")).map(batch_end).collect()
    };
    for evidence in [Evidence::SameBoot, Evidence::Unknown] {
        for len in 0..bytes.len() {
            put(&disk, "00000000000000000000.log", &bytes[..len]);
            let mut log = open(&disk, &small_segments(), evidence);
            let (size, next) = ends.iter().rev().find(|(end, _)| *end <= len).copied().unwrap_or((0, Offset(0)));
            assert_eq!((log.size_bytes() as usize, log.end_offset()), (size, next), "cut at {len}");
            log.close().expect("memory");
        }
        let mut flipped = bytes.clone();
        let at = ends[ends.len() - 2].0 + 30;
        flipped[at] ^= 0x40;
        put(&disk, "00000000000000000000.log", &flipped);
        assert_eq!(open(&disk, &small_segments(), evidence).end_offset(), ends[ends.len() - 2].1);
        put(&disk, "00000000000000000000.log", bytes);
    }
}

/// Records were deleted up to the middle of a batch, and a lagging replica starts over there.
#[test]
fn a_log_that_starts_over_within_a_batch_accepts_the_whole_batch() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    log.truncate_fully_and_start_at(Offset(3), NOW).expect("memory");
    let sent = batch(7, 0, 5, 10);
    log.append_as_follower(&sent, LeaderEpoch(0), NOW).expect("offsets 0 to 4");
    assert_eq!((log.log_start_offset(), log.end_offset()), (Offset(3), Offset(5)));
    assert_eq!(log.read(Offset(3), 1 << 20, true, None).expect("in range").base_offset, Offset(0));
    assert!(log.append_as_follower(&sent, LeaderEpoch(0), NOW).is_err(), "not twice");
    log.close().expect("memory");
    let disk: DiskRef = std::sync::Arc::new(disk.clone());
    let options = OpenOptions {
        topic_id: None,
        evidence: Evidence::SameBoot,
        recovery_point: Offset(0),
        log_start_offset: Offset(3),
        epochs_checksum: None,
        now: NOW,
    };
    let log = Log::open(disk, Path::new(DIR), LogConfig::default(), &options).expect("opens");
    assert_eq!((log.log_start_offset(), log.end_offset()), (Offset(3), Offset(5)));
}

/// Other records follow the damaged batch, and a reader must not get them in its place.
#[test]
fn a_damaged_batch_is_not_skipped() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    for sequence in 0..2 {
        log.append_as_leader(&mut batch(7, sequence, 1, 10), LeaderEpoch(0), CLIENT, NOW).expect("in order");
        log.roll(log.end_offset(), NOW).expect("memory");
    }
    put(&disk, "00000000000000000000.log", &[0; 100]);
    assert!(matches!(log.read(Offset(0), 1 << 20, true, None), Err(OutOfRange::Damaged)));
    assert!(log.bytes_from(Offset(0), Offset(2), None, 1) > 0, "a delayed fetch completes at once");
    assert_eq!(log.read(Offset(1), 1 << 20, true, None).expect("in range").base_offset, Offset(1));
}

#[test]
fn records_in_many_segments_end_the_wait_of_a_fetch() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    for sequence in 0..6 {
        log.append_as_leader(&mut batch(7, sequence, 1, 10), LeaderEpoch(0), CLIENT, NOW).expect("in order");
        log.roll(log.end_offset(), NOW).expect("memory");
    }
    let counts = [1, 2].map(|from| log.bytes_from(Offset(from), Offset(6), None, 1 << 20));
    assert_eq!(counts, [1 << 20, 4 * batch(7, 0, 1, 10).len() as u64]);
}

fn batch(producer: i64, sequence: i32, count: i32, size: usize) -> Vec<u8> {
    let spec = BatchSpec { producer_id: producer, producer_epoch: 0, base_sequence: sequence, ..BatchSpec::default() };
    let mut builder = BatchBuilder::new(spec);
    for i in 0..count {
        builder.append(NOW.wall_ms + i64::from(i), None, Some(&vec![b'x'; size]), &[]);
    }
    builder.build()
}

#[test]
fn retries_are_recognised_and_gaps_refused() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    let append =
        |log: &mut Log, sequence| log.append_as_leader(&mut batch(7, sequence, 2, 10), LeaderEpoch(0), CLIENT, NOW);
    for i in 0..8 {
        let info = append(&mut log, 2 * i).expect("in order");
        assert_eq!((info.first_offset, info.is_duplicate), (Offset(2 * i64::from(i)), false));
        if i == 5 {
            log.roll(Offset(12), NOW).expect("memory");
        }
    }
    let again = append(&mut log, 8).expect("among the last five");
    assert_eq!((again.first_offset, again.last_offset, again.is_duplicate), (Offset(8), Offset(9), true));
    assert!(append(&mut log, 4).is_err(), "older than the last five");
    assert!(append(&mut log, 18).is_err(), "a gap");
    // A snapshot holds only the last batch, so recovery must restore the others from the log.
    drop(log);
    let mut log = open(&disk, &LogConfig::default(), Evidence::SameBoot);
    log.close().expect("memory");
    assert!(disk.exists(&Path::new(DIR).join("00000000000000000016.snapshot")));
    for evidence in [Evidence::SameBoot, Evidence::CleanShutdown] {
        let mut log = open(&disk, &LogConfig::default(), evidence);
        assert_eq!(append(&mut log, 6).expect("recognised after a restart").first_offset, Offset(6));
        assert!(append(&mut log, 4).is_err(), "older than the last five");
        assert!(append(&mut log, 18).is_err());
    }
    assert!(!append(&mut log, 16).expect("the append succeeds").is_duplicate);
}

#[test]
fn retries_of_large_batches_are_recognised_after_a_restart() {
    for segment_bytes in [1 << 30, 1 << 19] {
        let disk = MemDisk::new();
        disk.create_dir_all(Path::new(DIR)).expect("memory");
        let config = LogConfig { segment_bytes, ..LogConfig::default() };
        let append = |log: &mut Log, producer, sequence| {
            let info = log.append_as_leader(&batch(producer, sequence, 1, 200_000), LeaderEpoch(0), CLIENT, NOW);
            info.map(|info| (info.first_offset.0, info.is_duplicate)).ok()
        };
        let mut log = open(&disk, &config, Evidence::CleanShutdown);
        (0..6).for_each(|sequence| assert!(append(&mut log, 7, sequence).is_some()));
        (0..6).for_each(|sequence| assert!(append(&mut log, 8, sequence).is_some()));
        log.close().expect("memory");
        let mut log = open(&disk, &config, Evidence::CleanShutdown);
        assert_eq!((append(&mut log, 7, 1), append(&mut log, 8, 1)), (Some((1, true)), Some((7, true))));
    }
}

#[test]
fn random_operations_match_a_model() {
    for seed in 0..20 {
        run_random_operations(seed);
    }
}

/// The model is the list of batches that the log should have. Deferred changes wait for a worker,
/// and are lost if the process dies.
fn run_random_operations(seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let config = LogConfig { segment_bytes: 4000, index_interval_bytes: 200, index_bytes: 400, ..LogConfig::default() };
    let mut backlog = Backlog::new(Arc::new(disk.clone()), &[]);
    let mut log = open_on(backlog.clone(), &config, Evidence::CleanShutdown, NOW);
    let mut model: Vec<Vec<u8>> = Vec::new();
    let mut epoch = LeaderEpoch(0);
    for _ in 0..300 {
        match rng.u32(0..20) {
            end @ 0..3 => {
                if end == 0 {
                    log.close().expect("memory");
                    backlog.finish().expect("memory");
                }
                let evidence = [Evidence::CleanShutdown, Evidence::SameBoot, Evidence::Unknown][end as usize];
                backlog = Backlog::new(Arc::new(disk.clone()), &[]);
                log = open_on(backlog.clone(), &config, evidence, NOW);
            }
            3 if !model.is_empty() => {
                let keep = rng.usize(0..model.len());
                let offset = Batch::parse(&model[keep]).expect("of the model").header.base_offset;
                log.truncate_to(offset, Reason::Diverged, NOW).expect("memory");
                model.truncate(keep);
            }
            4 => {
                epoch += 1;
                log.assign_epoch_start(epoch).expect("memory");
            }
            5 => drop(backlog.work().map(|work| work.run().expect("memory"))),
            _ => {
                let (count, size) = (rng.i32(1..5), rng.usize(0..300));
                let mut bytes = batch(-1, -1, count, size);
                let info = log.append_as_leader(&bytes, epoch, CLIENT, NOW).expect("memory");
                protocol::records::set_base_offset(&mut bytes, info.first_offset);
                protocol::records::set_partition_leader_epoch(&mut bytes, epoch);
                model.push(bytes);
            }
        }
        log.check();
        assert_eq!(read_all(&mut log), model.concat(), "seed {seed}");
        for _ in 0..3 {
            let Some(bytes) = rng.choice(&model) else { break };
            let header = Batch::parse(bytes).expect("of the model").header;
            let offset = Offset(rng.i64(header.base_offset.0..header.next_offset().0));
            let plan = log.read(offset, 1, true, None).expect("in range");
            assert_eq!(plan.bytes().expect("memory"), *bytes, "seed {seed}: whole first batch");
            let upto = log.read(offset, 1 << 20, true, Some(header.next_offset())).expect("in range");
            assert_eq!(upto.bytes().expect("memory"), *bytes, "seed {seed}: nothing beyond the bound");
            assert_eq!(log.epochs().epoch_at(offset), Some(header.partition_leader_epoch), "seed {seed}");
        }
    }
}

#[test]
fn a_gap_between_segments_costs_no_record_and_is_damage_unless_the_topic_is_compacted() {
    for (compact, evidence) in [(false, Evidence::SameBoot), (true, Evidence::SameBoot), (true, Evidence::Unknown)] {
        let disk = MemDisk::new();
        for base_offset in [0, 10] {
            disk.put(Path::new(DIR).join(format!("{base_offset:020}.log")), &batch_at(base_offset));
        }
        let mut log = open(&disk, &LogConfig { compact, ..LogConfig::default() }, evidence);
        log.check_against_metadata(LeaderEpoch(0));
        // Above the recovery point a power failure explains the gap as well as a cleaner does.
        assert_eq!(log.damage().is_some(), !compact || evidence == Evidence::Unknown, "{compact}, {evidence:?}");
        assert_eq!(log.read(Offset(2), 100, true, None).is_err(), log.damage().is_some(), "no reader skips a hole");
        log.clear_damage().expect("memory");
        assert_eq!(read_all(&mut log), [batch_at(0), batch_at(10)].concat());
    }
}

#[test]
fn a_gap_behind_a_damaged_segment_is_a_hole_too() {
    let (disk, config) = (MemDisk::new(), LogConfig::default());
    let path = |base_offset: i64| Path::new(DIR).join(format!("{base_offset:020}.log"));
    disk.put(path(0), &[batch_at(0), vec![0; batch_at(2).len()], batch_at(4)].concat());
    disk.put(path(10), &batch_at(10));
    let mut log = open(&disk, &config, Evidence::CleanShutdown);
    log.check_against_metadata(LeaderEpoch(0));
    assert_eq!(
        log.holes().iter().map(|hole| hole.offsets.clone()).collect::<Vec<_>>(),
        [Offset(2)..Offset(4), Offset(6)..Offset(10)]
    );
}

#[test]
fn a_flushed_segment_that_ends_within_a_batch_does_not_make_the_log_incomplete() {
    let disk = MemDisk::new();
    let path = |base_offset: i64| Path::new(DIR).join(format!("{base_offset:020}.log"));
    disk.put(path(0), &[&batch_at(0), &batch_at(2)[..70]].concat());
    disk.put(path(4), &batch_at(4));
    let log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    assert!(log.damage().is_some() && !log.has_lost_records());
}

#[test]
fn a_start_that_cannot_record_a_hole_leaves_its_signs_for_the_next_one() {
    for kept_bytes in [None, Some(0), Some(70)] {
        let (disk, config) = (MemDisk::new(), LogConfig { compact: true, segment_bytes: 100, ..LogConfig::default() });
        let mut log = create(&disk, config.clone());
        for _ in 0..3 {
            log.append_as_leader(&batch(-1, -1, 2, 10), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted");
        }
        log.close().expect("memory");
        let middle = log.segment_path(Offset(2));
        match kept_bytes {
            Some(len) => disk.put(&middle, &disk.read(&middle).expect("it exists")[..len]),
            None => disk.remove_file(&middle).expect("it exists"),
        }
        disk.plant(Path::new(DIR).join("zwirn-damage.tmp"), crate::mem::Op::Open, std::io::ErrorKind::StorageFull);
        drop(open(&disk, &config, Evidence::CleanShutdown));
        disk.heal();
        assert!(open(&disk, &config, Evidence::CleanShutdown).damage().is_some(), "{kept_bytes:?}");
    }
}

#[test]
fn another_replicas_start_is_no_deletion_where_this_logs_retention_keeps_records() {
    let mut log = create(&MemDisk::new(), LogConfig { segment_bytes: 100, retention_ms: -1, ..LogConfig::default() });
    for _ in 0..3 {
        log.append_as_leader(&batch(-1, -1, 2, 10), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted");
    }
    assert_eq!(
        [Some(Offset(0)), Some(Offset(4)), None].map(|requested| log.explained_start(Offset(4), requested, NOW)),
        [0, 4, 4].map(Offset)
    );
    log.update_config(LogConfig { retention_ms: 0, ..log.config().clone() });
    assert_eq!(log.explained_start(Offset(4), Some(Offset(0)), Now { wall_ms: i64::MAX / 2, ..NOW }), Offset(4));
}

#[test]
fn a_follower_without_a_requested_start_takes_its_leaders() {
    let mut log = create(&MemDisk::new(), LogConfig::default());
    log.append_as_leader(&batch(-1, -1, 5, 10), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted");
    log.set_log_start(Offset(4), NOW).expect("memory");
    log.follow_requested_start(Offset(1));
    assert_eq!(log.user_deleted_end(), Offset(1));
}

#[test]
fn an_epoch_that_began_in_a_rebuilt_range_still_covers_the_batches_behind_it() {
    let mut log = create(&MemDisk::new(), LogConfig::default());
    [(0, 0), (2, 60)].into_iter().for_each(|(epoch, offset)| log.epochs.note(LeaderEpoch(epoch), Offset(offset)));
    log.epochs
        .splice(
            Offset(60)..Offset(80),
            &[crate::EpochEntry { epoch: LeaderEpoch(0), start_offset: Offset(60) }],
            Offset(140),
        )
        .expect("memory");
    assert_eq!(
        [79, 80].map(|offset| log.epochs().epoch_at(Offset(offset))),
        [Some(LeaderEpoch(0)), Some(LeaderEpoch(2))]
    );
}

fn batch_at(base_offset: i64) -> Vec<u8> {
    let mut bytes = batch(-1, -1, 2, 10);
    protocol::records::set_base_offset(&mut bytes, Offset(base_offset));
    protocol::records::set_partition_leader_epoch(&mut bytes, LeaderEpoch(0));
    bytes
}

fn create(disk: &MemDisk, config: LogConfig) -> Log {
    Log::create(Arc::new(disk.clone()), Path::new(DIR), None, config, NOW).expect("memory")
}

#[test]
fn a_follower_takes_only_jumps_that_the_next_batch_or_compaction_explains() {
    let cases: [(bool, &[i64], i64); 5] = [
        (true, &[0, 258, 4], 2),
        (false, &[0, 258, 260], 262),
        (true, &[0, 258], 2),
        (false, &[256], 0),
        (true, &[256], 258),
    ];
    for (compact, offsets, end) in cases {
        let mut log = create(&MemDisk::new(), LogConfig { compact, ..LogConfig::default() });
        let _ = log.append_as_follower(
            &offsets.iter().copied().flat_map(batch_at).collect::<Vec<_>>(),
            LeaderEpoch(0),
            NOW,
        );
        assert_eq!(log.end_offset(), Offset(end), "{offsets:?}, compact: {compact}");
    }
}

#[test]
fn a_batch_beyond_the_offset_range_of_an_empty_segment_starts_a_new_one() {
    let disk = MemDisk::new();
    let mut log = create(&disk, LogConfig { compact: true, ..LogConfig::default() });
    log.append_as_follower(&batch_at(5_000_000_000), LeaderEpoch(0), NOW).expect("a gap of compaction");
    assert_eq!(disk.files_with(Path::new(DIR), ".log"), [Vec::new(), batch_at(5_000_000_000)]);
}

#[test]
fn a_truncation_inside_a_batch_leaves_no_hole_and_keeps_the_bytes() {
    let disk = MemDisk::new();
    let mut log = create(&disk, LogConfig::default());
    log.append_as_follower(&[0, 2, 4].map(batch_at).concat(), LeaderEpoch(0), NOW).expect("in order");
    log.truncate_to(Offset(3), Reason::LostByLeader, NOW).expect("memory");
    assert_eq!(log.end_offset(), Offset(2));
    let entries = log.take_quarantined();
    assert_eq!(crate::quarantine::list(&disk, &entries[0].log_dir).expect("memory"), entries);
    assert_eq!((entries[0].summary.first_offset, entries[0].summary.last_offset), (Offset(2), Offset(5)));
    assert_eq!(disk.read(&entries[0].path()).expect("memory"), [2, 4].map(batch_at).concat());
}

#[test]
fn with_flush_messages_1_a_power_failure_during_a_roll_leaves_a_prefix() {
    let config = LogConfig { flush_messages: 1, segment_bytes: 200, ..LogConfig::default() };
    let batches = [0, 2, 4, 6, 8].map(batch_at).concat();
    for seed in 0..100 {
        let disk = MemDisk::new();
        create(&disk, config.clone()).append_as_follower(&batches, LeaderEpoch(0), NOW).expect("in order");
        disk.lose_power(&mut fastrand::Rng::with_seed(seed));
        let log = open(&disk, &config, Evidence::Unknown);
        assert!(batches.starts_with(&disk.files_with(Path::new(DIR), ".log").concat()), "seed {seed}");
        assert_eq!(log.damage(), None, "seed {seed}");
    }
}

#[test]
fn the_empty_segment_of_a_failed_roll_does_not_end_the_log() {
    let disk = MemDisk::new();
    create(&disk, LogConfig::default())
        .append_as_follower(&[0, 2, 4].map(batch_at).concat(), LeaderEpoch(0), NOW)
        .expect("in order");
    put(&disk, "00000000000000000002.log", b"");
    assert_eq!(open(&disk, &LogConfig::default(), Evidence::SameBoot).end_offset(), Offset(6));
}

/// The segment was truncated because it diverged from the leader. A power loss then undid the
/// truncation and kept the later appends.
#[test]
fn a_truncated_segment_that_reappears_after_a_power_loss_is_removed() {
    for compact in [false, true] {
        let disk = MemDisk::new();
        disk.create_dir_all(Path::new(DIR)).expect("memory");
        let config = LogConfig { compact, ..LogConfig::default() };
        let mut log = open(&disk, &config, Evidence::CleanShutdown);
        let append = |log: &mut Log, sequence, epoch| {
            let mut bytes = batch(7, sequence, 2, 10);
            protocol::records::set_base_offset(&mut bytes, log.end_offset());
            protocol::records::set_partition_leader_epoch(&mut bytes, epoch);
            log.append_as_follower(&bytes, epoch, NOW).expect("the append succeeds");
        };
        append(&mut log, 0, LeaderEpoch(1));
        log.roll(Offset(2), NOW).expect("memory");
        append(&mut log, 2, LeaderEpoch(1));
        let path = Path::new(DIR).join("00000000000000000002.log");
        let removed = disk.read(&path).expect("it is there");
        log.truncate_to(Offset(2), Reason::Diverged, NOW).expect("memory");
        for sequence in [2, 4, 6] {
            append(&mut log, sequence, LeaderEpoch(3));
        }
        let written = read_all(&mut log);
        log.flush_now().expect("memory");
        drop(log);
        put(&disk, "00000000000000000002.log", &removed);
        let mut log = open(&disk, &config, Evidence::Unknown);
        assert_eq!((log.end_offset(), log.segment_count()), (Offset(8), 1), "compact: {compact}");
        assert_eq!(read_all(&mut log), written);
        append(&mut log, 8, LeaderEpoch(3));
    }
}

/// A follower's copy of a compacted log is complete, wherever its own segments end.
#[test]
fn a_copied_gap_is_no_damage() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let config = LogConfig { segment_bytes: 100, compact: true, ..LogConfig::default() };
    let mut log = open(&disk, &config, Evidence::CleanShutdown);
    for base_offset in [0, 10, 20] {
        let mut bytes = batch(7, 2 * (base_offset / 10) as i32, 2, 10);
        protocol::records::set_base_offset(&mut bytes, Offset(base_offset));
        log.append_as_follower(&bytes, LeaderEpoch(0), NOW).expect("the append succeeds");
    }
    let written = read_all(&mut log);
    assert!(log.segment_count() > 1, "a segment for each batch");
    log.flush_now().expect("memory");
    drop(log);
    let options = OpenOptions {
        topic_id: None,
        evidence: Evidence::Unknown,
        recovery_point: Offset(22),
        log_start_offset: Offset::NONE,
        epochs_checksum: None,
        now: NOW,
    };
    let mut log = Log::open(Arc::new(disk), Path::new(DIR), config, &options).expect("opens");
    assert_eq!((log.end_offset(), log.damage()), (Offset(22), None));
    assert_eq!(read_all(&mut log), written);
}

#[test]
fn a_transaction_index_that_a_power_loss_emptied_is_rebuilt() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    let begin = |log: &mut Log, sequence| {
        let guard = log.begin_verification((7, 0), sequence, true, NOW).expect("new").expect("it needs verification");
        let origin = AppendOrigin::Client(Verification::Verified(guard));
        log.append_as_leader(&mut in_transaction(0, sequence), LeaderEpoch(0), origin, NOW).expect("in order");
    };
    begin(&mut log, 0);
    end(&mut log, 0, ControlRecordType::Abort, 0, 0).expect("it is open");
    let aborted = log.aborted_transactions(Offset(0), Offset(2)).expect("memory");
    assert_eq!(aborted.len(), 1);
    // The snapshot at the next segment's start no longer has the transaction.
    log.roll(Offset(2), NOW).expect("memory");
    begin(&mut log, 1);
    put(&disk, "00000000000000000000.txnindex", b"");
    let log = open(&disk, &LogConfig::default(), Evidence::Unknown);
    assert_eq!(log.aborted_transactions(Offset(0), Offset(3)).expect("memory"), aborted);
}

fn in_transaction(epoch: i16, sequence: i32) -> Vec<u8> {
    let spec = BatchSpec {
        producer_id: 7,
        producer_epoch: epoch,
        base_sequence: sequence,
        transactional: true,
        ..Default::default()
    };
    let mut builder = BatchBuilder::new(spec);
    builder.append(NOW.wall_ms, None, Some(b"v"), &[]);
    builder.build()
}

fn end(
    log: &mut Log,
    epoch: i16,
    kind: ControlRecordType,
    coordinator_epoch: i32,
    version: i16,
) -> Result<i64, String> {
    let mut marker = end_txn_marker(7, epoch, kind, coordinator_epoch, NOW.wall_ms);
    let origin = AppendOrigin::Marker { transaction_version: version };
    log.append_as_leader(&mut marker, LeaderEpoch(0), origin, NOW)
        .map(|info| info.first_offset.0)
        .map_err(|e| e.to_string())
}

#[test]
fn a_transaction_begins_only_with_a_fresh_guard_and_ends_once() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    let append = |log: &mut Log, mut batch: Vec<u8>, verification| {
        log.append_as_leader(&mut batch, LeaderEpoch(0), AppendOrigin::Client(verification), NOW)
            .map_err(|e| e.to_string())
    };
    let refused = |code: ErrorCode| Err(code.to_string());
    let first = in_transaction(0, 0);
    assert_eq!(append(&mut log, first.clone(), Verification::Open).map(drop), refused(ErrorCode::InvalidTxnState));
    let guard = log.begin_verification((7, 0), 0, true, NOW).expect("new").expect("it needs verification");
    append(&mut log, first, Verification::Verified(guard)).expect("verified");
    let second = in_transaction(0, 1);
    assert_eq!(log.begin_verification((7, 0), 1, true, NOW), Ok(None), "open");
    append(&mut log, second, Verification::Open).expect("the append succeeds");
    let mut plain = in_transaction(0, 2);
    plain[22] = 0;
    let crc = crc32c(&plain[21..]);
    plain[17..21].copy_from_slice(&crc.to_be_bytes());
    assert_eq!(append(&mut log, plain, Verification::Open).map(drop), refused(ErrorCode::InvalidTxnState));
    assert_eq!(log.last_stable_offset(Offset(2)), Offset(0));

    assert_eq!(end(&mut log, 0, ControlRecordType::Abort, 3, 2), Err(ErrorCode::InvalidProducerEpoch.to_string()));
    assert_eq!(end(&mut log, 1, ControlRecordType::Abort, 3, 2), Ok(2));
    assert_eq!(log.last_stable_offset(Offset(3)), Offset(0), "the end is not replicated");
    log.on_high_watermark(Offset(3));
    assert_eq!(log.last_stable_offset(Offset(3)), Offset(3));
    let aborted = log.aborted_transactions(Offset(0), Offset(3)).expect("memory");
    assert_eq!(
        aborted.iter().map(|t| (t.first_offset, t.last_offset, t.last_stable_offset)).collect::<Vec<_>>(),
        [(Offset(0), Offset(2), Offset(3))]
    );
    assert_eq!(end(&mut log, 1, ControlRecordType::Abort, 3, 2), Ok(3), "sent again");
    assert_eq!(
        end(&mut log, 2, ControlRecordType::Abort, 2, 2),
        Err(ErrorCode::TransactionCoordinatorFenced.to_string())
    );

    // A batch that was in flight when its transaction ended cannot open a new one, even with a
    // guard.
    let late = in_transaction(0, 2);
    assert_eq!(
        append(&mut log, late, Verification::Verified(guard)).map(drop),
        refused(ErrorCode::InvalidProducerEpoch)
    );
    let next = in_transaction(1, 0);
    assert_eq!(
        append(&mut log, next.clone(), Verification::Verified(guard)).map(drop),
        refused(ErrorCode::InvalidTxnState)
    );
    let guard = log.begin_verification((7, 1), 0, true, NOW).expect("new").expect("it needs verification");
    // A repeated marker of the previous transaction does not end the one that is being verified.
    end(&mut log, 1, ControlRecordType::Abort, 3, 2).expect("again");
    let skipped = in_transaction(1, 1);
    assert_eq!(
        append(&mut log, skipped, Verification::Verified(guard)).map(drop),
        refused(ErrorCode::OutOfOrderSequenceNumber)
    );
    let at = append(&mut log, next, Verification::Verified(guard)).expect("verified").first_offset;
    // After a restart the state is rebuilt from the batches alone.
    drop(log);
    let mut log = open(&disk, &LogConfig::default(), Evidence::SameBoot);
    log.on_high_watermark(at);
    assert_eq!(log.last_stable_offset(Offset::MAX), at);
    append(&mut log, in_transaction(1, 1), Verification::Open).expect("the append succeeds");
    end(&mut log, 2, ControlRecordType::Commit, 3, 2).expect("ends");
    log.on_high_watermark(log.end_offset());
    assert_eq!(log.last_stable_offset(log.end_offset()), log.end_offset());
}

/// A node has thousands of logs, and most of them are unchanged when it stops.
#[test]
fn closing_a_log_syncs_only_unflushed_changes() {
    let disk = MemDisk::new();
    let config = LogConfig::default();
    // With this fault planted, any sync fails the close.
    let close = |mut log: Log| {
        disk.plant(DIR, Op::Sync, std::io::ErrorKind::Other);
        let closed = log.close();
        disk.heal();
        closed.map(|()| log.end_offset()).map_err(drop)
    };
    let create = || Log::create(Arc::new(disk.clone()), Path::new(DIR), None, config.clone(), NOW).expect("memory");
    assert_eq!(close(create()), Ok(Offset(0)), "there has never been a record");
    let append = |log: &mut Log| {
        let mut bytes = batch(7, 0, 2, 10);
        log.append_as_leader(&mut bytes, LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("memory");
    };
    let mut log = open(&disk, &config, Evidence::CleanShutdown);
    append(&mut log);
    assert_eq!(close(log), Err(()), "a power loss would lose records");
    let mut log = open(&disk, &config, Evidence::SameBoot);
    log.close().expect("a disk that works");
    drop(log);
    let mut log = open(&disk, &config, Evidence::CleanShutdown);
    assert_eq!(read_all(&mut log).len(), log.size_bytes() as usize);
    assert_eq!(close(log), Ok(Offset(2)), "unchanged since a clean shutdown");
    let mut log = open(&disk, &config, Evidence::CleanShutdown);
    log.truncate_fully_and_start_at(Offset(0), NOW).expect("memory");
    assert_eq!(close(log), Err(()), "a power loss would bring the old records back");
}

#[test]
fn the_batches_in_the_value_of_a_torn_batch_do_not_join_the_log() {
    let mut outer = BatchBuilder::new(BatchSpec { base_offset: Offset(2), ..Default::default() });
    outer.append(0, None, Some(&[batch_at(1_000), batch_at(1_002), vec![1; 4_200]].concat()), &[]);
    let whole = [batch_at(0), outer.build()].concat();
    for padding in [0, 1_000] {
        let disk = MemDisk::new();
        disk.put(Path::new(DIR).join("00000000000000000000.log"), &[&whole[..4_096], &vec![0; padding]].concat());
        assert_eq!(open(&disk, &small_segments(), Evidence::SameBoot).end_offset(), Offset(2));
    }
}

#[test]
fn a_batch_with_a_damaged_length_and_body_is_not_taken_for_a_torn_one() {
    let (disk, mut bytes) = (MemDisk::new(), Vec::from_iter((0..10).step_by(2).flat_map(batch_at)));
    [9, 30].into_iter().for_each(|at| bytes[batch_at(0).len() + at] ^= 1);
    disk.put(Path::new(DIR).join("00000000000000000000.log"), &bytes);
    assert_eq!(open(&disk, &small_segments(), Evidence::SameBoot).end_offset(), Offset(10));
}

#[test]
fn only_a_mirrored_or_paused_log_quarantines_the_records_that_its_leaders_start_has_passed() {
    for (is_mirrored, is_retention_paused) in [(false, false), (true, false), (false, true)] {
        let mut log = create(&MemDisk::new(), LogConfig { is_mirrored, is_retention_paused, ..LogConfig::default() });
        log.append_as_leader(&batch(-1, -1, 2, 10), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("accepted");
        let mut work =
            log.begin_truncation(crate::Truncation::StartOver(crate::LeaderStart::unrequested(Offset(9))), NOW);
        work.run();
        assert!(log.end_truncation(*work).expect("memory").is_none());
        let kept = Vec::from_iter(log.take_quarantined().iter().map(|entry| (entry.reason, entry.summary.last_offset)));
        assert_eq!(
            kept,
            Vec::from_iter((is_mirrored || is_retention_paused).then_some((Reason::ExpiredByLeader, Offset(1))))
        );
        assert_eq!((log.log_start_offset(), log.user_deleted_end()), (Offset(9), Offset(0)));
    }
}

#[test]
fn only_a_segment_that_was_too_old_at_its_append_stays_for_another_retention() {
    const DAY_MS: i64 = 86_400_000;
    // The days of the append and of the check count from the records' timestamps.
    for (appended, checked, expires) in [(30, 36, false), (30, 38, true), (6, 8, true), (365, 8, true)] {
        let config = LogConfig { retention_ms: 7 * DAY_MS, ages_from_append: true, ..LogConfig::default() };
        let mut log = create(&MemDisk::new(), config);
        let day = |days| Now { wall_ms: NOW.wall_ms + days * DAY_MS, ..NOW };
        let batch = batch(-1, -1, 2, 10);
        log.append_as_leader(&batch, LeaderEpoch(0), AppendOrigin::Internal, day(appended)).expect("accepted");
        assert_eq!(log.apply_retention(Offset(2), day(checked)).expect("memory"), expires, "{appended} {checked}");
    }
}

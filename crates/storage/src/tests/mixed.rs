//! Tests with logs from old clusters: messages of formats 0 and 1, records without timestamps, and
//! deletions in the middle of batches and transactions.

use super::*;

const OLD: [&[u8]; 2] = [
    include_bytes!("../../../protocol/tests/golden/old-0.log"),
    include_bytes!("../../../protocol/tests/golden/old-1.log"),
];
const DAY_MS: i64 = 86_400_000;

fn later(ms: i64) -> Now {
    Now { mono_ms: ms, wall_ms: NOW.wall_ms + ms }
}

fn timed(timestamps: &[i64]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    timestamps.iter().for_each(|timestamp| builder.append(*timestamp, Some(b"k"), Some(b"value"), &[]));
    builder.build()
}

fn empty(config: &LogConfig) -> (MemDisk, Log) {
    let disk = MemDisk::new();
    disk.set_time(NOW.wall_ms);
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let log = open(&disk, config, Evidence::CleanShutdown);
    (disk, log)
}

#[test]
fn a_log_of_old_messages_opens_completely_and_accepts_appends() {
    for (magic, old) in OLD.iter().enumerate() {
        for evidence in [Evidence::CleanShutdown, Evidence::SameBoot, Evidence::Unknown] {
            let (disk, log) = empty(&LogConfig::default());
            drop(log);
            disk.remove_file(&Path::new(DIR).join("00000000000000000000.log")).expect("empty");
            put(&disk, "00000000000000000100.log", old);
            let mut log = open(&disk, &LogConfig::default(), evidence);
            let end = Offset(if magic == 0 { 120 } else { 140 });
            assert_eq!((log.log_start_offset(), log.end_offset(), log.latest_epoch()), (Offset(100), end, None));
            assert_eq!(read_all(&mut log), *old);
            let plan = log.read(Offset(107), 1, true, None).expect("in range").bytes().expect("memory");
            assert_eq!(
                Batch::parse(&plan).expect("a whole message").header.last_offset(),
                Offset(109),
                "the wrapper message that contains the record"
            );
            let by_time = |log: &mut Log, t| log.search_now(Some(t)).expect("memory").map(|found| found.offset);
            match magic {
                0 => {
                    assert_eq!((by_time(&mut log, 1), log.search_now(None).expect("memory")), (None, None))
                }
                _ => {
                    assert_eq!(by_time(&mut log, 1_500_000_002_108), Some(Offset(110)));
                    assert_eq!(log.search_now(None).expect("memory").map(|found| found.offset), Some(Offset(120)));
                }
            }
            log.append_as_leader(&mut timed(&[NOW.wall_ms]), LeaderEpoch(3), CLIENT, NOW).expect("the append succeeds");
            assert_eq!(log.epochs().epoch_at(end), Some(LeaderEpoch(3)));
            let (written, mut copy) = (read_all(&mut log), empty(&LogConfig::default()).1);
            copy.truncate_fully_and_start_at(Offset(100), NOW).expect("memory");
            copy.append_as_follower(&written, LeaderEpoch(3), NOW).expect("as the leader has them");
            assert_eq!(read_all(&mut copy), written);
            assert_eq!(copy.epochs().entries(), log.epochs().entries());
            log.close().expect("memory");
            let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
            assert_eq!(read_all(&mut log), written);
            log.truncate_to(Offset(109), Reason::Diverged, NOW).expect("memory");
            assert!(log.end_offset() <= Offset(109), "a message is truncated as a whole");
        }
    }
    let mut damaged = OLD[1].to_vec();
    damaged[60] ^= 1;
    let mut copy = empty(&LogConfig::default()).1;
    assert!(copy.append_as_follower(&damaged, LeaderEpoch(3), NOW).is_err(), "followers verify the checksum");
}

#[test]
fn only_its_checkpoint_shows_that_a_log_of_old_messages_has_lost_its_oldest_segment() {
    for (log_start_offset, unconfirmed) in
        [(-1, None), (100, None), (0, Some(Offset(0)..Offset(100))), (40, Some(Offset(40)..Offset(100)))]
    {
        let disk = MemDisk::new();
        disk.put(Path::new(DIR).join("00000000000000000100.log"), OLD[1]);
        let evidence = Evidence::CleanShutdown;
        let options = OpenOptions {
            topic_id: None,
            evidence,
            recovery_point: Offset(0),
            log_start_offset: Offset(log_start_offset),
            epochs_checksum: None,
            now: NOW,
        };
        let log = Log::open(std::sync::Arc::new(disk), Path::new(DIR), LogConfig::default(), &options).expect("opens");
        assert_eq!(log.unconfirmed_offsets(), unconfirmed);
        assert_eq!(log.start_checkpoint(), Some(log.log_start_offset()));
    }
}

/// The unreadable batch may be of a later format, so its bytes must be kept.
#[test]
fn an_unreadable_batch_after_a_clean_shutdown_is_quarantined() {
    let (disk, mut log) = empty(&LogConfig::default());
    log.append_as_leader(&mut timed(&[1]), LeaderEpoch(0), CLIENT, NOW).expect("memory");
    log.close().expect("memory");
    drop(log);
    let path = Path::new(DIR).join("00000000000000000000.log");
    let mut bytes = disk.read(&path).expect("memory");
    let mut later = bytes.clone();
    later[16] = 3;
    bytes.extend_from_slice(&later);
    put(&disk, "00000000000000000000.log", &bytes);
    let options = OpenOptions {
        topic_id: None,
        evidence: Evidence::CleanShutdown,
        recovery_point: Offset(0),
        log_start_offset: Offset::NONE,
        epochs_checksum: None,
        now: NOW,
    };
    let opened = Log::open(std::sync::Arc::new(disk.clone()), Path::new(DIR), LogConfig::default(), &options);
    let mut log = opened.expect("the readable part is served");
    assert!(log.has_lost_records() && log.end_offset() == Offset(1));
    assert_eq!(disk.read(&log.take_quarantined()[0].path()).expect("memory"), later);
}

/// The recent record lies in the middle, so neither the shortened index nor the segment's last batches reveal it.
#[test]
fn retention_reads_the_batches_before_it_believes_a_time_index() {
    let config =
        LogConfig { retention_ms: DAY_MS, index_interval_bytes: 0, segment_ms: i64::MAX, ..LogConfig::default() };
    let (disk, mut log) = empty(&config);
    for timestamp in [5, 6, NOW.wall_ms, 2, 1] {
        log.append_as_leader(&mut timed(&[timestamp]), LeaderEpoch(0), CLIENT, NOW).expect("memory");
    }
    log.roll(Offset(5), NOW).and_then(|()| log.close()).expect("memory");
    let name = "00000000000000000000.timeindex";
    put(&disk, name, &disk.read(&Path::new(DIR).join(name)).expect("memory")[..12]);
    let mut log = open(&disk, &config, Evidence::CleanShutdown);
    assert!(!log.apply_retention(Offset(5), NOW).expect("memory"));
    assert!(log.apply_retention(Offset(5), later(DAY_MS + 1)).expect("memory"));
}

#[test]
fn records_without_a_timestamp_are_as_old_as_their_file() {
    let config = LogConfig { retention_ms: DAY_MS, min_compaction_lag_ms: DAY_MS, ..LogConfig::default() };
    let (disk, mut log) = empty(&config);
    log.append_as_leader(&mut timed(&[-1, -1]), LeaderEpoch(0), CLIENT, NOW).expect("memory");
    log.roll(Offset(2), NOW).expect("memory");
    let end = log.end_offset();
    assert!(!log.apply_retention(end, later(DAY_MS)).expect("memory"));
    assert_eq!(log.search_now(None).expect("memory"), None);
    assert!(disk.read(&Path::new(DIR).join("00000000000000000000.timeindex")).expect("memory").is_empty());
    // A much later restart does not change their age.
    for evidence in [Evidence::SameBoot, Evidence::Unknown] {
        let mut log = open_at(&disk, &config, evidence, later(10 * DAY_MS));
        assert!(!log.apply_retention(end, later(DAY_MS)).expect("memory"));
        let cleanable = log.cleanable(end, later(DAY_MS - 1)).expect("memory");
        assert!(cleanable.is_none_or(|c| c.dirty_bytes == 0), "too young");
        assert!(log.cleanable(end, later(DAY_MS + 1)).expect("memory").is_some_and(|c| c.dirty_bytes > 0));
    }
    let mut log = open_at(&disk, &config, Evidence::SameBoot, later(10 * DAY_MS));
    assert!(log.apply_retention(end, later(DAY_MS + 1)).expect("memory"));
    assert_eq!(log.log_start_offset(), end);
}

/// After any deletion, the last stable offset is within the log, and timestamp lookups match its
/// records.
#[test]
fn random_deletions_old_messages_and_transactions_match_a_model() {
    for seed in 0..40 {
        run_mixed_operations(seed);
    }
}

struct Model {
    /// The offset and timestamp of every record that was ever written, except for markers.
    records: Vec<(Offset, i64)>,
    open_from: Option<Offset>,
    /// The offsets that the open transaction has written.
    unstable: Vec<Offset>,
}

fn run_mixed_operations(seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let config = LogConfig {
        segment_bytes: 3000,
        index_interval_bytes: 150,
        index_bytes: 400,
        retention_ms: -1,
        segment_ms: i64::MAX,
        ..LogConfig::default()
    };
    let (disk, mut log) = empty(&config);
    let mut model = Model { records: Vec::new(), open_from: None, unstable: Vec::new() };
    if let Some(old) = OLD.get(rng.usize(0..3)) {
        log.truncate_fully_and_start_at(Offset(100), NOW).expect("memory");
        log.append_as_follower(old, LeaderEpoch(0), NOW).expect("old messages");
        let mut scratch = protocol::records::Scratch::default();
        for batch in Batches::new(old).flatten() {
            model
                .records
                .extend(batch.records(&mut scratch).expect("valid").flatten().map(|r| (r.offset, r.timestamp)));
        }
    }
    let mut sequence = 0;
    for step in 0..200 {
        let end = log.end_offset();
        match rng.u32(0..12) {
            0 => {
                let start = log.log_start_offset();
                let evidence =
                    *rng.choice(&[Evidence::CleanShutdown, Evidence::SameBoot, Evidence::Unknown]).expect("three");
                if evidence == Evidence::CleanShutdown {
                    log.close().expect("memory");
                }
                let disk: DiskRef = std::sync::Arc::new(disk.clone());
                let options = OpenOptions {
                    topic_id: None,
                    evidence,
                    recovery_point: Offset(0),
                    log_start_offset: start,
                    epochs_checksum: None,
                    now: NOW,
                };
                log = Log::open(disk, Path::new(DIR), config.clone(), &options).expect("opens");
                assert_eq!((log.log_start_offset(), log.end_offset()), (start, end), "seed {seed} step {step}");
                // Recovery may forget only those records of a transaction that are below the log
                // start.
                log.on_high_watermark(end);
                let stable = log.last_stable_offset(end);
                let first = model.unstable.iter().find(|offset| **offset >= start).copied().unwrap_or(end);
                assert!((start..=first).contains(&stable), "seed {seed} step {step}: {stable} instead of {first}");
                model.open_from = log.producers.first_unstable_offset().map(|_| stable);
                model.unstable.retain(|offset| *offset >= start);
                match log.producers.get(7).map(|entry| entry.last_sequence()) {
                    None => {}
                    // Only the producer's marker remains.
                    Some(-1) => sequence = 0,
                    Some(last) => assert_eq!(last + 1, sequence, "seed {seed} step {step}"),
                }
            }
            1 => log.set_log_start(Offset(rng.i64(log.log_start_offset().0..=end.0)), NOW).expect("memory"),
            2 if model.open_from.is_some() => {
                let kind = if rng.bool() { ControlRecordType::Abort } else { ControlRecordType::Commit };
                super::end(&mut log, 0, kind, 0, 0).expect("it is open");
                model.open_from = None;
                model.unstable.clear();
            }
            3 | 4 => {
                let guard = log.begin_verification((7, 0), sequence, false, NOW).expect("of this epoch");
                let verification = guard.map_or(Verification::Open, Verification::Verified);
                let mut batch = in_transaction(0, sequence);
                let written = log.append_as_leader(&mut batch, LeaderEpoch(0), AppendOrigin::Client(verification), NOW);
                model.open_from.get_or_insert(written.expect("in order").first_offset);
                model.records.push((end, NOW.wall_ms));
                model.unstable.push(end);
                sequence += 1;
            }
            _ => {
                let times: Vec<i64> =
                    (0..rng.i64(1..6)).map(|_| if rng.bool() { -1 } else { rng.i64(0..1 << 40) }).collect();
                log.append_as_leader(&mut timed(&times), LeaderEpoch(0), CLIENT, NOW).expect("memory");
                model.records.extend((end.0..).map(Offset).zip(times));
            }
        }
        log.on_high_watermark(log.end_offset());
        log.check();
        check_against(&mut log, &model, &mut rng, &format!("seed {seed} step {step}"));
    }
}

fn check_against(log: &mut Log, model: &Model, rng: &mut fastrand::Rng, context: &str) {
    let (start, end) = (log.log_start_offset(), log.end_offset());
    let stable = model.open_from.map_or(end, |first| first.max(start));
    assert_eq!(log.last_stable_offset(end), stable, "{context}");
    let target = rng.i64(0..1 << 40);
    let expected = model.records.iter().find(|(offset, time)| *offset >= start && *time >= target);
    let found = log.search_now(Some(target)).expect("memory").map(|found| (found.offset, found.timestamp));
    // Markers have timestamps too, which are later than any that this test looks up.
    let is_marker = |(offset, _): (Offset, i64)| !model.records.iter().any(|(known, _)| *known == offset);
    match found {
        Some(marker) if is_marker(marker) => {
            assert!(expected.is_none_or(|(offset, _)| *offset > marker.0), "{context}")
        }
        _ => assert_eq!(found, expected.copied(), "{context}"),
    }
    let first = log.first_segment_base();
    let latest = model.records.iter().filter(|(offset, _)| *offset >= first).map(|(_, time)| *time).max();
    let found = log.search_now(None).expect("memory").map(|found| found.timestamp);
    assert!(found.unwrap_or(-1) >= latest.unwrap_or(-1), "{context}: {found:?} {latest:?}");
}

//! A node may have more logs than file descriptors.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::records::{BatchBuilder, BatchSpec};
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset};
use storage::real::RealDisk;
use storage::{AppendOrigin, ColdRead, Evidence, Log, LogConfig, OpenOptions, ReadAnswer, RecordQuery, Verification};

const NOW: Now = Now { mono_ms: 0, wall_ms: 1_700_000_100_000 };

fn open(dir: &Path, config: &LogConfig, evidence: Evidence) -> Log {
    std::fs::create_dir_all(dir).expect("a directory");
    let options = OpenOptions {
        topic_id: None,
        evidence,
        recovery_point: Offset(0),
        log_start_offset: Offset::NONE,
        epochs_checksum: None,
        now: NOW,
    };
    Log::open(Arc::new(RealDisk::default()), dir, config.clone(), &options).expect("opens")
}

/// Counts the files below `dir` that this process has open.
fn open_below(dir: &Path) -> usize {
    let own = std::fs::read_dir("/proc/self/fd").expect("Linux has it").flatten();
    own.filter_map(|entry| std::fs::read_link(entry.path()).ok()).filter(|path| path.starts_with(dir)).count()
}

fn scratch(name: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("zwirn-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    dir
}

#[test]
fn a_log_without_records_has_no_file_open() {
    let dir = scratch("empty");
    for evidence in [Evidence::CleanShutdown, Evidence::SameBoot, Evidence::Unknown] {
        let logs: Vec<Log> =
            (0..20).map(|n| open(&dir.join(format!("t-{n}")), &LogConfig::default(), evidence)).collect();
        assert_eq!(open_below(&dir), 0, "{evidence:?}");
        drop(logs);
    }
    std::fs::remove_dir_all(dir).expect("ours");
}

#[test]
fn a_log_of_many_segments_has_the_last_two_open() {
    let dir = scratch("segments");
    let config = LogConfig { segment_bytes: 300, ..LogConfig::default() };
    let mut log = open(&dir, &config, Evidence::CleanShutdown);
    for n in 0..100 {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(n, None, Some(&[b'x'; 100]), &[]);
        let origin = AppendOrigin::Client(Verification::Open);
        log.append_as_leader(&mut builder.build(), LeaderEpoch(0), origin, NOW).expect("free space");
    }
    assert!(log.segment_count() > 20);
    assert_eq!(open_below(&dir), 2);
    // A closed segment can still be read.
    let first = log.read(Offset(0), 1 << 20, true, None).expect("in range").bytes().expect("there");
    assert!(!first.is_empty());
    (0..2).for_each(|_| log.poll(NOW).expect("a disk that works"));
    assert_eq!(open_below(&dir), 1, "idle segments are closed");
    std::fs::remove_dir_all(dir).expect("ours");
}

#[test]
fn readers_of_an_old_segment_share_one_descriptor_and_close_it() {
    let dir = scratch("readers");
    let mut log = open(&dir, &LogConfig { segment_bytes: 30_000, ..LogConfig::default() }, Evidence::CleanShutdown);
    for n in 0..10 {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(n, None, Some(&[b'x'; 20_000]), &[]);
        log.append_as_leader(&builder.build(), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("free space");
    }
    let mut read = |offset| {
        let query = RecordQuery { offset, upto: Offset::MAX, bytes_max: 1, with_aborted: false, with_bytes: false };
        let mut reads = [log.cold_read(query).expect("in range")];
        ColdRead::run_all(&mut reads);
        let [read] = reads;
        let Ok(ReadAnswer::Records(records)) = log.finish_read(read) else { panic!("no records at {offset}") };
        records
    };
    let unsent: Vec<_> = (0..5).map(|_| read(Offset(0))).collect();
    assert!(open_below(&dir) <= 3);
    drop(unsent);
    (0..10).for_each(|offset| drop(read(Offset(offset))));
    assert_eq!(open_below(&dir), 2);
    std::fs::remove_dir_all(dir).expect("ours");
}

//! The disk space that segments take on a real file system.
#![cfg(target_os = "linux")]

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::records::{BatchBuilder, BatchSpec};
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset};
use rustix::fs::{FallocateFlags, fallocate};
use storage::real::RealDisk;
use storage::{AppendOrigin, Evidence, Log, LogConfig, OpenOptions};

const NOW: Now = Now { mono_ms: 0, wall_ms: 1_700_000_000_000 };

/// Returns a log with 2 MiB of records, and the path of its segment.
fn filled(name: &str) -> (Log, PathBuf) {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name).join("t-0");
    let _ = fs::remove_dir_all(&dir);
    let mut log = Log::create(Arc::new(RealDisk::default()), &dir, None, LogConfig::default(), NOW).expect("a new log");
    let mut batch = BatchBuilder::new(BatchSpec::default());
    batch.append(NOW.wall_ms, None, Some(&vec![1; 2 << 20]), &[]);
    log.append_as_leader(&batch.build(), LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("free space");
    let path = log.segment_path(Offset(0));
    (log, path)
}

fn allocated_bytes(path: &Path) -> u64 {
    fs::metadata(path).expect("a segment").blocks() * 512
}

#[test]
fn an_append_reserves_no_blocks() {
    let (_log, path) = filled("blocks-append");
    assert!(allocated_bytes(&path) < 8 << 20);
}

#[test]
fn a_start_frees_reserved_blocks_and_keeps_the_bytes_and_the_time() {
    for evidence in [Evidence::CleanShutdown, Evidence::SameBoot, Evidence::Unknown] {
        let (mut log, path) = filled("blocks-start");
        log.close().expect("free space");
        let file = File::options().write(true).open(&path).expect("a segment");
        if fallocate(&file, FallocateFlags::KEEP_SIZE, 0, 18 << 20).is_err() {
            return println!("this file system cannot reserve blocks");
        }
        let state = || (fs::read(&path).expect("a segment"), file.metadata().and_then(|meta| meta.modified()).ok());
        let before = state();
        let options = OpenOptions {
            topic_id: None,
            evidence,
            recovery_point: Offset(1),
            log_start_offset: Offset::NONE,
            epochs_checksum: None,
            now: NOW,
        };
        Log::open(Arc::new(RealDisk::default()), log.dir(), LogConfig::default(), &options).expect("opens");
        assert!(allocated_bytes(&path) < 8 << 20, "{evidence:?}");
        assert!(state() == before, "{evidence:?}");
    }
}

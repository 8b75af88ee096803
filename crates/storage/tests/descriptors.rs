//! A process without free file descriptors. The test has a process of its own, because it lowers the limit.

use std::sync::Arc;

use protocol::records::{BatchBuilder, BatchSpec};
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use storage::checkpoint::has_too_many_files;
use storage::real::RealDisk;
use storage::{AppendOrigin, Log, LogConfig};

const NOW: Now = Now { mono_ms: 0, wall_ms: 1_700_000_000_000 };

#[test]
fn appends_go_on_and_a_flush_can_be_repeated() {
    let dir = std::env::temp_dir().join(format!("zwirn-descriptors-{}", std::process::id()));
    let config = LogConfig { index_interval_bytes: 0, ..LogConfig::default() };
    let mut log = Log::create(Arc::new(RealDisk::default()), &dir, None, config, NOW).expect("a writable directory");
    let mut append = || {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(NOW.wall_ms, None, Some(b"x"), &[]);
        log.append_as_leader(&mut builder.build(), LeaderEpoch(0), AppendOrigin::Internal, NOW)
            .expect("the segment is open")
            .first_offset
    };
    append();
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).expect("a lower limit");
    // The index is due for several writes during these appends.
    (1..1_000).for_each(|offset| assert_eq!(append(), Offset(offset)));
    let work = log.begin_flush().expect("unflushed records");
    assert!(has_too_many_files(&work.run().expect_err("the directory cannot be opened")));
    setrlimit(Resource::Nofile, limit).expect("the old limit");
    work.run().expect("descriptors are free again");
    std::fs::remove_dir_all(dir).expect("ours");
}

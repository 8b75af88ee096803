//! The worker threads of the log directories. Each directory has its own, so a disk that hangs takes none from another.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use broker::{Job, Output, WorkId};
use storage::FlushWork;

use crate::thread_pool::{Priority, ThreadPool};
use crate::workers::{JobResult, Results};
use crate::{clock, logging};

/// Disks handle a few concurrent operations of one kind well, and more threads would only wait for each other.
const THREADS_MAX: usize = 4;
/// Concurrent fsyncs share the file system's journal commits and the device's cache flushes.
const SYNC_THREADS_MAX: usize = 32;
/// A write that takes this long marks its disk as slow.
const SLOW_WRITE: Duration = Duration::from_millis(10);
/// The event loops write to a slow disk themselves again once its writes have been quick for this long.
const SLOW_FOR_MS: i64 = 2_000;

/// Its queue has one flush and one write for each log, and one read for each fetch.
type Pool = Arc<ThreadPool<(WorkId, Job)>>;

/// Each kind of work has its own pool, so that neither an fsync nor a consumer of old records delays an append.
struct Disk {
    root: PathBuf,
    writers: Pool,
    syncers: Pool,
    flushers: Pool,
    readers: Pool,
    /// The writes that have stalled an event loop's thread and have not returned.
    stalled: AtomicUsize,
    slow_until_ms: Arc<AtomicI64>,
}

pub struct DiskThreads {
    /// The longest root comes first. The last disk takes work without a known path.
    disks: Vec<Disk>,
    results: Arc<Results>,
}

impl DiskThreads {
    pub fn new(mut roots: Vec<PathBuf>, results: Arc<Results>) -> Arc<DiskThreads> {
        roots.push(PathBuf::new());
        roots.sort_by_key(|root| std::cmp::Reverse(root.as_os_str().len()));
        let disks = roots.into_iter().enumerate().map(|(index, root)| Disk::new(index, root, &results)).collect();
        Arc::new(DiskThreads { disks, results })
    }

    pub fn index_of(&self, path: Option<&Path>) -> usize {
        let path = path.unwrap_or(Path::new(""));
        // Each write names its log directory, and comparing bytes is much cheaper than comparing components.
        let same = self.disks.iter().position(|disk| path.as_os_str() == disk.root.as_os_str());
        let below = || self.disks.iter().position(|disk| path.starts_with(&disk.root));
        same.or_else(below).expect("every path begins with the empty one")
    }

    pub fn is_slow(&self, index: usize) -> bool {
        let disk = &self.disks[index];
        disk.stalled.load(Ordering::Relaxed) > 0 || disk.slow_until_ms.load(Ordering::Relaxed) > clock::mono_ms()
    }

    pub fn on_write_stalled(&self, index: usize) {
        self.disks[index].stalled.fetch_add(1, Ordering::Relaxed);
    }

    pub fn on_stalled_write_done(&self, index: usize, id: WorkId, output: Output) {
        mark_slow(&self.disks[index].slow_until_ms);
        self.disks[index].stalled.fetch_sub(1, Ordering::Relaxed);
        self.results.put(JobResult::Node { id, output, took: Duration::ZERO });
    }

    pub fn submit(&self, id: WorkId, job: Job) {
        let disk = &self.disks[self.index_of(job.path())];
        let pool = match &job {
            Job::Flush(work) if work.syncs_open_files() => &disk.syncers,
            Job::Write(_) => &disk.writers,
            Job::Read(_)
            | Job::ColdReads(_)
            | Job::Scrub(_)
            | Job::ScrubMetadata(_)
            | Job::ReadForRepair(_)
            | Job::Digest(_)
            | Job::Merge(_) => &disk.readers,
            _ => &disk.flushers,
        };
        if let Err(refused) = pool.submit((id, job)) {
            logging::end(&format!("the node cannot start a thread for its disks: {}", refused.1));
        }
    }
}

impl Disk {
    fn new(index: usize, root: PathBuf, results: &Arc<Results>) -> Disk {
        let slow_until_ms = Arc::<AtomicI64>::default();
        let pool = |name: &str, threads_max, priority| {
            let (results, slow_until_ms) = (results.clone(), slow_until_ms.clone());
            let serve = move |(id, job)| results.put(run(id, job, &slow_until_ms));
            ThreadPool::new(format!("{name}-{index}"), threads_max, priority, serve)
        };
        Disk {
            root,
            writers: pool("writer", THREADS_MAX, Priority::Normal),
            syncers: pool("syncer", SYNC_THREADS_MAX, Priority::Normal),
            // Creating or deleting thousands of logs keeps all flushers on a processor, which the requests need too.
            flushers: pool("flusher", THREADS_MAX, Priority::Background),
            readers: pool("reader", THREADS_MAX, Priority::Normal),
            stalled: AtomicUsize::new(0),
            slow_until_ms,
        }
    }
}

fn mark_slow(slow_until_ms: &AtomicI64) {
    slow_until_ms.store(clock::mono_ms() + SLOW_FOR_MS, Ordering::Relaxed);
}

fn run(id: WorkId, job: Job, slow_until_ms: &AtomicI64) -> JobResult {
    let begun = Instant::now();
    let output = match job {
        Job::Flush(work) => Output::Flush(flush(&work)),
        job => job.run(),
    };
    let took = begun.elapsed();
    if matches!(output, Output::Write(_)) && took >= SLOW_WRITE {
        mark_slow(slow_until_ms);
    }
    JobResult::Node { id, output, took }
}

/// Waits for a file descriptor if clients hold all of them: a file that could not be opened has not failed its fsync.
fn flush(work: &FlushWork) -> std::io::Result<()> {
    const RETRY: Duration = Duration::from_millis(50);
    const RETRIES_PER_MESSAGE: u64 = 200;
    let mut retries = 0;
    loop {
        match work.run() {
            Err(error) if storage::checkpoint::has_too_many_files(&error) => {
                if retries % RETRIES_PER_MESSAGE == 0 {
                    tracing::error!(%error, "too many files are open, and a flush waits: raise the limit (ulimit -n, LimitNOFILE of a service)");
                }
                retries += 1;
                std::thread::sleep(RETRY);
            }
            result => return result,
        }
    }
}

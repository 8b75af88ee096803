//! Worker threads for jobs that block or take long, such as name lookups, handshakes and compaction. Results
//! return through the loop's waker.

use std::collections::HashMap;
use std::hash::RandomState;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{io, thread};

use broker::{ConnId, LinkId, Output, WorkId};
use credentials::{ClientExchange, ServerExchange};
use metadata::config::{Listener, NodeConfig};
use mio::net::TcpListener;
use mio::{Token, Waker};
use security::external::Verdict;
use tls::Session;

use crate::connection_limits::per_ip_max;
use crate::credential_providers::{ClientStep, ServerStep};
use crate::disk_threads::DiskThreads;
use crate::http::Audience;
use crate::ip_family::IpPreference;
use crate::metrics::{self, Facts, Names, Process};
use crate::secured::{KeyReload, NewKeys, ReloadedKeys};
use crate::sockets::listen_at;
use crate::thread_pool::{Priority, ThreadPool};

/// Lookups have their own threads, so that a silent name server delays neither an fsync nor the lookups of other names.
const RESOLVERS: usize = 16;
/// Handshakes have their own threads, because they use the CPU and many clients make a long queue.
const HANDSHAKERS: usize = 2;
/// The node limits how many of these jobs run at once, so none waits for a thread.
const ONE_FOR_EACH_JOB: usize = usize::MAX;
/// Incoming and outgoing logins each have their own threads, so that a slow token endpoint does not block clients'
/// logins.
const LOGIN_THREADS: usize = 2;
/// The next client gets a worker for batches after this time.
const VALIDATION_STEP: Duration = Duration::from_millis(20);
/// A throttled cleaner checks its rate at least this often.
const THROTTLE_POLL: Duration = Duration::from_millis(100);

pub enum Job {
    Node { id: WorkId, job: broker::Job },
    Resolve { host: String },
    ResolveLimits { overrides: String },
    TryConfig { id: WorkId, listeners: Vec<Listener>, backlog: i32, keys: Vec<NewKeys> },
    Listen { listener: Listener, backlog: i32 },
    Handshake { token: Token, session: Box<Session>, received: Vec<u8> },
    LookAtKeys { look: KeyReload },
    MakePage { facts: Box<Facts>, names: Names, alias_key: Option<RandomState> },
    VerifyLogin { id: WorkId, conn: ConnId, work: ServerStep },
    ProduceLogin { id: WorkId, link: LinkId, work: ClientStep },
}

pub enum JobResult {
    Node { id: WorkId, output: Output, took: Duration },
    Resolved { host: String, addresses: io::Result<Vec<SocketAddr>> },
    ResolvedLimits { overrides: String, limits: HashMap<IpAddr, i32> },
    Listening { listener: Listener, result: Result<TcpListener, String> },
    HandshakeStep { token: Token, session: Box<Session>, result: Result<(), String> },
    LookedAtKeys { found: Vec<ReloadedKeys> },
    PageMade { audience: Audience, page: String },
    LoginVerified { id: WorkId, conn: ConnId, exchange: Option<ServerExchange>, verdict: Verdict },
    LoginProduced { id: WorkId, link: LinkId, exchange: Option<ClientExchange>, next: Result<Option<Vec<u8>>, String> },
}

pub struct Workers {
    pub disks: Arc<DiskThreads>,
    remote: Pool,
    names: Pool,
    handshakes: Pool,
    pages: Pool,
    validations: Pool,
    large_batches: Pool,
    patterns: Pool,
    cleanings: Pool,
    server_logins: Pool,
    client_logins: Pool,
    results: Arc<Results>,
    throttle: Arc<CleanerThrottle>,
}

/// The queues have one cleaning per log, one lookup per name, and a few handshakes and logins.
type Pool = Arc<ThreadPool<Job>>;

pub struct Results {
    done: Mutex<Vec<JobResult>>,
    waker: Arc<Waker>,
}

impl Workers {
    pub fn start(waker: Arc<Waker>, config: &NodeConfig) -> io::Result<Workers> {
        let results = Arc::new(Results { done: Mutex::new(Vec::new()), waker });
        let throttle = Arc::new(CleanerThrottle::new(config.log_cleaner_io_max_bytes_per_second));
        let dirs = config.log_dirs.iter().chain([&config.metadata_log_dir]).cloned().collect();
        let pool = |name: &str, threads_max, priority| {
            let (results, throttle) = (results.clone(), throttle.clone());
            ThreadPool::new(name.to_owned(), threads_max, priority, move |job: Job| results.put(job.run(&throttle)))
        };
        // Established connections take precedence over handshakes, metrics scrapes, patterns and remote storage. Most nodes have
        // neither a store nor OAuth or Kerberos logins, so those pools keep no thread.
        Ok(Workers {
            disks: DiskThreads::new(dirs, results.clone()),
            remote: pool("remote-storage", ONE_FOR_EACH_JOB, Priority::Background),
            names: pool("resolver", RESOLVERS, Priority::Normal).keep_thread()?,
            handshakes: pool("handshakes", HANDSHAKERS, Priority::Background).keep_thread()?,
            pages: pool("metrics", 1, Priority::Background).keep_thread()?,
            validations: pool("validation", broker::VALIDATION_WORKERS, Priority::Normal).keep_thread()?,
            large_batches: pool("large-batches", 1, Priority::Normal).keep_thread()?,
            patterns: pool("patterns", 1, Priority::Background).keep_thread()?,
            cleanings: pool("cleaner", ONE_FOR_EACH_JOB, Priority::Normal).keep_thread()?,
            server_logins: pool("sasl-server", LOGIN_THREADS, Priority::Normal),
            client_logins: pool("sasl-client", LOGIN_THREADS, Priority::Normal),
            results,
            throttle,
        })
    }

    /// The new rate also applies to running cleanings.
    pub fn set_cleaner_rate(&self, bytes_per_second: f64) {
        self.throttle.set(bytes_per_second);
    }

    pub fn submit(&self, job: Job) {
        let pool = match job {
            Job::Node { job: broker::Job::Remote(..), .. } => &self.remote,
            Job::Node { job: broker::Job::Clean(_), .. } => &self.cleanings,
            Job::Node { job: broker::Job::DeriveCredential(_) | broker::Job::ProveScram(_), .. } => &self.handshakes,
            Job::Node { job: broker::Job::Validate(ref work), .. } if !work.is_large() => &self.validations,
            Job::Node { job: broker::Job::Validate(_) | broker::Job::EncodeDeadLetters(_), .. } => &self.large_batches,
            Job::Node { job: broker::Job::Match(_), .. } => &self.patterns,
            Job::Node { id, job } => return self.disks.submit(id, job),
            Job::Resolve { .. }
            | Job::ResolveLimits { .. }
            | Job::TryConfig { .. }
            | Job::Listen { .. }
            | Job::LookAtKeys { .. } => &self.names,
            Job::MakePage { .. } => &self.pages,
            Job::Handshake { .. } => &self.handshakes,
            Job::VerifyLogin { .. } => &self.server_logins,
            Job::ProduceLogin { .. } => &self.client_logins,
        };
        // If the process cannot start another thread, the job goes to the one with the least urgent work.
        if let Err(refused) = pool.submit(job) {
            assert!(self.pages.submit(refused.0).is_ok(), "that pool keeps its thread");
        }
    }

    pub fn take_results(&self) -> Vec<JobResult> {
        std::mem::take(&mut *self.results.done.lock().expect("no worker panics with the lock"))
    }
}

impl Job {
    fn run(self, throttle: &CleanerThrottle) -> JobResult {
        match self {
            Job::Node { id, job } => {
                let begun = Instant::now();
                let output = match job {
                    broker::Job::Clean(mut work) => {
                        let is_cancelled = work.cancelled();
                        let result = work.run(&mut |bytes| throttle.spend(bytes, &is_cancelled));
                        Output::Clean(work, result)
                    }
                    broker::Job::Validate(mut work) => {
                        work.step(|| begun.elapsed() < VALIDATION_STEP);
                        Output::Validate(work)
                    }
                    job => job.run(),
                };
                JobResult::Node { id, output, took: begun.elapsed() }
            }
            Job::Resolve { host } => {
                let addresses = IpPreference::from_env().resolve((host.as_str(), 0));
                JobResult::Resolved { host, addresses }
            }
            Job::ResolveLimits { overrides } => {
                JobResult::ResolvedLimits { limits: per_ip_max(&overrides, true), overrides }
            }
            Job::TryConfig { id, listeners, backlog, keys } => {
                // All listeners are open at the same time, which detects conflicts between them.
                let opened: Result<Vec<TcpListener>, String> =
                    listeners.iter().map(|listener| listen_at(listener, backlog)).collect();
                let result = opened.map(drop).and_then(|()| keys.iter().try_for_each(NewKeys::check));
                JobResult::Node { id, output: Output::Trial(result), took: Duration::ZERO }
            }
            Job::Handshake { token, mut session, received } => {
                let result = session.advance_handshake(&received);
                JobResult::HandshakeStep { token, session, result }
            }
            Job::VerifyLogin { id, conn, work } => {
                let (exchange, verdict) = work.run();
                JobResult::LoginVerified { id, conn, exchange, verdict }
            }
            Job::ProduceLogin { id, link, work } => {
                let (exchange, next) = work.run();
                JobResult::LoginProduced { id, link, exchange, next }
            }
            Job::LookAtKeys { look } => JobResult::LookedAtKeys { found: look.run() },
            Job::MakePage { mut facts, names, alias_key } => {
                let audience = if alias_key.is_some() { Audience::Anonymous } else { Audience::Trusted };
                facts.process = Process::look();
                JobResult::PageMade { audience, page: metrics::page(&facts, &names, alias_key) }
            }
            Job::Listen { listener, backlog } => {
                let result = listen_at(&listener, backlog);
                JobResult::Listening { listener, result }
            }
        }
    }
}

impl Results {
    pub fn put(&self, done: JobResult) {
        let mut all = self.done.lock().expect("no worker panics with the lock");
        let is_first = all.is_empty();
        all.push(done);
        drop(all);
        // One wake-up covers all results that arrive before the loop takes them. It fails only if the loop has ended.
        if is_first {
            let _ = self.waker.wake();
        }
    }
}

/// Limits all cleaners together to `log.cleaner.io.max.bytes.per.second`, which may change while they wait.
struct CleanerThrottle {
    state: Mutex<Debt>,
}

struct Debt {
    bytes_per_second: f64,
    /// The bytes that were read or written but not yet waited for, as of `at`.
    bytes: f64,
    at: Instant,
}

impl Debt {
    /// Returns how long the cleaners have to wait.
    fn settle(&mut self, now: Instant) -> Duration {
        let paid = now.saturating_duration_since(self.at).as_secs_f64() * self.bytes_per_second;
        (self.bytes, self.at) = ((self.bytes - paid).max(0.0), now);
        Duration::try_from_secs_f64(self.bytes / self.bytes_per_second).unwrap_or(Duration::MAX)
    }
}

impl CleanerThrottle {
    fn new(bytes_per_second: f64) -> CleanerThrottle {
        let debt = Debt { bytes_per_second: bytes_per_second.max(1.0), bytes: 0.0, at: Instant::now() };
        CleanerThrottle { state: Mutex::new(debt) }
    }

    fn debt(&self) -> MutexGuard<'_, Debt> {
        self.state.lock().expect("no worker panics with the lock")
    }

    fn set(&self, bytes_per_second: f64) {
        let mut debt = self.debt();
        debt.settle(Instant::now());
        debt.bytes_per_second = bytes_per_second.max(1.0);
    }

    /// Waits until the rate allows these bytes, or until the cleaning is cancelled.
    fn spend(&self, bytes: u64, is_cancelled: &AtomicBool) {
        self.debt().bytes += bytes as f64;
        loop {
            let wait = self.debt().settle(Instant::now());
            if wait.is_zero() || is_cancelled.load(Ordering::Relaxed) {
                return;
            }
            thread::sleep(wait.min(THROTTLE_POLL));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleaners_share_a_rate_that_may_change() {
        let begun = Instant::now();
        let after = |ms: u64| begun + Duration::from_millis(ms);
        let mut debt = Debt { bytes_per_second: 1_000.0, bytes: 2_000.0, at: begun };
        assert_eq!(debt.settle(after(500)), Duration::from_millis(1_500));
        debt.bytes += 500.0;
        debt.bytes_per_second = 4_000.0;
        assert_eq!(debt.settle(after(500)), Duration::from_millis(500));
        assert_eq!(debt.settle(after(2_000)), Duration::ZERO);
        // Idle time earns no credit.
        debt.bytes += 4_000.0;
        assert_eq!(debt.settle(after(2_000)), Duration::from_millis(1_000));
    }
}

//! Calls that only Linux has, each with a fallback for other Unix systems. All unsafe code of this crate is here.
//!
//! `ZWIRN_PORTABLE=1` selects the fallbacks on Linux too, so that they can be tested there (docs/install.md).
#![allow(unsafe_code)] // `DiskFile::raw_fd` returns a number, and a few calls have no safe wrapper in rustix as built here.
#![cfg_attr(not(target_os = "linux"), allow(unused_variables))]

use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::net::SendFlags;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use storage::FileRef;

pub fn uses_linux_calls() -> bool {
    static USES: OnceLock<bool> = OnceLock::new();
    cfg!(target_os = "linux") && *USES.get_or_init(|| std::env::var_os("ZWIRN_PORTABLE").is_none_or(|on| on != "1"))
}

/// Sends up to `len` bytes of a file from `at` without copying them. Returns `None` if the caller has to copy them instead.
pub fn sendfile(socket: impl AsFd, file: &FileRef, at: u64, len: usize) -> Option<io::Result<usize>> {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        use rustix::io::Errno;

        // SAFETY: `file` owns the descriptor and cannot close it while it is borrowed, which is longer than the call.
        let fd = unsafe { std::os::fd::BorrowedFd::borrow_raw(file.raw_fd()?) };
        let mut at = at;
        return match rustix::fs::sendfile(socket, fd, Some(&mut at), len) {
            // The file system, the kernel or a seccomp filter does not support the call.
            Err(error @ (Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM)) => {
                static WARNING: std::sync::Once = std::sync::Once::new();
                WARNING.call_once(|| tracing::warn!(%error, "sendfile failed; the node copies such records instead"));
                None
            }
            result => Some(result.map_err(io::Error::from)),
        };
    }
    None
}

/// The flags of a send. With `has_more`, Linux holds a partial packet back for the next send. The fallback needs no
/// `MSG_NOSIGNAL`, because Rust programs ignore SIGPIPE.
pub fn send_flags(has_more: bool) -> SendFlags {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        return if has_more { SendFlags::NOSIGNAL | SendFlags::MORE } else { SendFlags::NOSIGNAL };
    }
    SendFlags::empty()
}

/// Returns how long ago a TCP socket last received data, or was connected if it has received none. The fallback returns 0.
pub fn silence_ms(socket: impl AsFd) -> i64 {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        use std::os::fd::AsRawFd;

        let (mut info, mut len) =
            (MaybeUninit::<libc::tcp_info>::zeroed(), size_of::<libc::tcp_info>() as libc::socklen_t);
        let fd = socket.as_fd().as_raw_fd();
        // SAFETY: the call writes at most `len` bytes to `info`, for which zeros are valid too. A failure leaves the zeros.
        return i64::from(unsafe {
            libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, info.as_mut_ptr().cast(), &mut len);
            info.assume_init().tcpi_last_data_recv
        });
    }
    0
}

/// A timerfd.
#[cfg_attr(not(target_os = "linux"), allow(dead_code))]
pub struct KernelTimer(OwnedFd);

impl KernelTimer {
    /// Returns `None` if the system has no such timer.
    pub fn new() -> io::Result<Option<KernelTimer>> {
        #[cfg(target_os = "linux")]
        if uses_linux_calls() {
            use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};

            return Ok(Some(KernelTimer(timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?)));
        }
        Ok(None)
    }

    pub fn set(&self, after: Duration) {
        #[cfg(target_os = "linux")]
        {
            use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};

            // A time of zero would stop the timer.
            let it_value = after.max(Duration::from_nanos(1)).try_into().expect("the seconds fit 63 bits");
            let time = Itimerspec { it_value, it_interval: Timespec::default() };
            timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &time).expect("the timer and the time are valid");
        }
    }

    pub fn wait(&self) {
        rustix::io::retry_on_intr(|| rustix::io::read(&self.0, &mut [0; 8])).expect("the timer is valid");
    }
}

/// Parses the address of a Unix socket: a path, or `@name` in Linux's abstract namespace.
pub fn unix_address(text: &str) -> io::Result<SocketAddr> {
    match text.strip_prefix('@') {
        #[cfg(target_os = "linux")]
        Some(name) => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name),
        #[cfg(not(target_os = "linux"))]
        Some(_) => Err(io::ErrorKind::Unsupported.into()),
        None => SocketAddr::from_pathname(text),
    }
}

/// Lowers the calling thread's priority. Other systems apply `nice` to the whole process, so the fallback does nothing.
pub fn lower_thread_priority(nice: i32) {
    if uses_linux_calls() {
        let _ = rustix::process::nice(nice);
    }
}

/// Raises the limit of open files as far as the system allows, and returns it.
pub fn raise_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    highest_limit(limit, |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit }).is_ok())
}

/// The current limit of open files, or `None` if there is none.
pub fn file_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// macOS reports no hard limit, yet may refuse a soft limit above `kern.maxfilesperproc`.
fn highest_limit(limit: Rlimit, mut try_set: impl FnMut(Option<u64>) -> bool) -> u64 {
    const FIRST_GUESS: u64 = 1 << 20;
    let [current, maximum] = [limit.current, limit.maximum].map(|value| value.unwrap_or(u64::MAX));
    if try_set(limit.maximum) {
        return maximum;
    }
    let guesses = std::iter::successors(Some(maximum.min(FIRST_GUESS)), |guess| Some(guess * 3 / 4));
    guesses.take_while(|guess| *guess > current).find(|guess| try_set(Some(*guess))).unwrap_or(current)
}

/// Starts writing a range's dirty pages. The call must not wait for them: it would then consume a write error, which the next
/// fsync has to report.
pub fn start_writeback(file: &fs::File, bytes: std::ops::Range<u64>) {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        use std::os::fd::AsRawFd;

        let (at, len) = (bytes.start as i64, (bytes.end - bytes.start) as i64);
        // SAFETY: the call takes no pointer, and `file` keeps the descriptor open.
        unsafe { libc::sync_file_range(file.as_raw_fd(), at, len, libc::SYNC_FILE_RANGE_WRITE) };
    }
}

pub fn machine_memory() -> Option<u64> {
    // SAFETY: the call has no preconditions. It returns −1 for a value that the system does not know.
    let [pages, page_bytes] = [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| unsafe { libc::sysconf(name) });
    u64::try_from(pages).ok()?.checked_mul(page_bytes.try_into().ok()?)
}

/// Whether this process inherited the signal as ignored, as it does under `nohup`.
pub fn is_signal_ignored(signal: i32) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action the call only writes the current one to `action`, for which zeros are valid too.
    unsafe {
        libc::sigaction(signal, std::ptr::null(), action.as_mut_ptr()) == 0
            && action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// The scheduler's totals for one thread.
#[derive(Clone, Copy, Default)]
pub struct ThreadTimes {
    pub running: Duration,
    /// The thread was runnable, but no processor was free. Only Linux reports this.
    pub queued: Duration,
}

pub fn thread_times() -> ThreadTimes {
    if uses_linux_calls()
        && let Ok(text) = fs::read_to_string("/proc/thread-self/schedstat")
    {
        let mut fields = text.split_whitespace().map(|ns| Duration::from_nanos(ns.parse().unwrap_or(0)));
        return ThreadTimes { running: fields.next().unwrap_or_default(), queued: fields.next().unwrap_or_default() };
    }
    ThreadTimes { running: cpu_clock(libc::CLOCK_THREAD_CPUTIME_ID).unwrap_or_default(), queued: Duration::ZERO }
}

/// The resource usage that every Unix system reports for this process.
pub struct ProcessUsage {
    pub cpu: Option<Duration>,
    pub open_files: Option<usize>,
    pub open_files_max: Option<u64>,
}

pub fn process_usage() -> ProcessUsage {
    ProcessUsage {
        cpu: cpu_clock(libc::CLOCK_PROCESS_CPUTIME_ID),
        open_files: fs::read_dir("/dev/fd").ok().map(Iterator::count),
        open_files_max: getrlimit(Resource::Nofile).current,
    }
}

fn cpu_clock(clock: libc::clockid_t) -> Option<Duration> {
    let mut time = MaybeUninit::<libc::timespec>::zeroed();
    // SAFETY: the call only writes to `time`, for which zeros are valid too.
    let time = unsafe { (libc::clock_gettime(clock, time.as_mut_ptr()) == 0).then(|| time.assume_init()) }?;
    Some(Duration::new(time.tv_sec.try_into().ok()?, time.tv_nsec.try_into().ok()?))
}

pub struct ThreadInfo {
    pub id: String,
    pub name: String,
    /// The letter that `ps` shows.
    pub state: String,
    /// The kernel function in which the thread waits.
    pub wait_channel: String,
    pub cpu_ms: u64,
}

/// Lists this process's threads. The fallback lists none.
pub fn threads() -> Vec<ThreadInfo> {
    if !uses_linux_calls() {
        return Vec::new();
    }
    let thread = |task: fs::DirEntry| {
        let read = |name: &str| fs::read_to_string(task.path().join(name)).unwrap_or_default();
        let stat = read("stat");
        // The name is in parentheses and may contain spaces.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks = |at: usize| fields.get(at).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        Some(ThreadInfo {
            id: task.file_name().to_string_lossy().into_owned(),
            name: read("comm").trim_end().to_owned(),
            state: (*fields.first()?).to_owned(),
            wait_channel: read("wchan"),
            cpu_ms: (ticks(11) + ticks(12)) * 10,
        })
    };
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(thread).collect()
}

/// Borrows a descriptor that the caller keeps open.
pub fn with_descriptor<T>(fd: std::os::fd::RawFd, work: impl FnOnce(std::os::fd::BorrowedFd<'_>) -> T) -> T {
    // SAFETY: `ClientSockets` calls this under the lock that each socket takes before it closes.
    work(unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_limit_rises_although_the_hard_limit_is_refused() {
        let up_to = |most: u64| move |value: Option<u64>| value.is_some_and(|value| value <= most);
        let unlimited = Rlimit { current: Some(256), maximum: None };
        assert!((46_080..=61_440).contains(&highest_limit(unlimited, up_to(61_440))));
        assert_eq!(highest_limit(unlimited, up_to(0)), 256);
        assert_eq!(highest_limit(Rlimit { current: Some(256), maximum: Some(4096) }, up_to(4096)), 4096);
    }

    #[test]
    fn ignored_signals_are_recognised() {
        assert!(is_signal_ignored(libc::SIGPIPE));
        assert!(!is_signal_ignored(libc::SIGKILL));
    }

    #[test]
    fn portable_calls_report_usage() {
        let usage = process_usage();
        assert!(usage.cpu.is_some() && usage.open_files.is_some_and(|count| count > 0));
        assert!(cpu_clock(libc::CLOCK_THREAD_CPUTIME_ID).is_some());
    }
}

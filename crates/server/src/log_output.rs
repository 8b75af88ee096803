//! Writes log lines to standard output or a file. A separate thread does the writing, so that a full disk or a dead or
//! stalled reader loses lines but never blocks the node. Lost lines are counted and reported as soon as the output
//! works again.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tracing_subscriber::fmt::MakeWriter;

/// The buffer for a stalled reader. It holds about ten thousand lines, more than a start with many partitions logs.
const WAITING_BYTES_MAX: usize = 1024 * 1024;
/// The writer thread collects lines for this long after each write, so that a burst of lines does not wake it for each one.
const COLLECT_TIME: Duration = Duration::from_millis(1);
/// How long an exiting process waits for its last lines to be written.
pub const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static LOGS: Mutex<Vec<Arc<Lines>>> = Mutex::new(Vec::new());
static LOST: AtomicU64 = AtomicU64::new(0);

/// Formats the line that reports lost lines.
pub type Notice = fn(lost: u64, why: &str) -> String;

pub fn to_stdout(notice: Notice) -> io::Result<Output> {
    // The output is unbuffered, because lines lost in the buffer of `io::stdout` could not be counted.
    start(File::from(io::stdout().as_fd().try_clone_to_owned()?), notice)
}

/// Appends to the file, and creates a new one if it is rotated away.
pub fn to_file(path: &Path, notice: Notice) -> io::Result<Output> {
    start(LogFile { file: open(path)?, path: path.to_owned() }, notice)
}

/// Starts the thread.
fn start(out: impl Write + Send + 'static, notice: Notice) -> io::Result<Output> {
    let lines = Arc::<Lines>::default();
    let theirs = lines.clone();
    let run = move || Writer { out, notice, failed: 0, why: String::new(), torn: false }.run(&theirs);
    std::thread::Builder::new().name("log".to_owned()).spawn(run)?;
    LOGS.lock().unwrap_or_else(PoisonError::into_inner).push(lines.clone());
    Ok(Output(lines))
}

/// Waits briefly for pending lines before the process exits.
pub fn finish() {
    let until = Instant::now() + EXIT_FLUSH_TIMEOUT;
    for lines in LOGS.lock().unwrap_or_else(PoisonError::into_inner).iter() {
        let state = lines.lock();
        let is_busy = |state: &mut Waiting| state.is_writing || !state.text.is_empty();
        let left = until.saturating_duration_since(Instant::now());
        drop(lines.changed.wait_timeout_while(state, left, is_busy));
    }
}

struct LogFile {
    path: PathBuf,
    file: File,
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

impl Write for LogFile {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let identity = |of: std::fs::Metadata| (of.dev(), of.ino());
        if std::fs::metadata(&self.path).ok().map(identity) != self.file.metadata().ok().map(identity) {
            self.file = open(&self.path)?;
        }
        self.file.write(lines)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The number of lines lost since the start.
pub fn lost() -> u64 {
    LOST.load(Ordering::Relaxed)
}

#[derive(Default)]
struct Lines {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    /// Whole lines.
    text: Vec<u8>,
    /// The number of later lines that did not fit.
    dropped: u64,
    /// The writer thread is writing a batch.
    is_writing: bool,
}

impl Lines {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().expect("nothing panics with this lock")
    }

    fn push(&self, line: &[u8]) {
        let mut waiting = self.lock();
        // After one dropped line all later ones are dropped too, so that the notice marks a single gap.
        if waiting.dropped > 0 || waiting.text.len() + line.len() > WAITING_BYTES_MAX {
            waiting.dropped += 1;
            LOST.fetch_add(1, Ordering::Relaxed);
        } else {
            waiting.text.extend_from_slice(line);
        }
        let is_asleep = !waiting.is_writing;
        drop(waiting);
        if is_asleep {
            self.changed.notify_all();
        }
    }

    /// Waits for lines, and returns them with the number of lines dropped after them.
    fn take(&self) -> (Vec<u8>, u64) {
        let mut waiting = self.lock();
        waiting.is_writing = false;
        self.changed.notify_all();
        let none = |waiting: &mut Waiting| waiting.text.is_empty() && waiting.dropped == 0;
        let mut waiting = self.changed.wait_while(waiting, none).expect("nothing panics with this lock");
        waiting.is_writing = true;
        (std::mem::take(&mut waiting.text), std::mem::take(&mut waiting.dropped))
    }
}

/// The formatter writes to this, with one call for each line.
#[derive(Clone)]
pub struct Output(Arc<Lines>);

impl Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Output {
    type Writer = Output;

    fn make_writer(&self) -> Output {
        self.clone()
    }
}

struct Writer<W> {
    out: W,
    notice: Notice,
    /// The number of lines that failed to be written and that no notice has reported yet.
    failed: u64,
    why: String,
    /// The output ends in the middle of a line.
    torn: bool,
}

impl<W: Write> Writer<W> {
    fn run(mut self, lines: &Lines) {
        loop {
            let (text, dropped) = lines.take();
            LOST.fetch_add(self.write(&text, dropped), Ordering::Relaxed);
            std::thread::sleep(COLLECT_TIME);
        }
    }

    /// `dropped` is the number of later lines that did not fit. Returns how many of `lines` were not written.
    fn write(&mut self, lines: &[u8], dropped: u64) -> u64 {
        let mut text = if self.torn { vec![b'\n'] } else { Vec::new() };
        // For each line: its end, the number of lines lost if it is not written, and how many of those are not yet
        // counted.
        let mut ends: Vec<(usize, u64, u64)> = Vec::new();
        let unreported = std::mem::take(&mut self.failed);
        if unreported > 0 {
            text.extend_from_slice((self.notice)(unreported, &self.why).as_bytes());
            ends.push((text.len(), unreported, 0));
        }
        for line in lines.split_inclusive(|&byte| byte == b'\n') {
            text.extend_from_slice(line);
            ends.push((text.len(), 1, 1));
        }
        if dropped > 0 {
            text.extend_from_slice((self.notice)(dropped, "its reader stalled").as_bytes());
            ends.push((text.len(), dropped, 0));
        }
        let (written, result) = write_most(&mut self.out, &text);
        if let Some(last) = written.checked_sub(1) {
            self.torn = text[last] != b'\n';
        }
        let Err(error) = result else { return 0 };
        self.why = error.to_string();
        let missing = ends.iter().filter(|(end, ..)| *end > written);
        self.failed = missing.clone().map(|(_, lines, _)| lines).sum();
        missing.map(|(.., new)| new).sum()
    }
}

/// Writes until an error occurs, and returns the number of bytes written.
fn write_most(out: &mut impl Write, bytes: &[u8]) -> (usize, io::Result<()>) {
    let mut written = 0;
    while written < bytes.len() {
        match out.write(&bytes[written..]) {
            Ok(0) => return (written, Err(io::ErrorKind::WriteZero.into())),
            Ok(n) => written += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return (written, Err(error)),
        }
    }
    (written, out.flush())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Accepts `room` bytes and then reports a full disk.
    struct Disk {
        taken: Vec<u8>,
        room: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let n = bytes.len().min(self.room);
            if n == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.taken.extend_from_slice(&bytes[..n]);
            self.room -= n;
            Ok(n)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_full_disk_costs_lines_and_the_log_says_how_many() {
        let disk = Disk { taken: Vec::new(), room: 9 };
        let notice: Notice = |lost, why| format!("{lost} lost: {why}\n");
        let mut writer = Writer { out: disk, notice, failed: 0, why: String::new(), torn: false };
        assert_eq!(writer.write(b"first\nsecond\nthird\n", 0), 2);
        assert_eq!(writer.write(b"fourth\n", 0), 1);
        writer.out.room = 1000;
        assert_eq!(writer.write(b"fifth\n", 7), 0);
        let why = io::Error::from(io::ErrorKind::StorageFull);
        let expected = format!("first\nsec\n3 lost: {why}\nfifth\n7 lost: its reader stalled\n");
        assert_eq!(String::from_utf8_lossy(&writer.out.taken), expected);
    }

    #[test]
    fn a_file_that_is_moved_away_gets_a_successor() {
        let path = std::env::temp_dir().join(format!("zwirn-log-{}", std::process::id()));
        let moved = path.with_extension("1");
        let mut out = LogFile { file: open(&path).expect("a file"), path: path.clone() };
        out.write_all(b"first\n").expect("it takes lines");
        std::fs::rename(&path, &moved).expect("it can be moved");
        out.write_all(b"second\n").expect("it takes lines");
        let text = |path: &Path| std::fs::read_to_string(path).expect("it is there");
        assert_eq!((text(&moved).as_str(), text(&path).as_str()), ("first\n", "second\n"));
        for path in [path, moved] {
            std::fs::remove_file(path).expect("it goes");
        }
    }

    #[test]
    fn lines_beyond_the_room_are_dropped_together() {
        let lines = Lines::default();
        let long = vec![b'x'; WAITING_BYTES_MAX - 2];
        lines.push(&long);
        lines.push(b"does not fit\n");
        lines.push(b"\n");
        assert_eq!(lines.take(), (long, 2));
        lines.push(b"again\n");
        assert_eq!(lines.take(), (b"again\n".to_vec(), 0));
    }
}

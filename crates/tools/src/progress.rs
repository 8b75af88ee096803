//! A progress line on standard error. It appears only for a person at a terminal, so scripts see no difference.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// An operation that ends within this time shows no progress.
const QUIET: Duration = Duration::from_secs(1);
const REDRAW: Duration = Duration::from_millis(200);
/// The time left is estimated from the speed during this period.
const SPEED_WINDOW: Duration = Duration::from_secs(20);

/// The line is erased on drop. A caller that prints in between calls [`Progress::clear`] first.
pub struct Progress {
    /// The time of the next drawing, or `None` if the line is never shown.
    due: Option<Instant>,
    is_drawn: bool,
    speed: Speed,
}

impl Progress {
    /// Creates the line of an operation that prints little.
    pub fn new() -> Progress {
        Progress::shown_if(is_watched())
    }

    /// Creates the line of an operation that prints all the time. It is shown only while the output goes to a file.
    pub fn of_output() -> Progress {
        Progress::shown_if(is_watched() && !io::stdout().is_terminal())
    }

    fn shown_if(is_shown: bool) -> Progress {
        Progress { due: is_shown.then(|| Instant::now() + QUIET), is_drawn: false, speed: Speed::default() }
    }

    /// Shows `done` of `total` in percent, with the time left. `detail` runs only if the line is drawn.
    pub fn update(&mut self, done: u64, total: u64, detail: impl FnOnce() -> String) {
        if self.due.is_none() {
            return;
        }
        let now = Instant::now();
        self.speed.record(done, now);
        if self.due.is_some_and(|due| due <= now) {
            // The terminal cuts a long line while wrapping is off, so a carriage return always finds its start.
            let _ = write!(io::stderr(), "\r\x1b[K\x1b[?7l{}: {}\x1b[?7h", detail(), self.speed.describe(done, total));
            (self.due, self.is_drawn) = (Some(now + REDRAW), true);
        }
    }

    pub fn clear(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            let _ = io::stderr().write_all(b"\r\x1b[K");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Whether standard error is a capable terminal and standard output feeds no other program.
pub fn is_watched() -> bool {
    let goes_to_file = || {
        let metadata = io::stdout().as_fd().try_clone_to_owned().and_then(|fd| File::from(fd).metadata());
        metadata.is_ok_and(|metadata| metadata.is_file())
    };
    io::stderr().is_terminal()
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
        && (io::stdout().is_terminal() || goes_to_file())
}

/// The recent samples of a growing amount.
#[derive(Default)]
pub struct Speed {
    samples: VecDeque<(Instant, u64)>,
}

impl Speed {
    pub fn record(&mut self, done: u64, now: Instant) {
        if self.samples.back().is_none_or(|(at, _)| now - *at >= REDRAW) {
            self.samples.push_back((now, done));
            self.samples.retain(|(at, _)| now - *at <= SPEED_WINDOW);
        }
    }

    /// Returns `42 %, about 3 min left`. The estimate is missing while nothing advances.
    pub fn describe(&self, done: u64, total: u64) -> String {
        let percent = (u128::from(done.min(total)) * 100).checked_div(total.into()).unwrap_or(100);
        match (self.samples.front(), self.samples.back()) {
            (Some((from, first)), Some((to, last))) if last > first && done < total => {
                let seconds = (total - done) as f64 * (*to - *from).as_secs_f64() / (last - first) as f64;
                format!("{percent} %, about {} left", time_left(seconds.ceil() as u64))
            }
            _ => format!("{percent} %"),
        }
    }
}

fn time_left(seconds: u64) -> String {
    match seconds {
        ..100 => format!("{seconds} s"),
        100..6_000 => format!("{} min", seconds.div_ceil(60)),
        _ => format!("{:.1} h", seconds as f64 / 3_600.0),
    }
}

/// Returns `512 B`, `1.5 MB` or `2.0 TB`.
pub fn size(bytes: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    match units.into_iter().find(|(unit, _)| bytes as f64 >= *unit) {
        Some((unit, name)) => format!("{:.1} {name}", bytes as f64 / unit),
        None => format!("{bytes} B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_the_recent_speed() {
        let (mut speed, start) = (Speed::default(), Instant::now());
        speed.record(0, start);
        assert_eq!(speed.describe(0, 1_000), "0 %");
        speed.record(500, start + Duration::from_secs(1));
        assert_eq!(speed.describe(500, 1_000), "50 %, about 1 s left");
        speed.record(510, start + Duration::from_secs(30));
        speed.record(520, start + Duration::from_secs(40));
        assert_eq!(speed.describe(520, 1_000), "52 %, about 8 min left");
        assert_eq!((speed.describe(7, 5), speed.describe(0, 0)), ("100 %".to_owned(), "100 %".to_owned()));
    }
}

//! Measures how a network thread spends its time.

use std::time::{Duration, Instant};

use crate::metrics::Idle;
use crate::platform::{self, ThreadTimes};

#[derive(Default)]
pub struct LoadMeter {
    /// The time in waits since the last sample.
    slept: Duration,
    idle: Idle,
    /// The time and the scheduler's totals at the last sample.
    last_sample: Option<(Instant, ThreadTimes)>,
}

/// How a thread spent its time since the last sample, as fractions.
pub struct LoadSample {
    /// This excludes waiting for the node's lock.
    pub running: f64,
    pub queued: f64,
    /// The idle fraction of about the last minute.
    pub idle: f64,
}

impl LoadMeter {
    /// Every wait for events goes through this.
    pub fn sleep<R>(&mut self, wait: impl FnOnce() -> R) -> R {
        let start = Instant::now();
        let done = wait();
        self.slept += start.elapsed();
        done
    }

    pub fn take(&mut self) -> LoadSample {
        let (now, spent) = (Instant::now(), platform::thread_times());
        let (since, before) = self.last_sample.replace((now, spent)).unwrap_or((now, spent));
        let share = |spent: Duration| spent.as_secs_f64() / (now - since).as_secs_f64().max(1e-3);
        self.idle.passed(now - since, share(std::mem::take(&mut self.slept)).min(1.0));
        LoadSample {
            running: share(spent.running.saturating_sub(before.running)),
            queued: share(spent.queued.saturating_sub(before.queued)),
            idle: self.idle.0,
        }
    }
}

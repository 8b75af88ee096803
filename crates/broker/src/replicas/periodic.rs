//! The timer of a task that repeats.

use protocol::time::Now;

/// The checkpoints follow a deletion or truncation after this long, so that one write covers many.
const HURRY_MS: i64 = 50;

/// The schedule of a periodic task.
pub(super) struct Periodic {
    due_ms: i64,
    period_ms: i64,
}

impl Periodic {
    pub fn new(first_ms: i64, period_ms: i64, now: Now) -> Self {
        Self { due_ms: now.mono_ms + first_ms, period_ms }
    }

    pub fn due_ms(&self) -> i64 {
        self.due_ms
    }

    pub fn hurry(&mut self, now: Now) {
        self.run_by(now.mono_ms, now);
    }

    /// Runs the task at this time at the latest, but never moves it closer than [`HURRY_MS`].
    pub fn run_by(&mut self, due_ms: i64, now: Now) {
        self.due_ms = self.due_ms.min(due_ms.max(now.mono_ms + HURRY_MS));
    }

    /// Returns whether the task is due, and if so schedules the next run one period from now.
    pub fn is_due(&mut self, now: Now) -> bool {
        let is_due = now.mono_ms >= self.due_ms;
        if is_due {
            self.due_ms = now.mono_ms + self.period_ms;
        }
        is_due
    }
}

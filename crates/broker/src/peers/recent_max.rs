//! The largest recent value of a measurement.

use protocol::time::Now;

/// A value counts for between one and two periods.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecentMax<const PERIOD_MS: i64> {
    period: i64,
    current: i64,
    previous: i64,
}

impl<const PERIOD_MS: i64> RecentMax<PERIOD_MS> {
    pub fn record(&mut self, value: i64, now: Now) {
        let (current, previous) = self.values(now);
        *self = Self { period: now.mono_ms / PERIOD_MS, current: current.max(value), previous };
    }

    pub fn get(&self, now: Now) -> i64 {
        let (current, previous) = self.values(now);
        current.max(previous)
    }

    fn values(&self, now: Now) -> (i64, i64) {
        match now.mono_ms / PERIOD_MS - self.period {
            0 => (self.current, self.previous),
            1 => (0, self.current),
            _ => (0, 0),
        }
    }
}

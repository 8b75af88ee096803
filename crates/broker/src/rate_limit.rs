//! Limits the rate of some work, and allows a burst after a pause (the generic cell rate algorithm).

/// Allows `PER_MS` units of work in each millisecond, and those of `BURST_MS` at once. The last piece of work may exceed that.
#[derive(Default)]
pub(crate) struct RateLimit<const PER_MS: i64, const BURST_MS: i64> {
    /// The time until which the allowance is used, counted in units of work.
    used_until: i64,
}

impl<const PER_MS: i64, const BURST_MS: i64> RateLimit<PER_MS, BURST_MS> {
    /// Returns the time at which further work may begin, if it has to wait.
    #[inline]
    pub fn busy_until_ms(&self, now_ms: i64) -> Option<i64> {
        (self.used_until > (now_ms + BURST_MS) * PER_MS).then(|| (self.used_until - 1) / PER_MS + 1 - BURST_MS)
    }

    #[inline]
    pub fn count(&mut self, work: usize, now_ms: i64) {
        self.used_until = self.used_until.max(now_ms * PER_MS) + work as i64;
    }

    /// Whether the whole burst is available, as in a new limit.
    pub fn is_unused(&self, now_ms: i64) -> bool {
        self.used_until <= now_ms * PER_MS
    }
}

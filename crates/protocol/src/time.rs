//! Clock readings that the caller passes in. No crate below `server` reads a clock.

/// One reading of both clocks, taken once per event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The monotonic clock in milliseconds, for timers and deadlines. Its origin is arbitrary.
    pub mono_ms: i64,
    /// Milliseconds since 1970 (UTC), for record timestamps and every time that users see.
    pub wall_ms: i64,
}

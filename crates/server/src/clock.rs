//! The system's clocks, and timestamps for the log.

use std::sync::OnceLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use protocol::time::Now;
use time::UtcDateTime;

/// One reading of both clocks.
pub fn now() -> Now {
    at(Instant::now())
}

/// Adds the wall clock to a reading of the monotonic one.
pub fn at(instant: Instant) -> Now {
    let mono_ms = ms_of(instant);
    let wall_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
    Now { mono_ms, wall_ms }
}

pub fn mono_ms() -> i64 {
    ms_of(Instant::now())
}

/// The monotonic clock starts at 1, so that a time of 0 always lies in the past.
fn ms_of(instant: Instant) -> i64 {
    static START: OnceLock<Instant> = OnceLock::new();
    1 + instant.saturating_duration_since(*START.get_or_init(|| instant)).as_millis() as i64
}

/// `2026-01-31 12:00:00,123`, as Kafka's logs have it, in UTC.
pub fn timestamp(wall_ms: i64) -> String {
    let at = UtcDateTime::from_unix_timestamp_nanos(i128::from(wall_ms) * 1_000_000).unwrap_or(UtcDateTime::MAX);
    let ((year, month, day), (hour, minute, second, millis)) = (at.to_calendar_date(), at.as_hms_milli());
    format!("{year:04}-{:02}-{day:02} {hour:02}:{minute:02}:{second:02},{millis:03}", u8::from(month))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates() {
        assert_eq!(timestamp(0), "1970-01-01 00:00:00,000");
        assert_eq!(timestamp(1_709_164_799_123), "2024-02-28 23:59:59,123");
        assert_eq!(timestamp(1_709_251_199_999), "2024-02-29 23:59:59,999");
        assert_eq!(timestamp(4_102_444_800_000), "2100-01-01 00:00:00,000");
    }
}

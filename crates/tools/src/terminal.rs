//! A tool's output streams, and log lines in the format of Kafka's tools.

use std::io::Write;
use std::time::{SystemTime, UNIX_EPOCH};

use time::UtcDateTime;

/// The two output streams of a tool. Tests pass buffers. Write errors are ignored unless the tool would otherwise run
/// forever, because a closed pipe must not turn a completed command into a failure.
pub struct Terminal<'a> {
    pub out: &'a mut dyn Write,
    pub err: &'a mut dyn Write,
}

impl Terminal<'_> {
    pub fn line(&mut self, text: impl std::fmt::Display) {
        let _ = writeln!(self.out, "{text}");
    }

    pub fn error(&mut self, text: impl std::fmt::Display) {
        let _ = writeln!(self.err, "{text}");
    }

    /// A line as the log4j configuration of Kafka's tools writes it to stderr; scripts search these for exception
    /// names.
    pub fn log(&mut self, level: &str, message: &str, class: &str) {
        let _ = writeln!(self.err, "[{}] {level} {message} ({class})", timestamp(wall_ms()));
    }

    /// Logs an exception. As in Kafka, an extra newline follows where the stack trace would be.
    pub fn log_exception(&mut self, exception: &str, class: &str) {
        self.log("ERROR", &format!("{exception}\n"), class);
    }
}

pub fn wall_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// `2026-11-23 05:02:49,032`, in UTC.
pub fn timestamp(wall_ms: i64) -> String {
    // Timestamps from files may lie beyond the years that `time` covers. The calendar repeats every 400 years.
    const CYCLE_MS: i64 = 146_097 * 86_400_000;
    let at = UtcDateTime::UNIX_EPOCH + time::Duration::milliseconds(wall_ms.rem_euclid(CYCLE_MS));
    let ((year, month, day), (hour, minute, second, millis)) = (at.to_calendar_date(), at.as_hms_milli());
    let year = i64::from(year) + 400 * wall_ms.div_euclid(CYCLE_MS);
    format!("{year:04}-{:02}-{day:02} {hour:02}:{minute:02}:{second:02},{millis:03}", u8::from(month))
}

#[cfg(test)]
mod tests {
    use super::timestamp;

    #[test]
    fn dates_of_known_moments() {
        assert_eq!(timestamp(0), "1970-01-01 00:00:00,000");
        assert_eq!(timestamp(951_782_400_000), "2000-02-29 00:00:00,000");
        assert_eq!(timestamp(1_795_410_169_032), "2026-11-23 05:02:49,032");
        assert_eq!(timestamp(-1), "1969-12-31 23:59:59,999");
        assert_eq!(timestamp(i64::MAX), "292278994-08-17 07:12:55,807");
    }
}

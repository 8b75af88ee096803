//! A tool's output streams, and log lines in the format of Kafka's tools.
//!
//! Clients choose group ids, client ids and many other names, so no method here lets an escape sequence through. Text with such a
//! name goes through [`Terminal::row`] or [`printable`], which also keep the name from starting a line of its own.

use std::fmt::Display;
use std::io::Write;
use std::time::{SystemTime, UNIX_EPOCH};

use chronicle::is_unsafe_in_terminal;
use time::UtcDateTime;

/// The two output streams of a tool. Tests pass buffers. A tool ignores write errors unless it would otherwise run
/// forever. [`crate::Tool::run`] reports them afterwards.
pub struct Terminal<'a> {
    pub out: &'a mut dyn Write,
    pub err: &'a mut dyn Write,
}

impl Terminal<'_> {
    /// Prints text whose line breaks and tabs are the tool's own.
    pub fn line(&mut self, text: impl Display) {
        let _ = writeln!(self.out, "{}", keeping_layout(text));
    }

    /// Prints exactly one line.
    pub fn row(&mut self, text: impl Display) {
        let _ = writeln!(self.out, "{}", printable(text));
    }

    /// Prints an empty line and then exactly one more.
    pub fn paragraph(&mut self, text: impl Display) {
        let _ = writeln!(self.out, "\n{}", printable(text));
    }

    pub fn error(&mut self, text: impl Display) {
        let _ = writeln!(self.err, "{}", keeping_layout(text));
    }

    /// A line as the log4j configuration of Kafka's tools writes it to stderr; scripts search these for exception
    /// names.
    pub fn log(&mut self, level: &str, message: &str, class: &str) {
        self.error(format_args!("[{}] {level} {message} ({class})", timestamp(wall_ms())));
    }

    /// Logs an exception. As in Kafka, an extra newline follows where the stack trace would be.
    pub fn log_exception(&mut self, exception: &str, class: &str) {
        self.log("ERROR", &format!("{exception}\n"), class);
    }
}

/// Writes each character that a terminal would act on as `\u001B`, which is also valid inside a JSON string.
/// DIFFERS: Kafka's tools print the control characters in group ids, client ids and other names. Zwirn's tools escape them.
pub fn printable(text: impl Display) -> String {
    escape(text.to_string(), is_unsafe_in_terminal)
}

fn keeping_layout(text: impl Display) -> String {
    escape(text.to_string(), |c| is_unsafe_in_terminal(c) && !matches!(c, '\n' | '\t'))
}

fn escape(text: String, is_escaped: impl Fn(char) -> bool) -> String {
    if !text.contains(&is_escaped) {
        return text;
    }
    text.chars().map(|c| if is_escaped(c) { format!("\\u{:04X}", u32::from(c)) } else { c.to_string() }).collect()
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
    use super::*;

    #[test]
    fn no_method_prints_an_escape_sequence_and_a_row_is_one_line() {
        let (mut out, mut err, name) = (Vec::new(), Vec::new(), "ä\x1b[2J\r\u{9b}\u{202e}\n\t");
        let mut terminal = Terminal { out: &mut out, err: &mut err };
        terminal.row(name);
        terminal.line(name);
        terminal.error(name);
        let start = r"ä\u001B[2J\u000D\u009B\u202E";
        assert_eq!(String::from_utf8(out).unwrap(), format!("{start}\\u000A\\u0009\n{start}\n\t\n"));
        assert_eq!(String::from_utf8(err).unwrap(), format!("{start}\n\t\n"));
    }

    #[test]
    fn dates_of_known_moments() {
        assert_eq!(timestamp(0), "1970-01-01 00:00:00,000");
        assert_eq!(timestamp(951_782_400_000), "2000-02-29 00:00:00,000");
        assert_eq!(timestamp(1_795_410_169_032), "2026-11-23 05:02:49,032");
        assert_eq!(timestamp(-1), "1969-12-31 23:59:59,999");
        assert_eq!(timestamp(i64::MAX), "292278994-08-17 07:12:55,807");
    }
}

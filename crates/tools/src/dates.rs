//! Parses ISO 8601 timestamps and durations in the forms that Kafka's tools accept.

use time::{Date, Month};

use crate::terminal::timestamp;

/// `2026-11-23T05:02:49.032`, in UTC unless it ends with `Z`, `+01`, `+0100` or `+01:00`.
pub fn parse_moment(text: &str) -> Result<i64, String> {
    let bad = || format!("Unparseable date: \"{text}\"");
    let (date, time) = text
        .split_once('T')
        .filter(|(_, time)| !time.is_empty())
        .ok_or("Error parsing timestamp. It does not contain a 'T' according to ISO8601 format")?;
    let (time, offset) = match time.find(['Z', '+', '-']) {
        Some(at) => (&time[..at], zone_ms(&time[at..]).ok_or_else(bad)?),
        None => (time, 0),
    };
    let numbers = |text: &str, separator: char| -> Option<Vec<i64>> {
        text.split(separator).map(|part| part.parse().ok().filter(|n| *n >= 0)).collect()
    };
    let (clock, millis) = time.split_once('.').ok_or_else(bad)?;
    let millis: i64 = millis.parse().ok().filter(|ms| (0..1000).contains(ms)).ok_or_else(bad)?;
    let (date, clock) = (numbers(date, '-').ok_or_else(bad)?, numbers(clock, ':').ok_or_else(bad)?);
    let (&[year, month, day], &[hour, minute, second]) = (&date[..], &clock[..]) else { return Err(bad()) };
    let seconds = || {
        let byte = |number: i64| u8::try_from(number).ok();
        let year = i32::try_from(year).ok().filter(|year| (1..=9999).contains(year))?;
        let date = Date::from_calendar_date(year, Month::try_from(byte(month)?).ok()?, byte(day)?).ok()?;
        Some(date.with_hms(byte(hour)?, byte(minute)?, byte(second)?).ok()?.as_utc().unix_timestamp())
    };
    Ok(seconds().ok_or_else(bad)? * 1000 + millis - offset)
}

fn zone_ms(text: &str) -> Option<i64> {
    if text == "Z" {
        return Some(0);
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let digits = text[1..].replacen(':', "", 1);
    let number = |range: std::ops::Range<usize>| digits.get(range)?.parse::<i64>().ok();
    let (hours, minutes) = match digits.len() {
        2 => (number(0..2)?, 0),
        4 => (number(0..2)?, number(2..4)?),
        _ => return None,
    };
    (hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes) * 60_000)
}

/// Formats a UTC timestamp like `SimpleDateFormat`. Quoted text and characters other than date and time fields are
/// kept.
pub fn format_moment(ms: i64, format: &str) -> String {
    let stamp = timestamp(ms); // 2026-11-23 05:02:49,032
    // The year may have more than four digits, so positions count from its last four.
    let extra = stamp.len().saturating_sub("2026-11-23 05:02:49,032".len());
    let digits = |from: usize, len: usize| stamp.get(extra + from..extra + from + len).unwrap_or_default();
    let mut out = String::new();
    let chars: Vec<char> = format.chars().collect();
    let mut at = 0;
    while let Some(&c) = chars.get(at) {
        let run = chars[at..].iter().take_while(|other| **other == c).count();
        let value = match c {
            'y' => &stamp[..extra + 4],
            'M' => digits(5, 2),
            'd' => digits(8, 2),
            'H' => digits(11, 2),
            'm' => digits(14, 2),
            's' => digits(17, 2),
            'S' => digits(20, 3),
            '\'' => {
                let end = chars[at + 1..].iter().position(|other| *other == '\'').unwrap_or(chars.len() - at - 1);
                out.extend(&chars[at + 1..at + 1 + end]);
                at += end + 2;
                continue;
            }
            _ => {
                out.extend(std::iter::repeat_n(c, run));
                at += run;
                continue;
            }
        };
        match c {
            'y' if run == 2 => out.push_str(digits(2, 2)),
            _ => out.push_str(&format!("{:0>run$}", value.trim_start_matches('0'))),
        }
        at += run;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments() {
        assert_eq!(parse_moment("1970-01-01T00:00:00.000"), Ok(0));
        assert_eq!(parse_moment("2026-11-23T05:02:49.032Z"), Ok(1_795_410_169_032));
        assert_eq!(parse_moment("2000-02-29T01:00:00.000+01:00"), Ok(951_782_400_000));
        assert_eq!(parse_moment("2000-02-29T00:00:00.000-0130"), Ok(951_782_400_000 + 5_400_000));
        for wrong in ["2026-11-23", "2026-02-29T00:00:00.000", "2026-11-23T05:02:49", "2026-11-23T25:00:00.000", "x"] {
            assert!(parse_moment(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn moments_are_written_as_asked() {
        let shown = |format: &str| format_moment(1_795_410_169_032, format);
        assert_eq!(shown("yyyy-MM-dd HH:mm:ss:SSS"), "2026-11-23 05:02:49:032");
        assert_eq!(shown("d.M.yy 'at' H:mm"), "23.11.26 at 5:02");
        assert_eq!(format_moment(i64::MAX, "yyyy-MM-dd'T'HH:mm"), "292278994-08-17T07:12");
    }
}

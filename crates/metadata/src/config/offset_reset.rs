//! The values of `share.auto.offset.reset`, and the ISO 8601 durations in them.

/// Where a share group begins in a partition for which it has no start offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetReset {
    Earliest,
    Latest,
    /// It begins at the first record that is at most this old.
    ByDuration {
        ms: i64,
    },
}

impl OffsetReset {
    pub fn parse(text: &str) -> Option<OffsetReset> {
        match text {
            "earliest" => Some(OffsetReset::Earliest),
            "latest" => Some(OffsetReset::Latest),
            _ => {
                let ms = parse_duration_ms(text.strip_prefix("by_duration:")?)?;
                // Less than a millisecond can be negative too.
                (ms > 0 || ms == 0 && !text.contains('-')).then_some(OffsetReset::ByDuration { ms })
            }
        }
    }
}

/// `P1DT2H3M4.5S`, parts may be left out or negative, as `java.time.Duration` reads it.
pub fn parse_duration_ms(text: &str) -> Option<i64> {
    let upper = text.to_ascii_uppercase();
    let (sign, rest) = match upper.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, upper.strip_prefix('+').unwrap_or(&upper)),
    };
    let rest = rest.strip_prefix('P')?;
    let (days, time) = match rest.split_once('T') {
        Some((_, "")) => return None,
        Some((days, time)) => (days, time),
        None => (rest, ""),
    };
    if rest.is_empty() {
        return None;
    }
    let mut total = 0i64;
    if !days.is_empty() {
        total = total.checked_add(days.strip_suffix('D')?.parse::<i64>().ok()?.checked_mul(86_400_000)?)?;
    }
    let mut left = time;
    for (unit, ms) in [('H', 3_600_000i64), ('M', 60_000)] {
        if let Some((number, rest)) = left.split_once(unit) {
            total = total.checked_add(number.parse::<i64>().ok()?.checked_mul(ms)?)?;
            left = rest;
        }
    }
    if !left.is_empty() {
        total = total.checked_add(seconds_ms(left.strip_suffix('S')?)?)?;
    }
    total.checked_mul(sign)
}

fn seconds_ms(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let negative = whole.starts_with('-');
    let seconds: i64 = whole.parse().ok()?;
    if fraction.len() > 9 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let millis: i64 = format!("{fraction:0<3}")[..3].parse().ok()?;
    seconds.checked_mul(1000)?.checked_add(if negative { -millis } else { millis })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        for (text, ms) in [
            ("PT0S", 0),
            ("P1D", 86_400_000),
            ("P1DT2H3M4.5S", 93_784_500),
            ("PT1M", 60_000),
            ("-PT1S", -1000),
            ("PT-1.25S", -1250),
            ("pt1h", 3_600_000),
        ] {
            assert_eq!(parse_duration_ms(text), Some(ms), "{text}");
        }
        for wrong in ["", "P", "PT", "1D", "P1H", "PT1D", "PT1S1M", "PTxS", "PT.5S", "PTS", "PT-S"] {
            assert_eq!(parse_duration_ms(wrong), None, "{wrong}");
        }
    }
}

//! The position at which `zwirn consume` starts.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use crate::argparse::Parsed;
use crate::dates::parse_moment;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    Beginning,
    End,
    Offset(i64),
    Time(i64),
    Last(usize),
}

impl Start {
    pub fn of(parsed: &Parsed, now_ms: i64) -> Result<Start, String> {
        Ok(match (parsed.number::<i64>("offset")?, parsed.get("since"), parsed.number("last")?) {
            (Some(..0), ..) => return Err("argument --offset: it cannot be negative; --last N reads the newest records".into()),
            (Some(offset), ..) => Start::Offset(offset),
            (_, Some(text), _) => Start::Time(parse_time(text, now_ms).ok_or_else(|| {
                format!("argument --since: '{text}' is not an age like 15m, a time like 2026-11-23T05:02, or epoch milliseconds")
            })?),
            (.., Some(count)) => Start::Last(count),
            _ if parsed.has("from-end") => Start::End,
            _ => Start::Beginning,
        })
    }
}

fn parse_time(text: &str, now_ms: i64) -> Option<i64> {
    const UNITS: [(&str, i64); 5] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    if unit.is_empty() {
        // A shorter number is more likely an age without its unit, or seconds since 1970.
        return digits.parse().ok().filter(|ms| *ms == 0 || digits.len() > 10);
    }
    if let Some((_, unit_ms)) = UNITS.iter().find(|(name, _)| *name == unit) {
        return Some(now_ms.saturating_sub(digits.parse::<i64>().ok()?.saturating_mul(*unit_ms)).max(0));
    }
    // `parse_moment` needs every field down to the milliseconds.
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
    let (clock, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let (clock, fraction) = clock.trim_end().split_once('.').unwrap_or((clock, ""));
    // Only three digits are passed on, so the name of a zone behind them would be lost.
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let seconds = if clock.matches(':').count() == 1 { ":00" } else { "" };
    parse_moment(&format!("{date}T{clock}{seconds}.{fraction:0<3.3}{zone}")).ok().map(|ms| ms.max(0))
}

/// The offsets and timestamps of a partition's last records, oldest first.
pub type Tail = VecDeque<(i64, i64)>;

/// Takes the `count` newest records from the ends of the tails, and returns the first offset that each partition contributes.
pub fn newest(mut tails: BTreeMap<i32, Tail>, count: usize) -> BTreeMap<i32, i64> {
    let mut heads = BinaryHeap::new();
    let mut starts = BTreeMap::new();
    for (partition, tail) in &mut tails {
        heads.extend(tail.pop_back().map(|(offset, ms)| (ms, offset, *partition)));
    }
    for _ in 0..count {
        let Some((_, offset, partition)) = heads.pop() else { break };
        starts.insert(partition, offset);
        heads.extend(tails.get_mut(&partition).and_then(Tail::pop_back).map(|(offset, ms)| (ms, offset, partition)));
    }
    starts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_an_age_a_date_or_milliseconds() {
        const MINUTE: i64 = 1_795_410_120_000;
        for text in
            ["15m", "900s", "2026-11-23T05:02", "2026-11-23 06:02:00+01:00", "2026-11-23T05:02:00.0Z", "1795410120000"]
        {
            assert_eq!(parse_time(text, MINUTE + 900_000), Some(MINUTE), "{text}");
        }
        assert_eq!(parse_time("2026-11-23T05:02:00.5", 0), Some(MINUTE + 500));
        assert_eq!(parse_time("1970-01-02", 0), Some(86_400_000));
        assert_eq!(
            ["15", "1795410120", "m", "-5m", "1w", "2026-13-01", "", "2026-11-23T05:02:00.000 CET"]
                .map(|text| parse_time(text, MINUTE)),
            [None; 8]
        );
    }

    #[test]
    fn the_newest_records_come_from_the_ends_of_all_partitions() {
        let tails =
            BTreeMap::from([(0, Tail::from([(4, 10), (7, 30), (8, 50)])), (1, [(0, 40)].into()), (2, [(9, 5)].into())]);
        assert_eq!(newest(tails.clone(), 3), BTreeMap::from([(0, 7), (1, 0)]));
        assert_eq!(newest(tails, 9), BTreeMap::from([(0, 4), (1, 0), (2, 9)]));
    }
}

//! The measurements that the event loop takes: request times, request sizes and rates.

use std::collections::VecDeque;

/// The label and the value of each of Kafka's quantiles.
pub const QUANTILES: [(&str, f64); 6] =
    [("0.50", 0.5), ("0.75", 0.75), ("0.95", 0.95), ("0.98", 0.98), ("0.99", 0.99), ("0.999", 0.999)];

/// Each value below this has its own bucket. Above it, the values in a bucket differ by at most a sixteenth.
const EXACT: usize = 32;
const STEPS: usize = 16;
/// The buckets cover values up to 2^40.
const BUCKETS: usize = EXACT + STEPS * 35;
/// Quantiles cover the current window and the one before it.
const WINDOW_MS: i64 = 60_000;

/// The distribution of recent values.
#[derive(Clone, Debug)]
pub struct Histogram {
    /// The count and the sum cover all values since the start.
    pub count: u64,
    pub sum: f64,
    since_ms: i64,
    now: Vec<u32>,
    before: Vec<u32>,
}

impl Default for Histogram {
    fn default() -> Self {
        Histogram { count: 0, sum: 0.0, since_ms: 0, now: vec![0; BUCKETS], before: vec![0; BUCKETS] }
    }
}

impl Histogram {
    pub fn add(&mut self, value: u64, now_ms: i64) {
        self.forget(now_ms);
        self.count += 1;
        self.sum += value as f64;
        let bucket = &mut self.now[bucket_of(value)];
        *bucket = bucket.saturating_add(1);
    }

    /// Adds another thread's values to the current window.
    pub fn absorb(&mut self, other: &Histogram, now_ms: i64) {
        self.forget(now_ms);
        self.count += other.count;
        self.sum += other.sum;
        for (bucket, count) in self.now.iter_mut().zip(other.now.iter().zip(&other.before)) {
            *bucket = bucket.saturating_add(*count.0).saturating_add(*count.1);
        }
    }

    fn forget(&mut self, now_ms: i64) {
        if now_ms - self.since_ms > WINDOW_MS {
            std::mem::swap(&mut self.now, &mut self.before);
            self.now.fill(0);
            self.since_ms = now_ms;
        }
    }

    /// Returns `None` if there are no values.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let counts = || self.now.iter().zip(&self.before).map(|(a, b)| u64::from(*a) + u64::from(*b));
        let total: u64 = counts().sum();
        let wanted = ((total as f64 * share).ceil() as u64).max(1);
        let mut seen = 0;
        counts()
            .position(|count| {
                seen += count;
                seen >= wanted
            })
            .map(middle_of)
    }
}

fn bucket_of(value: u64) -> usize {
    if value < EXACT as u64 {
        return value as usize;
    }
    let bits = value.ilog2() as usize;
    let step = (value >> (bits - 4)) as usize - STEPS;
    (EXACT + (bits - 5) * STEPS + step).min(BUCKETS - 1)
}

fn middle_of(bucket: usize) -> f64 {
    if bucket < EXACT {
        return bucket as f64;
    }
    let (power, step) = ((bucket - EXACT) / STEPS + 5, (bucket - EXACT) % STEPS);
    let width = 2f64.powi(power as i32 - 4);
    (STEPS + step) as f64 * width + width / 2.0
}

/// Upper ends of the buckets of `zwirn_request_seconds`.
pub const SECONDS: [f64; 13] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The measurements of one API's requests.
#[derive(Clone, Debug, Default)]
pub struct Times {
    /// From the last byte of a request to its answer, in ms.
    pub total_ms: Histogram,
    /// The total times, counted in the buckets of [`SECONDS`].
    pub within: [u64; SECONDS.len()],
    /// The processing time, in µs.
    pub local_us: Histogram,
    pub bytes: Histogram,
}

impl Times {
    pub fn answered(&mut self, total_ms: i64, now_ms: i64) {
        let ms = total_ms.max(0) as u64;
        self.total_ms.add(ms, now_ms);
        if let Some(at) = SECONDS.iter().position(|end| ms as f64 <= end * 1000.0) {
            self.within[at] += 1;
        }
    }

    pub fn absorb(&mut self, other: &Times, now_ms: i64) {
        self.total_ms.absorb(&other.total_ms, now_ms);
        self.local_us.absorb(&other.local_us, now_ms);
        self.bytes.absorb(&other.bytes, now_ms);
        self.within.iter_mut().zip(other.within).for_each(|(all, count)| *all += count);
    }
}

/// The rate of a counter over the last 30 s, which is the window of Kafka's sensors.
#[derive(Clone, Debug, Default)]
pub struct Growth(VecDeque<(i64, f64)>);

const GROWTH_MS: i64 = 30_000;
const SAMPLE_MS: i64 = 1_000;

impl Growth {
    /// Records the counter, at most once a second.
    pub fn note(&mut self, value: f64, now_ms: i64) {
        if self.0.back().is_some_and(|(at_ms, _)| now_ms - at_ms < SAMPLE_MS) {
            return;
        }
        self.0.push_back((now_ms, value));
        while self.0.len() > 1 && self.0.front().is_some_and(|(at_ms, _)| now_ms - at_ms > GROWTH_MS) {
            self.0.pop_front();
        }
    }

    /// Returns `None` until there are two samples.
    pub fn per_second(&self) -> Option<f64> {
        let ((from_ms, from), (to_ms, to)) = (self.0.front()?, self.0.back()?);
        (to_ms > from_ms).then(|| (to - from).max(0.0) * 1000.0 / (to_ms - from_ms) as f64)
    }
}

/// The idle time since the start, which is the count of Kafka's idle meter.
#[derive(Debug, Default)]
pub struct IdleTime {
    pub nanos: f64,
    updated_ms: Option<i64>,
}

impl IdleTime {
    /// Adds `share` of the time since the last call.
    pub fn add(&mut self, share: f64, now_ms: i64) {
        let elapsed_ms = now_ms - self.updated_ms.replace(now_ms).unwrap_or(now_ms);
        self.nanos += (share * elapsed_ms as f64 * 1e6).round();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_near_the_truth_and_forget() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        (1..=10_000).for_each(|value| histogram.add(value, 1));
        for (_, share) in QUANTILES {
            let truth = share * 10_000.0;
            let estimate = histogram.quantile(share).expect("there are values");
            assert!((estimate - truth).abs() <= truth / 16.0, "{share}: {estimate} for {truth}");
        }
        histogram.add(7, WINDOW_MS + 2);
        histogram.add(7, 2 * WINDOW_MS + 3);
        assert_eq!(histogram.quantile(0.999), Some(7.0));
        assert_eq!(histogram.count, 10_002);
        histogram.add(u64::MAX, 1);
    }

    #[test]
    fn the_histograms_of_several_threads_add_up() {
        let (mut all, mut other) = (Histogram::default(), Histogram::default());
        (1..=10).for_each(|value| all.add(value, 1));
        (11..=20).for_each(|value| other.add(value, WINDOW_MS + 5));
        all.absorb(&other, WINDOW_MS + 6);
        assert_eq!((all.count, all.sum), (20, 210.0));
        assert_eq!((all.quantile(0.5), all.quantile(1.0)), (Some(10.0), Some(20.0)));
        all.absorb(&Histogram::default(), 2 * WINDOW_MS + 7);
        assert_eq!(all.quantile(0.01), Some(11.0), "the older half is forgotten");
    }

    #[test]
    fn growth_is_of_the_last_half_minute() {
        let mut growth = Growth::default();
        growth.note(100.0, 0);
        assert_eq!(growth.per_second(), None);
        (1..=100).for_each(|second| {
            growth.note(100.0 + if second > 60 { 5.0 * f64::from(second - 60) } else { 0.0 }, i64::from(second) * 1000)
        });
        assert_eq!(growth.per_second(), Some(5.0));
    }
}

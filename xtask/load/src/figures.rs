//! Prints measurements, one per line.

use std::time::Duration;

pub fn less(name: &str, unit: &str, value: f64) {
    println!("{name}\t{unit}\tless\t{value}");
}

pub fn more(name: &str, unit: &str, value: f64) {
    println!("{name}\t{unit}\tmore\t{value}");
}

pub fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1_000.0
}

/// How long each of many calls took.
#[derive(Default)]
pub struct Latencies(Vec<Duration>);

impl Latencies {
    pub fn add(&mut self, time: Duration) {
        self.0.push(time);
    }

    pub fn merge(&mut self, other: Latencies) {
        self.0.extend(other.0);
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn print(mut self, name: &str) {
        self.0.sort_unstable();
        for (shown, at) in [("p50", 0.5), ("p99", 0.99)] {
            let index = ((self.0.len() as f64 * at) as usize).min(self.0.len().saturating_sub(1));
            less(&format!("{name} {shown}"), "ms", self.0.get(index).map_or(f64::NAN, |time| ms(*time)));
        }
    }
}

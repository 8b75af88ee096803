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
#[derive(Clone, Default)]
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

    pub fn print(self, name: &str) {
        self.print_quantiles([(&format!("{name} p50"), 0.5), (&format!("{name} p99"), 0.99)]);
    }

    pub fn print_quantiles(mut self, quantiles: [(&str, f64); 2]) {
        self.0.sort_unstable();
        for (name, at) in quantiles {
            let index = ((self.0.len() as f64 * at) as usize).min(self.0.len().saturating_sub(1));
            less(name, "ms", self.0.get(index).map_or(f64::NAN, |time| ms(*time)));
        }
    }
}

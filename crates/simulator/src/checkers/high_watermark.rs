//! Tracks the highest high watermark that consumers have seen. Records below it must never
//! disappear.
//!
//! A new leader may report a lower high watermark for a while (KIP-207). It must still have the
//! records, and must eventually reach the old value. The consumers check for lost offsets
//! themselves.

use std::collections::BTreeMap;

#[derive(Default)]
pub struct HighWatermark {
    highest: BTreeMap<(&'static str, i32), i64>,
}

impl HighWatermark {
    /// Records the high watermark of a successful fetch.
    pub fn on_fetched(&mut self, topic: &'static str, partition: i32, high_watermark: i64) {
        let highest = self.highest.entry((topic, partition)).or_insert(0);
        *highest = (*highest).max(high_watermark);
    }

    /// The highest value so far. Every replica must reach it once the cluster has recovered.
    pub fn highest(&self, topic: &'static str, partition: i32) -> i64 {
        self.highest.get(&(topic, partition)).copied().unwrap_or(0)
    }

    pub fn all(&self) -> impl Iterator<Item = (&'static str, i32, i64)> {
        self.highest.iter().map(|((topic, partition), highest)| (*topic, *partition, *highest))
    }
}

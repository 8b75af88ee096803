//! Checks that no partition of a share group starves: a partition with available records is among any n responses that have
//! records, if n is the number of the consumer's partitions. It holds while one healthy broker leads them all.

use std::collections::BTreeMap;

use super::{Checker, Violations};

#[derive(Default)]
pub struct Starvation {
    partitions: BTreeMap<i32, Progress>,
}

#[derive(Default)]
struct Progress {
    produced_end: i64,
    delivered_end: i64,
    /// The number of responses in a row that had records, but none of the waiting ones of this partition.
    passed_over: usize,
}

impl Starvation {
    pub fn on_produced(&mut self, partition: i32, end: i64) {
        self.partitions.entry(partition).or_default().produced_end = end;
    }

    /// `ends` has the offset after the last acquired record of each partition in one response.
    pub fn on_delivered(&mut self, ends: &BTreeMap<i32, i64>, violations: &mut Violations) {
        let count = self.partitions.len();
        for (partition, progress) in &mut self.partitions {
            match ends.get(partition) {
                Some(end) => (progress.delivered_end, progress.passed_over) = (*end, 0),
                None if progress.delivered_end < progress.produced_end => progress.passed_over += 1,
                None => {}
            }
            if progress.passed_over >= count {
                let waiting = progress.produced_end - progress.delivered_end;
                let what =
                    format!("{count} responses in a row had none of the {waiting} records of partition {partition}");
                violations.report(Checker::Starvation, what);
            }
        }
    }
}

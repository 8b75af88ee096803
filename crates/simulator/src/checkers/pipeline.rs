//! Checks exactly-once processing: the output of a consume-transform-produce loop contains every
//! input once, in order.

use std::collections::BTreeMap;

#[derive(Default)]
pub struct Pipeline {
    /// The next input offset that each output partition must contain.
    next: BTreeMap<i32, i64>,
    violations: Vec<String>,
}

/// The part of an output record's value that follows the name of its transaction.
pub fn result_of(partition: i32, offset: i64) -> String {
    format!("{partition}@{offset}")
}

fn parse(value: &str) -> Option<(i32, i64)> {
    let (_, result) = value.rsplit_once(':')?;
    let (partition, offset) = result.split_once('@')?;
    Some((partition.parse().ok()?, offset.parse().ok()?))
}

impl Pipeline {
    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    /// A read_committed consumer has received an output record.
    pub fn on_read_committed(&mut self, partition: i32, offset: i64, value: &str) {
        let Some((source, input)) = parse(value) else { return };
        let expected = self.next.entry(source).or_insert(0);
        if input != *expected || source != partition {
            self.violations.push(format!("output {partition}@{offset} is input {source}@{input}, expected {expected}"));
        }
        *expected = input + 1;
    }

    /// The number of input records of a partition that have reached the output.
    pub fn done(&self, partition: i32) -> i64 {
        self.next.get(&partition).copied().unwrap_or(0)
    }
}

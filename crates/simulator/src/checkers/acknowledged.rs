//! Checks that every acknowledged record exists exactly once, at its acknowledged offset and in its
//! producer's order, and that an offset always yields the same record.

use std::collections::{BTreeMap, BTreeSet};

use super::compacted::key_of;
use super::{Checker, Violations};

struct Acknowledgement {
    partition: i32,
    offset: Option<i64>,
    values: Vec<String>,
}

#[derive(Default)]
pub struct Acknowledged {
    batches: Vec<Acknowledgement>,
    /// The leader epoch and value that were read at each partition and offset.
    read: BTreeMap<(i32, i64), (i32, String)>,
    producer_ids: BTreeSet<i64>,
    /// If set, only the latest value of each key must exist.
    pub is_compacted: bool,
}

impl Acknowledged {
    pub fn on_producer_id(&mut self, id: i64, violations: &mut Violations) {
        if !self.producer_ids.insert(id) {
            violations.report(Checker::Acknowledged, format!("producer id {id} was assigned twice"));
        }
    }

    pub fn on_acknowledged(&mut self, partition: i32, offset: Option<i64>, values: Vec<String>) {
        self.batches.push(Acknowledgement { partition, offset, values });
    }

    /// Records a read. `position` is the offset that the consumer expected next.
    pub fn on_read(
        &mut self,
        partition: i32,
        position: i64,
        offset: i64,
        epoch: i32,
        value: String,
        violations: &mut Violations,
    ) {
        if offset != position && !(self.is_compacted && offset > position) {
            violations.report(
                Checker::Acknowledged,
                format!("partition {partition} continues at {offset}, expected {position}"),
            );
        }
        match self.read.get(&(partition, offset)) {
            Some(before) if before.1 != value || before.0 != epoch => violations.report(
                Checker::Acknowledged,
                format!(
                    "partition {partition} offset {offset} was {:?} of epoch {} and is {value:?} of epoch {epoch}",
                    before.1, before.0
                ),
            ),
            Some(_) => {}
            None => drop(self.read.insert((partition, offset), (epoch, value))),
        }
    }

    pub fn count(&self) -> usize {
        self.batches.iter().map(|batch| batch.values.len()).sum()
    }

    /// The number of the latest value of each key.
    pub fn latest_by_key(&self, partition: i32) -> BTreeMap<String, u64> {
        let of_partition = self.batches.iter().filter(|batch| batch.partition == partition);
        let mut latest = BTreeMap::new();
        for (key, number) in of_partition.flat_map(|batch| &batch.values).filter_map(|value| key_of(value)) {
            let known = latest.entry(key).or_insert(number);
            *known = number.max(*known);
        }
        latest
    }

    fn is_superseded(&self, partition: i32, value: &str) -> bool {
        let Some((key, number)) = key_of(value).filter(|_| self.is_compacted) else { return false };
        self.latest_by_key(partition).get(&key).is_some_and(|latest| *latest > number)
    }

    /// The offsets below `end` whose records a compaction cannot have removed. Call it after everything has been read.
    pub fn lasting_offsets(&self, partition: i32, end: i64) -> Vec<i64> {
        if !self.is_compacted {
            return (0..end).collect();
        }
        let latest = self.latest_by_key(partition);
        let is_latest = |value: &str| key_of(value).is_some_and(|(key, number)| latest.get(&key) == Some(&number));
        let read = self.read.range((partition, 0)..(partition, end));
        read.filter(|(_, (_, value))| is_latest(value)).map(|((_, offset), _)| *offset).collect()
    }

    /// The offset after the last acknowledged record.
    pub fn end_of(&self, partition: i32) -> i64 {
        let of_partition = self.batches.iter().filter(|batch| batch.partition == partition);
        of_partition.filter_map(|b| b.offset.map(|o| o + b.values.len() as i64)).max().unwrap_or(0)
    }

    /// Runs the final checks. Call it after everything has been read.
    pub fn finish(&self, violations: &mut Violations) {
        let mut places: BTreeMap<&str, Vec<(i32, i64)>> = BTreeMap::new();
        let mut last_of: BTreeMap<(i32, &str), u64> = BTreeMap::new();
        for ((partition, offset), (_, value)) in &self.read {
            places.entry(value).or_default().push((*partition, *offset));
            let Some((producer, number)) = value.split_once(':') else { continue };
            let number: u64 = number.parse().unwrap_or(0);
            match last_of.insert((*partition, producer), number) {
                Some(last) if last >= number => {
                    violations.report(
                        Checker::Acknowledged,
                        format!("{producer}:{number} comes after {producer}:{last} in partition {partition}"),
                    );
                }
                _ => {}
            }
        }
        for (value, places) in places.iter().filter(|(_, places)| places.len() > 1) {
            violations.report(Checker::Acknowledged, format!("{value} exists {} times: {places:?}", places.len()));
        }
        for batch in &self.batches {
            for (i, value) in batch.values.iter().enumerate() {
                let found = places.get(value.as_str()).and_then(|places| places.first());
                let expected = batch.offset.map(|offset| (batch.partition, offset + i as i64));
                match (found, expected) {
                    (None, _) if self.is_superseded(batch.partition, value) => {}
                    (None, _) => violations.report(
                        Checker::Acknowledged,
                        format!("{value} was acknowledged at {expected:?} and is missing"),
                    ),
                    (Some(at), Some(expected)) if *at != expected => {
                        violations.report(
                            Checker::Acknowledged,
                            format!("{value} was acknowledged at {expected:?} and is at {at:?}"),
                        );
                    }
                    _ => {}
                }
            }
        }
    }
}

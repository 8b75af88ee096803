//! Checks that the controller takes replicas only from a broker that has been gone for the whole delay, and never while
//! two brokers are gone. It compares the committed assignments with the outages that the simulator has caused.

use std::collections::{BTreeMap, BTreeSet};

use metadata::MetadataImage;

use super::{Checker, Violations};

/// The time that the controller may need to notice a broker's death or return, including an election.
const NOTICE_MS: i64 = 5_000;
const REPLICAS: usize = 3;

#[derive(Default)]
pub struct Replacements {
    /// Each outage's broker, start and end. The end is `i64::MAX` while it lasts.
    outages: Vec<(i32, i64, i64)>,
    /// The newest partition epoch and the target replicas of each partition.
    targets: BTreeMap<i32, (i32, BTreeSet<i32>)>,
    /// The number of replicas that were taken from a broker.
    pub count: usize,
}

impl Replacements {
    pub fn on_down(&mut self, broker: i32, now_ms: i64) {
        self.outages.push((broker, now_ms, i64::MAX));
    }

    pub fn on_up(&mut self, broker: i32, now_ms: i64) {
        self.outages.iter_mut().filter(|(id, ..)| *id == broker).for_each(|(.., end)| *end = now_ms.min(*end));
    }

    pub fn check(&mut self, image: &MetadataImage, (delay_ms, now_ms): (i64, i64), violations: &mut Violations) {
        for (number, partition) in image.topics.values().flat_map(|topic| &topic.partitions) {
            let target: BTreeSet<i32> =
                partition.replicas.iter().filter(|id| !partition.removing.contains(id)).map(|id| id.0).collect();
            let known = self.targets.entry(*number).or_insert((-1, target.clone()));
            if known.0 >= partition.partition_epoch {
                continue;
            }
            let (_, before) = std::mem::replace(known, (partition.partition_epoch, target.clone()));
            if target.len() != REPLICAS {
                violations.report(Checker::Replacements, format!("partition {number} is assigned to {target:?}"));
            }
            for broker in before.difference(&target) {
                self.count += 1;
                // A restarted broker still counts as gone until it has found the controller.
                let is_long = |(id, start, end): &(i32, i64, i64)| {
                    id == broker && now_ms - start >= delay_ms && now_ms - NOTICE_MS <= *end
                };
                if !self.outages.iter().any(is_long) {
                    violations.report(
                        Checker::Replacements,
                        format!("broker {broker} lost partition {number} without an absence of {delay_ms} ms"),
                    );
                }
                let has_replicas =
                    |id: &i32| before.contains(id) || self.targets.values().any(|(_, target)| target.contains(id));
                let is_second = |(id, start, end): &&(i32, i64, i64)| {
                    id != broker && has_replicas(id) && now_ms - start >= NOTICE_MS && *end > now_ms
                };
                if let Some((other, ..)) = self.outages.iter().find(is_second) {
                    violations.report(
                        Checker::Replacements,
                        format!("broker {broker} lost partition {number} while broker {other} was gone too"),
                    );
                }
            }
        }
    }
}

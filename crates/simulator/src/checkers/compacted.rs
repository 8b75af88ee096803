//! Checks that compaction keeps the latest value of each key on every replica, whatever faults have
//! occurred.

use std::collections::BTreeMap;
use std::path::PathBuf;

use broker::{NodeStatus, PartitionStatus};
use protocol::records::{Batches, Scratch};
use storage::mem::MemDisk;

use super::acknowledged::Acknowledged;
use super::{Checker, Violations};
use crate::client::TOPIC;

const KEYS_PER_PRODUCER: u64 = 5;

/// Returns the key and the number of a value. A producer cycles through its keys.
pub fn key_of(value: &str) -> Option<(String, u64)> {
    let (producer, number) = value.split_once(':')?;
    let number: u64 = number.parse().ok()?;
    Some((format!("{producer}/{}", number % KEYS_PER_PRODUCER), number))
}

/// Call this after every record is acknowledged and fully replicated.
pub fn check(status: &NodeStatus, disk: &MemDisk, acknowledged: &Acknowledged, violations: &mut Violations) {
    let partitions = status.broker.iter().flat_map(|broker| &broker.partitions);
    for partition in partitions.filter(|partition| partition.topic == TOPIC) {
        let found = latest(partition, disk);
        let name = format!("node {} has {}-{}", status.node_id, partition.topic, partition.partition);
        for (key, number) in acknowledged.latest_by_key(partition.partition) {
            match found.get(&key) {
                Some(actual) if *actual == number => {}
                actual => violations
                    .report(Checker::Compacted, format!("{name} with {actual:?} for key {key}, expected {number}")),
            }
        }
    }
}

/// Whether a log has had a sealed segment for a while. A run with long outages may write too little for that.
pub fn has_work_for_cleaner(status: &NodeStatus, disk: &MemDisk) -> bool {
    let mut partitions = status.broker.iter().flat_map(|broker| &broker.partitions);
    partitions.any(|partition| partition.topic == TOPIC && segments(partition, disk).len() > 2)
}

fn segments(partition: &PartitionStatus, disk: &MemDisk) -> Vec<Vec<u8>> {
    disk.files_with(&PathBuf::from(format!("/data/{}-{}", partition.topic, partition.partition)), ".log")
}

fn latest(partition: &PartitionStatus, disk: &MemDisk) -> BTreeMap<String, u64> {
    let mut found = BTreeMap::new();
    let mut scratch = Scratch::default();
    for bytes in segments(partition, disk) {
        for batch in Batches::new(&bytes).map_while(Result::ok) {
            for record in batch.records(&mut scratch).into_iter().flatten().flatten() {
                let value = String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned();
                found.extend(key_of(&value));
            }
        }
    }
    found
}

//! The free space and partition sizes that a broker adds to its heartbeats, for the automatic replacement.

use std::collections::BTreeMap;

use protocol::PartitionKey;
use protocol::wire::{UnknownTags, Uuid};

use crate::planner::Room;

/// A tagged field of BrokerHeartbeat, which Kafka ignores.
const CAPACITY_TAG: u32 = 0x5a59;
const SIZES_MAX: usize = 500;
const SIZE_BYTES: usize = 28;
/// A disk is listed like a partition with this number, after the partitions. Older controllers ignore it.
const DISK: i32 = -1;
const DISKS_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapacityReport {
    pub(super) room: Room,
    /// A log directory on each disk of the room. An older broker reports none.
    pub(super) dirs: Vec<Uuid>,
    sizes: BTreeMap<PartitionKey, u64>,
}

impl CapacityReport {
    /// `sizes` are those of the led partitions that have a replica out of sync. The report keeps the largest.
    pub fn new(room: Room, dirs: Vec<Uuid>, mut sizes: Vec<(PartitionKey, u64)>) -> Self {
        sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        CapacityReport { room, dirs, sizes: sizes.into_iter().take(SIZES_MAX).collect() }
    }

    /// Returns a partition's size. For a partition that did not fit into the report, it returns an upper bound.
    pub(super) fn size(&self, partition: PartitionKey) -> u64 {
        let bound = || self.sizes.values().min().filter(|_| self.sizes.len() == SIZES_MAX);
        self.sizes.get(&partition).or_else(bound).copied().unwrap_or(0)
    }

    /// Appends the report to a heartbeat's other tagged fields, whose tags are lower.
    pub fn add_to(&self, tags: UnknownTags) -> UnknownTags {
        // An older controller lets the broker choose the disk, so it gets the room of the fullest one, in total and for one replica.
        let mut bytes = [self.room.0.iter().min().unwrap_or(&0).to_be_bytes(); 2].concat();
        let disks = self.dirs.iter().map(|dir| PartitionKey::new(*dir, DISK)).zip(&self.room.0);
        for (key, size) in self.sizes.iter().map(|(key, size)| (*key, size)).chain(disks) {
            bytes.extend(key.topic_id.0.into_iter().chain(key.partition.to_be_bytes()).chain(size.to_be_bytes()));
        }
        tags.and(CAPACITY_TAG, &bytes)
    }

    pub(super) fn decode(tags: &UnknownTags) -> Option<Self> {
        let bytes = tags.get(CAPACITY_TAG)?;
        let long = |bytes: &[u8], at: usize| Some(u64::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let size = |entry: &[u8]| {
            let number = i32::from_be_bytes(*entry.get(16..)?.first_chunk()?);
            Some((PartitionKey::new(Uuid(*entry.first_chunk()?), number), long(entry, 20)?))
        };
        let entries = bytes.get(16..)?.chunks(SIZE_BYTES).take(SIZES_MAX + DISKS_MAX).filter_map(size);
        let (disks, sizes): (Vec<_>, Vec<_>) = entries.partition(|(key, _)| key.partition == DISK);
        let (dirs, spares): (Vec<Uuid>, Vec<u64>) = disks.into_iter().map(|(key, spare)| (key.topic_id, spare)).unzip();
        let room = Room(if dirs.is_empty() { vec![long(bytes, 0)?.min(long(bytes, 8)?)] } else { spares });
        Some(CapacityReport::new(room, dirs, sizes))
    }
}

//! The free space and partition sizes that a broker adds to its heartbeats, for the automatic replacement.

use std::collections::BTreeMap;

use protocol::wire::{UnknownTags, Uuid};

use crate::planner::Room;

/// A tagged field of BrokerHeartbeat, which Kafka ignores.
const CAPACITY_TAG: u32 = 0x5a59;
const SIZES_MAX: usize = 500;
const SIZE_BYTES: usize = 28;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapacityReport {
    pub(super) room: Room,
    sizes: BTreeMap<(Uuid, i32), u64>,
}

impl CapacityReport {
    /// `sizes` are those of the led partitions that have a replica on an absent broker. The report keeps the largest.
    pub fn new(room: Room, mut sizes: Vec<((Uuid, i32), u64)>) -> Self {
        sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        CapacityReport { room, sizes: sizes.into_iter().take(SIZES_MAX).collect() }
    }

    /// Returns a partition's size. For a partition that did not fit into the report, it returns an upper bound.
    pub(super) fn size(&self, partition: (Uuid, i32)) -> u64 {
        let bound = || self.sizes.values().min().filter(|_| self.sizes.len() == SIZES_MAX);
        self.sizes.get(&partition).or_else(bound).copied().unwrap_or(0)
    }

    /// Appends the report to a heartbeat's other tagged fields, whose tags are lower.
    pub fn add_to(&self, tags: UnknownTags) -> UnknownTags {
        let mut bytes = [self.room.total.to_be_bytes(), self.room.per_replica.to_be_bytes()].concat();
        for ((topic, number), size) in &self.sizes {
            bytes.extend(topic.0.into_iter().chain(number.to_be_bytes()).chain(size.to_be_bytes()));
        }
        tags.and(CAPACITY_TAG, &bytes)
    }

    pub(super) fn decode(tags: &UnknownTags) -> Option<Self> {
        let bytes = tags.get(CAPACITY_TAG)?;
        let long = |bytes: &[u8], at: usize| Some(u64::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let size = |entry: &[u8]| {
            let number = i32::from_be_bytes(*entry.get(16..)?.first_chunk()?);
            Some(((Uuid(*entry.first_chunk()?), number), long(entry, 20)?))
        };
        Some(CapacityReport {
            room: Room { total: long(bytes, 0)?, per_replica: long(bytes, 8)? },
            sizes: bytes.get(16..)?.chunks(SIZE_BYTES).take(SIZES_MAX).filter_map(size).collect(),
        })
    }
}

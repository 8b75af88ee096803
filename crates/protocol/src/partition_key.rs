//! The key under which every crate refers to a partition.

use std::ops::RangeInclusive;

use crate::wire::Uuid;

/// Keys sort by topic first, so a topic's partitions form one range of a sorted map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionKey {
    pub topic_id: Uuid,
    pub partition: i32,
}

impl PartitionKey {
    pub const fn new(topic_id: Uuid, partition: i32) -> PartitionKey {
        PartitionKey { topic_id, partition }
    }

    /// The keys of all partitions of a topic.
    pub const fn topic_range(topic_id: Uuid) -> RangeInclusive<PartitionKey> {
        PartitionKey::new(topic_id, i32::MIN)..=PartitionKey::new(topic_id, i32::MAX)
    }
}

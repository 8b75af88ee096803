//! Limits the producer ids that the partitions remember. A client that takes a new id for each record would otherwise fill the
//! memory, because ids expire only after `producer.id.expiration.ms`.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use locks::ReadGuard;
use replication::Partition;

use crate::memory::room_within;

/// The memory of one producer's state in one partition.
const PRODUCER_BYTES: usize = 256;
/// A partition always accepts this many ids, so that other partitions cannot lock out its producers.
const GUARANTEED_IDS: usize = 1_000;

/// The ids of all replicas at the last count, and those that producers have added since. A snapshot in memory counts
/// as the ids that would take as much.
#[derive(Default)]
pub(crate) struct ProducerMemory {
    ids: AtomicUsize,
}

impl ProducerMemory {
    pub fn count<'a>(partitions: impl Iterator<Item = ReadGuard<'a, Partition>>) -> ProducerMemory {
        // Nothing refuses the invented ids of offset commits, and their log limits them itself.
        let ids = |partition: &Partition| match partition.topic == coordinator::OFFSETS_TOPIC {
            true => partition.log().producers().entries().len(),
            false => partition.log().producer_id_count(),
        };
        let snapshot_ids = |partition: &Partition| partition.log().held_snapshot_bytes() / PRODUCER_BYTES;
        ProducerMemory {
            ids: AtomicUsize::new(partitions.map(|partition| ids(&partition) + snapshot_ids(&partition)).sum()),
        }
    }

    pub fn bytes(&self) -> usize {
        self.ids.load(Relaxed) * PRODUCER_BYTES
    }

    /// Whether a partition that has `ids` may get another.
    // DIFFERS: Kafka accepts any number of producer ids (KIP-936 proposes a quota). Zwirn refuses new ones with
    // THROTTLING_QUOTA_EXCEEDED in the partitions that have the most, once their memory is used up.
    pub fn admits(&self, ids: usize, limit: impl FnOnce() -> usize) -> bool {
        ids < GUARANTEED_IDS || room_within(limit(), self.bytes(), ids * PRODUCER_BYTES) > 0
    }

    pub fn add(&self, ids: usize) {
        if ids > 0 {
            self.ids.fetch_add(ids, Relaxed);
        }
    }
}

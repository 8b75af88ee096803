//! A leader's right to deliver a share partition's records.
//!
//! A new leader's read of the stored state fences the writes of its predecessors. A committed write therefore proves that no
//! successor had delivered a record when the write began, and it grants a short lease. The writes of acknowledgements keep a busy
//! partition's lease alive, and a fetch renews an expired one with an empty write. A read would not do, because a share coordinator
//! that is cut off together with the leader would answer it.

use replication::Partition;

use super::{CacheKey, SharePartitions};
use crate::replicas::Replicas;
use crate::world::World;

const LEASE_MS: i64 = 1_000;
/// A fetch waits this long for the renewal of the partition whose turn it is, although its time is up or other partitions have
/// records. It waits longer if the previous write was slow.
const TURN_WAIT_MS: i64 = 500;
/// It waits only this long for the other partitions, so that the first one's lease does not expire meanwhile.
const OTHERS_WAIT_MS: i64 = 100;

#[derive(Default)]
pub(super) struct Lease {
    end_ms: Option<i64>,
    /// The duration of the latest committed write.
    write_ms: i64,
    /// The time at which a fetch found the lease expired. The next committed write clears it.
    awaited_since_ms: Option<i64>,
}

/// The times of a running write.
#[derive(Clone, Copy)]
pub(super) struct Renewal {
    began_ms: i64,
    /// The lease begins up to this much later than the write, so that a slow share coordinator can grant one too. The allowance
    /// is the duration of an earlier write, so a write that spans a freeze of this broker grants no lease.
    allowance_ms: i64,
}

impl Lease {
    /// The leader of a partition with one replica has no successor, and needs no lease.
    pub fn is_held(&self, partition: &Partition, now_ms: i64) -> bool {
        self.end_ms.is_some_and(|end_ms| now_ms < end_ms) || partition.state().replicas.len() == 1
    }

    pub fn is_awaited(&self) -> bool {
        self.awaited_since_ms.is_some()
    }

    pub fn begin_write(&self, now_ms: i64) -> Renewal {
        Renewal { began_ms: now_ms, allowance_ms: self.write_ms }
    }

    pub fn on_committed(&mut self, Renewal { began_ms, allowance_ms }: Renewal, now_ms: i64) {
        self.end_ms = self.end_ms.max(Some(now_ms.min(began_ms + allowance_ms) + LEASE_MS));
        self.write_ms = now_ms - began_ms;
        self.awaited_since_ms = None;
    }
}

impl SharePartitions {
    // DIFFERS: a Kafka leader that was replaced while it was cut off or frozen delivers records that its successor's consumers have
    // accepted. Zwirn's delivers only under a lease of 1 s, which each write of the group's state renews.
    pub(super) fn holds_lease(&self, key: CacheKey, replicas: &Replicas, world: &World<'_>) -> bool {
        replicas.get(key.0).is_some_and(|partition| self.partitions[&key].lease.is_held(&partition, world.now.mono_ms))
    }

    /// Returns the time until which a fetch waits for the partition whose turn it is. A share coordinator that hangs delays the other
    /// partitions only once.
    pub(super) fn lease_awaited_until_ms(&self, key: CacheKey) -> Option<i64> {
        let lease = &self.partitions[&key].lease;
        lease.awaited_since_ms.map(|since_ms| since_ms + TURN_WAIT_MS + 2 * lease.write_ms)
    }

    /// Renews the expired leases of as many partitions as a fetch needs for `records`. Returns the number of partitions that it has
    /// looked at, and the time until which the fetch waits for all of them.
    pub(super) fn renew_leases(
        &mut self,
        keys: impl Iterator<Item = CacheKey>,
        mut records: i64,
        replicas: &Replicas,
        world: &World<'_>,
    ) -> (usize, Option<i64>) {
        let (mut count, mut until_ms) = (0, None);
        for key in keys {
            if records <= 0 {
                break;
            }
            count += 1;
            if !self.holds_lease(key, replicas, world) {
                until_ms = until_ms.max(Some(self.renew_lease(key, world) + OTHERS_WAIT_MS));
            }
            let cached = &self.partitions[&key];
            let end = replicas.get(key.0).map(|partition| partition.readable_end(cached.reader.isolation));
            records -=
                end.zip(cached.state().and_then(|state| state.next_offset())).map_or(0, |(end, next)| end - next);
        }
        (count, until_ms)
    }

    /// Returns the time since which the lease is awaited.
    fn renew_lease(&mut self, key: CacheKey, world: &World<'_>) -> i64 {
        let cached = self.partitions.get_mut(&key).expect("a partition with records is cached");
        let since_ms = *cached.lease.awaited_since_ms.get_or_insert(world.now.mono_ms);
        cached.state_mut().into_iter().for_each(|state| state.ensure_write());
        self.take_outputs(key, None, world);
        since_ms
    }
}

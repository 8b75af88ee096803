//! The replicas on this broker, and which of them can be used (`availability.rs`).

pub(super) mod availability;
mod replica;

use std::collections::BTreeMap;
use std::io;

use locks::{ReadGuard, RwLock, WriteGuard};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use replication::Partition;
use storage::{Log, Truncation};

use availability::Restrictions;
pub(crate) use replica::Incarnation;
pub(super) use replica::Replica;

/// Each open replica has its own lock, and a thread holds one replica at a time unless the node is paused. Only a pause changes
/// the table itself.
///
/// Invariant: a replica is open, lent or offline, and never two of these.
#[derive(Default)]
pub(super) struct ReplicaTable {
    open: BTreeMap<PartitionKey, Box<RwLock<Replica>>>,
    /// The replicas whose logs workers are truncating. Lookups and iterators leave them out.
    lent: BTreeMap<PartitionKey, (Box<RwLock<Replica>>, PendingTruncation)>,
    restrictions: Restrictions,
    /// How many replicas have been inserted.
    inserted: u64,
}

/// A truncation that has begun, and the log's state before it.
pub(super) struct PendingTruncation {
    pub truncation: Truncation,
    pub end: Offset,
    pub recovery_point: Offset,
    pub epoch: Option<LeaderEpoch>,
    /// The end offset and the result of a flush that has ended meanwhile.
    pub flushed: Option<(Offset, io::Result<()>)>,
}

impl ReplicaTable {
    #[inline]
    pub fn get(&self, key: PartitionKey) -> Option<ReadGuard<'_, Replica>> {
        self.open.get(&key).map(|replica| replica.read())
    }

    /// Locks a replica for a change outside a pause.
    #[inline]
    pub fn visit(&self, key: PartitionKey) -> Option<WriteGuard<'_, Replica>> {
        self.open.get(&key).map(|replica| replica.write())
    }

    /// The index of an open replica's directory.
    pub fn dir_of(&self, key: PartitionKey) -> usize {
        self.open[&key].read().dir()
    }

    #[inline]
    pub fn get_mut(&mut self, key: PartitionKey) -> Option<&mut Replica> {
        self.open.get_mut(&key).map(|replica| replica.get_mut())
    }

    #[inline]
    pub fn partition(&self, key: PartitionKey) -> Option<ReadGuard<'_, Partition>> {
        self.get(key).map(partition_of)
    }

    pub fn log(&self, key: PartitionKey) -> Option<ReadGuard<'_, Log>> {
        self.partition(key).map(|partition| ReadGuard::map(partition, Partition::log))
    }

    #[inline]
    pub fn partition_mut(&mut self, key: PartitionKey) -> Option<&mut Partition> {
        self.get_mut(key).map(|replica| &mut replica.partition)
    }

    pub fn contains(&self, key: PartitionKey) -> bool {
        self.open.contains_key(&key)
    }

    pub fn len(&self) -> usize {
        self.open.len()
    }

    pub fn keys(&self) -> impl Iterator<Item = &PartitionKey> {
        self.open.keys()
    }

    pub fn values(&self) -> impl Iterator<Item = ReadGuard<'_, Replica>> + Clone {
        self.open.values().map(|replica| replica.read())
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.open.values_mut().map(|replica| replica.get_mut())
    }

    pub fn iter(&self) -> impl Iterator<Item = (&PartitionKey, ReadGuard<'_, Replica>)> {
        self.open.iter().map(|(key, replica)| (key, replica.read()))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&PartitionKey, &mut Replica)> {
        self.open.iter_mut().map(|(key, replica)| (key, replica.get_mut()))
    }

    pub fn of_topic(&self, topic: Uuid) -> impl Iterator<Item = ReadGuard<'_, Replica>> {
        self.open.range(PartitionKey::topic_range(topic)).map(|(_, replica)| replica.read())
    }

    pub fn partitions(&self) -> impl Iterator<Item = ReadGuard<'_, Partition>> {
        self.values().map(partition_of)
    }

    pub fn leaders(&self) -> impl Iterator<Item = (PartitionKey, ReadGuard<'_, Partition>)> {
        self.partitions().filter(|partition| partition.is_leader()).map(|partition| (partition.key, partition))
    }

    pub fn insert(&mut self, mut replica: Replica) {
        self.inserted += 1;
        replica.incarnation = Incarnation(self.inserted);
        self.open.insert(replica.partition.key, Box::new(RwLock::new(replica)));
    }

    /// Removes an open replica with its restrictions, and cancels its queued writes.
    pub fn remove(&mut self, key: PartitionKey) -> Option<Replica> {
        let mut replica = self.open.remove(&key)?.into_inner();
        replica.partition.log_mut().cancel_writes();
        replica.future.iter_mut().for_each(|future| future.log.cancel_writes());
        self.clear_restrictions(key);
        Some(replica)
    }

    /// Takes the open replicas, so that their logs can be closed.
    pub fn take_all(&mut self) -> impl Iterator<Item = Replica> + use<> {
        std::mem::take(&mut self.open).into_values().map(|replica| replica.into_inner())
    }

    /// Takes an open replica out of service until [`ReplicaTable::take_back`].
    pub fn lend(&mut self, key: PartitionKey, pending: PendingTruncation) {
        let replica = self.open.remove(&key).expect("only an open replica is lent");
        self.lent.insert(key, (replica, pending));
    }

    pub fn take_back(&mut self, key: PartitionKey) -> PendingTruncation {
        let (replica, pending) = self.lent.remove(&key).expect("it was lent");
        self.open.insert(key, replica);
        pending
    }

    pub fn is_lent(&self, key: PartitionKey) -> bool {
        self.lent.contains_key(&key)
    }

    /// Finds a lent replica too.
    pub fn incarnation(&mut self, key: PartitionKey) -> Option<Incarnation> {
        let replica = self.open.get_mut(&key).or_else(|| self.lent.get_mut(&key).map(|(replica, _)| replica));
        replica.map(|replica| replica.get_mut().incarnation)
    }

    pub fn lent(&self) -> impl Iterator<Item = (&PartitionKey, ReadGuard<'_, Replica>)> {
        self.lent.iter().map(|(key, (replica, _))| (key, replica.read()))
    }

    pub fn pending_truncation(&mut self, key: PartitionKey) -> Option<&mut PendingTruncation> {
        self.lent.get_mut(&key).map(|(_, pending)| pending)
    }

    pub fn check(&self) {
        self.check_availability();
        self.values().for_each(|replica| replica.check());
    }
}

fn partition_of(replica: ReadGuard<'_, Replica>) -> ReadGuard<'_, Partition> {
    ReadGuard::map(replica, |replica| &replica.partition)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicas::tests::{config, key, table};
    use availability::{Assignment, Availability};

    #[test]
    fn a_lent_replica_is_out_of_service_and_keeps_its_restrictions() {
        let (mut table, key) = (table(&config(""), &[&[1]]), key(0));
        table.replace_full([(key, true)].into());
        let truncation = Truncation::To(Offset::ZERO, storage::quarantine::Reason::Diverged);
        table.lend(
            key,
            PendingTruncation {
                truncation,
                end: Offset::ZERO,
                recovery_point: Offset::ZERO,
                epoch: None,
                flushed: None,
            },
        );
        assert_eq!((table.availability(key), table.leaders().count()), (Availability::Truncating, 0));
        assert!(table.remove(key).is_none());
        table.take_back(key);
        assert_eq!(table.availability(key), Availability::Full(Assignment::Lost));
        assert!(table.remove(key).is_some());
        assert_eq!((table.availability(key), table.full().count()), (Availability::Absent, 0));
    }
}

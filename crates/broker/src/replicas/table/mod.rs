//! The replicas on this broker, and which of them can be used (`availability.rs`).

pub(super) mod availability;
mod replica;

use std::collections::BTreeMap;
use std::io;
use std::ops::Index;

use protocol::PartitionKey;
use protocol::wire::Uuid;
use replication::Partition;
use storage::Truncation;

use availability::Restrictions;
pub(super) use replica::Replica;

/// Invariant: a replica is open, lent or offline, and never two of these.
#[derive(Default)]
pub(super) struct ReplicaTable {
    open: BTreeMap<PartitionKey, Box<Replica>>,
    /// The replicas whose logs workers are truncating. Lookups and iterators leave them out.
    lent: BTreeMap<PartitionKey, (Box<Replica>, PendingTruncation)>,
    restrictions: Restrictions,
}

/// A truncation that has begun, and the log's state before it.
pub(super) struct PendingTruncation {
    pub truncation: Truncation,
    pub end: i64,
    pub recovery_point: i64,
    pub epoch: Option<i32>,
    /// The end offset and the result of a flush that has ended meanwhile.
    pub flushed: Option<(i64, io::Result<()>)>,
}

impl ReplicaTable {
    #[inline]
    pub fn get(&self, key: PartitionKey) -> Option<&Replica> {
        self.open.get(&key).map(Box::as_ref)
    }

    #[inline]
    pub fn get_mut(&mut self, key: PartitionKey) -> Option<&mut Replica> {
        self.open.get_mut(&key).map(Box::as_mut)
    }

    #[inline]
    pub fn partition(&self, key: PartitionKey) -> Option<&Partition> {
        self.get(key).map(|replica| &replica.partition)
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

    pub fn values(&self) -> impl Iterator<Item = &Replica> + Clone {
        self.open.values().map(Box::as_ref)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.open.values_mut().map(Box::as_mut)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&PartitionKey, &Replica)> {
        self.open.iter().map(|(key, replica)| (key, &**replica))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&PartitionKey, &mut Replica)> {
        self.open.iter_mut().map(|(key, replica)| (key, &mut **replica))
    }

    pub fn of_topic(&self, topic: Uuid) -> impl Iterator<Item = &Replica> {
        self.open.range(PartitionKey::topic_range(topic)).map(|(_, replica)| &**replica)
    }

    pub fn leaders(&self) -> impl Iterator<Item = (PartitionKey, &Partition)> {
        let leaders = self.open.iter().filter(|(_, replica)| replica.partition.is_leader());
        leaders.map(|(key, replica)| (*key, &replica.partition))
    }

    pub fn insert(&mut self, replica: Replica) {
        self.open.insert(replica.partition.key, Box::new(replica));
    }

    /// Removes an open replica with its restrictions, and cancels its queued writes.
    pub fn remove(&mut self, key: PartitionKey) -> Option<Box<Replica>> {
        let mut replica = self.open.remove(&key)?;
        replica.partition.log_mut().cancel_writes();
        replica.future.iter_mut().for_each(|future| future.log.cancel_writes());
        self.clear_restrictions(key);
        Some(replica)
    }

    /// Takes the open replicas, so that their logs can be closed.
    pub fn take_all(&mut self) -> impl Iterator<Item = Box<Replica>> + use<> {
        std::mem::take(&mut self.open).into_values()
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

    pub fn lent(&self) -> impl Iterator<Item = (&PartitionKey, &Replica)> {
        self.lent.iter().map(|(key, (replica, _))| (key, &**replica))
    }

    pub fn pending_truncation(&mut self, key: PartitionKey) -> Option<&mut PendingTruncation> {
        self.lent.get_mut(&key).map(|(_, pending)| pending)
    }

    pub fn check(&self) {
        self.check_availability();
        self.values().for_each(Replica::check);
    }
}

impl Index<&PartitionKey> for ReplicaTable {
    type Output = Replica;

    fn index(&self, key: &PartitionKey) -> &Replica {
        &self.open[key]
    }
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
        let truncation = Truncation::To(0, storage::quarantine::Reason::Diverged);
        table.lend(key, PendingTruncation { truncation, end: 0, recovery_point: 0, epoch: None, flushed: None });
        assert_eq!((table.availability(key), table.leaders().count()), (Availability::Truncating, 0));
        assert!(table.remove(key).is_none());
        table.take_back(key);
        assert_eq!(table.availability(key), Availability::Full(Assignment::Lost));
        assert!(table.remove(key).is_some());
        assert_eq!((table.availability(key), table.full().count()), (Availability::Absent, 0));
    }
}

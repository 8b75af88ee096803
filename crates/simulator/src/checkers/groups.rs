//! Checks the guarantees of consumer groups: a partition has one owner at a time, a committed
//! offset is never lost or replaced by an older one, and a former owner cannot commit.
//!
//! A member owns a partition from the response that assigns it until the member revokes it, learns
//! that it was removed from the group, or loses its lease. The lease is the shorter of the session
//! and rebalance timeouts. It starts when the member sends a request whose response it receives.

use std::collections::{BTreeMap, BTreeSet};

/// A group, and a partition of the topic that it consumes.
pub type GroupPartition = (String, i32);

#[derive(Default)]
struct Partition {
    /// When the lease of each owner ends.
    owners: BTreeMap<String, i64>,
    /// Each owner and the time at which it acquired the partition, oldest first.
    acquired: Vec<(String, i64)>,
    /// When each member sent its last request that was answered with the partition, even if the answer came too late for a lease.
    confirmed_ms: BTreeMap<String, i64>,
    /// The largest offset whose commit was acknowledged.
    committed: Option<i64>,
    /// Every offset that a member has tried to commit.
    attempted: BTreeSet<i64>,
}

#[derive(Default)]
pub struct Groups {
    partitions: BTreeMap<GroupPartition, Partition>,
    pub commits: usize,
    violations: Vec<String>,
}

impl Groups {
    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    fn partition(&mut self, key: &GroupPartition) -> &mut Partition {
        self.partitions.entry(key.clone()).or_default()
    }

    /// The coordinator has assigned a partition to a member, or confirmed the assignment.
    /// The pair holds the times of the request and of the response.
    pub fn on_owned(&mut self, key: &GroupPartition, owner: &str, (sent_ms, now_ms): (i64, i64), lease_ms: i64) {
        let (partition, until_ms) = (self.partition(key), sent_ms + lease_ms);
        partition.confirmed_ms.insert(owner.to_owned(), sent_ms);
        if until_ms <= now_ms {
            return;
        }
        partition.owners.retain(|_, until_ms| *until_ms > now_ms);
        if let Some(until) = partition.owners.get_mut(owner) {
            *until = until_ms.max(*until);
            return;
        }
        let other = partition.owners.keys().next().cloned();
        partition.owners.insert(owner.to_owned(), until_ms);
        partition.acquired.push((owner.to_owned(), now_ms));
        if let Some(other) = other {
            self.violations.push(format!("{owner} is assigned {key:?}, which {other} owns"));
        }
    }

    pub fn on_released(&mut self, key: &GroupPartition, owner: &str) {
        self.partition(key).owners.remove(owner);
    }

    pub fn on_commit_tried(&mut self, key: &GroupPartition, offset: i64) {
        self.partition(key).attempted.insert(offset);
    }

    /// A commit was acknowledged. The pair holds the times of the request and of the response.
    pub fn on_committed(&mut self, key: GroupPartition, owner: &str, offset: i64, (sent_ms, _): (i64, i64)) {
        self.commits += 1;
        let partition = self.partitions.entry(key.clone()).or_default();
        partition.committed = partition.committed.max(Some(offset));
        let own = partition.acquired.iter().rposition(|(of, _)| of == owner);
        let since = own.map_or(partition.acquired.len(), |own| own + 1);
        // The coordinator has given the partition back to this member after any acquisition before that time.
        let unconfirmed = partition.confirmed_ms.get(owner).copied().unwrap_or(i64::MIN)..sent_ms;
        let successor =
            partition.acquired.get(since..).into_iter().flatten().find(|(_, at_ms)| unconfirmed.contains(at_ms));
        if let Some((successor, at_ms)) = successor {
            self.violations.push(format!(
                "{owner} has committed {offset} of {key:?} at {sent_ms}, but {successor} has owned it since {at_ms}"
            ));
        }
    }

    /// The lowest offset that an OffsetFetch may return from now on.
    pub fn committed(&self, key: &GroupPartition) -> Option<i64> {
        self.partitions.get(key).and_then(|partition| partition.committed)
    }

    /// An OffsetFetch returned `found`. `expected` was committed when the request was sent.
    pub fn on_read(&mut self, key: &GroupPartition, owner: &str, expected: Option<i64>, found: Option<i64>) {
        if found < expected {
            self.violations.push(format!("{owner} fetched {found:?} for {key:?}, but {expected:?} was committed"));
        }
        let partition = self.partition(key);
        if let Some(offset) = found.filter(|offset| !partition.attempted.contains(offset)) {
            self.violations.push(format!("{owner} fetched {offset} for {key:?}, which no member has committed"));
        }
    }
}

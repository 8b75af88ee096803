//! Plans a fetch: one walk over its session decides what happens to each partition. The plan then answers whether a
//! worker must read first, whether the fetch waits, and what [`Replicas::read`] reads.

use metadata::image::Topic;
use replication::{Isolation, Partition, PartitionKey, ReadRequest, Reader, SessionEntry};
use security::acl::{Operation, ResourceType};
use storage::ColdRead;

use super::cold_reads::Continuation;
use super::purgatory::FetchWait;
use super::{Outcome, Replica, Replicas, World};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Read,
    /// The follower is out of sync and the replication throttle is exceeded, or its copy is paced. It gets no
    /// records (KIP-73).
    Throttle,
    /// The consumer should read from this replica in its own rack (KIP-392).
    Redirect(i32),
    /// The client may not read the topic.
    Deny,
    /// This broker has no such replica.
    Absent,
}

pub(super) struct PlannedPartition {
    pub key: PartitionKey,
    pub entry: SessionEntry,
    pub action: Action,
}

pub(super) struct FetchPlan {
    /// The partitions that may have changed, in the order of the response.
    pub partitions: Vec<PlannedPartition>,
    /// The response must report an error, a redirect or the end of the session, whether or not there are records.
    is_urgent: bool,
}

/// A fetch that is to be answered now.
pub(crate) struct ReadyFetch {
    pub wait: FetchWait,
    /// This is `None` if the wait ended without checking the partitions, for example at a timeout.
    pub(super) plan: Option<FetchPlan>,
}

impl From<FetchWait> for ReadyFetch {
    fn from(wait: FetchWait) -> ReadyFetch {
        ReadyFetch { wait, plan: None }
    }
}

impl Replicas {
    /// Returns the fetch if it can be answered at once. Otherwise it waits for records, or for a worker to read them
    /// into memory.
    pub fn begin_fetch(&mut self, wait: FetchWait, world: &World<'_>) -> Option<ReadyFetch> {
        let plan = self.plan_fetch(&wait, world);
        let reads = self.cold_parts(&wait, &plan);
        if reads.is_empty() {
            return self.answer_or_wait(wait, plan, world);
        }
        let id = self.fetches.add_cold(wait);
        self.read_first(reads, Continuation::Fetch(id));
        None
    }

    /// A worker has read the records of a waiting fetch into memory.
    pub(super) fn on_fetch_warm(&mut self, id: u64, world: &World<'_>) {
        let Some(wait) = self.fetches.warmed(id) else { return };
        let plan = self.plan_fetch(&wait, world);
        let ready = self.answer_or_wait(wait, plan, world);
        self.outcomes.extend(ready.map(Outcome::Fetch));
    }

    /// A partition of a waiting fetch has changed.
    pub(super) fn recheck_fetch(&mut self, id: u64, world: &World<'_>) {
        if self.fetches.is_cold(id) {
            return;
        }
        let Some(wait) = self.fetches.take(id) else { return };
        let plan = self.plan_fetch(&wait, world);
        if self.has_enough(&wait, &plan) {
            self.fetches.untrack(id, &wait);
            self.outcomes.push(Outcome::Fetch(ReadyFetch { wait, plan: Some(plan) }));
        } else {
            self.fetches.put_back(id, wait);
        }
    }

    fn answer_or_wait(&mut self, wait: FetchWait, plan: FetchPlan, world: &World<'_>) -> Option<ReadyFetch> {
        if wait.deadline_ms <= world.now.mono_ms || self.has_enough(&wait, &plan) {
            return Some(ReadyFetch { wait, plan: Some(plan) });
        }
        self.fetches.add(wait);
        None
    }

    pub(super) fn plan_fetch(&mut self, wait: &FetchWait, world: &World<'_>) -> FetchPlan {
        let Some(session) = wait.source.session(&mut self.sessions) else {
            return FetchPlan { partitions: Vec::new(), is_urgent: true };
        };
        let (ready, has_missing) = (session.ready(), session.is_empty() || session.missing().next().is_some());
        let rights = wait.rights(world);
        let may_read = |topic: &Topic| rights.may(Operation::Read, ResourceType::Topic, &topic.name);
        let plan = |(key, entry): (PartitionKey, SessionEntry)| {
            let action = match self.all.get(&key) {
                _ if !rights.are_all() && !world.image.topics.get(&key.0).is_none_or(may_read) => Action::Deny,
                None => Action::Absent,
                Some(replica) if self.is_throttled(replica, wait.reader) => Action::Throttle,
                Some(replica) if self.pacer.holds_fetch(&replica.partition, (wait.reader, entry.offset), world) => {
                    Action::Throttle
                }
                Some(replica) => {
                    nearer_replica(&replica.partition, &entry, wait, world).map_or(Action::Read, Action::Redirect)
                }
            };
            PlannedPartition { key, entry, action }
        };
        let mut partitions: Vec<PlannedPartition> = ready.into_iter().map(plan).collect();
        let has_refusal = partitions.iter().any(|part| !matches!(part.action, Action::Read | Action::Throttle));
        if has_refusal {
            // Kafka lists the partitions that do not exist last.
            partitions.sort_by_key(|part| world.image.partition(part.key.0, part.key.1).is_none());
        }
        FetchPlan { partitions, is_urgent: has_missing || has_refusal }
    }

    fn is_throttled(&self, replica: &Replica, reader: Reader) -> bool {
        let Reader::Follower { id, .. } = reader else { return false };
        self.throttles.leader_is_exceeded() && replica.throttled.leading && !replica.partition.state().isr.contains(&id)
    }

    fn cold_parts(&self, wait: &FetchWait, plan: &FetchPlan) -> Vec<ColdRead> {
        let (mut reads, mut left) = (Vec::new(), wait.max_bytes);
        for PlannedPartition { key, entry, .. } in plan.reads() {
            let (bytes_max, with_aborted) = (entry.bytes_max.min(left), wait.isolation == Isolation::Committed);
            if let Some(read) = self.get(*key).and_then(|p| p.log().cold_read(entry.offset, bytes_max, with_aborted)) {
                reads.push(read);
                left -= bytes_max;
                if left == 0 {
                    break;
                }
            }
        }
        reads
    }

    /// Rule 25: a fetch ends with enough bytes, or with something else that its reader has to know.
    fn has_enough(&mut self, wait: &FetchWait, plan: &FetchPlan) -> bool {
        if plan.is_urgent || wait.min_bytes == 0 {
            return true;
        }
        let mut bytes = 0u64;
        plan.reads().any(|PlannedPartition { key, entry, .. }| {
            let request = read_request(entry, wait.isolation, entry.bytes_max, false);
            let readable = self.get_mut(*key).map(|p| p.readable_bytes(&request, wait.reader, wait.min_bytes));
            bytes = bytes.saturating_add(readable.unwrap_or(u64::MAX));
            bytes >= wait.min_bytes
        })
    }
}

impl FetchPlan {
    fn reads(&self) -> impl Iterator<Item = &PlannedPartition> {
        self.partitions.iter().filter(|part| part.action == Action::Read)
    }
}

/// Returns a replica in the consumer's rack, unless this broker is in that rack.
fn nearer_replica(partition: &Partition, entry: &SessionEntry, wait: &FetchWait, world: &World<'_>) -> Option<i32> {
    let rack = wait.rack.as_deref()?;
    let is_near = |id| world.image.brokers.get(&id).is_some_and(|b| !b.fenced && b.rack.as_deref() == Some(rack));
    if is_near(world.config.node_id) { None } else { partition.nearest_follower(entry.offset, is_near) }
}

pub(super) fn read_request(
    entry: &SessionEntry,
    isolation: Isolation,
    bytes_max: u32,
    whole_first: bool,
) -> ReadRequest {
    ReadRequest {
        offset: entry.offset,
        bytes_max,
        whole_first,
        isolation,
        leader_epoch: entry.leader_epoch,
        last_fetched_epoch: entry.last_fetched_epoch,
    }
}

//! Plans a fetch: one walk over its session decides what happens to each partition. The plan then answers whether a
//! worker must read first, whether the fetch waits, and what `FetchReader::read` reads.

use locks::Queue;
use metadata::controller::DamagedPeers;
use metadata::image::Topic;
use protocol::{NodeId, Offset, PartitionKey};
use replication::{FetchSession, Isolation, Partition, ReadRequest, Reader, SessionEntry};
use security::acl::{Operation, ResourceType};
use storage::LoadedRecords;

use super::cold_reads::ColdReads;
use super::read_queue::{ReadQueries, ReadQuery, RemoteQuery};
use super::reading::SentState;
use crate::planted::PlantedFaults;
use crate::replicas::pacing::Pacer;
use crate::replicas::throttles::Throttles;
use crate::replicas::{Agenda, FetchWait, Notice, Purgatory, Replica, ReplicaTable, Sessions, World};

/// After this many repeated reads, a fetch waits for its deadline or for the next change.
const REREADS_MAX: u8 = 3;
/// A cold read counts as this much if its partition has too many small segments to count them. It returns only one of them.
const SMALL_SEGMENTS_BYTES: u64 = 1 << 20;
/// Records from remote storage wait in memory for their response, so one fetch reads at most this much of them.
pub(crate) const REMOTE_BYTES_MAX: u32 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::replicas) enum Action {
    /// The records are in memory, or there are none.
    Read,
    /// A worker has read the records, or has failed to.
    Loaded,
    /// A worker has to read the records first.
    Cold,
    /// A worker has to get them from remote storage first.
    Remote,
    /// The follower is out of sync and the replication throttle is exceeded, or its copy is paced. It gets no
    /// records (KIP-73).
    Throttle,
    /// The consumer should read from this replica in its own rack (KIP-392).
    Redirect(NodeId),
    /// The client may not read the topic.
    Deny,
    /// This broker has no such replica.
    Absent,
}

pub(in crate::replicas) struct PlannedPartition {
    pub key: PartitionKey,
    pub entry: SessionEntry,
    pub action: Action,
    /// `FetchReader::read` sets this, unless the response is full before it gets here.
    pub sent: Option<SentState>,
}

pub(in crate::replicas) struct FetchPlan {
    /// The partitions that may have changed, in the order of the response.
    pub partitions: Vec<PlannedPartition>,
    /// The response must report an error, a redirect or the end of the session, whether or not there are records.
    is_urgent: bool,
    /// The session's count of changes before the partitions were looked at.
    pub changes: u64,
}

/// A fetch that is to be answered now.
pub(crate) struct ReadyFetch {
    pub wait: FetchWait,
    /// This is `None` if the wait ended without checking the partitions, for example at a timeout.
    pub(in crate::replicas) plan: Option<FetchPlan>,
}

impl From<FetchWait> for ReadyFetch {
    fn from(wait: FetchWait) -> ReadyFetch {
        ReadyFetch { wait, plan: None }
    }
}

/// The next step of a fetch whose reads have ended.
pub(in crate::replicas) enum LoadedFetch {
    Ready(ReadyFetch),
    Reread(FetchWait, ReadQueries),
}

/// Decides whether a fetch is answered, waits for records or waits for a disk. Several threads may plan at once.
pub(in crate::replicas) struct FetchPlanner<'a> {
    pub table: &'a ReplicaTable,
    pub purgatory: &'a Purgatory,
    pub sessions: &'a Sessions,
    pub reads: &'a ColdReads,
    pub throttles: &'a Throttles,
    pub pacer: &'a Pacer,
    pub damaged_peers: &'a DamagedPeers,
    pub planted: &'a PlantedFaults,
    pub notices: &'a Queue<Notice>,
}

impl FetchPlanner<'_> {
    /// Returns the fetch if it can be answered at once. Otherwise it waits for records, or for a worker to read them
    /// into memory.
    #[inline]
    pub fn begin_fetch(&self, wait: FetchWait, agenda: &mut Agenda, world: &World<'_>) -> Option<ReadyFetch> {
        let plan = self.plan_fetch(&wait, world);
        if wait.deadline_ms <= world.now.mono_ms || self.has_enough(&wait, &plan) {
            return self.load_or_answer(wait, plan, world);
        }
        let (id, may_be_stale) = self.park(wait, plan.changes, None);
        if may_be_stale && agenda.has_company && !self.planted.watch_late.is_on() {
            agenda.wakeups.fetches.push(id);
        }
        None
    }

    /// Lets a fetch wait. Returns its id, and whether another thread may have changed one of its partitions since it was planned.
    pub fn park(&self, wait: FetchWait, changes: u64, cold_check_ms: Option<i64>) -> (u64, bool) {
        let id = self.purgatory.fetches().begin(&wait, cold_check_ms);
        let is_stale = self.sessions.watch(id, &wait.source, changes);
        (id, self.purgatory.fetches().put_back(id, wait) | is_stale)
    }

    /// Ends the wait of a fetch that this thread has taken out.
    pub fn end_wait(&self, id: u64, wait: &FetchWait) {
        self.purgatory.fetches().remove(id);
        self.sessions.unwatch(id, &wait.source);
    }

    pub(super) fn load_or_answer(&self, wait: FetchWait, plan: FetchPlan, world: &World<'_>) -> Option<ReadyFetch> {
        let reads = self.cold_reads(&wait, &plan, world);
        if reads.is_empty() {
            return Some(ReadyFetch { wait, plan: Some(plan) });
        }
        self.notices.push(Notice::ColdFetch(Box::new(wait), reads));
        None
    }

    /// Returns a partition whose records should have ended a fetch's wait. It asks all partitions, not only those that the session
    /// knows to have changed.
    pub fn overlooked_partition(&self, wait: &FetchWait, world: &World<'_>) -> Option<PartitionKey> {
        let entries =
            |session: &FetchSession| session.keys().filter_map(|key| Some((key, *session.entry(key)?))).collect();
        let entries: Vec<_> = wait
            .source
            .inspect(entries)
            .filter(|_| wait.min_bytes == 1 && wait.loaded.is_empty() && wait.rereads < REREADS_MAX)?;
        let has_records = |(key, entry): &(PartitionKey, SessionEntry)| {
            // The end of a throttle wakes nobody.
            let Some(replica) = self.table.get(*key).filter(|replica| !replica.throttled().leading) else {
                return false;
            };
            let request = read_request(entry, wait.isolation, entry.bytes_max, false);
            !self.pacer.holds_fetch(&replica.partition, wait.reader, entry.offset, world)
                && (1..u64::MAX).contains(&replica.partition.readable_bytes(&request, wait.reader, None, 1))
        };
        entries.into_iter().find(has_records).map(|(key, _)| key)
    }

    pub fn plan_fetch(&self, wait: &FetchWait, world: &World<'_>) -> FetchPlan {
        let snapshot = |session: &FetchSession| {
            (session.ready(), session.changes(), session.is_empty() || session.missing().next().is_some())
        };
        let (ready, changes, has_missing) = wait.source.inspect(snapshot).unwrap_or((Vec::new(), 0, true));
        let rights = wait.rights(world);
        let may_read = |topic: &Topic| rights.may(Operation::Read, ResourceType::Topic, &topic.name);
        let plan = |(key, entry): (PartitionKey, SessionEntry)| {
            let action = match self.table.get(key).as_deref() {
                _ if !rights.are_all() && !world.image.topics.get(&key.topic_id).is_none_or(may_read) => Action::Deny,
                None => Action::Absent,
                // The name of a deleted topic is unknown, and so are its ACLs.
                Some(_) if !rights.are_all() && !world.image.topics.contains_key(&key.topic_id) => Action::Absent,
                Some(replica) if self.is_throttled(replica, wait.reader, entry.offset) => Action::Throttle,
                Some(replica) if self.pacer.holds_fetch(&replica.partition, wait.reader, entry.offset, world) => {
                    Action::Throttle
                }
                Some(replica) => match self.nearer_replica(&replica.partition, &entry, wait, world) {
                    Some(id) => Action::Redirect(id),
                    None => read_action(&replica.partition, &entry, wait, world),
                },
            };
            PlannedPartition { key, entry, action, sent: None }
        };
        let mut partitions: Vec<PlannedPartition> = ready.into_iter().map(plan).collect();
        let has_refusal =
            partitions.iter().any(|part| matches!(part.action, Action::Redirect(_) | Action::Deny | Action::Absent));
        if has_refusal {
            // Kafka lists the partitions that do not exist last. The order must not reveal those of a denied topic.
            partitions.sort_by_cached_key(|part| {
                part.action != Action::Deny && world.image.partition(part.key.topic_id, part.key.partition).is_none()
            });
        }
        FetchPlan { partitions, is_urgent: has_missing || has_refusal, changes }
    }

    /// Returns an undamaged replica in the consumer's rack, unless this broker is in that rack.
    fn nearer_replica(
        &self,
        partition: &Partition,
        entry: &SessionEntry,
        wait: &FetchWait,
        world: &World<'_>,
    ) -> Option<NodeId> {
        let rack = wait.rack.as_deref()?;
        let is_near = |id| world.image.brokers.get(&id).is_some_and(|b| !b.fenced && b.rack.as_deref() == Some(rack));
        let is_damaged = |id| self.damaged_peers.0.contains(&(partition.key, id));
        if is_near(world.config.node_id) && !is_damaged(world.config.node_id) {
            return None;
        }
        partition.nearest_follower(entry.offset, |id| is_near(id) && !is_damaged(id))
    }

    fn is_throttled(&self, replica: &Replica, reader: Reader, offset: Offset) -> bool {
        let Reader::Follower { id, .. } = reader else { return false };
        replica.throttled().leading
            && self.throttles.leader_is_exceeded()
            && !replica.partition.state().isr.contains(&id)
            && !is_awaited(&replica.partition, reader, offset)
    }

    fn cold_reads(&self, wait: &FetchWait, plan: &FetchPlan, world: &World<'_>) -> ReadQueries {
        let (mut reads, mut left) = (Vec::new(), u64::from(wait.max_bytes.max(1)));
        let mut has_news = None;
        for part in plan.partitions.iter().filter(|part| part.action == Action::Cold) {
            if self.reads.is_stalled(self.table.dir_of(part.key), wait.requester.is_some(), world.now)
                && *has_news.get_or_insert_with(|| self.has_news_in_memory(wait, plan))
            {
                continue;
            }
            let bytes_max = part.entry.bytes_max.min(u32::try_from(left).unwrap_or(u32::MAX));
            let request = read_request(&part.entry, wait.isolation, bytes_max, true);
            reads.push((part.key, ReadQuery::Fetch(request)));
            left -= self.readable_bytes(part, wait, left.min(SMALL_SEGMENTS_BYTES)).min(u64::from(bytes_max));
            if left == 0 {
                break;
            }
        }
        let mut left = wait.max_bytes.clamp(1, REMOTE_BYTES_MAX);
        let mut remote: Vec<_> = plan.partitions.iter().filter(|part| part.action == Action::Remote).collect();
        // A partition that cannot be read stays at the front of its session, and must not use up the limit every time.
        let first = fastrand::Rng::with_seed(world.now.mono_ms as u64).usize(..remote.len().max(1));
        remote.rotate_left(first);
        for part in remote {
            let Some(partition) = self.table.partition(part.key).filter(|_| left > 0) else { continue };
            let request = read_request(&part.entry, wait.isolation, part.entry.bytes_max.min(left), true);
            let query = RemoteQuery::Records { query: partition.record_query(&request), is_check: wait.is_check };
            reads.push((part.key, ReadQuery::Remote(query)));
            left -= request.bytes_max.max(1);
        }
        reads
    }

    /// Rule 25: a fetch ends with enough bytes, or with something else that its reader has to know.
    pub(super) fn has_enough(&self, wait: &FetchWait, plan: &FetchPlan) -> bool {
        if plan.is_urgent || wait.min_bytes == 0 {
            return true;
        }
        let mut bytes = 0u64;
        let has_awaited_reader = |part: &PlannedPartition| {
            self.table.partition(part.key).is_some_and(|p| is_awaited(&p, wait.reader, part.entry.offset))
        };
        plan.partitions.iter().filter(|part| part.action != Action::Throttle).any(|part| {
            bytes = bytes.saturating_add(self.readable_bytes(part, wait, wait.min_bytes));
            bytes >= wait.min_bytes || (bytes > 0 && has_awaited_reader(part))
        })
    }

    /// Whether the response would have records or an error without waiting for a disk.
    fn has_news_in_memory(&self, wait: &FetchWait, plan: &FetchPlan) -> bool {
        let mut in_memory = plan.partitions.iter().filter(|part| matches!(part.action, Action::Read | Action::Loaded));
        plan.is_urgent || in_memory.any(|part| self.readable_bytes(part, wait, 1) > 0)
    }

    /// An error counts as enough.
    fn readable_bytes(&self, part: &PlannedPartition, wait: &FetchWait, enough: u64) -> u64 {
        let Some(partition) = self.table.partition(part.key) else { return u64::MAX };
        let request = read_request(&part.entry, wait.isolation, part.entry.bytes_max, false);
        match wait.loaded.get(&part.key) {
            Some(Err(_)) => u64::MAX,
            _ => partition.readable_bytes(&request, wait.reader, loaded_for(&partition, &part.entry, wait), enough),
        }
    }

    /// All reads of a fetch have ended. Returns `None` if it is gone, or if it waits for more records.
    pub fn resume_fetch(&self, id: u64, world: &World<'_>) -> Option<LoadedFetch> {
        let mut wait = self.purgatory.fetches().remove(id)?;
        self.sessions.unwatch(id, &wait.source);
        let plan = self.plan_fetch(&wait, world);
        // The count was an estimate. An empty response would make the reader ask again at once.
        let has_enough = self.has_enough(&wait, &plan);
        if wait.deadline_ms <= world.now.mono_ms || (has_enough && self.has_news_in_memory(&wait, &plan)) {
            return Some(LoadedFetch::Ready(ReadyFetch { wait, plan: Some(plan) }));
        }
        // A repair or a compaction may have overtaken the read, and no further change has to follow.
        let is_unread = |part: &PlannedPartition| {
            part.action == Action::Cold
                && self.table.partition(part.key).is_some_and(|p| loaded_for(&p, &part.entry, &wait).is_none())
        };
        if has_enough && wait.rereads < REREADS_MAX && plan.partitions.iter().any(is_unread) {
            let reads = self.cold_reads(&wait, &plan, world);
            return Some(LoadedFetch::Reread(FetchWait { rereads: wait.rereads + 1, ..wait }, reads));
        }
        // The fetch keeps the positions to count from, and reads again once there is enough.
        for records in wait.loaded.values_mut().flatten() {
            (records.plan.len, records.plan.loaded, records.plan.file) = (0, None, None);
            records.aborted = Vec::new();
        }
        wait.count_loaded(world);
        self.park(wait, plan.changes, None);
        None
    }

    /// A fetch that waits for a disk is answered only if that disk is stalled, and if it has something else to return.
    /// One that [blocks its own reads](FetchWait::blocks_own_reads) is answered too.
    pub fn check_cold_fetch(&self, id: u64, wait: FetchWait, world: &World<'_>) -> Option<ReadyFetch> {
        let plan = self.plan_fetch(&wait, world);
        let cold = || plan.partitions.iter().filter(|part| part.action == Action::Cold);
        let is_stalled = |part: &PlannedPartition| self.reads.is_stalled(self.table.dir_of(part.key), true, world.now);
        let is_progressing = || wait.requester.is_some() && cold().next().is_some() && !cold().any(is_stalled);
        if !wait.blocks_own_reads(world) && (is_progressing() || !self.has_news_in_memory(&wait, &plan)) {
            _ = self.purgatory.fetches().put_back(id, wait);
            return None;
        }
        self.end_wait(id, &wait);
        Some(ReadyFetch { wait, plan: Some(plan) })
    }
}

/// Whether the reader is a follower that has reached a high watermark which stands still until it rejoins the ISR. It has to reach the
/// log end first (rule 7), so neither a throttle nor its `min_bytes` may hold it back.
fn is_awaited(partition: &Partition, reader: Reader, offset: Offset) -> bool {
    let Reader::Follower { id, .. } = reader else { return false };
    partition.is_under_min_isr() && offset >= partition.high_watermark() && !partition.state().isr.contains(&id)
}

/// The records that a worker has read for this partition, unless the log or the reader has moved since.
fn loaded_for<'a>(partition: &Partition, entry: &SessionEntry, wait: &'a FetchWait) -> Option<&'a LoadedRecords> {
    let records = wait.loaded.get(&partition.key)?.as_ref().ok()?;
    (records.offset == entry.offset && partition.log().still_has(records)).then_some(records)
}

fn read_action(partition: &Partition, entry: &SessionEntry, wait: &FetchWait, world: &World<'_>) -> Action {
    let has_failed = matches!(wait.loaded.get(&partition.key), Some(Err(_)));
    if has_failed || loaded_for(partition, entry, wait).is_some_and(|records| records.plan.len > 0) {
        return Action::Loaded;
    }
    let request = read_request(entry, wait.isolation, entry.bytes_max, false);
    match partition.is_cold(&request, wait.reader, world.now) {
        true => Action::Cold,
        false if partition.is_remote(&request, wait.reader) => Action::Remote,
        false => Action::Read,
    }
}

pub(in crate::replicas) fn read_request(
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

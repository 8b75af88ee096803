//! The partition leader's side of share groups (`SharePartitionManager`): share sessions, the share partitions of the
//! partitions that this broker leads, the requests that wait for them, and dead letters.
//!
//! A request first applies its acknowledgements and waits for their writes. A fetch then takes its turn among the waiting
//! ones, oldest first. The node passes the reads and writes of the stored state to the share coordinator's client.

mod cache;
mod dead_letter_budget;
mod dead_letter_records;
mod dead_letter_topic;
mod dead_letters;
mod due;
mod fetch;
mod lease;
mod memory;
mod outcome;
mod reading;
mod report;
mod requests;
mod sessions;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coordinator::share_partition::{PlantedSharePartitionFaults, WriteId};
use metadata::MetadataDelta;
use metadata::config::NodeConfig;
use metadata::features::SHARE_GROUPS;
use protocol::error::ErrorCode;
use protocol::{Offset, PartitionKey};
use replication::Isolation;

use self::due::DuePartitions;
use crate::client_key::ClientKey;
use crate::effect::ConnId;
use crate::memory::MemoryBudget;
use crate::replicas::{ReadOwner, ReadQuery, ReadResults, Reader, Replicas};
use crate::status::ShareStatus;
use crate::world::World;
use cache::CachedPartition;
use dead_letter_budget::DeadLetterBudget;
use lease::Renewal;
use reading::WindowMemory;
use requests::Request;
use sessions::{Connection, Group};
use settings::GroupSettings;

pub(crate) use dead_letters::PRODUCE_TIMEOUT_MS;
pub(crate) use fetch::FetchParams;
pub(crate) use outcome::{Delivery, Outcome, ShareResponse};
pub(crate) use requests::{PartitionAcknowledgements, ResponseRoute, ShareRequest};
pub(crate) use sessions::{CLOSE_EPOCH, OPEN_EPOCH, SessionRef};

/// Fetches look at this many partitions in one turn of the node, which takes a few milliseconds.
const TURN_VISITS_MAX: usize = 20_000;

/// Identifies a group while this component has it.
type GroupId = u64;
/// Requests are numbered in the order of their arrival.
type RequestId = u64;
/// The partition comes first, so that an append finds all groups that read it.
type CacheKey = (PartitionKey, GroupId);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Request(RequestId),
    Partition(CacheKey),
}

/// A share partition's call to the share coordinator, to a worker or to the leader of a dead-letter partition.
struct Operation {
    key: CacheKey,
    /// The [`CachedPartition::generation`] that began it.
    generation: u64,
    kind: OperationKind,
}

#[derive(Clone, Copy)]
enum OperationKind {
    ReadState,
    /// The request, if any, waits for this write with the acknowledgements at that index.
    WriteState(WriteId, Option<(RequestId, usize)>, Renewal),
    SearchStart,
    ReadRecords(Isolation),
    /// A worker reads the original records from this offset on.
    ReadDeadLetters(Offset),
    EncodeDeadLetters,
    ProduceDeadLetters,
}

/// Invariants: a group exists while it has a session or a cached partition; a group without sessions keeps only the partitions
/// that still have a load, writes or dead letters to finish; each session and each request of a connection is listed in `connections`.
#[derive(Default)]
pub(crate) struct SharePartitions {
    /// This is false while there is nothing to drive.
    is_active: bool,
    planted: PlantedSharePartitionFaults,
    /// The last id of a group, a request, a generation, a turn or an operation.
    last_id: u64,
    group_ids: BTreeMap<Arc<str>, GroupId>,
    groups: BTreeMap<GroupId, Group>,
    session_count: usize,
    connections: BTreeMap<ConnId, Connection>,
    partitions: BTreeMap<CacheKey, CachedPartition>,
    /// The partitions to load in this turn without a fetch, each with its group.
    wanted: Vec<(Arc<str>, PartitionKey)>,
    requests: BTreeMap<RequestId, Request>,
    /// The requests to evaluate in this turn.
    runnable: BTreeSet<RequestId>,
    /// The partitions that may have records for their waiting fetches.
    changed: BTreeSet<CacheKey>,
    /// The requests that the current round has yet to evaluate, each with the changed partition that it waits for.
    round: BTreeSet<(RequestId, Option<CacheKey>)>,
    /// The partitions that fetches have looked at in this turn.
    visits: usize,
    /// The partitions whose leadership, start offset or dead letters need attention in this turn.
    due: DuePartitions,
    timers: BTreeSet<(i64, Timer)>,
    operations: BTreeMap<u64, Operation>,
    /// The generations of the partitions that were unloaded since the last drive, which cancels their waiting reads.
    unloaded: Vec<u64>,
    /// The latest time at which a share coordinator was crowded.
    crowded_ms: Option<i64>,
    window_memory: WindowMemory,
    dead_letter_budget: DeadLetterBudget,
    outcomes: Vec<Outcome>,
    /// The counters. [`SharePartitions::status`] adds the gauges.
    metrics: ShareStatus,
}

impl SharePartitions {
    pub fn new(config: &NodeConfig, planted: PlantedSharePartitionFaults) -> SharePartitions {
        let dead_letter_budget = DeadLetterBudget::new(MemoryBudget::of(config).buffer());
        SharePartitions { planted, dead_letter_budget, ..Default::default() }
    }

    pub fn is_active(&self) -> bool {
        self.is_active
    }

    pub fn next_deadline(&self) -> i64 {
        match self.is_active {
            false => i64::MAX,
            true if self.has_work() => 0,
            true => self.timers.first().map_or(i64::MAX, |(at_ms, _)| *at_ms),
        }
    }

    fn has_work(&self) -> bool {
        !self.due.is_empty() || !self.wanted.is_empty() || self.has_requests()
    }

    /// Whether a request or a dead letter can advance.
    fn has_requests(&self) -> bool {
        !(self.runnable.is_empty() && self.changed.is_empty() && self.round.is_empty())
            || self.dead_letter_budget.has_work()
    }

    pub fn begin_turn(&mut self) {
        self.due.begin_turn();
        self.visits = 0;
    }

    /// Runs what is due, as far as the turn's budget allows, and returns the work for the node.
    pub fn drive(&mut self, replicas: &mut Replicas, world: &World<'_>) -> Vec<Outcome> {
        self.load_wanted(replicas, world);
        while let Some(&(_, timer)) = self.timers.first().filter(|(at_ms, _)| *at_ms <= world.now.mono_ms) {
            self.timers.pop_first();
            match timer {
                Timer::Request(id) => _ = self.runnable.insert(id),
                Timer::Partition(key) => self.due.insert(key),
            }
        }
        loop {
            while let Some(key) = self.due.pop() {
                self.poll_partition(key, replicas, world);
            }
            if !self.has_requests() || self.visits >= TURN_VISITS_MAX {
                break;
            }
            self.admit_dead_letters(replicas, world);
            self.serve(replicas, world);
        }
        for generation in std::mem::take(&mut self.unloaded) {
            replicas.cancel_reads(ReadOwner::SharePartition(generation));
        }
        self.is_active = !(self.groups.is_empty() && self.connections.is_empty() && self.requests.is_empty());
        std::mem::take(&mut self.outcomes)
    }

    /// Marks the share partitions of a partition whose log or high watermark has moved.
    pub fn on_partition_changed(&mut self, partition: PartitionKey) {
        self.due.extend(self.partitions.range((partition, 0)..=(partition, GroupId::MAX)).map(|(key, _)| *key));
    }

    /// Whether [`SharePartitions::on_partition_changed`] would do anything.
    #[inline]
    pub fn watches(&self, partition: PartitionKey) -> bool {
        self.partitions.range((partition, 0)..=(partition, GroupId::MAX)).next().is_some()
    }

    pub fn apply_delta(&mut self, delta: &MetadataDelta, world: &World<'_>) {
        if delta.acls_changed {
            // The next fetch is authorized again.
            self.cancel_fetches();
        }
        if delta.concerns_quotas() {
            self.connections.values_mut().for_each(|connection| connection.throttled_until_ms = None);
        }
        if world.image.share_version() < SHARE_GROUPS {
            return self.end_service();
        }
        if !(delta.everything || delta.features_changed || !delta.configs.is_empty()) {
            return;
        }
        for (id, group) in &mut self.groups {
            let settings = GroupSettings::resolve(&group.name, world);
            if settings != group.settings {
                for partition in &group.partitions {
                    self.partitions.entry((*partition, *id)).and_modify(|cached| cached.configure(&settings));
                    self.due.insert((*partition, *id));
                }
                group.settings = settings;
            }
        }
    }

    /// Drops all sessions and share partitions, and ends the requests that wait for them.
    pub fn end_service(&mut self) {
        self.visits = 0;
        self.round.retain(|(_, cause)| cause.is_none());
        let writes =
            self.operations.extract_if(.., |_, operation| matches!(operation.kind, OperationKind::WriteState(..)));
        for (_, operation) in writes.collect::<Vec<_>>() {
            if let OperationKind::WriteState(_, Some(waiting), _) = operation.kind {
                self.finish_write(waiting, Err(ErrorCode::NotLeaderOrFollower));
            }
        }
        self.cancel_fetches();
        for key in self.partitions.keys().copied().collect::<Vec<_>>() {
            self.unload(key);
        }
        self.connections.values_mut().for_each(|connection| connection.sessions.clear());
        (self.groups, self.group_ids, self.wanted, self.session_count) = Default::default();
    }

    /// Takes the result of a worker's read.
    pub fn on_read(&mut self, id: u64, mut results: ReadResults, world: &World<'_>) {
        let Some((key, kind)) = self.finish_operation(id) else { return };
        let result = results.remove(&key.0).unwrap_or(Err(ErrorCode::NotLeaderOrFollower));
        match kind {
            OperationKind::SearchStart => self.on_start_found(key, result, world),
            OperationKind::ReadRecords(isolation) => self.on_records_read(key, isolation, result, world),
            OperationKind::ReadDeadLetters(offset) => self.on_dead_letters_read((key, offset), result, world),
            _ => unreachable!("only reads go to workers"),
        }
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn begin_operation(&mut self, key: CacheKey, kind: OperationKind) -> u64 {
        let id = self.next_id();
        self.operations.insert(id, Operation { key, generation: self.partitions[&key].generation, kind });
        id
    }

    /// Has a worker read in the client's turn, and returns the operation's id. [`SharePartitions::on_read`] takes the result.
    fn begin_read(
        &mut self,
        key: CacheKey,
        (kind, query): (OperationKind, ReadQuery),
        client: ClientKey,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) -> u64 {
        let (id, owner) =
            (self.begin_operation(key, kind), ReadOwner::SharePartition(self.partitions[&key].generation));
        replicas.read_in_turn(key.0, query, Reader::SharePartition(id), client, owner, world);
        id
    }

    /// Returns `None` if the operation's share partition was unloaded meanwhile.
    fn finish_operation(&mut self, id: u64) -> Option<(CacheKey, OperationKind)> {
        let operation = self.operations.remove(&id)?;
        self.dead_letter_budget.release(id);
        self.is_wanted(&operation).then_some((operation.key, operation.kind))
    }

    fn is_wanted(&self, operation: &Operation) -> bool {
        self.partitions.get(&operation.key).is_some_and(|cached| cached.generation == operation.generation)
    }

    pub fn check(&self) {
        let sessions = self.groups.values().map(|group| group.sessions.len());
        assert_eq!(sessions.sum::<usize>(), self.session_count);
        assert_eq!(
            self.connections.values().map(|connection| connection.sessions.len()).sum::<usize>(),
            self.session_count
        );
        assert_eq!(self.groups.values().map(|group| group.partitions.len()).sum::<usize>(), self.partitions.len());
        let extra_ranges = self.partitions.values().map(|cached| cached.extra_ranges);
        assert_eq!(extra_ranges.sum::<usize>(), self.groups.values().map(|group| group.extra_ranges).sum::<usize>());
        let failures = self.partitions.values().map(|cached| memory::failure_bytes(&cached.failures));
        assert_eq!(failures.sum::<usize>(), self.groups.values().map(|group| group.failure_bytes).sum::<usize>());
        assert_eq!(self.groups.len(), self.group_ids.len());
        assert!(self.groups.values().all(|group| !group.sessions.is_empty() || !group.partitions.is_empty()));
        assert!(self.is_active || (self.groups.is_empty() && self.requests.is_empty() && self.timers.is_empty()));
        self.dead_letter_budget.check(|id| self.operations.contains_key(id));
        for cached in self.partitions.values() {
            assert!(cached.waiters.iter().all(|id| self.requests.contains_key(id)), "only pending fetches wait");
            cached.state().into_iter().for_each(|state| state.check());
        }
    }
}

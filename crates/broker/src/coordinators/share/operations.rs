//! Runs the operations with which share groups create, reset and delete their state at the share coordinators.
//!
//! DIFFERS: Kafka's partition leader keeps a share group's state in memory while any session is open, even if the group is reset or
//! deleted meanwhile. In Zwirn such an operation succeeds only after the leaders have dropped that state.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coordinator::share_state::{SharePartitionKey, StateRequest};
use coordinator::{ShareHeartbeat, StateOperation};
use metadata::config::OffsetReset;
use protocol::error::ErrorCode;
use protocol::{NodeId, Offset, PartitionKey};

use super::messages::build_unload_request;
use super::persister::Caller;
use crate::coordinators::groups::Waiting;
use crate::coordinators::remote_offsets::{end_offset_requests, end_offsets_in};
use crate::coordinators::{CoordinatorOp, Coordinators, offset_reset_of};
use crate::gateway::ReplyTo;
use crate::links::Failure;
use crate::world::World;

/// An operation waits at most this long for the offsets that `zwirn why` records.
const OLD_OFFSET_RETRY_MS: i64 = 5_000;
/// A new group waits at most this long for the leaders' end offsets, so that a frozen one does not delay its other partitions.
const END_OFFSETS_WAIT_MS: i64 = 2_000;
/// It asks again this often for the partitions that had no leader, or whose leader was not ready.
const END_OFFSETS_RETRY_MS: i64 = 50;

struct StartingOperation {
    operation: StateOperation,
    /// The leaders that have not answered.
    asked: BTreeSet<NodeId>,
    deadline_ms: i64,
}

struct RunningOperation {
    operation: StateOperation,
    /// The client's request, unless the operation comes from a heartbeat.
    waiting: Option<Waiting>,
    /// The number of requests without a result: first those to the share coordinators, then those to the leaders.
    left: usize,
}

/// A request for the end offsets of one leader, at which a group starts.
pub(crate) struct StartQuery {
    operation: u64,
    leader: NodeId,
}

/// A request that makes one leader drop the state that an operation has replaced.
pub(crate) struct UnloadQuery {
    operation: u64,
    partitions: Vec<PartitionKey>,
}

#[derive(Default)]
pub(super) struct Operations {
    id_next: u64,
    /// These wait for end offsets.
    starting: BTreeMap<u64, StartingOperation>,
    retry_ms: i64,
    running: BTreeMap<u64, RunningOperation>,
}

impl Operations {
    pub fn next_deadline(&self) -> i64 {
        if self.starting.is_empty() { i64::MAX } else { self.retry_ms }
    }

    fn take_id(&mut self) -> u64 {
        self.id_next += 1;
        self.id_next - 1
    }
}

/// Returns the partitions that have to start at an end offset which is still unknown, with their leaders.
fn missing_ends<'a>(
    operation: &'a StateOperation,
    world: &'a World<'_>,
) -> impl Iterator<Item = (NodeId, PartitionKey)> + 'a {
    let is_wanted = offset_reset_of(&operation.group, world) == OffsetReset::Latest;
    let is_open = |request: &_| matches!(request, StateRequest::Initialize { start_offset: Offset::NONE, .. });
    let open = operation.requests.iter().filter(move |(_, request)| is_wanted && is_open(request));
    open.filter_map(|(key, _)| Some((world.image.partition(key.topic_id, key.partition)?.leader, *key)))
}

impl Coordinators {
    pub(in crate::coordinators) fn on_share_heartbeat(
        &mut self,
        reply: ReplyTo,
        heartbeat: ShareHeartbeat,
        world: &World<'_>,
    ) {
        self.respond(reply, &heartbeat.response);
        self.share.status.rebalances += u64::from(heartbeat.is_rebalance);
        if let Some(operation) = heartbeat.operation {
            self.find_start_offsets(operation, world);
        }
    }

    // DIFFERS: with `share.auto.offset.reset=latest`, Kafka starts each partition at its end when a fetch first reaches it. A busy worker
    // fetches from one broker at a time, so the group skips the other brokers' jobs. Zwirn takes the ends before it assigns the partitions.
    fn find_start_offsets(&mut self, operation: StateOperation, world: &World<'_>) {
        let (id, deadline_ms) = (self.share.operations.take_id(), world.now.mono_ms + END_OFFSETS_WAIT_MS);
        self.share.operations.starting.insert(id, StartingOperation { operation, asked: BTreeSet::new(), deadline_ms });
        self.share.is_used = true;
        self.ask_for_ends(id, world);
    }

    /// Asks the leaders that have no request yet, or runs the operation if it waits no longer.
    fn ask_for_ends(&mut self, id: u64, world: &World<'_>) {
        let Entry::Occupied(mut entry) = self.share.operations.starting.entry(id) else { return };
        let StartingOperation { operation, asked, deadline_ms } = entry.get_mut();
        let missing = Vec::from_iter(missing_ends(operation, world));
        if missing.is_empty() || *deadline_ms <= world.now.mono_ms {
            let operation = entry.remove().operation;
            return self.start_operation(operation, None);
        }
        let unasked = missing.into_iter().filter(|(leader, _)| leader.is_known() && !asked.contains(leader));
        let requests = end_offset_requests(unasked, world);
        asked.extend(requests.iter().map(|(leader, _)| *leader));
        for (leader, request) in requests {
            self.ask_broker(leader, CoordinatorOp::ShareStart(StartQuery { operation: id, leader }), request);
        }
    }

    /// `response` is the leader's version and body. A partition without a result starts at its end when its first fetch arrives.
    pub(in crate::coordinators) fn on_share_start(
        &mut self,
        query: &StartQuery,
        response: Option<(i16, &[u8])>,
        world: &World<'_>,
    ) {
        let Entry::Occupied(mut entry) = self.share.operations.starting.entry(query.operation) else { return };
        let StartingOperation { operation, asked, .. } = entry.get_mut();
        asked.remove(&query.leader);
        // A client may change the setting just before it subscribes.
        let is_wanted = offset_reset_of(&operation.group, world) == OffsetReset::Latest;
        for (key, end) in end_offsets_in(response.filter(|_| is_wanted), world) {
            if let (Some(StateRequest::Initialize { start_offset: start @ Offset::NONE, .. }), Ok(end)) =
                (operation.requests.get_mut(&key), end)
            {
                *start = end.max(Offset::NONE);
            }
        }
        if missing_ends(operation, world).next().is_none() {
            let operation = entry.remove().operation;
            self.start_operation(operation, None);
        }
    }

    pub(super) fn retry_start_queries(&mut self, world: &World<'_>) {
        if self.share.operations.next_deadline() <= world.now.mono_ms {
            self.share.operations.retry_ms = world.now.mono_ms + END_OFFSETS_RETRY_MS;
            for id in Vec::from_iter(self.share.operations.starting.keys().copied()) {
                self.ask_for_ends(id, world);
            }
        }
    }

    pub(in crate::coordinators) fn start_operation(&mut self, operation: StateOperation, mut waiting: Option<Waiting>) {
        if waiting.is_some() {
            // A reset or a deletion must not overtake the group's earlier operations.
            let starting = &mut self.share.operations.starting;
            let earlier = Vec::from_iter(starting.extract_if(.., |_, other| other.operation.group == operation.group));
            earlier.into_iter().for_each(|(_, earlier)| self.start_operation(earlier.operation, None));
        }
        let id = self.share.operations.take_id();
        let group: Arc<str> = operation.group.as_str().into();
        let retry_ms = waiting.is_none().then_some(self.groups.share_initialize_retry_ms);
        // The calls of one key take effect in order, so these reads see the state that the operation replaces.
        let change = waiting.as_mut().and_then(|waiting| waiting.change.as_mut());
        for PartitionKey { topic_id: topic, partition } in
            change.map(|change| change.add_operation(&operation)).unwrap_or_default()
        {
            let key = SharePartitionKey { group: group.clone(), topic, partition };
            self.call_persister(key, StateRequest::ReadSummary, Caller::OldOffset(id), Some(OLD_OFFSET_RETRY_MS));
        }
        for (&PartitionKey { topic_id: topic, partition }, request) in &operation.requests {
            let key = SharePartitionKey { group: group.clone(), topic, partition };
            self.call_persister(key, request.clone(), Caller::Operation(id), retry_ms);
        }
        let left = operation.requests.len();
        self.share.operations.running.insert(id, RunningOperation { operation, waiting, left });
    }

    pub(super) fn on_old_offset(&mut self, id: u64, partition: PartitionKey, offset: Offset) {
        let waiting = self.share.operations.running.get_mut(&id).and_then(|running| running.waiting.as_mut());
        if let Some(change) = waiting.and_then(|waiting| waiting.change.as_mut()) {
            change.set_old_offset(partition, offset);
        }
    }

    /// A broker that has lost the group must stop, because its requests could undo those of the next coordinator.
    pub(super) fn is_operation_wanted(&self, id: u64, world: &World<'_>) -> bool {
        let operation = &self.share.operations.running[&id].operation;
        let shard = self.groups.runtime.peek(self.group_partition(&operation.group, world));
        shard.is_some_and(|shard| shard.awaits(operation))
    }

    pub(super) fn on_operation_result(
        &mut self,
        id: u64,
        partition: PartitionKey,
        error: Option<ErrorCode>,
        world: &World<'_>,
    ) {
        let running = self.share.operations.running.get_mut(&id).expect("an operation waits for all its calls");
        running.operation.failures.extend(error.map(|code| (partition, code)));
        running.left -= 1;
        if running.left > 0 {
            return;
        }
        let mut by_leader: BTreeMap<NodeId, Vec<PartitionKey>> = BTreeMap::new();
        for key in running.operation.requests.keys().filter(|_| running.operation.replaces_state) {
            if let Some(partition) =
                world.image.partition(key.topic_id, key.partition).filter(|partition| partition.has_leader())
            {
                by_leader.entry(partition.leader).or_default().push(*key);
            }
        }
        running.left = by_leader.len();
        let group = running.operation.group.clone();
        for (leader, partitions) in by_leader {
            let request = build_unload_request(&group, &partitions);
            self.ask_broker(leader, CoordinatorOp::ShareUnload(UnloadQuery { operation: id, partitions }), request);
        }
        self.maybe_finish_operation(id, world);
    }

    /// A leader that does not answer may still have the old state, so its partitions fail with a retriable error.
    pub(in crate::coordinators) fn on_share_unloaded(
        &mut self,
        query: UnloadQuery,
        failure: Option<Failure>,
        world: &World<'_>,
    ) {
        let running =
            self.share.operations.running.get_mut(&query.operation).expect("an operation waits for its leaders");
        if failure.is_some_and(|failure| !matches!(failure, Failure::UnsupportedVersion)) {
            let failures =
                query.partitions.into_iter().map(|partition| (partition, ErrorCode::CoordinatorNotAvailable));
            running.operation.failures.extend(failures);
        }
        running.left -= 1;
        self.maybe_finish_operation(query.operation, world);
    }

    fn maybe_finish_operation(&mut self, id: u64, world: &World<'_>) {
        if self.share.operations.running[&id].left > 0 {
            return;
        }
        let is_wanted = self.is_operation_wanted(id, world);
        let Some(RunningOperation { operation, waiting, .. }) = self.share.operations.running.remove(&id) else {
            return;
        };
        let partition = self.group_partition(&operation.group, world);
        match (waiting, is_wanted) {
            (None, false) => {}
            (Some(waiting), false) => self.refuse_waiting(waiting, ErrorCode::NotCoordinator),
            (None, true) => {
                if let Ok(shard) = self.groups.runtime.serving(partition) {
                    shard.finish_operation(operation, world, None);
                }
            }
            (Some(waiting), true) => match self.groups.runtime.call(partition, waiting) {
                Ok((shard, token)) => shard.finish_operation(operation, world, Some(token)),
                Err((waiting, code)) => self.refuse_waiting(waiting, code),
            },
        }
    }
}

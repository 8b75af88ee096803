//! Runs the operations with which share groups create, reset and delete their state at the share coordinators.
//!
//! DIFFERS: Kafka's partition leader keeps a share group's state in memory while any session is open, even if the group is reset or
//! deleted meanwhile. In Zwirn such an operation succeeds only after the leaders have dropped that state.

use std::collections::BTreeMap;
use std::sync::Arc;

use coordinator::share_state::{SharePartitionKey, StateRequest};
use coordinator::{ShareHeartbeat, StateOperation};
use protocol::error::ErrorCode;
use protocol::{NodeId, Offset, PartitionKey};

use super::messages::build_unload_request;
use super::persister::Caller;
use super::start_offsets::StartQuery;
use crate::coordinators::groups::Waiting;
use crate::coordinators::{CoordinatorOp, Coordinators};
use crate::gateway::ReplyTo;
use crate::links::Failure;
use crate::world::World;

/// An operation waits at most this long for the offsets that `zwirn why` records.
const OLD_OFFSET_RETRY_MS: i64 = 5_000;

struct RunningOperation {
    operation: StateOperation,
    /// The client's request, unless the operation comes from a heartbeat.
    waiting: Option<Waiting>,
    /// The number of requests without a result: first those to the share coordinators, then those to the leaders.
    left: usize,
}

/// A request that makes one leader drop the state that an operation has replaced.
pub(crate) struct UnloadQuery {
    operation: u64,
    partitions: Vec<PartitionKey>,
}

#[derive(Default)]
pub(super) struct Operations {
    id_next: u64,
    running: BTreeMap<u64, RunningOperation>,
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
        self.share.is_used |= heartbeat.operation.is_some();
        let ready = heartbeat.operation.and_then(|new| self.share.start_offsets.add(new, world, &mut self.outcomes));
        self.start_initializations(ready);
    }

    pub(in crate::coordinators) fn on_share_start(
        &mut self,
        query: &StartQuery,
        response: Option<(i16, &[u8])>,
        world: &World<'_>,
    ) {
        let ready = self.share.start_offsets.on_ends(query, response, world);
        self.start_initializations(ready);
    }

    pub(super) fn start_initializations(&mut self, operations: impl IntoIterator<Item = StateOperation>) {
        operations.into_iter().for_each(|operation| self.start_operation(operation, None));
    }

    pub(in crate::coordinators) fn start_operation(&mut self, operation: StateOperation, mut waiting: Option<Waiting>) {
        if waiting.is_some() {
            // A reset or a deletion must not overtake the group's earlier operations.
            let earlier = self.share.start_offsets.cancel(&operation.group);
            self.start_initializations(earlier);
        }
        let id = self.share.operations.id_next;
        self.share.operations.id_next += 1;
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

//! This broker's group, transaction and share coordinators, its producer ids, and the requests that coordinators and
//! partition leaders exchange.
//!
//! Each call passes [`Coordinators`] the cluster state ([`World`]), and the replicas if it reads or writes their logs.
//! It returns the work for the node as [`Outcome`]s. Handlers look up the shard of a group or a transactional id here
//! and call it directly.

mod cluster_view;
mod conditions;
mod groups;
mod hanging_outcome;
mod hanging_transactions;
mod load;
mod marker_windows;
mod markers;
mod memory;
mod monitoring;
mod offset_changes;
mod outcome;
mod predecessors;
mod producer_ids;
mod remote_offsets;
mod rewrites;
mod runtime;
mod share;
mod streams_settings;
mod too_early;
mod transactions;
mod upkeep;
mod verification;

use coordinator::OFFSETS_TOPIC;
use coordinator::transactions::TRANSACTIONS_TOPIC;
use metadata::config::NodeConfig;
use protocol::codec::Message;
use protocol::error::ErrorCode;
use protocol::refusal::Refuse;
use protocol::time::Now;
use protocol::{NodeId, Offset, PartitionKey};
use replication::AppendRefused;

use crate::gateway::ReplyTo;
use crate::links::Outgoing;
use crate::planted::PlantedFaults;
use crate::replicas::Replicas;
use crate::world::World;
use groups::Groups;
use hanging_transactions::HangingTransactions;
use markers::MarkerQueue;
use memory::CoordinatorMemory;
use producer_ids::ProducerIds;
use remote_offsets::RemoteOffsets;
use share::Share;
use transactions::Transactions;
use verification::Verification;

pub(crate) use cluster_view::{ClientClusterView, group_setting, offset_reset_of};
pub(crate) use groups::for_version as txn_offset_commit_for_version;
pub(crate) use hanging_outcome::{OWN_EPOCH_TAG, UNFILTERED_TAG};
pub(crate) use monitoring::{group_counts, monitored_groups};
pub(crate) use offset_changes::OffsetChange;
pub(crate) use outcome::Outcome;
pub(crate) use remote_offsets::COORDINATOR_TAG;
pub(crate) use runtime::EndMarker;
pub(crate) use share::{parse_state_request, parse_unload_request};
pub(crate) use too_early::{PREREQUISITE_WAIT_MS, Prerequisite};
pub(crate) use transactions::{CoordinatorOp, Waiting};
pub(crate) use verification::{PendingWrite, TransactionSupport, VerificationRequest, VerificationResults};

pub(crate) struct Coordinators {
    rng: fastrand::Rng,
    /// Work for the node, until [`Coordinators::take_outcomes`] takes it.
    outcomes: Vec<Outcome>,
    groups: Groups,
    transactions: Transactions,
    share: Share,
    markers: MarkerQueue,
    verification: Verification,
    hanging: HangingTransactions,
    producer_ids: ProducerIds,
    remote_offsets: RemoteOffsets,
    memory: CoordinatorMemory,
    /// The group epochs that heartbeats of streams groups have bumped.
    pub streams_rebalances: u64,
}

impl Coordinators {
    pub fn new(config: &NodeConfig, rng: fastrand::Rng, planted: PlantedFaults, now: Now) -> Self {
        Self {
            rng,
            outcomes: Vec::new(),
            groups: Groups::new(config, planted.groups, planted.runtime),
            transactions: Transactions::new(config, planted.transactions, planted.runtime),
            share: Share::new(config, planted.share_state, planted.runtime),
            markers: MarkerQueue::default(),
            verification: Verification::default(),
            hanging: HangingTransactions::new(config, now),
            producer_ids: ProducerIds::default(),
            remote_offsets: RemoteOffsets::default(),
            memory: CoordinatorMemory::default(),
            streams_rebalances: 0,
        }
    }

    pub fn next_deadline(&self) -> i64 {
        let runtimes_ms = self.groups.runtime.next_deadline().min(self.transactions.runtime.next_deadline());
        let asks_ms = self.verification.next_deadline().min(self.hanging.next_deadline());
        let asks_ms =
            asks_ms.min(self.remote_offsets.next_deadline()).min(self.transactions.predecessors.next_deadline());
        runtimes_ms.min(self.markers.next_deadline()).min(asks_ms).min(self.share.next_deadline())
    }

    pub fn has_outcomes(&self) -> bool {
        !self.outcomes.is_empty()
    }

    pub fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    /// Loads shards, appends and commits their writes, and sends responses and requests. Returns whether it did any
    /// work.
    pub fn drive(&mut self, replicas: &mut Replicas, world: &World<'_>) -> bool {
        let busy = self.drive_groups(replicas, world) | self.drive_share(replicas, world);
        self.poll_remote_offsets(replicas, world);
        self.drive_transactions(replicas, world) | busy
    }

    /// Called when the role of any partition may have changed.
    pub fn on_role_changed(&mut self, topic: &str, partition: i32, world: &World<'_>) {
        if topic == TRANSACTIONS_TOPIC {
            self.transactions.predecessors.on_role_changed(partition, world);
        }
        self.groups.runtime.on_role_changed(topic, partition);
        self.transactions.runtime.on_role_changed(topic, partition);
        self.share.on_role_changed(topic, partition);
    }

    /// Called when a repair has changed the records of any partition.
    pub fn on_restored(&mut self, key: PartitionKey, is_rebuilt: bool) {
        self.groups.runtime.on_restored(key, is_rebuilt);
        self.transactions.runtime.on_restored(key, is_rebuilt);
        self.share.on_restored(key, is_rebuilt);
    }

    /// Called when the log end or the high watermark of any partition has advanced. Returns whether that is work for a
    /// coordinator.
    pub fn on_moved(&mut self, key: PartitionKey) -> bool {
        self.groups.runtime.on_moved(key)
            || self.transactions.runtime.on_moved(key)
            || self.share.service.runtime.on_moved(key)
    }

    /// Whether [`Coordinators::on_moved`] would do anything.
    #[inline]
    pub fn watches(&self, key: PartitionKey) -> bool {
        self.groups.runtime.watches(key)
            || self.transactions.runtime.watches(key)
            || self.share.service.runtime.watches(key)
    }

    /// Called when the log data that a loading shard waits for is in memory.
    pub fn on_read(&mut self, key: PartitionKey, mut results: crate::replicas::ReadResults) {
        self.groups.runtime.on_read(key, &mut results);
        self.transactions.runtime.on_read(key, &mut results);
        self.share.service.runtime.on_read(key, &mut results);
    }

    /// Drops all shards when the broker shuts down.
    pub fn end_service(&mut self, world: &World<'_>) {
        self.groups.runtime.drop_all();
        self.answer_groups(world);
        self.transactions.runtime.drop_all();
        self.answer_transactions();
        self.share.service.runtime.drop_all();
        self.answer_state_requests(None);
    }

    /// Appends a transaction marker to a partition that this broker leads. Returns the high watermark that commits the
    /// marker.
    pub fn end_transaction(
        &mut self,
        (topic, partition): (&str, i32),
        end: &EndMarker,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) -> Result<(PartitionKey, Offset), ErrorCode> {
        let key = replicas.key_of(topic, partition, world.image)?;
        let appended = if topic == OFFSETS_TOPIC {
            // The group coordinator must see the marker in log order.
            self.groups.runtime.end_transaction(partition, end, replicas, world.now)
        } else {
            let missing = replicas.missing(key, false, world.image);
            let partition = replicas.get_mut(key).ok_or(missing)?;
            let appended = partition.append_as_leader(&end.batch(world.now), end.origin(), true, world.now);
            appended.map(|info| info.last_offset + 1)
        };
        match appended {
            Ok(end_offset) => {
                replicas.touch(key);
                Ok((key, end_offset))
            }
            Err(AppendRefused::Code(code)) => Err(code),
            Err(AppendRefused::Storage(error)) => {
                replicas.storage_failed(error, world);
                Err(ErrorCode::KafkaStorageError)
            }
        }
    }

    fn respond(&mut self, reply: ReplyTo, response: &impl Message) {
        self.outcomes.push(Outcome::Respond(reply, reply.encode(response)));
    }

    fn refuse(&mut self, reply: ReplyTo, request: &impl Refuse, code: ErrorCode) {
        self.respond(reply, &request.refusal(reply.version, code, None));
    }

    fn ask_broker(&mut self, broker: NodeId, op: CoordinatorOp, request: Outgoing) {
        self.outcomes.push(Outcome::AskBroker { broker, op, request });
    }

    pub fn check(&self) {
        self.groups.check();
        self.transactions.check();
        self.markers.check();
        self.share.check();
    }
}

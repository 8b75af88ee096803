//! The share coordinator (KIP-932) for one partition of `__share_group_state`. It stores how far each share partition
//! has come, so that the next leader can continue, and fences the writers that have been replaced.
//!
//! A request changes the state at once, and its response waits until the records are committed. The topic is not
//! compacted, because updates are increments. The coordinator instead moves the log start to the oldest snapshot that
//! it still needs.

mod batches;
mod history;
mod rewrites;
mod state;
#[cfg(test)]
mod tests;
mod types;
mod writes;

use std::collections::BTreeMap;

use faults::Fault;
use protocol::codec::Record as _;
use protocol::error::ErrorCode;
use protocol::messages::{ShareSnapshotKey, ShareUpdateKey};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};

pub use self::history::{LogHistory, log_epoch_in, log_epoch_tags};
use self::rewrites::Rewrites;
use self::state::{PartitionState, Update, snapshot_record};
pub use self::types::*;
use self::writes::Writes;
use crate::cluster::ClusterView;
use crate::machine::{Output, Shard, Ticket, Token};
use crate::records::{RawRecord, ReplayError};

/// The internal topic that holds the state of share partitions.
pub const SHARE_STATE_TOPIC: &str = "__share_group_state";

/// Bugs that tests switch on to prove that a checker detects them. A real node has all of them off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedShareStateFaults {
    /// The log is pruned up to its end, including the snapshots that are still needed.
    pub prune_live_snapshots: Fault,
    /// Loading ignores the updates after a snapshot.
    pub skip_updates: Fault,
}

#[derive(Clone, Copy, Debug)]
pub struct ShareStateConfig {
    /// `share.coordinator.snapshot.update.records.per.snapshot`
    pub updates_per_snapshot: u32,
    /// `share.coordinator.write.timeout.ms`
    pub write_timeout_ms: i64,
    /// `share.coordinator.state.topic.prune.interval.ms`
    pub prune_interval_ms: i64,
    /// `share.coordinator.cold.partition.snapshot.interval.ms`
    pub cold_snapshot_interval_ms: i64,
    pub planted: PlantedShareStateFaults,
}

/// Invariants: no committed state needs the log below `prunable`; after the load, `extra_batches` is the sum over `states`.
pub struct ShareStateShard {
    config: ShareStateConfig,
    states: BTreeMap<SharePartitionKey, PartitionState>,
    writes: Writes,
    rewrites: Rewrites,
    /// The next record is at this offset or above it.
    position: Offset,
    /// The first offset that was needed at the last pruning, and the write that must be committed before that holds.
    next_prunable: Option<(Offset, Option<Ticket>)>,
    prunable: Option<Offset>,
    prune_due_ms: i64,
    cold_snapshot_due_ms: i64,
    extra_batches: usize,
    is_sweep_due: bool,
}

/// Each share partition may always have this many ranges.
const INCLUDED_BATCHES: usize = 16;
const BATCH_BYTES: usize = 32;
/// A snapshot of this many ranges fits into a batch.
pub const BATCHES_MAX: usize = 35_000;

fn extra_batches(state: &PartitionState) -> usize {
    state.batches.len().saturating_sub(INCLUDED_BATCHES)
}

fn invalid(message: &'static str) -> StateError {
    StateError { code: ErrorCode::InvalidRequest, message }
}

impl ShareStateShard {
    pub fn new(config: ShareStateConfig, now: Now) -> Self {
        Self {
            config,
            states: BTreeMap::new(),
            writes: Writes::default(),
            rewrites: Rewrites::default(),
            position: Offset::ZERO,
            next_prunable: None,
            prunable: None,
            prune_due_ms: now.mono_ms + config.prune_interval_ms,
            cold_snapshot_due_ms: now.mono_ms + config.cold_snapshot_interval_ms,
            extra_batches: 0,
            is_sweep_due: false,
        }
    }

    pub fn handle(
        &mut self,
        key: &SharePartitionKey,
        request: &StateRequest,
        cluster: &dyn ClusterView,
        token: Token,
        now: Now,
    ) {
        if self.writes.is_stuck {
            // A broker's requests share a connection, so one that waits in vain would hold up those for healthy shards.
            return self.writes.respond(token, Err(ErrorCode::CoordinatorNotAvailable.into()));
        }
        self.lower_replayed_fence(key, request, cluster);
        let before = self.extra_batches_of(key);
        let result = self.validate(key, request, cluster).map(|()| self.apply(key, request, cluster, now));
        self.extra_batches = self.extra_batches + self.extra_batches_of(key) - before;
        self.writes.respond_when_committed(token, result, now.mono_ms + self.config.write_timeout_ms);
    }

    // DIFFERS: After a loss of metadata, a partition can continue below a leader epoch that wrote no records. Kafka's share coordinator
    // then fences its leader. Here an epoch from the log never fences the partition's current one.
    fn lower_replayed_fence(&mut self, key: &SharePartitionKey, request: &StateRequest, cluster: &dyn ClusterView) {
        let (StateRequest::Read { leader_epoch, .. } | StateRequest::Write(StateWrite { leader_epoch, .. })) = *request
        else {
            return;
        };
        if let Some(state) = self.states.get_mut(key).filter(|state| state.is_fence_replayed)
            && leader_epoch < state.fencing_epoch
            && cluster.leader_epoch(key.topic, key.partition) == Some(leader_epoch)
        {
            (state.fencing_epoch, state.leader_epoch) = (leader_epoch, leader_epoch);
        }
    }

    /// The checks are in Kafka's order.
    fn validate(
        &self,
        key: &SharePartitionKey,
        request: &StateRequest,
        cluster: &dyn ClusterView,
    ) -> Result<(), StateError> {
        let (leader_epoch, state_epoch) = match request {
            StateRequest::Initialize { state_epoch, .. } => (None, Some(*state_epoch)),
            StateRequest::Read { leader_epoch, .. } => (Some(*leader_epoch), None),
            StateRequest::Write(write) => (Some(write.leader_epoch), Some(write.state_epoch)),
            StateRequest::Delete | StateRequest::ReadSummary => (None, None),
        };
        if key.partition < 0 {
            return Err(invalid("The partition id cannot be a negative number."));
        }
        if leader_epoch.is_some_and(|epoch| !epoch.is_known()) {
            return Err(invalid("The leader epoch cannot be a negative number."));
        }
        if state_epoch.is_some_and(i32::is_negative) {
            return Err(invalid("The state epoch cannot be a negative number."));
        }
        match (self.states.get(key), request) {
            (None, StateRequest::Read { .. }) => {
                Err(invalid("Read operation on uninitialized share partition not allowed."))
            }
            (None, StateRequest::Write(_)) => {
                Err(invalid("Write operation on uninitialized share partition not allowed."))
            }
            (Some(state), _) if leader_epoch.is_some_and(|epoch| epoch < state.fencing_epoch) => {
                Err(ErrorCode::FencedLeaderEpoch.into())
            }
            (Some(state), _) if state_epoch.is_some_and(|epoch| epoch < state.state_epoch) => {
                Err(ErrorCode::FencedStateEpoch.into())
            }
            // DIFFERS: Kafka forgets a share partition's epochs with its group, so a late write of a replaced leader makes a new group of
            // that name skip records. Zwirn accepts such a leader's writes only for a state that it has read.
            (Some(state), StateRequest::Write(write))
                if !state.was_read_in(write.leader_epoch)
                    && cluster.leader_epoch(key.topic, key.partition) > leader_epoch =>
            {
                Err(ErrorCode::FencedLeaderEpoch.into())
            }
            // DIFFERS: Kafka drops a group's unwritten dead letters when its offsets are reset or deleted. Zwirn refuses that until they
            // are written.
            (Some(state), StateRequest::Initialize { .. } | StateRequest::Delete) if state.has_dead_letters() => {
                Err(HAS_DEAD_LETTERS.into())
            }
            _ if cluster.partition_count(key.topic).is_none_or(|count| key.partition >= count) => {
                Err(ErrorCode::UnknownTopicOrPartition.into())
            }
            // DIFFERS: Kafka's share coordinator keeps any number of ranges for a share partition. Zwirn's keeps 35,000.
            (Some(state), StateRequest::Write(write)) if Self::overflows(state, write) => {
                Err(ErrorCode::ThrottlingQuotaExceeded.into())
            }
            _ => Ok(()),
        }
    }

    fn apply(
        &mut self,
        key: &SharePartitionKey,
        request: &StateRequest,
        cluster: &dyn ClusterView,
        now: Now,
    ) -> StateResponse {
        match request {
            &StateRequest::Initialize { state_epoch, start_offset, after_epoch, is_repeated } => {
                let current = cluster.leader_epoch(key.topic, key.partition).filter(|_| start_offset.is_known());
                match self.states.get(key).filter(|state| is_repeated && state.has_start()) {
                    Some(state) if state.state_epoch == state_epoch => {}
                    Some(state) => self.initialize(key, state_epoch, state.start_offset, state.log_epoch, now),
                    None => self.initialize(key, state_epoch, start_offset, current.unwrap_or(after_epoch), now),
                }
            }
            StateRequest::Read { leader_epoch, log } => {
                log.iter().for_each(|log| self.follow_log(key, *leader_epoch, log, now));
                return StateResponse::State(self.read(key, *leader_epoch, now));
            }
            StateRequest::Write(write) => self.write(key, write, now),
            StateRequest::Delete => {
                if self.states.remove(key).is_some() {
                    self.writes.append(snapshot_record(key, None));
                }
            }
            StateRequest::ReadSummary => return StateResponse::Summary(self.summary(key)),
        }
        StateResponse::Done
    }

    fn initialize(
        &mut self,
        key: &SharePartitionKey,
        state_epoch: i32,
        start_offset: Offset,
        log_epoch: LeaderEpoch,
        now: Now,
    ) {
        let known = self.states.get(key);
        // DIFFERS: Kafka 4.4.0 resets a share partition again if an InitializeShareGroupState request is repeated with
        // the same state epoch and start offset. Zwirn keeps the state, because a late retry would undo acknowledgements.
        if known.is_some_and(|state| state.state_epoch == state_epoch && state.initial_offset == Some(start_offset)) {
            return;
        }
        let mut state = PartitionState {
            snapshot_epoch: known.map_or(-1, |state| state.snapshot_epoch),
            state_epoch,
            log_epoch,
            start_offset,
            delivery_complete_count: if start_offset == Offset::NONE { -1 } else { 0 },
            created_ms: now.wall_ms,
            fencing_epoch: known.map_or(LeaderEpoch::ZERO, |state| state.fencing_epoch),
            is_fence_replayed: known.is_some_and(|state| state.is_fence_replayed),
            initial_offset: Some(start_offset),
            ..PartitionState::default()
        };
        self.writes.append(state.take_snapshot(key, self.position, now.wall_ms));
        self.states.insert(key.clone(), state);
    }

    // DIFFERS: after a partition has lost records, Kafka's share group skips the new records that reuse their offsets. Zwirn moves the
    // group back to the first of them.
    fn follow_log(&mut self, key: &SharePartitionKey, leader_epoch: LeaderEpoch, log: &LogHistory, now: Now) {
        let state = self.states.get_mut(key).expect("the request was validated");
        let Some(end) = log.end_of(state.log_epoch).filter(|_| state.has_start()) else { return };
        let old_start = state.start_offset;
        // The update of a new leader's read stores this too.
        state.log_epoch = leader_epoch;
        if state.truncate(end) {
            if old_start.is_known() {
                let (group, partition, offset) = (&*key.group, key.partition, end.0);
                tracing::warn!(group, topic_id = %key.topic, partition, offset, "a share group returns to the offset at which its partition has lost records");
            }
            state.created_ms = now.wall_ms;
            self.writes.append(state.take_snapshot(key, self.position, now.wall_ms));
        }
    }

    fn read(&mut self, key: &SharePartitionKey, leader_epoch: LeaderEpoch, now: Now) -> StoredState {
        let state = self.states.get_mut(key).expect("the request was validated");
        (state.is_fence_replayed, state.is_in_use) = (false, true);
        let PartitionState { log_epoch, start_offset, delivery_complete_count, .. } = *state;
        let stored = StoredState { state_epoch: state.state_epoch, start_offset, batches: state.batches.clone() };
        if leader_epoch > state.fencing_epoch {
            self.update(
                key,
                &Update { leader_epoch, log_epoch, start_offset, delivery_complete_count, batches: Vec::new() },
                now,
            );
        }
        stored
    }

    fn write(&mut self, key: &SharePartitionKey, write: &StateWrite, now: Now) {
        let state = &self.states[key];
        let (start_offset, delivery_complete_count) =
            write.progress_after(state.start_offset, state.delivery_complete_count);
        let batches = batches::combine(&[], &write.batches, start_offset);
        // A late write does not lower the log epoch.
        let log_epoch = if write.log_epoch.is_known() { write.log_epoch.max(state.log_epoch) } else { write.log_epoch };
        let update =
            Update { leader_epoch: state.leader_epoch, log_epoch, start_offset, delivery_complete_count, batches };
        self.update(key, &update, now);
    }

    fn update(&mut self, key: &SharePartitionKey, update: &Update, now: Now) {
        let state = self.states.get_mut(key).expect("the request was validated");
        state.apply_update(update);
        self.writes.append(if state.updates > self.config.updates_per_snapshot {
            state.created_ms = now.wall_ms;
            state.take_snapshot(key, self.position, now.wall_ms)
        } else {
            update.to_record(key, state.snapshot_epoch)
        });
    }

    /// The memory of the share partitions' ranges beyond the first few, which count at the group coordinator.
    pub fn extra_bytes(&self) -> usize {
        self.extra_batches * BATCH_BYTES
    }

    /// The group of each share partition, with the number of its ranges that count in [`ShareStateShard::extra_bytes`].
    pub fn extra_batches_by_group(&self) -> impl Iterator<Item = (&str, usize)> {
        self.states.iter().map(|(key, state)| (&*key.group, extra_batches(state)))
    }

    /// The number of a share partition's ranges that count in [`ShareStateShard::extra_bytes`].
    pub fn extra_batches_of(&self, key: &SharePartitionKey) -> usize {
        self.states.get(key).map_or(0, extra_batches)
    }

    /// Whether a write would leave more ranges than a snapshot can hold. Zwirn's leaders hand out too few records for that.
    fn overflows(state: &PartitionState, write: &StateWrite) -> bool {
        let (start_offset, before) = (state.start_offset.max(write.start_offset), state.batches.len());
        before + 2 * write.batches.len() > BATCHES_MAX
            && batches::update(&state.batches, &write.batches, start_offset).len() > BATCHES_MAX.max(before)
    }

    fn summary(&self, key: &SharePartitionKey) -> StateSummary {
        let unknown = StateSummary {
            state_epoch: 0,
            leader_epoch: LeaderEpoch::ZERO,
            start_offset: Offset::NONE,
            delivery_complete_count: -1,
            has_dead_letters: false,
        };
        self.states.get(key).map_or(unknown, |state| StateSummary {
            state_epoch: state.state_epoch,
            leader_epoch: state.leader_epoch,
            start_offset: state.start_offset,
            delivery_complete_count: state.delivery_complete_count,
            has_dead_letters: state.has_dead_letters(),
        })
    }

    /// Deletes the state of all groups for the topics that `is_deleted` selects.
    pub fn delete_topics(&mut self, is_deleted: impl Fn(Uuid) -> bool) {
        let deleted = self.states.extract_if(.., |key, _| is_deleted(key.topic));
        self.rewrites.add(deleted.inspect(|(_, state)| self.extra_batches -= extra_batches(state)).map(|(key, _)| key));
    }

    /// After the load and after each pruning, this deletes the state of topics whose deletion the shard has missed. A topic that the
    /// metadata merely lacks keeps its state, because it may be adopted again. Returns whether it has deleted any.
    pub fn sweep(&mut self, was_deleted: impl Fn(Uuid) -> bool) -> bool {
        let before = self.states.len();
        if std::mem::take(&mut self.is_sweep_due) {
            self.delete_topics(was_deleted);
        }
        self.states.len() < before
    }

    /// Returns an offset below which the owner should delete the log's records.
    pub fn take_prunable_offset(&mut self) -> Option<Offset> {
        self.prunable.take()
    }

    // DIFFERS: Kafka prunes `__share_group_state` up to the latest snapshots, which may not be on a disk yet. Zwirn keeps
    // the records that they replace for one more interval, so that a power loss cannot take both.
    fn prune(&mut self) {
        let needed = self.states.values().map(|state| state.needed_offset);
        let needed =
            needed.filter(|_| !self.config.planted.prune_live_snapshots.is_on()).min().unwrap_or(self.position);
        let previous = self.next_prunable.replace((needed, self.writes.last_uncommitted()));
        self.prunable = previous.filter(|(_, waits_for)| waits_for.is_none()).map(|(offset, _)| offset);
    }

    /// Rewrites the old snapshots, which would otherwise keep the log from being pruned. An idle shard writes nothing.
    fn snapshot_cold_states(&mut self, now: Now) {
        if !self.rewrites.is_empty() || self.states.values().all(PartitionState::is_cold) {
            return;
        }
        let written_ms_max = now.wall_ms.saturating_sub(self.config.cold_snapshot_interval_ms);
        let old = self.states.iter().filter(|(_, state)| state.written_ms <= written_ms_max);
        self.rewrites.add(old.map(|(key, _)| key.clone()));
    }
}

impl Shard for ShareStateShard {
    type Response = StateResult;
    type World<'a> = ();
    const TOPIC: &'static str = SHARE_STATE_TOPIC;
    const BASE_SEQUENCE: i32 = 0;
    /// A small update can take as long as a copy of its partition's ranges.
    const LOAD_STEP_BYTES: u32 = 64 << 10;

    fn replay(&mut self, _: Option<i64>, key: &[u8], value: Option<&[u8]>, _: Now) -> Result<(), ReplayError> {
        let record = RawRecord::new(key, value)?;
        if ![ShareSnapshotKey::TYPE, ShareUpdateKey::TYPE].contains(&record.record_type) {
            return Ok(());
        }
        // Both keys have the same fields.
        let ShareSnapshotKey { group_id, topic_id, partition } = record.key()?;
        let key = SharePartitionKey { group: (*group_id).into(), topic: topic_id, partition };
        if record.record_type == ShareSnapshotKey::TYPE {
            match record.value()? {
                Some(value) => self.states.entry(key).or_default().apply_snapshot(&value, self.position),
                None => drop(self.states.remove(&key)),
            }
        } else if let Some(value) = record.value()?.filter(|_| !self.config.planted.skip_updates.is_on()) {
            // The log may start between a snapshot and its updates. A later snapshot or tombstone then replaces them.
            let pruned = PartitionState {
                start_offset: Offset::NONE,
                needed_offset: self.position,
                ..PartitionState::default()
            };
            self.states.entry(key).or_insert(pruned).apply_update(&Update::from_value(&value));
        }
        Ok(())
    }

    fn on_position(&mut self, offset: Offset) {
        self.position = offset;
    }

    fn next_ticket(&self) -> Ticket {
        self.writes.next_ticket()
    }

    /// No transaction writes to this topic.
    fn on_transaction_end(&mut self, _: i64, _: bool, _: Ticket) {}

    fn on_loaded(&mut self, (): &(), _: Now) {
        (self.extra_batches, self.is_sweep_due) = (self.states.values().map(extra_batches).sum(), true);
    }

    fn on_committed(&mut self, ticket: Ticket, _: Now) {
        self.writes.on_committed(ticket);
        self.rewrites.on_committed(ticket);
        if let Some((_, waits_for)) = &mut self.next_prunable {
            waits_for.take_if(|last| *last <= ticket);
        }
    }

    fn on_refused(&mut self, _: Ticket, code: ErrorCode) {
        unreachable!("the log refuses only transactional writes, but returned {}", code.name());
    }

    fn take_outputs(&mut self) -> Vec<Output<StateResult>> {
        self.writes.take_outputs()
    }

    fn next_deadline(&self) -> i64 {
        let timers_ms = self.prune_due_ms.min(self.cold_snapshot_due_ms);
        self.writes.next_deadline().min(self.rewrites.next_deadline()).min(timers_ms)
    }

    fn tick(&mut self, (): &(), now: Now) {
        self.writes.time_out(now.mono_ms);
        if now.mono_ms >= self.cold_snapshot_due_ms {
            self.cold_snapshot_due_ms = now.mono_ms + self.config.cold_snapshot_interval_ms;
            self.snapshot_cold_states(now);
        }
        self.rewrites.step(&mut self.states, &mut self.writes, self.position, now);
        if now.mono_ms >= self.prune_due_ms {
            self.prune_due_ms = now.mono_ms + self.config.prune_interval_ms;
            self.prune();
            self.is_sweep_due = true;
        }
    }

    fn check(&self) {
        self.writes.check();
        self.states.values().for_each(PartitionState::check);
        assert_eq!(self.states.values().map(extra_batches).sum::<usize>(), self.extra_batches);
    }
}

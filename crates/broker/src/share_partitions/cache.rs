//! The cached share partitions: loading, the start offset of a new one, writes of their state, and unloading.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use chronicle::queues::DeadLetter;
use coordinator::share_partition::{AcquiredRange, Output, SharePartition, WriteId};
use coordinator::share_state::{LogHistory, SharePartitionKey, StoredState};
use metadata::config::OffsetReset;
use protocol::error::ErrorCode;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use replication::{Isolation, Partition, TimestampQuery};
use storage::ReadAnswer;

use super::dead_letters::DeadLetterQueue;
use super::lease::Lease;
use super::memory::failure_bytes;
use super::reading::LogReader;
use super::{CacheKey, GroupSettings, OperationKind, Outcome, RequestId, SharePartitions, Timer};
use crate::client_key::ClientKey;
use crate::metadata_barrier::Ticket;
use crate::replicas::{ReadQuery, Replicas};
use crate::status::RecentValues;
use crate::world::World;

enum Stage {
    /// The share coordinator reads the stored state.
    Reading,
    /// The state has no start offset. A new leader knows its latest offset only once its followers have fetched.
    Resetting(StoredState, Ticket),
    /// A worker searches the start offset by time. The number is the log's end before that search.
    Searching(StoredState, Offset),
    Active(SharePartition),
}

pub(super) struct CachedPartition {
    /// It distinguishes this entry from earlier ones with the same key.
    pub generation: u64,
    pub topic: String,
    /// The client whose fetch has loaded it.
    pub client: ClientKey,
    /// The partition's latest leader epoch. This broker has led it without a break since the state was read.
    leader_epoch: LeaderEpoch,
    /// The epoch with which the state was read, and is written.
    load_epoch: LeaderEpoch,
    stage: Stage,
    pub lease: Lease,
    /// The high watermark at the first fetch, if the leader knew it.
    latest_at_load: Option<Offset>,
    /// The id of the latest turn in which it was the first partition of a response, or 0.
    pub turn: u64,
    pub reader: LogReader,
    /// Its reserved ranges that count beyond the memory of every cached partition.
    pub extra_ranges: usize,
    /// The time of its latest committed write, and whether the share coordinator was crowded then.
    pub crowding: Option<(i64, bool)>,
    pub waiters: BTreeSet<RequestId>,
    /// The members whose sessions have ended. One scan releases the records of all, before the state changes in any other way.
    pub departed: BTreeSet<Arc<str>>,
    pub dead_letters: DeadLetterQueue,
    /// The time of its entry in the timers, or `i64::MAX`.
    timer_ms: i64,
    /// The start offset, and since when records in flight have kept it there. While loading, the time when that began.
    pub start_since: (Offset, i64),
    /// The latest records that the group gave up on.
    pub failures: VecDeque<DeadLetter>,
    pub lock_timeouts: u64,
    pub acquired_sizes: RecentValues,
}

impl CachedPartition {
    /// Another broker may have led in an epoch that this one has not seen.
    pub fn is_valid_in(&self, epoch: LeaderEpoch) -> bool {
        epoch - self.leader_epoch <= 1
    }

    pub fn state(&self) -> Option<&SharePartition> {
        if let Stage::Active(state) = &self.stage { Some(state) } else { None }
    }

    pub fn state_mut(&mut self) -> Option<&mut SharePartition> {
        self.state_and_reader().map(|(state, _)| state)
    }

    /// First releases the records of departed members, so that no caller sees them as acquired.
    pub fn state_and_reader(&mut self) -> Option<(&mut SharePartition, &mut LogReader)> {
        self.release_departed();
        if let Stage::Active(state) = &mut self.stage { Some((state, &mut self.reader)) } else { None }
    }

    fn release_departed(&mut self) {
        if !self.departed.is_empty()
            && let Stage::Active(state) = &mut self.stage
        {
            state.release_members(|member| self.departed.contains(member));
        }
        self.departed.clear();
    }

    pub fn configure(&mut self, settings: &GroupSettings) {
        self.reader.set_isolation(settings.isolation);
        self.state_mut().into_iter().for_each(|state| state.configure(settings.delivery));
    }

    pub fn note_delivery(&mut self, acquired: &[AcquiredRange], now_ms: i64) {
        for range in acquired.iter().filter(|range| range.delivery_count == 1) {
            self.acquired_sizes.add(range.offsets.len());
            if range.offsets.start == self.start_since.0 {
                self.start_since.1 = now_ms;
            }
        }
    }

    /// Sets its timer, unless that is due earlier.
    fn wake_at(&mut self, key: CacheKey, deadline_ms: i64, timers: &mut BTreeSet<(i64, Timer)>) {
        if deadline_ms < self.timer_ms {
            timers.remove(&(std::mem::replace(&mut self.timer_ms, deadline_ms), Timer::Partition(key)));
            timers.insert((deadline_ms, Timer::Partition(key)));
        }
    }

    /// A load is finished without a session too, because it may fix the group's start offset.
    fn has_unfinished_work(&self) -> bool {
        self.state().is_none_or(SharePartition::has_pending_writes) || !self.dead_letters.is_empty()
    }
}

/// Returns `None` while a new leader does not know that offset.
fn offset_of(partition: &Partition, query: TimestampQuery) -> Option<Offset> {
    Some(partition.offset_for(query, Isolation::HighWatermark, LeaderEpoch::NONE, false).ok()??.offset)
}

/// Returns what a client gets for an error of the share coordinator.
fn client_error(code: ErrorCode) -> ErrorCode {
    use ErrorCode::*;
    match code {
        NotCoordinator | CoordinatorNotAvailable | CoordinatorLoadInProgress => CoordinatorNotAvailable,
        FencedLeaderEpoch | FencedStateEpoch => NotLeaderOrFollower,
        GroupIdNotFound | UnknownTopicOrPartition => code,
        _ => UnknownServerError,
    }
}

impl SharePartitions {
    fn state_key(&self, (PartitionKey { topic_id: topic, partition }, group): CacheKey) -> SharePartitionKey {
        SharePartitionKey { group: self.groups[&group].name.clone(), topic, partition }
    }

    pub(super) fn load(&mut self, key: CacheKey, partition: &Partition, client: ClientKey, world: &World<'_>) {
        let (generation, leader_epoch) = (self.next_id(), partition.leader_epoch());
        let group = self.groups.get_mut(&key.1).expect("the caller has a group");
        group.partitions.insert(key.0);
        let cached = CachedPartition {
            generation,
            topic: partition.topic.clone(),
            client,
            leader_epoch,
            load_epoch: leader_epoch,
            stage: Stage::Reading,
            lease: Lease::default(),
            latest_at_load: offset_of(partition, TimestampQuery::Latest),
            turn: 0,
            extra_ranges: 0,
            crowding: None,
            reader: LogReader::new(group.settings.isolation),
            waiters: BTreeSet::new(),
            departed: BTreeSet::new(),
            dead_letters: DeadLetterQueue::default(),
            timer_ms: i64::MAX,
            start_since: (Offset::NONE, world.now.mono_ms),
            failures: VecDeque::new(),
            lock_timeouts: 0,
            acquired_sizes: RecentValues::default(),
        };
        self.partitions.insert(key, cached);
        let id = self.begin_operation(key, OperationKind::ReadState);
        let epochs = partition.log().epochs().entries().iter().map(|entry| (entry.epoch, entry.start_offset));
        let log = LogHistory::new(epochs, leader_epoch, partition.log().end_offset());
        self.outcomes.push(Outcome::ReadState { id, key: self.state_key(key), leader_epoch, log });
    }

    /// Its waiting fetches load it again, or learn that it has moved.
    pub(super) fn unload(&mut self, key: CacheKey) {
        let Some(cached) = self.partitions.remove(&key) else { return };
        self.timers.remove(&(cached.timer_ms, Timer::Partition(key)));
        if cached.dead_letters.is_waiting() {
            self.dead_letter_budget.stop_waiting(key);
        }
        self.runnable.extend(cached.waiters);
        self.unloaded.push(cached.generation);
        self.groups.entry(key.1).and_modify(|group| {
            group.partitions.remove(&key.0);
            group.extra_ranges -= cached.extra_ranges;
            group.failure_bytes -= failure_bytes(&cached.failures);
        });
        self.remove_group_if_unused(key.1);
    }

    /// Drops the cached state of a group whose stored state was reset or deleted. Its sessions stay, and read the new state.
    /// A partition with the flag has kept its state, and is loaded so that its dead letters are written and its state follows the log.
    pub fn on_state_replaced(&mut self, group: &str, partitions: &[(PartitionKey, bool)]) {
        for &(partition, is_wanted) in partitions {
            if is_wanted {
                self.wanted.push((group.into(), partition));
                self.is_active = true;
            } else if let Some(id) = self.group_ids.get(group).copied() {
                self.unload((partition, id));
            }
        }
    }

    pub(super) fn load_wanted(&mut self, replicas: &Replicas, world: &World<'_>) {
        for (group, key) in std::mem::take(&mut self.wanted) {
            let Ok(partition) = replicas.leader_for_reads(key, world.image) else { continue };
            let key = (key, self.find_or_add_group(&group, world));
            if !self.partitions.contains_key(&key) {
                self.load(key, &partition, ClientKey::default(), world);
            }
        }
    }

    fn fail_load(&mut self, key: CacheKey, code: ErrorCode, world: &World<'_>) {
        self.fail_waiters(key, code, world);
        self.unload(key);
    }

    pub fn on_state_read(&mut self, id: u64, result: Result<StoredState, ErrorCode>, world: &World<'_>) {
        let Some((key, _)) = self.finish_operation(id) else { return };
        match result {
            Ok(stored) if stored.start_offset.is_known() => self.activate(key, &stored, stored.start_offset, world),
            Ok(stored) => {
                let stage = Stage::Resetting(stored, world.barrier.next_ticket());
                self.partitions.entry(key).and_modify(|cached| cached.stage = stage);
                self.due.insert(key);
            }
            Err(code) => {
                self.report_state_failure(key, code, true);
                self.fail_load(key, client_error(code), world);
            }
        }
    }

    /// Applies `share.auto.offset.reset`.
    // DIFFERS: a Kafka leader that has not heard of a confirmed `earliest` yet makes the group skip its backlog. Zwirn skips records
    // only after it has checked that its metadata are current.
    fn reset_start(&mut self, key: CacheKey, replicas: &mut Replicas, world: &World<'_>) {
        let (Some(cached), Some(partition)) = (self.partitions.get_mut(&key), replicas.get_mut(key.0)) else { return };
        let Stage::Resetting(stored, ticket) = &cached.stage else { return };
        cached.latest_at_load = cached.latest_at_load.or_else(|| offset_of(partition, TimestampQuery::Latest));
        let reset = self.groups[&key.1].settings.offset_reset;
        let found = match reset {
            OffsetReset::Earliest => offset_of(partition, TimestampQuery::Earliest),
            _ if world.is_current(*ticket) || world.barrier.is_denied() => cached.latest_at_load,
            _ => {
                world.barrier.request();
                let waited_ms = world.now.mono_ms - cached.start_since.1;
                return cached.wake_at(key, world.now.mono_ms + waited_ms.clamp(2, 500), &mut self.timers);
            }
        };
        let Some(offset) = found else { return };
        let stored = stored.clone();
        let OffsetReset::ByDuration { ms } = reset else { return self.activate(key, &stored, offset, world) };
        cached.stage = Stage::Searching(stored, offset);
        let (search, client) = (ReadQuery::Search(Some(world.now.wall_ms.saturating_sub(ms).max(0))), cached.client);
        self.begin_read(key, (OperationKind::SearchStart, search), client, replicas, world);
    }

    // DIFFERS: with `share.auto.offset.reset=by_duration:…` and no record that new, Kafka fails every fetch with
    // OFFSET_NOT_AVAILABLE until one arrives. Zwirn starts at the end of the log.
    pub(super) fn on_start_found(&mut self, key: CacheKey, result: Result<ReadAnswer, ErrorCode>, world: &World<'_>) {
        let Some(Stage::Searching(stored, end)) = self.partitions.get(&key).map(|cached| &cached.stage) else { return };
        let (stored, end) = (stored.clone(), *end);
        match result {
            Ok(ReadAnswer::Offset(found)) => {
                self.activate(key, &stored, found.map_or(end, |found| found.offset.min(end)), world)
            }
            Ok(_) | Err(ErrorCode::RequestTimedOut) => self.fail_load(key, ErrorCode::KafkaStorageError, world),
            Err(code) => self.fail_load(key, code, world),
        }
    }

    fn activate(&mut self, key: CacheKey, stored: &StoredState, start_offset: Offset, world: &World<'_>) {
        if self.partitions.contains_key(&key) && !self.admit_stored_ranges(key.1, stored.batches.len(), world) {
            return self.fail_load(key, ErrorCode::CoordinatorNotAvailable, world);
        }
        let Some(cached) = self.partitions.get_mut(&key) else { return };
        let config = self.groups[&key.1].settings.delivery;
        let Some(state) = SharePartition::load(stored, start_offset, cached.load_epoch, config, self.planted) else {
            self.report_state_failure(key, ErrorCode::CorruptMessage, true);
            return self.fail_load(key, ErrorCode::UnknownServerError, world);
        };
        cached.stage = Stage::Active(state);
        self.metrics.load_ms.add(world.now.mono_ms - cached.start_since.1);
        self.runnable.extend(&cached.waiters);
        self.due.insert(key);
        self.take_outputs(key, None, world);
    }

    /// A success tells whether the share coordinator is crowded.
    pub fn on_state_written(&mut self, id: u64, result: Result<bool, ErrorCode>, world: &World<'_>) {
        let Some(OperationKind::WriteState(write, waiting, renewal)) =
            self.operations.get(&id).map(|operation| operation.kind)
        else {
            return;
        };
        let mut answer = result.map(drop).map_err(client_error);
        if let Some((key, _)) = self.finish_operation(id) {
            result.err().into_iter().for_each(|code| self.report_state_failure(key, code, false));
            result.into_iter().for_each(|is_crowded| self.note_crowding(key, is_crowded, world));
            // INVALID_REQUEST means that the group's offsets were deleted.
            if answer
                .is_err_and(|code| code != ErrorCode::CoordinatorNotAvailable && code != ErrorCode::UnknownServerError)
                || result == Err(ErrorCode::InvalidRequest)
            {
                self.unload(key);
            } else if let Some(state) = self.partitions.get_mut(&key).and_then(CachedPartition::state_mut) {
                answer = if state.on_written(write, result.is_ok()) { Ok(()) } else { answer };
                // The persister has retried this error for a while, so the next attempt needs no pause.
                if answer == Err(ErrorCode::CoordinatorNotAvailable) {
                    state.maybe_store_start();
                }
                let lease = &mut self.partitions.get_mut(&key).expect("it has a state").lease;
                match answer {
                    Ok(()) => lease.on_committed(renewal, world.now.mono_ms),
                    // The waiting fetches would repeat the write at once.
                    Err(code @ ErrorCode::UnknownServerError) if lease.is_awaited() => {
                        self.fail_waiters(key, code, world)
                    }
                    Err(_) => {}
                }
                self.take_outputs(key, None, world);
                self.due.insert(key);
            }
        }
        waiting.into_iter().for_each(|waiting| self.finish_write(waiting, answer));
    }

    /// Checks the leadership, and runs what is due.
    pub(super) fn poll_partition(&mut self, key: CacheKey, replicas: &mut Replicas, world: &World<'_>) {
        let Some(cached) = self.partitions.get_mut(&key) else { return };
        let epoch = replicas.leader_for_reads(key.0, world.image).map(|partition| partition.leader_epoch());
        match epoch {
            Ok(epoch) if cached.is_valid_in(epoch) => cached.leader_epoch = epoch,
            _ => return self.unload(key),
        }
        if cached.timer_ms <= world.now.mono_ms || !cached.departed.is_empty() {
            self.due.count_scan(cached.state().map_or(0, SharePartition::range_count));
            cached.release_departed();
        }
        if cached.timer_ms <= world.now.mono_ms {
            self.timers.remove(&(std::mem::replace(&mut cached.timer_ms, i64::MAX), Timer::Partition(key)));
            cached.reader.expire(world.now.mono_ms);
            cached.state_mut().into_iter().for_each(|state| state.expire_locks(world.now.mono_ms));
        }
        self.reset_start(key, replicas, world);
        self.poll_dead_letters(key, world);
        self.take_outputs(key, None, world);
        let is_unused =
            |cached: &CachedPartition| self.groups[&key.1].sessions.is_empty() && !cached.has_unfinished_work();
        match self.partitions.get(&key) {
            Some(cached) if is_unused(cached) => self.unload(key),
            Some(cached) if !cached.waiters.is_empty() => _ = self.changed.insert(key),
            _ => {}
        }
    }

    /// Carries out the share partition's outputs and sets its timer. `waiting` names a write and the request that waits for it.
    pub(super) fn take_outputs(
        &mut self,
        key: CacheKey,
        waiting: Option<(WriteId, (RequestId, usize))>,
        world: &World<'_>,
    ) {
        self.count_ranges(key);
        let Some(cached) = self.partitions.get_mut(&key) else { return };
        let deadline_ms = cached.reader.next_deadline().min(cached.dead_letters.next_deadline());
        let Some(state) = cached.state_mut() else { return };
        let (outputs, start) = (state.take_outputs(), state.in_flight().start);
        let deadline_ms = deadline_ms.min(state.next_deadline());
        cached.wake_at(key, deadline_ms, &mut self.timers);
        if cached.start_since.0 != start {
            cached.start_since = (start, world.now.mono_ms);
        }
        let renewal = cached.lease.begin_write(world.now.mono_ms);
        let (mut expiries, mut failures) = (Vec::new(), Vec::new());
        for output in outputs {
            match output {
                Output::Write(number, write) => {
                    let waiting = waiting.filter(|(awaited, _)| *awaited == number).map(|(_, request)| request);
                    let id = self.begin_operation(key, OperationKind::WriteState(number, waiting, renewal));
                    self.outcomes.push(Outcome::WriteState { id, key: self.state_key(key), write });
                }
                Output::LockExpired(offsets, member) => expiries.push((offsets, member)),
                Output::Failed(failed) => {
                    if failed.is_dead_letter {
                        self.partitions.entry(key).and_modify(|cached| cached.dead_letters.push(&failed));
                        self.due.insert(key);
                    }
                    failures.push(failed);
                }
            }
        }
        self.report_expiries(key, &expiries);
        self.report_failures(key, &failures, world);
    }
}

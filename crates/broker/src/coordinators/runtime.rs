//! The coordinator runtime keeps one shard for each partition of an internal topic that this broker leads. It loads the
//! shard from the partition's log, appends the shard's writes, and drops the shard when the leadership ends. It knows
//! only records, offsets and leader epochs; all coordination logic is in the shards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coordinator::{Output, Producer, Record, Shard, ShardEvent, Ticket, Token, VerificationGuard};
use protocol::error::ErrorCode;
use protocol::records::{BatchBuilder, BatchSpec, Compression, ControlRecordType, end_txn_marker};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use replication::AppendRefused;
use storage::{AppendOrigin, Guard, Verification};

use super::load::{LoadStep, ShardLoad};
use super::memory::Resize;
use super::upkeep::UpkeepTurns;
use crate::planted::PlantedRuntimeFaults;
use crate::replicas::{ReadResults, Replicas};

/// A shard whose ISR is too small is dropped once this many of its writes wait.
const UNCOMMITTED_WRITES_MAX: usize = 10_000;
/// A larger write takes several batches, because a batch that exceeds a segment would fail the whole shard.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// An appended batch that the shard must be told about once the high watermark passes it.
enum Appended {
    Ticket(Ticket),
    /// A transaction marker.
    End {
        producer_id: i64,
        commit: bool,
        /// The shard's next ticket when the marker was appended.
        before: Ticket,
    },
}

/// A transaction marker as the transaction coordinator sends it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndMarker {
    pub producer: Producer,
    pub commit: bool,
    pub coordinator_epoch: i32,
    pub transaction_version: i16,
}

impl EndMarker {
    pub fn batch(&self, now: Now) -> Vec<u8> {
        let kind = if self.commit { ControlRecordType::Commit } else { ControlRecordType::Abort };
        end_txn_marker(self.producer.id, self.producer.epoch, kind, self.coordinator_epoch, now.wall_ms)
    }

    pub fn origin(&self) -> AppendOrigin {
        AppendOrigin::Marker { transaction_version: self.transaction_version }
    }
}

struct ShardSlot<S> {
    shard: S,
    key: PartitionKey,
    leader_epoch: LeaderEpoch,
    /// This is `None` once the shard serves requests.
    loading: Option<ShardLoad>,
    /// The load leaves out batches that no replica has intact.
    skips_lost_records: bool,
    /// The uncommitted batches, each with the high watermark that commits it.
    writes: VecDeque<(Offset, Appended)>,
    /// The shard's next deadline, as stored in `due`.
    due_ms: i64,
}

/// The result of a request to a shard. `W` is the state that the caller stored for the request.
pub(crate) enum Completion<W, R> {
    Answered(W, R),
    /// The shard was dropped. Its successor may be on this broker or on another one.
    Refused(W, ErrorCode),
}

/// Invariants: when a shard was last driven, this broker led its partition in the shard's leader epoch, and `changed`
/// lists the partition if that is no longer true; every waiting token belongs to an existing shard; `due` has one entry
/// for each shard with a deadline; `touched` has every shard that can continue to load or that was called.
pub(crate) struct Runtime<S: Shard, W> {
    topic: Option<Uuid>,
    shards: BTreeMap<i32, ShardSlot<S>>,
    waiting: BTreeMap<Token, (i32, W)>,
    token_next: u64,
    /// Partitions whose role may have changed.
    changed: BTreeSet<i32>,
    /// The partitions among them whose load has met lost batches, and begins again to leave them out.
    reloading: BTreeSet<i32>,
    /// Shards that may have work, because they were called or their partition advanced.
    touched: BTreeSet<i32>,
    due: BTreeSet<(i64, i32)>,
    upkeep: UpkeepTurns,
    completions: Vec<Completion<W, S::Response>>,
    /// The shards' events for `zwirn why`.
    events: Vec<ShardEvent>,
    resizes: Vec<Resize>,
    /// Shards that were driven since [`Runtime::take_driven`].
    driven: BTreeSet<i32>,
    /// Shards that have finished loading since [`Runtime::take_loaded`].
    loaded: BTreeSet<i32>,
    /// `transaction.partition.verification.enable`
    pub verifies: bool,
    /// The compression of the batches that the shards write.
    pub compression: Compression,
    planted: PlantedRuntimeFaults,
}

impl<S: Shard, W> Runtime<S, W> {
    pub fn new(planted: PlantedRuntimeFaults) -> Self {
        Self {
            topic: None,
            shards: BTreeMap::new(),
            waiting: BTreeMap::new(),
            token_next: 0,
            changed: BTreeSet::new(),
            reloading: BTreeSet::new(),
            touched: BTreeSet::new(),
            due: BTreeSet::new(),
            upkeep: UpkeepTurns::default(),
            completions: Vec::new(),
            events: Vec::new(),
            resizes: Vec::new(),
            driven: BTreeSet::new(),
            loaded: BTreeSet::new(),
            verifies: true,
            compression: Compression::None,
            planted,
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.due.first().map_or(i64::MAX, |(due_ms, _)| *due_ms).min(self.upkeep.next_deadline())
    }

    /// Called when the role of any partition may have changed.
    pub fn on_role_changed(&mut self, topic: &str, partition: i32) {
        if topic == S::TOPIC {
            self.changed.insert(partition);
        }
    }

    /// Called when the log end or the high watermark of any partition has advanced. Returns whether it is a shard's.
    pub fn on_moved(&mut self, key: PartitionKey) -> bool {
        let is_shard = self.watches(key);
        if is_shard {
            self.touched.insert(key.partition);
        }
        is_shard
    }

    pub fn watches(&self, key: PartitionKey) -> bool {
        self.topic == Some(key.topic_id)
    }

    pub fn is_any_loading(&self) -> bool {
        self.shards.values().any(|slot| slot.loading.is_some())
    }

    pub fn is_loading(&self, partition: i32) -> bool {
        self.shards.get(&partition).is_some_and(|slot| slot.loading.is_some())
    }

    /// The shard of a partition, if this broker serves it.
    pub fn serving(&mut self, partition: i32) -> Result<&mut S, ErrorCode> {
        match self.shards.get_mut(&partition) {
            None => Err(ErrorCode::NotCoordinator),
            Some(slot) if slot.loading.is_some() => Err(ErrorCode::CoordinatorLoadInProgress),
            Some(slot) => {
                self.touched.insert(partition);
                Ok(&mut slot.shard)
            }
        }
    }

    /// Returns a shard and a token for a request whose response comes from [`Runtime::drive`].
    pub fn call(&mut self, partition: i32, waiter: W) -> Result<(&mut S, Token), (W, ErrorCode)> {
        if let Err(code) = self.serving(partition) {
            return Err((waiter, code));
        }
        let token = Token(self.token_next);
        self.token_next += 1;
        self.waiting.insert(token, (partition, waiter));
        let slot = self.shards.get_mut(&partition).expect("it serves");
        Ok((&mut slot.shard, token))
    }

    /// Returns the state of a request that still waits for its response.
    pub fn waiter_mut(&mut self, token: Token) -> Option<&mut W> {
        self.waiting.get_mut(&token).map(|(_, waiter)| waiter)
    }

    /// Calls a function on every loaded shard.
    pub fn for_each_loaded(&mut self, mut f: impl FnMut(&mut S)) {
        for (partition, slot) in self.shards.iter_mut().filter(|(_, slot)| slot.loading.is_none()) {
            f(&mut slot.shard);
            self.touched.insert(*partition);
        }
    }

    /// Returns all shards, or an error if one is still loading.
    pub fn all_serving(&self) -> Result<Vec<&S>, ErrorCode> {
        if self.shards.values().any(|s| s.loading.is_some()) {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        Ok(self.shards.values().map(|s| &s.shard).collect())
    }

    /// Returns the shards that have finished loading.
    pub fn loaded_shards(&self) -> impl Iterator<Item = &S> {
        self.shards.values().filter(|slot| slot.loading.is_none()).map(|slot| &slot.shard)
    }

    /// Returns a loaded shard without scheduling it to be driven.
    pub fn peek(&self, partition: i32) -> Option<&S> {
        self.shards.get(&partition).filter(|slot| slot.loading.is_none()).map(|slot| &slot.shard)
    }

    /// Returns the shards that were driven since the last call. They may have outputs other than responses, such as
    /// markers.
    pub fn take_driven(&mut self) -> Vec<(i32, &mut S)> {
        let driven = std::mem::take(&mut self.driven);
        let shards = self.shards.iter_mut().filter(|(partition, _)| driven.contains(partition));
        shards.map(|(partition, slot)| (*partition, &mut slot.shard)).collect()
    }

    pub fn take_loaded(&mut self) -> Option<i32> {
        self.loaded.pop_first()
    }

    pub fn shards_mut(&mut self) -> impl Iterator<Item = &mut S> {
        self.shards.values_mut().map(|slot| &mut slot.shard)
    }

    /// Appends a transaction marker to a shard's partition, and tells the shard once it is committed. Returns the high
    /// watermark that commits the marker.
    pub fn end_transaction(
        &mut self,
        partition: i32,
        marker: &EndMarker,
        replicas: &mut Replicas,
        now: Now,
    ) -> Result<Offset, AppendRefused> {
        // Writes that the shard emitted before the marker arrived must precede it in the log.
        self.process_outputs(partition, replicas, now);
        // A loading shard has not given all its records a ticket yet, so it cannot order the marker among them.
        let not_here = AppendRefused::Code(ErrorCode::NotLeaderOrFollower);
        let slot = self.shards.get_mut(&partition).filter(|slot| slot.loading.is_none());
        let Some(slot) = slot else { return Err(not_here) };
        let replica = replicas.get_mut(slot.key);
        let replica = replica.filter(|r| r.leader_epoch() == slot.leader_epoch);
        let Some(replica) = replica else { return Err(not_here) };
        let info = replica.append_as_leader(&marker.batch(now), marker.origin(), true, now)?;
        let end = info.last_offset + 1;
        replicas.touch(slot.key);
        let before = slot.shard.next_ticket();
        let (producer_id, commit) = (marker.producer.id, marker.commit);
        slot.writes.push_back((end, Appended::End { producer_id, commit, before }));
        Ok(end)
    }

    /// Loads shards and appends and commits their writes. Returns whether it did any work. `topic` is the id of the
    /// internal topic, if it exists.
    pub fn drive(
        &mut self,
        topic: Option<Uuid>,
        replicas: &mut Replicas,
        make: &mut dyn FnMut(i32) -> S,
        world: &S::World<'_>,
        now: Now,
    ) -> bool {
        self.topic = topic;
        let mut busy = !self.changed.is_empty() && self.follow_roles(replicas, make);
        while let Some((due_ms, partition)) = self.due.first().copied().filter(|(due_ms, _)| *due_ms <= now.mono_ms) {
            self.due.remove(&(due_ms, partition));
            if let Some(slot) = self.shards.get_mut(&partition) {
                slot.due_ms = i64::MAX;
                self.touched.insert(partition);
            }
        }
        if !self.touched.is_empty() {
            for partition in std::mem::take(&mut self.touched) {
                busy |= self.drive_shard(partition, replicas, world, now);
            }
        }
        while let Some(partition) = self.upkeep.take_next(now.mono_ms) {
            let is_due =
                |slot: &&mut ShardSlot<S>| slot.loading.is_none() && slot.shard.upkeep_deadline() <= now.mono_ms;
            if let Some(slot) = self.shards.get_mut(&partition).filter(is_due) {
                self.upkeep.count(slot.shard.run_upkeep(world, now), now.mono_ms);
                busy |= self.drive_shard(partition, replicas, world, now);
            }
        }
        busy || !self.completions.is_empty()
    }

    pub fn take_events(&mut self) -> Vec<ShardEvent> {
        std::mem::take(&mut self.events)
    }

    /// Adds the shard's changes to [`Runtime::take_resizes`].
    pub fn measure(&mut self, partition: i32) {
        if let Some(slot) = self.shards.get_mut(&partition).filter(|slot| slot.loading.is_none()) {
            self.resizes.extend(slot.shard.take_charges().into_iter().map(|it| Resize::Changed(partition, it)));
        }
    }

    pub fn take_resizes(&mut self) -> Vec<Resize> {
        std::mem::take(&mut self.resizes)
    }

    pub fn take_completions(&mut self) -> Vec<Completion<W, S::Response>> {
        std::mem::take(&mut self.completions)
    }

    /// Called when a worker has read for a loading shard. Without records, the shard reads again.
    pub fn on_read(&mut self, key: PartitionKey, results: &mut ReadResults) {
        let load =
            self.shards.get_mut(&key.partition).filter(|slot| slot.key == key).and_then(|slot| slot.loading.as_mut());
        if load.is_some_and(|load| load.on_read(results)) {
            self.touched.insert(key.partition);
        }
    }

    /// A shard loads again if it may have been built without the records that a repair has restored.
    pub fn on_restored(&mut self, key: PartitionKey, is_rebuilt: bool) {
        let is_affected = |slot: &ShardSlot<S>| slot.key == key && (is_rebuilt || slot.skips_lost_records);
        if self.shards.get(&key.partition).is_some_and(is_affected) {
            tracing::info!(topic = S::TOPIC, partition = key.partition, "the coordinator loads its repaired log again");
            self.drop_shard(key.partition, ErrorCode::NotCoordinator);
            self.changed.insert(key.partition);
        }
    }

    pub fn drop_all(&mut self) {
        let partitions: Vec<i32> = self.shards.keys().copied().collect();
        for partition in partitions {
            self.drop_shard(partition, ErrorCode::NotCoordinator);
        }
    }

    /// A shard never outlives one leader epoch of one topic (KAFKA-20634).
    fn follow_roles(&mut self, replicas: &Replicas, make: &mut dyn FnMut(i32) -> S) -> bool {
        let mut busy = false;
        for partition in std::mem::take(&mut self.changed) {
            let key = self.topic.map(|topic| PartitionKey::new(topic, partition));
            let led = key.and_then(|key| replicas.get(key)).filter(|p| p.is_leader());
            let skips_lost_records = self.reloading.remove(&partition);
            let known = self.shards.get(&partition).map(|s| (s.key, s.leader_epoch));
            if known == led.as_ref().map(|p| (p.key, p.leader_epoch())) {
                continue;
            }
            busy = true;
            if known.is_some() {
                self.drop_shard(partition, ErrorCode::NotCoordinator);
            }
            if let Some(led) = led {
                let slot = ShardSlot {
                    shard: make(led.leader_epoch().0),
                    key: led.key,
                    leader_epoch: led.leader_epoch(),
                    loading: Some(ShardLoad::new(led.key, led.log(), skips_lost_records)),
                    skips_lost_records,
                    writes: VecDeque::new(),
                    due_ms: i64::MAX,
                };
                self.shards.insert(partition, slot);
                self.touched.insert(partition);
            }
        }
        busy
    }

    /// Waiting clients get an error that makes them find the coordinator again.
    fn drop_shard(&mut self, partition: i32, code: ErrorCode) {
        if let Some(slot) = self.shards.remove(&partition) {
            self.due.remove(&(slot.due_ms, partition));
            self.resizes.push(Resize::Dropped(partition));
        }
        let gone = self.waiting.extract_if(.., |_, (of, _)| *of == partition);
        self.completions.extend(gone.map(|(_, (_, waiter))| Completion::Refused(waiter, code)));
    }

    fn drive_shard(&mut self, partition: i32, replicas: &mut Replicas, world: &S::World<'_>, now: Now) -> bool {
        let Some(slot) = self.shards.get_mut(&partition) else { return false };
        let led = replicas.get(slot.key).filter(|p| p.is_leader() && p.leader_epoch() == slot.leader_epoch);
        let Some(high_watermark) = led.map(|p| p.high_watermark()) else {
            self.drop_shard(partition, ErrorCode::NotCoordinator);
            self.changed.insert(partition);
            return true;
        };
        if slot.loading.is_some() {
            return self.load_shard(partition, replicas, world, now);
        }
        self.driven.insert(partition);
        while let Some((_, written)) = slot.writes.pop_front_if(|(end, _)| *end <= high_watermark) {
            match written {
                Appended::Ticket(ticket) => slot.shard.on_committed(ticket, now),
                Appended::End { producer_id, commit, before } => {
                    slot.shard.on_transaction_end(producer_id, commit, before);
                }
            }
        }
        if slot.shard.next_deadline() <= now.mono_ms {
            slot.shard.tick(world, now);
        }
        if cfg!(debug_assertions) {
            slot.shard.check();
        }
        let due_ms = match slot.shard.upkeep_deadline() {
            upkeep_ms if upkeep_ms <= now.mono_ms => {
                self.upkeep.add(partition);
                slot.shard.next_deadline()
            }
            upkeep_ms => upkeep_ms.min(slot.shard.next_deadline()),
        };
        if due_ms != slot.due_ms {
            self.due.remove(&(slot.due_ms, partition));
            slot.due_ms = due_ms;
            if due_ms < i64::MAX {
                self.due.insert((due_ms, partition));
            }
        }
        self.process_outputs(partition, replicas, now)
    }

    /// Appends a shard's writes and passes on its responses. Returns whether there were any.
    fn process_outputs(&mut self, partition: i32, replicas: &mut Replicas, now: Now) -> bool {
        self.measure(partition);
        let serving = self.shards.get_mut(&partition).filter(|slot| slot.loading.is_none());
        let Some(slot) = serving else { return false };
        self.events.extend(slot.shard.take_events());
        let outputs = slot.shard.take_outputs();
        let busy = !outputs.is_empty();
        for output in outputs {
            match output {
                Output::Respond(token, response) => {
                    let waiter = self.waiting.remove(&token);
                    self.completions.extend(waiter.map(|(_, waiter)| Completion::Answered(waiter, response)));
                }
                Output::Write(ticket, records) => {
                    let batches = self.batches(BatchSpec::default(), &records, now);
                    if !self.write(partition, ticket, batches, AppendOrigin::Internal, replicas, now) {
                        break;
                    }
                }
                Output::WriteInTransaction(ticket, producer, guard, records) => {
                    let batches = self.batches(in_transaction(producer), &records, now);
                    let origin = AppendOrigin::Offsets(self.verification(guard));
                    if !self.write(partition, ticket, batches, origin, replicas, now) {
                        break;
                    }
                }
            }
        }
        busy
    }

    /// Returns whether the load has advanced.
    fn load_shard(&mut self, partition: i32, replicas: &mut Replicas, world: &S::World<'_>, now: Now) -> bool {
        let Some(slot) = self.shards.get_mut(&partition) else { return false };
        let Some(load) = &mut slot.loading else { return false };
        match load.step(&mut slot.shard, replicas, self.planted, now) {
            LoadStep::Blocked => return false,
            LoadStep::Reading => return true,
            LoadStep::Advanced => {}
            LoadStep::MustRestart => {
                self.drop_shard(partition, ErrorCode::CoordinatorLoadInProgress);
                self.changed.insert(partition);
                self.reloading.insert(partition);
                return true;
            }
            LoadStep::Complete { end } => {
                slot.loading = None;
                self.loaded.insert(partition);
                slot.writes
                    .extend(slot.shard.inherit_writes().into_iter().map(|ticket| (end, Appended::Ticket(ticket))));
                slot.shard.on_position(end);
                slot.shard.on_loaded(world, now);
                tracing::info!(topic = S::TOPIC, partition, end = end.0, "coordinator has loaded");
            }
        }
        self.touched.insert(partition);
        true
    }

    /// Returns at least one batch.
    fn batches(&self, spec: BatchSpec, records: &[Record], now: Now) -> Vec<Vec<u8>> {
        let spec = BatchSpec { base_sequence: S::BASE_SEQUENCE, compression: self.compression, ..spec };
        let (mut batches, mut builder, mut bytes) = (Vec::new(), BatchBuilder::new(spec), 0);
        for record in records {
            if bytes > BATCH_BYTES_MAX {
                batches.push(std::mem::replace(&mut builder, BatchBuilder::new(spec)).build());
                bytes = 0;
            }
            bytes += record.key.len() + record.value.as_ref().map_or(0, Vec::len);
            builder.append(now.wall_ms, Some(&record.key), record.value.as_deref(), &[]);
        }
        batches.push(builder.build());
        batches
    }

    fn verification(&self, guard: VerificationGuard) -> Verification {
        match guard {
            _ if !self.verifies => Verification::Off,
            VerificationGuard(Some(guard)) => Verification::Verified(Guard(guard)),
            VerificationGuard(None) => Verification::Open,
        }
    }

    /// Appends the batches of a write. Returns false if the append failed and the shard must be reloaded from the log.
    fn write(
        &mut self,
        partition: i32,
        ticket: Ticket,
        batches: Vec<Vec<u8>>,
        origin: AppendOrigin,
        replicas: &mut Replicas,
        now: Now,
    ) -> bool {
        let Some(slot) = self.shards.get_mut(&partition) else { return false };
        let Some(replica) = replicas.get_mut(slot.key) else { return false };
        // DIFFERS: below `min.insync.replicas`, Kafka's coordinator fails every write and rolls its state back. Here a change of
        // a group's members waits in the log for the ISR, and only commits and transactional requests fail at once.
        if replica.is_under_min_isr() && slot.shard.withdraw(ticket, now) {
            self.touched.insert(partition);
            return true;
        }
        let needs_isr = slot.writes.len() >= UNCOMMITTED_WRITES_MAX;
        let append = |_, batch: Vec<u8>| Ok(replica.append_as_leader(&batch, origin, needs_isr, now)?.last_offset + 1);
        match batches.into_iter().try_fold(Offset::ZERO, append) {
            Ok(end) => {
                replicas.touch(slot.key);
                slot.writes.push_back((end, Appended::Ticket(ticket)));
                slot.shard.on_position(end);
                true
            }
            Err(AppendRefused::Code(code)) if is_producer_error(code) => {
                slot.shard.on_refused(ticket, code);
                self.touched.insert(partition);
                true
            }
            Err(error) => {
                let error = match error {
                    AppendRefused::Storage(error) => {
                        let message = error.to_string();
                        replicas.note_failure(error);
                        message
                    }
                    AppendRefused::Code(code) => code.name().to_owned(),
                };
                tracing::warn!(
                    topic = S::TOPIC,
                    partition,
                    error,
                    "cannot append the coordinator's records; reloading it from the log"
                );
                self.drop_shard(partition, ErrorCode::CoordinatorNotAvailable);
                self.changed.insert(partition);
                false
            }
        }
    }

    pub fn check(&self) {
        assert!(
            self.waiting.values().all(|(partition, _)| self.shards.contains_key(partition)),
            "requests wait only for a shard"
        );
        let scheduled = self.shards.iter().filter(|(_, slot)| slot.due_ms < i64::MAX);
        let due: BTreeSet<(i64, i32)> = scheduled.map(|(partition, slot)| (slot.due_ms, *partition)).collect();
        assert_eq!(due, self.due, "the timers are exactly the shards' deadlines");
        self.shards.values().filter(|slot| slot.loading.is_none()).for_each(|slot| slot.shard.check());
    }
}

fn in_transaction(producer: Producer) -> BatchSpec {
    BatchSpec { producer_id: producer.id, producer_epoch: producer.epoch, transactional: true, ..Default::default() }
}

/// Whether an error concerns the producer rather than the partition.
fn is_producer_error(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::InvalidTxnState | ErrorCode::InvalidProducerEpoch)
}

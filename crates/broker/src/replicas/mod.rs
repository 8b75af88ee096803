//! This broker's replicas: their logs and directories, future replicas, the log cleaner, the replica fetchers, and the
//! purgatory of delayed requests.
//!
//! [`Replicas`] receives the cluster state with each call ([`World`]) and returns actions for the node ([`Outcome`]).
//! It produces the content of responses and does not handle connections. A produce request begins in `produce.rs`, and a
//! fetch in `fetch`.
//!
//! Several threads run that traffic at once, through the methods with `&self`. The methods with `&mut self` run in a pause.

mod agenda;
mod background;
mod conditions;
mod delayed;
mod dirs;
mod fetch;
mod following;
mod health;
mod leading;
mod lifecycle;
mod outcome;
mod pacing;
mod periodic;
mod produce;
mod purgatory;
mod repair;
mod service;
mod status;
mod table;
mod throttles;
mod upkeep;

use std::path::PathBuf;

use locks::{Queue, ReadGuard};
use metadata::MetadataImage;
use metadata::config::{NodeConfig, TopicConfig};
use protocol::error::ErrorCode;
use protocol::messages::{AlterPartitionResponse, AssignReplicasToDirsResponse};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{Offset, PartitionKey};
use replication::Partition;
use storage::{FlushWork, StorageError};

use crate::effect::Output;
use crate::gateway::ReplyTo;
use crate::health::PeerHealth;
use crate::planted::PlantedFaults;
use crate::random::random_uuid;
use crate::world::World;
use agenda::Notice;
use dirs::LogDirs;
use fetch::cold_reads::{ColdReads, ReadPart};
use following::fetchers::{FetchInputs, Fetchers};
use leading::handover::Handovers;
use leading::isr::IsrUpdates;
use leading::producer_memory::ProducerMemory;
use lifecycle::assignments::Assignments;
use lifecycle::future_replicas::FutureReplicas;
use lifecycle::new_replicas::NewReplicas;
use lifecycle::unclaimed::{UnclaimedLog, UnclaimedLogs};
use lifecycle::{closing, lifecycle_context, removal};
use pacing::Pacer;
use purgatory::Purgatory;
use repair::{Repair, repair_context};
use service::ServiceState;
use table::{Incarnation, Replica, ReplicaTable};
use throttles::Throttles;
use upkeep::Upkeep;
use upkeep::cleaner::CleanId;
use upkeep::scrub::ScrubStep;

pub(crate) use agenda::{Agenda, reuse};
pub(crate) use dirs::Directories;
pub(crate) use fetch::cold_reads::{ReadOwner, ReadResults, Reader, RemoteRead};
pub(crate) use fetch::fetch_plan::{REMOTE_BYTES_MAX, ReadyFetch};
pub(crate) use fetch::read_queue::{ReadQuery, RemoteQuery};
pub(crate) use fetch::reading::PartitionRead;
pub(crate) use fetch::sessions::{FetchSource, Sessions};
pub(crate) use following::fetchers::FetcherId;
pub(crate) use following::responses::{EPOCHS_TAG, OffsetQuery, leader_start, log_start_tags};
pub(crate) use following::sources::SourceRoute;
pub(crate) use leading::handover::{HoldReason, LEADER_CHECK_MS, Probe};
pub(crate) use leading::producer_memory::is_of_new_producer;
pub(crate) use outcome::{Outcome, PeerRequest, replica_fetch};
pub(crate) use purgatory::{
    AwaitedOffset, DeleteWait, FetchWait, MarkerWait, NO_LOW_WATERMARK, ProduceWait, ResponsePosition,
};
pub(crate) use repair::sources::{
    REPAIR_FETCH_TIMEOUT_MS, REPAIR_REPLICA_ID, RepairFetch, RepairId, Response as RepairResponse,
    parse_response as parse_repair_response,
};

/// The purpose of a job that a worker runs for the replicas.
pub(crate) enum Task {
    Flush(FlushOf),
    ColdReads(ReadPart),
    /// A client waits for a page of a quarantine entry.
    ReadQuarantine(ReplyTo),
    Truncate(PartitionKey),
    /// The moved log in this directory is deleted afterwards, with this delay.
    QuarantineMoved {
        dir: usize,
        delay_ms: i64,
    },
    Clean(CleanId),
    CreateLogs,
    Scrub(ScrubStep),
    Compare(repair::comparison::ComparisonTask),
    /// It overwrites a damaged range.
    Patch,
    Rebuild(PartitionKey),
    /// Another replica waits for these batches.
    ReadForRepair(ReplyTo, PartitionKey),
    Replay(PartitionKey),
    /// The producers are those of the directory with this index.
    Producers(usize),
    /// A client waits for the stray logs of the directories with these ids.
    ListStrays(ReplyTo, Vec<Uuid>),
}

/// The subject of a flush.
pub(crate) enum FlushOf {
    Partition {
        key: PartitionKey,
        incarnation: Incarnation,
        upto: Offset,
    },
    /// A future replica's log. Each copy has a directory with a new name.
    FutureReplica {
        key: PartitionKey,
        dir: PathBuf,
        upto: Offset,
    },
    /// The bytes that a truncation is about to remove from a log.
    Quarantine(PartitionKey, Incarnation),
    /// The checkpoint files of the directory with this index.
    Checkpoints(usize),
    /// Logs that are being closed, or their final checkpoints.
    Closing(usize),
    /// A directory's clean shutdown marker.
    Mark(usize),
}

/// Connects the parts below. Each part receives the others that it needs as arguments.
pub(crate) struct Replicas {
    table: ReplicaTable,
    dirs: LogDirs,

    // Requests.
    purgatory: Purgatory,
    sessions: Sessions,
    reads: ColdReads,
    pub producer_memory: ProducerMemory,

    // Replication.
    fetchers: Fetchers,
    isr: IsrUpdates,
    handovers: Handovers,
    throttles: Throttles,
    pacer: Pacer,
    peers: PeerHealth,

    // The life cycle of logs.
    unclaimed: UnclaimedLogs,
    new: NewReplicas,
    futures: FutureReplicas,
    assignments: Assignments,

    // Background work.
    upkeep: Upkeep,
    repair: Repair,

    /// The pending actions for [`Replicas::take_outcomes`].
    outcomes: Vec<Outcome>,
    notices: Queue<Notice>,
    /// I/O errors that could not be handled where they occurred.
    failures: Vec<StorageError>,
    service: ServiceState,
    rng: fastrand::Rng,
    planted: PlantedFaults,
}

impl Replicas {
    pub fn new(config: &NodeConfig, dirs: Directories, rng: fastrand::Rng, planted: PlantedFaults, now: Now) -> Self {
        let dirs = LogDirs::new(config, dirs);
        let upkeep = Upkeep::new(config, dirs.len(), &planted, now);
        Self {
            table: ReplicaTable::default(),
            dirs,
            purgatory: Purgatory::default(),
            sessions: Sessions::new(config, rng.clone().fork()),
            reads: ColdReads::default(),
            producer_memory: ProducerMemory::default(),
            fetchers: Fetchers::new(config),
            isr: IsrUpdates::new(config, now),
            handovers: Handovers::default(),
            throttles: Throttles::new(config),
            pacer: Pacer::default(),
            peers: PeerHealth::default(),
            unclaimed: UnclaimedLogs::default(),
            new: NewReplicas::default(),
            futures: FutureReplicas::new(config),
            assignments: Assignments::default(),
            upkeep,
            repair: Repair::default(),
            outcomes: Vec::new(),
            notices: Queue::default(),
            failures: Vec::new(),
            service: ServiceState::default(),
            rng,
            planted,
        }
    }

    pub fn dirs(&self) -> &LogDirs {
        &self.dirs
    }

    pub fn queued_write_bytes(&self) -> usize {
        self.dirs.queued_bytes()
    }

    pub fn sealed_index_bytes(&self) -> usize {
        self.reads.index_bytes()
    }

    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub fn contains(&self, key: PartitionKey) -> bool {
        self.table.contains(key)
    }

    pub fn leaders(&self) -> impl Iterator<Item = (PartitionKey, ReadGuard<'_, Partition>)> {
        self.table.leaders()
    }

    pub fn get(&self, key: PartitionKey) -> Option<ReadGuard<'_, Partition>> {
        self.table.partition(key)
    }

    /// This serves queries that may read the log. A caller that changes the partition must call [`Replicas::touch`].
    pub fn get_mut(&mut self, key: PartitionKey) -> Option<&mut Partition> {
        self.table.partition_mut(key)
    }

    /// Returns a partition that this broker leads and serves, and its topic's configuration.
    pub fn led(&mut self, key: PartitionKey) -> Option<(&mut Partition, &TopicConfig)> {
        let replica = self.table.get_mut(key).filter(|r| self.service.is_published() && r.partition.is_leader())?;
        Some(replica.partition_and_config())
    }

    pub fn partition_and_config(&mut self, key: PartitionKey) -> Option<(&mut Partition, &TopicConfig)> {
        self.table.get_mut(key).map(Replica::partition_and_config)
    }

    pub fn has_stray_records_in(&self, dir: &std::path::Path) -> bool {
        let unclaimed =
            self.unclaimed.iter().map(|(_, found)| &found.log).filter(|log| log.size_bytes() > 0).map(|log| log.dir());
        self.new.strays_with_records().map(AsRef::as_ref).chain(unclaimed).any(|log| log.parent() == Some(dir))
    }

    pub fn has_stray(&self, topic: &str) -> bool {
        self.new.strays().any(|stray| stray.topic == topic && stray.kind != storage::StrayKind::Outdated)
    }

    pub fn topic_with_remote_head(&self) -> Option<String> {
        self.table.partitions().find(|p| !p.log().remote_head().is_empty()).map(|p| p.topic.clone())
    }

    /// The replicas that have records in remote storage, although their topics' settings say otherwise.
    pub fn untiered_remote_heads(&self) -> impl Iterator<Item = PartitionKey> {
        let untiered = self.table.partitions().filter(|p| !p.log().config().uses_remote_storage());
        untiered.filter(|p| !p.log().remote_head().is_empty()).map(|p| p.key)
    }

    /// Marks a partition as changed, so that its waiting requests are checked again.
    pub fn touch(&mut self, key: PartitionKey) {
        self.purgatory.touch(key);
    }

    /// Marks all partitions as changed, so that waiting fetches are authorized again.
    pub fn touch_all(&mut self) {
        self.purgatory.touch_all(self.table.keys().copied());
    }

    /// Queues a log's I/O error for the next turn.
    pub fn note_failure(&mut self, error: StorageError) {
        self.failures.push(error);
    }

    pub fn is_published(&self) -> bool {
        self.service.is_published()
    }

    /// This stays true during shutdown, when the node still has valid metadata.
    pub fn was_published(&self) -> bool {
        self.service.was_published()
    }

    /// Starts serving after the first metadata publication. Logs that are still unclaimed are strays.
    pub fn on_published(&mut self, world: &World<'_>) {
        if !self.service.is_published() {
            self.service.begin();
            self.unclaimed.set_strays_aside(&mut self.new, &mut lifecycle_context!(self), world);
            self.upkeep.scrub_mut().start(&mut self.table, world.now);
        }
    }

    /// Discards the recorded log ends, which cannot be trusted after the node has failed.
    pub fn on_node_failed(&mut self) {
        self.service.set_failed();
        self.dirs.forget_notes();
    }

    fn fail(&mut self, message: String) {
        self.service.set_failed();
        self.outcomes.push(Outcome::Fail(message));
    }

    pub fn take_outcomes(&mut self) -> Option<Vec<Outcome>> {
        (!self.outcomes.is_empty()).then(|| std::mem::take(&mut self.outcomes))
    }

    /// Takes the emptied list back, which saves an allocation for each turn.
    pub fn reuse_outcomes(&mut self, empty: Vec<Outcome>) {
        reuse(&mut self.outcomes, empty);
    }

    #[inline]
    pub fn has_notices(&self) -> bool {
        !self.notices.is_empty()
    }

    /// An earlier notice may have removed the replica that a later one is about.
    pub fn handle_notices(&mut self, world: &World<'_>) {
        for notice in self.notices.take() {
            match notice {
                Notice::Outcome(outcome) => self.outcomes.push(outcome),
                Notice::StorageFailed(error) => self.storage_failed(error, world),
                Notice::CheckDamage(key) => self.check_damage(key, world),
                Notice::FlushWanted(key) => self.upkeep.note_growth(key, &mut self.table, world.now),
                Notice::SpaceMeasured(dir) => self.on_space_measured(dir, world),
                Notice::FutureBehind(key) => self.futures.hurry(key, world.now),
                Notice::ReviewIsr(key) => self.isr.review(key),
                Notice::ColdFetch(wait, reads) => self.load_fetch(*wait, reads, world),
                Notice::RefuseFetch(id, code) => {
                    let wait = self.drop_fetch(id);
                    self.outcomes.extend(wait.map(|wait| Outcome::FetchRefused(wait, code)));
                }
                Notice::Truncate(key, truncation) => self.truncate(key, truncation, world),
                Notice::AskOffset { leader, key, asks_latest } => self.fetchers.ask_offset(
                    leader,
                    key,
                    asks_latest,
                    &self.table,
                    &mut self.purgatory,
                    &mut self.outcomes,
                    world,
                ),
                Notice::LogStartMoved(key) => self.on_log_start_moved(key, world.now),
                Notice::Refilled(key) if self.table.end_refilling(key) => self.report_directory(key),
                Notice::RetentionPaused(topic, tags) => self.follow_pause(topic, &tags, world),
                Notice::Refilled(_) | Notice::FetcherHasNews => {}
            }
        }
    }

    /// A job of [`Outcome::Run`] has ended.
    pub fn done(&mut self, task: Task, output: Output, world: &World<'_>) {
        match (task, output) {
            (Task::Flush(of), Output::Flush(result)) => self.flushed(of, result, world),
            (Task::ColdReads(part), Output::ColdReads(reads)) => self.on_cold_reads(part, reads, world),
            (Task::ReadQuarantine(reply), Output::Read(result)) => {
                self.outcomes.push(Outcome::QuarantineRead(reply, result))
            }
            (Task::Truncate(key), Output::Truncate(work)) => self.on_truncated(key, *work, world),
            (Task::QuarantineMoved { dir, delay_ms }, Output::QuarantineMoved(log, result)) => {
                removal::on_tail_quarantined(
                    log,
                    result,
                    dir,
                    delay_ms,
                    &mut self.new,
                    &mut lifecycle_context!(self),
                    world,
                );
                if self.service.is_published() {
                    self.dirs.poll_moved_logs(&mut self.outcomes, world.now);
                }
            }
            (Task::Clean(id), Output::Clean(work, result)) => self.on_cleaner_step(id, work, result, world),
            (Task::CreateLogs, Output::Logs(logs)) => self.logs_made(logs, world),
            (Task::Scrub(step), Output::Scrub(results)) => {
                self.repair.on_scrubbed(step, results, &self.planted, &mut repair_context!(self), world)
            }
            (Task::Compare(task), output) => {
                self.repair.on_comparison_work(task, output, &mut repair_context!(self), world)
            }
            (Task::Patch, Output::Patch(result)) => self.repair.on_patched(*result, &mut repair_context!(self), world),
            (Task::Rebuild(key), Output::Rebuild(work, step)) => self.on_rebuild_step(key, work, step, world),
            (Task::ReadForRepair(reply, key), Output::ReadForRepair(answer)) => self.repair.on_read_for_repair(
                reply,
                key,
                answer.map(|answer| *answer),
                &mut repair_context!(self),
                world,
            ),
            (Task::ListStrays(reply, ids), Output::Strays(result)) => {
                self.new.report_strays(reply, &ids, result, &mut self.outcomes)
            }
            (Task::Replay(key), Output::Replay(replay, step)) => {
                self.repair.on_replay_step(key, replay, step, &mut repair_context!(self), world)
            }
            (Task::Producers(dir), Output::Producers(work, result)) => {
                let failures = self.producer_memory.on_work_done(dir, *work, result, &mut self.table, world.now);
                self.handle_failures(failures, world);
            }
            _ => unreachable!("the driver returns the output of the job that it was given"),
        }
    }

    /// Runs everything that is due, and returns whether there was any work.
    pub fn drive(&mut self, agenda: &mut Agenda, world: &World<'_>) -> bool {
        if !self.service.is_published() {
            return false;
        }
        self.dirs.poll_space(world.config, world.now);
        if !self.failures.is_empty() {
            let failures = std::mem::take(&mut self.failures);
            self.handle_failures(failures, world);
        }
        self.poll_repairs(world);
        self.pacer.poll(&mut agenda.latency, &mut self.purgatory, world, &mut self.outcomes);
        let mut busy = self.settle_in_pause(agenda, world);
        let inputs = FetchInputs { table: &self.table, throttles: &self.throttles, pacer: &self.pacer };
        self.fetchers.poll(inputs, world, &mut self.outcomes);
        self.fetchers.drop_unused();
        self.handovers.poll(&self.peers, world, &mut self.purgatory, &mut self.outcomes);
        busy |= self.isr.poll(&mut self.table, &self.sessions, &self.peers, world, &mut self.outcomes);
        self.upkeep.poll_flushes(&mut self.table, &mut self.outcomes, world.now);
        self.expire_waits(agenda, world);
        self.poll_upkeep(world);
        self.poll_cleaner(world);
        self.poll_moves(world);
        busy | self.assignments.poll(world, &mut self.outcomes) | self.purgatory.has_touched()
    }

    /// Whether [`Replicas::settle`] is enough for now, without [`Replicas::drive`].
    #[inline]
    pub fn is_steady(&self) -> bool {
        self.service.is_published()
            && self.failures.is_empty()
            && !self.isr.has_candidates()
            && !self.dirs.space().has_become_full()
    }

    /// Whether traffic or the passing of time can give [`Replicas::drive`] work without a notice or a timer.
    pub fn needs_polling(&self) -> bool {
        self.throttles.limits_leaders()
            || self.pacer.is_active()
            || self.fetchers.has_moves()
            || self.upkeep.has_waiting_flushes()
    }

    /// The time at which [`Replicas::settle`] has to answer a waiting fetch. [`Replicas::next_deadline`] leaves it out.
    #[inline]
    pub fn fetch_deadline(&self) -> i64 {
        self.purgatory.fetches().next_deadline()
    }

    pub fn next_deadline(&self) -> i64 {
        let mut at = self.dirs.next_retry_ms().min(self.purgatory.next_deadline());
        at = at.min(self.reads.next_deadline());
        if self.service.is_published() {
            at = at.min(self.upkeep.next_deadline()).min(self.dirs.space().next_deadline());
            at = at.min(self.futures.next_deadline()).min(self.assignments.next_deadline());
            at = at.min(self.producer_memory.next_deadline());
            at = at.min(self.handovers.next_deadline()).min(self.isr.next_deadline());
            at = at.min(self.repair.next_deadline());
            at = at.min(self.pacer.next_deadline());
            at = at.min(self.fetchers.next_deadline());
        }
        at.min(self.isr.next_retry_ms(&self.table))
    }

    /// Returns the high watermark of a local replica that is in sync with a leader. Any other replica's can be far too low.
    pub fn end_of(&self, key: PartitionKey) -> Option<Offset> {
        self.table
            .get(key)
            .and_then(|replica| replica.partition.is_in_sync().then(|| replica.partition.high_watermark()))
    }

    pub fn set_peer_health(&mut self, peers: PeerHealth) {
        if peers.evacuated != self.peers.evacuated {
            // An idle partition gets no fetch that would let its follower join.
            let leaders: Vec<PartitionKey> = self.leaders().map(|(key, _)| key).collect();
            self.isr.review_all(leaders);
        }
        self.peers = peers;
        self.handovers.hurry();
    }

    pub fn refresh_throttles(&mut self, now: Now) {
        self.throttles.refresh(now);
    }

    pub fn note_registered(&mut self, incarnation: Uuid, broker_epoch: i64) {
        self.dirs.note_registered(incarnation, broker_epoch);
    }

    pub fn on_probe_result(&mut self, probe: &Probe, answer: Option<(i16, &[u8])>, now: Now) {
        self.handovers.on_probe_result(probe, answer, now, &mut self.purgatory, &mut self.outcomes);
    }

    pub fn on_partitions_altered(
        &mut self,
        asked: &[(PartitionKey, i32)],
        response: &AlterPartitionResponse,
        world: &World<'_>,
    ) {
        self.isr.on_response(asked, Some(response), &mut self.table, &mut self.purgatory, world);
    }

    pub fn on_alter_partition_failed(&mut self, asked: &[(PartitionKey, i32)], world: &World<'_>) {
        self.isr.on_response(asked, None, &mut self.table, &mut self.purgatory, world);
    }

    pub fn on_directories_assigned(
        &mut self,
        asked: &[(PartitionKey, Uuid)],
        response: &AssignReplicasToDirsResponse,
        world: &World<'_>,
    ) {
        self.assignments.on_response(asked, response, world);
    }

    pub fn on_assignment_failed(&mut self, world: &World<'_>) {
        self.assignments.on_failure(world);
    }

    pub fn check(&self) {
        self.purgatory.check();
        self.upkeep.check();
        self.repair.ledger().check();
        // A stopping broker has handed its logs to workers.
        if !self.service.is_published() {
            return;
        }
        self.handovers.check(|key| self.get(key).is_some_and(|partition| partition.is_leader()));
        self.table.check();
        self.fetchers.check(&self.table);
        assert!(
            self.table.values().all(|r| self.dirs.is_online(r.dir())),
            "no replica is served from a failed directory"
        );
        let moving = self.table.iter().filter(|(_, replica)| replica.future.is_some()).map(|(key, _)| key);
        assert!(moving.eq(self.futures.keys()), "exactly the future replicas are scheduled");
    }

    pub fn key_of(&self, topic: &str, partition: i32, image: &MetadataImage) -> Result<PartitionKey, ErrorCode> {
        image.partition_key(topic, partition).ok_or_else(|| self.service.unknown_partition_error())
    }

    pub fn missing(&self, key: PartitionKey, by_id: bool, image: &MetadataImage) -> ErrorCode {
        self.table.missing(key, by_id, image, self.service)
    }

    pub fn begin_drain(&mut self, now: Now) {
        self.handovers.begin_drain(&self.table, now);
    }

    pub fn poll_drain(&mut self) -> bool {
        self.handovers.poll_drain(&self.table)
    }

    pub fn has_unresolved_batches(&self) -> bool {
        self.handovers.has_unresolved_batches(&self.table, &self.purgatory)
    }

    /// Stops serving requests and writing to replicas.
    pub fn end_service(&mut self) {
        self.fail_waits();
        self.fetchers.clear();
        self.service.end();
    }

    /// Hands all logs to workers. Returns the checkpoints to write once the logs are closed.
    pub fn close_logs(&mut self, world: &World<'_>) -> Vec<(usize, FlushWork)> {
        let dirs: Vec<usize> = self.dirs.online(world.config).collect();
        for dir in &dirs {
            if self.upkeep.scrub_mut().note_position(*dir, &self.table) {
                self.repair.save_scrub(*dir, &self.table, &self.dirs, self.upkeep.scrub_mut());
            }
        }
        let checkpoints = dirs
            .iter()
            .map(|dir| {
                (*dir, self.upkeep.last_checkpoints(*dir, &self.table, &self.dirs, &self.unclaimed, self.service))
            })
            .collect();
        closing::close_all(&mut self.table, &self.dirs, &mut self.unclaimed, &mut self.outcomes);
        checkpoints
    }

    pub fn write_last_checkpoints(&mut self, checkpoints: Vec<(usize, FlushWork)>) {
        closing::write_last_checkpoints(checkpoints, &self.dirs, &mut self.outcomes)
    }

    pub fn write_marks(&mut self, world: &World<'_>) {
        closing::write_marks(&self.dirs, &mut self.outcomes, world)
    }

    pub fn note_start(&mut self, incarnation: Uuid) {
        self.unclaimed.note_start(incarnation, &mut self.dirs)
    }
}

#[cfg(test)]
pub(crate) mod tests;

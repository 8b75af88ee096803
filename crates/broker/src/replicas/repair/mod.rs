//! Repairs damaged replicas from the other ones, and keeps the records that a log has to drop (docs/repair.md).

pub(super) mod comparison;
pub(super) mod quarantine;
pub(super) mod ranges;
pub(super) mod rebuilds;
pub(super) mod replays;
pub(super) mod replica_report;
pub(super) mod sources;

use std::io;

use metadata::controller::{DamagedPeers, Impairment, ReplicaReport};
use protocol::PartitionKey;
use protocol::time::Now;
use storage::StorageError;
use storage::rebuild::{ProducerReplay, Rebuild, RebuildStep, ReplayStep};
use storage::scrub::{CheckResult, PatchResult};

use super::upkeep::scrub::{Scrub, ScrubStep};
use super::{LogDirs, Outcome, Purgatory, ReplicaTable, ServiceState, Upkeep, World};
use crate::effect::Output;
use crate::planted::PlantedFaults;
use crate::status::ScrubStatus;
use comparison::{ComparisonTask, Comparisons};
use quarantine::Ledger;
use ranges::RangeRepairs;
use rebuilds::{DueRebuild, Rebuilds};
use replays::Replays;
use replica_report::DamageList;
use sources::{RepairId, Response};

/// The parts of the replicas that the steps of a repair use.
pub(super) struct RepairContext<'a> {
    pub table: &'a mut ReplicaTable,
    pub dirs: &'a LogDirs,
    pub purgatory: &'a mut Purgatory,
    pub upkeep: &'a mut Upkeep,
    pub service: ServiceState,
    /// The next turn handles these errors.
    pub failures: &'a mut Vec<StorageError>,
    pub outcomes: &'a mut Vec<Outcome>,
}

/// Borrows a [`RepairContext`] from the replicas. Unlike a method, the macro leaves their other fields available.
macro_rules! repair_context {
    ($replicas:ident) => {
        $crate::replicas::repair::RepairContext {
            table: &mut $replicas.table,
            dirs: &$replicas.dirs,
            purgatory: &mut $replicas.purgatory,
            upkeep: &mut $replicas.upkeep,
            service: $replicas.service,
            failures: &mut $replicas.failures,
            outcomes: &mut $replicas.outcomes,
        }
    };
}
pub(super) use repair_context;

/// Owns the state of all repairs, and passes each part the others that it needs.
#[derive(Default)]
pub(super) struct Repair {
    damage_list: DamageList,
    ranges: RangeRepairs,
    rebuilds: Rebuilds,
    replays: Replays,
    comparisons: Comparisons,
    ledger: Ledger,
}

impl Repair {
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub fn ledger_mut(&mut self) -> &mut Ledger {
        &mut self.ledger
    }

    /// Comparisons run on the scrub's schedule, so this leaves them out.
    #[inline]
    pub fn next_deadline(&self) -> i64 {
        self.ranges.next_deadline().min(self.rebuilds.next_deadline()).min(self.replays.next_deadline())
    }

    pub fn is_rebuild_due(&self, now: Now) -> bool {
        now.mono_ms >= self.rebuilds.next_deadline()
    }

    /// A broker has come or gone, so a repair that waits for one may succeed now.
    pub fn hurry(&mut self) {
        self.rebuilds.hurry();
        self.ranges.hurry();
    }

    pub fn is_patching(&self, key: PartitionKey) -> bool {
        self.ranges.is_patching(key)
    }

    pub fn are_reports_ignored(&self) -> bool {
        self.damage_list.are_reports_ignored()
    }

    pub fn poll_ranges(&mut self, cx: &mut RepairContext<'_>, world: &World<'_>) {
        if world.now.mono_ms >= self.ranges.next_deadline() {
            self.ranges.begin_round(&mut self.damage_list, cx, world);
            self.schedule_requested_rebuild(cx, world);
        }
    }

    pub fn on_repair_fetched(
        &mut self,
        id: RepairId,
        answer: Result<Response, String>,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        match id {
            RepairId::Range => {
                self.ranges.on_range_fetched(answer, &mut self.damage_list, cx, world);
                self.schedule_requested_rebuild(cx, world);
            }
            RepairId::Rebuild(key) => self.rebuilds.on_rebuild_fetched(key, answer, cx, world),
        }
    }

    pub fn on_patched(&mut self, result: PatchResult, cx: &mut RepairContext<'_>, world: &World<'_>) {
        self.ranges.on_patched(result, &mut self.damage_list, &mut self.replays, &mut self.ledger, cx, world);
        self.schedule_requested_rebuild(cx, world);
    }

    fn schedule_requested_rebuild(&mut self, cx: &mut RepairContext<'_>, world: &World<'_>) {
        if let Some(key) = self.ranges.take_rebuild_request() {
            self.rebuilds.check_damage(key, &mut self.damage_list, &mut self.replays, cx, world);
        }
    }

    pub fn scrub_status(&self, table: &ReplicaTable, scrub: &Scrub) -> ScrubStatus {
        ScrubStatus {
            damaged_ranges: self.ranges.damaged_segments(table).count(),
            comparisons: self.comparisons.completed(),
            divergent_partitions: self.comparisons.divergent_partitions(),
            ..scrub.status()
        }
    }

    #[cold]
    pub fn drive_scrub(&mut self, cx: &mut RepairContext<'_>, world: &World<'_>) {
        let comparisons_due_ms = self.comparisons.poll(cx, world);
        cx.upkeep.scrub_mut().begin_poll(comparisons_due_ms, cx.table);
        for dir in 0..cx.dirs.len() {
            if !cx.dirs.is_online(dir) {
                continue;
            }
            while let Some(key) = cx.upkeep.scrub_mut().poll_suspects(dir, cx.table, world.now, cx.outcomes) {
                cx.purgatory.touch(key);
                self.rebuilds.check_damage(key, &mut self.damage_list, &mut self.replays, cx, world);
            }
            if cx.upkeep.scrub_mut().poll_pass(dir, cx.table, world, cx.outcomes) {
                self.ranges.save_scrub(dir, cx.table, cx.dirs, cx.upkeep.scrub_mut(), &self.damage_list);
            }
        }
    }

    pub fn on_scrubbed(
        &mut self,
        step: ScrubStep,
        results: Vec<CheckResult>,
        planted: &PlantedFaults,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let (dir, keys) = cx.upkeep.scrub_mut().end_step(step, world.now);
        for (key, result) in keys.into_iter().zip(results) {
            let Some(replica) = cx.table.get_mut(key).filter(|_| cx.service.is_published()) else { continue };
            cx.upkeep.scrub_mut().counters().bytes += result.bytes();
            let segment = result.segment();
            match replica.partition.log_mut().on_checked(result) {
                Ok(ranges) if ranges.is_empty() => self.damage_list.update(key, cx.table, cx.outcomes),
                Ok(ranges) => self.ranges.on_ranges_found(key, &ranges, &mut self.damage_list, planted, cx, world),
                Err(error) => {
                    cx.upkeep.scrub_mut().on_read_error(key, segment, error, cx.table, cx.failures, cx.outcomes);
                    self.damage_list.update(key, cx.table, cx.outcomes);
                    self.ranges.save_scrub(dir, cx.table, cx.dirs, cx.upkeep.scrub_mut(), &self.damage_list);
                }
            }
        }
    }

    /// Returns whether the step has changed the log's records.
    pub fn on_rebuild_step(
        &mut self,
        key: PartitionKey,
        mut work: Box<Rebuild>,
        step: io::Result<RebuildStep>,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) -> bool {
        self.ledger.on_quarantined(work.take_quarantined(), cx.dirs, cx.outcomes, world);
        self.rebuilds.on_step(key, work, step, &mut self.damage_list, &mut self.replays, cx, world)
    }

    pub fn damage_reports(&self, table: &ReplicaTable) -> impl Iterator<Item = (PartitionKey, Impairment)> {
        self.damage_list.damage_reports(table)
    }

    pub fn damaged_peers(&self) -> &DamagedPeers {
        self.damage_list.damaged_peers()
    }

    pub fn awaits_repair(&self, key: PartitionKey, table: &ReplicaTable) -> bool {
        self.ranges.awaits_repair(key, table)
    }

    pub fn update_damage_report(&mut self, key: PartitionKey, table: &ReplicaTable, outcomes: &mut Vec<Outcome>) {
        self.damage_list.update(key, table, outcomes)
    }

    pub fn save_scrub(&self, dir: usize, table: &ReplicaTable, dirs: &LogDirs, scrub: &mut Scrub) {
        self.ranges.save_scrub(dir, table, dirs, scrub, &self.damage_list)
    }

    pub fn reclaim_quarantine_space(
        &mut self,
        dir: usize,
        wanted: u64,
        table: &ReplicaTable,
        dirs: &LogDirs,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        self.ledger.reclaim_space(dir, wanted, table, dirs, &self.rebuilds, outcomes, world)
    }

    pub fn on_comparison_work(
        &mut self,
        task: ComparisonTask,
        output: Output,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        self.comparisons.on_work_done(task, output, cx, world)
    }

    pub fn on_replay_step(
        &mut self,
        key: PartitionKey,
        replay: Box<ProducerReplay>,
        step: io::Result<ReplayStep>,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        self.replays.on_replay_step(key, replay, step, &mut self.damage_list, &mut self.rebuilds, cx, world)
    }

    pub fn prepare_due_rebuild(&mut self, cx: &mut RepairContext<'_>, world: &World<'_>) -> Option<DueRebuild> {
        self.rebuilds.prepare_due(
            &mut self.damage_list,
            &mut self.replays,
            &mut self.comparisons,
            &self.ledger,
            cx,
            world,
        )
    }

    pub fn begin_rebuild_attempt(
        &mut self,
        key: PartitionKey,
        table: &ReplicaTable,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        self.rebuilds.begin_attempt(key, table, outcomes, world)
    }

    pub fn poll_replays(&mut self, cx: &mut RepairContext<'_>, world: &World<'_>) {
        self.replays.poll(cx, world)
    }

    pub fn on_records_restored(
        &mut self,
        key: PartitionKey,
        is_rebuilt: bool,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        self.replays.on_records_restored(key, is_rebuilt, outcomes, world)
    }

    pub fn on_peer_digest(
        &mut self,
        answer: Option<(i16, &[u8])>,
        scrub: &mut Scrub,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        self.comparisons.on_peer_digest(answer, scrub, outcomes, world)
    }

    pub fn may_regain_records(&self, key: PartitionKey, table: &ReplicaTable) -> bool {
        self.ranges.may_regain_records(key, table)
    }

    pub fn check_damage(&mut self, key: PartitionKey, cx: &mut RepairContext<'_>, world: &World<'_>) {
        self.rebuilds.check_damage(key, &mut self.damage_list, &mut self.replays, cx, world)
    }

    pub fn set_damaged_peers(&mut self, peers: Option<DamagedPeers>) {
        self.damage_list.set_damaged_peers(peers)
    }

    pub fn replica_report(&self, table: &ReplicaTable) -> ReplicaReport {
        self.damage_list.replica_report(table)
    }
}

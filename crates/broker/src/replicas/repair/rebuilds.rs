//! Rebuilds the logs that are damaged or incomplete (rule 22, docs/repair.md).
//!
//! DIFFERS: Kafka serves a damaged replica as it is, and its readers skip the missing records. In Zwirn readers wait at the
//! hole while the replica builds new segments beside the old ones, from whichever replicas have the records.
//!
//! This file runs the steps and schedules the retries. `storage::rebuild` decides whom to ask, and which batches the new segments get.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use chronicle::EventKind;
use protocol::records::ControlRecordType;
use protocol::time::Now;
use protocol::{Offset, PartitionKey};
use replication::Access;
use storage::Log;
use storage::rebuild::{
    AnswerVerdict, Cancellations, NextStep, Rebuild, RebuildInput, RebuildScope, RebuildStep, STEP_BYTES, SourceReport,
    SourceSelection,
};

use super::RepairContext;
use super::comparison::Comparisons;
use super::quarantine::Ledger;
use super::replays::Replays;
use super::replica_report::DamageList;
use super::sources::{self, CLEANER_HOLD_MS, NOT_SERVED, RepairFetch, RepairId, Response, is_in_sync, sources_of};
use crate::effect::Job;
use crate::replicas::upkeep::scrub::Scrub;
use crate::replicas::{Outcome, ReplicaTable, ServiceState, Task, World};

/// Each running rebuild holds a few megabytes, and one of a disk's four threads that also create logs.
const RUNNING_MAX: usize = 3;
/// A rebuild that waits for a roll or a truncation tries again after this time.
const BUSY_MS: i64 = 50;
/// The pause after a failure doubles between these bounds.
const BACKOFF_MIN_MS: i64 = 500;
const BACKOFF_MAX_MS: i64 = 30_000;
/// A rebuild that keeps failing reports at most this many different reasons.
const REPORTS_MAX: usize = 8;
/// After this many failures in a row the operator is told.
pub(in crate::replicas) const QUIET_ROUNDS: u32 = 4;
/// A long attempt that fails is followed by a pause of this many times its duration.
const PAUSE_FACTOR: i64 = 4;
/// See [`Log::covers_compaction_of`].
const IS_AHEAD: &str = "has records that this replica has yet to fetch, or that it must truncate";

pub(in crate::replicas) fn backoff_ms(failures: u32) -> i64 {
    (BACKOFF_MIN_MS << failures.min(16)).min(BACKOFF_MAX_MS)
}

/// Invariant: a running repair waits for exactly one response or job, and is removed only when that has come.
#[derive(Default)]
pub(in crate::replicas) struct Rebuilds {
    all: BTreeMap<PartitionKey, RebuildState>,
    /// The earliest start of a repair that is not running.
    due_ms: Option<i64>,
}

#[derive(Default)]
struct RebuildState {
    /// This is `None` while it runs.
    due_ms: Option<i64>,
    /// A broker has come or gone during the running attempt.
    is_hurried: bool,
    /// The failures since the rebuild has last got further than before, and how far that was.
    failures: u32,
    furthest: Offset,
    /// The reasons of those failures that the operator has been told.
    reported: Vec<String>,
    scope: RebuildScope,
    /// A worker has it during a step.
    work: Option<Box<Rebuild>>,
    begun_ms: i64,
    /// The time at which a source last answered.
    answered_ms: i64,
    sources: SourceSelection,
    /// Another replica has deleted the records below this offset, for a reason that holds here too.
    deleted_end: Offset,
    /// The offsets of the segments that were swapped in so far, and whether any records were lost or are in doubt.
    rebuilt: Option<Range<Offset>>,
    is_imperfect: bool,
}

/// A rebuild that is ready for [`Rebuilds::begin_attempt`].
pub(in crate::replicas) struct DueRebuild {
    pub key: PartitionKey,
    /// A new pass resets the cleaner's offset, so the caller has to write the checkpoints before the attempt begins.
    pub is_new_pass: bool,
}

impl Rebuilds {
    pub fn next_deadline(&self) -> i64 {
        self.due_ms.unwrap_or(i64::MAX)
    }

    /// A broker has come or gone, so a repair that waits for one may succeed now.
    pub fn hurry(&mut self) {
        for repair in self.all.values_mut() {
            (repair.is_hurried, repair.due_ms) = (repair.due_ms.is_none(), repair.due_ms.map(|_| 0));
        }
        self.reschedule();
    }

    pub fn keys(&self) -> impl Iterator<Item = PartitionKey> {
        self.all.keys().copied()
    }

    fn running(&self) -> usize {
        self.all.values().filter(|repair| repair.due_ms.is_none()).count()
    }

    fn reschedule(&mut self) {
        self.due_ms =
            self.all.values().filter_map(|repair| repair.due_ms).min().filter(|_| self.running() < RUNNING_MAX);
    }

    fn get(&mut self, key: PartitionKey) -> &mut RebuildState {
        self.all.get_mut(&key).expect("a running repair stays")
    }

    /// The repair starts again from its beginning at this time.
    fn restart(&mut self, key: PartitionKey, due_ms: i64) {
        let repair = self.get(key);
        repair.work.take().into_iter().for_each(|work| work.discard());
        repair.due_ms = Some(due_ms);
        self.reschedule();
    }

    /// Schedules the repair of a replica, if its log knows of damage.
    pub fn check_damage(
        &mut self,
        key: PartitionKey,
        damage_list: &mut DamageList,
        replays: &mut Replays,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let Some(replica) = cx.table.get_mut(key) else { return };
        let log = replica.partition.log_mut();
        if log.has_suspects() {
            cx.upkeep.scrub_mut().add_suspect(key);
        }
        log.trim_damage();
        if log.has_stale_producers() {
            replays.add(key, world.now);
        }
        damage_list.update(key, cx.table, cx.outcomes);
        let Some(replica) = cx.table.partition(key).filter(|_| !self.all.contains_key(&key)) else { return };
        let Some(damage) = replica.log().damage() else { return };
        let (problem, topic, partition) = (damage.problem.clone(), replica.topic.clone(), key.partition);
        tracing::error!(
            topic,
            partition,
            problem,
            "the replica is damaged; it serves what is intact and rebuilds the rest from the other replicas"
        );
        cx.outcomes.push(Outcome::Event(EventKind::ReplicaDamaged { topic, partition, problem }));
        self.all.insert(key, RebuildState { due_ms: Some(world.now.mono_ms), ..RebuildState::default() });
        self.reschedule();
    }

    /// Prepares the rebuild that is due first. Returns `None` if it has ended or has to wait.
    pub fn prepare_due(
        &mut self,
        damage_list: &mut DamageList,
        replays: &mut Replays,
        comparisons: &mut Comparisons,
        ledger: &Ledger,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) -> Option<DueRebuild> {
        let waiting = self.all.iter().filter_map(|(key, repair)| Some((repair.due_ms?, *key)));
        let (_, key) = waiting.min().expect("one is due");
        // A rebuild would confirm a raised log end, with which the replica would then win the election.
        let awaits_election = cx
            .table
            .partition(key)
            .is_some_and(|p| p.leader().is_none() && p.log().plausible_end() < p.log().end_offset());
        // A crash during the rebuild would bring back the start that the log had before it was lowered.
        let awaits_start = cx.table.partition_mut(key).is_some_and(|p| p.log_mut().poll_lowered_start());
        if awaits_election || awaits_start || cx.table.is_lent(key) {
            self.restart(key, world.now.mono_ms + BUSY_MS);
            return None;
        }
        let quarantine = ledger.salvageable_entries(key, cx.table, cx.dirs);
        let log = cx.table.get_mut(key).map(|replica| replica.partition.log_mut());
        let Some(log) = log.filter(|log| log.damage().is_some()) else {
            self.end_repair(key, damage_list, replays, comparisons, cx, world);
            return None;
        };
        let repair = self.get(key);
        // The sources' cleaners may have run since their last answer.
        let is_outdated = |work: &mut Box<Rebuild>| {
            !log.is_rebuilt_by(work)
                || (work.is_compacted() && world.now.mono_ms - repair.answered_ms > CLEANER_HOLD_MS / 2)
        };
        repair.work.take_if(is_outdated).into_iter().for_each(|work| work.discard());
        let is_new_pass = repair.work.is_none();
        if is_new_pass {
            let begun = log.begin_rebuild(&mut repair.scope, &quarantine, world.now);
            repair.begun_ms = world.now.mono_ms;
            repair.sources.on_new_pass();
            cx.upkeep.note_growth(key, cx.table, world.now);
            match begun {
                Ok(Some(mut work)) => {
                    cx.table
                        .get_mut(key)
                        .iter()
                        .flat_map(|replica| &replica.future)
                        .for_each(|future| work.add_copy(&future.log));
                    self.get(key).work = Some(work);
                }
                Ok(None) => {
                    self.restart(key, world.now.mono_ms + BUSY_MS);
                    return None;
                }
                Err(error) => {
                    cx.failures.push(error);
                    self.restart(key, world.now.mono_ms + BACKOFF_MIN_MS);
                    return None;
                }
            }
        }
        Some(DueRebuild { key, is_new_pass })
    }

    /// Returns the log that a rebuild still describes. If there is none, the repair starts again.
    fn rebuilt_log<'a>(
        &mut self,
        key: PartitionKey,
        table: &'a mut ReplicaTable,
        service: ServiceState,
        now: Now,
    ) -> Option<&'a mut Log> {
        let log = table.get_mut(key).filter(|_| service.is_published()).map(|replica| replica.partition.log_mut());
        let work = self.get(key).work.as_ref();
        let log = log.filter(|log| log.damage().is_some() && work.is_some_and(|work| log.is_rebuilt_by(work)));
        if log.is_none() {
            self.restart(key, now.mono_ms + BUSY_MS);
        }
        log
    }

    /// Asks the next source, or has a worker run a step that needs none.
    fn advance_rebuild(
        &mut self,
        key: PartitionKey,
        table: &ReplicaTable,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let lags = table.partition(key).is_some_and(|p| p.leader_high_watermark() > p.log().end_offset());
        let repair = self.get(key);
        let work = repair.work.as_ref().expect("a running repair has its work between two steps");
        if let Some(offset) = work.wanted_offset().filter(|at| *at > repair.furthest && repair.failures < QUIET_ROUNDS)
        {
            (repair.furthest, repair.failures) = (offset, 0);
        }
        match repair.sources.next_step(work) {
            // The request would stop the source's cleaner, and its answer would be refused.
            NextStep::Ask { source, .. } if lags && work.is_compacted() && !repair.sources.has_supplied(source) => {
                self.on_source_unavailable(key, IS_AHEAD.to_owned(), table, outcomes, world)
            }
            NextStep::Ask { source, offset } => {
                let fetch = RepairFetch { key, source, fetch_offset: offset, max_bytes: STEP_BYTES };
                if !sources::fetch_for_repair(RepairId::Rebuild(key), fetch, outcomes, world) {
                    self.on_source_unavailable(key, "is down".to_owned(), table, outcomes, world);
                }
            }
            NextStep::Run(input) => self.run_step_of(key, input, outcomes),
            NextStep::Blocked(offset) => self.on_rebuild_blocked(key, offset..offset + 1, table, outcomes, world),
        }
    }

    fn on_source_unavailable(
        &mut self,
        key: PartitionKey,
        why: String,
        table: &ReplicaTable,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        self.get(key).sources.on_unavailable(why);
        self.advance_rebuild(key, table, outcomes, world);
    }

    fn run_step_of(&mut self, key: PartitionKey, input: RebuildInput, outcomes: &mut Vec<Outcome>) {
        let mut work = self.get(key).work.take().expect("a running repair has its work between two steps");
        work.set_input(input);
        outcomes.push(Outcome::Run(Task::Rebuild(key), Job::Rebuild(work)));
    }

    pub fn on_rebuild_fetched(
        &mut self,
        key: PartitionKey,
        response: Result<Response, String>,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        if self.rebuilt_log(key, cx.table, cx.service, world.now).is_none() {
            return;
        }
        let repair = self.get(key);
        let (source, wanted) = (repair.sources.current(), repair.work.as_ref().and_then(|work| work.wanted_offset()));
        let follower = cx.table.partition(key).and_then(|partition| partition.follower_offsets(source.broker()?));
        let response = match response {
            Ok(response) if response.report.is_some() || !response.batches.is_empty() => Ok(response),
            Err(why) if why != NOT_SERVED => Err(why),
            _ => (wanted.zip(follower.clone()))
                .and_then(|(offset, log)| Response::of_follower_without(offset, log))
                .ok_or_else(|| NOT_SERVED.to_owned()),
        };
        let Response { batches, report, high_watermark, log_start } = match response {
            Ok(response) => response,
            Err(why) => return self.on_source_unavailable(key, why, cx.table, cx.outcomes, world),
        };
        let committed_end = cx.table.partition(key).map_or(Offset::ZERO, |p| p.high_watermark()).min(high_watermark);
        let requested = report.and_then(|report| report.user_deleted_end);
        let log = cx.table.partition_mut(key).map(|p| p.log_mut());
        let deleted_end = log.map_or(Offset::ZERO, |log| log.explained_start(log_start, requested, world.now));
        let report = report.unwrap_or(SourceReport {
            log_end: high_watermark,
            confirmed_end: high_watermark,
            ..SourceReport::default()
        });
        let is_covered = cx.table.partition(key).is_some_and(|p| p.log().covers_compaction_of(&report));
        let repair = self.get(key);
        (repair.answered_ms, repair.deleted_end) = (world.now.mono_ms, repair.deleted_end.max(deleted_end));
        let work = repair.work.as_mut().expect("it describes the log");
        if work.is_compacted() && !is_covered && !repair.sources.has_supplied(source) {
            return self.on_source_unavailable(key, IS_AHEAD.to_owned(), cx.table, cx.outcomes, world);
        }
        match repair.sources.on_answer(
            work,
            source.broker().and_then(|id| world.image.brokers.get(&id)).map_or(-1, |broker| broker.epoch),
            &report,
        ) {
            AnswerVerdict::Use => {}
            AnswerVerdict::Skip => return self.advance_rebuild(key, cx.table, cx.outcomes, world),
            verdict @ (AnswerVerdict::Restart | AnswerVerdict::Fail) => {
                let offsets = work.offsets();
                repair.scope.cancellations = Cancellations::default();
                self.restart(key, world.now.mono_ms + BUSY_MS);
                if verdict == AnswerVerdict::Fail {
                    self.on_rebuild_failed(
                        key,
                        offsets,
                        "the other replicas fail in turn".to_owned(),
                        cx.table,
                        cx.outcomes,
                        world.now,
                    );
                }
                return;
            }
        }
        // A replica outside the ISR may have missed an unclean election.
        let trusted_end = if is_in_sync(key, source, world) { committed_end } else { Offset::NONE };
        let matched_end = follower.map_or(Offset::NONE, |log| log.end);
        self.run_step_of(key, RebuildInput::Source { batches, report, trusted_end, matched_end }, cx.outcomes);
    }

    /// Returns whether the step has changed the log's records.
    pub fn on_step(
        &mut self,
        key: PartitionKey,
        work: Box<Rebuild>,
        step: io::Result<RebuildStep>,
        damage_list: &mut DamageList,
        replays: &mut Replays,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) -> bool {
        let (offsets, now_ms) = (work.offsets(), world.now.mono_ms);
        self.get(key).work = Some(work);
        let Some(log) = self.rebuilt_log(key, cx.table, cx.service, world.now) else { return false };
        match step {
            Ok(RebuildStep::Advanced) => self.advance_rebuild(key, cx.table, cx.outcomes, world),
            Ok(RebuildStep::SourceLacks(until)) => {
                self.get(key).sources.on_lacks(until);
                self.advance_rebuild(key, cx.table, cx.outcomes, world);
            }
            Ok(RebuildStep::SourceDiverges) => self.on_source_unavailable(
                key,
                "has batches of other leader epochs there".to_owned(),
                cx.table,
                cx.outcomes,
                world,
            ),
            Ok(RebuildStep::SourceIsCompacted) => {
                self.get(key).scope.is_compacted = true;
                self.restart(key, now_ms);
            }
            Ok(RebuildStep::CancelsRecords(cancellations)) => {
                self.get(key).scope.cancellations = cancellations;
                self.restart(key, now_ms);
            }
            Ok(RebuildStep::MoreDamage(offsets)) => {
                log.widen_damage(offsets);
                self.restart(key, now_ms + BUSY_MS);
            }
            Ok(RebuildStep::Blocked(offsets)) => self.on_rebuild_blocked(key, offsets, cx.table, cx.outcomes, world),
            Ok(RebuildStep::Complete) if let Some(lost) = self.loss_of_mirror(key, cx.table) => {
                self.restart(key, now_ms);
                let why = "only the mirror's source may have them; see zwirn mirror describe".to_owned();
                self.on_rebuild_failed(key, lost, why, cx.table, cx.outcomes, world.now);
            }
            Ok(RebuildStep::Complete) => return self.swap_in_rebuild(key, damage_list, replays, cx, world),
            Err(error) => {
                self.on_repair_error(key, &error, damage_list, replays, cx, world);
                self.restart(key, now_ms);
                self.on_rebuild_failed(key, offsets, error.to_string(), cx.table, cx.outcomes, world.now);
            }
        }
        false
    }

    /// Returns the first offsets that a mirror's copy is about to give up. It stays damaged instead, or a switchover would lose them.
    fn loss_of_mirror(&mut self, key: PartitionKey, table: &ReplicaTable) -> Option<Range<Offset>> {
        let start =
            table.partition(key).filter(|partition| partition.access() == Access::Mirror)?.log().log_start_offset();
        let repair = self.get(key);
        let work = repair.work.as_ref().filter(|work| work.is_giving_up())?;
        work.lost_offsets().iter().find(|lost| lost.end > repair.deleted_end.max(start)).cloned()
    }

    /// A segment that has vanished is a further hole. No other error of a repair takes anything offline, because it may
    /// concern only new files, or a sector that no reader needs.
    pub fn on_repair_error(
        &mut self,
        key: PartitionKey,
        error: &io::Error,
        damage_list: &mut DamageList,
        replays: &mut Replays,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let partition =
            cx.table.get_mut(key).filter(|_| cx.service.is_published() && error.kind() == io::ErrorKind::NotFound);
        if partition.is_some_and(|replica| replica.partition.log_mut().forget_missing_segments()) {
            self.check_damage(key, damage_list, replays, cx, world);
        }
    }

    fn on_rebuild_blocked(
        &mut self,
        key: PartitionKey,
        offsets: Range<Offset>,
        table: &ReplicaTable,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let repair = self.get(key);
        let reasons = repair.sources.reasons();
        let offsets = repair.work.as_ref().map_or(offsets.clone(), |work| work.hole_at(offsets.start));
        self.on_rebuild_failed(key, offsets, reasons, table, outcomes, world.now);
    }

    /// The first retries continue where the rebuild has stopped. Later ones begin with another damaged place, if there is one.
    fn on_rebuild_failed(
        &mut self,
        key: PartitionKey,
        offsets: Range<Offset>,
        reasons: String,
        table: &ReplicaTable,
        outcomes: &mut Vec<Outcome>,
        now: Now,
    ) {
        let repair = self.get(key);
        let mut pause_ms = backoff_ms(repair.failures);
        repair.failures = repair.failures.saturating_add(1);
        let failures = repair.failures;
        repair.sources.on_attempt_failed();
        if failures >= QUIET_ROUNDS {
            pause_ms = pause_ms.max((now.mono_ms - repair.begun_ms - BACKOFF_MAX_MS) * PAUSE_FACTOR);
            repair.scope.turn += 1;
            repair.work.take().into_iter().for_each(|work| work.discard());
        }
        repair.due_ms =
            Some(now.mono_ms + if std::mem::take(&mut repair.is_hurried) { BACKOFF_MIN_MS } else { pause_ms });
        repair.reported.retain(|_| failures > QUIET_ROUNDS);
        let is_news =
            failures >= QUIET_ROUNDS && repair.reported.len() < REPORTS_MAX && !repair.reported.contains(&reasons);
        repair.reported.extend(is_news.then(|| reasons.clone()));
        self.reschedule();
        let Some(topic) = table.partition(key).filter(|_| is_news).map(|p| p.topic.clone()) else { return };
        let (partition, first_offset, last_offset) = (key.partition, offsets.start.0, offsets.end.0 - 1);
        tracing::error!(
            topic,
            partition,
            first_offset,
            last_offset,
            reasons,
            "the replica cannot be rebuilt yet; it keeps what it has and keeps trying. See docs/repair.md"
        );
        let event = EventKind::RangeUnrepaired { topic, partition, first_offset, last_offset, reasons };
        outcomes.push(Outcome::Event(event));
    }

    /// Returns whether the log's records have changed.
    fn swap_in_rebuild(
        &mut self,
        key: PartitionKey,
        damage_list: &mut DamageList,
        replays: &mut Replays,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) -> bool {
        let (repair, replica) = (self.get(key), cx.table.get_mut(key).expect("the caller has checked it"));
        let work = repair.work.take().expect("the caller has put it back");
        let (offsets, topic) = (work.offsets(), replica.partition.topic.clone());
        let unconfirmed = replica.partition.log().unconfirmed_offsets();
        let is_changed = match replica.partition.swap_in_rebuild(&work, repair.deleted_end, world.now) {
            Ok(is_changed) => is_changed,
            Err(error) => {
                cx.failures.push(error);
                self.restart(key, world.now.mono_ms + BACKOFF_MIN_MS);
                return false;
            }
        };
        replica.on_rewritten(is_changed);
        // After any other pass with lost offsets, the log still has their holes.
        let is_pending = !work.is_giving_up() && replica.partition.log().damage().is_some_and(|d| d.overlaps(&offsets));
        if !is_pending {
            log_swap(&topic, key, &offsets, is_changed);
        }
        let log_start = replica.partition.log().local_start();
        if unconfirmed.is_some_and(|offsets| log_start > offsets.start.max(repair.deleted_end)) {
            tracing::warn!(
                topic,
                partition = key.partition,
                log_start = log_start.0,
                "no replica has the offsets below the log start, or knows whether they were deleted or lost"
            );
            repair.is_imperfect = true;
        }
        let before = repair.rebuilt.take().unwrap_or(offsets.clone());
        repair.rebuilt = Some(before.start.min(offsets.start)..before.end.max(offsets.end));
        (repair.failures, repair.scope.cancellations, repair.scope.log_end) = (0, Cancellations::default(), None);
        repair.sources.on_swapped_in();
        if work.is_giving_up() {
            self.report_losses(key, &topic, &work, cx.upkeep.scrub_mut(), cx.outcomes);
        }
        self.report_doubts(key, &topic, &work, cx.upkeep.scrub_mut(), cx.outcomes);
        self.restart(key, world.now.mono_ms);
        cx.purgatory.touch(key);
        damage_list.update(key, cx.table, cx.outcomes);
        replays.add(key, world.now);
        is_changed
    }

    fn report_losses(
        &mut self,
        key: PartitionKey,
        topic: &str,
        work: &Rebuild,
        scrub: &mut Scrub,
        outcomes: &mut Vec<Outcome>,
    ) {
        let (repair, partition) = (self.get(key), key.partition);
        for lost in work.lost_offsets().iter().filter(|lost| lost.end > repair.deleted_end) {
            let (first_offset, last_offset) = (lost.start.max(repair.deleted_end).0, lost.end.0 - 1);
            tracing::error!(
                topic,
                partition,
                first_offset,
                last_offset,
                "no replica has these offsets, so their records are lost unless compaction had removed them; readers now skip them"
            );
            let event = EventKind::RecordsLost { topic: topic.to_owned(), partition, first_offset, last_offset };
            outcomes.push(Outcome::Event(event));
            scrub.counters().ranges_lost += 1;
            repair.is_imperfect = true;
        }
        for (producer_id, first_offset, kind) in work.decided_transactions() {
            let outcome = if kind == ControlRecordType::Abort { "aborted" } else { "committed" };
            tracing::warn!(
                topic,
                partition,
                producer_id,
                first_offset = first_offset.0,
                outcome,
                "the marker of a transaction was among the lost offsets; the broker has written a new one"
            );
        }
    }

    fn report_doubts(
        &mut self,
        key: PartitionKey,
        topic: &str,
        work: &Rebuild,
        scrub: &mut Scrub,
        outcomes: &mut Vec<Outcome>,
    ) {
        let repair = self.get(key);
        let Some(offsets) = work.doubtful_offsets().filter(|offsets| offsets.end > repair.deleted_end) else { return };
        let (partition, first_offset, last_offset) =
            (key.partition, offsets.start.max(repair.deleted_end).0, offsets.end.0 - 1);
        tracing::warn!(
            topic,
            partition,
            first_offset,
            last_offset,
            "no replica of the compacted log was complete, so these offsets may hold deleted keys or aborted records again. See docs/repair.md"
        );
        repair.is_imperfect = true;
        scrub.counters().ranges_in_doubt += 1;
        outcomes.push(Outcome::Event(EventKind::RecordsInDoubt {
            topic: topic.to_owned(),
            partition,
            first_offset,
            last_offset,
        }));
    }

    /// The log has no damage left, or is gone.
    fn end_repair(
        &mut self,
        key: PartitionKey,
        damage_list: &mut DamageList,
        replays: &mut Replays,
        comparisons: &mut Comparisons,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        self.restart(key, 0);
        let repair = self.all.remove(&key).expect("it was due");
        self.reschedule();
        cx.purgatory.touch(key);
        damage_list.update(key, cx.table, cx.outcomes);
        replays.hurry(world.now);
        if let Some(offsets) = repair.rebuilt.filter(|_| !repair.is_imperfect && cx.table.contains(key)) {
            comparisons.compare_after_repair(key, offsets, cx.table, cx.upkeep.scrub_mut(), world);
        }
    }

    pub fn begin_attempt(
        &mut self,
        key: PartitionKey,
        table: &ReplicaTable,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let repair = self.get(key);
        repair.sources.begin_attempt(sources_of(key, table, world));
        repair.due_ms = None;
        self.reschedule();
        self.advance_rebuild(key, table, outcomes, world);
    }
}

fn log_swap(topic: &str, key: PartitionKey, offsets: &Range<Offset>, is_changed: bool) {
    let (partition, first_offset, last_offset) = (key.partition, offsets.start.0, offsets.end.0 - 1);
    match is_changed {
        true => tracing::warn!(
            topic,
            partition,
            first_offset,
            last_offset,
            "the rebuilt segments are swapped in; check the disk"
        ),
        false => {
            tracing::info!(topic, partition, first_offset, last_offset, "the rebuild has found nothing to change")
        }
    }
}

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
use protocol::PartitionKey;
use protocol::records::ControlRecordType;
use protocol::time::Now;
use storage::Log;
use storage::rebuild::{
    AnswerVerdict, Cancellations, NextStep, Rebuild, RebuildInput, RebuildScope, RebuildStep, STEP_BYTES, SourceReport,
    SourceSelection,
};

use super::sources::{CLEANER_HOLD_MS, NOT_SERVED, RepairId, Response, is_in_sync, sources_of};
use crate::effect::Job;
use crate::replicas::{Outcome, Replicas, Task, World};

/// Each running rebuild holds a few megabytes.
const RUNNING_MAX: usize = 4;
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
pub(in crate::replicas) struct Repairs {
    all: BTreeMap<PartitionKey, Repair>,
    /// The earliest start of a repair that is not running.
    due_ms: Option<i64>,
}

#[derive(Default)]
struct Repair {
    /// This is `None` while it runs.
    due_ms: Option<i64>,
    /// A broker has come or gone during the running attempt.
    is_hurried: bool,
    /// The failures since the rebuild has last got further than before, and how far that was.
    failures: u32,
    furthest: i64,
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
    deleted_end: i64,
    /// The offsets of the segments that were swapped in so far, and whether any records were lost or are in doubt.
    rebuilt: Option<Range<i64>>,
    is_imperfect: bool,
}

impl Repairs {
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

    fn get(&mut self, key: PartitionKey) -> &mut Repair {
        self.all.get_mut(&key).expect("a running repair stays")
    }

    /// The repair starts again from its beginning at this time.
    fn restart(&mut self, key: PartitionKey, due_ms: i64) {
        let repair = self.get(key);
        repair.work.take().into_iter().for_each(|work| work.discard());
        repair.due_ms = Some(due_ms);
        self.reschedule();
    }
}

impl Replicas {
    /// The number of replicas that wait for either kind of repair.
    pub(in crate::replicas) fn damaged_replicas(&self) -> usize {
        self.damage_reports().count()
    }

    /// Schedules the repair of a replica, if its log knows of damage.
    pub(in crate::replicas) fn check_damage(&mut self, key: PartitionKey, world: &World<'_>) {
        let Some(replica) = self.table.get_mut(key) else { return };
        let log = replica.partition.log_mut();
        if log.has_suspects() {
            self.scrub.add_suspect(key);
        }
        log.trim_damage();
        if log.has_stale_producers() {
            self.replays.add(key, world.now);
        }
        self.update_damage_report(key);
        let Some(replica) = self.table.partition(key).filter(|_| !self.repairs.all.contains_key(&key)) else { return };
        let Some(damage) = replica.log().damage() else { return };
        let (problem, topic, partition) = (damage.problem.clone(), replica.topic.clone(), key.partition);
        tracing::error!(
            topic,
            partition,
            problem,
            "the replica is damaged; it serves what is intact and rebuilds the rest from the other replicas"
        );
        self.outcomes.push(Outcome::Event(EventKind::ReplicaDamaged { topic, partition, problem }));
        self.repairs.all.insert(key, Repair { due_ms: Some(world.now.mono_ms), ..Repair::default() });
        self.repairs.reschedule();
    }

    #[inline]
    pub(in crate::replicas) fn poll_repairs(&mut self, world: &World<'_>) {
        while world.now.mono_ms >= self.repairs.next_deadline() {
            self.begin_due_repair(world);
        }
    }

    #[cold]
    fn begin_due_repair(&mut self, world: &World<'_>) {
        let waiting = self.repairs.all.iter().filter_map(|(key, repair)| Some((repair.due_ms?, *key)));
        let (_, key) = waiting.min().expect("one is due");
        // A rebuild would confirm a raised log end, with which the replica would then win the election.
        let awaits_election =
            self.get(key).is_some_and(|p| p.leader().is_none() && p.log().plausible_end() < p.log().end_offset());
        if awaits_election || self.table.is_lent(key) {
            return self.repairs.restart(key, world.now.mono_ms + BUSY_MS);
        }
        let quarantine = self.salvageable_entries(key);
        let log = self.table.get_mut(key).map(|replica| replica.partition.log_mut());
        let Some(log) = log.filter(|log| log.damage().is_some()) else { return self.end_repair(key, world) };
        let repair = self.repairs.get(key);
        // The sources' cleaners may have run since their last answer.
        let is_outdated = |work: &mut Box<Rebuild>| {
            !log.is_rebuilt_by(work)
                || (work.is_compacted() && world.now.mono_ms - repair.answered_ms > CLEANER_HOLD_MS / 2)
        };
        repair.work.take_if(is_outdated).into_iter().for_each(|work| work.discard());
        if repair.work.is_none() {
            let begun = log.begin_rebuild(&mut repair.scope, &quarantine, world.now);
            repair.begun_ms = world.now.mono_ms;
            repair.sources.on_new_pass();
            self.note_growth(key, world.now);
            match begun {
                Ok(Some(mut work)) => {
                    self.table
                        .get_mut(key)
                        .iter()
                        .flat_map(|replica| &replica.future)
                        .for_each(|future| work.add_copy(&future.log));
                    self.repairs.get(key).work = Some(work);
                }
                Ok(None) => return self.repairs.restart(key, world.now.mono_ms + BUSY_MS),
                Err(error) => {
                    self.failures.push(error);
                    return self.repairs.restart(key, world.now.mono_ms + BACKOFF_MIN_MS);
                }
            }
            // The rebuild has reset the cleaner's offset.
            self.write_checkpoints();
        }
        let repair = self.repairs.get(key);
        repair.sources.begin_attempt(sources_of(key, world));
        repair.due_ms = None;
        self.repairs.reschedule();
        self.advance_rebuild(key, world);
    }

    /// Returns the log that a rebuild still describes. If there is none, the repair starts again.
    fn rebuilt_log(&mut self, key: PartitionKey, now: Now) -> Option<&mut Log> {
        let log = self.table.get_mut(key).filter(|_| self.is_published).map(|replica| replica.partition.log_mut());
        let work = self.repairs.get(key).work.as_ref();
        let log = log.filter(|log| log.damage().is_some() && work.is_some_and(|work| log.is_rebuilt_by(work)));
        if log.is_none() {
            self.repairs.restart(key, now.mono_ms + BUSY_MS);
        }
        log
    }

    /// Asks the next source, or has a worker run a step that needs none.
    fn advance_rebuild(&mut self, key: PartitionKey, world: &World<'_>) {
        let lags = self.get(key).is_some_and(|p| p.leader_high_watermark() > p.log().end_offset());
        let repair = self.repairs.get(key);
        let work = repair.work.as_ref().expect("a running repair has its work between two steps");
        if let Some(offset) = work.wanted_offset().filter(|at| *at > repair.furthest && repair.failures < QUIET_ROUNDS)
        {
            (repair.furthest, repair.failures) = (offset, 0);
        }
        match repair.sources.next_step(work) {
            // The request would stop the source's cleaner, and its answer would be refused.
            NextStep::Ask { source, .. } if lags && work.is_compacted() && !repair.sources.has_supplied(source) => {
                self.on_source_unavailable(key, IS_AHEAD.to_owned(), world)
            }
            NextStep::Ask { source, offset } => {
                if !self.fetch_for_repair(RepairId::Rebuild(key), (key, source), (offset, STEP_BYTES), world) {
                    self.on_source_unavailable(key, "is down".to_owned(), world);
                }
            }
            NextStep::Run(input) => self.run_step_of(key, input),
            NextStep::Blocked(offset) => self.on_rebuild_blocked(key, offset..offset + 1, world),
        }
    }

    fn on_source_unavailable(&mut self, key: PartitionKey, why: String, world: &World<'_>) {
        self.repairs.get(key).sources.on_unavailable(why);
        self.advance_rebuild(key, world);
    }

    fn run_step_of(&mut self, key: PartitionKey, input: RebuildInput) {
        let mut work = self.repairs.get(key).work.take().expect("a running repair has its work between two steps");
        work.set_input(input);
        self.outcomes.push(Outcome::Run(Task::Rebuild(key), Job::Rebuild(work)));
    }

    pub(in crate::replicas) fn on_rebuild_fetched(
        &mut self,
        key: PartitionKey,
        response: Result<Response, String>,
        world: &World<'_>,
    ) {
        if self.rebuilt_log(key, world.now).is_none() {
            return;
        }
        let repair = self.repairs.get(key);
        let (source, wanted) = (repair.sources.current(), repair.work.as_ref().and_then(|work| work.wanted_offset()));
        let follower = self.get(key).and_then(|partition| partition.follower_offsets(source));
        let response = match response {
            Ok(response) if response.report.is_some() || !response.batches.is_empty() => Ok(response),
            Err(why) if why != NOT_SERVED => Err(why),
            _ => (wanted.zip(follower.clone()))
                .and_then(|(offset, log)| Response::of_follower_without(offset, log))
                .ok_or_else(|| NOT_SERVED.to_owned()),
        };
        let Response { batches, report, high_watermark, log_start } = match response {
            Ok(response) => response,
            Err(why) => return self.on_source_unavailable(key, why, world),
        };
        let committed_end = self.end_of(key).unwrap_or(0).min(high_watermark);
        let requested = report.and_then(|report| report.user_deleted_end);
        let deleted_end = self.get_mut(key).map_or(0, |p| p.log_mut().explained_start(log_start, requested, world.now));
        let report = report.unwrap_or(SourceReport {
            log_end: high_watermark,
            confirmed_end: high_watermark,
            ..SourceReport::default()
        });
        let is_covered = self.get(key).is_some_and(|p| p.log().covers_compaction_of(&report));
        let repair = self.repairs.get(key);
        (repair.answered_ms, repair.deleted_end) = (world.now.mono_ms, repair.deleted_end.max(deleted_end));
        let work = repair.work.as_mut().expect("it describes the log");
        if work.is_compacted() && !is_covered && !repair.sources.has_supplied(source) {
            return self.on_source_unavailable(key, IS_AHEAD.to_owned(), world);
        }
        match repair.sources.on_answer(
            work,
            world.image.brokers.get(&source).map_or(-1, |broker| broker.epoch),
            &report,
        ) {
            AnswerVerdict::Use => {}
            AnswerVerdict::Skip => return self.advance_rebuild(key, world),
            verdict @ (AnswerVerdict::Restart | AnswerVerdict::Fail) => {
                let offsets = work.offsets();
                repair.scope.cancellations = Cancellations::default();
                self.repairs.restart(key, world.now.mono_ms + BUSY_MS);
                if verdict == AnswerVerdict::Fail {
                    self.on_rebuild_failed(key, offsets, "the other replicas fail in turn".to_owned(), world.now);
                }
                return;
            }
        }
        // A replica outside the ISR may have missed an unclean election.
        let trusted_end = if is_in_sync(key, source, world) { committed_end } else { -1 };
        let matched_end = follower.map_or(-1, |log| log.end);
        self.run_step_of(key, RebuildInput::Source { batches, report, trusted_end, matched_end });
    }

    pub(in crate::replicas) fn on_rebuild_step(
        &mut self,
        key: PartitionKey,
        mut work: Box<Rebuild>,
        step: io::Result<RebuildStep>,
        world: &World<'_>,
    ) {
        self.on_quarantined(work.take_quarantined(), world);
        let (offsets, now_ms) = (work.offsets(), world.now.mono_ms);
        self.repairs.get(key).work = Some(work);
        let Some(log) = self.rebuilt_log(key, world.now) else { return };
        match step {
            Ok(RebuildStep::Advanced) => self.advance_rebuild(key, world),
            Ok(RebuildStep::SourceLacks(until)) => {
                self.repairs.get(key).sources.on_lacks(until);
                self.advance_rebuild(key, world);
            }
            Ok(RebuildStep::SourceDiverges) => {
                self.on_source_unavailable(key, "has batches of other leader epochs there".to_owned(), world)
            }
            Ok(RebuildStep::SourceIsCompacted) => {
                self.repairs.get(key).scope.is_compacted = true;
                self.repairs.restart(key, now_ms);
            }
            Ok(RebuildStep::CancelsRecords(cancellations)) => {
                self.repairs.get(key).scope.cancellations = cancellations;
                self.repairs.restart(key, now_ms);
            }
            Ok(RebuildStep::MoreDamage(offsets)) => {
                log.widen_damage(offsets);
                self.repairs.restart(key, now_ms + BUSY_MS);
            }
            Ok(RebuildStep::Blocked(offsets)) => self.on_rebuild_blocked(key, offsets, world),
            Ok(RebuildStep::Complete) => self.swap_in_rebuild(key, world),
            Err(error) => {
                self.on_repair_error(key, &error, world);
                self.repairs.restart(key, now_ms);
                self.on_rebuild_failed(key, offsets, error.to_string(), world.now);
            }
        }
    }

    /// A segment that has vanished is a further hole. No other error of a repair takes anything offline, because it may
    /// concern only new files, or a sector that no reader needs.
    pub(in crate::replicas) fn on_repair_error(&mut self, key: PartitionKey, error: &io::Error, world: &World<'_>) {
        let partition =
            self.table.get_mut(key).filter(|_| self.is_published && error.kind() == io::ErrorKind::NotFound);
        if partition.is_some_and(|replica| replica.partition.log_mut().forget_missing_segments()) {
            self.check_damage(key, world);
        }
    }

    fn on_rebuild_blocked(&mut self, key: PartitionKey, offsets: Range<i64>, world: &World<'_>) {
        let repair = self.repairs.get(key);
        let reasons = repair.sources.reasons();
        let offsets = repair.work.as_ref().map_or(offsets.clone(), |work| work.hole_at(offsets.start));
        self.on_rebuild_failed(key, offsets, reasons, world.now);
    }

    /// The first retries continue where the rebuild has stopped. Later ones begin with another damaged place, if there is one.
    fn on_rebuild_failed(&mut self, key: PartitionKey, offsets: Range<i64>, reasons: String, now: Now) {
        let repair = self.repairs.get(key);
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
        self.repairs.reschedule();
        let Some(topic) = self.get(key).filter(|_| is_news).map(|p| p.topic.clone()) else { return };
        let (partition, first_offset, last_offset) = (key.partition, offsets.start, offsets.end - 1);
        tracing::error!(
            topic,
            partition,
            first_offset,
            last_offset,
            reasons,
            "the replica cannot be rebuilt yet; it keeps what it has and keeps trying. See docs/repair.md"
        );
        let event = EventKind::RangeUnrepaired { topic, partition, first_offset, last_offset, reasons };
        self.outcomes.push(Outcome::Event(event));
    }

    fn swap_in_rebuild(&mut self, key: PartitionKey, world: &World<'_>) {
        let (repair, replica) = (self.repairs.get(key), self.table.get_mut(key).expect("the caller has checked it"));
        let work = repair.work.take().expect("the caller has put it back");
        let (offsets, topic) = (work.offsets(), replica.partition.topic.clone());
        let unconfirmed = replica.partition.log().unconfirmed_offsets();
        let is_changed = match replica.partition.swap_in_rebuild(&work, repair.deleted_end, world.now) {
            Ok(is_changed) => is_changed,
            Err(error) => {
                self.failures.push(error);
                return self.repairs.restart(key, world.now.mono_ms + BACKOFF_MIN_MS);
            }
        };
        replica.on_rebuilt(is_changed);
        // After any other pass with lost offsets, the log still has their holes.
        let is_pending = !work.is_giving_up() && replica.partition.log().damage().is_some_and(|d| d.overlaps(&offsets));
        let (partition, first_offset, last_offset) = (key.partition, offsets.start, offsets.end - 1);
        match is_changed {
            _ if is_pending => {}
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
        let log_start = replica.partition.log().log_start_offset();
        if unconfirmed.is_some_and(|offsets| log_start > offsets.start.max(repair.deleted_end)) {
            tracing::warn!(
                topic,
                partition,
                log_start,
                "no replica has the offsets below the log start, or knows whether they were deleted or lost"
            );
            repair.is_imperfect = true;
        }
        let before = repair.rebuilt.take().unwrap_or(offsets.clone());
        repair.rebuilt = Some(before.start.min(offsets.start)..before.end.max(offsets.end));
        (repair.failures, repair.scope.cancellations, repair.scope.log_end) = (0, Cancellations::default(), None);
        repair.sources.on_swapped_in();
        if work.is_giving_up() {
            self.report_losses(key, &topic, &work);
        }
        self.report_doubts(key, &topic, &work);
        self.repairs.restart(key, world.now.mono_ms);
        self.purgatory.touch(key);
        self.update_damage_report(key);
        self.replays.add(key, world.now);
        if is_changed {
            self.restart_move(key, world);
            self.on_records_restored(key, true, world);
        }
    }

    fn report_losses(&mut self, key: PartitionKey, topic: &str, work: &Rebuild) {
        let (repair, partition) = (self.repairs.get(key), key.partition);
        for lost in work.lost_offsets().iter().filter(|lost| lost.end > repair.deleted_end) {
            let (first_offset, last_offset) = (lost.start.max(repair.deleted_end), lost.end - 1);
            tracing::error!(
                topic,
                partition,
                first_offset,
                last_offset,
                "no replica has these offsets, so their records are lost unless compaction had removed them; readers now skip them"
            );
            let event = EventKind::RecordsLost { topic: topic.to_owned(), partition, first_offset, last_offset };
            self.outcomes.push(Outcome::Event(event));
            self.scrub.counters().ranges_lost += 1;
            repair.is_imperfect = true;
        }
        for (producer_id, first_offset, kind) in work.decided_transactions() {
            let outcome = if kind == ControlRecordType::Abort { "aborted" } else { "committed" };
            tracing::warn!(
                topic,
                partition,
                producer_id,
                first_offset,
                outcome,
                "the marker of a transaction was among the lost offsets; the broker has written a new one"
            );
        }
    }

    fn report_doubts(&mut self, key: PartitionKey, topic: &str, work: &Rebuild) {
        let repair = self.repairs.get(key);
        let Some(offsets) = work.doubtful_offsets().filter(|offsets| offsets.end > repair.deleted_end) else { return };
        let (partition, first_offset, last_offset) =
            (key.partition, offsets.start.max(repair.deleted_end), offsets.end - 1);
        tracing::warn!(
            topic,
            partition,
            first_offset,
            last_offset,
            "no replica of the compacted log was complete, so these offsets may hold deleted keys or aborted records again. See docs/repair.md"
        );
        repair.is_imperfect = true;
        self.scrub.counters().ranges_in_doubt += 1;
        self.outcomes.push(Outcome::Event(EventKind::RecordsInDoubt {
            topic: topic.to_owned(),
            partition,
            first_offset,
            last_offset,
        }));
    }

    /// The log has no damage left, or is gone.
    fn end_repair(&mut self, key: PartitionKey, world: &World<'_>) {
        self.repairs.restart(key, 0);
        let repair = self.repairs.all.remove(&key).expect("it was due");
        self.repairs.reschedule();
        self.purgatory.touch(key);
        self.update_damage_report(key);
        self.replays.hurry(world.now);
        if let Some(offsets) = repair.rebuilt.filter(|_| !repair.is_imperfect && self.table.contains(key)) {
            self.compare_after_repair(key, offsets, world);
        }
    }

    /// Has everything that was built from the damaged bytes built again.
    pub(in crate::replicas) fn on_records_restored(&mut self, key: PartitionKey, is_rebuilt: bool, world: &World<'_>) {
        self.replays.add(key, world.now);
        self.replays.hurry(world.now);
        self.outcomes.push(Outcome::RecordsRestored { key, is_rebuilt });
    }
}

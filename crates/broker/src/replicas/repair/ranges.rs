//! Repairs a damaged range of a segment in place, with the batches of another replica (docs/repair.md).
//!
//! The replica keeps its role and its place in the ISR, and readers wait at the range. The broker asks the other replicas in
//! turn. If one of them has records of the range but they cannot be patched in, `rebuilds.rs` rebuilds the segment.

use std::collections::BTreeMap;

use chronicle::EventKind;
use protocol::{NodeId, Offset, PartitionKey};
use replication::Partition;
use storage::checkpoint::{has_too_many_files, is_full};
use storage::rebuild::SourceId;
use storage::scrub::{
    CopyProgress, DamagedRange, Defect, PatchResult, RANGE_BYTES_MAX, RangeCopy, RangeId, StoredTimes,
};
use storage::{Log, StorageError};

use super::RepairContext;
use super::quarantine::Ledger;
use super::rebuilds::{QUIET_ROUNDS, backoff_ms};
use super::replays::Replays;
use super::replica_report::DamageList;
use super::sources::{self, RepairFetch, RepairId, Response, is_in_sync, sources_of};
use crate::effect::Job;
use crate::planted::PlantedFaults;
use crate::replicas::upkeep::scrub::Scrub;
use crate::replicas::{LogDirs, Outcome, ReplicaTable, ServiceState, Task, World};

/// One range is repaired at a time, which bounds the memory and the traffic.
#[derive(Default)]
pub(in crate::replicas) struct RangeRepairs {
    pending: BTreeMap<(PartitionKey, RangeId), Retry>,
    round: Option<Round>,
    /// The earliest retry, unless a round is running.
    due_ms: Option<i64>,
    /// The last step has given up a range of this log, which now needs a rebuild.
    rebuild_request: Option<PartitionKey>,
}

#[derive(Clone, Copy)]
struct Retry {
    due_ms: i64,
    failed_rounds: u32,
    /// In the last round a replica did not answer or the patch could not be written, so the batches may still come.
    is_inconclusive: bool,
}

/// One attempt to get a range from any of the other replicas. It always waits for one response or for one patch.
struct Round {
    key: PartitionKey,
    range: DamagedRange,
    /// The batches may come from several replicas, each of which lacks some of them.
    copy: RangeCopy,
    source: SourceId,
    /// The replicas that have not been asked yet. The last one is next.
    remaining: Vec<SourceId>,
    is_patching: bool,
    /// Why each replica so far could not help.
    failures: Vec<String>,
    /// Another replica has records of the range that a rebuild could use.
    can_rebuild: bool,
    is_inconclusive: bool,
    /// Another replica has the very same bytes.
    is_confirmed: bool,
}

impl RangeRepairs {
    pub fn next_deadline(&self) -> i64 {
        self.due_ms.unwrap_or(i64::MAX)
    }

    /// Whether a worker may be writing to the log, which must not be truncated meanwhile.
    pub fn is_patching(&self, key: PartitionKey) -> bool {
        self.round.as_ref().is_some_and(|round| round.key == key && round.is_patching)
    }

    /// A broker has come or gone, so a range that waits for one may be repaired now.
    pub fn hurry(&mut self) {
        self.pending.values_mut().filter(|retry| retry.is_inconclusive).for_each(|retry| retry.due_ms = 0);
        self.reschedule();
    }

    /// Call this after each step of a round.
    pub fn take_rebuild_request(&mut self) -> Option<PartitionKey> {
        self.rebuild_request.take()
    }

    fn of(&self, key: PartitionKey) -> impl Iterator<Item = &Retry> {
        self.pending.range((key, (Offset::MIN, 0))..=(key, (Offset::MAX, u64::MAX))).map(|(_, retry)| retry)
    }

    fn reschedule(&mut self) {
        self.due_ms = self.pending.values().map(|retry| retry.due_ms).min().filter(|_| self.round.is_none());
    }

    /// The partition and segment of each damaged range, in order.
    pub fn damaged_segments(&self, table: &ReplicaTable) -> impl Iterator<Item = (PartitionKey, Offset)> {
        let find = |(key, id): &(PartitionKey, RangeId)| {
            Some((*key, table.partition(*key)?.log().damaged_range(*id)?.segment))
        };
        self.pending.keys().filter_map(find)
    }

    pub fn on_ranges_found(
        &mut self,
        key: PartitionKey,
        ranges: &[DamagedRange],
        damage_list: &mut DamageList,
        planted: &PlantedFaults,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let Some(replica) = cx.table.get_mut(key) else { return };
        for range in ranges {
            let (topic, partition) = (replica.partition.topic.clone(), key.partition);
            let file = replica.partition.log().segment_path(range.segment).display().to_string();
            let (first_offset, last_offset) = (range.from.offset.0, range.to.offset.0 - 1);
            let (position, bytes, problem) = (range.from.at as i64, range.bytes() as i64, range.defect.describe());
            tracing::warn!(
                topic,
                partition,
                first_offset,
                last_offset,
                file,
                position,
                bytes,
                problem,
                "a range of the segment is damaged; the broker asks the other replicas for it"
            );
            let problem = problem.to_owned();
            let found =
                EventKind::RangeDamaged { topic, partition, first_offset, last_offset, file, position, problem };
            cx.outcomes.push(Outcome::Event(found));
            self.pending.insert(
                (key, range.id()),
                Retry { due_ms: world.now.mono_ms, failed_rounds: 0, is_inconclusive: false },
            );
            if planted.serve_damaged_ranges.is_on() {
                replica.partition.log_mut().release_range(range.id());
            }
        }
        cx.upkeep.scrub_mut().counters().ranges_found += ranges.len() as u64;
        let dir = replica.dir();
        self.reschedule();
        self.save_scrub(dir, cx.table, cx.dirs, cx.upkeep.scrub_mut(), damage_list);
        damage_list.update(key, cx.table, cx.outcomes);
    }

    /// Called after a read has met damage. Returns whether a repair is likely to succeed soon, so that the reader should
    /// try again. The partition is touched when that changes.
    pub fn awaits_repair(&self, key: PartitionKey, table: &ReplicaTable) -> bool {
        let Some(partition) = table.partition(key) else { return false };
        let (has_suspects, has_holes) = (partition.log().has_suspects(), partition.log().damage().is_some());
        let can_copy = has_sources(&partition);
        let is_quiet = |retry: &Retry| retry.failed_rounds < QUIET_ROUNDS;
        has_holes || (can_copy && (has_suspects || self.of(key).any(is_quiet)))
    }

    /// Whether the log has damage that another replica may still repair, however long that takes.
    pub fn may_regain_records(&self, key: PartitionKey, table: &ReplicaTable) -> bool {
        let is_open = |retry: &Retry| retry.failed_rounds < QUIET_ROUNDS || retry.is_inconclusive;
        let log = table.log(key);
        log.is_some_and(|log| log.damage().is_some() || log.has_suspects()) || self.of(key).any(is_open)
    }

    #[cold]
    pub fn begin_round(&mut self, damage_list: &mut DamageList, cx: &mut RepairContext<'_>, world: &World<'_>) {
        let first = self.pending.iter_mut().min_by_key(|(_, retry)| retry.due_ms);
        let Some((&(key, id), retry)) = first else { return };
        if cx.table.is_lent(key) {
            retry.due_ms = world.now.mono_ms + backoff_ms(0);
            return self.reschedule();
        }
        let found = cx.table.log(key).and_then(|log| Some((log.local_start(), log.damaged_range(id)?.clone())));
        let Some((log_start, range)) = found else { return self.remove_range(key, id, damage_list, cx) };
        let remaining = sources_of(key, cx.table, world).into_iter().rev().collect();
        let mut round = Round {
            key,
            copy: RangeCopy::new(&range, log_start),
            range,
            source: SourceId::Broker(NodeId::NONE),
            remaining,
            is_patching: false,
            failures: Vec::new(),
            can_rebuild: false,
            is_inconclusive: false,
            is_confirmed: false,
        };
        if round.range.bytes() > RANGE_BYTES_MAX {
            round.can_rebuild = !std::mem::take(&mut round.remaining).is_empty();
            round.failures.push(format!("the range is larger than {} MiB", RANGE_BYTES_MAX >> 20));
        }
        self.ask_next_source(round, damage_list, cx, world);
    }

    fn ask_next_source(
        &mut self,
        mut round: Round,
        damage_list: &mut DamageList,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        match round.remaining.pop() {
            Some(source) => self.fetch_range(Round { source, ..round }, damage_list, cx, world),
            None => self.on_round_failed(&round, damage_list, cx, world),
        }
    }

    fn on_source_failed(
        &mut self,
        mut round: Round,
        why: &str,
        damage_list: &mut DamageList,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        round.failures.push(format!("{} {why}", round.source));
        self.ask_next_source(round, damage_list, cx, world);
    }

    fn fetch_range(
        &mut self,
        round: Round,
        damage_list: &mut DamageList,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let fetch = RepairFetch {
            key: round.key,
            source: round.source,
            fetch_offset: round.copy.fetch_offset(),
            max_bytes: round.copy.fetch_bytes(&round.range),
        };
        if !sources::fetch_for_repair(RepairId::Range, fetch, cx.outcomes, world) {
            return self.on_source_failed(Round { is_inconclusive: true, ..round }, "is down", damage_list, cx, world);
        }
        self.round = Some(round);
        self.reschedule();
    }

    pub fn on_range_fetched(
        &mut self,
        response: Result<Response, String>,
        damage_list: &mut DamageList,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let Some(mut round) = self.round.take() else { return };
        let Some(log) = log_of_round(&round, cx.table, cx.service) else { return self.reschedule() };
        let Response { batches, report, .. } = match response {
            Ok(response) => response,
            Err(why) => {
                return self.on_source_failed(Round { is_inconclusive: true, ..round }, &why, damage_list, cx, world);
            }
        };
        let (offset, end) = (round.copy.fetch_offset(), round.range.to.offset);
        // Only a rebuild waits for all replicas before it takes such batches.
        if report.is_some_and(|report| report.has_suspect_batches(offset)) {
            return self.on_source_failed(
                Round { can_rebuild: true, ..round },
                "has only suspect batches",
                damage_list,
                cx,
                world,
            );
        }
        let why = match (report, round.copy.extend(&round.range, &batches)) {
            (_, CopyProgress::Complete) => {
                let patch = log.plan_patch(&round.range, round.copy.clone(), world.now);
                cx.outcomes.push(Outcome::Run(Task::Patch, Job::Patch(Box::new(patch))));
                self.round = Some(Round { is_patching: true, ..round });
                return;
            }
            (_, CopyProgress::Partial) => return self.fetch_range(round, damage_list, cx, world),
            (Some(report), _) if report.hole_end == Offset::MAX => "does not have these offsets",
            (Some(report), _) if report.hole_end > offset => {
                round.can_rebuild |= report.hole_end < end || offset > round.range.from.offset.max(log.local_start());
                "is damaged there too"
            }
            (_, CopyProgress::Absent) => {
                round.can_rebuild |= report.is_some_and(|report| report.is_compacted);
                "does not have these offsets"
            }
            (_, CopyProgress::Damaged) => "is damaged there too",
        };
        self.on_source_failed(round, why, damage_list, cx, world);
    }

    pub fn on_patched(
        &mut self,
        result: PatchResult,
        damage_list: &mut DamageList,
        replays: &mut Replays,
        ledger: &mut Ledger,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let Some(mut round) = self.round.take() else { return };
        round.is_patching = false;
        self.reschedule();
        if let PatchResult::Repaired(entry, _) | PatchResult::Failed(_, Some(entry)) = &result {
            ledger.on_quarantined(vec![entry.clone()], cx.dirs, cx.outcomes, world);
        }
        if let PatchResult::Repaired(_, times) = result {
            return self.on_range_repaired(&round, times, damage_list, replays, cx, world);
        }
        let Some(log) = log_of_round(&round, cx.table, cx.service) else { return };
        let (key, range) = (round.key, &round.range);
        let path = log.segment_path(range.segment);
        round.copy = RangeCopy::new(range, log.local_start());
        match result {
            PatchResult::Identical if range.defect == Defect::LeaderEpoch => {
                round.is_confirmed = true;
                self.on_source_failed(round, "has the same bytes", damage_list, cx, world);
            }
            PatchResult::Identical => self.on_source_failed(round, "is damaged there too", damage_list, cx, world),
            PatchResult::Mismatch => {
                round.can_rebuild |= is_in_sync(key, round.source, world);
                self.on_source_failed(round, "has other batches at these offsets", damage_list, cx, world);
            }
            // No rebuild follows, and each further attempt would add a quarantine entry. The next start tries again.
            PatchResult::Failed(error, Some(_)) if range.defect == Defect::Unreadable && !is_full(&error) => {
                self.pending.remove(&(key, range.id()));
                self.reschedule();
                cx.upkeep.scrub_mut().on_read_error(key, range.segment, error, cx.table, cx.failures, cx.outcomes);
            }
            PatchResult::Failed(error, _) => {
                round.failures.push(format!("the repair cannot be written: {error}"));
                // An I/O error may concern only this sector, so the directory stays online and a rebuild writes new files.
                let is_transient = is_full(&error) || has_too_many_files(&error);
                cx.failures.extend(is_transient.then_some(StorageError { path, error }));
                self.on_round_failed(
                    &Round { can_rebuild: !is_transient, is_inconclusive: is_transient, ..round },
                    damage_list,
                    cx,
                    world,
                );
            }
            PatchResult::Outdated | PatchResult::Repaired(..) => self.check_again(key, range, damage_list, cx),
        }
    }

    /// Forgets a range whose bytes have changed, and has its segment checked again.
    fn check_again(
        &mut self,
        key: PartitionKey,
        range: &DamagedRange,
        damage_list: &mut DamageList,
        cx: &mut RepairContext<'_>,
    ) {
        self.remove_range(key, range.id(), damage_list, cx);
        if let Some(partition) = cx.table.partition_mut(key) {
            partition.log_mut().note_damage(range.segment, "has changed since it was checked");
            cx.upkeep.scrub_mut().add_suspect(key);
        }
    }

    fn on_range_repaired(
        &mut self,
        round: &Round,
        times: StoredTimes,
        damage_list: &mut DamageList,
        replays: &mut Replays,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let Round { key, range, source, .. } = round;
        if let Some(replica) = cx.table.partition(*key) {
            let (topic, partition, source) =
                (replica.topic.clone(), key.partition, source.broker().unwrap_or(NodeId::NONE));
            let origin = if source == NodeId::NONE { "remote storage" } else { "another replica" };
            let (first_offset, last_offset) = (range.from.offset.0, range.to.offset.0 - 1);
            tracing::warn!(
                topic,
                partition,
                first_offset,
                last_offset,
                source = source.0,
                "the damaged range is repaired from {origin}, and the old bytes are in the quarantine; check the disk"
            );
            let repaired = EventKind::RangeRepaired { topic, partition, first_offset, last_offset, source: source.0 };
            cx.outcomes.push(Outcome::Event(repaired));
        }
        cx.upkeep.scrub_mut().counters().ranges_repaired += 1;
        self.remove_range(*key, range.id(), damage_list, cx);
        if let Some(partition) = cx.table.partition_mut(*key) {
            let noted = partition.log_mut().on_patched(range, &round.copy, times);
            cx.failures.extend(noted.err());
            replays.on_records_restored(*key, false, cx.outcomes, world);
        }
        if range.defect == Defect::Unreadable {
            // The check has ended at this range.
            self.check_again(*key, range, damage_list, cx);
        }
    }

    fn remove_range(
        &mut self,
        key: PartitionKey,
        id: RangeId,
        damage_list: &mut DamageList,
        cx: &mut RepairContext<'_>,
    ) {
        self.pending.remove(&(key, id));
        self.reschedule();
        if let Some(replica) = cx.table.get_mut(key).filter(|_| cx.service.is_published()) {
            replica.partition.log_mut().forget_range(id);
            cx.purgatory.touch(key);
            let dir = replica.dir();
            self.save_scrub(dir, cx.table, cx.dirs, cx.upkeep.scrub_mut(), damage_list);
            damage_list.update(key, cx.table, cx.outcomes);
        }
    }

    fn on_round_failed(
        &mut self,
        round: &Round,
        damage_list: &mut DamageList,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        let (key, range) = (round.key, &round.range);
        let (Some(replica), Some(retry)) = (cx.table.get_mut(key), self.pending.get_mut(&(key, range.id()))) else {
            return self.reschedule();
        };
        let is_sole = !has_sources(&replica.partition);
        let was_reported = retry.failed_rounds >= QUIET_ROUNDS;
        retry.due_ms = world.now.mono_ms + backoff_ms(retry.failed_rounds);
        retry.is_inconclusive = round.is_inconclusive;
        retry.failed_rounds = retry.failed_rounds.saturating_add(if is_sole { QUIET_ROUNDS } else { 1 });
        let is_hopeless = retry.failed_rounds >= QUIET_ROUNDS;
        self.reschedule();
        cx.purgatory.touch(key);
        let (topic, partition, log) = (replica.partition.topic.clone(), key.partition, replica.partition.log_mut());
        let file = log.segment_path(range.segment).display().to_string();
        let reasons = if is_sole { "the partition has no other replica".to_owned() } else { round.failures.join(", ") };
        let first_offset = range.from.offset.0;
        let is_epoch = range.defect == Defect::LeaderEpoch;
        if is_epoch && (round.is_confirmed || is_sole || log.has_survived_rebuild(range)) {
            tracing::warn!(
                topic,
                partition,
                first_offset,
                reasons,
                "the batch is served as it is, because leader-epoch-checkpoint may be wrong instead; the scrub ignores this log's leader epochs until the next start"
            );
            log.ignore_epochs();
            return self.remove_range(key, range.id(), damage_list, cx);
        }
        // A rebuild corrects the epoch of a batch that no other replica has.
        let can_rebuild = if is_epoch { !round.is_inconclusive } else { round.can_rebuild };
        if is_epoch && is_hopeless {
            // The records are intact, and the only evidence against the batch is a side file.
            log.release_range(range.id());
        }
        // Bytes that cannot be read now may be intact, so nothing may replace them but the same records.
        let is_damaged = range.defect != Defect::Unreadable;
        if can_rebuild && is_hopeless && is_damaged {
            // One round proves little: a source may have unnoticed damage in the same batch, or be repairing its own.
            if log.damage().is_none() {
                tracing::warn!(topic, partition, file, reasons, "the damaged range cannot be repaired in place");
            }
            log.give_up_range(range);
            self.rebuild_request = Some(key);
            return;
        }
        if is_hopeless && is_damaged && !round.is_inconclusive {
            log.declare_unrepairable(range.from.offset..range.to.offset);
        }
        if is_hopeless && !was_reported {
            report_unrepaired(round, topic, &file, reasons, cx.outcomes);
        }
    }

    /// Saves a directory's known damage and the position of its pass.
    pub fn save_scrub(
        &self,
        dir: usize,
        table: &ReplicaTable,
        dirs: &LogDirs,
        scrub: &mut Scrub,
        damage_list: &DamageList,
    ) {
        let unreadable = damage_list.damage_reports(table).filter_map(|(key, _)| table.partition(key));
        let unreadable =
            unreadable.flat_map(|p| p.log().unreadable_segments().map(|segment| (p.key, segment)).collect::<Vec<_>>());
        let damaged = self.damaged_segments(table).chain(unreadable).filter(|(key, _)| table.dir_of(*key) == dir);
        scrub.save(dir, damaged.collect(), dirs);
    }
}

fn has_sources(partition: &Partition) -> bool {
    partition.state().replicas.len() > 1 || partition.log().config().uses_remote_storage()
}

/// Returns the log of the round's range, unless the range has gone or changed meanwhile.
fn log_of_round<'a>(round: &Round, table: &'a mut ReplicaTable, service: ServiceState) -> Option<&'a Log> {
    let log = table.partition_mut(round.key).filter(|_| service.is_published())?.log();
    log.damaged_range(round.range.id()).is_some_and(|range| range.is_same(&round.range)).then_some(log)
}

fn report_unrepaired(
    Round { key, range, .. }: &Round,
    topic: String,
    file: &str,
    reasons: String,
    outcomes: &mut Vec<Outcome>,
) {
    let (partition, first_offset, last_offset) = (key.partition, range.from.offset.0, range.to.offset.0 - 1);
    tracing::error!(
        topic,
        partition,
        first_offset,
        last_offset,
        file,
        reasons,
        "no replica can repair the damaged range; the broker keeps its bytes and keeps trying. Bring another replica back or restore the file; see docs/repair.md"
    );
    let event = EventKind::RangeUnrepaired { topic, partition, first_offset, last_offset, reasons };
    outcomes.push(Outcome::Event(event));
}

//! Compares this broker's replicas with the other in-sync ones (docs/repair.md). The scrub does that for the partitions that
//! this broker leads, and any replica does it after a repair. One comparison runs at a time and reads one digest at a time.
//!
//! DIFFERS: Kafka never compares the records of replicas whose leader epochs agree. Zwirn exchanges digests in the
//! background and reports a difference.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use chronicle::EventKind;
use metadata::config::NodeConfig;
use protocol::codec::decode_all;
use protocol::messages::{DescribeClusterRequest, DescribeClusterResponse};
use protocol::wire::UnknownTags;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use replication::Partition;
use storage::compare::{Comparison, ComparisonPlan, Digest, DigestRead, DigestRefusal, DigestRequest, Report};
use storage::scrub::FILE_COST_BYTES;

use super::RepairContext;
use crate::effect::{Job, Output};
use crate::gateway::ReplyTo;
use crate::replicas::upkeep::scrub::{Scrub, pass_interval_ms, step_interval_ms};
use crate::replicas::{Outcome, PeerRequest, ReplicaTable, Task, World};

/// This many keys take about 40 MB.
const KEYS_MAX: usize = 1 << 20;
/// A replica that is not ready for a digest is asked again this often, with this pause.
const RETRIES_MAX: u32 = 6;
const RETRY_MS: i64 = 500;
/// The comparison after a repair reads this many times as fast as the scrub.
const REPAIR_SPEEDUP: u64 = 16;
/// It is given up after this many attempts, which take about ten minutes.
const REPAIR_ATTEMPTS_MAX: u32 = 25;
const REPAIR_BACKOFF_MAX_MS: i64 = 30_000;
/// Replicas that differ are compared again after this many of the scrub's intervals.
const RECHECK_INTERVALS: i64 = 4;
/// The log line names this many differences.
const NAMED_DIFFERENCES_MAX: usize = 3;

/// Invariant: `run` stays while it waits for a worker or a peer, so each result belongs to it.
#[derive(Default)]
pub(in crate::replicas) struct Comparisons {
    run: Option<Run>,
    last_step: Step,
    /// The led partitions that the current round has not compared yet.
    queue: VecDeque<PartitionKey>,
    round_begun_ms: Option<i64>,
    /// The size of all in-sync replicas of the led partitions.
    total_bytes: u64,
    history: BTreeMap<PartitionKey, LastComparison>,
    repairs: BTreeMap<PartitionKey, RepairCheck>,
    divergences: BTreeMap<PartitionKey, Divergence>,
    completed: u64,
}

struct Run {
    key: PartitionKey,
    leader_epoch: LeaderEpoch,
    is_compacted: bool,
    is_after_repair: bool,
    brokers: Vec<NodeId>,
    membership: Membership,
    end_offset: Offset,
    /// A worker has it while it is `None`.
    comparison: Option<Box<Comparison>>,
    is_waiting: bool,
    is_cancelled: bool,
    retries: u32,
    /// The brokers that have dropped out.
    refusals: Vec<(NodeId, DigestRefusal)>,
}

/// The read of one digest.
#[derive(Clone, Copy, Default)]
struct Step {
    begun_ms: i64,
    took_ms: i64,
    cost_bytes: u64,
}

/// The partition epoch and the sum of the in-sync brokers' epochs. It changes when a replica restarts or rejoins the ISR,
/// which is when its files may have been replaced.
type Membership = (i32, i64);

struct LastComparison {
    membership: Membership,
    end_offset: Offset,
    at_ms: i64,
    /// It grows while the membership stays the same.
    pause_ms: i64,
}

struct RepairCheck {
    offsets: Range<Offset>,
    due_ms: i64,
    attempts: u32,
}

/// A difference that the operator has been told about.
struct Divergence {
    brokers: Vec<NodeId>,
    end_offset: Offset,
}

pub(crate) enum ComparisonTask {
    OwnDigest,
    Merge,
    /// Another broker waits for this digest.
    PeerDigest(PartitionKey, ReplyTo),
}

impl Comparisons {
    pub fn divergent_partitions(&self) -> usize {
        self.divergences.len()
    }

    pub fn completed(&self) -> u64 {
        self.completed
    }

    /// The first comparison after a repair interrupts the scrub's. One that rechecks a known difference waits for its end.
    fn next_repair(&self) -> Option<(PartitionKey, i64)> {
        let may_interrupt =
            |key, run: &Run| !run.is_after_repair && !run.is_waiting && !self.divergences.contains_key(key);
        let may_begin = |(key, _): &(_, _)| self.run.as_ref().is_none_or(|run| may_interrupt(*key, run));
        self.repairs.iter().filter(may_begin).map(|(key, check)| (*key, check.due_ms)).min_by_key(|(_, due_ms)| *due_ms)
    }

    /// It is computed from the settings, which may change meanwhile.
    fn next_step_ms(&self, config: &NodeConfig) -> i64 {
        let Step { begun_ms, took_ms, cost_bytes } = self.last_step;
        let after =
            |cost_bytes| begun_ms.saturating_add(step_interval_ms(cost_bytes, took_ms, self.total_bytes, config));
        match &self.run {
            Some(run) if run.is_waiting => i64::MAX,
            Some(run) if run.retries > 0 => begun_ms + took_ms + RETRY_MS,
            Some(run) if run.is_after_repair => after(cost_bytes / REPAIR_SPEEDUP),
            Some(_) => after(cost_bytes),
            None if !config.zwirn_scrub_enable => i64::MAX,
            None if !self.queue.is_empty() => 0,
            None => self.round_begun_ms.unwrap_or(0).saturating_add(pass_interval_ms(config)),
        }
    }

    /// Replicas rarely diverge while their brokers run, so the pause doubles with each comparison, and grows eightfold for
    /// a log without new records. It ends within the scrub's period.
    fn is_due(&self, key: PartitionKey, partition: &Partition, world: &World<'_>) -> bool {
        let Some(last) = self.history.get(&key).filter(|last| last.membership == membership(key, world)) else {
            return true;
        };
        let pause_ms = match partition.last_stable_offset() == last.end_offset {
            _ if self.divergences.contains_key(&key) => {
                pass_interval_ms(world.config).saturating_mul(RECHECK_INTERVALS)
            }
            true => last.pause_ms.saturating_mul(4),
            false => last.pause_ms,
        };
        world.now.mono_ms - last.at_ms >= pause_ms.min(world.config.zwirn_scrub_period_ms / 2)
    }

    fn record(&mut self, run: &Run, world: &World<'_>) {
        let (at_ms, membership) = (world.now.mono_ms, run.membership);
        let last = self.history.get(&run.key).filter(|last| last.membership == membership);
        let pause_ms = last.map_or(0, |last| 2 * (at_ms - last.at_ms)).max(pass_interval_ms(world.config));
        self.history.insert(run.key, LastComparison { membership, end_offset: run.end_offset, at_ms, pause_ms });
    }

    /// Compares offsets that a repair has rewritten with the other in-sync replicas, as soon as this one is in sync. It then
    /// logs that the replica is repaired, reports the difference, or says that no replica could be compared. A compacted
    /// log is compared as a whole.
    pub fn compare_after_repair(
        &mut self,
        key: PartitionKey,
        offsets: Range<Offset>,
        table: &ReplicaTable,
        scrub: &mut Scrub,
        world: &World<'_>,
    ) {
        let Some(log) = table.log(key) else { return };
        let mut offsets = offsets.start.max(Offset::ZERO)..offsets.end.min(log.end_offset());
        if let Some(earlier) = self.repairs.get(&key) {
            offsets = offsets.start.min(earlier.offsets.start)..offsets.end.max(earlier.offsets.end);
        }
        self.repairs.insert(key, RepairCheck { offsets, due_ms: world.now.mono_ms, attempts: 0 });
        self.run.iter_mut().filter(|run| run.key == key).for_each(|run| run.is_cancelled = true);
        scrub.wake();
    }

    /// Returns the time at which there is work again.
    pub fn poll(&mut self, cx: &mut RepairContext<'_>, world: &World<'_>) -> i64 {
        let now_ms = world.now.mono_ms;
        self.round_begun_ms.get_or_insert(now_ms);
        self.forget_divergences(cx.table, world);
        loop {
            self.drop_outdated_run(cx.table, world);
            let step_ms = self.next_step_ms(world.config);
            let repair = self.next_repair();
            match repair {
                Some((key, due_ms)) if due_ms <= now_ms => self.begin_repair_check(key, cx.table, world),
                _ if step_ms > now_ms => return repair.map_or(step_ms, |(_, due_ms)| due_ms.min(step_ms)),
                _ if self.run.is_some() => self.request_digest(cx, world),
                _ => match self.queue.pop_front() {
                    Some(key) => self.begin_background_comparison(key, cx.table, world),
                    None => self.begin_round(cx.table, world),
                },
            }
        }
    }

    /// The gauge counts a partition only while this broker keeps comparing it and the offsets are in its log.
    fn forget_divergences(&mut self, table: &ReplicaTable, world: &World<'_>) {
        let Comparisons { divergences, repairs, .. } = self;
        divergences.retain(|key, divergence| {
            let Some(partition) = table.partition(*key) else { return false };
            let is_compared = repairs.contains_key(key) || (partition.is_leader() && world.config.zwirn_scrub_enable);
            let has_peer = |id: &NodeId| *id != world.config.node_id && partition.state().replicas.contains(id);
            is_compared
                && divergence.end_offset > partition.log().local_start()
                && divergence.brokers.iter().any(has_peer)
        });
    }

    fn drop_outdated_run(&mut self, table: &ReplicaTable, world: &World<'_>) {
        let is_outdated = self.run.as_ref().is_some_and(|run| {
            let is_same =
                |p: &Partition| (p.leader_epoch(), p.log().config().compact) == (run.leader_epoch, run.is_compacted);
            let is_wanted = !run.is_cancelled && (run.is_after_repair || world.config.zwirn_scrub_enable);
            !(run.is_waiting || (is_wanted && table.partition(run.key).is_some_and(|p| is_same(&p))))
        });
        if is_outdated {
            self.run = None;
        }
    }

    fn begin_round(&mut self, table: &ReplicaTable, world: &World<'_>) {
        let (mut queue, mut total_bytes) = (VecDeque::new(), 0);
        for (key, partition) in table.leaders().filter(|(_, partition)| has_something_to_compare(partition)) {
            total_bytes += (partition.log().size_bytes() + FILE_COST_BYTES) * partition.state().isr.len() as u64;
            queue.extend(self.is_due(key, &partition, world).then_some(key));
        }
        // A broker that restarts often must not always begin with the same partitions.
        queue.rotate_left((world.now.wall_ms as u64 % queue.len().max(1) as u64) as usize);
        self.history.retain(|key, _| table.get(*key).is_some_and(|replica| replica.partition.is_leader()));
        (self.queue, self.total_bytes, self.round_begun_ms) = (queue, total_bytes, Some(world.now.mono_ms));
    }

    fn begin_background_comparison(&mut self, key: PartitionKey, table: &ReplicaTable, world: &World<'_>) {
        let is_ready = |p: &Partition| p.is_leader() && has_something_to_compare(p) && !p.log().knows_of_damage();
        if let Some(partition) = table.partition(key).filter(|p| is_ready(p)) {
            let offsets = partition.log().local_start()..partition.last_stable_offset();
            self.run = Some(new_run(key, &partition, offsets, world));
        }
    }

    fn begin_repair_check(&mut self, key: PartitionKey, table: &mut ReplicaTable, world: &World<'_>) {
        let Some(check) = self.repairs.get_mut(&key) else { return };
        check.due_ms = world.now.mono_ms + RETRY_MS;
        let Some(partition) = table.partition_mut(key) else {
            return self.repairs.retain(|other, _| *other != key || table.is_lent(key));
        };
        let (isr, stable) = (&partition.state().isr, partition.last_stable_offset());
        let end = check.offsets.end.min(partition.log().end_offset());
        if partition.state().replicas.len() == 1 {
            self.give_up_repair_check(key, "the partition has no other replica", table);
        } else if !isr.contains(&world.config.node_id) {
            // The replica is catching up, which takes as long as it needs.
        } else if isr.len() == 1 {
            self.retry_repair_check(key, "no other replica is in sync", table, world);
        } else if partition.high_watermark() < end {
            self.retry_repair_check(key, "the offsets are not committed", table, world);
        } else if stable < end {
            self.retry_repair_check(key, "a transaction is still open among the offsets", table, world);
        } else {
            let run = new_run(key, partition, check.offsets.start..end, world);
            let interrupted = self.run.replace(Run { is_after_repair: true, ..run });
            self.queue.extend(interrupted.map(|run| run.key));
        }
    }

    fn retry_repair_check(&mut self, key: PartitionKey, reason: &str, table: &ReplicaTable, world: &World<'_>) {
        let Some(check) = self.repairs.get_mut(&key) else { return };
        check.due_ms = world.now.mono_ms + (RETRY_MS << check.attempts).min(REPAIR_BACKOFF_MAX_MS);
        check.attempts += 1;
        if check.attempts >= REPAIR_ATTEMPTS_MAX {
            self.give_up_repair_check(key, reason, table);
        }
    }

    fn give_up_repair_check(&mut self, key: PartitionKey, reason: &str, table: &ReplicaTable) {
        self.repairs.remove(&key);
        let Some(partition) = table.partition(key) else { return };
        tracing::warn!(
            topic = %partition.topic,
            partition = key.partition,
            reason,
            "the repair has ended, but no other replica could be compared with this one; run zwirn verify before you purge the quarantine"
        );
    }

    fn request_digest(&mut self, cx: &mut RepairContext<'_>, world: &World<'_>) {
        let Some(run) = &mut self.run else { return };
        let Some((broker, query)) = run.comparison.as_ref().and_then(|comparison| comparison.next_query()) else {
            return self.end_comparison(cx.table, cx.outcomes, world);
        };
        run.is_waiting = true;
        self.last_step = Step { begun_ms: world.now.mono_ms, took_ms: 0, cost_bytes: 0 };
        let PartitionKey { topic_id, partition } = run.key;
        let (leader_epoch, is_after_repair) = (run.leader_epoch, run.is_after_repair);
        let request = DigestRequest { topic_id, partition, leader_epoch, is_after_repair, query };
        if broker != world.config.node_id {
            let unknown_tags = UnknownTags::one(chronicle::DIGEST_TAG, &request.encode());
            let request = DescribeClusterRequest { unknown_tags, ..Default::default() };
            cx.outcomes.push(Outcome::Send(PeerRequest::Digest { broker, request }));
        } else if let Err(refusal) = read_digest(&request, ComparisonTask::OwnDigest, cx, world) {
            self.on_digest(Err(refusal), cx.upkeep.scrub_mut(), cx.outcomes, world);
        }
    }

    pub fn on_work_done(
        &mut self,
        task: ComparisonTask,
        output: Output,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        match (task, output, &mut self.run) {
            (ComparisonTask::PeerDigest(key, reply), Output::Digest(read), _) => {
                cx.outcomes.push(Outcome::Digest(reply, Box::new(finish_digest(key, *read, cx.table))));
            }
            (ComparisonTask::OwnDigest, Output::Digest(read), Some(run)) => {
                let key = run.key;
                self.on_digest(finish_digest(key, *read, cx.table), cx.upkeep.scrub_mut(), cx.outcomes, world);
            }
            (ComparisonTask::Merge, Output::Merge(comparison), Some(run)) => {
                (run.comparison, run.is_waiting) = (Some(comparison), false);
                cx.upkeep.scrub_mut().wake();
            }
            _ => unreachable!("a run stays until its work is done"),
        }
    }

    /// `answer` is the version and body of the response, or `None` if the request failed.
    pub fn on_peer_digest(
        &mut self,
        answer: Option<(i16, &[u8])>,
        scrub: &mut Scrub,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let result = answer.ok_or(DigestRefusal::NotReady).and_then(|(version, body)| {
            let response: DescribeClusterResponse<'_> =
                decode_all(body, version).map_err(|_| DigestRefusal::Unsupported)?;
            Digest::decode_response(response.unknown_tags.get(chronicle::DIGEST_TAG).ok_or(DigestRefusal::Unsupported)?)
        });
        self.on_digest(result, scrub, outcomes, world);
    }

    fn on_digest(
        &mut self,
        result: Result<Digest, DigestRefusal>,
        scrub: &mut Scrub,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        scrub.wake();
        let Comparisons { run: Some(run), last_step, .. } = self else { return };
        let Some((broker, query)) = run.comparison.as_ref().and_then(|comparison| comparison.next_query()) else {
            return;
        };
        last_step.took_ms = world.now.mono_ms - last_step.begun_ms;
        last_step.cost_bytes = FILE_COST_BYTES + result.as_ref().map_or(0, Digest::bytes);
        if result == Err(DigestRefusal::NotReady) && run.retries < RETRIES_MAX {
            (run.retries, run.is_waiting) = (run.retries + 1, false);
            return;
        }
        let Some(mut comparison) = run.comparison.take() else { return };
        run.retries = 0;
        match result.and_then(|digest| digest.answers(&query).then_some(digest).ok_or(DigestRefusal::Unsupported)) {
            Ok(digest) => comparison.on_digest(digest),
            Err(refusal) => {
                run.refusals.push((broker, refusal));
                comparison.on_unreadable(None, "");
            }
        }
        outcomes.push(Outcome::Run(Task::Compare(ComparisonTask::Merge), Job::Merge(comparison)));
    }

    fn end_comparison(&mut self, table: &mut ReplicaTable, outcomes: &mut Vec<Outcome>, world: &World<'_>) {
        let Some(mut run) = self.run.take() else { return };
        let Some(mut report) = run.comparison.take().map(|comparison| comparison.into_report()) else { return };
        // A broker's digests say whether its log has a cleaner offset.
        report.rule_out_compaction();
        // A replica that has dropped out may have learned of its damage meanwhile.
        let was_read = |id: &NodeId| run.brokers.contains(id) && run.refusals.iter().all(|(other, _)| other != id);
        report.differences.retain(|d| d.brokers.iter().any(was_read) && d.others.iter().any(was_read));
        let is_complete = was_read(&world.config.node_id) && run.brokers.len() > run.refusals.len() + 1;
        self.completed += u64::from(is_complete);
        if !run.is_after_repair {
            self.record(&run, world);
        }
        if !report.differences.is_empty() {
            return self.report_difference(&run, &report, table, outcomes, world);
        }
        let Some(partition) = table.partition_mut(run.key) else { return };
        let (topic, replicas) = (&partition.topic, &partition.state().replicas);
        // The comparison after a repair may cover only a part of the log, and the leader's next one covers all of it.
        let is_decisive = is_complete && !(run.is_after_repair && partition.is_leader());
        let was_compared = |known: &Divergence| known.brokers.iter().filter(|id| replicas.contains(id)).all(was_read);
        if is_decisive && self.divergences.get(&run.key).is_some_and(was_compared) {
            self.divergences.remove(&run.key);
            tracing::info!(%topic, partition = run.key.partition, "the replicas have the same committed records again");
        }
        let unsupported = run.refusals.iter().filter(|(_, refusal)| *refusal == DigestRefusal::Unsupported).count();
        if !run.is_after_repair {
            return;
        }
        if is_complete {
            self.repairs.remove(&run.key);
            tracing::info!(%topic, partition = run.key.partition, "the replica is repaired");
        } else if unsupported + 1 == run.brokers.len() {
            self.give_up_repair_check(run.key, "the other in-sync replicas run Apache Kafka or give no digests", table);
        } else {
            self.retry_repair_check(run.key, "the replicas are damaged or do not answer", table, world);
        }
    }

    fn report_difference(
        &mut self,
        run: &Run,
        report: &Report,
        table: &ReplicaTable,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let all = &report.differences;
        if let Some(check) = self.repairs.get_mut(&run.key).filter(|_| run.is_after_repair) {
            check.due_ms = world.now.mono_ms + pass_interval_ms(world.config).saturating_mul(RECHECK_INTERVALS);
        }
        let is_involved = |id: &NodeId| all.iter().any(|d| d.brokers.contains(id) || d.others.contains(id));
        let brokers = run.brokers.iter().copied().filter(is_involved).collect();
        let first_offset = all.first().map_or(0, |difference| difference.offsets.start.0);
        let end_offset = all.iter().map(|difference| difference.offsets.end).max().unwrap_or(Offset::ZERO);
        let is_news = self.divergences.insert(run.key, Divergence { brokers, end_offset }).is_none();
        let Some(replica) = table.get(run.key).filter(|_| is_news) else { return };
        let mut named: Vec<String> = all.iter().take(NAMED_DIFFERENCES_MAX).map(ToString::to_string).collect();
        named.extend((all.len() > named.len()).then(|| format!("{} more ranges differ", all.len() - named.len())));
        let (topic, partition, last_offset) = (replica.partition.topic.clone(), run.key.partition, end_offset.0 - 1);
        let difference = named.join("; ");
        tracing::error!(
            topic,
            partition,
            first_offset,
            last_offset,
            difference,
            "the replicas have different committed records, and the broker changes none of them. Run zwirn verify, then stop the broker with the wrong replica, create an empty file zwirn-damage in the partition's directory and start it; see docs/repair.md"
        );
        let event = EventKind::ReplicasDiffer { topic, partition, first_offset, last_offset, difference };
        outcomes.push(Outcome::Event(event));
    }
}

fn membership(key: PartitionKey, world: &World<'_>) -> Membership {
    let Some(state) = world.image.partition(key.topic_id, key.partition) else { return (-1, -1) };
    let brokers = state.isr.iter().filter_map(|id| world.image.brokers.get(id));
    (state.partition_epoch, brokers.fold(0, |sum, broker| broker.epoch.wrapping_add(sum)))
}

fn has_something_to_compare(partition: &Partition) -> bool {
    partition.state().isr.len() > 1 && partition.log().local_start() < partition.last_stable_offset()
}

/// Has a worker read a digest for another broker. [`Outcome::Digest`] brings the result.
pub(in crate::replicas) fn serve_digest(
    request: &DigestRequest,
    reply: ReplyTo,
    cx: &mut RepairContext<'_>,
    world: &World<'_>,
) -> Result<(), DigestRefusal> {
    if !world.config.zwirn_scrub_enable && !request.is_after_repair {
        return Err(DigestRefusal::Unsupported);
    }
    read_digest(
        request,
        ComparisonTask::PeerDigest(PartitionKey::new(request.topic_id, request.partition), reply),
        cx,
        world,
    )
}

fn read_digest(
    request: &DigestRequest,
    task: ComparisonTask,
    cx: &mut RepairContext<'_>,
    world: &World<'_>,
) -> Result<(), DigestRefusal> {
    let is_in_sync = |partition: &Partition| {
        partition.leader_epoch() == request.leader_epoch && partition.state().isr.contains(&world.config.node_id)
    };
    let partition = cx
        .table
        .partition(PartitionKey::new(request.topic_id, request.partition))
        .filter(|_| cx.service.is_published());
    let partition = partition.filter(|p| is_in_sync(p)).ok_or(DigestRefusal::NotReady)?;
    let read = partition.log().plan_digest(request.query, partition.high_watermark())?;
    cx.outcomes.push(Outcome::Run(Task::Compare(task), Job::Digest(Box::new(read))));
    Ok(())
}

fn finish_digest(key: PartitionKey, read: DigestRead, table: &ReplicaTable) -> Result<Digest, DigestRefusal> {
    table.partition(key).ok_or(DigestRefusal::NotReady)?.log().finish_digest(read)
}

fn new_run(key: PartitionKey, partition: &Partition, offsets: Range<Offset>, world: &World<'_>) -> Run {
    // The peers come first, so that nothing is read here if they all run Apache Kafka.
    let mut brokers = partition.state().isr.clone();
    brokers.sort_by_key(|id| *id == world.config.node_id);
    let (is_compacted, end_offset) = (partition.log().config().compact, offsets.end);
    let plan = ComparisonPlan { brokers: brokers.clone(), offsets, is_compacted, keys_max: KEYS_MAX };
    Run {
        key,
        leader_epoch: partition.leader_epoch(),
        is_compacted,
        is_after_repair: false,
        brokers,
        membership: membership(key, world),
        end_offset,
        comparison: Some(Box::new(Comparison::new(plan))),
        is_waiting: false,
        is_cancelled: false,
        retries: 0,
        refusals: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use metadata::MetadataImage;

    use super::*;
    use crate::replicas::tests::{append, config, key, table, world};

    #[test]
    fn two_repairs_of_a_log_share_one_check_that_ends_after_its_last_attempt() {
        let (image, config) = (MetadataImage::default(), config(""));
        let (mut table, world) = (table(&config, &[&[1]]), world(&image, &config, 0));
        (0..5).for_each(|_| _ = append(&mut table, 0));
        let (mut comparisons, mut scrub) = (Comparisons::default(), Scrub::new(1, Default::default()));
        for offsets in [Offset(3)..Offset(9), Offset(1)..Offset(2)] {
            comparisons.compare_after_repair(key(0), offsets, &table, &mut scrub, &world);
        }
        assert_eq!(comparisons.repairs[&key(0)].offsets, Offset(1)..Offset(5));
        for _ in 1..REPAIR_ATTEMPTS_MAX {
            comparisons.retry_repair_check(key(0), "no other replica is in sync", &table, &world);
        }
        assert_eq!(comparisons.next_repair(), Some((key(0), REPAIR_BACKOFF_MAX_MS)));
        comparisons.retry_repair_check(key(0), "no other replica is in sync", &table, &world);
        assert_eq!(comparisons.next_repair(), None);
    }
}

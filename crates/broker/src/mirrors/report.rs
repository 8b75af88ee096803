//! This broker's report of the mirrors, for `zwirn mirror`, `zwirn why`, the page, the metrics and the other brokers.

use std::collections::BTreeMap;

use chronicle::mirrors::State;
use chronicle::{EventKind, Query};
use metadata::image::Topic;
use metadata::mirror::settings::is_secret;
use metadata::mirror::{MirrorReport, MirrorSettings, PartitionReport, PartitionState, TopicReport, TopicState};
use protocol::{LeaderEpoch, PartitionKey};
use replication::{Access, Partition};

use super::fault::Fault;
use super::{Mirror, Mirrors, promotion};
use crate::replicas::Replicas;
use crate::world::World;

/// The lag is unknown once the source's last answer is older than this.
const FRESH_MS: i64 = 5_000;
const DAMAGED: &str =
    "the copy is damaged; if no replica repairs it, replay its quarantine and delete it here to copy it again";
/// One answer for `zwirn why` has this many of the most serious conditions.
const CONDITIONS_MAX: usize = 1_000;

impl Mirrors {
    /// `only` selects one mirror. The caller removes what its client may not see.
    pub fn report(&self, only: Option<&str>, replicas: &Replicas, world: &World<'_>) -> BTreeMap<String, MirrorReport> {
        let (stored, is_selected) = (&world.image.mirrors, |name: &str| only.is_none_or(|only| only == name));
        let mut reports = BTreeMap::new();
        for (name, values) in stored.settings.iter().filter(|(name, _)| is_selected(name)) {
            let settings = values.iter().map(|(key, value)| (key.clone(), (!is_secret(key)).then(|| value.clone())));
            reports.insert(name.clone(), MirrorReport { settings: settings.collect(), ..self.summary(name, world) });
        }
        let topics = stored
            .topics
            .iter()
            .map(|(id, topic)| (id, &topic.mirror))
            .chain(stored.fences.iter().map(|(id, fence)| (id, &fence.mirror)));
        for (id, name) in topics.filter(|(_, name)| is_selected(name)) {
            let topic = &world.image.topics[id];
            let entry = reports.entry(name.clone()).or_default().topics.entry(topic.name.clone());
            entry.or_insert_with(|| self.topic_report(name, topic, replicas, world));
        }
        reports
    }

    /// Returns the report of a mirror without its settings and topics. A stopped mirror no longer needs its source, so it has no problems.
    fn summary(&self, name: &str, world: &World<'_>) -> MirrorReport {
        let stored = &world.image.mirrors;
        let mut report = MirrorReport { is_running: stored.is_running(name), ..Default::default() };
        match self.by_name.get(name) {
            Some(mirror) => {
                mirror.rounds.add_to(&mut report, world);
                if !report.is_running {
                    (report.problems, report.topic_problems) = Default::default();
                } else if let Some(why) = mirror.source.problem() {
                    report.problems = vec![why.to_owned()];
                }
            }
            None => report.problems.extend(MirrorSettings::parse(&stored.settings[name]).err()),
        }
        report
    }

    /// Like [`Mirrors::report`], but with only the partitions that this broker leads, and without settings and cuts.
    pub fn status(&self, replicas: &Replicas, world: &World<'_>) -> BTreeMap<String, MirrorReport> {
        let stored = &world.image.mirrors;
        let names = stored.settings.keys().filter(|_| replicas.is_published());
        let mut reports = BTreeMap::from_iter(names.map(|name| (name.clone(), self.summary(name, world))));
        let copies = stored.topics.iter().filter(|(id, _)| !stored.fences.contains_key(id));
        for (id, name) in copies
            .map(|(id, copy)| (id, &copy.mirror))
            .chain(stored.fences.iter().map(|(id, fence)| (id, &fence.mirror)))
        {
            let (topic, mut report) = (&world.image.topics[id], TopicReport::default());
            for (number, _) in topic.partitions.iter().filter(|(_, p)| p.leader == world.config.node_id) {
                let partition = report.partitions.entry(*number).or_default();
                fill(partition, PartitionKey::new(*id, *number), self.by_name.get(name), replicas, world);
            }
            if !report.partitions.is_empty() {
                reports.entry(name.clone()).or_default().topics.insert(topic.name.clone(), report);
            }
        }
        reports
    }

    /// `out` has the conditions of the replicas, whose open transactions may belong to a source.
    pub fn add_conditions(&self, out: &mut Vec<EventKind>, query: &Query, replicas: &Replicas, world: &World<'_>) {
        for condition in out.iter_mut() {
            if let EventKind::BlockingTransaction { topic, partition, .. } = condition
                && let Some(id) =
                    world.image.topic_ids.get(topic).filter(|id| !world.image.mirrors.fences.contains_key(id))
                && let Some(mirror) = world.image.mirrors.owner_of(PartitionKey::new(*id, *partition))
            {
                *condition = State::Transaction.condition(mirror, topic, vec![*partition], "");
            }
        }
        let (reports, mut found) = (self.status(replicas, world), BTreeMap::<_, Vec<i32>>::new());
        for (mirror, report) in &reports {
            let mut add = |state, topic, number: Option<i32>, problem| {
                found.entry((state, mirror, topic, problem)).or_default().extend(number)
            };
            report.problems.iter().for_each(|problem| add(State::Incomplete, "", None, problem.as_str()));
            for (topic, problem) in report.topic_problems.iter().filter(|(topic, _)| query.has_topic(topic)) {
                add(State::TopicFailed, topic, None, problem);
            }
            for (topic, number, partition) in report.partitions().filter(|(topic, ..)| query.has_topic(topic)) {
                let problem = partition.problem.as_ref().filter(|problem| !report.problems.contains(problem));
                match (partition.state, problem.map_or("", String::as_str)) {
                    (PartitionState::Unknown | PartitionState::Stopped, _) => {}
                    (PartitionState::Fenced, _) => add(State::Fenced, topic, None, ""),
                    (PartitionState::Paused, _) => add(State::Paused, topic, None, ""),
                    (PartitionState::Failed, problem) => add(State::Failed, topic, Some(number), problem),
                    (PartitionState::Stopping, problem) => add(State::Stopping, topic, Some(number), problem),
                    // A working copy is no problem of the cluster.
                    (_, "") if query.topics.is_empty() => {}
                    (_, "") => add(State::ReadOnly, topic, None, ""),
                    (_, problem) => add(State::Waiting, topic, Some(number), problem),
                }
            }
        }
        out.extend((found.len() > CONDITIONS_MAX).then_some(EventKind::ReportTruncated { has_more_groups: false }));
        for ((state, mirror, topic, problem), partitions) in found.into_iter().take(CONDITIONS_MAX) {
            out.push(state.condition(mirror, topic, partitions, problem));
        }
    }

    fn topic_report(&self, name: &str, topic: &Topic, replicas: &Replicas, world: &World<'_>) -> TopicReport {
        let stored = &world.image.mirrors;
        let copy = stored.topics.get(&topic.id).filter(|copy| copy.mirror == name);
        let fence = stored.fences.get(&topic.id).filter(|fence| fence.mirror == name);
        let state = copy.map(|copy| copy.state);
        let partitions = topic.partitions.iter().map(|(number, p)| {
            let mut report = PartitionReport { leader: p.leader, leader_epoch: p.leader_epoch, ..Default::default() };
            fill(&mut report, PartitionKey::new(topic.id, *number), self.by_name.get(name), replicas, world);
            (*number, report)
        });
        let cuts = stored.cuts.range(PartitionKey::topic_range(topic.id));
        let cuts = cuts.filter(|(_, cut)| state.is_some() && cut.offset.is_known());
        TopicReport {
            id: topic.id,
            source_id: copy.map(|copy| copy.source_id).unwrap_or_default(),
            state,
            is_fenced: fence.is_some(),
            fence_destination: fence.map(|fence| fence.destination.clone()).unwrap_or_default(),
            partitions: partitions.collect(),
            cuts: cuts.map(|(key, cut)| (key.partition, cut.clone())).collect(),
        }
    }
}

/// Adds what only the partition's leader knows.
fn fill(
    report: &mut PartitionReport,
    key: PartitionKey,
    mirror: Option<&Mirror>,
    replicas: &Replicas,
    world: &World<'_>,
) {
    let answer = replicas.source_answer(key).filter(|(_, ms)| world.now.mono_ms - ms <= FRESH_MS);
    let Ok(partition) = replicas.leader_for_reads(key, world.image) else { return };
    let (log, high_watermark) = (partition.log(), partition.high_watermark());
    (report.log_start, report.log_end) = (log.log_start_offset(), log.end_offset());
    (report.high_watermark, report.last_stable_offset) = (high_watermark, partition.last_stable_offset());
    (report.deleted_end, report.size_bytes) = (log.user_deleted_end(), log.size_bytes() as i64);
    report.last_epoch = log.epochs().epoch_at(high_watermark - 1).unwrap_or(LeaderEpoch::NONE);
    let is_paused =
        world.image.mirrors.topics.get(&key.topic_id).is_some_and(|topic| topic.state == TopicState::Paused);
    let fault = mirror.and_then(|mirror| mirror.partitions.fault(key));
    let explain = |fault: &Fault| fault.explain(key, world.image);
    let is_damaged =
        log.damage().is_some() || log.damaged_ranges().next().is_some() || log.unreadable_segments().next().is_some();
    let damage = is_damaged.then_some(DAMAGED);
    (report.state, report.problem) = match (partition.access(), answer.zip(partition.source())) {
        (Access::Writable, _) => (PartitionState::Stopped, None),
        (Access::Fenced, _) => (PartitionState::Fenced, None),
        (Access::Promoting, _) => (PartitionState::Stopping, promotion::obstacle(&partition).map(str::to_owned)),
        (Access::Mirror, _) if is_paused => (PartitionState::Paused, damage.map(str::to_owned)),
        (Access::Mirror, Some(((end, _), source))) if !fault.is_some_and(Fault::is_missed_cleaning) => {
            // A response of Apache Kafka can have records beyond its high watermark.
            report.source_offset = Some(end.max(report.log_end));
            report.lag_ms = Some(source.lag.lag_ms(high_watermark, world.now));
            let problem = promotion::obstacle(&partition).filter(|_| partition.is_under_min_isr());
            (PartitionState::Mirroring, damage.or(problem).map(str::to_owned))
        }
        _ if let Some(fault) = fault.filter(|fault| !fault.is_transient()) => {
            report.is_recoverable = fault.is_recoverable();
            report.diverges_at = if let Fault::Diverged(offset) = fault { Some(*offset) } else { None };
            (PartitionState::Failed, Some(explain(fault)))
        }
        _ => {
            let known = damage.or(mirror.and_then(|mirror| mirror.source.problem())).or_else(|| delay(&partition));
            (PartitionState::Connecting, known.map(str::to_owned).or(fault.map(explain)))
        }
    };
}

/// Explains why a fetch that has had a response gets no further.
fn delay(partition: &Partition) -> Option<&'static str> {
    let source = partition.source()?;
    match (source.last_answer?, source.unconfirmed) {
        ((end, _), Some(_)) => {
            (end < partition.log().end_offset()).then_some("the source's high watermark is below the copy's end")
        }
        _ => Some("the source is silent or throttles the mirror, or this cluster's disks are full or behind"),
    }
}

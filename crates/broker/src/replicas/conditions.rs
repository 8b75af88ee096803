//! Reports what is wrong with the partitions of this broker, for `zwirn why`.

use chronicle::{EventKind, Query};
use metadata::controller::{LogEnd, LogEndReport};
use metadata::image::{Partition, Topic};
use protocol::{NodeId, Offset, PartitionKey};

use super::throttles::{DIR_RATE, FOLLOWER_RATE, LEADER_RATE};
use super::{LogDirs, Repair, Replica, ReplicaTable, World};
use crate::settings::dynamic_configs;

/// A response has at most this many conditions of each kind.
const CONDITIONS_MAX: usize = 5_000;
/// At most this many of a partition's producers are examined.
const PRODUCERS_MAX: usize = 100;

pub(super) fn conditions(
    query: &Query,
    table: &ReplicaTable,
    dirs: &LogDirs,
    repair: &Repair,
    world: &World<'_>,
) -> Vec<EventKind> {
    let led =
        table.values().filter(|replica| replica.partition.is_leader() && query.has_topic(&replica.partition.topic));
    let mut out: Vec<EventKind> =
        led.clone().filter_map(|replica| under_min_isr(&replica)).take(CONDITIONS_MAX).collect();
    out.extend(led.clone().filter_map(|replica| blocking_transaction(&replica)).take(CONDITIONS_MAX));
    out.extend(led.clone().map(|replica| partition_end(&replica)).take(CONDITIONS_MAX));
    out.extend((led.count() > CONDITIONS_MAX).then_some(EventKind::ReportTruncated { has_more_groups: false }));
    let is_wanted =
        |key: &PartitionKey| table.partition(*key).is_some_and(|partition| query.has_topic(&partition.topic));
    let leaderless = leaderless_log_ends(table).map(|report| report.partition).filter(is_wanted);
    out.extend(leaderless.filter_map(|key| no_leader(key, world)).take(CONDITIONS_MAX));
    let topics = world.image.topics.values().filter(|topic| query.has_topic(&topic.name));
    out.extend(topics.flat_map(|topic| offline_partitions(topic, world)).take(CONDITIONS_MAX));
    out.extend(world.config.cluster_defaults.differing.iter().map(|(key, default)| EventKind::DefaultsDiffer {
        key: (*key).to_owned(),
        value: default.value.clone(),
        lenient: NodeId::to_wire(&default.lenient),
        overridden: NodeId::to_wire(&default.overridden),
    }));
    let count = dirs.offline_count() as i32;
    out.extend((count > 0).then_some(EventKind::DirectoriesOffline { count }));
    let count = dirs.online(world.config).filter(|index| dirs.space().is_full(*index)).count() as i32;
    out.extend((count > 0).then_some(EventKind::DirectoriesFull { count }));
    let damaged = repair.damage_reports(table).map(|(key, _)| key).filter(is_wanted);
    out.extend(damaged.filter_map(|key| damaged_replica(key, world)).take(CONDITIONS_MAX));
    let rates = [LEADER_RATE, FOLLOWER_RATE, DIR_RATE].map(|key| RateLimit::of(key, world));
    let replicas = table.values().filter(|replica| query.has_topic(&replica.partition.topic));
    out.extend(replicas.flat_map(|replica| throttled_moves(&replica, rates, world)).take(CONDITIONS_MAX));
    let [leader, follower, _] = rates.map(|limit| limit.map(|limit| limit.bytes_per_s));
    if (leader, follower) != (None, None) {
        let topics = world.image.topics.values().filter(|topic| query.has_topic(&topic.name));
        out.extend(topics.filter_map(|topic| idle_throttle(topic, leader, follower, table)).take(CONDITIONS_MAX));
    }
    out
}

/// The rates are this broker's limits as a leader and as a follower.
fn idle_throttle(
    topic: &Topic,
    leader_rate: Option<i64>,
    follower_rate: Option<i64>,
    table: &ReplicaTable,
) -> Option<EventKind> {
    let replicas = table.of_topic(topic.id).map(|replica| replica.throttled());
    let limits = replicas.flat_map(|throttled| {
        [leader_rate.filter(|_| throttled.leading), follower_rate.filter(|_| throttled.following)]
    });
    let bytes_per_s = limits.flatten().min()?;
    let partitions = topic.partitions.values();
    let out_of_sync = partitions.clone().map(|p| p.replicas.len().saturating_sub(p.isr.len())).sum::<usize>() as i32;
    let is_idle = !partitions.clone().any(|partition| partition.is_reassigning());
    is_idle.then(|| EventKind::IdleThrottle { topic: topic.name.clone(), bytes_per_s, out_of_sync })
}

/// Rule 17: the controller compares these log ends when no replica is known to be complete.
pub(super) fn leaderless_log_ends(table: &ReplicaTable) -> impl Iterator<Item = LogEndReport> {
    table.partitions().filter(|p| p.leader().is_none()).map(|p| {
        let ((_, _, epoch), offset) = (p.fetch_position(), p.log().plausible_end());
        let (end, deleted_end) = (LogEnd { epoch, offset }, p.log().user_deleted_end());
        LogEndReport { partition: p.key, leader_epoch: p.leader_epoch(), end, deleted_end }
    })
}

/// A throttle that is set for this broker.
#[derive(Clone, Copy)]
struct RateLimit {
    key: &'static str,
    bytes_per_s: i64,
    is_default: bool,
}

impl RateLimit {
    fn of(key: &'static str, world: &World<'_>) -> Option<RateLimit> {
        let configs = dynamic_configs(world.image, world.config);
        let bytes_per_s: i64 = configs.get(key)?.trim().parse().ok()?;
        let is_default = configs.broker.is_none_or(|own| !own.contains_key(key));
        (bytes_per_s < i64::MAX).then_some(RateLimit { key, bytes_per_s, is_default })
    }
}

/// `rates` are this broker's limits as a leader, as a follower and between its log directories.
fn throttled_moves(replica: &Replica, rates: [Option<RateLimit>; 3], world: &World<'_>) -> Vec<EventKind> {
    let (partition, log) = (&replica.partition, replica.partition.log());
    let Some(state) = world.image.partition(partition.key.topic_id, partition.key.partition) else { return Vec::new() };
    let copying = state.replicas.iter().filter(|id| state.is_reassigning() && !state.isr.contains(id));
    let copying = copying.filter(|id| !state.removing.contains(id));
    // The estimate assumes records of equal size.
    let bytes_after = |offset: Offset| {
        let (start, end) = (log.local_start(), log.end_offset());
        (log.size_bytes() as f64 * (end - offset.max(start)).max(0) as f64 / (end - start).max(1) as f64) as i64
    };
    let unsent = copying
        .clone()
        .map(|id| bytes_after(partition.follower_offsets(*id).map_or(Offset::ZERO, |offsets| offsets.end)));
    let is_sending = partition.is_leader() && replica.throttled().leading && copying.clone().next().is_some();
    let is_receiving = replica.throttled().following && copying.clone().any(|id| *id == world.config.node_id);
    let bytes_left = [
        is_sending.then(|| unsent.sum()),
        is_receiving.then_some(0),
        replica.future.as_ref().map(|future| bytes_after(future.log.end_offset())),
    ];
    let limits = rates.into_iter().zip(bytes_left).filter_map(|(limit, bytes_left)| limit.zip(bytes_left));
    let conditions = limits.map(|(RateLimit { key, bytes_per_s, is_default }, bytes_left)| EventKind::ThrottledMove {
        topic: partition.topic.clone(),
        partition: partition.key.partition,
        replicas: NodeId::to_wire(&state.replicas),
        key: key.to_owned(),
        bytes_per_s,
        is_default,
        bytes_left,
    });
    conditions.collect()
}

fn is_online(broker: NodeId, state: &Partition, world: &World<'_>) -> bool {
    world.image.brokers.get(&broker).is_some_and(|b| b.is_active() && b.has_online(state.directory_of(broker)))
}

fn offline_partitions(topic: &Topic, world: &World<'_>) -> impl Iterator<Item = EventKind> {
    let leaderless = topic.partitions.iter().filter(|(_, state)| !state.has_leader());
    let offline = leaderless.filter(|(_, state)| !state.replicas.iter().any(|id| is_online(*id, state, world)));
    offline.map(|(partition, state)| EventKind::NoReplicaOnline {
        topic: topic.name.clone(),
        partition: *partition,
        replicas: NodeId::to_wire(&state.replicas),
    })
}

fn no_leader(PartitionKey { topic_id: id, partition }: PartitionKey, world: &World<'_>) -> Option<EventKind> {
    let (topic, state) = (world.image.topics.get(&id)?.name.clone(), world.image.partition(id, partition)?);
    let is_absent = |id: &NodeId| world.image.brokers.contains_key(id) && !is_online(*id, state, world);
    // Without ELR, an available ISR member that does not lead may have lost records.
    let eligible = state.isr.iter().chain(&state.elr).copied().filter(is_absent).map(|id| id.0).collect();
    let absent = state.replicas.iter().copied().filter(is_absent).map(|id| id.0).collect();
    Some(EventKind::NoLeader { topic, partition, eligible, absent })
}

fn damaged_replica(PartitionKey { topic_id: id, partition }: PartitionKey, world: &World<'_>) -> Option<EventKind> {
    let (topic, state) = (world.image.topics.get(&id)?.name.clone(), world.image.partition(id, partition)?);
    let local = world.config.node_id;
    let delays_reassignment =
        !state.removing.is_empty() && !state.removing.contains(&local) && state.isr.contains(&local);
    Some(EventKind::DamagedReplica { topic, partition, delays_reassignment })
}

fn under_min_isr(replica: &Replica) -> Option<EventKind> {
    let partition = &replica.partition;
    partition.is_under_min_isr().then(|| EventKind::UnderMinIsr {
        topic: partition.topic.clone(),
        partition: partition.key.partition,
        isr: NodeId::to_wire(&partition.state().isr),
        replicas: NodeId::to_wire(&partition.state().replicas),
        min_isr: partition.effective_min_isr() as i32,
    })
}

fn blocking_transaction(replica: &Replica) -> Option<EventKind> {
    let partition = &replica.partition;
    let (first_offset, producer_id, _) = partition.log().producers().open_transactions().next()?;
    (first_offset < replica.watermark_samples()[1]).then(|| EventKind::BlockingTransaction {
        topic: partition.topic.clone(),
        partition: partition.key.partition,
        producer_id,
        first_offset: first_offset.0,
        blocked: partition.high_watermark() - first_offset,
    })
}

fn partition_end(replica: &Replica) -> EventKind {
    let partition = &replica.partition;
    let producers = partition.log().producers().highest(PRODUCERS_MAX);
    EventKind::PartitionEnd {
        topic: partition.topic.clone(),
        partition: partition.key.partition,
        log_start: partition.log().log_start_offset().0,
        high_watermark: partition.high_watermark().0,
        last_stable: partition.last_stable_offset().0,
        settled_end: replica.watermark_samples()[0].0,
        markers_max: producers.filter(|(_, producer)| producer.coordinator_epoch >= 0).count() as i64,
    }
}

//! The replicas' part in self-healing: the delays of the disks, the followers that an evacuation keeps out of the ISR,
//! and the clients that wait in vain.

use std::collections::BTreeSet;

use metadata::config::NodeConfig;
use metadata::health::ISR_MIN;
use metadata::image;
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{NodeId, PartitionKey};
use replication::{Partition, Reader};

use super::leading::handover::Handovers;
use super::{FetchWait, LogDirs, Purgatory, ReplicaTable, Sessions};
use crate::effect::ConnId;
use crate::health::PeerHealth;
use crate::world::World;

/// A follower's next fetch is overdue this long after the wait of its last one has ended.
const FETCH_OVERDUE_MS: i64 = 200;

/// Whether the controller would refuse to let the follower join. It may admit one to replace a member that is evacuated
/// too, so the leader asks in that case.
pub(super) fn is_kept_out(peers: &PeerHealth, id: NodeId, state: &image::Partition, min_isr: usize) -> bool {
    let is_evacuated = |id: &NodeId| is_evacuated(peers, *id, state);
    is_evacuated(&id) && state.isr.len() >= min_isr.max(ISR_MIN) && !state.isr.iter().any(is_evacuated)
}

fn is_evacuated(peers: &PeerHealth, id: NodeId, state: &image::Partition) -> bool {
    peers.evacuated.iter().any(|(broker, scope)| *broker == id && scope.covers(id, state))
}

/// Whether another broker may lead one of this broker's partitions of a topic by now. A successor stops fetching before
/// it takes over, so an overdue fetch shows that sooner than the probes do.
pub(super) fn may_be_replaced(topic: &str, sessions: &Sessions, peers: &PeerHealth, world: &World<'_>) -> bool {
    let is_overdue =
        |id: &NodeId| sessions.fetch_end_ms(*id).is_some_and(|ms| world.now.mono_ms - ms > FETCH_OVERDUE_MS);
    let partitions = world.image.topic(topic).into_iter().flat_map(|topic| topic.partitions.values());
    let mut led = partitions.filter(|partition| partition.leader == world.config.node_id);
    peers.may_be_replaced() || led.any(|partition| partition.isr.iter().any(is_overdue))
}

/// Returns the wait of the oldest write in each log directory. `flushes` has the running flushes with their start
/// times. One counts only if `flush.messages` makes a replicated partition wait for it.
pub(super) fn disk_delays(
    flushes: impl Iterator<Item = (PartitionKey, i64)>,
    config: &NodeConfig,
    table: &ReplicaTable,
    dirs: &LogDirs,
    now: Now,
) -> Vec<(Uuid, i64)> {
    let mut delays = (0..dirs.len()).map(|dir| dirs.write_delay_ms(dir, now)).collect::<Vec<i64>>();
    for (key, began_ms) in flushes {
        let Some(replica) = table.get(key) else { continue };
        let log = replica.partition.log();
        if log.needs_flush() && replica.partition.state().replicas.len() > 1 {
            let dir = log.swap().and_then(|swap| dirs.index_of(swap.awaited_path())).unwrap_or(replica.dir());
            delays[dir] = delays[dir].max(now.mono_ms - began_ms);
        }
    }
    dirs.online(config).map(|dir| (dirs[dir].id, delays[dir])).collect()
}

/// Whether this broker's replica is unlikely to get or commit further records, while another one may.
fn is_stranded(partition: &Partition, peers: &PeerHealth, world: &World<'_>) -> bool {
    let (local, isr, out_of_touch) = (world.config.node_id, &partition.state().isr, &peers.out_of_touch);
    let Some(leader) = partition.followed_leader() else {
        return partition.is_leader()
            && isr.len() > 1
            && isr.iter().all(|id| *id == local || out_of_touch.contains(id));
    };
    // A consumer may read from a follower (KIP-392), and returns to the leader when its connection closes.
    let state = world.image.partition(partition.key.topic_id, partition.key.partition);
    out_of_touch.contains(&leader) || (!isr.contains(&local) && state.is_some_and(|p| is_evacuated(peers, local, p)))
}

/// Returns the partitions for which clients wait in vain. This broker has been replaced as the leader of those in `lost`,
/// but its metadata do not show that yet.
pub(super) fn stranded_partitions(
    lost: &BTreeSet<PartitionKey>,
    table: &ReplicaTable,
    peers: &PeerHealth,
    world: &World<'_>,
) -> BTreeSet<PartitionKey> {
    let stranded = table.iter().filter(|(key, r)| lost.contains(key) || is_stranded(&r.partition, peers, world));
    stranded.map(|(key, _)| *key).collect()
}

/// Returns the connections on which a produce request or a consumer's fetch waits for one of these partitions.
pub(super) fn waiting_clients(
    keys: &BTreeSet<PartitionKey>,
    purgatory: &mut Purgatory,
    handovers: &Handovers,
) -> BTreeSet<ConnId> {
    // A replaced leader that knows its successor has a better answer for its producers (rule 19).
    let led = keys.iter().filter(|key| !handovers.is_checking(**key));
    let mut stranded: BTreeSet<ConnId> = led.flat_map(|key| purgatory.producers_of(*key)).collect();
    let reads_any = |wait: &FetchWait| wait.source.inspect(|session| session.keys().any(|key| keys.contains(&key)));
    purgatory.fetches().for_each(|wait| {
        if matches!(wait.reader, Reader::Consumer { .. }) && reads_any(wait) == Some(true) {
            stranded.extend(wait.reply.to.conn());
        }
    });
    stranded
}

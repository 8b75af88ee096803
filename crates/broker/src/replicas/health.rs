//! The replicas' part in self-healing: the delays of the disks, the followers that an evacuation keeps out of the ISR,
//! and the clients that wait in vain.

use std::collections::BTreeSet;

use metadata::config::NodeConfig;
use metadata::health::ISR_MIN;
use metadata::image;
use protocol::PartitionKey;
use protocol::time::Now;
use protocol::wire::Uuid;
use replication::{Partition, Reader};

use super::{FetchWait, Replicas};
use crate::effect::ConnId;
use crate::health::PeerHealth;
use crate::world::World;

/// A follower's next fetch is overdue this long after the wait of its last one has ended.
const FETCH_OVERDUE_MS: i64 = 200;

/// Whether the controller would refuse to let the follower join. It may admit one to replace a member that is evacuated
/// too, so the leader asks in that case.
pub(super) fn is_kept_out(peers: &PeerHealth, id: i32, state: &image::Partition, min_isr: usize) -> bool {
    let is_evacuated = |id: &i32| is_evacuated(peers, *id, state);
    is_evacuated(&id) && state.isr.len() >= min_isr.max(ISR_MIN) && !state.isr.iter().any(is_evacuated)
}

fn is_evacuated(peers: &PeerHealth, id: i32, state: &image::Partition) -> bool {
    peers.evacuated.iter().any(|(broker, scope)| *broker == id && scope.covers(id, state))
}

impl Replicas {
    /// Whether another broker may lead one of this broker's partitions of a topic by now. A successor stops fetching before
    /// it takes over, so an overdue fetch shows that sooner than the probes do.
    pub fn may_be_replaced(&self, topic: &str, world: &World<'_>) -> bool {
        let is_overdue =
            |id: &i32| self.sessions.fetch_end_ms(*id).is_some_and(|ms| world.now.mono_ms - ms > FETCH_OVERDUE_MS);
        let partitions = world.image.topic(topic).into_iter().flat_map(|topic| topic.partitions.values());
        let mut led = partitions.filter(|partition| partition.leader == world.config.node_id);
        self.peers.may_be_replaced() || led.any(|partition| partition.isr.iter().any(is_overdue))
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

    /// Returns the wait of the oldest write in each log directory. `flushes` has the running flushes with their start
    /// times. One counts only if `flush.messages` makes a replicated partition wait for it.
    pub fn disk_delays(
        &self,
        flushes: impl Iterator<Item = (PartitionKey, i64)>,
        config: &NodeConfig,
        now: Now,
    ) -> Vec<(Uuid, i64)> {
        let mut delays = (0..self.dirs.len()).map(|dir| self.dirs.write_delay_ms(dir, now)).collect::<Vec<i64>>();
        for (key, began_ms) in flushes {
            let Some(replica) = self.table.get(key) else { continue };
            if replica.partition.log().needs_flush() && replica.partition.state().replicas.len() > 1 {
                delays[replica.dir()] = delays[replica.dir()].max(now.mono_ms - began_ms);
            }
        }
        self.dirs.online(config).map(|dir| (self.dirs[dir].id, delays[dir])).collect()
    }

    /// Whether this broker's replica is unlikely to get or commit further records, while another one may.
    fn is_stranded(&self, partition: &Partition, world: &World<'_>) -> bool {
        let (local, isr, out_of_touch) = (world.config.node_id, &partition.state().isr, &self.peers.out_of_touch);
        let Some(leader) = partition.followed_leader() else {
            return partition.is_leader()
                && isr.len() > 1
                && isr.iter().all(|id| *id == local || out_of_touch.contains(id));
        };
        // A consumer may read from a follower (KIP-392), and returns to the leader when its connection closes.
        let state = world.image.partition(partition.key.topic_id, partition.key.partition);
        out_of_touch.contains(&leader)
            || (!isr.contains(&local) && state.is_some_and(|p| is_evacuated(&self.peers, local, p)))
    }

    /// Returns the partitions for which clients wait in vain. This broker has been replaced as the leader of those in `lost`,
    /// but its metadata do not show that yet.
    pub fn stranded_partitions(&self, lost: &BTreeSet<PartitionKey>, world: &World<'_>) -> BTreeSet<PartitionKey> {
        let stranded = self.table.iter().filter(|(key, r)| lost.contains(key) || self.is_stranded(&r.partition, world));
        stranded.map(|(key, _)| *key).collect()
    }

    /// Returns the connections on which a produce request or a consumer's fetch waits for one of these partitions.
    pub fn waiting_clients(&mut self, keys: &BTreeSet<PartitionKey>) -> BTreeSet<ConnId> {
        // A replaced leader that knows its successor has a better answer for its producers (rule 19).
        let led = keys.iter().filter(|key| !self.handovers.is_checking(**key));
        let mut stranded: BTreeSet<ConnId> = led.flat_map(|key| self.purgatory.producers_of(*key)).collect();
        let reads_any = |wait: &FetchWait| wait.source.inspect(|session| session.keys().any(|key| keys.contains(&key)));
        self.purgatory.fetches().for_each(|wait| {
            if matches!(wait.reader, Reader::Consumer { .. }) && reads_any(wait) == Some(true) {
                stranded.extend(wait.reply.to.conn());
            }
        });
        stranded
    }
}

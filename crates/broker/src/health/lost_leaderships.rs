//! Tells a broker which leaderships it has lost while it cannot read the metadata log, because it is cut off from the
//! controller or its disk hangs. Its peers put that into their answers to its probes.

use std::collections::{BTreeMap, VecDeque};

use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{NodeId, Offset, PartitionKey};

use crate::peers::Probe;

/// The number of leader changes that a node remembers for its peers, and that it accepts from them.
const CHANGES_MAX: usize = 10_000;
/// A healthy broker replays a change within this time after a peer has done so.
const REPLAY_MS: i64 = 400;

#[derive(Default)]
pub(super) struct LostLeaderships {
    /// The latest leader changes in log order, each with its offset and the previous leader.
    of_all: VecDeque<(Offset, NodeId, PartitionKey)>,
    /// The changes that replace this broker and that it has not replayed, each with its offset and the time of the news.
    own: BTreeMap<PartitionKey, (Offset, i64)>,
}

impl LostLeaderships {
    pub fn on_leader_replaced(&mut self, key: PartitionKey, leader: NodeId, offset: Offset) {
        if self.of_all.len() == CHANGES_MAX {
            self.of_all.pop_front();
        }
        self.of_all.push_back((offset, leader, key));
    }

    /// The leaderships that the probe's sender has lost without knowing it.
    pub fn of_sender(&self, probe: Probe) -> Vec<(PartitionKey, Offset)> {
        let unknown = self.of_all.iter().rev().take_while(|(offset, ..)| *offset > probe.offset);
        unknown.filter(|(_, leader, _)| *leader == probe.sender).map(|(offset, _, key)| (*key, *offset)).collect()
    }

    pub fn on_answer(&mut self, lost: Vec<(PartitionKey, Offset)>, now: Now) {
        for (key, offset) in lost {
            if self.own.len() < CHANGES_MAX {
                self.own.entry(key).or_insert((offset, now.mono_ms));
            }
        }
    }

    pub fn on_applied(&mut self, applied: Offset) {
        self.own.retain(|_, (offset, _)| *offset > applied);
    }

    pub fn is_own(&self, key: PartitionKey) -> bool {
        self.own.contains_key(&key)
    }

    pub fn any_own(&self, topic_id: Uuid) -> bool {
        self.own.keys().any(|key| key.topic_id == topic_id)
    }

    /// The partitions that this broker believes to lead although it has been replaced.
    pub fn own(&self, now: Now) -> impl Iterator<Item = PartitionKey> {
        self.own.iter().filter(move |(_, (_, since_ms))| now.mono_ms - since_ms >= REPLAY_MS).map(|(key, _)| *key)
    }
}

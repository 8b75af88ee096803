//! Loads a group coordinator or a share coordinator from arbitrary records. The input is `([key len u16][key][has value
//! u8][value len u16][value])*`.

use coordinator::share_state::{ShareStateConfig, ShareStateShard};
use coordinator::{ClusterView, GroupConfig, GroupSettings, GroupShard, Shard, StreamsSettings, Token};
use protocol::LeaderEpoch;
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::golden;
use crate::input::{Input, Output};
use crate::memory::Bound;

const BOUND: Bound = Bound { base: 64 << 10, per_byte: 1024 };
pub const NOW: Now = Now { mono_ms: 1_000_000, wall_ms: 1_795_409_260_000 };

/// A cluster with the one topic that the recorded groups have consumed. The number is that of its partitions.
pub struct OneTopic(pub i32);

pub const TOPIC: &str = "grp-in";
const CLUSTER: OneTopic = OneTopic(2);

impl ClusterView for OneTopic {
    fn version(&self) -> i64 {
        1
    }

    fn topic_id(&self, name: &str) -> Option<Uuid> {
        (name == TOPIC).then(|| Uuid::reserved(7))
    }

    fn topic_name(&self, id: Uuid) -> Option<&str> {
        (id == Uuid::reserved(7)).then_some(TOPIC)
    }

    fn partition_count(&self, id: Uuid) -> Option<i32> {
        (id == Uuid::reserved(7)).then_some(self.0)
    }

    fn leader_epoch(&self, _: Uuid, _: i32) -> Option<LeaderEpoch> {
        Some(LeaderEpoch::ZERO)
    }

    fn partition_racks(&self, _: Uuid, _: i32) -> Vec<&str> {
        Vec::new()
    }

    fn topic_names(&self) -> Box<dyn Iterator<Item = &str> + '_> {
        Box::new(std::iter::once(TOPIC))
    }

    fn group_settings(&self, _: &str) -> GroupSettings {
        GroupSettings::default()
    }

    fn share_settings(&self, _: &str) -> GroupSettings {
        GroupSettings::default()
    }

    fn streams_settings(&self, _: &str) -> StreamsSettings {
        StreamsSettings::default()
    }
}

pub fn run(data: &[u8]) {
    BOUND.enforce(data.len(), || {
        let mut shard = GroupShard::new(GroupConfig::default(), 1, NOW);
        replay(&mut shard, data);
        shard.on_loaded(&CLUSTER, NOW);
        shard.check();
        for listed in shard.list() {
            shard.describe(&listed.group);
            shard.describe_consumer(&listed.group, &CLUSTER);
            let _ = shard.describe_share(&listed.group, &CLUSTER);
            shard.describe_streams(&listed.group, &CLUSTER);
        }
        let mut now = NOW;
        for _ in 0..20 {
            let at = shard.next_deadline().max(now.mono_ms + 1);
            if at == i64::MAX {
                break;
            }
            now.wall_ms = now.wall_ms.saturating_add(at - now.mono_ms);
            now.mono_ms = at;
            shard.tick(&CLUSTER, now);
            shard.run_upkeep(&CLUSTER, now);
            commit(&mut shard, now);
            shard.check();
        }
        for listed in shard.list() {
            shard.delete(&listed.group, &CLUSTER, Token(1));
        }
        commit(&mut shard, now);
        shard.check();
    });
}

/// Loads a share coordinator, and runs its periodic work.
pub fn run_share_state(data: &[u8]) {
    BOUND.enforce(data.len(), || {
        let config = ShareStateConfig {
            updates_per_snapshot: 1,
            write_timeout_ms: 1,
            prune_interval_ms: 0,
            cold_snapshot_interval_ms: 0,
            planted: Default::default(),
        };
        let mut shard = ShareStateShard::new(config, NOW);
        replay(&mut shard, data);
        shard.check();
        shard.tick(&(), NOW);
        shard.check();
    });
}

fn replay(shard: &mut impl Shard, data: &[u8]) {
    let mut input = Input::new(data);
    while !input.is_empty() {
        let key = input.sized();
        let value = (input.u8() != 0).then(|| input.sized());
        let _ = shard.replay(None, key, value, NOW);
    }
}

fn commit(shard: &mut GroupShard, now: Now) {
    for output in shard.take_outputs() {
        if let coordinator::Output::Write(ticket, records) = output {
            for record in records {
                // The next coordinator must be able to replay whatever a shard writes.
                let mut next = GroupShard::new(GroupConfig::default(), 1, now);
                next.replay(None, &record.key, record.value.as_deref(), now).expect("our own record is valid");
            }
            shard.on_committed(ticket, now);
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    seeds_of(golden::group_records())
}

pub fn share_state_seeds() -> Vec<Vec<u8>> {
    seeds_of(golden::share_state_records())
}

fn seeds_of(records: Vec<(Vec<u8>, Option<Vec<u8>>)>) -> Vec<Vec<u8>> {
    let mut all = Output::default();
    let mut out = Vec::new();
    for (key, value) in records {
        let mut one = Output::default();
        one.sized(&key);
        match value {
            Some(value) => one.u8(1).sized(&value),
            None => one.u8(0),
        };
        all.raw(&one.0);
        out.push(one.0);
    }
    out.push(all.0);
    out
}

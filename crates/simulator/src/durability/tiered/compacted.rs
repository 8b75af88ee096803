//! Seeded histories of a topic that is tiered after its replicas were compacted differently.
//!
//! Leaders change while the copies are slow. A history also loses objects, loses segments, has an unclean election or a stale replica. Once all replicas
//! have offloaded their segments, each must serve the last value of every key, and no deleted key.

use std::collections::{BTreeMap, BTreeSet};

use protocol::records::{BatchBuilder, BatchSpec};
use remote::mem::FaultMode;

use super::copies::segment_files;
use super::{CONTROLLER, HEALING_MS, SETTINGS, await_offload, consume, lead_in_turn, shorten_retention};
use crate::durability::ledger::describe;
use crate::durability::rig::{Rig, Stop, TOPIC};

const STEPS: usize = 25;
const KEYS: u8 = 40;
const CONFIGS: [(&str, &str); 4] = [
    ("internal.segment.bytes", "400"),
    ("retention.ms", "-1"),
    ("min.cleanable.dirty.ratio", "0.01"),
    ("delete.retention.ms", "0"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    LostObjects,
    LostSegments,
    UncleanElection,
    /// A replica returns after the others have dropped its keys and offloaded their segments.
    MissedTombstones,
}

struct History {
    rig: Rig,
    rng: fastrand::Rng,
    replicas: Vec<i32>,
    /// The key and the value of each acknowledged offset.
    ledger: BTreeMap<i64, (u8, Option<Vec<u8>>)>,
    /// A write of these keys has had no answer.
    unknown: BTreeSet<u8>,
    fault: Fault,
    /// This replica stays down from before the compaction until its fault.
    stale: Option<i32>,
}

pub fn run(seed: u64) -> Result<(), String> {
    let (mut rig, mut rng) = (Rig::new(&[CONTROLLER], SETTINGS), fastrand::Rng::with_seed(seed));
    let replicas = Vec::from_iter(1..=rng.i32(2..=3));
    let fault =
        [Fault::LostObjects, Fault::LostSegments, Fault::UncleanElection, Fault::MissedTombstones][seed as usize % 4];
    rig.create(TOPIC, &replicas, &CONFIGS);
    let mut history =
        History { rig, rng, replicas, ledger: BTreeMap::new(), unknown: BTreeSet::new(), fault, stale: None };
    history.compact();
    history.rig.set("remote.storage.enable", "true");
    (0..STEPS).for_each(|_| history.tiered_step());
    if let Some(stale) = history.stale.take() {
        match fault {
            Fault::UncleanElection => history.elect_uncleanly(stale)?,
            _ => history.return_late(stale),
        }
        (0..STEPS / 2).for_each(|_| history.tiered_step());
    }
    tracing::info!("the faults have ended");
    history.finish().map_err(|problem| format!("with {fault:?}, {problem}; {}", describe(&history.rig)))
}

impl History {
    /// A replica that is down misses the cleaner's passes, and rolls at other offsets.
    fn compact(&mut self) {
        (0..STEPS).for_each(|_| _ = self.write());
        if matches!(self.fault, Fault::UncleanElection | Fault::MissedTombstones)
            && self.rig.until(HEALING_MS, Rig::is_healthy)
        {
            self.stale = self.replicas.last().copied();
        }
        let absent = self.stale.or(self.rng.choice(self.replicas.clone()).filter(|_| self.rng.bool()));
        absent.into_iter().for_each(|id| self.rig.stop(id, Stop::Clean, 0));
        self.rig.set("cleanup.policy", "compact");
        (0..self.rng.usize(..STEPS)).for_each(|_| self.ordinary_step());
        self.rig.set("cleanup.policy", "delete");
        self.rig.set_on_brokers("remote.log.manager.copy.max.bytes.per.second", "300");
    }

    fn ordinary_step(&mut self) {
        let (id, action) = (self.replicas[self.rng.usize(..self.replicas.len())], self.rng.u32(0..11));
        tracing::info!(action, id, "next step");
        match action {
            _ if self.stale == Some(id) => {}
            0 => self.rig.stop(id, [Stop::Clean, Stop::Kill][self.rng.usize(0..2)], 0),
            1 | 2 => self.rig.start(id),
            3 => self.rig.set("internal.segment.bytes", &self.rng.u32(250..700).to_string()),
            4 | 5 => _ = self.rig.make_leader(TOPIC, id),
            8 if self.replicas.len() == 2 && self.stale.is_none() && self.rig.is_healthy() => {
                self.replicas.push(3);
                self.rig.reassign(&self.replicas);
            }
            6 | 7 => self.rig.run(self.rng.i64(0..5_000)),
            _ => (0..self.rng.u32(1..10)).for_each(|_| _ = self.write()),
        }
    }

    fn tiered_step(&mut self) {
        let id = self.replicas[self.rng.usize(..self.replicas.len())];
        let has_whole_log =
            |rig: &Rig, id| segment_files(rig, id).iter().any(|of| of.ends_with(format!("{:020}.log", 0)));
        let has_whole_peer = self.replicas.iter().any(|peer| *peer != id && has_whole_log(&self.rig, *peer));
        let may_damage = self.rig.is_healthy() && has_whole_peer;
        match self.rng.u32(0..10) {
            0 => self.rig.set("local.retention.bytes", ["1", "2000", "-2"][self.rng.usize(0..3)]),
            1 | 2 if may_damage && self.fault == Fault::LostObjects => {
                let store = &self.rig.cluster.store;
                let key = self.rng.choice(store.keys()).filter(|_| store.keys().len() > 3);
                key.inspect(|key| tracing::info!(key, "an object is lost")).and_then(|key| store.remove(&key));
            }
            1 | 2 if may_damage && self.fault == Fault::LostSegments => {
                self.rig.stop(id, Stop::Clean, 0);
                let mut sealed = segment_files(&self.rig, id);
                sealed.truncate(sealed.len().saturating_sub(2).min(self.rng.usize(1..10)));
                if let Some(path) = self.rng.choice(sealed) {
                    tracing::info!(id, path = %path.display(), "a segment is lost");
                    self.rig.disk(id).remove_file(&path).expect("it exists");
                }
                self.rig.start(id);
                self.rig.run(5_000);
            }
            _ => self.ordinary_step(),
        }
    }

    /// Returns the batch's offset. A replica that missed a tombstone and then led would revive the key, as in Kafka.
    fn write(&mut self) -> Option<i64> {
        let accepts_writes = |rig: &Rig| {
            rig.leader(TOPIC)
                .and(rig.partition(TOPIC))
                .is_some_and(|(_, of)| of.isr.iter().all(|id| rig.is_running(id.0)))
        };
        self.rig.until(5_000, accepts_writes).then_some(())?;
        let absent = usize::from(self.fault == Fault::MissedTombstones && self.stale.is_some());
        let may_delete = self.rig.partition(TOPIC)?.1.isr.len() + absent == self.replicas.len();
        let (mut batch, mut records) = (BatchBuilder::new(BatchSpec::default()), Vec::new());
        for _ in 0..self.rng.u32(1..4) {
            let is_tombstone = self.rng.u8(..3) == 0 && may_delete;
            let (key, value) = (self.rng.u8(..KEYS), (!is_tombstone).then(|| self.rng.u64(..).to_be_bytes().to_vec()));
            batch.append(self.rig.cluster.now.wall_ms, Some(&[key]), value.as_deref(), &[]);
            records.push((key, value));
        }
        let Some(base) = self.rig.produce(TOPIC, batch.build()) else {
            self.unknown.extend(records.iter().map(|(key, _)| *key));
            return None;
        };
        // An unclean election has lost the later offsets.
        self.ledger.split_off(&base);
        self.ledger.extend((base..).zip(records));
        Some(base)
    }

    fn elect_uncleanly(&mut self, stale: i32) -> Result<(), String> {
        self.replicas.iter().for_each(|id| self.rig.stop(*id, Stop::Kill, 0));
        self.rig.start(stale);
        self.rig.run(5_000);
        self.rig.elect_uncleanly();
        (0..10).find_map(|_| self.write()).map(drop).ok_or_else(|| "the stale replica does not lead".to_owned())
    }

    /// A flaky store delays the replica's restart behind remote storage, so it has time to judge the copies.
    fn return_late(&mut self, stale: i32) {
        let others = Vec::from_iter(self.replicas.iter().copied().filter(|id| *id != stale));
        others.iter().for_each(|id| self.rig.start(*id));
        (0..STEPS / 2).for_each(|_| _ = self.write());
        self.rig.set("local.retention.bytes", "1");
        self.rig.until(HEALING_MS, |rig| others.iter().all(|id| segment_files(rig, *id).len() == 1));
        self.rig.cluster.store.set_fault(FaultMode::Flaky { seed: self.rng.u64(..), percent: 30 });
        self.rig.start(stale);
        self.rig.run(20_000);
        self.rig.cluster.store.set_fault(FaultMode::None);
    }

    fn finish(&mut self) -> Result<(), String> {
        let History { rig, replicas, ledger, unknown, .. } = self;
        rig.start_all();
        shorten_retention(rig);
        await_offload(rig, replicas)?;
        let expected: BTreeMap<u8, _> = ledger.values().cloned().collect();
        let end = ledger.last_key_value().map_or(0, |(last, _)| last + 1);
        lead_in_turn(rig, replicas, |rig, id| {
            let read: BTreeMap<u8, _> = consume(rig, id, 0..end)?.into_iter().map(|of| (of.key[0], of.value)).collect();
            let values = |key| [&read, &expected].map(|of| of.get(&key).cloned().flatten());
            match (0..KEYS).find(|key| !unknown.contains(key) && values(*key)[0] != values(*key)[1]) {
                Some(key) => Err(format!("a consumer gets the first of {:?} for key {key}", values(key))),
                None => Ok(()),
            }
        })
    }
}

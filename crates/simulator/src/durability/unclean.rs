//! Seeded histories of a compacted topic whose replicas lag, win unclean elections and get damaged.
//!
//! Such elections lose records, so no ledger says which ones must stay. Three rules hold nevertheless: a replica drops a key's record only
//! for a later one, the partition heals, and all replicas end up with the same last record of each key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::records::{BatchBuilder, BatchSpec, Batches, Scratch};
use protocol::{LeaderEpoch, NodeId, Offset};
use storage::{Disk, LeaderEpochs};

use super::damage::{Damage, is_segment};
use super::ledger::describe;
use super::rig::{Rig, Stop, TOPIC};

const STEPS: usize = 60;
const KEYS: u8 = 16;
/// The scrub begins 10 s after a start.
const SCRUB_SECONDS: u32 = 15;
const CONTROLLER: i32 = 4;
const THROTTLE: &str = "follower.replication.throttled.rate";
const SETTINGS: &str = "replica.fetch.max.bytes=300\nzwirn.scrub.interval.ms=3000\n";
const CONFIGS: [(&str, &str); 5] = [
    ("cleanup.policy", "compact"),
    ("internal.segment.bytes", "500"),
    ("min.cleanable.dirty.ratio", "0.01"),
    ("unclean.leader.election.enable", "true"),
    ("follower.replication.throttled.replicas", "*"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Record {
    offset: Offset,
    epoch: LeaderEpoch,
    key: u8,
}

/// The content of a replica's files.
#[derive(Default, PartialEq)]
struct Replica {
    records: Vec<Record>,
    /// The end offset and the leader epoch of each intact batch.
    batches: Vec<(Offset, LeaderEpoch)>,
    epochs: Vec<storage::EpochEntry>,
    has_damaged_batch: bool,
}

impl Replica {
    fn read(rig: &Rig, id: i32) -> Replica {
        let Some(dir) = rig.partition_dir(id, TOPIC) else { return Replica::default() };
        let epochs = LeaderEpochs::open(Arc::new(rig.disk(id)), &dir).entries().to_vec();
        let (mut replica, mut scratch) = (Replica { epochs, ..Replica::default() }, Scratch::default());
        let files = rig.disk(id).files_with(&dir, ".log");
        for batch in files.iter().flat_map(|file| Batches::new(file).map_while(Result::ok)) {
            if batch.verify_crc().is_err() {
                replica.has_damaged_batch = true;
                continue;
            }
            let (epoch, all) =
                (batch.header.partition_leader_epoch, batch.records(&mut scratch).expect("an intact batch"));
            replica
                .records
                .extend(all.flatten().filter_map(|r| Some(Record { offset: r.offset, epoch, key: *r.key?.first()? })));
            replica.batches.push((batch.header.next_offset(), epoch));
        }
        replica
    }

    fn last(&self, key: u8) -> Option<&Record> {
        self.records.iter().rfind(|record| record.key == key)
    }

    /// Whether the record belongs to this log's history, which has neither it nor a later one of its key.
    fn lacks(&self, record: &Record) -> bool {
        let listed = self.epochs.iter().rfind(|entry| entry.start_offset <= record.offset).map(|entry| entry.epoch);
        // The file can be older than the batches.
        let next = self.batches.iter().find(|(end, _)| *end > record.offset);
        let is_own =
            next.is_some_and(|(_, epoch)| *epoch == record.epoch || self.epochs.iter().any(|e| e.epoch == *epoch));
        is_own
            && listed.is_none_or(|epoch| epoch == record.epoch)
            && self.last(record.key).is_none_or(|last| last.offset < record.offset)
    }
}

#[derive(Default)]
struct Judge {
    replicas: BTreeMap<i32, Replica>,
    /// The ISR and the leader epoch after the last step.
    state: (Vec<NodeId>, LeaderEpoch),
    /// The records that any replica has ever had.
    written: BTreeSet<Record>,
    /// The keys for which docs/repair.md names a limit: one of their records was damaged, or a replica had copied a gap without the record
    /// that explains it when the partition lost its ISR.
    excused: BTreeSet<u8>,
}

impl Judge {
    fn check_step(&mut self, rig: &Rig, ids: &[i32]) -> Result<(), String> {
        let (_, state) = rig.partition(TOPIC).expect("the controller runs");
        let (isr, epoch) = std::mem::replace(&mut self.state, (state.isr.to_vec(), state.leader_epoch));
        if !isr.contains(&state.leader) || state.leader_epoch > epoch + 1 {
            let is_lacking = |record: &&Record| self.replicas.values().any(|replica| replica.lacks(record));
            self.excused.extend(self.written.iter().filter(is_lacking).map(|record| record.key));
        }
        for id in ids {
            let (before, now) = (self.replicas.entry(*id).or_default(), Replica::read(rig, *id));
            if now != *before {
                let records =
                    || now.records.iter().map(|Record { offset, epoch, key }| format!("{offset}/{epoch}={key}"));
                tracing::info!(id, epochs = ?Vec::from_iter(now.epochs.iter().map(|e| (e.epoch, e.start_offset))), records = Vec::from_iter(records()).join(" "), "the log has changed");
            }
            let mut required = (0..KEYS).filter(|key| !self.excused.contains(key)).filter_map(|key| before.last(key));
            if let Some(dropped) = required.find(|record| now.lacks(record)) {
                return Err(format!("broker {id} has dropped {dropped:?}"));
            }
            self.written.extend(&now.records);
            *before = now;
        }
        Ok(())
    }

    fn on_damaged(&mut self, rig: &Rig, id: i32) {
        let (before, now) = (self.replicas.entry(id).or_default(), Replica::read(rig, id));
        self.excused
            .extend(before.records.iter().filter(|record| !now.records.contains(record)).map(|record| record.key));
        *before = now;
    }

    fn check_agreement(&self) -> Result<(), String> {
        for key in (0..KEYS).filter(|key| !self.excused.contains(key)) {
            let lasts = Vec::from_iter(self.replicas.values().map(|replica| replica.last(key)));
            if lasts.iter().any(|last| *last != lasts[0]) {
                return Err(format!("the replicas end with {lasts:?}"));
            }
        }
        Ok(())
    }
}

pub fn run(seed: u64) -> Result<(), String> {
    let (mut rng, mut judge) = (fastrand::Rng::with_seed(seed), Judge::default());
    let (mut rig, ids) = (Rig::new(&[CONTROLLER], SETTINGS), Vec::from_iter(1..=rng.i32(2..=3)));
    rig.create(TOPIC, &ids, &CONFIGS);
    for step in 0..STEPS {
        let (id, action) = (ids[rng.usize(..ids.len())], rng.u32(0..13));
        tracing::info!(step, action, id, "next step");
        match action {
            0..=1 => rig.stop(id, [Stop::Clean, Stop::Kill][rng.usize(0..2)], 0),
            2..=3 => rig.start(id),
            4 if !rig.is_running(id) => {
                damage(&rig, id, &mut rng);
                judge.on_damaged(&rig, id);
                rig.start(id);
            }
            5 => rig.set_on_brokers(THROTTLE, ["50", "1000000"][rng.usize(0..2)]),
            8 => rig.move_replica(id),
            6..=7 => rig.run(rng.i64(0..6_000)),
            _ => (0..rng.u32(1..12)).for_each(|_| write(&mut rig, &mut rng)),
        }
        judge.check_step(&rig, &ids).map_err(|problem| format!("after step {step}, {problem}"))?;
    }
    tracing::info!("the faults have ended");
    rig.start_all();
    rig.set_on_brokers(THROTTLE, "1000000");
    for second in 0..120 {
        rig.run(1_000);
        judge.check_step(&rig, &ids)?;
        if second >= SCRUB_SECONDS && rig.is_healthy() {
            return judge.check_agreement();
        }
        // A follower stops at a batch that no replica has, until the operator gives it up.
        let leader = rig.leader(TOPIC).filter(|id| second % 40 == 39 && judge.replicas[id].has_damaged_batch);
        if let Some(leader) = leader {
            rig.stop(leader, Stop::Clean, 0);
            ask_for_rebuild(&rig, leader);
            rig.start(leader);
        }
    }
    Err(format!("the partition does not heal; {}", describe(&rig)))
}

/// One record in eight is a tombstone.
fn write(rig: &mut Rig, rng: &mut fastrand::Rng) {
    let mut batch = BatchBuilder::new(BatchSpec::default());
    for _ in 0..rng.u32(1..4) {
        batch.append(rig.cluster.now.wall_ms, Some(&[rng.u8(..KEYS)]), (rng.u8(..8) > 0).then_some(&[0; 20]), &[]);
    }
    rig.produce(TOPIC, batch.build());
}

fn ask_for_rebuild(rig: &Rig, id: i32) {
    rig.partition_dir(id, TOPIC).into_iter().for_each(|dir| rig.disk(id).put(dir.join("zwirn-damage"), b""));
}

/// Asks for a rebuild, or damages a sealed segment.
fn damage(rig: &Rig, id: i32, rng: &mut fastrand::Rng) {
    let (disk, Some(dir)) = (rig.disk(id), rig.partition_dir(id, TOPIC)) else { return };
    let mut sealed = disk.paths();
    sealed.retain(|path| path.starts_with(&dir) && is_segment(path));
    sealed.pop();
    sealed.retain(|path| disk.read(path).is_ok_and(|bytes| !bytes.is_empty()));
    let Some(path) = rng.choice(sealed).filter(|_| rng.u32(0..4) > 0) else {
        return ask_for_rebuild(rig, id);
    };
    let bytes = disk.read(&path).expect("memory");
    match rng.u32(0..3) {
        0 => disk.put(&path, &bytes[..bytes.len().saturating_sub(rng.usize(1..50))]),
        1 => disk.flip_bits(&path, bytes.len() - 1, 1),
        _ => Damage::Missing.apply(&disk, &path),
    }
}

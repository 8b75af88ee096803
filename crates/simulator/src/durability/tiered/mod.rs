//! Seeded histories of a tiered topic in which local segments and remote copies are damaged, while leaders change and replicas move.
//!
//! A fault that would take the last intact copy of a batch is undone. Every record must then stay readable from every leader, and every
//! replica must get rid of its sealed segments. One seed in four allows such losses, which the operator gives up with delete-records.

pub mod compacted;
mod copies;
mod writer;

use std::ops::Range;

use remote::mem::FaultMode;
use storage::Disk;

use super::ledger::describe;
use super::pairs::clients::{self, Isolation, Record};
use super::rig::{Rig, STEP_MS, Stop, TOPIC};
use copies::{Copies, segment_files};
use writer::Writer;

const STEPS: usize = 50;
const CONTROLLER: i32 = 4;
const HEALING_MS: i64 = 180_000;
/// The scrub begins 10 s after a start.
const SCRUB_MS: i64 = 15_000;
const FAILED_FETCHES_MAX: usize = 40;
const SETTINGS: &str = "remote.log.storage.system.enable=true
zwirn.remote.storage=file:/memory
remote.log.manager.task.interval.ms=1000
remote.log.manager.task.retry.backoff.max.ms=2000
rlmm.config.remote.log.metadata.topic.num.partitions=1
zwirn.scrub.interval.ms=3000
";
const CONFIGS: [(&str, &str); 4] = [
    ("remote.storage.enable", "true"),
    ("remote.log.delete.on.disable", "true"),
    ("internal.segment.bytes", "500"),
    ("retention.ms", "-1"),
];

struct History {
    rig: Rig,
    rng: fastrand::Rng,
    writer: Writer,
    copies: Copies,
    replicas: Vec<i32>,
    /// Odd seeds also disable tiering, and lose side files along with segments.
    is_odd: bool,
    /// One seed in eight changes digits in the epoch files.
    has_wrong_epochs: bool,
}

pub fn run(seed: u64) -> Result<(), String> {
    let (mut rig, mut rng) = (Rig::new(&[CONTROLLER], SETTINGS), fastrand::Rng::with_seed(seed));
    let (replicas, allows_losses) = (Vec::from_iter(1..=rng.i32(1..=3)), seed.is_multiple_of(4));
    rig.create(TOPIC, &replicas, &CONFIGS);
    // A transaction that has lost its marker has no defined outcome.
    let (writer, copies) = (Writer::new(!allows_losses), Copies::new(allows_losses));
    let mut history =
        History { rig, rng, writer, copies, replicas, is_odd: seed % 2 == 1, has_wrong_epochs: seed % 8 == 2 };
    for step in 0..STEPS {
        history.step(step).map_err(|problem| format!("in step {step}, {problem}"))?;
    }
    tracing::info!("the faults have ended");
    history.finish().map_err(|problem| format!("{problem}; {}", describe(&history.rig)))
}

impl History {
    fn step(&mut self, step: usize) -> Result<(), String> {
        let History { rig, rng, writer, copies, replicas, is_odd, has_wrong_epochs } = self;
        let (id, action) = (replicas[rng.usize(..replicas.len())], rng.u32(0..33 + u32::from(*is_odd)));
        tracing::info!(step, action, id, "next step");
        match action {
            0 => rig.stop(id, [Stop::Clean, Stop::Kill][rng.usize(0..2)], 0),
            1 => rig.start_all(),
            2..=5 => {
                rig.stop(id, [Stop::Clean, Stop::Kill][rng.usize(0..2)], 0);
                copies.damage_replica(rig, id, writer.offsets(), rng);
                if *is_odd && action == 2 && copies::remove_side_files(rig, id, rng) == ".snapshot" {
                    writer.excuse_retries();
                }
                rig.start(id);
            }
            6..=8 => copies.damage_store(rig, writer.offsets(), rng),
            9 | 10 => rig.set("local.retention.bytes", ["1", "1500", "4000", "-2"][rng.usize(0..4)]),
            // A replica that is down meanwhile rolls at other offsets.
            11 => rig.set("internal.segment.bytes", &rng.u32(300..900).to_string()),
            12 | 13 => _ = rig.make_leader(TOPIC, id),
            14 => rig.move_replica(id),
            15 => {
                let flaky = FaultMode::Flaky { seed: rng.u64(..), percent: 10 };
                let modes = [FaultMode::Unavailable, flaky, FaultMode::None, FaultMode::None];
                rig.cluster.store.set_fault(modes[rng.usize(0..4)]);
            }
            16 if rng.bool() => writer.delete_records(rig, writer.offsets().start + rng.i64(1..10)),
            16 => copies::unmount_store(rig, rng.i64(0..30_000)),
            17 if replicas.len() < 3 => {
                replicas.push(replicas.len() as i32 + 1);
                rig.reassign(replicas);
            }
            17..=20 => rig.run(rng.i64(0..12_000)),
            21 | 22 if *has_wrong_epochs => {
                rig.stop(id, [Stop::Clean, Stop::Kill][rng.usize(0..2)], 0);
                copies::misspell_epoch_start(rig, id, rng);
                rig.start(id);
            }
            21 | 22 => {
                rig.stop(id, [Stop::Clean, Stop::Kill][rng.usize(0..2)], 0);
                if copies::remove_side_files(rig, id, rng) == ".snapshot" {
                    writer.excuse_retries();
                }
                rig.start(id);
            }
            23 if replicas.len() > 1 && rig.is_healthy() => {
                rig.stop(id, Stop::Clean, 0);
                copies.remove_replica(rig, id, writer.offsets());
                rig.start(id);
            }
            24 => {
                rig.stop(id, Stop::Kill, 0);
                (0..rng.u32(5..30)).for_each(|_| writer.write(rig, rng));
                rig.run(rng.i64(0..4_000));
            }
            25 if *is_odd => disable_briefly(rig, replicas, writer, rng),
            _ => (0..rng.u32(1..12)).for_each(|_| writer.write(rig, rng)),
        }
        copies.check(rig, writer.offsets())
    }

    fn finish(&mut self) -> Result<(), String> {
        let History { rig, rng, writer, copies, replicas, .. } = self;
        rig.start_all();
        rig.cluster.store.set_fault(FaultMode::None);
        rig.run(10_000);
        if !rig.until(HEALING_MS, |rig| rig.leader(TOPIC).is_some()) {
            return Err("the partition has no leader".to_owned());
        }
        writer.delete_records(rig, copies.lost_end().max(writer.offsets().start));
        shorten_retention(rig);
        writer.finish(rig, rng, HEALING_MS)?;
        await_offload(rig, replicas)?;
        copies.check(rig, writer.offsets())?;
        lead_in_turn(rig, replicas, |rig, id| writer.check(rig, id))
    }
}

/// The log then starts at the highest local start. Damage has to be repaired first, because the store may have the only other copy.
fn disable_briefly(rig: &mut Rig, replicas: &[i32], writer: &mut Writer, rng: &mut fastrand::Rng) {
    rig.start_all();
    rig.run(SCRUB_MS);
    if rig.is_healthy() {
        rig.set("remote.storage.enable", "false");
        let first_base = |id: &i32| segment_files(rig, *id).first()?.file_stem()?.to_str()?.parse::<i64>().ok();
        replicas.iter().filter_map(first_base).for_each(|base| writer.give_up_below(base));
        rig.run(rng.i64(0..3_000));
        rig.set("remote.storage.enable", "true");
    }
}

fn shorten_retention(rig: &mut Rig) {
    rig.set("local.retention.bytes", "1");
    rig.set("local.retention.ms", "5000");
}

/// Waits until the partition is healthy and only remote.
fn await_offload(rig: &mut Rig, replicas: &[i32]) -> Result<(), String> {
    let is_offloaded = |rig: &Rig, id: i32| {
        segment_files(rig, id).iter().all(|path| rig.disk(id).read(path).is_ok_and(|bytes| bytes.is_empty()))
    };
    match rig.until(HEALING_MS, |rig| rig.is_healthy() && replicas.iter().all(|id| is_offloaded(rig, *id))) {
        true => Ok(()),
        false => Err("the partition does not heal, or a replica keeps its segments".to_owned()),
    }
}

fn lead_in_turn(
    rig: &mut Rig,
    replicas: &[i32],
    check: impl Fn(&mut Rig, i32) -> Result<(), String>,
) -> Result<(), String> {
    for id in replicas {
        if !(0..40).any(|_| rig.make_leader(TOPIC, *id)) {
            return Err(format!("broker {id} cannot lead"));
        }
        check(rig, *id).map_err(|problem| format!("on broker {id}, {problem}"))?;
    }
    Ok(())
}

fn consume(rig: &mut Rig, leader: i32, offsets: Range<i64>) -> Result<Vec<Record>, String> {
    let (mut position, mut records, mut failures) = (offsets.start, Vec::new(), 0);
    while position < offsets.end {
        match clients::poll(rig, (leader, TOPIC), (position, Isolation::ReadCommitted), &mut records) {
            Ok(next) => (position, failures) = (next, 0),
            Err(error) if error.is_retriable() && failures < FAILED_FETCHES_MAX => {
                failures += 1;
                rig.run(STEP_MS);
            }
            Err(error) => return Err(format!("a consumer gets {error} at offset {position}")),
        }
    }
    Ok(records)
}

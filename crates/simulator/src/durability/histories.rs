//! Seeded histories in which an operator's actions alternate with crashes and damage.
//!
//! Two of three brokers have the partition. Only one of them is damaged at a time, so every record must stay readable.

use super::damage::{damages_of, is_segment};
use super::ledger::describe;
use super::rig::{CONTROLLER, Rig, Stop, TOPIC};
use super::workload::{Content, Workload};

const STEPS: usize = 40;

pub fn run(seed: u64) -> Result<(), String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut rig = Rig::new(&[CONTROLLER], "");
    let content = [Content::Plain, Content::Compacted, Content::Transactional][rng.usize(0..3)];
    let mut workload = Workload::new(content, &[("min.insync.replicas", "2")]);
    workload.create(&mut rig, &[1, 2]);
    for step in 0..STEPS {
        let mut brokers = [1, 2, 3];
        rng.shuffle(&mut brokers);
        let action = rng.u32(0..14);
        tracing::info!(step, action, ?brokers, "next step");
        match action {
            0 => workload.create(&mut rig, &brokers[..2]),
            1 => rig.reassign(&brokers[..2]),
            2 => rig.move_replica(brokers[0]),
            3 => workload.clean(&mut rig),
            4 => {
                let below = rng.choice(workload.ledger.records.values()).map_or(0, |record| record.offset);
                workload.delete_records(&mut rig, below);
            }
            5 => rig.run(rng.i64(0..3_000)),
            6..=9 => drop(workload.write(&mut rig, rng.u32(1..12))),
            _ => restart_with_damage(&mut rig, brokers[0], &mut rng),
        }
        if !rig.until(20_000, Rig::is_healthy) {
            return Err(format!("after step {step} the partition does not heal; {}", describe(&rig)));
        }
        workload.ledger.check_all_served(&mut rig).map_err(|problem| format!("after step {step}: {problem}"))?;
    }
    Ok(())
}

fn restart_with_damage(rig: &mut Rig, id: i32, rng: &mut fastrand::Rng) {
    rig.stop(id, Stop::ALL[rng.usize(0..3)], rng.u64(..));
    let disk = rig.disk(id);
    if let Some(dir) = rig.partition_dir(id, TOPIC) {
        let mut paths = disk.paths();
        paths.retain(|path| {
            path.starts_with(&dir) || (path.parent() == dir.parent() && !path.ends_with("meta.properties"))
        });
        let path = rng.choice(paths).unwrap_or(dir);
        let mut damages = damages_of(&disk, &path);
        // A broker does not notice changed bytes inside a flushed segment, so such damage would add up over the history.
        let stays_hidden = |name: &str| is_segment(&path) && (name.starts_with("flipped") || name == "zero-hole");
        damages.retain(|(name, damage)| !damage.is_temporary() && !stays_hidden(name));
        let (name, damage) = rng.choice(damages).expect("anything can be missing");
        tracing::info!(id, path = %path.display(), name, "damage");
        damage.apply(&disk, &path);
    }
    rig.run(rng.i64(0..500));
    rig.start(id);
}

//! A crash after every file operation of the work that renames, shortens or removes segments.
//!
//! Broker 1's disk dies after its first write or sync, in the next case after its second, and so on. The broker then comes back
//! as after a kill or a power failure. The topic has `flush.messages=1`, so no acknowledged record may be lost either way.
//! In further cases only that one operation fails, and the broker goes on for as long as it can before it stops.

use std::io::ErrorKind;
use std::path::Path;

use storage::Disk;

use super::Cases;
use super::damage::{Damage, damages_of, is_segment};
use super::ledger::{RecordIds, describe, in_file, in_logs};
use super::rig::{CONTROLLER, LOG_DIRS, Rig, Stop, TOPIC};
use super::workload::{Content, Workload};

const VICTIM: i32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Roll,
    /// Retention and delete-records, or compaction.
    Cleanup,
    Recreation,
    DirectoryMove,
    Shutdown,
    /// The victim follows a leader that an unclean election chose.
    Truncation,
    /// The victim starts with a damaged segment and has no peer.
    Recovery,
    /// The victim starts without a segment that its peer has.
    Repair,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    DeadDisk,
    OneError(ErrorKind),
}

const ENDINGS: [(Fault, Stop); 4] = [
    (Fault::DeadDisk, Stop::Kill),
    (Fault::DeadDisk, Stop::PowerLoss),
    (Fault::OneError(ErrorKind::Other), Stop::PowerLoss),
    (Fault::OneError(ErrorKind::StorageFull), Stop::Clean),
];

struct Scene {
    operation: Operation,
    rig: Rig,
    workload: Workload,
    /// The records that the operation moves to the quarantine.
    quarantined: RecordIds,
}

pub fn run(cases: &mut Cases<'_>) {
    use Operation::*;
    for operation in [Roll, Cleanup, Recreation, DirectoryMove, Shutdown, Truncation, Recovery, Repair] {
        for content in [Content::Plain, Content::Transactional] {
            let scene = Scene::new(operation, content);
            let operations = u64::MAX - scene.play(Fault::DeadDisk, u64::MAX).0.disk(VICTIM).operations_left();
            assert!(operations > 10, "{operation:?} has only {operations} file operations");
            for count in 0..=operations {
                for (fault, stop) in ENDINGS {
                    let name = format!("{operation:?} {content:?} {fault:?} {stop:?} after {count}:");
                    cases(&name, &|| scene.crash(fault, count, stop));
                }
            }
        }
    }
}

impl Scene {
    fn new(operation: Operation, content: Content) -> Scene {
        let mut rig = Rig::new(&[CONTROLLER], "");
        let mut workload = Workload::new(content, &[("flush.messages", "1")]);
        let has_peer = matches!(operation, Operation::Truncation | Operation::Repair);
        workload.create(&mut rig, if has_peer { &[VICTIM, 2] } else { &[VICTIM] });
        assert!(workload.write(&mut rig, 10));
        workload.delete_records(&mut rig, 3);
        if operation == Operation::Truncation {
            rig.stop(2, Stop::Clean, 0);
        }
        let replicated = in_logs(&rig);
        assert!(workload.write(&mut rig, 9));
        rig.run(2_100);
        rig.stop(VICTIM, Stop::Kill, 0);
        rig.run(500);
        let (disk, dir) = (rig.disk(VICTIM), rig.partition_dir(VICTIM, TOPIC).expect("a replica"));
        let segment = disk
            .paths()
            .into_iter()
            .filter(|path| path.starts_with(&dir) && is_segment(path))
            .nth(2)
            .expect("five segments");
        let mut quarantined = RecordIds::new();
        match operation {
            Operation::Truncation => {
                quarantined = &in_logs(&rig) - &replicated;
                rig.start(2);
                rig.run(5_000);
                rig.elect_uncleanly();
                assert!(workload.write(&mut rig, 1), "{}", describe(&rig));
            }
            Operation::Recovery => {
                quarantined = in_file(&disk, &segment).into_iter().map(|(id, _)| id).collect();
                let hole = damages_of(&disk, &segment).into_iter().find(|(name, _)| name == "zero-hole");
                hole.expect("a kind of damage").1.apply(&disk, &segment);
                Damage::Missing.apply(&disk, &dir.with_file_name("recovery-point-offset-checkpoint"));
                workload.ledger.keep_intact(&rig);
            }
            Operation::Repair => Damage::Missing.apply(&disk, &segment),
            _ => {}
        }
        Scene { operation, rig: rig.fork(), workload, quarantined }
    }

    /// Runs the operation on a disk that has the fault after so many file operations.
    fn play(&self, fault: Fault, count: u64) -> (Rig, Workload) {
        let (mut rig, mut workload) = (self.rig.fork(), self.workload.clone());
        let begins_with_start =
            matches!(self.operation, Operation::Truncation | Operation::Recovery | Operation::Repair);
        if !begins_with_start {
            rig.start_all();
            assert!(rig.until(10_000, Rig::is_healthy), "{}", describe(&rig));
        }
        match fault {
            Fault::DeadDisk => rig.disk(VICTIM).fail_after(count, ErrorKind::Other),
            Fault::OneError(error) => rig.disk(VICTIM).fail_once_after(count, error),
        }
        match self.operation {
            Operation::Roll => drop(workload.write(&mut rig, 6)),
            Operation::Cleanup => {
                workload.clean(&mut rig);
                workload.delete_records(&mut rig, 21);
            }
            Operation::Recreation => {
                workload.create(&mut rig, &[VICTIM]);
                workload.write(&mut rig, 8);
            }
            Operation::DirectoryMove => {
                rig.move_replica(VICTIM);
                for _ in 0..6 {
                    workload.write(&mut rig, 1);
                    rig.run(8);
                }
            }
            Operation::Shutdown => {
                workload.write(&mut rig, 2);
                rig.stop(VICTIM, Stop::Clean, 0);
            }
            Operation::Truncation | Operation::Recovery | Operation::Repair => rig.start_all(),
        }
        rig.until(6_000, |rig| rig.disk(VICTIM).operations_left() == 0);
        (rig, workload)
    }

    fn crash(&self, fault: Fault, count: u64, stop: Stop) -> Result<(), String> {
        let (mut rig, mut workload) = self.play(fault, count);
        if fault != Fault::DeadDisk {
            workload.write(&mut rig, 2);
        }
        rig.stop(VICTIM, stop, count);
        rig.disk(VICTIM).heal();
        if self.operation == Operation::DirectoryMove {
            check_move(&rig, &workload)?;
        }
        rig.start(VICTIM);
        if rig.partition(TOPIC).is_none() && self.operation == Operation::Recreation {
            rig.run(5_000);
            workload.create(&mut rig, &[VICTIM]);
        }
        if !rig.until(15_000, Rig::is_healthy) || !workload.write(&mut rig, 2) {
            return Err(format!("the partition does not heal; {}", describe(&rig)));
        }
        workload.clean(&mut rig);
        // The victim's own log has to be complete.
        rig.reassign(&[VICTIM]);
        rig.run(200);
        workload.ledger.check(&mut rig, &|id| self.quarantined.contains(&id))
    }
}

/// A start without one of the disks would serve the other's log, so each log with the partition's name must be complete.
fn check_move(rig: &Rig, workload: &Workload) -> Result<(), String> {
    let disk = rig.disk(VICTIM);
    for dir in LOG_DIRS.iter().map(|dir| Path::new(dir).join(format!("{TOPIC}-0"))).filter(|dir| disk.exists(dir)) {
        let segments = disk.paths().into_iter().filter(|path| path.starts_with(&dir) && is_segment(path));
        let stored: RecordIds = segments.flat_map(|segment| in_file(&disk, &segment)).map(|(id, _)| id).collect();
        if let Some((_, record)) = workload.ledger.records.iter().find(|(id, _)| !stored.contains(id)) {
            return Err(format!("{} has the partition's name, but lacks offset {}", dir.display(), record.offset));
        }
    }
    Ok(())
}

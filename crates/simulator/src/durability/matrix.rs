//! The damage matrix: every kind of file that a node has written × every damage × how the node stopped × what the log holds ×
//! the replica's role.
//!
//! The whole cluster stops, and the damaged node starts before its peer. Then retention, compaction and a reassignment run.
//! Every acknowledged record that was intact on some disk must be served, quarantined, or untouched behind an error.
//! [`Fixture::may_withhold`] says where anything but serving is acceptable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use protocol::NodeId;
use protocol::records::Batches;
use storage::Disk;
use storage::checkpoint::read_offsets;
use storage::mem::MemDisk;

use super::Cases;
use super::damage::{Damage, damages_of, files_at, is_segment};
use super::ledger::{RecordIds, describe, in_file};
use super::rig::{CONTROLLER, LOG_DIRS, METADATA_LOG, Rig, Stop, TOPIC};
use super::workload::{Content, OTHER_TOPIC, Workload};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogKind {
    Plain,
    Compacted,
    Transactional,
    Recreated,
    Metadata,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Sole,
    Leader,
    Follower,
}

/// A stopped cluster, from which each case starts.
struct Fixture {
    kind: LogKind,
    role: Role,
    stop: Stop,
    rig: Rig,
    workload: Workload,
    victim: i32,
    /// The directory of the victim's log.
    dir: PathBuf,
    /// Earlier states of the victim's disk, oldest first.
    backups: Vec<MemDisk>,
}

pub fn run(cases: &mut Cases<'_>) {
    for kind in [LogKind::Plain, LogKind::Compacted, LogKind::Transactional, LogKind::Recreated, LogKind::Metadata] {
        for role in [Role::Sole, Role::Leader, Role::Follower] {
            for stop in Stop::ALL {
                let fixture = Fixture::new(kind, role, stop);
                let prefix = format!("{kind:?} {role:?} {stop:?}");
                for path in fixture.targets() {
                    for (name, damage) in fixture.damages(&path) {
                        cases(&format!("{prefix} {} {name}:", path.display()), &|| fixture.try_damage(&path, &damage));
                    }
                }
                if kind != LogKind::Metadata {
                    cases(&format!("{prefix} checkpoints-removed:"), &|| fixture.try_without_checkpoints());
                    cases(&format!("{prefix} disk-not-mounted:"), &|| fixture.try_without_disk(true));
                    cases(&format!("{prefix} disk-not-configured:"), &|| fixture.try_without_disk(false));
                }
            }
        }
    }
}

impl Fixture {
    fn new(kind: LogKind, role: Role, stop: Stop) -> Fixture {
        let is_metadata = kind == LogKind::Metadata;
        let voters: &[i32] = if is_metadata && role != Role::Sole { &[1, 2, 3] } else { &[CONTROLLER] };
        let small = "internal.metadata.log.segment.bytes=1500\nmetadata.log.max.record.bytes.between.snapshots=2500\n";
        let mut rig = Rig::new(voters, if is_metadata { small } else { "" });
        let replicas: &[i32] = if role == Role::Sole { &[1] } else { &[1, 2] };
        let (workload, backups) = fill(&mut rig, kind, replicas);
        let leads_quorum =
            |id: &i32| rig.cluster.members[id].node.as_ref().is_some_and(|n| n.status().quorum.is_leader);
        let leader = if is_metadata { voters.iter().copied().find(leads_quorum) } else { rig.leader(TOPIC) };
        let leader = leader.expect("a healthy cluster has leaders");
        let victim = if role == Role::Follower { leader % 2 + 1 } else { leader };
        // A leader that stops last is the one that the controller elects first.
        if role == Role::Leader && stop == Stop::Clean && !is_metadata {
            rig.stop(victim % 2 + 1, stop, 0);
        }
        rig.stop(victim, stop, kind as u64 + role as u64);
        let dir = match is_metadata {
            true => METADATA_LOG.into(),
            false => rig.partition_dir(victim, TOPIC).expect("a replica"),
        };
        let backups = backups.iter().map(|backup| backup.disk(victim)).collect();
        Fixture { kind, role, stop, rig: rig.fork(), workload, victim, dir, backups }
    }

    fn log_dir(&self) -> &Path {
        self.dir.parent().expect("a log directory")
    }

    /// The two directories, the witness, and of each kind of file the first two, one in the middle and the last.
    fn targets(&self) -> Vec<PathBuf> {
        let disk = self.rig.disk(self.victim);
        let mut targets = vec![self.log_dir().to_owned(), self.dir.clone()];
        targets.extend(disk.witness_path(self.log_dir()).filter(|witness| disk.exists(witness)));
        for files in by_kind(&disk, self.log_dir()).into_values().chain(by_kind(&disk, &self.dir).into_values()) {
            let is_chosen = |i: &usize| [0, 1, files.len() / 2, files.len() - 1].contains(i);
            targets.extend((0..files.len()).filter(is_chosen).map(|i| files[i].clone()));
        }
        targets
    }

    fn damages(&self, path: &Path) -> Vec<(String, Damage)> {
        let disk = self.rig.disk(self.victim);
        let mut damages = damages_of(&disk, path);
        // In a compacted log this cannot be distinguished from the cleaner's work.
        if is_segment(path) && self.workload.content == Content::Plain {
            damages.push(("missing-with-indexes".to_owned(), Damage::MissingWithIndexes));
        }
        let mut versions: Vec<_> = self.backups.iter().map(|backup| files_at(backup, path)).collect();
        versions.retain(|files| !files.is_empty() && *files != files_at(&disk, path));
        versions.dedup();
        damages.extend(versions.pop().map(|files| ("older".to_owned(), Damage::Replace(files))));
        damages.extend(versions.into_iter().next().map(|files| ("oldest".to_owned(), Damage::Replace(files))));
        let (other_disk, other_dir) = (self.rig.disk(1), self.rig.partition_dir(1, OTHER_TOPIC).expect("a replica"));
        let foreign = match path.parent() {
            _ if path == self.dir => Some(other_dir),
            Some(dir) if dir == self.dir => {
                by_kind(&other_disk, &other_dir).remove(&kind_of(path)).map(|files| files[files.len() / 3].clone())
            }
            _ => LOG_DIRS.iter().find(|dir| !path.starts_with(dir)).map(|dir| Path::new(dir).join(kind_of(path))),
        };
        let foreign = foreign.map(|path| files_at(&other_disk, &path)).filter(|files| !files.is_empty());
        damages.extend(foreign.map(|files| ("foreign".to_owned(), Damage::Replace(files))));
        damages
    }

    /// The records that need not be served after this damage. Apache Kafka does not serve them either.
    fn may_withhold(&self, path: &Path, damaged: &MemDisk) -> RecordIds {
        let all = self.workload.ledger.records.keys().copied().collect();
        let before = in_file(&self.rig.disk(self.victim), path);
        let is_identity = path.ends_with("meta.properties") || path.ends_with("partition.metadata");
        match self.role {
            Role::Sole if self.kind == LogKind::Metadata && !kind_of(path).ends_with("index") => all,
            Role::Sole if is_identity || self.dir.starts_with(path) => all,
            // Recovery ends the log at damage that lies above the checkpointed recovery point.
            Role::Sole if is_segment(path) && self.kind == LogKind::Recreated && self.stop != Stop::Clean => {
                all.into_iter().filter(|id| before.first().is_some_and(|(first, _)| id >= first)).collect()
            }
            Role::Sole if is_segment(path) => before.into_iter().map(|(id, _)| id).collect(),
            // Only the consumer verifies checksums inside a flushed segment, and a damaged header can hide the next batches.
            _ if is_segment(path) => {
                let [old, new] = [&self.rig.disk(self.victim), damaged].map(|disk| disk.read(path).unwrap_or_default());
                let unchanged = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
                let batches = Batches::new(&old[..unchanged]).flatten();
                let end = batches
                    .last()
                    .map_or(before.first().map_or(0, |first| first.1), |batch| batch.header.next_offset().0);
                let is_inside = old.len() == new.len() && new.iter().any(|byte| *byte != 0);
                let is_hidden = |offset: i64| is_inside && offset >= end && end < self.recovery_point();
                before.into_iter().filter(|(_, offset)| is_hidden(*offset)).map(|(id, _)| id).collect()
            }
            _ => RecordIds::new(),
        }
    }

    fn recovery_point(&self) -> i64 {
        let lines = read_offsets(&self.rig.disk(self.victim), &self.log_dir().join("recovery-point-offset-checkpoint"));
        let is_current = self.kind != LogKind::Recreated || self.stop == Stop::Clean;
        lines.into_iter().flatten().find(|(topic, ..)| topic == TOPIC && is_current).map_or(0, |(.., offset)| offset.0)
    }

    fn try_damage(&self, path: &Path, damage: &Damage) -> Result<(), String> {
        let mut rig = self.rig.fork();
        let disk = rig.disk(self.victim);
        damage.apply(&disk, path);
        let mut workload = self.intact_part(&rig);
        if self.role == Role::Sole && self.kind == LogKind::Compacted && is_segment(path) {
            // No other replica shows that a batch with fitting offsets is foreign, so it overwrites its keys.
            workload.forget_foreign_keys(&disk, path);
        }
        let is_harmless = damage.is_temporary() || matches!(damage, Damage::Link);
        let withheld = if is_harmless { RecordIds::new() } else { self.may_withhold(path, &disk) };
        self.start(&mut rig)?;
        if damage.is_temporary() {
            // Below this minimum the high watermark would stay at its checkpoint.
            rig.set("min.insync.replicas", "1");
            workload.clean(&mut rig);
            workload
                .ledger
                .check(&mut rig, &|_| self.role == Role::Sole)
                .map_err(|e| format!("before the fix: {e}"))?;
            rig.stop(self.victim, Stop::Clean, 0);
            disk.heal();
            self.start(&mut rig)?;
        }
        let is_cache = self.kind != LogKind::Metadata
            && !is_segment(path)
            && !self.dir.starts_with(path)
            && !path.ends_with("meta.properties");
        self.use_cluster(rig, workload, &withheld, is_harmless || (is_cache && withheld.is_empty()))
    }

    fn try_without_checkpoints(&self) -> Result<(), String> {
        let mut rig = self.rig.fork();
        let disk = rig.disk(self.victim);
        let checkpoints = disk.paths().into_iter().filter(|path| kind_of(path).ends_with("offset-checkpoint"));
        checkpoints.for_each(|path| Damage::Missing.apply(&disk, &path));
        let workload = self.intact_part(&rig);
        self.start(&mut rig)?;
        self.use_cluster(rig, workload, &RecordIds::new(), true)
    }

    /// The node runs once without the disk that has the log, and then gets it back.
    fn try_without_disk(&self, has_mount_point: bool) -> Result<(), String> {
        let mut rig = self.rig.fork();
        let (disk, mut workload) = (rig.disk(self.victim), self.intact_part(&rig));
        let files = files_at(&disk, self.log_dir());
        match has_mount_point {
            true => Damage::Replace(Vec::new()).apply(&disk, self.log_dir()),
            false => rig.set_log_dirs(
                self.victim,
                &LOG_DIRS.into_iter().filter(|dir| !self.dir.starts_with(dir)).collect::<Vec<_>>(),
            ),
        }
        self.start(&mut rig)?;
        if has_mount_point {
            workload.write(&mut rig, 1);
        }
        rig.stop(self.victim, Stop::Clean, 0);
        Damage::Replace(files).apply(&disk, self.log_dir());
        rig.set_log_dirs(self.victim, &LOG_DIRS);
        self.start(&mut rig)?;
        self.use_cluster(rig, workload, &RecordIds::new(), true)
    }

    fn intact_part(&self, rig: &Rig) -> Workload {
        let mut workload = self.workload.clone();
        workload.ledger.keep_intact(rig);
        workload
    }

    fn start(&self, rig: &mut Rig) -> Result<(), String> {
        let identity = |rig: &Rig| rig.disk(self.victim).read(&self.dir.join("partition.metadata")).unwrap_or_default();
        let has_log = !files_at(&rig.disk(self.victim), &self.dir).is_empty();
        let is_unidentified = self.kind != LogKind::Metadata && has_log && identity(rig).is_empty();
        rig.start(CONTROLLER);
        rig.start(self.victim);
        rig.run(if self.role == Role::Sole { 0 } else { 4_000 });
        let leads =
            rig.partition(TOPIC).is_some_and(|(_, state)| state.leader.0 == self.victim && !state.elr.is_empty());
        if leads && is_unidentified {
            return Err("a log that may be another topic's leads although a known one is eligible".to_owned());
        }
        rig.start_all();
        rig.until(10_000, Rig::is_healthy);
        Ok(())
    }

    fn use_cluster(
        &self,
        mut rig: Rig,
        mut workload: Workload,
        withheld: &RecordIds,
        must_heal: bool,
    ) -> Result<(), String> {
        let has_written = rig.is_healthy() && workload.write(&mut rig, 3);
        workload.clean(&mut rig);
        // No consumer has read yet, so the reassignment is the first to meet the damage.
        rig.reassign(&[CONTROLLER]);
        let has_moved =
            rig.until(5_000, |rig| rig.partition(TOPIC).is_some_and(|(_, p)| p.replicas == [NodeId(CONTROLLER)]));
        rig.run(200);
        workload.ledger.check(&mut rig, &|id| withheld.contains(&id))?;
        match must_heal && !(has_written && has_moved) {
            true => Err(format!("the partition does not heal; {}", describe(&rig))),
            false => Ok(()),
        }
    }
}

/// Writes the topic over several leader epochs, and returns the states of the cluster along the way.
fn fill(rig: &mut Rig, kind: LogKind, replicas: &[i32]) -> (Workload, Vec<Rig>) {
    let content = match kind {
        LogKind::Compacted => Content::Compacted,
        LogKind::Transactional => Content::Transactional,
        _ => Content::Plain,
    };
    let mut workload = Workload::new(content, &[("min.insync.replicas", "2")]);
    let mut backups = Vec::new();
    workload.write_other(rig, replicas);
    workload.create(rig, replicas);
    let mut write = |rig: &mut Rig, workload: &mut Workload, batches| {
        for _ in 0..batches {
            backups.push(rig.fork());
            assert!(workload.write(rig, 1), "a healthy cluster accepts records: {}", describe(rig));
        }
    };
    write(rig, &mut workload, 14);
    if content != Content::Plain {
        workload.clean(rig);
    }
    for id in replicas {
        rig.stop(*id, Stop::Kill, 0);
        rig.run(500);
        rig.start(*id);
        assert!(rig.until(10_000, Rig::is_healthy), "a restarted broker rejoins: {}", describe(rig));
    }
    write(rig, &mut workload, 11);
    workload.delete_records(rig, if kind == LogKind::Recreated { 21 } else { 3 });
    rig.run(4_100);
    write(rig, &mut workload, 2);
    if kind == LogKind::Recreated {
        // The checkpoints still describe the old topic when the node is killed.
        workload.create(rig, replicas);
        write(rig, &mut workload, 19);
    }
    (workload, backups)
}

/// A file's name without its offset.
fn kind_of(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-').to_owned()
}

fn by_kind(disk: &MemDisk, dir: &Path) -> BTreeMap<String, Vec<PathBuf>> {
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for path in disk.paths().into_iter().filter(|path| path.parent() == Some(dir)) {
        kinds.entry(kind_of(&path)).or_default().push(path);
    }
    kinds
}

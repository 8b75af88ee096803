//! Builds a cluster with a history, and takes it through one case.

use std::collections::BTreeMap;
use std::path::Path;

use protocol::records::{BatchBuilder, BatchSpec};

use super::faults::{Fault, files};
use super::judge::{Finding, Judge, active_controller};
use super::{Case, LogShape, Quorum, Role, Schedule};
use crate::durability::damage::{Files, files_at};
use crate::durability::ledger::{Ledger, Record, RecordId};
use crate::durability::rig::{METADATA_LOG, Rig, Stop, TOPIC};

/// The last changes create this topic.
pub const LATE_TOPIC: &str = "late";
const REPLICAS: [i32; 3] = [1, 2, 3];
const SNAPSHOT_BYTES: &str = "metadata.log.max.record.bytes.between.snapshots";
/// The records are older than the retention that [`TOPIC`] has before the last changes.
const RECORD_AGE_MS: i64 = 7_200_000;
/// A power failure takes no record, so every missing record was deleted.
const TOPIC_CONFIGS: [(&str, &str); 3] =
    [("retention.ms", "3600000"), ("flush.messages", "1"), ("min.insync.replicas", "2")];

/// A stopped cluster, from which each case starts.
pub struct Fixture {
    rig: Rig,
    /// Each node's metadata directory before the latest snapshot.
    older_copies: BTreeMap<i32, Files>,
}

impl Fixture {
    pub fn new(quorum: Quorum, shape: LogShape) -> Fixture {
        let retention_bytes = if shape == LogShape::Trimmed { 1 } else { -1 };
        let settings = format!(
            "internal.metadata.log.segment.bytes=2000\ninternal.metadata.delete.delay.millis=0\n\
             metadata.max.retention.bytes={retention_bytes}\n{SNAPSHOT_BYTES}=3000\n"
        );
        let mut rig = Rig::with_quorum(quorum.voters(), quorum.is_dynamic(), &settings);
        rig.create(TOPIC, &REPLICAS, &TOPIC_CONFIGS);
        rig.run(2_000);
        let copy = |id: i32| (id, files_at(&rig.disk(id), Path::new(METADATA_LOG)));
        let older_copies = rig.cluster.ids().into_iter().map(copy).collect();
        change_unrelated_setting(&mut rig, 60);
        // The quorum applies its retention once a minute.
        rig.run(62_000);
        for id in rig.cluster.ids() {
            let is_whole = files(&rig.disk(id), "log")[0].ends_with("00000000000000000000.log");
            assert_eq!(is_whole, shape == LogShape::Whole, "the log of node {id} has the wanted shape");
        }
        let mut rig = rig.fork();
        rig.add_setting(&format!("{SNAPSHOT_BYTES}=1000000"));
        Fixture { rig, older_copies }
    }

    pub fn run(&self, case: &Case) -> Vec<Finding> {
        let mut rig = self.rig.fork();
        rig.start_all();
        assert!(rig.until(20_000, |rig| rig.cluster.is_ready() && rig.is_healthy()), "an undamaged cluster starts");
        let leader = active_controller(&rig).expect("a ready cluster has a controller");
        let node_of = |role: Role| match role {
            Role::Leader => leader,
            Role::Follower => 3 + (leader + 1) % 3,
            Role::OtherFollower => 3 + (leader + 2) % 3,
            Role::Broker => 1,
            Role::OtherBroker => 2,
        };
        let victims: BTreeMap<i32, Fault> = case.faults.iter().map(|(role, fault)| (node_of(*role), *fault)).collect();
        let lagging = (case.schedule == Schedule::Lagging).then(|| node_of(Role::OtherFollower));
        lagging.into_iter().for_each(|id| rig.stop(id, Stop::Clean, 0));
        let changes = rig.cluster.node(leader).expect("it runs").status().quorum.log_end;
        let ledger = commit_last_changes(&mut rig);
        let mut judge = Judge::new(&rig, ledger);

        for id in rig.cluster.ids() {
            if case.schedule != Schedule::Running || victims.contains_key(&id) {
                rig.stop(id, case.stop, id as u64);
            }
        }
        for (id, fault) in &victims {
            tracing::info!(id, ?fault, "damage");
            fault.apply(&rig.disk(*id), &self.older_copies[id], changes);
            // The operator formats a new disk with `--standalone`, or with `--no-initial-controllers` if there are other voters.
            if case.quorum == Quorum::Dynamic1 && *fault == Fault::NewDisk && *id == leader {
                rig.write_initial_voters(*id);
            }
        }
        judge.on_damage(&mut rig, victims.clone());

        if let Some(lagging) = lagging {
            victims.keys().chain([&lagging]).for_each(|id| rig.start(*id));
            judge.watch(&mut rig, 6_000, |_, _| false);
        }
        if case.schedule == Schedule::Overtaking {
            rig.start(leader);
            judge.watch(&mut rig, 2_000, |_, _| false);
            change_unrelated_setting(&mut rig, 2 * changes);
        }
        // A node that has refused to start, or has stopped itself, stays down.
        let failed: Vec<i32> = rig.cluster.fatal.iter().flatten().map(|(id, _)| *id).collect();
        self.older_copies.keys().filter(|id| !failed.contains(id)).for_each(|id| rig.start(*id));
        judge.finish(&mut rig, case)
    }
}

/// Each change adds one batch to the metadata log.
fn change_unrelated_setting(rig: &mut Rig, count: i64) {
    (0..count).for_each(|number| rig.set("segment.ms", &(RECORD_AGE_MS * 100 + number).to_string()));
}

/// Commits changes without which a broker would delete records, and writes these records.
fn commit_last_changes(rig: &mut Rig) -> Ledger {
    rig.set("retention.ms", "-1");
    rig.create(LATE_TOPIC, &REPLICAS, &[("retention.ms", "-1"), TOPIC_CONFIGS[1]]);
    let mut ledger = Ledger::default();
    for (id, topic) in (0 as RecordId..).zip([TOPIC, LATE_TOPIC, TOPIC, LATE_TOPIC]) {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(rig.cluster.now.wall_ms - RECORD_AGE_MS, None, Some(&id.to_be_bytes()), &[]);
        let offset = rig.produce(topic, builder.build()).expect("an undamaged cluster accepts records");
        ledger.records.extend((topic == TOPIC).then_some((id, Record { offset, key: 0 })));
    }
    // Each node writes its committed offset within a second, and its checkpoints within two.
    rig.run(2_250);
    ledger
}

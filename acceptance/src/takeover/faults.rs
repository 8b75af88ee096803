//! The rarer steps of a takeover: killing an active controller of a chosen implementation, moving partitions, losing a
//! node's metadata log, and diverging logs.

use std::fs;
use std::time::Duration;

use super::field::{End, Field};
use super::rounds::again;
use crate::cluster::files_under;
use crate::env::{Side, expect};

impl Field<'_> {
    /// Makes a node of this implementation the active controller, and kills it under load.
    pub fn killed_in_office(&mut self, side: Side) -> Result<(), String> {
        let is_there = self.shape.nodes().iter().any(|id| self.shape.is_controller(*id) && self.side(*id) == side);
        if !is_there {
            return Ok(());
        }
        self.step(&format!("an active controller of {side:?} is killed"), |field| {
            for turn in 0..8 {
                let active = field.active_controller()?;
                if field.side(active) == side {
                    return again(field, active);
                }
                // The next leader may be of the same kind again. A Kafka controller that resigns always prefers the
                // lowest id.
                field.end_node(active, if turn % 2 == 0 { End::Stop } else { End::Kill })?;
                field.start_node(active, field.side(active))?;
                field.wait_for_node(active)?;
                field.settle()?;
            }
            Err(format!("no controller of {side:?} comes into office"))
        })
    }

    /// Kafka's tool moves the partitions of one topic to other brokers.
    pub fn moved(&mut self) -> Result<(), String> {
        let brokers = self.brokers();
        let turned = |by: usize| format!("[{},{}]", brokers[by % 3], brokers[(by + 1) % 3]);
        let by = self.random.below(3);
        let plan = format!(
            "{{\"version\":1,\"partitions\":[{{\"topic\":\"moves\",\"partition\":0,\"replicas\":{}}},\
             {{\"topic\":\"moves\",\"partition\":1,\"replicas\":{}}}]}}",
            turned(by),
            turned(by + 2)
        );
        let path = self.cluster.dir.join("plan.json");
        fs::write(&path, plan).map_err(|e| format!("{}: {e}", path.display()))?;
        self.step(&format!("partitions move by {by}"), |field| {
            let before = field.ask("moves")?;
            let servers = field.cluster.bootstrap();
            let file = path.to_string_lossy();
            let args = ["--bootstrap-server", &servers, "--execute", "--reassignment-json-file", &file];
            let tool = "org.apache.kafka.tools.reassign.ReassignPartitionsCommand";
            field.ground.env.kafka(tool, &args, "")?.good()?.has("Successfully started")?;
            field.settle()?;
            let after = field.ask("moves")?;
            field.note(&format!("replicas of the topic that moves: {} became {}", before.trim(), after.trim()));
            Ok(())
        })
    }

    /// Deletes a node's metadata log except for its vote. The other implementation starts there and must fetch a
    /// snapshot.
    pub fn forgets(&mut self, id: i32) -> Result<(), String> {
        let side = self.side(id).other();
        // The leader may have run from the start, so it must first drop the log before a snapshot.
        for round in 0..3 {
            self.ask(&format!("change forgotten-{round}"))?;
        }
        self.step(&format!("node {id} loses its metadata log and becomes {side:?}"), |field| {
            field.end_node(id, End::Stop)?;
            field.told.faults += 1;
            let dir = field.shape.log_dirs(&field.cluster, id)[0].join("__cluster_metadata-0");
            for entry in fs::read_dir(&dir).map_err(|e| e.to_string())?.flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if name != "quorum-state" && name != "partition.metadata" {
                    fs::remove_file(entry.path()).map_err(|e| format!("{name}: {e}"))?;
                }
            }
            field.start_node(id, side)?;
            field.wait_for_node(id)?;
            field.settle()?;
            let snapshots = files_under(&dir, ".checkpoint").len();
            let log = files_under(&dir, ".log").first().map(|p| p.file_name().map(|n| n.to_owned()));
            field.note(&format!("its metadata log has {snapshots} snapshots and begins with {log:?}"));
            Ok(())
        })
    }

    /// A leader accepts records that its followers do not receive, and is killed. When it returns as the other
    /// implementation, it must truncate those records.
    pub fn diverges(&mut self) -> Result<(), String> {
        let brokers = self.brokers();
        let id = self.random.one_of(&brokers);
        let side = self.side(id).other();
        let others: Vec<i32> = brokers.into_iter().filter(|other| *other != id).collect();
        // The producer has to know its leaders.
        self.ask("loose 30")?;
        self.step(&format!("node {id} takes records alone, is killed and becomes {side:?}"), |field| {
            others.iter().try_for_each(|other| field.cluster.freeze(*other, true))?;
            field.told.faults += 1;
            let taken = field.ask("loose 300");
            let killed = field.end_node(id, End::Kill);
            others.iter().try_for_each(|other| field.cluster.freeze(*other, false))?;
            let taken = taken?;
            killed?;
            // This is long enough for another node to become leader.
            std::thread::sleep(Duration::from_secs(2));
            field.start_node(id, side)?;
            field.wait_for_node(id)?;
            field.note(&format!("{} records were acknowledged by one alone", taken.trim()));
            expect(!taken.trim().is_empty(), || "no answer".to_owned())
        })
    }
}

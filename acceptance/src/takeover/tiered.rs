//! The takeover of a cluster with Aiven's plugin. Each implementation reads what the other has uploaded, and rebuilds an empty
//! replica from it. `acceptance/java/takeover/Rereader.java` keeps reading from offset 0 meanwhile.

use std::fs;
use std::time::Duration;

use super::field::{End, Field};
use super::rounds::turn;
use crate::env::{Side, expect, wait_until};
use crate::tiered::{RemoteSegment, Store, leader_epochs, local_segments};
use crate::wire;

/// The tiered topic that grows fastest. Each node is the preferred leader of one of its partitions.
const TOPIC: &str = "plain";
const LIMIT: Duration = Duration::from_secs(60);

pub fn roll(field: &mut Field<'_>) -> Result<(), String> {
    wait_for_upload(field, 1)?;
    turn(field, 1, Side::Zwirn, End::Stop)?;
    rebuild(field, 1, Side::Zwirn, 3)?;
    turn(field, 2, Side::Zwirn, End::Stop)?;
    turn(field, 3, Side::Zwirn, End::Stop)?;
    // A JVM that restarts its log from remote storage deletes the producer snapshot that it has just downloaded. It would then
    // omit a transaction that is open at that offset from its index of aborted transactions.
    field.ask("stop-payers")?;
    field.ask("reread")?;
    turn(field, 1, Side::Kafka, End::Stop)?;
    // The empty disk comes with the way back, which saves one start of a JVM.
    rebuild(field, 2, Side::Kafka, 3)?;
    turn(field, 3, Side::Kafka, End::Stop)?;
    // Afterwards the final check can get Zwirn's records of this partition only from the store.
    wait_for_upload(field, 1).map(drop)
}

/// Starts node `id` as `side` on an empty disk. In the partition that `leader` leads, it must start from a segment that
/// `leader` uploaded.
fn rebuild(field: &mut Field<'_>, id: i32, side: Side, leader: i32) -> Result<(), String> {
    let (partition, uploaded_end) = wait_for_upload(field, leader)?;
    let other = field.side(leader);
    field.step(&format!("node {id} is {side:?} on an empty disk, with uploads by {other:?}"), |field| {
        field.end_node(id, End::Stop)?;
        field.told.faults += 1;
        fs::remove_dir_all(&field.cluster.node(id).log_dir).map_err(|e| e.to_string())?;
        field.cluster.format(&field.ground.env, id, &[])?;
        field.start_node(id, side)?;
        field.wait_for_node(id)?;
        field.settle()?;
        let segments = local_segments(field.cluster.node(id), TOPIC, partition);
        expect(segments.first().is_some_and(|first| *first >= uploaded_end), || {
            format!("{TOPIC}-{partition} is remote up to {uploaded_end}, and the new replica has {segments:?}")
        })?;
        wait_until(LIMIT, &format!("equal leader epochs in {TOPIC}-{partition}"), || {
            let [new, old] = [id, leader].map(|id| leader_epochs(field.cluster.node(id), TOPIC, partition));
            expect(new == old && !new.is_empty(), || format!("the new replica has {new:?}, its leader {old:?}"))
        })
        .map(drop)
    })
}

/// Makes a node lead its preferred partition, and waits until it has uploaded a further segment and deleted the local copy.
/// Returns the partition and the end of that segment.
fn wait_for_upload(field: &mut Field<'_>, id: i32) -> Result<(i32, i64), String> {
    let partitions = field.cluster.metadata(TOPIC)?.partitions;
    let preferred = partitions.iter().find(|partition| partition.replicas.first() == Some(&id));
    let partition = preferred.ok_or_else(|| format!("node {id} is no preferred leader of {TOPIC}"))?.index;
    let (store, port) = (Store::beside(&field.cluster.node(id).log_dir), field.cluster.node(id).port);
    let mut log_end = 0;
    wait_until(LIMIT, &format!("node {id} to lead {TOPIC}-{partition}"), || {
        field.ask("elect")?;
        wire::list_offset(port, TOPIC, partition, wire::LATEST).map(|offset| log_end = offset)
    })?;
    let mut uploaded_end = 0;
    wait_until(LIMIT, &format!("node {id} to move a segment of {TOPIC}-{partition} to the store"), || {
        let local_start = wire::list_offset(port, TOPIC, partition, wire::EARLIEST_LOCAL)?;
        expect(local_start > log_end, || format!("its local log starts at {local_start}"))?;
        uploaded_end = local_start;
        let is_it = |segment: &RemoteSegment| segment.broker == id && segment.offsets.end == local_start;
        expect(store.segments(TOPIC, partition).iter().any(is_it), || {
            format!("none of its uploads ends at {local_start}")
        })
    })?;
    Ok((partition, uploaded_end))
}

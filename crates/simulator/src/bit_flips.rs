//! Flips bits in the segments of running nodes, and reads the damaged batches until they are repaired.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use protocol::records::{Batches, HEADER_LEN};
use protocol::time::Now;
use storage::Disk;

use crate::checkers::scrub::Flip;
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, PARTITIONS, Role, TOPIC, To};
use crate::durability::damage::is_segment;
use crate::plan::{Extra, Plan};
use crate::reader::{self, Isolation};
use crate::simulation::NODES;
use crate::world::World;

/// The time that a cluster without other faults has for a repair. The scrub starts a pass every second.
const REPAIR_MS: i64 = 10_000;
const BASE_OFFSET: std::ops::Range<usize> = 0..8;
const LEADER_EPOCH: std::ops::Range<usize> = 12..16;

/// Flips a bit on one node, in a cluster that other faults go on to hit. Returns false if it has no suitable batch.
pub fn flip_one(world: &mut World, plan: &Plan, node: i32) -> bool {
    let partition = world.rng.i32(0..PARTITIONS);
    let offsets = read_batches(world, node, partition);
    // A start may rebuild the epoch cache from the batches, and then adopts a flipped epoch that is still in order.
    world.rng.choice(offsets).is_some_and(|offset| flip(world, plan, (node, partition, offset), false))
}

/// Flips a bit on up to all nodes of a healthy cluster, and checks the repair. At least one replica keeps each batch.
pub fn flip_and_wait(world: &mut World, plan: &Plan) {
    let partition = world.rng.i32(0..PARTITIONS);
    let mut nodes: Vec<i32> = (1..=NODES).collect();
    world.rng.shuffle(&mut nodes);
    // A reassignment may remove any one replica.
    nodes.truncate(if plan.reassignments { 1 } else { world.rng.usize(1..=NODES as usize) });
    let mut offsets = read_batches(world, nodes[0], partition);
    world.rng.shuffle(&mut offsets);
    if offsets.len() > 1 && world.rng.bool() {
        offsets[1] = offsets[0];
    }
    let entries_before: Vec<_> = (1..=NODES).map(|node| damaged_entries(world, node)).collect();
    for (node, offset) in nodes.into_iter().zip(offsets) {
        flip(world, plan, (node, partition, offset), true);
    }
    let flipped: Vec<(i32, Vec<u8>)> = world.checkers.scrub.flips.iter().map(|f| (f.node, f.bytes.clone())).collect();
    let until = world.now.mono_ms + REPAIR_MS;
    while let Some(&Flip { node, offset, .. }) = world.checkers.scrub.flips.first() {
        if world.now.mono_ms >= until {
            let what = format!("offset {offset} of partition {partition} on node {node} is not repaired in time");
            return world.checkers.violation(Checker::Scrub, what);
        }
        world.run_until(world.now.mono_ms + 100);
        if !world.checkers.violations.is_empty() {
            return;
        }
        world.forget_repaired_flips();
    }
    // A compacted log may have to be fetched again, and a reassignment may remove the replica first.
    for (node, before) in (1..=NODES).zip(entries_before).filter(|_| !plan.reassignments) {
        let read = |path: &PathBuf| world.hosts[&node].disk.read(path).expect("memory");
        let new: Vec<Vec<u8>> = damaged_entries(world, node).difference(&before).map(read).collect();
        if !new.iter().eq(flipped.iter().filter(|(of, _)| *of == node).map(|(_, bytes)| bytes)) {
            world
                .checkers
                .violation(Checker::Scrub, format!("node {node} has quarantined other bytes than its damaged batch"));
        }
    }
}

fn damaged_entries(world: &World, node: i32) -> BTreeSet<PathBuf> {
    world.hosts[&node].disk.paths().into_iter().filter(|path| path.to_string_lossy().contains(".damaged.")).collect()
}

/// Each batch of a replica with its base offset, its file and its position.
fn batches(world: &World, node: i32, partition: i32) -> Vec<(i64, PathBuf, usize, Vec<u8>)> {
    let (disk, dir) = (&world.hosts[&node].disk, format!("/data/{TOPIC}-{partition}"));
    let paths = disk.paths().into_iter().filter(|path| path.starts_with(Path::new(&dir)) && is_segment(path));
    let mut found = Vec::new();
    for (path, segment) in paths.zip(disk.files_with(Path::new(&dir), ".log")) {
        let mut at = 0;
        for batch in Batches::new(&segment).flatten() {
            found.push((batch.header.base_offset.0, path.clone(), at, batch.bytes.to_vec()));
            at += batch.bytes.len();
        }
    }
    found
}

/// The base offsets of the batches that the consumer has read. A node does not verify a batch that is in its page cache,
/// so the consumer would get any other before the scrub has seen it.
fn read_batches(world: &World, node: i32, partition: i32) -> Vec<i64> {
    let positions = world.clients.iter().filter_map(|client| match &client.role {
        Role::Consumer(consumer) if consumer.partition == partition => Some(consumer.position),
        _ => None,
    });
    let position = positions.min().unwrap_or(0);
    batches(world, node, partition).into_iter().map(|(offset, ..)| offset).filter(|offset| *offset < position).collect()
}

fn flip(world: &mut World, plan: &Plan, (node, partition, offset): (i32, i32, i64), may_hit_epoch: bool) -> bool {
    let batch = batches(world, node, partition).into_iter().find(|(base_offset, ..)| *base_offset == offset);
    let Some((_, path, position, mut bytes)) = batch else { return false };
    // The checksum does not cover these two fields, so group members and new replicas would accept the batch.
    let is_read_again = plan.reassignments || matches!(plan.extra, Extra::Groups | Extra::Loop | Extra::Share);
    let at = match world.rng.u32(0..4) {
        0 if !is_read_again => world.rng.usize(BASE_OFFSET),
        1 if !is_read_again && may_hit_epoch => world.rng.usize(LEADER_EPOCH),
        0 | 1 => world.rng.usize(BASE_OFFSET.end..LEADER_EPOCH.start),
        2 => world.rng.usize(LEADER_EPOCH.end..HEADER_LEN),
        _ => world.rng.usize(LEADER_EPOCH.end..bytes.len()),
    };
    let mask = 1 << world.rng.u32(0..8);
    bytes[at] ^= mask;
    world.hosts[&node].disk.flip_bits(&path, position + at, mask);
    world.note(&format!("flip {mask:#04x} in byte {at} of offset {offset} in {} of {node}", path.display()));
    world.checkers.scrub.on_flipped(Flip { node, partition, offset, bytes, known_ms: None });
    true
}

/// A client that keeps fetching the damaged batches from the nodes that have them.
#[derive(Default)]
pub struct FlipReader {
    requests: usize,
}

impl FlipReader {
    pub fn next_request(&mut self, cache: &MetadataCache, now: Now, checkers: &Checkers) -> Result<ClientRequest, i64> {
        let flips = &checkers.scrub.flips;
        self.requests += 1;
        let flip = flips.get(self.requests % flips.len().max(1)).ok_or(now.mono_ms + 250)?;
        let request = reader::fetch(cache, (TOPIC, flip.partition), flip.offset, Isolation::Uncommitted);
        Ok(ClientRequest { to: To::Node(flip.node), ..request })
    }
}

//! Properties of plans on seeded layouts, with unequal racks, brokers without a rack, several disks, dead brokers, failed directories
//! and running moves. The checks remove every set of racks, so they share no arithmetic with the planner.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::*;
use crate::controller::{Placer, UsableBroker};

const GB: u64 = 1 << 30;
const RACKS: [&str; 4] = ["a", "b", "c", "d"];

fn random_layout(rng: &mut Rng) -> Layout {
    let (racks, has_trouble) = (rng.usize(0..=RACKS.len()), rng.bool());
    let mut layout = Layout::default();
    for id in (1..=rng.i32(3..=9)).map(NodeId) {
        let rack =
            (racks > 0 && rng.u8(..12) > 0).then(|| RACKS[rng.usize(..racks).min(rng.usize(..racks))].to_owned());
        let is_alive = !has_trouble || rng.u8(..8) > 0;
        let room = Room((0..rng.u8(1..=3)).map(|_| rng.u64(1..400) * GB).collect());
        layout.brokers.insert(id, BrokerState { rack, is_alive, room: (is_alive && rng.u8(..10) > 0).then_some(room) });
    }
    let mut ids: Vec<NodeId> = layout.brokers.keys().copied().collect();
    for topic in 0..rng.u8(1..=5) {
        let (factor, size) = (rng.usize(1..=ids.len().min(5)), rng.u64(0..30));
        for number in 0..rng.i32(1..=8) {
            rng.shuffle(&mut ids);
            let (replicas, bytes) = (ids[..factor].to_vec(), rng.u64(0..=size) * GB);
            let mut p = PartitionState { topic: format!("t{topic}"), number, replicas, bytes, ..Default::default() };
            let mut lagging = None;
            match rng.u8(..12) {
                0 if has_trouble && factor < ids.len() => (p.adding, p.removing) = (vec![ids[0]], vec![ids[factor]]),
                1 if has_trouble && layout.is_alive(ids[0]) => p.offline = vec![ids[0]],
                2 if has_trouble && factor > 1 => lagging = Some(ids[0]),
                _ => {}
            }
            let is_in_sync = |id: &NodeId| layout.is_alive(*id) && !p.adding.contains(id) && !p.offline.contains(id);
            p.isr = p
                .replicas
                .iter()
                .chain(&p.removing)
                .copied()
                .filter(is_in_sync)
                .filter(|id| Some(*id) != lagging)
                .collect();
            p.leader = p.isr.first().copied();
            layout.partitions.push(p);
        }
    }
    layout
}

/// The fewest replicas that remain after the loss of `lost` racks. A broker without a rack may stand in any of them.
fn survivors(layout: &Layout, replicas: &[NodeId], lost: u32) -> usize {
    let remaining = |set: u32| {
        let rack = |id: &NodeId| RACKS.iter().position(|rack| Some(*rack) == layout.brokers[id].rack.as_deref());
        replicas.iter().filter(|id| rack(id).is_some_and(|rack| set & (1 << rack) == 0)).count()
    };
    (0..1 << RACKS.len()).filter(|set: &u32| set.count_ones() == lost).map(remaining).min().unwrap()
}

fn check(layout: &Layout, plan: &Plan, leaving: &BTreeSet<NodeId>) {
    let mut received: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
    for (index, new) in &plan.moves {
        let old = &layout.partitions[*index];
        assert_eq!(new.iter().collect::<BTreeSet<_>>().len(), old.replicas.len());
        assert!(old.leader.is_some() && !plan.obstacles.contains_key(index));
        let live = |replicas: &[NodeId]| -> Vec<NodeId> {
            replicas.iter().copied().filter(|id| layout.is_alive(*id) && !old.offline.contains(id)).collect()
        };
        let in_sync = |replicas: &[NodeId]| -> Vec<NodeId> {
            let lags = |id: &NodeId| {
                (old.replicas.contains(id) || old.removing.contains(id))
                    && !old.isr.contains(id)
                    && !old.adding.contains(id)
            };
            live(replicas).into_iter().filter(|id| !lags(id)).collect()
        };
        for lost in 1..=RACKS.len() as u32 {
            let [after, before] = [new, &old.replicas].map(|replicas| survivors(layout, &in_sync(replicas), lost));
            assert!(after >= before, "{old:?} -> {new:?}");
            let unmoved: Vec<NodeId> = old.isr.iter().copied().filter(|id| !old.adding.contains(id)).collect();
            assert!(after >= survivors(layout, &unmoved, lost), "{old:?} -> {new:?}");
            assert!(
                survivors(layout, &live(new), lost) >= survivors(layout, &live(&old.replicas), lost),
                "{old:?} -> {new:?}"
            );
            assert!(survivors(layout, new, lost) >= survivors(layout, &old.replicas, lost), "{old:?} -> {new:?}");
        }
        for id in new.iter().filter(|id| !old.replicas.contains(id) && !old.isr.contains(id)) {
            assert!(layout.brokers[id].room.as_ref().is_some_and(|room| room.0.iter().any(|spare| old.bytes < *spare)));
            received.entry(*id).or_default().push(old.bytes);
        }
    }
    for (id, sizes) in received {
        assert!(sizes.iter().sum::<u64>() < layout.brokers[&id].room.iter().flat_map(|room| &room.0).sum());
    }
    for (index, partition) in
        layout.partitions.iter().enumerate().filter(|(index, _)| !plan.obstacles.contains_key(index))
    {
        assert!(plan.moves.get(&index).unwrap_or(&partition.replicas).iter().all(|id| !leaving.contains(id)));
    }
}

#[test]
fn no_plan_weakens_a_partition_or_overfills_a_broker() {
    let (mut moves, mut obstacles) = (0, BTreeSet::new());
    for seed in 0..3_000 {
        let rng = &mut Rng::with_seed(seed);
        let layout = random_layout(rng);
        let leaving = (0..rng.u8(1..=2)).map(|_| rng.i32(1..=layout.brokers.len() as i32)).map(NodeId).collect();
        let (drain, rebalance) = (layout.drain(&leaving, true), layout.rebalance());
        check(&layout, &drain, &leaving);
        check(&layout, &rebalance, &BTreeSet::new());
        for (index, p) in
            layout.partitions.iter().enumerate().filter(|(index, _)| !rebalance.obstacles.contains_key(index))
        {
            assert!(rebalance.moves.get(&index).unwrap_or(&p.replicas).iter().all(|id| !p.offline.contains(id)));
        }
        moves += drain.moves.len() + rebalance.moves.len();
        obstacles.extend(drain.obstacles.into_values());
    }
    assert!(moves > 10_000 && obstacles.len() == 5, "{moves} moves, {obstacles:?}");
}

/// The largest of the brokers' sums, in percent of their mean.
fn peak(layout: &Layout, assignment: &[Vec<NodeId>], replicas: usize) -> u64 {
    let held = |id: &NodeId| {
        let own = layout.partitions.iter().zip(assignment).filter(|(_, all)| all[..replicas].contains(id));
        own.map(|(partition, _)| partition.bytes).sum::<u64>()
    };
    layout.brokers.keys().map(held).max().unwrap() * 100 * layout.brokers.len() as u64
        / layout.brokers.keys().map(held).sum::<u64>()
}

/// Six brokers in three racks get three more. `reassign-partitions --generate` uses the placer, as Kafka's tool does.
#[test]
fn a_rebalance_copies_less_and_ends_at_least_as_even_as_a_generated_assignment() {
    let mut sums = [[0; 3]; 2];
    for seed in 0..50 {
        let rng = &mut Rng::with_seed(seed);
        let rack = |id: NodeId| Some(RACKS[id.0 as usize % 3].to_owned());
        let broker = |id| (id, BrokerState { rack: rack(id), is_alive: true, room: Some(Room::unknown()) });
        let mut layout = Layout { brokers: (1..=9).map(NodeId).map(broker).collect(), partitions: Vec::new() };
        let [old, new] = [6, 9].map(|count| {
            (1..=count).map(NodeId).map(|id| UsableBroker { id, rack: rack(id), fenced: false }).collect::<Vec<_>>()
        });
        let mut generated = Vec::new();
        for topic in 0..20 {
            let (mut before, mut after, size) =
                (Placer::new(old.clone(), rng), Placer::new(new.clone(), rng), rng.u64(1..30).pow(2));
            for number in 0..[1, 3, 6, 12][rng.usize(..4)] {
                let (replicas, bytes) = (before.place(3, rng), rng.u64(size..2 * size) * GB / 10);
                let (topic, isr, leader) = (format!("t{topic}"), replicas.clone(), Some(replicas[0]));
                layout.partitions.push(PartitionState {
                    topic,
                    number,
                    replicas,
                    isr,
                    leader,
                    bytes,
                    ..Default::default()
                });
                generated.push(after.place(3, rng));
            }
        }
        let moves = layout.rebalance().moves;
        let planned =
            (0..).zip(&layout.partitions).map(|(index, p)| moves.get(&index).unwrap_or(&p.replicas).clone()).collect();
        for (sum, assignment) in sums.iter_mut().zip([planned, generated]) {
            let copies = layout.partitions.iter().zip(&assignment);
            let copied: u64 =
                copies.map(|(p, new)| p.bytes * new.iter().filter(|id| !p.replicas.contains(id)).count() as u64).sum();
            let copied = copied * 100 / layout.partitions.iter().map(|p| 3 * p.bytes).sum::<u64>();
            *sum = [sum[0] + copied, sum[1] + peak(&layout, &assignment, 3), sum[2] + peak(&layout, &assignment, 1)];
        }
    }
    let [planned, generated] = sums.map(|sum| sum.map(|sum| sum / 50));
    println!(
        "copied bytes, fullest broker and most led bytes, in percent: rebalance {planned:?}, --generate {generated:?}"
    );
    assert!(planned[0] <= 36 && planned.iter().zip(generated).all(|(own, other)| *own <= other));
}

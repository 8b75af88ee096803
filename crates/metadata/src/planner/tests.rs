//! Tests of plans on small and on random layouts.

use std::collections::BTreeSet;

use super::*;

const GB: u64 = 1 << 30;

/// Broker `n` is in the rack that the `n`th letter names.
fn layout(racks: &str, partitions: &[(&[i32], u64)]) -> Layout {
    let broker = |rack: char| BrokerState { rack: Some(rack.to_string()), is_alive: true, room: Some(Room::unknown()) };
    let partition = |(number, (replicas, bytes)): (i32, &(&[i32], u64))| PartitionState {
        topic: format!("t{}", number % 3),
        number,
        replicas: NodeId::from_wire(replicas),
        isr: NodeId::from_wire(replicas),
        leader: Some(NodeId(replicas[0])),
        bytes: *bytes,
        ..PartitionState::default()
    };
    Layout {
        brokers: (1..).map(NodeId).zip(racks.chars().map(broker)).collect(),
        partitions: (0..).zip(partitions).map(partition).collect(),
    }
}

fn set_room(layout: &mut Layout, broker: i32, bytes: Option<u64>) {
    layout.brokers.get_mut(&NodeId(broker)).unwrap().room = bytes.map(|spare| Room(vec![spare]));
}

/// Carries out a plan and returns the number of copies.
fn apply(layout: &mut Layout, plan: Plan) -> usize {
    let mut copies = 0;
    for (index, replicas) in plan.moves {
        let partition = &mut layout.partitions[index];
        assert_eq!(replicas.iter().collect::<BTreeSet<_>>().len(), partition.replicas.len(), "{replicas:?}");
        copies += replicas.iter().filter(|id| !partition.replicas.contains(id)).count();
        (partition.isr, partition.replicas) = (replicas.clone(), replicas);
    }
    copies
}

/// Returns the new replicas of the first partition in ascending order.
fn drain(layout: &Layout, leaving: &[i32]) -> Result<Vec<i32>, Obstacle> {
    let plan = layout.drain(&leaving.iter().copied().map(NodeId).collect(), true);
    plan.moves
        .get(&0)
        .map(|new| BTreeSet::from_iter(new).into_iter().map(|id| id.0).collect())
        .ok_or_else(|| plan.obstacles[&0])
}

#[test]
fn a_drain_keeps_the_racks_or_names_the_obstacle() {
    let mut layout = layout("abcac", &[(&[3, 1, 2], GB), (&[5], 9 * GB)]);
    assert_eq!(drain(&layout, &[3]), Ok(vec![1, 2, 5]), "broker 4 is emptier, but shares a rack with broker 1");
    assert_eq!(
        layout.drain(&[NodeId(3)].into(), true).moves[&0],
        [1, 5, 2].map(NodeId),
        "broker 5 leads the other partition"
    );
    assert_eq!(drain(&layout, &[1, 3]), Ok(vec![2, 4, 5]));
    assert_eq!(drain(&layout, &[1, 2, 3]), Err(Obstacle::NoBroker));
    assert_eq!(drain(&layout, &[2]), Err(Obstacle::NoRack));
    assert_eq!(layout.drain(&[NodeId(2)].into(), false).moves[&0], [3, 1, 4].map(NodeId));
    set_room(&mut layout, 5, Some(GB / 2));
    assert_eq!(drain(&layout, &[3]), Err(Obstacle::NoRoom));
    set_room(&mut layout, 5, None);
    assert_eq!(drain(&layout, &[3]), Err(Obstacle::NoRack));
    layout.brokers.remove(&NodeId(2));
    assert_eq!(drain(&layout, &[1]), Err(Obstacle::Unregistered(NodeId(2))));
    layout.partitions[0].leader = None;
    assert_eq!(drain(&layout, &[1]), Err(Obstacle::NoLeader));
}

#[test]
fn running_reassignments_stay_unless_their_target_is_dead() {
    let mut layout = layout("aaaa", &[(&[1, 2], 2 * GB), (&[1, 3], 2 * GB)]);
    (layout.partitions[1].adding, layout.partitions[1].removing) = (vec![NodeId(3)], vec![NodeId(2)]);
    set_room(&mut layout, 3, Some(GB));
    set_room(&mut layout, 4, Some(GB));
    assert_eq!(
        layout.drain(&[NodeId(1)].into(), true).obstacles,
        [(0, Obstacle::NoRoom), (1, Obstacle::Reassigning)].into()
    );
    layout.brokers.get_mut(&NodeId(3)).unwrap().is_alive = false;
    assert_eq!(layout.drain(&[NodeId(3)].into(), true).moves, [(1, vec![NodeId(1), NodeId(2)])].into());
}

#[test]
fn a_lower_replication_factor_that_keeps_a_dead_broker_gets_the_replica_that_was_to_go() {
    let mut layout = layout("aaaa", &[(&[1, 2], GB), (&[3], 9 * GB)]);
    (layout.partitions[0].removing, layout.partitions[0].isr) = (vec![NodeId(3)], vec![NodeId(1), NodeId(3)]);
    layout.brokers.get_mut(&NodeId(2)).unwrap().is_alive = false;
    assert_eq!(drain(&layout, &[2]), Ok(vec![1, 3]));
}

#[test]
fn two_replicas_in_each_of_two_sites_stay_so() {
    let mut layout = layout("eeewww", &[(&[1, 2, 4, 5], GB), (&[3], 9 * GB)]);
    assert_eq!(drain(&layout, &[1]), Ok(vec![2, 3, 4, 5]));
    set_room(&mut layout, 3, None);
    assert_eq!(drain(&layout, &[1]), Err(Obstacle::NoRack));
}

#[test]
fn each_file_system_has_its_own_room() {
    let room = |devices: [Option<u64>; 2]| {
        let dirs = devices.map(|device| DirSpace { name: (), free: 500, total: 1_000, device });
        Room::of_dirs(dirs.into(), 10).0
    };
    assert_eq!([room([Some(1), Some(1)]), room([None, None])], [Room(vec![400]), Room(vec![400])]);
    let mut room = room([Some(1), Some(2)]);
    assert_eq!([300, 200, 150].map(|bytes| room.take(bytes)), [0, 1, 1]);
    assert!(room.fits(99) && !room.fits(120));
}

#[test]
fn leaders_even_out_in_each_topic_and_by_size() {
    let mut layout = layout("aa", &[(&[1, 2], 0), (&[2, 1], 0), (&[1, 2], 0), (&[2, 1], 0)]);
    let leaders = |layout: &mut Layout, topics: [&str; 4], sizes: [u64; 4]| {
        for (p, (topic, size)) in layout.partitions.iter_mut().zip(topics.into_iter().zip(sizes)) {
            (p.topic, p.bytes) = (topic.to_owned(), size * GB);
        }
        let moves = layout.rebalance().moves;
        [0, 1, 2, 3].map(|index| moves.get(&index).unwrap_or(&layout.partitions[index].replicas)[0])
    };
    for (topics, sizes) in [(["a", "b", "a", "b"], [0; 4]), (["a", "b", "c", "d"], [9, 1, 9, 1])] {
        let [first, second, third, fourth] = leaders(&mut layout, topics, sizes);
        assert!(first != third && second != fourth, "{topics:?}");
    }
}

#[test]
fn a_new_broker_gets_its_share_with_the_fewest_copies() {
    let mut layout = layout("aaaa", &[(&[1, 2, 3][..], 0); 12]);
    let plan = layout.rebalance();
    assert_eq!(apply(&mut layout, plan), 9);
    for id in (1..=4).map(NodeId) {
        assert_eq!(layout.partitions.iter().filter(|p| p.replicas.contains(&id)).count(), 9);
        assert_eq!(layout.partitions.iter().filter(|p| p.replicas[0] == id).count(), 3);
    }
    assert_eq!(layout.rebalance(), Plan::default());
}

#[test]
fn random_layouts_end_even_and_on_all_racks() {
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut old = [1, 2, 3, 4];
        let replicas: Vec<Vec<i32>> = (0..120).map(|_| (rng.shuffle(&mut old), old[..3].to_vec()).1).collect();
        let partitions: Vec<(&[i32], u64)> = replicas.iter().map(|r| (&r[..], rng.u64(0..30).pow(2) * GB)).collect();
        let mut layout = layout("abcabca", &partitions);
        set_room(&mut layout, 7, None);
        let plan = layout.rebalance();
        // Brokers 5 and 6 need a third of the 360 replicas, and half of the partitions lack a rack.
        assert!(apply(&mut layout, plan) <= 140, "seed {seed}");
        let planner = Planner::new(&layout);
        assert!(
            layout.partitions.iter().all(|p| planner.layout.spread(p.replicas.iter().copied()).0 == [1, 2, 3]),
            "seed {seed}"
        );
        let loads: Vec<u64> = (1..=6).map(NodeId).map(|id| planner.load(id)).collect();
        assert!(loads.iter().max().unwrap() * 100 <= loads.iter().min().unwrap() * 112, "seed {seed}: {loads:?}");
        assert!(
            (1..=6).map(NodeId).all(|id| layout.partitions.iter().filter(|p| p.replicas[0] == id).count() == 20),
            "seed {seed}"
        );
        assert_eq!((planner.load(NodeId(7)), layout.rebalance()), (0, Plan::default()), "seed {seed}");
    }
}

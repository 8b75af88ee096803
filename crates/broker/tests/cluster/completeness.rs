//! Restarts after a fault in one log or directory. The broker's other partitions keep their leader.

use protocol::PartitionKey;

use super::*;

/// Stops the follower of a new topic `t` with two replicas, applies `fault` to its leader, restarts that, and checks that it
/// leads again. `fault` gets the topic `other` and the path of the log directory that does not have `t`.
fn leads_again_after(fault: impl Fn(&mut Cluster, i32, Uuid, &str), when_down: impl Fn(&MemDisk, &str)) {
    for is_killed in [false, true] {
        let dirs = ["/data", "/more"];
        let mut cluster = Cluster::with_dirs(3, &dirs);
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, 2, &[("min.insync.replicas", "2")]);
        cluster.run(500);
        let other = cluster.create_topic_with(1, "other", 6, 3, &[("internal.segment.bytes", "150")]);
        cluster.run(500);
        for index in (0..6).cycle().take(36) {
            cluster.produce_somewhere(PartitionKey::new(other, index), "other");
        }
        cluster.produce_somewhere(PartitionKey::new(topic, 0), "kept");
        let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
        let disk = cluster.members[&leader].disk.clone();
        assert!(disk.exists(Path::new("/data/t-0")));
        cluster.kill(follower);
        cluster.run_until("the ISR shrinks", |c| c.partition(topic, 0).isr == [leader]);
        cluster.run(6_000);
        fault(&mut cluster, leader, other, dirs[1]);
        if !is_killed {
            let now = cluster.now;
            cluster.node(leader).expect("it runs").shutdown(now);
            cluster.run_until("the node stops", |c| c.node(leader).is_none());
        }
        cluster.kill(leader);
        when_down(&disk, dirs[1]);
        cluster.start(leader);
        cluster.run_until("the broker is unfenced", |c| {
            c.node(leader)
                .and_then(|node| node.status().broker)
                .is_some_and(|b| b.partitions.iter().any(|p| p.is_leader))
        });
        cluster.run(1_000);
        assert_eq!(cluster.fetch(leader, topic, 0), (ErrorCode::None, vec!["kept".to_owned()]), "{is_killed}");
    }
}

/// Returns the path of a partition of `other` in the directory of `t`.
fn neighbour(disk: &MemDisk) -> String {
    let mut paths = (0..6).map(|index| format!("/data/other-{index}"));
    paths.find(|path| disk.exists(Path::new(path))).expect("a neighbour")
}

#[test]
fn a_missing_log_costs_no_other_its_leader() {
    let remove = |disk: &MemDisk, _: &str| disk.remove_dir_all(Path::new(&neighbour(disk))).expect("it exists");
    leads_again_after(|_, _, _, _| {}, remove);
}

#[test]
fn a_log_that_went_offline_costs_no_other_its_leader() {
    let fault = |cluster: &mut Cluster, id: i32, other: Uuid, _: &str| {
        let disk = cluster.members[&id].disk.clone();
        let path = neighbour(&disk);
        disk.plant(path, Op::Write, std::io::ErrorKind::PermissionDenied);
        for index in 0..6 {
            cluster.produce_somewhere(PartitionKey::new(other, index), "more");
        }
        assert_eq!(cluster.node(id).and_then(|node| node.status().broker).map(|b| b.offline_replicas), Some(1));
    };
    leads_again_after(fault, |disk, _| disk.heal());
}

#[test]
fn a_directory_that_failed_costs_no_other_its_leaders() {
    let fault = |cluster: &mut Cluster, id: i32, other: Uuid, dir: &str| {
        cluster.members[&id].disk.plant(dir, Op::Write, std::io::ErrorKind::Other);
        for index in 0..6 {
            cluster.produce_somewhere(PartitionKey::new(other, index), "more");
        }
        assert_eq!(cluster.log_dirs(id)[dir].0, ErrorCode::KafkaStorageError);
    };
    leads_again_after(fault, |disk, _| disk.heal());
}

#[test]
fn a_replaced_disk_costs_no_other_its_leaders() {
    let replace = |disk: &MemDisk, dir: &str| {
        disk.remove_dir_all(Path::new(dir)).expect("it exists");
        disk.create_dir_all(Path::new(dir)).expect("memory");
    };
    leads_again_after(|_, _, _, _| {}, replace);
}

#[test]
fn a_missing_log_is_not_elected_after_a_crash_before_the_registration() {
    for crashes in 0..2 {
        let mut cluster = Cluster::new(3);
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, 2, &[("min.insync.replicas", "2")]);
        cluster.run(500);
        cluster.produce_somewhere(PartitionKey::new(topic, 0), "kept");
        let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
        cluster.kill(follower);
        cluster.run_until("the ISR shrinks", |c| c.partition(topic, 0).isr == [leader]);
        cluster.kill(leader);
        cluster.members[&leader].disk.remove_dir_all(Path::new("/data/t-0")).expect("it exists");
        for _ in 0..crashes {
            cluster.start(leader);
            cluster.kill(leader);
        }
        cluster.start(leader);
        assert_only_follower_is_elected(&mut cluster, topic, [leader, follower]);
    }
}

#[test]
fn a_replica_that_is_asked_for_a_rebuild_can_still_be_elected() {
    leads_again_after(|_, _, _, _| {}, |disk, _| disk.put("/data/t-0/zwirn-damage", b""));
}

/// The leader has just been started without its log, and the follower is down.
fn assert_only_follower_is_elected(cluster: &mut Cluster, topic: Uuid, [leader, follower]: [i32; 2]) {
    // A node that has just started has no metadata yet.
    let third = (1..=3).find(|id| ![leader, follower].contains(id)).expect("three nodes");
    let state = |c: &Cluster| {
        let node = c.members[&third].node.as_ref().expect("it runs");
        node.image().partition(topic, 0).expect("the partition is there").clone()
    };
    cluster
        .run_until("only the follower is eligible", |c| state(c).isr.is_empty() && state(c).elr == [NodeId(follower)]);
    cluster.start(follower);
    cluster.run_until("the follower leads", |c| state(c).leader == NodeId(follower));
    cluster.run(2_000);
    assert_eq!(cluster.fetch(follower, topic, 0).1, ["kept"]);
}

#[test]
fn a_clean_shutdown_mark_without_recovery_points_is_not_trusted() {
    for dirs in [&["/data"][..], &["/data", "/more"]] {
        let mut cluster = Cluster::with_dirs(3, dirs);
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, 2, &[("min.insync.replicas", "2")]);
        cluster.run(500);
        cluster.produce_somewhere(PartitionKey::new(topic, 0), "kept");
        let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
        cluster.kill(follower);
        cluster.run_until("the ISR shrinks", |c| c.partition(topic, 0).isr == [leader]);
        let now = cluster.now;
        cluster.node(leader).expect("it runs").shutdown(now);
        cluster.run_until("the node stops", |c| c.node(leader).is_none());
        cluster.kill(leader);
        let disk = cluster.members[&leader].disk.clone();
        // The second directory has no logs.
        assert!(dirs.iter().all(|dir| disk.exists(&Path::new(dir).join("recovery-point-offset-checkpoint"))));
        disk.remove_dir_all(Path::new("/data/t-0")).expect("it exists");
        disk.remove_file(Path::new("/data/recovery-point-offset-checkpoint")).expect("it exists");
        cluster.start(leader);
        assert_only_follower_is_elected(&mut cluster, topic, [leader, follower]);
    }
}

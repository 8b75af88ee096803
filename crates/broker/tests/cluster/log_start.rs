//! A log start moves only for a reason that a user gave, and then stays.

use protocol::PartitionKey;

use super::recorder::stop_verdict_of;
use super::*;

const RETENTION: &str = "log.initial.task.delay.ms=0\nlog.retention.check.interval.ms=500\n";

#[test]
fn deleted_records_stay_deleted_if_all_replicas_are_killed_before_the_periodic_checkpoint() {
    let mut cluster =
        Cluster::configured(3, &["/data"], &|_| {}, "replica.high.watermark.checkpoint.interval.ms=60000\n");
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    (0..5).for_each(|number| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), &number.to_string()));
    assert_eq!(cluster.delete_records(cluster.leader(topic), "t", 3), (ErrorCode::None, 3));
    cluster.run(200);
    cluster.restart_changed(&[1, 2, 3], |_, _| {});
    assert_eq!([1, 2, 3].map(|id| cluster.log_start(id)), [3, 3, 3]);
}

#[test]
fn deleted_records_stay_deleted_if_their_segment_cannot_be_renamed() {
    for wait_ms in [200, 12_000] {
        let mut cluster = Cluster::new(1);
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, 1, &[("segment.ms", "1000"), ("file.delete.delay.ms", "0")]);
        for value in ["deleted", "kept"] {
            assert_eq!(cluster.produce(1, topic, value).0, ErrorCode::None);
            cluster.run(2_000);
        }
        let segment = "/data/t-0/00000000000000000000.log";
        cluster.members[&1].disk.plant(segment, Op::Write, std::io::ErrorKind::StorageFull);
        assert_eq!(cluster.delete_records(1, "t", 1), (ErrorCode::None, 1));
        cluster.run(wait_ms);
        cluster.restart_changed(&[1], |_, disk| disk.heal());
        assert_eq!(cluster.log_start(1), 1, "after {wait_ms} ms");
    }
}

/// Retention empties one replica at offset 4. The other one is elected uncleanly, and writes new records from offset 0 on.
#[test]
fn an_emptied_replica_gets_the_records_that_an_unclean_leader_has_written_below_its_start() {
    for (loses_epochs, written) in [(false, 6), (true, 3), (true, 4), (true, 6)] {
        let settings = format!("{RETENTION}unclean.leader.election.interval.ms=1000\n");
        let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, &settings);
        cluster.run_until_ready();
        let configs = [("retention.ms", "60000"), ("unclean.leader.election.enable", "true")];
        let topic = cluster.create_topic_with(1, "t", 1, 2, &configs);
        cluster.run(500);
        let [emptied, other] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
        cluster.kill(other);
        cluster.run(12_000);
        (0..4).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "old"));
        cluster.run(62_000);
        assert_eq!(cluster.log_start(emptied), 4);
        cluster.kill(emptied);
        if loses_epochs {
            let file = Path::new("/data/t-0/leader-epoch-checkpoint");
            cluster.members[&emptied].disk.remove_file(file).expect("it exists");
        }
        cluster.start(other);
        cluster.run(20_000);
        assert_eq!(cluster.leader(topic), other);
        (0..written).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "new"));
        cluster.start(emptied);
        let start_and_size = |cluster: &Cluster| {
            let broker = cluster.members[&emptied].node.as_ref()?.status().broker?;
            broker.partitions.first().map(|partition| (partition.log_start, partition.size_bytes))
        };
        let is_in_isr = |cluster: &Cluster| cluster.partition(topic, 0).isr.contains(&emptied);
        // The disk hangs from the moment at which the start falls, so a follower without epochs must not append or join the ISR.
        let has_fallen = (0..500).any(|_| {
            cluster.release_disks();
            cluster.hang_disk(emptied, "/data");
            cluster.run(10);
            start_and_size(&cluster).is_some_and(|(start, _)| start == 0)
        });
        cluster.run(2_000);
        assert!(has_fallen);
        if loses_epochs {
            assert_eq!((start_and_size(&cluster), is_in_isr(&cluster)), (Some((0, 0)), false), "{written} records");
        }
        cluster.release_disks();
        cluster.run(5_000);
        assert_eq!((cluster.log_start(emptied), is_in_isr(&cluster)), (0, true));
        assert_eq!(cluster.segment_bytes(emptied), cluster.segment_bytes(other));
    }
}

/// The emptied replica has led without writing, so the other one does not know its only leader epoch.
#[test]
fn an_emptied_replica_does_not_fetch_the_records_of_a_leader_that_has_missed_their_deletion() {
    // Each start applies retention only after 30 s.
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, "log.retention.check.interval.ms=500\n");
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 2, &[("min.insync.replicas", "2"), ("retention.ms", "40000")]);
    (0..4).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "deleted"));
    cluster.run(6_000);
    let [emptied, other] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.kill(other);
    cluster.run(12_000);
    cluster.restart_changed(&[emptied], |_, _| {});
    cluster.run(35_000);
    assert_eq!(cluster.log_start(emptied), 4);
    cluster.kill(emptied);
    cluster.start(other);
    cluster.run(15_000);
    assert_eq!((cluster.leader(topic), cluster.log_start(other)), (other, 0));
    for _ in 0..2 {
        cluster.restart_changed(&[emptied], |_, _| {});
        cluster.run_until_ready();
        cluster.run(1_000);
        assert_eq!((cluster.log_start(emptied), cluster.segment_bytes(emptied)), (4, Vec::new()));
    }
}

/// Its high watermark stays below its log end, because it has stopped fetching.
#[test]
fn retention_frees_the_disk_of_a_full_follower() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, RETENTION);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 3, &[("retention.ms", "20000")]);
    cluster.run(500);
    let follower = cluster.leader(topic) % 3 + 1;
    let frozen = follower % 3 + 1;
    cluster.members[&follower].disk.limit_free_space("/", 150_000);
    cluster.run(1_500);
    // The frozen follower holds the high watermark back while the disk fills.
    cluster.frozen.insert(frozen);
    for _ in 0..2 {
        cluster.produce_unreplicated(cluster.leader(topic), topic, &"x".repeat(100_000));
        cluster.run(100);
    }
    cluster.resume(frozen);
    cluster.run(10_000);
    assert!(!cluster.partition(topic, 0).isr.contains(&follower) && !cluster.segment_bytes(follower).is_empty());
    cluster.run(15_000);
    assert!(cluster.segment_bytes(follower).is_empty());
}

/// Topic `t` has the offsets 0 to 9 on all three brokers, and a user has deleted the first three. Returns the leader.
fn with_deleted_records(configs: &[(&'static str, &'static str)]) -> (Cluster, Uuid, i32) {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, RETENTION);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 3, &[&[("internal.segment.bytes", "150")], configs].concat());
    cluster.run(500);
    (0..10).for_each(|number| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), &number.to_string()));
    let leader = cluster.leader(topic);
    assert_eq!(cluster.delete_records(leader, "t", 3).0, ErrorCode::None);
    (cluster, topic, leader)
}

impl Cluster {
    fn expired_by_leader(&self, id: i32) -> Vec<i64> {
        let entries = storage::quarantine::list(&self.members[&id].disk, Path::new("/data")).expect("a directory");
        assert!(entries.iter().all(|entry| entry.reason == storage::quarantine::Reason::ExpiredByLeader));
        entries.iter().flat_map(|entry| entry.summary.first_offset.0..=entry.summary.last_offset.0).collect()
    }

    /// Restarts a broker with a retention of one second in its file.
    fn shorten_retention(&mut self, id: i32) {
        self.restart_with_file(id, &format!("{RETENTION}log.retention.ms=1000\n"));
    }

    pub(super) fn restart_with_file(&mut self, id: i32, settings: &str) {
        self.kill(id);
        let text = properties(id, 3, &["/data"]) + settings;
        let (config, _) = NodeConfig::from_text(&text, "test.properties", &[]).expect("valid configuration");
        self.members.get_mut(&id).expect("a member").config = Arc::new(config);
        self.start(id);
        self.run(15_000);
    }
}

/// The broker deletes its own copy as a follower, restarts, and leads later. One follower has all records by then, and the other
/// one is down and lacks the last.
#[test]
fn followers_keep_the_records_that_only_their_leader_has_expired() {
    let (mut cluster, topic, leader) = with_deleted_records(&[("retention.bytes", "1000")]);
    let [_, wrong, lagging] = cluster.partition(topic, 0).replicas[..] else { panic!("three replicas") };
    cluster.shorten_retention(wrong);
    assert_eq!([leader, wrong, lagging].map(|id| cluster.log_start(id)), [3, 10, 3]);
    cluster.kill(lagging);
    cluster.run(12_000);
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "10");
    cluster.run(5_000);
    cluster.restart_changed(&[wrong], |_, _| {});
    cluster.run(15_000);
    cluster.restart_changed(&[leader], |_, _| {});
    cluster.run(15_000);
    assert_eq!(cluster.leader(topic), wrong);
    cluster.start(lagging);
    cluster.run(20_000);
    assert_eq!([leader, wrong, lagging].map(|id| cluster.log_start(id)), [11; 3]);
    assert_eq!(cluster.expired_by_leader(leader), Vec::from_iter(2..11));
    assert_eq!(cluster.expired_by_leader(lagging), Vec::from_iter(2..10));
    assert_eq!(cluster.partition(topic, 0).isr.len(), 3);

    // The entries go once a user deletes their records, although that does not move the log start.
    assert_eq!(cluster.delete_records(wrong, "t", 11).0, ErrorCode::None);
    cluster.run(12_000);
    assert_eq!([leader, lagging].map(|id| cluster.expired_by_leader(id).len()), [0, 0]);
}

/// The leader has the records in several segments, in one that later records share, or in one that exceeds the size limit.
#[test]
fn a_leader_is_needed_while_a_follower_has_expired_its_records_early() {
    for setting in [("internal.segment.bytes", "150"), ("retention.bytes", "-1"), ("retention.bytes", "4500")] {
        let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, &format!("{RETENTION}log.retention.ms=200000\n"));
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, 3, &[setting]);
        cluster.produce_somewhere(PartitionKey::new(topic, 0), "about to expire");
        cluster.run(150_000);
        let count = if setting.1 == "4500" { 100 } else { 5 };
        (0..count).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "early"));
        let [leader, wrong, other] = cluster.partition(topic, 0).replicas[..] else { panic!("three replicas") };
        assert!(stop_verdict_of(&mut cluster, leader).may_stop);
        cluster.shorten_retention(wrong);
        cluster.produce_somewhere(PartitionKey::new(topic, 0), "late");
        let lines = stop_verdict_of(&mut cluster, leader).lines.join("\n");
        assert!(lines.starts_with("no:") && lines.contains("has deleted too early: t-0"), "{lines}");
        assert!(stop_verdict_of(&mut cluster, other).may_stop);

        // In the second case, the move ends when the follower joins the ISR.
        if setting.1 == "-1" {
            cluster.kill(wrong);
            cluster.run(12_000);
        }
        cluster.reassign(leader, vec![wrong]);
        if setting.1 == "-1" {
            cluster.start(wrong);
        }
        cluster.run(15_000);
        cluster.expect_told(&chronicle::Subject::Everything, &[&format!("broker {leader} keeps its old log of t-0")]);
    }
}

/// The follower's start lies inside a sealed segment, of which a restarted leader has read nothing.
#[test]
fn a_restarted_leader_is_still_needed_for_the_records_that_a_follower_has_expired() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, RETENTION);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 3, &[("internal.segment.bytes", "1000")]);
    (0..5).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "early"));
    let [leader, other, wrong] = cluster.partition(topic, 0).replicas[..] else { panic!("three replicas") };
    cluster.shorten_retention(wrong);
    cluster.restart_with_file(wrong, RETENTION);
    (0..20).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "late"));
    for settings in ["log.initial.task.delay.ms=3600000\n", RETENTION] {
        let next = if cluster.leader(topic) == leader { other } else { leader };
        cluster.run(6_000);
        cluster.restart_with_file(next, settings);
        cluster.restart_with_file(cluster.leader(topic), settings);
        assert_eq!(cluster.leader(topic), next);
        assert!(stop_verdict_of(&mut cluster, next).lines.concat().contains("has deleted too early"));
    }
}

/// One follower applies the topic's retention long before its leader does.
#[test]
fn a_leader_is_not_needed_for_records_that_have_expired() {
    for (key, value) in [("retention.ms", "100000"), ("retention.bytes", "300")] {
        let settings = "log.initial.task.delay.ms=3600000\nlog.retention.check.interval.ms=3600000\n";
        let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, settings);
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, 3, &[("internal.segment.bytes", "150"), (key, value)]);
        (0..10).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "old"));
        let [leader, prompt, _] = cluster.partition(topic, 0).replicas[..] else { panic!("three replicas") };
        cluster.restart_with_file(prompt, RETENTION);
        cluster.run(if key == "retention.ms" { 100_000 } else { 0 });
        assert!(cluster.log_start(prompt) > cluster.log_start(leader));
        assert!(stop_verdict_of(&mut cluster, leader).may_stop);
    }
}

#[test]
fn followers_keep_nothing_that_a_topics_retention_or_a_user_has_deleted() {
    for configs in [[("retention.ms", "20000")], [("retention.bytes", "300")]] {
        let (mut cluster, topic, leader) = with_deleted_records(&configs);
        let absent = leader % 3 + 1;
        cluster.kill(absent);
        cluster.run(30_000);
        assert!(cluster.log_start(leader) > 3);
        (10..20).for_each(|number| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), &number.to_string()));
        assert_eq!(cluster.delete_records(leader, "t", 19).0, ErrorCode::None);
        cluster.start(absent);
        cluster.run(12_000);
        assert_eq!([1, 2, 3].map(|id| (cluster.log_start(id), cluster.expired_by_leader(id).len())), [(19, 0); 3]);
    }
}

/// The wrong broker has rolled its segment at offset 5, and the others have all records in one.
#[test]
fn followers_keep_the_expired_records_that_share_a_segment_with_later_ones() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, RETENTION);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    (0..5).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "early"));
    let [leader, wrong, other] = cluster.partition(topic, 0).replicas[..] else { panic!("three replicas") };
    assert_eq!(cluster.delete_records(leader, "t", 2).0, ErrorCode::None);
    cluster.shorten_retention(wrong);
    cluster.restart_with_file(wrong, "");
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "late");
    cluster.restart_changed(&[leader], |_, _| {});
    cluster.run(25_000);
    assert_eq!((cluster.leader(topic), cluster.log_start(other)), (wrong, 5));
    assert_eq!([leader, other].map(|id| cluster.expired_by_leader(id)), [[2, 3, 4]; 2]);
}

/// One follower stops at offset 2. The other one returns after all six records are deleted, and begins again at that offset.
#[test]
fn an_unclean_recovery_prefers_an_emptied_follower_to_a_stale_one() {
    let mut cluster = Cluster::configured(5, &["/data"], &|_| {}, "");
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    (0..2).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "old"));
    let [leader, stale, emptied] = cluster.partition(topic, 0).replicas[..] else { panic!("three replicas") };
    [stale, emptied].into_iter().for_each(|id| cluster.kill(id));
    cluster.run(12_000);
    (0..4).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "old"));
    assert_eq!(cluster.delete_records(leader, "t", 6), (ErrorCode::None, 6));
    cluster.start(emptied);
    cluster.run(5_000);
    cluster.kill(emptied);
    cluster.run(12_000);
    cluster.kill(leader);
    cluster.members[&leader].disk.remove_dir_all(Path::new("/data/t-0")).expect("it exists");
    [leader, stale, emptied].into_iter().for_each(|id| cluster.start(id));
    cluster.run(30_000);
    assert_eq!(cluster.produce_somewhere(PartitionKey::new(topic, 0), "new"), 6);
    assert_eq!([stale, emptied].map(|id| cluster.log_start(id)), [6, 6]);
}

//! Copies of reassignments that give way to producers.

use protocol::PartitionKey;
use protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};

use super::*;

impl Cluster {
    /// Produces a record whose acknowledgement `follower` delays by 300 ms.
    fn produce_slowly(&mut self, (leader, follower): (i32, i32), topic: Uuid) {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(self.now.wall_ms, None, Some(b"v"), &[]);
        let data =
            PartitionProduceData { records: Some(Records::Inline(builder.build().into())), ..Default::default() };
        let topic = TopicProduceData { topic_id: topic, partition_data: vec![data], ..Default::default() };
        let request = ProduceRequest { acks: -1, timeout_ms: 5_000, topic_data: vec![topic], ..Default::default() };
        self.paused.insert(follower);
        let conn = self.send(leader, ApiKey::Produce, 13, &request);
        self.run(300);
        self.resume(follower);
        self.settle();
        assert!(
            self.answers.get_mut(&conn).and_then(VecDeque::pop_front).is_some(),
            "an in-sync replica is never paced"
        );
    }
}

#[test]
fn a_copy_slows_down_for_delayed_producers_and_still_ends() {
    let more = "zwirn.copy.pacing.min.bytes.per.second=20000\nreplica.fetch.max.bytes=20000\n";
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, more);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 2);
    cluster.run(100);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    let target = 6 - leader - follower;
    for _ in 0..20 {
        assert_eq!(cluster.produce(leader, topic, &"x".repeat(19_000)).0, ErrorCode::None);
    }
    let partition = ReassignablePartition { replicas: Some(vec![leader, follower, target]), ..Default::default() };
    let moved = ReassignableTopic { name: "t".into(), partitions: vec![partition], ..Default::default() };
    let request = AlterPartitionReassignmentsRequest { topics: vec![moved], timeout_ms: 5_000, ..Default::default() };
    cluster.ask(leader, ApiKey::AlterPartitionReassignments, 1, &request);
    (0..10).for_each(|_| cluster.produce_slowly((leader, follower), topic));
    let copies = cluster.node(leader).and_then(|node| node.status().broker).expect("a broker").copies;
    assert!(cluster.partition(topic, 0).image.is_reassigning() && copies.slowdowns > 0, "{copies:?}");
    assert!((40_000..300_000).contains(&copies.bytes), "{copies:?}");
    cluster.run_until("the copy ends", |cluster| !cluster.partition(topic, 0).image.is_reassigning());
}

#[test]
fn tombstones_stay_until_a_running_replica_has_caught_up() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let compaction = [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0")];
    let more = [("delete.retention.ms", "100"), ("follower.replication.throttled.replicas", "*")];
    let topic = cluster.create_topic_with(1, "t", 1, 3, &[&compaction[..], &more].concat());
    cluster.run(100);
    let leader = cluster.leader(topic);
    let late = leader % 3 + 1;
    cluster.kill(late);
    cluster.run_until("the ISR shrinks", |cluster| !cluster.partition(topic, 0).isr.contains(&late));
    let rate = "follower.replication.throttled.rate";
    assert_eq!(cluster.alter_broker(leader, "", rate, Some("1")).0, ErrorCode::None);
    for key in ["gone", "a", "b"] {
        assert_eq!(cluster.produce_with(leader, topic, Some(key), &"x".repeat(900_000)).0, ErrorCode::None);
    }
    cluster.start(late);
    cluster.run_until_ready();
    assert_eq!(cluster.produce_any(leader, PartitionKey::new(topic, 0), (Some("gone"), None), -1).0, ErrorCode::None);
    let has_key_after_passes = |cluster: &mut Cluster, id: i32| {
        for _ in 0..4 {
            cluster.run(1_000);
            assert_eq!(cluster.produce_with(leader, topic, Some("c"), "v").0, ErrorCode::None);
        }
        let files = cluster.members[&id].disk.files_with(Path::new("/data/t-0"), ".log");
        files.iter().any(|file| file.windows(4).any(|bytes| bytes == b"gone"))
    };
    assert!(has_key_after_passes(&mut cluster, leader));
    assert_eq!(cluster.alter_broker(leader, "", rate, None).0, ErrorCode::None);
    assert!(!has_key_after_passes(&mut cluster, late) && !has_key_after_passes(&mut cluster, leader));
}

#[test]
fn a_follower_rejoins_a_short_isr_under_load_despite_a_throttle_or_long_fetches() {
    let long_fetches = "replica.fetch.wait.max.ms=6000\nreplica.fetch.min.bytes=100000000\n";
    for (settings, rate, bytes) in [("", Some("1"), 300_000), (long_fetches, None, 10)] {
        let format = |_: &MemDisk| {};
        let mut cluster = Cluster::configured(3, &["/data"], &format, settings);
        cluster.run_until_ready();
        let configs = [("min.insync.replicas", "3"), ("leader.replication.throttled.replicas", "*")];
        let topic = cluster.create_topic_with(1, "t", 1, 3, &configs);
        cluster.run(100);
        let (leader, value) = (cluster.leader(topic), "x".repeat(bytes));
        let late = leader % 3 + 1;
        cluster.kill(late);
        cluster.run_until("the ISR shrinks", |cluster| !cluster.partition(topic, 0).isr.contains(&late));
        assert_eq!(cluster.alter_broker(leader, "", "leader.replication.throttled.rate", rate).0, ErrorCode::None);
        (0..12).for_each(|_| cluster.produce_unreplicated(leader, topic, &value));
        cluster.start(late);
        cluster.run_until("the follower rejoins", |cluster| {
            cluster.produce_unreplicated(leader, topic, "more");
            cluster.partition(topic, 0).isr.contains(&late)
        });
    }
}

#[test]
fn the_lag_metrics_use_no_end_offset_of_an_unfinished_copy_or_a_lost_leader() {
    use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let offsets = cluster.create_topic(1, "__consumer_offsets", 1, 1);
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[("follower.replication.throttled.replicas", "*")]);
    cluster.run(500);
    let coordinator = cluster.leader(offsets);
    let leader = coordinator % 3 + 1;
    cluster.reassign(1, vec![leader]);
    cluster.run(1_000);
    assert_eq!(cluster.alter_broker(1, "", "follower.replication.throttled.rate", Some("1")).0, ErrorCode::None);
    (0..4).for_each(|offset| assert_eq!(cluster.produce(leader, topic, &"x".repeat(900_000)).1, offset));
    let partitions = vec![OffsetCommitRequestPartition::default()];
    let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
    let commit = OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() };
    cluster.ask(coordinator, ApiKey::OffsetCommit, 8, &commit);
    let end_after = |cluster: &mut Cluster, ms| {
        let now = cluster.now;
        cluster.node(coordinator).expect("it runs").watch_lag(now);
        cluster.run(ms);
        cluster.node(coordinator).expect("it runs").group_status()[0].topics[0].partitions[0].2
    };
    cluster.reassign(1, vec![leader, coordinator]);
    assert_eq!(end_after(&mut cluster, 6_000), Some(4));
    assert_eq!(cluster.partition(topic, 0).isr, [leader]);
    cluster.kill(leader);
    assert_eq!(end_after(&mut cluster, 16_000), None);
}

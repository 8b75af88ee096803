//! `flush.messages` and `flush.ms`, also while they change and while a replica truncates.

use super::*;

/// If this directory hangs, its flushes and truncations wait, but its writes do not.
const PARTITION_DIR: &str = "/data/t-0";

impl Cluster {
    /// Waits for the next checkpoint, and returns its recovery point of the topic's first partition.
    fn recovery_point(&mut self, id: i32, topic: &str) -> Option<i64> {
        self.run(10_000);
        let points = self.members[&id].disk.read(Path::new("/data/recovery-point-offset-checkpoint")).expect("written");
        let points = String::from_utf8(points).expect("text");
        points.lines().find_map(|line| line.strip_prefix(&format!("{topic} 0 "))?.parse().ok())
    }

    /// Sends a batch of this many records with `acks=all` on a connection of its own.
    pub(super) fn send_batch(&mut self, id: i32, topic_id: Uuid, records: usize) -> ConnId {
        let mut batch = BatchBuilder::new(BatchSpec::default());
        (0..records).for_each(|_| batch.append(self.now.wall_ms, None, Some(b"waiting"), &[]));
        let data = PartitionProduceData { records: Some(Records::Inline(batch.build().into())), ..Default::default() };
        let topic_data = vec![TopicProduceData { topic_id, partition_data: vec![data], ..Default::default() }];
        let request = ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data, ..Default::default() };
        let conn = self.send(id, ApiKey::Produce, 13, &request);
        self.clients.remove(&id);
        conn
    }

    fn set_topic_config(&mut self, id: i32, key: &'static str, value: Option<&str>) {
        assert_eq!(self.alter_config(id, (TOPIC, "t"), key, value).0, ErrorCode::None);
    }
}

#[test]
fn records_are_flushed_when_their_topic_says_so() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    for (name, configs) in
        [("all", [("flush.messages", "1")]), ("soon", [("flush.ms", "2000")]), ("later", [("flush.messages", "2")])]
    {
        let topic = cluster.create_topic_with(1, name, 1, 1, &configs);
        assert_eq!(cluster.produce(1, topic, "a").0, ErrorCode::None);
    }
    assert_eq!(["all", "soon", "later"].map(|name| cluster.recovery_point(1, name)), [1, 1, 0].map(Some));
}

/// Data that the kernel failed to write may be lost, and a second fsync would not report it. A full disk therefore
/// counts as failed here.
#[test]
fn records_whose_flush_fails_are_not_acknowledged() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 2, 1, &[("flush.messages", "1")]);
    cluster.run(500);
    let in_more = |part: &i32| cluster.partition(topic, *part).directory_of(1).is_some_and(|id| id.0[0] == 2);
    let part = (0..2).find(in_more).expect("one of two");
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), "a"), (ErrorCode::None, 0));
    cluster.members[&1].disk.plant("/more", Op::Sync, std::io::ErrorKind::StorageFull);
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), "b").0, ErrorCode::KafkaStorageError);
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, 1 - part), "c"), (ErrorCode::None, 0));
}

/// The new setting makes the record acknowledgeable, so the flush that it waited for changes nothing.
#[test]
fn removing_flush_messages_releases_the_replicas_that_wait_for_a_flush() {
    for replicas in [1, 3] {
        let mut cluster = Cluster::new(3);
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, replicas, &[("flush.messages", "1")]);
        cluster.run(500);
        let leader = cluster.leader(topic);
        assert_eq!(cluster.produce(leader, topic, "flushed"), (ErrorCode::None, 0));
        cluster.ids().into_iter().for_each(|id| cluster.hang_disk(id, PARTITION_DIR));
        let producer = cluster.send_batch(leader, topic, 1);
        cluster.run(100);
        assert!(cluster.answers[&producer].is_empty(), "the record waits for its flush");
        cluster.set_topic_config(leader, "flush.messages", None);
        let response = cluster.answers.get_mut(&producer).and_then(VecDeque::pop_front).expect("it waits no longer");
        let (_, response) = decode_response::<ProduceRequest<'_>>(&response, 13).expect("decodes");
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0, "{replicas} replicas");
    }
}

#[test]
fn a_batch_that_reaches_flush_messages_is_committed_as_a_whole() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[("flush.messages", "4")]);
    assert_eq!(cluster.produce(1, topic, "unflushed"), (ErrorCode::None, 0));
    cluster.hang_disk(1, PARTITION_DIR);
    cluster.send_batch(1, topic, 5);
    let high_watermark = |cluster: &mut Cluster| {
        cluster.run(100);
        cluster.node(1).expect("it runs").status().broker.expect("a broker").partitions[0].high_watermark
    };
    assert_eq!(high_watermark(&mut cluster), 1);
    cluster.release_disks();
    assert_eq!(high_watermark(&mut cluster), 6);
}

#[test]
fn a_changed_flush_ms_applies_to_the_records_that_already_wait() {
    for (before, after, recovery_point) in
        [("3600000", Some("100"), 1), ("5000", Some("3600000"), 0), ("5000", None, 0)]
    {
        let mut cluster = Cluster::new(1);
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, 1, &[("flush.ms", before)]);
        assert_eq!(cluster.produce(1, topic, "a").0, ErrorCode::None);
        cluster.set_topic_config(1, "flush.ms", after);
        assert_eq!(cluster.recovery_point(1, "t"), Some(recovery_point), "from {before} to {after:?}");
    }
}

#[test]
fn flush_ms_survives_a_timer_that_ends_during_a_truncation() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 3, &[("flush.ms", "2000")]);
    cluster.run(500);
    let old = cluster.leader(topic);
    assert_eq!(cluster.produce(old, topic, "committed"), (ErrorCode::None, 0));
    let others = Vec::from_iter(cluster.ids().into_iter().filter(|id| *id != old));
    others.iter().for_each(|id| cluster.set_route(*id, old, testing::Route::Broken));
    cluster.produce_unreplicated(old, topic, "abandoned");
    cluster.kill(old);
    others.iter().for_each(|id| cluster.set_route(*id, old, testing::Route::Open));
    cluster.run_until("a new leader", |cluster| ![old, -1].contains(&cluster.leader(topic)));
    let new = cluster.leader(topic);
    assert_eq!(cluster.produce(new, topic, "replaces it"), (ErrorCode::None, 1));
    cluster.hang_disk(old, PARTITION_DIR);
    cluster.start(old);
    cluster.run(5_000);
    cluster.release_disks();
    assert_eq!(cluster.produce(new, topic, "later"), (ErrorCode::None, 2));
    assert_eq!(cluster.recovery_point(old, "t"), Some(3));
}

#[test]
fn the_flush_of_a_removed_replica_does_not_count_for_its_successor() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 2, &[("flush.ms", "50")]);
    cluster.run(500);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.hang_disk(follower, PARTITION_DIR);
    cluster.produce_unreplicated(leader, topic, "a");
    for replicas in [vec![leader], vec![leader, follower]] {
        cluster.run(200);
        cluster.reassign(leader, replicas);
    }
    cluster.run(200);
    cluster.release_first_job();
    assert_eq!(cluster.recovery_point(follower, "t"), Some(0), "the new log is not flushed yet");
    cluster.release_disks();
    assert_eq!(cluster.recovery_point(follower, "t"), Some(1));
}

#[test]
fn a_flush_timer_does_not_keep_a_stopping_node_busy() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[("flush.ms", "5000")]);
    assert_eq!(cluster.produce(1, topic, "a").0, ErrorCode::None);
    cluster.hang_disk(1, PARTITION_DIR);
    let now = cluster.now;
    cluster.node(1).expect("it runs").shutdown(now);
    cluster.run(6_000);
    let now_ms = cluster.now.mono_ms;
    assert!(cluster.node(1).expect("it still closes its log").next_deadline() > now_ms);
}

/// A crash can leave such a checkpoint after a truncation, or after a topic was deleted and created again.
#[test]
fn a_recovery_point_does_not_stand_in_for_a_flush_after_a_crash() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[("flush.messages", "1")]);
    cluster.hang_disk(1, PARTITION_DIR);
    cluster.send_batch(1, topic, 1);
    cluster.run(100);
    cluster.kill(1);
    cluster.members[&1].disk.put("/data/recovery-point-offset-checkpoint", b"0\n1\nt 0 1\n");
    cluster.start(1);
    cluster.run_until_ready();
    assert_eq!(cluster.fetch(1, topic, 0).1.len(), 0, "the record is not flushed yet");
    cluster.release_disks();
    cluster.run(100);
    assert_eq!(cluster.fetch(1, topic, 0).1.len(), 1);
}

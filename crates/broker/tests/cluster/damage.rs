//! Files that are damaged while their broker runs. The simulator's damage matrix covers stopped brokers.

use super::*;

const SECOND_SEGMENT: &str = "/data/t-0/00000000000000000002.log";

/// Topic `t` has ten records in five segments, and `other` has one record.
fn filled(size: i32) -> (Cluster, Uuid, Uuid) {
    let mut cluster = Cluster::new(size);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, size as i16, &[("internal.segment.bytes", "150")]);
    let other = cluster.create_topic(1, "other", 1, size as i16);
    cluster.run(500);
    for number in 0..10 {
        cluster.produce_somewhere((topic, 0), &number.to_string());
    }
    cluster.produce_somewhere((other, 0), "other");
    (cluster, topic, other)
}

#[test]
fn a_sole_replica_serves_the_segments_that_a_cleanup_job_has_left() {
    let (mut cluster, topic, _) = filled(1);
    cluster.members[&1].disk.remove_file(Path::new(SECOND_SEGMENT)).expect("it exists");
    assert_eq!(cluster.fetch(1, topic, 2).0, ErrorCode::KafkaStorageError);
    assert_eq!(cluster.fetch(1, topic, 2).1, ["4", "5"]);
    assert_eq!(cluster.produce(1, topic, "10"), (ErrorCode::None, 10));
}

#[test]
fn a_leader_that_misses_a_segment_hands_over_and_copies_it_again() {
    let (mut cluster, topic, _) = filled(3);
    let damaged = cluster.leader(topic);
    let disk = cluster.members[&damaged].disk.clone();
    let before = disk.files_with(Path::new("/data/t-0"), ".log").concat();
    disk.remove_file(Path::new(SECOND_SEGMENT)).expect("it exists");
    assert_eq!(cluster.fetch(damaged, topic, 2).0, ErrorCode::KafkaStorageError);
    cluster.run(5_000);
    let leader = cluster.leader(topic);
    assert!(leader != damaged && cluster.partition(topic, 0).isr.len() == 3);
    assert_eq!(cluster.fetch(leader, topic, 2).1, ["2", "3"]);
    assert_eq!(disk.files_with(Path::new("/data/t-0"), ".log").concat(), before);
    assert!(!disk.exists(Path::new("/data/t-0/zwirn-damage")));
}

#[test]
fn an_unreadable_segment_takes_only_its_partition_offline_until_the_topic_is_deleted() {
    let (mut cluster, topic, other) = filled(1);
    cluster.members[&1].disk.make_link(SECOND_SEGMENT, false);
    assert_eq!(cluster.fetch(1, topic, 2).0, ErrorCode::KafkaStorageError);
    cluster.run(6_000);
    assert_eq!(cluster.leader(topic), -1);
    assert_eq!(cluster.fetch(1, other, 0).1, ["other"]);

    let topics = vec![DeleteTopicState { topic_id: topic, ..Default::default() }];
    cluster.ask(1, ApiKey::DeleteTopics, 6, &DeleteTopicsRequest { topics, timeout_ms: 5_000, ..Default::default() });
    let again = cluster.create_topic(1, "t", 1, 1);
    assert_eq!(cluster.produce(1, again, "new"), (ErrorCode::None, 0));
}

#[test]
fn a_damaged_leader_hands_over_and_stays_in_sync() {
    let (mut cluster, topic, _) = filled(3);
    let damaged = cluster.leader(topic);
    cluster.members[&damaged].disk.remove_file(Path::new(SECOND_SEGMENT)).expect("it exists");
    assert_eq!(cluster.fetch(damaged, topic, 2).0, ErrorCode::KafkaStorageError);
    cluster.run_until("the leadership moves", |c| c.leader(topic) != damaged);
    assert_eq!(cluster.partition(topic, 0).isr.len(), 3);
    assert_eq!(cluster.fetch(cluster.leader(topic), topic, 2).1, ["2", "3"]);
}

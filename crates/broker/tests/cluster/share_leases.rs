//! A replaced leader delivers no records once its lease has ended, and leases starve no queue.

use protocol::PartitionKey;

use super::share_fetch::*;
use super::*;

/// Returns a queue of six records with two replicas, and the third broker, which alone stores the group's state.
fn queue_with_remote_coordinator() -> (Cluster, Consumer, i32) {
    let (mut cluster, _) = queue_with(3, "share.coordinator.state.topic.replication.factor=1\n", 1, &[]);
    let state_topic = cluster.node(1).expect("it runs").image().topic_ids["__share_group_state"];
    let coordinator = cluster.leader(state_topic);
    cluster.delete_topic(1, "t");
    let topic = cluster.create_topic_on(&[coordinator % 3 + 1, (coordinator + 1) % 3 + 1], "t");
    (0..6).for_each(|offset| cluster.append(topic, offset));
    cluster.set_share_offset(0);
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).acquired, [(0, 0, 1)]);
    (cluster, consumer, coordinator)
}

/// Reads the state as a successor does, of which the leader's metadata know nothing.
fn fence(cluster: &mut Cluster, coordinator: i32, topic_id: Uuid) {
    use read_share_group_state_request::{PartitionData, ReadStateData};
    let partitions = vec![PartitionData { leader_epoch: 9, ..Default::default() }];
    let topics = vec![ReadStateData { topic_id, partitions, ..Default::default() }];
    let request = ReadShareGroupStateRequest { group_id: "g".into(), topics, ..Default::default() };
    cluster.ask(coordinator, ApiKey::ReadShareGroupState, 0, &request);
}

#[test]
fn a_replaced_leader_stops_when_its_lease_ends() {
    let (mut cluster, mut consumer, coordinator) = queue_with_remote_coordinator();
    fence(&mut cluster, coordinator, consumer.topic);
    cluster.run(1_000);
    let fetched = cluster.share_fetch(&mut consumer, 1, &[]);
    assert_eq!((fetched.acquired, fetched.error), (vec![], ErrorCode::NotLeaderOrFollower as i16));
}

#[test]
fn a_write_that_spans_a_freeze_grants_no_lease() {
    let (mut cluster, mut consumer, coordinator) = queue_with_remote_coordinator();
    cluster.paused.insert(coordinator);
    cluster.send_share_fetch(&mut consumer, 1, &[(0, 0, ACCEPT)], 5_000);
    cluster.settle();
    cluster.paused.insert(consumer.broker);
    cluster.resume(coordinator);
    cluster.settle();
    fence(&mut cluster, coordinator, consumer.topic);
    cluster.paused.extend(1..=3);
    cluster.run(1_000);
    (1..=3).for_each(|id| cluster.resume(id));
    let fetched = cluster.await_share_fetch(&consumer);
    assert_eq!((fetched.acquired, fetched.acknowledge_error), (vec![], 0));
}

#[test]
fn a_slow_consumer_without_a_wait_gets_records_from_a_slow_coordinator() {
    let (mut cluster, mut consumer, coordinator) = queue_with_remote_coordinator();
    let mut poll = |delay_ms: i64| {
        cluster.run(6_000);
        cluster.paused.insert(coordinator);
        cluster.send_share_fetch(&mut consumer, 1, &[], 0);
        cluster.settle();
        // All nodes stall together, so that none is evacuated.
        cluster.paused.extend(1..=3);
        cluster.run(delay_ms);
        (1..=3).for_each(|id| cluster.resume(id));
        cluster.await_share_fetch(&consumer).acquired
    };
    assert_eq!(poll(100), [(1, 1, 1)]);
    // The first slow write shows how long the next fetch has to wait.
    assert_eq!([poll(5_500), poll(5_500)], [vec![], vec![(2, 2, 1)]]);
}

#[test]
fn one_fetch_renews_the_leases_of_all_partitions_that_it_needs() {
    let (mut cluster, topic) = queue_with(3, "", 9, &[]);
    let mut consumer = Consumer { partitions: 9, ..cluster.share_consumer("a", topic) };
    let led: Vec<i32> = (0..9).filter(|index| cluster.partition(topic, *index).leader == consumer.broker).collect();
    assert!(led.len() > 1);
    cluster.share_fetch(&mut consumer, 9, &[]);
    cluster.run(2_000);
    led.iter().for_each(|index| _ = cluster.produce_to(consumer.broker, PartitionKey::new(topic, *index), "job"));
    assert_eq!(cluster.share_fetch(&mut consumer, 9, &[]).partitions, led);
}

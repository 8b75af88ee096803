//! Producers during a change of leader, and elections after a replica has lost records.

use coordinator::transactions::TRANSACTIONS_TOPIC;
use protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use protocol::messages::create_topics_request::CreatableReplicaAssignment;

use super::*;

const CONTROLLER: i32 = 1;
const LEADER: i32 = 2;
const SUCCESSOR: i32 = 3;
const FOLLOWER: i32 = 4;
const OK: ErrorCode = ErrorCode::None;
const NOT_LEADER: ErrorCode = ErrorCode::NotLeaderOrFollower;

#[derive(Clone, Copy, Debug)]
enum Handover {
    Shutdown,
    PreferredElection,
    Reassignment,
}

fn brokers() -> Cluster {
    let mut cluster = Cluster::new(1);
    [LEADER, SUCCESSOR, FOLLOWER].into_iter().for_each(|id| cluster.add_broker(id, id));
    cluster.run_until_ready();
    cluster
}

fn create(cluster: &mut Cluster, replicas: &[i32], min_isr: &'static str) -> Uuid {
    let config =
        CreatableTopicConfig { name: "min.insync.replicas".into(), value: Some(min_isr.into()), ..Default::default() };
    let topic = CreatableTopic {
        name: "t".into(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: vec![CreatableReplicaAssignment { broker_ids: replicas.to_vec(), ..Default::default() }],
        configs: vec![config],
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
    cluster.ask(CONTROLLER, ApiKey::CreateTopics, 7, &request);
    cluster.run(100);
    cluster.node(CONTROLLER).expect("runs").image().topic_ids["t"]
}

/// Returns a cluster whose topic holds the first batch of an idempotent producer.
fn with_topic(replicas: &[i32], min_isr: &'static str) -> (Cluster, Uuid) {
    let mut cluster = brokers();
    let topic = create(&mut cluster, replicas, min_isr);
    let conn = send_batch(&mut cluster, LEADER, (0, 0), "a");
    assert_eq!(results(&mut cluster, conn, 1_000), [OK]);
    (cluster, topic)
}

fn send_batch(cluster: &mut Cluster, id: i32, (producer_epoch, base_sequence): (i16, i32), value: &str) -> ConnId {
    let mut builder =
        BatchBuilder::new(BatchSpec { producer_id: 1, producer_epoch, base_sequence, ..Default::default() });
    builder.append(cluster.now.wall_ms, None, Some(value.as_bytes()), &[]);
    let data = PartitionProduceData { records: Some(Records::Inline(builder.build().into())), ..Default::default() };
    let topic = TopicProduceData { name: "t".into(), partition_data: vec![data], ..Default::default() };
    let request = ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() };
    let conn = cluster.send(id, ApiKey::Produce, 11, &request);
    cluster.settle();
    conn
}

/// Runs the cluster, and returns the error codes of the connection's produce responses.
fn results(cluster: &mut Cluster, conn: ConnId, ms: i64) -> Vec<ErrorCode> {
    cluster.run(ms);
    let code = |bytes: Vec<u8>| {
        let (_, response) = decode_response::<ProduceRequest<'_>>(&bytes, 11).expect("decodes");
        ErrorCode::from_i16(response.responses[0].partition_responses[0].error_code)
    };
    cluster.answers.remove(&conn).into_iter().flatten().map(code).collect()
}

pub(super) fn stop(cluster: &mut Cluster, id: i32) {
    let now = cluster.now;
    cluster.node(id).expect("runs").shutdown(now);
}

fn reassign(cluster: &mut Cluster, replicas: &[i32]) {
    reassign_partition(cluster, ("t", 0), replicas);
}

fn reassign_partition(cluster: &mut Cluster, (name, partition_index): (&str, i32), replicas: &[i32]) {
    let partition = ReassignablePartition { partition_index, replicas: Some(replicas.to_vec()), ..Default::default() };
    let topic = ReassignableTopic { name: name.into(), partitions: vec![partition], ..Default::default() };
    let request = AlterPartitionReassignmentsRequest { topics: vec![topic], ..Default::default() };
    cluster.ask(CONTROLLER, ApiKey::AlterPartitionReassignments, 1, &request);
}

fn hand_over(cluster: &mut Cluster, topic: Uuid, how: Handover) {
    match how {
        Handover::Shutdown => stop(cluster, LEADER),
        Handover::Reassignment => reassign(cluster, &[SUCCESSOR, FOLLOWER]),
        Handover::PreferredElection => {
            reassign(cluster, &[SUCCESSOR, LEADER, FOLLOWER]);
            let request = ElectLeadersRequest { topic_partitions: None, ..Default::default() };
            cluster.ask(CONTROLLER, ApiKey::ElectLeaders, 2, &request);
        }
    }
    let has_moved = (0..100).any(|_| {
        cluster.run(25);
        cluster.leader(topic) == SUCCESSOR
    });
    assert!(has_moved, "{how:?}");
}

#[test]
fn an_orderly_handover_stores_no_record_twice() {
    for how in [Handover::Shutdown, Handover::PreferredElection, Handover::Reassignment] {
        let (mut cluster, topic) = with_topic(&[LEADER, SUCCESSOR, FOLLOWER], "2");
        cluster.paused.insert(FOLLOWER);
        let conn = send_batch(&mut cluster, LEADER, (0, 1), "b");
        hand_over(&mut cluster, topic, how);
        assert_ne!(results(&mut cluster, conn, 100), [OK], "{how:?}: an ISR member lacks the batch");
        cluster.resume(FOLLOWER);
        if results(&mut cluster, conn, 2_000) != [OK] {
            // After OUT_OF_ORDER_SEQUENCE_NUMBER librdkafka resends every unacknowledged batch under a new epoch.
            let retry = send_batch(&mut cluster, SUCCESSOR, (1, 0), "b");
            results(&mut cluster, retry, 1_000);
        }
        assert_eq!(cluster.fetch(SUCCESSOR, topic, 0).1, ["a", "b"], "{how:?}");
    }
}

#[test]
fn a_batch_that_the_successor_lacks_is_refused_once_the_successor_leads() {
    let (mut cluster, topic) = with_topic(&[LEADER, SUCCESSOR, FOLLOWER], "2");
    cluster.paused.insert(SUCCESSOR);
    // The successor's waiting fetch takes the first of the two batches.
    let conn = send_batch(&mut cluster, LEADER, (0, 1), "b");
    send_batch(&mut cluster, LEADER, (0, 2), "c");
    hand_over(&mut cluster, topic, Handover::PreferredElection);
    cluster.clients.remove(&LEADER);
    let late = send_batch(&mut cluster, LEADER, (0, 3), "d");
    assert_eq!(results(&mut cluster, late, 100), []);
    cluster.resume(SUCCESSOR);
    assert_eq!(results(&mut cluster, conn, 1_000), [OK, NOT_LEADER]);
    assert_eq!(results(&mut cluster, late, 0), [NOT_LEADER]);
    assert_eq!(cluster.fetch(SUCCESSOR, topic, 0).1, ["a", "b"]);
}

#[test]
fn a_silent_successor_does_not_hold_producers_forever() {
    let (mut cluster, topic) = with_topic(&[LEADER, SUCCESSOR, FOLLOWER], "2");
    cluster.paused.insert(SUCCESSOR);
    let conn = send_batch(&mut cluster, LEADER, (0, 1), "b");
    hand_over(&mut cluster, topic, Handover::Reassignment);
    send_batch(&mut cluster, LEADER, (0, 2), "c");
    assert_eq!(results(&mut cluster, conn, 6_000), [NOT_LEADER, NOT_LEADER]);
}

/// The successor is below min.insync.replicas, so only the old leader can commit the batches.
#[test]
fn a_stopping_leader_completes_its_batches_and_appends_no_more() {
    let (mut cluster, topic) = with_topic(&[LEADER, SUCCESSOR], "2");
    cluster.paused.insert(SUCCESSOR);
    let conn = send_batch(&mut cluster, LEADER, (0, 1), "b");
    send_batch(&mut cluster, LEADER, (0, 2), "c");
    stop(&mut cluster, LEADER);
    send_batch(&mut cluster, LEADER, (0, 3), "d");
    cluster.run(100);
    cluster.resume(SUCCESSOR);
    assert_eq!(results(&mut cluster, conn, 3_000), [OK, OK, NOT_LEADER]);
    assert!(cluster.leader(topic) == SUCCESSOR && cluster.node(LEADER).is_none());
}

#[test]
fn a_stopping_leader_without_followers_stores_no_batch_that_it_refuses() {
    let (mut cluster, _) = with_topic(&[LEADER], "1");
    let stored = cluster.segment_bytes(LEADER);
    cluster.paused.insert(CONTROLLER);
    stop(&mut cluster, LEADER);
    let conn = send_batch(&mut cluster, LEADER, (0, 1), "b");
    cluster.run(100);
    cluster.resume(CONTROLLER);
    assert_eq!(results(&mut cluster, conn, 3_000), [NOT_LEADER]);
    assert!(cluster.node(LEADER).is_none() && cluster.segment_bytes(LEADER) == stored);
}

#[test]
fn a_stopping_leader_without_followers_acknowledges_a_batch_that_its_slow_disk_stores() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[("flush.messages", "1")]);
    assert_eq!(cluster.produce(1, topic, "a").0, OK);
    cluster.hang_disk(1, "/data/t-0");
    let conn = send_batch(&mut cluster, 1, (0, 0), "b");
    stop(&mut cluster, 1);
    assert_eq!(results(&mut cluster, conn, 5_000), []);
    assert!(!cluster.partition(topic, 0).image.has_leader());
    cluster.release_disks();
    assert_eq!(results(&mut cluster, conn, 3_000), [OK]);
    assert!(cluster.node(1).is_none());
}

#[test]
fn a_broker_without_metadata_calls_no_topic_unknown_and_refuses_to_list_transactions() {
    let (mut cluster, _) = with_topic(&[LEADER], "1");
    cluster.kill(LEADER);
    cluster.paused.insert(CONTROLLER);
    cluster.start(LEADER);
    cluster.run(100);
    assert_eq!(cluster.delete_records(LEADER, "unknown", 0).0, NOT_LEADER);
    let bytes = cluster.ask(LEADER, ApiKey::ListTransactions, 0, &ListTransactionsRequest::default());
    let (_, response) = decode_response::<ListTransactionsRequest<'_>>(&bytes, 0).expect("decodes");
    assert_eq!(ErrorCode::from_i16(response.error_code), ErrorCode::CoordinatorNotAvailable);
}

#[test]
fn a_transaction_waits_for_the_previous_coordinator_only_while_that_may_still_answer() {
    // A broker of Apache Kafka is never evacuated.
    for (mode, freezes_early, expected_ms) in
        [("off", true, 2_500..3_500), ("act", true, 900..2_000), ("act", false, 0..300)]
    {
        let mut cluster = brokers();
        assert_eq!(cluster.alter_broker(CONTROLLER, "", "zwirn.evacuation.mode", Some(mode)).0, OK);
        let topic = create(&mut cluster, &[CONTROLLER], "1");
        let mut ids = ["a", "b", "c"].into_iter().map(|id| (id, cluster.coordinator(transactions::TRANSACTION, id)));
        let (id, previous) = ids.find(|(_, coordinator)| *coordinator != CONTROLLER).expect("three partitions");
        let mut producer = cluster.init(id, 60_000);
        let index = coordinator::partition_of(id, 3);
        let state = cluster.node(CONTROLLER).expect("runs").image().topic(TRANSACTIONS_TOPIC).expect("exists").clone();
        let others = state.partitions[&index].replicas.iter().map(|id| id.0).filter(|id| *id != previous);
        cluster.paused.extend(freezes_early.then_some(previous));
        reassign_partition(&mut cluster, (TRANSACTIONS_TOPIC, index), &Vec::from_iter(others));
        cluster.run(100);
        cluster.paused.insert(previous);
        let began_ms = cluster.now.mono_ms;
        assert_eq!(cluster.write(id, &mut producer, topic, "a"), OK);
        let waited_ms = cluster.now.mono_ms - began_ms;
        assert!(expected_ms.contains(&waited_ms), "{waited_ms} ms instead of {expected_ms:?}");
    }
}

#[test]
fn a_successor_holds_a_batch_that_arrives_before_its_metadata() {
    let (mut cluster, topic) = with_topic(&[LEADER, SUCCESSOR, FOLLOWER], "2");
    cluster.paused.insert(SUCCESSOR);
    let conn = send_batch(&mut cluster, SUCCESSOR, (0, 1), "b");
    hand_over(&mut cluster, topic, Handover::PreferredElection);
    cluster.resume(SUCCESSOR);
    cluster.run(100);
    send_batch(&mut cluster, SUCCESSOR, (0, 2), "c");
    assert_eq!(results(&mut cluster, conn, 1_000), [OK, OK]);
}

#[test]
fn a_follower_refuses_a_batch_as_soon_as_its_leader_answers() {
    let (mut cluster, _) = with_topic(&[LEADER, FOLLOWER], "1");
    let conn = send_batch(&mut cluster, FOLLOWER, (0, 1), "b");
    assert_eq!(results(&mut cluster, conn, 0), [NOT_LEADER]);
}

#[test]
fn the_leader_of_a_new_topic_takes_the_first_batches_in_order() {
    let mut cluster = brokers();
    cluster.paused.insert(LEADER);
    let conn = send_batch(&mut cluster, LEADER, (0, 0), "a");
    send_batch(&mut cluster, LEADER, (0, 1), "b");
    let topic = create(&mut cluster, &[LEADER], "1");
    cluster.resume(LEADER);
    assert_eq!(results(&mut cluster, conn, 1_000), [OK, OK]);
    assert_eq!(cluster.fetch(LEADER, topic, 0).1, ["a", "b"]);
}

#[test]
fn the_last_leader_does_not_lead_from_a_replaced_disk() {
    for min_isr in ["1", "2"] {
        let (mut cluster, topic) = with_topic(&[LEADER, SUCCESSOR], min_isr);
        for id in [SUCCESSOR, LEADER] {
            stop(&mut cluster, id);
            cluster.run(3_000);
            assert!(cluster.node(id).is_none());
            // This closes the connections of the stopped node.
            cluster.kill(id);
        }
        let disk = MemDisk::default();
        testing::format(&disk, CLUSTER, LEADER, &["/data"]);
        cluster.members.get_mut(&LEADER).expect("a member").disk = disk;
        for (id, leader) in [(LEADER, -1), (SUCCESSOR, SUCCESSOR)] {
            cluster.start(id);
            cluster.run(5_000);
            assert_eq!(cluster.leader(topic), leader, "min.insync.replicas={min_isr}");
        }
        assert_eq!(cluster.partition(topic, 0).isr.len(), 2);
        assert_eq!(cluster.fetch(SUCCESSOR, topic, 0).1, ["a"]);
    }
}

/// Its incremental fetches do not name the partition, and the leader has discarded its position.
#[test]
fn a_follower_of_an_idle_partition_rejoins_after_it_was_fenced() {
    let (mut cluster, topic) = with_topic(&[LEADER, FOLLOWER], "1");
    cluster.paused.insert(FOLLOWER);
    cluster.run(12_000);
    assert_eq!(cluster.partition(topic, 0).isr, [LEADER]);
    cluster.resume(FOLLOWER);
    cluster.run(3_000);
    assert_eq!(cluster.partition(topic, 0).isr, [LEADER, FOLLOWER]);
}

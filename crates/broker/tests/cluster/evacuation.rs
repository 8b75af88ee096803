//! The rules of an evacuation that the simulator's drills do not reach: the return of leaderships, a change of the
//! controller, and the operator's settings.

use chronicle::EventKind;
use protocol::PartitionKey;

use super::*;

/// A cluster with one partition, and a broker that leads it but is not the active controller.
fn cluster_with_leader(more: &str, configs: &[(&'static str, &'static str)]) -> (Cluster, PartitionKey, i32) {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, more);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 3, 3, configs);
    cluster.run(1_000);
    let leader = cluster.active_controller() % 3 + 1;
    let index = (0..3).find(|index| cluster.partition(topic, *index).leader == leader).expect("each broker leads one");
    (cluster, PartitionKey::new(topic, index), leader)
}

impl Cluster {
    /// Pauses a broker for less than its session timeout, and returns the partition as another broker then sees it.
    fn pause_for(&mut self, id: i32, ms: i64, key: PartitionKey) -> PartitionView {
        self.paused.insert(id);
        self.run(ms);
        let seen = self
            .node(id % 3 + 1)
            .expect("it runs")
            .image()
            .partition(key.topic_id, key.partition)
            .map(PartitionView::from);
        self.resume(id);
        seen.expect("the partition exists")
    }

    fn recorded(&mut self) -> Vec<EventKind> {
        let nodes = self.members.values().filter_map(|member| member.node.as_ref());
        nodes.flat_map(|node| node.recording().events).map(|event| event.kind).collect()
    }
}

#[test]
fn an_evacuation_outlasts_its_controller_and_ends_in_steps() {
    let (mut cluster, key, sick) = cluster_with_leader("leader.imbalance.check.interval.seconds=1\n", &[]);
    let evacuated = cluster.pause_for(sick, 2_000, key);
    assert!(evacuated.leader != sick && !evacuated.isr.contains(&sick), "{evacuated:?}");
    cluster.run(2_000);
    assert!(
        !cluster.partition(key.topic_id, key.partition).isr.contains(&sick),
        "it has caught up, but its hold time runs"
    );
    cluster.run(5_000);
    assert!(cluster.partition(key.topic_id, key.partition).isr.contains(&sick), "an idle partition takes it back");

    let controller = cluster.active_controller();
    cluster.kill(controller);
    cluster.run(1_000);
    cluster.start(controller);
    cluster.run(10_000);
    let successor = cluster.partition(key.topic_id, key.partition).leader;
    assert_ne!(successor, sick, "the next controller knows of the probation");
    cluster.run(50_000);
    assert_eq!(cluster.partition(key.topic_id, key.partition).leader, sick);
}

#[test]
fn a_late_probe_of_the_former_leader_does_not_keep_it_out_of_an_idle_partition() {
    let (mut cluster, key, sick) = cluster_with_leader("", &[]);
    let successor = cluster.pause_for(sick, 2_000, key).leader;
    cluster.run(2_000);
    assert!(!cluster.partition(key.topic_id, key.partition).isr.contains(&sick), "its hold time runs");
    let mut probe = fetch_request(key.topic_id, i64::MAX);
    probe.replica_state.replica_id = sick;
    probe.replica_state.replica_epoch = cluster.broker_status(sick).epoch;
    (probe.topics[0].partitions[0].partition, probe.topics[0].partitions[0].partition_max_bytes) = (key.partition, 0);
    cluster.ask(successor, ApiKey::Fetch, 17, &probe);
    cluster
        .run_until("it rejoins the ISR", |cluster| cluster.partition(key.topic_id, key.partition).isr.contains(&sick));
}

#[test]
fn a_relapse_doubles_the_hold_time() {
    let (mut cluster, key, sick) = cluster_with_leader("", &[]);
    for _ in 0..2 {
        cluster.pause_for(sick, 1_500, key);
        cluster.run(7_000);
    }
    let hold = |event: EventKind| if let EventKind::Evacuated { hold_ms, .. } = event { Some(hold_ms) } else { None };
    assert_eq!(cluster.recorded().into_iter().filter_map(hold).collect::<Vec<_>>(), [5_000, 10_000]);
}

#[test]
fn a_sick_leader_hands_over_but_stays_in_an_isr_that_must_not_shrink() {
    let by_topic = cluster_with_leader("", &[("min.insync.replicas", "3")]);
    let by_lag_time = cluster_with_leader("replica.lag.time.max.ms=30000\n", &[]);
    for (mut cluster, key, sick) in [by_topic, by_lag_time] {
        let seen = cluster.pause_for(sick, 2_000, key);
        assert!(seen.leader != sick && seen.isr.len() == 3, "{seen:?}");
    }
}

#[test]
fn an_explicit_session_timeout_is_waited_for() {
    let (mut cluster, key, sick) = cluster_with_leader("broker.session.timeout.ms=9000\n", &[]);
    assert_eq!(cluster.pause_for(sick, 3_000, key).leader, sick);
}

#[test]
fn report_mode_only_records() {
    let (mut cluster, key, sick) = cluster_with_leader("", &[]);
    assert_eq!(cluster.alter_broker(1, "", "zwirn.evacuation.mode", Some("report")).0, ErrorCode::None);
    assert_eq!(cluster.pause_for(sick, 2_000, key).leader, sick);
    let is_report = |event: &EventKind| matches!(event, EventKind::EvacuationWithheld { broker, restraint, .. } if *broker == sick && restraint == "report");
    assert_eq!(cluster.recorded().iter().filter(|event| is_report(event)).count(), 1);
}

/// With the mode `off`, a broker answers a probe exactly as Apache Kafka does.
#[test]
fn a_broker_that_does_not_take_part_is_not_accused() {
    let (mut cluster, key, sick) = cluster_with_leader("", &[]);
    assert_eq!(cluster.alter_broker(sick, &sick.to_string(), "zwirn.evacuation.mode", Some("off")).0, ErrorCode::None);
    cluster.run(500);
    assert_eq!(cluster.pause_for(sick, 2_000, key).leader, sick);
}

#[test]
fn a_replaced_leader_without_the_controller_reports_no_offsets() {
    use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};

    let (mut cluster, key, old) = cluster_with_leader("", &[]);
    let list = |cluster: &mut Cluster| {
        let partition = ListOffsetsPartition { partition_index: key.partition, timestamp: -1, ..Default::default() };
        let topics = vec![ListOffsetsTopic { name: "t".into(), partitions: vec![partition], ..Default::default() }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        let bytes = cluster.ask(old, ApiKey::ListOffsets, 7, &request);
        let (_, response) = decode_response::<ListOffsetsRequest<'_>>(&bytes, 7).expect("decodes");
        ErrorCode::from_i16(response.topics[0].partitions[0].error_code)
    };
    for other in [1, 2, 3].into_iter().filter(|other| *other != old) {
        cluster.set_route(old, other, testing::Route::SlowController(600_000));
    }
    cluster.run(1_000);
    assert_eq!(list(&mut cluster), ErrorCode::None);
    cluster.run(30_000);
    let node = cluster.node(old).expect("it runs");
    assert_eq!(node.image().partition(key.topic_id, key.partition).expect("exists").leader, NodeId(old));
    assert!(!node.status().is_ready());
    assert_eq!(list(&mut cluster), ErrorCode::NotLeaderOrFollower);
}

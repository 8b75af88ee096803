//! Neither a node's requests nor librdkafka's wait for broker 4 once the cluster has given it up.

use testing::Route;

use super::*;

pub(super) const SICK: i32 = 4;
/// A node learns of an evacuation, and its owner retries, within this time. Every timeout is much longer.
pub(super) const RETRY_MS: i64 = 1_000;

pub(super) fn four_nodes(more: &str) -> Cluster {
    let mut cluster = Cluster::configured(4, &["/data"], &|_| {}, more);
    cluster.run_until_ready();
    cluster.run(1_000);
    cluster
}

impl Cluster {
    pub(super) fn await_successor(&mut self, topic: Uuid) {
        self.run_until("the leader is replaced", |cluster| cluster.leader(topic) != SICK);
        self.run(RETRY_MS);
    }

    fn is_sick_fenced(&mut self) -> bool {
        self.node(1).expect("it runs").image().brokers[&NodeId(SICK)].fenced
    }

    /// Makes a new connection to broker 1 the current one.
    fn connect_as(&mut self, software: &'static str) -> ConnId {
        let hello = ApiVersionsRequest {
            client_software_name: software.into(),
            client_software_version: "1".into(),
            ..Default::default()
        };
        self.clients.remove(&1);
        self.ask(1, ApiKey::ApiVersions, 3, &hello);
        self.clients[&1]
    }

    fn lists_sick_to(&mut self, software: &'static str) -> bool {
        self.connect_as(software);
        let bytes = self.ask(1, ApiKey::Metadata, 12, &MetadataRequest { topics: None, ..Default::default() });
        let (_, response) = decode_response::<MetadataRequest<'_>>(&bytes, 12).expect("decodes");
        assert!(response.brokers.iter().any(|broker| broker.node_id == response.controller_id));
        response.brokers.iter().any(|broker| broker.node_id == SICK)
    }

    fn is_connected(&mut self, conn: ConnId) -> bool {
        self.node(1).expect("it runs").peer_of(conn).is_some()
    }
}

#[test]
fn markers_follow_the_leader_after_an_evacuation_or_a_fencing() {
    for (mode, has_sole_replica) in [("act", false), ("act", true), ("off", false)] {
        let mut cluster = four_nodes(&format!("zwirn.evacuation.mode={mode}\n"));
        cluster.create_topic_on(&[1, 2, 3], "__transaction_state");
        let topic = cluster.create_topic_on(&[SICK, 1, 2], "t");
        let mut producer = cluster.init("x", 60_000);
        assert_eq!(cluster.write("x", &mut producer, topic, "paid"), ErrorCode::None);
        if has_sole_replica {
            cluster.create_topic_on(&[SICK], "sole");
        }
        cluster.paused.insert(SICK);
        assert_eq!(cluster.end("x", &mut producer, true), ErrorCode::None);
        cluster.await_successor(topic);
        assert_eq!(cluster.committed(topic), ["paid"], "{mode}, {has_sole_replica}");
        assert_eq!(cluster.is_sick_fenced(), mode == "off");
    }
}

#[test]
fn a_verification_follows_the_coordinator() {
    let mut cluster = four_nodes("");
    cluster.create_topic_on(&[SICK, 2, 3], "__transaction_state");
    let topic = cluster.create_topic_on(&[1, 2, 3], "t");
    let mut producer = cluster.init("x", 60_000);
    cluster.paused.insert(SICK);
    assert_eq!(cluster.write("x", &mut producer, topic, "paid"), ErrorCode::None);
    assert!(!cluster.is_sick_fenced(), "the evacuation has ended the wait");
}

#[test]
fn a_tiered_leader_reads_the_remote_metadata_from_their_new_leader() {
    let mut cluster = four_nodes(tiered::SETTINGS);
    cluster.create_topic_on(&[SICK, 2, 1], "__remote_log_metadata");
    let topic = cluster.create_topic_on(&[SICK, 1, 2], "t");
    cluster.set_configs(TOPIC, "t", &[("remote.storage.enable", "true")]);
    cluster.run(3_000);
    cluster.paused.insert(SICK);
    cluster.await_successor(topic);
    assert_eq!(cluster.produce(cluster.leader(topic), topic, "x"), (ErrorCode::None, 0));
    assert!(!cluster.is_sick_fenced(), "the evacuation has ended the wait");
}

#[test]
fn an_evacuated_broker_that_answers_late_gets_the_markers_of_its_sole_replica() {
    let mut cluster = four_nodes("");
    cluster.create_topic_on(&[1, 2, 3], "__transaction_state");
    let (moved, sole) = (cluster.create_topic_on(&[SICK, 1, 2], "t"), cluster.create_topic_on(&[SICK], "sole"));
    let mut producer = cluster.init("x", 60_000);
    assert_eq!(cluster.write("x", &mut producer, sole, "paid"), ErrorCode::None);
    (1..SICK).for_each(|id| cluster.set_route(id, SICK, Route::Slow(2_000)));
    cluster.await_successor(moved);
    assert_eq!(cluster.end("x", &mut producer, true), ErrorCode::None);
    cluster.run(5_000);
    assert!(!cluster.partition(moved, 0).isr.contains(&SICK), "it is still evacuated");
    assert_eq!(cluster.committed(sole), ["paid"]);
    assert_eq!(cluster.node(1).expect("it runs").requests_waiting_for(NodeId(SICK)), []);
}

#[test]
fn librdkafka_is_disconnected_once_and_no_longer_hears_of_a_frozen_broker() {
    let mut cluster = four_nodes("");
    cluster.close_reasons = Some(Vec::new());
    let (topic, healthy) = (cluster.create_topic_on(&[SICK, 1, 2], "t"), cluster.create_topic_on(&[1], "healthy"));
    let (idle, java) = (cluster.connect_as("librdkafka"), cluster.connect_as("apache-kafka-java"));
    let consumer = cluster.connect_as("librdkafka");
    cluster.send(1, ApiKey::Fetch, 17, &FetchRequest { max_wait_ms: 60_000, ..fetch_request(healthy, 0) });
    // The frozen broker stays in this ISR, so the request is under way throughout.
    let stalled = cluster.create_topic_through(2, &[1, SICK], "stalled");
    cluster.run(100);
    cluster.paused.insert(SICK);
    let [without_acks, waiting] = [0, -1].map(|acks| {
        let (conn, mut batch) = (cluster.connect_as("librdkafka"), BatchBuilder::new(BatchSpec::default()));
        batch.append(cluster.now.wall_ms, None, Some(b"x"), &[]);
        let data = PartitionProduceData { records: Some(Records::Inline(batch.build().into())), ..Default::default() };
        let topic_data = vec![TopicProduceData { topic_id: stalled, partition_data: vec![data], ..Default::default() }];
        cluster.send(
            1,
            ApiKey::Produce,
            13,
            &ProduceRequest { acks, timeout_ms: 60_000, topic_data, ..Default::default() },
        );
        conn
    });
    cluster.await_successor(topic);
    assert!(!cluster.lists_sick_to("librdkafka"));
    let reconnected = cluster.clients[&1];
    assert!(cluster.lists_sick_to("apache-kafka-java"));
    cluster.run(3_000);
    let open = [idle, consumer, java, without_acks, waiting].map(|conn| cluster.is_connected(conn));
    assert_eq!(open, [false, false, true, true, true]);

    cluster.run_until("it is fenced", Cluster::is_sick_fenced);
    assert!(!cluster.lists_sick_to("librdkafka"), "only a broker that was killed is listed once more");
    cluster.run(3_000);
    assert!(cluster.is_connected(reconnected));
    cluster.resume(SICK);
    cluster.run_until("it is listed again", |cluster| cluster.lists_sick_to("librdkafka"));
}

#[test]
fn librdkafka_keeps_an_evacuated_broker_that_still_leads() {
    let mut cluster = four_nodes("");
    let topic = cluster.create_topic_on(&[SICK, 1, 2], "t");
    cluster.create_topic_on(&[SICK], "sole");
    let idle = cluster.connect_as("librdkafka");
    cluster.paused.insert(SICK);
    cluster.await_successor(topic);
    cluster.run(3_000);
    assert!(cluster.is_connected(idle) && cluster.lists_sick_to("librdkafka"));
}

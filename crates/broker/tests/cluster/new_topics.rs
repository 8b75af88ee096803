//! Requests about a topic that was just created, and about one that does not exist.

// The macro `one` adds the defaults even to a message whose fields are all given.
#![allow(clippy::needless_update)]

use super::*;

const CONTROLLER: i32 = 1;
const LEADER: i32 = 2;

/// A request about partition 0 of the topic `t` that a test has sent on a connection of its own.
struct Probe {
    key: ApiKey,
    conn: ConnId,
    error_of: fn(&[u8]) -> i16,
}

/// Sends the request in the given version. `$error` finds the error code in the response `$r`.
macro_rules! probe {
    ($cluster:ident, $version:literal, $name:ident { $($fields:tt)* }, |$r:ident| $error:expr) => {{
        let key = <$name as Request>::KEY;
        $cluster.clients.remove(&LEADER);
        let conn = $cluster.send(LEADER, key, $version, &$name { $($fields)*, ..Default::default() });
        let error_of = |bytes: &[u8]| {
            let (_, $r) = decode_response::<$name>(bytes, $version).expect("decodes");
            $error
        };
        Probe { key, conn, error_of }
    }};
}

/// A list with one message.
macro_rules! one {
    ($($path:ident)::+ { $($fields:tt)* }) => { vec![$($path)::+ { $($fields)*, ..Default::default() }] };
}

fn send_log_requests(cluster: &mut Cluster, topic_id: Uuid) -> Vec<Probe> {
    use alter_replica_log_dirs_request::{AlterReplicaLogDir, AlterReplicaLogDirTopic};
    use list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
    use offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
    let fetched = || one!(FetchPartition { partition_max_bytes: 1 });
    let by_id = one!(FetchTopic { topic_id, partitions: fetched() });
    let by_name = one!(FetchTopic { topic: "t".into(), partitions: fetched() });
    let listed = one!(ListOffsetsTopic { name: "t".into(), partitions: one!(ListOffsetsPartition { timestamp: -1 }) });
    let deleted = one!(DeleteRecordsTopic { name: "t".into(), partitions: one!(DeleteRecordsPartition { offset: 0 }) });
    let epochs =
        one!(OffsetForLeaderTopic { topic: "t".into(), partitions: one!(OffsetForLeaderPartition { partition: 0 }) });
    let producers = one!(describe_producers_request::TopicRequest { name: "t".into(), partition_indexes: vec![0] });
    let moved = one!(AlterReplicaLogDirTopic { name: "t".into(), partitions: vec![0] });
    let dirs = one!(AlterReplicaLogDir { path: "/data".into(), topics: moved });
    let described = one!(describe_log_dirs_request::DescribableLogDirTopic { topic: "t".into(), partitions: vec![0] });
    vec![
        probe!(cluster, 17, FetchRequest { topics: by_id }, |r| r.responses[0].partitions[0].error_code),
        probe!(cluster, 12, FetchRequest { topics: by_name }, |r| r.responses[0].partitions[0].error_code),
        probe!(cluster, 7, ListOffsetsRequest { topics: listed, replica_id: -1 }, |r| r.topics[0].partitions[0]
            .error_code),
        probe!(cluster, 2, DeleteRecordsRequest { topics: deleted }, |r| r.topics[0].partitions[0].error_code),
        probe!(cluster, 4, OffsetForLeaderEpochRequest { topics: epochs }, |r| r.topics[0].partitions[0].error_code),
        probe!(cluster, 0, DescribeProducersRequest { topics: producers }, |r| r.topics[0].partitions[0].error_code),
        probe!(cluster, 2, AlterReplicaLogDirsRequest { dirs }, |r| r.results[0].partitions[0].error_code),
        probe!(cluster, 4, DescribeLogDirsRequest { topics: Some(described) }, |r| i16::from(
            r.results[0].topics.is_empty()
        )),
    ]
}

fn send_metadata_requests(cluster: &mut Cluster, topic_id: Uuid) -> Vec<Probe> {
    let by_name = Some(one!(metadata_request::MetadataRequestTopic { name: Some("t".into()) }));
    let by_id = Some(one!(metadata_request::MetadataRequestTopic { name: None, topic_id }));
    let topics = one!(describe_topic_partitions_request::TopicRequest { name: "t".into() });
    let resources =
        one!(describe_configs_request::DescribeConfigsResource { resource_type: 2, resource_name: "t".into() });
    vec![
        probe!(cluster, 12, MetadataRequest { topics: by_name, allow_auto_topic_creation: false }, |r| r.topics[0]
            .error_code),
        probe!(cluster, 12, MetadataRequest { topics: by_id }, |r| r.topics[0].error_code),
        probe!(cluster, 0, DescribeTopicPartitionsRequest { topics }, |r| r.topics[0].error_code),
        probe!(cluster, 4, DescribeConfigsRequest { resources }, |r| r.results[0].error_code),
    ]
}

/// These fail in any case, because the cluster has no coordinators.
fn send_coordinator_requests(cluster: &mut Cluster) -> Vec<Probe> {
    use offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
    use offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};
    use txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};
    let partitions = one!(OffsetCommitRequestPartition { partition_index: 0 });
    let committed = one!(OffsetCommitRequestTopic { name: "t".into(), partitions });
    let partitions = one!(OffsetDeleteRequestPartition { partition_index: 0 });
    let deleted = one!(OffsetDeleteRequestTopic { name: "t".into(), partitions });
    let partitions = one!(TxnOffsetCommitRequestPartition { partition_index: 0 });
    let topics = one!(TxnOffsetCommitRequestTopic { name: "t".into(), partitions });
    let added = one!(add_partitions_to_txn_request::AddPartitionsToTxnTopic { name: "t".into(), partitions: vec![0] });
    vec![
        probe!(cluster, 9, OffsetCommitRequest { topics: committed }, |r| r.topics[0].partitions[0].error_code),
        probe!(cluster, 0, OffsetDeleteRequest { topics: deleted }, |r| r.error_code),
        probe!(cluster, 3, TxnOffsetCommitRequest { topics }, |r| r.topics[0].partitions[0].error_code),
        probe!(cluster, 3, AddPartitionsToTxnRequest { v3_and_below_topics: added }, |r| {
            r.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        }),
    ]
}

/// Returns for each probe whether it succeeded, or `None` while it has no response.
fn outcomes(cluster: &Cluster, probes: &[Probe]) -> Vec<(ApiKey, Option<bool>)> {
    let response = |probe: &Probe| cluster.answers.get(&probe.conn)?.front();
    probes.iter().map(|probe| (probe.key, response(probe).map(|bytes| (probe.error_of)(bytes) == 0))).collect()
}

#[track_caller]
fn assert_all(cluster: &Cluster, probes: &[Probe], expected: Option<bool>) {
    let outcomes = outcomes(cluster, probes);
    assert!(outcomes.iter().all(|(_, outcome)| *outcome == expected), "{outcomes:?}");
}

fn with_broker() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.add_broker(LEADER, LEADER);
    cluster.run_until_ready();
    cluster
}

fn create(cluster: &mut Cluster) -> Uuid {
    let assignments = one!(create_topics_request::CreatableReplicaAssignment { broker_ids: vec![LEADER] });
    let topics = one!(CreatableTopic { name: "t".into(), num_partitions: -1, replication_factor: -1, assignments });
    cluster.ask(CONTROLLER, ApiKey::CreateTopics, 7, &CreateTopicsRequest { topics, ..Default::default() });
    cluster.node(CONTROLLER).expect("runs").image().topic_ids["t"]
}

#[test]
fn requests_wait_until_the_log_of_a_new_partition_exists() {
    let mut cluster = with_broker();
    cluster.new_logs = Some(Vec::new());
    let topic = create(&mut cluster);
    let probes = send_log_requests(&mut cluster, topic);
    cluster.run(1_000);
    assert_all(&cluster, &probes, None);
    cluster.finish_new_logs();
    cluster.settle();
    assert_all(&cluster, &probes, Some(true));
}

#[test]
fn requests_do_not_wait_forever_for_a_stalled_disk() {
    let mut cluster = with_broker();
    cluster.new_logs = Some(Vec::new());
    let topic = create(&mut cluster);
    let probes = send_log_requests(&mut cluster, topic);
    cluster.run(2_100);
    assert_all(&cluster, &probes, Some(false));
}

#[test]
fn a_turn_handles_one_of_the_held_requests_of_a_client() {
    let mut cluster = with_broker();
    cluster.new_logs = Some(Vec::new());
    let topic = create(&mut cluster);
    let probes = send_log_requests(&mut cluster, topic);
    cluster.run(100);
    let later = protocol::time::Now { mono_ms: cluster.now.mono_ms + 2_100, ..cluster.now };
    let node = cluster.node(LEADER).expect("runs");
    let is_answer = |effect: &broker::Effect| matches!(effect, broker::Effect::Respond { conn, .. } if probes.iter().any(|probe| probe.conn == *conn));
    for _ in 0..3 {
        node.turn(later);
        assert_eq!(node.take_effects().into_iter().filter(is_answer).count(), 1);
    }
}

#[test]
fn requests_wait_for_a_broker_that_has_not_heard_of_the_topic() {
    let mut cluster = with_broker();
    cluster.paused.insert(LEADER);
    let topic = create(&mut cluster);
    let mut probes = send_log_requests(&mut cluster, topic);
    probes.extend(send_metadata_requests(&mut cluster, topic));
    cluster.resume(LEADER);
    cluster.run(100);
    assert_all(&cluster, &probes, Some(true));
}

#[test]
fn a_topic_that_does_not_exist_is_reported_as_soon_as_the_controller_has_answered() {
    let mut cluster = with_broker();
    let unknown = Uuid::from_random([7; 16]);
    let mut probes = send_log_requests(&mut cluster, unknown);
    probes.extend(send_metadata_requests(&mut cluster, unknown));
    let topic_data =
        one!(TopicProduceData { name: "t".into(), partition_data: one!(PartitionProduceData { index: 0 }) });
    probes.push(probe!(cluster, 11, ProduceRequest { acks: 1, timeout_ms: 30_000, topic_data }, |r| {
        r.responses[0].partition_responses[0].error_code
    }));
    cluster.settle();
    assert_all(&cluster, &probes, Some(false));
}

#[test]
fn a_silent_controller_delays_only_the_first_requests() {
    let mut cluster = with_broker();
    cluster.paused.insert(CONTROLLER);
    let unknown = Uuid::from_random([7; 16]);
    let mut first = send_metadata_requests(&mut cluster, unknown);
    first.extend(send_coordinator_requests(&mut cluster));
    cluster.run(100);
    assert_all(&cluster, &first, None);
    cluster.run(450);
    assert_all(&cluster, &first, Some(false));
    let later = send_metadata_requests(&mut cluster, unknown);
    cluster.settle();
    assert_all(&cluster, &later, Some(false));
}

/// The controller dies after it has written the first of two batches, which the next one commits.
#[test]
fn a_creation_that_needs_several_batches_happens_completely_or_not_at_all() {
    use create_topics_request::{CreatableTopic, CreatableTopicConfig};
    for is_cut in [false, true] {
        let mut cluster = Cluster::new(3);
        cluster.run_until_ready();
        let (active, value) = (cluster.active_controller(), ["0:1"; 8_000].join(","));
        let topic = |number: i32| CreatableTopic {
            name: format!("t{number}").into(),
            num_partitions: 1,
            replication_factor: 1,
            configs: one!(CreatableTopicConfig {
                name: "leader.replication.throttled.replicas".into(),
                value: Some(value.as_str().into())
            }),
            ..Default::default()
        };
        let request =
            CreateTopicsRequest { topics: (0..140).map(topic).collect(), timeout_ms: 9_000, ..Default::default() };
        let others: Vec<i32> = cluster.ids().into_iter().filter(|id| *id != active).collect();
        others.iter().for_each(|id| cluster.kill(*id));
        // A broker would forward the request in parts.
        let direct = cluster.connect(active, 1);
        cluster.clients.insert(active, direct);
        cluster.send(active, ApiKey::CreateTopics, 7, &request);
        cluster.run(300);
        cluster.restart_changed(&[active], |_, disk| {
            let path = Path::new("/data/__cluster_metadata-0/00000000000000000000.log");
            let bytes = disk.read(path).expect("memory");
            assert!(bytes.len() > 4_400_000);
            disk.put(path, &bytes[..if is_cut { 4_400_000 } else { bytes.len() }]);
        });
        cluster.start(others[0]);
        cluster.run(20_000);
        cluster.create_topic(active, "later", 1, 1);
        assert_eq!(cluster.node(active).expect("it runs").image().topics.len(), if is_cut { 1 } else { 141 });
    }
}

#[test]
fn a_topic_of_more_than_10_000_records_is_refused_as_a_whole() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    for num_partitions in [10_000, 10_001] {
        let topics =
            one!(create_topics_request::CreatableTopic { name: "t".into(), num_partitions, replication_factor: 1 });
        let bytes = cluster.ask(
            1,
            ApiKey::CreateTopics,
            7,
            &CreateTopicsRequest { topics, timeout_ms: 9_000, ..Default::default() },
        );
        let (_, response) = decode_response::<CreateTopicsRequest<'_>>(&bytes, 7).expect("decodes");
        assert_eq!(ErrorCode::from_i16(response.topics[0].error_code), ErrorCode::PolicyViolation);
    }
    assert!(cluster.node(1).expect("it runs").image().topics.is_empty());
}

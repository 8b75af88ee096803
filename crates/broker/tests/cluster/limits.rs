//! One client reaches a limit of its requests or of the node's memory, and the others go on.

use std::net::IpAddr;

use chronicle::EventKind;
use protocol::PartitionKey;
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::records::Compression;

use super::*;

/// One node with the smallest budget, which gives requests 128 MiB and state 192 MiB.
pub(super) fn small_node() -> (Cluster, Uuid) {
    let more = "zwirn.memory.max.bytes=0\noffsets.topic.replication.factor=1\noffset.metadata.max.bytes=32000\n";
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, more);
    cluster.run(3_000);
    let topic = cluster.create_topic(1, "t", 30, 1);
    let find = FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() };
    cluster.ask(1, ApiKey::FindCoordinator, 4, &find);
    cluster.run(1_000);
    (cluster, topic)
}

impl Cluster {
    /// Opens a connection from the address 10.0.0.`host`, and makes it the one that `send` and `ask` use.
    pub(super) fn reconnect_from(&mut self, host: u8) -> ConnId {
        let (conn, now) = (ConnId(self.clients[&1].0 + 1_000), self.now);
        self.node(1).unwrap().accepted(conn, 0, IpAddr::from([10, 0, 0, host]), now);
        self.clients.insert(1, conn);
        conn
    }

    /// Sends a request, and reports that the node took `micros` for it.
    fn send_slow(&mut self, micros: u64) {
        let conn = self.send(1, ApiKey::Metadata, 12, &MetadataRequest::default());
        self.report_time(conn, micros);
    }

    /// Does nothing if the node has not taken the connection's request.
    fn report_time(&mut self, conn: ConnId, micros: u64) {
        self.settle();
        let now = self.now;
        self.node(1).unwrap().request_took(conn, micros * 1_000, now);
    }

    pub(super) fn close(&mut self, conn: ConnId) {
        let now = self.now;
        self.node(1).unwrap().closed(conn, now);
        self.settle();
    }

    pub(super) fn has_answer(&self, conn: ConnId) -> bool {
        self.answers.get(&conn).is_some_and(|answers| !answers.is_empty())
    }

    pub(super) fn memory_of(&mut self, share: &str) -> usize {
        self.node(1).unwrap().status().memory.iter().find(|of| of.name == share).unwrap().used
    }

    /// The host and the reason of each client that `why` names.
    pub(super) fn limited_clients(&mut self) -> Vec<(String, String)> {
        self.run(100);
        let events = self.node(1).unwrap().recording().events.into_iter();
        let limited = events.filter_map(|event| match event.kind {
            EventKind::ClientLimited { client, host, why, .. } if client == "test" => Some((host, why)),
            _ => None,
        });
        limited.collect()
    }

    /// Returns the error code and the message of each result.
    fn describe_topics(&mut self, names: &[&str]) -> Vec<(ErrorCode, String)> {
        let response = self.ask(1, ApiKey::DescribeConfigs, 4, &describing(names));
        let (_, response) = decode_response::<DescribeConfigsRequest<'_>>(&response, 4).unwrap();
        let results = response.results.into_iter();
        results.map(|r| (ErrorCode::from_i16(r.error_code), r.error_message.unwrap_or_default().into_owned())).collect()
    }

    /// Adds partitions to the session with this id and epoch. Returns the response's error, session id and number of partitions.
    fn fetch_in_session(
        &mut self,
        (session_id, session_epoch): (i32, i32),
        topic: Uuid,
        partitions: std::ops::Range<i32>,
    ) -> (ErrorCode, i32, usize) {
        let mut request = FetchRequest { session_id, session_epoch, max_wait_ms: 0, ..fetch_request(topic, 0) };
        let one = request.topics[0].partitions[0].clone();
        request.topics[0].partitions =
            partitions.map(|partition| FetchPartition { partition, ..one.clone() }).collect();
        let response = self.ask(1, ApiKey::Fetch, 17, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&response, 17).unwrap();
        let count = response.responses.iter().map(|topic| topic.partitions.len()).sum();
        (ErrorCode::from_i16(response.error_code), response.session_id, count)
    }

    /// Commits about 1 MB for the group.
    pub(super) fn commit_much(&mut self, group: &str) -> ErrorCode {
        self.commit_with(group, 32_000)
    }

    pub(super) fn commit_with(&mut self, group: &str, metadata_bytes: usize) -> ErrorCode {
        let committed_metadata = Some("m".repeat(metadata_bytes).into());
        let offset = OffsetCommitRequestPartition { committed_metadata, ..Default::default() };
        let partitions =
            (0..30).map(|partition_index| OffsetCommitRequestPartition { partition_index, ..offset.clone() });
        let topic =
            OffsetCommitRequestTopic { name: "t".into(), partitions: partitions.collect(), ..Default::default() };
        let request = OffsetCommitRequest { group_id: group.into(), topics: vec![topic], ..Default::default() };
        let response = self.ask(1, ApiKey::OffsetCommit, 8, &request);
        let (_, response) = decode_response::<OffsetCommitRequest<'_>>(&response, 8).unwrap();
        ErrorCode::from_i16(response.topics[0].partitions[0].error_code)
    }
}

fn describing<'a>(names: &[&'a str]) -> DescribeConfigsRequest<'a> {
    let resource = |name: &&'a str| DescribeConfigsResource {
        resource_type: TOPIC,
        resource_name: (*name).into(),
        configuration_keys: None,
        ..Default::default()
    };
    DescribeConfigsRequest {
        resources: names.iter().map(resource).collect(),
        include_documentation: true,
        ..Default::default()
    }
}

pub(super) fn producing(topic_id: Uuid, batches: &[Vec<u8>]) -> ProduceRequest<'_> {
    let parts = (0..).zip(batches).map(|(index, batch)| PartitionProduceData {
        index,
        records: Some(Records::Inline(batch.into())),
        ..Default::default()
    });
    let topic = TopicProduceData { topic_id, partition_data: parts.collect(), ..Default::default() };
    ProduceRequest { acks: 1, timeout_ms: 5_000, topic_data: vec![topic], ..Default::default() }
}

pub(super) fn zeros(mib: usize) -> Vec<u8> {
    let mut builder = BatchBuilder::new(BatchSpec { compression: Compression::Zstd, ..Default::default() });
    builder.append(-1, None, Some(&vec![0; mib << 20]), &[]);
    builder.build()
}

/// A fetch that names one partition 20,000 times, and waits for it.
fn wide_fetch(topic: Uuid) -> FetchRequest<'static> {
    let mut request = FetchRequest { max_wait_ms: 600_000, ..fetch_request(topic, 0) };
    request.topics[0].partitions = vec![request.topics[0].partitions[0].clone(); 20_000];
    request
}

#[test]
fn a_request_with_too_many_elements_gets_an_error_that_names_the_limit() {
    let (mut cluster, topic) = small_node();
    let results = cluster.describe_topics(&vec!["t"; 500_000]);
    let why = "the request lists more than 200132 elements (zwirn.request.max.elements)";
    assert_eq!(results, [(ErrorCode::InvalidRequest, why.to_owned())]);
    assert_eq!(cluster.limited_clients(), [("127.0.0.1".to_owned(), why.to_owned())]);
    assert_eq!(cluster.produce(1, topic, "the connection still works"), (ErrorCode::None, 0));
}

#[test]
fn a_long_response_is_built_between_other_requests_up_to_its_limit() {
    let (mut cluster, topic) = small_node();
    let long = cluster.send(1, ApiKey::DescribeConfigs, 4, &describing(&["t"; 1_000]));
    let other = cluster.reconnect_from(2);
    cluster.send(1, ApiKey::Produce, 13, &producing(topic, &[zeros(0)]));
    cluster.settle();
    assert!(cluster.has_answer(other) && !cluster.has_answer(long));
    cluster.reconnect_from(3);
    let results = cluster.describe_topics(&[&["t"; 999][..], &["not a topic"]].concat());
    assert!(results[..999].iter().all(|(code, _)| *code == ErrorCode::None));
    assert_eq!((results.len(), results[999].0), (1_000, ErrorCode::InvalidTopicException));
    let results = cluster.describe_topics(&vec!["t"; 20_000]);
    assert!(results[0].0 == ErrorCode::InvalidRequest && results[0].1.contains("64 MiB"), "{:?}", results[0]);
}

#[test]
fn clients_take_turns_with_their_long_responses() {
    let (mut cluster, _) = small_node();
    let connections = [1, 1, 1, 1, 1, 1, 2].map(|host| {
        cluster.reconnect_from(host);
        cluster.send(1, ApiKey::DescribeConfigs, 4, &describing(&["t"; 300]))
    });
    while !connections.iter().any(|conn| cluster.has_answer(*conn)) {
        cluster.run(1);
    }
    assert!(cluster.has_answer(connections[6]) && !cluster.has_answer(connections[5]));
}

#[test]
fn a_list_that_is_never_decoded_as_a_whole_gets_each_result_in_order() {
    let (mut cluster, _) = small_node();
    let coordinator_keys = (0..50_000).map(|number| format!("group-{number}").into()).collect();
    let request = FindCoordinatorRequest { coordinator_keys, ..Default::default() };
    let response = cluster.ask(1, ApiKey::FindCoordinator, 4, &request);
    let (_, response) = decode_response::<FindCoordinatorRequest<'_>>(&response, 4).unwrap();
    let found = response.coordinators.iter().filter(|found| found.node_id == 1).map(|found| &found.key);
    assert!(found.eq(&request.coordinator_keys));
    let mut request = describing(&["t"]);
    request.resources[0].configuration_keys = Some(vec!["retention.ms".into(); 30_000]);
    let response = cluster.ask(1, ApiKey::DescribeConfigs, 4, &request);
    let (_, response) = decode_response::<DescribeConfigsRequest<'_>>(&response, 4).unwrap();
    assert_eq!(response.results[0].error_code, ErrorCode::InvalidRequest as i16, "one item cannot be sliced");
}

#[test]
fn searches_by_timestamp_are_answered_in_steps() {
    let (mut cluster, topic) = small_node();
    cluster.ask(1, ApiKey::Produce, 13, &producing(topic, &vec![zeros(0); 30]));
    let timestamp = protocol::enums::list_offsets_timestamp::MAX_TIMESTAMP;
    let partitions =
        (0..30).map(|partition_index| ListOffsetsPartition { partition_index, timestamp, ..Default::default() });
    let topic = ListOffsetsTopic { name: "t".into(), partitions: partitions.collect(), ..Default::default() };
    let request = ListOffsetsRequest { replica_id: -1, topics: vec![topic], ..Default::default() };
    let connections = [1, 1, 1, 2, 3].map(|host| {
        cluster.reconnect_from(host);
        cluster.send(1, ApiKey::ListOffsets, 8, &request)
    });
    cluster.run(1_000);
    for conn in connections {
        let response = cluster.answers.remove(&conn).unwrap().into_iter().next().unwrap();
        let (_, response) = decode_response::<ListOffsetsRequest<'_>>(&response, 8).unwrap();
        assert_eq!(response.topics[0].partitions.iter().filter(|part| part.error_code == 0).count(), 30);
    }
}

#[test]
fn a_client_whose_requests_hold_its_share_waits_while_others_are_served() {
    let (mut cluster, topic) = small_node();
    let mut connections = Vec::new();
    for _ in 0..24 {
        connections.push(cluster.reconnect_from(1));
        cluster.send(1, ApiKey::Fetch, 17, &wide_fetch(topic));
    }
    cluster.settle();
    assert!((115 << 20..121 << 20).contains(&cluster.memory_of("requests")), "the client gets 16/17 of the ledger");
    assert!(
        matches!(&cluster.limited_clients()[..], [(host, why), ..] if host == "10.0.0.1" && why.contains("waiting"))
    );
    cluster.reconnect_from(2);
    assert_eq!(cluster.describe_topics(&["t"; 2_000]).len(), 2_000);
    cluster.produce(1, topic, "ends the waits");
    cluster.run(100);
    assert!(connections.iter().all(|conn| cluster.has_answer(*conn)));
    assert_eq!(cluster.memory_of("requests"), 0);
}

#[test]
fn fetch_sessions_count_for_their_client_and_idle_ones_make_room() {
    let (mut cluster, topic) = small_node();
    // Each session takes 300 KB, and state is dropped from 168 MiB on.
    cluster.node(1).unwrap().memory().set(broker::Use::Other, 160 << 20);
    let fill = |cluster: &mut Cluster, host, count| {
        cluster.reconnect_from(host);
        (0..count).filter(|_| cluster.fetch_in_session((0, 0), topic, 0..1_000).1 != 0).count()
    };
    assert_eq!([fill(&mut cluster, 1, 35), fill(&mut cluster, 2, 10)], [29, 6]);
    cluster.run(121_000);
    assert_eq!(fill(&mut cluster, 3, 10), 10);
}

#[test]
fn a_fetch_session_keeps_few_partitions_that_do_not_exist() {
    let (mut cluster, topic) = small_node();
    for topic in [topic, Uuid([9; 16])] {
        assert_eq!(cluster.fetch_in_session((0, 0), topic, 30..1_031), (ErrorCode::None, 0, 1_001));
        let (_, id, _) = cluster.fetch_in_session((0, 0), topic, 30..1_029);
        assert_eq!(cluster.fetch_in_session((id, 1), topic, 1_029..1_030), (ErrorCode::None, id, 1_000));
        assert_eq!(cluster.fetch_in_session((id, 2), topic, 1_030..1_031).0, ErrorCode::FetchSessionIdNotFound);
    }
    assert!(cluster.limited_clients()[0].1.contains("partitions that do not exist"));
    for (name_bytes, has_session) in [(249, true), (250, false)] {
        let mut request = FetchRequest { session_epoch: 0, ..fetch_request(Uuid::ZERO, 0) };
        request.topics[0].topic = "n".repeat(name_bytes).into();
        let response = cluster.ask(1, ApiKey::Fetch, 12, &request);
        assert_eq!(decode_response::<FetchRequest<'_>>(&response, 12).unwrap().1.session_id != 0, has_session);
    }
}

#[test]
fn closed_connections_take_only_their_own_fetches_out_of_the_purgatory() {
    let (mut cluster, topic) = small_node();
    let request = FetchRequest { max_wait_ms: 600_000, ..fetch_request(topic, 0) };
    let mut open = Vec::new();
    for round in 1..=3 {
        for _ in 0..4 {
            cluster.reconnect_from(1);
            open.push(cluster.send(1, ApiKey::Fetch, 17, &request));
        }
        cluster.settle();
        [open.remove(round), open.remove(0)].into_iter().for_each(|conn| cluster.close(conn));
        assert_eq!(cluster.node(1).unwrap().status().broker.unwrap().waiting.fetches, open.len());
    }
    cluster.reconnect_from(2);
    cluster.produce(1, topic, "ends the waits");
    assert!(open.iter().all(|conn| cluster.has_answer(*conn)));
}

#[test]
fn clients_take_turns_when_an_append_or_a_deadline_wakes_many_wide_fetches() {
    for max_wait_ms in [600_000, 1_000] {
        let (mut cluster, topic) = small_node();
        let mut request = FetchRequest { max_wait_ms, ..fetch_request(topic, 0) };
        let first = request.topics[0].partitions[0].clone();
        request.topics[0].partitions =
            (0..30).map(|partition| fetch_request::FetchPartition { partition, ..first.clone() }).collect();
        let mut fetch_from = |host| {
            cluster.reconnect_from(host);
            cluster.send(1, ApiKey::Fetch, 17, &request)
        };
        let (crowd, other) = (Vec::from_iter((0..1_000).map(|_| fetch_from(1))), fetch_from(2));
        if max_wait_ms > 1_000 {
            cluster.reconnect_from(3);
            cluster.send(1, ApiKey::Produce, 13, &producing(topic, &[zeros(0)]));
        }
        assert!((0..2_000).any(|_| {
            cluster.run(1);
            cluster.has_answer(other)
        }));
        let answered = crowd.iter().filter(|conn| cluster.has_answer(**conn)).count();
        assert!((100..500).contains(&answered), "{answered}");
        cluster.close(crowd[900]);
        cluster.run(500);
        assert_eq!(crowd.iter().filter(|conn| cluster.has_answer(**conn)).count(), 999);
    }
}

#[test]
fn produce_requests_of_closed_connections_do_not_pile_up_in_the_purgatory() {
    let (mut cluster, topic) = small_node();
    cluster.hang_disk(1, "/data");
    let batch = [zeros(0)];
    let open = cluster.send(1, ApiKey::Produce, 13, &producing(topic, &batch));
    for _ in 0..600 {
        cluster.reconnect_from(1);
        let conn = cluster.send(1, ApiKey::Produce, 13, &producing(topic, &batch));
        cluster.settle();
        cluster.close(conn);
    }
    assert!(cluster.node(1).unwrap().status().broker.unwrap().waiting.produces < 100);
    cluster.release_disks();
    cluster.reconnect_from(2);
    assert_eq!(cluster.produce(1, topic, "last"), (ErrorCode::None, 601));
    assert!(cluster.has_answer(open));
}

#[test]
fn abandoned_fetches_of_old_records_leave_a_reader_to_others_and_are_canceled() {
    let (mut cluster, topic) = small_node();
    (0..2).for_each(|partition| _ = cluster.produce_to(1, PartitionKey::new(topic, partition), "old"));
    cluster.run(6_000);
    cluster.hang_disk(1, "/data/t-0");
    let send_from = |cluster: &mut Cluster, host, request: &FetchRequest<'_>| {
        cluster.reconnect_from(host);
        let conn = cluster.send(1, ApiKey::Fetch, 17, request);
        cluster.settle();
        conn
    };
    let abandoned: Vec<_> = (0..50).map(|_| send_from(&mut cluster, 1, &fetch_request(topic, 0))).collect();
    assert_eq!(cluster.hung_reads(), 2);
    let mut other = fetch_request(topic, 0);
    other.topics[0].partitions[0].partition = 1;
    let conn = send_from(&mut cluster, 2, &other);
    assert!(cluster.has_answer(conn));
    abandoned.into_iter().for_each(|conn| cluster.close(conn));
    cluster.release_disks();
    cluster.hang_disk(1, "/data/t-0");
    cluster.settle();
    assert_eq!(cluster.hung_reads(), 0, "the reads that had not begun are canceled");
}

#[test]
fn after_a_long_request_only_prompt_ones_are_taken_at_once() {
    let (mut cluster, topic) = small_node();
    let slow = cluster.reconnect_from(1);
    cluster.describe_topics(&["t"]);
    let now = cluster.now;
    cluster.node(1).unwrap().request_took(slow, 40_000_000, now);
    cluster.send(1, ApiKey::DescribeConfigs, 4, &describing(&["t"]));
    let admin = cluster.reconnect_from(2);
    cluster.send(1, ApiKey::DescribeConfigs, 4, &describing(&["t"]));
    let producer = cluster.reconnect_from(3);
    cluster.send(1, ApiKey::Produce, 13, &producing(topic, &[zeros(0)]));
    let answered = [0, 50, 50].map(|ms| {
        cluster.run(ms);
        [producer, admin, slow].map(|conn| cluster.has_answer(conn))
    });
    assert_eq!(answered, [[true, false, false], [true, true, false], [true, true, true]]);
}

#[test]
fn only_the_identity_check_of_a_link_skips_the_turn_of_a_busy_client_on_its_host() {
    for (is_link, names, skips) in [(true, &["t"][..], true), (true, &["t", "u"], false), (false, &["t"], false)] {
        let (mut cluster, _) = small_node();
        cluster.reconnect_from(1);
        cluster.send_slow(400_000);
        let conn = cluster.reconnect_from(1);
        if is_link {
            let hello = protocol::messages::ApiVersionsRequest {
                client_software_name: "zwirn".into(),
                client_software_version: "1".into(),
                ..Default::default()
            };
            let frame = encode_request(ApiKey::ApiVersions, 3, -1, Some("2"), &hello).unwrap();
            cluster.send_frame(1, conn, frame[4..].to_vec());
            cluster.settle();
            cluster.answers.remove(&conn);
        }
        let mut request = describing(names);
        request.resources[0].configuration_keys = Some(vec!["retention.ms".into()]);
        cluster.send(1, ApiKey::DescribeConfigs, 4, &request);
        cluster.run(10);
        assert_eq!(cluster.has_answer(conn), skips, "link: {is_link}, resources: {names:?}");
    }
}

#[test]
fn a_worker_matches_a_large_subscription_pattern() {
    let (mut cluster, topic) = small_node();
    let names: Vec<String> = (0..500).map(|number| format!("other-{number}")).collect();
    let mut request = ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "m".into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_regex: Some(format!("{}|t", names.join("|")).into()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    let assigned = [0, 1].map(|_| {
        let response = cluster.ask(1, ApiKey::ConsumerGroupHeartbeat, 1, &request);
        let (_, response) = decode_response::<ConsumerGroupHeartbeatRequest<'_>>(&response, 1).unwrap();
        let (group_id, member_id) = ("g".into(), "m".into());
        request = ConsumerGroupHeartbeatRequest {
            group_id,
            member_id,
            member_epoch: response.member_epoch,
            ..Default::default()
        };
        cluster.run(2_000);
        response.assignment.into_iter().flat_map(|a| a.topic_partitions).map(|t| t.topic_id).collect::<Vec<_>>()
    });
    assert_eq!(assigned, [vec![], vec![topic]]);
}

#[test]
fn only_a_node_skips_the_pause_with_its_markers_and_it_starts_none() {
    use write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic};
    let topic = WritableTxnMarkerTopic { name: "t".into(), partition_indexes: vec![0; 15_000], ..Default::default() };
    let markers = vec![WritableTxnMarker { topics: vec![topic], ..Default::default() }];
    let request = WriteTxnMarkersRequest { markers, ..Default::default() };
    for (super_user, is_node) in [("ANONYMOUS", true), ("other", false)] {
        let more = format!(
            "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:{super_user}\n"
        );
        let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, &more);
        cluster.run(3_000);
        cluster.send_slow(5_000);
        cluster.reconnect_from(1);
        let conn = cluster.send(1, ApiKey::WriteTxnMarkers, 1, &request);
        cluster.report_time(conn, 100_000);
        assert_eq!(cluster.has_answer(conn), is_node);
        let other = cluster.reconnect_from(2);
        cluster.send(1, ApiKey::Metadata, 12, &MetadataRequest::default());
        cluster.run(10);
        assert!(cluster.has_answer(other));
    }
}

#[test]
fn new_connections_give_a_client_no_further_turns() {
    for (micros, wait_ms) in [(40_000, 42), (2_500, 4)] {
        let (mut cluster, _) = small_node();
        let heavy = [(); 10].map(|()| {
            let conn = cluster.reconnect_from(1);
            cluster.send_slow(micros);
            conn
        });
        let other = cluster.reconnect_from(2);
        cluster.send_slow(micros);
        cluster.run(wait_ms);
        assert!(cluster.has_answer(other) && !cluster.has_answer(heavy[2]));
        cluster.run(100);
        assert!(heavy.iter().all(|conn| cluster.has_answer(*conn)));
    }
}

#[test]
fn delayed_requests_resume_with_the_least_busy_client_and_connection() {
    let (mut cluster, _) = small_node();
    let slow = cluster.reconnect_from(1);
    cluster.send_slow(40_000);
    cluster.send_slow(0);
    let [sibling, other] = [1, 2].map(|host| {
        let conn = cluster.reconnect_from(host);
        cluster.send_slow(0);
        conn
    });
    let later = protocol::time::Now { mono_ms: cluster.now.mono_ms + 100, ..cluster.now };
    let node = cluster.node(1).unwrap();
    [slow, sibling, other].into_iter().for_each(|conn| node.pause_reading(conn));
    node.turn(later);
    assert_eq!(node.take_resumed(), Some(vec![other, sibling, slow]));
}

fn creating(name: &str) -> CreateTopicsRequest<'_> {
    let topic = CreatableTopic { name: name.into(), num_partitions: 1, replication_factor: 1, ..Default::default() };
    CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() }
}

fn creation_result(response: &[u8]) -> ErrorCode {
    ErrorCode::from_i16(decode_response::<CreateTopicsRequest<'_>>(response, 7).unwrap().1.topics[0].error_code)
}

#[test]
fn a_request_whose_envelope_would_be_too_large_is_not_forwarded() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, "socket.request.max.bytes=100000\n");
    cluster.run_until_ready();
    let broker = cluster.active_controller() % 3 + 1;
    for (bytes, code) in [(100_000, ErrorCode::InvalidRequest), (99_800, ErrorCode::None)] {
        let mut frame = encode_request(ApiKey::CreateTopics, 7, 7, None, &creating("t")).unwrap().split_off(4);
        frame.resize(bytes, 0);
        let conn = cluster.connect(broker, 0);
        cluster.send_frame(broker, conn, frame);
        cluster.run(1_000);
        assert_eq!(creation_result(&cluster.answers[&conn][0]), code);
    }
}

#[test]
fn a_forwarded_request_whose_response_cannot_be_encoded_fails_alone() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let config = AlterableConfig { name: "k".repeat(32_767).into(), config_operation: 2, ..Default::default() };
    let configs = vec![AlterableConfig { value: Some("v".into()), ..config }];
    let resources =
        vec![AlterConfigsResource { resource_type: 2, resource_name: "t".into(), configs, ..Default::default() }];
    cluster.create_topic(1, "t", 1, 1);
    let request = IncrementalAlterConfigsRequest { resources, ..Default::default() };
    for broker in cluster.ids() {
        let conn = cluster.send(broker, ApiKey::IncrementalAlterConfigs, 1, &request);
        cluster.run(1_000);
        let response = cluster.answers.get_mut(&conn).and_then(VecDeque::pop_front).expect("an answer");
        let (_, response) = decode_response::<IncrementalAlterConfigsRequest<'_>>(&response, 1).unwrap();
        assert_eq!(ErrorCode::from_i16(response.responses[0].error_code), ErrorCode::UnknownServerError);
    }
}

#[test]
fn without_a_controller_a_client_has_a_share_of_the_forwarded_requests_until_it_leaves() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.clients.insert(1, ConnId(1_000_000));
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    cluster.run(5_000);
    let create = |cluster: &mut Cluster, host| {
        cluster.reconnect_from(host);
        cluster.send(1, ApiKey::CreateTopics, 7, &creating(&format!("{host:0>32000}")))
    };
    let heavy: Vec<ConnId> = (0..530).map(|_| create(&mut cluster, 1)).collect();
    let other = create(&mut cluster, 2);
    cluster.run(100);
    assert!(!cluster.has_answer(heavy[470]) && !cluster.has_answer(other));
    assert_eq!(creation_result(&cluster.answers[&heavy[529]][0]), ErrorCode::RequestTimedOut);
    let now = cluster.now;
    heavy.into_iter().for_each(|conn| cluster.node(1).unwrap().closed(conn, now));
    cluster.run(100);
    let again = create(&mut cluster, 1);
    cluster.run(100);
    assert!(!cluster.has_answer(again));
}

#[test]
fn a_forwarded_request_does_not_use_the_link_of_the_heartbeats() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let broker = cluster.active_controller() % 3 + 1;
    let (conn, now) = (cluster.connect(broker, 0), cluster.now);
    let frame = encode_request(ApiKey::CreateTopics, 7, 7, None, &creating("t")).unwrap().split_off(4);
    let node = cluster.node(broker).unwrap();
    assert!(node.frame(conn, frame.as_slice().into(), now));
    assert!(matches!(node.take_effects()[..], [broker::Effect::Connect { port: 9093, .. }]));
}

#[test]
fn a_client_that_fills_the_queue_of_a_starting_broker_disconnects_only_itself() {
    let mut cluster = Cluster::new(3);
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    cluster.close_reasons = Some(Vec::new());
    cluster.clients.insert(1, ConnId(1_000_000));
    let mut closed = |host, count| {
        for _ in 0..count {
            cluster.reconnect_from(host);
            cluster.send(1, ApiKey::CreateTopics, 7, &creating(&"x".repeat(30_000)));
        }
        cluster.run(10);
        cluster.close_reasons.replace(Vec::new()).unwrap().len()
    };
    assert_eq!([closed(1, 200), closed(2, 9)], [36, 0]);
}

#[test]
fn a_string_that_outgrows_its_record_stops_no_node() {
    let (mut cluster, _) = small_node();
    cluster.close_reasons = Some(Vec::new());
    let request = |name: String, value: String| {
        use incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
        let config = AlterableConfig {
            name: "metrics".into(),
            config_operation: 2,
            value: Some(value.into()),
            ..Default::default()
        };
        let resource = AlterConfigsResource {
            resource_type: 16,
            resource_name: name.into(),
            configs: vec![config],
            ..Default::default()
        };
        IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() }
    };
    let codes = ["€", "₿"].map(|sign| {
        let bytes = cluster.ask(1, ApiKey::IncrementalAlterConfigs, 1, &request("m".into(), sign.repeat(6_000)));
        decode_response::<IncrementalAlterConfigsRequest<'_>>(&bytes, 1).unwrap().1.responses[0].error_code
    });
    assert_eq!(codes, [0, ErrorCode::InvalidConfig as i16]);
    // Each byte that is not UTF-8 becomes three.
    let frame = encode_request(ApiKey::IncrementalAlterConfigs, 1, 7, None, &request("~".repeat(11_000), "a".into()));
    let conn = cluster.connect(1, 0);
    cluster.send_frame(
        1,
        conn,
        frame.unwrap()[4..].iter().map(|byte| if *byte == b'~' { 0xff } else { *byte }).collect(),
    );
    cluster.run(100);
    assert_eq!(cluster.close_reasons.as_ref().map(Vec::len), Some(1));
}

#[test]
fn the_lag_metrics_cover_a_limited_number_of_offsets_and_the_counts_cover_all() {
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, "zwirn.memory.max.bytes=4000000000");
    cluster.run_until_ready();
    cluster.create_topic(1, "__consumer_offsets", 1, 1);
    cluster.create_topic(1, "t", 1_000, 1);
    let partition = |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
    let partitions = (0..1_000).map(partition).collect();
    let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
    let mut request = OffsetCommitRequest { topics, ..Default::default() };
    for group in 0..205 {
        request.group_id = group.to_string().into();
        cluster.ask(1, ApiKey::OffsetCommit, 8, &request);
    }
    let node = cluster.node(1).unwrap();
    let counts = node.group_counts();
    assert_eq!((node.group_status().len(), counts.count(|_, _| true), counts.offsets), (200, 205, 205_000));
}

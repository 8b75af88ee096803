//! Requests that a client sends before it has the responses to earlier ones.

use protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::metadata_request::MetadataRequestTopic;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};

use super::*;

impl Cluster {
    /// Runs the cluster for `ms` and returns the connection's responses.
    fn answers_within(&mut self, ms: i64, conn: ConnId) -> Vec<Vec<u8>> {
        self.run(ms);
        self.answers.remove(&conn).unwrap_or_default().into()
    }

    /// Abandons the client's connection to a node. The next request opens a new one.
    fn change_connection(&mut self, id: i32) {
        self.clients.remove(&id);
    }
}

fn create(name: &'static str) -> CreateTopicsRequest<'static> {
    let topic = CreatableTopic { name: name.into(), num_partitions: 1, replication_factor: 3, ..Default::default() };
    CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() }
}

/// This holds on every broker, even though the first request is forwarded to the controller.
#[test]
fn a_client_finds_what_it_has_just_changed() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    for (id, name) in [(1, "a"), (2, "b"), (3, "c")] {
        let conn = cluster.send(id, ApiKey::CreateTopics, 7, &create(name));
        let asked = MetadataRequestTopic { name: Some(name.into()), ..Default::default() };
        let metadata = MetadataRequest { topics: Some(vec![asked]), ..Default::default() };
        cluster.send(id, ApiKey::Metadata, 12, &metadata);
        let entry = AlterableConfig { name: "retention.ms".into(), value: Some("1234".into()), ..Default::default() };
        let resource = AlterConfigsResource {
            resource_type: TOPIC,
            resource_name: name.into(),
            configs: vec![entry],
            ..Default::default()
        };
        let alter = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        cluster.send(id, ApiKey::IncrementalAlterConfigs, 1, &alter);
        let resource = DescribeConfigsResource {
            resource_type: TOPIC,
            resource_name: name.into(),
            configuration_keys: Some(vec!["retention.ms".into()]),
            ..Default::default()
        };
        let describe = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        cluster.send(id, ApiKey::DescribeConfigs, 4, &describe);
        let answers = cluster.answers_within(1_000, conn);
        assert_eq!(answers.len(), 4);
        let (_, metadata) = decode_response::<MetadataRequest<'_>>(&answers[1], 12).expect("decodes");
        assert_eq!((metadata.topics[0].error_code, metadata.topics[0].partitions.len()), (0, 1), "node {id}");
        let (_, configs) = decode_response::<DescribeConfigsRequest<'_>>(&answers[3], 4).expect("decodes");
        assert_eq!(configs.results[0].configs[0].value.as_deref(), Some("1234"), "node {id}");
    }
}

/// Builds a commit for the group `g` and the only partition of `t`.
fn commit(committed_offset: i64) -> OffsetCommitRequest<'static> {
    let partition = OffsetCommitRequestPartition { committed_offset, ..Default::default() };
    let topic = OffsetCommitRequestTopic { name: "t".into(), partitions: vec![partition], ..Default::default() };
    OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    }
}

impl Cluster {
    fn coordinator_of_g(&mut self) -> i32 {
        let find = FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() };
        self.ask(1, ApiKey::FindCoordinator, 6, &find);
        self.run(2_000);
        let bytes = self.ask(1, ApiKey::FindCoordinator, 6, &find);
        let (_, found) = decode_response::<FindCoordinatorRequest<'_>>(&bytes, 6).expect("decodes");
        found.coordinators[0].node_id
    }
}

/// A commit that is in flight when the coordinator moves gets the same response as a later one.
#[test]
fn no_commit_stays_without_an_answer_when_the_coordinator_moves() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.create_topic(1, "t", 1, 3);
    let id = cluster.coordinator_of_g();
    let replicas: Vec<i32> = (1..=3).filter(|other| *other != id).collect();
    let partition = |partition_index| ReassignablePartition {
        partition_index,
        replicas: Some(replicas.clone()),
        ..Default::default()
    };
    let topic = ReassignableTopic {
        name: "__consumer_offsets".into(),
        partitions: (0..3).map(partition).collect(),
        ..Default::default()
    };
    let move_away = AlterPartitionReassignmentsRequest { topics: vec![topic], ..Default::default() };
    let mut conn = cluster.send(id, ApiKey::OffsetCommit, 8, &commit(0));
    cluster.settle();
    cluster.send(replicas[0], ApiKey::AlterPartitionReassignments, 1, &move_away);
    for offset in 1..500 {
        conn = cluster.send(id, ApiKey::OffsetCommit, 8, &commit(offset));
    }
    let answers = cluster.answers_within(5_000, conn);
    let codes: Vec<ErrorCode> = answers
        .iter()
        .map(|bytes| {
            let (_, response) = decode_response::<OffsetCommitRequest<'_>>(bytes, 8).expect("decodes");
            assert_eq!(response.topics[0].name, "t");
            ErrorCode::from_i16(response.topics[0].partitions[0].error_code)
        })
        .collect();
    let done = codes.iter().take_while(|code| **code == ErrorCode::None).count();
    assert!(done > 0 && done < 500, "the coordinator moves while the group commits: {done}");
    assert_eq!(codes[done..], vec![ErrorCode::NotCoordinator; 500 - done]);
}

#[test]
fn an_offset_fetch_behind_a_commit_sees_the_new_offset() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.create_topic(1, "t", 1, 3);
    let topic = OffsetFetchRequestTopics { name: "t".into(), partition_indexes: vec![0], ..Default::default() };
    let group = OffsetFetchRequestGroup {
        group_id: "g".into(),
        member_epoch: -1,
        topics: Some(vec![topic]),
        ..Default::default()
    };
    let fetch = OffsetFetchRequest { groups: vec![group], ..Default::default() };
    let id = cluster.coordinator_of_g();
    for offset in 1..4 {
        let conn = cluster.send(id, ApiKey::OffsetCommit, 8, &commit(offset));
        cluster.send(id, ApiKey::OffsetFetch, 9, &fetch);
        let answers = cluster.answers_within(1_000, conn);
        let (_, fetched) = decode_response::<OffsetFetchRequest<'_>>(&answers[1], 9).expect("decodes");
        assert_eq!(fetched.groups[0].topics[0].partitions[0].committed_offset, offset);
    }
}

/// A session's next fetch, or the one that closes it, is handled after the delayed fetch completes.
#[test]
fn fetches_of_one_session_wait_for_each_other() {
    let mut cluster = Cluster::new(1);
    let topic = cluster.create_topic(1, "t", 1, 1);
    let in_session = |session_id, session_epoch| {
        let topics = if session_epoch == 0 { fetch_request(topic, 0).topics } else { Vec::new() };
        FetchRequest { session_id, session_epoch, max_wait_ms: 1_000, min_bytes: 1, topics, ..fetch_request(topic, 0) }
    };
    let opened = cluster.ask(1, ApiKey::Fetch, 17, &in_session(0, 0));
    let id = decode_response::<FetchRequest<'_>>(&opened, 17).expect("decodes").1.session_id;
    let conn = cluster.send(1, ApiKey::Fetch, 17, &in_session(id, 1));
    cluster.send(1, ApiKey::Fetch, 17, &in_session(id, 2));
    cluster.send(1, ApiKey::Fetch, 17, &in_session(id, -1));
    cluster.send(1, ApiKey::ApiVersions, 0, &ApiVersionsRequest::default());
    assert_eq!(cluster.answers_within(500, conn).len(), 0);
    assert_eq!(cluster.answers_within(1_000, conn).len(), 1);
    let answers = cluster.answers_within(2_000, conn);
    assert_eq!(answers.len(), 3);
    let code = |bytes| decode_response::<FetchRequest<'_>>(bytes, 17).expect("decodes").1.error_code;
    assert_eq!((code(&answers[0]), code(&answers[1])), (0, 0));

    // The session continues on another connection, and the delayed fetch gets a response.
    let opened = cluster.ask(1, ApiKey::Fetch, 17, &in_session(0, 0));
    let id = decode_response::<FetchRequest<'_>>(&opened, 17).expect("decodes").1.session_id;
    let first = cluster.send(1, ApiKey::Fetch, 17, &in_session(id, 1));
    cluster.run(100);
    cluster.change_connection(1);
    let second = cluster.send(1, ApiKey::Fetch, 17, &in_session(id, 2));
    let left = cluster.answers_within(100, first);
    assert_eq!(code(&left[0]), ErrorCode::InvalidFetchSessionEpoch as i16);
    assert_eq!(code(&cluster.answers_within(1_000, second)[0]), 0);
}

/// A consumer that has lost its coordinator asks a broker from which it also fetches.
#[test]
fn a_request_behind_a_fetch_does_not_wait_for_records() {
    let mut cluster = Cluster::new(1);
    let topic = cluster.create_topic(1, "t", 1, 1);
    let fetch = FetchRequest { max_wait_ms: 10_000, min_bytes: 1, ..fetch_request(topic, 0) };
    let conn = cluster.send(1, ApiKey::Fetch, 17, &fetch);
    assert_eq!(cluster.answers_within(500, conn).len(), 0);
    cluster.send(1, ApiKey::Metadata, 12, &MetadataRequest::default());
    assert_eq!(cluster.answers_within(50, conn).len(), 2);
}

/// An idle leader delays a follower's fetch for half a second. A new partition must not wait for that.
#[test]
fn a_new_partition_does_not_wait_for_the_quiet_ones() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    for name in ["a", "b", "c", "d"] {
        let topic = cluster.create_topic(1, name, 1, 3);
        let since = cluster.now.mono_ms;
        assert_eq!(cluster.produce(cluster.leader(topic), topic, "v").0, ErrorCode::None);
        assert!(cluster.now.mono_ms - since <= 50, "it took {} ms", cluster.now.mono_ms - since);
        cluster.run(730);
    }
}

/// The same response includes the errors that the broker found before forwarding.
#[test]
fn a_forwarded_request_fails_when_there_is_no_controller() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.kill(2);
    cluster.kill(3);
    let conn = cluster.send(1, ApiKey::CreateTopics, 7, &create("a"));
    let entry = |name: &'static str, value: &'static str| AlterableConfig {
        name: name.into(),
        value: Some(value.into()),
        ..Default::default()
    };
    let resource = |name: &'static str, config| AlterConfigsResource {
        resource_type: BROKER,
        resource_name: name.into(),
        configs: vec![config],
        ..Default::default()
    };
    let refused_here = resource("1", entry("log.cleaner.threads", "none"));
    let resources = vec![refused_here, resource("", entry("log.retention.ms", "1000"))];
    cluster.run(31_000);
    let request = IncrementalAlterConfigsRequest { resources, ..Default::default() };
    let created = cluster.answers_within(0, conn);
    cluster.send(1, ApiKey::IncrementalAlterConfigs, 1, &request);
    let altered = cluster.answers_within(31_000, conn);
    let (_, created) = decode_response::<CreateTopicsRequest<'_>>(&created[0], 7).expect("decodes");
    assert_eq!(created.topics[0].error_code, ErrorCode::RequestTimedOut as i16);
    let (_, altered) = decode_response::<IncrementalAlterConfigsRequest<'_>>(&altered[0], 1).expect("decodes");
    let codes: Vec<i16> = altered.responses.iter().map(|response| response.error_code).collect();
    assert_eq!(codes, [ErrorCode::InvalidRequest as i16, ErrorCode::RequestTimedOut as i16]);
}

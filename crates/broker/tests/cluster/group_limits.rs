//! One client reaches a limit of the group coordinator, and the others go on.

use protocol::codec::Message;
use protocol::messages::join_group_request::JoinGroupRequestProtocol;

use super::limits::small_node;
use super::*;

pub(super) fn joining(group: &str) -> ConsumerGroupHeartbeatRequest<'static> {
    ConsumerGroupHeartbeatRequest {
        group_id: group.to_owned().into(),
        member_id: "m".into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["t".into()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

impl Cluster {
    /// Sends the request on a new connection from `host`, and closes that.
    fn is_answered_at_once(&mut self, host: u8, key: ApiKey, version: i16, request: &impl Message) -> bool {
        self.reconnect_from(host);
        let conn = self.send(1, key, version, request);
        self.settle();
        self.close(conn);
        self.has_answer(conn)
    }

    /// Returns the error, the member's epoch and the number of its partitions.
    pub(super) fn consumer_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest<'_>,
    ) -> (ErrorCode, i32, usize) {
        let response = self.ask(1, ApiKey::ConsumerGroupHeartbeat, 1, request);
        let (_, response) = decode_response::<ConsumerGroupHeartbeatRequest<'_>>(&response, 1).unwrap();
        let topics = response.assignment.iter().flat_map(|assignment| &assignment.topic_partitions);
        (ErrorCode::from_i16(response.error_code), response.member_epoch, topics.map(|t| t.partitions.len()).sum())
    }
}

#[test]
fn ids_that_records_would_repeat_are_limited() {
    let (mut cluster, _) = small_node();
    let long = "x".repeat(1_025);
    assert_eq!(cluster.commit_with(&long[1..], 0), ErrorCode::None);
    assert_eq!(cluster.commit_with(&long, 0), ErrorCode::InvalidGroupId);
    let request = ConsumerGroupHeartbeatRequest { member_id: long.into(), ..joining("g") };
    assert_eq!(cluster.consumer_heartbeat(&request).0, ErrorCode::InvalidRequest);

    // The member id would not fit the group's record.
    let request = JoinGroupRequest {
        group_id: "g".into(),
        session_timeout_ms: 10_000,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
        ..Default::default()
    };
    let frame = encode_request(ApiKey::JoinGroup, 6, 0, Some(&"c".repeat(32_767)), &request).unwrap();
    let (conn, now) = (cluster.reconnect_from(1), cluster.now);
    assert!(cluster.node(1).unwrap().frame(conn, frame[4..].into(), now));
    cluster.run(10);
    let response = cluster.answers.get_mut(&conn).unwrap().pop_front().unwrap();
    assert_eq!(decode_response::<JoinGroupRequest<'_>>(&response, 6).unwrap().1.member_id.len(), 1_024 + 37);
}

#[test]
fn a_client_beyond_its_share_gets_no_new_assignment_and_keeps_its_members() {
    let (mut cluster, _) = small_node();
    cluster.occupy(1, 128 << 20);
    cluster.reconnect_from(1);
    let waiting = ConsumerGroupHeartbeatRequest { subscribed_topic_names: Some(vec!["later".into()]), ..joining("g") };
    let (_, member_epoch, _) = cluster.consumer_heartbeat(&waiting);
    let groups = || (0..100).map(|number| format!("g{number}"));
    assert!(groups().all(|group| cluster.commit_with(&group, 0) == ErrorCode::None));
    assert!(groups().any(|group| cluster.commit_much(&group) != ErrorCode::None));
    cluster.create_topic(1, "later", 3, 1);
    cluster.run(2_000);
    let (group_id, member_id) = ("g".into(), "m".into());
    let plain = ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, ..Default::default() };
    assert_eq!(cluster.consumer_heartbeat(&plain), (ErrorCode::None, member_epoch, 0));
    let groups_names = groups().map(Into::into).collect();
    cluster.ask(1, ApiKey::DeleteGroups, 2, &DeleteGroupsRequest { groups_names, ..Default::default() });
    assert_eq!(cluster.consumer_heartbeat(&plain), (ErrorCode::None, member_epoch + 1, 3));
}

#[test]
fn a_write_that_exceeds_a_segment_does_not_fail_the_shard() {
    let more = "offsets.topic.replication.factor=1\noffsets.topic.num.partitions=1\n\
                offsets.topic.segment.bytes=10000000\noffset.metadata.max.bytes=32000\n";
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, more);
    cluster.run(3_000);
    cluster.create_topic(1, "t", 1, 1);
    let find = FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() };
    cluster.ask(1, ApiKey::FindCoordinator, 4, &find);
    cluster.run(1_000);
    use offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
    let offset =
        OffsetCommitRequestPartition { committed_metadata: Some("m".repeat(32_000).into()), ..Default::default() };
    let topic = OffsetCommitRequestTopic { name: "t".into(), partitions: vec![offset; 400], ..Default::default() };
    let request = OffsetCommitRequest { group_id: "g".into(), topics: vec![topic], ..Default::default() };
    let response = cluster.ask(1, ApiKey::OffsetCommit, 8, &request);
    assert_eq!(
        decode_response::<OffsetCommitRequest<'_>>(&response, 8).unwrap().1.topics[0].partitions[0].error_code,
        0
    );
}

#[test]
fn a_client_retries_while_its_large_writes_are_not_committed() {
    let (mut cluster, _) = small_node();
    let subscribed_topic_names = Some((0..300).map(|number| format!("{number:<30000}").into()).collect());
    let large = ConsumerGroupHeartbeatRequest { subscribed_topic_names, ..joining("large") };
    let conns = [(1, large), (1, joining("small")), (2, joining("other"))].map(|(host, request)| {
        let frame = encode_request(ApiKey::ConsumerGroupHeartbeat, 1, 0, None, &request).unwrap();
        let (conn, now) = (cluster.reconnect_from(host), cluster.now);
        assert!(cluster.node(1).unwrap().frame(conn, frame[4..].into(), now));
        conn
    });
    cluster.run(100);
    let codes = conns.map(|conn| {
        let response = cluster.answers.get_mut(&conn).unwrap().pop_front().unwrap();
        ErrorCode::from_i16(decode_response::<ConsumerGroupHeartbeatRequest<'_>>(&response, 1).unwrap().1.error_code)
    });
    assert_eq!(codes, [ErrorCode::None, ErrorCode::CoordinatorLoadInProgress, ErrorCode::None]);
    cluster.reconnect_from(1);
    assert_eq!(cluster.consumer_heartbeat(&joining("small")).0, ErrorCode::None);
}

#[test]
fn responses_to_leaves_count_while_they_wait_for_a_write() {
    let (mut cluster, _) = small_node();
    cluster.consumer_heartbeat(&joining("g"));
    cluster.hang_disk(1, "/data");
    let second = ConsumerGroupHeartbeatRequest { member_id: "second".into(), ..joining("g") };
    cluster.send(1, ApiKey::ConsumerGroupHeartbeat, 1, &second);
    let members = vec![Default::default(); 700];
    let request = LeaveGroupRequest { group_id: "g".into(), members, ..Default::default() };
    let mut is_refused = |host| cluster.is_answered_at_once(host, ApiKey::LeaveGroup, 4, &request);
    let accepted = (0..700).take_while(|_| !is_refused(1)).count();
    assert!((500..600).contains(&accepted), "{accepted} responses of about 60 KB have filled 32 MiB");
    assert!(!is_refused(2));
}

#[test]
fn small_commits_of_closed_connections_count_while_they_are_not_committed() {
    use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};

    let (mut cluster, _) = small_node();
    cluster.hang_disk(1, "/data");
    let offset =
        OffsetCommitRequestPartition { committed_metadata: Some("m".repeat(3_000).into()), ..Default::default() };
    let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions: vec![offset], ..Default::default() }];
    let request = OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() };
    let mut is_refused = |host| cluster.is_answered_at_once(host, ApiKey::OffsetCommit, 8, &request);
    let accepted = (0..2_000).take_while(|_| !is_refused(1)).count();
    assert!((1_000..2_000).contains(&accepted), "{accepted}");
    assert!(!is_refused(2));
}

#[test]
fn a_client_pauses_after_describing_a_large_group_and_a_huge_one_is_refused() {
    let (mut cluster, _) = small_node();
    let join = |cluster: &mut Cluster, member: usize| {
        let subscribed_topic_names = Some((0..100).map(|number| format!("{member}-{number:<30000}").into()).collect());
        let member_id = member.to_string().into();
        let request = ConsumerGroupHeartbeatRequest { subscribed_topic_names, member_id, ..joining("g") };
        assert_eq!(cluster.consumer_heartbeat(&request).0, ErrorCode::None);
        cluster.run(100);
    };
    let describing = |times| ConsumerGroupDescribeRequest { group_ids: vec!["g".into(); times], ..Default::default() };
    join(&mut cluster, 0);
    let conn = cluster.send(1, ApiKey::ConsumerGroupDescribe, 1, &describing(2));
    cluster.run(50);
    assert!(!cluster.has_answer(conn));
    cluster.run(1_000);
    assert!(cluster.has_answer(conn));

    // A client that abandons such requests leaves nothing that its next one would wait for.
    for _ in 0..100 {
        cluster.reconnect_from(1);
        let (conn, now) = (cluster.send(1, ApiKey::ConsumerGroupDescribe, 1, &describing(2)), cluster.now);
        cluster.run(1);
        cluster.node(1).unwrap().closed(conn, now);
    }
    cluster.reconnect_from(1);
    let conn = cluster.send(1, ApiKey::ConsumerGroupDescribe, 1, &describing(2));
    cluster.run(1_000);
    assert!(cluster.has_answer(conn));

    cluster.reconnect_from(1);
    (1..6).for_each(|member| join(&mut cluster, member));
    let response = cluster.ask(1, ApiKey::ConsumerGroupDescribe, 1, &describing(1));
    let (_, response) = decode_response::<ConsumerGroupDescribeRequest<'_>>(&response, 1).unwrap();
    assert!(response.groups[0].error_message.as_ref().is_some_and(|why| why.contains("over 16 MiB")));
}

#[test]
fn deletions_of_groups_count_as_uncommitted_writes() {
    let (mut cluster, _) = small_node();
    let mut names: Vec<String> = (0..300).map(|number| format!("{number:<1000}")).collect();
    assert!(names.iter().all(|name| cluster.commit_with(name, 0) == ErrorCode::None));
    for is_first in [true, false] {
        let groups_names = names.drain(..).map(Into::into).collect();
        let request = DeleteGroupsRequest { groups_names, ..Default::default() };
        let response = cluster.ask(1, ApiKey::DeleteGroups, 2, &request);
        for result in decode_response::<DeleteGroupsRequest<'_>>(&response, 2).unwrap().1.results {
            match ErrorCode::from_i16(result.error_code) {
                ErrorCode::CoordinatorLoadInProgress => names.push(result.group_id.into()),
                code => assert_eq!(code, ErrorCode::None),
            }
        }
        assert_eq!(names.is_empty(), !is_first);
    }
}

#[test]
fn a_client_works_on_a_limited_number_of_share_partitions_at_a_time() {
    use protocol::messages::alter_share_group_offsets_request::AlterShareGroupOffsetsRequestTopic as Altered;
    use protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup as Described;

    let (mut cluster, _) = share_fetch::queue(1, 0, &[]);
    let mut names: Vec<String> = (0..1_300).map(|number| format!("g{number}")).collect();
    for name in &names {
        let topics =
            vec![Altered { topic_name: "t".into(), partitions: vec![Default::default()], ..Default::default() }];
        let request = AlterShareGroupOffsetsRequest { group_id: name.into(), topics, ..Default::default() };
        assert!((0..100).any(|_| {
            let response = cluster.ask(1, ApiKey::AlterShareGroupOffsets, 0, &request);
            let is_done = decode_response::<AlterShareGroupOffsetsRequest<'_>>(&response, 0).unwrap().1.error_code == 0;
            cluster.run(if is_done { 0 } else { 100 });
            is_done
        }));
    }
    let is_refused = |code: i16| code == ErrorCode::CoordinatorLoadInProgress as i16;
    let groups = names.iter().map(|name| Described { group_id: name.into(), topics: None, ..Default::default() });
    let request = DescribeShareGroupOffsetsRequest { groups: groups.collect(), ..Default::default() };
    let response = cluster.ask(1, ApiKey::DescribeShareGroupOffsets, 0, &request);
    let groups = decode_response::<DescribeShareGroupOffsetsRequest<'_>>(&response, 0).unwrap().1.groups;
    assert_eq!(groups.iter().filter(|group| is_refused(group.error_code)).count(), 50);
    for left in [50, 0] {
        let request =
            DeleteGroupsRequest { groups_names: names.drain(..).map(Into::into).collect(), ..Default::default() };
        let response = cluster.ask(1, ApiKey::DeleteGroups, 2, &request);
        let results = decode_response::<DeleteGroupsRequest<'_>>(&response, 2).unwrap().1.results;
        assert!(results.iter().all(|result| result.error_code == 0 || is_refused(result.error_code)));
        names.extend(results.into_iter().filter(|result| result.error_code != 0).map(|result| result.group_id.into()));
        assert_eq!(names.len(), left);
    }
}

//! A request that is repeated or handled late does not undo what has happened since.

use testing::Route;

use super::transactions::SINGLE;
use super::*;

fn deletion(version: i16, names: &[&'static str]) -> DeleteTopicsRequest<'static> {
    let by_name = |name: &&'static str| DeleteTopicState { name: Some((*name).into()), ..Default::default() };
    match version {
        6 => DeleteTopicsRequest { topics: names.iter().map(by_name).collect(), ..Default::default() },
        _ => {
            DeleteTopicsRequest { topic_names: names.iter().map(|name| (*name).into()).collect(), ..Default::default() }
        }
    }
}

impl Cluster {
    fn deletion_results(&mut self, conn: ConnId, version: i16) -> Vec<(String, ErrorCode)> {
        self.run_until("the deletion ends", |cluster| cluster.answers.get(&conn).is_some_and(|all| !all.is_empty()));
        let bytes = self.answers.remove(&conn).expect("it has come").remove(0).expect("it has come");
        let (_, response) = decode_response::<DeleteTopicsRequest<'_>>(&bytes, version).expect("decodes");
        let results = response.responses.into_iter();
        results.map(|it| (it.name.expect("it has a name").to_string(), ErrorCode::from_i16(it.error_code))).collect()
    }

    /// Returns the current connection to node 1 after its client has closed it. The next request opens another.
    fn abandon_connection(&mut self) -> ConnId {
        let conn = self.clients.remove(&1).expect("there is a connection");
        self.node(1).expect("it runs").hung_up(conn);
        conn
    }

    fn send_late<M: Request>(&mut self, conn: ConnId, version: i16, request: &M) {
        let frame = encode_request(M::KEY, version, 7, Some("test"), request).expect("encodes");
        self.send_frame(1, conn, frame[4..].to_vec());
        self.run(100);
    }

    fn beat(&mut self, request: &ConsumerGroupHeartbeatRequest<'_>) -> (ErrorCode, i32) {
        let bytes = self.ask(1, ApiKey::ConsumerGroupHeartbeat, 1, request);
        let (_, response) = decode_response::<ConsumerGroupHeartbeatRequest<'_>>(&bytes, 1).expect("decodes");
        (ErrorCode::from_i16(response.error_code), response.member_epoch)
    }
}

#[test]
fn a_repeated_deletion_spares_topics_that_were_created_since() {
    for version in [1, 4, 6] {
        let mut cluster = Cluster::new(3);
        cluster.run_until_ready();
        let controller = cluster.active_controller();
        let broker = controller % 3 + 1;
        cluster.create_topic(broker, "old", 1, 3);
        cluster.set_route(broker, controller, Route::SlowController(60_000));
        let conn = cluster.send(broker, ApiKey::DeleteTopics, version, &deletion(version, &["old", "new"]));
        cluster.run(50);
        let created = ["old", "new"].map(|name| cluster.create_topic(controller, name, 1, 3));
        cluster.kill(controller);
        let expected = [("old", ErrorCode::UnknownTopicOrPartition), ("new", ErrorCode::RequestTimedOut)];
        assert_eq!(cluster.deletion_results(conn, version), expected.map(|(name, code)| (name.to_owned(), code)));
        cluster.run(1_000);
        let image = cluster.node(broker).expect("it runs").image();
        assert!(created.iter().all(|id| image.topics.contains_key(id)));
    }
}

#[test]
fn a_deletion_that_a_frozen_controller_has_swallowed_is_carried_out_by_the_next() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let controller = cluster.active_controller();
    let broker = controller % 3 + 1;
    let topic = cluster.create_topic(broker, "t", 1, 3);
    cluster.paused.insert(controller);
    let conn = cluster.send(broker, ApiKey::DeleteTopics, 1, &deletion(1, &["t"]));
    assert_eq!(cluster.deletion_results(conn, 1), [("t".to_owned(), ErrorCode::None)]);
    assert!(!cluster.node(broker).expect("it runs").image().topics.contains_key(&topic));
}

fn single_node() -> Cluster {
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, SINGLE);
    cluster.run_until_ready();
    cluster.create_topic(1, "__consumer_offsets", 1, 1);
    cluster.create_topic(1, "t", 2, 1);
    cluster.run(500);
    cluster
}

#[test]
fn a_closed_connection_commits_only_what_no_later_one_has_committed() {
    use offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};

    let mut cluster = single_node();
    let closed = cluster.abandon_connection();
    assert_eq!(cluster.commit_plainly(1, 0, 200), ErrorCode::None);
    for (partition_index, committed_offset) in [(0, 100), (1, 100), (1, 101)] {
        let partitions = vec![OffsetCommitRequestPartition { partition_index, committed_offset, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
        cluster.send_late(closed, 9, &OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() });
    }
    assert_eq!([0, 1].map(|partition| cluster.stable_offset_of(partition)), [Ok(200), Ok(101)]);
}

#[test]
fn a_late_leave_removes_only_a_member_that_has_not_joined_again() {
    let beat = |member_epoch| ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "m".into(),
        member_epoch,
        ..Default::default()
    };
    let join = ConsumerGroupHeartbeatRequest {
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["t".into()]),
        topic_partitions: Some(Vec::new()),
        ..beat(0)
    };
    for (joins_again, expected) in [(true, ErrorCode::None), (false, ErrorCode::UnknownMemberId)] {
        let mut cluster = single_node();
        let (_, mut epoch) = cluster.beat(&join);
        let closed = cluster.abandon_connection();
        if joins_again {
            (_, epoch) = cluster.beat(&join);
        }
        cluster.send_late(closed, 1, &beat(-1));
        assert_eq!(cluster.beat(&beat(epoch)).0, expected);
    }
}

#[test]
fn a_late_acknowledgement_does_not_close_the_members_next_session() {
    let (mut cluster, topic) = share_fetch::queue(1, 2, &[]);
    let closed = cluster.abandon_connection();
    let mut consumer = cluster.share_consumer("m", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 2, &[]).acquired, [(0, 1, 1)]);
    let (group_id, member_id) = (Some("g".into()), Some("m".into()));
    let last = ShareAcknowledgeRequest { group_id, member_id, share_session_epoch: -1, ..Default::default() };
    cluster.send_late(closed, 1, &last);
    let fetched = cluster.share_fetch(&mut consumer, 1, &[(0, 1, share_fetch::ACCEPT)]);
    assert_eq!((fetched.error, fetched.acknowledge_error), (0, 0));
}

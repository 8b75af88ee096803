//! The ledger for state is full. New groups and ids wait, and the work that the node has admitted goes on.

use broker::Use;
use protocol::messages::join_group_request::JoinGroupRequestProtocol;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::sync_group_request::SyncGroupRequestAssignment;

use super::group_limits::joining;
use super::limits::small_node;
use super::share_fetch::{ACCEPT, RELEASE, queue_with};
use super::*;

const MIB: usize = 1 << 20;
/// With this much of another kind, not even a small holder of the smallest node has room.
const EVERYTHING: usize = 256 * MIB;
const RETRY: ErrorCode = ErrorCode::CoordinatorLoadInProgress;

impl Cluster {
    /// Lets another kind of state take this much of a node's ledger.
    pub(super) fn occupy(&mut self, id: i32, bytes: usize) {
        self.node(id).unwrap().memory().set(Use::Other, bytes);
    }

    /// Commits the partitions of `t` below `count` as a member.
    fn commit_as(&mut self, (group, member, epoch): (&str, &str, i32), count: i32) -> ErrorCode {
        let partitions =
            (0..count).map(|partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() });
        let topic =
            OffsetCommitRequestTopic { name: "t".into(), partitions: partitions.collect(), ..Default::default() };
        let request = OffsetCommitRequest {
            group_id: group.into(),
            member_id: member.into(),
            generation_id_or_member_epoch: epoch,
            topics: vec![topic],
            ..Default::default()
        };
        let response = self.ask(1, ApiKey::OffsetCommit, 9, &request);
        let (_, response) = decode_response::<OffsetCommitRequest<'_>>(&response, 9).unwrap();
        ErrorCode::from_i16(response.topics[0].partitions[0].error_code)
    }

    /// Joins the classic group `c`, and assigns itself the partitions of `t` below `count`. Returns its id and generation.
    fn rebalance(&mut self, member: &str, count: i32) -> Result<(String, i32), ErrorCode> {
        let check = |code: i16| if code == 0 { Ok(()) } else { Err(ErrorCode::from_i16(code)) };
        // Both messages have version 0, one topic and no user data.
        let (topic, user_data) = (&b"\0\0\0\0\0\x01\0\x01t"[..], &[0xff; 4][..]);
        let metadata = [topic, user_data].concat().into();
        let request = JoinGroupRequest {
            group_id: "c".into(),
            member_id: member.into(),
            session_timeout_ms: 60_000,
            rebalance_timeout_ms: 60_000,
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata, ..Default::default() }],
            ..Default::default()
        };
        let response = self.ask(1, ApiKey::JoinGroup, 3, &request);
        let (_, joined) = decode_response::<JoinGroupRequest<'_>>(&response, 3).unwrap();
        check(joined.error_code)?;
        let partitions = Vec::from_iter([count].into_iter().chain(0..count).flat_map(i32::to_be_bytes));
        let (member_id, assignment) = (joined.member_id, [topic, &partitions, user_data].concat().into());
        let request = SyncGroupRequest {
            group_id: "c".into(),
            generation_id: joined.generation_id,
            member_id: member_id.clone(),
            assignments: vec![SyncGroupRequestAssignment { member_id, assignment, ..Default::default() }],
            ..Default::default()
        };
        let response = self.ask(1, ApiKey::SyncGroup, 3, &request);
        check(decode_response::<SyncGroupRequest<'_>>(&response, 3).unwrap().1.error_code)?;
        Ok((request.member_id.to_string(), request.generation_id))
    }
}

#[test]
fn a_client_whose_offsets_grow_locks_out_nobody() {
    let (mut cluster, _) = small_node();
    cluster.occupy(1, 128 * MIB);
    cluster.reconnect_from(1);
    let groups = || (0..100).map(|number| format!("g{number}"));
    assert!(groups().all(|group| cluster.commit_with(&group, 0) == ErrorCode::None));
    assert!(groups().any(|group| cluster.commit_much(&group) == RETRY));
    assert!(cluster.memory_of("coordinators") < 65 * MIB);
    assert_eq!(cluster.commit_much("g0"), ErrorCode::None, "this needs no further memory");
    cluster.reconnect_from(2);
    assert_eq!(cluster.commit_much("of-a-neighbour"), ErrorCode::None);
}

#[test]
fn a_client_that_fills_the_coordinators_can_add_nothing_but_others_can() {
    let (mut cluster, _) = small_node();
    cluster.occupy(1, 128 * MIB);
    cluster.reconnect_from(1);
    let accepted = (0..100).take_while(|number| cluster.commit_much(&format!("g{number}")) == ErrorCode::None).count();
    assert!((60..68).contains(&accepted), "{accepted} MB of 67 were accepted");
    assert_eq!(cluster.commit_much("another"), RETRY);
    assert_eq!(cluster.commit_much("g0"), ErrorCode::None, "its groups keep working");
    assert_eq!(["g0", "another"].map(|group| cluster.consumer_heartbeat(&joining(group)).0), [ErrorCode::None, RETRY]);
    cluster.consumer_heartbeat(&ConsumerGroupHeartbeatRequest { member_epoch: -1, ..joining("g0") });
    assert!(
        matches!(&cluster.limited_clients()[..], [(host, why), ..] if host == "10.0.0.1" && why.contains("groups"))
    );
    cluster.reconnect_from(2);
    assert_eq!(cluster.commit_much("of-a-neighbour"), ErrorCode::None);
    let before = cluster.memory_of("coordinators");
    cluster.kill(1);
    cluster.start(1);
    cluster.run(20_000);
    assert_eq!(cluster.memory_of("coordinators"), before, "a load counts the same");
    let groups_names =
        (0..accepted).map(|number| format!("g{number}").into()).chain(["of-a-neighbour".into()]).collect();
    cluster.ask(1, ApiKey::DeleteGroups, 2, &DeleteGroupsRequest { groups_names, ..Default::default() });
    assert_eq!(cluster.memory_of("coordinators"), 0);
}

#[test]
fn a_consumer_rejoins_takes_over_partitions_and_commits_them_without_any_room() {
    let (mut cluster, _) = small_node();
    let of = |member: &'static str, member_epoch| ConsumerGroupHeartbeatRequest {
        member_id: member.into(),
        member_epoch,
        ..joining("g")
    };
    assert_eq!(["first", "m"].map(|member| cluster.consumer_heartbeat(&of(member, 0)).2), [30, 0]);
    cluster.occupy(1, EVERYTHING);
    assert_eq!([of("new", 0), joining("new")].map(|request| cluster.consumer_heartbeat(&request).0), [RETRY; 2]);
    assert_eq!(cluster.consumer_heartbeat(&of("first", -1)).0, ErrorCode::None);
    cluster.run(2_000);
    let (code, epoch, partitions) = cluster.consumer_heartbeat(&of("m", 0));
    assert_eq!((code, partitions), (ErrorCode::None, 30));
    let before = cluster.memory_of("coordinators");
    assert_eq!([30, 30].map(|count| cluster.commit_as(("g", "m", epoch), count)), [ErrorCode::None; 2]);
    assert!(cluster.memory_of("coordinators") <= before, "the offsets were counted with the assignment");
    let with_rack = ConsumerGroupHeartbeatRequest { rack_id: Some("r".repeat(32_000).into()), ..of("m", epoch) };
    let with_topic = ConsumerGroupHeartbeatRequest { subscribed_topic_names: Some(vec!["u".into()]), ..of("m", epoch) };
    assert_eq!([with_rack, with_topic].map(|request| cluster.consumer_heartbeat(&request).0), [RETRY; 2]);
}

#[test]
fn a_classic_member_rebalances_and_commits_its_partitions_without_any_room() {
    let (mut cluster, _) = small_node();
    let (member, _) = cluster.rebalance("", 20).unwrap();
    cluster.occupy(1, EVERYTHING);
    assert_eq!(cluster.rebalance("", 20), Err(RETRY));
    let (_, generation) = cluster.rebalance(&member, 20).unwrap();
    assert_eq!([20, 21].map(|count| cluster.commit_as(("c", &member, generation), count)), [ErrorCode::None, RETRY]);
    assert_eq!(cluster.rebalance(&member, 21), Err(RETRY));
}

#[test]
fn a_transaction_goes_on_while_its_client_can_add_no_id_and_ends_without_any_room() {
    let more = "zwirn.memory.max.bytes=0\noffsets.topic.replication.factor=1\noffset.metadata.max.bytes=32000\n\
                transaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n";
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, more);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 30, 1);
    let mut producer = cluster.init("p", 60_000);
    cluster.commit_offset("p", &producer, 1);
    assert_eq!(cluster.end("p", &mut producer, true), ErrorCode::None);
    cluster.occupy(1, 200 * MIB);
    assert!((0..5).any(|number| cluster.commit_much(&format!("g{number}")) == RETRY));
    let request = InitProducerIdRequest {
        transactional_id: Some("new".into()),
        transaction_timeout_ms: 60_000,
        ..Default::default()
    };
    let response = cluster.ask(1, ApiKey::InitProducerId, 5, &request);
    assert_eq!(decode_response::<InitProducerIdRequest<'_>>(&response, 5).unwrap().1.error_code, RETRY as i16);
    assert_eq!(cluster.write("p", &mut producer, topic, "value"), ErrorCode::None);
    cluster.commit_offset("p", &producer, 2);
    cluster.occupy(1, EVERYTHING);
    assert_eq!(cluster.end("p", &mut producer, true), ErrorCode::None);
    cluster.run(1_000);
    assert_eq!(cluster.stable_offset(), Ok(2));
}

#[test]
fn a_node_without_room_takes_every_acknowledgement_and_hands_out_fewer_records() {
    // The leader is short of memory, or only the share coordinator.
    for is_leader_short in [true, false] {
        let (mut cluster, _) = queue_with(2, "zwirn.memory.max.bytes=0\n", 1, &[]);
        let state = cluster.node(1).unwrap().image().topic_ids["__share_group_state"];
        let coordinator = cluster.leader(state);
        cluster.delete_topic(1, "t");
        cluster.run(500);
        let topic = cluster.create_topic_on(&[3 - coordinator], "t");
        cluster.run(500);
        cluster.set_share_offset(0);
        (0..200).for_each(|offset| cluster.append(topic, offset));
        let mut consumer = cluster.share_consumer("m", topic);
        let mut acquired = cluster.share_fetch(&mut consumer, 100, &[]).acquired;
        assert_eq!(acquired, [(0, 99, 1)]);
        cluster.occupy(if is_leader_short { consumer.broker } else { coordinator }, EVERYTHING);
        let mut accepted = Vec::new();
        while !acquired.is_empty() {
            let records = acquired.iter().flat_map(|&(first, last, count)| (first..=last).map(move |at| (at, count)));
            let answer = |(at, count)| (at, at, if at % 2 == 0 && count == 1 { RELEASE } else { ACCEPT });
            let answers = Vec::from_iter(records.map(answer));
            accepted.extend(answers.iter().filter(|(.., kind)| *kind == ACCEPT).map(|(at, ..)| *at));
            let fetched = cluster.share_fetch(&mut consumer, 100, &answers);
            acquired = fetched.acquired;
            assert_eq!(fetched.acknowledge_error, 0);
            let new: i64 =
                acquired.iter().filter(|(.., count)| *count == 1).map(|(first, last, _)| last + 1 - first).sum();
            assert!(new <= 8, "{acquired:?}");
        }
        accepted.sort_unstable();
        assert!(accepted.into_iter().eq(0..200));
    }
}

#[test]
fn coordinators_that_have_missed_a_deletion_drop_the_share_state_of_that_topic() {
    let (mut cluster, topic) = queue_with(1, "", 1, &[]);
    (0..60).for_each(|offset| cluster.append(topic, offset));
    let mut consumer = cluster.share_consumer("m", topic);
    cluster.share_fetch(&mut consumer, 60, &[]);
    let every_other = Vec::from_iter((1..30).map(|at| (2 * at, 2 * at, ACCEPT)));
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &every_other).acknowledge_error, 0);
    let held = |cluster: &mut Cluster| ["share_state", "coordinators"].map(|kind| cluster.memory_of(kind));
    let before = held(&mut cluster);
    assert!(before[0] > 0);
    // The coordinators cannot read their logs until the topic is gone.
    cluster.kill(1);
    cluster.start(1);
    ["/data/__share_group_state", "/data/__consumer_offsets"].iter().for_each(|dir| cluster.hang_disk(1, dir));
    cluster.run(12_000);
    cluster.delete_topic(1, "t");
    cluster.run(1_000);
    assert_eq!(held(&mut cluster), [0, 0]);
    cluster.release_disks();
    cluster.run(20_000);
    let after = held(&mut cluster);
    assert!(after[0] == 0 && after[1] < before[1], "{before:?} {after:?}");
}

#[test]
fn overdue_offsets_stay_until_they_make_memory_short() {
    let more = "zwirn.memory.max.bytes=0\noffsets.topic.replication.factor=1\noffsets.retention.check.interval.ms=10000\noffset.metadata.max.bytes=32000\n";
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, more);
    cluster.run_until_ready();
    cluster.create_topic_with(1, "t", 30, 1, &[("retention.ms", "-1")]);
    cluster.coordinator(0, "g");
    cluster.run(1_000);
    cluster.occupy(1, 160 * MIB);
    let month_ms = 30 * 24 * 3_600_000;
    let are_kept = [10, 20].map(|groups| {
        (0..groups).for_each(|group| assert_eq!(cluster.commit_with(&format!("g{group}"), 32_000), ErrorCode::None));
        let before = cluster.memory_of("coordinators");
        cluster.now.wall_ms += month_ms;
        cluster.now.mono_ms += month_ms;
        cluster.run(30_000);
        cluster.memory_of("coordinators") > before / 10 * 9
    });
    assert_eq!(are_kept, [true, false]);
}

#[test]
fn a_coordinator_keeps_room_for_the_groups_of_a_broker_that_fails() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, "offsets.topic.num.partitions=6\n");
    cluster.run_until_ready();
    cluster.create_topic(1, "t", 30, 1);
    cluster.coordinator(0, "g");
    cluster.run(1_000);
    assert!((0..20).filter(|group| cluster.commit_with(&format!("g{group}"), 1_000) == ErrorCode::None).count() > 0);
    assert!(cluster.memory_of("failover").abs_diff(cluster.memory_of("coordinators") / 2) <= 1);
    [2, 3].into_iter().for_each(|id| {
        cluster.kill(id);
        cluster.run(15_000);
        cluster.start(id);
        cluster.run(15_000);
    });
    assert!(cluster.memory_of("coordinators") > 0 && cluster.memory_of("failover") == 0);
}

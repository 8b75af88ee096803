//! Compares the coordinators' estimates of their memory with what they have allocated, and limits both.

use coordinator::transactions::{TransactionConfig, TransactionShard};
use coordinator::{GroupConfig, GroupShard, OffsetTopic, Output, Record, Shard, Token};
use protocol::messages::join_group_request::JoinGroupRequestProtocol;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use protocol::messages::*;
use protocol::wire::Uuid;

use crate::groups::{NOW, OneTopic, TOPIC};
use crate::memory::measure;

const COUNT: usize = 2_000;
const PARTITIONS: i32 = 50;
const CLUSTER: OneTopic = OneTopic(PARTITIONS);
const MEMBER: &str = "0123456789abcdefghijkl";

/// Commits the shard's writes, and passes on their records. Returns the last response.
fn settle<S: Shard>(shard: &mut S, log: &mut dyn FnMut(Vec<Record>)) -> Option<S::Response> {
    let mut last = None;
    while let outputs = shard.take_outputs()
        && !outputs.is_empty()
    {
        for output in outputs {
            match output {
                Output::Respond(_, response) => last = Some(response),
                Output::Write(ticket, records) | Output::WriteInTransaction(ticket, _, _, records) => {
                    log(records);
                    shard.on_committed(ticket, NOW);
                }
            }
        }
    }
    shard.take_events();
    last
}

/// Fills one shard with [`COUNT`] items and loads another one from its log. In both, an item may count as `bytes_max` at most, and the
/// estimate must cover the peak. The counting allocator does not round sizes up as the real one does.
fn check<S: Shard>(
    (make, world): (impl Fn() -> S, &S::World<'_>),
    bytes_max: usize,
    add: impl Fn(&mut S, &str, &mut dyn FnMut(Vec<Record>)),
) {
    let fill = |log: &mut dyn FnMut(Vec<Record>)| {
        let mut shard = make();
        (0..COUNT).for_each(|number| add(&mut shard, &format!("application-{number}"), log));
        shard
    };
    let mut log = Vec::new();
    fill(&mut |records| log.extend(records));
    let load = || {
        let mut shard = make();
        log.iter().for_each(|record| shard.replay(None, &record.key, record.value.as_deref(), NOW).unwrap());
        shard.on_loaded(world, NOW);
        shard
    };
    for (mut shard, usage) in [measure(|| fill(&mut drop)), measure(load)] {
        let counted = shard.take_charges().iter().map(|charge| charge.bytes).sum::<isize>().unsigned_abs() / COUNT;
        let allocated = usage.peak_bytes / COUNT;
        let is_right = (allocated..=allocated * 4 / 3).contains(&counted) && counted <= bytes_max;
        assert!(is_right, "an item counts as {counted} bytes, and takes {allocated}");
    }
}

fn groups() -> GroupShard {
    GroupShard::new(GroupConfig { initial_rebalance_delay_ms: 0, ..Default::default() }, 1, NOW)
}

fn commit(shard: &mut GroupShard, (group, member, epoch): (&str, &str, i32), log: &mut dyn FnMut(Vec<Record>)) {
    let partitions =
        (0..PARTITIONS).map(|partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() });
    let request = OffsetCommitRequest {
        group_id: group.into(),
        member_id: member.into(),
        generation_id_or_member_epoch: epoch,
        topics: vec![OffsetCommitRequestTopic { partitions: partitions.collect(), ..Default::default() }],
        ..Default::default()
    };
    let topics = [OffsetTopic { name: TOPIC.to_owned(), id: Uuid::reserved(7), partitions: PARTITIONS, error: None }];
    shard.commit_offsets(&request, 9, &topics, Token(0), NOW);
    settle(shard, log);
    assert_eq!(shard.stored_offset_count(group), PARTITIONS as usize);
}

#[test]
fn a_group_without_members_counts_as_what_it_takes() {
    check((groups, &CLUSTER), 2_900, |shard, id, log| commit(shard, (id, "", -1), log));
}

#[test]
fn a_consumer_group_counts_as_what_it_takes() {
    check((groups, &CLUSTER), 6_700, |shard, id, log| {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: id.into(),
            member_id: MEMBER.into(),
            rebalance_timeout_ms: 60_000,
            subscribed_topic_names: Some(vec![TOPIC.into()]),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        shard.consumer_heartbeat(&request, 1, Default::default(), &CLUSTER, Token(0), NOW);
        settle(shard, log);
        commit(shard, (id, MEMBER, 2), log);
    });
}

#[test]
fn a_classic_group_counts_as_what_it_takes() {
    // Both messages have version 0, one topic and no user data.
    let (topic, user_data) = ([&[0, 0, 0, 0, 0, 1, 0, TOPIC.len() as u8], TOPIC.as_bytes()].concat(), [0xff; 4]);
    let partitions = Vec::from_iter([PARTITIONS].into_iter().chain(0..PARTITIONS).flat_map(i32::to_be_bytes));
    check((groups, &CLUSTER), 4_600, |shard, id, log| {
        let metadata = [&topic[..], &user_data].concat().into();
        let request = JoinGroupRequest {
            group_id: id.into(),
            session_timeout_ms: 60_000,
            rebalance_timeout_ms: 60_000,
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata, ..Default::default() }],
            ..Default::default()
        };
        shard.join(&request, 3, Default::default(), &CLUSTER, Token(0), NOW);
        shard.tick(&CLUSTER, NOW);
        let Some(coordinator::Response::Join(joined)) = settle(shard, log) else { panic!("the member has not joined") };
        let (member_id, assignment) = (joined.member_id, [&topic[..], &partitions, &user_data].concat().into());
        let request = SyncGroupRequest {
            group_id: id.into(),
            generation_id: joined.generation_id,
            member_id: member_id.clone(),
            assignments: vec![SyncGroupRequestAssignment { member_id, assignment, ..Default::default() }],
            ..Default::default()
        };
        shard.sync(&request, &CLUSTER, Token(0), NOW);
        settle(shard, log);
        commit(shard, (id, &request.member_id, request.generation_id), log);
    });
}

#[test]
fn a_transactional_id_counts_as_what_it_takes() {
    let make = || TransactionShard::new(TransactionConfig::default(), 0, 2, NOW);
    check((make, &()), 170, |shard, id, log| {
        shard.supply_id(1);
        shard.init(id, 60_000, None, Token(0), NOW);
        settle(shard, log);
    });
}

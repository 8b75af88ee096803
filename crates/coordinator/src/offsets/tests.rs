//! Transactional offsets and commit timeouts, tested through the shard.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::error::ErrorCode;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};
use protocol::messages::{OffsetCommitRequest, TxnOffsetCommitRequest};
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::*;

const NOW: Now = Now { mono_ms: 0, wall_ms: 1_700_000_000_000 };

fn shard() -> GroupShard {
    GroupShard::new(GroupConfig::default(), 1, NOW)
}

fn in_transaction(shard: &mut GroupShard, producer_id: i64, offset: i64) {
    many_in_transaction(shard, producer_id, 0..1, offset);
}

fn without_transaction(shard: &mut GroupShard, offset: i64) {
    let partition = OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
    let topic = OffsetCommitRequestTopic { name: "t".into(), partitions: vec![partition], ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    };
    let topics = [OffsetTopic { name: "t".to_owned(), id: Uuid::ZERO, partitions: 1, error: None }];
    shard.commit_offsets(&request, 9, &topics, Token(0), NOW);
}

/// Commits all writes and returns the log entries, each with its producer id if it is transactional.
fn settle(shard: &mut GroupShard) -> Vec<(Option<i64>, Vec<Record>)> {
    let mut log = Vec::new();
    for output in shard.take_outputs() {
        match output {
            Output::Respond(..) => {}
            Output::Write(ticket, records) => {
                shard.on_committed(ticket, NOW);
                log.push((None, records));
            }
            Output::WriteInTransaction(ticket, producer, guard, records) => {
                assert_eq!(guard, VerificationGuard(Some(7)));
                shard.on_committed(ticket, NOW);
                log.push((Some(producer.id), records));
            }
        }
    }
    log
}

fn offset(shard: &GroupShard) -> Option<i64> {
    shard.offset("g", "t", 0).map(|committed| committed.offset)
}

#[test]
fn transactional_offsets_apply_at_commit_and_do_not_overwrite_later_ones() {
    let mut first = shard();
    in_transaction(&mut first, 1, 10);
    assert!(first.is_unstable("g", "t", 0), "the offset is unstable as soon as it is written");
    let mut log = settle(&mut first);
    in_transaction(&mut first, 2, 20);
    log.extend(settle(&mut first));
    assert_eq!((offset(&first), first.has_group("g")), (None, true));

    // A coordinator that replays the log behaves the same.
    let mut second = shard();
    for (producer, records) in &log {
        for record in records {
            Shard::replay(&mut second, *producer, &record.key, record.value.as_deref(), NOW)
                .expect("written by ourselves");
        }
    }
    for shard in [&mut first, &mut second] {
        end(shard, 1, true);
        assert_eq!((offset(shard), shard.is_unstable("g", "t", 0)), (Some(10), true));
        // A later non-transactional commit wins.
        without_transaction(shard, 15);
        in_transaction(shard, 3, 30);
        settle(shard);
        assert!(shard.is_unstable("g", "t", 0), "the others have not ended");
        end(shard, 2, true);
        assert_eq!((offset(shard), shard.is_unstable("g", "t", 0)), (Some(15), true));
        end(shard, 3, false);
        assert_eq!((offset(shard), shard.is_unstable("g", "t", 0)), (Some(15), false));
    }
}

fn end(shard: &mut GroupShard, producer_id: i64, commit: bool) {
    let before = Shard::next_ticket(shard);
    shard.on_transaction_end(producer_id, commit, before);
}

/// The transaction that read further commits first, and the slower one must not move the group back. An offset that
/// is deleted while a transaction is open stays deleted. A coordinator that replays the log behaves the same.
#[test]
fn the_offset_written_last_wins_between_two_transactions() {
    let mut first = shard();
    in_transaction(&mut first, 1, 100);
    let mut log = settle(&mut first);
    in_transaction(&mut first, 2, 200);
    log.extend(settle(&mut first));
    let mut second = shard();
    for (producer, record) in log.iter().flat_map(|(p, records)| records.iter().map(move |r| (*p, r))) {
        Shard::replay(&mut second, producer, &record.key, record.value.as_deref(), NOW).expect("written by ourselves");
    }
    for shard in [&mut first, &mut second] {
        end(shard, 2, true);
        end(shard, 1, true);
        assert_eq!(offset(shard), Some(200));
        in_transaction(shard, 3, 300);
        settle(shard);
        without_transaction(shard, 250);
        shard.on_topics_deleted(&BTreeMap::from([("t".to_owned(), Uuid([7; 16]))]));
        settle(shard);
        end(shard, 3, true);
        assert_eq!((offset(shard), shard.has_group("g")), (None, true));
    }
}

/// The transaction coordinator missed the response to its marker and sent the marker again. The duplicate was
/// committed after the producer had written offsets in its next transaction.
#[test]
fn a_duplicate_marker_does_not_end_the_next_transaction() {
    let mut shard = shard();
    in_transaction(&mut shard, 1, 10);
    settle(&mut shard);
    let marker = Shard::next_ticket(&shard);
    shard.on_transaction_end(1, true, marker);
    in_transaction(&mut shard, 1, 20);
    settle(&mut shard);
    shard.on_transaction_end(1, true, marker);
    assert_eq!((offset(&shard), shard.is_unstable("g", "t", 0)), (Some(10), true));
    end(&mut shard, 1, false);
    assert_eq!((offset(&shard), shard.is_unstable("g", "t", 0)), (Some(10), false));
}

/// A stalled replica of the coordinator's partition must not block clients until their own timeout.
#[test]
fn a_commit_that_times_out_gets_an_error_and_still_takes_effect() {
    let mut shard = shard();
    without_transaction(&mut shard, 10);
    in_transaction(&mut shard, 1, 20);
    let writes = shard.take_outputs();
    let late = Now { mono_ms: NOW.mono_ms + GroupConfig::default().commit_timeout_ms, ..NOW };
    assert_eq!(Shard::next_deadline(&shard), late.mono_ms);
    shard.tick(&crate::tests::TestCluster::default(), late);
    let codes = shard.take_outputs().into_iter().map(|output| match output {
        Output::Respond(_, Response::OffsetCommit(response)) => response.topics[0].partitions[0].error_code,
        Output::Respond(_, Response::TxnOffsetCommit(response)) => response.topics[0].partitions[0].error_code,
        other => panic!("{other:?}"),
    });
    assert_eq!(codes.collect::<Vec<_>>(), [ErrorCode::CoordinatorNotAvailable as i16; 2]);
    for write in writes {
        let (Output::Write(ticket, _) | Output::WriteInTransaction(ticket, ..)) = write else { panic!("a write") };
        shard.on_committed(ticket, late);
    }
    assert_eq!((shard.take_outputs(), offset(&shard)), (Vec::new(), Some(10)));
    end(&mut shard, 1, true);
    assert_eq!(offset(&shard), Some(20));
}

#[test]
fn offsets_that_the_log_refuses_leave_no_trace() {
    let mut shard = shard();
    in_transaction(&mut shard, 1, 10);
    let Some(Output::WriteInTransaction(ticket, ..)) = shard.take_outputs().pop() else { panic!("a write") };
    shard.on_refused(ticket, ErrorCode::InvalidTxnState);
    let Some(Output::Respond(_, Response::TxnOffsetCommit(response))) = shard.take_outputs().pop() else {
        panic!("an answer")
    };
    assert_eq!(response.topics[0].partitions[0].error_code, ErrorCode::InvalidTxnState as i16);
    end(&mut shard, 1, true);
    assert_eq!((offset(&shard), shard.has_group("g")), (None, false));
}

#[test]
fn a_response_does_not_wait_for_uncommitted_offsets() {
    let mut shard = shard();
    without_transaction(&mut shard, 5);
    in_transaction(&mut shard, 1, 10);
    shard.delete("other", &crate::tests::TestCluster::default(), Token(9));
    assert!(shard.take_outputs().contains(&Output::Respond(Token(9), Response::Deleted(ErrorCode::GroupIdNotFound))));
}

#[test]
fn refused_commits_leave_the_offset_that_their_transaction_already_had() {
    let mut shard = shard();
    in_transaction(&mut shard, 1, 5);
    settle(&mut shard);
    [6, 7].into_iter().for_each(|offset| in_transaction(&mut shard, 1, offset));
    for output in shard.take_outputs() {
        if let Output::WriteInTransaction(ticket, ..) = output {
            assert!(shard.withdraw(ticket, NOW));
        }
    }
    end(&mut shard, 1, true);
    assert_eq!(offset(&shard), Some(5));
}

fn many_in_transaction(shard: &mut GroupShard, producer_id: i64, partitions: Range<i32>, committed_offset: i64) {
    let partition =
        |partition_index| TxnOffsetCommitRequestPartition { partition_index, committed_offset, ..Default::default() };
    let partitions = partitions.map(partition).collect();
    let topics = vec![TxnOffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
    let request =
        TxnOffsetCommitRequest { group_id: "g".into(), producer_id, generation_id: -1, topics, ..Default::default() };
    shard.commit_in_transaction((&request, 5), &|_, _| Ok(Uuid::ZERO), VerificationGuard(Some(7)), Token(0), NOW);
}

/// Transactions overlap, and most of them end while earlier ones have not moved. A second shard replays the log without any tick.
#[test]
fn readers_see_a_transaction_at_its_marker_although_its_offsets_move_in_steps() {
    let (mut rng, mut live, mut loaded) = (fastrand::Rng::with_seed(1), shard(), shard());
    // The steps are the offsets, so the largest committed one is the latest.
    let (mut committed, mut open) = (BTreeMap::<i32, i64>::new(), BTreeMap::<(i64, i32), i64>::new());
    let mut has_seen_backlog = false;
    for step in 0..400 {
        let producer_id = rng.i64(0..3);
        if rng.bool() {
            let (first, count) = (rng.i32(0..300), if rng.u8(0..8) == 0 { 600 } else { 10 });
            many_in_transaction(&mut live, producer_id, first..first + count, step);
            open.extend((first..first + count).map(|partition| ((producer_id, partition), step)));
            for Record { key, value } in settle(&mut live).into_iter().flat_map(|(_, records)| records) {
                loaded.replay(Some(producer_id), &key, value.as_deref(), NOW).unwrap();
            }
        } else {
            let commit = rng.u8(0..4) > 0;
            [&mut live, &mut loaded].into_iter().for_each(|shard| end(shard, producer_id, commit));
            let ended = Vec::from_iter(open.extract_if(.., |(id, _), _| *id == producer_id));
            for ((_, partition), offset) in ended.into_iter().filter(|_| commit) {
                committed.entry(partition).and_modify(|known| *known = offset.max(*known)).or_insert(offset);
            }
        }
        live.tick(&crate::tests::TestCluster::default(), Now { mono_ms: step / 4, ..NOW });
        has_seen_backlog |= live.offset_count() < committed.len();
        for shard in [&live, &loaded] {
            shard.check();
            assert_eq!(BTreeMap::from_iter(shard.offsets_of("g").map(|(_, at, one)| (at, one.offset))), committed);
            let partition = rng.i32(0..900);
            assert_eq!(shard.offset("g", "t", partition).map(|one| one.offset), committed.get(&partition).copied());
            assert_eq!(shard.is_unstable("g", "t", partition), (0..3).any(|id| open.contains_key(&(id, partition))));
        }
    }
    assert!(has_seen_backlog);
    (100..120).for_each(|mono_ms| live.tick(&crate::tests::TestCluster::default(), Now { mono_ms, ..NOW }));
    assert_eq!(live.offset_count(), committed.len());
}

#[test]
fn ended_transactions_leave_room_in_a_partition_behind_the_backlog_of_another_producer() {
    let mut shard = shard();
    many_in_transaction(&mut shard, 0, 1..1_000, 1);
    for producer_id in 0..200 {
        in_transaction(&mut shard, producer_id, producer_id);
        settle(&mut shard);
        assert_eq!([producer_id, -1].map(|id| shard.open_offset_count(id, "g", ("t", 0))), [0, 1]);
        end(&mut shard, producer_id, true);
        assert_eq!((shard.open_offset_count(-1, "g", ("t", 0)), offset(&shard)), (0, Some(producer_id)));
    }
    assert!(shard.pending_offset_count("g") < 1_000 && shard.stored_offset_count("g") <= 1_001);
}

#[test]
fn a_deleted_topic_frees_the_memory_of_pending_offsets_and_hides_committed_ones_at_once() {
    let (mut shard, mut bytes) = (shard(), 0);
    without_transaction(&mut shard, 1);
    many_in_transaction(&mut shard, 1, 0..1_000, 1);
    let mut measure = |shard: &mut GroupShard| {
        settle(shard);
        bytes += shard.take_charges().iter().map(|charge| charge.bytes).sum::<isize>();
        bytes
    };
    let before = measure(&mut shard);
    shard.on_topics_deleted(&BTreeMap::from([("t".to_owned(), Uuid([1; 16]))]));
    assert_eq!((measure(&mut shard), offset(&shard), shard.offsets_of("g").count()), (before, None, 0));
    shard.run_upkeep(&crate::tests::TestCluster::default(), NOW);
    assert_eq!((shard.upkeep_deadline(), offset(&shard)), (i64::MAX, None), "the tombstones are not replicated");
    assert!(measure(&mut shard) < before / 100);
}

fn run_due_upkeep(shard: &mut GroupShard, now: Now) {
    while shard.upkeep_deadline() <= now.mono_ms {
        shard.run_upkeep(&crate::tests::TestCluster::default(), now);
        settle(shard);
    }
}

#[test]
fn an_aborted_offset_of_a_recreated_topic_revives_no_old_one() {
    let mut shard = GroupShard::new(
        GroupConfig { retention_check_ms: i64::MAX, ..Default::default() },
        1,
        Now { mono_ms: 1, ..NOW },
    );
    without_transaction(&mut shard, 100);
    settle(&mut shard);
    shard.on_topics_deleted(&BTreeMap::from([("t".to_owned(), Uuid([1; 16]))]));
    let topic =
        TxnOffsetCommitRequestTopic { name: "t".into(), partitions: vec![Default::default()], ..Default::default() };
    let request = TxnOffsetCommitRequest {
        group_id: "g".into(),
        producer_id: 1,
        generation_id: -1,
        topics: vec![topic],
        ..Default::default()
    };
    shard.commit_in_transaction((&request, 5), &|_, _| Ok(Uuid([2; 16])), VerificationGuard(Some(7)), Token(0), NOW);
    run_due_upkeep(&mut shard, NOW);
    end(&mut shard, 1, false);
    assert_eq!((offset(&shard), shard.offset_count()), (None, 1));
    run_due_upkeep(&mut shard, Now { mono_ms: 1_000, ..NOW });
    assert_eq!((shard.offset_count(), shard.upkeep_deadline()), (0, i64::MAX));
}

#[test]
fn offsets_expire_although_topics_keep_being_deleted() {
    let (mut shard, late) = (shard(), Now { mono_ms: 1 << 40, wall_ms: NOW.wall_ms + (1 << 40) });
    without_transaction(&mut shard, 1);
    for number in 1..4 {
        settle(&mut shard);
        shard.on_topics_deleted(&BTreeMap::from([("other".to_owned(), Uuid([number; 16]))]));
        shard.run_upkeep(&crate::tests::TestCluster::default(), late);
    }
    assert_eq!(shard.offset_count(), 0);
}

//! Tests of the share coordinator, observed through its responses and through a successor that replays its log.

use faults::Fault;
use protocol::records::{Batches, Scratch};

use super::batches::{combine, update};
use super::*;
use crate::records::Record;
use crate::tests::TestCluster;

const INTERVAL_MS: i64 = 60_000;
const CONFIG: ShareStateConfig = ShareStateConfig {
    updates_per_snapshot: 3,
    write_timeout_ms: 5_000,
    prune_interval_ms: INTERVAL_MS,
    cold_snapshot_interval_ms: INTERVAL_MS,
    planted: PlantedShareStateFaults { prune_live_snapshots: Fault::OFF, skip_updates: Fault::OFF },
};

struct Harness {
    shard: ShareStateShard,
    cluster: TestCluster,
    topic: Uuid,
    now: Now,
    log: Vec<Record>,
    log_start: usize,
    uncommitted: Vec<Ticket>,
}

impl Harness {
    fn new() -> Self {
        let (mut cluster, now) = (TestCluster::default(), Now { mono_ms: 0, wall_ms: 1_700_000_000_000 });
        let (topic, shard) = (cluster.put(1, "t", 3), ShareStateShard::new(CONFIG, now));
        Self { shard, cluster, topic, now, log: Vec::new(), log_start: 0, uncommitted: Vec::new() }
    }

    /// Appends the writes without committing them, prunes the log, and returns the responses.
    fn drain(&mut self) -> Vec<Result<StateResponse, ErrorCode>> {
        self.shard.check();
        let mut responses = Vec::new();
        for output in self.shard.take_outputs() {
            match output {
                Output::Respond(_, result) => responses.push(result.map_err(|error| error.code)),
                Output::Write(ticket, records) => {
                    self.log.extend(records);
                    self.shard.on_position(Offset(self.log.len() as i64));
                    self.uncommitted.push(ticket);
                }
                Output::WriteInTransaction(..) => unreachable!("the share coordinator has no transactions"),
            }
        }
        self.log_start = self.shard.take_prunable_offset().map_or(self.log_start, |offset| offset.0 as usize);
        responses
    }

    fn commit(&mut self) -> Vec<Result<StateResponse, ErrorCode>> {
        let mut responses = self.drain();
        std::mem::take(&mut self.uncommitted).into_iter().for_each(|ticket| self.shard.on_committed(ticket, self.now));
        responses.extend(self.drain());
        responses
    }

    fn send(&mut self, partition: i32, request: StateRequest) {
        let key = SharePartitionKey { group: "g".into(), topic: self.topic, partition };
        self.shard.handle(&key, &request, &self.cluster, Token(0), self.now);
    }

    fn call(&mut self, partition: i32, request: StateRequest) -> Result<StateResponse, ErrorCode> {
        self.send(partition, request);
        self.commit().pop().expect("the request is answered")
    }

    fn read(&mut self, partition: i32, leader_epoch: i32) -> (i64, Vec<StateBatch>) {
        match self.call(partition, StateRequest::Read { leader_epoch: LeaderEpoch(leader_epoch), log: None }) {
            Ok(StateResponse::State(state)) => (state.start_offset.0, state.batches),
            other => panic!("the read returned {other:?}"),
        }
    }

    fn advance(&mut self, ms: i64) {
        self.now = Now { mono_ms: self.now.mono_ms + ms, wall_ms: self.now.wall_ms + ms };
        self.shard.tick(&(), self.now);
    }

    fn pass_intervals(&mut self, count: usize) {
        for _ in 0..count {
            self.advance(INTERVAL_MS);
            self.commit();
        }
    }

    fn fail_over(&mut self) {
        self.shard = ShareStateShard::new(CONFIG, self.now);
        for (offset, record) in self.log.iter().enumerate().skip(self.log_start) {
            self.shard.on_position(Offset(offset as i64));
            self.shard.replay(None, &record.key, record.value.as_deref(), self.now).expect("own records");
        }
        self.shard.on_position(Offset(self.log.len() as i64));
        self.shard.on_loaded(&(), self.now);
    }
}

fn batch(first: i64, last: i64, delivery_state: i8, delivery_count: i16) -> StateBatch {
    StateBatch { first_offset: Offset(first), last_offset: Offset(last), delivery_state, delivery_count }
}

fn initialize(state_epoch: i32, start_offset: i64) -> StateRequest {
    StateRequest::Initialize {
        state_epoch,
        start_offset: Offset(start_offset),
        after_epoch: LeaderEpoch::NONE,
        is_repeated: false,
    }
}

fn write(leader_epoch: i32, start_offset: i64, batches: &[StateBatch]) -> StateWrite {
    let (leader_epoch, start_offset) = (LeaderEpoch(leader_epoch), Offset(start_offset));
    StateWrite {
        state_epoch: 1,
        leader_epoch,
        log_epoch: LeaderEpoch::NONE,
        start_offset,
        delivery_complete_count: 0,
        batches: batches.to_vec(),
    }
}

fn random_batches(rng: &mut fastrand::Rng) -> Vec<StateBatch> {
    (0..rng.usize(0..5)).map(|_| batch(rng.i64(0..20), rng.i64(0..20), rng.i8(0..3), rng.i16(1..3))).collect()
}

#[test]
fn combined_batches_have_the_strongest_state_of_each_offset() {
    let mut rng = fastrand::Rng::with_seed(1);
    let at = |batches: &[StateBatch], offset: Offset| {
        let covering = batches.iter().filter(|batch| (batch.first_offset..=batch.last_offset).contains(&offset));
        covering.map(|batch| (batch.delivery_count, batch.delivery_state)).max()
    };
    for _ in 0..2_000 {
        let (stored, added, start) = (random_batches(&mut rng), random_batches(&mut rng), Offset(rng.i64(-1..8)));
        let combined = combine(&stored, &added, start);
        assert_eq!(update(&combine(&stored, &[], Offset::NONE), &added, start), combined);
        for offset in (0..20).map(Offset) {
            let expected = at(&stored, offset).max(at(&added, offset)).filter(|_| offset >= start);
            assert_eq!(at(&combined, offset), expected, "offset {offset} of {stored:?} and {added:?} from {start}");
        }
        for pair in combined.windows(2) {
            assert!(pair[0].last_offset < pair[1].first_offset);
            assert_ne!(at(&combined, pair[0].last_offset), at(&combined, pair[0].last_offset + 1), "{pair:?} is split");
        }
    }
    let extreme = [batch(i64::MIN, i64::MAX, 0, 1)];
    assert_eq!(combine(&extreme, &extreme, Offset::NONE), extreme);
    assert_eq!(update(&extreme, &extreme, Offset::NONE), extreme);
}

#[test]
fn alternating_outcomes_behind_an_open_record_take_few_ranges() {
    let mut h = Harness::new();
    h.call(0, initialize(1, 0)).unwrap();
    h.call(0, StateRequest::Write(write(0, 0, &[batch(0, 0, 0, 1)]))).unwrap();
    for first in [1, 4_001, 4_001] {
        for (parity, state) in [(0, 4), (1, 2)] {
            let offsets = (first + parity..first + 4_000).step_by(2);
            let batches: Vec<_> = offsets.map(|at| batch(at, at, state, 1 + parity as i16)).collect();
            h.call(0, StateRequest::Write(write(0, 0, &batches))).unwrap();
        }
    }
    let expected = (0, vec![batch(0, 0, 0, 1), batch(1, 8_000, 4, 2)]);
    assert_eq!(h.read(0, 0), expected);
    h.fail_over();
    assert_eq!(h.read(0, 0), expected);
    let scattered: Vec<_> = (0..BATCHES_MAX as i64).map(|at| batch(9_000 + 2 * at, 9_000 + 2 * at, 2, 1)).collect();
    assert_eq!(h.call(0, StateRequest::Write(write(0, 0, &scattered))), Err(ErrorCode::ThrottlingQuotaExceeded));
}

#[test]
fn cold_snapshots_and_tombstones_are_written_in_steps_that_wait_for_their_commit() {
    let mut h = Harness::new();
    for group in 0..200 {
        let key = SharePartitionKey { group: format!("{group:1000}").into(), topic: h.topic, partition: 0 };
        h.shard.handle(&key, &initialize(1, 0), &h.cluster, Token(0), h.now);
    }
    h.commit();
    for deletes in [false, true] {
        let before = h.log.len();
        h.shard.delete_topics(|_| deletes);
        for _ in 0..3 {
            h.advance(INTERVAL_MS);
            h.drain();
        }
        assert!((1..50).contains(&(h.log.len() - before)), "{} records", h.log.len() - before);
        h.commit();
        while h.shard.next_deadline() < h.now.mono_ms + 1_000 {
            h.advance(100);
            h.commit();
        }
        assert_eq!(h.log.len() - before, 200);
        h.fail_over();
        assert_eq!(h.shard.states.len(), if deletes { 0 } else { 200 });
    }
}

#[test]
fn merged_writes_store_the_same_as_separate_ones() {
    let mut rng = fastrand::Rng::with_seed(2);
    for _ in 0..300 {
        let mut random_write = || StateWrite {
            delivery_complete_count: rng.i32(0..4),
            ..write(0, rng.i64(-1..6), &random_batches(&mut rng))
        };
        let writes = vec![random_write(), random_write(), random_write()];
        let mut merged = writes[1].clone();
        merged.merge(&writes[2]);
        let [separate, merged] = [writes.clone(), vec![writes[0].clone(), merged]].map(|writes| {
            let mut h = Harness::new();
            h.call(0, initialize(1, -1)).unwrap();
            writes.into_iter().for_each(|write| drop(h.call(0, StateRequest::Write(write))));
            (h.read(0, 0), h.call(0, StateRequest::ReadSummary))
        });
        assert_eq!(separate, merged);
    }
}

#[test]
fn no_response_reveals_an_uncommitted_record() {
    let mut h = Harness::new();
    h.send(0, initialize(1, 5));
    h.send(0, StateRequest::ReadSummary);
    assert_eq!(h.drain(), []);
    assert_eq!(h.commit().len(), 2);
    h.send(0, StateRequest::Write(write(0, 6, &[])));
    h.drain();
    h.advance(CONFIG.write_timeout_ms);
    assert_eq!(h.commit(), [Err(ErrorCode::CoordinatorNotAvailable)], "the late commit is not answered again");
}

#[test]
fn a_shard_that_cannot_commit_refuses_at_once_until_it_can() {
    let mut h = Harness::new();
    h.call(0, initialize(1, 0)).expect("it is valid");
    h.send(0, StateRequest::Write(write(0, 1, &[])));
    h.advance(CONFIG.write_timeout_ms);
    h.send(0, StateRequest::Write(write(0, 2, &[])));
    assert_eq!(h.drain().last(), Some(&Err(ErrorCode::CoordinatorNotAvailable)));
    h.commit();
    assert_eq!(h.read(0, 0).0, 1);
}

#[test]
fn a_read_fences_the_previous_leader_at_every_later_coordinator() {
    let mut h = Harness::new();
    h.call(0, initialize(1, 0)).unwrap();
    h.read(0, 4);
    h.pass_intervals(3);
    assert!(h.log_start > 0);
    h.fail_over();
    assert_eq!(h.call(0, StateRequest::Write(write(3, 9, &[]))), Err(ErrorCode::FencedLeaderEpoch));
    h.call(0, initialize(2, 0)).unwrap();
    assert_eq!(h.call(0, StateRequest::Write(write(4, 9, &[]))), Err(ErrorCode::FencedStateEpoch));
}

#[test]
fn a_repeated_initialization_keeps_a_stored_start_offset() {
    let mut h = Harness::new();
    let repeated = StateRequest::Initialize {
        state_epoch: 2,
        start_offset: Offset(9),
        after_epoch: LeaderEpoch::NONE,
        is_repeated: true,
    };
    h.call(0, initialize(1, 3)).unwrap();
    h.call(1, initialize(1, -1)).unwrap();
    (0..2).for_each(|partition| _ = h.call(partition, repeated.clone()).unwrap());
    assert_eq!([h.read(0, 0).0, h.read(1, 0).0], [3, 9]);
    // A late copy of that request undoes no acknowledgement.
    h.call(0, StateRequest::Write(StateWrite { state_epoch: 2, ..write(0, 4, &[batch(6, 6, 2, 1)]) })).unwrap();
    h.call(0, repeated).unwrap();
    assert_eq!(h.read(0, 0), (4, vec![batch(6, 6, 2, 1)]));
}

#[test]
fn an_epoch_from_before_a_loss_of_metadata_does_not_fence_the_current_leader() {
    let mut h = Harness::new();
    h.call(0, initialize(1, 0)).unwrap();
    h.read(0, 2_001);
    h.cluster.leader_epoch = Some(LeaderEpoch(1_001));
    let stale = h.call(0, StateRequest::Read { leader_epoch: LeaderEpoch(1_001), log: None });
    assert_eq!(stale, Err(ErrorCode::FencedLeaderEpoch), "the coordinator's metadata may lag");
    for start_offset in [3, 6] {
        h.fail_over();
        assert_eq!(h.call(0, StateRequest::Write(write(1_000, 9, &[]))), Err(ErrorCode::FencedLeaderEpoch));
        h.call(0, StateRequest::Write(write(1_001, start_offset, &[]))).unwrap();
        assert_eq!(h.read(0, 1_001).0, start_offset);
    }
}

#[test]
fn a_late_copy_of_an_initialization_undoes_nothing() {
    let mut h = Harness::new();
    h.call(0, initialize(1, -1)).unwrap();
    h.call(0, StateRequest::Write(write(0, 7, &[batch(8, 9, 2, 1)]))).unwrap();
    h.call(0, initialize(1, -1)).unwrap();
    assert_eq!(h.read(0, 0), (7, vec![batch(8, 9, 2, 1)]));
    // A 4.4.0 group coordinator alters offsets without a new state epoch.
    h.call(0, initialize(1, 3)).unwrap();
    assert_eq!(h.read(0, 0), (3, vec![]));
}

#[test]
fn a_pruned_log_rebuilds_busy_cold_and_deleted_partitions() {
    let mut h = Harness::new();
    (0..3).for_each(|partition| drop(h.call(partition, initialize(1, 0))));
    h.call(0, StateRequest::Write(write(0, 2, &[batch(4, 4, 0, 2)]))).unwrap();
    for offset in 0..30 {
        h.call(1, StateRequest::Write(write(0, offset, &[batch(offset + 2, offset + 2, 2, 1)]))).unwrap();
        let _ = h.call(2, if offset == 20 { StateRequest::Delete } else { StateRequest::Write(write(0, offset, &[])) });
        if offset % 2 == 0 {
            h.pass_intervals(1);
        }
        if offset % 7 == 6 {
            h.fail_over();
        }
    }
    assert!(h.log.len() - h.log_start < 20, "{} of {} records are pruned", h.log_start, h.log.len());
    h.fail_over();
    assert_eq!((h.read(0, 0), h.read(1, 0)), ((2, vec![batch(4, 4, 0, 2)]), (29, vec![batch(29, 31, 2, 1)])));
    assert_eq!(
        h.call(2, StateRequest::Read { leader_epoch: LeaderEpoch(0), log: None }),
        Err(ErrorCode::InvalidRequest)
    );
    h.pass_intervals(2);
    let idle = h.log.len();
    h.pass_intervals(3);
    assert_eq!((h.log.len(), h.log_start), (idle, idle - 2), "an idle coordinator keeps one snapshot for each key");
}

#[test]
fn the_log_is_not_pruned_up_to_an_uncommitted_snapshot() {
    let mut h = Harness::new();
    h.call(0, initialize(1, 0)).unwrap();
    h.send(0, initialize(2, 5));
    for _ in 0..3 {
        h.drain();
        h.advance(INTERVAL_MS);
    }
    assert_eq!(h.log_start, 0);
}

#[test]
fn a_topic_that_the_metadata_lacks_keeps_its_state_for_an_adoption() {
    let mut h = Harness::new();
    h.call(0, initialize(1, 0)).unwrap();
    h.cluster.topics.clear();
    h.fail_over();
    h.pass_intervals(3);
    assert_eq!((h.log.len(), h.log_start, h.shard.states.len()), (2, 1, 1));
}

/// Apache Kafka 4.3.1 wrote the file: an initialization, an update, a cold snapshot and a tombstone.
#[test]
fn the_same_requests_write_the_same_bytes_as_kafka() {
    let file =
        include_bytes!("../../../tools/tests/golden/internal-topics/__share_group_state-1/00000000000000000000.log");
    let (mut expected, mut scratch) = (Vec::new(), Scratch::default());
    for batch in Batches::new(file).map(|batch| batch.expect("whole")) {
        let records = batch.records(&mut scratch).expect("readable").map(|record| record.expect("whole"));
        expected.extend(records.map(|r| Record { key: r.key.expect("keyed").into(), value: r.value.map(Into::into) }));
    }
    let (mut h, key) = (Harness::new(), SharePartitionKey::parse("g-share:ZC06D1kVR0aMNAyLwTnyrg:0").expect("a key"));
    h.cluster.topics.insert(key.topic, h.cluster.topics[&h.topic].clone());
    h.now.wall_ms = 1_795_409_907_927;
    let batches = [(0, 3, 2), (4, 4, 4), (5, 5, 2), (6, 6, 0), (7, 8, 2), (9, 9, 4)];
    let batches = batches.map(|(first, last, state)| batch(first, last, state, 1));
    let update = StateWrite { state_epoch: 2, delivery_complete_count: 9, ..write(0, 0, &batches) };
    for request in
        [initialize(2, -1), StateRequest::Read { leader_epoch: LeaderEpoch(0), log: None }, StateRequest::Write(update)]
    {
        h.shard.handle(&key, &request, &h.cluster, Token(0), h.now);
    }
    h.commit();
    h.advance(551_475);
    h.shard.handle(&key, &StateRequest::Delete, &h.cluster, Token(0), h.now);
    h.commit();
    assert_eq!(h.log, expected);
}

#[test]
fn ranges_beyond_the_first_few_count_as_memory() {
    let mut h = Harness::new();
    h.call(0, initialize(1, 0)).unwrap();
    let scattered: Vec<StateBatch> = (1..=20).map(|at| batch(3 * at, 3 * at, 2, 1)).collect();
    h.call(0, StateRequest::Write(write(0, 0, &scattered))).unwrap();
    assert_eq!(h.shard.extra_bytes(), 4 * BATCH_BYTES);
    h.fail_over();
    assert_eq!(h.shard.extra_bytes(), 4 * BATCH_BYTES);
    h.shard.delete_topics(|_| true);
    assert_eq!(h.shard.extra_bytes(), 0);
}

#[test]
fn the_state_of_a_missing_topic_goes_only_if_it_was_deleted() {
    for was_deleted in [true, false] {
        let mut h = Harness::new();
        h.call(0, initialize(1, 0)).unwrap();
        h.fail_over();
        assert_eq!(h.shard.sweep(|_| was_deleted), was_deleted);
        h.commit();
        h.pass_intervals(1);
        h.fail_over();
        assert_eq!(h.shard.states.is_empty(), was_deleted);
    }
}

#[test]
fn a_replaced_leader_does_not_write_to_a_recreated_group() {
    for epoch in [0, 3] {
        let (mut h, late) = (Harness::new(), || StateRequest::Write(write(epoch, 100, &[])));
        h.call(0, initialize(1, 0)).unwrap();
        h.read(0, epoch);
        h.call(0, StateRequest::Write(write(epoch, 50, &[]))).unwrap();
        h.cluster.leader_epoch = Some(LeaderEpoch(epoch + 1));
        for request in [late(), StateRequest::Delete, initialize(1, 0)] {
            h.call(0, request).unwrap();
        }
        h.fail_over();
        assert_eq!(h.call(0, late()).err(), Some(ErrorCode::FencedLeaderEpoch));
        assert_eq!(h.read(0, epoch + 1).0, 0);
    }
}

#[test]
fn a_leader_that_keeps_its_partition_in_a_new_epoch_writes_across_snapshots() {
    let mut h = Harness::new();
    h.call(0, initialize(1, 0)).unwrap();
    h.read(0, 0);
    h.cluster.leader_epoch = Some(LeaderEpoch(1));
    for start_offset in 1..10 {
        assert_eq!(h.call(0, StateRequest::Write(write(0, start_offset, &[]))), Ok(StateResponse::Done));
    }
}

#[test]
fn a_read_drops_what_the_state_says_about_offsets_that_a_later_epoch_has_reused() {
    let (kept, all) = (batch(12, 14, 2, 1), batch(12, 19, 2, 1));
    // The writer has read the state in epoch 1, and may have led until epoch 2. The log ends at offset 18.
    for (log_epoch, later_start, expected) in [
        (2, 20, (10, vec![all])),
        (2, 15, (10, vec![kept])),
        (2, 5, (5, vec![])),
        (-1, 5, (10, vec![batch(12, 17, 2, 1)])),
    ] {
        let mut h = Harness::new();
        h.call(0, initialize(1, 0)).unwrap();
        h.read(0, 1);
        h.call(0, StateRequest::Write(StateWrite { log_epoch: LeaderEpoch(log_epoch), ..write(1, 10, &[all]) }))
            .unwrap();
        h.fail_over();
        let epochs = [(1, 0), (2, 3), (3, later_start)].map(|(epoch, start)| (LeaderEpoch(epoch), Offset(start)));
        let log = LogHistory::new(epochs.into_iter(), LeaderEpoch(4), Offset(later_start.max(18)));
        let read = StateRequest::Read { leader_epoch: LeaderEpoch(4), log: LogHistory::from_tags(&log.to_tags()) };
        h.call(0, read.clone()).unwrap();
        h.fail_over();
        assert_eq!(h.read(0, 4), expected, "{log_epoch}, {later_start}");
        h.call(0, StateRequest::Write(StateWrite { log_epoch: LeaderEpoch(4), ..write(4, 30, &[]) })).unwrap();
        h.call(0, read).unwrap();
        assert_eq!(h.read(0, 4).0, 30, "a late copy of the read changes nothing");
    }
}

//! Scenarios, and seeded runs against a model that tracks each record on its own.

use std::collections::VecDeque;

use faults::Fault;
use protocol::error::ErrorCode;

use super::AcknowledgeType::{Accept, Gap, Reject, Release, Renew};
use super::*;

const LOCK_MS: i64 = 1_000;
const CONFIG: DeliveryConfig = DeliveryConfig {
    lock_duration_ms: LOCK_MS,
    delivery_limit: 5,
    in_flight_max: 100,
    allows_renewal: true,
    has_dead_letter_topic: false,
};

fn member(id: &str) -> Arc<Member> {
    Arc::new(Member { id: id.to_owned(), ..Default::default() })
}

fn range(start: i64, end: i64) -> OffsetRange {
    OffsetRange::new(Offset(start), Offset(end))
}

fn batch(start: i64, end: i64) -> LogBatch {
    LogBatch {
        offsets: range(start, end),
        at: start as u32,
        bytes: (end - start) as u32,
        is_aborted: false,
        is_marker: false,
    }
}

/// A share partition over a log, whose writes succeed at once.
struct Scenario {
    partition: SharePartition,
    log: Vec<LogBatch>,
    writes: Vec<StateWrite>,
    failed: Vec<FailedRecords>,
    now_ms: i64,
}

impl Scenario {
    /// The log has 30 batches of 10 records. A stored batch is its first offset, last offset, state and count.
    fn new(config: DeliveryConfig, stored: &[(i64, i64, i8, i16)]) -> Scenario {
        let row = |&(first_offset, last_offset, delivery_state, delivery_count): &_| StateBatch {
            first_offset: Offset(first_offset),
            last_offset: Offset(last_offset),
            delivery_state,
            delivery_count,
        };
        let stored = StoredState { state_epoch: 1, start_offset: Offset(0), batches: stored.iter().map(row).collect() };
        let partition = SharePartition::load(&stored, Offset(0), LeaderEpoch(7), config, Default::default())
            .expect("the batches are valid");
        let log = (0..30).map(|index| batch(10 * index, 10 * index + 10)).collect();
        Scenario { partition, log, writes: Vec::new(), failed: Vec::new(), now_ms: 0 }
    }

    fn settle(&mut self) {
        while let outputs = self.partition.take_outputs()
            && !outputs.is_empty()
        {
            for output in outputs {
                match output {
                    Output::Write(id, write) => {
                        self.writes.push(write);
                        self.partition.on_written(id, true);
                    }
                    Output::Failed(failed) => self.failed.push(failed),
                    Output::LockExpired(..) => {}
                }
            }
        }
        self.partition.check();
    }

    /// Returns the first offset, the last offset and the delivery count of each range.
    fn acquire(&mut self, id: &str, limits: AcquireLimits) -> Vec<(i64, i64, i16)> {
        let acquired = self.partition.acquire(&member(id), limits, &self.log, self.now_ms);
        self.settle();
        acquired.iter().map(|range| (range.offsets.start.0, range.offsets.last().0, range.delivery_count)).collect()
    }

    fn fetch(&mut self, id: &str, max_records: i64) -> Vec<(i64, i64, i16)> {
        self.acquire(
            id,
            AcquireLimits { max_records, batch_size: max_records, is_record_limit: false, ranges_max: usize::MAX },
        )
    }

    fn acknowledge(&mut self, id: &str, ranges: &[(i64, i64, AcknowledgeType)]) -> ErrorCode {
        let one = |&(first, last, kind): &(i64, i64, _)| Acknowledgement { offsets: range(first, last + 1), kind };
        let result = self.partition.acknowledge(&member(id), &ranges.iter().map(one).collect::<Vec<_>>(), self.now_ms);
        self.settle();
        result.map_or_else(|error| error.code, |_| ErrorCode::None)
    }

    fn wait(&mut self, ms: i64) {
        self.now_ms += ms;
        self.partition.expire_locks(self.now_ms);
        self.settle();
    }
}

#[test]
fn the_modes_round_to_batches_or_stop_at_the_limit() {
    let mut s = Scenario::new(CONFIG, &[]);
    let limits = AcquireLimits { max_records: 35, batch_size: 15, is_record_limit: false, ranges_max: usize::MAX };
    assert_eq!(s.acquire("a", limits), [(0, 19, 1), (20, 39, 1)]);
    let strict = AcquireLimits { max_records: 7, is_record_limit: true, ..limits };
    assert_eq!(s.acquire("b", strict), [(40, 46, 1)]);
    assert_eq!(s.acquire("c", strict), [(47, 49, 1), (50, 53, 1)]);
    assert_eq!(s.fetch("d", 500), [(54, 59, 1), (60, 99, 1)]);
    assert_eq!(s.partition.next_offset(), None);
    assert_eq!(s.acknowledge("a", &[(10, 19, Release), (20, 39, Accept)]), ErrorCode::None);
    assert_eq!(s.fetch("b", 500), [(10, 19, 2)], "the oldest records keep the group from going on");
    assert_eq!(s.acknowledge("a", &[(0, 9, Accept)]), ErrorCode::None);
    assert_eq!(s.fetch("a", 500), [(100, 109, 1)]);
    let last = s.writes.last().expect("an acknowledgement is written");
    assert_eq!((last.start_offset, last.delivery_complete_count, last.leader_epoch), (Offset(0), 30, LeaderEpoch(7)));
}

#[test]
fn a_bad_record_is_isolated_and_archived_at_the_limit() {
    let mut s = Scenario::new(DeliveryConfig { has_dead_letter_topic: true, ..CONFIG }, &[]);
    s.log.truncate(2);
    let mut deliveries = Vec::new();
    while let [(first, last, count)] = s.fetch("a", 20)[..] {
        deliveries.push((first, last, count));
        match (first..=last).contains(&1) {
            true => s.wait(LOCK_MS),
            false => assert_eq!(s.acknowledge("a", &[(first, last, Accept)]), ErrorCode::None),
        }
    }
    assert_eq!(deliveries[..7], [(0, 19, 1), (0, 19, 2), (0, 19, 3), (0, 9, 4), (0, 0, 5), (1, 1, 5), (2, 2, 5)]);
    assert_eq!(deliveries.last(), Some(&(10, 19, 4)));
    let [FailedRecords { offsets, cause: FailureCause::LockExpired, is_dead_letter: true, .. }] = s.failed[..] else {
        panic!("{:?}", s.failed)
    };
    assert_eq!((offsets, s.partition.in_flight().start), (range(1, 2), Offset(1)));
    s.partition.archive([(offsets, 5)]);
    assert_eq!(s.partition.in_flight(), range(20, 20));
}

#[test]
fn a_bad_acknowledgement_changes_nothing() {
    let mut s = Scenario::new(DeliveryConfig { allows_renewal: false, ..CONFIG }, &[]);
    assert_eq!(s.acknowledge("a", &[(0, 0, Accept)]), ErrorCode::InvalidRecordState);
    assert_eq!([s.fetch("a", 10), s.fetch("b", 10)], [[(0, 9, 1)], [(10, 19, 1)]]);
    for (bad, code) in [
        ((9, 10, Accept), ErrorCode::InvalidRecordState),
        ((4, 5, Reject), ErrorCode::InvalidRecordState),
        ((5, 5, Renew), ErrorCode::InvalidRecordState),
        ((5, 20, Accept), ErrorCode::InvalidRequest),
        ((20, i64::MAX - 1, Gap), ErrorCode::InvalidRequest),
    ] {
        assert_eq!(s.acknowledge("a", &[(0, 4, Accept), bad]), code, "{bad:?}");
    }
    assert!(s.writes.is_empty());
    assert_eq!(s.acknowledge("a", &[(0, 9, Accept)]), ErrorCode::None);
    assert_eq!(s.acknowledge("a", &[(0, 9, Release)]), ErrorCode::None, "these are below the start offset");
    assert_eq!(s.writes.len(), 1);
}

#[test]
fn a_member_cannot_finish_or_renew_a_record_that_the_group_has_given_up_on() {
    let mut s = Scenario::new(CONFIG, &[(0, 0, 0, 4)]);
    assert_eq!(s.fetch("a", 1), [(0, 0, 5)]);
    s.wait(LOCK_MS);
    assert_eq!((s.failed.len(), s.fetch("a", 1)), (1, vec![(1, 9, 1)]));
    for late in [(0, 0, Accept), (0, 9, Accept), (0, 0, Reject), (0, 0, Renew)] {
        assert_eq!(s.acknowledge("a", &[late]), ErrorCode::InvalidRecordState, "{late:?}");
    }
}

#[test]
fn a_new_leader_delivers_the_gaps_between_stored_batches_and_resumes_dead_letters() {
    let mut s = Scenario::new(CONFIG, &[(0, 4, 2, 1), (12, 14, 3, 1), (15, 16, 0, 2), (25, 29, 4, 1)]);
    assert_eq!(s.fetch("a", 25), [(5, 11, 1), (15, 16, 3), (17, 24, 1), (30, 39, 1)]);
    assert_eq!(
        s.failed.iter().map(|failed| (failed.offsets.start.0, failed.cause)).collect::<Vec<_>>(),
        [(12, FailureCause::Rejected)]
    );
}

#[test]
fn compacted_aborted_and_deleted_records_are_skipped() {
    let mut s = Scenario::new(CONFIG, &[(0, 9, 0, 1)]);
    let aborted = |start, end| LogBatch { is_aborted: true, ..batch(start, end) };
    s.log = vec![aborted(5_000, 5_010), batch(5_010, 5_012), aborted(5_012, 5_020), batch(5_020, 5_021)];
    assert_eq!(s.fetch("a", 50), [(5_010, 5_011, 1), (5_020, 5_020, 1)]);
    s.partition.skip_deleted(Offset(5_020));
    let acknowledgements = [(5_010, 5_010, Release), (5_011, 5_011, Reject), (5_020, 5_020, Gap)];
    assert_eq!(s.acknowledge("a", &acknowledgements), ErrorCode::None);
    assert!(s.failed.iter().any(|failed| (failed.offsets.start.0, failed.cause) == (5_011, FailureCause::Rejected)));
    s.partition.skip_deleted(Offset(5_020));
    assert_eq!(s.partition.in_flight(), range(5_021, 5_021));
}

#[test]
fn a_small_fetch_passes_an_aborted_batch_at_once_and_ranges_are_limited() {
    let mut s = Scenario::new(CONFIG, &[]);
    s.log = [LogBatch { is_aborted: true, ..batch(0, 1_000) }]
        .into_iter()
        .chain((1_000..1_010).map(|at| batch(at, at + 1)))
        .collect();
    let limits = AcquireLimits { max_records: 1, batch_size: 1, is_record_limit: true, ranges_max: 3 };
    assert_eq!(s.acquire("a", limits), [(1_000, 1_000, 1)]);
    let limits = AcquireLimits { max_records: 5, is_record_limit: false, ..limits };
    assert_eq!(s.acquire("a", limits), [(1_001, 1_001, 1), (1_002, 1_002, 1)]);
    assert_eq!(s.acquire("a", limits), []);
}

#[test]
fn no_acknowledgement_takes_a_partition_beyond_the_ranges_that_its_fetches_were_allowed() {
    for seed in 0..200 {
        let (mut s, mut rng) = (Scenario::new(CONFIG, &[]), fastrand::Rng::with_seed(seed));
        let (end, ranges_max) = (s.log.last().expect("the log has records").offsets.end, rng.usize(1..30));
        while s.partition.in_flight().start < end {
            let limits =
                AcquireLimits { max_records: rng.i64(1..50), batch_size: 10, is_record_limit: rng.bool(), ranges_max };
            let acquired = s.acquire("a", limits);
            let reserved = s.partition.reserved_ranges();
            assert!(!acquired.is_empty() && reserved <= ranges_max + 1, "seed {seed}: {acquired:?}, {reserved}");
            let offsets = acquired.iter().flat_map(|(first, last, _)| *first..=*last);
            let answers = Vec::from_iter(offsets.map(|at| (at, at, [Accept, Release, Reject][rng.usize(..3)])));
            assert_eq!(s.acknowledge("a", &answers), ErrorCode::None);
            assert!(s.partition.range_count() <= reserved);
        }
    }
}

#[test]
fn records_between_aborted_ones_obey_the_limit_on_ranges_and_are_stored_as_one() {
    let mut s = Scenario::new(CONFIG, &[]);
    s.log = (0..60).map(|at| LogBatch { is_aborted: at % 2 == 1, ..batch(at, at + 1) }).collect();
    let limits = AcquireLimits { max_records: 60, batch_size: 60, is_record_limit: false, ranges_max: 20 };
    assert_eq!((s.acquire("a", limits).len(), s.partition.range_count()), (10, 20));
    let accept = |at: i64| Transition {
        offsets: range(2 * at, 2 * at + 1),
        delivery_count: 1,
        to: DeliveryState::Acknowledged,
        failure: None,
    };
    let stored = s.partition.stored_batches(&(0..10).filter(|at| *at != 4).map(accept).collect::<Vec<_>>());
    assert_eq!(
        stored.iter().map(|batch| (batch.first_offset.0, batch.last_offset.0)).collect::<Vec<_>>(),
        [(0, 6), (10, 18)]
    );
}

#[test]
fn markers_are_delivered_only_with_records() {
    let mut s = Scenario::new(CONFIG, &[]);
    let marker = |offset| LogBatch { is_marker: true, ..batch(offset, offset + 1) };
    s.log = vec![LogBatch { is_aborted: true, ..batch(0, 2) }, marker(2)];
    assert_eq!((s.fetch("a", 50), s.partition.in_flight()), (Vec::new(), range(3, 3)));
    s.log.extend([batch(3, 4), marker(4)]);
    assert_eq!(s.fetch("a", 50), [(3, 4, 1)]);
}

#[test]
fn a_held_record_below_the_log_start_does_not_block_new_ones() {
    let mut s = Scenario::new(CONFIG, &[]);
    s.log = vec![batch(0, 1)];
    assert_eq!(s.fetch("a", 1), [(0, 0, 1)]);
    s.log = vec![batch(5_000, 5_010)];
    s.partition.skip_deleted(Offset(5_000));
    assert_eq!(s.fetch("b", 50), [(5_000, 5_009, 1)]);
}

#[derive(Clone, Copy, Default)]
struct ModelRecord {
    /// The member that may acknowledge it, and the end of its lock.
    holder: Option<(usize, i64)>,
    is_acknowledging: bool,
    /// Its deliveries, as far as the current leader knows them.
    count: i16,
    /// A member was told that the record is accepted or rejected.
    is_final: bool,
    /// A write has tried to finish it, so it does not have to be delivered again.
    may_be_finished: bool,
    /// The share coordinator's delivery count and state.
    stored: Option<(i16, i8)>,
}

/// Members, a share coordinator that fails, and leaders that change.
struct Model {
    rng: fastrand::Rng,
    config: DeliveryConfig,
    planted: PlantedSharePartitionFaults,
    partition: SharePartition,
    log: Vec<LogBatch>,
    records: Vec<ModelRecord>,
    stored_start: Offset,
    writes: VecDeque<(WriteId, StateWrite)>,
    acknowledgements: BTreeMap<WriteId, Vec<Acknowledgement>>,
    dead_letters: Vec<(OffsetRange, i16)>,
    now_ms: i64,
}

impl Model {
    fn new(seed: u64, planted: PlantedSharePartitionFaults) -> Model {
        let mut rng = fastrand::Rng::with_seed(seed);
        let config = DeliveryConfig {
            delivery_limit: rng.i16(2..7),
            in_flight_max: rng.i64(10..60),
            has_dead_letter_topic: rng.bool(),
            ..CONFIG
        };
        let (mut log, mut end) = (Vec::new(), 0);
        while end < 200 {
            let start = end;
            end += rng.i64(1..9);
            log.push(LogBatch { is_aborted: rng.u8(..10) == 0, ..batch(start, end) });
        }
        let empty = StoredState { state_epoch: 0, start_offset: Offset(0), batches: Vec::new() };
        let partition =
            SharePartition::load(&empty, Offset(0), LeaderEpoch(0), config, planted).expect("an empty state is valid");
        let (records, (writes, acknowledgements, dead_letters)) =
            (vec![ModelRecord::default(); end as usize], Default::default());
        Model {
            rng,
            config,
            planted,
            partition,
            log,
            records,
            stored_start: Offset(0),
            writes,
            acknowledgements,
            dead_letters,
            now_ms: 0,
        }
    }

    fn records(&mut self, offsets: OffsetRange) -> &mut [ModelRecord] {
        &mut self.records[offsets.start.0 as usize..offsets.end.0 as usize]
    }

    fn fetch(&mut self, id: usize) {
        let limits = AcquireLimits {
            ranges_max: usize::MAX,
            max_records: self.rng.i64(1..20),
            batch_size: self.rng.i64(0..20),
            is_record_limit: self.rng.bool(),
        };
        let acquired = self.partition.acquire(&member(&id.to_string()), limits, &self.log, self.now_ms);
        assert!(
            !limits.is_record_limit
                || acquired.iter().map(|range| range.offsets.len()).sum::<i64>() <= limits.max_records
        );
        assert!(self.partition.in_flight().len() < self.config.in_flight_max + 9, "only one batch exceeds the limit");
        let (expires_ms, limit) = (self.now_ms + LOCK_MS, self.config.delivery_limit);
        for AcquiredRange { offsets, delivery_count } in acquired {
            assert!(!self.log.iter().any(|batch| batch.is_aborted && !batch.offsets.intersection(offsets).is_empty()));
            for record in self.records(offsets) {
                assert!(!record.is_final, "a record is delivered after its acknowledgement");
                assert!(record.holder.is_none() && !record.is_acknowledging, "a record has two holders");
                assert!(delivery_count == record.count + 1 && delivery_count <= limit);
                (record.holder, record.count) = (Some((id, expires_ms)), delivery_count);
            }
        }
    }

    /// Acknowledges a range that begins at a record in flight, usually as the member that holds it.
    fn acknowledge(&mut self, kinds: &[AcknowledgeType]) {
        let in_flight = self.partition.in_flight();
        if in_flight.is_empty() {
            return;
        }
        let start = self.rng.i64(in_flight.start.0..in_flight.end.0);
        let holder_of = |record: &ModelRecord| record.holder.filter(|_| !record.is_acknowledging).map(|(id, _)| id);
        let id = holder_of(&self.records[start as usize]).filter(|_| self.rng.u8(..10) > 0).unwrap_or(0);
        let offsets = OffsetRange::new(Offset(start), in_flight.end).prefix(self.rng.i64(1..6));
        let acknowledgement = Acknowledgement { offsets, kind: kinds[self.rng.usize(..kinds.len())] };
        let result = self.partition.acknowledge(&member(&id.to_string()), &[acknowledgement], self.now_ms);
        assert_eq!(
            result.is_ok(),
            self.records(offsets).iter().all(|record| holder_of(record) == Some(id)),
            "a record has two holders"
        );
        let expires_ms = self.now_ms + LOCK_MS;
        match result {
            Ok(Some(write)) => {
                self.records(offsets).iter_mut().for_each(|record| record.is_acknowledging = true);
                self.acknowledgements.insert(write, vec![acknowledgement]);
            }
            Ok(None) => self.records(offsets).iter_mut().for_each(|record| record.holder = Some((id, expires_ms))),
            Err(_) => {}
        }
    }

    fn drop_locks(&mut self, is_dropped: impl Fn(usize, i64) -> bool) {
        for record in self.records.iter_mut().filter(|record| !record.is_acknowledging) {
            record.holder.take_if(|(id, expires_ms)| is_dropped(*id, *expires_ms));
        }
    }

    /// A write that fails may have taken effect.
    fn store(&mut self, is_committed: bool) {
        let Some((id, write)) = self.writes.pop_front() else { return };
        if is_committed || self.rng.bool() {
            self.stored_start = self.stored_start.max(write.start_offset);
            for row in &write.batches {
                let state = Some((row.delivery_count, row.delivery_state));
                self.records(OffsetRange::new(row.first_offset, row.last_offset + 1))
                    .iter_mut()
                    .for_each(|r| r.stored = r.stored.max(state));
            }
        }
        let is_accepted = self.partition.on_written(id, is_committed);
        for Acknowledgement { offsets, kind } in self.acknowledgements.remove(&id).unwrap_or_default() {
            for record in self.records(offsets) {
                record.is_acknowledging = false;
                record.holder.take_if(|_| is_accepted);
                record.is_final |= is_accepted && kind != Release;
            }
        }
    }

    fn change_leader(&mut self) {
        let rows = self.records.iter().zip((0..).map(Offset)).filter_map(|(record, offset)| {
            let (delivery_count, delivery_state) = record.stored?;
            Some(StateBatch { first_offset: offset, last_offset: offset, delivery_state, delivery_count })
        });
        let stored = StoredState { state_epoch: 0, start_offset: self.stored_start, batches: rows.collect() };
        self.partition = SharePartition::load(&stored, self.stored_start, LeaderEpoch(0), self.config, self.planted)
            .expect("it is valid");
        (self.writes, self.acknowledgements, self.dead_letters) = Default::default();
        for record in &mut self.records {
            (record.holder, record.is_acknowledging, record.count) =
                (None, false, record.stored.map_or(0, |(count, _)| count));
        }
    }

    fn step(&mut self, has_faults: bool) {
        let id = self.rng.usize(..3);
        match self.rng.u8(..if has_faults { 32 } else { 28 }) {
            0..4 => self.fetch(id),
            4..14 => self.acknowledge(&[Accept, Accept, Accept, Release, Release, Reject, Gap, Renew]),
            14..25 => self.store(true),
            25 if !self.dead_letters.is_empty() => self.partition.archive(std::mem::take(&mut self.dead_letters)),
            25..28 => {
                self.now_ms += self.rng.i64(0..LOCK_MS / 3);
                let now_ms = self.now_ms;
                self.partition.expire_locks(now_ms);
                self.drop_locks(|_, expires_ms| expires_ms <= now_ms);
            }
            28 | 29 => self.store(false),
            30 => {
                self.partition.release_members(|member| member == id.to_string());
                self.drop_locks(|holder, _| holder == id);
            }
            _ => self.change_leader(),
        }
        for output in self.partition.take_outputs() {
            match output {
                Output::Write(id, write) => {
                    for row in write.batches.iter().filter(|row| row.delivery_state != 0) {
                        let records = self.records(OffsetRange::new(row.first_offset, row.last_offset + 1));
                        records.iter_mut().for_each(|record| record.may_be_finished = true);
                    }
                    self.writes.push_back((id, write));
                }
                Output::Failed(failed) => {
                    assert!(
                        failed.cause == FailureCause::Rejected || failed.delivery_count == self.config.delivery_limit
                    );
                    self.dead_letters.extend(failed.is_dead_letter.then_some((failed.offsets, failed.delivery_count)));
                }
                Output::LockExpired(..) => {}
            }
        }
        self.partition.check();
    }

    fn run(mut self) {
        (0..600).for_each(|_| self.step(true));
        let end = Offset(self.records.len() as i64);
        assert!(
            (0..50_000).any(|_| {
                self.step(false);
                self.partition.in_flight().start == end
            }),
            "the group is stuck"
        );
        for batch in self.log.clone().iter().filter(|batch| !batch.is_aborted) {
            assert!(self.records(batch.offsets).iter().all(|record| record.may_be_finished), "a record was forgotten");
        }
    }
}

#[test]
fn seeded_runs_agree_with_the_model() {
    (0..25).for_each(|seed| Model::new(seed, Default::default()).run());
}

#[test]
fn the_model_notices_each_planted_fault() {
    let none = PlantedSharePartitionFaults::default();
    for planted in [
        PlantedSharePartitionFaults { ignore_write_errors: Fault::ON, ..none },
        PlantedSharePartitionFaults { skip_stored_gaps: Fault::ON, ..none },
        PlantedSharePartitionFaults { expire_locks_early: Fault::ON, ..none },
    ] {
        let fails = |seed| std::panic::catch_unwind(|| Model::new(seed, planted).run()).is_err();
        assert!((0..20).any(fails), "{planted:?}");
    }
}

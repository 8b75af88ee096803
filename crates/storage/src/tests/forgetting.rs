//! Tests that forgetting idle producers saves memory and changes no decision.

use std::collections::BTreeSet;

use super::*;
use crate::{AppendError, AppendInfo, Forgetting, ForgottenFile, ProducerStates};

fn forget_all(log: &mut Log) {
    log.producers.pack_all();
    log.forget_idle_now(&mut None, Path::new(DIR));
}

/// Appends as the broker does, which first recalls a forgotten producer.
fn produce(log: &mut Log, bytes: &[u8], epoch: LeaderEpoch) -> Result<AppendInfo, ErrorCode> {
    let header = Batch::parse(bytes).expect("a valid batch").header;
    let origin = match header.is_control() {
        true => AppendOrigin::Marker { transaction_version: 1 },
        false => AppendOrigin::Client(Verification::Off),
    };
    if let Some(mut recall) = log.producers.begin_recall(header.producer_id).filter(|_| !header.is_control()) {
        let early = log.append_as_leader(bytes, epoch, origin, NOW);
        assert!(matches!(early, Err(AppendError::Refused(ErrorCode::KafkaStorageError))));
        recall.run();
        log.finish_recall(recall).expect("memory");
    }
    log.append_as_leader(bytes, epoch, origin, NOW).map_err(|error| match error {
        AppendError::Refused(code) => code,
        error => panic!("{error}"),
    })
}

struct Replica {
    disk: MemDisk,
    log: Log,
    forgetting: Option<Forgetting>,
}

/// Two replicas, of which the first leads.
struct Pair([Replica; 2]);

impl Pair {
    fn new() -> Pair {
        let replica = |disk: MemDisk| Replica { log: create(&disk, LogConfig::default()), disk, forgetting: None };
        Pair([MemDisk::new(), MemDisk::new()].map(replica))
    }

    fn replicate(&mut self) {
        let [Replica { log: leader, .. }, Replica { log: follower, .. }] = &mut self.0;
        while follower.end_offset() < leader.end_offset() {
            let bytes = leader.read(follower.end_offset(), 1 << 20, true, None).expect("in range").bytes();
            follower.append_as_follower(&bytes.expect("memory"), LeaderEpoch(i32::MAX), NOW).expect("the next batches");
        }
    }

    fn change_leader(&mut self) {
        self.0.swap(0, 1);
        let end = self.0[0].log.end_offset();
        self.0[1].log.truncate_to(end, Reason::Diverged, NOW).expect("memory");
    }
}

impl Replica {
    fn restart(&mut self, is_clean: bool) {
        if is_clean {
            self.log.close().expect("memory");
        }
        let evidence = if is_clean { Evidence::CleanShutdown } else { Evidence::SameBoot };
        (self.log, self.forgetting) = (open(&self.disk, &LogConfig::default(), evidence), None);
    }

    /// Replays the producers as after a repair. Returns whether that has found a difference.
    fn replay(&mut self) -> bool {
        let before = Vec::from_iter(self.log.producers.recall_all().expect("memory").entries());
        self.log.note_stale_producers(Offset(0)..Offset(1));
        let mut replay = self.log.begin_replay(NOW).expect("no damage");
        while let step = replay.run().expect("memory")
            && self.log.continue_replay(&mut replay, step).expect("memory")
        {}
        !self.log.producers.recall_all().expect("memory").entries().eq(before)
    }

    /// Begins or ends a worker's job, so that other steps come in between.
    fn advance_forgetting(&mut self, idle_ms: i64) {
        let Some(mut work) = self.forgetting.take() else {
            self.log.shrink_producers(i64::MAX, NOW);
            self.forgetting = self.log.begin_forgetting(idle_ms);
            return;
        };
        work.run(&mut ForgottenFile::create(&self.disk, Path::new(DIR)).expect("memory")).expect("memory");
        self.log.finish_forgetting(work).expect("memory");
    }
}

#[derive(Default)]
struct Client {
    epoch: i16,
    sequence: i32,
    /// The batches that it may still retry.
    in_flight: Vec<Vec<u8>>,
}

impl Client {
    /// Every third producer is transactional.
    fn next_batch(&mut self, id: i64, rng: &mut fastrand::Rng) -> Vec<u8> {
        let is_transactional = id % 3 == 0;
        match rng.u8(..20) {
            0..8 if !self.in_flight.is_empty() => return self.in_flight[rng.usize(..self.in_flight.len())].clone(),
            8..14 if is_transactional => {
                return end_txn_marker(id, self.epoch, ControlRecordType::Commit, 0, NOW.wall_ms);
            }
            14 => *self = Client { epoch: self.epoch + 1, ..Client::default() },
            _ => {}
        }
        let (producer_epoch, base_sequence) = (self.epoch, self.sequence);
        let spec = BatchSpec {
            producer_id: id,
            producer_epoch,
            base_sequence,
            transactional: is_transactional,
            ..BatchSpec::default()
        };
        let mut builder = BatchBuilder::new(spec);
        for _ in 0..rng.u8(1..4) {
            builder.append(NOW.wall_ms - rng.i64(0..3_600_000), None, Some(b"v"), &[]);
            self.sequence += 1;
        }
        self.in_flight.push(builder.build());
        self.in_flight.drain(..self.in_flight.len().saturating_sub(5));
        self.in_flight[self.in_flight.len() - 1].clone()
    }
}

/// One pair forgets at random, and must decide like a pair that forgets nothing.
#[test]
fn no_retry_is_stored_twice_and_no_new_batch_fails_because_its_producer_was_forgotten() {
    let mut recalled_duplicates = 0;
    for seed in 0..40 {
        let (mut rng, mut pairs, mut epoch) = (fastrand::Rng::with_seed(seed), [Pair::new(), Pair::new()], 0);
        let mut clients = Vec::from_iter((0..rng.usize(3..60)).map(|_| Client::default()));
        for step in 0..600 {
            let (index, is_clean) = (rng.usize(..2), rng.bool());
            match rng.u8(..100) {
                0..20 => pairs[0].0[index].advance_forgetting(if rng.u8(..5) == 0 { -1 } else { 0 }),
                20..35 => pairs.iter_mut().for_each(Pair::replicate),
                35..37 => {
                    pairs.iter_mut().filter(|_| is_clean).for_each(Pair::replicate);
                    pairs.iter_mut().for_each(Pair::change_leader);
                    epoch += 1;
                }
                37 => pairs.iter_mut().for_each(|pair| pair.0[index].restart(is_clean)),
                38 => {
                    for Replica { log, .. } in pairs.iter_mut().map(|pair| &mut pair.0[index]) {
                        log.roll(log.end_offset(), NOW).expect("memory");
                    }
                }
                39 => assert_eq!(pairs[0].0[index].replay(), pairs[1].0[index].replay(), "seed {seed}, step {step}"),
                _ => {
                    let id = rng.usize(..clients.len());
                    let bytes = clients[id].next_batch(id as i64, &mut rng);
                    let was_forgotten = pairs[0].0[0].log.producers.get(id as i64).is_none();
                    let [ours, right] = pairs.each_mut().map(|p| produce(&mut p.0[0].log, &bytes, LeaderEpoch(epoch)));
                    assert_eq!(ours, right, "seed {seed}, step {step}");
                    recalled_duplicates += usize::from(was_forgotten && ours.is_ok_and(|info| info.is_duplicate));
                }
            }
        }
        for index in 0..2 {
            let [ours, right] = pairs.each_ref().map(|pair| pair.0[index].log.producers.snapshot(Path::new(DIR)));
            assert!(ours == right, "seed {seed}: a snapshot lists the forgotten producers too");
        }
        let (bytes, mut stored) = (read_all(&mut pairs[0].0[0].log), BTreeSet::new());
        for header in Batches::new(&bytes).map(|batch| batch.expect("valid").header).filter(|h| !h.is_control()) {
            assert!(stored.insert((header.producer_id, header.producer_epoch, header.base_sequence)), "seed {seed}");
        }
    }
    assert!(recalled_duplicates > 200, "only {recalled_duplicates} retries came from forgotten producers");
}

fn log_with_producers(disk: &MemDisk, count: i64) -> Log {
    let mut log = create(disk, LogConfig::default());
    (0..count).for_each(|id| _ = produce(&mut log, &batch(id, 0, 1, 0), LeaderEpoch(0)).expect("a new producer"));
    log
}

#[test]
fn many_producers_take_little_memory_and_survive_a_start_that_cannot_hold_them() {
    let disk = MemDisk::new();
    let mut log = log_with_producers(&disk, 20_000);
    assert!(log.producer_bytes() < 20_000 * 12, "{}", log.producer_bytes());
    forget_all(&mut log);
    assert!(log.producer_bytes() < 20_000 / 4, "{}", log.producer_bytes());
    log.close().expect("memory");
    let stored = disk.files_with(Path::new(DIR), ".snapshot").pop().expect("a snapshot");
    let snapshot: protocol::messages::producer_snapshot::ProducerSnapshot =
        protocol::codec::decode_all(&stored[2..], 1).expect("Kafka's format");
    assert_eq!((snapshot.crc, snapshot.producer_entries.len()), (crc32c(&stored[6..]), 20_000));
    assert!(ProducerStates::parse_snapshot(&stored[..stored.len() - 46], Offset(20_000)).is_none());

    let options = OpenOptions {
        topic_id: None,
        evidence: Evidence::CleanShutdown,
        recovery_point: Offset(20_000),
        log_start_offset: Offset::NONE,
        epochs_checksum: None,
        now: NOW,
    };
    let disk: DiskRef = Arc::new(disk);
    let mut log = Log::open_all(&disk, &[(DIR.into(), options)], &LogConfig::default(), 1, 1_000).remove(0).unwrap();
    assert!(log.producer_bytes() < 20_000 / 4, "{}", log.producer_bytes());
    let retry = produce(&mut log, &batch(12_345, 0, 1, 0), LeaderEpoch(0)).expect("a duplicate");
    assert_eq!((retry.is_duplicate, retry.first_offset), (true, Offset(12_345)));
}

#[test]
fn forgotten_producers_expire_and_end_at_a_reset() {
    let mut log = log_with_producers(&MemDisk::new(), 10);
    forget_all(&mut log);
    log.expire_producers(Now { wall_ms: NOW.wall_ms + 86_399_999, ..NOW });
    assert_eq!((log.producers.forgotten_count(), log.producers.highest_id()), (10, Some(9)));
    log.expire_producers(Now { wall_ms: NOW.wall_ms + 86_400_000, ..NOW });
    assert!(!log.producers.has_forgotten());

    let mut log = log_with_producers(&MemDisk::new(), 10);
    forget_all(&mut log);
    for marker in crate::promotion::markers(&log, NOW) {
        log.append_as_leader(&marker, LeaderEpoch(0), AppendOrigin::Internal, NOW).expect("memory");
    }
    assert!(!produce(&mut log, &batch(3, 0, 1, 0), LeaderEpoch(0)).expect("a new producer").is_duplicate);
}

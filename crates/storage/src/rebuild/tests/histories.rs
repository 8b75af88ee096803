//! Random histories of a compacted log on replicas whose cleaners run at other times. One replica at a time is damaged
//! and rebuilt from another. A `read_committed` consumer of either must always end up with the producers' table.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use protocol::Offset;
use protocol::records::{BatchSpec, Batches, ControlRecordType, Scratch, end_txn_marker};
use protocol::time::Now;

use super::{DIR, RETENTION_MS, Replica, at, batch_of, remove_segment, table};
use crate::Log;
use crate::disk::Disk;
use crate::mem::MemDisk;
use crate::segment::base_of;

pub(super) const PRODUCERS: usize = 3;
const STEPS: u8 = 120;

/// Keys and values by offset.
pub(super) type Records = BTreeMap<Offset, (u8, Option<u8>)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    RemovedSegment,
    ShortenedSegment,
    FlippedBit,
    LostEnd,
    LostSnapshots,
    /// The producer state is replayed from the file's first batch on, as it is after a patch.
    Patch,
    /// An operator asks for the rebuild of an intact log.
    None,
}

impl Fault {
    fn apply(self, disk: &MemDisk, file: &Path, rng: &mut fastrand::Rng) {
        let bytes = disk.read(file).expect("memory");
        let is_later = |path: &PathBuf| {
            let is_numbered = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('0'));
            is_numbered && path.with_extension("log").as_path() > file
        };
        let is_snapshot = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "snapshot");
        let later = disk.paths().into_iter().filter(is_later);
        match self {
            Fault::RemovedSegment => remove_segment(disk, file),
            Fault::ShortenedSegment => disk.put(file, &bytes[..bytes.len() - rng.usize(1..60)]),
            Fault::LostEnd => later.for_each(|path| remove_segment(disk, &path)),
            Fault::LostSnapshots => later.filter(is_snapshot).for_each(|path| remove_segment(disk, &path)),
            Fault::FlippedBit => disk.flip_bits(file, bytes.len() - 1, 1),
            Fault::Patch | Fault::None => {}
        }
        if matches!(self, Fault::FlippedBit | Fault::None) {
            disk.put(Path::new(DIR).join("zwirn-damage"), b"");
        }
    }
}

#[derive(Default)]
struct Producer {
    id: i64,
    sequence: i32,
    /// The records of its open transaction.
    open: Records,
}

pub(super) struct History {
    pub rng: fastrand::Rng,
    /// The first one leads. The others are at most one batch behind.
    pub replicas: Vec<Replica>,
    /// The step at which each cleaner runs again.
    pub cleans_from: Vec<u8>,
    producers: [Producer; PRODUCERS],
    pub committed: Records,
    /// The key of each record, and the offsets from the record to the end of its transaction.
    pub spans: Vec<(u8, Range<Offset>)>,
    keys: u8,
    step: u8,
}

impl History {
    pub fn new(seed: u64, replicas: usize) -> History {
        let mut rng = fastrand::Rng::with_seed(seed);
        History {
            replicas: (0..replicas).map(|_| Replica::new(true)).collect(),
            cleans_from: (0..replicas).map(|index| if index == 0 { 0 } else { rng.u8(..STEPS) }).collect(),
            producers: std::array::from_fn(|id| Producer { id: id as i64, ..Producer::default() }),
            committed: Records::new(),
            spans: Vec::new(),
            keys: rng.u8(4..40),
            step: 0,
            rng,
        }
    }

    pub fn now(&self) -> Now {
        at(i64::from(self.step) * RETENTION_MS / 3)
    }

    pub fn replicate(&mut self) {
        let (leader, followers) = self.replicas.split_first_mut().expect("it has a leader");
        followers.iter_mut().for_each(|follower| follower.follow(leader));
        self.replicas.iter_mut().for_each(|replica| replica.log.on_high_watermark(replica.log.end_offset()));
    }

    fn produce(&mut self) {
        let (now, rng) = (self.now(), &mut self.rng);
        let record = |_| (rng.u8(..self.keys), rng.bool().then_some(self.step));
        let records: Vec<_> = (0..1 + self.step % 3).map(record).collect();
        let (spec, target) = match self.producers.get_mut(rng.usize(..PRODUCERS + 2)) {
            Some(Producer { id, sequence, open }) => {
                let (producer_id, base_sequence) = (*id, *sequence);
                *sequence += records.len() as i32;
                let spec = BatchSpec { producer_id, producer_epoch: 0, base_sequence, ..BatchSpec::default() };
                (BatchSpec { transactional: true, ..spec }, open)
            }
            None => (BatchSpec::default(), &mut self.committed),
        };
        let numbered = (self.replicas[0].log.end_offset().0..).map(Offset).zip(records.iter().copied());
        self.spans.extend(numbered.clone().map(|(offset, (key, _))| (key, offset..offset + 1)));
        target.extend(numbered);
        self.replicas[0].append(&batch_of(spec, &records, now));
    }

    pub fn end_transaction(&mut self, index: usize) {
        let (records, id) = (std::mem::take(&mut self.producers[index].open), self.producers[index].id);
        if records.is_empty() {
            return;
        }
        let kind = if self.rng.bool() { ControlRecordType::Commit } else { ControlRecordType::Abort };
        records.keys().for_each(|offset| {
            let index = self.spans.partition_point(|(_, span)| span.start < *offset);
            self.spans[index].1.end = self.replicas[0].log.end_offset() + 1;
        });
        self.committed.extend(records.into_iter().filter(|_| kind == ControlRecordType::Commit));
        let marker = end_txn_marker(id, 0, kind, 0, self.now().wall_ms);
        self.replicas[0].append(&marker);
        if self.rng.u8(..4) == 0 {
            self.producers[index] = Producer { id: id + PRODUCERS as i64, ..Producer::default() };
        }
    }

    fn clean(&mut self, index: usize) {
        let (now, replica) = (self.now(), &mut self.replicas[index]);
        if self.step >= self.cleans_from[index] && self.rng.bool() {
            replica.log.expire_producers(now);
            replica.compact_all(now);
        }
        if self.rng.u8(..40) == 0 {
            self.cleans_from[index] = self.step + self.rng.u8(..80);
        }
    }

    pub fn advance(&mut self, step: u8) {
        self.step = step;
        self.replicate();
        (0..self.replicas.len()).for_each(|index| self.clean(index));
        match self.rng.usize(..4 * PRODUCERS) {
            index if index < PRODUCERS => self.end_transaction(index),
            _ => self.produce(),
        }
    }

    fn damage_and_repair(&mut self) -> Fault {
        use Fault::*;
        let fault =
            [RemovedSegment, ShortenedSegment, FlippedBit, LostEnd, LostSnapshots, Patch, None][self.rng.usize(..7)];
        if fault == LostEnd {
            self.replicate();
        }
        let (now, rng) = (self.now(), &mut self.rng);
        let [first, second] = &mut self.replicas[..] else { panic!("two replicas") };
        let (damaged, source) = if rng.bool() { (first, second) } else { (second, first) };
        let Some(file) = rng.choice(damaged.sealed_files()) else { return None };
        let cleaned_upto = damaged.log.cleaned_upto();
        damaged.restart(|disk| fault.apply(disk, &file, rng));
        damaged.log.set_cleaned_upto(cleaned_upto);
        damaged.log.check_for_lost_end(fault == LostEnd);
        if fault == LostEnd {
            damaged.follow(source);
        } else if fault == Patch {
            let base = base_of(&file.file_name().expect("a file").to_string_lossy(), "log").expect("a segment");
            damaged.log.note_stale_producers(base..base + 1);
        }
        damaged.log.on_caught_up(now);
        assert!(!damaged.rebuild_from(&source.log, now), "the source has all records");
        fault
    }

    fn check(&mut self, context: &str) {
        self.replicate();
        let expected = table(self.committed.values().copied());
        let open = self.producers.iter().filter_map(|producer| producer.open.keys().next()).min().copied();
        for replica in &mut self.replicas {
            let end = replica.log.end_offset();
            assert_eq!(table(replica.committed().into_values()), expected, "{context}");
            assert_eq!(replica.log.last_stable_offset(end), open.unwrap_or(end), "{context}");
        }
    }
}

impl Replica {
    /// A pass that is not due still drops the tombstones and markers that have expired.
    pub(super) fn compact_all(&mut self, now: Now) {
        self.log.set_cleaned_upto(self.log.cleaned_upto().map(|_| Offset(0)));
        self.compact(now);
    }

    /// The records that a `read_committed` consumer gets. Each transactional batch follows its producer's next marker.
    pub(super) fn committed(&mut self) -> Records {
        let (mut committed, mut open, mut offset) =
            (Records::new(), BTreeMap::<i64, Records>::new(), self.log.log_start_offset());
        while offset < self.log.end_offset() {
            for batch in Batches::new(&self.bytes_from(offset)).flatten() {
                let (header, id) = (batch.header, batch.header.producer_id);
                offset = header.next_offset();
                if !header.is_control() {
                    let target = if header.is_transactional() { open.entry(id).or_default() } else { &mut committed };
                    for record in batch.records(&mut Scratch::default()).expect("readable").flatten() {
                        target.insert(record.offset, (record.key.expect("keyed")[0], record.value.map(|v| v[0])));
                    }
                } else if let Some((kind, _)) = Log::marker_of(batch.bytes) {
                    committed
                        .extend(open.remove(&id).filter(|_| kind == ControlRecordType::Commit).unwrap_or_default());
                }
            }
        }
        committed
    }
}

fn run(seed: u64) {
    let mut history = History::new(seed, 2);
    for step in 0..STEPS {
        history.advance(step);
        if history.rng.u8(..15) == 0 {
            let fault = history.damage_and_repair();
            history.check(&format!("seed {seed}, step {step}, {fault:?}"));
        }
    }
    (0..PRODUCERS).for_each(|index| history.end_transaction(index));
    history.check(&format!("seed {seed}, at the end"));
}

#[test]
fn consumers_of_both_replicas_end_up_with_the_committed_table() {
    (0..80).for_each(run);
}

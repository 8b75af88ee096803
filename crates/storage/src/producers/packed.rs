//! Idle producers, encoded in blocks. One that has written a single batch takes about 10 bytes.
//!
//! A block lists producers in the order of their ids, and holds each number as a varint of its difference from the one before. A change
//! replaces the block, so the copies of a state that snapshots and workers use share all blocks. No packed producer has an open transaction.

use std::ops::RangeInclusive;
use std::sync::Arc;

use protocol::Offset;
use protocol::wire::Reader;

use super::{ProducedBatch, Producer, ProducerEntry};

/// A look-up decodes one block, and a change encodes it again.
const BLOCK_PRODUCERS_MAX: usize = 64;
/// The counts of an `Arc`, and the allocator's header and rounding.
const ALLOCATION_BYTES: usize = 40;

/// An entry's first byte has the number of its batches, and says which of the fields that most producers lack follow.
const BATCH_COUNT: u8 = 0x07;
const HAS_EPOCH: u8 = 0x08;
const HAS_MARKER: u8 = 0x10;

/// A block's summary, which is read without decoding the block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Summary {
    pub first_id: i64,
    pub last_id: i64,
    /// The range of the producers' last timestamps, by which they expire.
    pub oldest_ms: i64,
    pub newest_ms: i64,
    pub count: usize,
}

impl Summary {
    pub fn ids(&self) -> RangeInclusive<i64> {
        self.first_id..=self.last_id
    }
}

#[derive(Clone, Debug)]
pub(super) struct Block {
    pub summary: Summary,
    /// None of its producers has written since this time of the monotonic clock.
    pub idle_since_ms: i64,
    pub bytes: Arc<[u8]>,
}

impl Block {
    pub fn producers(&self) -> Decoder<'_> {
        Decoder::new(&self.bytes)
    }

    pub fn memory_bytes(&self) -> usize {
        self.bytes.len() + ALLOCATION_BYTES
    }
}

/// Invariants: the blocks' ranges of ids ascend and do not overlap; no block is empty; `count` and `block_bytes` are their sums.
#[derive(Clone, Debug, Default)]
pub(super) struct Packed {
    blocks: Vec<Block>,
    count: usize,
    block_bytes: usize,
}

impl Packed {
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn blocks(&self) -> &[Block] {
        &self.blocks
    }

    /// The memory that a copy shares.
    pub fn block_bytes(&self) -> usize {
        self.block_bytes
    }

    pub fn list_bytes(&self) -> usize {
        self.blocks.capacity() * size_of::<Block>()
    }

    pub fn iter(&self) -> impl Iterator<Item = Producer> {
        self.blocks.iter().flat_map(Block::producers)
    }

    fn index_of(&self, id: i64) -> Option<usize> {
        let index = self.blocks.partition_point(|block| block.summary.last_id < id);
        self.blocks.get(index).filter(|block| block.summary.ids().contains(&id)).map(|_| index)
    }

    pub fn get(&self, id: i64) -> Option<ProducerEntry> {
        self.blocks[self.index_of(id)?].producers().find_id(id)
    }

    pub fn remove(&mut self, id: i64) -> Option<ProducerEntry> {
        let (entry, index) = (self.get(id)?, self.index_of(id)?);
        let block = &self.blocks[index];
        let others: Vec<Producer> = block.producers().filter(|(other, _)| *other != id).collect();
        self.replace(index, &others, block.idle_since_ms);
        Some(entry)
    }

    /// Of two producers with the same id, the later one stays.
    pub fn insert(&mut self, mut producers: Vec<Producer>, idle_since_ms: i64) {
        producers.sort_by_key(|(id, _)| *id);
        while let Some((highest, _)) = producers.last() {
            let index = self.blocks.partition_point(|block| block.summary.first_id <= *highest).saturating_sub(1);
            let block = self.blocks.get(index);
            let first_id = block.filter(|_| index > 0).map_or(i64::MIN, |block| block.summary.first_id);
            let mut merged: Vec<Producer> = block.into_iter().flat_map(Block::producers).collect();
            merged.extend(producers.drain(producers.partition_point(|(id, _)| *id < first_id)..));
            merged.sort_by_key(|(id, _)| *id);
            merged.dedup_by(|later, kept| {
                let is_same = later.0 == kept.0;
                if is_same {
                    std::mem::swap(later, kept);
                }
                is_same
            });
            self.replace(index, &merged, idle_since_ms);
        }
    }

    /// Replaces the block at `index`, if there is one, with as many as these producers need.
    fn replace(&mut self, index: usize, producers: &[Producer], idle_since_ms: i64) {
        // Most ids ascend, so the last block is the one that grows. Others split evenly, which leaves room in both parts.
        let parts = producers.len().div_ceil(BLOCK_PRODUCERS_MAX).max(1);
        let is_last = index + 1 >= self.blocks.len();
        let size = if is_last { BLOCK_PRODUCERS_MAX } else { producers.len().div_ceil(parts).max(1) };
        let block = |(summary, bytes): (Summary, Vec<u8>)| Block { summary, idle_since_ms, bytes: bytes.into() };
        let new: Vec<Block> = producers.chunks(size).map(encode).map(block).collect();
        self.count += producers.len();
        self.block_bytes += new.iter().map(Block::memory_bytes).sum::<usize>();
        for old in self.blocks.splice(index..self.blocks.len().min(index + 1), new) {
            self.count -= old.summary.count;
            self.block_bytes -= old.memory_bytes();
        }
    }

    /// `keep` may replace a block with one that has fewer of its producers.
    pub fn retain_blocks(&mut self, keep: impl FnMut(&mut Block) -> bool) {
        self.blocks.retain_mut(keep);
        self.blocks.shrink_to_fit();
        self.count = self.blocks.iter().map(|block| block.summary.count).sum();
        self.block_bytes = self.blocks.iter().map(Block::memory_bytes).sum();
    }

    /// Removes the producers whose last timestamp is below `before_ms`, apart from those that `must_stay`.
    pub fn expire(&mut self, before_ms: i64, must_stay: impl Fn(i64) -> bool) {
        self.retain_blocks(|block| {
            if block.summary.oldest_ms >= before_ms {
                return true;
            }
            let stays = |(id, entry): &Producer| entry.last_timestamp >= before_ms || must_stay(*id);
            let others: Vec<Producer> = block.producers().filter(stays).collect();
            if (1..block.summary.count).contains(&others.len()) {
                let (summary, bytes) = encode(&others);
                (block.summary, block.bytes) = (summary, bytes.into());
            }
            !others.is_empty()
        });
    }
}

/// The last id, offset and timestamp in a block so far.
#[derive(Default)]
struct Previous {
    id: i64,
    offset: i64,
    timestamp: i64,
}

/// `producers` is sorted and not empty.
pub(super) fn encode(producers: &[Producer]) -> (Summary, Vec<u8>) {
    let (mut out, mut previous) = (Vec::with_capacity(16 * producers.len()), Previous::default());
    let (mut oldest_ms, mut newest_ms) = (i64::MAX, i64::MIN);
    let step = |previous: &mut i64, value: i64| value.wrapping_sub(std::mem::replace(previous, value));
    for (id, entry) in producers {
        assert!(entry.current_txn_first_offset.is_none(), "producer {id} is packed with an open transaction");
        let has_marker = entry.coordinator_epoch != -1
            || entry.batches.back().is_none_or(|last| last.timestamp != entry.last_timestamp);
        out.push(
            entry.batches.len() as u8
                | if entry.epoch != 0 { HAS_EPOCH } else { 0 }
                | if has_marker { HAS_MARKER } else { 0 },
        );
        put(&mut out, step(&mut previous.id, *id));
        if entry.epoch != 0 {
            put(&mut out, entry.epoch.into());
        }
        let mut sequence = 0;
        for batch in &entry.batches {
            put(&mut out, step(&mut sequence, batch.last_sequence.into()));
            put(&mut out, batch.offset_delta.into());
            put(&mut out, step(&mut previous.offset, batch.last_offset.0));
            put(&mut out, step(&mut previous.timestamp, batch.timestamp));
        }
        if has_marker {
            put(&mut out, entry.coordinator_epoch.into());
            put(&mut out, step(&mut previous.timestamp, entry.last_timestamp));
        }
        (oldest_ms, newest_ms) = (oldest_ms.min(entry.last_timestamp), newest_ms.max(entry.last_timestamp));
    }
    (Summary { first_id: producers[0].0, last_id: previous.id, oldest_ms, newest_ms, count: producers.len() }, out)
}

fn put(out: &mut Vec<u8>, value: i64) {
    let mut zigzag = ((value << 1) ^ (value >> 63)) as u64;
    while zigzag >= 0x80 {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    out.push(zigzag as u8);
}

pub(super) struct Decoder<'a> {
    reader: Reader<'a>,
    previous: Previous,
}

impl<'a> Decoder<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Decoder { reader: Reader::new(bytes), previous: Previous::default() }
    }

    pub fn find_id(mut self, id: i64) -> Option<ProducerEntry> {
        let mut entry = ProducerEntry::UNKNOWN;
        let found = std::iter::from_fn(|| self.read_into(&mut entry)).find(|found| *found >= id);
        (found == Some(id)).then_some(entry)
    }

    fn read_into(&mut self, entry: &mut ProducerEntry) -> Option<i64> {
        let Decoder { reader, previous } = self;
        let flags = reader.i8().ok()? as u8;
        let mut add = |sum: &mut i64| {
            *sum = sum.wrapping_add(reader.varlong().ok()?);
            Some(*sum)
        };
        let id = add(&mut previous.id)?;
        entry.epoch = if flags & HAS_EPOCH != 0 { add(&mut 0)? as i16 } else { 0 };
        entry.batches.clear();
        let mut sequence = 0;
        for _ in 0..flags & BATCH_COUNT {
            entry.batches.push_back(ProducedBatch {
                last_sequence: add(&mut sequence)? as i32,
                offset_delta: add(&mut 0)? as i32,
                last_offset: Offset(add(&mut previous.offset)?),
                timestamp: add(&mut previous.timestamp)?,
            });
        }
        (entry.coordinator_epoch, entry.last_timestamp) = match flags & HAS_MARKER {
            0 => (-1, previous.timestamp),
            _ => (add(&mut 0)? as i32, add(&mut previous.timestamp)?),
        };
        Some(id)
    }
}

impl Iterator for Decoder<'_> {
    type Item = Producer;

    fn next(&mut self) -> Option<Producer> {
        let mut entry = ProducerEntry::UNKNOWN;
        Some((self.read_into(&mut entry)?, entry))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn any_entry(rng: &mut fastrand::Rng) -> ProducerEntry {
        let mut entry = ProducerEntry { epoch: rng.i16(-1..2) * rng.i16(0..), ..ProducerEntry::UNKNOWN };
        for _ in 0..rng.usize(0..=5) {
            let (last_offset, timestamp) = (Offset(rng.i64(..)), rng.i64(..));
            let batch = ProducedBatch { last_sequence: rng.i32(..), last_offset, offset_delta: rng.i32(..), timestamp };
            entry.batches.push_back(batch);
            entry.last_timestamp = timestamp;
        }
        if rng.bool() {
            (entry.coordinator_epoch, entry.last_timestamp) = (rng.i32(-1..2), rng.i64(..));
        }
        entry
    }

    #[test]
    fn blocks_behave_like_a_map() {
        for seed in 0..10 {
            let (mut rng, mut packed, mut model) = (fastrand::Rng::with_seed(seed), Packed::default(), BTreeMap::new());
            for _ in 0..40 {
                let id = |rng: &mut fastrand::Rng| if rng.u8(..20) == 0 { rng.i64(..) } else { rng.i64(0..600) };
                let new: Vec<Producer> = (0..rng.usize(..80)).map(|_| (id(&mut rng), any_entry(&mut rng))).collect();
                model.extend(new.clone());
                packed.insert(new, 0);
                for id in (0..10).map(|_| id(&mut rng)) {
                    assert_eq!(packed.remove(id), model.remove(&id), "seed {seed}");
                }
                if rng.u8(..8) == 0 {
                    let before_ms = rng.i64(..);
                    packed.expire(before_ms, |id| id % 7 == 0);
                    model.retain(|id, entry| entry.last_timestamp >= before_ms || id % 7 == 0);
                }
                assert_eq!(packed.len(), model.len(), "seed {seed}");
                assert!(packed.iter().eq(model.clone()), "seed {seed}");
            }
        }
    }
}

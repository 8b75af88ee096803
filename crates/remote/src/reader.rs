//! Reads and searches one segment through the cache.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use protocol::Offset;
use protocol::records::{Batch, BatchHeader};
use storage::{AbortedTxn, EpochEntry, TimestampOffset};

use crate::LargeBatch;
use crate::cache::{Cache, CacheKey, Part};
use crate::indexes::{self, Hints};
use crate::keys::Object;
use crate::manifest::Index;
use crate::objects::SegmentObjects;
use crate::scan::{Block, BlockSource, Boundary, Scanner};
use crate::{ErrorKind, ObjectStore, RemoteSegment, StoreError};

/// A segment remembers where this many reads have ended.
const CURSORS_MAX: usize = 32;
/// A read allocates at most this much before it has seen the batches.
const RESERVED_BYTES_MAX: u64 = 16 << 20;
/// A read also needs the header behind its last batch.
const LOOK_AHEAD_BYTES: u64 = 4096;

/// The cached value of [`Part::Manifest`].
struct OpenSegment {
    objects: SegmentObjects,
    /// The ends of the latest reads. A sequential reader continues there, so it needs neither the offset index nor the
    /// block before its position.
    cursors: Mutex<VecDeque<Boundary>>,
}

pub(crate) struct SegmentReader<'a> {
    store: &'a dyn ObjectStore,
    cache: &'a Cache,
    segment: &'a RemoteSegment,
    open: Arc<OpenSegment>,
    block_bytes: u64,
}

fn key(segment: &RemoteSegment, part: Part) -> CacheKey {
    CacheKey { partition: segment.key, segment: segment.id, part }
}

impl<'a> SegmentReader<'a> {
    /// `open` runs if the cache lacks the manifest.
    pub fn new(
        store: &'a dyn ObjectStore,
        cache: &'a Cache,
        segment: &'a RemoteSegment,
        block_bytes: u64,
        open: impl FnOnce() -> Result<SegmentObjects, StoreError>,
    ) -> Result<SegmentReader<'a>, StoreError> {
        let open = cache.get(key(segment, Part::Manifest), || {
            let objects = open()?;
            let bytes = objects.heap_bytes() + CURSORS_MAX * size_of::<Boundary>();
            Ok((OpenSegment { objects, cursors: Mutex::default() }, bytes))
        })?;
        if open.objects.size() != u64::from(segment.size) {
            let error = StoreError::damaged("the manifest describes a segment of another size");
            return Err(error.about(open.objects.keys.name(Object::Manifest)));
        }
        let block_bytes = open.objects.block_bytes(block_bytes);
        Ok(SegmentReader { store, cache, segment, open, block_bytes })
    }

    /// Appends batches to `bytes` and their headers to `headers`. The batches before an error are intact. `is_salvage` also finds those
    /// in a block that is cut short or has a damaged chunk. A first batch above `batch_bytes_max` is returned unread.
    pub fn read(
        &self,
        (offset, upto): (Offset, Offset),
        (bytes_max, batch_bytes_max): (u32, usize),
        is_salvage: bool,
        bytes: &mut Vec<u8>,
        headers: &mut Vec<BatchHeader>,
    ) -> Result<Option<LargeBatch>, StoreError> {
        let exact_bytes = self.exact_bytes(offset, bytes_max);
        let mut blocks = CachedBlocks { reader: self, current: None, is_salvage, exact_bytes };
        let mut scanner = Scanner::new(self.segment, self.name(Object::Log), &mut blocks);
        let mut next = self.seek(&mut scanner, offset, Part::OffsetIndex)?;
        if let Some(header) = next.filter(|header| header.base_offset >= upto) {
            // Damage must not pass for the end of the wanted range.
            return scanner.take(&header, None).map(|()| None);
        }
        let first_bytes = next.map_or(0, |header| header.size());
        if first_bytes > batch_bytes_max {
            return Ok(Some(LargeBatch { bytes: first_bytes }));
        }
        let left = self.open.objects.size().saturating_sub(scanner.boundary().at);
        bytes.reserve(left.min(u64::from(bytes_max).min(RESERVED_BYTES_MAX).max(first_bytes as u64)) as usize);
        while let Some(header) = next.filter(|header| header.base_offset < upto) {
            if !headers.is_empty() && bytes.len() + header.size() > bytes_max as usize {
                break;
            }
            scanner.take(&header, Some(bytes))?;
            headers.push(header);
            next = scanner.peek()?;
        }
        let end = scanner.boundary();
        if next.is_none() {
            blocks.release();
        } else if !headers.is_empty() {
            let mut cursors = self.cursors();
            cursors.retain(|cursor| *cursor != end);
            cursors.truncate(CURSORS_MAX - 1);
            cursors.push_front(end);
        }
        Ok(None)
    }

    /// A reader that continues in a block which the cache has evicted would lose it again. It gets only the bytes that it needs.
    fn exact_bytes(&self, offset: Offset, bytes_max: u32) -> Option<u64> {
        let at = self.cursors().iter().find(|cursor| cursor.offset == offset)?.at;
        let is_evicted = !self.cache.has(key(self.segment, Part::Block(at - at % self.block_bytes)));
        (is_evicted && self.open.objects.manifest.is_plain()).then_some(u64::from(bytes_max) + LOOK_AHEAD_BYTES)
    }

    /// Loads the block of an offset and the next one.
    pub fn read_ahead(&self, offset: Offset) -> Result<(), StoreError> {
        let at = match self.known_start(offset) {
            Some(boundary) => boundary.at,
            None => {
                self.hints(Part::OffsetIndex)?.positions_before(self.segment.start, offset).next().map_or(0, |e| e.1)
            }
        };
        let (first, size) = (at - at % self.block_bytes, self.open.objects.size());
        for start in [first, first + self.block_bytes].into_iter().filter(|start| *start < size) {
            let bytes = self.block_bytes.min(size - start) as usize;
            self.cache.prefetch(key(self.segment, Part::Block(start)), bytes, || self.load_block(start))?;
        }
        Ok(())
    }

    pub fn search(&self, timestamp: i64, from: Offset) -> Result<Option<TimestampOffset>, StoreError> {
        let mut blocks = CachedBlocks { reader: self, current: None, is_salvage: false, exact_bytes: None };
        let mut scanner = Scanner::new(self.segment, self.name(Object::Log), &mut blocks);
        let mut next = self.seek_time(&mut scanner, timestamp, from)?;
        let mut bytes = Vec::new();
        while let Some(header) = next {
            let is_candidate = header.max_timestamp >= timestamp;
            bytes.clear();
            scanner.take(&header, is_candidate.then_some(&mut bytes))?;
            // A batch that compaction has emptied keeps its timestamp. As in a local search, records that do not decode
            // despite a valid checksum are passed over.
            if is_candidate
                && let Some((timestamp, offset)) =
                    storage::find_record_in(&Batch { header, bytes: &bytes }, |(time, offset)| {
                        time >= timestamp && offset >= from
                    })
            {
                let leader_epoch = Some(header.partition_leader_epoch).filter(|epoch| epoch.is_known());
                return Ok(Some(TimestampOffset { timestamp, offset, leader_epoch }));
            }
            next = scanner.peek()?;
        }
        Ok(None)
    }

    pub fn aborted(&self) -> Result<Arc<[AbortedTxn]>, StoreError> {
        let load = || {
            let [index] = self.open.objects.indexes(self.store, [Index::Transactions])?;
            let snapshot = || self.open.objects.indexes(self.store, [Index::Snapshot]).map(|[snapshot]| snapshot);
            let txns = indexes::parse_aborted(&index, self.segment, snapshot)
                .map_err(|e| e.about(self.name(Object::Indexes)))?;
            let bytes = size_of_val(&txns[..]);
            Ok((Arc::<[AbortedTxn]>::from(txns), bytes))
        };
        self.cache.get(key(self.segment, Part::Aborted), load).map(Arc::unwrap_or_clone)
    }

    pub fn end_state(&self) -> Result<(Vec<EpochEntry>, Vec<u8>), StoreError> {
        let [snapshot, epochs] = self.open.objects.indexes(self.store, [Index::Snapshot, Index::Epochs])?;
        let epochs = indexes::parse_epochs(&epochs, self.segment).map_err(|e| e.about(self.name(Object::Indexes)))?;
        Ok((epochs, snapshot))
    }

    /// Moves to the first batch that ends after `offset`. `part` names the cached indexes to use.
    fn seek(&self, scanner: &mut Scanner, offset: Offset, part: Part) -> Result<Option<BatchHeader>, StoreError> {
        let known = self.known_start(offset);
        scanner.move_to(known.unwrap_or(Boundary::start_of(self.segment)));
        if known.is_none() {
            for (entry_offset, at) in self.hints(part)?.positions_before(self.segment.start, offset) {
                if scanner.move_to_entry(entry_offset, at)? {
                    break;
                }
            }
        }
        scanner.skip_to(offset)
    }

    /// Moves to a batch before which no record at or after `from` reaches the timestamp.
    fn seek_time(
        &self,
        scanner: &mut Scanner,
        timestamp: i64,
        from: Offset,
    ) -> Result<Option<BatchHeader>, StoreError> {
        let part = Part::OffsetAndTimeIndex;
        if self.open.objects.size() > self.block_bytes {
            let hints = self.hints(part)?;
            for (time, offset) in hints.offsets_before(self.segment.start, timestamp).filter(|entry| entry.1 > from) {
                match self.seek(scanner, offset, part) {
                    Ok(Some(header)) if header.max_timestamp == time => return Ok(Some(header)),
                    Err(error) if error.kind != ErrorKind::Damaged => return Err(error),
                    _ => {}
                }
            }
        }
        self.seek(scanner, from, part)
    }

    /// A place from which a scan reaches an offset as cheaply as it would with the offset index.
    fn known_start(&self, offset: Offset) -> Option<Boundary> {
        let cursor = self.cursors().iter().copied().find(|cursor| cursor.offset == offset);
        let is_near_start = offset <= self.segment.start || self.open.objects.size() <= self.block_bytes;
        cursor.or(is_near_start.then(|| Boundary::start_of(self.segment)))
    }

    /// The log can be read without its indexes, so damaged or missing ones count as empty.
    fn hints(&self, part: Part) -> Result<Arc<Hints>, StoreError> {
        let objects = &self.open.objects;
        let load = || {
            let [offsets, times] = match part {
                Part::OffsetIndex => objects.indexes(self.store, [Index::Offset]).map(|[index]| [index, Vec::new()])?,
                _ => objects.indexes(self.store, [Index::Offset, Index::Time])?,
            };
            let hints = Hints::new(offsets, times);
            let bytes = hints.heap_bytes();
            Ok((hints, bytes))
        };
        match self.cache.get(key(self.segment, part), load) {
            Err(error) if matches!(error.kind, ErrorKind::Damaged | ErrorKind::NotFound) => Ok(Arc::default()),
            result => result,
        }
    }

    fn load_block(&self, start: u64) -> Result<(Vec<u8>, usize), StoreError> {
        let block = self.open.objects.block(self.store, start, self.block_bytes)?;
        let bytes = block.capacity();
        Ok((block, bytes))
    }

    fn cursors(&self) -> MutexGuard<'_, VecDeque<Boundary>> {
        self.open.cursors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn name(&self, object: Object) -> String {
        self.open.objects.keys.name(object)
    }
}

struct CachedBlocks<'a> {
    reader: &'a SegmentReader<'a>,
    current: Option<CacheKey>,
    /// Salvaged blocks bypass the cache.
    is_salvage: bool,
    /// The next request has this size, and bypasses the cache.
    exact_bytes: Option<u64>,
}

impl CachedBlocks<'_> {
    /// Tells the cache that this reader has finished its current block.
    fn release(&mut self) {
        if let Some(key) = self.current.take() {
            self.reader.cache.release(key);
        }
    }
}

impl BlockSource for CachedBlocks<'_> {
    fn block_at(&mut self, at: u64) -> Result<Block, StoreError> {
        self.release();
        let SegmentReader { open, store, block_bytes, .. } = self.reader;
        let start = at - at % block_bytes;
        if self.is_salvage {
            return Ok(Block { start, bytes: Arc::new(open.objects.salvage_block(*store, start, *block_bytes)?) });
        }
        if let Some(len) = self.exact_bytes.filter(|len| len < block_bytes) {
            // The first batch may exceed the read's limit.
            self.exact_bytes = Some(2 * len);
            return Ok(Block { start: at, bytes: Arc::new(open.objects.block(*store, at, len)?) });
        }
        let key = *self.current.insert(key(self.reader.segment, Part::Block(start)));
        Ok(Block { start, bytes: self.reader.cache.get(key, || self.reader.load_block(start))? })
    }
}

//! Uploads, verifies, reads and deletes segments.

use std::ops::Range;
use std::sync::Arc;

use protocol::records::BatchHeader;
use protocol::{Offset, PartitionKey};
use storage::placeholder::is_placeholder;
use storage::{AbortedTxn, EpochEntry, ExportedSegment, LocalBatches, TimestampOffset};

use crate::cache::Cache;
use crate::counting::CountingStore;
use crate::keys::{Object, ObjectKeys, partition_folder};
use crate::objects::SegmentObjects;
use crate::reader::SegmentReader;
use crate::{Depth, ErrorKind, KeyRing, ObjectStore, RemoteSegment, RequestCounts, StoreError, upload, verify};

/// Readers fetch the log in blocks, whose size lets the cache hold this many within the limits below.
const CACHED_BLOCKS: u64 = 16;
/// Small blocks need a smaller cache for the same number of readers.
const CACHED_BLOCKS_MAX: u64 = 32;
const BLOCK_BYTES_MIN: u64 = 64 << 10;
const BLOCK_BYTES_MAX: u64 = 4 << 20;
/// Further ranges of placeholders in one segment extend the last one.
const PLACEHOLDERS_MAX: usize = 4096;
/// S3 lists and deletes at most this many objects with one request.
const LISTED_OBJECTS_MAX: usize = 1000;

type VerifiedBatches = (Vec<u8>, Vec<BatchHeader>);

/// A read has stopped at a first batch for which its caller has to find memory.
#[derive(Debug, PartialEq, Eq)]
pub struct LargeBatch {
    pub bytes: usize,
}

/// The plugin's settings that decide the names and the bytes of new objects.
#[derive(Clone)]
pub struct Format {
    pub key_prefix: String,
    pub chunk_bytes: u32,
    pub compress: bool,
    /// A segment whose first batch is compressed is stored as it is.
    pub compress_by_heuristic: bool,
    /// Encrypted segments can be read if this is set.
    pub keys: Option<Arc<dyn KeyRing>>,
    /// New segments are encrypted with `keys`.
    pub encrypt: bool,
    /// The tags of the fields of the custom metadata: 0 for the remote size, 1 for the prefix and 2 for the key.
    pub custom_fields: Vec<u32>,
}

impl Default for Format {
    fn default() -> Format {
        Format {
            key_prefix: String::new(),
            chunk_bytes: 4 << 20,
            compress: false,
            compress_by_heuristic: false,
            keys: None,
            encrypt: false,
            custom_fields: Vec::new(),
        }
    }
}

pub struct SegmentStore {
    store: CountingStore,
    format: Format,
    cache: Cache,
    block_bytes: u64,
}

impl SegmentStore {
    /// All caches together keep at most `cache_bytes`.
    pub fn new(store: Arc<dyn ObjectStore>, format: Format, cache_bytes: usize) -> SegmentStore {
        let block_bytes =
            (cache_bytes as u64 / CACHED_BLOCKS).min(store.range_bytes()).clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX);
        let chunk_bytes = if format.compress || format.encrypt { format.chunk_bytes } else { 0 };
        let useful_bytes = CACHED_BLOCKS_MAX * store.range_bytes().max(chunk_bytes.into());
        let cache = Cache::new(useful_bytes.min(cache_bytes as u64) as usize);
        SegmentStore { store: CountingStore::new(store), format, cache, block_bytes }
    }

    /// Stores the three objects and reads them back. Returns the custom metadata. After a failure, the caller removes the
    /// objects with [`SegmentStore::delete`].
    pub fn upload(&self, segment: &RemoteSegment, source: &ExportedSegment) -> Result<Option<Vec<u8>>, StoreError> {
        let keys = ObjectKeys::new(&self.format.key_prefix, segment);
        let remote_size = upload::upload(&self.store, &self.format, &keys, segment, source)?;
        let objects = SegmentObjects::open(&self.store, keys, self.format.keys.as_deref(), segment)?;
        verify::verify_copy(&self.store, &objects, segment, source)?;
        objects.keys.custom_metadata(&self.format.custom_fields, remote_size)
    }

    /// Succeeds if the store has an object of any of these segments.
    pub fn find_any(&self, segments: &[Arc<RemoteSegment>]) -> Result<(), StoreError> {
        let (mut result, objects) = (Ok(()), [Object::Manifest, Object::Indexes, Object::Log]);
        for (segment, object) in segments.iter().flat_map(|of| objects.map(|object| (of, object))) {
            result = self.store.get(&ObjectKeys::of(&self.format.key_prefix, segment)?.key(object), 0..1).map(drop);
            if !result.as_ref().is_err_and(|error| error.kind == ErrorKind::NotFound) {
                break;
            }
        }
        result
    }

    /// Drops all that the cache has of a segment.
    pub fn forget(&self, segment: &RemoteSegment) {
        self.cache.forget(|key| key.partition == segment.key && key.segment == segment.id);
    }

    /// Asks the store and not the caches.
    pub fn verify(&self, segment: &RemoteSegment, depth: Depth) -> Result<(), StoreError> {
        verify::verify(&self.store, &self.open(segment)?, segment, depth, &mut |_| {})
    }

    /// Verifies all batches, and that none of them is a placeholder for records that the log has.
    pub fn verify_against(&self, segment: &RemoteSegment, local: &LocalBatches) -> Result<(), StoreError> {
        let (objects, mut placeholders) = (self.open(segment)?, Vec::<Range<Offset>>::new());
        verify::verify(&self.store, &objects, segment, Depth::Batches, &mut |header| {
            if is_placeholder(header) {
                let is_full = placeholders.len() == PLACEHOLDERS_MAX;
                let joined = placeholders.pop_if(|last| is_full || last.end == header.base_offset);
                placeholders.push(joined.map_or(header.base_offset, |last| last.start)..header.next_offset());
            }
        })?;
        match local.find_records(&placeholders) {
            Ok(None) => Ok(()),
            Ok(Some(offset)) => Err(StoreError::damaged(format!("it lacks the records at offset {offset}"))
                .about(objects.keys.name(Object::Log))),
            Err(error) => Err(StoreError::new(ErrorKind::Source, format!("the local segment cannot be read: {error}"))),
        }
    }

    /// Returns whole, verified batches, from the one that holds `offset` or else the next one, that begin below `upto`. The first may exceed
    /// `bytes_max`. The result is empty only if the segment has no such batch. A failure after the first batch ends the result
    /// early, and the next read reports it.
    pub fn read(
        &self,
        segment: &RemoteSegment,
        offset: Offset,
        upto: Offset,
        bytes_max: u32,
    ) -> Result<VerifiedBatches, StoreError> {
        Ok(self.read_unless_large(segment, (offset, upto), (bytes_max, usize::MAX))?.unwrap_or_default())
    }

    /// Does the same, but returns only the size of a first batch that exceeds `batch_bytes_max`.
    pub fn read_unless_large(
        &self,
        segment: &RemoteSegment,
        (offset, upto): (Offset, Offset),
        (bytes_max, batch_bytes_max): (u32, usize),
    ) -> Result<Result<VerifiedBatches, LargeBatch>, StoreError> {
        let (mut bytes, mut headers, mut large) = (Vec::new(), Vec::new(), None);
        if offset < upto.min(segment.end) {
            let mut read = |is_salvage| {
                let (range, limits) = ((offset, upto), (bytes_max, batch_bytes_max));
                let result =
                    self.with_reader(segment, |of| of.read(range, limits, is_salvage, &mut bytes, &mut headers));
                if headers.is_empty() { result } else { Ok(None) }
            };
            // The first error names the damage better than one about the zeros in its place.
            large = read(false).or_else(|error| match error.kind {
                ErrorKind::Damaged => read(true).map_err(|later| if later.kind == error.kind { error } else { later }),
                _ => Err(error),
            })?;
        }
        // The buffer stays in a response's queue, which counts only its length.
        bytes.shrink_to(2 * bytes.len());
        Ok(large.map_or(Ok((bytes, headers)), Err))
    }

    /// Loads what a sequential reader at this offset needs after its next read, unless the cache has it or lacks the room.
    pub fn read_ahead(&self, segment: &RemoteSegment, offset: Offset) {
        if offset < segment.end {
            // The read that needs these bytes repeats the request and reports its failure.
            let _ = self.with_reader(segment, |reader| reader.read_ahead(offset));
        }
    }

    /// The aborted transactions that the segment lists, in the order of their markers. The last ones may outlast it.
    pub fn aborted(&self, segment: &RemoteSegment) -> Result<Arc<[AbortedTxn]>, StoreError> {
        if segment.may_have_aborts { self.with_reader(segment, |reader| reader.aborted()) } else { Ok(Arc::default()) }
    }

    /// Returns the first record at or after `from` whose timestamp is at least `timestamp`.
    pub fn search(
        &self,
        segment: &RemoteSegment,
        timestamp: i64,
        from: Offset,
    ) -> Result<Option<TimestampOffset>, StoreError> {
        if from < segment.end { self.with_reader(segment, |reader| reader.search(timestamp, from)) } else { Ok(None) }
    }

    /// The partition's leader epochs and the bytes of its producer snapshot, at the segment's end.
    pub fn end_state(&self, segment: &RemoteSegment) -> Result<(Vec<EpochEntry>, Vec<u8>), StoreError> {
        self.with_reader(segment, |reader| reader.end_state())
    }

    /// Removes the manifest first, so an interrupted deletion leaves nothing that looks like a complete segment.
    pub fn delete(&self, segment: &RemoteSegment) -> Result<(), StoreError> {
        let keys = ObjectKeys::of(&self.format.key_prefix, segment)?;
        let result = self.store.delete(&[keys.key(Object::Manifest)]);
        self.forget(segment);
        result.and_then(|()| self.store.delete(&[keys.key(Object::Log), keys.key(Object::Indexes)]))
    }

    /// Deletes every object of a deleted topic's partition, including those that no metadata name.
    pub fn delete_partition(&self, topic: &str, key: PartitionKey) -> Result<(), StoreError> {
        self.cache.forget(|cached| cached.partition == key);
        let folder = partition_folder(topic, key);
        let prefix = format!("{}{folder}", self.format.key_prefix);
        let mut deleted = Vec::new();
        loop {
            let listed: Vec<String> =
                self.store.list(&prefix, LISTED_OBJECTS_MAX)?.into_iter().map(|o| o.key).collect();
            if listed.is_empty() {
                return Ok(());
            }
            if listed == deleted || listed.iter().any(|key| !key.starts_with(&prefix)) {
                let message = "the store lists objects that were deleted or that lie outside this folder";
                return Err(StoreError::new(ErrorKind::Unavailable, message).about(folder));
            }
            self.store.delete(&listed)?;
            deleted = listed;
        }
    }

    pub fn counts(&self) -> RequestCounts {
        self.store.counts()
    }

    /// Drops from the cache what was not used since the previous call.
    pub fn drop_unused(&self) {
        self.cache.drop_unused();
    }

    pub fn cached_bytes(&self) -> usize {
        self.cache.bytes()
    }

    fn open(&self, segment: &RemoteSegment) -> Result<SegmentObjects, StoreError> {
        let keys = ObjectKeys::of(&self.format.key_prefix, segment)?;
        SegmentObjects::open(&self.store, keys, self.format.keys.as_deref(), segment)
    }

    /// Damage may have happened in transit or may be repaired, and any cached part may be its cause, so the cache forgets
    /// the whole segment.
    fn with_reader<T>(
        &self,
        segment: &RemoteSegment,
        work: impl FnOnce(&SegmentReader) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let reader = SegmentReader::new(&self.store, &self.cache, segment, self.block_bytes, || self.open(segment));
        let result = reader.and_then(|reader| work(&reader));
        if result.as_ref().is_err_and(|error| error.kind == ErrorKind::Damaged) {
            self.forget(segment);
        }
        result
    }
}

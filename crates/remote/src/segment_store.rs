//! Uploads, verifies, reads and deletes segments.

use std::sync::Arc;

use protocol::records::BatchHeader;
use protocol::{Offset, PartitionKey};
use storage::{AbortedTxn, EpochEntry, ExportedSegment, TimestampOffset};

use crate::{KeyRing, ObjectStore, RemoteSegment, StoreError};

/// The plugin's settings that decide the names and the bytes of new objects.
#[derive(Clone)]
pub struct Format {
    pub key_prefix: String,
    pub chunk_bytes: u32,
    pub compress: bool,
    /// A segment whose first batch is compressed is stored as it is.
    pub compress_by_heuristic: bool,
    /// New segments are encrypted if this is set.
    pub keys: Option<Arc<dyn KeyRing>>,
    /// The tags of the fields of the custom metadata: 0 for the remote size, 1 for the prefix and 2 for the key.
    pub custom_fields: Vec<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// The manifest matches the segment, and the other two objects have their full length and can be decrypted.
    Objects,
    /// Every batch has a valid checksum, and the offsets and epochs are those of the segment.
    Batches,
}

/// The requests that a store has had since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestCounts {
    pub puts: u64,
    pub gets: u64,
    pub deletes: u64,
    pub lists: u64,
    pub errors: u64,
    pub bytes_written: u64,
    pub bytes_read: u64,
}

pub struct SegmentStore;

#[allow(unused_variables)]
impl SegmentStore {
    /// All caches together keep at most `cache_bytes`.
    pub fn new(store: Arc<dyn ObjectStore>, format: Format, cache_bytes: usize) -> SegmentStore {
        unimplemented!()
    }

    /// Stores the three objects and reads them back. Returns the custom metadata.
    pub fn upload(&self, segment: &RemoteSegment, source: &ExportedSegment) -> Result<Option<Vec<u8>>, StoreError> {
        unimplemented!()
    }

    /// Asks the store and not the caches.
    pub fn verify(&self, segment: &RemoteSegment, depth: Depth) -> Result<(), StoreError> {
        unimplemented!()
    }

    /// Returns whole, verified batches, from the one that holds `offset` or else the next one, and below `upto`. The first may exceed
    /// `bytes_max`. The result is empty only if the segment has no such batch.
    pub fn read(
        &self,
        segment: &RemoteSegment,
        offset: Offset,
        upto: Offset,
        bytes_max: u32,
    ) -> Result<(Vec<u8>, Vec<BatchHeader>), StoreError> {
        unimplemented!()
    }

    /// Loads what a sequential reader at this offset needs after its next read, unless the cache has it.
    pub fn read_ahead(&self, segment: &RemoteSegment, offset: Offset) {
        unimplemented!()
    }

    /// The transactions whose abort markers are in the segment, in the order of the markers.
    pub fn aborted(&self, segment: &RemoteSegment) -> Result<Arc<[AbortedTxn]>, StoreError> {
        unimplemented!()
    }

    /// Returns the first record at or after `from` whose timestamp is at least `timestamp`.
    pub fn search(
        &self,
        segment: &RemoteSegment,
        timestamp: i64,
        from: Offset,
    ) -> Result<Option<TimestampOffset>, StoreError> {
        unimplemented!()
    }

    /// The partition's leader epochs and the bytes of its producer snapshot, at the segment's end.
    pub fn end_state(&self, segment: &RemoteSegment) -> Result<(Vec<EpochEntry>, Vec<u8>), StoreError> {
        unimplemented!()
    }

    pub fn delete(&self, segment: &RemoteSegment) -> Result<(), StoreError> {
        unimplemented!()
    }

    /// Deletes every object of a deleted topic's partition, including those that no metadata name.
    pub fn delete_partition(&self, topic: &str, key: PartitionKey) -> Result<(), StoreError> {
        unimplemented!()
    }

    pub fn counts(&self) -> RequestCounts {
        unimplemented!()
    }

    pub fn cached_bytes(&self) -> usize {
        unimplemented!()
    }
}

//! Prepares a sealed segment for remote storage.

use crate::disk::FileRef;

/// A segment whose batches a worker has verified. Its side files have Kafka's formats.
pub struct ExportedSegment {
    pub file: FileRef,
    pub size: u32,
    pub max_timestamp: i64,
    pub offset_index: Vec<u8>,
    pub time_index: Vec<u8>,
    /// The producer snapshot at the segment's end.
    pub snapshot: Vec<u8>,
    /// The leader epochs from the log start to the segment's end, as the text of a checkpoint file.
    pub epochs: Vec<u8>,
    /// This is empty if the segment aborts no transaction.
    pub txn_index: Vec<u8>,
}

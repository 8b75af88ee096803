//! The description of a remote segment, as `__remote_log_metadata` holds it.

use protocol::wire::Uuid;
use protocol::{NodeId, Offset, PartitionKey};
use storage::EpochEntry;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteSegment {
    pub topic: String,
    pub key: PartitionKey,
    /// Each attempt to copy a segment has its own id.
    pub id: Uuid,
    pub start: Offset,
    /// The offset after the last one. Kafka's records and the manifest hold the last one.
    pub end: Offset,
    /// The broker that has made the copy, and the time at which it began.
    pub broker: NodeId,
    pub copied_ms: i64,
    pub max_timestamp: i64,
    /// The leader epochs of the offsets, in order. The first may start after `start` if records were deleted there.
    pub epochs: Vec<EpochEntry>,
    /// The size of the local segment file.
    pub size: u32,
    /// The plugin's custom metadata.
    pub custom: Option<Vec<u8>>,
    /// This is false if the segment is known to have no transaction index.
    pub may_have_aborts: bool,
}

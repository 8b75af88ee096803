//! Log segments in an object store (KIP-405), in the format of Aiven's plugin for Apache Kafka.
//!
//! Start at [`SegmentStore`]. Its calls block, so workers make them. This crate decides nothing: it does not know which
//! segments exist, who leads a partition, or what has expired.

mod cache;
mod chunk_index;
mod counting;
mod indexes;
mod keys;
mod manifest;
pub mod mem;
mod object_store;
mod objects;
mod reader;
mod scan;
mod segment;
mod segment_store;
mod upload;
mod verify;

#[cfg(test)]
mod tests;

pub use counting::RequestCounts;
pub use object_store::{Cipher, ErrorKind, KeyRing, ObjectInfo, ObjectStore, StoreError};
pub use segment::RemoteSegment;
pub use segment_store::{Format, LargeBatch, SegmentStore};
pub use upload::PlainStream;
pub use verify::Depth;

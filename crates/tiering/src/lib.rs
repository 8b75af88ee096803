//! The decisions of tiered storage (KIP-405): what a replica copies, verifies, expires and deletes.
//!
//! Start at [`TieredPartition`]. It reads a partition's [`Catalog`] and its log, and returns steps: records for
//! `__remote_log_metadata`, changes of the log, and [`Job`]s that use the store. It knows no network.

mod catalog;
mod cleaned;
mod coverage;
mod head;
mod job;
mod lost_epochs;
mod next_copy;
mod offload;
mod partition;
mod read;
mod record;
mod remote_log;
mod repair;
mod retention;
mod skipped;
mod step;
mod summary;
mod troubles;
mod unused;

pub use catalog::Catalog;
pub use coverage::end_of;
pub use job::{Job, JobResult};
pub use partition::TieredPartition;
pub use read::{ReadError, RemoteRecords};
pub use record::{Annotations, METADATA_TOPIC, MetadataRecord, SegmentState, metadata_partition};
pub use remote_log::RemoteLog;
pub use repair::{RepairAnswer, RepairRead};
pub use retention::{Limits, Policy};
pub use step::{Context, Duty, PlantedFaults, Replica, Step};
pub use summary::{Amount, Summary};
pub use troubles::{RetryPolicy, Task, Trouble};

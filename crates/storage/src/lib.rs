//! Partition logs on disk, in Kafka's formats, over the trait [`Disk`].
//!
//! Start at [`Log`]: one replica's segments, indexes, leader epochs and producer state. [`LogDir`] is an entry of
//! `log.dirs` with its lock, identity and checkpoints.

mod aborts;
mod backlog;
pub mod checkpoint;
mod cleaner;
mod cold;
mod compacted_end;
pub mod compare;
mod config;
mod damage;
pub mod disk;
pub mod disposal;
mod epochs;
mod export;
mod flush;
mod follower;
pub mod free_space;
mod index;
mod local_batches;
mod log;
mod log_dir;
mod lost_end;
pub mod mem;
mod new_logs;
mod paths;
mod payload;
pub mod placeholder;
mod producers;
pub mod promotion;
pub mod quarantine;
pub mod real;
pub mod rebuild;
mod recovery;
mod relocation;
mod requested_start;
mod retention;
pub mod scan;
pub mod scrub;
mod segment;
mod snapshots;
mod stray_logs;
mod tiered;
mod times;
mod truncation;
mod txn_index;
mod unpacking;
mod verification;
mod witness;
mod writes;

#[cfg(test)]
mod tests;

pub use aborts::LocalMarkers;
pub use backlog::{Backlog, OriginalLog, Swap};
pub use cleaner::{CleanLimits, CleanStats, CleanStep, CleanWork, Cleanable, DamagedSegment, RewrittenGroup};
pub use cold::{COPY_BYTES_MAX, ColdRead, LoadedRecords, ReadAnswer, ReadWork, RecordQuery};
pub use config::{LogConfig, TimestampType};
pub use damage::{Damage, concerns_one_file};
pub use disk::{DirEntry, Disk, DiskFile, DiskRef, FileRef, NameFilter, OpenMode, Receipt};
pub use epochs::{EpochEnd, EpochEntry, LeaderEpochs};
pub use export::{EarlierTransactions, ExportedBatches, ExportedSegment, SegmentExport};
pub use flush::FlushWork;
pub use local_batches::LocalBatches;
pub use log::{AppendError, AppendInfo, AppendOrigin, Log, OutOfRange, ReadPlan, StorageError, TimestampOffset};
pub use log_dir::{
    Checkpoints, DirError, DirKind, LogDir, META_PROPERTIES, MetaProperties, RETENTION_FILE, UNCONFIRMED_LINE,
    future_dir, logs_in, parse_partition_dir, partition_dir,
};
pub use new_logs::{NewLog, NewLogs};
pub use payload::{OwnedPayload, Payload};
pub use producers::{Forgetting, ForgottenFile, ProducerEntry, ProducerStates, Recall};
pub use recovery::{Evidence, OpenOptions, read_topic_id};
pub use requested_start::LeaderStart;
pub use segment::CachedBatch;
pub use stray_logs::{StrayKind, StrayLog};
pub use tiered::{LocalSegment, RemoteState};
pub use truncation::{Truncation, TruncationWork};
pub use txn_index::AbortedTxn;
pub use unpacking::{ORDINARY_BATCH_BYTES, find_record_in, large_batch_turn, with_records};
pub use verification::{Guard, Verification};
pub use witness::{BootNote, LogEnd};
pub use writes::{DirectoryWrites, WriteOutput, WriteWork};

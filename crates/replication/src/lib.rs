//! The replication of one partition: its leader, ISR and high watermark, and the truncation of
//! followers.
//!
//! [`Partition`] owns a replica's log and makes all decisions about it. [`Fetcher`] builds a
//! follower's requests to one leader. [`FetchSession`] is the leader's state of an incremental
//! fetch session. Nothing here sends anything: requests are values that the node sends. The
//! numbered rules are those of `docs/replication.md`.

mod fetch_window;
mod fetcher;
mod isr;
mod leader;
mod partition;
mod read;
mod relocation;
mod session;
mod session_cache;
mod source;
#[cfg(test)]
mod tests;

pub use fetcher::{FetchPosition, FetchResult, Fetcher, FetcherOutcome, Limits};
pub use isr::{AlterOutcome, IsrChange, LaggingFollower};
pub use leader::Follower;
pub use partition::{AppendRefused, FollowerAppend, Partition, PartitionState, PlantedFaults, Role, Settings};
pub use read::{Isolation, ReadFailure, ReadRequest, ReadResult, Reader, RecordSource, TimestampQuery};
pub use session::{FetchSession, MISSING_MAX, SessionEntry};
pub use session_cache::{SessionCache, SessionId, SessionOwner, SessionSize};
pub use source::{Access, Halt, LagClock, SourceFetch, is_same_batch};

//! The group coordinator, the transaction coordinator and the share coordinator, as state machines.
//!
//! [`GroupShard`] holds the state of one partition of `__consumer_offsets`. It takes requests and the time, and returns
//! [`Output`]s. It does no I/O: it asks its owner to write records and is told when they are committed. A response that
//! depends on a record waits until then. Replaying the partition on another node rebuilds the same state.
//!
//! Each kind of group has its own module (`classic`, `consumer`). To add a kind, implement `GroupKind`, add a variant
//! to `Group`, route its requests in `shard/requests.rs` and replay its records in `shard/replay.rs`.

mod assignor;
mod classic;
mod cluster;
mod config;
mod consumer;
mod context;
mod embedded_protocol;
mod events;
mod footprint;
mod group;
mod kind;
mod machine;
mod offsets;
mod records;
mod shard;
mod share;
pub mod share_partition;
pub mod share_state;
mod small_map;
mod streams;
#[cfg(test)]
mod tests;
pub mod transactions;

pub use assignor::{Assignor, MemberSpec};
pub use classic::{CLASSIC, GroupState};
pub use cluster::{ClusterView, GroupSettings};
pub use config::{GroupConfig, MigrationPolicy, PlantedGroupFaults};
pub use consumer::{CONSUMER, ConsumerGroupState, Partitions, Pattern, RegexQuery};
pub use context::{Response, Sender};
pub use events::{ClientInfo, Commit, Position, RebalanceEvent, ShardEvent};
pub use footprint::Charge;
pub use machine::{Output, Producer, Shard, Ticket, Token, VerificationGuard};
pub use offsets::{CommittedOffset, OffsetTopic, OffsetView};
pub use records::{Record, ReplayError};
pub use shard::{Forecast, GroupListing, GroupShard, GroupSummary, Growth};
pub use share::{
    LoadGuard, SHARE, SHARE_LOAD_MAX, ShareHeartbeat, ShareLoad, StateOperation, refuse_invalid_share_heartbeat,
};
pub use streams::{CreateInternalTopics, STREAMS, StreamsHeartbeat, StreamsSettings};

/// The internal topic that holds groups and their offsets.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The limit for the id of a new group, member or instance. Records, metrics and events repeat these ids for each partition.
// DIFFERS: a new group, member or instance id may have 1,024 bytes, and a member keeps as much of its client id. Kafka allows 32,767.
pub const ID_BYTES_MAX: usize = 1024;

const LONG_ID: &str = "A member id or instance id may have at most 1024 bytes.";

/// Whether a heartbeat joins with an id beyond [`ID_BYTES_MAX`].
fn joins_with_long_id(epoch: i32, member: &str, instance: Option<&str>) -> bool {
    epoch == 0 && member.len().max(instance.map_or(0, str::len)) > ID_BYTES_MAX
}

/// Returns the partition that holds a group or a transactional id. Like Kafka, it uses `Utils.abs` of Java's
/// `String.hashCode`.
pub fn partition_of(group: &str, partitions: i32) -> i32 {
    partition_of_hash(java_hash(group), partitions)
}

fn partition_of_hash(hash: i32, partitions: i32) -> i32 {
    let positive = if hash == i32::MIN { 0 } else { hash.abs() };
    positive % partitions.max(1)
}

/// Java's `String.hashCode`.
fn java_hash(text: &str) -> i32 {
    extend_hash(0, text)
}

fn extend_hash(hash: i32, text: &str) -> i32 {
    text.encode_utf16().fold(hash, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)))
}

//! Kafka's wire format: primitive types, messages, request and response headers, record batches and error codes. This
//! crate does no I/O.

pub mod api;
pub mod codec;
pub mod error;
pub mod fields;
pub mod header;
mod ids;
pub mod json;
pub mod layout;
mod metadata_value;
mod murmur;
mod partition_key;
pub mod records;
pub mod refusal;
pub mod request_size;
pub mod time;
mod uuid;
pub mod wire;

pub use ids::{LeaderEpoch, NodeId, Offset};
pub use murmur::murmur2;
pub use partition_key::PartitionKey;

#[rustfmt::skip]
#[path = "generated/enums.rs"]
pub mod enums;

/// Every message of Kafka 4.4, generated from `schema/` by `cargo xtask codegen`.
///
/// Compare versions with the generated constants, not with numbers. `FIELD_SINCE` and `FIELD_UNTIL` are the first and the
/// last version that carry a field, and `FIELD_NULLABLE_SINCE` is the first in which it may be null.
/// `schema/facts/versions.txt` names the versions that change behaviour without adding a field.
#[rustfmt::skip]
#[allow(unused_variables, unused_mut, unused_imports, clippy::all)]
#[path = "generated/mod.rs"]
pub mod messages;

//! What nodes remember of what has happened to the cluster, and the sentences that are made of it.
//!
//! A node's recorder keeps [`Event`]s. [`merge`] brings the recordings of several nodes into the order of cause and effect,
//! and [`tell`] says in words what became of a topic, a broker or a group, and why. [`stop::judge`] says whether a node may
//! be restarted. Everything here is a function of values: nodes, tools and the simulator ask it alike.

mod codec;
mod durability;
mod event;
mod merge;
pub mod quarantine;
mod reasons;
pub mod stop;
mod story;
mod words;

pub use codec::{decode, encode};
pub use event::{Event, What};
pub use merge::{Recording, Seen, merge};
pub use story::{About, Sentence, tell};

/// The number of a tagged field of ours, in requests that ask a node for its recording and in their answers. Apache Kafka
/// takes it for one of a version to come, and passes it over (KIP-482).
pub const TAG: u32 = 0x5a57;

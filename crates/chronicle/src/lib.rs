//! The events that nodes record about the cluster, and the sentences that explain them.
//!
//! Each node's recorder stores [`Event`]s. [`merge`] puts the recordings of several nodes into causal order, and
//! [`explain`] explains what happened to a topic, a broker or a group, and why. [`stop::judge`] decides whether a node can
//! be restarted safely. Everything here is a pure function, so nodes, tools and the simulator get the same answers.

mod codec;
mod durability;
pub mod evacuation;
mod event;
pub mod load;
mod merge;
pub mod moves;
pub mod quarantine;
mod reasons;
mod scrub;
pub mod stop;
mod story;
mod text;

pub use codec::{decode, encode};
pub use event::{Event, EventKind};
pub use merge::{MergedEvent, Recording, merge};
pub use story::{Sentence, Subject, explain};

/// The Zwirn-specific tagged field that requests a node's recording and carries it in the response. Apache Kafka
/// ignores unknown tagged fields (KIP-482).
pub const TAG: u32 = 0x5a57;

//! KRaft, the protocol by which the controllers agree on the metadata log.
//!
//! [`Quorum`] is a state machine over one log. It takes requests, responses, flush completions and the time, and
//! returns [`Effect`]s. It reads no clock, never waits, and accesses only the files of its own directory, through
//! [`storage::Disk`]. It does not interpret the records. Start reading at `quorum.rs`.

mod client;
pub mod config;
mod control;
mod describe;
mod effect;
mod election;
mod fetch;
mod guards;
mod kraft_version;
mod leader;
mod lineage;
mod log;
mod memory;
mod peers;
mod quorum;
mod recent;
mod records;
mod recovery;
mod requests;
mod role;
mod salvage;
mod scrub;
mod server;
mod silence;
mod snapshot;
pub mod state_file;
mod state_machine;
mod survey;
#[cfg(test)]
mod tests;
mod transitions;
mod types;
mod voter_changes;
mod voter_search;
mod voters;

pub use config::{PlantedFaults, QuorumConfig, metadata_log_config};
pub use effect::{Effect, Failure, FetchToken, Request, RequestContext, Response, VoterChangeToken};
pub use election::ElectionState;
pub use lineage::Lineage;
pub use peers::{Peer, RequestToken};
pub use quorum::Quorum;
pub use records::DataBatch;
pub use recovery::MetadataCopy;
pub use scrub::FileCheck;
pub use snapshot::BOOTSTRAP_SNAPSHOT_ID;
pub use state_machine::{AppendError, CommittedRead, FrozenSnapshot, SnapshotContent, SnapshotError, SnapshotWriter};
pub use types::{
    Endpoint, Endpoints, KRaftVersions, LeaderAndEpoch, METADATA_PARTITION, METADATA_TOPIC, METADATA_TOPIC_ID,
    OffsetAndEpoch, ReplicaKey,
};
pub use voter_changes::{add_response, remove_response};
pub use voters::{Voter, VoterSet};

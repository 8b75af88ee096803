//! The actions and events that the quorum hands to the node.

use protocol::wire::EncodeError;
use protocol::{LeaderEpoch, NodeId};
use raft::RequestToken;
use storage::FlushWork;

use super::{FlushOf, Note};
use crate::gateway::ReplyTo;
use crate::links::{Contact, Outgoing, Peer};

pub(crate) enum Outcome {
    /// An encoded response with its header.
    Respond(ReplyTo, Result<Vec<u8>, EncodeError>),
    Send {
        peer: Peer,
        request: Outgoing,
        token: RequestToken,
        timeout_ms: i64,
    },
    /// The connection to this peer is stalled.
    GiveUp(Peer),
    /// The peer responds, but belongs to another cluster or denies authorization.
    PeerRejected(Peer, Contact),
    /// The node reports the result to `MetadataQuorum::flushed`.
    Flush(FlushOf, FlushWork),
    /// The node reports the result of one step to `MetadataQuorum::on_scrubbed`.
    Scrub(Box<raft::FileCheck>),
    /// Newly committed records are ready for replay.
    Committed,
    /// The quorum has gained, changed or lost its leader.
    LeaderChanged {
        leader: Option<NodeId>,
        epoch: LeaderEpoch,
        is_me: bool,
    },
    /// A committed record has changed the cluster.
    Event(Note),
    /// This voter wants a new leader, because the current one refuses connections or has timed out.
    LeaderLost {
        leader: NodeId,
        epoch: LeaderEpoch,
        is_refused: bool,
    },
    ShutDown,
    /// The node must stop.
    Fail(String),
}

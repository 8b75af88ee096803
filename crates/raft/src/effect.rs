//! The effects that a quorum asks its owner to perform, and the requests and responses that it exchanges with other
//! replicas.

use protocol::api::ApiKey;
use protocol::codec::{Decode, Message};
use protocol::error::ErrorCode;
use protocol::messages::{
    AddRaftVoterRequest, AddRaftVoterResponse, ApiVersionsRequest, ApiVersionsResponse, BeginQuorumEpochRequest,
    BeginQuorumEpochResponse, EndQuorumEpochRequest, EndQuorumEpochResponse, FetchRequest, FetchResponse,
    FetchSnapshotRequest, FetchSnapshotResponse, RemoveRaftVoterRequest, RemoveRaftVoterResponse,
    UpdateRaftVoterRequest, UpdateRaftVoterResponse, VoteRequest, VoteResponse,
};
use protocol::wire::{DecodeError, Reader, Writer};
use protocol::{LeaderEpoch, NodeId, Offset};

use crate::peers::{Peer, RequestToken};

/// Identifies a fetch that waits for its response. The owner assigns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FetchToken(pub u64);

/// Identifies a request to change the voters. The owner assigns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VoterChangeToken(pub u64);

/// The owner must perform effects in order.
#[derive(Debug)]
pub enum Effect {
    /// Send the request to `to.endpoint`, then call [`crate::Quorum::on_response`] with the response or the failure.
    Send { to: Peer, request: Request, token: RequestToken },
    /// The request has timed out. Its connection is stuck and should be closed, or the next request will queue behind
    /// it.
    GiveUp { to: NodeId, token: RequestToken },
    /// The response to a fetch that [`crate::Quorum::on_fetch`] delayed.
    FetchDone { token: FetchToken, response: FetchResponse<'static> },
    /// The result of an AddRaftVoter or RemoveRaftVoter request.
    VoterChanged { token: VoterChangeToken, error: ErrorCode, message: Option<String> },
    /// Run the work, then call [`crate::Quorum::on_flushed`]. At most one flush is in progress.
    Flush(storage::FlushWork),
    /// Run the work, then call [`crate::Quorum::on_written`]. The quorum emits no other effect until then.
    Write(storage::FlushWork),
    /// All offsets below `upto` are committed. [`crate::Quorum::read_committed`] returns the new records.
    Committed { upto: Offset },
    /// The leader of `epoch` became known or changed. `is_me` is reported only after a `Committed` that covers all
    /// records of earlier leaders. The state machine may write once it has applied those.
    LeaderChanged { leader: Option<NodeId>, epoch: LeaderEpoch, is_me: bool },
    /// This voter has lost the leader of `epoch` and starts an election. The effect is informational.
    LeaderLost { leader: NodeId, epoch: LeaderEpoch, is_refused: bool },
    /// [`crate::Quorum::shutdown`] is complete: another node leads, or the timeout has passed.
    ShutdownComplete,
    /// The disk failed, or the quorum lost committed data. No more effects follow, and the node must stop.
    Fatal { message: String },
}

/// The owner encodes a request in the version that it has negotiated with the peer.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    Vote(VoteRequest<'static>),
    BeginQuorumEpoch(BeginQuorumEpochRequest<'static>),
    EndQuorumEpoch(EndQuorumEpochRequest<'static>),
    Fetch(FetchRequest<'static>),
    FetchSnapshot(FetchSnapshotRequest<'static>),
    UpdateRaftVoter(UpdateRaftVoterRequest<'static>),
    AddRaftVoter(AddRaftVoterRequest<'static>),
    RemoveRaftVoter(RemoveRaftVoterRequest<'static>),
    ApiVersions(ApiVersionsRequest<'static>),
}

impl Request {
    pub fn key(&self) -> ApiKey {
        match self {
            Request::Vote(_) => ApiKey::Vote,
            Request::BeginQuorumEpoch(_) => ApiKey::BeginQuorumEpoch,
            Request::EndQuorumEpoch(_) => ApiKey::EndQuorumEpoch,
            Request::Fetch(_) => ApiKey::Fetch,
            Request::FetchSnapshot(_) => ApiKey::FetchSnapshot,
            Request::UpdateRaftVoter(_) => ApiKey::UpdateRaftVoter,
            Request::AddRaftVoter(_) => ApiKey::AddRaftVoter,
            Request::RemoveRaftVoter(_) => ApiKey::RemoveRaftVoter,
            Request::ApiVersions(_) => ApiKey::ApiVersions,
        }
    }

    /// Writes the body. If the version cannot express the request, such as a PreVote in Vote version 1,
    /// [`Writer::finish`] fails. The owner must report that as [`Failure::UnsupportedVersion`].
    pub fn encode(&self, w: &mut Writer, version: i16) {
        match self {
            Request::Vote(m) => m.encode(w, version),
            Request::BeginQuorumEpoch(m) => m.encode(w, version),
            Request::EndQuorumEpoch(m) => m.encode(w, version),
            Request::Fetch(m) if version < FetchRequest::REPLICA_STATE_SINCE => {
                let mut older = m.clone();
                older.replica_id = std::mem::take(&mut older.replica_state).replica_id;
                older.encode(w, version);
            }
            Request::Fetch(m) => m.encode(w, version),
            Request::FetchSnapshot(m) => m.encode(w, version),
            Request::UpdateRaftVoter(m) => m.encode(w, version),
            Request::AddRaftVoter(m) => m.encode(w, version),
            Request::RemoveRaftVoter(m) => m.encode(w, version),
            Request::ApiVersions(m) => m.encode(w, version),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Response<'a> {
    Vote(VoteResponse<'a>),
    BeginQuorumEpoch(BeginQuorumEpochResponse<'a>),
    EndQuorumEpoch(EndQuorumEpochResponse<'a>),
    Fetch(FetchResponse<'a>),
    FetchSnapshot(FetchSnapshotResponse<'a>),
    UpdateRaftVoter(UpdateRaftVoterResponse<'a>),
    AddRaftVoter(AddRaftVoterResponse<'a>),
    RemoveRaftVoter(RemoveRaftVoterResponse<'a>),
    ApiVersions(ApiVersionsResponse<'a>),
}

impl<'a> Response<'a> {
    /// Returns the top-level error code.
    pub fn error(&self) -> ErrorCode {
        let code = match self {
            Response::Vote(response) => response.error_code,
            Response::BeginQuorumEpoch(response) => response.error_code,
            Response::EndQuorumEpoch(response) => response.error_code,
            Response::Fetch(response) => response.error_code,
            Response::FetchSnapshot(response) => response.error_code,
            Response::UpdateRaftVoter(response) => response.error_code,
            Response::AddRaftVoter(response) => response.error_code,
            Response::RemoveRaftVoter(response) => response.error_code,
            Response::ApiVersions(_) => 0,
        };
        ErrorCode::from_i16(code)
    }

    /// Decodes the body of the response to a request with `key`.
    pub fn decode(key: ApiKey, r: &mut Reader<'a>, version: i16) -> Result<Self, DecodeError> {
        Ok(match key {
            ApiKey::Vote => Response::Vote(VoteResponse::decode(r, version)?),
            ApiKey::BeginQuorumEpoch => Response::BeginQuorumEpoch(BeginQuorumEpochResponse::decode(r, version)?),
            ApiKey::EndQuorumEpoch => Response::EndQuorumEpoch(EndQuorumEpochResponse::decode(r, version)?),
            ApiKey::Fetch => Response::Fetch(FetchResponse::decode(r, version)?),
            ApiKey::FetchSnapshot => Response::FetchSnapshot(FetchSnapshotResponse::decode(r, version)?),
            ApiKey::UpdateRaftVoter => Response::UpdateRaftVoter(UpdateRaftVoterResponse::decode(r, version)?),
            ApiKey::AddRaftVoter => Response::AddRaftVoter(AddRaftVoterResponse::decode(r, version)?),
            ApiKey::RemoveRaftVoter => Response::RemoveRaftVoter(RemoveRaftVoterResponse::decode(r, version)?),
            ApiKey::ApiVersions => Response::ApiVersions(ApiVersionsResponse::decode(r, version)?),
            _ => return Err(DecodeError::Invalid("the api key is not a quorum request")),
        })
    }
}

/// The reason why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The connection closed before the response arrived.
    Disconnected,
    /// The connection was refused.
    Refused,
    TimedOut,
    /// The peer does not support the API, or not in a version that can express the request.
    UnsupportedVersion,
    /// The response could not be decoded.
    Malformed,
}

/// The properties of an incoming request that affect its response.
#[derive(Clone, Copy, Debug)]
pub struct RequestContext<'a> {
    pub version: i16,
    /// The listener that received the request. The response names the leader's endpoint for the same listener.
    pub listener: &'a str,
}

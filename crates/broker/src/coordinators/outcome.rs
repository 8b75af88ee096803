//! The work that the coordinators ask the node to do.

use chronicle::EventKind;
use coordinator::RegexQuery;
use coordinator::share_state::StoredState;
use protocol::NodeId;
use protocol::error::ErrorCode;
use protocol::messages::AllocateProducerIdsRequest;
use protocol::wire::EncodeError;
use storage::Guard;

use super::transactions::CoordinatorOp;
use super::verification::VerificationResults;
use crate::authorization::Requester;
use crate::effect::ConnId;
use crate::gateway::ReplyTo;
use crate::links::Outgoing;

pub(crate) enum Outcome {
    /// Sends an encoded response, including its header.
    Respond(ReplyTo, Result<Vec<u8>, EncodeError>),
    /// Sends an error response. It is built from the request body, because it repeats parts of the request.
    Refuse(ReplyTo, Vec<u8>, ErrorCode),
    /// Sends a request to a broker, which may be this one. The response goes back to the coordinators.
    AskBroker {
        broker: NodeId,
        op: CoordinatorOp,
        request: Outgoing,
    },
    AllocateProducerIds(AllocateProducerIdsRequest),
    /// Asks the controller to create an internal topic, unless that is under way.
    CreateInternalTopic(&'static str),
    /// The result of `Coordinators::read_share_state`.
    ShareStateRead {
        id: u64,
        result: Result<StoredState, ErrorCode>,
    },
    /// The result of `Coordinators::write_share_state`. A success tells whether the share coordinator is crowded.
    ShareStateWritten {
        id: u64,
        result: Result<bool, ErrorCode>,
    },
    /// Has a worker match a subscription. The result goes to `Coordinators::on_regex_matched`.
    MatchRegex(Box<RegexQuery>, Option<Requester>),
    /// Records an event for `zwirn why`.
    Event(EventKind),

    // These resume requests that waited for verification by the transaction coordinator.
    ProduceVerified(ConnId, VerificationResults),
    OffsetsVerified(ConnId, Result<Guard, ErrorCode>),
}

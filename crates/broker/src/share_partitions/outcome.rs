//! The actions and events that the share partitions hand to the node.

use chronicle::EventKind;
use coordinator::share_partition::{AcknowledgeError, AcquiredRange};
use coordinator::share_state::{LogHistory, SharePartitionKey, StateWrite};
use protocol::error::ErrorCode;
use protocol::messages::ProduceRequest;
use protocol::{LeaderEpoch, NodeId, PartitionKey};
use storage::ReadPlan;

use super::ResponseRoute;
use crate::client_key::ClientKey;
use crate::effect::{ConnId, DeadLetterEncoding};
use crate::limits::Limit;
use crate::memory::Charge;

pub(crate) enum Outcome {
    Respond(ShareResponse),
    /// The result comes back to `on_state_read`.
    ReadState {
        id: u64,
        key: SharePartitionKey,
        leader_epoch: LeaderEpoch,
        log: LogHistory,
    },
    /// The result comes back to `on_state_written`.
    WriteState {
        id: u64,
        key: SharePartitionKey,
        write: StateWrite,
    },
    /// A worker runs it, and the result comes back to `on_dead_letters_encoded`.
    Encode {
        id: u64,
        work: DeadLetterEncoding,
    },
    /// The response or failure comes back to `on_dead_letters_produced`.
    Produce {
        id: u64,
        broker: NodeId,
        partition: PartitionKey,
        request: ProduceRequest<'static>,
    },
    CreateDeadLetterTopic(ClientKey, String),
    Event(EventKind),
    /// A connection's client has reached a limit.
    Limited {
        conn: Option<ConnId>,
        action: &'static str,
        limit: Limit,
    },
}

/// The content of a ShareFetch or ShareAcknowledge response.
pub(crate) struct ShareResponse {
    pub route: ResponseRoute,
    pub error: ErrorCode,
    pub lock_duration_ms: i64,
    pub throttle_ms: i64,
    pub acknowledgements: Vec<(PartitionKey, Result<(), AcknowledgeError>)>,
    pub fetched: Vec<(PartitionKey, Result<Option<Delivery>, ErrorCode>)>,
    /// This counts the fetched records that the response will have in memory.
    pub charge: Charge,
}

/// The records that a fetch has acquired in one partition.
pub(crate) struct Delivery {
    pub acquired: Vec<AcquiredRange>,
    /// The whole batches from the first acquired record to the last.
    pub records: ReadPlan,
}

impl Delivery {
    pub(super) fn count(&self) -> i64 {
        self.acquired.iter().map(|range| range.offsets.len()).sum()
    }
}

//! A client that reassigns partitions to two or three nodes in random order, and sometimes cancels
//! a reassignment.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::AlterPartitionReassignmentsRequest;
use protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use protocol::time::Now;

use crate::client::{ClientRequest, PARTITIONS, TOPIC, To, accept, decoded, frame};
use crate::simulation::NODES;

const VERSION: i16 = 1;
const PAUSE_MS: i64 = 2_500;

pub struct Reassigner {
    rng: fastrand::Rng,
    next_at_ms: i64,
    /// The number of accepted requests.
    pub reassignments: usize,
    /// If set, the client only reassigns every partition to all nodes.
    pub is_draining: bool,
    /// If set, the client sends no further request.
    pub is_stopped: bool,
    /// The number of accepted requests that restore a partition. The partitions take turns.
    restored: i32,
    /// The last request restores a partition.
    is_restoring: bool,
}

impl Reassigner {
    pub fn new(seed: u64) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        Reassigner {
            rng,
            next_at_ms: 0,
            reassignments: 0,
            is_draining: false,
            is_stopped: false,
            restored: 0,
            is_restoring: false,
        }
    }

    pub fn is_done(&self) -> bool {
        self.restored >= PARTITIONS
    }

    /// Returns the next request, or the time at which there will be one.
    pub fn next_request(&mut self, now: Now) -> Result<ClientRequest, i64> {
        if self.is_stopped {
            return Err(now.mono_ms + PAUSE_MS);
        }
        // A request whose response was lost may still take effect later, so the client keeps
        // restoring partitions.
        if (self.is_done() || !self.is_draining) && now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        self.is_restoring = self.is_draining;
        let partition_index = if self.is_draining { self.restored % PARTITIONS } else { self.rng.i32(0..PARTITIONS) };
        let partition =
            ReassignablePartition { partition_index, replicas: self.target_replicas(), ..Default::default() };
        let topic = ReassignableTopic { name: TOPIC.into(), partitions: vec![partition], ..Default::default() };
        let request =
            AlterPartitionReassignmentsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
        let key = ApiKey::AlterPartitionReassignments;
        Ok(ClientRequest::new(To::AnyNode, key, frame(key, VERSION, &request)))
    }

    /// Returns two or three replicas with the preferred leader first, or sometimes `None`, which
    /// cancels the reassignment.
    fn target_replicas(&mut self) -> Option<Vec<i32>> {
        if !self.is_draining && self.rng.u8(0..5) == 0 {
            return None;
        }
        let mut replicas: Vec<i32> = (1..=NODES).collect();
        if !self.is_draining {
            self.rng.shuffle(&mut replicas);
        }
        if !self.is_draining && self.rng.u8(0..3) > 0 {
            replicas.truncate(2);
        }
        Some(replicas)
    }

    pub fn on_response(&mut self, frame: &[u8], now: Now) -> Result<(), String> {
        let response = decoded::<AlterPartitionReassignmentsRequest<'_>>(frame, VERSION)?;
        accept(response.error_code)?;
        let partition = response.responses.first().and_then(|topic| topic.partitions.first());
        let code = partition.map_or(-1, |partition| partition.error_code);
        match ErrorCode::from_i16(code) {
            // There is nothing to cancel, or cancelling would lose records.
            ErrorCode::NoReassignmentInProgress | ErrorCode::InvalidReplicaAssignment if !self.is_restoring => {}
            _ => accept(code)?,
        }
        self.reassignments += 1;
        self.restored += i32::from(self.is_restoring);
        self.next_at_ms = now.mono_ms + self.rng.i64(0..PAUSE_MS);
        Ok(())
    }
}

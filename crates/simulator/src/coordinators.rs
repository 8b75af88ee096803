//! Finds the coordinator of a group or transactional id through any node, and caches it until it
//! fails.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::FindCoordinatorRequest;

use crate::client::{ClientRequest, To, accept, decoded, frame};

pub const GROUP: i8 = 0;
pub const TRANSACTION: i8 = 1;
/// The partition count of both internal topics.
pub const COORDINATORS: i32 = 2;
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
const VERSION: i16 = 4;

pub struct CoordinatorFinder {
    key: String,
    kind: i8,
    node: Option<i32>,
}

impl CoordinatorFinder {
    pub fn new(key: &str, kind: i8) -> Self {
        CoordinatorFinder { key: key.to_owned(), kind, node: None }
    }

    pub fn to(&self) -> Option<To> {
        self.node.map(To::Node)
    }

    pub fn client_request(&self) -> ClientRequest {
        let request = FindCoordinatorRequest {
            key_type: self.kind,
            coordinator_keys: vec![self.key.as_str().into()],
            ..Default::default()
        };
        ClientRequest::new(To::AnyNode, ApiKey::FindCoordinator, frame(ApiKey::FindCoordinator, VERSION, &request))
    }

    pub fn on_response(&mut self, frame: &[u8]) -> Result<(), String> {
        let response = decoded::<FindCoordinatorRequest<'_>>(frame, VERSION)?;
        let found = response.coordinators.first().ok_or("no coordinator")?;
        accept(found.error_code)?;
        self.node = Some(found.node_id);
        Ok(())
    }

    /// Clears the cached coordinator.
    pub fn forget(&mut self) {
        self.node = None;
    }

    /// Clears the cached coordinator if the error says that the node is not the coordinator, or not
    /// yet.
    pub fn on_error_code(&mut self, code: ErrorCode) {
        if matches!(code, ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable) {
            self.forget();
        }
    }
}

/// The partition of `__consumer_offsets` that holds a group, computed from Java's hash of its name.
pub fn partition_of(key: &str) -> i32 {
    let hash = key.chars().fold(0i32, |hash, c| hash.wrapping_mul(31).wrapping_add(c as i32));
    (hash & i32::MAX) % COORDINATORS
}

//! Diagnostic events that record why a group rebalanced. `zwirn why` shows them, and no decision depends on them.

/// The client that sent a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    pub client_id: String,
    /// The address in Kafka's format, with a leading slash.
    pub client_host: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebalanceEvent {
    pub group: String,
    /// The generation or group epoch before the rebalance.
    pub generation: i32,
    pub member: String,
    pub client: ClientInfo,
    /// The member's action, for example "joined".
    pub cause: &'static str,
}

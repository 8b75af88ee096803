//! The settings that can be configured for each streams group.

use std::collections::BTreeMap;

/// Each field is the group key `streams.…` of the same name, or else the broker's `group.streams.…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamsSettings {
    pub session_timeout_ms: i64,
    pub heartbeat_interval_ms: i32,
    pub assignment_interval_ms: i64,
    pub initial_rebalance_delay_ms: i64,
    pub num_standby_replicas: usize,
    pub task_offset_interval_ms: i32,
    pub acceptable_recovery_lag: i64,
    pub rack_aware_assignment_tags: Vec<String>,
}

impl Default for StreamsSettings {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            session_timeout_ms: 45_000,
            heartbeat_interval_ms: 5_000,
            assignment_interval_ms: 1_000,
            initial_rebalance_delay_ms: 3_000,
            num_standby_replicas: 0,
            task_offset_interval_ms: 60_000,
            acceptable_recovery_lag: 10_000,
            rack_aware_assignment_tags: Vec::new(),
        }
    }
}

impl StreamsSettings {
    /// The settings whose change causes a rebalance. They are stored in the log and compared as text, so the text must
    /// equal Kafka's.
    pub(super) fn assignment_configs(&self) -> BTreeMap<String, String> {
        let mut configs = BTreeMap::from([("num.standby.replicas".to_owned(), self.num_standby_replicas.to_string())]);
        if !self.rack_aware_assignment_tags.is_empty() {
            configs.insert("rack.aware.assignment.tags".to_owned(), self.rack_aware_assignment_tags.join(","));
        }
        configs
    }
}

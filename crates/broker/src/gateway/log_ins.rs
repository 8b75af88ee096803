//! SASL authentication counters by listener and mechanism, as in Kafka's `socket-server-metrics`.

use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogInCounts {
    pub successful: u64,
    pub failed: u64,
    /// Successful re-authentications (KIP-368).
    pub renewed: u64,
    pub renewals_failed: u64,
    /// Connections that were closed because they sent a request after their session had expired.
    pub expired: u64,
}

/// The keys are listener and mechanism names that the node defines, so clients cannot grow the map.
#[derive(Clone, Debug, Default)]
pub struct LogIns(BTreeMap<(String, &'static str), LogInCounts>);

impl LogIns {
    pub fn of(&mut self, listener: &str, mechanism: &'static str) -> &mut LogInCounts {
        self.0.entry((listener.to_owned(), mechanism)).or_default()
    }

    /// Yields the listener, the mechanism and their counters.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &'static str, LogInCounts)> {
        self.0.iter().map(|((listener, mechanism), counts)| (listener.as_str(), *mechanism, *counts))
    }
}

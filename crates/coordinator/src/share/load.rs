//! Counts each client's requests to the share coordinators, because a short request can name groups with many partitions.

use std::sync::{Arc, Weak};

/// A client begins no further operation or description while this many of its partitions are under way.
// DIFFERS: while a client's requests about share groups have 10,000 partitions under way, its further groups get
// COORDINATOR_LOAD_IN_PROGRESS. Kafka queues them without a limit.
pub const SHARE_LOAD_MAX: usize = 10_000;
/// Each group needs requests of its own, so it counts as this many partitions at least.
const GROUP_LOAD_MIN: usize = 8;

/// The partitions count until this is dropped.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadGuard(Arc<()>);

#[derive(Default)]
pub struct ShareLoad {
    /// The client, the partitions and the guard of each group.
    entries: Vec<(u64, usize, Weak<()>)>,
}

impl ShareLoad {
    pub fn add(&mut self, client: u64, partitions: usize) -> LoadGuard {
        let guard = LoadGuard(Arc::new(()));
        self.prune();
        self.entries.push((client, partitions.max(GROUP_LOAD_MIN), Arc::downgrade(&guard.0)));
        guard
    }

    pub fn of(&self, client: u64) -> usize {
        let own = self.entries.iter().filter(|(key, _, guard)| *key == client && guard.strong_count() > 0);
        own.map(|(_, partitions, _)| partitions).sum()
    }

    pub fn prune(&mut self) {
        self.entries.retain(|(.., guard)| guard.strong_count() > 0);
    }
}

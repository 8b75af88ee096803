//! Searches by timestamp that wait for a disk's readers. A search can take long, so clients take turns, and searches never occupy
//! all readers.

use std::collections::{BTreeSet, VecDeque};

use replication::PartitionKey;

use crate::client_queues::ClientQueues;
use crate::effect::ConnId;
use crate::limits::ClientKey;

/// The steps that run at once in one directory. Each client has at most one of them.
const RUNNING_MAX: usize = 2;
/// The partitions of one step while no other client searches in the directory. Otherwise a step has one.
const STEP_PARTITIONS_MAX: usize = 16;

/// One request's searches in one directory.
pub(super) struct Search {
    pub operation: u64,
    pub conn: Option<ConnId>,
    /// See [`storage::Log::cold_search`]. A read copies parts of the indexes, so it is made only for its step.
    pub queries: Vec<(PartitionKey, Option<i64>)>,
}

pub(super) struct SearchStep {
    pub client: ClientKey,
    pub search: Search,
    /// The request has further steps in this directory.
    pub has_more: bool,
}

/// The searches of one directory.
#[derive(Default)]
pub(super) struct SearchQueue {
    waiting: ClientQueues<Search>,
    running: BTreeSet<ClientKey>,
}

impl SearchQueue {
    pub fn add(&mut self, client: ClientKey, search: Search) {
        self.waiting.update(client, |queue| queue.push_back(search));
    }

    pub fn begin_step(&mut self) -> Option<SearchStep> {
        let (client, _) = self.waiting.iter().find(|(client, _)| !self.running.contains(client))?;
        if self.running.len() >= RUNNING_MAX {
            return None;
        }
        let is_alone = self.running.is_empty() && self.waiting.iter().count() == 1;
        let mut search = self.waiting.update(client, VecDeque::pop_front)?;
        let partitions = if is_alone { STEP_PARTITIONS_MAX } else { 1 };
        let queries = search.queries.split_off(search.queries.len().saturating_sub(partitions));
        let (step, has_more) = (Search { queries, ..search }, !search.queries.is_empty());
        self.waiting.update(client, |queue| queue.extend(has_more.then_some(search)));
        self.waiting.end_turn(client);
        self.running.insert(client);
        Some(SearchStep { client, search: step, has_more })
    }

    pub fn end_step(&mut self, client: ClientKey) {
        self.running.remove(&client);
    }

    /// Drops the connection's waiting searches, and returns their operations.
    pub fn cancel(&mut self, conn: ConnId) -> Vec<u64> {
        let mut operations = Vec::new();
        self.waiting.retain(|search| {
            operations.extend((search.conn == Some(conn)).then_some(search.operation));
            search.conn != Some(conn)
        });
        operations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_take_turns_with_one_partition_each_on_two_readers() {
        let mut queue = SearchQueue::default();
        for (operation, host) in (0..).zip([1, 1, 1, 2, 3]) {
            let search = Search { operation, conn: None, queries: vec![Default::default(); 30] };
            queue.add(ClientKey::of(None, [10, 0, 0, host].into()), search);
        }
        let mut running: VecDeque<SearchStep> = std::iter::from_fn(|| queue.begin_step()).collect();
        assert_eq!(running.len(), RUNNING_MAX);
        let mut steps = std::collections::BTreeMap::<ClientKey, usize>::new();
        for _ in 0..30 {
            let step = running.pop_front().expect("two are running");
            *steps.entry(step.client).or_default() += step.search.queries.len();
            queue.end_step(step.client);
            running.extend(queue.begin_step());
        }
        assert_eq!(steps.into_values().collect::<Vec<_>>(), [10; 3]);
    }
}

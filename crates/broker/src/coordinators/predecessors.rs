//! Keeps a new transaction coordinator from extending transactions while its predecessor still answers their producers.
//!
//! A leader that stops or is reassigned leaves the ISR, so its successor can commit before the leader has learned of the change. If the
//! successor begins a transaction meanwhile, an Apache Kafka predecessor answers its EndTxn with INVALID_TXN_STATE, which is fatal.
//!
//! DIFFERS: a new transaction coordinator of Kafka serves as soon as it has loaded, which usually takes long enough. Zwirn's
//! refuses partition leaders' additions with CONCURRENT_TRANSACTIONS until a stopping or reassigned predecessor has resigned,
//! has closed its port or is evacuated, for at most 3 s.

use std::collections::BTreeMap;

use coordinator::partition_of;
use coordinator::transactions::TRANSACTIONS_TOPIC;
use protocol::NodeId;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction};
use protocol::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
use protocol::time::Now;

use super::{CoordinatorOp, Outcome};
use crate::links::Outgoing;
use crate::world::World;

const WAIT_MS: i64 = 3_000;
const RETRY_MS: i64 = 20;

/// A broker that may still take itself for the coordinator.
struct Predecessor {
    broker: NodeId,
    until_ms: i64,
    /// The time of the next request. It is `until_ms` while one is open.
    due_ms: i64,
}

/// Both maps have partitions of `__transaction_state` as keys.
#[derive(Default)]
pub(super) struct Predecessors {
    leaders: BTreeMap<i32, NodeId>,
    awaited: BTreeMap<i32, Predecessor>,
}

impl Predecessors {
    /// A leader that has failed is not awaited, because it may not respond. The controller fences a stopping broker only after
    /// this one has seen the new leaders.
    pub fn on_role_changed(&mut self, partition: i32, world: &World<'_>) {
        let topic = world.image.topic(TRANSACTIONS_TOPIC);
        let Some(state) = topic.and_then(|topic| topic.partitions.get(&partition)) else { return };
        let previous = self.leaders.insert(partition, state.leader);
        if state.leader != world.config.node_id {
            self.awaited.remove(&partition);
        } else if let Some(broker) = previous.filter(|broker| *broker != state.leader)
            && let Some(registration) = world.image.brokers.get(&broker).filter(|it| !it.fenced)
            && (registration.in_controlled_shutdown || !state.replicas.contains(&broker))
        {
            let due_ms = world.now.mono_ms;
            self.awaited.insert(partition, Predecessor { broker, until_ms: due_ms + WAIT_MS, due_ms });
        }
    }

    pub fn is_awaited(&self, partition: i32) -> bool {
        self.awaited.contains_key(&partition)
    }

    pub fn next_deadline(&self) -> i64 {
        self.awaited.values().map(|predecessor| predecessor.due_ms).min().unwrap_or(i64::MAX)
    }

    /// Asks the predecessors that are due whether they still coordinate.
    pub fn poll(&mut self, outcomes: &mut Vec<Outcome>, world: &World<'_>) {
        if self.awaited.is_empty() {
            return;
        }
        let count = world.image.topic(TRANSACTIONS_TOPIC).map_or(0, |topic| topic.partition_count());
        self.awaited.retain(|partition, predecessor| *partition < count && world.now.mono_ms < predecessor.until_ms);
        for (&partition, predecessor) in self.awaited.iter_mut().filter(|(_, it)| it.due_ms <= world.now.mono_ms) {
            predecessor.due_ms = predecessor.until_ms;
            let (op, request) = (CoordinatorOp::Predecessor { partition }, verification(partition, count));
            outcomes.push(Outcome::AskBroker { broker: predecessor.broker, op, request });
        }
    }

    /// `response` has the version and the body. It is `None` if the request has failed.
    pub fn on_response(&mut self, partition: i32, response: Option<(i16, &[u8])>, now: Now) {
        let response = response.and_then(|(version, body)| decode_all(body, version).ok());
        match self.awaited.get_mut(&partition) {
            Some(predecessor) if response.is_some_and(is_from_coordinator) => {
                predecessor.due_ms = now.mono_ms + RETRY_MS
            }
            _ => drop(self.awaited.remove(&partition)),
        }
    }
}

/// Builds a verification for a producer id that no transaction has. It changes nothing, and needs only CLUSTER_ACTION.
fn verification(partition: i32, count: i32) -> Outgoing {
    // The hashes of consecutive characters are consecutive.
    let ids = ('0'..).map(String::from);
    let id = ids.take(count as usize).find(|id| partition_of(id, count) == partition).unwrap_or_default();
    let topic =
        AddPartitionsToTxnTopic { name: TRANSACTIONS_TOPIC.into(), partitions: vec![partition], ..Default::default() };
    let transaction = AddPartitionsToTxnTransaction {
        transactional_id: id.into(),
        producer_id: -1,
        verify_only: true,
        topics: vec![topic],
        ..Default::default()
    };
    Outgoing::within((4, 5), AddPartitionsToTxnRequest { transactions: vec![transaction], ..Default::default() })
}

fn is_from_coordinator(response: AddPartitionsToTxnResponse<'_>) -> bool {
    let topics = response.results_by_transaction.iter().flat_map(|result| &result.topic_results);
    let mut partitions = topics.flat_map(|topic| &topic.results_by_partition);
    partitions.any(|result| ErrorCode::from_i16(result.partition_error_code) == ErrorCode::InvalidProducerIdMapping)
}

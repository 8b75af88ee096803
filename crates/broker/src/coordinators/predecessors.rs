//! Keeps a new transaction coordinator from extending transactions while its predecessor still answers their producers.
//!
//! A leader that stops or is reassigned leaves the ISR, so its successor can commit before the leader has learned of the change. If the
//! successor begins a transaction meanwhile, an Apache Kafka predecessor answers its EndTxn with INVALID_TXN_STATE, which is fatal.
//!
//! DIFFERS: a new Kafka coordinator serves as soon as it has loaded, which usually takes long enough. Zwirn's answers additions with
//! CONCURRENT_TRANSACTIONS until such a predecessor has resigned or closed its port, for at most 3 s.

use std::collections::BTreeMap;

use coordinator::transactions::TRANSACTIONS_TOPIC;
use protocol::NodeId;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction};
use protocol::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};

use super::{CoordinatorOp, Outcome};
use crate::links::Outgoing;
use crate::world::World;

const WAIT_MS: i64 = 3_000;

/// A broker that may still take itself for the coordinator.
struct Predecessor {
    broker: NodeId,
    until_ms: i64,
    has_open_request: bool,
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
        if let Some(broker) = self.leaders.insert(partition, state.leader)
            && broker != state.leader
            && state.leader == world.config.node_id
            && let Some(registration) = world.image.brokers.get(&broker).filter(|it| !it.fenced)
            && (registration.in_controlled_shutdown || !state.replicas.contains(&broker))
        {
            let until_ms = world.now.mono_ms + WAIT_MS;
            self.awaited.insert(partition, Predecessor { broker, until_ms, has_open_request: false });
        }
    }

    /// Returns whether an addition to the transaction `id` has to be retried, and then asks the predecessor again.
    pub fn delay_addition(&mut self, id: &str, partition: i32, now_ms: i64, outcomes: &mut Vec<Outcome>) -> bool {
        let Some(predecessor) = self.awaited.get_mut(&partition).filter(|it| now_ms < it.until_ms) else {
            return false;
        };
        if !std::mem::replace(&mut predecessor.has_open_request, true) {
            let (op, request) = (CoordinatorOp::Predecessor { partition }, verification(id, partition));
            outcomes.push(Outcome::AskBroker { broker: predecessor.broker, op, request });
        }
        true
    }

    /// `response` has the version and the body. It is `None` if the request has failed.
    pub fn on_response(&mut self, partition: i32, response: Option<(i16, &[u8])>) {
        let response = response.and_then(|(version, body)| decode_all(body, version).ok());
        match self.awaited.get_mut(&partition) {
            Some(predecessor) if response.is_some_and(is_from_coordinator) => predecessor.has_open_request = false,
            _ => drop(self.awaited.remove(&partition)),
        }
    }
}

/// Builds a verification for a producer id that no transaction has. It changes nothing, and needs only CLUSTER_ACTION.
fn verification(id: &str, partition: i32) -> Outgoing {
    let topic =
        AddPartitionsToTxnTopic { name: TRANSACTIONS_TOPIC.into(), partitions: vec![partition], ..Default::default() };
    let transaction = AddPartitionsToTxnTransaction {
        transactional_id: id.to_owned().into(),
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

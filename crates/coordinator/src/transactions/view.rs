//! The admin requests DescribeTransactions and ListTransactions, and the reports for `zwirn why`.

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use protocol::messages::describe_transactions_response::{TopicData, TransactionState as DescribedTransaction};
use protocol::messages::list_transactions_response::TransactionState as ListedTransaction;
use protocol::time::Now;

use super::{Entry, TopicPartition, TransactionShard, TransactionState};
use crate::events::{ShardEvent, topic_names};
use crate::machine::Producer;

/// Which transactions to list.
pub struct ListFilter<'a> {
    /// An empty set matches every producer.
    pub producer_ids: BTreeSet<i64>,
    /// `None` matches every state. The caller omits Kafka's transient states.
    pub states: Option<&'a [TransactionState]>,
    /// A negative value matches every age.
    pub longer_than_ms: i64,
}

impl TransactionShard {
    pub fn describe(&self, id: &str) -> DescribedTransaction<'static> {
        let mut described = DescribedTransaction { transactional_id: id.to_owned().into(), ..Default::default() };
        let Some(entry) = self.entries.get(id).filter(|e| e.current.epoch >= 0) else {
            described.error_code = ErrorCode::TransactionalIdNotFound.into();
            return described;
        };
        let current = &entry.current;
        described.transaction_state = current.state.name().into();
        described.transaction_timeout_ms = current.timeout_ms;
        described.transaction_start_time_ms = current.start_ms;
        described.producer_id = current.producer_id;
        described.producer_epoch = current.epoch;
        let partitions = if current.state.is_prepared() { entry.markers_left() } else { &current.partitions };
        for (topic, partition) in partitions {
            match described.topics.last_mut().filter(|t| t.topic == topic.as_str()) {
                Some(last) => last.partitions.push(*partition),
                None => described.topics.push(TopicData {
                    topic: topic.clone().into(),
                    partitions: vec![*partition],
                    ..Default::default()
                }),
            }
        }
        described
    }

    /// Whether the id's last transaction uses transaction version 2.
    pub fn has_epoch_per_transaction(&self, id: &str) -> bool {
        self.entries.get(id).is_some_and(|entry| entry.current.has_epoch_per_transaction())
    }

    /// Returns the transactional id, producer id, start time and timeout of each open transaction.
    pub fn open_transactions(&self) -> impl Iterator<Item = (&str, i64, i64, i32)> {
        let open = self.ongoing.iter().filter_map(|id| Some((id.as_str(), &self.entries.get(id.as_str())?.current)));
        open.map(|(id, current)| (id, current.producer_id, current.start_ms, current.timeout_ms))
    }

    /// Reports that the id's current epoch ends. The write that ends it must not be committed yet.
    pub(super) fn report_revocation(&mut self, id: &str, is_timeout: bool, now: Now) {
        let Some(current) = self.entries.get(id).map(|entry| &entry.current).filter(|it| it.epoch >= 0) else { return };
        let is_open = current.state == TransactionState::Ongoing;
        self.events.push(ShardEvent::EpochRevoked {
            id: id.to_owned(),
            producer: Producer { id: current.producer_id, epoch: current.epoch },
            is_timeout,
            open_ms: is_open.then(|| now.wall_ms.saturating_sub(current.start_ms).max(0)),
            timeout_ms: current.timeout_ms,
            topics: topic_names(&current.partitions),
        });
    }

    pub(super) fn report_refusal(
        &mut self,
        id: &str,
        producer: Producer,
        code: ErrorCode,
        partitions: &[TopicPartition],
    ) {
        if code == ErrorCode::ProducerFenced {
            self.events.push(ShardEvent::ProducerFenced {
                id: id.to_owned(),
                producer,
                topics: topic_names(partitions),
            });
        }
    }

    /// Whether the transaction still has markers to write.
    pub fn awaits_markers(&self, id: &str) -> bool {
        self.entries.get(id).is_some_and(|entry| !entry.markers_left().is_empty())
    }

    pub fn list(&self, filter: &ListFilter<'_>, now: Now) -> Vec<ListedTransaction<'_>> {
        let wanted = |entry: &Entry| {
            let current = &entry.current;
            (filter.producer_ids.is_empty() || filter.producer_ids.contains(&current.producer_id))
                && filter.states.is_none_or(|states| states.contains(&current.state))
                && (filter.longer_than_ms < 0 || now.wall_ms - current.start_ms > filter.longer_than_ms)
        };
        let listed = self.entries.iter().filter(|(_, entry)| wanted(entry)).map(|(id, entry)| ListedTransaction {
            transactional_id: (&**id).into(),
            producer_id: entry.current.producer_id,
            transaction_state: entry.current.state.name().into(),
            ..Default::default()
        });
        listed.collect()
    }
}

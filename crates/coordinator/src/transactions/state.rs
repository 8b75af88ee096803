//! The state of one transactional id and its record.

use std::collections::BTreeSet;

use protocol::codec::Message;
use protocol::enums::transaction_version;
use protocol::messages::transaction_log_value::PartitionsSchema;
use protocol::messages::{TransactionLogKey, TransactionLogValue};
use protocol::wire::DecodeError;

use crate::records::{RawRecord, Record, ReplayError, encode};

/// A partition in a transaction. A transaction that commits offsets includes a partition of `__consumer_offsets`.
pub type TopicPartition = (String, i32);

const TRANSACTION_LOG: i16 = 0;
pub(crate) const NO_ID: i64 = -1;
pub(crate) const NO_EPOCH: i16 = -1;
/// The highest epoch that a producer gets. The coordinator reserves the next one for fencing.
const EPOCH_MAX: i16 = i16::MAX - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionState {
    Empty,
    Ongoing,
    PrepareCommit,
    PrepareAbort,
    CompleteCommit,
    CompleteAbort,
}

impl TransactionState {
    /// All of Kafka's state names. The last two are transient and never appear in the log.
    pub const NAMES: [&'static str; 8] = [
        "Empty",
        "Ongoing",
        "PrepareCommit",
        "PrepareAbort",
        "CompleteCommit",
        "CompleteAbort",
        "Dead",
        "PrepareEpochFence",
    ];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Returns `None` for unknown names and for the transient states.
    pub fn from_name(name: &str) -> Option<TransactionState> {
        let id = Self::NAMES.iter().position(|known| *known == name)?;
        Self::from_id(i8::try_from(id).ok()?)
    }

    pub(crate) fn from_id(id: i8) -> Option<TransactionState> {
        match id {
            0 => Some(Self::Empty),
            1 => Some(Self::Ongoing),
            2 => Some(Self::PrepareCommit),
            3 => Some(Self::PrepareAbort),
            4 => Some(Self::CompleteCommit),
            5 => Some(Self::CompleteAbort),
            _ => None,
        }
    }

    /// The outcome is decided, but not all markers are written.
    pub(crate) fn is_prepared(self) -> bool {
        matches!(self, Self::PrepareCommit | Self::PrepareAbort)
    }

    pub(crate) fn is_idle(self) -> bool {
        matches!(self, Self::Empty | Self::CompleteCommit | Self::CompleteAbort)
    }
}

/// Invariants: only an Empty transaction has no start time; the Complete states and Empty have no partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Transaction {
    pub producer_id: i64,
    pub previous_producer_id: i64,
    /// The producer id to switch to if the EndTxn in progress exhausts the epochs of this one.
    pub next_producer_id: i64,
    pub epoch: i16,
    /// The previous epoch, which a retry may still carry. It is not stored in the log.
    pub last_epoch: i16,
    pub timeout_ms: i32,
    pub state: TransactionState,
    pub partitions: BTreeSet<TopicPartition>,
    pub start_ms: i64,
    pub updated_ms: i64,
    /// The transaction version that the client used.
    pub client_version: i16,
}

impl Transaction {
    pub fn new(producer_id: i64) -> Self {
        Self {
            producer_id,
            previous_producer_id: NO_ID,
            next_producer_id: NO_ID,
            epoch: NO_EPOCH,
            last_epoch: NO_EPOCH,
            timeout_ms: 0,
            state: TransactionState::Empty,
            partitions: BTreeSet::new(),
            start_ms: -1,
            updated_ms: -1,
            client_version: 0,
        }
    }

    /// Returns a copy in the next state, for the caller to adjust and write. The current producer id becomes the
    /// previous one.
    pub fn next(&self, state: TransactionState, now_ms: i64) -> Transaction {
        Transaction { previous_producer_id: self.producer_id, state, updated_ms: now_ms, ..self.clone() }
    }

    pub fn is_epoch_exhausted(&self) -> bool {
        is_exhausted(self.epoch)
    }

    pub fn has_epoch_per_transaction(&self) -> bool {
        self.client_version >= transaction_version::EPOCH_PER_TRANSACTION
    }

    /// Returns the state to write once all markers are written.
    pub fn completed(&self, now_ms: i64) -> Transaction {
        let state = match self.state {
            TransactionState::PrepareCommit => TransactionState::CompleteCommit,
            _ => TransactionState::CompleteAbort,
        };
        let mut done = self.next(state, now_ms);
        if self.has_epoch_per_transaction() && self.next_producer_id != NO_ID {
            (done.producer_id, done.epoch) = (self.next_producer_id, 0);
        }
        done.next_producer_id = NO_ID;
        done.partitions = BTreeSet::new();
        done
    }

    pub fn check(&self) {
        assert!(self.producer_id >= 0 && self.epoch >= 0);
        match self.state {
            // An addition without partitions opens a transaction too.
            TransactionState::Ongoing | TransactionState::PrepareCommit | TransactionState::PrepareAbort => {}
            _ => assert!(self.partitions.is_empty(), "{} with partitions", self.state.name()),
        }
    }

    /// `log_version` is 1 from transaction version 1 on.
    pub fn record(&self, id: &str, log_version: i16) -> Record {
        let mut topics: Vec<PartitionsSchema<'static>> = Vec::new();
        for (topic, partition) in &self.partitions {
            match topics.last_mut().filter(|t| t.topic == topic.as_str()) {
                Some(last) => last.partition_ids.push(*partition),
                None => topics.push(PartitionsSchema {
                    topic: topic.clone().into(),
                    partition_ids: vec![*partition],
                    ..Default::default()
                }),
            }
        }
        let is_flexible = log_version >= TransactionLogValue::FLEXIBLE_FROM;
        let value = TransactionLogValue {
            producer_id: self.producer_id,
            previous_producer_id: if is_flexible { self.previous_producer_id } else { NO_ID },
            next_producer_id: if is_flexible { self.next_producer_id } else { NO_ID },
            producer_epoch: self.epoch,
            transaction_timeout_ms: self.timeout_ms,
            transaction_status: self.state as i8,
            transaction_partitions: (self.state != TransactionState::Empty).then_some(topics),
            transaction_last_update_timestamp_ms: self.updated_ms,
            transaction_start_timestamp_ms: self.start_ms,
            client_transaction_version: if is_flexible { self.client_version } else { 0 },
            ..Default::default()
        };
        Record { key: record_key(id), value: Some(encode(log_version, &value, log_version)) }
    }

    fn from_value(value: &TransactionLogValue<'_>) -> Result<Transaction, DecodeError> {
        let state = TransactionState::from_id(value.transaction_status)
            .ok_or(DecodeError::Invalid("a transaction in an unknown state"))?;
        let topics = value.transaction_partitions.iter().flatten();
        let partitions = topics.flat_map(|t| t.partition_ids.iter().map(|p| (t.topic.clone().into_owned(), *p)));
        Ok(Transaction {
            producer_id: value.producer_id,
            previous_producer_id: value.previous_producer_id,
            next_producer_id: value.next_producer_id,
            epoch: value.producer_epoch,
            last_epoch: NO_EPOCH,
            timeout_ms: value.transaction_timeout_ms,
            state,
            partitions: partitions.collect(),
            start_ms: value.transaction_start_timestamp_ms,
            updated_ms: value.transaction_last_update_timestamp_ms,
            client_version: value.client_transaction_version,
        })
    }
}

/// The highest epoch is never given to a producer, because the coordinator must always be able to fence it.
pub(crate) fn is_exhausted(epoch: i16) -> bool {
    epoch >= EPOCH_MAX
}

fn record_key(id: &str) -> Vec<u8> {
    encode(TRANSACTION_LOG, &TransactionLogKey { transactional_id: id.into() }, 0)
}

pub(crate) fn tombstone(id: &str) -> Record {
    Record { key: record_key(id), value: None }
}

/// Returns a record's transactional id and its state, which is `None` for a tombstone.
pub(crate) fn parse(key: &[u8], value: Option<&[u8]>) -> Result<(String, Option<Transaction>), ReplayError> {
    let record = RawRecord::new(key, value)?;
    if record.record_type != TRANSACTION_LOG {
        return Err(DecodeError::Invalid("a record of an unknown kind").into());
    }
    let key: TransactionLogKey<'_> = record.key()?;
    let id = key.transactional_id.into_owned();
    let Some(value) = record.value::<TransactionLogValue<'_>>()? else { return Ok((id, None)) };
    Ok((id, Some(Transaction::from_value(&value)?)))
}

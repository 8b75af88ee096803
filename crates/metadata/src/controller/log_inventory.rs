//! Reconciles the metadata with the logs of a broker that has started without a copy of it. Such a broker cannot tell whether the
//! controllers were restored or formatted, so it describes its logs when it registers (docs/disasters.md).
//!
//! DIFFERS: a restored Kafka controller repeats leader epochs and producer ids, and elects from ISRs that are out of date. A
//! Zwirn controller continues behind the values in the logs, and elects the most complete log.

use protocol::error::ErrorCode;
use protocol::messages::{MetadataRecord, ProducerIdsRecord};
use protocol::time::Now;
use protocol::wire::{UnknownTags, Uuid};
use protocol::{LeaderEpoch, NodeId, PartitionKey};

use super::{ApiError, Controller, Record};
use crate::image::{ConfigResource, DIRECTORY_UNASSIGNED, MetadataImage, NO_LEADER, Partition, RESTORE_KEY, Topic};
use crate::snapshot::partition_record;

/// A tagged field of BrokerRegistration, which Kafka ignores.
const INVENTORY_TAG: u32 = 0x5a59;
const ENTRY_BYTES: usize = 32;
/// Other brokers may have later values than those that are known, so the counters continue far behind them.
pub const PARTITION_EPOCH_JUMP: i32 = 1_000;
pub const PRODUCER_ID_JUMP: i64 = 1_000_000_000;
/// The next id is at least the time in microseconds, so two histories that jump from the same value get different ids.
const PRODUCER_IDS_PER_MS: i64 = 1_000;
/// A client can write any producer id. One that lies further ahead than this was never handed out.
const PRODUCER_ID_LEAD_MAX: i64 = 1_000 * PRODUCER_ID_JUMP;

/// The highest values in one log. Each is −1 if the log has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSummary {
    pub partition: PartitionKey,
    pub leader_epoch: LeaderEpoch,
    pub producer_id: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogInventory(pub Vec<LogSummary>);

impl LogInventory {
    /// Appends the inventory to a registration's other tagged fields, whose tags are lower.
    pub fn add_to(&self, tags: UnknownTags) -> UnknownTags {
        let mut bytes = Vec::with_capacity(self.0.len() * ENTRY_BYTES);
        for LogSummary { partition: key, leader_epoch, producer_id } in &self.0 {
            bytes.extend(
                key.topic_id.0.into_iter().chain(key.partition.to_be_bytes()).chain(leader_epoch.0.to_be_bytes()),
            );
            bytes.extend(producer_id.to_be_bytes());
        }
        tags.and(INVENTORY_TAG, &bytes)
    }

    pub(super) fn decode(tags: &UnknownTags) -> Option<LogInventory> {
        let bytes = tags.get(INVENTORY_TAG)?;
        let summary = |entry: &[u8]| {
            let int = |at: usize| Some(i32::from_be_bytes(*entry.get(at..)?.first_chunk()?));
            let producer_id = i64::from_be_bytes(*entry.get(24..)?.first_chunk()?);
            Some(LogSummary {
                partition: PartitionKey::new(Uuid(*entry.first_chunk()?), int(16)?),
                leader_epoch: LeaderEpoch(int(20)?),
                producer_id,
            })
        };
        Some(LogInventory(bytes.chunks(ENTRY_BYTES).filter_map(summary).collect()))
    }
}

impl Partition {
    /// Makes the partition wait for the log ends of all replicas, and ends a reassignment with all replicas kept. The caller raises
    /// the epochs.
    pub fn forget_leadership(&mut self) {
        for list in [&mut self.isr, &mut self.elr, &mut self.last_known_elr, &mut self.adding, &mut self.removing] {
            list.clear();
        }
        (self.leader, self.is_recovering) = (NO_LEADER, true);
    }

    /// Whether the partition has had no leader since [`Partition::forget_leadership`].
    pub fn has_forgotten_leadership(&self) -> bool {
        self.is_recovering && self.isr.is_empty() && self.elr.is_empty() && self.last_known_elr.is_empty()
    }

    /// Whether a log that ends in this leader epoch belongs to an earlier partition with the same number. Each new leader epoch raises
    /// the partition epoch too, so their difference is at most the partition's first leader epoch.
    pub fn was_added_after(&self, log_epoch: LeaderEpoch) -> bool {
        log_epoch.max(LeaderEpoch::ZERO) < self.leader_epoch.saturating_sub(self.partition_epoch)
    }

    /// Forgets the leadership, and moves to an epoch far beyond `log_epoch`. `holders` become replicas, each with its directory.
    pub(super) fn await_recovery(&mut self, log_epoch: LeaderEpoch, holders: &[(NodeId, Uuid)]) {
        for (broker, directory) in holders {
            if !self.replicas.contains(broker) {
                self.replicas.push(*broker);
                self.directories.push(*directory);
            }
        }
        self.forget_leadership();
        self.leader_epoch = self.leader_epoch.max(log_epoch).saturating_add(PARTITION_EPOCH_JUMP);
        self.partition_epoch = self.partition_epoch.max(log_epoch.0).saturating_add(PARTITION_EPOCH_JUMP);
    }
}

impl Topic {
    /// The leader epoch at which an added partition starts. Metadata that were lost may have had a partition with the same number,
    /// and only the epochs tell its logs from the new ones.
    // DIFFERS: Kafka starts every partition at leader epoch 0. Here an added one starts at its topic's highest leader epoch if that is
    // at least 1,000, as it is after a recovery, a restore or an adoption.
    pub(super) fn first_leader_epoch(&self) -> LeaderEpoch {
        let epochs = self.partitions.values().map(|partition| partition.leader_epoch);
        epochs.filter(|epoch| *epoch >= LeaderEpoch(PARTITION_EPOCH_JUMP)).max().unwrap_or(LeaderEpoch::ZERO)
    }
}

impl MetadataImage {
    /// Drops what a backup says about leaders, ISRs and running brokers, and holds the elections back for the operator.
    pub fn begin_restore(&mut self) {
        let partitions = self.topics.values_mut().flat_map(|topic| topic.partitions.values_mut());
        partitions.for_each(|partition| partition.await_recovery(LeaderEpoch::NONE, &[]));
        self.brokers.values_mut().for_each(|broker| broker.fenced = true);
        self.configs.entry(ConfigResource::all_brokers()).or_default().insert(RESTORE_KEY.into(), "true".into());
    }
}

impl Controller {
    /// A new replica would get an empty log, which keeps its broker's stray log from being adopted.
    pub(super) fn refuse_during_restore(&self) -> Result<(), ApiError> {
        let why = "The cluster is being restored. Adopt the stray logs and run `zwirn metadata resume` first.";
        if self.image.is_restoring() { Err(ApiError::new(ErrorCode::PolicyViolation, why)) } else { Ok(()) }
    }

    fn producer_id_floor(&self, now: Now) -> i64 {
        self.image.producer_ids_next.max(now.wall_ms.saturating_mul(PRODUCER_IDS_PER_MS))
    }

    /// Moves the producer ids far behind `highest`, and behind those that any earlier history can have handed out.
    pub(super) fn producer_id_jump(&self, broker: NodeId, highest: i64, now: Now) -> Record {
        let next_producer_id = self.producer_id_floor(now).max(highest).saturating_add(PRODUCER_ID_JUMP);
        MetadataRecord::ProducerIds(ProducerIdsRecord { broker_id: broker.0, next_producer_id, ..Default::default() })
    }

    /// Producer ids jump in any case, because the brokers that have later ones may not have started yet.
    pub(super) fn reconciliation_records(&self, broker: NodeId, inventory: &LogInventory, now: Now) -> Vec<Record> {
        let directory = if self.image.metadata_version().has_directories() { DIRECTORY_UNASSIGNED } else { Uuid::ZERO };
        let reconcile = |log: &LogSummary| {
            let PartitionKey { topic_id: topic, partition: number } = log.partition;
            let known = self.image.partition(topic, number).filter(|p| p.leader_epoch < log.leader_epoch);
            // Such an epoch is a flipped bit, and following it would use up the partition's epochs.
            let mut partition = known.filter(|_| log.leader_epoch < LeaderEpoch(i32::MAX / 2))?.clone();
            partition.await_recovery(log.leader_epoch, &[(broker, directory)]);
            Some(partition_record(topic, number, &partition))
        };
        let mut records: Vec<Record> = inventory.0.iter().filter_map(reconcile).collect();
        let (partitions, next) = (records.len(), self.image.producer_ids_next);
        let ids = inventory.0.iter().map(|log| log.producer_id);
        let limit = self.producer_id_floor(now).saturating_add(PRODUCER_ID_LEAD_MAX);
        let producer_id = ids.filter(|id| (next..limit).contains(id)).max();
        records.push(self.producer_id_jump(broker, producer_id.unwrap_or(0), now));
        if partitions > 0 || producer_id.is_some() {
            tracing::error!(
                broker = broker.0,
                partitions,
                producer_id,
                "the broker's logs are newer than the metadata, which was restored or formatted. Leader epochs and producer ids continue behind them; see docs/disasters.md"
            );
        }
        records
    }
}

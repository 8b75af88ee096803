//! Decides which replicas of a restarted broker still have every record that they acknowledged (rule 16).
//!
//! DIFFERS: Kafka knows only whether the whole broker was shut down cleanly. A Zwirn broker names the partitions and log
//! directories that may have lost records, and its other replicas stay eligible leaders.

use std::collections::BTreeSet;

use protocol::messages::BrokerRegistrationRequest;
use protocol::wire::{DecodeError, Reader, UnknownTags, Uuid, Writer};
use protocol::{NodeId, PartitionKey};

use crate::image::MetadataImage;

/// A Zwirn-specific tagged field of BrokerRegistration. It lists the broker's incarnations that lost no writes although
/// they did not record a clean shutdown. Kafka ignores the field.
pub const INTACT_INCARNATIONS_TAG: u32 = 0x5a57;
/// A tagged field of BrokerRegistration that holds a [`LossReport`]. A controller that ignores it sees an unclean shutdown.
const LOSS_REPORT_TAG: u32 = 0x5a58;
/// A longer list is malformed, and the whole broker then counts as unclean.
const ENTRIES_MAX: usize = 100_000;

/// The replicas that may have lost records. All others are as the broker's previous registration left them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LossReport {
    /// The epoch of that registration, or −1 if only `incarnations` identify it.
    pub broker_epoch: i64,
    pub incarnations: BTreeSet<Uuid>,
    /// Nothing is known about the logs that these directories should have.
    pub directories: BTreeSet<Uuid>,
    pub partitions: BTreeSet<PartitionKey>,
    /// The partitions whose topic id the broker does not know, because their files are gone or unreadable.
    pub named_partitions: BTreeSet<(String, i32)>,
}

impl LossReport {
    /// Appends the report to a registration's other tagged fields, whose tags are lower.
    pub fn add_to(&self, tags: UnknownTags) -> UnknownTags {
        let mut w = Writer::new();
        w.i64(self.broker_epoch);
        for ids in [&self.incarnations, &self.directories] {
            w.length(true, Some(ids.len()));
            ids.iter().for_each(|id| w.uuid(*id));
        }
        w.length(true, Some(self.partitions.len()));
        for key in &self.partitions {
            w.uuid(key.topic_id);
            w.i32(key.partition);
        }
        w.length(true, Some(self.named_partitions.len()));
        for (topic, number) in &self.named_partitions {
            w.string(true, topic);
            w.i32(*number);
        }
        match w.finish_inline() {
            Ok(bytes) => tags.and(LOSS_REPORT_TAG, &bytes),
            Err(_) => tags,
        }
    }

    fn decode(bytes: &[u8]) -> Result<LossReport, DecodeError> {
        let r = &mut Reader::new(bytes);
        Ok(LossReport {
            broker_epoch: r.i64()?,
            incarnations: read_set(r, |r| r.uuid())?,
            directories: read_set(r, |r| r.uuid())?,
            partitions: read_set(r, |r| Ok(PartitionKey::new(r.uuid()?, r.i32()?)))?,
            named_partitions: read_set(r, |r| Ok((r.string(true)?.into_owned(), r.i32()?)))?,
        })
    }

    /// Returns the broker's replicas that the report covers.
    fn resolve(&self, broker: NodeId, image: &MetadataImage) -> BTreeSet<PartitionKey> {
        let named = self.named_partitions.iter().filter_map(|(topic, number)| image.partition_key(topic, *number));
        let mut keys: BTreeSet<PartitionKey> = self.partitions.iter().copied().chain(named).collect();
        keys.retain(|key| image.partition(key.topic_id, key.partition).is_some_and(|p| p.replicas.contains(&broker)));
        if self.directories.is_empty() {
            return keys;
        }
        // A replica without an assigned directory may have been in any of them.
        let is_covered = |id: Uuid| id.is_reserved() || self.directories.contains(&id);
        for topic in image.topics.values() {
            let hosted = topic.partitions.iter().filter(|(_, p)| p.replicas.contains(&broker));
            let covered = hosted.filter(|(_, p)| p.directory_of(broker).is_none_or(is_covered));
            keys.extend(covered.map(|(number, _)| PartitionKey::new(topic.id, *number)));
        }
        keys
    }
}

fn read_set<T: Ord>(
    r: &mut Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<BTreeSet<T>, DecodeError> {
    let len = i64::from(r.uvarint()?) - 1;
    if !(0..=ENTRIES_MAX as i64).contains(&len) {
        return Err(DecodeError::BadLength(len));
    }
    (0..len).map(|_| read(r)).collect()
}

/// The replicas of a broker that may lack acknowledged records after a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum IncompleteReplicas {
    All,
    Only(BTreeSet<PartitionKey>),
}

impl IncompleteReplicas {
    /// A broker proves that it lost nothing by sending the epoch that it stored at a clean shutdown (KIP-966), or by
    /// listing its previous incarnation as intact. A loss report needs the same proof for the replicas that it omits.
    pub fn of(request: &BrokerRegistrationRequest<'_>, image: &MetadataImage) -> IncompleteReplicas {
        let broker = NodeId(request.broker_id);
        let Some(previous) = image.brokers.get(&broker) else { return IncompleteReplicas::All };
        let tags = &request.unknown_tags;
        let is_listed = |ids: &[u8]| ids.chunks(16).any(|id| id == previous.incarnation.0);
        if previous.epoch == request.previous_broker_epoch || tags.get(INTACT_INCARNATIONS_TAG).is_some_and(is_listed) {
            return IncompleteReplicas::Only(BTreeSet::new());
        }
        match tags.get(LOSS_REPORT_TAG).and_then(|bytes| LossReport::decode(bytes).ok()) {
            Some(report)
                if report.broker_epoch == previous.epoch || report.incarnations.contains(&previous.incarnation) =>
            {
                IncompleteReplicas::Only(report.resolve(broker, image))
            }
            _ => IncompleteReplicas::All,
        }
    }

    pub fn contains(&self, key: PartitionKey) -> bool {
        match self {
            IncompleteReplicas::All => true,
            IncompleteReplicas::Only(keys) => keys.contains(&key),
        }
    }

    pub fn is_empty(&self) -> bool {
        matches!(self, IncompleteReplicas::Only(keys) if keys.is_empty())
    }
}

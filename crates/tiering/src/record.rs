//! The records of `__remote_log_metadata`, as Kafka's `TopicBasedRemoteLogMetadataManager` writes them.

use std::sync::Arc;

use protocol::codec::{Record, decode_all};
use protocol::messages::{
    RemoteLogSegmentMetadataRecord, RemoteLogSegmentMetadataUpdateRecord, RemotePartitionDeleteMetadataRecord,
    remote_log_segment_metadata_record as added, remote_log_segment_metadata_update_record as updated,
    remote_partition_delete_metadata_record as deleted,
};
use protocol::wire::{Reader, UnknownTags, Uuid, Writer};
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey, murmur2};
use remote::RemoteSegment;
use storage::{EpochEnd, EpochEntry};

pub const METADATA_TOPIC: &str = "__remote_log_metadata";
const FRAME_VERSION: u32 = 1;
/// `DELETE_PARTITION_MARKED`
const PARTITION_MARKED: i8 = 0;
const FLAGS_TAG: u32 = 0x5a57;

/// The facts that Zwirn adds to an update, in a tagged field that Apache Kafka ignores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Annotations {
    /// The finished copy has offsets that a cleaner may have processed, so it does not mix with other replicas' copies.
    pub is_cleaned: bool,
    /// That cleaner may have removed records in favour of any up to here.
    pub horizon: Option<EpochEnd>,
    pub has_placeholders: bool,
    /// The segment is deleted because its topic has left tiered storage, so the log start need not have passed it.
    pub is_purge: bool,
    /// Later copies have all offsets of the segment. The start of its deletion only makes Apache Kafka read those, and Zwirn keeps it.
    pub is_replaced: bool,
    /// The deleting leader's log starts behind the segment's last offset and epoch. That need not hold for an abandoned history.
    pub is_passed: bool,
}

impl Annotations {
    /// The field has a byte of flags, and then the horizon's epoch and offset if there is one.
    fn to_tags(self) -> UnknownTags {
        let flags = [self.is_cleaned, self.has_placeholders, self.is_purge, self.is_replaced, self.is_passed];
        let mut bytes = vec![flags.into_iter().rfold(0, |bits, flag| bits << 1 | u8::from(flag))];
        if let Some(EpochEnd { epoch, end_offset }) = self.horizon {
            bytes.extend(epoch.0.to_be_bytes().into_iter().chain(end_offset.0.to_be_bytes()));
        }
        if bytes == [0] { UnknownTags::default() } else { UnknownTags::one(FLAGS_TAG, &bytes) }
    }

    fn from_tags(tags: &UnknownTags) -> Annotations {
        let Some((bits, rest)) = tags.get(FLAGS_TAG).and_then(<[u8]>::split_first) else {
            return Annotations::default();
        };
        let [is_cleaned, has_placeholders, is_purge, is_replaced, is_passed] =
            [1, 2, 4, 8, 16].map(|bit| bits & bit != 0);
        let horizon = rest.split_first_chunk().and_then(|(epoch, rest)| {
            let end_offset = Offset(i64::from_be_bytes(*rest.first_chunk()?));
            Some(EpochEnd { epoch: LeaderEpoch(i32::from_be_bytes(*epoch)), end_offset })
        });
        Annotations { is_cleaned, horizon, has_placeholders, is_purge, is_replaced, is_passed }
    }
}

/// The values are those of Kafka's `RemoteLogSegmentState`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SegmentState {
    CopyStarted = 0,
    CopyFinished = 1,
    DeleteStarted = 2,
    DeleteFinished = 3,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataRecord {
    CopyStarted(Arc<RemoteSegment>),
    Update {
        topic: String,
        key: PartitionKey,
        id: Uuid,
        custom: Option<Vec<u8>>,
        state: SegmentState,
        annotations: Annotations,
    },
    /// The partition's topic was deleted, so all its objects may go.
    PartitionDeleted {
        topic: String,
        key: PartitionKey,
    },
}

/// The partition of `__remote_log_metadata` that has a partition's records. It follows from Java's hash codes.
pub fn metadata_partition(key: PartitionKey, count: i32) -> i32 {
    let id = u128::from_be_bytes(key.topic_id.0);
    let fold = |half: u64| (half ^ (half >> 32)) as i32;
    let fields = [fold(id as u64), fold((id >> 64) as u64), key.partition];
    let hash = fields.into_iter().fold(1i32, |hash, field| hash.wrapping_mul(31).wrapping_add(field));
    (murmur2(&hash.to_be_bytes()) & i32::MAX) % count.max(1)
}

impl MetadataRecord {
    pub(crate) fn update(segment: &RemoteSegment, state: SegmentState, annotations: Annotations) -> MetadataRecord {
        let RemoteSegment { topic, key, id, custom, .. } = segment.clone();
        MetadataRecord::Update { topic, key, id, custom, state, annotations }
    }

    pub fn key(&self) -> PartitionKey {
        match self {
            MetadataRecord::CopyStarted(segment) => segment.key,
            MetadataRecord::Update { key, .. } | MetadataRecord::PartitionDeleted { key, .. } => *key,
        }
    }

    /// The record's value. `broker` and `now_ms` go into the records that follow the start of a copy.
    pub fn encode(&self, broker: NodeId, now_ms: i64) -> Vec<u8> {
        let (id, partition) = (self.key().topic_id, self.key().partition);
        match self {
            MetadataRecord::CopyStarted(segment) => frame(&started_record(segment)),
            MetadataRecord::Update { topic, id: segment, custom, state, annotations, .. } => {
                let topic_id_partition =
                    updated::TopicIdPartitionEntry { name: topic.into(), id, partition, ..Default::default() };
                frame(&RemoteLogSegmentMetadataUpdateRecord {
                    remote_log_segment_id: updated::RemoteLogSegmentIdEntry {
                        topic_id_partition,
                        id: *segment,
                        ..Default::default()
                    },
                    broker_id: broker.0,
                    event_timestamp_ms: now_ms,
                    custom_metadata: custom.as_deref().map(Into::into),
                    remote_log_segment_state: *state as i8,
                    unknown_tags: annotations.to_tags(),
                })
            }
            MetadataRecord::PartitionDeleted { topic, .. } => frame(&RemotePartitionDeleteMetadataRecord {
                topic_id_partition: deleted::TopicIdPartitionEntry {
                    name: topic.into(),
                    id,
                    partition,
                    ..Default::default()
                },
                broker_id: broker.0,
                event_timestamp_ms: now_ms,
                remote_partition_delete_state: PARTITION_MARKED,
                ..Default::default()
            }),
        }
    }

    /// Returns `None` for a value that is malformed or of an unknown kind.
    pub fn decode(value: &[u8]) -> Option<MetadataRecord> {
        let mut reader = Reader::new(value);
        let [frame, kind, version] = [reader.uvarint().ok()?, reader.uvarint().ok()?, reader.uvarint().ok()?];
        let (body, version) = (reader.rest(), i16::try_from(version).ok().filter(|_| frame == FRAME_VERSION)?);
        match i16::try_from(kind).ok()? {
            RemoteLogSegmentMetadataRecord::TYPE => segment_of(decode_all(body, version).ok()?)
                .map(|segment| MetadataRecord::CopyStarted(Arc::new(segment))),
            RemoteLogSegmentMetadataUpdateRecord::TYPE => {
                let record: RemoteLogSegmentMetadataUpdateRecord<'_> = decode_all(body, version).ok()?;
                let updated::RemoteLogSegmentIdEntry { topic_id_partition: of, id, .. } = record.remote_log_segment_id;
                let states = [SegmentState::CopyFinished, SegmentState::DeleteStarted, SegmentState::DeleteFinished];
                let state = states.into_iter().find(|state| *state as i8 == record.remote_log_segment_state)?;
                let (key, custom) = (PartitionKey::new(of.id, of.partition), record.custom_metadata.map(Into::into));
                let annotations = Annotations::from_tags(&record.unknown_tags);
                Some(MetadataRecord::Update { topic: of.name.into_owned(), key, id, custom, state, annotations })
            }
            RemotePartitionDeleteMetadataRecord::TYPE => {
                let of = decode_all::<RemotePartitionDeleteMetadataRecord<'_>>(body, version).ok()?.topic_id_partition;
                let key = PartitionKey::new(of.id, of.partition);
                Some(MetadataRecord::PartitionDeleted { topic: of.name.into_owned(), key })
            }
            _ => None,
        }
    }
}

fn frame<R: Record>(record: &R) -> Vec<u8> {
    let mut writer = Writer::new();
    [FRAME_VERSION, R::TYPE as u32, 0].into_iter().for_each(|number| writer.uvarint(number));
    record.encode(&mut writer, 0);
    writer.finish_inline().expect("version 0 has all fields")
}

fn started_record(segment: &RemoteSegment) -> RemoteLogSegmentMetadataRecord<'_> {
    let (name, id, partition) = ((&segment.topic).into(), segment.key.topic_id, segment.key.partition);
    let topic_id_partition = added::TopicIdPartitionEntry { name, id, partition, ..Default::default() };
    let epoch = |entry: &EpochEntry| added::SegmentLeaderEpochEntry {
        leader_epoch: entry.epoch.0,
        offset: entry.start_offset.0,
        ..Default::default()
    };
    RemoteLogSegmentMetadataRecord {
        remote_log_segment_id: added::RemoteLogSegmentIdEntry {
            topic_id_partition,
            id: segment.id,
            ..Default::default()
        },
        start_offset: segment.start.0,
        end_offset: segment.end.0 - 1,
        broker_id: segment.broker.0,
        max_timestamp_ms: segment.max_timestamp,
        event_timestamp_ms: segment.copied_ms,
        segment_leader_epochs: segment.epochs.iter().map(epoch).collect(),
        segment_size_in_bytes: segment.size as i32,
        custom_metadata: segment.custom.as_deref().map(Into::into),
        remote_log_segment_state: SegmentState::CopyStarted as i8,
        txn_index_empty: !segment.may_have_aborts,
        ..Default::default()
    }
}

fn segment_of(record: RemoteLogSegmentMetadataRecord<'_>) -> Option<RemoteSegment> {
    let entry = |entry: &added::SegmentLeaderEpochEntry| EpochEntry {
        epoch: LeaderEpoch(entry.leader_epoch),
        start_offset: Offset(entry.offset),
    };
    let mut epochs: Vec<EpochEntry> = record.segment_leader_epochs.iter().map(entry).collect();
    epochs.sort_by_key(|entry| entry.epoch);
    let (start, end) = (Offset(record.start_offset), Offset(record.end_offset.checked_add(1)?));
    let is_valid = record.remote_log_segment_state == SegmentState::CopyStarted as i8
        && (Offset::ZERO..end).contains(&start)
        && epochs.first().is_some_and(|first| first.epoch.is_known() && first.start_offset.is_known())
        && epochs.is_sorted_by(|a, b| a.epoch < b.epoch && a.start_offset <= b.start_offset);
    let added::RemoteLogSegmentIdEntry { topic_id_partition: of, id, .. } = record.remote_log_segment_id;
    is_valid.then_some(RemoteSegment {
        topic: of.name.into_owned(),
        key: PartitionKey::new(of.id, of.partition),
        id,
        start,
        end,
        broker: NodeId(record.broker_id),
        copied_ms: record.event_timestamp_ms,
        max_timestamp: record.max_timestamp_ms,
        epochs,
        size: u32::try_from(record.segment_size_in_bytes).ok()?,
        custom: record.custom_metadata.map(Into::into),
        may_have_aborts: !record.txn_index_empty,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STARTED: &str = "01000007746f70696331959eafbe66a34d62830544d5e92400b50000002a0069d87d7fc04c4b86a76949c3f0a59f5a00000000000000000000000000000003e800000002000000003b9aca000000000077359400020000000000000000000000000000018894000001000101";
    const FINISHED: &str = "01010007746f70696331959eafbe66a34d62830544d5e92400b50000002a0069d87d7fc04c4b86a76949c3f0a59f5a00000000020000000077359401000100";

    fn unhex(hex: &str) -> Vec<u8> {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal")).collect()
    }

    #[test]
    fn a_new_copy_shows_that_a_deleted_topic_was_restored() {
        let [started, finished] = [STARTED, FINISHED].map(|hex| MetadataRecord::decode(&unhex(hex)).expect("valid"));
        let mut catalog = crate::catalog::Catalog::default();
        catalog.apply(MetadataRecord::PartitionDeleted { topic: "topic1".into(), key: started.key() });
        catalog.apply(started);
        assert!(catalog.is_partition_deleted());
        catalog.apply(finished);
        assert!(!catalog.is_partition_deleted());
    }

    #[test]
    fn a_copy_that_finishes_late_supersedes_no_series_that_has_begun_after_it() {
        let Some(MetadataRecord::CopyStarted(sample)) = MetadataRecord::decode(&unhex(STARTED)) else { panic!() };
        let [late, first, second] = [(1, 1), (2, 2), (3, 2)].map(|(id, broker)| {
            Arc::new(RemoteSegment { id: Uuid([id; 16]), broker: NodeId(broker), ..(*sample).clone() })
        });
        let horizon = Some(EpochEnd { epoch: LeaderEpoch(3), end_offset: Offset(7) });
        let annotations = Annotations { is_cleaned: true, horizon, ..Annotations::default() };
        let mut catalog = crate::catalog::Catalog::default();
        [&late, &first, &second].into_iter().for_each(|of| catalog.apply(MetadataRecord::CopyStarted(of.clone())));
        for segment in [&first, &second, &late] {
            let bytes =
                MetadataRecord::update(segment, SegmentState::CopyFinished, annotations).encode(segment.broker, 0);
            catalog.apply(MetadataRecord::decode(&bytes).expect("valid"));
        }
        assert!(catalog.supersedes(first.id, late.id) && !catalog.supersedes(late.id, second.id));
        assert!(!catalog.supersedes(second.id, first.id));
        assert!(catalog.entries(SegmentState::CopyFinished).all(|entry| entry.provenance.annotations == annotations));
    }

    #[test]
    fn records_have_kafkas_bytes_and_partitions() {
        for bytes in [STARTED, FINISHED].map(unhex) {
            let record = MetadataRecord::decode(&bytes).expect("a valid record");
            assert_eq!(record.encode(NodeId(2), 2_000_000_001), bytes);
            assert!((0..bytes.len()).all(|len| MetadataRecord::decode(&bytes[..len]).is_none()));
        }
        let topic = Uuid::parse("lZ6vvmajTWKDBUTV6SQAtQ").expect("an id");
        assert_eq!([0, 1, 2, 3].map(|index| metadata_partition(PartitionKey::new(topic, index), 50)), [9, 49, 25, 46]);
    }
}

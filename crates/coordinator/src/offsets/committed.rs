//! Committed offsets and their records.

use protocol::messages::{OffsetCommitKey, OffsetCommitValue};
use protocol::wire::{DecodeError, UnknownTags, Uuid};

use crate::cluster::ClusterView;
use crate::events::Commit;
use crate::footprint::{entry_bytes, of_small, of_text};
use crate::machine::Ticket;
use crate::records::{RawRecord, Record, encode};
use crate::small_map::SmallMap;

const OFFSET_COMMIT_LEGACY: i16 = 0;
const OFFSET_COMMIT: i16 = 1;
/// The value version that Kafka 4.3 writes. Every release since 3.9 reads it.
const OFFSET_VERSION: i16 = 4;
/// It holds the expiry time, for which only version 1 has a field.
// DIFFERS: An offset with its own retention time (OffsetCommit up to version 4) is stored with its topic id. Kafka stores it without, so
// that a recreated topic can inherit it. A coordinator of Kafka applies `offsets.retention.minutes` to such an offset from Zwirn.
const EXPIRY_TAG: u32 = 0x5a57;
/// About the size of a record without its names and its metadata.
const RECORD_BYTES: usize = 32;
/// The deletion of a group builds all its tombstones at once. What they take beyond this much counts as the group's memory.
const UNCOUNTED_TOMBSTONE_BYTES: usize = 1 << 20;

pub(crate) type TopicPartition = (String, i32);
/// A topic, a partition and its new offset. `None` deletes the offset.
pub(crate) type OffsetChange = (String, i32, Option<CommittedOffset>);

/// An offset that borrows its metadata from the store.
pub type OffsetView<'a> = CommittedOffset<&'a str>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedOffset<M = String> {
    pub offset: i64,
    pub leader_epoch: i32,
    pub metadata: M,
    pub commit_timestamp: i64,
    /// Set if the client asked for its own retention time (OffsetCommit up to version 4).
    pub expire_timestamp: Option<i64>,
    /// The id of the topic at the time of the commit, or zero if unknown. The offset does not apply to a recreated
    /// topic of the same name.
    pub topic_id: Uuid,
    /// The position of the record in the log. Of two commits, the one written last wins, regardless of when their
    /// transactions end.
    pub(crate) written: Ticket,
}

impl CommittedOffset {
    pub(crate) fn from_value(value: &OffsetCommitValue<'_>, written: Ticket) -> Self {
        let tagged = value.unknown_tags.get(EXPIRY_TAG).and_then(|bytes| bytes.try_into().ok()).map(i64::from_be_bytes);
        Self {
            offset: value.offset,
            leader_epoch: value.leader_epoch,
            metadata: value.metadata.clone().into_owned(),
            commit_timestamp: value.commit_timestamp,
            expire_timestamp: tagged.or(Some(value.expire_timestamp)).filter(|at_ms| *at_ms != -1),
            topic_id: value.topic_id,
            written,
        }
    }

    pub(crate) fn view(&self) -> OffsetView<'_> {
        self.with_metadata(&*self.metadata)
    }

    pub(super) fn record_bytes(&self) -> usize {
        RECORD_BYTES + self.metadata.len()
    }

    pub(crate) fn to_value(&self) -> OffsetCommitValue<'static> {
        OffsetCommitValue {
            offset: self.offset,
            leader_epoch: self.leader_epoch,
            metadata: self.metadata.clone().into(),
            commit_timestamp: self.commit_timestamp,
            topic_id: self.topic_id,
            unknown_tags: self
                .expire_timestamp
                .map(|at_ms| UnknownTags::one(EXPIRY_TAG, &at_ms.to_be_bytes()))
                .unwrap_or_default(),
            ..Default::default()
        }
    }
}

impl<M> CommittedOffset<M> {
    pub(crate) fn with_metadata<N>(&self, metadata: N) -> CommittedOffset<N> {
        let &Self { offset, leader_epoch, commit_timestamp, expire_timestamp, topic_id, written, .. } = self;
        CommittedOffset { offset, leader_epoch, metadata, commit_timestamp, expire_timestamp, topic_id, written }
    }

    /// Whether the offset belongs to the topic with this id. A zero id matches any topic.
    pub fn is_of(&self, topic: Uuid) -> bool {
        self.topic_id.is_zero() || topic.is_zero() || self.topic_id == topic
    }

    /// Whether the offset belongs to the topic that has this name now, if there is one.
    pub(crate) fn applies_to(&self, topic: &str, cluster: &dyn ClusterView) -> bool {
        self.is_of(cluster.topic_id(topic).unwrap_or_default())
    }
}

/// The fields of every committed offset. The two durations are for [`Commit`], and end at 49 days.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))] // with its partition it takes 40 bytes
struct Slot {
    offset: i64,
    commit_timestamp: i64,
    written: Ticket,
    leader_epoch: i32,
    /// The time between the first and the latest commit of this offset.
    unchanged_ms: u32,
    /// The time between the partition's last two commits.
    interval_ms: u32,
}

/// The optional fields of a committed offset.
#[derive(Clone, Debug)]
struct Extras {
    metadata: Box<str>,
    expire_timestamp: Option<i64>,
    topic_id: Uuid,
}

/// Invariants: `slots` is not empty; every key of `extras` is in `slots`.
#[derive(Clone, Debug)]
struct TopicOffsets {
    /// The topic id of the offsets without [`Extras`].
    id: Uuid,
    slots: SmallMap<i32, Slot>,
    extras: SmallMap<i32, Extras>,
}

impl TopicOffsets {
    fn view(&self, partition: i32, slot: &Slot) -> OffsetView<'_> {
        let (&Slot { offset, commit_timestamp, written, leader_epoch, .. }, extras) =
            (slot, self.extras.get(&partition));
        let (metadata, expire_timestamp, topic_id) =
            extras.map_or(("", None, self.id), |it| (&*it.metadata, it.expire_timestamp, it.topic_id));
        CommittedOffset { offset, leader_epoch, metadata, commit_timestamp, expire_timestamp, topic_id, written }
    }

    /// Returns the bytes of records by which the offsets have grown or shrunk.
    fn put(&mut self, partition: i32, new: CommittedOffset) -> usize {
        let CommittedOffset { offset, leader_epoch, metadata, commit_timestamp, expire_timestamp, topic_id, written } =
            new;
        let mut slot = Slot { offset, commit_timestamp, written, leader_epoch, unchanged_ms: 0, interval_ms: 0 };
        let of_slot = match self.slots.get_mut(&partition) {
            Some(old) => {
                let interval_ms = commit_timestamp.saturating_sub(old.commit_timestamp).max(0);
                slot.interval_ms = u32::try_from(interval_ms).unwrap_or(u32::MAX);
                if { old.offset } == offset {
                    slot.unchanged_ms = old.unchanged_ms.saturating_add(slot.interval_ms);
                }
                *old = slot;
                0
            }
            None => {
                self.slots.insert(partition, slot);
                RECORD_BYTES
            }
        };
        let of_extras = |metadata: &str| RECORD_BYTES + metadata.len();
        let (after, old) = match metadata.is_empty() && expire_timestamp.is_none() && topic_id == self.id {
            true if self.extras.is_empty() => return of_slot,
            true => (0, self.extras.remove(&partition)),
            false => {
                let extras = Extras { metadata: metadata.into(), expire_timestamp, topic_id };
                (of_extras(&extras.metadata), self.extras.insert(partition, extras))
            }
        };
        // The topic was recreated, or its offsets have got their topic id.
        if topic_id != self.id && self.extras.len() == self.slots.len() {
            self.id = topic_id;
            self.extras
                .retain(|_, it| !it.metadata.is_empty() || it.expire_timestamp.is_some() || it.topic_id != topic_id);
        }
        of_slot + after.abs_diff(old.map_or(0, |old| of_extras(&old.metadata)))
    }

    fn bytes(&self) -> usize {
        self.slots.bytes() + self.extras.bytes() + self.extras.values().map(|it| of_text(&it.metadata)).sum::<usize>()
    }
}

/// One group's offsets.
#[derive(Clone, Debug, Default)]
pub(super) struct Offsets(SmallMap<Box<str>, TopicOffsets>);

impl Offsets {
    /// Returns about the bytes of records by which the offsets have grown or shrunk.
    pub fn put(&mut self, topic: &str, partition: i32, offset: Option<CommittedOffset>) -> usize {
        match (self.0.get_mut(topic), offset) {
            (Some(known), Some(offset)) => known.put(partition, offset),
            (None, Some(offset)) => {
                let mut new = TopicOffsets { id: offset.topic_id, slots: SmallMap::new(), extras: SmallMap::new() };
                let bytes = new.put(partition, offset);
                self.0.insert(topic.into(), new);
                bytes
            }
            (Some(known), None) => {
                let of_slot = known.slots.remove(&partition).map_or(0, |_| RECORD_BYTES);
                let of_extras = known.extras.remove(&partition).map_or(0, |extras| extras.metadata.len());
                if known.slots.is_empty() {
                    self.0.remove(topic);
                }
                of_slot + of_extras
            }
            (None, None) => 0,
        }
    }

    /// The memory of the offsets, with their entry in the store.
    pub fn bytes(&self, group: &str) -> usize {
        let of_tombstone = |topic: &str| size_of::<Record>() + group.len() + topic.len();
        let of_tombstones: usize = self.0.iter().map(|(topic, it)| it.slots.len() * of_tombstone(topic)).sum();
        let of_entry = entry_bytes::<String, Offsets>() + of_text(group);
        of_entry + of_small(&self.0, TopicOffsets::bytes) + of_tombstones.saturating_sub(UNCOUNTED_TOMBSTONE_BYTES)
    }

    /// The memory of this many offsets of one topic.
    pub fn bytes_for(group: &str, count: usize) -> usize {
        let of_entries = entry_bytes::<String, Offsets>() + of_text(group) + size_of::<(Box<str>, TopicOffsets)>();
        if count == 0 { 0 } else { of_entries + 32 + SmallMap::<i32, Slot>::bytes_for(count) }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn count(&self) -> usize {
        self.0.values().map(|topic| topic.slots.len()).sum()
    }

    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(|topic| &**topic)
    }

    pub fn get(&self, topic: &str, partition: i32) -> Option<OffsetView<'_>> {
        let topic = self.0.get(topic)?;
        Some(topic.view(partition, topic.slots.get(&partition)?))
    }

    fn slots(&self) -> impl Iterator<Item = (&str, i32, OffsetView<'_>, &Slot)> {
        self.0
            .iter()
            .flat_map(|(name, topic)| topic.slots.iter().map(move |(p, it)| (&**name, *p, topic.view(*p, it), it)))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, i32, OffsetView<'_>)> {
        self.slots().map(|(topic, partition, offset, _)| (topic, partition, offset))
    }

    pub fn commits(&self) -> impl Iterator<Item = (&str, i32, OffsetView<'_>, Commit)> {
        let commit = |slot: &Slot| Commit {
            offset: slot.offset,
            first_ms: slot.commit_timestamp.saturating_sub(slot.unchanged_ms.into()),
            interval_ms: slot.interval_ms.into(),
            latest_ms: slot.commit_timestamp,
        };
        self.slots().map(move |(topic, partition, offset, slot)| (topic, partition, offset, commit(slot)))
    }
}

pub(super) fn offset_record(group: &str, topic: &str, partition: i32, value: Option<&OffsetCommitValue<'_>>) -> Record {
    let key = OffsetCommitKey { group: group.into(), topic: topic.into(), partition };
    let value = value.map(|value| encode(OFFSET_VERSION, value, OFFSET_VERSION));
    Record { key: encode(OFFSET_COMMIT, &key, 0), value }
}

/// Returns `None` for a record of another type.
pub(crate) fn parse_record<'a>(
    record: &RawRecord<'a>,
) -> Result<Option<(OffsetCommitKey<'a>, Option<OffsetCommitValue<'a>>)>, DecodeError> {
    match record.record_type {
        OFFSET_COMMIT_LEGACY | OFFSET_COMMIT => Ok(Some((record.key()?, record.value()?))),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_that_move_to_another_topic_id_read_back_and_end_as_small_as_they_began() {
        let offset = |id: u8, metadata: &str| CommittedOffset {
            topic_id: Uuid([id; 16]),
            metadata: metadata.to_owned(),
            ..CommittedOffset::from_value(&Default::default(), Ticket(1))
        };
        let (mut offsets, mut model, mut sizes) = (Offsets::default(), Vec::new(), Vec::new());
        for (id, metadata) in [(0, ""), (1, ""), (2, "m"), (3, "m"), (3, "")] {
            for partition in 0..3 {
                offsets.put("t", partition, Some(offset(id, metadata)));
                model.retain(|(known, _)| *known != partition);
                model.push((partition, offset(id, metadata)));
                assert!(model.iter().all(|(partition, put)| offsets.get("t", *partition) == Some(put.view())));
            }
            sizes.push(offsets.bytes("g"));
        }
        assert!(sizes[2] > sizes[0] && [sizes[1], sizes[4]] == [sizes[0]; 2], "{sizes:?}");
    }
}

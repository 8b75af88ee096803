//! Rebuilds a shard from the records that earlier coordinators wrote.

use protocol::codec::Record as _;
use protocol::messages::{ConsumerGroupMetadataKey, StreamsGroupMetadataKey};
use protocol::time::Now;

use super::GroupShard;
use crate::classic::{self, ClassicGroup};
use crate::consumer::{self, Change, ConsumerGroup};
use crate::group::Group;
use crate::offsets::{self, CommittedOffset};
use crate::records::{RawRecord, ReplayError};

/// Returns the group that a record changes, unless the record commits an offset.
pub(super) fn changed_group(key: &[u8], value: Option<&[u8]>) -> Result<Option<String>, ReplayError> {
    let record = RawRecord::new(key, value)?;
    if let Some((key, value)) = offsets::parse_record(&record)? {
        return Ok(value.is_none().then(|| key.group.into_owned()));
    }
    Ok((classic::parse_record(&record)?.map(|(id, _)| id))
        .or(consumer::parse_record(&record)?.map(|(id, _)| id))
        .or(crate::share::parse_record(&record)?.map(|(id, _)| id))
        .or(crate::streams::parse_record(&record)?.map(|(id, _)| id)))
}

impl GroupShard {
    /// Records of unsupported kinds of group are skipped and stay in the log.
    pub(super) fn replay_record(&mut self, key: &[u8], value: Option<&[u8]>, now: Now) -> Result<(), ReplayError> {
        let record = RawRecord::new(key, value)?;
        if let Some((key, value)) = offsets::parse_record(&record)? {
            let written = self.cx.take_ticket();
            let committed = value.map(|value| CommittedOffset::from_value(&value, written));
            if self.offsets.apply(&key.group, vec![(key.topic.into_owned(), key.partition, committed)], written) {
                self.ensure_group(&key.group, now);
            }
        } else if let Some((id, value)) = classic::parse_record(&record)? {
            if let Some(value) = value {
                let group = ClassicGroup::from_value(&id, &value, now);
                self.groups.insert(id, Group::Classic(Box::new(group)));
            } else if let Some(Group::Classic(_)) = self.groups.get(&id) {
                self.groups.remove(&id);
            }
        } else if let Some((id, change)) = consumer::parse_record(&record)? {
            self.replay_consumer_change(id, change);
        } else if let Some((id, change)) = crate::share::parse_record(&record)? {
            self.replay_share_change(id, change, !record.has_value());
        } else if let Some((id, change)) = crate::streams::parse_record(&record)? {
            self.replay_streams_change(id, change);
        }
        Ok(())
    }

    /// Only offsets are written in transactions.
    pub(super) fn replay_transactional(
        &mut self,
        producer_id: i64,
        key: &[u8],
        value: &[u8],
        now: Now,
    ) -> Result<(), ReplayError> {
        if let Some((key, Some(value))) = offsets::parse_record(&RawRecord::new(key, Some(value))?)? {
            let offset = CommittedOffset::from_value(&value, self.cx.take_ticket());
            self.offsets
                .put_pending(producer_id, &key.group, (key.topic.into_owned(), key.partition), offset, |_| true);
            self.ensure_group(&key.group, now);
        }
        Ok(())
    }

    /// The removal of a member writes the group's own record, so no member has left after that record's time.
    pub(super) fn replay_departure(&mut self, key: &[u8], written_ms: i64) -> Result<(), ReplayError> {
        let record = RawRecord::new(key, None)?;
        let id = match record.record_type {
            ConsumerGroupMetadataKey::TYPE => record.key::<ConsumerGroupMetadataKey<'_>>()?.group_id,
            StreamsGroupMetadataKey::TYPE => record.key::<StreamsGroupMetadataKey<'_>>()?.group_id,
            _ => return Ok(()),
        };
        match self.groups.get_mut(&*id) {
            Some(Group::Consumer(group)) => group.departure_ms = Some(written_ms),
            Some(Group::Streams(group)) => group.departure_ms = Some(written_ms),
            _ => {}
        }
        Ok(())
    }

    fn replay_consumer_change(&mut self, id: String, change: Change) {
        match self.groups.get_mut(&id) {
            Some(Group::Consumer(_)) if change == Change::Group(None) => {
                self.groups.remove(&id);
            }
            Some(Group::Consumer(group)) => group.apply(change),
            _ if change.is_tombstone() => {}
            // This may replace a group of another kind whose tombstone was compacted away.
            _ => {
                let mut group = ConsumerGroup::new(&id);
                group.apply(change);
                self.groups.insert(id, Group::Consumer(Box::new(group)));
            }
        }
    }
}

//! Reads the acquired records of a ShareFetch response and collects their acknowledgements.

use std::collections::BTreeMap;

use protocol::messages::share_fetch_response::AcquiredRecords;
use protocol::records::{Batches, RecordError, Scratch};

use crate::client::consumer::Message;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum AcknowledgeType {
    /// The offset has no record: it holds a transaction marker, or compaction has removed it.
    Gap = 0,
    Accept = 1,
    Release = 2,
    Reject = 3,
    Renew = 4,
}

/// The acknowledgements of one partition, as the last offset and the type of each range by its first offset.
#[derive(Debug, Default)]
pub struct Acknowledgements(BTreeMap<i64, (i64, AcknowledgeType)>);

impl Acknowledgements {
    /// An empty range is ignored.
    pub fn add(&mut self, first: i64, last: i64, kind: AcknowledgeType) {
        if first > last {
            return;
        }
        match self.0.last_entry() {
            Some(mut range) if first.checked_sub(1).is_some_and(|before| *range.get() == (before, kind)) => {
                range.get_mut().0 = last;
            }
            _ => drop(self.0.insert(first, (last, kind))),
        }
    }

    /// Returns the first offset, the last offset and the type of each range, in ascending order.
    pub fn batches(&self) -> impl Iterator<Item = (i64, i64, AcknowledgeType)> {
        self.0.iter().map(|(first, (last, kind))| (*first, *last, *kind))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_renewal(&self) -> bool {
        self.batches().any(|(.., kind)| kind == AcknowledgeType::Renew)
    }
}

/// One partition of a ShareFetch response. Its batches may also hold records that other members have acquired.
pub struct FetchedPartition<'a> {
    pub topic: &'a str,
    pub partition: i32,
    pub batches: &'a [u8],
    pub acquired: &'a [AcquiredRecords],
}

impl FetchedPartition<'_> {
    /// Passes the acquired records to `take` and notes its decisions. Returns false once `take` returns `None`.
    pub fn read(
        &self,
        check_crcs: bool,
        out: &mut Acknowledgements,
        take: &mut impl FnMut(&Message<'_>) -> Option<AcknowledgeType>,
    ) -> Result<bool, RecordError> {
        let mut acquired: Vec<&AcquiredRecords> = self.acquired.iter().collect();
        acquired.sort_by_key(|range| range.first_offset);
        let add_gaps = |out: &mut Acknowledgements, first: i64, end: i64| {
            for range in acquired.iter().filter(|_| first < end) {
                out.add(range.first_offset.max(first), range.last_offset.min(end - 1), AcknowledgeType::Gap);
            }
        };
        let (mut scratch, mut next) = (Scratch::default(), 0);
        for batch in Batches::new(self.batches) {
            let batch = batch?;
            if check_crcs {
                batch.verify_crc()?;
            }
            for record in batch.records(&mut scratch)?.filter(|_| !batch.header.is_control()) {
                let record = record?;
                let offset = record.offset.0;
                add_gaps(out, next, offset);
                next = offset.saturating_add(1);
                let range = acquired.get(acquired.partition_point(|range| range.last_offset < offset));
                let Some(range) = range.filter(|range| range.first_offset <= offset) else { continue };
                let (topic, partition, timestamp_type) = (self.topic, self.partition, batch.header.timestamp_type());
                let delivery_count = Some(range.delivery_count);
                match take(&Message { topic, partition, timestamp_type, delivery_count, record }) {
                    Some(kind) => out.add(offset, offset, kind),
                    None => return Ok(false),
                }
            }
            add_gaps(out, next, batch.header.next_offset().0);
            next = batch.header.next_offset().0;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::AcknowledgeType::*;
    use super::*;
    use protocol::records::{BatchBuilder, BatchSpec};

    #[test]
    fn only_acquired_offsets_are_delivered_and_acknowledged() {
        // Compaction has removed the offsets 4 to 7.
        let mut batches = Vec::new();
        for base_offset in [0, 8].map(protocol::Offset) {
            let mut builder = BatchBuilder::new(BatchSpec { base_offset, ..Default::default() });
            (0..4).for_each(|_| builder.append(0, None, Some(b"job"), &[]));
            batches.extend(builder.build());
        }
        let acquired = [(1, 1, 3), (3, 5, 1), (7, 14, 2)].map(|(first_offset, last_offset, delivery_count)| {
            AcquiredRecords { first_offset, last_offset, delivery_count, ..Default::default() }
        });
        let fetched = FetchedPartition { topic: "jobs", partition: 0, batches: &batches, acquired: &acquired };
        let (mut out, mut delivered) = (Acknowledgements::default(), vec![]);
        let mut take = |message: &Message<'_>| {
            delivered.push((message.record.offset.0, message.delivery_count.unwrap()));
            Some(if message.record.offset.0 == 11 { Reject } else { Accept })
        };
        assert!(fetched.read(true, &mut out, &mut take).unwrap());
        assert_eq!(delivered, [(1, 3), (3, 1), (8, 2), (9, 2), (10, 2), (11, 2)]);
        // The offsets after the last batch may hold records, so they are not reported as a gap.
        let expected = [(1, 1, Accept), (3, 3, Accept), (4, 5, Gap), (7, 7, Gap), (8, 10, Accept), (11, 11, Reject)];
        assert_eq!(out.batches().collect::<Vec<_>>(), expected);
    }
}

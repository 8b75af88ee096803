//! Looks up offsets by timestamp (ListOffsets, KIP-79 and KIP-734).

use std::io;

use protocol::records::{Batch, BatchHeader};

use crate::Log;
use crate::index::Stamp;
use crate::log::{StorageError, TimestampOffset};
use crate::segment::Segment;

impl Log {
    /// The first record at or after a timestamp.
    // DIFFERS: A lookup by timestamp in Kafka searches only the first segment that is recent
    // enough. A segment of records without timestamps, such as old clients wrote, counts as recent
    // as its file, and Kafka then finds nothing. Here the search continues with the later segments.
    pub fn offset_for_timestamp(&mut self, timestamp: i64, upto: i64) -> Result<Option<TimestampOffset>, StorageError> {
        let dir = self.dir.clone();
        let failed = |error| StorageError { path: dir.clone(), error };
        let start = self.log_start;
        let bases: Vec<i64> = self.segments.range(..self.written_end()).map(|(base, _)| *base).collect();
        for base in bases {
            let segment = self.segments.get_mut(&base).expect("listed above");
            if segment.largest_timestamp().is_none_or(|max| max.timestamp < timestamp) {
                continue;
            }
            let mut candidate = segment.batch_at_timestamp(timestamp).map_err(failed)?;
            while let Some((at, header)) = candidate {
                let is_match = |record: (i64, i64)| record.0 >= timestamp && record.1 >= start;
                if let Some(found) = self.record_in(base, at, &header, is_match).map_err(failed)? {
                    return Ok(Some(found).filter(|found| found.offset < upto));
                }
                // A batch that compaction has emptied keeps the timestamp of its former records.
                let next = at.saturating_add(header.size() as u32);
                let segment = self.segments.get_mut(&base).expect("listed above");
                candidate = segment.batch_at_timestamp_from(next, timestamp).map_err(failed)?;
            }
        }
        Ok(None)
    }

    /// The record with the largest timestamp (ListOffsets −3). It may be below the log start offset
    /// as long as its segment exists.
    pub fn offset_of_max_timestamp(&mut self, upto: i64) -> Result<Option<TimestampOffset>, StorageError> {
        let dir = self.dir.clone();
        let failed = |error| StorageError { path: dir.clone(), error };
        let written_end = self.written_end();
        let Some(stamp) = self.latest_stamp().filter(|stamp| stamp.offset < written_end) else { return Ok(None) };
        let (base, segment) = self.segments.range_mut(..=stamp.offset).next_back().expect("it has the stamp");
        let base = *base;
        let at = segment.position_of(stamp.offset).map_err(failed)?;
        let Some(header) = segment.header_at(at).map_err(failed)? else { return Ok(None) };
        let is_match = |(timestamp, _)| timestamp == header.max_timestamp;
        let found = self.record_in(base, at, &header, is_match).map_err(failed)?;
        Ok(found.filter(|found| found.offset < upto))
    }

    /// The largest timestamp, and the last offset of the first batch that has it.
    pub(crate) fn latest_stamp(&mut self) -> Option<Stamp> {
        let mut latest: Option<Stamp> = None;
        for stamp in self.segments.values_mut().filter_map(Segment::largest_timestamp) {
            if latest.is_none_or(|latest| stamp.timestamp > latest.timestamp) {
                latest = Some(stamp);
            }
        }
        latest
    }

    /// The first record of a batch whose timestamp and offset satisfy `is_match`, or `None` if the
    /// batch is damaged.
    fn record_in(
        &mut self,
        base: i64,
        at: u32,
        header: &BatchHeader,
        is_match: impl Fn((i64, i64)) -> bool,
    ) -> io::Result<Option<TimestampOffset>> {
        let Some(segment) = self.segments.get_mut(&base) else { return Ok(None) };
        let mut bytes = vec![0; header.size()];
        let n = segment.file()?.read_at(&mut bytes, u64::from(at))?;
        let batch = bytes.get(..n).and_then(|b| Batch::parse(b).ok());
        let Some(Ok(records)) = batch.map(|batch| batch.records(&mut self.scratch)) else { return Ok(None) };
        let found = records.flatten().find(|r| is_match((r.timestamp, r.offset)));
        let leader_epoch = Some(header.partition_leader_epoch).filter(|e| *e >= 0);
        Ok(found.map(|r| TimestampOffset { timestamp: r.timestamp, offset: r.offset, leader_epoch }))
    }
}

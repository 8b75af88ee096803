//! Looks up offsets by timestamp (ListOffsets, KIP-79 and KIP-734). The searches run on detached segments (`cold.rs`).

use std::collections::BTreeMap;
use std::io;

use protocol::records::{Batch, BatchHeader, Scratch};

use crate::index::Stamp;
use crate::log::TimestampOffset;
use crate::segment::Segment;

/// The first record at or after a timestamp.
// DIFFERS: A lookup by timestamp in Kafka searches only the first segment that is recent
// enough. A segment of records without timestamps, such as old clients wrote, counts as recent
// as its file, and Kafka then finds nothing. Here the search continues with the later segments.
pub fn find_timestamp(
    segments: &mut BTreeMap<i64, Box<Segment>>,
    timestamp: i64,
    log_start: i64,
) -> io::Result<Option<TimestampOffset>> {
    for segment in segments.values_mut() {
        if segment.largest_timestamp().is_none_or(|max| max.timestamp < timestamp) {
            continue;
        }
        let mut candidate = segment.batch_at_timestamp(timestamp)?;
        while let Some((at, header)) = candidate {
            let is_match = |record: (i64, i64)| record.0 >= timestamp && record.1 >= log_start;
            if let Some(found) = record_in(segment, at, &header, is_match)? {
                return Ok(Some(found));
            }
            // A batch that compaction has emptied keeps the timestamp of its former records.
            candidate = segment.batch_at_timestamp_from(at.saturating_add(header.size() as u32), timestamp)?;
        }
    }
    Ok(None)
}

/// The first record with the largest timestamp (ListOffsets −3). It may be below the log start offset as long as its
/// segment exists.
pub fn find_latest(segments: &mut BTreeMap<i64, Box<Segment>>) -> io::Result<Option<TimestampOffset>> {
    let mut latest: Option<(Stamp, &mut Segment)> = None;
    for segment in segments.values_mut() {
        if let Some(stamp) = segment.largest_timestamp()
            && latest.as_ref().is_none_or(|(latest, _)| stamp.timestamp > latest.timestamp)
        {
            latest = Some((stamp, segment));
        }
    }
    let Some((stamp, segment)) = latest else { return Ok(None) };
    let at = segment.position_of(stamp.offset)?;
    let Some(header) = segment.header_at(at)? else { return Ok(None) };
    record_in(segment, at, &header, |(timestamp, _)| timestamp == header.max_timestamp)
}

/// The first record of a batch whose timestamp and offset satisfy `is_match`, or `None` if the
/// batch is damaged.
fn record_in(
    segment: &mut Segment,
    at: u32,
    header: &BatchHeader,
    is_match: impl Fn((i64, i64)) -> bool,
) -> io::Result<Option<TimestampOffset>> {
    let (mut bytes, mut scratch) = (vec![0; header.size()], Scratch::default());
    let n = segment.file()?.read_at(&mut bytes, u64::from(at))?;
    let batch = bytes.get(..n).and_then(|b| Batch::parse(b).ok());
    let Some(Ok(records)) = batch.map(|batch| batch.records(&mut scratch)) else { return Ok(None) };
    let found = records.flatten().find(|r| is_match((r.timestamp, r.offset)));
    let leader_epoch = Some(header.partition_leader_epoch).filter(|e| *e >= 0);
    Ok(found.map(|r| TimestampOffset { timestamp: r.timestamp, offset: r.offset, leader_epoch }))
}

//! Looks up offsets by timestamp (ListOffsets, KIP-79 and KIP-734). The searches run on detached segments (`cold.rs`).

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use protocol::Offset;
use protocol::records::BatchHeader;

use crate::index::Stamp;
use crate::log::TimestampOffset;
use crate::scan::Step;
use crate::segment::Segment;
use crate::unpacking::find_record;

/// The result of a search by timestamp.
pub enum TimeSearch {
    Complete(Option<TimestampOffset>),
    /// Damaged bytes may have held the record. They begin at this offset of this segment.
    Damaged {
        segment: Offset,
        offset: Offset,
    },
}

/// The first record at or after a timestamp. Timestamps need not rise, so any damaged bytes on the way may have held it.
/// The search passes over them only if they are deleted or `unrepairable`. `ends` has each segment's end offset.
// DIFFERS: A lookup by timestamp in Kafka searches only the first segment that is recent
// enough. A segment of records without timestamps, such as old clients wrote, counts as recent
// as its file, and Kafka then finds nothing. Here the search continues with the later segments.
pub fn find_timestamp(
    segments: &mut BTreeMap<Offset, Box<Segment>>,
    ends: &BTreeMap<Offset, Offset>,
    timestamp: i64,
    Range { start: log_start, end: written_end }: Range<Offset>,
    unrepairable: &[Range<Offset>],
) -> io::Result<TimeSearch> {
    for segment in segments.values_mut() {
        if segment.largest_timestamp().is_none_or(|max| max.timestamp < timestamp) {
            continue;
        }
        let (mut here, mut scanner) = (segment.boundary_before_timestamp(timestamp)?, segment.scanner()?);
        while here.at < u64::from(segment.size) && here.offset < written_end {
            here = match scanner.step(here, ends[&segment.base_offset].min(segment.offset_limit()))? {
                Step::Damaged(_, to) if to.offset <= log_start || is_among(unrepairable, here.offset) => to,
                Step::Damaged(..) => {
                    return Ok(TimeSearch::Damaged { segment: segment.base_offset, offset: here.offset });
                }
                // A batch that compaction has emptied keeps the timestamp of its former records.
                Step::Intact(header) if header.max_timestamp >= timestamp && header.last_offset() >= log_start => {
                    let is_match = |record: (i64, Offset)| record.0 >= timestamp && record.1 >= log_start;
                    if let Some(found) = record_in(segment, here.at as u32, &header, is_match)? {
                        return Ok(TimeSearch::Complete(Some(found)));
                    }
                    here.after(&header)
                }
                Step::Intact(header) => here.after(&header),
            };
        }
    }
    Ok(TimeSearch::Complete(None))
}

/// Whether one of the ranges has the offset.
pub fn is_among(ranges: &[Range<Offset>], offset: Offset) -> bool {
    ranges.iter().any(|range| range.contains(&offset))
}

/// The first record with the largest timestamp (ListOffsets −3). It may be below the log start offset as long as its
/// segment exists.
pub fn find_latest(
    segments: &mut BTreeMap<Offset, Box<Segment>>,
    ends: &BTreeMap<Offset, Offset>,
) -> io::Result<TimeSearch> {
    let mut latest: Option<(Stamp, &mut Segment)> = None;
    for segment in segments.values_mut() {
        if let Some(stamp) = segment.largest_timestamp()
            && latest.as_ref().is_none_or(|(latest, _)| stamp.timestamp > latest.timestamp)
        {
            latest = Some((stamp, segment));
        }
    }
    let Some((stamp, segment)) = latest else { return Ok(TimeSearch::Complete(None)) };
    let (base, size) = (segment.base_offset, u64::from(segment.size));
    let (mut here, mut scanner) = (segment.boundary_before(stamp.offset)?, segment.scanner()?);
    while here.at < size {
        here = match scanner.step(here, ends[&base].min(segment.offset_limit()))? {
            Step::Damaged(_, to) if stamp.offset < to.offset => {
                return Ok(TimeSearch::Damaged { segment: base, offset: here.offset });
            }
            Step::Damaged(_, to) => to,
            Step::Intact(header) if header.last_offset() >= stamp.offset => {
                let is_latest = |(time, _)| time == header.max_timestamp;
                return record_in(segment, here.at as u32, &header, is_latest).map(TimeSearch::Complete);
            }
            Step::Intact(header) => here.after(&header),
        };
    }
    Ok(TimeSearch::Complete(None))
}

/// The first record of a batch whose timestamp and offset satisfy `is_match`, or `None` if the
/// batch is damaged.
fn record_in(
    segment: &mut Segment,
    at: u32,
    header: &BatchHeader,
    is_match: impl Fn((i64, Offset)) -> bool,
) -> io::Result<Option<TimestampOffset>> {
    let found = find_record(&segment.file()?, u64::from(at), header, is_match)?;
    let leader_epoch = Some(header.partition_leader_epoch).filter(|e| e.is_known());
    Ok(found.map(|(timestamp, offset)| TimestampOffset { timestamp, offset, leader_epoch }))
}

//! Verifies a segment's largest timestamp. A start takes it from the time index and the last batch headers without a checksum,
//! and it decides lookups by time, retention and `min.compaction.lag.ms`.

use std::io;
use std::ops::Range;

use protocol::Offset;
use protocol::records::BatchHeader;

use crate::disk::Disk;
use crate::index::{Index, Stamp};
use crate::segment::{Segment, TimeSource};

/// The first batch with the largest timestamp, among the batches from the beginning of a segment on.
#[derive(Clone, Copy, Default)]
pub(super) struct LatestBatch(Option<(Offset, Stamp)>);

impl LatestBatch {
    /// The batch has the given offsets, or a part of them.
    pub fn note(&mut self, header: &BatchHeader, offsets: Range<Offset>) {
        if header.max_timestamp > self.0.map_or(-1, |(_, stamp)| stamp.timestamp) {
            self.0 = Some((offsets.start, Stamp { timestamp: header.max_timestamp, offset: offsets.end - 1 }));
        }
    }

    /// Some versions of Apache Kafka index the record itself instead of its batch's last offset.
    fn confirms(self, claimed: Option<Stamp>) -> bool {
        match (self.0, claimed) {
            (Some((first, found)), Some(claimed)) => {
                claimed.timestamp == found.timestamp && (first..=found.offset).contains(&claimed.offset)
            }
            (found, claimed) => found.is_none() && claimed.is_none(),
        }
    }
}

/// The part of a segment's check that concerns its largest timestamp. It ends at the first damaged batch.
pub(super) struct TimeCheck {
    pub latest: LatestBatch,
    claimed: Option<Stamp>,
    /// The worker reads this index if the segment has not loaded its own and needs a correction.
    stored: Option<Index<Stamp>>,
}

impl TimeCheck {
    /// `latest` describes the batches before the check. A segment whose batches this process has verified needs no check.
    pub fn plan(segment: &Segment, latest: LatestBatch) -> Option<TimeCheck> {
        (segment.time_source != TimeSource::Batches).then(|| TimeCheck {
            latest,
            claimed: segment.max_timestamp,
            stored: (!segment.time_index.is_loaded()).then(|| segment.time_index.excerpt(|_| false)),
        })
    }

    /// The worker calls this at the end of the segment.
    pub fn load_if_wrong(&mut self, disk: &dyn Disk) {
        if let Some(index) = self.stored.as_mut().filter(|_| !self.latest.confirms(self.claimed))
            && !index.load(disk)
        {
            index.clear();
        }
    }

    /// The check has covered all of the segment's batches. Returns whether the time index has changed and has to be written.
    // DIFFERS: Kafka never verifies a flushed segment's time index. Here the scrub corrects its largest timestamp.
    pub fn apply(self, segment: &mut Segment) -> io::Result<bool> {
        let is_loaded = segment.adopt_time_index(self.stored.filter(Index::is_loaded));
        let is_wrong = !self.latest.confirms(segment.max_timestamp);
        if is_wrong && !is_loaded {
            return Ok(false);
        }
        segment.time_source = TimeSource::Batches;
        if is_wrong {
            let found = self.latest.0.map(|(_, stamp)| stamp);
            let [indexed, largest] = [segment.max_timestamp, found].map(|stamp| stamp.map_or(-1, |s| s.timestamp));
            let file = segment.path().display();
            tracing::warn!(%file, indexed, largest, "the segment's largest timestamp was wrong and is corrected; check the disk");
            segment.set_largest_timestamp(found)?;
        }
        Ok(is_wrong)
    }
}

//! The last pass of a repair that has found offsets on no replica: it copies the segments and fills their gaps with
//! [placeholders](crate::placeholder). The pass runs when the log has no other damage, so that no marker can still return.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use protocol::records::{Batch, ControlRecordType};
use protocol::{LeaderEpoch, Offset};

use super::lost_markers::LostMarker;
use super::work::{Rebuild, RebuildStep, STEP_BYTES};
use crate::placeholder::{OFFSETS_MAX, empty_batch};

/// Only a foreign segment can leave a longer gap, and the beginning of such a gap stays empty.
const GAP_OFFSETS_MAX: i64 = 1024 * OFFSETS_MAX;

impl Rebuild {
    pub(super) fn give_up(&mut self) -> io::Result<RebuildStep> {
        let mut search = self.marker_search.take().expect("this pass has one");
        let step = match search.is_complete {
            true => self.fill_gaps(&search.markers),
            false => search.run().map(|damage| damage.map_or(RebuildStep::Advanced, RebuildStep::MoreDamage)),
        };
        self.marker_search = Some(search);
        step
    }

    fn fill_gaps(&mut self, markers: &BTreeMap<Offset, LostMarker>) -> io::Result<RebuildStep> {
        let mut bytes = 0;
        while self.next < self.offsets.end && bytes < STEP_BYTES {
            let found = self.old_batch()?;
            if let Some(offsets) = self.old.new_damage() {
                return Ok(RebuildStep::MoreDamage(offsets));
            }
            let end = found.map_or(self.offsets.end, |found| found.first_offset);
            for gap in self.old.lost_in(self.next..end) {
                self.fill_gap(gap.clone(), markers)?;
                self.note_lost(gap);
            }
            self.next = self.next.max(end);
            if let Some(found) = found {
                bytes += found.header.size() as u64;
                self.keep(&found)?;
            }
        }
        Ok(RebuildStep::Advanced)
    }

    /// Followers derive their leader epochs from the batches, so each epoch begins with a batch of its own.
    fn fill_gap(&mut self, gap: Range<Offset>, markers: &BTreeMap<Offset, LostMarker>) -> io::Result<()> {
        let mut offset = gap.start.max(gap.end - GAP_OFFSETS_MAX);
        while offset < gap.end {
            let later = self.epochs.partition_point(|entry| entry.start_offset <= offset);
            let epoch = self.epochs[..later].last().map_or(LeaderEpoch::ZERO, |entry| entry.epoch);
            let next_epoch = self.epochs.get(later).map_or(Offset::MAX, |entry| entry.start_offset);
            let bytes = match markers.range(offset..).next() {
                Some((at, marker)) if *at == offset => marker.spec.build(marker.kind, offset, epoch),
                next => {
                    let end = next.map_or(gap.end, |(at, _)| gap.end.min(*at)).min(next_epoch);
                    empty_batch(offset..end.min(offset.saturating_add(OFFSETS_MAX)), epoch)
                }
            };
            let batch = Batch::parse(&bytes).map_err(io::Error::other)?;
            self.output.append(&batch, offset, None)?;
            offset = batch.header.next_offset();
        }
        Ok(())
    }

    /// Whether this pass gives up the [lost offsets](Rebuild::lost_offsets). Any other pass leaves them as holes.
    pub fn is_giving_up(&self) -> bool {
        self.marker_search.is_some()
    }

    /// The producer id, the first offset and the outcome of each transaction to which this pass gives a marker.
    pub fn decided_transactions(&self) -> impl Iterator<Item = (i64, Offset, ControlRecordType)> {
        let markers = self.marker_search.iter().flat_map(|search| search.markers.range(self.offsets.clone()));
        markers.map(|(_, marker)| (marker.spec.producer_id, marker.first_offset, marker.kind))
    }
}

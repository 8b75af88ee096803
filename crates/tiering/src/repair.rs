//! Reads batches for the repair of a local segment. Unlike a client's read, it tries every copy and says where the damage ends.

use std::sync::Arc;

use protocol::Offset;
use remote::{ErrorKind, RemoteSegment, SegmentStore, StoreError};
use storage::rebuild::SourceReport;
use storage::{EpochEntry, Log};

use crate::coverage::{Extent, agreed_extent, current_copies};
use crate::job::is_loss;
use crate::lost_epochs::hole_epochs;
use crate::{Catalog, SegmentState};

pub struct RepairRead {
    offset: Offset,
    bytes_max: u32,
    /// The copies that have the offset.
    copies: Vec<Extent>,
    /// A store that has none of these may be the wrong one, or an empty mount point.
    sample: Vec<Arc<RemoteSegment>>,
    /// The report if no copy helps. Its hole ends where the next copy begins.
    report: SourceReport,
}

pub struct RepairAnswer {
    pub batches: Vec<u8>,
    pub report: SourceReport,
    /// The answer has a hole because of this missing or damaged object, which an operator may still restore.
    pub missing: Option<StoreError>,
}

impl RepairRead {
    pub fn new(catalog: &Catalog, log: &Log, offset: Offset, bytes_max: u32) -> RepairRead {
        let extents = |epochs: &[EpochEntry], end| {
            Vec::from_iter(catalog.entries(SegmentState::CopyFinished).filter_map(|of| agreed_extent(of, epochs, end)))
        };
        let mut all = extents(log.epochs().entries(), log.end_offset());
        let is_listed = all.iter().any(|extent| extent.offsets.contains(&offset));
        if let Some((found, end)) = hole_epochs(catalog, log, offset, is_listed) {
            all.retain(|extent| extent.offsets.start >= end);
            all.extend(extents(&found, end));
        }
        all.sort_by_key(|extent| extent.offsets.end);
        let log_end = all.last().map_or(Offset::ZERO, |last| last.offsets.end);
        let later_starts = all.iter().map(|extent| extent.offsets.start).filter(|start| *start > offset);
        let is_compacted = log.compacted_end().is_some_and(|end| offset < end);
        let report = SourceReport {
            hole_end: later_starts.min().unwrap_or(Offset::MAX),
            end: offset,
            confirmed_end: log_end,
            log_end,
            is_compacted,
            // The copies may have been cleaned in favour of the records that an unclean election has lost, like the log itself.
            is_suspect: is_compacted && log.next_suspect_offset(offset).is_some(),
            ..SourceReport::default()
        };
        let sample = [all.last(), all.get(all.len() / 2), all.first()];
        let sample = sample.into_iter().flatten().map(|extent| extent.segment.clone()).collect();
        let mut copies = Vec::from_iter(all.iter().filter(|extent| extent.offsets.contains(&offset)));
        copies.sort_by_key(|extent| std::cmp::Reverse(extent.provenance.rank));
        RepairRead { offset, bytes_max, copies: current_copies(&copies).cloned().collect(), sample, report }
    }

    /// Returns the answer if it does not need the store.
    pub fn answer_from_catalog(&self) -> Option<RepairAnswer> {
        self.copies.is_empty().then(|| RepairAnswer { batches: Vec::new(), report: self.report, missing: None })
    }

    pub(crate) fn run(&self, store: &SegmentStore) -> Result<RepairAnswer, StoreError> {
        let (mut report, mut missing, mut failure) = (self.report, None, None);
        for copy in &self.copies {
            let hole_end = match store.read(&copy.segment, self.offset, copy.offsets.end, self.bytes_max) {
                Ok((batches, headers)) => {
                    let end = headers.last().map_or(copy.offsets.end, |last| last.next_offset());
                    let report = SourceReport { hole_end: self.offset, end, ..report };
                    return Ok(RepairAnswer { batches, report, missing: None });
                }
                Err(error) => {
                    let is_damaged = error.kind == ErrorKind::Damaged;
                    let slot = if is_loss(&error) { &mut missing } else { &mut failure };
                    *slot = Some(error);
                    if is_damaged { damage_end(store, copy, self.offset)? } else { copy.offsets.end }
                }
            };
            report.hole_end = report.hole_end.min(hole_end);
        }
        failure.map_or(Ok(()), Err)?;
        if missing.is_some() {
            store.find_any(&self.sample)?;
        }
        Ok(RepairAnswer { batches: Vec::new(), report, missing })
    }
}

/// Returns the next offset that the copy can serve, or its end. The steps grow until one passes the damage, and then bisect.
fn damage_end(store: &SegmentStore, copy: &Extent, mut damaged: Offset) -> Result<Offset, StoreError> {
    let (mut intact, mut step) = (copy.offsets.end, 1i64);
    while intact - damaged > 1 {
        let offset = damaged + step.min((intact - damaged) / 2);
        match store.read(&copy.segment, offset, copy.offsets.end, 1) {
            Ok(_) => intact = offset,
            Err(error) if is_loss(&error) => (damaged, step) = (offset, step.saturating_mul(2)),
            Err(error) => return Err(error),
        }
    }
    Ok(intact)
}

//! Finds the transactions that ended among lost offsets, and decides their outcomes (docs/guarantees.md).
//!
//! A wrong marker would show aborted records or hide committed ones. A transaction therefore gets one only if there is
//! evidence that it has ended. Any other transaction follows its producer's next marker.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use protocol::Offset;
use protocol::records::{BatchHeader, ControlRecordType};

use super::STEP_BYTES;
use super::local::OldSegments;
use crate::Log;
use crate::disk::DiskRef;
use crate::placeholder::MarkerSpec;
use crate::producers::ProducerStates;
use crate::segment::{base_of, file_name};
use crate::txn_index::{self, AbortedTxn};

/// A marker among the placeholders of another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerMarker {
    pub offset: Offset,
    pub producer_id: i64,
    pub kind: ControlRecordType,
}

pub(super) struct LostMarker {
    pub spec: MarkerSpec,
    pub kind: ControlRecordType,
    /// The first offset of its transaction.
    pub first_offset: Offset,
}

#[derive(Clone, Copy)]
struct OpenTransaction {
    spec: MarkerSpec,
    first_offset: Offset,
    /// The last offset of its latest batch.
    last_offset: Offset,
    /// The index shows that a marker behind the gaps so far aborts it.
    is_aborted_later: bool,
}

/// Reads the sealed segments from the last snapshot before the lost offsets on, until the transactions that were open at a
/// gap are decided.
pub(super) struct LostMarkerSearch {
    disk: DiskRef,
    dir: PathBuf,
    segments: OldSegments,
    /// The search finds the markers among these offsets.
    wanted: Range<Offset>,
    next: Offset,
    sealed_end: Offset,
    peer_markers: Vec<PeerMarker>,
    /// The offsets of the snapshots that lie ahead. This is `None` before the first step.
    snapshots: Option<VecDeque<Offset>>,
    /// The base offsets of the `.txnindex` files, which may have outlived their segments.
    indexes: Vec<Offset>,
    /// The lost offsets that the search has passed.
    gaps: Vec<Range<Offset>>,
    /// The key is the producer id.
    open: BTreeMap<i64, OpenTransaction>,
    /// The key is the marker's offset.
    pub markers: BTreeMap<Offset, LostMarker>,
    pub is_complete: bool,
}

impl Log {
    pub(super) fn lost_marker_search(&self, wanted: Range<Offset>) -> LostMarkerSearch {
        let sealed_end = self.first_unsealed();
        LostMarkerSearch {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            segments: self.old_segments(Offset::ZERO..sealed_end),
            wanted,
            next: self.log_start,
            sealed_end,
            peer_markers: self.damage().map_or(Vec::new(), |damage| damage.peer_markers.clone()),
            snapshots: None,
            indexes: Vec::new(),
            gaps: Vec::new(),
            open: BTreeMap::new(),
            markers: BTreeMap::new(),
            is_complete: false,
        }
    }
}

impl LostMarkerSearch {
    /// Reads a bounded part of the log. Returns the offsets of further damage, which has to be repaired first.
    pub fn run(&mut self) -> io::Result<Option<Range<Offset>>> {
        if self.snapshots.is_none() {
            self.load_snapshot()?;
        }
        let mut bytes = 0;
        while bytes < STEP_BYTES && !self.is_complete {
            let found = self.segments.seek(self.next, Offset::MIN)?;
            let end = found.map_or(self.sealed_end, |found| found.first_offset);
            if let Some(offsets) = self.segments.new_damage() {
                return Ok(Some(offsets));
            }
            self.segments.lost_in(self.next..end).into_iter().for_each(|gap| self.on_gap(gap));
            self.pass_snapshots(end);
            if let Some(found) = found {
                let batch = self.segments.batch(&found)?;
                let marker = if found.header.is_control() { Log::marker_of(batch.bytes) } else { None };
                self.on_batch(&found.header, marker.map(|(kind, _)| kind));
                (self.next, bytes) = (found.header.next_offset(), bytes + found.header.size() as u64);
                self.segments.forget_holes_below(self.next);
            }
            self.is_complete = found.is_none() || (end >= self.wanted.end && self.undecided().is_empty());
        }
        Ok(None)
    }

    fn load_snapshot(&mut self) -> io::Result<()> {
        let files = self.disk.read_dir(&self.dir)?;
        let bases = |suffix| {
            let mut bases: Vec<Offset> = files.iter().filter_map(|file| base_of(&file.name, suffix)).collect();
            bases.sort_unstable();
            bases
        };
        let (snapshots, first_segment) = (bases("snapshot"), self.segments.first_offset());
        let mut before = snapshots.iter().rev().filter(|offset| (first_segment..=self.wanted.start).contains(offset));
        if let Some(states) = before.find_map(|offset| ProducerStates::read_snapshot(&*self.disk, &self.dir, *offset)) {
            for (first_offset, producer_id, entry) in states.open_transactions() {
                let (producer_epoch, coordinator_epoch) = (entry.epoch, entry.coordinator_epoch);
                let spec =
                    MarkerSpec { producer_id, producer_epoch, coordinator_epoch, timestamp: entry.last_timestamp };
                let last_offset = states.end_offset - 1;
                self.open
                    .insert(producer_id, OpenTransaction { spec, first_offset, last_offset, is_aborted_later: false });
            }
            // Hidden batches between the snapshot and the log start may begin or end a transaction.
            self.next = states.end_offset;
        }
        self.segments.skip_to(self.next);
        self.snapshots = Some(snapshots.into_iter().filter(|offset| *offset > self.next).collect());
        self.indexes = bases("txnindex");
        Ok(())
    }

    /// The producers whose open transaction has passed a gap.
    fn undecided(&self) -> Vec<i64> {
        let gap_start = self.gaps.last().map_or(Offset::MIN, |gap| gap.start);
        let is_undecided = |txn: &&OpenTransaction| txn.first_offset < gap_start && !txn.is_aborted_later;
        self.open.values().filter(is_undecided).map(|txn| txn.spec.producer_id).collect()
    }

    /// The index entries whose transactions overlap these offsets, in the order of their markers.
    fn aborts_in(&self, offsets: Range<Offset>) -> Vec<AbortedTxn> {
        let first = self.indexes.partition_point(|base| *base <= offsets.start).saturating_sub(1);
        let paths: Vec<PathBuf> =
            self.indexes[first..].iter().map(|base| self.dir.join(file_name(*base, "log"))).collect();
        txn_index::collect(&*self.disk, paths.iter().map(|path| (path.as_path(), u64::MAX)), &[], offsets)
    }

    fn on_gap(&mut self, gap: Range<Offset>) {
        self.gaps.push(gap.clone());
        if self.open.is_empty() {
            return;
        }
        let aborts = self.aborts_in(gap.clone());
        // The aborts come first, because their markers have known offsets that no commit may take.
        aborts.iter().for_each(|aborted| self.on_abort_entry(aborted, &gap));
        for marker in self.peer_markers.clone().iter().filter(|marker| gap.contains(&marker.offset)) {
            if self.open.get(&marker.producer_id).is_some_and(|txn| !txn.is_aborted_later) {
                self.end(marker.producer_id, marker.kind, marker.offset..gap.end);
            }
        }
        for aborted in &aborts {
            self.commit_before(aborted.producer_id, aborted.first_offset);
            self.on_abort_entry(aborted, &gap);
        }
    }

    /// Applies an index entry that overlaps a gap, if it names its producer's open transaction.
    fn on_abort_entry(&mut self, aborted: &AbortedTxn, gap: &Range<Offset>) {
        let open = self.open.get_mut(&aborted.producer_id);
        let Some(txn) = open.filter(|txn| aborted.first_offset <= txn.first_offset) else { return };
        txn.is_aborted_later = aborted.last_offset >= gap.end;
        if !txn.is_aborted_later {
            self.end(aborted.producer_id, ControlRecordType::Abort, aborted.last_offset..gap.end);
        }
    }

    /// A snapshot that was written while the batches existed knows which transactions they have ended.
    fn pass_snapshots(&mut self, upto: Offset) {
        while let Some(offset) = self.snapshots.as_mut().and_then(|ahead| ahead.pop_front_if(|offset| *offset <= upto))
        {
            let undecided = self.undecided();
            let Some(states) =
                undecided.first().and_then(|_| ProducerStates::read_snapshot(&*self.disk, &self.dir, offset))
            else {
                continue;
            };
            for id in undecided {
                self.commit_before(id, states.open_transaction_start(id).unwrap_or(offset));
            }
        }
    }

    fn on_batch(&mut self, header: &BatchHeader, marker: Option<ControlRecordType>) {
        let (producer_id, first_offset) = (header.producer_id, header.base_offset);
        if let Some(kind) = marker {
            if kind == ControlRecordType::Abort && self.undecided().contains(&producer_id) {
                let entries = self.aborts_in(first_offset..first_offset + 1);
                let own =
                    entries.iter().find(|entry| (entry.producer_id, entry.last_offset) == (producer_id, first_offset));
                own.into_iter().for_each(|entry| self.commit_before(producer_id, entry.first_offset));
            }
            self.open.remove(&producer_id);
        } else if header.is_transactional() && !header.is_control() {
            // All batches of a transaction have the same producer epoch.
            if self.open.get(&producer_id).is_some_and(|txn| txn.spec.producer_epoch < header.producer_epoch) {
                self.commit_before(producer_id, first_offset);
            }
            let (producer_epoch, timestamp) = (header.producer_epoch, header.max_timestamp);
            let spec = MarkerSpec { producer_id, producer_epoch, coordinator_epoch: 0, timestamp };
            let new = OpenTransaction { spec, first_offset, last_offset: first_offset, is_aborted_later: false };
            self.open.entry(producer_id).or_insert(new).last_offset = header.last_offset();
        }
    }

    /// The producer's open transaction has ended below this offset, and no index lists it as aborted. Nothing changes
    /// unless a gap lies in between.
    fn commit_before(&mut self, producer_id: i64, offset: Offset) {
        let Some(txn) = self.open.get(&producer_id).filter(|txn| !txn.is_aborted_later) else { return };
        let gaps = self.gaps.iter().filter(|gap| txn.first_offset < gap.start && gap.start < offset);
        // The marker belongs behind as many of the producer's batches as possible, and another one may fill a short gap.
        let (behind, before): (Vec<_>, Vec<_>) = gaps.partition(|gap| gap.start > txn.last_offset);
        let gap = behind.into_iter().chain(before.into_iter().rev()).find(|gap| self.free_offset(gap).is_some());
        gap.cloned().into_iter().for_each(|gap| self.end(producer_id, ControlRecordType::Commit, gap));
    }

    fn free_offset(&self, offsets: &Range<Offset>) -> Option<Offset> {
        offsets.start.until(offsets.end).find(|offset| !self.markers.contains_key(offset))
    }

    /// Gives the producer's open transaction a marker at the first free one of these offsets, which end with a gap.
    fn end(&mut self, producer_id: i64, kind: ControlRecordType, offsets: Range<Offset>) {
        let Some(offset) = self.free_offset(&offsets) else { return };
        let Some(txn) = self.open.remove(&producer_id) else { return };
        self.markers.insert(offset, LostMarker { spec: txn.spec, kind, first_offset: txn.first_offset });
        // The batches behind the marker belong to the next transaction.
        if txn.last_offset >= offsets.end {
            self.open.insert(producer_id, OpenTransaction { first_offset: offsets.end, ..txn });
        }
    }
}

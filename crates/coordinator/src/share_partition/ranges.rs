//! The records in flight, stored as ranges of offsets whose records have the same state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::Offset;

/// The offsets from `start` up to `end`, which is exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetRange {
    pub start: Offset,
    pub end: Offset,
}

impl OffsetRange {
    pub const fn new(start: Offset, end: Offset) -> OffsetRange {
        OffsetRange { start, end }
    }

    pub fn len(self) -> i64 {
        self.end.saturating_since(self.start).max(0)
    }

    pub fn is_empty(self) -> bool {
        self.end <= self.start
    }

    pub fn last(self) -> Offset {
        self.end - 1
    }

    pub fn intersection(self, other: OffsetRange) -> OffsetRange {
        OffsetRange::new(self.start.max(other.start), self.end.min(other.end))
    }

    /// Returns the first `count` offsets, or all if there are fewer.
    pub fn prefix(self, count: i64) -> OffsetRange {
        OffsetRange::new(self.start, self.end.min(self.start.saturating_add(count)))
    }
}

/// A consumer. Only `id` identifies it; operators see the other fields.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub id: String,
    pub client: String,
    pub host: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcquisitionLock {
    pub member: Arc<Member>,
    pub expires_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordState {
    Available,
    Acquired(AcquisitionLock),
    /// The acknowledgement waits for its write. If that fails, the member has its lock again.
    Acknowledging {
        lock: AcquisitionLock,
        /// The records are complete once the write succeeds.
        completes: bool,
    },
    /// The records are on their way to the dead-letter topic.
    Archiving,
    /// The records are acknowledged or archived.
    Complete,
}

/// The state that all records of a range share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InFlight {
    pub state: RecordState,
    pub delivery_count: i16,
    /// The records that were first acquired together with these, and are redelivered together. It is `None` for offsets
    /// that have no known delivery.
    pub(super) batch: Option<OffsetRange>,
}

impl InFlight {
    pub(super) fn undelivered(state: RecordState) -> InFlight {
        InFlight { state, delivery_count: 0, batch: None }
    }

    pub(super) fn with_state(&self, state: RecordState) -> InFlight {
        InFlight { state, delivery_count: self.delivery_count, batch: self.batch }
    }

    /// The number of ranges into which an acknowledgement can split these records.
    fn weight(&self, offsets: OffsetRange) -> usize {
        match self.state {
            RecordState::Acquired(_) | RecordState::Acknowledging { .. } => offsets.len() as usize,
            _ => 1,
        }
    }

    fn counts_as_complete(&self) -> bool {
        matches!(self.state, RecordState::Complete | RecordState::Acknowledging { completes: true, .. })
    }
}

/// Invariants: the ranges are disjoint, and adjacent ones differ; `available` holds the starts of the available ranges;
/// `complete` counts the records that are complete or about to be; `weight` is the sum of the ranges' [`InFlight::weight`].
#[derive(Default)]
pub(super) struct InFlightRanges {
    /// Maps each range's start to its end and state.
    ranges: BTreeMap<Offset, (Offset, InFlight)>,
    available: BTreeSet<Offset>,
    complete: i64,
    weight: usize,
}

impl InFlightRanges {
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    pub fn weight(&self) -> usize {
        self.weight
    }

    pub fn complete(&self) -> i64 {
        self.complete
    }

    pub fn first_available(&self) -> Option<Offset> {
        self.available.first().copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = (OffsetRange, &InFlight)> {
        self.ranges.iter().map(|(start, (end, records))| (OffsetRange::new(*start, *end), records))
    }

    /// Returns the parts of the ranges that lie within `offsets`.
    pub fn within(&self, offsets: OffsetRange) -> impl Iterator<Item = (OffsetRange, &InFlight)> {
        let from = self.ranges.range(..=offsets.start).next_back().map_or(offsets.start, |(start, _)| *start);
        let overlapping = self.ranges.range(from..offsets.end.max(from));
        overlapping
            .map(move |(start, (end, records))| (OffsetRange::new(*start, *end).intersection(offsets), records))
            .filter(|(part, _)| !part.is_empty())
    }

    /// Whether `offset` lies in a range and is not its first.
    pub fn is_inside_range(&self, offset: Offset) -> bool {
        self.ranges.range(..offset).next_back().is_some_and(|(_, (end, _))| offset < *end)
    }

    /// Replaces the state of `offsets`.
    pub fn set(&mut self, offsets: OffsetRange, records: InFlight) {
        if offsets.is_empty() {
            return;
        }
        let touching = self.ranges.range(..=offsets.end).rev().take_while(|(_, (end, _))| *end >= offsets.start);
        let touching =
            touching.filter(|(start, (end, old))| (**start < offsets.end && *end > offsets.start) || *old == records);
        let starts: Vec<Offset> = touching.map(|(start, _)| *start).collect();
        let mut joined = offsets;
        for start in starts {
            let (old, old_records) = self.remove(start);
            if old_records == records {
                joined = OffsetRange::new(joined.start.min(old.start), joined.end.max(old.end));
            } else {
                self.insert(OffsetRange::new(old.start, offsets.start), old_records.clone());
                self.insert(OffsetRange::new(offsets.end, old.end), old_records);
            }
        }
        self.insert(joined, records);
    }

    /// Changes the state of those parts of `offsets` for which `change` returns one.
    pub fn update(&mut self, offsets: OffsetRange, change: impl Fn(&RecordState) -> Option<RecordState>) {
        let changed =
            |(part, records): (OffsetRange, &InFlight)| Some((part, records.with_state(change(&records.state)?)));
        let parts: Vec<_> = self.within(offsets).filter_map(changed).collect();
        parts.into_iter().for_each(|(part, records)| self.set(part, records));
    }

    pub fn remove_below(&mut self, offset: Offset) {
        while let Some(start) = self.ranges.keys().next().copied().filter(|start| *start < offset) {
            let (old, records) = self.remove(start);
            self.insert(OffsetRange::new(offset, old.end), records);
        }
    }

    fn insert(&mut self, offsets: OffsetRange, records: InFlight) {
        if offsets.is_empty() {
            return;
        }
        if records.state == RecordState::Available {
            self.available.insert(offsets.start);
        }
        self.complete += if records.counts_as_complete() { offsets.len() } else { 0 };
        self.weight += records.weight(offsets);
        self.ranges.insert(offsets.start, (offsets.end, records));
    }

    fn remove(&mut self, start: Offset) -> (OffsetRange, InFlight) {
        let (end, records) = self.ranges.remove(&start).expect("the caller has found the range");
        if records.state == RecordState::Available {
            self.available.remove(&start);
        }
        self.complete -= if records.counts_as_complete() { end - start } else { 0 };
        self.weight -= records.weight(OffsetRange::new(start, end));
        (OffsetRange::new(start, end), records)
    }

    /// Also asserts that the ranges cover exactly `offsets`.
    pub fn check(&self, offsets: OffsetRange) {
        let (mut next, mut previous) = (offsets.start, None);
        for (range, records) in self.iter() {
            assert!(range.start == next && !range.is_empty(), "the ranges have no gaps");
            assert!(previous != Some(records), "equal neighbours are joined");
            (next, previous) = (range.end, Some(records));
        }
        assert_eq!(next, offsets.end, "the ranges reach the end offset");
        let available = self.iter().filter(|(_, records)| records.state == RecordState::Available);
        assert!(available.map(|(range, _)| range.start).eq(self.available.iter().copied()));
        let complete = self.iter().filter(|(_, records)| records.counts_as_complete());
        assert_eq!(complete.map(|(range, _)| range.len()).sum::<i64>(), self.complete);
        assert_eq!(self.iter().map(|(range, records)| records.weight(range)).sum::<usize>(), self.weight);
    }
}

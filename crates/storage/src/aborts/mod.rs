//! Tells a `read_committed` reader which of its batches were aborted (docs/guarantees.md).
//!
//! The markers in the log decide, and `.txnindex` is a cache. A hot read uses the aborts that this process has appended or
//! replayed. A cold read looks for the marker of each transaction among its batches.

mod markers;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};

use protocol::Offset;
use protocol::records::BatchHeader;

use crate::Log;
use crate::disk::{Disk, DiskRef};
use crate::log::StorageError;
use crate::producers::{ProducerEntry, ProducerStates};
use crate::scrub::Boundary;
use crate::txn_index::{self, AbortedTxn};
use markers::{Finding, Marker, MarkerCache, MarkerSearch, SCAN_BYTES_MAX, Source};

/// A log remembers this many ranges that nobody can repair, which is as many as the scrub tracks.
const UNREPAIRABLE_MAX: usize = 1024;
/// A log keeps at least half this many of the latest aborts in memory. Each has a batch and a marker, so they cover the position cache.
const ACTIVE_ABORTS_MAX: usize = 4096;

/// The latest aborted transactions whose markers this process has appended to the active segment or has replayed.
#[derive(Default)]
pub(crate) struct ActiveAborts {
    /// These are in the order of their markers.
    pub list: Vec<AbortedTxn>,
    /// The list may be incomplete for a read that begins below this offset.
    complete_from: Offset,
}

impl ActiveAborts {
    pub fn clear(&mut self) {
        *self = ActiveAborts::default();
    }

    /// Drops the oldest entries of a full list. Reads that need them go to a worker.
    pub fn trim(&mut self) {
        if self.list.len() >= ACTIVE_ABORTS_MAX {
            let dropped = self.list.drain(..self.list.len() - ACTIVE_ABORTS_MAX / 2);
            self.complete_from = dropped.map(|txn| txn.last_offset + 1).fold(self.complete_from, Offset::max);
            self.list.shrink_to(ACTIVE_ABORTS_MAX);
        }
    }
}

/// A log's cached state for `read_committed` reads of older segments.
#[derive(Default)]
pub(crate) struct ColdAborts {
    /// Only workers lock this.
    cache: OnceLock<Arc<Mutex<MarkerCache>>>,
    /// Each range counts as long as the log has the generation next to it.
    unrepairable: Vec<(Arc<()>, Range<Offset>)>,
}

impl Log {
    /// Precedes a replay of the batches from the end of the producer state on.
    pub(crate) fn begin_abort_replay(&mut self) {
        let (replay_from, end) = (self.producers.end_offset, self.next_offset);
        let complete_from = self.active().without_transactions_from().unwrap_or(end).min(replay_from);
        // Only a cold read ends where a marker is missing.
        let complete_from =
            self.missing_offsets().iter().map(|missing| missing.end.min(end)).fold(complete_from, Offset::max);
        self.active_aborts = ActiveAborts { list: Vec::new(), complete_from };
    }

    /// Whether [`Log::aborted_transactions`] can answer from memory for an offset of the active segment.
    pub fn knows_aborts(&self, offset: Offset) -> bool {
        offset >= self.active_aborts.complete_from && self.stale_offsets().is_none_or(|stale| offset >= stale.end)
    }

    /// The aborted transactions that overlap a range, for a hot read. For any other range this returns what the `.txnindex`
    /// files say, which only [`Log::cold_read`] verifies.
    pub fn aborted_transactions(&self, from: Offset, upto: Offset) -> Result<Vec<AbortedTxn>, StorageError> {
        let first = self.segments.range(..=from).next_back().map_or(from, |(base, _)| *base);
        if self.segments.keys().next_back() == Some(&first) && self.knows_aborts(from) {
            let list = &self.active_aborts.list;
            let later = &list[list.partition_point(|txn| txn.last_offset < from)..];
            return Ok(later.iter().filter(|txn| txn.first_offset < upto).copied().collect());
        }
        let segments = self.segments.range(first..).map(|(_, segment)| (segment.path(), u64::from(segment.size)));
        Ok(txn_index::collect(&*self.disk, segments, &self.unwritten_aborts, from..upto))
    }

    /// Declares that no replica can supply these offsets. Readers then stop waiting for the markers and timestamps that they may have held.
    /// The declaration ends when a segment is repaired or rewritten.
    pub fn declare_unrepairable(&mut self, offsets: Range<Offset>) {
        let generation = self.generation().clone();
        let known = &mut self.cold_aborts.unrepairable;
        known.retain(|(of, range)| Arc::ptr_eq(of, &generation) && *range != offsets && range.end > self.log_start);
        if known.len() < UNREPAIRABLE_MAX {
            known.push((generation, offsets));
        }
    }

    pub(crate) fn unrepairable_offsets(&self) -> Vec<Range<Offset>> {
        let declared = self.cold_aborts.unrepairable.iter().filter(|(of, _)| Arc::ptr_eq(of, self.generation()));
        declared.map(|(_, range)| range.clone()).collect()
    }

    /// Prepares the part of a cold read that finds the aborted transactions, from the segment with this base offset on.
    pub(crate) fn abort_search(&self, first: Offset) -> AbortSearch {
        let (written_end, generation) = (self.written_end(), self.generation());
        let mut segments = self.segments.range(first..written_end.max(first)).peekable();
        let mut sources = Vec::new();
        while let Some((&base, segment)) = segments.next() {
            let (offset, written) = match segments.peek() {
                Some((next_base, _)) => (**next_base, None),
                None => (written_end, segment.cached_position(written_end)),
            };
            let end = Boundary { at: u64::from(written.unwrap_or(segment.size)), offset };
            sources.push(Source { base, file: segment.shared_file().clone(), end });
        }
        AbortSearch {
            markers: MarkerSearch {
                sources,
                generation: generation.clone(),
                suspect_offsets: self.missing_offsets(),
                damaged_ranges: self.damaged_ranges().map(|range| range.id()).collect(),
                cache: self.cold_aborts.cache.get_or_init(Arc::default).clone(),
            },
            unwritten: self.unwritten_aborts.clone(),
            stale: self.stale_offsets().map(|repaired| StaleProducers { repaired, producers: self.producers.clone() }),
            unrepairable: self.unrepairable_offsets(),
            ..AbortSearch::default()
        }
    }
}

/// Finds the outcomes of transactions that are open where a log's segments begin.
pub struct LocalMarkers {
    disk: DiskRef,
    markers: MarkerSearch,
    local_start: Offset,
}

impl LocalMarkers {
    pub(crate) fn new(disk: DiskRef, search: AbortSearch, local_start: Offset) -> LocalMarkers {
        LocalMarkers { disk, markers: search.markers, local_start }
    }

    /// Returns the next marker of each producer for which that is certain, or `None` if it has none up to the log end.
    pub(crate) fn next_markers(&self, mut producers: BTreeSet<i64>) -> io::Result<Vec<(i64, Option<Marker>)>> {
        let Some(start) = self.markers.place_of(&*self.disk, self.local_start)? else {
            return Ok(producers
                .into_iter()
                .filter(|_| self.markers.sources.is_empty())
                .map(|id| (id, None))
                .collect());
        };
        let mut found = Vec::new();
        // Each search continues the one before, and has a limit in bytes.
        for _ in 0..=self.markers.sources.iter().map(|source| source.end.at).sum::<u64>() / SCAN_BYTES_MAX + 1 {
            for (id, finding) in self.markers.run(&*self.disk, start, producers.clone())? {
                producers.remove(&id);
                found.extend(finding.holes.is_empty().then_some((id, finding.marker)));
            }
        }
        Ok(found)
    }

    /// `open` has the first offset of each producer's transaction. Returns the aborted ones, or `None` if an outcome is unknown.
    pub fn aborted(&self, open: &BTreeMap<i64, Offset>) -> io::Result<Option<Vec<AbortedTxn>>> {
        let Some(start) = self.markers.place_of(&*self.disk, self.local_start)? else { return Ok(None) };
        let findings = self.markers.run(&*self.disk, start, open.keys().copied().collect())?;
        let outcome = |(&producer_id, &first_offset): (&i64, &Offset)| {
            let finding = findings.get(&producer_id).filter(|finding| finding.holes.is_empty())?;
            let marker = finding.marker.filter(|marker| marker.offset > first_offset)?;
            let txn =
                AbortedTxn { producer_id, first_offset, last_offset: marker.offset, last_stable_offset: first_offset };
            Some(marker.is_abort.then_some(txn))
        };
        Ok(open.iter().map(outcome).collect::<Option<Vec<_>>>().map(|all| all.into_iter().flatten().collect()))
    }
}

/// The part of a transaction that a read has returned.
struct Transaction {
    producer_id: i64,
    /// The offset of the producer's previous marker among the batches, or −1.
    after: Offset,
    /// The position and the base offset of its first batch.
    first: Boundary,
    /// The read has returned a batch of it other than the marker.
    has_records: bool,
    marker: Option<Marker>,
}

impl Transaction {
    /// Whether an index entry names this transaction, wherever it puts the marker.
    fn matches(&self, entry: &AbortedTxn) -> bool {
        entry.producer_id == self.producer_id && (self.after + 1..=self.first.offset).contains(&entry.first_offset)
    }
}

enum Outcome {
    /// The response needs no entry for the transaction.
    Visible,
    Aborted(AbortedTxn),
    Undecided(Obstacle),
}

/// Why the outcome of a transaction is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The marker is further away than one read searches. The next read continues.
    Distance,
    /// The marker may be among offsets that are missing, or may not have been written yet.
    Gap,
    /// The marker may be among the damaged bytes that begin at this offset of this segment.
    Damage { segment: Offset, offset: Offset },
}

impl Obstacle {
    /// The base offset of a damaged segment, and an offset near the damage.
    pub fn damage(self) -> Option<(Offset, Offset)> {
        if let Obstacle::Damage { segment, offset } = self { Some((segment, offset)) } else { None }
    }
}

pub(crate) struct Aborts {
    pub list: Vec<AbortedTxn>,
    /// The read has to end at this position, where a transaction of unknown outcome begins.
    pub limit: Option<(u64, Obstacle)>,
}

/// While a replay is pending, the last stable offset may have passed an open transaction among the repaired offsets.
#[derive(Clone)]
struct StaleProducers {
    repaired: Range<Offset>,
    producers: ProducerStates,
}

impl StaleProducers {
    /// A transaction has ended if its producer has written behind those offsets, and has no open one.
    fn may_be_open(&self, txn: &Transaction) -> bool {
        let is_idle = |entry: ProducerEntry| {
            let has_written = entry.batches.back().is_some_and(|batch| batch.last_offset >= self.repaired.end);
            has_written && entry.current_txn_first_offset.is_none()
        };
        self.repaired.contains(&txn.first.offset)
            && !self.producers.find(txn.producer_id).is_ok_and(|entry| entry.is_some_and(is_idle))
    }
}

/// Takes note of the batches of one cold read, and then finds the outcomes of their transactions.
#[derive(Default)]
pub(crate) struct AbortSearch {
    markers: MarkerSearch,
    unwritten: Vec<AbortedTxn>,
    unrepairable: Vec<Range<Offset>>,
    stale: Option<StaleProducers>,
    transactions: Vec<Transaction>,
    /// The index of each producer's latest transaction, and the last offset of its latest batch.
    latest: BTreeMap<i64, (usize, Offset)>,
    /// The end of the last batch.
    end: Option<Boundary>,
}

impl AbortSearch {
    /// Takes the read's next batch. Returns false if the read has to end before it, because a marker may be missing there.
    pub fn note(&mut self, at: u64, header: &BatchHeader, bytes: &[u8]) -> bool {
        if !self.latest.is_empty()
            && self.end.is_some_and(|end| self.markers.is_loss(&(end.offset..header.base_offset)))
        {
            return false;
        }
        let first = Boundary { at, offset: header.base_offset };
        self.end = Some(first.after(header));
        let marker = if header.is_control() { Marker::parse(header, bytes) } else { None };
        if marker.is_none() && (header.is_control() || !header.is_transactional()) {
            return true;
        }
        let producer_id = header.producer_id;
        let previous = self.latest.get(&producer_id).map(|(index, _)| *index);
        let index = previous.filter(|index| self.transactions[*index].marker.is_none()).unwrap_or_else(|| {
            let after =
                previous.and_then(|index| self.transactions[index].marker).map_or(Offset::NONE, |marker| marker.offset);
            self.transactions.push(Transaction { producer_id, after, first, has_records: marker.is_none(), marker });
            self.transactions.len() - 1
        });
        self.transactions[index].marker = marker;
        self.latest.insert(producer_id, (index, header.last_offset()));
        true
    }

    /// Lists the aborted transactions of `offsets`, which begin in this segment, up to the end of the last batch.
    // DIFFERS: Kafka lists a fetch's aborted transactions up to the next index entry behind its records, or to the segment's end. Here
    // the list ends with the last returned batch.
    // DIFFERS: Kafka takes a fetch's aborted transactions from the `.txnindex` files. If one is lost or short,
    // `read_committed` consumers get aborted records, and a wrong one hides committed records. Here the markers in the log
    // decide, and the response has the index's entries that agree with them.
    pub fn finish(&self, disk: &dyn Disk, segment: Offset, offsets: Range<Offset>) -> io::Result<Aborts> {
        let upto = self.end.map_or(offsets.end, |end| end.offset.min(offsets.end));
        let mut entries = self.entries(disk, segment, offsets.start..upto);
        let Some(end) = self.end.filter(|_| !self.latest.is_empty()) else {
            return Ok(Aborts { list: entries, limit: None });
        };
        let open = self.transactions.iter().filter(|txn| txn.marker.is_none()).map(|txn| txn.producer_id);
        let findings = self.markers.run(disk, (segment, end), open.collect())?;
        entries.sort_by_key(|entry| (entry.producer_id, entry.last_offset));
        // An entry that begins behind its producer's last batch has no effect on this read.
        let is_harmless = |entry: &&AbortedTxn| {
            self.latest.get(&entry.producer_id).is_none_or(|(_, last_offset)| entry.first_offset > *last_offset)
        };
        let mut aborts = Aborts { list: entries.iter().filter(is_harmless).copied().collect(), limit: None };
        for txn in &self.transactions {
            let outcome = match (txn.marker, findings.get(&txn.producer_id)) {
                (Some(marker), _) => outcome_of(txn, marker, &entries),
                (None, Some(finding)) => self.decide(disk, txn, finding, &entries),
                (None, None) => Outcome::Undecided(Obstacle::Distance),
            };
            match outcome {
                Outcome::Visible => {}
                Outcome::Aborted(entry) => aborts.list.push(entry),
                Outcome::Undecided(obstacle) => _ = aborts.limit.get_or_insert((txn.first.at, obstacle)),
            }
        }
        aborts.list.sort_by_key(|entry| entry.last_offset);
        Ok(aborts)
    }

    /// Returns the index entries for `offsets`, beginning with the segment that holds `from`.
    fn entries(&self, disk: &dyn Disk, from: Offset, offsets: Range<Offset>) -> Vec<AbortedTxn> {
        let sources = self.markers.sources_from(from).iter().map(|source| (&*source.file.path, source.end.at));
        txn_index::collect(disk, sources, &self.unwritten, offsets)
    }

    /// Decides a transaction whose marker is not among the read's batches. `entries` are sorted by producer.
    fn decide(&self, disk: &dyn Disk, txn: &Transaction, finding: &Finding, entries: &[AbortedTxn]) -> Outcome {
        let Finding { marker, holes } = finding;
        let end_offset = self.end.map_or(Offset::MAX, |end| end.offset);
        let is_lost = |offset: Offset| {
            holes.iter().any(|hole| hole.offsets.contains(&offset)) || (marker.is_none() && offset >= end_offset)
        };
        let is_found = |offset: Offset| marker.is_some_and(|marker| marker.is_abort && marker.offset == offset);
        let own = entries[entries.partition_point(|entry| entry.producer_id < txn.producer_id)..].iter();
        let mut own = own.take_while(|entry| entry.producer_id == txn.producer_id).filter(|entry| txn.matches(entry));
        if let Some(entry) = own.find(|entry| is_lost(entry.last_offset) || is_found(entry.last_offset)) {
            return Outcome::Aborted(*entry);
        }
        let is_final = |offsets: &Range<Offset>| self.unrepairable.iter().any(|range| overlap(range, offsets));
        if let Some(hole) = holes.iter().find(|hole| !is_final(&hole.offsets)) {
            return Outcome::Undecided(hole.obstacle);
        }
        let Some(marker) = *marker else {
            let may_be_open = self.stale.as_ref().is_some_and(|stale| stale.may_be_open(txn));
            return if may_be_open { Outcome::Undecided(Obstacle::Gap) } else { Outcome::Visible };
        };
        // The index may show that the marker aborts a later transaction. This one then ended in a hole, and has no entry.
        let is_later = |entry: &AbortedTxn| {
            entry.producer_id == txn.producer_id && is_found(entry.last_offset) && entry.first_offset >= end_offset
        };
        if !holes.is_empty() && self.entries(disk, marker.offset, marker.offset..marker.offset + 1).iter().any(is_later)
        {
            return Outcome::Visible;
        }
        outcome_of(txn, marker, entries)
    }
}

/// The outcome of a transaction that this marker ends. `entries` are sorted by producer and marker.
fn outcome_of(txn: &Transaction, marker: Marker, entries: &[AbortedTxn]) -> Outcome {
    if !marker.is_abort {
        return Outcome::Visible;
    }
    let (producer_id, first_offset, last_offset) = (txn.producer_id, txn.first.offset, marker.offset);
    let listed =
        entries.binary_search_by_key(&(producer_id, last_offset), |entry| (entry.producer_id, entry.last_offset));
    let derived = AbortedTxn { producer_id, first_offset, last_offset, last_stable_offset: first_offset };
    // The index also knows where the transaction began before this read.
    let listed = listed.ok().map(|index| entries[index]).filter(|entry| txn.matches(entry));
    listed.or(txn.has_records.then_some(derived)).map_or(Outcome::Visible, Outcome::Aborted)
}

fn overlap(a: &Range<Offset>, b: &Range<Offset>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}

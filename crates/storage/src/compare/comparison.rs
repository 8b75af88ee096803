//! Merges the digests of a partition's replicas in the order of their offsets.
//!
//! A log that is not compacted is compared batch by batch. A compacted log is compared by key, because each replica's
//! cleaner runs on its own schedule, also during the comparison:
//!
//! 1. A pass up to the planned end finds the keys whose last record differs.
//! 2. A cleaner may have removed such a record for a later one. The pass therefore continues to the highest last stable
//!    offset that it has seen, and drops the keys that occur there.
//! 3. That later record may be gone too, but a cleaner removes a key's records in order. So the difference is real if
//!    the replica that had the outdated value still has it now.
//!
//! A topic may have been compacted under an earlier cleanup policy. Batches that differ are therefore compared by key as
//! well, and count unless compaction explains them. That requires evidence that a cleaner has run on some replica, since
//! the others may have copied its log. Compaction does not explain a missing record if the replica still has an earlier
//! record that the same pass of its cleaner would have removed.

use std::collections::VecDeque;
use std::ops::Range;

use protocol::{NodeId, Offset};

use super::digest::{ABORTED_BIT, Digest, DigestQuery, Fingerprint, Granularity};
use super::keys::{KeyTable, LastRecord};
use super::report::{Difference, DifferenceKind, Report, UnreadRange};

/// A replica is given up after this many unreadable ranges.
const UNREAD_RANGES_MAX: usize = 100;

pub struct ComparisonPlan {
    /// The first broker's records count as the majority's in a tie.
    pub brokers: Vec<NodeId>,
    /// These must be committed and stable. A comparison by key begins at the log start.
    pub offsets: Range<Offset>,
    pub is_compacted: bool,
    /// The comparison keeps at most this many keys in memory, counted once for each replica. Each takes about 40 bytes.
    pub keys_max: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Batches,
    Keys,
    Tail,
    Confirm,
    Done,
}

/// The state of one replica in the current pass.
struct Source {
    broker: NodeId,
    log_start: Option<Offset>,
    /// The next digest begins here. It is `Offset::MAX` once the replica is given up.
    next_offset: Offset,
    /// Earlier offsets were deleted or unreadable, so the absence of a record there means nothing.
    visible_from: Offset,
    /// The fingerprints below `next_offset` that are not merged yet.
    fingerprints: VecDeque<Fingerprint>,
    /// The first record that a cleaner would have removed, given the records so far.
    first_obsolete: Offset,
}

/// A key differs if this replica still has this record of it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Suspect {
    replica: usize,
    offset: Offset,
    key: u64,
}

pub struct Comparison {
    plan: ComparisonPlan,
    phase: Phase,
    sources: Vec<Source>,
    /// The end of the current phase.
    until: Offset,
    /// No cleaner had passed this offset when its replica was read.
    last_stable_max: Offset,
    keys: KeyTable,
    /// The last one is checked next.
    suspects: Vec<Suspect>,
    batch_differences: Vec<Difference>,
    /// Compaction does not explain these.
    confirmed_differences: Vec<Difference>,
    unread: Vec<UnreadRange>,
    is_by_key: bool,
    /// A digest has shown that a cleaner has run.
    was_cleaned: bool,
}

impl Comparison {
    pub fn new(plan: ComparisonPlan) -> Comparison {
        let source = |broker: &NodeId| Source {
            broker: *broker,
            log_start: None,
            next_offset: plan.offsets.start,
            visible_from: Offset::ZERO,
            fingerprints: VecDeque::new(),
            first_obsolete: Offset::MAX,
        };
        let mut comparison = Comparison {
            phase: Phase::Batches,
            sources: plan.brokers.iter().map(source).collect(),
            until: plan.offsets.end,
            last_stable_max: Offset::ZERO,
            keys: KeyTable::new(plan.brokers.len(), plan.keys_max),
            suspects: Vec::new(),
            batch_differences: Vec::new(),
            confirmed_differences: Vec::new(),
            unread: Vec::new(),
            is_by_key: false,
            was_cleaned: false,
            plan,
        };
        if comparison.plan.is_compacted {
            comparison.begin_key_pass();
        }
        comparison.advance();
        comparison
    }

    /// Returns the broker to ask and its query, or `None` at the end. The caller passes the result to
    /// [`Comparison::on_digest`] or [`Comparison::on_unreadable`], and then calls [`Comparison::advance`].
    pub fn next_query(&self) -> Option<(NodeId, DigestQuery)> {
        self.next_source().map(|(index, query)| (self.sources[index].broker, query))
    }

    fn next_source(&self) -> Option<(usize, DigestQuery)> {
        let (index, from) = match self.phase {
            Phase::Done => return None,
            Phase::Confirm => self.suspects.last().map(|suspect| (suspect.replica, suspect.offset))?,
            _ => self.sources.iter().map(|source| source.next_offset).enumerate().min_by_key(|(_, offset)| *offset)?,
        };
        let granularity = if self.phase == Phase::Batches { Granularity::Batch } else { Granularity::Record };
        Some((index, DigestQuery { granularity, from, until: self.until }))
    }

    /// The digest must [answer](Digest::answers) the query.
    pub fn on_digest(&mut self, digest: Digest) {
        let Some((index, _)) = self.next_source() else { return };
        let source = &mut self.sources[index];
        self.was_cleaned |= digest.was_cleaned;
        source.log_start = Some(digest.log_start);
        source.visible_from = source.visible_from.max(digest.log_start);
        (source.next_offset, source.fingerprints) = (digest.next_offset, digest.fingerprints.into());
        self.last_stable_max = self.last_stable_max.max(digest.last_stable_offset);
    }

    /// Notes that the query has failed. The replica is asked again from `resume_at` on, or never if that is `None`.
    pub fn on_unreadable(&mut self, resume_at: Option<Offset>, reason: &str) {
        let Some((index, query)) = self.next_source() else { return };
        let (source, unread) = (&mut self.sources[index], &mut self.unread);
        let has_room = unread.iter().filter(|range| range.broker == source.broker).count() < UNREAD_RANGES_MAX;
        source.next_offset = resume_at.filter(|offset| *offset > query.from && has_room).unwrap_or(Offset::MAX);
        source.visible_from = source.visible_from.max(source.next_offset);
        source.fingerprints.clear();
        let offsets = query.from..source.next_offset.min(query.until);
        let touches = |known: &Range<Offset>| known.start <= offsets.end && offsets.start <= known.end;
        match unread.iter_mut().find(|known| known.broker == source.broker && touches(&known.offsets)) {
            Some(known) => known.offsets = known.offsets.start.min(offsets.start)..known.offsets.end.max(offsets.end),
            None => unread.push(UnreadRange { broker: source.broker, offsets, reason: reason.to_owned() }),
        }
    }

    /// Processes the last result. This can take tens of milliseconds.
    pub fn advance(&mut self) {
        match self.phase {
            Phase::Confirm => self.confirm_suspects(),
            _ => self.merge(),
        }
        while self.phase != Phase::Done && self.is_phase_over() {
            self.end_phase();
        }
    }

    pub fn into_report(self) -> Report {
        let (mut found, mut unexplained) = (self.confirmed_differences, Vec::new());
        if !self.plan.is_compacted {
            let is_confirmed = |batches: &Difference| found.iter().any(|keys| keys.overlaps(batches, 0));
            (found, unexplained) = self.batch_differences.into_iter().partition(is_confirmed);
        }
        if self.was_cleaned {
            unexplained.clear();
        }
        found.sort_by_key(|difference| difference.offsets.start);
        let mut differences = Vec::new();
        found.into_iter().for_each(|difference| difference.add_to(&mut differences));
        let log_starts = self.sources.iter().filter_map(|source| Some((source.broker, source.log_start?))).collect();
        let is_by_key = self.plan.is_compacted || (self.is_by_key && differences.is_empty());
        Report { differences, unexplained, unread: self.unread, is_by_key, log_starts }
    }

    fn is_phase_over(&self) -> bool {
        match self.phase {
            Phase::Confirm => self.suspects.is_empty(),
            _ => !self.has_two_replicas() || self.sources.iter().all(|source| source.next_offset >= self.until),
        }
    }

    fn has_two_replicas(&self) -> bool {
        self.sources.iter().filter(|source| source.next_offset < Offset::MAX).count() >= 2
    }

    fn end_phase(&mut self) {
        match self.phase {
            Phase::Batches if self.batch_differences.is_empty() => self.phase = Phase::Done,
            Phase::Batches => self.begin_key_pass(),
            Phase::Keys if self.keys.keys().any(|key| self.judge(key).is_some()) => {
                (self.phase, self.until) = (Phase::Tail, self.until.max(self.last_stable_max));
            }
            Phase::Keys | Phase::Tail => {
                self.suspects = self.keys.keys().filter_map(|key| Some(self.judge(key)?.0)).collect();
                self.suspects.sort_unstable_by(|a, b| b.cmp(a));
                self.phase = Phase::Confirm;
            }
            Phase::Confirm | Phase::Done => {
                let is_confirmed =
                    |batches: &Difference| self.confirmed_differences.iter().any(|k| k.overlaps(batches, 0));
                let is_settled = !self.plan.is_compacted && self.batch_differences.iter().all(is_confirmed);
                match self.keys.next_slice() && !is_settled && self.has_two_replicas() {
                    true => self.begin_key_pass(),
                    false => self.phase = Phase::Done,
                }
            }
        }
    }

    fn begin_key_pass(&mut self) {
        (self.phase, self.until, self.is_by_key) = (Phase::Keys, self.plan.offsets.end, true);
        for source in self.sources.iter_mut().filter(|source| source.next_offset < Offset::MAX) {
            (source.next_offset, source.visible_from, source.first_obsolete) =
                (Offset::ZERO, Offset::ZERO, Offset::MAX);
            source.fingerprints.clear();
        }
    }

    /// Compares the fingerprints of the offsets for which every replica has answered.
    fn merge(&mut self) {
        let limit = self.sources.iter().map(|source| source.next_offset).min().unwrap_or(Offset::ZERO);
        let mut row = Vec::with_capacity(self.sources.len());
        loop {
            let fronts = self.sources.iter().filter_map(|source| source.fingerprints.front());
            let Some(first) = fronts.min_by_key(|f| f.last_offset).copied().filter(|f| f.last_offset < limit) else {
                return;
            };
            row.clear();
            row.extend(self.sources.iter_mut().map(|source| {
                let is_here = source.fingerprints.front().is_some_and(|f| f.last_offset == first.last_offset);
                if is_here { source.fingerprints.pop_front() } else { None }
            }));
            if row.iter().any(|other| *other != Some(first)) {
                self.note_mismatch(&row, first);
            }
            if self.phase != Phase::Batches {
                self.track_key(&row, first);
            }
        }
    }

    fn brokers_where(&self, is_selected: impl Fn(usize, &Source) -> bool) -> Vec<NodeId> {
        let selected = self.sources.iter().enumerate().filter(|(index, source)| is_selected(*index, source));
        selected.map(|(_, source)| source.broker).collect()
    }

    /// `row` has each replica's fingerprint that ends where `first` does.
    fn note_mismatch(&mut self, row: &[Option<Fingerprint>], first: Fingerprint) {
        let offset = first.last_offset;
        if self.phase == Phase::Tail || (self.phase == Phase::Keys && !self.keys.is_first_slice()) {
            return;
        }
        let votes = |f: &&Fingerprint| row.iter().filter(|other| other.as_ref() == Some(f)).count();
        let majority = row.iter().flatten().rev().max_by_key(votes).copied().unwrap_or(first);
        // A batch that ends elsewhere may cover the offset.
        let has_offset = |index: usize, source: &Source| {
            row[index].is_some() || source.fingerprints.front().is_some_and(|f| f.first_offset <= offset)
        };
        let conflicting = self.brokers_where(|index, source| has_offset(index, source) && row[index] != Some(majority));
        let mut lacking =
            self.brokers_where(|index, source| !has_offset(index, source) && source.visible_from <= offset);
        if self.phase == Phase::Keys && (self.plan.is_compacted || majority.key.is_some()) {
            lacking.clear();
        }
        // Compaction cannot explain that a batch is aborted on only some replicas.
        let disputes_abort = row.contains(&Some(Fingerprint { hash: majority.hash ^ ABORTED_BIT, ..majority }));
        for (kind, brokers) in [(DifferenceKind::Conflicting, conflicting), (DifferenceKind::Missing, lacking)] {
            if !brokers.is_empty() {
                let others = self.brokers_where(|index, _| row[index] == Some(majority));
                let difference =
                    Difference { kind, offsets: majority.first_offset..offset + 1, brokers, others, count: 1 };
                if self.phase == Phase::Batches {
                    difference.clone().add_to(&mut self.batch_differences);
                }
                if self.phase == Phase::Keys || (kind == DifferenceKind::Conflicting && disputes_abort) {
                    difference.add_to(&mut self.confirmed_differences);
                }
            }
        }
    }

    fn track_key(&mut self, row: &[Option<Fingerprint>], first: Fingerprint) {
        if let Some(key) = first.key.filter(|_| !self.plan.is_compacted) {
            self.check_removal(key);
        }
        for (index, fingerprint) in row.iter().enumerate().filter_map(|(index, f)| Some((index, (*f)?))) {
            let record = LastRecord { offset: fingerprint.last_offset, is_tombstone: fingerprint.is_tombstone };
            let obsolete = match fingerprint.key {
                Some(key) if self.phase == Phase::Tail => {
                    self.keys.remove(key);
                    None
                }
                Some(key) => self.keys.insert(index, key, record),
                None => Some(record),
            };
            let source = &mut self.sources[index];
            source.first_obsolete = source.first_obsolete.min(obsolete.map_or(Offset::MAX, |record| record.offset));
        }
    }

    /// A later record of the key has arrived. Reports the replicas whose cleaners cannot have removed the previous one.
    fn check_removal(&mut self, key: u64) {
        let Some(previous) = self.keys.newest(key) else { return };
        let (offset, has_it) = (previous.offset, |index: usize| self.keys.get(index, key) == Some(previous));
        // A tombstone also expires without a later record, but only after the values that it deletes are gone.
        let may_have_expired =
            |index: usize| previous.is_tombstone && self.keys.get(index, key).is_none_or(|record| record.is_tombstone);
        let brokers = self.brokers_where(|index, source| {
            source.first_obsolete < offset
                && source.visible_from <= offset
                && !has_it(index)
                && !may_have_expired(index)
        });
        if !brokers.is_empty() {
            let (kind, others) = (DifferenceKind::MissingValues, self.brokers_where(|index, _| has_it(index)));
            Difference { kind, offsets: offset..offset + 1, brokers, others, count: 1 }
                .add_to(&mut self.confirmed_differences);
        }
    }

    /// Compares the key's last record on the replicas that were readable from there on.
    fn judge(&self, key: u64) -> Option<(Suspect, Difference)> {
        let newest = self.keys.newest(key)?;
        let visible = || (0..self.sources.len()).filter(|index| self.sources[*index].visible_from <= newest.offset);
        let has_it = |index: &usize| self.keys.get(*index, key) == Some(newest);
        let has_value = |index: &usize| self.keys.get(*index, key).is_some_and(|record| !record.is_tombstone);
        let outdated = || visible().filter(|index| !has_it(index) && (!newest.is_tombstone || has_value(index)));
        let (holder, first_outdated) = (visible().find(has_it)?, outdated().next()?);
        let (kind, replica) = match newest.is_tombstone {
            true => (DifferenceKind::MissingTombstones, first_outdated),
            false => (DifferenceKind::MissingValues, holder),
        };
        let broker = |index: usize| self.sources[index].broker;
        let (brokers, others) = (outdated().map(broker).collect(), visible().filter(has_it).map(broker).collect());
        let difference = Difference { kind, offsets: newest.offset..newest.offset + 1, brokers, others, count: 1 };
        Some((Suspect { replica, offset: self.keys.get(replica, key)?.offset, key }, difference))
    }

    fn confirm_suspects(&mut self) {
        let Some(replica) = self.suspects.last().map(|suspect| suspect.replica) else { return };
        let source = &mut self.sources[replica];
        let (fingerprints, next_offset) = (std::mem::take(&mut source.fingerprints), source.next_offset);
        while let Some(suspect) = self.suspects.pop_if(|next| next.replica == replica && next.offset < next_offset) {
            let is_present = fingerprints.binary_search_by_key(&suspect.offset, |f| f.last_offset).is_ok();
            if let Some((_, difference)) = self.judge(suspect.key).filter(|_| is_present) {
                difference.add_to(&mut self.confirmed_differences);
            }
        }
    }
}

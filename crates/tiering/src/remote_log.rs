//! A partition's remote segments, matched against its local log. This prepares the jobs of readers and of followers.

use std::cmp::Reverse;
use std::path::Path;
use std::sync::Arc;

use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};
use remote::RemoteSegment;
use storage::{EpochEntry, LeaderStart, Log, ProducerStates, RecordQuery, RemoteState, TimestampOffset};

use crate::catalog::Entry;
use crate::coverage::{Coverage, Extent, Suspects, agreed_extent, end_of};
use crate::lost_epochs::epochs_below;
use crate::read::{RecordRead, TimeSearch};
use crate::record::SegmentState::{CopyFinished, DeleteFinished, DeleteStarted};
use crate::skipped::SkippedRecords;
use crate::unused::UnusedCopies;
use crate::{Annotations, Catalog, Job, MetadataRecord, ReadError};

/// The catalog as it applies to a log, and the inputs for which that holds.
struct View {
    coverage: Arc<Coverage>,
    unused: Arc<UnusedCopies>,
    catalog_version: u64,
    epochs: Vec<EpochEntry>,
    /// The view depends on the log end only below the end of the last segment.
    segments_end: Offset,
    log_end: Offset,
}

impl View {
    fn new(catalog: &Catalog, suspects: &Suspects, log: &Log) -> View {
        let (epochs, mut segments_end) = (log.epochs().entries().to_vec(), Offset::ZERO);
        let (mut copies, mut foreign) = (Vec::with_capacity(catalog.len()), Vec::new());
        for entry in catalog.entries(CopyFinished) {
            segments_end = segments_end.max(entry.segment.end);
            match agreed_extent(entry, &epochs, log.end_offset()) {
                Some(extent) => copies.push(extent),
                None => foreign.push(entry.segment.clone()),
            }
        }
        // A segment's epochs can begin after its start.
        copies.sort_by_key(|extent| extent.offsets.start);
        let coverage = Arc::new(Coverage::new(&copies, suspects, &epochs));
        let unused = Arc::new(UnusedCopies::new(&copies, foreign, &coverage));
        let log_end = log.end_offset().min(segments_end);
        View { coverage, unused, catalog_version: catalog.version(), epochs, segments_end, log_end }
    }
}

#[derive(Default)]
pub struct RemoteLog {
    catalog: Catalog,
    view: Option<View>,
    suspects: Suspects,
}

impl RemoteLog {
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub fn apply(&mut self, record: MetadataRecord) {
        self.catalog.apply(record);
        self.suspects.retain(|id, _| self.catalog.state(*id).is_some());
    }

    fn view(&mut self, log: &Log) -> &View {
        self.view.take_if(|view| {
            view.catalog_version != self.catalog.version()
                || view.epochs != log.epochs().entries()
                || view.log_end != log.end_offset().min(view.segments_end)
        });
        self.view.get_or_insert_with(|| View::new(&self.catalog, &self.suspects, log))
    }

    pub(crate) fn coverage(&mut self, log: &Log) -> Arc<Coverage> {
        self.view(log).coverage.clone()
    }

    pub(crate) fn unused(&mut self, log: &Log) -> Arc<UnusedCopies> {
        self.view(log).unused.clone()
    }

    /// Remote storage has the offsets from the log's local start up to this one.
    pub fn copied_end(&mut self, log: &Log) -> Offset {
        self.coverage(log).reach(log.local_start(), Extent::is_sound)
    }

    /// Whether the log has records whose remote copy was found missing or damaged.
    pub fn has_lost_copy(&mut self, log: &Log) -> bool {
        !self.suspects.is_empty() && self.coverage(log).from(log.local_start()).iter().any(|extent| extent.is_suspect)
    }

    /// The write of a purge can arrive after the topic is tiered again and the log has offloaded the records. Returns the records that list
    /// such a segment again.
    pub(crate) fn undo_late_purge(&mut self, log: &Log) -> Option<Vec<MetadataRecord>> {
        let coverage = self.coverage(log);
        let is_needed = |Extent { offsets, .. }: &Extent| {
            let mut absent = log.damaged_offsets().chain([log.remote_head()]);
            absent.any(|of| !coverage.gaps(of.start.max(offsets.start)..of.end.min(offsets.end)).is_empty())
        };
        let purged = self.catalog.entries(DeleteStarted).filter(|entry| entry.provenance.annotations.is_purge);
        let needed =
            purged.filter_map(|of| agreed_extent(of, log.epochs().entries(), log.end_offset())).filter(is_needed);
        let Extent { segment, provenance, .. } = needed.max_by_key(|extent| extent.provenance.rank)?;
        let annotations = Annotations { is_purge: false, is_replaced: false, ..provenance.annotations };
        let [deleted, finished] =
            [DeleteFinished, CopyFinished].map(|state| MetadataRecord::update(&segment, state, annotations));
        Some(vec![deleted, MetadataRecord::CopyStarted(segment), finished])
    }

    pub(crate) fn set_suspect(&mut self, id: Uuid, is_suspect: bool) {
        let latest = self.suspects.iter().filter(|(other, _)| **other != id).map(|(_, number)| *number).max();
        let number = latest.map_or(0, |latest| latest + 1);
        let has_changed = match is_suspect {
            true => self.suspects.insert(id, number) != Some(number),
            false => self.suspects.remove(&id).is_some(),
        };
        if has_changed {
            self.view = None;
        }
    }

    /// `is_check` is set for `zwirn verify`, which reads from the log start on. A first batch above `batch_bytes_max` is not read.
    pub fn read(
        &mut self,
        log: &Log,
        query: RecordQuery,
        is_check: bool,
        batch_bytes_max: usize,
    ) -> Result<Job, ReadError> {
        let coverage = self.coverage(log);
        coverage.at(query.offset).ok_or_else(|| ReadError::unlisted(query.offset))?;
        let check_from = is_check.then(|| log.log_start_offset());
        let (local_start, markers) = (log.local_start(), query.with_aborted.then(|| log.local_markers()));
        Ok(Job::Read(Box::new(RecordRead { query, batch_bytes_max, coverage, local_start, markers, check_from })))
    }

    /// The next read tries another copy of a lost segment, if there is one.
    pub fn on_read_failed(&mut self, failure: &ReadError) {
        failure.lost.into_iter().for_each(|id| self.set_suspect(id, true));
    }

    pub fn read_ahead(&mut self, log: &Log, offset: Offset) -> Option<Job> {
        let extent = self.coverage(log).at(offset).filter(|_| offset < log.local_start()).cloned()?;
        Some(Job::ReadAhead(extent.segment, offset))
    }

    /// Continues a search that has found `local` in the local segments. A timestamp of `None` selects the record with the largest one.
    /// Returns `None` if that result stands.
    // DIFFERS: Kafka looks for the largest timestamp only in the local segments. Zwirn looks in the remote ones too.
    pub fn search(&mut self, log: &Log, timestamp: Option<i64>, local: Option<TimestampOffset>) -> Option<Job> {
        let search = TimeSearch { timestamp, coverage: self.coverage(log), head: log.remote_head(), local };
        let has_candidates = search.candidates().next_back().is_some();
        has_candidates.then(|| Job::Search(Box::new(search)))
    }

    /// The segments behind which a follower can continue if its leader's segments begin at `local_start`, the best one last. Only the
    /// leader knows which of them belong to its log.
    pub fn restore_points(&self, local_start: Offset) -> Vec<Arc<RemoteSegment>> {
        let mut points: Vec<_> =
            self.catalog.segments(CopyFinished).filter(|of| of.end >= local_start).cloned().collect();
        points.sort_by_key(|of| Reverse((self.suspects.get(&of.id), of.end, Reverse(of.copied_ms))));
        points
    }

    /// The best copy of the last segment of the latest history up to this leader epoch. There is none once a log start has passed it.
    pub(crate) fn latest_segment(&self, epoch: LeaderEpoch) -> Option<Arc<RemoteSegment>> {
        let rank = |of: &&Entry| (end_of(&of.segment), Reverse(self.suspects.get(&of.segment.id)), of.provenance.rank);
        let known = self.catalog.entries(CopyFinished).filter(|of| end_of(&of.segment).0 <= Some(epoch));
        known.max_by_key(rank).map(|of| of.segment.clone()).filter(|latest| !self.catalog.is_passed(latest))
    }

    /// The state behind a segment whose objects cannot be found. They may come back, so its offsets are not used again. Its producers
    /// are unknown, unless the log has the same end.
    pub(crate) fn listed_state(&self, segment: &RemoteSegment, log: &Log) -> RemoteState {
        let earlier = segment.epochs.first().map(|first| epochs_below(&self.catalog, segment.start, first.epoch));
        let mut epochs = [earlier.unwrap_or_default(), segment.epochs.clone()].concat();
        epochs.dedup_by_key(|entry| entry.epoch);
        let unknown = ProducerStates::default();
        let producers = if log.end_offset() == segment.end { log.producers() } else { &unknown };
        let snapshot = producers.snapshot(Path::new("")).1;
        RemoteState { end: segment.end, epochs, snapshot, covers_log: log.size_bytes() == 0, leader_start: None }
    }

    /// The part of a leader's log start that users or recorded deletions explain, if it passes local records. A follower takes it before it
    /// continues behind remote storage, because those records have no copy and would send its whole log to the quarantine.
    pub fn deleted_start(&self, log: &Log, leader: LeaderStart) -> Option<LeaderStart> {
        let deleted_end = self.catalog.deleted_end(log.epochs().entries(), log.end_offset());
        let offset = leader.offset.min(leader.requested.max(deleted_end)).min(log.end_offset());
        (offset > log.local_start()).then_some(LeaderStart { offset, ..leader })
    }

    /// Another replica has the records from `leader_local_start` on.
    pub fn restore(&mut self, log: &Log, segment: Arc<RemoteSegment>, leader_local_start: Offset) -> Job {
        let offsets = leader_local_start..segment.end;
        let copies = self.catalog.segments(CopyFinished).filter(|of| of.end > offsets.start && of.start < offsets.end);
        let skipped = SkippedRecords::new(offsets.clone(), copies.cloned().collect());
        let (coverage, local) = (self.coverage(log), log.local_start()..log.end_offset());
        let extents = coverage.from(local.start).iter().filter(|_| !local.is_empty());
        let is_covered = coverage.reach(local.start, |extent| !extent.is_suspect) >= local.end;
        let replaced = extents.map(|extent| (extent.segment.clone(), log.local_batches(extent.offsets.clone())));
        Job::Restore { segment, replaced: is_covered.then(|| replaced.collect()), skipped: Some(skipped) }
    }
}

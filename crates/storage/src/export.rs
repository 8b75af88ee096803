//! Prepares a sealed segment for remote storage, on a worker.
//!
//! DIFFERS: Kafka uploads a segment and its side files unread, and cannot upload one that lacks a producer snapshot. Here every batch is
//! verified first, and the side files are built from the batches.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use protocol::records::{BatchHeader, ControlRecordType, HEADER_LEN};
use protocol::{LeaderEpoch, Offset};

use crate::disk::{DiskRef, FileRef, OpenMode};
use crate::epochs::LeaderEpochs;
use crate::index::{IndexEntry, Position, Stamp};
use crate::placeholder::{emptied_batch, is_placeholder};
use crate::scan::Scanner;
use crate::scrub::has_listed_epoch;
use crate::segment::file_name;
use crate::{AbortedTxn, EpochEntry, LocalMarkers, Log, ProducerStates, txn_index};

/// The index of a remote segment has an entry for at least this many bytes, so a large segment needs 2 MiB of them.
const INDEX_INTERVAL_BYTES_MIN: u32 = 4096;

pub enum ExportedBatches {
    /// The copy begins at this position, behind any damage among the records that the log no longer serves.
    File { file: FileRef, position: u32 },
    /// No sealed segment with a batch follows the emptied ones. Apache Kafka cannot read an empty object, so the copy gets this empty batch.
    StandIn(Vec<u8>),
}

impl ExportedBatches {
    pub fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        match self {
            ExportedBatches::File { file, position } => file.read_at(buf, u64::from(*position) + at),
            ExportedBatches::StandIn(batch) => io::Read::read(&mut batch.get(at as usize..).unwrap_or_default(), buf),
        }
    }
}

/// A segment whose batches a worker has verified. Its side files have Kafka's formats.
pub struct ExportedSegment {
    pub batches: ExportedBatches,
    pub size: u32,
    pub max_timestamp: i64,
    pub has_placeholders: bool,
    pub offset_index: Vec<u8>,
    pub time_index: Vec<u8>,
    /// The producer snapshot at the segment's end.
    pub snapshot: Vec<u8>,
    /// The leader epochs from the log start to the segment's end, as the text of a checkpoint file.
    pub epochs: Vec<u8>,
    /// This is empty if the segment lists no aborted transaction.
    pub txn_index: Vec<u8>,
}

/// The remote segments' transaction state before an exported segment's new records. A local log that has lost its snapshots
/// does not know those that began in its remote head.
pub struct EarlierTransactions {
    /// The producers where the remote segments end.
    pub producers: ProducerStates,
    /// The aborts in the part of the exported segment that they hold already.
    pub aborted: Vec<AbortedTxn>,
}

pub struct SegmentExport {
    /// The copy begins here, with the empty segments before the exported one.
    pub(crate) start: Offset,
    pub(crate) disk: DiskRef,
    pub(crate) dir: PathBuf,
    /// The offsets and the size of each local segment up to the exported one.
    pub(crate) segments: Vec<(Range<Offset>, u32)>,
    pub(crate) local_start: Offset,
    /// These reach from the log start to the segment's end.
    pub(crate) epochs: Vec<EpochEntry>,
    pub(crate) index_interval_bytes: u32,
    /// This stands in for the timestamp of records that have none.
    pub(crate) modified_ms: i64,
    pub(crate) may_have_gaps: bool,
    pub(crate) later_markers: LocalMarkers,
}

#[derive(Default)]
struct Indexes {
    offsets: Vec<u8>,
    times: Vec<u8>,
    indexed_at: u32,
    latest: Option<Stamp>,
    indexed_latest: Option<Stamp>,
}

impl Indexes {
    fn add(&mut self, base: Offset, at: u32, header: &BatchHeader, interval_bytes: u32) {
        let offset = header.last_offset();
        if header.max_timestamp > self.latest.map_or(-1, |latest| latest.timestamp) {
            self.latest = Some(Stamp { timestamp: header.max_timestamp, offset });
        }
        if at - self.indexed_at > interval_bytes.max(INDEX_INTERVAL_BYTES_MIN) {
            Position { offset, at }.encode(base, &mut self.offsets);
            self.indexed_at = at;
            self.add_latest(base);
        }
    }

    fn add_latest(&mut self, base: Offset) {
        if let Some(latest) = self.latest.filter(|latest| self.indexed_latest != Some(*latest)) {
            latest.encode(base, &mut self.times);
            self.indexed_latest = Some(latest);
        }
    }
}

impl SegmentExport {
    /// The offsets of the copy.
    pub fn offsets(&self) -> Range<Offset> {
        self.start..self.segments.last().expect("the exported segment is listed").0.end
    }

    pub fn size(&self) -> u32 {
        self.segments.last().expect("the exported segment is listed").1
    }

    /// The epochs of the segment's records.
    pub fn segment_epochs(&self) -> Vec<EpochEntry> {
        let base = self.offsets().start;
        let first = self.epochs.partition_point(|entry| entry.start_offset <= base).saturating_sub(1);
        let clip = |entry: &EpochEntry| EpochEntry { start_offset: entry.start_offset.max(base), ..*entry };
        self.epochs[first..].iter().map(clip).collect()
    }

    /// Whether the log has no valid producer snapshot at the segment's end. This reads the file.
    pub fn lacks_snapshot(&self) -> bool {
        ProducerStates::read_snapshot(&*self.disk, &self.dir, self.offsets().end).is_none()
    }

    /// Damage has the kind [`io::ErrorKind::InvalidData`].
    pub fn run(&self, remote: Option<EarlierTransactions>) -> io::Result<ExportedSegment> {
        let ((offsets, size), earlier) = self.segments.split_last().expect("the exported segment is listed");
        let snapshot = |index: usize| {
            ProducerStates::read_snapshot(&*self.disk, &self.dir, self.segments[index].0.start)
                .map(|found| (index, found))
        };
        let (first, mut producers) = (0..self.segments.len()).rev().find_map(snapshot).unwrap_or_default();
        for (offsets, size) in &earlier[first..] {
            self.scan(offsets, *size, &mut producers, None, |_, _, _| {})?;
        }
        let (base, mut indexes, mut aborts) = (offsets.start, Indexes::default(), Vec::new());
        let mut listed = txn_index::read(&*self.disk, &self.dir.join(file_name(base, "txnindex")))?;
        listed.extend(remote.iter().flat_map(|remote| &remote.aborted));
        listed.sort_by_key(|entry| (entry.last_offset, entry.first_offset));
        let inherited = remote.as_ref().map(|remote| &remote.producers);
        let mut has_placeholders = false;
        let (file, position) = self.scan(offsets, *size, &mut producers, inherited, |at, header, aborted| {
            indexes.add(self.start, at, header, self.index_interval_bytes);
            has_placeholders |= is_placeholder(header);
            let aborted = aborted.map(|aborted| with_listed_start(aborted, &listed));
            aborts.extend(aborted.iter().filter(|txn| txn.first_offset < txn.last_offset).flat_map(AbortedTxn::encode));
        })?;
        indexes.add_latest(self.start);
        // The skipped damage may have had a marker, or a producer's last batch.
        let stored = || ProducerStates::read_snapshot(&*self.disk, &self.dir, offsets.end);
        let mut producers = (position > 0).then(stored).flatten().unwrap_or(producers);
        aborts.extend(
            later_aborts(&self.later_markers, &mut producers, self.may_have_gaps)?.iter().flat_map(AbortedTxn::encode),
        );
        producers.end_offset = offsets.end;
        let epoch = self.epochs.last().map_or(LeaderEpoch::NONE, |entry| entry.epoch);
        let (batches, size) = match *size - position {
            0 => (ExportedBatches::StandIn(emptied_batch(offsets.end - 1, epoch)), HEADER_LEN as u32),
            size => (ExportedBatches::File { file, position }, size),
        };
        Ok(ExportedSegment {
            batches,
            size,
            max_timestamp: indexes.latest.map_or(self.modified_ms, |latest| latest.timestamp),
            has_placeholders,
            offset_index: indexes.offsets,
            time_index: indexes.times,
            snapshot: producers.snapshot(&self.dir).1,
            epochs: LeaderEpochs::text(&self.epochs),
            txn_index: aborts,
        })
    }

    /// Verifies a segment's batches and applies them to the producers. `each` gets their positions and the transactions that they abort.
    /// A transaction of which the producers know no record begins at its marker.
    fn scan(
        &self,
        offsets: &Range<Offset>,
        size: u32,
        producers: &mut ProducerStates,
        mut inherited: Option<&ProducerStates>,
        mut each: impl FnMut(u32, &BatchHeader, Option<AbortedTxn>),
    ) -> io::Result<(FileRef, u32)> {
        let path = self.dir.join(file_name(offsets.start, "log"));
        let file = self.disk.open(&path, OpenMode::Read)?;
        let damaged = |offset: Offset| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged near offset {offset}", path.display()))
        };
        let follows = |end: Offset, next: Offset| next == end || (next > end && self.may_have_gaps);
        let mut scanner = Scanner::new(file.clone(), u64::from(size));
        let (position, mut end) = self.intact_start(&mut scanner, offsets.start)?;
        self.replay_skipped(&mut scanner, position, producers)?;
        let mut at = position;
        while at < size {
            let header = scanner.header_at(u64::from(at))?.ok_or_else(|| damaged(end))?;
            // A compressed message of format 0 or 1 carries only its last offset.
            let is_in_place = follows(end, header.base_offset) || (header.is_old() && header.base_offset > end);
            let fits = is_in_place && header.next_offset() <= offsets.end && has_listed_epoch(&header, &self.epochs);
            if !fits || !scanner.has_valid_checksum(u64::from(at), &header)? {
                return Err(damaged(end));
            }
            let marker = marker_at(&mut scanner, u64::from(at), &header)?;
            if let Some(remote) = inherited.take_if(|remote| header.next_offset() > remote.end_offset) {
                producers.adopt_open_transactions(remote);
            }
            let (producer_id, last) = (header.producer_id, header.last_offset());
            let empty = AbortedTxn { producer_id, first_offset: last, last_offset: last, last_stable_offset: last };
            let is_abort = marker.is_some_and(|(kind, _)| kind == ControlRecordType::Abort);
            each(at - position, &header, producers.update(&header, marker).or(is_abort.then_some(empty)));
            (at, end) = (at + header.size() as u32, header.next_offset());
        }
        if follows(end, offsets.end) { Ok((file, position)) } else { Err(damaged(end)) }
    }

    /// Returns the position and the offset behind the last damage or gap below the local start, where no repair reaches.
    fn intact_start(&self, scanner: &mut Scanner, base: Offset) -> io::Result<(u32, Offset)> {
        let (mut start, mut at, mut end) = ((0, base), 0, base);
        let mut from = 0;
        while end <= self.local_start
            && base < self.local_start
            && let Some((found, header)) = scanner.next_intact(from)?
        {
            from = found + header.size() as u64;
            if !self.may_precede_start(&header) {
                continue;
            }
            if found != at || header.base_offset < end || (header.base_offset > end && !self.may_have_gaps) {
                start = (found as u32, header.base_offset);
            }
            (at, end) = (from, header.next_offset());
        }
        Ok(start)
    }

    /// No checksum covers a batch's offset or its leader epoch.
    fn may_precede_start(&self, header: &BatchHeader) -> bool {
        let listed = self.epochs.iter().rfind(|entry| entry.start_offset <= self.local_start);
        let epochs = LeaderEpoch::NONE..=listed.map_or(LeaderEpoch::NONE, |entry| entry.epoch);
        (Offset::ZERO..=self.local_start).contains(&header.base_offset)
            && epochs.contains(&header.partition_leader_epoch)
    }

    fn replay_skipped(&self, scanner: &mut Scanner, position: u32, producers: &mut ProducerStates) -> io::Result<()> {
        let mut from = 0;
        while from < u64::from(position)
            && let Some((at, header)) = scanner.next_intact(from)?.filter(|(at, _)| *at < u64::from(position))
        {
            if self.may_precede_start(&header) {
                producers.update(&header, marker_at(scanner, at, &header)?);
            }
            from = at + header.size() as u64;
        }
        Ok(())
    }
}

fn marker_at(scanner: &mut Scanner, at: u64, header: &BatchHeader) -> io::Result<Option<(ControlRecordType, i32)>> {
    Ok(if header.is_control() { Log::marker_of(scanner.bytes_at(at, header.size())?) } else { None })
}

/// Settles the transactions that are open at a segment's end, and returns those that a later segment aborts. The cleaner may have removed
/// one, with its marker, that an old snapshot still lists.
// DIFFERS: Kafka lists an aborted transaction only with its marker. The replica that copies that segment may have cleaned the marker away or
// lost its snapshots, and `read_committed` consumers then get the records. Here a copy lists each aborted transaction that it has.
fn later_aborts(
    markers: &LocalMarkers,
    producers: &mut ProducerStates,
    is_cleaned: bool,
) -> io::Result<Vec<AbortedTxn>> {
    let open: BTreeMap<i64, Offset> = producers.open_transactions().map(|(first, id, _)| (id, first)).collect();
    // Kafka's search for aborted transactions ends at an entry whose last stable offset lies behind the fetch.
    let Some(last_stable_offset) = open.values().min().copied() else { return Ok(Vec::new()) };
    let mut aborts = Vec::new();
    for (producer_id, marker) in markers.next_markers(open.keys().copied().collect())? {
        match marker {
            None if is_cleaned => _ = producers.end_without_marker(producer_id, |_| true),
            Some(marker) if marker.is_abort => {
                let (first_offset, last_offset) = (open[&producer_id], marker.offset);
                aborts.push(AbortedTxn { producer_id, first_offset, last_offset, last_stable_offset });
            }
            _ => {}
        }
    }
    aborts.sort_by_key(|txn| txn.last_offset);
    Ok(aborts)
}

/// A replay that has no snapshot to start from takes an older transaction to begin in the first local segment. The index knows better.
fn with_listed_start(aborted: AbortedTxn, listed: &[AbortedTxn]) -> AbortedTxn {
    let entry = listed.get(listed.partition_point(|entry| entry.last_offset < aborted.last_offset)).copied();
    let entry =
        entry.filter(|entry| (entry.producer_id, entry.last_offset) == (aborted.producer_id, aborted.last_offset));
    entry.filter(|entry| entry.first_offset < aborted.first_offset).unwrap_or(aborted)
}

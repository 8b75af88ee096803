//! Scans a log forward for the markers of open transactions, on a worker.
//!
//! A scan notes every transaction that it passes, and a long scan is kept as a window. Later reads look their transactions
//! up there and continue at the window's end, so a consumer causes one scan of the log however its transactions overlap.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use protocol::Offset;
use protocol::records::{BatchHeader, ControlRecordType};

use super::{Obstacle, overlap};
use crate::Log;
use crate::disk::{Disk, OpenMode};
use crate::scan::{Scanner, Step};
use crate::scrub::{Boundary, RangeId};
use crate::writes::SegmentFile;

/// One read scans at most this far, so that it does not keep a worker from other partitions.
pub(super) const SCAN_BYTES_MAX: u64 = 256 << 20;
/// A shorter scan is repeated instead of kept.
const WINDOW_BYTES_MIN: u64 = 64 << 10;
const WINDOWS_MAX: usize = 4;
/// A window has at most this many ended transactions, and as many open ones. It drops the shortest first.
const TRANSACTIONS_MAX: usize = 4096;
/// Further holes extend the last one.
const HOLES_MAX: usize = 64;
/// A marker has 78 bytes. A scan verifies the checksum of every batch up to this size, because it may be a damaged marker.
const MARKER_BYTES_MAX: usize = 128;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Marker {
    pub offset: Offset,
    pub is_abort: bool,
}

impl Marker {
    /// Other control batches, and markers that the cleaner has emptied, end no transaction.
    pub fn parse(header: &BatchHeader, batch: &[u8]) -> Option<Marker> {
        let (kind, _) = Log::marker_of(batch)?;
        Some(Marker { offset: header.last_offset(), is_abort: kind == ControlRecordType::Abort })
    }
}

/// Offsets that a scan could not read.
#[derive(Clone)]
pub(super) struct Hole {
    pub offsets: Range<Offset>,
    pub obstacle: Obstacle,
}

pub(super) struct Finding {
    /// The producer's next marker, or `None` if the log ends first.
    pub marker: Option<Marker>,
    /// The holes before that.
    pub holes: Vec<Hole>,
}

/// The written part of a segment.
pub(super) struct Source {
    pub base: Offset,
    pub file: Arc<SegmentFile>,
    pub end: Boundary,
}

/// A log's windows, and the state of the log for which they hold.
#[derive(Default)]
pub(super) struct MarkerCache {
    generation: Arc<()>,
    suspect_offsets: Vec<Range<Offset>>,
    damaged_ranges: Vec<RangeId>,
    windows: Vec<Window>,
    /// The bytes that all scans have passed.
    #[cfg(test)]
    pub scanned_bytes: u64,
}

#[derive(Default)]
pub(super) struct MarkerSearch {
    pub sources: Vec<Source>,
    pub generation: Arc<()>,
    /// See [`Log::suspect_offsets`].
    pub suspect_offsets: Vec<Range<Offset>>,
    /// The scrub's findings. They change when a file is restored by hand, which keeps the generation.
    pub damaged_ranges: Vec<RangeId>,
    pub cache: Arc<Mutex<MarkerCache>>,
}

struct Window {
    /// The scan continues at `next` in the segment with this base offset.
    segment: Offset,
    next: Boundary,
    /// Each of these producers has no marker between this offset and `next`.
    open: BTreeMap<i64, Offset>,
    /// The key is a producer and its marker's offset. The producer has no other marker from the value's offset on.
    ended: BTreeMap<(i64, Offset), (Offset, Marker)>,
    holes: Vec<Hole>,
    /// The scanned bytes. Each eviction halves this, so that an unused window goes in the end.
    weight: u64,
}

/// The state of one read's search.
struct Progress {
    /// The offset from which on the markers are wanted.
    from: Offset,
    findings: BTreeMap<i64, Finding>,
    bytes_left: u64,
}

impl MarkerSearch {
    /// Whether a gap in the offsets may be a loss.
    pub fn is_loss(&self, gap: &Range<Offset>) -> bool {
        self.suspect_offsets.iter().any(|suspect| overlap(suspect, gap))
    }

    /// The segment that holds an offset, and the later ones.
    pub fn sources_from(&self, offset: Offset) -> &[Source] {
        &self.sources[self.sources.partition_point(|source| source.base <= offset).saturating_sub(1)..]
    }

    /// The segment and the position of the batch that begins at an offset.
    pub fn place_of(&self, disk: &dyn Disk, offset: Offset) -> io::Result<Option<(Offset, Boundary)>> {
        let Some(source) = self.sources_from(offset).first() else { return Ok(None) };
        let mut here = Boundary::start_of(source.base);
        let mut scanner = Scanner::new(disk.open(&source.file.path, OpenMode::Read)?, source.end.at);
        while here.offset < offset && here.at < source.end.at {
            here = match scanner.step(here, source.end.offset)? {
                Step::Intact(header) => Boundary { at: here.at + header.size() as u64, offset: header.next_offset() },
                Step::Damaged(_, to) => to,
            };
        }
        Ok((here.offset == offset).then_some((source.base, here)))
    }

    /// Finds the next marker of each producer, from a place in a segment on. A producer whose marker is too far away for
    /// one read has no finding.
    pub fn run(
        &self,
        disk: &dyn Disk,
        (segment, next): (Offset, Boundary),
        mut producers: BTreeSet<i64>,
    ) -> io::Result<BTreeMap<i64, Finding>> {
        if producers.is_empty() {
            return Ok(BTreeMap::new());
        }
        // Another worker that waits here would otherwise scan the same bytes.
        let mut cache = self.cache.lock().expect("not poisoned");
        cache.validate(self);
        let mut progress = Progress { from: next.offset, findings: BTreeMap::new(), bytes_left: SCAN_BYTES_MAX };
        for window in &cache.windows {
            producers.retain(|id| {
                let known = window.ended.range((*id, next.offset)..=(*id, Offset::MAX)).next();
                let known = known.filter(|(_, (from, _))| *from <= next.offset);
                known.map(|(_, (_, marker))| progress.note(window, *id, Some(*marker))).is_none()
            });
        }
        for window in cache.windows.iter_mut().filter(|window| window.next.offset >= next.offset) {
            let is_open = |id: &i64| window.open.get(id).is_some_and(|from| *from <= next.offset);
            let wanted = producers.extract_if(.., is_open).collect();
            self.scan(disk, window, wanted, &mut progress)?;
        }
        if !producers.is_empty() {
            let open = producers.iter().map(|id| (*id, next.offset)).collect();
            let mut window = Window { segment, next, open, ended: BTreeMap::new(), holes: Vec::new(), weight: 0 };
            self.scan(disk, &mut window, producers, &mut progress)?;
            cache.keep(window);
        }
        #[cfg(test)]
        {
            cache.scanned_bytes += SCAN_BYTES_MAX - progress.bytes_left;
        }
        Ok(progress.findings)
    }

    /// Extends a window until it has the markers of the wanted producers.
    fn scan(
        &self,
        disk: &dyn Disk,
        window: &mut Window,
        mut wanted: BTreeSet<i64>,
        progress: &mut Progress,
    ) -> io::Result<()> {
        for source in self.sources_from(window.segment) {
            if wanted.is_empty() {
                break;
            }
            if source.base > window.segment {
                self.note_gap(window, source.base);
                (window.segment, window.next) = (source.base, Boundary { at: 0, offset: source.base });
            }
            // A file that the scan opens is closed again, because a node may have more segments than descriptors.
            let file =
                source.file.opened().cloned().map_or_else(|| disk.open(&source.file.path, OpenMode::Read), Ok)?;
            let mut scanner = Scanner::new(file, source.end.at);
            while window.next.at < source.end.at && source.base == window.segment {
                if wanted.is_empty() || progress.bytes_left == 0 {
                    return Ok(());
                }
                let from = window.next.at;
                if let Some((id, marker)) = self.advance(&mut scanner, source, window)?
                    && wanted.remove(&id)
                {
                    progress.note(window, id, Some(marker));
                }
                window.weight += window.next.at - from;
                progress.bytes_left = progress.bytes_left.saturating_sub(window.next.at - from);
            }
        }
        wanted.into_iter().for_each(|id| progress.note(window, id, None));
        Ok(())
    }

    /// Passes one batch or one damaged range. If the batch is a marker, this returns it with its producer.
    fn advance(
        &self,
        scanner: &mut Scanner,
        source: &Source,
        window: &mut Window,
    ) -> io::Result<Option<(i64, Marker)>> {
        let here = window.next;
        let step = match large_batch_at(scanner, here, source.end)? {
            Some(header) => Step::Intact(header),
            None => scanner.step(here, source.end.offset)?,
        };
        let header = match step {
            Step::Intact(header) => header,
            Step::Damaged(_, to) => {
                window.add_hole(here.offset..to.offset, Obstacle::Damage { segment: source.base, offset: here.offset });
                window.next = to;
                return Ok(None);
            }
        };
        if !header.is_old() {
            self.note_gap(window, header.base_offset);
        }
        window.next = here.after(&header);
        if !header.is_control() {
            if header.is_transactional() && window.open.len() < TRANSACTIONS_MAX {
                window.open.entry(header.producer_id).or_insert(header.base_offset);
            }
            return Ok(None);
        }
        let marker = Marker::parse(&header, scanner.bytes_at(here.at, header.size())?);
        marker.into_iter().for_each(|marker| window.end_transaction(header.producer_id, marker));
        Ok(marker.map(|marker| (header.producer_id, marker)))
    }

    fn note_gap(&self, window: &mut Window, next_offset: Offset) {
        let gap = window.next.offset..next_offset;
        if self.is_loss(&gap) {
            window.add_hole(gap, Obstacle::Gap);
        }
    }
}

/// The header at a boundary, if its batch is too large for a marker and both neighbours confirm that. Damage within such a
/// batch decides no transaction, so the scan does not read it.
fn large_batch_at(scanner: &mut Scanner, here: Boundary, end: Boundary) -> io::Result<Option<BatchHeader>> {
    let is_large = |h: &BatchHeader| h.size() > MARKER_BYTES_MAX && !h.is_control() && h.base_offset == here.offset;
    let Some(header) = scanner.header_at(here.at)?.filter(is_large) else { return Ok(None) };
    let after = here.after(&header);
    let is_confirmed =
        after == end || scanner.header_at(after.at)?.is_some_and(|next| next.base_offset == after.offset);
    Ok(is_confirmed.then_some(header))
}

impl Progress {
    fn note(&mut self, window: &Window, producer_id: i64, marker: Option<Marker>) {
        let searched = self.from..marker.map_or(Offset::MAX, |marker| marker.offset);
        let holes = window.holes.iter().filter(|hole| overlap(&hole.offsets, &searched)).cloned().collect();
        self.findings.insert(producer_id, Finding { marker, holes });
    }
}

impl Window {
    fn add_hole(&mut self, offsets: Range<Offset>, obstacle: Obstacle) {
        match self.holes.get_mut(HOLES_MAX - 1) {
            _ if offsets.is_empty() => {}
            Some(last) => last.offsets.end = offsets.end,
            None => self.holes.push(Hole { offsets, obstacle }),
        }
    }

    fn end_transaction(&mut self, producer_id: i64, marker: Marker) {
        let Some(from) = self.open.remove(&producer_id) else { return };
        if self.ended.len() >= TRANSACTIONS_MAX {
            let mut all = Vec::from_iter(std::mem::take(&mut self.ended));
            all.sort_by_key(|(_, (from, marker))| (marker.offset - *from, marker.offset));
            self.ended = all.into_iter().skip(TRANSACTIONS_MAX / 2).collect();
        }
        self.ended.insert((producer_id, marker.offset), (from, marker));
    }
}

impl MarkerCache {
    /// Drops the windows if the log's files or its known damage have changed since their scans.
    fn validate(&mut self, search: &MarkerSearch) {
        if !Arc::ptr_eq(&self.generation, &search.generation)
            || self.suspect_offsets != search.suspect_offsets
            || self.damaged_ranges != search.damaged_ranges
        {
            self.generation = search.generation.clone();
            self.suspect_offsets.clone_from(&search.suspect_offsets);
            self.damaged_ranges.clone_from(&search.damaged_ranges);
            self.windows.clear();
        }
    }

    fn keep(&mut self, window: Window) {
        if window.weight < WINDOW_BYTES_MIN {
            return;
        }
        if self.windows.len() == WINDOWS_MAX {
            self.windows.sort_by_key(|window| window.weight);
            self.windows.remove(0);
            self.windows.iter_mut().for_each(|window| window.weight /= 2);
        }
        self.windows.push(window);
    }
}

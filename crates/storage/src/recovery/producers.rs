//! Rebuilds the producer state from a snapshot and the batches after it, and moves idle producers between the memory and the disk.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::path::Path;

use protocol::Offset;
use protocol::time::Now;

use crate::disposal::SideFiles;
use crate::placeholder::is_thinned;
use crate::producers::{Forgetting, ForgottenFile, ProducerStates, Recall};
use crate::segment::{base_of, file_name};
use crate::{AbortedTxn, Log, StorageError, txn_index};

/// The search for batches that a client may retry goes backwards in at most this many steps.
const SEARCH_STEPS: usize = 32;
/// A step covers at least this much and at least one batch, unless it reaches the start of its segment.
const STEP_BYTES: u32 = 8 * 1024;

impl Log {
    /// Loads the newest usable snapshot at or below `upto`, drops its expired producers, and
    /// replays the batches after it. Producers from the replay are not expired
    /// (`ProducerStateManager.loadFromSnapshot`).
    pub(crate) fn recover_producers(&mut self, upto: Offset, now: Now) -> io::Result<()> {
        let dir = self.dir.clone();
        let files = self.disk.read_dir(&dir)?;
        let mut snapshots: Vec<Offset> = files.iter().filter_map(|file| base_of(&file.name, "snapshot")).collect();
        let mut states = ProducerStates::default();
        states.clear(self.log_start);
        snapshots.sort_unstable();
        while let Some(offset) = snapshots.pop() {
            let path = dir.join(file_name(offset, "snapshot"));
            let usable = offset <= self.next_offset.min(upto) && offset >= self.log_start;
            let loaded = usable.then(|| ProducerStates::read_snapshot(&*self.disk, &dir, offset)).flatten();
            match loaded.filter(|states| !is_foreign(states)) {
                Some(loaded) => {
                    states = loaded;
                    states.expire(self.producers_expired_before(now));
                    break;
                }
                // A snapshot that is damaged or beyond the log end must go, because later appends
                // could make it look valid.
                None if offset > self.next_offset || usable => self.disk.remove_side_file(&path)?,
                None => {}
            }
        }
        self.snapshot_bytes = self.size;
        self.held_snapshot = None;
        let had_forgotten = std::mem::replace(&mut self.producers, states).has_forgotten();
        self.restore_recent_batches()?;
        self.begin_abort_replay();
        self.replay_producers()?;
        self.producers.pack_all();
        if had_forgotten {
            self.forget_idle_now(&mut None, &dir);
        }
        Ok(())
    }

    /// A producer whose last timestamp is below this has expired.
    pub(crate) fn producers_expired_before(&self, now: Now) -> i64 {
        now.wall_ms.saturating_sub(self.config.producer_expiration_ms).saturating_add(1)
    }

    /// Forgets all packed producers on the calling thread. If there is no `file` yet, it is created in `dir`.
    pub(crate) fn forget_idle_now(&mut self, file: &mut Option<ForgottenFile>, dir: &Path) {
        let Some(mut work) = self.begin_forgetting(i64::MAX) else { return };
        let opened = file.take().map_or_else(|| ForgottenFile::create(&*self.disk, dir), Ok);
        match opened.and_then(|opened| work.run(file.insert(opened))) {
            Ok(()) => self.producers.finish_forgetting(work),
            Err(error) => tracing::warn!(dir = %dir.display(), %error, "idle producers cannot be moved to the disk"),
        }
    }

    /// Frees what needs no disk: it packs idle producers, and drops the verifications that no transaction can still use.
    pub fn shrink_producers(&mut self, transaction_ms_max: i64, now: Now) {
        self.producers.pack_idle();
        self.producers.trim_recalled();
        self.verifications.expire(now.wall_ms, transaction_ms_max);
    }

    /// The group coordinator appends offset commits, and cannot wait for a recall of the epoch that fences them.
    pub fn may_forget_producers(&self) -> bool {
        let name = self.dir.file_name().map(|name| name.as_encoded_bytes());
        !name.is_some_and(|name| name.starts_with(b"__consumer_offsets-"))
    }

    /// Selects the packed producers that have been idle since the monotonic time `idle_ms`, or longer.
    pub fn begin_forgetting(&self, idle_ms: i64) -> Option<Forgetting> {
        self.may_forget_producers().then(|| self.producers.begin_forgetting(idle_ms)).flatten()
    }

    /// The work may have failed, or be outdated.
    pub fn finish_forgetting(&mut self, work: Forgetting) -> Result<(), StorageError> {
        self.producers.finish_forgetting(work);
        // A large snapshot would keep the blocks in memory.
        if self.held_snapshot_bytes() > 2 * self.producers.memory_bytes() { self.write_held_snapshot() } else { Ok(()) }
    }

    pub fn finish_recall(&mut self, recall: Recall) -> Result<(), StorageError> {
        self.producers.finish_recall(recall).map_err(|error| self.failed(error))
    }

    // DIFFERS: After a restart Kafka knows only the last batch of each producer, because a snapshot
    // holds no more. If a client retries several batches whose responses were lost, Kafka refuses
    // the first, and the client writes all of them again with its next epoch. Here the earlier
    // batches are restored from about the last 256 KiB or 32 batches before the snapshot, whichever is more.
    fn restore_recent_batches(&mut self) -> io::Result<()> {
        let segments = self.segments.range(..self.producers.end_offset).rev();
        let bases: Vec<Offset> = segments.take(SEARCH_STEPS).map(|(base, _)| *base).collect();
        let Some((last, earlier)) = bases.split_first() else { return Ok(()) };
        let mut steps_left = self.restore_batches_of(*last, SEARCH_STEPS)?;
        for base in earlier {
            if steps_left == 0 || !self.producers.lacks_batches() {
                break;
            }
            // Recovery does not need this segment otherwise, and its readers will report its damage.
            steps_left = self.restore_batches_of(*base, steps_left).unwrap_or(0);
            self.segments.get_mut(base).filter(|segment| segment.is_retired()).into_iter().for_each(|s| s.close());
        }
        Ok(())
    }

    /// Searches a segment backwards, and returns how many steps are left for the one before it.
    fn restore_batches_of(&mut self, base: Offset, mut steps_left: usize) -> io::Result<usize> {
        let end = self.producers.end_offset;
        let last = self.producers.entries().filter_map(|(_, e)| e.batches.back().map(|b| b.last_offset)).max();
        let is_whole = self.segment_end(base) < end;
        let segment = self.segments.get_mut(&base).expect("a base offset of this log");
        let mut until = if is_whole { segment.size } else { segment.position_of(end)? };
        segment.load_index()?;
        while until > 0 && steps_left > 0 && self.producers.lacks_batches() {
            let from = segment.index.floor_at(until.saturating_sub(STEP_BYTES));
            let (mut at, mut headers) = (from, Vec::new());
            while at < until
                && let Some(header) = segment.header_at(at)?.filter(|header| Some(header.base_offset) <= last)
            {
                at = at.saturating_add(header.size() as u32);
                headers.push(header);
            }
            self.producers.restore_batches(&headers);
            (until, steps_left) = (from, steps_left - 1);
        }
        Ok(steps_left)
    }

    fn replay_producers(&mut self) -> io::Result<()> {
        let dir = self.dir.clone();
        let from = self.producers.end_offset;
        self.unwritten_aborts.retain(|aborted| aborted.last_offset < from);
        let first = self.segments.range(..=from).next_back().map_or(Offset::MIN, |(base, _)| *base);
        let bases: Vec<Offset> = self.segments.range(first..).map(|(base, _)| *base).collect();
        let mut lost = LostMarkers::read(self, &bases)?;
        let (mut expected, mut has_gaps) = (from, false);
        for base in bases {
            if self.segment_end(base) <= from {
                continue;
            }
            // The replay finds the aborts from here on again.
            let path = dir.join(file_name(base, "txnindex"));
            txn_index::truncate(&*self.disk, &path, from.max(base))?;
            let segment = self.segments.get_mut(&base).expect("listed above");
            let mut at = u64::from(if from > base { segment.position_of(from)? } else { 0 });
            let (mut scanner, size) = (segment.scanner()?, u64::from(segment.size));
            if segment.is_retired() {
                segment.close();
            }
            let mut search_from = at;
            loop {
                // A damaged length leads to no header. The scrub repairs that batch, and the later ones must count now.
                let found = match scanner.header_at(at)? {
                    Some(header) => Some((at, header)),
                    None if at == size => None,
                    None => scanner.next_intact(search_from)?,
                };
                let Some((position, header)) = found else { break };
                has_gaps |= header.base_offset > expected || is_thinned(&header);
                expected = expected.max(header.next_offset());
                self.end_lost_transactions(&mut lost, header.base_offset, Some(header.producer_id))?;
                // Records may be deleted up to the middle of a batch.
                if header.last_offset() >= from && header.has_producer_id() {
                    let marker = if header.is_control() { scanner.bytes_at(position, header.size())? } else { &[] };
                    self.note_producer(&header, marker)?;
                }
                (search_from, at) = (position + 1, position + header.size() as u64);
            }
        }
        self.end_lost_transactions(&mut lost, self.next_offset, None)?;
        self.producers.end_offset = self.next_offset;
        // DIFFERS: If the newest snapshots are lost, Kafka loads one whose open transaction the cleaner has since removed with
        // its marker, and the last stable offset stays there. Here a replay from before that transaction corrects the state.
        let inherited =
            self.producers.open_transactions().map(|(first, ..)| first).next().filter(|first| *first < from);
        if let Some(first) = inherited.filter(|_| has_gaps || expected < self.next_offset) {
            self.note_stale_producers(first..from);
        }
        Ok(())
    }

    /// Ends the transactions whose markers were below `offset`, where a batch of this producer begins.
    fn end_lost_transactions(
        &mut self,
        lost: &mut LostMarkers,
        offset: Offset,
        producer: Option<i64>,
    ) -> io::Result<()> {
        while let Some(aborted) = lost.aborts.pop_front_if(|aborted| aborted.last_offset < offset) {
            if self.producers.end_without_marker(aborted.producer_id, |first| first == aborted.first_offset) {
                self.note_abort(aborted)?;
            }
        }
        // An aborted transaction begins here, so the one before it was committed.
        if let Some(id) = producer.filter(|id| lost.aborted_starts.contains(&(*id, offset))) {
            self.producers
                .end_without_marker(id, |first| lost.offsets.iter().any(|o| o.start < offset && first < o.end));
        }
        Ok(())
    }
}

/// The aborted transactions in the old indexes of a log with missing offsets. Without them, a replay would join a transaction
/// that has lost its marker with its producer's next one.
#[derive(Default)]
struct LostMarkers {
    offsets: Vec<Range<Offset>>,
    /// The aborted transactions whose markers lie among those offsets, in order.
    aborts: VecDeque<AbortedTxn>,
    /// The producer id and first offset of each aborted transaction.
    aborted_starts: BTreeSet<(i64, Offset)>,
}

impl LostMarkers {
    fn read(log: &Log, bases: &[Offset]) -> io::Result<LostMarkers> {
        let mut lost = LostMarkers { offsets: log.missing_offsets(), ..LostMarkers::default() };
        for base in bases.iter().filter(|_| !lost.offsets.is_empty()) {
            for aborted in txn_index::read(&*log.disk, &log.dir.join(file_name(*base, "txnindex")))? {
                lost.aborted_starts.insert((aborted.producer_id, aborted.first_offset));
                lost.aborts.extend(lost.offsets.iter().any(|o| o.contains(&aborted.last_offset)).then_some(aborted));
            }
        }
        Ok(lost)
    }
}

/// A snapshot that names offsets at or beyond its own belongs to another log.
fn is_foreign(states: &ProducerStates) -> bool {
    states.entries().any(|(_, entry)| {
        let last_offset = entry.batches.back().map(|batch| batch.last_offset);
        last_offset.max(entry.current_txn_first_offset) >= Some(states.end_offset)
    })
}

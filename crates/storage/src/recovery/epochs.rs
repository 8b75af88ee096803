//! Reconciles the leader epochs with the batches. The epoch file may be older than the last appends
//! and truncations.

use std::io;

use protocol::records::{BatchHeader, crc32c};
use protocol::{LeaderEpoch, Offset};

use super::{Evidence, OpenOptions};
use crate::Log;
use crate::epochs::EpochEntry;

/// A crash can leave this many entries behind the batches, whatever their checksum says. Checking an older one could make the start read
/// another index.
const CHECKED_EPOCHS: usize = 2;

/// The high half is the last entry's epoch. The first entry's offset does not count, because it moves with the log start.
fn checksum(entries: &[EpochEntry]) -> Option<i64> {
    let fields = entries.iter().flat_map(|entry| [entry.start_offset.0, entry.epoch.0.into()]).skip(1);
    let crc = crc32c(&fields.flat_map(i64::to_be_bytes).collect::<Vec<u8>>());
    entries.last().map(|last| i64::from(last.epoch.0) << 32 | i64::from(crc))
}

impl Log {
    /// Covers the epochs that have records, because Kafka's format of their file has no checksum. Truncations and repairs rely on that file.
    pub fn epochs_checksum(&self) -> Option<i64> {
        let entries = self.epochs.entries();
        let used = &entries[..entries.partition_point(|entry| entry.start_offset < self.next_offset)];
        checksum(used).filter(|_| !self.scrub.ignores_epochs)
    }

    /// Whether the file and the log's end are as a clean shutdown has left them. A batch that contradicts the file is then the damaged
    /// one, and the scrub repairs it.
    pub(super) fn has_confirmed_epochs(&self, options: &OpenOptions) -> bool {
        let is_closed = options.evidence == Evidence::CleanShutdown && options.recovery_point == self.next_offset;
        is_closed && options.epochs_checksum.is_some() && options.epochs_checksum == self.epochs_checksum()
    }

    /// Entries from `rebuild_from` on are read from the batches in any case. `file` has the entries that the start has found.
    pub(super) fn recover_epochs(
        &mut self,
        rebuild_from: Offset,
        file: &[EpochEntry],
        is_confirmed: bool,
    ) -> io::Result<()> {
        let stored = self.epochs.entries().to_vec();
        let first = stored.first().copied();
        self.epochs.forget_from(rebuild_from.min(self.next_offset));
        let known = self.latest_epoch().unwrap_or(LeaderEpoch::NONE);
        if let Some(last) =
            self.last_batch_with_epoch(file)?.filter(|last| last.partition_leader_epoch > known && !is_confirmed)
        {
            self.read_later_epochs(&last, file)?;
            // Without these entries, a replica that has missed an election could fill the hole with its own records.
            let missing = [self.missing_offsets(), self.gaps.clone()].concat();
            for entry in stored.iter().rev() {
                if missing.iter().any(|gap| gap.contains(&entry.start_offset))
                    || (entry.epoch > known && self.begins_in_gap(*entry)?)
                {
                    self.epochs.restore(*entry);
                }
            }
        }
        // Without any entry, nothing would confirm the log start offset at the next start.
        // DIFFERS: A Kafka log that retention has emptied loses its epoch at a restart. It then cannot notice that an unclean
        // leader has written other records below its start, and deletes them on all replicas when it leads.
        let is_emptied = self.size == 0 && first.is_some_and(|first| first.start_offset == self.log_start);
        let needs_entry = self.log_start > self.first_segment_base() || (is_emptied && self.log_start > Offset::ZERO);
        if let Some(first) = first.filter(|_| self.epochs.latest().is_none() && needs_entry) {
            self.epochs.note(first.epoch, self.log_start);
        }
        self.read_earlier_epochs()?;
        self.epochs.forget_before(self.log_start);
        Ok(())
    }

    /// Whether the cleaner has removed the epoch's first batch, so that only the entry shows where returning followers have to truncate.
    fn begins_in_gap(&mut self, entry: EpochEntry) -> io::Result<bool> {
        let next = self.batch_from(entry.start_offset)?;
        Ok(next.is_none_or(|next| next.base_offset > entry.start_offset && next.partition_leader_epoch >= entry.epoch))
    }

    /// Adds the epochs of the batches below the first entry. That entry moves with the log start at once, but the start's checkpoint
    /// follows later, so a crash in between brings those batches back.
    fn read_earlier_epochs(&mut self) -> io::Result<()> {
        let known = self.epochs.entries().to_vec();
        let Some(first) = known.first().filter(|first| first.start_offset > self.log_start) else { return Ok(()) };
        let mut earlier = Vec::new();
        for (base, segment) in self.segments.range_mut(..first.start_offset).rev() {
            let mut entries: Vec<EpochEntry> = Vec::new();
            let is_old = segment.last_batch()?.is_some_and(|last| last.is_old());
            let (mut scanner, mut at) = (segment.scanner()?, 0);
            while let Some(header) = scanner.header_at(at)?.filter(|h| !is_old && h.base_offset < first.start_offset) {
                at += header.size() as u64;
                let epoch = header.partition_leader_epoch;
                if epoch <= first.epoch && entries.last().is_none_or(|last| last.epoch < epoch) {
                    entries.push(EpochEntry { epoch, start_offset: header.base_offset.max(*base) });
                }
            }
            drop(scanner);
            if segment.is_retired() {
                segment.close();
            }
            earlier.extend(entries.into_iter().rev());
            if is_old || *base <= self.log_start {
                break;
            }
        }
        self.epochs.forget_from(Offset::MIN);
        earlier.iter().rev().chain(&known).for_each(|entry| self.epochs.note(entry.epoch, entry.start_offset));
        Ok(())
    }

    pub(super) fn last_batch(&mut self) -> io::Result<Option<BatchHeader>> {
        self.segments
            .values_mut()
            .rev()
            .find(|segment| segment.size > 0)
            .map_or(Ok(None), |segment| segment.last_batch())
    }

    /// Returns the last batch. If it has a lower epoch than an entry that an earlier batch confirms, a bit has flipped in it, and it
    /// gets that entry's epoch.
    fn last_batch_with_epoch(&mut self, file: &[EpochEntry]) -> io::Result<Option<BatchHeader>> {
        let Some(mut last) = self.last_batch()? else { return Ok(None) };
        let entry = file.iter().rfind(|entry| entry.start_offset <= last.last_offset());
        if let Some(entry) = entry.filter(|entry| entry.epoch > last.partition_leader_epoch && !last.is_old())
            && self.epoch_of(entry.start_offset)? == Some(entry.epoch)
        {
            last.partition_leader_epoch = entry.epoch;
        }
        Ok(Some(last))
    }

    /// Compares the latest entries, and all that the stored checksum does not confirm, with the batches around their starts. Drops all
    /// entries if one is wrong. A leader with wrong epochs would make its followers truncate.
    pub(super) fn drop_contradicted_epochs(&mut self, file: &[EpochEntry], options: &OpenOptions) -> io::Result<()> {
        let Some(last) = self.last_batch_with_epoch(file)?.filter(|last| last.partition_leader_epoch.is_known()) else {
            return Ok(());
        };
        let stored = options.epochs_checksum;
        let covered =
            file.partition_point(|entry| stored.is_some_and(|stored| i64::from(entry.epoch.0) <= stored >> 32));
        let confirmed = if checksum(&file[..covered]) == stored { covered } else { 0 };
        let used = file.partition_point(|entry| entry.start_offset < last.next_offset());
        for number in (confirmed.min(used.saturating_sub(CHECKED_EPOCHS))..used).rev() {
            let entry @ EpochEntry { epoch, start_offset } = file[number];
            if number < confirmed && self.has_lowered_epoch(entry)? {
                continue;
            }
            let starts_late =
                number > 0 && self.epoch_of(start_offset.saturating_sub(1))?.is_some_and(|before| before >= epoch);
            // If the latest epoch wrote nothing, it may not have been replaced in the file yet.
            let is_wrong = self
                .epoch_of(start_offset)?
                .is_some_and(|first| first < epoch || (first > epoch && Some(epoch) != self.latest_epoch()));
            // The start of an epoch in a remote head has no batch here.
            let first_base = self.first_segment_base();
            let starts_early = (self.config.is_tiered && number >= confirmed && start_offset < first_base)
                && self.batch_from(first_base)?.is_some_and(|first| first.partition_leader_epoch < epoch);
            if starts_late || starts_early || is_wrong || epoch > last.partition_leader_epoch {
                tracing::warn!(dir = %self.dir.display(), "leader-epoch-checkpoint contradicts the batches and is rebuilt");
                self.epochs.forget_from(Offset::MIN);
                break;
            }
        }
        Ok(())
    }

    /// Whether only the entry's first batch has an earlier epoch. A later start would let a returning follower keep an abandoned batch.
    fn has_lowered_epoch(&mut self, entry: EpochEntry) -> io::Result<bool> {
        let is_lowered = |first: &BatchHeader| first.partition_leader_epoch < entry.epoch;
        let Some(first) = self.batch_from(entry.start_offset)?.filter(is_lowered) else { return Ok(false) };
        Ok(self.epoch_of(first.next_offset())?.is_some_and(|next| next >= entry.epoch))
    }

    /// The epoch of the batch that holds an offset, if that batch still exists.
    pub(super) fn epoch_of(&mut self, offset: Offset) -> io::Result<Option<LeaderEpoch>> {
        let batch = self.batch_from(offset)?.filter(|batch| batch.base_offset <= offset);
        Ok(batch.map(|batch| batch.partition_leader_epoch))
    }

    /// The batch that holds an offset, or else the next one in that segment.
    fn batch_from(&mut self, offset: Offset) -> io::Result<Option<BatchHeader>> {
        let Some((base, segment)) = self.segments.range_mut(..=offset).next_back() else { return Ok(None) };
        let at = if *base == offset { 0 } else { segment.position_of(offset)? };
        Ok(segment.header_at(at)?.filter(|batch| !batch.is_old()))
    }

    /// Adds the epochs after the latest known one.
    fn read_later_epochs(&mut self, last: &BatchHeader, file: &[EpochEntry]) -> io::Result<()> {
        let mut from = Offset::MIN;
        if let Some(known) = self.latest_epoch() {
            for (base, segment) in self.segments.iter_mut().rev() {
                if segment.header_at(0)?.is_some_and(|first| first.partition_leader_epoch <= known) {
                    from = *base;
                    break;
                }
            }
        }
        let mut out_of_order = None;
        for (base, segment) in self.segments.range_mut(from..) {
            // Segments of old messages, of which there may be many, have no epochs.
            if segment.last_batch()?.is_some_and(|last| !last.is_old()) {
                let (mut scanner, mut at, mut previous) = (segment.scanner()?, 0, LeaderEpoch::NONE);
                let mut next = scanner.header_at(at)?;
                while let Some(header) = next {
                    at += header.size() as u64;
                    next = scanner.header_at(at)?;
                    let epoch = header.partition_leader_epoch;
                    // One batch with a raised epoch must not hide the epoch of those behind it.
                    let is_raised = next.is_some_and(|next| (previous..epoch).contains(&next.partition_leader_epoch))
                        && !file.contains(&EpochEntry { epoch, start_offset: header.base_offset });
                    if (previous..=last.partition_leader_epoch).contains(&epoch) && !is_raised {
                        self.epochs.note(epoch, header.base_offset.max(*base).min(last.base_offset));
                        previous = epoch;
                    } else if !header.is_old() {
                        out_of_order.get_or_insert(*base);
                        // Only the file knows whether an epoch has begun with this batch.
                        let following = next.map_or(last.partition_leader_epoch, |next| next.partition_leader_epoch);
                        let fits = |e: &&EpochEntry| e.start_offset == header.base_offset && e.epoch <= following;
                        file.iter().filter(fits).for_each(|entry| self.epochs.note(entry.epoch, entry.start_offset));
                    }
                }
            }
            if segment.is_retired() {
                segment.close();
            }
        }
        if let Some(base) = out_of_order {
            self.has_lost_records = true;
            self.note_damaged_segment(base, "has batches whose leader epochs are out of order");
        }
        Ok(())
    }
}

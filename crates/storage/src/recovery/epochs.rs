//! Brings the leader epochs into line with the batches. Their file may be older than the last appends and truncations.

use std::io;

use protocol::records::BatchHeader;

use crate::Log;
use crate::epochs::EpochEntry;

impl Log {
    /// Entries from `rebuild_from` on are read from the batches in any case.
    pub(super) fn recover_epochs(&mut self, rebuild_from: i64) -> io::Result<()> {
        let before = self.epochs.entries().to_vec();
        self.epochs.forget_from(rebuild_from.min(self.next_offset));
        if let Some(last) = self.last_batch()?.filter(|last| last.partition_leader_epoch >= 0) {
            if !self.epochs_match_batches(&last)? {
                tracing::warn!(dir = %self.dir.display(), "leader-epoch-checkpoint contradicts the batches and is rebuilt");
                self.epochs.forget_from(i64::MIN);
            }
            if self.latest_epoch() != Some(last.partition_leader_epoch) {
                self.read_later_epochs(&last)?;
            }
        }
        // Without any entry, nothing would confirm the log start offset at the next start.
        if let Some(first) = before.first().filter(|first| first.start_offset == self.log_start && self.log_start > 0)
            && self.epochs.latest().is_none()
        {
            self.epochs.note(first.epoch, self.log_start);
        }
        self.epochs.forget_before(self.log_start);
        if self.epochs.entries() == before { Ok(()) } else { self.epochs.save() }
    }

    pub(super) fn last_batch(&mut self) -> io::Result<Option<BatchHeader>> {
        self.segments
            .values_mut()
            .rev()
            .find(|segment| segment.size > 0)
            .map_or(Ok(None), |segment| segment.last_batch())
    }

    /// Compares the latest entry with the batches around its start. Followers that return are truncated by that entry.
    fn epochs_match_batches(&mut self, last: &BatchHeader) -> io::Result<bool> {
        let Some(EpochEntry { epoch, start_offset }) = self.epochs.latest() else { return Ok(true) };
        if epoch > last.partition_leader_epoch {
            return Ok(false);
        }
        let has_earlier = start_offset > self.log_start && self.epochs.entries().len() > 1;
        let before = if has_earlier { self.epoch_of(start_offset - 1)? } else { None };
        Ok(before.is_none_or(|before| before < epoch)
            && self.epoch_of(start_offset)?.is_none_or(|first| first == epoch))
    }

    /// The epoch of the batch that holds an offset, if that batch still exists.
    fn epoch_of(&mut self, offset: i64) -> io::Result<Option<i32>> {
        let Some((base, segment)) = self.segments.range_mut(..=offset).next_back() else { return Ok(None) };
        let at = if *base == offset { 0 } else { segment.position_of(offset)? };
        let batch = segment.header_at(at)?.filter(|batch| !batch.is_old() && batch.base_offset <= offset);
        Ok(batch.map(|batch| batch.partition_leader_epoch))
    }

    /// Adds the epochs after the latest known one.
    fn read_later_epochs(&mut self, last: &BatchHeader) -> io::Result<()> {
        let mut from = i64::MIN;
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
                let (mut scanner, mut at, mut previous) = (segment.scanner()?, 0, -1);
                while let Some(header) = scanner.header_at(at)? {
                    let epoch = header.partition_leader_epoch;
                    if (previous..=last.partition_leader_epoch).contains(&epoch) {
                        self.epochs.note(epoch, header.base_offset.max(*base).min(last.base_offset));
                        previous = epoch;
                    } else if !header.is_old() {
                        out_of_order.get_or_insert(*base);
                    }
                    at += header.size() as u64;
                }
            }
            if segment.is_retired() {
                segment.close();
            }
        }
        if let Some(base) = out_of_order {
            self.has_lost_records = true;
            self.note_damage(base, "has batches whose leader epochs are out of order");
        }
        Ok(())
    }
}

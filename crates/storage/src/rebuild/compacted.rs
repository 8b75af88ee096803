//! Combines two replicas' versions of one batch of a compacted log, at offsets where both logs are intact.
//!
//! Each log is consistent in itself: it drops a tombstone or a transaction marker only after the records that it cancels.
//! A mix of both stays consistent under four rules:
//!
//! - It keeps the tombstones and markers of both, because the records that they cancel may come from either.
//! - It drops the values that only the source has if the source has a hole, which may have had their tombstones. From a source
//!   without holes it takes the batches that it lacks, because a flipped bit may have moved one in either log.
//! - It keeps the values that only the local log has, unless the source also lacks records of a hole behind them.
//!   One of those may have been their tombstone.
//! - It drops a transactional batch that only one log has if that log has a hole before the producer's next marker. The other
//!   log may have dropped the real marker, and the next one would then decide the transaction.
//!
//! The last three rules depend on later offsets, so a pass that finds such records is repeated.

use std::collections::{BTreeMap, BTreeSet};

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, Record, RecordError, RecordIter, Scratch, retain};

use crate::unpacking::large_batch_turn;

/// The records that an earlier pass has kept wrongly. They are dropped unless both logs have them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cancellations {
    /// This applies to all values below this offset.
    values_end: Offset,
    /// This applies to all values that only the source has.
    has_source_holes: bool,
    /// The base offsets of the transactional batches whose marker may be lost.
    batches: BTreeSet<Offset>,
}

pub(super) enum Choice {
    Local,
    Source,
    /// This batch has some records of the two.
    Filtered(Vec<u8>),
    Neither,
}

/// The base offsets of the batches that only one log has and whose marker has not come yet, by producer id.
type OpenBatches = BTreeMap<i64, Vec<Offset>>;

/// The state of one pass. Its methods must be called in the order of the offsets.
#[derive(Default)]
pub(super) struct CompactedMerge {
    known: Cancellations,
    /// The batches that this pass adds to `known`.
    unmarked: Vec<Offset>,
    /// The end of the last offsets in a local hole whose records the source no longer has.
    vanished_end: Offset,
    /// The first offset of a value that was kept although the source lacks it.
    first_local_value: Option<Offset>,
    has_source_holes: bool,
    /// A batch was taken on the assumption that the source has no hole.
    relies_on_source: bool,
    open_local: OpenBatches,
    open_imported: OpenBatches,
    unpacked_bytes: u64,
}

impl CompactedMerge {
    pub fn new(known: Cancellations) -> CompactedMerge {
        CompactedMerge { known, ..CompactedMerge::default() }
    }

    /// The source lacks the records of a local hole up to this offset.
    pub fn on_vanished(&mut self, end: Offset) {
        self.vanished_end = self.vanished_end.max(end);
        self.unmarked.extend(std::mem::take(&mut self.open_local).into_values().flatten());
    }

    pub fn drops_transactions(&self) -> bool {
        !self.known.batches.is_empty()
    }

    pub fn vanished_end(&self) -> Offset {
        self.vanished_end
    }

    /// Returns the size of the records that were decoded since the last call.
    pub fn take_unpacked_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.unpacked_bytes)
    }

    pub fn on_source_hole(&mut self) {
        self.has_source_holes = true;
        self.unmarked.extend(std::mem::take(&mut self.open_imported).into_values().flatten());
    }

    pub fn on_written(&mut self, header: &BatchHeader) {
        if header.is_control() && header.records_count > 0 {
            self.open_local.remove(&header.producer_id);
            self.open_imported.remove(&header.producer_id);
        }
    }

    /// Returns what the next pass has to drop, or `None` if this one was right.
    pub fn finish(&self) -> Option<Cancellations> {
        let mut next = self.known.clone();
        if self.first_local_value.is_some_and(|first| first < self.vanished_end) {
            next.values_end = next.values_end.max(self.vanished_end);
        }
        next.has_source_holes |= self.has_source_holes && (self.relies_on_source || next != self.known);
        next.batches.extend(&self.unmarked);
        (next != self.known).then_some(next)
    }

    /// Chooses the records that either version has, for a log whose cleaner may have removed too many. The third rule applies unless the
    /// source suspects its batch.
    pub fn unite(&mut self, local: &Batch<'_>, source: &Batch<'_>, is_suspect: bool) -> Result<Choice, RecordError> {
        if local.bytes == source.bytes {
            return Ok(Choice::Local);
        }
        let _turn = large_batch_turn();
        let (mut our_scratch, mut their_scratch) = Default::default();
        let pairs = join(Some(local.records(&mut our_scratch)?), Some(source.records(&mut their_scratch)?));
        let all = self.survey(pairs.clone(), [Some(local), Some(source)])?;
        // A flipped bit has moved one of the two batches here.
        if all.iter().any(|slot| slot.differs) {
            return Ok(if is_suspect { Choice::Local } else { Choice::Source });
        }
        let drops_values = !is_suspect && local.header.base_offset < self.known.values_end;
        if !is_suspect && !drops_values && all.iter().any(Slot::is_local_value) {
            self.first_local_value.get_or_insert(local.header.base_offset);
        }
        let stays = |slot: &Slot| !(drops_values && slot.is_local_value());
        if all.iter().all(|slot| stays(slot) == slot.ours.is_some()) {
            return Ok(Choice::Local);
        } else if all.iter().all(|slot| stays(slot) == slot.theirs.is_some()) {
            return Ok(Choice::Source);
        }
        // A cleaner that converts messages of the old formats begins the batch at the first one that it keeps.
        let header = if source.header.base_offset < local.header.base_offset { &source.header } else { &local.header };
        let (keep, mut bytes) = (Vec::from_iter(all.iter().map(stays)), Vec::new());
        let records = pairs.filter_map(|pair| pair.map(|[ours, theirs]| theirs.or(ours)).transpose());
        retain(header, records, &keep, local.header.delete_horizon_ms(), &mut bytes)?;
        Ok(Choice::Filtered(bytes))
    }

    pub fn choose(&mut self, local: Option<&Batch<'_>>, source: Option<&Batch<'_>>) -> Result<Choice, RecordError> {
        let Some(header) = local.or(source).map(|batch| batch.header) else { return Ok(Choice::Neither) };
        let is_source_whole = source.is_some() && !self.known.has_source_holes && !self.has_source_holes;
        if is_source_whole && (local.is_none() || header.base_offset < self.known.values_end) {
            self.relies_on_source = true;
            return Ok(Choice::Source);
        }
        let _turn = large_batch_turn();
        let all = {
            let (mut our_scratch, mut their_scratch) = Default::default();
            let ours = local.map(|batch| batch.records(&mut our_scratch)).transpose()?;
            let theirs = source.map(|batch| batch.records(&mut their_scratch)).transpose()?;
            self.survey(join(ours, theirs), [local, source])?
        };
        let needs_marker = header.is_transactional() && !header.is_control();
        // A cleaner keeps the marker of every batch that it has, even of an emptied one.
        if (local.is_none() || source.is_none()) && self.known.batches.contains(&header.base_offset) {
            return Ok(Choice::Neither);
        }
        let watch = |open: &mut OpenBatches| {
            if needs_marker {
                open.entry(header.producer_id).or_default().push(header.base_offset);
            }
        };
        let has_new_tombstone = all.iter().any(|slot| slot.theirs == Some(true) && slot.ours.is_none());
        if let Some(source) = source.filter(|_| has_new_tombstone) {
            if local.is_none() {
                watch(&mut self.open_imported);
            }
            let keep = all.iter().filter_map(|slot| Some(slot.theirs? || slot.ours.is_some())).collect();
            return filter(source, keep, Choice::Source);
        }
        let Some(local) = local else { return Ok(Choice::Neither) };
        if source.is_none() {
            watch(&mut self.open_local);
        }
        let keep: Vec<bool> = all.iter().filter_map(|slot| Some(slot.ours? || slot.theirs.is_some())).collect();
        if header.base_offset >= self.known.values_end {
            self.first_local_value = self.first_local_value.or(keep.contains(&false).then_some(header.base_offset));
            return Ok(Choice::Local);
        }
        Ok(match filter(local, keep, Choice::Local)? {
            // The cleaner keeps a producer's last batch even if it is empty.
            Choice::Neither if source.is_some() && all.iter().all(|slot| slot.theirs.is_none()) => Choice::Source,
            choice => choice,
        })
    }

    fn survey<'a>(
        &mut self,
        pairs: impl Iterator<Item = Pair<'a>>,
        batches: [Option<&Batch<'_>>; 2],
    ) -> Result<Vec<Slot>, RecordError> {
        let is_control = batches.map(|batch| batch.is_some_and(|batch| batch.header.is_control()));
        let slots = pairs.map(|pair| {
            let pair = pair?;
            self.unpacked_bytes += pair.iter().flatten().map(|record| record.size() as u64).sum::<u64>();
            let [ours, theirs] =
                [0, 1].map(|side| pair[side].as_ref().map(|record| record.value.is_none() || is_control[side]));
            let differs =
                matches!(pair, [Some(a), Some(b)] if (a.key, a.value, a.timestamp) != (b.key, b.value, b.timestamp));
            Ok(Slot { ours, theirs, differs })
        });
        slots.collect()
    }
}

/// An offset that either version has. A batch can have ten million of them.
struct Slot {
    /// Whether that version's record is a tombstone or a marker.
    ours: Option<bool>,
    theirs: Option<bool>,
    differs: bool,
}

impl Slot {
    fn is_local_value(&self) -> bool {
        self.ours == Some(false) && self.theirs.is_none()
    }
}

/// The local record and the source's record at one offset.
type Pair<'a> = Result<[Option<Record<'a>>; 2], RecordError>;

fn join<'a>(ours: Option<RecordIter<'a>>, theirs: Option<RecordIter<'a>>) -> impl Iterator<Item = Pair<'a>> + Clone {
    let mut sides = [ours, theirs].map(|records| records.into_iter().flatten().peekable());
    // An error has no offset, so it comes first.
    let offset_of = |record: &Result<Record<'_>, _>| record.as_ref().ok().map(|record| record.offset);
    std::iter::from_fn(move || {
        let next = sides.iter_mut().filter_map(|side| side.peek().map(offset_of)).min()?;
        let [ours, theirs] = sides.each_mut().map(|side| side.next_if(|record| offset_of(record) == next).transpose());
        Some(ours.and_then(|ours| Ok([ours, theirs?])))
    })
}

fn filter(batch: &Batch<'_>, keep: Vec<bool>, whole: Choice) -> Result<Choice, RecordError> {
    if !keep.contains(&false) {
        return Ok(whole);
    }
    if !keep.contains(&true) {
        return Ok(Choice::Neither);
    }
    let (mut scratch, mut bytes) = (Scratch::default(), Vec::new());
    retain(&batch.header, batch.records(&mut scratch)?, &keep, batch.header.delete_horizon_ms(), &mut bytes)?;
    Ok(Choice::Filtered(bytes))
}

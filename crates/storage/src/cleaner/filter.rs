//! Decides which records of a batch are retained, and which batches are retained even when empty
//! (`Cleaner.cleanInto`).

use protocol::Offset;
use protocol::records::{
    Batch, BatchHeader, ControlRecordType, Record, RecordError, RecordIter, Scratch, retain, retain_empty,
};

use super::map::OffsetMap;
use super::transactions::Transactions;
use crate::placeholder::is_placeholder;
use crate::producers::ProducerStates;
use crate::txn_index::AbortedTxn;
use crate::unpacking::with_records;

/// The parameters that stay constant during a pass.
#[derive(Default)]
pub(super) struct PassParams {
    pub producers: ProducerStates,
    /// The end of the range that this pass may clean. The batch that ends there is retained, even
    /// if it is empty, so that its last offset survives.
    // DIFFERS: Kafka 4.4 keeps the header of an emptied batch only if the batch ends at the high watermark. Zwirn, like
    // Kafka 4.3, keeps the last header of every pass. Consumers see the same records.
    pub upper_bound: Offset,
    pub now_ms: i64,
    pub delete_retention_ms: i64,
    /// See [`super::Cleanable::keeps_tombstones`].
    pub keeps_tombstones: bool,
    /// See [`super::Cleanable::clock_lag_ms`].
    pub clock_lag_ms: i64,
    /// A mirror's dirty section begins here. Its tombstones get new horizons, or the mirror's lag would shorten the time that readers have.
    pub foreign_horizons_from: Option<Offset>,
}

/// The result of filtering one batch.
#[derive(Default)]
pub(super) struct FilterResult {
    /// The header of the batch that was written, if any.
    pub header: Option<BatchHeader>,
    pub aborted: Option<AbortedTxn>,
    /// The number of records without a key. Producers cannot write them to a compacted topic, but
    /// they may predate its policy.
    pub keyless: u64,
    /// The batch has a tombstone that no earlier pass has seen.
    pub has_new_tombstone: bool,
}

impl PassParams {
    /// Appends the retained part of a batch to `out`.
    pub fn filter(
        &self,
        batch: &Batch<'_>,
        map: &OffsetMap,
        transactions: &mut Transactions,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> Result<FilterResult, RecordError> {
        with_records(batch, scratch, |records| self.filter_records(batch, records, map, transactions, out))?
    }

    fn filter_records(
        &self,
        batch: &Batch<'_>,
        records: RecordIter<'_>,
        map: &OffsetMap,
        transactions: &mut Transactions,
        out: &mut Vec<u8>,
    ) -> Result<FilterResult, RecordError> {
        let header = &batch.header;
        let mut result = FilterResult::default();
        let (discards, is_orphan_marker) = if header.is_control() {
            let marker = transactions.on_marker(header, control_type(records.clone())?);
            result.aborted = marker.aborted;
            (marker.is_orphan && self.is_past_horizon(header), marker.is_orphan)
        } else {
            (transactions.on_data(header), false)
        };
        // Without its placeholder, a loss would look like compaction to a replica that has the records again.
        let marks_loss = is_placeholder(header) && !header.is_control();
        let must_retain = self.is_last_of_producer(header) || header.next_offset() == self.upper_bound || marks_loss;
        if discards && !must_retain {
            return Ok(result);
        }
        let mut keep = Vec::with_capacity(header.records_count.clamp(0, 1 << 16) as usize);
        let (mut count, mut has_tombstone) = (0, false);
        for record in records.clone() {
            let record = record?;
            result.keyless += u64::from(record.key.is_none());
            let is_retained = !discards && (header.is_control() || self.is_retained(header, &record, map));
            keep.push(is_retained);
            count += u64::from(is_retained);
            has_tombstone |= is_retained && record.value.is_none();
        }
        if count == 0 {
            result.header = if must_retain { Some(retain_empty(header, out)?) } else { None };
            return Ok(result);
        }
        let horizon = header.delete_horizon_ms();
        result.has_new_tombstone = has_tombstone && horizon.is_none() && !header.is_old();
        let sets_horizon = (has_tombstone || is_orphan_marker) && self.own_horizon_ms(header).is_none();
        // Messages of formats 0 and 1 are always rewritten as batches of format 2.
        if count == keep.len() as u64 && !sets_horizon && !header.is_old() {
            out.extend_from_slice(batch.bytes);
            result.header = Some(*header);
            return Ok(result);
        }
        // DIFFERS: In Kafka, now + `delete.retention.ms` overflows for very long retentions, and
        // the delete horizon is never set. Here the sum saturates. In both cases tombstones stay
        // forever, as the user intended.
        let horizon = horizon.max(sets_horizon.then(|| self.now_ms.saturating_add(self.delete_retention_ms)));
        result.header = Some(retain(header, records, &keep, horizon, out)?);
        Ok(result)
    }

    fn is_retained(&self, header: &BatchHeader, record: &Record<'_>, map: &OffsetMap) -> bool {
        if record.offset > map.latest_offset {
            return true;
        }
        let Some(key) = record.key else { return false };
        let is_latest = map.get(key).is_none_or(|latest| record.offset >= latest);
        // A tombstone stays for `delete.retention.ms` after the first pass over it, so that every
        // consumer sees it.
        is_latest && (record.value.is_some() || !self.is_past_horizon(header))
    }

    fn own_horizon_ms(&self, header: &BatchHeader) -> Option<i64> {
        header.delete_horizon_ms().filter(|_| self.foreign_horizons_from.is_none_or(|from| header.last_offset() < from))
    }

    fn is_past_horizon(&self, header: &BatchHeader) -> bool {
        let now_ms = self.now_ms.saturating_sub(self.clock_lag_ms);
        !self.keeps_tombstones && self.own_horizon_ms(header).is_some_and(|horizon| horizon <= now_ms)
    }

    /// A producer's last batch must be retained, or its next batch would be out of sequence on a new replica.
    fn is_last_of_producer(&self, header: &BatchHeader) -> bool {
        let producer = match header.has_producer_id().then(|| self.producers.find(header.producer_id)) {
            Some(Ok(Some(producer))) => producer,
            Some(Err(_)) => return true,
            _ => return false,
        };
        match producer.batches.back().map(|batch| batch.last_offset).filter(|offset| offset.is_known()) {
            Some(offset) => header.last_offset() == offset,
            None => header.is_control() && header.producer_epoch == producer.epoch,
        }
    }
}

/// The bytes by which a filtered batch shrinks once its tombstones or its marker are dropped.
pub(super) fn tombstone_bytes(filtered: &[u8], scratch: &mut Scratch) -> Result<u64, RecordError> {
    let batch = Batch::parse(filtered)?;
    let horizon = batch.header.delete_horizon_ms();
    if batch.header.is_control() {
        return Ok(filtered.len() as u64);
    } else if horizon.is_none() {
        return Ok(0);
    }
    with_records(&batch, scratch, |records| {
        let has_value: Vec<bool> =
            records.clone().map(|record| Ok(record?.value.is_some())).collect::<Result<_, RecordError>>()?;
        let mut values = Vec::new();
        if has_value.contains(&true) {
            retain(&batch.header, records, &has_value, horizon, &mut values)?;
        }
        Ok(filtered.len().saturating_sub(values.len()) as u64)
    })?
}

pub(super) fn control_type(mut records: RecordIter<'_>) -> Result<Option<ControlRecordType>, RecordError> {
    match records.next().transpose()? {
        // An unknown control record type of a later version does not affect transactions.
        Some(record) => {
            let kind = record.key.and_then(ControlRecordType::parse);
            Ok(Some(kind.unwrap_or(ControlRecordType::LeaderChange)))
        }
        None => Ok(None),
    }
}

/// Returns true if the map is full.
fn index_records(records: RecordIter<'_>, from: Offset, map: &mut OffsetMap) -> Result<bool, RecordError> {
    for record in records {
        let record = record?;
        let Some(key) = record.key.filter(|_| record.offset >= from) else { continue };
        if map.is_full() {
            return Ok(true);
        }
        map.put(key, record.offset);
    }
    Ok(false)
}

/// Adds a batch of the dirty section to the offset map. Returns true if the map is full.
pub(super) fn index(
    batch: &Batch<'_>,
    from: Offset,
    map: &mut OffsetMap,
    transactions: &mut Transactions,
    scratch: &mut Scratch,
) -> Result<bool, RecordError> {
    let header = &batch.header;
    if header.is_control() {
        let kind = control_type(batch.records(scratch)?)?;
        transactions.on_marker(header, kind);
    } else if !transactions.on_data(header) && header.last_offset() >= from {
        if with_records(batch, scratch, |records| index_records(records, from, map))?? {
            return Ok(true);
        }
    }
    if header.last_offset() >= from {
        map.latest_offset = header.last_offset();
    }
    Ok(false)
}

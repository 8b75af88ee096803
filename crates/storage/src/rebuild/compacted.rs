//! Combines two replicas' versions of one batch of a compacted log, at offsets where both logs are intact.
//!
//! Each log is consistent in itself: it drops a tombstone or a transaction marker only after the records that it cancels.
//! A mix of both stays consistent under three rules:
//!
//! - It keeps the tombstones and markers of both, because the records that they cancel may come from either. A local
//!   tombstone in a transaction falls under the third rule.
//! - It drops the records that only the source has. The local cleaner has removed them.
//! - It keeps the records that only the local log has, unless the source also lacks records of a hole behind them.
//!   One of those may have been their tombstone or abort marker.

use std::collections::BTreeMap;

use protocol::records::{Batch, RecordError, Scratch, retain};

pub(super) enum Choice {
    Local,
    Source,
    /// This is a part of one of the two batches.
    Filtered(Vec<u8>),
    Neither,
}

/// Returns the choice, and whether it keeps a value that the source lacks.
pub(super) fn choose(
    local: Option<&Batch<'_>>,
    source: Option<&Batch<'_>>,
    may_be_cancelled: bool,
) -> Result<(Choice, bool), RecordError> {
    let (ours, theirs) = (records_of(local)?, records_of(source)?);
    let has_new_tombstone = theirs.iter().any(|(offset, cancels)| *cancels && !ours.contains_key(offset));
    if let Some(source) = source.filter(|_| has_new_tombstone) {
        let keep = theirs.iter().map(|(offset, cancels)| *cancels || ours.contains_key(offset)).collect();
        return Ok((filter(source, keep, Choice::Source)?, false));
    }
    let Some(local) = local else { return Ok((Choice::Neither, false)) };
    // The tombstones of a transaction that has lost its abort marker must go, or the next commit marker would apply them.
    let may_be_aborted = local.header.is_transactional() && !local.header.is_control();
    let stays = |(offset, cancels): (&i64, &bool)| (*cancels && !may_be_aborted) || theirs.contains_key(offset);
    let keep: Vec<bool> = ours.iter().map(stays).collect();
    // An emptied batch still opens its transaction.
    let lacks_marker = ours.is_empty() && source.is_none() && local.header.is_transactional();
    if !may_be_cancelled {
        return Ok((Choice::Local, keep.contains(&false) || lacks_marker));
    }
    if lacks_marker {
        return Ok((Choice::Neither, false));
    }
    Ok(match filter(local, keep, Choice::Local)? {
        // The cleaner keeps a producer's last batch even if it is empty.
        Choice::Neither if source.is_some() && theirs.is_empty() => (Choice::Source, false),
        choice => (choice, false),
    })
}

/// The offset of each record, and whether it is a tombstone or a marker.
fn records_of(batch: Option<&Batch<'_>>) -> Result<BTreeMap<i64, bool>, RecordError> {
    let Some(batch) = batch else { return Ok(BTreeMap::new()) };
    let mut scratch = Scratch::default();
    let records = batch.records(&mut scratch)?;
    records.map(|record| record.map(|r| (r.offset, r.value.is_none() || batch.header.is_control()))).collect()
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

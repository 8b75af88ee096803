//! The batches with which a mirror's log becomes its own cluster's.
//!
//! Two clusters hand out the same producer ids, so a new producer's first batches could pass for duplicates of the source's. Every
//! replica therefore forgets all producers at a *reset*. Clients and Apache Kafka see an abort marker of a producer without records.

use protocol::records::{BatchHeader, ControlRecordType};
use protocol::time::Now;

use crate::Log;
use crate::placeholder::MarkerSpec;

/// No controller hands out this id.
const RESET_PRODUCER_ID: i64 = i64::MAX;
/// A coordinator's markers have the sequence −1. The header alone identifies a reset, because a cleaner may remove its record.
const RESET_SEQUENCE: i32 = -3;

#[inline]
pub fn is_producer_reset(header: &BatchHeader) -> bool {
    header.producer_id == RESET_PRODUCER_ID && header.base_sequence == RESET_SEQUENCE && header.is_control()
}

/// Returns an abort marker for each open transaction, and the reset. A log that has never had a record needs neither.
pub fn markers(log: &Log, now: Now) -> Vec<Vec<u8>> {
    let abort = |producer_id, producer_epoch, coordinator_epoch, sequence| {
        let spec = MarkerSpec { producer_id, producer_epoch, coordinator_epoch, timestamp: now.wall_ms };
        spec.encode(ControlRecordType::Abort, sequence)
    };
    let aborts =
        log.producers().open_transactions().map(|(_, id, open)| abort(id, open.epoch, open.coordinator_epoch, -1));
    aborts.chain((log.end_offset().0 > 0).then(|| abort(RESET_PRODUCER_ID, 0, 0, RESET_SEQUENCE))).collect()
}

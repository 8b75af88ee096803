//! Makes a stopped copy writable. The controller has raised the leader epoch, and the start of that epoch is the cut.
//!
//! 1. The leader waits until all replicas in the ISR end where it does, so that every successor finds the same cut.
//! 2. The controller stores the cut and the open transactions.
//! 3. The leader aborts those transactions and resets the producers. A successor does that again, which is harmless.
//! 4. Once the markers are committed, the controller marks the cut as complete.

use metadata::mirror::{Cut, OpenTransaction};
use protocol::{Offset, PartitionKey};
use replication::{AppendRefused, Partition};
use storage::AppendOrigin;

use crate::replicas::Replicas;
use crate::world::World;

pub(super) struct Promotion {
    source_end: Offset,
    has_markers: bool,
}

/// Returns what keeps a promotion from its next step.
pub(super) fn obstacle(partition: &Partition) -> Option<&'static str> {
    let end = partition.log().end_offset();
    if partition.is_under_min_isr() {
        Some("the ISR is smaller than min.insync.replicas; start the missing brokers, or lower that setting")
    } else if partition.log().has_stale_producers() {
        Some("a repair of the log has to end first")
    } else if partition.agreed_end() != Some(end) || partition.high_watermark() < end {
        Some("the followers have to catch up first")
    } else {
        None
    }
}

impl Promotion {
    pub fn new(source_end: Offset) -> Self {
        Promotion { source_end, has_markers: false }
    }

    pub fn restart(&mut self) {
        self.has_markers = false;
    }

    /// Returns the cut that the controller has to store now.
    pub fn step(&mut self, key: PartitionKey, replicas: &mut Replicas, world: &World<'_>) -> Option<Cut> {
        let stored = world.image.mirrors.cuts.get(&key)?;
        let partition = replicas.get_mut(key).filter(|partition| obstacle(partition).is_none())?;
        let log = partition.log();
        let offset = log.epochs().entries().iter().find(|entry| entry.epoch >= stored.promotion_epoch)?.start_offset;
        // An unclean election moves the cut. Retention moves only the epoch's entry.
        let is_expired = stored.offset.is_known() && stored.offset < offset && offset == log.log_start_offset();
        if stored.offset != offset && !is_expired {
            let open = || log.producers().open_transactions();
            let listed = open().take(Cut::TRANSACTIONS_MAX);
            let aborted = listed.map(|(first_offset, producer_id, _)| OpenTransaction { producer_id, first_offset });
            let (aborted, aborted_count) = (aborted.collect(), open().count() as i32);
            let source_end = if self.source_end.is_known() { self.source_end.max(offset) } else { Offset::NONE };
            return Some(Cut {
                offset,
                source_end,
                aborted,
                aborted_count,
                log_start: log.log_start_offset(),
                ..*stored
            });
        } else if self.has_markers {
            return Some(Cut { is_complete: true, ..stored.clone() });
        }
        let markers = storage::promotion::markers(log, world.now);
        let append = |marker| partition.append_as_leader(marker, AppendOrigin::Internal, true, world.now).map(drop);
        match markers.iter().try_for_each(append) {
            Ok(()) => {
                tracing::info!(
                    topic = partition.topic,
                    partition = key.partition,
                    offset = offset.0,
                    aborted_transactions = stored.aborted_count,
                    "the mirror's copy ends here, and the partition becomes writable"
                );
                self.has_markers = true;
            }
            Err(AppendRefused::Storage(error)) => replicas.storage_failed(error, world),
            Err(AppendRefused::Code(_)) => {}
        }
        replicas.touch(key);
        None
    }
}

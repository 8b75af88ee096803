//! The rules for a log that was once compacted.
//!
//! Replicas are cleaned differently. A reader that got a value from one of them, and the later offsets from another that has dropped the
//! tombstone, would see a deleted key again.

use protocol::wire::Uuid;
use protocol::{NodeId, Offset};
use remote::RemoteSegment;
use storage::{LocalSegment, Log};

use crate::coverage::{Coverage, Extent};

/// The end of the local segments that a cleaner may have processed.
// DIFFERS: In Kafka, a new leader of a once compacted log continues behind its predecessor's copies, which can revive deleted keys. Here
// one replica copies all the cleaned offsets, and each replica offloads them together.
pub(crate) fn cleaned_end(log: &Log, local: &[LocalSegment]) -> Option<Offset> {
    let bound = log.compacted_end()?;
    // A log that Apache Kafka has tiered may have been compacted long ago, and only the cleaner's offset shows that.
    let end = if log.remote_head().is_empty() { bound } else { log.cleaned_upto()? };
    let last =
        local.iter().rfind(|segment| segment.offsets.start.max(log.local_start()) < end.min(segment.offsets.end));
    last.map(|segment| segment.offsets.end)
}

/// The oldest `count` segments, extended to the [`cleaned_end`] once any of the cleaned ones is among them or is gone.
pub(crate) fn oldest<'a>(local: &'a [LocalSegment], count: usize, log: &Log) -> &'a [LocalSegment] {
    let end = cleaned_end(log, local).filter(|_| count > 0 || !log.remote_head().is_empty()).unwrap_or(Offset::MIN);
    &local[..count.max(local.partition_point(|segment| segment.offsets.start < end))]
}

/// A leader's copies of its cleaned segments, which supersede the incomplete ones of other replicas. They finish in one batch of metadata.
#[derive(Default)]
pub(crate) struct Series {
    /// This is `None` unless the leader is copying a series.
    end: Option<Offset>,
    uploaded: Vec<RemoteSegment>,
}

impl Series {
    /// Returns the offset that a leader's series needs next, or `None` if it needs no series.
    pub fn position(
        &mut self,
        log: &Log,
        local: &[LocalSegment],
        coverage: &Coverage,
        broker: NodeId,
    ) -> Option<Offset> {
        let start = log.local_start();
        self.end = cleaned_end(log, local).filter(|end| {
            let is_foreign = |extent: &Extent| extent.offsets.start < *end && extent.segment.broker != broker;
            log.remote_head().is_empty()
                && coverage.reach(start, Extent::is_sound) < *end
                && coverage.from(start).iter().any(is_foreign)
        });
        self.end.map(|_| self.uploaded.last().map_or(start, |last| last.end.max(start)))
    }

    /// Returns the copies that finish now. Outside a series that is the new one.
    pub fn add(&mut self, segment: RemoteSegment) -> Vec<RemoteSegment> {
        let is_complete = self.end.is_none_or(|end| segment.end >= end);
        self.uploaded.push(segment);
        if is_complete { std::mem::take(self).uploaded } else { Vec::new() }
    }

    pub fn ids(&self) -> impl Iterator<Item = Uuid> {
        self.uploaded.iter().map(|segment| segment.id)
    }
}

//! Decides when a replica deletes the local segments that the local retention no longer keeps.
// DIFFERS: Kafka deletes a local segment once the metadata list a copy. Here each replica first reads and verifies that copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use protocol::Offset;
use protocol::wire::Uuid;
use remote::RemoteSegment;
use storage::{LocalSegment, SegmentExport};

use crate::cleaned::{SeriesPlan, cleaned_end, oldest};
use crate::coverage::{Coverage, Extent};
use crate::{Context, Replica};

pub(crate) enum OffloadStep<'a> {
    Roll,
    Verify(&'a Extent),
    /// A power failure may have cost the producer snapshot at the new local start, and no later replay can rebuild it. The copy has the
    /// same end.
    CheckSnapshot(Box<SegmentExport>, Option<Arc<RemoteSegment>>),
    Delete(Offset),
}

#[derive(Default)]
pub(crate) struct Offload {
    /// These copies were verified for the offload that is under way.
    verified: BTreeSet<Uuid>,
    /// That offload has checked the producer snapshot at this offset.
    checked_snapshot: Option<Offset>,
    /// This follower has had expired segments since then, and no response from its leader.
    unheard_since_ms: Option<i64>,
}

impl Offload {
    pub fn next_step<'a>(
        &mut self,
        replica: &Replica<'_>,
        local: &[LocalSegment],
        coverage: &'a Coverage,
        series: Option<SeriesPlan>,
        cx: &Context<'_>,
    ) -> Option<OffloadStep<'a>> {
        let (log, start) = (replica.log, replica.log.local_start());
        let expired = oldest(local, self.count_expired(replica, local, cx), log);
        let committed = expired.iter().take_while(|segment| segment.offsets.end <= replica.high_watermark);
        if cx.may_roll && committed.clone().count() == local.len() && local.last()?.size > 0 {
            return Some(OffloadStep::Roll);
        }
        let is_verified = |extent: &Extent| extent.is_sound() && self.verified.contains(&extent.segment.id);
        // A replica that lags may be elected without the records in whose favour a copy was cleaned.
        let is_usable = |extent: &Extent| {
            let horizon = extent.provenance.annotations.horizon;
            extent.is_whole && horizon.is_none_or(|horizon| horizon.end_offset <= replica.high_watermark)
        };
        let (verified_end, whole_end) = (coverage.reach(start, is_verified), coverage.reach(start, is_usable));
        let allowed = cleaned_end(log, local).unwrap_or(start + 1)..=whole_end;
        let is_replacing = series.is_some_and(|series| series.is_replacement);
        let mut lasts = committed.filter(|of| of.is_sealed && allowed.contains(&of.offsets.end) && !is_replacing);
        if let Some(last) = lasts.clone().filter(|of| of.offsets.end <= verified_end).last() {
            let end = last.offsets.end;
            let is_checked = self.checked_snapshot.take() == Some(end);
            let copy = coverage.at(end - 1).map(|extent| extent.segment.clone()).filter(|copy| copy.end == end);
            return Some(match (!is_checked).then(|| log.export(last.offsets.clone())).flatten() {
                Some(export) => OffloadStep::CheckSnapshot(export, copy),
                None => OffloadStep::Delete(end),
            });
        }
        let unverified = coverage.at(verified_end).filter(|_| lasts.next().is_some());
        if unverified.is_none() {
            self.forget_verified();
        }
        unverified.map(OffloadStep::Verify)
    }

    /// The leader's first response says whether the topic was compacted, so a follower without a remote head waits for it.
    fn count_expired(&mut self, replica: &Replica<'_>, local: &[LocalSegment], cx: &Context<'_>) -> usize {
        let count = if replica.policy.copies { replica.policy.local.count_exceeding(local, cx.now.wall_ms) } else { 0 };
        let is_unheard =
            count > 0 && !replica.is_leader && !replica.has_heard_leader && replica.log.remote_head().is_empty();
        self.unheard_since_ms = is_unheard.then(|| self.unheard_since_ms.unwrap_or(cx.now.mono_ms));
        let is_waiting = self.unheard_since_ms.is_some_and(|since_ms| cx.now.mono_ms - since_ms < cx.leader_wait_ms);
        if is_waiting { 0 } else { count }
    }

    pub fn on_verified(&mut self, id: Uuid) {
        self.verified.insert(id);
    }

    /// A verification counts only for the deletion that follows it at once.
    pub fn forget_verified(&mut self) {
        self.verified.clear();
    }

    pub fn on_snapshot_checked(&mut self, end: Offset) {
        self.checked_snapshot = Some(end);
    }
}

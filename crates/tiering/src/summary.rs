//! Counts what a replica has in each place, for the metrics and `zwirn why`. No decision depends on it.

use std::ops::Range;

use protocol::Offset;
use storage::LocalSegment;

use crate::coverage::{Coverage, Extent};
use crate::retention::Retention;
use crate::unused::UnusedCopies;
use crate::{Catalog, Replica, SegmentState};

/// A number of segments and their size before the store's compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub segments: u64,
    pub bytes: u64,
}

impl Amount {
    pub fn of(sizes: impl Iterator<Item = u64>) -> Amount {
        let mut sum = Amount::default();
        sizes.for_each(|bytes| sum.add(Amount { segments: 1, bytes }));
        sum
    }

    pub fn add(&mut self, other: Amount) {
        self.segments += other.segments;
        self.bytes += other.bytes;
    }
}

#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub copied_end: Offset,
    /// The finished remote segments that have records of the log.
    pub remote: Amount,
    /// The rolled local segments without a copy. It is empty if the topic makes no copies.
    pub uncopied: Amount,
    /// Those of them that the topic's copy lag no longer holds back.
    pub due: Amount,
    /// One of them has outlasted the local retention.
    pub is_overdue: bool,
    /// The remote segments that have expired or whose deletion has begun.
    pub to_delete: Amount,
    /// The remote segments that serve no offset, and that the retention still keeps.
    pub unused: Amount,
    /// The first offsets of the remote head that no segment holds.
    pub missing: Option<Range<Offset>>,
}

impl Summary {
    pub(crate) fn new(
        replica: &Replica<'_>,
        catalog: &Catalog,
        coverage: &Coverage,
        unused: &UnusedCopies,
        now_ms: i64,
    ) -> Summary {
        let (log, policy, local) = (replica.log, replica.policy, replica.log.local_segments());
        let copied_end = coverage.reach(log.local_start(), Extent::is_sound);
        let uncopied = |count: usize| {
            let lacks_copy = |of: &&LocalSegment| policy.copies && of.is_sealed && of.offsets.end > copied_end;
            Amount::of(local[..count].iter().filter(lacks_copy).map(|segment| segment.size))
        };
        let due = policy.copy_lag.count_exceeding(&local, now_ms);
        let mut summary = Summary {
            copied_end,
            remote: unused.used,
            uncopied: uncopied(local.len()),
            due: uncopied(due),
            is_overdue: uncopied(policy.local.count_exceeding(&local, now_ms).min(due)).segments > 0,
            to_delete: Amount::of(catalog.segments(SegmentState::DeleteStarted).map(|of| u64::from(of.size))),
            missing: coverage.gaps(log.remote_head()).into_iter().next(),
            ..Summary::default()
        };
        let retention = Retention::new(policy.total, now_ms, log, &local, coverage);
        for (segments, kept) in [(&unused.duplicates, &mut summary.remote), (&unused.foreign, &mut summary.unused)] {
            for segment in segments {
                let amount = if retention.allows_deleting(segment) { &mut summary.to_delete } else { &mut *kept };
                amount.add(Amount { segments: 1, bytes: u64::from(segment.size) });
            }
        }
        summary
    }
}

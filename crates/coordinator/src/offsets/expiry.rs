//! Decides which offsets expire.
//!
//! An offset that no member uses is overdue after `offsets.retention.minutes`. It stays beyond that for as long as the cluster asks
//! ([`ClusterView::offset_extension_ms`]). While they make the broker short of memory, each pass removes the oldest of them.

use super::{OffsetStore, OffsetView, TopicPartition};
use crate::cluster::ClusterView;
use crate::kind::{GroupKind, RetentionStart};

/// A pass over the groups of a shard.
#[derive(Default)]
pub(crate) struct ExpiryPass {
    pub next_group: String,
    /// It is set if the pass has to free memory.
    extension_max_ms: Option<i64>,
    /// The overdue offsets that this pass and the previous one have kept.
    kept: Overdue,
    previous: Overdue,
}

#[derive(Clone, Copy, Default)]
struct Overdue {
    bytes: usize,
    longest_ms: i64,
}

impl ExpiryPass {
    /// Returns the partitions whose offsets expire, or `None` if the group's state allows no expiry. `bytes` is the group's memory.
    pub fn expired(
        &mut self,
        (id, group, bytes): (&str, &dyn GroupKind, usize),
        offsets: &OffsetStore,
        cluster: &dyn ClusterView,
        retention_ms: i64,
        now_ms: i64,
    ) -> Option<Vec<TopicPartition>> {
        let (start, consumed) = (group.retention_start()?, group.subscribed_topics());
        let (mut expired, mut extension, count) = (Vec::new(), None, offsets.of_group(id).count());
        for (topic, partition, offset) in offsets.of_group(id) {
            let overdue_ms = now_ms.saturating_sub(due_ms(offset, start, retention_ms));
            if overdue_ms < 0 || consumed.contains(topic) || offsets.pending.has(id, topic, partition) {
                continue;
            }
            extension.take_if(|(known, _)| *known != topic);
            let (_, extension_ms) = *extension.get_or_insert_with(|| (topic, cluster.offset_extension_ms(topic)));
            let may_stay =
                offset.expire_timestamp.is_none() && cluster.topic_id(topic).is_some_and(|id| offset.is_of(id));
            if may_stay && overdue_ms < extension_ms.min(self.extension_max_ms.unwrap_or(i64::MAX)) {
                self.kept.bytes += bytes.div_ceil(count);
                self.kept.longest_ms = self.kept.longest_ms.max(overdue_ms);
            } else {
                expired.push((topic.to_owned(), partition));
            }
        }
        Some(expired)
    }

    /// Returns the pass that follows this one.
    pub fn next(&self) -> ExpiryPass {
        ExpiryPass { previous: self.kept, ..Default::default() }
    }

    pub fn overdue_bytes(&self) -> usize {
        self.previous.bytes
    }

    /// Begins a pass that removes the oldest overdue offsets, unless there are none or such a pass is running. Returns whether it has begun.
    pub fn shed(&mut self) -> bool {
        let Overdue { bytes: 1.., longest_ms } = self.previous else { return false };
        *self = ExpiryPass { extension_max_ms: Some(longest_ms / 4 * 3), ..Default::default() };
        true
    }
}

// DIFFERS: `offsets.retention.minutes` counts from an offset's commit or from the departure of the last member, whichever is later.
// Kafka takes only the departure in a classic group, and only the commit in a consumer or streams group.
fn due_ms(offset: OffsetView<'_>, start: RetentionStart, retention_ms: i64) -> i64 {
    let since_ms = match start {
        RetentionStart::At(since_ms) => since_ms.max(offset.commit_timestamp),
        RetentionStart::Commit => offset.commit_timestamp,
    };
    offset.expire_timestamp.unwrap_or(since_ms.saturating_add(retention_ms))
}

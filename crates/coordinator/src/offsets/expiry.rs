//! Decides which offsets expire.
//!
//! An offset that no member uses is overdue after `offsets.retention.minutes`. It stays beyond that for as long as the cluster asks
//! ([`ClusterView::offset_extension_ms`]). While the broker is short of memory, each pass removes the oldest of them.

use super::{OffsetStore, OffsetView, TopicPartition};
use crate::cluster::ClusterView;
use crate::kind::{GroupKind, RetentionStart};

/// A pass over the groups of a shard.
#[derive(Default)]
pub(crate) struct ExpiryPass {
    pub next_group: String,
    /// It is set if the pass has to free memory.
    extension_max_ms: Option<i64>,
    /// The longest time that an offset is overdue, among those that this pass and the previous one have kept.
    overdue_max_ms: Option<i64>,
    previous_overdue_max_ms: Option<i64>,
}

impl ExpiryPass {
    /// Returns the partitions whose offsets expire, or `None` if the group's state allows no expiry.
    pub fn expired(
        &mut self,
        (id, group): (&str, &dyn GroupKind),
        offsets: &OffsetStore,
        cluster: &dyn ClusterView,
        retention_ms: i64,
        now_ms: i64,
    ) -> Option<Vec<TopicPartition>> {
        let (start, consumed) = (group.retention_start()?, group.subscribed_topics());
        let (mut expired, mut extension) = (Vec::new(), None);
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
                self.overdue_max_ms = self.overdue_max_ms.max(Some(overdue_ms));
            } else {
                expired.push((topic.to_owned(), partition));
            }
        }
        Some(expired)
    }

    /// Returns the pass that follows this one.
    pub fn next(&self) -> ExpiryPass {
        ExpiryPass { previous_overdue_max_ms: self.overdue_max_ms, ..Default::default() }
    }

    pub fn has_overdue(&self) -> bool {
        self.previous_overdue_max_ms.is_some()
    }

    /// Begins a pass that removes the oldest overdue offsets, unless there are none or such a pass is running. Returns whether it has begun.
    pub fn shed(&mut self) -> bool {
        let Some(overdue_ms) = self.previous_overdue_max_ms else { return false };
        *self = ExpiryPass { extension_max_ms: Some(overdue_ms / 4 * 3), ..Default::default() };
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

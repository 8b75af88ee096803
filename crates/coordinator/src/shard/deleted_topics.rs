//! Removes deleted topics from the groups' offsets and from share groups, a few groups at a time.

use std::collections::BTreeMap;

use super::{GROUP_BYTES, TICK_BYTES};
use crate::context::Context;
use crate::footprint::Measurements;
use crate::group::Group;
use crate::offsets::{DeletedTopics, OffsetStore};

/// All shards of a broker begin at the same time, so their steps are smaller than other ticks.
const STEP_BYTES: usize = TICK_BYTES / 4;
/// They must not reach large groups at the same time either, so each waits up to 1 ms for this many bytes of such a group.
const WAIT_BYTES_PER_MS: usize = 8 << 10;

/// Passes over all groups of a shard.
#[derive(Default)]
pub(super) struct TopicSweep {
    topics: DeletedTopics,
    next_group: String,
    /// The end of the wait before a large group.
    resume_ms: Option<i64>,
    /// The topics that were deleted since the pass began. They get the next one.
    waiting: DeletedTopics,
}

impl TopicSweep {
    pub fn is_running(&self) -> bool {
        !self.topics.ids.is_empty()
    }

    pub fn next_deadline(&self) -> i64 {
        if self.is_running() { self.resume_ms.unwrap_or(0) } else { i64::MAX }
    }

    pub fn add(&mut self, topics: DeletedTopics) {
        let pass = if self.is_running() { &mut self.waiting } else { &mut self.topics };
        pass.names.extend(topics.names);
        pass.ids.extend(topics.ids);
    }

    /// A step without `now_ms` ends before the first large group.
    pub fn step(
        &mut self,
        groups: &mut BTreeMap<String, Group>,
        offsets: &OffsetStore,
        sizes: &Measurements,
        now_ms: Option<i64>,
        cx: &mut Context,
    ) {
        if !self.is_running() {
            return;
        }
        let mut spent = 0;
        for (id, group) in groups.range_mut(std::mem::take(&mut self.next_group)..) {
            let bytes = sizes.bytes_of(id).max(GROUP_BYTES);
            let mut is_due = |now_ms: i64| {
                now_ms
                    >= *self.resume_ms.get_or_insert_with(|| now_ms + cx.random_up_to(bytes / WAIT_BYTES_PER_MS) as i64)
            };
            if spent >= STEP_BYTES || (bytes > STEP_BYTES && !now_ms.is_some_and(&mut is_due)) {
                return self.next_group.clone_from(id);
            }
            (spent, self.resume_ms) = (spent + bytes, None);
            offsets.delete_topics(id, &self.topics, cx);
            if let Group::Share(group) = group {
                group.on_topics_deleted(&self.topics.ids, cx);
            }
        }
        (self.topics, self.resume_ms) = (std::mem::take(&mut self.waiting), None);
    }
}

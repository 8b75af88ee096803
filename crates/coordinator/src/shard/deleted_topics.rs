//! Removes deleted topics from the groups' offsets and from share groups, a few groups at a time.

use std::collections::BTreeMap;

use super::{TICK_BYTES, upkeep_bytes};
use crate::context::Context;
use crate::footprint::Measurements;
use crate::group::Group;
use crate::offsets::{DeletedTopics, OffsetStore, OffsetView};

/// A pass that has spared an offset is repeated after this time.
const REPEAT_MS: i64 = 1_000;

/// Passes over all groups of a shard.
#[derive(Default)]
pub(super) struct TopicSweep {
    topics: DeletedTopics,
    next_group: String,
    /// The pass has visited all groups. It hides their offsets until its next step, which waits for its tombstones.
    is_at_end: bool,
    has_spared: bool,
    resume_ms: i64,
    /// The topics that were deleted since the pass began. They get the next one.
    waiting: DeletedTopics,
}

impl TopicSweep {
    fn is_running(&self) -> bool {
        !self.topics.ids.is_empty()
    }

    pub fn next_deadline(&self) -> i64 {
        if self.is_running() { self.resume_ms } else { i64::MAX }
    }

    /// Whether the offset belongs to a deleted topic, and is only waiting for its removal.
    pub fn removes(&self, topic: &str, offset: &OffsetView<'_>) -> bool {
        [&self.topics, &self.waiting].iter().any(|topics| topics.names.contains(topic) && topics.has_id(offset))
    }

    pub fn add(&mut self, topics: DeletedTopics) {
        let pass = if self.is_running() { &mut self.waiting } else { &mut self.topics };
        pass.names.extend(topics.names);
        pass.ids.extend(topics.ids);
        self.resume_ms = 0;
    }

    /// Returns its work in bytes.
    pub fn step(
        &mut self,
        groups: &mut BTreeMap<String, Group>,
        offsets: &OffsetStore,
        sizes: &Measurements,
        cx: &mut Context,
        now_ms: i64,
    ) -> usize {
        if std::mem::take(&mut self.is_at_end) {
            self.end_pass(now_ms);
            return 0;
        }
        let mut spent = 0;
        for (id, group) in groups.range_mut(std::mem::take(&mut self.next_group)..) {
            if spent >= TICK_BYTES {
                self.next_group.clone_from(id);
                return spent;
            }
            let before = cx.next_ticket();
            self.has_spared |= offsets.delete_topics(id, &self.topics, cx);
            if let Group::Share(group) = group {
                group.on_topics_deleted(&self.topics.ids, cx);
            }
            spent += upkeep_bytes(sizes.bytes_of(id), cx.next_ticket() != before);
        }
        self.is_at_end = true;
        spent
    }

    fn end_pass(&mut self, now_ms: i64) {
        let finished = std::mem::replace(&mut self.topics, std::mem::take(&mut self.waiting));
        if std::mem::take(&mut self.has_spared) {
            self.resume_ms = if self.is_running() { 0 } else { now_ms + REPEAT_MS };
            self.topics.names.extend(finished.names);
            self.topics.ids.extend(finished.ids);
        }
    }
}

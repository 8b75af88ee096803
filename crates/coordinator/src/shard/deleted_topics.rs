//! Removes deleted topics from the groups' offsets and from share groups, a few groups at a time.

use std::collections::BTreeMap;

use super::{TICK_BYTES, upkeep_bytes};
use crate::context::Context;
use crate::footprint::Measurements;
use crate::group::Group;
use crate::offsets::{CommittedOffset, DeletedTopics, OffsetStore};

/// Passes over all groups of a shard.
#[derive(Default)]
pub(super) struct TopicSweep {
    topics: DeletedTopics,
    next_group: String,
    /// The topics that were deleted since the pass began. They get the next one.
    waiting: DeletedTopics,
}

impl TopicSweep {
    pub fn is_running(&self) -> bool {
        !self.topics.ids.is_empty()
    }

    /// Whether the offset is only left because no pass has reached it.
    pub fn removes(&self, topic: &str, offset: &CommittedOffset) -> bool {
        [&self.topics, &self.waiting].iter().any(|topics| topics.names.contains(topic) && topics.has_id(offset))
    }

    pub fn add(&mut self, topics: DeletedTopics) {
        let pass = if self.is_running() { &mut self.waiting } else { &mut self.topics };
        pass.names.extend(topics.names);
        pass.ids.extend(topics.ids);
    }

    /// Returns its work in bytes.
    pub fn step(
        &mut self,
        groups: &mut BTreeMap<String, Group>,
        offsets: &OffsetStore,
        sizes: &Measurements,
        cx: &mut Context,
    ) -> usize {
        let mut spent = 0;
        for (id, group) in groups.range_mut(std::mem::take(&mut self.next_group)..) {
            if spent >= TICK_BYTES {
                self.next_group.clone_from(id);
                return spent;
            }
            let before = cx.next_ticket();
            offsets.delete_topics(id, &self.topics, cx);
            if let Group::Share(group) = group {
                group.on_topics_deleted(&self.topics.ids, cx);
            }
            spent += upkeep_bytes(sizes.bytes_of(id), cx.next_ticket() != before);
        }
        let finished = std::mem::replace(&mut self.topics, std::mem::take(&mut self.waiting));
        // The next pass must not take an offset of this one's topics for that of a new topic with the same name.
        if !self.topics.names.is_disjoint(&finished.names) {
            self.topics.ids.extend(finished.ids);
        }
        spent
    }
}

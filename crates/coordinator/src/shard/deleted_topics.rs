//! Removes deleted topics from the groups' offsets and from share groups, a few groups at a time.

use std::collections::BTreeMap;

use super::{GROUP_BYTES, TICK_BYTES};
use crate::context::Context;
use crate::footprint::Measurements;
use crate::group::Group;
use crate::offsets::{DeletedTopics, OffsetStore};

/// All shards of a broker begin at the same time, so their steps are smaller than other ticks.
const STEP_BYTES: usize = TICK_BYTES / 4;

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

    pub fn add(&mut self, topics: DeletedTopics) {
        let pass = if self.is_running() { &mut self.waiting } else { &mut self.topics };
        pass.names.extend(topics.names);
        pass.ids.extend(topics.ids);
    }

    pub fn step(
        &mut self,
        groups: &mut BTreeMap<String, Group>,
        offsets: &OffsetStore,
        sizes: &Measurements,
        cx: &mut Context,
    ) {
        if !self.is_running() {
            return;
        }
        let mut spent = 0;
        for (id, group) in groups.range_mut(std::mem::take(&mut self.next_group)..) {
            if spent >= STEP_BYTES {
                return self.next_group.clone_from(id);
            }
            spent += sizes.bytes_of(id).max(GROUP_BYTES);
            offsets.delete_topics(id, &self.topics, cx);
            if let Group::Share(group) = group {
                group.on_topics_deleted(&self.topics.ids, cx);
            }
        }
        self.topics = std::mem::take(&mut self.waiting);
    }
}

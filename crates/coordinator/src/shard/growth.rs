//! Tells in advance how a request can make a group grow, so that a broker that is short of memory refuses only what it must.
//!
//! A group's memory includes an offset for each partition that its members have. A member can therefore commit without further memory.

use protocol::messages::{JoinGroupRequest, SyncGroupRequest};
use protocol::wire::Str;

use super::GroupShard;
use crate::group::Group;
use crate::offsets::uncommitted_of;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Growth {
    /// The request needs no more memory than is counted already.
    None,
    /// It makes something larger that the coordinator has admitted.
    Continues,
    /// It adds a group, a transactional id, or offsets that no member has.
    Begins,
}

/// Judges requests against a shard without changing it.
pub struct Forecast<'s>(pub &'s GroupShard);

impl Forecast<'_> {
    /// A static member is known by its instance id too. An application that restarts has new members, so they continue its group.
    pub fn growth_of_member(&self, group: &str, member: &str, instance: Option<&str>) -> Growth {
        let is_known = |group: &Group| group.has_member(member) || instance.is_some_and(|id| group.has_instance(id));
        self.0
            .groups
            .get(group)
            .map_or(Growth::Begins, |group| if is_known(group) { Growth::None } else { Growth::Continues })
    }

    pub fn growth_of_join(&self, request: &JoinGroupRequest<'_>) -> Growth {
        match self.0.groups.get(&*request.group_id) {
            Some(Group::Classic(group)) if group.has_room_for_join(request) => Growth::None,
            _ => self
                .growth_of_member(&request.group_id, &request.member_id, request.group_instance_id.as_deref())
                .max(Growth::Continues),
        }
    }

    pub fn growth_of_sync(&self, request: &SyncGroupRequest<'_>) -> Growth {
        match self.0.groups.get(&*request.group_id) {
            Some(Group::Classic(group)) if !group.has_room_for_sync(request) => Growth::Continues,
            _ => Growth::None,
        }
    }

    /// Whether a member of a consumer or share group already has these topics, and this regular expression if one is given.
    pub fn has_subscription(&self, group: &str, member: &str, topics: &[Str<'_>], regex: Option<&str>) -> bool {
        let known = match self.0.groups.get(group) {
            Some(Group::Consumer(group)) => group.members.get(member).map(|it| (&it.info.topics, &*it.info.regex)),
            Some(Group::Share(group)) => group.members.get(member).map(|it| (&it.info.topics, "")),
            _ => None,
        };
        known.is_some_and(|(names, known_regex)| {
            topics.iter().all(|topic| names.contains(&**topic)) && regex.is_none_or(|regex| regex == known_regex)
        })
    }

    /// Each of `offsets` is a topic, a partition and the length of its metadata.
    pub fn growth_of_commit<'a>(
        &self,
        id: &str,
        member: &str,
        offsets: impl Iterator<Item = (&'a str, i32, usize)>,
    ) -> Growth {
        let (mut growth, mut new) = (Growth::None, Vec::new());
        for (topic, partition, metadata_len) in offsets {
            let known = self.0.offsets.get(id, topic, partition);
            if metadata_len > known.map_or(0, |known| known.metadata.len()) {
                growth = Growth::Continues;
            }
            new.extend(known.is_none().then_some(topic));
        }
        if new.is_empty() {
            return growth;
        }
        let Some(group) = self.0.groups.get(id).filter(|group| group.has_member(member)) else { return Growth::Begins };
        let count = self.0.offsets.stored_count(id) + uncommitted_of(id, &self.0.cx).count() + new.len();
        let (is_reserved, topics) = (count <= group.partition_count(), group.subscribed_topics());
        if is_reserved && new.iter().all(|topic| topics.contains(topic)) { growth } else { Growth::Continues }
    }
}

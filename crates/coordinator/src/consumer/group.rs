//! The state of a consumer group: its members, their current assignments and their target assignments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::time::Now;
use protocol::wire::Uuid;

use crate::cluster::{ClusterView, metadata_hash};
use crate::context::Context;
use crate::events::{ClientInfo, RebalanceEvent};
use crate::kind::GroupKind;
use crate::small_map::SmallMap;

/// Partitions by topic.
pub type Partitions = BTreeMap<Uuid, BTreeSet<i32>>;
/// Partitions by topic, each with the epoch in which it was assigned to its owner.
pub(crate) type OwnedPartitions = SmallMap<Uuid, SmallMap<i32, i32>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsumerGroupState {
    Empty,
    Assigning,
    Reconciling,
    Stable,
}

impl ConsumerGroupState {
    /// The name that ListGroups and ConsumerGroupDescribe report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Assigning => "Assigning",
            Self::Reconciling => "Reconciling",
            Self::Stable => "Stable",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MemberState {
    #[default]
    Stable,
    /// The member was told to revoke partitions and has not confirmed it yet.
    UnrevokedPartitions,
    /// Other members still own some of this member's target partitions.
    UnreleasedPartitions,
    /// A newer coordinator wrote this state. The member can continue only if it owns no partitions.
    Unknown,
}

impl MemberState {
    pub fn to_i8(self) -> i8 {
        match self {
            Self::Stable => 0,
            Self::UnrevokedPartitions => 1,
            Self::UnreleasedPartitions => 2,
            Self::Unknown => 127,
        }
    }

    pub fn from_i8(value: i8) -> Self {
        match value {
            0 => Self::Stable,
            1 => Self::UnrevokedPartitions,
            2 => Self::UnreleasedPartitions,
            _ => Self::Unknown,
        }
    }
}

/// The metadata and subscription that a member reported. They are stored in one record.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MemberInfo {
    pub instance: Option<String>,
    pub rack: Option<String>,
    pub client: ClientInfo,
    pub rebalance_timeout_ms: i32,
    pub topics: BTreeSet<String>,
    /// The subscribed regular expression, or an empty string.
    pub regex: String,
    pub assignor: Option<String>,
    /// Set if the member uses the classic protocol.
    pub classic: Option<ClassicMemberInfo>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ClassicMemberInfo {
    pub session_timeout_ms: i32,
    /// The supported protocols with their metadata, in order of preference.
    pub protocols: Vec<(String, Vec<u8>)>,
}

/// A member's epoch and the partitions that it owns. They are stored in one record.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CurrentAssignment {
    pub epoch: i32,
    pub previous_epoch: i32,
    pub state: MemberState,
    pub assigned: OwnedPartitions,
    pub revoking: OwnedPartitions,
}

impl Default for CurrentAssignment {
    fn default() -> Self {
        Self {
            epoch: 0,
            previous_epoch: -1,
            state: MemberState::Stable,
            assigned: OwnedPartitions::new(),
            revoking: OwnedPartitions::new(),
        }
    }
}

impl CurrentAssignment {
    pub fn is_reconciled_to(&self, epoch: i32) -> bool {
        self.state == MemberState::Stable && self.epoch == epoch
    }

    /// Returns the epoch in which a partition was assigned to the member, if the member still owns it.
    pub fn epoch_of(&self, topic: Uuid, partition: i32) -> Option<i32> {
        let of = |owned: &OwnedPartitions| owned.get(&topic).and_then(|partitions| partitions.get(&partition)).copied();
        of(&self.assigned).or_else(|| of(&self.revoking))
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ConsumerMember {
    pub info: MemberInfo,
    pub current: CurrentAssignment,
    pub session_end_ms: i64,
    /// The deadline for revoking partitions, and the member epoch to which it applies.
    pub revoke_until: Option<(i64, i32)>,
    /// The deadlines for a classic member's next JoinGroup and SyncGroup.
    pub join_until_ms: Option<i64>,
    pub sync_until_ms: Option<i64>,
}

impl ConsumerMember {
    pub fn deadline(&self) -> i64 {
        let revoke = self.revoke_until.map(|(at, _)| at);
        let others = [revoke, self.join_until_ms, self.sync_until_ms].into_iter().flatten();
        others.fold(self.session_end_ms, i64::min)
    }

    pub fn is_overdue(&self, now: Now) -> bool {
        self.deadline() <= now.mono_ms
    }
}

/// The topics that a regular expression matches.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ResolvedRegex {
    pub topics: BTreeSet<String>,
    /// The version of the metadata that it was resolved against.
    pub version: i64,
    pub resolved_at_ms: i64,
}

/// Invariants: a partition is in the `assigned` or `revoking` set of at most one member, and `owners` names that
/// member; the assignment epoch never exceeds the group epoch; `static_members` and `target` refer only to members.
#[derive(Clone, Debug)]
pub(crate) struct ConsumerGroup {
    pub id: String,
    pub epoch: i32,
    pub metadata_hash: i64,
    /// The log has a PartitionMetadata record, which coordinators before Kafka 4.1 wrote.
    pub has_old_metadata: bool,
    pub assignment_epoch: i32,
    /// The time of the last assignment. Zero means that there was none, so the next one is not delayed.
    pub assigned_at_ms: i64,
    /// No member has left after this wall-clock time.
    pub departure_ms: Option<i64>,
    pub members: SmallMap<String, ConsumerMember>,
    pub target: SmallMap<String, Partitions>,
    /// The partitions of the last assignment. Their memory stays reserved when a member leaves, so that the others can take over.
    pub partition_count: usize,
    /// Instance id → member id.
    pub static_members: BTreeMap<String, String>,
    pub regexes: BTreeMap<String, ResolvedRegex>,
    /// The expressions that a worker matches or has matched. They are not stored.
    pub slow_regexes: BTreeMap<String, super::SlowRegex>,
    owners: SmallMap<Uuid, SmallMap<i32, Arc<String>>>,
    /// The context's `topics_version` when the metadata hash was last checked.
    pub checked_topics_version: Option<u64>,
    /// The time of the group's timer. It is never later than any member's deadline.
    pub wake_ms: i64,
}

impl ConsumerGroup {
    pub fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            epoch: 1,
            metadata_hash: 0,
            has_old_metadata: false,
            assignment_epoch: 1,
            assigned_at_ms: 0,
            departure_ms: None,
            members: SmallMap::new(),
            target: SmallMap::new(),
            partition_count: 0,
            static_members: BTreeMap::new(),
            regexes: BTreeMap::new(),
            slow_regexes: BTreeMap::new(),
            owners: SmallMap::new(),
            checked_topics_version: None,
            wake_ms: i64::MAX,
        }
    }

    pub fn state(&self) -> ConsumerGroupState {
        if self.members.is_empty() {
            ConsumerGroupState::Empty
        } else if self.epoch > self.assignment_epoch {
            ConsumerGroupState::Assigning
        } else if self.members.values().all(|m| m.current.is_reconciled_to(self.assignment_epoch)) {
            ConsumerGroupState::Stable
        } else {
            ConsumerGroupState::Reconciling
        }
    }

    pub fn owner(&self, topic: Uuid, partition: i32) -> Option<&str> {
        self.owners.get(&topic)?.get(&partition).map(|owner| owner.as_str())
    }

    pub fn set_info(&mut self, id: &str, info: MemberInfo) {
        let member = self.members.get_or_default(id.to_owned());
        // A member that rejoins with another instance id releases its old one.
        if let Some(old) = &member.info.instance
            && self.static_members.get(old).is_some_and(|known| known == id)
        {
            self.static_members.remove(old);
        }
        if let Some(instance) = &info.instance {
            self.static_members.insert(instance.clone(), id.to_owned());
        }
        member.info = info;
    }

    pub fn set_current(&mut self, id: &str, current: CurrentAssignment) {
        let member = self.members.get_or_default(id.to_owned());
        let before = std::mem::replace(&mut member.current, current);
        for (topic, partitions) in before.assigned.iter().chain(&before.revoking) {
            self.disown(id, *topic, partitions);
        }
        let Some(member) = self.members.get(id) else { return };
        let owner = Arc::new(id.to_owned());
        for (topic, partitions) in member.current.assigned.iter().chain(&member.current.revoking) {
            let owners = self.owners.get_or_default(*topic);
            for partition in partitions.keys() {
                owners.insert(*partition, owner.clone());
            }
        }
    }

    /// Removes those of the partitions from `owners` that this member owns.
    fn disown(&mut self, id: &str, topic: Uuid, partitions: &SmallMap<i32, i32>) {
        let Some(owners) = self.owners.get_mut(&topic) else { return };
        for partition in partitions.keys() {
            if owners.get(partition).is_some_and(|owner| **owner == id) {
                owners.remove(partition);
            }
        }
        if owners.is_empty() {
            self.owners.remove(&topic);
        }
    }

    /// Records from another implementation may give a partition two owners. The member whose record came last keeps it.
    pub fn drop_duplicate_owners(&mut self) {
        let owners = &self.owners;
        let is_of = |id: &str, topic: &Uuid, partition: &i32| {
            let owner = owners.get(topic).and_then(|partitions| partitions.get(partition));
            owner.is_some_and(|owner| **owner == id)
        };
        for (id, member) in self.members.iter_mut() {
            let current = &mut member.current;
            for owned in [&mut current.assigned, &mut current.revoking] {
                owned.retain(|topic, partitions| {
                    partitions.retain(|partition, _| is_of(id, topic, partition));
                    !partitions.is_empty()
                });
            }
            // A partition that is in both sets counts as being revoked.
            let revoking = &current.revoking;
            current.assigned.retain(|topic, partitions| {
                let revoked = revoking.get(topic);
                partitions.retain(|partition, _| !revoked.is_some_and(|revoked| revoked.contains_key(partition)));
                !partitions.is_empty()
            });
        }
    }

    pub fn remove_member(&mut self, id: &str) {
        self.set_current(id, CurrentAssignment::default());
        if self.members.len() == 1 {
            self.partition_count = 0;
        }
        if let Some(member) = self.members.remove(id) {
            if let Some(instance) = member.info.instance {
                if self.static_members.get(&instance).is_some_and(|known| known == id) {
                    self.static_members.remove(&instance);
                }
            }
        }
    }

    pub fn count_partitions(&mut self) {
        self.partition_count = self.target.values().flat_map(BTreeMap::values).map(BTreeSet::len).sum();
    }

    pub fn static_member(&self, instance: &str) -> Option<(&str, &ConsumerMember)> {
        let id = self.static_members.get(instance)?;
        Some((id, self.members.get(id)?))
    }

    pub fn subscribes(&self, info: &MemberInfo, topic: &str) -> bool {
        info.topics.contains(topic) || self.regexes.get(&info.regex).is_some_and(|r| r.topics.contains(topic))
    }

    pub fn current_metadata_hash(&self, cluster: &dyn ClusterView) -> i64 {
        metadata_hash(&self.subscribed_topics(), cluster)
    }

    pub fn uses_regex(&self, regex: &str) -> bool {
        self.members.values().any(|member| member.info.regex == regex)
    }

    /// The assignor that most members prefer. `uniform` wins a tie with `range`.
    // DIFFERS: if as many members prefer `uniform` as `range`, the group uses `uniform`. Kafka takes the first entry of
    // a hash map, which depends on the order of the requests.
    pub fn preferred_assignor(&self) -> Option<&str> {
        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for assignor in self.members.values().filter_map(|member| member.info.assignor.as_deref()) {
            *votes.entry(assignor).or_default() += 1;
        }
        votes.into_iter().max_by_key(|(_, count)| *count).map(|(name, _)| name)
    }

    pub fn next_deadline(&self) -> i64 {
        self.members.values().map(ConsumerMember::deadline).min().unwrap_or(i64::MAX)
    }

    /// Makes the group's timer fire no later than `at_ms`.
    pub fn set_timer(&mut self, at_ms: i64, cx: &mut Context) {
        cx.set_timer(&self.id, &mut self.wake_ms, at_ms);
    }

    /// Records that a member caused a rebalance. Call it while the member is still in the group.
    pub fn report_rebalance(&self, member_id: &str, cause: &'static str, cx: &mut Context) {
        let Some(member) = self.members.get(member_id) else { return };
        cx.report_rebalance(RebalanceEvent {
            group: self.id.clone(),
            generation: self.epoch,
            member: member_id.to_owned(),
            client: member.info.client.clone(),
            cause,
            poll_interval_ms: member.info.rebalance_timeout_ms.into(),
        });
    }

    pub fn check_invariants(&self) {
        let mut owned = 0;
        for (id, member) in &self.members {
            for (topic, partitions) in member.current.assigned.iter().chain(&member.current.revoking) {
                owned += partitions.len();
                for partition in partitions.keys() {
                    assert_eq!(self.owner(*topic, *partition), Some(id.as_str()), "a partition has two owners");
                }
            }
            assert!(self.wake_ms <= member.deadline(), "the timer would miss a deadline of {id}");
        }
        assert_eq!(owned, self.owners.values().map(SmallMap::len).sum::<usize>(), "the owner index has stale entries");
        assert!(self.assignment_epoch <= self.epoch, "the assignment epoch exceeds the group epoch");
        for (instance, id) in &self.static_members {
            let member = self.members.get(id).expect("a static member is a member");
            assert_eq!(member.info.instance.as_ref(), Some(instance));
        }
        assert!(self.target.keys().all(|id| self.members.contains_key(id)), "a non-member has a target");
    }
}

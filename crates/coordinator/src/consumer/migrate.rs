//! Online migration between the protocols. A classic group of consumers is upgraded when the first member joins with
//! the consumer protocol, and is downgraded when the last such member leaves.

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;
use protocol::messages::ConsumerProtocolAssignment;
use protocol::messages::consumer_protocol_assignment::TopicPartition;
use protocol::time::Now;
use protocol::wire::Writer;

use super::changes::{Changes, partitions_of};
use super::group::{
    ClassicMemberInfo, ConsumerGroup, ConsumerMember, CurrentAssignment, MemberInfo, MemberState, OwnedPartitions,
    Partitions,
};
use super::heartbeat::{Refusal, refuse};
use crate::classic::{ClassicGroup, GroupState, MEMBERS_BYTES_MAX, Member};
use crate::cluster::ClusterView;
use crate::config::GroupConfig;
use crate::context::Context;
use crate::embedded_protocol::{CONSUMER_PROTOCOL, protocol_version, read_assignment, read_subscription};
use crate::kind::GroupKind;

/// An upgrade reads this many subscribed topics and assigned or owned partitions at most, which clients choose freely in a classic group.
// DIFFERS: a classic group whose members list more than 500,000 topics and partitions is not upgraded, and an upgrade drops assigned
// partitions that do not exist or already have an owner. Kafka converts whatever the members have sent.
const UPGRADE_ELEMENTS_MAX: usize = 500_000;
/// This many bytes of the members' records count as one element.
const ELEMENT_BYTES: usize = 16;

/// A member of a consumer group has three records, and one conversion writes or deletes those of all members.
fn key_bytes(group: &str, member: &str) -> usize {
    3 * (32 + group.len() + member.len())
}

impl ConsumerGroup {
    /// Builds the consumer group that corresponds to a classic group with members.
    pub(super) fn upgrade(
        classic: &ClassicGroup,
        cluster: &dyn ClusterView,
        config: &GroupConfig,
        now: Now,
    ) -> Result<Self, Refusal> {
        let group_id = classic.id.as_str();
        let cannot = |why: &str| {
            let message = format!("Cannot upgrade classic group {group_id} to consumer group because {why}.");
            tracing::info!(group = group_id, why, "classic group cannot become a consumer group");
            refuse(ErrorCode::GroupIdNotFound, message)
        };
        if !config.migration.upgrades() {
            return cannot("online upgrade is disabled");
        }
        if classic.protocol_type.as_deref() != Some(CONSUMER_PROTOCOL) {
            return cannot("the group does not use the consumer embedded protocol");
        }
        if classic.members.len() > config.consumer_size_max {
            return cannot("the group size exceeds the consumer group maximum size");
        }
        let mut group = ConsumerGroup::new(group_id);
        group.epoch = classic.generation;
        group.assignment_epoch = classic.generation;
        let protocol = classic.protocol.clone().unwrap_or_default();
        let mut budget = UPGRADE_ELEMENTS_MAX;
        let mut claims = Vec::new();
        for (id, member) in &classic.members {
            let keys = spend(&mut budget, key_bytes(group_id, id) / ELEMENT_BYTES);
            let ClassicConsumer { info, assigned, owned } =
                match keys.and_then(|()| read_member(member, &protocol, cluster, &mut budget)) {
                    Ok(read) => read,
                    Err(why) => return cannot(why),
                };
            group.set_info(id, info);
            group.give_free_partitions(id, &assigned, cluster);
            claims.push((id, owned));
            if let Some(new) = group.members.get_mut(id) {
                // A member that waits for its JoinGroup response has no running session.
                new.session_end_ms = now.mono_ms + member.session_timeout_ms;
            }
        }
        // DIFFERS: An upgrade during a rebalance, or with unassigned partitions, leaves the group without a metadata hash, so its first
        // heartbeat bumps the epoch. Kafka computes no assignment if that heartbeat only replaces a static member.
        if classic.state == GroupState::Stable && group.owns_all_partitions(cluster) {
            group.metadata_hash = group.current_metadata_hash(cluster);
        }
        // DIFFERS: After an upgrade, a cooperative member keeps the partitions that its last JoinGroup reported as owned, because it
        // reads them during a rebalance. Kafka converts only the assignment, and can give those partitions to a second member.
        claims.iter().for_each(|(id, owned)| group.give_free_partitions(id, owned, cluster));
        Ok(group)
    }

    /// Whether each partition of the topics that the members subscribe to by name has an owner.
    fn owns_all_partitions(&self, cluster: &dyn ClusterView) -> bool {
        let names: BTreeSet<&String> = self.members.values().flat_map(|member| &member.info.topics).collect();
        names.iter().filter_map(|name| cluster.topic_id(name)).all(|topic| {
            (0..cluster.partition_count(topic).unwrap_or(0)).all(|partition| self.owner(topic, partition).is_some())
        })
    }

    /// Adds those of the partitions that exist and have no owner to a converted member's current and target assignments.
    fn give_free_partitions(&mut self, id: &str, partitions: &Partitions, cluster: &dyn ClusterView) {
        let mut target = self.target.remove(id).unwrap_or_default();
        for (topic, partitions) in partitions {
            let existing = partitions.range(0..cluster.partition_count(*topic).unwrap_or(0));
            for partition in existing.filter(|partition| self.owner(*topic, **partition).is_none()) {
                target.entry(*topic).or_default().insert(*partition);
            }
        }
        let epoch = self.epoch;
        let assigned = target
            .iter()
            .map(|(topic, partitions)| (*topic, partitions.iter().map(|partition| (*partition, epoch)).collect()));
        let current = CurrentAssignment {
            epoch,
            previous_epoch: epoch,
            state: MemberState::Stable,
            assigned: assigned.collect(),
            revoking: OwnedPartitions::new(),
        };
        self.set_current(id, current);
        self.target.insert(id.to_owned(), target);
    }

    /// Deletes the classic group and adds the records of the members that this group took over from it.
    pub(super) fn replace_classic(&self, classic: &mut ClassicGroup, changes: &mut Changes, cx: &mut Context) {
        classic.on_removed(cx);
        changes.records.extend(classic.tombstones());
        if !self.members.is_empty() {
            tracing::info!(group = self.id, members = self.members.len(), "classic group becomes a consumer group");
            changes.add_group(self);
        }
    }

    /// Whether the group is downgraded when these members leave: only classic members remain, and the configuration
    /// allows it.
    pub(super) fn downgrades_without(&self, leaving: &BTreeSet<String>, config: &GroupConfig) -> bool {
        let mut left = self.members.iter().filter(|(id, _)| !leaving.contains(*id)).peekable();
        if left.peek().is_none() || left.any(|(_, member)| member.info.classic.is_none()) {
            return false;
        }
        let count = self.members.len() - leaving.len();
        let of_member = |(id, member): (&String, &ConsumerMember)| {
            member
                .info
                .classic
                .as_ref()
                .map_or(0, |info| to_classic(member, info).record_bytes(id) + key_bytes(&self.id, id))
        };
        let is_too_large =
            count > config.size_max || self.members.iter().map(of_member).sum::<usize>() > MEMBERS_BYTES_MAX;
        if !config.migration.downgrades() || is_too_large {
            tracing::info!(
                group = self.id,
                "only classic members remain, but group.consumer.migration.policy or the group's size prevents a downgrade"
            );
            return false;
        }
        true
    }

    /// Writes the conversion and returns the classic group. It has begun a rebalance.
    // DIFFERS: Every downgrade leads to a rebalance. Kafka skips it if a static member returns with the classic protocol, but then no
    // member knows that it is the leader, and nobody assigns the partitions that are added later.
    pub(super) fn downgrade(
        &mut self,
        leaving: &BTreeSet<String>,
        cluster: &dyn ClusterView,
        cx: &mut Context,
        now: Now,
    ) -> ClassicGroup {
        self.on_removed(cx);
        let mut records = self.tombstones();
        let mut classic = self.to_classic_group(leaving, cluster, now);
        records.push(classic.record_before_rebalance());
        tracing::info!(group = self.id, members = classic.members.len(), "consumer group becomes a classic group");
        cx.write_group(&self.id, records);
        classic.set_timer(classic.next_deadline(), cx);
        classic.rebalance(cx, now);
        classic
    }

    fn to_classic_group(&self, leaving: &BTreeSet<String>, cluster: &dyn ClusterView, now: Now) -> ClassicGroup {
        let mut classic = ClassicGroup::new(&self.id, now);
        classic.set_state(GroupState::Stable, now);
        classic.protocol_type = Some(CONSUMER_PROTOCOL.to_owned());
        classic.generation = self.epoch;
        for (id, member) in self.members.iter().filter(|(id, _)| !leaving.contains(*id)) {
            let Some(info) = &member.info.classic else { continue };
            classic.add_member(id.clone(), to_classic(member, info));
        }
        classic.protocol = classic.select_protocol();
        let protocol = classic.protocol.clone().unwrap_or_default();
        for (id, member) in &mut classic.members {
            let version = protocol_version(&member.metadata(&protocol));
            // DIFFERS: A downgrade records the partitions that each member owns. Kafka records the target assignment, so a second
            // upgrade can give another member a partition that has yet to be revoked.
            let current = self.members.get(id).map(|member| &member.current);
            let mut owned = Partitions::new();
            for (topic, partitions) in current.into_iter().flat_map(|c| c.assigned.iter().chain(&c.revoking)) {
                owned.entry(*topic).or_default().extend(partitions.keys());
            }
            member.assignment = assignment_bytes(&owned, version, cluster);
        }
        classic.update_consumed_topics();
        classic
    }
}

fn to_classic(member: &ConsumerMember, info: &ClassicMemberInfo) -> Member {
    Member {
        instance: member.info.instance.clone(),
        client: member.info.client.clone(),
        rebalance_timeout_ms: i64::from(member.info.rebalance_timeout_ms),
        session_timeout_ms: i64::from(info.session_timeout_ms),
        protocols: info.protocols.clone(),
        assignment: Vec::new(),
        awaiting_join: None,
        awaiting_sync: None,
        is_new: false,
        session_end_ms: member.session_end_ms,
    }
}

const MALFORMED: &str = "the embedded consumer protocol is malformed";
const CUSTOM: &str =
    "the user data of a custom assignor would be lost; switch the members to a built-in assignor first";

fn spend(budget: &mut usize, elements: usize) -> Result<(), &'static str> {
    *budget = budget.checked_sub(elements).ok_or("its members list too many topics and partitions")?;
    Ok(())
}

struct ClassicConsumer {
    info: MemberInfo,
    /// The leader's last assignment, which an interrupted rebalance clears.
    assigned: Partitions,
    /// The partitions that the member's last JoinGroup reported as owned.
    owned: Partitions,
}

fn read_member(
    member: &Member,
    protocol: &str,
    cluster: &dyn ClusterView,
    budget: &mut usize,
) -> Result<ClassicConsumer, &'static str> {
    // DIFFERS: a classic group can be upgraded before its first rebalance has completed and selected a protocol. Kafka
    // answers the first member of the consumer protocol with UNKNOWN_SERVER_ERROR, which is fatal for that member.
    let chosen = member.protocols.iter().find(|(name, _)| name == protocol).or(member.protocols.first());
    let subscription = chosen.map(|(_, metadata)| metadata.clone()).unwrap_or_default();
    let (_, subscription) = read_subscription(&subscription).ok_or(MALFORMED)?;
    spend(budget, subscription.topics.len())?;
    let assigned = match member.assignment.is_empty() {
        true => Partitions::new(),
        false => assigned_partitions(&member.assignment, cluster, budget)?,
    };
    let owned = subscription.owned_partitions.iter().map(|t| (&*t.topic, t.partitions.as_slice()));
    let owned = by_topic_id(owned, cluster, budget)?;
    let classic = ClassicMemberInfo {
        session_timeout_ms: i32::try_from(member.session_timeout_ms).unwrap_or(i32::MAX),
        protocols: member.protocols.clone(),
    };
    let info = MemberInfo {
        instance: member.instance.clone(),
        rack: subscription.rack_id.as_deref().filter(|rack| !rack.is_empty()).map(str::to_owned),
        client: member.client.clone(),
        rebalance_timeout_ms: i32::try_from(member.rebalance_timeout_ms).unwrap_or(i32::MAX),
        topics: subscription.topics.iter().map(|topic| topic.clone().into_owned()).collect(),
        classic: Some(classic),
        ..MemberInfo::default()
    };
    Ok(ClassicConsumer { info, assigned, owned })
}

/// Fails if the assignment is malformed or has user data, which an upgrade would lose.
fn assigned_partitions(
    bytes: &[u8],
    cluster: &dyn ClusterView,
    budget: &mut usize,
) -> Result<Partitions, &'static str> {
    let assignment = read_assignment(bytes).ok_or(MALFORMED)?;
    if assignment.user_data.as_ref().is_some_and(|data| !data.is_empty()) {
        return Err(CUSTOM);
    }
    by_topic_id(assignment.assigned_partitions.iter().map(|t| (&*t.topic, t.partitions.as_slice())), cluster, budget)
}

/// Charges the listed partitions to the budget, and returns those of known topics.
fn by_topic_id<'a>(
    topics: impl Iterator<Item = (&'a str, &'a [i32])> + Clone,
    cluster: &dyn ClusterView,
    budget: &mut usize,
) -> Result<Partitions, &'static str> {
    spend(budget, topics.clone().map(|(_, partitions)| partitions.len().max(1)).sum())?;
    Ok(partitions_of(topics.filter_map(|(name, partitions)| Some((cluster.topic_id(name)?, partitions)))))
}

/// Encodes an assignment for a classic consumer.
pub(crate) fn assignment_bytes(partitions: &Partitions, version: i16, cluster: &dyn ClusterView) -> Vec<u8> {
    let mut by_name: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for (topic, partitions) in partitions {
        if let Some(name) = cluster.topic_name(*topic) {
            by_name.insert(name, partitions.iter().copied().collect());
        }
    }
    let topic = |(name, partitions): (&str, Vec<i32>)| TopicPartition { topic: name.to_owned().into(), partitions };
    let message = ConsumerProtocolAssignment {
        assigned_partitions: by_name.into_iter().map(topic).collect(),
        ..Default::default()
    };
    let newest = *<ConsumerProtocolAssignment<'_> as protocol::codec::Message>::VERSIONS.end();
    let version = version.clamp(0, newest);
    let mut w = Writer::new();
    w.i16(version);
    protocol::codec::Message::encode(&message, &mut w, version);
    w.finish_inline().expect("names of topics and numbers of partitions fit their fields")
}

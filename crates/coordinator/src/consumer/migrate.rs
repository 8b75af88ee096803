//! Online migration between the protocols. A classic group of consumers is upgraded when the first member joins with
//! the consumer protocol. A consumer group is downgraded once it has only classic members, and they all know one epoch.
//!
//! Both conversions keep each member's epoch and the partitions that it may still read, and then begin a rebalance. They
//! rely on no target assignment, and on no rebalance that was under way.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::ConsumerProtocolAssignment;
use protocol::messages::consumer_protocol_assignment::TopicPartition;
use protocol::time::Now;
use protocol::wire::Writer;

use super::changes::{Changes, partitions_of};
use super::group::{ClassicMemberInfo, ConsumerGroup, ConsumerMember, CurrentAssignment, MemberInfo, Partitions};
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
/// It differs from the hash of the group's topics, so the heartbeat that has upgraded a group bumps its epoch.
// DIFFERS: Every upgrade of a classic group leads to a new assignment. Kafka computes none if a static member returns with the
// consumer protocol, although the old one may lack partitions.
const NO_METADATA_HASH: i64 = -1;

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
        group.metadata_hash = NO_METADATA_HASH;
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
        // DIFFERS: After an upgrade, a cooperative member keeps the partitions that its last JoinGroup reported as owned, because it
        // reads them during a rebalance. Kafka converts only the assignment, and can give those partitions to a second member.
        claims.iter().for_each(|(id, owned)| group.give_free_partitions(id, owned, cluster));
        group.count_partitions();
        Ok(group)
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
        let current =
            CurrentAssignment { epoch, previous_epoch: epoch, assigned: assigned.collect(), ..Default::default() };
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

    /// Converts the group if it is ready for that, and returns the classic group that must replace it.
    // DIFFERS: A downgrade waits until all classic members have the same epoch, which becomes the generation. Kafka downgrades at once
    // and to the group epoch, so a member that is behind loses its partitions and cannot commit what it has read.
    // DIFFERS: Every downgrade leads to a rebalance. Kafka skips it if a static member returns with the classic protocol, but then no
    // member knows that it is the leader, and nobody assigns the partitions that are added later.
    pub fn maybe_downgrade(&mut self, cluster: &dyn ClusterView, cx: &mut Context, now: Now) -> Option<ClassicGroup> {
        let generation = self.members.values().next()?.current.epoch;
        let is_ready = |member: &ConsumerMember| {
            // Java's cooperative assignor disregards the partitions of a member whose last SyncGroup had an older generation.
            let knows_generation = member.current.epoch == generation && member.sync_until_ms.is_none();
            member.info.classic.is_some() && (knows_generation || cx.config.planted.downgrade_early.is_on())
        };
        let bytes = || self.bytes() + self.members.keys().map(|id| key_bytes(&self.id, id)).sum::<usize>();
        let fits = || self.members.len() <= cx.config.size_max && bytes() <= MEMBERS_BYTES_MAX;
        if !(cx.config.migration.downgrades() && self.members.values().all(is_ready) && fits()) {
            return None;
        }
        self.on_removed(cx);
        let mut classic = self.to_classic_group(generation, cluster, now);
        let mut records = self.tombstones();
        records.push(classic.record_before_rebalance());
        tracing::info!(group = self.id, members = classic.members.len(), "consumer group becomes a classic group");
        cx.write_group(&self.id, records);
        classic.set_timer(classic.next_deadline(), cx);
        classic.rebalance(cx, now);
        Some(classic)
    }

    fn to_classic_group(&self, generation: i32, cluster: &dyn ClusterView, now: Now) -> ClassicGroup {
        let mut classic = ClassicGroup::new(&self.id, now);
        classic.set_state(GroupState::Stable, now);
        classic.protocol_type = Some(CONSUMER_PROTOCOL.to_owned());
        classic.generation = generation;
        for (id, member) in &self.members {
            classic.add_member(id.clone(), to_classic(member, cluster));
        }
        classic.protocol = classic.select_protocol();
        classic.update_consumed_topics();
        classic
    }
}

// DIFFERS: A downgrade records the partitions that each member owns. Kafka records the target assignment, so a second
// upgrade can give another member a partition that has yet to be revoked.
fn to_classic(member: &ConsumerMember, cluster: &dyn ClusterView) -> Member {
    let info = member.info.classic.as_ref().expect("only classic members remain");
    let mut owned = Partitions::new();
    for (topic, partitions) in member.current.assigned.iter().chain(&member.current.revoking) {
        owned.entry(*topic).or_default().extend(partitions.keys());
    }
    let version = info.protocols.first().map_or(0, |(_, metadata)| protocol_version(metadata));
    Member {
        instance: member.info.instance.clone(),
        client: member.info.client.clone(),
        rebalance_timeout_ms: i64::from(member.info.rebalance_timeout_ms),
        session_timeout_ms: i64::from(info.session_timeout_ms),
        protocols: info.protocols.clone(),
        assignment: assignment_bytes(&owned, version, cluster),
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
        false => assigned_partitions(&member.assignment, protocol, cluster, budget)?,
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

/// Fails if the assignment is malformed or has the user data of a custom assignor, which an upgrade would lose.
// DIFFERS: A group with a sticky assignor of librdkafka can be upgraded. Kafka refuses it because of the assignment's user data.
fn assigned_partitions(
    bytes: &[u8],
    assignor: &str,
    cluster: &dyn ClusterView,
    budget: &mut usize,
) -> Result<Partitions, &'static str> {
    let assignment = read_assignment(bytes).ok_or(MALFORMED)?;
    let is_built_in = ["range", "roundrobin", "sticky", "cooperative-sticky"].contains(&assignor);
    if !is_built_in && assignment.user_data.as_ref().is_some_and(|data| !data.is_empty()) {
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

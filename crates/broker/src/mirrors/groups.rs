//! Copies the offsets of the source's groups that this broker coordinates.
//!
//! The coordinator writes them itself, in the turn in which it has seen that their topics are still copies. No late request can therefore
//! overwrite a group's progress after a failover.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Poll;

use coordinator::OFFSETS_TOPIC;
use metadata::mirror::{MirrorReport, PartitionState, TopicState};
use protocol::NodeId;
use protocol::messages::{
    DescribeClusterRequest, DescribeClusterResponse, ListGroupsRequest, ListGroupsResponse, MetadataResponse,
};
use protocol::wire::Uuid;
use security::acl::Operation;

use super::Outcome;
use super::offsets::{Group, GroupOffset, Offsets};
use super::requests::{Context, ResponseSlot, Target, check_code};
use super::rounds::{Findings, Progress};
use super::source::{SourceMetadata, metadata_request};
use crate::links::{Outgoing, Peer};

const LOGGED_GROUPS_MAX: usize = 10;
const BATCH_GROUPS: usize = 200;
/// One turn matches this many bytes of ids against the mirror's patterns.
const STEP_ID_BYTES: usize = 32 << 10;
/// One turn compares and writes this many bytes of offsets, and one more group. The coordinator limits a client's unreplicated writes.
const STEP_OFFSET_BYTES: usize = 1 << 20;
/// An offset's record has this many bytes besides its names and its metadata.
const OFFSET_BYTES: usize = 64;

/// A group's offsets in both clusters.
struct Difference {
    group: Group,
    source: Offsets,
    local: Offsets,
}

/// The entries of a phase belong to its responses, in the same order.
enum Phase {
    /// Each broker has its listing between two responses with the leaders of the offsets topic. The last response has the user's rights.
    Listing(BTreeMap<NodeId, Peer>),
    /// The source returns the groups' offsets.
    Reading(Vec<Group>),
    /// Each group has the source's offsets, and this broker returns its own.
    Comparing(Vec<(Group, Offsets)>),
    /// All brokers report how far their copies have come.
    Bounding(Vec<Difference>),
    /// Each group has the topics in which it is behind the source.
    Writing(Vec<(Group, Vec<String>)>),
}

pub(super) struct GroupSync {
    phase: Phase,
    responses: Vec<ResponseSlot>,
    /// The listed groups that are not read yet, by their coordinator on the source.
    listings: Vec<(Target, Vec<Group>)>,
    /// The source's responses that are not compared yet.
    backlog: VecDeque<(Group, ResponseSlot)>,
    /// The time of the last step. A turn takes one step at most.
    step_ms: i64,
    /// The first problem. The other groups are still copied.
    problem: Option<String>,
    /// Unchanged offsets are written too, or they could expire right after a failover. Those of share groups do not expire.
    renews: bool,
}

/// Returns the id of a topic that this mirror is copying.
fn copied_topic(name: &str, cx: &Context<'_>) -> Option<Uuid> {
    let id = *cx.world.image.topic_ids.get(name)?;
    let topic = cx.world.image.mirrors.topics.get(&id)?;
    (topic.mirror == cx.mirror && topic.state == TopicState::Mirroring).then_some(id)
}

fn is_coordinator(group: &str, cx: &mut Context<'_>) -> Result<bool, String> {
    let Some(shards) = cx.world.image.topic(OFFSETS_TOPIC) else {
        if !matches!(cx.outcomes.last(), Some(Outcome::CreateOffsetsTopic)) {
            cx.outcomes.push(Outcome::CreateOffsetsTopic);
        }
        return Err(format!("this cluster has no topic {OFFSETS_TOPIC} yet; see offsets.topic.replication.factor"));
    };
    let shard = shards.partitions.get(&coordinator::partition_of(group, shards.partition_count()));
    let shard = shard
        .filter(|shard| shard.has_leader())
        .ok_or_else(|| format!("a partition of {OFFSETS_TOPIC} has no leader"))?;
    Ok(shard.leader == cx.world.config.node_id)
}

/// The source silently leaves out groups unless the user may describe the cluster. Some services do not tell a user's rights.
fn check_rights(slot: &ResponseSlot) -> Result<(), String> {
    match slot.decode::<DescribeClusterResponse<'_>>().map(|response| response.cluster_authorized_operations) {
        Ok(rights @ 0..) if rights & 1 << Operation::Describe as i32 == 0 => {
            Err("the source may hide groups; the mirror's user needs Describe on the cluster, unless groups.include is empty".to_owned())
        }
        _ => Ok(()),
    }
}

/// No broker lists the groups of a partition that is offline or moving, so all brokers must name the same leaders before and after their
/// listings. The topic has no partitions in a response if it is missing or hidden.
fn check_coordinators<'a>(
    slots: impl Iterator<Item = &'a ResponseSlot>,
    brokers: &BTreeMap<NodeId, Peer>,
) -> Result<(), String> {
    let mut first = None;
    for slot in slots {
        let response: MetadataResponse<'_> = slot.decode()?;
        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let leaders = BTreeSet::from_iter(partitions.map(|p| (p.partition_index, NodeId(p.leader_id), p.leader_epoch)));
        if let Some((number, ..)) = leaders.iter().find(|(_, leader, _)| !brokers.contains_key(leader)) {
            return Err(format!("the source's {OFFSETS_TOPIC}-{number} has no leader"));
        } else if *first.get_or_insert_with(|| leaders.clone()) != leaders {
            return Err(format!("the source's brokers disagree about the leaders of {OFFSETS_TOPIC}"));
        }
    }
    Ok(())
}

fn has_offset(offsets: &Offsets, topic: &str, partition: i32, wanted: &GroupOffset) -> bool {
    let found = offsets.get(topic).and_then(|partitions| partitions.get(&partition));
    found.is_some_and(|found| (found.offset, &found.metadata) == (wanted.offset, &wanted.metadata))
}

/// Whether a share partition may have completed records beyond its start offset. The source's group may still need those.
fn may_have_progress(local: &Offsets, topic: &str, partition: i32, report: &MirrorReport) -> bool {
    let found = local.get(topic).and_then(|partitions| partitions.get(&partition));
    let copy = report.topics.get(topic).and_then(|topic| topic.partitions.get(&partition));
    found.zip(copy).is_some_and(|(found, copy)| found.offset + found.lag.max(0) < copy.high_watermark.0)
}

fn retain(offsets: &mut Offsets, mut keeps: impl FnMut(&str, i32, &mut GroupOffset) -> bool) {
    offsets.retain(|topic, partitions| {
        partitions.retain(|partition, offset| keeps(topic, *partition, offset));
        !partitions.is_empty()
    });
}

impl GroupSync {
    pub fn begin(source: &SourceMetadata, renews: bool, cx: &mut Context<'_>) -> Self {
        let (brokers, mut responses) = (source.brokers.clone(), Vec::new());
        let leaders = || metadata_request(Some(vec![OFFSETS_TOPIC.to_owned()]));
        for peer in brokers.values() {
            let requests = [leaders(), Outgoing::new(ListGroupsRequest::default()), leaders()];
            responses.extend(requests.map(|request| cx.ask(Target::Source(peer.clone()), request)));
        }
        let rights = DescribeClusterRequest { include_cluster_authorized_operations: true, ..Default::default() };
        responses
            .extend(brokers.values().next().map(|peer| cx.ask(Target::Source(peer.clone()), Outgoing::new(rights))));
        let (listings, backlog, problem) = Default::default();
        GroupSync { phase: Phase::Listing(brokers), responses, listings, backlog, step_ms: i64::MIN, problem, renews }
    }

    pub fn next_deadline(&self) -> i64 {
        if self.responses.is_empty() { self.step_ms + 1 } else { i64::MAX }
    }

    pub fn poll(&mut self, findings: &mut Findings, cx: &mut Context<'_>) -> Progress {
        if !self.responses.iter().all(ResponseSlot::is_filled) {
            return Poll::Pending;
        }
        let responses = std::mem::take(&mut self.responses);
        match std::mem::replace(&mut self.phase, Phase::Writing(Vec::new())) {
            Phase::Listing(brokers) => {
                let (listings, rights) = responses.as_chunks();
                self.note(rights.iter().try_for_each(check_rights));
                for (peer, [_, slot, _]) in brokers.values().zip(listings) {
                    let result = self.enqueue(Target::Source(peer.clone()), slot);
                    self.note(result);
                }
                self.note(check_coordinators(listings.iter().flat_map(|[before, _, after]| [before, after]), &brokers));
            }
            Phase::Reading(groups) => self.backlog.extend(groups.into_iter().zip(responses)),
            Phase::Comparing(groups) => self.compare(groups, &responses, cx),
            Phase::Bounding(differences) => self.write(differences, &responses, cx),
            Phase::Writing(groups) => {
                for ((group, behind), slot) in groups.into_iter().zip(&responses) {
                    let result = group.write_result(slot).map_err(|why| {
                        findings.refused_groups.extend(
                            (findings.refused_groups.len() < LOGGED_GROUPS_MAX)
                                .then(|| (group.id.clone(), why.clone())),
                        );
                        format!(
                            "this cluster refuses those of a group ({why}), which the log of broker {} names",
                            cx.world.config.node_id
                        )
                    });
                    findings
                        .active_groups
                        .extend((self.note(result) == Some(false) && !behind.is_empty()).then_some((group.id, behind)));
                }
            }
        }
        if self.responses.is_empty() && cx.now_ms() > self.step_ms {
            if self.backlog.is_empty() { self.read_source(cx) } else { self.read_local(cx) }
        }
        let is_over = self.responses.is_empty() && self.listings.is_empty() && self.backlog.is_empty();
        if is_over { Poll::Ready(self.problem.take().map_or(Ok(()), Err)) } else { Poll::Pending }
    }

    fn note<T>(&mut self, result: Result<T, String>) -> Option<T> {
        result.map_err(|why| self.problem.get_or_insert(why)).ok()
    }

    fn enqueue(&mut self, broker: Target, slot: &ResponseSlot) -> Result<(), String> {
        let failed = |why| format!("the source does not list all groups ({why})");
        let response: ListGroupsResponse<'_> = slot.decode().map_err(failed)?;
        let groups = response.groups.iter().rev().map(|listed| Group {
            id: listed.group_id.to_string(),
            is_share: listed.group_type.eq_ignore_ascii_case("share"),
        });
        self.listings.push((broker, groups.collect()));
        check_code(response.error_code).map_err(failed)
    }

    fn read_source(&mut self, cx: &mut Context<'_>) {
        let (mut groups, mut bytes) = (Vec::new(), 0);
        while groups.len() < BATCH_GROUPS
            && bytes < STEP_ID_BYTES
            && let Some((source, mut listed)) = self.listings.pop()
        {
            let Some(group) = listed.pop() else { continue };
            bytes += group.id.len() + 1;
            if self.note(cx.settings.groups.contains(&group.id)) == Some(true)
                && self.note(is_coordinator(&group.id, cx)) == Some(true)
            {
                self.responses.push(cx.ask(source.clone(), group.read_request()));
                groups.push(group);
            }
            // The source's brokers take turns, so that they work in parallel.
            self.listings.insert(0, (source, listed));
        }
        (self.phase, self.step_ms) = (Phase::Reading(groups), cx.now_ms());
    }

    fn read_local(&mut self, cx: &mut Context<'_>) {
        let (mut groups, mut bytes) = (Vec::new(), 0);
        while bytes < STEP_OFFSET_BYTES
            && let Some((group, slot)) = self.backlog.pop_front()
        {
            let failed = |why| {
                format!(
                    "the source does not return those of a group ({why}); the mirror's user needs Describe on each group that groups.include selects"
                )
            };
            let mut source = self.note(group.read_result(&slot).map_err(failed)).unwrap_or_default();
            for (topic, offsets) in &source {
                bytes += offsets
                    .values()
                    .map(|of| OFFSET_BYTES + group.id.len() + topic.len() + of.metadata.len())
                    .sum::<usize>();
            }
            source.retain(|topic, _| copied_topic(topic, cx).is_some());
            if !source.is_empty() {
                self.responses.push(cx.ask(Target::Broker(cx.world.config.node_id), group.read_request()));
                groups.push((group, source));
            }
        }
        (self.phase, self.step_ms) = (Phase::Comparing(groups), cx.now_ms());
    }

    fn compare(&mut self, groups: Vec<(Group, Offsets)>, responses: &[ResponseSlot], cx: &mut Context<'_>) {
        let mut differences = Vec::new();
        for ((group, mut source), slot) in groups.into_iter().zip(responses) {
            let failed = |why| format!("this cluster does not return those of a group ({why})");
            let Some(local) = self.note(group.read_result(slot).map_err(failed)) else { continue };
            let keeps_all = self.renews || group.is_share;
            retain(&mut source, |topic, partition, offset| keeps_all || !has_offset(&local, topic, partition, offset));
            differences.extend((!source.is_empty()).then_some(Difference { group, source, local }));
        }
        if !differences.is_empty() {
            self.responses = cx.ask_for_reports();
        }
        self.phase = Phase::Bounding(differences);
    }

    fn write(&mut self, differences: Vec<Difference>, responses: &[ResponseSlot], cx: &mut Context<'_>) {
        let (report, mut groups) = (cx.merge_reports(responses), Vec::new());
        for Difference { group, mut source, local } in differences {
            retain(&mut source, |topic, partition, offset| {
                let renews =
                    if group.is_share { may_have_progress(&local, topic, partition, &report) } else { self.renews };
                let stored = local.get(topic).and_then(|all| all.get(&partition)).map(|found| found.offset);
                let is_bounded = copied_topic(topic, cx)
                    .and_then(|id| self.note(bound(offset, stored, (topic, id), partition, &report)));
                is_bounded == Some(true) && (renews || !has_offset(&local, topic, partition, offset))
            });
            if !source.is_empty() {
                let at = |topic: &str, partition| Some(local.get(topic)?.get(partition)?.offset);
                let behind = source
                    .iter()
                    .filter(|(topic, all)| all.iter().any(|(p, of)| at(topic, p).unwrap_or(0) < of.offset));
                let behind = behind.map(|(topic, _)| topic.clone()).collect();
                self.responses.push(cx.ask(Target::Broker(cx.world.config.node_id), group.write_request(source)));
                groups.push((group, behind));
            }
        }
        self.phase = Phase::Writing(groups);
    }
}

/// Moves an offset into the committed part of the copy. Returns false if the source's offsets may belong to other records.
fn bound(
    of: &mut GroupOffset,
    local: Option<i64>,
    (topic, id): (&str, Uuid),
    partition: i32,
    report: &MirrorReport,
) -> Result<bool, String> {
    let topic = report.topics.get(topic).filter(|topic| topic.id == id);
    let is_known = |state| !matches!(state, PartitionState::Unknown | PartitionState::Connecting);
    let copy = topic.and_then(|topic| topic.partitions.get(&partition)).filter(|copy| is_known(copy.state));
    let copy = copy.ok_or("a partition is not being copied at the moment")?;
    // The commit's epoch has ended within the copy, so the source has lost its records. The copy's end would skip their replacements.
    // An earlier commit is safe. Without one, a consumer needs the epoch to find the divergence, as on the source.
    if of.offset > copy.high_watermark.0 && (0..copy.last_epoch.0).contains(&of.leader_epoch) {
        return Ok(copy.state == PartitionState::Mirroring && local.is_none_or(|local| local == of.offset));
    }
    let offset = of.offset.max(copy.log_start.0).min(copy.high_watermark.0);
    // A consumer checks its offset against that epoch's end in the log.
    if offset != of.offset || of.leader_epoch > copy.last_epoch.0 {
        (of.offset, of.leader_epoch) = (offset, -1);
    }
    Ok(copy.state == PartitionState::Mirroring)
}

#[cfg(test)]
mod tests {
    use metadata::mirror::{PartitionReport, TopicReport};
    use protocol::{LeaderEpoch, Offset};

    use super::*;

    #[test]
    fn a_commit_in_lost_records_does_not_move_to_the_end_of_their_replacements() {
        let (state, high_watermark, last_epoch) = (PartitionState::Mirroring, Offset(60), LeaderEpoch(2));
        let copy = PartitionReport { state, high_watermark, last_epoch, ..Default::default() };
        let topic = TopicReport { id: Uuid::ZERO, partitions: [(0, copy)].into(), ..Default::default() };
        let report = MirrorReport { topics: [("t".to_owned(), topic)].into(), ..Default::default() };
        let copied = |(leader_epoch, local)| {
            let mut commit = GroupOffset { offset: 110, leader_epoch, metadata: String::new(), lag: -1 };
            bound(&mut commit, local, ("t", Uuid::ZERO), 0, &report).expect("a known copy").then_some(commit.offset)
        };
        let commits = [(0, Some(10)), (0, None), (0, Some(110)), (2, None), (-1, Some(10))];
        assert_eq!(commits.map(copied), [None, Some(110), Some(110), Some(60), Some(60)]);
    }
}

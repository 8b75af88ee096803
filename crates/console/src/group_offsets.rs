//! Asks a coordinator for its groups, their offsets and the topics that their members read. Whatever it does not return is
//! marked as unknown.

use std::collections::{BTreeMap, BTreeSet};

use protocol::api::ApiKey;
use protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use protocol::messages::{
    ConsumerGroupDescribeRequest, DescribeGroupsRequest, DescribeShareGroupOffsetsRequest, ListGroupsRequest,
    OffsetFetchRequest, StreamsGroupDescribeRequest,
};
use protocol::wire::Str;
use tools::client::groups::{Committed, assigned_topics, lacks_assignments, subscribed_topics};
use tools::client::lag::{Position, Positions};
use tools::client::{Client, Target};

/// One request names this many groups, so that it occupies the coordinator only briefly.
const GROUPS_AT_ONCE: usize = 200;

/// Results by group. A group with an error has no entry, and a failed request has no map.
type ByGroup<T> = Option<BTreeMap<String, T>>;

#[derive(Default)]
pub struct Group {
    pub name: String,
    pub state: String,
    pub kind: String,
    pub coordinator: i32,
    pub positions: Positions,
    /// The topics in which the group has a position or an assignment.
    pub topics: BTreeSet<String>,
    /// The coordinator has not returned the offsets, or the visitor may not see them.
    pub lacks_offsets: bool,
    /// The group may read more topics than `topics`.
    pub lacks_topics: bool,
}

impl Group {
    pub fn new(name: &str, state: &str, kind: &str, coordinator: i32) -> Group {
        Group { name: name.into(), state: state.into(), kind: kind.into(), coordinator, ..Default::default() }
    }

    pub fn is_share(&self) -> bool {
        self.kind.eq_ignore_ascii_case("share")
    }
}

/// Returns the node's groups whose names contain `part`.
pub fn coordinated_groups(client: &mut Client, node: i32, part: &str) -> Option<Vec<Group>> {
    let answer = client.once(Target::Broker(node), |_| ListGroupsRequest::default()).ok()?;
    let listed = answer.get().ok().filter(|listing| listing.error_code == 0)?.groups;
    let listed = listed.iter().filter(|group| group.group_id.contains(part));
    let mut groups: Vec<Group> =
        listed.map(|group| Group::new(&group.group_id, &group.group_state, &group.group_type, node)).collect();
    load_offsets(client, node, &mut groups);
    // The offsets of a share group already name every assigned partition.
    for (kinds, ask) in [
        (&["classic", ""][..], classic_topics as fn(&mut Client, i32, &[Str<'_>]) -> ByGroup<Vec<String>>),
        (&["consumer"], consumer_topics),
        (&["streams"], streams_topics),
    ] {
        // A streams group keeps its topology without members.
        let has_topics = |group: &Group| group.state != "Empty" || kinds == ["streams"];
        let is_wanted = |group: &&mut Group| has_topics(group) && kinds.contains(&&*group.kind.to_lowercase());
        let ask = |names: &[Str<'_>]| ask(client, node, names);
        in_batches(groups.iter_mut().filter(is_wanted), ask, |group, topics| {
            group.lacks_topics = topics.is_none();
            group.topics.extend(topics.into_iter().flatten());
        });
    }
    limit_topics(&mut groups);
    Some(groups)
}

/// Members can subscribe to any number of topics that do not exist, and the page asks for each. The groups with the most give way.
fn limit_topics(groups: &mut [Group]) {
    const NAME_BYTES_MAX: usize = 1 << 20;
    let (mut names, mut bytes) = (BTreeSet::new(), 0);
    let mut by_size = Vec::from_iter(groups);
    by_size.sort_by_key(|group| group.topics.len());
    for group in by_size {
        let new = || group.topics.iter().filter(|name| !names.contains(*name));
        let more: usize = new().map(|name| 32 + name.len()).sum();
        if bytes + more <= NAME_BYTES_MAX {
            bytes += more;
            names.extend(Vec::from_iter(new().cloned()));
        } else {
            let count = group.topics.len();
            group.topics = group.positions.keys().map(|(topic, _)| topic.clone()).collect();
            group.lacks_topics |= group.topics.len() < count;
        }
    }
}

pub fn load_offsets(client: &mut Client, node: i32, groups: &mut [Group]) {
    let store = |group: &mut Group, positions: Option<Positions>| {
        (group.lacks_offsets, group.positions) = (positions.is_none(), positions.unwrap_or_default());
        group.topics = group.positions.keys().map(|(topic, _)| topic.clone()).collect();
    };
    in_batches(groups.iter_mut().filter(|group| !group.is_share()), |names| commits(client, node, names), store);
    in_batches(groups.iter_mut().filter(|group| group.is_share()), |names| share_offsets(client, node, names), store);
}

/// After a failed request, the remaining groups get no result, because each further request could wait for its timeout.
fn in_batches<'a, T>(
    groups: impl Iterator<Item = &'a mut Group>,
    mut ask: impl FnMut(&[Str<'_>]) -> ByGroup<T>,
    store: impl Fn(&mut Group, Option<T>),
) {
    let mut is_answering = true;
    for batch in groups.collect::<Vec<_>>().chunks_mut(GROUPS_AT_ONCE) {
        let names: Vec<Str<'_>> = batch.iter().map(|group| group.name.as_str().into()).collect();
        let mut found = is_answering.then(|| ask(&names)).flatten();
        is_answering = found.is_some();
        for group in batch {
            let result = found.as_mut().and_then(|found| found.remove(&group.name));
            store(group, result);
        }
    }
}

/// A response names each topic once, but the page keeps up to four copies of the name for each partition. The meter counts eight
/// times the bytes.
fn admit_names(client: &Client, bytes: usize) -> Option<()> {
    client.settings.meter.as_ref().map_or(Some(()), |meter| meter.admit(ApiKey::OffsetFetch, bytes / 2).ok())
}

fn commits(client: &mut Client, node: i32, names: &[Str<'_>]) -> ByGroup<Positions> {
    let wanted =
        names.iter().cloned().map(|group_id| OffsetFetchRequestGroup { group_id, topics: None, ..Default::default() });
    let build = |_: i16| OffsetFetchRequest { groups: wanted.clone().collect(), ..Default::default() };
    let answer = client.once(Target::Broker(node), build).ok()?;
    let groups = answer.get().ok()?.groups;
    let topics = groups.iter().flat_map(|group| &group.topics);
    admit_names(client, topics.map(|topic| topic.name.len() * topic.partitions.len()).sum())?;
    let groups = groups.into_iter().filter(|group| group.error_code == 0).map(|group| {
        let partitions = group.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |p| (topic, p)));
        let positions = partitions.map(|(topic, p)| {
            let position = match (p.error_code, p.committed_offset) {
                (0, offset @ 0..) => Position::Committed(Committed { offset, leader_epoch: p.committed_leader_epoch }),
                (0, _) => Position::Uncommitted,
                _ => Position::Unavailable,
            };
            ((topic.name.to_string(), p.partition_index), position)
        });
        (group.group_id.to_string(), positions.collect())
    });
    Some(groups.collect())
}

/// A coordinator describes a limited number of partitions at a time, so the remaining groups need further requests.
fn share_offsets(client: &mut Client, node: i32, names: &[Str<'_>]) -> ByGroup<Positions> {
    let (mut all, mut names) = (BTreeMap::new(), names.to_vec());
    while !names.is_empty() {
        let some = some_share_offsets(client, node, &names)?;
        let count = names.len();
        names.retain(|name| !some.contains_key(name.as_ref()));
        all.extend(some);
        if names.len() == count {
            break;
        }
    }
    Some(all)
}

/// The coordinator waits for the partitions' leaders, so a frozen one makes this request time out.
fn some_share_offsets(client: &mut Client, node: i32, names: &[Str<'_>]) -> ByGroup<Positions> {
    let wanted = names.iter().cloned();
    let wanted =
        wanted.map(|group_id| DescribeShareGroupOffsetsRequestGroup { group_id, topics: None, ..Default::default() });
    let build = |_: i16| DescribeShareGroupOffsetsRequest { groups: wanted.clone().collect(), ..Default::default() };
    let answer = client.once(Target::Broker(node), build).ok()?;
    let groups = answer.get().ok()?.groups;
    let topics = groups.iter().flat_map(|group| &group.topics);
    admit_names(client, topics.map(|topic| topic.topic_name.len() * topic.partitions.len()).sum())?;
    let groups = groups.into_iter().filter(|group| group.error_code == 0).map(|group| {
        let partitions = group.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |p| (topic, p)));
        let positions = partitions.map(|(topic, p)| {
            let position = match (p.error_code, p.start_offset) {
                (0, start_offset @ 0..) => Position::Shared { start_offset, lag: Some(p.lag).filter(|lag| *lag >= 0) },
                (0, _) => Position::Uncommitted,
                _ => Position::Unavailable,
            };
            ((topic.topic_name.to_string(), p.partition_index), position)
        });
        (group.group_id.to_string(), positions.collect())
    });
    Some(groups.collect())
}

fn classic_topics(client: &mut Client, node: i32, names: &[Str<'_>]) -> ByGroup<Vec<String>> {
    let build = |_: i16| DescribeGroupsRequest { groups: names.to_vec(), ..Default::default() };
    let answer = client.once(Target::Broker(node), build).ok()?;
    let groups =
        answer.get().ok()?.groups.into_iter().filter(|g| g.error_code == 0 && !lacks_assignments(&g.group_state));
    let topics = groups.map(|group| {
        let members = group.members.iter().filter(|_| group.protocol_type == "consumer");
        let assigned = members.clone().flat_map(|member| assigned_topics(&member.member_assignment));
        let subscribed = members.flat_map(|member| subscribed_topics(&member.member_metadata));
        let topics: BTreeSet<String> = assigned.map(|topic| topic.topic.to_string()).chain(subscribed).collect();
        (group.group_id.to_string(), Vec::from_iter(topics))
    });
    Some(topics.collect())
}

fn consumer_topics(client: &mut Client, node: i32, names: &[Str<'_>]) -> ByGroup<Vec<String>> {
    let build = |_: i16| ConsumerGroupDescribeRequest { group_ids: names.to_vec(), ..Default::default() };
    let answer = client.once(Target::Broker(node), build).ok()?;
    let groups = answer.get().ok()?.groups.into_iter();
    let topics = groups.filter(|group| group.error_code == 0 && !lacks_assignments(&group.group_state)).map(|group| {
        let assignments = group.members.iter().flat_map(|member| [&member.assignment, &member.target_assignment]);
        let assigned = assignments.flat_map(|assignment| &assignment.topic_partitions).map(|topic| &topic.topic_name);
        let subscribed = group.members.iter().flat_map(|member| &member.subscribed_topic_names);
        let topics: BTreeSet<&Str<'_>> = assigned.chain(subscribed).collect();
        (group.group_id.to_string(), topics.into_iter().map(Str::to_string).collect())
    });
    Some(topics.collect())
}

fn streams_topics(client: &mut Client, node: i32, names: &[Str<'_>]) -> ByGroup<Vec<String>> {
    let build = |_: i16| StreamsGroupDescribeRequest { group_ids: names.to_vec(), ..Default::default() };
    let answer = client.once(Target::Broker(node), build).ok()?;
    let topics = answer.get().ok()?.groups.into_iter().filter(|group| group.error_code == 0).map(|group| {
        let parts = group.topology.iter().flat_map(|topology| topology.subtopologies.iter().flatten());
        let inputs = parts.flat_map(|part| {
            part.source_topics.iter().chain(part.repartition_source_topics.iter().map(|topic| &topic.name))
        });
        (group.group_id.to_string(), inputs.map(|name| name.to_string()).collect())
    });
    Some(topics.collect())
}

//! Keeps groups from skipping records when a log continues with another cluster's. No failure here may hold up a failover.

use std::collections::BTreeMap;

use metadata::mirror::MirrorReport;
use metadata::mirror::settings::Selection;

use super::Cluster;
use super::output::{grouped, listed, warn};
use crate::client::consumer::{LATEST, TopicPartition};
use crate::client::groups::{Committer, CoordinatorKind, GroupListing, OFFSETS_TOPIC};
use crate::client::{Client, ClientError};
use crate::terminal::Terminal;

const THREADS_MAX: usize = 16;
const GROUPS_PER_THREAD_MIN: usize = 8;

pub type Offsets = BTreeMap<TopicPartition, i64>;

fn is_share(group: &GroupListing) -> bool {
    group.protocol_type == "share"
}

fn has_members(group: &GroupListing) -> bool {
    !["empty", "dead"].contains(&group.state.to_lowercase().as_str())
}

/// Fails if a coordinator may be offline, because no broker lists its groups.
fn require_coordinators(client: &mut Client) -> Result<(), String> {
    match client.may_have_offline_coordinators(CoordinatorKind::Group) {
        Ok(false) => Ok(()),
        Ok(true) => Err(format!("a partition of {OFFSETS_TOPIC} may have no leader on this listener")),
        Err(error) => Err(format!("the group coordinators cannot be checked: {error}")),
    }
}

fn list_all_groups(client: &mut Client) -> Result<Vec<GroupListing>, String> {
    let groups = client.list_groups(&[], &[]).map_err(|error| format!("the groups cannot be listed: {error}"))?;
    require_coordinators(client).map(|()| groups)
}

/// The committed offsets of a cluster's groups.
pub struct GroupOffsets(Vec<(GroupListing, Offsets)>);

impl GroupOffsets {
    /// Warns of the groups that it cannot read.
    pub fn read(client: &mut Client, terminal: &mut Terminal<'_>) -> GroupOffsets {
        let (offsets, gaps) = GroupOffsets::read_available(client);
        gaps.iter().for_each(|gap| warn(terminal, gap));
        offsets
    }

    /// Fails unless all groups are known and can be lowered to `limits`, because a truncation there makes the others skip records.
    pub fn read_for_truncation(
        cluster: &mut Cluster,
        mirror: &MirrorReport,
        limits: &Offsets,
    ) -> Result<GroupOffsets, String> {
        // The later checks would wait for an offline coordinator until they time out.
        require_coordinators(&mut cluster.client)?;
        require_stable(cluster, mirror, None)?;
        require_lowerable(&mut cluster.client, limits)?;
        let (offsets, gaps) = GroupOffsets::read_available(&mut cluster.client);
        gaps.into_iter().next().map_or(Ok(offsets), Err)
    }

    /// Also returns a sentence for each cause of missing groups.
    fn read_available(client: &mut Client) -> (GroupOffsets, Vec<String>) {
        let groups = match client.list_groups(&[], &[]) {
            Ok(groups) => groups,
            Err(error) => return (GroupOffsets(Vec::new()), vec![format!("the groups were not checked: {error}")]),
        };
        let unlisted = require_coordinators(client).err().map(|why| format!("some groups were not checked: {why}"));
        let (mut found, mut failures) = (Vec::new(), Vec::new());
        for (result, group) in ask_each(client, &groups, offsets_of).into_iter().zip(groups) {
            match result {
                Ok(offsets) => found.push((group, offsets)),
                Err(error) => failures.push((group.group_id, error.to_string())),
            }
        }
        let unread = grouped(failures).into_iter().map(|line| format!("these groups were not checked: {line}"));
        (GroupOffsets(found), unlisted.into_iter().chain(unread).collect())
    }

    /// Returns the groups that have members, and offsets in a mirror's topics.
    pub fn active_on(&self, mirror: &MirrorReport) -> Vec<&str> {
        let reads = |offsets: &Offsets| offsets.keys().any(|(topic, _)| mirror.topics.contains_key(topic));
        let active = self.0.iter().filter(|(group, offsets)| has_members(group) && reads(offsets));
        active.map(|(group, _)| group.group_id.as_str()).collect()
    }

    /// Lowers the offsets that lie above `limits`. If the logs are about to be truncated there, it resets every share partition, because
    /// that may have acknowledged records beyond its start offset. An error names the groups that keep their offsets.
    pub fn lower(
        self,
        client: &mut Client,
        limits: &Offsets,
        truncates: bool,
        terminal: &mut Terminal<'_>,
    ) -> Result<(), String> {
        let (mut lowered, mut failures) = (Vec::new(), Vec::new());
        for (group, offsets) in self.0 {
            let resets = truncates && is_share(&group);
            let limit = |(key, offset): (_, i64)| {
                limits.get(&key).filter(|limit| resets || **limit < offset).map(|limit| (key, offset.min(*limit)))
            };
            let offsets: Offsets = offsets.into_iter().filter_map(limit).collect();
            match (!offsets.is_empty()).then(|| commit(client, &group, &offsets)) {
                Some(Ok(())) => lowered.push(group.group_id),
                Some(Err(why)) => failures.push((group.group_id, why)),
                None => {}
            }
        }
        if !lowered.is_empty() {
            terminal.row(format_args!("These groups no longer have progress beyond the cut: {}.", listed(lowered)));
        }
        match grouped(failures).join("; ") {
            lines if lines.is_empty() => Ok(()),
            lines => Err(format!("these groups may have read beyond the cut, and can skip records: {lines}")),
        }
    }
}

/// Fails while a group that reads these partitions has members, because its offsets cannot be lowered then. A restarted cluster keeps
/// dead members for their session timeout.
fn require_lowerable(client: &mut Client, limits: &Offsets) -> Result<(), String> {
    let mut groups = list_all_groups(client)?;
    groups.retain(|group| has_members(group) && !limits.is_empty());
    let results = ask_each(client, &groups, |client, group| {
        let mut keys = Vec::from_iter(offsets_of(client, group)?.into_keys());
        // A member may not have committed yet.
        if group.protocol_type == "consumer" {
            keys.extend(
                client.describe_group(&group.group_id)?.members.into_iter().flat_map(|member| member.assignment),
            );
        }
        Ok(keys.iter().any(|key| limits.contains_key(key)))
    });
    let mut readers = Vec::new();
    for (GroupListing { group_id: id, .. }, result) in groups.iter().zip(results) {
        readers.extend(result.map_err(|error| format!("group {id}: {error}"))?.then_some(id));
    }
    match readers.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "these groups may have read beyond the cut, and their members must stop or time out: {}",
            listed(readers)
        )),
    }
}

/// Fails while a transaction has offsets for a mirror's topics, because its output may go to other topics. `None` selects all groups.
pub fn require_stable(
    cluster: &mut Cluster,
    mirror: &MirrorReport,
    selection: Option<Selection>,
) -> Result<(), String> {
    let keys = Vec::from_iter(mirror.partitions().map(|(name, number, _)| (name.to_owned(), number)));
    if selection.as_ref().is_some_and(Selection::is_empty) || keys.is_empty() || has_stable_offsets_topic(cluster)? {
        return Ok(());
    }
    let mut groups = list_all_groups(&mut cluster.client)?;
    groups.retain(|group| {
        !is_share(group) && selection.as_ref().is_none_or(|selection| selection.contains(&group.group_id) != Ok(false))
    });
    let results =
        ask_each(&mut cluster.client, &groups, |client, group| client.has_pending_offsets(&group.group_id, &keys));
    for (GroupListing { group_id: id, .. }, result) in groups.iter().zip(results) {
        if result.map_err(|error| format!("group {id}: {error}"))? {
            return Err(format!("a transaction with offsets of the group {id} is open"));
        }
    }
    Ok(())
}

/// Whether the user can see that no transaction has offsets of any group. This saves a request for each group while producers wait.
fn has_stable_offsets_topic(cluster: &mut Cluster) -> Result<bool, String> {
    let numbers = cluster.topics()?.remove(OFFSETS_TOPIC).into_iter().flat_map(|topic| topic.partitions.into_keys());
    let wanted = Vec::from_iter(numbers.map(|number| ((OFFSETS_TOPIC.to_owned(), number), LATEST)));
    let [latest, stable] = [false, true].map(|read_committed| cluster.client.offsets(&wanted, read_committed));
    let ends = |key| [&latest, &stable].map(|found| Some(found.get(key)?.as_ref().ok()?.offset));
    Ok(!wanted.is_empty()
        && wanted.iter().all(|(key, _)| matches!(ends(key), [Some(latest), Some(stable)] if stable >= latest)))
}

/// Each group takes two round trips, so many groups get several connections. One timeout fails the rest of its thread's groups.
fn ask_each<T: Send>(
    client: &mut Client,
    groups: &[GroupListing],
    ask: impl Fn(&mut Client, &GroupListing) -> Result<T, ClientError> + Sync,
) -> Vec<Result<T, ClientError>> {
    let ask_all = &|client: &mut Client, groups: &[GroupListing]| {
        let mut results = Vec::new();
        for group in groups {
            results.push(match results.last() {
                Some(Err(error @ ClientError::Timeout(_))) => Err(error.clone()),
                _ => ask(client, group),
            });
        }
        results
    };
    let mut chunks = groups.chunks(groups.len().div_ceil(THREADS_MAX).max(GROUPS_PER_THREAD_MIN));
    let first = chunks.next().unwrap_or_default();
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(chunks.map(|chunk| {
            let mut other = Client::new(client.settings.clone());
            other.metadata.brokers.clone_from(&client.metadata.brokers);
            scope.spawn(move || ask_all(&mut other, chunk))
        }));
        let mut results = ask_all(client, first);
        results.extend(threads.into_iter().flat_map(|thread| thread.join().expect("a request does not panic")));
        results
    })
}

fn offsets_of(client: &mut Client, group: &GroupListing) -> Result<Offsets, ClientError> {
    let id = &group.group_id;
    Ok(match is_share(group) {
        true => client.share_offsets(id)?.into_iter().filter_map(|(key, at)| Some((key, at.start_offset?))).collect(),
        false => client.committed(id, None)?.into_iter().map(|(key, at)| (key, at.offset)).collect(),
    })
}

fn commit(client: &mut Client, group: &GroupListing, offsets: &Offsets) -> Result<(), String> {
    let results = match is_share(group) {
        _ if has_members(group) => return Err("stop their members, and reset the offsets".to_owned()),
        true => client.alter_share_offsets(&group.group_id, offsets),
        false => client.commit(&group.group_id, &Committer::default(), offsets),
    };
    results.and_then(|results| results.into_values().collect()).map_err(|error| error.to_string())
}

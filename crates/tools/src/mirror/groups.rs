//! Keeps groups from skipping records when a log continues with another cluster's. No failure here may hold up a failover.

use std::collections::BTreeMap;

use metadata::mirror::{MirrorReport, MirrorSettings};

use super::output::{grouped, listed, warn};
use super::settings;
use crate::client::consumer::TopicPartition;
use crate::client::groups::{Committer, GroupListing};
use crate::client::{Client, ClientError};
use crate::terminal::Terminal;

pub type Offsets = BTreeMap<TopicPartition, i64>;

fn is_share(group: &GroupListing) -> bool {
    group.protocol_type == "share"
}

fn has_members(group: &GroupListing) -> bool {
    !["empty", "dead"].contains(&group.state.to_lowercase().as_str())
}

/// The committed offsets of a cluster's groups.
pub struct GroupOffsets(Vec<(GroupListing, Offsets)>);

impl GroupOffsets {
    pub fn read(client: &mut Client, terminal: &mut Terminal<'_>) -> GroupOffsets {
        let groups = client.list_groups(&[], &[]);
        let groups = groups.map_err(|error| warn(terminal, format_args!("the groups were not checked: {error}")));
        let (mut found, mut failures, mut timeout) = (Vec::new(), Vec::new(), None);
        for group in groups.unwrap_or_default() {
            match timeout.clone().map_or_else(|| offsets_of(client, &group), Err) {
                Ok(offsets) => found.push((group, offsets)),
                Err(error) => {
                    failures.push((group.group_id, error.to_string()));
                    timeout = Some(error).filter(|error| matches!(error, ClientError::Timeout(_)));
                }
            }
        }
        grouped(failures).iter().for_each(|line| warn(terminal, format_args!("these groups were not checked: {line}")));
        GroupOffsets(found)
    }

    /// Returns the groups that have members, and offsets in a mirror's topics.
    pub fn active_on(&self, mirror: &MirrorReport) -> Vec<&str> {
        let reads = |offsets: &Offsets| offsets.keys().any(|(topic, _)| mirror.topics.contains_key(topic));
        let active = self.0.iter().filter(|(group, offsets)| has_members(group) && reads(offsets));
        active.map(|(group, _)| group.group_id.as_str()).collect()
    }

    /// Fails while a group that reads these partitions has members, because its offsets cannot be lowered then. A restarted cluster keeps
    /// dead members for their session timeout.
    pub fn require_lowerable(&self, client: &mut Client, limits: &Offsets) -> Result<(), String> {
        let reads = |offsets: &Offsets| offsets.keys().any(|key| limits.contains_key(key));
        let mut ids =
            Vec::from_iter(self.0.iter().filter(|(_, offsets)| reads(offsets)).map(|(group, _)| &group.group_id));
        if !ids.is_empty() {
            let current =
                client.list_groups(&[], &[]).map_err(|error| format!("the groups cannot be listed: {error}"))?;
            ids.retain(|id| current.iter().any(|group| group.group_id == **id && has_members(group)));
        }
        match ids.is_empty() {
            true => Ok(()),
            false => Err(format!(
                "these groups may have read beyond the cut, and their members must stop or time out: {}",
                listed(ids)
            )),
        }
    }

    /// Lowers the offsets that lie above `limits`.
    pub fn lower(self, client: &mut Client, limits: &Offsets, terminal: &mut Terminal<'_>) {
        let (mut lowered, mut failures) = (Vec::new(), Vec::new());
        for (group, offsets) in self.0 {
            let limit = |(key, offset)| limits.get(&key).filter(|limit| **limit < offset).map(|limit| (key, *limit));
            let offsets: Offsets = offsets.into_iter().filter_map(limit).collect();
            match (!offsets.is_empty()).then(|| commit(client, &group, &offsets)) {
                Some(Ok(())) => lowered.push(group.group_id),
                Some(Err(why)) => failures.push((group.group_id, why)),
                None => {}
            }
        }
        if !lowered.is_empty() {
            terminal.row(format_args!("Lowered the offsets of these groups to the cut: {}.", listed(lowered)));
        }
        for line in grouped(failures) {
            warn(terminal, format_args!("these groups have offsets beyond the cut, and can skip records: {line}"));
        }
    }
}

/// Fails while a transaction has offsets for a mirror's topics, because its output may go to other topics.
pub fn require_stable(client: &mut Client, mirror: &MirrorReport) -> Result<(), String> {
    let selection = MirrorSettings::parse(&settings::stored(mirror))?.groups;
    let keys = Vec::from_iter(mirror.partitions().map(|(name, number, _)| (name.to_owned(), number)));
    if selection.is_empty() || keys.is_empty() {
        return Ok(());
    }
    let groups = client.list_groups(&[], &[]).map_err(|error| format!("the groups cannot be listed: {error}"))?;
    for GroupListing { group_id: id, .. } in
        groups.iter().filter(|group| !is_share(group) && selection.contains(&group.group_id))
    {
        if client.has_pending_offsets(id, &keys).map_err(|error| format!("group {id}: {error}"))? {
            return Err(format!("a transaction with offsets of the group {id} is open"));
        }
    }
    Ok(())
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

//! Reports how far a group has come in each partition, and which member reads it.

use std::collections::BTreeMap;

use super::GroupShard;
use crate::cluster::ClusterView;
use crate::embedded_protocol::{CONSUMER_PROTOCOL, read_assignment};
use crate::events::{ClientInfo, Position};
use crate::group::Group;

/// A member writes its own assignment, so neither its partitions nor their number are trusted.
const ASSIGNED_MAX: usize = 10_000;

impl GroupShard {
    /// Returns the memory of a group without its offsets, or 0 if it is not of this type. A description takes work and memory in
    /// proportion to it.
    pub fn member_bytes(&self, kind: &str, id: &str) -> usize {
        let group = self.groups.get(id).filter(|group| group.type_name() == kind);
        group.map_or(0, |_| self.measurements.member_bytes_of(id))
    }

    /// Returns the partitions that have a committed offset or an assigned member. It adds the entries that it has read to `work`.
    pub fn positions(
        &self,
        id: &str,
        cluster: &dyn ClusterView,
        work: &mut usize,
    ) -> BTreeMap<(String, i32), Position> {
        let (mut out, mut read) = (BTreeMap::<(String, i32), Position>::new(), 0);
        let mut assign = |topic: &str, partitions: &[i32], client_id: &str, client_host: &str| {
            let partitions = &partitions[..partitions.len().min(ASSIGNED_MAX.saturating_sub(read))];
            read += partitions.len().max(1);
            let count = || cluster.topic_id(topic).and_then(|id| cluster.partition_count(id)).unwrap_or(0);
            for partition in partitions.iter().filter(|partition| (0..count()).contains(*partition)) {
                let owner = ClientInfo { client_id: client_id.to_owned(), client_host: client_host.to_owned() };
                out.entry((topic.to_owned(), *partition)).or_default().owner = Some(owner);
            }
        };
        let of_owner = |topic: &str, partitions: &[i32], owner: &ClientInfo| {
            assign(topic, partitions, &owner.client_id, &owner.client_host);
        };
        match self.groups.get(id) {
            Some(Group::Consumer(group)) => group.for_each_input(cluster, of_owner),
            Some(Group::Streams(group)) => group.for_each_input(cluster, of_owner),
            _ => {}
        }
        let classic = self.describe(id);
        for member in classic.members.iter().filter(|_| classic.protocol_type == CONSUMER_PROTOCOL) {
            // An empty topic takes six bytes, and is decoded even if the assignment then turns out to be malformed.
            *work += member.member_assignment.len() / 6;
            for topic in read_assignment(&member.member_assignment).iter().flat_map(|all| &all.assigned_partitions) {
                assign(&topic.topic, &topic.partitions, &member.client_id, &member.client_host);
            }
        }
        let commits = self.offsets.commits(id).filter(|(topic, _, offset, _)| offset.applies_to(topic, cluster));
        for (topic, partition, _, commit) in commits {
            out.entry((topic.to_owned(), partition)).or_default().commit = Some(commit);
        }
        *work += read + out.len() + self.measurements.bytes_of(id) / 250;
        out
    }
}

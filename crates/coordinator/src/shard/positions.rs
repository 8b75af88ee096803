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
        for member in self.describe_consumer(id, cluster).iter().flat_map(|group| &group.members) {
            for topic in &member.assignment.topic_partitions {
                assign(&topic.topic_name, &topic.partitions, &member.client_id, &member.client_host);
            }
        }
        if let Some(Group::Streams(group)) = self.groups.get(id) {
            group.for_each_input(cluster, |topic, partitions, owner| {
                assign(topic, partitions, &owner.client_id, &owner.client_host);
            });
        }
        let classic = self.describe(id);
        for member in classic.members.iter().filter(|_| classic.protocol_type == CONSUMER_PROTOCOL) {
            for topic in read_assignment(&member.member_assignment).iter().flat_map(|all| &all.assigned_partitions) {
                assign(&topic.topic, &topic.partitions, &member.client_id, &member.client_host);
            }
        }
        for (topic, partition, commit) in self.offsets.commits(id) {
            out.entry((topic.to_owned(), partition)).or_default().commit = Some(commit);
        }
        *work += read + out.len() + self.measurements.bytes_of(id) / 1_000;
        out
    }
}

//! Decides for the `/can-stop` endpoint whether this node may be stopped now. The partition state comes from the image.
//! Only the quorum leader knows which voters have caught up, so the node asks it.

use std::collections::BTreeSet;

use chronicle::stop::{ClusterState, HostedPartition, Verdict, judge};
use metadata::controller::DamagedPeers;
use protocol::messages::{DescribeQuorumRequest, DescribeQuorumResponse, describe_quorum_request as request};
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::settings;
use crate::world::World;

/// How long a response from the quorum leader stays valid.
const FRESH_MS: i64 = 1_000;
/// After this long without a response, the check reports that no controller is available.
const RESPONSE_TIMEOUT_MS: i64 = 4_000;
/// A voter counts as caught up only if it has fetched within this time. Voters fetch twice a second.
const FETCH_AGE_MAX_MS: i64 = 5_000;

/// The voters, the ones that have caught up, and the time of that information.
#[derive(Debug, Default)]
pub(crate) struct StopCheck {
    voters: Vec<i32>,
    caught_up: Vec<i32>,
    at_ms: Option<i64>,
    /// When the pending request was sent.
    asked_ms: Option<i64>,
}

pub(crate) enum Progress {
    Done(Verdict),
    /// The node has to send this request to the quorum's leader.
    Ask(DescribeQuorumRequest<'static>),
    Pending,
}

impl StopCheck {
    pub fn poll(&mut self, damaged: &DamagedPeers, world: &World<'_>) -> Progress {
        let now_ms = world.now.mono_ms;
        if self.at_ms.is_some_and(|at_ms| now_ms - at_ms <= FRESH_MS) {
            return Progress::Done(judge(&self.facts(damaged, world)));
        }
        match self.asked_ms {
            Some(asked_ms) if now_ms - asked_ms >= RESPONSE_TIMEOUT_MS => {
                self.asked_ms = None;
                let line = "no: no controller answers, so it is unknown whether this node is needed".to_owned();
                Progress::Done(Verdict {
                    node: world.config.node_id,
                    is_unknown: true,
                    lines: vec![line],
                    ..Verdict::default()
                })
            }
            Some(_) => Progress::Pending,
            None => {
                self.asked_ms = Some(now_ms);
                let partitions = vec![request::PartitionData::default()];
                let topic =
                    request::TopicData { topic_name: raft::METADATA_TOPIC.into(), partitions, ..Default::default() };
                Progress::Ask(DescribeQuorumRequest { topics: vec![topic], ..Default::default() })
            }
        }
    }

    pub fn on_quorum_described(&mut self, response: &DescribeQuorumResponse<'_>, now: Now) {
        let partition = response.topics.first().and_then(|topic| topic.partitions.first());
        let Some(partition) = partition.filter(|partition| partition.error_code == 0) else { return };
        let voters = &partition.current_voters;
        let latest_ms = voters.iter().map(|voter| voter.last_fetch_timestamp).max().unwrap_or(0);
        let caught_up = voters.iter().filter(|voter| {
            let follows = voter.log_end_offset >= partition.high_watermark;
            voter.replica_id == partition.leader_id
                || (follows && latest_ms - voter.last_fetch_timestamp <= FETCH_AGE_MAX_MS)
        });
        *self = StopCheck {
            caught_up: caught_up.map(|voter| voter.replica_id).collect(),
            voters: voters.iter().map(|voter| voter.replica_id).collect(),
            at_ms: Some(now.mono_ms),
            asked_ms: None,
        };
    }

    fn facts(&self, damaged: &DamagedPeers, world: &World<'_>) -> ClusterState {
        let node = world.config.node_id;
        let (mut partitions, mut offline_replicas) = (Vec::new(), BTreeSet::new());
        for topic in world.image.topics.values() {
            let mine = topic.partitions.iter().filter(|(_, partition)| partition.replicas.contains(&node));
            let mut mine = mine.peekable();
            if mine.peek().is_none() {
                continue;
            }
            let min_isr = settings::topic_config(world.image, world.config, &topic.name).min_insync_replicas;
            for (number, partition) in mine.clone() {
                let is_offline = |id: &&i32| {
                    world.image.brokers.get(id).is_some_and(|b| !b.has_online(partition.directory_of(b.id)))
                };
                offline_replicas
                    .extend(partition.replicas.iter().filter(is_offline).map(|id| (topic.name.clone(), *number, *id)));
            }
            partitions.extend(mine.map(|(number, partition)| HostedPartition {
                topic: topic.name.clone(),
                partition: *number,
                replicas: partition.replicas.clone(),
                isr: partition.isr.clone(),
                min_isr: usize::try_from(min_isr).unwrap_or(1),
            }));
        }
        let named = |((topic, number), broker): &((Uuid, i32), i32)| {
            Some((world.image.topics.get(topic)?.name.clone(), *number, *broker))
        };
        ClusterState {
            damaged_replicas: damaged.0.iter().filter_map(named).collect(),
            node,
            is_known: true,
            partitions,
            voters: self.voters.clone(),
            voters_caught_up: self.caught_up.clone(),
            live_brokers: world
                .image
                .brokers
                .values()
                .filter(|broker| !broker.fenced)
                .map(|broker| broker.id)
                .collect(),
            offline_replicas,
            gaps: Vec::new(),
        }
    }
}

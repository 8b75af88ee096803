//! Fetches the nodes' event recordings and the cluster state that decides whether a node can be stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use chronicle::stop::{ClusterState, HostedPartition};
use chronicle::{Recording, TAG};
use protocol::error::ErrorCode;
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::{DescribeClusterRequest, DescribeConfigsRequest, DescribeQuorumRequest};
use protocol::wire::UnknownTags;

use super::admin::{describe_cluster_request, describe_quorum_request};
use super::{Client, ClientError, Resource, Settings, Target};

/// The number of nodes that are queried concurrently.
const AT_ONCE: usize = 16;
/// A hung node accepts connections but does not respond. A short timeout keeps it from delaying the others.
const PATIENCE: Duration = Duration::from_secs(3);
/// A voter that fetched within this time counts as reachable. Voters fetch twice a second.
const IN_TOUCH_MS: i64 = 5_000;
const MIN_ISR: &str = "min.insync.replicas";
/// The number of topics per DescribeConfigs request.
const TOPICS_AT_ONCE: usize = 1_000;

/// Why a node's recording is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingRecording {
    /// The node does not respond.
    Away,
    /// The node is not Zwirn, or is a release without recordings.
    Stranger,
    /// The user may not describe the cluster.
    Denied,
}

#[derive(Debug, Default)]
pub struct Recordings {
    pub told: Vec<Recording>,
    pub silent: Vec<(i32, MissingRecording)>,
}

fn read(tags: &UnknownTags) -> Result<Recording, MissingRecording> {
    let (_, bytes) = tags.iter().find(|(tag, _)| *tag == TAG).ok_or(MissingRecording::Stranger)?;
    let (node, events) = bytes.split_first_chunk().ok_or(MissingRecording::Denied)?;
    Ok(Recording { node: i32::from_be_bytes(*node), events: chronicle::decode(events) })
}

impl Client {
    /// Fetches every node's recording. If `topic` is given, partition events are limited to that topic.
    pub fn recordings(&mut self, topic: Option<&str>) -> Result<Recordings, ClientError> {
        let nodes = self.describe_cluster(true)?.nodes;
        let ids = self.learn(&nodes);
        let tags = || UnknownTags::one(TAG, topic.unwrap_or_default().as_bytes());
        let mut out = Recordings::default();
        for ids in ids.chunks(AT_ONCE) {
            let ask = |id: i32| {
                let mut client = self.with_short_timeouts();
                let plain = describe_cluster_request(self.settings.controllers, false);
                let build = |version: i16| DescribeClusterRequest { unknown_tags: tags(), ..plain(version) };
                let answer = client.once(Target::Broker(id), build).map_err(|_| MissingRecording::Away)?;
                read(&answer.get().map_err(|_| MissingRecording::Away)?.unknown_tags)
            };
            let told: Vec<(i32, Result<Recording, MissingRecording>)> = std::thread::scope(|scope| {
                let asked: Vec<_> = ids.iter().map(|id| (*id, scope.spawn(|| ask(*id)))).collect();
                asked.into_iter().map(|(id, told)| (id, told.join().unwrap_or(Err(MissingRecording::Away)))).collect()
            });
            for (id, told) in told {
                match told {
                    Ok(recording) => out.told.push(recording),
                    Err(silence) => out.silent.push((id, silence)),
                }
            }
        }
        // Clients may be unable to reach the controllers, so the active one is queried through a broker.
        let build = |_: i16| DescribeQuorumRequest { unknown_tags: tags(), ..describe_quorum_request() };
        if let Ok(answer) = self.with_short_timeouts().once(Target::Any, build)
            && let Ok(recording) = read(&answer.get()?.unknown_tags)
            && out.told.iter().all(|other| other.node != recording.node)
        {
            out.silent.retain(|(id, _)| *id != recording.node);
            out.told.push(recording);
        }
        Ok(out)
    }

    /// Returns a silent client with short timeouts, for nodes that may not respond.
    pub(crate) fn with_short_timeouts(&self) -> Client {
        let settings = Settings {
            connect_timeout: PATIENCE.min(self.settings.connect_timeout),
            request_timeout: PATIENCE.min(self.settings.request_timeout),
            warn_as: None,
            ..self.settings.clone()
        };
        let mut client = Client::new(settings);
        client.metadata.brokers.clone_from(&self.metadata.brokers);
        client
    }

    /// Collects the state that decides whether `node` can be stopped. It uses only standard Kafka APIs.
    pub fn facts_of(&mut self, node: i32) -> Result<ClusterState, ClientError> {
        let is_broker = self.describe_cluster(true)?.nodes.iter().any(|other| other.id == node);
        let quorum = self.describe_quorum()?;
        let voters: Vec<i32> = quorum.voters.iter().map(|voter| voter.id).collect();
        let latest_ms = quorum.voters.iter().map(|voter| voter.last_fetch_ms).max().unwrap_or(0);
        let in_touch = quorum.voters.iter().filter(|voter| {
            let follows = voter.log_end_offset >= quorum.high_watermark;
            voter.id == quorum.leader || (follows && latest_ms - voter.last_fetch_ms <= IN_TOUCH_MS)
        });
        let voters_caught_up = in_touch.map(|voter| voter.id).collect();
        let names: Vec<String> = self.topic_names()?.into_keys().collect();
        let mut partitions = Vec::new();
        for topic in self.describe_by_metadata(&names)? {
            let mine = topic.partitions.into_iter().filter(|partition| partition.replicas.contains(&node));
            partitions.extend(mine.map(|partition| HostedPartition {
                topic: topic.name.clone(),
                partition: partition.partition,
                replicas: partition.replicas,
                isr: partition.isr,
                min_isr: 1,
            }));
        }
        let mut topics: Vec<String> = partitions.iter().map(|hosted| hosted.topic.clone()).collect();
        topics.dedup();
        let min_isr = self.min_isr(&topics)?;
        for hosted in &mut partitions {
            hosted.min_isr = min_isr.get(&hosted.topic).copied().unwrap_or(1);
        }
        Ok(ClusterState { node, is_known: is_broker || voters.contains(&node), partitions, voters, voters_caught_up })
    }

    /// Returns `min.insync.replicas` of those topics whose configuration the user may describe.
    pub fn min_isr(&mut self, topics: &[String]) -> Result<BTreeMap<String, usize>, ClientError> {
        let mut out = BTreeMap::new();
        for topics in topics.chunks(TOPICS_AT_ONCE) {
            let resource = |topic: &String| DescribeConfigsResource {
                resource_type: Resource::TOPIC,
                resource_name: topic.clone().into(),
                configuration_keys: Some(vec![MIN_ISR.into()]),
                ..Default::default()
            };
            let build = |_: i16| DescribeConfigsRequest {
                resources: topics.iter().map(resource).collect(),
                ..Default::default()
            };
            let answer = self.call("describeConfigs", Target::Any, build, |_| ErrorCode::None)?;
            for result in &answer.get()?.results {
                let value =
                    result.configs.iter().find(|config| config.name == MIN_ISR).and_then(|c| c.value.as_deref());
                if let Some(value) = value.and_then(|value| value.parse().ok()) {
                    out.insert(result.resource_name.to_string(), value);
                }
            }
        }
        Ok(out)
    }
}

//! Fetches the nodes' event recordings, and the topics' `min.insync.replicas`.

use std::collections::BTreeMap;
use std::time::Duration;

use chronicle::{EventKind, Query, Recording, TAG};
use protocol::error::ErrorCode;
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::{DescribeClusterRequest, DescribeConfigsRequest, DescribeQuorumRequest};
use protocol::wire::UnknownTags;

use super::admin::{describe_cluster_request, describe_quorum_request};
use super::{Address, Client, ClientError, ClusterNode, Resource, Settings, Target};
use crate::terminal::wall_ms;

/// The number of nodes that are queried concurrently.
const AT_ONCE: usize = 16;
/// A hung node accepts connections but does not respond. A short timeout keeps it from delaying the others.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);
pub(super) const MIN_ISR: &str = "min.insync.replicas";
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
    /// The registered brokers, or the controllers if the client was pointed at controllers.
    pub nodes: Vec<ClusterNode>,
    /// The registered brokers that lack the client's listener.
    pub unlisted: Vec<i32>,
    /// The errors of the requests to advertised addresses, by node. A node may have answered at another address.
    pub errors: BTreeMap<i32, ClientError>,
    /// How far at least each node's clock is ahead of this machine's.
    pub clock_offsets_ms: BTreeMap<i32, i64>,
}

impl Recordings {
    /// Adds a recording unless its node has answered by another way. `asked_ms` is a time before its request was sent.
    fn add(&mut self, mut recording: Recording, asked_ms: i64) {
        // A fenced broker that is cut off does not know that it has successors.
        if self.nodes.iter().any(|node| node.id == recording.node && node.fenced) {
            recording.events.retain(|event| !event.kind.is_condition_of_leader());
        }
        if self.told.iter().all(|other| other.node != recording.node) {
            let offset_ms = chronicle::clocks::offset_ms(&recording, asked_ms..=wall_ms());
            self.clock_offsets_ms.extend(offset_ms.map(|ms| (recording.node, ms)));
            self.silent.retain(|(id, _)| *id != recording.node);
            self.told.push(recording);
        }
    }

    /// Whether the active controller's recording is missing, as far as the others tell.
    fn lacks_controller(&self) -> bool {
        let controllers =
            self.told.iter().flat_map(|recording| &recording.events).filter_map(|event| match event.kind {
                EventKind::Membership { controller, .. } => Some(controller),
                _ => None,
            });
        let is_missing = |id: i32| id >= 0 && self.told.iter().all(|recording| recording.node != id);
        controllers.clone().next().is_none() || controllers.into_iter().any(is_missing)
    }
}

fn read(tags: &UnknownTags) -> Result<Recording, MissingRecording> {
    let bytes = tags.get(TAG).ok_or(MissingRecording::Stranger)?;
    let (node, events) = bytes.split_first_chunk().ok_or(MissingRecording::Denied)?;
    Ok(Recording { node: i32::from_be_bytes(*node), events: chronicle::decode(events) })
}

impl Client {
    /// Fetches every node's recording. If `topic` is given, partition events are limited to that topic.
    pub fn recordings(&mut self, topic: Option<&str>) -> Result<Recordings, ClientError> {
        self.query_recordings(&Query::of_topic(topic))
    }

    pub fn query_recordings(&mut self, query: &Query) -> Result<Recordings, ClientError> {
        let cluster = self.describe_cluster(true)?;
        let mut out = Recordings {
            nodes: cluster.nodes,
            unlisted: cluster.unlisted.into_keys().collect(),
            ..Recordings::default()
        };
        let (ids, tags) = (self.learn(&out.nodes), UnknownTags::one(TAG, &query.encode()));
        let asked_ms = wall_ms();
        for (id, answer) in self.ask_nodes(&ids, &tags) {
            match answer {
                Ok(Ok(recording)) => out.add(recording, asked_ms),
                Ok(Err(reason)) => out.silent.push((id, reason)),
                Err(error) => {
                    out.silent.push((id, MissingRecording::Away));
                    out.errors.insert(id, error);
                }
            }
        }
        let mut relay = out.told.first().map(|recording| recording.node);
        // A broker that advertises a wrong address still answers at its bootstrap address.
        let is_advertised = |address: &Address| {
            out.nodes.iter().any(|node| node.host == address.host && node.port == i32::from(address.port))
        };
        let others = (1..).zip(&self.settings.bootstrap).filter(|(_, address)| !is_advertised(address));
        let others: Vec<i32> = others.map(|(number, _)| -number).filter(|_| !out.errors.is_empty()).collect();
        for (id, answer) in self.ask_nodes(&others, &tags) {
            if let Ok(Ok(recording)) = answer {
                relay = relay.or(Some(id));
                out.add(recording, asked_ms);
            }
        }
        // Clients may be unable to reach the controllers, so the active one is queried through a broker.
        let target = relay.filter(|_| !self.settings.controllers).map_or(Target::Any, Target::Broker);
        let build = |_: i16| DescribeQuorumRequest { unknown_tags: tags.clone(), ..describe_quorum_request() };
        if out.lacks_controller()
            && let Ok(answer) = self.with_short_timeouts().once(target, build)
            && let Ok(recording) = read(&answer.get()?.unknown_tags)
        {
            out.add(recording, asked_ms);
        }
        Ok(out)
    }

    pub(super) fn ask_nodes(
        &self,
        ids: &[i32],
        tags: &UnknownTags,
    ) -> Vec<(i32, Result<Result<Recording, MissingRecording>, ClientError>)> {
        let ask = |id: i32| {
            let plain = describe_cluster_request(self.settings.controllers, false);
            let build = |version: i16| DescribeClusterRequest { unknown_tags: tags.clone(), ..plain(version) };
            let answer = self.with_short_timeouts().once(Target::Broker(id), build)?;
            match read(&answer.get()?.unknown_tags) {
                Ok(other) if id >= 0 && other.node != id => {
                    Err(ClientError::Network(format!("node {} answers there", other.node)))
                }
                result => Ok(result),
            }
        };
        let mut out = Vec::new();
        for ids in ids.chunks(AT_ONCE) {
            std::thread::scope(|scope| {
                let threads: Vec<_> =
                    ids.iter().map(|id| (*id, std::thread::Builder::new().spawn_scoped(scope, || ask(*id)))).collect();
                out.extend(threads.into_iter().map(|(id, thread)| {
                    (
                        id,
                        thread.map_or_else(
                            |_| ask(id),
                            |thread| thread.join().unwrap_or(Ok(Err(MissingRecording::Away))),
                        ),
                    )
                }));
            });
        }
        out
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

    /// Returns `min.insync.replicas` of those topics whose configuration the user may describe.
    pub fn min_isr(&mut self, topics: &[String]) -> Result<BTreeMap<String, usize>, ClientError> {
        self.topic_setting(Target::Any, topics, MIN_ISR)
    }

    /// A topic without the setting has the default of the broker that answers.
    pub(crate) fn topic_setting<T: std::str::FromStr>(
        &mut self,
        target: Target,
        topics: &[String],
        key: &str,
    ) -> Result<BTreeMap<String, T>, ClientError> {
        let mut out = BTreeMap::new();
        for topics in topics.chunks(TOPICS_AT_ONCE) {
            let resource = |topic: &String| DescribeConfigsResource {
                resource_type: Resource::TOPIC,
                resource_name: topic.clone().into(),
                configuration_keys: Some(vec![key.into()]),
                ..Default::default()
            };
            let build = |_: i16| DescribeConfigsRequest {
                resources: topics.iter().map(resource).collect(),
                ..Default::default()
            };
            let answer = self.call("describeConfigs", target, build, |_| ErrorCode::None)?;
            for result in &answer.get()?.results {
                let value = result.configs.iter().find(|config| config.name == key).and_then(|c| c.value.as_deref());
                if let Some(value) = value.and_then(|value| value.parse().ok()) {
                    out.insert(result.resource_name.to_string(), value);
                }
            }
        }
        Ok(out)
    }
}

//! Asks the other brokers for their default retention. It comes from each broker's own file, and remote records have no second copy.

use std::collections::BTreeMap;

use metadata::ConfigResource;
use metadata::config::{DynamicConfigs, TopicConfig, topic_key_default, topic_key_synonyms};
use protocol::NodeId;
use protocol::codec::decode_all;
use protocol::enums::config_resource_type::BROKER;
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::{DescribeConfigsRequest, DescribeConfigsResponse};
use tiering::Limits;

use super::steps::grace_ms;
use super::{Outcome, Request, Response};
use crate::links::Outgoing;
use crate::world::World;

const TOPIC_KEYS: [&str; 2] = ["retention.ms", "retention.bytes"];
/// Any other limits are at least as long.
const SHORTEST: Limits = Limits { ms: Some(0), bytes: Some(0) };

struct Peer {
    /// This is `None` until the broker has answered.
    limits: Option<Limits>,
    /// The broker counts as one without limits until then, unless it has answered.
    awaited_until_ms: Option<i64>,
    next_request_ms: i64,
}

#[derive(Default)]
pub(super) struct RetentionDefaults {
    peers: BTreeMap<NodeId, Peer>,
    /// The longest limits of the other brokers. There are none before the first poll.
    longest: Limits,
    due_ms: i64,
}

impl RetentionDefaults {
    /// The set of brokers may have changed.
    pub fn wake(&mut self) {
        self.due_ms = i64::MIN;
    }

    /// Call this before a partition's step. A broker without tiered partitions asks nobody.
    pub fn poll(&mut self, world: &World<'_>, outcomes: &mut Vec<Outcome>) {
        let (now_ms, interval_ms) = (world.now.mono_ms, world.config.remote_log_manager_task_interval_ms);
        if now_ms < self.due_ms {
            return;
        }
        self.due_ms = now_ms.saturating_add(interval_ms / 2);
        self.peers.retain(|id, _| world.image.brokers.contains_key(id));
        self.longest = SHORTEST;
        for (id, registration) in world.image.brokers.iter().filter(|(id, _)| **id != world.config.node_id) {
            let awaited_until_ms = Some(now_ms.saturating_add(grace_ms(world.config)));
            let peer =
                self.peers.entry(*id).or_insert(Peer { limits: None, awaited_until_ms, next_request_ms: now_ms });
            if peer.awaited_until_ms.take_if(|until_ms| *until_ms <= now_ms).is_some() && !registration.fenced {
                tracing::warn!(
                    broker = id.0,
                    "the broker does not tell its default retention, so tiered topics expire without regard to it. The brokers' user needs DESCRIBE_CONFIGS on the cluster"
                );
            }
            let unknown = if peer.awaited_until_ms.is_some() { Limits::default() } else { SHORTEST };
            self.longest = self.longest.or_longer(with_dynamic_values(peer.limits.unwrap_or(unknown), *id, world));
            if !registration.fenced && peer.next_request_ms <= now_ms {
                peer.next_request_ms = i64::MAX;
                outcomes.push(Outcome::Ask { broker: *id, purpose: Request::Retention(*id), request: request(*id) });
            }
        }
    }

    pub fn on_response(&mut self, broker: NodeId, response: Response<'_>, world: &World<'_>) {
        let Some(peer) = self.peers.get_mut(&broker) else { return };
        peer.next_request_ms = world.now.mono_ms.saturating_add(world.config.remote_log_manager_task_interval_ms / 2);
        let Some(limits) = described_limits(response) else { return };
        peer.awaited_until_ms = None;
        if peer.limits.replace(limits) != Some(limits) {
            self.due_ms = i64::MIN;
            let topic = TopicConfig::resolve(None, DynamicConfigs::of(world.image, world.config.node_id), world.config);
            let own = Limits::of(topic.retention_ms, topic.retention_bytes);
            if own.or_longer(limits) != own {
                let (ms, bytes) = (limits.ms.unwrap_or(-1), limits.bytes.map_or(-1, |bytes| bytes as i64));
                tracing::warn!(
                    broker = broker.0,
                    retention_ms = ms,
                    retention_bytes = bytes,
                    "another broker has a longer default retention, which applies to the tiered topics that set none"
                );
            }
        }
    }

    /// The limits of a tiered topic's whole log.
    // DIFFERS: A Kafka leader deletes remote segments by the retention in its own file. Here the longest default of all brokers counts.
    pub fn limits(&self, topic: &str, config: &TopicConfig, world: &World<'_>) -> Limits {
        let own = Limits::of(config.retention_ms, config.retention_bytes);
        let (longest, resource) = (own.or_longer(self.longest), ConfigResource::topic(topic));
        let [has_ms, has_bytes] = TOPIC_KEYS.map(|key| world.image.config(&resource, key).is_some());
        Limits {
            ms: if has_ms { own.ms } else { longest.ms },
            bytes: if has_bytes { own.bytes } else { longest.bytes },
        }
    }
}

/// The cluster's metadata override a broker's file, even while that broker is down.
fn with_dynamic_values(limits: Limits, broker: NodeId, world: &World<'_>) -> Limits {
    let dynamic = DynamicConfigs::of(world.image, broker);
    let [ms, bytes] = defaults(|key| dynamic.get(key));
    let set = Limits::of(ms.unwrap_or(-1), bytes.unwrap_or(-1));
    Limits { ms: ms.map_or(limits.ms, |_| set.ms), bytes: bytes.map_or(limits.bytes, |_| set.bytes) }
}

/// The defaults of the [`TOPIC_KEYS`] among a broker's settings.
fn defaults<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> [Option<i64>; 2] {
    TOPIC_KEYS.map(|key| topic_key_default(key, |name| setting(name)?.trim().parse().ok()))
}

fn request(broker: NodeId) -> Outgoing {
    let keys = TOPIC_KEYS.into_iter().flat_map(topic_key_synonyms).map(Into::into);
    let resource = DescribeConfigsResource {
        resource_type: BROKER,
        resource_name: broker.to_string().into(),
        configuration_keys: Some(keys.collect()),
        ..Default::default()
    };
    Outgoing::new(DescribeConfigsRequest { resources: vec![resource], ..Default::default() })
}

fn described_limits(response: Response<'_>) -> Option<Limits> {
    let (version, body) = response?;
    let response = decode_all::<DescribeConfigsResponse<'_>>(body, version).ok()?;
    let configs = &response.results.first().filter(|result| result.error_code == 0)?.configs;
    let [ms, bytes] = defaults(|key| configs.iter().find(|of| of.name == key)?.value.as_deref());
    Some(Limits::of(ms?, bytes?))
}

//! Automatic creation of the topics that clients ask for (`AutoTopicCreationManager`).
//!
//! The client only learns that it should retry, which it does forever. If the controller rejects a topic, the broker
//! therefore logs the reason. `zwirn why` shows it too, and so does the node's status while groups or transactions
//! need the topic.

mod streams;
mod under_way;

use std::collections::BTreeMap;

use chronicle::{EventKind, Query};
use coordinator::OFFSETS_TOPIC;
use coordinator::share_state::SHARE_STATE_TOPIC;
use coordinator::transactions::TRANSACTIONS_TOPIC;
use metadata::config::{NodeConfig, TopicConfig};
use metadata::{MetadataImage, is_system_topic};
use protocol::error::ErrorCode;
use protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use protocol::messages::{CreateTopicsRequest, CreateTopicsResponse};
use protocol::time::Now;

pub(crate) use self::streams::{Creation, StreamsTopicCreation};
use self::under_way::CreationsUnderWay;
use crate::client_key::ClientKey;
use crate::gateway::{Client, Context};
use crate::world::World;

/// The minimum interval between log lines for the same topic and reason.
const SILENCE_MS: i64 = 60_000;
/// The limit on tracked failures, and so on the topics logged in that interval.
const TOPICS_MAX: usize = 100;
/// A client that has not asked for its own topic for this long no longer waits for it.
const WAITING_MS: i64 = 10 * 60_000;
const CREATE_TIMEOUT_MS: i32 = 30_000;

#[derive(Default)]
pub(crate) struct AutoTopicCreation {
    pub streams: StreamsTopicCreation,
    under_way: CreationsUnderWay,
    refused: BTreeMap<String, Refusal>,
    unsent: Vec<(CreateTopicsRequest<'static>, Option<Creator>)>,
}

/// The client in whose name a topic is created, so that the controller applies its permissions and its quota.
pub(crate) struct Creator {
    pub client: Client,
    pub client_id: String,
}

impl Creator {
    /// Returns `None` for a request of this node.
    pub fn of(cx: &Context, client_id: &str) -> Option<Creator> {
        let client = Client { peer: cx.peer, principal: cx.principal.clone()? };
        Some(Creator { client, client_id: client_id.to_owned() })
    }

    fn key(creator: Option<&Creator>) -> ClientKey {
        creator.map_or(ClientKey::default(), |it| ClientKey::of(Some(&it.client.principal), it.client.peer))
    }
}

#[derive(Debug)]
struct Refusal {
    code: ErrorCode,
    why: String,
    said_ms: i64,
    refused_ms: i64,
}

impl AutoTopicCreation {
    /// Queues a CreateTopics request for the topics that are not under way yet. The client gets an error meanwhile and retries.
    pub fn request(&mut self, names: Vec<String>, config: &NodeConfig) {
        self.request_as(None, names, config);
    }

    pub fn request_as(&mut self, creator: Option<Creator>, names: Vec<String>, config: &NodeConfig) {
        let client = Creator::key(creator.as_ref());
        let topics = names.into_iter().map(|name| creatable(name, config));
        let topics: Vec<_> = topics.filter(|topic| self.under_way.begin(client, topic)).collect();
        if !topics.is_empty() {
            self.unsent
                .push((CreateTopicsRequest { topics, timeout_ms: CREATE_TIMEOUT_MS, ..Default::default() }, creator));
        }
    }

    /// Does the same for a share group's dead-letter topic, which gets the controller's defaults (KIP-1191).
    pub fn request_dead_letter_topic(&mut self, client: ClientKey, name: String) {
        let configs = [("errors.deadletterqueue.group.enable", "true"), ("message.timestamp.type", "CreateTime")];
        let topics = vec![new_topic(name, -1, -1, configs.map(|(key, value)| (key, value.to_owned())).into())];
        if self.under_way.begin(client, &topics[0]) {
            self.unsent
                .push((CreateTopicsRequest { topics, timeout_ms: CREATE_TIMEOUT_MS, ..Default::default() }, None));
        }
    }

    pub fn take_requests(&mut self) -> Vec<(CreateTopicsRequest<'static>, Option<Creator>)> {
        std::mem::take(&mut self.unsent)
    }

    /// Ends the creation of these topics after a response or a failure.
    pub fn end(&mut self, names: &[String]) {
        self.under_way.end(names);
    }

    pub fn on_answer(&mut self, response: &CreateTopicsResponse<'_>, config: &NodeConfig, now: Now) {
        for topic in &response.topics {
            let name = topic.name.as_ref();
            let code = ErrorCode::from_i16(topic.error_code);
            if matches!(code, ErrorCode::None | ErrorCode::TopicAlreadyExists) {
                self.refused.remove(name);
                continue;
            }
            if code == ErrorCode::NotController {
                continue;
            }
            let why = topic.error_message.as_deref().unwrap_or(code.name()).to_owned();
            if !self.note(name, code, why.clone(), now) {
                continue;
            }
            match needed_by(name, config) {
                Some((client, key, factor)) => tracing::error!(
                    error = code.name(),
                    "topic {name} cannot be created, and no {client} works without it: {why} ({key}={factor}: start as many \
                     brokers, or set fewer and restart)"
                ),
                None => tracing::warn!(topic = name, error = code.name(), "a topic cannot be created: {why}"),
            }
        }
    }

    /// Records a failure and returns whether to log it.
    fn note(&mut self, topic: &str, code: ErrorCode, why: String, now: Now) -> bool {
        if let Some(known) = self.refused.get_mut(topic).filter(|known| known.code == code) {
            (known.why, known.refused_ms) = (why, now.mono_ms);
            let is_due = now.mono_ms - known.said_ms >= SILENCE_MS;
            known.said_ms = if is_due { now.mono_ms } else { known.said_ms };
            return is_due;
        }
        if self.refused.len() >= TOPICS_MAX && !self.refused.contains_key(topic) && !is_system_topic(topic) {
            self.refused.retain(|name, old| is_system_topic(name) || now.mono_ms - old.said_ms < SILENCE_MS);
            if self.refused.len() >= TOPICS_MAX {
                return false;
            }
        }
        self.refused.insert(topic.to_owned(), Refusal { code, why, said_ms: now.mono_ms, refused_ms: now.mono_ms });
        true
    }

    /// Internal topics that clients wait for, each with the reason why it is not there.
    pub fn waited_for(&self, image: &MetadataImage) -> Vec<(String, String)> {
        let refused = self.refused.iter().filter(|(name, _)| is_system_topic(name) && image.topic(name).is_none());
        refused.map(|(name, refusal)| (name.clone(), refusal.why.clone())).collect()
    }

    /// The names of [`Self::waited_for`] that a client has asked for lately. An older refusal may no longer hold.
    pub fn lately_refused(&self, world: &World<'_>) -> Vec<String> {
        let names = self.waited_for(world.image).into_iter().map(|(name, _)| name);
        names.filter(|name| world.now.mono_ms - self.refused[name].refused_ms < WAITING_MS).collect()
    }

    pub fn conditions(&self, query: &Query, world: &World<'_>) -> Vec<EventKind> {
        let condition = |(topic, refusal): (&String, &Refusal)| {
            let (is_internal, ago_ms) = (is_system_topic(topic), world.now.mono_ms - refusal.refused_ms);
            let is_wanted = is_internal || (query.has_topic(topic) && ago_ms < WAITING_MS);
            let factor = needed_by(topic, world.config).filter(|_| refusal.code == ErrorCode::InvalidReplicationFactor);
            (is_wanted && world.image.topic(topic).is_none()).then(|| EventKind::TopicNotCreated {
                topic: topic.clone(),
                is_internal,
                reason: refusal.why.clone(),
                setting: factor.map(|(_, key, factor)| format!("{key}={factor}")).unwrap_or_default(),
                ago_ms,
            })
        };
        self.refused.iter().filter_map(condition).collect()
    }

    pub fn check(&self) {
        assert!(self.unsent.is_empty(), "the node sends each request at once");
        self.under_way.check();
        assert!(self.refused.keys().filter(|name| !is_system_topic(name)).count() <= TOPICS_MAX);
        self.streams.check();
    }
}

fn creatable(name: String, config: &NodeConfig) -> CreatableTopic<'static> {
    // The controller's defaults apply to the keys that this broker's file does not set.
    let is_told = |key| config.properties.contains_key(key);
    let has_factor = is_told("default.replication.factor") && !config.cluster_defaults.has_low_replication_factor;
    let (num_partitions, replication_factor, configs) = match name.as_str() {
        OFFSETS_TOPIC => {
            let configs = vec![
                ("cleanup.policy", "compact".to_owned()),
                ("compression.type", "producer".to_owned()),
                ("segment.bytes", config.offsets_topic_segment_bytes.to_string()),
            ];
            (config.offsets_topic_num_partitions, config.offsets_topic_replication_factor, configs)
        }
        TRANSACTIONS_TOPIC => {
            let configs = vec![
                ("unclean.leader.election.enable", "false".to_owned()),
                ("compression.type", "uncompressed".to_owned()),
                ("cleanup.policy", "compact".to_owned()),
                ("min.insync.replicas", config.transaction_state_log_min_isr.to_string()),
                ("segment.bytes", config.transaction_state_log_segment_bytes.to_string()),
            ];
            (config.transaction_state_log_num_partitions, config.transaction_state_log_replication_factor, configs)
        }
        SHARE_STATE_TOPIC => {
            let mut configs = vec![
                ("cleanup.policy", "delete".to_owned()),
                ("compression.type", "producer".to_owned()),
                ("min.insync.replicas", config.share_coordinator_state_topic_min_isr.to_string()),
                ("retention.ms", "-1".to_owned()),
                ("segment.bytes", config.share_coordinator_state_topic_segment_bytes.to_string()),
            ];
            configs.extend(no_size_limit(config));
            let factor = config.share_coordinator_state_topic_replication_factor;
            (config.share_coordinator_state_topic_num_partitions, factor, configs)
        }
        tiering::METADATA_TOPIC if config.remote_log_storage_system_enable => {
            let topic = config.remote_metadata_topic();
            let mut configs = vec![
                ("cleanup.policy", "delete".to_owned()),
                ("min.insync.replicas", topic.min_isr.to_string()),
                ("remote.storage.enable", "false".to_owned()),
                ("retention.ms", topic.retention_ms.to_string()),
            ];
            configs.extend(no_size_limit(config));
            (topic.partitions, topic.replication_factor, configs)
        }
        _ => (
            if is_told("num.partitions") { config.num_partitions } else { -1 },
            if has_factor { config.default_replication_factor } else { -1 },
            Vec::new(),
        ),
    };
    new_topic(name, num_partitions, replication_factor, configs)
}

/// A broker that runs Kafka would apply its `log.retention.bytes` to an internal topic.
fn no_size_limit(config: &NodeConfig) -> Option<(&'static str, String)> {
    let has_limit = TopicConfig::resolve(None, Default::default(), config).retention_bytes >= 0;
    has_limit.then(|| ("retention.bytes", "-1".to_owned()))
}

fn new_topic(
    name: String,
    num_partitions: i32,
    replication_factor: i16,
    configs: Vec<(&'static str, String)>,
) -> CreatableTopic<'static> {
    let config = |(name, value): (&'static str, String)| CreatableTopicConfig {
        name: name.into(),
        value: Some(value.into()),
        ..Default::default()
    };
    let configs = configs.into_iter().map(config).collect();
    CreatableTopic { name: name.into(), num_partitions, replication_factor, configs, ..Default::default() }
}

/// Returns the feature that needs an internal topic, and the key and value of its replication factor.
fn needed_by(topic: &str, config: &NodeConfig) -> Option<(&'static str, &'static str, i16)> {
    match topic {
        OFFSETS_TOPIC => {
            Some(("consumer group", "offsets.topic.replication.factor", config.offsets_topic_replication_factor))
        }
        TRANSACTIONS_TOPIC => {
            let factor = config.transaction_state_log_replication_factor;
            Some(("transaction", "transaction.state.log.replication.factor", factor))
        }
        SHARE_STATE_TOPIC => {
            let factor = config.share_coordinator_state_topic_replication_factor;
            Some(("share group", "share.coordinator.state.topic.replication.factor", factor))
        }
        tiering::METADATA_TOPIC if config.remote_log_storage_system_enable => {
            let factor = config.remote_metadata_topic().replication_factor;
            Some(("tiered topic", "rlmm.config.remote.log.metadata.topic.replication.factor", factor))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_not_logged_on_every_attempt() {
        let mut creation = AutoTopicCreation::default();
        let at = |ms| Now { mono_ms: ms, wall_ms: 0 };
        let factor = ErrorCode::InvalidReplicationFactor;
        let said = (0..600).filter(|second| creation.note("t", factor, String::new(), at(second * 1000))).count();
        assert_eq!(said, 10);
        assert!(creation.note("t", ErrorCode::PolicyViolation, String::new(), at(600_001)));
        let topics = (0..1000).filter(|i| creation.note(&format!("t{i}"), factor, String::new(), at(600_002))).count();
        assert_eq!(topics, TOPICS_MAX - 1);
    }
}

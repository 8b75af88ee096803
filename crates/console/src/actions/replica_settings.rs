//! A topic's settings on the brokers that have its replicas. Their files may differ, and a value is known only if all agree.

use std::collections::BTreeSet;

use metadata::config::{ConfigSource, topic_key, topic_key_synonyms};
use tools::client::{Client, ClientError, ConfigDescription, Resource};

use super::UNKNOWN;

const TOPIC_SOURCE: i8 = ConfigSource::DynamicTopicConfig as i8;

/// Each broker that is not fenced, with its description of the topic.
pub struct ReplicaSettings(Vec<(i32, Vec<ConfigDescription>)>);

impl ReplicaSettings {
    /// The client must have the topic's metadata.
    pub fn of_replicas(client: &mut Client, topic: &str) -> Result<ReplicaSettings, ClientError> {
        client.topic_configs_by_broker(topic).map(ReplicaSettings)
    }

    pub fn current(&self, key: &str) -> Option<String> {
        self.agreed(key, |_, config| config.value.clone())
    }

    /// Returns the value that a key has once the topic no longer sets it.
    pub fn inherited(&self, client: &mut Client, key: &str) -> Option<String> {
        self.agreed(key, |broker, config| inherited_value(client, broker, config))
    }

    fn agreed(&self, key: &str, mut read: impl FnMut(i32, &ConfigDescription) -> Option<String>) -> Option<String> {
        let unknown = || Some(UNKNOWN.to_owned());
        let value = |(broker, configs): &(i32, Vec<ConfigDescription>)| {
            configs.iter().find(|config| config.name == key).map_or_else(unknown, |config| read(*broker, config))
        };
        let mut values: BTreeSet<Option<String>> = self.0.iter().map(value).collect();
        values.pop_first().filter(|_| values.is_empty()).unwrap_or_else(unknown)
    }
}

fn inherited_value(client: &mut Client, broker: i32, config: &ConfigDescription) -> Option<String> {
    if config.source != TOPIC_SOURCE {
        return config.value.clone();
    }
    let names = topic_key_synonyms(&config.name);
    let inherited = match config.synonyms.iter().find(|(source, ..)| *source != TOPIC_SOURCE) {
        Some((_, name, value)) => Some((name.clone(), value.clone()?)),
        // A broker lists no synonym unless the strongest one has a value, although a weaker one applies then.
        None if names.len() > 1 => broker_value(client, broker, &names),
        None => return topic_key(&config.name)?.default_value().map(str::to_owned),
    };
    let in_topic_unit = |(name, value): (String, String)| {
        let unit_ms = match name.rsplit('.').next() {
            Some("hours") => 3_600_000,
            Some("minutes") => 60_000,
            _ => return Some(value),
        };
        Some(value.parse::<i64>().ok()?.saturating_mul(unit_ms).max(-1).to_string())
    };
    inherited.and_then(in_topic_unit).or(Some(UNKNOWN.to_owned()))
}

/// Returns the first of these keys that has a value on the broker, with that value.
fn broker_value(client: &mut Client, broker: i32, names: &[&str]) -> Option<(String, String)> {
    let configs = client.describe_configs(&Resource { kind: Resource::BROKER, name: broker.to_string() }).ok()?;
    let value = |name: &str| configs.iter().find(|config| config.name == name)?.value.clone();
    names.iter().find_map(|name| Some((name.to_string(), value(name)?)))
}

//! The definition of a configuration key: its type, default, valid values and update mode.

use super::broker_keys::BROKER_KEYS;
use super::group_keys::GROUP_KEYS;
use super::topic_keys::TOPIC_KEYS;

/// The discriminants are those of DescribeConfigsResponse's `ConfigType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigType {
    Boolean = 1,
    Str = 2,
    Int = 3,
    Short = 4,
    Long = 5,
    Double = 6,
    List = 7,
    Class = 8,
    Password = 9,
}

impl ConfigType {
    /// As Kafka's messages spell it.
    pub fn name(self) -> &'static str {
        match self {
            ConfigType::Boolean => "BOOLEAN",
            ConfigType::Str => "STRING",
            ConfigType::Int => "INT",
            ConfigType::Short => "SHORT",
            ConfigType::Long => "LONG",
            ConfigType::Double => "DOUBLE",
            ConfigType::List => "LIST",
            ConfigType::Class => "CLASS",
            ConfigType::Password => "PASSWORD",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultValue {
    Required,
    Null,
    Is(&'static str),
}

/// The dynamic update mode of a broker key. Topic and group keys are always dynamic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Update {
    ReadOnly,
    PerBroker,
    ClusterWide,
}

/// The nodes on which a key takes effect, by their role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Brokers,
    Controllers,
    /// Nodes of either role.
    Nodes,
    Nowhere,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Valid {
    Any,
    AtLeast(i64),
    Between(i64, i64),
    OneOf(&'static [&'static str]),
    OneOfAnyCase(&'static [&'static str]),
    /// The valid elements (all, if none are given), and whether the list may be empty.
    ListOf(&'static [&'static str], bool),
    NonEmpty,
    /// 1 to 9, or −1 for the library's own default.
    GzipLevel,
    ThrottledReplicas,
    Voters,
    BootstrapServers,
    OffsetReset,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfigKey {
    pub name: &'static str,
    pub config_type: ConfigType,
    pub default: DefaultValue,
    pub valid: Valid,
    pub update: Update,
    pub effect: Effect,
    /// One sentence on the key's purpose, or on why it has no effect.
    pub about: &'static str,
    /// Accepted, but not shown by DescribeConfigs.
    pub internal: bool,
    /// For a topic key, the broker key that supplies its default.
    pub(super) inherits: Option<&'static str>,
}

impl ConfigKey {
    pub(super) const fn inherits(self, broker_key: &'static str) -> ConfigKey {
        ConfigKey { inherits: Some(broker_key), ..self }
    }

    pub fn default_value(&self) -> Option<&'static str> {
        match self.default {
            DefaultValue::Is(value) => Some(value),
            DefaultValue::Null | DefaultValue::Required => None,
        }
    }

    /// Returns the key's description for use outside the table, which has a separate effect column.
    pub fn meaning(&self) -> String {
        match self.effect {
            Effect::Nowhere => format!("No effect. {}", self.about),
            _ => self.about.to_owned(),
        }
    }

    pub fn is_sensitive(&self) -> bool {
        self.config_type == ConfigType::Password
    }
}

pub(super) const fn key(
    name: &'static str,
    config_type: ConfigType,
    default: DefaultValue,
    valid: Valid,
    update: Update,
    effect: Effect,
    about: &'static str,
) -> ConfigKey {
    ConfigKey { name, config_type, default, valid, update, effect, about, internal: false, inherits: None }
}

pub(super) const fn internal(
    name: &'static str,
    config_type: ConfigType,
    default: DefaultValue,
    valid: Valid,
    update: Update,
    effect: Effect,
    about: &'static str,
) -> ConfigKey {
    ConfigKey { internal: true, ..key(name, config_type, default, valid, update, effect, about) }
}

fn find(keys: &'static [ConfigKey], name: &str) -> Option<&'static ConfigKey> {
    keys.binary_search_by(|key| key.name.cmp(name)).ok().map(|at| &keys[at])
}

pub fn broker_key(name: &str) -> Option<&'static ConfigKey> {
    find(BROKER_KEYS, name)
}

pub fn topic_key(name: &str) -> Option<&'static ConfigKey> {
    find(TOPIC_KEYS, name)
}

pub fn group_key(name: &str) -> Option<&'static ConfigKey> {
    find(GROUP_KEYS, name)
}

pub fn broker_keys() -> &'static [ConfigKey] {
    BROKER_KEYS
}

pub fn topic_keys() -> &'static [ConfigKey] {
    TOPIC_KEYS
}

pub fn group_keys() -> &'static [ConfigKey] {
    GROUP_KEYS
}

/// The known key that a mistyped one most likely means: at most three edits away, and less than a third of its length.
pub fn nearest_broker_key(name: &str) -> Option<&'static str> {
    nearest(name, broker_keys().iter())
}

/// Like `nearest_broker_key`, among the keys of nodes, topics and groups.
pub fn nearest_key(name: &str) -> Option<&'static str> {
    nearest(name, broker_keys().iter().chain(topic_keys()).chain(group_keys()))
}

fn nearest(name: &str, keys: impl Iterator<Item = &'static ConfigKey>) -> Option<&'static str> {
    let limit = (name.len() / 3).min(3);
    keys.filter(|key| !key.internal && key.name.len().abs_diff(name.len()) <= limit)
        .map(|key| (edits(key.name, name), key.name))
        .filter(|&(distance, _)| distance <= limit)
        .min()
        .map(|(_, name)| name)
}

/// Levenshtein's distance, by bytes: key names are ASCII.
fn edits(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.bytes().enumerate() {
            let replaced = diagonal + usize::from(x != y);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_sorted_and_their_defaults_are_valid() {
        for table in [BROKER_KEYS, TOPIC_KEYS, GROUP_KEYS] {
            assert!(table.is_sorted_by(|a, b| a.name < b.name));
            for key in table {
                assert!(key.about.ends_with('.'), "{}: what is it for?", key.name);
                assert!(key.inherits.is_none_or(|name| broker_key(name).is_some()), "{}", key.name);
                if let Some(value) = key.default_value() {
                    assert_eq!(super::super::validate::check(key, value), Ok(()), "{}", key.name);
                }
            }
        }
    }

    #[test]
    fn a_mistyped_key_finds_its_neighbour() {
        assert_eq!(nearest_broker_key("log.retention.houres"), Some("log.retention.hours"));
        assert_eq!(nearest_broker_key("num.partition"), Some("num.partitions"));
        assert_eq!(nearest_broker_key("my.own.plugin.setting"), None);
    }
}

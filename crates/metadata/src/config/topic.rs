//! The types of a topic's settings, and how [`TopicConfig`] is built from the rows of `topic_keys`.

use std::collections::BTreeMap;

use super::resolver::Resolver;
use super::settings::Setting;
use super::validate::list;
use super::{DynamicConfigs, NodeConfig, TopicConfig};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct CleanupPolicy {
    pub delete: bool,
    pub compact: bool,
}

/// The gzip level −1 is the library's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompressionType {
    /// Batches stay as their producer compressed them.
    Producer,
    Uncompressed,
    Gzip {
        level: i32,
    },
    Snappy,
    Lz4 {
        level: i32,
    },
    Zstd {
        level: i32,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampType {
    CreateTime,
    LogAppendTime,
}

/// Generates the table of topic keys and [`TopicConfig`] from the same rows.
macro_rules! topic_table {
    ($($key:expr $(=> $field:ident: $type:ty)?,)*) => {
        pub(super) static TOPIC_KEYS: &[ConfigKey] = &[$($key),*];

        /// The effective settings of one topic. Each field is named after its key.
        #[derive(Clone, Debug, PartialEq)]
        pub struct TopicConfig {
            $($(pub $field: $type,)?)*
        }

        impl TopicConfig {
            pub(super) fn read(resolver: Resolver<'_>) -> TopicConfig {
                TopicConfig { $($($field: <$type as TopicSetting>::resolve(resolver, $key.name),)?)* }
            }
        }
    };
}
pub(super) use topic_table;

/// The type of a field of [`TopicConfig`].
pub(super) trait TopicSetting {
    fn resolve(resolver: Resolver<'_>, name: &str) -> Self;
}

impl<T: Setting> TopicSetting for T {
    fn resolve(resolver: Resolver<'_>, name: &str) -> T {
        T::read(Some(&resolver.topic_value(name)))
    }
}

impl TopicSetting for CleanupPolicy {
    fn resolve(resolver: Resolver<'_>, name: &str) -> CleanupPolicy {
        let value = resolver.topic_value(name);
        let names = list(&value);
        CleanupPolicy { delete: names.contains(&"delete"), compact: names.contains(&"compact") }
    }
}

impl TopicSetting for CompressionType {
    fn resolve(resolver: Resolver<'_>, name: &str) -> CompressionType {
        match resolver.topic_value(name).as_str() {
            "uncompressed" => CompressionType::Uncompressed,
            "gzip" => CompressionType::Gzip { level: i32::resolve(resolver, "compression.gzip.level") },
            "snappy" => CompressionType::Snappy,
            "lz4" => CompressionType::Lz4 { level: i32::resolve(resolver, "compression.lz4.level") },
            "zstd" => CompressionType::Zstd { level: i32::resolve(resolver, "compression.zstd.level") },
            _ => CompressionType::Producer,
        }
    }
}

impl TopicSetting for TimestampType {
    fn resolve(resolver: Resolver<'_>, name: &str) -> TimestampType {
        match resolver.topic_value(name).as_str() {
            "LogAppendTime" => TimestampType::LogAppendTime,
            _ => TimestampType::CreateTime,
        }
    }
}

impl TopicConfig {
    /// `overrides` are the topic's own settings.
    pub fn resolve(
        overrides: Option<&BTreeMap<String, String>>,
        dynamic: DynamicConfigs<'_>,
        node: &NodeConfig,
    ) -> TopicConfig {
        let config = TopicConfig::read(Resolver::new(overrides, dynamic, node));
        // Kafka's own tests need segments below the minimum of segment.bytes.
        let internal = overrides.and_then(|own| own.get("internal.segment.bytes")?.trim().parse().ok());
        TopicConfig { segment_bytes: internal.unwrap_or(config.segment_bytes), ..config }
    }
}

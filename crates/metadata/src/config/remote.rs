//! The settings of tiered storage: `zwirn.remote.storage`, the keys of Aiven's plugin, and the keys of the metadata topic.
//!
//! The plugin's keys are not in the key table, so DescribeConfigs hides their values, as Kafka's does. Parsing touches no file.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use security::Secret;

use super::NodeConfig;
use super::keys::broker_key;
use super::node::Problems;
use super::remote_backend::{self, Backend};
use super::validate::list;

pub const AIVEN_PLUGIN: &str = "io.aiven.kafka.tieredstorage.RemoteStorageManager";
pub const TOPIC_BASED_METADATA: &str =
    "org.apache.kafka.server.log.remote.metadata.storage.TopicBasedRemoteLogMetadataManager";

pub(super) const LOCATION: &str = "zwirn.remote.storage";
const SYSTEM: &str = "remote.log.storage.system.enable";
const STORAGE_PREFIX: &str = "remote.log.storage.manager.impl.prefix";
const METADATA_PREFIX: &str = "remote.log.metadata.manager.impl.prefix";
const PLUGIN_CLASS: &str = "remote.log.storage.manager.class.name";
const METADATA_CLASS: &str = "remote.log.metadata.manager.class.name";

/// The plugin has no default, and its documentation recommends this size.
const CHUNK_BYTES: u32 = 4 << 20;
/// The position of a name is its tag in the custom metadata.
const CUSTOM_FIELDS: [&str; 3] = ["REMOTE_SIZE", "OBJECT_PREFIX", "OBJECT_KEY"];

/// The starts of the keys that have no effect, with the reason.
const WITHOUT_EFFECT: &[(&str, &str)] = &[
    ("fetch.", "Zwirn caches remote data in memory, within zwirn.memory.max.bytes"),
    ("metrics.", "Zwirn publishes its own metrics of tiered storage"),
    ("key.prefix.mask", "the log and the tools show whole object keys"),
    ("storage.s3.legacy.md5.", "Zwirn always sends Content-MD5 with a deletion, and no newer checksums"),
    ("storage.overwrite.enabled", "the file store always replaces an object, as the plugin's does"),
    ("iceberg.", "segment.format is not iceberg"),
    ("structure.provider.", "segment.format is not iceberg"),
    ("remote.log.metadata.common.client.", OWN_CLIENT),
    ("remote.log.metadata.producer.", OWN_CLIENT),
    ("remote.log.metadata.consumer.", OWN_CLIENT),
    ("remote.log.metadata.admin.", OWN_CLIENT),
    ("remote.log.metadata.consume.wait.ms", NO_DEADLINE),
    ("remote.log.metadata.initialization.", NO_DEADLINE),
];
const OWN_CLIENT: &str = "a broker reads and writes __remote_log_metadata through inter.broker.listener.name";
const NO_DEADLINE: &str = "a broker keeps trying until __remote_log_metadata is available";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteStorage {
    pub backend: Backend,
    /// The start of every object's key. No slash is added after it.
    pub key_prefix: String,
    pub chunk_bytes: u32,
    pub compress: bool,
    pub compress_by_heuristic: bool,
    /// The id of the key pair that protects new segments, or `None` if they are not encrypted.
    pub active_key_pair: Option<String>,
    /// These also serve to read old segments after encryption was switched off.
    pub key_pairs: Vec<KeyPairFiles>,
    /// The tags of the fields of the custom metadata, in ascending order.
    pub custom_fields: Vec<u32>,
    pub upload_bytes_per_second: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPairFiles {
    pub id: String,
    pub public: PathBuf,
    pub private: PathBuf,
}

/// The settings with which a broker creates `__remote_log_metadata`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteMetadataTopic {
    pub partitions: i32,
    pub replication_factor: i16,
    pub min_isr: i32,
    pub retention_ms: i64,
}

impl NodeConfig {
    /// Returns `None` unless this node is a broker with tiered storage.
    pub fn remote_storage(&self) -> Option<RemoteStorage> {
        if !self.remote_log_storage_system_enable || !self.roles.broker {
            return None;
        }
        read_storage(&mut PluginKeys::new(
            self,
            setting(self, STORAGE_PREFIX).unwrap_or_default(),
            &mut Problems::default(),
        ))
    }

    pub fn remote_metadata_topic(&self) -> RemoteMetadataTopic {
        read_topic(&mut PluginKeys::new(
            self,
            setting(self, METADATA_PREFIX).unwrap_or_default(),
            &mut Problems::default(),
        ))
    }
}

/// Returns the value of a read-only key of the table, or its default.
pub(super) fn setting<'a>(config: &'a NodeConfig, key: &str) -> Option<&'a str> {
    config.properties.get(key).map(|value| value.trim()).or_else(|| broker_key(key)?.default_value())
}

/// Reports what is wrong with the settings, and the keys that have no effect.
pub(super) fn check(config: &NodeConfig, problems: &mut Problems<'_>) {
    if !config.remote_log_storage_system_enable {
        if setting(config, LOCATION).is_some() {
            problems.warn(LOCATION, &format!("has no effect unless {SYSTEM} is true"));
        }
        return;
    }
    // A controller only validates the settings of topics.
    if !config.roles.broker {
        return;
    }
    if setting(config, METADATA_CLASS).is_some_and(|class| class != TOPIC_BASED_METADATA) {
        let why = "Zwirn cannot load Java classes, and keeps the metadata of remote segments only in \
                   __remote_log_metadata; remove this key unless the class holds metadata that are still needed";
        problems.error(METADATA_CLASS, why);
    }
    match setting(config, PLUGIN_CLASS) {
        Some(class) if class != AIVEN_PLUGIN => {
            let why = format!(
                "Zwirn cannot load Java classes, and reads only the objects of {AIVEN_PLUGIN}; \
                 for a new store, replace this key with {LOCATION}, or else set {SYSTEM}=false"
            );
            return problems.error(PLUGIN_CLASS, &why);
        }
        None if setting(config, LOCATION).is_none() => {
            let why = format!(
                "a broker needs a store; set {LOCATION} to s3://bucket/prefix, gs://bucket/prefix, \
                 az://container/prefix or file:/directory"
            );
            return problems.error(SYSTEM, &why);
        }
        _ => {}
    }
    let (storage, metadata) =
        (setting(config, STORAGE_PREFIX).unwrap_or_default(), setting(config, METADATA_PREFIX).unwrap_or_default());
    let mut keys = PluginKeys::new(config, storage, problems);
    let is_complete = read_storage(&mut keys).is_some();
    keys.prefix = metadata;
    read_topic(&mut keys);
    if is_complete {
        keys.warn_of_unused(&[storage, metadata]);
    }
}

fn read_storage(keys: &mut PluginKeys<'_, '_>) -> Option<RemoteStorage> {
    if keys.text("segment.format").is_some_and(|format| !format.eq_ignore_ascii_case("kafka")) {
        keys.error("segment.format", "Zwirn supports only the format kafka, and cannot read Iceberg tables");
    }
    let (backend, url_prefix) = remote_backend::read(keys)?;
    let key_prefix = match keys.text("key.prefix") {
        Some(_) if !url_prefix.is_empty() => {
            keys.error("key.prefix", &format!("{LOCATION} already has a prefix; remove one of the two"));
            url_prefix
        }
        Some(prefix) => {
            if !is_valid_prefix(prefix) {
                keys.error("key.prefix", INVALID_PREFIX);
            }
            prefix.to_owned()
        }
        None => url_prefix,
    };
    let compress = keys.flag("compression.enabled").unwrap_or(false);
    let compress_by_heuristic = keys.flag("compression.heuristic.enabled").unwrap_or(false);
    if compress_by_heuristic && !compress {
        keys.error("compression.heuristic.enabled", &format!("needs {}=true", keys.name("compression.enabled")));
    }
    let (active_key_pair, key_pairs) = read_key_pairs(keys);
    let fields = list(keys.text("custom.metadata.fields.include").unwrap_or_default());
    if let Some(field) = fields.iter().find(|field| !CUSTOM_FIELDS.contains(field)) {
        keys.error("custom.metadata.fields.include", &format!("{field} is not one of {}", CUSTOM_FIELDS.join(", ")));
    }
    Some(RemoteStorage {
        backend,
        key_prefix,
        chunk_bytes: keys.number("chunk.size", 1..=1_073_741_823).unwrap_or(CHUNK_BYTES),
        compress,
        compress_by_heuristic,
        active_key_pair,
        key_pairs,
        custom_fields: (0..).zip(CUSTOM_FIELDS).filter(|(_, name)| fields.contains(name)).map(|(tag, _)| tag).collect(),
        upload_bytes_per_second: keys.number("upload.rate.limit.bytes.per.second", 1 << 20..=1_000_000_000),
    })
}

pub(super) const INVALID_PREFIX: &str =
    "the prefix may not start with a slash, or contain //, a folder named . or .., or a control character";

/// DIFFERS: the plugin accepts any prefix. URLs and paths would normalize these into the names of other objects.
pub(super) fn is_valid_prefix(prefix: &str) -> bool {
    let mut folders = prefix.split('/').rev().skip(1);
    !prefix.contains(char::is_control) && folders.all(|folder| !["", ".", ".."].contains(&folder))
}

fn read_key_pairs(keys: &mut PluginKeys<'_, '_>) -> (Option<String>, Vec<KeyPairFiles>) {
    let is_enabled = keys.flag("encryption.enabled").unwrap_or(false);
    let ids = list(keys.text("encryption.key.pairs").unwrap_or_default());
    let mut pairs = Vec::new();
    for id in &ids {
        let [public, private] = ["public", "private"].map(|half| {
            let key = format!("encryption.key.pairs.{id}.{half}.key.file");
            let path = keys.path(&key);
            if path.is_none() {
                keys.error(&key, &format!("is missing; name the PEM file with the {half} key of the pair {id}"));
            }
            path.unwrap_or_default()
        });
        pairs.push(KeyPairFiles { id: (*id).to_owned(), public, private });
    }
    let active = keys.text("encryption.key.pair.id").filter(|_| is_enabled);
    if is_enabled && !active.is_some_and(|id| ids.contains(&id) && !id.contains(':')) {
        let why = format!("must name one of the pairs in {}, without a colon", keys.name("encryption.key.pairs"));
        keys.error("encryption.key.pair.id", &why);
    }
    (active.map(str::to_owned), pairs)
}

fn read_topic(keys: &mut PluginKeys<'_, '_>) -> RemoteMetadataTopic {
    const RETENTION: &str = "remote.log.metadata.topic.retention.ms";
    let retention_ms = keys.number(RETENTION, -1..=i64::MAX).unwrap_or(-1);
    if retention_ms == 0 {
        keys.error(RETENTION, "must be at least 1, or -1 for no limit");
    }
    RemoteMetadataTopic {
        partitions: keys.number("remote.log.metadata.topic.num.partitions", 1..=i32::MAX).unwrap_or(50),
        replication_factor: keys.number("remote.log.metadata.topic.replication.factor", 1..=i16::MAX).unwrap_or(3),
        min_isr: keys.number("remote.log.metadata.topic.min.isr", 1..=i32::MAX).unwrap_or(2),
        retention_ms,
    }
}

/// Reads the keys below a prefix, and remembers which ones were read.
pub(super) struct PluginKeys<'a, 'p> {
    pub(super) config: &'a NodeConfig,
    pub(super) problems: &'a mut Problems<'p>,
    prefix: &'a str,
    used: BTreeSet<String>,
    /// The keys whose values an error may show.
    public: BTreeSet<String>,
}

impl<'a, 'p> PluginKeys<'a, 'p> {
    fn new(config: &'a NodeConfig, prefix: &'a str, problems: &'a mut Problems<'p>) -> Self {
        PluginKeys { config, problems, prefix, used: BTreeSet::new(), public: BTreeSet::new() }
    }

    pub(super) fn name(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    /// An empty value counts as none.
    fn value(&mut self, key: &str) -> Option<&'a str> {
        let name = self.name(key);
        let value = self.config.properties.get(&name).map(|value| value.trim());
        self.used.insert(name);
        value.filter(|value| !value.is_empty())
    }

    pub(super) fn text(&mut self, key: &str) -> Option<&'a str> {
        self.public.insert(self.name(key));
        self.value(key)
    }

    pub(super) fn secret(&mut self, key: &str) -> Option<Secret> {
        self.value(key).map(Secret::from)
    }

    pub(super) fn path(&mut self, key: &str) -> Option<PathBuf> {
        self.text(key).map(|path| self.config.work_dir.join(path))
    }

    pub(super) fn flag(&mut self, key: &str) -> Option<bool> {
        let flag = self.text(key)?.to_ascii_lowercase().parse().ok();
        if flag.is_none() {
            self.error(key, "must be true or false");
        }
        flag
    }

    pub(super) fn number<T>(&mut self, key: &str, range: RangeInclusive<T>) -> Option<T>
    where
        T: std::str::FromStr + PartialOrd + fmt::Display,
    {
        let number = self.text(key)?.parse().ok().filter(|number| range.contains(number));
        if number.is_none() {
            self.error(key, &format!("must be a whole number from {} to {}", range.start(), range.end()));
        }
        number
    }

    pub(super) fn error(&mut self, key: &str, message: &str) {
        let name = self.name(key);
        match self.public.contains(&name) {
            true => self.problems.error_with_value(&name, message),
            false => self.problems.error(&name, message),
        }
    }

    fn warn_of_unused(&mut self, prefixes: &[&str]) {
        let names = self.config.properties.keys();
        for name in names.filter(|name| !self.used.contains(*name) && broker_key(name).is_none()) {
            let Some(key) = prefixes.iter().find_map(|prefix| name.strip_prefix(*prefix)) else { continue };
            let why = WITHOUT_EFFECT.iter().find(|(start, _)| key.starts_with(start)).map(|(_, why)| *why);
            let why = why.unwrap_or("the configured store does not use it; check its spelling");
            self.problems.warn(name, &format!("has no effect in Zwirn: {why}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{AwsCredentials, DynamicConfigs, describe_broker_configs};
    use super::*;

    const NODE: &str = "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@h:9093\n\
        listeners=PLAINTEXT://:9092,CONTROLLER://:9093\ncontroller.listener.names=CONTROLLER\n\
        remote.log.storage.system.enable=true\n";

    fn parse(more: &str) -> Result<(NodeConfig, String), String> {
        fn lines(all: &[impl ToString]) -> String {
            all.iter().map(|one| one.to_string() + "\n").collect()
        }
        let parsed = NodeConfig::from_text(&format!("{NODE}{more}"), "f", &[]);
        parsed.map(|(config, warnings)| (config, lines(&warnings))).map_err(|errors| lines(&errors))
    }

    #[test]
    fn a_url_names_the_store_and_the_prefix() {
        for (url, location, prefix) in [
            ("s3://b/kafka/one", "s3://b", "kafka/one/"),
            ("gs://b/kafka/", "gs://b", "kafka/"),
            ("az://b", "az://b", ""),
            ("file:/memory", "file:/memory", ""),
            ("file:///mnt/a", "file:/mnt/a", ""),
        ] {
            let (config, warnings) = parse(&format!("{LOCATION}={url}\n")).expect("valid");
            let storage = config.remote_storage().expect("configured");
            assert_eq!((storage.backend.to_string().as_str(), storage.key_prefix.as_str()), (location, prefix));
            assert_eq!(warnings, "");
            let defaults = RemoteMetadataTopic { partitions: 50, replication_factor: 3, min_isr: 2, retention_ms: -1 };
            assert_eq!(config.remote_metadata_topic(), defaults);
        }
    }

    #[test]
    fn the_plugins_keys_work_under_any_prefix_and_show_no_secret() {
        let text = format!(
            "{PLUGIN_CLASS}={AIVEN_PLUGIN}\nremote.log.storage.manager.impl.prefix=s.\n\
             remote.log.metadata.manager.impl.prefix=m.\nm.remote.log.metadata.topic.num.partitions=5\n\
             m.remote.log.metadata.producer.sasl.jaas.config=hunter2\ns.fetch.chunk.cache.size=1\n\
             s.storage.backend.class=io.aiven.kafka.tieredstorage.storage.s3.S3Storage\ns.storage.s3.bucket.name=b\n\
             s.storage.aws.access.key.id=id\ns.storage.aws.secret.access.key=hunter2\ns.key.prefix=a/b-\n\
             s.chunk.size=100\ns.custom.metadata.fields.include=OBJECT_KEY, REMOTE_SIZE\ns.encryption.enable=true\n"
        );
        let (config, warnings) = parse(&text).expect("valid");
        let storage = config.remote_storage().expect("configured");
        assert_eq!((storage.key_prefix.as_str(), storage.chunk_bytes), ("a/b-", 100));
        assert_eq!((&storage.custom_fields, config.remote_metadata_topic().partitions), (&vec![0, 2], 5));
        assert!(matches!(&storage.backend, Backend::S3(s3) if matches!(s3.credentials, AwsCredentials::Static { .. })));
        assert_eq!(warnings.matches("has no effect in Zwirn").count(), 3, "{warnings}");
        assert_eq!(warnings.lines().count(), 3, "{warnings}");
        let described = describe_broker_configs(DynamicConfigs::default(), &config, |_| true);
        let errors = parse(&format!("{text}s.storage.aws.access.key.id=\n")).expect_err("half of the credentials");
        assert!(!format!("{storage:?}{warnings}{described:?}{errors}").contains("hunter2"));
    }

    #[test]
    fn mistakes_name_the_key_the_value_and_the_remedy() {
        let s3 = |more: &str| format!("{LOCATION}=s3://b/p\nrsm.config.{more}\n");
        for (more, expected) in [
            (String::new(), "remote.log.storage.system.enable=true: a broker needs a store; set zwirn.remote.storage"),
            (format!("{PLUGIN_CLASS}=x.Y\n"), "class.name=x.Y: Zwirn cannot load"),
            (format!("{LOCATION}=s3://b\n{METADATA_CLASS}=x.Y\n"), "class.name=x.Y: Zwirn cannot load"),
            (format!("{PLUGIN_CLASS}={AIVEN_PLUGIN}\n"), "rsm.config.storage.backend.class: is missing"),
            (format!("{LOCATION}=/mnt\n"), "zwirn.remote.storage=/mnt: must be s3://"),
            (format!("{LOCATION}=s3://b/a/../c\n"), "a folder named . or .."),
            (format!("{LOCATION}=s3://id:hunter2@b\n"), "[hidden]@b: may not contain credentials"),
            (format!("{LOCATION}=az://b?sig=hunter2\n"), "az://b?[hidden]: may not contain credentials"),
            (s3("chunk.size=0"), "f:8: rsm.config.chunk.size=0: must be a whole number from 1 to"),
            (s3("segment.format=iceberg"), "cannot read Iceberg"),
            (s3("key.prefix=x"), "already has a prefix"),
            (s3("storage.s3.bucket.name=c"), "already names the store"),
            (s3("encryption.enabled=true"), "encryption.key.pair.id: must name one of the pairs"),
            (s3("encryption.key.pairs=k"), "encryption.key.pairs.k.private.key.file: is missing"),
            (s3("storage.aws.credentials.provider.class=x.Y"), "x.Y: Zwirn cannot load"),
            (s3("storage.s3.endpoint.url=host:9000"), "must start with http:// or https://"),
        ] {
            let errors = parse(&more).expect_err("invalid");
            assert!(errors.contains(expected) && !errors.contains("hunter2"), "{more}: {errors}");
        }
    }

    #[test]
    fn a_controller_needs_no_store() {
        let (config, warnings) = parse("process.roles=controller\nlisteners=CONTROLLER://:9093\n").expect("valid");
        assert_eq!((config.remote_storage(), warnings.as_str()), (None, ""));
    }
}

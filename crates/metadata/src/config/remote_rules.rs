//! The rules for the settings of a tiered topic (KIP-405, KIP-950). The messages are those that Kafka's clients show.

use super::{DynamicConfigs, NodeConfig, TopicConfig};

/// As a local retention, this means the total retention.
const AS_TOTAL: i64 = -2;

/// `was_tiered` is the topic's `remote.storage.enable` before the change.
pub(super) fn check_topic(topic: &TopicConfig, was_tiered: bool, node: &NodeConfig) -> Result<(), String> {
    if !topic.remote_storage_enable {
        if was_tiered && !topic.remote_log_delete_on_disable {
            return Err("It is invalid to disable remote storage without deleting remote data. \
                 If you want to keep the remote data and turn to read only, please set \
                 `remote.storage.enable=true,remote.log.copy.disable=true`. \
                 If you want to disable remote storage and delete all remote data, please set \
                 `remote.storage.enable=false,remote.log.delete.on.disable=true`."
                .to_owned());
        }
        return Ok(());
    }
    if !node.remote_log_storage_system_enable {
        return Err("Tiered Storage functionality is disabled in the broker. \
                    Topic cannot be configured with remote log storage."
            .to_owned());
    }
    if topic.cleanup_policy.compact {
        return Err("Remote log storage only supports topics with cleanup.policy=delete \
                    or cleanup.policy being an empty list."
            .to_owned());
    }
    let limits = Retention::of(topic);
    limits.iter().try_for_each(Retention::check_local)?;
    limits.iter().try_for_each(Retention::check_copy_lag)?;
    match limits.iter().find(|limit| topic.remote_log_copy_disable && limit.effective_local() != limit.total) {
        Some(Retention { unit, .. }) => Err(format!(
            "When `remote.log.copy.disable` is set to true, the `local.retention.{unit}` and `retention.{unit}` \
             must be set to the identical value because there will be no more logs copied to the remote storage."
        )),
        None => Ok(()),
    }
}

/// Returns the broker keys whose values no tiered topic could inherit, each with the reason.
pub(super) fn check_defaults(dynamic: DynamicConfigs<'_>, node: &NodeConfig) -> Vec<(String, String)> {
    if !node.remote_log_storage_system_enable {
        return Vec::new();
    }
    let mut found = Vec::new();
    for limit in Retention::of(&TopicConfig::resolve(None, dynamic, node)) {
        let Retention { unit, total, .. } = limit;
        if limit.check_local().is_err() {
            found.push((
                format!("log.local.retention.{unit}"),
                format!("must not exceed the total retention ({total})"),
            ));
        } else if limit.check_copy_lag().is_err() {
            let why = format!("must not exceed the local retention ({})", limit.effective_local());
            found.push((format!("log.remote.copy.lag.{unit}"), why));
        }
    }
    found
}

/// A topic's limits by size or by time. A negative `total` means no limit.
struct Retention {
    unit: &'static str,
    total: i64,
    local: i64,
    copy_lag: i64,
}

impl Retention {
    fn of(topic: &TopicConfig) -> [Retention; 2] {
        [
            ("bytes", topic.retention_bytes, topic.local_retention_bytes, topic.remote_copy_lag_bytes),
            ("ms", topic.retention_ms, topic.local_retention_ms, topic.remote_copy_lag_ms),
        ]
        .map(|(unit, total, local, copy_lag)| Retention { unit, total, local, copy_lag })
    }

    fn effective_local(&self) -> i64 {
        if self.local == AS_TOTAL { self.total } else { self.local }
    }

    fn check_local(&self) -> Result<(), String> {
        let Retention { unit, total, local, .. } = *self;
        let why = match local {
            _ if total < 0 => return Ok(()),
            -1 => format!("Value must not be -1 as retention.{unit} value is set as {total}."),
            _ if local > total => format!("Value must not be more than retention.{unit} property value: {total}"),
            _ => return Ok(()),
        };
        Err(format!("Invalid value {local} for configuration local.retention.{unit}: {why}"))
    }

    fn check_copy_lag(&self) -> Result<(), String> {
        let (Retention { unit, copy_lag, .. }, local) = (self, self.effective_local());
        if local < 0 || *copy_lag <= local {
            return Ok(());
        }
        Err(format!(
            "Invalid value {copy_lag} for configuration remote.copy.lag.{unit}: \
             Value must not exceed local.retention.{unit} (effective value: {local})"
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::validate_topic_configs;
    use super::*;

    const NODE: &str = "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@h:9093\n\
        listeners=PLAINTEXT://:9092,CONTROLLER://:9093\ncontroller.listener.names=CONTROLLER\n\
        remote.log.storage.system.enable=true\nzwirn.remote.storage=file:/memory\nlog.retention.ms=1000\n";

    fn map(text: &str) -> BTreeMap<String, String> {
        let entries = text.split(' ').filter_map(|entry| entry.split_once('='));
        entries.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn the_settings_of_a_tiered_topic_must_fit_together() {
        let (node, _) = NodeConfig::from_text(NODE, "f", &[]).expect("valid");
        for (settings, expected) in [
            ("cleanup.policy=", ""),
            ("cleanup.policy=compact,delete", "only supports topics with cleanup.policy=delete"),
            ("local.retention.ms=1000 remote.copy.lag.ms=1000", ""),
            ("local.retention.ms=1001", "not be more than retention.ms property value: 1000"),
            ("local.retention.ms=-1", "not be -1 as retention.ms"),
            ("local.retention.bytes=-1 remote.copy.lag.bytes=5", ""),
            ("retention.bytes=0 local.retention.bytes=1", "not be more than retention.bytes"),
            ("remote.copy.lag.ms=1001", "(effective value: 1000)"),
            ("remote.log.copy.disable=true local.retention.ms=1000", ""),
            ("remote.log.copy.disable=true local.retention.bytes=5", "`local.retention.bytes` and"),
        ] {
            let topic = map(&format!("remote.storage.enable=true {settings}"));
            let error =
                validate_topic_configs(&topic, None, DynamicConfigs::default(), &node).err().unwrap_or_default();
            assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{settings}: {error}");
        }
    }

    #[test]
    fn tiering_ends_only_together_with_the_deletion_of_remote_data() {
        let (node, _) = NodeConfig::from_text(NODE, "f", &[]).expect("valid");
        let before = map("remote.storage.enable=TRUE");
        let may = |after| validate_topic_configs(&map(after), Some(&before), DynamicConfigs::default(), &node).is_ok();
        assert!(!may("") && !may("remote.storage.enable=false"));
        assert!(may("remote.log.delete.on.disable=true"));
    }

    #[test]
    fn the_defaults_must_fit_together_in_the_file_and_at_run_time() {
        assert!(NodeConfig::from_text(&format!("{NODE}log.local.retention.ms=1001\n"), "f", &[]).is_err());
        let (node, _) = NodeConfig::from_text(NODE, "f", &[]).expect("valid");
        let may = |settings| {
            let cluster = map(settings);
            let then = DynamicConfigs { broker: None, cluster: Some(&cluster) };
            node.check_change(DynamicConfigs::default(), then, &cluster).is_ok()
        };
        assert!(may("log.remote.copy.lag.ms=1000") && !may("log.remote.copy.lag.ms=1001"));
    }
}

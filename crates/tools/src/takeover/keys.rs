//! Judges the keys that only a JVM can honour, or that Zwirn does not support yet.

use std::collections::BTreeMap;

use metadata::config::{AIVEN_PLUGIN, TOPIC_BASED_METADATA, foreign_classes};
use security::sasl::{Mechanism, OFFERED};

use crate::storage::check::{Report, Verdict};

/// The verdict on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub key: String,
    pub verdict: Verdict,
    /// `key=value: consequence`.
    pub detail: String,
    /// As in [`crate::storage::check::Line`].
    pub loss: Option<&'static str>,
}

impl Finding {
    pub fn tell(self, what: impl Into<String>, report: &mut Report) {
        match self.loss {
            Some(loss) => report.lose(loss, what, self.detail),
            None => report.add(what, self.verdict, self.detail),
        }
    }
}

enum Weight {
    /// A node refuses to start with it.
    Never,
    /// The operator can accept the loss by this name.
    Loss(&'static str),
    Note,
}
use Weight::{Loss, Never, Note};

struct Rule {
    key: &'static str,
    /// The values that Zwirn honours, in addition to an empty one.
    same: &'static [&'static str],
    weight: Weight,
    consequence: &'static str,
}

const fn rule(key: &'static str, same: &'static [&'static str], weight: Weight, consequence: &'static str) -> Rule {
    Rule { key, same, weight, consequence }
}

const RULES: &[Rule] = &[
    rule(
        "authorizer.class.name",
        &["org.apache.kafka.metadata.authorizer.StandardAuthorizer"],
        Never,
        "no access would be checked; the ACLs stay in the metadata",
    ),
    rule(
        "zookeeper.metadata.migration.enable",
        &["false"],
        Loss("zookeeper-migration"),
        "the cluster is leaving ZooKeeper; finish that with Apache Kafka 3.9 and remove the key",
    ),
    rule(
        "replica.selector.class",
        &["org.apache.kafka.common.replica.LeaderSelector", "org.apache.kafka.common.replica.RackAwareReplicaSelector"],
        Note,
        "consumers would read from leaders only",
    ),
    rule(
        "metric.reporters",
        &["org.apache.kafka.common.metrics.JmxReporter", "org.apache.kafka.server.metrics.JmxReporter"],
        Note,
        "metrics would only be available at /metrics (--http-listen)",
    ),
    rule(
        "group.share.persister.class.name",
        &["org.apache.kafka.server.share.persister.DefaultStatePersister"],
        Never,
        "the state of share groups would be read from __share_group_state instead",
    ),
    rule(
        "group.share.dlq.manager.class.name",
        &["org.apache.kafka.server.share.dlq.DefaultShareGroupDLQManager"],
        Note,
        "dead letters would go to the topic in errors.deadletterqueue.topic.name",
    ),
    rule(
        "group.streams.topology.description.plugin.class",
        &[],
        Note,
        "topology descriptions would be neither stored nor shown",
    ),
    rule("kafka.metrics.reporters", &[], Note, "metrics would only be available at /metrics (--http-listen)"),
];

/// The supported assignors of each group type, by name and by class.
const ASSIGNORS: [(&str, &[&str]); 3] = [
    (
        "group.consumer.assignors",
        &[
            "uniform",
            "range",
            "org.apache.kafka.coordinator.group.assignor.UniformAssignor",
            "org.apache.kafka.coordinator.group.assignor.RangeAssignor",
        ],
    ),
    ("group.share.assignors", &["simple", "org.apache.kafka.coordinator.group.assignor.SimpleAssignor"]),
    ("group.streams.assignors", &["sticky", "org.apache.kafka.coordinator.group.streams.assignor.StickyTaskAssignor"]),
];

/// `values` comes from the node's file or from DescribeConfigs.
pub fn judge(values: &BTreeMap<&str, &str>) -> Vec<Finding> {
    let get = |key: &str| values.get(key).map(|value| value.trim()).unwrap_or_default();
    let classes = foreign_classes(values).into_iter().map(|class| Finding {
        detail: format!("{}={}: {}", class.key, class.class, class.why),
        key: class.key,
        verdict: Verdict::Refused,
        loss: class.loss,
    });
    let mut findings: Vec<Finding> = classes.collect();
    for rule in RULES {
        let set = get(rule.key);
        if set
            .split(',')
            .map(str::trim)
            .all(|item| item.is_empty() || rule.same.iter().any(|same| same.eq_ignore_ascii_case(item)))
        {
            continue;
        }
        let (verdict, loss) = match rule.weight {
            Never => (Verdict::Refused, None),
            Loss(name) => (Verdict::Refused, Some(name)),
            Note => (Verdict::Note, None),
        };
        findings.push(Finding {
            key: rule.key.to_owned(),
            verdict,
            detail: format!("{}={set}: {}", rule.key, rule.consequence),
            loss,
        });
    }
    for (key, supported) in ASSIGNORS {
        let names = get(key).split(',').map(str::trim);
        let unknown: Vec<&str> = names.filter(|name| !name.is_empty() && !supported.contains(name)).collect();
        if !unknown.is_empty() {
            findings.push(Finding {
                key: key.to_owned(),
                verdict: Verdict::Refused,
                detail: format!("{key} names {}: groups would get another assignor", unknown.join(", ")),
                loss: Some("assignors"),
            });
        }
    }
    if let Some(finding) = cruise_control(get("metric.reporters")) {
        findings.retain(|other| other.key != finding.key);
        findings.push(finding);
    }
    findings.extend(providers(values));
    findings.extend(tiering_plugin(values));
    findings.extend(mechanisms(
        get("sasl.enabled.mechanisms"),
        get("listeners"),
        get("listener.security.protocol.map"),
    ));
    findings
}

pub fn has_tiering(values: &BTreeMap<&str, &str>) -> bool {
    values.get("remote.log.storage.system.enable").is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

/// Finds a plugin of tiered storage whose data Zwirn cannot read.
pub fn tiering_plugin(values: &BTreeMap<&str, &str>) -> Option<Finding> {
    let plugins = [
        ("remote.log.storage.manager.class.name", AIVEN_PLUGIN),
        ("remote.log.metadata.manager.class.name", TOPIC_BASED_METADATA),
    ];
    plugins.into_iter().filter(|_| has_tiering(values)).find_map(|(key, known)| {
        let class = values.get(key).map(|class| class.trim()).filter(|class| !class.is_empty() && *class != known)?;
        let detail = format!(
            "remote.log.storage.system.enable=true: records in remote storage could not be read, \
             because {key} is {class} and not {known}"
        );
        Some(Finding { key: key.to_owned(), verdict: Verdict::Refused, detail, loss: None })
    })
}

/// Cruise Control reads the brokers' load from a topic that its reporter writes from inside each JVM.
fn cruise_control(reporters: &str) -> Option<Finding> {
    let class = items(reporters).find(|class| class.ends_with(".CruiseControlMetricsReporter"))?;
    let detail = format!(
        "metric.reporters has {class}: Zwirn does not write Cruise Control's metrics topic, so Cruise Control would stop \
         balancing the cluster"
    );
    Some(Finding {
        key: "metric.reporters".to_owned(),
        verdict: Verdict::Refused,
        detail,
        loss: Some("cruise-control"),
    })
}

/// Judges `config.providers` of a running broker. The names are aliases, and a broker usually hides their classes.
/// `takeover check --config` sees them, and refuses a class that is not built in.
fn providers(values: &BTreeMap<&str, &str>) -> Option<Finding> {
    let names = items(values.get("config.providers")?);
    let mut classes = names.filter_map(|name| values.get(format!("config.providers.{name}.class").as_str()));
    let class = classes.find(|class| !class.trim().starts_with("org.apache.kafka.common.config.provider."))?;
    let detail = format!(
        "config.providers uses {class}: only Kafka's providers for variables, files and directories are built in"
    );
    Some(Finding { key: "config.providers".to_owned(), verdict: Verdict::Refused, detail, loss: None })
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Checks the mechanisms only if a listener uses SASL, because the key always has a default.
fn mechanisms(enabled: &str, listeners: &str, map: &str) -> Option<Finding> {
    const KEY: &str = "sasl.enabled.mechanisms";
    let protocols: Vec<(&str, &str)> = items(map).filter_map(|item| item.split_once(':')).collect();
    let has_login = |listener: &str| {
        let name = listener.split("://").next().unwrap_or_default();
        let protocol = protocols.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
        protocol.map_or(name, |(_, protocol)| *protocol).to_ascii_uppercase().starts_with("SASL_")
    };
    if !items(listeners).any(has_login) {
        return None;
    }
    let unknown: Vec<&str> = items(enabled).filter(|name| Mechanism::of_name(name).is_none()).collect();
    let detail = format!("{KEY} has {}: its clients could not log in; Zwirn supports {OFFERED}", unknown.join(", "));
    (!unknown.is_empty()).then(|| Finding { key: KEY.to_owned(), verdict: Verdict::Refused, detail, loss: None })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use metadata::config::TAKEOVER_LOSSES;

    use super::*;

    fn of(pairs: &[(&str, &str)]) -> Vec<(Verdict, Option<&'static str>, String)> {
        let pairs: BTreeMap<&str, &str> = pairs.iter().copied().collect();
        let found = judge(&pairs);
        found.into_iter().map(|finding| (finding.verdict, finding.loss, finding.detail)).collect()
    }

    #[test]
    fn what_a_plain_node_says_is_nothing() {
        // These are the defaults that Apache Kafka 4.4.0 reports.
        let plain = of(&[
            ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
            ("group.consumer.assignors", "uniform,range"),
            ("group.share.assignors", "simple"),
            ("group.streams.assignors", "sticky"),
            ("principal.builder.class", "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder"),
            ("metric.reporters", "org.apache.kafka.common.metrics.JmxReporter"),
            ("remote.log.storage.system.enable", "false"),
            ("listeners", "PLAINTEXT://:9092,CONTROLLER://:9093"),
            (
                "listener.security.protocol.map",
                "SASL_SSL:SASL_SSL,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT",
            ),
        ]);
        assert_eq!(plain, []);
    }

    #[test]
    fn mechanisms_count_where_clients_log_in() {
        let found = |listeners, mechanisms| {
            let map = "listener.security.protocol.map";
            let keys = [("listeners", listeners), (map, "CLIENTS:SASL_SSL"), ("sasl.enabled.mechanisms", mechanisms)];
            of(&keys).len()
        };
        assert_eq!(found("PLAINTEXT://:9092", "X-OWN"), 0);
        assert_eq!(found("CLIENTS://:9092", "SCRAM-SHA-512,PLAIN"), 0);
        assert_eq!(found("PLAINTEXT://:9092,CLIENTS://:9093", "PLAIN,X-OWN"), 1);
        assert_eq!(found("SASL_PLAINTEXT://:9092", "X-OWN"), 1);
    }

    #[test]
    fn cruise_control_is_a_loss_and_built_in_providers_are_not_mentioned() {
        let reporters = "org.apache.kafka.common.metrics.JmxReporter,\
                         com.linkedin.kafka.cruisecontrol.metricsreporter.CruiseControlMetricsReporter";
        let found = of(&[("metric.reporters", reporters)]);
        assert!(
            matches!(&found[..], [(Verdict::Refused, Some(loss), _)] if TAKEOVER_LOSSES.contains(loss)),
            "{found:?}"
        );
        let provider = |class| of(&[("config.providers", "secrets"), ("config.providers.secrets.class", class)]);
        assert_eq!(provider("org.apache.kafka.common.config.provider.FileConfigProvider"), []);
        assert_eq!(of(&[("config.providers", "secrets")]), []);
        assert!(matches!(&provider("com.example.Vault")[..], [(Verdict::Refused, None, _)]));
    }

    #[test]
    fn each_key_has_its_weight() {
        for key in ["authorizer.class.name", "create.topic.policy.class.name"] {
            let found = of(&[(key, "com.example.X")]);
            assert!(matches!(&found[..], [(Verdict::Refused, None, detail)] if detail.starts_with(key)), "{found:?}");
        }
        for (key, loss) in [
            ("principal.builder.class", "principal-builder"),
            ("group.consumer.assignors", "assignors"),
            ("group.share.assignors", "assignors"),
            ("group.streams.assignors", "assignors"),
            ("zookeeper.metadata.migration.enable", "zookeeper-migration"),
        ] {
            assert!(TAKEOVER_LOSSES.contains(&loss), "the key that accepts it knows its name");
            let found = of(&[(key, "com.example.X")]);
            assert!(matches!(&found[..], [(Verdict::Refused, Some(name), _)] if *name == loss), "{found:?}");
        }
        // The class counts only if a listener would use it.
        let engine = ("ssl.engine.factory.class", "com.example.X");
        assert_eq!(of(&[engine, ("listeners", "PLAINTEXT://:9092")]), []);
        assert_eq!(of(&[engine, ("listeners", "SSL://:9092")]).len(), 1);
        for key in ["replica.selector.class", "metric.reporters", "kafka.metrics.reporters"] {
            let found = of(&[(key, "com.example.X")]);
            assert!(matches!(&found[..], [(Verdict::Note, None, _)]), "{found:?}");
        }
    }
}

//! `zwirn config explain` shows a key's meaning, its effective value and where it can be changed. docs/configuration.md
//! is generated from the same tables.

use std::fmt::Write;

use metadata::config::{
    ConfigEntry, ConfigKey, ConfigSource, DefaultValue, DynamicConfigs, Effect, Update, Valid, broker_key,
    broker_key_synonyms, broker_keys, describe_broker_configs, describe_topic_configs, group_key, group_keys,
    nearest_key, topic_key, topic_key_synonyms, topic_keys,
};

use crate::terminal::Terminal;

pub(crate) const USAGE: &str = "\
config: explains configuration keys.

  zwirn config explain [KEY] [-c FILE]   shows what a key means and how it can be changed.
                                         With a file it shows the effective value, and without a key all that the file sets.
  zwirn config reference                 prints every key as Markdown (docs/configuration.md).
";

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args.as_slice() {
        ["reference"] => Ok(reference()),
        ["explain", rest @ ..] => explain(rest),
        ["--help" | "-h" | "help"] => Ok(USAGE.to_owned()),
        _ => Err(USAGE.to_owned()),
    };
    let (text, out, code) = match result {
        Ok(text) => (text, &mut terminal.out, 0),
        Err(text) => (text, &mut terminal.err, 1),
    };
    let _ = writeln!(out, "{}", text.trim_end());
    code
}

/// Where a key belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Broker,
    Topic,
    Group,
}

fn explain(args: &[&str]) -> Result<String, String> {
    let (mut key, mut file) = (None, None);
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        match *arg {
            "-c" | "--config" => file = Some(*rest.next().ok_or_else(|| format!("{arg} needs a file\n\n{USAGE}"))?),
            "-h" | "--help" => return Ok(USAGE.to_owned()),
            name if name.starts_with('-') || key.is_some() => {
                return Err(format!("{name}: unexpected argument\n\n{USAGE}"));
            }
            name => key = Some(name),
        }
    }
    let node = match file {
        Some(path) => {
            let text = crate::files::read_node_properties(path).map_err(|error| format!("{path}: {error}"))?;
            Some(crate::storage::parse(&text, path)?)
        }
        None => None,
    };
    let none = DynamicConfigs::default();
    let brokers = node.as_ref().map(|node| describe_broker_configs(none, node, |_| true)).unwrap_or_default();
    let topics = node.as_ref().map(|node| describe_topic_configs(None, none, node)).unwrap_or_default();
    match key {
        Some(name) => explain_key(name, &brokers, &topics),
        None => Ok(overview(&brokers)),
    }
}

fn explain_key(name: &str, brokers: &[ConfigEntry], topics: &[ConfigEntry]) -> Result<String, String> {
    let kinds = [(Kind::Broker, broker_key(name)), (Kind::Topic, topic_key(name)), (Kind::Group, group_key(name))];
    let mut out = String::new();
    for (kind, key) in kinds.into_iter().filter_map(|(kind, key)| Some((kind, key?))) {
        if !out.is_empty() {
            out.push('\n');
        }
        let entries = match kind {
            Kind::Broker => brokers,
            Kind::Topic => topics,
            Kind::Group => &[],
        };
        out.push_str(&card(kind, key, entries.iter().find(|entry| entry.name == name)));
    }
    if !out.is_empty() {
        return Ok(out);
    }
    // The file may have listener or plugin keys that are in no table.
    if let Some(entry) = brokers.iter().find(|entry| entry.name == name) {
        let value = entry.value.as_deref().unwrap_or("(not shown: it may be a secret)");
        return Ok(format!("{name}\n  Value       {value}\n  Source      {}\n", source(entry.source)));
    }
    let nearest = nearest_key(name).map(|nearest| format!("; did you mean {nearest}?"));
    Err(format!("{name} is not a known key{}", nearest.unwrap_or_default()))
}

fn card(kind: Kind, key: &ConfigKey, entry: Option<&ConfigEntry>) -> String {
    let of = match kind {
        Kind::Broker => "node",
        Kind::Topic => "topic",
        Kind::Group => "group",
    };
    let mut out = format!("{} ({of})\n", key.name);
    let mut row = |name: &str, value: &str| {
        let _ = writeln!(out, "  {name:<12}{value}");
    };
    row("Meaning", &key.meaning());
    if let Some(entry) = entry {
        row("Value", entry.value.as_deref().unwrap_or(if entry.is_sensitive { "(a secret)" } else { "none" }));
        row("Source", source(entry.source));
        for synonym in entry.synonyms.iter().filter(|synonym| synonym.name != key.name) {
            row("", &format!("{}={}", synonym.name, synonym.value.as_deref().unwrap_or("none")));
        }
    }
    row("Type", &key.config_type.name().to_ascii_lowercase());
    row("Default", &default(key));
    row("Valid", &valid(key.valid));
    let synonyms = synonyms(kind, key.name);
    if !synonyms.is_empty() {
        row(if kind == Kind::Topic { "Falls back" } else { "Also set by" }, &synonyms.join(", "));
    }
    let topic_defaults = topic_keys().iter().filter(|topic| topic_key_synonyms(topic.name).contains(&key.name));
    let topic_defaults: Vec<&str> = topic_defaults.map(|topic| topic.name).collect();
    if kind == Kind::Broker && !topic_defaults.is_empty() {
        row("Default of", &format!("the topic key {}", topic_defaults.join(", ")));
    }
    if key.effect != Effect::Nowhere {
        row("Effect", &format!("on {}", effect(key)));
    }
    row("Changes", changes(kind, key));
    out
}

fn synonyms(kind: Kind, name: &str) -> Vec<&str> {
    match kind {
        Kind::Broker => broker_key_synonyms(name),
        Kind::Topic => topic_key_synonyms(name),
        Kind::Group => Vec::new(),
    }
}

fn source(source: ConfigSource) -> &'static str {
    match source {
        ConfigSource::DefaultConfig => "Kafka's default",
        ConfigSource::StaticBrokerConfig => "the properties file",
        ConfigSource::DynamicBrokerConfig => "set at run time for this broker",
        ConfigSource::DynamicDefaultBrokerConfig => "set at run time for all brokers",
        ConfigSource::DynamicTopicConfig => "set for the topic",
        ConfigSource::DynamicClientMetricsConfig
        | ConfigSource::DynamicGroupConfig
        | ConfigSource::DynamicBrokerLoggerConfig => "set at run time",
    }
}

fn default(key: &ConfigKey) -> String {
    match key.default {
        DefaultValue::Required => "none; must be set".to_owned(),
        DefaultValue::Null => "none".to_owned(),
        DefaultValue::Is("") => "empty".to_owned(),
        DefaultValue::Is(value) => value.to_owned(),
    }
}

fn valid(valid: Valid) -> String {
    match valid {
        Valid::Any => "any".to_owned(),
        Valid::AtLeast(min) => format!("{min} or more"),
        Valid::Between(min, max) => format!("{min} to {max}"),
        Valid::OneOf(values) | Valid::OneOfAnyCase(values) => values.join(", "),
        Valid::ListOf(&[], true) => "a list".to_owned(),
        Valid::ListOf(&[], false) => "a list, not empty".to_owned(),
        Valid::ListOf(values, true) => format!("a list of {}", values.join(", ")),
        Valid::ListOf(values, false) => format!("a list of {}, not empty", values.join(", ")),
        Valid::NonEmpty => "not empty".to_owned(),
        Valid::GzipLevel => "1 to 9, or -1".to_owned(),
        Valid::ThrottledReplicas => "partition:broker pairs, or *".to_owned(),
        Valid::Voters => "id@host:port, separated by commas".to_owned(),
        Valid::OffsetReset => "latest, earliest or by_duration:PnDTnHnMn.nS".to_owned(),
        Valid::BootstrapServers => "host:port, separated by commas".to_owned(),
    }
}

fn effect(key: &ConfigKey) -> &'static str {
    match key.effect {
        Effect::Brokers => "brokers",
        Effect::Controllers => "controllers",
        Effect::Nodes => "brokers, controllers",
        Effect::Nowhere => "none",
    }
}

fn changes(kind: Kind, key: &ConfigKey) -> &'static str {
    match (kind, key.update) {
        (Kind::Topic, _) => "at run time: zwirn configs --alter --topic <name>",
        (Kind::Group, _) => "at run time: zwirn configs --alter --group <id>",
        (Kind::Broker, Update::ReadOnly) => "in the properties file, with a restart",
        (Kind::Broker, Update::PerBroker) => {
            "in the file; at run time for one broker: zwirn configs --alter --broker <id>"
        }
        (Kind::Broker, Update::ClusterWide) => {
            "in the file; at run time for one broker or all: zwirn configs --alter --broker <id> | --broker-defaults"
        }
    }
}

/// Lists the non-default values, or all keys if no file was given.
fn overview(brokers: &[ConfigEntry]) -> String {
    let mut out = String::new();
    if brokers.is_empty() {
        for key in broker_keys().iter().filter(|key| !key.internal) {
            let _ = writeln!(out, "{:<60} {}", key.name, key.meaning());
        }
        return out;
    }
    for entry in brokers.iter().filter(|entry| entry.source != ConfigSource::DefaultConfig) {
        let value = entry.value.as_deref().unwrap_or("(not shown: it may be a secret)");
        let _ = writeln!(out, "{}={value}", entry.name);
    }
    out
}

/// The prefix of Zwirn's own keys.
const OWN: &str = "zwirn.";

const RULES: &str = "
## Contradictory settings

`zwirn server FILE --check` and the first start of a formatted directory refuse settings that break the rules below, as
Apache Kafka 4.3 and 4.4 do. A node that has run before starts with a warning, so that an upgrade does not stop it.
`--check-start` tells whether the next start would accept the file, its keys and the identity of its directories. It reads no logs and
binds no ports. A dynamic change must not add a contradiction.
A value is taken literally, as in Java, so the check and the start warn about a trailing `# comment`, quotes, `~` or `$` in a path,
and UTF-8.

- A broker listener on `0.0.0.0` needs `advertised.listeners`.
- Each `group.consumer.*`, `group.share.*` and `group.streams.*` value lies between its `min` and `max` keys, and each
  heartbeat interval is below its session timeout.
- `group.coordinator.rebalance.protocols` includes `classic`, `group.share.assignors` has one entry, and
  `group.share.max.size` does not exceed `group.share.max.share.sessions`.
- `connection.failed.authentication.delay.ms` is below `connections.max.idle.ms`.
- `log.cleaner.min.compaction.lag.ms` does not exceed `log.cleaner.max.compaction.lag.ms`.
- `early.start.listeners` names listeners of the node, and `max.connections.per.ip.overrides` names valid hosts.
- `listener.security.protocol.map` covers every controller listener if it is set, or if a listener is named `SSL`, `SASL_SSL`
  or `SASL_PLAINTEXT`.
- On a controller, `inter.broker.listener.name` has a protocol and is not a controller listener.

## File formats

The server and the tools read properties, JAAS, PEM, JSON, CSV and payload files with LF or CRLF line ends. A byte-order
mark selects UTF-8 or UTF-16. Without one, a properties file is Latin-1, as in Java, and other files are UTF-8.

`--from-file` in `consumer-groups`, `share-groups`, `streams-groups` and `streams-application-reset` also reads what a
spreadsheet saves: semicolons or tabs, a title,
empty rows, and a header that names the columns (group, topic, partition, offset) in any order. It refuses numbers with
thousands separators or an exponent, because they may be rounded or ambiguous.
";

/// Returns the text of docs/configuration.md.
fn reference() -> String {
    let mut out = String::from(
        "# Configuration\n\n\
         This page lists every key of Apache Kafka 4.4.0, and Zwirn's own keys, which start with `zwirn.`.\n\
         `zwirn config reference` generates it. `zwirn config explain KEY -c server.properties` shows one key with its\n\
         effective value.\n\n\
         *Effect* names the nodes that use a key. Where it says none, the last column gives the reason. A file may contain\n\
         such a key, unless ignoring it would change access rights or where data are stored.\n",
    );
    out.push_str(RULES);
    let parts = [
        ("Nodes (server.properties)", Kind::Broker, broker_keys()),
        ("Topics", Kind::Topic, topic_keys()),
        ("Groups", Kind::Group, group_keys()),
    ];
    for (title, kind, keys) in parts {
        let _ = write!(
            out,
            "\n## {title}\n\n| Key | Type | Default | Valid | Changes | Effect | Meaning |\n|---|---|---|---|---|---|---|\n"
        );
        for key in keys.iter().filter(|key| !key.internal || key.name.starts_with(OWN)) {
            let changes = match (kind, key.update) {
                (Kind::Broker, Update::ReadOnly) => "restart",
                (Kind::Broker, Update::PerBroker) => "broker",
                (Kind::Broker, Update::ClusterWide) => "broker, cluster",
                _ => "run time",
            };
            let mut meaning = key.about.to_owned();
            let synonyms = synonyms(kind, key.name);
            if !synonyms.is_empty() {
                let how = if kind == Kind::Topic { "Default:" } else { "Also:" };
                meaning = format!("{meaning} {how} `{}`.", synonyms.join("`, `"));
            }
            let cells = [
                format!("`{}`", key.name),
                key.config_type.name().to_ascii_lowercase(),
                default(key),
                valid(key.valid),
                changes.to_owned(),
                effect(key).to_owned(),
                meaning,
            ];
            let _ = writeln!(out, "| {} |", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_current() {
        let page = include_str!("../../../docs/configuration.md");
        assert!(page == reference(), "run: zwirn config reference > docs/configuration.md");
    }

    #[test]
    fn a_key_with_its_value() {
        let text = "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\ncontroller.listener.names=C\n\
                    listeners=PLAINTEXT://:9092\nlisteners.x=1\nlog.retention.hours=2\nlog.dirs=/d\n\
                    listener.security.protocol.map=C:PLAINTEXT,PLAINTEXT:PLAINTEXT\n";
        let node = crate::storage::parse(text, "f").expect("valid");
        let none = DynamicConfigs::default();
        let (brokers, topics) =
            (describe_broker_configs(none, &node, |_| true), describe_topic_configs(None, none, &node));
        let text = explain_key("retention.ms", &brokers, &topics).unwrap();
        assert!(text.contains("Value       7200000") && text.contains("log.retention.hours"), "{text}");
        let text = explain_key("log.retention.hours", &brokers, &topics).unwrap();
        assert!(text.contains("the properties file") && text.contains("with a restart"), "{text}");
        assert!(explain_key("retension.ms", &[], &[]).unwrap_err().ends_with("did you mean retention.ms?"));
        assert!(explain_key("node.idd", &[], &[]).unwrap_err().ends_with("did you mean node.id?"));
        assert!(overview(&brokers).contains("node.id=1\n") && !overview(&brokers).contains("num.partitions"));
    }
}

//! Login settings that would behave differently after a takeover, or on the way back.

use super::keys::Finding;
use crate::storage::check::Verdict;

/// Judges the keys that were set with `kafka-configs` and that differ from the node's file. `file_listeners` is the
/// file's value of `listeners`.
///
/// Apache Kafka stores such keys, but a listener that is already open keeps its login settings. Zwirn applies them, so a
/// forgotten key would lock out known users and admit others. Kafka does apply them to a listener that is added later.
pub fn dormant_keys<'a>(dynamic: impl Iterator<Item = &'a str>, file_listeners: &str) -> Option<Finding> {
    let listeners: Vec<&str> =
        file_listeners.split(',').filter_map(|item| Some(item.split_once("://")?.0.trim())).collect();
    let is_dormant = |key: &&str| {
        let own = key.strip_prefix("listener.name.").and_then(|rest| rest.split_once('.'));
        let is_open = own.is_none_or(|(name, _)| listeners.iter().any(|listener| listener.eq_ignore_ascii_case(name)));
        let name = own.map_or(*key, |(_, name)| name);
        // A mechanism may precede the name.
        is_open && (name.starts_with("sasl.") || name.contains(".sasl.") || name == "ssl.client.auth")
    };
    let keys: Vec<&str> = dynamic.filter(is_dormant).collect();
    let detail = format!(
        "{} set with kafka-configs: Apache Kafka does not apply login settings to an open listener, but Zwirn does, so \
         other users might get in; remove them with --delete-config, or copy them to server.properties",
        keys.join(", ")
    );
    let key = (*keys.first()?).to_owned();
    Some(Finding { key, verdict: Verdict::Refused, detail, loss: Some("dynamic-logins") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_login_keys_of_listeners_in_the_file_are_dormant() {
        for (key, is_dormant) in [
            ("listener.name.clients.plain.sasl.jaas.config", true),
            ("listener.name.clients.sasl.enabled.mechanisms", true),
            ("listener.name.clients.ssl.client.auth", true),
            ("sasl.kerberos.principal.to.local.rules", true),
            ("listener.name.sasl.ssl.keystore.location", false),
            ("listener.name.added.plain.sasl.jaas.config", false),
            ("log.retention.ms", false),
        ] {
            let finding = dormant_keys([key].into_iter(), "CLIENTS://:9092, SASL://:9093");
            assert_eq!(finding.is_some(), is_dormant, "{key}");
        }
    }
}

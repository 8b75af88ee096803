//! Finds custom Java classes that would control authentication, principal names or authorization. Zwirn cannot load
//! them, and ignoring one could grant access that it denied, so a node refuses to start if one would be used.

use std::collections::BTreeMap;

use security::external::KNOWN_CLASSES;

use super::listeners::{SecurityProtocol, own_key};
use super::node::Problems;
use super::validate::list;

/// The name under which `zwirn.takeover.accept` accepts the loss of a principal builder.
const PRINCIPAL_BUILDER: &str = "principal-builder";

/// A key that names a custom class.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignClass {
    pub key: String,
    pub class: String,
    /// The decision that the class would make, and the alternative to it.
    pub why: String,
    /// The name in `TAKEOVER_LOSSES` that lets the node start without the class.
    pub loss: Option<&'static str>,
}

/// Which listeners would use a class.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Everywhere,
    ByTls,
    ByLogins,
    ByBoth,
}
use Scope::{ByBoth, ByLogins, ByTls, Everywhere};

struct Row {
    key: &'static str,
    scope: Scope,
    /// The classes whose behaviour Zwirn implements.
    known: &'static [&'static str],
    would: &'static str,
    instead: &'static str,
}

const fn row(
    key: &'static str,
    scope: Scope,
    known: &'static [&'static str],
    would: &'static str,
    instead: &'static str,
) -> Row {
    Row { key, scope, known, would, instead }
}

const GETS_IN: &str = "who gets in";
const TRUSTED: &str = "whom TLS trusts";
const USERS: &str = "keep users in sasl.jaas.config (PLAIN) or in the metadata (SCRAM, kafka-configs.sh)";
const STORES: &str = "describe keys and certificates by ssl.keystore and ssl.truststore";
const BUILT_IN: &str = "TLS and the mechanisms of SASL are built in";

/// The module `authorizer` checks `authorizer.class.name`, and the crate `credentials` checks the OAUTHBEARER classes.
const ROWS: &[Row] = &[
    row(
        "create.topic.policy.class.name",
        Everywhere,
        &[],
        "which topics may be created",
        "let ACLs say who may create topics",
    ),
    row(
        "alter.config.policy.class.name",
        Everywhere,
        &[],
        "which configurations may be set",
        "let ACLs say who may set configurations",
    ),
    row(
        "client.quota.callback.class",
        Everywhere,
        &[],
        "how much clients may send and read",
        "set quotas for users and client ids (kafka-configs.sh)",
    ),
    row(
        "principal.builder.class",
        Everywhere,
        &["org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder"],
        "by what name clients are known",
        "write ACLs, quotas and super.users for the names that clients log in with, or that \
         ssl.principal.mapping.rules and sasl.kerberos.principal.to.local.rules make of theirs",
    ),
    row("sasl.server.callback.handler.class", ByLogins, &KNOWN_CLASSES, GETS_IN, USERS),
    row("sasl.login.callback.handler.class", ByLogins, &KNOWN_CLASSES, GETS_IN, USERS),
    row("sasl.client.callback.handler.class", ByLogins, &KNOWN_CLASSES, GETS_IN, USERS),
    row("sasl.login.class", ByLogins, &[], GETS_IN, USERS),
    row("ssl.engine.factory.class", ByTls, &[], TRUSTED, STORES),
    row("ssl.provider", ByTls, &["SunJSSE"], TRUSTED, BUILT_IN),
    // These are Java's built-in algorithms. Any other needs a custom provider.
    row("ssl.trustmanager.algorithm", ByTls, &["PKIX", "SunPKIX", "SunX509", "X509", "X.509"], TRUSTED, STORES),
    row("security.providers", ByBoth, &[], GETS_IN, BUILT_IN),
];

/// `values` comes from a node's file or from DescribeConfigs.
pub fn foreign_classes(values: &BTreeMap<&str, &str>) -> Vec<ForeignClass> {
    let protocols = protocols(values);
    let (tls, logins) = (protocols.iter().any(|p| p.has_tls()), protocols.iter().any(|p| p.has_login()));
    let mut found = Vec::new();
    for (key, class) in values.iter().map(|(key, value)| (*key, value.trim())).filter(|(_, class)| !class.is_empty()) {
        let Some(row) = row_of(key) else { continue };
        let counts = match row.scope {
            Everywhere => true,
            ByTls => tls,
            ByLogins => logins,
            ByBoth => tls || logins,
        };
        if counts && !row.known.contains(&class) {
            found.push(ForeignClass {
                key: key.to_owned(),
                class: class.to_owned(),
                why: format!(
                    "Java classes cannot be loaded, and {class} would decide {}; leave it out, and {}",
                    row.would, row.instead
                ),
                loss: (row.key == "principal.builder.class").then_some(PRINCIPAL_BUILDER),
            });
        }
    }
    found
}

fn row_of(key: &str) -> Option<&'static Row> {
    ROWS.iter().find(|row| match own_key(key) {
        // A mechanism may precede the key.
        Some((_, own)) => own.strip_suffix(row.key).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')),
        None => key == row.key,
    })
}

/// Whether this module checks the key, which has a listener prefix.
pub(super) fn is_own_key(name: &str) -> bool {
    own_key(name).is_some() && row_of(name).is_some()
}

pub(super) fn refuse(values: &BTreeMap<&str, &str>, problems: &mut Problems<'_>) {
    let accepted = list(values.get("zwirn.takeover.accept").copied().unwrap_or_default());
    for class in foreign_classes(values) {
        match class.loss.filter(|loss| accepted.contains(loss)) {
            Some(loss) => {
                problems.warn(
                    &class.key,
                    &format!("{} has no effect, as zwirn.takeover.accept={loss} allows", class.class),
                );
            }
            None => problems.error(&class.key, &class.why),
        }
    }
}

/// Returns the protocols of the listeners that this node serves or connects to.
fn protocols(values: &BTreeMap<&str, &str>) -> Vec<SecurityProtocol> {
    let get = |key: &str| values.get(key).copied().unwrap_or_default();
    let map = list(get("listener.security.protocol.map"));
    let own = list(get("listeners")).into_iter().map(|listener| listener.split("://").next().unwrap_or_default());
    let dialled = list(get("controller.listener.names")).into_iter().chain([get("inter.broker.listener.name").trim()]);
    let named = own.chain(dialled).map(|name| {
        let mapped =
            map.iter().filter_map(|entry| entry.split_once(':')).find(|(of, _)| of.trim().eq_ignore_ascii_case(name));
        mapped.map_or(name, |(_, protocol)| protocol.trim())
    });
    let between_brokers = get("security.inter.broker.protocol").trim();
    named.chain([between_brokers]).filter_map(|name| SecurityProtocol::from_name(&name.to_uppercase())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{DynamicConfigs, NodeConfig};

    const NODE: &str = "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@h:9093\nlog.dirs=/d\n\
        listeners=CLIENTS://:9092,CONTROLLER://:9093\ncontroller.listener.names=CONTROLLER\n\
        inter.broker.listener.name=CLIENTS\n";

    fn errors(protocol: &str, more: &str) -> String {
        let map = format!("listener.security.protocol.map=CLIENTS:{protocol},CONTROLLER:PLAINTEXT\n");
        let login = "sasl.enabled.mechanisms=PLAIN\nsasl.mechanism.inter.broker.protocol=PLAIN\n\
             listener.name.clients.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule \
             required username=\"n\" password=\"p\" user_n=\"p\";\n";
        let read = NodeConfig::from_text(&format!("{NODE}{map}{login}{more}"), "f", &[]);
        read.err().unwrap_or_default().iter().map(|error| format!("{error}\n")).collect()
    }

    #[test]
    fn a_class_that_would_decide_something_is_refused_by_name_where_it_counts() {
        for row in ROWS {
            for prefix in ["", "listener.name.clients."] {
                let key = format!("{prefix}{}", row.key);
                for (protocol, counts) in [
                    ("PLAINTEXT", row.scope == Everywhere),
                    ("SSL", row.scope != ByLogins),
                    ("SASL_PLAINTEXT", row.scope != ByTls),
                    ("SASL_SSL", true),
                ] {
                    let errors = errors(protocol, &format!("{key}=com.example.Own\n"));
                    let is_refused = errors.contains(&key) && errors.contains("com.example.Own would decide");
                    assert_eq!(is_refused, counts, "{key} with {protocol}: {errors}");
                }
                for known in row.known {
                    assert_eq!(errors("SASL_SSL", &format!("{key}={known}\n")), "");
                }
            }
        }
        let of_mechanism = "listener.name.clients.plain.sasl.server.callback.handler.class=com.example.Own\n";
        assert!(errors("SASL_SSL", of_mechanism).contains("keep users in"));
    }

    #[test]
    fn whoever_took_a_cluster_over_without_its_principal_builder_goes_on_so() {
        let own = "principal.builder.class=com.example.Own\n";
        assert_eq!(errors("PLAINTEXT", &format!("{own}zwirn.takeover.accept=principal-builder\n")), "");
        assert_ne!(errors("PLAINTEXT", &format!("{own}zwirn.takeover.accept=assignors\n")), "");
    }

    #[test]
    fn none_comes_in_while_the_node_runs() {
        let map = "listener.security.protocol.map=CLIENTS:PLAINTEXT,CONTROLLER:PLAINTEXT\n";
        let (file, _) = NodeConfig::from_text(&format!("{NODE}{map}"), "f", &[]).expect("valid");
        for key in ["principal.builder.class", "listener.name.clients.principal.builder.class"] {
            let own = BTreeMap::from([(key.to_owned(), "com.example.Own".to_owned())]);
            let then = DynamicConfigs { broker: Some(&own), cluster: None };
            let refused = file.check_change(DynamicConfigs::default(), then, &own).expect_err("refused");
            assert!(refused.contains("com.example.Own"), "{refused}");
        }
    }
}

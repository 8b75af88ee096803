//! Collects the `ssl.*` keys of each TLS listener that this node serves or connects to.
//!
//! `listener.name.<listener>.<key>` overrides the plain key. The `tls` crate reads the files.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use security::PrincipalRules;

use super::keys::broker_key;
use super::listeners::{SecurityProtocol, own_key};
use super::node::{NodeConfig, Problems};
use super::validate::check;

const CLIENT_AUTH: &str = "ssl.client.auth";
const LEGACY: &str = "zwirn.tls.legacy.certificates.enable";
const PRINCIPALS: &str = "ssl.principal.mapping.rules";

/// The TLS settings of one listener.
#[derive(Clone)]
pub struct TlsListener {
    /// The keys have no listener prefix here.
    keys: BTreeMap<String, String>,
    pub principals: PrincipalRules,
}

impl TlsListener {
    /// Whether both have the same settings for the certificates of clients.
    pub fn trusts_like(&self, other: &TlsListener) -> bool {
        let keys = ["ssl.client.auth", "ssl.truststore.location", "ssl.truststore.certificates"];
        keys.iter().all(|key| self.get(key) == other.get(key))
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.keys.get(key).map(String::as_str)
    }
}

impl PartialEq for TlsListener {
    fn eq(&self, other: &TlsListener) -> bool {
        self.keys == other.keys
    }
}

impl Eq for TlsListener {}

/// Prints only the keys, because values may be passwords and private keys.
impl fmt::Debug for TlsListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.keys.keys()).finish()
    }
}

/// The map's keys are listener names in upper case.
pub type Tls = BTreeMap<String, Arc<TlsListener>>;

/// `config` must have its listeners already.
pub(super) fn read(values: &BTreeMap<&str, &str>, config: &NodeConfig, problems: &mut Problems<'_>) -> Tls {
    let own = config.listeners.iter().map(|listener| &listener.name);
    let dialled = config.controller_listener_names.first().into_iter();
    let dialled = dialled.chain(config.roles.broker.then_some(&config.inter_broker_listener_name));
    let mut tls = Tls::new();
    for name in own.chain(dialled) {
        let protocol = config.protocols.get(name).copied();
        if let Some(protocol) = protocol.filter(|protocol| protocol.has_tls() && !tls.contains_key(name)) {
            tls.insert(name.clone(), Arc::new(read_listener(name, protocol, values, config, problems)));
        }
    }
    tls
}

pub(super) fn read_listener(
    name: &str,
    protocol: SecurityProtocol,
    values: &BTreeMap<&str, &str>,
    config: &NodeConfig,
    problems: &mut Problems<'_>,
) -> TlsListener {
    let mut keys = config.sasl.jvm_properties().clone();
    keys.retain(|key, _| key.starts_with("javax.net.ssl.trustStore"));
    for (key, value) in values.iter().filter(|(key, _)| key.starts_with("ssl.") || **key == LEGACY) {
        keys.insert((*key).to_owned(), value.trim().to_owned());
    }
    // A SASL client needs no certificate, unless the listener's own key asks for one (KIP-684).
    if protocol == SecurityProtocol::SaslSsl {
        keys.remove(CLIENT_AUTH);
    }
    for (key, value) in values {
        let Some((_, own)) = own_key(key).filter(|(of, own)| *of == name.to_lowercase() && own.starts_with("ssl."))
        else {
            continue;
        };
        if let Some(Err(why)) = broker_key(own).map(|key| check(key, value)) {
            problems.error(key, &why);
        }
        keys.insert(own.to_owned(), value.trim().to_owned());
    }
    let rules = keys.get(PRINCIPALS).map_or("DEFAULT", String::as_str);
    let principals = PrincipalRules::parse(rules).unwrap_or_else(|why| {
        problems.error(PRINCIPALS, &why);
        PrincipalRules::parse("DEFAULT").expect("a rule")
    });
    principals.warnings().for_each(|warning| problems.warn(PRINCIPALS, warning));
    TlsListener { keys, principals }
}

impl NodeConfig {
    /// Returns `None` for a listener that only clients use. For one between nodes, it returns this node's advertised host
    /// if the configuration names one, and whether the cluster certainly has other nodes.
    pub fn tls_peers(&self, listener: &str) -> Option<(Option<&str>, bool)> {
        let is_for_controllers = self.controller_listener_names.first().is_some_and(|name| name == listener);
        let is_for_brokers = self.roles.broker && self.inter_broker_listener_name == listener;
        if !is_for_controllers && !is_for_brokers {
            return None;
        }
        let voters = &self.controller_quorum_voters;
        let as_voter =
            voters.iter().find(|(id, ..)| is_for_controllers && *id == self.node_id).map(|(_, host, _)| host);
        let mut endpoints = self.advertised_listeners.iter().chain(&self.controller_advertised);
        let host = as_voter.or_else(|| endpoints.find(|endpoint| endpoint.name == listener).map(|found| &found.host));
        // A listener without a host gets a placeholder until the server has looked up the machine's name.
        let is_written = |host: &str| {
            let texts = ["listeners", "advertised.listeners"].iter().filter_map(|key| self.properties.get(*key));
            texts
                .map(|text| text.to_uppercase())
                .any(|text| text.contains(&format!("{listener}://{host}").to_uppercase()))
        };
        let is_named = |host: &&str| {
            !["", "0.0.0.0", "::"].contains(host) && (*host != self.host_name || as_voter.is_some() || is_written(host))
        };
        let has_others = voters.len().max(self.controller_quorum_bootstrap_servers.len()) > 1;
        Some((host.map(String::as_str).filter(is_named), has_others))
    }
}

/// Whether this module reads the key, which has a listener prefix.
pub(super) fn is_own_key(name: &str) -> bool {
    own_key(name).is_some_and(|(_, key)| key.starts_with("ssl.") && broker_key(key).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::DynamicConfigs;

    fn read(more: &str) -> Result<NodeConfig, String> {
        let text = format!(
            "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\nlog.dirs=/d\n\
             listeners=SSL://:9092,LOGIN://:9094\ncontroller.listener.names=CONTROLLER\n\
             security.inter.broker.protocol=SSL\nsasl.enabled.mechanisms=SCRAM-SHA-512\n\
             listener.security.protocol.map=SSL:SSL,LOGIN:SASL_SSL,CONTROLLER:SSL\nssl.client.auth=required\n\
             ssl.keystore.location=/a\nssl.keystore.password=hunter2\n{more}"
        );
        let read = NodeConfig::from_text(&text, "f", &[]);
        read.map(|(config, _)| config).map_err(|errors| errors.iter().map(|e| format!("{e}\n")).collect())
    }

    #[test]
    fn a_listeners_own_key_goes_first() {
        let config = read("listener.name.ssl.ssl.keystore.location=/b\n").expect("valid");
        let location =
            |config: &NodeConfig, name: &str| config.tls[name].get("ssl.keystore.location").map(str::to_owned);
        assert_eq!(location(&config, "SSL").as_deref(), Some("/b"));
        // This node only connects to the controller listener.
        assert_eq!(location(&config, "CONTROLLER").as_deref(), Some("/a"));
        assert_eq!(config.tls["SSL"].get(CLIENT_AUTH), Some("required"));
        assert_eq!(config.tls["LOGIN"].get(CLIENT_AUTH), None);
        assert!(!format!("{:?}", config.tls).contains("hunter2"));
        let own = BTreeMap::from([("listener.name.ssl.ssl.keystore.location".to_owned(), "/c".to_owned())]);
        let then = DynamicConfigs { broker: Some(&own), cluster: None };
        assert_eq!(config.check_change(DynamicConfigs::default(), then, &own), Ok(()));
        assert_eq!(location(&config.with_dynamic(then), "SSL").as_deref(), Some("/c"));
        let tried = |now, keys: &[String]| config.tried_by(now, then, keys).tls.into_keys().collect::<Vec<_>>();
        assert_eq!(tried(DynamicConfigs::default(), &[]), ["SSL"]);
        // Setting the same value again reloads the file, which may have changed.
        assert!(tried(then, &[]).is_empty());
        assert_eq!(tried(then, &own.keys().cloned().collect::<Vec<_>>()), ["SSL"]);
    }

    #[test]
    fn only_listeners_between_nodes_have_peers() {
        let config = read("").expect("valid");
        assert_eq!(
            ["SSL", "CONTROLLER", "LOGIN"].map(|name| config.tls_peers(name)),
            [Some((None, false)), Some((None, false)), None]
        );
        let more = "advertised.listeners=SSL://localhost:9092\ncontroller.quorum.voters=2@h:9093,3@i:9093\n";
        assert_eq!(read(more).expect("valid").tls_peers("SSL"), Some((Some("localhost"), true)));
        let legacy = read(&format!("{LEGACY}=true\n")).expect("valid");
        assert_eq!(legacy.tls["CONTROLLER"].get(LEGACY), Some("true"));
    }

    #[test]
    fn what_cannot_be_served_is_refused_by_name() {
        for (more, why) in [
            ("ssl.engine.factory.class=a.B\n", "ssl.engine.factory.class=a.B: Java classes cannot be loaded"),
            ("listener.name.ssl.ssl.client.auth=maybe\n", "must be one of: required, requested, none"),
            ("ssl.principal.mapping.rules=RULE:x\n", "without its slashes"),
        ] {
            let error = read(more).expect_err("refused");
            assert!(error.contains(why), "{error}");
        }
    }
}

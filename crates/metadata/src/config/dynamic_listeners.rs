//! Adds and removes listeners at runtime (`DynamicListenerConfig`). It applies dynamic values of `listeners` and
//! `listener.security.protocol.map` to the file's listeners, and validates changes to them.
//!
//! A broker advertises its addresses only when it registers at startup. A new listener therefore accepts connections
//! immediately, but is advertised only after the next restart. Controller listeners never change at runtime.

use std::collections::BTreeMap;

use super::listeners::{self, Listener, Network, own_key};
use super::node::Problems;
use super::{DynamicConfigs, NodeConfig, Tls};

const KEYS: [&str; 2] = ["listeners", "listener.security.protocol.map"];

type Values<'a> = BTreeMap<&'a str, &'a str>;

/// The parts of a change that the node can validate only by trying them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trial {
    /// The listeners that must be opened.
    pub listeners: Vec<Listener>,
    /// The TLS settings whose keys and certificates must be loaded.
    pub tls: Tls,
}

impl Trial {
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty() && self.tls.is_empty()
    }
}

impl NodeConfig {
    fn network(&self, values: &Values<'_>) -> Result<Network, String> {
        let mut problems = Problems::default();
        let network = listeners::read(values, self.roles, None, &mut problems);
        match problems.messages().into_iter().next() {
            Some(why) => Err(why),
            None => Ok(network),
        }
    }

    fn names_other_listeners(&self, values: &Values<'_>) -> bool {
        KEYS.iter().any(|key| values.get(key).copied() != self.properties.get(*key).map(String::as_str))
    }

    /// `self` is the file's configuration. It is returned unchanged if the dynamic values conflict with it, as older
    /// ones may after the file was edited.
    pub(super) fn with_listeners(self, values: &Values<'_>) -> NodeConfig {
        if !self.names_other_listeners(values) {
            return self;
        }
        let network = match self.network(values) {
            Ok(network) => network,
            Err(why) => {
                tracing::error!(why, "the dynamic listener settings are invalid, so those of the file still apply");
                return self;
            }
        };
        let own = |name: &str| self.listeners.iter().find(|listener| listener.name == name);
        let mut listeners = network.listeners;
        for listener in &mut listeners {
            match own(&listener.name) {
                Some(own) if own.kind_is_controller => listener.clone_from(own),
                // The listener keeps the port that the OS chose.
                Some(own) if listener.port == 0 => listener.port = own.port,
                _ => {}
            }
        }
        let mut advertised_listeners = network.advertised_listeners;
        for endpoint in advertised_listeners.iter_mut().filter(|endpoint| endpoint.port == 0) {
            endpoint.port = own(&endpoint.name).map_or(0, |own| own.port);
        }
        let host_name = self.host_name.clone();
        let mut config = NodeConfig { listeners, advertised_listeners, protocols: network.protocols, ..self };
        config.set_host_name(&host_name);
        config
    }

    pub(super) fn check_listeners(&self, now: &Values<'_>, then: &Values<'_>) -> Result<(), String> {
        if KEYS.iter().all(|key| now.get(key) == then.get(key)) {
            return Ok(());
        }
        let network = self.network(then)?;
        // If the current settings are invalid, any valid change is allowed.
        let Ok(before) = self.network(now) else { return Ok(()) };
        let find = |network: &Network, name: &str| network.listeners.iter().find(|l| l.name == name).cloned();
        if let Some(gone) = before.advertised_listeners.iter().find(|e| find(&network, &e.name).is_none()) {
            return Err(format!(
                "listeners must still include {}, which is advertised; to close it, leave it out of \
                 advertised.listeners in the node's file and restart the node",
                gone.name
            ));
        }
        for listener in &network.listeners {
            let Listener { name, host, port, security_protocol, .. } = listener;
            match find(&before, name) {
                Some(old) if old.security_protocol != *security_protocol => {
                    return Err(format!(
                        "the listener {name} is open and cannot change its security protocol while the node runs"
                    ));
                }
                // DIFFERS: Kafka accepts a dynamic change of an existing listener's address, keeps listening on the old
                // one until a restart, and can no longer close the listener. Zwirn rejects the change.
                Some(old) if (&old.host, old.port) != (host, *port) => {
                    return Err(format!(
                        "the listener {name} is open at port {} and cannot move while the node runs; \
                         take it out of listeners first, then add it with its new address",
                        old.port
                    ));
                }
                // DIFFERS: Kafka opens a dynamic listener with port 0 on an unpublished port. Zwirn rejects it.
                None if *port == 0 => return Err(format!("the listener {name} needs a port of its own")),
                _ => {}
            }
        }
        Ok(())
    }

    /// `keys` are all keys in the change, including those with an unchanged value, whose files may have changed.
    pub fn tried_by(&self, now: DynamicConfigs<'_>, then: DynamicConfigs<'_>, keys: &[String]) -> Trial {
        let ((before, _), (after, _)) = (self.if_dynamic(now), self.if_dynamic(then));
        let named: Vec<(&str, &str)> = keys.iter().filter_map(|key| own_key(key)).collect();
        let mut tls = after.tls;
        tls.retain(|name, keys| {
            let is_named = named.iter().any(|(of, key)| *of == name.to_lowercase() && key.starts_with("ssl."));
            is_named || before.tls.get(name) != Some(keys)
        });
        let (before, mut listeners) = (before.listeners, after.listeners);
        let stays = |old: &Listener| listeners.iter().any(|new| new.name == old.name);
        // A port that this change releases cannot be tested until its old listener is closed.
        let free: Vec<u16> = before.iter().filter(|old| !stays(old)).map(|old| old.port).collect();
        listeners.retain(|new| !before.iter().any(|old| old.name == new.name) && !free.contains(&new.port));
        Trial { listeners, tls }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "process.roles=broker\nnode.id=2\ncontroller.quorum.voters=1@h:9093\nlog.dirs=a\n\
        listeners=PLAINTEXT://:0,B://:9094\ncontroller.listener.names=CONTROLLER\n\
        listener.security.protocol.map=PLAINTEXT:PLAINTEXT,B:PLAINTEXT,C:PLAINTEXT,S:SSL,CONTROLLER:PLAINTEXT\n";

    fn node(more: &str) -> NodeConfig {
        let mut node = NodeConfig::from_text(&format!("{FILE}{more}"), "f", &[]).expect("valid").0;
        node.set_bound_port(0, 4711);
        node.set_host_name("here");
        node
    }

    fn listeners(value: &str) -> BTreeMap<String, String> {
        BTreeMap::from([("listeners".to_owned(), value.to_owned())])
    }

    #[test]
    fn listeners_come_and_go() {
        let file = node("advertised.listeners=PLAINTEXT://:0\n");
        let none = DynamicConfigs::default();
        let change = |from: DynamicConfigs<'_>, value: &str| {
            let own = listeners(value);
            let then = DynamicConfigs { broker: Some(&own), cluster: None };
            file.check_change(from, then, &own)?;
            let opened = file.tried_by(from, then, &[]).listeners.into_iter().map(|l| l.name).collect::<Vec<_>>();
            let open: Vec<(String, u16)> =
                file.with_dynamic(then).listeners.into_iter().map(|l| (l.name, l.port)).collect();
            Ok::<_, String>((opened.join(","), open))
        };
        let both = vec![("PLAINTEXT".to_owned(), 4711), ("C".to_owned(), 9095)];
        assert_eq!(change(none, "PLAINTEXT://:0,c://:9095"), Ok(("C".to_owned(), both)));
        assert_eq!(change(none, "PLAINTEXT://:0").expect("B is not advertised").1.len(), 1);
        // C takes over B's port, which cannot be tested while B is open.
        assert_eq!(change(none, "PLAINTEXT://:0,C://:9094").expect("valid").0, "");
        for (value, why) in [
            ("B://:9094", "advertised"),
            ("PLAINTEXT://:0,B://:9095", "cannot move"),
            ("PLAINTEXT://:0,C://:0", "port of its own"),
            ("PLAINTEXT://:0,D://:9095", "no security protocol"),
            ("PLAINTEXT://:0,CONTROLLER://:9095", "must not listen"),
            ("PLAINTEXT://:0,C://:9094,B://:9094", "both use port"),
            ("PLAINTEXT", "not NAME://host:port"),
        ] {
            let refused = change(none, value).expect_err(value);
            assert!(refused.contains(why), "{value}: {refused}");
        }
        let map = "PLAINTEXT:PLAINTEXT,B:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT".to_owned();
        let own = BTreeMap::from([("listener.security.protocol.map".to_owned(), map)]);
        let then = DynamicConfigs { broker: Some(&own), cluster: None };
        assert!(file.check_change(none, then, &own).is_err(), "B speaks PLAINTEXT");
    }

    #[test]
    fn without_advertised_listeners_each_is_advertised() {
        let file = node("");
        let own = listeners("PLAINTEXT://:0,B://:9094,C://:9095");
        let (now, then) = (DynamicConfigs { broker: Some(&own), cluster: None }, DynamicConfigs::default());
        let told = |config: NodeConfig| -> Vec<(String, u16)> {
            config.advertised_listeners.into_iter().map(|e| (format!("{}://{}", e.name, e.host), e.port)).collect()
        };
        let all = [("PLAINTEXT://here", 4711), ("B://here", 9094), ("C://here", 9095)];
        assert_eq!(told(file.with_dynamic(now)), all.map(|(name, port)| (name.to_owned(), port)));
        assert!(file.check_change(now, then, &BTreeMap::new()).is_err());
        // A dynamic value that predates an edit of the file must not prevent the start.
        let older = listeners("GONE://:1");
        let now = file.with_dynamic(DynamicConfigs { broker: Some(&older), cluster: None });
        assert_eq!(now.listeners, file.listeners);
    }
}

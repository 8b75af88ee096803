//! The keys and certificates of the TLS listeners that this node serves or connects to. They are loaded at the start,
//! and again when a key or a file changes. If a reload fails, the previous ones stay in use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use metadata::config::{NodeConfig, Tls, TlsListener};
use tls::{Client, Expiry, Finding, Peers, Server};

use crate::clock;
use crate::workers::{Job, Workers};

/// How often the files are checked for changes.
const LOOK_MS: i64 = 5_000;
const DAY_MS: i64 = 24 * 3_600_000;
const WARN_DAYS: i64 = 30;
const CLIENT_AUTH: &str = "ssl.client.auth";

/// The keys and file versions that a listener was loaded from. A reload is skipped if they are unchanged.
#[derive(Clone, PartialEq)]
pub struct Source {
    keys: Arc<TlsListener>,
    /// The length and modification time of each file.
    files: Vec<Option<(u64, SystemTime)>>,
}

impl Source {
    fn of(keys: &Arc<TlsListener>) -> Source {
        let paths = ["ssl.keystore.location", "ssl.truststore.location", "javax.net.ssl.trustStore"]
            .into_iter()
            .filter_map(|key| keys.get(key));
        let stamp = |path| {
            let of_file = std::fs::metadata(path).ok()?;
            Some((of_file.len(), of_file.modified().ok()?))
        };
        Source { files: paths.map(stamp).collect(), keys: keys.clone() }
    }
}

#[derive(Clone)]
pub struct Loaded {
    /// This is `None` for a listener that the node only connects to.
    server: Option<Server>,
    client: Client,
    /// The configuration for the HTTP endpoint, if it uses this listener's certificate. It asks for no client
    /// certificate.
    pages: Option<Server>,
}

impl Loaded {
    /// An expired certificate must not replace a valid one.
    fn check_expiry(&self, old: &Loaded, listener: &str, keys: &TlsListener) -> Result<(), String> {
        let wall_ms = clock::now().wall_ms;
        let ended = |loaded: &Loaded| {
            let mut expiries = loaded.server.iter().flat_map(|server| &server.expiries);
            expiries.find(|expiry| expiry.has_passed(wall_ms)).map(|expiry| expiry.subject.clone())
        };
        match (ended(self), ended(old)) {
            (Some(subject), None) => {
                let place = keys.get("ssl.keystore.location").unwrap_or("ssl.keystore.certificate.chain");
                Err(format!("TLS of the listener {listener}: {place} has a certificate that has expired: {subject}"))
            }
            _ => Ok(()),
        }
    }
}

/// The result of reloading a listener whose source has changed.
pub struct ReloadedKeys {
    name: String,
    source: Source,
    loaded: Result<Loaded, String>,
}

pub struct KeyReload {
    /// Each listener's name, keys and last source, and whether this node serves it.
    listeners: Vec<(String, Arc<TlsListener>, Option<Source>, bool)>,
    /// The listener whose certificate the HTTP endpoint uses.
    of_pages: String,
}

impl KeyReload {
    pub fn run(self) -> Vec<ReloadedKeys> {
        let mut found = Vec::new();
        for (name, keys, last, is_own) in self.listeners {
            let source = Source::of(&keys);
            if last.as_ref() != Some(&source) {
                let loaded = load(&name, &keys, is_own, name == self.of_pages);
                found.push(ReloadedKeys { name, source, loaded });
            }
        }
        found
    }
}

fn load(name: &str, keys: &TlsListener, is_own: bool, is_of_pages: bool) -> Result<Loaded, String> {
    let look_up = |key: &str| keys.get(key).map(str::to_owned);
    let server = is_own.then(|| Server::load(&look_up)).transpose();
    let without_asking = |key: &str| look_up(key).filter(|_| key != CLIENT_AUTH);
    let loaded = server.and_then(|server| {
        let pages = is_of_pages.then(|| Server::load(&without_asking)).transpose()?;
        Ok(Loaded { server, client: Client::load(&look_up)?, pages })
    });
    loaded.map_err(|why| format!("TLS of the listener {name}: {why}"))
}

/// A listener's new settings, which are validated before the change is accepted.
pub struct NewKeys {
    listener: String,
    keys: Arc<TlsListener>,
    is_own: bool,
    old: Option<Loaded>,
    /// This is the inter-broker listener.
    is_between: bool,
}

impl NewKeys {
    pub fn check(&self) -> Result<(), String> {
        let new = load(&self.listener, &self.keys, self.is_own, false)?;
        let Some(old) = &self.old else { return Ok(()) };
        new.check_expiry(old, &self.listener, &self.keys)?;
        if !self.is_between {
            return Ok(());
        }
        // Brokers change one at a time, so old and new keys must trust each other.
        for (client, server) in [(&new, old), (old, &new)] {
            let Some(server) = &server.server else { continue };
            tls::check_trust(&client.client, server).map_err(|why| {
                let who = "brokers that have these keys and brokers that have the old ones would not trust each other";
                format!("TLS of the listener {}: {who}: {why}", self.listener)
            })?;
        }
        Ok(())
    }
}

#[derive(Default)]
pub struct TlsContexts {
    /// The keys are listener names.
    loaded: BTreeMap<String, Loaded>,
    tried: BTreeMap<String, Source>,
    is_looking: bool,
    /// The running check has settings that a reload has replaced.
    is_look_outdated: bool,
    look_ms: i64,
    warn_ms: i64,
}

impl TlsContexts {
    /// Loads all listeners at the start, where any error is fatal.
    pub fn open(config: &NodeConfig) -> Result<TlsContexts, String> {
        let mut secured = TlsContexts::default();
        for found in secured.look(config).run() {
            secured.loaded.insert(found.name.clone(), found.loaded?);
            secured.tried.insert(found.name, found.source);
        }
        Ok(secured)
    }

    /// Verifies each listener's certificates as a peer would, and returns what would fail.
    fn findings(config: &NodeConfig) -> Result<Vec<Finding>, String> {
        let mut findings = Vec::new();
        for (name, keys) in &config.tls {
            let of_listener = |why: String| format!("TLS of the listener {name}: {why}");
            let is_own = config.listeners.iter().any(|listener| listener.name == *name);
            let peers = config.tls_peers(name).map(|(host, are_certain)| Peers { host, are_certain });
            let found =
                tls::check_listener(&|key| keys.get(key).map(str::to_owned), is_own, peers).map_err(of_listener)?;
            findings.extend(found.into_iter().map(|found| Finding { message: of_listener(found.message), ..found }));
        }
        Ok(findings)
    }

    /// For `--check`: fails if the certificates cannot work, and returns warnings otherwise.
    pub fn check_for_operator(&self, config: &NodeConfig) -> Result<Vec<String>, String> {
        let (fatal, warnings): (Vec<_>, Vec<_>) =
            TlsContexts::findings(config)?.into_iter().partition(|found| found.is_fatal);
        if !fatal.is_empty() {
            return Err(fatal.into_iter().map(|found| found.message).collect::<Vec<_>>().join("\n  "));
        }
        let expired = self.expiries().filter(|(_, expiry)| expiry.has_passed(clock::now().wall_ms));
        let expired = expired.map(|(name, expiry)| {
            format!("TLS of the listener {name}: the certificate has expired: {}", expiry.subject)
        });
        Ok(warnings.into_iter().map(|found| found.message).chain(expired).collect())
    }

    /// A start only warns, because the operator may replace the files while the node runs.
    pub fn log_findings(config: &NodeConfig) {
        for finding in TlsContexts::findings(config).unwrap_or_default() {
            tracing::warn!("{}", finding.message);
        }
    }

    fn look(&self, config: &NodeConfig) -> KeyReload {
        let listeners = config.tls.iter().map(|(name, keys)| {
            let is_own = config.listeners.iter().any(|listener| listener.name == *name);
            (name.clone(), keys.clone(), self.tried.get(name).cloned(), is_own)
        });
        KeyReload { listeners: listeners.collect(), of_pages: config.zwirn_http_tls_listener.to_uppercase() }
    }

    /// Loads changed settings on the calling thread.
    pub fn reload(&mut self, config: &NodeConfig) {
        self.is_look_outdated = self.is_looking;
        self.adopt(self.look(config).run());
    }

    /// Schedules the periodic check. `is_urgent` is set after a configuration change.
    pub fn keep(&mut self, config: &NodeConfig, workers: &Workers, now_ms: i64, is_urgent: bool) {
        if config.tls.is_empty() || self.is_looking || (now_ms < self.look_ms && !is_urgent) {
            // An urgent request during a running check makes the next one due at once.
            self.look_ms = if is_urgent { now_ms } else { self.look_ms };
            return;
        }
        self.is_looking = true;
        self.look_ms = now_ms + LOOK_MS;
        workers.submit(Job::LookAtKeys { look: self.look(config) });
    }

    pub fn to_check(&self, new: Tls, config: &NodeConfig) -> Vec<NewKeys> {
        let new = new.into_iter().map(|(listener, keys)| {
            let is_between = config.roles.broker && listener == config.inter_broker_listener_name;
            let old = self.loaded.get(&listener).cloned();
            // A listener that the node only connects to has TLS settings but is not among its listeners.
            let is_own = !config.tls.contains_key(&listener) || config.listeners.iter().any(|own| own.name == listener);
            NewKeys { listener, keys, is_own, old, is_between }
        });
        new.collect()
    }

    pub fn found(&mut self, found: Vec<ReloadedKeys>) {
        self.is_looking = false;
        if !std::mem::take(&mut self.is_look_outdated) {
            self.adopt(found);
        }
    }

    fn adopt(&mut self, found: Vec<ReloadedKeys>) {
        for ReloadedKeys { name, source, loaded } in found {
            let old = self.loaded.get(&name);
            let is_good = |new: &Loaded| old.map_or(Ok(()), |old| new.check_expiry(old, &name, &source.keys));
            match loaded.and_then(|new| is_good(&new).map(|()| new)) {
                Ok(loaded) => {
                    tracing::info!(listener = name, "keys and certificates are loaded anew");
                    self.loaded.insert(name.clone(), loaded);
                    self.warn_ms = 0;
                }
                Err(why) => tracing::error!("{why}; the previous keys stay in use"),
            }
            self.tried.insert(name, source);
        }
    }

    pub fn server(&self, listener: &str) -> Option<&Server> {
        self.loaded.get(listener)?.server.as_ref()
    }

    /// Returns the configuration of the HTTP endpoint.
    pub fn of_pages(&self) -> Option<&Server> {
        self.loaded.values().find_map(|loaded| loaded.pages.as_ref())
    }

    /// A controller has no inter-broker listener, so it connects to brokers with the settings of its own.
    pub fn client(&self, listener: &str) -> Option<&Client> {
        self.loaded.get(listener).or_else(|| self.loaded.values().next()).map(|loaded| &loaded.client)
    }

    /// Returns the expiry of this node's certificates, by listener.
    pub fn expiries(&self) -> impl Iterator<Item = (&str, &Expiry)> {
        let servers = self.loaded.iter().filter_map(|(name, loaded)| Some((name, loaded.server.as_ref()?)));
        servers.flat_map(|(name, server)| server.expiries.iter().map(move |expiry| (name.as_str(), expiry)))
    }

    /// Warns at most once a day.
    pub fn warn_of_expiries(&mut self, wall_ms: i64) {
        if wall_ms < self.warn_ms {
            return;
        }
        self.warn_ms = wall_ms + DAY_MS;
        for (listener, Expiry { subject, not_after }) in self.expiries() {
            let days = (not_after * 1000 - wall_ms).div_euclid(DAY_MS);
            match days {
                ..0 => {
                    tracing::error!(listener, subject, "the certificate has expired; put a new one into its key store")
                }
                0..WARN_DAYS => {
                    tracing::warn!(
                        listener,
                        subject,
                        days,
                        "the certificate expires soon; put a new one into its key store"
                    );
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::config::DynamicConfigs;
    use tls::issue::{Authority, Validity};

    use super::*;

    const STORES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tls/tests/data");

    #[test]
    fn new_keys_are_refused_that_do_not_work() {
        let text = format!(
            "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\nlog.dirs=/d\n\
             listeners=BETWEEN://:9092,OTHERS://:9094\ncontroller.listener.names=CONTROLLER\n\
             inter.broker.listener.name=BETWEEN\nssl.client.auth=required\n\
             listener.security.protocol.map=BETWEEN:SSL,OTHERS:SSL,CONTROLLER:PLAINTEXT\n\
             ssl.keystore.location={STORES}/node.jks\nssl.keystore.password=changeit\n\
             ssl.truststore.location={STORES}/ca.pem\n"
        );
        let (config, _) = NodeConfig::from_text(&text, "f", &[]).expect("valid");
        let secured = TlsContexts::open(&config).expect("all is there");
        let check = |listener: &str, keys: &[(&str, &str)]| {
            let own = keys
                .iter()
                .map(|(key, value)| (format!("listener.name.{listener}.ssl.{key}"), value.replace("STORES", STORES)));
            let own = own.collect();
            let then = DynamicConfigs { broker: Some(&own), cluster: None };
            let new = secured.to_check(config.tried_by(DynamicConfigs::default(), then, &[]).tls, &config);
            assert_eq!(new.len(), 1);
            new[0].check()
        };
        assert_eq!(check("between", &[("truststore.location", "STORES/./ca.pem")]), Ok(()));
        let missing = check("others", &[("keystore.location", "STORES/none")]);
        assert!(missing.expect_err("no such file").contains("cannot be read"));
        // With these stores, a broker would trust no other broker.
        let own = "STORES/client.pem";
        let alone = [("keystore.location", own), ("key.password", "secret"), ("truststore.location", own)];
        assert!(check("between", &alone).expect_err("a rift").contains("would not trust each other"));
        assert_eq!(check("others", &alone), Ok(()));
        let ended = Validity { from_ms: 1_600_000_000_000, days: 1 };
        let ended = Authority::make("ended", ended).expect("made");
        let ended = [("keystore.key", ended.key.as_str()), ("keystore.certificate.chain", &ended.certificate)];
        assert!(check("others", &ended).expect_err("nobody would come").contains("has expired: CN=ended"));
    }
}

//! The logins that rely on an OAuth server or on Kerberos, of clients and of this node. A worker runs each step, and
//! the state of an exchange waits here for the next message.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use broker::{ConnId, LinkId};
use credentials::{Client, ClientExchange, Server, ServerExchange};
use metadata::config::NodeConfig;
use security::external::{Settings, Verdict};
use security::sasl::Mechanism;

/// A provider that is built from its settings on first use, because that may read files and block.
pub struct LazyProvider<T> {
    mechanism: Mechanism,
    settings: Arc<Settings>,
    made: OnceLock<Result<T, String>>,
}

impl<T> LazyProvider<T> {
    /// The caller reports an error.
    fn get(&self, make: fn(Mechanism, &Settings) -> Result<T, String>) -> Result<&T, String> {
        self.made.get_or_init(|| make(self.mechanism, &self.settings)).as_ref().map_err(Clone::clone)
    }
}

type All<K, T> = BTreeMap<K, Arc<LazyProvider<T>>>;

#[derive(Default)]
pub struct CredentialProviders {
    /// The keys are listener names.
    servers: All<(String, Mechanism), Server>,
    clients: All<String, Client>,
    by_clients: HashMap<ConnId, ServerExchange>,
    by_us: HashMap<LinkId, ClientExchange>,
}

/// A step of a client's login, which a worker runs.
pub struct ServerStep {
    server: Arc<LazyProvider<Server>>,
    exchange: Option<ServerExchange>,
    message: Vec<u8>,
}

pub struct ClientStep {
    client: Arc<LazyProvider<Client>>,
    host: String,
    exchange: Option<ClientExchange>,
    message: Option<Vec<u8>>,
}

impl ServerStep {
    pub fn run(self) -> (Option<ServerExchange>, Verdict) {
        let begin = || self.server.get(Server::new).map(Server::begin);
        match self.exchange.map_or_else(begin, Ok) {
            Ok(mut exchange) => {
                let verdict = exchange.step(&self.message);
                (Some(exchange), verdict)
            }
            Err(why) => (None, Verdict::Refused { user: None, why, told: None }),
        }
    }
}

impl ClientStep {
    pub fn run(self) -> (Option<ClientExchange>, Result<Option<Vec<u8>>, String>) {
        let begin = || self.client.get(Client::new).map(|client| client.begin(&self.host));
        match self.exchange.map_or_else(begin, Ok) {
            Ok(mut exchange) => {
                // A node retries after any failure.
                let next = exchange.step(self.message.as_deref()).map_err(|error| error.why);
                (Some(exchange), next)
            }
            Err(why) => (None, Err(why)),
        }
    }
}

impl CredentialProviders {
    /// Builds all providers at the start, where any error is fatal.
    pub fn open(config: &NodeConfig) -> Result<CredentialProviders, String> {
        let mut providers = CredentialProviders::default();
        providers.follow(config);
        for ((listener, mechanism), server) in &providers.servers {
            server.get(Server::new).map_err(|why| format!("{} at the listener {listener}: {why}", mechanism.name()))?;
        }
        for (listener, client) in &providers.clients {
            let failed = |why: &str| format!("this node cannot log in to {listener}: {why}");
            match client.get(Client::new).map_err(|why| failed(&why))?.why_unusable() {
                Some(why) if config.controller_listener_names.contains(listener) => return Err(failed(why)),
                // A single broker never logs in to others.
                Some(why) => tracing::warn!("{}", failed(why)),
                None => {}
            }
        }
        Ok(providers)
    }

    /// Applies a new configuration. An unchanged provider keeps its keys and tokens.
    pub fn follow(&mut self, config: &NodeConfig) {
        let listeners = config.sasl.listeners.iter();
        let servers = listeners.flat_map(|(name, listener)| {
            listener.external.iter().map(|(mechanism, settings)| ((name.clone(), *mechanism), *mechanism, settings))
        });
        self.servers = kept(&self.servers, servers);
        let clients = config
            .sasl
            .external
            .iter()
            .filter_map(|(name, settings)| Some((name.clone(), config.sasl.logins.get(name)?.mechanism, settings)));
        self.clients = kept(&self.clients, clients);
    }

    pub fn server_step(&mut self, conn: ConnId, of: (String, Mechanism), message: Vec<u8>) -> Option<ServerStep> {
        Some(ServerStep { server: self.servers.get(&of)?.clone(), exchange: self.by_clients.remove(&conn), message })
    }

    /// Keeps the exchange only while it continues, so a re-authentication starts a new one.
    pub fn login_verified(&mut self, conn: ConnId, exchange: Option<ServerExchange>, verdict: &Verdict) {
        if let (Some(exchange), Verdict::Ask(_)) = (exchange, verdict) {
            self.by_clients.insert(conn, exchange);
        }
    }

    /// `host` is the peer's name as the link connects to it.
    pub fn client_step(
        &mut self,
        link: LinkId,
        (listener, host): (&str, String),
        message: Option<Vec<u8>>,
    ) -> Option<ClientStep> {
        let exchange = self.by_us.remove(&link).filter(|_| message.is_some());
        Some(ClientStep { client: self.clients.get(listener)?.clone(), host, exchange, message })
    }

    pub fn login_produced(
        &mut self,
        link: LinkId,
        exchange: Option<ClientExchange>,
        next: &Result<Option<Vec<u8>>, String>,
    ) {
        if let (Some(exchange), Ok(Some(_))) = (exchange, next) {
            self.by_us.insert(link, exchange);
        }
    }

    pub fn closed(&mut self, conn: ConnId) {
        self.by_clients.remove(&conn);
    }

    pub fn link_closed(&mut self, link: LinkId) {
        self.by_us.remove(&link);
    }
}

fn kept<'a, K: Ord, T>(old: &All<K, T>, wanted: impl Iterator<Item = (K, Mechanism, &'a Arc<Settings>)>) -> All<K, T> {
    let made = wanted.map(|(key, mechanism, settings)| {
        let same = old.get(&key).filter(|made| made.mechanism == mechanism && made.settings == *settings);
        let new = || Arc::new(LazyProvider { mechanism, settings: settings.clone(), made: OnceLock::new() });
        (key, same.cloned().unwrap_or_else(new))
    });
    made.collect()
}

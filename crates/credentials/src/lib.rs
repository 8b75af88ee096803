//! Log-ins that others vouch for: tokens of an OAuth server, tickets of a Kerberos KDC. Both sides, one message at a time; a step may ask that server,
//! and so may take as long as it does. Whoever has other things to do has a thread of its own take it.

mod http;
pub mod kerberos;
pub mod oauth;
mod proxy;

use std::sync::Arc;

use security::sasl::Mechanism;
use security::vouched::{Settings, Verdict};

/// What a listener needs.
#[derive(Clone)]
pub enum Server {
    OAuth(Arc<oauth::Validator>),
    Kerberos(Arc<kerberos::Keys>),
}

/// What a connection needs that this side opens.
#[derive(Clone)]
pub enum Client {
    OAuth(Arc<oauth::Bearer>),
    Kerberos(Arc<kerberos::Tickets>),
}

/// One client's log-in, seen from the server.
pub enum ServerExchange {
    OAuth(oauth::ServerExchange),
    Kerberos(kerberos::ServerExchange),
}

/// One log-in of our own.
pub enum ClientExchange {
    OAuth(oauth::ClientExchange),
    Kerberos(kerberos::ClientExchange),
}

/// Why this side cannot say who it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub why: String,
    /// The same may do in a moment.
    pub is_passing: bool,
}

impl<T: Into<String>> From<T> for Denial {
    fn from(why: T) -> Denial {
        Denial { why: why.into(), is_passing: false }
    }
}

impl Server {
    /// The message names the key.
    pub fn new(mechanism: Mechanism, settings: &Settings) -> Result<Server, String> {
        match mechanism {
            Mechanism::OAuthBearer => oauth::Validator::new(settings).map(Arc::new).map(Server::OAuth),
            Mechanism::Gssapi => kerberos::Keys::new(settings).map(Arc::new).map(Server::Kerberos),
            Mechanism::Plain | Mechanism::Scram(_) => Err(format!("{} needs nobody else", mechanism.name())),
        }
    }

    /// Why nobody can log in now, though the settings are right. May ask whoever vouches for clients.
    pub fn lack(&self) -> Option<String> {
        match self {
            Server::OAuth(validator) => validator.lack(),
            Server::Kerberos(_) => None,
        }
    }

    pub fn begin(&self) -> ServerExchange {
        match self {
            Server::OAuth(validator) => ServerExchange::OAuth(oauth::ServerExchange::new(validator.clone())),
            Server::Kerberos(keys) => ServerExchange::Kerberos(kerberos::ServerExchange::new(keys.clone())),
        }
    }
}

impl ServerExchange {
    pub fn step(&mut self, message: &[u8]) -> Verdict {
        match self {
            ServerExchange::OAuth(exchange) => exchange.step(message),
            ServerExchange::Kerberos(exchange) => exchange.step(message),
        }
    }
}

impl Client {
    /// The message names the key.
    pub fn new(mechanism: Mechanism, settings: &Settings) -> Result<Client, String> {
        match mechanism {
            Mechanism::OAuthBearer => oauth::Bearer::new(settings).map(Arc::new).map(Client::OAuth),
            Mechanism::Gssapi => kerberos::Tickets::new(settings).map(Arc::new).map(Client::Kerberos),
            Mechanism::Plain | Mechanism::Scram(_) => Err(format!("{} needs nobody else", mechanism.name())),
        }
    }

    /// Why it will never be let in, whatever others say: it has nothing to show.
    pub fn lack(&self) -> Option<&str> {
        match self {
            Client::OAuth(bearer) => bearer.lack(),
            Client::Kerberos(_) => None,
        }
    }

    /// `host`: as the other side is dialled.
    pub fn begin(&self, host: &str) -> ClientExchange {
        match self {
            Client::OAuth(bearer) => ClientExchange::OAuth(oauth::ClientExchange::new(bearer.clone())),
            Client::Kerberos(tickets) => ClientExchange::Kerberos(kerberos::ClientExchange::new(tickets.clone(), host)),
        }
    }
}

impl ClientExchange {
    /// What to say next, `None` when both sides are content. The first message answers nobody.
    pub fn step(&mut self, message: Option<&[u8]>) -> Result<Option<Vec<u8>>, Denial> {
        match self {
            ClientExchange::OAuth(exchange) => Ok(exchange.step(message)?),
            ClientExchange::Kerberos(exchange) => exchange.step(message),
        }
    }
}

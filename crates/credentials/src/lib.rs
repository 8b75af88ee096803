//! SASL mechanisms that rely on an external service: OAUTHBEARER and GSSAPI. This crate has both sides and handles one
//! message at a time. A step may block on the OAuth server or the KDC, so a node runs it on a worker thread.

pub mod http;
pub mod kerberos;
pub mod oauth;
mod proxy;

use std::sync::Arc;

use security::external::{Settings, Verdict};
use security::sasl::Mechanism;

/// A listener's state for one mechanism.
#[derive(Clone)]
pub enum Server {
    OAuth(Arc<oauth::Validator>),
    Kerberos(Arc<kerberos::Keys>),
}

/// The credentials for outgoing connections.
#[derive(Clone)]
pub enum Client {
    OAuth(Arc<oauth::Bearer>),
    Kerberos(Arc<kerberos::Tickets>),
}

/// The server's side of one login.
pub enum ServerExchange {
    OAuth(oauth::ServerExchange),
    Kerberos(kerberos::ServerExchange),
}

/// The client's side of one login.
pub enum ClientExchange {
    OAuth(oauth::ClientExchange),
    Kerberos(kerberos::ClientExchange),
}

/// Why the client cannot produce its next message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginError {
    pub why: String,
    /// A retry may succeed.
    pub is_transient: bool,
}

impl<T: Into<String>> From<T> for LoginError {
    fn from(why: T) -> LoginError {
        LoginError { why: why.into(), is_transient: false }
    }
}

impl Server {
    /// An error names the configuration key.
    pub fn new(mechanism: Mechanism, settings: &Settings) -> Result<Server, String> {
        match mechanism {
            Mechanism::OAuthBearer => oauth::Validator::new(settings).map(Arc::new).map(Server::OAuth),
            Mechanism::Gssapi => kerberos::Keys::new(settings).map(Arc::new).map(Server::Kerberos),
            Mechanism::Plain | Mechanism::Scram(_) => Err(format!("{} uses no external service", mechanism.name())),
        }
    }

    /// Explains why no client can log in at the moment, although the settings are valid. It may wait for the OAuth
    /// server.
    pub fn why_unusable(&self) -> Option<String> {
        match self {
            Server::OAuth(validator) => validator.why_unusable(),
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
    /// An error names the configuration key.
    pub fn new(mechanism: Mechanism, settings: &Settings) -> Result<Client, String> {
        match mechanism {
            Mechanism::OAuthBearer => oauth::Bearer::new(settings).map(Arc::new).map(Client::OAuth),
            Mechanism::Gssapi => kerberos::Tickets::new(settings).map(Arc::new).map(Client::Kerberos),
            Mechanism::Plain | Mechanism::Scram(_) => Err(format!("{} uses no external service", mechanism.name())),
        }
    }

    /// Explains why this client has no credentials at all.
    pub fn why_unusable(&self) -> Option<&str> {
        match self {
            Client::OAuth(bearer) => bearer.why_unusable(),
            Client::Kerberos(_) => None,
        }
    }

    /// `host` is the server's name as the client connects to it.
    pub fn begin(&self, host: &str) -> ClientExchange {
        match self {
            Client::OAuth(bearer) => ClientExchange::OAuth(oauth::ClientExchange::new(bearer.clone())),
            Client::Kerberos(tickets) => ClientExchange::Kerberos(kerberos::ClientExchange::new(tickets.clone(), host)),
        }
    }
}

impl ClientExchange {
    /// Returns the next message, or `None` when the login is complete. The first call has no `message`.
    pub fn step(&mut self, message: Option<&[u8]>) -> Result<Option<Vec<u8>>, LoginError> {
        match self {
            ClientExchange::OAuth(exchange) => Ok(exchange.step(message)?),
            ClientExchange::Kerberos(exchange) => exchange.step(message),
        }
    }
}

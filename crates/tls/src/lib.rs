//! TLS as the `ssl.*` keys describe it: key stores and trust stores, the configuration of either side of a connection,
//! and the state of one connection, which consumes and produces bytes. Only the object stores' client has TLS of its own.
//!
//! Start at [`Server::load`], [`Client::load`] and [`Session`].

mod certificate;
mod chain;
mod config;
mod constraints;
mod der;
mod extensions;
mod general_name;
mod hostname;
pub mod issue;
mod jks;
mod name;
mod p521_key;
mod policies;
mod pss;
mod self_check;
mod session;
mod signatures;
mod store;
mod verify;

pub use certificate::{Expiry, subject_of};
pub use chain::{Purpose, Rejection};
pub use config::{Client, Server};
pub use hostname::Wildcards;
pub use self_check::{Finding, Peers, check_listener};
pub use session::{Session, WIRE_BYTES, check_trust};
pub use store::{Store, private_key, read as read_store};
pub use verify::Verifier;

/// Returns the value of an `ssl.*` key, by its name without a listener's prefix. It is also asked for
/// `zwirn.tls.legacy.certificates.enable` and for the JVM's `javax.net.ssl.trustStore*` properties.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

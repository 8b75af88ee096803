//! Who speaks, how they prove it, and what they may do. Plain values and state machines: no socket, file, clock or random
//! number of their own.

pub mod acl;
pub mod bearer;
pub mod jaas;
mod java_regex;
pub mod jvm;
pub mod kerberos;
mod mapping;
mod nonce;
mod principal;
pub mod sasl;
pub mod scram;
mod secret;
pub mod tokens;
pub mod vouched;

pub use mapping::PrincipalRules;
pub use nonce::Nonces;
pub use principal::Principal;
pub use secret::Secret;

//! Principals, authentication and authorization. The crate has only values and state machines: it uses no sockets,
//! files, clocks or random numbers.

mod abbreviation;
pub mod acl;
pub mod bearer;
pub mod external;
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
pub mod url;

pub use abbreviation::abbreviate;
pub use mapping::PrincipalRules;
pub use nonce::Nonces;
pub use principal::Principal;
pub use secret::Secret;

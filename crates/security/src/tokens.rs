//! Delegation tokens (KIP-48) are passwords that the cluster issues. A token's key is derived from its id and a secret
//! that all nodes share, so the metadata does not hold it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hashing::Hash;

use crate::scram::{Credential, ITERATIONS_MIN, Mechanism};
use crate::secret::Secret;

/// `delegation.token.secret.key`.
#[derive(Clone, Debug)]
pub struct TokenSecret(Secret);

impl TokenSecret {
    pub fn new(secret: Secret) -> TokenSecret {
        TokenSecret(secret)
    }

    /// Returns the token's key, which users know as its HMAC.
    pub fn key_of(&self, token: &str) -> Vec<u8> {
        Hash::Sha512.mac(self.0.reveal().as_bytes(), &[token.as_bytes()])
    }

    /// Prepares the SCRAM credential that a server needs before a client can log in with the token.
    pub fn work_for(&self, token: &str, mechanism: Mechanism, salt: String) -> CredentialWork {
        let password = password_of(&self.key_of(token));
        CredentialWork { token: token.to_owned(), mechanism, password, salt: salt.into_bytes() }
    }
}

/// Returns the password of a token with this key.
pub fn password_of(key: &[u8]) -> Secret {
    Secret::new(BASE64.encode(key))
}

/// Tokens are looked up by this hash, so that the time of a lookup reveals nothing about the key.
pub fn hash_of(key: &[u8]) -> [u8; 32] {
    hashing::sha256(key)
}

/// A key derivation, which takes milliseconds.
#[derive(Debug)]
pub struct CredentialWork {
    pub token: String,
    pub mechanism: Mechanism,
    password: Secret,
    salt: Vec<u8>,
}

impl CredentialWork {
    pub fn run(&self) -> Credential {
        let (salt, iterations) = (self.salt.clone(), ITERATIONS_MIN);
        let salted = self.mechanism.salted_password(self.password.reveal().as_bytes(), &salt, iterations);
        let (stored_key, server_key) = self.mechanism.keys(&salted);
        Credential { salt, iterations, stored_key, server_key }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As `DelegationTokenManager.createHmac` of Apache Kafka 4.3.1 makes it.
    #[test]
    fn keys_are_those_of_apache_kafka() {
        let secret = TokenSecret::new("a secret, ä".into());
        let expected = "ctGYlnfc6k7NIca9elb/oHSP0Vs/ob3IjYrwYq7AQfkzst62hzB1fz/c/+8PJ+3lK8Xx3jOuxsXhKpfwgITsRg==";
        assert_eq!(BASE64.encode(secret.key_of("7Zk2yqGfS0uEWTtDyJ2rBA")), expected);
    }
}

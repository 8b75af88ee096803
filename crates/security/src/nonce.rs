//! Unpredictable and unique values, derived from a secret key and a counter.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hashing::Hash;

use crate::secret::Secret;

#[derive(Debug)]
pub struct Nonces {
    key: Secret<[u8; 32]>,
    count: u64,
}

impl Nonces {
    pub fn new(key: [u8; 32]) -> Nonces {
        Nonces { key: Secret::new(key), count: 0 }
    }

    /// Derives the key for another generator.
    pub fn split(&mut self) -> [u8; 32] {
        self.bytes()
    }

    /// Returns 24 base64 characters, which never include a comma.
    pub fn draw(&mut self) -> String {
        BASE64.encode(&self.bytes()[..18])
    }

    fn bytes(&mut self) -> [u8; 32] {
        self.count += 1;
        let mac = Hash::Sha256.mac(self.key.reveal(), &[&self.count.to_be_bytes()]);
        mac.try_into().expect("SHA-256 has 32 bytes")
    }
}

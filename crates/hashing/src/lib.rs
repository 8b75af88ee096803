//! SHA-2, HMAC and PBKDF2 behind functions without type parameters. Their code is therefore generated in this crate,
//! which the dev profile optimizes, because PBKDF2 runs thousands of rounds per password.

use hmac::digest::KeyInit;
use hmac::{Hmac, Mac};
use sha2::{Digest, Sha256, Sha512};

#[derive(Clone, Copy, Debug)]
pub enum Hash {
    Sha256,
    Sha512,
}

pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

impl Hash {
    pub fn of(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            Hash::Sha256 => Sha256::digest(bytes).to_vec(),
            Hash::Sha512 => Sha512::digest(bytes).to_vec(),
        }
    }

    /// The HMAC of the concatenated parts of `text`.
    pub fn mac(self, key: &[u8], text: &[&[u8]]) -> Vec<u8> {
        match self {
            Hash::Sha256 => mac::<Hmac<Sha256>>(key, text),
            Hash::Sha512 => mac::<Hmac<Sha512>>(key, text),
        }
    }

    /// PBKDF2 with one block, so the key is as long as the hash.
    pub fn pbkdf2_key(self, password: &[u8], salt: &[u8], iterations: i32) -> Vec<u8> {
        match self {
            Hash::Sha256 => pbkdf2::<Hmac<Sha256>>(password, salt, iterations),
            Hash::Sha512 => pbkdf2::<Hmac<Sha512>>(password, salt, iterations),
        }
    }
}

fn keyed<M: KeyInit>(key: &[u8]) -> M {
    M::new_from_slice(key).expect("HMAC takes keys of any length")
}

fn mac<M: Mac + KeyInit>(key: &[u8], text: &[&[u8]]) -> Vec<u8> {
    let mut mac = keyed::<M>(key);
    text.iter().for_each(|part| mac.update(part));
    mac.finalize().into_bytes().to_vec()
}

fn pbkdf2<M: Mac + KeyInit + Clone>(password: &[u8], salt: &[u8], iterations: i32) -> Vec<u8> {
    let keyed = keyed::<M>(password);
    let mut block = keyed.clone().chain_update(salt).chain_update([0, 0, 0, 1]).finalize().into_bytes();
    let mut out = block.to_vec();
    for _ in 1..iterations {
        block = keyed.clone().chain_update(&block).finalize().into_bytes();
        out.iter_mut().zip(&block).for_each(|(out, byte)| *out ^= byte);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The vectors are case 2 of RFC 4231, and the password, salt and iterations that RFC 6070 uses for SHA-1.
    #[test]
    fn results_match_the_reference_vectors() {
        let macs =
            [Hash::Sha256, Hash::Sha512].map(|hash| hex(&hash.mac(b"Jefe", &[b"what do ya want ", b"for nothing?"])));
        assert_eq!(macs[0], "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843");
        assert!(macs[1].starts_with("164b7a7bfcf819e2e395fbe73b56e0a3") && macs[1].len() == 128);
        let keys = [Hash::Sha256, Hash::Sha512].map(|hash| hex(&hash.pbkdf2_key(b"password", b"salt", 4096)));
        assert_eq!(keys[0], "c5e478d59288c841aa530db6845c4c8d962893a001ce4e11a4963873aa98134a");
        assert!(keys[1].starts_with("d197b1b33db0143e018b12f3d1d1479e") && keys[1].len() == 128);
    }
}

//! Verifies RSASSA-PSS signatures on certificates (RFC 8017, 8.1.2 and 9.1.2), with any salt length and mask hash.
//!
//! ring accepts only a salt as long as the hash, and OpenSSL before 3.1 uses the longest one. All inputs are public, so the
//! arithmetic need not run in constant time.

use num_bigint::BigUint;
use ring::digest::{self, SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA256, SHA384, SHA512};
use x509_parser::der_parser::Oid;
use x509_parser::oid_registry::{OID_PKCS1_RSAENCRYPTION, OID_PKCS1_RSASSAPSS};
use x509_parser::prelude::{AlgorithmIdentifier, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;
use x509_parser::signature_algorithm::RsaSsaPssParams;

const MGF1: &str = "1.2.840.113549.1.1.8";
/// These are ring's limits. They bound the work that a peer's key can cause.
const MODULUS_BITS: std::ops::RangeInclusive<u64> = 1024..=8192;
const EXPONENT_BITS: std::ops::RangeInclusive<u64> = 2..=33;

pub struct Pss {
    hash: &'static digest::Algorithm,
    mask_hash: &'static digest::Algorithm,
    salt_len: usize,
}

impl Pss {
    /// Returns `None` for another algorithm, or for parameters that are malformed or not supported.
    pub fn of(algorithm: &AlgorithmIdentifier<'_>) -> Option<Pss> {
        let parameters = algorithm.parameters().filter(|_| algorithm.algorithm == OID_PKCS1_RSASSAPSS)?;
        let parameters = RsaSsaPssParams::try_from(parameters).ok().filter(|found| found.trailer_field() == 1)?;
        let mask = parameters.mask_gen_algorithm().ok().filter(|mask| mask.mgf.to_id_string() == MGF1)?;
        let (hash, mask_hash) = (hash_of(parameters.hash_algorithm_oid())?, hash_of(&mask.hash)?);
        Some(Pss { hash, mask_hash, salt_len: parameters.salt_length() as usize })
    }

    pub fn uses_sha1(&self) -> bool {
        *self.hash == SHA1
    }

    /// Returns whether the signature is valid, or `None` if the key is not a supported RSA key.
    pub fn verify(&self, key: &SubjectPublicKeyInfo<'_>, message: &[u8], signature: &[u8]) -> Option<bool> {
        let parsed = key.parsed().ok().filter(|_| key.algorithm.algorithm == OID_PKCS1_RSAENCRYPTION)?;
        let PublicKey::RSA(key) = parsed else { return None };
        let [modulus, exponent, value] = [key.modulus, key.exponent, signature].map(BigUint::from_bytes_be);
        let are_odd = modulus.bit(0) && exponent.bit(0);
        (are_odd && MODULUS_BITS.contains(&modulus.bits()) && EXPONENT_BITS.contains(&exponent.bits())).then_some(())?;
        let bits = modulus.bits() as usize;
        if signature.len() != bits.div_ceil(8) || value >= modulus {
            return Some(false);
        }
        let value = value.modpow(&exponent, &modulus);
        if value.bits() >= modulus.bits() {
            return Some(false);
        }
        let mut encoded = value.to_bytes_le();
        encoded.resize((bits - 1).div_ceil(8), 0);
        encoded.reverse();
        Some(self.is_encoding_of(message, &mut encoded, bits - 1))
    }

    /// The encoding has `bits` bits: a masked block of zeros, a one and the salt, then a hash, then 0xbc.
    fn is_encoding_of(&self, message: &[u8], encoded: &mut [u8], bits: usize) -> bool {
        let unused_bits = 8 * encoded.len() - bits;
        let [rest @ .., 0xbc] = encoded else { return false };
        let Some(block_len) = rest.len().checked_sub(self.hash.output_len()) else { return false };
        let (block, hash) = rest.split_at_mut(block_len);
        for (counter, chunk) in (0u32..).zip(block.chunks_mut(self.mask_hash.output_len())) {
            let mask = digest::digest(self.mask_hash, &[&*hash, &counter.to_be_bytes()].concat());
            chunk.iter_mut().zip(mask.as_ref()).for_each(|(byte, mask)| *byte ^= mask);
        }
        if let Some(first) = block.first_mut() {
            *first &= 0xff >> unused_bits;
        }
        let Some(padding_len) = block.len().checked_sub(self.salt_len) else { return false };
        let ([zeros @ .., 1], salt) = block.split_at(padding_len) else { return false };
        let salted = [&[0; 8], digest::digest(self.hash, message).as_ref(), salt].concat();
        zeros.iter().all(|byte| *byte == 0) && digest::digest(self.hash, &salted).as_ref() == hash
    }
}

fn hash_of(id: &Oid<'_>) -> Option<&'static digest::Algorithm> {
    match id.to_id_string().as_str() {
        "1.3.14.3.2.26" => Some(&SHA1),
        "2.16.840.1.101.3.4.2.1" => Some(&SHA256),
        "2.16.840.1.101.3.4.2.2" => Some(&SHA384),
        "2.16.840.1.101.3.4.2.3" => Some(&SHA512),
        _ => None,
    }
}

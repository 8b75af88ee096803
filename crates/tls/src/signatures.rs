//! Signature algorithms: those of ring, and the others that Java accepts.

use p521::ecdsa::signature::hazmat::PrehashVerifier;
use ring::digest::{self, SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA256, SHA384, SHA512};
use ring::signature::{self as rsa, RsaParameters, UnparsedPublicKey};
use rustls::SignatureScheme;
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id as id};
use x509_parser::der_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::PublicKey;

use crate::pss::Pss;

type Algorithms = [&'static dyn SignatureVerificationAlgorithm];

/// ring signs and verifies handshakes with no shorter key.
pub const RSA_BITS_MIN: usize = 2048;
/// Java refuses a shorter key anywhere in a chain.
pub const LEGACY_RSA_BITS_MIN: usize = 1024;

const RSA_SHA1: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(&[6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 5, 5, 0]);
const ECDSA_SHA1: AlgorithmIdentifier = AlgorithmIdentifier::from_slice(&[6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1]);

/// The algorithms that are always accepted.
static STANDARD: [&dyn SignatureVerificationAlgorithm; 19] = [
    webpki::ring::ECDSA_P256_SHA256,
    webpki::ring::ECDSA_P256_SHA384,
    webpki::ring::ECDSA_P384_SHA256,
    webpki::ring::ECDSA_P384_SHA384,
    webpki::ring::ED25519,
    webpki::ring::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    webpki::ring::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    webpki::ring::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
    webpki::ring::RSA_PKCS1_2048_8192_SHA256,
    webpki::ring::RSA_PKCS1_2048_8192_SHA384,
    webpki::ring::RSA_PKCS1_2048_8192_SHA512,
    webpki::ring::RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
    webpki::ring::RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
    webpki::ring::RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
    &Algorithm(Method::P256(&SHA512), id::ECDSA_SHA512),
    &Algorithm(Method::P384(&SHA512), id::ECDSA_SHA512),
    &Algorithm(Method::P521(&SHA256), id::ECDSA_SHA256),
    &Algorithm(Method::P521(&SHA384), id::ECDSA_SHA384),
    &Algorithm(Method::P521(&SHA512), id::ECDSA_SHA512),
];

/// SHA-1, and RSA keys from 1024 bits. They count only on certificates, never on a handshake.
static LEGACY: [&dyn SignatureVerificationAlgorithm; 6] = [
    &Algorithm(Method::Rsa(&rsa::RSA_PKCS1_1024_8192_SHA1_FOR_LEGACY_USE_ONLY), RSA_SHA1),
    &Algorithm(Method::Rsa(&rsa::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY), id::RSA_PKCS1_SHA256),
    &Algorithm(Method::Rsa(&rsa::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY), id::RSA_PKCS1_SHA512),
    &Algorithm(Method::P256(&SHA1), ECDSA_SHA1),
    &Algorithm(Method::P384(&SHA1), ECDSA_SHA1),
    &Algorithm(Method::P521(&SHA1), ECDSA_SHA1),
];

#[derive(Debug)]
struct Algorithm(Method, AlgorithmIdentifier);

#[derive(Debug)]
enum Method {
    Rsa(&'static RsaParameters),
    P256(&'static digest::Algorithm),
    P384(&'static digest::Algorithm),
    P521(&'static digest::Algorithm),
}

impl SignatureVerificationAlgorithm for Algorithm {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        macro_rules! ecdsa {
            ($curve:ident, $hash:expr) => {{
                let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes(key).map_err(|_| InvalidSignature)?;
                let signature = $curve::ecdsa::Signature::from_der(signature).map_err(|_| InvalidSignature)?;
                key.verify_prehash(digest::digest($hash, message).as_ref(), &signature).is_ok()
            }};
        }
        let is_valid = match self.0 {
            Method::Rsa(parameters) => UnparsedPublicKey::new(parameters, key).verify(message, signature).is_ok(),
            Method::P256(hash) => ecdsa!(p256, hash),
            Method::P384(hash) => ecdsa!(p384, hash),
            Method::P521(hash) => ecdsa!(p521, hash),
        };
        if is_valid { Ok(()) } else { Err(InvalidSignature) }
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Method::Rsa(_) => id::RSA_ENCRYPTION,
            Method::P256(_) => id::ECDSA_P256,
            Method::P384(_) => id::ECDSA_P384,
            Method::P521(_) => id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }
}

/// Returns the content of element `index` of a DER sequence.
fn sequence_item(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).ok()?.0;
    }
    Some(Any::from_der(rest).ok()?.1.data)
}

fn is_for_key(algorithm: &dyn SignatureVerificationAlgorithm, key: &SubjectPublicKeyInfo<'_>) -> bool {
    sequence_item(key.raw, 0) == Some(algorithm.public_key_alg_id().as_ref())
}

/// Whether any algorithm works with this type of key.
pub fn is_known_key(key: &SubjectPublicKeyInfo<'_>) -> bool {
    STANDARD.iter().any(|algorithm| is_for_key(*algorithm, key))
}

/// Returns the size of an RSA key that is shorter than [`RSA_BITS_MIN`].
pub fn short_rsa_bits(key: &SubjectPublicKeyInfo<'_>) -> Option<usize> {
    let Ok(PublicKey::RSA(key)) = key.parsed() else { return None };
    let bits = num_bigint::BigUint::from_bytes_be(key.modulus).bits() as usize;
    // ring rounds the size up to whole bytes.
    (bits.next_multiple_of(8) < RSA_BITS_MIN).then_some(bits)
}

pub enum Strength {
    Standard,
    /// The signature uses SHA-1 or a short RSA key.
    Legacy,
}

/// Returns whether the certificate's signature is valid, or `None` if its algorithm is not supported with this key.
pub fn verify_certificate(
    certificate: &X509Certificate<'_>,
    key: &SubjectPublicKeyInfo<'_>,
) -> Option<(bool, Strength)> {
    let (message, signature) = (certificate.tbs_certificate.as_ref(), &certificate.signature_value);
    let short_key = short_rsa_bits(key);
    if short_key.is_some_and(|bits| bits < LEGACY_RSA_BITS_MIN) || signature.unused_bits != 0 {
        return None;
    }
    if let Some(pss) = Pss::of(&certificate.signature_algorithm) {
        let strength = if short_key.is_some() || pss.uses_sha1() { Strength::Legacy } else { Strength::Standard };
        return Some((pss.verify(key, message, &signature.data)?, strength));
    }
    let algorithm = sequence_item(certificate.as_raw(), 1)?;
    let verify = |algorithms: &Algorithms| verify(algorithms, key, algorithm, message, &signature.data);
    match short_key.is_none().then(|| verify(&STANDARD)).flatten() {
        Some(is_valid) => Some((is_valid, Strength::Standard)),
        None => Some((verify(&LEGACY)?, Strength::Legacy)),
    }
}

/// Returns whether the signature is valid, or `None` if no algorithm fits the key and `signature_id`.
fn verify(
    algorithms: &Algorithms,
    key: &SubjectPublicKeyInfo<'_>,
    signature_id: &[u8],
    message: &[u8],
    signature: &[u8],
) -> Option<bool> {
    let algorithm =
        algorithms.iter().find(|a| a.signature_alg_id().as_ref() == signature_id && is_for_key(**a, key))?;
    Some(algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok())
}

/// The schemes that may sign a handshake, in order of preference, each with its signature algorithm and with the key
/// type that TLS 1.3 binds it to. A scheme without a key type is only for TLS 1.2.
const SCHEMES: [(SignatureScheme, AlgorithmIdentifier, Option<AlgorithmIdentifier>); 10] = [
    (SignatureScheme::ECDSA_NISTP384_SHA384, id::ECDSA_SHA384, Some(id::ECDSA_P384)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, id::ECDSA_SHA256, Some(id::ECDSA_P256)),
    (SignatureScheme::ED25519, id::ED25519, Some(id::ED25519)),
    (SignatureScheme::RSA_PSS_SHA512, id::RSA_PSS_SHA512, Some(id::RSA_ENCRYPTION)),
    (SignatureScheme::RSA_PSS_SHA384, id::RSA_PSS_SHA384, Some(id::RSA_ENCRYPTION)),
    (SignatureScheme::RSA_PSS_SHA256, id::RSA_PSS_SHA256, Some(id::RSA_ENCRYPTION)),
    (SignatureScheme::RSA_PKCS1_SHA512, id::RSA_PKCS1_SHA512, None),
    (SignatureScheme::RSA_PKCS1_SHA384, id::RSA_PKCS1_SHA384, None),
    (SignatureScheme::RSA_PKCS1_SHA256, id::RSA_PKCS1_SHA256, None),
    (SignatureScheme::ECDSA_NISTP521_SHA512, id::ECDSA_SHA512, Some(id::ECDSA_P521)),
];

pub fn handshake_schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|(scheme, ..)| *scheme).collect()
}

/// Verifies the peer's proof that it holds the private key. rustls' own functions parse the whole certificate for this,
/// and reject version 1.
pub fn verify_handshake(
    key: &SubjectPublicKeyInfo<'_>,
    scheme: SignatureScheme,
    is_tls_13: bool,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Some((_, signature_id, key_id)) = SCHEMES.iter().find(|(known, ..)| *known == scheme) else { return false };
    let fits_version = !is_tls_13 || key_id.is_some_and(|key_id| sequence_item(key.raw, 0) == Some(key_id.as_ref()));
    fits_version && verify(&STANDARD, key, signature_id, message, signature) == Some(true)
}

//! The public keys of an OAuth server (RFC 7517), and the verification of a token's signature.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use p521::ecdsa::signature::Verifier;
use p521::ecdsa::{Signature, VerifyingKey};
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::{Map, Value};

use super::token::Token;

/// Real servers publish two or three keys.
const KEYS_MAX: usize = 256;

enum Key {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// An uncompressed point.
    P256(Vec<u8>),
    P384(Vec<u8>),
    P521(Vec<u8>),
    Ed25519(Vec<u8>),
}

struct NamedKey {
    id: Option<String>,
    algorithm: Option<String>,
    key: Key,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Fault {
    /// No key fits the token. A newer key set may have one.
    NoKey,
    Algorithm,
    Signature,
}

pub struct KeySet(Vec<NamedKey>);

impl KeySet {
    /// Skips keys of unsupported types, and keys that are not for signatures.
    pub fn read(text: &str) -> Result<KeySet, &'static str> {
        let set: Value = serde_json::from_str(text).map_err(|_| "is not JSON")?;
        let keys = set.get("keys").and_then(Value::as_array).ok_or("has no list \"keys\"")?;
        if keys.len() > KEYS_MAX {
            return Err("has too many keys");
        }
        let keys: Vec<NamedKey> = keys.iter().filter_map(Value::as_object).filter_map(named).collect();
        match keys.is_empty() {
            true => Err("has no public key for signatures by RSA, P-256, P-384, P-521 or Ed25519"),
            false => Ok(KeySet(keys)),
        }
    }

    pub fn verify(&self, token: &Token<'_>) -> Result<(), Fault> {
        let algorithm = token.header("alg").filter(|name| ALGORITHMS.contains(name)).ok_or(Fault::Algorithm)?;
        let id = token.header("kid");
        // Servers often label an RSA key RS256 and sign with another hash. Kafka's validator accepts that.
        let fits = |named: &&NamedKey| {
            (id.is_none() || named.id.as_deref() == id)
                && named.algorithm.as_deref().is_none_or(|named| named == algorithm || is_rsa(named))
                && named.key.can(algorithm)
        };
        let mut keys = self.0.iter().filter(fits).peekable();
        keys.peek().ok_or(Fault::NoKey)?;
        match keys.any(|named| named.key.has_signed(algorithm, token)) {
            true => Ok(()),
            false => Err(Fault::Signature),
        }
    }
}

fn named(key: &Map<String, Value>) -> Option<NamedKey> {
    let text = |name: &str| key.get(name)?.as_str();
    let bytes = |name: &str| BASE64.decode(text(name)?.trim_end_matches('=')).ok();
    if text("use").is_some_and(|only| only != "sig") {
        return None;
    }
    let point = |len: usize| {
        let (x, y) = (bytes("x")?, bytes("y")?);
        (x.len() == len && y.len() == len).then(|| [&[4], &x[..], &y[..]].concat())
    };
    let key = match (text("kty")?, text("crv")) {
        ("RSA", _) => {
            // Some servers add a leading zero, which ring rejects.
            let stripped = |name| bytes(name).map(|b| b.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>());
            Key::Rsa { n: stripped("n")?, e: stripped("e")? }
        }
        ("EC", Some("P-256")) => Key::P256(point(32)?),
        ("EC", Some("P-384")) => Key::P384(point(48)?),
        ("EC", Some("P-521")) => Key::P521(point(66)?),
        ("OKP", Some("Ed25519")) => Key::Ed25519(bytes("x")?),
        _ => return None,
    };
    Some(NamedKey { id: text("kid").map(str::to_owned), algorithm: text("alg").map(str::to_owned), key })
}

/// The list excludes `none`, and HMAC, whose secret the server would have to publish.
const ALGORITHMS: [&str; 10] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"];

fn is_rsa(algorithm: &str) -> bool {
    ALGORITHMS[..6].contains(&algorithm)
}

impl Key {
    fn can(&self, algorithm: &str) -> bool {
        match self {
            Key::Rsa { .. } => is_rsa(algorithm),
            Key::P256(_) => algorithm == "ES256",
            Key::P384(_) => algorithm == "ES384",
            Key::P521(_) => algorithm == "ES512",
            Key::Ed25519(_) => algorithm == "EdDSA",
        }
    }

    fn has_signed(&self, algorithm: &str, token: &Token<'_>) -> bool {
        let (signed, signature) = (token.signed.as_bytes(), token.signature.as_slice());
        let by = |algorithm: &'static dyn VerificationAlgorithm, key: &[u8]| {
            UnparsedPublicKey::new(algorithm, key).verify(signed, signature).is_ok()
        };
        match self {
            Key::Rsa { n, e } => {
                let parameters: &RsaParameters = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, signed, signature).is_ok()
            }
            Key::P256(point) => by(&signature::ECDSA_P256_SHA256_FIXED, point),
            Key::P384(point) => by(&signature::ECDSA_P384_SHA384_FIXED, point),
            Key::P521(point) => VerifyingKey::from_sec1_bytes(point)
                .and_then(|key| key.verify(signed, &Signature::from_slice(signature)?))
                .is_ok(),
            Key::Ed25519(key) => by(&signature::ED25519, key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RFC 7515, appendices A.2 and A.3.
    const CLAIMS: &str =
        "eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
    const BY_ELLIPTIC: &str = "DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q";
    const KEYS: &str = r#"{"keys":[{"kty":"oct","k":"AyM"},{"kty":"EC","crv":"P-256","kid":"e",
        "x":"f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU","y":"x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0"}]}"#;

    #[test]
    fn only_a_matching_key_and_signature_verify() {
        let keys = KeySet::read(KEYS).expect("valid");
        let verify = |header: &str, signature: &str| {
            let text = format!("{}.{CLAIMS}.{signature}", BASE64.encode(header));
            keys.verify(&Token::read(&text).expect("a token"))
        };
        assert_eq!(verify(r#"{"alg":"ES256"}"#, BY_ELLIPTIC), Ok(()));
        assert_eq!(verify(r#"{"alg":"ES256" }"#, BY_ELLIPTIC), Err(Fault::Signature));
        assert_eq!(verify(r#"{"alg":"none"}"#, ""), Err(Fault::Algorithm));
        assert_eq!(verify(r#"{"alg":"HS256"}"#, BY_ELLIPTIC), Err(Fault::Algorithm));
        assert_eq!(verify(r#"{"alg":"RS256"}"#, BY_ELLIPTIC), Err(Fault::NoKey));
        assert_eq!(verify(r#"{"alg":"ES256","kid":"f"}"#, BY_ELLIPTIC), Err(Fault::NoKey));
    }

    /// OpenSSL signed the file's tokens: one by RS512 with a key labelled RS256, and one by ES512.
    #[test]
    fn an_rsa_key_verifies_any_hash_and_p521_is_supported() {
        let text = include_str!("../../tests/data/signed.json");
        let verify =
            |keys: &str, token: &str| KeySet::read(keys).expect("valid").verify(&Token::read(token).expect("a token"));
        let file: Value = serde_json::from_str(text).expect("JSON");
        let tokens = [0, 1].map(|at| file["tokens"][at].as_str().expect("a token"));
        for token in tokens {
            assert_eq!(verify(text, token), Ok(()));
            assert_eq!(verify(text, &token.replace(".e30.", ".eyB9.")), Err(Fault::Signature));
        }
        assert_eq!(verify(&text.replace("RS256", "RSA-OAEP"), tokens[0]), Err(Fault::NoKey), "a key for encryption");
    }

    #[test]
    fn a_set_without_a_usable_key_is_refused() {
        for text in ["", "[]", "{}", r#"{"keys":[]}"#, r#"{"keys":[{"kty":"EC","crv":"P-256","x":"AA","y":"AA"}]}"#] {
            assert!(KeySet::read(text).is_err(), "{text}");
        }
    }
}

//! A client's assertion (RFC 7523). The client signs it, or reads a signed one from a file.

use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, RSA_PKCS1_SHA256, RsaKeyPair};
use security::Secret;
use security::external::Settings;
use serde_json::{Map, Value, json};

use super::validator::now_ms;
use super::{ALLOWED_FILES, check_allowed, files};

pub const FILE: &str = "sasl.oauthbearer.assertion.file";
pub const ISSUER: &str = "sasl.oauthbearer.assertion.claim.iss";
const KEY: &str = "sasl.oauthbearer.assertion.private.key.file";
const PASSPHRASE: &str = "sasl.oauthbearer.assertion.private.key.passphrase";
const TEMPLATE: &str = "sasl.oauthbearer.assertion.template.file";

pub enum Assertion {
    /// The file is read for every request, because another program refreshes it.
    File(PathBuf),
    Signed(Box<Signed>),
}

pub struct Signed {
    is_elliptic: bool,
    key: PathBuf,
    passphrase: Option<Secret>,
    template: Option<PathBuf>,
    claims: Map<String, Value>,
    lasts_s: i64,
    begins_before_s: i64,
    has_id: bool,
}

impl Assertion {
    pub fn new(settings: &Settings) -> Result<Assertion, String> {
        let file = |key: &'static str| {
            let Some(path) = settings.key(key) else { return Ok(None) };
            check_allowed(settings, ALLOWED_FILES, key, path).map(|()| Some(PathBuf::from(path)))
        };
        if let Some(path) = file(FILE)? {
            return Ok(Assertion::File(path));
        }
        let claims = [
            ("aud", "sasl.oauthbearer.assertion.claim.aud"),
            ("iss", ISSUER),
            ("sub", "sasl.oauthbearer.assertion.claim.sub"),
        ];
        let claims = claims.iter().filter_map(|(name, key)| Some(((*name).to_owned(), settings.key(key)?.into())));
        let signed = Signed {
            is_elliptic: settings
                .key("sasl.oauthbearer.assertion.algorithm")
                .is_some_and(|name| name.eq_ignore_ascii_case("ES256")),
            key: file(KEY)?.ok_or_else(|| format!("{KEY} is missing"))?,
            passphrase: settings.key(PASSPHRASE).map(Secret::from),
            template: file(TEMPLATE)?,
            claims: claims.collect(),
            lasts_s: settings.number("sasl.oauthbearer.assertion.claim.exp.seconds", 300)?,
            begins_before_s: settings.number("sasl.oauthbearer.assertion.claim.nbf.seconds", 60)?,
            has_id: settings
                .key("sasl.oauthbearer.assertion.claim.jti.include")
                .is_some_and(|v| v.eq_ignore_ascii_case("true")),
        };
        signed.make().map(|_| Assertion::Signed(Box::new(signed)))
    }

    pub fn make(&self) -> Result<String, String> {
        match self {
            Assertion::File(path) => files::read(path).map(|text| text.trim().to_owned()),
            Assertion::Signed(signed) => signed.make(),
        }
    }
}

impl Signed {
    fn make(&self) -> Result<String, String> {
        let (mut header, mut claims) = (Map::new(), self.claims.clone());
        if let Some(path) = &self.template {
            let text = files::read(path)?;
            let template: Value =
                serde_json::from_str(&text).map_err(|_| format!("{TEMPLATE}={} is not JSON", path.display()))?;
            for (name, all) in [("header", &mut header), ("payload", &mut claims)] {
                all.extend(template.get(name).and_then(Value::as_object).cloned().unwrap_or_default());
            }
        }
        header.insert("alg".to_owned(), if self.is_elliptic { "ES256" } else { "RS256" }.into());
        header.insert("typ".to_owned(), "JWT".into());
        let now_s = now_ms() / 1000;
        claims.insert("iat".to_owned(), now_s.into());
        claims.insert("exp".to_owned(), (now_s + self.lasts_s).into());
        claims.insert("nbf".to_owned(), (now_s - self.begins_before_s).into());
        if self.has_id {
            let mut id = [0; 16];
            SystemRandom::new().fill(&mut id).map_err(|_| "the system has no random numbers".to_owned())?;
            claims.insert("jti".to_owned(), BASE64.encode(id).into());
        }
        let text = format!("{}.{}", BASE64.encode(json!(header).to_string()), BASE64.encode(json!(claims).to_string()));
        let signature = self.sign(text.as_bytes()).map_err(|why| format!("{KEY}={} {why}", self.key.display()))?;
        Ok(format!("{text}.{}", BASE64.encode(signature)))
    }

    fn sign(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        let key = Secret::new(files::read(&self.key)?);
        let key = tls::private_key(key.reveal(), self.passphrase.as_ref().map(|secret| secret.reveal().as_str()));
        let key = Secret::new(key.map_err(|why| format!("{why} ({PASSPHRASE})"))?);
        let (random, failed) = (SystemRandom::new(), "could not sign".to_owned());
        if self.is_elliptic {
            let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key.reveal(), &random);
            let pair = pair.map_err(|error| format!("has no key for ES256: {error}"))?;
            return pair.sign(&random, text).map(|signature| signature.as_ref().to_vec()).map_err(|_| failed);
        }
        let pair = RsaKeyPair::from_pkcs8(key.reveal()).map_err(|error| format!("has no key for RS256: {error}"))?;
        let mut signature = vec![0; pair.public().modulus_len()];
        pair.sign(&RSA_PKCS1_SHA256, &random, text, &mut signature).map_err(|_| failed)?;
        Ok(signature)
    }
}

//! Turns the `ssl.*` keys into the configuration of either side of a connection.

use std::path::Path;
use std::sync::Arc;

use rustls::client::{ClientConfig, ResolvesClientCert, Resumption};
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::{ClientHello, ResolvesServerCert, ServerConfig};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{SignatureScheme, SupportedCipherSuite, SupportedProtocolVersion};

use crate::certificate::{Expiry, is_of_key, with_public_half};
use crate::hostname::Wildcards;
use crate::store::{self, Store};
use crate::verify::{ClientVerifier, ServerVerifier, Verifier};
use crate::{Lookup, p521_key};

/// Accepts certificates that Java accepts although they are weak.
pub const LEGACY_KEY: &str = "zwirn.tls.legacy.certificates.enable";

/// The TLS configuration of a listener.
#[derive(Clone)]
pub struct Server {
    pub(crate) config: Arc<ServerConfig>,
    /// When the listener's own certificates expire.
    pub expiries: Vec<Expiry>,
}

/// The TLS configuration of outgoing connections.
#[derive(Clone)]
pub struct Client {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) verifier: ServerVerifier,
    pub(crate) own_keys: Vec<Arc<CertifiedKey>>,
}

impl Server {
    /// An error names the key, and the file if there is one.
    pub fn load(keys: Lookup<'_>) -> Result<Server, String> {
        let provider = provider(keys)?;
        let own = own_keys(keys, &provider)?;
        if own.0.is_empty() {
            let what = "ssl.keystore.location is missing: a listener with TLS needs a private key and its certificate";
            return Err(what.to_owned());
        }
        let expiries = own.0.iter().filter_map(|key| Expiry::of(key.cert.first()?)).collect();
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions(keys)?);
        let builder = builder.map_err(|error| format!("ssl.cipher.suites: {error}"))?;
        let client_auth = keys("ssl.client.auth").unwrap_or_default();
        let builder = match client_auth.as_str() {
            "required" | "requested" => {
                let verifier = ClientVerifier { verifier: verifier(keys)?, is_required: client_auth == "required" };
                builder.with_client_cert_verifier(Arc::new(verifier))
            }
            _ => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(own));
        if matches!(client_auth.as_str(), "required" | "requested") {
            // A resumed session would skip the verification, so a client could stay after its certificate has expired.
            config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(Server { config: Arc::new(config), expiries })
    }
}

impl Client {
    /// An error names the key, and the file if there is one.
    pub fn load(keys: Lookup<'_>) -> Result<Client, String> {
        let provider = provider(keys)?;
        let own = own_keys(keys, &provider)?;
        let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&versions(keys)?);
        let builder = builder.map_err(|error| format!("ssl.cipher.suites: {error}"))?;
        let algorithm = keys("ssl.endpoint.identification.algorithm").unwrap_or_else(|| "https".to_owned());
        let verifier = ServerVerifier { verifier: Arc::new(verifier(keys)?), checks_names: !algorithm.is_empty() };
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier.clone()));
        let own_keys = own.0.clone();
        let config = match own_keys.is_empty() {
            true => builder.with_no_client_auth(),
            false => builder.with_client_cert_resolver(Arc::new(own)),
        };
        Ok(Client { config: Arc::new(config), verifier, own_keys })
    }

    /// Returns a copy that does not check the server's host name.
    pub(crate) fn without_name_check(&self) -> Client {
        let verifier = ServerVerifier { checks_names: false, ..self.verifier.clone() };
        let mut config = (*self.config).clone();
        config.dangerous().set_certificate_verifier(Arc::new(verifier.clone()));
        // A resumed session would skip the verification.
        config.resumption = Resumption::disabled();
        Client { config: Arc::new(config), verifier, own_keys: self.own_keys.clone() }
    }
}

/// Returns Java's name of a cipher suite. rustls has another prefix for those of TLS 1.3.
fn java_name(suite: &SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
}

fn list(text: &str) -> Vec<&str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

#[expect(deprecated, reason = "post-quantum key exchange is only in aws-lc, which takes too long to build")]
fn provider(keys: Lookup<'_>) -> Result<Arc<CryptoProvider>, String> {
    let mut provider = ring::default_provider();
    let text = keys("ssl.cipher.suites").unwrap_or_default();
    let wanted = list(&text);
    if !wanted.is_empty() {
        let known = provider.cipher_suites.iter().map(java_name).collect::<Vec<_>>().join(", ");
        provider.cipher_suites.retain(|suite| wanted.contains(&java_name(suite).as_str()));
        if provider.cipher_suites.is_empty() {
            return Err(format!("ssl.cipher.suites names no supported suite; the supported ones are {known}"));
        }
    }
    Ok(Arc::new(provider))
}

fn versions(keys: Lookup<'_>) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let text = keys("ssl.enabled.protocols").unwrap_or_default();
    let wanted = list(&text);
    let known = [("TLSv1.3", &TLS13), ("TLSv1.2", &TLS12)];
    let enabled: Vec<_> = known
        .iter()
        .filter(|(name, _)| wanted.is_empty() || wanted.contains(name))
        .map(|(_, version)| *version)
        .collect();
    match enabled.is_empty() {
        true => Err(format!("ssl.enabled.protocols={text}: only TLSv1.2 and TLSv1.3 are supported")),
        false => Ok(enabled),
    }
}

/// The keys that describe a store.
struct StoreKeys {
    location: &'static str,
    password: &'static str,
    /// The keys whose values hold the store as PEM.
    inline: &'static [&'static str],
}

const OWN: StoreKeys = StoreKeys {
    location: "ssl.keystore.location",
    password: "ssl.keystore.password",
    inline: &["ssl.keystore.key", "ssl.keystore.certificate.chain"],
};
const TRUSTED: StoreKeys = StoreKeys {
    location: "ssl.truststore.location",
    password: "ssl.truststore.password",
    inline: &["ssl.truststore.certificates"],
};
const JVM_TRUSTED: StoreKeys =
    StoreKeys { location: "javax.net.ssl.trustStore", password: "javax.net.ssl.trustStorePassword", inline: &[] };

impl StoreKeys {
    /// Names the store at the start of an error message.
    fn shown(&self, keys: Lookup<'_>) -> String {
        match keys(self.location).filter(|_| !self.inline.iter().any(|key| keys(key).is_some())) {
            Some(path) => format!("{}={path}", self.location),
            None => self.inline.join(" and "),
        }
    }
}

fn store(keys: Lookup<'_>, of: &StoreKeys) -> Result<Option<Store>, String> {
    let (password, key_password) = (keys(of.password), keys("ssl.key.password"));
    let (password, key_password) = (password.as_deref(), key_password.as_deref());
    let text: Vec<String> = of.inline.iter().filter_map(|key| keys(key)).collect();
    if !text.is_empty() {
        let read = store::read_pem(&text.join("\n"), key_password);
        return read.map(Some).map_err(|why| format!("{} {why}", of.shown(keys)));
    }
    let Some(path) = keys(of.location).filter(|path| !path.is_empty()) else { return Ok(None) };
    store::read_file(&path, password, key_password).map(Some).map_err(|why| format!("{} {why}", of.shown(keys)))
}

fn own_keys(keys: Lookup<'_>, provider: &CryptoProvider) -> Result<Keys, String> {
    let Some(store) = store(keys, &OWN)? else {
        return Ok(Keys(Vec::new()));
    };
    if store.keys.is_empty() {
        return Err(format!("{} holds no private key", OWN.shown(keys)));
    }
    let loaded = store.keys.into_iter().map(|(key, chain)| {
        // Java omits the public key from an elliptic-curve private key, and ring needs it.
        let whole = chain.first().and_then(|own| with_public_half(&key, own)).unwrap_or_else(|| key.clone_key());
        let load = |key| provider.key_provider.load_private_key(key);
        let key = load(whole).or_else(|_| load(key.clone_key())).or_else(|error| p521_key::load(&key).ok_or(error));
        let key = key.map_err(|error| {
            let what = format!("has a private key that cannot be used: {error}; use RSA with at least 2048 bits, P-256, P-384, P-521 or Ed25519");
            format!("{} {what}", OWN.shown(keys))
        })?;
        if !key.public_key().zip(chain.first()).is_none_or(|(public, own)| is_of_key(own, &public)) {
            let what = "has a private key that does not belong to its first certificate; \
                        the node's own certificate must come before those of its issuers";
            return Err(format!("{} {what}", OWN.shown(keys)));
        }
        Ok(Arc::new(CertifiedKey::new(chain, key)))
    });
    loaded.collect::<Result<_, String>>().map(Keys)
}

pub fn has_trust_store(keys: Lookup<'_>) -> bool {
    TRUSTED.inline.iter().chain([&TRUSTED.location]).any(|key| keys(key).is_some_and(|value| !value.is_empty()))
}

/// Without `ssl.truststore.*`, Java uses the store that `javax.net.ssl.trustStore` names if that file exists, and its
/// public authorities otherwise. The system's authorities replace the latter.
fn verifier(keys: Lookup<'_>) -> Result<Verifier, String> {
    let allows_legacy = keys(LEGACY_KEY).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"));
    let has_jvm_store = keys(JVM_TRUSTED.location).is_some_and(|path| Path::new(&path).is_file());
    let source = if has_jvm_store && !has_trust_store(keys) { &JVM_TRUSTED } else { &TRUSTED };
    let (trusted, wildcards) = match store(keys, source)? {
        Some(store) => (store.into_trusted(), Wildcards::Private),
        None => (rustls_native_certs::load_native_certs().certs, Wildcards::Public),
    };
    match wildcards {
        _ if !trusted.is_empty() => Ok(Verifier::new(&trusted, wildcards, allows_legacy)),
        Wildcards::Private => Err(format!("{} holds no trusted certificate", source.shown(keys))),
        Wildcards::Public => {
            Err("ssl.truststore.location is missing, and the system has no trusted certificates".to_owned())
        }
    }
}

/// The node's own keys. A handshake uses the first one whose signatures the peer can verify.
#[derive(Debug)]
struct Keys(Vec<Arc<CertifiedKey>>);

impl Keys {
    fn choose(&self, schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.iter().find(|key| key.key.choose_scheme(schemes).is_some()).cloned()
    }
}

impl ResolvesServerCert for Keys {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.choose(hello.signature_schemes())
    }
}

impl ResolvesClientCert for Keys {
    fn resolve(&self, _authorities: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.choose(schemes)
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}

//! Reads key stores and trust stores. The first bytes tell JKS, PKCS12 and PEM apart, whatever `…store.type` says. Java
//! does the same for the first two.

use p12_keystore::error::Error;
use p12_keystore::{KeyStore, KeyStoreEntry, Pkcs12Archive, Pkcs12ImportPolicy};
use rustls::pki_types::pem::{self, PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::der::element;
use crate::jks;

/// Real stores have a few kilobytes.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
pub const WRONG_PASSWORD: &str = "does not open: its password is wrong, or the file is damaged";
const JCEKS_MAGIC: [u8; 4] = [0xce, 0xce, 0xce, 0xce];

/// This type is not `Debug`, because it holds private keys.
#[derive(Default)]
pub struct Store {
    /// Each key comes with its certificate chain.
    pub keys: Vec<(PrivateKeyDer<'static>, Vec<CertificateDer<'static>>)>,
    pub trusted: Vec<CertificateDer<'static>>,
}

impl Store {
    /// `key` is PKCS #8.
    pub fn add_key(&mut self, key: Vec<u8>, chain: Vec<Vec<u8>>) -> Result<(), String> {
        if chain.is_empty() {
            return Err("has a private key without a certificate".to_owned());
        }
        self.keys.push((PrivatePkcs8KeyDer::from(key).into(), chain.into_iter().map(CertificateDer::from).collect()));
        Ok(())
    }

    /// Returns the certificates that a trust store trusts. As in Java, they include those of its own keys.
    pub fn into_trusted(self) -> Vec<CertificateDer<'static>> {
        let own = self.keys.into_iter().filter_map(|(_, chain)| chain.into_iter().next());
        self.trusted.into_iter().chain(own).collect()
    }
}

/// An error is worded to follow the file's name.
pub fn read_file(path: &str, password: Option<&str>, key_password: Option<&str>) -> Result<Store, String> {
    let of_system = |error: std::io::Error| format!("cannot be read: {error}");
    let size = std::fs::metadata(path).map_err(of_system)?.len();
    if size > FILE_BYTES_MAX {
        return Err(format!("has {size} bytes, which is too large for a key store"));
    }
    read(&std::fs::read(path).map_err(of_system)?, password, key_password)
}

pub fn read(bytes: &[u8], password: Option<&str>, key_password: Option<&str>) -> Result<Store, String> {
    let key_password = key_password.or(password);
    match bytes {
        [] => Err("is empty".to_owned()),
        _ if bytes.starts_with(&jks::MAGIC) => jks::read(bytes, password, key_password.unwrap_or_default()),
        _ if bytes.starts_with(&JCEKS_MAGIC) => {
            let how = "keytool -importkeystore -deststoretype PKCS12 converts it to a supported type";
            Err(format!("is a JCEKS store; {how}"))
        }
        [0x30, ..] => read_pkcs12(bytes, password.unwrap_or_default()),
        _ => match encoding_rs::UTF_8.decode(bytes).0 {
            text if text.contains("-----BEGIN ") => read_pem(&text, key_password),
            _ => Err("is not JKS, PKCS12 or PEM".to_owned()),
        },
    }
}

fn read_pkcs12(bytes: &[u8], password: &str) -> Result<Store, String> {
    let read = KeyStore::from_pkcs12(bytes, password, Pkcs12ImportPolicy::Relaxed).map_err(|error| match error {
        Error::MacError(_) => WRONG_PASSWORD.to_owned(),
        error => format!("cannot be read as PKCS12: {error}"),
    })?;
    let mut store = Store::default();
    for (_, entry) in read.entries() {
        match entry {
            KeyStoreEntry::PrivateKeyChain(chain) => {
                let certificates = chain.certs().iter().map(|certificate| certificate.as_der().to_vec()).collect();
                store.add_key(chain.key().as_der().to_vec(), certificates)?;
            }
            KeyStoreEntry::Certificate(certificate) => store.trusted.push(certificate.as_der().to_vec().into()),
            KeyStoreEntry::Secret(_) => {}
        }
    }
    Ok(store)
}

/// Reads at most one private key. The certificates are its chain, or trusted certificates if there is no key.
pub fn read_pem(text: &str, key_password: Option<&str>) -> Result<Store, String> {
    let mut key = None;
    let mut certificates = Vec::new();
    for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(in_lines(text).as_bytes()) {
        let (kind, bytes) = section.map_err(no_pem)?;
        match kind {
            SectionKind::Certificate => certificates.push(CertificateDer::from(bytes)),
            _ => key = PrivateKeyDer::from_pem(kind, bytes).or(key),
        }
    }
    if let Some(encrypted) = encrypted_key(text)? {
        let Some(password) = key_password else {
            return Err("has an encrypted private key; set ssl.key.password".to_owned());
        };
        key = Some(decrypt(&encrypted, password)?);
    }
    Ok(match key {
        Some(_) if certificates.is_empty() => return Err("has a private key without a certificate".to_owned()),
        Some(key) => Store { keys: vec![(key, certificates)], trusted: Vec::new() },
        None => Store { keys: Vec::new(), trusted: certificates },
    })
}

fn no_pem(error: pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => {
            "ends inside a PEM section; in a .properties file, each line but the last needs a \
             backslash at its end"
                .to_owned()
        }
        error => format!("is not valid PEM: {error}"),
    }
}

/// Restores the line breaks that a properties file has removed from a PEM value.
fn in_lines(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 64);
    let mut rest = text;
    while let Some(at) = rest.find("-----BEGIN ") {
        let from = &rest[at..];
        let Some(head) = from["-----BEGIN ".len()..].find("-----").map(|end| "-----BEGIN ".len() + end + 5) else {
            break;
        };
        let Some(end) = from.find("-----END ") else { break };
        let Some(tail) = from[end + 9..].find("-----").map(|tail| end + 9 + tail + 5) else { break };
        if head > end {
            break;
        }
        out.push_str(&from[..head]);
        out.push('\n');
        for word in from[head..end].split_whitespace() {
            out.push_str(word);
            out.push('\n');
        }
        out.push_str(&from[end..tail]);
        out.push('\n');
        rest = &from[tail..];
    }
    out
}

/// Extracts an encrypted key, which rustls' PEM reader skips.
fn encrypted_key(text: &str) -> Result<Option<Vec<u8>>, String> {
    const NAMES: [&str; 2] = ["-----BEGIN ENCRYPTED PRIVATE KEY-----", "-----END ENCRYPTED PRIVATE KEY-----"];
    let Some((_, from)) = text.split_once(NAMES[0]) else { return Ok(None) };
    let Some((inside, _)) = from.split_once(NAMES[1]) else { return Err("ends within its private key".to_owned()) };
    // The reader decodes the section if it has another label.
    let other = format!("-----BEGIN PRIVATE KEY-----{inside}-----END PRIVATE KEY-----\n");
    let key = PrivatePkcs8KeyDer::from_pem_slice(in_lines(&other).as_bytes());
    key.map(|key| Some(key.secret_pkcs8_der().to_vec())).map_err(no_pem)
}

/// Decrypts with the PKCS #12 reader. It also knows that standard's ciphers, which keys for Java often use.
fn decrypt(encrypted: &[u8], password: &str) -> Result<PrivateKeyDer<'static>, String> {
    let archive = Pkcs12Archive::from_pkcs12(&as_pkcs12(encrypted), password);
    let key = archive.map(|archive| archive.keys.into_iter().next()).map_err(|error| match error {
        Error::DerError(_) | Error::UnsupportedEncryptionScheme | Error::InvalidParameters => {
            "has a private key with an unsupported cipher; convert it with openssl pkcs8 -topk8 -v2 aes-256-cbc"
        }
        _ => "has a private key that ssl.key.password does not open",
    })?;
    let key = key.ok_or("has a private key that cannot be read")?;
    Ok(PrivatePkcs8KeyDer::from(key.key.as_der().to_vec()).into())
}

/// Wraps the key in a minimal store: a version 3 PFX with one safe that holds one bag.
fn as_pkcs12(encrypted: &[u8]) -> Vec<u8> {
    const SEQUENCE: u8 = 0x30;
    const EXPLICIT: u8 = 0xa0;
    const OCTETS: u8 = 0x04;
    const VERSION: [u8; 3] = [0x02, 1, 3];
    /// 1.2.840.113549.1.7.1
    const DATA: [u8; 11] = [0x06, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 7, 1];
    /// 1.2.840.113549.1.12.10.1.2
    const SHROUDED_KEY: [u8; 13] = [0x06, 11, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 12, 10, 1, 2];
    let data = |bytes: Vec<u8>| element(SEQUENCE, &[&DATA, &element(EXPLICIT, &[&element(OCTETS, &[&bytes])])]);
    let bag = element(SEQUENCE, &[&SHROUDED_KEY, &element(EXPLICIT, &[encrypted])]);
    let safe = data(element(SEQUENCE, &[&bag]));
    element(SEQUENCE, &[&VERSION, &data(element(SEQUENCE, &[&safe]))])
}

/// Returns the private key of a PEM text as PKCS #8.
pub fn private_key(text: &str, password: Option<&str>) -> Result<Vec<u8>, String> {
    match encrypted_key(text)? {
        Some(encrypted) => match decrypt(&encrypted, password.unwrap_or_default())? {
            PrivateKeyDer::Pkcs8(key) => Ok(key.secret_pkcs8_der().to_vec()),
            _ => Err("has no private key in PKCS #8".to_owned()),
        },
        None => {
            let key = PrivatePkcs8KeyDer::from_pem_slice(in_lines(text).as_bytes());
            key.map(|key| key.secret_pkcs8_der().to_vec())
                .map_err(|_| "has no \"BEGIN PRIVATE KEY\"; convert it with openssl pkcs8 -topk8 -nocrypt".to_owned())
        }
    }
}

//! Creates a certificate authority and node certificates, in PEM, for clusters that have no authority.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::ServerName;

const DAY: Duration = Duration::from_secs(86_400);
/// Backdating lets peers with a slow clock accept a new certificate.
const BACKDATED: Duration = DAY;

pub struct Issued {
    pub certificate: String,
    pub key: String,
}

pub struct Authority(Issuer<'static, KeyPair>);

/// A certificate's start, in milliseconds since 1970, and its lifetime.
#[derive(Clone, Copy)]
pub struct Validity {
    pub from_ms: u64,
    pub days: u32,
}

fn params(name: &str, hosts: &[String], validity: Validity) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let from = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(validity.from_ms);
    params.not_before = from - BACKDATED;
    params.not_after = from + DAY * validity.days;
    Ok(params)
}

/// P-256 has the cheapest handshakes.
fn fresh_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Removes carriage returns. Every parser accepts plain line feeds.
fn with_plain_lines(pem: &str) -> String {
    pem.replace('\r', "")
}

impl Authority {
    /// Creates an authority. Only `certificate` may be shared.
    pub fn make(name: &str, validity: Validity) -> Result<Issued, String> {
        let make = || {
            let mut params = params(name, &[], validity)?;
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            let key = fresh_key()?;
            let certificate = with_plain_lines(&params.self_signed(&key)?.pem());
            Ok(Issued { certificate, key: with_plain_lines(&key.serialize_pem()) })
        };
        make().map_err(|error: rcgen::Error| format!("cannot create the authority: {error}"))
    }

    pub fn read(issued: &Issued) -> Result<Authority, String> {
        let key = KeyPair::from_pem(&issued.key).map_err(|error| format!("the authority's key: {error}"))?;
        let issuer = Issuer::from_ca_cert_pem(&issued.certificate, key);
        issuer.map(Authority).map_err(|error| format!("the authority's certificate: {error}"))
    }

    /// Issues a certificate that is valid for a server with these names and addresses, and for a client.
    pub fn sign(&self, hosts: &[String], validity: Validity) -> Result<Issued, String> {
        let name = hosts.first().ok_or("a certificate needs a host")?;
        let is_host = |host: &&String| ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok();
        if let Some(other) = hosts.iter().find(|host| !is_host(host)) {
            return Err(format!("{other:?} is not a host name or an address; leave out the port"));
        }
        let sign = || {
            let mut params = params(name, hosts, validity)?;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            params.use_authority_key_identifier_extension = true;
            let key = fresh_key()?;
            let certificate = with_plain_lines(&params.signed_by(&key, &self.0)?.pem());
            Ok(Issued { certificate, key: with_plain_lines(&key.serialize_pem()) })
        };
        sign().map_err(|error: rcgen::Error| format!("cannot create a certificate for {}: {error}", hosts.join(", ")))
    }
}

//! Reads a certificate's subject, expiry and public key.

use pkcs8::der::asn1::{AnyRef, OctetStringRef};
use pkcs8::der::{self, Encode, Reader, SliceReader};
use pkcs8::{ObjectIdentifier, PrivateKeyInfoRef};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};

use crate::der::element;
use crate::name::rfc_2253;

/// id-ecPublicKey
const ELLIPTIC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");

/// Returns `None` for anything but exactly one certificate.
pub fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, certificate)| certificate)
}

/// When a certificate expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    pub subject: String,
    /// Seconds since 1970.
    pub not_after: i64,
}

impl Expiry {
    pub fn of(der: &[u8]) -> Option<Expiry> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        Some(Expiry {
            subject: rfc_2253(certificate.subject()),
            not_after: certificate.validity().not_after.timestamp(),
        })
    }

    pub fn has_passed(&self, wall_ms: i64) -> bool {
        self.not_after < wall_ms.div_euclid(1000)
    }
}

/// Returns the subject's name in the form that mapping rules and ACLs use.
pub fn subject_of(der: &[u8]) -> Option<String> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| rfc_2253(certificate.subject()))
}

/// Whether the certificate holds this public key. The algorithm identifiers may differ.
pub fn is_of_key(der: &[u8], public: &[u8]) -> bool {
    let certificate = X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate);
    let public = SubjectPublicKeyInfo::from_der(public).ok().map(|(_, public)| public.subject_public_key);
    certificate.zip(public).is_none_or(|(of, public)| of.public_key().subject_public_key.data == public.data)
}

/// Adds the certificate's public key to an elliptic-curve private key in PKCS #8.
pub fn with_public_half(key: &PrivateKeyDer<'_>, certificate: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let PrivateKeyDer::Pkcs8(key) = key else { return None };
    let info = PrivateKeyInfoRef::try_from(key.secret_pkcs8_der()).ok()?;
    if info.algorithm.oid != ELLIPTIC {
        return None;
    }
    let secret = SliceReader::new(info.private_key.as_bytes()).ok()?.sequence(|reader| {
        reader.decode::<AnyRef<'_>>()?;
        let secret = reader.decode::<&OctetStringRef>()?.as_bytes();
        while !reader.is_finished() {
            reader.decode::<AnyRef<'_>>()?;
        }
        Ok::<_, der::Error>(secret)
    });
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let public = element(0x03, &[&[0], &certificate.public_key().subject_public_key.data]);
    let both = element(0x30, &[&[2, 1, 1], &element(0x04, &[secret.ok()?]), &element(0xa1, &[&public])]);
    let algorithm = info.algorithm.to_der().ok()?;
    let whole = element(0x30, &[&[2, 1, 0], &algorithm, &element(0x04, &[&both])]);
    Some(PrivatePkcs8KeyDer::from(whole).into())
}

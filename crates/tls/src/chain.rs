//! Builds and validates a certificate path by the rules of Java's PKIX validator.
//!
//! webpki decides first (see `verify`). It implements the profile of the public web, and private authorities often do not
//! follow that: they issue version 1 certificates, `CA:TRUE` on servers, `anyExtendedKeyUsage` and critical policies, or
//! re-encode their own name. This module decides on the chains that webpki rejects, and supplies the reason.

use std::fmt;

use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{ASN1Time, X509Certificate, X509Version};

use crate::certificate::parse;
use crate::config::LEGACY_KEY;
use crate::constraints;
use crate::name::{CanonicalName, rfc_2253};
use crate::signatures::{self, LEGACY, STANDARD};

/// webpki has the same limit, and Java allows five.
const PATH_INTERMEDIATES_MAX: usize = 6;
/// These two bound the work that a peer can cause before it is authenticated.
const SENT_INTERMEDIATES_MAX: usize = 32;
const SIGNATURE_CHECKS_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Server,
    Client,
}

/// Why a certificate is not accepted. The texts name the certificate and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// No path leads to the trust store. The value is the name of the missing issuer.
    UnknownIssuer(String),
    /// A certificate has expired or is not valid yet.
    Validity(String),
    WrongHost(String),
    /// The certificate is not issued for this side of a connection.
    WrongPurpose(String),
    /// The chain breaks a rule of X.509. Java rejects it too.
    Invalid(String),
    /// Java accepts the chain, and so does this crate with `zwirn.tls.legacy.certificates.enable`.
    Legacy(String),
    /// Java may accept the chain, but this crate cannot verify it.
    Unsupported(String),
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::UnknownIssuer(issuer) => {
                write!(f, "the certificate's issuer {issuer} is not in the trust store (ssl.truststore.location)")
            }
            Rejection::Legacy(why) => write!(f, "{why}; replace the certificate, or set {LEGACY_KEY}=true"),
            Rejection::Unsupported(why) => write!(f, "{why}; replace the certificate"),
            Rejection::Validity(why)
            | Rejection::WrongHost(why)
            | Rejection::WrongPurpose(why)
            | Rejection::Invalid(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for Rejection {}

/// A certificate of the trust store.
#[derive(Debug)]
pub struct Anchor {
    pub der: Vec<u8>,
    pub subject: CanonicalName,
}

pub struct PathBuilder<'a> {
    pub anchors: &'a [Anchor],
    pub purpose: Purpose,
    /// Seconds since 1970.
    pub now: i64,
    pub allows_legacy: bool,
}

/// The state of one depth-first search from the peer's certificate towards an anchor.
struct Search<'a> {
    intermediates: &'a [(CanonicalName, X509Certificate<'a>)],
    /// The peer's certificate, then its issuers so far.
    path: Vec<&'a X509Certificate<'a>>,
    checks_left: usize,
}

impl PathBuilder<'_> {
    pub fn verify(&self, leaf: &X509Certificate<'_>, intermediates: &[&[u8]]) -> Result<(), Rejection> {
        let parsed = intermediates.iter().take(SENT_INTERMEDIATES_MAX).filter_map(|der| parse(der));
        let intermediates: Vec<_> = parsed.map(|issuer| (CanonicalName::new(issuer.subject()), issuer)).collect();
        self.extend(&mut Search { intermediates: &intermediates, path: vec![leaf], checks_left: SIGNATURE_CHECKS_MAX })
    }

    /// Tries each possible issuer of the path's last certificate. If all fail, it returns the most useful reason.
    fn extend(&self, search: &mut Search<'_>) -> Result<(), Rejection> {
        let last = *search.path.last().expect("the path starts with the peer's certificate");
        let wanted = CanonicalName::new(last.issuer());
        let mut failures = Vec::new();
        for anchor in self.anchors.iter().filter(|anchor| anchor.subject == wanted) {
            let Some(anchor) = parse(&anchor.der) else { continue };
            let signed = self.check_signature(last, &anchor, &mut search.checks_left);
            match signed.and_then(|()| self.check_path(&search.path, &anchor)) {
                Ok(()) => return Ok(()),
                Err(rejection) => failures.push(rejection),
            }
        }
        for (_, issuer) in search.intermediates.iter().filter(|(subject, _)| *subject == wanted) {
            let is_loop = search.path.iter().any(|other| other.as_raw() == issuer.as_raw());
            if is_loop || search.path.len() > PATH_INTERMEDIATES_MAX {
                continue;
            }
            let extended = self.check_signature(last, issuer, &mut search.checks_left).and_then(|()| {
                search.path.push(issuer);
                let extended = self.extend(search);
                search.path.pop();
                extended
            });
            match extended {
                Ok(()) => return Ok(()),
                Err(rejection) => failures.push(rejection),
            }
        }
        let rank = |rejection: &Rejection| match rejection {
            Rejection::Legacy(_) => 0,
            Rejection::UnknownIssuer(_) => 3,
            Rejection::Invalid(_) => 2,
            _ => 1,
        };
        Err(failures.into_iter().min_by_key(rank).unwrap_or_else(|| Rejection::UnknownIssuer(rfc_2253(last.issuer()))))
    }

    fn check_signature(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &X509Certificate<'_>,
        checks_left: &mut usize,
    ) -> Result<(), Rejection> {
        let too_many = || Rejection::Invalid("the certificate chain has too many possible paths".to_owned());
        *checks_left = checks_left.checked_sub(1).ok_or_else(too_many)?;
        if certificate.signature_algorithm != certificate.tbs_certificate.signature {
            return Err(Rejection::Invalid(describe(certificate, "names two different signature algorithms")));
        }
        let algorithm = signatures::sequence_item(certificate.as_raw(), 1).unwrap_or_default();
        let (signed, signature) = (certificate.tbs_certificate.as_ref(), &certificate.signature_value.data);
        let verify = |algorithms| signatures::verify(algorithms, issuer.public_key(), algorithm, signed, signature);
        let short_key = signatures::short_rsa_bits(issuer.public_key());
        let standard = if short_key.is_none() { verify(&STANDARD) } else { None };
        let weakness = || match short_key {
            Some(bits) => format!("is signed with an RSA key of {bits} bits"),
            None => "is signed with SHA-1".to_owned(),
        };
        match standard.or_else(|| verify(&LEGACY)) {
            Some(true) if standard.is_some() || self.allows_legacy => Ok(()),
            // DIFFERS: Java accepts certificates signed with SHA-1 or by a 1024-bit RSA key. Zwirn accepts them only with
            // `zwirn.tls.legacy.certificates.enable=true`, because such signatures can be forged.
            Some(true) => Err(Rejection::Legacy(describe(certificate, &weakness()))),
            Some(false) => {
                let what = format!("is not signed by the key of {}", rfc_2253(issuer.subject()));
                Err(Rejection::Invalid(describe(certificate, &what)))
            }
            None => {
                let algorithm = &certificate.signature_algorithm.algorithm;
                let what = format!("has a signature ({algorithm}) that is not supported with its issuer's key");
                Err(Rejection::Unsupported(describe(certificate, &what)))
            }
        }
    }

    /// Checks everything but the signatures. As in Java and webpki, an anchor's own dates and path length do not count.
    fn check_path(&self, path: &[&X509Certificate<'_>], anchor: &X509Certificate<'_>) -> Result<(), Rejection> {
        check_anchor(anchor)?;
        // DIFFERS: Java ignores the name constraints of an authority in the trust store. Zwirn enforces them.
        self.check_names(anchor, path)?;
        for (depth, certificate) in path.iter().enumerate().rev() {
            check_extensions(certificate)?;
            if depth > 0 {
                check_authority(certificate, &path[1..depth])?;
                self.check_names(certificate, &path[..depth])?;
            }
        }
        self.check_purpose(path)?;
        path.iter().try_for_each(|certificate| self.check_dates(certificate))
    }

    fn check_dates(&self, certificate: &X509Certificate<'_>) -> Result<(), Rejection> {
        let (first, last): (ASN1Time, ASN1Time) = (certificate.validity().not_before, certificate.validity().not_after);
        let what = match self.now {
            now if now < first.timestamp() => format!("is not valid before {first}; check this machine's clock"),
            now if now > last.timestamp() => format!("expired on {last}"),
            _ => return Ok(()),
        };
        Err(Rejection::Validity(describe(certificate, &what)))
    }

    /// Applies the name constraints of `authority` to the certificates below it.
    fn check_names(&self, authority: &X509Certificate<'_>, below: &[&X509Certificate<'_>]) -> Result<(), Rejection> {
        let constraints = match authority.name_constraints() {
            Ok(None) => return Ok(()),
            Ok(Some(constraints)) => constraints.value,
            Err(_) => return Err(Rejection::Invalid(describe(authority, "has malformed name constraints"))),
        };
        for (depth, certificate) in below.iter().enumerate() {
            let is_exempt = depth > 0 && is_self_issued(certificate);
            let names_host = depth == 0 && self.purpose == Purpose::Server;
            if !is_exempt && !constraints::permit(constraints, certificate, names_host) {
                let what = format!("violates the name constraints of {}", rfc_2253(authority.subject()));
                return Err(Rejection::Invalid(describe(certificate, &what)));
            }
        }
        Ok(())
    }

    fn check_purpose(&self, path: &[&X509Certificate<'_>]) -> Result<(), Rejection> {
        let is_server = self.purpose == Purpose::Server;
        let allows = |extension: &ParsedExtension<'_>, is_leaf: bool| match extension {
            ParsedExtension::ExtendedKeyUsage(usage) => {
                usage.any || if is_server { usage.server_auth } else { usage.client_auth }
            }
            ParsedExtension::KeyUsage(usage) if is_leaf => usage.digital_signature(),
            ParsedExtension::NSCertType(kind) if is_leaf => {
                if is_server {
                    kind.ssl_server()
                } else {
                    kind.ssl_client()
                }
            }
            _ => true,
        };
        let what = format!("has a key usage that excludes TLS {}", if is_server { "servers" } else { "clients" });
        for (depth, certificate) in path.iter().enumerate() {
            match certificate.extensions().iter().all(|extension| allows(extension.parsed_extension(), depth == 0)) {
                true => {}
                false if depth == 0 => return Err(Rejection::WrongPurpose(describe(certificate, &what))),
                // Java ignores an authority's extended key usage, although its issuer meant it as a restriction.
                false if self.allows_legacy => {}
                false => return Err(Rejection::Legacy(describe(certificate, &what))),
            }
        }
        Ok(())
    }
}

pub fn describe(certificate: &X509Certificate<'_>, what: &str) -> String {
    format!("the certificate {} {what}", rfc_2253(certificate.subject()))
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    CanonicalName::new(certificate.subject()) == CanonicalName::new(certificate.issuer())
}

/// A trust store may hold the certificates of single peers, and those must not issue others. Version 1 has no extensions
/// that could tell the two apart, so Java takes it for an authority.
pub fn check_anchor(anchor: &X509Certificate<'_>) -> Result<(), Rejection> {
    if anchor.version() == X509Version::V1 { Ok(()) } else { check_authority(anchor, &[]) }
}

/// `below` holds the intermediates between this certificate and the peer's.
fn check_authority(certificate: &X509Certificate<'_>, below: &[&X509Certificate<'_>]) -> Result<(), Rejection> {
    let invalid = |what| Err(Rejection::Invalid(describe(certificate, what)));
    let Some(basic) = certificate.basic_constraints().ok().flatten().filter(|basic| basic.value.ca) else {
        return invalid("has signed another certificate, but is not a certificate authority (CA:TRUE)");
    };
    if !certificate.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign())) {
        return invalid("has signed another certificate, but its key usage lacks keyCertSign");
    }
    let depth = below.iter().filter(|other| !is_self_issued(other)).count();
    match basic.value.path_len_constraint {
        Some(max) if depth > max as usize => invalid("has more authorities below it than its path length allows"),
        _ => Ok(()),
    }
}

fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), Rejection> {
    /// Key usage, alternative names, basic constraints, name constraints and extended key usage.
    const ENFORCED: [&str; 5] = ["2.5.29.15", "2.5.29.17", "2.5.29.19", "2.5.29.30", "2.5.29.37"];
    let extensions = certificate.extensions();
    let has_duplicates = certificate.extensions_map().is_err();
    if has_duplicates || (certificate.version() != X509Version::V3 && !extensions.is_empty()) {
        return Err(Rejection::Invalid(describe(certificate, "has malformed extensions")));
    }
    for extension in extensions {
        let id = extension.oid.to_id_string();
        let is_understood = match extension.parsed_extension() {
            ParsedExtension::PolicyConstraints(policy) if policy.require_explicit_policy.is_some() => {
                let what = "requires an explicit certificate policy, which is not supported";
                return Err(Rejection::Unsupported(describe(certificate, what)));
            }
            ParsedExtension::BasicConstraints(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::NSCertType(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::NameConstraints(_) => true,
            // Kafka accepts any policy, so these change nothing unless an explicit policy is required.
            ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::PolicyMappings(_)
            | ParsedExtension::PolicyConstraints(_)
            | ParsedExtension::InhibitAnyPolicy(_) => true,
            _ => !extension.critical && !ENFORCED.contains(&id.as_str()),
        };
        if !is_understood {
            let what = format!("has an extension that must be understood, but is unknown or malformed ({id})");
            return Err(Rejection::Invalid(describe(certificate, &what)));
        }
    }
    Ok(())
}

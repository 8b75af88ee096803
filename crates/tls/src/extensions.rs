//! The rules that one certificate must meet by itself: its form, and what its extensions allow it to do.

use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::oid_registry::OID_X509_EXT_CERT_TYPE;
use x509_parser::prelude::{X509Certificate, X509Version};

use crate::chain::{Purpose, Rejection, describe};
use crate::general_name::is_well_formed;

/// Key usage, alternative names, basic constraints, name constraints, policy constraints and extended key usage.
// DIFFERS: Java ignores a malformed certificate extension unless it is critical. Zwirn refuses the certificate if the extension
// restricts it.
const ENFORCED: [&str; 6] = ["2.5.29.15", "2.5.29.17", "2.5.29.19", "2.5.29.30", "2.5.29.36", "2.5.29.37"];
/// Microsoft's and Netscape's server-gated cryptography, which Java takes for serverAuth.
const OLD_SERVER_USAGES: [&str; 2] = ["1.3.6.1.4.1.311.10.3.3", "2.16.840.1.113730.4.1"];

/// Checks what Java checks when it parses a certificate.
// DIFFERS: Java accepts a certificate without extensions whose version is above 3 or whose subject is empty. Zwirn refuses it.
pub fn check_form(certificate: &X509Certificate<'_>) -> Result<(), Rejection> {
    let has_unique_ids = certificate.issuer_uid.is_some() || certificate.subject_uid.is_some();
    let fits_version = match certificate.version() {
        X509Version::V1 => certificate.extensions().is_empty() && !has_unique_ids,
        X509Version::V2 => certificate.extensions().is_empty(),
        version => version == X509Version::V3,
    };
    let names = certificate.subject_alternative_name().ok().flatten().filter(|names| names.critical);
    let critical_names = names.map_or(&[][..], |names| &names.value.general_names);
    let what = match () {
        () if !fits_version || certificate.extensions_map().is_err() => {
            "has an unknown version or malformed extensions"
        }
        () if !critical_names.iter().all(is_well_formed) => "has a malformed alternative name",
        () if certificate.issuer().iter_rdn().next().is_none() => "names no issuer",
        () if certificate.subject().iter_rdn().next().is_none() && critical_names.is_empty() => {
            "has neither a subject nor critical alternative names"
        }
        () => return Ok(()),
    };
    Err(Rejection::Invalid(describe(certificate, what)))
}

pub fn check_understood(certificate: &X509Certificate<'_>) -> Result<(), Rejection> {
    let is_understood = |extension: &&X509Extension<'_>| match extension.parsed_extension() {
        ParsedExtension::BasicConstraints(_)
        | ParsedExtension::KeyUsage(_)
        | ParsedExtension::ExtendedKeyUsage(_)
        | ParsedExtension::SubjectAlternativeName(_)
        | ParsedExtension::NameConstraints(_)
        | ParsedExtension::CertificatePolicies(_)
        | ParsedExtension::PolicyMappings(_)
        | ParsedExtension::PolicyConstraints(_)
        | ParsedExtension::InhibitAnyPolicy(_) => true,
        _ => !extension.critical && !ENFORCED.contains(&extension.oid.to_id_string().as_str()),
    };
    let Some(extension) = certificate.extensions().iter().find(|extension| !is_understood(extension)) else {
        return Ok(());
    };
    let what = format!("has an extension that must be understood, but is unknown or malformed ({})", extension.oid);
    Err(Rejection::Invalid(describe(certificate, &what)))
}

/// A trust store may hold the certificates of single peers, and those must not issue others. Versions 1 and 2 have no
/// extensions that could tell the two apart, so Java takes them for authorities.
pub fn check_anchor(anchor: &X509Certificate<'_>) -> Result<(), Rejection> {
    if anchor.version() == X509Version::V3 { check_authority(anchor, 0) } else { Ok(()) }
}

/// `below` counts the intermediates between this certificate and the peer's that are not self-issued.
// DIFFERS: Java accepts a self-issued intermediate certificate of version 1 or 2 directly below a root. Zwirn requires `CA:TRUE`.
pub fn check_authority(certificate: &X509Certificate<'_>, below: usize) -> Result<(), Rejection> {
    let invalid = |what| Err(Rejection::Invalid(describe(certificate, what)));
    let Some(basic) = certificate.basic_constraints().ok().flatten().filter(|basic| basic.value.ca) else {
        return invalid("has signed another certificate, but is not a certificate authority (CA:TRUE)");
    };
    if !certificate.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign())) {
        return invalid("has signed another certificate, but its key usage lacks keyCertSign");
    }
    match basic.value.path_len_constraint {
        Some(max) if below > max as usize => invalid("has more authorities below it than its path length allows"),
        _ => Ok(()),
    }
}

/// Java passes over an anchor whose key id or serial number differs from the one that the certificate names.
pub fn check_anchor_id(certificate: &X509Certificate<'_>, anchor: &X509Certificate<'_>) -> Result<(), Rejection> {
    let wanted = certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(wanted) => Some(wanted),
        _ => None,
    });
    let Some(wanted) = wanted.filter(|_| anchor.version() == X509Version::V3) else { return Ok(()) };
    let has_other_key_id = anchor.extensions().iter().any(|extension| {
        matches!((extension.parsed_extension(), &wanted.key_identifier),
            (ParsedExtension::SubjectKeyIdentifier(id), Some(wanted)) if id != wanted)
    });
    if has_other_key_id || wanted.authority_cert_serial.is_some_and(|serial| serial != anchor.raw_serial()) {
        let what = "names another key id or serial number than its issuer in the trust store has";
        return Err(Rejection::Invalid(describe(certificate, what)));
    }
    Ok(())
}

/// Whether the certificate may be used on this side of a connection. Only the extended key usage of an authority counts.
pub fn allows(certificate: &X509Certificate<'_>, purpose: Purpose, is_leaf: bool) -> bool {
    certificate.extensions().iter().all(|extension| match (extension.parsed_extension(), purpose) {
        (ParsedExtension::ExtendedKeyUsage(usage), Purpose::Client) => usage.any || usage.client_auth,
        (ParsedExtension::ExtendedKeyUsage(usage), Purpose::Server) => {
            usage.any
                || usage.server_auth
                || usage.other.iter().any(|id| OLD_SERVER_USAGES.contains(&&*id.to_id_string()))
        }
        (ParsedExtension::KeyUsage(usage), _) if is_leaf => usage.digital_signature(),
        (ParsedExtension::NSCertType(kind), Purpose::Client) if is_leaf => kind.ssl_client(),
        (ParsedExtension::NSCertType(kind), Purpose::Server) if is_leaf => kind.ssl_server(),
        // x509-parser cannot read a Netscape type without any bit.
        _ if is_leaf => extension.oid != OID_X509_EXT_CERT_TYPE,
        _ => true,
    })
}

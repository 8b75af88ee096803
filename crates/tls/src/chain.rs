//! Builds and validates a certificate path by the rules of Java's PKIX validator. `cargo xtask certificates` compares the two.
//!
//! webpki's validator is not used, because it implements the profile of the public web. It rejects what private authorities
//! often issue, such as version 1 certificates and `CA:TRUE` on servers, and it ignores key usage and common names.

use std::fmt;

use x509_parser::prelude::{ASN1Time, X509Certificate};

use crate::certificate::parse;
use crate::config::LEGACY_KEY;
use crate::constraints::{CommonName, DIRECTORY_BYTE_WORK, NameConstraints};
use crate::extensions::{self, check_anchor, check_anchor_id, check_authority, check_form, check_understood};
use crate::name::{CanonicalName, is_self_issued, rfc_2253};
use crate::policies::Policies;
use crate::signatures::{self, Strength};

/// Java has this limit unless the peer sends its chain in order.
const PATH_INTERMEDIATES_MAX: usize = 5;
/// These three bound the work that a peer can cause before it is authenticated.
const SENT_INTERMEDIATES_MAX: usize = 32;
const SIGNATURE_CHECKS_MAX: usize = 32;
/// The bytes of names that all paths of a chain may compare.
const NAME_WORK_MAX: usize = 4 << 20;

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
    name_work_left: usize,
}

impl PathBuilder<'_> {
    pub fn verify(&self, leaf: &X509Certificate<'_>, intermediates: &[&[u8]]) -> Result<(), Rejection> {
        let read = |der| read(der).map(|issuer| (CanonicalName::new(issuer.subject()), issuer));
        let intermediates = intermediates.iter().copied().take(SENT_INTERMEDIATES_MAX).map(read);
        let intermediates = intermediates.collect::<Result<Vec<_>, _>>()?;
        self.extend(&mut Search {
            intermediates: &intermediates,
            path: vec![leaf],
            checks_left: SIGNATURE_CHECKS_MAX,
            name_work_left: NAME_WORK_MAX,
        })
    }

    /// Tries each possible issuer of the path's last certificate. If all fail, it returns the most useful reason.
    // DIFFERS: If a peer sends its certificate chain in order, Java tries only that path. Zwirn accepts any valid path.
    fn extend(&self, search: &mut Search<'_>) -> Result<(), Rejection> {
        let last = *search.path.last().expect("the path starts with the peer's certificate");
        let wanted = CanonicalName::new(last.issuer());
        let mut failures = Vec::new();
        for anchor in self.anchors.iter().filter(|anchor| anchor.subject == wanted) {
            let Some(anchor) = parse(&anchor.der) else { continue };
            let signed = self.check_signature(last, &anchor, &mut search.checks_left);
            match signed.and_then(|()| self.check_path(&search.path, &anchor, &mut search.name_work_left)) {
                Ok(()) => return Ok(()),
                Err(rejection) => failures.push(rejection),
            }
        }
        for (_, issuer) in search.intermediates.iter().filter(|(subject, _)| *subject == wanted) {
            let sent = search.intermediates.iter().map(|(_, sent)| sent);
            let is_in_order = search.path[1..].iter().chain([&issuer]).zip(sent).all(|(a, b)| std::ptr::eq(*a, b));
            let is_loop = search.path.iter().any(|other| other.as_raw() == issuer.as_raw());
            if is_loop || (search.path.len() > PATH_INTERMEDIATES_MAX && !is_in_order) {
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
        match signatures::verify_certificate(certificate, issuer.public_key()) {
            Some((true, Strength::Standard)) => Ok(()),
            Some((true, Strength::Legacy)) if self.allows_legacy => Ok(()),
            // DIFFERS: Java accepts certificates signed with SHA-1 or by a 1024-bit RSA key. Zwirn accepts them only with
            // `zwirn.tls.legacy.certificates.enable=true`, because such signatures can be forged.
            Some((true, Strength::Legacy)) => {
                let what = match signatures::short_rsa_bits(issuer.public_key()) {
                    Some(bits) => format!("is signed with an RSA key of {bits} bits"),
                    None => "is signed with SHA-1".to_owned(),
                };
                Err(Rejection::Legacy(describe(certificate, &what)))
            }
            Some((false, _)) => {
                let what = format!("is not signed by the key of {}", rfc_2253(issuer.subject()));
                Err(Rejection::Invalid(describe(certificate, &what)))
            }
            // DIFFERS: Java also verifies certificates that are signed with SHA-224, SHA-3, DSA, Ed448 or an RSASSA-PSS key, or with
            // SHA-384 and an RSA key below 2048 bits. Zwirn refuses them.
            None => {
                let algorithm = &certificate.signature_algorithm.algorithm;
                let what = format!("has a signature ({algorithm}) that is not supported with its issuer's key");
                Err(Rejection::Unsupported(describe(certificate, &what)))
            }
        }
    }

    /// Checks everything but the signatures. As in Java, an anchor's own dates and path length do not count.
    fn check_path(
        &self,
        path: &[&X509Certificate<'_>],
        anchor: &X509Certificate<'_>,
        work_left: &mut usize,
    ) -> Result<(), Rejection> {
        // Each authority looks at the subjects and issuers below it.
        let name_bytes: usize = path.iter().map(|of| of.subject().as_raw().len() + of.issuer().as_raw().len()).sum();
        *work_left = work_left.checked_sub(path.len() * name_bytes * DIRECTORY_BYTE_WORK).ok_or_else(too_much_work)?;
        check_anchor(anchor)?;
        path.last().map_or(Ok(()), |first| check_anchor_id(first, anchor))?;
        // DIFFERS: Java ignores the name constraints of an authority in the trust store. Zwirn enforces them, except on a client's
        // common name.
        self.check_names(anchor, path, CommonName::Ignored, work_left)?;
        let mut policies = Policies::new();
        for (depth, certificate) in path.iter().enumerate().rev() {
            check_understood(certificate)?;
            policies
                .advance(certificate, depth == 0)
                .map_err(|what| Rejection::Invalid(describe(certificate, what)))?;
            if depth > 0 {
                check_authority(certificate, path[1..depth].iter().filter(|other| !is_self_issued(other)).count())?;
                self.check_names(certificate, &path[..depth], CommonName::IfHost, work_left)?;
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

    /// Applies the name constraints of `authority` to the certificates below it. `common_name` is the rule for intermediates and
    /// clients. A root's constraints ignore their common names, so that a root for a company's domain can issue `CN=app`.
    fn check_names(
        &self,
        authority: &X509Certificate<'_>,
        below: &[&X509Certificate<'_>],
        common_name: CommonName,
        work_left: &mut usize,
    ) -> Result<(), Rejection> {
        let Some(constraints) = NameConstraints::of(authority) else {
            return Err(Rejection::Invalid(describe(authority, "has malformed name constraints")));
        };
        for (depth, certificate) in below.iter().enumerate() {
            let is_exempt = depth > 0 && is_self_issued(certificate);
            let rule = match (depth, self.purpose) {
                (0, Purpose::Server) => CommonName::OfServer,
                _ => common_name,
            };
            if !is_exempt && !constraints.permit(certificate, rule, work_left).ok_or_else(too_much_work)? {
                let what = format!("violates the name constraints of {}", rfc_2253(authority.subject()));
                return Err(Rejection::Invalid(describe(certificate, &what)));
            }
        }
        Ok(())
    }

    fn check_purpose(&self, path: &[&X509Certificate<'_>]) -> Result<(), Rejection> {
        let is_server = self.purpose == Purpose::Server;
        let what = format!("has a key usage that excludes TLS {}", if is_server { "servers" } else { "clients" });
        for (depth, certificate) in path.iter().enumerate() {
            match extensions::allows(certificate, self.purpose, depth == 0) {
                true => {}
                false if depth == 0 => return Err(Rejection::WrongPurpose(describe(certificate, &what))),
                // DIFFERS: Java ignores an intermediate authority's extended key usage, although its issuer meant it as a
                // restriction. Zwirn ignores it only with `zwirn.tls.legacy.certificates.enable=true`.
                false if self.allows_legacy => {}
                false => return Err(Rejection::Legacy(describe(certificate, &what))),
            }
        }
        Ok(())
    }
}

fn too_much_work() -> Rejection {
    Rejection::Unsupported("the names and name constraints of the certificate chain are too long to compare".to_owned())
}

pub fn describe(certificate: &X509Certificate<'_>, what: &str) -> String {
    format!("the certificate {} {what}", rfc_2253(certificate.subject()))
}

/// Parses a certificate that a peer has sent.
pub fn read(der: &[u8]) -> Result<X509Certificate<'_>, Rejection> {
    let certificate = parse(der).ok_or_else(|| Rejection::Invalid("the certificate is malformed".to_owned()))?;
    check_form(&certificate).map(|()| certificate)
}

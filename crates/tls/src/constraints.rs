//! Name constraints (RFC 5280, 4.2.1.10): the names for which an authority may issue certificates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::der::{children, only_element};
use crate::general_name::{is_host_name, is_well_formed, uri_host};
use crate::hostname::{alternative_names, common_name, has_dns_name, matches_label};
use crate::name::{self, CanonicalName};

/// Bounds the product of names and constraints, both of which a peer chooses.
const COMPARISONS_MAX: usize = 50_000;
/// A byte of a directory name counts as this much work, because each comparison normalizes it.
pub const DIRECTORY_BYTE_WORK: usize = 8;

/// When a certificate's common name counts as a host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CommonName {
    Ignored,
    /// It counts if it has the syntax of a host name or an address. That is Java's rule, also for clients and intermediates.
    IfHost,
    /// It also counts as a pattern that a host may match.
    OfServer,
}

#[derive(Default)]
pub struct NameConstraints<'a> {
    permitted: Vec<GeneralName<'a>>,
    excluded: Vec<GeneralName<'a>>,
}

impl<'a> NameConstraints<'a> {
    /// Returns `None` if the constraints are malformed. x509-parser would silently drop what it cannot read.
    pub fn of(authority: &X509Certificate<'a>) -> Option<NameConstraints<'a>> {
        let mut out = NameConstraints::default();
        let Some(extension) = authority.get_extension_unique(&OID_X509_EXT_NAME_CONSTRAINTS).ok()? else {
            return Some(out);
        };
        for (tag, subtrees) in children(only_element(extension.value, 0x30)?)? {
            let bases = match tag {
                0xa0 if out.permitted.is_empty() => &mut out.permitted,
                0xa1 if out.excluded.is_empty() => &mut out.excluded,
                _ => return None,
            };
            for (tag, subtree) in children(subtrees)? {
                // The minimum distance must be 0, and a maximum is not allowed.
                let (distances, base) = GeneralName::from_der(subtree).ok()?;
                let is_valid = match &base {
                    GeneralName::URI(host) => is_host_name(host.strip_prefix('.').unwrap_or(host)),
                    other => is_well_formed(other),
                };
                (tag == 0x30 && is_valid && matches!(distances, [] | [0x80, 1, 0])).then_some(())?;
                bases.push(base);
            }
        }
        Some(out)
    }

    /// Whether every name of `certificate` satisfies the constraints. Returns `None` if the comparisons exceed `work_left`.
    // DIFFERS: Java can refuse a chain in which two authorities permit disjoint names of a type, even if no certificate has such
    // a name, and can accept one by dropping a permitted subtree that is also excluded. Zwirn applies the name constraints of
    // each authority separately.
    pub fn permit(&self, certificate: &X509Certificate<'_>, rule: CommonName, work_left: &mut usize) -> Option<bool> {
        let count = self.permitted.len() + self.excluded.len();
        if count == 0 {
            return Some(true);
        }
        let subject = certificate.subject();
        let mut names = alternative_names(certificate).to_vec();
        let emails = subject.iter_email().filter(|_| names.is_empty());
        let emails: Vec<String> = emails.filter_map(|email| name::any_text(email.attr_value())).collect();
        let common_name = common_name(certificate).filter(|_| rule != CommonName::Ignored).unwrap_or_default();
        let address = address_literal(&common_name);
        let has_address = names.iter().any(|name| matches!(name, GeneralName::IPAddress(_)));
        // DIFFERS: Java applies no name constraints to a server's common name that has a wildcard or an underscore. Zwirn does,
        // because such a name matches hosts.
        let is_pattern = rule == CommonName::OfServer && !common_name.is_empty() && !common_name.contains(' ');
        let is_number = address.is_some() || common_name.parse::<u32>().is_ok();
        let is_host = !is_number && (is_host_name(&common_name) || is_pattern);
        names.extend((is_host && !has_dns_name(certificate)).then_some(GeneralName::DNSName(&common_name)));
        names.extend(address.as_deref().filter(|_| !has_address).map(GeneralName::IPAddress));
        // DIFFERS: Java applies no name constraints to the alternative names if one of them is malformed. Zwirn refuses them.
        let are_well_formed = names.iter().all(is_well_formed);
        names.extend(emails.iter().map(|email| GeneralName::RFC822Name(email)));
        names.extend(subject.iter_rdn().next().map(|_| GeneralName::DirectoryName(subject.clone())));
        if !are_well_formed || names.len() * count > COMPARISONS_MAX {
            return Some(false);
        }
        let bases = || self.permitted.iter().chain(&self.excluded);
        let work = names.iter().flat_map(|name| bases().map(move |base| comparison_work(name, base))).sum();
        *work_left = work_left.checked_sub(work)?;
        Some(names.iter().all(|name| self.permit_name(name)))
    }

    fn permit_name(&self, name: &GeneralName<'_>) -> bool {
        let mut permitted = self.permitted.iter().filter_map(|base| relate(name, base)).peekable();
        (permitted.peek().is_none() || permitted.any(|relation| relation == Relation::Inside))
            && self.excluded.iter().filter_map(|base| relate(name, base)).all(|found| found == Relation::Outside)
    }
}

/// The bytes that [`relate`] looks at.
fn comparison_work(name: &GeneralName<'_>, base: &GeneralName<'_>) -> usize {
    let work = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) | GeneralName::URI(text) => text.len(),
        GeneralName::IPAddress(bytes) => bytes.len(),
        GeneralName::DirectoryName(name) => DIRECTORY_BYTE_WORK * name.as_raw().len(),
        _ => 1,
    };
    if std::mem::discriminant(name) == std::mem::discriminant(base) { work(name) + work(base) } else { 1 }
}

/// Returns the bytes of an IP address. Like Java, it reads `10.1` and `010.0.0.1` as 10.0.0.1.
fn address_literal(text: &str) -> Option<Vec<u8>> {
    if let Ok(address) = text.split('%').next()?.parse::<Ipv6Addr>() {
        return Some(match address.to_canonical() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        });
    }
    let parts: Vec<u32> = text.split('.').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let (last, leading) = parts.split_last().filter(|_| (2..=4).contains(&parts.len()))?;
    let mut octets = Ipv4Addr::from(*last).octets();
    for (octet, part) in octets.iter_mut().zip(leading) {
        *octet = u8::try_from(*part).ok().filter(|_| *octet == 0)?;
    }
    Some(octets.to_vec())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Inside,
    Outside,
    /// The name is neither safely permitted nor safely outside an exclusion.
    // DIFFERS: Java lets a certificate's name pass an excluded subtree if its wildcard only reaches into the subtree, or if it has
    // another string type. It also ignores an excluded DNS name that is empty or ends with a dot, and a network with host bits,
    // and it compares registered ids. Zwirn refuses all of these.
    Uncertain,
}

/// Returns `None` if the constraint is about another type of name.
fn relate(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<Relation> {
    let (is_inside, may_be_inside) = match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            let (name, base) = (name.to_ascii_lowercase(), base.to_ascii_lowercase());
            (!base.is_empty() && is_in_domain(&name, &base), reaches_into(&name, &base))
        }
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => (
            CanonicalName::new(name).is_within(&CanonicalName::new(base)),
            CanonicalName::lenient(name).is_within(&CanonicalName::lenient(base)),
        ),
        // DIFFERS: Java 17 applies an IPv4 name constraint to the first bytes of an IPv6 address. Zwirn keeps the two apart.
        (GeneralName::IPAddress(address), GeneralName::IPAddress(range)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            let masked = |bytes: &[u8]| bytes.iter().zip(mask).map(|(byte, mask)| byte & mask).collect::<Vec<u8>>();
            let is_range = range.len() == 2 * address.len() && matches!(address.len(), 4 | 16);
            let is_inside = address == range || (is_range && masked(address) == network);
            (is_inside, !matches!(address.len(), 4 | 16) || (is_range && masked(address) == masked(network)))
        }
        (GeneralName::RFC822Name(email), GeneralName::RFC822Name(base)) => {
            let (email, base) = (email.to_ascii_lowercase(), base.to_ascii_lowercase());
            let rest = email.strip_suffix(&base).filter(|_| !base.contains('@'));
            (email == base || rest.is_some_and(|rest| base.starts_with('.') || rest.ends_with('@')), false)
        }
        // `example.org` is one host, and `.example.org` its subdomains.
        (GeneralName::URI(uri), GeneralName::URI(base)) => {
            let Some(host) = uri_host(uri) else { return Some(Relation::Uncertain) };
            let (host, base) = (host.to_ascii_lowercase(), base.to_ascii_lowercase());
            (host == base || (base.starts_with('.') && host.ends_with(&base)), false)
        }
        _ => return (std::mem::discriminant(name) == std::mem::discriminant(base)).then_some(Relation::Uncertain),
    };
    Some(match (is_inside, may_be_inside) {
        (true, _) => Relation::Inside,
        (false, true) => Relation::Uncertain,
        (false, false) => Relation::Outside,
    })
}

/// `example.com` covers itself and its subdomains, `.example.com` only the subdomains.
fn is_in_domain(name: &str, base: &str) -> bool {
    name.strip_suffix(base).is_some_and(|rest| rest.is_empty() || rest.ends_with('.') != base.starts_with('.'))
}

/// Whether any host that the pattern matches is in the domain.
fn reaches_into(pattern: &str, base: &str) -> bool {
    let labels: Vec<&str> = pattern.rsplit('.').collect();
    let base_labels: Vec<&str> = base.rsplit('.').filter(|label| !label.is_empty()).collect();
    labels.len() >= base_labels.len() + usize::from(base.starts_with('.'))
        && labels.iter().zip(&base_labels).all(|(label, base)| matches_label(label, base))
}

#[cfg(test)]
mod tests {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};

    use super::Relation::*;
    use super::*;
    use crate::der::element;

    #[test]
    fn names_relate_to_the_subtrees_of_their_type() {
        const TEN: GeneralName<'_> = IPAddress(&[10, 0, 0, 0, 255, 0, 0, 0]);
        for (name, base, relation) in [
            (DNSName("a.Example.com"), DNSName("example.com"), Inside),
            (DNSName("example.com"), DNSName("example.com"), Inside),
            (DNSName("example.com"), DNSName(".example.com"), Outside),
            (DNSName("badexample.com"), DNSName("example.com"), Outside),
            (DNSName("*.*.example.com"), DNSName("example.com"), Inside),
            (DNSName("anything"), DNSName(""), Uncertain),
            (DNSName("example.com"), DNSName("example.com."), Uncertain),
            (DNSName("*.example.com"), DNSName("secret.example.com"), Uncertain),
            (DNSName("a.ex*.com"), DNSName("example.com"), Uncertain),
            (DNSName("b*.example.com"), DNSName("secret.example.com"), Outside),
            (IPAddress(&[10, 1, 2, 3]), TEN, Inside),
            (IPAddress(&[11, 1, 2, 3]), TEN, Outside),
            (IPAddress(&[10; 16]), TEN, Outside),
            (IPAddress(&[10, 1, 2, 3]), IPAddress(&[10, 0, 0, 1, 255, 0, 0, 0]), Uncertain),
            (RFC822Name("a@Example.org"), RFC822Name("example.org"), Inside),
            (RFC822Name("a@b.example.org"), RFC822Name("example.org"), Outside),
            (URI("spiffe://example.org/app"), URI("example.org"), Inside),
            (URI("spiffe://a.example.org/app"), URI("example.org"), Outside),
            (URI("spiffe://a.example.org:1"), URI(".example.org"), Inside),
            (URI("spiffe://example.org@evil.test/"), URI("example.org"), Outside),
            (URI("urn:example.org"), URI("example.org"), Uncertain),
        ] {
            assert_eq!(relate(&name, &base), Some(relation), "{name} in {base}");
        }
        assert_eq!(relate(&DNSName("a"), &TEN), None);
    }

    /// Returns a certificate with this common name and these name constraints.
    fn certificate(common_name: &str, subtree: &[u8]) -> Vec<u8> {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, common_name);
        let value = element(0x30, &[&element(0xa0, &[&element(0x30, &[subtree])])]);
        params.custom_extensions.push(rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 30], value));
        params.self_signed(&rcgen::KeyPair::generate().expect("a key")).expect("a certificate").der().to_vec()
    }

    #[test]
    fn the_common_name_of_a_client_is_constrained() {
        let (domain, network) = (element(0x82, &[b"team.example"]), element(0x87, &[&[10, 0, 0, 0, 255, 0, 0, 0]]));
        for (common_name, subtree, is_permitted) in [
            ("app.team.example", domain.clone(), Some(true)),
            ("broker1.prod.example", domain.clone(), Some(false)),
            ("admin", domain.clone(), Some(false)),
            ("Jane Doe", domain.clone(), Some(true)),
            ("10.1", network.clone(), Some(true)),
            ("11.0.0.1", network, Some(false)),
            // This subtree has a maximum distance.
            ("app.team.example", [&domain[..], &[0x81, 1, 1]].concat(), None),
        ] {
            let der = certificate(common_name, &subtree);
            let certificate = crate::certificate::parse(&der).expect("it is valid");
            let verdict = NameConstraints::of(&certificate)
                .and_then(|constraints| constraints.permit(&certificate, CommonName::IfHost, &mut 1_000));
            assert_eq!(verdict, is_permitted, "{common_name}");
        }
    }

    #[test]
    fn comparisons_of_long_names_use_up_the_work_of_a_chain() {
        let common_name = element(0x30, &[&element(0x06, &[&[0x55, 4, 3]]), &element(0x0c, &[b"y"])]);
        let subtree = element(0xa4, &[&element(0x30, &[&element(0x31, &[&common_name])])]);
        let der = certificate(&"x".repeat(10_000), &subtree);
        let (certificate, mut work_left) = (crate::certificate::parse(&der).expect("it is valid"), 100_000);
        let constraints = NameConstraints::of(&certificate).expect("they are valid");
        let verdicts = [(); 2].map(|()| constraints.permit(&certificate, CommonName::Ignored, &mut work_left));
        assert_eq!(verdicts, [Some(false), None]);
    }
}

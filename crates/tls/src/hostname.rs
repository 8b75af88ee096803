//! Matches a host against the names in a certificate, as Java's `HostnameChecker` does.

use std::net::IpAddr;

use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_X509_COMMON_NAME;
use x509_parser::prelude::X509Certificate;

use crate::name;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wildcards {
    /// A star may stand for any part of any label but the last: `*.internal`, `broker-*.example.com`, `*.*.example.com`.
    Private,
    /// A star may only be the whole first label, before at least two others. This applies to the system's public
    /// authorities, which must not vouch for `*.com`.
    Public,
}

pub fn alternative_names<'a>(certificate: &'a X509Certificate<'a>) -> &'a [GeneralName<'a>] {
    certificate.subject_alternative_name().ok().flatten().map_or(&[], |names| &names.value.general_names)
}

pub fn has_dns_name(certificate: &X509Certificate<'_>) -> bool {
    alternative_names(certificate).iter().any(|name| matches!(name, GeneralName::DNSName(_)))
}

/// Returns the most specific common name, which is the last one in the encoding.
pub fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let parts = certificate.subject().iter_rdn();
    let names = parts.filter_map(|part| part.iter().find(|pair| *pair.attr_type() == OID_X509_COMMON_NAME));
    name::any_text(names.last()?.attr_value())
}

/// Returns the certificate's DNS names. The common name counts only if it has none.
fn dns_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    if !has_dns_name(certificate) {
        return common_name(certificate).into_iter().collect();
    }
    let dns_name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    };
    alternative_names(certificate).iter().filter_map(dns_name).collect()
}

fn addresses(certificate: &X509Certificate<'_>) -> Vec<IpAddr> {
    let address = |name: &GeneralName<'_>| {
        let GeneralName::IPAddress(bytes) = name else { return None };
        let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
        v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()
    };
    alternative_names(certificate).iter().filter_map(address).collect()
}

// DIFFERS: Java matches no host name with an underscore, and newer releases allow a wildcard only in the first label of a
// certificate's name. Zwirn accepts both, because container names have underscores and Java 17 accepts such wildcards.
pub fn is_valid_for(certificate: &X509Certificate<'_>, host: &str, wildcards: Wildcards) -> bool {
    match host.parse::<IpAddr>() {
        Ok(address) => addresses(certificate).contains(&address),
        Err(_) => dns_names(certificate).iter().any(|pattern| matches(pattern, host, wildcards)),
    }
}

/// Lists the hosts that the certificate is valid for, for an error message.
pub fn describe(certificate: &X509Certificate<'_>) -> String {
    let addresses = addresses(certificate).into_iter().map(|address| address.to_string());
    let names: Vec<String> = dns_names(certificate).into_iter().chain(addresses).collect();
    if names.is_empty() { "no host".to_owned() } else { names.join(", ") }
}

fn matches(pattern: &str, host: &str, wildcards: Wildcards) -> bool {
    let (pattern, host) = (pattern.to_ascii_lowercase(), host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase());
    let (patterns, labels): (Vec<&str>, Vec<&str>) = (pattern.split('.').collect(), host.split('.').collect());
    let is_legal = match (wildcards, patterns.as_slice()) {
        (Wildcards::Private, [.., last]) => !last.contains('*'),
        (Wildcards::Public, ["*", domain @ ..]) => domain.len() >= 2 && !domain.iter().any(|label| label.contains('*')),
        _ => !pattern.contains('*'),
    };
    is_legal
        && patterns.len() == labels.len()
        && patterns.iter().zip(labels).all(|(pattern, label)| matches_label(pattern, label))
}

/// Matches one label, in which each star stands for any run of characters.
pub fn matches_label(pattern: &str, label: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == label };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = label.strip_prefix(prefix).and_then(|label| label.strip_suffix(suffix));
    let skip = |inner, piece| str::split_once(inner, piece).map(|(_, after)| after);
    inner.and_then(|inner| middle.split('*').try_fold(inner, skip)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stays_within_its_label() {
        for (pattern, host, private, public) in [
            ("Broker.example", "broker.example.", true, true),
            ("*.kafka.example", "b1.kafka.example", true, true),
            ("*.internal", "b1.internal", true, false),
            ("broker-*.kafka.example", "broker-1.kafka.example", true, false),
            ("*.*.example.com", "a.b.example.com", true, false),
            ("b*r*-x.example.com", "broker1-x.example.com", true, false),
            ("broker-*.kafka.example", "client-1.kafka.example", false, false),
            ("ab*ba.example.com", "aba.example.com", false, false),
            ("*.kafka.example", "kafka.example", false, false),
            ("*.kafka.example", "a.b1.kafka.example", false, false),
            ("*.*.example.com", "a.example.com", false, false),
            ("broker.*", "broker.example", false, false),
            ("b*", "b1", false, false),
            ("*", "a", false, false),
        ] {
            let found = [Wildcards::Private, Wildcards::Public].map(|wildcards| matches(pattern, host, wildcards));
            assert_eq!(found, [private, public], "{pattern} for {host}");
        }
    }
}

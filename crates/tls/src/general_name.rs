//! The syntax of alternative names and of the bases of name constraints, as Java checks it.

use std::net::{Ipv4Addr, Ipv6Addr};

use x509_parser::extensions::GeneralName;

pub fn is_well_formed(name: &GeneralName<'_>) -> bool {
    match name {
        // DIFFERS: Java 17 reads an EDI party name in a certificate, and Java 25 calls it malformed. Zwirn follows the latter.
        GeneralName::Invalid(..) | GeneralName::EDIPartyName(_) => false,
        GeneralName::IPAddress(bytes) => matches!(bytes.len(), 4 | 8 | 16 | 32),
        GeneralName::RFC822Name(email) => !matches!(email.split_once('@').map_or(*email, |(_, host)| host), "" | "."),
        GeneralName::URI(uri) => is_uri(uri),
        _ => true,
    }
}

/// Whether the text consists of labels of letters, digits and hyphens, none of which begins with a hyphen.
pub fn is_host_name(text: &str) -> bool {
    text.split('.').all(|label| {
        label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    })
}

/// Whether the text is an absolute URI (RFC 2396).
fn is_uri(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once(':') else { return false };
    let is_scheme = scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    let is_escape = |after: &str| after.as_bytes().get(..2).is_some_and(|pair| pair.iter().all(u8::is_ascii_hexdigit));
    let host = uri_host(text).unwrap_or_default();
    // Outside an IPv6 address, only an opaque part, a query or a fragment may have brackets.
    let path = if rest.starts_with('/') { rest.split(['?', '#']).next().unwrap_or_default() } else { "" };
    is_scheme
        && !matches!(rest.split('#').next(), Some("" | "//"))
        && rest.chars().all(|c| !c.is_control() && !c.is_whitespace() && !"\"<>\\^`{|}".contains(c))
        && rest.matches('#').count() <= 1
        && rest.split('%').skip(1).all(is_escape)
        && path.matches(['[', ']']).count() == host.matches(['[', ']']).count()
        && !host.ends_with('.')
}

/// Returns `None` for a URI without an authority, or whose authority is not a host with an optional user and port.
pub fn uri_host(uri: &str) -> Option<&str> {
    let authority = uri.split_once(':')?.1.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let server = authority.split_once('@').map_or(authority, |(_, server)| server);
    let host = match server.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => {
            (port.is_empty() || port.parse::<i32>().is_ok()).then_some(host)?
        }
        _ => server,
    };
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_name = is_host_name(name)
        && !name.split('.').any(|label| label.ends_with('-'))
        && name.rsplit_once('.').is_none_or(|(_, last)| last.starts_with(|c: char| c.is_ascii_alphabetic()));
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_address = host.parse::<Ipv4Addr>().is_ok() || bracketed.is_some_and(|host| host.parse::<Ipv6Addr>().is_ok());
    (is_name || is_address).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_has_a_host_only_if_its_authority_is_a_server() {
        for (uri, is_valid, host) in [
            ("spiffe://example.org/a?b#c", true, Some("example.org")),
            ("https://u:p@example.org:443", true, Some("example.org")),
            ("https://[::1]:1/", true, Some("[::1]")),
            ("https://evil.test#@example.org", true, Some("evil.test")),
            ("https://a@b@example.org", true, None),
            ("https://a_b.example.org", true, None),
            ("urn:a:b", true, None),
            ("example.org", false, None),
            ("https://example.org/%zz", false, Some("example.org")),
            ("https://evil.test\\@example.org", false, Some("example.org")),
        ] {
            assert_eq!((is_uri(uri), uri_host(uri)), (is_valid, host), "{uri}");
        }
    }
}

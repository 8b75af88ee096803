//! Name constraints (RFC 5280, 4.2.1.10): the names for which an authority may issue certificates.

use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints};
use x509_parser::prelude::X509Certificate;

use crate::hostname::{alternative_names, dns_names, has_dns_name, matches_label};
use crate::name::{self, CanonicalName};

/// Bounds the product of names and constraints, both of which a peer chooses.
const COMPARISONS_MAX: usize = 50_000;

/// Whether every name of `certificate` satisfies the constraints. `names_host` is set for a server's own certificate,
/// whose common name may serve as a DNS name.
pub fn permit(constraints: &NameConstraints<'_>, certificate: &X509Certificate<'_>, names_host: bool) -> bool {
    let subject = certificate.subject();
    let hosts = if names_host && !has_dns_name(certificate) { dns_names(certificate) } else { Vec::new() };
    let emails: Vec<String> = subject.iter_email().filter_map(|email| name::text(email.attr_value())).collect();
    let mut names = alternative_names(certificate).to_vec();
    names.extend(hosts.iter().map(|host| GeneralName::DNSName(host)));
    names.extend(emails.iter().map(|email| GeneralName::RFC822Name(email)));
    if !CanonicalName::new(subject).is_empty() {
        names.push(GeneralName::DirectoryName(subject.clone()));
    }
    let permitted = constraints.permitted_subtrees.as_deref().unwrap_or_default();
    let excluded = constraints.excluded_subtrees.as_deref().unwrap_or_default();
    let is_invalid = |name: &GeneralName<'_>| matches!(name, GeneralName::Invalid(..));
    let bases = permitted.iter().chain(excluded).map(|subtree| &subtree.base);
    names.len() * (permitted.len() + excluded.len()) <= COMPARISONS_MAX
        && !names.iter().chain(bases).any(is_invalid)
        && names.iter().all(|name| permit_name(name, permitted, excluded))
}

fn permit_name(name: &GeneralName<'_>, permitted: &[GeneralSubtree<'_>], excluded: &[GeneralSubtree<'_>]) -> bool {
    let mut permitted = permitted.iter().filter_map(|subtree| relate(name, &subtree.base)).peekable();
    (permitted.peek().is_none() || permitted.any(|relation| relation == Relation::Inside))
        && excluded.iter().filter_map(|subtree| relate(name, &subtree.base)).all(|found| found == Relation::Outside)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Inside,
    Outside,
    /// A wildcard reaches into the subtree, or this code cannot compare the type. Such a name is neither safely
    /// permitted nor safely outside an exclusion.
    Uncertain,
}

/// Returns `None` if the constraint is about another type of name.
fn relate(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<Relation> {
    let is_inside = match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => return Some(relate_dns(name, base)),
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => {
            CanonicalName::new(name).is_within(&CanonicalName::new(base))
        }
        (GeneralName::IPAddress(address), GeneralName::IPAddress(range)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            range.len() == 2 * address.len()
                && address
                    .iter()
                    .zip(network)
                    .zip(mask)
                    .all(|((address, network), mask)| (address ^ network) & mask == 0)
        }
        (GeneralName::RFC822Name(email), GeneralName::RFC822Name(base)) => {
            let (email, base) = (email.to_ascii_lowercase(), base.to_ascii_lowercase());
            let host = email.rsplit('@').next().unwrap_or_default();
            base.is_empty() || email == base || host == base || (base.starts_with('.') && host.ends_with(&base))
        }
        _ => return (std::mem::discriminant(name) == std::mem::discriminant(base)).then_some(Relation::Uncertain),
    };
    Some(if is_inside { Relation::Inside } else { Relation::Outside })
}

/// `example.com` covers itself and its subdomains, `.example.com` only the subdomains.
fn relate_dns(pattern: &str, base: &str) -> Relation {
    let (pattern, base) = (pattern.to_ascii_lowercase(), base.to_ascii_lowercase());
    let labels: Vec<&str> = pattern.rsplit('.').collect();
    let base_labels: Vec<&str> = base.rsplit('.').filter(|label| !label.is_empty()).collect();
    let is_deep_enough = labels.len() >= base_labels.len() + usize::from(base.starts_with('.'));
    if !is_deep_enough || !labels.iter().zip(&base_labels).all(|(label, base)| matches_label(label, base)) {
        Relation::Outside
    } else if labels.starts_with(&base_labels) {
        Relation::Inside
    } else {
        Relation::Uncertain
    }
}

#[cfg(test)]
mod tests {
    use super::Relation::*;
    use super::*;

    #[test]
    fn a_wildcard_is_inside_a_subtree_only_if_all_of_its_hosts_are() {
        for (pattern, base, relation) in [
            ("a.Example.com", "example.com", Inside),
            ("example.com", "example.com", Inside),
            ("example.com", ".example.com", Outside),
            ("badexample.com", "example.com", Outside),
            ("*.*.example.com", "example.com", Inside),
            ("anything", "", Inside),
            ("*.example.com", "secret.example.com", Uncertain),
            ("a.ex*.com", "example.com", Uncertain),
            ("b*.example.com", "secret.example.com", Outside),
        ] {
            assert_eq!(relate_dns(pattern, base), relation, "{pattern} in {base}");
        }
    }

    #[test]
    fn addresses_and_unknown_types_are_constrained() {
        let range = GeneralName::IPAddress(&[10, 0, 0, 0, 255, 0, 0, 0]);
        assert_eq!(relate(&GeneralName::IPAddress(&[10, 1, 2, 3]), &range), Some(Inside));
        assert_eq!(relate(&GeneralName::IPAddress(&[11, 1, 2, 3]), &range), Some(Outside));
        assert_eq!(relate(&GeneralName::IPAddress(&[10; 16]), &range), Some(Outside));
        assert_eq!(relate(&GeneralName::DNSName("a"), &range), None);
        assert_eq!(relate(&GeneralName::URI("a:b"), &GeneralName::URI("c")), Some(Uncertain));
    }
}

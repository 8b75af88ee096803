//! Certificate policies (RFC 5280, 6.1). Kafka accepts any policy, so they matter only if an authority requires an explicit one.
//!
//! The outcome depends only on the deepest level of the RFC's policy tree, so this module keeps a set instead of the tree.

use std::collections::BTreeSet;

use x509_parser::extensions::{ParsedExtension, PolicyInformation, PolicyMapping};
use x509_parser::prelude::X509Certificate;

use crate::name::is_self_issued;

/// The encoding of anyPolicy, 2.5.29.32.0.
const ANY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// Each counter is the number of further certificates before its restriction applies.
pub struct Policies<'a> {
    /// The policies that the next certificate may assert. Once the set is empty, it stays so.
    expected: BTreeSet<&'a [u8]>,
    until_explicit: u32,
    until_no_mapping: u32,
    until_no_any: u32,
}

impl<'a> Policies<'a> {
    pub fn new() -> Self {
        Policies {
            expected: [ANY].into(),
            until_explicit: u32::MAX,
            until_no_mapping: u32::MAX,
            until_no_any: u32::MAX,
        }
    }

    /// Takes the certificates in order from the anchor down. An error completes "the certificate".
    pub fn advance(&mut self, certificate: &'a X509Certificate<'_>, is_leaf: bool) -> Result<(), &'static str> {
        let (mut asserted, mut mappings): (&[PolicyInformation<'_>], &[PolicyMapping<'_>]) = (&[], &[]);
        let (mut is_critical, mut explicit, mut no_mapping, mut no_any) = (false, None, None, None);
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::CertificatePolicies(list) => (asserted, is_critical) = (list, extension.critical),
                ParsedExtension::PolicyMappings(list) if !is_leaf => mappings = &list.mappings,
                ParsedExtension::PolicyConstraints(limits) => {
                    (explicit, no_mapping) = (limits.require_explicit_policy, limits.inhibit_policy_mapping);
                }
                ParsedExtension::InhibitAnyPolicy(limit) => no_any = Some(limit.skip_certs),
                _ => {}
            }
        }
        let is_qualified =
            |policy: &PolicyInformation<'_>| policy.policy_id.as_bytes() != ANY && policy.policy_qualifiers.is_some();
        if is_critical && !self.expected.is_empty() && asserted.iter().any(is_qualified) {
            return Err("has critical policy qualifiers");
        }
        let is_self_issued = is_self_issued(certificate);
        self.narrow(asserted, self.until_no_any > 0 || (is_self_issued && !is_leaf));
        self.map(mappings)?;
        let count_down = |counter: u32| counter.saturating_sub(u32::from(!is_self_issued));
        let is_required = match is_leaf {
            true => count_down(self.until_explicit) == 0 || explicit == Some(0),
            false => self.until_explicit == 0,
        };
        if is_required && self.expected.is_empty() {
            return Err("lacks the explicit certificate policy that its chain requires");
        }
        self.until_explicit = count_down(self.until_explicit).min(explicit.unwrap_or(u32::MAX));
        self.until_no_mapping = count_down(self.until_no_mapping).min(no_mapping.unwrap_or(u32::MAX));
        self.until_no_any = count_down(self.until_no_any).min(no_any.unwrap_or(u32::MAX));
        Ok(())
    }

    fn narrow(&mut self, asserted: &'a [PolicyInformation<'_>], may_assert_any: bool) {
        let mut asserted: BTreeSet<&[u8]> = asserted.iter().map(|policy| policy.policy_id.as_bytes()).collect();
        let keeps_all = asserted.remove(ANY) && may_assert_any;
        asserted.retain(|policy| self.expected.contains(policy) || self.expected.contains(ANY));
        self.expected.retain(|_| keeps_all);
        self.expected.append(&mut asserted);
    }

    fn map(&mut self, mappings: &'a [PolicyMapping<'_>]) -> Result<(), &'static str> {
        let pairs = mappings.iter().map(|m| (m.issuer_domain_policy.as_bytes(), m.subject_domain_policy.as_bytes()));
        if !self.expected.is_empty() && pairs.clone().any(|(from, to)| from == ANY || to == ANY) {
            return Err("maps anyPolicy");
        }
        let is_valid =
            |from| self.until_no_mapping > 0 && (self.expected.contains(from) || self.expected.contains(ANY));
        let mapped: Vec<&[u8]> = pairs.clone().filter(|(from, _)| is_valid(*from)).map(|(_, to)| to).collect();
        for (from, _) in pairs {
            self.expected.remove(from);
        }
        self.expected.extend(mapped);
        Ok(())
    }
}

//! Searches all possible callers for one with a combination of rights.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use super::{AclIndex, Authorizer, Caller, EVERYBODY, Operation, ResourceType};
use crate::Principal;

/// An operation on a named resource.
type Right<'a> = (Operation, ResourceType, &'a str);

impl Authorizer {
    /// Returns a principal that has the right `held` from some address, and `gained` from an address from which it does not have
    /// `lacked`. `User:*` stands for the principals without ACLs of their own.
    pub fn find_principal<'a>(&self, acls: &'a AclIndex, [held, gained, lacked]: [Right<'_>; 3]) -> Option<&'a str> {
        let is_match = |name: &&str| {
            let Some(principal) = Principal::parse(name).map(Arc::new) else { return false };
            let has = |address: IpAddr, (operation, kind, name): Right<'_>| {
                let caller = Caller { principal: principal.clone(), address };
                self.judge(Some(acls), &caller).decide(operation, kind, name).is_allowed
            };
            addresses(acls, name, &[held]).into_iter().any(|at| has(at, held))
                && addresses(acls, name, &[gained, lacked]).into_iter().any(|at| has(at, gained) && !has(at, lacked))
        };
        let has_own = |principal: &&str| {
            let covers = |(_, kind, name): Right<'_>| acls.of(principal)?.covering(kind as i8, name).next().map(drop);
            [held, gained, lacked].into_iter().find_map(covers).is_some()
        };
        acls.principals().filter(has_own).chain([EVERYBODY]).filter(is_match).min()
    }
}

/// A verdict changes only at the bounds of an ACL's host, so those addresses stand for all others.
fn addresses(acls: &AclIndex, principal: &str, rights: &[Right<'_>]) -> Vec<IpAddr> {
    let mut addresses = vec![IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
    for owned in [principal, EVERYBODY].into_iter().filter_map(|owner| acls.of(owner)) {
        for (_, kind, name) in rights {
            addresses.extend(owned.covering(*kind as i8, name).flat_map(|acl| acl.host.bounds()));
        }
    }
    addresses
}

//! Searches all possible callers for one with a combination of rights.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use super::{AclIndex, Authorizer, Caller, EVERYBODY, Operation, ResourceType};
use crate::Principal;

/// An operation on a named resource.
type Right<'a> = (Operation, ResourceType, &'a str);

impl Authorizer {
    /// Returns a principal that has each of the `held` rights from some address, and the `lacked` one from none. `User:*` stands for
    /// the principals without ACLs of their own.
    pub fn find_principal<'a>(&self, acls: &'a AclIndex, held: &[Right<'_>], lacked: Right<'_>) -> Option<&'a str> {
        let is_match = |name: &&str| {
            let Some(principal) = Principal::parse(name).map(Arc::new) else { return false };
            let has = |right: &Right<'_>| self.allows_from_some_address(acls, (name, &principal), *right);
            held.iter().all(has) && !has(&lacked)
        };
        acls.principals().chain([EVERYBODY]).filter(is_match).min()
    }

    /// A verdict changes only at the bounds of an ACL's host, so those addresses stand for all others.
    fn allows_from_some_address(
        &self,
        acls: &AclIndex,
        (text, principal): (&str, &Arc<Principal>),
        (operation, kind, name): Right<'_>,
    ) -> bool {
        let owners = [text, EVERYBODY].into_iter().filter_map(|owner| acls.of(owner));
        let bounds = owners.flat_map(|held| held.covering(kind as i8, name)).flat_map(|acl| acl.host.bounds());
        let lowest = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
        lowest.into_iter().chain(bounds).any(|address| {
            let caller = Caller { principal: principal.clone(), address };
            self.judge(Some(acls), &caller).decide(operation, kind, name).is_allowed
        })
    }
}

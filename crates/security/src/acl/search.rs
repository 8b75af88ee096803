//! Searches all possible callers for one with a combination of rights.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use super::{AclIndex, Authorizer, Caller, EVERYBODY, Operation, Reason, ResourceType};
use crate::Principal;

/// An operation on a named resource.
type Right<'a> = (Operation, ResourceType, &'a str);

impl Authorizer {
    /// Returns a principal that has the right `held` from some address, and `gained` from an address from which it does not have
    /// `lacked`. `User:*` stands for the principals without ACLs of their own.
    pub fn find_principal<'a>(&self, acls: &'a AclIndex, [held, gained, lacked]: [Right<'_>; 3]) -> Option<&'a str> {
        let (holding, reading) = (AddressClasses::new(acls, [held]), AddressClasses::new(acls, [gained, lacked]));
        let is_match = |name: &&str| {
            let Some(principal) = Principal::parse(name).map(Arc::new) else { return false };
            let has = |address: IpAddr, (operation, kind, name): Right<'_>| {
                let caller = Caller { principal: principal.clone(), address };
                self.judge(Some(acls), &caller).decide(operation, kind, name).is_allowed
            };
            holding.addresses(acls, name).any(|at| has(at, held))
                && reading.addresses(acls, name).any(|at| has(at, gained) && !has(at, lacked))
        };
        let has_own = |principal: &&str| {
            let covers = |(_, kind, name): Right<'_>| acls.of(principal)?.covering(kind as i8, name).next().map(drop);
            [held, gained, lacked].into_iter().find_map(covers).is_some()
        };
        acls.principals().filter(has_own).chain([EVERYBODY]).filter(is_match).min()
    }
}

/// A verdict changes only at the bounds of an ACL's host, so those addresses stand for all others.
fn bounds(acls: &AclIndex, principal: &str, rights: &[Right<'_>]) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::from([IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)]);
    for (owned, (_, kind, name)) in rights.iter().filter_map(|right| Some((acls.of(principal)?, right))) {
        addresses.extend(owned.covering(*kind as i8, name).flat_map(|acl| acl.host.bounds()));
    }
    addresses
}

/// The bounds of the ACLs for `User:*`, by whether those allow or deny each right there. Without the classes, a search would take
/// time for each pair of a principal and a host.
struct AddressClasses<'a, const N: usize> {
    rights: [Right<'a>; N],
    classes: BTreeMap<[Option<bool>; N], BTreeSet<IpAddr>>,
}

impl<'a, const N: usize> AddressClasses<'a, N> {
    fn new(acls: &AclIndex, rights: [Right<'a>; N]) -> Self {
        let principal = Arc::new(Principal::parse(EVERYBODY).expect("it has a type and a name"));
        let mut classes = BTreeMap::<_, BTreeSet<_>>::new();
        for address in bounds(acls, EVERYBODY, &rights) {
            let judge = Authorizer::default().judge(Some(acls), &Caller { principal: principal.clone(), address });
            let verdicts = rights.map(|(operation, kind, name)| judge.decide(operation, kind, name));
            let class = verdicts.map(|verdict| matches!(verdict.reason, Reason::Acl(_)).then_some(verdict.is_allowed));
            classes.entry(class).or_default().insert(address);
        }
        AddressClasses { rights, classes }
    }

    /// Returns the principal's own bounds, and the next address of each class after each of them.
    fn addresses(&self, acls: &AclIndex, principal: &str) -> impl Iterator<Item = IpAddr> {
        bounds(acls, principal, &self.rights).into_iter().flat_map(|bound| {
            let next = self.classes.values().filter_map(move |class| class.range(bound..).next().copied());
            std::iter::once(bound).chain(next.filter(move |address| *address != bound))
        })
    }
}

//! Searches all possible callers for one with a combination of rights. The time is that of sorting the ACLs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use super::authorizer::effect_of;
use super::index::PrincipalAcls;
use super::{AclIndex, Authorizer, EVERYBODY, Operation, ResourceType};
use crate::Principal;

/// An operation on a named resource.
type Right<'a> = (Operation, ResourceType, &'a str);
/// Whether one principal's ACLs allow or deny each right, if they have a say.
type Effects<const N: usize> = [Option<bool>; N];

impl Authorizer {
    /// Returns a principal that has the right `held` from some address, and `gained` from an address from which it does not have
    /// `lacked`. `User:*` stands for the principals without ACLs of their own.
    pub fn find_principal<'a>(&self, acls: &'a AclIndex, [held, gained, lacked]: [Right<'_>; 3]) -> Option<&'a str> {
        let (holding, reading) = (Search::new(self, acls, [held]), Search::new(self, acls, [gained, lacked]));
        let is_match = |name: &&str| {
            let own = acls.of(name).filter(|_| *name != EVERYBODY);
            holding.has_address(own, [true])
                && reading.has_address(own, [true, false])
                && !self.super_users.contains(*name)
                && Principal::parse(name).is_some()
        };
        let has_own = |principal: &&str| {
            let covers = |(_, kind, name): Right<'_>| acls.of(principal)?.covering(kind as i8, name).next().map(drop);
            [held, gained, lacked].into_iter().find_map(covers).is_some()
        };
        acls.principals().filter(has_own).chain([EVERYBODY]).filter(is_match).min()
    }
}

/// Returns the effects of a principal's ACLs from each address at which they may change, in ascending order.
fn effects_by_address<const N: usize>(
    acls: Option<&PrincipalAcls>,
    rights: [Right<'_>; N],
) -> Vec<(IpAddr, Effects<N>)> {
    // Each ACL adds one to the denials or the permissions of a right at its first address, and removes it after its last one.
    let mut changes = Vec::new();
    for (right, (operation, kind, name)) in rights.into_iter().enumerate() {
        for acl in acls.into_iter().flat_map(|acls| acls.covering(kind as i8, name)) {
            let Some((allows, (start, end))) = effect_of(acl, operation).zip(acl.host.range()) else { continue };
            changes.push((start, right, allows, 1));
            changes.extend(end.map(|end| (end, right, allows, -1)));
        }
    }
    changes.sort_unstable_by_key(|(address, ..)| *address);
    let (mut counts, mut ranges) = ([[0_i32; 2]; N], vec![(IpAddr::V4(Ipv4Addr::UNSPECIFIED), [None; N])]);
    for (address, right, allows, change) in changes {
        counts[right][usize::from(allows)] += change;
        ranges.pop_if(|(start, _)| *start == address);
        ranges
            .push((address, counts.map(|[denials, permissions]| (denials + permissions > 0).then_some(denials == 0))));
    }
    ranges
}

/// Evaluates the ACLs for `User:*` once, instead of again for each principal.
struct Search<'a, const N: usize> {
    rights: [Right<'a>; N],
    /// The verdicts for a caller to which no ACL applies.
    defaults: [bool; N],
    everybodys: Vec<(IpAddr, Effects<N>)>,
    /// The same addresses, by their effects.
    by_effects: BTreeMap<Effects<N>, BTreeSet<IpAddr>>,
}

impl<'a, const N: usize> Search<'a, N> {
    fn new(authorizer: &Authorizer, acls: &AclIndex, rights: [Right<'a>; N]) -> Self {
        let defaults = rights.map(|(_, kind, name)| authorizer.allows_if_none && !acls.has_any_for(kind as i8, name));
        let (everybodys, mut by_effects) =
            (effects_by_address(acls.of(EVERYBODY), rights), BTreeMap::<_, BTreeSet<_>>::new());
        everybodys.iter().for_each(|(address, effects)| _ = by_effects.entry(*effects).or_default().insert(*address));
        Search { rights, defaults, everybodys, by_effects }
    }

    /// Whether a principal with these ACLs gets the `wanted` verdicts from some address.
    fn has_address(&self, own: Option<&PrincipalAcls>, wanted: [bool; N]) -> bool {
        let ranges = effects_by_address(own, self.rights);
        ranges.iter().enumerate().any(|(at, (start, own))| {
            let is_wanted = |shared: &Effects<N>| {
                // A denial is the lesser of two effects.
                let verdict = |right: usize| own[right].into_iter().chain(shared[right]).min();
                (0..N).all(|right| verdict(right).unwrap_or(self.defaults[right]) == wanted[right])
            };
            let is_in_range = |address: &IpAddr| ranges.get(at + 1).is_none_or(|(end, _)| address < end);
            let at_start = || self.everybodys[self.everybodys.partition_point(|(bound, _)| bound <= start) - 1].1;
            let mut classes = self.by_effects.iter().filter(|(effects, _)| is_wanted(effects));
            classes.any(|(effects, addresses)| {
                *effects == at_start() || addresses.range(start..).next().is_some_and(is_in_range)
            })
        })
    }
}

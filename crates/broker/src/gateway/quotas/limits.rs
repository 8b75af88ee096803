//! Resolves a client's quota: the most specific one that matches its user and client id applies (KIP-55;
//! `ClientQuotaManager.DefaultQuotaCallback`).

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use metadata::image::QuotaEntity;
use metadata::quotas::{CLIENT_ID, USER};
use rustc_hash::FxBuildHasher;

const CLIENT_ID_BYTES_MAX: usize = 255;
const SMALL_USER_SCOPES: usize = 100;

/// The clients that share one quota. An empty field matches all clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scope {
    user: String,
    client: String,
}

impl Scope {
    /// The scope that a user's clients share while there are too many scopes.
    pub fn overflow_of(user: &str) -> Scope {
        Scope { user: user.to_owned(), client: "\0".to_owned() }
    }

    /// Whether its user has few of the scopes. A scope of all users never counts as that.
    pub fn is_of_small_user<V>(&self, scopes: &BTreeMap<Scope, V>) -> bool {
        let own = scopes
            .range(Scope { user: self.user.clone(), client: String::new() }..)
            .take_while(|(scope, _)| scope.user == self.user);
        !self.user.is_empty() && own.take(SMALL_USER_SCOPES).count() < SMALL_USER_SCOPES
    }
}

/// Replaces the end of a long client id with a hash, because scopes and waiting requests keep the id.
pub(crate) fn shortened(id: String) -> String {
    match id.len() > CLIENT_ID_BYTES_MAX {
        true => format!("{}#{:016x}", &id[..id.floor_char_boundary(CLIENT_ID_BYTES_MAX)], FxBuildHasher.hash_one(&id)),
        false => id,
    }
}

/// One component of a quota entity: absent (`None`), the default (`Some(None)`) or a name.
type Part = Option<Option<String>>;

/// The configured values of one quota key.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Limits {
    by_entity: BTreeMap<(Part, Part), f64>,
}

impl Limits {
    pub fn of_key(quotas: &BTreeMap<QuotaEntity, BTreeMap<String, f64>>, key: &str) -> Self {
        let part = |entity: &QuotaEntity, kind: &str| -> Part {
            entity.iter().find(|(k, _)| k == kind).map(|(_, name)| name.clone())
        };
        let is_client = |entity: &QuotaEntity| entity.iter().all(|(kind, _)| kind == USER || kind == CLIENT_ID);
        let found = quotas.iter().filter(|(entity, _)| is_client(entity));
        let by_entity = found.filter_map(|(entity, values)| {
            let value = *values.get(key)?;
            Some(((part(entity, USER), part(entity, CLIENT_ID).map(|name| name.map(shortened))), value))
        });
        Self { by_entity: by_entity.collect() }
    }

    pub fn is_empty(&self) -> bool {
        self.by_entity.is_empty()
    }

    pub fn resolve(&self, user: &str, client: &str) -> Option<(f64, Scope)> {
        let named = |name: &str| Some(Some(name.to_owned()));
        let default: Part = Some(None);
        let both = Scope { user: user.to_owned(), client: client.to_owned() };
        let user_only = || Scope { client: String::new(), ..both.clone() };
        let client_only = || Scope { user: String::new(), ..both.clone() };
        let find = |user: Part, client: Part| self.by_entity.get(&(user, client)).copied();
        let found = |limit: Option<f64>, scope: Scope| limit.map(|limit| (limit, scope));
        if client.is_empty() {
            // A client without an id has its user's quotas only.
            let limit = find(named(user), None).or_else(|| find(default, None));
            return found(limit, user_only());
        }
        found(find(named(user), named(client)).or_else(|| find(named(user), default.clone())), both.clone())
            .or_else(|| found(find(named(user), None), user_only()))
            .or_else(|| found(find(default.clone(), named(client)), both.clone()))
            .or_else(|| found(find(default.clone(), default.clone()), both.clone()))
            .or_else(|| found(find(default.clone(), None), user_only()))
            .or_else(|| found(find(None, named(client)).or_else(|| find(None, default)), client_only()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `u` and `c` stand for a named user and client, `U` and `C` for the defaults.
    fn limits(entities: &[(&str, f64)]) -> Limits {
        let part = |c: char| match c {
            'u' => (USER.to_owned(), Some("alice".to_owned())),
            'U' => (USER.to_owned(), None),
            'c' => (CLIENT_ID.to_owned(), Some("app".to_owned())),
            _ => (CLIENT_ID.to_owned(), None),
        };
        let quotas = entities.iter().map(|(parts, value)| {
            let mut entity: QuotaEntity = parts.chars().map(part).collect();
            entity.sort();
            (entity, [("k".to_owned(), *value)].into())
        });
        Limits::of_key(&quotas.collect(), "k")
    }

    #[test]
    fn a_user_with_many_long_client_ids_takes_no_scope_from_another() {
        let scope =
            |user: &str, id: usize| limits(&[("UC", 1.0)]).resolve(user, &shortened(format!("{id:0>400}"))).unwrap().1;
        let all: BTreeMap<Scope, ()> = (0..super::super::SENSORS_MAX).map(|id| (scope("heavy", id), ())).collect();
        assert!(all.len() == super::super::SENSORS_MAX && all.keys().all(|scope| scope.client.len() < 300));
        let mut sensors = super::super::Sensors { all, ..Default::default() };
        let mut tracked = |user| sensors.tracked(scope(user, 1 << 20), user, 0, |()| false);
        assert_eq!([tracked("heavy"), tracked("other")], [Scope::overflow_of("heavy"), scope("other", 1 << 20)]);
    }

    #[test]
    fn the_most_specific_quota_holds() {
        let order = ["uc", "uC", "u", "Uc", "UC", "U", "c", "C"];
        let all: Vec<(&str, f64)> = order.iter().zip(1..).map(|(parts, i)| (*parts, f64::from(i))).collect();
        for from in 0..all.len() {
            let (limit, scope) = limits(&all[from..]).resolve("alice", "app").expect("something matches");
            assert_eq!(limit, all[from].1, "{:?}", &all[from..]);
            let parts = all[from].0.to_ascii_lowercase();
            assert_eq!(scope.user.is_empty(), !parts.contains('u'), "{parts}");
            assert_eq!(scope.client.is_empty(), !parts.contains('c'), "{parts}");
        }
        assert_eq!(limits(&all[1..2]).resolve("bob", "app"), None, "another user");
        assert_eq!(limits(&all[6..7]).resolve("alice", "other"), None, "another client");
        assert_eq!(limits(&all).resolve("alice", "").map(|found| found.0), Some(3.0), "no client id");
    }
}

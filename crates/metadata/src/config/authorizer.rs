//! Reads the authorizer's settings. Only Kafka's `StandardAuthorizer` is supported.

use std::collections::BTreeMap;

use security::Principal;
use security::acl::Authorizer;

use super::node::Problems;

const STANDARD: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
const CLASS: &str = "authorizer.class.name";
const SUPER_USERS: &str = "super.users";
const ALLOW_IF_NONE: &str = "allow.everyone.if.no.acl.found";

/// The authorizer reads these keys, which are not among Kafka's broker keys.
pub(super) const KEYS: [&str; 2] = [SUPER_USERS, ALLOW_IF_NONE];

pub(super) fn read(values: &BTreeMap<&str, &str>, problems: &mut Problems<'_>) -> Option<Authorizer> {
    let get = |key: &str| values.get(key).map_or("", |value| value.trim());
    let class = get(CLASS);
    if class.is_empty() {
        for (key, effect) in
            [(SUPER_USERS, "applies only to `zwirn metadata backup`"), (ALLOW_IF_NONE, "has no effect")]
        {
            if values.contains_key(key) {
                problems.warn(key, &format!("{effect}: {CLASS} names no authorizer"));
            }
        }
        return None;
    }
    if class != STANDARD {
        let what =
            format!("names {class}, and Java classes cannot be loaded: {STANDARD} is built in, with ACLs as rules");
        problems.error(CLASS, &what);
    }
    let advice = "write User:name, and separate several with ;";
    for user in listed_users(values) {
        if Principal::parse(user).is_none() {
            problems.error(SUPER_USERS, &format!("{user} is not a principal: {advice}"));
        } else if !user.starts_with("User:") || user.contains(",User:") {
            problems.warn(SUPER_USERS, &format!("{user} matches no user: {advice}"));
        }
    }
    let allows_if_none = get(ALLOW_IF_NONE);
    if !["", "true", "false"].iter().any(|known| allows_if_none.eq_ignore_ascii_case(known)) {
        problems.warn(ALLOW_IF_NONE, "is neither true nor false, and counts as false");
    }
    Some(Authorizer::new(super_users(values), allows_if_none.eq_ignore_ascii_case("true")))
}

pub(super) fn super_users(values: &BTreeMap<&str, &str>) -> Vec<Principal> {
    listed_users(values).filter_map(Principal::parse).collect()
}

fn listed_users<'a>(values: &BTreeMap<&str, &'a str>) -> impl Iterator<Item = &'a str> {
    values.get(SUPER_USERS).copied().unwrap_or_default().split(';').map(str::trim).filter(|user| !user.is_empty())
}

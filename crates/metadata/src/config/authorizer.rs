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
        for key in KEYS.iter().filter(|key| values.contains_key(*key)) {
            problems.warn(key, &format!("has no effect: {CLASS} names no authorizer"));
        }
        return None;
    }
    if class != STANDARD {
        let what =
            format!("names {class}, and Java classes cannot be loaded: {STANDARD} is built in, with ACLs as rules");
        problems.error(CLASS, &what);
    }
    let mut super_users = Vec::new();
    for user in get(SUPER_USERS).split(';').map(str::trim).filter(|user| !user.is_empty()) {
        match Principal::parse(user) {
            Some(principal) => {
                if !user.starts_with("User:") || user.contains(",User:") {
                    let what = format!("{user} matches no user: write User:name, and separate several with ;");
                    problems.warn(SUPER_USERS, &what);
                }
                super_users.push(principal);
            }
            None => problems.error(
                SUPER_USERS,
                &format!("{user} is not a principal: write User:name, and separate several with ;"),
            ),
        }
    }
    let allows_if_none = get(ALLOW_IF_NONE);
    if !["", "true", "false"].iter().any(|known| allows_if_none.eq_ignore_ascii_case(known)) {
        problems.warn(ALLOW_IF_NONE, "is neither true nor false, and counts as false");
    }
    Some(Authorizer::new(super_users, allows_if_none.eq_ignore_ascii_case("true")))
}

//! Tests of the lifecycle of delegation tokens.

use protocol::error::ErrorCode;
use protocol::messages::create_delegation_token_request::CreatableRenewers;
use protocol::messages::*;
use protocol::time::Now;
use security::Principal;

use super::tests::{Cluster, settings, settings_with};

const HOUR_MS: i64 = 3_600_000;

fn at(hours: i64) -> Now {
    Now { mono_ms: 2_000 + hours * HOUR_MS, wall_ms: 1_800_000_000_000 + hours * HOUR_MS }
}

fn create(cluster: &mut Cluster, renewer: &str, now: Now) -> CreateDelegationTokenResponse<'static> {
    let (kind, name) = renewer.split_once(':').expect("a principal");
    let renewer = CreatableRenewers { principal_type: kind.into(), principal_name: name.into(), ..Default::default() };
    let request = CreateDelegationTokenRequest { renewers: vec![renewer], max_lifetime_ms: -1, ..Default::default() };
    let (alice, bob) = (Principal::user("alice"), Principal::user("bob"));
    let result = cluster.controller.create_token(&request, (&bob, &alice), 3, now);
    cluster.append(result.records);
    result.response
}

fn renew(cluster: &mut Cluster, key: &[u8], who: &str, now: Now) -> (ErrorCode, i64) {
    let request = RenewDelegationTokenRequest { hmac: key.into(), renew_period_ms: -1, ..Default::default() };
    let result = cluster.controller.renew_token(&request, &Principal::user(who), now);
    cluster.append(result.records);
    (ErrorCode::from_i16(result.response.error_code), result.response.expiry_timestamp_ms)
}

fn expire(cluster: &mut Cluster, key: &[u8], who: &str, period_ms: i64, now: Now) -> (ErrorCode, i64) {
    let request =
        ExpireDelegationTokenRequest { hmac: key.into(), expiry_time_period_ms: period_ms, ..Default::default() };
    let result = cluster.controller.expire_token(&request, &Principal::user(who), now);
    cluster.append(result.records);
    (ErrorCode::from_i16(result.response.error_code), result.response.expiry_timestamp_ms)
}

#[test]
fn owner_and_renewers_renew_a_token_up_to_its_max_lifetime() {
    use ErrorCode::{DelegationTokenExpired, DelegationTokenNotFound, DelegationTokenOwnerMismatch, None as Ok};
    let mut cluster = Cluster::new(settings_with(("delegation.token.secret.key", "s")));
    let made = create(&mut cluster, "User:carol", at(0));
    assert_eq!((made.error_code, made.hmac.len()), (0, 64));
    assert_eq!((made.expiry_timestamp_ms, made.max_timestamp_ms), (at(24).wall_ms, at(7 * 24).wall_ms));
    let key = made.hmac.to_vec();
    assert_eq!(renew(&mut cluster, &key, "carol", at(20)), (Ok, at(44).wall_ms));
    assert_eq!(renew(&mut cluster, &key, "alice", at(40)), (Ok, at(64).wall_ms));
    assert_eq!(
        renew(&mut cluster, &key, "bob", at(40)),
        (DelegationTokenOwnerMismatch, 0),
        "bob is only the requester"
    );
    assert_eq!(renew(&mut cluster, b"no key", "alice", at(40)), (DelegationTokenNotFound, 0));
    assert_eq!(expire(&mut cluster, &key, "alice", HOUR_MS, at(40)), (Ok, at(41).wall_ms));
    assert_eq!(renew(&mut cluster, &key, "alice", at(42)), (DelegationTokenExpired, 0));
    assert_eq!(expire(&mut cluster, &key, "bob", -1, at(42)), (DelegationTokenOwnerMismatch, 0));
    assert_eq!(expire(&mut cluster, &key, "alice", -1, at(42)), (Ok, at(42).wall_ms));
    assert!(cluster.committed.tokens.is_empty());
    assert_eq!(expire(&mut cluster, &key, "alice", -1, at(42)), (DelegationTokenNotFound, 0));
    // This token is created after the controller has built its index.
    let key = create(&mut cluster, "User:carol", at(42)).hmac.to_vec();
    assert_eq!(renew(&mut cluster, &key, "carol", at(42)), (Ok, at(66).wall_ms));
}

#[test]
fn old_tokens_are_removed() {
    let mut cluster = Cluster::new(settings_with(("delegation.token.secret.key", "s")));
    create(&mut cluster, "User:carol", at(0));
    let young = create(&mut cluster, "User:carol", at(20));
    let records = cluster.controller.tick(at(30));
    cluster.append(records);
    assert_eq!(cluster.committed.tokens.keys().collect::<Vec<_>>(), [&young.token_id.to_string()]);
}

#[test]
fn a_token_needs_a_secret_and_renewers_that_are_users() {
    let error_code = |mut cluster: Cluster, renewer| create(&mut cluster, renewer, at(0)).error_code;
    let without = error_code(Cluster::new(settings()), "User:carol");
    assert_eq!(without, ErrorCode::DelegationTokenAuthDisabled.into());
    let with = Cluster::new(settings_with(("delegation.token.secret.key", "s")));
    assert_eq!(error_code(with, "Group:x"), ErrorCode::InvalidPrincipalType.into());
}

#[test]
fn the_tokens_of_one_requester_are_bounded() {
    let mut cluster = Cluster::new(settings_with(("delegation.token.secret.key", "s")));
    let mut error_of = |bytes: usize| create(&mut cluster, &format!("User:{}", "r".repeat(bytes)), at(0)).error_code;
    assert_eq!(error_of(32_767), ErrorCode::PolicyViolation.into());
    assert_eq!((0..1_000).take_while(|_| error_of(30_000) == 0).count(), 275);
}

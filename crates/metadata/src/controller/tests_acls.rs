//! Tests of CreateAcls and DeleteAcls.

use protocol::error::ErrorCode;
use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::delete_acls_request::DeleteAclsFilter;
use protocol::messages::*;

use super::tests::{Cluster, settings};
use crate::MetadataImage;

pub(super) fn topic_acl(name: &str, principal: &str) -> AclCreation<'static> {
    AclCreation {
        resource_type: 2,
        resource_name: name.to_owned().into(),
        resource_pattern_type: 3,
        principal: principal.to_owned().into(),
        host: "*".into(),
        operation: 3,
        permission_type: 3,
        ..Default::default()
    }
}

fn create(cluster: &mut Cluster, creations: Vec<AclCreation<'static>>) -> (Vec<ErrorCode>, usize) {
    let result = cluster.controller.create_acls(&CreateAclsRequest { creations, ..Default::default() });
    let records = result.records.len();
    cluster.append(result.records);
    (result.response.results.iter().map(|r| ErrorCode::from_i16(r.error_code)).collect(), records)
}

fn delete(cluster: &mut Cluster, names: &[Option<&'static str>]) -> (Vec<(ErrorCode, usize)>, usize) {
    let filter = |name: &Option<&'static str>| DeleteAclsFilter {
        resource_type_filter: 2,
        resource_name_filter: name.map(Into::into),
        pattern_type_filter: 1,
        principal_filter: None,
        host_filter: None,
        operation: 1,
        permission_type: 1,
        ..Default::default()
    };
    let filters = names.iter().map(filter).collect();
    let result = cluster.controller.delete_acls(&DeleteAclsRequest { filters, ..Default::default() });
    let records = result.records.len();
    cluster.append(result.records);
    let results = result.response.filter_results.iter();
    (results.map(|r| (ErrorCode::from_i16(r.error_code), r.matching_acls.len())).collect(), records)
}

#[test]
fn acls_are_created_once_and_match_filters() {
    use ErrorCode::{InvalidRequest, None as Ok};
    let mut cluster = Cluster::new(settings());
    let (a, b) = (topic_acl("a", "User:x"), topic_acl("b", "User:x"));
    assert_eq!(create(&mut cluster, vec![a.clone(), b.clone(), a.clone()]), (vec![Ok; 3], 2));
    assert_eq!(create(&mut cluster, vec![a.clone()]), (vec![Ok], 0), "it is there already");
    let bad = [
        AclCreation { resource_type: 1, ..a.clone() },
        AclCreation { resource_type: 4, ..a.clone() },
        AclCreation { resource_name: "".into(), ..a.clone() },
        AclCreation { resource_pattern_type: 2, ..a.clone() },
        AclCreation { operation: 1, ..a.clone() },
        AclCreation { permission_type: 1, ..a.clone() },
        AclCreation { principal: "x".into(), ..a.clone() },
    ];
    assert_eq!(create(&mut cluster, bad.to_vec()), (vec![InvalidRequest; 7], 0));

    let mut copy = MetadataImage::default();
    for record in cluster.controller.image().to_records().unwrap() {
        copy.apply(&MetadataRecord::decode(&record).unwrap(), &mut Default::default()).unwrap();
    }
    assert_eq!(copy.acls, cluster.controller.image().acls, "a snapshot has them");

    assert_eq!(delete(&mut cluster, &[Some("a"), Some("a"), Some("z")]), (vec![(Ok, 1), (Ok, 1), (Ok, 0)], 1));
    assert_eq!(delete(&mut cluster, &[None]), (vec![(Ok, 1)], 1));
    assert_eq!(cluster.controller.image().acls, Default::default());
}

#[test]
fn an_oversized_request_changes_nothing() {
    let mut cluster = Cluster::new(settings());
    let many = |from: usize, count: usize| (from..from + count).map(|i| topic_acl(&i.to_string(), "User:x")).collect();
    let (results, records) = create(&mut cluster, many(0, 10_001));
    assert_eq!((results[0], results.len(), records), (ErrorCode::PolicyViolation, 10_001, 0));
    assert_eq!(create(&mut cluster, many(0, 10_000)).1, 10_000);
    assert_eq!(create(&mut cluster, many(10_000, 1)).1, 1);
    assert_eq!(delete(&mut cluster, &[Some("1"), None]), (vec![(ErrorCode::InvalidRequest, 0); 2], 0));
    assert_eq!(delete(&mut cluster, &[Some("1")]).1, 1);
    assert_eq!(delete(&mut cluster, &[None]).1, 10_000);
}

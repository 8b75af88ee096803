//! The cluster's ACLs, stored by id as in the log and indexed for authorization.

use std::collections::BTreeMap;
use std::sync::Arc;

use protocol::error::ErrorCode;
use protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use protocol::messages::{AccessControlEntryRecord, DescribeAclsRequest, DescribeAclsResponse};
use protocol::wire::{Str, Uuid};
use security::acl::{Acl, AclFilter, AclIndex, Host, MATCH};

/// Invariant: `index` holds exactly the ACLs of `by_id`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Acls {
    by_id: BTreeMap<Uuid, Arc<Acl>>,
    index: AclIndex,
}

/// Narrows the ACLs that each of a request's filters is compared with. All lists are in the order of the ids.
pub(crate) struct AclSearch<'a> {
    all: Vec<Entry<'a>>,
    /// The entries by resource name, and by principal.
    indexes: Option<[BTreeMap<&'a str, Vec<Entry<'a>>>; 2]>,
}

type Entry<'a> = (Uuid, &'a Acl);

impl<'a> AclSearch<'a> {
    /// This many passes over all ACLs cost as much as the indexes.
    pub const PASSES_MAX: usize = 8;

    pub fn new(acls: &'a Acls, filters: usize) -> AclSearch<'a> {
        let index = |key: fn(&Acl) -> &str| {
            let mut index = BTreeMap::<_, Vec<_>>::new();
            acls.iter().for_each(|entry| index.entry(key(entry.1)).or_default().push(entry));
            index
        };
        let indexes =
            (filters > Self::PASSES_MAX).then(|| [index(|acl| &acl.resource_name), index(|acl| &acl.principal)]);
        AclSearch { all: acls.iter().collect(), indexes }
    }

    /// The result includes every ACL that the filter matches.
    pub fn candidates(&self, filter: &AclFilter<'_>) -> &[Entry<'a>] {
        let keys = [filter.resource_name.filter(|_| filter.pattern_type != MATCH), filter.principal];
        let lists = self
            .indexes
            .iter()
            .flatten()
            .zip(keys)
            .filter_map(|(index, key)| Some(index.get(key?).map_or(&[][..], Vec::as_slice)));
        lists.min_by_key(|list| list.len()).unwrap_or(&self.all)
    }
}

impl Acls {
    pub(crate) fn insert(&mut self, record: &AccessControlEntryRecord<'_>) {
        let acl = Arc::new(Acl {
            resource_type: record.resource_type,
            resource_name: record.resource_name.to_string(),
            pattern_type: record.pattern_type,
            principal: record.principal.to_string(),
            host: Host::new(&record.host),
            operation: record.operation,
            permission: record.permission_type,
        });
        self.remove(record.id);
        self.index.add(acl.clone());
        self.by_id.insert(record.id, acl);
    }

    pub(crate) fn remove(&mut self, id: Uuid) {
        if let Some(acl) = self.by_id.remove(&id) {
            self.index.remove(&acl);
        }
    }

    pub fn index(&self) -> &AclIndex {
        &self.index
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub fn contains_id(&self, id: Uuid) -> bool {
        self.by_id.contains_key(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (Uuid, &Acl)> {
        self.by_id.iter().map(|(id, acl)| (*id, &**acl))
    }

    pub fn matching<'a>(&'a self, filter: &'a AclFilter<'a>) -> impl Iterator<Item = (Uuid, &'a Acl)> {
        self.iter().filter(|(_, acl)| filter.matches(acl))
    }

    pub fn records(&self) -> impl Iterator<Item = AccessControlEntryRecord<'static>> {
        self.iter().map(|(id, acl)| record_of(id, acl))
    }

    /// Returns the ACLs that match the filter, grouped by resource.
    pub fn describe(&self, request: &DescribeAclsRequest<'_>) -> DescribeAclsResponse<'static> {
        let filter = AclFilter {
            resource_type: request.resource_type_filter,
            resource_name: request.resource_name_filter.as_deref(),
            pattern_type: request.pattern_type_filter,
            principal: request.principal_filter.as_deref(),
            host: request.host_filter.as_deref(),
            operation: request.operation,
            permission: request.permission_type,
        };
        let mut found: BTreeMap<(i8, &str, i8), Vec<AclDescription<'static>>> = BTreeMap::new();
        for (_, acl) in self.matching(&filter) {
            let described = AclDescription {
                principal: own(&acl.principal),
                host: own(acl.host.as_str()),
                operation: acl.operation,
                permission_type: acl.permission,
                ..Default::default()
            };
            found.entry((acl.resource_type, &acl.resource_name, acl.pattern_type)).or_default().push(described);
        }
        let resource = |((resource_type, name, pattern_type), acls): ((i8, &str, i8), _)| DescribeAclsResource {
            resource_type,
            resource_name: own(name),
            pattern_type,
            acls,
            ..Default::default()
        };
        let resources = found.into_iter().map(resource).collect();
        DescribeAclsResponse { error_code: ErrorCode::None.into(), resources, ..Default::default() }
    }
}

pub(crate) fn record_of(id: Uuid, acl: &Acl) -> AccessControlEntryRecord<'static> {
    AccessControlEntryRecord {
        id,
        resource_type: acl.resource_type,
        resource_name: own(&acl.resource_name),
        pattern_type: acl.pattern_type,
        principal: own(&acl.principal),
        host: own(acl.host.as_str()),
        operation: acl.operation,
        permission_type: acl.permission,
        ..Default::default()
    }
}

fn own(text: &str) -> Str<'static> {
    Str::Owned(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_narrows_the_candidates_and_keeps_every_match() {
        let mut acls = Acls::default();
        for number in 0..24 {
            acls.insert(&AccessControlEntryRecord {
                id: Uuid::reserved(number),
                resource_type: 2,
                resource_name: ["*", "a", "ab"][usize::from(number % 3)].into(),
                pattern_type: 3 + (number / 12) as i8,
                principal: format!("User:{}", number % 4).into(),
                ..Default::default()
            });
        }
        let search = AclSearch::new(&acls, usize::MAX);
        for (resource_name, principal) in
            [(Some("ab"), None), (Some("abc"), Some("User:1")), (None, Some("User:2")), (None, None)]
        {
            for pattern_type in 1..=4 {
                let filter = AclFilter { resource_name, principal, pattern_type, ..AclFilter::ALL };
                assert!(
                    search
                        .candidates(&filter)
                        .iter()
                        .copied()
                        .filter(|(_, acl)| filter.matches(acl))
                        .eq(acls.matching(&filter))
                );
            }
        }
        assert_eq!(
            search
                .candidates(&AclFilter { resource_name: Some("a"), principal: Some("User:1"), ..AclFilter::ALL })
                .len(),
            6
        );
    }
}

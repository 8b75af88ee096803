//! CreateAcls and DeleteAcls (`AclControlManager`). The caller authorizes the request.

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::create_acls_response::AclCreationResult;
use protocol::messages::delete_acls_request::DeleteAclsFilter;
use protocol::messages::delete_acls_response::{DeleteAclsFilterResult, DeleteAclsMatchingAcl};
use protocol::messages::*;
use security::Principal;
use security::acl::{ANY, Acl, AclFilter, CLUSTER_NAME, Host, MATCH, Operation, PatternType, Permission, ResourceType};

use super::{ApiError, Controller, ControllerResult, RECORDS_MAX_PER_OPERATION, outcome, own, refused};
use crate::acls::{AclSearch, record_of};
use crate::features::MetadataVersion;

/// The node pauses for about 0.1 s for each million comparisons of a filter with an ACL.
const COMPARISONS_MAX: usize = 2_000_000;

impl Controller {
    /// An ACL that already exists is not created again.
    pub fn create_acls(&mut self, request: &CreateAclsRequest<'_>) -> ControllerResult<CreateAclsResponse<'static>> {
        let level = self.image.metadata_version();
        let wanted: Vec<Result<Acl, ApiError>> = request.creations.iter().map(|acl| acl_of(acl, level)).collect();
        let known = self.image.acls.index();
        let fresh: BTreeSet<&Acl> = wanted.iter().flatten().filter(|acl| !known.contains(acl)).collect();
        if fresh.len() > RECORDS_MAX_PER_OPERATION {
            let why = format!("one request may create at most {RECORDS_MAX_PER_OPERATION} ACLs");
            let result = result_of(Err(ApiError::new(ErrorCode::PolicyViolation, why)));
            let results = vec![result; request.creations.len()];
            return refused(CreateAclsResponse { results, ..Default::default() });
        }
        let mut records = Vec::with_capacity(fresh.len());
        for acl in fresh {
            let mut id = self.random_uuid();
            while self.image.acls.contains_id(id) {
                id = self.random_uuid();
            }
            records.push(MetadataRecord::AccessControlEntry(record_of(id, acl)));
        }
        let results = wanted.into_iter().map(|acl| result_of(acl.map(drop))).collect();
        ControllerResult { records: self.emit(records), response: CreateAclsResponse { results, ..Default::default() } }
    }

    pub fn delete_acls(&mut self, request: &DeleteAclsRequest<'_>) -> ControllerResult<DeleteAclsResponse<'static>> {
        let (mut deleted, mut matches) = (BTreeSet::new(), 0);
        let (search, mut comparisons) = (AclSearch::new(&self.image.acls, request.filters.len()), 0);
        let mut filter_results = Vec::with_capacity(request.filters.len());
        for wanted in &request.filters {
            let mut result = DeleteAclsFilterResult { error_message: None, ..Default::default() };
            match filter_of(wanted) {
                Err(error) => (result.error_code, result.error_message) = outcome(Err(error)),
                Ok(filter) => {
                    let candidates = search.candidates(&filter);
                    comparisons += candidates.len();
                    if comparisons > COMPARISONS_MAX && request.filters.len() > AclSearch::PASSES_MAX {
                        return refuse_all(
                            request,
                            format!("the filters need over {COMPARISONS_MAX} comparisons: send fewer at a time"),
                        );
                    }
                    for &(id, acl) in candidates.iter().filter(|(_, acl)| filter.matches(acl)) {
                        deleted.insert(id);
                        result.matching_acls.push(matching(acl));
                        // The response repeats an ACL for each filter that matches it. One with long names counts several times.
                        matches += 1 + (acl.resource_name.len() + acl.principal.len() + acl.host.as_str().len()) / 512;
                        if deleted.len() > RECORDS_MAX_PER_OPERATION || matches > 3 * RECORDS_MAX_PER_OPERATION {
                            // A client could mistake a partial result for a complete one, so nothing is deleted.
                            let why = format!(
                                "one request may delete at most {RECORDS_MAX_PER_OPERATION} ACLs: narrow the filters"
                            );
                            return refuse_all(request, why);
                        }
                    }
                }
            }
            filter_results.push(result);
        }
        let remove =
            |id| MetadataRecord::RemoveAccessControlEntry(RemoveAccessControlEntryRecord { id, ..Default::default() });
        let records = self.emit(deleted.into_iter().map(remove).collect());
        ControllerResult { records, response: DeleteAclsResponse { filter_results, ..Default::default() } }
    }
}

fn refuse_all(request: &DeleteAclsRequest<'_>, why: String) -> ControllerResult<DeleteAclsResponse<'static>> {
    let (error_code, error_message) = outcome(Err(ApiError::new(ErrorCode::InvalidRequest, why)));
    let result = DeleteAclsFilterResult { error_code, error_message, ..Default::default() };
    refused(DeleteAclsResponse { filter_results: vec![result; request.filters.len()], ..Default::default() })
}

fn result_of(result: Result<(), ApiError>) -> AclCreationResult<'static> {
    let Err(error) = result else { return AclCreationResult::default() };
    let (error_code, error_message) = outcome(Err(error));
    AclCreationResult { error_code, error_message, ..Default::default() }
}

/// DIFFERS: Kafka fails a whole CreateAcls request with UNKNOWN_SERVER_ERROR if a field of one ACL is ANY. Zwirn
/// rejects only that ACL, with INVALID_REQUEST.
pub(super) fn acl_of(wanted: &AclCreation<'_>, level: MetadataVersion) -> Result<Acl, ApiError> {
    let invalid = |why: String| Err(ApiError::new(ErrorCode::InvalidRequest, why));
    let name = wanted.resource_name.as_ref();
    if wanted.resource_type == ResourceType::Cluster as i8 && name != CLUSTER_NAME {
        return invalid(format!("the CLUSTER resource must be named {CLUSTER_NAME}"));
    }
    if name.is_empty() {
        return invalid("the resource has no name".to_owned());
    }
    let (kind, pattern) = (wanted.resource_type, wanted.resource_pattern_type);
    if !ResourceType::is_known(kind) {
        return invalid(format!("Invalid resourceType {}", ResourceType::name_of(kind)));
    }
    if !PatternType::is_known(pattern) {
        let name = if pattern == MATCH { "MATCH" } else { PatternType::name_of(pattern) };
        return invalid(format!("Invalid patternType {name}"));
    }
    if !Operation::is_known(wanted.operation) {
        return invalid(format!("Invalid operation {}", Operation::name_of(wanted.operation)));
    }
    if !Permission::is_known(wanted.permission_type) {
        return invalid(format!("Invalid permissionType {}", Permission::name_of(wanted.permission_type)));
    }
    if !wanted.principal.contains(':') {
        return invalid(format!(
            "{:?} is not a principal: use a type and a name, such as {}",
            wanted.principal,
            Principal::user("alice")
        ));
    }
    let host = wanted.host.as_ref();
    if host.is_empty() {
        return invalid("Host pattern cannot be null or empty".to_owned());
    }
    if host.contains('/') {
        // An older node would ignore a DENY for a network.
        if !level.has_cidr_acls() {
            let why = "CIDR-based ACL host patterns require metadata version 4.4-IV1 or higher.";
            return Err(ApiError::new(ErrorCode::UnsupportedVersion, why));
        }
        if let Err(why) = Host::check_network(host) {
            return invalid(format!("Invalid CIDR notation '{host}': {why}"));
        }
    }
    Ok(Acl {
        resource_type: kind,
        resource_name: name.to_owned(),
        pattern_type: pattern,
        principal: wanted.principal.to_string(),
        host: Host::new(host),
        operation: wanted.operation,
        permission: wanted.permission_type,
    })
}

fn filter_of<'a>(wanted: &'a DeleteAclsFilter<'a>) -> Result<AclFilter<'a>, ApiError> {
    let (kind, pattern) = (wanted.resource_type_filter, wanted.pattern_type_filter);
    let is_known = (kind == ANY || ResourceType::is_known(kind))
        && (matches!(pattern, ANY | MATCH) || PatternType::is_known(pattern))
        && (wanted.operation == ANY || Operation::is_known(wanted.operation))
        && (wanted.permission_type == ANY || Permission::is_known(wanted.permission_type));
    if !is_known {
        return Err(ApiError::new(
            ErrorCode::InvalidRequest,
            "the filter has an unknown resource type, pattern type, operation or permission",
        ));
    }
    Ok(AclFilter {
        resource_type: kind,
        resource_name: wanted.resource_name_filter.as_deref(),
        pattern_type: pattern,
        principal: wanted.principal_filter.as_deref(),
        host: wanted.host_filter.as_deref(),
        operation: wanted.operation,
        permission: wanted.permission_type,
    })
}

fn matching(acl: &Acl) -> DeleteAclsMatchingAcl<'static> {
    DeleteAclsMatchingAcl {
        error_message: None,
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

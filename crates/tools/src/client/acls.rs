//! The admin client's ACL calls.

use protocol::error::ErrorCode;
use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::delete_acls_request::DeleteAclsFilter;
use protocol::messages::{CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest};
use security::acl::{Acl, AclFilter, Host};

use super::admin::outcome;
use super::{Client, ClientError, Target};

impl Client {
    pub fn describe_acls(&mut self, filter: &AclFilter<'_>) -> Result<Vec<Acl>, ClientError> {
        let build = |_: i16| DescribeAclsRequest {
            resource_type_filter: filter.resource_type,
            resource_name_filter: filter.resource_name.map(Into::into),
            pattern_type_filter: filter.pattern_type,
            principal_filter: filter.principal.map(Into::into),
            host_filter: filter.host.map(Into::into),
            operation: filter.operation,
            permission_type: filter.permission,
            ..Default::default()
        };
        let answer =
            self.call("describeAcls", Target::Any, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, response.error_message.as_deref())?;
        let acls = response.resources.iter().flat_map(|resource| {
            resource.acls.iter().map(|acl| Acl {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.to_string(),
                pattern_type: resource.pattern_type,
                principal: acl.principal.to_string(),
                host: Host::new(&acl.host),
                operation: acl.operation,
                permission: acl.permission_type,
            })
        });
        Ok(acls.collect())
    }

    pub fn create_acls(&mut self, acls: &[Acl]) -> Result<(), ClientError> {
        let creation = |acl: &Acl| AclCreation {
            resource_type: acl.resource_type,
            resource_name: acl.resource_name.clone().into(),
            resource_pattern_type: acl.pattern_type,
            principal: acl.principal.clone().into(),
            host: acl.host.as_str().to_owned().into(),
            operation: acl.operation,
            permission_type: acl.permission,
            ..Default::default()
        };
        let build = |_: i16| CreateAclsRequest { creations: acls.iter().map(creation).collect(), ..Default::default() };
        let answer = self.call("createAcls", Target::Any, build, |response| {
            response.results.first().map_or(ErrorCode::None, |result| ErrorCode::from_i16(result.error_code))
        })?;
        let response = answer.get()?;
        response.results.iter().try_for_each(|result| outcome(result.error_code, result.error_message.as_deref()))
    }

    pub fn delete_acls(&mut self, filters: &[AclFilter<'_>]) -> Result<(), ClientError> {
        let one = |filter: &AclFilter<'_>| DeleteAclsFilter {
            resource_type_filter: filter.resource_type,
            resource_name_filter: filter.resource_name.map(|name| name.to_owned().into()),
            pattern_type_filter: filter.pattern_type,
            principal_filter: filter.principal.map(|name| name.to_owned().into()),
            host_filter: filter.host.map(|host| host.to_owned().into()),
            operation: filter.operation,
            permission_type: filter.permission,
            ..Default::default()
        };
        let build = |_: i16| DeleteAclsRequest { filters: filters.iter().map(one).collect(), ..Default::default() };
        let answer = self.call("deleteAcls", Target::Any, build, |response| {
            response.filter_results.first().map_or(ErrorCode::None, |result| ErrorCode::from_i16(result.error_code))
        })?;
        let response = answer.get()?;
        response.filter_results.iter().try_for_each(|result| {
            outcome(result.error_code, result.error_message.as_deref())?;
            result.matching_acls.iter().try_for_each(|acl| outcome(acl.error_code, acl.error_message.as_deref()))
        })
    }
}

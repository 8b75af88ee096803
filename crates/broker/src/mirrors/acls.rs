//! Reads the source's ACLs, and has the controller follow them.

use std::task::Poll;

use metadata::mirror::Action;
use protocol::messages::{DescribeAclsRequest, DescribeAclsResponse};
use security::acl::{ANY, Acl, Host};

use super::requests::{Context, ResponseSlot, Target, check_code};
use super::rounds::Progress;
use crate::links::Outgoing;

pub(super) struct AclSync {
    listing: ResponseSlot,
    command: Option<ResponseSlot>,
}

impl AclSync {
    pub fn begin(source: Target, cx: &mut Context<'_>) -> Self {
        let request = DescribeAclsRequest {
            resource_type_filter: ANY,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: None,
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
            ..Default::default()
        };
        AclSync { listing: cx.ask(source, Outgoing::new(request)), command: None }
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Progress {
        match &self.command {
            command if !command.as_ref().unwrap_or(&self.listing).is_filled() => return Poll::Pending,
            Some(command) if !command.command_result()?.is_partial => return Poll::Ready(Ok(())),
            _ => {}
        }
        let response: DescribeAclsResponse<'_> = self.listing.decode()?;
        check_code(response.error_code).map_err(|code| {
            format!(
                "the source answers {code}; it needs an authorizer, and the mirror's user needs Describe on the cluster"
            )
        })?;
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
        let selected = acls.filter(|acl| cx.settings.selects_acl(acl)).collect();
        self.command = Some(cx.command(Action::SyncAcls(selected)));
        Poll::Pending
    }
}

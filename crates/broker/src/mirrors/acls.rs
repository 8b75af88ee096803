//! Reads the source's ACLs, and has the controller follow them.

use std::collections::BTreeMap;
use std::task::Poll;

use metadata::mirror::{Action, Report, SourceAcls, TopicReport, try_filter};
use protocol::messages::{DescribeAclsRequest, DescribeAclsResponse, MetadataResponse};
use protocol::wire::Uuid;
use security::acl::{ANY, Acl, Host};

use super::requests::{Context, ResponseSlot, Target, check_code};
use super::rounds::Progress;
use super::source::{check_cluster, metadata_request};
use crate::links::Outgoing;

pub(super) struct AclSync {
    listing: ResponseSlot,
    /// The source answers this after the listing, so it shows every deletion that came before a change of the ACLs.
    topics: ResponseSlot,
    reports: Vec<ResponseSlot>,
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
        let [listing, topics] =
            [Outgoing::new(request), metadata_request(None)].map(|request| cx.ask(source.clone(), request));
        AclSync { listing, topics, reports: cx.ask_for_reports_of(None), command: None }
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Progress {
        let is_answered = [&self.listing, &self.topics]
            .into_iter()
            .chain(&self.reports)
            .chain(&self.command)
            .all(ResponseSlot::is_filled);
        match &self.command {
            _ if !is_answered => return Poll::Pending,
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
        let acls = try_filter(acls, |acl| cx.settings.selects_acl(acl))?;
        let is_open_by_default =
            cx.world.config.authorizer.as_ref().is_some_and(|authorizer| authorizer.allows_if_none);
        let stale_copies = self.stale_copies(cx)?;
        self.command = Some(cx.command(Action::SyncAcls(SourceAcls { acls, stale_copies, is_open_by_default })));
        Poll::Pending
    }

    /// Every mirror copies all denials, so the copies of other mirrors count too.
    fn stale_copies(&self, cx: &Context<'_>) -> Result<Vec<Uuid>, String> {
        let (response, image) = (self.topics.decode::<MetadataResponse<'_>>()?, cx.world.image);
        check_cluster(&response, cx.settings)?;
        let originals = BTreeMap::from_iter(
            response.topics.iter().filter_map(|topic| Some((topic.name.as_deref()?, topic.topic_id))),
        );
        let reports = Report::merge(self.reports.iter().map(ResponseSlot::report)).unwrap_or_default().mirrors;
        let stale = image.mirrors.topics.iter().filter(|(id, copy)| {
            let name = image.topics[id].name.as_str();
            let report = reports.get(&copy.mirror).and_then(|mirror| mirror.topics.get(name));
            !originals.get(name).is_some_and(|id| copy.is_copy_of(*id))
                || !report.is_some_and(TopicReport::is_mirroring)
        });
        Ok(stale.map(|(id, _)| *id).collect())
    }
}

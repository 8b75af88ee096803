//! Authorization. Each row of `apis` names the permission that a request needs. If that depends on the resources in the
//! request, the handler checks each one here. A response does not reveal whether a resource exists unless the caller
//! may describe it.

use std::net::IpAddr;

use metadata::MetadataImage;
use metadata::config::NodeConfig;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use security::abbreviate;
use security::acl::{AuditLine, CLUSTER_NAME, Caller, Judge, Operation, PatternType, ResourceType, Verdict};

use crate::client_key::ClientKey;
use crate::gateway::{Context, Counter};
use crate::loggers::AUTHORIZER_LOGGER;

/// The error message that tools print beside the error code.
pub(crate) const NOT_AUTHORIZED: &str = "Authorization failed.";
pub(crate) const NEEDS_SUPER_USER: &str = "authorization failed: only a principal in super.users may do this";

/// The limit on logged denials per request.
const DENIALS_LOGGED_MAX: u32 = 10;
const AFTER_LOGGED: u32 = DENIALS_LOGGED_MAX + 1;

/// The caller and the API of a request. A component that responds later keeps a copy.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    caller: Caller,
    request: ApiKey,
}

impl Requester {
    pub fn client_key(&self) -> ClientKey {
        ClientKey::of(Some(&self.caller.principal), self.caller.address)
    }
}

impl Context {
    /// `None` for this node itself.
    pub fn requester(&self) -> Option<Requester> {
        Some(Requester { caller: self.caller()?, request: self.reply.key })
    }

    /// `None` for this node itself.
    pub fn caller(&self) -> Option<Caller> {
        Some(Caller { principal: self.principal.clone()?, address: self.peer })
    }
}

/// The caller's permissions. Everything is allowed without an authorizer, and for this node itself.
pub(crate) struct Rights<'a> {
    judged: Option<(Judge<'a>, Requester)>,
    denials: Counter,
    /// The count of the whole request, which replaces `denials`.
    request_denials: Option<&'a Counter>,
}

impl<'a> Rights<'a> {
    pub fn of(image: &'a MetadataImage, config: &NodeConfig, requester: Option<Requester>) -> Rights<'a> {
        Rights::new(Some(image), config, requester)
    }

    pub fn new(image: Option<&'a MetadataImage>, config: &NodeConfig, requester: Option<Requester>) -> Rights<'a> {
        let judge_of = |requester: Requester| {
            let authorizer = config.authorizer.as_ref()?;
            Some((authorizer.judge(image.map(|image| image.acls.index()), &requester.caller), requester))
        };
        Rights { judged: requester.and_then(judge_of), denials: Counter::default(), request_denials: None }
    }

    pub fn of_request(image: Option<&'a MetadataImage>, config: &NodeConfig, cx: &'a Context) -> Rights<'a> {
        Rights { request_denials: Some(&cx.denials), ..Rights::new(image, config, cx.requester()) }
    }

    /// Whether everything is allowed, so that no resource needs a check.
    pub fn are_all(&self) -> bool {
        self.judged.is_none()
    }

    pub fn is_super_user(&self) -> bool {
        self.judged.as_ref().is_none_or(|(judge, _)| judge.is_super_user())
    }

    pub fn has_all_rights_from(&self, address: IpAddr) -> bool {
        self.judged.as_ref().is_none_or(|(judge, _)| judge.has_all_rights_from(address))
    }

    pub fn may(&self, operation: Operation, kind: ResourceType, name: &str) -> bool {
        self.decide(operation, kind, name, true)
    }

    /// Checks without logging a denial. Use it to filter a response, or if another permission can still allow the
    /// operation.
    pub fn may_quietly(&self, operation: Operation, kind: ResourceType, name: &str) -> bool {
        self.decide(operation, kind, name, false)
    }

    /// Removes and returns the items that the caller may not use.
    pub fn take_denied<T>(
        &self,
        operation: Operation,
        kind: ResourceType,
        items: &mut Vec<T>,
        name: impl Fn(&T) -> &str,
    ) -> Vec<T> {
        if self.are_all() {
            return Vec::new();
        }
        items.extract_if(.., |item| !self.may(operation, kind, name(item))).collect()
    }

    /// Whether the caller may perform the operation on at least one resource of this type.
    pub fn may_somewhere(&self, operation: Operation, kind: ResourceType) -> bool {
        self.judged.as_ref().is_none_or(|(judge, _)| judge.may_somewhere(operation, kind))
    }

    /// The operations that the caller may do on a resource, as the bit field of KIP-430.
    pub fn operations(&self, kind: ResourceType, name: &str) -> i32 {
        let all = || kind.operations().iter().fold(0, |bits, operation| bits | 1 << *operation as i32);
        self.judged.as_ref().map_or_else(all, |(judge, _)| judge.operations(kind, name))
    }

    /// The authorized cluster operations. Only a caller that may describe the cluster gets them.
    pub fn cluster_operations(&self) -> i32 {
        match self.may(Operation::Describe, ResourceType::Cluster, CLUSTER_NAME) {
            true => self.operations(ResourceType::Cluster, CLUSTER_NAME),
            false => 0,
        }
    }

    fn decide(&self, operation: Operation, kind: ResourceType, name: &str, is_told: bool) -> bool {
        let Some((judge, requester)) = &self.judged else { return true };
        let verdict = judge.decide(operation, kind, name);
        if verdict.is_allowed {
            if tracing::enabled!(target: AUTHORIZER_LOGGER, tracing::Level::DEBUG) {
                requester.log(&verdict, operation, (kind, name));
            }
        } else if is_told {
            let denials = self.request_denials.unwrap_or(&self.denials);
            match denials.increment() {
                ..=DENIALS_LOGGED_MAX => requester.log(&verdict, operation, (kind, name)),
                AFTER_LOGGED => tracing::info!(
                    target: AUTHORIZER_LOGGER,
                    principal = %abbreviate(&requester.caller.principal.to_string()),
                    host = %requester.caller.address,
                    request = requester.request.name(),
                    "further denials of this request are not logged"
                ),
                _ => {}
            }
        }
        verdict.is_allowed
    }
}

impl Requester {
    /// Writes the audit line. Its logger and message are Apache Kafka's, because SIEM rules parse them. The server limits the
    /// denials of each `principal` and `host`.
    fn log(&self, verdict: &Verdict, operation: Operation, (kind, name): (ResourceType, &str)) {
        let (principal, host, request) = (self.caller.principal.to_string(), self.caller.address, self.request.name());
        let principal = abbreviate(&principal);
        let line = AuditLine { caller: &self.caller, verdict, operation, resource: (kind, name), request };
        let operation = Operation::name_of(operation as i8);
        let literal = PatternType::name_of(PatternType::Literal as i8);
        let name = abbreviate(name);
        let resource = format_args!("{}:{literal}:{name}", ResourceType::name_of(kind as i8));
        let rule = &verdict.reason;
        if verdict.is_allowed {
            let decision = "allowed";
            tracing::debug!(target: AUTHORIZER_LOGGER, decision, %principal, %host, operation, %resource, request, %rule, "{line}");
        } else {
            let decision = "denied";
            tracing::info!(target: AUTHORIZER_LOGGER, decision, %principal, %host, operation, %resource, request, %rule, "{line}");
        }
    }
}

/// Returns the resource that guards a configuration. Broker settings and client metrics subscriptions need a cluster
/// permission.
pub(crate) fn config_resource(kind: i8, name: &str) -> Option<(ResourceType, &str)> {
    match kind {
        2 => Some((ResourceType::Topic, name)),
        4 | 8 | 16 => Some((ResourceType::Cluster, CLUSTER_NAME)),
        32 => Some((ResourceType::Group, name)),
        _ => None,
    }
}

/// The error code for a denied operation on this resource type.
pub(crate) fn denial(kind: ResourceType) -> ErrorCode {
    match kind {
        ResourceType::Topic => ErrorCode::TopicAuthorizationFailed,
        ResourceType::Group => ErrorCode::GroupAuthorizationFailed,
        ResourceType::Cluster => ErrorCode::ClusterAuthorizationFailed,
        ResourceType::TransactionalId => ErrorCode::TransactionalIdAuthorizationFailed,
        ResourceType::DelegationToken | ResourceType::User => ErrorCode::DelegationTokenAuthorizationFailed,
    }
}

pub(crate) fn is_denial(code: i16) -> bool {
    use ResourceType::*;
    [Topic, Group, Cluster, TransactionalId, User].iter().any(|kind| denial(*kind) as i16 == code)
}

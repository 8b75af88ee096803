//! Who may do what. Each row of `apis` says what a request needs; where that depends on the names in it, the handler asks
//! here for each. What a caller may not even describe is answered as if it were not looked for.

use std::cell::Cell;

use metadata::MetadataImage;
use metadata::config::NodeConfig;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use security::acl::{AuditLine, CLUSTER_NAME, Caller, Judge, Operation, PatternType, ResourceType, Verdict};

use crate::gateway::Context;
use crate::loggers::AUTHORIZER_LOGGER;

/// What tools print beside the error.
pub(crate) const NOT_AUTHORIZED: &str = "Authorization failed.";

/// Denials that one request may write into the log.
const DENIALS_LOGGED_MAX: u32 = 10;
const AFTER_LOGGED: u32 = DENIALS_LOGGED_MAX + 1;

/// Who asks, and by which request; kept by whoever answers later.
#[derive(Clone, Debug)]
pub(crate) struct Asker {
    caller: Caller,
    request: ApiKey,
}

impl Context {
    /// `None` for this node itself.
    pub fn asker(&self) -> Option<Asker> {
        let principal = self.principal.clone()?;
        Some(Asker { caller: Caller { principal, address: self.peer }, request: self.reply.key })
    }
}

/// The rights of whoever asks. Without an authorizer, and for this node itself, these are all.
pub(crate) struct Rights<'a> {
    judged: Option<(Judge<'a>, Asker)>,
    denials: Cell<u32>,
}

impl<'a> Rights<'a> {
    pub fn of(image: &'a MetadataImage, config: &NodeConfig, asker: Option<Asker>) -> Rights<'a> {
        Rights::new(Some(image), config, asker)
    }

    pub fn new(image: Option<&'a MetadataImage>, config: &NodeConfig, asker: Option<Asker>) -> Rights<'a> {
        let judge_of = |asker: Asker| {
            let authorizer = config.authorizer.as_ref()?;
            Some((authorizer.judge(image.map(|image| image.acls.index()), &asker.caller), asker))
        };
        Rights { judged: asker.and_then(judge_of), denials: Cell::new(0) }
    }

    /// Nothing needs to be looked at one by one.
    pub fn are_all(&self) -> bool {
        self.judged.is_none()
    }

    pub fn may(&self, operation: Operation, kind: ResourceType, name: &str) -> bool {
        self.decide(operation, kind, name, true)
    }

    /// For what is only left out of an answer, or may be allowed by something else.
    pub fn may_quietly(&self, operation: Operation, kind: ResourceType, name: &str) -> bool {
        self.decide(operation, kind, name, false)
    }

    /// Takes out what the caller may not use.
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

    /// Whether there may be any such resource that the caller may use so.
    pub fn may_somewhere(&self, operation: Operation, kind: ResourceType) -> bool {
        self.judged.as_ref().is_none_or(|(judge, _)| judge.may_somewhere(operation, kind))
    }

    /// The operations that the caller may do on a resource, as the bit field of KIP-430.
    pub fn operations(&self, kind: ResourceType, name: &str) -> i32 {
        let all = || kind.operations().iter().fold(0, |bits, operation| bits | 1 << *operation as i32);
        self.judged.as_ref().map_or_else(all, |(judge, _)| judge.operations(kind, name))
    }

    /// Of the cluster they are told to those who may describe it.
    pub fn cluster_operations(&self) -> i32 {
        match self.may(Operation::Describe, ResourceType::Cluster, CLUSTER_NAME) {
            true => self.operations(ResourceType::Cluster, CLUSTER_NAME),
            false => 0,
        }
    }

    fn decide(&self, operation: Operation, kind: ResourceType, name: &str, is_told: bool) -> bool {
        let Some((judge, asker)) = &self.judged else { return true };
        let verdict = judge.decide(operation, kind, name);
        if verdict.is_allowed {
            if tracing::enabled!(target: AUTHORIZER_LOGGER, tracing::Level::DEBUG) {
                asker.log(&verdict, operation, (kind, name));
            }
        } else if is_told {
            self.denials.set(self.denials.get() + 1);
            match self.denials.get() {
                ..=DENIALS_LOGGED_MAX => asker.log(&verdict, operation, (kind, name)),
                AFTER_LOGGED => tracing::info!(
                    target: AUTHORIZER_LOGGER,
                    principal = %asker.caller.principal,
                    request = asker.request.name(),
                    "further denials of this request are not logged"
                ),
                _ => {}
            }
        }
        verdict.is_allowed
    }
}

impl Asker {
    /// Writes the audit line. Its logger and message are Apache Kafka's, because SIEM rules parse them.
    fn log(&self, verdict: &Verdict, operation: Operation, (kind, name): (ResourceType, &str)) {
        let (principal, host, request) = (&self.caller.principal, self.caller.address, self.request.name());
        let line = AuditLine { caller: &self.caller, verdict, operation, resource: (kind, name), request };
        let operation = Operation::name_of(operation as i8);
        let literal = PatternType::name_of(PatternType::Literal as i8);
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

/// Whose right it takes to see or change a configuration: settings of brokers and subscriptions to metrics are the
/// cluster's.
pub(crate) fn config_resource(kind: i8, name: &str) -> Option<(ResourceType, &str)> {
    match kind {
        2 => Some((ResourceType::Topic, name)),
        4 | 8 | 16 => Some((ResourceType::Cluster, CLUSTER_NAME)),
        32 => Some((ResourceType::Group, name)),
        _ => None,
    }
}

/// What somebody is told who may not use a resource.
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

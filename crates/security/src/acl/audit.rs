//! The message that Apache Kafka's `StandardAuthorizer` logs for a decision.

use std::fmt;
use std::net::IpAddr;

use super::{Caller, Operation, Reason, ResourceType, Verdict};
use crate::abbreviate;

pub struct AuditLine<'a> {
    pub caller: &'a Caller,
    pub verdict: &'a Verdict,
    pub operation: Operation,
    pub resource: (ResourceType, &'a str),
    /// The name of the API.
    pub request: &'a str,
}

impl fmt::Display for AuditLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AuditLine { caller, verdict, operation, resource: (kind, name), request } = self;
        let decision = if verdict.is_allowed { "Allowed" } else { "Denied" };
        let (principal, operation) = (caller.principal.to_string(), Operation::name_of(*operation as i8));
        // DIFFERS: Kafka's audit line has the principal and the resource in full. Zwirn omits the middle of a name above 512 bytes.
        let (principal, name) = (abbreviate(&principal), abbreviate(name));
        // Java writes all eight groups of an IPv6 address.
        let host = match caller.address.to_canonical() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => address.segments().map(|group| format!("{group:x}")).join(":"),
        };
        let kind = match kind {
            ResourceType::Topic => "Topic",
            ResourceType::Group => "Group",
            ResourceType::Cluster => "Cluster",
            ResourceType::TransactionalId => "TransactionalId",
            ResourceType::DelegationToken => "DelegationToken",
            ResourceType::User => "User",
        };
        write!(
            f,
            "Principal = {principal} is {decision} operation = {operation} from host = {host} \
             on resource = {kind}:LITERAL:{name} for request = {request} with resourceRefCount = 1 based on rule "
        )?;
        match &verdict.reason {
            Reason::SuperUser => f.write_str("SuperUser"),
            Reason::Acl(acl) => write!(f, "MatchingAcl(acl={acl})"),
            _ if verdict.is_allowed => f.write_str("DefaultAllow"),
            _ => f.write_str("DefaultDeny"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::Principal;
    use crate::acl::{Acl, Host};

    #[test]
    fn the_line_has_kafkas_format() {
        let line = |address: &str, is_allowed, reason| {
            let caller = Caller { principal: Arc::new(Principal::user("a")), address: address.parse().expect("valid") };
            let (verdict, resource) = (&Verdict { is_allowed, reason }, (ResourceType::TransactionalId, "t"));
            AuditLine { caller: &caller, verdict, operation: Operation::Write, resource, request: "EndTxn" }.to_string()
        };
        assert_eq!(
            line("::1", false, Reason::NoneAllows),
            "Principal = User:a is Denied operation = WRITE from host = 0:0:0:0:0:0:0:1 on resource = \
             TransactionalId:LITERAL:t for request = EndTxn with resourceRefCount = 1 based on rule DefaultDeny"
        );
        let acl = Acl {
            resource_type: 5,
            resource_name: "t".to_owned(),
            pattern_type: 3,
            principal: "User:a".to_owned(),
            host: Host::new("*"),
            operation: 4,
            permission: 3,
        };
        let allowed = line("::ffff:10.0.0.1", true, Reason::Acl(Arc::new(acl)));
        assert!(allowed.contains("is Allowed operation = WRITE from host = 10.0.0.1 on"), "{allowed}");
        assert!(allowed.contains("rule MatchingAcl(acl=StandardAcl[resourceType=TRANSACTIONAL_ID, "), "{allowed}");
        assert!(line("10.0.0.1", true, Reason::NoAcl).ends_with("rule DefaultAllow"));
        assert!(line("10.0.0.1", true, Reason::SuperUser).ends_with("rule SuperUser"));
    }

    #[test]
    fn long_names_are_shortened() {
        let name = "x".repeat(32_000);
        let caller = Caller { principal: Arc::new(Principal::user(&name)), address: [10, 0, 0, 1].into() };
        let (verdict, resource) =
            (&Verdict { is_allowed: false, reason: Reason::NoneAllows }, (ResourceType::Topic, &*name));
        let line = AuditLine { caller: &caller, verdict, operation: Operation::Write, resource, request: "Produce" };
        assert!(line.to_string().len() < 1_400);
    }
}

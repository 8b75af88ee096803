//! Parses the options of `kafka-acls` into resources and ACLs.

use std::collections::{BTreeMap, BTreeSet};

use security::acl::{ANY, Acl, CLUSTER_NAME, Host, MATCH, Operation, PatternType, Permission, ResourceType, WILDCARD};

use super::Failure;
use crate::jopt::{Parsed, Stop, Usage, flag, optional, value};

pub const USAGE: Usage = Usage {
    about: "Adds, removes and lists the ACLs of topics, groups and the cluster.",
    examples: &[
        "zwirn acls --bootstrap-server localhost:9092 --command-config admin.properties --list",
        "zwirn acls --bootstrap-server localhost:9092 --add --allow-principal User:alice --operation Read --topic orders",
        "zwirn acls --bootstrap-server localhost:9092 --add --allow-principal User:shop --producer --topic shop- --resource-pattern-type prefixed",
        "zwirn acls --bootstrap-server localhost:9092 --remove --allow-principal User:alice --consumer --topic orders --group billing",
    ],
    options: &[
        value("bootstrap-server", "The brokers to connect to, as host:port separated by commas."),
        value("bootstrap-controller", "The controllers to connect to, instead of brokers."),
        optional("command-config", "Properties file for the client."),
        flag("add", "Add ACLs."),
        flag("remove", "Remove ACLs. Without principals, remove all ACLs of the resources."),
        flag("list", "List the ACLs of the given resources, or all ACLs."),
        value("topic", "A topic; * means all. Every resource option may be repeated."),
        value("group", "A consumer group."),
        flag("cluster", "The cluster itself."),
        value("transactional-id", "A transactional id."),
        value("delegation-token", "The id of a delegation token."),
        value("user-principal", "A user whose delegation tokens others may create or describe."),
        value(
            "resource-pattern-type",
            "literal (default), or prefixed: whatever begins with the name. To list and remove also any, and match: all that concern it.",
        ),
        value("allow-principal", "The principal to allow, as User:name; User:* means every user."),
        value("deny-principal", "The principal to deny. A deny rule overrides every allow rule."),
        value("allow-host", "The address from which --allow-principal is allowed (default: all)."),
        value("deny-host", "The address from which --deny-principal is denied (default: all)."),
        value(
            "operation",
            "All (default), Read, Write, Create, Delete, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite, CreateTokens, DescribeTokens or TwoPhaseCommit.",
        ),
        flag("producer", "What a producer needs: Write, Describe and Create on the topics."),
        flag("idempotent", "With --producer: IdempotentWrite on the cluster."),
        flag("consumer", "What a consumer needs: Read and Describe on the topics, Read on the groups."),
        optional("principal", "With --list: only ACLs of this principal."),
        flag("force", "Remove without asking."),
    ],
};

/// ACLs grouped by resource pattern.
pub type ByResource = BTreeMap<Resource, BTreeSet<Acl>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource {
    pub kind: i8,
    pub name: String,
    pub pattern: i8,
}

impl Resource {
    pub fn of(acl: &Acl) -> Resource {
        Resource { kind: acl.resource_type, name: acl.resource_name.clone(), pattern: acl.pattern_type }
    }
}

impl std::fmt::Display for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let pattern = if self.pattern == MATCH { "MATCH" } else { PatternType::name_of(self.pattern) };
        let kind = ResourceType::name_of(self.kind);
        write!(f, "ResourcePattern(resourceType={kind}, name={}, patternType={pattern})", self.name)
    }
}

/// Checks in the same order as Kafka's tool, so that both report the same mistake first.
pub fn check(parsed: &Parsed) -> Result<(), Stop> {
    let wrong = |message: &str| Err(Stop::Usage(message.to_owned()));
    match (parsed.has("bootstrap-server"), parsed.has("bootstrap-controller")) {
        (true, true) => return wrong("Only one of --bootstrap-server or --bootstrap-controller must be specified"),
        (false, false) => return wrong("One of --bootstrap-server or --bootstrap-controller must be specified"),
        _ => {}
    }
    if ["add", "remove", "list"].iter().filter(|action| parsed.has(action)).count() != 1 {
        return wrong("Command must include exactly one action: --list, --add, --remove. ");
    }
    let who = ["producer", "consumer", "allow-host", "allow-principal", "deny-host", "deny-principal"];
    parsed.exclude("list", &who)?;
    for role in ["producer", "consumer"] {
        parsed.exclude(role, &["operation", "deny-principal", "deny-host"])?;
    }
    if parsed.has("principal") && !parsed.has("list") {
        return wrong("The --principal option is only available if --list is set");
    }
    if parsed.has("producer") && !parsed.has("topic") {
        return wrong("With --producer you must specify a --topic");
    }
    if parsed.has("idempotent") && !parsed.has("producer") {
        return wrong("The --idempotent option is only available if --producer is set");
    }
    let is_foreign = !parsed.has("producer") && (parsed.has("cluster") || parsed.has("transactional-id"));
    if parsed.has("consumer") && (!parsed.has("topic") || !parsed.has("group") || is_foreign) {
        return wrong(
            "With --consumer you must specify a --topic and a --group and no --cluster or --transactional-id option \
             should be specified.",
        );
    }
    Ok(())
}

pub fn pattern(parsed: &Parsed) -> Result<i8, Failure> {
    let text = parsed.get("resource-pattern-type")?.unwrap_or("literal");
    match text.to_ascii_lowercase().as_str() {
        "literal" => Ok(PatternType::Literal as i8),
        "prefixed" => Ok(PatternType::Prefixed as i8),
        "any" => Ok(ANY),
        "match" => Ok(MATCH),
        _ => Err(Failure::Thrown(format!("Cannot parse argument '{text}' of option resource-pattern-type"))),
    }
}

/// Returns the resources on the command line. The pattern type applies to all but the cluster.
pub fn resources(parsed: &Parsed) -> Result<Vec<Resource>, Failure> {
    let pattern = pattern(parsed)?;
    let mut out = Vec::new();
    for (option, kind) in [
        ("topic", ResourceType::Topic),
        ("group", ResourceType::Group),
        ("transactional-id", ResourceType::TransactionalId),
        ("delegation-token", ResourceType::DelegationToken),
        ("user-principal", ResourceType::User),
    ] {
        let named = parsed.all(option).iter();
        out.extend(named.map(|name| Resource { kind: kind as i8, name: name.trim().to_owned(), pattern }));
    }
    if pattern == PatternType::Literal as i8 && (parsed.has("cluster") || parsed.has("idempotent")) {
        out.push(cluster());
    }
    Ok(out)
}

fn cluster() -> Resource {
    let pattern = PatternType::Literal as i8;
    Resource { kind: ResourceType::Cluster as i8, name: CLUSTER_NAME.to_owned(), pattern }
}

/// Returns the ACLs to add or remove. An empty set selects all ACLs of its resource.
pub fn wanted(parsed: &Parsed) -> Result<ByResource, Failure> {
    let mut out = ByResource::new();
    let mut add = |resource: &Resource, operations: &[i8]| -> Result<(), Failure> {
        let acls = entries(parsed, resource, operations)?;
        out.entry(resource.clone()).or_default().extend(acls);
        Ok(())
    };
    // As in Kafka's tool, a bad principal is reported before a missing resource.
    principals(parsed, "allow-principal")?;
    principals(parsed, "deny-principal")?;
    let resources = resources(parsed)?;
    if resources.is_empty() {
        return Err(Failure::Usage(
            "You must provide at least one resource: --topic <topic> or --cluster or --group <group> or \
             --delegation-token <Delegation Token ID>"
                .to_owned(),
        ));
    }
    let (producer, consumer) = (parsed.has("producer"), parsed.has("consumer"));
    let of = |operations: &[Operation]| operations.iter().map(|operation| *operation as i8).collect::<Vec<i8>>();
    for resource in &resources {
        let is = |kind: ResourceType| resource.kind == kind as i8;
        if !producer && !consumer {
            let named = parsed.all("operation").iter().map(|name| operation(name.trim()));
            let named: Vec<i8> = named.collect();
            add(resource, if named.is_empty() { &[Operation::All as i8] } else { &named })?;
        }
        if producer && is(ResourceType::Topic) {
            add(resource, &of(&[Operation::Write, Operation::Describe, Operation::Create]))?;
        }
        if producer && is(ResourceType::TransactionalId) {
            add(resource, &of(&[Operation::Write, Operation::Describe]))?;
        }
        if consumer && is(ResourceType::Topic) {
            add(resource, &of(&[Operation::Read, Operation::Describe]))?;
        }
        if consumer && is(ResourceType::Group) {
            add(resource, &of(&[Operation::Read]))?;
        }
    }
    if producer && parsed.has("idempotent") {
        add(&cluster(), &of(&[Operation::IdempotentWrite]))?;
    }
    check_operations(&out)?;
    Ok(out)
}

const OPERATIONS: &[(&str, Operation)] = &[
    ("ALL", Operation::All),
    ("READ", Operation::Read),
    ("WRITE", Operation::Write),
    ("CREATE", Operation::Create),
    ("DELETE", Operation::Delete),
    ("ALTER", Operation::Alter),
    ("DESCRIBE", Operation::Describe),
    ("CLUSTERACTION", Operation::ClusterAction),
    ("DESCRIBECONFIGS", Operation::DescribeConfigs),
    ("ALTERCONFIGS", Operation::AlterConfigs),
    ("IDEMPOTENTWRITE", Operation::IdempotentWrite),
    ("CREATETOKENS", Operation::CreateTokens),
    ("DESCRIBETOKENS", Operation::DescribeTokens),
    ("TWOPHASECOMMIT", Operation::TwoPhaseCommit),
];

/// Returns 0, which no resource supports, for an unknown name.
fn operation(name: &str) -> i8 {
    let name = name.to_ascii_uppercase();
    OPERATIONS.iter().find(|(known, _)| *known == name).map_or(0, |(_, operation)| *operation as i8)
}

fn principals(parsed: &Parsed, option: &str) -> Result<Vec<String>, Failure> {
    let all = parsed.all(option).iter().map(|text| text.trim());
    all.map(|text| match text.contains(':') {
        true => Ok(text.to_owned()),
        false => {
            Err(Failure::Thrown(format!("expected a string in format principalType:principalName but got {text}")))
        }
    })
    .collect()
}

/// Only `--list` accepts `--principal`, and its value is optional.
pub fn listed_principals(parsed: &Parsed) -> Result<Vec<String>, Failure> {
    principals(parsed, "principal")
}

fn entries(parsed: &Parsed, resource: &Resource, operations: &[i8]) -> Result<Vec<Acl>, Failure> {
    let mut out = Vec::new();
    for (permission, principal, host) in
        [(Permission::Allow, "allow-principal", "allow-host"), (Permission::Deny, "deny-principal", "deny-host")]
    {
        let everywhere = [WILDCARD.to_owned()];
        let hosts = if parsed.has(host) { parsed.all(host) } else { &everywhere };
        for principal in principals(parsed, principal)? {
            for host in hosts {
                out.extend(operations.iter().map(|operation| Acl {
                    resource_type: resource.kind,
                    resource_name: resource.name.clone(),
                    pattern_type: resource.pattern,
                    principal: principal.clone(),
                    host: Host::new(host.trim()),
                    operation: *operation,
                    permission: permission as i8,
                }));
            }
        }
    }
    Ok(out)
}

fn check_operations(wanted: &ByResource) -> Result<(), Failure> {
    use ResourceType::*;
    for (resource, acls) in wanted {
        let Some(kind) = [Topic, Group, Cluster, TransactionalId, DelegationToken, User]
            .into_iter()
            .find(|kind| *kind as i8 == resource.kind)
        else {
            continue;
        };
        let valid: Vec<i8> =
            kind.operations().iter().chain([&Operation::All]).map(|operation| *operation as i8).collect();
        if acls.iter().any(|acl| !valid.contains(&acl.operation)) {
            let names: Vec<&str> = valid.iter().map(|code| Operation::name_of(*code)).collect();
            return Err(Failure::Usage(format!(
                "ResourceType {} only supports operations [{}]",
                ResourceType::name_of(resource.kind),
                names.join(", ")
            )));
        }
    }
    Ok(())
}

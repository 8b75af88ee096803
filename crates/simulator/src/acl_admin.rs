//! A super user that manages ACLs in runs with an authorizer.
//!
//! It keeps creating and deleting *toggles*: single ACLs that each decide whether clients may
//! describe one topic. If the response to a change is lost, it is unknown whether and when the
//! change takes effect. That toggle is then replaced with a new one.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::delete_acls_request::DeleteAclsFilter;
use protocol::messages::{CreateAclsRequest, CreateTopicsRequest, DeleteAclsRequest};
use protocol::time::Now;
use security::acl::{EVERYBODY, Operation, PatternType, Permission, ResourceType, WILDCARD};

use crate::checkers::acls::Acls;
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, LEDGER, OUTPUT, TOPIC, To, accept, decoded, frame};
use crate::plan::{GROUP, LOOP_GROUP};
use crate::simulation::NODES;

const ACLS_VERSION: i16 = 3;
const TOPICS_VERSION: i16 = 7;
const PAUSE_MS: i64 = 200;
const TOGGLES: usize = 6;
/// A topic that exists and that no client may describe.
pub const HIDDEN_TOPIC: &str = "vault";
pub const CLIENTS: &str = "User:ANONYMOUS";
const CLIENTS_HOST: &str = "10.0.0.0";
/// Clients may describe topics with this prefix unless an ACL denies it.
const VISIBLE_PREFIX: &str = "open-";

/// An ACL. [`Acl::on`] allows clients an operation on a literal resource.
struct Acl {
    kind: ResourceType,
    name: String,
    pattern: PatternType,
    principal: &'static str,
    host: &'static str,
    operation: Operation,
    permission: Permission,
}

impl Acl {
    fn on(kind: ResourceType, name: &str, operation: Operation) -> Acl {
        let (pattern, permission) = (PatternType::Literal, Permission::Allow);
        Acl { kind, name: name.to_owned(), pattern, principal: CLIENTS, host: WILDCARD, operation, permission }
    }

    fn creation(&self) -> AclCreation<'_> {
        AclCreation {
            resource_type: self.kind as i8,
            resource_name: self.name.as_str().into(),
            resource_pattern_type: self.pattern as i8,
            principal: self.principal.into(),
            host: self.host.into(),
            operation: self.operation as i8,
            permission_type: self.permission as i8,
            ..Default::default()
        }
    }

    fn filter(&self) -> DeleteAclsFilter<'_> {
        DeleteAclsFilter {
            resource_type_filter: self.kind as i8,
            resource_name_filter: Some(self.name.as_str().into()),
            pattern_type_filter: self.pattern as i8,
            principal_filter: Some(self.principal.into()),
            host_filter: Some(self.host.into()),
            operation: self.operation as i8,
            permission_type: self.permission as i8,
            ..Default::default()
        }
    }
}

/// The ACLs that the other clients of a run need.
fn grants() -> Vec<Acl> {
    use ResourceType::{Group, Topic, TransactionalId};
    let mut acls: Vec<Acl> = [TOPIC, LEDGER, OUTPUT].map(|name| Acl::on(Topic, name, Operation::All)).into();
    acls.extend([GROUP, LOOP_GROUP].map(|name| Acl::on(Group, name, Operation::All)));
    acls.push(Acl { pattern: PatternType::Prefixed, ..Acl::on(Topic, "topic-", Operation::All) });
    acls.push(Acl { pattern: PatternType::Prefixed, ..Acl::on(Topic, VISIBLE_PREFIX, Operation::Describe) });
    acls.push(Acl::on(TransactionalId, WILDCARD, Operation::All));
    acls
}

/// Whether a toggle's ACL denies what another ACL allows.
fn is_denial(toggle: usize) -> bool {
    toggle % 4 == 3
}

/// The topic that a toggle controls.
pub fn topic_of(toggle: usize) -> String {
    format!("{}{toggle}-", if is_denial(toggle) { VISIBLE_PREFIX } else { "door-" })
}

fn acl_of(toggle: usize) -> Acl {
    let acl = |operation| Acl::on(ResourceType::Topic, &topic_of(toggle), operation);
    match toggle % 4 {
        0 => acl(Operation::Describe),
        1 => Acl { pattern: PatternType::Prefixed, principal: EVERYBODY, ..acl(Operation::Read) },
        2 => Acl { host: CLIENTS_HOST, ..acl(Operation::Write) },
        _ => Acl { permission: Permission::Deny, ..acl(Operation::Describe) },
    }
}

pub struct AclAdmin {
    rng: fastrand::Rng,
    next_at_ms: i64,
    has_granted: bool,
    has_hidden_topic: bool,
    /// Whether the ACL of each toggle exists. Toggles in an unknown state are left out.
    toggles: BTreeMap<usize, bool>,
    /// The toggles that the last request changed, and their requested state.
    in_flight: (Vec<usize>, bool),
    pub is_draining: bool,
    /// When it stopped changing ACLs.
    pub done_ms: Option<i64>,
}

impl AclAdmin {
    pub fn new(seed: u64) -> Self {
        AclAdmin {
            rng: fastrand::Rng::with_seed(seed),
            next_at_ms: 0,
            has_granted: false,
            has_hidden_topic: false,
            toggles: BTreeMap::new(),
            in_flight: (Vec::new(), false),
            is_draining: false,
            done_ms: None,
        }
    }

    /// Whether the other clients can start.
    pub fn is_set_up(&self) -> bool {
        self.has_hidden_topic
    }

    /// Returns the next request, or the time at which there will be one.
    pub fn next_request(&mut self, now: Now, acls: &mut Acls) -> Result<ClientRequest, i64> {
        let to = To::Node(self.rng.i32(1..=NODES));
        if !self.has_granted {
            return Ok(create(to, &grants()));
        }
        if !self.has_hidden_topic {
            let topic = CreatableTopic {
                name: HIDDEN_TOPIC.into(),
                num_partitions: 1,
                replication_factor: 3,
                ..Default::default()
            };
            let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
            return Ok(ClientRequest::new(
                to,
                ApiKey::CreateTopics,
                frame(ApiKey::CreateTopics, TOPICS_VERSION, &request),
            ));
        }
        if self.is_draining {
            self.done_ms.get_or_insert(now.mono_ms);
            return Err(now.mono_ms + 1_000);
        }
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        while self.toggles.len() < TOGGLES {
            let toggle = acls.toggles();
            acls.add_toggle(is_denial(toggle));
            self.toggles.insert(toggle, false);
        }
        let (first, exists) =
            self.rng.choice(&self.toggles).map(|(toggle, exists)| (*toggle, *exists)).expect("there are toggles");
        let mut toggles = vec![first];
        let others = self.toggles.iter().filter(|(toggle, there)| **toggle != first && **there == exists);
        toggles.extend(others.map(|(toggle, _)| *toggle).take(self.rng.usize(0..3)));
        for toggle in &toggles {
            self.toggles.remove(toggle);
            acls.on_change_sent(*toggle, now.mono_ms);
        }
        let changed: Vec<Acl> = toggles.iter().map(|toggle| acl_of(*toggle)).collect();
        self.in_flight = (toggles, !exists);
        Ok(if exists { delete(to, &changed) } else { create(to, &changed) })
    }

    pub fn on_response(&mut self, key: ApiKey, frame: &[u8], now: Now, checkers: &mut Checkers) -> Result<(), String> {
        self.next_at_ms = now.mono_ms + self.rng.i64(0..PAUSE_MS);
        let codes: Vec<i16> = match key {
            ApiKey::CreateTopics => {
                let response = decoded::<CreateTopicsRequest<'_>>(frame, TOPICS_VERSION)?;
                let there = ErrorCode::TopicAlreadyExists as i16;
                response.topics.iter().map(|topic| topic.error_code).filter(|code| *code != there).collect()
            }
            ApiKey::CreateAcls => {
                let response = decoded::<CreateAclsRequest<'_>>(frame, ACLS_VERSION)?;
                response.results.iter().map(|result| result.error_code).collect()
            }
            _ => {
                let response = decoded::<DeleteAclsRequest<'_>>(frame, ACLS_VERSION)?;
                response.filter_results.iter().map(|result| result.error_code).collect()
            }
        };
        if codes.contains(&(ErrorCode::ClusterAuthorizationFailed as i16)) {
            checkers.violation(Checker::Acls, "a super user was refused".to_owned());
        }
        codes.into_iter().try_for_each(accept)?;
        if !self.has_hidden_topic {
            self.has_hidden_topic = self.has_granted;
            self.has_granted = true;
            return Ok(());
        }
        let (toggles, exists) = std::mem::take(&mut self.in_flight);
        for toggle in toggles {
            checkers.acls.on_change_acknowledged(toggle, &mut checkers.violations);
            self.toggles.insert(toggle, exists);
        }
        Ok(())
    }
}

fn create(to: To, acls: &[Acl]) -> ClientRequest {
    let request = CreateAclsRequest { creations: acls.iter().map(Acl::creation).collect(), ..Default::default() };
    ClientRequest::new(to, ApiKey::CreateAcls, frame(ApiKey::CreateAcls, ACLS_VERSION, &request))
}

fn delete(to: To, acls: &[Acl]) -> ClientRequest {
    let request = DeleteAclsRequest { filters: acls.iter().map(Acl::filter).collect(), ..Default::default() };
    ClientRequest::new(to, ApiKey::DeleteAcls, frame(ApiKey::DeleteAcls, ACLS_VERSION, &request))
}

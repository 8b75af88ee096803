//! Whoever says who may do what, where nodes ask for that: it logs in as they do, and may do everything itself.
//!
//! Whether clients may see a topic hangs on one ACL for each, a door, which it makes and takes away. Of a change whose
//! answer was lost nobody knows whether and when it takes effect: that door is left alone from then on, for another one.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::delete_acls_request::DeleteAclsFilter;
use protocol::messages::{CreateAclsRequest, CreateTopicsRequest, DeleteAclsRequest};
use protocol::time::Now;
use security::acl::{EVERYBODY, Operation, PatternType, Permission, ResourceType, WILDCARD};

use crate::checkers::Checkers;
use crate::checkers::acls::Acls;
use crate::client::{LEDGER, OUTPUT, Question, TOPIC, To, accept, decoded, frame};
use crate::life::NODES;
use crate::plan::{GROUP, LOOP_GROUP};

const ACLS_VERSION: i16 = 3;
const TOPICS_VERSION: i16 = 7;
const PAUSE_MS: i64 = 200;
const DOORS: usize = 6;
/// A topic that is there, and that no client may see.
pub const VAULT: &str = "vault";
pub const CLIENTS: &str = "User:ANONYMOUS";
const CLIENTS_HOST: &str = "10.0.0.0";
/// Clients may see topics that begin so, unless they are denied it.
const OPEN: &str = "open-";

/// Who may do what with which resources; one that allows clients everything with a topic, if nothing else is said.
struct Rule {
    kind: ResourceType,
    name: String,
    pattern: PatternType,
    principal: &'static str,
    host: &'static str,
    operation: Operation,
    permission: Permission,
}

impl Rule {
    fn on(kind: ResourceType, name: &str, operation: Operation) -> Rule {
        let (pattern, permission) = (PatternType::Literal, Permission::Allow);
        Rule { kind, name: name.to_owned(), pattern, principal: CLIENTS, host: WILDCARD, operation, permission }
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

/// What the other clients of a life need.
fn grants() -> Vec<Rule> {
    use ResourceType::{Group, Topic, TransactionalId};
    let mut rules: Vec<Rule> = [TOPIC, LEDGER, OUTPUT].map(|name| Rule::on(Topic, name, Operation::All)).into();
    rules.extend([GROUP, LOOP_GROUP].map(|name| Rule::on(Group, name, Operation::All)));
    rules.push(Rule { pattern: PatternType::Prefixed, ..Rule::on(Topic, "topic-", Operation::All) });
    rules.push(Rule { pattern: PatternType::Prefixed, ..Rule::on(Topic, OPEN, Operation::Describe) });
    rules.push(Rule::on(TransactionalId, WILDCARD, Operation::All));
    rules
}

/// The ACL of a door denies what another one allows.
fn is_denial(door: usize) -> bool {
    door % 4 == 3
}

/// The topic that can be seen when the door is open.
pub fn behind(door: usize) -> String {
    format!("{}{door}-", if is_denial(door) { OPEN } else { "door-" })
}

fn rule_of(door: usize) -> Rule {
    let rule = |operation| Rule::on(ResourceType::Topic, &behind(door), operation);
    match door % 4 {
        0 => rule(Operation::Describe),
        1 => Rule { pattern: PatternType::Prefixed, principal: EVERYBODY, ..rule(Operation::Read) },
        2 => Rule { host: CLIENTS_HOST, ..rule(Operation::Write) },
        _ => Rule { permission: Permission::Deny, ..rule(Operation::Describe) },
    }
}

pub struct Keeper {
    rng: fastrand::Rng,
    next_at_ms: i64,
    has_granted: bool,
    has_vault: bool,
    /// Whether the ACL of a door is there, where that is certain.
    doors: BTreeMap<usize, bool>,
    /// Those that it has asked to have changed, and what it asked for.
    asked: (Vec<usize>, bool),
    pub is_draining: bool,
    /// When it asked for the last time.
    pub done_ms: Option<i64>,
}

impl Keeper {
    pub fn new(seed: u64) -> Self {
        Keeper {
            rng: fastrand::Rng::with_seed(seed),
            next_at_ms: 0,
            has_granted: false,
            has_vault: false,
            doors: BTreeMap::new(),
            asked: (Vec::new(), false),
            is_draining: false,
            done_ms: None,
        }
    }

    /// The others can begin.
    pub fn is_settled(&self) -> bool {
        self.has_vault
    }

    /// What to ask now, or when there will be something to ask.
    pub fn next_question(&mut self, now: Now, rules: &mut Acls) -> Result<Question, i64> {
        let to = To::Node(self.rng.i32(1..=NODES));
        if !self.has_granted {
            return Ok(create(to, &grants()));
        }
        if !self.has_vault {
            let topic =
                CreatableTopic { name: VAULT.into(), num_partitions: 1, replication_factor: 3, ..Default::default() };
            let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
            return Ok(Question::new(to, ApiKey::CreateTopics, frame(ApiKey::CreateTopics, TOPICS_VERSION, &request)));
        }
        if self.is_draining {
            self.done_ms.get_or_insert(now.mono_ms);
            return Err(now.mono_ms + 1_000);
        }
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        while self.doors.len() < DOORS {
            let door = rules.doors();
            rules.add_door(is_denial(door));
            self.doors.insert(door, false);
        }
        let (first, is_there) = self.rng.choice(&self.doors).map(|(door, is_there)| (*door, *is_there)).expect("some");
        let mut doors = vec![first];
        let others = self.doors.iter().filter(|(door, there)| **door != first && **there == is_there);
        doors.extend(others.map(|(door, _)| *door).take(self.rng.usize(0..3)));
        for door in &doors {
            self.doors.remove(door);
            rules.on_asked(*door, now.mono_ms);
        }
        let changed: Vec<Rule> = doors.iter().map(|door| rule_of(*door)).collect();
        self.asked = (doors, !is_there);
        Ok(if is_there { delete(to, &changed) } else { create(to, &changed) })
    }

    pub fn on_answer(&mut self, key: ApiKey, frame: &[u8], now: Now, checkers: &mut Checkers) -> Result<(), String> {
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
            checkers.violation("a super user is refused".to_owned());
        }
        codes.into_iter().try_for_each(accept)?;
        if !self.has_vault {
            self.has_vault = self.has_granted;
            self.has_granted = true;
            return Ok(());
        }
        let (doors, is_there) = std::mem::take(&mut self.asked);
        for door in doors {
            checkers.acls.on_answered(door);
            self.doors.insert(door, is_there);
        }
        Ok(())
    }
}

fn create(to: To, rules: &[Rule]) -> Question {
    let request = CreateAclsRequest { creations: rules.iter().map(Rule::creation).collect(), ..Default::default() };
    Question::new(to, ApiKey::CreateAcls, frame(ApiKey::CreateAcls, ACLS_VERSION, &request))
}

fn delete(to: To, rules: &[Rule]) -> Question {
    let request = DeleteAclsRequest { filters: rules.iter().map(Rule::filter).collect(), ..Default::default() };
    Question::new(to, ApiKey::DeleteAcls, frame(ApiKey::DeleteAcls, ACLS_VERSION, &request))
}

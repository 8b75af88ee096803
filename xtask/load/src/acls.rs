//! Measures the cost of ACLs: the Metadata and Produce latency of a user who may access a few of very many topics,
//! compared with that of a super user, who bypasses the ACLs.

use std::time::{Duration, Instant};

use protocol::codec::Request;
use protocol::error::ErrorCode;
use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{CreateAclsRequest, CreateTopicsRequest, MetadataRequest, ProduceRequest};
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::Records;
use tools::client::{Answer, Client, Settings, Target};
use tools::props::Props;

use crate::Failure;
use crate::figures::{Latencies, less, ms};
use crate::nodes::{Nodes, ask};
use crate::target::PRODUCE;

const TOPICS: usize = 5_000;
const ACLS: usize = 100_000;
const USERS: usize = 1_000;
const TEAMS: usize = 700;
/// The number of topics or ACLs per request. Apache Kafka's controller accepts at most 10,000 records at once.
const AT_ONCE: usize = 1_000;
/// Apache Kafka's brokers expose a topic only after they have created the logs of all earlier topics.
const SEEN_MAX: Duration = Duration::from_secs(600);
const LOOKS: usize = 100;
const WRITES: usize = 3_000;
/// The node id that the client gives its first bootstrap address.
const BOOTSTRAP: i32 = -1;
const TOPIC: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;
const WRITE: i8 = 4;
const ALLOW: i8 = 3;

/// `configs` are the properties of a super user, and of `alice`. Both repeat their requests for `warm_up` first.
pub fn run(nodes: &Nodes, configs: &[String], warm_up: Duration) -> Result<(), Failure> {
    let [admin, alice] = configs else { return Err("--config is wanted twice".to_owned()) };
    let (mut admin, mut alice) = (client(nodes, admin)?, client(nodes, alice)?);
    create_topics(&mut admin)?;
    let start = Instant::now();
    create_acls(&mut admin)?;
    less("creating 100,000 ACLs", "s", start.elapsed().as_secs_f64());
    let hers: Vec<AclCreation<'_>> = (0..ACLS).step_by(USERS).map(acl).collect();
    let may_see = |topic: &String| hers.iter().any(|acl| is_of(acl, topic));
    let seen_by_her = (0..TOPICS).map(topic).filter(may_see).count();
    let mut users = [("super user", &mut admin, TOPICS), ("user with 100 ACLs", &mut alice, seen_by_her)];
    users.iter_mut().try_for_each(|(who, client, seen)| wait_for_topics(client, who, *seen))?;
    let start = Instant::now();
    while start.elapsed() < warm_up {
        users
            .iter_mut()
            .try_for_each(|(_, client, _)| look(client).and_then(|_| write(client, WRITES / LOOKS)).map(drop))?;
    }
    for (who, client, seen) in users {
        let (mut latencies, before) = (Latencies::default(), nodes.cpu()?);
        for _ in 0..LOOKS {
            latencies.add(look(client)?.0);
        }
        let (cpu, name) = (nodes.cpu()? - before, format!("{who}, metadata of {seen} topics:"));
        latencies.print(&name);
        less(&format!("{name} broker CPU"), "ms", ms(cpu) / LOOKS as f64);
        write(client, WRITES)?.print(&format!("{who}, producing a record:"));
    }
    Ok(())
}

fn client(nodes: &Nodes, config: &str) -> Result<Client, Failure> {
    let node = nodes.all.first().ok_or("no nodes")?;
    let settings = Settings::admin(&node.address.to_string(), &Props::load(config)?).map_err(|e| e.to_string())?;
    Ok(Client::new(settings))
}

fn topic(i: usize) -> String {
    format!("team-{}-topic-{i}", i % TEAMS)
}

fn create_topics(admin: &mut Client) -> Result<(), Failure> {
    let topic = |i: usize| CreatableTopic {
        name: topic(i).into(),
        num_partitions: 1,
        replication_factor: 1,
        ..Default::default()
    };
    for from in (0..TOPICS).step_by(AT_ONCE) {
        let build = |_| CreateTopicsRequest {
            topics: (from..from + AT_ONCE).map(topic).collect(),
            timeout_ms: 30_000,
            ..Default::default()
        };
        let answer = call(admin, "createTopics", build)?;
        let response = answer.get().map_err(|e| e.to_string())?;
        all_well(response.topics.iter().map(|topic| topic.error_code))?;
    }
    Ok(())
}

/// Returns a unique ACL. Each user gets ninety literal topic names and ten team prefixes.
fn acl(i: usize) -> AclCreation<'static> {
    let (user, nth) = (i % USERS, i / USERS);
    let (pattern_type, name) = match nth.is_multiple_of(10) {
        true => (PREFIXED, format!("team-{}-", (user + 7 * nth) % TEAMS)),
        false => (LITERAL, topic((user + 50 * nth) % TOPICS)),
    };
    AclCreation {
        resource_type: TOPIC,
        resource_name: name.into(),
        resource_pattern_type: pattern_type,
        principal: if user == 0 { "User:alice".into() } else { format!("User:{user}").into() },
        host: "*".into(),
        operation: WRITE,
        permission_type: ALLOW,
        ..Default::default()
    }
}

fn is_of(acl: &AclCreation<'_>, topic: &str) -> bool {
    match acl.resource_pattern_type {
        PREFIXED => topic.starts_with(&*acl.resource_name),
        _ => topic == &*acl.resource_name,
    }
}

fn create_acls(admin: &mut Client) -> Result<(), Failure> {
    for from in (0..ACLS).step_by(AT_ONCE) {
        let build =
            |_| CreateAclsRequest { creations: (from..from + AT_ONCE).map(acl).collect(), ..Default::default() };
        let answer = call(admin, "createAcls", build)?;
        let response = answer.get().map_err(|e| e.to_string())?;
        all_well(response.results.iter().map(|result| result.error_code))?;
    }
    Ok(())
}

fn call<R: Request>(client: &mut Client, name: &str, build: impl Fn(i16) -> R) -> Result<Answer<R>, Failure> {
    client.call(name, Target::Any, build, |_| ErrorCode::None).map_err(|e| e.to_string())
}

fn all_well(codes: impl Iterator<Item = i16>) -> Result<(), Failure> {
    match codes.map(ErrorCode::from_i16).find(|code| *code != ErrorCode::None) {
        Some(code) => Err(format!("not created: {}", code.name())),
        None => Ok(()),
    }
}

/// Times a Metadata request for all topics, and counts the topics of its response.
fn look(client: &mut Client) -> Result<(Duration, usize), Failure> {
    let start = Instant::now();
    let answer = call(client, "metadata", |_| MetadataRequest { topics: None, ..Default::default() })?;
    Ok((start.elapsed(), answer.get().map_err(|e| e.to_string())?.topics.len()))
}

fn wait_for_topics(client: &mut Client, who: &str, wanted: usize) -> Result<(), Failure> {
    let start = Instant::now();
    loop {
        match look(client)?.1 {
            count if count == wanted => return Ok(()),
            count if start.elapsed() > SEEN_MAX => return Err(format!("the {who} sees {count} topics of {wanted}")),
            _ => std::thread::sleep(Duration::from_millis(100)),
        }
    }
}

/// Times sequential single-record writes to a topic that both users may write to.
fn write(client: &mut Client, count: usize) -> Result<Latencies, Failure> {
    let mut batch = BatchBuilder::new(BatchSpec::default());
    batch.append(0, None, Some(b"one"), &[]);
    let batch = batch.build();
    let records = Some(Records::Inline(batch.as_slice().into()));
    let data = PartitionProduceData { index: 0, records, ..Default::default() };
    let topic = TopicProduceData { name: topic(50).into(), partition_data: vec![data], ..Default::default() };
    let request = ProduceRequest { acks: 1, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() };
    let connection = client.connection(BOOTSTRAP).map_err(|e| e.to_string())?;
    let mut latencies = Latencies::default();
    for _ in 0..count {
        let start = Instant::now();
        let answer = ask(connection, &request, PRODUCE)?;
        latencies.add(start.elapsed());
        let response = answer.get().map_err(|e| e.to_string())?;
        all_well(response.responses.iter().flat_map(|topic| &topic.partition_responses).map(|p| p.error_code))?;
    }
    Ok(latencies)
}

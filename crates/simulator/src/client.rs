//! A client of the cluster: one request at a time over one connection, retried elsewhere when it fails.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::codec::{Message, Request};
use protocol::error::ErrorCode;
use protocol::header::{decode_response, encode_request};
use protocol::messages::metadata_request::MetadataRequestTopic;
use protocol::messages::{MetadataRequest, SaslAuthenticateRequest, SaslHandshakeRequest};
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::checkers::Checkers;
use crate::consumer::Consumer;
use crate::creator::Creator;
use crate::keeper::Keeper;
use crate::network::{CLIENT_PORT, INTERNAL_PORT};
use crate::producer::Producer;
use crate::reader::Reader;
use crate::reassigner::Reassigner;
use crate::transactor::Transactor;
use crate::visitor::Visitor;
use crate::worker::Worker;

/// Of the plain producers; and what a loop reads.
pub const TOPIC: &str = "journal";
/// Of those who write in transactions.
pub const LEDGER: &str = "ledger";
/// What a loop writes.
pub const OUTPUT: &str = "output";
pub const PARTITIONS: i32 = 2;
const METADATA_VERSION: i16 = 13;

/// Given up after this long; the connection with it. Kafka's clients wait for 30 s.
const REQUEST_TIMEOUT_MS: i64 = 1_500;
const BACKOFF_MS: i64 = 50;
/// Shorter than the nodes' `connections.max.reauth.ms`.
const SESSION_MS: i64 = 2_000;
/// The correlation id of requests that log in: if one fails, the next question does.
const LOGIN: i32 = 0;

/// What a client wants of the network.
pub enum Action {
    /// A new connection to a port of a node; the old one goes.
    Dial(i32, u16),
    /// Over the connection that is there or about to be.
    Send(Vec<u8>),
    Close,
    WakeAt(i64),
    /// For the trace.
    Note(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum To {
    Anybody,
    Node(i32),
    Leader(&'static str, i32),
}

/// What a role wants to ask next, and of whom.
pub struct Question {
    pub to: To,
    pub key: ApiKey,
    pub frame: Vec<u8>,
    pub timeout_ms: i64,
}

impl Question {
    pub fn new(to: To, key: ApiKey, frame: Vec<u8>) -> Self {
        Question { to, key, frame, timeout_ms: REQUEST_TIMEOUT_MS }
    }
}

/// An answer, from whom, and to a question of when.
pub struct Answer<'a> {
    pub key: ApiKey,
    pub frame: &'a [u8],
    pub node: i32,
    pub sent_ms: i64,
    pub now: Now,
}

pub enum Role {
    Creator(Creator),
    Reassigner(Reassigner),
    Producer(Producer),
    Consumer(Consumer),
    Transactor(Box<Transactor>),
    Reader(Reader),
    Worker(Box<Worker>),
    Keeper(Box<Keeper>),
    Visitor(Visitor),
}

impl Role {
    /// The topics whose places it must know.
    fn topics(&self) -> Vec<&'static str> {
        match self {
            Role::Creator(_) | Role::Reassigner(_) | Role::Keeper(_) | Role::Visitor(_) => Vec::new(),
            Role::Producer(_) | Role::Consumer(_) => vec![TOPIC],
            Role::Transactor(_) => vec![LEDGER],
            Role::Reader(reader) => vec![reader.topic],
            Role::Worker(_) => vec![TOPIC, OUTPUT],
        }
    }

    /// What to ask, or when there will be something to ask.
    fn next_question(&mut self, known: Option<&Directory>, now: Now, checkers: &mut Checkers) -> Result<Question, i64> {
        let directory = match (&mut *self, known) {
            (Role::Creator(creator), _) => return creator.next_question(now),
            (Role::Reassigner(reassigner), _) => return reassigner.next_question(now),
            (Role::Keeper(keeper), _) => return keeper.next_question(now, &mut checkers.acls),
            (Role::Visitor(visitor), _) => return visitor.next_question(now, checkers),
            (role, None) => return Ok(metadata(&role.topics())),
            (_, Some(directory)) => directory,
        };
        match self {
            Role::Creator(_) | Role::Reassigner(_) | Role::Keeper(_) | Role::Visitor(_) => {
                unreachable!("they know no places")
            }
            Role::Producer(producer) => producer.next_question(directory, now),
            Role::Consumer(consumer) => Ok(consumer.next_question(directory)),
            Role::Reader(reader) => Ok(reader.next_question(directory)),
            Role::Transactor(transactor) => transactor.next_question(directory, now, checkers),
            Role::Worker(worker) => worker.next_question(directory, now, checkers),
        }
    }

    fn on_answer(&mut self, answer: &Answer<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let (frame, now) = (answer.frame, answer.now);
        match self {
            Role::Creator(creator) => creator.on_answer(frame, now),
            Role::Reassigner(reassigner) => reassigner.on_answer(frame, now),
            Role::Producer(producer) => producer.on_answer(answer.key, frame, now, checkers),
            Role::Consumer(consumer) => consumer.on_answer(frame, checkers),
            Role::Reader(reader) => reader.on_answer(answer, checkers),
            Role::Transactor(transactor) => transactor.on_answer(answer, checkers),
            Role::Worker(worker) => worker.on_answer(answer, checkers),
            Role::Keeper(keeper) => keeper.on_answer(answer.key, frame, now, checkers),
            Role::Visitor(visitor) => visitor.on_answer(answer, checkers),
        }
    }

    /// Nobody knows what became of the last question.
    fn on_lost(&mut self, now: Now) {
        match self {
            Role::Transactor(transactor) => transactor.on_lost(now),
            Role::Worker(worker) => worker.on_lost(now),
            _ => {}
        }
    }
}

struct Asked {
    key: ApiKey,
    correlation: i32,
    sent_ms: i64,
    deadline_ms: i64,
}

/// Where the partitions are, as of the last answer.
#[derive(Default)]
pub struct Directory {
    topics: BTreeMap<String, Places>,
}

#[derive(Default)]
struct Places {
    id: Uuid,
    leaders: BTreeMap<i32, i32>,
}

impl Directory {
    pub fn topic_id(&self, topic: &str) -> Uuid {
        self.topics.get(topic).map_or(Uuid::ZERO, |places| places.id)
    }

    fn leader(&self, topic: &str, partition: i32) -> Option<i32> {
        self.topics.get(topic)?.leaders.get(&partition).copied()
    }
}

pub struct Client {
    pub role: Role,
    rng: fastrand::Rng,
    directory: Option<Directory>,
    /// The latest leader epoch that it has heard of, by topic and partition: a broker that was away speaks of earlier ones.
    epochs: BTreeMap<(Uuid, i32), i32>,
    asked: Option<Asked>,
    connected_to: Option<i32>,
    /// Whoever logs in has to do it again before this.
    session_end_ms: Option<i64>,
    nodes: i32,
    /// It waits at least this long for an answer.
    pub patience_ms: i64,
    correlation: i32,
    actions: Vec<Action>,
}

impl Client {
    pub fn new(role: Role, nodes: i32, seed: u64) -> Self {
        Client {
            role,
            rng: fastrand::Rng::with_seed(seed),
            directory: None,
            epochs: BTreeMap::new(),
            asked: None,
            connected_to: None,
            session_end_ms: None,
            nodes,
            patience_ms: 0,
            correlation: 0,
            actions: Vec::new(),
        }
    }

    /// Logs in as the nodes do, and may do everything.
    pub fn of_super_user(role: Role, nodes: i32, seed: u64) -> Self {
        Client { session_end_ms: Some(0), ..Client::new(role, nodes, seed) }
    }

    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Asks what there is to ask, or gives up what has taken too long.
    pub fn on_wake(&mut self, now: Now, checkers: &mut Checkers) {
        if let Some(asked) = &self.asked {
            if now.mono_ms >= asked.deadline_ms {
                self.fail(now);
            }
            return;
        }
        checkers.transactions.set_now(now.mono_ms);
        let question = match self.role.next_question(self.directory.as_ref(), now, checkers) {
            Ok(question) => question,
            Err(at_ms) => return self.actions.push(Action::WakeAt(at_ms)),
        };
        let anybody = self.rng.i32(1..=self.nodes);
        let to = match question.to {
            To::Anybody => Some(self.connected_to.unwrap_or(anybody)),
            To::Node(node) => Some(node),
            To::Leader(topic, partition) => self.directory.as_ref().and_then(|d| d.leader(topic, partition)),
        };
        let Some(to) = to else {
            self.fail(now);
            return;
        };
        if self.connected_to != Some(to) || self.session_end_ms.is_some_and(|end_ms| now.mono_ms >= end_ms) {
            self.dial(to, now);
        }
        self.correlation += 1;
        let mut frame = question.frame;
        // The header begins with key, version and correlation id, behind the length.
        frame[8..12].copy_from_slice(&self.correlation.to_be_bytes());
        let deadline_ms = now.mono_ms + question.timeout_ms.max(self.patience_ms);
        let (key, correlation) = (question.key, self.correlation);
        self.asked = Some(Asked { key, correlation, sent_ms: now.mono_ms, deadline_ms });
        self.actions.push(Action::Send(frame));
        self.actions.push(Action::WakeAt(deadline_ms));
    }

    fn dial(&mut self, node: i32, now: Now) {
        self.connected_to = Some(node);
        let Some(end_ms) = &mut self.session_end_ms else { return self.actions.push(Action::Dial(node, CLIENT_PORT)) };
        *end_ms = now.mono_ms + SESSION_MS;
        self.actions.push(Action::Dial(node, INTERNAL_PORT));
        let handshake = SaslHandshakeRequest { mechanism: "PLAIN".into() };
        self.actions.push(Action::Send(frame(ApiKey::SaslHandshake, 1, &handshake)));
        let login = SaslAuthenticateRequest { auth_bytes: b"\0n\0p".into(), ..Default::default() };
        self.actions.push(Action::Send(frame(ApiKey::SaslAuthenticate, 1, &login)));
    }

    pub fn on_frame(&mut self, frame: &[u8], now: Now, checkers: &mut Checkers) {
        let correlation = frame.first_chunk().map_or(-1, |bytes| i32::from_be_bytes(*bytes));
        if correlation == LOGIN {
            return;
        }
        let Some(asked) = self.asked.take() else { return };
        if correlation != asked.correlation {
            checkers.violation(format!("an answer to request {correlation}, {} is due", asked.correlation));
        }
        checkers.transactions.set_now(now.mono_ms);
        let node = self.connected_to.unwrap_or(0);
        let answer = Answer { key: asked.key, frame, node, sent_ms: asked.sent_ms, now };
        let result = match asked.key {
            ApiKey::Metadata => self.on_metadata(frame),
            _ => self.role.on_answer(&answer, checkers),
        };
        checkers.collect();
        match result {
            Ok(()) => self.actions.push(Action::WakeAt(now.mono_ms)),
            Err(reason) => {
                let of = self.connected_to.unwrap_or(0);
                self.actions.push(Action::Note(format!("node {of} says {reason}")));
                // The leader is another one by now, or will be.
                self.directory = None;
                self.actions.push(Action::WakeAt(now.mono_ms + self.rng.i64(1..BACKOFF_MS)));
            }
        }
    }

    pub fn on_closed(&mut self, now: Now) {
        self.connected_to = None;
        self.directory = None;
        if self.asked.take().is_some_and(|asked| asked.key != ApiKey::Metadata) {
            self.role.on_lost(now);
        }
        self.actions.push(Action::WakeAt(now.mono_ms + self.rng.i64(1..BACKOFF_MS)));
    }

    fn fail(&mut self, now: Now) {
        self.actions.push(Action::Close);
        self.on_closed(now);
    }

    fn on_metadata(&mut self, frame: &[u8]) -> Result<(), String> {
        let (_, response) =
            decode_response::<MetadataRequest<'_>>(frame, METADATA_VERSION).map_err(|e| e.to_string())?;
        let mut directory = Directory::default();
        for topic in &response.topics {
            accept(topic.error_code)?;
            let mut places = Places { id: topic.topic_id, leaders: BTreeMap::new() };
            for partition in topic.partitions.iter().filter(|partition| partition.leader_id >= 0) {
                let known = self.epochs.entry((topic.topic_id, partition.partition_index)).or_default();
                if partition.leader_epoch >= *known {
                    *known = partition.leader_epoch;
                    places.leaders.insert(partition.partition_index, partition.leader_id);
                }
            }
            let name = topic.name.as_deref().unwrap_or_default();
            directory.topics.insert(name.to_owned(), places);
        }
        self.directory = Some(directory);
        Ok(())
    }
}

pub fn accept(code: i16) -> Result<(), String> {
    match ErrorCode::from_i16(code) {
        ErrorCode::None => Ok(()),
        error => Err(error.to_string()),
    }
}

pub fn frame<M: Message>(key: ApiKey, version: i16, message: &M) -> Vec<u8> {
    encode_request(key, version, LOGIN, Some("simulated"), message).expect("our own requests can be encoded")
}

pub fn decoded<'a, R: Request>(frame: &'a [u8], version: i16) -> Result<R::Response<'a>, String> {
    decode_response::<R>(frame, version).map(|(_, response)| response).map_err(|error| error.to_string())
}

fn metadata(topics: &[&'static str]) -> Question {
    let topic = |name: &&'static str| MetadataRequestTopic { name: Some((*name).into()), ..Default::default() };
    let topics = Some(topics.iter().map(topic).collect());
    let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
    Question::new(To::Anybody, ApiKey::Metadata, frame(ApiKey::Metadata, METADATA_VERSION, &request))
}

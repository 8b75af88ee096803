//! Sends the same requests to both clusters and compares the responses.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use super::Fault;
use crate::conversations::answer::{self, IdOrder};
use crate::conversations::codec::{Names, Schema, Value};
use crate::conversations::compare;
use crate::conversations::conversation::{Exchange, find, read_frame};
use crate::conversations::rules::Rules;
use crate::conversations::script::{self, What};

/// A coordinator holds back the responses to these requests until other members have sent theirs.
const HELD_APIS: [&str; 2] = ["JoinGroup", "SyncGroup"];
/// After this time without a response to one of them, a fence decides whether the response is held back.
const PROMPT: Duration = Duration::from_millis(20);
/// The limit for a response that must come.
const LATE: Duration = Duration::from_secs(30);
/// The limit for transient states, such as a loading coordinator or an ending transaction.
const SETTLE_MAX: Duration = Duration::from_secs(30);
/// These rules apply only to random conversations, and take precedence over the common ones.
const RULES: &str = include_str!("../../random-conversations.txt");
/// The number of differences that are shown per response.
const SHOWN_MAX: usize = 10;
pub(super) const TOPICS: [(&str, i32); 3] = [("la", 3), ("lb", 2), ("lc", 1)];
const KAFKA: usize = 0;
pub const SIDES: [usize; 2] = [KAFKA, 1];

/// Encodes, decodes and compares requests and responses.
pub struct Speech {
    schema: Schema,
    rules: Rules,
}

impl Speech {
    pub fn of(root: &Path) -> Result<Speech, String> {
        let rules = format!("{RULES}\n{}", crate::conversations::rules_text(root)?);
        Ok(Speech { schema: crate::conversations::schema(root)?, rules: Rules::parse(&rules)? })
    }
}

/// The state of one side.
struct Side {
    port: u16,
    names: Names,
    /// Named parts of requests, which `@name` in a body refers to.
    parts: BTreeMap<String, String>,
    seen: IdOrder,
    streams: BTreeMap<u64, TcpStream>,
}

struct Due {
    api: String,
    version: i16,
    id: i32,
    body: String,
}

pub struct Pair {
    speech: Speech,
    sides: [Side; 2],
    /// The requests that neither side has responded to yet, by client.
    due: BTreeMap<u64, Due>,
    /// The prefix of the conversation's names.
    conversation: String,
    story: Vec<String>,
    /// The responses of both sides that the conversation has compared.
    transcript: Transcript,
    correlation_id: i32,
    pub asked: usize,
}

/// The responses of Kafka and of Zwirn.
pub type Answers = [Value; 2];
/// The compared responses of one conversation, without its name.
pub type Transcript = Vec<[Exchange; 2]>;

impl Pair {
    pub fn new(speech: Speech, ports: [u16; 2]) -> Pair {
        let side = |port| Side {
            port,
            names: Names::default(),
            parts: BTreeMap::new(),
            seen: IdOrder::default(),
            streams: BTreeMap::new(),
        };
        let sides = ports.map(side);
        Pair {
            speech,
            sides,
            due: BTreeMap::new(),
            conversation: String::new(),
            story: Vec::new(),
            transcript: Vec::new(),
            correlation_id: 0,
            asked: 0,
        }
    }

    /// Creates the topics and waits until the coordinators have loaded.
    pub fn prepare(&mut self) -> Result<(), String> {
        let topics: String =
            TOPICS.iter().map(|(n, p)| format!("{{Name:{n} NumPartitions:{p} ReplicationFactor:1}}")).collect();
        let prepared = |pair: &mut Pair, api: &str, version, body: &str, path: &str| -> Result<Answers, String> {
            let started = Instant::now();
            loop {
                let answers = pair.both(0, (api, version), body, LATE)?.ok_or_else(|| format!("no answer to {api}"))?;
                if answers.iter().all(|answer| find(answer, path).as_deref() == Some("0")) {
                    return Ok(answers);
                }
                if started.elapsed() > SETTLE_MAX {
                    return Err(format!("{api} goes on to fail: {answers:?}"));
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        };
        self.both(0, ("CreateTopics", 7), &format!("{{Topics:[{topics}] timeoutMs:9000}}"), LATE)?;
        for (topic, _) in TOPICS {
            let body = format!("{{Topics:[{{Name:{topic}}}]}}");
            let answers = prepared(self, "Metadata", 12, &body, "Topics[0].Partitions[0].ErrorCode")?;
            for (side, answer) in self.sides.iter_mut().zip(&answers) {
                side.learn_ids(answer);
            }
        }
        prepared(self, "FindCoordinator", 3, "{Key:any}", "ErrorCode")?;
        prepared(self, "FindCoordinator", 3, "{Key:any KeyType:1}", "ErrorCode")?;
        prepared(self, "OffsetFetch", 7, "{GroupId:any Topics:null}", "ErrorCode")?;
        prepared(self, "InitProducerId", 4, "{TransactionalId:any TransactionTimeoutMs:60000}", "ErrorCode")?;
        Ok(())
    }

    /// Starts a conversation with new connections and no state except the topics.
    pub fn begin(&mut self, conversation: &str) {
        conversation.clone_into(&mut self.conversation);
        self.due.clear();
        self.story.clear();
        self.transcript.clear();
        for side in &mut self.sides {
            side.streams.clear();
            side.names.variables.clear();
            side.parts.clear();
            side.seen = IdOrder::default();
        }
    }

    pub fn story(&self) -> String {
        self.story.join("\n")
    }

    pub fn take_transcript(&mut self) -> Transcript {
        std::mem::take(&mut self.transcript)
    }

    /// Whether `first` ended with two different responses, and Kafka has since given all of Zwirn's responses from `first`.
    pub fn kafka_has_matched(&self, first: &Transcript) -> bool {
        let is_same = |theirs, ours| compare::differences(theirs, ours, &self.speech.rules, &mut 0).is_empty();
        first.last().is_some_and(|[theirs, ours]| !is_same(theirs, ours))
            && self.transcript.len() >= first.len()
            && self.transcript.iter().zip(first).all(|([theirs, _], [_, ours])| is_same(theirs, ours))
    }

    pub fn is_busy(&self, client: u64) -> bool {
        self.due.contains_key(&client)
    }

    /// Defines a name that has its own value on each side: `$name` for a word, `@name` for a part of a request.
    pub fn set(&mut self, name: &str, answers: &Answers, path: &str) {
        for (side, answer) in self.sides.iter_mut().zip(answers) {
            if let Some(value) = find(answer, path) {
                side.names.variables.insert(name.to_owned(), value);
            }
        }
    }

    /// Returns a response in terms of the names that both sides share.
    pub fn named(&self, side: usize, answer: &Value) -> Value {
        self.sides[side].with_names(answer)
    }

    pub fn set_word(&mut self, name: &str, value: &str) {
        for side in &mut self.sides {
            side.names.variables.insert(name.to_owned(), value.to_owned());
        }
    }

    pub fn set_word_of(&mut self, side: usize, name: &str, value: &str) {
        self.sides[side].names.variables.insert(name.to_owned(), value.to_owned());
    }

    pub fn set_part_of(&mut self, side: usize, name: &str, part: String) {
        self.sides[side].parts.insert(name.to_owned(), part);
    }

    pub fn part(&self, side: usize, name: &str) -> String {
        self.sides[side].parts.get(name).cloned().unwrap_or_default()
    }

    pub fn set_part(&mut self, name: &str, of: impl Fn(usize) -> String) {
        for (i, side) in self.sides.iter_mut().enumerate() {
            side.parts.insert(name.to_owned(), of(i));
        }
    }

    /// Sends a request to both sides and compares the responses. Returns `None` if both hold theirs back.
    pub fn ask(&mut self, client: u64, api: &str, version: i16, body: &str) -> Result<Option<Answers>, Fault> {
        self.story.push(format!("  {client}: {api} {version} {body}"));
        let Some(mut answers) = self.both_unless_held(client, (api, version), body).map_err(Fault::Broken)? else {
            return Ok(None);
        };
        let started = Instant::now();
        for side in SIDES {
            while passes(&answers, side) && started.elapsed() < SETTLE_MAX {
                std::thread::sleep(Duration::from_millis(5));
                answers[side] = self.again(side, client, (api, version), body).map_err(Fault::Broken)?;
            }
        }
        self.compare(client, api, version, &answers)?;
        Ok(Some(answers))
    }

    /// Sends a request to both sides and compares only whether they refuse it.
    pub fn ask_whether(&mut self, client: u64, api: &str, version: i16, body: &str) -> Result<Answers, Fault> {
        self.story.push(format!("  {client}: {api} {version} {body}"));
        let answers = self.both(client, (api, version), body, LATE).map_err(Fault::Broken)?;
        let answers = answers.ok_or_else(|| Fault::Differs(format!("    no answer to {api}")))?;
        let codes = answers.each_ref().map(|answer| find(answer, "ErrorCode"));
        if codes[0] == codes[1] { Ok(answers) } else { Err(Fault::Differs(format!("    ErrorCode: {codes:?}"))) }
    }

    /// Repeats a request on each side until its response is acceptable.
    pub fn until(
        &mut self,
        client: u64,
        what: (&str, i16),
        body: &str,
        will_do: impl Fn(&Value) -> bool,
    ) -> Result<(), Fault> {
        for side in SIDES {
            let started = Instant::now();
            while !will_do(&self.again(side, client, what, body).map_err(Fault::Broken)?) {
                if started.elapsed() > SETTLE_MAX {
                    return Err(Fault::Differs(format!("    {} goes on and on: {body}", what.0)));
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }

    /// Sends a request to one side, without comparing.
    pub fn again(&mut self, side: usize, client: u64, what: (&str, i16), body: &str) -> Result<Value, String> {
        self.correlation_id += 1;
        let (id, (api, version)) = (self.correlation_id, what);
        self.sides[side].send(client, &self.speech.schema, (api, version, id), body)?;
        let due = Due { api: api.to_owned(), version, id, body: String::new() };
        self.sides[side].read(client, &self.speech.schema, &due)
    }

    /// Returns the held-back responses that have arrived since, with their clients.
    pub fn poll(&mut self) -> Result<Vec<(u64, String, Answers)>, Fault> {
        let mut out = Vec::new();
        if self.due.is_empty() {
            return Ok(out);
        }
        self.fence().map_err(Fault::Broken)?;
        let mut wait = PROMPT;
        for client in self.due.keys().copied().collect::<Vec<_>>() {
            if let Some(answers) = self.take(client, wait).map_err(Fault::Broken)? {
                let due = self.due.remove(&client).ok_or_else(|| Fault::Broken("nothing is due".to_owned()))?;
                self.story.push(format!("  {client}: has the answer to {}", due.api));
                self.compare(client, &due.api, due.version, &answers)?;
                out.push((client, due.api, answers));
            }
            wait = Duration::from_millis(1);
        }
        Ok(out)
    }

    /// Whether both sides assigned the group's partitions to the same members. If not, only the size of each share must
    /// match: the partitions follow from the order of Java maps in Kafka, and from the order of ids in Zwirn.
    pub fn compare_owners(&mut self) -> Result<(), Fault> {
        const WATCHER: u64 = 98;
        let body = format!("{{GroupIds:[{}]}}", self.conversation);
        let mut groups = Vec::new();
        for side in SIDES {
            let answer = self.again(side, WATCHER, ("ConsumerGroupDescribe", 1), &body).map_err(Fault::Broken)?;
            let answer = self.sides[side].with_names(&answer);
            let epochs = ["GroupEpoch", "AssignmentEpoch"].map(|field| find(&answer, &format!("Groups[0].{field}")));
            let mut targets = targets(&answer);
            targets.sort();
            groups.push((epochs, targets));
        }
        let [(epochs, targets), (our_epochs, our_targets)] = &groups[..] else { return Ok(()) };
        if epochs != our_epochs || targets == our_targets {
            return Ok(());
        }
        // Ids break ties, and those of classic members are random.
        let is_random = |(id, _): &(String, Vec<String>)| !id.starts_with('B');
        if targets.iter().any(is_random) || shares(targets) == shares(our_targets) {
            return Err(Fault::Parts(super::TIE));
        }
        Err(Fault::Differs(format!("    other shares: Kafka {targets:?}, Zwirn {our_targets:?}")))
    }

    /// Returns once both coordinators have handled the earlier requests of all connections, and have sent the responses
    /// that they do not hold back. A node reads its ready connections in any order, so the first round trip may overtake
    /// such a request, and the second may overtake its response.
    fn fence(&mut self) -> Result<(), String> {
        const FENCE: u64 = 99;
        let topics = "[{Name:la Partitions:[{PartitionIndex:0 CommittedOffset:5}]}]";
        let commit = format!("{{GroupId:fence GenerationIdOrMemberEpoch:-1 Topics:{topics}}}");
        for _ in 0..3 {
            self.both(FENCE, ("OffsetCommit", 7), &commit, LATE)?.ok_or("no answer to OffsetCommit")?;
        }
        Ok(())
    }

    /// Returns `None` if both sides hold the response back. A slow machine does not look like that.
    fn both_unless_held(&mut self, client: u64, what: (&str, i16), body: &str) -> Result<Option<Answers>, String> {
        if !HELD_APIS.contains(&what.0) {
            return self.both(client, what, body, LATE)?.map(Some).ok_or_else(|| format!("no answer to {}", what.0));
        }
        // The fence does not cover a connection that a node has yet to accept.
        if !self.sides[KAFKA].streams.contains_key(&client) {
            self.both(client, ("ApiVersions", 0), "{}", LATE)?.ok_or("no answer to ApiVersions")?;
        }
        if let Some(answers) = self.both(client, what, body, PROMPT)? {
            return Ok(Some(answers));
        }
        self.fence()?;
        let answers = self.take(client, PROMPT)?;
        if answers.is_some() {
            self.due.remove(&client);
        }
        Ok(answers)
    }

    fn both(&mut self, client: u64, what: (&str, i16), body: &str, wait: Duration) -> Result<Option<Answers>, String> {
        let (api, version) = what;
        self.correlation_id += 1;
        self.asked += 1;
        let id = self.correlation_id;
        for side in &mut self.sides {
            side.send(client, &self.speech.schema, (api, version, id), body)?;
        }
        self.due.insert(client, Due { api: api.to_owned(), version, id, body: body.to_owned() });
        let answers = self.take(client, wait)?;
        if answers.is_some() {
            self.due.remove(&client);
        }
        Ok(answers)
    }

    /// Returns the pending responses if either side has responded by then.
    fn take(&mut self, client: u64, wait: Duration) -> Result<Option<Answers>, String> {
        let mut has = [false; 2];
        has[1] = self.sides[1].has_answer(client, wait)?;
        has[KAFKA] = self.sides[KAFKA].has_answer(client, if has[1] { LATE } else { wait })?;
        if has[KAFKA] && !has[1] {
            has[1] = self.sides[1].has_answer(client, LATE)?;
        }
        let Some(due) = self.due.get(&client) else { return Ok(None) };
        let mut out = Vec::new();
        for side in SIDES {
            out.push(match has[side] {
                true => self.sides[side].read(client, &self.speech.schema, due)?,
                false if has == [false; 2] => return Ok(None),
                false => Value::Word(format!("no answer to {}", due.body)),
            });
        }
        Ok(out.try_into().ok())
    }

    fn compare(&mut self, client: u64, api: &str, version: i16, answers: &Answers) -> Result<(), Fault> {
        let mut said = Vec::new();
        for (side, answer) in self.sides.iter_mut().zip(answers) {
            // From here on, the member knows its own id.
            if let (true, Some(id)) = (api == "JoinGroup", find(answer, "MemberId")) {
                side.names.variables.insert(format!("m{client}"), id);
            }
            let answer = with_sorted_topics(only_of(&self.conversation, api, side.with_names(answer)));
            let lines = answer::lines(api, &answer, &self.speech.rules, &mut side.seen);
            said.push(Exchange { step: 0, api: api.to_owned(), version: version.to_string(), line: 0, lines });
        }
        let differences = compare::differences(&said[0], &said[1], &self.speech.rules, &mut 0);
        self.transcript.push(SIDES.map(|side| without_name(&said[side], &self.conversation)));
        if differences.is_empty() {
            let short = |(path, value): &(String, String)| {
                let path = path.strip_prefix(api).unwrap_or(path).trim_start_matches('.');
                let is_told = value != "(ignored)" && value != "null" && value != "\"\"" && value != "0";
                is_told.then(|| format!("{path}={value}"))
            };
            let lines: Vec<String> = said[0].lines.iter().filter_map(short).collect();
            self.story.push(format!("      {}", lines.join(" ")));
            return Ok(());
        }
        let shown = |(path, a, b): &(String, String, String)| format!("    {path}: Kafka {a}, Zwirn {b}");
        let mut lines: Vec<String> = differences.iter().map(shown).collect();
        if lines.len() > SHOWN_MAX {
            lines.truncate(SHOWN_MAX);
            lines.push(format!("    … and {} more", differences.len() - SHOWN_MAX));
        }
        Err(Fault::Differs(lines.join("\n")))
    }
}

impl Side {
    fn send(&mut self, client: u64, schema: &Schema, what: (&str, i16, i32), body: &str) -> Result<(), String> {
        let mut body = body.to_owned();
        for (name, part) in self.parts.iter().rev() {
            body = body.replace(&format!("@{name}"), part);
        }
        let (api, version, id) = what;
        let What::Request(request) = script::parse(api, &format!("{api} {version} {body}"))?.steps.remove(0).what
        else {
            return Err(format!("{body} is no request"));
        };
        let frame = schema.request(api, version, id, &request.body, &self.names)?;
        let whole = [&(frame.len() as i32).to_be_bytes()[..], &frame].concat();
        let fail = |e: std::io::Error| format!("port {}: {e}", self.port);
        let stream = match self.streams.entry(client) {
            std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::btree_map::Entry::Vacant(entry) => {
                let stream = TcpStream::connect(SocketAddr::from(([127, 0, 0, 1], self.port))).map_err(fail)?;
                stream.set_nodelay(true).map_err(fail)?;
                entry.insert(stream)
            }
        };
        stream.write_all(&whole).map_err(fail)
    }

    fn stream(&mut self, client: u64) -> Result<&mut TcpStream, String> {
        self.streams.get_mut(&client).ok_or_else(|| format!("client {client} has no connection"))
    }

    fn has_answer(&mut self, client: u64, wait: Duration) -> Result<bool, String> {
        let stream = self.stream(client)?;
        stream.set_read_timeout(Some(wait)).map_err(|e| e.to_string())?;
        match stream.peek(&mut [0]) {
            Ok(n) => Ok(n > 0),
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(false),
            Err(e) => Err(e.to_string()),
        }
    }

    fn read(&mut self, client: u64, schema: &Schema, due: &Due) -> Result<Value, String> {
        let stream = self.stream(client)?;
        stream.set_read_timeout(Some(LATE)).map_err(|e| e.to_string())?;
        let frame = read_frame(stream).map_err(|e| format!("{}: {e}", due.api))?;
        if frame.get(..4) != Some(&due.id.to_be_bytes()) {
            return Err(format!("an answer to another request than {}", due.api));
        }
        schema.response(&due.api, due.version, &frame)
    }

    fn learn_ids(&mut self, metadata: &Value) {
        let name = find(metadata, "Topics[0].Name");
        if let (Some(name), Some(id)) = (name, id_at(metadata)) {
            self.names.topic_ids.insert(name, id);
        }
    }

    /// Replaces topic ids and generated member ids with the names that both sides share.
    fn with_names(&self, value: &Value) -> Value {
        match value {
            Value::List(items) => Value::List(items.iter().map(|item| self.with_names(item)).collect()),
            Value::Struct(fields) => {
                let mut named: Vec<(String, Value)> =
                    fields.iter().map(|(name, field)| (name.clone(), self.with_names(field))).collect();
                // A member that does not know its id yet is identified by its instance id.
                let instance = find(value, "GroupInstanceId").filter(|_| find(value, "MemberId").is_some());
                let id = named.iter_mut().find(|(name, _)| name == "MemberId");
                if let (Some(instance), Some((_, Value::Text(id)))) = (instance, id) {
                    *id += &format!(" {instance}");
                }
                Value::Struct(named)
            }
            Value::Text(text) if is_made_up(text) => {
                let is_it = |(name, id): &(&String, &String)| name.starts_with('m') && *id == text;
                let member = self.names.variables.iter().find(is_it);
                Value::Text(member.map_or("somebody", |(name, _)| name).to_owned())
            }
            Value::Uuid(id) => match self.names.topic_ids.iter().find(|(_, known)| *known == id) {
                Some((name, _)) => Value::Text(name.clone()),
                None => value.clone(),
            },
            _ => value.clone(),
        }
    }
}

/// Each replay of a seed has another name.
fn without_name(said: &Exchange, name: &str) -> Exchange {
    let lines = said.lines.iter().map(|(path, value)| (path.replace(name, ""), value.replace(name, ""))).collect();
    Exchange { lines, api: said.api.clone(), version: said.version.clone(), ..*said }
}

/// Returns the target assignment of a described group, by partition.
fn targets(described: &Value) -> Vec<(String, Vec<String>)> {
    let member = |i: usize| {
        let at = format!("Groups[0].Members[{i}]");
        let id = find(described, &format!("{at}.MemberId"))?;
        let topic = |t: usize| find(described, &format!("{at}.TargetAssignment.TopicPartitions[{t}].TopicName"));
        let mut partitions = Vec::new();
        for (t, topic) in (0..).map_while(topic).enumerate() {
            let path = |p: usize| format!("{at}.TargetAssignment.TopicPartitions[{t}].Partitions[{p}]");
            partitions.extend((0..).map_while(|p| Some(format!("{topic}-{}", find(described, &path(p))?))));
        }
        partitions.sort();
        Some((id, partitions))
    };
    (0..).map_while(member).collect()
}

/// Returns the number of partitions of each member.
fn shares(targets: &[(String, Vec<String>)]) -> Vec<(&str, usize)> {
    targets.iter().map(|(id, partitions)| (id.as_str(), partitions.len())).collect()
}

/// Whether a member's id ends with a random UUID, or is one in Base64.
fn is_made_up(id: &str) -> bool {
    if id.len() == 22 && id.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_')) {
        return true;
    }
    let is_part = |(part, len): (&str, usize)| part.len() == len && part.bytes().all(|b| b.is_ascii_hexdigit());
    let parts: Vec<&str> = id.rsplitn(6, '-').collect();
    parts.len() == 6 && parts.into_iter().zip([12, 4, 4, 4, 8]).all(is_part)
}

fn id_at(metadata: &Value) -> Option<[u8; 16]> {
    let Value::Struct(fields) = metadata else { return None };
    let Value::List(topics) = &fields.iter().find(|(name, _)| name == "Topics")?.1 else { return None };
    let Value::Struct(topic) = topics.first()? else { return None };
    match &topic.iter().find(|(name, _)| name == "TopicId")?.1 {
        Value::Uuid(id) => Some(*id),
        _ => None,
    }
}

/// Whether a response only says that a coordinator is loading or a transaction is ending. The timing of those is not
/// specified.
fn passes(answers: &Answers, side: usize) -> bool {
    const UNSTABLE_OFFSET_COMMIT: &str = "88";
    let codes = answers.each_ref().map(errors);
    let has = |side: usize, code: &str| codes[side].iter().any(|c| c == code);
    let is_unstable = has(side, UNSTABLE_OFFSET_COMMIT) && !has(1 - side, UNSTABLE_OFFSET_COMMIT);
    is_unstable || ["14", "16", "51"].iter().any(|code| has(side, code))
}

/// A list of all groups or transactions also has those of other conversations.
fn only_of(conversation: &str, api: &str, mut answer: Value) -> Value {
    let is_ours = |item: &Value| {
        let id = find(item, "GroupId").or_else(|| find(item, "TransactionalId"));
        id.is_some_and(|id| id.starts_with(conversation))
    };
    if let (Value::Struct(fields), "ListGroups" | "ListTransactions") = (&mut answer, api) {
        for (_, field) in fields {
            if let Value::List(items) = field {
                items.retain(is_ours);
            }
        }
    }
    answer
}

/// The coordinator assigns partitions to the classic members of a consumer group. Kafka uses the order of a map of
/// topic ids.
fn with_sorted_topics(mut answer: Value) -> Value {
    if let Value::Struct(fields) = &mut answer {
        for (_, field) in fields.iter_mut().filter(|(name, _)| name == "Assignment") {
            if let Value::Word(bytes) = field {
                *bytes = sorted_by_topic(bytes).unwrap_or_else(|| bytes.clone());
            }
        }
    }
    answer
}

/// Sorts the topics of a hexadecimal `ConsumerProtocolAssignment`, which has a version and topics with partitions.
fn sorted_by_topic(assignment: &str) -> Option<String> {
    let digits = assignment.trim_matches(['[', ']']).split(", ");
    let bytes: Vec<u8> = digits.map(|byte| u8::from_str_radix(byte, 16).ok()).collect::<Option<_>>()?;
    let number = |at: usize, len: usize| {
        bytes.get(at..at + len).map(|bytes| bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    };
    let mut end = 6;
    let mut topics = Vec::new();
    for _ in 0..number(2, 4)? {
        let start = end;
        end += 2 + number(start, 2)?;
        end += 4 + 4 * number(end, 4)?;
        topics.push(bytes.get(start..end)?);
    }
    topics.sort_unstable();
    Some(format!("{:02x?}", [&bytes[..6], &topics.concat(), &bytes[end..]].concat()))
}

/// Returns every error code of a response.
fn errors(answer: &Value) -> Vec<String> {
    match answer {
        Value::List(items) => items.iter().flat_map(errors).collect(),
        Value::Struct(fields) => fields
            .iter()
            .flat_map(|(name, field)| match field {
                Value::Word(code) if name.ends_with("ErrorCode") => vec![code.clone()],
                field => errors(field),
            })
            .collect(),
        _ => Vec::new(),
    }
}

//! Holds a conversation with one node.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketType};

use super::answer::{self, IdOrder};
use super::codec::{Names, Schema, Value};
use super::rules::Rules;
use super::script::{self, Listener, Nodes, Script, What};
use crate::cluster::Node;

/// No response takes this long.
const ANSWER_MAX: Duration = Duration::from_secs(30);
const AWAIT_MAX: Duration = Duration::from_secs(30);
const ANSWER_BYTES_MAX: i32 = 100 << 20;
/// A failure shows this much of the last response. The transcript has all of it.
const SHOWN_WORDS_MAX: usize = 40;

/// A response and the request that it belongs to.
pub struct Exchange {
    /// The step in the script.
    pub step: usize,
    pub api: String,
    pub version: String,
    pub line: usize,
    pub lines: Vec<(String, String)>,
}

impl Exchange {
    pub fn shown(&self) -> String {
        let lines: String = self.lines.iter().map(|(path, value)| format!("    {path} = {value}\n")).collect();
        format!("{} {} (line {})\n{lines}", self.api, self.version, self.line)
    }
}

/// The responses, and the reason if the script could not be followed to its end.
pub fn hold(script: &Script, schema: &Schema, rules: &Rules, node: &Node) -> (Vec<Exchange>, Result<(), String>) {
    let mut conversation = Conversation {
        schema,
        rules,
        node,
        nodes: script.nodes,
        listener: Listener::Broker,
        streams: BTreeMap::new(),
        who: String::new(),
        from: Vec::new(),
        due: BTreeMap::new(),
        correlation_id: 0,
        names: Names::default(),
        word: String::new(),
        seen: IdOrder::default(),
        said: Vec::new(),
    };
    for (step, said) in script.steps.iter().enumerate() {
        if let Err(why) = conversation.step(step, said) {
            let last = conversation.said.last().map(Exchange::shown).unwrap_or_default();
            // One line holds everything, because CI's summary shows only the first.
            let last = last.split_whitespace().take(SHOWN_WORDS_MAX).collect::<Vec<_>>().join(" ");
            return (
                conversation.said,
                Err(format!("{}; the last answer was to {last}", script::Wrong(said.line, why))),
            );
        }
    }
    (conversation.said, Ok(()))
}

struct Conversation<'a> {
    schema: &'a Schema,
    rules: &'a Rules,
    node: &'a Node,
    nodes: Nodes,
    listener: Listener,
    /// The connections by name, and the current one.
    streams: BTreeMap<String, TcpStream>,
    who: String,
    from: Vec<String>,
    /// The requests whose responses have not been taken yet, by connection.
    due: BTreeMap<String, Due>,
    correlation_id: i32,
    names: Names,
    /// The current value of `each`, for messages.
    word: String,
    seen: IdOrder,
    said: Vec<Exchange>,
}

/// A request whose answer is awaited.
struct Due {
    step: usize,
    line: usize,
    version: i16,
    id: i32,
    request: script::Request,
}

/// The result of waiting for a response.
enum Reception {
    Frame(Vec<u8>),
    Closed,
    Nothing,
}

impl Conversation<'_> {
    fn step(&mut self, number: usize, step: &script::Step) -> Result<(), String> {
        match &step.what {
            What::Title(_) | What::Unasked(_) | What::Slow | What::With(_) => {}
            What::From(addresses) => {
                self.from.clone_from(addresses);
                self.who.clear();
            }
            What::New => drop(self.streams.remove(&self.who)),
            What::At(listener) => {
                self.listener = *listener;
                self.streams.clear();
            }
            What::As(who) => self.who.clone_from(who),
            What::Take(who) => self.take(who)?,
            What::PauseMs(ms) => std::thread::sleep(Duration::from_millis(*ms)),
            What::Await(topics) => self.await_topics(topics, true)?,
            What::Gone(topics) => self.await_topics(topics, false)?,
            What::Published => self.await_publication()?,
            What::Frame(bytes) => {
                let whole = [&(bytes.len() as i32).to_be_bytes()[..], bytes].concat();
                self.raw(number, step.line, &whole)?;
            }
            What::Bytes(bytes) => self.raw(number, step.line, bytes)?,
            What::Request(request) => self.request(number, step.line, request)?,
            What::Settle(request, wanted) => self.settle((number, step.line), request, wanted)?,
        }
        Ok(())
    }

    fn request(&mut self, step: usize, line: usize, request: &script::Request) -> Result<(), String> {
        if !self.from.is_empty() {
            let addresses = std::mem::take(&mut self.from);
            for address in &addresses {
                self.who.clone_from(address);
                self.request(step, line, request)?;
            }
            self.from = addresses;
            self.who.clear();
            return Ok(());
        }
        if let Some((name, words)) = &request.each {
            let once = script::Request { each: None, ..request.clone() };
            for word in words {
                self.names.variables.insert(name.clone(), word.clone());
                self.word = format!(" {word}");
                self.request(step, line, &once)?;
            }
            self.word.clear();
            return Ok(());
        }
        for version in self.versions(request)? {
            self.names.variables.insert("v".to_owned(), version.to_string());
            self.correlation_id += 1;
            let frame = self.schema.request(&request.api, version, self.correlation_id, &request.body, &self.names)?;
            let whole = [&(frame.len() as i32).to_be_bytes()[..], &frame].concat();
            let due = Due { step, line, version, id: self.correlation_id, request: request.clone() };
            if request.is_sent {
                let mut stream = self.connection()?;
                stream.write_all(&whole).map_err(|e| e.to_string())?;
                self.streams.insert(self.who.clone(), stream);
                self.due.insert(self.who.clone(), due);
                continue;
            }
            let started = Instant::now();
            let heard = self.exchange(&whole, request.is_quiet)?;
            self.on_answer(&due, heard, started.elapsed())?;
        }
        Ok(())
    }

    /// Reads the pending response on the named connection.
    fn take(&mut self, who: &str) -> Result<(), String> {
        let due = self.due.remove(who).ok_or_else(|| format!("nothing was sent as {who}"))?;
        let stream = self.streams.remove(who).ok_or_else(|| format!("{who} has no connection"))?;
        let now = std::mem::replace(&mut self.who, who.to_owned());
        let started = Instant::now();
        let heard = self.read(stream);
        self.who = now;
        self.on_answer(&due, heard, started.elapsed())
    }

    fn on_answer(&mut self, due: &Due, heard: Reception, took: Duration) -> Result<(), String> {
        let request = &due.request;
        let mut lines = Vec::new();
        if let Reception::Frame(frame) = &heard {
            match self.decode(due, frame)? {
                Some(value) => {
                    for (name, path) in &request.lets {
                        let found = find(&value, path).ok_or_else(|| format!("no {path} in the answer"))?;
                        self.names.variables.insert(self.names.resolve(name)?, found);
                    }
                    self.learn_ids(&value);
                    lines = answer::lines(&request.api, &value, self.rules, &mut self.seen);
                }
                None => lines.push((request.api.clone(), format!("cannot be decoded: {frame:02x?}"))),
            }
        }
        if request.is_timed {
            // A broker's timer may fire slightly early.
            let waited = took >= max_wait(request).ok_or("a timed request needs MaxWaitMs")?.mul_f64(0.9);
            lines.push(("time".to_owned(), if waited { "waited for" } else { "at once" }.to_owned()));
        }
        let from = self.who.parse::<Ipv4Addr>().map(|address| format!(" from {address}")).unwrap_or_default();
        self.note((due.step, due.line), (&request.api, format!("{}{}{from}", due.version, self.word)), &heard, lines);
        Ok(())
    }

    fn versions(&self, request: &script::Request) -> Result<Vec<i16>, String> {
        self.schema.versions(&request.api, &request.versions)
    }

    /// Decodes a response. An ApiVersions response may have version 0 whatever the request's version was.
    fn decode(&self, due: &Due, frame: &[u8]) -> Result<Option<Value>, String> {
        let (api, version) = (due.request.api.as_str(), due.version);
        if frame.get(..4) != Some(&due.id.to_be_bytes()) {
            return Ok(None);
        }
        let known = self.schema.message(&format!("{api}Response"))?.versions.contains(version);
        let decoded = if known { self.schema.response(api, version, frame).ok() } else { None };
        match decoded {
            None if api == "ApiVersions" => Ok(self.schema.response(api, 0, frame).ok()),
            decoded => Ok(decoded),
        }
    }

    /// Collects topic ids wherever they appear next to a name.
    fn learn_ids(&mut self, value: &Value) {
        match value {
            Value::List(items) => items.iter().for_each(|item| self.learn_ids(item)),
            Value::Struct(fields) => {
                let get = |name: &str| fields.iter().find(|(n, _)| n == name).map(|(_, v)| v);
                if let (Some(Value::Text(name)), Some(Value::Uuid(id))) = (get("Name"), get("TopicId")) {
                    if *id != [0; 16] {
                        self.names.topic_ids.insert(name.clone(), *id);
                    }
                }
                fields.iter().for_each(|(_, field)| self.learn_ids(field));
            }
            _ => {}
        }
    }

    fn raw(&mut self, step: usize, line: usize, bytes: &[u8]) -> Result<(), String> {
        let heard = self.exchange(bytes, false)?;
        // The content depends on timing.
        let lines = Vec::new();
        self.note((step, line), ("bytes", String::new()), &heard, lines);
        Ok(())
    }

    fn note(&mut self, at: (usize, usize), asked: (&str, String), heard: &Reception, mut lines: Vec<(String, String)>) {
        let what = match heard {
            Reception::Frame(_) => "an answer",
            Reception::Closed => "the connection was closed",
            Reception::Nothing => "no answer",
        };
        lines.insert(0, ("answer".to_owned(), what.to_owned()));
        let ((step, line), (api, version)) = (at, asked);
        self.said.push(Exchange { step, line, api: api.to_owned(), version, lines });
    }

    /// Returns the current connection, or opens one.
    fn connection(&mut self) -> Result<TcpStream, String> {
        let port = match self.listener {
            Listener::Broker => self.node.port,
            Listener::Controller => self.node.controller_port,
        };
        let fail = |e: std::io::Error| format!("port {port}: {e}");
        let stream = match self.streams.remove(&self.who) {
            Some(stream) => stream,
            None => match self.who.parse() {
                Ok(address) => connect_from(address, port).map_err(fail)?,
                Err(_) => TcpStream::connect(SocketAddr::from(([127, 0, 0, 1], port))).map_err(fail)?,
            },
        };
        stream.set_read_timeout(Some(ANSWER_MAX)).map_err(fail)?;
        Ok(stream)
    }

    /// Sends bytes and waits for a response. With `is_quiet`, a second request proves that the first has none.
    fn exchange(&mut self, bytes: &[u8], is_quiet: bool) -> Result<Reception, String> {
        let mut stream = self.connection()?;
        const PROBE_ID: i32 = -7;
        if stream.write_all(bytes).is_err() {
            return Ok(Reception::Closed);
        }
        if !is_quiet {
            return Ok(self.read(stream));
        }
        let nothing = script::Node::Struct(Vec::new());
        let probe = self.schema.request("ApiVersions", 0, PROBE_ID, &nothing, &self.names)?;
        let whole = [&(probe.len() as i32).to_be_bytes()[..], &probe].concat();
        if stream.write_all(&whole).is_err() {
            return Ok(Reception::Closed);
        }
        let heard = self.read(stream);
        match &heard {
            Reception::Frame(frame) if frame.get(..4) == Some(&PROBE_ID.to_be_bytes()) => {
                return Ok(Reception::Nothing);
            }
            Reception::Frame(_) => {
                let stream = self.connection()?;
                self.read(stream);
            }
            _ => {}
        }
        Ok(heard)
    }

    /// Reads the next frame, and keeps the connection if there was one.
    fn read(&mut self, mut stream: TcpStream) -> Reception {
        match read_frame(&mut stream) {
            Ok(frame) => {
                self.streams.insert(self.who.clone(), stream);
                Reception::Frame(frame)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Reception::Nothing,
            Err(_) => Reception::Closed,
        }
    }

    fn await_topics(&mut self, topics: &[String], wanted: bool) -> Result<(), String> {
        topics.iter().try_for_each(|topic| self.until(topic, wanted))?;
        // An authorizer may refuse the marker.
        if matches!(self.nodes, Nodes::Open | Nodes::Tiered) { self.await_publication() } else { Ok(()) }
    }

    /// Kafka shows a metadata change in its responses before it hands the change to its coordinators and other parts.
    /// It finishes one batch of changes before it shows the next, so this sets a marker and removes it again. The marker
    /// may share a batch with earlier changes, but its removal cannot.
    fn await_publication(&mut self) -> Result<(), String> {
        const GROUP: &str = "ResourceType:32 ResourceName:publication-marker";
        const KEY: &str = "share.auto.offset.reset";
        let describe = format!("DescribeConfigs 4 {{Resources:[{{{GROUP} ConfigurationKeys:[{KEY}]}}]}}");
        for (change, value) in [("Value:earliest", "earliest"), ("ConfigOperation:1 Value:null", "latest")] {
            let steps = format!(
                "settle IncrementalAlterConfigs 1 {{Resources:[{{{GROUP} Configs:[{{Name:{KEY} {change}}}]}}]}}\n\
                 until Results[0].Configs[0].Value={value} {describe}"
            );
            script::parse("published", &steps)?.steps.iter().try_for_each(|step| self.step(0, step))?;
        }
        Ok(())
    }

    /// Polls until the topic exists and its leaders respond, or until it is gone. `name/3` has three partitions.
    fn until(&mut self, topic: &str, wanted: bool) -> Result<(), String> {
        let started = Instant::now();
        let (topic, partitions) = match topic.split_once('/') {
            Some((topic, count)) => (topic, Some(count.parse().map_err(|_| format!("{count} is no number"))?)),
            None => (topic, None),
        };
        loop {
            let about = format!("{{Topics:[{{Name:{topic}}}] AllowAutoTopicCreation:false}}");
            let value = self.ask("Metadata", 12, &about)?;
            self.learn_ids(&value);
            let is_there = find(&value, "Topics[0].ErrorCode").as_deref() == Some("0");
            let leader = |i: usize| find(&value, &format!("Topics[0].Partitions[{i}].LeaderId"));
            let leaders: Vec<String> = (0..).map_while(leader).collect();
            // Apache Kafka's metadata runs ahead of its replicas.
            let has_all = partitions.is_none_or(|count: usize| leaders.len() == count);
            let can_be_read = is_there && has_all && leaders.iter().all(|l| l == "1") && {
                let part = |i: usize| format!("{{PartitionIndex:{i} Timestamp:-2}}");
                let parts: String = (0..leaders.len()).map(part).collect();
                let about = format!("{{ReplicaId:-1 Topics:[{{Name:{topic} Partitions:[{parts}]}}]}}");
                let value = self.ask("ListOffsets", 7, &about)?;
                let error = |i: usize| find(&value, &format!("Topics[0].Partitions[{i}].ErrorCode"));
                (0..leaders.len()).all(|i| error(i).as_deref() == Some("0"))
            };
            if if wanted { can_be_read } else { !is_there } {
                return Ok(());
            }
            if started.elapsed() > AWAIT_MAX {
                return Err(format!("{topic} is not as awaited"));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Only a response that never becomes the wanted one is recorded.
    fn settle(
        &mut self,
        (step, line): (usize, usize),
        request: &script::Request,
        (path, wanted): &(String, String),
    ) -> Result<(), String> {
        let version = *self.versions(request)?.first().ok_or("no version")?;
        let started = Instant::now();
        let is_there = |answer: &Value| {
            let found = find(answer, path).or_else(|| find(answer, &format!("Responses[0].{path}")));
            found.is_some_and(|found| wanted.strip_prefix('~').map_or(found == *wanted, |part| found.contains(part)))
        };
        loop {
            let answer = self.ask_for(&request.api, version, &request.body)?;
            if is_there(&answer) {
                return Ok(());
            }
            if started.elapsed() > AWAIT_MAX {
                let lines = answer::lines(&request.api, &answer, self.rules, &mut self.seen);
                self.said.push(Exchange { step, line, api: request.api.clone(), version: version.to_string(), lines });
                return Err(format!("{} goes on without {path}={wanted}", request.api));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn ask(&mut self, api: &str, version: i16, body: &str) -> Result<Value, String> {
        match script::parse(api, &format!("{api} {version} {body}"))?.steps.remove(0).what {
            What::Request(request) => self.ask_for(api, version, &request.body),
            _ => Err(format!("{body} is no request")),
        }
    }

    fn ask_for(&mut self, api: &str, version: i16, body: &script::Node) -> Result<Value, String> {
        self.correlation_id += 1;
        let frame = self.schema.request(api, version, self.correlation_id, body, &self.names)?;
        let whole = [&(frame.len() as i32).to_be_bytes()[..], &frame].concat();
        match self.exchange(&whole, false)? {
            Reception::Frame(answer) => self.schema.response(api, version, &answer),
            _ => Err(format!("no answer to {api}")),
        }
    }
}

fn max_wait(request: &script::Request) -> Option<Duration> {
    let script::Node::Struct(fields) = &request.body else { return None };
    let script::Node::Word(ms) = &fields.iter().find(|(name, _)| name == "MaxWaitMs")?.1 else { return None };
    ms.parse().ok().map(Duration::from_millis)
}

/// The standard library cannot choose a connection's source address.
fn connect_from(address: Ipv4Addr, port: u16) -> std::io::Result<TcpStream> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None)?;
    rustix::net::bind(&socket, &SocketAddrV4::new(address, 0))?;
    rustix::net::connect(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))?;
    Ok(TcpStream::from(socket))
}

pub fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = i32::from_be_bytes(length);
    if !(4..=ANSWER_BYTES_MAX).contains(&length) {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut frame = vec![0; length as usize];
    stream.read_exact(&mut frame)?;
    Ok(frame)
}

/// The value at `Field[1].Field`.
pub fn find(value: &Value, path: &str) -> Option<String> {
    let mut value = value;
    for part in path.split('.') {
        let (name, index) =
            part.split_once('[').map_or((part, None), |(n, i)| (n, i.trim_end_matches(']').parse().ok()));
        let Value::Struct(fields) = value else { return None };
        value = &fields.iter().find(|(n, _)| n == name)?.1;
        if let Some(index) = index {
            let index: usize = index;
            let Value::List(items) = value else { return None };
            value = items.get(index)?;
        }
    }
    match value {
        Value::Word(word) => Some(word.clone()),
        Value::Text(text) => Some(text.clone()),
        _ => None,
    }
}

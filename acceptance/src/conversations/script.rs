//! The notation of a conversation: its requests, their versions, and the responses that may differ.
//!
//! ```text
//! title What the steps below are about
//! slow                 anywhere: the script is left out of CI, and runs on new nodes
//! locked               anywhere: the script runs against nodes that authorize requests
//! secured              anywhere: the nodes also require a login
//! tiered               anywhere: the nodes have tiered storage
//! unasked A request that is left out because Kafka mishandles it, and what each broker does with it
//! CreateTopics 2-7 {Topics:[{Name:a-$v NumPartitions:1 ReplicationFactor:1}] TimeoutMs:9000}
//!   each k = a b         the request is sent once for each value of $k
//!   let id = Topics[0].TopicId
//!   differs Topics.ErrorCode the reason for the difference
//!   lacks Topics.Configs the reason why Kafka returns more
//! await a-2 a-3/5      the topics are in the metadata, with a leader; the second has five partitions
//! published            every part of the broker has applied the metadata changes so far; on nodes without an authorizer,
//!                      `await` and `gone` include this
//! until ErrorCode=62 API 2 {…}   asked until the answer has that; `settle` until there is no error; with `=~`,
//!                      until the field contains the text
//! timed Fetch 12 {…}   the comparison includes whether the answer took the request's MaxWaitMs
//! as b                 from here on another connection is used, until another name comes or nothing behind `as`
//! from 127.0.0.2 127.0.0.3   from here on each request comes from each of these addresses; nothing behind `from` ends it
//! send JoinGroup 9 {…} the answer is read later,
//! take b               here, wherever it was asked for
//! ```
//!
//! A step starts in the first column and goes on in indented lines. Versions are `5`, `0-3`, `0,2-4` or `all`. Fields have
//! the names of the schema; what is not named has its default, and what a version does not carry is left out. `$v` is
//! the version, `$name` what `let` took from an earlier answer (`$m$v` of the same version's, if it was `let m$v`),
//! `#topic` the id of a topic.

use std::fmt;

/// A value as written, before its type is known.
#[derive(Clone, Debug)]
pub enum Node {
    Null,
    Word(String),
    List(Vec<Node>),
    /// `{…}` or `batch{…}`. Its position decides which it must be.
    Struct(Vec<(String, Node)>),
}

#[derive(Debug)]
pub struct Script {
    pub name: String,
    pub steps: Vec<Step>,
    /// The script is too slow for CI.
    pub is_slow: bool,
    pub nodes: Nodes,
}

/// The settings of the nodes that a script runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nodes {
    Open,
    Locked,
    Secured,
    Tiered,
}

#[derive(Debug)]
pub struct Step {
    pub line: usize,
    pub what: What,
}

#[derive(Debug)]
pub enum What {
    /// A title for readers of the script and of the document.
    Title(String),
    Unasked(String),
    Slow,
    With(Nodes),
    Request(Request),
    /// Sends these bytes as a frame, with the length added.
    Frame(Vec<u8>),
    /// Sends these bytes unchanged.
    Bytes(Vec<u8>),
    /// Waits until the topics exist.
    Await(Vec<String>),
    Gone(Vec<String>),
    /// Waits until every part of the broker has applied the metadata changes so far.
    Published,
    /// Repeats the request until the response has this value at this path.
    Settle(Request, (String, String)),
    PauseMs(u64),
    /// Opens a new connection.
    New,
    /// Switches to the named connection. If the name is an address, the connection comes from there.
    As(String),
    From(Vec<String>),
    /// Reads the pending response on the named connection.
    Take(String),
    /// From here on requests go to the controller's listener, or back to the broker's.
    At(Listener),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    Broker,
    Controller,
}

#[derive(Clone, Debug)]
pub struct Request {
    pub api: String,
    /// The versions as written. The schema decides what `all` means.
    pub versions: String,
    pub body: Node,
    /// A variable and its value in each repetition.
    pub each: Option<(String, Vec<String>)>,
    /// Variables and the paths of their values in the response.
    pub lets: Vec<(String, String)>,
    pub differs: Vec<Differs>,
    /// A second request checks whether a response comes at all.
    pub is_quiet: bool,
    /// The response is read later.
    pub is_sent: bool,
    /// The comparison includes whether the response came at once or was held back.
    pub is_timed: bool,
}

/// Paths of the answer, without indexes, that differ on purpose; `*` for the whole answer.
#[derive(Clone, Debug)]
pub struct Differs {
    pub path: String,
    pub why: String,
    /// Only Kafka's response may have more fields.
    pub is_lack: bool,
}

#[derive(Debug)]
pub struct Wrong(pub usize, pub String);

impl fmt::Display for Wrong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.0, self.1)
    }
}

pub fn parse(name: &str, text: &str) -> Result<Script, String> {
    let mut steps = Vec::new();
    let mut lines = text.lines().enumerate().filter(|(_, l)| !l.trim().is_empty() && !l.trim_start().starts_with('#'));
    let mut open: Option<(usize, Vec<&str>)> = None;
    loop {
        let next = lines.next();
        match (next, &mut open) {
            (Some((_, line)), Some((_, step))) if line.starts_with(' ') => step.push(line.trim()),
            (next, current) => {
                if let Some((number, step)) = current.take() {
                    let what = parse_step(&step).map_err(|why| format!("{name}, {}", Wrong(number + 1, why)))?;
                    steps.push(Step { line: number + 1, what });
                }
                match next {
                    Some((number, line)) => open = Some((number, vec![line])),
                    None => {
                        let is_slow = steps.iter().any(|step: &Step| matches!(step.what, What::Slow));
                        let nodes = steps.iter().find_map(|step: &Step| match step.what {
                            What::With(nodes) => Some(nodes),
                            _ => None,
                        });
                        let nodes = nodes.unwrap_or(Nodes::Open);
                        return Ok(Script { name: name.to_owned(), steps, is_slow, nodes });
                    }
                }
            }
        }
    }
}

fn parse_step(lines: &[&str]) -> Result<What, String> {
    let (first, rest) = lines.split_first().ok_or("an empty step")?;
    let (word, tail) = first.split_once(' ').unwrap_or((first, ""));
    let tail = tail.trim();
    let words = || tail.split_whitespace().map(str::to_owned).collect();
    let joined = || [&[tail], rest].concat().join(" ");
    Ok(match word {
        "title" => What::Title(joined()),
        "unasked" => What::Unasked(joined()),
        "slow" => What::Slow,
        "locked" => What::With(Nodes::Locked),
        "secured" => What::With(Nodes::Secured),
        "tiered" => What::With(Nodes::Tiered),
        "from" => What::From(words()),
        "await" => What::Await(words()),
        "gone" => What::Gone(words()),
        "published" => What::Published,
        "pause" => What::PauseMs(tail.parse().map_err(|_| "pause takes milliseconds")?),
        "new" => What::New,
        "as" => What::As(tail.to_owned()),
        "take" => What::Take(tail.to_owned()),
        "at" if tail == "controller" => What::At(Listener::Controller),
        "at" if tail == "broker" => What::At(Listener::Broker),
        "frame" => What::Frame(hex(&joined())?),
        "bytes" => What::Bytes(hex(&joined())?),
        "quiet" | "timed" | "send" | "settle" => match parse_step(&[&[tail], rest].concat())? {
            What::Request(mut request) => {
                request.is_quiet |= word == "quiet";
                request.is_timed |= word == "timed";
                request.is_sent |= word == "send";
                if word == "settle" {
                    What::Settle(request, ("ErrorCode".to_owned(), "0".to_owned()))
                } else {
                    What::Request(request)
                }
            }
            _ => return Err(format!("{word} what?")),
        },
        "until" => {
            let (wanted, tail) = tail.split_once(' ').ok_or("until PATH=VALUE REQUEST")?;
            let (path, value) = wanted.split_once('=').ok_or("until PATH=VALUE REQUEST")?;
            match parse_step(&[&[tail], rest].concat())? {
                What::Request(request) => What::Settle(request, (path.to_owned(), value.to_owned())),
                _ => return Err("until what?".to_owned()),
            }
        }
        _ => What::Request(parse_request(word, tail, rest)?),
    })
}

fn parse_request(api: &str, tail: &str, rest: &[&str]) -> Result<Request, String> {
    let (versions, body) = tail.split_once(' ').unwrap_or((tail, ""));
    let mut body = body.to_owned();
    let (mut each, mut lets, mut differs) = (None, Vec::new(), Vec::<Differs>::new());
    for line in rest {
        let is_lack = line.starts_with("lacks ");
        if let Some(rule) = line.strip_prefix("differs ").or(line.strip_prefix("lacks ")) {
            let (path, why) = rule.trim().split_once(' ').ok_or("differs PATH why")?;
            differs.push(Differs { path: path.to_owned(), why: why.trim().to_owned(), is_lack });
        } else if let Some((name, words)) = line.strip_prefix("each ").and_then(|l| l.split_once('=')) {
            each = Some((name.trim().to_owned(), words.split_whitespace().map(str::to_owned).collect()));
        } else if let Some((name, path)) = line.strip_prefix("let ").and_then(|l| l.split_once('=')) {
            lets.push((name.trim().to_owned(), path.trim().to_owned()));
        } else if let Some(last) = differs.last_mut() {
            last.why = format!("{} {line}", last.why);
        } else {
            body = format!("{body} {line}");
        }
    }
    let mut parser = Parser { rest: body.trim() };
    let body = if parser.rest.is_empty() { Node::Struct(Vec::new()) } else { parser.value()? };
    if !parser.rest.trim().is_empty() {
        return Err(format!("behind the request: {:?}", parser.rest));
    }
    let versions = versions.to_owned();
    Ok(Request {
        api: api.to_owned(),
        versions,
        body,
        each,
        lets,
        differs,
        is_quiet: false,
        is_sent: false,
        is_timed: false,
    })
}

/// Parses the body of a request.
pub fn parse_body(text: &str) -> Result<Node, String> {
    Parser { rest: text }.value()
}

pub fn hex(text: &str) -> Result<Vec<u8>, String> {
    let digits: Vec<char> = text.chars().filter(|c| !c.is_whitespace()).collect();
    let byte =
        |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16).map_err(|e| format!("{pair:?}: {e}"));
    digits.chunks(2).map(byte).collect()
}

struct Parser<'t> {
    rest: &'t str,
}

impl Parser<'_> {
    fn skip(&mut self, token: char) -> bool {
        self.rest = self.rest.trim_start();
        let found = self.rest.starts_with(token);
        if found {
            self.rest = &self.rest[token.len_utf8()..];
        }
        found
    }

    fn value(&mut self) -> Result<Node, String> {
        if self.skip('[') {
            let mut items = Vec::new();
            while !self.skip(']') {
                items.push(self.value()?);
            }
            return Ok(Node::List(items));
        }
        if self.skip('{') {
            return self.fields();
        }
        if self.skip('"') {
            let end = self.rest.find('"').ok_or("a string without end")?;
            let word = self.rest[..end].to_owned();
            self.rest = &self.rest[end + 1..];
            return Ok(Node::Word(word));
        }
        let word = self.word()?;
        if self.rest.starts_with('{') {
            self.rest = &self.rest[1..];
            return self.fields();
        }
        Ok(if word == "null" { Node::Null } else { Node::Word(word) })
    }

    fn fields(&mut self) -> Result<Node, String> {
        let mut fields = Vec::new();
        while !self.skip('}') {
            let field = self.word()?;
            if !self.skip(':') {
                return Err(format!("a colon is missing behind {field}"));
            }
            fields.push((field, self.value()?));
        }
        Ok(Node::Struct(fields))
    }

    fn word(&mut self) -> Result<String, String> {
        self.rest = self.rest.trim_start();
        let end = self.rest.find(|c: char| c.is_whitespace() || "{}[]:\"".contains(c)).unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        if word.is_empty() {
            return Err(format!("a word is missing at {:?}", self.rest));
        }
        self.rest = rest;
        Ok(word.to_owned())
    }
}

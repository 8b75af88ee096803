//! `zwirn produce` sends each line of its input as a record, and succeeds only if the brokers acknowledge all of them.

use std::io::{self, BufReader, IsTerminal, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use protocol::error::ErrorCode;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::argparse::{Parsed, Program, append, flag, selector, value};
use crate::bootstrap;
use crate::client::producer::{Config, Producer, Record};
use crate::client::{Client, ClientError, Topics};
use crate::console_producer::producer_config;
use crate::props::Props;
use crate::terminal::{Terminal, printable, wall_ms};
use crate::why::named;

pub(crate) const PROGRAM: Program = Program {
    name: "produce",
    about: "Sends each line of standard input as a record, with acks=all and idempotence. It stops reading at the first \
            failure. Exit code: 0 if every record was acknowledged, 130 after Ctrl-C, otherwise 1.",
    examples: &[
        "echo hello | zwirn produce orders",
        "echo 'alice:42' | zwirn produce balances --key-separator : --header source=import",
        "echo | zwirn produce balances --key alice --tombstones",
    ],
    options: &[
        bootstrap::SERVER,
        value("command-config", "", "Properties file for the client."),
        value("topic", "", "The topic; the option name may be omitted."),
        selector("key", "", "The key of every record."),
        value("key-separator", "", "Each line is a key, this text and a value. \\t stands for a tab."),
        append("header", "", "A header for every record: NAME=VALUE, or NAME for a null value. May be repeated."),
        selector("partition", "", "The partition. By default the key chooses it, as in Kafka's Java client."),
        flag("tombstones", "", "Send an empty value as null, which deletes its key from a compacted topic."),
        value("compression", "", "none, gzip, snappy, lz4 or zstd."),
    ],
    commands: &[],
};

const INTERRUPTED: u8 = 130;
const LINES_AHEAD: usize = 64;
/// Kafka's default limit for a request. A longer line is most likely a file without line ends.
const LINE_BYTES_MAX: usize = 100 << 20;
/// A broker answers the same whether it is creating a topic or will not create it.
const CREATION_TIMEOUT: Duration = Duration::from_secs(3);
/// A request times out before its records expire, which leaves time for a retry.
const TIMEOUTS_MS: [(&str, &str); 2] = [("delivery.timeout.ms", "30000"), ("request.timeout.ms", "10000")];

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let args = named(args, &PROGRAM, "--topic");
    let parsed = match PROGRAM.parse(&args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let template = match Template::new(&parsed) {
        Ok(template) => template,
        Err(message) => return PROGRAM.refuse(&args, &message, terminal),
    };
    run(&parsed, &template, terminal).unwrap_or_else(|message| {
        terminal.error(printable(message));
        1
    })
}

/// The options that turn a line into a record.
struct Template<'a> {
    topic: &'a str,
    partition: Option<i32>,
    key: Option<&'a [u8]>,
    separator: Option<Vec<u8>>,
    headers: Vec<(&'a [u8], Option<&'a [u8]>)>,
    has_tombstones: bool,
}

impl<'a> Template<'a> {
    fn new(parsed: &'a Parsed) -> Result<Template<'a>, String> {
        let [topic] = parsed.all("topic") else {
            return Err("name one topic; the records come from standard input".to_owned());
        };
        let separator = parsed.get("key-separator").map(|text| text.replace("\\t", "\t").into_bytes());
        match (parsed.has("key"), &separator) {
            (true, Some(_)) => return Err("argument --key: not allowed with argument --key-separator".to_owned()),
            (_, Some(text)) if text.is_empty() => return Err("argument --key-separator: is empty".to_owned()),
            _ => {}
        }
        let header = |text: &'a String| match text.split_once('=') {
            Some((name, value)) => (name.as_bytes(), Some(value.as_bytes())),
            None => (text.as_bytes(), None),
        };
        Ok(Template {
            topic,
            partition: parsed.number("partition")?,
            key: parsed.get("key").map(str::as_bytes),
            separator,
            headers: parsed.all("header").iter().map(header).collect(),
            has_tombstones: parsed.has("tombstones"),
        })
    }

    fn record<'b>(&'b self, line: &'b [u8], number: u64) -> Result<Record<'b>, String> {
        let (mut key, mut value) = (self.key, line);
        if let Some(separator) = &self.separator {
            let at = line.windows(separator.len()).position(|window| window == separator);
            let at = at.ok_or("The line has no key separator.")?;
            (key, value) = (Some(&line[..at]), &line[at + separator.len()..]);
        }
        Ok(Record {
            topic: self.topic,
            partition: self.partition,
            key,
            value: Some(value).filter(|value| !(self.has_tombstones && value.is_empty())),
            headers: &self.headers,
            timestamp_ms: wall_ms(),
            tag: number,
        })
    }
}

/// The results of the lines that were read so far.
#[derive(Default)]
struct Tally {
    lines: u64,
    acknowledged: u64,
    /// The failed lines that the topic may have nevertheless.
    in_doubt: u64,
    /// The lowest number of a failed line, and the reason.
    first_failure: Option<(u64, String)>,
}

impl Tally {
    fn fail(&mut self, line: u64, why: String) {
        if self.first_failure.as_ref().is_none_or(|(first, _)| line < *first) {
            self.first_failure = Some((line, why));
        }
    }

    fn collect(&mut self, producer: &mut Producer) {
        for outcome in producer.outcomes() {
            self.in_doubt += u64::from(outcome.result.is_err() && outcome.may_be_written);
            match outcome.result {
                Ok(_) => self.acknowledged += 1,
                // A broker refuses a producer id like this if the user may write to no topic.
                Err(error) if error.code() == Some(ErrorCode::ClusterAuthorizationFailed) => {
                    self.fail(outcome.tag, "The user lacks the permission Write on the topic.".to_owned());
                }
                Err(error) if error.code() == Some(ErrorCode::MessageTooLarge) => {
                    let hint = "a batch holds one large line, or small ones up to the client's batch.size";
                    self.fail(outcome.tag, format!("{error} ({hint})"));
                }
                Err(error) => self.fail(outcome.tag, error.to_string()),
            }
        }
    }
}

fn run(parsed: &Parsed, template: &Template<'_>, terminal: &mut Terminal<'_>) -> Result<u8, String> {
    let props = bootstrap::properties(parsed)?;
    let config = config(parsed, props.clone())?;
    let mut client = bootstrap::connect_with(parsed, &props)?;
    (client.settings.warn_as, client.settings.request_timeout) = (None, config.request_timeout);
    check_topic(&mut client, template, terminal)?;
    let mut producer = Producer::new(client.settings, config);
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // The first signal ends the input, and a second one ends the process.
        let _ = signal_hook::flag::register_conditional_default(signal, stop.clone());
        let _ = signal_hook::flag::register(signal, stop.clone());
    }
    if io::stdin().is_terminal() {
        terminal.error("Type one record per line. Ctrl-D ends the input.");
    }
    let tally = send_lines(&read_stdin(), template, &mut producer, &stop);
    let summary =
        format!("The brokers acknowledged {} of the {} lines that were read.", tally.acknowledged, tally.lines);
    if let Some((line, why)) = tally.first_failure {
        terminal.error(printable(format_args!("Line {line} failed: {why}")));
        if tally.in_doubt > 0 {
            let count = tally.in_doubt;
            terminal.error(format_args!(
                "The topic may have {count} of the failed lines nevertheless, because their outcome is unknown."
            ));
        }
        return Err(match tally.acknowledged.saturating_sub(line - 1) {
            0 if line == 1 => summary,
            0 => format!("{summary} They are the lines before line {line}."),
            later => format!("{summary} They are the lines before line {line}, and {later} later ones."),
        });
    }
    let is_interrupted = stop.load(Ordering::Relaxed);
    if is_interrupted || io::stderr().is_terminal() {
        terminal.error(summary);
    }
    Ok(if is_interrupted { INTERRUPTED } else { 0 })
}

/// The properties may tune the producer, but cannot weaken its guarantee.
fn config(parsed: &Parsed, mut props: Props) -> Result<Config, String> {
    if let Some(codec) = parsed.get("compression") {
        props.set("compression.type", codec);
    }
    if parsed.has("partition") {
        props.set("partitioner.class", "");
    }
    // The topic's limit decides on the size of a record.
    let request_bytes_max = LINE_BYTES_MAX.to_string();
    for (key, default) in TIMEOUTS_MS.into_iter().chain([("max.request.size", request_bytes_max.as_str())]) {
        if props.get(key).is_none() {
            props.set(key, default);
        }
    }
    let (tuned, safe) = (producer_config(&props)?, Config::default());
    let in_flight_max = tuned.in_flight_max.min(safe.in_flight_max);
    Ok(Config {
        acks: -1,
        idempotence: true,
        stops_at_failure: true,
        retries: safe.retries,
        in_flight_max,
        transactional_id: None,
        ..tuned
    })
}

/// Fails before any input is read if the topic or the partition cannot be written to.
fn check_topic(client: &mut Client, template: &Template<'_>, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let name = template.topic;
    let mut describe = |create: bool| {
        client.refresh("describeTopics", Topics::Named(&[name]), create).map_err(|error| error.to_string())?;
        let topic = client.metadata.topics.get(name);
        Ok::<_, String>(
            topic.map_or((ErrorCode::UnknownTopicOrPartition, 0), |topic| (topic.error, topic.partitions.len())),
        )
    };
    let (mut code, mut count) = describe(false)?;
    let (is_new, deadline) = (code == ErrorCode::UnknownTopicOrPartition, Instant::now() + CREATION_TIMEOUT);
    while code.is_retriable() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
        (code, count) = describe(true)?;
    }
    match code {
        ErrorCode::None if is_new => terminal.error(format_args!("The broker has created the topic {name}.")),
        ErrorCode::None => {}
        ErrorCode::UnknownTopicOrPartition => {
            return Err(format!("The topic {name} does not exist, and the broker has not created it."));
        }
        ErrorCode::InvalidTopicException => return Err(format!("'{name}' is not a valid topic name.")),
        code => return Err(format!("The topic {name} cannot be used: {}", ClientError::server(code, None))),
    }
    match template.partition.filter(|partition| !usize::try_from(*partition).is_ok_and(|index| index < count)) {
        Some(partition) => Err(format!("The topic {name} has no partition {partition}; its count is {count}.")),
        None => Ok(()),
    }
}

fn send_lines(lines: &Receiver<Line>, template: &Template<'_>, producer: &mut Producer, stop: &AtomicBool) -> Tally {
    let mut tally = Tally::default();
    while tally.first_failure.is_none() && !stop.load(Ordering::Relaxed) {
        let wait = Duration::from_millis(if producer.is_idle() { 100 } else { 1 });
        match lines.recv_timeout(wait) {
            Ok(line) => {
                tally.lines += 1;
                let number = tally.lines;
                let mut send = |line: &[u8]| producer.send(&template.record(line, number)?).map_err(|e| e.to_string());
                if let Err(why) = line.and_then(|line| send(&line)) {
                    tally.fail(number, why);
                }
                if !number.is_multiple_of(LINES_AHEAD as u64) {
                    continue;
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        producer.poll(Duration::ZERO);
        tally.collect(producer);
    }
    producer.flush();
    tally.collect(producer);
    tally
}

type Line = Result<Vec<u8>, String>;

/// Reads in a separate thread, because a read of stdin cannot be cancelled.
fn read_stdin() -> Receiver<Line> {
    let (sender, receiver) = sync_channel(LINES_AHEAD);
    std::thread::spawn(move || {
        let mut input = CheckedInput { source: io::stdin().lock(), line_bytes: 0, error: None };
        let _ = crate::files::lines(BufReader::new(&mut input)).try_for_each(|line| sender.send(Ok(line)));
        if let Some(error) = input.error {
            let _ = sender.send(Err(format!("The input cannot be read: {error}.")));
        }
    });
    receiver
}

/// Bounds the length of a line, and keeps the error that [`crate::files::lines`] treats as the end of the input.
struct CheckedInput<R> {
    source: R,
    line_bytes: usize,
    error: Option<String>,
}

impl<R: Read> Read for CheckedInput<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = self.source.read(buffer).and_then(|count| {
            let after_line_feed = buffer[..count].iter().rev().position(|byte| *byte == b'\n');
            self.line_bytes = after_line_feed.unwrap_or(self.line_bytes + count);
            match self.line_bytes > LINE_BYTES_MAX {
                true => Err(io::Error::other(format!("a line is longer than {} MiB", LINE_BYTES_MAX >> 20))),
                false => Ok(count),
            }
        });
        self.error = result.as_ref().err().map(ToString::to_string);
        result
    }
}

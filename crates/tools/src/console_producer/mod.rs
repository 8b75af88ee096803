//! `kafka-console-producer`: each line of the standard input becomes a record.

mod lines;
mod options;

pub use options::producer_config;

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, sync_channel};
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::client::producer::{Producer, Record};
use crate::client::{ClientError, Settings};
use crate::invocation::TOLERATED_FAILURE;
use crate::terminal::{Terminal, wall_ms};
use lines::LineReader;
use options::Options;
pub(crate) use options::USAGE;

/// Lines read ahead of the producer.
const LINES_AHEAD: usize = 1024;
/// How late a signal may be noticed while there is nothing to do.
const IDLE_WAIT: Duration = Duration::from_millis(100);

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let options = USAGE.parse_with_help(args, terminal).and_then(|parsed| Options::of(&parsed, terminal));
    let options = match options {
        Ok(options) => options,
        Err(stop) => return stop.report(&USAGE, terminal),
    };
    match run(options, terminal) {
        Ok(true) => 0,
        Ok(false) => TOLERATED_FAILURE,
        Err(exception) => {
            terminal.error(exception);
            1
        }
    }
}

/// Returns whether every record was delivered.
fn run(options: Options, terminal: &mut Terminal<'_>) -> Result<bool, String> {
    let mut reader = LineReader::new(&options.reader)?;
    let (settings, config) = options.producer()?;
    check_resolvable(&settings)?;
    let mut producer = Producer::new(settings, config);
    let lines = read_stdin();
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // The first signal ends the input, so that buffered records are still sent, and a second one ends the tool. If
        // the handler cannot be installed, the first one ends it.
        let _ = signal_hook::flag::register_conditional_default(signal, stop.clone());
        let _ = signal_hook::flag::register(signal, stop.clone());
    }
    let prompt = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    let mut number = 0u64;
    let (mut show_prompt, mut is_delivered) = (true, true);
    while !stop.load(Ordering::Relaxed) {
        if prompt && std::mem::take(&mut show_prompt) {
            let _ = write!(terminal.out, ">").and_then(|()| terminal.out.flush());
        }
        let line = match lines.try_recv() {
            Ok(line) => line,
            Err(TryRecvError::Disconnected) => break,
            Err(TryRecvError::Empty) if producer.is_idle() => match lines.recv_timeout(IDLE_WAIT) {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => break,
            },
            Err(TryRecvError::Empty) => {
                producer.poll(Duration::from_millis(5));
                is_delivered &= report(&mut producer, &options.topic, terminal);
                continue;
            }
        };
        show_prompt = true;
        number += 1;
        is_delivered &= produce(&mut producer, &mut reader, &line, number, &options, terminal).inspect_err(|_| {
            // The records before the bad line are still sent.
            producer.flush();
            report(&mut producer, &options.topic, terminal);
        })?;
        if number.is_multiple_of(64) {
            producer.poll(Duration::ZERO);
            is_delivered &= report(&mut producer, &options.topic, terminal);
        }
    }
    producer.flush();
    Ok(report(&mut producer, &options.topic, terminal) && is_delivered)
}

/// Returns false if the producer has refused the record.
fn produce(
    producer: &mut Producer,
    reader: &mut LineReader,
    line: &[u8],
    number: u64,
    options: &Options,
    terminal: &mut Terminal<'_>,
) -> Result<bool, String> {
    let parsed = reader.parse(line, number)?;
    let headers: Vec<(&[u8], Option<&[u8]>)> =
        parsed.headers.iter().map(|(k, v)| (k.as_slice(), v.as_deref())).collect();
    let record = Record {
        topic: &options.topic,
        key: parsed.key.as_deref(),
        value: parsed.value.as_deref(),
        headers: &headers,
        timestamp_ms: wall_ms(),
        tag: number,
        ..Default::default()
    };
    if let Err(error) = producer.send(&record) {
        if options.sync {
            return Err(error.exception());
        }
        let (key, value) = (record.key.map(<[u8]>::len), record.value.map(<[u8]>::len));
        log_failure(terminal, &options.topic, key, value, &error);
        return Ok(false);
    }
    if options.sync {
        producer.flush();
        if let Some(Err(error)) = producer.outcomes().pop().map(|outcome| outcome.result) {
            return Err(format!("java.util.concurrent.ExecutionException: {}", error.exception()));
        }
    }
    Ok(true)
}

/// Logs the records that have failed, and returns whether there were none.
fn report(producer: &mut Producer, topic: &str, terminal: &mut Terminal<'_>) -> bool {
    let mut is_delivered = true;
    for outcome in producer.outcomes() {
        if let Err(error) = outcome.result {
            log_failure(terminal, topic, outcome.key_len, outcome.value_len, &error);
            is_delivered = false;
        }
    }
    is_delivered
}

/// Logs a failed record as Kafka's callback does. The tool continues.
fn log_failure(
    terminal: &mut Terminal<'_>,
    topic: &str,
    key: Option<usize>,
    value: Option<usize>,
    error: &ClientError,
) {
    let size = |len: Option<usize>| len.map_or_else(|| "null".to_owned(), |len| format!("{len} bytes"));
    let message = format!(
        "Error when sending message to topic {topic} with key: {}, value: {} with error:",
        size(key),
        size(value)
    );
    terminal.log("ERROR", &message, "org.apache.kafka.clients.producer.internals.ErrorLoggingCallback");
    terminal.error(error.exception());
}

/// An unresolvable host name is a configuration error and is not retried.
fn check_resolvable(settings: &Settings) -> Result<(), String> {
    use std::net::ToSocketAddrs;
    let known = |host: &str, port| (host, port).to_socket_addrs().is_ok_and(|mut all| all.next().is_some());
    if settings.bootstrap.iter().any(|address| known(&address.host, address.port)) {
        return Ok(());
    }
    let all: Vec<String> = settings.bootstrap.iter().map(ToString::to_string).collect();
    Err(format!(
        "org.apache.kafka.common.config.ConfigException: No resolvable bootstrap urls given in bootstrap.servers ({})",
        all.join(",")
    ))
}

/// Reads in a separate thread, because a read of stdin cannot be cancelled.
fn read_stdin() -> Receiver<Vec<u8>> {
    let (sender, receiver) = sync_channel(LINES_AHEAD);
    std::thread::spawn(move || {
        for line in crate::files::lines(std::io::stdin().lock()) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

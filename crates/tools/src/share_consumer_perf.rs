//! `kafka-share-consumer-perf-test`: consumes and accepts records at full speed and reports the throughput.
//!
//! DIFFERS: Kafka's share-consumer-perf-test fails if the whole run takes longer than `--timeout`. In Zwirn's, the
//! option limits only the time between two records, as its help says in both.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

use crate::client::ClientError;
use crate::client::share::{AcknowledgeType, ShareConsumer};
use crate::consumer_perf::{self, Count, Options, POLL};
use crate::dates::format_moment;
use crate::jopt::{Parsed, Stop, Usage, flag, optional, value};
use crate::terminal::{Terminal, wall_ms};

pub(crate) const USAGE: Usage = Usage {
    about: "Consumes and accepts records as members of a share group, and reports the throughput.\n\
            A new group starts at the end of the topic, unless its share.auto.offset.reset says otherwise.",
    examples: &["zwirn share-consumer-perf-test --bootstrap-server localhost:9092 --topic t --num-records 100000"],
    options: &[
        value("bootstrap-server", "The brokers to connect to, as host:port separated by commas. Required."),
        value("topic", "Topic to read. Required."),
        value("num-records", "How many records to read. Required."),
        value("group", "The share group to join (perf-share-consumer)."),
        value("threads", "The number of share consumers (1)."),
        value("fetch-size", "The maximum bytes in one fetch (1048576)."),
        value("socket-buffer-size", "Ignored; the operating system chooses the size."),
        value("command-property", "Consumer configuration, key=value."),
        value("command-config", "Consumer configuration, properties file."),
        flag("print-metrics", "Print metrics at the end."),
        flag("show-consumer-stats", "A line for each consumer at the end."),
        flag("show-detailed-stats", "A line for each consumer and --reporting-interval."),
        value("reporting-interval", "Milliseconds between two lines (5000)."),
        optional("timeout", "Stop after this many milliseconds without a record (10000)."),
        value("date-format", "The format of times, as in Java's SimpleDateFormat (yyyy-MM-dd HH:mm:ss:SSS)."),
        flag("hide-header", "Omit the header."),
        value("messages", "Old name of --num-records."),
        value("consumer.config", "Old name of --command-config."),
    ],
};

/// A broker admits at most this many members to a share group.
const THREADS_MAX: usize = 1000;

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let result = USAGE.parse_with_help(args, terminal).and_then(|parsed| {
        parsed.require(&["topic", "bootstrap-server"])?;
        consumer_perf::check_counts(&parsed)?;
        consumer_perf::warn_of_old_names(&parsed, terminal);
        run(&parsed, terminal)
    });
    result.map_or_else(|stop| stop.report(&USAGE, terminal), |()| 0)
}

fn failed(error: ClientError) -> Stop {
    Stop::Message(format!("{error}\n{}", error.exception()))
}

/// Returns the consumers with their client ids.
fn consumers(parsed: &Parsed) -> Result<Vec<(String, ShareConsumer)>, Stop> {
    let mut props = consumer_perf::client_props(parsed)?;
    props.set("fetch.max.bytes", parsed.number::<i32>("fetch-size")?.unwrap_or(1 << 20).to_string());
    props.set("check.crcs", "false");
    let threads = parsed.number("threads")?.unwrap_or(1);
    if !(1..=THREADS_MAX).contains(&threads) {
        return Err(Stop::Message(format!("--threads must be between 1 and {THREADS_MAX}.")));
    }
    let (bootstrap, topic) =
        (parsed.get("bootstrap-server")?.unwrap_or_default(), parsed.get("topic")?.unwrap_or_default());
    let group = parsed.get("group")?.unwrap_or("perf-share-consumer");
    let name = props.get("client.id").unwrap_or("perf-share-consumer-client");
    let consumer = |number: usize| {
        let client_id = if threads == 1 { name.to_owned() } else { format!("{name}-{number}") };
        let consumer = ShareConsumer::new(bootstrap, &client_id, group, topic, &props).map_err(failed)?;
        Ok((client_id, consumer))
    };
    (1..=threads).map(consumer).collect()
}

fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), Stop> {
    let options = &Options::of(parsed)?;
    if !parsed.has("hide-header") {
        terminal
            .line("start.time, end.time, data.consumed.in.MB, MB.sec, nMsg.sec, data.consumed.in.nMsg, fetch.time.ms");
        let _ = terminal.out.flush();
    }
    let mut consumers = consumers(parsed)?;
    let (start_ms, read) = (wall_ms(), &AtomicU64::new(0));
    let counts: Result<Vec<Count>, ClientError> = std::thread::scope(|scope| {
        let (lines, printer) = channel();
        let threads: Vec<_> = (consumers.iter_mut().zip(1..))
            .map(|((_, consumer), number)| {
                let lines = lines.clone();
                scope.spawn(move || consume(options, consumer, number, read, &lines))
            })
            .collect();
        drop(lines);
        for line in printer {
            terminal.line(line);
            let _ = terminal.out.flush();
        }
        threads.into_iter().map(|thread| thread.join().expect("a panic ends the process")).collect()
    });
    let end_ms = wall_ms();
    let client_ids: Vec<String> = std::thread::scope(|scope| {
        let close = |(client_id, consumer): (String, ShareConsumer)| {
            scope.spawn(move || consumer.close());
            client_id
        };
        consumers.into_iter().map(close).collect()
    });
    let counts = counts.map_err(failed)?;
    let stats = |count: Count| stats(options, (start_ms, Count::default()), (end_ms, count));
    if parsed.has("show-consumer-stats") {
        for ((client_id, count), number) in client_ids.iter().zip(&counts).zip(1..) {
            let stats = stats(*count);
            terminal.line(format_args!(
                "Share consumer {number} having client id {client_id} consumption metrics- {stats}"
            ));
        }
    }
    let total = Count { records: read.load(Ordering::Relaxed), bytes: counts.iter().map(|count| count.bytes).sum() };
    options.warn_if_short(total, terminal);
    terminal.line(stats(total));
    for (client_id, count) in client_ids.iter().zip(counts).filter(|_| parsed.has("print-metrics")) {
        let seconds = (end_ms - start_ms) as f64 / 1000.0;
        consumer_perf::metrics("consumer-share-fetch-manager-metrics", client_id, count, seconds, terminal);
    }
    Ok(())
}

/// Runs one consumer until all of them together have `read` enough records.
fn consume(
    options: &Options,
    consumer: &mut ShareConsumer,
    number: usize,
    read: &AtomicU64,
    lines: &Sender<String>,
) -> Result<Count, ClientError> {
    let (mut count, mut last_record) = (Count::default(), Instant::now());
    let mut reported = (wall_ms(), count);
    while read.load(Ordering::Relaxed) < options.records && last_record.elapsed() <= options.timeout {
        let before = count.records;
        consumer.poll(POLL, |message| {
            count.add(message);
            Some(AcknowledgeType::Accept)
        })?;
        if count.records == before {
            continue;
        }
        read.fetch_add(count.records - before, Ordering::Relaxed);
        last_record = Instant::now();
        let now = (wall_ms(), count);
        if options.detailed && now.0 - reported.0 >= options.interval.as_millis() as i64 {
            let _ = lines.send(format!("{} for share consumer {number}", stats(options, reported, now)));
            reported = now;
        }
    }
    Ok(count)
}

/// Formats the totals at the end of a period and the rates during it.
fn stats(options: &Options, (start_ms, before): (i64, Count), (end_ms, now): (i64, Count)) -> String {
    let seconds = (end_ms - start_ms).max(1) as f64 / 1000.0;
    format!(
        "{}, {}, {:.4}, {:.4}, {:.4}, {}, {}",
        format_moment(start_ms, &options.date_format),
        format_moment(end_ms, &options.date_format),
        now.mib(),
        (now.mib() - before.mib()) / seconds,
        (now.records - before.records) as f64 / seconds,
        now.records,
        end_ms - start_ms
    )
}

//! `kafka-replica-verification`: continuously fetches all replicas of partitions and reports where they differ and how
//! far they lag.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::records::Batches;
use protocol::wire::Uuid;
use regex_lite::Regex;

use crate::client::consumer::{LATEST, TopicPartition};
use crate::client::{Answer, Client, ClientError, Settings, Topics};
use crate::jopt::{Parsed, Stop, Usage, native, value};
use crate::props::Props;
use crate::terminal::{Terminal, timestamp, wall_ms};

pub(crate) const USAGE: Usage = Usage {
    about: "Validates that all replicas of partitions have the same data, up to the high watermark, until it is stopped.",
    examples: &["zwirn replica-verification --broker-list localhost:9092 --topics-include 'orders|bills' --time -2"],
    options: &[
        value("broker-list", "The brokers to connect to, as host:port separated by commas. Required."),
        native(value("command-config", "Properties file for the client.")),
        value("topics-include", "A regular expression for the topics' names; all if left out."),
        value("time", "Where to begin: a timestamp, -1 for the end (default) or -2 for the beginning."),
        value("fetch-size", "The maximum bytes per partition in one fetch (1048576)."),
        value("max-wait-ms", "How long a broker may wait for new records; 1000 if left out."),
        value("report-interval-ms", "How often the maximum lag is reported, in ms (30000)."),
    ],
};

/// The fields of a batch that must be equal on all replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BatchIdentity {
    last: i64,
    next: i64,
    crc: u32,
}

/// One replica's response to a fetch from the common offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Copy {
    high_watermark: i64,
    batches: Vec<BatchIdentity>,
}

#[derive(Debug, PartialEq, Eq)]
enum Difference {
    /// The batch boundaries differ, so later batches cannot be compared.
    Offsets(String),
    Contents(String),
}

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let required = |parsed: Parsed| parsed.require(&["broker-list"]).map(|()| parsed);
    let parsed = match USAGE.parse(args, terminal).and_then(required) {
        Ok(parsed) => parsed,
        Err(stop) => return stop.report(&USAGE, terminal),
    };
    match Verification::prepare(&parsed).and_then(|verification| verification.run(terminal)) {
        Ok(never) => match never {},
        Err(Stop::Message(message)) => {
            terminal.error(message);
            1
        }
        Err(stop) => stop.report(&USAGE, terminal),
    }
}

enum Never {}

struct Verification {
    client: Client,
    /// The next fetch offset of each partition.
    offsets: BTreeMap<TopicPartition, i64>,
    replicas: BTreeMap<i32, Vec<TopicPartition>>,
    expected: BTreeMap<TopicPartition, usize>,
    ids: BTreeMap<String, Uuid>,
    fetch_size: i32,
    max_wait_ms: i32,
    report_interval: Duration,
}

fn failed(error: &ClientError) -> Stop {
    Stop::Message(error.exception())
}

impl Verification {
    fn prepare(parsed: &Parsed) -> Result<Verification, Stop> {
        let bootstrap = parsed.get("broker-list")?.unwrap_or_default();
        let pattern = parsed.get("topics-include")?.unwrap_or(".*");
        // As in Kafka's topic filters, commas separate alternatives and quotes are ignored.
        let pattern = pattern.trim().replace(',', "|").replace(['"', '\''], "");
        let wanted = Regex::new(&format!("^(?:{pattern})$"));
        let wanted = wanted.map_err(|_| Stop::Message(format!("{pattern} is an invalid regex")))?;
        let time = parsed.number::<i64>("time")?.unwrap_or(LATEST);
        let props = parsed.get("command-config")?.map(Props::load).transpose().map_err(Stop::Message)?;
        let settings = Settings::admin(bootstrap, &props.unwrap_or_default()).map_err(|error| failed(&error))?;
        let mut client = Client::new(settings);
        client.refresh("listTopics", Topics::All, false).map_err(|error| failed(&error))?;
        let mut verification = Verification {
            offsets: BTreeMap::new(),
            replicas: BTreeMap::new(),
            expected: BTreeMap::new(),
            ids: BTreeMap::new(),
            fetch_size: parsed.number("fetch-size")?.unwrap_or(1 << 20),
            max_wait_ms: parsed.number("max-wait-ms")?.unwrap_or(1000),
            report_interval: Duration::from_millis(parsed.number("report-interval-ms")?.unwrap_or(30_000)),
            client,
        };
        let topics = verification.client.metadata.topics.iter().filter(|(name, _)| wanted.is_match(name));
        for (name, topic) in topics {
            verification.ids.insert(name.clone(), topic.id);
            for (number, partition) in &topic.partitions {
                let key = (name.clone(), *number);
                for replica in &partition.replicas {
                    verification.replicas.entry(*replica).or_default().push(key.clone());
                }
                verification.expected.insert(key, partition.replicas.len());
            }
        }
        if verification.expected.is_empty() {
            return Err(Stop::Message("No topics found. --topics-include filters out all, or there is none.".into()));
        }
        verification.find_offsets(time)?;
        // A partition without a record at or after that time starts at its end.
        verification.find_offsets(LATEST)?;
        Ok(verification)
    }

    /// Looks up the start offsets of the partitions that have none yet.
    fn find_offsets(&mut self, time: i64) -> Result<(), Stop> {
        let open = self.expected.keys().filter(|key| !self.offsets.contains_key(*key));
        let asked: Vec<_> = open.map(|key| (key.clone(), time)).collect();
        for (key, found) in self.client.offsets(&asked, false) {
            let offset = found.map_err(|error| failed(&error))?.offset;
            if offset >= 0 {
                self.offsets.insert(key, offset);
            }
        }
        Ok(())
    }

    fn run(mut self, terminal: &mut Terminal<'_>) -> Result<Never, Stop> {
        terminal.line(format_args!("{}: verification process is started", timestamp(wall_ms())));
        let mut reported = Instant::now();
        loop {
            let copies = self.fetch();
            let is_whole = copies.len() == self.expected.len();
            // This tracks the partition with the largest lag.
            let mut worst: Option<(i64, String, i64)> = None;
            for (key, copies) in copies {
                let name = format!("{}-{}", key.0, key.1);
                let from = self.offsets[&key];
                let (next, differences) = compare(&name, from, &copies);
                for difference in differences {
                    let (Difference::Offsets(text) | Difference::Contents(text)) = &difference;
                    terminal.line(format_args!("{}: partition {text}", timestamp(wall_ms())));
                    if let Difference::Offsets(_) = difference {
                        return Err(Stop::Exit(1));
                    }
                }
                let end = copies.values().map(|copy| copy.high_watermark).max().unwrap_or(-1);
                if worst.as_ref().is_none_or(|(lag, ..)| end - next > *lag) {
                    worst = Some((end - next, name, next));
                }
                self.offsets.insert(key, next);
            }
            if let Some((lag, name, offset)) = worst.filter(|_| reported.elapsed() > self.report_interval) {
                reported = Instant::now();
                let (now, count) = (timestamp(wall_ms()), self.expected.len());
                let line =
                    format!("{now}: max lag is {lag} for partition {name} at offset {offset} among {count} partitions");
                // If stdout is closed, nothing else would end this loop.
                if writeln!(terminal.out, "{line}").and_then(|()| terminal.out.flush()).is_err() {
                    return Err(Stop::Exit(1));
                }
            }
            if !is_whole {
                std::thread::sleep(self.client.settings.retry_backoff.max(Duration::from_millis(500)));
            }
        }
    }

    /// Returns the partitions for which every replica responded. All requests are sent before any response is read.
    fn fetch(&mut self) -> BTreeMap<TopicPartition, BTreeMap<i32, Copy>> {
        let brokers: Vec<i32> = self.replicas.keys().copied().collect();
        let asked: Vec<_> = brokers.into_iter().map(|broker| (broker, self.ask(broker))).collect();
        let wait = Duration::from_millis(self.max_wait_ms.max(0).unsigned_abs().into());
        let deadline = Instant::now() + self.client.settings.request_timeout + wait;
        let mut copies: BTreeMap<TopicPartition, BTreeMap<i32, Copy>> = BTreeMap::new();
        for (broker, version) in asked {
            let answer = version.and_then(|version| {
                let frame = self.client.connection(broker)?.receive(deadline)?;
                self.read(&Answer::new(frame, version)?)
            });
            match answer {
                Ok(found) => {
                    for (key, copy) in found {
                        copies.entry(key).or_default().insert(broker, copy);
                    }
                }
                Err(_) => self.client.drop_connection(broker),
            }
        }
        copies.retain(|key, copies| copies.len() == self.expected[key]);
        copies
    }

    fn ask(&mut self, broker: i32) -> Result<i16, ClientError> {
        let mut topics: BTreeMap<&str, Vec<FetchPartition>> = BTreeMap::new();
        for key in &self.replicas[&broker] {
            let partition = FetchPartition {
                partition: key.1,
                current_leader_epoch: -1,
                fetch_offset: self.offsets[key],
                partition_max_bytes: self.fetch_size,
                ..Default::default()
            };
            topics.entry(&key.0).or_default().push(partition);
        }
        let topics = topics.into_iter().map(|(name, partitions)| FetchTopic {
            topic: name.to_owned().into(),
            topic_id: self.ids[name],
            partitions,
            ..Default::default()
        });
        // A consumer's fetch, which any replica answers from version 11 on (KIP-392).
        let request = FetchRequest {
            max_wait_ms: self.max_wait_ms,
            min_bytes: 1,
            max_bytes: i32::MAX,
            session_epoch: -1,
            topics: topics.collect(),
            ..Default::default()
        };
        let connection = self.client.connection(broker)?;
        let version = connection.versions.common(ApiKey::Fetch)?;
        connection.send(version, &request)?;
        Ok(version)
    }

    fn read(&self, answer: &Answer<FetchRequest<'_>>) -> Result<Vec<(TopicPartition, Copy)>, ClientError> {
        let response = answer.get()?;
        let mut out = Vec::new();
        for topic in &response.responses {
            // The response identifies topics by name or by id, depending on its version.
            let is_it = |name: &str, id: Uuid| match topic.topic.as_ref() {
                "" => topic.topic_id == id,
                given => given == name,
            };
            let named = self.ids.iter().find(|(name, id)| is_it(name, **id));
            let Some((name, _)) = named else { continue };
            for partition in topic.partitions.iter().filter(|p| ErrorCode::from_i16(p.error_code) == ErrorCode::None) {
                let bytes = partition.records.as_ref().map_or(&[][..], |records| records.bytes());
                // A partial batch at the end is fetched again.
                let whole = Batches::new(bytes).map_while(Result::ok);
                let batches = whole.map(|batch| BatchIdentity {
                    last: batch.header.last_offset().0,
                    next: batch.header.next_offset().0,
                    crc: batch.header.crc,
                });
                let copy = Copy { high_watermark: partition.high_watermark, batches: batches.collect() };
                out.push(((name.clone(), partition.partition_index), copy));
            }
        }
        Ok(out)
    }
}

/// Compares the batches that are committed on every replica. Returns the next offset and the differences.
fn compare(name: &str, from: i64, copies: &BTreeMap<i32, Copy>) -> (i64, Vec<Difference>) {
    let (mut next, mut differences) = (from, Vec::new());
    let Some((first_id, first)) = copies.first_key_value() else { return (next, differences) };
    for (at, seen) in first.batches.iter().enumerate() {
        let others: Option<Vec<(i32, BatchIdentity)>> = copies
            .iter()
            .map(|(id, copy)| Some((*id, *copy.batches.get(at).filter(|batch| batch.last < copy.high_watermark)?)))
            .collect();
        let Some(others) = others else { break };
        for (id, other) in others {
            if other.last != seen.last {
                let text = format!(
                    "{name}: replica {first_id}'s offset {} doesn't match replica {id}'s offset {}",
                    seen.last, other.last
                );
                differences.push(Difference::Offsets(text));
                return (next, differences);
            }
            if other.crc != seen.crc {
                differences.push(Difference::Contents(format!(
                    "{name} has unmatched checksum at offset {}; replica {first_id}'s checksum {}; replica {id}'s \
                     checksum {}",
                    seen.last, seen.crc, other.crc
                )));
            }
        }
        next = seen.next;
    }
    (next, differences)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_compared_up_to_what_is_committed() {
        let copy = |high_watermark, batches: &[(i64, u32)]| Copy {
            high_watermark,
            batches: batches
                .iter()
                .map(|(last, crc)| BatchIdentity { last: *last, next: last + 1, crc: *crc })
                .collect(),
        };
        let compared = |a: Copy, b: Copy| compare("t-0", 5, &BTreeMap::from([(1, a), (2, b)]));
        assert_eq!(compared(copy(9, &[(6, 1), (8, 2), (9, 3)]), copy(10, &[(6, 1), (8, 2), (9, 4)])), (9, vec![]));
        assert_eq!(compared(copy(9, &[(6, 1), (8, 2)]), copy(7, &[(6, 1)])), (7, vec![]));
        let (next, differences) = compared(copy(9, &[(6, 1), (8, 2)]), copy(9, &[(6, 1), (8, 3)]));
        assert!(next == 9 && matches!(&differences[..], [Difference::Contents(text)] if text.contains("offset 8")));
        let (next, differences) = compared(copy(9, &[(6, 1), (8, 2)]), copy(9, &[(7, 1), (8, 2)]));
        assert!(next == 5 && matches!(&differences[..], [Difference::Offsets(_)]));
    }
}

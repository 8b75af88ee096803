//! The client scenario for the rdkafka crate (librdkafka under tokio). ../../README.md describes the checks.

mod book;
mod parts;

use std::collections::HashMap;
use std::fmt::Debug;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{CommitMode, Consumer, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use serde_json::json;
use tokio::task::{JoinHandle, JoinSet, block_in_place};
use tokio::time::{sleep, sleep_until, timeout};

use book::Book;

const KEYS: usize = 10;
pub const PARTITIONS: i32 = 3;
pub const PATIENCE: Duration = Duration::from_secs(30);

pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The program's arguments and its final report.
pub struct Play {
    args: HashMap<String, String>,
    pub name: String,
    pub records: usize,
    pub admin: AdminClient<DefaultClientContext>,
    produced: usize,
    redelivered: usize,
    silence: Duration,
    left_out: Vec<&'static str>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let words = std::env::args().skip(1);
    let args: HashMap<String, String> =
        words.filter_map(|word| word.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()))).collect();
    let mut checked = Vec::new();
    let mut play = Play::new(args);
    let wanted = play.args["parts"].clone();
    let mut failed = None;
    for part in wanted.split(',') {
        match play.part(part).await {
            Ok(()) => checked.push(part),
            Err(why) => {
                failed = Some(format!("{part}: {why}"));
                break;
            }
        }
    }
    let mut report = json!({
        "client": "rdkafka", "version": version(), "records": play.produced, "redelivered": play.redelivered,
        "silence_ms": play.silence.as_millis() as u64, "checked": checked, "left_out": play.left_out,
    });
    if let Some(why) = &failed {
        report["failed"] = json!(why);
    }
    println!("{report}");
    if failed.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Returns the crate's locked version.
fn version() -> &'static str {
    let lock = include_str!("../Cargo.lock");
    let after = lock.split_once("name = \"rdkafka\"\nversion = \"").map_or("", |(_, rest)| rest);
    after.split('"').next().unwrap_or_default()
}

impl Play {
    fn new(args: HashMap<String, String>) -> Play {
        let admin = ClientConfig::new().set("bootstrap.servers", &args["bootstrap"]).create().expect("an admin client");
        let records = args["records"].parse().expect("a number of records");
        let name = args["name"].clone();
        let (produced, redelivered, silence, left_out) = (0, 0, Duration::ZERO, Vec::new());
        Play { args, name, records, admin, produced, redelivered, silence, left_out }
    }

    async fn part(&mut self, part: &str) -> Outcome {
        match part {
            "ledger" | "consumer" => self.ledger(part).await,
            "shapes" => self.shapes().await,
            "admin" => self.admin_calls().await,
            "transactions" => self.transactions().await,
            _ => Err("no such part".into()),
        }
    }

    pub fn config(&self, more: &[(&str, &str)]) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.args["bootstrap"]);
        config.extend(more.iter().map(|(key, value)| (key.to_string(), value.to_string())));
        config
    }

    /// Produces numbered records for a group of two members, and has a broker killed on the way.
    async fn ledger(&mut self, part: &str) -> Outcome {
        let is_new = part == "consumer";
        let (topic, group) = (format!("{}-{part}", self.name), format!("{}-{part}-group", self.name));
        self.create_topic(&topic, PARTITIONS).await?;
        let book = Arc::new(Mutex::new(Book::default()));
        let protocol = if is_new { "consumer" } else { "classic" };
        let config = self.config(&[
            ("group.id", &group),
            ("group.protocol", protocol),
            ("enable.auto.commit", "false"),
            ("auto.offset.reset", "earliest"),
        ]);
        let members = [Member::join(&config, &topic, &book)?, Member::join(&config, &topic, &book)?];
        eventually("both members have partitions", || members.iter().all(|m| m.assigned() > 0)).await?;
        self.numbered_records(&topic, self.records, Some(&format!("group {group}"))).await?;
        let has_failed = || members.iter().any(|m| m.task.is_finished());
        let count = self.records;
        eventually("all records are read", || has_failed() || book.lock().unwrap().len() >= count).await?;
        // The crate has only librdkafka's older call, which does not see groups of the new protocol.
        let state =
            |wanted: &str, size: usize| is_new || self.group(&group).is_some_and(|g| g == (wanted.into(), size));
        eventually("the group is stable with two members", || {
            has_failed()
                || members.iter().map(Member::assigned).sum::<usize>() == PARTITIONS as usize && state("Stable", 2)
        })
        .await?;
        for member in members {
            member.is_over.store(true, Ordering::Relaxed);
            member.task.await??;
        }
        eventually("the group is empty", || state("Empty", 0)).await?;
        if is_new {
            self.left_out.push("describing a group of the new protocol: the crate has no call for it");
        }
        self.redelivered += book.lock().unwrap().check(count)?;
        let reader: StreamConsumer = config.create()?;
        for partition in 0..PARTITIONS {
            let (_, end) = reader.fetch_watermarks(&topic, partition, PATIENCE)?;
            let expected = if end == 0 { Offset::Invalid } else { Offset::Offset(end) };
            same("a committed offset", &expected, &committed(&reader, &topic, partition)?.0)?;
        }
        Ok(())
    }

    /// Returns a group's state and member count.
    pub fn group(&self, group: &str) -> Option<(String, usize)> {
        let list = self.admin.inner().fetch_group_list(Some(group), PATIENCE).ok()?;
        let seen = list.groups().iter().find(|seen| seen.name() == group)?;
        Some((seen.state().to_owned(), seen.members().len()))
    }

    /// Record i has key i % KEYS and a value that numbers the records of its key.
    pub async fn numbered_records(&mut self, topic: &str, count: usize, strike: Option<&str>) -> Outcome {
        let config = self.config(&[("enable.idempotence", "true"), ("acks", "all"), ("linger.ms", "1")]);
        let producer: FutureProducer = config.create()?;
        let rate: f64 = self.args["rate"].parse()?;
        let started = tokio::time::Instant::now();
        let last = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        let mut deliveries = JoinSet::new();
        for i in 0..count {
            sleep_until(started + Duration::from_secs_f64(i as f64 / rate)).await;
            let key = format!("key-{}", i % KEYS);
            let value = format!("{key}:{}", i / KEYS);
            let delivery =
                producer.send_result(FutureRecord::to(topic).key(&key).payload(&value)).map_err(|(why, _)| why)?;
            let last = last.clone();
            deliveries.spawn(async move {
                let delivered = delivery.await;
                let (at, gap) = &mut *last.lock().unwrap();
                *gap = at.elapsed().max(*gap);
                *at = Instant::now();
                delivered
            });
            if let Some(whom) = strike.filter(|_| i == count / 3) {
                println!("strike {whom}");
            }
        }
        while let Some(delivered) = deliveries.join_next().await {
            delivered??.map_err(|(why, _)| why)?;
        }
        self.produced += count;
        if strike.is_some() {
            self.silence = self.silence.max(last.lock().unwrap().1);
        }
        Ok(())
    }

    pub async fn create_topic(&self, topic: &str, partitions: i32) -> Outcome {
        let topic = NewTopic::new(topic, partitions, TopicReplication::Fixed(3)).set("min.insync.replicas", "2");
        let answers = self.admin.create_topics(&[topic], &AdminOptions::new()).await?;
        answers.into_iter().try_for_each(|answer| answer.map(drop).map_err(|(_, code)| code.into()))
    }
}

struct Member {
    consumer: Arc<StreamConsumer>,
    is_over: Arc<AtomicBool>,
    task: JoinHandle<Outcome>,
}

impl Member {
    fn join(config: &ClientConfig, topic: &str, book: &Arc<Mutex<Book>>) -> Outcome<Member> {
        let consumer: Arc<StreamConsumer> = Arc::new(config.create()?);
        consumer.subscribe(&[topic])?;
        let is_over = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(read(consumer.clone(), is_over.clone(), book.clone()));
        Ok(Member { consumer, is_over, task })
    }

    fn assigned(&self) -> usize {
        self.consumer.assignment().map_or(0, |assignment| assignment.count())
    }
}

async fn read(consumer: Arc<StreamConsumer>, is_over: Arc<AtomicBool>, book: Arc<Mutex<Book>>) -> Outcome {
    let mut uncommitted = 0;
    while !is_over.load(Ordering::Relaxed) {
        match timeout(Duration::from_millis(100), consumer.recv()).await {
            Ok(Ok(message)) => {
                book.lock().unwrap().write(&message)?;
                uncommitted += 1;
                if uncommitted < 50 {
                    continue;
                }
            }
            Ok(Err(why @ KafkaError::MessageConsumptionFatal(_))) => return Err(why.into()),
            // The client recovers by itself and only reports the error.
            Ok(Err(why)) => eprintln!("while reading: {why}"),
            Err(_) => {}
        }
        if uncommitted > 0 {
            commit(&consumer).await?;
            uncommitted = 0;
        }
    }
    commit(&consumer).await
}

async fn commit(consumer: &StreamConsumer) -> Outcome {
    use RDKafkaErrorCode::*;
    let until = Instant::now() + PATIENCE;
    loop {
        let Err(why) = block_in_place(|| consumer.commit_consumer_state(CommitMode::Sync)) else { return Ok(()) };
        eprintln!("not committed: {why}");
        match why.rdkafka_error_code() {
            // Others have the partitions by now and read these records again, or there is nothing new to commit.
            Some(RebalanceInProgress | IllegalGeneration | UnknownMemberId | NoOffset | StaleMemberEpoch) => {
                return Ok(());
            }
            // The coordinator has moved, or is about to.
            Some(
                CoordinatorLoadInProgress
                | CoordinatorNotAvailable
                | NotCoordinator
                | WaitingForCoordinator
                | BrokerTransportFailure,
            ) if Instant::now() < until => sleep(Duration::from_millis(100)).await,
            _ => return Err(why.into()),
        }
    }
}

/// Returns the committed offset and its metadata.
pub fn committed(reader: &StreamConsumer, topic: &str, partition: i32) -> Outcome<(Offset, String)> {
    let mut wanted = TopicPartitionList::new();
    wanted.add_partition(topic, partition);
    let seen = reader.committed_offsets(wanted, PATIENCE)?;
    let seen = seen.find_partition(topic, partition).ok_or("no answer for a partition")?;
    Ok((seen.offset(), seen.metadata().to_owned()))
}

pub fn same<T: PartialEq + Debug>(what: &str, expected: &T, seen: &T) -> Outcome {
    if expected == seen { Ok(()) } else { Err(format!("{what}: {seen:?} instead of {expected:?}").into()) }
}

pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) -> Outcome {
    let until = Instant::now() + Duration::from_secs(40);
    while Instant::now() < until {
        if block_in_place(&mut holds) {
            return Ok(());
        }
        sleep(Duration::from_millis(50)).await;
    }
    Err(format!("not in time: {what}").into())
}

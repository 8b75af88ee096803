//! Producers on transaction version 2, and their `read_committed` consumers. Each transaction writes to several
//! partitions and commits an offset for its producer's group. The clients only record what happens; `history` checks it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use super::history::{CONSUMERS, History, Outcome, PARTITIONS, PRODUCERS, Poll, Transaction, Write};
use crate::conversations::codec::Value;
use crate::conversations::conversation::find;
use crate::env::{expect, wait_until};
use crate::takeover::Random;
use crate::testbed::admin::{Admin, first_field};
use crate::testbed::monitor::Monitor;
use crate::testbed::{PATIENCE, lock, unix_time};

pub const TOPIC: &str = "transactions";
/// Each internal topic has this many partitions, so each producer has its own in both.
pub const COORDINATOR_PARTITIONS: usize = PRODUCERS;
const OFFSETS_TOPIC: &str = "__consumer_offsets";
const STATE_TOPIC: &str = "__transaction_state";
/// A producer gives up its transaction when a request has failed for this long. Many faults last longer.
const RETRY_MAX: Duration = Duration::from_secs(3);
/// Some faults last longer, so coordinators also abort transactions by themselves.
const TRANSACTION_TIMEOUT_MS: u32 = 5_000;
const PAUSE: Duration = Duration::from_millis(150);
const TRANSACTIONAL: i64 = 0x10;
const CONTROL: i64 = 0x20;
/// The length, the version and the type of an abort marker's key, as the codec shows them.
const ABORT_KEY: &str = r"\x08\x00\x00\x00\x00";

/// The clients stop when this is dropped.
pub struct TransactionWorkload {
    clients: Arc<Clients>,
    threads: Vec<JoinHandle<()>>,
}

struct Clients {
    admin: Admin,
    monitor: Arc<Monitor>,
    started: Instant,
    history: Mutex<History>,
    next_id: AtomicI64,
    /// Each consumer's next offset in each partition.
    positions: [[AtomicI64; PARTITIONS]; CONSUMERS],
    last_errors: Mutex<[String; PRODUCERS]>,
    is_stopped: AtomicBool,
}

#[derive(Clone, Copy)]
struct Session {
    producer_id: i64,
    epoch: i64,
}

impl TransactionWorkload {
    /// The topic must exist and be empty.
    pub fn start(admin: &Admin, monitor: &Arc<Monitor>, seed: u64) -> Result<TransactionWorkload, String> {
        admin.create_coordinator_topics()?;
        let clients = Arc::new(Clients {
            admin: admin.clone(),
            monitor: Arc::clone(monitor),
            started: Instant::now(),
            history: Mutex::default(),
            next_id: AtomicI64::new(1),
            positions: Default::default(),
            last_errors: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        let consumer = Arc::clone(&clients);
        let mut threads = vec![std::thread::spawn(move || consumer.consume())];
        for producer in 0..PRODUCERS {
            let (clients, random) = (Arc::clone(&clients), Random(seed ^ (producer as u64) << 32));
            threads.push(std::thread::spawn(move || clients.produce(producer, random)));
        }
        Ok(TransactionWorkload { clients, threads })
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.clients.history)
    }

    /// Succeeds if each producer has committed a transaction since then.
    pub fn check_progress(&self, since: Instant) -> Result<(), String> {
        let (history, since) = (self.history(), since.duration_since(self.clients.started));
        let commits = history.transactions.iter().filter(|t| t.outcome == Outcome::Committed && t.end >= since);
        (0..PRODUCERS).try_for_each(|producer| {
            expect(commits.clone().any(|transaction| transaction.producer == producer), || {
                format!("{} commits no transaction: {}", name(producer), lock(&self.clients.last_errors)[producer])
            })
        })
    }

    /// Stops the clients, ends their open transactions, reads everything, and checks the history.
    pub fn finish(&mut self) -> Result<(), String> {
        self.stop();
        let (clients, mut group_offsets) = (&self.clients, [0; PRODUCERS]);
        for (producer, offset) in group_offsets.iter_mut().enumerate() {
            retry(PATIENCE, &format!("InitProducerId for {}", name(producer)), || clients.init(producer))?;
            *offset = retry(PATIENCE, &format!("OffsetFetch for {}", name(producer)), || {
                clients.group_offset(clients.coordinator(OFFSETS_TOPIC, producer)?, producer, true)
            })?;
        }
        for (consumer, positions) in clients.positions.iter().enumerate() {
            for (partition, position) in positions.iter().enumerate() {
                // A new leader's high watermark can be below the acknowledged records.
                let acknowledged = self.history().last_offset(partition).map_or(0, |offset| offset + 1);
                retry(PATIENCE, &format!("a read_committed read of {TOPIC}-{partition}"), || {
                    let end = clients.poll(consumer, partition)?.max(acknowledged);
                    let position = position.load(Ordering::Relaxed);
                    expect(position >= end, || format!("consumer {consumer} stops at offset {position} of {end}"))
                })?;
            }
        }
        self.history().check(group_offsets).map_err(|violation| format!("{TOPIC}: {violation}"))
    }

    pub fn stop(&mut self) {
        self.clients.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().expect("a client does not panic"));
    }
}

impl Drop for TransactionWorkload {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Clients {
    fn is_running(&self) -> bool {
        !self.is_stopped.load(Ordering::Relaxed)
    }

    /// After an error the producer starts a new session, which ends its open transaction.
    fn produce(&self, producer: usize, mut random: Random) {
        let mut session = None;
        while self.is_running() {
            let current = session.map_or_else(|| self.init(producer), Ok);
            let next = current.and_then(|session| self.transact(producer, session, &mut random));
            session = next.map_err(|error| lock(&self.last_errors)[producer] = error).ok();
            sleep(PAUSE);
        }
    }

    fn init(&self, producer: usize) -> Result<Session, String> {
        let fields = format!("TransactionalId:{} TransactionTimeoutMs:{TRANSACTION_TIMEOUT_MS}", name(producer));
        session(&self.admin.call_node(self.coordinator(STATE_TOPIC, producer)?, "InitProducerId", 4, &fields)?)
    }

    /// Runs and records one transaction, and returns the session for the next.
    fn transact(&self, producer: usize, session: Session, random: &mut Random) -> Result<Session, String> {
        let (id, first) = (self.next_id.fetch_add(1, Ordering::Relaxed), random.below(PARTITIONS));
        let write = |i| Write { partition: (first + i) % PARTITIONS, value: 10 * id + i as i64, offset: None };
        let (writes, start) = ((0..2 + random.below(PARTITIONS - 1)).map(write).collect(), self.started.elapsed());
        let mut transaction =
            Transaction { id, producer, writes, group_offset: None, outcome: Outcome::Aborted, start, end: start };
        let result = self.write(&mut transaction, session).and_then(|()| {
            // The pause makes it likely that a fault begins while the transaction is open.
            sleep(PAUSE);
            match random.below(10) {
                0 => Err("the producer has abandoned a transaction on purpose".to_owned()),
                1 | 2 => self.end(producer, session, false),
                _ => {
                    transaction.outcome = Outcome::Unknown;
                    self.end(producer, session, true).inspect(|_| transaction.outcome = Outcome::Committed)
                }
            }
        });
        transaction.end = self.started.elapsed();
        lock(&self.history).transactions.push(transaction);
        result
    }

    /// Each transaction has a new epoch and one batch for each partition, so every sequence number is 0.
    fn write(&self, transaction: &mut Transaction, Session { producer_id, epoch }: Session) -> Result<(), String> {
        let (producer, name) = (transaction.producer, name(transaction.producer));
        for Write { partition, value, offset } in &mut transaction.writes {
            let header = format!("pid:{producer_id} epoch:{epoch} seq:0 attributes:{TRANSACTIONAL}");
            let batch = format!("batch{{{header} time:{} values:[_{value}_]}}", unix_time().as_millis());
            let topic = format!("Name:{TOPIC} PartitionData:[{{Index:{partition} Records:{batch}}}]");
            let fields = format!("TransactionalId:{name} Acks:-1 TimeoutMs:2000 TopicData:[{{{topic}}}]");
            let send = || self.admin.call_node(self.leader(TOPIC, *partition)?, "Produce", 12, &fields);
            *offset = Some(number(&retry(RETRY_MAX, "Produce", send)?, "BaseOffset")?);
        }
        let topic = format!("Name:{TOPIC} Partitions:[{{PartitionIndex:0 CommittedOffset:{}}}]", transaction.id);
        let fields = format!(
            "TransactionalId:{name} GroupId:{name} ProducerId:{producer_id} ProducerEpoch:{epoch} Topics:[{{{topic}}}]"
        );
        let node = retry(RETRY_MAX, "TxnOffsetCommit", || {
            let node = self.coordinator(OFFSETS_TOPIC, producer)?;
            self.admin.call_node(node, "TxnOffsetCommit", 5, &fields).map(|_| node)
        })?;
        // A former coordinator may serve old offsets, but this node has the markers of all earlier transactions.
        transaction.group_offset = self.group_offset(node, producer, false).ok();
        Ok(())
    }

    fn end(&self, producer: usize, Session { producer_id, epoch }: Session, commits: bool) -> Result<Session, String> {
        let name = name(producer);
        let fields =
            format!("TransactionalId:{name} ProducerId:{producer_id} ProducerEpoch:{epoch} Committed:{commits}");
        let send = || self.admin.call_node(self.coordinator(STATE_TOPIC, producer)?, "EndTxn", 5, &fields);
        session(&retry(RETRY_MAX, "EndTxn", send)?)
    }

    fn group_offset(&self, node: i32, producer: usize, is_stable: bool) -> Result<i64, String> {
        let topic = format!("Name:{TOPIC} PartitionIndexes:[0]");
        let fields = format!("GroupId:{} Topics:[{{{topic}}}] RequireStable:{is_stable}", name(producer));
        number(&self.admin.call_node(node, "OffsetFetch", 7, &fields)?, "CommittedOffset")
    }

    fn consume(&self) {
        for partition in (0..PARTITIONS).cycle().take_while(|_| self.is_running()) {
            // A failed fetch leaves the position unchanged, and `finish` reports one that keeps failing.
            let _ = self.poll(0, partition);
            sleep(PAUSE / 2);
        }
    }

    /// Fetches once, and drops the aborted records in the same way as Kafka's consumer. Returns the high watermark.
    fn poll(&self, consumer: usize, partition: usize) -> Result<i64, String> {
        let (position, start) = (&self.positions[consumer][partition], self.started.elapsed());
        let mut next = position.load(Ordering::Relaxed);
        let wanted = format!("Partition:{partition} FetchOffset:{next} PartitionMaxBytes:8192");
        let fields = format!("MaxBytes:8192 IsolationLevel:1 Topics:[{{Topic:{TOPIC} Partitions:[{{{wanted}}}]}}]");
        let response = self.admin.call_node(self.leader(TOPIC, partition)?, "Fetch", 11, &fields)?;
        let entry = |aborted: &Value| Ok((number(aborted, "FirstOffset")?, number(aborted, "ProducerId")?));
        let mut aborted =
            list(&response, "AbortedTransactions").iter().map(entry).collect::<Result<Vec<_>, String>>()?;
        let (mut aborted_producers, mut records) = (BTreeSet::new(), Vec::new());
        for batch in list(&response, "Records") {
            // A response can end with a part of a batch.
            let Some(data) = find(batch, "Data") else { break };
            let (offset, producer_id) = (number(batch, "BaseOffset")?, number(batch, "ProducerId")?);
            aborted_producers.extend(aborted.extract_if(.., |(first, _)| *first <= offset).map(|(_, id)| id));
            if number(batch, "Attributes")? & CONTROL != 0 {
                if data.contains(ABORT_KEY) {
                    aborted_producers.remove(&producer_id);
                }
            } else if !aborted_producers.contains(&producer_id) {
                let value = data.rsplit('_').nth(1).and_then(|value| value.parse().ok());
                records.push((offset, value.ok_or_else(|| format!("offset {offset} has the foreign record {data}"))?));
            }
            next = offset + 1;
        }
        position.store(next, Ordering::Relaxed);
        if !records.is_empty() {
            lock(&self.history).polls.push(Poll { consumer, partition, records, start, end: self.started.elapsed() });
        }
        number(&response, "HighWatermark")
    }

    fn leader(&self, topic: &str, partition: usize) -> Result<i32, String> {
        let name = format!("{topic}-{partition}");
        self.monitor.leader(&name).ok_or_else(|| format!("no node names a leader of {name}"))
    }

    /// Kafka maps an id to a partition by Java's hash of the string.
    fn coordinator(&self, topic: &str, producer: usize) -> Result<i32, String> {
        let hash = name(producer).bytes().fold(0i32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        self.leader(topic, hash.unsigned_abs() as usize % COORDINATOR_PARTITIONS)
    }
}

/// Returns the transactional id, which is also the group id.
fn name(producer: usize) -> String {
    format!("producer-{producer}")
}

fn retry<T>(limit: Duration, what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let mut result = None;
    wait_until(limit, what, || attempt().map(|value| result = Some(value)))?;
    Ok(result.expect("an attempt has succeeded"))
}

fn session(response: &Value) -> Result<Session, String> {
    Ok(Session { producer_id: number(response, "ProducerId")?, epoch: number(response, "ProducerEpoch")? })
}

fn number(value: &Value, field: &str) -> Result<i64, String> {
    match first_field(value, field) {
        Some(Value::Word(word)) => word.parse().map_err(|_| format!("{field} is {word}")),
        _ => Err(format!("{value:?} lacks {field}")),
    }
}

/// A null list counts as empty.
fn list<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    match first_field(value, field) {
        Some(Value::List(items)) => items,
        _ => &[],
    }
}

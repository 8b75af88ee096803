//! The producer and the consumer of one partition. They follow a new leader as soon as any node names it, so what they
//! experience is the cluster's behaviour and not a client's timeout.

use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::ledger::Ledger;
use super::monitor::Monitor;
use super::{connect, lock};
use crate::env::expect;
use crate::takeover::Random;
use crate::wire;

/// A connection is replaced after this much silence, because TCP's backoff can outlast a network fault by far.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
const FETCH_INTERVAL: Duration = Duration::from_millis(300);

/// A recreated topic gets a new producer id, so that the ledger recognizes records of its predecessor.
static NEXT_PRODUCER_ID: AtomicI64 = AtomicI64::new(1_000_000);

/// The clients stop when this is dropped.
pub struct Workload {
    partition: Arc<Partition>,
    threads: Vec<JoinHandle<()>>,
}

struct Partition {
    topic: String,
    index: i32,
    name: String,
    monitor: Arc<Monitor>,
    ledger: Mutex<Ledger>,
    is_stopped: AtomicBool,
}

struct Connection {
    node: i32,
    stream: TcpStream,
}

impl Workload {
    /// Starts a producer that pauses after each acknowledged group of batches. The partition must be empty.
    pub fn produce(monitor: &Arc<Monitor>, topic: &str, index: i32, pause: Duration) -> Workload {
        let partition = Arc::new(Partition {
            topic: topic.to_owned(),
            index,
            name: format!("{topic}-{index}"),
            monitor: Arc::clone(monitor),
            ledger: Mutex::new(Ledger::new(NEXT_PRODUCER_ID.fetch_add(1, Ordering::Relaxed))),
            is_stopped: AtomicBool::new(false),
        });
        let producer = Arc::clone(&partition);
        Workload { partition, threads: vec![std::thread::spawn(move || producer.produce(pause))] }
    }

    /// Adds a consumer that follows the end of the log and now and then reads older records again.
    pub fn with_consumer(mut self) -> Workload {
        let consumer = Arc::clone(&self.partition);
        self.threads.push(std::thread::spawn(move || consumer.consume()));
        self
    }

    pub fn name(&self) -> &str {
        &self.partition.name
    }

    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.partition.ledger)
    }

    /// Reads from the leader once, checks the records, and returns the next offset.
    pub fn fetch(&self, offset: i64) -> Result<i64, String> {
        self.partition.fetch(&mut None, offset)
    }

    /// Asks a node for the end of the committed records.
    pub fn end_offset(&self, node: i32) -> Result<i64, String> {
        let mut stream = connect(node, Duration::from_secs(2))?;
        wire::send(&mut stream, 2, 1, &wire::end_offset_request(&self.partition.topic, self.partition.index))?;
        wire::listed_offset(&wire::receive(&mut stream)?)
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.partition.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().expect("a client does not panic"));
    }
}

impl Partition {
    fn is_running(&self) -> bool {
        !self.is_stopped.load(Ordering::Relaxed)
    }

    fn produce(&self, pause: Duration) {
        let mut connection = None;
        while self.is_running() {
            lock(&self.ledger).add_batches();
            while let Err(error) = self.send_unacknowledged(&mut connection) {
                if !self.is_running() {
                    return;
                }
                lock(&self.ledger).last_error = error;
                sleep(RETRY_BACKOFF);
            }
            sleep(pause);
        }
    }

    /// An error closes the connection.
    fn send_unacknowledged(&self, cached: &mut Option<Connection>) -> Result<(), String> {
        let mut connection = self.connect_to_leader(cached.take())?;
        let batches = lock(&self.ledger).unacknowledged();
        for batch in &batches {
            wire::send(&mut connection.stream, 0, 8, &wire::produce_request(&self.topic, self.index, batch))?;
        }
        for _ in &batches {
            let (error, base_offset) = wire::produced(&self.receive(&mut connection)?)?;
            expect(error == 0, || format!("node {} answers with error {error}", connection.node))?;
            lock(&self.ledger).acknowledge(base_offset);
        }
        *cached = Some(connection);
        Ok(())
    }

    fn consume(&self) {
        let (mut connection, mut position, mut random) = (None, 0, Random(self.index as u64));
        while self.is_running() {
            let offset = if random.below(10) == 0 { random.below(position as usize + 1) as i64 } else { position };
            position = position.max(self.fetch(&mut connection, offset).unwrap_or(0));
            sleep(FETCH_INTERVAL);
        }
    }

    fn fetch(&self, cached: &mut Option<Connection>, offset: i64) -> Result<i64, String> {
        let mut connection = self.connect_to_leader(cached.take())?;
        wire::send(&mut connection.stream, 1, 4, &wire::fetch_request(&self.topic, self.index, offset, 0, 1 << 16))?;
        let records = wire::fetched(&self.receive(&mut connection)?)?;
        *cached = Some(connection);
        Ok(lock(&self.ledger).check_response(offset, &records))
    }

    fn connect_to_leader(&self, cached: Option<Connection>) -> Result<Connection, String> {
        let node = self.monitor.leader(&self.name).ok_or("no node names a leader")?;
        match cached {
            Some(connection) if connection.node == node => Ok(connection),
            _ => Ok(Connection { node, stream: connect(node, Duration::from_secs(2))? }),
        }
    }

    /// Waits for a response as long as the node remains the leader.
    fn receive(&self, connection: &mut Connection) -> Result<Vec<u8>, String> {
        let (started, node, interval) = (Instant::now(), connection.node, Timespec { tv_sec: 0, tv_nsec: 50_000_000 });
        while poll(&mut [PollFd::new(&connection.stream, PollFlags::IN)], Some(&interval)).unwrap_or(0) == 0 {
            let is_replaced = self.monitor.leader(&self.name).is_some_and(|leader| leader != node);
            let is_waiting = self.is_running() && !is_replaced && started.elapsed() < SILENCE_MAX;
            expect(is_waiting, || format!("node {node} does not answer"))?;
        }
        wire::receive(&mut connection.stream)
    }
}

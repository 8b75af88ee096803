//! Sends Produce requests at full speed or at a fixed rate, over many connections from one thread, with optional
//! readers. Each request is encoded once and reused, so that the brokers are the bottleneck. With acks=all the producers are
//! idempotent, as Java's are by default.

use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};

use crate::Failure;
use crate::connection::{Connection, IN_FLIGHT};
use crate::figures::{Latencies, less, more};
use crate::nodes::{Nodes, PATIENCE, own_cpu};
use crate::reader::{Begin, Reader};
use crate::target::Target;

/// The backlog from topic creation is drained before the measurement, for at most this many warm-up periods.
const CATCH_UP_PERIODS: u32 = 5;
/// The pacing interval.
const TICK: Duration = Duration::from_millis(1);

#[derive(Clone)]
pub struct Load {
    pub topic: String,
    /// A second, existing topic that gets the same load per partition. If it is set, all records have keys.
    pub compacted: Option<String>,
    pub connections: usize,
    pub partitions: i32,
    pub replicas: i16,
    pub acks: i16,
    /// The batch size before compression.
    pub batch_bytes: usize,
    /// The number of partitions in each request, each with one batch.
    pub width: usize,
    pub codec: protocol::records::Compression,
    /// The target rate, or 0 for no limit.
    pub mb_per_second: f64,
    pub warm_up: Duration,
    /// The number of consecutive measurements.
    pub times: u64,
    /// The number of readers. Each reads all produced records.
    pub readers: usize,
    /// A topic that is read from its beginning during the load. The load ends when the reader has caught up.
    pub behind: Option<String>,
    /// If set, the load ends after this many MB and the topic is kept.
    pub fill_mb: u64,
    /// Each request goes to random partitions. Otherwise all connections go through them in the same order.
    pub is_random: bool,
    /// Whether the nodes run the floor instead of a broker.
    pub is_floor: bool,
    /// If set, producers use TLS on these ports, one for each node, and trust the PEM file `tls_authority`.
    pub tls_ports: Vec<u16>,
    pub tls_authority: String,
}

impl Default for Load {
    fn default() -> Load {
        Load {
            topic: "bench-produce".to_owned(),
            compacted: None,
            connections: 200,
            partitions: 100,
            replicas: 3,
            acks: -1,
            batch_bytes: 16 * 1024,
            width: 1,
            codec: protocol::records::Compression::None,
            mb_per_second: 0.0,
            warm_up: Duration::from_secs(3),
            times: 1,
            readers: 0,
            behind: None,
            fill_mb: 0,
            is_random: false,
            is_floor: false,
            tls_ports: Vec::new(),
            tls_authority: String::new(),
        }
    }
}

/// The CPU times of the nodes and of this process at the start of the measurement.
struct Before {
    at: Instant,
    nodes: Duration,
    own: Duration,
    threads: Vec<std::collections::BTreeMap<u32, u64>>,
}

struct Run<'a> {
    nodes: &'a Nodes,
    load: &'a Load,
    poll: Poll,
    producers: Vec<Connection>,
    readers: Vec<Reader>,
    /// Counted from the start of the measurement.
    requests: u64,
    delivered: u64,
    latencies: Latencies,
    before: Option<Before>,
    /// The start of the measurement, which follows a full warm-up period without errors.
    begins: Instant,
    start: Instant,
    /// At a fixed rate, the number of requests that have become due since the start.
    asked: u64,
}

pub fn run(nodes: &Nodes, load: &Load, time: Duration) -> Result<(), Failure> {
    let target = Target::prepare(nodes, load)?;
    let poll = Poll::new().map_err(|e| e.to_string())?;
    let producers = target.producers(&poll)?;
    let first = producers.len();
    let mut readers = Vec::new();
    for _ in 0..load.readers {
        readers.extend(target.readers(&poll, first + readers.len(), &load.topic, Begin::WithLoad)?);
    }
    if let Some(topic) = &load.behind {
        readers.extend(target.readers(&poll, first + readers.len(), topic, Begin::WhenMeasured)?);
    }
    let mut run = Run {
        nodes,
        load,
        poll,
        producers,
        readers,
        requests: 0,
        delivered: 0,
        latencies: Latencies::default(),
        before: None,
        begins: Instant::now() + load.warm_up,
        start: Instant::now(),
        asked: 0,
    };
    let mut whole_run = Latencies::default();
    for _ in 0..load.times {
        run.go(time)?;
        whole_run.merge(run.latencies.clone());
        run.report(&target)?;
    }
    if load.times > 1 {
        whole_run.print_quantiles([("p99.9 of the whole run", 0.999), ("longest wait", 1.0)]);
    }
    target.end()
}

impl Run<'_> {
    fn go(&mut self, time: Duration) -> Result<(), Failure> {
        let mut events = Events::with_capacity(1024);
        let start = self.start;
        let per_second = self.load.mb_per_second * 1e6 / (self.load.batch_bytes * self.load.width) as f64;
        loop {
            let now = Instant::now();
            if now >= self.begins && self.before.is_none() {
                let is_late = self.load.mb_per_second > 0.0 && self.producers.iter().any(Connection::is_late);
                if is_late && now < start + self.load.warm_up * (1 + CATCH_UP_PERIODS) {
                    self.begins = now + TICK;
                } else {
                    self.begin_to_measure(now)?;
                }
            }
            if self.before.as_ref().is_some_and(|before| now >= before.at + time) || self.is_done() {
                return Ok(());
            }
            if self.before.is_none() && now >= start + self.load.warm_up + PATIENCE {
                return Err("leaders are not ready".to_owned());
            }
            // Round-robin uses all connections at any rate. Latency counts from the time a request was due.
            while per_second > 0.0 && self.asked < (now.duration_since(start).as_secs_f64() * per_second) as u64 {
                let connection = &mut self.producers[self.asked as usize % self.load.connections];
                self.asked += 1;
                connection.wanted.push_back(start + Duration::from_secs_f64(self.asked as f64 / per_second));
                connection.write()?;
            }
            self.poll.poll(&mut events, Some(TICK)).map_err(|e| e.to_string())?;
            for event in &events {
                self.on_event(event.token(), event.is_writable())?;
            }
        }
    }

    fn begin_to_measure(&mut self, at: Instant) -> Result<(), Failure> {
        (self.requests, self.delivered, self.latencies) = (0, 0, Latencies::default());
        let (nodes, threads) = (self.nodes.cpu()?, self.nodes.busiest_threads()?);
        self.before = Some(Before { at, nodes, own: own_cpu()?, threads });
        self.readers.iter_mut().try_for_each(Reader::measured)
    }

    fn is_done(&self) -> bool {
        let is_full = self.requests * (self.load.batch_bytes * self.load.width) as u64 >= self.load.fill_mb * 1_000_000;
        let has_read = self.load.behind.is_some() && self.readers.iter().all(Reader::has_caught_up);
        self.before.is_some() && (self.load.fill_mb > 0 && is_full || has_read)
    }

    fn on_event(&mut self, Token(at): Token, is_writable: bool) -> Result<(), Failure> {
        let Some(connection) = self.producers.get_mut(at) else {
            let reader = &mut self.readers[at - self.producers.len()];
            self.delivered += reader.on_event(is_writable)?;
            return Ok(());
        };
        connection.is_writable |= is_writable;
        self.requests += connection.read(&mut self.latencies, self.before.is_some())?;
        if std::mem::take(&mut connection.is_early) {
            self.begins = Instant::now() + self.load.warm_up;
        }
        while self.load.mb_per_second == 0.0 && connection.wanted.len() + connection.sent.len() < IN_FLIGHT {
            connection.wanted.push_back(Instant::now());
        }
        connection.write()
    }

    fn report(&mut self, target: &Target<'_>) -> Result<(), Failure> {
        let before = self.before.take().ok_or("no time is left to measure")?;
        if self.requests == 0 {
            return Err("nothing was answered while it was measured".to_owned());
        }
        let seconds = before.at.elapsed().as_secs_f64();
        let gb = self.requests as f64 * target.request_bytes as f64 / 1e9;
        let used = (self.nodes.cpu()? - before.nodes).as_secs_f64();
        more("produced", "MB/s", gb * 1e3 / seconds);
        more("produced", "records/s", self.requests as f64 * target.request_records as f64 / seconds);
        more("produced in a second of CPU", "MB", gb * 1e3 / used);
        less("CPU of all nodes", "s/GB", used / gb);
        less("CPU of all nodes", "us/request", used * 1e6 / self.requests as f64);
        less("CPU of the client", "s/GB", (own_cpu()? - before.own).as_secs_f64() / gb);
        less("share of the busiest thread of a node", "%", self.nodes.busiest_share(&before.threads)?);
        if !self.readers.is_empty() {
            let delivered = self.delivered as f64 / 1e9;
            more("delivered", "MB/s", delivered * 1e3 / seconds);
            less("CPU of all nodes", "s/GB delivered", used / delivered);
        }
        std::mem::take(&mut self.latencies).print("acknowledged");
        Ok(())
    }
}

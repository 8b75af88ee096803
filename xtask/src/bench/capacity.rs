//! `cargo xtask bench capacity`: how much of one kind of state a node holds in 512 MiB, beside Apache Kafka with a heap of 400 MB.
//!
//! Each count has a new node. Several connections add the state in steps, and the count is that of the steps that have succeeded.

use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use acceptance::cluster::Cluster;
use acceptance::conversations::codec::Value;
use acceptance::conversations::conversation::find;
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::process::{raise_file_limit, status_number};
use acceptance::testbed::admin::Admin;
use acceptance::wire;

use super::figures::Figure;
use super::report::Table;

const USAGE: &str = "usage: cargo xtask bench capacity [--producer-ids N] [--groups N] [--offsets N] [--transactional-ids N] \
                     [--partitions N] [--connections N] [--only kafka|zwirn]";
const LIMIT_MIB: u64 = 512;
/// A container of that size gives this budget.
const ZWIRN_SETTINGS: &str = "zwirn.memory.max.bytes=268435456\n";
const JVM: &[&str] = &["-Xms400m", "-Xmx400m", "-XX:+UseG1GC", "-XX:+ExitOnOutOfMemoryError"];
/// No member's session and no connection expires during a count. The cleaner's buffer would take a third of Apache Kafka's heap.
const SETTINGS: &str = "auto.create.topics.enable=false\nconnections.max.idle.ms=86400000\nlog.cleaner.dedupe.buffer.size=4194304\n\
                        group.consumer.session.timeout.ms=86400000\ngroup.consumer.max.session.timeout.ms=86400000\n";
/// The partitions of each topic.
const PARTITIONS: u64 = 100;
const CLIENTS: usize = 32;
/// A request that still fails after this time counts as refused.
const RETRY_MAX: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// One source address has fewer than 30,000 ports.
const CONNECTIONS_PER_ADDRESS: u64 = 10_000;
/// Each of the node's logs and this process's clients needs descriptors too.
const OTHER_DESCRIPTORS: u64 = 1_000;

struct Kind {
    name: &'static str,
    ceiling: u64,
    per_step: u64,
    /// It adds the state of the step with this number, and may be repeated.
    add: fn(&Leg<'_>, &mut TcpStream, u64) -> Result<(), String>,
}

const KINDS: [Kind; 6] = [
    Kind { name: "producer ids", ceiling: 10_000_000, per_step: PARTITIONS, add: add_producers },
    Kind { name: "groups", ceiling: 1_000_000, per_step: 1, add: add_group },
    Kind { name: "offsets", ceiling: 10_000_000, per_step: PARTITIONS, add: add_offsets },
    Kind { name: "transactional ids", ceiling: 3_000_000, per_step: 1, add: add_transactional_id },
    Kind { name: "partitions", ceiling: 100_000, per_step: PARTITIONS, add: add_topic },
    Kind { name: "connections", ceiling: 200_000, per_step: 1, add: add_connection },
];

/// One count of one node.
struct Leg<'a> {
    admin: &'a Admin,
    side: Side,
    port: u16,
    pid: u32,
    next_step: AtomicU64,
    steps_done: AtomicU64,
    /// The first reason to stop.
    end: OnceLock<String>,
    /// The base offset that each step of the producers got in the first partition.
    base_offsets: Mutex<std::collections::BTreeMap<u64, Option<String>>>,
    connections: Mutex<Vec<TcpStream>>,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut kinds, flags) = (KINDS, KINDS.map(|kind| format!("--{}", kind.name.replace(' ', "-"))));
    let known = flags.iter().map(String::as_str).zip(kinds.iter_mut().map(|kind| &mut kind.ceiling));
    let sides = super::parse_numbers(args, USAGE, &mut Vec::from_iter(known))?;
    let [.., connections] = &mut kinds;
    connections.ceiling = connections.ceiling.min(raise_file_limit()?.saturating_sub(OTHER_DESCRIPTORS));
    let (env, admin, mut table) = (super::environment(root)?, Admin::new(root)?, Table::new("capacity"));
    for kind in &kinds {
        for side in &sides {
            let mut cluster = start(&env, *side)?;
            let leg = Leg::new(&admin, *side, &cluster)?;
            let end = leg.fill(kind);
            let count = leg.steps_done.load(Ordering::Relaxed) * kind.per_step;
            // A process that is dying closes its sockets first.
            std::thread::sleep(Duration::from_secs(1));
            let end = if cluster.running().is_empty() { "the node has died".to_owned() } else { end };
            let memory = leg
                .peak_mib()
                .map(|mib| Figure::less(&format!("{}: peak resident memory", kind.name), "MiB", mib as f64));
            println!("{}: {count} {}; {end}", side.name(), kind.name);
            table.add(side.name(), [Figure::more(kind.name, "held", count as f64)].into_iter().chain(memory));
            table.add_text(
                side.name(),
                &format!("{}: the count has ended because", kind.name),
                end.split(':').next().unwrap_or(&end),
            );
            super::end(cluster)?;
        }
    }
    Ok(vec![table])
}

fn start(env: &Env, side: Side) -> Result<Cluster, String> {
    let budget = if side == Side::Zwirn { ZWIRN_SETTINGS } else { "" };
    let mut cluster = Cluster::lay_out(env, &format!("bench-capacity-{}", side.name()), 1, &|plan| {
        format!(
            "process.roles=broker,controller\n{}{}{SETTINGS}{budget}",
            plan.static_voters(1),
            plan.combined_listeners()
        )
    })?;
    cluster.format_as(env, side, 1, &[])?;
    match (side, &env.kafka) {
        (Side::Kafka, Ok(kafka)) => cluster.start_command(1, kafka.java("kafka.Kafka", JVM))?,
        _ => cluster.start_as(env, side, 1)?,
    }
    cluster.wait_for_brokers(1).map(|_| cluster)
}

impl<'a> Leg<'a> {
    /// Creates the topic `topic-0`, which the producers and groups use, and the coordinators' topics.
    fn new(admin: &'a Admin, side: Side, cluster: &Cluster) -> Result<Leg<'a>, String> {
        let (port, pid) = (cluster.node(1).port, cluster.pids()[0]);
        let (next_step, steps_done, end, base_offsets, connections) = Default::default();
        let leg = Leg { admin, side, port, pid, next_step, steps_done, end, base_offsets, connections };
        leg.retry(&mut None, |stream| {
            let search = |kind| leg.call(stream, "FindCoordinator", 2, &format!("Key:any KeyType:{kind}")).map(drop);
            [0, 1].into_iter().try_for_each(search).and_then(|()| add_topic(&leg, stream, 0))
        })?;
        Ok(leg)
    }

    /// Returns the reason for the end.
    fn fill(&self, kind: &Kind) -> String {
        let client = || {
            let mut connection = None;
            while self.end.get().is_none() {
                let step = self.next_step.fetch_add(1, Ordering::Relaxed);
                if step >= kind.ceiling / kind.per_step {
                    return;
                }
                let result = self.retry(&mut connection, |stream| (kind.add)(self, stream, step));
                // Apache Kafka's limit is its heap.
                let is_over = self.side == Side::Zwirn && self.peak_mib() >= Some(LIMIT_MIB);
                match result {
                    _ if is_over => _ = self.end.set(format!("the node has passed {LIMIT_MIB} MiB")),
                    Err(error) => _ = self.end.set(error),
                    Ok(()) if self.end.get().is_none() => _ = self.steps_done.fetch_add(1, Ordering::Relaxed),
                    Ok(()) => {}
                }
            }
        };
        std::thread::scope(|scope| (0..CLIENTS).for_each(|_| drop(scope.spawn(client))));
        self.end.get().cloned().unwrap_or_else(|| "it has reached the ceiling".to_owned())
    }

    fn retry(
        &self,
        connection: &mut Option<TcpStream>,
        mut attempt: impl FnMut(&mut TcpStream) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut attempt = || {
            let mut stream = connection.take().map_or_else(|| super::client::connect(self.port), Ok)?;
            attempt(&mut stream).map(|()| *connection = Some(stream))
        };
        let repeated = || attempt().inspect_err(|_| std::thread::sleep(RETRY_BACKOFF));
        wait_until(RETRY_MAX, "a request has failed", repeated).map(drop)
    }

    fn call(&self, stream: &mut TcpStream, api: &str, version: i16, fields: &str) -> Result<Value, String> {
        self.admin.call_on(stream, api, version, fields).map_err(|error| format!("{api}: {error:.300}"))
    }

    /// Writes a batch to each partition, and returns the base offset in the first. `header` gives its fields.
    fn produce(
        &self,
        stream: &mut TcpStream,
        topic: u64,
        header: impl Fn(u64) -> String,
    ) -> Result<Option<String>, String> {
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis());
        let batches =
            each_partition(|index| format!("{{Index:{index} Records:batch{{time:{now_ms} {}}}}}", header(index)));
        let fields = format!(
            "TransactionalId:null Acks:-1 TimeoutMs:30000 TopicData:[{{Name:topic-{topic} PartitionData:[{batches}]}}]"
        );
        let response = self.call(stream, "Produce", 8, &fields)?;
        let partition = |at| format!("Responses[0].PartitionResponses[{at}]");
        let first =
            (0..PARTITIONS).map(partition).find(|at| find(&response, &format!("{at}.Index")).as_deref() == Some("0"));
        Ok(first.and_then(|at| find(&response, &format!("{at}.BaseOffset"))))
    }

    fn peak_mib(&self) -> Option<u64> {
        status_number(self.pid, "VmHWM").map(|kib| kib / 1024)
    }
}

fn each_partition(entry: impl Fn(u64) -> String) -> String {
    Vec::from_iter((0..PARTITIONS).map(entry)).join(" ")
}

/// Each id writes one batch to one partition. A node that has forgotten an id does not hold it, so every hundredth step also retries the
/// batches of an early step. It is another step each time, because a retry may count as a use.
fn add_producers(leg: &Leg<'_>, stream: &mut TcpStream, step: u64) -> Result<(), String> {
    let mut produce =
        |step: u64| leg.produce(stream, 0, |index| format!("pid:{} epoch:0 seq:0", step * PARTITIONS + index));
    let base_offsets = || leg.base_offsets.lock().expect("no client panics");
    let offset = produce(step)?;
    base_offsets().entry(step).or_insert(offset);
    let early = step / 100;
    let Some(first) = base_offsets().get(&early).filter(|_| step.is_multiple_of(100)).cloned() else { return Ok(()) };
    let again = produce(early)?;
    expect(first.is_some() && again == first, || format!("a retry has the offset {again:?} instead of {first:?}"))
}

/// Each group has one member of the new protocol, which gets all partitions of the topic.
fn add_group(leg: &Leg<'_>, stream: &mut TcpStream, step: u64) -> Result<(), String> {
    let member =
        "MemberId:member MemberEpoch:0 RebalanceTimeoutMs:86400000 SubscribedTopicNames:[topic-0] TopicPartitions:[]";
    leg.call(stream, "ConsumerGroupHeartbeat", 1, &format!("GroupId:group-{step} {member}")).map(drop)
}

/// Each group has no member, and an offset for every partition of the topic.
fn add_offsets(leg: &Leg<'_>, stream: &mut TcpStream, step: u64) -> Result<(), String> {
    let offsets = each_partition(|index| format!("{{PartitionIndex:{index} CommittedOffset:1}}"));
    leg.call(
        stream,
        "OffsetCommit",
        7,
        &format!("GroupId:group-{step} Topics:[{{Name:topic-0 Partitions:[{offsets}]}}]"),
    )
    .map(drop)
}

fn add_transactional_id(leg: &Leg<'_>, stream: &mut TcpStream, step: u64) -> Result<(), String> {
    leg.call(stream, "InitProducerId", 4, &format!("TransactionalId:producer-{step} TransactionTimeoutMs:60000"))
        .map(drop)
}

/// A partition counts once it has taken a record.
fn add_topic(leg: &Leg<'_>, stream: &mut TcpStream, step: u64) -> Result<(), String> {
    let topic =
        format!("Topics:[{{Name:topic-{step} NumPartitions:{PARTITIONS} ReplicationFactor:1}}] timeoutMs:30000");
    // The topic exists if the step is repeated.
    let created = leg.call(stream, "CreateTopics", 4, &topic);
    let written = leg.produce(stream, step, |_| String::new());
    written.map(drop).map_err(|error| format!("{error}; {}", created.err().unwrap_or_default()))
}

/// A connection counts once it has had a response. A node that closes idle connections does not hold them, so an early one asks again.
fn add_connection(leg: &Leg<'_>, _: &mut TcpStream, step: u64) -> Result<(), String> {
    let source = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + (step / CONNECTIONS_PER_ADDRESS) as u32);
    let mut stream = wire::connect_from(source, leg.port)?;
    let ask = |stream: &mut TcpStream| wire::send(stream, 18, 0, &[]).and_then(|()| wire::receive(stream)).map(drop);
    ask(&mut stream)?;
    let mut all = leg.connections.lock().expect("no client panics");
    all.get_mut(step as usize / 100).filter(|_| step.is_multiple_of(100)).map_or(Ok(()), ask)?;
    all.push(stream);
    Ok(())
}

//! Share consumers that drain a backlog, and the time until the records of a dead one reach another.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tools::client::consumer::LATEST;
use tools::client::share::{AcknowledgeType, ShareConsumer};
use tools::client::{ClientError, Resource, Topics};
use tools::props::Props;
use tools::random::random_uuid;

use crate::Failure;
use crate::figures::{less, more, ms};
use crate::nodes::{CLIENT_ID, Nodes, PATIENCE};

const POLL: Duration = Duration::from_millis(10);
/// Members learn the final assignment with their next heartbeat. The benchmark's brokers ask for one every second.
const SETTLE: Duration = Duration::from_millis(1_200);
const KILLS: usize = 3;

fn text(error: ClientError) -> Failure {
    error.to_string()
}

/// Returns the name of a new group that starts at the beginning of the topic.
fn new_group(nodes: &Nodes) -> Result<String, Failure> {
    let group = Resource { kind: Resource::GROUP, name: format!("queue-{}", random_uuid()) };
    let setting = ("share.auto.offset.reset".to_owned(), "earliest".to_owned());
    nodes.admin()?.alter_configs(&group, &[], &[setting]).map_err(text)?;
    Ok(group.name)
}

/// Returns a consumer with the default settings that has partitions and has not fetched yet.
fn join(nodes: &Nodes, group: &str, topic: &str) -> Result<ShareConsumer, Failure> {
    let props = Props::parse("check.crcs=false");
    let mut consumer = ShareConsumer::new(&nodes.bootstrap(), CLIENT_ID, group, topic, &props).map_err(text)?;
    let start = Instant::now();
    while !consumer.heartbeat().map_err(text)? {
        if start.elapsed() > PATIENCE {
            return Err(format!("a member of {group} got no partitions"));
        }
        std::thread::sleep(POLL);
    }
    Ok(consumer)
}

/// Lets `count` consumers accept the topic's records for `time`. A new group starts over if they reach its end.
pub fn drain(nodes: &Nodes, topic: &str, count: usize, time: Duration) -> Result<(), Failure> {
    let mut admin = nodes.admin()?;
    admin.refresh("the topic", Topics::Named(&[topic]), false).map_err(text)?;
    let partitions = admin.metadata.topics.get(topic).into_iter().flat_map(|topic| topic.partitions.keys());
    let ends: Vec<_> = partitions.map(|partition| ((topic.to_owned(), *partition), LATEST)).collect();
    let partitions = ends.len();
    let ends = admin.offsets(&ends, false).into_values().map(|end| end.map(|end| end.offset as u64));
    // The last records would keep only a few consumers busy.
    let backlog = ends.sum::<Result<u64, _>>().map_err(text)? / 10 * 9;
    if backlog == 0 {
        return Err(format!("the topic {topic} has no backlog"));
    }
    let (records, bytes) = (AtomicU64::new(0), AtomicU64::new(0));
    let (mut elapsed, mut cpu) = (Duration::ZERO, Duration::ZERO);
    while elapsed < time {
        let group = new_group(nodes)?;
        let goal = records.load(Ordering::Relaxed) + backlog;
        let pass =
            Pass { records: &records, bytes: &bytes, goal, time: time - elapsed, phases: Barrier::new(count + 1) };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..count).map(|_| scope.spawn(|| pass.run(join(nodes, &group, topic)))).collect();
            pass.phases.wait();
            if count > 1 && partitions > 1 {
                std::thread::sleep(SETTLE);
            }
            let (before, start) = (nodes.cpu(), Instant::now());
            pass.phases.wait();
            pass.phases.wait();
            elapsed += start.elapsed();
            cpu += nodes.cpu()? - before?;
            threads.into_iter().try_for_each(|thread| thread.join().expect("a panic ends the process"))
        })?;
    }
    more("throughput", "records/s", records.into_inner() as f64 / elapsed.as_secs_f64());
    less("CPU of the brokers", "s/GB", cpu.as_secs_f64() / (bytes.into_inner() as f64 / 1e9));
    Ok(())
}

/// One group's way through the topic.
struct Pass<'a> {
    records: &'a AtomicU64,
    bytes: &'a AtomicU64,
    /// The pass ends when `records` reaches this number, or after `time`.
    goal: u64,
    time: Duration,
    /// All threads meet after joining, before consuming and after consuming.
    phases: Barrier,
}

impl Pass<'_> {
    fn run(&self, consumer: Result<ShareConsumer, Failure>) -> Result<(), Failure> {
        self.phases.wait();
        self.phases.wait();
        let consumer = consumer.and_then(|mut consumer| self.consume(&mut consumer).map(|()| consumer).map_err(text));
        self.phases.wait();
        consumer.map(|consumer| drop(consumer.close()))
    }

    fn consume(&self, consumer: &mut ShareConsumer) -> Result<(), ClientError> {
        let start = Instant::now();
        while self.records.load(Ordering::Relaxed) < self.goal && start.elapsed() < self.time {
            let (mut records, mut bytes) = (0, 0);
            let results = consumer.poll(POLL, |message| {
                // A second delivery is no progress.
                if message.delivery_count == Some(1) {
                    (records, bytes) = (records + 1, bytes + message.record.value.map_or(0, <[u8]>::len) as u64);
                }
                Some(AcknowledgeType::Accept)
            })?;
            results.into_iter().try_for_each(|result| result.error.map_or(Ok(()), Err))?;
            self.records.fetch_add(records, Ordering::Relaxed);
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Acquires all records of a small topic, prints a line, and keeps them until standard input closes.
pub fn hold(nodes: &Nodes, group: &str, topic: &str) -> Result<(), Failure> {
    let mut consumer = join(nodes, group, topic)?;
    wait_for_record(&mut consumer, PATIENCE)?.ok_or("the holder got no records")?;
    println!("holding");
    std::io::stdin().read_to_end(&mut Vec::new()).map(drop).map_err(|e| e.to_string())
}

/// Returns the delivery count of the first record within `limit`, and acknowledges nothing.
fn wait_for_record(consumer: &mut ShareConsumer, limit: Duration) -> Result<Option<i16>, Failure> {
    let (start, mut count) = (Instant::now(), None);
    while count.is_none() && start.elapsed() < limit {
        let take = |message: &tools::client::consumer::Message<'_>| {
            count = message.delivery_count;
            None
        };
        consumer.poll(POLL, take).map_err(text)?;
    }
    Ok(count)
}

/// Measures the time from a signal to the holder's process until a waiting consumer has the holder's records.
pub fn redelivery(nodes: &Nodes, topic: &str) -> Result<(), Failure> {
    let mut kills = (0..KILLS).map(|_| redeliver(nodes, topic, "-KILL")).collect::<Result<Vec<_>, _>>()?;
    kills.sort();
    less("redelivery after a consumer is killed", "ms", ms(kills[KILLS / 2]));
    less("redelivery after a consumer freezes", "ms", ms(redeliver(nodes, topic, "-STOP")?));
    Ok(())
}

fn redeliver(nodes: &Nodes, topic: &str, signal: &str) -> Result<Duration, Failure> {
    let group = new_group(nodes)?;
    let mut successor = join(nodes, &group, topic)?;
    let mut holder = Command::new(std::env::current_exe().map_err(|e| e.to_string())?);
    holder.arg("hold-records").args(std::env::args().skip(2)).args(["--group", &group]);
    let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(|e| e.to_string())?;
    let is_holding = BufReader::new(holder.stdout.take().expect("piped")).lines().next().is_some();
    let mut measure = || {
        if !is_holding || wait_for_record(&mut successor, Duration::from_millis(200))?.is_some() {
            return Err("the holder does not have all records".to_owned());
        }
        let start = Instant::now();
        match signal {
            "-KILL" => holder.kill(),
            _ => Command::new("kill").args([signal, &holder.id().to_string()]).status().map(drop),
        }
        .map_err(|e| e.to_string())?;
        match wait_for_record(&mut successor, PATIENCE)? {
            Some(2) => Ok(start.elapsed()),
            count => Err(format!("the delivery count after {signal} is {count:?} instead of 2")),
        }
    };
    let elapsed = measure();
    let _ = (holder.kill(), holder.wait(), successor.close());
    elapsed
}

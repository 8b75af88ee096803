//! `cargo xtask bench failover`: how long a broker failure stalls clients with default settings. All clients run
//! concurrently while their partition leader or coordinator is repeatedly killed (`kill -9`) and restarted. A kill's
//! cost for a client is the longest time that it needed to get one operation through.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use acceptance::clients;
use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::process::Running;

use super::figures::Figure;
use super::report::Table;

const USAGE: &str = "\
usage: cargo xtask bench failover [--kills N] [--kafka-kills N] [--partitions N,...] [--deeds produce,commit,transact]
                                  [--clients NAME,...] [--only kafka|zwirn]";
const CLIENTS: &str = "librdkafka,java,franz-go,sarama,kafkajs,aiokafka";
/// All clients share one coordinator.
const SETTINGS: &str = "min.insync.replicas=2\noffsets.topic.num.partitions=1\ntransaction.state.log.num.partitions=1\n\
                        group.initial.rebalance.delay.ms=0\n";
const TOPIC: &str = "beats";
/// After a new leader is elected, clients get this long to discover it.
const SETTLE: Duration = Duration::from_secs(3);
/// librdkafka avoids an address that refused a connection for up to `reconnect.backoff.max.ms` (10 s), and the
/// restarted node may become the leader after the next kill.
const REST: Duration = Duration::from_secs(11);
/// Apache Kafka's broker session timeout is 9 s.
const LEADER_MAX: Duration = Duration::from_secs(60);
/// The number of operations that each client completes before the first kill.
const WARM_UP: usize = 20;

struct Options {
    kills: usize,
    kafka_kills: usize,
    partitions: Vec<u32>,
    deeds: Vec<String>,
    clients: Vec<String>,
    sides: Vec<Side>,
}

/// One client operation: its start and end in Unix milliseconds, and whether it failed.
#[derive(Clone, Copy)]
struct TimedOperation {
    from_ms: u64,
    to_ms: u64,
    is_lost: bool,
}

/// A running client process, which is killed on drop.
pub struct Worker {
    name: String,
    _child: Running,
    beats: Arc<Mutex<Vec<TimedOperation>>>,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let options = parse(args)?;
    let env = super::environment(root)?;
    if options.sides.contains(&Side::Kafka) {
        env.kafka.as_ref().map_err(|why| format!("Apache Kafka is missing: {why}"))?;
    }
    let mut programs = Vec::new();
    for client in &options.clients {
        match clients::program(root, &env, client) {
            Ok(program) => programs.push((client.clone(), program)),
            Err(clients::Failure::Skipped(why)) => return Err(format!("{client}: {why}; --clients selects others")),
            Err(clients::Failure::Failed(why)) => return Err(format!("{client}: {why}")),
        }
    }
    let mut table = Table::new("failover");
    for deed in &options.deeds {
        // The partition count of the clients' topic does not affect coordinators.
        let counts = if deed == "produce" { &options.partitions[..] } else { &[1] };
        for partitions in counts {
            for side in &options.sides {
                let leg = Leg { env: &env, side: *side, deed, partitions: *partitions };
                let kills = if *side == Side::Kafka { options.kafka_kills } else { options.kills };
                match leg.run(&programs, kills) {
                    Ok(figures) => table.add(side.name(), figures),
                    // Three cold JVMs and six clients can overload a small machine.
                    Err(why) if *side == Side::Kafka => println!("    {why}; these cells stay empty"),
                    Err(why) => return Err(why),
                }
            }
        }
    }
    Ok(vec![table])
}

fn parse(args: &[&str]) -> Result<Options, String> {
    let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
    let mut options = Options {
        kills: 11,
        kafka_kills: 3,
        partitions: vec![1, 1_000],
        deeds: list("produce,commit,transact"),
        clients: list(CLIENTS),
        sides: vec![Side::Kafka, Side::Zwirn],
    };
    for pair in args.chunks(2) {
        let [name, value] = pair else { return Err(USAGE.to_owned()) };
        let number = |text: &str| text.parse::<u32>().ok().filter(|n| *n > 0).ok_or_else(|| USAGE.to_owned());
        match *name {
            "--kills" => options.kills = number(value)? as usize,
            "--kafka-kills" => options.kafka_kills = number(value)? as usize,
            "--partitions" => options.partitions = value.split(',').map(number).collect::<Result<_, _>>()?,
            "--deeds" => options.deeds = list(value),
            "--clients" => options.clients = list(value),
            "--only" => options.sides.retain(|side| side.name() == *value),
            _ => return Err(USAGE.to_owned()),
        }
    }
    let is_known = |deed: &String| ["produce", "commit", "transact"].contains(&deed.as_str());
    let is_whole = options.deeds.iter().all(is_known) && !options.sides.is_empty();
    if is_whole { Ok(options) } else { Err(USAGE.to_owned()) }
}

struct Leg<'a> {
    env: &'a Env,
    side: Side,
    deed: &'a str,
    partitions: u32,
}

impl Leg<'_> {
    fn run(&self, programs: &[(String, clients::install::Installed)], kills: usize) -> Result<Vec<Figure>, String> {
        let what = match self.deed {
            "produce" if self.partitions == 1 => "produce to 1 partition".to_owned(),
            "produce" => format!("produce to {} partitions", self.partitions),
            "commit" => "commit offsets".to_owned(),
            _ => "transaction".to_owned(),
        };
        let side = self.side.name();
        println!("{side}: {what}");
        let mut cluster = super::start(self.env, self.side, SETTINGS)?;
        cluster.create_topic(self.env, TOPIC, self.partitions, &[])?;
        let workers = programs.iter().map(|(name, program)| self.start_worker(&cluster, name, program));
        let workers = workers.collect::<Result<Vec<Worker>, String>>()?;
        wait_for_all(&workers, |worker| worker.count() >= WARM_UP)?;
        let mut spans = Vec::new();
        for _ in 0..kills {
            let (from_ms, to_ms) = self.kill_and_restart(&mut cluster)?;
            spans.push((from_ms, to_ms));
            // An operation counts only once it has ended, and must not last into the next kill.
            wait_for_all(&workers, |worker| worker.has_succeeded_since(to_ms))?;
        }
        let mut figures = Vec::new();
        for worker in &workers {
            let costs_ms = Vec::from_iter(spans.iter().map(|(from_ms, to_ms)| worker.longest_ms(*from_ms, *to_ms)));
            println!("    {:<12} {costs_ms:?} ms, {} failed", worker.name, worker.lost());
            let name = format!("{what}: {}", worker.name);
            figures.extend(costs_ms.into_iter().map(|cost| Figure::less(&name, "ms", cost as f64)));
        }
        let failed: usize = workers.iter().map(Worker::lost).sum();
        figures.push(Figure::less(&format!("{what}: failed operations of all clients"), "", failed as f64));
        drop(workers);
        super::end(cluster)?;
        Ok(figures)
    }

    fn start_worker(
        &self,
        cluster: &Cluster,
        name: &str,
        program: &clients::install::Installed,
    ) -> Result<Worker, String> {
        let args = [
            format!("bootstrap={}", cluster.bootstrap()),
            format!("name=beats-{name}"),
            format!("topic={TOPIC}"),
            format!("partitions={}", self.partitions),
            format!("deed={}", self.deed),
            "parts=beats".to_owned(),
            "records=0".to_owned(),
            "rate=1".to_owned(),
        ];
        Worker::start(name, program.command(&args), &cluster.dir)
    }

    /// Returns the time span in which client operations may have been affected.
    fn kill_and_restart(&self, cluster: &mut Cluster) -> Result<(u64, u64), String> {
        let topic = match self.deed {
            "produce" => TOPIC,
            "commit" => "__consumer_offsets",
            _ => "__transaction_state",
        };
        let victim = cluster.leader(topic)?;
        let from_ms = unix_ms();
        cluster.kill(victim)?;
        wait_until(LEADER_MAX, "new leaders", || {
            let is_led = |p: &acceptance::wire::Partition| p.leader > 0 && p.leader != victim;
            expect(cluster.metadata(topic)?.partitions.iter().all(is_led), || format!("node {victim} is not replaced"))
        })?;
        std::thread::sleep(SETTLE);
        let to_ms = unix_ms();
        super::start_node(cluster, self.env, self.side, victim)?;
        cluster.wait_for_brokers(3)?;
        for topic in [topic, TOPIC] {
            cluster.wait_for_isr(topic, 3, LEADER_MAX)?;
        }
        std::thread::sleep(REST);
        Ok((from_ms, to_ms))
    }
}

fn wait_for_all(workers: &[Worker], is_working: impl Fn(&Worker) -> bool) -> Result<(), String> {
    let all_work = || workers.iter().try_for_each(|w| expect(is_working(w), || format!("{} is not", w.name)));
    wait_until(Duration::from_secs(120), "all clients at work", all_work).map(drop)
}

impl Worker {
    /// The client's standard error goes to a file in `dir`.
    pub fn start(name: &str, mut command: Command, dir: &Path) -> Result<Worker, String> {
        command.stdin(Stdio::null());
        let beats = Arc::new(Mutex::new(Vec::new()));
        let heard = beats.clone();
        let (child, _) = Running::heard(command, &dir.join(format!("{name}.err")), move |line| {
            heard.lock().expect("nobody panics with it").extend(parse_beat(&line));
        })?;
        Ok(Worker { name: name.to_owned(), _child: child, beats })
    }

    fn operations(&self) -> MutexGuard<'_, Vec<TimedOperation>> {
        self.beats.lock().expect("nobody panics with it")
    }

    pub fn count(&self) -> usize {
        self.operations().len()
    }

    pub fn lost(&self) -> usize {
        self.operations().iter().filter(|beat| beat.is_lost).count()
    }

    pub fn has_succeeded_since(&self, from_ms: u64) -> bool {
        self.operations().last().is_some_and(|beat| !beat.is_lost && beat.from_ms > from_ms)
    }

    /// Returns the longest wait for a successful operation that overlaps a time span. The failed ones before it count too.
    pub fn longest_ms(&self, from_ms: u64, to_ms: u64) -> u64 {
        let operations = self.operations();
        let waits =
            operations.split_inclusive(|beat| !beat.is_lost).map(|run| (run[0].from_ms, run[run.len() - 1].to_ms));
        let touched = waits.filter(|(begin_ms, end_ms)| *end_ms >= from_ms && *begin_ms <= to_ms);
        // A client that reported nothing during the span was stalled for all of it.
        touched.map(|(begin_ms, end_ms)| end_ms.saturating_sub(begin_ms)).max().unwrap_or(to_ms - from_ms)
    }
}

/// `beat 1700000000000 1700000000004`, or `lost` and a reason behind it.
fn parse_beat(line: &str) -> Option<TimedOperation> {
    let mut words = line.split(' ');
    let is_lost = match words.next()? {
        "beat" => false,
        "lost" => true,
        _ => return None,
    };
    let (from_ms, to_ms) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    Some(TimedOperation { from_ms, to_ms, is_lost }).filter(|beat| beat.from_ms <= beat.to_ms)
}

pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

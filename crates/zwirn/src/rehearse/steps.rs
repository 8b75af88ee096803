//! The steps of the rehearsal: start three JVMs, replace each, switch each back, and check the records.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tools::client::consumer::{Consumer, FetchConfig, Reset};
use tools::client::{Address, Client, ClientError, NewTopic, Settings, Topics};
use tools::terminal::Terminal;

use super::group::{Group, ReadReport};
use super::java::Java;
use crate::demo::checks::acknowledged_are_there;
use crate::demo::seconds;
use crate::demo::writer::{WriteReport, Writer};
use crate::local::{LocalCluster, NodeSpec, free_ports};
use crate::say::say;

const TOPIC: &str = "rehearsal";
const NODES: i32 = 3;
/// This is long enough for a JVM on a busy machine. Each step prints how long it really took.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the load runs undisturbed between two steps.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Kafka,
    Zwirn,
}

pub struct Rehearsal {
    pub cluster: LocalCluster,
    java: Java,
    stop: Arc<AtomicBool>,
    step: u32,
    begun: Instant,
}

fn text(error: ClientError) -> String {
    error.to_string()
}

impl Rehearsal {
    pub fn new(libs: &Path, dir: PathBuf, stop: Arc<AtomicBool>) -> Result<Rehearsal, String> {
        let java = Java::find(libs, &dir)?;
        let nodes = NodeSpec::all(&free_ports(3 * NODES as usize)?);
        let cluster = LocalCluster::new(dir, tools::random::random_uuid().to_string(), nodes);
        Ok(Rehearsal { cluster, java, stop, step: 0, begun: Instant::now() })
    }

    /// Prints a step and the commands that repeat it by hand.
    fn say(&mut self, what: &str, by_hand: &str) {
        self.step += 1;
        say!("{:>4.0} s {:>2}. {what}", self.begun.elapsed().as_secs_f64(), self.step);
        for line in by_hand.lines() {
            say!("             $ {line}");
        }
    }

    pub fn run_steps(&mut self) -> Result<(), String> {
        say!(
            "Three nodes of Apache Kafka {} become Zwirn and Apache Kafka again. Data and logs: {}\nB={}\n",
            self.java.version,
            self.cluster.dir.display(),
            self.cluster.bootstrap()
        );
        self.start()?;
        let writer = Writer::start(&self.cluster.bootstrap(), TOPIC)?;
        let mut settings = self.settings()?;
        settings.request_timeout = Duration::from_secs(5);
        let group = Group::start(settings, TOPIC);
        let played = self.play(&writer, &group);
        // The threads stop whether or not the steps succeeded.
        let written = writer.stop();
        let caught_up = match (&played, &written) {
            (Ok(()), Ok(written)) => self.catch_up(&group, written),
            _ => Ok(()),
        };
        let seen = group.stop();
        played?;
        caught_up?;
        self.verdict(&written?, &seen?)
    }

    fn settings(&self) -> Result<Settings, String> {
        let mut settings = Settings::new(&self.cluster.bootstrap(), "zwirn-rehearsal").map_err(text)?;
        settings.api_timeout = Duration::from_secs(10);
        // A stopped node must not delay requests to the others.
        settings.connect_timeout = Duration::from_secs(1);
        Ok(settings)
    }

    /// Retries `ask` until it succeeds, a node exits, the user interrupts or the timeout passes.
    fn wait(&mut self, what: &str, mut ask: impl FnMut(&mut Client) -> Result<(), String>) -> Result<Duration, String> {
        let begun = Instant::now();
        let mut client = Client::new(self.settings()?);
        loop {
            let Err(why) = ask(&mut client) else { return Ok(begun.elapsed()) };
            if self.stop.load(Ordering::Relaxed) {
                return Err(format!("interrupted while it waited for {what}"));
            }
            if let Some(id) = self.cluster.ended().into_iter().next() {
                return Err(format!("node {id} exited. {}", self.cluster.log_tail(id)));
            }
            if begun.elapsed() >= STEP_TIMEOUT {
                return Err(format!("waited {} s for {what}: {why}", STEP_TIMEOUT.as_secs()));
            }
            std::thread::sleep(TICK);
            // A new client connects to the nodes that are running now.
            client = Client::new(self.settings()?);
        }
    }

    fn start(&mut self) -> Result<(), String> {
        self.cluster.write_configs()?;
        let id = self.cluster.cluster_id.clone();
        for node in 1..=NODES {
            let config = self.cluster.config_path(node).display().to_string();
            self.java.run("kafka.tools.StorageTool", &["format", "-t", &id, "-c", &config])?;
        }
        let config = self.cluster.config_path(1).display().to_string();
        self.say(
            "Apache Kafka has formatted three directories.",
            &format!("kafka-storage.sh format -t {id} -c {config}"),
        );
        let begun = Instant::now();
        for node in 1..=NODES {
            self.launch(node, Kind::Kafka)?;
        }
        self.wait("three brokers", |client| brokers(client, &[1, 2, 3]))?;
        let took = seconds(begun.elapsed());
        self.say(
            &format!("Three Apache Kafka nodes are ready after {took}."),
            &format!("kafka-server-start.sh {config}"),
        );
        let topic = NewTopic {
            name: TOPIC.to_owned(),
            partitions: 1,
            replication_factor: 3,
            configs: vec![("min.insync.replicas".to_owned(), "2".to_owned())],
            ..Default::default()
        };
        Client::new(self.settings()?).create_topic(&topic).map_err(text)?;
        self.wait("the topic's replicas", all_in_sync)?;
        self.say("Created a topic with 1 partition, 3 replicas and min.insync.replicas=2.", "");
        Ok(())
    }

    fn launch(&mut self, id: i32, kind: Kind) -> Result<(), String> {
        match kind {
            Kind::Zwirn => self.cluster.start(id),
            Kind::Kafka => {
                let command = self.java.node(&self.cluster.config_path(id))?;
                self.cluster.launch(id, command)
            }
        }
    }

    fn play(&mut self, writer: &Writer, group: &Group) -> Result<(), String> {
        self.settle(writer)?;
        self.say("A producer writes with acks=all, and a group reads the records.", "");
        self.progress(writer, group);
        for kind in [Kind::Zwirn, Kind::Kafka] {
            for (id, is_active) in self.order()? {
                self.replace(id, is_active, kind)?;
                self.settle(writer)?;
                self.progress(writer, group);
            }
            self.say(
                match kind {
                    Kind::Zwirn => {
                        "All three nodes run Zwirn, as the same cluster on the same files. The way back follows."
                    }
                    Kind::Kafka => "All three nodes are Apache Kafka again.",
                },
                "zwirn metadata-quorum --bootstrap-server $B describe --status",
            );
        }
        Ok(())
    }

    /// Lets the load run for a while, until at least one more record is acknowledged.
    fn settle(&mut self, writer: &Writer) -> Result<(), String> {
        let (before, _) = writer.so_far();
        let begun = Instant::now();
        self.wait("the producer's next acknowledgement", |_| {
            match begun.elapsed() >= SETTLE_TIME && writer.so_far().0 > before {
                true => Ok(()),
                false => Err(format!("{before} records so far")),
            }
        })
        .map(drop)
    }

    fn progress(&self, writer: &Writer, group: &Group) {
        let (acked, longest) = writer.so_far();
        say!(
            "             {acked} records acknowledged, the producer's longest wait {}; the group has read {}",
            seconds(longest),
            group.count()
        );
    }

    /// Puts the active controller last, as the plan of `takeover check` does.
    fn order(&mut self) -> Result<Vec<(i32, bool)>, String> {
        let mut order = Vec::new();
        self.wait("the quorum's leader", |client| {
            let quorum = client.describe_quorum().map_err(text)?;
            order = (1..=NODES).map(|id| (id, id == quorum.leader)).collect();
            order.sort_by_key(|(id, is_leader)| (*is_leader, *id));
            Ok(())
        })?;
        Ok(order)
    }

    fn replace(&mut self, id: i32, is_active: bool, kind: Kind) -> Result<(), String> {
        let pid = self.cluster.pid(id).ok_or_else(|| format!("node {id} has no process"))?;
        let begun = Instant::now();
        self.cluster.signal(id, Signal::TERM)?;
        if self.cluster.wait_exit(id, begun + STEP_TIMEOUT).is_none() {
            return Err(format!("node {id} (pid {pid}) did not stop within {} s", STEP_TIMEOUT.as_secs()));
        }
        let role = if is_active { ", the active controller," } else { "" };
        let took = seconds(begun.elapsed());
        self.say(&format!("Node {id}{role} got SIGTERM and stopped in {took}."), &format!("kill {pid}"));
        let config = self.cluster.config_path(id).display().to_string();
        if kind == Kind::Zwirn {
            let verdict = check(&config)?;
            self.say(&format!("Its files: {verdict}"), &format!("zwirn takeover check --config {config}"));
        }
        let (name, command) = match kind {
            Kind::Zwirn => ("Zwirn", "zwirn server"),
            Kind::Kafka => ("Apache Kafka", "kafka-server-start.sh"),
        };
        let begun = Instant::now();
        self.launch(id, kind)?;
        let port = self.cluster.nodes.iter().find(|node| node.id == id).map_or(0, |node| node.client_port);
        let own = Settings { bootstrap: vec![Address { host: "localhost".to_owned(), port }], ..self.settings()? };
        // The other nodes may still list the old process, so the node itself is asked first.
        self.wait(&format!("node {id} to serve"), |_| brokers(&mut Client::new(own.clone()), &[1, 2, 3]))?;
        self.wait("three brokers", |client| brokers(client, &[1, 2, 3]))?;
        let served = seconds(begun.elapsed());
        self.wait("every replica to be in sync", all_in_sync)?;
        let synced = seconds(begun.elapsed());
        self.say(
            &format!("{name} serves as node {id} after {served}; all replicas are in sync after {synced}."),
            &format!("{command} {config}\nzwirn topics --bootstrap-server $B --describe --under-replicated-partitions"),
        );
        Ok(())
    }

    fn catch_up(&mut self, group: &Group, written: &WriteReport) -> Result<(), String> {
        let acked = written.acked.len() as u64;
        self.wait("the group to read everything", |_| match group.count() >= acked {
            true => Ok(()),
            false => Err(format!("{} of {acked} read", group.count())),
        })
        .map(drop)
    }

    fn verdict(&mut self, written: &WriteReport, seen: &ReadReport) -> Result<(), String> {
        let values = self.read_all(written.acked.len())?;
        let summary = acknowledged_are_there(&written.acked, &values)?;
        let missed: Vec<u64> = seen.missing(&written.acked).collect();
        if let Some(first) = missed.first() {
            return Err(format!("the group missed {} acknowledged records, the first is {first}", missed.len()));
        }
        self.say(&format!("Read back from the beginning: {summary}"), "");
        let (acked, read) = (written.acked.len(), values.len());
        say!("\nVerdict, after {}:", seconds(self.begun.elapsed()));
        say!("  acknowledged   {acked} records; the producer gave up on {}", written.failed);
        say!("  read back      {read}");
        say!("  lost           0");
        say!("  doubled        0");
        say!(
            "  by the group   {}, none missed; {} delivered again because a coordinator stopped before a commit; {} commits",
            seen.times.len(),
            seen.again(),
            seen.commits
        );
        say!("  longest wait   {} between two acknowledgements", seconds(written.longest_since_mark));
        Ok(())
    }

    /// Reads at least `count` values from the beginning of the topic.
    fn read_all(&mut self, count: usize) -> Result<Vec<Vec<u8>>, String> {
        let mut client = Client::new(self.settings()?);
        client.refresh("describeTopics", Topics::Named(&[TOPIC]), false).map_err(text)?;
        let mut consumer = Consumer::new(client, FetchConfig { reset: Reset::Earliest, ..Default::default() });
        consumer.assign(TOPIC, 0, None);
        let mut out: Vec<Vec<u8>> = Vec::new();
        let mut news = Instant::now();
        // Reading continues a little longer, to detect unexpected records.
        while news.elapsed() < if out.len() < count { STEP_TIMEOUT } else { SETTLE_TIME } {
            let before = out.len();
            let polled = consumer.poll(Duration::from_millis(200), |message| {
                out.push(message.record.value.unwrap_or_default().to_vec());
                true
            });
            match polled {
                Err(error) if !error.is_transient() => return Err(text(error)),
                _ if out.len() > before => news = Instant::now(),
                _ => {}
            }
        }
        Ok(out)
    }
}

/// Checks that the metadata lists exactly these brokers.
fn brokers(client: &mut Client, wanted: &[i32]) -> Result<(), String> {
    client.refresh_once(Topics::None, false).map_err(text)?;
    let known: Vec<i32> = client.metadata.brokers.keys().copied().collect();
    if known == wanted { Ok(()) } else { Err(format!("brokers {known:?}")) }
}

/// Checks that every partition has all its replicas in sync.
fn all_in_sync(client: &mut Client) -> Result<(), String> {
    client.refresh_once(Topics::All, false).map_err(text)?;
    let topics = &client.metadata.topics;
    let partitions = topics.iter().flat_map(|(name, topic)| topic.partitions.iter().map(move |(p, at)| (name, p, at)));
    match partitions.clone().find(|(_, _, at)| at.isr.len() < at.replicas.len() || at.leader < 0) {
        Some((name, partition, at)) => {
            Err(format!("{name}-{partition}: replicas {:?}, in sync {:?}", at.replicas, at.isr))
        }
        None if topics.contains_key(TOPIC) => Ok(()),
        None => Err(format!("{TOPIC} is not there")),
    }
}

/// Returns the last line of `takeover check`, or its whole output if it fails.
fn check(config: &str) -> Result<String, String> {
    let tool = tools::find("takeover").ok_or("there is no takeover check")?;
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let args = ["check", "--config", config].map(str::to_owned);
    let code = (tool.main)(&args, &mut Terminal { out: &mut out, err: &mut err });
    let out = String::from_utf8_lossy(&out).into_owned();
    match (code, out.lines().last()) {
        (0, Some(line)) => Ok(line.to_owned()),
        _ => Err(format!("takeover check failed:\n{out}{}", String::from_utf8_lossy(&err))),
    }
}

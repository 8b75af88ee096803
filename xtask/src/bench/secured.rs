//! `cargo xtask bench secured`: the cost of TLS. Three nodes use TLS 1.3 with each other and with clients. Kafka's
//! tools produce with acks=all and consume the records, and other clients only perform handshakes. A low-rate producer
//! shows how a burst of new connections affects the latency of established ones.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side};
use acceptance::jars::Kafka;
use acceptance::ports::free_ports;
use acceptance::process;
use acceptance::secured::Certificates;

use super::Options;
use super::figures::Figure;
use super::report::Table;
use super::warm_up::{Limits, WarmUp};

const TOPIC: &str = "bench";
const RECORD_BYTES: u64 = 1_000;
/// At this rate in records per second, neither side is CPU-bound, even on a two-core machine.
const FIXED_RATE: u64 = 5_000;
const TOP_RATE_GUESS: u64 = 30_000;
/// The timeout for the first record. A new cluster first has to create `__consumer_offsets`.
const CONSUMER_TIMEOUT_MS: &str = "60000";
/// The rate of the producer whose latency is measured during connection bursts.
const SMALL_RATE: u64 = 500;
const CROWD: usize = 1_000;
/// The number of silent connections, and also of those that send one byte per second.
const SILENT: usize = 200;
/// The header of a ClientHello record: its type, version and length.
const HELLO: [u8; 5] = [22, 3, 1, 2, 0];

/// A cluster with a TLS listener in addition to the one used for setup.
struct Bench<'a> {
    env: &'a Env,
    kafka: &'a Kafka,
    cluster: Cluster,
    ports: Vec<u16>,
    authority: PathBuf,
    config: PathBuf,
    seconds: u64,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let options = Options::parse(args, 10)?;
    let env = super::environment(root)?;
    let kafka = env.kafka.as_ref().map_err(|missing| format!("the load generator is Apache Kafka's: {missing}"))?;
    let mut table = Table::new("secured");
    options.each_leg(|round, side| {
        println!("round {round} {}", side.name());
        let bench = Bench::start(&env, kafka, side, options.seconds)?;
        let warm_up = bench.warm_up(side)?;
        table.add(side.name(), bench.measure(root)?);
        table.add(side.name(), (side == Side::Kafka).then(|| warm_up.figure()));
        super::end(bench.cluster)
    })?;
    Ok(vec![table])
}

/// The nodes use TLS with each other, and with clients on `ports`.
pub fn start_cluster(env: &Env, side: Side, ports: &[u16]) -> Result<Cluster, String> {
    let mut cluster = Cluster::prepare_as(env, &format!("bench-secured-{}", side.name()), &|plan| {
        let certificates = Certificates::beside(&plan.log_dir);
        format!(
            "process.roles=broker,controller\n{}listeners=PLAINTEXT://127.0.0.1:{},TLS://127.0.0.1:{},\
             CONTROLLER://127.0.0.1:{}\nlistener.security.protocol.map=PLAINTEXT:PLAINTEXT,TLS:SSL,CONTROLLER:SSL\n\
             inter.broker.listener.name=TLS\nssl.enabled.protocols=TLSv1.3\nmin.insync.replicas=2\n\
             log.segment.delete.delay.ms=500\n{}",
            plan.static_voters(3),
            plan.client_port(),
            ports[plan.id - 1],
            plan.controller_port(plan.id),
            certificates.node_stores(plan.id)
        )
    })?;
    let certificates = Certificates::beside(&cluster.node(1).log_dir);
    certificates.make(env, 3)?;
    for id in 1..=3 {
        cluster.format_as(env, side, id, &[])?;
        super::start_node(&mut cluster, env, side, id)?;
    }
    cluster.wait_for_brokers(3)?;
    Ok(cluster)
}

impl<'a> Bench<'a> {
    fn start(env: &'a Env, kafka: &'a Kafka, side: Side, seconds: u64) -> Result<Bench<'a>, String> {
        let ports = free_ports(3)?;
        let cluster = start_cluster(env, side, &ports)?;
        let certificates = Certificates::beside(&cluster.node(1).log_dir);
        cluster.create_topic(env, TOPIC, 3, &[])?;
        let (authority, config) = (certificates.authority_file(), cluster.dir.join("client.properties"));
        let text = format!("security.protocol=SSL\nssl.enabled.protocols=TLSv1.3\n{}", certificates.authority());
        fs::write(&config, text).map_err(|e| format!("{}: {e}", config.display()))?;
        Ok(Bench { env, kafka, cluster, ports, authority, config, seconds })
    }

    /// Each window has writes and handshakes at once. Zwirn gets one, which creates its connections and files.
    fn warm_up(&self, side: Side) -> Result<WarmUp, String> {
        let limits = if side == Side::Kafka { Limits::FULL } else { Limits { min_seconds: 1, max_seconds: 1 } };
        let records = FIXED_RATE * self.seconds;
        WarmUp::run(limits, self.seconds, || {
            let (cpu, ()) = self.cpu_of(|| {
                std::thread::scope(|scope| {
                    let handshakes = scope.spawn(|| self.shake_hands());
                    self.produce(records, FIXED_RATE as i64)?;
                    handshakes.join().expect("it does not panic").map(drop)
                })
            })?;
            Ok(cpu / gigabytes(records))
        })
    }

    fn measure(&self, root: &Path) -> Result<Vec<Figure>, String> {
        let (fixed, top) = (FIXED_RATE * self.seconds, TOP_RATE_GUESS * self.seconds);
        let (fixed_cpu, _) = self.cpu_of(|| self.produce(fixed, FIXED_RATE as i64))?;
        let (top_cpu, top_rate) = self.cpu_of(|| self.produce(top, -1))?;
        let all = 2 * fixed + top;
        let (read_cpu, read_rate) = self.cpu_of(|| self.consume(all))?;
        let (handshake_cpu, handshakes) = self.cpu_of(|| self.shake_hands())?;
        let mut figures = vec![
            Figure::less("writing 5 MB/s: CPU of all nodes", "s/GB", fixed_cpu / gigabytes(fixed)),
            Figure::more("writing at full speed", "MB/s", top_rate),
            Figure::less("writing at full speed: CPU of all nodes", "s/GB", top_cpu / gigabytes(top)),
            Figure::more("reading", "MB/s", read_rate),
            Figure::less("reading: CPU of all nodes", "s/GB", read_cpu / gigabytes(all)),
            Figure::more("handshakes of two clients with one node", "1/s", handshakes / self.seconds as f64),
            Figure::less("CPU of a handshake", "ms", handshake_cpu * 1000.0 / handshakes),
        ];
        figures.extend(self.latency("alone", || Ok(()))?);
        let mut took = 0.0;
        figures.extend(self.latency("while 1,000 clients connect at once", || {
            std::thread::sleep(Duration::from_secs(1));
            took = self.crowd(root)?;
            Ok(())
        })?);
        figures.push(Figure::less("time until those clients have a response", "s", took));
        let (silent, is_over) = (hold(self.ports[0], 2 * SILENT)?, AtomicBool::new(false));
        figures.extend(std::thread::scope(|scope| {
            scope.spawn(|| drip(&silent[..SILENT], &is_over));
            let result = self.latency("while 400 connections are silent or slow", || Ok(()));
            is_over.store(true, Ordering::Relaxed);
            result
        })?);
        Ok(figures)
    }

    fn servers(&self) -> String {
        self.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",")
    }

    /// Runs `deed` and returns the CPU seconds that the nodes used meanwhile.
    fn cpu_of<T>(&self, deed: impl FnOnce() -> Result<T, String>) -> Result<(f64, T), String> {
        let used = || -> Result<f64, String> {
            let all: Option<f64> = self.cluster.nodes.iter().map(|node| self.cluster.cpu_seconds(node.id)).sum();
            all.ok_or_else(|| "a node has ended".to_owned())
        };
        let before = used()?;
        let result = deed()?;
        Ok((used()? - before, result))
    }

    /// Returns the throughput in MB/s.
    fn produce(&self, records: u64, rate: i64) -> Result<f64, String> {
        let mut tool = self.kafka.java("org.apache.kafka.tools.ProducerPerformance", &["-Xms512m", "-Xmx512m"]);
        tool.args(["--topic", TOPIC, "--num-records", &records.to_string(), "--throughput", &rate.to_string()]);
        tool.args(["--record-size", &RECORD_BYTES.to_string(), "--producer.config"]).arg(&self.config);
        tool.args(["--producer-props", "acks=all", "batch.size=131072", "linger.ms=5"]);
        tool.arg(format!("bootstrap.servers={}", self.servers()));
        let said = process::output(tool)?;
        let rate = number_before(&said, " records/sec").ok_or_else(|| format!("the producer printed:\n{said}"))?;
        Ok(rate * RECORD_BYTES as f64 / 1e6)
    }

    /// Returns the throughput in MB/s.
    fn consume(&self, records: u64) -> Result<f64, String> {
        let mut tool = self.kafka.java("org.apache.kafka.tools.ConsumerPerformance", &["-Xms512m", "-Xmx512m"]);
        tool.args(["--bootstrap-server", &self.servers(), "--topic", TOPIC, "--messages", &records.to_string()]);
        tool.args(["--timeout", CONSUMER_TIMEOUT_MS, "--consumer.config"]).arg(&self.config);
        let said = process::output(tool)?;
        // The columns are `start.time, end.time, data.consumed.in.MB, MB.sec, data.consumed.in.nMsg, …`. The ninth,
        // `fetch.MB.sec`, excludes the initial rebalance.
        let line = said.lines().rfind(|line| line.split(", ").count() >= 10);
        let number = |at| line.and_then(|line| line.split(", ").nth(at)?.trim().parse::<f64>().ok());
        match (number(4), number(8)) {
            (Some(read), Some(mib)) if read as u64 >= records => Ok(mib * 1.048_576),
            _ => Err(format!("{records} records were to be read; the consumer printed:\n{said}")),
        }
    }

    /// Counts the handshakes of two clients that connect in a loop.
    fn shake_hands(&self) -> Result<f64, String> {
        let client = || {
            let mut openssl = Command::new("openssl");
            openssl.args(["s_time", "-new", "-tls1_3", "-time", &self.seconds.to_string()]);
            openssl.args(["-connect", &format!("127.0.0.1:{}", self.ports[0])]);
            let said = process::output(openssl)?;
            number_before(&said, " connections in ").ok_or_else(|| format!("openssl s_time printed:\n{said}"))
        };
        std::thread::scope(|scope| {
            let other = scope.spawn(client);
            Ok(client()? + other.join().expect("it does not panic")?)
        })
    }

    /// Measures the latency of small acks=all writes while `meanwhile` runs.
    fn latency(&self, when: &str, meanwhile: impl FnOnce() -> Result<(), String>) -> Result<[Figure; 2], String> {
        let (records, config) = ((SMALL_RATE * self.seconds).to_string(), self.config.to_string_lossy());
        let (servers, rate) = (self.servers(), SMALL_RATE.to_string());
        let writer = || {
            let tool = ["producer-perf-test", "--bootstrap-server", &servers, "--command-config", &config];
            let load = ["--topic", TOPIC, "--num-records", &records, "--throughput", &rate, "--record-size", "100"];
            self.env.zwirn(&[&tool[..], &load, &["--command-property", "acks=all"]].concat())?.good()
        };
        let said = std::thread::scope(|scope| {
            let writer = scope.spawn(writer);
            meanwhile()?;
            writer.join().expect("it does not panic")
        })?;
        let last = said.stdout.lines().rfind(|line| line.contains(" 99th")).unwrap_or_default();
        let figure = |name: &str, unit: &str| {
            let value = number_before(last, unit).ok_or_else(|| said.complaint("it should say how long"))?;
            Ok::<_, String>(Figure::less(&format!("small writes {when}: {name}"), "ms", value))
        };
        Ok([figure("p99", " ms 99th")?, figure("longest wait", " ms max latency")?])
    }

    /// Opens `CROWD` connections at once and returns the seconds until all have a response.
    fn crowd(&self, root: &Path) -> Result<f64, String> {
        let mut python = Command::new("python3");
        python.arg(root.join("acceptance/clients/python/crowd.py")).args(["127.0.0.1", &self.ports[0].to_string()]);
        python.arg(&self.authority).arg(CROWD.to_string());
        let said = process::output(python)?;
        let mut words = said.split_whitespace().filter_map(|word| word.parse::<f64>().ok());
        match (words.next(), words.next()) {
            (Some(answered), Some(seconds)) if answered as usize == CROWD => Ok(seconds),
            _ => Err(format!("not all of {CROWD} clients were answered: {said}")),
        }
    }
}

fn gigabytes(records: u64) -> f64 {
    (records * RECORD_BYTES) as f64 / 1e9
}

/// Returns the number before the last occurrence of `unit`.
fn number_before(text: &str, unit: &str) -> Option<f64> {
    let before = text.rsplit_once(unit)?.0;
    before.rsplit([' ', '\n']).next()?.parse().ok()
}

/// Opens connections and sends nothing on them.
fn hold(port: u16, count: usize) -> Result<Vec<TcpStream>, String> {
    let dial = |_| TcpStream::connect(("127.0.0.1", port)).map_err(|e| e.to_string());
    (0..count).map(dial).collect()
}

/// Sends one byte per second on each connection. Errors are ignored, since the node may close it.
fn drip(connections: &[TcpStream], is_over: &AtomicBool) {
    for byte in HELLO.iter().chain(std::iter::repeat(&0)) {
        if is_over.load(Ordering::Relaxed) {
            return;
        }
        connections.iter().for_each(|mut connection| drop(connection.write(&[*byte])));
        std::thread::sleep(Duration::from_secs(1));
    }
}

//! Runs Apache Kafka's VerifiableProducer with acks=all during a story, and checks that every acknowledged record is in
//! the topic.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::process::Follower;
use super::{Env, expect, wait_until};

const RECORDS_PER_SECOND: u32 = 2_000;

/// How clients reach a story's topic.
pub struct Client {
    topic: &'static str,
    partitions: u32,
    servers: String,
    /// The properties for logging in, if the cluster requires it.
    pub config: PathBuf,
}

impl Client {
    pub fn new(cluster: &Cluster, topic: &'static str, partitions: u32, login: &str) -> Result<Client, String> {
        let config = cluster.dir.join("client.properties");
        fs::write(&config, login).map_err(|e| format!("{}: {e}", config.display()))?;
        Ok(Client { topic, partitions, servers: cluster.bootstrap(), config })
    }
}

pub struct Producer {
    follower: Follower,
    client: Client,
}

/// The acknowledgements that the producer received.
pub struct Acknowledged {
    client: Client,
    /// These are in the order of acknowledgement.
    values: Vec<u64>,
    times: Vec<Instant>,
    errors: Vec<String>,
}

impl Producer {
    pub fn start(env: &Env, client: Client, seconds: u32) -> Result<Producer, String> {
        // By default the tool neither retries nor is idempotent.
        let config = client.config.with_file_name("producer.properties");
        let more = "enable.idempotence=true\nretries=2147483647\ndelivery.timeout.ms=60000\nrequest.timeout.ms=5000\n\
                    linger.ms=1\n";
        let login = fs::read_to_string(&client.config).map_err(|e| e.to_string())?;
        fs::write(&config, login + more).map_err(|e| e.to_string())?;
        let (rate, records) = (RECORDS_PER_SECOND.to_string(), (RECORDS_PER_SECOND * seconds).to_string());
        let args = [
            "--topic",
            client.topic,
            "--bootstrap-server",
            &client.servers,
            "--acks",
            "-1",
            "--throughput",
            &rate,
            "--max-messages",
            &records,
            "--command-config",
            &config.to_string_lossy(),
        ];
        let command = env.kafka_command("org.apache.kafka.tools.VerifiableProducer", &args)?;
        let follower = Follower::start(command, &config.with_file_name("producer.err"))?;
        wait_until(Duration::from_secs(20), "the producer's first thousand acknowledgements", || {
            expect(follower.count() > 1_000, || format!("{} so far", follower.count()))
        })?;
        Ok(Producer { follower, client })
    }

    pub fn finish(self) -> Result<Acknowledged, String> {
        let mut acknowledged =
            Acknowledged { client: self.client, values: Vec::new(), times: Vec::new(), errors: Vec::new() };
        for (time, line) in self.follower.finish(Duration::from_secs(90))? {
            let Ok(event) = serde_json::from_str::<serde_json::Value>(&line) else { continue };
            match event["name"].as_str() {
                Some("producer_send_success") => {
                    let value = event["value"].as_str().and_then(|v| v.parse().ok());
                    acknowledged.values.push(value.ok_or_else(|| format!("no number in {line}"))?);
                    acknowledged.times.push(time);
                }
                Some("producer_send_error") => acknowledged.errors.push(line),
                _ => {}
            }
        }
        Ok(acknowledged)
    }
}

impl Acknowledged {
    /// The longest time without an acknowledgement.
    pub fn silence(&self) -> Duration {
        self.times.windows(2).map(|w| w[1] - w[0]).max().unwrap_or_default()
    }

    /// Checks that every acknowledged record is in the topic exactly once, in the order of sending within each
    /// partition. On a busy machine the consumer may time out early, so it gets a second attempt.
    pub fn check(&self, env: &Env) -> Result<String, String> {
        self.check_within(env, 4_000).or_else(|_| self.check_within(env, 40_000))
    }

    fn check_within(&self, env: &Env, silence_ms: u32) -> Result<String, String> {
        expect(self.errors.is_empty(), || format!("{} sends failed: {}", self.errors.len(), self.errors[0]))?;
        let Client { topic, partitions, servers, config } = &self.client;
        let config = config.display();
        let mut there: BTreeSet<u64> = BTreeSet::new();
        let mut count = 0;
        for partition in 0..*partitions {
            let line = format!(
                "--bootstrap-server {servers} --topic {topic} --partition {partition} --offset earliest \
                 --timeout-ms {silence_ms} --command-config {config}"
            );
            let read = env.kafka_line("consumer.ConsoleConsumer", &line)?;
            let found: Vec<u64> = read.stdout.lines().filter_map(|line| line.trim().parse().ok()).collect();
            let disorder = found.windows(2).position(|w| w[1] <= w[0]);
            expect(disorder.is_none(), || {
                let at = disorder.unwrap_or_default();
                format!("partition {partition}: record {} is followed by {}", found[at], found[at + 1])
            })?;
            count += found.len();
            there.extend(found);
        }
        expect(count == there.len(), || format!("{} records are in two partitions", count - there.len()))?;
        let lost: Vec<&u64> = self.values.iter().filter(|v| !there.contains(v)).collect();
        expect(lost.is_empty(), || {
            let head = &lost[..lost.len().min(10)];
            format!("{} of {} acknowledged records are lost: {head:?} …", lost.len(), self.values.len())
        })?;
        Ok(format!(
            "{} records acknowledged, {count} in the topic, none lost, doubled or out of order",
            self.values.len()
        ))
    }
}

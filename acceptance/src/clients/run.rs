//! Runs a client program against the cluster and kills the nodes that it asks for.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::install::Installed;
use super::rows::Row;
use crate::cluster::Cluster;
use crate::env::{Env, Side, expect, wait_until};
use crate::process::Running;

/// How long a killed node stays down.
const AWAY: Duration = Duration::from_secs(2);
const OFFSETS: &str = "__consumer_offsets";
const TRANSACTIONS: &str = "__transaction_state";
const SHARE_STATE: &str = "__share_group_state";
/// These settings shorten rebalances. Kafka's initial delay of 3 s would be most of a short run, and members of the new
/// protocol learn of an assignment only with a heartbeat, every 5 s by default.
const SETTINGS: &str = "group.initial.rebalance.delay.ms=500\ngroup.consumer.heartbeat.interval.ms=1000\n\
                        group.consumer.min.heartbeat.interval.ms=1000\ngroup.share.heartbeat.interval.ms=1000\n\
                        group.share.min.heartbeat.interval.ms=1000\nshare.coordinator.state.topic.num.partitions=6\n\
                        group.streams.heartbeat.interval.ms=1000\ngroup.streams.min.heartbeat.interval.ms=1000\n";

#[derive(Clone, Copy)]
pub enum Size {
    /// CI uses this size.
    Short,
    Long,
}

impl Size {
    pub fn records(self) -> u32 {
        match self {
            Size::Short => 450,
            Size::Long => 3_000,
        }
    }

    /// Returns the records per second.
    pub fn rate(self) -> u32 {
        match self {
            Size::Short => 200,
            Size::Long => 300,
        }
    }

    /// Returns the time limit for one program. Apache Kafka notices a killed broker after nine seconds.
    fn limit(self, against: Side) -> Duration {
        let (short, long) = match against {
            Side::Zwirn => (90, 240),
            Side::Kafka => (180, 300),
        };
        Duration::from_secs(match self {
            Size::Short => short,
            Size::Long => long,
        })
    }
}

/// The report that a program prints before it exits.
pub struct Report {
    pub version: String,
    pub records: u64,
    /// The longest time without an acknowledgement while it produced.
    pub silence: Duration,
    pub checked: String,
    pub left_out: Vec<String>,
}

pub struct Run<'a> {
    pub env: &'a Env,
    pub cluster: Cluster,
    against: Side,
    pub size: Size,
    /// The number of runs so far, which makes their names unique.
    plays: u32,
}

/// A killed node that will be restarted.
struct Down {
    id: i32,
    since: Instant,
}

/// The state of a running program.
struct Playing {
    child: Running,
    lines: Receiver<String>,
    down: Option<Down>,
    /// The topic and key of each coordinator that is still to be killed.
    wanted: Vec<(&'static str, String)>,
    blows: Vec<String>,
    last: Option<String>,
}

impl<'a> Run<'a> {
    pub fn start(env: &'a Env, against: Side, size: Size) -> Result<Run<'a>, String> {
        let name = if against == Side::Kafka { "clients-kafka" } else { "clients" };
        let cluster = Cluster::serving(env, against, name, 3, &|_| SETTINGS.to_owned())?;
        Ok(Run { env, cluster, against, size, plays: 0 })
    }

    pub fn start_node(&mut self, id: i32) -> Result<(), String> {
        self.cluster.start_as(self.env, self.against, id)
    }

    /// Runs one program to completion.
    pub fn play(&mut self, row: &Row, installed: &Installed, parts: &str) -> Result<Report, String> {
        self.plays += 1;
        let name = format!("{}-{}", row.name, self.plays);
        let args = [
            format!("bootstrap={}", self.cluster.bootstrap()),
            format!("name={name}"),
            format!("records={}", self.size.records()),
            format!("rate={}", self.size.rate()),
            format!("parts={parts}"),
            format!("dir={}", self.cluster.dir.join(&name).display()),
        ];
        let errors = self.cluster.dir.join(format!("{name}.err"));
        let mut playing = Playing::start(installed.command(&args), &errors)?;
        let limit = self.size.limit(self.against);
        let ended = self.watch(&mut playing, limit);
        // The next program needs three nodes, even if this one failed.
        if let Some(down) = playing.down.take() {
            self.start_node(down.id)?;
        }
        let told = ended.and_then(|()| playing.report());
        wait_until(Duration::from_secs(60), "replicas in sync again", || self.is_whole(&format!("{name}-ledger")))?;
        told.map_err(|why| format!("{why}\n{}\n  {}", playing.blows.join("\n"), tail(&errors)))
    }

    /// Kills the nodes that the program asks for, until it exits.
    fn watch(&mut self, playing: &mut Playing, limit: Duration) -> Result<(), String> {
        let end = Instant::now() + limit;
        loop {
            match playing.lines.recv_timeout(Duration::from_millis(20)) {
                Ok(line) => playing.hear(line),
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Err(RecvTimeoutError::Timeout) => {}
            }
            if let Some(down) = playing.down.take_if(|down| down.since.elapsed() > AWAY) {
                self.start_node(down.id)?;
            }
            if playing.down.is_none() {
                self.maybe_strike(playing)?;
            }
            expect(Instant::now() < end, || format!("it did not end within {limit:?}"))?;
        }
    }

    /// Kills the requested coordinator once all replicas of its topic are in sync, so that two of three remain.
    fn maybe_strike(&mut self, playing: &mut Playing) -> Result<(), String> {
        let Some((topic, key)) = playing.wanted.first() else { return Ok(()) };
        let Ok(metadata) = self.cluster.metadata(topic) else { return Ok(()) };
        if metadata.partitions.is_empty() || metadata.partitions.iter().any(|p| p.isr.len() < 3 || p.leader < 0) {
            return Ok(());
        }
        let partition = java_hash(key) % metadata.partitions.len() as u32;
        let Some(leader) = metadata.partitions.get(partition as usize).map(|p| p.leader) else { return Ok(()) };
        self.cluster.kill(leader)?;
        playing.blows.push(format!("  node {leader} killed, the coordinator of {key}"));
        playing.down = Some(Down { id: leader, since: Instant::now() });
        playing.wanted.remove(0);
        Ok(())
    }

    pub fn is_whole(&mut self, topic: &str) -> Result<(), String> {
        expect(self.cluster.running().len() == 3, || "a node has ended".to_owned())?;
        for topic in [OFFSETS, TRANSACTIONS, SHARE_STATE, topic] {
            let metadata = self.cluster.metadata(topic)?;
            let bad = metadata.partitions.iter().find(|p| p.isr.len() < p.replicas.len());
            expect(bad.is_none(), || format!("{topic} has partitions out of sync"))?;
        }
        Ok(())
    }

    pub fn done(self) {
        self.cluster.done();
    }
}

impl Playing {
    fn start(mut command: Command, errors: &Path) -> Result<Playing, String> {
        command.stdin(Stdio::null());
        let (sender, lines) = std::sync::mpsc::channel();
        let (child, _) = Running::heard(command, errors, move |line| drop(sender.send(line)))?;
        Ok(Playing { child, lines, down: None, wanted: Vec::new(), blows: Vec::new(), last: None })
    }

    fn hear(&mut self, line: String) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["strike", "group", id] => self.wanted.push((OFFSETS, id.to_owned())),
            ["strike", "transaction", id] => self.wanted.push((TRANSACTIONS, id.to_owned())),
            _ if line.starts_with('{') => self.last = Some(line),
            _ => self.blows.push(format!("  it says: {line}")),
        }
    }

    /// Parses the program's report, which is valid only if the requested nodes were killed.
    fn report(&mut self) -> Result<Report, String> {
        let status = self.child.0.wait().map_err(|e| e.to_string())?;
        let last = self.last.take().unwrap_or_default();
        let json: Value = serde_json::from_str(&last).unwrap_or_default();
        let text = |key: &str| json[key].as_str().unwrap_or_default().to_owned();
        let failed = json["failed"].as_str();
        expect(status.success() && json.is_object() && failed.is_none(), || {
            format!("{status}: {}", failed.unwrap_or("it gives no reason"))
        })?;
        expect(self.wanted.is_empty() && self.blows.iter().any(|blow| blow.contains(" killed")), || {
            "no node was killed while it ran".to_owned()
        })?;
        let words = |value: &Value| -> Vec<String> {
            value.as_array().into_iter().flatten().filter_map(|v| v.as_str().map(str::to_owned)).collect()
        };
        Ok(Report {
            version: text("version"),
            records: json["records"].as_u64().unwrap_or_default(),
            silence: Duration::from_millis(json["silence_ms"].as_u64().unwrap_or_default()),
            checked: words(&json["checked"]).join(", "),
            left_out: words(&json["left_out"]),
        })
    }
}

/// Java's `String.hashCode` selects a key's coordinator.
fn java_hash(text: &str) -> u32 {
    text.encode_utf16().fold(0u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(u32::from(unit))) & 0x7fff_ffff
}

/// Returns the end of a program's standard error.
pub fn tail(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(40)..].join("\n  ")
}

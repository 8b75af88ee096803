//! The three-node cluster under test: Apache Kafka, Zwirn or the floor.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side};
use acceptance::ports::free_ports;
use acceptance::process::{self, Running};

use super::super::{end, settle, start};

/// Deleted topics leave the disk at once, so that the next workload does not pay for them.
const SETTINGS: &str = "min.insync.replicas=2\ndefault.replication.factor=3\nauto.create.topics.enable=false\n\
                        log.segment.delete.delay.ms=500\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    Kafka,
    Zwirn,
    Floor,
}

impl Peer {
    pub const ALL: [Peer; 3] = [Peer::Kafka, Peer::Zwirn, Peer::Floor];

    pub fn name(self) -> &'static str {
        match self {
            Peer::Kafka => "kafka",
            Peer::Zwirn => "zwirn",
            Peer::Floor => "floor",
        }
    }
}

pub struct Subject<'a> {
    pub env: &'a Env,
    pub peer: Peer,
    pub side: Side,
    programs: PathBuf,
    pub nodes: Nodes,
}

pub enum Nodes {
    Brokers(Cluster),
    /// Each node's address and process, and their data directory.
    Floor(Vec<(String, Running)>, PathBuf),
}

impl Subject<'_> {
    pub fn start<'a>(env: &'a Env, programs: &Path, peer: Peer) -> Result<Subject<'a>, String> {
        let side = if peer == Peer::Kafka { Side::Kafka } else { Side::Zwirn };
        let nodes = match peer {
            Peer::Floor => start_floor(&programs.join("floor"), &env.stories)?,
            _ => Nodes::Brokers(start(env, side, SETTINGS)?),
        };
        Ok(Subject { env, peer, side, programs: programs.to_owned(), nodes })
    }

    /// The JIT compiler counts calls, not bytes, so many small requests warm a JVM fastest.
    pub fn preheat(&mut self, seconds: u64) -> Result<(), String> {
        let line = "--topic preheat --partitions 6 --connections 6 --batch 4096 --rate 8 --readers 1";
        self.load("produce", line, seconds).map(drop)
    }

    /// Runs `load` with these arguments for `seconds` and returns its output.
    pub fn load(&mut self, what: &str, line: &str, seconds: u64) -> Result<String, String> {
        let (addresses, kind) = match &self.nodes {
            Nodes::Brokers(cluster) => {
                let nodes = cluster.nodes.iter().zip(cluster.pids());
                (nodes.map(|(node, pid)| format!("{}=127.0.0.1:{}={pid}", node.id, node.port)).collect(), "brokers")
            }
            Nodes::Floor(nodes, _) => {
                let node =
                    |(i, (address, child)): (usize, &(String, Running))| format!("{i}={address}={}", child.0.id());
                (nodes.iter().enumerate().map(node).collect::<Vec<_>>(), "floor")
            }
        };
        let mut command = Command::new(self.programs.join("load"));
        command.arg(what).args(["--nodes", &addresses.join(","), "--nodes-are", kind]);
        command.args(["--seconds", &seconds.to_string(), "--warm-up", "1"]).args(line.split_whitespace());
        let text = process::output(command)?;
        self.settle()?;
        Ok(text)
    }

    /// Clears the last window's data and dirty pages. The floor cannot delete data, so this restarts it.
    pub fn settle(&mut self) -> Result<(), String> {
        match &mut self.nodes {
            Nodes::Brokers(cluster) => settle(cluster),
            Nodes::Floor(nodes, dir) => {
                end_floor(std::mem::take(nodes), dir)?;
                self.nodes = start_floor(&self.programs.join("floor"), &self.env.stories)?;
                process::run(Command::new("sync"))
            }
        }
    }

    /// Runs `zwirn topics` against a cluster of brokers. The floor has no topics.
    pub fn topics(&self, line: &str) -> Result<(), String> {
        let Nodes::Brokers(cluster) = &self.nodes else { return Ok(()) };
        self.env.line(&format!("topics --bootstrap-server {} {line}", cluster.bootstrap()))?.good().map(drop)
    }

    pub fn cluster(&mut self) -> Result<&mut Cluster, String> {
        match &mut self.nodes {
            Nodes::Brokers(cluster) => Ok(cluster),
            Nodes::Floor(..) => Err("the floor does not support it".to_owned()),
        }
    }

    pub fn end(self) -> Result<(), String> {
        match self.nodes {
            Nodes::Brokers(cluster) => end(cluster),
            Nodes::Floor(nodes, dir) => end_floor(nodes, &dir),
        }
    }
}

fn end_floor(nodes: Vec<(String, Running)>, dir: &Path) -> Result<(), String> {
    drop(nodes);
    std::fs::remove_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))
}

fn start_floor(program: &Path, stories: &Path) -> Result<Nodes, String> {
    let dir = stories.join(format!("bench-floor-{}", std::process::id()));
    let addresses: Vec<String> = free_ports(3)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let start = |(number, address): (usize, &String)| {
        let mut command = Command::new(program);
        command.arg(number.to_string()).arg(dir.join(number.to_string())).arg(addresses.join(","));
        let child = command.stdin(Stdio::null()).spawn().map_err(|e| format!("{}: {e}", program.display()))?;
        Ok((address.clone(), Running(child)))
    };
    let nodes = addresses.iter().enumerate().map(start).collect::<Result<Vec<_>, String>>()?;
    // The nodes first connect to each other.
    std::thread::sleep(Duration::from_millis(300));
    Ok(Nodes::Floor(nodes, dir))
}

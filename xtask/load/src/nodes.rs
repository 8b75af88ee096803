//! Connects to the nodes under load, measures their CPU and memory, and kills them.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use protocol::codec::Request;
use protocol::error::ErrorCode;
use protocol::messages::FindCoordinatorRequest;
use tools::client::{Address, Answer, Client, Connection, Security, Topics};

use crate::Failure;

pub const CLIENT_ID: &str = "load";
/// An operation that takes longer than this is considered stuck.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// The unit of the CPU times in `/proc/<pid>/stat`. It is the same on all supported Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;
/// The maximum number of keys per FindCoordinator request.
const KEYS_MAX: usize = 500;
const FIND_COORDINATOR: i16 = 4;

#[derive(Clone, Debug)]
pub struct Node {
    pub id: i32,
    pub address: Address,
    pub pid: u32,
}

#[derive(Clone, Debug, Default)]
pub struct Nodes {
    pub all: Vec<Node>,
}

impl Nodes {
    /// `1=127.0.0.1:9092=4711,2=…`
    pub fn parse(text: &str) -> Result<Nodes, Failure> {
        let node = |part: &str| {
            let mut fields = part.split('=');
            let id = fields.next()?.parse().ok()?;
            let address = Address::parse(fields.next()?)?;
            Some(Node { id, address, pid: fields.next()?.parse().ok()? })
        };
        let all = text.split(',').map(|part| node(part).ok_or_else(|| format!("{part}: ID=HOST:PORT=PID is wanted")));
        Ok(Nodes { all: all.collect::<Result<_, _>>()? })
    }

    pub fn without(&self, id: i32) -> Nodes {
        Nodes { all: self.all.iter().filter(|node| node.id != id).cloned().collect() }
    }

    pub fn get(&self, id: i32) -> Result<&Node, Failure> {
        self.all.iter().find(|node| node.id == id).ok_or_else(|| format!("node {id} is not among those given"))
    }

    pub fn bootstrap(&self) -> String {
        self.all.iter().map(|node| node.address.to_string()).collect::<Vec<_>>().join(",")
    }

    pub fn admin(&self) -> Result<Client, Failure> {
        Client::connect(&self.bootstrap()).map_err(|e| e.to_string())
    }

    /// Waits until the metadata lists all nodes.
    pub fn wait_ready(&self) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            let mut admin = self.admin()?;
            admin.refresh("brokers", Topics::None, false).map_err(|e| e.to_string())?;
            match admin.metadata.brokers.len() {
                count if count == self.all.len() => return Ok(()),
                count if start.elapsed() > PATIENCE => return Err(format!("the cluster has {count} brokers")),
                _ => std::thread::sleep(Duration::from_millis(50)),
            }
        }
    }

    /// Returns the total user and system time of all nodes.
    pub fn cpu(&self) -> Result<Duration, Failure> {
        let mut total = 0;
        for node in &self.all {
            let path = format!("/proc/{}/stat", node.pid);
            let text = fs::read_to_string(&path).map_err(|e| format!("{path}: {e}"))?;
            total += ticks(&text);
        }
        Ok(Duration::from_secs_f64(total as f64 / TICKS_PER_SECOND))
    }

    /// CPU time of every thread of every node so far, in ticks.
    pub fn busiest_threads(&self) -> Result<Vec<BTreeMap<u32, u64>>, Failure> {
        let threads = |node: &Node| {
            let path = format!("/proc/{}/task", node.pid);
            let tasks = fs::read_dir(&path).map_err(|e| format!("{path}: {e}"))?.flatten();
            let ticks = |entry: fs::DirEntry| {
                let text = fs::read_to_string(entry.path().join("stat")).ok()?;
                Some((entry.file_name().to_str()?.parse().ok()?, ticks(&text)))
            };
            Ok(tasks.filter_map(ticks).collect())
        };
        self.all.iter().map(threads).collect()
    }

    /// Returns the busiest thread's share of its node's CPU time since `before`, in percent, for the worst node.
    pub fn busiest_share(&self, before: &[BTreeMap<u32, u64>]) -> Result<f64, Failure> {
        let mut worst: f64 = 0.0;
        for (now, before) in self.busiest_threads()?.iter().zip(before) {
            let used: Vec<u64> = now.iter().map(|(id, ticks)| ticks - before.get(id).unwrap_or(&0)).collect();
            let (most, all) = (used.iter().max().copied().unwrap_or(0), used.iter().sum::<u64>().max(1));
            worst = worst.max(most as f64 / all as f64 * 100.0);
        }
        Ok(worst)
    }

    /// Returns the resident memory of the largest node.
    pub fn rss_mb(&self) -> Result<f64, Failure> {
        let all = self.all.iter().map(Node::rss_kib).collect::<Result<Vec<_>, _>>()?;
        Ok(all.into_iter().max().unwrap_or(0) as f64 * 1024.0 / 1e6)
    }

    /// Returns the total resident memory of all nodes.
    pub fn rss_sum_kb(&self) -> Result<f64, Failure> {
        let all = self.all.iter().map(Node::rss_kib).collect::<Result<Vec<_>, _>>()?;
        Ok(all.into_iter().sum::<u64>() as f64 * 1.024)
    }

    /// The coordinator of each key; waits until there is one.
    pub fn coordinators(&self, kind: i8, keys: &[String]) -> Result<Vec<i32>, Failure> {
        let mut out = Vec::with_capacity(keys.len());
        let first = self.all.first().ok_or("no nodes")?;
        let mut connection = first.open()?;
        for chunk in keys.chunks(KEYS_MAX) {
            let since = Instant::now();
            loop {
                let found = find_coordinators(&mut connection, kind, chunk)?;
                if found.iter().all(Option::is_some) {
                    out.extend(found.into_iter().flatten());
                    break;
                }
                if since.elapsed() > PATIENCE {
                    return Err("coordinators are not found".to_owned());
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        Ok(out)
    }
}

impl Node {
    pub fn open(&self) -> Result<Connection, Failure> {
        Connection::open(&self.address, CLIENT_ID, Duration::from_secs(5), &Security::default())
            .map_err(|e| e.to_string())
    }

    fn rss_kib(&self) -> Result<u64, Failure> {
        let path = format!("/proc/{}/status", self.pid);
        let text = fs::read_to_string(&path).map_err(|e| format!("{path}: {e}"))?;
        let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).ok_or_else(|| format!("{path}: no VmRSS"))
    }

    pub fn kill(&self) -> Result<(), Failure> {
        let status = Command::new("kill").args(["-9", &self.pid.to_string()]).status();
        let status = status.map_err(|e| format!("kill: {e}"))?;
        if status.success() { Ok(()) } else { Err(format!("kill -9 {}: {status}", self.pid)) }
    }
}

/// User and system time of this process so far.
pub fn own_cpu() -> Result<Duration, Failure> {
    let text = fs::read_to_string("/proc/self/stat").map_err(|e| format!("/proc/self/stat: {e}"))?;
    Ok(Duration::from_secs_f64(ticks(&text) as f64 / TICKS_PER_SECOND))
}

/// User and system time of a `stat` file.
fn ticks(stat: &str) -> u64 {
    // The command name may contain spaces. After it, the 12th and 13th fields are utime and stime.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace();
    fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum()
}

/// Returns the coordinators in key order, with `None` where none is available or the response omits the key.
pub fn find_coordinators(connection: &mut Connection, kind: i8, keys: &[String]) -> Result<Vec<Option<i32>>, Failure> {
    let request = FindCoordinatorRequest {
        key_type: kind,
        coordinator_keys: keys.iter().map(|key| key.as_str().into()).collect(),
        ..Default::default()
    };
    let answer = ask(connection, &request, FIND_COORDINATOR)?;
    let response = answer.get().map_err(|e| e.to_string())?;
    let found = |key: &String| {
        let found = response.coordinators.iter().find(|c| c.key == key.as_str())?;
        (ErrorCode::from_i16(found.error_code) == ErrorCode::None).then_some(found.node_id)
    };
    // Results usually come in request order, which saves a search, but the protocol does not guarantee it.
    let in_order = |(i, key): (usize, &String)| match response.coordinators.get(i).filter(|c| c.key == key.as_str()) {
        Some(c) => (ErrorCode::from_i16(c.error_code) == ErrorCode::None).then_some(c.node_id),
        None => found(key),
    };
    Ok(keys.iter().enumerate().map(in_order).collect())
}

/// If the coordinator is not ready yet, pauses and returns true so that the caller retries.
pub fn is_early(code: ErrorCode, since: Instant) -> bool {
    let passing = [ErrorCode::NotCoordinator, ErrorCode::CoordinatorLoadInProgress, ErrorCode::CoordinatorNotAvailable];
    let again = passing.contains(&code) && since.elapsed() < PATIENCE;
    if again {
        std::thread::sleep(Duration::from_millis(10));
    }
    again
}

pub fn ask<R: Request>(connection: &mut Connection, request: &R, version: i16) -> Result<Answer<R>, Failure> {
    connection.call(request, version, PATIENCE).map_err(|e| e.to_string())
}

//! `zwirn dev status`: gets the nodes' states from the supervisor, and the partitions' from the cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tools::client::{Client, Settings, Topics};

use super::cluster_dir::ClusterDir;
use super::control;
use crate::say::say;
use crate::security::ClusterSecurity;

const SERVING_TIMEOUT: Duration = Duration::from_secs(120);

struct Node {
    id: i32,
    state: String,
    pid: u32,
    port: u16,
}

pub fn show(place: &ClusterDir) -> Result<(), String> {
    let lines = control::query(place, "status")?;
    let (head, rest) = lines.split_first().ok_or("the running cluster sent an empty reply")?;
    let (cluster_id, age) = head.split_once(' ').unwrap_or((head, "0"));
    let nodes: Vec<Node> = rest.iter().filter_map(|line| node(line)).collect();
    say!("Cluster {cluster_id}, up for {age} s, data in {}", place.dir.display());
    let report = report(&nodes, place);
    for node in &nodes {
        let mut line = format!("  node {}   {:<8} localhost:{}", node.id, node.state, node.port);
        if node.pid > 0 {
            line.push_str(&format!("   pid {}", node.pid));
        }
        if let Ok(report) = &report {
            let leads = report.leads.get(&node.id).copied().unwrap_or(0);
            line.push_str(&format!("   leads {leads} partitions"));
            if report.controller == node.id {
                line.push_str(", active controller");
            }
        }
        say!("{line}");
    }
    match report {
        Ok(report) => say!("{}", report.sentence()),
        Err(message) => say!("The cluster does not answer: {message}"),
    }
    Ok(())
}

fn node(line: &str) -> Option<Node> {
    let mut words = line.split(' ');
    Some(Node {
        id: words.next()?.parse().ok()?,
        state: words.next()?.to_owned(),
        pid: words.next()?.parse().ok()?,
        port: words.next()?.parse().ok()?,
    })
}

struct Report {
    controller: i32,
    leads: BTreeMap<i32, usize>,
    topics: usize,
    partitions: usize,
    leaderless: usize,
    under_replicated: usize,
}

impl Report {
    fn sentence(&self) -> String {
        let health = match (self.leaderless, self.under_replicated) {
            (0, 0) => "all in sync".to_owned(),
            (0, under) => format!("{under} under-replicated"),
            (none, under) => format!("{under} under-replicated, {none} without a leader"),
        };
        format!("{} topics, {} partitions: {health}.", self.topics, self.partitions)
    }
}

fn nodes(place: &ClusterDir) -> Result<Vec<Node>, String> {
    Ok(control::query(place, "status")?.iter().skip(1).filter_map(|line| node(line)).collect())
}

/// Lists only the running nodes, because a paused one would not answer.
fn servers(nodes: &[Node]) -> Option<String> {
    let running = nodes.iter().filter(|node| node.state == "running");
    running.map(|node| format!("localhost:{}", node.port)).reduce(|all, one| format!("{all},{one}"))
}

/// If no node runs, the result is the first node. A command then fails there and does not reach another cluster.
pub fn running_servers(place: &ClusterDir) -> Option<String> {
    let nodes = nodes(place).ok()?;
    servers(&nodes).or_else(|| Some(format!("localhost:{}", nodes.first()?.port)))
}

/// Waits until the node lists itself as a broker. Without a majority of the nodes it cannot, and the function says so.
pub fn wait_until_serving(place: &ClusterDir, id: i32) -> Result<(), String> {
    let deadline = Instant::now() + SERVING_TIMEOUT;
    let log = place.dir.join(format!("node-{id}.log"));
    while Instant::now() < deadline {
        let nodes = nodes(place)?;
        let running: Vec<&Node> = nodes.iter().filter(|node| node.state == "running").collect();
        let node = running.iter().find(|node| node.id == id);
        let node = node.ok_or_else(|| format!("node {id} is not running; its log is {}", log.display()))?;
        if running.len() * 2 <= nodes.len() {
            say!("Node {id} cannot serve clients until {} of the {} nodes run.", nodes.len() / 2 + 1, nodes.len());
            return Ok(());
        }
        let mut client = client(&format!("localhost:{}", node.port), place)?;
        if client.refresh_once(Topics::None, false).is_ok() && client.metadata.brokers.contains_key(&id) {
            say!("Node {id} serves clients.");
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Err(format!("node {id} does not serve clients after {} s; its log is {}", SERVING_TIMEOUT.as_secs(), log.display()))
}

fn client(servers: &str, place: &ClusterDir) -> Result<Client, String> {
    let text = |error: tools::client::ClientError| error.to_string();
    let mut settings = Settings::new(servers, "zwirn-dev").map_err(text)?;
    if let Some(passwords) = place.known()?.and_then(|known| known.passwords) {
        let dir = std::path::absolute(&place.dir).map_err(|error| error.to_string())?;
        settings.apply(&ClusterSecurity::new(&dir, passwords).admin()).map_err(text)?;
    }
    settings.connect_timeout = Duration::from_secs(1);
    settings.request_timeout = Duration::from_secs(2);
    settings.api_timeout = Duration::from_secs(3);
    Ok(Client::new(settings))
}

fn report(nodes: &[Node], place: &ClusterDir) -> Result<Report, String> {
    let mut client = client(&servers(nodes).ok_or("no node is running")?, place)?;
    let running: Vec<i32> = nodes.iter().filter(|node| node.state == "running").map(|node| node.id).collect();
    // Without a controller, the metadata describe the past.
    if running.len() * 2 <= nodes.len() {
        return Err(format!("it needs {} of its {} nodes to elect a controller", nodes.len() / 2 + 1, nodes.len()));
    }
    let controller = client.describe_quorum().map_err(|error| error.to_string())?.leader;
    client.topic_names().map_err(|error| error.to_string())?;
    let mut report =
        Report { controller, leads: BTreeMap::new(), topics: 0, partitions: 0, leaderless: 0, under_replicated: 0 };
    for topic in client.metadata.topics.values() {
        report.topics += 1;
        for partition in topic.partitions.values() {
            report.partitions += 1;
            report.leaderless += usize::from(!running.contains(&partition.leader));
            report.under_replicated +=
                usize::from(partition.isr.iter().filter(|id| running.contains(id)).count() < partition.replicas.len());
            *report.leads.entry(partition.leader).or_default() += usize::from(running.contains(&partition.leader));
        }
    }
    Ok(report)
}

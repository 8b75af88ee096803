//! The foreground process: it starts, watches and stops the nodes, and executes the commands of a second terminal.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tools::profile::{CONFIG_VARIABLE, PROFILE_VARIABLE, SERVER_VARIABLE};
use tools::terminal::Terminal;

use super::cluster_dir::{ClusterDir, ClusterInfo};
use super::control::{ControlRequest, ControlSocket};
use super::{Args, PORT_STEP};
use crate::local::{LocalCluster, NodeSpec};
use crate::say::say;
use crate::security::{ADMIN, CLIENT, ClusterSecurity};

/// Thousands of partitions load slowly on a busy machine. The user sees progress messages and can interrupt.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// A node waits up to 30 s for its leaders to move, and then closes its logs. A second Ctrl-C skips the wait.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval for polling signals, commands and the nodes' processes.
const TICK: Duration = Duration::from_millis(20);

/// The store of `--tiered`, in the cluster's directory.
const REMOTE_DIR: &str = "remote";

struct Supervisor {
    cluster: LocalCluster,
    paused: BTreeSet<i32>,
    /// The nodes that were killed or have exited. They are not restarted automatically.
    down: BTreeSet<i32>,
    begun: Instant,
    /// See [`ClusterDir::option`].
    dir_option: String,
}

pub fn run(args: &Args, place: ClusterDir) -> Result<(), String> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        // A second signal ends this process at once, and the nodes then stop too.
        let caught = signal_hook::flag::register_conditional_default(signal, stop.clone())
            .and_then(|_| signal_hook::flag::register(signal, stop.clone()));
        caught.map_err(|error| format!("signals cannot be caught: {error}"))?;
    }
    if place.ephemeral && args.dir.is_some() && place.known()?.is_some() {
        let (dir, option) = (place.dir.display(), place.option());
        return Err(format!(
            "{dir} holds a cluster, which --ephemeral would remove; zwirn dev purge{option} does that"
        ));
    }
    // The claim below would record another port.
    super::control::refuse_if_running(&place)?;
    if place.ephemeral && place.known()?.is_some() {
        place.remove()?;
    }
    let known = place.claim(args.brokers, args.port.unwrap_or(super::DEFAULT_PORT), args.secure, args.tiered)?;
    let socket = ControlSocket::open(&place)?;
    let nodes = specs(&known);
    check_ports(&nodes)?;
    let dir = std::path::absolute(&place.dir).map_err(|error| error.to_string())?;
    let mut cluster = LocalCluster::new(dir, known.cluster_id.clone(), nodes);
    // The page may make changes, because the user owns the cluster and only this machine can reach it.
    cluster.extra = format!(
        "zwirn.console.write.enable=true\ndefault.replication.factor={}\ngroup.initial.rebalance.delay.ms=0\n\
         group.streams.initial.rebalance.delay.ms=0\n",
        known.brokers.min(3)
    );
    if known.tiered {
        let store = cluster.dir.join(REMOTE_DIR);
        std::fs::create_dir_all(&store).map_err(|error| format!("{}: {error}", store.display()))?;
        cluster.extra += &tiered_settings(&cluster.dir, known.brokers);
    }
    cluster.security = known.passwords.clone().map(|passwords| ClusterSecurity::new(&cluster.dir, passwords));
    if let Some(security) = &cluster.security {
        security.prepare()?;
    }
    cluster.prepare()?;
    let begun = Instant::now();
    cluster.start_all()?;
    let mut supervisor =
        Supervisor { cluster, paused: BTreeSet::new(), down: BTreeSet::new(), begun, dir_option: place.option() };
    let ready = wait_ready(&mut supervisor.cluster, &stop);
    if let Err(message) = ready.and_then(|()| allow_client(&supervisor.cluster)) {
        let _ = supervisor.cluster.stop_all(STOP_TIMEOUT);
        return Err(message);
    }
    welcome(&supervisor.cluster, &place, known.tiered, begun.elapsed());
    let request = supervisor.watch(&socket, &stop);
    say!("Stopping the cluster.");
    let result = supervisor.cluster.stop_all(STOP_TIMEOUT);
    drop(socket);
    if place.ephemeral {
        place.remove()?;
    }
    if let Some(request) = request {
        request.answer(&result.clone().map(|()| "The cluster has stopped.".to_owned()));
    }
    result?;
    say!("The cluster has stopped.");
    Ok(())
}

/// The short intervals let a user watch segments move to the store and leave the local disk.
fn tiered_settings(dir: &Path, brokers: i32) -> String {
    let topic = "rlmm.config.remote.log.metadata.topic";
    format!(
        "remote.log.storage.system.enable=true\nzwirn.remote.storage=file:{}\nremote.log.manager.task.interval.ms=1000\n\
         log.initial.task.delay.ms=1000\nlog.retention.check.interval.ms=1000\n\
         {topic}.num.partitions=3\n{topic}.replication.factor={}\n{topic}.min.isr={}\n",
        dir.join(REMOTE_DIR).display(),
        brokers.min(3),
        if brokers >= 3 { 2 } else { 1 }
    )
}

fn wait_ready(cluster: &mut LocalCluster, stop: &AtomicBool) -> Result<(), String> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let Err(why) = cluster.wait_ready(PROGRESS_INTERVAL) else { return Ok(()) };
        if stop.load(Ordering::Relaxed) || Instant::now() >= deadline || !cluster.ended().is_empty() {
            return Err(why);
        }
        say!("Not ready yet: {why}. The nodes' logs are in {}.", cluster.dir.display());
    }
}

/// Writes the client's properties. The first start also creates its ACLs: it may use all topics and groups and describe
/// the cluster.
fn allow_client(cluster: &LocalCluster) -> Result<(), String> {
    let Some(security) = &cluster.security else { return Ok(()) };
    if security.has_client() {
        return security.write(CLIENT);
    }
    let (servers, file) = (cluster.bootstrap(), security.client_file(ADMIN).display().to_string());
    let principal = format!("User:{CLIENT}");
    let words = ["--bootstrap-server", &servers, "--command-config", &file, "--add", "--allow-principal", &principal];
    // The page and `zwirn why` need the second ACL.
    for what in [
        &["--operation", "All", "--topic", "*", "--group", "*", "--transactional-id", "*"][..],
        &["--operation", "Describe", "--cluster"],
    ] {
        let args: Vec<String> = words.iter().chain(what).map(|word| (*word).to_owned()).collect();
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let tool = tools::find("acls").expect("it is built in");
        if (tool.main)(&args, &mut Terminal { out: &mut out, err: &mut err }) != 0 {
            return Err(format!("the first ACLs cannot be created: {}", String::from_utf8_lossy(&err).trim()));
        }
    }
    security.write(CLIENT)
}

fn specs(known: &ClusterInfo) -> Vec<NodeSpec> {
    let firsts = (0..known.brokers as u16).map(|i| known.port + PORT_STEP * i);
    NodeSpec::all(&firsts.flat_map(|port| [port, port + 1, port + 2]).collect::<Vec<u16>>())
}

fn check_ports(nodes: &[NodeSpec]) -> Result<(), String> {
    for port in nodes.iter().flat_map(|node| [node.client_port, node.controller_port, node.page_port]) {
        if let Err(error) = TcpListener::bind(("127.0.0.1", port)) {
            let why = match error.kind() {
                std::io::ErrorKind::AddrInUse => "is in use by another program".to_owned(),
                _ => format!("cannot be used ({error})"),
            };
            return Err(format!("port {port} {why}; free it, or choose other ports with --port"));
        }
    }
    Ok(())
}

fn welcome(cluster: &LocalCluster, place: &ClusterDir, is_tiered: bool, took: Duration) {
    let noun = if cluster.nodes.len() == 1 { "node" } else { "nodes" };
    say!("A cluster of {} {noun} is ready after {} ms.\n", cluster.nodes.len(), took.as_millis());
    for node in &cluster.nodes {
        let pid = cluster.pid(node.id).unwrap_or(0);
        say!(
            "  node {}   localhost:{}   pid {pid}   log {}",
            node.id,
            node.client_port,
            cluster.log_path(node.id).display()
        );
    }
    let kept = if place.ephemeral { "removed at the end" } else { "kept for the next time" };
    say!("\nBootstrap servers: {}\nData: {} ({kept})\n", cluster.bootstrap(), place.dir.display());
    if let Some(node) = cluster.nodes.first() {
        say!("Web page: {}\n", node.page());
    }
    if let Some(security) = &cluster.security {
        let (admin, client) = (security.client_file(ADMIN), security.client_file(CLIENT));
        say!("The cluster requires logins. These client properties are also in {}:\n", client.display());
        for line in security.client_text(CLIENT).lines() {
            say!("  {line}");
        }
        say!(
            "\nThis client may use all topics and groups and log in to the page; zwirn acls changes that. {ADMIN} is a super user:"
        );
        say!("{}\n", admin.display());
    }
    // A variable would direct the commands to another cluster, and they find only the default directories.
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let (dir, mut address) = (place.option(), String::new());
    if !dir.is_empty() || [SERVER_VARIABLE, CONFIG_VARIABLE, PROFILE_VARIABLE].iter().any(is_set) {
        address = format!(" --bootstrap-server {}", cluster.bootstrap());
        if let Some(security) = &cluster.security {
            address += &format!(" --command-config {}", shell_word(&security.client_file(CLIENT)));
        }
    }
    say!("Try these commands in a second terminal, in this directory:");
    say!("  zwirn topics{address} --create --topic first --partitions 3");
    say!("  echo hello | zwirn produce first{address}");
    say!("  zwirn console-consumer{address} --topic first --from-beginning --max-messages 1");
    if cluster.nodes.len() >= 3 {
        say!("  zwirn dev kill 2{dir}\n  zwirn why first{address}\n  zwirn dev restart 2{dir}");
    }
    say!("  zwirn dev status{dir}");
    if is_tiered {
        let store = shell_word(&place.dir.join(REMOTE_DIR));
        say!("\nThis topic's segments move to {store} a few seconds after they are written:");
        let settings = "--config remote.storage.enable=true --config local.retention.ms=5000 --config segment.ms=5000";
        say!("  zwirn topics{address} --create --topic archive {settings}");
        say!("  seq 1000 | zwirn produce archive{address}");
        say!("  find {store} -type f");
    }
    say!("\nCtrl-C stops the cluster.");
}

pub fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    if text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        text
    } else {
        crate::completions::quoted(&text)
    }
}

impl Supervisor {
    /// Runs until a signal or a stop command arrives. Returns that command, whose sender waits for a reply.
    fn watch(&mut self, socket: &ControlSocket, stop: &AtomicBool) -> Option<ControlRequest> {
        while !stop.load(Ordering::Relaxed) {
            for id in self.cluster.ended() {
                if self.down.insert(id) {
                    let status = self.cluster.wait_exit(id, Instant::now());
                    let how = status.map_or_else(String::new, |status| format!(" ({status})"));
                    say!("Node {id} has exited{how}. {}", self.cluster.log_tail(id));
                }
            }
            match socket.next() {
                Some(request) if request.command == "stop" => return Some(request),
                Some(request) => {
                    let result = self.execute(&request.command);
                    if let Ok(done) = &result
                        && request.command != "status"
                    {
                        say!("{done}");
                    }
                    request.answer(&result);
                }
                None => std::thread::sleep(TICK),
            }
        }
        None
    }

    fn execute(&mut self, command: &str) -> Result<String, String> {
        let (verb, id) = command.split_once(' ').unwrap_or((command, ""));
        if verb == "status" {
            return Ok(self.status());
        }
        let id: i32 = id.parse().map_err(|_| format!("'{command}' names no node"))?;
        if !self.cluster.nodes.iter().any(|node| node.id == id) {
            return Err(format!("there is no node {id}; nodes are 1 to {}", self.cluster.nodes.len()));
        }
        let alive = self.cluster.pid(id).is_some();
        match verb {
            "kill" if alive => {
                self.cluster.kill(id)?;
                self.paused.remove(&id);
                self.down.insert(id);
                Ok(format!("Node {id} was killed. zwirn dev restart {id}{} brings it back.", self.dir_option))
            }
            "pause" if alive => {
                self.cluster.signal(id, Signal::STOP)?;
                self.paused.insert(id);
                Ok(format!("Node {id} is paused. zwirn dev resume {id}{} continues it.", self.dir_option))
            }
            "resume" if self.paused.remove(&id) => {
                self.cluster.signal(id, Signal::CONT)?;
                Ok(format!("Node {id} is running again."))
            }
            "resume" => Err(format!("node {id} is not paused")),
            "restart" => self.restart(id),
            "kill" | "pause" => {
                Err(format!("node {id} is not running; zwirn dev restart {id}{} starts it", self.dir_option))
            }
            _ => Err(format!("unknown command '{command}'")),
        }
    }

    fn restart(&mut self, id: i32) -> Result<String, String> {
        if self.cluster.pid(id).is_some() {
            self.cluster.signal(id, Signal::CONT)?;
            self.cluster.signal(id, Signal::TERM)?;
            if self.cluster.wait_exit(id, Instant::now() + STOP_TIMEOUT).is_none() {
                self.cluster.kill(id)?;
            }
        }
        self.paused.remove(&id);
        self.cluster.start(id)?;
        self.down.remove(&id);
        let pid = self.cluster.pid(id).unwrap_or(0);
        Ok(format!("Node {id} has started with pid {pid}."))
    }

    /// Returns a line with the cluster's id and age, and one for each node with its id, state, pid and port.
    fn status(&self) -> String {
        let mut out = format!("{} {}", self.cluster.cluster_id, self.begun.elapsed().as_secs());
        for node in &self.cluster.nodes {
            let pid = self.cluster.pid(node.id);
            let state = match pid {
                None => "down",
                Some(_) if self.paused.contains(&node.id) => "paused",
                Some(_) => "running",
            };
            out.push_str(&format!("\n{} {state} {} {}", node.id, pid.unwrap_or(0), node.client_port));
        }
        out
    }
}

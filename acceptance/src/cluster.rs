//! Runs a cluster of Zwirn and Apache Kafka processes with ordinary server.properties files. It has three nodes by
//! default.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::env::{Env, Side, Variables, expect, wait_until};
use crate::ports::free_ports;
use crate::process;
use crate::wire::{self, Metadata};

/// The last JVM of a cluster sometimes waits five minutes for a controller to allow its shutdown. It is killed after
/// this time.
pub const FORSAKEN: Duration = Duration::from_secs(20);

/// A JVM on a busy machine takes a while.
const READY_MAX: Duration = Duration::from_secs(90);

pub struct Cluster {
    pub dir: PathBuf,
    id: &'static str,
    binary: PathBuf,
    variables: Variables,
    pub nodes: Vec<Node>,
    is_told: bool,
}

pub struct Node {
    pub id: i32,
    /// The port for clients.
    pub port: u16,
    pub controller_port: u16,
    pub properties: PathBuf,
    pub log_dir: PathBuf,
    /// The node has a listener for clients.
    pub is_broker: bool,
    child: Option<Child>,
    starts: u32,
}

/// Any sixteen bytes will do.
pub const CLUSTER_ID: &str = "Zndpcm4tc3Rvcmllcy0tLQ";
pub(crate) const SECOND_CLUSTER_ID: &str = "Zndpcm4tc2Vjb25kLS0tLQ";
/// The directory ids of a dynamic quorum's first voters.
pub const DIRECTORIES: [&str; 3] = ["ZGlyZWN0b3J5LW9mLTAwMQ", "ZGlyZWN0b3J5LW9mLTAwMg", "ZGlyZWN0b3J5LW9mLTAwMw"];

/// The id, ports and directory of a node whose properties are being written.
pub struct Plan {
    pub id: usize,
    /// The client port of each node, followed by the controller port of each node.
    ports: Vec<u16>,
    pub log_dir: PathBuf,
}

impl Plan {
    pub fn client_port(&self) -> u16 {
        self.ports[self.id - 1]
    }

    pub fn controller_port(&self, id: usize) -> u16 {
        self.ports[self.ports.len() / 2 + id - 1]
    }

    /// Returns the setting that makes the first `count` nodes voters.
    pub fn static_voters(&self, count: usize) -> String {
        let voters: Vec<String> =
            (1..=count).map(|id| format!("{id}@127.0.0.1:{}", self.controller_port(id))).collect();
        format!("controller.quorum.voters={}\n", voters.join(","))
    }

    /// Returns the bootstrap servers of a dynamic quorum, which are the first three nodes.
    pub fn dynamic_voters(&self) -> String {
        let servers = [1, 2, 3].map(|id| format!("127.0.0.1:{}", self.controller_port(id)));
        format!("controller.quorum.bootstrap.servers={}\n", servers.join(","))
    }

    pub fn combined_listeners(&self) -> String {
        format!(
            "listeners=PLAINTEXT://127.0.0.1:{},CONTROLLER://127.0.0.1:{}\ninter.broker.listener.name=PLAINTEXT\n",
            self.client_port(),
            self.controller_port(self.id)
        )
    }
}

impl Cluster {
    /// Writes the properties of three combined nodes, without formatting them.
    pub fn prepare(env: &Env, name: &str, extra: &str) -> Result<Cluster, String> {
        Cluster::prepare_as(env, name, &|plan| {
            format!("process.roles=broker,controller\n{}{}{}", plan.static_voters(3), plan.combined_listeners(), extra)
        })
    }

    /// Writes the properties of three nodes. `properties` adds to the id, the directory and the common settings.
    pub fn prepare_as(env: &Env, name: &str, properties: &dyn Fn(&Plan) -> String) -> Result<Cluster, String> {
        Cluster::lay_out(env, name, 3, properties)
    }

    /// As [`Cluster::prepare_as`], with `count` nodes.
    pub fn lay_out(
        env: &Env,
        name: &str,
        count: usize,
        properties: &dyn Fn(&Plan) -> String,
    ) -> Result<Cluster, String> {
        let dir = env.stories.join(format!("{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        let (ports, replicas) = (free_ports(2 * count)?, count.min(3));
        let mut nodes = Vec::new();
        for id in 1..=count {
            let log_dir = dir.join(format!("node-{id}"));
            let plan = Plan { id, ports: ports.clone(), log_dir: log_dir.clone() };
            let path = dir.join(format!("server-{id}.properties"));
            let min_isr = replicas.min(2);
            // Many stories run on Apache Kafka too, so the nodes get its default replication. `story dev` has Zwirn's.
            let text = format!(
                "node.id={id}\nlog.dirs={}\ncontroller.listener.names=CONTROLLER\n\
                 listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT\n\
                 num.partitions=1\ndefault.replication.factor=1\nmin.insync.replicas=1\n\
                 offsets.topic.replication.factor={replicas}\n\
                 transaction.state.log.replication.factor={replicas}\ntransaction.state.log.min.isr={min_isr}\n\
                 share.coordinator.state.topic.replication.factor={replicas}\n\
                 share.coordinator.state.topic.min.isr={min_isr}\n{}\n",
                log_dir.display(),
                properties(&plan),
            );
            // The last value of a key wins, so a story can override the common settings.
            let is_broker = text.contains("process.roles=broker");
            fs::write(&path, text).map_err(|e| format!("{}: {e}", path.display()))?;
            nodes.push(Node {
                id: id as i32,
                port: plan.client_port(),
                controller_port: plan.controller_port(id),
                properties: path,
                log_dir,
                is_broker,
                child: None,
                starts: 0,
            });
        }
        Ok(Cluster {
            dir,
            id: CLUSTER_ID,
            binary: env.binary.clone(),
            variables: env.node_variables,
            nodes,
            is_told: false,
        })
    }

    /// Starts three combined Zwirn nodes and waits until they serve.
    pub fn start(env: &Env, name: &str, extra: &str) -> Result<Cluster, String> {
        Cluster::serving(env, Side::Zwirn, name, 3, &|_| extra.to_owned())
    }

    /// Formats and starts combined nodes of either implementation, and waits until the metadata lists all of them.
    pub fn serving(
        env: &Env,
        side: Side,
        name: &str,
        count: usize,
        extra: &dyn Fn(&Plan) -> String,
    ) -> Result<Cluster, String> {
        Cluster::serving_with_id(env, side, name, CLUSTER_ID, count, extra)
    }

    /// Starts Zwirn nodes whose cluster id differs from [`CLUSTER_ID`], as a mirror requires.
    pub fn start_second(env: &Env, name: &str, count: usize, extra: &str) -> Result<Cluster, String> {
        Cluster::serving_with_id(env, Side::Zwirn, name, SECOND_CLUSTER_ID, count, &|_| extra.to_owned())
    }

    pub(crate) fn serving_with_id(
        env: &Env,
        side: Side,
        name: &str,
        id: &'static str,
        count: usize,
        extra: &dyn Fn(&Plan) -> String,
    ) -> Result<Cluster, String> {
        let mut cluster = Cluster::lay_out(env, name, count, &|plan| {
            let (voters, listeners) = (plan.static_voters(count), plan.combined_listeners());
            format!("process.roles=broker,controller\n{voters}{listeners}{}", extra(plan))
        })?;
        cluster.id = id;
        let ids = 1..=count as i32;
        ids.clone().try_for_each(|id| cluster.format_as(env, side, id, &[]))?;
        ids.clone().try_for_each(|id| cluster.start_as(env, side, id))?;
        cluster.wait_for_brokers(count)?;
        Ok(cluster)
    }

    pub fn format(&self, env: &Env, id: i32, flags: &[&str]) -> Result<(), String> {
        self.format_as(env, Side::Zwirn, id, flags)
    }

    /// Formats a node with the tool of either implementation.
    pub fn format_as(&self, env: &Env, side: Side, id: i32, flags: &[&str]) -> Result<(), String> {
        let config = self.node(id).properties.to_string_lossy().into_owned();
        let args = [&["format", "-t", self.id, "-c", &config][..], flags].concat();
        let said = match side {
            Side::Zwirn => env.zwirn(&[&["storage"][..], &args].concat()),
            Side::Kafka => env.kafka("kafka.tools.StorageTool", &args, ""),
        };
        said?.good().map(drop)
    }

    /// Creates a topic with three replicas per partition.
    pub fn create_topic(&self, env: &Env, name: &str, partitions: u32, flags: &[&str]) -> Result<(), String> {
        let (servers, count) = (self.bootstrap(), partitions.to_string());
        let args = ["topics", "--bootstrap-server", &servers, "--create", "--topic", name, "--partitions", &count];
        env.zwirn(&[&args[..], &["--replication-factor", "3"], flags].concat())?.good()?;
        self.wait_for_isr(name, 3, Duration::from_secs(20)).map(drop)
    }

    pub fn node(&self, id: i32) -> &Node {
        &self.nodes[(id - 1) as usize]
    }

    /// Returns the value of `--initial-controllers` for the first three nodes.
    pub fn initial_controllers(&self) -> String {
        let voter =
            |(node, directory): (&Node, &str)| format!("{}@127.0.0.1:{}:{directory}", node.id, node.controller_port);
        self.nodes.iter().zip(DIRECTORIES).map(voter).collect::<Vec<_>>().join(",")
    }

    pub fn start_node(&mut self, id: i32) -> Result<(), String> {
        self.start_node_with(id, &[])
    }

    /// Starts a node with further arguments after the properties file.
    pub fn start_node_with(&mut self, id: i32, more: &[&str]) -> Result<(), String> {
        let mut command = Command::new(&self.binary);
        command.arg("server");
        self.start_with(id, command, more)
    }

    pub fn start_as(&mut self, env: &Env, side: Side, id: i32) -> Result<(), String> {
        self.start_command(id, env.server(side)?)
    }

    /// Starts a broker whose command line ends with the properties file.
    pub fn start_command(&mut self, id: i32, command: Command) -> Result<(), String> {
        self.start_with(id, command, &[])
    }

    /// As [`Cluster::start_command`], with further arguments after the properties file.
    pub fn start_with(&mut self, id: i32, mut command: Command, more: &[&str]) -> Result<(), String> {
        let node = &mut self.nodes[(id - 1) as usize];
        node.starts += 1;
        let log = self.dir.join(format!("node-{id}-{}.log", node.starts));
        let file = fs::File::create(&log).map_err(|e| format!("{}: {e}", log.display()))?;
        let errors = file.try_clone().map_err(|e| e.to_string())?;
        command.arg(&node.properties).args(more).envs(self.variables.iter().copied()).current_dir(&self.dir);
        let spawned = command.stdin(Stdio::null()).stdout(file).stderr(errors).spawn();
        node.child = Some(spawned.map_err(|e| format!("node {id}: {e}"))?);
        Ok(())
    }

    /// Returns the node's output since its last start.
    pub fn output_of(&self, id: i32) -> String {
        let log = self.dir.join(format!("node-{id}-{}.log", self.node(id).starts));
        fs::read_to_string(log).unwrap_or_default()
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self, id: i32) -> Result<(), String> {
        let child = self.nodes[(id - 1) as usize].child.take();
        let mut child = child.ok_or_else(|| format!("node {id} does not run"))?;
        child.kill().and_then(|()| child.wait()).map_err(|e| format!("node {id}: {e}")).map(|_| ())
    }

    /// Sends SIGTERM. The node must exit with 0 within the limit.
    pub fn stop(&mut self, id: i32, limit: Duration) -> Result<Duration, String> {
        // A process that has just started has no signal handler yet.
        if self.node(id).is_broker {
            let port = self.node(id).port;
            wait_until(Duration::from_secs(10), "a node to listen", || wire::connect(port).map(drop))?;
        }
        self.terminate(id)?;
        self.wait_for_end(id, limit)
    }

    /// Sends SIGTERM to all nodes at once.
    pub fn stop_all(&mut self, limit: Duration) -> Result<Duration, String> {
        let started = Instant::now();
        let running = self.running();
        for id in &running {
            self.terminate(*id)?;
        }
        for id in &running {
            self.wait_for_end(*id, limit)?;
        }
        Ok(started.elapsed())
    }

    fn terminate(&self, id: i32) -> Result<(), String> {
        self.signal(id, "-TERM")
    }

    /// Sends SIGSTOP or SIGCONT. A frozen node does not respond, but its sockets stay open.
    pub fn freeze(&self, id: i32, frozen: bool) -> Result<(), String> {
        self.signal(id, if frozen { "-STOP" } else { "-CONT" })
    }

    fn signal(&self, id: i32, signal: &str) -> Result<(), String> {
        let child = self.node(id).child.as_ref().ok_or_else(|| format!("node {id} does not run"))?;
        let sent = Command::new("kill").arg(signal).arg(child.id().to_string()).status();
        expect(sent.is_ok_and(|s| s.success()), || format!("node {id}: no signal {signal}"))
    }

    fn wait_for_end(&mut self, id: i32, limit: Duration) -> Result<Duration, String> {
        let child = self.nodes[(id - 1) as usize].child.take();
        let mut child = child.ok_or_else(|| format!("node {id} does not run"))?;
        let started = Instant::now();
        loop {
            if let Some(status) = child.try_wait().map_err(|e| e.to_string())? {
                // A JVM always exits with 143 after SIGTERM.
                let is_clean = status.success() || status.code() == Some(143);
                expect(is_clean, || format!("node {id} ended with {status} after SIGTERM"))?;
                return Ok(started.elapsed());
            }
            let is_forsaken = started.elapsed() > FORSAKEN && is_java(child.id()) && self.running().is_empty();
            if is_forsaken || started.elapsed() > limit {
                let _ = child.kill();
                let _ = child.wait();
                let late = || format!("node {id} did not stop within {limit:?} of SIGTERM");
                return expect(is_forsaken, late).map(|()| started.elapsed());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the running nodes, except those that a caller is waiting for.
    pub fn running(&mut self) -> Vec<i32> {
        let is_running = |node: &mut Node| node.child.as_mut().is_some_and(|c| matches!(c.try_wait(), Ok(None)));
        self.nodes.iter_mut().filter_map(|node| is_running(node).then_some(node.id)).collect()
    }

    /// Returns the process ids of the running nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.child.as_ref()).map(Child::id).collect()
    }

    /// Resident memory of a node in MB.
    pub fn resident_mb(&self, id: i32) -> Option<u64> {
        process::resident_mb(self.node(id).child.as_ref()?.id())
    }

    /// Processor time of a node so far, in seconds.
    pub fn cpu_seconds(&self, id: i32) -> Option<f64> {
        process::cpu_seconds(self.node(id).child.as_ref()?.id())
    }

    /// Returns the addresses of the running nodes, or of all nodes if none runs.
    pub fn bootstrap(&self) -> String {
        let is_up = |n: &&Node| n.is_broker && (n.child.is_some() || self.nodes.iter().all(|n| n.child.is_none()));
        let servers: Vec<String> = self.nodes.iter().filter(is_up).map(|n| format!("127.0.0.1:{}", n.port)).collect();
        servers.join(",")
    }

    /// Returns the metadata from the first node that responds.
    pub fn metadata(&self, topic: &str) -> Result<Metadata, String> {
        let mut why = "no node runs".to_owned();
        for node in self.nodes.iter().filter(|n| n.is_broker && n.child.is_some()) {
            match wire::metadata(node.port, topic) {
                Ok(metadata) => return Ok(metadata),
                Err(error) => why = error,
            }
        }
        Err(why)
    }

    /// Waits until every running node sees `count` brokers.
    pub fn wait_for_brokers(&mut self, count: usize) -> Result<Duration, String> {
        let mut running = self.running();
        running.retain(|id| self.node(*id).is_broker);
        wait_until(READY_MAX, &format!("{count} brokers in the metadata of every node"), || {
            for id in &running {
                let seen = wire::metadata(self.node(*id).port, "no-such-topic")?.brokers;
                expect(seen.len() == count, || format!("node {id} sees {seen:?}"))?;
            }
            Ok(())
        })
    }

    /// Waits for a log line. A separate thread writes the log, so a line appears shortly after its event.
    pub fn wait_until_said(&self, said: &str) -> Result<(), String> {
        wait_until(Duration::from_secs(20), &format!("a node's log to say: {said}"), || {
            let is_there = self.nodes.iter().any(|node| self.output_of(node.id).contains(said));
            expect(is_there, || "none does".to_owned())
        })
        .map(drop)
    }

    /// Waits until a node has stopped by itself, and checks its reason.
    pub fn wait_for_refusal(&mut self, id: i32, reason: &str) -> Result<(), String> {
        wait_until(Duration::from_secs(60), &format!("node {id} to stop"), || {
            expect(!self.running().contains(&id), || "it runs".to_owned())
        })?;
        expect(self.output_of(id).contains(reason), || format!("node {id} has not said: {reason}"))
    }

    pub fn leader(&self, topic: &str) -> Result<i32, String> {
        let metadata = self.metadata(topic)?;
        let leader = metadata.partitions.first().map_or(-1, |p| p.leader);
        expect(leader > 0, || format!("{topic}-0 has no leader")).map(|()| leader)
    }

    pub fn wait_for_isr(&self, topic: &str, size: usize, limit: Duration) -> Result<Duration, String> {
        wait_until(limit, &format!("an ISR of {size} for every partition of {topic}"), || {
            let metadata = self.metadata(topic)?;
            expect(!metadata.partitions.is_empty(), || format!("{topic} is unknown"))?;
            let bad = metadata.partitions.iter().find(|p| p.isr.len() != size || p.leader < 0);
            expect(bad.is_none(), || {
                bad.map(|p| format!("{}: leader {}, replicas {:?}, ISR {:?}", p.index, p.leader, p.replicas, p.isr))
                    .unwrap_or_default()
            })
        })
    }

    /// The metadata names a leader shortly before that leader has its log. Clients retry, but a story's own requests do
    /// not.
    pub fn wait_until_served(&self, topic: &str) -> Result<(), String> {
        wait_until(Duration::from_secs(20), &format!("{topic} to be served"), || {
            let metadata = self.metadata(topic)?;
            expect(!metadata.partitions.is_empty(), || format!("{topic} is unknown"))?;
            for partition in &metadata.partitions {
                let leader = self.nodes.iter().find(|node| node.id == partition.leader);
                let leader = leader.ok_or_else(|| format!("{topic}-{} has no leader", partition.index))?;
                wire::end_offset(leader.port, topic, partition.index)?;
            }
            Ok(())
        })
        .map(drop)
    }

    /// Checks that a partition's replicas hold the same bytes. It retries, because a follower may be one fetch behind.
    pub fn replicas_are_equal(&self, partition: &str, segment: &str) -> Result<usize, String> {
        let holders: Vec<&Node> = self.nodes.iter().filter(|n| n.is_broker).collect();
        let mut size = 0;
        wait_until(Duration::from_secs(10), &format!("equal replicas of {partition}"), || {
            let read = |node: &Node| {
                let path = node.log_dir.join(partition).join(segment);
                fs::read(&path).map_err(|e| format!("{}: {e}", path.display()))
            };
            let first = read(holders[0])?;
            for node in &holders[1..] {
                let other = read(node)?;
                let (a, b) = (first.len(), other.len());
                expect(first == other, || {
                    format!("nodes {} and {} differ: {a} and {b} bytes", holders[0].id, node.id)
                })?;
            }
            size = first.len();
            Ok(())
        })?;
        Ok(size)
    }

    /// Marks the story as passed and removes its directory, unless `ZWIRN_STORIES_KEEP` is set.
    pub fn done(mut self) {
        self.is_told = std::env::var_os("ZWIRN_STORIES_KEEP").is_none();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().filter_map(|n| n.child.as_mut()) {
            let _ = child.kill();
            let _ = child.wait();
        }
        if self.is_told {
            let _ = fs::remove_dir_all(&self.dir);
        } else {
            println!("    kept: {}", self.dir.display());
        }
    }
}

/// Returns the files below `dir` whose names end with `suffix`.
pub fn files_under(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![dir.to_owned()];
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                open.push(path);
            } else if path.to_string_lossy().ends_with(suffix) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn is_java(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_end() == "java")
}

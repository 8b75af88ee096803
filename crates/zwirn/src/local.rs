//! A cluster on this machine: configuration files, formatted directories, and one `zwirn server` child process per
//! node. `demo`, `dev`, `test-cluster` and the takeover rehearsal use it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tools::client::{Client, Settings, Topics};
use tools::files::write_private;
use tools::storage::format_new;

use crate::platform;
use crate::say::complain;
use crate::security::ClusterSecurity;

/// Set for a child that must not outlive its parent. The value is the parent's pid, followed by `:now` if the child
/// gets SIGKILL instead of SIGTERM.
pub const DIE_WITH_PARENT: &str = "ZWIRN_DIE_WITH_PARENT";
const AT_ONCE: &str = ":now";
/// Names a program, such as an emulator, that starts each node. It gets this binary as its first argument.
const NODE_RUNNER: &str = "ZWIRN_NODE_RUNNER";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeSpec {
    pub id: i32,
    pub client_port: u16,
    pub controller_port: u16,
    /// The port of the HTTP endpoint, which listens on loopback.
    pub page_port: u16,
}

impl NodeSpec {
    /// Numbers the nodes from 1 and gives each three ports.
    pub fn all(ports: &[u16]) -> Vec<NodeSpec> {
        let node = |(ports, id): (&[u16], i32)| NodeSpec {
            id,
            client_port: ports[0],
            controller_port: ports[1],
            page_port: ports[2],
        };
        ports.chunks_exact(3).zip(1..).map(node).collect()
    }

    pub fn page(&self) -> String {
        format!("http://localhost:{}/", self.page_port)
    }
}

pub struct LocalCluster {
    /// The directory with the configuration, data and logs of all nodes.
    pub dir: PathBuf,
    pub cluster_id: String,
    pub nodes: Vec<NodeSpec>,
    /// The nodes stop when this process exits, even if it is killed.
    pub die_with_parent: bool,
    /// This is `None` if the cluster needs no logins.
    pub security: Option<ClusterSecurity>,
    /// The nodes then get SIGKILL, which also ends paused ones.
    pub dies_at_once: bool,
    /// The host that the nodes listen on and advertise.
    pub host: &'static str,
    /// Extra lines for every server.properties.
    pub extra: String,
    /// A separate directory for the metadata logs.
    pub metadata: Option<PathBuf>,
    children: BTreeMap<i32, Child>,
}

impl LocalCluster {
    pub fn new(dir: PathBuf, cluster_id: String, nodes: Vec<NodeSpec>) -> LocalCluster {
        LocalCluster {
            dir,
            cluster_id,
            nodes,
            die_with_parent: true,
            security: None,
            dies_at_once: false,
            host: "localhost",
            extra: String::new(),
            metadata: None,
            children: BTreeMap::new(),
        }
    }

    pub fn bootstrap(&self) -> String {
        let all: Vec<String> = self.nodes.iter().map(|node| format!("{}:{}", self.host, node.client_port)).collect();
        all.join(",")
    }

    pub fn config_path(&self, id: i32) -> PathBuf {
        self.dir.join(format!("server-{id}.properties"))
    }

    pub fn data_dir(&self, id: i32) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    pub fn log_path(&self, id: i32) -> PathBuf {
        self.dir.join(format!("node-{id}.log"))
    }

    pub fn pid(&self, id: i32) -> Option<u32> {
        self.children.get(&id).map(Child::id)
    }

    /// The file is an ordinary server.properties, so that a user can repeat every step by hand.
    fn properties(&self, node: &NodeSpec) -> String {
        let voters: Vec<String> =
            self.nodes.iter().map(|node| format!("{}@{}:{}", node.id, self.host, node.controller_port)).collect();
        let (copies, host) = (self.nodes.len().min(3), self.host);
        let (protocol, more) = match &self.security {
            Some(security) => ("SASL_SSL", security.node_settings()),
            None => ("PLAINTEXT", String::new()),
        };
        let elsewhere =
            |dir: &PathBuf| format!("metadata.log.dir={}\n", dir.join(format!("node-{}", node.id)).display());
        let metadata = self.metadata.as_ref().map(elsewhere).unwrap_or_default();
        let min_isr = copies.min(2);
        format!(
            "process.roles=broker,controller\n\
             node.id={}\n\
             listeners={protocol}://{host}:{},CONTROLLER://{host}:{}\n\
             controller.listener.names=CONTROLLER\n\
             controller.quorum.voters={}\n\
             log.dirs={}\n\
             offsets.topic.replication.factor={copies}\n\
             transaction.state.log.replication.factor={copies}\n\
             transaction.state.log.min.isr={min_isr}\n\
             share.coordinator.state.topic.replication.factor={copies}\n\
             share.coordinator.state.topic.min.isr={min_isr}\n{metadata}{more}{}",
            node.id,
            node.client_port,
            node.controller_port,
            voters.join(","),
            self.data_dir(node.id).display(),
            self.extra,
        )
    }

    /// Writes the configuration files and formats what is not formatted yet.
    pub fn prepare(&self) -> Result<(), String> {
        self.write_configs()?;
        let format = |node: &NodeSpec| {
            let users = self.security.as_ref().map(ClusterSecurity::users).unwrap_or_default();
            let origin = self.config_path(node.id).display().to_string();
            format_new(&self.properties(node), &origin, &self.cluster_id, &users)
        };
        // The nodes are formatted in parallel, because each waits for fsyncs.
        std::thread::scope(|scope| {
            let all: Vec<_> = self.nodes.iter().map(|node| scope.spawn(move || format(node))).collect();
            all.into_iter().try_for_each(|one| one.join().map_err(|_| "a node cannot be formatted".to_owned())?)
        })
    }

    pub fn write_configs(&self) -> Result<(), String> {
        let failed = |path: &Path, error: std::io::Error| format!("{}: {error}", path.display());
        fs::create_dir_all(&self.dir).map_err(|error| failed(&self.dir, error))?;
        self.nodes.iter().try_for_each(|node| {
            let path = self.config_path(node.id);
            // It may hold passwords.
            write_private(&path, self.properties(node)).map_err(|error| failed(&path, error))
        })
    }

    pub fn start(&mut self, id: i32) -> Result<(), String> {
        let own = own_file()?;
        let mut command = Command::new(&own);
        if let Some(runner) = std::env::var_os(NODE_RUNNER).filter(|runner| !runner.is_empty()) {
            command = Command::new(runner);
            command.arg(own);
        }
        command.arg("server").arg(self.config_path(id));
        if let Some(node) = self.nodes.iter().find(|node| node.id == id) {
            command.args(["--http-listen", &format!("127.0.0.1:{}", node.page_port)]);
        }
        self.launch(id, command)
    }

    /// Starts any command as this node's process.
    pub fn launch(&mut self, id: i32, mut command: Command) -> Result<(), String> {
        let path = self.log_path(id);
        let log = File::options().create(true).append(true).open(&path);
        let log = log.map_err(|error| format!("{}: {error}", path.display()))?;
        let log_too = log.try_clone().map_err(|error| error.to_string())?;
        command.stdin(Stdio::null()).stdout(log).stderr(log_too);
        // Ctrl-C reaches only this process, which then stops the nodes cleanly.
        command.process_group(0);
        // These variables are meant for a single Kafka node, and would make all nodes listen on the same metrics port.
        for name in ["KAFKA_OPTS", "KAFKA_JMX_OPTS", "EXTRA_ARGS", "JMX_PORT"] {
            command.env_remove(name);
        }
        if self.die_with_parent {
            let how = if self.dies_at_once { AT_ONCE } else { "" };
            command.env(DIE_WITH_PARENT, format!("{}{how}", std::process::id()));
        }
        let child = command.spawn().map_err(|error| format!("cannot start node {id}: {error}"))?;
        self.children.insert(id, child);
        Ok(())
    }

    pub fn start_all(&mut self) -> Result<(), String> {
        let ids: Vec<i32> = self.nodes.iter().map(|node| node.id).collect();
        ids.into_iter().try_for_each(|id| self.start(id))
    }

    /// Waits until the metadata lists every broker. If a node exits first, the error has the end of its log.
    pub fn wait_ready(&mut self, timeout: Duration) -> Result<(), String> {
        let deadline = Instant::now() + timeout;
        let mut settings = Settings::new(&self.bootstrap(), "zwirn").map_err(|error| error.to_string())?;
        if let Some(security) = &self.security {
            settings.apply(&security.admin()).map_err(|error| error.to_string())?;
        }
        let mut client = Client::new(settings);
        client.settings.connect_timeout = Duration::from_millis(500);
        client.settings.request_timeout = Duration::from_secs(1);
        loop {
            let known = client.refresh_once(Topics::None, false).map(|()| client.metadata.brokers.len());
            if known.as_ref().is_ok_and(|count| *count >= self.nodes.len()) {
                return Ok(());
            }
            if let Some(id) = self.ended().into_iter().next() {
                return Err(format!("node {id} exited during startup. {}", self.log_tail(id)));
            }
            if Instant::now() >= deadline {
                let seconds = timeout.as_secs();
                return Err(match known {
                    Ok(count) => format!("only {count} of {} nodes are ready after {seconds} s", self.nodes.len()),
                    Err(error) => format!("no node answers after {seconds} s ({error})"),
                });
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the nodes whose process has exited by itself or was killed by someone else.
    pub fn ended(&mut self) -> Vec<i32> {
        self.children.iter_mut().filter_map(|(id, child)| child.try_wait().ok().flatten().map(|_| *id)).collect()
    }

    /// The last lines of a node's log, for a message.
    pub fn log_tail(&self, id: i32) -> String {
        let path = self.log_path(id);
        let text = fs::read_to_string(&path).unwrap_or_default();
        let lines: Vec<&str> = text.lines().rev().take(3).collect();
        let lines: Vec<&str> = lines.into_iter().rev().collect();
        format!("Its log ({}) ends with:\n      {}", path.display(), lines.join("\n      "))
    }

    pub fn signal(&self, id: i32, signal: Signal) -> Result<(), String> {
        let pid = self.pid(id).ok_or_else(|| format!("node {id} is not running"))?;
        send(pid, signal).map_err(|error| format!("node {id} (pid {pid}): {error}"))
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self, id: i32) -> Result<(), String> {
        self.signal(id, Signal::KILL)?;
        if let Some(mut child) = self.children.remove(&id) {
            child.wait().map_err(|error| format!("node {id}: {error}"))?;
        }
        Ok(())
    }

    /// Returns `None` if the process did not exit in time.
    pub fn wait_exit(&mut self, id: i32, deadline: Instant) -> Option<ExitStatus> {
        let child = self.children.get_mut(&id)?;
        loop {
            if let Ok(Some(status)) = child.try_wait() {
                self.children.remove(&id);
                return Some(status);
            }
            if Instant::now() >= deadline {
                return None;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Sends SIGTERM to all nodes and waits. A node that does not exit in time is killed and named in the error.
    pub fn stop_all(&mut self, timeout: Duration) -> Result<(), String> {
        let ids: Vec<i32> = self.children.keys().copied().collect();
        for id in &ids {
            // A paused process would never handle SIGTERM.
            let _ = self.signal(*id, Signal::CONT);
            let _ = self.signal(*id, Signal::TERM);
        }
        let deadline = Instant::now() + timeout;
        let mut problems = Vec::new();
        for id in ids {
            match self.wait_exit(id, deadline) {
                // A JVM exits with 143 after SIGTERM, even after a clean shutdown.
                Some(status) if status.success() || status.code() == Some(143) => {}
                Some(status) => problems.push(format!("node {id} exited with {status}. {}", self.log_tail(id))),
                None => {
                    let _ = self.kill(id);
                    problems.push(format!("node {id} did not stop within {} s and was killed", timeout.as_secs()));
                }
            }
        }
        if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
    }
}

pub fn own_file() -> Result<PathBuf, String> {
    let path = std::env::current_exe().map_err(|error| format!("cannot find this program's own file: {error}"))?;
    // macOS returns the link that the program was called by, and a link's name selects a tool.
    Ok(fs::canonicalize(&path).unwrap_or(path))
}

pub fn send(pid: u32, signal: Signal) -> Result<(), String> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or("the process id is not valid")?;
    kill_process(pid, signal).map_err(|error| error.to_string())
}

/// A server process calls this first. If [`DIE_WITH_PARENT`] is set, it arranges for a signal when the parent exits.
pub fn follow_parent() {
    let wish = std::env::var(DIE_WITH_PARENT).unwrap_or_default();
    let (parent, signal) = wish.strip_suffix(AT_ONCE).map_or((&*wish, Signal::TERM), |pid| (pid, Signal::KILL));
    let Some(parent) = parent.parse().ok().filter(|pid| *pid > 0).and_then(Pid::from_raw) else { return };
    match platform::signal_on_parent_exit(parent, signal) {
        Ok(true) => {}
        Ok(false) => std::process::exit(1),
        Err(error) => complain!("zwirn server: this node will outlive its parent process: {error}"),
    }
}

/// Finds free ports. It holds them all at once, so that they differ.
pub fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    let bind = |_| TcpListener::bind(("127.0.0.1", 0)).and_then(|held| held.local_addr().map(|at| (held, at.port())));
    let held: Result<Vec<_>, _> = (0..count).map(bind).collect();
    let held = held.map_err(|error| format!("no free port on this machine: {error}"))?;
    Ok(held.iter().map(|(_, port)| *port).collect())
}

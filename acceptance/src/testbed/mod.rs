//! A cluster of Zwirn or Apache Kafka whose network, disks and clocks can fail. `cargo xtask chaos` and the benchmarks
//! of gray failures use it.
//!
//! Nodes 1 to 3 are brokers and controllers, and node 4 is only a broker. Each has its own host and two disks, of which
//! the first also holds the metadata log. All timeouts have their defaults.

pub mod admin;
pub mod disk;
mod fuse;
pub mod isolation;
pub mod ledger;
pub mod monitor;
pub mod network;
pub mod workload;

use std::fs::{self, File};
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::process::{Pid, Signal};

use crate::cluster::CLUSTER_ID;
use crate::env::{Env, Side, Variables, expect, wait_until};
use crate::process::{output, raise_file_limit};
use disk::Disk;
use monitor::Monitor;
use network::{Network, address};

pub const NODES: [i32; 4] = [1, 2, 3, 4];
pub const VOTERS: [i32; 3] = [1, 2, 3];
const CLIENT_PORT: u16 = 9092;
/// This limit ends only a wait that has failed. Four JVMs on a busy machine start slowly.
pub const PATIENCE: Duration = Duration::from_secs(180);
const SETTINGS: &str = "\
    controller.listener.names=CONTROLLER\ninter.broker.listener.name=PLAINTEXT\n\
    listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT\n\
    min.insync.replicas=2\nauto.create.topics.enable=false\nlog.index.size.max.bytes=65536\n\
    log.segment.delete.delay.ms=1000\nlog.cleaner.dedupe.buffer.size=2097152\n";

pub struct Testbed<'a> {
    env: &'a Env,
    pub side: Side,
    /// The directory holds the disks, the nodes' output and `timeline.txt`.
    pub dir: PathBuf,
    pub monitor: Arc<Monitor>,
    pub network: Network,
    nodes: Vec<Node>,
    timeline: File,
    variables: Variables,
}

/// Additions to every node's configuration.
#[derive(Default)]
pub struct NodeOptions {
    /// Lines for the properties file. `{id}`, `{host}` and `{listeners}` stand for those of each node.
    pub settings: String,
    pub variables: Variables,
}

struct Node {
    disks: [Disk; 2],
    process: Mutex<Option<Child>>,
}

/// A node has exited although the testbed did not end it.
pub struct Exit {
    pub status: ExitStatus,
    pub message: String,
}

impl Exit {
    /// A node that stops because of an error exits with 1. A panic exits with 101 or aborts.
    pub fn is_crash(&self) -> bool {
        self.status.code() != Some(1)
    }
}

impl<'a> Testbed<'a> {
    /// Starts the cluster and waits until it serves. Only the nodes in `with_faulty_disks` can have disk faults; the
    /// others use ordinary directories.
    pub fn start(
        env: &'a Env,
        side: Side,
        name: &str,
        with_faulty_disks: &[i32],
        poll_interval: Duration,
    ) -> Result<Testbed<'a>, String> {
        Testbed::start_with(env, side, name, with_faulty_disks, poll_interval, NodeOptions::default())
    }

    /// As [`Testbed::start`], with options for the nodes.
    pub fn start_with(
        env: &'a Env,
        side: Side,
        name: &str,
        with_faulty_disks: &[i32],
        poll_interval: Duration,
        NodeOptions { settings, variables }: NodeOptions,
    ) -> Result<Testbed<'a>, String> {
        expect(isolation::is_isolated(), || "a testbed runs only in its own namespaces".to_owned())?;
        // Each file of a mounted disk takes a descriptor of this process.
        raise_file_limit()?;
        let dir = env.stories.join(format!("{name}-{}-{}", side.name(), unix_time().as_millis()));
        let failed = |e: std::io::Error| format!("{}: {e}", dir.display());
        let mut nodes = Vec::new();
        for id in NODES {
            let create = if with_faulty_disks.contains(&id) { Disk::mount } else { Disk::ordinary };
            let disk = |index| create(dir.join(format!("node-{id}/disk-{index}"))).map_err(failed);
            nodes.push(Node { disks: [disk(0)?, disk(1)?], process: Mutex::new(None) });
        }
        let timeline = File::create(dir.join("timeline.txt")).map_err(failed)?;
        let network = Network::create()?;
        let testbed =
            Testbed { env, side, dir, monitor: Monitor::start(poll_interval), network, nodes, timeline, variables };
        testbed.configure(&settings).map_err(|e| format!("{}: {e}", testbed.dir.display()))?;
        NODES.into_iter().try_for_each(|id| testbed.format(id))?;
        NODES.into_iter().try_for_each(|id| testbed.start_node(id))?;
        testbed.wait_until_healthy().map(|()| testbed)
    }

    pub fn wait_until_healthy(&self) -> Result<(), String> {
        let (started, what) = (Instant::now(), format!("a healthy cluster in {}", self.dir.display()));
        let exited = || NODES.into_iter().find(|id| self.has_exited(*id));
        wait_until(PATIENCE, &what, || {
            exited().map_or_else(|| self.monitor.healthy_view(started).map(drop), |_| Ok(()))
        })?;
        exited().map_or(Ok(()), |id| Err(format!("node {id} in {} has exited", self.dir.display())))
    }

    fn configure(&self, settings: &str) -> std::io::Result<()> {
        let voters = VOTERS.map(|id| format!("{id}@{}:9093", address(id))).join(",");
        for id in NODES {
            let (host, [first, second]) = (address(id), self.disks(id).each_ref().map(|disk| disk.path.display()));
            let (role, listener) = match VOTERS.contains(&id) {
                true => (",controller", format!(",CONTROLLER://{host}:9093")),
                false => ("", String::new()),
            };
            let listeners = format!("PLAINTEXT://{host}:{CLIENT_PORT}{listener}");
            let settings = settings.replace("{id}", &id.to_string()).replace("{host}", &host.to_string());
            let settings = settings.replace("{listeners}", &listeners);
            let properties = format!(
                "node.id={id}\nprocess.roles=broker{role}\nlisteners={listeners}\n\
                 controller.quorum.voters={voters}\nlog.dirs={first},{second}\n{SETTINGS}{settings}"
            );
            fs::write(self.file(id, "server.properties"), properties)?;
            fs::write(self.file(id, "clock"), 0i64.to_ne_bytes())?;
        }
        fs::write(self.dir.join("clock.c"), include_str!("clock.c"))?;
        let mut cc = Command::new("cc");
        cc.current_dir(&self.dir).args(["-shared", "-fPIC", "-o", "clock.so", "clock.c", "-ldl"]);
        output(cc).map(drop).map_err(std::io::Error::other)
    }

    fn file(&self, id: i32, name: &str) -> PathBuf {
        self.dir.join(format!("node-{id}/{name}"))
    }

    fn node(&self, id: i32) -> &Node {
        &self.nodes[id as usize - 1]
    }

    pub fn disks(&self, id: i32) -> &[Disk; 2] {
        &self.node(id).disks
    }

    /// Returns the disk and the directory of a node's replica.
    pub fn replica(&self, id: i32, partition: &str) -> Option<(&Disk, PathBuf)> {
        self.disks(id).iter().map(|disk| (disk, disk.backing.join(partition))).find(|(_, dir)| dir.is_dir())
    }

    /// Adds a line to the timeline, with the time of day in UTC.
    pub fn note(&self, event: &str) {
        let now = unix_time();
        let (hour, minute, second) = (now.as_secs() / 3600 % 24, now.as_secs() / 60 % 60, now.as_secs() % 60);
        let line = format!("{hour:02}:{minute:02}:{second:02},{:03} {event}\n", now.subsec_millis());
        let _ = (&self.timeline).write_all(line.as_bytes());
    }

    /// Formats the disks that are empty.
    pub fn format(&self, id: i32) -> Result<(), String> {
        let config = self.file(id, "server.properties").to_string_lossy().into_owned();
        let args = ["storage", "format", "--ignore-formatted", "-t", CLUSTER_ID, "-c", &config];
        let result = match self.side {
            Side::Zwirn => self.env.zwirn(&args),
            Side::Kafka => self.env.kafka("kafka.tools.StorageTool", &args[1..], ""),
        };
        // Apache Kafka does not sync bootstrap.checkpoint, and cannot start with a part of it.
        if self.side == Side::Kafka {
            self.disks(id).iter().for_each(Disk::sync);
        }
        result?.good().map(drop)
    }

    pub fn start_node(&self, id: i32) -> Result<(), String> {
        let failed = |e: std::io::Error| format!("node {id}: {e}");
        let mut log = File::options().create(true).append(true).open(self.file(id, "output.log")).map_err(failed)?;
        writeln!(log, "--- the testbed starts the node").map_err(failed)?;
        let (server, mut command) = (self.env.server(self.side)?, self.network.enter(id));
        command.arg(server.get_program()).args(server.get_args()).arg(self.file(id, "server.properties"));
        command.envs(self.variables.iter().copied());
        command.env("LD_PRELOAD", self.dir.join("clock.so")).env("TESTBED_CLOCK", self.file(id, "clock"));
        command.stdin(Stdio::null()).stdout(log.try_clone().map_err(failed)?).stderr(log);
        *lock(&self.node(id).process) = Some(command.spawn().map_err(failed)?);
        self.note(&format!("node {id} starts"));
        Ok(())
    }

    /// Does nothing if the node is down.
    pub fn signal(&self, id: i32, signal: Signal) {
        let mut process = lock(&self.node(id).process);
        if let Some(child) = process.as_mut() {
            if matches!(child.try_wait(), Ok(None)) {
                let _ = rustix::process::kill_process(Pid::from_child(child), signal);
            }
        }
    }

    pub fn freeze(&self, id: i32, is_frozen: bool) {
        self.signal(id, if is_frozen { Signal::STOP } else { Signal::CONT });
    }

    pub fn pid(&self, id: i32) -> Option<u32> {
        lock(&self.node(id).process).as_ref().map(Child::id)
    }

    pub fn has_exited(&self, id: i32) -> bool {
        lock(&self.node(id).process).as_mut().is_none_or(|child| !matches!(child.try_wait(), Ok(None)))
    }

    /// Sends SIGKILL and waits for the process. Returns how the node ended if it had already failed.
    pub fn kill(&self, id: i32) -> Option<Exit> {
        let mut child = lock(&self.node(id).process).take()?;
        let _ = child.kill();
        // A process cannot exit while it waits for a disk.
        let status = loop {
            match child.try_wait() {
                Ok(None) => self.disks(id).iter().for_each(Disk::release_delayed),
                ended => break ended.ok().flatten()?,
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        self.note(&format!("node {id} is down ({status})"));
        // A JVM exits with 143 after SIGTERM.
        let is_ours = [Signal::KILL, Signal::TERM].iter().any(|signal| status.signal() == Some(signal.as_raw()));
        (!is_ours && !matches!(status.code(), Some(0 | 143))).then(|| {
            let log = fs::read_to_string(self.file(id, "output.log")).unwrap_or_default();
            let mut lines = log.lines().rev().take_while(|line| !line.starts_with("--- "));
            let cause = lines.clone().find(|line| line.contains("panicked") || line.contains("ERROR"));
            Exit { status, message: cause.or(lines.next()).unwrap_or_default().to_owned() }
        })
    }

    /// Sets the difference between a node's wall clock and the machine's.
    pub fn set_clock(&self, id: i32, offset_seconds: i64) -> Result<(), String> {
        let file = File::options().write(true).open(self.file(id, "clock"));
        file.and_then(|file| file.write_all_at(&offset_seconds.to_ne_bytes(), 0)).map_err(|e| e.to_string())
    }

    /// Ends the cluster and removes its directory, unless `ZWIRN_STORIES_KEEP` is set.
    pub fn remove(self) {
        let dir = self.dir.clone();
        drop(self);
        if std::env::var_os("ZWIRN_STORIES_KEEP").is_none() {
            let _ = fs::remove_dir_all(dir);
        }
    }
}

impl Drop for Testbed<'_> {
    fn drop(&mut self) {
        NODES.into_iter().for_each(|id| self.signal(id, Signal::KILL));
        for id in NODES {
            self.kill(id);
        }
    }
}

pub fn bootstrap() -> String {
    NODES.map(|id| format!("{}:{CLIENT_PORT}", address(id))).join(",")
}

/// Waits until the kernel has forgotten the names and lengths from before a change of a backing directory.
pub fn wait_for_disk_caches() {
    std::thread::sleep(fuse::CACHE_TIME + Duration::from_millis(100));
}

/// The connection is reset when it is dropped, so that the kernel does not deliver an abandoned request much later.
fn connect(id: i32, timeout: Duration) -> Result<TcpStream, String> {
    let connect = || -> std::io::Result<TcpStream> {
        let stream = TcpStream::connect_timeout(&SocketAddr::from((address(id), CLIENT_PORT)), Duration::from_secs(1))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
        Ok(stream)
    };
    connect().map_err(|e| format!("node {id}: {e}"))
}

pub fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! `zwirn test-cluster`: a real cluster for users' tests, controlled through standard input and output. It runs until
//! its input closes, so even a killed test leaves nothing behind.

use std::fs::{self, File, TryLockError};
use std::io::BufRead;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tools::client::{Client, Topics};

use crate::local::{LocalCluster, NodeSpec};
use crate::platform;
use crate::say::{complain, say};

pub const USAGE: &str = "\
Runs a cluster for tests, controlled through standard input and output. It exits when its input closes.

Usage: zwirn test-cluster [--nodes N] [--property KEY=VALUE]...

  --nodes N               1 (default) to 9 nodes, each broker and controller
  --property KEY=VALUE    sets a key of server.properties on all nodes; may be repeated

When the cluster is ready, it prints

  | bootstrap 127.0.0.1:20001,127.0.0.1:20003,127.0.0.1:20005
  | dir DIRECTORY
  ok

The addresses are those of nodes 1 to N. The directory has each node's log (node-N.log) and data (node-N). The cluster
then reads one command per line, and answers each with \"ok\" or with \"failed: \" and the reason:

  kill N        kills the node with SIGKILL
  stop N        shuts the node down cleanly
  start N       starts a killed or stopped node, and answers when it is ready
  pause N       freezes the node; its connections stay open
  resume N      continues a paused node";

const PREFIX: &str = "zwirn-test-";
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(2);
/// The range lies below the ephemeral ports. Otherwise an outgoing connection could take the port of a stopped node.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
const BLOCK: u16 = 30;

/// Kafka's production defaults for these keys would slow tests down.
const TEST_DEFAULTS: &str = "\
group.initial.rebalance.delay.ms=0
offsets.topic.num.partitions=5
transaction.state.log.num.partitions=5
";

pub fn run(args: &[String]) -> ExitCode {
    let result = options(args).and_then(|options| match options {
        Some((nodes, properties)) => serve(nodes, &properties),
        None => {
            say!("{USAGE}");
            Ok(())
        }
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            say!("failed: {}", why.replace('\n', " "));
            complain!("zwirn test-cluster: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Returns `None` for `--help`.
fn options(args: &[String]) -> Result<Option<(u16, String)>, String> {
    let (mut nodes, mut properties) = (1, TEST_DEFAULTS.to_owned());
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let mut value = || rest.next().ok_or_else(|| format!("{arg} needs a value\n\n{USAGE}"));
        match arg.as_str() {
            "--nodes" => {
                let count = value()?;
                nodes = count
                    .parse()
                    .ok()
                    .filter(|n| (1..=9).contains(n))
                    .ok_or(format!("--nodes {count}: give a number from 1 to 9"))?;
            }
            "--property" => {
                let property = value()?;
                let is_one = property.contains('=') && !property.contains(['\n', '\r']);
                if !is_one {
                    return Err(format!("--property {property} is not KEY=VALUE"));
                }
                // If a key is repeated, its last value applies.
                properties += &format!("{property}\n");
            }
            "--help" | "-h" => return Ok(None),
            _ => return Err(format!("{arg}: no such option\n\n{USAGE}")),
        }
    }
    Ok(Some((nodes, properties)))
}

/// The commands from standard input, and whether it has closed.
struct CommandInput {
    lines: Receiver<String>,
    is_closed: Arc<AtomicBool>,
}

impl CommandInput {
    fn listen() -> CommandInput {
        let ((sender, lines), is_closed) = (channel(), Arc::<AtomicBool>::default());
        let gone = is_closed.clone();
        std::thread::spawn(move || {
            for line in std::io::stdin().lock().lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
            gone.store(true, Ordering::Release);
        });
        CommandInput { lines, is_closed }
    }

    fn check(&self) -> Result<(), String> {
        if self.is_closed.load(Ordering::Acquire) { Err("standard input has closed".to_owned()) } else { Ok(()) }
    }
}

fn serve(count: u16, properties: &str) -> Result<(), String> {
    let input = CommandInput::listen();
    // Ctrl-C should reach only the test, which then closes this process's input.
    let _ = rustix::process::setpgid(None, None);
    let temp = std::env::temp_dir();
    [temp.as_path()].into_iter().chain(platform::memory_dir()).for_each(sweep);
    let home = TempDir::new(&temp)?;
    // Every step of a start waits for an fsync of the metadata log, which takes milliseconds on a disk.
    let memory = platform::memory_dir().filter(|dir| has_room(dir)).and_then(|dir| TempDir::new(dir).ok());
    let ports = Ports::take(3 * count)?;
    let cluster_id = tools::random::random_uuid().to_string();
    let mut cluster = LocalCluster::new(home.dir.clone(), cluster_id, NodeSpec::all(&ports.free));
    cluster.host = "127.0.0.1";
    cluster.extra = format!("default.replication.factor={}\n{properties}", count.min(3));
    cluster.dies_at_once = true;
    cluster.metadata = memory.as_ref().map(|home| home.dir.clone());
    let mut cluster = Nodes(cluster);
    cluster.0.prepare()?;
    cluster.0.start_all()?;
    let all: Vec<i32> = (1..=i32::from(count)).collect();
    cluster.wait_for(&all, &input)?;
    say!("| bootstrap {}\n| dir {}\nok", cluster.0.bootstrap(), home.dir.display());
    while let Ok(line) = input.lines.recv() {
        match cluster.execute(&line, &input) {
            Ok(()) => say!("ok"),
            Err(why) => say!("failed: {}", why.replace('\n', " ")),
        }
    }
    Ok(())
}

/// Dropping this kills all nodes, including paused ones.
struct Nodes(LocalCluster);

impl Drop for Nodes {
    fn drop(&mut self) {
        let ids: Vec<i32> = self.0.nodes.iter().map(|node| node.id).collect();
        for id in ids.into_iter().filter(|id| self.0.pid(*id).is_some()).collect::<Vec<_>>() {
            let _ = self.0.kill(id);
        }
    }
}

impl Nodes {
    fn execute(&mut self, line: &str, input: &CommandInput) -> Result<(), String> {
        let cluster = &mut self.0;
        let (verb, id) =
            line.trim().split_once(' ').ok_or_else(|| format!("{line}: expected a command and a node id"))?;
        let id: i32 = id.trim().parse().map_err(|_| format!("{id} is not a node id"))?;
        if !cluster.nodes.iter().any(|node| node.id == id) {
            return Err(format!("there is no node {id}"));
        }
        match verb {
            "kill" => cluster.kill(id),
            "pause" => cluster.signal(id, Signal::STOP),
            "resume" => cluster.signal(id, Signal::CONT),
            "stop" => {
                cluster.signal(id, Signal::CONT)?;
                cluster.signal(id, Signal::TERM)?;
                let ended = cluster.wait_exit(id, Instant::now() + STOP_TIMEOUT);
                ended.map(drop).ok_or_else(|| format!("node {id} did not stop in time"))
            }
            "start" if cluster.pid(id).is_some() => Err(format!("node {id} is already running")),
            "start" => {
                cluster.start(id)?;
                self.wait_for(&[id], input)
            }
            _ => Err(format!("{verb}: the command must be kill, stop, start, pause or resume")),
        }
    }

    /// Waits until the first of these nodes lists all of them as brokers.
    fn wait_for(&mut self, ids: &[i32], input: &CommandInput) -> Result<(), String> {
        let cluster = &mut self.0;
        let until = Instant::now() + READY_TIMEOUT;
        let check = |cluster: &mut LocalCluster| -> Result<(), String> {
            input.check()?;
            if let Some(id) = cluster.ended().first() {
                return Err(format!("node {id} exited during startup. {}", cluster.log_tail(*id)));
            }
            if Instant::now() > until {
                return Err(format!(
                    "the cluster is not ready after {} s. {}",
                    READY_TIMEOUT.as_secs(),
                    cluster.log_tail(ids[0])
                ));
            }
            std::thread::sleep(POLL);
            Ok(())
        };
        let of = |cluster: &LocalCluster, id: i32| {
            let node = cluster.nodes.iter().find(|node| node.id == id).expect("ids are those of nodes");
            format!("127.0.0.1:{}", node.client_port)
        };
        for id in ids {
            while TcpStream::connect(of(cluster, *id)).is_err() {
                check(cluster)?;
            }
        }
        let mut client = Client::connect(&of(cluster, ids[0])).map_err(|error| error.to_string())?;
        client.settings.request_timeout = Duration::from_secs(2);
        loop {
            let known = client.refresh_once(Topics::None, false);
            if known.is_ok() && ids.iter().all(|id| client.metadata.brokers.contains_key(id)) {
                return Ok(());
            }
            check(cluster)?;
        }
    }
}

/// This is far more than a test's metadata needs.
const ROOM_MIN: u64 = 32 << 20;

fn has_room(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|found| found.f_bavail.saturating_mul(found.f_frsize) >= ROOM_MIN)
}

/// A cluster's directory, which is removed on drop. Its lock shows that its owner is alive.
struct TempDir {
    dir: PathBuf,
    _lock: File,
}

const LOCK: &str = "lock";

impl TempDir {
    fn new(parent: &Path) -> Result<TempDir, String> {
        let dir = parent.join(format!("{PREFIX}{}-{}", std::process::id(), tools::random::random_uuid()));
        let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
        fs::create_dir(&dir).map_err(failed)?;
        // The file gets its final name only once it is locked, because other clusters may be sweeping.
        let unnamed = dir.join("new");
        let lock = File::create(&unnamed).map_err(failed)?;
        lock.lock().map_err(failed)?;
        fs::rename(&unnamed, dir.join(LOCK)).map_err(failed)?;
        Ok(TempDir { dir, _lock: lock })
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Removes the directories of clusters whose process was killed.
fn sweep(temp: &Path) {
    for entry in fs::read_dir(temp).into_iter().flatten().flatten() {
        let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX);
        let Some(lock) = is_ours.then(|| File::open(entry.path().join(LOCK)).ok()).flatten() else { continue };
        match lock.try_lock() {
            Ok(()) => drop(fs::remove_dir_all(entry.path())),
            Err(TryLockError::WouldBlock | TryLockError::Error(_)) => {}
        }
    }
}

/// A block of ports. Other clusters skip it while its first port is bound.
struct Ports {
    free: Vec<u16>,
    _held: TcpListener,
}

impl Ports {
    fn take(count: u16) -> Result<Ports, String> {
        let blocks = (PORTS.end - PORTS.start) / BLOCK;
        // Clusters that start at the same time begin at different blocks.
        let begin = std::process::id() as u16 % blocks;
        let firsts = (0..blocks).map(|at| PORTS.start + (begin + at) % blocks * BLOCK);
        let free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
        for first in firsts {
            let Ok(held) = TcpListener::bind(("127.0.0.1", first)) else { continue };
            let found: Vec<u16> = (first + 1..first + BLOCK).filter(free).take(count.into()).collect();
            if found.len() == usize::from(count) {
                return Ok(Ports { free: found, _held: held });
            }
        }
        Err(format!("there are no {count} free ports between {} and {}", PORTS.start, PORTS.end))
    }
}

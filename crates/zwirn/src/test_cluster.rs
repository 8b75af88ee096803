//! `zwirn test-cluster`: a real cluster for somebody's tests. It is driven over standard input and output, and lives as
//! long as the input is open: a test that ends, however it ends, leaves nothing behind.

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

const USAGE: &str = "\
Runs a cluster for tests, driven over standard input and output; it ends with its input.

Usage: zwirn test-cluster [--nodes N] [--property KEY=VALUE]...

  --nodes N               1 (default) to 9 nodes, each broker and controller
  --property KEY=VALUE    of server.properties, for all nodes; may be given more than once

When the cluster serves it says

  | bootstrap 127.0.0.1:20001,127.0.0.1:20003,127.0.0.1:20005
  | dir DIRECTORY
  ok

The nodes are 1 to N, in this order; node-N.log and node-N in the directory are a node's log and its data. Then it takes
lines, and answers each with \"ok\" or with \"failed: \" and why:

  kill N        as kill -9
  stop N        in good order
  start N       after either of them; the answer comes when the node serves
  pause N       the node hears and says nothing, its connections stay open
  resume N      after that";

const PREFIX: &str = "zwirn-test-";
const SERVES_MAX: Duration = Duration::from_secs(60);
const STOPS_MAX: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(2);
/// Below those that the system gives to outgoing connections, or a node that is down might find its port taken.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
const BLOCK: u16 = 30;

/// What makes a test wait in a cluster that is meant for years.
const QUICK: &str = "\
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

/// `None` for who wants to know them.
fn options(args: &[String]) -> Result<Option<(u16, String)>, String> {
    let (mut nodes, mut properties) = (1, QUICK.to_owned());
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let mut value = || rest.next().ok_or_else(|| format!("{arg} needs a value\n\n{USAGE}"));
        match arg.as_str() {
            "--nodes" => {
                let count = value()?;
                nodes = count.parse().ok().filter(|n| (1..=9).contains(n)).ok_or(format!("--nodes {count}: 1 to 9"))?;
            }
            "--property" => {
                let property = value()?;
                let is_one = property.contains('=') && !property.contains(['\n', '\r']);
                if !is_one {
                    return Err(format!("--property {property} is not KEY=VALUE"));
                }
                // Of two lines with one key the last one counts.
                properties += &format!("{property}\n");
            }
            "--help" | "-h" => return Ok(None),
            _ => return Err(format!("{arg}: no such option\n\n{USAGE}")),
        }
    }
    Ok(Some((nodes, properties)))
}

/// The lines of whoever drives this, and whether he has gone.
struct Driver {
    lines: Receiver<String>,
    has_gone: Arc<AtomicBool>,
}

impl Driver {
    fn listen() -> Driver {
        let ((sender, lines), has_gone) = (channel(), Arc::<AtomicBool>::default());
        let gone = has_gone.clone();
        std::thread::spawn(move || {
            for line in std::io::stdin().lock().lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
            gone.store(true, Ordering::Release);
        });
        Driver { lines, has_gone }
    }

    fn check(&self) -> Result<(), String> {
        if self.has_gone.load(Ordering::Acquire) { Err("nobody wants it any more".to_owned()) } else { Ok(()) }
    }
}

fn serve(count: u16, properties: &str) -> Result<(), String> {
    let driver = Driver::listen();
    // What a terminal sends to all its processes is for the test, which then closes our input.
    let _ = rustix::process::setpgid(None, None);
    let temp = std::env::temp_dir();
    [temp.as_path()].into_iter().chain(platform::memory_dir()).for_each(sweep);
    let home = Home::new(&temp)?;
    // Every step of a start waits for an fsync of the metadata log, which takes milliseconds on a disk.
    let memory = platform::memory_dir().filter(|dir| has_room(dir)).and_then(|dir| Home::new(dir).ok());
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
    cluster.wait_for(&all, &driver)?;
    say!("| bootstrap {}\n| dir {}\nok", cluster.0.bootstrap(), home.dir.display());
    while let Ok(line) = driver.lines.recv() {
        match cluster.obey(&line, &driver) {
            Ok(()) => say!("ok"),
            Err(why) => say!("failed: {}", why.replace('\n', " ")),
        }
    }
    Ok(())
}

/// Killed when it is dropped, paused nodes too.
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
    fn obey(&mut self, line: &str, driver: &Driver) -> Result<(), String> {
        let cluster = &mut self.0;
        let (deed, id) = line.trim().split_once(' ').ok_or_else(|| format!("{line}: a word and a node's number"))?;
        let id: i32 = id.trim().parse().map_err(|_| format!("{id} is no number of a node"))?;
        if !cluster.nodes.iter().any(|node| node.id == id) {
            return Err(format!("there is no node {id}"));
        }
        match deed {
            "kill" => cluster.kill(id),
            "pause" => cluster.signal(id, Signal::STOP),
            "resume" => cluster.signal(id, Signal::CONT),
            "stop" => {
                cluster.signal(id, Signal::CONT)?;
                cluster.signal(id, Signal::TERM)?;
                let ended = cluster.wait_exit(id, Instant::now() + STOPS_MAX);
                ended.map(drop).ok_or_else(|| format!("node {id} does not stop"))
            }
            "start" if cluster.pid(id).is_some() => Err(format!("node {id} runs already")),
            "start" => {
                cluster.start(id)?;
                self.wait_for(&[id], driver)
            }
            _ => Err(format!("{deed}: one of kill, stop, start, pause and resume")),
        }
    }

    /// Until these nodes are members, and the first of them says so of all.
    fn wait_for(&mut self, ids: &[i32], driver: &Driver) -> Result<(), String> {
        let cluster = &mut self.0;
        let until = Instant::now() + SERVES_MAX;
        let check = |cluster: &mut LocalCluster| -> Result<(), String> {
            driver.check()?;
            if let Some(id) = cluster.ended().first() {
                return Err(format!("node {id} ended at once. {}", cluster.last_words(*id)));
            }
            if Instant::now() > until {
                return Err(format!(
                    "the cluster does not serve after {} s. {}",
                    SERVES_MAX.as_secs(),
                    cluster.last_words(ids[0])
                ));
            }
            std::thread::sleep(LOOK);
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

/// Far more than the metadata of a test.
const ROOM_MIN: u64 = 32 << 20;

fn has_room(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|found| found.f_bavail.saturating_mul(found.f_frsize) >= ROOM_MIN)
}

/// The directory of the cluster, which goes with it. Whoever holds its lock lives.
struct Home {
    dir: PathBuf,
    _lock: File,
}

const LOCK: &str = "lock";

impl Home {
    fn new(parent: &Path) -> Result<Home, String> {
        let dir = parent.join(format!("{PREFIX}{}-{}", std::process::id(), tools::random::random_uuid()));
        let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
        fs::create_dir(&dir).map_err(failed)?;
        // It gets its name once it is locked: others sweep meanwhile.
        let unnamed = dir.join("new");
        let lock = File::create(&unnamed).map_err(failed)?;
        lock.lock().map_err(failed)?;
        fs::rename(&unnamed, dir.join(LOCK)).map_err(failed)?;
        Ok(Home { dir, _lock: lock })
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Removes what clusters have left whose own process was killed.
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

/// Ports that other clusters leave alone for as long as the first of their block is held.
struct Ports {
    free: Vec<u16>,
    _held: TcpListener,
}

impl Ports {
    fn take(count: u16) -> Result<Ports, String> {
        let blocks = (PORTS.end - PORTS.start) / BLOCK;
        // Where to begin, so that clusters of one moment do not meet.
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

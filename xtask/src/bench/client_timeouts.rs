//! `cargo xtask bench client-timeouts`: how long real clients wait for a leader that is frozen or has vanished, with their defaults and
//! with each remedy of docs/self-healing.md. All clients run at the same time.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use acceptance::clients::{self, install::Installed};
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::load_balancer::{self, Backend};
use acceptance::missing::require;
use acceptance::process::Running;
use acceptance::testbed::admin::Admin;
use acceptance::testbed::isolation::check_prerequisites;
use acceptance::testbed::network::{self, address};
use acceptance::testbed::workload::Workload;
use acceptance::testbed::{self, NODES, NodeOptions, PATIENCE, Testbed};

use super::failover::{Worker, unix_ms};
use super::report::Table;

const USAGE: &str = "usage: cargo xtask bench client-timeouts [--rounds N] [--only kafka|zwirn]";
/// This broker is not a controller.
const LEADER: i32 = 4;
const INTERVAL: Duration = Duration::from_millis(50);
/// This is longer than librdkafka's `socket.timeout.ms` of 60 s.
const OBSERVATION: Duration = Duration::from_secs(90);
const JAVA: &str = "request.timeout.ms=2000,metadata.max.age.ms=2000,reconnect.backoff.ms=1000,retry.backoff.max.ms=250,\
                    socket.connection.setup.timeout.ms=1000,socket.connection.setup.timeout.max.ms=2000";
const LIBRDKAFKA: &str =
    "socket.timeout.ms=2000,topic.metadata.refresh.interval.ms=2000,socket.connection.setup.timeout.ms=1000";

/// The brokers have a second listener, which HAProxy forwards to from the clients' host.
const BALANCED: &str = "listeners={listeners},BALANCED://{host}:9094\n\
    advertised.listeners=PLAINTEXT://{host}:9092,BALANCED://{balancer}:910{id}\n\
    listener.security.protocol.map=PLAINTEXT:PLAINTEXT,BALANCED:PLAINTEXT,CONTROLLER:PLAINTEXT\nzwirn.http.listen={host}:9404\n";
/// The leader of the first partition fails. Most clients use only that one.
const ASSIGNMENT: [[i32; 3]; 4] = [[LEADER, 1, 2], [1, 2, 3], [2, 3, 1], [3, 1, 2]];

#[derive(Clone, Copy, PartialEq)]
enum Setup {
    Defaults,
    ShortTimeouts,
    /// The client has connections to the healthy brokers too, which can close them.
    AllPartitions,
    /// Apache Kafka has no `/healthz`.
    LoadBalancer,
}

/// A client, its operation and its setup.
const CLIENTS: [(&str, &str, Setup); 17] = [
    ("java", "produce", Setup::Defaults),
    ("java", "produce", Setup::ShortTimeouts),
    ("java", "produce", Setup::LoadBalancer),
    ("java", "consume", Setup::Defaults),
    ("java", "consume", Setup::ShortTimeouts),
    ("java", "consume", Setup::LoadBalancer),
    ("java", "transact", Setup::Defaults),
    ("java", "transact", Setup::ShortTimeouts),
    ("java", "transact", Setup::LoadBalancer),
    ("librdkafka", "produce", Setup::Defaults),
    ("librdkafka", "produce", Setup::AllPartitions),
    ("librdkafka", "produce", Setup::ShortTimeouts),
    ("librdkafka", "produce", Setup::LoadBalancer),
    ("librdkafka", "consume", Setup::Defaults),
    ("librdkafka", "consume", Setup::AllPartitions),
    ("librdkafka", "consume", Setup::ShortTimeouts),
    ("librdkafka", "consume", Setup::LoadBalancer),
];

impl Setup {
    fn label(self) -> &'static str {
        match self {
            Setup::Defaults => "default settings",
            Setup::ShortTimeouts => "short timeouts",
            Setup::AllPartitions => "default settings, partitions on all brokers",
            Setup::LoadBalancer => "default settings, load balancer",
        }
    }

    fn args(self, client: &str) -> String {
        let bootstrap = if self == Setup::LoadBalancer { balancer_bootstrap() } else { testbed::bootstrap() };
        let partitions = if self == Setup::AllPartitions { ASSIGNMENT.len() } else { 1 };
        let short = if client == "java" { JAVA } else { LIBRDKAFKA };
        let settings = if self == Setup::ShortTimeouts { short } else { "" };
        format!("bootstrap={bootstrap} partitions={partitions} reported=0 settings={settings}")
    }
}

fn balancer_bootstrap() -> String {
    format!("{}:9092", address(network::CLIENTS))
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let mut rounds = 1;
    let sides = super::parse_numbers(args, USAGE, &mut [("--rounds", &mut rounds)])?;
    check_prerequisites().map_err(|missing| format!("the benchmark cannot run: {}", String::from(missing)))?;
    require(&["haproxy"])?;
    let env = super::environment(root)?;
    let install = |name| match clients::program(root, &env, name) {
        Ok(program) => Ok((name, program)),
        Err(clients::Failure::Skipped(missing)) => Err(String::from(missing)),
        Err(clients::Failure::Failed(error)) => Err(error),
    };
    let programs = [install("java")?, install("librdkafka")?];
    let clients = CLIENTS.map(|(client, operation, setup)| format!("{client}, {operation}, {}", setup.label()));
    let labels = [&["the cluster has a new leader".to_owned()][..], &clients].concat();
    super::measure_isolated(&env, "client-timeouts", args, |table| {
        let admin = Admin::new(root)?;
        for side in (0..rounds).flat_map(|_| &sides) {
            for (fault, vanishes) in [("frozen", false), ("vanished", true)] {
                for (label, cell) in labels.iter().zip(measure(&env, &admin, *side, &programs, vanishes)?) {
                    table.add_text(&format!("{}, {fault}", side.name()), label, &cell);
                }
            }
        }
        Ok(())
    })
}

fn start_cluster(env: &Env, side: Side) -> Result<(Testbed<'_>, Option<Running>), String> {
    let (balancer, has_balancer) = (address(network::CLIENTS), side == Side::Zwirn);
    let settings = if has_balancer { BALANCED.replace("{balancer}", &balancer.to_string()) } else { String::new() };
    let options = NodeOptions { settings, ..Default::default() };
    let testbed = Testbed::start_with(env, side, "client-timeouts", &[], INTERVAL, options)?;
    let backend =
        |id| Backend { bind: format!("{balancer}:910{id}"), address: format!("{}:9094", address(id)), http_port: 9404 };
    let haproxy = has_balancer.then(|| load_balancer::start(&testbed.dir, &balancer_bootstrap(), &NODES.map(backend)));
    Ok((testbed, haproxy.transpose()?))
}

/// Returns the time until the cluster has a new leader, followed by the longest operation of each client.
fn measure(
    env: &Env,
    admin: &Admin,
    side: Side,
    programs: &[(&str, Installed)],
    vanishes: bool,
) -> Result<Vec<String>, String> {
    let (testbed, haproxy) = start_cluster(env, side)?;
    ["produce", "consume", "transact"].into_iter().try_for_each(|topic| admin.create_topic(topic, &ASSIGNMENT, &[]))?;
    // The consumers read the records of a producer that never waits for an old leader.
    let source = Workload::produce(&testbed.monitor, "consume", 0, INTERVAL);
    let mut workers = Vec::new();
    for (index, (client, operation, setup)) in CLIENTS.into_iter().enumerate() {
        if setup == Setup::LoadBalancer && haproxy.is_none() {
            workers.push(None);
            continue;
        }
        let name = format!("{client}-{operation}-{index}");
        let args = format!(
            "name={name} topic={operation} deed={operation} parts=beats records=0 rate=1 {}",
            setup.args(client)
        );
        let (_, program) = programs.iter().find(|(name, _)| *name == client).expect("both clients are installed");
        let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
        let worker = Worker::start(&name, program.command(&args), &testbed.dir)?;
        wait_until(PATIENCE, &name, || expect(worker.count() > 0, || "it does not start".to_owned()))?;
        workers.push(Some(worker));
    }
    sleep(Duration::from_secs(3));
    let leaders = || ["produce-0", source.name()].map(|name| testbed.monitor.leader(name).unwrap_or(LEADER));
    expect(leaders() == [LEADER; 2], || "the leader has moved before the fault".to_owned())?;
    let (started, from_ms) = (Instant::now(), unix_ms());
    testbed.freeze(LEADER, true);
    let cut = if vanishes { Some(testbed.network.isolate(LEADER)?) } else { None };
    wait_until(PATIENCE, "a new leader", || expect(!leaders().contains(&LEADER), String::new))?;
    let (mut cells, elected_ms) = (vec![format!("{:.1} s", started.elapsed().as_secs_f64())], unix_ms());
    for worker in &workers {
        let Some(worker) = worker else {
            cells.push("not possible".to_owned());
            continue;
        };
        // An operation that begins after the election shows that the client has caught up.
        let has_resumed = || expect(worker.has_succeeded_since(elected_ms), String::new);
        let result = wait_until(OBSERVATION.saturating_sub(started.elapsed()), "", has_resumed);
        let lost = if worker.lost() > 0 { format!(" ({} failed)", worker.lost()) } else { String::new() };
        cells.push(match result {
            Ok(_) => format!("{:.1} s{lost}", worker.longest_ms(from_ms, unix_ms()) as f64 / 1e3),
            Err(_) => format!("over {} s", OBSERVATION.as_secs()),
        });
    }
    println!("{}: {}", side.name(), cells.join(", "));
    drop((workers, source, haproxy));
    cut.map_or(Ok(()), |cut| cut.end())?;
    testbed.remove();
    Ok(cells)
}

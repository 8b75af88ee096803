//! `cargo xtask bench client-timeouts`: how long real clients wait for a leader that is frozen or has vanished, with
//! their defaults and with the settings of docs/self-healing.md. All clients run at the same time on one partition.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use acceptance::clients::{self, install::Installed};
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::testbed::admin::Admin;
use acceptance::testbed::isolation::check_prerequisites;
use acceptance::testbed::workload::Workload;
use acceptance::testbed::{self, PATIENCE, Testbed};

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

/// A client, its operation and its settings.
const CLIENTS: [(&str, &str, &str); 8] = [
    ("java", "produce", ""),
    ("java", "produce", JAVA),
    ("java", "consume", ""),
    ("java", "consume", JAVA),
    ("librdkafka", "produce", ""),
    ("librdkafka", "produce", LIBRDKAFKA),
    ("librdkafka", "consume", ""),
    ("librdkafka", "consume", LIBRDKAFKA),
];

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let mut rounds = 1;
    let sides = super::parse_numbers(args, USAGE, &mut [("--rounds", &mut rounds)])?;
    check_prerequisites().map_err(|missing| format!("the benchmark cannot run: {}", String::from(missing)))?;
    let env = super::environment(root)?;
    let install = |name| match clients::program(root, &env, name) {
        Ok(program) => Ok((name, program)),
        Err(clients::Failure::Skipped(missing)) => Err(String::from(missing)),
        Err(clients::Failure::Failed(error)) => Err(error),
    };
    let programs = [install("java")?, install("librdkafka")?];
    let clients = CLIENTS.map(|(client, operation, settings)| {
        format!("{client}, {operation}, {}", if settings.is_empty() { "default settings" } else { "short timeouts" })
    });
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

/// Returns the time until the cluster has a new leader, followed by the longest operation of each client.
fn measure(
    env: &Env,
    admin: &Admin,
    side: Side,
    programs: &[(&str, Installed)],
    vanishes: bool,
) -> Result<Vec<String>, String> {
    let testbed = Testbed::start(env, side, "client-timeouts", &[], INTERVAL)?;
    // The consumers read the records of a producer that never waits for an old leader.
    ["produce", "consume"].into_iter().try_for_each(|topic| admin.create_topic(topic, &[[LEADER, 1, 2]], &[]))?;
    let source = Workload::produce(&testbed.monitor, "consume", 0, INTERVAL);
    let mut workers = Vec::new();
    for (index, (client, operation, settings)) in CLIENTS.into_iter().enumerate() {
        let (name, bootstrap) = (format!("{client}-{operation}-{index}"), testbed::bootstrap());
        let args = format!(
            "bootstrap={bootstrap} name={name} topic={operation} partitions=1 deed={operation} parts=beats records=0 \
             rate=1 settings={settings}"
        );
        let (_, program) = programs.iter().find(|(name, _)| *name == client).expect("both clients are installed");
        let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
        let worker = Worker::start(&name, program.command(&args), &testbed.dir)?;
        wait_until(PATIENCE, &name, || expect(worker.count() > 0, || "it does not start".to_owned()))?;
        workers.push(worker);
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
    drop((workers, source));
    cut.map_or(Ok(()), |cut| cut.end())?;
    testbed.remove();
    Ok(cells)
}

//! Tests the logic behind `zwirn why`. Each case injects one fault into a busy cluster, and the
//! events that the nodes have recorded must name it as the cause. [`everyday`] has the
//! trouble of clients and machines, and [`pairs`] has two faults at once.

mod everyday;
mod pairs;
mod scripts;

use broker::{Node, NodeStatus, PlantedFaults};
use chronicle::{Recording, Subject, diagnose, explain, merge};

use crate::client::TOPIC;
use crate::network::CLIENTS;
use crate::plan::{GROUP, Plan};
use crate::simulation::{self, NODES};
use crate::world::World;

/// Seeds whose workloads have consumer groups. The second flushes every record before it is
/// acknowledged, and the third reassigns partitions.
const SEED: u64 = 41;
const SEED_FLUSHED: u64 = 73;
const SEED_MOVES: u64 = 42;
/// This run leaves the timeouts at their defaults, so the controller evacuates brokers.
const SEED_EVACUATIONS: u64 = 37;
const STEADY_MS: i64 = 3_000;

/// The nodes that a case acts on: the partition's leader, one of its followers, and the active
/// controller.
#[derive(Clone, Copy)]
struct Roles {
    leader: i32,
    follower: i32,
    controller: i32,
}

struct Case {
    name: &'static str,
    seed: u64,
    fault: fn(&mut World, Roles),
    about: fn(Roles) -> Subject,
    /// Each text must appear in some sentence. `{leader}`, `{follower}` and `{controller}` stand
    /// for the node ids.
    expected: &'static [&'static str],
}

fn topic(_: Roles) -> Subject {
    Subject::Topic { topic: TOPIC.to_owned(), partition: Some(0), replicas: Vec::new() }
}

fn group(_: Roles) -> Subject {
    Subject::Group { group: GROUP.to_owned(), home: None }
}

fn set_disk_latency(world: &mut World, id: i32, ms: Option<i64>) {
    world.hosts.get_mut(&id).expect("a known host").slow_disk_ms = ms;
}

fn run_for(world: &mut World, ms: i64) {
    world.run_until(world.now.mono_ms + ms);
}

/// Runs the world until `subject` has had no event for longer than a rebalance can take, or for a minute.
fn run_until_quiet(world: &mut World, subject: &Subject) {
    for _ in 0..20 {
        let before = explanation(world, subject);
        run_for(world, STEADY_MS);
        if explanation(world, subject) == before {
            return;
        }
    }
}

fn explanation(world: &World, subject: &Subject) -> Vec<String> {
    lines(world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::recording).collect(), subject)
}

const CASES: &[Case] = &[
    Case {
        name: "a leader is killed",
        seed: SEED,
        fault: |world, roles| world.kill(roles.leader),
        about: topic,
        expected: &[
            "leads journal-0 instead of broker {leader}, which was fenced",
            "{leader} was fenced: its process had ended",
        ],
    },
    Case {
        name: "a follower is killed",
        seed: SEED,
        fault: |world, roles| world.kill(roles.follower),
        about: topic,
        expected: &["broker {follower} left the ISR of journal-0 because it was fenced", "its process had ended"],
    },
    Case {
        name: "a killed process is started again",
        seed: SEED,
        fault: |world, roles| {
            world.kill(roles.leader);
            run_for(world, 1_000);
            world.start(roles.leader);
        },
        about: topic,
        expected: &["node {leader} started; its previous process was killed", "broker {leader} was unfenced"],
    },
    Case {
        name: "the active controller is killed",
        seed: SEED,
        fault: |world, roles| world.kill(roles.controller),
        about: topic,
        expected: &["node {controller}, the active controller, went down", "became the active controller in epoch"],
    },
    Case {
        name: "a machine loses power",
        seed: SEED,
        fault: |world, roles| world.cut_power(roles.leader),
        about: topic,
        expected: &["{leader} was fenced: the controller had received no heartbeat from it for"],
    },
    Case {
        name: "a machine that lost power is back",
        seed: SEED,
        fault: |world, roles| {
            world.cut_power(roles.leader);
            run_for(world, 500);
            world.hosts.get_mut(&roles.leader).expect("a known host").is_powered = true;
            world.start(roles.leader);
        },
        about: topic,
        expected: &["node {leader} started; its previous process ended when the machine went down"],
    },
    Case {
        name: "a process is frozen and goes on",
        seed: SEED,
        fault: |world, roles| {
            world.pause(roles.follower, true);
            run_for(world, 8_000);
            world.pause(roles.follower, false);
        },
        about: topic,
        expected: &["node {follower} was paused for", "its process was paused or busy for"],
    },
    Case {
        name: "the active controller is frozen",
        seed: SEED,
        fault: |world, roles| world.pause(roles.controller, true),
        about: topic,
        expected: &["did not hear of node {controller}, the active controller, in time"],
    },
    Case {
        name: "two brokers cannot reach each other",
        seed: SEED,
        fault: |world, roles| world.net.cut(roles.leader, roles.follower),
        about: topic,
        expected: &[
            "broker {follower} left the ISR of journal-0: it had not caught up with the leader for",
            "the network between the two",
        ],
    },
    Case {
        name: "a broker is cut off from all others",
        seed: SEED,
        fault: |world, roles| {
            for other in (1..=NODES).filter(|id| *id != roles.follower) {
                world.net.cut(roles.follower, other);
            }
        },
        about: |roles| Subject::Broker(roles.follower),
        expected: &["{follower} was fenced: the controller had received no heartbeat from it for", "could not reach"],
    },
    Case {
        name: "the disk of a follower is slow",
        seed: SEED_FLUSHED,
        fault: |world, roles| {
            set_disk_latency(world, roles.follower, Some(4_000));
            run_for(world, 6_000);
            set_disk_latency(world, roles.follower, None);
        },
        about: topic,
        expected: &["broker {follower} left the ISR of journal-0", "its disk took 4.0 s for a write"],
    },
    Case {
        name: "the disk of the active controller is slow",
        seed: SEED,
        fault: |world, roles| {
            set_disk_latency(world, roles.controller, Some(2_500));
            run_for(world, 6_000);
            set_disk_latency(world, roles.controller, None);
        },
        about: |roles| Subject::Broker(roles.controller),
        expected: &["node {controller}'s disk took 2.5 s"],
    },
    Case {
        name: "a broker is stopped in order",
        seed: SEED,
        fault: |world, roles| world.stop(roles.leader),
        about: topic,
        expected: &[
            "instead of broker {leader}, which was shutting down",
            "{leader} was fenced: it was stopped cleanly",
        ],
    },
    Case {
        name: "a leader that was cut off comes back with records of its own",
        seed: SEED,
        fault: |world, roles| {
            // Clients can still reach it, and it appends their records.
            for other in (1..=NODES).filter(|id| *id != roles.leader) {
                world.net.cut(roles.leader, other);
            }
            run_for(world, 6_000);
            world.net.heal();
        },
        about: topic,
        expected: &["broker {leader} truncated its replica of journal-0 from offset", "has another history"],
    },
    Case {
        name: "members lose their coordinator's ear",
        seed: SEED,
        fault: |world, roles| {
            // A member that is cut off during a rebalance is removed for missing the rebalance, which is another cause.
            run_until_quiet(world, &group(roles));
            for id in 1..=NODES {
                world.net.cut(CLIENTS, id);
            }
        },
        about: group,
        expected: &["sent no heartbeat"],
    },
    Case {
        name: "two brokers find each other again",
        seed: SEED,
        fault: |world, roles| {
            world.net.cut(roles.leader, roles.follower);
            run_for(world, 5_000);
            world.net.heal();
        },
        about: topic,
        expected: &["broker {follower} left the ISR", "broker {follower} caught up and joined the ISR of journal-0"],
    },
    Case {
        name: "a leader is frozen and goes on",
        seed: SEED,
        fault: |world, roles| {
            world.pause(roles.leader, true);
            run_for(world, 8_000);
            world.pause(roles.leader, false);
        },
        about: topic,
        expected: &["instead of broker {leader}, which was fenced", "node {leader} was paused for"],
    },
    Case {
        name: "a broker that was stopped in order is back",
        seed: SEED,
        fault: |world, roles| {
            world.stop(roles.leader);
            run_for(world, 4_000);
            world.start(roles.leader);
        },
        about: topic,
        expected: &["node {leader} started.", "broker {leader} caught up and joined the ISR of journal-0"],
    },
    Case {
        name: "the active controller is stopped in order",
        seed: SEED,
        fault: |world, roles| world.stop(roles.controller),
        about: |roles| Subject::Broker(roles.controller),
        expected: &["{controller} was fenced: it was stopped cleanly", "became the active controller in epoch"],
    },
    Case {
        name: "the active controller is cut off from all others",
        seed: SEED,
        fault: |world, roles| {
            for other in (1..=NODES).filter(|id| *id != roles.controller) {
                world.net.cut(roles.controller, other);
            }
        },
        about: |roles| Subject::Broker(roles.controller),
        expected: &["did not hear of node {controller}, the active controller, in time"],
    },
    Case {
        name: "all processes are killed at once",
        seed: SEED_FLUSHED,
        fault: |world, _| {
            (1..=NODES).for_each(|id| world.kill(id));
            (1..=NODES).for_each(|id| world.start(id));
        },
        about: topic,
        expected: &[
            "node {leader} started; its previous process was killed",
            "node {follower} started; its previous process was killed",
        ],
    },
    Case {
        name: "a whole rack loses power",
        seed: SEED_FLUSHED,
        fault: |world, roles| {
            for id in [roles.leader, roles.follower] {
                world.cut_power(id);
            }
            run_for(world, 500);
            for id in [roles.leader, roles.follower] {
                world.hosts.get_mut(&id).expect("a known host").is_powered = true;
                world.start(id);
            }
        },
        about: topic,
        expected: &[
            "node {leader} started; its previous process ended when the machine went down",
            "node {follower} started; its previous process ended when the machine went down",
        ],
    },
    Case {
        name: "the disk of a leader is slow",
        seed: SEED_FLUSHED,
        fault: |world, roles| {
            set_disk_latency(world, roles.leader, Some(2_500));
            run_for(world, 6_000);
            set_disk_latency(world, roles.leader, None);
        },
        about: |roles| Subject::Broker(roles.leader),
        expected: &["node {leader}'s disk took 2.5 s"],
    },
    Case {
        name: "a frozen leader is evacuated and returns",
        seed: SEED_EVACUATIONS,
        fault: |world, roles| {
            world.pause(roles.leader, true);
            run_for(world, 4_000);
            world.pause(roles.leader, false);
            run_for(world, 3_000);
        },
        about: topic,
        expected: &[
            "instead of broker {leader}, which was evacuated: brokers",
            "had lost contact with it for",
            "broker {leader} has been well for",
        ],
    },
    Case {
        name: "a follower with a slow disk is evacuated",
        seed: SEED_EVACUATIONS,
        fault: |world, roles| set_disk_latency(world, roles.follower, Some(2_000)),
        about: topic,
        expected: &["broker {follower} left the ISR of journal-0 because it was evacuated", "saw a write wait"],
    },
    Case {
        name: "all disks are slow",
        seed: SEED_EVACUATIONS,
        fault: |world, _| {
            (1..=NODES).for_each(|id| set_disk_latency(world, id, Some(2_000)));
            run_for(world, 10_000);
        },
        about: |_| Subject::Everything,
        expected: &["the controller did not evacuate broker", "The disks of those brokers are slow too"],
    },
    Case {
        name: "partitions are moved",
        seed: SEED_MOVES,
        fault: |_, _| {},
        about: topic,
        expected: &["is being reassigned", "was reassigned to broker", "at the request of"],
    },
];

/// Runs the cases whose names contain `text`. Pairs of faults have no names, and run only if it is empty.
pub fn run_all(text: &str, is_printed: bool) -> bool {
    let mut results: Vec<bool> =
        CASES.iter().filter(|case| case.name.contains(text)).map(|case| run_case(case, is_printed)).collect();
    results.extend(everyday::run_all(text, is_printed));
    if text.is_empty() {
        results.extend(pairs::run_all(is_printed));
    }
    let explained = results.iter().filter(|is_explained| **is_explained).count();
    println!("{explained} of {} faults were explained", results.len());
    explained == results.len() && explained > 0
}

/// Returns what `zwirn why` prints: the history, and then the current problems.
fn lines(recordings: Vec<Recording>, subject: &Subject) -> Vec<String> {
    let seen = merge(recordings);
    let history =
        explain(&seen, subject).into_iter().map(|sentence| format!("{} {}", sentence.at_ms % 1_000_000, sentence.text));
    history.chain(diagnose(&seen, subject)).collect()
}

/// Returns whether the lines contain each expected text and no forbidden one, and prints them if not.
fn check(name: &str, lines: &[String], expected: &[String], forbidden: &[String], is_printed: bool) -> bool {
    let is_present = |text: &&String| lines.iter().any(|line| line.contains(*text));
    let missing: Vec<&String> = expected.iter().filter(|text| !is_present(text)).collect();
    let untrue: Vec<&String> = forbidden.iter().filter(is_present).collect();
    let is_right = missing.is_empty() && untrue.is_empty();
    if is_printed || !is_right {
        println!("\n{name}");
        lines.iter().for_each(|line| println!("  {line}"));
    }
    if !is_right {
        println!("  MISSING: {missing:?} FALSE: {untrue:?}");
    }
    is_right
}

fn run_case(case: &Case, is_printed: bool) -> bool {
    let mut world = World::new(case.seed, NODES, PlantedFaults::default());
    world.net.delay_ms = (0, 2);
    (1..=NODES).for_each(|id| world.start(id));
    Plan::of(case.seed).populate(&mut world);
    simulation::begin(&mut world);
    run_for(&mut world, STEADY_MS);
    let Some(roles) = roles(&world) else {
        println!("{}: there is no leader: {:?}", case.name, world.checkers.violations);
        return false;
    };
    (case.fault)(&mut world, roles);
    run_for(&mut world, 2 * STEADY_MS);
    let lines = explanation(&world, &(case.about)(roles));
    let names = [("{leader}", roles.leader), ("{follower}", roles.follower), ("{controller}", roles.controller)];
    let with_ids =
        |text: &&str| names.iter().fold((*text).to_owned(), |text, (name, id)| text.replace(name, &id.to_string()));
    let expected: Vec<String> = case.expected.iter().map(with_ids).collect();
    let name = format!(
        "{} (leader {}, follower {}, controller {})",
        case.name, roles.leader, roles.follower, roles.controller
    );
    world.checkers.violations.iter().for_each(|violation| println!("{name}: VIOLATION {violation}"));
    check(&name, &lines, &expected, &[], is_printed) && world.checkers.violations.is_empty()
}

fn roles(world: &World) -> Option<Roles> {
    let statuses: Vec<NodeStatus> =
        world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::status).collect();
    let leads = |status: &&NodeStatus| {
        let partitions = status.broker.iter().flat_map(|broker| &broker.partitions);
        partitions.into_iter().any(|p| p.topic == TOPIC && p.partition == 0 && p.is_leader)
    };
    let leader = statuses.iter().find(leads)?.node_id;
    let controller = statuses.iter().find(|status| status.active_controller)?.node_id;
    // Prefer a follower that is not the controller.
    let mut others = (1..=NODES).filter(|id| *id != leader);
    let follower = others.clone().find(|id| *id != controller).or_else(|| others.next())?;
    Some(Roles { leader, follower, controller })
}

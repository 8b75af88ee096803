//! Tests the logic behind `zwirn why`. Each case injects one fault into a busy cluster, and the
//! events that the nodes have recorded must name it as the cause.

use broker::{Node, NodeStatus, PlantedFaults};
use chronicle::{Subject, explain, merge};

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
        expected: &["node {follower} was paused for", "its process or machine was paused for"],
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
        fault: |world, _| {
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
        about: topic,
        expected: &["the controller did not evacuate broker", "The disks of those brokers are slow too"],
    },
    Case {
        name: "partitions are moved",
        seed: SEED_MOVES,
        fault: |_, _| {},
        about: topic,
        expected: &["was reassigned from broker", "at the request of"],
    },
];

pub fn run_all(is_printed: bool) -> bool {
    let missed = CASES.iter().filter(|case| !run_case(case, is_printed)).count();
    println!("{} of {} faults were explained", CASES.len() - missed, CASES.len());
    missed == 0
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
    let recordings = world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::recording);
    let seen = merge(recordings.collect());
    let sentences = explain(&seen, &(case.about)(roles));
    let names = [("{leader}", roles.leader), ("{follower}", roles.follower), ("{controller}", roles.controller)];
    let is_present = |expected: &&&str| {
        let expected =
            names.iter().fold((**expected).to_owned(), |text, (name, id)| text.replace(name, &id.to_string()));
        sentences.iter().any(|sentence| sentence.text.contains(&expected))
    };
    let missing: Vec<_> = case.expected.iter().filter(|expected| !is_present(expected)).collect();
    if is_printed || !missing.is_empty() {
        println!(
            "\n{} (leader {}, follower {}, controller {})",
            case.name, roles.leader, roles.follower, roles.controller
        );
        sentences.iter().for_each(|sentence| println!("  {} {}", sentence.at_ms % 1_000_000, sentence.text));
    }
    for violation in &world.checkers.violations {
        println!("  VIOLATION {violation}");
    }
    if !missing.is_empty() {
        println!("  MISSING: {missing:?}");
    }
    missing.is_empty() && world.checkers.violations.is_empty()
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

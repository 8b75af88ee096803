//! Injects two faults at once, into the active controller and another node. The explanation must name both causes, and must
//! not claim anything about a node that its fault does not make true.
//!
//! Three nodes lose their quorum, so nothing is committed until the faults end. Five nodes keep it, and evacuate or fence both brokers.

use broker::PlantedFaults;
use chronicle::Subject;

use super::{SEED_EVACUATIONS, SEED_FLUSHED, STEADY_MS, check, lines, run_for};
use crate::client::Role;
use crate::plan::Plan;
use crate::simulation;
use crate::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Stop,
    PowerLoss,
    Freeze,
    Isolation,
}
use Fault::*;

const FAULTS: [Fault; 5] = [Kill, Stop, PowerLoss, Freeze, Isolation];

/// Statements about the node `{}`, each with the faults that make it true.
const CLAIMS: &[(&str, &[Fault])] = &[
    ("broker {} was fenced: its process had ended", &[Kill, Stop]),
    ("broker {} was fenced: it was stopped cleanly", &[Stop]),
    ("broker {} was fenced: it was restarted", &[Kill, Stop, PowerLoss]),
    ("broker {} was fenced: it reported", &[]),
    ("broker {} came back with a new log directory", &[]),
    ("the controller evacuated broker {}:", &FAULTS),
    ("node {} was told to stop", &[Stop]),
    ("node {}, the active controller, gave up", &[Stop]),
    ("node {}, the active controller, went down", &[Kill, Stop]),
    ("node {}, the active controller, in time", &[Kill, PowerLoss, Freeze, Isolation]),
    ("node {} was paused", &[Freeze]),
    ("node {} started; its previous process was killed", &[Kill]),
    ("node {} started; its previous process ended when the machine", &[PowerLoss]),
];

impl Fault {
    fn inject(self, world: &mut World, id: i32) {
        match self {
            Kill => world.kill(id),
            Stop => world.stop(id),
            PowerLoss => world.cut_power(id),
            Freeze => world.pause(id, true),
            Isolation => {
                (1..=world.hosts.len() as i32).filter(|other| *other != id).for_each(|other| world.net.cut(id, other))
            }
        }
    }

    fn cause(self, is_controller: bool) -> &'static str {
        match self {
            Kill => "node {} started; its previous process was killed",
            Stop => "node {} was told to stop",
            PowerLoss => "node {} started; its previous process ended when the machine",
            Freeze => "node {} was paused",
            // The other nodes connect to the active controller, not the other way around.
            Isolation if is_controller => "could not reach node {} at",
            Isolation => "node {} could not reach",
        }
    }
}

/// Returns whether each combination was explained.
pub(super) fn run_all(is_printed: bool) -> Vec<bool> {
    let mut results = Vec::new();
    for (at, first) in FAULTS.into_iter().enumerate() {
        for second in &FAULTS[at..] {
            results.push(run(3, [first, *second], is_printed));
            results.push(run(5, [*second, first], is_printed));
        }
    }
    results
}

fn run(nodes: i32, faults: [Fault; 2], is_printed: bool) -> bool {
    let seed = if nodes == 3 { SEED_FLUSHED } else { SEED_EVACUATIONS };
    let mut world = World::new(seed, nodes, PlantedFaults::default());
    world.net.delay_ms = (0, 2);
    (1..=nodes).for_each(|id| world.start(id));
    Plan::of(seed).populate(&mut world);
    simulation::begin(&mut world);
    // The faults of nodes need partitions, but no load.
    for client in &mut world.clients {
        match &mut client.role {
            Role::Producer(producer) => producer.is_draining = true,
            Role::Transactor(transactor) => transactor.is_draining = true,
            Role::Worker(worker) => worker.is_draining = true,
            _ => {}
        }
    }
    run_for(&mut world, STEADY_MS);
    let statuses = world.hosts.values().filter_map(|host| Some(host.node.as_ref()?.status()));
    let controller =
        statuses.filter(|status| status.active_controller).map(|status| status.node_id).next().unwrap_or(1);
    let victims = [(controller, faults[0]), (controller % nodes + 1, faults[1])];
    victims.iter().for_each(|(id, fault)| fault.inject(&mut world, *id));
    run_for(&mut world, 3 * STEADY_MS);
    let explain = |world: &World| {
        let answering = world.hosts.values().filter(|host| !host.is_paused).filter_map(|host| host.node.as_ref());
        lines(answering.map(|node| node.recording()).collect(), &Subject::Everything)
    };
    let mut text = explain(&world);
    world.net.heal();
    for (id, _) in victims {
        world.restore(id);
    }
    run_for(&mut world, 2 * STEADY_MS);
    text.push("-- after the faults have ended --".to_owned());
    // A node that returns still waits for the controller that it knew, whatever has become of that one.
    text.extend(explain(&world).into_iter().filter(|line| !line.contains("started an election")));

    let about = |text: &str, id: i32| text.replace("{}", &id.to_string());
    let mut expected: Vec<String> =
        victims.iter().map(|(id, fault)| about(fault.cause(*id == controller), *id)).collect();
    let mut forbidden = vec!["cannot serve".to_owned(), "saw a write wait".to_owned()];
    let no_controller = "Now the cluster has no active controller".to_owned();
    if nodes == 3 {
        expected.push(no_controller)
    } else {
        forbidden.push(no_controller)
    }
    forbidden.extend((!faults.contains(&Isolation)).then(|| "check the network".to_owned()));
    for id in 1..=nodes {
        let is_true = |makers: &[Fault]| victims.iter().any(|(victim, fault)| *victim == id && makers.contains(fault));
        forbidden.extend(CLAIMS.iter().filter(|(_, makers)| !is_true(makers)).map(|(claim, _)| about(claim, id)));
    }
    let name = format!("{nodes} nodes with {victims:?}");
    world.checkers.violations.iter().for_each(|violation| println!("{name}: VIOLATION {violation}"));
    check(&name, &text, &expected, &forbidden, is_printed) && world.checkers.violations.is_empty()
}

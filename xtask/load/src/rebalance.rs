//! Measures the rebalances of one large group on each protocol: the time until every member has its assignment after
//! all join, after one leaves, and after one dies silently.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tools::client::{NewTopic, Resource};

use crate::Failure;
use crate::figures::{less, ms};
use crate::nodes::{Node, Nodes, PATIENCE};
use crate::{classic, consumer};

const TOPIC: &str = "bench-groups";
const MEMBERS: usize = 100;
const PARTITIONS: i32 = 1_000;
/// The shortest session timeout that brokers allow by default.
const SESSION_MS: i32 = 6_000;
/// Real clients use 3 s and 5 s, which would dominate the measurement.
const HEARTBEAT: Duration = Duration::from_millis(100);
const GROUP_KEY: i8 = 0;

const RUN: u8 = 0;
const LEAVE: u8 = 1;
const DIE: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Classic,
    Consumer,
}

/// A member's partition count, its generation or epoch, and when it got the assignment.
#[derive(Clone, Copy)]
struct MemberAssignment {
    generation: i32,
    partitions: usize,
    since: Instant,
}

#[derive(Default)]
struct View {
    members: BTreeMap<usize, MemberAssignment>,
    failure: Option<Failure>,
}

type Shared = Arc<Mutex<View>>;

pub fn run(nodes: &Nodes) -> Result<(), Failure> {
    let mut admin = nodes.admin()?;
    let topic =
        NewTopic { name: TOPIC.to_owned(), partitions: PARTITIONS, replication_factor: 1, ..Default::default() };
    admin.create_topic(&topic).map_err(|e| e.to_string())?;
    for protocol in [Protocol::Classic, Protocol::Consumer] {
        let name = if protocol == Protocol::Classic { "classic" } else { "consumer" };
        // The first round warms up the JVM and creates `__consumer_offsets`.
        for is_warm in [false, true] {
            let group = format!("rebalance-{name}-{is_warm}");
            let resource = Resource { kind: Resource::GROUP, name: group.clone() };
            let session = [("consumer.session.timeout.ms".to_owned(), SESSION_MS.to_string())];
            admin.alter_configs(&resource, &[], &session).map_err(|e| e.to_string())?;
            let node = coordinator(nodes, &group)?;
            one_group(&node, protocol, &group, is_warm.then_some(name))?;
        }
    }
    Ok(())
}

fn coordinator(nodes: &Nodes, group: &str) -> Result<Node, Failure> {
    let ids = nodes.coordinators(GROUP_KEY, &[group.to_owned()])?;
    nodes.get(*ids.first().ok_or("no coordinator")?).cloned()
}

/// Prints the figures under `name`, if one is given.
fn one_group(node: &Node, protocol: Protocol, group: &str, name: Option<&str>) -> Result<(), Failure> {
    let shared = Shared::default();
    let orders: Arc<Vec<AtomicU8>> = Arc::new((0..MEMBERS).map(|_| AtomicU8::new(RUN)).collect());
    let start = Instant::now();
    let mut threads: Vec<JoinHandle<()>> = Vec::new();
    for number in 0..MEMBERS {
        let (node, group) = (node.clone(), group.to_owned());
        let (shared, orders) = (Arc::clone(&shared), Arc::clone(&orders));
        threads.push(std::thread::spawn(move || {
            let order = || orders[number].load(Ordering::Relaxed);
            let lived = match protocol {
                Protocol::Classic => live_classic(&node, &group, number, &shared, &order),
                Protocol::Consumer => live_consumer(&node, &group, number, &shared, &order),
            };
            let mut view = shared.lock().expect("nobody panics with it");
            view.members.remove(&number);
            if let Err(failure) = lived {
                view.failure = Some(failure);
            }
        }));
    }
    let print = |what: &str, from: Instant, until: Instant| {
        if let Some(name) = name {
            let took = until.saturating_duration_since(from);
            less(&format!("{name}: {MEMBERS} members, {PARTITIONS} partitions, {what}"), "ms", ms(took));
        }
    };
    let settled = settle(&shared, MEMBERS, -1).map(|(generation, at)| {
        print("all join", start, at);
        generation
    });
    let after = settled.and_then(|generation| {
        let from = Instant::now();
        orders[0].store(LEAVE, Ordering::Relaxed);
        let (generation, at) = settle(&shared, MEMBERS - 1, generation)?;
        print("one leaves", from, at);
        if name.is_some() {
            let from = Instant::now();
            orders[1].store(DIE, Ordering::Relaxed);
            let (_, at) = settle(&shared, MEMBERS - 2, generation)?;
            print(&format!("one dies, session {} s", SESSION_MS / 1_000), from, at);
        }
        Ok(())
    });
    orders.iter().for_each(|order| order.store(LEAVE, Ordering::Relaxed));
    threads.into_iter().for_each(|thread| drop(thread.join()));
    after
}

/// Waits until `count` members share all partitions evenly in one generation later than `before`. Returns that
/// generation and the time at which it settled.
fn settle(shared: &Shared, count: usize, before: i32) -> Result<(i32, Instant), Failure> {
    let start = Instant::now();
    loop {
        {
            let view = shared.lock().expect("nobody panics with it");
            if let Some(failure) = &view.failure {
                return Err(failure.clone());
            }
            let holdings = || view.members.values();
            let generation = holdings().map(|h| h.generation).max().unwrap_or(-1);
            let is_one = holdings().all(|h| h.generation == generation) && generation > before;
            let dealt: usize = holdings().map(|h| h.partitions).sum();
            let is_even = holdings().all(|h| h.partitions <= (PARTITIONS as usize).div_ceil(count));
            if view.members.len() == count && is_one && is_even && dealt == PARTITIONS as usize {
                let at = holdings().map(|h| h.since).max().ok_or("no members")?;
                return Ok((generation, at));
            }
            if start.elapsed() > PATIENCE {
                return Err(format!(
                    "{} of {count} members, generation {generation}, {dealt} dealt",
                    view.members.len()
                ));
            }
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn publish(shared: &Shared, number: usize, generation: i32, partitions: usize) {
    let mut view = shared.lock().expect("nobody panics with it");
    let known = view.members.get(&number);
    if known.is_none_or(|known| (known.generation, known.partitions) != (generation, partitions)) {
        view.members.insert(number, MemberAssignment { generation, partitions, since: Instant::now() });
    }
}

fn live_classic(
    node: &Node,
    group: &str,
    number: usize,
    shared: &Shared,
    order: &dyn Fn() -> u8,
) -> Result<(), Failure> {
    let mut connection = node.open()?;
    let mut member = classic::Member::new(group, SESSION_MS);
    loop {
        let partitions = member.join(&mut connection, TOPIC, PARTITIONS)?;
        publish(shared, number, member.generation, partitions);
        loop {
            std::thread::sleep(HEARTBEAT);
            match order() {
                RUN => {}
                LEAVE => return member.leave(&mut connection),
                _ => return Ok(()),
            }
            if !member.heartbeat(&mut connection)? {
                break;
            }
        }
    }
}

fn live_consumer(
    node: &Node,
    group: &str,
    number: usize,
    shared: &Shared,
    order: &dyn Fn() -> u8,
) -> Result<(), Failure> {
    let mut connection = node.open()?;
    let mut member = consumer::Member::new(group, format!("{group}-{number}"));
    loop {
        member.heartbeat(&mut connection, TOPIC)?;
        publish(shared, number, member.epoch, member.owned());
        std::thread::sleep(HEARTBEAT);
        match order() {
            RUN => {}
            LEAVE => return member.leave(&mut connection),
            _ => return Ok(()),
        }
    }
}

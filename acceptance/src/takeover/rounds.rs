//! The scenarios of a takeover: a roll to Zwirn and back, or a long run as a mixed cluster.

use std::time::{Duration, Instant};

use super::field::{End, Field};
use super::shape::Shape;
use super::{Ground, RoundResult};
use crate::env::Side;
use crate::jars::Kafka;

pub struct Round {
    pub name: &'static str,
    shape: Shape,
    /// Apache Kafka starts with an authorizer and gets its ACLs, and has the authorizer again at the end.
    has_acls: bool,
    course: Course,
}

enum Course {
    /// One node changes to Zwirn and back.
    Short,
    /// All nodes change to Zwirn and back.
    Roll,
    /// All nodes change to Zwirn and back, and each implementation rebuilds a replica from remote storage.
    Tiered,
    /// The last JVM stops several times while it coordinates all transactions.
    LastCoordinator,
    /// Random steps run for this long.
    Wander(Duration),
}

const TOGETHER: Shape =
    Shape { is_apart: false, is_dynamic: false, has_two_dirs: false, is_secured: false, is_tiered: false };
const TOGETHER_DYNAMIC: Shape = Shape { is_dynamic: true, has_two_dirs: true, ..TOGETHER };
const APART: Shape = Shape { is_apart: true, has_two_dirs: true, ..TOGETHER };
const SECURED: Shape = Shape { is_secured: true, ..TOGETHER };
const APART_DYNAMIC: Shape = Shape { is_apart: true, is_dynamic: true, ..TOGETHER };

const AUTHORIZER: [&str; 6] = [
    "--override",
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "--override",
    "super.users=User:ANONYMOUS",
    "--override",
    "allow.everyone.if.no.acl.found=true",
];

impl Round {
    pub fn all(minutes: u64) -> Vec<Round> {
        let long = Duration::from_secs(60 * minutes);
        let round = |name, shape, course| Round { name, shape, has_acls: false, course };
        vec![
            Round { name: "roll", shape: TOGETHER, has_acls: true, course: Course::Roll },
            round("roll-secured", SECURED, Course::Roll),
            round("roll-dynamic", TOGETHER_DYNAMIC, Course::Roll),
            round("roll-apart", APART, Course::Roll),
            round("roll-apart-dynamic", APART_DYNAMIC, Course::Roll),
            Round::tiered(),
            round("last-coordinator", TOGETHER, Course::LastCoordinator),
            round("mixed", TOGETHER, Course::Wander(long)),
            round("mixed-dynamic", TOGETHER_DYNAMIC, Course::Wander(long)),
            round("mixed-apart", APART, Course::Wander(long)),
        ]
    }

    pub fn short() -> Round {
        Round { name: "short", shape: TOGETHER, has_acls: false, course: Course::Short }
    }

    pub fn tiered() -> Round {
        Round { name: "tiered", shape: Shape { is_tiered: true, ..TOGETHER }, has_acls: false, course: Course::Tiered }
    }

    /// Tiered topics get their small segments from `internal.segment.bytes`, which Kafka has had since 4.1.
    pub fn supports(&self, kafka: &Kafka) -> bool {
        !self.shape.is_tiered || kafka.is_at_least(4, 1)
    }

    pub fn play(&self, ground: &Ground, seed: u64, told: &mut RoundResult) {
        let before = told.findings.len();
        if let Err(why) = self.try_play(ground, seed, told) {
            told.findings.insert(before, why);
        }
    }

    fn try_play(&self, ground: &Ground, seed: u64, told: &mut RoundResult) -> Result<(), String> {
        let mut field = Field::begin(ground, self.shape, self.name, seed, told)?;
        let played = self.run(&mut field);
        if played.is_err() {
            // After a failure, the logs of clients and nodes are needed most.
            let found = field.ask("findings").unwrap_or_default();
            found.lines().for_each(|line| field.finding(format!("client: {line}")));
            field.tell_logs();
            return played;
        }
        field.end()
    }

    fn run(&self, field: &mut Field<'_>) -> Result<(), String> {
        let acls = if self.has_acls { Some(make_acls(field)?) } else { None };
        field.start()?;
        match self.course {
            Course::Short => short(field)?,
            Course::Roll => roll(field)?,
            Course::Tiered => super::tiered::roll(field)?,
            Course::LastCoordinator => stop_last_coordinator(field)?,
            Course::Wander(long) => wander(field, long)?,
        }
        if let Some(acls) = acls {
            field.stop_all()?;
            field.start_all(&AUTHORIZER)?;
            field.settle()?;
            let now = field.ask("acls")?;
            if acls != now {
                field.finding(format!("ACLs were\n{acls}and are\n{now}"));
            }
        }
        Ok(())
    }
}

/// Only a cluster with an authorizer accepts ACLs. Zwirn keeps them without one.
fn make_acls(field: &mut Field<'_>) -> Result<String, String> {
    field.start_all(&AUTHORIZER)?;
    let acls = field.ask("acls make")?;
    field.stop_all()?;
    if acls.lines().count() == 5 { Ok(acls) } else { Err(format!("five ACLs were made, there are\n{acls}")) }
}

fn short(field: &mut Field<'_>) -> Result<(), String> {
    turn(field, 1, Side::Zwirn, End::Stop)?;
    field.step("node 1 is killed and comes back", |field| again(field, 1))?;
    turn(field, 1, Side::Kafka, End::Stop)
}

/// Zwirn's nodes take over faster than the JVM resigns, which must fail no producer.
fn stop_last_coordinator(field: &mut Field<'_>) -> Result<(), String> {
    field.ask("more-payers")?;
    [1, 2].into_iter().try_for_each(|id| turn(field, id, Side::Zwirn, End::Stop))?;
    for _ in 0..6 {
        field.ask("coordinate-at-third")?;
        // The producers need time to find their new coordinator.
        std::thread::sleep(Duration::from_secs(3));
        turn(field, 3, Side::Kafka, End::Stop)?;
    }
    Ok(())
}

/// Changes each node in turn. The active controller goes last on the way to Zwirn and first on the way back, so that
/// both implementations are active for a while. Every other step also kills a node.
fn roll(field: &mut Field<'_>) -> Result<(), String> {
    for side in [Side::Zwirn, Side::Kafka] {
        loop {
            let open: Vec<i32> = field.shape.nodes().into_iter().filter(|id| field.side(*id) != side).collect();
            if open.is_empty() {
                break;
            }
            let active = field.active_controller()?;
            let wanted = |id: &&i32| (**id == active) == (side == Side::Kafka);
            let id = *open.iter().find(wanted).unwrap_or(&open[0]);
            let end = field.random.end();
            if field.random.below(2) == 0 {
                turn(field, id, side, end)?;
            } else {
                turn_and_kill(field, id, side, end)?;
            }
        }
        field.ask(&format!("change {side:?}"))?;
        field.step(&format!("the active controller is killed among {side:?}"), |field| {
            let active = field.active_controller()?;
            again(field, active)
        })?;
    }
    Ok(())
}

/// Stops a node and starts the other implementation on its directories.
pub fn turn(field: &mut Field<'_>, id: i32, side: Side, end: End) -> Result<(), String> {
    field.step(&format!("after {end:?} node {id} is {side:?}"), |field| {
        field.end_node(id, end)?;
        field.take_over(id, side)?;
        field.wait_for_node(id)
    })
}

/// As [`turn`], and a random node is killed and restarted meanwhile.
fn turn_and_kill(field: &mut Field<'_>, id: i32, side: Side, end: End) -> Result<(), String> {
    let nodes = field.shape.nodes();
    let victim = field.random.one_of(&nodes);
    let wait = Duration::from_millis(field.random.below(6_000) as u64);
    let what = format!(
        "after {end:?} node {id} is {side:?}, and {:.1} s later node {victim} ({:?}) is killed",
        wait.as_secs_f64(),
        if victim == id { side } else { field.side(victim) }
    );
    field.step(&what, |field| {
        field.end_node(id, end)?;
        field.take_over(id, side)?;
        std::thread::sleep(wait);
        again(field, victim)?;
        field.wait_for_node(id)
    })
}

/// Kills a node and restarts the same implementation.
pub fn again(field: &mut Field<'_>, id: i32) -> Result<(), String> {
    field.end_node(id, End::Kill)?;
    field.start_node(id, field.side(id))?;
    field.wait_for_node(id)
}

/// The possible steps. Each runs once before any runs again.
const CARDS: u32 = 9;

/// Runs a mixed cluster through all kinds of steps.
fn wander(field: &mut Field<'_>, long: Duration) -> Result<(), String> {
    let until = Instant::now() + long;
    // From here on, the cluster has at least one node of each implementation.
    let nodes = field.shape.nodes();
    let first = field.random.one_of(&nodes[..3]);
    turn(field, first, Side::Zwirn, End::Stop)?;
    for broker in field.brokers().into_iter().filter(|id| *id > 4) {
        turn(field, broker, Side::Zwirn, End::Kill)?;
    }
    let mut number = 0;
    let mut deck = Vec::new();
    while Instant::now() < until {
        if deck.is_empty() {
            deck.extend(0..CARDS);
        }
        let card = deck.swap_remove(field.random.below(deck.len()));
        let id = field.random.one_of(&nodes);
        match card {
            0 | 1 => {
                let end = field.random.end();
                turn(field, id, field.side(id).other(), end)?;
            }
            2 => {
                let what = format!("node {id} ({:?}) is killed and comes back", field.side(id));
                field.step(&what, |field| again(field, id))?;
            }
            3 => field.killed_in_office(Side::Zwirn)?,
            4 => field.killed_in_office(Side::Kafka)?,
            5 => field.moved()?,
            6 => field.forgets(id)?,
            7 => field.diverges()?,
            _ => {
                number += 1;
                field.step("topics come and go, leaders move", |field| {
                    field.ask(&format!("change {number}"))?;
                    field.ask("elect").map(drop)
                })?;
            }
        }
    }
    Ok(())
}

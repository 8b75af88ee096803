//! The damage pairs: what the log holds × a fault on each of two replicas × the order of stops, starts and pauses.
//!
//! The [`judge`] makes each replica the leader in turn, and compares what clients get from it with a [`model`]. If each record
//! has an intact copy, the cluster must also heal without an operator. Otherwise only the records without a copy are excused.
//!
//! A name such as `Plain rf2 FlippedRecord@Late+NoMiddleSegment@Early running reader:` has the log's content, its replication
//! factor, the faults of the leader (broker 1) and of broker 2, and the [`Schedule`].

mod case;
pub mod clients;
mod faults;
mod judge;
mod model;
mod writer;

use std::cell::LazyCell;
use std::fmt;

use super::Cases;
use super::rig::Stop;
use case::Fixture;
use faults::{Fault, Place};
use writer::Content;

/// Two different faults run under one in this many schedules, in rotation. Equal and single faults run under all.
const SCHEDULE_STRIDE: usize = 5;

/// The way in which a case finds the damage that a start does not notice.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Discovery {
    /// The scrub runs all the time.
    Scrub,
    /// The scrub is off until a consumer has read the log.
    Reader,
    /// Compaction, `delete.retention.ms` and retention run before that consumer.
    Late,
}

/// An operator runs this operation while one of two replicas is down.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    /// Broker 3 is to replace it. The reassignment begins before the other replica has started.
    Replace,
    /// It is to be removed. The reassignment begins after the other replica's scrub.
    Remove,
    /// The other replica moves to its second log directory.
    Move,
}

#[derive(Clone, Copy)]
struct Schedule {
    /// How brokers 1 and 2 stop. Without this, a broker restarts cleanly if its fault needs that, and otherwise keeps running.
    stop: Option<Stop>,
    /// The broker that starts first.
    first: i32,
    /// The broker that stays down for a while.
    down: Option<i32>,
    operation: Option<Operation>,
    /// How long the controller pauses when the last broker starts.
    pause_ms: i64,
    discovery: Discovery,
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.stop {
            Some(Stop::Clean) => write!(f, "stopped {}-first", self.first)?,
            Some(_) => write!(f, "killed {}-first", self.first)?,
            None => write!(f, "running")?,
        }
        if let Some(id) = self.down {
            write!(f, " {id}-down")?;
        }
        f.write_str(match self.operation {
            Some(Operation::Replace) => " replaced",
            Some(Operation::Remove) => " removed",
            Some(Operation::Move) => " move",
            None => "",
        })?;
        if self.pause_ms > 0 {
            write!(f, " pause-{}s", self.pause_ms / 1000)?;
        }
        f.write_str(match self.discovery {
            Discovery::Scrub => " scrub",
            Discovery::Reader => " reader",
            Discovery::Late => " late",
        })
    }
}

fn schedules(replication_factor: i32) -> Vec<Schedule> {
    let running =
        Schedule { stop: None, first: 1, down: None, operation: None, pause_ms: 0, discovery: Discovery::Scrub };
    let [stopped, killed] = [Stop::Clean, Stop::Kill].map(|stop| Schedule { stop: Some(stop), ..running });
    let late = Schedule { discovery: Discovery::Late, ..running };
    match replication_factor {
        1 => vec![running, stopped, killed, late],
        2 => vec![
            running,
            stopped,
            killed,
            late,
            Schedule { first: 2, ..stopped },
            Schedule { discovery: Discovery::Reader, ..running },
            Schedule { down: Some(2), ..stopped },
            Schedule { first: 2, ..killed },
            Schedule { pause_ms: 6_000, ..stopped },
            Schedule { first: 2, down: Some(1), ..killed },
            Schedule { discovery: Discovery::Late, ..stopped },
            Schedule { pause_ms: 2_000, ..running },
            Schedule { down: Some(2), operation: Some(Operation::Replace), ..stopped },
            Schedule { down: Some(2), operation: Some(Operation::Remove), ..stopped },
            Schedule { down: Some(2), operation: Some(Operation::Move), ..stopped },
            Schedule { first: 2, down: Some(1), operation: Some(Operation::Replace), ..killed },
        ],
        _ => vec![
            Schedule { down: Some(3), pause_ms: 2_000, ..running },
            Schedule { down: Some(3), ..stopped },
            Schedule { first: 2, discovery: Discovery::Late, ..killed },
        ],
    }
}

fn pairs(content: Content, replication_factor: i32) -> Vec<[(Fault, Place); 2]> {
    let faults = || Fault::ALL.into_iter().filter(move |fault| fault.applies_to(content));
    let mut pairs = Vec::new();
    for (first, second) in faults().flat_map(|first| faults().map(move |second| (first, second))) {
        // No replica would know that the log was longer.
        let is_end_lost = match replication_factor {
            1 => first.loses_log_end(),
            2 => first.loses_log_end() && second.loses_log_end(),
            _ => false,
        };
        if is_end_lost || (replication_factor == 1 && second != Fault::None) {
            continue;
        }
        pairs.push([(first, Place::Late), (second, Place::Early)]);
        if first.has_place() && second.has_place() {
            pairs.push([(first, Place::Late), (second, Place::Late)]);
        }
        let is_single = first == Fault::None || second == Fault::None;
        if (first.has_place() || second.has_place()) && (is_single || first == second) {
            pairs.push([(first, Place::Early), (second, Place::Late)]);
        }
    }
    pairs
}

fn name_of((fault, place): (Fault, Place)) -> String {
    if fault.has_place() { format!("{fault:?}@{place:?}") } else { format!("{fault:?}") }
}

pub fn run(cases: &mut Cases<'_>) {
    for (content, replication_factor) in Content::ALL.into_iter().flat_map(|content| [1, 2, 3].map(|n| (content, n))) {
        let fixture = LazyCell::new(|| Fixture::new(content, replication_factor));
        for (number, faults) in pairs(content, replication_factor).into_iter().enumerate() {
            let [first, second] = faults.map(|(fault, _)| fault);
            let is_basic = first == second || first == Fault::None || second == Fault::None;
            let prefix = format!("{content:?} rf{replication_factor} {}+{}", name_of(faults[0]), name_of(faults[1]));
            for (turn, schedule) in (number..).zip(schedules(replication_factor)) {
                if is_basic || turn % SCHEDULE_STRIDE == 0 {
                    cases(&format!("{prefix} {schedule}:"), &|| fixture.run(faults, schedule));
                }
            }
        }
    }
}

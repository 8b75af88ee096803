//! Kills a broker that coordinates a third of the groups, and measures the time until a commit and a heartbeat succeed
//! on the new coordinators. This includes the time to load the groups.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use protocol::error::ErrorCode;
use tools::client::Connection;

use crate::Failure;
use crate::figures::{less, ms};
use crate::idle::{GROUP_KEY, Group, Share, TOPIC};
use crate::nodes::{Nodes, PATIENCE, find_coordinators};

/// This many groups cover most of the killed coordinator's partitions.
const PROBES: usize = 60;
const PAUSE: Duration = Duration::from_millis(2);

pub fn run(nodes: &Nodes, shares: &[Share]) -> Result<(), Failure> {
    let victim = &shares.first().ok_or("no groups")?.node;
    let its = shares.iter().filter(|share| share.node.id == victim.id).flat_map(|share| &share.groups);
    let mut left: Vec<Group> = its.take(PROBES).map(copy).collect();
    let rest = nodes.without(victim.id);
    let mut connections: BTreeMap<i32, Connection> = BTreeMap::new();
    for node in &rest.all {
        connections.insert(node.id, node.open()?);
    }
    let start = Instant::now();
    victim.kill()?;
    let mut took: Vec<Duration> = Vec::new();
    while !left.is_empty() {
        let names: Vec<String> = left.iter().map(|group| group.name().to_owned()).collect();
        let asked = connections.values_mut().next().ok_or("no connections")?;
        let found = find_coordinators(asked, GROUP_KEY, &names)?;
        let mut again = Vec::new();
        for (mut group, coordinator) in left.into_iter().zip(found) {
            let served = match coordinator.and_then(|id| connections.get_mut(&id)) {
                Some(connection) => serves(&mut group, connection)?,
                None => false,
            };
            match served {
                true => took.push(start.elapsed()),
                false => again.push(group),
            }
        }
        left = again;
        if start.elapsed() > PATIENCE {
            return Err(format!("{} groups have no coordinator {PATIENCE:?} after the last one died", left.len()));
        }
        std::thread::sleep(PAUSE);
    }
    let of = |index: usize| took.get(index).map_or(f64::NAN, |time| ms(*time));
    less("coordinator killed: commit and heartbeat, first group", "ms", of(0));
    less(
        &format!("coordinator killed: commit and heartbeat, last of {PROBES}"),
        "ms",
        of(took.len().saturating_sub(1)),
    );
    Ok(())
}

fn copy(group: &Group) -> Group {
    match group {
        Group::Classic(member) => Group::Classic(member.clone()),
        Group::Consumer(member) => Group::Consumer(member.clone()),
    }
}

fn serves(group: &mut Group, connection: &mut Connection) -> Result<bool, Failure> {
    match group.commit(connection, TOPIC, 0)? {
        ErrorCode::None => group.heartbeat(connection).map(|()| true),
        code if code.is_retriable() => Ok(false),
        code => Err(format!("commit of {}: {}", group.name(), code.name())),
    }
}

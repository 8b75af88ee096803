//! Simulates many idle clients: open connections, and empty groups with one committed offset each. The connections are
//! held until the process ends, and are reopened when a node restarts.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use protocol::error::ErrorCode;
use tools::client::{Connection, Security};

use crate::Failure;
use crate::classic::Member;
use crate::figures::less;
use crate::idle::{GROUP_KEY, Group};
use crate::nodes::{CLIENT_ID, Node, Nodes, PATIENCE, is_early};

/// The interval of the check for closed connections.
const TICK: Duration = Duration::from_millis(200);

pub fn run(nodes: &Nodes, topic: &str, connections: usize, groups: usize) -> Result<(), Failure> {
    let start = Instant::now();
    commit(nodes, topic, groups)?;
    less("groups: an offset committed for each", "s", start.elapsed().as_secs_f64());
    let before_kb = nodes.rss_sum_kb()?;
    let all = |i: usize| nodes.all[i % nodes.all.len()].clone();
    let mut held: Vec<(Node, TcpStream)> = Vec::with_capacity(connections);
    for node in (0..connections).map(all) {
        let stream = open(&node)?;
        held.push((node, stream));
    }
    less("memory of a connection at rest", "KB", (nodes.rss_sum_kb()? - before_kb) / connections.max(1) as f64);
    loop {
        std::thread::sleep(TICK);
        let mut away = Vec::new();
        for (node, stream) in &mut held {
            if !away.contains(&node.id) && has_ended(stream) {
                match open(node) {
                    Ok(new) => *stream = new,
                    Err(_) => away.push(node.id),
                }
            }
        }
    }
}

/// Opens a connection that exchanges ApiVersions and then stays idle.
fn open(node: &Node) -> Result<TcpStream, Failure> {
    let address = (node.address.host.as_str(), node.address.port);
    let stream = TcpStream::connect(address).map_err(|e| format!("{}: {e}", node.address))?;
    let kept = stream.try_clone().map_err(|e| e.to_string())?;
    Connection::greet(stream, &node.address, None, CLIENT_ID, Instant::now() + PATIENCE, &Security::default())
        .map_err(|e| e.to_string())?;
    kept.set_nonblocking(true).map_err(|e| e.to_string())?;
    Ok(kept)
}

fn has_ended(stream: &TcpStream) -> bool {
    match stream.peek(&mut [0]) {
        Ok(count) => count == 0,
        Err(error) => error.kind() != ErrorKind::WouldBlock,
    }
}

fn commit(nodes: &Nodes, topic: &str, groups: usize) -> Result<(), Failure> {
    let names: Vec<String> = (0..groups).map(|i| format!("held-{i}")).collect();
    let coordinators = nodes.coordinators(GROUP_KEY, &names)?;
    for node in &nodes.all {
        let mut connection = node.open()?;
        for (name, _) in names.iter().zip(&coordinators).filter(|(_, coordinator)| **coordinator == node.id) {
            // It never joins, so that the group has an offset and no member.
            let (group, since) = (Group::Classic(Member::new(name, 0)), Instant::now());
            loop {
                match group.commit(&mut connection, topic, 0)? {
                    ErrorCode::None => break,
                    code if is_early(code, since) => {}
                    code => return Err(format!("commit of {name}: {}", code.name())),
                }
            }
        }
    }
    Ok(())
}

//! Polls the metadata of every node on its own connection, so that a silent node does not delay what the others know.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use super::{NODES, connect, lock};
use crate::env::expect;
use crate::wire::{self, Reader};

const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionState {
    pub leader: i32,
    pub leader_epoch: i32,
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
}

/// The keys are names such as `topic-0`.
pub type Partitions = BTreeMap<String, PartitionState>;

struct View {
    requested: Instant,
    brokers: usize,
    partitions: Partitions,
}

pub struct Monitor {
    views: Mutex<BTreeMap<i32, Result<View, String>>>,
}

impl Monitor {
    /// The polling ends when the monitor is dropped.
    pub fn start(interval: Duration) -> Arc<Monitor> {
        let monitor = Arc::new(Monitor { views: Mutex::default() });
        for id in NODES {
            let monitor = Arc::downgrade(&monitor);
            std::thread::spawn(move || poll(&monitor, id, interval));
        }
        monitor
    }

    /// Returns the newest state that any node reports. Within a leader epoch, the smallest ISR counts.
    pub fn partition(&self, name: &str) -> Option<PartitionState> {
        let views = lock(&self.views);
        let states = views.values().flatten().filter_map(|view| view.partitions.get(name));
        states.max_by_key(|state| (state.leader_epoch, std::cmp::Reverse(state.isr.len()))).cloned()
    }

    pub fn leader(&self, name: &str) -> Option<i32> {
        self.partition(name).map(|state| state.leader).filter(|leader| NODES.contains(leader))
    }

    /// Succeeds if a node has answered a request that was sent after `since`, and is in sync for all of its replicas.
    pub fn check_in_sync(&self, id: i32, since: Instant) -> Result<(), String> {
        let views = lock(&self.views);
        let view = views.get(&id).and_then(|view| view.as_ref().ok()).filter(|view| view.requested >= since);
        let is_in_sync = |state: &PartitionState| state.isr.contains(&id) || !state.replicas.contains(&id);
        expect(view.is_some_and(|view| view.partitions.values().all(is_in_sync)), || {
            format!("node {id} is not in sync")
        })
    }

    /// Succeeds if every node has answered a request that was sent after `since`, all agree, all brokers are unfenced,
    /// and each partition has a leader and three replicas in sync.
    pub fn healthy_view(&self, since: Instant) -> Result<Partitions, String> {
        let views = lock(&self.views);
        let mut agreed: Option<&Partitions> = None;
        for id in NODES {
            let view = views.get(&id).ok_or("a node has not been asked yet")?.as_ref()?;
            expect(view.requested >= since, || format!("node {id} does not answer"))?;
            expect(view.brokers == NODES.len(), || format!("node {id} knows only {} brokers", view.brokers))?;
            for (name, state) in &view.partitions {
                let is_healthy = state.leader > 0 && state.replicas.len() == 3 && state.isr.len() == 3;
                expect(is_healthy, || format!("node {id} reports {name} as {state:?}"))?;
            }
            let first = *agreed.get_or_insert(&view.partitions);
            expect(*first == view.partitions, || format!("nodes 1 and {id} report different metadata"))?;
        }
        Ok(agreed.cloned().unwrap_or_default())
    }
}

fn poll(monitor: &Weak<Monitor>, id: i32, interval: Duration) {
    let mut connection = None;
    loop {
        let view = connection.take().map_or_else(|| connect(id, TIMEOUT), Ok).and_then(|mut stream| {
            let view = request_view(&mut stream).map_err(|e| format!("node {id} does not answer: {e}"))?;
            connection = Some(stream);
            Ok(view)
        });
        match monitor.upgrade() {
            Some(monitor) => drop(lock(&monitor.views).insert(id, view)),
            None => return,
        }
        std::thread::sleep(interval);
    }
}

/// Sends Metadata version 7 for all topics.
fn request_view(stream: &mut TcpStream) -> Result<View, String> {
    let requested = Instant::now();
    wire::send(stream, 3, 7, &[0xff, 0xff, 0xff, 0xff, 0])?;
    let response = wire::receive(stream)?;
    let mut reader = Reader { bytes: &response };
    let (_throttle, brokers) = (reader.i32()?, reader.i32()? as usize);
    for _ in 0..brokers {
        let (_id, _host, _port, _rack) = (reader.i32()?, reader.string()?, reader.i32()?, reader.string()?);
    }
    let (_cluster, _controller) = (reader.string()?, reader.i32()?);
    let mut partitions = Partitions::new();
    for _ in 0..reader.i32()? {
        let (_error, topic, _is_internal) = (reader.take(2)?, reader.string()?, reader.take(1)?);
        for _ in 0..reader.i32()? {
            let (_error, index, leader, leader_epoch) = (reader.take(2)?, reader.i32()?, reader.i32()?, reader.i32()?);
            let (replicas, isr, _offline) = (reader.ids()?, reader.ids()?, reader.ids()?);
            partitions.insert(format!("{topic}-{index}"), PartitionState { leader, leader_epoch, replicas, isr });
        }
    }
    Ok(View { requested, brokers, partitions })
}

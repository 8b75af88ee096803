//! The simulated network. Connections behave like TCP: data arrives late or not at all, but never
//! out of order.
//!
//! During a partition between two hosts all data waits, as if it were retransmitted. A process that
//! exits closes its connections. A host that loses power does not, and resets them when data
//! arrives after its restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use broker::{ConnId, LinkId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PipeId(pub u64);

/// A node id, or [`CLIENTS`] for the host on which all clients run.
pub type Machine = i32;
pub const CLIENTS: Machine = 0;

pub const CLIENT_PORT: u16 = 9092;
pub const CONTROLLER_PORT: u16 = 9093;
/// The inter-broker listener in runs with SASL.
pub const INTERNAL_PORT: u16 = 9094;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// A connection that a node opened.
    Link {
        node: i32,
        incarnation: u32,
        link: LinkId,
    },
    /// A connection that a node accepted.
    Conn {
        node: i32,
        incarnation: u32,
        conn: ConnId,
    },
    Client {
        client: usize,
    },
}

impl End {
    pub fn machine(&self) -> Machine {
        match self {
            End::Link { node, .. } | End::Conn { node, .. } => *node,
            End::Client { .. } => CLIENTS,
        }
    }
}

pub enum Item {
    /// The connection is established.
    Up,
    /// No process listens on the port.
    Refused,
    /// A frame without its length prefix.
    Frame(Vec<u8>),
    /// The other side has closed, or is gone.
    Closed,
}

pub struct Pipe {
    /// The end that connected, and the end that accepted once it has done so.
    pub ends: [Option<End>; 2],
    /// The items in transit to each end.
    pub queues: [VecDeque<Item>; 2],
    /// The hosts of both ends. They remain known after an end has closed.
    pub machines: [Machine; 2],
    pub port: u16,
}

#[derive(Default)]
pub struct Network {
    pub pipes: BTreeMap<PipeId, Pipe>,
    pub delay_ms: (i64, i64),
    cut: BTreeSet<(Machine, Machine)>,
    pipe_next: u64,
}

impl Network {
    pub fn cut(&mut self, a: Machine, b: Machine) {
        self.cut.insert((a.min(b), a.max(b)));
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    pub fn is_fully_connected(&self) -> bool {
        self.cut.is_empty()
    }

    pub fn is_cut(&self, a: Machine, b: Machine) -> bool {
        self.cut.contains(&(a.min(b), a.max(b)))
    }

    pub fn dial(&mut self, from: End, target: i32, port: u16) -> PipeId {
        self.pipe_next += 1;
        let id = PipeId(self.pipe_next);
        let pipe = Pipe {
            ends: [Some(from), None],
            queues: [VecDeque::new(), VecDeque::new()],
            machines: [from.machine(), target],
            port,
        };
        self.pipes.insert(id, pipe);
        id
    }

    /// Returns the connection that has this end, and the end's side.
    pub fn find(&self, end: End) -> Option<(PipeId, usize)> {
        self.pipes.iter().find_map(|(id, pipe)| {
            let side = pipe.ends.iter().position(|e| *e == Some(end))?;
            Some((*id, side))
        })
    }

    /// Returns all connections of a host, each with the host's side.
    pub fn of_machine(&self, machine: Machine) -> Vec<(PipeId, usize)> {
        let side = |pipe: &Pipe| pipe.ends.iter().position(|end| end.is_some_and(|end| end.machine() == machine));
        self.pipes.iter().filter_map(|(id, pipe)| Some((*id, side(pipe)?))).collect()
    }
}

//! The simulated network. Connections behave like TCP: data arrives late or not at all, but never
//! out of order.
//!
//! During a partition between two hosts all data waits, as if it were retransmitted. A process that
//! exits closes its connections. A host that loses power does not, and resets them when data
//! arrives after its restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use broker::{ConnId, LinkId};

use crate::late_messages::{LateMessages, MessageKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PipeId(pub u64);

/// A node id, or [`CLIENTS`] for the host on which all clients run.
pub type Machine = i32;
pub const CLIENTS: Machine = 0;

pub const CLIENT_PORT: u16 = 9092;
pub const CONTROLLER_PORT: u16 = 9093;
/// The inter-broker listener in runs with SASL.
pub const INTERNAL_PORT: u16 = 9094;
/// TCP's retransmission timeout. It doubles with each further loss.
const RETRANSMIT_MS: i64 = 200;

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

/// A network fault other than a complete cut between two hosts.
#[derive(Clone, Copy, Debug)]
pub enum Impairment {
    /// Packets in one direction are dropped.
    OneWay { from: Machine, to: Machine },
    /// A firewall drops the connections that `from` opens to the broker listeners of `to`.
    BrokerPort { from: Machine, to: Machine },
    /// The host is cut off from the other nodes again and again.
    Flapping { machine: Machine, since_ms: i64, cut_ms: i64, up_ms: i64 },
    /// Some of the host's packets are lost, and its connections wait for the retransmission.
    Loss { machine: Machine, percent: u32 },
}

impl Impairment {
    fn concerns(self, id: Machine) -> bool {
        match self {
            Impairment::OneWay { from, to } | Impairment::BrokerPort { from, to } => id == from || id == to,
            // Every other node loses its connections to this host.
            Impairment::Flapping { .. } | Impairment::Loss { .. } => true,
        }
    }
}

pub struct Pipe {
    /// The end that connected, and the end that accepted once it has done so.
    pub ends: [Option<End>; 2],
    /// The items in transit to each end.
    pub queues: [VecDeque<Item>; 2],
    /// The hosts of both ends. They remain known after an end has closed.
    pub machines: [Machine; 2],
    pub port: u16,
    /// For each end: the packets lost in a row, and the time of the next retransmission.
    losses: [(u32, i64); 2],
    /// The API of the latest request.
    api_key: i16,
}

#[derive(Default)]
pub struct Network {
    pub pipes: BTreeMap<PipeId, Pipe>,
    pub delay_ms: (i64, i64),
    cut: BTreeSet<(Machine, Machine)>,
    pub impairments: Vec<Impairment>,
    pub late: LateMessages,
    pipe_next: u64,
}

impl Network {
    pub fn cut(&mut self, a: Machine, b: Machine) {
        self.cut.insert((a.min(b), a.max(b)));
    }

    pub fn heal(&mut self) {
        self.cut.clear();
        self.impairments.clear();
    }

    pub fn is_fully_connected(&self) -> bool {
        self.cut.is_empty() && self.impairments.is_empty() && !self.late.is_active
    }

    /// Whether a fault affects the traffic between this node and another one.
    pub fn is_impaired(&self, id: Machine) -> bool {
        self.cut.iter().any(|(a, b)| *a != CLIENTS && (*a == id || *b == id))
            || self.impairments.iter().any(|impairment| impairment.concerns(id))
            || self.late.is_active
    }

    /// Queues an item for one end. Returns false if the connection is gone. A late message holds back all that follow it.
    pub fn send(&mut self, id: PipeId, side: usize, item: Item, now_ms: i64) -> bool {
        let Some(pipe) = self.pipes.get_mut(&id) else { return false };
        if let Item::Frame(frame) = &item
            && !pipe.machines.contains(&CLIENTS)
        {
            let is_request = side == 1;
            if is_request {
                pipe.api_key = i16::from_be_bytes([frame[0], frame[1]]);
            }
            if let Some(ms) = self.late.delay_ms(MessageKind { port: pipe.port, api_key: pipe.api_key, is_request }) {
                pipe.losses[side].1 = pipe.losses[side].1.max(now_ms + ms);
            }
        }
        pipe.queues[side].push_back(item);
        true
    }

    /// Releases the late messages, and delays no further ones.
    pub fn end_delays(&mut self) {
        self.late.is_active = false;
        self.pipes.values_mut().for_each(|pipe| pipe.losses = [(0, 0); 2]);
    }

    /// Whether the next item for this end of the connection has to wait.
    pub fn delays(&mut self, id: PipeId, side: usize, now_ms: i64, rng: &mut fastrand::Rng) -> bool {
        let Some(machines) = self.pipes.get(&id).map(|pipe| pipe.machines) else { return false };
        if self.is_cut(machines[0], machines[1]) {
            return true;
        }
        let pipe = self.pipes.get_mut(&id).expect("looked up above");
        let (losses, resend_ms) = &mut pipe.losses[side];
        let is_dropped = now_ms < *resend_ms
            || self.impairments.iter().any(|impairment| match *impairment {
                Impairment::OneWay { from, to } => (machines[1 - side], machines[side]) == (from, to),
                Impairment::BrokerPort { from, to } => machines == [from, to] && pipe.port != CONTROLLER_PORT,
                Impairment::Flapping { machine, since_ms, cut_ms, up_ms } => {
                    let is_down = (now_ms - since_ms) % (cut_ms + up_ms) < cut_ms;
                    is_down && machines.contains(&machine) && !machines.contains(&CLIENTS)
                }
                Impairment::Loss { machine, percent } => {
                    let is_lost = machines.contains(&machine) && rng.u32(0..100) < percent;
                    if is_lost {
                        (*resend_ms, *losses) = (now_ms + (RETRANSMIT_MS << (*losses).min(4)), *losses + 1);
                    }
                    is_lost
                }
            });
        if !is_dropped {
            *losses = 0;
        }
        is_dropped
    }

    /// Whether a connection between this host and another node waits for a retransmission. That can outlast the loss by seconds.
    pub fn awaits_retransmission(&self, id: Machine, now_ms: i64) -> bool {
        let mut pipes = self.pipes.values().filter(|pipe| pipe.losses.iter().any(|(_, resend_ms)| now_ms < *resend_ms));
        pipes.any(|pipe| pipe.machines.contains(&id) && !pipe.machines.contains(&CLIENTS))
    }

    fn is_cut(&self, a: Machine, b: Machine) -> bool {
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
            losses: [(0, 0); 2],
            api_key: -1,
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

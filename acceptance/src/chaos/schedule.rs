//! Derives a round's faults from its seed.
//!
//! The schedule stays within docs/guarantees.md. Any number of nodes may be down, cut off or slow, but only one node loses
//! data before the cluster has healed. All machines lose power only if the topics have `flush.messages=1`.

use std::fmt;
use std::time::Duration;

use crate::takeover::Random;
use crate::testbed::NODES;
use crate::testbed::network::CLIENTS;

const EPISODES: usize = 6;
/// A soak never restarts this node. It is a voter, and has all faults that a process survives.
pub const SOAK_NODE: i32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Kill,
    Freeze,
    Cut,
    OneWayCut,
    FlappingCut,
    PacketLoss,
    SlowDisk,
    HungDisk,
    FullDisk,
    FailingDisk,
    ReplacedDisk,
    BitFlip,
    ClockJump,
    PowerLoss,
    Blackout,
    RollingRestart,
    Reassignment,
    TopicDeletion,
}

pub const KINDS: [(Kind, &str); 18] = [
    (Kind::Kill, "kill"),
    (Kind::Freeze, "freeze"),
    (Kind::Cut, "cut"),
    (Kind::OneWayCut, "one-way-cut"),
    (Kind::FlappingCut, "flapping-cut"),
    (Kind::PacketLoss, "packet-loss"),
    (Kind::SlowDisk, "slow-disk"),
    (Kind::HungDisk, "hung-disk"),
    (Kind::FullDisk, "full-disk"),
    (Kind::FailingDisk, "failing-disk"),
    (Kind::ReplacedDisk, "replaced-disk"),
    (Kind::BitFlip, "bit-flip"),
    (Kind::ClockJump, "clock-jump"),
    (Kind::PowerLoss, "power-loss"),
    (Kind::Blackout, "blackout"),
    (Kind::RollingRestart, "rolling-restart"),
    (Kind::Reassignment, "reassignment"),
    (Kind::TopicDeletion, "topic-deletion"),
];

impl Kind {
    pub fn name(self) -> &'static str {
        KINDS.iter().find(|(kind, _)| *kind == self).map_or("", |(_, name)| name)
    }

    fn destroys_data(self) -> bool {
        matches!(self, Kind::FailingDisk | Kind::ReplacedDisk | Kind::BitFlip | Kind::PowerLoss)
    }

    fn needs_faulty_disk(self) -> bool {
        self.destroys_data() || matches!(self, Kind::SlowDisk | Kind::HungDisk | Kind::FullDisk)
    }
}

/// Each kind uses only some of the fields.
pub struct Fault {
    pub kind: Kind,
    /// The time from the start of the episode.
    pub start: Duration,
    pub duration: Duration,
    pub node: i32,
    /// The hosts at the other end of a network fault.
    pub peers: Vec<i32>,
    pub disk: usize,
    /// The seed of the remaining choices, which the timeline records.
    pub seed: u64,
}

pub struct Schedule {
    /// The faults of an episode overlap. The cluster must heal after each episode.
    pub episodes: Vec<Vec<Fault>>,
    pub flushes_each_record: bool,
    /// All bits are flipped on this node. It may stay damaged until the end of the round, so no other node loses data.
    pub node_with_bit_flips: Option<i32>,
    /// One node has ordinary directories, because Zwirn reads files differently on FUSE.
    pub nodes_with_faulty_disks: Vec<i32>,
    pub is_soak: bool,
}

impl Schedule {
    pub fn new(seed: u64, enabled: &[Kind]) -> Schedule {
        Schedule::draw(seed, enabled, EPISODES, &NODES)
    }

    /// A blackout would restart every node, and the ledger's topics have no sealed segments in which a bit could flip.
    pub fn of_soak(seed: u64, enabled: &[Kind], episodes: usize) -> Schedule {
        let kinds =
            Vec::from_iter(enabled.iter().copied().filter(|kind| !matches!(kind, Kind::Blackout | Kind::BitFlip)));
        let others = Vec::from_iter(NODES.into_iter().filter(|id| *id != SOAK_NODE));
        let mut schedule = Schedule { is_soak: true, ..Schedule::draw(seed, &kinds, episodes, &others) };
        for faults in &mut schedule.episodes {
            faults.retain(|fault| fault.node != SOAK_NODE || !fault.may_end_process());
        }
        schedule
    }

    /// One of `candidates` gets ordinary directories.
    fn draw(seed: u64, enabled: &[Kind], episodes: usize, candidates: &[i32]) -> Schedule {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let is_in_round = |kind, remainder| enabled == [kind] || enabled.contains(&kind) && seed % 4 == remainder;
        let (has_blackouts, has_bit_flips) = (is_in_round(Kind::Blackout, 0), is_in_round(Kind::BitFlip, 1));
        let mut kinds = enabled.to_vec();
        kinds.retain(|kind| match kind {
            Kind::Blackout => has_blackouts,
            Kind::BitFlip => has_bit_flips,
            Kind::ReplacedDisk => !has_blackouts,
            _ => true,
        });
        // These two occur in few rounds, so they get more weight there.
        kinds.extend(kinds.clone().into_iter().filter(|kind| matches!(kind, Kind::Blackout | Kind::BitFlip)));
        let ordinary = random.one_of(candidates);
        let faulty: Vec<i32> = NODES.into_iter().filter(|id| has_blackouts || *id != ordinary).collect();
        let node_with_bit_flips = has_bit_flips.then(|| random.one_of(&faulty));
        let mut episode = || {
            let victim = node_with_bit_flips.unwrap_or_else(|| random.one_of(&faulty));
            let count = if kinds.is_empty() { 0 } else { 2 + random.below(4) };
            let mut faults: Vec<Fault> = (0..count).map(|_| Fault::new(&mut random, &kinds, victim, &faulty)).collect();
            faults.sort_by_key(|fault| fault.start);
            // A second one of these would only wait for the first.
            for kind in [Kind::RollingRestart, Kind::Blackout, Kind::TopicDeletion] {
                let mut is_first = true;
                faults.retain(|fault| fault.kind != kind || std::mem::take(&mut is_first));
            }
            faults
        };
        let episodes = (0..episodes).map(|_| episode()).collect();
        Schedule {
            episodes,
            flushes_each_record: has_blackouts,
            node_with_bit_flips,
            nodes_with_faulty_disks: faulty,
            is_soak: false,
        }
    }
}

impl Fault {
    /// A node stops if the disk of its metadata log is full.
    fn may_end_process(&self) -> bool {
        matches!(self.kind, Kind::Kill | Kind::PowerLoss | Kind::FailingDisk | Kind::ReplacedDisk)
            || self.kind == Kind::FullDisk && self.disk == 0
    }

    fn new(random: &mut Random, kinds: &[Kind], victim: i32, with_faulty_disks: &[i32]) -> Fault {
        let kind = kinds[random.below(kinds.len())];
        let node = match kind {
            _ if kind.destroys_data() => victim,
            _ if kind.needs_faulty_disk() => random.one_of(with_faulty_disks),
            _ => random.one_of(&NODES),
        };
        let mut peers: Vec<i32> = NODES.into_iter().filter(|id| *id != node).chain([CLIENTS]).collect();
        for _ in 0..random.below(4) {
            peers.remove(random.below(peers.len()));
        }
        // One fault in three outlasts the session timeout of 9 s.
        let duration_ms = if random.below(3) == 0 { 9_000 + random.below(5_000) } else { 200 + random.below(5_000) };
        Fault {
            kind,
            start: Duration::from_millis(random.below(6_000) as u64),
            duration: Duration::from_millis(duration_ms as u64),
            node,
            peers,
            // A voter that lost its metadata log could vote twice.
            disk: if kind == Kind::ReplacedDisk { 1 } else { random.below(2) },
            seed: random.below(1 << 31) as u64,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, node, seconds) = (self.kind.name(), self.node, self.duration.as_secs_f64());
        write!(f, "{name}")?;
        match self.kind {
            Kind::RollingRestart | Kind::Reassignment | Kind::TopicDeletion => Ok(()),
            Kind::Blackout => write!(f, " for {seconds:.1} s"),
            Kind::BitFlip => write!(f, " on node {node}"),
            Kind::Kill | Kind::Freeze | Kind::ClockJump | Kind::PowerLoss => {
                write!(f, " of node {node} for {seconds:.1} s")
            }
            Kind::SlowDisk | Kind::HungDisk | Kind::FullDisk | Kind::FailingDisk | Kind::ReplacedDisk => {
                write!(f, " {} of node {node} for {seconds:.1} s", self.disk)
            }
            Kind::Cut | Kind::OneWayCut | Kind::FlappingCut | Kind::PacketLoss => {
                let peer = |id: &i32| if *id == CLIENTS { "clients".to_owned() } else { id.to_string() };
                let peers: Vec<String> = self.peers.iter().map(peer).collect();
                write!(f, " between node {node} and {} for {seconds:.1} s", peers.join(", "))
            }
        }
    }
}

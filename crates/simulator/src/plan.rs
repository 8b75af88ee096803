//! What kind of life a seed stands for: who works with the cluster, and how.

use crate::client::{Client, LEDGER, OUTPUT, PARTITIONS, Role, TOPIC};
use crate::consumer::Consumer;
use crate::creator::Creator;
use crate::keeper::Keeper;
use crate::life::{self, NODES, PEACE_MS};
use crate::membership::{Membership, Protocol};
use crate::producer::Producer;
use crate::reader::{Isolation, Reader};
use crate::reassigner::Reassigner;
use crate::transactor::Transactor;
use crate::visitor::Visitor;
use crate::worker::Worker;
use crate::world::World;

const PRODUCERS: usize = 3;
const TRANSACTORS: usize = 3;
const MEMBERS: usize = 3;
const LOOPS: usize = 2;
pub const GROUP: &str = "readers";
pub const LOOP_GROUP: &str = "loop";

/// Who works beside the plain producers and consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extra {
    Nobody,
    Transactions,
    Groups,
    Loop,
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    seed: u64,
    /// Every fourth life has topics only, and machines that lose power as they like.
    pub has_records: bool,
    /// And every fourth a topic of which only the latest values have to stay.
    pub is_compacted: bool,
    /// In every other of the lives with records partitions move about.
    pub moves: bool,
    /// Clients that wait for an answer until all should long be well: whom a node forgets, it holds up. Never where
    /// machines lose power, which nobody tells those who wait for them.
    pub is_patient: bool,
    /// Every record is on the disks of the in-sync replicas before it is acknowledged (`flush.messages`=1): machines may
    /// lose power as they like, all at once, too.
    pub is_flushed: bool,
    pub extra: Extra,
}

impl Plan {
    pub fn of(seed: u64) -> Self {
        let has_records = !seed.is_multiple_of(4);
        let extra = match seed / 4 % 4 {
            _ if !has_records => Extra::Nobody,
            0 => Extra::Nobody,
            1 => Extra::Transactions,
            2 => Extra::Groups,
            _ => Extra::Loop,
        };
        // A loop's input is to have no gaps.
        let is_compacted = seed % 4 == 2 && extra != Extra::Loop;
        let moves = has_records && seed.is_multiple_of(2);
        let is_patient = moves && !(seed / 4).is_multiple_of(3);
        let is_flushed = has_records && !moves && (seed / 4).is_multiple_of(3);
        Plan { seed, has_records, is_compacted, moves, is_patient, is_flushed, extra }
    }

    /// Time-outs between nodes that are as short as they can be: requests that were given up arrive all the same.
    pub fn has_short_timeouts(&self) -> bool {
        self.seed / 16 % 2 == 1
    }

    /// Nodes log in to each other.
    pub fn has_sasl(&self) -> bool {
        self.seed.is_multiple_of(3)
    }

    /// Nodes ask who may do what, and that changes all the time.
    pub fn has_authorizer(&self) -> bool {
        self.has_sasl() && self.seed.is_multiple_of(9)
    }

    /// The nodes are regions apart: one way takes this many milliseconds.
    pub fn distance_ms(&self) -> Option<(i64, i64)> {
        (self.seed / 4 % 5 == 2).then_some((20, 60))
    }

    /// Below `n`, as this life has it; another `salt`, another choice.
    fn choice(&self, salt: u64, n: u64) -> u64 {
        fastrand::Rng::with_seed(self.seed.wrapping_mul(64).wrapping_add(salt)).u64(0..n)
    }

    /// One kind of client in this life, or both, by the number of the client.
    fn is_new(&self, number: usize) -> bool {
        match self.choice(1, 4) {
            // An old client's transactions have no protection against a marker that comes again (KIP-890).
            _ if self.has_short_timeouts() && self.extra != Extra::Groups => true,
            0 => true,
            1 => number.is_multiple_of(2),
            2 => number % 2 == 1,
            _ => false,
        }
    }

    pub fn populate(&self, world: &mut World) {
        if self.has_authorizer() {
            self.lock(world);
        }
        self.add_clients(world);
        for client in world.clients.iter_mut().filter(|_| self.is_patient) {
            client.patience_ms = 2 * PEACE_MS;
        }
    }

    /// The others come when they have what they need.
    fn lock(&self, world: &mut World) {
        let keeper = Role::Keeper(Box::new(Keeper::new(self.seed)));
        world.add_client(Client::of_super_user(keeper, NODES, self.seed + 80));
        life::until_settled(world);
        for node in 1..=NODES {
            let seed = self.seed + 80 + node as u64;
            world.add_client(Client::new(Role::Visitor(Visitor::new(node, seed)), NODES, seed));
        }
    }

    fn add_clients(&self, world: &mut World) {
        let seed = self.seed;
        let creator = match self.extra {
            _ if !self.has_records => Creator::of_many(seed),
            Extra::Nobody => Creator::of_these(vec![TOPIC], self.is_compacted),
            Extra::Transactions => Creator::of_these(vec![TOPIC, LEDGER], self.is_compacted),
            Extra::Groups | Extra::Loop => Creator::of_these(vec![TOPIC, OUTPUT], self.is_compacted),
        };
        world.add_client(Client::new(Role::Creator(creator), NODES, seed));
        if !self.has_records {
            return;
        }
        for name in 0..PRODUCERS {
            let producer = Producer::new(name, name as i32 % PARTITIONS, self.is_compacted, seed + name as u64);
            world.add_client(Client::new(Role::Producer(producer), NODES, seed + 10 + name as u64));
        }
        for partition in 0..PARTITIONS {
            let consumer = Role::Consumer(Consumer::new(partition));
            world.add_client(Client::new(consumer, NODES, seed + 20 + partition as u64));
        }
        if self.moves {
            // Whoever may move partitions may also change ACLs.
            let new = if self.has_authorizer() { Client::of_super_user } else { Client::new };
            world.add_client(new(Role::Reassigner(Reassigner::new(seed)), NODES, seed + 30));
        }
        match self.extra {
            Extra::Nobody => {}
            Extra::Transactions => self.add_transactors(world),
            Extra::Groups => self.add_members(world),
            Extra::Loop => self.add_loops(world),
        }
    }

    fn add_readers(&self, topic: &'static str, world: &mut World) {
        for partition in 0..PARTITIONS {
            for isolation in [Isolation::Committed, Isolation::Uncommitted] {
                let reader = Role::Reader(Reader::new(topic, partition, isolation));
                world.add_client(Client::new(reader, NODES, self.seed + 40 + partition as u64));
            }
        }
    }

    /// The last one has the id of the first.
    fn add_transactors(&self, world: &mut World) {
        self.add_readers(LEDGER, world);
        for name in 0..TRANSACTORS {
            let id = format!("ledger-{}", name % (TRANSACTORS - 1));
            let seed = self.seed + 50 + name as u64;
            let is_new = self.is_new(name % (TRANSACTORS - 1));
            let transactor = Role::Transactor(Box::new(Transactor::new(name, id, is_new, seed)));
            world.add_client(Client::new(transactor, NODES, seed));
        }
    }

    fn membership(&self, name: usize, group: &str) -> Membership {
        // Members of the classic protocol have to agree on how they let go.
        let protocol = match (self.is_new(name), self.choice(2, 2)) {
            (true, _) if self.choice(3 + name as u64, 3) == 0 => Protocol::Pattern,
            (true, _) => Protocol::Consumer,
            (false, 0) => Protocol::Cooperative,
            (false, _) => Protocol::Eager,
        };
        let is_static = (self.seed / 4 + name as u64).is_multiple_of(3);
        let instance = is_static.then(|| format!("instance-{name}"));
        Membership::new(format!("{group}-{name}"), group, TOPIC, protocol, instance)
    }

    fn add_members(&self, world: &mut World) {
        for name in 0..MEMBERS {
            let seed = self.seed + 60 + name as u64;
            let worker = Worker::commits(name, self.membership(name, GROUP), seed);
            world.add_client(Client::new(Role::Worker(Box::new(worker)), NODES, seed));
        }
    }

    fn add_loops(&self, world: &mut World) {
        self.add_readers(OUTPUT, world);
        for name in 0..LOOPS {
            let seed = self.seed + 70 + name as u64;
            let worker = Worker::transforms(name, self.membership(name, LOOP_GROUP), self.is_new(name + 1), seed);
            world.add_client(Client::new(Role::Worker(Box::new(worker)), NODES, seed));
        }
    }
}

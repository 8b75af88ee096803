//! Derives the workload and the configuration of a run from its seed.

use crate::acl_admin::AclAdmin;
use crate::acl_probe::AclProbe;
use crate::bit_flips::FlipReader;
use crate::client::{Client, LEDGER, OUTPUT, PARTITIONS, Role, TOPIC};
use crate::config_changer::ConfigChanger;
use crate::consumer::Consumer;
use crate::creator::Creator;
use crate::drills::{DRILLS, Drill};
use crate::late_messages;
use crate::membership::{Membership, Protocol, streams};
use crate::producer::Producer;
use crate::reader::{Isolation, Reader};
use crate::reassigner::Reassigner;
use crate::replacement;
use crate::share::{self, Pace};
use crate::simulation::{self, NODES, RECOVERY_MS};
use crate::tiered::{self, Removal, Scenario};
use crate::transactor::Transactor;
use crate::worker::Worker;
use crate::world::World;

const PRODUCERS: usize = 3;
const TRANSACTORS: usize = 3;
const MEMBERS: usize = 3;
const LOOPS: usize = 2;
pub const GROUP: &str = "readers";
pub const LOOP_GROUP: &str = "loop";

/// The workload that runs in addition to the plain producers and consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extra {
    None,
    Transactions,
    Groups,
    Loop,
    Share,
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    seed: u64,
    /// False in every fourth run. Such a run only creates topics, and any host may lose power at
    /// any time.
    pub has_records: bool,
    /// About every fourth run uses a compacted topic.
    pub is_compacted: bool,
    /// Partitions are reassigned. This is set in runs with records and an even seed.
    pub reassignments: bool,
    /// Clients wait for a response beyond the recovery deadline, so a request that a node forgets
    /// fails the run. This is never combined with power loss, which does not close connections.
    pub has_long_client_timeouts: bool,
    /// Every record is on the disks of the in-sync replicas before it is acknowledged
    /// (`flush.messages=1`), so all hosts may lose power at once.
    pub is_flushed: bool,
    pub extra: Extra,
}

impl Plan {
    pub fn of(seed: u64) -> Self {
        if streams::SEEDS.contains(&seed) {
            // These runs take turns with the plans that have group members or transactional loops.
            let number = seed - streams::SEEDS.start;
            return Plan { seed, ..Plan::of(number / 6 * 16 + [9, 13, 10, 14, 11, 15][number as usize % 6]) };
        }
        if replacement::SEEDS.contains(&seed) {
            // These runs have the plain workload of seed 17.
            return Plan { seed, ..Plan::of(17) };
        }
        if let Some(scenario) = Scenario::of(seed) {
            let plan = Plan { seed, ..Plan::of(17) };
            // An unclean election needs empty disks, which no run with reassignments has.
            let reassignments =
                scenario.has_small_disks || (scenario.removal != Removal::UncleanElection && plan.choice(20, 3) == 0);
            let extra = if plan.choice(21, 3) == 0 { Extra::None } else { Extra::Transactions };
            return Plan { reassignments, extra, has_long_client_timeouts: reassignments, ..plan };
        }
        let is_late = late_messages::SEEDS.contains(&seed);
        let is_share = share::SEEDS.contains(&seed) || (is_late && seed.is_multiple_of(4));
        let has_records = is_share || !seed.is_multiple_of(4);
        let extra = match seed / 4 % 4 {
            _ if is_share => Extra::Share,
            _ if !has_records => Extra::None,
            0 => Extra::None,
            1 => Extra::Transactions,
            2 => Extra::Groups,
            _ => Extra::Loop,
        };
        // The input of a transactional loop must have no gaps.
        let is_compacted = seed % 4 == 2 && extra != Extra::Loop;
        let reassignments = has_records && seed.is_multiple_of(2);
        let has_long_client_timeouts = reassignments && !(seed / 4).is_multiple_of(3);
        let is_flushed = has_records && !reassignments && (seed / 4).is_multiple_of(3);
        Plan { seed, has_records, is_compacted, reassignments, has_long_client_timeouts, is_flushed, extra }
    }

    /// Requests between nodes have the shortest possible timeout, so that requests arrive after
    /// they have timed out.
    pub fn has_short_timeouts(&self) -> bool {
        self.seed / 16 % 2 == 1
    }

    /// The file sets neither the session timeout nor the lag time, so the controller evacuates brokers early.
    pub fn has_default_timeouts(&self) -> bool {
        if self.has_late_messages() {
            return self.seed % 7 == 1;
        }
        matches!(self.seed % 7, 1 | 2 | 4) && !self.replaces_brokers() && self.tiered().is_none()
    }

    /// The drill that runs before the random faults. The runs with a drill take turns.
    pub fn drill(&self) -> Option<Drill> {
        let has_drill =
            self.has_default_timeouts() && self.has_records && !self.reassignments && self.extra != Extra::Share;
        // Three of every 14 seeds have one.
        let number = self.seed / 14 * 3 + self.seed % 7 / 2;
        (has_drill && !self.has_late_messages()).then(|| DRILLS[number as usize % DRILLS.len()])
    }

    /// Nodes authenticate to each other.
    pub fn has_sasl(&self) -> bool {
        self.seed.is_multiple_of(3)
    }

    /// Nodes use an authorizer, and the ACLs change constantly.
    pub fn has_authorizer(&self) -> bool {
        self.has_sasl()
            && self.seed.is_multiple_of(9)
            && !self.has_streams()
            && self.tiered().is_none()
            && !self.replaces_brokers()
            && !self.has_late_messages()
            && self.extra != Extra::Share
    }

    /// The group members and the transactional loops form a streams group.
    pub fn has_streams(&self) -> bool {
        streams::SEEDS.contains(&self.seed)
    }

    /// The controller replaces absent brokers, and [`replacement`] injects the faults.
    pub fn replaces_brokers(&self) -> bool {
        replacement::SEEDS.contains(&self.seed)
    }

    /// Single messages between nodes are delayed, and [`late_messages`] injects the faults.
    pub fn has_late_messages(&self) -> bool {
        late_messages::SEEDS.contains(&self.seed)
    }

    /// A client keeps changing `min.insync.replicas`.
    pub fn changes_min_isr(&self) -> bool {
        self.has_late_messages() && self.choice(23, 2) == 0
    }

    /// Two clients keep changing `flush.messages` and `flush.ms`. A run that relies on the flushes has neither.
    fn changes_flushes(&self) -> bool {
        self.has_late_messages() && !self.changes_min_isr() && !self.is_flushed
    }

    /// The topics are tiered, and [`tiered`] injects the faults.
    pub fn tiered(&self) -> Option<Scenario> {
        Scenario::of(self.seed)
    }

    /// The pace of the share consumer that works on a backlog before the faults begin, in the runs that have one.
    pub fn backlog_pace(&self) -> Option<Pace> {
        [None, Some(Pace::Slow), None, Some(Pace::Throttled)][self.seed as usize % 4]
            .filter(|_| self.extra == Extra::Share)
    }

    /// The range of the one-way latency, in runs whose nodes are in different regions.
    pub fn latency_ms(&self) -> Option<(i64, i64)> {
        (self.seed / 4 % 5 == 2).then_some((20, 60))
    }

    /// Each node runs its traffic on several threads, which the seed interleaves.
    pub fn has_threads(&self) -> bool {
        if self.tiered().is_some() {
            return self.choice(22, 8) == 0;
        }
        // Only the seeds that end in 49 or 90 combine threads, regions and records.
        self.seed % 5 == 3 || matches!(self.seed % 100, 49 | 90)
    }

    /// The value of `num.replica.fetchers`.
    pub fn replica_fetchers(&self) -> u32 {
        match self.seed % 11 {
            3 => 2,
            6 => 4,
            _ => 1,
        }
    }

    /// A number below `n` that depends only on the seed and `salt`.
    fn choice(&self, salt: u64, n: u64) -> u64 {
        fastrand::Rng::with_seed(self.seed.wrapping_mul(64).wrapping_add(salt)).u64(0..n)
    }

    /// Whether a client uses the new group or transaction protocol. A run has old clients, new
    /// clients or both.
    fn uses_new_protocol(&self, number: usize) -> bool {
        match self.choice(1, 4) {
            // An old client's transactions are not protected against a repeated marker (KIP-890).
            _ if self.has_short_timeouts() && self.extra != Extra::Groups => true,
            0 => true,
            1 => number.is_multiple_of(2),
            2 => number % 2 == 1,
            _ => false,
        }
    }

    pub fn populate(&self, world: &mut World) {
        if self.has_authorizer() {
            self.add_acl_clients(world);
        }
        self.add_clients(world);
        if let Some(scenario) = self.tiered() {
            tiered::add_clients(world, self, scenario, self.seed);
        }
        for client in world.clients.iter_mut().filter(|_| self.has_long_client_timeouts) {
            client.timeout_min_ms = 2 * RECOVERY_MS;
        }
    }

    /// Adds the ACL admin and, once its ACLs exist, one probe for each node.
    fn add_acl_clients(&self, world: &mut World) {
        let acl_admin = Role::AclAdmin(Box::new(AclAdmin::new(self.seed)));
        world.add_client(Client::super_user(acl_admin, NODES, self.seed + 80));
        simulation::wait_for_acls(world);
        for node in 1..=NODES {
            let seed = self.seed + 80 + node as u64;
            world.add_client(Client::new(Role::AclProbe(AclProbe::new(node, seed)), NODES, seed));
        }
    }

    fn add_clients(&self, world: &mut World) {
        let seed = self.seed;
        let mut creator = match self.extra {
            _ if !self.has_records => Creator::for_many_topics(seed),
            Extra::None | Extra::Share => Creator::for_topics(vec![TOPIC], self.is_compacted),
            Extra::Transactions => Creator::for_topics(vec![TOPIC, LEDGER], self.is_compacted),
            Extra::Groups | Extra::Loop => Creator::for_topics(vec![TOPIC, OUTPUT], self.is_compacted),
        };
        creator.configs = self.tiered().map(|scenario| scenario.topic_configs()).unwrap_or_default();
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
        world.add_client(Client::new(Role::FlipReader(FlipReader::default()), NODES, seed + 25));
        if self.reassignments {
            // The right to reassign partitions includes that to change ACLs, so this client is a
            // super user.
            let new = if self.has_authorizer() { Client::super_user } else { Client::new };
            world.add_client(new(Role::Reassigner(Reassigner::new(seed)), NODES, seed + 30));
        }
        let mut change = |key, values, offset| {
            let changer = ConfigChanger::new(key, values, seed + offset);
            world.add_client(Client::new(Role::ConfigChanger(changer), NODES, seed + 35 + offset));
        };
        if self.changes_min_isr() {
            change("min.insync.replicas", &["3", "2"], 0);
        }
        if self.changes_flushes() {
            change("flush.messages", &["1", "1000", "3"], 1);
            change("flush.ms", &["3600000", "5", "300"], 2);
        }
        match self.extra {
            Extra::None => {}
            Extra::Transactions => self.add_transactors(world),
            Extra::Groups => self.add_members(world),
            Extra::Loop => self.add_loops(world),
            Extra::Share => share::add_clients(world, seed, self.backlog_pace()),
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

    /// The last producer shares its transactional id with the first.
    fn add_transactors(&self, world: &mut World) {
        self.add_readers(LEDGER, world);
        for name in 0..TRANSACTORS {
            let id = format!("ledger-{}", name % (TRANSACTORS - 1));
            let seed = self.seed + 50 + name as u64;
            let uses_new_protocol = self.uses_new_protocol(name % (TRANSACTORS - 1));
            let transactor = Role::Transactor(Box::new(Transactor::new(name, id, uses_new_protocol, seed)));
            world.add_client(Client::new(transactor, NODES, seed));
        }
    }

    fn membership(&self, name: usize, group: &str) -> Membership {
        // All classic members must use the same rebalance protocol.
        let protocol = match (self.uses_new_protocol(name), self.choice(2, 2)) {
            _ if self.has_streams() => Protocol::Streams,
            (true, _) if self.choice(3 + name as u64, 3) == 0 => Protocol::Pattern,
            (true, _) => Protocol::Consumer,
            (false, 0) => Protocol::Cooperative,
            (false, _) => Protocol::Eager,
        };
        let is_static = (self.seed / 4 + name as u64).is_multiple_of(3);
        let instance = is_static.then(|| format!("instance-{name}"));
        let mut membership = Membership::new(format!("{group}-{name}"), group, TOPIC, protocol, instance);
        membership.streams.process = format!("process-{}", name % 2);
        membership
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
            let worker =
                Worker::transforms(name, self.membership(name, LOOP_GROUP), self.uses_new_protocol(name + 1), seed);
            world.add_client(Client::new(Role::Worker(Box::new(worker)), NODES, seed));
        }
    }
}

//! Runs with tiered storage. The topics of the plain and the transactional producers are tiered and keep every record, so all their
//! checkers apply. A third topic has the run's retention, and is the target of the operations that remove records.

mod clients;
mod operator;
mod requests;
mod rereader;
mod small_disks;

use std::ops::Range;

use broker::{Node, PartitionStatus};
use metadata::MetadataImage;

use crate::checkers::Checker;
use crate::checkers::history::Retention;
use crate::client::{Client, LEDGER, PARTITIONS, Role, TOPIC};
use crate::plan::{Extra, Plan};
use crate::producer::Producer;
use crate::reader::Isolation;
use crate::simulation::{self, NODES, RECOVERY_MS};
use crate::world::{RemoteStore, World};
pub use clients::TieredClient;
use clients::Writer;
use operator::Operator;
use rereader::Rereader;

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 10_000_000..11_000_000;
/// These of them have [small disks](small_disks).
pub const SMALL_DISK_SEEDS: Range<u64> = 10_900_000..SEEDS.end;
pub const ARCHIVE: &str = "archive";
pub const TOPICS: [&str; 3] = [TOPIC, LEDGER, ARCHIVE];
/// The metadata log has a directory of its own, which outlives these.
pub const LOG_DIRS: [&str; 2] = ["/logs1", "/logs2"];
const HEALTHY_LATENCY_MS: (i64, i64) = (20, 200);

/// The way in which [`ARCHIVE`] loses records apart from its retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    None,
    DeleteRecords,
    DeleteTopic,
    DisableTiering,
    UncleanElection,
}

#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub removal: Removal,
    pub retention: Retention,
    segment_bytes: u32,
    local_retention_ms: i64,
    local_retention_bytes: i64,
    cache_bytes: usize,
    /// A new follower skips everything that the store has (KIP-1023).
    skips_copied: bool,
    moves_replicas: bool,
    pub has_small_disks: bool,
}

impl Scenario {
    pub fn of(seed: u64) -> Option<Scenario> {
        use Removal::{DeleteRecords, DeleteTopic, DisableTiering, UncleanElection};
        let mut rng = fastrand::Rng::with_seed(seed);
        let retentions =
            [Retention::Unlimited, Retention::Ms(rng.i64(4_000..20_000)), Retention::Bytes(rng.u64(8_000..30_000))];
        let has_small_disks = SMALL_DISK_SEEDS.contains(&seed);
        // Small disks come with reassignments, which rule out the empty disks of an unclean election.
        let first = if has_small_disks { DeleteTopic } else { UncleanElection };
        SEEDS.contains(&seed).then(|| Scenario {
            has_small_disks,
            removal: [first, DeleteTopic, DisableTiering, DeleteRecords, Removal::None][seed as usize % 5],
            retention: retentions[rng.usize(..3)],
            segment_bytes: rng.u32(1_000..5_000),
            local_retention_ms: [100, 1_000, 3_000][rng.usize(..3)],
            local_retention_bytes: [-2, -2, 1, 6_000][rng.usize(..4)],
            cache_bytes: [0, 1 << 20][rng.usize(..2)],
            skips_copied: rng.bool(),
            moves_replicas: rng.bool(),
        })
    }

    /// The settings of all tiered topics.
    pub fn topic_configs(&self) -> Vec<(&'static str, String)> {
        vec![
            ("remote.storage.enable", "true".to_owned()),
            ("internal.segment.bytes", self.segment_bytes.to_string()),
            ("local.retention.ms", self.local_retention_ms.to_string()),
            ("local.retention.bytes", self.local_retention_bytes.to_string()),
        ]
    }

    pub fn store(&self) -> RemoteStore {
        let mut store = RemoteStore::default();
        (store.latency_ms, store.cache_bytes) = (HEALTHY_LATENCY_MS, self.cache_bytes);
        store
    }
}

/// Returns the lines that a run adds to each node's configuration.
pub fn settings(seed: u64) -> String {
    let Some(scenario) = Scenario::of(seed) else { return String::new() };
    format!(
        "metadata.log.dir=/data\nlog.dirs={}\nremote.log.storage.system.enable=true\nzwirn.remote.storage=file:///store\n\
         rlmm.config.remote.log.metadata.topic.num.partitions=2\nremote.log.manager.task.interval.ms=500\n\
         remote.log.manager.task.retry.backoff.max.ms=2000\nremote.log.manager.copier.thread.pool.size=3\n\
         log.retention.ms=-1\nlog.retention.check.interval.ms=1000\nlog.initial.task.delay.ms=500\n\
         log.segment.delete.delay.ms=500\nfollower.fetch.last.tiered.offset.enable={}\n",
        LOG_DIRS.join(","),
        scenario.skips_copied
    )
}

/// Whether [`ARCHIVE`] is tiered.
pub fn is_tiered(image: &MetadataImage) -> bool {
    let value = image.topic_configs(ARCHIVE).and_then(|configs| configs.get("remote.storage.enable"));
    value.is_some_and(|value| value == "true")
}

pub fn add_clients(world: &mut World, plan: &Plan, scenario: Scenario, seed: u64) {
    let checkers = &mut world.checkers;
    checkers.remote_logs.retention = scenario.retention;
    checkers.remote_logs.has_unclean_elections = scenario.removal == Removal::UncleanElection;
    checkers.replicas.is_tiered = true;
    checkers.strays.has_copies_of_damaged_logs = scenario.moves_replicas && !plan.reassignments;
    let mut clients = vec![TieredClient::Admin(Default::default())];
    for partition in 0..PARTITIONS {
        let seed = seed + 100 + partition as u64;
        let isolation = [Isolation::Committed, Isolation::Uncommitted][partition as usize % 2];
        let mut reads = vec![(TOPIC, isolation), (ARCHIVE, isolation)];
        reads.extend((plan.extra == Extra::Transactions).then_some((LEDGER, Isolation::Committed)));
        let readers = reads.into_iter().map(|(topic, isolation)| Rereader::new(topic, partition, isolation, seed));
        clients.extend(readers.map(TieredClient::Rereader).chain([TieredClient::Writer(Writer::new(partition, seed))]));
        let producer = Producer::new(10 + partition as usize, partition, false, seed).repeating();
        world.add_client(Client::new(Role::Producer(producer), NODES, seed));
    }
    for (number, client) in (110..).zip(clients) {
        world.add_client(Client::new(Role::Tiered(Box::new(client)), NODES, seed + number));
    }
}

/// Injects the faults into a cluster that acknowledges records, and checks the outcome.
pub fn run(world: &mut World, plan: &Plan, scenario: Scenario) {
    if scenario.has_small_disks {
        world.hosts.values().for_each(|host| host.disk.limit_free_space("/", small_disks::DISK_BYTES));
    }
    Operator::new(world, plan, scenario).run();
    if scenario.has_small_disks {
        Operator::new(world, plan, scenario).heal_full_disks();
    }
    if world.checkers.violations.is_empty() {
        simulation::recover(world, 2 * RECOVERY_MS);
    }
    world.checkers.remote_logs.damaged_nodes.clear();
    settle(world, |world| find_due_work(world, scenario));
    // The reassigner would restore the order of the replicas.
    for client in &mut world.clients {
        if let Role::Reassigner(reassigner) = &mut client.role {
            reassigner.is_stopped = true;
        }
    }
    // Only a leader's readers show whether its remote head is intact.
    for node in 1..=NODES {
        Operator::new(world, plan, scenario).make_leader(node);
        rereaders(world).for_each(|reader| reader.stop_after(1));
        settle(world, |world| {
            let reader = rereaders(world).find(|reader| !reader.is_done())?;
            Some(format!("the reader of {}-{} stays at {}", reader.topic, reader.partition, reader.position))
        });
    }
}

fn rereaders(world: &mut World) -> impl Iterator<Item = &mut Rereader> {
    world.clients.iter_mut().filter_map(|client| match &mut client.role {
        Role::Tiered(client) => match &mut **client {
            TieredClient::Rereader(reader) => Some(reader),
            _ => None,
        },
        _ => None,
    })
}

/// Runs until `find` has no complaint.
fn settle(world: &mut World, find: impl Fn(&mut World) -> Option<String>) {
    let until_ms = world.now.mono_ms + RECOVERY_MS;
    while world.checkers.violations.is_empty() {
        world.check_store();
        let Some(what) = find(world) else { return };
        if world.now.mono_ms >= until_ms {
            return world.checkers.violation(Checker::Liveness, format!("{RECOVERY_MS} ms after the recovery: {what}"));
        }
        world.run_until(world.now.mono_ms + 500);
    }
}

/// Without producers, every record of a tiered topic outlasts the local retention, and all replicas agree on the log start.
fn find_due_work(world: &World, scenario: Scenario) -> Option<String> {
    let nodes: Vec<&Node> = world.hosts.values().filter_map(|host| host.node.as_ref()).collect();
    let is_archive_tiered = is_tiered(nodes.first()?.image());
    let mut replicas: Vec<(i32, PartitionStatus)> = Vec::new();
    for status in nodes.iter().map(|node| node.status()) {
        replicas.extend(status.broker.into_iter().flat_map(|broker| broker.partitions).map(|of| (status.node_id, of)));
    }
    replicas.retain(|(_, of)| TOPICS.contains(&of.topic.as_str()) && (of.topic != ARCHIVE || is_archive_tiered));
    let mut starts = Vec::new();
    for (id, of) in &replicas {
        let name = format!("{}-{} on node {id}", of.topic, of.partition);
        let is_leader = |other: &&PartitionStatus| {
            other.is_leader && (other.topic_id, other.partition) == (of.topic_id, of.partition)
        };
        let Some(leader) = replicas.iter().map(|(_, other)| other).find(is_leader) else {
            return Some(format!("{name} has no leader"));
        };
        let expires = of.topic == ARCHIVE && matches!(scenario.retention, Retention::Ms(_));
        if of.size_bytes > 0 {
            return Some(format!("{name} still has {} bytes in {} segments", of.size_bytes, of.segments));
        }
        // A replica keeps a start that its own segments' retention, an unfinished delete-records or the end of tiering has raised.
        let start_max = world.checkers.remote_logs.required_start(of);
        if !(leader.log_start..=leader.log_start.max(start_max)).contains(&of.log_start)
            || (expires && of.log_start < of.log_end)
        {
            return Some(format!(
                "{name} has {}..{}, and its leader starts at {}",
                of.log_start, of.log_end, leader.log_start
            ));
        }
        let may_diverge = of.topic == ARCHIVE && scenario.removal == Removal::UncleanElection;
        starts.push((of, if expires { Some(i64::MAX) } else { Some(leader.log_start).filter(|_| !may_diverge) }));
    }
    let store = world.store.as_ref()?;
    world.checkers.remote_logs.find_leftover(&store.objects, &store.forgotten_uploads, &starts)
}

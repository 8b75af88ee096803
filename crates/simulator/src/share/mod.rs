//! Runs with a share group. Its consumers work on the plain producers' topic under the usual faults, and misbehave in
//! their own ways. A consumer is two clients, because it has one connection for heartbeats and one for records.

mod admin;
mod backlog;
mod dead_letters;
mod fetcher;
mod member;

use std::ops::Range;

use metadata::ConfigResource;
use protocol::api::ApiKey;
use protocol::codec::Message;
use protocol::enums::config_resource_type;
use protocol::header::encode_request;
use protocol::time::Now;

use self::admin::Admin;
use self::backlog::{BACKLOG, BacklogWorker};
use self::dead_letters::DeadLetterReader;
use self::fetcher::Fetcher;
use self::member::Member;
use crate::checkers::{Checker, Checkers};
use crate::client::{Client, ClientRequest, MetadataCache, PARTITIONS, Reply, Role, TOPIC};
use crate::coordinators::COORDINATORS;
use crate::plan::{Extra, Plan};
use crate::simulation::NODES;
use crate::world::World;

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 8_000_000..9_000_000;
pub const LOCK_MS: i64 = 1_000;
pub const DELIVERY_LIMIT: i16 = 3;
const GROUP: &str = "queue";
const DEAD_LETTERS: &str = "dlq.journal";
const CONSUMERS: usize = 3;
const SETUP_MS: i64 = 20_000;
const BACKLOG_MS: i64 = 120_000;

/// The obstacle that delays the worker on the backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    Slow,
    /// Its fetch quota delays it for longer than a lock lasts. The other consumers have a quota too.
    Throttled,
}

/// Quotas apply to client ids.
fn frame_of<M: Message>(client_id: &str, key: ApiKey, version: i16, message: &M) -> Vec<u8> {
    encode_request(key, version, 0, Some(client_id), message).expect("our own requests can be encoded")
}

/// Returns the lines that a run adds to each node's configuration. Snapshots and pruning are frequent, so that
/// coordinators load logs whose beginning is gone.
pub fn settings(seed: u64) -> String {
    if Plan::of(seed).extra != Extra::Share {
        return String::new();
    }
    format!(
        "group.share.session.timeout.ms=3000\ngroup.share.min.session.timeout.ms=1000\n\
         group.share.heartbeat.interval.ms=300\ngroup.share.min.heartbeat.interval.ms=100\n\
         group.share.assignment.interval.ms=200\ngroup.share.delivery.count.limit={DELIVERY_LIMIT}\n\
         group.share.record.lock.duration.ms={LOCK_MS}\ngroup.share.min.record.lock.duration.ms={LOCK_MS}\n\
         group.share.partition.max.record.locks=200\nerrors.deadletterqueue.auto.create.topics.enable=true\n\
         share.coordinator.state.topic.num.partitions={COORDINATORS}\nshare.coordinator.write.timeout.ms=700\n\
         share.coordinator.snapshot.update.records.per.snapshot={}\n\
         share.coordinator.state.topic.prune.interval.ms=400\n\
         share.coordinator.cold.partition.snapshot.interval.ms=1500\n",
        [0, 20, 500][(seed % 3) as usize]
    )
}

pub enum ShareClient {
    Admin(Admin),
    Member(Member),
    Fetcher(Fetcher),
    DeadLetters(DeadLetterReader),
    Backlog(BacklogWorker),
}

impl ShareClient {
    pub fn topics(&self) -> Vec<&'static str> {
        match self {
            Self::DeadLetters(_) => vec![DEAD_LETTERS],
            Self::Backlog(worker) if worker.has_topic() => vec![BACKLOG],
            _ => vec![TOPIC],
        }
    }

    /// Returns the next request, or the time at which there will be one.
    pub fn next_request(
        &mut self,
        metadata_cache: &MetadataCache,
        now: Now,
        checkers: &mut Checkers,
    ) -> Result<ClientRequest, i64> {
        match self {
            Self::Admin(admin) => admin.next_request(now),
            Self::Member(member) => member.next_request(now),
            Self::Fetcher(fetcher) => fetcher.next_request(metadata_cache, now, &mut checkers.share),
            Self::DeadLetters(reader) => Ok(reader.next_request(metadata_cache)),
            Self::Backlog(worker) => worker.next_request(metadata_cache, now),
        }
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        match self {
            Self::Admin(admin) => admin.on_response(reply),
            Self::Member(member) => member.on_response(reply, checkers),
            Self::Fetcher(fetcher) => fetcher.on_response(reply, checkers),
            Self::DeadLetters(reader) => reader.on_response(reply, checkers),
            Self::Backlog(worker) => worker.on_response(reply, checkers),
        }
    }

    /// The last request got no response.
    pub fn on_lost(&mut self) {
        match self {
            Self::Member(member) => member.on_lost(),
            Self::Fetcher(fetcher) => fetcher.end_session(),
            Self::Admin(_) | Self::DeadLetters(_) | Self::Backlog(_) => {}
        }
    }

    /// Ends the deliberate misbehaviour, and starts to watch the lag.
    pub fn drain(&mut self) {
        match self {
            Self::Admin(admin) => admin.drain(),
            Self::Member(member) => member.is_draining = true,
            Self::Fetcher(fetcher) => fetcher.is_draining = true,
            Self::DeadLetters(_) | Self::Backlog(_) => {}
        }
    }
}

/// The consumers start once every node has the group's configuration.
pub fn add_clients(world: &mut World, seed: u64, pace: Option<Pace>) {
    let add = |world: &mut World, client: ShareClient, number: usize| {
        world.add_client(Client::new(Role::Share(Box::new(client)), NODES, seed + 90 + number as u64));
    };
    world.checkers.share.is_enabled = true;
    add(world, ShareClient::Admin(Admin::new(pace == Some(Pace::Throttled))), 0);
    let resource = ConfigResource { kind: config_resource_type::GROUP, name: GROUP.to_owned() };
    let until_ms = world.now.mono_ms + SETUP_MS;
    while !world.hosts.values().flat_map(|host| &host.node).all(|node| node.image().configs.contains_key(&resource)) {
        if world.now.mono_ms >= until_ms || !world.checkers.violations.is_empty() {
            return world.checkers.violation(
                Checker::Liveness,
                format!("{SETUP_MS} ms after the start the share group is not configured"),
            );
        }
        world.run_until(world.now.mono_ms + 10);
    }
    add(world, ShareClient::DeadLetters(DeadLetterReader::default()), 1);
    for number in 0..CONSUMERS {
        let member = Member::new(number, seed + number as u64);
        add(world, ShareClient::Fetcher(Fetcher::new(member.identity(), seed + 10 + number as u64)), 2 + 2 * number);
        add(world, ShareClient::Member(member), 3 + 2 * number);
    }
}

/// Runs without faults until a [`BacklogWorker`] has made all its polls.
pub fn work_on_backlog(world: &mut World, seed: u64, pace: Pace) {
    let (index, until_ms) = (world.clients.len(), world.now.mono_ms + BACKLOG_MS);
    world.add_client(Client::new(
        Role::Share(Box::new(ShareClient::Backlog(BacklogWorker::new(pace, seed)))),
        NODES,
        seed + 89,
    ));
    let is_done = |role: &Role| matches!(role, Role::Share(client) if matches!(&**client, ShareClient::Backlog(worker) if worker.is_done()));
    while !is_done(&world.clients[index].role) && world.checkers.violations.is_empty() {
        if world.now.mono_ms >= until_ms {
            let what = format!("the worker on the backlog has not finished after {BACKLOG_MS} ms without a fault");
            return world.checkers.violation(Checker::Liveness, what);
        }
        world.run_until(world.now.mono_ms + 100);
    }
}

/// Returns a problem unless every record has ended, the stored state says so, and the dead members have expired.
pub fn find_unfinished(world: &World) -> Option<String> {
    let admin = world.clients.iter().find_map(|client| match &client.role {
        Role::Share(client) if let ShareClient::Admin(admin) = &**client => Some(admin),
        _ => None,
    })?;
    for partition in 0..PARTITIONS {
        let end = world.checkers.high_watermark.highest(TOPIC, partition);
        let offsets = world.checkers.acknowledged.lasting_offsets(partition, end);
        if let Some(offset) = world.checkers.share.find_unfinished(partition, offsets) {
            return Some(format!("record {:?} was neither accepted nor written as a dead letter", (partition, offset)));
        }
        if admin.lags.get(&partition) != Some(&0) {
            return Some(format!("the share group's lags are {:?}", admin.lags));
        }
    }
    let groups = world.hosts.values().flat_map(|host| &host.node).flat_map(|node| node.group_status());
    let members: Vec<usize> = groups.filter(|group| group.group == GROUP).map(|group| group.members).collect();
    (members != [CONSUMERS]).then(|| format!("the share group has {members:?} members"))
}

//! Describes the replicas and their directories for the metrics, the registration and the heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use chronicle::quarantine::EntryInfo;
use chronicle::{EventKind, Query};
use metadata::MetadataImage;
use metadata::config::NodeConfig;
use metadata::controller::{
    CapacityReport, DamagedPeers, Impairment, LogEndReport, LogInventory, LossReport, ReplicaReport,
};
use protocol::messages::describe_log_dirs_response::DescribeLogDirsResult;
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{Offset, PartitionKey};

use super::{Replicas, conditions, health};
use crate::effect::ConnId;
use crate::status::BrokerStatus;
use crate::world::{BrokerState, World};

/// The bytes of the replicas' segments.
#[derive(Default)]
pub(crate) struct ReplicaSizes<'a> {
    pub by_topic: BTreeMap<Uuid, u64>,
    pub by_dir: BTreeMap<&'a Path, u64>,
}

impl Replicas {
    /// Returns this component's part of the broker's status.
    pub fn status(&self, broker: BrokerState, config: &NodeConfig) -> BrokerStatus {
        let (fetch_sessions, fetch_session_partitions) = self.sessions.counts();
        BrokerStatus {
            state: broker.state,
            epoch: broker.epoch,
            partitions: self.table.values().map(|replica| replica.status()).collect(),
            cleaner: self.upkeep.cleaner_status(),
            copies: self.pacer.status(),
            quarantine: self.repair.ledger().status(&self.dirs),
            isr_changes: self.isr.counts(),
            offline_dirs: self.dirs.offline_count(),
            damaged_replicas: self.damage_reports().count(),
            topics_with_paused_retention: self.upkeep.rollback().held_count(),
            scrub: self.repair.scrub_status(&self.table, self.upkeep.scrub()),
            offline_replicas: self.table.offline().len(),
            topics_waited_for: Vec::new(),
            streams_rebalances: 0,
            cordoned_dirs: config.log_dirs.iter().filter(|dir| config.is_cordoned(dir)).count(),
            dirs: self.dirs.status(config).collect(),
            waiting: self.purgatory.status(),
            fetch_sessions,
            fetch_session_partitions,
            shares: Default::default(),
            tiering: None,
        }
    }

    pub fn is_offline(&self, key: PartitionKey) -> bool {
        self.table.is_offline(key)
    }

    pub fn sizes(&self) -> ReplicaSizes<'_> {
        let (mut sizes, mut by_index) = (ReplicaSizes::default(), BTreeMap::<usize, u64>::new());
        for (key, replica) in self.table.iter() {
            let bytes = replica.partition.log().size_bytes();
            *sizes.by_topic.entry(key.topic_id).or_default() += bytes;
            *by_index.entry(replica.dir()).or_default() += bytes;
        }
        sizes.by_dir.extend(by_index.into_iter().map(|(index, bytes)| (&*self.dirs[index].path, bytes)));
        sizes
    }

    /// Returns the cordoned directories (KIP-1066). The result is `None` before the first metadata publication, when
    /// the setting is unknown, and below metadata.version 4.3-IV0.
    pub fn cordoned_dirs(&self, world: &World<'_>) -> Option<Vec<Uuid>> {
        let is_told = self.service.is_published() && world.image.metadata_version().has_cordoned_directories();
        let dirs = self.dirs.online(world.config).map(|index| &self.dirs[index]);
        is_told.then(|| dirs.filter(|dir| world.config.is_cordoned(&dir.path)).map(|dir| dir.id).collect())
    }

    pub fn loss_report(&self, config: &NodeConfig) -> Option<LossReport> {
        self.unclaimed.loss_report(&self.dirs, config)
    }

    pub fn capacity_report(&self, world: &World<'_>) -> CapacityReport {
        self.dirs.capacity_report(&self.table, world)
    }

    pub fn describe_dirs(
        &self,
        wanted: &dyn Fn(&str, i32) -> bool,
        tells_cordons: bool,
        config: &NodeConfig,
    ) -> Vec<DescribeLogDirsResult<'static>> {
        self.dirs.describe(&self.table, wanted, tells_cordons, config)
    }

    pub fn leaderless_log_ends(&self) -> impl Iterator<Item = LogEndReport> {
        conditions::leaderless_log_ends(&self.table)
    }

    /// The node calls this every few seconds.
    pub fn sample_high_watermarks(&mut self) {
        for replica in self.table.values_mut() {
            replica.sample_high_watermark();
        }
    }

    pub fn conditions(&self, query: &Query, world: &World<'_>) -> Vec<EventKind> {
        let (mut all, count) =
            (conditions::conditions(query, &self.table, &self.dirs, &self.repair, world), self.orphaned_logs() as i32);
        all.extend((count > 0).then_some(EventKind::LogsOrphaned { count }));
        all
    }

    pub fn orphaned_logs(&self) -> usize {
        self.new.strays().filter(|stray| stray.kind == storage::StrayKind::Orphaned && stray.bytes > 0).count()
    }

    pub fn may_be_replaced(&self, topic: &str, world: &World<'_>) -> bool {
        health::may_be_replaced(topic, &self.sessions, &self.peers, world)
    }

    pub fn disk_delays(
        &self,
        flushes: impl Iterator<Item = (PartitionKey, i64)>,
        config: &NodeConfig,
        now: Now,
    ) -> Vec<(Uuid, i64)> {
        health::disk_delays(flushes, config, &self.table, &self.dirs, now)
    }

    pub fn stranded_partitions(&self, lost: &BTreeSet<PartitionKey>, world: &World<'_>) -> BTreeSet<PartitionKey> {
        health::stranded_partitions(lost, &self.table, &self.peers, world)
    }

    pub fn waiting_clients(&mut self, keys: &BTreeSet<PartitionKey>) -> BTreeSet<ConnId> {
        health::waiting_clients(keys, &mut self.purgatory, &self.handovers)
    }

    pub fn is_creating_log(&self, key: PartitionKey, image: &MetadataImage) -> bool {
        self.new.is_creating_log(key, image)
    }

    pub fn logs_being_created(&self) -> impl Iterator<Item = (&str, i32)> {
        self.new.logs_being_created()
    }

    pub fn is_filling_quarantine(&self) -> bool {
        self.dirs.moved_logs().is_busy()
    }

    pub fn quarantine_lacks_directory(&self, config: &metadata::config::NodeConfig) -> bool {
        self.repair.ledger().lacks_directory(config, &self.dirs)
    }

    pub fn quarantined<'a>(&'a self, from_id: i64, world: &'a World<'a>) -> impl Iterator<Item = EntryInfo> {
        self.repair.ledger().list(from_id, &self.table, &self.dirs, world)
    }

    pub fn may_regain_records(&self, key: PartitionKey) -> bool {
        self.repair.may_regain_records(key, &self.table)
    }

    pub fn damaged_peers(&self) -> &DamagedPeers {
        self.repair.damaged_peers()
    }

    pub fn damage_reports(&self) -> impl Iterator<Item = (PartitionKey, Impairment)> {
        self.repair.damage_reports(&self.table)
    }

    pub fn replica_report(&self) -> ReplicaReport {
        self.repair.replica_report(&self.table)
    }

    pub fn applied_offset(&self) -> Offset {
        self.upkeep.rollback().applied_offset()
    }

    pub fn log_inventory(&self) -> Option<LogInventory> {
        self.upkeep.rollback().log_inventory(&self.unclaimed, &self.new, self.service)
    }
}

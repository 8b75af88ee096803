//! Describes the replicas and their directories for the metrics, the registration and the heartbeats.

use std::collections::BTreeMap;
use std::path::Path;

use metadata::config::NodeConfig;
use metadata::controller::{CapacityReport, LogEnd, LogEndReport, LossReport};
use protocol::messages::describe_log_dirs_response::DescribeLogDirsResult;
use protocol::wire::Uuid;

use super::Replicas;
use crate::status::{BrokerStatus, ScrubStatus};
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
            cleaner: self.cleaner.status(),
            copies: self.pacer.status(),
            quarantine: self.quarantine_status(),
            isr_changes: self.isr.counts(),
            offline_dirs: self.dirs.offline_count(),
            damaged_replicas: self.damaged_replicas(),
            topics_with_paused_retention: self.rollback.held_count(),
            scrub: self.scrub_status(),
            offline_replicas: self.table.offline().len(),
            topics_waited_for: Vec::new(),
            streams_rebalances: 0,
            cordoned_dirs: config.log_dirs.iter().filter(|dir| config.is_cordoned(dir)).count(),
            dirs: self.dirs.status(config).collect(),
            waiting: self.purgatory.status(),
            fetch_sessions,
            fetch_session_partitions,
            shares: Default::default(),
        }
    }

    fn scrub_status(&self) -> ScrubStatus {
        ScrubStatus {
            damaged_ranges: self.damaged_segments().count(),
            comparisons: self.comparisons.completed(),
            divergent_partitions: self.comparisons.divergent_partitions(),
            ..self.scrub.status()
        }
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
        let is_told = self.is_published && world.image.metadata_version().has_cordoned_directories();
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

    /// Rule 17: the controller compares these log ends when no replica is known to be complete.
    pub fn leaderless_log_ends(&self) -> impl Iterator<Item = LogEndReport> {
        self.table.partitions().filter(|p| p.leader().is_none()).map(|p| {
            let ((_, _, epoch), offset) = (p.fetch_position(), p.log().plausible_end());
            let (end, deleted_end) = (LogEnd { epoch, offset }, p.log().user_deleted_end());
            LogEndReport { partition: p.key, leader_epoch: p.leader_epoch(), end, deleted_end }
        })
    }
}

//! Describes this broker's log directories for its registration, its heartbeats and DescribeLogDirs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use metadata::config::NodeConfig;
use metadata::controller::LossReport;
use protocol::error::ErrorCode;
use protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use protocol::wire::Uuid;
use replication::PartitionKey;
use storage::LogDir;

use crate::replicas::{Replicas, World};

pub(crate) struct RegisteredDirs {
    pub ids: Vec<Uuid>,
    /// The previous broker epoch, or −1 if data may have been lost since that registration.
    pub intact_broker_epoch: i64,
    /// The incarnations that requested an epoch and may have missed the response. No data was lost since they ran.
    pub incarnations: Vec<u8>,
}

/// The logs in which the start found that records may be missing.
#[derive(Default)]
pub(in crate::replicas) struct IncompleteLogs {
    pub keys: BTreeSet<PartitionKey>,
    /// A log that is gone or unreadable has only a name.
    pub names: BTreeSet<(String, i32)>,
}

impl Replicas {
    /// Rule 16: returns the replicas that may have lost records since the last registration that a directory remembers. It is
    /// valid until this process has registered. Returns `None` if nothing was lost, or if no directory remembers one.
    pub fn loss_report(&self, config: &NodeConfig) -> Option<LossReport> {
        let last_use = |index: &usize| &self.log_dirs[*index].last_use;
        let broker_epoch = self.online_dirs(config).map(|index| last_use(&index).broker_epoch).max()?;
        // Any other directory is new, has failed, or was missing when the broker last ran.
        let (current, outdated): (Vec<usize>, Vec<usize>) = self.online_dirs(config).partition(|index| {
            last_use(index).broker_epoch == broker_epoch
                && (broker_epoch >= 0 || !last_use(index).incarnations.is_empty())
        });
        let mut incarnations: BTreeSet<Uuid> = last_use(current.first()?).incarnations.iter().copied().collect();
        incarnations.retain(|id| current.iter().all(|index| last_use(index).incarnations.contains(id)));
        let mut named_partitions = self.incomplete.names.clone();
        // The controller may know another directory for a log, and the original of a future log may have been anywhere.
        for (name, found) in self.unclaimed.iter().filter(|_| !outdated.is_empty()) {
            if found.iter().any(|found| found.is_future || outdated.contains(&found.dir)) {
                named_partitions.insert(name.clone());
            }
        }
        let has_loss = !outdated.is_empty() || !named_partitions.is_empty() || !self.incomplete.keys.is_empty();
        has_loss.then(|| LossReport {
            broker_epoch,
            incarnations,
            directories: outdated.iter().map(|index| self.log_dirs[*index].id).collect(),
            partitions: self.incomplete.keys.clone(),
            named_partitions,
        })
    }

    pub fn registered_dirs(&self, world: &World<'_>) -> RegisteredDirs {
        let dirs = self.online_dirs(world.config).map(|index| &self.log_dirs[index]);
        // KIP-966: if all directories record the same last epoch, no data was lost.
        // DIFFERS: a Kafka broker reports its previous broker epoch only after a clean shutdown. Zwirn also reports it
        // if the process was killed and the machine stayed up, because no data was lost, so its replicas stay eligible.
        // Otherwise a cluster whose brokers were all killed could not know which replicas are safe to elect.
        let epochs = || dirs.clone().map(LogDir::intact_broker_epoch);
        let first = epochs().next().unwrap_or(-1);
        // If a registration response was lost, no directory records that epoch. The controller may still recognize the
        // incarnation that sent the request.
        let mut incarnations = dirs.clone().next().map(|dir| dir.intact_incarnations().to_vec()).unwrap_or_default();
        incarnations.retain(|incarnation| dirs.clone().all(|dir| dir.intact_incarnations().contains(incarnation)));
        let mut ids: Vec<Uuid> = dirs.clone().map(|dir| dir.id).collect();
        ids.sort();
        RegisteredDirs {
            ids,
            intact_broker_epoch: if epochs().all(|epoch| epoch == first) { first } else { -1 },
            incarnations: incarnations.iter().flat_map(|incarnation| incarnation.0).collect(),
        }
    }

    /// Returns the cordoned directories (KIP-1066). The result is `None` before the first metadata publication, when
    /// the setting is unknown, and below metadata.version 4.3-IV0.
    pub fn cordoned_dirs(&self, world: &World<'_>) -> Option<Vec<Uuid>> {
        let is_told = self.is_published && world.image.metadata_version().has_cordoned_directories();
        let dirs = self.online_dirs(world.config).map(|index| &self.log_dirs[index]);
        is_told.then(|| dirs.filter(|dir| world.config.is_cordoned(&dir.path)).map(|dir| dir.id).collect())
    }

    /// Records the broker epoch in each directory. If that fails, the next start treats a crash as possible data loss.
    pub fn note_registered(&mut self, incarnation: Uuid, broker_epoch: i64) {
        let failed = &self.offline.failed;
        let online = self.log_dirs.iter_mut().enumerate().filter(|(index, _)| !failed.contains(index));
        for (_, dir) in online {
            if let Err(error) = dir.note_registered(incarnation, broker_epoch) {
                tracing::warn!(dir = %dir.path.display(), %error, "the broker epoch cannot be recorded");
            }
        }
    }

    /// Returns each directory's disk usage and its replicas of the `wanted` partitions.
    pub fn describe_dirs(
        &self,
        wanted: &dyn Fn(&str, i32) -> bool,
        tells_cordons: bool,
        config: &NodeConfig,
    ) -> Vec<DescribeLogDirsResult<'static>> {
        let mut results = Vec::new();
        for (index, dir) in self.log_dirs.iter().enumerate() {
            if !config.log_dirs.contains(&dir.path) {
                continue;
            }
            if !self.is_online(index) {
                results.push(offline(&dir.path));
                continue;
            }
            let mut topics: BTreeMap<&str, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
            for (key, replica) in &self.all {
                let partition = &replica.partition;
                let copy = replica.future.as_ref().filter(|future| future.dir == index).map(|future| &future.log);
                let Some(log) = copy.or(Some(partition.log()).filter(|_| replica.dir == index)) else { continue };
                if !wanted(&partition.topic, key.1) {
                    continue;
                }
                // A replica's lag is measured against its high watermark, and a future replica's against the current
                // log's end.
                let lag = match copy {
                    Some(copy) => partition.log().end_offset() - copy.end_offset(),
                    None => (partition.high_watermark() - log.end_offset()).max(0),
                };
                topics.entry(&partition.topic).or_default().push(DescribeLogDirsPartition {
                    partition_index: key.1,
                    partition_size: log.size_bytes() as i64,
                    offset_lag: lag,
                    is_future_key: copy.is_some(),
                    ..Default::default()
                });
            }
            let (free, total) = self.space.free_and_total(index);
            let topics = topics.into_iter().map(|(name, partitions)| DescribeLogDirsTopic {
                name: name.to_owned().into(),
                partitions,
                ..Default::default()
            });
            results.push(DescribeLogDirsResult {
                log_dir: dir.path.display().to_string().into(),
                topics: topics.collect(),
                total_bytes: total as i64,
                usable_bytes: free as i64,
                is_cordoned: tells_cordons && config.is_cordoned(&dir.path),
                ..Default::default()
            });
        }
        results.extend(self.offline.missing.iter().map(|path| offline(path)));
        results
    }
}

fn offline(path: &Path) -> DescribeLogDirsResult<'static> {
    DescribeLogDirsResult {
        log_dir: path.display().to_string().into(),
        error_code: ErrorCode::KafkaStorageError.into(),
        ..Default::default()
    }
}

//! The open logs that belong to no replica yet, and the logs in which the start found that records may be missing.

use std::collections::{BTreeMap, BTreeSet};

use metadata::config::NodeConfig;
use metadata::controller::LossReport;
use protocol::wire::Uuid;
use protocol::{Offset, PartitionKey};
use storage::{Log, LogEnd};

use crate::replicas::LogDirs;
use crate::replicas::dirs::LogName;

/// A log found on disk at start that the image has not (yet) claimed.
pub(in crate::replicas) struct UnclaimedLog {
    pub log: Log,
    pub dir: usize,
    pub high_watermark: Offset,
    /// The log belongs to a future replica.
    pub is_future: bool,
    /// The log is new, or a shutdown has closed it.
    pub was_closed: bool,
}

#[derive(Default)]
pub(in crate::replicas) struct UnclaimedLogs {
    /// The logs by topic and partition. A replica usually has one, but an interrupted move leaves two.
    logs: BTreeMap<LogName, Vec<UnclaimedLog>>,
    incomplete_keys: BTreeSet<PartitionKey>,
    /// A log that is gone or unreadable has only a name.
    incomplete_names: BTreeSet<LogName>,
}

impl UnclaimedLogs {
    pub fn add(&mut self, name: LogName, log: UnclaimedLog) {
        self.logs.entry(name).or_insert_with(|| Vec::with_capacity(1)).push(log);
    }

    pub fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&LogName, &UnclaimedLog)> {
        self.logs.iter().flat_map(|(name, found)| found.iter().map(move |found| (name, found)))
    }

    pub fn values(&self) -> impl Iterator<Item = &UnclaimedLog> {
        self.logs.values().flatten()
    }

    pub fn named(&self, topic: &str, partition: i32) -> impl Iterator<Item = &UnclaimedLog> {
        self.logs.get(&(topic.to_owned(), partition)).into_iter().flatten()
    }

    pub fn take(&mut self, topic: &str, partition: i32) -> Vec<UnclaimedLog> {
        self.logs.remove(&(topic.to_owned(), partition)).unwrap_or_default()
    }

    pub fn take_all(&mut self) -> BTreeMap<LogName, Vec<UnclaimedLog>> {
        std::mem::take(&mut self.logs)
    }

    /// Drops a directory's logs, and leaves their files as they are.
    pub fn drop_dir(&mut self, index: usize) {
        self.logs.retain(|_, found| {
            found.retain(|found| found.dir != index);
            !found.is_empty()
        });
    }

    pub fn note_incomplete(&mut self, keys: Vec<PartitionKey>) {
        self.incomplete_keys.extend(keys);
    }

    pub fn note_incomplete_name(&mut self, name: LogName) {
        self.incomplete_names.insert(name);
    }

    pub fn is_incomplete(&self, key: PartitionKey) -> bool {
        self.incomplete_keys.contains(&key)
    }

    /// Returns the ends of the replica logs that were found in a directory.
    pub fn log_ends_in(&self, index: usize) -> BTreeMap<PartitionKey, LogEnd> {
        let found = self.logs.iter().flat_map(|((_, partition), found)| {
            found.iter().filter(|found| found.dir == index && !found.is_future).map(|found| (*partition, &found.log))
        });
        found
            .filter_map(|(partition, log)| Some((PartitionKey::new(log.topic_id()?, partition), LogEnd::of(log))))
            .collect()
    }

    /// Rule 16: returns the replicas that may have lost records since the last registration that a directory remembers. It is
    /// valid until this process has registered. Returns `None` if nothing was lost, or if no directory remembers one.
    pub fn loss_report(&self, dirs: &LogDirs, config: &NodeConfig) -> Option<LossReport> {
        let last_use = |index: &usize| &dirs[*index].last_use;
        let broker_epoch = dirs.online(config).map(|index| last_use(&index).broker_epoch).max()?;
        // Any other directory is new, has failed, or was missing when the broker last ran.
        let (current, outdated): (Vec<usize>, Vec<usize>) = dirs.online(config).partition(|index| {
            last_use(index).broker_epoch == broker_epoch
                && (broker_epoch >= 0 || !last_use(index).incarnations.is_empty())
        });
        let mut incarnations: BTreeSet<Uuid> = last_use(current.first()?).incarnations.iter().copied().collect();
        incarnations.retain(|id| current.iter().all(|index| last_use(index).incarnations.contains(id)));
        let mut named_partitions = self.incomplete_names.clone();
        // The controller may know another directory for a log, and the original of a future log may have been anywhere.
        for (name, found) in self.logs.iter().filter(|_| !outdated.is_empty()) {
            if found.iter().any(|found| found.is_future || outdated.contains(&found.dir)) {
                named_partitions.insert(name.clone());
            }
        }
        let has_loss = !outdated.is_empty() || !named_partitions.is_empty() || !self.incomplete_keys.is_empty();
        has_loss.then(|| LossReport {
            broker_epoch,
            incarnations,
            directories: outdated.iter().map(|index| dirs[*index].id).collect(),
            partitions: self.incomplete_keys.clone(),
            named_partitions,
        })
    }
}

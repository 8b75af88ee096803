//! The disk usage of this broker's replicas, from values that are already in memory.

use std::collections::BTreeMap;
use std::path::Path;

use metadata::config::NodeConfig;
use protocol::wire::Uuid;

use crate::replicas::Replicas;
use crate::status::DirStatus;

/// The bytes of the replicas' segments.
#[derive(Default)]
pub(crate) struct ReplicaSizes<'a> {
    pub by_topic: BTreeMap<Uuid, u64>,
    pub by_dir: BTreeMap<&'a Path, u64>,
}

impl Replicas {
    /// Returns the online directories whose free space is known.
    pub fn measured_dirs(&self, config: &NodeConfig) -> Vec<DirStatus> {
        let dirs = self.online_dirs(config).map(|index| self.space.status(index, &self.log_dirs[index].path));
        dirs.filter(|dir| dir.total_bytes > 0 && dir.total_bytes < u64::MAX).collect()
    }

    pub fn sizes(&self) -> ReplicaSizes<'_> {
        let (mut sizes, mut by_index) = (ReplicaSizes::default(), BTreeMap::<usize, u64>::new());
        for (key, replica) in &self.all {
            let bytes = replica.partition.log().size_bytes();
            *sizes.by_topic.entry(key.0).or_default() += bytes;
            *by_index.entry(replica.dir).or_default() += bytes;
        }
        sizes.by_dir.extend(by_index.into_iter().map(|(index, bytes)| (&*self.log_dirs[index].path, bytes)));
        sizes
    }
}

//! Notices that a change of `metadata.log.dir`, or of the first entry of `log.dirs`, has left the metadata log behind.

use std::path::PathBuf;

use metadata::config::NodeConfig;
use storage::{Disk, MetaProperties, parse_partition_dir};

use super::StartError;

const METADATA_PARTITION: &str = "__cluster_metadata-0";

/// Fails if a controller would begin a new metadata log although one of its log directories has one. Returns a warning for a weaker sign.
// DIFFERS: Kafka refuses to start with a metadata log in any other log directory. Zwirn only warns if the node is no controller, or has
// already run with the new location.
pub fn check_metadata_location(config: &NodeConfig, disk: &dyn Disk) -> Result<Option<String>, StartError> {
    let names = |dir: &PathBuf| disk.read_dir(dir).unwrap_or_default().into_iter().map(|entry| entry.name);
    let has_log = |dir: &&PathBuf| names(&dir.join(METADATA_PARTITION)).any(|name| name.ends_with(".log"));
    let has_replicas = |dir| names(dir).any(|name| name != METADATA_PARTITION && parse_partition_dir(&name).is_some());
    // A node that is only a controller may leave `log.dirs` at its default, which another node can use.
    let is_of_node = |dir: &&PathBuf| matches!(MetaProperties::read(disk, dir), Ok(Some(meta)) if meta.node_id == Some(config.node_id));
    let (own, mut dirs) = (&config.metadata_log_dir, config.log_dirs.iter().filter(is_of_node));
    let is_empty_controller = config.roles.controller && !has_log(&own);
    match (dirs.clone().filter(|dir| *dir != own).find(has_log), own.display()) {
        (Some(dir), own) if is_empty_controller => {
            let what = format!(
                "has the metadata log, but the node would begin an empty one in {own}. Set metadata.log.dir={}, or replace \
                 {own}/{METADATA_PARTITION} with this directory's",
                dir.display()
            );
            Err(StartError::Foreign { dir: dir.clone(), what })
        }
        (Some(dir), own) => Ok(Some(format!(
            "the node uses the metadata log in {own} and ignores the one in {}, with which Apache Kafka would not start. If the cluster \
             has all its topics, move the ignored {METADATA_PARTITION} out of the log directories",
            dir.display()
        ))),
        (None, own) => Ok((is_empty_controller && dirs.any(has_replicas)).then(|| {
            format!(
                "the node has replicas, but no metadata log in {own}. Unless you are restoring the metadata or another controller has \
                 them, the cluster starts without its topics. Check metadata.log.dir and the first entry of log.dirs"
            )
        })),
    }
}

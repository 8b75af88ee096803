//! `storage restore`: rewrites `meta.properties` if it is lost while the data remains, or if it lacks a directory id
//! because it was written by hand or by an old release. No other file is changed.

use std::collections::BTreeMap;
use std::path::Path;

use metadata::config::NodeConfig;
use protocol::NodeId;
use protocol::wire::Uuid;
use storage::real::RealDisk;
use storage::{META_PROPERTIES, MetaProperties, logs_in, parse_partition_dir};

use super::check::Cluster;
use super::format::directories;
use crate::random::random_uuid;
use crate::terminal::Terminal;

pub fn run(config: &NodeConfig, cluster_id: Option<&str>, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let (mut known, mut lost) = (Vec::new(), Vec::new());
    for dir in directories(config) {
        let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
        match MetaProperties::read(&RealDisk::default(), &dir).map_err(failed)? {
            Some(meta) => {
                if meta.directory_id.is_none() {
                    lost.push((dir.clone(), logs_in(&RealDisk::default(), &dir).map_err(failed)?));
                }
                known.push(meta);
            }
            None => {
                let logs = logs_in(&RealDisk::default(), &dir).map_err(failed)?;
                lost.extend((!logs.is_empty()).then(|| (dir.clone(), logs)));
            }
        }
    }
    if lost.is_empty() {
        terminal.line("Nothing to restore: every directory with data has its meta.properties.");
        return Ok(());
    }
    if let Some(id) = known.iter().filter_map(|meta| meta.node_id).find(|id| *id != config.node_id) {
        return Err(format!(
            "The other directories are those of node {id}, the configuration says {}.",
            config.node_id
        ));
    }
    let cluster_id = match (known.iter().find_map(|meta| meta.cluster_id.as_deref()), cluster_id) {
        (Some(known), Some(given)) if known != given => {
            return Err(format!("The other directories belong to cluster {known}, not to {given}."));
        }
        (Some(id), _) | (None, Some(id)) => id,
        (None, None) => {
            return Err(
                "Name the cluster with --cluster-id. Its id is in meta.properties of every other node, and zwirn cluster \
                 cluster-id asks for it; a node that was the whole cluster may have a new one (zwirn storage random-uuid)."
                    .to_owned(),
            );
        }
    };
    let cluster = Cluster::read(&config.metadata_log_dir, false);
    let mut taken: Vec<Uuid> = known.iter().filter_map(|meta| meta.directory_id).collect();
    let count = lost.len();
    for (dir, logs) in lost {
        let voter = cluster.voter_directory(config.node_id.0).filter(|_| dir == config.metadata_log_dir);
        let found = voter.or_else(|| directory_id(&cluster, config.node_id, &logs, &taken, count));
        let id = found.unwrap_or_else(random_uuid);
        taken.push(id);
        let meta = MetaProperties {
            version: 1,
            cluster_id: Some(cluster_id.to_owned()),
            node_id: Some(config.node_id),
            directory_id: Some(id),
        };
        meta.write(&RealDisk::default(), &dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let origin = if found.is_some() { "as the metadata log has it" } else { "which is new" };
        terminal.line(format_args!(
            "Wrote {}: node {} of cluster {cluster_id}, directory id {id}, {origin}.",
            Path::new(&dir).join("meta.properties").display(),
            config.node_id
        ));
    }
    Ok(())
}

/// Restores the other directories' ids from the metadata directory. The cluster accepts only the ids that it knows.
///
/// DIFFERS: when a log directory has lost its meta.properties, Kafka gives it a new id, and its replicas stay offline
/// until they are reassigned. Zwirn restores the old id from the metadata log at startup.
pub fn at_start(config: &NodeConfig) -> Option<String> {
    let has_name = |dir: &Path| dir.join(META_PROPERTIES).exists();
    let is_lost = |dir: &Path| !has_name(dir) && logs_in(&RealDisk::default(), dir).is_ok_and(|logs| !logs.is_empty());
    if !config.roles.broker || !has_name(&config.metadata_log_dir) || !config.log_dirs.iter().any(|dir| is_lost(dir)) {
        return None;
    }
    let mut out = Vec::new();
    // The node itself reports a directory that is not writable.
    run(config, None, &mut Terminal { out: &mut out, err: &mut Vec::new() }).ok()?;
    Some(format!("meta.properties was lost. {}", String::from_utf8_lossy(&out).trim_end().replace('\n', " ")))
}

/// Finds the id that the cluster has for the directory with these logs. `lost` counts the directories without an id.
fn directory_id(cluster: &Cluster, node: NodeId, logs: &[String], taken: &[Uuid], lost: usize) -> Option<Uuid> {
    let of_node = &cluster.image.brokers.get(&node)?.log_dirs;
    let free: Vec<Uuid> = of_node.iter().copied().filter(|id| !taken.contains(id)).collect();
    let mut votes: BTreeMap<Uuid, usize> = BTreeMap::new();
    for (topic, partition, _) in logs.iter().filter_map(|name| parse_partition_dir(name)) {
        let partition = cluster.image.topic(&topic).and_then(|topic| topic.partitions.get(&partition));
        if let Some(id) = partition.and_then(|p| p.directory_of(node)).filter(|id| free.contains(id)) {
            *votes.entry(id).or_default() += 1;
        }
    }
    let most = votes.into_iter().max_by_key(|(_, count)| *count).map(|(id, _)| id);
    most.or_else(|| free.first().copied().filter(|_| free.len() == 1 && lost == 1))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::check::tests::Copy;

    #[test]
    fn a_lost_file_comes_back_as_it_was() {
        let dir = Copy::new("restore");
        // The recorded node had two directories; this one held the first of these replicas, not the second.
        fs::create_dir(dir.0.join("t-fmt-0")).unwrap();
        fs::write(dir.0.join("t-fmt-0/00000000000000000000.log"), "").unwrap();
        fs::remove_dir_all(dir.0.join("__consumer_offsets-0")).unwrap();
        let path = dir.0.join(META_PROPERTIES);
        let before = MetaProperties::read(&RealDisk::default(), &dir.0).unwrap().unwrap();
        let text = format!(
            "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@h:2\nlog.dirs={}\n\
             listeners=PLAINTEXT://h:1,CONTROLLER://h:2\ncontroller.listener.names=CONTROLLER\n",
            dir.0.display()
        );
        let config = NodeConfig::from_text(&text, "t", &[]).unwrap().0;
        let restore =
            |cluster: Option<&str>| run(&config, cluster, &mut Terminal { out: &mut Vec::new(), err: &mut Vec::new() });
        let cluster = before.cluster_id.as_deref();
        fs::remove_file(&path).unwrap();
        assert!(restore(None).unwrap_err().contains("--cluster-id"));
        restore(cluster).unwrap();
        assert_eq!(MetaProperties::read(&RealDisk::default(), &dir.0).unwrap().as_ref(), Some(&before));
        fs::write(&path, format!("version=1\nnode.id=1\ncluster.id={}\n", cluster.unwrap())).unwrap();
        assert!(restore(Some("another")).unwrap_err().contains("not to another"));
        restore(None).unwrap();
        assert_eq!(MetaProperties::read(&RealDisk::default(), &dir.0).unwrap(), Some(before));
    }
}

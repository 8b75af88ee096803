//! Finds a replica's files, and replaces a host's log directories.

use std::path::{Path, PathBuf};

use protocol::NodeId;
use protocol::wire::Uuid;
use storage::mem::MemDisk;
use storage::{Disk, MetaProperties};

use super::{CLUSTER_ID, DATA_DIR, World};
use crate::tiered::LOG_DIRS;

/// The directory that has a replica's segments.
pub fn partition_dir(disk: &MemDisk, topic: &str, partition: i32) -> Option<PathBuf> {
    let mut dirs = [DATA_DIR].iter().chain(&LOG_DIRS).map(|dir| PathBuf::from(format!("{dir}/{topic}-{partition}")));
    dirs.find(|dir| first_segment_base(disk, dir).is_some())
}

pub fn first_segment_base(disk: &MemDisk, dir: &Path) -> Option<i64> {
    let names = disk.read_dir(dir).ok()?;
    names.iter().filter_map(|entry| entry.name.strip_suffix(".log")?.parse().ok()).min()
}

/// Whether a blocking operation is the start of a move between directories, or the truncation of a replica that moves.
/// docs/self-healing.md lists both among the operations that can stall a node.
pub fn belongs_to_move(disk: &MemDisk, operation: &str) -> bool {
    let Some(partition) = operation.strip_suffix(".log").and_then(|path| path.rsplit('/').nth(1)) else {
        return operation.contains("-future");
    };
    let is_copy =
        |name: &str| name.ends_with("-future") && (name == partition || name.starts_with(&format!("{partition}.")));
    LOG_DIRS.iter().flat_map(|dir| disk.read_dir(Path::new(dir))).flatten().any(|entry| is_copy(&entry.name))
}

impl World {
    /// Gives a host without a process empty log directories with new ids. The metadata log stays.
    pub fn replace_log_dirs(&mut self, id: i32) {
        let disk = &self.hosts[&id].disk;
        for dir in LOG_DIRS.map(Path::new) {
            _ = disk.remove_dir_all(dir);
            disk.create_dir_all(dir).expect("memory");
            let meta = MetaProperties {
                version: 1,
                cluster_id: Some(CLUSTER_ID.to_owned()),
                node_id: Some(NodeId(id)),
                directory_id: Some(Uuid::from_random(self.rng.u128(..).to_be_bytes())),
            };
            meta.write(disk, dir).expect("memory");
        }
        self.note(&format!("empty disks for {id}"));
    }
}

//! Finds the live share and streams groups in `__consumer_offsets`. Zwirn has no coordinator for them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use protocol::codec::{Record as TypedRecord, decode_all};
use protocol::messages::{ShareGroupMetadataKey, StreamsGroupMetadataKey};
use protocol::records::{Batch, Scratch};
use storage::real::RealDisk;
use storage::{DirKind, Disk, parse_partition_dir};

use super::walk;

const TOPIC: &str = "__consumer_offsets";

/// The groups found in the local partitions of the topic.
#[derive(Debug, Default)]
pub struct Groups {
    pub share: BTreeSet<String>,
    pub streams: BTreeSet<String>,
    pub partitions: BTreeSet<i32>,
}

impl Groups {
    /// Stops silently at an unreadable file, which the replica check reports.
    pub fn read(dirs: &[PathBuf]) -> Groups {
        let mut groups = Groups::default();
        for dir in dirs {
            for entry in RealDisk.read_dir(dir).unwrap_or_default().iter().filter(|entry| entry.is_dir) {
                if let Some((topic, partition, DirKind::Replica)) = parse_partition_dir(&entry.name)
                    && topic == TOPIC
                {
                    groups.partitions.insert(partition);
                    groups.replica(&dir.join(&entry.name));
                }
            }
        }
        groups
    }

    /// Segment names sort in offset order.
    fn replica(&mut self, dir: &Path) {
        let entries = RealDisk.read_dir(dir).unwrap_or_default();
        for entry in entries.iter().filter(|entry| entry.name.ends_with(".log")) {
            let _ = walk::batches(&dir.join(&entry.name), |_, batch| self.batch(batch));
        }
    }

    fn batch(&mut self, batch: &Batch<'_>) -> Result<(), String> {
        if batch.header.is_control() {
            return Ok(());
        }
        let mut scratch = Scratch::default();
        for record in batch.records(&mut scratch).map_err(|error| error.to_string())? {
            let record = record.map_err(|error| error.to_string())?;
            let Some((kind, key)) = record.key.and_then(<[u8]>::split_first_chunk::<2>) else { continue };
            // Both key types consist of the group id.
            let groups = match i16::from_be_bytes(*kind) {
                ShareGroupMetadataKey::TYPE => &mut self.share,
                StreamsGroupMetadataKey::TYPE => &mut self.streams,
                _ => continue,
            };
            let key: ShareGroupMetadataKey<'_> = decode_all(key, 0).map_err(|error| error.to_string())?;
            match record.value {
                Some(_) => drop(groups.insert(key.group_id.to_string())),
                None => drop(groups.remove(key.group_id.as_ref())),
            }
        }
        Ok(())
    }
}

//! Replicas and directories on a memory disk, for the unit tests of broker 1.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use metadata::MetadataImage;
use metadata::config::NodeConfig;
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use replication::{Partition, PartitionState, Settings};
use storage::mem::MemDisk;
use storage::{AppendOrigin, Backlog, Log, LogDir, Verification};

use super::{Directories, LogDirs, Replica, ReplicaTable, World};
use crate::settings;

pub(super) fn at(ms: i64) -> Now {
    Now { mono_ms: ms, wall_ms: 1_700_000_000_000 + ms }
}

pub(super) fn key(partition: i32) -> PartitionKey {
    PartitionKey::new(Uuid([4; 16]), partition)
}

pub(crate) fn config(more: &str) -> NodeConfig {
    let base = "process.roles=broker\nnode.id=1\ncontroller.listener.names=CONTROLLER\ncontroller.quorum.voters=9@h:1";
    NodeConfig::from_text(&format!("{base}\nlog.dirs=/a,/b\n{more}\n"), "test", &[]).expect("a valid configuration").0
}

pub(super) fn world<'a>(image: &'a MetadataImage, config: &'a NodeConfig, ms: i64) -> World<'a> {
    let (barrier, memory) = (Box::leak(Box::default()), Box::leak(Box::new(Arc::new(crate::Memory::new(config)))));
    World { image, offset: Offset(0), config, broker: None, is_active_controller: false, barrier, memory, now: at(ms) }
}

/// Returns one partition for each ISR. Broker 1 leads them.
pub(super) fn table(config: &NodeConfig, isrs: &[&[i32]]) -> ReplicaTable {
    let topic = Arc::new(settings::topic_config(&MetadataImage::default(), config, "t"));
    let mut table = ReplicaTable::default();
    for (key, isr) in (0..).map(key).zip(isrs) {
        let (disk, log_config) = (Arc::new(MemDisk::default()), settings::log_config(&topic, config));
        let log = Log::create(disk, Path::new("/a/t-0"), Some(key.topic_id), log_config, at(0)).expect("a memory disk");
        let settings = Settings {
            min_insync_replicas: 1,
            spares_small: false,
            lag_time_max_ms: config.replica_lag_time_max_ms,
            planted: Default::default(),
        };
        let mut partition = Partition::new(key, "t".to_owned(), NodeId(1), log, Offset(0), settings);
        let state = PartitionState {
            replicas: NodeId::from_wire(isr),
            isr: NodeId::from_wire(isr),
            elr: Vec::new(),
            adding: Vec::new(),
            leader: Some(NodeId(1)),
            leader_epoch: LeaderEpoch(0),
            partition_epoch: 0,
        };
        partition.apply(state, at(0)).expect("a memory disk");
        table.insert(Replica::new(partition, 0, topic.clone(), Default::default()));
    }
    table
}

/// Appends one record.
pub(super) fn append(table: &mut ReplicaTable, partition: i32) -> &mut Replica {
    append_value(table, partition, b"v")
}

pub(super) fn append_value<'a>(table: &'a mut ReplicaTable, partition: i32, value: &[u8]) -> &'a mut Replica {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(at(0).wall_ms, None, Some(value), &[]);
    let (replica, origin) =
        (table.get_mut(key(partition)).expect("it is open"), AppendOrigin::Client(Verification::Open));
    assert!(replica.partition.append_as_leader(&mut builder.build(), origin, true, at(0)).is_ok());
    replica
}

pub(super) fn log_dirs() -> LogDirs {
    let (disk, paths) = (Arc::new(MemDisk::default()), ["/a", "/b"].map(PathBuf::from));
    testing::format(&*disk, &Uuid([7; 16]).to_string(), 1, &["/a", "/b"]);
    let online = paths.iter().map(|path| LogDir::open(disk.clone(), path).expect("it is formatted")).collect();
    LogDirs::new(&config(""), Directories { backlog: Backlog::new(disk, &paths), online, missing: Vec::new() })
}

//! Building blocks for in-process test clusters: nodes on in-memory disks
//! ([`storage::mem::MemDisk`]) and a driver that executes their effects. Start at [`Cluster`]. The
//! simulator has its own driver, which adds latency.

mod cluster;
mod external_logins;
mod limited_node;

use std::path::Path;

use broker::{Frame, Region};
use protocol::NodeId;
use protocol::wire::Uuid;
use storage::{Disk, MetaProperties};

pub use cluster::{Cluster, Member, PORT_TAKEN, Route, THIRD_PORT};
pub use limited_node::LimitedNode;

/// Formats directories like `zwirn storage format`, but without bootstrap records. The first
/// controller writes the defaults.
pub fn format(disk: &dyn Disk, cluster_id: &str, id: i32, dirs: &[&str]) {
    for (number, dir) in (1..).zip(dirs) {
        disk.create_dir_all(Path::new(dir)).expect("an in-memory disk can create directories");
        let mut bytes = [id as u8; 16];
        bytes[0] = number;
        let meta = MetaProperties {
            version: 1,
            cluster_id: Some(cluster_id.to_owned()),
            node_id: Some(NodeId(id)),
            directory_id: Some(Uuid::from_random(bytes)),
        };
        meta.write(disk, Path::new(dir)).expect("an in-memory disk can write files");
    }
}

/// Returns a frame's bytes without the length prefix, with its file regions copied in.
pub fn assemble(frame: &Frame) -> Vec<u8> {
    let mut out = Vec::with_capacity(frame.bytes.len());
    let mut at = 4;
    for (splice, region) in frame.splices.iter().zip(&frame.regions) {
        out.extend_from_slice(&frame.bytes[at..splice.at]);
        at = splice.at;
        match region {
            Region::File { file, at, len } => {
                let from = out.len();
                out.resize(from + *len as usize, 0);
                file.read_at(&mut out[from..], *at).expect("an in-memory disk can be read");
            }
            Region::Loaded(bytes) => out.extend_from_slice(bytes),
        }
    }
    out.extend_from_slice(&frame.bytes[at..]);
    out
}

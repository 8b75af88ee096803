//! Tests of a follower's copy of a compacted log.

use protocol::PartitionKey;
use protocol::wire::Uuid;

use super::*;
use crate::{DirectoryWrites, EpochEntry};

#[test]
fn a_kill_during_a_copy_keeps_an_epoch_that_begins_in_a_gap() {
    let placed = |offset: i64, epoch: i32| {
        let mut bytes = batch(-1, -1, 1, 0);
        bytes[..8].copy_from_slice(&offset.to_be_bytes());
        bytes[12..16].copy_from_slice(&epoch.to_be_bytes());
        bytes
    };
    let (disk, config) = (MemDisk::new(), LogConfig { compact: true, ..LogConfig::default() });
    drop(create(&disk, config.clone()));
    let backlog = Backlog::new(Arc::new(disk.clone()), &[]);
    let mut log = open_on(backlog.clone(), &config, Evidence::SameBoot, NOW);
    let directory = DirectoryWrites::new(&backlog, Path::new("/logs"), 0);
    log.defer_writes(&directory, PartitionKey::new(Uuid::ZERO, 0));
    let epochs =
        [(0, 0), (1, 1)].map(|(epoch, start)| EpochEntry { epoch: LeaderEpoch(epoch), start_offset: Offset(start) });
    log.set_leaders_epochs(epochs.to_vec());
    let records = [placed(0, 0), placed(20, 1), placed(21, 1)].concat();
    log.append_as_follower(&records[..], LeaderEpoch(1), NOW).expect("the gap is confirmed");
    // The batches are written, and no worker has run the backlog.
    directory.take_work(false).run();
    let restarted = open(&disk.copy(), &config, Evidence::SameBoot);
    assert_eq!((restarted.end_offset(), restarted.epochs.entries()), (Offset(22), &epochs[..]));
}

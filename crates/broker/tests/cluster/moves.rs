//! Replicas that move between the directories of a broker (AlterReplicaLogDirs).

use protocol::PartitionKey;
use protocol::messages::alter_replica_log_dirs_request::{AlterReplicaLogDir, AlterReplicaLogDirTopic};

use super::*;

/// A replica in one directory: the path, whether it is a future replica, its size and its lag.
type ReplicaInDir = (String, bool, i64, i64);

impl Cluster {
    pub(super) fn alter_dir(&mut self, id: i32, topic: &str, partition: i32, path: &str) -> ErrorCode {
        let topic = AlterReplicaLogDirTopic {
            name: topic.to_owned().into(),
            partitions: vec![partition],
            ..Default::default()
        };
        let dir = AlterReplicaLogDir { path: path.to_owned().into(), topics: vec![topic], ..Default::default() };
        let request = AlterReplicaLogDirsRequest { dirs: vec![dir], ..Default::default() };
        let bytes = self.ask(id, ApiKey::AlterReplicaLogDirs, 2, &request);
        let (_, response) = decode_response::<AlterReplicaLogDirsRequest<'_>>(&bytes, 2).expect("decodes");
        ErrorCode::from_i16(response.results[0].partitions[0].error_code)
    }

    fn places(&mut self, id: i32, topic: &str, partition: i32) -> Vec<ReplicaInDir> {
        let request = DescribeLogDirsRequest { topics: None, ..Default::default() };
        let bytes = self.ask(id, ApiKey::DescribeLogDirs, 4, &request);
        let (_, response) = decode_response::<DescribeLogDirsRequest<'_>>(&bytes, 4).expect("decodes");
        let mut found = Vec::new();
        for dir in &response.results {
            for of_topic in dir.topics.iter().filter(|t| t.name == topic) {
                for p in of_topic.partitions.iter().filter(|p| p.partition_index == partition) {
                    found.push((dir.log_dir.to_string(), p.is_future_key, p.partition_size, p.offset_lag));
                }
            }
        }
        found
    }

    /// Returns the replica's only directory after all moves have finished.
    fn place(&mut self, id: i32, topic: &str, partition: i32) -> Option<String> {
        match &self.places(id, topic, partition)[..] {
            [(dir, false, ..)] => Some(dir.clone()),
            _ => None,
        }
    }

    fn set_rate(&mut self, bytes_per_second: &str) {
        let key = "replica.alter.log.dirs.io.max.bytes.per.second";
        assert_eq!(self.alter_broker(1, "", key, Some(bytes_per_second)).0, ErrorCode::None);
    }

    fn values(&mut self, id: i32, topic: Uuid) -> Vec<String> {
        let mut all = Vec::new();
        loop {
            let (code, mut values) = self.fetch(id, topic, all.len() as i64);
            assert_eq!(code, ErrorCode::None);
            if values.is_empty() {
                return all;
            }
            all.append(&mut values);
        }
    }

    fn rename(&self, id: i32, from: &str, to: &str) {
        self.members[&id].disk.rename(Path::new(from), Path::new(to)).expect("memory");
    }

    fn restart(&mut self, id: i32) {
        self.kill(id);
        self.start(id);
        self.run_until_ready();
        self.run(500);
    }
}

fn other(dir: &str) -> &'static str {
    if dir == "/data" { "/more" } else { "/data" }
}

fn long(n: usize) -> String {
    format!("{n:0>50000}")
}

#[test]
fn a_replica_moves_while_it_is_written_to() {
    let mut cluster = Cluster::with_dirs(3, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 3, &[("segment.bytes", "1048576")]);
    cluster.run(500);
    let leader = cluster.leader(topic);
    let expected: Vec<String> = (0..60).map(long).collect();
    for value in &expected[..40] {
        assert_eq!(cluster.produce(leader, topic, value).0, ErrorCode::None);
    }
    for id in 1..=3 {
        let from = cluster.place(id, "t", 0).expect("it rests");
        let to = other(&from);
        assert_eq!(cluster.alter_dir(id, "t", 0, to), ErrorCode::None);
        for value in &expected[cluster.values(leader, topic).len()..][..5] {
            assert_eq!(cluster.produce(leader, topic, value).0, ErrorCode::None);
        }
        cluster.run_until("the replica is there", |c| c.place(id, "t", 0).as_deref() == Some(to));
        let mut bytes = [id as u8; 16];
        bytes[0] = if to == "/data" { 1 } else { 2 };
        assert_eq!(cluster.partition(topic, 0).directory_of(id), Some(Uuid::from_random(bytes)));
        assert_eq!(cluster.values(leader, topic).len(), 40 + 5 * id as usize);
    }
    for value in &expected[55..] {
        assert_eq!(cluster.produce(leader, topic, value).0, ErrorCode::None);
    }
    // The old directories are deleted after file.delete.delay.ms, and the node restarts with the remaining ones.
    cluster.run(70_000);
    for id in 1..=3 {
        let paths = cluster.members[&id].disk.paths();
        let dirs: std::collections::BTreeSet<_> = paths.iter().filter_map(|p| p.parent()).collect();
        assert_eq!(dirs.iter().filter(|d| d.to_string_lossy().contains("/t-0")).count(), 1, "{dirs:?}");
        cluster.restart(id);
    }
    let leader = cluster.leader(topic);
    assert_eq!(cluster.values(leader, topic), expected);
}

#[test]
fn the_flush_of_a_cancelled_copy_does_not_count_for_the_next_one() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    assert_eq!(cluster.produce(1, topic, "a").0, ErrorCode::None);
    let from = cluster.place(1, "t", 0).expect("it rests");
    cluster.hang_disk(1, &format!("{}/t-0.", other(&from)));
    for dir in [other(&from), &from, other(&from)] {
        assert_eq!(cluster.alter_dir(1, "t", 0, dir), ErrorCode::None);
        cluster.run(500);
    }
    cluster.release_first_job();
    cluster.run(500);
    assert_eq!(cluster.places(1, "t", 0).len(), 2, "the move waits for its own flush");
    cluster.release_disks();
    cluster.run_until("the replica has moved", |c| c.place(1, "t", 0).as_deref() == Some(other(&from)));
    assert_eq!(cluster.values(1, topic), ["a"]);
}

/// A crash before the renames would bring back the original, without that record.
#[test]
fn a_copy_acknowledges_no_record_before_its_directory_is_renamed() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    assert_eq!(cluster.produce(1, topic, "a").0, ErrorCode::None);
    let to = other(&cluster.place(1, "t", 0).expect("it rests"));
    cluster.hang_disk(1, &format!("{to}/t-0"));
    assert_eq!(cluster.alter_dir(1, "t", 0, to), ErrorCode::None);
    cluster.run(500);
    // The copy's first flush ends. The one after the swap, which waits for the renames, hangs.
    cluster.release_first_job();
    cluster.run_until("the replica has moved", |c| c.place(1, "t", 0).as_deref() == Some(to));
    let producer = cluster.send_batch(1, topic, 1);
    cluster.run(500);
    assert!(cluster.answers[&producer].is_empty());
    cluster.release_disks();
    cluster.run(100);
    assert_eq!((cluster.answers[&producer].len(), cluster.values(1, topic).len()), (1, 2));
}

#[test]
fn the_original_stays_if_the_last_sync_of_its_copy_fails() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.fatal = Some(Vec::new());
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[("file.delete.delay.ms", "0")]);
    let from = cluster.place(1, "t", 0).expect("it rests");
    cluster.hang_disk(1, &format!("{}/t-0.", other(&from)));
    assert_eq!(cluster.alter_dir(1, "t", 0, other(&from)), ErrorCode::None);
    for value in ["before the copy's first flush", "after it"] {
        assert_eq!(cluster.produce(1, topic, value).0, ErrorCode::None);
        cluster.run(500);
    }
    cluster.release_disks();
    let disk = &cluster.members[&1].disk;
    let copy = disk.paths().into_iter().find(|path| path.to_string_lossy().contains("-future/")).expect("a copy");
    disk.plant(copy.parent().expect("its directory"), Op::Sync, std::io::ErrorKind::Other);
    cluster.run(2_000);
    cluster.restart_changed(&[1], |_, disk| disk.heal());
    assert_eq!(cluster.values(1, topic).len(), 2);
}

/// A start without the copy's disk serves the original, so the copy must not go on without it.
#[test]
fn a_replica_goes_offline_if_its_original_cannot_be_renamed() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[("file.delete.delay.ms", "0")]);
    ["deleted", "a"].iter().for_each(|value| _ = cluster.produce(1, topic, value));
    assert_eq!(cluster.delete_records(1, "t", 1), (ErrorCode::None, 1));
    let from = cluster.place(1, "t", 0).expect("it rests");
    cluster.run(1_000);
    cluster.members[&1].disk.plant(format!("{from}/t-0"), Op::Write, std::io::ErrorKind::StorageFull);
    assert_eq!(cluster.alter_dir(1, "t", 0, other(&from)), ErrorCode::None);
    cluster.run(10_000);
    assert_ne!(cluster.produce(1, topic, "refused").0, ErrorCode::None);
    assert!(cluster.log_dirs(1).values().all(|dir| dir.0 == ErrorCode::None));
    assert_eq!(cluster.alter_dir(1, "t", 0, &from), ErrorCode::KafkaStorageError);
    cluster.restart_changed(&[1], |_, disk| disk.heal());
    cluster.run_until("the move ends", |c| c.place(1, "t", 0).as_deref() == Some(other(&from)));
    assert_eq!(cluster.produce(1, topic, "b"), (ErrorCode::None, 2));
    assert_eq!((cluster.log_start(1), cluster.fetch(1, topic, 1).1), (1, vec!["a".to_owned(), "b".to_owned()]));
}

#[test]
fn a_moved_log_keeps_its_start_without_the_checkpoint_of_its_new_directory() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    let to = other(&cluster.place(1, "t", 0).expect("it rests"));
    // The copy begins with the deleted record.
    cluster.hang_disk(1, &format!("{to}/t-0."));
    ["deleted", "a"].iter().for_each(|value| _ = cluster.produce(1, topic, value));
    assert_eq!(cluster.alter_dir(1, "t", 0, to), ErrorCode::None);
    cluster.run(500);
    assert_eq!(cluster.delete_records(1, "t", 1), (ErrorCode::None, 1));
    cluster.release_disks();
    cluster.run_until("the replica has moved", |c| c.place(1, "t", 0).as_deref() == Some(to));
    cluster.run(500);
    cluster.kill(1);
    cluster.members[&1].disk.put(format!("{to}/log-start-offset-checkpoint"), b"0\n0\n");
    cluster.start(1);
    cluster.run(15_000);
    assert_eq!((cluster.log_start(1), cluster.fetch(1, topic, 1).1), (1, vec!["a".to_owned()]));
}

/// A crash would bring back the original with those records.
#[test]
fn a_deletion_is_not_confirmed_before_the_original_is_renamed() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    assert_eq!(cluster.produce(1, topic, "a").0, ErrorCode::None);
    let from = cluster.place(1, "t", 0).expect("it rests");
    cluster.hang_disk(1, &format!("{}/t-0", other(&from)));
    assert_eq!(cluster.alter_dir(1, "t", 0, other(&from)), ErrorCode::None);
    cluster.run(500);
    cluster.hang_disk(1, &from);
    cluster.hang_disk(1, other(&from));
    cluster.release_first_job();
    cluster.run_until("the replica has moved", |c| c.place(1, "t", 0).as_deref() == Some(other(&from)));
    assert_eq!(cluster.delete_records(1, "t", 1), (ErrorCode::RequestTimedOut, 0));
    cluster.release_disks();
    assert_eq!(cluster.delete_records(1, "t", 1), (ErrorCode::None, 1));
}

#[test]
fn invalid_moves_get_the_same_errors_as_in_kafka() {
    let mut cluster = Cluster::with_dirs(2, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 4, 1);
    cluster.run(500);
    let holder = cluster.partition(topic, 0).leader;
    assert_eq!(cluster.alter_dir(holder, "t", 0, "/nowhere"), ErrorCode::LogDirNotFound);
    assert_eq!(cluster.alter_dir(3 - holder, "t", 0, "/more"), ErrorCode::ReplicaNotAvailable);
    assert_eq!(cluster.alter_dir(holder, "nobody", 0, "/more"), ErrorCode::UnknownTopicOrPartition);
    assert_eq!(cluster.alter_dir(holder, "t", 7, "/more"), ErrorCode::UnknownTopicOrPartition);
    assert_eq!(cluster.alter_dir(holder, &"x".repeat(220), 0, "/more"), ErrorCode::InvalidTopicException);
    let dir = cluster.place(holder, "t", 0).expect("it rests");
    assert_eq!(cluster.alter_dir(holder, "t", 0, &dir), ErrorCode::None);
    assert_eq!(cluster.places(holder, "t", 0).len(), 1);
    // A directory can be requested before the replica exists.
    for id in 1..=2 {
        for partition in 0..8 {
            assert_eq!(cluster.alter_dir(id, "new", partition, "/more"), ErrorCode::UnknownTopicOrPartition);
        }
    }
    let new = cluster.create_topic(1, "new", 8, 2);
    cluster.run(500);
    assert!((1..=2).all(|id| (0..8).all(|p| cluster.place(id, "new", p).as_deref() == Some("/more"))));
    assert!((1..=2).all(|id| (0..8).all(|p| cluster.partition(new, p).directory_of(id).expect("one").0[0] == 2)));
    // No move starts while a directory is offline.
    for op in [Op::Read, Op::Write, Op::Sync] {
        cluster.members[&holder].disk.plant("/more", op, std::io::ErrorKind::Other);
    }
    cluster.produce_somewhere(PartitionKey::new(topic, 1), "a");
    cluster.produce_somewhere(PartitionKey::new(new, 0), "a");
    cluster.run_until("the directory is offline", |c| c.log_dirs(holder)["/more"].0 == ErrorCode::KafkaStorageError);
    assert_eq!(cluster.alter_dir(holder, "t", 0, "/more"), ErrorCode::KafkaStorageError);
    assert_eq!(cluster.alter_dir(holder, "new", 0, "/data"), ErrorCode::KafkaStorageError);
}

#[test]
fn a_move_can_be_throttled_cancelled_and_interrupted() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    cluster.run(500);
    for n in 0..60 {
        assert_eq!(cluster.produce(1, topic, &long(n)).0, ErrorCode::None);
    }
    let from = cluster.place(1, "t", 0).expect("it rests");
    let to = other(&from);
    cluster.set_rate("100000");
    assert_eq!(cluster.alter_dir(1, "t", 0, to), ErrorCode::None);
    cluster.run(2_000);
    let found = cluster.places(1, "t", 0);
    let copy = found.iter().find(|(_, is_future, ..)| *is_future).expect("it is on its way");
    assert!(copy.0 == to && copy.2 > 0 && copy.2 < 2_000_000 && copy.3 > 0, "{found:?}");
    // The move is cancelled.
    assert_eq!(cluster.alter_dir(1, "t", 0, &from), ErrorCode::None);
    assert_eq!(cluster.place(1, "t", 0).as_deref(), Some(from.as_str()));
    // The move is restarted, interrupted and resumed.
    assert_eq!(cluster.alter_dir(1, "t", 0, to), ErrorCode::None);
    cluster.run(2_000);
    cluster.restart(1);
    assert_eq!(cluster.places(1, "t", 0).len(), 2);
    cluster.set_rate("100000000");
    cluster.run_until("the replica is there", |c| c.place(1, "t", 0).as_deref() == Some(to));
    assert_eq!(cluster.values(1, topic).len(), 60);
}

/// The test covers the states after a crash between the renames, and those that Apache Kafka leaves at the same point.
#[test]
fn a_start_finds_out_which_of_two_directories_is_the_replica() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    cluster.run(500);
    assert_eq!(cluster.produce(1, topic, "a").0, ErrorCode::None);
    let from = cluster.place(1, "t", 0).expect("it rests");
    let to = other(&from);
    let future = format!("{to}/t-0.00112233445566778899aabbccddeeff-future");
    assert_eq!(cluster.alter_dir(1, "t", 0, to), ErrorCode::None);
    cluster.run_until("the replica is there", |c| c.place(1, "t", 0).as_deref() == Some(to));
    // The old name is gone, the new one is not there yet.
    cluster.kill(1);
    cluster.rename(1, &format!("{to}/t-0"), &future);
    cluster.start(1);
    cluster.run_until_ready();
    cluster.run(500);
    assert_eq!(cluster.place(1, "t", 0).as_deref(), Some(to));
    assert_eq!(cluster.values(1, topic), ["a"]);
    // Both names exist. The older log is longer, but it is not the one that the controller knows.
    let paths = cluster.members[&1].disk.paths();
    let dirs = paths.iter().filter_map(|path| path.parent()?.to_str());
    let old = dirs.into_iter().find(|dir| dir.starts_with(&from) && dir.ends_with("-delete"));
    cluster.kill(1);
    cluster.rename(1, old.expect("file.delete.delay.ms is a minute"), &format!("{from}/t-0"));
    cluster.start(1);
    cluster.run_until_ready();
    cluster.run(500);
    assert_eq!(cluster.place(1, "t", 0).as_deref(), Some(to));
    assert_eq!(cluster.produce(1, topic, "b"), (ErrorCode::None, 1));
    assert_eq!(cluster.values(1, topic), ["a", "b"]);
    let is_stray = |p: &std::path::PathBuf| p.to_string_lossy().contains("-stray/");
    assert!(cluster.members[&1].disk.paths().iter().any(is_stray), "kept, out of the way");
}

#[test]
fn a_move_ends_when_its_target_directory_fails() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 2, 1);
    cluster.run(500);
    let part = (0..2).find(|p| cluster.place(1, "t", *p).as_deref() == Some("/data")).expect("one of two");
    for n in 0..60 {
        assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), &long(n)).0, ErrorCode::None);
    }
    cluster.set_rate("100000");
    assert_eq!(cluster.alter_dir(1, "t", part, "/more"), ErrorCode::None);
    cluster.run(1_000);
    for op in [Op::Read, Op::Write, Op::Sync] {
        cluster.members[&1].disk.plant("/more", op, std::io::ErrorKind::Other);
    }
    cluster.run_until("the directory is offline", |c| c.log_dirs(1)["/more"].0 == ErrorCode::KafkaStorageError);
    assert_eq!(cluster.place(1, "t", part).as_deref(), Some("/data"));
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), "z"), (ErrorCode::None, 60));
    cluster.members[&1].disk.heal();
    cluster.set_rate("100000000");
    cluster.restart(1);
    cluster.run_until("the move goes on", |c| c.place(1, "t", part).as_deref() == Some("/more"));
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), "z"), (ErrorCode::None, 61));
}

#[test]
fn a_move_keeps_the_offset_below_which_a_log_was_once_compacted() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    cluster.run(500);
    ["a", "b", "c"].iter().for_each(|value| _ = cluster.produce(1, topic, value));
    let from = cluster.place(1, "t", 0).expect("it rests");
    cluster.restart_changed(&[1], |_, disk| disk.put(format!("{from}/t-0/zwirn-compacted-end"), b"1\n"));
    let to = other(&from);
    assert_eq!(cluster.alter_dir(1, "t", 0, to), ErrorCode::None);
    cluster.run_until("the replica is there", |c| c.place(1, "t", 0).as_deref() == Some(to));
    cluster.run(1_000);
    let stored = cluster.members[&1].disk.read(&Path::new(to).join("t-0/zwirn-compacted-end"));
    assert_eq!(stored.expect("it exists"), b"1\n");
}

#[test]
fn a_copy_that_has_missed_a_compaction_starts_again() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let compact = [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0"), ("delete.retention.ms", "0")];
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[&compact[..], &[("segment.ms", "1000")]].concat());
    cluster.run(500);
    cluster.produce_with(1, topic, Some("k"), "deleted");
    (0..60).for_each(|n| _ = cluster.produce_with(1, topic, Some(&n.to_string()), &long(n)));
    let to = other(&cluster.place(1, "t", 0).expect("it rests"));
    cluster.set_rate("100000");
    assert_eq!(cluster.alter_dir(1, "t", 0, to), ErrorCode::None);
    cluster.run(2_000);
    cluster.kill(1);
    let paths = cluster.members[&1].disk.paths();
    let copy = paths.iter().filter_map(|path| path.parent()?.to_str()).find(|dir| dir.ends_with("-future"));
    let copy = copy.expect("the move has begun");
    cluster.rename(1, copy, "/away");
    cluster.restart(1);
    cluster.produce_any(1, PartitionKey::new(topic, 0), (Some("k"), None), -1);
    for _ in 0..4 {
        cluster.run(2_000);
        cluster.produce_with(1, topic, Some("filler"), "x");
    }
    assert_eq!(cluster.fetch(1, topic, 0).1[0], long(0));
    cluster.kill(1);
    cluster.rename(1, "/away", copy);
    cluster.restart(1);
    cluster.set_rate("100000000");
    cluster.run_until("the replica is there", |c| c.place(1, "t", 0).as_deref() == Some(to));
    assert!(cluster.fetch(1, topic, 0).1[0] == long(0));
}

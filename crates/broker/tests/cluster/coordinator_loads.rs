//! Coordinators that load a log with batches which no replica has intact.

use std::path::PathBuf;

use protocol::records::Batches;

use super::transactions::SINGLE;
use super::*;

/// The file and position of each batch of an internal topic.
fn batches(disk: &MemDisk, topic: &str) -> Vec<(PathBuf, usize)> {
    let is_segment =
        |path: &PathBuf| path.to_string_lossy().contains(topic) && path.extension() == Some("log".as_ref());
    let mut places = Vec::new();
    for path in disk.paths().into_iter().filter(is_segment) {
        let mut at = 0;
        for batch in Batches::new(&disk.read(&path).expect("it exists")) {
            places.push((path.clone(), at));
            at += batch.expect("a batch").header.size();
        }
    }
    places
}

impl Cluster {
    /// Restarts a single node in order, so that its start keeps the damaged batches. They are counted from the log's end.
    fn restart_with_damage(&mut self, topic: &str, from_end: &[usize]) {
        super::handover::stop(self, 1);
        self.run(10_000);
        self.kill(1);
        let disk = &self.members[&1].disk;
        let batches = batches(disk, topic);
        for (path, at) in from_end.iter().map(|from_end| &batches[batches.len() - 1 - from_end]) {
            disk.flip_bits(path, at + 30, 1);
        }
        self.start(1);
        self.run_until_ready();
    }
}

/// The log has three batches in each segment. A transaction is open across a roll, and its marker begins a segment.
#[test]
fn two_damaged_batches_hide_no_other_commit() {
    const PARTITIONS: [Option<i32>; 9] = [Some(1), Some(2), Some(3), Some(0), Some(4), Some(5), None, Some(6), Some(7)];
    for damaged in (0..PARTITIONS.len()).flat_map(|second| (0..second).map(move |first| [first, second])) {
        let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, SINGLE);
        cluster.run_until_ready();
        cluster.create_topic_with(1, "__consumer_offsets", 1, 1, &[("internal.segment.bytes", "440")]);
        cluster.create_topic(1, "t", 8, 1);
        let mut producer = cluster.init("x", 600_000);
        for partition in PARTITIONS {
            match partition {
                Some(0) => cluster.commit_offset("x", &producer, 50),
                Some(partition) => assert_eq!(cluster.commit_plainly(1, partition, 50), ErrorCode::None),
                None => assert_eq!(cluster.end("x", &mut producer, true), ErrorCode::None),
            }
            cluster.run(100);
        }
        let places = batches(&cluster.members[&1].disk, "__consumer_offsets");
        assert_eq!((places.len(), places[3].1, places[6].1), (PARTITIONS.len(), 0, 0), "{places:?}");
        cluster.restart_with_damage("__consumer_offsets", &damaged.map(|index| PARTITIONS.len() - 1 - index));
        for (index, partition) in PARTITIONS.into_iter().enumerate().filter_map(|(i, p)| Some((i, p?))) {
            let expected = if damaged.contains(&index) { -1 } else { 50 };
            assert_eq!(cluster.stable_offset_of(partition), Ok(expected), "batch {index}, with {damaged:?} damaged");
        }
    }
}

#[test]
fn offsets_follow_their_transaction_if_its_marker_is_damaged() {
    for is_committed in [false, true] {
        let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, SINGLE);
        cluster.run_until_ready();
        cluster.create_topic(1, "t", 1, 1);
        cluster.create_topic(1, "u", 1, 1);
        let (mut p, open) = (cluster.init("x", 600_000), cluster.init("y", 600_000));
        cluster.commit_offset_of("u", "y", &open, 3);
        for (offset, commit) in [(10, true), (50, is_committed)] {
            cluster.commit_offset("x", &p, offset);
            assert_eq!(cluster.end("x", &mut p, commit), ErrorCode::None);
        }
        // The next transaction ends the other way, with an offset of another topic.
        cluster.commit_offset_of("u", "x", &p, 7);
        assert_eq!(cluster.end("x", &mut p, !is_committed), ErrorCode::None);
        cluster.run(500);
        cluster.restart_with_damage("__consumer_offsets", &[2]);
        assert_eq!(cluster.stable_offset(), Ok(if is_committed { 50 } else { 10 }));
    }
}

#[test]
fn a_commit_is_refused_if_its_transaction_is_lost_in_the_coordinators_log() {
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, SINGLE);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    let mut p = cluster.init("x", 600_000);
    assert_eq!(cluster.write("x", &mut p, topic, "a"), ErrorCode::None);
    cluster.restart_with_damage("__transaction_state", &[0]);
    assert_eq!(cluster.end("x", &mut p, true), ErrorCode::InvalidProducerIdMapping);
    assert_ne!(cluster.init("x", 600_000).id, p.id);
}

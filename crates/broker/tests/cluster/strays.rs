//! Logs whose topics were deleted or whose partitions have moved while their broker was down.

use storage::quarantine::Reason;

use super::*;

/// The controllers replace their log with a snapshot after each change, so a broker that returns replays none.
const SNAPSHOTS: &str = "metadata.log.max.record.bytes.between.snapshots=1\nmetadata.max.retention.bytes=1\n";
/// A node deletes its old metadata once in this time.
const CLEAN_MS: i64 = 61_000;

impl Cluster {
    /// The topics of a broker's stray logs, and the reason and the offsets of each of its quarantine entries.
    pub(super) fn leftovers(&self, id: i32) -> (Vec<String>, Vec<(Reason, i64, i64)>) {
        let (disk, dir) = (&self.members[&id].disk, Path::new("/data"));
        let names = disk.read_dir(dir).expect("a directory");
        let logs = names.iter().filter_map(|entry| storage::parse_partition_dir(&entry.name));
        let strays = logs.filter(|(.., kind)| *kind == storage::DirKind::Stray).map(|(topic, ..)| topic);
        let mut entries = storage::quarantine::list(disk, dir).expect("a directory");
        entries.retain(|entry| entry.topic == "t");
        let offsets = entries.iter().map(|of| (of.reason, of.summary.first_offset.0, of.summary.last_offset.0));
        (strays.collect(), offsets.collect())
    }

    fn has_log(&self, id: i32) -> bool {
        self.members[&id].disk.paths().iter().any(|path| path.to_string_lossy().starts_with("/data/t-0"))
    }

    fn return_after_a_while(&mut self, id: i32) {
        self.run(CLEAN_MS);
        self.start(id);
        self.run_until_ready();
        self.run(1_000);
    }
}

/// Returns the topic `t` with one committed record, and its leader and follower.
fn with_record(settings: &str) -> (Cluster, Uuid, [i32; 2]) {
    let mut cluster = Cluster::configured(5, &["/data"], &|_| {}, settings);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 2, &[("unclean.leader.election.enable", "true")]);
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "committed");
    cluster.run(6_000);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    (cluster, topic, [leader, follower])
}

#[test]
fn the_log_of_a_deleted_topic_goes_and_that_of_an_unknown_one_stays() {
    for settings in ["", SNAPSHOTS] {
        let (mut cluster, _, [leader, follower]) = with_record(settings);
        cluster.kill(follower);
        let metadata = format!("version: 0\ntopic_id: {}", Uuid([7; 16]));
        cluster.members[&follower].disk.put("/data/unknown-0/partition.metadata", metadata.as_bytes());
        cluster.delete_topic(leader, "t");
        cluster.return_after_a_while(follower);
        assert_eq!(cluster.leftovers(follower), (vec!["unknown".to_owned()], vec![]));
        assert!(!cluster.has_log(follower));
    }
}

#[test]
fn a_moved_log_leaves_only_its_unreplicated_records() {
    for settings in ["", SNAPSHOTS] {
        let (mut cluster, topic, [leader, follower]) = with_record(settings);
        cluster.set_route(follower, leader, testing::Route::Broken);
        cluster.produce_unreplicated(leader, topic, "only here");
        cluster.kill(leader);
        cluster.run_until("the follower leads", |cluster| cluster.leader(topic) == follower);
        cluster.reassign(follower, vec![follower]);
        cluster.set_route(follower, leader, testing::Route::Open);
        cluster.return_after_a_while(leader);
        assert_eq!(cluster.leftovers(leader), (vec![], vec![(Reason::Diverged, 1, 1)]));
        assert!(!cluster.has_log(leader));
    }
}

#[test]
fn a_moved_log_that_has_missed_an_unclean_election_goes_to_the_quarantine() {
    for settings in ["", SNAPSHOTS] {
        let (mut cluster, topic, [leader, follower]) = with_record(settings);
        cluster.kill(follower);
        cluster.run_until("the ISR shrinks", |cluster| cluster.partition(topic, 0).isr == [leader]);
        assert_eq!(cluster.produce(leader, topic, "only here"), (ErrorCode::None, 1));
        cluster.run(6_000);
        cluster.kill(leader);
        cluster.start(follower);
        cluster.run(60_000);
        assert_eq!(cluster.produce(follower, topic, "later"), (ErrorCode::None, 1));
        cluster.reassign(follower, vec![follower]);
        cluster.return_after_a_while(leader);
        assert_eq!(cluster.leftovers(leader), (vec![], vec![(Reason::Moved, 0, 1)]));
    }
}

/// Such a broker cannot tell whether the controllers have gone back to a time before the log came here.
#[test]
fn a_broker_without_its_metadata_deletes_no_log() {
    for is_deleted in [false, true] {
        let (mut cluster, _, [leader, follower]) = with_record("");
        cluster.kill(follower);
        cluster.disk_forgets(follower);
        if is_deleted {
            cluster.delete_topic(leader, "t")
        } else {
            cluster.reassign(leader, vec![leader])
        }
        cluster.return_after_a_while(follower);
        assert_eq!(cluster.leftovers(follower), (vec!["t".to_owned()], vec![]));
    }
}

/// Earlier releases have left such logs, and so does a kill during the removal.
#[test]
fn a_start_moves_an_outdated_stray_to_the_quarantine() {
    let (mut cluster, _, [leader, follower]) = with_record("");
    cluster.kill(follower);
    let (disk, stray) = (cluster.members[&follower].disk.clone(), format!("/data/t-0.{:032}-stray", 1));
    disk.put("/data/t-0/zwirn-stray-kind", b"outdated\n");
    disk.rename(Path::new("/data/t-0"), Path::new(&stray)).expect("it exists");
    cluster.reassign(leader, vec![leader]);
    cluster.return_after_a_while(follower);
    assert_eq!(cluster.leftovers(follower), (vec![], vec![(Reason::Moved, 0, 0)]));
    assert!(!cluster.has_log(follower));
}

//! Disks that are lost, damaged or formatted. `faults.rs` combines the first two with crashes and partitions.

use std::path::PathBuf;

use protocol::codec::encode_all;
use protocol::records::ControlRecordType;
use protocol::{LeaderEpoch, NodeId, Offset};
use storage::disposal::SideFiles;
use storage::{Disk, DiskRef};

use super::cluster::{Cluster, LISTENER, dir, directory_id};
use crate::control::ControlRecord;
use crate::{MetadataCopy, OffsetAndEpoch, ReplicaKey, RequestContext, SnapshotWriter, requests};

impl Cluster {
    pub(super) fn files(&self, id: i32, extension: &str) -> Vec<PathBuf> {
        let disk = &self.nodes[&id].disk;
        let is_wanted = |path: &PathBuf| {
            path.parent() == Some(&Cluster::path("")) && path.extension().is_some_and(|e| e == extension)
        };
        disk.paths()
            .into_iter()
            .filter(|path| is_wanted(path) && !disk.read(path).expect("memory").is_empty())
            .collect()
    }

    fn commit_some(&mut self) -> Offset {
        let last = (0..10).filter_map(|_| self.propose_many(2)).last().expect("a leader");
        self.run_for(2_000);
        last
    }
}

fn started(seed: u64, voters: i32, observers: i32) -> (Cluster, i32) {
    let mut c = Cluster::of(seed, voters, observers);
    c.start_all();
    let leader = c.settle_leader(5_000);
    c.commit_some();
    (c, leader)
}

fn wipe(c: &mut Cluster, id: i32) {
    c.kill(id, true);
    c.nodes[&id].disk.wipe();
}

#[test]
fn a_voter_with_a_new_disk_does_not_elect_one_that_lags() {
    let (mut c, leader) = started(1, 3, 0);
    let [lagging, wiped] = (1..=3).filter(|id| *id != leader).collect::<Vec<_>>()[..] else { panic!("two others") };
    c.kill(lagging, false);
    let last = c.commit_some();
    c.kill(leader, false);
    wipe(&mut c, wiped);
    for _ in 0..2 {
        c.start(lagging);
        c.start(wiped);
        assert!(!c.run_until(20_000, |c| c.leader().is_some()));
        [lagging, wiped].into_iter().for_each(|id| c.kill(id, true));
    }
    c.start_all();
    assert!(c.run_until(10_000, |c| c.everyone_has_applied(last)));
    // It has caught up, so its vote counts again.
    c.run_for(2_000);
    c.kill(c.leader().expect("one was elected"), false);
    c.settle_leader(5_000);
    c.expect_sound();
}

#[test]
fn one_of_two_voters_may_lose_records_but_not_both() {
    for (seed, is_other_wiped) in (0..10).flat_map(|seed| [(seed, false), (seed, true)]) {
        let (mut c, leader) = started(seed, 2, 0);
        let last = c.commit_some();
        [1, 2].into_iter().for_each(|id| c.kill(id, false));
        let segment = c.files(leader, "log").remove(0);
        let disk = &c.nodes[&leader].disk;
        disk.flip_bits(&segment, disk.read(&segment).expect("memory").len() / 2, 0xff);
        if is_other_wiped {
            wipe(&mut c, 3 - leader);
        }
        c.start_all();
        match is_other_wiped {
            true => assert!(!c.run_until(20_000, |c| c.leader().is_some()), "seed {seed}"),
            false => assert!(c.run_until(20_000, |c| c.leader().is_some() && c.everyone_has_applied(last))),
        }
    }
}

#[test]
fn the_only_voter_starts_after_kills_that_came_before_it_had_stored_its_epoch() {
    let (mut c, _) = started(1, 1, 0);
    let state = c.nodes[&1].disk.read(&Cluster::path("quorum-state")).expect("memory");
    for _ in 0..3 {
        c.kill(1, false);
        c.nodes[&1].disk.put(Cluster::path("quorum-state"), &state);
        c.start(1);
    }
    c.settle_leader(5_000);
    c.expect_sound();
}

#[test]
fn two_voters_with_new_disks_do_not_overrule_a_third_that_runs() {
    for seed in 0..20 {
        let (mut c, _) = started(seed, 3, 0);
        [1, 2].into_iter().for_each(|id| wipe(&mut c, id));
        c.run_for(5_000);
        c.start_all();
        assert!(!c.run_until(20_000, |c| c.leader().is_some()), "seed {seed}");
    }
}

#[test]
fn an_observer_does_not_follow_a_controller_that_was_formatted() {
    for is_longer in [false, true] {
        let (mut c, _) = started(2, 1, 1);
        let end = c.quorum(2).log_end();
        c.kill(2, false);
        wipe(&mut c, 1);
        c.start(1);
        c.settle_leader(5_000);
        (0..3).filter(|_| is_longer).for_each(|_| _ = c.commit_some());
        c.truth.violations.clear();
        let before = c.nodes[&2].disk.read(&c.files(2, "log")[0]).expect("memory");
        c.start(2);
        c.run_for(5_000);
        let sentence = format!("this node has committed records up to offset {}", end.offset);
        assert!(c.truth.violations.iter().any(|why| why.contains(&sentence)), "{:?}", c.truth.violations);
        assert_eq!(c.nodes[&2].disk.read(&c.files(2, "log")[0]).expect("memory"), before);
    }
}

/// Replaces the node's whole log with a snapshot.
fn compact(c: &mut Cluster, id: i32) {
    let (snapshot, now) = (c.snapshot(id).expect("a state to keep"), c.now);
    c.run_for(100);
    let size = c.quorum(id).log.snapshots.size(snapshot).expect("it is written");
    c.with(id, |quorum| {
        quorum.log.damaged_end = Some(Offset(0));
        quorum.log.add_snapshot(snapshot, size, now).expect("memory");
    });
    assert_eq!(c.quorum(id).log.start_offset(), snapshot.offset);
}

fn stops_at_format(c: &Cluster) -> Vec<&String> {
    c.truth.violations.iter().filter(|why| why.contains("another format, restore or recovery")).collect()
}

#[test]
fn an_observer_does_not_load_the_snapshot_of_a_controller_that_was_formatted() {
    let (mut c, _) = started(2, 1, 1);
    compact(&mut c, 2);
    c.kill(2, false);
    wipe(&mut c, 1);
    c.start(1);
    c.settle_leader(5_000);
    (0..3).for_each(|_| _ = c.commit_some());
    compact(&mut c, 1);
    let before = c.files(2, "checkpoint");
    c.start(2);
    c.run_for(5_000);
    assert_eq!(stops_at_format(&c).len(), 1, "{:?}", c.truth.violations);
    assert_eq!(c.files(2, "checkpoint"), before);
}

#[test]
fn formatted_voters_do_not_elect_an_old_voter_that_returns() {
    for seed in 0..10 {
        let (mut c, _) = started(seed, 3, 0);
        // The old history gets the higher epoch and the longer log.
        for _ in 0..3 {
            (1..=3).for_each(|id| c.kill(id, false));
            c.start_all();
            c.settle_leader(10_000);
            c.commit_some();
        }
        compact(&mut c, 3);
        c.kill(3, false);
        [1, 2].into_iter().for_each(|id| wipe(&mut c, id));
        [1, 2].into_iter().for_each(|id| c.start(id));
        c.settle_leader(10_000);
        c.commit_some();
        let id = c.quorum(1).lineage();
        [1, 2].into_iter().for_each(|id| c.kill(id, false));
        [3, 1].into_iter().for_each(|id| c.start(id));
        assert!(!c.run_until(10_000, |c| c.leader().is_some()), "seed {seed}");
        c.start(2);
        c.run_for(20_000);
        assert_eq!(stops_at_format(&c).len(), 1, "seed {seed}: {:?}", c.truth.violations);
        assert_eq!(c.quorum(c.leader().expect("a leader")).lineage(), id);
    }
}

/// Old releases of Apache Kafka use such a version.
#[test]
fn a_response_without_tagged_fields_leaves_the_lineage_out() {
    let (mut c, _) = started(1, 1, 0);
    let (ctx, now) = (RequestContext { version: 0, listener: "CONTROLLER" }, c.now);
    let mut request = requests::begin_quorum_epoch(c.quorum(1), c.quorum(1).cfg.key());
    assert!(!request.unknown_tags.is_empty());
    request.topics[0].partitions[0].leader_epoch = 0;
    let response = c.with(1, |quorum| quorum.on_begin_quorum_epoch(ctx, &request, now)).expect("it runs");
    assert!(response.topics.len() == 1 && encode_all(&response, 0).is_ok());
}

#[test]
fn the_only_voter_refuses_damage_unless_its_snapshot_covers_it() {
    for is_covered in [false, true] {
        let (mut c, _) = started(3, 1, 0);
        is_covered.then(|| c.snapshot(1));
        let last = c.commit_some();
        c.kill(1, true);
        let file = c.files(1, "log").remove(0);
        c.nodes[&1].disk.flip_bits(&file, 300, 1);
        let before = c.nodes[&1].disk.read(&file).expect("memory");
        for _ in 0..2 {
            c.start(1);
            assert_eq!(c.run_until(2_000, |c| c.has_applied(1, last)), is_covered, "{:?}", c.truth.violations);
            c.kill(1, true);
        }
        if is_covered {
            c.expect_sound();
        } else {
            assert!(
                c.truth
                    .violations
                    .iter()
                    .all(|why| why.contains("0.log is damaged") && why.contains("zwirn metadata recover"))
            );
            assert_eq!(c.nodes[&1].disk.read(&file).expect("memory"), before);
        }
    }
}

#[test]
fn a_snapshot_with_another_name_does_not_replace_the_log() {
    let (mut c, _) = started(3, 1, 0);
    let id = c.snapshot(1).expect("a state to keep");
    let last = c.commit_some();
    c.kill(1, true);
    let (disk, file) = (c.nodes[&1].disk.clone(), c.files(1, "checkpoint").remove(0));
    let name = crate::snapshot::file_name(OffsetAndEpoch::new(id.offset + 200, id.epoch));
    disk.put(Cluster::path(&name), &disk.read(&file).expect("memory"));
    c.start(1);
    assert!(std::mem::take(&mut c.truth.violations).iter().any(|why| why.contains("was written as")));
    disk.remove_side_file(&Cluster::path(&name)).expect("memory");
    c.start(1);
    assert!(c.run_until(5_000, |c| c.has_applied(1, last)));
    c.expect_sound();
}

#[test]
fn the_snapshot_of_a_format_has_only_one_name() {
    let (c, _) = started(3, 1, 0);
    let header = protocol::messages::SnapshotHeaderRecord::default();
    let records = [ControlRecord::new(ControlRecordType::SnapshotHeader, &header), ControlRecord::snapshot_footer()];
    let bytes = crate::control::batch(Offset(0), LeaderEpoch(0), &records, c.now);
    let is_valid = |(offset, epoch)| crate::snapshot::verify(&bytes, OffsetAndEpoch::from_wire(offset, epoch)).is_ok();
    assert_eq!([(0, 0), (0, 10), (10, 0)].map(is_valid), [true, false, false]);
}

#[test]
fn a_leader_replaces_a_damaged_snapshot_instead_of_sending_it() {
    let (mut c, leader) = started(4, 3, 1);
    c.snapshot(leader).expect("a state to keep");
    let file = c.files(leader, "checkpoint").remove(0);
    c.nodes[&leader].disk.flip_bits(&file, 100, 1);
    wipe(&mut c, 4);
    c.start(4);
    let last = c.commit_some();
    assert!(!c.has_applied(4, Offset(0)) && c.quorum(leader).needs_snapshot(last));
    c.snapshot(leader);
    assert!(c.run_until(2_000, |c| c.everyone_has_applied(last)));
    c.expect_sound();
}

#[test]
fn an_observers_copy_stays_marked_as_shortened_until_it_has_caught_up() {
    let (mut c, leader) = started(5, 1, 1);
    [leader, 2].into_iter().for_each(|id| c.kill(id, false));
    let (disk, segment) = (c.nodes[&2].disk.clone(), c.files(2, "log").remove(0));
    disk.flip_bits(&segment, disk.read(&segment).expect("memory").len() / 2, 1);
    let disk: storage::DiskRef = disk;
    let problem = || crate::MetadataCopy::read(&disk, &Cluster::path("")).expect("memory").problem;
    c.start(2);
    c.run_for(2_000);
    assert!(problem().is_some());
    c.start(leader);
    c.run_for(10_000);
    assert_eq!(problem(), None);
}

#[test]
fn a_snapshot_replaces_a_shorter_log_of_a_later_epoch() {
    for distance in [0, 10] {
        let (mut c, leader) = started(5, 1, 1);
        c.kill(leader, false);
        let (end, now) = (c.quorum(2).log_end(), c.now);
        let id = OffsetAndEpoch::new(end.offset + distance, end.epoch - 1);
        let part = c.with(2, |quorum| quorum.log.snapshots.begin(id)).expect("it runs").expect("memory");
        let writer = SnapshotWriter::new(part, &[ControlRecord::snapshot_header(id, 0, &Default::default())], now)
            .expect("memory");
        writer.finish(now).expect("memory").work.run().expect("memory");
        c.kill(2, false);
        c.start(2);
        assert_eq!(c.quorum(2).log_end(), id);
    }
}

#[test]
fn a_power_failure_takes_neither_the_committed_offset_nor_an_observers_copy() {
    for seed in 0..8 {
        // Without an observer, no request wakes the leader.
        let observers = i32::from(seed % 2 == 0);
        let (mut c, leader) = started(seed, 1, observers);
        let end = c.quorum(leader).log_end();
        for id in 1..=1 + observers {
            c.kill(id, true);
            let disk: DiskRef = c.nodes[&id].disk.clone();
            let copy = MetadataCopy::read(&disk, dir()).expect("memory");
            assert_eq!((copy.end, copy.committed), (end, end.offset), "seed {seed}, node {id}");
        }
    }
}

/// Replaces the node's directory with a recovery from its own copy.
fn recover(c: &mut Cluster, id: i32) {
    let (voter, disk): (_, DiskRef) =
        (c.quorum(id).history.voters().iter().next().expect("a voter").clone(), c.nodes[&id].disk.clone());
    let copy = MetadataCopy::read(&disk, dir()).expect("memory");
    wipe(c, id);
    disk.create_dir_all(dir()).expect("memory");
    copy.write_successor(&disk, (dir(), copy.successor(None, LeaderEpoch(0))), voter, vec![vec![0; 8]], c.now)
        .expect("memory");
}

#[test]
fn old_voters_do_not_elect_a_recovered_controller() {
    let (mut c, _) = started(1, 3, 0);
    recover(&mut c, 1);
    c.start(1);
    let request = requests::vote(c.quorum(1), ReplicaKey::new(NodeId(2), directory_id(2)), true);
    let (context, now) = (RequestContext { listener: LISTENER, version: 2 }, c.now);
    c.kill(2, false);
    c.start(2);
    let response = c.with(2, |quorum| quorum.on_vote(context, &request, now)).expect("it runs");
    assert!(!response.topics[0].partitions[0].vote_granted);
}

#[test]
fn a_recovery_counts_as_used_once_a_node_has_downloaded_it() {
    let (mut c, _) = started(1, 1, 1);
    let copy =
        |c: &Cluster, id: i32| MetadataCopy::read(&(c.nodes[&id].disk.clone() as DiskRef), dir()).expect("memory");
    let original = copy(&c, 1);
    recover(&mut c, 1);
    let recovered = copy(&c, 1);
    assert!(recovered.is_unused_recovery());
    c.start(1);
    assert!(c.run_until(10_000, |c| c.quorum(2).log_end() == recovered.end));
    let downloaded = copy(&c, 2);
    assert!(!downloaded.is_unused_recovery());
    let next = original.successor(Some(&downloaded), LeaderEpoch(0));
    assert!(next.offset > recovered.end.offset && next.epoch > c.quorum(2).epoch, "{next}");
    assert_eq!(original.successor(None, c.quorum(2).epoch), next);
}

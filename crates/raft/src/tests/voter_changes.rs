//! Tests of voter changes in a running cluster.

use protocol::NodeId;
use protocol::error::ErrorCode;
use storage::Disk;

use super::cluster::{Cluster, LISTENER, config, directory_id, endpoint};
use super::scenarios::{format_dynamic, format_dynamic_at};
use crate::types::ReplicaKey;

fn key(id: i32) -> ReplicaKey {
    ReplicaKey::new(NodeId(id), directory_id(id))
}

/// Voters 1 to `voters`, and controllers up to `nodes` that only observe.
fn dynamic(seed: u64, voters: i32, nodes: i32) -> Cluster {
    let mut c = Cluster::new(seed);
    for id in 1..=nodes {
        c.add(config(id, true, &[], &(1..=nodes).collect::<Vec<i32>>()));
    }
    format_dynamic(&mut c, &(1..=voters).collect::<Vec<i32>>());
    c.start_all();
    c.settle_leader(5_000);
    c.run_for(1_000);
    c
}

fn voters(c: &Cluster, id: i32) -> Vec<i32> {
    c.quorum(id).voters().ids().map(|id| id.0).collect()
}

#[test]
fn an_observer_becomes_a_voter_and_its_vote_counts() {
    let mut c = dynamic(41, 3, 5);
    let leader = c.leader().expect("settled");
    assert_eq!(c.add_voter(leader, 4), Some(ErrorCode::None));
    assert_eq!(c.add_voter(leader, 4), Some(ErrorCode::DuplicateVoter));
    assert_eq!(c.add_voter(leader, 5), Some(ErrorCode::None));
    assert!(c.run_until(1_000, |c| (1..=5).all(|id| voters(c, id) == [1, 2, 3, 4, 5])));
    // Three of the five voters are a majority now, and two of the original three are not.
    let others: Vec<i32> = (1..=3).filter(|&id| id != leader).collect();
    c.kill(leader, false);
    c.kill(others[0], false);
    let last = {
        assert!(c.run_until(10_000, |c| c.leader().is_some()), "{}", c.trace.join("\n"));
        c.propose().expect("three of five elect a leader")
    };
    assert!(c.run_until(3_000, |c| c.everyone_has_applied(last)));
    c.kill(others[1], false);
    c.run_for(10_000);
    assert_eq!(c.leader(), None, "two of five do not");
    c.start_all();
    c.settle_leader(10_000);
    c.expect_sound();
}

#[test]
fn a_founder_with_a_part_of_the_log_does_not_act_on_its_old_voters() {
    for (bootstrap, added) in [(&[1][..], 1), (&[1, 2, 3], 1), (&[1, 2, 3], 2)] {
        let mut c = dynamic(43, 1, 3);
        let mut parts = Vec::new();
        for id in [2, 3] {
            let segment = c.files(1, "log").remove(0);
            parts.push((segment.clone(), c.nodes[&1].disk.read(&segment).expect("memory")));
            assert_eq!(c.add_voter(1, id), Some(ErrorCode::None));
            c.run_for(1_000);
        }
        (1..=3).for_each(|id| c.kill(id, false));
        c.add(config(1, true, &[], bootstrap));
        c.start(1);
        c.run_for(100);
        c.kill(1, false);
        // The catch-up has ended before the next voter's addition.
        let (segment, bytes) = &parts[added - 1];
        c.nodes[&1].disk.put(segment, bytes);
        c.start(1);
        c.start(2);
        assert!(!c.run_until(20_000, |c| c.leader().is_some()), "{bootstrap:?}, {added}");
    }
}

#[test]
fn a_removed_leader_serves_until_its_removal_is_committed() {
    let mut c = dynamic(42, 3, 3);
    let leader = c.leader().expect("settled");
    let wrong = ReplicaKey::new(NodeId(leader), directory_id(99));
    assert_eq!(c.remove_voter(leader, wrong), Some(ErrorCode::VoterNotFound));
    assert_eq!(c.remove_voter(leader, key(leader)), Some(ErrorCode::None));
    assert!(c.run_until(5_000, |c| c.leader().is_some_and(|id| id != leader)), "{}", c.trace.join("\n"));
    let next = c.leader().expect("just seen");
    let last = c.propose().expect("it leads");
    assert!(c.run_until(3_000, |c| c.everyone_has_applied(last)), "the removed one goes on as an observer");
    assert!(!c.quorum(leader).is_voter());
    assert_eq!(c.quorum(next).voters().len(), 2);
    c.run_for(20_000);
    assert!(!c.quorum(leader).is_leader(), "and never stands for election");
    assert_eq!(c.remove_voter(leader, key(next)), Some(ErrorCode::NotLeaderOrFollower));
    c.expect_sound();
}

#[test]
fn a_running_voter_is_not_removed_before_a_dead_one() {
    let mut c = dynamic(40, 3, 3);
    let leader = c.leader().expect("settled");
    let [dead, running] = (1..=3).filter(|&id| id != leader).collect::<Vec<_>>()[..] else { panic!("two others") };
    c.kill(dead, false);
    c.run_for(3_000);
    assert_eq!([running, leader].map(|id| c.remove_voter(leader, key(id))), [Some(ErrorCode::InvalidRequest); 2]);
    assert_eq!([dead, running].map(|id| c.remove_voter(leader, key(id))), [Some(ErrorCode::None); 2]);
}

#[test]
fn a_quorum_forms_again_at_the_addresses_of_its_bootstrap_servers() {
    for old_address in [|id| endpoint(id + 10), |id| endpoint(id % 3 + 1)] {
        let mut c = Cluster::new(39);
        (1..=3).for_each(|id| c.add(config(id, true, &[], &[1, 2, 3])));
        format_dynamic_at(&mut c, &[1, 2, 3], old_address);
        c.start_all();
        c.settle_leader(30_000);
        let has_moved =
            |c: &Cluster| (1..=3).all(|id| c.quorum(1).voters().endpoint(NodeId(id), LISTENER) == Some(&endpoint(id)));
        assert!(c.run_until(20_000, has_moved));
        c.expect_sound();
    }
}

#[test]
fn a_running_voter_finds_one_that_has_moved_while_its_old_address_is_still_listed() {
    let mut c = Cluster::new(41);
    (1..=3).for_each(|id| c.add(config(id, true, &[], &[1, 2, 3, 13])));
    format_dynamic(&mut c, &[1, 2, 3]);
    c.start_all();
    let leader = c.settle_leader(5_000);
    let [moved, dead] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    c.run_for(1_000);
    [moved, dead].into_iter().for_each(|id| c.kill(id, false));
    // Only the old leader can win now, because its log is longer.
    c.propose().expect("it still leads");
    c.run_for(10_000);
    c.nodes.get_mut(&moved).expect("added").cfg.listeners = crate::Endpoints::one(LISTENER, endpoint(13));
    c.start(moved);
    assert_eq!(c.settle_leader(30_000), leader);
    c.expect_sound();
}

#[test]
fn unsafe_voter_changes_are_refused() {
    let mut c = dynamic(43, 3, 4);
    let leader = c.leader().expect("settled");
    // It does not answer; nothing is written.
    c.kill(4, false);
    assert_eq!(c.add_voter(leader, 4), Some(ErrorCode::RequestTimedOut));
    assert_eq!(c.quorum(leader).voters().len(), 3);
    // An uncommitted change blocks the next one.
    let others: Vec<i32> = (1..=3).filter(|&id| id != leader).collect();
    c.net.cut(leader, others[0]);
    c.net.cut(leader, others[1]);
    assert_eq!(c.remove_voter(leader, key(others[0])), Some(ErrorCode::RequestTimedOut));
    assert_eq!(c.remove_voter(leader, key(others[1])), Some(ErrorCode::RequestTimedOut));
    c.run_for(10_000);
    c.net.cut.clear();
    let settled = c.settle_leader(10_000);
    let last = c.propose().expect("it leads");
    assert!(c.run_until(5_000, |c| c.everyone_has_applied(last)));
    assert_eq!(voters(&c, settled), [1, 2, 3], "what was not committed is gone");
    assert_eq!(voters(&c, leader), [1, 2, 3]);
    c.expect_sound();

    let mut c = dynamic(44, 1, 1);
    assert_eq!(c.remove_voter(1, key(1)), Some(ErrorCode::InvalidRequest), "the last voter cannot be removed");
    let mut c2 = Cluster::of(45, 3, 0);
    c2.start_all();
    let leader = c2.settle_leader(5_000);
    c2.run_for(500);
    assert_eq!(c2.remove_voter(leader, key(1)), Some(ErrorCode::UnsupportedVersion), "a static quorum");
    c.expect_sound();
}

#[test]
fn a_controller_with_a_new_disk_rejoins_automatically() {
    for seed in 50..60 {
        let mut c = Cluster::new(seed);
        for id in 1..=4 {
            let mut cfg = config(id, true, &[], &[1, 2, 3]);
            cfg.auto_join = true;
            c.add(cfg);
        }
        format_dynamic(&mut c, &[1, 2, 3]);
        c.start_all();
        c.settle_leader(5_000);
        assert!(c.run_until(20_000, |c| voters(c, 1) == [1, 2, 3, 4]), "4 joins");
        c.kill(2, true);
        c.nodes[&2].disk.wipe();
        c.nodes.get_mut(&2).expect("there").cfg.directory_id = directory_id(22);
        c.start(2);
        let new = ReplicaKey::new(NodeId(2), directory_id(22));
        let is_in = |c: &Cluster| c.nodes.keys().all(|id| c.quorum(*id).voters().is_voter(&new));
        assert!(c.run_until(30_000, is_in), "seed {seed}\n{}", c.trace.join("\n"));
        assert_eq!(voters(&c, 2), [1, 2, 3, 4]);
        c.expect_sound();
    }
}

#[test]
fn voters_change_under_faults_and_nothing_committed_is_lost() {
    for seed in 0..60 {
        let mut c = dynamic(1_000 + seed, 3, 5);
        c.net.loss_percent = 3;
        c.net.delay_ms = (0, 20);
        for _ in 0..40 {
            let node = c.rng.i32(1..=5);
            match c.rng.u32(0..8) {
                0 => c.kill(node, false),
                1 => c.kill(node, true),
                2 | 3 => c.start_all(),
                4 | 5 => {
                    if let Some(leader) = c.leader() {
                        c.add_voter(leader, node);
                    }
                }
                _ => {
                    if let Some(leader) = c.leader().filter(|&l| c.quorum(l).voters().len() > 2) {
                        c.remove_voter(leader, key(node));
                    }
                }
            }
            c.propose();
            c.run_for(200);
        }
        c.net.loss_percent = 0;
        c.start_all();
        assert!(c.run_until(60_000, |c| c.leader().is_some()), "seed {seed}\n{}", c.trace.join("\n"));
        c.run_for(5_000);
        let last = c.propose().expect("it leads");
        let is_done = c.run_until(10_000, |c| c.everyone_has_applied(last));
        assert!(is_done, "seed {seed}\n{}", c.trace.join("\n"));
        c.expect_sound();
    }
}

/// Does what `kafka-features upgrade --feature kraft.version=1` does at a node, and drops the error message.
fn raise(c: &mut Cluster, at: i32, validate_only: bool) -> Result<bool, ErrorCode> {
    let epoch = c.quorum(at).epoch();
    let now = c.now;
    let raised = c.with(at, |quorum| quorum.raise_kraft_version(epoch, 1, validate_only, now));
    raised.expect("it runs").map_err(|(error, _)| error)
}

#[test]
fn a_static_quorum_becomes_a_dynamic_one() {
    for seed in 60..70 {
        let mut c = Cluster::of(seed, 3, 1);
        c.start_all();
        let leader = c.settle_leader(5_000);
        // Every follower has to tell the leader about itself first.
        c.run_for(5_000);
        let leader = if c.quorum(leader).is_leader() { leader } else { c.settle_leader(5_000) };
        let follower = (1..=3).find(|id| *id != leader).expect("three of them");
        assert_eq!(raise(&mut c, follower, false), Err(ErrorCode::NotController));
        let end = c.quorum(leader).log_end().offset;
        assert_eq!(raise(&mut c, leader, true), Ok(true));
        assert_eq!((c.quorum(leader).log_end().offset, c.quorum(leader).kraft_version()), (end, 0), "validated only");
        assert_eq!(raise(&mut c, leader, false), Ok(true));
        assert_eq!(c.quorum(leader).log_end().offset, end + 2, "KRaftVersion and Voters");
        assert_eq!(raise(&mut c, leader, false), Ok(false));
        assert!(c.run_until(2_000, |c| (1..=4).all(|id| c.quorum(id).kraft_version() == 1)), "seed {seed}");
        for id in 1..=4 {
            let voters = c.quorum(id).voters();
            assert!(voters.iter().all(|voter| voter.key == key(voter.key.id.0)), "{voters}");
        }
        // The next leader finds them in the log, and they can be changed.
        c.kill(leader, false);
        let next = c.settle_leader(10_000);
        c.run_for(1_000);
        assert_eq!(c.remove_voter(next, key(leader)), Some(ErrorCode::None), "seed {seed}");
        c.start_all();
        let last = c.propose().expect("it leads");
        assert!(c.run_until(5_000, |c| c.everyone_has_applied(last)), "seed {seed}");
        assert_eq!(c.quorum(leader).voters().len(), 2);
        c.expect_sound();
    }
}

#[test]
fn kraft_version_waits_for_every_voter() {
    let mut c = Cluster::of(71, 3, 0);
    c.start_all();
    let leader = c.settle_leader(5_000);
    let silent = (1..=3).find(|id| *id != leader).expect("three of them");
    c.kill(silent, false);
    let end = c.quorum(leader).log_end().offset;
    // The previous leader knew all voters, but a new leader must hear from each of them again.
    let told = raise(&mut c, leader, false);
    assert!(told == Err(ErrorCode::InvalidUpdateVersion), "{told:?}");
    assert_eq!((c.quorum(leader).log_end().offset, c.quorum(leader).kraft_version()), (end, 0));
    c.expect_sound();
}

//! Tiered logs across elections of replicas that are empty, stale or of another history.

use remote::mem::FaultMode;

use super::tiered::{numbers, tiered};
use super::*;

#[test]
fn an_empty_replica_that_is_elected_continues_behind_remote_storage() {
    let (mut cluster, topic) = tiered(2, &[("unclean.leader.election.enable", "true")]);
    let ([leader, follower], old) =
        (cluster.partition(topic, 0).replicas[..].try_into().expect("two"), cluster.store.keys());
    cluster.kill(follower);
    cluster.run(12_000);
    cluster.kill(leader);
    cluster.remove_replica_files(follower);
    cluster.run(30_000);
    assert_eq!(cluster.leader(topic), follower);
    cluster.write_numbers(topic, 12..22);
    cluster.start(leader);
    cluster.run_until_ready();
    cluster.await_local_start(topic, 20);
    cluster.make_leader(topic, leader);
    assert_eq!(cluster.consume(topic, 0), numbers(0..22));
    assert!(old.iter().all(|key| cluster.store.object(key).is_some()));
}

#[test]
fn a_sole_replica_without_a_log_waits_for_the_store_and_repeats_no_remote_offset() {
    let (mut cluster, topic) = tiered(1, &[("unclean.leader.election.enable", "true")]);
    let leader = cluster.leader(topic);
    assert_eq!(cluster.delete_records(leader, "t", 2), (ErrorCode::None, 2));
    cluster.store.set_fault(FaultMode::Unavailable);
    let active = Path::new("/data/t-0/00000000000000000012.log");
    cluster.restart_changed(&[leader], |_, disk| disk.remove_file(active).expect("it exists"));
    cluster.run(30_000);
    assert_eq!(cluster.fetch(leader, topic, 5).0, ErrorCode::NotLeaderOrFollower);
    let status = cluster.members[&leader].node.as_ref().expect("alive").status().broker.and_then(|of| of.tiering);
    assert!(status.expect("it has a store").problems.contains(&("leaderless", 1)));
    cluster.store.set_fault(FaultMode::None);
    cluster.run(3_000);
    cluster.write_numbers(topic, 12..14);
    assert_eq!(cluster.consume(topic, 0), numbers(2..14));
}

#[test]
fn an_unclean_election_of_a_stale_replica_deletes_no_remote_segment() {
    let (mut cluster, topic) = tiered(2, &[("unclean.leader.election.enable", "true")]);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.kill(follower);
    cluster.run(12_000);
    cluster.write_numbers(topic, 14..22);
    cluster.await_local_start(topic, 20);
    let old = cluster.store.keys();
    cluster.kill(leader);
    cluster.start(follower);
    cluster.run(30_000);
    (0..12).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "n"));
    cluster.start(leader);
    cluster.make_leader(topic, leader);
    assert_eq!(cluster.consume(topic, 0), [numbers(0..14), vec!["n".to_owned(); 12]].concat());
    assert!(old.iter().all(|key| cluster.store.object(key).is_some()));
}

#[test]
fn a_sole_replica_without_a_log_repeats_no_offset_whose_objects_are_missing() {
    let (mut cluster, topic) = tiered(1, &[("unclean.leader.election.enable", "true")]);
    let objects: Vec<_> = cluster.store.keys().into_iter().map(|key| (cluster.store.remove(&key), key)).collect();
    cluster.remove_replica_files(cluster.leader(topic));
    cluster.run(30_000);
    cluster.write_numbers(topic, 12..14);
    objects.into_iter().for_each(|(bytes, key)| cluster.store.insert(&key, bytes.expect("it was listed")));
    assert_eq!(cluster.consume(topic, 0), numbers(0..14));
}

#[test]
fn a_replica_that_has_missed_the_disabling_leads() {
    let (mut cluster, topic) = tiered(2, &[("remote.log.delete.on.disable", "true")]);
    let late = cluster.leader(topic);
    cluster.set("local.retention.ms", "1");
    cluster.await_local_start(topic, 14);
    cluster.kill(late);
    cluster.run(12_000);
    cluster.set("remote.storage.enable", "false");
    cluster.run(2_000);
    cluster.set("remote.log.delete.on.disable", "false");
    cluster.start(late);
    cluster.make_leader(topic, late);
    cluster.write_numbers(topic, 14..15);
}

/// The follower stops between `before` and `after`, and is elected once the leader has died. Returns the old leader and the new one.
fn after_unclean_election(
    before: impl Fn(&mut Cluster, Uuid),
    after: impl Fn(&mut Cluster, Uuid),
) -> (Cluster, Uuid, [i32; 2]) {
    let (mut cluster, topic) = tiered(2, &[("unclean.leader.election.enable", "true")]);
    let [old, stale] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    before(&mut cluster, topic);
    cluster.kill(stale);
    cluster.run(12_000);
    after(&mut cluster, topic);
    cluster.run(3_000);
    cluster.kill(old);
    cluster.start(stale);
    cluster.run(30_000);
    (cluster, topic, [old, stale])
}

#[test]
fn a_deletion_in_an_abandoned_history_deletes_no_later_record() {
    let (mut cluster, topic, [old, _]) = after_unclean_election(
        |_, _| {},
        |cluster, topic| {
            cluster.write_numbers(topic, 14..26);
            assert_eq!(cluster.delete_records(cluster.leader(topic), "t", 22), (ErrorCode::None, 22));
        },
    );
    cluster.write_numbers(topic, 14..34);
    cluster.run(3_000);
    cluster.start(old);
    cluster.make_leader(topic, old);
    cluster.run(3_000);
    // The deletion has removed the objects below offset 12, which the stale replica had offloaded.
    assert_eq!((cluster.offset(topic, -2), cluster.consume(topic, 0)), (Ok(12), numbers(12..34)));
}

#[test]
fn a_replica_that_is_truncated_into_its_remote_head_knows_the_producers() {
    let producer = std::cell::RefCell::new(None);
    let write = |cluster: &mut Cluster, topic| {
        let mut begun = cluster.init("p", 600_000);
        cluster.write("p", &mut begun, topic, "open");
        producer.replace(Some(begun));
    };
    let (mut cluster, topic, [old, _]) = after_unclean_election(write, |cluster, topic| {
        assert_eq!(cluster.end("p", producer.borrow_mut().as_mut().expect("it has written"), false), ErrorCode::None);
        cluster.run(500);
        cluster.write_numbers(topic, 16..26);
    });
    cluster.start(old);
    cluster.make_leader(topic, old);
    let request = FetchRequest { isolation_level: 1, ..fetch_request(topic, 12) };
    let bytes = cluster.ask(old, ApiKey::Fetch, 17, &request);
    let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
    let part = &response.responses[0].partitions[0];
    assert_eq!((part.error_code, part.last_stable_offset, part.high_watermark), (0, 14, 15));
}

#[test]
fn a_new_replica_has_the_log_start_before_it_joins_the_isr() {
    let (mut cluster, topic) = tiered(2, &[]);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.set("local.retention.ms", "1");
    cluster.await_local_start(topic, 14);
    cluster.kill(follower);
    cluster.run(12_000);
    assert_eq!(cluster.delete_records(leader, "t", 6), (ErrorCode::None, 6));
    cluster.remove_replica_files(follower);
    cluster.run_until("it is in sync", |cluster| cluster.partition(topic, 0).isr.len() == 2);
    cluster.kill(leader);
    cluster.run(12_000);
    assert_eq!(cluster.consume(topic, 0), numbers(6..14));
}

#[test]
fn a_replica_that_deletions_have_emptied_does_not_continue_an_abandoned_history() {
    let (mut cluster, topic, [old, new]) =
        after_unclean_election(|_, _| {}, |cluster, topic| cluster.write_numbers(topic, 14..26));
    cluster.start(old);
    cluster.run(5_000);
    cluster.set("local.retention.ms", "1");
    cluster.await_local_start(topic, 14);
    assert_eq!(cluster.delete_records(new, "t", 14), (ErrorCode::None, 14));
    cluster.restart_changed(&[old], |_, _| {});
    cluster.make_leader(topic, old);
    assert_eq!(cluster.offset(topic, -1), Ok(14));
}

/// The replica rolls at other offsets than the one that has copied the segment from 16 to 19, and loses offset 19.
#[test]
fn a_remote_head_that_ends_within_a_segment_of_another_history_serves_readers_and_new_replicas() {
    let (mut cluster, topic) = tiered(3, &[("unclean.leader.election.enable", "true")]);
    let [old, cut, stale] = cluster.partition(topic, 0).replicas[..] else { panic!("three replicas") };
    let mut producer = cluster.init("p", 600_000);
    cluster.set("local.retention.bytes", "100000");
    cluster.reassign(old, vec![stale, old, cut]);
    cluster.kill(cut);
    cluster.run(12_000);
    cluster.write_numbers(topic, 14..16);
    cluster.write("p", &mut producer, topic, "x");
    assert_eq!(cluster.end("p", &mut producer, true), ErrorCode::None);
    cluster.run(500);
    cluster.write_numbers(topic, 18..19);
    cluster.set("internal.segment.bytes", "150");
    cluster.start(cut);
    cluster.run(12_000);
    cluster.kill(stale);
    cluster.run(12_000);
    cluster.set("internal.segment.bytes", "300");
    cluster.write_numbers(topic, 19..22);
    cluster.set("local.retention.bytes", "200");
    cluster.run(3_000);
    assert!(cluster.local_segments(cut)[0] == 18 && cluster.remote_segments() == [0, 4, 8, 12, 16]);
    cluster.set("local.retention.bytes", "100000");
    cluster.kill(cut);
    cluster.kill(old);
    cluster.remove_replica_files(old);
    cluster.start(stale);
    cluster.run(30_000);
    cluster.start(cut);
    cluster.make_leader(topic, cut);
    let mut request = FetchRequest { isolation_level: 1, ..fetch_request(topic, 16) };
    request.topics[0].partitions[0].partition_max_bytes = 1;
    let bytes = cluster.ask(cut, ApiKey::Fetch, 17, &request);
    let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
    assert_eq!((response.responses[0].partitions[0].error_code, cluster.offset(topic, -1)), (0, Ok(19)));
    cluster.remove_replica_files(stale);
    cluster.make_leader(topic, stale);
}

#[test]
fn a_gap_that_a_deletion_has_left_is_not_filled_with_an_abandoned_history() {
    let (mut cluster, topic, [old, new]) =
        after_unclean_election(|_, _| {}, |cluster, topic| cluster.write_numbers(topic, 14..42));
    // The new history rolls at other offsets.
    cluster.set("internal.segment.bytes", "220");
    let write = |cluster: &mut Cluster, count| {
        (0..count).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "n"))
    };
    write(&mut cluster, 7);
    cluster.start(old);
    cluster.run(5_000);
    assert_eq!(cluster.delete_records(new, "t", 16), (ErrorCode::None, 16));
    write(&mut cluster, 20);
    cluster.run(5_000);
    cluster.kill(old);
    cluster.run(12_000);
    assert_eq!(cluster.delete_records(new, "t", 27), (ErrorCode::None, 27));
    cluster.run(3_000);
    cluster.kill(new);
    cluster.start(old);
    cluster.run(30_000);
    assert_eq!((cluster.leader(topic), cluster.consume(topic, 0)), (old, vec!["n".to_owned(); 14]));
}

/// The abandoned copies reach offset 40. The new history begins within the first local segment, or within the second.
#[test]
fn lost_epochs_come_from_the_copies_of_the_own_history() {
    for (end, lost_segment) in [(18, None), (18, Some(16)), (14, Some(12))] {
        let (mut cluster, topic, [old, new]) = after_unclean_election(
            |cluster, topic| {
                cluster.set("local.retention.bytes", "100000");
                cluster.write_numbers(topic, 14..end);
            },
            |cluster, topic| cluster.write_numbers(topic, end..42),
        );
        cluster.set("local.retention.bytes", if lost_segment.is_some() { "100000" } else { "1" });
        cluster.reassign(new, vec![new]);
        cluster.start(old);
        cluster.run_until_ready();
        (0..12).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "n"));
        cluster.run(6_000);
        cluster.restart_changed(&[new], |_, disk| {
            disk.remove_file(Path::new("/data/t-0/leader-epoch-checkpoint")).expect("it exists");
            match lost_segment {
                Some(12) => disk.put("/data/t-0/00000000000000000012.log", b""),
                Some(base) => disk.remove_file(Path::new(&format!("/data/t-0/{base:020}.log"))).expect("it exists"),
                None => {}
            }
        });
        cluster.run(30_000);
        let expected = [numbers(0..end), vec!["n".to_owned(); 12]].concat();
        assert_eq!(cluster.consume(topic, 0), expected, "{lost_segment:?}");
    }
}

/// The abandoned copies have epoch 0, which also stands in for lost epochs.
#[test]
fn an_empty_log_without_epochs_leads_with_the_latest_history() {
    let (mut cluster, topic, [old, new]) =
        after_unclean_election(|_, _| {}, |cluster, topic| cluster.write_numbers(topic, 14..42));
    cluster.start(old);
    cluster.run_until_ready();
    (0..12).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), "n"));
    cluster.set("local.retention.ms", "1");
    cluster.await_local_start(topic, 26);
    cluster.kill(old);
    cluster.run(12_000);
    cluster.restart_changed(&[new], |_, disk| disk.put("/data/t-0/leader-epoch-checkpoint", b""));
    cluster.start(old);
    for leader in [new, old] {
        cluster.make_leader(topic, leader);
        assert_eq!(cluster.consume(topic, 0), [numbers(0..14), vec!["n".to_owned(); 12]].concat());
    }
}

#[test]
fn an_empty_log_keeps_its_remote_head_whichever_side_files_it_loses() {
    for is_kept in [|name: &str| !name.ends_with("checkpoint"), |name: &str| name.ends_with(".log")] {
        let (mut cluster, topic) = tiered(2, &[]);
        let replicas = cluster.partition(topic, 0).replicas;
        cluster.set("local.retention.ms", "1");
        cluster.await_local_start(topic, 14);
        cluster.restart_changed(&replicas, |_, disk| {
            let is_side_file = |path: &&std::path::PathBuf| {
                (path.starts_with("/data/t-0") && !path.ends_with("partition.metadata"))
                    || path.ends_with("log-start-offset-checkpoint")
            };
            let paths = disk.paths();
            let lost = paths.iter().filter(is_side_file).filter(|path| !is_kept(&path.to_string_lossy()));
            lost.for_each(|path| disk.remove_file(path).expect("it exists"));
        });
        cluster.run(30_000);
        for leader in replicas {
            cluster.make_leader(topic, leader);
            assert_eq!(cluster.consume(topic, 0), numbers(0..14));
        }
    }
}

/// The ids of the segments are random, so the test replaces the copy several times.
#[test]
fn a_leader_without_a_log_continues_behind_the_replacement_of_a_lost_copy() {
    let (mut cluster, topic) = tiered(1, &[]);
    for end in (16..40).step_by(4) {
        cluster.set("local.retention.bytes", "100000");
        cluster.write_numbers(topic, (end - 4).max(14)..end + 1);
        cluster.run(2_000);
        cluster.store.remove(&cluster.remote_log(end - 4).replace(".log", ".rsm-manifest"));
        cluster.set("local.retention.bytes", "1");
        cluster.await_local_start(topic, end);
        cluster.remove_replica_files(cluster.leader(topic));
        cluster.run_until_ready();
        cluster.run(2_000);
        assert_eq!(cluster.offset(topic, -1), Ok(end));
    }
}

#[test]
fn an_emptied_topic_whose_log_is_lost_continues_no_abandoned_history() {
    let (mut cluster, topic, [old, new]) =
        after_unclean_election(|_, _| {}, |cluster, topic| cluster.write_numbers(topic, 14..42));
    cluster.reassign(new, vec![new]);
    cluster.start(old);
    cluster.run_until_ready();
    cluster.write_numbers(topic, 14..26);
    cluster.run(3_000);
    assert_eq!(cluster.delete_records(new, "t", 26), (ErrorCode::None, 26));
    cluster.run(3_000);
    cluster.remove_replica_files(new);
    cluster.run(30_000);
    assert_eq!(cluster.consume(topic, 0), [""; 0]);
}

/// The short history has the later epoch, and delete-records removes all of it.
#[test]
fn a_leader_without_a_log_continues_its_history_although_a_later_one_is_deleted() {
    let (mut cluster, topic, [old, stale]) =
        after_unclean_election(|_, _| {}, |cluster, topic| cluster.write_numbers(topic, 14..42));
    cluster.write_numbers(topic, 14..22);
    cluster.run(3_000);
    cluster.kill(stale);
    cluster.start(old);
    cluster.run(30_000);
    cluster.reassign(old, vec![old]);
    cluster.start(stale);
    cluster.run_until_ready();
    assert_eq!(cluster.delete_records(old, "t", 24), (ErrorCode::None, 24));
    cluster.run(3_000);
    cluster.remove_replica_files(old);
    cluster.run(30_000);
    assert_eq!(cluster.consume(topic, 0), numbers(24..40));
}

#[test]
fn an_outage_does_not_count_as_the_wait_for_missing_objects() {
    let (mut cluster, topic) = tiered(1, &[]);
    let leader = cluster.leader(topic);
    cluster.store.set_fault(FaultMode::Unavailable);
    cluster.remove_replica_files(leader);
    cluster.run(30_000);
    cluster.store.set_fault(FaultMode::None);
    cluster.store.remove(&cluster.remote_log(8).replace(".log", ".rsm-manifest"));
    for (ms, end) in [(8_000, Err(ErrorCode::NotLeaderOrFollower)), (8_000, Ok(12))] {
        cluster.run(ms);
        assert_eq!(cluster.offset(topic, -1), end);
    }
}

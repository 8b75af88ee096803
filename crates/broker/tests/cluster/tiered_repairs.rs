//! Remote copies repair local segments, and local segments replace remote copies. `simulator --tiered-damage` mixes these faults.

use remote::mem::FaultMode;
use tiering::{MetadataRecord, SegmentState};

use super::tiered::{SETTINGS, TIERED, numbers, tiered};
use super::*;

/// The records from 12 to 29 are local, and those below 28 are copied.
fn with_local_copies(replicas: i16) -> (Cluster, Uuid) {
    let (mut cluster, topic) = tiered(replicas, &[]);
    cluster.set("local.retention.bytes", "100000");
    cluster.write_numbers(topic, 14..30);
    cluster.run(6_000);
    (cluster, topic)
}

fn segment(base: i64) -> std::path::PathBuf {
    format!("/data/t-0/{base:020}.log").into()
}

fn with_empty_store(cluster: &mut Cluster, action: impl FnOnce(&mut Cluster)) {
    let objects: Vec<_> = cluster.store.keys().into_iter().map(|key| (cluster.store.remove(&key), key)).collect();
    action(cluster);
    objects.into_iter().for_each(|(bytes, key)| cluster.store.insert(&key, bytes.expect("it was listed")));
}

/// The leader then prefers another copy.
fn fail_one_read(cluster: &mut Cluster, topic: Uuid, offset: i64) {
    with_empty_store(cluster, |cluster| {
        assert_eq!(cluster.fetch(cluster.leader(topic), topic, offset).0, ErrorCode::KafkaStorageError)
    });
}

#[test]
fn a_segment_and_its_copy_repair_each_other() {
    let (mut cluster, topic) = with_local_copies(1);
    let leader = cluster.leader(topic);
    cluster.members[&leader].disk.flip_bits(&segment(16), 138, 1);
    cluster.store.flip_bits(&cluster.remote_log(16), 68, 1);
    cluster.set("local.retention.bytes", "1");
    cluster.await_local_start(topic, 28);
    assert_eq!(cluster.consume(topic, 0), numbers(0..30));
}

#[test]
fn a_rebuild_gives_up_only_the_batches_that_the_store_lacks_too() {
    let (mut cluster, topic) = with_local_copies(1);
    cluster.store.remove(&cluster.remote_log(12));
    cluster.store.remove(&cluster.remote_log(16));
    // This is the second batch's magic byte.
    cluster.store.flip_bits(&cluster.remote_log(20), 86, 4);
    cluster.restart_changed(&[cluster.leader(topic)], |_, disk| {
        [16, 20].into_iter().for_each(|base| disk.remove_file(&segment(base)).expect("it exists"))
    });
    cluster.run(60_000);
    assert_eq!(cluster.consume(topic, 0), [numbers(0..16), numbers(20..21), numbers(22..30)].concat());
}

#[test]
fn a_rebuild_waits_for_a_store_that_is_empty() {
    let (mut cluster, topic) = with_local_copies(1);
    with_empty_store(&mut cluster, |cluster| {
        cluster.restart_changed(&[cluster.leader(topic)], |_, disk| disk.remove_file(&segment(16)).expect("it exists"));
        cluster.run(60_000);
    });
    cluster.run(31_000);
    assert_eq!(cluster.consume(topic, 0), numbers(0..30));
}

#[test]
fn the_store_restores_a_segment_whose_leader_epoch_is_lost_too() {
    let (mut cluster, topic) = with_local_copies(1);
    let leader = cluster.leader(topic);
    cluster.write_numbers(topic, 30..32);
    for offsets in [32..36, 36..42] {
        cluster.restart_changed(&[leader], |_, _| {});
        cluster.run_until_ready();
        cluster.write_numbers(topic, offsets);
    }
    cluster.run(6_000);
    cluster.restart_changed(&[leader], |_, disk| {
        for path in [segment(32), "/data/t-0/leader-epoch-checkpoint".into()] {
            disk.remove_file(&path).expect("it exists");
        }
    });
    cluster.run(30_000);
    assert_eq!(cluster.consume(topic, 0), numbers(0..42));
}

/// The second follower is so far behind that it drops its log. The log start has passed some records of the others.
#[test]
fn a_follower_replaces_a_copy_that_is_damaged_after_the_leader_has_offloaded() {
    for (end, damaged, start) in [(30, 16, 0), (38, 28, 0), (38, 24, 17), (38, 24, 20)] {
        let (mut cluster, topic) = with_local_copies(2);
        let follower = cluster.partition(topic, 0).replicas[1];
        cluster.kill(follower);
        cluster.run(12_000);
        cluster.write_numbers(topic, 30..end);
        cluster.set("local.retention.bytes", "1");
        cluster.await_local_start(topic, end - 2);
        match start {
            17 => _ = cluster.delete_records(cluster.leader(topic), "t", start),
            20 => cluster.set("retention.bytes", "1200"),
            _ => {}
        }
        cluster.run(3_000);
        cluster.store.flip_bits(&cluster.remote_log(damaged), 68, 1);
        cluster.start(follower);
        cluster.await_local_start(topic, end - 2);
        // The leader reads of the new copy at its next task interval.
        cluster.run(1_000);
        assert_eq!(cluster.consume(topic, 0), numbers(start..end));
        assert_eq!(cluster.members[&follower].disk.files_with(Path::new("/data"), ".records").len(), 0, "{start}");
    }
}

#[test]
fn a_restored_segment_replaces_a_copy_with_placeholders() {
    let (mut cluster, topic) = with_local_copies(1);
    let leader = cluster.leader(topic);
    cluster.store.set_fault(FaultMode::Full);
    cluster.write_numbers(topic, 30..38);
    cluster.run(6_000);
    let backup = cluster.members[&leader].disk.read(&segment(28)).expect("it exists");
    cluster.restart_changed(&[leader], |_, disk| disk.remove_file(&segment(28)).expect("it exists"));
    cluster.store.set_fault(FaultMode::None);
    cluster.run_until("the placeholders are copied", |cluster| cluster.remote_segments().contains(&32));
    cluster.restart_changed(&[leader], |_, disk| disk.put(segment(28), &backup));
    cluster.set("local.retention.bytes", "1");
    cluster.await_local_start(topic, 36);
    fail_one_read(&mut cluster, topic, 28);
    assert_eq!(cluster.consume(topic, 0), numbers(0..38));
}

/// The damaged batch is the marker of a transaction that begins in the previous segment.
#[test]
fn damage_below_the_log_start_neither_stops_the_copies_nor_reopens_a_transaction() {
    let (epoch, content) = (15, 68);
    for position in [epoch, content] {
        let (mut cluster, topic) = tiered(1, &[]);
        let (leader, mut producer) = (cluster.leader(topic), cluster.init("p", 600_000));
        cluster.write_numbers(topic, 14..15);
        cluster.write("p", &mut producer, topic, "x");
        assert_eq!(cluster.end("p", &mut producer, true), ErrorCode::None);
        cluster.await_local_start(topic, 16);
        cluster.write_numbers(topic, 17..18);
        cluster.members[&leader].disk.flip_bits(&segment(16), position, 1);
        assert_eq!(cluster.delete_records(leader, "t", 17), (ErrorCode::None, 17));
        cluster.write_numbers(topic, 18..22);
        cluster.await_local_start(topic, 20);
        cluster.reassign(leader, vec![leader % 3 + 1]);
        cluster.run(5_000);
        assert_ne!(cluster.leader(topic), leader);
        assert_eq!(cluster.consume(topic, 1), numbers(17..22));
    }
}

/// One replica has missed the compaction and copies the key's value. The other has dropped both the value and its tombstone.
#[test]
fn a_change_of_leader_revives_no_key_of_a_once_compacted_topic() {
    let mut cluster = Cluster::configured(3, &["/data"], &|disk| disk.set_time(1_700_000_000_000), SETTINGS);
    cluster.run_until_ready();
    let configs = [TIERED[1], ("min.cleanable.dirty.ratio", "0"), ("delete.retention.ms", "0")];
    let topic = cluster.create_topic_with(1, "t", 1, 2, &configs);
    let [cleaned, dirty] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    let mut keys = 0..;
    let mut write = |cluster: &mut Cluster, count: usize| {
        for key in keys.by_ref().take(count) {
            cluster.produce_with(cleaned, topic, Some(&format!("{key:x}")), "k");
        }
        cluster.run(20_000);
    };
    write(&mut cluster, 1);
    cluster.produce_with(cleaned, topic, Some("z"), "gone");
    write(&mut cluster, 20);
    cluster.produce_any(cleaned, PartitionKey::new(topic, 0), (Some("z"), None), -1);
    cluster.kill(dirty);
    cluster.run(12_000);
    cluster.set("cleanup.policy", "compact");
    (0..3).for_each(|_| write(&mut cluster, 4));
    cluster.set("cleanup.policy", "delete");
    assert_eq!(cluster.consume(topic, 0), ["k"; 33]);
    cluster.start(dirty);
    cluster.make_leader(topic, dirty);
    cluster.alter_broker(dirty, &dirty.to_string(), "remote.log.manager.copy.max.bytes.per.second", Some("1"));
    [("local.retention.bytes", "1800"), TIERED[0]].into_iter().for_each(|(key, value)| cluster.set(key, value));
    cluster.run(5_000);
    assert_eq!(cluster.remote_segments(), [0]);
    cluster.make_leader(topic, cleaned);
    cluster.run(5_000);
    fail_one_read(&mut cluster, topic, 0);
    assert_eq!((cluster.local_segments(cleaned), cluster.consume(topic, 0)), (vec![35], vec!["k".to_owned(); 33]));
}

/// Another replica's cleaner may have dropped a tombstone, so a repair from there must not follow a remote value. The leader sees the change
/// of the policy, and the follower learns of it from the leader.
#[test]
fn a_replica_whose_cleaner_never_ran_offloads_the_compacted_offsets_together() {
    let mut cluster = Cluster::configured(3, &["/data"], &|disk| disk.set_time(1_700_000_000_000), SETTINGS);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 2, &[TIERED[1], ("min.compaction.lag.ms", "3600000")]);
    let follower = cluster.partition(topic, 0).replicas[1];
    cluster.run(500);
    cluster.write_numbers(topic, 0..14);
    cluster.kill(follower);
    for policy in ["compact", "delete"] {
        cluster.run(12_000);
        cluster.set("cleanup.policy", policy);
    }
    cluster.start(follower);
    cluster.run(12_000);
    cluster.write_numbers(topic, 14..22);
    // Only the first segment exceeds this.
    cluster.set("local.retention.bytes", "1200");
    cluster.set("remote.storage.enable", "true");
    cluster.await_local_start(topic, 16);
}

/// No copy ends where the follower's segments do if it has rolled them at other offsets.
#[test]
fn a_follower_replaces_a_lost_producer_snapshot_before_it_offloads_up_to_it() {
    for (segment_bytes, start) in [("300", 36), ("400", 33)] {
        let (mut cluster, topic) = with_local_copies(2);
        let follower = cluster.partition(topic, 0).replicas[1];
        cluster.kill(follower);
        cluster.run(12_000);
        let mut producer = cluster.init("p", 600_000);
        cluster.write("p", &mut producer, topic, "x");
        assert_eq!(cluster.end("p", &mut producer, true), ErrorCode::None);
        cluster.run(500);
        cluster.write_numbers(topic, 32..38);
        cluster.set("internal.segment.bytes", segment_bytes);
        cluster.start(follower);
        cluster.run(12_000);
        let name = format!("{start}.snapshot");
        let read = |cluster: &Cluster| cluster.members[&follower].disk.files_with(Path::new("/data/t-0"), &name);
        let intact = read(&cluster);
        assert_eq!(intact.len(), 1, "{:?}", cluster.local_segments(follower));
        cluster.restart_changed(&[follower], |_, disk| disk.put(segment(start).with_extension("snapshot"), b"torn"));
        cluster.set("local.retention.bytes", "1");
        cluster.run(10_000);
        assert_eq!((cluster.local_segments(follower)[0], read(&cluster)), (start, intact));
    }
}

/// The epochs begin at 0, 14 and 22, within the segments. A new replica gets the wrong ones from the last copy.
#[test]
fn the_metadata_correct_a_wrong_digit_in_the_epochs_of_the_remote_head() {
    let wrong = [[4, 22], [10, 22], [15, 22], [16, 22], [14, 20], [14, 26], [14, 32]];
    for (starts, is_in_store) in wrong.into_iter().flat_map(|starts| [(starts, false), (starts, true)]) {
        let (mut cluster, topic) = tiered(1, &[]);
        let leader = cluster.leader(topic);
        for offsets in [14..22, 22..42] {
            cluster.restart_changed(&[leader], |_, _| {});
            cluster.run_until_ready();
            cluster.write_numbers(topic, offsets);
        }
        cluster.await_local_start(topic, 40);
        let path = Path::new("/data/t-0/leader-epoch-checkpoint");
        let intact = String::from_utf8(cluster.members[&leader].disk.read(path).expect("it exists")).expect("text");
        let text =
            intact.replace(" 14\n", &format!(" {:02}\n", starts[0])).replace(" 22\n", &format!(" {}\n", starts[1]));
        assert_ne!(text, intact);
        if is_in_store {
            let key = cluster.remote_log(36).replace(".log", ".indexes");
            let mut object = cluster.store.object(&key).expect("it exists");
            let at = object.windows(text.len()).position(|bytes| bytes == intact.as_bytes()).expect("the epochs");
            object[at..at + text.len()].copy_from_slice(text.as_bytes());
            cluster.store.insert(&key, object);
            cluster.reassign(leader, vec![leader % 3 + 1]);
        } else {
            cluster.restart_changed(&[leader], |_, disk| disk.put(path, text.as_bytes()));
        }
        cluster.run(10_000);
        assert_eq!(cluster.leader(topic) != leader, is_in_store);
        assert_eq!(cluster.consume(topic, 0), numbers(0..42), "{starts:?}");
        let corrected = cluster.members[&cluster.leader(topic)].disk.read(path).expect("it exists");
        assert!(corrected[4..].starts_with(&intact.as_bytes()[4..]), "{starts:?}");
    }
}

#[test]
fn a_follower_keeps_its_remote_head_if_nothing_explains_its_leaders_start() {
    let (mut cluster, topic) = tiered(2, &[]);
    let [healthy, other] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.restart_changed(&[other], |_, disk| {
        disk.put("/data/t-0/leader-epoch-checkpoint", b"0\n1\n0 12\n");
        disk.put("/data/log-start-offset-checkpoint", b"0\n1\nt 0 12\n");
    });
    cluster.make_leader(topic, other);
    cluster.write_numbers(topic, 14..15);
    cluster.run(5_000);
    assert_eq!(cluster.offset(topic, -2), Ok(12));
    // The follower then falls behind its leader's local start.
    cluster.kill(healthy);
    cluster.run(12_000);
    cluster.write_numbers(topic, 15..26);
    cluster.await_local_start(topic, 24);
    cluster.start(healthy);
    cluster.make_leader(topic, healthy);
    cluster.run(1_000);
    assert_eq!(cluster.consume(topic, 0), numbers(0..26));
    // The new replica continues behind a copy that has the wrong start in its epochs.
    cluster.remove_replica_files(other);
    cluster.make_leader(topic, other);
    cluster.run(2_000);
    assert_eq!(cluster.consume(topic, 0), numbers(0..26));
}

#[test]
fn a_follower_that_has_missed_the_expiry_of_a_quiet_topic_revives_no_record() {
    let (mut cluster, topic) = with_local_copies(2);
    let follower = cluster.partition(topic, 0).replicas[1];
    cluster.kill(follower);
    for retention_ms in ["1", "-1"] {
        cluster.run(12_000);
        cluster.set("retention.ms", retention_ms);
    }
    cluster.start(follower);
    cluster.run(12_000);
    cluster.make_leader(topic, follower);
    cluster.run(1_000);
    assert_eq!(cluster.offset(topic, -2), Ok(30));
}

#[test]
fn a_leader_with_a_shorter_default_retention_expires_nothing_until_all_brokers_have_it() {
    for local_bytes in ["1", "100000"] {
        let mut cluster = Cluster::configured(3, &["/data"], &|disk| disk.set_time(1_700_000_000_000), SETTINGS);
        cluster.run_until_ready();
        let topic =
            cluster.create_topic_with(1, "t", 1, 1, &[TIERED[0], TIERED[1], ("local.retention.bytes", local_bytes)]);
        cluster.run(500);
        cluster.write_numbers(topic, 0..14);
        let leader = cluster.leader(topic);
        for (brokers, expected) in [(leader.to_string(), numbers(0..14)), (String::new(), Vec::new())] {
            cluster.run(3_000);
            assert_eq!(cluster.alter_broker(leader, &brokers, "log.retention.ms", Some("1000")).0, ErrorCode::None);
            cluster.run(15_000);
            assert_eq!(cluster.consume(topic, 0), expected, "with local.retention.bytes={local_bytes}");
        }
    }
}

/// The metadata topic refuses the old leader's write until its successor has offloaded the records.
#[test]
fn a_purge_that_arrives_after_the_topic_is_tiered_again_deletes_no_offloaded_record() {
    let (mut cluster, topic) = with_local_copies(2);
    let [old, new] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    let limit_writes = |cluster: &mut Cluster, bytes| {
        let (code, _) = cluster.alter_config(old, (TOPIC, "__remote_log_metadata"), "max.message.bytes", Some(bytes));
        assert_eq!(code, ErrorCode::None);
    };
    assert_eq!(cluster.delete_records(old, "t", 12), (ErrorCode::None, 12));
    cluster.run(2_000);
    limit_writes(&mut cluster, "1");
    for (key, value) in [("remote.log.delete.on.disable", "true"), ("remote.storage.enable", "false"), TIERED[0]] {
        cluster.set(key, value);
        cluster.run(2_000);
    }
    cluster.reassign(old, vec![new]);
    cluster.set("local.retention.bytes", "1");
    cluster.await_local_start(topic, 28);
    limit_writes(&mut cluster, "1000000");
    cluster.run(10_000);
    assert_eq!(cluster.consume(topic, 0), numbers(12..30));
}

/// The offsets of the segments that Apache Kafka would list.
fn listed_by_kafka(cluster: &Cluster) -> Vec<(i64, i64)> {
    let mut listed = std::collections::BTreeMap::new();
    for record in cluster.remote_metadata() {
        match record {
            MetadataRecord::CopyStarted(of) => _ = listed.insert(of.id, (of.start.0, of.end.0)),
            MetadataRecord::Update { id, state: SegmentState::DeleteStarted, .. } => _ = listed.remove(&id),
            _ => {}
        }
    }
    let mut offsets = Vec::from_iter(listed.into_values());
    offsets.sort_unstable();
    offsets
}

/// Apache Kafka reads the segment with the greatest start, and the follower has rolled at other offsets than its leader.
#[test]
fn a_replaced_copy_is_unlisted_for_kafka_and_keeps_its_objects() {
    let (mut cluster, topic) = tiered(2, &[]);
    let follower = cluster.partition(topic, 0).replicas[1];
    cluster.kill(follower);
    cluster.run(12_000);
    cluster.set("local.retention.bytes", "100000");
    cluster.write_numbers(topic, 14..26);
    cluster.set("internal.segment.bytes", "1000");
    cluster.start(follower);
    cluster.run(12_000);
    cluster.write_numbers(topic, 26..27);
    cluster.kill(follower);
    cluster.run(12_000);
    cluster.set("internal.segment.bytes", "300");
    cluster.write_numbers(topic, 27..30);
    cluster.set("local.retention.bytes", "1");
    cluster.await_local_start(topic, 28);
    let objects = cluster.store.keys();
    cluster.store.flip_bits(&cluster.remote_log(16), 68, 1);
    cluster.start(follower);
    cluster.run(20_000);
    assert_eq!(listed_by_kafka(&cluster), [(0, 4), (4, 8), (8, 12), (12, 26), (24, 28)]);
    assert_eq!(cluster.consume(topic, 0), numbers(0..30));
    assert!(objects.iter().all(|key| cluster.store.object(key).is_some()));
}

/// Without its file, the log takes its end for the end of the cleaned offsets.
#[test]
fn a_lost_compacted_end_does_not_turn_an_offload_into_damage() {
    let (mut cluster, topic) = super::tiered::once_compacted(true);
    let leader = cluster.leader(topic);
    cluster.set("local.retention.bytes", "100000");
    cluster.set("retention.ms", "-1");
    (0..8).for_each(|_| _ = cluster.produce_with(leader, topic, Some("z"), "k"));
    cluster.run(6_000);
    let segments = cluster.local_segments(leader);
    cluster.restart_changed(&[leader], |_, disk| disk.put("/data/t-0/zwirn-compacted-end", b""));
    cluster.run(10_000);
    assert_eq!(cluster.local_segments(leader), segments);
}

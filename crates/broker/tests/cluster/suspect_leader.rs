//! A follower waits at its leader's suspect segments, and the leader's rebuild waits for the follower's answer. Both waits must end.

use std::path::PathBuf;

use protocol::PartitionKey;

use super::*;

const RECORDS: usize = 9;
/// The last byte of a batch's leader epoch.
const EPOCH_AT: usize = 15;
const COMPACTED: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01"), ("internal.segment.bytes", "300")];

/// Two replicas, and a new leader epoch after every third record. The follower stops after `copied` records.
fn with_lagging_follower(copied: usize) -> (Cluster, Uuid, [i32; 2]) {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 2, &[("internal.segment.bytes", "300")]);
    cluster.run(500);
    let mut running = cluster.partition(topic, 0).replicas.to_vec();
    let mut follower = -1;
    for number in 0..RECORDS {
        if number == copied {
            let leader = cluster.leader(topic);
            follower = running.iter().copied().find(|id| *id != leader).expect("two replicas");
            running = vec![leader];
            cluster.run(6_000);
            cluster.kill(follower);
            cluster.run(2_000);
        }
        if number % 3 == 0 && number > 0 {
            cluster.restart_changed(&[cluster.leader(topic)], |_, _| {});
        }
        cluster.produce_somewhere(PartitionKey::new(topic, 0), &number.to_string());
    }
    cluster.run(6_000);
    (cluster, topic, [running[0], follower])
}

fn flip_epoch(disk: &MemDisk, offset: usize, bit: u8) {
    let is_segment = |path: &&PathBuf| path.starts_with("/data/t-0") && path.extension().is_some_and(|e| e == "log");
    for path in disk.paths().iter().filter(is_segment) {
        let (bytes, mut at) = (disk.read(path).expect("a file"), 0);
        for batch in Batches::new(&bytes).map_while(Result::ok) {
            if batch.header.base_offset == Offset(offset as i64) {
                return disk.flip_bits(path, at + EPOCH_AT, bit);
            }
            at += batch.bytes.len();
        }
    }
    panic!("no batch has offset {offset}");
}

fn expect_healed(cluster: &mut Cluster, topic: Uuid, case: &str) {
    let is_in_sync = |_| {
        cluster.run(1_000);
        cluster.partition(topic, 0).isr.len() == 2
    };
    assert!((0..60).any(is_in_sync), "{case}");
    let mut values = Vec::new();
    for _ in 0..30 {
        let leader = cluster.leader(topic);
        let (error, more) = cluster.fetch(leader, topic, values.len() as i64);
        values.extend(more);
        match error {
            ErrorCode::None if values.len() >= RECORDS => break,
            ErrorCode::None => {}
            _ => cluster.run(1_000),
        }
    }
    values.truncate(RECORDS);
    assert_eq!(values, (0..RECORDS).map(|number| number.to_string()).collect::<Vec<_>>(), "{case}");
}

fn flip_on_leader(copied: usize, is_requested: bool, flips: &[(usize, u8)]) {
    for (offset, bit) in flips.iter().copied() {
        let (mut cluster, topic, [leader, follower]) = with_lagging_follower(copied);
        cluster.restart_changed(&[leader], |_, disk| {
            flip_epoch(disk, offset, bit);
            is_requested.then(|| disk.put("/data/t-0/zwirn-damage", b""));
        });
        cluster.start(follower);
        expect_healed(&mut cluster, topic, &format!("bit {bit} of offset {offset}"));
    }
}

#[test]
fn a_flipped_leader_epoch_does_not_stop_a_follower_that_lacks_the_batch() {
    flip_on_leader(2, false, &[(3, 1), (6, 1), (7, 64)]);
}

#[test]
fn a_flipped_leader_epoch_does_not_stop_a_follower_that_has_the_batch() {
    flip_on_leader(7, false, &[(3, 1), (3, 64)]);
}

#[test]
fn a_wrong_epoch_file_does_not_stop_a_follower() {
    for shift in [1, -1] {
        let (mut cluster, topic, [leader, follower]) = with_lagging_follower(2);
        for _ in 0..2 {
            cluster.restart_changed(&[leader], |_, _| {});
            cluster.produce_somewhere(PartitionKey::new(topic, 0), "later");
        }
        cluster.restart_changed(&[leader], |_, disk| {
            let path = Path::new("/data/t-0/leader-epoch-checkpoint");
            let text = String::from_utf8(disk.read(path).expect("a file")).expect("text");
            let entry = text.lines().nth(4).expect("an entry");
            let (epoch, offset) = entry.split_once(' ').expect("two numbers");
            let moved = format!("\n{epoch} {}\n", offset.parse::<i64>().expect("a number") + shift);
            disk.put(path, text.replace(&format!("\n{entry}\n"), &moved).as_bytes());
        });
        cluster.start(follower);
        expect_healed(&mut cluster, topic, &format!("an entry is moved by {shift}"));
    }
}

/// Returns the cluster, the topic, its leader and its follower.
fn with_two_replicas(settings: &[(&'static str, &'static str)]) -> (Cluster, Uuid, [i32; 2]) {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 2, settings);
    cluster.run(500);
    let leader = cluster.leader(topic);
    let follower = cluster.partition(topic, 0).replicas.iter().copied().find(|id| *id != leader).expect("two replicas");
    (cluster, topic, [leader, follower])
}

/// The leader dies with offsets 3 to 5, which no follower has. The follower writes other records there, and then three in each of `elections` epochs.
/// Returns the cluster, the topic, the new leader and the old one.
fn with_abandoned_records(elections: usize) -> (Cluster, Uuid, [i32; 2]) {
    let settings = [("internal.segment.bytes", "300"), ("unclean.leader.election.enable", "true")];
    let (mut cluster, topic, [old, new]) = with_two_replicas(&settings);
    let write = |cluster: &mut Cluster, value| {
        (0..3).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), value))
    };
    write(&mut cluster, "new");
    cluster.run(6_000);
    cluster.kill(new);
    cluster.run(12_000);
    write(&mut cluster, "old");
    cluster.kill(old);
    cluster.start(new);
    cluster.run(30_000);
    write(&mut cluster, "new");
    for _ in 0..elections {
        cluster.restart_changed(&[new], |_, _| {});
        write(&mut cluster, "new");
    }
    cluster.run(6_000);
    (cluster, topic, [new, old])
}

fn expect_no_abandoned_records(cluster: &mut Cluster, topic: Uuid, [new, old]: [i32; 2]) {
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "new");
    cluster.start(old);
    cluster.run(60_000);
    assert_eq!(cluster.partition(topic, 0).isr.len(), 2);
    assert!([new, old].iter().all(|id| !cluster.segment_bytes(*id).windows(3).any(|bytes| bytes == b"old")));
}

#[test]
fn a_misplaced_epoch_does_not_make_abandoned_records_win() {
    let (mut cluster, topic, [new, old]) = with_abandoned_records(3);
    let path = Path::new("/data/t-0/leader-epoch-checkpoint");
    cluster.restart_changed(&[new], |_, disk| {
        let text = String::from_utf8(disk.read(path).expect("a file")).expect("text");
        assert!(text.contains(" 3\n"), "{text}");
        disk.put(path, text.replace(" 3\n", " 5\n").as_bytes());
    });
    expect_no_abandoned_records(&mut cluster, topic, [new, old]);
}

#[test]
fn a_lowered_epoch_in_an_epochs_first_batch_leaves_no_abandoned_record() {
    let (mut cluster, topic, [new, old]) = with_abandoned_records(1);
    let batches = cluster.segment_bytes(new);
    let epoch = Batches::new(&batches).nth(3).expect("a batch").expect("intact").header.partition_leader_epoch;
    cluster.restart_changed(&[new], |_, disk| flip_epoch(disk, 3, 1 << epoch.0.ilog2()));
    expect_no_abandoned_records(&mut cluster, topic, [new, old]);
}

#[test]
fn a_copy_of_a_compacted_log_knows_where_its_epochs_begin() {
    let (mut cluster, topic, [leader, follower]) = with_two_replicas(&COMPACTED);
    cluster.produce_with(leader, topic, Some("kept"), "x");
    cluster.run(6_000);
    cluster.kill(follower);
    cluster.run(12_000);
    cluster.restart_changed(&[leader], |_, _| {});
    cluster.run(30_000);
    (0..12).for_each(|_| _ = cluster.produce_with(leader, topic, Some("key"), "x"));
    cluster.run(60_000);
    assert!(Batches::new(&cluster.segment_bytes(leader)).flatten().all(|batch| batch.header.base_offset != Offset(1)));
    cluster.start(follower);
    cluster.run(6_000);
    // Without its witness and its recovery point, the next start reads all epochs from the batches.
    cluster.kill(follower);
    let disk = cluster.members[&follower].disk.clone();
    disk.remove_file(&disk.witness_path(Path::new("/data")).expect("a witness")).expect("a file");
    disk.put("/data/recovery-point-offset-checkpoint", b"");
    cluster.kill(leader);
    cluster.start(follower);
    cluster.run(1_000);
    let text =
        String::from_utf8(disk.read(Path::new("/data/t-0/leader-epoch-checkpoint")).expect("a file")).expect("text");
    assert!(text.lines().nth(3).is_some_and(|line| line.ends_with(" 1")), "{text}");
}

#[test]
fn a_replica_that_truncates_compacted_records_gets_the_earlier_values_back() {
    let unclean = ("unclean.leader.election.enable", "true");
    let (mut cluster, topic, [old, new]) = with_two_replicas(&[&COMPACTED[..], &[unclean]].concat());
    let has_first_value = |cluster: &Cluster| cluster.segment_bytes(old).windows(5).any(|bytes| bytes == b"first");
    cluster.produce_with(old, topic, Some("key"), "first");
    cluster.produce_with(old, topic, Some("other"), "x");
    cluster.run(6_000);
    cluster.kill(new);
    cluster.run(12_000);
    (0..12).for_each(|_| _ = cluster.produce_with(old, topic, Some("key"), "x"));
    cluster.run(60_000);
    assert!(!has_first_value(&cluster));
    cluster.kill(old);
    cluster.start(new);
    cluster.run(30_000);
    cluster.start(old);
    cluster.run(60_000);
    assert!(has_first_value(&cluster));
}

#[test]
fn a_lagging_replica_keeps_its_values_until_it_has_their_replacements() {
    let settings = [("segment.ms", "1"), ("follower.replication.throttled.replicas", "*")];
    let (mut cluster, topic, [leader, late]) = with_two_replicas(&[&COMPACTED[..2], &settings].concat());
    let write = |cluster: &mut Cluster, keys: &[&'static str], value: &str| {
        for key in keys {
            assert_eq!(cluster.produce_with(leader, topic, Some(key), value).0, ErrorCode::None);
            cluster.run(100);
        }
    };
    let has_first_value =
        |cluster: &Cluster, id: i32| cluster.segment_bytes(id).windows(5).any(|bytes| bytes == b"first");
    write(&mut cluster, &["key"], "first");
    write(&mut cluster, &["other"], "x");
    cluster.kill(late);
    cluster.run(12_000);
    let rate = "follower.replication.throttled.rate";
    assert_eq!(cluster.alter_broker(leader, "", rate, Some("1")).0, ErrorCode::None);
    write(&mut cluster, &["a", "b", "c"], &"x".repeat(900_000));
    write(&mut cluster, &["key"], "x");
    write(&mut cluster, &["d", "e"], &"x".repeat(900_000));
    cluster.run(60_000);
    assert!(!has_first_value(&cluster, leader));
    cluster.members[&late].disk.put("/data/t-0/zwirn-damage", b"");
    cluster.start(late);
    cluster.run(5_000);
    assert!(has_first_value(&cluster, late));
    assert_eq!(cluster.alter_broker(leader, "", rate, None).0, ErrorCode::None);
    cluster.run(60_000);
    assert_eq!((has_first_value(&cluster, late), cluster.broker_status(late).damaged_replicas), (false, 0));
}

/// The leader would otherwise make its followers truncate the epoch's only batch.
#[test]
fn a_raised_entry_is_not_taken_for_a_lowered_batch() {
    let (mut cluster, topic, [new, _]) = with_abandoned_records(0);
    cluster.restart_changed(&[new], |_, _| {});
    let offset = cluster.produce_somewhere(PartitionKey::new(topic, 0), "new");
    cluster.restart_changed(&[new], |_, _| {});
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "new");
    cluster.run(6_000);
    let path = Path::new("/data/t-0/leader-epoch-checkpoint");
    let text = |disk: &MemDisk| String::from_utf8(disk.read(path).expect("a file")).expect("text");
    let before = text(&cluster.members[&new].disk);
    let entry = before.lines().find_map(|line| line.strip_suffix(&format!(" {offset}")));
    let epoch: i32 = entry.expect("an entry").parse().expect("a number");
    let raised = before.replace(&format!("{epoch} {offset}\n"), &format!("{} {offset}\n", epoch | 1));
    assert_ne!(raised, before);
    cluster.restart_changed(&[new], |_, disk| disk.put(path, raised.as_bytes()));
    assert!(text(&cluster.members[&new].disk).contains(&format!("\n{epoch} {offset}\n")));
}

/// The log would otherwise end in an older epoch, and lose an election against a longer log that has diverged.
#[test]
fn a_lowered_epoch_in_the_last_batch_leaves_the_epoch_file_alone() {
    let (mut cluster, topic, [leader, follower]) = with_lagging_follower(2);
    let disk = cluster.members[&leader].disk.clone();
    let epochs = || disk.read(Path::new("/data/t-0/leader-epoch-checkpoint")).expect("a file");
    let entries = |bytes: Vec<u8>| -> Vec<String> {
        String::from_utf8_lossy(&bytes).lines().skip(2).take(3).map(str::to_owned).collect()
    };
    let (before, epoch) = (entries(epochs()), cluster.partition(topic, 0).image.leader_epoch);
    cluster.restart_changed(&[leader], |_, disk| flip_epoch(disk, RECORDS - 1, 1 << epoch.0.ilog2()));
    assert_eq!(entries(epochs()), before);
    cluster.start(follower);
    expect_healed(&mut cluster, topic, "");
}

/// A follower of Apache Kafka serves the leader's rebuild only up to the high watermark that it knows.
#[test]
fn a_follower_learns_the_high_watermark_in_a_hole() {
    let (mut cluster, topic, [leader, follower]) = with_lagging_follower(2);
    cluster.restart_changed(&[leader], |_, disk| {
        disk.remove_file(Path::new("/data/t-0/00000000000000000000.log")).expect("a segment");
    });
    cluster.run(15_000);
    let mut request = fetch_request(topic, 2);
    (request.replica_id, request.max_wait_ms) = (follower, 100);
    let bytes = cluster.ask(leader, ApiKey::Fetch, 13, &request);
    let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 13).expect("decodes");
    let part = &response.responses[0].partitions[0];
    assert_eq!((part.error_code, part.high_watermark), (0, RECORDS as i64));
}

#[test]
fn a_requested_rebuild_gets_past_a_flipped_leader_epoch() {
    flip_on_leader(5, true, &[(3, 4), (8, 64)]);
}

#[test]
fn a_requested_rebuild_gets_past_a_flipped_leader_epoch_of_its_follower() {
    let (mut cluster, topic, [leader, follower]) = with_lagging_follower(5);
    flip_epoch(&cluster.members[&follower].disk, 1, 64);
    cluster.restart_changed(&[leader], |_, disk| disk.put("/data/t-0/zwirn-damage", b""));
    cluster.start(follower);
    expect_healed(&mut cluster, topic, "");
}

#[test]
fn a_requested_rebuild_gets_past_the_diverged_batches_of_its_follower() {
    let (mut cluster, topic, [leader, follower]) = with_lagging_follower(4);
    let spec = BatchSpec { base_offset: Offset(4), partition_leader_epoch: LeaderEpoch(0), ..Default::default() };
    let mut diverged = BatchBuilder::new(spec);
    (0..2).for_each(|_| diverged.append(0, None, Some(b"diverged"), &[]));
    let entry = format!("/data/quarantine.t.0.{topic}.diverged.4.5.0.0.-1.{}.records", i64::MAX / 2);
    cluster.members[&follower].disk.put(entry, &diverged.build());
    cluster.restart_changed(&[leader], |_, disk| disk.put("/data/t-0/zwirn-damage", b""));
    cluster.start(follower);
    expect_healed(&mut cluster, topic, "");
}

//! Disks that fill up, and the remedies that free them.

use protocol::PartitionKey;
use remote::mem::FaultMode;

use super::*;

fn short_and_long(short: i32, long: i32, topic_id: Uuid) -> ProduceRequest<'static> {
    let part = |index: i32, value: &str| {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(0, None, Some(value.as_bytes()), &[]);
        let records = Some(Records::Inline(builder.build().into()));
        PartitionProduceData { index, records, ..Default::default() }
    };
    let partition_data = vec![part(short, "short"), part(long, &"x".repeat(100_000))];
    let topic_data = vec![TopicProduceData { topic_id, partition_data, ..Default::default() }];
    ProduceRequest { acks: 1, timeout_ms: 5_000, topic_data, ..Default::default() }
}

/// A flush that began before a follower gave up its full directory must not make it fetch again. The controller, which
/// would notify the other brokers, is unreachable.
#[test]
fn a_follower_with_a_full_disk_does_not_resume_after_a_flush() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 6, 3, &[("flush.messages", "1")]);
    cluster.run(500);
    let status = |c: &Cluster, id: i32| c.members[&id].node.as_ref().expect("it runs").status();
    let controller = (1..=3).find(|id| status(&cluster, *id).active_controller).expect("one of them");
    let [leader, follower] = (1..=3).filter(|id| *id != controller).collect::<Vec<_>>()[..] else { panic!("two") };
    let led: Vec<i32> = (0..6).filter(|index| cluster.partition(topic, *index).leader == leader).collect();
    let end = |c: &Cluster| {
        let partitions = status(c, follower).broker.expect("a broker").partitions;
        partitions.iter().find(|p| p.topic_id == topic && p.partition == led[0]).expect("a replica").log_end
    };
    cluster.members[&follower].disk.limit_free_space("/", 50_000);
    cluster.members.get_mut(&controller).expect("a member").node = None;
    cluster.frozen.insert(controller);
    // Both batches arrive in one fetch response. The first fits and is flushed, and the second does not fit.
    cluster.ask(leader, ApiKey::Produce, 13, &short_and_long(led[0], led[1], topic));
    assert_eq!(end(&cluster), 1);
    cluster.ask(leader, ApiKey::Produce, 13, &short_and_long(led[0], led[1], topic));
    assert_eq!(end(&cluster), 1, "others have the partitions of this directory meanwhile");
}

#[test]
fn a_follower_with_a_full_disk_names_the_leader() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(500);
    let follower = cluster.partition(topic, 0).leader % 3 + 1;
    cluster.members[&follower].disk.limit_free_space("/", 5_000);
    cluster.run(1_500);
    assert_eq!(cluster.produce(follower, topic, &"x".repeat(10_000)).0, ErrorCode::NotLeaderOrFollower);
}

/// Other brokers take over the replicated partitions, and the unreplicated ones stay readable here. The same holds if
/// the full directory is one of two.
#[test]
fn a_full_broker_keeps_serving_its_unreplicated_partitions() {
    for dirs in [&["/data"][..], &["/data", "/more"]] {
        let mut cluster = Cluster::with_dirs(3, dirs);
        cluster.run_until_ready();
        let own = cluster.create_topic(1, "own", 1, 1);
        cluster.run(500);
        let full = cluster.leader(own);
        let shared = cluster.create_topic(1, "shared", 6, 3);
        cluster.run(500);
        let dir = cluster.partition(own, 0).image.directories[0];
        let is_beside = |index: &i32| cluster.partition(shared, *index).directory_of(full) == Some(dir);
        let beside: Vec<i32> = (0..6).filter(is_beside).collect();
        assert!(!beside.is_empty());
        assert_eq!(cluster.produce(full, own, "kept").0, ErrorCode::None);
        let path = dirs[usize::from(dir.0[0]) - 1];
        cluster.members[&full].disk.limit_free_space(path, 50_000);
        assert_eq!(cluster.produce(full, own, &"x".repeat(100_000)).0, ErrorCode::KafkaStorageError);
        cluster.run(3_000);
        for index in 0..6 {
            let partition = cluster.partition(shared, index);
            assert_eq!(partition.isr.contains(&full), !beside.contains(&index), "{partition:?}");
            let leader = partition.leader;
            assert_eq!(
                cluster.produce_to(leader, PartitionKey::new(shared, index), &"x".repeat(100_000)).0,
                ErrorCode::None
            );
        }
        assert_eq!(cluster.fetch(full, own, 0), (ErrorCode::None, vec!["kept".to_owned()]));

        cluster.members[&full].disk.limit_free_space(path, 1 << 30);
        cluster.run(5_000);
        assert_eq!(cluster.produce(full, own, &"x".repeat(100_000)).0, ErrorCode::None);
        for index in 0..6 {
            let partition = cluster.partition(shared, index);
            assert_eq!(partition.isr.len(), 3, "{partition:?}");
            assert!(partition.image.directories.iter().all(|dir| !dir.is_reserved()), "{partition:?}");
        }
    }
}

/// Each full broker hands over the leadership until no other is left.
#[test]
fn a_partition_whose_brokers_are_all_full_keeps_a_leader() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(500);
    assert_eq!(cluster.produce(cluster.leader(topic), topic, "kept").0, ErrorCode::None);
    cluster.run(1_000);
    for id in 1..=3 {
        cluster.members[&id].disk.limit_free_space("/", 50_000);
    }
    for _ in 0..20 {
        let leader = cluster.leader(topic);
        if leader > 0 {
            assert_ne!(cluster.produce(leader, topic, &"x".repeat(100_000)).0, ErrorCode::None);
        }
        cluster.run(500);
    }
    let leader = cluster.leader(topic);
    assert!(leader > 0);
    assert_eq!(cluster.fetch(leader, topic, 0), (ErrorCode::None, vec!["kept".to_owned()]));
}

/// The partition is idle, so no produce request helps the replica back into the ISR.
#[test]
fn of_two_replicas_that_are_full_at_once_one_leads_and_the_other_stays_eligible() {
    let mut cluster = Cluster::with_dirs(3, &["/data", "/more"]);
    cluster.run_until_ready();
    // This topic takes the first directory, which also has the metadata log.
    cluster.create_topic(1, "other", 1, 3);
    cluster.run(500);
    let topic = cluster.create_topic_with(1, "t", 1, 2, &[("min.insync.replicas", "2")]);
    cluster.run(500);
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "kept");
    let replicas = cluster.partition(topic, 0).replicas;
    for full_ms in [1_000, 1_100, 5_000] {
        replicas.iter().for_each(|id| cluster.members[id].disk.limit_free_space("/more", 0));
        for _ in 0..full_ms / 50 {
            cluster.run(50);
            let partition = cluster.partition(topic, 0);
            assert!(
                partition.image.has_leader() && partition.isr.len() + partition.image.elr.len() == 2,
                "{partition:?}"
            );
        }
        if full_ms == 5_000 {
            assert_eq!(cluster.partition(topic, 0).isr.len(), 1);
            assert_eq!(cluster.fetch(cluster.leader(topic), topic, 0).1, ["kept"]);
        }
        replicas.iter().for_each(|id| cluster.members[id].disk.limit_free_space("/more", 1 << 30));
        cluster.run(3_000);
        assert_eq!(cluster.partition(topic, 0).isr.len(), 2);
    }
}

#[test]
fn a_replica_whose_log_does_not_fit_steps_back_until_there_is_space() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    for index in 0..3 {
        cluster.members[&1].disk.plant(format!("/data/t-{index}"), Op::Write, std::io::ErrorKind::StorageFull);
    }
    let topic = cluster.create_topic(2, "t", 3, 3);
    cluster.run(5_000);
    for index in 0..3 {
        let partition = cluster.partition(topic, index);
        assert!(!partition.isr.contains(&1), "{partition:?}");
        assert_eq!(cluster.produce_to(partition.leader, PartitionKey::new(topic, index), "kept").0, ErrorCode::None);
    }
    cluster.members[&1].disk.heal();
    cluster.run(65_000);
    assert!((0..3).all(|index| cluster.partition(topic, index).isr.len() == 3));
}

#[test]
fn new_replicas_avoid_a_full_directory() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    cluster.members[&1].disk.limit_free_space("/more", 0);
    cluster.run(3_000);
    let topic = cluster.create_topic(1, "t", 4, 1);
    cluster.run(500);
    assert!((0..4).all(|index| cluster.produce_to(1, PartitionKey::new(topic, index), "kept").0 == ErrorCode::None));
}

#[test]
fn the_last_in_sync_replica_leads_again_after_a_shutdown_on_a_full_disk() {
    let mut cluster = Cluster::with_dirs(3, &["/data", "/more"]);
    cluster.run_until_ready();
    // This topic takes the first directory, which also has the metadata log.
    cluster.create_topic(1, "other", 1, 3);
    cluster.run(500);
    let topic = cluster.create_topic(1, "t", 1, 2);
    cluster.run(500);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    // The follower stays a voter.
    cluster.members[&follower].disk.limit_free_space("/more", 0);
    cluster.run_until("the ISR shrinks", |c| c.partition(topic, 0).isr == [leader]);
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "kept");
    let (now, disk) = (cluster.now, cluster.members[&leader].disk.clone());
    disk.limit_free_space("/more", 0);
    cluster.node(leader).expect("it runs").shutdown(now);
    cluster.run_until("the node stops", |c| c.node(leader).is_none());
    cluster.kill(leader);
    assert!(!disk.exists(Path::new("/more/.kafka_cleanshutdown")));
    cluster.kill(follower);
    cluster.start(leader);
    cluster.run(20_000);
    assert_eq!(cluster.fetch(leader, topic, 0), (ErrorCode::None, vec!["kept".to_owned()]));
}

/// The producer's next batch might fit, and the partition would accept its sequence number.
#[test]
fn nothing_is_read_after_a_new_producers_batch_did_not_fit() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    let topic_id = cluster.create_topic(1, "t", 1, 1);
    cluster.members[&1].disk.limit_free_space("/", 200_000);
    cluster.run(1_500);
    cluster.close_reasons = Some(Vec::new());
    let reads_on = [-1, 7].map(|producer_id| {
        let spec = BatchSpec { producer_id, producer_epoch: 0, base_sequence: 0, ..Default::default() };
        let mut builder = BatchBuilder::new(spec);
        builder.append(0, None, Some(&vec![0; 300_000]), &[]);
        let part =
            PartitionProduceData { records: Some(Records::Inline(builder.build().into())), ..Default::default() };
        let topic_data = vec![TopicProduceData { topic_id, partition_data: vec![part], ..Default::default() }];
        cluster.ask(1, ApiKey::Produce, 13, &ProduceRequest { acks: 1, topic_data, ..Default::default() });
        cluster.may_read(1)
    });
    assert_eq!(reads_on, [true, false]);
    cluster.run(3_000);
    assert_eq!(cluster.close_reasons, Some(vec!["t-0 has no room for a producer's first batch".to_owned()]));
}

const DISK_BYTES: u64 = 8 << 20;
const RECORD_BYTES: usize = 100_000;
const BALLAST: &str = "/ballast";
const RESTARTS: [&[i32]; 3] = [&[], &[3], &[1, 2, 3]];

/// The metadata logs share these disks with the topic `t`, which has a replica on each node and needs two of three.
fn small_disks(size: i32, configs: &[(&'static str, &'static str)]) -> (Cluster, Uuid) {
    let format = |disk: &MemDisk| {
        disk.set_time(1_700_000_000_000);
        disk.limit_free_space("/", DISK_BYTES);
    };
    let mut cluster = Cluster::configured(size, &["/data"], &format, tiered::SETTINGS);
    cluster.run_until_ready();
    let common = [("min.insync.replicas", "2"), ("internal.segment.bytes", "1000000")];
    let topic = cluster.create_topic_with(1, "t", 1, size as i16, &[&common, configs].concat());
    cluster.run(500);
    (cluster, topic)
}

impl Cluster {
    fn takes_record(&mut self, topic: Uuid) -> bool {
        let leader = self.leader(topic);
        leader > 0 && self.produce(leader, topic, &"x".repeat(RECORD_BYTES)).0 == ErrorCode::None
    }

    fn is_full(&mut self, id: i32) -> bool {
        self.node(id).expect("it runs").status().broker.is_some_and(|broker| broker.is_full())
    }

    /// Produces until the leader refuses, and then lets every disk use up its last bytes for clients.
    fn fill_disks(&mut self, topic: Uuid) {
        assert!((0..200).take_while(|_| self.takes_record(topic)).count() > 50);
        for id in self.ids() {
            let (free, total) = self.members[&id].disk.space(Path::new("/data")).expect("memory");
            self.members[&id].disk.put(BALLAST, &vec![0; free.saturating_sub(total / 100) as usize]);
        }
        self.run(6_000);
        assert!(self.ids().into_iter().all(|id| self.is_full(id)) && self.partition(topic, 0).isr.len() == 1);
    }

    /// Another program takes every free byte.
    fn exhaust_disk(&mut self, id: i32, name: &str) {
        let disk = &self.members[&id].disk;
        disk.put(name, &vec![0; disk.space(Path::new("/data")).expect("memory").0 as usize]);
    }

    fn restart_all(&mut self, ids: &[i32]) {
        ids.iter().for_each(|id| self.kill(*id));
        ids.iter().for_each(|id| self.start(*id));
        self.run(15_000);
    }

    fn await_writes(&mut self, topic: Uuid) {
        self.run(15_000);
        self.run_until("all are in sync", |c| c.partition(topic, 0).isr.len() == c.partition(topic, 0).replicas.len());
        assert!(self.takes_record(topic) && self.ids().into_iter().all(|id| !self.is_full(id)));
    }
}

#[test]
fn full_disks_upload_their_segments_when_the_store_is_back() {
    for restarted in RESTARTS {
        let (mut cluster, topic) = small_disks(3, &[("remote.storage.enable", "true"), ("local.retention.bytes", "1")]);
        cluster.store.set_fault(FaultMode::Unavailable);
        cluster.fill_disks(topic);
        cluster.restart_all(restarted);
        cluster.store.set_fault(FaultMode::None);
        cluster.await_writes(topic);
        assert!((1..=3).all(|id| cluster.local_segments(id).len() <= 2), "after a restart of {restarted:?}");
    }
}

#[test]
fn a_lower_retention_frees_full_disks_with_and_without_a_remote_head() {
    for (is_tiered, restarted) in ["false", "true"].into_iter().flat_map(|is| RESTARTS.map(|ids| (is, ids))) {
        let (mut cluster, topic) =
            small_disks(3, &[("remote.storage.enable", is_tiered), ("local.retention.bytes", "1")]);
        assert!((0..12).all(|_| cluster.takes_record(topic)));
        cluster.run(5_000);
        assert_eq!(cluster.local_segments(3)[0] > 0, is_tiered == "true");
        cluster.store.set_fault(FaultMode::Unavailable);
        cluster.fill_disks(topic);
        cluster.restart_all(restarted);
        assert_eq!(cluster.alter_config(1, (TOPIC, "t"), "retention.bytes", Some("1")).0, ErrorCode::None);
        cluster.await_writes(topic);
    }
}

#[test]
fn why_names_a_full_disk_until_a_lower_retention_frees_it_between_two_checks() {
    let format = |disk: &MemDisk| disk.limit_free_space("/", DISK_BYTES);
    let mut cluster = Cluster::configured(1, &["/data"], &format, "log.retention.check.interval.ms=3600000\n");
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &[("internal.segment.bytes", "1000000")]);
    cluster.run(40_000);
    cluster.fill_disks(topic);
    let is_named = |cluster: &mut Cluster| {
        let events = chronicle::merge(vec![cluster.node(1).expect("it runs").recording()]);
        chronicle::diagnose(&events, &chronicle::Subject::Everything).concat().contains("broker 1 has no space")
    };
    assert!(is_named(&mut cluster));
    assert_eq!(cluster.alter_config(1, (TOPIC, "t"), "retention.bytes", Some("1")).0, ErrorCode::None);
    cluster.run(70_000);
    assert!(cluster.takes_record(topic) && !is_named(&mut cluster));
}

#[test]
fn deleted_records_leave_a_full_follower() {
    let (mut cluster, topic) = small_disks(3, &[]);
    cluster.fill_disks(topic);
    cluster.delete_records(cluster.leader(topic), "t", 40);
    cluster.await_writes(topic);
}

#[test]
fn a_deleted_topic_frees_disks_that_another_program_has_filled_to_the_last_byte() {
    for (size, restarted) in [(1, &[][..]), (1, &[1]), (3, &[]), (3, &[1, 2, 3])] {
        let (mut cluster, topic) = small_disks(size, &[]);
        let kept = cluster.create_topic(1, "kept", 1, size as i16);
        assert!((0..30).all(|_| cluster.takes_record(topic)));
        (1..=size).for_each(|id| cluster.exhaust_disk(id, BALLAST));
        cluster.restart_all(restarted);
        assert!(!cluster.takes_record(kept));
        cluster.delete_topic(1, "t");
        cluster.await_writes(kept);
        assert!(cluster.members[&1].disk.exists(Path::new("/data/zwirn-spare")), "it is back for the next time");
    }
}

#[test]
fn nodes_whose_metadata_logs_find_no_space_wait_for_it() {
    for (size, full) in [(1, &[1][..]), (3, &[1]), (3, &[2]), (3, &[3]), (3, &[1, 2, 3])] {
        let (mut cluster, topic) = small_disks(size, &[]);
        // The program takes the spare file's space too.
        for name in [BALLAST, "/more-ballast"] {
            full.iter().for_each(|id| cluster.exhaust_disk(*id, name));
            cluster.run(15_000);
        }
        if let Some(other) = (1..=size).find(|id| !full.contains(id)) {
            cluster.create_topic(other, "meanwhile", 1, 1);
        }
        full.iter().for_each(|id| cluster.members[id].disk.remove_file(Path::new(BALLAST)).expect("it exists"));
        cluster.await_writes(topic);
        cluster.create_topic(full[0], "later", 1, 1);
    }
}

#[test]
fn a_replica_that_finds_no_space_to_continue_behind_remote_storage_comes_back() {
    let (mut cluster, topic) = tiered::tiered(2, &[]);
    let mut replicas = cluster.partition(topic, 0).replicas;
    let new = 6 - replicas[0] - replicas[1];
    let snapshot = format!("/data/t-0/{:020}.snapshot.tmp", 12);
    cluster.members[&new].disk.plant(snapshot, Op::Write, std::io::ErrorKind::StorageFull);
    replicas.push(new);
    cluster.reassign(replicas[0], replicas);
    cluster.run_until("it is offline", |c| {
        c.partition(topic, 0).directory_of(new) == Some(metadata::image::DIRECTORY_LOST)
    });
    cluster.run(8_000);
    cluster.members[&new].disk.heal();
    cluster.run_until("it is in sync", |c| c.partition(topic, 0).isr.contains(&new));
    cluster.make_leader(topic, new);
    assert_eq!(cluster.consume(topic, 0), tiered::numbers(0..14));
}

#[test]
fn a_sole_replica_whose_retention_finds_no_space_for_a_rename_comes_back() {
    let (mut cluster, topic) = small_disks(1, &[]);
    assert!((0..30).all(|_| cluster.takes_record(topic)));
    cluster.members[&1].disk.plant(format!("/data/t-0/{:020}.log", 0), Op::Write, std::io::ErrorKind::StorageFull);
    cluster.alter_config(1, (TOPIC, "t"), "retention.bytes", Some("1"));
    cluster.run_until("it is offline", |cluster| cluster.leader(topic) < 0);
    cluster.members[&1].disk.heal();
    cluster.await_writes(topic);
    assert_eq!(cluster.local_segments(1), [27]);
}

#[test]
fn a_drain_frees_a_full_disk_after_a_restart() {
    let (mut cluster, topic) = small_disks(3, &[]);
    assert!((0..30).all(|_| cluster.takes_record(topic)));
    cluster.exhaust_disk(3, BALLAST);
    cluster.restart_all(&[3]);
    assert!(cluster.takes_record(topic) && cluster.is_full(3));
    cluster.reassign(1, vec![1, 2]);
    cluster.run(15_000);
    let paths = format!("{:?}", cluster.members[&3].disk.paths());
    assert!(!paths.contains("/data/t-0") && !paths.contains("quarantine") && !cluster.is_full(3), "{paths}");
}

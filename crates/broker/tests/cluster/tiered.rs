//! Tiered storage, with one store in memory for the whole cluster.

use std::path::PathBuf;

use metadata::controller::{AdoptedPartition, Adoption};
use protocol::enums::config_resource_type::GROUP;
use protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use protocol::records::ControlRecordType;
use remote::mem::FaultMode;
use remote::{Format, SegmentStore};
use tiering::MetadataRecord;

use super::*;

pub(super) const SETTINGS: &str = "remote.log.storage.system.enable=true\nzwirn.remote.storage=file:/memory\n\
    remote.log.manager.task.interval.ms=500\nremote.log.manager.task.retry.backoff.max.ms=1000\n\
    rlmm.config.remote.log.metadata.topic.num.partitions=3\nlog.initial.task.delay.ms=0\nlog.retention.check.interval.ms=500\n\
    unclean.leader.election.interval.ms=1000\nlog.segment.delete.delay.ms=0\n";
/// A segment has four records, and only the active one stays local.
pub(super) const TIERED: [(&str, &str); 3] =
    [("remote.storage.enable", "true"), ("internal.segment.bytes", "300"), ("local.retention.bytes", "1")];

/// Returns three brokers and the topic `t`. Its 14 records have their offsets as values, and those below 12 are only remote.
pub(super) fn tiered(replicas: i16, configs: &[(&'static str, &'static str)]) -> (Cluster, Uuid) {
    tiered_with("", replicas, configs)
}

/// The brokers also have this setting.
pub(super) fn tiered_with(setting: &str, replicas: i16, configs: &[(&'static str, &'static str)]) -> (Cluster, Uuid) {
    let settings = format!("{SETTINGS}{setting}\n");
    let mut cluster = Cluster::configured(3, &["/data"], &|disk| disk.set_time(1_700_000_000_000), &settings);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, replicas, &[&TIERED, configs].concat());
    cluster.run(500);
    cluster.write_numbers(topic, 0..14);
    cluster.await_local_start(topic, 12);
    (cluster, topic)
}

pub(super) fn numbers(offsets: std::ops::Range<i64>) -> Vec<String> {
    offsets.map(|offset| offset.to_string()).collect()
}

impl Cluster {
    pub(super) fn write_numbers(&mut self, topic: Uuid, offsets: std::ops::Range<i64>) {
        for offset in offsets {
            assert_eq!(self.produce_somewhere(PartitionKey::new(topic, 0), &offset.to_string()), offset);
            self.run(10);
        }
    }

    /// The base offsets of a broker's segment files.
    pub(super) fn local_segments(&self, id: i32) -> Vec<i64> {
        let paths = self.members[&id]
            .disk
            .paths()
            .into_iter()
            .filter(|path| path.parent().is_some_and(|dir| dir.ends_with("t-0")));
        paths.filter_map(|path| path.file_name()?.to_str()?.strip_suffix(".log")?.parse().ok()).collect()
    }

    pub(super) fn await_local_start(&mut self, topic: Uuid, offset: i64) {
        self.run_until("the replicas offload", |cluster| {
            let mut running = cluster.partition(topic, 0).replicas.into_iter().filter(|id| cluster.ids().contains(id));
            running.all(|id| cluster.local_segments(id).first() == Some(&offset))
        });
    }

    /// The base offsets of the segments in the store.
    pub(super) fn remote_segments(&self) -> Vec<i64> {
        let base = |key: &String| key.strip_suffix(".log")?.rsplit('/').next()?[..20].parse().ok();
        self.store.keys().iter().filter_map(base).collect()
    }

    /// The records of `__remote_log_metadata` on broker 1.
    pub(super) fn remote_metadata(&self) -> Vec<MetadataRecord> {
        let (disk, mut all, mut scratch) = (&self.members[&1].disk, Vec::new(), Scratch::default());
        for file in
            (0..3).flat_map(|at| disk.files_with(Path::new(&format!("/data/__remote_log_metadata-{at}")), ".log"))
        {
            for batch in Batches::new(&file).flatten() {
                let records = batch.records(&mut scratch).expect("records").flatten();
                all.extend(
                    records.map(|record| record.value.and_then(MetadataRecord::decode).expect("valid metadata")),
                );
            }
        }
        all
    }

    pub(super) fn remote_log(&self, base: i64) -> String {
        let is_wanted = |key: &String| key.contains(&format!("/{base:020}-")) && key.ends_with(".log");
        self.store.keys().into_iter().find(is_wanted).expect("the store has the segment")
    }

    pub(super) fn offset(&mut self, topic: Uuid, timestamp: i64) -> Result<i64, ErrorCode> {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: "t".into(), partitions, ..Default::default() }];
        let request = ListOffsetsRequest { replica_id: -1, topics, timeout_ms: 2_000, ..Default::default() };
        let bytes = self.ask(self.leader(topic), ApiKey::ListOffsets, 11, &request);
        let (_, response) = decode_response::<ListOffsetsRequest<'_>>(&bytes, 11).expect("decodes");
        let part = &response.topics[0].partitions[0];
        if part.error_code == 0 { Ok(part.offset) } else { Err(ErrorCode::from_i16(part.error_code)) }
    }

    /// Reads from the log start to the end like a consumer, which drops the aborted records if it reads committed ones.
    pub(super) fn consume(&mut self, topic: Uuid, isolation_level: i8) -> Vec<String> {
        let (mut offset, end) = (self.offset(topic, -2).expect("a start"), self.offset(topic, -1).expect("an end"));
        let (mut values, mut scratch) = (Vec::new(), Scratch::default());
        while offset < end {
            let mut request = FetchRequest { isolation_level, ..fetch_request(topic, offset) };
            request.topics[0].partitions[0].partition_max_bytes = 200;
            let bytes = self.ask(self.leader(topic), ApiKey::Fetch, 17, &request);
            let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
            let part = &response.responses[0].partitions[0];
            let records = part.records.as_ref().map_or(&[][..], |records| records.bytes());
            assert!(part.error_code == 0 && !records.is_empty(), "error {} at offset {offset}", part.error_code);
            let mut aborted: Vec<_> = part.aborted_transactions.iter().flatten().collect();
            for batch in Batches::new(records).map(|batch| batch.expect("a batch")) {
                let header = batch.header;
                let applies = |txn: &&fetch_response::AbortedTransaction| {
                    txn.producer_id == header.producer_id && txn.first_offset <= header.base_offset.0
                };
                for record in batch.records(&mut scratch).expect("records").map(|record| record.expect("a record")) {
                    if header.is_control()
                        && record.key.and_then(ControlRecordType::parse) == Some(ControlRecordType::Abort)
                    {
                        aborted.retain(|txn| !applies(txn));
                    } else if !header.is_control() && record.offset.0 >= offset && !aborted.iter().any(applies) {
                        values.push(String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned());
                    }
                }
                offset = header.next_offset().0;
            }
        }
        values
    }

    pub(super) fn set(&mut self, key: &'static str, value: &str) {
        let id = self.ids()[0];
        assert_eq!(self.alter_config(id, (TOPIC, "t"), key, Some(value)), (ErrorCode::None, String::new()));
    }

    pub(super) fn remove_replica_files(&mut self, id: i32) {
        self.restart_changed(&[id], |_, disk| disk.remove_dir_all(Path::new("/data/t-0")).expect("it exists"));
    }

    pub(super) fn reassign(&mut self, id: i32, replicas: Vec<i32>) {
        let partitions = vec![ReassignablePartition { replicas: Some(replicas), ..Default::default() }];
        let topics = vec![ReassignableTopic { name: "t".into(), partitions, ..Default::default() }];
        let reorder = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
        self.ask(id, ApiKey::AlterPartitionReassignments, 0, &reorder);
    }

    /// Makes a replica the preferred one, and elects it once it is in sync.
    pub(super) fn make_leader(&mut self, topic: Uuid, id: i32) {
        self.run_until_ready();
        let mut replicas = self.partition(topic, 0).replicas;
        self.run_until("all are in sync", |cluster| cluster.partition(topic, 0).isr.len() == replicas.len());
        replicas.sort_by_key(|replica| *replica != id);
        self.reassign(id, replicas);
        self.ask(id, ApiKey::ElectLeaders, 2, &ElectLeadersRequest { topic_partitions: None, ..Default::default() });
        self.run(1_000);
        assert_eq!(self.leader(topic), id);
    }
}

#[test]
fn old_records_are_read_from_the_store_by_offset_and_by_time_and_after_restarts() {
    let (mut cluster, topic) = tiered(3, &[]);
    for is_restarted in [false, true] {
        assert_eq!(cluster.remote_segments(), [0, 4, 8]);
        assert_eq!([-2, -4, -5, -6, -3, 0].map(|time| cluster.offset(topic, time)), [0, 12, 11, 12, 13, 0].map(Ok));
        assert_eq!(cluster.consume(topic, 0), numbers(0..14), "{is_restarted}");
        cluster.restart_changed(&[1, 2, 3], |_, _| {});
        cluster.run_until_ready();
        cluster.run(1_000);
    }
    let times = (14..24).map(|offset| {
        let time = cluster.now.wall_ms;
        cluster.write_numbers(topic, offset..offset + 1);
        (time, offset)
    });
    let times: Vec<_> = times.collect();
    cluster.await_local_start(topic, 20);
    times.into_iter().for_each(|(time, offset)| assert_eq!(cluster.offset(topic, time), Ok(offset)));
    assert!((1..=3).all(|id| cluster.members[&id].disk.files_with(Path::new("/data/t-0"), "zwirn-damage").is_empty()));
}

#[test]
fn the_cache_keeps_what_is_read_and_drops_the_rest() {
    let (mut cluster, topic) = tiered(1, &[]);
    let leader = cluster.leader(topic);
    let store = Arc::new(SegmentStore::new(cluster.store.clone(), Format::default(), 1 << 20));
    cluster.node(leader).unwrap().set_remote_store(store.clone());
    for _ in 0..2 {
        assert_eq!(cluster.consume(topic, 0), numbers(0..14));
        let bytes = store.cached_bytes();
        assert!(bytes > 0);
        cluster.run(240_000);
        assert_eq!(store.cached_bytes(), bytes);
    }
    cluster.run(400_000);
    assert_eq!(store.cached_bytes(), 0);
}

#[test]
fn an_empty_replica_copies_only_the_local_tail_and_knows_the_producers() {
    let (mut cluster, topic) = tiered(2, &[]);
    let mut producer = cluster.init("p", 600_000);
    assert_eq!(cluster.write("p", &mut producer, topic, "kept"), ErrorCode::None);
    assert_eq!(cluster.end("p", &mut producer, true), ErrorCode::None);
    cluster.run(500);
    cluster.write_numbers(topic, 16..26);
    cluster.run(3_000);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    let (all, tail) = (cluster.consume(topic, 1), cluster.local_segments(leader));
    cluster.remove_replica_files(follower);
    cluster.make_leader(topic, follower);
    assert_eq!((cluster.local_segments(follower), cluster.consume(topic, 1)), (tail, all));
    let snapshots = cluster.members[&follower].disk.files_with(Path::new("/data/t-0"), ".snapshot");
    assert!(snapshots[0].windows(8).any(|bytes| bytes == producer.id.to_be_bytes()));
}

/// The markers lie in the same remote segment, in later ones, and in the local log.
#[test]
fn read_committed_skips_the_aborted_records_of_the_remote_head() {
    let (mut cluster, topic) = tiered(3, &[]);
    let mut expected = numbers(0..14);
    let [mut long, mut short] = ["long", "short"].map(|id| cluster.init(id, 600_000));
    for (round, commits) in [false, true, false, true, false].into_iter().enumerate() {
        cluster.write("long", &mut long, topic, if commits { "L" } else { "l" });
        expected.extend(commits.then(|| "L".to_owned()));
        for commits in [true, false, false, true].into_iter().cycle().skip(round).take(round + 2) {
            cluster.write("short", &mut short, topic, if commits { "S" } else { "s" });
            assert_eq!(cluster.end("short", &mut short, commits), ErrorCode::None);
            expected.extend(commits.then(|| "S".to_owned()));
            cluster.run(100);
        }
        assert_eq!(cluster.end("long", &mut long, commits), ErrorCode::None);
        cluster.run(3_000);
        let files = cluster.members[&cluster.leader(topic)].disk.paths().into_iter();
        for index in files.filter(|path| path.extension().is_some_and(|suffix| suffix == "txnindex")) {
            cluster.members[&cluster.leader(topic)].disk.remove_file(&index).expect("it exists");
        }
        assert_eq!(cluster.local_segments(cluster.leader(topic)).len(), 1);
        assert_eq!(cluster.consume(topic, 1), expected, "round {round}");
    }
}

#[test]
fn a_dead_store_deletes_nothing_resets_nobody_and_delays_no_local_reader() {
    for is_hung in [false, true] {
        let (mut cluster, topic) = tiered(3, &[]);
        let (leader, local) = (cluster.leader(topic), cluster.create_topic_on(&[cluster.leader(topic)], "local"));
        cluster.is_store_hung = is_hung;
        cluster.store.set_fault(FaultMode::Unavailable);
        cluster.write_numbers(topic, 14..22);
        cluster.produce_somewhere(PartitionKey::new(local, 0), "here");
        let mut both = fetch_request(topic, 0);
        both.topics.extend(fetch_request(local, 0).topics);
        let waits = [(); 3].map(|()| {
            let begun_ms = cluster.now.mono_ms;
            let bytes = cluster.ask(leader, ApiKey::Fetch, 17, &both);
            let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
            assert!(
                response
                    .responses
                    .iter()
                    .flat_map(|topic| &topic.partitions)
                    .any(|part| part.records.as_ref().is_some_and(|records| !records.is_empty()))
            );
            cluster.now.mono_ms - begun_ms
        });
        assert!(waits[0] <= 550 && waits[1..] == [25, 25], "only the first fetch waits, in simulated time: {waits:?}");
        assert_eq!(
            cluster.offset(topic, 0),
            Err(if is_hung { ErrorCode::RequestTimedOut } else { ErrorCode::KafkaStorageError })
        );
        if !is_hung {
            assert_eq!(cluster.fetch(leader, topic, 0).0, ErrorCode::KafkaStorageError);
        }
        cluster.run(60_000);
        assert!((1..=3).all(|id| cluster.local_segments(id) == [12, 16, 20]));
        cluster.store.set_fault(FaultMode::None);
        cluster.release_disks();
        cluster.await_local_start(topic, 20);
        assert_eq!((cluster.remote_segments(), cluster.consume(topic, 0)), (vec![0, 4, 8, 12, 16], numbers(0..22)));
    }
}

#[test]
fn retention_and_delete_records_remove_remote_segments_and_the_start_stays() {
    let (mut cluster, topic) = tiered(3, &[]);
    assert_eq!(cluster.delete_records(cluster.leader(topic), "t", 5), (ErrorCode::None, 5));
    cluster.run(2_000);
    cluster.restart_changed(&[1, 2, 3], |_, _| {});
    cluster.run_until_ready();
    assert_eq!((cluster.remote_segments(), cluster.consume(topic, 0)), (vec![4, 8], numbers(5..14)));
    assert_eq!(cluster.fetch(cluster.leader(topic), topic, 4).0, ErrorCode::OffsetOutOfRange);
    cluster.set("retention.bytes", "400");
    cluster.run(2_000);
    assert_eq!((cluster.remote_segments(), cluster.consume(topic, 0)), (vec![8], numbers(8..14)));
    cluster.set("retention.ms", "1000");
    cluster.run(5_000);
    assert_eq!((cluster.store.keys(), cluster.offset(topic, -2)), (Vec::new(), Ok(14)));
}

#[test]
fn a_deleted_topic_leaves_no_object_although_all_brokers_restart_while_the_store_is_down() {
    for (is_down, is_hung) in [(false, false), (true, false), (false, true)] {
        let (mut cluster, topic) = tiered(1, &[]);
        if is_hung {
            // The leader of the partition's metadata would record the deletion in place of another broker.
            let image = cluster.members[&1].node.as_ref().expect("alive").image();
            let metadata = image.topic(tiering::METADATA_TOPIC).expect("it exists").id;
            let index = tiering::metadata_partition(PartitionKey::new(topic, 0), 3);
            cluster.reassign(1, vec![cluster.partition(metadata, index).leader]);
            cluster.run(5_000);
        }
        cluster.store.set_fault(if is_down { FaultMode::Unavailable } else { FaultMode::None });
        cluster.is_store_hung = is_hung;
        cluster.write_numbers(topic, 14..18);
        cluster.run(2_000);
        cluster.delete_topic(1, "t");
        cluster.run(2_000);
        assert_eq!(cluster.store.keys().is_empty(), !is_down && !is_hung);
        // A broker that starts from a snapshot of the cluster's metadata learns of the deletion only from this record.
        assert!(cluster.remote_metadata().iter().any(|of| matches!(of, MetadataRecord::PartitionDeleted { .. })));
        cluster.restart_changed(&[1, 2, 3], |_, _| {});
        cluster.store.set_fault(FaultMode::None);
        cluster.release_disks();
        cluster.run_until("the store is empty", |cluster| cluster.store.keys().is_empty());
    }
}

#[test]
fn disabling_deletes_the_remote_records_and_enabling_copies_what_is_local() {
    let (mut cluster, topic) = tiered(3, &[("remote.log.delete.on.disable", "true")]);
    cluster.set("remote.storage.enable", "false");
    cluster.write_numbers(topic, 14..18);
    cluster.run(2_000);
    assert_eq!((cluster.store.keys(), cluster.consume(topic, 0)), (Vec::new(), numbers(12..18)));
    cluster.set("remote.storage.enable", "true");
    cluster.await_local_start(topic, 16);
    assert_eq!(cluster.consume(topic, 0), numbers(12..18));
}

#[test]
fn a_damaged_copy_is_replaced_before_the_local_segment_goes() {
    let (mut cluster, topic) = tiered(3, &[]);
    cluster.set("local.retention.bytes", "100000");
    cluster.write_numbers(topic, 14..22);
    cluster.run(2_000);
    cluster.store.remove(&cluster.remote_log(12));
    cluster.store.flip_bits(&cluster.remote_log(16), 68, 1);
    cluster.set("local.retention.bytes", "1");
    cluster.await_local_start(topic, 20);
    for id in 1..=3 {
        let values = [12, 16].map(|offset| cluster.fetch(id, topic, offset));
        assert_eq!(values, [12, 16].map(|offset| (ErrorCode::None, numbers(offset..offset + 4))), "broker {id}");
    }
}

#[test]
fn lost_side_files_and_segments_hide_no_record() {
    let epochs = "/data/t-0/leader-epoch-checkpoint";
    let (starts, segment) = ("/data/log-start-offset-checkpoint", "/data/t-0/00000000000000000020.log");
    for lost in [&[epochs][..], &[starts], &[epochs, starts], &[segment]] {
        let (mut cluster, topic) = tiered(2, &[]);
        let [first, second] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
        cluster.make_leader(topic, second);
        cluster.write_numbers(topic, 14..22);
        cluster.await_local_start(topic, 20);
        cluster.set("remote.copy.lag.ms", "-1");
        cluster.set("local.retention.bytes", "100000");
        cluster.write_numbers(topic, 22..30);
        cluster.run(6_000);
        cluster.restart_changed(&[first], |_, disk| {
            lost.iter().for_each(|path| disk.remove_file(Path::new(path)).expect("it exists"))
        });
        cluster.run(20_000);
        cluster.make_leader(topic, first);
        assert_eq!(
            (cluster.remote_segments(), cluster.consume(topic, 0)),
            (vec![0, 4, 8, 12, 16], numbers(0..30)),
            "{lost:?}"
        );
    }
}

#[test]
fn a_transaction_from_the_remote_head_stays_aborted_without_local_snapshots() {
    let (mut cluster, topic) = tiered(1, &[]);
    let (leader, mut producer) = (cluster.leader(topic), cluster.init("p", 600_000));
    cluster.set("local.retention.bytes", "900");
    cluster.set("remote.copy.lag.ms", "-1");
    cluster.set("remote.copy.lag.bytes", "900");
    cluster.write("p", &mut producer, topic, "x");
    cluster.write_numbers(topic, 15..29);
    assert_eq!(cluster.end("p", &mut producer, false), ErrorCode::None);
    cluster.await_local_start(topic, 16);
    cluster.restart_changed(&[leader], |_, disk| {
        let is_state = |path: &Path| path.extension().is_some_and(|end| end == "snapshot" || end == "txnindex");
        let files = disk.paths().into_iter().filter(|path| path.starts_with("/data/t-0") && is_state(path));
        files.for_each(|path| disk.remove_file(&path).expect("it exists"));
    });
    cluster.run_until_ready();
    cluster.write_numbers(topic, 30..50);
    cluster.run(3_000);
    assert!(cluster.local_segments(leader)[0] > 30);
    assert_eq!(cluster.consume(topic, 1), [numbers(0..14), numbers(15..29), numbers(30..50)].concat());
}

#[test]
fn a_crash_right_after_delete_records_keeps_the_start() {
    for start in [5, 12, 13] {
        let (mut cluster, topic) = tiered(1, &[]);
        let leader = cluster.leader(topic);
        cluster.run(61_000);
        cluster.store.set_fault(FaultMode::Unavailable);
        let starts = Path::new("/data/log-start-offset-checkpoint");
        let before = cluster.members[&leader].disk.read_head(starts, 1_000).expect("it exists");
        assert_eq!(cluster.delete_records(leader, "t", start), (ErrorCode::None, start));
        cluster.kill(leader);
        cluster.members[&leader].disk.write_atomically(starts, &before).expect("it is written");
        cluster.start(leader);
        cluster.store.set_fault(FaultMode::None);
        cluster.run(20_000);
        assert_eq!(cluster.consume(topic, 0), numbers(start..14));
    }
}

#[test]
fn a_lost_metadata_topic_deletes_nothing_and_resets_nobody() {
    let (mut cluster, topic) = tiered(3, &[]);
    let old = cluster.store.keys();
    cluster.delete_topic(1, "__remote_log_metadata");
    cluster.write_numbers(topic, 14..22);
    cluster.run(60_000);
    cluster.await_local_start(topic, 20);
    let leader = cluster.leader(topic);
    assert_eq!(
        [0, 12].map(|offset| cluster.fetch(leader, topic, offset).0),
        [ErrorCode::KafkaStorageError, ErrorCode::None]
    );
    assert!(old.iter().all(|key| cluster.store.object(key).is_some()) && cluster.offset(topic, -2) == Ok(0));
}

#[test]
fn a_move_to_another_directory_keeps_the_remote_head() {
    let mut cluster = Cluster::configured(3, &["/data", "/other"], &|_| {}, SETTINGS);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &TIERED);
    cluster.write_numbers(topic, 0..14);
    for (dir, end) in [("/data", 18), ("/other", 22), ("/data", 26)] {
        cluster.run(2_000);
        assert_eq!(cluster.alter_dir(cluster.leader(topic), "t", 0, dir), ErrorCode::None);
        cluster.run(5_000);
        cluster.write_numbers(topic, end - 4..end);
        cluster.await_local_start(topic, end - 2);
        assert_eq!(cluster.consume(topic, 0), numbers(0..end));
        let note = cluster.members[&cluster.leader(topic)].disk.read(&Path::new(dir).join("t-0/zwirn-tiered"));
        assert_eq!(note.expect("it exists"), b"");
    }
}

/// The copy of a move has no epochs below its segments, and the original's log start in `zwirn-tiered`. It may end anywhere.
#[test]
fn a_copy_that_an_operator_has_renamed_keeps_all_remote_records() {
    for (copied_end, end) in [(30, 30), (20, 28)] {
        let (mut cluster, topic) = tiered(1, &[]);
        let (leader, note) = (cluster.leader(topic), Path::new("/data/t-0/zwirn-tiered"));
        cluster.set("local.retention.bytes", "100000");
        cluster.write_numbers(topic, 14..30);
        cluster.run(6_000);
        cluster.restart_changed(&[leader], |_, disk| {
            let base = |path: &PathBuf| path.file_stem()?.to_str()?.parse::<i64>().ok();
            let files = disk.paths().into_iter().filter(|path| path.starts_with("/data/t-0"));
            files
                .filter(|path| base(path) >= Some(copied_end))
                .for_each(|path| disk.remove_file(&path).expect("it exists"));
            disk.put("/data/t-0/leader-epoch-checkpoint", b"0\n1\n0 12\n");
            for checkpoint in ["log-start-offset", "recovery-point-offset", "replication-offset"] {
                disk.put(format!("/data/{checkpoint}-checkpoint"), b"0\n0\n");
            }
            disk.put(note, b"4\n");
        });
        cluster.run(30_000);
        cluster.write_numbers(topic, end..end + 1);
        assert_eq!(cluster.consume(topic, 0), numbers(4..end + 1));
        assert_eq!(cluster.members[&leader].disk.read(note).expect("it exists"), b"");
    }
}

#[test]
fn a_share_group_finds_its_start_among_the_remote_records_and_gets_them() {
    let (mut cluster, topic) = share_fetch::queue_with(3, SETTINGS, 1, &TIERED);
    cluster.write_numbers(topic, 0..14);
    cluster.await_local_start(topic, 12);
    cluster.set_configs(GROUP, "g", &[("share.auto.offset.reset", "by_duration:PT1H")]);
    cluster.set_share_offset(-1);
    cluster.run(2_000);
    let mut consumer = cluster.share_consumer("a", topic);
    let batches: Vec<i64> = (0..4).flat_map(|_| cluster.share_fetch(&mut consumer, 10, &[]).batches).collect();
    assert_eq!(batches, Vec::from_iter(0..14));
}

#[test]
fn a_reassignment_keeps_the_records_of_a_replica_whose_remote_copy_is_lost_or_out_of_reach() {
    reassign_last_copy(|cluster| cluster.store.set_fault(FaultMode::Full));
    reassign_last_copy(|cluster| cluster.store.set_fault(FaultMode::Unavailable));
    reassign_last_copy(|cluster| cluster.is_store_hung = true);
}

fn reassign_last_copy(fault: fn(&mut Cluster)) {
    let (mut cluster, topic) = tiered(2, &[]);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.set("local.retention.bytes", "100000");
    cluster.write_numbers(topic, 14..18);
    cluster.run(2_000);
    cluster.kill(follower);
    cluster.run(12_000);
    cluster.set("local.retention.bytes", "1");
    cluster.await_local_start(topic, 16);
    cluster.store.remove(&cluster.remote_log(12));
    fault(&mut cluster);
    cluster.start(follower);
    cluster.run(10_000);
    cluster.reassign(leader, vec![leader]);
    cluster.run(5_000);
    let (strays, entries) = cluster.leftovers(follower);
    assert!(
        strays.is_empty() && entries.contains(&(storage::quarantine::Reason::ExpiredByLeader, 12, 15)),
        "{entries:?}"
    );
}

#[test]
fn a_topic_that_is_adopted_without_its_settings_keeps_the_remote_head() {
    let settings = format!("{SETTINGS}rlmm.config.remote.log.metadata.topic.replication.factor=1\n");
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, &settings);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 1, &TIERED);
    cluster.write_numbers(topic, 0..14);
    cluster.await_local_start(topic, 12);
    let index = cluster.members[&1].disk.read(Path::new("/data/__remote_log_metadata-0/partition.metadata"));
    let index = String::from_utf8(index.expect("it exists")).expect("text");
    let index = index.rsplit(' ').next().and_then(Uuid::parse).expect("an id");
    cluster
        .restart_changed(&[1], |_, disk| disk.remove_dir_all(Path::new("/data/__cluster_metadata-0")).expect("memory"));
    let adopt = |cluster: &mut Cluster, name: &'static str, topic_id, count| {
        cluster.run(20_000);
        let partition =
            |number| AdoptedPartition { number, leader_epoch: LeaderEpoch(0), holders: vec![(NodeId(1), Uuid::ZERO)] };
        let unknown_tags = Adoption { topic_id, partitions: (0..count).map(partition).collect() }.to_tags();
        let topics =
            vec![CreatableTopic { name: name.into(), replication_factor: -1, unknown_tags, ..Default::default() }];
        cluster.ask(
            1,
            ApiKey::CreateTopics,
            7,
            &CreateTopicsRequest { topics, timeout_ms: 9_000, ..Default::default() },
        );
        cluster.run(20_000);
    };
    adopt(&mut cluster, "t", topic, 1);
    assert_eq!(cluster.fetch(1, topic, 0).0, ErrorCode::KafkaStorageError);
    cluster.present_line("cannot read the remote records of t-0 on broker 1, because the topic is not tiered");
    cluster.set("remote.storage.enable", "true");
    adopt(&mut cluster, "__remote_log_metadata", index, 3);
    assert_eq!(cluster.consume(topic, 0), numbers(0..14));
}

#[test]
fn a_copy_with_a_wrong_index_of_aborts_is_replaced_before_the_local_segment_goes() {
    let (mut cluster, topic) = tiered(1, &[]);
    let mut producer = cluster.init("p", 600_000);
    cluster.set("local.retention.bytes", "100000");
    cluster.write_numbers(topic, 14..16);
    cluster.write("p", &mut producer, topic, "x");
    assert_eq!(cluster.end("p", &mut producer, false), ErrorCode::None);
    cluster.run(500);
    cluster.write_numbers(topic, 18..26);
    cluster.run(2_000);
    let indexes = cluster.remote_log(16).replace(".log", ".indexes");
    let producer_id = cluster.store.object(&indexes).expect("it exists").len() - 25;
    cluster.store.flip_bits(&indexes, producer_id, 1);
    cluster.set("local.retention.bytes", "1");
    cluster.run(5_000);
    assert!(cluster.local_segments(cluster.leader(topic))[0] > 17);
    assert_eq!(cluster.consume(topic, 1), [numbers(0..16), numbers(18..26)].concat());
}

/// Returns a broker whose topic `t` has had a cleaner, and a transaction that a later segment aborts. It begins at offset 3 if the
/// cleaner has removed it, and otherwise at 19.
pub(super) fn once_compacted(is_transaction_cleaned: bool) -> (Cluster, Uuid) {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, SETTINGS);
    cluster.run_until_ready();
    let configs = [TIERED[1], ("min.cleanable.dirty.ratio", "0"), ("delete.retention.ms", "0")];
    let topic = cluster.create_topic_with(1, "t", 1, 1, &configs);
    let (leader, mut producer, mut keys) = (cluster.leader(topic), cluster.init("p", 600_000), 0..);
    let mut write = |cluster: &mut Cluster, count: usize| {
        for key in keys.by_ref().take(count) {
            cluster.produce_with(leader, topic, Some(&format!("{key:x}")), "k");
        }
        cluster.run(20_000);
    };
    let mut abort = |cluster: &mut Cluster, write: &mut dyn FnMut(&mut Cluster, usize)| {
        cluster.write("p", &mut producer, topic, "x");
        write(cluster, 5);
        assert_eq!(cluster.end("p", &mut producer, false), ErrorCode::None);
    };
    write(&mut cluster, 3);
    if is_transaction_cleaned {
        abort(&mut cluster, &mut write);
    }
    cluster.set("cleanup.policy", "compact");
    (0..4).for_each(|_| write(&mut cluster, 4));
    cluster.set("cleanup.policy", "delete");
    if !is_transaction_cleaned {
        abort(&mut cluster, &mut write);
    }
    write(&mut cluster, 4);
    cluster.set("remote.storage.enable", "true");
    cluster.set("local.retention.bytes", "1");
    cluster.run_until("one segment is local", |cluster| cluster.local_segments(leader).len() == 1);
    (cluster, topic)
}

#[test]
fn a_transaction_that_the_cleaner_has_removed_is_not_open_in_a_copy() {
    let (mut cluster, topic) = once_compacted(true);
    let indexes = cluster.store.keys().into_iter().filter(|key| key.ends_with(".indexes"));
    // A snapshot's entry ends with the first offset of the open transaction, and the leader epochs follow as text.
    let open_at_3 = [&3i64.to_be_bytes()[..], b"0\n"].concat();
    assert!(indexes.filter_map(|key| cluster.store.object(&key)).all(|of| !of.windows(10).any(|at| at == open_at_3)));
    assert_eq!(cluster.consume(topic, 1), ["k"; 28]);
}

/// Apache Kafka cannot read past an object without a batch.
#[test]
fn a_segment_that_the_cleaner_has_emptied_is_copied_with_the_next_one() {
    let mut cluster = Cluster::configured(3, &["/data"], &|disk| disk.set_time(1_700_000_000_000), SETTINGS);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 2, &[TIERED[1], ("retention.ms", "-1")]);
    let leader = cluster.leader(topic);
    cluster.run(500);
    for key in "abcdzzzzzzzzefg".chars() {
        cluster.produce_with(leader, topic, Some(&key.to_string()), "k");
    }
    cluster.set("cleanup.policy", "compact");
    let is_emptied = |cluster: &mut Cluster| {
        cluster.members[&leader].disk.files_with(Path::new("/data/t-0"), ".log").contains(&Vec::new())
    };
    cluster.run_until("a segment is empty", is_emptied);
    [("cleanup.policy", "delete"), TIERED[2], TIERED[0]].into_iter().for_each(|(key, value)| cluster.set(key, value));
    cluster.run_until("one segment is local", |cluster| cluster.local_segments(leader).len() == 1);
    assert_eq!(cluster.remote_segments(), [0, 4, 12]);
    let copy = cluster.store.object(&cluster.remote_log(4)).expect("it is listed");
    assert_eq!(Vec::from_iter(Batches::new(&copy).flatten().map(|batch| batch.header.base_offset)), [Offset(11)]);
    assert_eq!(cluster.consume(topic, 0), ["k"; 8]);
}

/// Another replica could have copied the later segments, without the marker.
#[test]
fn the_copy_of_a_compacted_log_needs_no_later_segment_to_hide_aborted_records() {
    let (mut cluster, topic) = once_compacted(false);
    assert_eq!(cluster.consume(topic, 1), ["k"; 28]);
    for base in cluster.remote_segments().into_iter().filter(|base| *base > 19) {
        cluster.store.remove(&cluster.remote_log(base).replace(".log", ".indexes"));
    }
    let request = FetchRequest { isolation_level: 1, ..fetch_request(topic, 19) };
    let bytes = cluster.ask(cluster.leader(topic), ApiKey::Fetch, 17, &request);
    let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
    let aborted = response.responses[0].partitions[0].aborted_transactions.iter().flatten();
    assert_eq!(Vec::from_iter(aborted.map(|txn| txn.first_offset)), [19]);
}

#[test]
fn the_index_of_the_store_cannot_be_tiered_or_compacted() {
    let (mut cluster, _) = tiered(1, &[]);
    for (key, value) in [("remote.storage.enable", "true"), ("cleanup.policy", "compact")] {
        assert_eq!(
            cluster.alter_config(1, (TOPIC, "__remote_log_metadata"), key, Some(value)).0,
            ErrorCode::InvalidConfig
        );
    }
}

#[test]
fn the_copies_that_a_disabling_has_deleted_explain_no_later_gap() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, SETTINGS);
    cluster.run_until_ready();
    let topic =
        cluster.create_topic_with(1, "t", 1, 2, &[TIERED[0], TIERED[1], ("remote.log.delete.on.disable", "true")]);
    let [first, second] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.write_numbers(topic, 0..6);
    cluster.make_leader(topic, second);
    cluster.write_numbers(topic, 6..14);
    for (key, value) in [("remote.storage.enable", "false"), TIERED[0], TIERED[2]] {
        cluster.run(3_000);
        cluster.set(key, value);
    }
    cluster.await_local_start(topic, 12);
    cluster.restart_changed(&[first], |_, disk| {
        disk.remove_file(Path::new("/data/t-0/leader-epoch-checkpoint")).expect("it exists")
    });
    cluster.make_leader(topic, first);
    assert_eq!(cluster.consume(topic, 0), numbers(0..14));
}

#[test]
fn a_new_replica_skips_copied_records_only_if_their_objects_exist() {
    for is_lost in [false, true] {
        let (mut cluster, topic) = tiered_with("follower.fetch.last.tiered.offset.enable=true", 1, &[]);
        cluster.set("local.retention.bytes", "100000");
        cluster.write_numbers(topic, 14..26);
        cluster.run_until("the segments are copied", |cluster| cluster.remote_segments().contains(&20));
        cluster.run(1_000);
        if is_lost {
            cluster.store.remove(&cluster.remote_log(16));
        }
        let new = cluster.leader(topic) % 3 + 1;
        cluster.reassign(1, vec![new]);
        cluster.run_until("the move ends", |cluster| cluster.partition(topic, 0).replicas == [new]);
        cluster.run(3_000);
        assert_eq!(cluster.consume(topic, 0), numbers(0..26));
        assert_eq!(cluster.local_segments(new)[0], if is_lost { 12 } else { 24 });
    }
}

#[test]
fn a_new_replica_waits_rather_than_skip_local_records_whose_copy_is_lost() {
    let (mut cluster, topic) = tiered(1, &[]);
    cluster.set("local.retention.bytes", "100000");
    cluster.write_numbers(topic, 14..26);
    cluster.run_until("the segments are copied", |cluster| cluster.remote_segments().contains(&20));
    cluster.run(1_000);
    let is_lost = |key: &String| [8, 12].iter().any(|base| key.contains(&format!("/{base:020}-")));
    cluster.store.keys().into_iter().filter(is_lost).for_each(|key| drop(cluster.store.remove(&key)));
    let (old, new) = (cluster.leader(topic), cluster.leader(topic) % 3 + 1);
    cluster.reassign(1, vec![new]);
    cluster.run(10_000);
    assert_eq!((cluster.leader(topic), cluster.local_segments(old)[0]), (old, 12));
    cluster.set("local.retention.bytes", "1");
    cluster.run_until("the move ends", |cluster| cluster.partition(topic, 0).replicas == [new]);
    assert_eq!(cluster.delete_records(new, "t", 12), (ErrorCode::None, 12));
    assert_eq!(cluster.consume(topic, 0), numbers(12..26));
}

#[test]
fn a_follower_whose_job_hangs_deletes_the_objects_if_the_leader_dies() {
    let (mut cluster, topic) = tiered(3, &[]);
    let image = cluster.members[&1].node.as_ref().expect("alive").image();
    let metadata = image.topic(tiering::METADATA_TOPIC).expect("it exists").id;
    let sweeper = cluster.partition(metadata, tiering::metadata_partition(PartitionKey::new(topic, 0), 3)).leader;
    cluster.make_leader(topic, sweeper % 3 + 1);
    cluster.set("local.retention.bytes", "100000");
    cluster.write_numbers(topic, 14..18);
    cluster.run(2_000);
    cluster.is_store_hung = true;
    cluster.set("local.retention.bytes", "1");
    cluster.run(1_000);
    cluster.delete_topic(1, "t");
    cluster.run(2_000);
    cluster.kill(sweeper % 3 + 1);
    cluster.release_disks();
    cluster.run_until("the store is empty", |cluster| cluster.store.keys().is_empty());
}

#[test]
fn the_default_retention_does_not_delete_the_remote_metadata() {
    let (mut cluster, topic) = tiered_with("log.retention.ms=2000", 3, &[("retention.ms", "-1")]);
    assert_eq!(cluster.alter_config(1, (TOPIC, tiering::METADATA_TOPIC), "retention.ms", None).0, ErrorCode::None);
    cluster.run(10_000);
    cluster.restart_changed(&[1, 2, 3], |_, _| {});
    cluster.run_until_ready();
    cluster.run(1_000);
    assert_eq!(cluster.consume(topic, 0), numbers(0..14));
}

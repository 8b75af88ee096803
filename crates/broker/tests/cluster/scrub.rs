//! The scrub and the repair of single ranges. The simulator flips bits at random; these are the cases that it rarely makes.

use std::path::PathBuf;

use broker::{BrokerStatus, ScrubStatus};
use protocol::PartitionKey;
use security::acl::{Operation, Permission, ResourceType};
use storage::compare::{Digest, DigestQuery, DigestRefusal, DigestRequest, Granularity};

use super::recorder::topic as about;
use super::*;

/// Each batch has one record of this size, and a segment has four batches.
const BATCH_BYTES: usize = 70;
const LAST_BYTE: usize = BATCH_BYTES - 2;
const EPOCH_BYTE: usize = 15;
const MINUTE_MS: i64 = 60_000;

impl Cluster {
    /// Creates topic `t` with twelve records.
    fn fill(&mut self, replicas: i16, configs: &[(&'static str, &'static str)]) -> Uuid {
        let topic =
            self.create_topic_with(1, "t", 1, replicas, &[&[("internal.segment.bytes", "300")], configs].concat());
        self.run(500);
        for number in 0..12 {
            let (leader, value) = (self.leader(topic), format!("{number:x}"));
            assert_eq!(self.produce_with(leader, topic, Some(&value), &value).0, ErrorCode::None);
        }
        self.run(1_000);
        topic
    }

    fn flip(&self, id: i32, offset: usize, at: usize) {
        let path = PathBuf::from(format!("/data/t-0/{:020}.log", offset / 4 * 4));
        self.members[&id].disk.flip_bits(&path, offset % 4 * BATCH_BYTES + at, 1);
    }

    fn quarantined_bytes(&self, id: i32) -> usize {
        self.members[&id].disk.files_with(Path::new("/data"), ".records").concat().len()
    }

    pub(super) fn broker_status(&self, id: i32) -> BrokerStatus {
        self.members[&id].node.as_ref().expect("alive").status().broker.expect("a broker")
    }

    fn scrub(&self, id: i32) -> ScrubStatus {
        self.broker_status(id).scrub
    }
}

fn start(size: i32, settings: &str) -> (Cluster, Uuid) {
    let mut cluster = Cluster::configured(size, &["/data"], &|_| {}, settings);
    cluster.run_until_ready();
    let topic = cluster.fill(size as i16, &[]);
    (cluster, topic)
}

#[test]
fn damage_on_all_replicas_after_an_earlier_pass_is_repaired_within_a_minute_and_moves_no_leader() {
    let (mut cluster, topic) = start(3, "");
    cluster.run(11_000);
    assert_eq!((cluster.scrub(1).passes, cluster.scrub(1).bytes), (1, 12 * BATCH_BYTES as u64));
    let (intact, before) = (cluster.segment_bytes(1), cluster.partition(topic, 0));
    // No replica has both of another's damaged batches.
    for (id, offsets) in [(1, [4, 5]), (2, [5, 6]), (3, [4, 11])] {
        offsets.into_iter().for_each(|offset| cluster.flip(id, offset, LAST_BYTE));
    }
    cluster.run(MINUTE_MS);
    for id in 1..=3 {
        assert_eq!(
            (cluster.segment_bytes(id), cluster.quarantined_bytes(id)),
            (intact.clone(), 2 * BATCH_BYTES),
            "{id}"
        );
    }
    assert_eq!(cluster.partition(topic, 0).image.partition_epoch, before.image.partition_epoch);
    cluster
        .expect_told(&about("t"), &["broker 3 found damage at offset 11 of t-0", "broker 3 repaired offset 11 of t-0"]);
}

#[test]
fn damage_that_all_replicas_share_is_kept_and_withheld_across_a_restart_until_one_file_is_restored() {
    let (mut cluster, topic) = start(3, "");
    let (intact, leader) = (cluster.segment_bytes(1), cluster.leader(topic));
    (1..=3).for_each(|id| cluster.flip(id, 1, LAST_BYTE));
    let damaged = cluster.segment_bytes(1);
    cluster.run(MINUTE_MS);
    assert!((1..=3).all(|id| cluster.segment_bytes(id) == damaged && cluster.quarantined_bytes(id) == 0));
    assert_eq!(cluster.fetch(leader, topic, 0).1, ["0"]);
    assert_eq!(cluster.fetch(leader, topic, 1).0, ErrorCode::CorruptMessage);
    assert_eq!(cluster.fetch(leader, topic, 2).1, ["2", "3"]);
    assert_eq!(cluster.produce(leader, topic, "more").0, ErrorCode::None);
    cluster.expect_told(&about("t"), &["broker 1 cannot repair offset 1 of t-0: broker", "is damaged there too"]);

    let follower = leader % 3 + 1;
    cluster.kill(follower);
    cluster.start(follower);
    cluster.run_until_ready();
    cluster.run(100);
    assert_eq!((cluster.broker_status(follower).damaged_replicas, cluster.scrub(follower).passes), (1, 0));

    cluster.flip(follower, 1, LAST_BYTE);
    cluster.run(MINUTE_MS);
    assert!((1..=3).all(|id| cluster.segment_bytes(id).starts_with(&intact) && cluster.scrub(id).damaged_ranges == 0));
}

#[test]
fn a_patch_that_cannot_be_written_does_not_stop_the_node() {
    let (mut cluster, topic) = start(3, "");
    cluster.run(11_000);
    let (intact, disk) = (cluster.segment_bytes(1), cluster.members[&1].disk.clone());
    cluster.flip(1, 5, LAST_BYTE);
    disk.plant("/data/t-0/00000000000000000004.log", storage::mem::Op::Write, std::io::ErrorKind::Other);
    let deadline_ms = cluster.now.mono_ms + MINUTE_MS;
    while cluster.scrub(1).ranges_found == 0 && cluster.now.mono_ms < deadline_ms {
        cluster.run(100);
    }
    cluster.run(1_000);
    assert_eq!((cluster.scrub(1).ranges_found, cluster.partition(topic, 0).isr.len()), (1, 3));
    disk.heal();
    cluster.run(MINUTE_MS);
    assert_eq!(cluster.segment_bytes(1), intact);
}

#[test]
fn an_unreadable_segment_counts_as_damage_until_a_pass_can_read_it() {
    let (mut cluster, _) = start(3, "");
    let disk = cluster.members[&1].disk.clone();
    cluster.run(11_000);
    disk.plant("/data/t-0/00000000000000000004.log", storage::mem::Op::Read, std::io::ErrorKind::Other);
    cluster.run(MINUTE_MS);
    assert_eq!(cluster.broker_status(1).damaged_replicas, 1);
    let quarantined = cluster.quarantined_bytes(1);
    cluster.run(5 * MINUTE_MS);
    assert_eq!((cluster.scrub(1).ranges_repaired, cluster.quarantined_bytes(1)), (0, quarantined));
    assert!(
        disk.read(Path::new("/data/zwirn-scrub")).is_ok_and(|text| String::from_utf8_lossy(&text).contains("damaged"))
    );
    disk.heal();
    cluster.run(MINUTE_MS);
    assert_eq!(cluster.broker_status(1).damaged_replicas, 0);
}

#[test]
fn unreadable_sectors_are_patched_once_another_replica_is_back() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, "");
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 2);
    (0..20).for_each(|number| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), &format!("{number:3000}")));
    let [damaged, other] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    let (intact, disk) = (cluster.segment_bytes(damaged), cluster.members[&damaged].disk.clone());
    cluster.kill(other);
    for at in [0, 20_000, 25_000, 50_000] {
        disk.break_sector(Path::new("/data/t-0/00000000000000000000.log"), at);
    }
    cluster.run(2 * MINUTE_MS);
    assert_eq!((cluster.broker_status(damaged).damaged_replicas, cluster.quarantined_bytes(damaged)), (1, 0));
    cluster.expect_told(&about("t"), &["the disk cannot read a sector", &format!("broker {other} is down")]);
    cluster.start(other);
    cluster.run(10_000);
    assert_eq!((cluster.broker_status(damaged).damaged_replicas, cluster.scrub(damaged).ranges_repaired), (0, 3));
    assert_eq!(cluster.segment_bytes(damaged), intact);
}

#[test]
fn damage_that_a_reader_meets_is_repaired_without_the_scrub() {
    let (mut cluster, topic) = start(3, "zwirn.scrub.enable=false\n");
    let leader = cluster.leader(topic);
    cluster.flip(leader, 5, 9);
    cluster.run(MINUTE_MS);
    assert_eq!(cluster.fetch(leader, topic, 5).0, ErrorCode::KafkaStorageError);
    assert_eq!(cluster.fetch(leader, topic, 5).1, ["5", "6", "7"]);
    assert_eq!((cluster.leader(topic), cluster.quarantined_bytes(leader)), (leader, BATCH_BYTES));
}

#[test]
fn a_sole_replica_keeps_serving_a_batch_whose_leader_epoch_is_in_doubt() {
    let (mut cluster, topic) = start(1, "");
    cluster.flip(1, 1, EPOCH_BYTE);
    cluster.flip(1, 3, LAST_BYTE);
    cluster.run(11_000);
    assert_eq!(cluster.fetch(1, topic, 0).1, ["0", "1", "2"]);
    assert_eq!(cluster.fetch(1, topic, 3).0, ErrorCode::CorruptMessage);
    cluster.expect_told(&about("t"), &["cannot repair offset 3 of t-0: the partition has no other replica"]);
}

#[test]
fn a_range_that_the_others_have_compacted_away_is_rebuilt_with_the_rest_of_the_log() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, "zwirn.scrub.enable=false\n");
    cluster.run_until_ready();
    let topic = cluster.fill(3, &[("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01")]);
    let leader = cluster.leader(topic);
    let follower = leader % 3 + 1;
    // The cleaner of the damaged replica finds this batch, and the others remove it.
    cluster.flip(follower, 9, LAST_BYTE);
    for _ in 0..8 {
        cluster.produce_with(leader, topic, Some("9"), "x");
    }
    cluster.run(MINUTE_MS);
    let log = cluster.segment_bytes(follower);
    assert!(Batches::new(&log).all(|batch| batch.is_ok_and(|batch| batch.verify_crc().is_ok())));
    assert_eq!((cluster.scrub(follower).ranges_found, cluster.scrub(follower).ranges_repaired), (1, 0));
    assert_eq!((cluster.partition(topic, 0).isr.len(), cluster.broker_status(follower).damaged_replicas), (3, 0));
}

#[test]
fn a_new_replica_of_a_topic_that_is_no_longer_compacted_copies_its_gaps_and_repairs_a_later_one() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.fill(3, &[("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01")]);
    let leader = cluster.leader(topic);
    let follower = leader % 3 + 1;
    // The second segment keeps only offset 6, which differs in one bit from the 4 that a follower expects.
    ["4", "5", "7", "c", "d"].iter().for_each(|key| _ = cluster.produce_with(leader, topic, Some(key), "x"));
    cluster.run(MINUTE_MS);
    assert_eq!(cluster.fetch(leader, topic, 4).1, ["6"]);
    assert_eq!(cluster.alter_config(1, (TOPIC, "t"), "cleanup.policy", Some("delete")).0, ErrorCode::None);
    cluster.restart_changed(&[follower], |_, disk| {
        disk.remove_dir_all(Path::new("/data/t-0")).expect("memory");
        disk.remove_file(Path::new("/data/cleaner-offset-checkpoint")).expect("memory");
    });
    cluster.run(MINUTE_MS);
    assert_eq!(cluster.segment_bytes(follower), cluster.segment_bytes(leader));
    // A segment that is written after the change is no work of a cleaner if it disappears.
    (0..12).for_each(|_| _ = cluster.produce_with(leader, topic, Some("e"), "x"));
    cluster.run(MINUTE_MS);
    cluster.restart_changed(&[follower], |_, disk| {
        let files = disk.paths().into_iter().filter(|path| path.starts_with("/data/t-0"));
        let mut segments: Vec<_> = files.filter(|path| path.extension().is_some_and(|name| name == "log")).collect();
        segments.sort();
        let middle = &segments[segments.len() - 2];
        ["log", "index", "timeindex"]
            .iter()
            .for_each(|name| disk.remove_file(&middle.with_extension(name)).expect("memory"));
    });
    cluster.run(MINUTE_MS);
    assert_eq!(cluster.segment_bytes(follower), cluster.segment_bytes(leader));
    assert_eq!((cluster.partition(topic, 0).isr.len(), cluster.broker_status(follower).damaged_replicas), (3, 0));
}

#[test]
fn a_restart_continues_the_pass_and_a_shorter_period_hurries_it() {
    let (mut cluster, _) = start(1, "zwirn.scrub.bytes.per.second=40000\n");
    let big = cluster.create_topic_with(1, "big", 1, 1, &[("internal.segment.bytes", "100")]);
    // Each segment counts as 32 KiB, so a pass has two steps of 105 s and a shorter one.
    (0..300).for_each(|_| assert_eq!(cluster.produce(1, big, "xy").0, ErrorCode::None));
    cluster.run(2 * MINUTE_MS);
    assert_eq!(cluster.scrub(1).passes, 0);
    cluster.kill(1);
    cluster.start(1);
    cluster.run_until_ready();
    cluster.run(3 * MINUTE_MS);
    assert_eq!(cluster.scrub(1).passes, 1);
    assert_eq!(cluster.alter_broker(1, "", "zwirn.scrub.period.ms", Some("10000")).0, ErrorCode::None);
    cluster.run(12_000);
    assert!(cluster.scrub(1).passes > 1);
}

#[test]
fn a_broker_needs_only_cluster_action_to_read_another_replica() {
    let settings = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                    allow.everyone.if.no.acl.found=true\nsuper.users=User:c\nsasl.mechanism.controller.protocol=PLAIN\n\
                    listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT\n\
                    sasl.enabled.mechanisms=PLAIN\nlistener.name.controller.plain.sasl.jaas.config=\
                    org.apache.kafka.common.security.plain.PlainLoginModule required username=c password=p user_c=p;\n";
    let (mut cluster, topic) = start(3, settings);
    let deny = |resource: ResourceType, name: &'static str, operation: Operation| {
        let creation = create_acls_request::AclCreation {
            resource_type: resource as i8,
            resource_name: name.into(),
            principal: "User:*".into(),
            host: "*".into(),
            operation: operation as i8,
            permission_type: Permission::Deny as i8,
            ..Default::default()
        };
        CreateAclsRequest { creations: vec![creation], ..Default::default() }
    };
    cluster.ask(1, ApiKey::CreateAcls, 3, &deny(ResourceType::Topic, "t", Operation::Read));
    cluster.flip(1, 1, LAST_BYTE);
    cluster.run(11_000);
    assert_eq!(cluster.scrub(1).ranges_repaired, 1);
    assert_eq!(cluster.fetch(1, topic, 0).0, ErrorCode::TopicAuthorizationFailed);

    cluster.ask(1, ApiKey::CreateAcls, 3, &deny(ResourceType::Cluster, "kafka-cluster", Operation::ClusterAction));
    let mut request = fetch_request(topic, 0);
    request.replica_state.replica_id = -2;
    let bytes = cluster.ask(1, ApiKey::Fetch, 17, &request);
    let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
    assert_eq!(response.responses[0].partitions[0].error_code, ErrorCode::TopicAuthorizationFailed as i16);

    let query = DigestQuery { granularity: Granularity::Record, from: Offset(4), until: Offset(12) };
    let leader_epoch = cluster.partition(topic, 0).image.leader_epoch;
    let request = DigestRequest { topic_id: topic, partition: 0, leader_epoch, is_after_repair: false, query };
    let unknown_tags = protocol::wire::UnknownTags::one(chronicle::DIGEST_TAG, &request.encode());
    let bytes =
        cluster.ask(1, ApiKey::DescribeCluster, 1, &DescribeClusterRequest { unknown_tags, ..Default::default() });
    let (_, response) = decode_response::<DescribeClusterRequest>(&bytes, 1).expect("decodes");
    let (_, field) = response.unknown_tags.iter().next().expect("the field is answered");
    assert_eq!(Digest::decode_response(field), Err(DigestRefusal::Unsupported));
}

#[test]
fn a_leader_reports_damage_that_keeps_its_high_watermark_from_moving() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.fill(2, &[("min.insync.replicas", "2")]);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.kill(follower);
    cluster.run(12_000);
    cluster.produce_unreplicated(leader, topic, "cc");
    cluster.flip(leader, 12, LAST_BYTE);
    cluster.run(MINUTE_MS);
    cluster.expect_told(&about("t"), &["found damage at offset 12 of t-0"]);
}

/// The only controller would refuse to start with any of this damage.
#[test]
fn a_running_node_replaces_its_damaged_metadata() {
    let harms: [(&str, fn(&MemDisk, &Path)); 5] = [
        (".log", |disk, path| disk.flip_bits(path, disk.read(path).expect("memory").len() - 2, 1)),
        (".log", |disk, path| disk.flip_bits(path, EPOCH_BYTE, 4)),
        (".log", |disk, path| disk.remove_file(path).expect("it exists")),
        (".checkpoint", |disk, path| disk.flip_bits(path, 100, 1)),
        (".checkpoint", |disk, path| disk.remove_file(path).expect("it exists")),
    ];
    let (mut cluster, topic) = start(1, "");
    let files = |cluster: &Cluster, suffix: &str| -> Vec<PathBuf> {
        let is_wanted = |name: &str| name.contains("__cluster_metadata-0/") && name.ends_with(suffix);
        cluster.members[&1].disk.paths().into_iter().filter(|path| is_wanted(&path.to_string_lossy())).collect()
    };
    cluster.run(2 * MINUTE_MS);
    assert!(files(&cluster, ".checkpoint").is_empty(), "an intact log needs no snapshot");
    for (suffix, harm) in harms {
        let path = files(&cluster, suffix).pop().expect("a file");
        harm(&cluster.members[&1].disk, &path);
        cluster.run(MINUTE_MS);
        assert!(!files(&cluster, suffix).contains(&path), "{} is still in use", path.display());
        cluster.restart_changed(&[1], |_, _| {});
        cluster.run_until_ready();
        cluster.run(12_000);
        assert_eq!(cluster.fetch(1, topic, 11).1, ["b"]);
    }
}

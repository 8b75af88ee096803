//! The dead letters of share groups: their content, and their way through outages, refusals and compaction.

use chronicle::queues::DeadLetterCause;
use protocol::enums::config_resource_type::{GROUP, TOPIC};
use protocol::messages::alter_configs_request;
use security::acl::{Operation, ResourceType};

use super::share_fetch::*;
use super::*;

const ENABLED: (&str, &str) = ("errors.deadletterqueue.group.enable", "true");
const NAME: (&str, &str) = ("errors.deadletterqueue.topic.name", "dlq.t");
const COPY: (&str, &str) = ("errors.deadletterqueue.copy.record.enable", "true");
const COMPACTED: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0")];

impl Cluster {
    /// Returns the original offset and the value of each record in `dlq.t`.
    fn dead_letters(&mut self) -> Vec<(String, Option<String>)> {
        let id = self.ids()[0];
        let topic = self.node(id).expect("it runs").image().topic_ids["dlq.t"];
        let mut request = FetchRequest { max_bytes: i32::MAX, ..fetch_request(topic, 0) };
        request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
        let bytes = self.ask(self.leader(topic), ApiKey::Fetch, 17, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
        let (mut letters, text) = (Vec::new(), |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
        for batch in Batches::new(response.responses[0].partitions[0].records.as_ref().expect("it is readable").bytes())
        {
            for record in batch.expect("it is whole").records(&mut Scratch::default()).expect("it is valid") {
                let record = record.expect("it is valid");
                let offset = record
                    .headers
                    .into_iter()
                    .find(|(name, _)| *name == b"__dlq.errors.offset")
                    .and_then(|(_, offset)| offset);
                letters.push((text(offset.expect("it has the header")), record.value.map(text)));
            }
        }
        letters
    }

    /// Creates `dlq.t`, and has the group copy its dead letters there.
    fn copy_dead_letters(&mut self, configs: &[(&'static str, &'static str)]) {
        self.create_topic_with(1, "dlq.t", 1, 1, &[&[ENABLED], configs].concat());
        self.set_configs(GROUP, "g", &[NAME, COPY]);
    }

    /// Appends a record of each size, and rejects them all with one acknowledgement.
    fn reject_sizes(&mut self, consumer: &mut Consumer, sizes: &[usize]) {
        let offsets: Vec<i64> =
            sizes.iter().map(|size| self.produce(consumer.broker, consumer.topic, &"x".repeat(*size)).1).collect();
        let (first, last) = (offsets[0], offsets[offsets.len() - 1]);
        while self.share_fetch(consumer, 100, &[]).acquired.last().expect("there are records").1 < last {}
        assert_eq!(self.share_fetch(consumer, 1, &[(first, last, REJECT)]).acknowledge_error, 0);
    }

    fn dead_letter_sizes(&mut self) -> Vec<Option<usize>> {
        self.dead_letters().into_iter().map(|(_, value)| value.map(|value| value.len())).collect()
    }

    fn dead_letter_offsets(&mut self) -> Vec<String> {
        self.dead_letters().into_iter().map(|(offset, _)| offset).collect()
    }
}

#[test]
fn dead_letters_outlast_an_outage_of_their_topic_and_of_their_leader() {
    let (mut cluster, topic) = queue(3, 6, &[]);
    let keys = [("errors.deadletterqueue.topic.name", "dlq.t"), ("errors.deadletterqueue.copy.record.enable", "true")];
    cluster.set_configs(GROUP, "g", &keys);
    let letter = |offset: &str| (offset.to_owned(), Some(offset.to_owned()));
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 6, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 0, REJECT), (1, 1, ACCEPT), (2, 2, REJECT)]);
    assert_eq!(cluster.dead_letters(), ["0", "2"].map(letter));
    let report = cluster.queue_report(consumer.broker).partitions.remove(0);
    assert_eq!((report.start_offset, report.ranges[0].client.as_str()), (3, "a"));
    assert_eq!((report.dead_letters[1].first_offset, report.dead_letters[1].cause), (2, DeadLetterCause::Rejected));
    cluster.expect_told(
        &group(),
        &["gave up on offset 2 of t-0: client a at 127.0.0.1 rejected delivery 1. That happened to 2"],
    );

    cluster.set_configs(TOPIC, "dlq.t", &[("min.insync.replicas", "3")]);
    let follower = consumer.broker % 3 + 1;
    cluster.kill(follower);
    cluster.run(3_000);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[(3, 3, REJECT)]).acknowledge_error, 0);
    cluster.run(10_000);
    cluster.expect_diagnosis("offset 3 to the dead-letter topic yet: its leader answers NOT_ENOUGH_REPLICAS");

    // The next leader finds the record in the state archiving.
    cluster.kill(consumer.broker);
    [follower, consumer.broker].into_iter().for_each(|id| cluster.start(id));
    cluster.run(15_000);
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 9, &[]).acquired, [(4, 5, 1)]);
    cluster.run(1_000);
    assert_eq!(cluster.dead_letters(), ["0", "2", "3"].map(letter));
}

#[test]
fn dead_letters_wait_for_their_topic_until_the_group_no_longer_names_it() {
    let (mut cluster, topic) = queue(1, 3, &[]);
    cluster.restart_with(&format!("{SETTINGS}default.replication.factor=3\n"), |_| {});
    cluster.set_configs(GROUP, "g", &[NAME]);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 3, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 0, REJECT), (1, 2, ACCEPT)]);
    let start_after = |cluster: &mut Cluster, ms| {
        cluster.run(ms);
        cluster.queue_report(1).partitions[0].start_offset
    };
    assert_eq!(start_after(&mut cluster, 200_000), 0, "the topic cannot be created");
    cluster.create_topic(1, "dlq.t", 1, 1);
    assert_eq!(start_after(&mut cluster, 5_000), 0);
    cluster.expect_diagnosis("it does not have errors.deadletterqueue.group.enable=true");
    cluster.set_configs(TOPIC, "dlq.t", &[ENABLED]);
    assert_eq!(start_after(&mut cluster, 5_000), 3);
    assert_eq!(cluster.dead_letter_offsets(), ["0"]);

    cluster.set_configs(TOPIC, "dlq.t", &[("max.message.bytes", "100")]);
    cluster.reject_sizes(&mut consumer, &[1]);
    assert_eq!(start_after(&mut cluster, 5_000), 3, "the topic refuses even the headers");
    cluster.alter_config(1, (GROUP, "g"), NAME.0, None);
    assert_eq!(start_after(&mut cluster, 5_000), 4);
    cluster.expect_told(&group(), &["without complete dead letters, at offset 3 of t-0"]);
}

#[test]
fn a_reset_or_deletion_waits_for_the_dead_letters_that_no_leader_has_loaded() {
    let (mut cluster, topic) = queue(1, 2, &[]);
    cluster.copy_dead_letters(&[]);
    cluster.set_configs(TOPIC, "dlq.t", &[(ENABLED.0, "false")]);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 2, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 0, REJECT)]);
    assert!(!cluster.try_set_share_offsets(1, 2));
    let delete = |cluster: &mut Cluster| {
        let request = DeleteGroupsRequest { groups_names: vec!["g".into()], ..Default::default() };
        let bytes = cluster.ask(1, ApiKey::DeleteGroups, 2, &request);
        ErrorCode::from_i16(decode_response::<DeleteGroupsRequest<'_>>(&bytes, 2).unwrap().1.results[0].error_code)
    };
    cluster.restart_with(SETTINGS, |_| {});
    cluster.set_configs(TOPIC, "dlq.t", &[ENABLED]);
    cluster.run(1_000);
    assert_eq!(delete(&mut cluster), ErrorCode::CoordinatorNotAvailable);
    cluster.run(1_000);
    assert_eq!(cluster.dead_letter_sizes(), [Some(1)]);
    assert_eq!(delete(&mut cluster), ErrorCode::None);
}

#[test]
fn a_group_without_members_writes_its_scattered_dead_letters() {
    let (mut cluster, topic) = queue(1, 20, &[]);
    cluster.copy_dead_letters(&[]);
    cluster.set_configs(TOPIC, "dlq.t", &[(ENABLED.0, "false")]);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 20, &[]);
    let verdicts = Vec::from_iter((0..20).map(|offset| (offset, offset, [REJECT, ACCEPT][offset as usize % 2])));
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &verdicts).acknowledge_error, 0);
    cluster.restart_with(SETTINGS, |_| {});
    cluster.set_configs(TOPIC, "dlq.t", &[ENABLED]);
    cluster.run(1_000);
    assert!(!cluster.try_set_share_offsets(1, 20));
    cluster.run(2_000);
    assert_eq!(cluster.dead_letter_sizes().len(), 10);
}

#[test]
fn a_refused_reset_or_deletion_changes_no_partition() {
    let (mut cluster, topic) = queue_with(1, "", 2, &[]);
    cluster.append(topic, 0);
    cluster.copy_dead_letters(&[]);
    cluster.set_configs(TOPIC, "dlq.t", &[(ENABLED.0, "false")]);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 1, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 0, REJECT)]);
    assert!(!cluster.try_set_share_offsets(2, 1));
    assert_eq!(cluster.share_starts("t"), [0, 0]);
    let request = DeleteGroupsRequest { groups_names: vec!["g".into()], ..Default::default() };
    cluster.ask(1, ApiKey::DeleteGroups, 2, &request);
    assert_eq!(cluster.share_starts("t"), [0, 0]);
}

#[test]
fn dead_letters_fit_the_size_limit_of_their_topic() {
    let (mut cluster, topic) = queue(1, 5, &[]);
    assert_eq!(cluster.produce(1, topic, &"x".repeat(500)).0, ErrorCode::None);
    cluster.create_topic_with(
        1,
        "dlq.t",
        1,
        1,
        &[("errors.deadletterqueue.group.enable", "true"), ("max.message.bytes", "700")],
    );
    let keys = [("errors.deadletterqueue.topic.name", "dlq.t"), ("errors.deadletterqueue.copy.record.enable", "true")];
    cluster.set_configs(GROUP, "g", &keys);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 6, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 5, REJECT)]);
    let expected: Vec<_> =
        (0..6).map(|offset| (offset.to_string(), (offset < 5).then(|| offset.to_string()))).collect();
    assert_eq!(cluster.dead_letters(), expected);
}

#[test]
fn a_single_dead_letter_may_be_as_large_as_its_topic_allows() {
    let limit = [("max.message.bytes", "10000000")];
    let (mut cluster, topic) = queue(1, 0, &limit);
    cluster.copy_dead_letters(&limit);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.reject_sizes(&mut consumer, &[1, 9_000_000, 2]);
    assert_eq!(cluster.dead_letter_sizes(), [1, 9_000_000, 2].map(Some));
}

#[test]
fn a_dead_letter_keeps_its_value_up_to_the_last_byte_of_the_limit() {
    let (mut cluster, topic) = queue(1, 0, &[]);
    cluster.copy_dead_letters(&[]);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.reject_sizes(&mut consumer, &[500]);
    let size = cluster.members[&1].disk.files_with(Path::new("/data/dlq.t-0"), ".log")[0].len();
    cluster.alter_config(1, (TOPIC, "dlq.t"), "max.message.bytes", Some(&size.to_string()));
    cluster.reject_sizes(&mut consumer, &[501, 500]);
    assert_eq!(cluster.dead_letter_sizes(), [Some(500), None, Some(500)]);
}

/// The leader of the dead-letter topic has a lower limit than the broker that writes.
#[test]
fn a_refusal_costs_only_the_value_of_the_refused_record() {
    let (mut cluster, topic) = queue(3, 0, &[("max.message.bytes", "100000")]);
    let other = cluster.leader(topic) % 3 + 1;
    cluster.create_topic_on(&[other], "dlq.t");
    cluster.set_configs(TOPIC, "dlq.t", &[ENABLED]);
    cluster.set_configs(GROUP, "g", &[NAME, COPY]);
    assert_eq!(cluster.alter_broker(other, &other.to_string(), "message.max.bytes", Some("10000")).0, ErrorCode::None);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.reject_sizes(&mut consumer, &[8_000, 1, 12_000, 8_000]);
    cluster.reject_sizes(&mut consumer, &[9_000]);
    assert_eq!(cluster.dead_letter_sizes(), [Some(8_000), Some(1), None, Some(8_000), Some(9_000)]);
}

#[test]
fn a_compacted_dead_letter_topic_gets_the_records_without_a_key_too() {
    let (mut cluster, topic) = queue(1, 2, &[]);
    cluster.copy_dead_letters(&[("cleanup.policy", "compact")]);
    cluster.produce(1, topic, "no key");
    cluster.append(topic, 3);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 4, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 3, REJECT)]);
    assert_eq!(cluster.dead_letter_sizes(), [1, 1, 6, 1].map(Some));
}

#[test]
fn a_dead_letter_without_a_value_is_no_tombstone_in_a_compacted_topic() {
    let (mut cluster, topic) = queue(1, 2, &[]);
    cluster.copy_dead_letters(&[("cleanup.policy", "compact"), ("max.message.bytes", "1000")]);
    cluster.produce(1, topic, &"x".repeat(2_000));
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 3, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 2, REJECT)]);
    assert_eq!(cluster.dead_letter_sizes(), [1, 1, 0].map(Some));
}

#[test]
fn offsets_that_compaction_has_removed_get_no_dead_letters() {
    for copies in ["true", "false"] {
        let (mut cluster, topic) = queue(1, 0, &COMPACTED);
        cluster.copy_dead_letters(&[]);
        cluster.set_configs(GROUP, "g", &[(COPY.0, copies)]);
        let mut batch = BatchBuilder::new(BatchSpec::default());
        ["a", "old", "b"]
            .iter()
            .for_each(|key| batch.append(cluster.now.wall_ms, Some(key.as_bytes()), Some(b"v"), &[]));
        let data = PartitionProduceData { records: Some(Records::Inline(batch.build().into())), ..Default::default() };
        let topic_data = vec![TopicProduceData { topic_id: topic, partition_data: vec![data], ..Default::default() }];
        cluster.ask(
            1,
            ApiKey::Produce,
            13,
            &ProduceRequest { acks: -1, timeout_ms: 9_000, topic_data, ..Default::default() },
        );
        for key in ["old", "old", "c", "old", "d"] {
            cluster.run(50);
            cluster.produce_with(1, topic, Some(key), "v");
        }
        let mut consumer = cluster.share_consumer("a", topic);
        while !cluster.share_fetch(&mut consumer, 9, &[]).acquired.is_empty() {}
        cluster.run(2_000);
        // Offset 1 is inside a batch. Offset 3 fails alone, so its read finds no batch.
        let held = cluster.queue_report(1).partitions.remove(0).ranges;
        assert!(held.iter().any(|range| (range.first_offset..=range.last_offset).contains(&3)), "{held:?}");
        assert_eq!(cluster.share_fetch(&mut consumer, 1, &[(3, 3, REJECT)]).acknowledge_error, 0);
        assert_eq!(cluster.share_fetch(&mut consumer, 1, &[(0, 2, REJECT), (4, 7, REJECT)]).acknowledge_error, 0);
        assert_eq!(cluster.dead_letter_offsets(), ["0", "2", "5", "6", "7"], "copies: {copies}");
        assert_eq!(cluster.queue_report(1).partitions[0].start_offset, 8);
    }
}

#[test]
fn a_batch_that_compaction_has_emptied_is_not_delivered() {
    let (mut cluster, topic) = queue(1, 0, &COMPACTED);
    let mut batch =
        BatchBuilder::new(BatchSpec { producer_id: 7, producer_epoch: 0, base_sequence: 0, ..Default::default() });
    (0..5).for_each(|_| batch.append(cluster.now.wall_ms, Some(b"old"), Some(b"v"), &[]));
    cluster.produce_batch(1, PartitionKey::new(topic, 0), batch.build(), 1);
    for key in ["old", "new"] {
        cluster.run(50);
        cluster.produce_with(1, topic, Some(key), "v");
    }
    cluster.run(2_000);
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).acquired, [(5, 5, 1)]);
}

#[test]
fn each_small_fetch_gets_a_remaining_record_of_a_thinned_batch() {
    let (mut cluster, topic) = queue(1, 0, &COMPACTED);
    let mut batch = BatchBuilder::new(BatchSpec::default());
    for key in ["old", "a", "old", "old", "b", "old"] {
        batch.append(cluster.now.wall_ms, Some(key.as_bytes()), Some(b"v"), &[]);
    }
    let data = PartitionProduceData { records: Some(Records::Inline(batch.build().into())), ..Default::default() };
    let topic_data = vec![TopicProduceData { topic_id: topic, partition_data: vec![data], ..Default::default() }];
    cluster.ask(1, ApiKey::Produce, 13, &ProduceRequest { acks: 1, topic_data, ..Default::default() });
    for key in ["old", "c"] {
        cluster.run(50);
        cluster.produce_with(1, topic, Some(key), "v");
    }
    cluster.run(2_000);
    let mut consumer = Consumer { is_record_limit: true, max_bytes: 1, ..cluster.share_consumer("a", topic) };
    let acquired = [(); 3].map(|()| cluster.share_fetch(&mut consumer, 1, &[]).acquired);
    assert_eq!(acquired, [[(1, 1, 1)], [(4, 4, 1)], [(6, 6, 1)]]);
    // Without a strict limit, a delivery has the rest of its batch, and it begins at a record too.
    for (start, first) in [(0, (1, 4, 1)), (5, (6, 6, 1))] {
        cluster.set_share_offset(start);
        let mut consumer = cluster.share_consumer(&format!("from-{start}"), topic);
        assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).acquired, [first]);
    }
}

#[test]
fn a_read_that_a_compaction_has_overtaken_is_repeated() {
    let (mut cluster, topic) = queue(1, 0, &[("segment.ms", "1")]);
    cluster.copy_dead_letters(&[]);
    for offset in 0..3 {
        cluster.append(topic, offset);
        cluster.run(50);
    }
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).acquired, [(0, 0, 1)]);
    // The read hangs, and the cleaner's work does not.
    cluster.hang_disk(1, "/data/t-0");
    cluster.share_fetch(&mut consumer, 0, &[(0, 0, REJECT)]);
    cluster.set_configs(TOPIC, "t", &COMPACTED);
    cluster.run(2_000);
    cluster.release_disks();
    cluster.run(1_000);
    assert_eq!(cluster.dead_letter_sizes(), [Some(1)]);
}

#[test]
fn the_dead_letter_of_a_damaged_record_waits_until_that_is_deleted() {
    let (mut cluster, topic) = queue(1, 4, &[]);
    cluster.copy_dead_letters(&[]);
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 4, &[]).acquired, [(0, 3, 1)]);
    cluster.members[&1].disk.flip_bits(Path::new("/data/t-0/00000000000000000000.log"), 70 + 68, 1);
    cluster.share_fetch(&mut consumer, 1, &[(0, 3, REJECT)]);
    cluster.run(70_000);
    assert_eq!(cluster.dead_letter_sizes(), [Some(1)]);
    cluster.expect_diagnosis("the original record cannot be read");
    assert_eq!(cluster.delete_records(1, "t", 2).0, ErrorCode::None);
    cluster.run(3_000);
    assert_eq!(cluster.dead_letter_sizes(), [Some(1), None, Some(1), Some(1)]);
}

#[test]
fn a_dead_letter_has_only_what_its_choosers_may_read_now() {
    let authorizer = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                      allow.everyone.if.no.acl.found=true\n";
    let (mut cluster, topic) = queue_with(1, authorizer, 1, &[]);
    cluster.copy_dead_letters(&[]);
    let mut consumer = cluster.share_consumer("a", topic);
    let mut is_copied = |cluster: &mut Cluster| {
        cluster.reject_sizes(&mut consumer, &[7]);
        cluster.dead_letter_sizes().pop().expect("it has its headers").is_some()
    };
    // The guest is the same user at another address.
    let (guest, now) = (ConnId(1 << 40), cluster.now);
    cluster.node(1).expect("it runs").accepted(guest, 0, [10, 0, 0, 9].into(), now);
    let set_as_guest = |cluster: &mut Cluster, (name, value): (&'static str, &'static str)| {
        let configs = vec![AlterableConfig { name: name.into(), value: Some(value.into()), ..Default::default() }];
        let resources = vec![AlterConfigsResource {
            resource_type: GROUP,
            resource_name: "g".into(),
            configs,
            ..Default::default()
        }];
        let request = IncrementalAlterConfigsRequest { resources, ..Default::default() };
        cluster.send_frame(
            1,
            guest,
            encode_request(ApiKey::IncrementalAlterConfigs, 1, 7, None, &request).unwrap()[4..].to_vec(),
        );
        cluster.run(200);
    };
    let deny_guest = |cluster: &mut Cluster, operation, kind, name| {
        let (mut request, mut others) =
            (rights::denying(operation, kind, name), rights::denying(Operation::All, kind, name));
        request.creations[0].host = "10.0.0.9".into();
        others.creations[0].permission_type = security::acl::Permission::Allow as i8;
        request.creations.append(&mut others.creations);
        cluster.ask(1, ApiKey::CreateAcls, 3, &request);
    };
    set_as_guest(&mut cluster, NAME);
    assert!(is_copied(&mut cluster));
    deny_guest(&mut cluster, Operation::All, ResourceType::Topic, "dlq.t");
    assert!(!is_copied(&mut cluster), "the guest may no longer write there");
    cluster.expect_told(&group(), &["only their headers were written"]);
    cluster.set_configs(GROUP, "g", &[NAME]);
    set_as_guest(&mut cluster, COPY);
    assert!(is_copied(&mut cluster));
    deny_guest(&mut cluster, Operation::Read, ResourceType::Topic, "t");
    assert!(!is_copied(&mut cluster), "the guest has switched the copies on");

    deny_guest(&mut cluster, Operation::AlterConfigs, ResourceType::Group, "g");
    cluster.set_configs(GROUP, "g", &[("share.delivery.count.limit", "3")]);
    let config = |(name, value): (&'static str, &'static str)| alter_configs_request::AlterableConfig {
        name: name.into(),
        value: Some(value.into()),
        ..Default::default()
    };
    let (resource_name, configs) = ("g".into(), [NAME, COPY].map(config).into());
    let resources = vec![alter_configs_request::AlterConfigsResource {
        resource_type: GROUP,
        resource_name,
        configs,
        ..Default::default()
    }];
    cluster.ask(
        1,
        ApiKey::AlterConfigs,
        2,
        &protocol::messages::AlterConfigsRequest { resources, ..Default::default() },
    );
    assert!(!is_copied(&mut cluster), "neither a revocation nor a change of other keys replaces the chooser");
    cluster.set_configs(GROUP, "g", &[COPY]);
    assert!(is_copied(&mut cluster));
}

/// Each read reserves the limit of its topics, so the second one waits for the first.
#[test]
fn dead_letters_wait_for_memory_and_then_go_on() {
    let (mut cluster, topic) = queue(1, 1, &[("max.message.bytes", "70000000")]);
    cluster.copy_dead_letters(&[]);
    let other = cluster.create_topic(1, "u", 1, 1);
    cluster.set_configs(GROUP, "g", &[("share.auto.offset.reset", "earliest")]);
    let join = ShareGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "b".into(),
        subscribed_topic_names: Some(vec!["u".into()]),
        ..Default::default()
    };
    cluster.ask(1, ApiKey::ShareGroupHeartbeat, 1, &join);
    cluster.produce(1, other, "other");
    let mut consumers = [cluster.share_consumer("a", topic), cluster.share_consumer("b", other)];
    consumers.iter_mut().for_each(|consumer| assert_eq!(cluster.share_fetch(consumer, 1, &[]).acquired, [(0, 0, 1)]));
    cluster.hang_disk(1, "/data/t-0");
    consumers.iter_mut().for_each(|consumer| _ = cluster.share_fetch(consumer, 1, &[(0, 0, REJECT)]));
    assert_eq!(cluster.dead_letters(), []);
    cluster.release_disks();
    cluster.run(100);
    assert_eq!(cluster.dead_letter_sizes().len(), 2);
}

#[test]
fn a_default_produce_quota_delays_no_dead_letter() {
    let (mut cluster, topic) = queue(3, 0, &[]);
    cluster.create_topic_on(&[cluster.leader(topic) % 3 + 1], "dlq.t");
    cluster.set_configs(TOPIC, "dlq.t", &[ENABLED]);
    cluster.set_configs(GROUP, "g", &[NAME, COPY]);
    let mut consumer = cluster.share_consumer("a", topic);
    (0..2).for_each(|_| _ = cluster.produce(consumer.broker, topic, &"x".repeat(50_000)));
    assert_eq!(cluster.share_fetch(&mut consumer, 2, &[]).acquired, [(0, 1, 1)]);
    cluster.alter_quotas(1, &[("user", None)], "producer_byte_rate", 100.0);
    cluster.run(100);
    (0..2).for_each(|offset| _ = cluster.share_fetch(&mut consumer, 1, &[(offset, offset, REJECT)]));
    assert_eq!(cluster.dead_letter_sizes(), [Some(50_000); 2]);
}

#[test]
fn a_batch_above_its_topics_lowered_limit_gets_its_dead_letter() {
    let (mut cluster, topic) = queue(1, 0, &[("max.message.bytes", "4000000")]);
    cluster.copy_dead_letters(&[]);
    cluster.produce(1, topic, &"x".repeat(3_000_000));
    cluster.alter_config(1, (TOPIC, "t"), "max.message.bytes", Some("1000"));
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 1, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 0, REJECT)]);
    assert_eq!(cluster.dead_letter_offsets(), ["0"]);
}

#[test]
fn a_part_of_a_remote_batch_becomes_dead_letters() {
    let (mut cluster, topic) = share_fetch::queue_with(3, tiered::SETTINGS, 1, &tiered::TIERED);
    let mut batch = BatchBuilder::new(BatchSpec::default());
    (0..4).for_each(|_| batch.append(cluster.now.wall_ms, None, Some(b"job"), &[]));
    cluster.produce_batch(cluster.leader(topic), PartitionKey::new(topic, 0), batch.build(), -1);
    cluster.set("local.retention.ms", "1");
    cluster.await_local_start(topic, 4);
    cluster.copy_dead_letters(&[]);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 4, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 1, REJECT)]);
    assert_eq!(cluster.dead_letter_offsets(), ["0", "1"]);
}

#[test]
fn a_dead_letter_keeps_its_value_while_the_remote_fetch_quota_delays_it() {
    let settings = format!("{}\nremote.log.manager.fetch.max.bytes.per.second=2", tiered::SETTINGS);
    let (mut cluster, topic) = share_fetch::queue_with(3, &settings, 1, &tiered::TIERED);
    cluster.produce(cluster.leader(topic), topic, &"x".repeat(150));
    cluster.set("local.retention.ms", "1");
    cluster.await_local_start(topic, 1);
    cluster.copy_dead_letters(&[]);
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).acquired, [(0, 0, 1)]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 0, REJECT)]);
    cluster.run(75_000);
    assert_eq!(cluster.dead_letter_sizes(), [], "the quota still delays the read");
    cluster.run(30_000);
    assert_eq!(cluster.dead_letter_sizes(), [Some(150)]);
}

#[test]
fn dead_letters_keep_their_values_through_a_long_remote_outage() {
    for is_hung in [false, true] {
        let (mut cluster, topic) = share_fetch::queue_with(3, tiered::SETTINGS, 1, &tiered::TIERED);
        for _ in 0..20 {
            let mut batch = BatchBuilder::new(BatchSpec::default());
            (0..20).for_each(|_| batch.append(cluster.now.wall_ms, None, Some(b"job"), &[]));
            cluster.produce_batch(cluster.leader(topic), PartitionKey::new(topic, 0), batch.build(), -1);
        }
        cluster.set("local.retention.ms", "1");
        cluster.await_local_start(topic, 400);
        cluster.copy_dead_letters(&[]);
        let mut consumer = cluster.share_consumer("a", topic);
        while cluster.share_fetch(&mut consumer, 500, &[]).acquired.last().expect("there are records").1 < 399 {}
        cluster.store.set_fault(remote::mem::FaultMode::Unavailable);
        cluster.is_store_hung = is_hung;
        assert_eq!(cluster.share_fetch(&mut consumer, 1, &[(0, 399, REJECT)]).acknowledge_error, 0);
        cluster.run(130_000);
        assert_eq!(cluster.dead_letter_sizes(), []);
        cluster.store.set_fault(remote::mem::FaultMode::None);
        cluster.release_disks();
        cluster.run(65_000);
        assert_eq!(cluster.dead_letter_sizes(), [Some(3); 400]);
    }
}

/// The dead-letter topic's large limit lets one partition read at a time, and each read takes 20 s of the quota.
#[test]
fn the_dead_letters_of_many_partitions_pass_a_small_remote_fetch_quota() {
    let settings = format!(
        "{}remote.log.manager.fetch.max.bytes.per.second=10\nrlmm.config.remote.log.metadata.topic.replication.factor=1\n\
         rlmm.config.remote.log.metadata.topic.min.isr=1\n",
        tiered::SETTINGS
    );
    let (mut cluster, topic) = share_fetch::queue_with(1, &settings, 12, &tiered::TIERED);
    (0..12).for_each(|partition| _ = cluster.produce_somewhere(PartitionKey::new(topic, partition), &"x".repeat(150)));
    cluster.copy_dead_letters(&[("max.message.bytes", "20000000")]);
    cluster.set_configs(GROUP, "g", &[("share.delivery.count.limit", "2")]);
    for is_last in [false, true] {
        let mut consumer = Consumer { partitions: 12, ..cluster.share_consumer("a", topic) };
        (0..12).for_each(|_| _ = cluster.share_fetch(&mut consumer, 100, &[]));
        if is_last {
            cluster.set("local.retention.ms", "1");
            cluster.await_local_start(topic, 1);
        }
        cluster.disconnect(&consumer);
    }
    // The store fails briefly, and each failed partition then waits minutes for its next turn.
    for round in 0..14 {
        for (fault, ms) in [(remote::mem::FaultMode::Unavailable, 4_000), (remote::mem::FaultMode::None, 21_000)] {
            cluster.store.set_fault(fault);
            cluster.run(ms);
        }
        assert!(round > 3 || cluster.dead_letter_sizes().len() < 8, "the quota delays the reads");
    }
    assert_eq!(cluster.dead_letter_sizes(), [Some(150); 12]);
}

#[test]
fn a_short_remote_outage_costs_no_value_although_failed_fetches_wait_a_minute() {
    let settings = format!("{}remote.fetch.max.wait.ms=60000", tiered::SETTINGS);
    let (mut cluster, topic) = share_fetch::queue_with(3, &settings, 1, &tiered::TIERED);
    cluster.produce(cluster.leader(topic), topic, "job");
    cluster.set("local.retention.ms", "1");
    cluster.await_local_start(topic, 1);
    cluster.copy_dead_letters(&[]);
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).acquired, [(0, 0, 1)]);
    cluster.store.set_fault(remote::mem::FaultMode::Unavailable);
    cluster.share_fetch(&mut consumer, 1, &[(0, 0, REJECT)]);
    cluster.run(3_000);
    assert_eq!(cluster.dead_letter_sizes(), []);
    cluster.store.set_fault(remote::mem::FaultMode::None);
    cluster.run(5_000);
    assert_eq!(cluster.dead_letter_sizes(), [Some(3)]);
}

#[test]
fn a_dead_letter_follows_a_frozen_leader_and_is_not_repeated_to_a_sole_replica() {
    use super::given_up::{SICK, four_nodes};

    for replicas in [&[SICK, 1, 2][..], &[SICK]] {
        let mut cluster = four_nodes(SETTINGS);
        let [_, _, topic] =
            ["__consumer_offsets", "__share_group_state", "t"].map(|name| cluster.create_topic_on(&[1, 2, 3], name));
        let moved = cluster.create_topic_on(&[SICK, 1, 2], "moved");
        cluster.create_topic_on(replicas, "dlq.t");
        cluster.set_configs(TOPIC, "dlq.t", &[ENABLED]);
        cluster.set_configs(GROUP, "g", &[NAME, COPY]);
        assert!(cluster.try_set_share_offsets(1, 0));
        let mut consumer = cluster.share_consumer("a", topic);
        cluster.reject_sizes(&mut consumer, &[1]);
        cluster.run(100);
        cluster.paused.insert(SICK);
        cluster.reject_sizes(&mut consumer, &[2]);
        cluster.await_successor(moved);
        if replicas == [SICK] {
            cluster.resume(SICK);
            cluster.run(3_000);
        }
        assert_eq!(cluster.dead_letter_offsets(), ["0", "1"], "{replicas:?}");
    }
}

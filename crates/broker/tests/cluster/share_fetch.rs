//! Share partitions with their logs, connections and leaders. The conversation `share-fetch` has the protocol's details.

use chronicle::Subject;
use chronicle::queues::{self, DeadLetterCause, QueueReport};
use protocol::enums::config_resource_type::{GROUP, TOPIC};
use protocol::wire::UnknownTags;

use super::*;

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const SETTINGS: &str = "share.coordinator.state.topic.num.partitions=1\nshare.coordinator.state.topic.min.isr=1\n\
                        errors.deadletterqueue.auto.create.topics.enable=true\n";

/// The first offset, the last offset, and a delivery count or an acknowledgement's type.
type Range<T> = (i64, i64, T);

/// A member of the group `g` that reads partition 0 of one topic.
struct Consumer {
    member: String,
    topic: Uuid,
    broker: i32,
    conn: ConnId,
    epoch: i32,
}

#[derive(Debug, Default, PartialEq)]
struct Fetched {
    acquired: Vec<Range<i16>>,
    /// The base offsets of the batches.
    batches: Vec<i64>,
    error: i16,
    acknowledge_error: i16,
    leader: i32,
}

fn group() -> Subject {
    Subject::Group { group: "g".to_owned(), home: None }
}

/// Returns a cluster with the topic `t`, whose records have the values `0`, `1`, … and are new to the group `g`.
fn queue(size: i32, records: i64, configs: &[(&'static str, &'static str)]) -> (Cluster, Uuid) {
    let settings = format!(
        "{SETTINGS}share.coordinator.state.topic.replication.factor={size}\ndefault.replication.factor={size}\noffsets.topic.replication.factor={size}\n"
    );
    let mut cluster = Cluster::configured(size, &["/data"], &|_| {}, &settings);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, size as i16, configs);
    cluster.run(100);
    (0..records).for_each(|offset| cluster.append(topic, offset));
    cluster.ask(
        1,
        ApiKey::FindCoordinator,
        6,
        &FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() },
    );
    cluster.run(500);
    cluster.set_share_offset(0);
    (cluster, topic)
}

impl Cluster {
    fn append(&mut self, topic: Uuid, offset: i64) {
        let value = offset.to_string();
        assert_eq!(self.produce_with(self.leader(topic), topic, Some(&value), &value), (ErrorCode::None, offset));
    }

    fn set_share_offset(&mut self, start_offset: i64) {
        use alter_share_group_offsets_request::{
            AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
        };
        let partitions = vec![AlterShareGroupOffsetsRequestPartition { start_offset, ..Default::default() }];
        let topics =
            vec![AlterShareGroupOffsetsRequestTopic { topic_name: "t".into(), partitions, ..Default::default() }];
        let request = AlterShareGroupOffsetsRequest { group_id: "g".into(), topics, ..Default::default() };
        let is_set = self.ids().into_iter().any(|id| {
            let bytes = self.ask(id, ApiKey::AlterShareGroupOffsets, 0, &request);
            let (_, response) = decode_response::<AlterShareGroupOffsetsRequest<'_>>(&bytes, 0).expect("decodes");
            response.error_code == 0 && response.responses[0].partitions[0].error_code == 0
        });
        assert!(is_set);
    }

    fn set_configs(&mut self, resource_type: i8, name: &'static str, configs: &[(&'static str, &'static str)]) {
        let config = |&(name, value): &(&'static str, &'static str)| AlterableConfig {
            name: name.into(),
            value: Some(value.into()),
            ..Default::default()
        };
        let configs = configs.iter().map(config).collect();
        let resource =
            AlterConfigsResource { resource_type, resource_name: name.into(), configs, ..Default::default() };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let bytes = self.ask(self.ids()[0], ApiKey::IncrementalAlterConfigs, 1, &request);
        let (_, response) = decode_response::<IncrementalAlterConfigsRequest<'_>>(&bytes, 1).expect("decodes");
        assert_eq!(response.responses[0].error_code, 0, "{response:?}");
        self.run(100);
    }

    fn share_consumer(&mut self, member: &str, topic: Uuid) -> Consumer {
        let broker = self.leader(topic);
        Consumer { member: member.to_owned(), topic, broker, conn: self.connect(broker, 0), epoch: 0 }
    }

    fn send_share_fetch(
        &mut self,
        consumer: &mut Consumer,
        max_records: i32,
        acknowledgements: &[Range<i8>],
        max_wait_ms: i32,
    ) {
        use share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic};
        let batch = |&(first_offset, last_offset, kind): &Range<i8>| AcknowledgementBatch {
            first_offset,
            last_offset,
            acknowledge_types: vec![kind],
            ..Default::default()
        };
        let partition = FetchPartition {
            acknowledgement_batches: acknowledgements.iter().map(batch).collect(),
            ..Default::default()
        };
        let request = ShareFetchRequest {
            group_id: Some("g".into()),
            member_id: Some(consumer.member.as_str().into()),
            share_session_epoch: consumer.epoch,
            max_wait_ms,
            min_bytes: 1,
            max_records,
            batch_size: max_records,
            topics: vec![FetchTopic { topic_id: consumer.topic, partitions: vec![partition], ..Default::default() }],
            ..Default::default()
        };
        let frame = encode_request(ApiKey::ShareFetch, 2, 7, Some(&consumer.member), &request).expect("encodes");
        consumer.epoch += 1;
        self.send_frame(consumer.broker, consumer.conn, frame[4..].to_vec());
    }

    fn take_share_fetch(&mut self, consumer: &Consumer) -> Option<Fetched> {
        let bytes = self.answers.get_mut(&consumer.conn)?.pop_front()?;
        let (_, response) = decode_response::<ShareFetchRequest<'_>>(&bytes, 2).expect("decodes");
        assert_eq!(response.error_code, 0);
        let Some(part) = response.responses.first().map(|topic| &topic.partitions[0]) else {
            return Some(Fetched::default());
        };
        Some(Fetched {
            acquired: part
                .acquired_records
                .iter()
                .map(|range| (range.first_offset, range.last_offset, range.delivery_count))
                .collect(),
            batches: Batches::new(part.records.bytes())
                .map(|batch| batch.expect("it is whole").header.base_offset)
                .collect(),
            error: part.error_code,
            acknowledge_error: part.acknowledge_error_code,
            leader: part.current_leader.leader_id,
        })
    }

    fn await_share_fetch(&mut self, consumer: &Consumer) -> Fetched {
        let response = (0..800).find_map(|_| {
            self.run(50);
            self.take_share_fetch(consumer)
        });
        response.expect("a response")
    }

    fn share_fetch(&mut self, consumer: &mut Consumer, max_records: i32, acknowledgements: &[Range<i8>]) -> Fetched {
        self.send_share_fetch(consumer, max_records, acknowledgements, 1_000);
        self.await_share_fetch(consumer)
    }

    fn disconnect(&mut self, consumer: &Consumer) {
        self.settle();
        let now = self.now;
        self.node(consumer.broker).expect("it runs").closed(consumer.conn, now);
        self.settle();
    }

    fn queue_report(&mut self, id: i32) -> QueueReport {
        let request =
            DescribeClusterRequest { unknown_tags: UnknownTags::one(queues::TAG, b"g"), ..Default::default() };
        let bytes = self.ask(id, ApiKey::DescribeCluster, 1, &request);
        let (_, response) = decode_response::<DescribeClusterRequest>(&bytes, 1).expect("decodes");
        QueueReport::decode(response.unknown_tags.iter().next().expect("it has the field").1).expect("decodes")
    }

    /// Returns the original offset and the value of each record in `dlq.t`.
    fn dead_letters(&mut self) -> Vec<(String, Option<String>)> {
        let id = self.ids()[0];
        let topic = self.node(id).expect("it runs").image().topic_ids["dlq.t"];
        let bytes = self.ask(self.leader(topic), ApiKey::Fetch, 17, &fetch_request(topic, 0));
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

    fn expect_diagnosis(&self, wanted: &str) {
        let nodes = self.members.values().filter_map(|member| member.node.as_ref());
        let recordings = nodes.map(broker::Node::recording);
        let lines = chronicle::diagnose(&chronicle::merge(recordings.collect()), &group());
        assert!(lines.iter().any(|line| line.contains(wanted)), "nobody says {wanted:?}: {lines:?}");
    }
}

#[test]
fn waiting_consumers_get_records_in_the_order_in_which_they_came() {
    let (mut cluster, topic) = queue(1, 0, &[]);
    let mut consumers: Vec<Consumer> =
        (0..1_000).map(|number| cluster.share_consumer(&format!("m{number}"), topic)).collect();
    consumers.iter_mut().for_each(|consumer| cluster.send_share_fetch(consumer, 1, &[], 600_000));
    cluster.settle();
    for (offset, consumer) in (0..20).zip(&mut consumers) {
        cluster.append(topic, offset);
        assert_eq!(cluster.take_share_fetch(consumer).expect("it is its turn").acquired, [(offset, offset, 1)]);
        cluster.send_share_fetch(consumer, 1, &[(offset, offset, ACCEPT)], 600_000);
    }
    cluster.settle();
    assert_eq!(cluster.queue_report(1).partitions[0].waiting_fetches, 1_000);
}

#[test]
fn the_records_of_a_closed_connection_or_an_expired_lock_go_to_another_member() {
    let (mut cluster, topic) = queue(1, 4, &[]);
    let [mut dead, mut slow, mut healthy] =
        ["dead", "slow", "healthy"].map(|member| cluster.share_consumer(member, topic));
    assert_eq!(cluster.share_fetch(&mut slow, 2, &[]).acquired, [(0, 1, 1)]);
    assert_eq!(cluster.share_fetch(&mut dead, 2, &[]).acquired, [(2, 3, 1)]);
    cluster.send_share_fetch(&mut dead, 2, &[], 60_000);
    cluster.send_share_fetch(&mut healthy, 2, &[], 60_000);
    cluster.disconnect(&dead);
    let fetched = cluster.take_share_fetch(&healthy).expect("no lock has to expire");
    assert_eq!((fetched.acquired, fetched.batches), (vec![(2, 3, 2)], vec![2, 3]));
    cluster.send_share_fetch(&mut healthy, 2, &[(2, 3, ACCEPT)], 60_000);
    cluster.run(20_000);
    cluster.expect_diagnosis("Client slow at 127.0.0.1 holds offsets 0 to 1 in delivery 1 of 5");
    assert_eq!(cluster.await_share_fetch(&healthy).acquired, [(0, 1, 2)]);
    assert_eq!(
        cluster.share_fetch(&mut slow, 2, &[(0, 1, ACCEPT)]).acknowledge_error,
        ErrorCode::InvalidRecordState as i16
    );
    cluster.expect_told(
        &group(),
        &["client slow at 127.0.0.1 of share group g did not acknowledge offsets 0 to 1 of t-0"],
    );

    // An empty group's state is read again, so new offsets apply.
    [&slow, &healthy].into_iter().for_each(|consumer| cluster.disconnect(consumer));
    cluster.set_share_offset(3);
    let mut next = cluster.share_consumer("next", topic);
    assert_eq!(cluster.share_fetch(&mut next, 9, &[]).acquired, [(3, 3, 1)]);
}

#[test]
fn a_new_leader_delivers_only_what_was_not_accepted() {
    for is_killed in [true, false] {
        let (mut cluster, topic) = queue(3, 6, &[]);
        let mut first = cluster.share_consumer("a", topic);
        assert_eq!(cluster.share_fetch(&mut first, 6, &[]).acquired, [(0, 5, 1)]);
        assert_eq!(cluster.share_fetch(&mut first, 1, &[(1, 2, ACCEPT), (4, 4, RELEASE)]).acquired, [(4, 4, 2)]);
        cluster.send_share_fetch(&mut first, 1, &[], 60_000);
        cluster.settle();
        let now = cluster.now;
        match is_killed {
            true => cluster.kill(first.broker),
            false => cluster.node(first.broker).expect("it runs").shutdown(now),
        }
        cluster.run(5_000);
        let mut second = cluster.share_consumer("a", topic);
        if !is_killed {
            let refused = cluster.take_share_fetch(&first).expect("the fetch ends with the leadership");
            assert_eq!((refused.error, refused.leader), (ErrorCode::NotLeaderOrFollower as i16, second.broker));
        }
        assert_eq!(cluster.share_fetch(&mut second, 9, &[]).acquired, [(0, 0, 1), (3, 3, 1), (4, 4, 2), (5, 5, 1)]);
    }
}

#[test]
fn old_segments_are_read_by_workers_and_damaged_batches_are_withheld() {
    let (mut cluster, topic) = queue(1, 10, &[("internal.segment.bytes", "300")]);
    cluster.members[&1].disk.flip_bits(Path::new("/data/t-0/00000000000000000004.log"), 2 * 70 + 68, 1);
    let mut consumer = cluster.share_consumer("a", topic);
    for offsets in [0..3, 3..4, 4..6] {
        let fetched = cluster.share_fetch(&mut consumer, 3, &[]);
        assert_eq!((fetched.acquired, fetched.batches), (vec![(offsets.start, offsets.end - 1, 1)], offsets.collect()));
    }
    let damaged = cluster.share_fetch(&mut consumer, 3, &[(0, 5, ACCEPT)]);
    assert!(damaged.error != 0 && damaged.acknowledge_error == 0 && damaged.batches.is_empty(), "{damaged:?}");
    assert_eq!(cluster.delete_records(1, "t", 8).0, ErrorCode::None);
    assert_eq!(cluster.share_fetch(&mut consumer, 3, &[]).acquired, [(8, 9, 1)]);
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
fn a_dead_letter_topic_that_cannot_be_written_holds_the_group_back_only_once() {
    let (mut cluster, topic) = queue(1, 3, &[]);
    cluster.restart_with(&format!("{SETTINGS}default.replication.factor=3\n"), |_| {});
    cluster.set_configs(GROUP, "g", &[("errors.deadletterqueue.topic.name", "dlq.t")]);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.share_fetch(&mut consumer, 1, &[]);
    cluster.share_fetch(&mut consumer, 1, &[(0, 0, REJECT)]);
    cluster.share_fetch(&mut consumer, 1, &[(1, 1, ACCEPT)]);
    let start_after = |cluster: &mut Cluster, ms| {
        cluster.run(ms);
        cluster.queue_report(1).partitions[0].start_offset
    };
    assert_eq!([start_after(&mut cluster, 110_000), start_after(&mut cluster, 15_000)], [0, 2]);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).acquired, [(2, 2, 2)]);
    cluster.share_fetch(&mut consumer, 1, &[(2, 2, REJECT)]);
    assert_eq!(start_after(&mut cluster, 0), 3);
    cluster.expect_told(&group(), &["without dead letters, at offsets 0 to 2 of t-0", "That happened to 2 records"]);
}

/// UNSUPPORTED_VERSION would end a consumer that reconnects.
#[test]
fn a_broker_that_starts_holds_fetches_until_it_knows_the_cluster() {
    let (mut cluster, topic) = queue(1, 1, &[]);
    cluster.kill(1);
    cluster.start(1);
    let mut consumer = Consumer { member: "a".to_owned(), topic, broker: 1, conn: cluster.connect(1, 0), epoch: 0 };
    let error = ErrorCode::from_i16(cluster.share_fetch(&mut consumer, 1, &[]).error);
    assert!(matches!(error, ErrorCode::None | ErrorCode::NotLeaderOrFollower), "{error:?}");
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

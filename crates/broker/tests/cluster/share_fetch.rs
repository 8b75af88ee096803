//! Share partitions with their logs, connections and leaders. The conversation `share-fetch` has the protocol's details.

use chronicle::Subject;
use chronicle::queues::{self, QueueReport};
use protocol::wire::UnknownTags;

use super::*;

pub(super) const ACCEPT: i8 = 1;
pub(super) const RELEASE: i8 = 2;
pub(super) const REJECT: i8 = 3;
pub(super) const SETTINGS: &str = "share.coordinator.state.topic.num.partitions=1\nshare.coordinator.state.topic.min.isr=1\n\
                        errors.deadletterqueue.auto.create.topics.enable=true\n";

/// The first offset, the last offset, and a delivery count or an acknowledgement's type.
pub(super) type Range<T> = (i64, i64, T);

/// A member of the group `g` that reads one topic.
pub(super) struct Consumer {
    pub member: String,
    pub topic: Uuid,
    pub broker: i32,
    pub conn: ConnId,
    pub epoch: i32,
    /// It reads the partitions below this number, and acknowledges only in partition 0.
    pub partitions: i32,
    pub max_bytes: i32,
    pub is_record_limit: bool,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Fetched {
    pub acquired: Vec<Range<i16>>,
    /// The base offsets of the batches.
    pub batches: Vec<i64>,
    pub error: i16,
    pub acknowledge_error: i16,
    pub leader: i32,
    pub throttle_ms: i32,
    /// The partitions with acquired records. The other fields describe the first partition of the response.
    pub partitions: Vec<i32>,
}

pub(super) fn group() -> Subject {
    Subject::Group { group: "g".to_owned(), home: None }
}

/// Returns a cluster with the topic `t`, whose records have the values `0`, `1`, … and are new to the group `g`.
pub(super) fn queue(size: i32, records: i64, configs: &[(&'static str, &'static str)]) -> (Cluster, Uuid) {
    let (mut cluster, topic) = queue_with(size, "", 1, configs);
    (0..records).for_each(|offset| cluster.append(topic, offset));
    (cluster, topic)
}

/// As [`queue`], with an empty topic. `more` holds additional lines for each node's configuration file.
pub(super) fn queue_with(
    size: i32,
    more: &str,
    partitions: i32,
    configs: &[(&'static str, &'static str)],
) -> (Cluster, Uuid) {
    let settings = format!(
        "{SETTINGS}share.coordinator.state.topic.replication.factor={size}\ndefault.replication.factor={size}\noffsets.topic.replication.factor={size}\n{more}"
    );
    let mut cluster = Cluster::configured(size, &["/data"], &|_| {}, &settings);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", partitions, size as i16, configs);
    cluster.run(100);
    cluster.ask(
        1,
        ApiKey::FindCoordinator,
        6,
        &FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() },
    );
    cluster.run(500);
    assert!(cluster.try_set_share_offsets(partitions, 0));
    (cluster, topic)
}

impl Cluster {
    pub(super) fn append(&mut self, topic: Uuid, offset: i64) {
        let value = offset.to_string();
        assert_eq!(self.produce_with(self.leader(topic), topic, Some(&value), &value), (ErrorCode::None, offset));
    }

    /// Creates a topic with one partition on these brokers.
    pub(super) fn create_topic_on(&mut self, brokers: &[i32], name: &'static str) -> Uuid {
        let topic = self.create_topic_through(brokers[0], brokers, name);
        self.run(100);
        topic
    }

    /// Does the same through another node, and returns as soon as that has answered.
    pub(super) fn create_topic_through(&mut self, node: i32, brokers: &[i32], name: &'static str) -> Uuid {
        let assignments = vec![create_topics_request::CreatableReplicaAssignment {
            broker_ids: brokers.to_vec(),
            ..Default::default()
        }];
        let topic = CreatableTopic {
            name: name.into(),
            num_partitions: -1,
            replication_factor: -1,
            assignments,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 9_000, ..Default::default() };
        let bytes = self.ask(node, ApiKey::CreateTopics, 7, &request);
        decode_response::<CreateTopicsRequest<'_>>(&bytes, 7).expect("decodes").1.topics[0].topic_id
    }

    pub(super) fn set_share_offset(&mut self, start_offset: i64) {
        assert!(self.try_set_share_offsets(1, start_offset));
    }

    /// Returns the start offsets that the group's description has for a topic.
    pub(super) fn share_starts(&mut self, topic: &str) -> Vec<i64> {
        use describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup as Group;
        let groups = vec![Group { group_id: "g".into(), topics: None, ..Default::default() }];
        let request = DescribeShareGroupOffsetsRequest { groups, ..Default::default() };
        let ids = self.ids();
        let at_broker = |id| {
            let bytes = self.ask(id, ApiKey::DescribeShareGroupOffsets, 0, &request);
            let (_, response) = decode_response::<DescribeShareGroupOffsetsRequest<'_>>(&bytes, 0).expect("decodes");
            let topics = response.groups[0].topics.iter().filter(|described| described.topic_name == topic);
            Vec::from_iter(topics.flat_map(|topic| &topic.partitions).map(|partition| partition.start_offset))
        };
        ids.into_iter().flat_map(at_broker).collect()
    }

    /// Sets the start offset of the partitions below `count`.
    pub(super) fn try_set_share_offsets(&mut self, count: i32, start_offset: i64) -> bool {
        use alter_share_group_offsets_request::{
            AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
        };
        let partition = |partition_index| AlterShareGroupOffsetsRequestPartition {
            partition_index,
            start_offset,
            ..Default::default()
        };
        let partitions = (0..count).map(partition).collect();
        let topics =
            vec![AlterShareGroupOffsetsRequestTopic { topic_name: "t".into(), partitions, ..Default::default() }];
        let request = AlterShareGroupOffsetsRequest { group_id: "g".into(), topics, ..Default::default() };
        self.ids().into_iter().any(|id| {
            let bytes = self.ask(id, ApiKey::AlterShareGroupOffsets, 0, &request);
            let (_, response) = decode_response::<AlterShareGroupOffsetsRequest<'_>>(&bytes, 0).expect("decodes");
            response.error_code == 0 && response.responses[0].partitions[0].error_code == 0
        })
    }

    pub(super) fn set_configs(
        &mut self,
        resource_type: i8,
        name: &'static str,
        configs: &[(&'static str, &'static str)],
    ) {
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

    pub(super) fn share_consumer(&mut self, member: &str, topic: Uuid) -> Consumer {
        let broker = self.leader(topic);
        Consumer {
            is_record_limit: false,
            member: member.to_owned(),
            topic,
            broker,
            conn: self.connect(broker, 0),
            epoch: 0,
            partitions: 1,
            max_bytes: i32::MAX,
        }
    }

    pub(super) fn send_share_fetch(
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
        let others =
            (1..consumer.partitions).map(|partition_index| FetchPartition { partition_index, ..Default::default() });
        let partitions = [partition].into_iter().chain(others).collect();
        let request = ShareFetchRequest {
            group_id: Some("g".into()),
            member_id: Some(consumer.member.as_str().into()),
            share_session_epoch: consumer.epoch,
            max_wait_ms,
            min_bytes: 1,
            max_bytes: consumer.max_bytes,
            max_records,
            batch_size: max_records,
            share_acquire_mode: consumer.is_record_limit.into(),
            topics: vec![FetchTopic { topic_id: consumer.topic, partitions, ..Default::default() }],
            ..Default::default()
        };
        let frame = encode_request(ApiKey::ShareFetch, 2, 7, Some(&consumer.member), &request).expect("encodes");
        consumer.epoch += 1;
        self.send_frame(consumer.broker, consumer.conn, frame[4..].to_vec());
    }

    pub(super) fn take_share_fetch(&mut self, consumer: &Consumer) -> Option<Fetched> {
        let bytes = self.answers.get_mut(&consumer.conn)?.pop_front()?;
        let (_, response) = decode_response::<ShareFetchRequest<'_>>(&bytes, 2).expect("decodes");
        assert_eq!(response.error_code, 0);
        let Some(part) = response.responses.first().map(|topic| &topic.partitions[0]) else {
            return Some(Fetched { throttle_ms: response.throttle_time_ms, ..Default::default() });
        };
        let with_records = response.responses[0].partitions.iter().filter(|part| !part.acquired_records.is_empty());
        Some(Fetched {
            acquired: part
                .acquired_records
                .iter()
                .map(|range| (range.first_offset, range.last_offset, range.delivery_count))
                .collect(),
            batches: Batches::new(part.records.bytes())
                .map(|batch| batch.expect("it is whole").header.base_offset.0)
                .collect(),
            error: part.error_code,
            acknowledge_error: part.acknowledge_error_code,
            leader: part.current_leader.leader_id,
            throttle_ms: response.throttle_time_ms,
            partitions: with_records.map(|part| part.partition_index).collect(),
        })
    }

    pub(super) fn await_share_fetch(&mut self, consumer: &Consumer) -> Fetched {
        let response = (0..800).find_map(|_| {
            self.run(50);
            self.take_share_fetch(consumer)
        });
        response.expect("a response")
    }

    pub(super) fn share_fetch(
        &mut self,
        consumer: &mut Consumer,
        max_records: i32,
        acknowledgements: &[Range<i8>],
    ) -> Fetched {
        self.send_share_fetch(consumer, max_records, acknowledgements, 1_000);
        self.await_share_fetch(consumer)
    }

    pub(super) fn disconnect(&mut self, consumer: &Consumer) {
        self.settle();
        let now = self.now;
        self.node(consumer.broker).expect("it runs").closed(consumer.conn, now);
        self.settle();
    }

    pub(super) fn queue_report(&mut self, id: i32) -> QueueReport {
        let request =
            DescribeClusterRequest { unknown_tags: UnknownTags::one(queues::TAG, b"g"), ..Default::default() };
        let bytes = self.ask(id, ApiKey::DescribeCluster, 1, &request);
        let (_, response) = decode_response::<DescribeClusterRequest>(&bytes, 1).expect("decodes");
        QueueReport::decode(response.unknown_tags.iter().next().expect("it has the field").1).expect("decodes")
    }

    pub(super) fn expect_diagnosis(&self, wanted: &str) {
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

/// UNSUPPORTED_VERSION would end a consumer that reconnects.
#[test]
fn a_broker_that_starts_holds_fetches_until_it_knows_the_cluster() {
    let (mut cluster, topic) = queue(1, 1, &[]);
    let mut consumer = cluster.share_consumer("a", topic);
    cluster.kill(1);
    cluster.start(1);
    consumer.conn = cluster.connect(1, 0);
    let error = ErrorCode::from_i16(cluster.share_fetch(&mut consumer, 1, &[]).error);
    assert!(matches!(error, ErrorCode::None | ErrorCode::NotLeaderOrFollower), "{error:?}");
}

/// Opens a session with the first `partitions` of a topic, and leaves its fetch waiting for `min_bytes`.
fn open(
    cluster: &mut Cluster,
    conn: ConnId,
    (group, member): (&str, &str),
    (topic_id, partitions): (Uuid, i32),
    min_bytes: i32,
) {
    use share_fetch_request::{FetchPartition, FetchTopic};
    let partitions =
        (0..partitions).map(|partition_index| FetchPartition { partition_index, ..Default::default() }).collect();
    let request = ShareFetchRequest {
        group_id: Some(group.into()),
        member_id: Some(member.into()),
        max_wait_ms: if min_bytes > 0 { 600_000 } else { 0 },
        min_bytes,
        max_bytes: i32::MAX,
        max_records: 100,
        topics: vec![FetchTopic { topic_id, partitions, ..Default::default() }],
        ..Default::default()
    };
    cluster.send_frame(
        1,
        conn,
        encode_request(ApiKey::ShareFetch, 2, 7, None, &request).expect("encodes")[4..].to_vec(),
    );
    cluster.run(1);
}

#[test]
fn a_fetch_returns_once_its_partitions_have_min_bytes() {
    let (mut cluster, topic) = queue_with(1, "", 3, &[]);
    let consumer = cluster.share_consumer("m", topic);
    open(&mut cluster, consumer.conn, ("g", "m"), (topic, 3), 250);
    cluster.run(200);
    // Each batch has 70 bytes.
    for offset in 0..4 {
        assert_eq!(cluster.take_share_fetch(&consumer), None);
        cluster.append(topic, offset);
    }
    assert_eq!(cluster.take_share_fetch(&consumer).expect("it has enough").acquired.len(), 4);
}

#[test]
fn one_client_leaves_sessions_and_memory_for_another() {
    // Empty sessions reach the limit on their number, and those with unknown partitions the 16 MiB that are left.
    for partitions in [0, 1_000] {
        let (mut cluster, topic) =
            queue_with(1, "group.share.max.share.sessions=300\nzwirn.memory.max.bytes=1\n", 1, &[]);
        cluster.append(topic, 0);
        cluster.occupy(1, 176 << 20);
        let (heavy, now) = (ConnId(1 << 40), cluster.now);
        cluster.node(1).expect("it runs").accepted(heavy, 0, [10, 0, 0, 9].into(), now);
        for number in 0..310 {
            open(
                &mut cluster,
                heavy,
                (&format!("other{}", number / 10), &format!("m{number}")),
                (Uuid([7; 16]), partitions),
                0,
            );
        }
        let last = cluster.answers.get_mut(&heavy).and_then(|answers| answers.pop_back()).expect("it is answered");
        let (_, response) = decode_response::<ShareFetchRequest<'_>>(&last, 2).expect("decodes");
        assert_eq!(response.error_code, ErrorCode::ShareSessionLimitReached as i16);
        let mut consumer = cluster.share_consumer("m", topic);
        assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).acquired, [(0, 0, 1)]);
    }
}

fn used(cluster: &mut Cluster) -> usize {
    let memory = cluster.node(1).expect("it runs").status().memory;
    memory.iter().find(|share| share.name == "share_sessions").expect("it is reported").used
}

#[test]
fn groups_without_partitions_and_waiting_fetches_count_as_memory() {
    let (mut cluster, topic) = queue_with(1, "zwirn.memory.max.bytes=1\n", 1, &[]);
    cluster.occupy(1, 176 << 20);
    let conn = cluster.connect(1, 0);
    open(&mut cluster, conn, ("g", "m"), (Uuid([7; 16]), 1_000), 0);
    cluster.run(5_000);
    let before = used(&mut cluster);
    assert!(before >= 1_000 * 200);
    for number in 0..600 {
        open(&mut cluster, conn, (&format!("{number:01024}"), "m"), (topic, 0), 0);
    }
    assert!(used(&mut cluster) >= before + 600 * 1_024);
    // Sessions with partitions fill most of the 16 MiB, and those without any use up the rest.
    for number in 0..90 {
        open(&mut cluster, conn, (&format!("wide-{number}"), "m"), (Uuid([7; 16]), 1_000), 0);
    }
    let mut last_code = |groups: Vec<String>| {
        groups.iter().for_each(|group| open(&mut cluster, conn, (group, "m"), (topic, 0), 0));
        let last = cluster.answers.get_mut(&conn).and_then(|answers| answers.pop_back()).expect("it is answered");
        decode_response::<ShareFetchRequest<'_>>(&last, 2).expect("decodes").1.error_code
    };
    let groups = (600..1_200).map(|number| format!("{number:01024}")).collect();
    assert_eq!(last_code(groups), ErrorCode::ShareSessionLimitReached as i16);
    assert_eq!(last_code(vec!["g".repeat(1_025)]), ErrorCode::InvalidGroupId as i16);
}

#[test]
fn the_failures_that_the_page_shows_count_as_memory() {
    let (mut cluster, topic) = queue(1, 20, &[]);
    let mut consumer = cluster.share_consumer("m", topic);
    cluster.share_fetch(&mut consumer, 1, &[]);
    let before = used(&mut cluster);
    (0..20).for_each(|offset| _ = cluster.share_fetch(&mut consumer, 1, &[(offset, offset, REJECT)]));
    assert_eq!(cluster.queue_report(1).partitions[0].dead_letters.len(), 20);
    assert!(used(&mut cluster) >= before + 20 * 100);
    cluster.disconnect(&consumer);
    cluster.run(500);
    assert_eq!(used(&mut cluster), 0);
}

#[test]
fn ranges_in_flight_count_as_memory() {
    let (mut cluster, topic) = queue(1, 30, &[]);
    let mut consumer = cluster.share_consumer("m", topic);
    cluster.share_fetch(&mut consumer, 1, &[]);
    let idle = used(&mut cluster);
    cluster.share_fetch(&mut consumer, 29, &[]);
    let reserved = used(&mut cluster);
    let every_other: Vec<_> = (1..15).map(|at| (2 * at, 2 * at, ACCEPT)).collect();
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &every_other).acknowledge_error, 0);
    assert!(reserved >= used(&mut cluster) && used(&mut cluster) >= idle + 3_000);
    cluster.disconnect(&consumer);
    cluster.run(500);
    assert_eq!(used(&mut cluster), 0);
}

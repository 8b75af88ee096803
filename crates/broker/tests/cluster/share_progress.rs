//! Share groups deliver every record: to slow and throttled consumers, from quiet partitions, and after a reset.

use std::path::PathBuf;

use protocol::PartitionKey;
use protocol::enums::config_resource_type::GROUP;

use super::share_fetch::*;
use super::share_start::joining;
use super::*;

const SMALL_SEGMENTS: [(&str, &str); 1] = [("internal.segment.bytes", "300")];

/// Returns a consumer of a live partition 0 and of a partition 1 with a backlog in closed segments.
fn consumer_with_backlog() -> (Cluster, Consumer) {
    let (mut cluster, topic) = queue_with(1, "group.share.record.lock.duration.ms=60000\n", 2, &[]);
    (0..40).for_each(|_| _ = cluster.produce_to(1, PartitionKey::new(topic, 1), "old"));
    cluster.run(6_000);
    let consumer = Consumer { partitions: 2, ..cluster.share_consumer("a", topic) };
    (cluster, consumer)
}

impl Cluster {
    /// Appends a record to partition 0, and returns the partitions whose records the next fetch gets.
    fn poll_after_append(&mut self, consumer: &mut Consumer) -> Vec<i32> {
        self.produce(1, consumer.topic, "new");
        self.share_fetch(consumer, 4, &[]).partitions
    }
}

#[test]
fn a_slow_consumer_gets_the_backlog_while_another_partition_is_live() {
    let (mut cluster, mut consumer) = consumer_with_backlog();
    for round in 0..3 {
        let polls = [(); 2].map(|()| {
            cluster.run(6_000);
            cluster.poll_after_append(&mut consumer)
        });
        assert!([0, 1].iter().all(|partition| polls.concat().contains(partition)), "round {round}: {polls:?}");
    }
}

#[test]
fn a_hung_disk_does_not_keep_the_other_partitions_waiting() {
    let (mut cluster, mut consumer) = consumer_with_backlog();
    cluster.hang_disk(1, "/data/t-1");
    (0..3).for_each(|_| assert_eq!(cluster.poll_after_append(&mut consumer), [0]));
    cluster.produce(1, consumer.topic, "new");
    cluster.send_share_fetch(&mut consumer, 4, &[], 1_000);
    cluster.settle();
    assert_eq!(cluster.take_share_fetch(&consumer).expect("it does not wait again").partitions, [0]);
}

#[test]
fn reads_ahead_wait_for_their_turn_and_end_with_the_last_session() {
    let (mut cluster, topic) = queue_with(1, "", 6, &[]);
    (0..6).for_each(|partition| _ = cluster.produce_to(1, PartitionKey::new(topic, partition), "old"));
    cluster.run(6_000);
    let hang = |cluster: &mut Cluster| (0..6).for_each(|index| cluster.hang_disk(1, &format!("/data/t-{index}")));
    hang(&mut cluster);
    let mut consumer = Consumer { partitions: 6, ..cluster.share_consumer("a", topic) };
    cluster.send_share_fetch(&mut consumer, 6, &[], 60_000);
    cluster.run(5_000);
    assert_eq!(cluster.hung_reads(), 2);
    cluster.disconnect(&consumer);
    cluster.release_disks();
    hang(&mut cluster);
    cluster.run(100);
    assert_eq!(cluster.hung_reads(), 0);
}

#[test]
fn a_slow_consumer_gets_the_backlog_from_a_slow_disk() {
    let (mut cluster, mut consumer) = consumer_with_backlog();
    let mut poll = || {
        cluster.run(6_000);
        cluster.produce(1, consumer.topic, "new");
        cluster.hang_disk(1, "/data/t-1");
        cluster.send_share_fetch(&mut consumer, 4, &[], 500);
        cluster.run(2_000);
        cluster.release_disks();
        cluster.await_share_fetch(&consumer).partitions
    };
    assert!((0..4).any(|_| poll().contains(&1)));
}

#[test]
fn a_batch_that_exceeds_the_byte_limit_gets_its_turn() {
    let (mut cluster, topic) = queue_with(1, "", 3, &[]);
    let mut consumer = Consumer { partitions: 3, max_bytes: 1_000, ..cluster.share_consumer("a", topic) };
    let mut poll = |has_large_batch: bool| {
        let values = [(0, 1), (2, 1), (1, 2_000)].into_iter().take(2 + usize::from(has_large_batch));
        values.for_each(|(partition, size)| {
            _ = cluster.produce_to(1, PartitionKey::new(topic, partition), &"x".repeat(size))
        });
        cluster.share_fetch(&mut consumer, 10, &[]).partitions
    };
    assert_eq!(poll(false), [0, 2]);
    (0..2).for_each(|_| assert!([poll(true), poll(false), poll(false)].concat().contains(&1)));
}

#[test]
fn consumers_that_connect_for_one_fetch_reach_every_partition() {
    let (mut cluster, topic) = queue_with(1, "group.share.delivery.count.limit=10\n", 2, &SMALL_SEGMENTS);
    (0..40).for_each(|number| _ = cluster.produce_to(1, PartitionKey::new(topic, number % 2), "job"));
    let mut served = Vec::new();
    for _ in 0..16 {
        let mut consumer = Consumer { partitions: 2, ..cluster.share_consumer("a", topic) };
        served.extend(cluster.share_fetch(&mut consumer, 1, &[]).partitions);
        cluster.disconnect(&consumer);
    }
    assert!(served.contains(&0) && served.contains(&1), "{served:?}");
}

#[test]
fn a_quiet_partition_keeps_the_start_offset_of_its_first_fetch() {
    for (reset, restarts) in [("latest", false), ("latest", true), ("by_duration:PT1S", false)] {
        let (mut cluster, topic) = queue(1, 2, &[]);
        cluster.set_configs(GROUP, "g", &[("share.auto.offset.reset", reset)]);
        cluster.set_share_offset(-1);
        cluster.run(2_000);
        let mut first = cluster.share_consumer("a", topic);
        assert_eq!(cluster.share_fetch(&mut first, 9, &[]).acquired, []);
        cluster.disconnect(&first);
        if restarts {
            cluster.restart_with(SETTINGS, |_| {});
        }
        cluster.append(topic, 2);
        cluster.run(2_000);
        let mut second = cluster.share_consumer("b", topic);
        assert_eq!(cluster.share_fetch(&mut second, 9, &[]).acquired, [(2, 2, 1)], "{reset}");
    }
}

#[test]
fn the_first_fetch_fixes_the_start_offset_although_its_consumer_leaves_during_the_load() {
    let (mut cluster, _) = queue(3, 0, &[]);
    let state_topic = cluster.node(1).expect("it runs").image().topic_ids["__share_group_state"];
    let coordinator = cluster.leader(state_topic);
    cluster.delete_topic(1, "t");
    let topic = cluster.create_topic_on(&[coordinator % 3 + 1], "t");
    (0..2).for_each(|offset| cluster.append(topic, offset));
    cluster.set_share_offset(-1);
    let mut first = cluster.share_consumer("a", topic);
    cluster.paused.insert(coordinator);
    cluster.send_share_fetch(&mut first, 9, &[], 1_000);
    cluster.disconnect(&first);
    cluster.append(topic, 2);
    cluster.resume(coordinator);
    cluster.run(1_000);
    let mut second = cluster.share_consumer("b", topic);
    assert_eq!(cluster.share_fetch(&mut second, 9, &[]).acquired, [(2, 2, 1)]);
}

#[test]
fn a_reset_or_deletion_reaches_a_leader_whose_session_is_still_open() {
    for deletes in [false, true] {
        let (mut cluster, topic) = queue(3, 4, &[]);
        let mut paused = cluster.share_consumer("a", topic);
        cluster.share_fetch(&mut paused, 4, &[]);
        cluster.share_fetch(&mut paused, 1, &[(0, 2, ACCEPT)]);
        if deletes {
            let request = DeleteGroupsRequest { groups_names: vec!["g".into()], ..Default::default() };
            let is_deleted = cluster.ids().into_iter().any(|id| {
                let bytes = cluster.ask(id, ApiKey::DeleteGroups, 2, &request);
                decode_response::<DeleteGroupsRequest<'_>>(&bytes, 2).expect("decodes").1.results[0].error_code == 0
            });
            assert!(is_deleted);
        }
        cluster.set_share_offset(1);
        assert_eq!(cluster.share_fetch(&mut paused, 9, &[]).acquired, [(1, 3, 1)], "deletes: {deletes}");
    }
}

#[test]
fn a_quota_delays_the_next_records_but_no_acknowledgement() {
    let (mut cluster, topic) = queue(1, 0, &[]);
    (0..2).for_each(|_| _ = cluster.produce(1, topic, &"x".repeat(6_000)));
    cluster.alter_quotas(1, &[("client-id", Some("a"))], "consumer_byte_rate", 100.0);
    cluster.run(100);
    let mut consumer = cluster.share_consumer("a", topic);
    // The throttle of about 50 s is longer than the lock. A client that got it as a throttle time would hold its acknowledgement back.
    for acquired in [vec![(0, 0, 1)], vec![]] {
        let fetched = cluster.share_fetch(&mut consumer, 1, &[]);
        assert_eq!((fetched.acquired, fetched.throttle_ms), (acquired, 0));
    }
    let fetched = cluster.share_fetch(&mut consumer, 1, &[(0, 0, ACCEPT)]);
    assert!(
        fetched.acknowledge_error == 0 && fetched.acquired.is_empty() && fetched.throttle_ms > 40_000,
        "{fetched:?}"
    );
    cluster.send_share_fetch(&mut consumer, 1, &[], 600_000);
    cluster.run(i64::from(fetched.throttle_ms) - 1_000);
    assert_eq!(cluster.take_share_fetch(&consumer), None);
    assert_eq!(cluster.await_share_fetch(&consumer).acquired, [(1, 1, 1)]);
    cluster.disconnect(&consumer);
    let mut reconnected = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut reconnected, 1, &[]).acquired, []);
}

#[test]
fn a_reset_fails_while_a_leader_does_not_confirm_it() {
    let (mut cluster, _) = queue(3, 0, &[]);
    let image = cluster.node(1).expect("it runs").image();
    let group_partition = coordinator::partition_of("g", 3);
    let busy = [("__share_group_state", 0), ("__consumer_offsets", group_partition)]
        .map(|(name, index)| image.partition(image.topic_ids[name], index).expect("it exists").leader.0);
    let leader = (1..=3).find(|id| !busy.contains(id)).expect("two roles leave one of three brokers");
    cluster.delete_topic(1, "t");
    cluster.create_topic_on(&[leader], "t");
    cluster.set_share_offset(0);
    cluster.paused.insert(leader);
    let partitions = vec![Default::default()];
    let topic = alter_share_group_offsets_request::AlterShareGroupOffsetsRequestTopic {
        topic_name: "t".into(),
        partitions,
        ..Default::default()
    };
    let request = AlterShareGroupOffsetsRequest { group_id: "g".into(), topics: vec![topic], ..Default::default() };
    let conn = cluster.send(busy[1], ApiKey::AlterShareGroupOffsets, 0, &request);
    cluster.run(60_000);
    let bytes = cluster.answers.get_mut(&conn).and_then(VecDeque::pop_front).expect("it is answered");
    let (_, response) = decode_response::<AlterShareGroupOffsetsRequest<'_>>(&bytes, 0).expect("decodes");
    assert_eq!(response.responses[0].partitions[0].error_code, ErrorCode::CoordinatorNotAvailable as i16);
}

#[test]
fn many_consumers_together_keep_to_their_quota_until_it_is_removed() {
    let (mut cluster, topic) = queue(1, 0, &[]);
    (0..100).for_each(|_| _ = cluster.produce(1, topic, &"x".repeat(930)));
    cluster.alter_quotas(1, &[("user", None)], "consumer_byte_rate", 100.0);
    cluster.run(100);
    let mut consumers: Vec<Consumer> =
        (0..8).map(|number| cluster.share_consumer(&format!("m{number}"), topic)).collect();
    consumers.iter_mut().for_each(|consumer| cluster.send_share_fetch(consumer, 1, &[], 5_000));
    let mut work = |cluster: &mut Cluster, seconds| {
        let mut count = 0;
        for _ in 0..seconds {
            cluster.run(1_000);
            for consumer in &mut consumers {
                let Some(fetched) = cluster.take_share_fetch(consumer) else { continue };
                let accepts = Vec::from_iter(fetched.acquired.iter().map(|(first, last, _)| (*first, *last, ACCEPT)));
                count += accepts.len();
                cluster.send_share_fetch(consumer, 1, &accepts, 5_000);
            }
        }
        count
    };
    // The quota pays for 20 batches in 200 s and for one in advance, and each consumer owes one more.
    let count = work(&mut cluster, 200);
    assert!((20..=29).contains(&count), "{count}");
    cluster.alter_quotas(1, &[("user", None)], "consumer_byte_rate", 0.0);
    assert_eq!(count + work(&mut cluster, 20), 100);
}

#[test]
fn an_offset_that_cannot_be_read_is_an_error_and_not_missing() {
    use describe_share_group_offsets_request::*;

    let (mut cluster, _) = queue(3, 0, &[]);
    let image = cluster.node(1).expect("it runs").image();
    let leader = image.partition(image.topic_ids["__share_group_state"], 0).expect("it exists").leader.0;
    let asked = leader % 3 + 1;
    // Without a quorum, nobody takes over.
    cluster.kill(leader);
    cluster.kill(asked % 3 + 1);
    let topic =
        DescribeShareGroupOffsetsRequestTopic { topic_name: "t".into(), partitions: vec![0], ..Default::default() };
    let group =
        DescribeShareGroupOffsetsRequestGroup { group_id: "g".into(), topics: Some(vec![topic]), ..Default::default() };
    let request = DescribeShareGroupOffsetsRequest { groups: vec![group], ..Default::default() };
    let conn = cluster.send(asked, ApiKey::DescribeShareGroupOffsets, 0, &request);
    cluster.run(20_000);
    let bytes = cluster.answers.get_mut(&conn).and_then(VecDeque::pop_front).expect("it is answered");
    let (_, response) = decode_response::<DescribeShareGroupOffsetsRequest<'_>>(&bytes, 0).expect("decodes");
    assert_eq!(response.groups[0].topics[0].partitions[0].error_code, ErrorCode::CoordinatorNotAvailable as i16);
}

/// Apache Kafka has written the offsets 100 to 139 in format 1. The segment has only the compressed messages, and gaps before them.
#[test]
fn exactly_the_records_of_compressed_old_messages_are_delivered() {
    let written = Batches::new(include_bytes!("../../../protocol/tests/golden/old-1.log")).flatten();
    let (mut log, mut expected) = (Vec::new(), Vec::new());
    for wrapper in written.filter(|batch| batch.header.is_wrapper()) {
        log.extend_from_slice(wrapper.bytes);
        expected.extend(wrapper.records(&mut Scratch::default()).unwrap().map(|record| record.unwrap().offset.0));
    }
    let (mut cluster, topic) = queue(1, 0, &[("retention.ms", "-1")]);
    cluster.restart_changed(&[1], |_, disk| {
        let is_log = |path: &PathBuf| path.starts_with("/data/t-0") && !path.ends_with("partition.metadata");
        disk.paths().into_iter().filter(is_log).for_each(|path| _ = disk.remove_file(&path));
        disk.put("/data/t-0/00000000000000000000.log", &log);
    });
    cluster.run_until_ready();
    let (mut consumer, mut offsets) = (cluster.share_consumer("a", topic), Vec::new());
    while offsets.last() != expected.last() {
        let acquired = cluster.share_fetch(&mut consumer, 1, &[]).acquired;
        assert_ne!(acquired, []);
        offsets.extend(acquired.into_iter().flat_map(|(first, last, _)| first..=last));
    }
    assert!(expected.len() > 10 && offsets == expected, "{offsets:?}");
}

#[test]
fn the_default_size_retention_does_not_delete_the_share_state() {
    let (mut cluster, topic) = queue(1, 2, &[("retention.bytes", "-1")]);
    let settings =
        format!("{SETTINGS}log.retention.bytes=0\nlog.retention.check.interval.ms=500\nlog.initial.task.delay.ms=0");
    for _ in 0..2 {
        cluster.restart_with(&settings, |_| {});
        cluster.run(3_000);
    }
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 9, &[]).acquired, [(0, 1, 1)]);
}

#[test]
fn last_deliveries_are_alone_and_alternate_with_the_responses_of_busy_partitions() {
    let (mut cluster, topic) = queue_with(1, "group.share.delivery.count.limit=3\n", 6, &[]);
    (0..3).for_each(|partition| _ = cluster.produce_to(1, PartitionKey::new(topic, partition), "fails"));
    for _ in 0..2 {
        let mut consumer = Consumer { partitions: 3, ..cluster.share_consumer("a", topic) };
        assert_eq!(cluster.share_fetch(&mut consumer, 9, &[]).partitions, [0, 1, 2]);
        cluster.disconnect(&consumer);
        cluster.run(100);
    }
    (0..30).for_each(|job| _ = cluster.produce_to(1, PartitionKey::new(topic, 3 + job % 3), "backlog"));
    let mut consumer = Consumer { partitions: 6, ..cluster.share_consumer("b", topic) };
    // Another member's responses come in between.
    let other_topic = cluster.create_topic(1, "u", 1, 1);
    let join = joining("c", &["u"]);
    cluster.ask(1, ApiKey::ShareGroupHeartbeat, 1, &join);
    cluster.run(100);
    let mut other = cluster.share_consumer("c", other_topic);
    let polls = [(); 6].map(|()| {
        assert_eq!(cluster.poll_after_append(&mut other), [0]);
        cluster.share_fetch(&mut consumer, 2, &[]).partitions
    });
    let is_last_delivery = polls.each_ref().map(|poll| matches!(poll[..], [..3]));
    assert!(is_last_delivery.windows(2).all(|pair| pair[0] != pair[1]), "{polls:?}");
}

//! A log directory whose operations do not return, and one whose writes fail for lack of space.

use protocol::PartitionKey;

use super::*;

impl Cluster {
    /// Creates a topic with two partitions, and returns it with the one in `/data` and the one in `/more` on node 1.
    fn topic_on_both_disks(&mut self, factor: i16) -> (Uuid, i32, i32) {
        self.run_until_ready();
        let topic = self.create_topic(1, "t", 2, factor);
        self.run(500);
        let more = i32::from(self.members[&1].disk.exists(Path::new("/more/t-1")));
        (topic, 1 - more, more)
    }

    /// Sends a record with acks=1 on a connection of its own.
    fn send_record(
        &mut self,
        id: i32,
        PartitionKey { topic_id, partition: index }: PartitionKey,
        value: &[u8],
    ) -> ConnId {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(self.now.wall_ms, None, Some(value), &[]);
        let records = Some(Records::Inline(builder.build().into()));
        let partition_data = vec![PartitionProduceData { index, records, ..Default::default() }];
        let topic_data = vec![TopicProduceData { topic_id, partition_data, ..Default::default() }];
        let conn = self.send(id, ApiKey::Produce, 13, &ProduceRequest { acks: 1, topic_data, ..Default::default() });
        self.clients.remove(&id);
        conn
    }

    fn produce_result(&mut self, conn: ConnId) -> Option<(ErrorCode, i64)> {
        let bytes = self.answers.get_mut(&conn)?.pop_front()?;
        let (_, response) = decode_response::<ProduceRequest<'_>>(&bytes, 13).expect("decodes");
        let part = &response.responses[0].partition_responses[0];
        Some((ErrorCode::from_i16(part.error_code), part.base_offset))
    }

    /// The bytes that a fetch from offset 0 returns for each of the two partitions.
    fn fetch_both(&mut self, topic: Uuid) -> Vec<usize> {
        let mut request = fetch_request(topic, 0);
        let second = FetchPartition { partition: 1, ..request.topics[0].partitions[0].clone() };
        request.topics[0].partitions.push(second);
        let bytes = self.ask(1, ApiKey::Fetch, 17, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
        response.responses[0].partitions.iter().map(|part| part.records.as_ref().map_or(0, Records::len)).collect()
    }
}

#[test]
fn a_record_is_neither_acknowledged_nor_read_before_it_is_written() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    let (topic, healthy, sick) = cluster.topic_on_both_disks(1);
    cluster.hang_disk(1, "/more");
    let waiting = cluster.send_record(1, PartitionKey::new(topic, sick), b"late");
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, healthy), "quick"), (ErrorCode::None, 0));
    cluster.run(3_000);
    assert_eq!((cluster.produce_result(waiting), cluster.fetch_both(topic)[sick as usize]), (None, 0));
    cluster.release_disks();
    cluster.settle();
    assert_eq!(cluster.produce_result(waiting), Some((ErrorCode::None, 0)));
    assert!(cluster.fetch_both(topic)[sick as usize] > 0);
}

#[test]
fn a_fetch_gets_its_other_partitions_while_a_cold_read_hangs() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    let (topic, healthy, sick) = cluster.topic_on_both_disks(1);
    for part in [healthy, sick] {
        assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), "old"), (ErrorCode::None, 0));
    }
    cluster.kill(1);
    cluster.members[&1].disk.drop_page_cache();
    cluster.start(1);
    cluster.run_until_ready();
    cluster.members[&1].disk.drop_page_cache();
    cluster.hang_disk(1, "/more");
    for _ in 0..2 {
        let bytes = cluster.fetch_both(topic);
        assert!(bytes[healthy as usize] > 0 && bytes[sick as usize] == 0, "{bytes:?}");
    }
    cluster.release_disks();
    assert!(cluster.fetch_both(topic).iter().all(|bytes| *bytes > 0));
}

#[test]
fn a_lagging_follower_does_not_wait_behind_the_reads_of_clients() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let (busy, topic) = (cluster.create_topic_on(&[1], "busy"), cluster.create_topic(1, "t", 3, 3));
    cluster.run(500);
    let index = (0..3).find(|index| cluster.partition(topic, *index).leader == 1).expect("each broker leads one");
    cluster.produce(1, busy, "old");
    cluster.kill(3);
    cluster.run(500);
    assert_eq!(cluster.produce_any(1, PartitionKey::new(topic, index), (None, Some("old")), 1).0, ErrorCode::None);
    cluster.run(15_000);
    assert!(!cluster.partition(topic, index).isr.contains(&3));
    cluster.hang_disk(1, "/data/busy-0");
    for host in 1..10 {
        let (conn, now) = (ConnId((1 << 40) + u64::from(host)), cluster.now);
        cluster.node(1).expect("it runs").accepted(conn, 0, [10, 0, 0, host].into(), now);
        let frame = encode_request(ApiKey::Fetch, 17, 7, None, &fetch_request(busy, 0)).expect("encodes");
        cluster.send_frame(1, conn, frame[4..].to_vec());
    }
    cluster.settle();
    assert_eq!(cluster.hung_reads(), 3, "the fourth reader stays free");
    cluster.start(3);
    cluster.run_until("the follower catches up", |c| c.partition(topic, index).isr.contains(&3));
}

#[test]
fn the_queue_of_a_hung_disk_is_bounded() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    let (topic, healthy, sick) = cluster.topic_on_both_disks(1);
    cluster.hang_disk(1, "/more");
    let conns: Vec<ConnId> =
        (0..150).map(|_| cluster.send_record(1, PartitionKey::new(topic, sick), &[0; 1_000_000])).collect();
    cluster.run(2_500);
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, healthy), "quick"), (ErrorCode::None, 0));
    let refused: Vec<_> = conns.iter().filter_map(|conn| cluster.produce_result(*conn)).collect();
    assert_eq!(refused, [(ErrorCode::KafkaStorageError, -1); 15]);
}

#[test]
fn a_topic_that_is_created_again_gets_none_of_the_old_one_s_queued_writes() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    let (topic, _, sick) = cluster.topic_on_both_disks(1);
    cluster.hang_disk(1, "/more");
    cluster.send_record(1, PartitionKey::new(topic, sick), b"stale");
    cluster.settle();
    cluster.delete_topic(1, "t");
    let topic = cluster.create_topic(1, "t", 2, 1);
    cluster.release_disks();
    cluster.run(500);
    cluster.kill(1);
    cluster.start(1);
    cluster.run_until_ready();
    assert_eq!(cluster.fetch_both(topic), [0, 0]);
}

/// Another program fills the disk between two measurements, so the append has been accepted when its write fails.
#[test]
fn a_write_that_finds_the_disk_full_is_repeated_or_given_up_at_a_stop() {
    for is_stopped in [false, true] {
        let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
        let (topic, _, part) = cluster.topic_on_both_disks(1);
        assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), "first"), (ErrorCode::None, 0));
        cluster.members[&1].disk.limit_free_space("/more", 5_000);
        for value in ["x".repeat(10_000), "short".to_owned()] {
            assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), &value).0, ErrorCode::KafkaStorageError);
        }
        if is_stopped {
            let now = cluster.now;
            cluster.node(1).expect("it runs").shutdown(now);
            cluster.run_until("the node stops", |c| c.node(1).is_none());
            cluster.kill(1);
            cluster.start(1);
        }
        cluster.members[&1].disk.heal();
        cluster.run(3_000);
        cluster.run_until_ready();
        assert_eq!(
            cluster.produce_to(1, PartitionKey::new(topic, part), "last"),
            (ErrorCode::None, if is_stopped { 1 } else { 2 })
        );
    }
}

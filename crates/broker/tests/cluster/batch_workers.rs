//! Produce requests whose batches a worker validates or rewrites.

use protocol::records::Compression;

use super::limits::{producing, small_node, zeros};
use super::*;

/// The topic stores its batches uncompressed.
fn with_plain_topic() -> (Cluster, Uuid) {
    let (mut cluster, _) = small_node();
    let topic = cluster.create_topic(1, "plain", 30, 1);
    cluster.set_configs(TOPIC, "plain", &[("compression.type", "uncompressed"), ("max.message.bytes", "10000000")]);
    (cluster, topic)
}

/// Returns the error of each partition in the connection's responses.
fn errors_of(cluster: &Cluster, conn: ConnId) -> Vec<ErrorCode> {
    let of_response = |frame: &Vec<u8>| {
        let (_, response) = decode_response::<ProduceRequest<'_>>(frame, 13).unwrap();
        Vec::from_iter(response.responses[0].partition_responses.iter().map(|p| ErrorCode::from_i16(p.error_code)))
    };
    cluster.answers.get(&conn).into_iter().flatten().flat_map(of_response).collect()
}

/// The first batch of the producer 7, with a record of this size.
fn first_batch(bytes: usize) -> Vec<u8> {
    let spec = BatchSpec { compression: Compression::Zstd, producer_id: 7, producer_epoch: 0, ..Default::default() };
    let mut builder = BatchBuilder::new(BatchSpec { base_sequence: 0, ..spec });
    builder.append(-1, None, Some(&vec![0; bytes]), &[]);
    builder.build()
}

#[test]
fn a_worker_validates_expanding_batches_and_the_next_request_stays_behind_them() {
    let (mut cluster, topic) = small_node();
    let conn = cluster.send(1, ApiKey::Produce, 13, &producing(topic, &[zeros(1), zeros(9), zeros(101), zeros(40)]));
    cluster.send(1, ApiKey::Produce, 13, &producing(topic, &[zeros(0), zeros(0)]));
    cluster.run(100);
    let results = cluster.answers.remove(&conn).unwrap().into_iter().flat_map(|response| {
        let (_, response) = decode_response::<ProduceRequest<'_>>(&response, 13).unwrap();
        let parts = response.responses[0].partition_responses.iter();
        parts.map(|part| (ErrorCode::from_i16(part.error_code), part.base_offset)).collect::<Vec<_>>()
    });
    let (first, second) = ((ErrorCode::None, 0), (ErrorCode::None, 1));
    assert_eq!(results.collect::<Vec<_>>(), [first, first, (ErrorCode::MessageTooLarge, -1), first, second, second]);
}

#[test]
fn clients_take_turns_on_the_worker_and_none_is_refused_for_memory() {
    let (mut cluster, topic) = with_plain_topic();
    cluster.run(100);
    let connections = [1, 1, 1, 2, 3].map(|host| {
        cluster.reconnect_from(host);
        cluster.send(1, ApiKey::Produce, 13, &producing(topic, &vec![zeros(4); 4]))
    });
    cluster.run(1_000);
    let offsets = connections.map(|conn| {
        let response = cluster.answers.remove(&conn).unwrap().into_iter().next().unwrap();
        let (_, response) = decode_response::<ProduceRequest<'_>>(&response, 13).unwrap();
        assert!(response.responses[0].partition_responses.iter().all(|part| part.error_code == 0));
        response.responses[0].partition_responses[0].base_offset
    });
    assert_eq!(offsets[1..3], [3, 4], "the other clients come before the first one's further requests");
}

#[test]
fn requests_that_grow_on_a_worker_wait_for_a_congested_disk() {
    let (mut cluster, topic) = with_plain_topic();
    cluster.hang_disk(1, "/data");
    let connections = [(); 5].map(|()| {
        cluster.reconnect_from(1);
        cluster.send(1, ApiKey::Produce, 13, &producing(topic, &vec![zeros(4); 4]))
    });
    cluster.run(500);
    cluster.release_disks();
    cluster.run(500);
    assert_eq!(connections.map(|conn| errors_of(&cluster, conn)), [[ErrorCode::None; 4]; 5]);
}

#[test]
fn producers_that_fill_a_disks_queue_leave_room_for_coordinators() {
    let (mut cluster, topic) = with_plain_topic();
    cluster.hang_disk(1, "/data");
    let producers = [1, 2, 3, 4, 5, 7].map(|host| {
        cluster.reconnect_from(host);
        cluster.send(1, ApiKey::Produce, 13, &producing(topic, &vec![zeros(4); 4]))
    });
    cluster.run(4_500);
    cluster.reconnect_from(6);
    let join = ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "a".into(),
        rebalance_timeout_ms: 9_000,
        subscribed_topic_names: Some(vec!["t".into()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    let member = cluster.send(1, ApiKey::ConsumerGroupHeartbeat, 1, &join);
    cluster.run(100);
    cluster.release_disks();
    cluster.run(500);
    let is_refused = |conn: &ConnId| errors_of(&cluster, *conn).contains(&ErrorCode::KafkaStorageError);
    assert!(producers.iter().any(is_refused), "the queue was full");
    let (_, joined) = decode_response::<ConsumerGroupHeartbeatRequest<'_>>(&cluster.answers[&member][0], 1).unwrap();
    assert_eq!(joined.error_code, 0);
}

#[test]
fn a_new_producers_next_batch_overtakes_none_that_a_limit_has_refused() {
    let (mut cluster, topic) = with_plain_topic();
    let conn = cluster.send(1, ApiKey::Produce, 13, &producing(topic, &vec![first_batch(8 << 20); 6]));
    cluster.run(10);
    let mut errors = errors_of(&cluster, conn);
    errors.sort_by_key(|code| *code as i16);
    errors.dedup();
    assert_eq!(errors, [ErrorCode::None, ErrorCode::KafkaStorageError], "the request's rewritten bytes are limited");
    assert!(!cluster.may_read(1), "the producer's next request waits");
}

#[test]
fn requests_that_shrink_on_a_worker_wait_for_a_congested_disk_like_any_other() {
    let (mut cluster, topic) = with_plain_topic();
    let packed = cluster.create_topic(1, "packed", 1, 1);
    cluster.set_configs(TOPIC, "packed", &[("compression.type", "gzip")]);
    cluster.hang_disk(1, "/data");
    for host in [1, 2] {
        cluster.reconnect_from(host);
        cluster.send(1, ApiKey::Produce, 13, &producing(topic, &vec![zeros(4); 3]));
    }
    cluster.run(100);
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(-1, None, Some(&[0; 300_000]), &[]);
    let batch = [builder.build()];
    for _ in 0..3 {
        cluster.reconnect_from(3);
        cluster.send(1, ApiKey::Produce, 13, &producing(packed, &batch));
    }
    cluster.run(100);
    cluster.reconnect_from(4);
    let later = cluster.send(1, ApiKey::Produce, 13, &producing(packed, &[zeros(0)]));
    cluster.run(2_500);
    cluster.release_disks();
    cluster.run(100);
    let (_, response) = decode_response::<ProduceRequest<'_>>(&cluster.answers[&later][0], 13).unwrap();
    assert_eq!(response.responses[0].partition_responses[0].base_offset, 3, "a small request does not overtake them");
}

#[test]
fn requests_that_resume_together_share_one_allowance() {
    let (mut cluster, _) = small_node();
    cluster.new_logs = Some(Vec::new());
    let topic = cluster.create_topic(1, "new", 1, 1);
    let connections = [1, 1, 1, 1, 1, 2].map(|host| {
        cluster.reconnect_from(host);
        cluster.send(1, ApiKey::Produce, 13, &producing(topic, &[zeros(2)]))
    });
    cluster.run(100);
    cluster.finish_new_logs();
    cluster.run(500);
    assert_eq!(connections.map(|conn| errors_of(&cluster, conn)), [[ErrorCode::None]; 6]);
    let (_, last) = decode_response::<ProduceRequest<'_>>(&cluster.answers[&connections[5]][0], 13).unwrap();
    assert!(last.responses[0].partition_responses[0].base_offset < 4, "the clients take turns on the workers");
}

#[test]
fn requests_without_acknowledgement_outlast_their_connections_within_one_limit_for_all_clients() {
    // Each client sends `count` requests of `bytes`, and closes. Returns how many the node has stored.
    let stored = |clients: u8, count: usize, bytes: usize| {
        let (mut cluster, _) = small_node();
        // The requests wait for the log, so that all of them reach the workers' queue at once.
        cluster.new_logs = Some(Vec::new());
        let topic = cluster.create_topic(1, "new", 1, 1);
        // The second partition does not exist. It only makes the request larger.
        let batches = [zeros(4), vec![0; bytes]];
        for host in (1..=clients).flat_map(|host| vec![host; count]) {
            cluster.reconnect_from(host);
            let conn = cluster.send(1, ApiKey::Produce, 13, &ProduceRequest { acks: 0, ..producing(topic, &batches) });
            cluster.settle();
            cluster.close(conn);
        }
        cluster.finish_new_logs();
        cluster.run(500);
        cluster.reconnect_from(1);
        cluster.produce(1, topic, "last").1
    };
    assert_eq!(stored(1, 100, 0), 100);
    let kept = stored(10, 240, 31 << 10);
    assert!((2_000..2_200).contains(&kept), "64 MiB hold about 2,100 of them, not {kept}");
}

//! Fetch sessions keep the partitions that a client has added.

use protocol::PartitionKey;

use super::*;

impl Cluster {
    /// Sends one fetch in a session, and returns the session id and each partition's bytes.
    fn fetch_in(&mut self, session: (i32, i32), asked: &[(Uuid, i32, i64)], bytes: i32) -> (i32, Vec<(i32, usize)>) {
        let topic = |(topic_id, partition, fetch_offset): &(Uuid, i32, i64)| FetchTopic {
            topic_id: *topic_id,
            partitions: vec![FetchPartition {
                partition: *partition,
                fetch_offset: *fetch_offset,
                partition_max_bytes: 1 << 20,
                ..Default::default()
            }],
            ..Default::default()
        };
        let request = FetchRequest {
            max_wait_ms: 100,
            min_bytes: 1,
            max_bytes: bytes,
            session_id: session.0,
            session_epoch: session.1,
            topics: asked.iter().map(topic).collect(),
            ..Default::default()
        };
        let bytes = self.ask(1, ApiKey::Fetch, 17, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
        assert_eq!(response.error_code, 0);
        let parts = response.responses.iter().flat_map(|topic| &topic.partitions);
        let sizes = parts.map(|part| (part.partition_index, part.records.as_ref().map_or(0, |r| r.bytes().len())));
        (response.session_id, sizes.filter(|(_, size)| *size > 0).collect())
    }
}

/// A consumer names a partition only once, so records that did not fit into the first response must arrive in the next.
#[test]
fn a_partition_that_did_not_fit_into_a_response_is_in_the_next() {
    let mut cluster = Cluster::new(1);
    let topic = cluster.create_topic(1, "t", 2, 1);
    for partition in 0..2 {
        assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, partition), "v").0, ErrorCode::None);
    }
    let (id, first) = cluster.fetch_in((0, 0), &[(topic, 0, 0), (topic, 1, 0)], 1);
    assert_eq!(first.iter().map(|(partition, _)| *partition).collect::<Vec<_>>(), [0]);
    let (_, second) = cluster.fetch_in((id, 1), &[(topic, 0, 1)], 1);
    assert_eq!(second.iter().map(|(partition, _)| *partition).collect::<Vec<_>>(), [1]);
}

#[test]
fn a_fetch_from_before_a_followers_restart_commits_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 2);
    cluster.run(500);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    let epoch = cluster.node(leader).expect("it runs").image().brokers[&protocol::NodeId(follower)].epoch;
    cluster.paused.insert(follower);
    cluster.produce_unreplicated(leader, topic, "a");
    for (replica_epoch, high_watermark) in [(epoch - 1, 0), (epoch, 1)] {
        let mut request = fetch_request(topic, 1);
        (request.replica_state.replica_id, request.replica_state.replica_epoch) = (follower, replica_epoch);
        cluster.ask(leader, ApiKey::Fetch, 17, &request);
        assert_eq!(cluster.broker_status(leader).partitions[0].high_watermark, high_watermark);
    }
}

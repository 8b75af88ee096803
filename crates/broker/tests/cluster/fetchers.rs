//! `num.replica.fetchers`: a follower uses several links and fetch sessions for one leader.

use protocol::PartitionKey;

use super::*;

/// Each leader has enough partitions for the hash to use all fetchers.
const PARTITIONS: i32 = 48;

/// Replicates the record with this offset in every partition, and returns the number of fetches that then wait at each broker.
fn replicate(cluster: &mut Cluster, topic: Uuid, offset: i64) -> [usize; 2] {
    for index in 0..PARTITIONS {
        let leader = cluster.partition(topic, index).leader;
        assert_eq!(cluster.produce_to(leader, PartitionKey::new(topic, index), "v"), (ErrorCode::None, offset));
        assert_eq!(cluster.partition(topic, index).isr.len(), 2);
    }
    cluster.run(1_000);
    [1, 2].map(|id| {
        let status = cluster.node(id).expect("alive").status().broker.expect("a broker");
        assert!(status.partitions.iter().all(|partition| partition.high_watermark == offset + 1));
        assert!(status.fetch_sessions >= status.waiting.fetches);
        status.waiting.fetches
    })
}

#[test]
fn the_number_of_fetches_in_flight_follows_the_setting() {
    let mut cluster = Cluster::configured(2, &["/data"], &|_| {}, "num.replica.fetchers=2\n");
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", PARTITIONS, 2);
    cluster.run(1_000);
    assert_eq!(replicate(&mut cluster, topic, 0), [2, 2]);
    for (offset, count) in (1..).zip([4, 3, 2, 1]) {
        let (code, why) = cluster.alter_broker(2, "2", "num.replica.fetchers", Some(&count.to_string()));
        assert_eq!(code, ErrorCode::None, "{why}");
        assert_eq!(replicate(&mut cluster, topic, offset), [count, 2]);
    }
}

//! Consumers that are sent to a replica in their rack (KIP-392).

use protocol::PartitionKey;

use super::*;

impl Cluster {
    /// Fetches as a consumer in a rack, and returns the preferred read replica and the bytes received.
    fn fetch_from(&mut self, id: i32, topic: Uuid, rack: &'static str, offset: i64) -> (i32, usize) {
        let request = FetchRequest { rack_id: rack.into(), ..fetch_request(topic, offset) };
        let bytes = self.ask(id, ApiKey::Fetch, 17, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
        let part = &response.responses[0].partitions[0];
        assert_eq!(part.error_code, 0);
        (part.preferred_read_replica, part.records.as_ref().map_or(0, |records| records.bytes().len()))
    }
}

#[test]
fn a_consumer_reads_from_the_replica_in_its_rack() {
    const RACKS: [&str; 3] = ["rack1", "rack2", "rack3"];
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let leader = cluster.leader(topic);
    assert_eq!(cluster.produce(leader, topic, "v"), (ErrorCode::None, 0));
    cluster.run(1_000);
    let near = leader % 3 + 1;
    let rack = |id: i32| RACKS[id as usize - 1];
    assert_eq!(cluster.fetch_from(leader, topic, rack(near), 0), (near, 0));
    for (id, rack) in [(near, rack(near)), (leader, rack(leader)), (leader, "elsewhere"), (leader, "")] {
        let (preferred, bytes) = cluster.fetch_from(id, topic, rack, 0);
        assert!(preferred == -1 && bytes > 0, "{id} {rack:?}: {preferred}, {bytes} bytes");
    }
    // A dead replica is never the preferred read replica.
    cluster.kill(near);
    cluster.run(2_000);
    let (preferred, bytes) = cluster.fetch_from(cluster.leader(topic), topic, rack(near), 0);
    assert!(preferred == -1 && bytes > 0, "{preferred}, {bytes} bytes");
}

/// The third replica is down, so the hole that the other two share stays.
#[test]
fn a_consumer_is_not_sent_to_a_damaged_replica() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 3, &[("internal.segment.bytes", "150")]);
    cluster.run(500);
    (0..10).for_each(|number| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), &number.to_string()));
    cluster.kill(3);
    cluster.run(12_000);
    let segment = Path::new("/data/t-0/00000000000000000002.log");
    cluster.restart_changed(&[1, 2], |_, disk| disk.remove_file(segment).expect("it exists"));
    cluster.run(20_000);
    let leader = cluster.leader(topic);
    assert_eq!(cluster.partition(topic, 0).isr.len(), 2);
    let (preferred, bytes) = cluster.fetch_from(leader, topic, if leader == 1 { "rack2" } else { "rack1" }, 4);
    assert!(preferred == -1 && bytes > 0, "{preferred}, {bytes} bytes");
}

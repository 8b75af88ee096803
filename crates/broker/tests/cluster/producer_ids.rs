//! Short-lived producers write to nodes whose memory is nearly full.

use broker::Use;
use protocol::messages::describe_producers_request::TopicRequest;

use super::*;

const PARTITIONS: i32 = 100;
const RUNS: i64 = 200;
const MIB: usize = 1 << 20;

impl Cluster {
    /// Returns nodes with the smallest budget, and a topic that has a replica on each.
    fn small(size: i32) -> (Cluster, Uuid) {
        let mut cluster = Cluster::configured(size, &["/data"], &|_| {}, "zwirn.memory.max.bytes=0\n");
        cluster.run_until_ready();
        let topic = cluster.create_topic(1, "t", PARTITIONS, size as i16);
        cluster.run(1_000);
        (cluster, topic)
    }

    /// Lets other state take this much of each node's 192 MiB.
    fn fill_ledgers(&mut self, mib: usize) {
        for id in self.ids() {
            self.node(id).into_iter().for_each(|node| node.memory().set(Use::Other, mib * MIB));
        }
    }

    fn producer_bytes(&mut self, id: i32) -> usize {
        self.node(id).unwrap().memory().used(Use::Producers)
    }

    /// The batch's timestamp is an hour old.
    fn job_request(
        &self,
        topic: Uuid,
        partitions: i32,
        (producer_id, base_sequence): (i64, i32),
    ) -> ProduceRequest<'static> {
        let spec = BatchSpec { producer_id, producer_epoch: 0, base_sequence, ..BatchSpec::default() };
        let mut builder = BatchBuilder::new(spec);
        builder.append(self.now.wall_ms - 3_600_000, None, Some(b"v"), &[]);
        let records = Some(Records::Inline(builder.build().into()));
        let data = |index| PartitionProduceData { index, records: records.clone(), ..Default::default() };
        let partition_data = (0..partitions).map(data).collect();
        let topic_data = vec![TopicProduceData { topic_id: topic, partition_data, ..Default::default() }];
        ProduceRequest { acks: -1, timeout_ms: 5_000, topic_data, ..Default::default() }
    }

    /// Writes one batch to each of the first `partitions`, and returns the distinct results.
    fn run_job(&mut self, id: i32, topic: Uuid, partitions: i32, batch: (i64, i32)) -> Vec<(ErrorCode, i64)> {
        let request = self.job_request(topic, partitions, batch);
        results(&self.ask(id, ApiKey::Produce, 13, &request))
    }
}

fn results(bytes: &[u8]) -> Vec<(ErrorCode, i64)> {
    let (_, response) = decode_response::<ProduceRequest<'_>>(bytes, 13).expect("decodes");
    let parts = response.responses[0].partition_responses.iter();
    let mut results = Vec::from_iter(parts.map(|part| (ErrorCode::from_i16(part.error_code), part.base_offset)));
    results.dedup();
    results
}

#[test]
fn short_lived_producers_are_not_locked_out_of_a_node_whose_memory_is_full() {
    let (mut cluster, topic) = Cluster::small(1);
    // Even the reserve for small holders has only 1 MiB left, which about 50,000 ids would fill.
    cluster.fill_ledgers(255);
    for run in 0..1_200 {
        assert_eq!(cluster.run_job(1, topic, PARTITIONS, (run, 0)), [(ErrorCode::None, run)]);
        cluster.run(if run % 20 == 0 { 1_000 } else { 0 });
    }
    assert!(cluster.producer_bytes(1) < MIB);
    assert_eq!(cluster.run_job(1, topic, PARTITIONS, (7, 0)), [(ErrorCode::None, 7)], "a retry");
    assert_eq!(cluster.run_job(1, topic, PARTITIONS, (8, 1)), [(ErrorCode::None, 1_200)], "a producer that wakes up");
    assert_eq!(cluster.run_job(1, topic, PARTITIONS, (9, 2)), [(ErrorCode::OutOfOrderSequenceNumber, -1)]);
}

#[test]
fn followers_forget_too_and_know_the_retries_when_they_lead() {
    let (mut cluster, topic) = Cluster::small(3);
    for (run, id) in (0..RUNS).flat_map(|run| [1, 2, 3].map(|id| (run, id))) {
        // The two other nodes store it as followers.
        assert!(cluster.run_job(id, topic, PARTITIONS, (run, 0)).contains(&(ErrorCode::None, run)));
    }
    cluster.run(5_000);
    let before = [1, 2, 3].map(|id| cluster.producer_bytes(id));
    cluster.fill_ledgers(190);
    cluster.run(10_000);
    assert!((1..=3).all(|id| cluster.producer_bytes(id) < before[id as usize - 1] / 5));

    let old = cluster.leader(topic);
    assert_eq!(cluster.run_job(old, topic, 1, (7, 1)), [(ErrorCode::None, RUNS)]);
    cluster.kill(old);
    cluster.run(3_000);
    let new = cluster.leader(topic);
    for (batch, offset) in [((7, 0), 7), ((7, 1), RUNS), ((8, 0), 8), ((8, 1), RUNS + 1)] {
        assert_eq!(cluster.run_job(new, topic, 1, batch), [(ErrorCode::None, offset)], "{batch:?}");
    }
}

#[test]
fn the_producers_that_have_been_idle_longest_go_first() {
    let (mut cluster, old) = Cluster::small(1);
    let recent = cluster.create_topic(1, "recent", PARTITIONS, 1);
    for topic in [old, recent] {
        cluster.run(5_000);
        (0..RUNS).for_each(|run| _ = cluster.run_job(1, topic, PARTITIONS, (run, 0)));
    }
    cluster.run(5_000);
    // The surplus begins at 168 MiB. Packing the latest producers removes the first two.
    for _ in 0..3 {
        let memory = cluster.node(1).unwrap().memory().clone();
        memory.set(Use::Other, 168 * MIB - memory.used(Use::Producers) + 1_000);
        cluster.run(5_000);
    }
    let mut listed = |name: &'static str| {
        let topic = TopicRequest { name: name.into(), partition_indexes: vec![0], ..Default::default() };
        let request = DescribeProducersRequest { topics: vec![topic], ..Default::default() };
        let bytes = cluster.ask(1, ApiKey::DescribeProducers, 0, &request);
        let (_, response) = decode_response::<DescribeProducersRequest<'_>>(&bytes, 0).expect("decodes");
        Vec::from_iter(response.topics[0].partitions[0].active_producers.iter().map(|listed| listed.producer_id))
    };
    assert!(!listed("t").contains(&0));
    assert_eq!(listed("recent"), Vec::from_iter(0..RUNS));
}

#[test]
fn without_room_a_new_producer_waits_and_then_gets_an_error_that_clients_retry() {
    let (mut cluster, topic) = Cluster::small(1);
    assert_eq!(cluster.run_job(1, topic, 1, (1, 0)), [(ErrorCode::None, 0)]);
    cluster.fill_ledgers(300);
    cluster.run(5_000);
    assert_eq!(cluster.run_job(1, topic, 1, (1, 1)), [(ErrorCode::None, 1)], "a known producer goes on");
    let request = cluster.job_request(topic, 1, (2, 0));
    let conn = cluster.send(1, ApiKey::Produce, 13, &request);
    cluster.run(500);
    assert!(!cluster.has_answer(conn));
    cluster.fill_ledgers(0);
    cluster.run(500);
    assert_eq!(results(&cluster.answers.get_mut(&conn).unwrap().pop_front().unwrap()), [(ErrorCode::None, 2)]);
    cluster.fill_ledgers(300);
    cluster.run(5_000);
    assert_eq!(cluster.run_job(1, topic, 1, (3, 0)), [(ErrorCode::KafkaStorageError, -1)]);
}

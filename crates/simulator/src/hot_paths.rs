//! `simulator --hot-path NAME` sends a fixed series of requests through real nodes, so that
//! callgrind can count their instructions. `cargo xtask hot-paths` runs it and compares the counts
//! with the committed ones.

use std::collections::VecDeque;

use broker::ConnId;
use metadata::config::NodeConfig;
use protocol::api::ApiKey;
use protocol::codec::Message;
use protocol::header::{decode_response, encode_request};
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{CreateTopicsRequest, FetchRequest, ProduceRequest};
use protocol::records::{BatchBuilder, BatchSpec, Batches};
use protocol::wire::{Records, Uuid};
use storage::mem::MemDisk;
use testing::Cluster;

/// Enough requests to outweigh background work such as a follower's timer.
const REQUESTS: usize = 400;
const PARTITIONS: i32 = 8;
const CLUSTER: &str = "aG90LXBhdGhzLWhvdC1wYQ";
const PRODUCE: i16 = 13;
const FETCH: i16 = 17;
/// Longer than the creation of a topic takes.
const READY_MS: i64 = 5_000;

struct Path {
    name: &'static str,
    replicas: i16,
    acks: i16,
    /// Records per batch, of 1 KB each.
    records: usize,
    /// If set, the records are fetched batch by batch, and only the fetches are counted.
    is_read: bool,
}

const PATHS: &[Path] = &[
    Path { name: "produce", replicas: 1, acks: 1, records: 16, is_read: false },
    Path { name: "replicate", replicas: 3, acks: -1, records: 16, is_read: false },
    Path { name: "replicate-single", replicas: 3, acks: -1, records: 1, is_read: false },
    Path { name: "fetch", replicas: 1, acks: 1, records: 16, is_read: true },
];

/// Prints how many requests were counted.
pub fn run(name: &str) -> Result<(), String> {
    let names = || PATHS.iter().map(|path| path.name).collect::<Vec<_>>().join(", ");
    let path = PATHS
        .iter()
        .find(|path| path.name == name)
        .ok_or_else(|| format!("unknown path {name}; the paths are {}", names()))?;
    let mut client = Client::new(path)?;
    let frames = client.produce_frames(path)?;
    if path.is_read {
        client.send_all(&frames);
        client.check_produced(frames.len())?;
        let frames = client.fetch_frames()?;
        counted(&mut client, &frames);
        client.check_fetched(frames.len())?;
    } else {
        counted(&mut client, &frames);
        client.check_produced(frames.len())?;
    }
    println!("{REQUESTS}");
    Ok(())
}

/// Callgrind resets its counters when this function is called.
#[inline(never)]
fn counted(client: &mut Client, frames: &[(i32, Vec<u8>)]) {
    client.send_all(frames);
}

struct Client {
    cluster: Cluster,
    /// Connections to nodes 1, 2 and 3.
    conns: Vec<ConnId>,
    topic: Uuid,
    answers: VecDeque<Vec<u8>>,
}

impl Client {
    fn new(path: &Path) -> Result<Client, String> {
        let mut cluster = Cluster::new(1_700_000_000_000);
        for id in 1..=3 {
            let disk = MemDisk::default();
            testing::format(&disk, CLUSTER, id, &["/data"]);
            let text = format!(
                "process.roles=broker,controller\nnode.id={id}\n\
                 listeners=PLAINTEXT://host{id}:9092,CONTROLLER://host{id}:9093\ncontroller.listener.names=CONTROLLER\n\
                 controller.quorum.voters=1@host1:9093,2@host2:9093,3@host3:9093\nlog.dirs=/data\n"
            );
            let (config, _) = NodeConfig::from_text(&text, "hot.properties", &[]).map_err(|e| format!("{e:?}"))?;
            cluster.add(id, disk, config);
            cluster.start(id);
        }
        cluster.run(READY_MS);
        let conns = (1..=3).map(|id| cluster.connect(id, 0)).collect();
        let mut client = Client { cluster, conns, topic: Uuid::default(), answers: VecDeque::new() };
        let topic = CreatableTopic {
            name: "hot".into(),
            num_partitions: PARTITIONS,
            replication_factor: path.replicas,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
        client.send(1, &encode(ApiKey::CreateTopics, 7, &request)?);
        client.cluster.run(READY_MS);
        client.collect();
        let answer = client.answers.pop_front().ok_or("the topic was not created")?;
        let (_, response) = decode_response::<CreateTopicsRequest<'_>>(&answer, 7).map_err(|e| e.to_string())?;
        client.topic = response.topics.first().ok_or("the topic was not created")?.topic_id;
        Ok(client)
    }

    fn leader(&mut self, partition: i32) -> Result<i32, String> {
        let topic = self.topic;
        let node = self.cluster.node(1).ok_or("node 1 has stopped")?;
        node.image()
            .partition(topic, partition)
            .map(|p| p.leader.0)
            .ok_or_else(|| format!("partition {partition} is unknown"))
    }

    /// Returns each request with the id of the node that gets it.
    fn produce_frames(&mut self, path: &Path) -> Result<Vec<(i32, Vec<u8>)>, String> {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        (0..path.records).for_each(|_| builder.append(self.cluster.now.wall_ms, None, Some(&[b'z'; 1_000]), &[]));
        let batch = builder.build();
        let mut frames = Vec::new();
        for i in 0..REQUESTS {
            let index = i as i32 % PARTITIONS;
            let records = Some(Records::Inline(batch.as_slice().into()));
            let data = PartitionProduceData { index, records, ..Default::default() };
            let topic = TopicProduceData { topic_id: self.topic, partition_data: vec![data], ..Default::default() };
            let topic_data = vec![topic];
            let request = ProduceRequest { acks: path.acks, timeout_ms: 30_000, topic_data, ..Default::default() };
            frames.push((self.leader(index)?, encode(ApiKey::Produce, PRODUCE, &request)?));
        }
        Ok(frames)
    }

    /// Each request fetches one batch, without a session.
    fn fetch_frames(&mut self) -> Result<Vec<(i32, Vec<u8>)>, String> {
        let mut frames = Vec::new();
        for i in 0..REQUESTS {
            let (partition, number) = (i as i32 % PARTITIONS, i as i64 / i64::from(PARTITIONS));
            let part =
                FetchPartition { partition, fetch_offset: number * 16, partition_max_bytes: 1, ..Default::default() };
            let topic = FetchTopic { topic_id: self.topic, partitions: vec![part], ..Default::default() };
            let request = FetchRequest {
                max_wait_ms: 500,
                min_bytes: 1,
                max_bytes: 1,
                topics: vec![topic],
                ..Default::default()
            };
            frames.push((self.leader(partition)?, encode(ApiKey::Fetch, FETCH, &request)?));
        }
        Ok(frames)
    }

    fn send(&mut self, id: i32, frame: &[u8]) {
        self.cluster.send_frame(id, self.conns[id as usize - 1], frame[4..].to_vec());
    }

    /// Sends the requests in order, and waits for each response.
    fn send_all(&mut self, frames: &[(i32, Vec<u8>)]) {
        for (id, frame) in frames {
            self.send(*id, frame);
            self.cluster.settle();
        }
    }

    fn collect(&mut self) {
        for conn in &self.conns {
            self.answers.extend(self.cluster.answers.remove(conn).unwrap_or_default());
        }
    }

    fn check_produced(&mut self, count: usize) -> Result<(), String> {
        self.collect();
        let answers = std::mem::take(&mut self.answers);
        for answer in &answers {
            let (_, response) = decode_response::<ProduceRequest<'_>>(answer, PRODUCE).map_err(|e| e.to_string())?;
            let parts = response.responses.iter().flat_map(|topic| &topic.partition_responses);
            if let Some(code) = parts.map(|part| part.error_code).find(|code| *code != 0) {
                return Err(format!("a batch was refused: error {code}"));
            }
        }
        if answers.len() == count {
            Ok(())
        } else {
            Err(format!("{} of {count} requests were answered", answers.len()))
        }
    }

    fn check_fetched(&mut self, count: usize) -> Result<(), String> {
        self.collect();
        let answers = std::mem::take(&mut self.answers);
        let mut batches = 0;
        for answer in &answers {
            let (_, response) = decode_response::<FetchRequest<'_>>(answer, FETCH).map_err(|e| e.to_string())?;
            let parts = response.responses.iter().flat_map(|topic| &topic.partitions);
            batches += parts.flat_map(|part| Batches::new(part.records.as_ref().map_or(&[], |r| r.bytes()))).count();
        }
        if batches == count { Ok(()) } else { Err(format!("{batches} of {count} batches were fetched")) }
    }
}

fn encode(key: ApiKey, version: i16, request: &impl Message) -> Result<Vec<u8>, String> {
    encode_request(key, version, 1, Some("hot"), request).map_err(|e| e.to_string())
}

//! In-process clusters for the targets that feed nodes arbitrary files, requests and responses.

use std::collections::VecDeque;
use std::sync::OnceLock;

use broker::{ConnId, StartError};
use metadata::config::NodeConfig;
use protocol::api::ApiKey;
use protocol::codec::Message;
use protocol::header::{decode_response, encode_request};
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::{CreateTopicsRequest, FindCoordinatorRequest};
use protocol::wire::Uuid;
use storage::mem::MemDisk;
use testing::Cluster;

use crate::golden::CLUSTER_ID;

const START_MS: i64 = 1_795_409_260_000;

/// The disk of a small node with two topics after a clean shutdown.
pub struct Prototype {
    pub disk: MemDisk,
    pub topic_id: Uuid,
}

fn config(id: i32, roles: &str) -> NodeConfig {
    let listeners = if roles.contains("controller") {
        format!("PLAINTEXT://host{id}:9092,CONTROLLER://host{id}:9093")
    } else {
        format!("PLAINTEXT://host{id}:9092")
    };
    let text = format!(
        "process.roles={roles}\nnode.id={id}\nlisteners={listeners}\ncontroller.listener.names=CONTROLLER\n\
         controller.quorum.voters=1@host1:9093\nlog.dirs=/data\nmin.insync.replicas=1\n\
         offsets.topic.num.partitions=1\noffsets.topic.replication.factor=1\nlog.index.size.max.bytes=4096\n\
         auto.create.topics.enable=false\n"
    );
    NodeConfig::from_text(&text, "fuzz.properties", &[]).expect("a valid configuration").0
}

pub fn formatted(id: i32) -> MemDisk {
    let disk = MemDisk::new();
    testing::format(&disk, CLUSTER_ID, id, &["/data"]);
    disk
}

pub fn prototype() -> &'static Prototype {
    static MADE: OnceLock<Prototype> = OnceLock::new();
    MADE.get_or_init(|| {
        let mut world = world();
        start(&mut world, 1, formatted(1), "broker,controller").expect("a formatted directory");
        let conn = world.connect(1, 0);
        assert!(run_until_ready(&mut world), "a node alone is ready");
        let topic = |name: &'static str| CreatableTopic {
            name: name.into(),
            num_partitions: 2,
            replication_factor: 1,
            ..Default::default()
        };
        let request = CreateTopicsRequest {
            topics: vec![topic("t-ver"), topic("t-one")],
            timeout_ms: 9_000,
            ..Default::default()
        };
        let answer = ask(&mut world, conn, ApiKey::CreateTopics, 7, &request);
        let created = decode_response::<CreateTopicsRequest<'_>>(&answer, 7).expect("an answer").1;
        let topic_id = created.topics.iter().find(|t| t.name == "t-ver").expect("the topic").topic_id;
        let request = FindCoordinatorRequest { coordinator_keys: vec!["golden-group".into()], ..Default::default() };
        ask(&mut world, conn, ApiKey::FindCoordinator, 6, &request);
        world.run(1_000);
        stop(&mut world, 1);
        let disk = world.members[&1].disk.copy();
        Prototype { disk, topic_id }
    })
}

/// An empty cluster in which fatal errors and closed connections do not fail the test by
/// themselves.
pub fn world() -> Cluster {
    let mut world = Cluster::new(START_MS);
    world.fatal = Some(Vec::new());
    world.close_reasons = Some(Vec::new());
    world
}

pub fn start(world: &mut Cluster, id: i32, disk: MemDisk, roles: &str) -> Result<(), StartError> {
    world.add(id, disk, config(id, roles));
    world.try_start(id)
}

fn stop(world: &mut Cluster, id: i32) {
    let now = world.now;
    world.node(id).expect("alive").shutdown(now);
    for _ in 0..200 {
        world.run(50);
        if world.node(id).is_none() {
            return;
        }
    }
    panic!("the node does not stop");
}

fn ask<M: Message>(world: &mut Cluster, conn: ConnId, key: ApiKey, version: i16, message: &M) -> Vec<u8> {
    let frame = encode_request(key, version, 7, Some("fuzz"), message).expect("encodes");
    world.send_frame(1, conn, frame[4..].to_vec());
    for _ in 0..100 {
        world.run(25);
        if let Some(answer) = world.answers.get_mut(&conn).and_then(VecDeque::pop_front) {
            return answer;
        }
    }
    panic!("no answer to {}", key.name());
}

pub fn run_until_ready(world: &mut Cluster) -> bool {
    for _ in 0..200 {
        if world.is_ready() {
            return true;
        }
        world.run(25);
    }
    false
}

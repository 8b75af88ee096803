//! Tests of the common client paths against whole clusters in one process, over a network without latency.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::Arc;

use broker::ConnId;
use metadata::config::NodeConfig;
use protocol::api::ApiKey;
use protocol::codec::{Message, Request};
use protocol::error::ErrorCode;
use protocol::header::{decode_response, encode_request};
use protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use protocol::messages::delete_topics_request::DeleteTopicState;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::*;
use protocol::records::{BatchBuilder, BatchSpec, Batches, Scratch};
use protocol::wire::{Records, Uuid};
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use storage::Disk;
use storage::mem::MemDisk;
use storage::mem::Op;
use testing::PORT_TAKEN;

#[path = "cluster/batch_workers.rs"]
mod batch_workers;
#[path = "cluster/changes.rs"]
mod changes;
#[path = "cluster/comparison.rs"]
mod comparison;
#[path = "cluster/completeness.rs"]
mod completeness;
#[path = "cluster/coordinator_loads.rs"]
mod coordinator_loads;
#[path = "cluster/copies.rs"]
mod copies;
#[path = "cluster/damage.rs"]
mod damage;
#[path = "cluster/defaults.rs"]
mod defaults;
#[path = "cluster/evacuation.rs"]
mod evacuation;
#[path = "cluster/expiry.rs"]
mod expiry;
#[path = "cluster/fencing.rs"]
mod fencing;
#[path = "cluster/fetchers.rs"]
mod fetchers;
#[path = "cluster/flushes.rs"]
mod flushes;
#[path = "cluster/full_disks.rs"]
mod full_disks;
#[path = "cluster/full_ledger.rs"]
mod full_ledger;
#[path = "cluster/given_up.rs"]
mod given_up;
#[path = "cluster/group_limits.rs"]
mod group_limits;
#[path = "cluster/handover.rs"]
mod handover;
#[path = "cluster/hung_disks.rs"]
mod hung_disks;
#[path = "cluster/late_requests.rs"]
mod late_requests;
#[path = "cluster/levels.rs"]
mod levels;
#[path = "cluster/limits.rs"]
mod limits;
#[path = "cluster/log_start.rs"]
mod log_start;
#[path = "cluster/logins.rs"]
mod logins;
#[path = "cluster/mirror_keys.rs"]
mod mirror_keys;
#[path = "cluster/moves.rs"]
mod moves;
#[path = "cluster/new_topics.rs"]
mod new_topics;
#[path = "cluster/pacing.rs"]
mod pacing;
#[path = "cluster/parts.rs"]
mod parts;
#[path = "cluster/paused_retention.rs"]
mod paused_retention;
#[path = "cluster/pipelining.rs"]
mod pipelining;
#[path = "cluster/producer_ids.rs"]
mod producer_ids;
#[path = "cluster/quarantine.rs"]
mod quarantine;
#[path = "cluster/racks.rs"]
mod racks;
#[path = "cluster/recorder.rs"]
mod recorder;
#[path = "cluster/rights.rs"]
mod rights;
#[path = "cluster/scrub.rs"]
mod scrub;
#[path = "cluster/sessions.rs"]
mod sessions;
#[path = "cluster/settings.rs"]
mod settings;
#[path = "cluster/share_dead_letters.rs"]
mod share_dead_letters;
#[path = "cluster/share_fetch.rs"]
mod share_fetch;
#[path = "cluster/share_leases.rs"]
mod share_leases;
#[path = "cluster/share_progress.rs"]
mod share_progress;
#[path = "cluster/share_start.rs"]
mod share_start;
#[path = "cluster/strays.rs"]
mod strays;
#[path = "cluster/suspect_leader.rs"]
mod suspect_leader;
#[path = "cluster/tiered.rs"]
mod tiered;
#[path = "cluster/tiered_elections.rs"]
mod tiered_elections;
#[path = "cluster/tiered_reads.rs"]
mod tiered_reads;
#[path = "cluster/tiered_repairs.rs"]
mod tiered_repairs;
#[path = "cluster/tiered_reports.rs"]
mod tiered_reports;
#[path = "cluster/transactions.rs"]
mod transactions;
#[path = "cluster/unmounted.rs"]
mod unmounted;

/// The configuration resource type of a broker.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const CLUSTER: &str = "wR7lI2ZkRAChZZZZZZZZZQ";

/// Client operations on a [`testing::Cluster`].
struct Cluster {
    nodes: testing::Cluster,
    clients: BTreeMap<i32, ConnId>,
}

impl Deref for Cluster {
    type Target = testing::Cluster;

    fn deref(&self) -> &testing::Cluster {
        &self.nodes
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut testing::Cluster {
        &mut self.nodes
    }
}

fn properties(id: i32, size: i32, dirs: &[&str]) -> String {
    let voters: Vec<String> = (1..=size).map(|n| format!("{n}@host{n}:9093")).collect();
    format!(
        "process.roles=broker,controller\nnode.id={id}\nlisteners=PLAINTEXT://host{id}:9092,CONTROLLER://host{id}:9093\n\
         controller.listener.names=CONTROLLER\ncontroller.quorum.voters={}\nlog.dirs={}\nmin.insync.replicas=1\n\
         broker.rack=rack{id}\nreplica.selector.class=org.apache.kafka.common.replica.RackAwareReplicaSelector\n\
         offsets.topic.num.partitions=3\ntransaction.state.log.num.partitions=3\nlog.cleaner.backoff.ms=500\n\
         offsets.topic.compression.codec=1\n",
        voters.join(","),
        dirs.join(",")
    )
}

/// Builds a sessionless fetch for partition 0 of a topic.
fn fetch_request(topic_id: Uuid, fetch_offset: i64) -> FetchRequest<'static> {
    let partition = FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() };
    FetchRequest {
        max_wait_ms: 100,
        min_bytes: 1,
        max_bytes: 1 << 20,
        session_epoch: -1,
        topics: vec![FetchTopic { topic_id, partitions: vec![partition], ..Default::default() }],
        ..Default::default()
    }
}

impl Cluster {
    fn new(size: i32) -> Self {
        Self::with_dirs(size, &["/data"])
    }

    fn with_dirs(size: i32, dirs: &[&str]) -> Self {
        Self::formatted(size, dirs, &|_| {})
    }

    /// `format` adds files to each node's first directory before the node starts.
    fn formatted(size: i32, dirs: &[&str], format: &dyn Fn(&MemDisk)) -> Self {
        Self::configured(size, dirs, format, "")
    }

    /// `more` holds additional lines for each node's configuration file.
    fn configured(size: i32, dirs: &[&str], format: &dyn Fn(&MemDisk), more: &str) -> Self {
        let mut cluster = Cluster { nodes: testing::Cluster::new(1_700_000_000_000), clients: BTreeMap::new() };
        for id in 1..=size {
            let disk = MemDisk::default();
            testing::format(&disk, CLUSTER, id, dirs);
            format(&disk);
            let text = properties(id, size, dirs) + more;
            let (config, _) = NodeConfig::from_text(&text, "test.properties", &[]).expect("valid configuration");
            cluster.add(id, disk, config);
            cluster.start(id);
        }
        cluster
    }

    /// Kills the node, like SIGKILL.
    fn kill(&mut self, id: i32) {
        self.nodes.kill(id);
        self.clients.remove(&id);
    }

    /// Erases the cluster state on a stopped node's disk.
    fn disk_forgets(&mut self, id: i32) {
        let dir = Path::new("/data/__cluster_metadata-0");
        self.members[&id].disk.remove_dir_all(dir).expect("a memory disk forgets");
    }

    fn send<M: Message>(&mut self, id: i32, key: ApiKey, version: i16, message: &M) -> ConnId {
        let conn = match self.clients.get(&id) {
            Some(conn) => *conn,
            None => {
                assert!(self.node(id).is_some(), "node {id} runs");
                let conn = self.connect(id, 0);
                self.clients.insert(id, conn);
                conn
            }
        };
        let frame = encode_request(key, version, 7, Some("test"), message).expect("encodes");
        self.send_frame(id, conn, frame[4..].to_vec());
        conn
    }

    /// Sends a request and runs the cluster until the response arrives.
    fn ask<R: Request>(&mut self, id: i32, key: ApiKey, version: i16, message: &R) -> Vec<u8> {
        let conn = self.send(id, key, version, message);
        for _ in 0..400 {
            if let Some(answer) = self.answers.get_mut(&conn).and_then(VecDeque::pop_front) {
                return answer;
            }
            self.run(25);
        }
        panic!("no answer to {} of node {id}", key.name());
    }

    fn create_topic(&mut self, id: i32, name: &str, partitions: i32, factor: i16) -> Uuid {
        self.create_topic_with(id, name, partitions, factor, &[])
    }

    fn create_topic_with(
        &mut self,
        id: i32,
        name: &str,
        partitions: i32,
        factor: i16,
        configs: &[(&'static str, &'static str)],
    ) -> Uuid {
        let config = |(name, value): &(&'static str, &'static str)| CreatableTopicConfig {
            name: (*name).into(),
            value: Some((*value).into()),
            ..Default::default()
        };
        let topic = CreatableTopic {
            name: name.to_owned().into(),
            num_partitions: partitions,
            replication_factor: factor,
            configs: configs.iter().map(config).collect(),
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
        let bytes = self.ask(id, ApiKey::CreateTopics, 7, &request);
        let (_, response) = decode_response::<CreateTopicsRequest<'_>>(&bytes, 7).expect("decodes");
        assert_eq!(response.topics[0].error_code, 0, "{:?}", response.topics[0]);
        response.topics[0].topic_id
    }

    fn delete_topic(&mut self, id: i32, name: &'static str) {
        let topics = vec![DeleteTopicState { name: Some(name.into()), ..Default::default() }];
        let request = DeleteTopicsRequest { topics, timeout_ms: 5_000, ..Default::default() };
        self.ask(id, ApiKey::DeleteTopics, 6, &request);
    }

    fn produce(&mut self, id: i32, topic: Uuid, value: &str) -> (ErrorCode, i64) {
        self.produce_any(id, PartitionKey::new(topic, 0), (None, Some(value)), -1)
    }

    fn produce_with(&mut self, id: i32, topic: Uuid, key: Option<&str>, value: &str) -> (ErrorCode, i64) {
        self.produce_any(id, PartitionKey::new(topic, 0), (key, Some(value)), -1)
    }

    fn produce_to(&mut self, id: i32, to: PartitionKey, value: &str) -> (ErrorCode, i64) {
        self.produce_any(id, to, (None, Some(value)), -1)
    }

    fn produce_unreplicated(&mut self, id: i32, topic: Uuid, value: &str) {
        assert_eq!(self.produce_any(id, PartitionKey::new(topic, 0), (None, Some(value)), 1).0, ErrorCode::None);
    }

    fn produce_any(
        &mut self,
        id: i32,
        to: PartitionKey,
        (key, value): (Option<&str>, Option<&str>),
        acks: i16,
    ) -> (ErrorCode, i64) {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(self.now.wall_ms, key.map(str::as_bytes), value.map(str::as_bytes), &[]);
        self.produce_batch(id, to, builder.build(), acks)
    }

    fn produce_batch(&mut self, id: i32, to: PartitionKey, batch: Vec<u8>, acks: i16) -> (ErrorCode, i64) {
        let records = Some(Records::Inline(batch.into()));
        let data = PartitionProduceData { index: to.partition, records, ..Default::default() };
        let topic = TopicProduceData { topic_id: to.topic_id, partition_data: vec![data], ..Default::default() };
        let request = ProduceRequest { acks, timeout_ms: 5_000, topic_data: vec![topic], ..Default::default() };
        let bytes = self.ask(id, ApiKey::Produce, 13, &request);
        let (_, response) = decode_response::<ProduceRequest<'_>>(&bytes, 13).expect("decodes");
        let part = &response.responses[0].partition_responses[0];
        (ErrorCode::from_i16(part.error_code), part.base_offset)
    }

    fn fetch(&mut self, id: i32, topic: Uuid, offset: i64) -> (ErrorCode, Vec<String>) {
        let request = fetch_request(topic, offset);
        let bytes = self.ask(id, ApiKey::Fetch, 17, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
        let part = &response.responses[0].partitions[0];
        let mut values = Vec::new();
        let mut scratch = Scratch::default();
        for batch in Batches::new(part.records.as_ref().map_or(&[][..], |r| r.bytes())) {
            for record in batch.expect("a batch").records(&mut scratch).expect("records") {
                values.push(String::from_utf8_lossy(record.expect("a record").value.unwrap_or_default()).into_owned());
            }
        }
        (ErrorCode::from_i16(part.error_code), values)
    }

    /// Asks broker `id` to set a key, or to delete it if there is no value, for broker `of`. An empty `of` means all
    /// brokers.
    fn alter_broker(&mut self, id: i32, of: &str, key: &'static str, value: Option<&str>) -> (ErrorCode, String) {
        self.alter_config(id, (BROKER, of), key, value)
    }

    fn alter_config(
        &mut self,
        id: i32,
        (resource_type, of): (i8, &str),
        key: &'static str,
        value: Option<&str>,
    ) -> (ErrorCode, String) {
        let config = AlterableConfig {
            name: key.into(),
            config_operation: i8::from(value.is_none()),
            value: value.map(|value| value.to_owned().into()),
            ..Default::default()
        };
        let resource = AlterConfigsResource {
            resource_type,
            resource_name: of.to_owned().into(),
            configs: vec![config],
            ..Default::default()
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let bytes = self.ask(id, ApiKey::IncrementalAlterConfigs, 1, &request);
        let (_, response) = decode_response::<IncrementalAlterConfigsRequest<'_>>(&bytes, 1).expect("decodes");
        let answer = &response.responses[0];
        self.run(100);
        (ErrorCode::from_i16(answer.error_code), answer.error_message.as_deref().unwrap_or_default().to_owned())
    }

    /// Sets quotas for a user, a client id or both, and asserts success.
    fn alter_quotas(
        &mut self,
        id: i32,
        entity: &[(&'static str, Option<&'static str>)],
        key: &'static str,
        value: f64,
    ) {
        use alter_client_quotas_request::{EntityData, EntryData, OpData};
        let part = |(kind, name): &(&'static str, Option<&'static str>)| EntityData {
            entity_type: (*kind).into(),
            entity_name: name.map(Into::into),
            ..Default::default()
        };
        let op = OpData { key: key.into(), value, remove: value == 0.0, ..Default::default() };
        let entry = EntryData { entity: entity.iter().map(part).collect(), ops: vec![op], ..Default::default() };
        let request = AlterClientQuotasRequest { entries: vec![entry], ..Default::default() };
        let bytes = self.ask(id, ApiKey::AlterClientQuotas, 1, &request);
        let (_, response) = decode_response::<AlterClientQuotasRequest<'_>>(&bytes, 1).expect("decodes");
        assert_eq!(response.entries[0].error_code, 0, "{:?}", response.entries[0].error_message);
    }

    fn may_read(&self, id: i32) -> bool {
        self.members[&id].node.as_ref().expect("alive").may_read(self.clients[&id])
    }

    /// Returns the low watermark and error of partition 0.
    fn delete_records(&mut self, id: i32, topic: &str, offset: i64) -> (ErrorCode, i64) {
        let partition = DeleteRecordsPartition { partition_index: 0, offset, ..Default::default() };
        let topic = DeleteRecordsTopic { name: topic.into(), partitions: vec![partition], ..Default::default() };
        let request = DeleteRecordsRequest { topics: vec![topic], timeout_ms: 3_000, ..Default::default() };
        let bytes = self.ask(id, ApiKey::DeleteRecords, 2, &request);
        let (_, response) = decode_response::<DeleteRecordsRequest<'_>>(&bytes, 2).expect("decodes");
        let part = &response.topics[0].partitions[0];
        (ErrorCode::from_i16(part.error_code), part.low_watermark)
    }

    fn log_start(&self, id: i32) -> i64 {
        self.members[&id].node.as_ref().expect("alive").status().broker.expect("a broker").partitions[0].log_start
    }

    fn run_until_ready(&mut self) {
        for _ in 0..400 {
            if self.is_ready() {
                return;
            }
            self.run(25);
        }
        let all: Vec<_> = self.members.values().filter_map(|m| m.node.as_ref()).map(|n| n.status()).collect();
        panic!("not ready: {all:#?}");
    }

    fn leader(&self, topic: Uuid) -> i32 {
        let node = self.members.values().find_map(|m| m.node.as_ref()).expect("someone lives");
        node.image().partition(topic, 0).expect("the partition is there").leader.0
    }
}

#[test]
fn a_producer_over_its_quota_is_answered_and_then_muted() {
    let mut cluster = Cluster::new(1);
    cluster.run(3_000);
    let topic = cluster.create_topic(1, "limited", 1, 1);
    assert_eq!(cluster.produce(1, topic, &"x".repeat(2_000)).0, ErrorCode::None);
    assert!(cluster.may_read(1), "no quota, no rest");
    cluster.alter_quotas(1, &[("client-id", None)], "producer_byte_rate", 100.0);
    cluster.run(100);
    // The producer sends about 2,000 bytes at once, and ten windows allow 1,000.
    let before = cluster.now.mono_ms;
    assert_eq!(cluster.produce(1, topic, &"x".repeat(2_000)).0, ErrorCode::None);
    assert!(cluster.now.mono_ms - before < 1_000, "the answer does not wait");
    assert!(!cluster.may_read(1));
    cluster.run(9_000);
    assert!(!cluster.may_read(1));
    cluster.run(4_000);
    assert!(cluster.may_read(1));
    // A quota for this client id is more specific. Without any quota, no client is throttled.
    cluster.alter_quotas(1, &[("user", Some("ANONYMOUS")), ("client-id", Some("test"))], "producer_byte_rate", 1e9);
    assert_eq!(cluster.produce(1, topic, &"x".repeat(5_000)).0, ErrorCode::None);
    assert!(cluster.may_read(1));
}

#[test]
fn a_consumer_over_its_quota_gets_its_records_and_is_then_muted() {
    let mut cluster = Cluster::new(1);
    cluster.run(3_000);
    let topic = cluster.create_topic(1, "limited", 1, 1);
    for _ in 0..4 {
        assert_eq!(cluster.produce(1, topic, &"x".repeat(400)).0, ErrorCode::None);
    }
    cluster.alter_quotas(1, &[("user", None)], "consumer_byte_rate", 100.0);
    cluster.run(100);
    let (code, values) = cluster.fetch(1, topic, 0);
    assert_eq!((code, values.len()), (ErrorCode::None, 2), "no more than ten windows allow");
    let (code, values) = cluster.fetch(1, topic, 2);
    assert_eq!((code, values.len()), (ErrorCode::None, 2));
    assert!(!cluster.may_read(1));
    let other = cluster.connect(1, 0);
    let frame = encode_request(ApiKey::Fetch, 17, 1, None, &fetch_request(topic, 0)).expect("encodes");
    cluster.send_frame(1, other, frame[4..].to_vec());
    cluster.run(12_000);
    assert!(cluster.may_read(1));
    let (_, response) = decode_response::<FetchRequest<'_>>(&cluster.answers[&other][0], 17).expect("decodes");
    assert!(response.responses.is_empty() && response.throttle_time_ms > 0, "a new connection waits too");
}

#[test]
fn a_client_over_its_mutation_quota_is_rejected_or_throttled() {
    let mut cluster = Cluster::new(1);
    cluster.run(3_000);
    // The quota allows a burst of 11, then one per second.
    cluster.alter_quotas(1, &[("user", None)], "controller_mutation_rate", 1.0);
    cluster.run(100);
    let mut create = |name: &'static str, version: i16| {
        let topic =
            CreatableTopic { name: name.into(), num_partitions: 20, replication_factor: 1, ..Default::default() };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
        let bytes = cluster.ask(1, ApiKey::CreateTopics, version, &request);
        let (_, response) = decode_response::<CreateTopicsRequest<'_>>(&bytes, version).expect("decodes");
        (ErrorCode::from_i16(response.topics[0].error_code), response.throttle_time_ms, cluster.may_read(1))
    };
    assert_eq!(create("a", 7), (ErrorCode::None, 0, true), "a bucket may be overdrawn once");
    let (code, throttle_ms, may_read) = create("b", 7);
    assert_eq!((code, may_read), (ErrorCode::ThrottlingQuotaExceeded, false));
    assert!((8_000..=9_000).contains(&throttle_ms), "{throttle_ms}");
    let (code, throttle_ms, _) = create("b", 5);
    assert_eq!(code, ErrorCode::None, "older versions do not know the error");
    assert!((28_000..=29_000).contains(&throttle_ms), "{throttle_ms}");
}

#[test]
fn one_node_serves() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    assert_eq!(cluster.produce(1, topic, "a"), (ErrorCode::None, 0));
    assert_eq!(cluster.produce(1, topic, "b"), (ErrorCode::None, 1));
    assert_eq!(cluster.fetch(1, topic, 0), (ErrorCode::None, vec!["a".to_owned(), "b".to_owned()]));
    cluster.kill(1);
    cluster.start(1);
    cluster.run_until_ready();
    assert_eq!(cluster.fetch(1, topic, 1), (ErrorCode::None, vec!["b".to_owned()]));
}

#[test]
fn a_killed_leader_costs_nothing_that_was_acknowledged() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(2, "t", 1, 3);
    cluster.run(100);
    let leader = cluster.leader(topic);
    assert_eq!(cluster.produce(leader, topic, "a"), (ErrorCode::None, 0));
    cluster.kill(leader);
    let before = cluster.now.mono_ms;
    let mut new = leader;
    for _ in 0..500 {
        cluster.run(10);
        new = cluster.leader(topic);
        if new != leader && new >= 0 {
            break;
        }
    }
    assert_ne!(new, leader);
    assert!(cluster.now.mono_ms - before < 1_000, "fail-over took {} ms", cluster.now.mono_ms - before);
    assert_eq!(cluster.produce(new, topic, "b"), (ErrorCode::None, 1));
    assert_eq!(cluster.fetch(new, topic, 0), (ErrorCode::None, vec!["a".to_owned(), "b".to_owned()]));
    cluster.start(leader);
    cluster.run_until_ready();
    for _ in 0..100 {
        cluster.run(100);
        let isr = |c: &Cluster| c.members[&new].node.as_ref().unwrap().image().partition(topic, 0).unwrap().isr.len();
        if isr(&cluster) == 3 {
            return;
        }
    }
    panic!("the ISR is not whole again");
}

#[test]
fn a_broker_that_has_just_started_knows_who_coordinates() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let found = |cluster: &mut Cluster, id| {
        let request = FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() };
        let bytes = cluster.ask(id, ApiKey::FindCoordinator, 6, &request);
        let (_, response) = decode_response::<FindCoordinatorRequest<'_>>(&bytes, 6).expect("decodes");
        (ErrorCode::from_i16(response.coordinators[0].error_code), response.coordinators[0].node_id)
    };
    // The first request creates the topic and waits for it.
    let (code, coordinator) = found(&mut cluster, 1);
    assert_eq!(code, ErrorCode::None);
    let other = coordinator % 3 + 1;
    cluster.kill(other);
    cluster.start(other);
    assert_eq!(found(&mut cluster, other), (ErrorCode::None, coordinator));
}

#[test]
fn a_producer_that_comes_before_its_broker_is_ready_is_not_forgotten() {
    let mut cluster = Cluster::new(1);
    let request =
        InitProducerIdRequest { transactional_id: None, producer_id: -1, producer_epoch: -1, ..Default::default() };
    let bytes = cluster.ask(1, ApiKey::InitProducerId, 5, &request);
    let (_, response) = decode_response::<InitProducerIdRequest<'_>>(&bytes, 5).expect("decodes");
    assert_eq!(response.error_code, ErrorCode::CoordinatorLoadInProgress as i16);
}

/// UNKNOWN_TOPIC_ID would mislead a Kafka follower that still fetches from the broker, and UNSUPPORTED_VERSION is fatal
/// to a consumer that still uses it as its coordinator.
#[test]
fn a_broker_that_does_not_know_its_cluster_yet_denies_no_topic() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let id = cluster.leader(topic) % 3 + 1;
    cluster.kill(id);
    cluster.disk_forgets(id);
    cluster.start(id);
    let heartbeat = ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "m".into(),
        member_epoch: 1,
        ..Default::default()
    };
    let bytes = cluster.ask(id, ApiKey::ConsumerGroupHeartbeat, 1, &heartbeat);
    let (_, response) = decode_response::<ConsumerGroupHeartbeatRequest<'_>>(&bytes, 1).expect("decodes");
    assert_eq!(ErrorCode::from_i16(response.error_code), ErrorCode::NotCoordinator);
    cluster.kill(id);
    cluster.disk_forgets(id);
    cluster.start(id);
    assert_eq!(cluster.fetch(id, topic, 0).0, ErrorCode::NotLeaderOrFollower);
    cluster.kill(id);
    cluster.disk_forgets(id);
    cluster.start(id);
    assert_eq!(cluster.produce(id, topic, "early").0, ErrorCode::NotLeaderOrFollower);
}

#[test]
fn deleted_records_are_gone_on_every_replica_when_the_answer_comes() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let leader = cluster.leader(topic);
    for n in 0..5 {
        assert_eq!(cluster.produce(leader, topic, &n.to_string()), (ErrorCode::None, n));
    }
    assert_eq!(cluster.delete_records(leader, "t", 6), (ErrorCode::OffsetOutOfRange, -1));
    assert_eq!(cluster.delete_records(leader, "nope", 1), (ErrorCode::UnknownTopicOrPartition, -1));
    assert_eq!(cluster.delete_records(leader % 3 + 1, "t", 1), (ErrorCode::NotLeaderOrFollower, -1));
    let before = cluster.now.mono_ms;
    assert_eq!(cluster.delete_records(leader, "t", 3), (ErrorCode::None, 3));
    assert!(cluster.now.mono_ms - before < 1_500, "{} ms", cluster.now.mono_ms - before);
    assert_eq!((1..=3).map(|id| cluster.log_start(id)).collect::<Vec<_>>(), [3, 3, 3]);
    assert_eq!(cluster.fetch(leader, topic, 2).0, ErrorCode::OffsetOutOfRange);
    assert_eq!(cluster.fetch(leader, topic, 3), (ErrorCode::None, vec!["3".to_owned(), "4".to_owned()]));
    // The deletion persists without any further activity.
    cluster.run(6_000);
    cluster.kill(leader);
    cluster.start(leader);
    cluster.run_until_ready();
    assert_eq!(cluster.log_start(leader), 3);
    let leader = cluster.leader(topic);
    // A dead follower stops delaying the request once it is fenced.
    let follower = leader % 3 + 1;
    cluster.run(1_000);
    cluster.kill(follower);
    assert_eq!(cluster.delete_records(leader, "t", -1), (ErrorCode::None, 5));
}

#[test]
fn the_controller_shapes_a_topic_that_a_broker_without_defaults_creates_by_itself() {
    let mut cluster = Cluster::new(3);
    for id in [2, 3] {
        let text = properties(id, 3, &["/data"]) + "num.partitions=4\n";
        let (config, _) = NodeConfig::from_text(&text, "test.properties", &[]).expect("valid configuration");
        cluster.kill(id);
        cluster.members.get_mut(&id).expect("a member").config = Arc::new(config);
        cluster.start(id);
    }
    cluster.run_until_ready();
    // If node 1 is the controller, another node takes over.
    cluster.kill(1);
    cluster.run(3_000);
    cluster.start(1);
    cluster.run_until_ready();
    cluster.run_until("a topic that nobody created", |cluster| auto_created(cluster, "t").is_some());
    assert_eq!(auto_created(&mut cluster, "t"), Some((4, 3)));
}

#[test]
fn the_first_metadata_version_lists_only_replicas_that_are_there() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let id = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let leader = cluster.leader(id);
    cluster.kill(leader % 3 + 1);
    let topic = metadata_request::MetadataRequestTopic { name: Some("t".into()), ..Default::default() };
    let request = MetadataRequest { topics: Some(vec![topic]), allow_auto_topic_creation: true, ..Default::default() };
    cluster.run_until("a replica is missed", |cluster| {
        let bytes = cluster.ask(leader, ApiKey::Metadata, 0, &request);
        let (_, response) = decode_response::<MetadataRequest<'_>>(&bytes, 0).expect("decodes");
        let partition = &response.topics[0].partitions[0];
        (partition.error_code, partition.replica_nodes.len()) == (ErrorCode::ReplicaNotAvailable as i16, 2)
    });
}

/// Requests a topic's metadata and returns its numbers of partitions and replicas.
fn auto_created(cluster: &mut Cluster, name: &'static str) -> Option<(usize, usize)> {
    let topic = metadata_request::MetadataRequestTopic { name: Some(name.into()), ..Default::default() };
    let request = MetadataRequest { topics: Some(vec![topic]), allow_auto_topic_creation: true, ..Default::default() };
    let bytes = cluster.ask(1, ApiKey::Metadata, 12, &request);
    let (_, response) = decode_response::<MetadataRequest<'_>>(&bytes, 12).expect("decodes");
    let partitions = &response.topics[0].partitions;
    partitions.first().map(|first| (partitions.len(), first.replica_nodes.len()))
}

#[test]
fn an_internal_topic_that_a_consumer_asks_for_first_is_what_its_coordinator_needs() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    for name in ["__consumer_offsets", "__transaction_state"] {
        cluster.run_until("an internal topic", |cluster| auto_created(cluster, name).is_some());
        assert_eq!(auto_created(&mut cluster, name), Some((3, 3)), "of {name}");
    }
}

#[test]
fn a_throttled_follower_stays_behind_until_the_throttle_goes() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let configs = [("follower.replication.throttled.replicas", "*"), ("min.insync.replicas", "1")];
    let topic = cluster.create_topic_with(1, "t", 1, 3, &configs);
    cluster.run(100);
    let leader = cluster.leader(topic);
    let late = leader % 3 + 1;
    cluster.kill(late);
    let is_in_sync = |cluster: &mut Cluster| cluster.partition(topic, 0).isr.contains(&late);
    cluster.run_until("the ISR shrinks", |cluster| !is_in_sync(cluster));
    let rate = "follower.replication.throttled.rate";
    assert_eq!(cluster.alter_broker(leader, "", rate, Some("1")).0, ErrorCode::None);
    // The data exceeds one fetch.
    for _ in 0..4 {
        assert_eq!(cluster.produce(leader, topic, &"x".repeat(900_000)).0, ErrorCode::None);
    }
    cluster.start(late);
    cluster.run(5_000);
    assert!(!is_in_sync(&mut cluster), "one piece is far above the rate");
    assert_eq!(cluster.alter_broker(leader, "", rate, None).0, ErrorCode::None);
    cluster.run(1_000);
    assert!(is_in_sync(&mut cluster));
}

#[test]
fn a_broker_default_of_a_topic_key_takes_effect_at_once_and_for_that_broker_alone() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    cluster.run(100);
    let leader = cluster.leader(topic);
    let long = "x".repeat(2_000);
    assert_eq!(cluster.produce(leader, topic, &long), (ErrorCode::None, 0));
    let mut set = |broker: i32, value: Option<&str>| {
        let answer = cluster.alter_broker(broker, &broker.to_string(), "message.max.bytes", value);
        assert_eq!(answer.0, ErrorCode::None, "{answer:?}");
        cluster.produce(leader, topic, &long).0
    };
    assert_eq!(set(leader % 3 + 1, Some("1000")), ErrorCode::None);
    assert_eq!(set(leader, Some("1000")), ErrorCode::MessageTooLarge);
    assert_eq!(set(leader, None), ErrorCode::None);
}

#[test]
fn configurations_are_documented_on_request() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    for include_documentation in [true, false] {
        let resource = describe_configs_request::DescribeConfigsResource {
            resource_type: 4,
            resource_name: "1".into(),
            configuration_keys: Some(vec!["log.retention.ms".into()]),
            ..Default::default()
        };
        let request = DescribeConfigsRequest { resources: vec![resource], include_documentation, ..Default::default() };
        let bytes = cluster.ask(1, ApiKey::DescribeConfigs, 4, &request);
        let (_, answer) = decode_response::<DescribeConfigsRequest<'_>>(&bytes, 4).expect("decodes");
        let told = answer.results[0].configs[0].documentation.as_deref();
        assert_eq!(told.is_some_and(|text| !text.is_empty()), include_documentation, "{told:?}");
    }
}

#[test]
fn a_compacted_topic_keeps_the_latest_value_of_each_key_on_every_replica() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let configs = [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0.01")];
    let topic = cluster.create_topic_with(1, "t", 1, 3, &configs);
    cluster.run(100);
    let leader = cluster.leader(topic);
    assert_eq!(cluster.produce(leader, topic, "no key").0, ErrorCode::InvalidRecord);
    for n in 0..12 {
        let key = format!("k{}", n % 3);
        assert_eq!(cluster.produce_with(leader, topic, Some(&key), &n.to_string()), (ErrorCode::None, n));
        cluster.run(50);
    }
    // The wait exceeds log.cleaner.backoff.ms plus the time until followers learn the high watermark.
    cluster.run(2_000);
    let passes = |cluster: &Cluster, id: i32| {
        let status = cluster.members[&id].node.as_ref().expect("alive").status();
        status.broker.expect("a broker").cleaner.passes
    };
    // The last record is in the active segment; the one before it had its key's latest value then.
    let kept = (ErrorCode::None, ["8", "9", "10", "11"].map(str::to_owned).to_vec());
    let mut fetched = (ErrorCode::None, Vec::new());
    while fetched.1.len() < 4 && fetched.0 == ErrorCode::None {
        let from = [0, 9, 10, 11][fetched.1.len()];
        let (code, values) = cluster.fetch(leader, topic, from);
        fetched = (code, fetched.1.into_iter().chain(values).collect());
    }
    assert_eq!(fetched, kept);
    assert!((1..=3).all(|id| passes(&cluster, id) >= 1));
    // A restarted broker resumes from its cleaner checkpoint, so nothing is dirty.
    cluster.kill(leader);
    cluster.start(leader);
    cluster.run_until_ready();
    cluster.run(2_000);
    assert_eq!(passes(&cluster, leader), 0);
    let leader = cluster.leader(topic);
    assert_eq!(cluster.fetch(leader, topic, 8).1.first().map(String::as_str), Some("8"));
}

/// A partition's metadata with node ids as integers, which is how [`testing::Cluster`] takes them.
#[derive(Debug, PartialEq)]
struct PartitionView {
    leader: i32,
    replicas: Vec<i32>,
    isr: Vec<i32>,
    image: metadata::image::Partition,
}

impl From<&metadata::image::Partition> for PartitionView {
    fn from(image: &metadata::image::Partition) -> Self {
        let (replicas, isr) = (NodeId::to_wire(&image.replicas), NodeId::to_wire(&image.isr));
        Self { leader: image.leader.0, replicas, isr, image: image.clone() }
    }
}

impl PartitionView {
    fn directory_of(&self, id: i32) -> Option<Uuid> {
        self.image.directory_of(NodeId(id))
    }
}

impl Cluster {
    fn partition(&self, topic: Uuid, index: i32) -> PartitionView {
        let node = self.members.values().find_map(|m| m.node.as_ref()).expect("someone lives");
        node.image().partition(topic, index).expect("the partition is there").into()
    }

    /// Log directories of a node, with their errors and replicas.
    fn log_dirs(&mut self, id: i32) -> BTreeMap<String, (ErrorCode, usize)> {
        let bytes =
            self.ask(id, ApiKey::DescribeLogDirs, 4, &DescribeLogDirsRequest { topics: None, ..Default::default() });
        let (_, response) = decode_response::<DescribeLogDirsRequest<'_>>(&bytes, 4).expect("decodes");
        let of_dir = |dir: &describe_log_dirs_response::DescribeLogDirsResult<'_>| {
            let replicas = dir.topics.iter().map(|t| t.partitions.len()).sum();
            (dir.log_dir.to_string(), (ErrorCode::from_i16(dir.error_code), replicas))
        };
        response.results.iter().map(of_dir).collect()
    }

    /// Produces to the current leader.
    fn produce_somewhere(&mut self, key: PartitionKey, value: &str) -> i64 {
        for _ in 0..100 {
            let leader = self.partition(key.topic_id, key.partition).leader;
            if leader >= 0 && self.node(leader).is_some() {
                if let (ErrorCode::None, offset) = self.produce_to(leader, key, value) {
                    return offset;
                }
            }
            self.run(50);
        }
        panic!("nobody takes {value}");
    }

    fn run_until(&mut self, what: &str, mut is_so: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..400 {
            if is_so(self) {
                return;
            }
            self.run(50);
        }
        panic!("never: {what}");
    }
}

#[test]
fn a_failed_directory_takes_only_itself_offline() {
    let mut cluster = Cluster::with_dirs(3, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 6, 3);
    cluster.run(500);
    for index in 0..6 {
        cluster.produce_somewhere(PartitionKey::new(topic, index), "before");
    }
    cluster.run(500);
    let more = |id: i32| {
        let mut bytes = [id as u8; 16];
        bytes[0] = 2;
        Uuid::from_random(bytes)
    };
    // The test needs a broker that leads partitions in both directories.
    let led = |c: &Cluster, id: i32, in_more: bool| {
        (0..6).find(|index| {
            let p = c.partition(topic, *index);
            p.leader == id && (p.directory_of(id) == Some(more(id))) == in_more
        })
    };
    let found = (1..=3).find_map(|id| Some((id, led(&cluster, id, true)?, led(&cluster, id, false)?)));
    let (id, lost, kept) = found.expect("a broker that leads in both directories");
    for op in [Op::Read, Op::Write, Op::Sync] {
        cluster.members[&id].disk.plant("/more", op, std::io::ErrorKind::Other);
    }
    assert_eq!(cluster.produce_to(id, PartitionKey::new(topic, lost), "lost").0, ErrorCode::KafkaStorageError);
    // The other partitions keep working, and the controller moves the failed directory's leaderships.
    cluster.run_until("the leadership moves", |c| {
        let p = c.partition(topic, lost);
        p.leader != id && p.leader >= 0 && !p.isr.contains(&id)
    });
    assert_eq!(cluster.produce_somewhere(PartitionKey::new(topic, lost), "after"), 1);
    assert_eq!(cluster.produce_to(id, PartitionKey::new(topic, kept), "after"), (ErrorCode::None, 1));
    assert_eq!(cluster.produce_to(id, PartitionKey::new(topic, lost), "no").0, ErrorCode::KafkaStorageError);
    // No leader waits for the failed directory's followers, with or without new records.
    cluster.run(1_000);
    for partition in (0..6).map(|index| cluster.partition(topic, index)) {
        assert_eq!(partition.isr.contains(&id), partition.directory_of(id) != Some(more(id)), "{partition:?}");
    }
    let dirs = cluster.log_dirs(id);
    assert_eq!(dirs["/more"], (ErrorCode::KafkaStorageError, 0));
    assert_eq!(dirs["/data"].0, ErrorCode::None);
    let in_data = dirs["/data"].1;

    // After a restart without the directory, the lost replicas are not recreated elsewhere.
    cluster.kill(id);
    cluster.start(id);
    cluster.run_until_ready();
    cluster.run(500);
    let dirs = cluster.log_dirs(id);
    assert_eq!((dirs["/more"], dirs["/data"]), ((ErrorCode::KafkaStorageError, 0), (ErrorCode::None, in_data)));
    assert_eq!(cluster.produce_to(id, PartitionKey::new(topic, lost), "no").0, ErrorCode::KafkaStorageError);
    // New partitions go to the remaining directory.
    let new = cluster.create_topic(1, "new", 2, 3);
    cluster.produce_somewhere(PartitionKey::new(new, 1), "new");

    // After the repair, the replicas catch up and rejoin the ISR.
    cluster.members[&id].disk.heal();
    cluster.kill(id);
    cluster.start(id);
    cluster.run_until_ready();
    cluster.run_until("all replicas are in sync", |c| (0..6).all(|index| c.partition(topic, index).isr.len() == 3));
    assert_eq!(cluster.log_dirs(id)["/more"], (ErrorCode::None, 6 - in_data));
}

#[test]
fn a_new_disk_is_filled() {
    let mut cluster = Cluster::with_dirs(2, &["/data", "/more"]);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 4, 2);
    cluster.run(500);
    for index in 0..4 {
        cluster.produce_somewhere(PartitionKey::new(topic, index), "a");
    }
    cluster.run(500);
    cluster.kill(2);
    unmounted::replace(2, &cluster.members[&2].disk);
    cluster.start(2);
    cluster.run_until_ready();
    cluster.run_until("all replicas are in sync", |c| (0..4).all(|index| c.partition(topic, index).isr.len() == 2));
    let dirs = cluster.log_dirs(2);
    assert_eq!(dirs.values().map(|(error, _)| *error).collect::<Vec<_>>(), [ErrorCode::None; 2]);
    assert_eq!(dirs.values().map(|(_, replicas)| replicas).sum::<usize>(), 4);
}

#[test]
fn without_its_last_directory_a_node_stops() {
    let mut cluster = Cluster::with_dirs(3, &["/data", "/more"]);
    cluster.run_until_ready();
    cluster.fatal = Some(Vec::new());
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(500);
    for dir in ["/data", "/more"] {
        cluster.members[&2].disk.plant(dir, Op::Write, std::io::ErrorKind::Other);
        cluster.members[&2].disk.plant(dir, Op::Sync, std::io::ErrorKind::Other);
    }
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "a");
    cluster.run_until("the node stops", |c| c.node(2).is_none());
    assert_eq!(cluster.fatal.as_ref().map(Vec::len), Some(1), "{:?}", cluster.fatal);
}

#[test]
fn a_full_directory_refuses_appends_until_space_is_freed() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let large = cluster.create_topic(1, "large", 2, 1);
    let topic = cluster.create_topic(1, "t", 2, 1);
    cluster.run(500);
    let of_more = |c: &Cluster, topic: Uuid| {
        (0..2).find(|i| c.partition(topic, *i).directory_of(1).is_some_and(|id| id.0[0] == 2)).expect("one of two")
    };
    let (large_part, part) = (of_more(&cluster, large), of_more(&cluster, topic));
    let value = "x".repeat(10_000);
    for _ in 0..10 {
        assert_eq!(cluster.produce_to(1, PartitionKey::new(large, large_part), &value).0, ErrorCode::None);
    }
    cluster.members[&1].disk.limit_free_space("/more", 5_000);
    cluster.run(1_500);
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), &value).0, ErrorCode::KafkaStorageError);
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, 1 - part), &value), (ErrorCode::None, 0));
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), "short"), (ErrorCode::None, 0));
    // The node starts on the full disk, and a deletion frees space.
    cluster.kill(1);
    cluster.start(1);
    cluster.run_until_ready();
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), &value).0, ErrorCode::KafkaStorageError);
    assert_eq!(cluster.log_dirs(1)["/more"].0, ErrorCode::None);
    cluster.delete_topic(1, "large");
    cluster.run(70_000);
    assert_eq!(cluster.produce_to(1, PartitionKey::new(topic, part), &value), (ErrorCode::None, 1));
}

/// With a single disk, the node rejects produced records before the disk is full. It can then keep running, restart and
/// accept deletions.
#[test]
fn a_node_with_a_full_disk_can_be_recovered() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    let kept = cluster.create_topic(1, "kept", 1, 1);
    assert_eq!(cluster.produce(1, kept, "a"), (ErrorCode::None, 0));
    cluster.members[&1].disk.limit_free_space("/", 3_000_000);
    let value = "x".repeat(100_000);
    let taken = (0..100).take_while(|_| cluster.produce(1, topic, &value).0 == ErrorCode::None).count();
    assert!((20..30).contains(&taken), "{taken} of 100 kB");
    assert_eq!(cluster.produce(1, kept, &value).0, ErrorCode::KafkaStorageError);
    cluster.kill(1);
    cluster.start(1);
    cluster.run_until_ready();
    assert_eq!(cluster.fetch(1, kept, 0), (ErrorCode::None, vec!["a".to_owned()]));
    cluster.delete_topic(1, "t");
    cluster.run(70_000);
    assert_eq!(cluster.produce(1, kept, "b"), (ErrorCode::None, 1));
}

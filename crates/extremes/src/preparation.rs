//! The requests that give a new cluster the state which makes answers large. All frames are without their length prefix.

use protocol::codec::Request;
use protocol::header::encode_request;
use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::*;
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::Records;

/// The name of the topic, of a group with offsets, and of a transactional id.
pub const TOPIC: &str = "t";
const PARTITIONS: i32 = 20;
const PRODUCERS: i64 = 50;
const ACLS: usize = 50;
/// These give the client rights on all topics, but only from other hosts.
const HOST_ACLS: usize = 1_000;

fn frame<R: Request>(request: &R, version: i16) -> Vec<u8> {
    encode_request(R::KEY, version, 0, Some("extremes"), request).expect("the request fits its version").split_off(4)
}

/// A batch with one record. A producer id of −1 means none.
pub fn batch(producer_id: i64) -> Vec<u8> {
    let first = if producer_id < 0 { -1 } else { 0 };
    let spec = BatchSpec { producer_id, producer_epoch: first, base_sequence: first.into(), ..Default::default() };
    let mut builder = BatchBuilder::new(spec);
    builder.append(-1, Some(b"k"), Some(b"v"), &[]);
    builder.build()
}

/// A request of version 7, whose response has the topic's id.
pub fn create_topic(name: &str) -> Vec<u8> {
    let topic =
        CreatableTopic { name: name.into(), num_partitions: PARTITIONS, replication_factor: 1, ..Default::default() };
    frame(&CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, ..Default::default() }, 7)
}

/// These requests follow the creation of [`TOPIC`]. Sending them again is harmless, and is needed once the coordinators have loaded.
pub fn preparation() -> Vec<Vec<u8>> {
    let find =
        |key_type| FindCoordinatorRequest { key_type, coordinator_keys: vec![TOPIC.into()], ..Default::default() };
    let init = InitProducerIdRequest {
        transactional_id: Some(TOPIC.into()),
        transaction_timeout_ms: 60_000,
        ..Default::default()
    };
    let offset = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_metadata: Some("m".repeat(4_000).into()),
        ..Default::default()
    };
    let offsets = OffsetCommitRequestTopic {
        name: TOPIC.into(),
        partitions: (0..PARTITIONS).map(offset).collect(),
        ..Default::default()
    };
    let commit = OffsetCommitRequest { group_id: TOPIC.into(), topics: vec![offsets], ..Default::default() };
    let acl = |number| AclCreation {
        resource_type: 2,
        resource_name: format!("other-{number}").into(),
        resource_pattern_type: 3,
        principal: "User:other".into(),
        host: "*".into(),
        operation: 3,
        permission_type: 3,
        ..Default::default()
    };
    let host_acl = |number: usize| AclCreation {
        resource_name: "*".into(),
        principal: "User:ANONYMOUS".into(),
        host: format!("2001:db8::{number}").into(),
        ..acl(number)
    };
    let creations = (0..ACLS).map(acl).chain((0..HOST_ACLS).map(host_acl)).collect();
    let acls = CreateAclsRequest { creations, ..Default::default() };
    let produce = |producer_id| {
        let part =
            PartitionProduceData { records: Some(Records::Inline(batch(producer_id).into())), ..Default::default() };
        let topic = TopicProduceData { name: TOPIC.into(), partition_data: vec![part], ..Default::default() };
        frame(&ProduceRequest { acks: 1, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() }, 9)
    };
    let first = [frame(&find(0), 4), frame(&find(1), 4), frame(&init, 4), frame(&commit, 8), frame(&acls, 3)];
    first.into_iter().chain((1_000_000..1_000_000 + PRODUCERS).map(produce)).collect()
}

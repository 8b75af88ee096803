//! The requests with which the everyday cases play producers, consumers and operators. All go to broker 1.

use protocol::api::ApiKey;
use protocol::codec::Message;
use protocol::messages::*;
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::{Records, Writer};

use crate::client::{decoded, frame};
use crate::durability::rig::{Rig, TOPIC};

pub const GROUP: &str = "billing";
const TRANSACTIONAL_ID: &str = "shop";

/// A producer id and its epoch.
type Producer = (i64, i16);
/// A member id and its generation.
type Member = (String, i32);

/// Writes one record of this size. `transaction` is the producer and the record's sequence number.
pub fn write(rig: &mut Rig, transaction: Option<(Producer, i32)>, bytes: usize) {
    use produce_request::{PartitionProduceData, TopicProduceData};
    let spec = transaction.map_or(BatchSpec::default(), |((producer_id, producer_epoch), base_sequence)| BatchSpec {
        producer_id,
        producer_epoch,
        base_sequence,
        transactional: true,
        ..Default::default()
    });
    let mut batch = BatchBuilder::new(spec);
    batch.append(rig.cluster.now.wall_ms, None, Some(&vec![b'x'; bytes]), &[]);
    let partition_data =
        vec![PartitionProduceData { records: Some(Records::Inline(batch.build().into())), ..Default::default() }];
    let topic_data = vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }];
    let transactional_id = transaction.map(|_| TRANSACTIONAL_ID.into());
    let request = ProduceRequest { transactional_id, acks: -1, timeout_ms: 500, topic_data, ..Default::default() };
    // From version 12 on, the leader adds the partition to the transaction.
    rig.ask(1, ApiKey::Produce, 12, &request);
}

pub fn start_producer(rig: &mut Rig, transaction_timeout_ms: i32) -> Producer {
    let transactional_id = Some(TRANSACTIONAL_ID.into());
    let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() };
    let attempt = |_| {
        rig.run(250);
        let answer = rig.ask(1, ApiKey::InitProducerId, 5, &request)?;
        let response = decoded::<InitProducerIdRequest<'_>>(&answer, 5).ok()?;
        (response.error_code == 0).then_some((response.producer_id, response.producer_epoch))
    };
    (0..20).find_map(attempt).expect("the coordinator gives out a producer id")
}

/// Joins the group as its only member, and takes the topic's partition.
pub fn join(rig: &mut Rig) -> Member {
    let protocol = join_group_request::JoinGroupRequestProtocol { name: "range".into(), ..Default::default() };
    let request = JoinGroupRequest {
        group_id: GROUP.into(),
        session_timeout_ms: 300_000,
        rebalance_timeout_ms: 3_000,
        protocol_type: "consumer".into(),
        protocols: vec![protocol],
        ..Default::default()
    };
    let answer = rig.ask(1, ApiKey::JoinGroup, 3, &request).expect("the coordinator answers");
    let joined = decoded::<JoinGroupRequest<'_>>(&answer, 3).expect("a valid response");
    let partitions = consumer_protocol_assignment::TopicPartition { topic: TOPIC.into(), partitions: vec![0] };
    let mut assignment = Writer::new();
    assignment.i16(0);
    ConsumerProtocolAssignment { assigned_partitions: vec![partitions], user_data: None }.encode(&mut assignment, 0);
    let assignment = sync_group_request::SyncGroupRequestAssignment {
        member_id: joined.member_id.clone(),
        assignment: assignment.finish_inline().expect("a small message").into(),
        ..Default::default()
    };
    let request = SyncGroupRequest {
        group_id: GROUP.into(),
        generation_id: joined.generation_id,
        member_id: joined.member_id.clone(),
        assignments: vec![assignment],
        ..Default::default()
    };
    rig.ask(1, ApiKey::SyncGroup, 3, &request);
    (joined.member_id.to_string(), joined.generation_id)
}

pub fn commit(rig: &mut Rig, (member, generation): &Member, committed_offset: i64) {
    use offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
    let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    let request = OffsetCommitRequest {
        group_id: GROUP.into(),
        generation_id_or_member_epoch: *generation,
        member_id: member.as_str().into(),
        topics: vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }],
        ..Default::default()
    };
    rig.ask(1, ApiKey::OffsetCommit, 8, &request);
}

pub fn fetch(rig: &mut Rig, fetch_offset: i64) {
    use fetch_request::{FetchPartition, FetchTopic};
    let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
    rig.ask(1, ApiKey::Fetch, 12, &FetchRequest { topics, ..Default::default() });
}

/// Sets a share group's start offset, which needs the share coordinator's topic.
pub fn set_share_offset(rig: &mut Rig) {
    use alter_share_group_offsets_request::AlterShareGroupOffsetsRequestTopic;
    let topic = AlterShareGroupOffsetsRequestTopic {
        topic_name: TOPIC.into(),
        partitions: vec![Default::default()],
        ..Default::default()
    };
    let request = AlterShareGroupOffsetsRequest { group_id: "queue".into(), topics: vec![topic], ..Default::default() };
    rig.ask(1, ApiKey::AlterShareGroupOffsets, 0, &request);
}

pub fn leave(rig: &mut Rig, (member, _): &Member, reason: Option<&str>, stays_connected: bool) {
    let (member_id, reason) = (member.as_str().into(), reason.map(Into::into));
    let members = vec![leave_group_request::MemberIdentity { member_id, reason, ..Default::default() }];
    let request = LeaveGroupRequest { group_id: GROUP.into(), members, ..Default::default() };
    if stays_connected {
        let conn = rig.cluster.connect(1, 0);
        rig.cluster.send_frame(1, conn, frame(ApiKey::LeaveGroup, 5, &request).split_off(4));
    } else {
        rig.ask(1, ApiKey::LeaveGroup, 5, &request);
    }
}

/// Asks for the topic's metadata on a new connection, as a client does that starts over from its bootstrap address.
pub fn look_up_topic(rig: &mut Rig) {
    let topic = metadata_request::MetadataRequestTopic { name: Some(TOPIC.into()), ..Default::default() };
    rig.ask(1, ApiKey::Metadata, 12, &MetadataRequest { topics: Some(vec![topic]), ..Default::default() });
    rig.run(1_000);
}

/// Sets the default quota of producers.
pub fn set_quota(rig: &mut Rig, bytes_per_s: f64) {
    use alter_client_quotas_request::{EntityData, EntryData, OpData};
    let entity = vec![EntityData { entity_type: "client-id".into(), entity_name: None, ..Default::default() }];
    let ops = vec![OpData { key: "producer_byte_rate".into(), value: bytes_per_s, ..Default::default() }];
    let request = AlterClientQuotasRequest {
        entries: vec![EntryData { entity, ops, ..Default::default() }],
        ..Default::default()
    };
    rig.ask(1, ApiKey::AlterClientQuotas, 1, &request);
}

/// Sets a key for all brokers.
pub fn set_broker_config(rig: &mut Rig, name: &str, value: &str) {
    use incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
    let configs = vec![AlterableConfig { name: name.into(), value: Some(value.into()), ..Default::default() }];
    let resource = AlterConfigsResource {
        resource_type: protocol::enums::config_resource_type::BROKER,
        configs,
        ..Default::default()
    };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
    rig.ask(1, ApiKey::IncrementalAlterConfigs, 1, &request);
}

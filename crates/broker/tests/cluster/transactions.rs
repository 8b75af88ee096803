//! A transactional producer against clusters whose brokers die.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use metadata::config::NodeConfig;
use protocol::api::ApiKey;
use protocol::codec::encode_all;
use protocol::error::ErrorCode;
use protocol::header::decode_response;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};
use protocol::messages::*;
use protocol::records::{BatchBuilder, BatchSpec, Batches, Compression, ControlRecordType, Scratch};
use protocol::wire::{Records, Uuid};
use protocol::{LeaderEpoch, Offset, PartitionKey};

use security::acl::{Operation, ResourceType};
use storage::Disk;
use storage::mem::MemDisk;

use super::{Cluster, properties};

const GROUP: i8 = 0;
pub(super) const TRANSACTION: i8 = 1;

pub(super) struct Producer {
    pub id: i64,
    epoch: i16,
    sequence: i32,
}

/// librdkafka waits for a departed group coordinator until one of its connections closes.
#[test]
fn a_producer_that_waits_for_a_broker_that_has_left_is_woken() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.close_reasons = Some(Vec::new());
    let producer = cluster.init("t", 60_000);
    let coordinator = cluster.coordinator(TRANSACTION, "t");
    let add = AddOffsetsToTxnRequest {
        transactional_id: "t".into(),
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        group_id: "g".into(),
        ..Default::default()
    };
    let end = EndTxnRequest {
        transactional_id: "t".into(),
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        committed: true,
        ..Default::default()
    };
    let hello = |software: &'static str| ApiVersionsRequest {
        client_software_name: software.into(),
        client_software_version: "1".into(),
        ..Default::default()
    };
    for (software, goes_on, parted) in
        [("librdkafka", true, 0), ("apache-kafka-java", false, 0), ("librdkafka", false, 1)]
    {
        cluster.clients.remove(&coordinator);
        cluster.ask(coordinator, ApiKey::ApiVersions, 3, &hello(software));
        cluster.ask(coordinator, ApiKey::AddOffsetsToTxn, 3, &add);
        if goes_on {
            cluster.ask(coordinator, ApiKey::EndTxn, 3, &end);
        }
        cluster.run(1_000);
        let close_reasons = std::mem::take(cluster.close_reasons.as_mut().expect("they are noted"));
        assert_eq!(close_reasons.len(), parted, "{software}: {close_reasons:?}");
    }
    // No follower is left, so the producer waits for this node and not for a departed one.
    cluster.clients.remove(&coordinator);
    cluster.ask(coordinator, ApiKey::ApiVersions, 3, &hello("librdkafka"));
    for other in cluster.ids().into_iter().filter(|id| *id != coordinator) {
        cluster.kill(other);
    }
    let add = AddOffsetsToTxnRequest { group_id: "another".into(), ..add };
    let conn = cluster.send(coordinator, ApiKey::AddOffsetsToTxn, 3, &add);
    cluster.run(1_500);
    assert!(cluster.answers.get(&conn).is_none_or(|answers| answers.is_empty()), "nothing can be committed");
    assert_eq!(cluster.close_reasons, Some(Vec::new()));
}

/// Clients back off for a long time after a retriable error.
#[test]
fn a_large_list_of_transactions_is_refused_while_its_client_has_used_up_the_memory_for_responses() {
    let more =
        "zwirn.memory.max.bytes=0\ntransaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n";
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, more);
    cluster.run_until_ready();
    (0..40).for_each(|number| _ = cluster.init(format!("{number:030000}").leak(), 60_000));
    let listed = [2, 1].map(|host| {
        let _unread = crate::tiered_reads::unread_responses(&mut cluster, 1, host, 50);
        let bytes = cluster.ask(1, ApiKey::ListTransactions, 1, &ListTransactionsRequest::default());
        let (_, response) = decode_response::<ListTransactionsRequest<'_>>(&bytes, 1).expect("decodes");
        (ErrorCode::from_i16(response.error_code), response.transaction_states.len())
    });
    assert_eq!(listed, [(ErrorCode::None, 40), (ErrorCode::CoordinatorLoadInProgress, 0)]);
}

#[test]
fn a_coordinator_that_is_almost_ready_refuses_nobody() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let find =
        FindCoordinatorRequest { key_type: TRANSACTION, coordinator_keys: vec!["early".into()], ..Default::default() };
    let init = InitProducerIdRequest {
        transactional_id: Some("early".into()),
        transaction_timeout_ms: 60_000,
        producer_id: -1,
        producer_epoch: -1,
        ..Default::default()
    };
    for _ in 0..2 {
        let any = cluster.ids()[0];
        let bytes = cluster.ask(any, ApiKey::FindCoordinator, 6, &find);
        let (_, found) = decode_response::<FindCoordinatorRequest<'_>>(&bytes, 6).expect("decodes");
        let coordinator = found.coordinators[0].node_id;
        assert_eq!(found.coordinators[0].error_code, 0);
        let bytes = cluster.ask(coordinator, ApiKey::InitProducerId, 5, &init);
        let (_, begun) = decode_response::<InitProducerIdRequest<'_>>(&bytes, 5).expect("decodes");
        assert_eq!(begun.error_code, 0);
        cluster.kill(coordinator);
    }
}

impl Cluster {
    pub(super) fn coordinator(&mut self, key_type: i8, key: &str) -> i32 {
        let request =
            FindCoordinatorRequest { key_type, coordinator_keys: vec![key.to_owned().into()], ..Default::default() };
        for _ in 0..200 {
            let any = self.ids()[0];
            let bytes = self.ask(any, ApiKey::FindCoordinator, 6, &request);
            let (_, response) = decode_response::<FindCoordinatorRequest<'_>>(&bytes, 6).expect("decodes");
            let found = &response.coordinators[0];
            if found.error_code == 0 && self.ids().contains(&found.node_id) {
                return found.node_id;
            }
            self.run(100);
        }
        panic!("no coordinator of {key}");
    }

    /// Repeats the request until the coordinator's response is not a retriable error.
    fn settle_with<T>(
        &mut self,
        key_type: i8,
        key: &str,
        mut ask: impl FnMut(&mut Cluster, i32) -> Result<T, ErrorCode>,
    ) -> Result<T, ErrorCode> {
        for _ in 0..200 {
            let coordinator = self.coordinator(key_type, key);
            match ask(self, coordinator) {
                Err(
                    ErrorCode::NotCoordinator
                    | ErrorCode::CoordinatorNotAvailable
                    | ErrorCode::CoordinatorLoadInProgress
                    | ErrorCode::ConcurrentTransactions,
                ) => self.run(50),
                other => return other,
            }
        }
        panic!("no answer for {key}");
    }

    pub(super) fn init(&mut self, transactional_id: &'static str, timeout_ms: i32) -> Producer {
        let request = InitProducerIdRequest {
            transactional_id: Some(transactional_id.into()),
            transaction_timeout_ms: timeout_ms,
            producer_id: -1,
            producer_epoch: -1,
            ..Default::default()
        };
        let producer = self.settle_with(TRANSACTION, transactional_id, |cluster, id| {
            let bytes = cluster.ask(id, ApiKey::InitProducerId, 5, &request);
            let (_, response) = decode_response::<InitProducerIdRequest<'_>>(&bytes, 5).expect("decodes");
            let producer = Producer { id: response.producer_id, epoch: response.producer_epoch, sequence: 0 };
            if response.error_code == 0 { Ok(producer) } else { Err(ErrorCode::from_i16(response.error_code)) }
        });
        producer.expect("a producer")
    }

    pub(super) fn write(
        &mut self,
        transactional_id: &'static str,
        producer: &mut Producer,
        topic: Uuid,
        value: &str,
    ) -> ErrorCode {
        let spec = BatchSpec {
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            base_sequence: producer.sequence,
            transactional: true,
            ..Default::default()
        };
        for _ in 0..200 {
            let leader = self.leader(topic);
            if !self.ids().contains(&leader) {
                self.run(50);
                continue;
            }
            let mut builder = BatchBuilder::new(spec);
            builder.append(self.now.wall_ms, None, Some(value.as_bytes()), &[]);
            let records = Some(Records::Inline(builder.build().into()));
            let data = PartitionProduceData { index: 0, records, ..Default::default() };
            let topic = TopicProduceData { topic_id: topic, partition_data: vec![data], ..Default::default() };
            let request = ProduceRequest {
                transactional_id: Some(transactional_id.into()),
                acks: -1,
                timeout_ms: 5_000,
                topic_data: vec![topic],
                ..Default::default()
            };
            let bytes = self.ask(leader, ApiKey::Produce, 13, &request);
            let (_, response) = decode_response::<ProduceRequest<'_>>(&bytes, 13).expect("decodes");
            match ErrorCode::from_i16(response.responses[0].partition_responses[0].error_code) {
                ErrorCode::None => {
                    producer.sequence += 1;
                    return ErrorCode::None;
                }
                ErrorCode::NotEnoughReplicas
                | ErrorCode::NotEnoughReplicasAfterAppend
                | ErrorCode::NotLeaderOrFollower
                | ErrorCode::ConcurrentTransactions => self.run(50),
                code => return code,
            }
        }
        panic!("{value} is not written");
    }

    pub(super) fn commit_offset(&mut self, transactional_id: &'static str, producer: &Producer, offset: i64) {
        self.commit_offset_of("t", transactional_id, producer, offset);
    }

    pub(super) fn commit_offset_of(
        &mut self,
        topic: &'static str,
        transactional_id: &'static str,
        producer: &Producer,
        offset: i64,
    ) {
        let partition = TxnOffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
        let topic =
            TxnOffsetCommitRequestTopic { name: topic.into(), partitions: vec![partition], ..Default::default() };
        let request = TxnOffsetCommitRequest {
            transactional_id: transactional_id.into(),
            group_id: "g".into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            generation_id: -1,
            topics: vec![topic],
            ..Default::default()
        };
        let outcome = self.settle_with(GROUP, "g", |cluster, id| {
            let bytes = cluster.ask(id, ApiKey::TxnOffsetCommit, 5, &request);
            let (_, response) = decode_response::<TxnOffsetCommitRequest<'_>>(&bytes, 5).expect("decodes");
            match response.topics[0].partitions[0].error_code {
                0 => Ok(()),
                code => Err(ErrorCode::from_i16(code)),
            }
        });
        assert_eq!(outcome, Ok(()));
    }

    /// Commits outside any transaction.
    pub(super) fn commit_plainly(
        &mut self,
        coordinator: i32,
        partition_index: i32,
        committed_offset: i64,
    ) -> ErrorCode {
        let partition = offset_commit_request::OffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            ..Default::default()
        };
        let topic = offset_commit_request::OffsetCommitRequestTopic {
            name: "t".into(),
            partitions: vec![partition],
            ..Default::default()
        };
        let request = OffsetCommitRequest { group_id: "g".into(), topics: vec![topic], ..Default::default() };
        let bytes = self.ask(coordinator, ApiKey::OffsetCommit, 9, &request);
        let (_, response) = decode_response::<OffsetCommitRequest<'_>>(&bytes, 9).expect("decodes");
        ErrorCode::from_i16(response.topics[0].partitions[0].error_code)
    }

    /// Returns the group's stable offset, or an error while a commit is pending.
    pub(super) fn stable_offset(&mut self) -> Result<i64, ErrorCode> {
        self.stable_offset_of(0)
    }

    pub(super) fn stable_offset_of(&mut self, partition: i32) -> Result<i64, ErrorCode> {
        let topic =
            OffsetFetchRequestTopics { name: "t".into(), partition_indexes: vec![partition], ..Default::default() };
        let group = OffsetFetchRequestGroup {
            group_id: "g".into(),
            member_epoch: -1,
            topics: Some(vec![topic]),
            ..Default::default()
        };
        let request = OffsetFetchRequest { groups: vec![group], require_stable: true, ..Default::default() };
        self.settle_with(GROUP, "g", |cluster, id| {
            let bytes = cluster.ask(id, ApiKey::OffsetFetch, 9, &request);
            let (_, response) = decode_response::<OffsetFetchRequest<'_>>(&bytes, 9).expect("decodes");
            let group = &response.groups[0];
            let partition = group.topics.first().map(|topic| &topic.partitions[0]);
            match (group.error_code, partition) {
                (0, Some(p)) if p.error_code == 0 => Ok(p.committed_offset),
                (0, Some(p)) => Err(ErrorCode::from_i16(p.error_code)),
                (code, _) => Err(ErrorCode::from_i16(code)),
            }
        })
    }

    pub(super) fn end(&mut self, transactional_id: &'static str, producer: &mut Producer, commit: bool) -> ErrorCode {
        let request = EndTxnRequest {
            transactional_id: transactional_id.into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            committed: commit,
            ..Default::default()
        };
        let next = self.settle_with(TRANSACTION, transactional_id, |cluster, id| {
            let bytes = cluster.ask(id, ApiKey::EndTxn, 5, &request);
            let (_, response) = decode_response::<EndTxnRequest<'_>>(&bytes, 5).expect("decodes");
            let next = Producer { id: response.producer_id, epoch: response.producer_epoch, sequence: 0 };
            if response.error_code == 0 { Ok(next) } else { Err(ErrorCode::from_i16(response.error_code)) }
        });
        match next {
            Ok(next) => {
                *producer = next;
                ErrorCode::None
            }
            Err(code) => code,
        }
    }

    /// Returns what a read_committed consumer sees after it has filtered out the aborted transactions.
    pub(super) fn committed(&mut self, topic: Uuid) -> Vec<String> {
        let leader = self.leader(topic);
        let partition = FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() };
        let topic = FetchTopic { topic_id: topic, partitions: vec![partition], ..Default::default() };
        let request = FetchRequest {
            max_wait_ms: 100,
            min_bytes: 1,
            max_bytes: 1 << 20,
            isolation_level: 1,
            session_epoch: -1,
            topics: vec![topic],
            ..Default::default()
        };
        let bytes = self.ask(leader, ApiKey::Fetch, 17, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
        let part = &response.responses[0].partitions[0];
        assert_eq!(part.error_code, 0);
        let mut aborted: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
        for t in part.aborted_transactions.iter().flatten() {
            aborted.entry(t.producer_id).or_default().push(t.first_offset);
        }
        let mut is_aborted: BTreeMap<i64, bool> = BTreeMap::new();
        let mut values = Vec::new();
        let mut scratch = Scratch::default();
        for batch in Batches::new(part.records.as_ref().map_or(&[][..], |r| r.bytes())) {
            let batch = batch.expect("a batch");
            let producer = batch.header.producer_id;
            let begins = aborted.get(&producer).is_some_and(|firsts| firsts.contains(&batch.header.base_offset.0));
            if begins {
                is_aborted.insert(producer, true);
            }
            for record in batch.records(&mut scratch).expect("records") {
                let record = record.expect("a record");
                if batch.header.is_control() {
                    let kind = ControlRecordType::parse(record.key.expect("keyed"));
                    assert!(matches!(kind, Some(ControlRecordType::Commit | ControlRecordType::Abort)));
                    is_aborted.insert(producer, false);
                } else if !is_aborted.get(&producer).copied().unwrap_or(false) {
                    values.push(String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned());
                }
            }
        }
        values
    }

    /// Runs until a read_committed consumer sees exactly these values.
    fn run_until_committed(&mut self, topic: Uuid, expected: &[&str]) {
        let mut seen = Vec::new();
        for _ in 0..200 {
            let leader = self.leader(topic);
            if self.ids().contains(&leader) {
                seen = self.committed(topic);
                if seen == expected {
                    return;
                }
            }
            self.run(50);
        }
        panic!("{seen:?} instead of {expected:?}");
    }
}

#[test]
fn committed_offsets_are_compressed_as_configured() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.create_topic(1, "t", 1, 1);
    let producer = cluster.init("x", 60_000);
    cluster.commit_offset("x", &producer, 1);
    let coordinator = cluster.coordinator(GROUP, "g");
    let path = Path::new("/data/__consumer_offsets-1/00000000000000000000.log");
    let log = cluster.members[&coordinator].disk.read(path).expect("the group's partition");
    let batch = Batches::new(&log).next().expect("an offset").expect("a batch");
    assert_eq!(batch.header.compression().expect("a codec"), Compression::Gzip);
}

/// With transaction version 1, clients add the group before FindCoordinator has created the offsets topic.
#[test]
fn a_transaction_may_name_the_first_group_of_a_cluster() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.create_topic(1, "t", 1, 3);
    let mut p = cluster.init("x", 60_000);
    let request = AddOffsetsToTxnRequest {
        transactional_id: "x".into(),
        producer_id: p.id,
        producer_epoch: p.epoch,
        group_id: "g".into(),
        ..Default::default()
    };
    let coordinator = cluster.coordinator(TRANSACTION, "x");
    let bytes = cluster.ask(coordinator, ApiKey::AddOffsetsToTxn, 3, &request);
    let (_, response) = decode_response::<AddOffsetsToTxnRequest<'_>>(&bytes, 3).expect("decodes");
    assert_eq!(response.error_code, 0);
    cluster.commit_offset("x", &p, 1);
    assert_eq!(cluster.end("x", &mut p, true), ErrorCode::None);
    cluster.run(1_000);
    assert_eq!(cluster.stable_offset(), Ok(1));
}

#[test]
fn transactions_are_all_or_nothing_whichever_broker_dies() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let mut p = cluster.init("x", 60_000);
    assert_eq!(cluster.write("x", &mut p, topic, "a"), ErrorCode::None);
    assert_eq!(cluster.committed(topic), [""; 0], "open");
    cluster.commit_offset("x", &p, 1);
    assert_eq!(cluster.stable_offset(), Err(ErrorCode::UnstableOffsetCommit));
    assert_eq!(cluster.end("x", &mut p, true), ErrorCode::None);
    cluster.run_until_committed(topic, &["a"]);
    assert_eq!(cluster.stable_offset(), Ok(1));

    assert_eq!(cluster.write("x", &mut p, topic, "b"), ErrorCode::None);
    cluster.commit_offset("x", &p, 2);
    assert_eq!(cluster.end("x", &mut p, false), ErrorCode::None);
    cluster.run_until_committed(topic, &["a"]);
    for _ in 0..100 {
        if cluster.stable_offset() == Ok(1) {
            break;
        }
        cluster.run(50);
    }
    assert_eq!(cluster.stable_offset(), Ok(1), "the abort took the offset back");

    // The coordinator dies after its decision, possibly before it has sent any marker. Then the partition's leader dies
    // with an open transaction. Both restart.
    assert_eq!(cluster.write("x", &mut p, topic, "c"), ErrorCode::None);
    cluster.commit_offset("x", &p, 3);
    assert_eq!(cluster.end("x", &mut p, true), ErrorCode::None);
    let dead = cluster.coordinator(TRANSACTION, "x");
    cluster.kill(dead);
    cluster.run_until_committed(topic, &["a", "c"]);
    cluster.start(dead);
    cluster.run_until_ready();
    cluster.run(3_000);
    assert_eq!(cluster.write("x", &mut p, topic, "d"), ErrorCode::None);
    let dead = cluster.leader(topic);
    cluster.kill(dead);
    assert_eq!(cluster.write("x", &mut p, topic, "e"), ErrorCode::None);
    assert_eq!(cluster.end("x", &mut p, true), ErrorCode::None);
    cluster.run_until_committed(topic, &["a", "c", "d", "e"]);
    assert_eq!(cluster.stable_offset(), Ok(3));
}

#[test]
fn a_fenced_producer_and_a_late_one_leave_nothing_behind() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let mut old = cluster.init("x", 60_000);
    assert_eq!(cluster.write("x", &mut old, topic, "a"), ErrorCode::None);
    let mut new = cluster.init("x", 5_000);
    assert_eq!((new.id, new.epoch), (old.id, old.epoch + 2));
    assert_eq!(cluster.write("x", &mut old, topic, "b"), ErrorCode::InvalidProducerEpoch);
    assert_eq!(cluster.end("x", &mut old, true), ErrorCode::ProducerFenced);
    assert_eq!(cluster.write("x", &mut new, topic, "c"), ErrorCode::None);
    // The producer never ends the transaction, so it is aborted at its timeout.
    cluster.run(20_000);
    assert_eq!(cluster.write("x", &mut new, topic, "d"), ErrorCode::InvalidProducerEpoch);
    let mut next = cluster.init("x", 5_000);
    assert_eq!(cluster.write("x", &mut next, topic, "e"), ErrorCode::None);
    assert_eq!(cluster.end("x", &mut next, true), ErrorCode::None);
    cluster.run_until_committed(topic, &["e"]);
}

pub(super) const SINGLE: &str =
    "offsets.topic.replication.factor=1\ntransaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n";
const SHORT: &str = "transaction.max.timeout.ms=5000\n";

impl Cluster {
    /// Restarts all nodes with additional settings. `meanwhile` runs on each stopped node's disk.
    pub(super) fn restart_with(&mut self, settings: &str, meanwhile: impl Fn(&MemDisk)) {
        self.restart_each_with(|_| settings.to_owned(), meanwhile);
    }

    fn restart_each_with(&mut self, settings: impl Fn(i32) -> String, meanwhile: impl Fn(&MemDisk)) {
        let ids = self.ids();
        ids.iter().for_each(|id| self.kill(*id));
        for id in ids {
            let text = properties(id, self.members.len() as i32, &["/data"]) + &settings(id);
            let (config, _) = NodeConfig::from_text(&text, "test.properties", &[]).expect("valid configuration");
            let member = self.members.get_mut(&id).expect("a member");
            member.config = Arc::new(config);
            meanwhile(&member.disk);
            self.start(id);
        }
        self.run_until_ready();
    }
}

#[test]
fn a_transaction_that_no_coordinator_knows_is_aborted_and_one_that_is_known_is_not() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let mut p = cluster.init("x", 600_000);
    assert_eq!(cluster.write("x", &mut p, topic, "a"), ErrorCode::None);
    // The transaction far exceeds the new maximum timeout, but its coordinator knows it.
    cluster.restart_with(SHORT, |_| {});
    cluster.run(60_000);
    assert_eq!(cluster.write("x", &mut p, topic, "b"), ErrorCode::None);
    cluster.run(60_000);
    assert_eq!(cluster.end("x", &mut p, true), ErrorCode::None);
    cluster.run_until_committed(topic, &["a", "b"]);

    // The leader has seen the whole transaction, so the log cannot have lost its marker.
    let (mut expected, off) = (vec!["a", "b"], format!("{SHORT}zwirn.transaction.orphans.abort.enable=false\n"));
    for settings in [SHORT, &off] {
        cluster.restart_with(settings, |_| {});
        cluster.run(5_000);
        let mut p = cluster.init("x", 5_000);
        assert_eq!(cluster.write("x", &mut p, topic, "c"), ErrorCode::None);
        cluster.delete_topic(1, "__transaction_state");
        cluster.run(500);
        cluster.init("y", 5_000);
        cluster.produce_somewhere(PartitionKey::new(topic, 0), "d");
        cluster.run(60_000);
        expected.extend((settings == SHORT).then_some("d"));
        assert_eq!(cluster.committed(topic), expected);
    }
    // A new leader cannot tell what has become of it.
    cluster.restart_with(SHORT, |_| {});
    cluster.run(60_000);
    assert_eq!(cluster.committed(topic), expected);
}

#[test]
fn a_transaction_that_acls_hide_from_the_brokers_is_not_aborted() {
    const AUTHORIZER: &str = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                              allow.everyone.if.no.acl.found=true\nsuper.users=User:c\n\
                              listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT\n\
                              sasl.enabled.mechanisms=PLAIN\nsasl.mechanism.controller.protocol=PLAIN\n\
                              listener.name.controller.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule \
                              required username=\"c\" password=\"s\" user_c=\"s\";\n";
    for kind in [ResourceType::Topic, ResourceType::TransactionalId] {
        let mut cluster = Cluster::new(3);
        cluster.run_until_ready();
        let topic = cluster.create_topic(1, "t", 1, 1);
        cluster.run(100);
        // The transaction outlasts the leader's maximum timeout, but not its coordinator's.
        let leader = cluster.leader(topic);
        cluster.restart_each_with(|id| [AUTHORIZER, if id == leader { SHORT } else { "" }].concat(), |_| {});
        cluster.run(5_000);
        let mut ids = ["u", "v", "w", "x", "y", "z"].into_iter();
        let id = ids.find(|id| cluster.coordinator(TRANSACTION, id) != leader).expect("another broker");
        let mut p = cluster.init(id, 600_000);
        assert_eq!(cluster.write(id, &mut p, topic, "a"), ErrorCode::None);
        let name = if kind == ResourceType::Topic { "t" } else { id };
        cluster.ask(1, ApiKey::CreateAcls, 3, &super::rights::denying(Operation::Describe, kind, name));
        cluster.run(60_000);
        // The value 1 matches any ACL.
        let all = delete_acls_request::DeleteAclsFilter {
            resource_type_filter: 1,
            pattern_type_filter: 1,
            operation: 1,
            permission_type: 1,
            resource_name_filter: None,
            principal_filter: None,
            host_filter: None,
            ..Default::default()
        };
        cluster.ask(1, ApiKey::DeleteAcls, 3, &DeleteAclsRequest { filters: vec![all], ..Default::default() });
        cluster.run(1_000);
        assert_eq!(cluster.end(id, &mut p, true), ErrorCode::None);
        cluster.run_until_committed(topic, &["a"]);
    }
}

#[test]
fn a_committed_transaction_whose_marker_is_lost_is_committed_again() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let mut p = cluster.init("x", 5_000);
    assert_eq!(cluster.write("x", &mut p, topic, "a"), ErrorCode::None);
    assert_eq!(cluster.end("x", &mut p, true), ErrorCode::None);
    cluster.run_until_committed(topic, &["a"]);
    cluster.restart_with(SHORT, |disk| {
        let path = Path::new("/data/t-0/00000000000000000000.log");
        let log = disk.read(path).expect("it exists");
        disk.put(path, Batches::new(&log).next().expect("the record").expect("a batch").bytes);
    });
    cluster.run(2_000);
    assert_eq!(cluster.committed(topic), [""; 0]);
    cluster.run(60_000);
    assert_eq!(cluster.committed(topic), ["a"]);
}

#[test]
fn a_transaction_in_the_last_epoch_times_out_under_a_new_coordinator() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 3);
    cluster.run(100);
    let id = cluster.init("x", 5_000).id;
    let key = TransactionLogKey { transactional_id: "x".into() };
    let value = TransactionLogValue {
        producer_id: id,
        producer_epoch: i16::MAX - 1,
        transaction_timeout_ms: 5_000,
        ..Default::default()
    };
    let versioned = |bytes: Result<Vec<u8>, _>| [vec![0, 0], bytes.expect("encodes")].concat();
    let mut record = BatchBuilder::new(BatchSpec {
        base_offset: Offset(1),
        partition_leader_epoch: LeaderEpoch(0),
        ..Default::default()
    });
    record.append(0, Some(&versioned(encode_all(&key, 0))), Some(&versioned(encode_all(&value, 0))), &[]);
    let record = record.build();
    cluster.restart_with("", |disk| {
        let path = format!("/data/__transaction_state-{}/00000000000000000000.log", coordinator::partition_of("x", 3));
        disk.put(&path, &[disk.read(Path::new(&path)).expect("it exists"), record.clone()].concat());
    });
    assert_eq!(cluster.write("x", &mut Producer { id, epoch: i16::MAX - 1, sequence: 0 }, topic, "a"), ErrorCode::None);
    cluster.restart_with("", |_| {});
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "b");
    cluster.run(40_000);
    assert_eq!(cluster.committed(topic), ["b"]);
}

#[test]
fn a_coordinator_below_min_insync_replicas_refuses_commits_and_answers_reads() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let offsets = cluster.create_topic_with(1, "__consumer_offsets", 1, 3, &[("min.insync.replicas", "3")]);
    cluster.create_topic(1, "t", 1, 3);
    let commit = |cluster: &mut Cluster, offset| cluster.commit_plainly(cluster.leader(offsets), 0, offset);
    cluster.run(1_000);
    assert_eq!(commit(&mut cluster, 10), ErrorCode::None);
    let follower = cluster.partition(offsets, 0).replicas[1];
    cluster.kill(follower);
    // The first commit stays in the log, above the high watermark.
    assert_eq!([20, 30].map(|offset| commit(&mut cluster, offset)), [ErrorCode::CoordinatorNotAvailable; 2]);
    assert_eq!(cluster.stable_offset(), Ok(10));
    // The successor cannot know which commits were acknowledged, so it answers with the last one.
    let first = cluster.leader(offsets);
    cluster.restart_changed(&[first], |_, _| {});
    cluster.run(15_000);
    assert_eq!((cluster.stable_offset(), commit(&mut cluster, 30)), (Ok(20), ErrorCode::CoordinatorNotAvailable));
    cluster.start(follower);
    cluster.run(5_000);
    assert_eq!((cluster.stable_offset(), commit(&mut cluster, 40)), (Ok(20), ErrorCode::None));

    // A successor that finds the tombstone above its high watermark must not acknowledge the retry of a deletion.
    let partitions = vec![offset_delete_request::OffsetDeleteRequestPartition::default()];
    let topics = vec![offset_delete_request::OffsetDeleteRequestTopic { name: "t".into(), partitions }];
    let request = OffsetDeleteRequest { group_id: "g".into(), topics };
    let first = cluster.leader(offsets);
    let follower = first % 3 + 1;
    cluster.kill(follower);
    cluster.run(15_000);
    cluster.send(first, ApiKey::OffsetDelete, 0, &request);
    cluster.run(100);
    cluster.restart_changed(&[first], |_, _| {});
    cluster.run(15_000);
    let retry = cluster.send(cluster.leader(offsets), ApiKey::OffsetDelete, 0, &request);
    cluster.run(1_000);
    let is_answered = |c: &mut Cluster| c.answers.get(&retry).is_some_and(|answers| !answers.is_empty());
    assert!(!is_answered(&mut cluster));
    cluster.start(follower);
    cluster.run_until("the deletion is answered", is_answered);
}

#[test]
fn the_offsets_of_a_deleted_topic_do_not_apply_to_a_new_one() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let offsets = cluster.create_topic(1, "__consumer_offsets", 1, 1);
    cluster.create_topic(1, "t", 1, 3);
    let mut producer = cluster.init("x", 60_000);
    cluster.commit_offset("x", &producer, 100);
    assert_eq!(cluster.end("x", &mut producer, true), ErrorCode::None);
    cluster.run(1_000);
    assert_eq!(cluster.stable_offset(), Ok(100));
    let coordinator = cluster.leader(offsets);
    cluster.kill(coordinator);
    cluster.run(5_000);
    let other = cluster.ids()[0];
    cluster.delete_topic(other, "t");
    cluster.create_topic(other, "t", 1, 1);
    cluster.start(coordinator);
    cluster.run(5_000);
    assert_eq!(cluster.stable_offset(), Ok(-1));
}

#[test]
fn a_group_with_too_many_offsets_in_open_transactions_waits_until_one_ends() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, "zwirn.request.max.elements=10000");
    cluster.run_until_ready();
    let offsets = cluster.create_topic(1, "__consumer_offsets", 1, 1);
    cluster.create_topic(1, "t", 1_000, 1);
    let ids = (0..101).map(|number| &*number.to_string().leak());
    let mut producers = Vec::from_iter(ids.map(|id| (id, cluster.init(id, 60_000))));
    let coordinator = cluster.leader(offsets);
    let commit =
        |cluster: &mut Cluster, (id, producer): &(&'static str, Producer), (group, count): (&'static str, i32)| {
            let partition = |partition_index| TxnOffsetCommitRequestPartition { partition_index, ..Default::default() };
            let partitions = (0..count).map(partition).collect();
            let request = TxnOffsetCommitRequest {
                transactional_id: (*id).into(),
                group_id: group.into(),
                producer_id: producer.id,
                producer_epoch: producer.epoch,
                generation_id: -1,
                topics: vec![TxnOffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }],
                ..Default::default()
            };
            let bytes = cluster.ask(coordinator, ApiKey::TxnOffsetCommit, 5, &request);
            let (_, response) = decode_response::<TxnOffsetCommitRequest<'_>>(&bytes, 5).expect("decodes");
            ErrorCode::from_i16(response.topics[0].partitions[0].error_code)
        };
    for (offsets, admitted) in [(("wide", 1_000), 13), (("narrow", 1), 100)] {
        assert!(
            producers[..admitted].iter().all(|producer| commit(&mut cluster, producer, offsets) == ErrorCode::None)
        );
        assert_eq!(commit(&mut cluster, &producers[admitted], offsets), ErrorCode::CoordinatorLoadInProgress);
        assert_eq!(commit(&mut cluster, &producers[admitted], ("other", 1)), ErrorCode::None);
        assert_eq!(cluster.end("0", &mut producers[0].1, true), ErrorCode::None);
        cluster.run(1_000);
        assert_eq!(commit(&mut cluster, &producers[admitted], offsets), ErrorCode::None);
    }
}

#[test]
fn a_client_has_few_verifications_of_closed_connections() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic_on(&[1], "t");
    let name = ["a", "b", "c"].into_iter().find(|name| cluster.coordinator(TRANSACTION, name) != 1).unwrap();
    let coordinator = cluster.coordinator(TRANSACTION, name);
    let mut producer = cluster.init(name, 60_000);
    cluster.paused.insert(coordinator);
    let spec =
        BatchSpec { producer_id: 777, producer_epoch: 0, base_sequence: 0, transactional: true, ..Default::default() };
    let mut builder = BatchBuilder::new(spec);
    builder.append(-1, None, None, &[]);
    let batch = [builder.build()];
    let request = ProduceRequest { transactional_id: Some(name.into()), ..super::limits::producing(topic, &batch) };
    let mut is_refused = |host| {
        cluster.reconnect_from(host);
        let conn = cluster.send(1, ApiKey::Produce, 13, &request);
        cluster.settle();
        cluster.close(conn);
        cluster.has_answer(conn)
    };
    let accepted = (0..300).take_while(|_| !is_refused(1)).count();
    assert!((200..300).contains(&accepted), "{accepted}");
    assert!(!is_refused(2));
    cluster.resume(coordinator);
    cluster.run(1_000);
    cluster.reconnect_from(1);
    assert_eq!(cluster.write(name, &mut producer, topic, "later"), ErrorCode::None);
}

//! The requests of a consumer and of a group's administrator.

use std::collections::BTreeSet;
use std::fmt;

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::records::{Batches, ControlRecordType, Scratch};

use crate::client::decoded;
use crate::durability::rig::{Rig, TOPIC};

/// A response holds a few batches, so fetches also begin inside segments and inside transactions.
const FETCH_BYTES: i32 = 900;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub offset: i64,
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    ReadUncommitted = 0,
    ReadCommitted = 1,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientError {
    Code(ErrorCode),
    Timeout,
    /// The broker sent a batch that does not parse or fails its checksum.
    DamagedBatch,
    /// The response has no error and no batch that advances the position.
    NoProgress {
        high_watermark: i64,
        last_stable_offset: i64,
    },
}

impl ClientError {
    pub fn is_retriable(self) -> bool {
        match self {
            ClientError::Code(code) => code.is_retriable(),
            ClientError::DamagedBatch => false,
            ClientError::Timeout | ClientError::NoProgress { .. } => true,
        }
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientError::Code(code) => f.write_str(code.name()),
            ClientError::Timeout => f.write_str("no response"),
            ClientError::DamagedBatch => f.write_str("a damaged batch"),
            ClientError::NoProgress { high_watermark, last_stable_offset } => {
                write!(f, "no records (high watermark {high_watermark}, last stable offset {last_stable_offset})")
            }
        }
    }
}

fn accept(code: i16) -> Result<(), ClientError> {
    if code == 0 { Ok(()) } else { Err(ClientError::Code(ErrorCode::from_i16(code))) }
}

pub fn log_start(rig: &mut Rig, broker: i32, topic: &str) -> Result<i64, ClientError> {
    use list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
    let partitions = vec![ListOffsetsPartition { timestamp: -2, current_leader_epoch: -1, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: topic.into(), partitions, ..Default::default() }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    let answer = rig.ask(broker, ApiKey::ListOffsets, 7, &request).ok_or(ClientError::Timeout)?;
    let response = decoded::<ListOffsetsRequest<'_>>(&answer, 7).expect("a valid response");
    let part = &response.topics[0].partitions[0];
    accept(part.error_code).map(|()| part.offset)
}

/// Fetches once, appends the records that a Java consumer would return, and returns its next position.
pub fn poll(
    rig: &mut Rig,
    (broker, topic): (i32, &str),
    (position, isolation): (i64, Isolation),
    records: &mut Vec<Record>,
) -> Result<i64, ClientError> {
    use fetch_request::{FetchPartition, FetchTopic};
    let part = FetchPartition { fetch_offset: position, partition_max_bytes: FETCH_BYTES, ..Default::default() };
    let topics = vec![FetchTopic { topic: topic.into(), partitions: vec![part], ..Default::default() }];
    let isolation_level = isolation as i8;
    let request = FetchRequest { max_bytes: 1 << 20, session_epoch: -1, isolation_level, topics, ..Default::default() };
    let answer = rig.ask(broker, ApiKey::Fetch, 12, &request).ok_or(ClientError::Timeout)?;
    let response = decoded::<FetchRequest<'_>>(&answer, 12).expect("a valid response");
    accept(response.error_code)?;
    let part = &response.responses[0].partitions[0];
    accept(part.error_code)?;
    let aborted = part.aborted_transactions.iter().flatten().filter(|_| isolation == Isolation::ReadCommitted);
    let mut aborted: BTreeSet<(i64, i64)> = aborted.map(|txn| (txn.first_offset, txn.producer_id)).collect();
    let (mut aborting, mut next, mut scratch) = (BTreeSet::new(), position, Scratch::default());
    for batch in Batches::new(part.records.as_ref().map_or(&[][..], |records| records.bytes())) {
        let batch = match batch {
            // The size limit may cut the last batch.
            Err(protocol::records::RecordError::Incomplete) => break,
            batch => batch.ok().filter(|batch| batch.verify_crc().is_ok()).ok_or(ClientError::DamagedBatch)?,
        };
        let header = batch.header;
        let begun = aborted.extract_if(.., |(first_offset, _)| *first_offset <= header.last_offset().0);
        aborting.extend(begun.map(|(_, producer)| producer));
        for record in batch.records(&mut scratch).map_err(|_| ClientError::DamagedBatch)? {
            let record = record.map_err(|_| ClientError::DamagedBatch)?;
            if header.is_control() {
                if record.key.and_then(ControlRecordType::parse) == Some(ControlRecordType::Abort) {
                    aborting.remove(&header.producer_id);
                }
            } else if record.offset.0 >= next && !(header.is_transactional() && aborting.contains(&header.producer_id))
            {
                let (key, value) = (record.key.unwrap_or_default().to_vec(), record.value.map(<[u8]>::to_vec));
                records.push(Record { offset: record.offset.0, key, value });
            }
        }
        next = next.max(header.next_offset().0);
    }
    let (high_watermark, last_stable_offset) = (part.high_watermark, part.last_stable_offset);
    if next > position { Ok(next) } else { Err(ClientError::NoProgress { high_watermark, last_stable_offset }) }
}

pub fn commit_offset(rig: &mut Rig, broker: i32, group: &str, committed_offset: i64) -> Result<(), ClientError> {
    use offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
    // The metadata makes the batch about as large as those of the other logs.
    let metadata = "m".repeat(90);
    let committed_metadata = Some(metadata.as_str().into());
    let partitions = vec![OffsetCommitRequestPartition { committed_offset, committed_metadata, ..Default::default() }];
    let request = OffsetCommitRequest {
        group_id: group.into(),
        generation_id_or_member_epoch: -1,
        topics: vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }],
        ..Default::default()
    };
    let answer = rig.ask(broker, ApiKey::OffsetCommit, 8, &request).ok_or(ClientError::Timeout)?;
    accept(decoded::<OffsetCommitRequest<'_>>(&answer, 8).expect("a valid response").topics[0].partitions[0].error_code)
}

pub fn delete_group(rig: &mut Rig, broker: i32, group: &str) -> Result<(), ClientError> {
    let request = DeleteGroupsRequest { groups_names: vec![group.into()], ..Default::default() };
    let answer = rig.ask(broker, ApiKey::DeleteGroups, 2, &request).ok_or(ClientError::Timeout)?;
    accept(decoded::<DeleteGroupsRequest<'_>>(&answer, 2).expect("a valid response").results[0].error_code)
}

/// Returns the committed offset of each group, in the order of `groups`.
pub fn fetch_offsets(rig: &mut Rig, broker: i32, groups: &[&str]) -> Result<Vec<Option<i64>>, ClientError> {
    use offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
    let topic = OffsetFetchRequestTopics { name: TOPIC.into(), partition_indexes: vec![0], ..Default::default() };
    let entries = groups.iter().map(|group| OffsetFetchRequestGroup {
        group_id: (*group).into(),
        topics: Some(vec![topic.clone()]),
        ..Default::default()
    });
    let request = OffsetFetchRequest { groups: entries.collect(), ..Default::default() };
    let answer = rig.ask(broker, ApiKey::OffsetFetch, 8, &request).ok_or(ClientError::Timeout)?;
    let response = decoded::<OffsetFetchRequest<'_>>(&answer, 8).expect("a valid response");
    let offset_of = |name: &&str| {
        let group = response.groups.iter().find(|group| &*group.group_id == *name).expect("each group has an answer");
        accept(group.error_code)?;
        let part = &group.topics[0].partitions[0];
        accept(part.error_code).map(|()| Some(part.committed_offset).filter(|offset| *offset >= 0))
    };
    groups.iter().map(offset_of).collect()
}

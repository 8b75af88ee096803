//! The quorum's control records: leader changes, voter sets, and the header and footer of a snapshot.

use std::io;

use protocol::codec::{Decode, Message, decode_all, encode_all};
use protocol::messages::{
    KRaftVersionRecord, LeaderChangeMessage, SnapshotFooterRecord, SnapshotHeaderRecord, VotersRecord,
    leader_change_message, voters_record,
};
use protocol::records::{Batch, BatchBuilder, BatchSpec, Batches, ControlRecordType, Scratch, control_key};
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset};

use crate::lineage::Lineage;
use crate::records::damaged;
use crate::snapshot;
use crate::types::{Endpoint, Endpoints, KRaftVersions, OffsetAndEpoch, ReplicaKey};
use crate::voters::{Voter, VoterHistory, VoterSet};

/// Kafka writes LeaderChange in version 0, though the schema has 1.
const VERSION: i16 = 0;
/// This field of a snapshot's header repeats the file's name, which no checksum covers. Apache Kafka ignores it.
const FILE_NAME_TAG: u32 = 0x5a5a;

#[derive(Clone, Debug, PartialEq)]
pub struct ControlRecord {
    kind: ControlRecordType,
    value: Vec<u8>,
}

impl ControlRecord {
    pub(crate) fn new<M: Message>(kind: ControlRecordType, message: &M) -> Self {
        let value = encode_all(message, VERSION).expect("our control records fit version 0");
        Self { kind, value }
    }

    pub fn leader_change(leader: NodeId, voters: &[NodeId], granting: &[NodeId]) -> Self {
        let list = |ids: &[NodeId]| {
            let voter = |id: &NodeId| leader_change_message::Voter { voter_id: id.0, ..Default::default() };
            ids.iter().map(voter).collect()
        };
        let message = LeaderChangeMessage {
            version: VERSION,
            leader_id: leader.0,
            voters: list(voters),
            granting_voters: list(granting),
            ..Default::default()
        };
        Self::new(ControlRecordType::LeaderChange, &message)
    }

    pub fn kraft_version(level: i16) -> Self {
        let message = KRaftVersionRecord { version: VERSION, kraft_version: level, ..Default::default() };
        Self::new(ControlRecordType::KRaftVersion, &message)
    }

    pub fn voters(voters: &VoterSet) -> Self {
        Self::new(ControlRecordType::KRaftVoters, &to_record(voters))
    }

    pub fn snapshot_header(id: OffsetAndEpoch, last_contained_log_timestamp: i64, lineage: &Lineage) -> Self {
        let unknown_tags = lineage.to_tags(false).and(FILE_NAME_TAG, snapshot::file_name(id).as_bytes());
        Self::new(
            ControlRecordType::SnapshotHeader,
            &SnapshotHeaderRecord { version: VERSION, last_contained_log_timestamp, unknown_tags },
        )
    }

    pub fn snapshot_footer() -> Self {
        let message = SnapshotFooterRecord { version: VERSION, ..Default::default() };
        Self::new(ControlRecordType::SnapshotFooter, &message)
    }
}

/// Encodes `records` as one control batch.
pub fn batch(base_offset: Offset, epoch: LeaderEpoch, records: &[ControlRecord], now: Now) -> Vec<u8> {
    let spec = BatchSpec { base_offset, partition_leader_epoch: epoch, control: true, ..Default::default() };
    let mut builder = BatchBuilder::new(spec);
    for record in records {
        builder.append(now.wall_ms, Some(&control_key(record.kind)), Some(&record.value), &[]);
    }
    builder.build()
}

fn to_record(voters: &VoterSet) -> VotersRecord<'static> {
    let endpoint = |(name, endpoint): (&str, &Endpoint)| voters_record::Endpoint {
        name: name.to_owned().into(),
        host: endpoint.host.clone().into(),
        port: endpoint.port,
        ..Default::default()
    };
    let voter = |voter: &Voter| voters_record::Voter {
        voter_id: voter.key.id.0,
        voter_directory_id: voter.key.directory_or_zero(),
        endpoints: voter.endpoints.iter().map(endpoint).collect(),
        kraft_version_feature: voters_record::KRaftVersionFeature {
            min_supported_version: voter.kraft_versions.min,
            max_supported_version: voter.kraft_versions.max,
            ..Default::default()
        },
        ..Default::default()
    };
    VotersRecord { version: VERSION, voters: voters.iter().map(voter).collect(), ..Default::default() }
}

fn from_record(record: &VotersRecord<'_>) -> VoterSet {
    VoterSet::new(record.voters.iter().map(|voter| {
        let mut endpoints = Endpoints::default();
        for endpoint in &voter.endpoints {
            endpoints.insert(&endpoint.name, Endpoint::new(endpoint.host.clone(), endpoint.port));
        }
        let feature = &voter.kraft_version_feature;
        Voter {
            key: ReplicaKey::new(NodeId(voter.voter_id), voter.voter_directory_id),
            endpoints,
            kraft_versions: KRaftVersions { min: feature.min_supported_version, max: feature.max_supported_version },
        }
    }))
}

/// The value of a control record starts with its version.
fn decode<'a, M: Decode<'a>>(value: &'a [u8]) -> io::Result<M> {
    let version = value.first_chunk::<2>().map_or(VERSION, |bytes| i16::from_be_bytes(*bytes));
    decode_all(value, version).map_err(damaged)
}

/// Applies the control batches in `bytes` to `history`. For a snapshot, `at` is the offset assigned to all its records.
pub fn replay(bytes: &[u8], at: Option<Offset>, history: &mut VoterHistory) -> io::Result<()> {
    let mut scratch = Scratch::default();
    for batch in Batches::new(bytes) {
        let batch = batch.map_err(damaged)?;
        if batch.header.is_control() {
            replay_batch(&batch, at, history, &mut scratch)?;
        }
    }
    Ok(())
}

fn replay_batch(
    batch: &Batch<'_>,
    at: Option<Offset>,
    history: &mut VoterHistory,
    scratch: &mut Scratch,
) -> io::Result<()> {
    batch.verify_crc().map_err(damaged)?;
    for record in batch.records(scratch).map_err(damaged)? {
        let record = record.map_err(damaged)?;
        let offset = at.unwrap_or(record.offset);
        let value = record.value.unwrap_or_default();
        match ControlRecordType::parse(record.key.unwrap_or_default()) {
            Some(ControlRecordType::KRaftVoters) => {
                let voters = from_record(&decode(value)?);
                tracing::info!(offset = offset.0, %voters, "the quorum's voters");
                history.add_voters(offset, voters);
            }
            Some(ControlRecordType::KRaftVersion) => {
                let record: KRaftVersionRecord = decode(value)?;
                tracing::info!(offset = offset.0, version = record.kraft_version, "kraft.version");
                history.add_kraft_version(offset, record.kraft_version);
            }
            _ => {}
        }
    }
    Ok(())
}

pub fn is_snapshot_footer(batch: &Batch<'_>) -> bool {
    let mut scratch = Scratch::default();
    let last = batch.records(&mut scratch).into_iter().flatten().map_while(Result::ok).last();
    batch.header.is_control()
        && last.and_then(|record| ControlRecordType::parse(record.key?)) == Some(ControlRecordType::SnapshotFooter)
}

/// Returns the timestamp in a snapshot's header record.
pub fn snapshot_timestamp(snapshot: &[u8]) -> io::Result<i64> {
    Ok(snapshot_header(snapshot)?.last_contained_log_timestamp)
}

/// The name under which a snapshot was written, if its header has one.
pub fn snapshot_file_name(snapshot: &[u8]) -> Option<String> {
    let tags = snapshot_header(snapshot).ok()?.unknown_tags;
    tags.get(FILE_NAME_TAG).map(|name| String::from_utf8_lossy(name).into_owned())
}

pub fn snapshot_lineage(snapshot: &[u8]) -> Lineage {
    Lineage::from_tags(&snapshot_header(snapshot).unwrap_or_default().unknown_tags)
}

/// Whether a control batch begins the epoch of a quorum's only voter.
pub fn is_self_election(batch: &Batch<'_>) -> bool {
    let mut scratch = Scratch::default();
    let Ok(Some(Ok(first))) = batch.records(&mut scratch).map(|mut records| records.next()) else { return false };
    ControlRecordType::parse(first.key.unwrap_or_default()) == Some(ControlRecordType::LeaderChange)
        && decode::<LeaderChangeMessage>(first.value.unwrap_or_default()).is_ok_and(|change| change.voters.len() == 1)
}

fn snapshot_header(snapshot: &[u8]) -> io::Result<SnapshotHeaderRecord> {
    let batch = Batch::parse(snapshot).map_err(damaged)?;
    batch.verify_crc().map_err(damaged)?;
    let mut scratch = Scratch::default();
    let first = batch.records(&mut scratch).map_err(damaged)?.next();
    let not_a_snapshot =
        || io::Error::new(io::ErrorKind::InvalidData, "the snapshot does not start with a header record");
    let first = first.ok_or_else(not_a_snapshot)?.map_err(damaged)?;
    if ControlRecordType::parse(first.key.unwrap_or_default()) != Some(ControlRecordType::SnapshotHeader) {
        return Err(not_a_snapshot());
    }
    decode(first.value.unwrap_or_default())
}

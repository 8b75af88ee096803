//! Encodes the snapshots that formatting writes. Snapshot 0-0 has the initial voters (KIP-853) and, since Kafka 4.4, the
//! first metadata records (KIP-1170). Older releases read those records from `bootstrap.checkpoint`. The bytes equal Kafka's.

use protocol::codec::encode_all;
use protocol::messages::voters_record::{Endpoint, KRaftVersionFeature, Voter as VoterRecord};
use protocol::messages::{
    FeatureLevelRecord, KRaftVersionRecord, MetadataRecord, SnapshotFooterRecord, SnapshotHeaderRecord,
    UserScramCredentialRecord, VotersRecord,
};
use protocol::records::{BatchBuilder, BatchSpec, ControlRecordType, control_key};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};

pub const BOOTSTRAP_CHECKPOINT: &str = "bootstrap.checkpoint";
pub const FIRST_SNAPSHOT: &str = "00000000000000000000-0000000000.checkpoint";
pub const METADATA_DIR: &str = "__cluster_metadata-0";

/// A voter of the initial quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    pub id: i32,
    pub host: String,
    pub port: u16,
    pub directory_id: Uuid,
}

impl Voter {
    /// `id@host:port:directory-id`, the host in brackets if it has colons.
    pub fn parse(text: &str) -> Result<Voter, String> {
        let bad =
            |what: &str| format!("--initial-controllers: {what} in '{text}' (expected id@host:port:directory-id)");
        let (id, rest) = text.trim().split_once('@').ok_or_else(|| bad("no @"))?;
        let id: i32 = id.parse().ok().filter(|id| *id >= 0).ok_or_else(|| bad("no node id before the @"))?;
        let (host, rest) = match rest.strip_prefix('[') {
            Some(bracketed) => bracketed.split_once("]:").ok_or_else(|| bad("no ] and port behind the host"))?,
            None => rest.split_once(':').ok_or_else(|| bad("no port"))?,
        };
        let (port, directory) = rest.split_once(':').ok_or_else(|| bad("no directory id"))?;
        let port: u16 = port.parse().map_err(|_| bad("no valid port"))?;
        let directory_id = Uuid::parse(directory).ok_or_else(|| bad("no valid directory id"))?;
        if host.is_empty() {
            return Err(bad("no host"));
        }
        Ok(Voter { id, host: host.to_owned(), port, directory_id })
    }
}

/// Appends batches with consecutive offsets.
struct SnapshotWriter {
    bytes: Vec<u8>,
    next: i64,
}

impl SnapshotWriter {
    fn batch(&mut self, at_ms: i64, control: bool, records: &[(Option<[u8; 4]>, Vec<u8>)]) {
        let spec = BatchSpec {
            base_offset: Offset(self.next),
            partition_leader_epoch: LeaderEpoch::ZERO,
            control,
            ..Default::default()
        };
        let mut builder = BatchBuilder::new(spec);
        for (key, value) in records {
            builder.append(at_ms, key.as_ref().map(|key| key.as_slice()), Some(value), &[]);
        }
        self.next += records.len() as i64;
        self.bytes.extend(builder.build());
    }
}

fn header(last_contained_log_timestamp: i64) -> (Option<[u8; 4]>, Vec<u8>) {
    let record = SnapshotHeaderRecord { version: 0, last_contained_log_timestamp, ..Default::default() };
    (Some(control_key(ControlRecordType::SnapshotHeader)), encode_all(&record, 0).expect("a few fixed fields"))
}

fn footer() -> (Option<[u8; 4]>, Vec<u8>) {
    let record = SnapshotFooterRecord::default();
    (Some(control_key(ControlRecordType::SnapshotFooter)), encode_all(&record, 0).expect("a few fixed fields"))
}

/// Returns the log's first records: the feature levels and the SCRAM credentials.
pub fn first_records(features: &[(String, i16)], scram: &[UserScramCredentialRecord<'static>]) -> Vec<Vec<u8>> {
    let features = features.iter().map(|(name, level)| {
        MetadataRecord::FeatureLevel(FeatureLevelRecord {
            name: name.as_str().into(),
            feature_level: *level,
            ..Default::default()
        })
    });
    features
        .chain(scram.iter().cloned().map(MetadataRecord::UserScramCredential))
        .map(|record| record.encode(0).expect("a command line is no longer than the protocol's strings"))
        .collect()
}

/// The content of a snapshot at offset 0.
#[derive(Default)]
pub struct FirstSnapshot<'a> {
    pub last_contained_log_timestamp: i64,
    /// Level 0 has no record.
    pub kraft_version: i16,
    /// The initial voters, and the name of their listener.
    pub voters: Option<(&'a [Voter], &'a str)>,
    pub records: &'a [Vec<u8>],
}

impl FirstSnapshot<'_> {
    /// Encodes a batch with the header and the quorum's records, one with the metadata records if there are any, and the
    /// footer. `at_ms` holds the timestamps of these batches.
    pub fn encode(&self, at_ms: [i64; 3]) -> Vec<u8> {
        let mut control = vec![header(self.last_contained_log_timestamp)];
        if self.kraft_version > 0 {
            let version = KRaftVersionRecord { version: 0, kraft_version: self.kraft_version, ..Default::default() };
            let value = encode_all(&version, 0).expect("a few fixed fields");
            control.push((Some(control_key(ControlRecordType::KRaftVersion)), value));
        }
        if let Some((voters, listener)) = self.voters {
            let value = encode_all(&voters_record(voters, listener), 0).expect("host names are short");
            control.push((Some(control_key(ControlRecordType::KRaftVoters)), value));
        }
        let mut writer = SnapshotWriter { bytes: Vec::new(), next: 0 };
        writer.batch(at_ms[0], true, &control);
        if !self.records.is_empty() {
            let records: Vec<_> = self.records.iter().map(|value| (None, value.clone())).collect();
            writer.batch(at_ms[1], false, &records);
        }
        writer.batch(at_ms[2], true, &[footer()]);
        writer.bytes
    }
}

fn voters_record<'a>(voters: &'a [Voter], listener: &'a str) -> VotersRecord<'a> {
    let mut sorted: Vec<&Voter> = voters.iter().collect();
    sorted.sort_by_key(|voter| voter.id);
    let record = |voter: &'a Voter| VoterRecord {
        voter_id: voter.id,
        voter_directory_id: voter.directory_id,
        endpoints: vec![Endpoint {
            name: listener.into(),
            host: voter.host.as_str().into(),
            port: voter.port,
            ..Default::default()
        }],
        kraft_version_feature: KRaftVersionFeature {
            min_supported_version: 0,
            max_supported_version: 1,
            ..Default::default()
        },
        ..Default::default()
    };
    VotersRecord { version: 0, voters: sorted.into_iter().map(record).collect(), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use metadata::MetadataVersion;
    use protocol::records::Batches;

    use super::super::features::defaults;
    use super::*;

    macro_rules! golden {
        ($name:literal) => {
            ($name, include_bytes!(concat!("../../tests/golden/", $name, ".checkpoint")).as_slice())
        };
    }

    /// Apache Kafka 4.3.1 wrote the first two files, and 4.4.0 the others.
    #[test]
    fn snapshots_equal_the_recorded_ones() {
        let voter = |directory: &str| [Voter::parse(&format!("1@127.0.0.1:19344:{directory}")).unwrap()];
        let (old_voter, new_voter) = (voter("l80hAY-KTYqBP5SK69UEbQ"), voter("gkzGxzv2TMmyE4KcCi1v5A"));
        let [old, new] = [30, 33].map(|level| first_records(&defaults(MetadataVersion(level)), &[]));
        for ((name, recorded), last_contained_log_timestamp, kraft_version, voters, records) in [
            (golden!("bootstrap"), 0, 0, None, &old[..]),
            (golden!("first-voters"), 1_795_410_480_686, 1, Some(&old_voter), &[]),
            (golden!("first-snapshot-static"), 1_798_250_554_670, 0, None, &new),
            (golden!("first-snapshot-standalone"), 1_798_251_050_972, 1, Some(&new_voter), &new),
            (golden!("first-snapshot-observer"), 1_798_251_052_922, 1, None, &new),
        ] {
            let times: Vec<i64> = Batches::new(recorded).map(|batch| batch.unwrap().header.base_timestamp).collect();
            let voters = voters.map(|voters| (&voters[..], "CONTROLLER"));
            let snapshot = FirstSnapshot { last_contained_log_timestamp, kraft_version, voters, records };
            assert_eq!(snapshot.encode([times[0], times[1], times[times.len() - 1]]), recorded, "{name}");
        }
    }

    #[test]
    fn voters_that_are_none() {
        assert_eq!(Voter::parse("1@[::1]:9093:l80hAY-KTYqBP5SK69UEbQ").unwrap().host, "::1");
        for bad in ["1", "x@h:1:l80hAY-KTYqBP5SK69UEbQ", "1@h", "1@h:1", "1@h:1:x", "-1@h:1:l80hAY-KTYqBP5SK69UEbQ"] {
            assert!(Voter::parse(bad).is_err(), "{bad}");
        }
    }
}

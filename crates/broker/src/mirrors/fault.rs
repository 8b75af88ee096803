//! The reasons for which a partition is not being copied, each with its remedy.

use metadata::MetadataImage;
use protocol::error::ErrorCode;
use protocol::{Offset, PartitionKey};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The fault usually ends by itself.
    Transient(&'static str),
    Refused(ErrorCode),
    TopicMissing,
    TopicReplaced,
    Loop,
    /// The source lacks the copy's records from this offset on.
    Diverged(Offset),
    /// The same, but a truncation would not bring back the values that the copy's cleaner has dropped.
    DivergedAndCleaned(Offset),
    Shorter,
    OtherRecords,
    /// The source's log starts at this offset, beyond the copy's end.
    Overtaken(Offset),
    MissedTombstones,
    /// The same within a transaction. Without its marker, the producer's next one would decide its outcome.
    MissedMarkers,
    BadBatch(String),
}

impl Fault {
    pub fn of_code(code: ErrorCode) -> Fault {
        use ErrorCode::*;
        match code {
            NotLeaderOrFollower
            | LeaderNotAvailable
            | FencedLeaderEpoch
            | UnknownLeaderEpoch
            | UnknownTopicOrPartition
            | UnknownTopicId
            | InconsistentTopicId
            | OffsetNotAvailable
            | ReplicaNotAvailable
            | KafkaStorageError => {
                Fault::Transient("the source's partition has no leader that can read its disk or remote store")
            }
            code => Fault::Refused(code),
        }
    }

    pub fn is_transient(&self) -> bool {
        matches!(self, Fault::Transient(_))
    }

    /// Whether the copy has records that the source lacks.
    pub fn is_contradiction(&self) -> bool {
        matches!(self, Fault::Diverged(_) | Fault::DivergedAndCleaned(_) | Fault::Shorter | Fault::OtherRecords)
    }

    /// Such a fault shows only in the records beyond the copy's end, so a response without them does not end it.
    pub fn is_missed_cleaning(&self) -> bool {
        matches!(self, Fault::MissedTombstones | Fault::MissedMarkers)
    }

    pub fn is_recoverable(&self) -> bool {
        matches!(self, Fault::Diverged(_) | Fault::Overtaken(_) | Fault::MissedTombstones)
    }

    pub fn explain(&self, key: PartitionKey, image: &MetadataImage) -> String {
        let mirror = image.mirrors.owner_of(key).unwrap_or_default();
        let topic = image.topics.get(&key.topic_id).map_or("", |topic| &topic.name);
        // A topic's deletion takes its quarantine along.
        let delete = match (image.mirrors.cuts.contains_key(&key), self.is_contradiction()) {
            (true, true) => {
                "replay its quarantine, save the records that only its log has with `zwirn consume`, and then delete it here"
            }
            (true, false) => "replay its quarantine and then delete it here",
            (false, true) => "save the records that only it has with `zwirn consume`, and then delete it here",
            (false, false) => "delete it here",
        };
        let recover = format!("`zwirn mirror recover {mirror}`");
        let keep_or_delete = format!(
            "keep the copy with `zwirn mirror failover {mirror} --topics '{}'`, or {delete}",
            topic.replace('.', r"\.")
        );
        match self {
            Fault::Transient(what) => (*what).to_owned(),
            Fault::Refused(ErrorCode::TopicAuthorizationFailed) => {
                "the source denies the topic; grant the mirror's user Read and DescribeConfigs on it".to_owned()
            }
            Fault::Refused(ErrorCode::UnsupportedVersion) => "the source is older than Apache Kafka 2.8".to_owned(),
            Fault::Refused(code) => format!("the source answers {}; see its leader's log", code.name()),
            Fault::TopicMissing => format!("the source no longer has the partition; {keep_or_delete}"),
            Fault::Loop => {
                "the source copies the topic from this cluster; fail over in the one that has more records".to_owned()
            }
            Fault::TopicReplaced => {
                format!("the source has a new topic of this name; {keep_or_delete} to mirror the new one")
            }
            Fault::Diverged(offset) => format!(
                "the source has lost the copy's records from offset {offset} on; {recover} moves them to the quarantine once all replicas are in sync"
            ),
            Fault::DivergedAndCleaned(offset) => format!(
                "the source has lost the copy's records from offset {offset} on, and they may have replaced older values here; {keep_or_delete} to copy it again"
            ),
            Fault::Shorter => format!(
                "the source does not know the copy's last offset or leader epoch, as after a restore; {keep_or_delete} to copy it again"
            ),
            Fault::OtherRecords => format!(
                "the source has other records than the copy at the same offsets, as after a restore; {keep_or_delete} to copy it again"
            ),
            Fault::Overtaken(start) => format!(
                "the source has deleted the records between the copy's end and offset {start}; {recover} empties the copy and continues there"
            ),
            Fault::MissedTombstones => format!(
                "the copy was behind for longer than delete.retention.ms, so it may keep deleted keys; {delete} to copy it again, or accept that with {recover}"
            ),
            Fault::MissedMarkers => format!(
                "the copy was behind for longer than delete.retention.ms, so it may never learn how its open transactions have ended; {keep_or_delete} to copy it again"
            ),
            Fault::BadBatch(why) => {
                format!("the source sends a damaged batch ({why}); repair its leader's log, or elect another leader")
            }
        }
    }
}

//! The reasons for which a partition is not being copied, each with its remedy.

use std::fmt;

use protocol::Offset;
use protocol::error::ErrorCode;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The fault usually ends by itself.
    Transient(&'static str),
    Refused(ErrorCode),
    TopicMissing,
    TopicReplaced,
    /// The source lacks the copy's records from this offset on.
    Diverged(Offset),
    Shorter,
    OtherRecords,
    /// The source's log starts at this offset, beyond the copy's end.
    Overtaken(Offset),
    MissedTombstones,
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
            | KafkaStorageError => Fault::Transient("the source's partition has no working leader"),
            code => Fault::Refused(code),
        }
    }

    pub fn is_transient(&self) -> bool {
        matches!(self, Fault::Transient(_))
    }

    pub fn is_recoverable(&self) -> bool {
        matches!(self, Fault::Diverged(_) | Fault::Overtaken(_) | Fault::MissedTombstones)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const KEEP_OR_DELETE: &str = "keep the copy with `zwirn mirror failover --topics`, or delete it here";
        match self {
            Fault::Transient(what) => f.write_str(what),
            Fault::Refused(ErrorCode::TopicAuthorizationFailed) => {
                f.write_str("the source denies the topic; grant the mirror's user Read and DescribeConfigs on it")
            }
            Fault::Refused(ErrorCode::UnsupportedVersion) => f.write_str("the source is older than Apache Kafka 2.8"),
            Fault::Refused(code) => write!(f, "the source answers {}; see its leader's log", code.name()),
            Fault::TopicMissing => write!(f, "the source no longer has the partition; {KEEP_OR_DELETE}"),
            Fault::TopicReplaced => write!(f, "the source has a new topic of this name; {KEEP_OR_DELETE} to mirror the new one"),
            Fault::Diverged(offset) => write!(
                f,
                "the source has lost the copy's records from offset {offset} on; `zwirn mirror recover` moves them to the quarantine once all replicas are in sync"
            ),
            Fault::Shorter => write!(
                f,
                "the source does not know the copy's last offset or leader epoch, as after a restore; {KEEP_OR_DELETE} to copy it again"
            ),
            Fault::OtherRecords => write!(
                f,
                "the source has other records than the copy at the same offsets, as after a restore; {KEEP_OR_DELETE} to copy it again"
            ),
            Fault::Overtaken(start) => write!(
                f,
                "the source has deleted the records between the copy's end and offset {start}; `zwirn mirror recover` empties the copy and continues there"
            ),
            Fault::MissedTombstones => f.write_str(
                "the copy was behind for longer than delete.retention.ms, so it may keep deleted keys or open transactions; delete it here to copy it again, or accept that with `zwirn mirror recover`",
            ),
            Fault::BadBatch(why) => write!(f, "the source sends a damaged batch ({why}); repair its leader's log, or elect another leader"),
        }
    }
}

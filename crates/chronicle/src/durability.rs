//! Sentences about records that leave a replica: truncation, early expiry, damage and the quarantine.

use crate::event::EventKind;
use crate::text::sanitize;

impl EventKind {
    /// The topic and partition of an event that a broker reports about its own replica.
    pub fn replica(&self) -> Option<(&str, i32)> {
        match self {
            EventKind::Truncated { topic, partition, .. }
            | EventKind::Quarantined { topic, partition, .. }
            | EventKind::QuarantineEvicted { topic, partition, .. }
            | EventKind::RangeDamaged { topic, partition, .. }
            | EventKind::RangeRepaired { topic, partition, .. }
            | EventKind::RangeUnrepaired { topic, partition, .. }
            | EventKind::RecordsLost { topic, partition, .. }
            | EventKind::RecordsInDoubt { topic, partition, .. }
            | EventKind::SegmentUnreadable { topic, partition, .. }
            | EventKind::ReplicasDiffer { topic, partition, .. }
            | EventKind::ReplicaDamaged { topic, partition, .. }
            | EventKind::OldLogKept { topic, partition }
            | EventKind::ReplicaOffline { topic, partition, .. } => Some((topic, *partition)),
            _ => None,
        }
    }
}

/// Returns the text before and after the partition's name.
pub(crate) fn sentence(node: i32, what: &EventKind) -> Option<(String, String)> {
    Some(match what {
        EventKind::Truncated { .. } => return describe_new_bounds(node, what),
        // Routine sentences name no offsets, so that one sentence covers all partitions of a failover.
        EventKind::Quarantined { reason, .. } if reason == "diverged" => (
            format!("broker {node} keeps the records that it truncated from "),
            " in its quarantine, as after any failover.".to_owned(),
        ),
        EventKind::Quarantined { reason, .. } if reason == "torn-write" => (
            format!("broker {node} keeps an incomplete last write to "),
            " in its quarantine, as after any crash.".to_owned(),
        ),
        EventKind::Quarantined { topic, reason, first_offset, last_offset, bytes, .. } => {
            let cause = match reason.as_str() {
                "lost-by-leader" => "the leader lacks records that were committed".to_owned(),
                "moved" => "the partition has moved away, and its leader may lack some of them".to_owned(),
                "expired-by-leader" => {
                    "the leader's log starts behind them, and this broker knows of no other copy".to_owned()
                }
                "damaged" => "the log was damaged".to_owned(),
                other => sanitize(other),
            };
            (
                format!("broker {node} quarantined {} of ", extent(*first_offset, *last_offset, *bytes)),
                format!(": {cause}. `zwirn quarantine show --topic {}` prints the records.", sanitize(topic)),
            )
        }
        EventKind::QuarantineEvicted { first_offset, last_offset, bytes, cause, .. } => (
            format!("broker {node} deleted {} of ", extent(*first_offset, *last_offset, *bytes)),
            format!(" from its quarantine: {}.", sanitize(cause)),
        ),
        EventKind::ReplicaDamaged { problem, .. } => (
            format!("broker {node}'s replica of "),
            format!(
                " is damaged or incomplete: {}. It serves what is intact and rebuilds the rest from the other replicas. See \
                 docs/repair.md.",
                sanitize(problem.trim_end_matches('.'))
            ),
        ),
        EventKind::OldLogKept { .. } => (
            format!("broker {node} keeps its old log of "),
            " in a -stray directory, because it may have records that the new replicas lack.".to_owned(),
        ),
        EventKind::ReplicaOffline { error, .. } => (
            format!("broker {node}'s replica of "),
            format!(
                " is offline: {}. It stays offline until you fix that file and restart the node. See docs/guarantees.md.",
                sanitize(error.trim_end_matches('.'))
            ),
        ),
        _ => return crate::scrub::sentence(node, what),
    })
}

/// Describes a change of the offset at which a replica starts or ends.
fn describe_new_bounds(node: i32, what: &EventKind) -> Option<(String, String)> {
    Some(match what {
        EventKind::Truncated { from, to, leader, .. } if to < from => (
            format!("broker {node} truncated its replica of "),
            format!(
                " from offset {from} to {to}: beyond that offset its leader, broker {leader}, has another history."
            ),
        ),
        EventKind::Truncated { from: 0, to, .. } => (
            format!("broker {node} copies "),
            format!(
                " from offset {to}, where the leader's log starts; the older records had been deleted before. This is normal."
            ),
        ),
        EventKind::Truncated { from, to, .. } => (
            format!("broker {node} copies "),
            format!(
                " again from offset {to}: its replica ended at {from}, and retention or DeleteRecords removed the records up to \
                 {to} from the leader while this broker was away or behind. No retained record is lost, and it needs no help."
            ),
        ),
        _ => return None,
    })
}

pub(crate) fn extent(first_offset: i64, last_offset: i64, bytes: i64) -> String {
    match last_offset {
        ..0 => format!("{bytes} unreadable bytes"),
        _ if first_offset == last_offset => format!("offset {last_offset}"),
        _ => format!("offsets {first_offset} to {last_offset}"),
    }
}

//! Sentences about damaged replicas and the quarantine.

use crate::event::What;
use crate::text::sanitize;

impl What {
    /// The topic and partition of an event that a broker reports about its own replica.
    pub fn replica(&self) -> Option<(&str, i32)> {
        match self {
            What::Truncated { topic, partition, .. }
            | What::Quarantined { topic, partition, .. }
            | What::QuarantineEvicted { topic, partition, .. }
            | What::ReplicaDamaged { topic, partition, .. }
            | What::ReplicaOffline { topic, partition, .. } => Some((topic, *partition)),
            _ => None,
        }
    }
}

/// Returns the text before and after the partition's name.
pub(crate) fn sentence(node: i32, what: &What) -> Option<(String, String)> {
    Some(match what {
        // Routine sentences name no offsets, so that one sentence covers all partitions of a failover.
        What::Quarantined { reason, .. } if reason == "diverged" => (
            format!("broker {node} keeps the records that it truncated from "),
            " in its quarantine, as after any failover.".to_owned(),
        ),
        What::Quarantined { reason, .. } if reason == "torn-write" => (
            format!("broker {node} keeps an incomplete last write to "),
            " in its quarantine, as after any crash.".to_owned(),
        ),
        What::Quarantined { topic, reason, first_offset, last_offset, bytes, .. } => {
            let cause = match reason.as_str() {
                "lost-by-leader" => "the leader lacks records that were committed".to_owned(),
                "damaged" => "the log was damaged".to_owned(),
                other => sanitize(other),
            };
            (
                format!("broker {node} quarantined {} of ", extent(*first_offset, *last_offset, *bytes)),
                format!(": {cause}. `zwirn quarantine show --topic {}` prints the records.", sanitize(topic)),
            )
        }
        What::QuarantineEvicted { first_offset, last_offset, bytes, cause, .. } => (
            format!("broker {node} deleted {} of ", extent(*first_offset, *last_offset, *bytes)),
            format!(" from its quarantine: {}.", sanitize(cause)),
        ),
        What::ReplicaDamaged { problem, .. } => (
            format!("broker {node}'s replica of "),
            format!(
                " is damaged or incomplete: {}. If another replica is in sync, this one leaves the ISR and copies the \
                 records again; otherwise it serves what it has. See docs/guarantees.md.",
                sanitize(problem.trim_end_matches('.'))
            ),
        ),
        What::ReplicaOffline { error, .. } => (
            format!("broker {node}'s replica of "),
            format!(
                " is offline: {}. It stays offline until you fix that file and restart the node. See docs/guarantees.md.",
                sanitize(error.trim_end_matches('.'))
            ),
        ),
        _ => return None,
    })
}

fn extent(first_offset: i64, last_offset: i64, bytes: i64) -> String {
    match last_offset {
        ..0 => format!("{bytes} unreadable bytes"),
        _ if first_offset == last_offset => format!("offset {last_offset}"),
        _ => format!("offsets {first_offset} to {last_offset}"),
    }
}

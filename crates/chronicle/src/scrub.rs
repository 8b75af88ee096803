//! Sentences about the damaged ranges that the scrub finds and repairs, and about replicas that differ.

use crate::durability::extent;
use crate::event::EventKind;
use crate::text::sanitize;

/// Returns the text before and after the partition's name.
pub(crate) fn sentence(node: i32, what: &EventKind) -> Option<(String, String)> {
    Some(match what {
        EventKind::RangeDamaged { first_offset, last_offset, file, position, problem, .. } => (
            format!("broker {node} found damage at {} of ", extent(*first_offset, *last_offset, 0)),
            format!(": {} at position {position} of {}.", sanitize(problem), sanitize(file)),
        ),
        EventKind::RangeRepaired { first_offset, last_offset, source, .. } => (
            format!("broker {node} repaired {} of ", extent(*first_offset, *last_offset, 0)),
            format!(
                " with the copy {}. No record was lost. Check the disk of broker {node}.",
                if *source < 0 { "in remote storage".to_owned() } else { format!("on broker {source}") }
            ),
        ),
        EventKind::RangeUnrepaired { first_offset, last_offset, reasons, .. } => (
            format!("broker {node} cannot repair {} of ", extent(*first_offset, *last_offset, 0)),
            format!(": {}. It keeps what it has and keeps trying. See docs/repair.md.", sanitize(reasons)),
        ),
        EventKind::RecordsLost { first_offset, last_offset, .. } => (
            format!("broker {node} found no replica with {} of ", extent(*first_offset, *last_offset, 0)),
            ". Those records are lost unless compaction had removed them, and readers skip them. See docs/repair.md."
                .to_owned(),
        ),
        EventKind::RecordsInDoubt { first_offset, last_offset, .. } => (
            format!(
                "broker {node} may hold deleted keys or aborted records again at {} of ",
                extent(*first_offset, *last_offset, 0)
            ),
            ", because no replica was complete when it rebuilt its log. See docs/repair.md.".to_owned(),
        ),
        EventKind::SegmentUnreadable { file, error, .. } => (
            format!("broker {node} cannot verify its replica of "),
            format!(": reading {} failed with {}. Check the disk.", sanitize(file), sanitize(error)),
        ),
        EventKind::ReplicasDiffer { topic, difference, .. } => (
            format!("broker {node} found that the replicas of "),
            format!(
                " differ: {}. Nothing was changed. `zwirn verify --topic {}` lists all ranges. See docs/repair.md.",
                sanitize(difference),
                sanitize(topic)
            ),
        ),
        _ => return None,
    })
}

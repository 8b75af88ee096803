//! The result of a comparison.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use protocol::{NodeId, Offset};

/// Further differences widen an earlier one.
const DIFFERENCES_MAX: usize = 100;
/// The last records of keys lie scattered, so those within this distance are reported as one range.
const KEY_DISTANCE_MAX: i64 = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// They are in the order of their offsets.
    pub differences: Vec<Difference>,
    /// Compaction could have caused these differences between batches, but no digest shows that a cleaner has run.
    pub unexplained: Vec<Difference>,
    pub unread: Vec<UnreadRange>,
    /// The result describes the last value of each key, and not each batch.
    pub is_by_key: bool,
    /// The log start offset of each broker that has answered. Earlier offsets are not compared with its replica.
    pub log_starts: Vec<(NodeId, Offset)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DifferenceKind {
    Missing,
    /// The replicas have other records at the same offsets, or disagree on whether they are aborted.
    Conflicting,
    /// The replicas lack the last records of keys. The others may instead have revived deleted keys.
    MissingValues,
    /// The replicas lack tombstones and still have the values that these delete.
    MissingTombstones,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub kind: DifferenceKind,
    pub offsets: Range<Offset>,
    /// The brokers that lack the records or are in the minority.
    pub brokers: Vec<NodeId>,
    /// The brokers that they differ from.
    pub others: Vec<NodeId>,
    /// The number of batches, records or keys.
    pub count: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadRange {
    pub broker: NodeId,
    pub offsets: Range<Offset>,
    pub reason: String,
}

impl Report {
    pub fn is_equal(&self) -> bool {
        self.differences.is_empty() && self.unexplained.is_empty() && self.unread.is_empty()
    }

    /// Counts the unexplained differences as real. The caller knows that no replica has a cleaner offset.
    pub fn rule_out_compaction(&mut self) {
        self.is_by_key &= self.unexplained.is_empty();
        self.differences.append(&mut self.unexplained);
        self.differences.sort_by_key(|difference| difference.offsets.start);
    }
}

impl Difference {
    pub(super) fn overlaps(&self, other: &Difference, distance: i64) -> bool {
        self.offsets.start < other.offsets.end.saturating_add(distance)
            && other.offsets.start < self.offsets.end.saturating_add(distance)
    }

    /// Adds the difference to a list of bounded length, and joins it with a neighbour of the same kind.
    pub(super) fn add_to(self, list: &mut Vec<Difference>) {
        let is_about_keys = matches!(self.kind, DifferenceKind::MissingValues | DifferenceKind::MissingTombstones);
        let distance = match list.len() {
            DIFFERENCES_MAX.. => i64::MAX,
            _ if is_about_keys => KEY_DISTANCE_MAX,
            _ => 1,
        };
        let is_alike = |d: &Difference| (d.kind, &d.brokers, &d.others) == (self.kind, &self.brokers, &self.others);
        match list.iter().rposition(|known| is_alike(known) && known.overlaps(&self, distance)) {
            Some(index) => {
                let known = &mut list[index];
                known.offsets = known.offsets.start.min(self.offsets.start)..known.offsets.end.max(self.offsets.end);
                known.count += self.count;
            }
            None if list.len() < 2 * DIFFERENCES_MAX => list.push(self),
            None => {}
        }
    }
}

fn brokers(ids: &[NodeId], singular: &str, plural: &str) -> String {
    let names: Vec<String> = BTreeSet::from_iter(ids).into_iter().map(NodeId::to_string).collect();
    match names.split_last() {
        Some((last, [])) => format!("broker {last}{singular}"),
        Some((last, rest)) => format!("brokers {} and {last}{plural}", rest.join(", ")),
        None => format!("no broker{singular}"),
    }
}

fn offsets(range: &Range<Offset>) -> String {
    match range.end - 1 {
        last if last == range.start => format!("offset {last}"),
        last => format!("offsets {} to {last}", range.start),
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (lack, have) = (brokers(&self.brokers, " lacks", " lack"), brokers(&self.others, " has", " have"));
        let (offsets, count) = (offsets(&self.offsets), self.count);
        let keys = if count == 1 { "1 key".to_owned() } else { format!("{count} keys") };
        match self.kind {
            DifferenceKind::Missing => write!(f, "{lack} {offsets}, which {have}"),
            DifferenceKind::Conflicting => {
                let (subject, others) = (brokers(&self.brokers, " has", " have"), brokers(&self.others, "", ""));
                write!(f, "{subject} other committed records than {others} at {offsets}")
            }
            DifferenceKind::MissingValues => write!(f, "{lack} the last value of {keys}, which {have} at {offsets}"),
            DifferenceKind::MissingTombstones => {
                write!(
                    f,
                    "{} {keys} that {have} deleted at {offsets}",
                    brokers(&self.brokers, " still has", " still have")
                )
            }
        }
    }
}

impl fmt::Display for UnreadRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.offsets.is_empty() {
            return write!(f, "broker {} was not compared: {}", self.broker, self.reason);
        }
        write!(f, "broker {} was not compared at {}: {}", self.broker, offsets(&self.offsets), self.reason)
    }
}

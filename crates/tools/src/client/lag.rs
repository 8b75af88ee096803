//! The rules for a group's lag in one partition. `zwirn lag` and the page share them.

use std::collections::BTreeMap;

use super::consumer::TopicPartition;
use super::groups::Committed;

pub const NO_OFFSETS: Doubt = Doubt::Unavailable("the leader reports no offsets");

pub type Positions = BTreeMap<TopicPartition, Position>;

/// Where a group stands in a partition.
#[derive(Clone, Copy)]
pub enum Position {
    Committed(Committed),
    /// A share group may have finished records above its start offset, so its coordinator computes the lag.
    Shared {
        start_offset: i64,
        lag: Option<i64>,
    },
    /// The group has no offset here. Its reset policy decides where it starts, and its members may have read further.
    Uncommitted,
    /// The coordinator has returned an error for the partition.
    Unavailable,
}

#[derive(Clone, Copy)]
pub struct LogRange {
    pub start: i64,
    /// The high watermark.
    pub end: i64,
    /// These records lie beyond `end` until the followers have them. Every lag includes them.
    pub waiting: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lag {
    Known(i64),
    /// The log starts after the group's offset.
    Overtaken {
        deleted: i64,
        left: i64,
    },
    Unknown(Doubt),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// A coordinator or a leader has not answered, for this reason.
    Unavailable(&'static str),
    NoCommit,
    BeyondEnd,
    /// The position does not show whether the group had finished the deleted records.
    MaybeOvertaken,
    /// See [`super::CommitCheck`].
    Truncated,
}

pub fn commits(positions: &Positions) -> impl Iterator<Item = (&TopicPartition, Committed)> + Clone {
    positions.iter().filter_map(|(key, position)| match position {
        Position::Committed(commit) => Some((key, *commit)),
        _ => None,
    })
}

impl LogRange {
    /// Read `log_end` before `end`, so that newer records do not count as waiting.
    pub fn new(start: i64, end: i64, log_end: i64) -> LogRange {
        LogRange { start: start.min(end), end, waiting: (log_end - end).max(0) }
    }

    pub fn records(self) -> i64 {
        (self.end - self.start).saturating_add(self.waiting)
    }
}

impl Position {
    pub fn offset(self) -> Option<i64> {
        match self {
            Position::Committed(Committed { offset, .. }) | Position::Shared { start_offset: offset, .. } => {
                Some(offset)
            }
            Position::Uncommitted | Position::Unavailable => None,
        }
    }

    /// Records that were committed after a share coordinator's answer and before `log` was read count in neither. `later` is a
    /// second answer, which has them.
    pub fn confirmed_by(self, later: Option<Position>, log: LogRange) -> Position {
        let Position::Shared { start_offset, lag: Some(lag) } = self else { return self };
        let Some(Position::Shared { lag: Some(later), .. }) = later else { return Position::Unavailable };
        Position::Shared { start_offset, lag: Some(lag.max((later - log.waiting).min(log.end - log.start))) }
    }

    pub fn lag(self, log: LogRange) -> Lag {
        let with_waiting = |count: i64| count.saturating_add(log.waiting);
        // The number of unfinished offsets below the high watermark, deleted ones included.
        let (offset, unfinished) = match self {
            Position::Unavailable => return Lag::Unknown(Doubt::Unavailable("the coordinator reports an error")),
            Position::Shared { lag: None, .. } => {
                return Lag::Unknown(Doubt::Unavailable("the coordinator reports no lag"));
            }
            Position::Uncommitted if log.records() > 0 => return Lag::Unknown(Doubt::NoCommit),
            Position::Uncommitted if log.end > 0 => return Lag::Unknown(Doubt::MaybeOvertaken),
            Position::Uncommitted => return Lag::Known(0),
            Position::Committed(commit) => (commit.offset, log.end.saturating_sub(commit.offset)),
            Position::Shared { start_offset, lag: Some(lag) } => (start_offset, lag),
        };
        let deleted = unfinished.saturating_sub(log.end - log.start);
        if offset > log.end {
            Lag::Unknown(Doubt::BeyondEnd)
        } else if offset >= log.start || unfinished == 0 {
            Lag::Known(with_waiting(unfinished))
        } else if deleted > 0 {
            Lag::Overtaken { deleted, left: log.records() }
        } else {
            // A share group's stored start offset can lie before records that it has finished.
            Lag::Unknown(Doubt::MaybeOvertaken)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(start_offset: i64, lag: i64) -> Position {
        Position::Shared { start_offset, lag: Some(lag) }
    }

    #[test]
    fn a_lag_is_known_only_inside_the_log() {
        let at = |offset: i64| Position::Committed(offset.into());
        for (position, start, end, lag) in [
            (at(7), 5, 10, Lag::Known(3)),
            (at(11), 5, 10, Lag::Unknown(Doubt::BeyondEnd)),
            (at(2), 10, 10, Lag::Overtaken { deleted: 8, left: 0 }),
            (Position::Uncommitted, 0, 0, Lag::Known(0)),
            (Position::Uncommitted, 3, 9, Lag::Unknown(Doubt::NoCommit)),
            (Position::Uncommitted, 9, 9, Lag::Unknown(Doubt::MaybeOvertaken)),
            (shared(7, 1), 5, 10, Lag::Known(1)),
            (shared(0, 0), 5, 10, Lag::Known(0)),
            // Ten records after the stored start offset are finished.
            (shared(0, 10), 18, 20, Lag::Overtaken { deleted: 8, left: 2 }),
            (shared(0, 10), 10, 20, Lag::Unknown(Doubt::MaybeOvertaken)),
        ] {
            assert_eq!(position.lag(LogRange::new(start, end, end)), lag);
        }
        assert!(matches!(Position::Unavailable.lag(LogRange::new(0, 0, 0)), Lag::Unknown(_)));
    }

    #[test]
    fn a_lag_includes_the_records_that_wait_for_followers() {
        for position in [Position::Committed(7.into()), shared(7, 0)] {
            assert_eq!(position.lag(LogRange::new(0, 7, 12)), Lag::Known(5));
        }
        assert_eq!(Position::Uncommitted.lag(LogRange::new(0, 0, 5)), Lag::Unknown(Doubt::NoCommit));
    }

    #[test]
    fn a_share_lag_includes_the_records_that_were_committed_during_the_query() {
        // Five records waited when the coordinator answered. Two still wait when the leader answers.
        let log = LogRange::new(0, 10, 12);
        assert_eq!(shared(7, 0).confirmed_by(Some(shared(7, 5)), log).lag(log), Lag::Known(5));
        assert_eq!(shared(7, 3).confirmed_by(Some(shared(10, 0)), log).lag(log), Lag::Known(5));
        assert!(matches!(shared(7, 0).confirmed_by(None, log).lag(log), Lag::Unknown(_)));
    }
}

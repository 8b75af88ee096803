//! The share partitions that need a poll. They take turns, and have a budget apart from that of the requests.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use super::{CacheKey, TURN_VISITS_MAX};

#[derive(Default)]
pub(super) struct DuePartitions {
    keys: BTreeSet<CacheKey>,
    last: Option<CacheKey>,
    /// The partitions and ranges that the polls of this turn have scanned.
    scanned: usize,
}

impl DuePartitions {
    pub fn insert(&mut self, key: CacheKey) {
        self.keys.insert(key);
    }

    pub fn extend(&mut self, keys: impl Iterator<Item = CacheKey>) {
        self.keys.extend(keys);
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn begin_turn(&mut self) {
        self.scanned = 0;
    }

    pub fn count_scan(&mut self, ranges: usize) {
        self.scanned += ranges;
    }

    /// Returns `None` once the turn's budget is used up.
    pub fn pop(&mut self) -> Option<CacheKey> {
        if self.scanned >= TURN_VISITS_MAX {
            return None;
        }
        self.scanned += 1;
        let later = self.last.and_then(|last| self.keys.range((Excluded(last), Unbounded)).next());
        self.last = later.or(self.keys.first()).copied();
        self.keys.take(&self.last?)
    }
}

#[cfg(test)]
mod tests {
    use protocol::PartitionKey;
    use protocol::wire::Uuid;

    use super::*;

    #[test]
    fn a_partition_that_uses_up_every_turn_starves_no_other() {
        let (mut due, keys) = (DuePartitions::default(), [0, 1].map(|group| (PartitionKey::new(Uuid::ZERO, 0), group)));
        for turn in 0..4 {
            due.begin_turn();
            due.extend(keys.into_iter());
            assert_eq!(due.pop(), Some(keys[turn % 2]));
            due.count_scan(TURN_VISITS_MAX);
            assert_eq!(due.pop(), None);
        }
    }
}

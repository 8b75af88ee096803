//! The leader epochs of what a consumer has read from a partition. With them it finds where a new leader's log differs, as a follower does.

use std::collections::BTreeMap;

pub(super) struct ReadEpochs {
    /// The offset at which the consumer began.
    start: i64,
    /// The offset up to which it has read each epoch.
    ends: BTreeMap<i32, i64>,
}

impl ReadEpochs {
    pub fn starting_at(start: i64) -> ReadEpochs {
        ReadEpochs { start, ends: BTreeMap::new() }
    }

    /// Returns the latest epoch, if the consumer has read it up to `position`.
    pub fn latest_at(&self, position: i64) -> Option<i32> {
        self.ends.last_key_value().filter(|(_, end)| **end == position).map(|(epoch, _)| *epoch)
    }

    pub fn add(&mut self, epoch: i32, end: i64) {
        if epoch >= 0 {
            self.ends.insert(epoch, end);
        }
    }

    /// Takes the leader's latest epoch that may be shared and its end there, and returns the offset at which to continue.
    pub fn truncate(&mut self, epoch: i32, end: i64) -> i64 {
        self.ends.retain(|own, _| *own <= epoch);
        let (epoch, own_end) = self.ends.pop_last().unwrap_or((epoch, self.start));
        let position = end.min(own_end);
        self.start = self.start.min(position);
        self.ends.values_mut().for_each(|end| *end = position.min(*end));
        self.add(epoch, position);
        position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shorter_of_two_branches_decides() {
        let mut read = ReadEpochs::starting_at(0);
        read.add(0, 2);
        read.add(1, 5);
        assert_eq!((read.truncate(0, 7), read.latest_at(2)), (2, Some(0)));
        assert_eq!((read.truncate(0, 1), read.latest_at(1)), (1, Some(0)));
        // The epoch of the first leader had no records, so its successor lacks it.
        let mut idle = ReadEpochs::starting_at(9);
        idle.add(4, 9);
        assert_eq!((idle.truncate(3, 9), idle.latest_at(9)), (9, Some(3)));
    }
}

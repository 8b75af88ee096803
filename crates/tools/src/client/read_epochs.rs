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

    /// The consumer has read nothing yet, and the log had this epoch at `offset`.
    pub fn known_at(offset: i64, epoch: i32) -> ReadEpochs {
        let mut epochs = ReadEpochs::starting_at(offset);
        epochs.add(epoch, offset);
        epochs
    }

    /// Returns the epoch in which the consumer has reached `position`, if it has.
    pub fn epoch_at(&self, position: i64) -> Option<i32> {
        self.ends.iter().find(|(_, end)| (self.start..=**end).contains(&position)).map(|(epoch, _)| *epoch)
    }

    /// Forgets what was read beyond `position`, or everything if the consumer has never been there.
    pub fn continue_at(&mut self, position: i64) {
        match self.epoch_at(position) {
            Some(epoch) => self.add(epoch, position),
            None => *self = ReadEpochs::starting_at(position),
        }
    }

    /// The epoch becomes the latest one.
    pub fn add(&mut self, epoch: i32, end: i64) {
        if epoch >= 0 {
            self.ends.retain(|own, _| *own < epoch);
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
        assert_eq!((read.truncate(0, 7), read.epoch_at(2)), (2, Some(0)));
        assert_eq!((read.truncate(0, 1), read.epoch_at(1)), (1, Some(0)));
        // The epoch of the first leader had no records, so its successor lacks it.
        let mut idle = ReadEpochs::known_at(9, 4);
        assert_eq!((idle.truncate(3, 9), idle.epoch_at(9)), (9, Some(3)));
    }

    #[test]
    fn a_consumer_that_goes_back_forgets_the_later_epochs() {
        let mut read = ReadEpochs::known_at(10, 1);
        read.add(1, 20);
        read.add(2, 30);
        assert_eq!([9, 20, 21, 31].map(|position| read.epoch_at(position)), [None, Some(1), Some(2), None]);
        read.continue_at(15);
        read.add(3, 25);
        assert_eq!([15, 16, 26].map(|position| read.epoch_at(position)), [Some(1), Some(3), None]);
    }
}

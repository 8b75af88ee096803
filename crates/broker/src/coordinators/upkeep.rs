//! The turns that a coordinator's shards take for the work that no client waits for, such as the expiry of offsets.

use std::collections::VecDeque;

/// After this much work, all shards pause for a millisecond, and another one for each [`PAUSE_BYTES_PER_MS`].
const TURN_BYTES: usize = 256 << 10;
const PAUSE_BYTES_PER_MS: usize = 256 << 10;
const STEP_BYTES_MIN: usize = 1 << 10;

#[derive(Default)]
pub(super) struct UpkeepTurns {
    /// The partitions whose upkeep is due, in the order of their turns.
    waiting: VecDeque<i32>,
    spent: usize,
    paused_until_ms: i64,
}

impl UpkeepTurns {
    pub fn next_deadline(&self) -> i64 {
        if self.waiting.is_empty() { i64::MAX } else { self.paused_until_ms }
    }

    pub fn add(&mut self, partition: i32) {
        if !self.waiting.contains(&partition) {
            self.waiting.push_back(partition);
        }
    }

    pub fn take_next(&mut self, now_ms: i64) -> Option<i32> {
        self.waiting.pop_front_if(|_| now_ms >= self.paused_until_ms)
    }

    pub fn count(&mut self, bytes: usize, now_ms: i64) {
        self.spent += bytes.max(STEP_BYTES_MIN);
        if self.spent >= TURN_BYTES {
            self.paused_until_ms = now_ms + 1 + (std::mem::take(&mut self.spent) / PAUSE_BYTES_PER_MS) as i64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_step_pauses_all_shards_and_its_own_comes_last() {
        let mut turns = UpkeepTurns::default();
        [0, 1, 0].into_iter().for_each(|partition| turns.add(partition));
        assert_eq!(turns.take_next(100), Some(0));
        turns.count(8 << 20, 100);
        turns.add(0);
        assert_eq!((turns.take_next(132), turns.next_deadline()), (None, 133));
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| turns.take_next(133))), [1, 0]);
    }
}

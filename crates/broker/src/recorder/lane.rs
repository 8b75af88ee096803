//! A ring buffer of encoded events. New events evict the oldest.

use std::collections::VecDeque;

/// Invariant: `bytes` is the sum of the events' lengths and at most `bytes_max`.
pub(super) struct Lane {
    events: VecDeque<Box<[u8]>>,
    bytes: usize,
    bytes_max: usize,
}

impl Lane {
    pub fn new(bytes_max: usize) -> Self {
        Self { events: VecDeque::new(), bytes: 0, bytes_max }
    }

    pub fn push(&mut self, event: Vec<u8>) {
        self.bytes += event.len();
        self.events.push_back(event.into_boxed_slice());
        while self.bytes > self.bytes_max {
            self.bytes -= self.events.pop_front().map_or(0, |event| event.len());
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.events.iter().map(|event| &**event)
    }

    pub fn check(&self) {
        assert!(self.bytes <= self.bytes_max, "a lane is bounded");
        assert_eq!(self.bytes == 0, self.events.is_empty(), "a lane counts the bytes of its events");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_lane_evicts_its_oldest_events() {
        let mut lane = Lane::new(10);
        (0..5u8).for_each(|n| lane.push(vec![n; 3]));
        assert_eq!(lane.iter().map(|event| event[0]).collect::<Vec<_>>(), [2, 3, 4]);
        assert_eq!(lane.bytes, 9);
    }
}

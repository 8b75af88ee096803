//! The readers of a node's partitions and their positions.

use floor::FOLLOW;

/// No further partition is added to a response of this size.
const ANSWER_MAX: u64 = 8 << 20;

/// A fetching connection of a follower or a client.
pub struct Reader {
    pub conn: usize,
    /// The follower's node number, or `None` for a client.
    pub follower: Option<usize>,
    /// Whether a request is waiting for new data.
    has_asked: bool,
    /// The bytes sent so far, by partition.
    sent: Vec<u64>,
    is_fresh: Vec<bool>,
    /// The partitions with unsent data, without duplicates.
    fresh: Vec<u32>,
    /// The end position of each part in the last response.
    under_way: Vec<(u32, u64)>,
}

/// A range of a partition's file.
pub struct Part {
    pub partition: u32,
    pub from: u64,
    pub to: u64,
}

impl Reader {
    /// A client starts at the partitions' `ends`, and a follower at position 0.
    pub fn new(conn: usize, kind: u8, number: u32, ends: Vec<u64>) -> Reader {
        let follower = (kind == FOLLOW).then_some(number as usize);
        let sent = if follower.is_some() { Vec::new() } else { ends };
        let (is_fresh, fresh, under_way) = (Vec::new(), Vec::new(), Vec::new());
        Reader { conn, follower, has_asked: false, sent, is_fresh, fresh, under_way }
    }

    /// Registers a request and returns the end positions that it acknowledges.
    pub fn ask(&mut self) -> Vec<(u32, u64)> {
        self.has_asked = true;
        std::mem::take(&mut self.under_way)
    }

    pub fn appended(&mut self, partition: u32) {
        let at = partition as usize;
        if self.is_fresh.len() <= at {
            self.is_fresh.resize(at + 1, false);
        }
        if !std::mem::replace(&mut self.is_fresh[at], true) {
            self.fresh.push(partition);
        }
    }

    /// Skips data that is not to be replicated. A reader that is behind still receives it.
    pub fn skip(&mut self, partition: u32, from: u64, to: u64) {
        let at = partition as usize;
        if self.sent.len() <= at {
            self.sent.resize(at + 1, 0);
        }
        if self.sent[at] == from {
            self.sent[at] = to;
        }
    }

    /// Returns the next response if a request is waiting and there is new data. `end` returns a partition's length.
    pub fn next(&mut self, end: impl Fn(u32) -> u64) -> Vec<Part> {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        while self.has_asked && bytes < ANSWER_MAX && parts.len() < self.fresh.len() {
            let partition = self.fresh[parts.len()];
            let at = partition as usize;
            if self.sent.len() <= at {
                self.sent.resize(at + 1, 0);
            }
            let from = self.sent[at];
            let to = end(partition);
            bytes += to - from;
            self.sent[at] = to;
            self.under_way.push((partition, to));
            parts.push(Part { partition, from, to });
        }
        if !parts.is_empty() {
            self.has_asked = false;
            self.fresh.drain(..parts.len());
            for part in &parts {
                self.is_fresh[part.partition as usize] = false;
            }
        }
        parts
    }
}

//! Counts the records that a search has examined. Offsets cannot stand in for records, because transaction markers take offsets
//! and compaction leaves gaps.

use std::ops::Range;

use serde_json::{Value, json};

/// A set of offsets, as runs of consecutive ones.
#[derive(Default)]
pub struct OffsetRuns(Vec<Range<i64>>);

impl OffsetRuns {
    pub fn add(&mut self, offsets: Range<i64>) {
        match self.0.last_mut() {
            Some(last) if last.end == offsets.start => last.end = offsets.end,
            _ => self.0.push(offsets),
        }
    }

    fn count(&self, within: &Range<i64>) -> i64 {
        self.0.iter().map(|run| (run.end.min(within.end) - run.start.max(within.start)).max(0)).sum()
    }
}

/// The records that one step of a search has read.
#[derive(Default)]
pub struct Examined {
    pub records: OffsetRuns,
    /// The records that could not be examined completely.
    undecoded: OffsetRuns,
    /// The last reason for that.
    pub reason: Option<String>,
}

impl Examined {
    pub fn add_undecoded(&mut self, offsets: Range<i64>, why: String) {
        self.undecoded.add(offsets);
        self.reason = Some(why);
    }

    pub fn tally(&self, within: Range<i64>) -> Tally {
        Tally { records: self.records.count(&within), undecoded: self.undecoded.count(&within) }
    }
}

#[derive(Clone, Copy, Default)]
pub struct Tally {
    pub records: i64,
    pub undecoded: i64,
}

impl Tally {
    pub fn add(&mut self, other: Tally) {
        (self.records, self.undecoded) = (self.records + other.records, self.undecoded + other.undecoded);
    }

    pub fn subtract(&mut self, other: Tally) {
        (self.records, self.undecoded) = (self.records - other.records, self.undecoded - other.undecoded);
    }

    /// Returns the field `undecoded` of a response.
    pub fn undecoded_json(self, reason: Option<&str>) -> Value {
        if self.undecoded > 0 { json!({ "count": self.undecoded, "error": reason }) } else { Value::Null }
    }
}

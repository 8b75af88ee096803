//! Bounds the gaps of a log whose topic is no longer compacted, so that a segment that is missing above them counts as damage.

use crate::Log;
use crate::checkpoint::read_offset;

/// This file has [`Log::compacted_end`] as a decimal number, or nothing. Apache Kafka ignores it.
pub(crate) const COMPACTED_END_FILE: &str = "zwirn-compacted-end";

impl Log {
    /// In a topic that is no longer compacted, all gaps that a cleaner has left lie below this offset.
    #[inline]
    pub fn compacted_end(&self) -> Option<i64> {
        self.compacted_end
    }

    /// Takes the leader's [`Log::compacted_end`] for the next append.
    pub fn set_leaders_compacted_end(&mut self, offset: Option<i64>) {
        self.leaders_compacted_end = offset;
    }

    /// Gives a move's new copy what its original knows of compaction.
    pub fn inherit_compaction(&mut self, original: &Log) {
        self.cleaned_upto = original.cleaned_upto;
        self.set_compacted_end(original.compacted_end);
    }

    /// Call this once the log has its topic's cleanup policy, and after each change of it.
    pub fn review_compacted_end(&mut self) {
        if self.compacted_end.is_some() {
            self.cleaned_upto.get_or_insert(self.log_start);
        }
        let cleaned_upto = self.cleaned_upto.filter(|_| !self.config.compact);
        // Apache Kafka may have compacted further meanwhile.
        self.set_compacted_end(cleaned_upto.map(|upto| self.compacted_end.unwrap_or(self.next_offset).max(upto)));
    }

    /// The log has got gaps below this offset from another replica.
    pub(crate) fn on_gaps_copied(&mut self, end: i64) {
        let bound = self.compacted_end.max(self.leaders_compacted_end);
        if bound.is_some() && !self.config.compact {
            self.set_compacted_end(bound.max(Some(end)));
            self.review_compacted_end();
        }
    }

    /// Whether a cleaner may have removed the offsets below `end`.
    pub(crate) fn may_have_gap_before(&self, end: i64) -> bool {
        self.is_compacted() && self.compacted_end.is_none_or(|bound| end <= bound)
    }

    fn set_compacted_end(&mut self, offset: Option<i64>) {
        if std::mem::replace(&mut self.compacted_end, offset) != offset {
            let text = offset.map_or(String::new(), |offset| format!("{offset}\n"));
            // A disk that cannot take this change reports that with its next write.
            let _ = self.disk.replace_later(&self.dir.join(COMPACTED_END_FILE), text.into_bytes());
        }
    }

    /// An unreadable file bounds nothing, and the review then takes the log's end.
    pub(crate) fn load_compacted_end(&mut self) {
        self.compacted_end = read_offset(&*self.disk, &self.dir.join(COMPACTED_END_FILE));
    }
}

//! Keeps what the gaps of a compacted log do not show: where they end once the topic is no longer compacted, so that a segment that is
//! missing above them counts as damage, and which leader epochs begin in them.

use std::io;

use protocol::Offset;
use protocol::records::BatchHeader;

use crate::checkpoint::read_offset;
use crate::writes::Write;
use crate::{EpochEntry, Log, LogConfig};

/// This file has [`Log::compacted_end`] as a decimal number, or nothing. Apache Kafka ignores it.
pub(crate) const COMPACTED_END_FILE: &str = "zwirn-compacted-end";

impl Log {
    /// In a topic that is no longer compacted, all gaps that a cleaner has left lie below this offset. A log without gaps has it too, because
    /// another replica's cleaner may have run.
    #[inline]
    pub fn compacted_end(&self) -> Option<Offset> {
        self.compacted_end
    }

    /// Takes the leader's [`Log::compacted_end`] before an append. A log with a remote head adopts it only with a gap.
    pub fn set_leaders_compacted_end(&mut self, offset: Option<Offset>) {
        self.leaders_compacted_end = offset;
        if offset > self.compacted_end.max(Some(self.log_start))
            && !self.config.compact
            && self.remote_head().is_empty()
        {
            self.set_compacted_end(offset);
            self.review_compacted_end();
        }
    }

    /// Call this before an append from another cluster, whose gaps count as a cleaner's whatever this log's cleanup policy is.
    pub fn expect_cleaned_gaps(&mut self) {
        self.leaders_compacted_end = Some(Offset::ZERO);
    }

    /// Like [`Log::update_config`], for a log that already has its topic's configuration.
    pub fn change_config(&mut self, config: LogConfig) {
        if self.config.compact && !config.compact && self.size > 0 {
            self.cleaned_upto.get_or_insert(self.log_start);
        }
        self.update_config(config);
        self.review_compacted_end();
    }

    /// Gives a move's new copy what its original knows of compaction.
    pub fn inherit_compaction(&mut self, original: &Log) {
        self.cleaned_upto = original.cleaned_upto;
        self.set_compacted_end(original.compacted_end);
    }

    /// The epochs from this offset on, if a copy of the batches may not show their starts.
    #[inline]
    pub fn epochs_for_copy(&self, from: Offset) -> &[EpochEntry] {
        let entries = if self.may_be_compacted() { self.epochs.entries() } else { &[] };
        &entries[entries.partition_point(|entry| entry.start_offset < from)..]
    }

    /// Takes the source's [`Log::epochs_for_copy`] before an append.
    pub fn set_leaders_epochs(&mut self, source: Vec<EpochEntry>) {
        self.epochs.of_source = source;
    }

    /// Records the source's epochs that begin before the end of `batches`, which are about to be appended.
    // DIFFERS: A Kafka replica that copies a compacted log starts each epoch at the first batch that is left. When it leads, a returning
    // replica keeps its abandoned records in the gap before that batch. Here the leader sends the true starts.
    pub(crate) fn adopt_epoch_starts(&mut self, batches: &[BatchHeader]) -> io::Result<()> {
        let source = std::mem::take(&mut self.epochs.of_source);
        let Some(last) = batches.last().filter(|_| !source.is_empty()) else { return Ok(()) };
        let mut epochs = self.epochs.clone();
        batches
            .iter()
            .for_each(|batch| epochs.note(batch.partition_leader_epoch, batch.base_offset.max(self.log_start)));
        let (of_batches, appended) =
            (epochs.entries().to_vec(), self.next_offset.max(self.log_start)..last.next_offset());
        source
            .iter()
            .filter(|entry| appended.contains(&entry.start_offset))
            .rev()
            .for_each(|entry| epochs.restore(*entry));
        if epochs.entries() == of_batches {
            return Ok(());
        }
        self.epochs = epochs;
        self.epochs.save()?;
        // A start after a kill cannot read these entries from the batches, so their file is replaced first.
        self.writes.submit(Write::AwaitFile(self.epochs.path().to_owned()))
    }

    /// Call this once the log has its topic's cleanup policy.
    pub(crate) fn review_compacted_end(&mut self) {
        if self.compacted_end.is_some() {
            self.cleaned_upto.get_or_insert(self.log_start);
        }
        let cleaned_upto = self.cleaned_upto.filter(|_| !self.config.compact);
        // Apache Kafka may have compacted further meanwhile.
        self.set_compacted_end(cleaned_upto.map(|upto| self.compacted_end.unwrap_or(self.next_offset).max(upto)));
    }

    /// The log has got gaps or thinned batches below this offset from another replica.
    pub(crate) fn on_gaps_copied(&mut self, end: Offset) {
        let bound = self.compacted_end.max(self.leaders_compacted_end);
        if self.config.compact {
            // The topic may leave compaction before this replica's cleaner has run.
            self.cleaned_upto.get_or_insert(self.log_start);
        } else if bound.is_some() {
            self.set_compacted_end(bound.max(Some(end)));
            self.review_compacted_end();
        }
    }

    /// Whether a cleaner may have removed the offsets below `end`.
    pub(crate) fn may_have_gap_before(&self, end: Offset) -> bool {
        self.is_compacted() && self.compacted_end.is_none_or(|bound| end <= bound)
    }

    fn set_compacted_end(&mut self, offset: Option<Offset>) {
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

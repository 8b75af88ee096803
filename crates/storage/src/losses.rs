//! The offsets that a rebuild has found on no replica. Readers skip them and a start does not ask for them again, but the
//! transactions around them may have lost their markers there.

use std::io;
use std::ops::Range;

use crate::rebuild::cursor_near;
use crate::{Log, checkpoint};

/// Each line of this file has the first offset of a range and the one after it. Apache Kafka ignores it.
pub(crate) const LOSSES_FILE: &str = "zwirn-lost-offsets";
/// The oldest ranges are forgotten beyond this number, and a start then finds them again.
const LOSSES_MAX: usize = 1024;

impl Log {
    /// Without the file, the next start asks the other replicas again.
    pub(crate) fn load_losses(&mut self) {
        let range = |line: &String| {
            let (start, end) = line.split_once(' ')?;
            Some(start.parse().ok()?..end.parse().ok()?)
        };
        let lines = checkpoint::read_lines(&*self.disk, &self.dir.join(LOSSES_FILE)).unwrap_or_default();
        self.losses = lines.iter().filter_map(range).take(LOSSES_MAX).collect();
    }

    /// A restored file ends a loss. The entry would otherwise hide the next loss of the same offsets.
    pub(crate) fn forget_restored_losses(&mut self) -> io::Result<()> {
        let mut losses = self.losses.clone();
        losses.retain(|lost| !self.has_batch_in(lost));
        self.set_losses(losses)
    }

    fn has_batch_in(&mut self, offsets: &Range<i64>) -> bool {
        let first = self.base_of_segment(offsets.start);
        let bases: Vec<i64> =
            self.segments.range(first..).map(|(base, _)| *base).take_while(|base| *base < offsets.end).collect();
        bases.into_iter().any(|base| {
            let end = self.segment_end(base);
            let segment = self.segments.get_mut(&base).expect("a base offset of this log");
            let found = cursor_near(segment, offsets.start, end).and_then(|mut cursor| cursor.seek(offsets.start));
            found.is_ok_and(|found| found.is_some_and(|found| found.first_offset < offsets.end))
        })
    }

    /// Stores these ranges as far as they lie in the log.
    pub(crate) fn set_losses(&mut self, mut losses: Vec<Range<i64>>) -> io::Result<()> {
        losses.iter_mut().for_each(|lost| lost.end = lost.end.min(self.next_offset));
        losses.retain(|lost| lost.end > lost.start.max(self.log_start));
        losses.sort_by_key(|lost| (lost.start, lost.end));
        losses.dedup();
        losses.drain(..losses.len().saturating_sub(LOSSES_MAX));
        if losses == self.losses {
            return Ok(());
        }
        let lines = losses.iter().map(|lost| format!("{} {}", lost.start, lost.end));
        self.disk.replace_later(&self.dir.join(LOSSES_FILE), checkpoint::format_lines(lines).into_bytes())?;
        self.losses = losses;
        Ok(())
    }

    pub(crate) fn is_given_up(&self, offsets: &Range<i64>) -> bool {
        self.losses.iter().any(|lost| lost.start <= offsets.start.max(self.log_start) && offsets.end <= lost.end)
    }

    /// The offsets among which a gap is a loss and not the cleaner's work, whether or not a repair may still fill it.
    pub(crate) fn missing_offsets(&self) -> Vec<Range<i64>> {
        self.holes().iter().map(|hole| &hole.offsets).chain(&self.losses).cloned().collect()
    }
}

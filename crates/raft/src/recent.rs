//! The latest batches of the metadata log, in memory. Followers and the replay read them before they are written, and
//! without touching the disk afterwards.

use std::collections::VecDeque;

use protocol::Offset;
use protocol::records::Batches;

/// Written batches are dropped beyond this size.
const BYTES_MAX: usize = 256 << 10;

struct RecentBatch {
    base_offset: Offset,
    next_offset: Offset,
    bytes: Vec<u8>,
}

/// Invariant: the batches are consecutive and reach the log end.
#[derive(Default)]
pub struct RecentBatches {
    batches: VecDeque<RecentBatch>,
    bytes: usize,
}

impl RecentBatches {
    /// Adds the batches that the log has just appended. It keeps all from `keep_from` on.
    pub fn push(&mut self, records: &[u8], keep_from: Offset) {
        while self.bytes > BYTES_MAX
            && let Some(old) = self.batches.pop_front_if(|batch| batch.next_offset <= keep_from)
        {
            self.bytes -= old.bytes.len();
        }
        for batch in Batches::new(records).map_while(Result::ok) {
            let (base_offset, next_offset) = (batch.header.base_offset, batch.header.next_offset());
            self.bytes += batch.bytes.len();
            self.batches.push_back(RecentBatch { base_offset, next_offset, bytes: batch.bytes.to_vec() });
        }
    }

    /// The batch that contains `offset` and the later ones, or `None` if `offset` is older.
    fn starting_at(&self, offset: Offset) -> Option<impl Iterator<Item = &RecentBatch>> {
        self.batches.front().filter(|first| first.base_offset <= offset)?;
        Some(self.batches.range(self.batches.partition_point(|batch| batch.next_offset <= offset)..))
    }

    /// See [`crate::log::MetadataLog::read`].
    pub fn read(&self, from: Offset, to: Offset, bytes_max: usize) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        for batch in self.starting_at(from)?.take_while(|batch| batch.next_offset <= to) {
            if !out.is_empty() && out.len() + batch.bytes.len() > bytes_max {
                break;
            }
            out.extend_from_slice(&batch.bytes);
        }
        Some(out)
    }

    /// The base offset of the batch that contains `offset`.
    pub fn base_of(&self, offset: Offset) -> Option<Offset> {
        Some(self.starting_at(offset)?.next()?.base_offset)
    }
}

//! Remote records that have arrived after their fetch was answered. The client's next fetch gets them at once. Otherwise it would never
//! get any from a store that is slower than `remote.fetch.max.wait.ms`, for as long as its other partitions have records.

use std::collections::VecDeque;

use protocol::PartitionKey;
use storage::RecordQuery;
use tiering::RemoteRecords;

const KEEP_MS: i64 = 60_000;
/// This bounds a lookup if the records are small.
const ENTRIES_MAX: usize = 256;

struct LateRead {
    key: PartitionKey,
    query: RecordQuery,
    records: RemoteRecords,
    until_ms: i64,
}

/// The oldest entry comes first.
#[derive(Default)]
pub(super) struct LateRecords(VecDeque<LateRead>);

/// Whether the result of the `earlier` query is also one for the `later` one.
pub(super) fn answers(earlier: &RecordQuery, later: &RecordQuery) -> bool {
    (earlier.offset, earlier.with_aborted) == (later.offset, later.with_aborted)
        && earlier.upto <= later.upto
        && earlier.bytes_max <= later.bytes_max
}

impl LateRecords {
    /// The newest entry stays even if it exceeds `bytes_max`.
    pub fn keep(
        &mut self,
        (key, query): (PartitionKey, RecordQuery),
        records: RemoteRecords,
        bytes_max: usize,
        now_ms: i64,
    ) {
        let mut bytes = records.bytes.len() + self.0.iter().map(|late| late.records.bytes.len()).sum::<usize>();
        while (bytes > bytes_max || self.0.len() == ENTRIES_MAX)
            && let Some(oldest) = self.0.pop_front()
        {
            bytes -= oldest.records.bytes.len();
        }
        self.0.push_back(LateRead { key, query, records, until_ms: now_ms + KEEP_MS });
    }

    pub fn take(&mut self, key: PartitionKey, query: &RecordQuery) -> Option<RemoteRecords> {
        let at = self.0.iter().position(|late| late.key == key && answers(&late.query, query))?;
        self.0.remove(at).map(|late| late.records)
    }

    pub fn next_deadline(&self) -> i64 {
        self.0.front().map_or(i64::MAX, |late| late.until_ms)
    }

    pub fn expire(&mut self, now_ms: i64) {
        while self.0.pop_front_if(|late| late.until_ms <= now_ms).is_some() {}
    }
}

//! The records of a dead-letter topic (KIP-1191): one for each offset, with its origin in the headers.

use std::collections::BTreeMap;

use coordinator::share_partition::{FailureCause, OffsetRange};
use protocol::records::{BatchBuilder, BatchSpec, Batches, Scratch};

/// The encoding adds at most this to a record's key, value and header texts.
const RECORD_OVERHEAD: usize = 64;

/// A range of dead letters with the same history.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeadLetters {
    pub offsets: OffsetRange,
    pub delivery_count: i16,
    pub cause: FailureCause,
}

/// The keys and values of the original records.
pub(super) struct Originals {
    records: BTreeMap<i64, [Option<Vec<u8>>; 2]>,
    /// Below this offset, a dead letter that is missing in `records` has no readable original.
    end: i64,
}

impl Originals {
    /// The dead letters below `end` get only headers.
    pub fn none(end: i64) -> Originals {
        Originals { records: BTreeMap::new(), end }
    }

    /// Copies about `bytes_max` of the records that `letters` names from `log`, which holds whole batches from the first one on.
    pub fn copy(
        log: &[u8],
        letters: &BTreeMap<i64, DeadLetters>,
        bytes_max: usize,
        scratch: &mut Scratch,
    ) -> Originals {
        let wants =
            |first: i64, last: i64| letters.range(..=last).next_back().is_some_and(|(_, one)| one.offsets.end > first);
        let (mut originals, mut bytes) = (Originals::none(i64::MAX), 0);
        for batch in Batches::new(log).map_while(Result::ok) {
            originals.end = batch.header.next_offset();
            if batch.header.is_control() || !wants(batch.header.base_offset, batch.header.last_offset()) {
                continue;
            }
            let Ok(records) = batch.records(scratch) else { continue };
            for record in records.map_while(Result::ok).filter(|record| wants(record.offset, record.offset)) {
                let parts = [record.key, record.value];
                originals.records.insert(record.offset, parts.map(|part| part.map(<[u8]>::to_vec)));
                bytes += parts.iter().flatten().map(|part| part.len()).sum::<usize>() + RECORD_OVERHEAD;
                if bytes >= bytes_max {
                    return Originals { end: record.offset + 1, ..originals };
                }
            }
        }
        originals
    }
}

pub(super) struct Origin<'a> {
    pub group: &'a str,
    pub topic: &'a str,
    pub partition: i32,
}

/// Encodes the first dead letters as one batch of at most `bytes_max`, or the very first alone. Returns the batch, and the
/// offset after its last dead letter.
// DIFFERS: Kafka loses a dead letter whose copied record fits into the topic's `max.message.bytes` only without the headers.
// Zwirn writes it without the key and the value.
pub(super) fn encode(
    letters: &BTreeMap<i64, DeadLetters>,
    originals: &Originals,
    origin: &Origin<'_>,
    bytes_max: usize,
    now_ms: i64,
) -> (Vec<u8>, i64) {
    let (mut batch, mut end) = (BatchBuilder::new(BatchSpec::default()), 0);
    let partition = origin.partition.to_string();
    for (offset, one) in
        letters.values().flat_map(|one| (one.offsets.start..one.offsets.end).map(move |offset| (offset, one)))
    {
        let message = match one.cause {
            FailureCause::Rejected => "Offset rejected by client.",
            _ => "Offset delivery count exceeded the threshold.",
        };
        let (number, count) = (offset.to_string(), one.delivery_count.to_string());
        let headers = [
            ("__dlq.errors.topic", origin.topic),
            ("__dlq.errors.partition", &partition),
            ("__dlq.errors.offset", &number),
            ("__dlq.errors.group", origin.group),
            ("__dlq.errors.delivery.count", &count),
            ("__dlq.errors.message", message),
        ];
        let [key, value] =
            originals.records.get(&offset).map_or([None, None], |[key, value]| [key.as_deref(), value.as_deref()]);
        let header_bytes: usize = headers.iter().map(|(name, text)| name.len() + text.len()).sum();
        let record_bytes = header_bytes + key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len) + RECORD_OVERHEAD;
        let fits = batch.size() + record_bytes <= bytes_max;
        if batch.count() > 0 && (!fits || offset >= originals.end) {
            break;
        }
        let headers = headers.map(|(name, text)| (name.as_bytes(), Some(text.as_bytes())));
        batch.append(now_ms, key.filter(|_| fits), value.filter(|_| fits), &headers);
        end = offset + 1;
    }
    (batch.build(), end)
}

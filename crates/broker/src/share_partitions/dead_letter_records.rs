//! The records of a dead-letter topic (KIP-1191): one for each failed record, with its origin in the headers.

use std::collections::BTreeMap;
use std::sync::Arc;

use coordinator::share_partition::{FailureCause, OffsetRange};
use protocol::Offset;
use protocol::records::{Batch, BatchBuilder, BatchSpec, Batches, RecordIter, Scratch};

use crate::effect::EncodedDeadLetters;

/// The encoding adds at most this to a record's key, value and header texts.
const RECORD_OVERHEAD: usize = 64;
/// The limit on a batch of several dead letters. The decoding of originals also ends with the batch that exceeds it.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// A range of dead letters with the same history.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeadLetters {
    pub offsets: OffsetRange,
    pub delivery_count: i16,
    pub cause: FailureCause,
}

/// The source log's content at the first dead letter's offset.
pub(super) enum Originals {
    /// Whole batches, from that offset on.
    Batches(Vec<u8>),
    /// The records below this offset are deleted, so their dead letters get only headers. Gaps get one too.
    Unavailable { end: Offset },
}

/// The origin of a batch's dead letters, and the rules for their encoding.
pub(super) struct Format {
    pub group: Arc<str>,
    pub topic: String,
    pub partition: i32,
    pub now_ms: i64,
    /// The dead letters have the keys and values of their originals.
    pub copies: bool,
    /// The dead-letter topic is compacted.
    pub needs_keys: bool,
    /// The largest batch that the dead-letter topic accepts.
    pub bytes_max: usize,
    pub count_max: i32,
}

/// The key and the value of a record.
type Content<'a> = [Option<&'a [u8]>; 2];

struct Encoder<'a> {
    letters: &'a BTreeMap<Offset, DeadLetters>,
    format: &'a Format,
    batch: BatchBuilder,
    decoded_bytes: usize,
}

/// Encodes the first dead letters as one batch.
// DIFFERS: Kafka writes a dead letter for every offset of a failed range, including transaction markers and offsets that compaction
// has removed. Zwirn writes one only where the log has a record.
pub(super) fn encode(
    letters: &BTreeMap<Offset, DeadLetters>,
    originals: &Originals,
    format: &Format,
) -> EncodedDeadLetters {
    let mut encoder = Encoder { letters, format, batch: BatchBuilder::new(BatchSpec::default()), decoded_bytes: 0 };
    let mut scratch = Scratch::default();
    let (Ok(end) | Err(end)) = match originals {
        Originals::Batches(log) => encoder.add_log(log, &mut scratch),
        Originals::Unavailable { end } => {
            encoder.add_without_content(OffsetRange::new(Offset::ZERO, *end)).map(|()| *end)
        }
    };
    let (count, decoded_bytes) = (encoder.batch.count(), encoder.decoded_bytes);
    EncodedDeadLetters { bytes: if count > 0 { encoder.batch.build() } else { Vec::new() }, count, end, decoded_bytes }
}

/// Returns the parts of `letters` within `offsets`.
fn within(letters: &BTreeMap<Offset, DeadLetters>, offsets: OffsetRange) -> impl Iterator<Item = DeadLetters> {
    let from = letters.range(..=offsets.start).next_back().map_or(offsets.start, |(start, _)| *start);
    let parts = letters.range(from..offsets.end.max(from));
    parts
        .map(move |(_, one)| DeadLetters { offsets: one.offsets.intersection(offsets), ..*one })
        .filter(|part| !part.offsets.is_empty())
}

/// The methods that add dead letters fail with the first offset that does not fit into the batch.
impl Encoder<'_> {
    /// Returns the offset after the last log batch that it has looked at.
    fn add_log(&mut self, log: &[u8], scratch: &mut Scratch) -> Result<Offset, Offset> {
        let mut end = Offset::ZERO;
        for batch in Batches::new(log).map_while(Result::ok) {
            // The header of a compressed message of the old formats has only its last offset.
            let start = if batch.header.is_old() { end } else { batch.header.base_offset };
            end = batch.header.next_offset();
            let offsets = OffsetRange::new(start, end);
            if !batch.header.is_control() && within(self.letters, offsets).next().is_some() {
                self.add_batch(&batch, offsets, scratch)?;
            }
            if self.decoded_bytes >= BATCH_BYTES_MAX {
                break;
            }
        }
        Ok(end)
    }

    fn add_batch(&mut self, batch: &Batch<'_>, offsets: OffsetRange, scratch: &mut Scratch) -> Result<(), Offset> {
        let has_no_gaps = !batch.header.is_old() && i64::from(batch.header.records_count) == offsets.len();
        if has_no_gaps && !self.format.copies {
            return self.add_without_content(offsets);
        }
        storage::with_records(batch, scratch, |records| self.add_records(records, offsets))
            .unwrap_or_else(|_| self.add_without_content(offsets))
    }

    fn add_records(&mut self, records: RecordIter<'_>, mut offsets: OffsetRange) -> Result<(), Offset> {
        // The whole batch was unpacked, even if the first dead letter does not fit.
        self.decoded_bytes += records.clone().map_while(Result::ok).map(|record| record.size()).sum::<usize>();
        for record in records {
            let Ok(record) = record else { return self.add_without_content(offsets) };
            offsets.start = record.offset.saturating_add(1);
            let content = [record.key, record.value];
            if let Some(letter) = within(self.letters, OffsetRange::new(record.offset, offsets.start)).next() {
                self.add(record.offset, &letter, content.map(|part| part.filter(|_| self.format.copies)))?;
            }
        }
        Ok(())
    }

    fn add_without_content(&mut self, offsets: OffsetRange) -> Result<(), Offset> {
        within(self.letters, offsets).try_for_each(|part| {
            part.offsets.start.until(part.offsets.end).try_for_each(|offset| self.add(offset, &part, [None, None]))
        })
    }

    /// A batch's first dead letter may use the topic's whole limit.
    // DIFFERS: Kafka loses a dead letter whose copied record fits into the topic's `max.message.bytes` only without the headers.
    // Zwirn writes it without the key and the value.
    fn add(&mut self, offset: Offset, letter: &DeadLetters, content: Content<'_>) -> Result<(), Offset> {
        let Format { ref group, ref topic, partition, now_ms, needs_keys, bytes_max, count_max, .. } = *self.format;
        let message = match letter.cause {
            FailureCause::Rejected => "Offset rejected by client.",
            _ => "Offset delivery count exceeded the threshold.",
        };
        let texts = [partition.into(), offset.0, letter.delivery_count.into()].map(|number: i64| number.to_string());
        let headers = [
            ("__dlq.errors.topic", topic.as_str()),
            ("__dlq.errors.partition", &texts[0]),
            ("__dlq.errors.offset", &texts[1]),
            ("__dlq.errors.group", group),
            ("__dlq.errors.delivery.count", &texts[2]),
            ("__dlq.errors.message", message),
        ];
        let header_bytes: usize = headers.iter().map(|(name, text)| name.len() + text.len()).sum();
        let headers = headers.map(|(name, text)| (name.as_bytes(), Some(text.as_bytes())));
        // DIFFERS: a compacted dead-letter topic refuses a record without a key, and Kafka then loses the whole batch of dead
        // letters. Zwirn gives such a dead letter the key `group:topic:partition:offset`.
        let own_key = needs_keys.then(|| format!("{group}:{topic}:{partition}:{offset}"));
        let own_key = own_key.as_deref().map(str::as_bytes);
        // DIFFERS: in a compacted dead-letter topic, Kafka's dead letter without a value is a tombstone, and the cleaner removes it.
        // Zwirn gives it an empty value.
        let own_value = needs_keys.then_some(&[][..]);
        let (key, value) = (content[0].or(own_key), content[1].or(own_value));
        let bytes = self.batch.size() + header_bytes + key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len);
        let is_full = bytes + RECORD_OVERHEAD > bytes_max.min(BATCH_BYTES_MAX) || self.batch.count() >= count_max;
        if self.batch.count() > 0 && is_full {
            return Err(offset);
        }
        if bytes <= bytes_max {
            self.batch.append(now_ms, key, value, &headers);
        }
        if bytes > bytes_max || self.batch.size() > bytes_max {
            self.batch = BatchBuilder::new(BatchSpec::default());
            self.batch.append(now_ms, own_key, own_value, &headers);
        }
        Ok(())
    }
}

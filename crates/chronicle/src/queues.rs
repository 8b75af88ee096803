//! A share group's records in flight on one broker. The web page requests them in a tagged field of DescribeCluster.

use protocol::wire::{DecodeError, Reader, Writer};

use crate::load::{read_list, write_list};

/// The request's field is the group id. The response's field is a [`QueueReport`].
pub const TAG: u32 = crate::TAG + 9;

/// A report has the partitions that the broker leads and has loaded, as far as the requester may describe them. Fields may be
/// appended, and an older reader ignores them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct QueueReport {
    pub partitions: Vec<QueuePartition>,
    /// Some partitions or ranges are left out.
    pub is_truncated: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct QueuePartition {
    pub topic: String,
    pub partition: i32,
    pub start_offset: i64,
    /// The offset after the last record in flight.
    pub end_offset: i64,
    pub high_watermark: i64,
    /// These three count the records between the start and the end, whether or not `ranges` lists them.
    pub available: i64,
    pub acquired: i64,
    pub completed: i64,
    /// The two limits are 0 and `i32::MAX` if the requester may not describe the group's settings.
    pub delivery_limit: i32,
    pub lock_limit: i32,
    pub waiting_fetches: i32,
    /// The unfinished records, lowest offsets first.
    pub ranges: Vec<RecordRange>,
    /// The latest records that the group gave up on, oldest first.
    pub dead_letters: Vec<DeadLetter>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecordRange {
    pub first_offset: i64,
    pub last_offset: i64,
    pub state: RangeState,
    pub delivery_count: i32,
    /// The holder and its lock are given only for acquired records.
    pub member: String,
    pub client: String,
    pub host: String,
    pub lock_left_ms: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RangeState {
    #[default]
    Available,
    Acquired,
    /// The acknowledgement waits for the share coordinator.
    Acknowledging,
    /// The records are on their way to the dead-letter topic.
    Archiving,
}

impl RangeState {
    pub(crate) const ALL: [RangeState; 4] = [Self::Available, Self::Acquired, Self::Acknowledging, Self::Archiving];

    pub fn name(self) -> &'static str {
        ["available", "acquired", "acknowledging", "archiving"][self as usize]
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeadLetter {
    pub first_offset: i64,
    pub last_offset: i64,
    pub delivery_count: i32,
    pub cause: DeadLetterCause,
    /// The last holder.
    pub client: String,
    pub host: String,
    /// The wall-clock time.
    pub at_ms: i64,
    /// The dead-letter topic. It is empty if the records were only archived.
    pub topic: String,
}

/// How the last delivery ended. All causes but the first apply only at the delivery limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeadLetterCause {
    #[default]
    Rejected,
    Released,
    LockExpired,
    SessionClosed,
}

impl DeadLetterCause {
    pub(crate) const ALL: [DeadLetterCause; 4] =
        [Self::Rejected, Self::Released, Self::LockExpired, Self::SessionClosed];

    pub fn name(self) -> &'static str {
        ["rejected", "released", "lock-expired", "session-closed"][self as usize]
    }
}

impl QueueReport {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new();
        write_list(&mut w, &self.partitions, |w, p| {
            w.string(true, &p.topic);
            [p.partition, p.delivery_limit, p.lock_limit, p.waiting_fetches]
                .into_iter()
                .for_each(|number| w.varint(number));
            let numbers = [p.start_offset, p.end_offset, p.high_watermark, p.available, p.acquired, p.completed];
            numbers.into_iter().for_each(|number| w.varlong(number));
            write_list(w, &p.ranges, |w, range| {
                [range.first_offset, range.last_offset, range.lock_left_ms]
                    .into_iter()
                    .for_each(|number| w.varlong(number));
                w.uvarint(range.state as u32);
                w.varint(range.delivery_count);
                [&range.member, &range.client, &range.host].into_iter().for_each(|text| w.string(true, text));
            });
            write_list(w, &p.dead_letters, |w, letter| {
                [letter.first_offset, letter.last_offset, letter.at_ms]
                    .into_iter()
                    .for_each(|number| w.varlong(number));
                w.uvarint(letter.cause as u32);
                w.varint(letter.delivery_count);
                [&letter.client, &letter.host, &letter.topic].into_iter().for_each(|text| w.string(true, text));
            });
        });
        w.bool(self.is_truncated);
        w.finish_inline().unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Result<QueueReport, DecodeError> {
        let r = &mut Reader::new(bytes);
        Ok(QueueReport { partitions: read_list(r, read_partition)?, is_truncated: r.bool()? })
    }
}

/// A state or cause from a newer release reads as the first one.
fn read_partition(r: &mut Reader<'_>) -> Result<QueuePartition, DecodeError> {
    let text = |r: &mut Reader<'_>| r.string(true).map(|text| text.to_string());
    Ok(QueuePartition {
        topic: text(r)?,
        partition: r.varint()?,
        delivery_limit: r.varint()?,
        lock_limit: r.varint()?,
        waiting_fetches: r.varint()?,
        start_offset: r.varlong()?,
        end_offset: r.varlong()?,
        high_watermark: r.varlong()?,
        available: r.varlong()?,
        acquired: r.varlong()?,
        completed: r.varlong()?,
        ranges: read_list(r, |r| {
            Ok(RecordRange {
                first_offset: r.varlong()?,
                last_offset: r.varlong()?,
                lock_left_ms: r.varlong()?,
                state: RangeState::ALL.get(r.uvarint()? as usize).copied().unwrap_or_default(),
                delivery_count: r.varint()?,
                member: text(r)?,
                client: text(r)?,
                host: text(r)?,
            })
        })?,
        dead_letters: read_list(r, |r| {
            Ok(DeadLetter {
                first_offset: r.varlong()?,
                last_offset: r.varlong()?,
                at_ms: r.varlong()?,
                cause: DeadLetterCause::ALL.get(r.uvarint()? as usize).copied().unwrap_or_default(),
                delivery_count: r.varint()?,
                client: text(r)?,
                host: text(r)?,
                topic: text(r)?,
            })
        })?,
    })
}

//! The part of a search that is left to do. The visitor holds it between requests, so the node keeps no state for a search,
//! and any node can continue it.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use protocol::wire::{DecodeError, Reader, Uuid, Writer};

/// A new range's first step reads this many offsets.
const WINDOW_FIRST: i64 = 32;

/// The offsets `start..end` of a partition. A search consumes them from one end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    pub partition: i32,
    pub start: i64,
    pub end: i64,
    /// The timestamp of the record that was read last, which estimates that of the next one.
    pub frontier_ms: Option<i64>,
    /// The number of offsets that the next step reads.
    pub window: i64,
    /// The range follows the end of the time range. It has matches only if timestamps are out of order, so it comes last.
    pub is_late: bool,
    /// The range is empty, and marks the end of a compacted partition when the search began. The cleaner may replace unread records
    /// with later ones, so the search goes on from here after all other ranges.
    pub is_tail: bool,
}

impl Range {
    pub fn new(partition: i32, start: i64, end: i64) -> Range {
        Range { partition, start, end, frontier_ms: None, window: WINDOW_FIRST, is_late: false, is_tail: false }
    }

    pub fn offsets(&self) -> i64 {
        (self.end - self.start).max(0)
    }
}

pub fn encode(topic: Uuid, ranges: &[Range]) -> String {
    let mut w = Writer::new();
    w.uuid(topic);
    for range in ranges {
        w.varint(range.partition);
        [range.start, range.offsets(), range.window].into_iter().for_each(|number| w.varlong(number));
        w.i8(i8::from(range.is_late) | i8::from(range.frontier_ms.is_some()) << 1 | i8::from(range.is_tail) << 2);
        range.frontier_ms.into_iter().for_each(|ms| w.varlong(ms));
    }
    URL_SAFE_NO_PAD.encode(w.finish_inline().unwrap_or_default())
}

pub fn decode(text: &str, topic: Uuid) -> Result<Vec<Range>, &'static str> {
    const INVALID: &str = "the cursor is not valid";
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| INVALID)?;
    let mut r = Reader::new(&bytes);
    if r.uuid().map_err(|_| INVALID)? != topic {
        return Err("the topic was deleted and created again since the search began");
    }
    let mut ranges = Vec::new();
    while r.left() > 0 {
        ranges.push(read_range(&mut r).ok().flatten().ok_or(INVALID)?);
    }
    Ok(ranges)
}

fn read_range(r: &mut Reader<'_>) -> Result<Option<Range>, DecodeError> {
    let (partition, start, offsets, window, flags) = (r.varint()?, r.varlong()?, r.varlong()?, r.varlong()?, r.i8()?);
    let frontier_ms = if flags & 2 == 0 { None } else { Some(r.varlong()?) };
    let end = start.checked_add(offsets).filter(|_| start >= 0 && offsets >= 0 && window > 0);
    Ok(end.map(|end| Range {
        partition,
        start,
        end,
        frontier_ms,
        window,
        is_late: flags & 1 != 0,
        is_tail: flags & 4 != 0,
    }))
}

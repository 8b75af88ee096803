//! Responses that list a result for each item of their request, and take too long to build in one turn. In each turn the node passes
//! the next items to the request's handler, which adds one slice.

use std::collections::VecDeque;

use protocol::request_size::RequestList;
use protocol::wire::DecodeError;

use crate::gateway::{Context, ListSlice};

/// One turn copies this much of a finished response into its frame.
const COPY_BYTES: usize = 8 << 20;
/// The handler gets about this many bytes of items for a slice.
const ITEMS_BYTES: usize = 16 << 10;

pub(crate) struct LongResponse {
    pub cx: Context,
    pub body: Vec<u8>,
    /// The first turn has done enough, so the second one locates the list.
    list: Option<RequestList>,
    /// The number of items in the latest slice, which `list` still has.
    answered: usize,
    /// The pieces of the frame in order, those that the handler wants at the end of the list, and the bytes after the list.
    pieces: VecDeque<Vec<u8>>,
    last_pieces: Vec<Vec<u8>>,
    end: Vec<u8>,
    bytes: usize,
    /// This is set once all items are answered.
    frame: Option<Vec<u8>>,
}

impl LongResponse {
    pub fn new(cx: &Context, body: &[u8]) -> LongResponse {
        LongResponse {
            cx: Context { has_waited: true, is_later_slice: true, ..cx.clone() },
            body: body.to_vec(),
            list: None,
            answered: 0,
            pieces: VecDeque::new(),
            last_pieces: Vec::new(),
            end: Vec::new(),
            bytes: 0,
            frame: None,
        }
    }

    pub fn add(&mut self, slice: ListSlice) {
        self.bytes += slice.items.len() + slice.last_items.len();
        self.pieces.push_back(slice.items);
        self.last_pieces.push(slice.last_items);
        (self.answered, self.end) = (slice.answered, slice.end);
    }

    /// Returns the request's body with only the items for the next slice, unless all are answered.
    pub fn next_body(&mut self) -> Result<Option<Vec<u8>>, DecodeError> {
        let list = match &mut self.list {
            _ if self.frame.is_some() => return Ok(None),
            Some(list) => list,
            none => none.insert(RequestList::of(self.cx.reply.key, self.cx.reply.version, &self.body)?),
        };
        list.advance(&self.body, self.answered)?;
        if !list.is_empty() {
            return list.next_body(&self.body, ITEMS_BYTES).map(Some);
        }
        self.frame = Some(Vec::with_capacity(self.bytes + self.end.len()));
        self.pieces.extend(self.last_pieces.drain(..).chain([std::mem::take(&mut self.end)]));
        Ok(None)
    }

    /// Copies some pieces into the frame, and returns it once it is whole.
    pub fn assemble(&mut self) -> Option<Vec<u8>> {
        let frame = self.frame.as_mut()?;
        let until = frame.len() + COPY_BYTES;
        while frame.len() < until {
            let Some(piece) = self.pieces.pop_front() else { return self.frame.take().map(ListSlice::with_length) };
            frame.extend_from_slice(&piece);
        }
        None
    }
}

/// The responses take turns.
#[derive(Default)]
pub(crate) struct LongResponses(VecDeque<LongResponse>);

impl LongResponses {
    pub fn next_deadline(&self) -> i64 {
        if self.0.is_empty() { i64::MAX } else { i64::MIN }
    }

    pub fn take_next(&mut self) -> Option<LongResponse> {
        self.0.pop_front()
    }

    /// Returns the largest response if all of them together have more than `bytes_max`. Its request must be refused.
    pub fn put(&mut self, response: LongResponse, bytes_max: usize) -> Option<LongResponse> {
        self.0.push_back(response);
        if self.0.iter().map(|response| response.bytes).sum::<usize>() <= bytes_max {
            return None;
        }
        let largest = (0..self.0.len()).max_by_key(|at| self.0[*at].bytes)?;
        self.0.remove(largest)
    }
}

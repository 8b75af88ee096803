//! Responses that list a result for each item of their request, and take too long to build in one turn. The node passes such a
//! request to its handler again in each turn, and the handler adds one slice.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::gateway::{Context, ListSlice};

/// One turn copies this much of a finished response into its frame.
const COPY_BYTES: usize = 8 << 20;

pub(crate) struct LongResponse {
    /// Its `first_item` is where the next slice begins.
    pub cx: Context,
    pub request: Arc<Vec<u8>>,
    pub body_at: usize,
    /// The pieces of the frame in order, and those that the handler wants at the end of the list.
    pieces: VecDeque<Vec<u8>>,
    last_pieces: Vec<Vec<u8>>,
    bytes: usize,
    /// This is set once the handler has added the last slice.
    frame: Option<Vec<u8>>,
}

impl LongResponse {
    pub fn new(cx: &Context, (request, body_at): (&[u8], usize)) -> LongResponse {
        let (cx, request) = (Context { has_waited: true, ..cx.clone() }, Arc::new(request.to_vec()));
        LongResponse { cx, request, body_at, pieces: VecDeque::new(), last_pieces: Vec::new(), bytes: 0, frame: None }
    }

    pub fn add(&mut self, slice: ListSlice) {
        self.bytes += slice.items.len() + slice.last_items.len();
        self.cx.first_item = slice.next_item;
        self.pieces.push_back(slice.items);
        self.last_pieces.push(slice.last_items);
        if let Some(end) = slice.end {
            self.bytes += end.len();
            self.pieces.extend(self.last_pieces.drain(..).chain([end]));
            self.frame = Some(Vec::with_capacity(self.bytes));
        }
    }

    pub fn needs_slice(&self) -> bool {
        self.frame.is_none()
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

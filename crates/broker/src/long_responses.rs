//! Responses that list a result for each item of their request, and take too long to build in one turn. In each turn the node passes
//! the next items to the request's handler, which adds one slice.

use std::collections::{BTreeMap, VecDeque};

use protocol::request_size::RequestList;
use protocol::wire::DecodeError;

use crate::client_key::ClientKey;
use crate::client_queues::ClientQueues;
use crate::effect::ConnId;
use crate::gateway::{Context, ListSlice, ReplyTo, UNCOUNTED_BYTES};
use crate::memory::Holdings;

/// One turn copies this much of a finished response into its frame.
const COPY_BYTES: usize = 8 << 20;
/// A slice has at least one item. If that makes it larger than this, its client pauses.
const LARGE_SLICE_BYTES: usize = 1 << 20;
/// The pause begins with the slice, and lasts a millisecond for this much of its work.
const PAUSE_BYTES_PER_MS: usize = 64 << 10;
/// After this much time on slices, they all pause. An ordinary request needs several turns, and each would wait for a slice.
const RUN_MS: i64 = 4;
const RUN_PAUSE_MS: i64 = 2;
/// The handler gets about this many bytes of items for a slice.
const ITEMS_BYTES: usize = 16 << 10;

pub(crate) struct LongResponse {
    pub cx: Context,
    pub body: Vec<u8>,
    /// The items that are still unanswered.
    list: RequestList,
    /// The pieces of the frame in order, and those that the handler wants at the end of the list.
    pieces: VecDeque<Vec<u8>>,
    last_pieces: Vec<Vec<u8>>,
    bytes: usize,
    /// This is set once all items are answered.
    frame: Option<Vec<u8>>,
}

impl LongResponse {
    pub fn new(cx: &Context, body: &[u8], list: RequestList) -> LongResponse {
        LongResponse {
            cx: Context { has_waited: true, slice_of: Some(list.len), ..cx.clone() },
            body: body[..list.end()].to_vec(),
            list,
            pieces: VecDeque::new(),
            last_pieces: Vec::new(),
            bytes: 0,
            frame: None,
        }
    }

    fn add(&mut self, slice: ListSlice) -> Result<(), DecodeError> {
        let ListSlice { head, mut items, mut last_items, end, answered, .. } = slice;
        // The budget counts their lengths.
        items.shrink_to_fit();
        last_items.shrink_to_fit();
        if self.pieces.is_empty() {
            self.bytes = head.len() + end.len();
            self.pieces.push_back(head);
        }
        self.bytes += items.len() + last_items.len();
        self.pieces.push_back(items);
        self.last_pieces.push(last_items);
        self.list.advance(&self.body, answered)?;
        if self.list.is_empty() {
            self.pieces.extend(self.last_pieces.drain(..).chain([end]));
            self.frame = Some(Vec::with_capacity(self.bytes));
        }
        Ok(())
    }

    /// A larger request than [`UNCOUNTED_BYTES`] counts in the share for waiting requests.
    fn memory_bytes(&self) -> usize {
        size_of::<LongResponse>() + self.body.len().min(UNCOUNTED_BYTES) + self.bytes
    }

    /// Returns the request's body with only the items for the next slice, unless all are answered.
    pub fn next_body(&mut self) -> Option<Result<Vec<u8>, DecodeError>> {
        self.frame.is_none().then(|| self.list.next_body(&self.body, ITEMS_BYTES))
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

/// Clients take turns, and so do each client's responses.
#[derive(Default)]
pub(crate) struct LongResponses {
    waiting: ClientQueues<LongResponse>,
    memory: Holdings,
    paused_until_ms: BTreeMap<ClientKey, i64>,
    /// When the first slice since the last pause of all clients began, and when that pause ends.
    run_since_ms: Option<i64>,
    next_run_ms: i64,
}

impl LongResponses {
    pub fn bytes(&self) -> usize {
        self.memory.total()
    }

    pub fn next_deadline(&self) -> i64 {
        self.waiting.iter().map(|(client, _)| self.turn_ms(client)).min().unwrap_or(i64::MAX)
    }

    fn turn_ms(&self, client: ClientKey) -> i64 {
        self.paused_until_ms.get(&client).copied().unwrap_or(i64::MIN).max(self.next_run_ms)
    }

    /// Adds a slice that began at `now_ms`, and pauses the response's client after a large one. A new request's first slice
    /// waits for no pause, so it must not prolong one either.
    pub fn add_slice(&mut self, response: &mut LongResponse, slice: ListSlice, now_ms: i64) -> Result<(), DecodeError> {
        let work = slice.work;
        response.add(slice)?;
        if work > LARGE_SLICE_BYTES {
            self.paused_until_ms.retain(|_, until_ms| now_ms < *until_ms);
            self.paused_until_ms.entry(response.cx.client_key()).or_insert(now_ms + (work / PAUSE_BYTES_PER_MS) as i64);
        }
        Ok(())
    }

    pub fn take_next(&mut self, now_ms: i64) -> Option<LongResponse> {
        if self.run_since_ms.take_if(|since_ms| now_ms - *since_ms >= RUN_MS).is_some() {
            self.next_run_ms = now_ms + RUN_PAUSE_MS;
        }
        let (client, _) = self.waiting.iter().find(|(client, _)| self.turn_ms(*client) <= now_ms)?;
        self.run_since_ms.get_or_insert(now_ms);
        self.waiting.end_turn(client);
        self.take(client, |_| Some(0))
    }

    /// Returns the largest response of the client that has the most, if all together have more than `bytes_max`. Its request must be
    /// refused.
    pub fn put(&mut self, response: LongResponse, bytes_max: usize) -> Option<LongResponse> {
        let client = response.cx.client_key();
        self.memory.add(client, response.memory_bytes());
        self.waiting.update(client, |queue| queue.push_back(response));
        if self.memory.total() <= bytes_max {
            return None;
        }
        let (largest, _) = self.waiting.iter().max_by_key(|(client, _)| self.memory.held_by(*client))?;
        self.take(largest, |queue| (0..queue.len()).max_by_key(|at| queue[*at].bytes))
    }

    /// Drops the responses of a closed connection, and returns their requests.
    pub fn forget_connection(&mut self, conn: ConnId) -> Vec<ReplyTo> {
        let mut dropped = Vec::new();
        self.waiting.retain(|response| {
            let is_dropped = response.cx.reply.to.conn() == Some(conn);
            if is_dropped {
                self.memory.remove(response.cx.client_key(), response.memory_bytes());
                dropped.push(response.cx.reply);
            }
            !is_dropped
        });
        dropped
    }

    fn take(
        &mut self,
        client: ClientKey,
        choose: fn(&VecDeque<LongResponse>) -> Option<usize>,
    ) -> Option<LongResponse> {
        let response = self.waiting.update(client, |queue| queue.remove(choose(queue)?))?;
        self.memory.remove(client, response.memory_bytes());
        Some(response)
    }
}

//! A bounded queue of requests that wait for a condition. The queue's owner defines the condition.

use super::Context;
use crate::limits::MemoryLedger;

/// The size limit of a queue of small requests.
const SMALL_QUEUE_BYTES: usize = 5 << 20;

/// A request's bytes, and the position of its body in them.
#[derive(Clone, Copy)]
pub(crate) struct RequestFrame<'a> {
    pub frame: &'a [u8],
    pub body_at: usize,
}

impl<'a> RequestFrame<'a> {
    /// The header of such a request is no longer needed.
    pub fn of_body(body: &'a [u8]) -> Self {
        Self { frame: body, body_at: 0 }
    }
}

/// A whole frame with its header.
pub(crate) struct HeldRequest {
    pub cx: Context,
    pub frame: Vec<u8>,
    pub body_at: usize,
}

/// `W` describes what a request waits for. One client may hold four fifths of `BYTES_MAX`.
///
/// Invariant: `bytes` holds the sum of the entries' sizes.
pub(crate) struct HeldRequests<W, const BYTES_MAX: usize = SMALL_QUEUE_BYTES> {
    held: Vec<(HeldRequest, W, usize)>,
    bytes: MemoryLedger,
}

impl HeldRequest {
    pub fn new(cx: &Context, RequestFrame { frame, body_at }: RequestFrame<'_>) -> HeldRequest {
        HeldRequest { cx: cx.clone(), frame: frame.to_vec(), body_at }
    }

    pub fn body(&self) -> &[u8] {
        self.frame.get(self.body_at..).unwrap_or_default()
    }
}

impl<W, const BYTES_MAX: usize> Default for HeldRequests<W, BYTES_MAX> {
    fn default() -> Self {
        HeldRequests { held: Vec::new(), bytes: MemoryLedger::default() }
    }
}

impl<W, const BYTES_MAX: usize> HeldRequests<W, BYTES_MAX> {
    pub fn has_capacity(&self, cx: &Context, frame: &[u8]) -> bool {
        self.bytes.allows(cx.client_key(), frame.len(), BYTES_MAX)
    }

    /// Holds the request, or returns `false` if its client has used up its share.
    pub fn put(&mut self, cx: &Context, frame: RequestFrame<'_>, waits_for: W) -> bool {
        self.put_large(cx, frame, waits_for, 0)
    }

    /// Like [`HeldRequests::put`], for a condition that takes `condition_bytes` of memory.
    pub fn put_large(&mut self, cx: &Context, frame: RequestFrame<'_>, waits_for: W, condition_bytes: usize) -> bool {
        let bytes = frame.frame.len() + condition_bytes;
        let has_capacity = self.bytes.allows(cx.client_key(), bytes, BYTES_MAX);
        if has_capacity {
            self.bytes.add(cx.client_key(), bytes);
            self.held.push((HeldRequest::new(cx, frame), waits_for, bytes));
        }
        has_capacity
    }

    /// Removes and returns the requests for which `waits` returns `false`.
    pub fn take(&mut self, mut waits: impl FnMut(&HeldRequest, &mut W) -> bool) -> Vec<HeldRequest> {
        let due = self.held.extract_if(.., |(request, waits_for, _)| !waits(request, waits_for));
        let release = |(request, _, bytes): (HeldRequest, W, usize)| {
            self.bytes.remove(request.cx.client_key(), bytes);
            request
        };
        due.map(release).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&HeldRequest, &W)> {
        self.held.iter().map(|(request, waits_for, _)| (request, waits_for))
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the earliest deadline that `due_ms` gives for a held request.
    pub fn next_deadline(&self, due_ms: impl Fn(&W) -> i64) -> i64 {
        self.iter().map(|(_, waits_for)| due_ms(waits_for)).min().unwrap_or(i64::MAX)
    }

    pub fn check(&self) {
        assert_eq!(self.bytes.total(), self.held.iter().map(|(.., bytes)| bytes).sum::<usize>());
        assert!(self.bytes.total() <= BYTES_MAX, "held requests are bounded");
    }
}

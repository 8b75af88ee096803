//! A bounded queue of requests that wait for a condition. The queue's owner defines the condition.

use super::Context;
use crate::limits::MemoryLedger;

/// The size limit of one queue, so that held requests cannot exhaust memory. One client may hold four fifths of it.
const BYTES_MAX: usize = 5 << 20;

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

/// `W` describes what a request waits for. Invariant: `bytes` holds the sizes of the frames.
pub(crate) struct HeldRequests<W> {
    held: Vec<(HeldRequest, W)>,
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

impl<W> Default for HeldRequests<W> {
    fn default() -> Self {
        HeldRequests { held: Vec::new(), bytes: MemoryLedger::default() }
    }
}

impl<W> HeldRequests<W> {
    pub fn has_capacity(&self, cx: &Context, frame: &[u8]) -> bool {
        self.bytes.allows(cx.client_key(), frame.len(), BYTES_MAX)
    }

    /// Holds the request, or returns `false` if its client has used up its share.
    pub fn put(&mut self, cx: &Context, RequestFrame { frame, body_at }: RequestFrame<'_>, waits_for: W) -> bool {
        let has_capacity = self.has_capacity(cx, frame);
        if has_capacity {
            self.bytes.add(cx.client_key(), frame.len());
            self.held.push((HeldRequest::new(cx, RequestFrame { frame, body_at }), waits_for));
        }
        has_capacity
    }

    /// Removes and returns the requests for which `waits` returns `false`.
    pub fn take(&mut self, mut waits: impl FnMut(&HeldRequest, &mut W) -> bool) -> Vec<HeldRequest> {
        let mut due = Vec::new();
        for (request, mut waits_for) in std::mem::take(&mut self.held) {
            if waits(&request, &mut waits_for) {
                self.held.push((request, waits_for));
            } else {
                self.bytes.remove(request.cx.client_key(), request.frame.len());
                due.push(request);
            }
        }
        due
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the earliest deadline that `due_ms` gives for a held request.
    pub fn next_deadline(&self, due_ms: impl Fn(&W) -> i64) -> i64 {
        self.held.iter().map(|(_, waits_for)| due_ms(waits_for)).min().unwrap_or(i64::MAX)
    }

    pub fn check(&self) {
        assert_eq!(self.bytes.total(), self.held.iter().map(|(request, _)| request.frame.len()).sum::<usize>());
        assert!(self.bytes.total() <= BYTES_MAX, "held requests are bounded");
    }
}

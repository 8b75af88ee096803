//! A request's frame, either borrowed or copied for later.

use super::Context;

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

impl HeldRequest {
    pub fn new(cx: &Context, RequestFrame { frame, body_at }: RequestFrame<'_>) -> HeldRequest {
        HeldRequest { cx: Context { is_resumed: true, ..cx.clone() }, frame: frame.to_vec(), body_at }
    }

    pub fn body(&self) -> &[u8] {
        self.frame.get(self.body_at..).unwrap_or_default()
    }
}

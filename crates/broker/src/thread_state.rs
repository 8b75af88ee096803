//! The state that each network thread has for itself. Only a pause looks at another thread's.

use protocol::records::Scratch;

use crate::effect::Effect;
use crate::gateway::Traffic;
use crate::replicas::Agenda;

/// The work that batches have taken on a network thread.
#[derive(Default)]
pub(crate) struct InlineWork {
    pub checked_bytes: usize,
    /// See [`Scratch::set_allowance`].
    pub decompressed_bytes: usize,
}

#[derive(Default)]
pub(crate) struct ThreadState {
    pub agenda: Agenda,
    /// The traffic since the gateway last collected it.
    pub traffic: Traffic,
    /// The buffer that every decompression reuses.
    pub scratch: Scratch,
    /// Any number of produce requests can resume in one turn of the node, so they share the limits of one.
    pub resumed_work: InlineWork,
    /// This list is empty between calls, and keeps its memory.
    pub effects: Vec<Effect>,
    /// See [`Node::set_append_hook`](crate::Node::set_append_hook).
    pub on_append: Option<fn()>,
}

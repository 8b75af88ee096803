//! The state that each network thread has for itself. Only a pause looks at another thread's.

use protocol::records::Scratch;

use crate::effect::Effect;
use crate::gateway::Traffic;
use crate::limits::TurnResponses;
use crate::replicas::Agenda;

#[derive(Default)]
pub(crate) struct ThreadState {
    pub agenda: Agenda,
    /// The traffic since the gateway last collected it.
    pub traffic: Traffic,
    pub responses: TurnResponses,
    /// The buffer that every decompression reuses.
    pub scratch: Scratch,
    /// This list is empty between calls, and keeps its memory.
    pub effects: Vec<Effect>,
    /// See [`Node::set_append_hook`](crate::Node::set_append_hook).
    pub on_append: Option<fn()>,
}

//! The clients' connections whose output did not fit into a pass of writes. Clients get equal shares of the bytes.

use broker::{ClientKey, FairQueue};
use mio::Token;

use super::CALL_WORK;
use crate::output::{Output, TURN_BYTES_MAX};

/// A client's outputs up to this size do not wait behind its longer ones.
pub const SHORT_BYTES: usize = 16 * 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OutputKind {
    InFiles,
    /// At least 1/16 of the output lies in memory, which a write frees.
    InMemory,
}

/// Each kind of output has a queue, in which a client's short and long outputs count as two clients.
#[derive(Default)]
pub struct WriteBacklog([FairQueue<(ClientKey, bool)>; 2]);

impl WriteBacklog {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(FairQueue::is_empty)
    }

    pub fn push(&mut self, token: Token, client: ClientKey, output: &Output) {
        let bytes = output.bytes().min(TURN_BYTES_MAX);
        let kind = if output.memory() < bytes / 16 { OutputKind::InFiles } else { OutputKind::InMemory };
        self.0[kind as usize].push(token.0 as u64, (client, bytes <= SHORT_BYTES), bytes + CALL_WORK as usize);
    }

    pub fn pop(&mut self, kind: OutputKind) -> Option<Token> {
        self.0[kind as usize].pop().map(|id| Token(id as usize))
    }
}

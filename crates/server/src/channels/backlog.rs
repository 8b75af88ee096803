//! The clients' connections whose output did not fit into a pass of writes. Clients get equal shares of the bytes.

use broker::{ClientKey, FairQueue, MemoryBudget};
use metadata::config::NodeConfig;
use mio::Token;
use rustc_hash::FxHashMap;

use super::CALL_WORK;
use crate::output::{Output, TURN_BYTES_MAX};

/// A client's outputs up to this size do not wait behind its longer ones.
const SHORT_BYTES: usize = 16 * 1024;

/// The kinds wait separately, so that freeing memory does not have to wait for long file regions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OutputKind {
    InFiles,
    /// At least 1/16 of the output lies in memory.
    InMemory,
}

#[derive(Default)]
struct Queue {
    /// A client's short and long outputs count as two clients.
    order: FairQueue<(ClientKey, bool)>,
    /// The memory of each connection's output. A connection is in `order` once.
    outputs: FxHashMap<Token, usize>,
    memory: usize,
}

#[derive(Default)]
pub struct WriteBacklog {
    queues: [Queue; 2],
    memory_max: usize,
}

impl WriteBacklog {
    pub fn new(config: &NodeConfig, threads: usize) -> WriteBacklog {
        let mut backlog = WriteBacklog::default();
        backlog.configure(config, threads);
        backlog
    }

    pub fn configure(&mut self, config: &NodeConfig, threads: usize) {
        self.memory_max = MemoryBudget::of(config).buffer() / threads;
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.queues.iter().all(|queue| queue.order.is_empty())
    }

    /// Whether outputs of this kind take too much memory to wait for a later pass.
    pub fn is_full(&self, kind: OutputKind) -> bool {
        self.queues[kind as usize].memory > self.memory_max
    }

    pub fn push(&mut self, token: Token, client: ClientKey, output: &Output) {
        let bytes = output.bytes().min(TURN_BYTES_MAX);
        let kind = if output.memory() < bytes / 16 { OutputKind::InFiles } else { OutputKind::InMemory };
        let queue = &mut self.queues[kind as usize];
        queue.memory += output.memory();
        match queue.outputs.insert(token, output.memory()) {
            Some(earlier) => queue.memory -= earlier,
            None => _ = queue.order.push(token.0 as u64, (client, bytes <= SHORT_BYTES), bytes + CALL_WORK as usize),
        }
    }

    pub fn pop(&mut self, kind: OutputKind) -> Option<Token> {
        let queue = &mut self.queues[kind as usize];
        let token = Token(queue.order.pop()? as usize);
        queue.memory -= queue.outputs.remove(&token).expect("each queued connection has its memory");
        Some(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_that_grows_while_it_waits_counts_once() {
        let (mut backlog, mut output) = (WriteBacklog { memory_max: 2_500, ..Default::default() }, Output::default());
        let is_full = [(); 3].map(|()| {
            output.push_bytes(vec![0; 1_000]);
            backlog.push(Token(7), ClientKey::default(), &output);
            backlog.is_full(OutputKind::InMemory)
        });
        assert_eq!((is_full, backlog.pop(OutputKind::InMemory)), ([false, false, true], Some(Token(7))));
        assert!(backlog.is_empty() && !backlog.is_full(OutputKind::InMemory));
    }
}

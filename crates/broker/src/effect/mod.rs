//! The effects that a [`Node`](crate::Node) asks its driver to carry out. The server uses sockets and threads, the
//! simulator seeded delays.

mod pattern_match;
mod validation;
mod work;

use protocol::api::ApiKey;
use protocol::wire::Splice;
use storage::FileRef;

use crate::memory::Charge;

pub use pattern_match::PatternMatch;
pub use validation::BatchValidation;
pub(crate) use validation::{PendingBatch, PreparedBatch, PreparedBatches};
pub use work::{DeadLetterEncoding, EncodedDeadLetters, Job, Output, ProducerWork, Work, WorkId};
pub(crate) use work::{Owner, WriteId};

/// A connection that a client, broker or controller opened to us.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// A connection that this node opens to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    Broker,
    Controller,
}

/// Records that go to a socket without being copied into their frame.
#[derive(Clone)]
pub enum Region {
    File {
        file: FileRef,
        at: u64,
        len: u32,
    },
    /// A worker has read them, for a consumer that is behind.
    Loaded(Vec<u8>),
}

/// A whole frame, its four length bytes included.
#[derive(Default)]
pub struct Frame {
    pub bytes: Vec<u8>,
    /// Regions to insert, in order; `splices[i]` says before which byte `regions[i]` belongs.
    pub splices: Vec<Splice>,
    pub regions: Vec<Region>,
    /// A large fetch response counts against its client from the start, so that the next ones shrink.
    pub charge: Charge,
}

impl Frame {
    /// The bytes that the frame holds in memory.
    #[inline]
    pub fn memory(&self) -> usize {
        let loaded = |region: &Region| if let Region::Loaded(bytes) = region { bytes.len() } else { 0 };
        self.bytes.len() + self.regions.iter().map(loaded).sum::<usize>()
    }
}

/// The request that a response belongs to, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub key: ApiKey,
    /// Whether a follower sent the request.
    pub by_follower: bool,
    /// When the node admitted the request, as [`protocol::time::Now::mono_ms`].
    pub at_ms: i64,
}

pub enum Effect {
    /// The driver sends responses in the order of these effects. The node keeps each connection's request order.
    Respond {
        conn: ConnId,
        frame: Frame,
        /// `None` for a bare SASL message, which is not a Kafka request.
        asked: Option<Origin>,
    },
    /// The peer broke the protocol, or asked for a close; `reason` goes to the log.
    Close {
        conn: ConnId,
        reason: String,
    },
    /// The driver connects with the encryption settings of the named listener, then calls `link_up` or `link_down`.
    Connect {
        link: LinkId,
        listener: String,
        host: String,
        port: u16,
    },
    Send {
        link: LinkId,
        frame: Frame,
    },
    Disconnect {
        link: LinkId,
    },
    /// The driver runs the work where it may block, and passes the output to [`Node::done`](crate::Node::done).
    Run {
        id: WorkId,
        work: Work,
    },
    /// The node has finished its controlled shutdown; stop calling it.
    Stopped,
    /// An invariant or the disk failed; the process must end with this message.
    Fatal {
        message: String,
    },
}

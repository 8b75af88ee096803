//! What a [`Node`](crate::Node) asks its driver to do. The server does it with sockets and threads, the simulator with seeded delays.

mod work;

use protocol::api::ApiKey;
use protocol::wire::Splice;
use storage::FileRef;

pub(crate) use work::Owner;
pub use work::{Job, Output, Work, WorkId};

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

/// Bytes of a segment file that go to a socket without passing through the node.
#[derive(Clone)]
pub struct Region {
    pub file: FileRef,
    pub at: u64,
    pub len: u32,
}

/// A whole frame, its four length bytes included.
#[derive(Clone, Default)]
pub struct Frame {
    pub bytes: Vec<u8>,
    /// Regions to insert, in order; `splices[i]` says before which byte `regions[i]` belongs.
    pub splices: Vec<Splice>,
    pub regions: Vec<Region>,
}

/// The request that an answer belongs to, for those who measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub key: ApiKey,
    /// By a broker that replicates.
    pub by_follower: bool,
    /// When it was taken, as [`protocol::time::Now::mono_ms`].
    pub at_ms: i64,
}

pub enum Effect {
    /// Answers go out in the order in which they are given; the node keeps each connection's request order.
    Respond {
        conn: ConnId,
        frame: Frame,
        /// `None` for what is no request of Kafka's protocol.
        asked: Option<Origin>,
    },
    /// The peer broke the protocol, or asked for a close; `reason` goes to the log.
    Close {
        conn: ConnId,
        reason: String,
    },
    /// Open a connection to a listener of this name, which says how it is to be encrypted; `link_up` or `link_down`
    /// follows.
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

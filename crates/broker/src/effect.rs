//! What a [`Node`](crate::Node) asks its driver to do. The server does it with sockets and threads, the simulator with seeded delays.

use metadata::config::Trial;
use protocol::api::ApiKey;
use protocol::wire::Splice;
use security::sasl::{Answering, Mechanism};
use security::tokens::CredentialWork;
use storage::FileRef;

/// A connection that a client, broker or controller opened to us.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// A connection that this node opens to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// Names one flush until its completion comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlushId(pub u64);

/// Names one read of a log until its bytes are there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// Names one pass of the log cleaner until it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CleanId(pub u64);

/// Names one try to listen until its outcome is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TryId(pub u64);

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
    /// Run it where it may block, then call `flushed`.
    Flush {
        id: FlushId,
        work: storage::FlushWork,
    },
    /// Run it where it may block, then call `bytes_read`.
    Read {
        id: ReadId,
        work: storage::ReadWork,
    },
    /// Run it where it may take long, all of them no faster than `log.cleaner.io.max.bytes.per.second`, then call
    /// `cleaned`.
    Clean {
        id: CleanId,
        work: Box<storage::CleanWork>,
    },
    /// Run it where it may block, then call `logs_made`.
    MakeLogs {
        work: Box<storage::NewLogs>,
    },
    /// Run it where it may take long, then call `credential_made`.
    MakeCredential {
        work: Box<CredentialWork>,
    },
    /// See whether one could listen there and use these keys, leave it at that, and call `tried_config`. Where the node does
    /// listen is what its configuration says: the driver opens and closes listeners as that changes.
    TryConfig {
        id: TryId,
        trial: Trial,
    },
    /// A client logs in by something that others vouch for. Ask them, where that may take long, and call `vouched`. What was
    /// said before over this connection belongs to it, until it closes.
    Vouch {
        conn: ConnId,
        listener: String,
        mechanism: Mechanism,
        message: Vec<u8>,
    },
    /// This node logs in over a link by such a thing. Find out what it says to `message`, which is `None` at the beginning,
    /// and call `presented`.
    Present {
        link: LinkId,
        listener: String,
        /// As the other side is dialled.
        host: String,
        message: Option<Vec<u8>>,
    },
    /// Run it where it may take some milliseconds, and call `answered`.
    Answer {
        link: LinkId,
        work: Box<Answering>,
    },
    /// The node has finished its controlled shutdown; stop calling it.
    Stopped,
    /// An invariant or the disk failed; the process must end with this message.
    Fatal {
        message: String,
    },
}

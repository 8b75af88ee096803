//! The fixed limits that keep one client from hurting the others, and the reasons that a client gets at any limit. `docs/limits.md` lists them.

use std::fmt;

use metadata::config::NodeConfig;

use crate::memory::Use;

/// A frame up to this size cannot exceed a limit, so it is not measured.
pub(crate) const SMALL_FRAME_BYTES: usize = 4 << 10;
/// See [`protocol::request_size::RequestSize::expanded_bytes`].
pub(crate) const EXPANDED_BYTES_MAX: usize = 32 << 20;
/// A client whose waiting requests take this much adds none, however large the budget is. An append, a timeout or a close takes time for each
/// partition of a waiting request, and the client can make them all due at once.
pub(crate) const CLIENT_REQUEST_BYTES_MAX: usize = 128 << 20;
/// One client's fetch sessions have a fixed limit too, because an append marks its partition in each of them.
pub(crate) const CLIENT_SESSION_BYTES_MAX: usize = 64 << 20;
/// The work on the batches of one produce request, in decompressed bytes.
pub(crate) const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;
/// The node copies and encodes a described group in one turn.
pub(crate) const DESCRIBED_BYTES_MAX: usize = 64 << 20;

/// Each fetcher costs a connection and a slot in the leader's session cache.
pub(crate) const FETCHERS_PER_LEADER_MAX: i32 = 32;

pub(crate) fn fetchers_per_leader(config: &NodeConfig) -> u32 {
    config.num_replica_fetchers.clamp(1, FETCHERS_PER_LEADER_MAX).unsigned_abs()
}

/// Each fetcher waits for a round trip after each response, so a slow link needs several to stay busy.
pub(crate) fn fetchers_per_source_broker(per_leader: u32) -> u32 {
    per_leader.max(4)
}

/// A limit that a client has reached, with its value. It prints as the reason that the client, the log and `zwirn why` get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Elements(usize),
    ExpandedBytes(usize),
    ResponseBytes(usize),
    DecompressedBytes,
    EnvelopeBytes(usize),
    Forwards,
    /// The client holds much of this kind, and its ledger is nearly full.
    Memory(Use),
    PendingOffsets(usize),
    PendingPartitionOffsets(usize),
    MissingPartitions(usize),
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Limit::Elements(max) => {
                write!(f, "the request lists more than {max} elements (zwirn.request.max.elements)")
            }
            Limit::ExpandedBytes(max) => {
                let how = "a name counts again for each element below it";
                write!(f, "the request has more than {} MiB of names and data ({how})", max >> 20)
            }
            Limit::ResponseBytes(max) => {
                write!(f, "the response does not fit the {} MiB for responses that are being built", max >> 20)
            }
            Limit::DecompressedBytes => {
                write!(f, "the request's batches take too much work or memory to decompress or to rewrite")
            }
            Limit::EnvelopeBytes(max) => {
                let what = "the request and its envelope for the controller";
                write!(f, "{what} take more than {max} bytes (socket.request.max.bytes)")
            }
            Limit::Forwards => write!(f, "too many of the client's requests wait for the controller"),
            Limit::Memory(kind) => {
                let what = match kind {
                    Use::Frames => "the client's incomplete requests",
                    Use::Responses => "the client's unread responses",
                    Use::Coordinators => "the client's groups, offsets and transactional ids",
                    Use::Sessions => "the client's fetch sessions",
                    Use::SharePartitions => "the client's share sessions",
                    Use::Producers => "the partition's producer ids",
                    _ => "the client's waiting requests",
                };
                write!(f, "{what} have used up their part of the memory (zwirn.memory.max.bytes)")
            }
            Limit::PendingOffsets(max) => {
                write!(f, "the group has {max} offsets in open transactions (zwirn.request.max.elements)")
            }
            Limit::PendingPartitionOffsets(max) => {
                write!(f, "the group has {max} offsets for one partition in open transactions")
            }
            Limit::MissingPartitions(max) => {
                write!(
                    f,
                    "the fetch lists more than {max} partitions that do not exist, or a topic name that is too long"
                )
            }
        }
    }
}

//! The limits that keep one client from hurting the others: the node's memory budget, each request's budget, and the rule by which
//! clients share memory. `docs/limits.md` lists them all.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::BuildHasher;
use std::net::IpAddr;

use metadata::config::NodeConfig;
use rustc_hash::FxBuildHasher;
use security::Principal;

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
/// Fetch responses are bounded by `fetch.max.bytes` instead.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The shares of the node's memory. Partitions, metadata and workers use what the shares leave unused.
#[derive(Clone, Copy, Debug)]
pub struct MemoryBudget(usize);

impl MemoryBudget {
    pub fn of(config: &NodeConfig) -> MemoryBudget {
        let bytes = u64::try_from(config.zwirn_memory_max_bytes).unwrap_or(config.available_memory);
        MemoryBudget(usize::try_from(bytes).unwrap_or(usize::MAX).max(256 << 20))
    }

    pub fn total(self) -> usize {
        self.0
    }

    /// Frames that have arrived in part.
    pub fn frames(self) -> usize {
        self.0 / 8
    }

    /// Requests that wait for their response.
    pub fn requests(self) -> usize {
        self.0 / 8
    }

    /// The limit for the produce requests that wait for a worker after their connections have closed.
    pub(crate) fn orphans(self) -> usize {
        2 * self.requests()
    }

    /// Responses that their clients have not read yet, and the records that are loaded for them.
    pub fn responses(self) -> usize {
        self.0 / 8
    }

    /// Appends that wait for a disk.
    pub fn writes(self) -> usize {
        self.0 / 16
    }

    /// Groups, offsets and transactional ids.
    pub fn coordinators(self) -> usize {
        self.0 / 4
    }

    /// Consumers' fetch sessions.
    pub fn sessions(self) -> usize {
        self.0 / 32
    }

    /// The indexes of sealed segments that are being read.
    pub(crate) fn indexes(self) -> usize {
        self.0 / 32
    }

    /// Share sessions and the state of their partitions.
    pub fn share_partitions(self) -> usize {
        self.0 / 16
    }

    /// The share coordinator's ranges.
    pub fn share_state(self) -> usize {
        self.0 / 32
    }

    /// The sequence numbers of idempotent producers.
    pub fn producers(self) -> usize {
        self.0 / 8
    }

    /// The manifests, indexes and blocks that were read from remote storage.
    pub fn remote_cache(self) -> usize {
        (self.0 / 16).min(64 << 20)
    }

    /// The records that have arrived from remote storage after their fetch was answered.
    pub(crate) fn late_remote_records(self) -> usize {
        self.remote_cache() / 4
    }

    /// The buffers of uploads to remote storage.
    pub(crate) fn remote_copies(self) -> usize {
        self.0 / 16
    }

    /// The responses of mirrors' sources that are on their way.
    pub(crate) fn source_fetches(self) -> usize {
        self.0 / 16
    }

    /// The page needs no more than this for the largest record that it shows.
    pub fn page(self) -> usize {
        (self.0 / 8).min(256 << 20)
    }

    /// The batches of one produce request, after the topics' `compression.type` has been applied. They are appended at once, so they
    /// delay the other producers of their disk.
    pub(crate) fn rewritten_bytes_max(self) -> usize {
        (self.0 / 16).min(64 << 20)
    }

    /// The rewritten and half compressed batches of all requests on the workers, apart from the largest request.
    pub(crate) fn validation_bytes(self) -> usize {
        self.0 / 32
    }

    pub(crate) fn response_bytes_max(self) -> usize {
        self.responses().min(RESPONSE_BYTES_MAX)
    }

    /// The largest group that is described. The node copies and encodes a group in one turn.
    pub(crate) fn described_bytes_max(self) -> usize {
        (self.0 / 16).min(64 << 20)
    }
}

/// Each fetcher costs a connection and a slot in the leader's session cache.
pub(crate) const FETCHERS_PER_LEADER_MAX: i32 = 32;

pub(crate) fn fetchers_per_leader(config: &NodeConfig) -> u32 {
    config.num_replica_fetchers.clamp(1, FETCHERS_PER_LEADER_MAX).unsigned_abs()
}

/// Each fetcher waits for a round trip after each response, so a slow link needs several to stay busy.
pub(crate) fn fetchers_per_source_broker(per_leader: u32) -> u32 {
    per_leader.max(4)
}

/// The use of a share of the [`MemoryBudget`], in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShare {
    pub name: &'static str,
    pub used: usize,
    pub limit: usize,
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
    Frames(usize),
    Requests(usize),
    Orphans(usize),
    Responses(usize),
    Coordinators(usize),
    PendingOffsets(usize),
    PendingPartitionOffsets(usize),
    Sessions(usize),
    MissingPartitions(usize),
    SharePartitions(usize),
    Producers(usize),
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: usize| bytes >> 20;
        let (what, bytes) = match *self {
            Limit::Elements(max) => {
                return write!(f, "the request lists more than {max} elements (zwirn.request.max.elements)");
            }
            Limit::ExpandedBytes(max) => {
                let how = "a name counts again for each element below it";
                return write!(f, "the request has more than {} MiB of names and data ({how})", mib(max));
            }
            Limit::ResponseBytes(max) => {
                return write!(f, "the response does not fit the {} MiB for responses that are being built", mib(max));
            }
            Limit::DecompressedBytes => {
                return write!(f, "the request's batches take too much work or memory to decompress or to rewrite");
            }
            Limit::EnvelopeBytes(max) => {
                let what = "the request and its envelope for the controller";
                return write!(f, "{what} take more than {max} bytes (socket.request.max.bytes)");
            }
            Limit::Forwards => return write!(f, "too many of the client's requests wait for the controller"),
            Limit::Frames(bytes) => ("incomplete requests", bytes),
            Limit::Requests(bytes) if bytes > CLIENT_REQUEST_BYTES_MAX => {
                return write_capped(f, "waiting requests", CLIENT_REQUEST_BYTES_MAX, bytes);
            }
            Limit::Sessions(bytes) if bytes > CLIENT_SESSION_BYTES_MAX => {
                return write_capped(f, "fetch sessions", CLIENT_SESSION_BYTES_MAX, bytes);
            }
            Limit::Requests(bytes) => ("waiting requests", bytes),
            Limit::Orphans(bytes) => {
                let what = "for waiting requests whose connections have closed (zwirn.memory.max.bytes)";
                return write!(f, "the client has the most of the {} MiB {what}", mib(bytes));
            }
            Limit::Responses(bytes) => ("unread responses", bytes),
            Limit::Coordinators(bytes) => ("groups, offsets and transactional ids", bytes),
            Limit::PendingOffsets(max) => {
                return write!(f, "the group has {max} offsets in open transactions (zwirn.request.max.elements)");
            }
            Limit::PendingPartitionOffsets(max) => {
                return write!(f, "the group has {max} offsets for one partition in open transactions");
            }
            Limit::Sessions(bytes) => ("fetch sessions", bytes),
            Limit::MissingPartitions(max) => {
                return write!(
                    f,
                    "the fetch lists more than {max} partitions that do not exist, or a topic name that is too long"
                );
            }
            Limit::SharePartitions(bytes) => ("share sessions", bytes),
            Limit::Producers(bytes) => {
                let what = "for producer ids (zwirn.memory.max.bytes)";
                return write!(f, "the partition has used up its share of the {} MiB {what}", mib(bytes));
            }
        };
        write!(f, "the client has used up its share of the {} MiB for {what} (zwirn.memory.max.bytes)", mib(bytes))
    }
}

/// A user at an address. Client ids do not count, because a client can have any number of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientKey(u64);

impl ClientKey {
    /// All reads for dead letters share this client's turn.
    pub(crate) const DEAD_LETTERS: ClientKey = ClientKey(1);

    /// A share partition's read serves all members of its group, so it must not wait for the responses of the client that began it.
    pub(crate) fn for_share_reads(self) -> ClientKey {
        if self.is_internal() { self } else { ClientKey(!self.0) }
    }

    /// Whether this stands for the node's own work.
    pub(crate) fn is_internal(self) -> bool {
        self == ClientKey::default() || self == ClientKey::DEAD_LETTERS
    }

    /// Identifies the client for the crates below this one.
    pub(crate) fn number(self) -> u64 {
        self.0
    }

    pub fn of(principal: Option<&Principal>, peer: IpAddr) -> ClientKey {
        ClientKey(FxBuildHasher.hash_one((principal.map(|principal| &principal.name), peer)))
    }
}

/// Describes a share of which one client gets `own` bytes at most.
fn write_capped(f: &mut fmt::Formatter<'_>, what: &str, own: usize, all: usize) -> fmt::Result {
    write!(f, "the client has used up its {} MiB for {what}, or its share of all {} MiB", own >> 20, all >> 20)
}

/// Whether a user of a share may hold `own` of its `total` bytes. It may hold four times what remains free. One user therefore
/// gets at most four fifths, and the largest users are the first to stop growing.
pub(crate) fn may_hold(own: usize, total: usize, limit: usize) -> bool {
    own <= limit.saturating_sub(total).saturating_mul(4)
}

/// The use of one share of the memory. Invariant: `total` is the sum of `by_client`, which has no zeros.
#[derive(Default)]
pub(crate) struct MemoryLedger {
    total: usize,
    by_client: BTreeMap<ClientKey, usize>,
}

impl MemoryLedger {
    pub fn total(&self) -> usize {
        self.total
    }

    pub fn held_by(&self, client: ClientKey) -> usize {
        self.by_client.get(&client).copied().unwrap_or(0)
    }

    /// The number of clients that hold memory.
    pub fn clients(&self) -> usize {
        self.by_client.len()
    }

    /// The most that one client holds.
    pub fn largest(&self) -> usize {
        self.by_client.values().copied().max().unwrap_or(0)
    }

    pub fn allows(&self, client: ClientKey, more: usize, limit: usize) -> bool {
        may_hold(self.held_by(client) + more, self.total + more, limit)
    }

    pub fn add(&mut self, client: ClientKey, bytes: usize) {
        if bytes > 0 {
            self.total += bytes;
            *self.by_client.entry(client).or_default() += bytes;
        }
    }

    pub fn remove(&mut self, client: ClientKey, bytes: usize) {
        self.total -= bytes;
        match self.held_by(client) - bytes {
            0 => self.by_client.remove(&client),
            left => self.by_client.insert(client, left),
        };
    }
}

//! The work that produce and fetch traffic leaves behind. A thread finishes its own [`Agenda`] in its next turn. A [`Notice`] needs
//! the replicas to itself, so it waits for a pause, and every pause begins with the notices.

use protocol::error::ErrorCode;
use protocol::wire::{UnknownTags, Uuid};
use protocol::{NodeId, PartitionKey};
use storage::{StorageError, Truncation};

use super::fetch::read_queue::ReadQueries;
use super::fetch::rechecks::CheckRate;
use super::fetch::sessions::Wakeups;
use super::pacing::LatencySum;
use super::{FetchWait, FetcherId, Outcome};

/// A list that has grown beyond this is freed after its use.
pub(super) const REUSED_ENTRIES_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Agenda {
    /// Partitions whose log or high watermark has changed since their waiting requests were last checked. A key may be
    /// listed more than once.
    pub(super) touched: Vec<PartitionKey>,
    /// The waiting fetches to check again.
    pub(super) wakeups: Wakeups,
    pub(super) check_rate: CheckRate,
    /// The fetchers that may have a request to send.
    pub(super) fetchers: Vec<FetcherId>,
    /// The pacer gets this in the next full turn.
    pub latency: LatencySum,
    /// The thread carries these out before it lets a pause begin.
    pub outcomes: Vec<Outcome>,
    /// Other threads may use the replicas between any two steps.
    pub has_company: bool,
}

impl Agenda {
    /// Marks a partition as changed, so that its waiting requests are checked again.
    #[inline]
    pub fn touch(&mut self, key: PartitionKey) {
        self.touched.push(key);
    }

    pub fn has_work(&self) -> bool {
        !self.touched.is_empty() || !self.wakeups.fetches.is_empty() || !self.fetchers.is_empty()
    }

    /// Takes over another thread's work.
    pub fn append(&mut self, other: &mut Agenda) {
        self.touched.append(&mut other.touched);
        self.wakeups.fetches.append(&mut other.wakeups.fetches);
        self.fetchers.append(&mut other.fetchers);
        self.latency.append(&mut other.latency);
        assert!(other.outcomes.is_empty(), "no outcome waits across a pause");
    }
}

/// Takes the list's entries in order and each once. [`reuse`] gives its memory back.
#[inline]
pub(super) fn take_distinct<T: Ord>(list: &mut Vec<T>) -> Vec<T> {
    let mut entries = std::mem::take(list);
    entries.sort_unstable();
    entries.dedup();
    entries
}

/// Puts an emptied list back, which saves an allocation for each request.
#[inline]
pub(crate) fn reuse<T>(list: &mut Vec<T>, empty: Vec<T>) {
    if list.is_empty() && empty.capacity() <= REUSED_ENTRIES_MAX {
        *list = empty;
    }
}

#[expect(clippy::large_enum_variant, reason = "the queue is short, and empty after each pause")]
pub(super) enum Notice {
    Outcome(Outcome),
    StorageFailed(StorageError),
    /// The log may know of damage.
    CheckDamage(PartitionKey),
    /// The log needs a flush, or a timer for one.
    FlushWanted(PartitionKey),
    /// The periodic measurement of the directory with this index has ended.
    SpaceMeasured(usize),
    /// The partition's future replica has more to copy.
    FutureBehind(PartitionKey),

    // The leader.
    ReviewIsr(PartitionKey),
    /// A worker has to read for this fetch first.
    ColdFetch(Box<FetchWait>, ReadQueries),
    /// The waiting fetch with this id has lost its session.
    RefuseFetch(u64, ErrorCode),

    // The follower.
    Truncate(PartitionKey, Truncation),
    AskOffset {
        leader: NodeId,
        key: PartitionKey,
        asks_latest: bool,
    },
    LogStartMoved(PartitionKey),
    Refilled(PartitionKey),
    /// The leader has paused the topic's retention.
    RetentionPaused(Uuid, UnknownTags),
    /// A fetcher has to end its fetch in flight. In a pause, that fetch has certainly been sent.
    FetcherHasNews,
}

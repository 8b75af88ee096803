//! Clients' reads that wait for a disk's four readers. Clients take turns, and one reader stays free for followers and for the node's
//! own work. A read that has not begun can be canceled.

use std::collections::BTreeMap;

use protocol::PartitionKey;
use replication::{Partition, ReadRequest};
use storage::{ColdRead, Log, RecordQuery, TimestampOffset};

use crate::client_key::ClientKey;
use crate::client_queues::ClientQueues;

/// The steps that run at once in one directory, and those of one client.
const RUNNING_MAX: usize = 3;
const CLIENT_RUNNING_MAX: usize = 2;
/// A search by timestamp can take long, so fewer of the steps are searches. Each client has at most one.
const SEARCHES_MAX: usize = 2;
/// The partitions of a search's step while no other client reads in the directory. Otherwise a step has one.
const STEP_PARTITIONS_MAX: usize = 16;

/// A read copies parts of its log, so it is made only when its step begins.
pub(crate) enum ReadQuery {
    Fetch(ReadRequest),
    /// See [`storage::Log::cold_search`].
    Search(Option<i64>),
    Prepared(Box<ColdRead>),
    /// This one needs no disk, and never enters a [`ReadQueue`].
    Remote(RemoteQuery),
}

/// A read of a log's remote head.
#[derive(Clone, Copy)]
pub(crate) enum RemoteQuery {
    Records {
        query: RecordQuery,
        is_check: bool,
    },
    /// It continues a search that has found `local` in the local segments.
    Search {
        timestamp: Option<i64>,
        local: Option<TimestampOffset>,
        timeout_ms: i64,
    },
}

impl ReadQuery {
    /// Returns `None` if the log has nothing to read there. `prepare` adjusts a read of local segments.
    pub fn of(log: &Log, query: RecordQuery, prepare: impl FnOnce(ColdRead) -> ColdRead) -> Option<ReadQuery> {
        match log.remote_head().contains(&query.offset) {
            true => Some(ReadQuery::Remote(RemoteQuery::Records { query, is_check: false })),
            false => log.cold_read(query).map(|read| ReadQuery::Prepared(Box::new(prepare(read)))),
        }
    }

    pub(in crate::replicas) fn into_read(self, partition: &Partition) -> Option<ColdRead> {
        match self {
            ReadQuery::Fetch(request) => partition.cold_read(&request),
            ReadQuery::Search(timestamp) => Some(partition.log().cold_search(timestamp)),
            ReadQuery::Prepared(read) => Some(*read),
            ReadQuery::Remote(_) => None,
        }
    }
}

pub(in crate::replicas) type ReadQueries = Vec<(PartitionKey, ReadQuery)>;

/// A client's use of one reader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::replicas) struct Turn {
    client: ClientKey,
    is_search: bool,
}

pub(in crate::replicas) struct ReadStep {
    pub turn: Turn,
    pub operation: u64,
    pub queries: ReadQueries,
    /// The operation has further steps in this directory.
    pub has_more: bool,
}

struct QueuedOperation {
    id: u64,
    /// See [`super::cold_reads::RemoteRead::is_for_fetch`].
    is_for_fetch: bool,
}

/// The clients' reads in one directory.
#[derive(Default)]
pub(in crate::replicas) struct ReadQueue {
    /// By operation.
    waiting: BTreeMap<u64, ReadQueries>,
    /// The waiting operations, and `canceled` others.
    reads: ClientQueues<QueuedOperation>,
    searches: ClientQueues<QueuedOperation>,
    canceled: usize,
    running: Vec<Turn>,
    /// A step has returned its records in memory, because the file system cannot report what it has cached.
    keeps_records: bool,
}

impl ReadQueue {
    pub fn add(&mut self, client: ClientKey, operation: u64, queries: ReadQueries) {
        let is_search = matches!(queries.first(), Some((_, ReadQuery::Search(_))));
        let is_for_fetch = matches!(queries.first(), Some((_, ReadQuery::Fetch(_))));
        self.queues(is_search).update(client, |queue| queue.push_back(QueuedOperation { id: operation, is_for_fetch }));
        self.waiting.insert(operation, queries);
    }

    fn queues(&mut self, is_search: bool) -> &mut ClientQueues<QueuedOperation> {
        if is_search { &mut self.searches } else { &mut self.reads }
    }

    /// The kind of work that has fewer readers goes first, and within it the client that has the fewest. Returns the operation's place too.
    fn next_turn(&self, lacks_memory: impl Fn(ClientKey) -> bool) -> Option<(Turn, usize)> {
        let searches = self.running.iter().filter(|turn| turn.is_search).count();
        let readers_of = |turn: &Turn| self.running.iter().filter(|other| other.client == turn.client).count();
        let may_begin = |turn: &Turn| {
            readers_of(turn) < CLIENT_RUNNING_MAX
                && !(turn.is_search && (searches >= SEARCHES_MAX || self.running.contains(turn)))
        };
        let first = |is_search: bool| {
            let queues = if is_search { &self.searches } else { &self.reads };
            let turns = queues.iter().filter_map(|(client, queue)| {
                let turn = Some(Turn { client, is_search }).filter(may_begin)?;
                let [fetches_wait, others_wait] = [client, client.for_share_reads()]
                    .map(|payer| self.keeps_records && !is_search && lacks_memory(payer));
                let waits = |of: &QueuedOperation| if of.is_for_fetch { fetches_wait } else { others_wait };
                Some((turn, queue.iter().position(|operation| !waits(operation))?))
            });
            turns.min_by_key(|(turn, _)| readers_of(turn))
        };
        let prefers_search = 2 * searches < self.running.len();
        first(prefers_search).or_else(|| first(!prefers_search))
    }

    pub fn begin_step(&mut self, lacks_memory: impl Fn(ClientKey) -> bool) -> Option<ReadStep> {
        while self.running.len() < RUNNING_MAX {
            let (turn, at) = self.next_turn(&lacks_memory)?;
            let is_alone = self.running.is_empty() && self.searches.iter().chain(self.reads.iter()).count() == 1;
            let operation = self.queues(turn.is_search).update(turn.client, |queue| queue.remove(at))?.id;
            let Some(mut rest) = self.waiting.remove(&operation) else {
                self.canceled -= 1;
                continue;
            };
            let partitions = match turn.is_search {
                true if is_alone => STEP_PARTITIONS_MAX,
                true => 1,
                false => rest.len(),
            };
            let (queries, has_more) = (rest.split_off(rest.len().saturating_sub(partitions)), !rest.is_empty());
            if has_more {
                self.add(turn.client, operation, rest);
            }
            self.queues(turn.is_search).end_turn(turn.client);
            self.running.push(turn);
            return Some(ReadStep { turn, operation, queries, has_more });
        }
        None
    }

    pub fn may_wait_for_memory(&self) -> bool {
        self.keeps_records && self.running.len() < CLIENT_RUNNING_MAX && self.reads.first().is_some()
    }

    pub fn end_step(&mut self, turn: Turn, has_kept_records: bool) {
        self.keeps_records |= has_kept_records && !turn.client.is_internal();
        let at = self.running.iter().position(|other| *other == turn).expect("the step was running");
        self.running.remove(at);
    }

    /// Drops the operation's steps that have not begun, and returns whether there were any.
    pub fn cancel(&mut self, operation: u64) -> bool {
        let was_waiting = self.waiting.remove(&operation).is_some();
        self.canceled += usize::from(was_waiting);
        // The queues are searched only once the canceled operations are the majority.
        if self.canceled > self.waiting.len() {
            self.reads.retain(|operation| self.waiting.contains_key(&operation.id));
            self.searches.retain(|operation| self.waiting.contains_key(&operation.id));
            self.canceled = 0;
        }
        was_waiting
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use protocol::{LeaderEpoch, Offset};
    use replication::Isolation;

    use super::*;

    fn client(host: u8) -> ClientKey {
        ClientKey::of(None, [10, 0, 0, host].into())
    }

    fn search(partitions: usize) -> ReadQueries {
        (0..partitions).map(|_| (Default::default(), ReadQuery::Search(None))).collect()
    }

    fn fetch() -> ReadQueries {
        let isolation = Isolation::HighWatermark;
        let request = ReadRequest {
            offset: Offset::ZERO,
            bytes_max: 1,
            whole_first: true,
            isolation,
            leader_epoch: LeaderEpoch::ZERO,
            last_fetched_epoch: LeaderEpoch::ZERO,
        };
        vec![(Default::default(), ReadQuery::Fetch(request))]
    }

    #[test]
    fn searches_take_turns_with_one_partition_each_on_two_readers() {
        let mut queue = ReadQueue::default();
        for (operation, host) in (0..).zip([1, 1, 1, 2, 3]) {
            queue.add(client(host), operation, search(30));
        }
        let mut running: VecDeque<ReadStep> = std::iter::from_fn(|| queue.begin_step(|_| false)).collect();
        assert_eq!(running.len(), SEARCHES_MAX);
        let mut steps = BTreeMap::<ClientKey, usize>::new();
        for _ in 0..30 {
            let step = running.pop_front().expect("two are running");
            *steps.entry(step.turn.client).or_default() += step.queries.len();
            queue.end_step(step.turn, false);
            running.extend(queue.begin_step(|_| false));
        }
        assert_eq!(steps.into_values().collect::<Vec<_>>(), [10; 3]);
    }

    #[test]
    fn fetches_and_share_reads_wait_for_the_memory_of_separate_accounts() {
        let mut queue = ReadQueue { keeps_records: true, ..ReadQueue::default() };
        queue.add(client(1), 1, fetch());
        queue.reads.update(client(1), |of| of.push_back(QueuedOperation { id: 2, is_for_fetch: false }));
        queue.waiting.insert(2, Vec::new());
        let accounts = [client(1), client(1).for_share_reads()];
        let begun = [2, 1, 1, 0]
            .map(|full| queue.begin_step(|payer| accounts[..full].contains(&payer)).map(|step| step.operation));
        assert_eq!(begun, [None, Some(2), None, Some(1)]);
    }

    #[test]
    fn a_busy_client_leaves_a_reader_to_others_and_its_canceled_reads_never_begin() {
        let mut queue = ReadQueue::default();
        (0..100).for_each(|operation| queue.add(client(1), operation, fetch()));
        let running: Vec<ReadStep> = std::iter::from_fn(|| queue.begin_step(|_| false)).collect();
        assert_eq!(running.len(), CLIENT_RUNNING_MAX);
        queue.add(client(2), 100, fetch());
        queue.add(client(3), 101, search(1));
        let mut next_after = |ended: Option<Turn>| {
            ended.into_iter().for_each(|turn| queue.end_step(turn, false));
            queue.begin_step(|_| false).map(|step| step.operation)
        };
        assert_eq!([None, None, Some(running[0].turn)].map(&mut next_after), [Some(101), None, Some(100)]);
        assert_eq!((0..99).filter(|operation| queue.cancel(*operation)).count(), 97);
        queue.end_step(running[1].turn, false);
        assert_eq!(queue.begin_step(|_| false).map(|step| step.operation), Some(99));
        assert!(queue.reads.first().is_none() && queue.canceled == 0);
    }
}

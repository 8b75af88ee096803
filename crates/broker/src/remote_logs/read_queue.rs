//! The reads that wait for a reader of remote storage. Clients take turns, and each client's reads go in order.
//!
//! A fetch rarely waits long, so a read of records keeps its place after its fetch is over, and the next fetch takes that place.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use storage::{ReadAnswer, RecordQuery};

use crate::client_key::ClientKey;
use crate::client_queues::ClientQueues;
use crate::replicas::{RemoteQuery, RemoteRead, Replicas};
use crate::world::World;

/// Clients give up on a fetch after 30 s.
pub(super) const RECORDS_WAIT_MS: i64 = 10_000;
/// A read for dead letters waits this long for the store, and is then repeated.
const HUNG_MS: i64 = 60_000;

pub(super) struct Read {
    pub request: RemoteRead,
    pub began_ms: i64,
    pub deadline_ms: i64,
    /// The size of the large first batch at which an earlier attempt has stopped, or 0.
    pub batch_bytes: usize,
    is_answered: bool,
}

impl Read {
    pub fn new(request: RemoteRead, now_ms: i64) -> Read {
        let wait_ms =
            if let RemoteQuery::Search { timeout_ms, .. } = request.query { timeout_ms } else { RECORDS_WAIT_MS };
        Read {
            request,
            began_ms: now_ms,
            deadline_ms: now_ms.saturating_add(wait_ms),
            batch_bytes: 0,
            is_answered: false,
        }
    }

    /// A search has none.
    pub fn record_query(&self) -> Option<RecordQuery> {
        if let RemoteQuery::Records { query, .. } = self.request.query { Some(query) } else { None }
    }

    /// The query of a read that may take the result of another one.
    pub fn shared_query(&self) -> Option<RecordQuery> {
        if let RemoteQuery::Records { query, is_check: false } = self.request.query { Some(query) } else { None }
    }

    /// The account in the memory for responses that the read uses. Dead letters have their own budget.
    pub fn payer(&self) -> ClientKey {
        if self.request.is_for_fetch { self.request.client } else { self.request.client.for_share_reads() }
    }

    pub fn is_awaited(&self, replicas: &Replicas) -> bool {
        !self.is_answered && replicas.awaits_remote_read(&self.request)
    }

    /// Whether this read asks for the same records as an earlier one, whose fetch is over.
    pub fn repeats(&self, earlier: &Read, replicas: &Replicas) -> bool {
        let place = |read: &Read| Some((read.request.key, read.record_query()?.offset));
        place(self).is_some() && place(self) == place(earlier) && !earlier.is_awaited(replicas)
    }

    /// Only the first answer counts.
    pub fn answer(&mut self, result: Result<ReadAnswer, ErrorCode>, replicas: &mut Replicas, world: &World<'_>) {
        if !std::mem::replace(&mut self.is_answered, true) {
            replicas.on_remote_read(self.request, result, world);
        }
    }

    /// A fetch gets no records, and asks again.
    pub fn time_out(&mut self, replicas: &mut Replicas, world: &World<'_>) {
        let result = self.record_query().map(|_| ReadAnswer::Nothing).ok_or(ErrorCode::RequestTimedOut);
        self.answer(result, replicas, world);
    }

    /// No client waits for such a read, and a second attempt would wait behind all other dead letters.
    pub fn is_for_dead_letters(&self) -> bool {
        self.request.client == ClientKey::DEAD_LETTERS
    }

    /// Call this when a job begins to serve the read.
    pub fn on_started(&mut self, now_ms: i64) {
        if self.is_for_dead_letters() {
            self.deadline_ms = now_ms + HUNG_MS;
        }
    }
}

#[derive(Default)]
pub(super) struct ReadQueue {
    clients: ClientQueues<Read>,
    /// The number of reads of records.
    fetches: usize,
}

impl ReadQueue {
    pub fn fetches(&self) -> usize {
        self.fetches
    }

    pub fn iter(&self) -> impl Iterator<Item = &Read> {
        self.clients.iter().flat_map(|(_, queue)| queue)
    }

    /// Returns the read that has lost its place, or has got none.
    // DIFFERS: Kafka answers UNKNOWN_SERVER_ERROR while its readers' queue is full. Here the fetch gets no records. Each client may
    // exceed the limit by a small part of it, and a fetch that has no waiting read takes a place from its client's fetch with the most.
    pub fn add(&mut self, read: Read, fetches_max: usize, replicas: &Replicas) -> Option<Read> {
        let reserve =
            if self.fetches < fetches_max { 0 } else { (fetches_max / 2 / self.clients.iter().count().max(1)).max(1) };
        let fetches = &mut self.fetches;
        self.clients.update(read.request.client, |queue| {
            if read.record_query().is_none() {
                queue.push_back(read);
                return None;
            }
            if let Some(earlier) = queue.iter_mut().find(|earlier| read.repeats(earlier, replicas)) {
                let batch_bytes = earlier.batch_bytes;
                return Some(std::mem::replace(earlier, Read { batch_bytes, ..read }));
            }
            // A share partition's read does not lose its place to the fetches that wait for their client's memory.
            let peers = || queue.iter().filter(|other| other.request.is_for_fetch == read.request.is_for_fetch).count();
            // Their memory pool bounds the reads for dead letters.
            if *fetches < fetches_max || read.is_for_dead_letters() || peers() < reserve {
                *fetches += 1;
                queue.push_back(read);
                return None;
            }
            // Each fetch has its number of reads, and the position of its last one.
            let mut places = BTreeMap::<u64, (usize, usize)>::new();
            for (at, other) in queue.iter().enumerate().filter(|(_, other)| other.record_query().is_some()) {
                let place = places.entry(other.request.operation).or_default();
                *place = (place.0 + 1, at);
            }
            match places.values().max().filter(|_| !places.contains_key(&read.request.operation)) {
                Some((2.., at)) => {
                    queue.push_back(read);
                    queue.remove(*at)
                }
                _ => Some(read),
            }
        })
    }

    /// Takes back a read that has stopped at a large batch. It goes before its client's reads that have not begun.
    pub fn put_back(&mut self, read: Read, batch_bytes: usize) {
        self.fetches += 1;
        self.clients.update(read.request.client, |queue| {
            queue.insert(queue.iter().take_while(|other| other.batch_bytes > 0).count(), Read { batch_bytes, ..read });
        });
    }

    /// Returns the first read that `may_begin` of the next client that `has_room`, and ends that client's turn.
    pub fn take_next(
        &mut self,
        has_room: impl Fn(ClientKey) -> bool,
        mut may_begin: impl FnMut(&Read) -> bool,
    ) -> Option<Read> {
        let (client, at) = (self.clients.iter().filter(|(client, _)| has_room(*client)))
            .find_map(|(client, queue)| Some((client, queue.iter().position(&mut may_begin)?)))?;
        let read = self.clients.update(client, |queue| queue.remove(at))?;
        self.clients.end_turn(client);
        self.fetches -= usize::from(read.record_query().is_some());
        Some(read)
    }

    /// Answers the reads whose time is up, and drops the searches that nobody waits for. Dead letters go on waiting.
    pub fn expire(&mut self, replicas: &mut Replicas, world: &World<'_>) {
        let now_ms = world.now.mono_ms;
        for client in Vec::from_iter(self.clients.iter().map(|(client, _)| client)) {
            let stays = |read: &mut Read| {
                let (is_fetch, is_awaited) = (read.record_query().is_some(), read.is_awaited(replicas));
                if read.deadline_ms > now_ms && (is_fetch || is_awaited) {
                    return true;
                }
                if !(read.is_for_dead_letters() && is_awaited) {
                    read.time_out(replicas, world);
                }
                read.deadline_ms = now_ms + RECORDS_WAIT_MS;
                let stays = is_fetch && is_awaited;
                self.fetches -= usize::from(is_fetch && !stays);
                stays
            };
            self.clients.update(client, |queue| queue.retain_mut(stays));
        }
    }
}

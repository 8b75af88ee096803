//! Incremental fetch sessions (KIP-227): applies each Fetch request to its session.

use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::{FetchTopic, ForgottenTopic};
use protocol::wire::Uuid;
use replication::{FetchSession, Isolation, MISSING_MAX, ReadRequest, Reader, SessionEntry, SessionId};

use crate::gateway::Context;
use crate::limits::{Limit, MemoryBudget, may_hold};
use crate::replicas::purgatory::FetchSource;
use crate::replicas::{Outcome, Replicas, World};

/// A partition in a request. `name` is set only in versions that identify topics by name.
struct RequestedPartition<'r> {
    id: Option<Uuid>,
    name: Option<&'r str>,
    partition: i32,
}

impl Replicas {
    /// Rule 24: finds or creates the request's session and applies the request to it.
    pub fn fetch_source(
        &mut self,
        request: &FetchRequest<'_>,
        reader: Reader,
        cx: &Context,
        world: &World<'_>,
    ) -> Result<(FetchSource, bool), ErrorCode> {
        let by_id = cx.reply.version >= FetchTopic::TOPIC_ID_SINCE;
        let is_follower = matches!(reader, Reader::Follower { .. });
        if let Reader::Follower { id, .. } = reader
            && world.image.brokers.contains_key(&id)
        {
            self.fetch_ends_ms.insert(id, world.now.mono_ms + i64::from(request.max_wait_ms.max(0)));
        }
        let id = SessionId(request.session_id);
        if request.session_epoch > 0 {
            let session = self.sessions.resume(id, request.session_epoch, by_id, world.now)?;
            let (bytes_before, is_consumers) = (session.bytes(), !session.is_follower);
            if let Some(waiting) = self.purgatory.fetches().of_session(id) {
                // The waiting fetch arrived on another connection, and its client has abandoned it.
                self.refuse_fetch(waiting, ErrorCode::InvalidFetchSessionEpoch);
            }
            for topic in &request.forgotten_topics_data {
                self.forget_in_session(id, topic, by_id, world);
            }
            if !by_id {
                self.renew_names(id, world);
            }
            for (asked, entry) in self.entries(request, by_id, world) {
                self.put_in_session(id, asked, entry);
            }
            let bytes = self.sessions.get_mut(id).map_or(0, |session| session.bytes());
            if is_consumers && bytes > bytes_before && !self.admit_growth(id, world) {
                self.sessions.close(id);
                return Err(ErrorCode::FetchSessionIdNotFound);
            }
            if bytes == 0 {
                // Kafka closes an empty session, and its clients expect that.
                self.sessions.close(id);
                return Ok((FetchSource::Own(Box::new(FetchSession::new(is_follower, by_id))), true));
            }
            return Ok((FetchSource::Session(id), false));
        }
        if request.session_id != 0 {
            self.sessions.close(id);
        }
        let mut session = FetchSession::new(is_follower, by_id);
        for (asked, entry) in self.entries(request, by_id, world) {
            put(&mut session, &asked, entry);
        }
        if request.session_epoch < 0 || session.is_empty() {
            return Ok((FetchSource::Own(Box::new(session)), true));
        }
        session.client = cx.client_key().number();
        Ok((self.open_session(session, world), true))
    }

    fn open_session(&mut self, session: FetchSession, world: &World<'_>) -> FetchSource {
        let mut is_admitted =
            || !has_too_many_missing(&session, world) && self.make_room(session.client, session.bytes(), world);
        if !session.is_follower && !is_admitted() {
            return FetchSource::Own(Box::new(session));
        }
        let opened = self.sessions.open(session, || self.rng.i32(..), world.now);
        self.end_evicted_fetches();
        opened.map_or_else(FetchSource::Own, FetchSource::Session)
    }

    /// Whether a client may keep its sessions and add `bytes`. Idle sessions of any client make room.
    fn make_room(&mut self, client: u64, bytes: usize, world: &World<'_>) -> bool {
        let limit = MemoryBudget::of(world.config).sessions();
        let fits = self.sessions.make_room(client, |own, total| may_hold(own + bytes, total + bytes, limit), world.now);
        self.end_evicted_fetches();
        fits
    }

    fn end_evicted_fetches(&mut self) {
        while let Some(id) = self.sessions.pop_evicted() {
            if let Some(waiting) = self.purgatory.fetches().of_session(id) {
                self.refuse_fetch(waiting, ErrorCode::FetchSessionIdNotFound);
            }
        }
    }

    #[cold]
    fn refuse_fetch(&mut self, id: u64, code: ErrorCode) {
        let wait = self.drop_fetch(id);
        self.outcomes.extend(wait.map(|wait| Outcome::FetchRefused(wait, code)));
    }

    pub fn session_bytes(&self) -> usize {
        self.sessions.consumer_bytes()
    }

    /// Whether a consumer's session that has grown may stay.
    fn admit_growth(&mut self, id: SessionId, world: &World<'_>) -> bool {
        let session = self.sessions.get_mut(id).filter(|session| !has_too_many_missing(session, world));
        session.map(|session| session.client).is_some_and(|client| self.make_room(client, 0, world))
    }

    /// The limit that keeps a consumer's new session out of the cache. A consumer without a session sends full requests.
    pub fn exceeded_limit(&self, session: &FetchSession, world: &World<'_>) -> Option<Limit> {
        if has_too_many_missing(session, world) {
            return Some(Limit::MissingPartitions(MISSING_MAX));
        }
        let (bytes, limit) = (session.bytes(), MemoryBudget::of(world.config).sessions());
        let (own, total) = self.sessions.bytes_of(session.client);
        (!may_hold(own + bytes, total + bytes, limit)).then_some(Limit::Sessions(limit))
    }

    fn entries<'r>(
        &self,
        request: &'r FetchRequest<'_>,
        by_id: bool,
        world: &World<'_>,
    ) -> Vec<(RequestedPartition<'r>, SessionEntry)> {
        let mut out = Vec::new();
        for topic in &request.topics {
            let (id, name) = match by_id {
                true => (Some(topic.topic_id), None),
                false => (world.image.topic_ids.get(topic.topic.as_ref()).copied(), Some(topic.topic.as_ref())),
            };
            for p in &topic.partitions {
                let entry = SessionEntry {
                    offset: p.fetch_offset,
                    log_start: p.log_start_offset,
                    // DIFFERS: Kafka answers a Fetch request with a negative `partition_max_bytes` with
                    // UNKNOWN_SERVER_ERROR. Zwirn treats the value as 0.
                    bytes_max: p.partition_max_bytes.max(0).unsigned_abs(),
                    // Any negative epoch means that there is none.
                    leader_epoch: p.current_leader_epoch.max(-1),
                    last_fetched_epoch: p.last_fetched_epoch,
                    sent_high_watermark: -1,
                    sent_log_start: -1,
                    sent_requested_start: -1,
                };
                out.push((RequestedPartition { id, name, partition: p.partition }, entry));
            }
        }
        out
    }

    fn put_in_session(&mut self, id: SessionId, asked: RequestedPartition<'_>, entry: SessionEntry) {
        if let Some(topic) = asked.id {
            self.sessions.put(id, PartitionKey::new(topic, asked.partition), entry);
        }
        let Some(session) = self.sessions.get_mut(id) else { return };
        match (asked.id, asked.name) {
            (Some(topic), Some(name)) => session.name(topic, name),
            (None, Some(name)) => session.put_missing(name, asked.partition, entry),
            (_, None) => {}
        }
    }

    fn forget_in_session(&mut self, id: SessionId, topic: &ForgottenTopic<'_>, by_id: bool, world: &World<'_>) {
        let topic_id = match by_id {
            true => Some(topic.topic_id),
            false => world.image.topic_ids.get(topic.topic.as_ref()).copied(),
        };
        for partition in &topic.partitions {
            if let Some(topic_id) = topic_id {
                self.sessions.forget(id, PartitionKey::new(topic_id, *partition));
            }
            if let Some(session) = self.sessions.get_mut(id).filter(|_| !by_id) {
                session.forget_missing(&topic.topic, *partition);
            }
        }
    }

    /// Resolves a session's topic names again, because topics may have been deleted, created or recreated with a new
    /// id.
    fn renew_names(&mut self, id: SessionId, world: &World<'_>) {
        let Some(session) = self.sessions.get_mut(id) else { return };
        let is_same = |(topic, name): &(Uuid, &str)| world.image.topic_ids.get(*name) == Some(topic);
        let gone: Vec<Uuid> = session.names().filter(|named| !is_same(named)).map(|(topic, _)| topic).collect();
        for topic in gone {
            self.sessions.on_topic_deleted(id, topic);
        }
        let Some(session) = self.sessions.get_mut(id) else { return };
        let come: Vec<(String, i32, Uuid)> = session
            .missing()
            .filter_map(|(name, partition)| Some((name.to_owned(), partition, *world.image.topic_ids.get(name)?)))
            .collect();
        for (name, partition, topic) in come {
            let Some(session) = self.sessions.get_mut(id) else { return };
            if let Some(entry) = session.forget_missing(&name, partition) {
                self.put_in_session(id, RequestedPartition { id: Some(topic), name: Some(&name), partition }, entry);
            }
        }
    }

    /// Rule 3: a follower's fetch offset reports its log end.
    pub fn note_follower(&mut self, request: &FetchRequest<'_>, id: i32, broker_epoch: i64, world: &World<'_>) {
        for topic in &request.topics {
            for p in &topic.partitions {
                let key = PartitionKey::new(topic.topic_id, p.partition);
                let read = ReadRequest {
                    offset: p.fetch_offset,
                    bytes_max: 0,
                    whole_first: false,
                    isolation: Isolation::LogEnd,
                    leader_epoch: p.current_leader_epoch,
                    last_fetched_epoch: p.last_fetched_epoch,
                };
                self.note_fetch(key, &read, id, p.log_start_offset, broker_epoch, world);
            }
        }
    }

    pub(in crate::replicas) fn note_fetch(
        &mut self,
        key: PartitionKey,
        read: &ReadRequest,
        id: i32,
        log_start: i64,
        broker_epoch: i64,
        world: &World<'_>,
    ) {
        let Some(replica) = self.table.get_mut(key) else { return };
        let moved = replica.partition.on_follower_fetch(read, id, log_start, broker_epoch, world.now);
        if moved || self.purgatory.has_waiting_deletes(key) {
            self.purgatory.touch(key);
        }
        if replica.partition.might_expand(id) {
            self.isr.review(key);
        }
        // A follower that has lost its oldest segments keeps its start, so its start shows what was deleted.
        if replica.partition.log().unconfirmed_offsets().is_some_and(|offsets| offsets.start < log_start) {
            self.failures.extend(replica.partition.move_log_start(|log| log.confirm_start(log_start, world.now)).err());
            self.check_damage(key, world);
        }
    }
}

fn has_too_many_missing(session: &FetchSession, world: &World<'_>) -> bool {
    session.has_too_many_missing(|key| world.image.partition(key.topic_id, key.partition).is_some())
}

/// Adds a partition to a session that is not in the cache yet.
fn put(session: &mut FetchSession, asked: &RequestedPartition<'_>, entry: SessionEntry) {
    match (asked.id, asked.name) {
        (None, Some(name)) => session.put_missing(name, asked.partition, entry),
        (None, None) => {}
        (Some(topic), name) => {
            session.put(PartitionKey::new(topic, asked.partition), entry);
            if let Some(name) = name {
                session.name(topic, name);
            }
        }
    }
}

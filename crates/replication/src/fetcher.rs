//! The follower's side of a fetch session (KIP-227): it builds the requests to one leader and
//! tracks the responses.
//!
//! A request lists only the partitions whose position has changed since it was last sent, so idle
//! partitions cost nothing. The node sends the requests and writes the logs.

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic, ForgottenTopic, ReplicaState};
use protocol::messages::fetch_response::PartitionData;
use protocol::messages::{FetchRequest, FetchResponse};
use protocol::records::Batches;
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};

use crate::fetch_window::FetchWindow;

/// The next request waits this long for the records of the last response to be written. After that it leaves out the
/// partitions on the slow disk.
const WRITE_WAIT_MS: i64 = 20;
const THROTTLE_MS_MAX: i64 = 600_000;

/// A follower's next fetch offset, and the leader epoch that it believes to be current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchPosition {
    pub offset: Offset,
    pub log_start: Offset,
    pub last_epoch: LeaderEpoch,
    pub leader_epoch: LeaderEpoch,
}

/// One partition of a fetch response, with the position that was requested.
pub struct FetchResult<'a> {
    pub key: PartitionKey,
    pub position: FetchPosition,
    pub data: &'a PartitionData<'a>,
}

/// The result of processing one partition of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetcherOutcome {
    /// The position has not changed, so the next request can omit the partition.
    Unchanged,
    /// The log was appended to or truncated, so the next request sends the new position.
    Moved,
    /// The partition is not fetched again before this time.
    Backoff { until_ms: i64 },
}

#[derive(Clone, Copy)]
pub struct Limits {
    pub min_bytes: i32,
    pub max_wait_ms: i32,
    pub partition_max_bytes: i32,
    pub response_max_bytes: i32,
}

/// Invariants: `sent` and `leaving` together are the partitions of the leader's session; `changed`
/// and `delayed` are subsets of `wanted`; `has_sent_wake_up` is set only while a request is in
/// flight.
pub struct Fetcher {
    local: NodeId,
    session_id: i32,
    session_epoch: i32,
    wanted: BTreeSet<PartitionKey>,
    sent: BTreeMap<PartitionKey, FetchPosition>,
    changed: BTreeSet<PartitionKey>,
    /// Partitions that the next request removes from the leader's session.
    leaving: BTreeSet<PartitionKey>,
    delayed: BTreeMap<PartitionKey, i64>,
    in_flight: bool,
    /// A [`Fetcher::wake_up_request`] was sent for the request in flight.
    has_sent_wake_up: bool,
    not_before_ms: i64,
    /// The time until which the next request waits for writes, once it has begun to.
    write_wait_ms: Option<i64>,
    is_waiting_for_writes: bool,
    /// See [`Fetcher::renew_session`].
    wants_new_session: bool,
    /// A source's last response had news of all partitions in the session, as of this time.
    answered_ms: Option<i64>,
    window: FetchWindow,
    /// The first partition for which a source's last response had no room. Only a source with a session lets the partitions take turns.
    starved: Option<PartitionKey>,
}

impl Fetcher {
    pub fn new(local: NodeId) -> Self {
        Self {
            local,
            session_id: 0,
            session_epoch: 0,
            wanted: BTreeSet::new(),
            sent: BTreeMap::new(),
            changed: BTreeSet::new(),
            leaving: BTreeSet::new(),
            delayed: BTreeMap::new(),
            in_flight: false,
            has_sent_wake_up: false,
            not_before_ms: i64::MIN,
            write_wait_ms: None,
            is_waiting_for_writes: false,
            wants_new_session: false,
            answered_ms: None,
            window: FetchWindow::NEW,
            starved: None,
        }
    }

    pub fn add(&mut self, key: PartitionKey) {
        self.wanted.insert(key);
        self.delayed.remove(&key);
        self.changed.insert(key);
    }

    pub fn remove(&mut self, key: PartitionKey) {
        self.wanted.remove(&key);
        self.leave(key);
        self.changed.remove(&key);
        self.delayed.remove(&key);
    }

    /// Removes the partition from the leader's session, unless the next request lists it again.
    fn leave(&mut self, key: PartitionKey) {
        if self.sent.remove(&key).is_some() {
            self.leaving.insert(key);
        }
    }

    /// Leaves the partition out until this time. Its position is sent again afterwards even if it is unchanged, because the
    /// leader may not have recorded it.
    pub fn back_off(&mut self, key: PartitionKey, until_ms: i64) {
        if self.wanted.contains(&key) {
            self.delayed.insert(key, until_ms);
            self.leave(key);
            self.changed.remove(&key);
        }
    }

    /// Extends the backoff of each partition whose backoff has ended and for which `waits` returns
    /// true.
    pub fn extend_backoff(&mut self, waits: &dyn Fn(PartitionKey) -> bool, now: Now, until_ms: i64) {
        for (key, at) in &mut self.delayed {
            if *at <= now.mono_ms && waits(*key) {
                *at = until_ms;
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Whether a later request will remove partitions of this topic from the session.
    pub fn has_to_forget(&self, topic: Uuid) -> bool {
        self.leaving.range(PartitionKey::topic_range(topic)).next().is_some()
    }

    pub fn is_in_flight(&self) -> bool {
        self.in_flight
    }

    pub fn partitions(&self) -> impl Iterator<Item = PartitionKey> + '_ {
        self.wanted.iter().copied()
    }

    /// When the next request is due.
    pub fn next_deadline(&self) -> i64 {
        if self.in_flight {
            return if self.has_new_partitions() { i64::MIN } else { i64::MAX };
        }
        if self.wanted.is_empty() {
            return i64::MAX;
        }
        let has_active = self.wanted.len() > self.delayed.len();
        let delayed = self.delayed.values().copied().min().unwrap_or(i64::MAX);
        let due = if has_active { i64::MIN } else { delayed };
        due.max(self.not_before_ms).max(self.write_wait_ms.filter(|_| self.is_waiting_for_writes).unwrap_or(i64::MIN))
    }

    /// Returns whether the next request should wait, because a fetch offset acknowledges the records before it.
    pub fn waits_for_writes(&mut self, is_unwritten: &dyn Fn(PartitionKey) -> bool, now: Now) -> bool {
        self.is_waiting_for_writes = !self.in_flight
            && self.changed.iter().any(|key| is_unwritten(*key))
            && now.mono_ms < *self.write_wait_ms.get_or_insert(now.mono_ms + WRITE_WAIT_MS);
        self.is_waiting_for_writes
    }

    /// All records of the partition can be acknowledged now.
    pub fn on_written(&mut self, key: PartitionKey) {
        self.is_waiting_for_writes = false;
        if self.awaits_write(key) {
            self.add(key);
        }
    }

    /// Whether the partition is left out until [`Fetcher::on_written`].
    pub fn awaits_write(&self, key: PartitionKey) -> bool {
        self.delayed.get(&key) == Some(&i64::MAX)
    }

    /// Whether partitions were added that the request in flight does not list.
    fn has_new_partitions(&self) -> bool {
        !self.has_sent_wake_up && !self.changed.is_empty()
    }

    // DIFFERS: In Kafka a follower starts to fetch a new partition only after the leader has
    // answered the fetch in flight, which takes up to `replica.fetch.wait.max.ms`. After a
    // failover, acks=all producers wait that long too. Here the follower ends the wait at once.
    //
    /// Returns an empty fetch request if partitions were added while a fetch is in flight. It makes
    /// a Zwirn leader complete the delayed fetch on the same connection, so that the next fetch can
    /// list them. Apache Kafka reads it only afterwards, and it has no effect there.
    pub fn wake_up_request(&mut self, broker_epoch: i64) -> Option<FetchRequest<'static>> {
        if !self.in_flight || !self.has_new_partitions() {
            return None;
        }
        self.has_sent_wake_up = true;
        let replica_state = self.replica_state(broker_epoch);
        Some(FetchRequest { replica_id: -1, replica_state, session_epoch: -1, ..Default::default() })
    }

    fn replica_state(&self, replica_epoch: i64) -> ReplicaState {
        ReplicaState { replica_id: self.local.0, replica_epoch, ..Default::default() }
    }

    /// Returns the next request if one is due. For a partition that must not be fetched yet, `position` returns
    /// the end of its backoff. With `i64::MAX` it waits for [`Fetcher::on_written`].
    pub fn next_request(
        &mut self,
        limits: &Limits,
        broker_epoch: i64,
        position: &mut dyn FnMut(PartitionKey) -> Result<FetchPosition, i64>,
        now: Now,
    ) -> Option<FetchRequest<'static>> {
        if self.in_flight || now.mono_ms < self.not_before_ms {
            return None;
        }
        self.end_backoffs(now);
        if self.wanted.len() == self.delayed.len() {
            return None;
        }
        let is_renewal = std::mem::take(&mut self.wants_new_session);
        if is_renewal {
            self.on_failure(self.not_before_ms);
        }
        let is_full = self.session_epoch == 0;
        if is_full {
            self.sent.clear();
            self.changed = self.wanted.iter().filter(|k| !self.delayed.contains_key(k)).copied().collect();
        }
        let mut topics: Vec<FetchTopic<'static>> = Vec::new();
        for key in std::mem::take(&mut self.changed) {
            let Ok(at) = position(key).map_err(|until_ms| self.back_off(key, until_ms)) else { continue };
            if self.delayed.contains_key(&key) || self.sent.get(&key) == Some(&at) {
                continue;
            }
            if self.sent.insert(key, at).is_none() {
                self.leaving.remove(&key);
            }
            let partition = FetchPartition {
                partition: key.partition,
                current_leader_epoch: at.leader_epoch.0,
                fetch_offset: at.offset.0,
                last_fetched_epoch: at.last_epoch.0,
                log_start_offset: at.log_start.0,
                partition_max_bytes: limits.partition_max_bytes,
                ..Default::default()
            };
            let topic_id = key.topic_id;
            match topics.last_mut().filter(|t| t.topic_id == topic_id) {
                Some(topic) => topic.partitions.push(partition),
                None => topics.push(FetchTopic { topic_id, partitions: vec![partition], ..Default::default() }),
            }
        }
        self.write_wait_ms = None;
        if self.wanted.len() == self.delayed.len() {
            return None;
        }
        self.in_flight = true;
        // The fetch must not outlast the earliest backoff.
        let delayed_ms = self.delayed.values().min().map_or(i64::MAX, |at| at - now.mono_ms);
        Some(FetchRequest {
            replica_id: -1,
            replica_state: self.replica_state(broker_epoch),
            max_wait_ms: if is_renewal { 0 } else { i64::from(limits.max_wait_ms).min(delayed_ms) as i32 },
            min_bytes: limits.min_bytes,
            max_bytes: limits.response_max_bytes,
            session_id: self.session_id,
            session_epoch: self.session_epoch,
            topics,
            forgotten_topics_data: self.take_forgotten(),
            ..Default::default()
        })
    }

    #[inline]
    fn end_backoffs(&mut self, now: Now) {
        if !self.delayed.is_empty() {
            self.changed.extend(self.delayed.extract_if(.., |_, at| *at <= now.mono_ms).map(|(key, _)| key));
        }
    }

    /// Takes the partitions that are to be removed from the leader's session.
    fn take_forgotten(&mut self) -> Vec<ForgottenTopic<'static>> {
        let mut topics: Vec<ForgottenTopic<'static>> = Vec::new();
        for key in std::mem::take(&mut self.leaving) {
            match topics.last_mut().filter(|t| t.topic_id == key.topic_id) {
                Some(topic) => topic.partitions.push(key.partition),
                None => topics.push(ForgottenTopic {
                    topic_id: key.topic_id,
                    partitions: vec![key.partition],
                    ..Default::default()
                }),
            }
        }
        topics
    }

    /// Processes a response, and calls `handle` for each of its partitions that is still wanted.
    pub fn on_response<'a>(
        &mut self,
        response: &'a FetchResponse<'a>,
        handle: &mut dyn FnMut(FetchResult<'a>) -> FetcherOutcome,
    ) -> Result<(), ErrorCode> {
        self.on_request_ended();
        let code = ErrorCode::from_i16(response.error_code);
        if code != ErrorCode::None {
            self.forget_session();
            return Err(code);
        }
        if self.session_epoch == 0 {
            self.session_id = response.session_id;
        }
        // A session id of 0 means that the leader has created no session, so every request is a
        // full one.
        self.session_epoch = if self.session_id == 0 { 0 } else { next_epoch(self.session_epoch) };
        for topic in &response.responses {
            for data in &topic.partitions {
                let key = PartitionKey::new(topic.topic_id, data.partition_index);
                let Some(position) = self.sent.get(&key).copied().filter(|_| self.wanted.contains(&key)) else {
                    continue;
                };
                match handle(FetchResult { key, position, data }) {
                    FetcherOutcome::Unchanged => {}
                    FetcherOutcome::Moved => {
                        self.changed.insert(key);
                    }
                    FetcherOutcome::Backoff { until_ms } => self.back_off(key, until_ms),
                }
            }
        }
        if response.session_id != self.session_id {
            // The leader has closed the session, which it does when the session is empty.
            self.forget_session();
        }
        Ok(())
    }

    /// Makes the next request a full one that does not wait, so that its response has the offsets of every partition.
    pub fn renew_session(&mut self) {
        self.wants_new_session = true;
    }

    /// Limits the size of a request to a source, and delays the next one. All fetchers use the same ticks, so both clusters wake once for them.
    pub fn pace_source_request(&mut self, request: &mut FetchRequest<'_>, interval_ms: i64, now: Now) {
        self.starved.take().and_then(|key| rotate_to(key, &mut request.topics));
        request.max_bytes = request.max_bytes.min(self.window.on_request(now.mono_ms));
        self.not_before_ms = now.mono_ms + interval_ms - now.mono_ms.rem_euclid(interval_ms.max(1));
    }

    /// Another cluster's quotas apply to its mirrors (KIP-219). A throttled response is empty whatever the logs hold.
    pub fn on_source_response(&mut self, response: &FetchResponse<'_>, bytes: usize, now: Now) {
        self.window.on_response(bytes, now.mono_ms);
        let topics = response.responses.iter().filter(|_| response.session_id == 0);
        self.starved = topics.flat_map(|topic| topic.partitions.iter().map(move |data| (topic, data))).find_map(
            |(topic, data)| {
                let key = PartitionKey::new(topic.topic_id, data.partition_index);
                let has_batch =
                    data.records.as_ref().is_some_and(|records| Batches::new(records.bytes()).next().is_some());
                (!has_batch && self.sent.get(&key)?.offset.0 < data.high_watermark).then_some(key)
            },
        );
        match response.throttle_time_ms {
            ms @ 1.. => self.not_before_ms = now.mono_ms + i64::from(ms).min(THROTTLE_MS_MAX),
            _ if response.error_code == 0 => self.answered_ms = Some(now.mono_ms),
            _ => {}
        }
    }

    /// When the source has last confirmed that it has nothing new for a partition.
    pub fn answered_ms(&self, key: PartitionKey) -> Option<i64> {
        self.answered_ms.filter(|_| self.wanted.contains(&key) && !self.delayed.contains_key(&key))
    }

    fn on_request_ended(&mut self) {
        self.in_flight = false;
        self.has_sent_wake_up = false;
    }

    /// The request got no response, so the session's state is unknown. A new session starts after
    /// `until_ms`. Its request names the old one, which frees that slot of the leader's cache.
    pub fn on_failure(&mut self, until_ms: i64) {
        let old_session = self.session_id;
        if self.in_flight {
            self.window = FetchWindow::NEW;
        }
        self.on_request_ended();
        self.forget_session();
        (self.session_id, self.not_before_ms) = (old_session, until_ms);
    }

    /// Ends the backoff, because the leader is reachable again or has restarted.
    pub fn reset_backoff(&mut self) {
        self.not_before_ms = i64::MIN;
    }

    fn forget_session(&mut self) {
        self.session_id = 0;
        self.session_epoch = 0;
        self.sent.clear();
        self.leaving.clear();
        self.changed.extend(self.wanted.iter().copied());
    }
}

/// Makes a request begin with this partition, which splits its topic.
fn rotate_to(key: PartitionKey, topics: &mut Vec<FetchTopic<'_>>) -> Option<()> {
    let at = topics.iter().position(|topic| topic.topic_id == key.topic_id)?;
    topics.rotate_left(at);
    let partitions = Vec::from_iter(topics[0].partitions.extract_if(.., |p| p.partition < key.partition));
    topics.push(FetchTopic { topic_id: key.topic_id, partitions, ..Default::default() });
    topics.retain(|topic| !topic.partitions.is_empty());
    Some(())
}

/// The epoch wraps around to 1, because 0 requests a new session.
pub(crate) fn next_epoch(epoch: i32) -> i32 {
    if epoch == i32::MAX { 1 } else { epoch + 1 }
}

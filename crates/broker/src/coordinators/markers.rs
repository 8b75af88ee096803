//! Sends transaction markers from the coordinator to the partition leaders (WriteTxnMarkers).
//!
//! The markers that are due at the end of a turn go out in one request per leader. If a marker is not written, the
//! coordinator looks up the leader again and retries after a short delay. It retries for as long as it is the
//! coordinator, because a prepared transaction must complete.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use coordinator::Producer;
use coordinator::transactions::{Markers, TopicPartition};
use protocol::NodeId;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic};
use protocol::messages::{WriteTxnMarkersRequest, WriteTxnMarkersResponse};

use super::Coordinators;
use super::marker_windows::{MarkerWindows, WindowKey};
use super::transactions::CoordinatorOp;
use crate::client_key::ClientKey;
use crate::links::{Failure, Outgoing};
use crate::world::World;

/// The delay before a failed marker is sent again.
const RETRY_MS: i64 = 50;
/// After this many markers in one turn, further ones wait for [`PAUSE_MS`]. Appending them takes about as long as the requests that the
/// driver reads between two turns.
const TURN_MARKERS_MAX: usize = 500;
const PAUSE_MS: i64 = 2;

/// A partition of `__transaction_state` and a transactional id in it.
type Key = (i32, String);
/// The markers of one turn, by broker and by their task's number.
type Requests = BTreeMap<NodeId, BTreeMap<u64, SentMarkers>>;

struct Task {
    /// It tells the task from earlier ones of its transactional id.
    number: u64,
    client: ClientKey,
    markers: Markers,
    /// The partitions whose marker is not written, in flight or waiting for its window. Those to retry wait for the unsent ones.
    unsent: BTreeSet<TopicPartition>,
    to_retry: BTreeSet<TopicPartition>,
    /// The time of its latest entry in `due`.
    due_ms: i64,
}

impl Task {
    fn is_idle(&self) -> bool {
        self.unsent.is_empty() && self.to_retry.is_empty()
    }
}

/// The part of a task that one request carries.
pub(crate) struct SentMarkers {
    key: Key,
    producer: Producer,
    task: u64,
    /// Markers for this broker itself share no connection, and need no window.
    window: Option<WindowKey>,
    partitions: Vec<TopicPartition>,
}

/// Invariant: `due` lists each task that is not idle once.
#[derive(Default)]
pub(crate) struct MarkerQueue {
    tasks: BTreeMap<Key, Task>,
    due: BTreeSet<(i64, Key)>,
    paused_until_ms: Option<i64>,
    /// The client whose oldest task was advanced last.
    last_client: ClientKey,
    windows: MarkerWindows<SentMarkers>,
    last_task: u64,
}

impl MarkerQueue {
    /// Replaces the task that an earlier shard of the same partition may have left.
    pub fn add(&mut self, partition: i32, client: ClientKey, markers: Markers) {
        let key = (partition, markers.transactional_id.clone());
        self.remove(&key);
        // Small transactions go first.
        let (unsent, due_ms) = (markers.partitions.clone(), i64::MIN + markers.partitions.len() as i64);
        self.due.insert((due_ms, key.clone()));
        self.last_task += 1;
        self.tasks
            .insert(key, Task { number: self.last_task, client, markers, unsent, to_retry: BTreeSet::new(), due_ms });
    }

    fn remove(&mut self, key: &Key) {
        if let Some((key, task)) = self.tasks.remove_entry(key) {
            self.due.remove(&(task.due_ms, key));
        }
    }

    pub fn next_deadline(&self) -> i64 {
        let due_ms = self.due.first().map_or(i64::MAX, |(due_ms, _)| *due_ms);
        self.paused_until_ms.unwrap_or(i64::MIN).max(if self.windows.has_ready() { i64::MIN } else { due_ms })
    }

    /// Returns the next partitions of the task that is due first.
    fn take_due(&mut self, now_ms: i64) -> Option<(Key, Vec<TopicPartition>)> {
        let (_, key) = self.due.first().filter(|(due_ms, _)| *due_ms <= now_ms)?;
        self.take_step(key.clone(), TURN_MARKERS_MAX, now_ms)
    }

    /// After a pause, the next client's oldest task gets half a turn, because smaller ones may never run out.
    fn take_oldest(&mut self, now_ms: i64) -> Option<(Key, Vec<TopicPartition>)> {
        self.paused_until_ms?;
        let due = self.tasks.iter().filter(|(_, task)| !task.is_idle() && task.due_ms <= now_ms);
        let (key, task) = due.min_by_key(|(_, task)| (task.client <= self.last_client, task.client, task.number))?;
        self.last_client = task.client;
        self.take_step(key.clone(), TURN_MARKERS_MAX / 2, now_ms)
    }

    fn take_step(&mut self, key: Key, count: usize, now_ms: i64) -> Option<(Key, Vec<TopicPartition>)> {
        let task = self.tasks.get_mut(&key)?;
        self.due.remove(&(task.due_ms, key.clone()));
        if task.unsent.is_empty() {
            task.unsent = std::mem::take(&mut task.to_retry);
        }
        let partitions = (0..count).map_while(|_| task.unsent.pop_first()).collect();
        if task.unsent.is_empty() {
            task.due_ms = now_ms + RETRY_MS;
        }
        if !task.is_idle() {
            self.due.insert((task.due_ms, key.clone()));
        }
        Some((key, partitions))
    }

    fn send_again(&mut self, key: Key, partitions: impl IntoIterator<Item = TopicPartition>, at_ms: i64) {
        let Some(task) = self.tasks.get_mut(&key) else { return };
        let was_idle = task.is_idle();
        task.to_retry.extend(partitions);
        if was_idle && !task.is_idle() {
            task.due_ms = at_ms;
            self.due.insert((at_ms, key));
        }
    }

    pub fn check(&self) {
        let keys: BTreeSet<&Key> = self.due.iter().map(|(_, key)| key).collect();
        assert_eq!(keys.len(), self.due.len(), "a task is scheduled at most once");
        self.windows.check();
    }
}

impl Coordinators {
    /// Sends the markers that are due. Returns whether there were any.
    pub(super) fn send_markers(&mut self, world: &World<'_>) -> bool {
        let mut by_broker = Requests::new();
        let (mut busy, mut count) = (false, 0);
        while self.markers.next_deadline() <= world.now.mono_ms {
            busy = true;
            // Both kinds advance in each round, so neither can starve the other.
            if let Some(part) = self.markers.windows.take_ready().filter(|part| self.is_current(part)) {
                count += part.partitions.len();
                self.route(part.key, part.partitions, true, &mut by_broker, world);
            }
            for take in [MarkerQueue::take_oldest, MarkerQueue::take_due] {
                if let Some((key, partitions)) = take(&mut self.markers, world.now.mono_ms) {
                    count += partitions.len();
                    self.route(key, partitions, false, &mut by_broker, world);
                }
            }
            self.markers.paused_until_ms = (count >= TURN_MARKERS_MAX).then_some(world.now.mono_ms + PAUSE_MS);
        }
        for (broker, sent) in by_broker {
            let request = WriteTxnMarkersRequest {
                markers: sent.values().filter_map(|part| self.writable(part)).collect(),
                ..Default::default()
            };
            self.ask_broker(
                broker,
                CoordinatorOp::Markers(sent.into_values().collect()),
                Outgoing::within((1, 2), request),
            );
        }
        busy
    }

    /// Groups a task's partitions by leader. A partition without a leader is retried later, and a deleted partition
    /// needs no marker.
    fn route(
        &mut self,
        key: Key,
        partitions: Vec<TopicPartition>,
        has_waited: bool,
        by_broker: &mut Requests,
        world: &World<'_>,
    ) {
        let Some(task) = self.markers.tasks.get(&key) else { return };
        let shard = self.transactions.runtime.peek(key.0);
        if shard.is_none_or(|shard| shard.coordinator_epoch() != task.markers.coordinator_epoch) {
            // A newer coordinator, here or on another broker, sends these markers.
            self.markers.remove(&key);
            return;
        }
        let producer = task.markers.producer;
        let mut by_leader: BTreeMap<NodeId, Vec<TopicPartition>> = BTreeMap::new();
        let mut gone = Vec::new();
        let mut later = Vec::new();
        for partition in partitions {
            let topic = world.image.topic(&partition.0);
            let Some(state) = topic.and_then(|topic| topic.partitions.get(&partition.1)) else {
                gone.push(partition);
                continue;
            };
            if !state.has_leader() {
                later.push(partition);
                continue;
            }
            by_leader.entry(state.leader).or_default().push(partition);
        }
        for (leader, partitions) in by_leader {
            let (window, count) = ((leader != world.config.node_id).then_some((task.client, leader)), partitions.len());
            let part = SentMarkers { key: key.clone(), producer, task: task.number, window, partitions };
            let admitted = match window {
                Some(window) => self.markers.windows.admit(window, part, count, has_waited),
                None => Some(part),
            };
            let Some(part) = admitted else { continue };
            // A response names only the producer id, so a request has one entry for each transaction.
            match by_broker.entry(leader).or_default().entry(task.number) {
                Entry::Occupied(mut earlier) => earlier.get_mut().partitions.extend(part.partitions),
                Entry::Vacant(entry) => _ = entry.insert(part),
            }
        }
        self.markers.send_again(key.clone(), later, world.now.mono_ms + RETRY_MS);
        self.on_marked(&key, producer, &gone);
    }

    fn writable(&self, sent: &SentMarkers) -> Option<WritableTxnMarker<'static>> {
        let markers = &self.markers.tasks.get(&sent.key)?.markers;
        let mut topics: Vec<WritableTxnMarkerTopic<'static>> = Vec::new();
        for (topic, partition) in &sent.partitions {
            match topics.last_mut().filter(|t| t.name == topic.as_str()) {
                Some(last) => last.partition_indexes.push(*partition),
                None => topics.push(WritableTxnMarkerTopic {
                    name: topic.clone().into(),
                    partition_indexes: vec![*partition],
                    ..Default::default()
                }),
            }
        }
        Some(WritableTxnMarker {
            producer_id: markers.producer.id,
            producer_epoch: markers.producer.epoch,
            transaction_result: markers.commit,
            topics,
            coordinator_epoch: markers.coordinator_epoch,
            transaction_version: i8::try_from(markers.transaction_version).unwrap_or(i8::MAX),
            ..Default::default()
        })
    }

    /// The shard may have been replaced in the meantime. It compares the producer to detect a stale result.
    fn on_marked(&mut self, key: &Key, producer: Producer, partitions: &[TopicPartition]) {
        if partitions.is_empty() {
            return;
        }
        let Ok(shard) = self.transactions.runtime.serving(key.0) else { return self.markers.remove(key) };
        shard.on_marked(&key.1, producer, partitions);
        if !shard.awaits_markers(&key.1) {
            self.markers.remove(key);
        }
    }

    fn is_current(&self, part: &SentMarkers) -> bool {
        self.markers.tasks.get(&part.key).is_some_and(|task| task.number == part.task)
    }

    /// Returns the parts whose tasks still exist.
    fn end_request(&mut self, mut sent: Vec<SentMarkers>) -> Vec<SentMarkers> {
        for part in &sent {
            part.window.into_iter().for_each(|window| self.markers.windows.release(window, part.partitions.len()));
        }
        sent.retain(|part| self.is_current(part));
        sent
    }

    pub(super) fn on_markers_answer(&mut self, sent: Vec<SentMarkers>, version: i16, body: &[u8], world: &World<'_>) {
        let response: WriteTxnMarkersResponse<'_> = match decode_all(body, version) {
            Ok(response) => response,
            Err(error) => {
                tracing::error!(%error, "cannot decode a WriteTxnMarkers response");
                return self.on_markers_failure(sent, Failure::Disconnected, world);
            }
        };
        let mut codes: BTreeMap<(i64, &str, i32), ErrorCode> = BTreeMap::new();
        for marker in &response.markers {
            for topic in &marker.topics {
                for p in &topic.partitions {
                    let place = (marker.producer_id, topic.name.as_ref(), p.partition_index);
                    codes.insert(place, ErrorCode::from_i16(p.error_code));
                }
            }
        }
        for sent in self.end_request(sent) {
            let mut marked = Vec::new();
            let mut again = Vec::new();
            let mut is_fenced = false;
            for partition in sent.partitions {
                match codes.get(&(sent.producer.id, partition.0.as_str(), partition.1)).copied() {
                    // DIFFERS: INVALID_PRODUCER_EPOCH for a marker counts as success. A log with a later epoch of the
                    // producer already has this marker or one that fences it, and the other partitions still need
                    // theirs. Kafka abandons the whole transaction, and its id gets CONCURRENT_TRANSACTIONS until the
                    // coordinator moves.
                    Some(ErrorCode::None | ErrorCode::InvalidProducerEpoch) => marked.push(partition),
                    // A partition that returns this error cannot hold a transaction, so it needs no marker.
                    Some(ErrorCode::UnsupportedForMessageFormat) => marked.push(partition),
                    Some(ErrorCode::TransactionCoordinatorFenced) => is_fenced = true,
                    code => {
                        let error = code.map_or("no answer", |code| code.name());
                        tracing::debug!(
                            transactional_id = sent.key.1,
                            topic = partition.0,
                            partition = partition.1,
                            error,
                            "marker is not written"
                        );
                        again.push(partition);
                    }
                }
            }
            if is_fenced {
                tracing::info!(transactional_id = sent.key.1, "a newer coordinator writes this transaction's markers");
                self.markers.remove(&sent.key);
                continue;
            }
            self.markers.send_again(sent.key.clone(), again, world.now.mono_ms + RETRY_MS);
            self.on_marked(&sent.key, sent.producer, &marked);
        }
    }

    pub(super) fn on_markers_failure(&mut self, sent: Vec<SentMarkers>, failure: Failure, world: &World<'_>) {
        tracing::debug!(?failure, transactions = sent.len(), "markers are sent again");
        for sent in self.end_request(sent) {
            self.markers.send_again(sent.key, sent.partitions, world.now.mono_ms + RETRY_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn markers(id: &str, count: i32) -> Markers {
        Markers {
            transactional_id: id.to_owned(),
            producer: Producer { id: 1, epoch: 0 },
            commit: true,
            coordinator_epoch: Default::default(),
            transaction_version: 2,
            partitions: (0..count).map(|partition| ("t".to_owned(), partition)).collect(),
        }
    }

    #[test]
    fn the_oldest_transaction_passes_smaller_ones_after_a_pause() {
        let mut queue = MarkerQueue::default();
        queue.add(0, ClientKey::default(), markers("old", 300));
        queue.add(0, ClientKey::default(), markers("new", 2));
        assert_eq!(queue.take_oldest(0), None);
        queue.paused_until_ms = Some(0);
        let steps = std::iter::from_fn(|| queue.take_oldest(0)).map(|((_, id), partitions)| (id, partitions.len()));
        assert_eq!(steps.collect::<Vec<_>>(), [("old".into(), 250), ("old".into(), 50), ("new".into(), 2)]);
        assert_eq!(queue.take_due(i64::MAX), None);
    }

    #[test]
    fn clients_take_turns_with_their_oldest_transactions() {
        let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [127, 0, 0, host].into()));
        let mut queue = MarkerQueue { paused_until_ms: Some(0), ..Default::default() };
        (0..100).for_each(|number| queue.add(0, heavy, markers(&number.to_string(), 400)));
        queue.add(0, light, markers("light", 500));
        let first = std::iter::from_fn(|| queue.take_oldest(0)).take(4);
        assert_eq!(first.filter(|((_, id), _)| id == "light").count(), 2);
    }

    #[test]
    fn a_large_transaction_goes_in_steps_and_its_retries_block_nothing() {
        let mut queue = MarkerQueue::default();
        queue.add(0, ClientKey::default(), markers("large", 1_200));
        let (key, leaderless) = queue.take_due(0).expect("it is due");
        queue.send_again(key, leaderless, RETRY_MS);
        queue.add(0, ClientKey::default(), markers("small", 2));
        let mut steps = |now_ms| {
            let all = std::iter::from_fn(|| queue.take_due(now_ms));
            all.map(|(_, partitions)| (partitions[0].1, partitions.len())).collect::<Vec<_>>()
        };
        assert_eq!(steps(0), [(0, 2), (500, 500), (1_000, 200)]);
        assert_eq!(steps(RETRY_MS), [(0, 500)]);
        assert_eq!(queue.next_deadline(), i64::MAX);
    }
}

//! The client of the share coordinators (Kafka's `Persister`). It sends each call to the leader of its key's partition
//! of `__share_group_state`, which may be this broker, and retries while that leader is missing or moving.
//!
//! The calls of one key take effect in order, because only the first one is sent. The writes that wait behind it are
//! merged. A call is sent in the turn in which it becomes the first, together with those of the group's other keys.
//!
//! DIFFERS: with an empty `group.share.persister.class.name`, Kafka stores no state of share partitions. Zwirn always
//! stores it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use coordinator::share_state::*;
use metadata::MetadataDelta;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::{LeaderEpoch, NodeId, PartitionKey};

use super::messages::{api_of, build_request, parse_response};
use super::offsets::Place;
use crate::coordinators::{CoordinatorOp, Coordinators, Outcome};
use crate::links::Failure;
use crate::world::World;

/// A call is retried for this long. That covers a failover by session timeout, and ends before a client gives up.
const RETRY_MS: i64 = 15_000;
const BACKOFF_MIN_MS: i64 = 10;
const BACKOFF_MAX_MS: i64 = 1_000;
/// Calls wait for a broker that has this many requests to answer. Apache Kafka handles a connection's requests one by
/// one, so more of them would only be smaller.
const REQUESTS_IN_FLIGHT_MAX: usize = 4;

/// The component that receives the result of a call.
#[derive(Clone, Copy)]
pub(super) enum Caller {
    PartitionRead(u64),
    PartitionWrite(u64),
    Operation(u64),
    /// An operation reads the start offset that it replaces.
    OldOffset(u64),
    Description(u64, Place),
}

struct Call {
    request: StateRequest,
    /// A merged call has several callers.
    callers: Vec<Caller>,
    retry_ms: i64,
    /// The time of the first attempt.
    since_ms: Option<i64>,
    failures: u32,
}

struct SentRequest {
    broker: NodeId,
    api: ApiKey,
    keys: Vec<SharePartitionKey>,
}

/// Invariant: every key in `calls` has a call, and is in exactly one of `ready`, `blocked`, `backoffs` and `sent`.
#[derive(Default)]
pub(super) struct Persister {
    calls: BTreeMap<SharePartitionKey, VecDeque<Call>>,
    ready: Vec<SharePartitionKey>,
    /// The keys whose coordinator has too many requests to answer, by that broker.
    blocked: BTreeMap<NodeId, Vec<SharePartitionKey>>,
    backoffs: BTreeSet<(i64, SharePartitionKey)>,
    sent: BTreeMap<u64, SentRequest>,
    request_next: u64,
}

/// Returns the broker that leads a key's partition of `__share_group_state`.
fn coordinator_of(key: &SharePartitionKey, router: &mut KeyRouter, world: &World<'_>) -> Option<NodeId> {
    let topic = world.image.topic(SHARE_STATE_TOPIC)?;
    let partition = topic.partitions.get(&router.partition_of(key, topic.partition_count()))?;
    partition.has_leader().then_some(partition.leader)
}

impl Persister {
    fn add(&mut self, key: SharePartitionKey, request: StateRequest, caller: Caller, retry_ms: i64) {
        let calls = self.calls.entry(key).or_insert_with_key(|key| {
            self.ready.push(key.clone());
            VecDeque::new()
        });
        if let Some(last) = calls.back_mut().filter(|last| last.since_ms.is_none()) {
            match (&mut last.request, &request) {
                (StateRequest::Write(earlier), StateRequest::Write(later))
                    if (earlier.state_epoch, earlier.leader_epoch) == (later.state_epoch, later.leader_epoch) =>
                {
                    earlier.merge(later);
                    return last.callers.push(caller);
                }
                (StateRequest::ReadSummary, StateRequest::ReadSummary) => return last.callers.push(caller),
                _ => {}
            }
        }
        calls.push_back(Call { request, callers: vec![caller], retry_ms, since_ms: None, failures: 0 });
    }

    fn first_call(&mut self, key: &SharePartitionKey) -> &mut Call {
        self.calls.get_mut(key).and_then(VecDeque::front_mut).expect("a scheduled key has a call")
    }

    fn is_busy(&self, broker: NodeId) -> bool {
        self.sent.values().filter(|sent| sent.broker == broker).nth(REQUESTS_IN_FLIGHT_MAX - 1).is_some()
    }

    pub fn next_deadline(&self) -> i64 {
        if self.ready.is_empty() { self.backoffs.first().map_or(i64::MAX, |(due_ms, _)| *due_ms) } else { 0 }
    }

    /// Sends the calls to their new coordinators at once. The old one may be frozen and never answer.
    pub fn on_leaders_changed(&mut self, delta: &MetadataDelta, world: &World<'_>) {
        let Some(topic) = world.image.topic_ids.get(SHARE_STATE_TOPIC).filter(|_| !self.calls.is_empty()) else {
            return;
        };
        if !delta.everything && !delta.partitions.iter().any(|key| key.topic_id == *topic) {
            return;
        }
        self.ready.extend(std::mem::take(&mut self.blocked).into_values().flatten());
        self.ready.extend(std::mem::take(&mut self.backoffs).into_iter().map(|(_, key)| key));
        let router = &mut KeyRouter::default();
        for SentRequest { broker, keys, .. } in self.sent.values_mut() {
            self.ready.extend(keys.extract_if(.., |key| coordinator_of(key, router, world) != Some(*broker)));
        }
        self.sent.retain(|_, request| !request.keys.is_empty());
    }

    pub fn check(&self) {
        let sent = self.sent.values().flat_map(|request| &request.keys);
        let backoffs = self.backoffs.iter().map(|(_, key)| key);
        let mut scheduled: Vec<_> =
            self.ready.iter().chain(self.blocked.values().flatten()).chain(backoffs).chain(sent).collect();
        scheduled.sort();
        assert!(scheduled.into_iter().eq(self.calls.keys()), "each key with calls is scheduled once");
        assert!(self.blocked.keys().all(|broker| self.is_busy(*broker)), "a blocked key waits for a response");
    }
}

impl Coordinators {
    /// Reads a share partition's state and fences its earlier leaders. The result is an [`Outcome::ShareStateRead`].
    pub fn read_share_state(&mut self, id: u64, key: SharePartitionKey, leader_epoch: LeaderEpoch, log: LogHistory) {
        self.call_persister(key, StateRequest::Read { leader_epoch, log: Some(log) }, Caller::PartitionRead(id), None);
    }

    /// The result is an [`Outcome::ShareStateWritten`]. A write that fails may still have taken effect.
    pub fn write_share_state(&mut self, id: u64, key: SharePartitionKey, write: StateWrite) {
        self.call_persister(key, StateRequest::Write(write), Caller::PartitionWrite(id), None);
    }

    /// `retry_ms` overrides the time for which the call is retried.
    pub(super) fn call_persister(
        &mut self,
        key: SharePartitionKey,
        request: StateRequest,
        caller: Caller,
        retry_ms: Option<i64>,
    ) {
        self.share.is_used = true;
        self.share.persister.add(key, request, caller, retry_ms.unwrap_or(RETRY_MS));
    }

    /// Sends the calls that are ready, and returns whether there were any.
    pub(super) fn drive_persister(&mut self, world: &World<'_>) -> bool {
        let persister = &mut self.share.persister;
        while persister.backoffs.first().is_some_and(|(due_ms, _)| *due_ms <= world.now.mono_ms) {
            persister.ready.extend(persister.backoffs.pop_first().map(|(_, key)| key));
        }
        if persister.ready.is_empty() {
            return false;
        }
        if world.image.topic(SHARE_STATE_TOPIC).is_none() {
            self.outcomes.push(Outcome::CreateInternalTopic(SHARE_STATE_TOPIC));
        }
        let mut requests: BTreeMap<(NodeId, Arc<str>, i16), SentRequest> = BTreeMap::new();
        let (mut busy, router) = (BTreeMap::new(), &mut KeyRouter::default());
        for key in std::mem::take(&mut persister.ready) {
            if let Caller::Operation(id) = self.share.persister.first_call(&key).callers[0]
                && !self.is_operation_wanted(id, world)
            {
                self.end_call(key, Err(ErrorCode::NotCoordinator), world);
                continue;
            }
            let (persister, broker) = (&mut self.share.persister, coordinator_of(&key, router, world));
            if let Some(broker) = broker.filter(|id| *busy.entry(*id).or_insert_with(|| persister.is_busy(*id))) {
                persister.blocked.entry(broker).or_default().push(key);
                continue;
            }
            let call = persister.first_call(&key);
            call.since_ms.get_or_insert(world.now.mono_ms);
            let api = api_of(&call.request);
            let Some(broker) = broker else {
                self.on_call_result(key, Err(ErrorCode::CoordinatorNotAvailable), world);
                continue;
            };
            let request = SentRequest { broker, api, keys: Vec::new() };
            requests.entry((broker, key.group.clone(), api as i16)).or_insert(request).keys.push(key);
        }
        for ((broker, group, _), mut sent) in requests {
            let persister = &mut self.share.persister;
            sent.keys.sort_unstable_by_key(|key| (key.topic, key.partition));
            let items = sent.keys.iter().map(|key| (key.topic, key.partition, &persister.calls[key][0].request));
            let (id, request) = (persister.request_next, build_request(sent.api, &group, &items.collect::<Vec<_>>()));
            persister.request_next += 1;
            persister.sent.insert(id, sent);
            self.ask_broker(broker, CoordinatorOp::ShareState(id), request);
        }
        true
    }

    /// Handles a share coordinator's response, which is its version and body, or the failure of the request.
    pub(in crate::coordinators) fn on_state_response(
        &mut self,
        id: u64,
        response: Result<(i16, &[u8]), Failure>,
        world: &World<'_>,
    ) {
        let persister = &mut self.share.persister;
        let Some(sent) = persister.sent.remove(&id) else { return };
        if !persister.is_busy(sent.broker) {
            persister.ready.extend(persister.blocked.remove(&sent.broker).into_iter().flatten());
        }
        let items = match response {
            Ok((version, body)) => parse_response(sent.api, version, body).or(Err(ErrorCode::UnknownServerError)),
            Err(Failure::UnsupportedVersion) => Err(ErrorCode::UnsupportedVersion),
            Err(_) => Err(ErrorCode::CoordinatorNotAvailable),
        };
        let missing = items.as_ref().err().copied().unwrap_or(ErrorCode::UnknownServerError);
        let items = items.into_iter().flatten().map(|(topic, partition, result)| ((topic, partition), result));
        let mut results: BTreeMap<_, _> = items.collect();
        for key in sent.keys {
            let result = results.remove(&(key.topic, key.partition)).unwrap_or(Err(missing));
            self.on_call_result(key, result, world);
        }
    }

    fn on_call_result(&mut self, key: SharePartitionKey, result: Result<StateResponse, ErrorCode>, world: &World<'_>) {
        use ErrorCode::{CoordinatorLoadInProgress, CoordinatorNotAvailable, NotCoordinator, UnknownTopicOrPartition};
        let last_error = match result {
            Err(CoordinatorNotAvailable | CoordinatorLoadInProgress | NotCoordinator) => CoordinatorNotAvailable,
            // The coordinator may not know a new partition yet.
            Err(UnknownTopicOrPartition) if world.image.partition(key.topic, key.partition).is_some() => {
                UnknownTopicOrPartition
            }
            _ => return self.end_call(key, result, world),
        };
        let call = self.share.persister.first_call(&key);
        let due_ms = world.now.mono_ms + (BACKOFF_MIN_MS << call.failures.min(16)).min(BACKOFF_MAX_MS);
        call.failures += 1;
        if call.since_ms.is_some_and(|since_ms| world.now.mono_ms - since_ms >= call.retry_ms) {
            return self.end_call(key, Err(last_error), world);
        }
        self.share.persister.backoffs.insert((due_ms, key));
    }

    fn end_call(&mut self, key: SharePartitionKey, result: Result<StateResponse, ErrorCode>, world: &World<'_>) {
        let (persister, partition) = (&mut self.share.persister, PartitionKey::new(key.topic, key.partition));
        let calls = persister.calls.get_mut(&key).expect("a scheduled key has calls");
        let call = calls.pop_front().expect("a scheduled key has a call");
        match calls.is_empty() {
            true => drop(persister.calls.remove(&key)),
            false => persister.ready.push(key),
        }
        let error = result.as_ref().err().copied();
        for caller in call.callers {
            match (caller, &result) {
                (Caller::PartitionRead(id), Ok(StateResponse::State(state))) => {
                    self.outcomes.push(Outcome::ShareStateRead { id, result: Ok(state.clone()) });
                }
                (Caller::PartitionRead(id), _) => {
                    let result = Err(error.expect("a read returns the state or an error"));
                    self.outcomes.push(Outcome::ShareStateRead { id, result });
                }
                (Caller::PartitionWrite(id), _) => {
                    let is_crowded = result == Ok(StateResponse::Crowded);
                    self.outcomes.push(Outcome::ShareStateWritten { id, result: error.map_or(Ok(is_crowded), Err) });
                }
                (Caller::Operation(id), Ok(StateResponse::Summary(summary))) if summary.has_dead_letters => {
                    self.on_operation_result(id, partition, Some(HAS_DEAD_LETTERS), world)
                }
                (Caller::Operation(id), _) => self.on_operation_result(id, partition, error, world),
                (Caller::OldOffset(id), Ok(StateResponse::Summary(summary))) => {
                    self.on_old_offset(id, partition, summary.start_offset)
                }
                (Caller::OldOffset(_), _) => {}
                (Caller::Description(id, place), Ok(StateResponse::Summary(summary))) => {
                    self.on_summary(id, place, Ok(summary), world)
                }
                (Caller::Description(id, place), _) => {
                    self.on_summary(id, place, Err(error.expect("a read returns the summary or an error")), world)
                }
            }
        }
    }
}

//! The life of a ShareFetch or ShareAcknowledge request, from its acknowledgements to its response.

use std::sync::Arc;

use coordinator::share_partition::{AcknowledgeError, AcknowledgeType, Acknowledgement};
use protocol::PartitionKey;
use protocol::error::ErrorCode;

use super::fetch::{Fetch, FetchParams};
use super::{Outcome, RequestId, SessionRef, SharePartitions, ShareResponse, Timer};
use crate::gateway::{QuotaClient, ReplyTo};
use crate::replicas::Replicas;
use crate::world::World;

/// The fields of a request that are needed to encode its response.
pub(crate) struct ResponseRoute {
    pub reply: ReplyTo,
    pub listener: Option<usize>,
    /// The client whose quota is charged, if quotas are set.
    pub client: Option<Arc<QuotaClient>>,
}

/// One partition's acknowledgements, or the reason why the handler has refused them.
pub(crate) type PartitionAcknowledgements = (PartitionKey, Result<Vec<Acknowledgement>, ErrorCode>);

pub(crate) struct ShareRequest {
    pub route: ResponseRoute,
    pub session: SessionRef,
    pub closes_session: bool,
    pub acknowledgements: Vec<PartitionAcknowledgements>,
}

pub(super) struct Request {
    pub response: ShareResponse,
    /// The number of records of each [`AcknowledgeType`], for each entry of the response's acknowledgements.
    acknowledged: Vec<[u64; 5]>,
    writes_left: usize,
    pub fetch: Option<Fetch>,
    /// A request without a fetch waits until then too.
    pub deadline_ms: i64,
    /// The time of its entry in the timers.
    timer_ms: Option<i64>,
}

impl SharePartitions {
    /// [`Outcome::Respond`] follows.
    pub fn submit(&mut self, request: ShareRequest, fetch: Option<FetchParams<'_>>, world: &World<'_>) {
        let ShareRequest { route, session, closes_session, acknowledgements } = request;
        let deadline_ms = world.now.mono_ms + fetch.as_ref().map_or(0, |fetch| fetch.max_wait_ms);
        let id = self.add_request(route, deadline_ms);
        let fetch = fetch.and_then(|params| self.begin_fetch(id, &session, params, world));
        let request = self.requests.get_mut(&id).expect("added above");
        request.response.lock_duration_ms = self.groups[&session.group].settings.delivery.lock_duration_ms;
        request.deadline_ms = if fetch.is_some() { deadline_ms } else { world.now.mono_ms };
        request.fetch = fetch;
        for (partition, acknowledgements) in acknowledgements {
            let acknowledgements = acknowledgements.map_err(AcknowledgeError::from);
            self.acknowledge(id, &session, partition, acknowledgements, world);
        }
        if closes_session {
            self.close_session(session.group, &session.member.id);
        }
    }

    /// The delay keeps the client from asking again at once.
    pub fn refuse_later(&mut self, route: ResponseRoute, error: ErrorCode, at_ms: i64) {
        let id = self.add_request(route, at_ms);
        self.requests.entry(id).and_modify(|request| request.response.error = error);
    }

    fn add_request(&mut self, route: ResponseRoute, deadline_ms: i64) -> RequestId {
        self.is_active = true;
        let id = self.next_id();
        if let Some(conn) = route.reply.to.conn() {
            self.connections.entry(conn).or_default().request = Some(id);
        }
        let (acknowledgements, fetched, charge) = Default::default();
        let response = ShareResponse {
            route,
            error: ErrorCode::None,
            lock_duration_ms: 0,
            throttle_ms: 0,
            acknowledgements,
            fetched,
            charge,
        };
        let request =
            Request { response, acknowledged: Vec::new(), writes_left: 0, fetch: None, deadline_ms, timer_ms: None };
        self.requests.insert(id, request);
        self.runnable.insert(id);
        id
    }

    fn acknowledge(
        &mut self,
        id: RequestId,
        session: &SessionRef,
        partition: PartitionKey,
        acknowledgements: Result<Vec<Acknowledgement>, AcknowledgeError>,
        world: &World<'_>,
    ) {
        let (key, request) = ((partition, session.group), self.requests.get_mut(&id).expect("it is being submitted"));
        let index = request.acknowledged.len();
        let mut counts = [0u64; 5];
        for Acknowledgement { offsets, kind } in acknowledgements.iter().flatten() {
            counts[*kind as usize] = counts[*kind as usize].saturating_add(offsets.len().unsigned_abs());
        }
        request.acknowledged.push(counts);
        let result = match (acknowledgements, self.partitions.get_mut(&key)) {
            (Err(error), _) => Err(error),
            (Ok(none), _) if none.is_empty() => Ok(None),
            // Kafka gives this error also if the partition's leader has changed.
            (Ok(_), None) => Err(AcknowledgeError {
                code: ErrorCode::UnknownTopicOrPartition,
                message: Some("This server does not host this topic-partition."),
            }),
            (Ok(all), Some(cached)) => match cached.state_mut() {
                Some(state) => state.acknowledge(&session.member, &all, world.now.mono_ms),
                None => Err(AcknowledgeError::NOT_IN_FLIGHT),
            },
        };
        request.response.acknowledgements.push((partition, result.map(drop)));
        request.writes_left += usize::from(matches!(result, Ok(Some(_))));
        if let Ok(write) = result {
            self.take_outputs(key, write.map(|write| (write, (id, index))), world);
        }
    }

    /// Ends a request's wait for the write of one partition's acknowledgements.
    pub(super) fn finish_write(&mut self, (id, index): (RequestId, usize), result: Result<(), ErrorCode>) {
        let request = self.requests.get_mut(&id).expect("a request waits for all its writes");
        request.response.acknowledgements[index].1 = result.map_err(Into::into);
        request.writes_left -= 1;
        self.runnable.insert(id);
    }

    /// Answers the request if it can be answered now.
    // DIFFERS: Kafka acquires a ShareFetch's records while its acknowledgements are being written. Zwirn acquires them
    // afterwards, so their locks do not run during the write, and the acknowledged records no longer count as in flight.
    pub(super) fn evaluate(&mut self, id: RequestId, replicas: &mut Replicas, world: &World<'_>) {
        if self.requests.get(&id).is_none_or(|request| request.writes_left > 0) {
            return;
        }
        let mut request = self.requests.remove(&id).expect("checked above");
        let throttled_until_ms = self.throttled_until_ms(request.response.route.reply.to.conn(), world);
        let wait_until_ms = match &mut request.fetch {
            Some(fetch) => self.try_fetch(id, fetch, (request.deadline_ms, throttled_until_ms), replicas, world),
            None => Some(request.deadline_ms).filter(|at_ms| *at_ms > world.now.mono_ms),
        };
        if request.timer_ms != wait_until_ms {
            request.timer_ms.into_iter().for_each(|at_ms| _ = self.timers.remove(&(at_ms, Timer::Request(id))));
            self.timers.extend(wait_until_ms.map(|at_ms| (at_ms, Timer::Request(id))));
            request.timer_ms = wait_until_ms;
        }
        if wait_until_ms.is_some() {
            self.requests.insert(id, request);
            return;
        }
        if let Some(fetch) = request.fetch {
            // A client that gets a throttle time sends nothing for that long, not even acknowledgements.
            let pause_until_ms = throttled_until_ms.filter(|_| !self.holds_records(&fetch.session));
            request.response.throttle_ms = pause_until_ms.map_or(0, |until_ms| until_ms - world.now.mono_ms);
            let client = self.client_of(fetch.session.group, &fetch.session.member);
            request.response.fetched = self.finish_fetch(id, fetch);
            let deliveries = request.response.fetched.iter().filter_map(|(_, result)| result.as_ref().ok()?.as_ref());
            let bytes = deliveries.map(|delivery| delivery.records.memory()).sum();
            request.response.charge = world.memory.responses().charge(|| client, bytes);
        }
        let results = request.acknowledged.iter().zip(&request.response.acknowledgements);
        for (counts, _) in results.filter(|(_, (_, result))| result.is_ok()) {
            let totals = self.metrics.acknowledged.iter_mut().zip(&counts[AcknowledgeType::Accept as usize..]);
            totals.for_each(|(total, count)| *total = total.saturating_add(*count));
        }
        self.outcomes.push(Outcome::Respond(request.response));
    }

    pub(super) fn shorten_wait(&mut self, id: RequestId, deadline_ms: i64) {
        if let Some(request) = self.requests.get_mut(&id) {
            request.deadline_ms = request.deadline_ms.min(deadline_ms);
            self.runnable.insert(id);
        }
    }

    /// Ends a request's wait for records. It acquires none, and `error` becomes its top-level error.
    pub(super) fn cancel_fetch(&mut self, id: RequestId, error: ErrorCode) {
        self.shorten_wait(id, i64::MIN);
        let Some(request) = self.requests.get_mut(&id) else { return };
        if let Some(fetch) = request.fetch.take() {
            request.response.error = error;
            self.stop_waiting(id, &fetch);
        }
    }

    pub(super) fn cancel_fetches(&mut self) {
        for id in self.requests.keys().copied().collect::<Vec<_>>() {
            self.cancel_fetch(id, ErrorCode::None);
        }
    }
}

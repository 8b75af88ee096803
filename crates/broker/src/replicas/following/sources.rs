//! The brokers of other clusters, from which the leaders of mirrors fetch. The fetchers treat each one as a leader with an id below −1.
//! This file translates their topic ids and applies their responses. Anything unusual is a [`Halt`], about which the mirrors decide.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::{FetchRequest, FetchResponse};
use protocol::wire::{UnknownTags, Uuid};
use protocol::{NodeId, Offset, PartitionKey};
use replication::{FetchResult, FetcherOutcome, Halt, Limits};
use storage::{AppendError, Payload};

use super::responses::{EPOCHS_TAG, ResponseHandler, diverging_epoch, tagged_epochs};
use crate::links::{Outgoing, Peer};
use crate::replicas::{Agenda, Notice, Outcome, World};

/// A leader that waits for its disk or its followers looks again after this time.
pub(super) const AHEAD_BACKOFF_MS: i64 = 10;

/// Where and how a leader fetches one partition.
pub(crate) struct SourceRoute {
    pub peer: Peer,
    pub limits: Limits,
    /// `fetch.interval.ms`
    pub interval_ms: i64,
    /// This is zero if the source has no topic ids.
    pub topic_id: Uuid,
}

pub(super) struct SourceBroker {
    pub peer: Peer,
    pub limits: Limits,
    pub interval_ms: i64,
    /// The name and the source's id of each local topic. A deleted topic stays until the session has forgotten it.
    topics: BTreeMap<Uuid, (String, Uuid)>,
    local_ids: BTreeMap<Uuid, Uuid>,
}

#[derive(Default)]
pub(super) struct SourceBrokers(Vec<SourceBroker>);

#[inline]
pub(super) fn is_source(id: NodeId) -> bool {
    id < NodeId::NONE
}

impl SourceBrokers {
    #[inline]
    pub fn get(&self, id: NodeId) -> Option<&SourceBroker> {
        is_source(id).then(|| &self.0[(-2 - id.0) as usize])
    }

    /// `is_used` tells whether a request may still name a local topic.
    pub fn add(&mut self, route: SourceRoute, local_id: Uuid, name: &str, is_used: impl Fn(Uuid) -> bool) -> NodeId {
        let SourceRoute { peer, limits, interval_ms, topic_id } = route;
        let at = self.0.iter().position(|broker| broker.peer == peer).unwrap_or(self.0.len());
        if at == self.0.len() {
            self.0.push(SourceBroker {
                peer,
                limits,
                interval_ms,
                topics: BTreeMap::new(),
                local_ids: BTreeMap::new(),
            });
        }
        let broker = &mut self.0[at];
        (broker.limits, broker.interval_ms) = (limits, interval_ms);
        // The search is linear, so it runs only when the map has doubled.
        if !broker.topics.contains_key(&local_id) && broker.topics.len().is_power_of_two() {
            broker.topics.retain(|id, _| is_used(*id));
            // All topics of a source without ids share the zero.
            broker.local_ids.retain(|source_id, id| source_id.is_zero() || broker.topics.contains_key(id));
        }
        broker.topics.insert(local_id, (name.to_owned(), topic_id));
        broker.local_ids.insert(topic_id, local_id);
        NodeId(-2 - at as i32)
    }
}

impl SourceBroker {
    /// The request names topics by id if the source can, so that it never reads a new topic of the same name.
    pub fn translate_request(&self, mut request: FetchRequest<'static>) -> Outgoing {
        let wanted = request.topics.iter_mut().map(|topic| (&mut topic.topic, &mut topic.topic_id));
        let forgotten = request.forgotten_topics_data.iter_mut().map(|topic| (&mut topic.topic, &mut topic.topic_id));
        for (name, id) in wanted.chain(forgotten) {
            let (known_name, source_id) = &self.topics[id];
            (*name, *id) = (known_name.clone().into(), *source_id);
        }
        request.replica_state = Default::default();
        request.unknown_tags = UnknownTags::one(EPOCHS_TAG, &[]);
        let oldest = FetchPartition::LAST_FETCHED_EPOCH_SINCE;
        let newest = if self.local_ids.contains_key(&Uuid::ZERO) { oldest } else { FetchTopic::TOPIC_ID_SINCE };
        Outgoing::within((oldest, newest), request)
    }

    pub fn translate_response(&self, response: &mut FetchResponse<'_>, world: &World<'_>) {
        for topic in &mut response.responses {
            let by_name = || world.image.topic_ids.get(&*topic.topic);
            let local_id = if topic.topic_id.is_zero() { by_name() } else { self.local_ids.get(&topic.topic_id) };
            topic.topic_id = local_id.copied().unwrap_or(Uuid::ZERO);
        }
    }
}

impl ResponseHandler<'_> {
    #[inline(never)]
    pub(super) fn on_source_fetched(
        &self,
        FetchResult { key, position: asked, data }: FetchResult<'_>,
        body: Payload<'_>,
        agenda: &mut Agenda,
        world: &World<'_>,
    ) -> FetcherOutcome {
        let Some(mut replica) = self.table.visit(key) else { return FetcherOutcome::Unchanged };
        let bytes = data.records.as_ref().map_or(&[][..], |records| records.bytes());
        if asked != replica.partition.upstream_position() {
            return FetcherOutcome::Moved;
        } else if data.error_code != 0 {
            return self.halt(key, Halt::Refused(ErrorCode::from_i16(data.error_code)), world);
        } else if let Some(ends) = diverging_epoch(data) {
            return self.halt(key, Halt::Diverged(replica.partition.divergence_point(ends)), world);
        } else if let Err(backoff) = self.reserve_room(&replica, bytes.len(), world) {
            replica.partition.source_mut().into_iter().for_each(|source| source.lag.interrupt(world.now.mono_ms));
            return backoff;
        }
        let partition = &mut replica.partition;
        let records = match partition.accept_from_source(bytes, Offset(data.high_watermark), world.now) {
            Ok(rest) => body.narrowed_to(rest),
            Err(halt) => return self.halt(key, halt, world),
        };
        agenda.touch(key);
        partition.log_mut().set_leaders_epochs(tagged_epochs(&data.unknown_tags).unwrap_or_default());
        match partition.append_from_source(records, Offset(data.log_start_offset), world.now) {
            Ok(appended) => self.report_log_start(key, &appended),
            Err(AppendError::Storage(error)) => return self.fail_fetch(error, world),
            Err(error) => return self.halt(key, Halt::BadBatch(error.to_string()), world),
        }
        // A rebuild that waited for the next leader epoch would delay a failover.
        if partition.log().end_offset().0 >= data.high_watermark && partition.log_mut().on_caught_up(world.now) {
            self.notices.push(Notice::CheckDamage(key));
        }
        if partition.is_far_ahead() || partition.log().is_congested(1) {
            FetcherOutcome::Backoff { until_ms: world.now.mono_ms + AHEAD_BACKOFF_MS }
        } else if asked != partition.upstream_position() {
            FetcherOutcome::Moved
        } else {
            FetcherOutcome::Unchanged
        }
    }

    fn halt(&self, key: PartitionKey, halt: Halt, world: &World<'_>) -> FetcherOutcome {
        self.notices.push(Notice::Outcome(Outcome::SourceHalted(key, halt)));
        FetcherOutcome::Backoff { until_ms: world.now.mono_ms + world.config.replica_fetch_backoff_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::links::Purpose;

    #[test]
    fn a_source_forgets_the_topics_that_no_request_can_name() {
        let mut sources = SourceBrokers::default();
        let limits = Limits { min_bytes: 1, max_wait_ms: 0, partition_max_bytes: 1, response_max_bytes: 1 };
        let peer = Peer { purpose: Purpose::SourceFetch(0), listener: String::new(), host: String::new(), port: 1 };
        let (local, source) = (|number| Uuid([number; 16]), |number: u8| Uuid([number + 100; 16]));
        for number in 1..=100 {
            let route = SourceRoute { peer: peer.clone(), limits, interval_ms: 0, topic_id: source(number) };
            sources.add(route, local(number), "t", |id| id == local(1));
        }
        let SourceBroker { topics, local_ids, .. } = &sources.0[0];
        assert_eq!(Vec::from_iter(topics.keys()), [&local(1), &local(100)]);
        assert_eq!(Vec::from_iter(local_ids.keys()), [&source(1), &source(100)]);
    }
}

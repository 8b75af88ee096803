//! Decides how long a metadata request is held if the leader of one of its partitions may just have died.
//!
//! A client that has lost its leader asks another broker within a millisecond. No new leader exists by then, and often
//! that broker has not noticed the failure. If the response names the old leader, the client backs off for up to five
//! seconds before it asks again. The broker therefore names a leader only after that leader has answered a probe sent
//! after the request arrived. If the leader may be dead, the request waits until the metadata changes, the leader
//! answers, or [`DOUBT_MS`] has passed.

use std::collections::BTreeSet;

use coordinator::partition_of;
use metadata::MetadataImage;
use protocol::api::ApiKey;
use protocol::messages::{DescribeTopicPartitionsRequest, FindCoordinatorRequest, MetadataRequest};
use protocol::wire::Uuid;
use protocol::{NodeId, Offset};

use super::{Peers, Target};
use crate::gateway::{Context, HeldRequest};
use crate::topics::coordinator_topic;
use crate::world::World;

/// The longest time that a request is held. It covers two elections: of a controller that died with the leader, and of
/// the leader.
const DOUBT_MS: i64 = 500;
/// A live leader answers sooner, or is so far away that the client's backoff hardly matters.
const SIGN_OF_LIFE_MS: i64 = 10;

pub(crate) struct Doubt {
    /// The probed leaders, each with the number of the probe that it has to answer. It is empty once that wait is over.
    probes: Vec<(Target, u64)>,
    since_ms: i64,
    /// The metadata offset and the count of the peers' changes when a leader was last found in doubt.
    seen: Option<(Offset, u64)>,
}

impl Doubt {
    pub fn deadline_ms(&self) -> i64 {
        self.since_ms + if self.probes.is_empty() { DOUBT_MS } else { SIGN_OF_LIFE_MS }
    }
}

impl Peers {
    /// Probes the leaders that the response would name. Returns `None` if the request need not wait.
    ///
    /// DIFFERS: Apache Kafka's metadata names a dead leader until its session expires nine seconds later. Zwirn holds
    /// the response briefly until a new leader exists.
    pub fn begin_doubt(&mut self, cx: &Context, body: &[u8], world: &World<'_>) -> Option<Doubt> {
        if !matches!(cx.reply.key, ApiKey::Metadata | ApiKey::FindCoordinator | ApiKey::DescribeTopicPartitions) {
            return None;
        }
        let leaders = leaders_asked_for(cx, body, world.image);
        let probes = self.monitors.probe(&leaders);
        let waits = !probes.is_empty() || self.is_any_in_doubt(&leaders, world);
        waits.then_some(Doubt { probes, since_ms: world.now.mono_ms, seen: None })
    }

    pub fn set_unready_leaders(&mut self, brokers: BTreeSet<NodeId>) {
        self.monitors.changes += u64::from(brokers != self.unready_leaders);
        self.unready_leaders = brokers;
    }

    fn is_any_in_doubt(&self, leaders: &BTreeSet<NodeId>, world: &World<'_>) -> bool {
        let session_ms = world.config.broker_session_timeout_ms;
        !self.unready_leaders.is_disjoint(leaders)
            || self.monitors.in_doubt(DOUBT_MS, session_ms, world.now).any(|broker| leaders.contains(&broker))
    }

    /// Returns the request's deadline, or `None` if its leaders are no longer in doubt.
    pub fn poll_doubt(&self, doubt: &mut Doubt, request: &HeldRequest, world: &World<'_>) -> Option<i64> {
        let is_unanswered = |(broker, probe): &(Target, u64)| self.monitors.awaits_answer(*broker, *probe);
        if world.now.mono_ms < doubt.deadline_ms() && doubt.probes.iter().any(is_unanswered) {
            return Some(doubt.deadline_ms());
        }
        doubt.probes.clear();
        // The request is decoded again only after a change.
        let seen = (world.offset, self.monitors.changes);
        let is_in_doubt = doubt.seen.replace(seen) == Some(seen)
            || self.is_any_in_doubt(&leaders_asked_for(&request.cx, request.body(), world.image), world);
        is_in_doubt.then(|| doubt.deadline_ms())
    }
}

/// A longer request names so many things that it probably concerns all brokers.
const DECODED_BYTES_MAX: usize = 64 << 10;

/// The leaders that the response would name.
fn leaders_asked_for(cx: &Context, body: &[u8], image: &MetadataImage) -> BTreeSet<NodeId> {
    // Nearly every broker leads a partition and fenced ones are not probed, so scanning all partitions is not worth it.
    let all = || image.brokers.keys().copied().collect();
    let id_of = |name: &str| image.topic_ids.get(name).copied();
    // A request can repeat a large topic thousands of times.
    let of_topics = |ids: BTreeSet<Uuid>| {
        ids.iter()
            .filter_map(|id| image.topics.get(id))
            .flat_map(|topic| topic.partitions.values().map(|p| p.leader))
            .collect()
    };
    match cx.reply.key {
        _ if body.len() > DECODED_BYTES_MAX => all(),
        ApiKey::Metadata => match cx.decode::<MetadataRequest<'_>>(body).map(|request| request.topics) {
            Ok(Some(topics)) => {
                let named = topics.iter().filter_map(|topic| id_of(topic.name.as_deref()?));
                of_topics(named.chain(topics.iter().map(|topic| topic.topic_id)).collect())
            }
            Ok(None) => all(),
            Err(_) => BTreeSet::new(),
        },
        ApiKey::FindCoordinator => {
            let Ok(request) = cx.decode::<FindCoordinatorRequest<'_>>(body) else { return BTreeSet::new() };
            let Some(topic) = coordinator_topic(request.key_type).and_then(|name| image.topic(name)) else {
                return BTreeSet::new();
            };
            let partitions = topic.partition_count();
            // Older versions have a single key in a field of its own.
            let keys = request.coordinator_keys.iter().chain([&request.key]).filter(|key| !key.is_empty());
            keys.filter_map(|key| topic.partitions.get(&partition_of(key, partitions))).map(|p| p.leader).collect()
        }
        _ => match cx.decode::<DescribeTopicPartitionsRequest<'_>>(body) {
            Ok(request) if request.topics.is_empty() => all(),
            Ok(request) => of_topics(request.topics.iter().filter_map(|topic| id_of(&topic.name)).collect()),
            Err(_) => BTreeSet::new(),
        },
    }
}

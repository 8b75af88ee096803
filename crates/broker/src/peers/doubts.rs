//! Holds metadata requests about partitions whose leader may just have died.
//!
//! A client that has lost its leader asks another broker within a millisecond. No new leader exists by then, and often
//! that broker has not noticed the failure. If the response names the old leader, the client backs off for up to five
//! seconds before it asks again. The broker therefore names a leader only after that leader has answered a probe sent
//! after the request arrived. If the leader may be dead, the request waits until the metadata changes, the leader
//! answers, or [`DOUBT_MS`] has passed.

use std::collections::BTreeSet;

use coordinator::partition_of;
use metadata::MetadataImage;
use metadata::image::Topic;
use protocol::api::ApiKey;
use protocol::messages::{DescribeTopicPartitionsRequest, FindCoordinatorRequest, MetadataRequest};

use super::Peers;
use crate::gateway::{Context, HeldRequest, HeldRequests, RequestFrame};
use crate::topics::coordinator_topic;
use crate::world::World;

/// The longest time that a request is held. It covers two elections: of a controller that died with the leader, and of
/// the leader.
const DOUBT_MS: i64 = 500;
/// A live leader answers sooner, or is so far away that the client's backoff hardly matters.
const SIGN_OF_LIFE_MS: i64 = 10;

#[derive(Default)]
pub(super) struct Doubts {
    held: HeldRequests<Question>,
    /// The metadata offset and the count of watch changes when the held requests were last checked.
    seen: (i64, u64),
    /// These brokers have taken over partitions from this one and have not confirmed yet that they lead (rule 20).
    unready: BTreeSet<i32>,
}

struct Question {
    /// The probed leaders, each with the number of the probe that it has to answer.
    signs: Vec<(i32, u64)>,
    since_ms: i64,
    /// The time to check the request again even if nothing has changed.
    due_ms: i64,
}

impl Doubts {
    pub fn next_deadline(&self) -> i64 {
        self.held.next_deadline(|question| question.due_ms)
    }

    pub fn check(&self) {
        self.held.check();
    }
}

impl Peers {
    /// DIFFERS: Apache Kafka's metadata names a dead leader until its session expires nine seconds later. Zwirn holds
    /// the response briefly until a new leader exists.
    pub fn hold_in_doubt(
        &mut self,
        cx: &Context,
        RequestFrame { frame, body_at }: RequestFrame<'_>,
        world: &World<'_>,
    ) -> bool {
        if !matches!(cx.reply.key, ApiKey::Metadata | ApiKey::FindCoordinator | ApiKey::DescribeTopicPartitions)
            || !self.doubts.held.has_capacity(cx, frame)
        {
            return false;
        }
        let leaders = leaders_asked_for(cx, frame.get(body_at..).unwrap_or_default(), world.image);
        let since_ms = world.now.mono_ms;
        let signs = self.ask_for_signs(&leaders);
        if signs.is_empty() && !self.is_any_in_doubt(&leaders, world) {
            return false;
        }
        let due_ms = since_ms + if signs.is_empty() { DOUBT_MS } else { SIGN_OF_LIFE_MS };
        self.doubts.held.put(cx, RequestFrame { frame, body_at }, Question { signs, since_ms, due_ms })
    }

    pub fn set_unready_leaders(&mut self, brokers: BTreeSet<i32>) {
        self.watches.changes += u64::from(brokers != self.doubts.unready);
        self.doubts.unready = brokers;
    }

    fn is_any_in_doubt(&self, leaders: &BTreeSet<i32>, world: &World<'_>) -> bool {
        let session_ms = world.config.broker_session_timeout_ms;
        !self.doubts.unready.is_disjoint(leaders)
            || self.watches.in_doubt(DOUBT_MS, session_ms, world.now).any(|broker| leaders.contains(&broker))
    }

    /// Returns the requests whose leaders are no longer in doubt, or that have waited long enough.
    pub fn settle_doubts(&mut self, world: &World<'_>) -> Vec<HeldRequest> {
        let now_ms = world.now.mono_ms;
        let seen = (world.offset, self.watches.changes);
        if self.doubts.held.is_empty() || (seen == self.doubts.seen && self.doubts.next_deadline() > now_ms) {
            return Vec::new();
        }
        self.doubts.seen = seen;
        let mut held = std::mem::take(&mut self.doubts.held);
        let settled = held.take(|request, question| {
            let age_ms = now_ms - question.since_ms;
            let owes = || question.signs.iter().any(|(broker, sign)| self.watches.owes(*broker, *sign));
            if age_ms < SIGN_OF_LIFE_MS && owes() {
                return true;
            }
            let leaders = || leaders_asked_for(&request.cx, request.body(), world.image);
            let is_in_doubt = age_ms < DOUBT_MS && self.is_any_in_doubt(&leaders(), world);
            if is_in_doubt {
                question.due_ms = question.since_ms + DOUBT_MS;
            }
            is_in_doubt
        });
        self.doubts.held = held;
        settled
    }
}

/// A longer request names so many things that it probably concerns all brokers.
const DECODED_BYTES_MAX: usize = 64 << 10;

/// The leaders that the response would name.
fn leaders_asked_for(cx: &Context, body: &[u8], image: &MetadataImage) -> BTreeSet<i32> {
    let of_topic = |topic: &Topic| topic.partitions.values().map(|p| p.leader).collect::<Vec<_>>();
    // Nearly every broker leads a partition and fenced ones are not probed, so scanning all partitions is not worth it.
    let all = || image.brokers.keys().copied().collect();
    let named = |names: Vec<&str>| -> Vec<i32> {
        names.into_iter().filter_map(|name| image.topic(name)).flat_map(of_topic).collect()
    };
    match cx.reply.key {
        _ if body.len() > DECODED_BYTES_MAX => all(),
        ApiKey::Metadata => match cx.decode::<MetadataRequest<'_>>(body).map(|request| request.topics) {
            Ok(Some(topics)) => {
                let by_id = topics.iter().filter_map(|topic| image.topics.get(&topic.topic_id));
                let names = topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
                named(names).into_iter().chain(by_id.flat_map(of_topic)).collect()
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
            Ok(request) => named(request.topics.iter().map(|t| t.name.as_ref()).collect()).into_iter().collect(),
            Err(_) => BTreeSet::new(),
        },
    }
}

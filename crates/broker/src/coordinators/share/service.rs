//! Connects the share coordinator's shards to the runtime. It splits a request over the shards, joins their results,
//! and prunes their logs.

use std::collections::BTreeMap;
use std::sync::Arc;

use coordinator::share_partition::RANGES_MAX;
use coordinator::share_state::*;
use metadata::config::NodeConfig;
use protocol::PartitionKey;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::records::Compression;
use protocol::time::Now;

use super::messages::{Items, encode_response};
use crate::coordinators::runtime::{Completion, Runtime};
use crate::coordinators::{Coordinators, Outcome};
use crate::gateway::ReplyTo;
use crate::memory::Use;
use crate::planted::PlantedRuntimeFaults;
use crate::replicas::Replicas;
use crate::world::World;

const WARNING_INTERVAL_MS: i64 = 10_000;

struct PendingRequest {
    reply: ReplyTo,
    results: Items<StateResult>,
    left: usize,
    since_ms: i64,
}

/// Invariant: a pending request waits for exactly `left` share partitions.
pub(in crate::coordinators) struct StateService {
    config: ShareStateConfig,
    /// A waiter is the id of a request, the index of a share partition in it, and whether its success is [`StateResponse::Crowded`].
    pub runtime: Runtime<ShareStateShard, (u64, usize, bool)>,
    request_next: u64,
    requests: BTreeMap<u64, PendingRequest>,
    warned_ms: Option<i64>,
}

impl StateService {
    pub fn new(config: &NodeConfig, planted: PlantedShareStateFaults, runtime: PlantedRuntimeFaults) -> Self {
        let mut runtime = Runtime::new(runtime);
        let codec = i8::try_from(config.share_coordinator_state_topic_compression_codec).unwrap_or(0);
        runtime.compression = Compression::from_id(codec).unwrap_or(Compression::None);
        let config = ShareStateConfig {
            updates_per_snapshot: config.share_coordinator_snapshot_update_records_per_snapshot.unsigned_abs(),
            write_timeout_ms: config.share_coordinator_write_timeout_ms,
            prune_interval_ms: config.share_coordinator_state_topic_prune_interval_ms,
            cold_snapshot_interval_ms: config.share_coordinator_cold_partition_snapshot_interval_ms,
            planted,
        };
        Self { config, runtime, request_next: 0, requests: BTreeMap::new(), warned_ms: None }
    }

    fn largest_group(&self) -> Option<&str> {
        let mut sums = BTreeMap::<&str, usize>::new();
        let partitions = self.runtime.loaded_shards().flat_map(ShareStateShard::extra_batches_by_group);
        for (group, count) in partitions.filter(|(_, count)| *count > 0) {
            *sums.entry(group).or_default() += count;
        }
        sums.into_iter().max_by_key(|(_, count)| *count).map(|(group, _)| group)
    }

    /// Whether the leader of a share partition has to hand out few records at a time. Writes are never refused for memory, so this is
    /// true while there is still room for the acknowledgements of the records that are out. All groups are one holder, because the
    /// coordinator does not know their clients. Partitions with few ranges go on until the ledger is full.
    fn is_crowded(&mut self, shard: i32, key: &SharePartitionKey, world: &World<'_>) -> bool {
        let extra = self.runtime.peek(shard).map_or(0, |shard| shard.extra_batches_of(key));
        let (used, now_ms) = (world.memory.used(Use::ShareState), world.now.mono_ms);
        let is_short = world.memory.room(Use::ShareState, used, used) == 0
            && (extra > 0 || used >= world.memory.limit(Use::ShareState));
        if is_short && self.warned_ms.is_none_or(|at_ms| now_ms - at_ms >= WARNING_INTERVAL_MS) {
            self.warned_ms = Some(now_ms);
            tracing::warn!(
                largest_group = self.largest_group(),
                "the share coordinator is short of memory (zwirn.memory.max.bytes), so groups get few records at a time; delete the offsets of abandoned share groups"
            );
        }
        is_short || extra + RANGES_MAX > BATCHES_MAX
    }

    pub fn check(&self) {
        self.runtime.check();
        assert!(self.requests.values().all(|request| request.left > 0), "a finished request is answered");
    }
}

impl Coordinators {
    pub fn share_state_bytes(&self) -> usize {
        self.share.service.runtime.loaded_shards().map(ShareStateShard::extra_bytes).sum()
    }

    /// Handles a request of any of the share coordinator's APIs. The response arrives as an [`Outcome`].
    pub fn on_state_request(&mut self, reply: ReplyTo, group: Arc<str>, items: Items<StateRequest>, world: &World<'_>) {
        let service = &mut self.share.service;
        let id = service.request_next;
        service.request_next += 1;
        let partitions = world.image.topic(SHARE_STATE_TOPIC).map_or(0, |topic| topic.partition_count());
        let results = Vec::with_capacity(items.len());
        let mut pending = PendingRequest { reply, results, left: 0, since_ms: world.now.mono_ms };
        let mut router = KeyRouter::default();
        for (index, (topic, partition, request)) in items.into_iter().enumerate() {
            let key = SharePartitionKey { group: group.clone(), topic, partition };
            let shard = router.partition_of(&key, partitions);
            let is_crowded = matches!(request, StateRequest::Write(_)) && service.is_crowded(shard, &key, world);
            let code = match service.runtime.call(shard, (id, index, is_crowded)) {
                Ok((shard, token)) => {
                    shard.handle(&key, &request, world, token, world.now);
                    pending.left += 1;
                    self.share.status.writes += u64::from(reply.key == ApiKey::WriteShareGroupState);
                    ErrorCode::None
                }
                Err((_, code)) => code,
            };
            pending.results.push((topic, partition, Err(code.into())));
        }
        match pending.left {
            0 => self.outcomes.push(Outcome::Respond(reply, encode_response(reply, &pending.results))),
            _ => drop(service.requests.insert(id, pending)),
        }
    }

    /// Returns whether it did any work.
    pub(super) fn drive_state_service(&mut self, replicas: &mut Replicas, world: &World<'_>) -> bool {
        let topic = world.image.topic_ids.get(SHARE_STATE_TOPIC).copied();
        let StateService { config, runtime, .. } = &mut self.share.service;
        let mut make = |_epoch: i32| ShareStateShard::new(*config, world.now);
        let busy = runtime.drive(topic, replicas, &mut make, &(), world.now);
        // The memory of a share group includes the state of its partitions.
        runtime.take_resizes();
        let mut swept = Vec::new();
        for (partition, shard) in runtime.take_driven() {
            swept.extend(shard.sweep(|topic| metadata::is_topic_deleted(world.image, topic)).then_some(partition));
            let Some((key, offset)) =
                topic.map(|topic| PartitionKey::new(topic, partition)).zip(shard.take_prunable_offset())
            else {
                continue;
            };
            let Some((replica, _)) = replicas.led(key) else { continue };
            let offset = offset.min(replica.high_watermark());
            if offset > replica.log().log_start_offset() {
                match replica.log_mut().set_log_start(offset, world.now) {
                    Ok(()) => replicas.touch(key),
                    Err(error) => replicas.storage_failed(error, world),
                }
                self.share.status.pruned_offsets.insert(partition, offset.0);
            }
        }
        // These shards have tombstones to write.
        swept.iter().for_each(|partition| _ = runtime.serving(*partition));
        self.share.write_latency.tick(world.now.mono_ms);
        self.answer_state_requests(Some(world.now));
        busy || !swept.is_empty()
    }

    /// Without the time, the requests do not count for the latency.
    pub(in crate::coordinators) fn answer_state_requests(&mut self, now: Option<Now>) {
        for completion in self.share.service.runtime.take_completions() {
            let ((id, index, is_crowded), result) = match completion {
                Completion::Answered(place, result) => (place, result),
                Completion::Refused(place, code) => (place, Err(code.into())),
            };
            let requests = &mut self.share.service.requests;
            let pending = requests.get_mut(&id).expect("a request waits for all its share partitions");
            pending.results[index].2 =
                result.map(|response| if is_crowded { StateResponse::Crowded } else { response });
            pending.left -= 1;
            if pending.left > 0 {
                continue;
            }
            if let Some(now) = now.filter(|_| pending.reply.key == ApiKey::WriteShareGroupState) {
                self.share.write_latency.record(now.mono_ms - pending.since_ms);
            }
            self.outcomes.push(Outcome::Respond(pending.reply, encode_response(pending.reply, &pending.results)));
            requests.remove(&id);
        }
    }
}

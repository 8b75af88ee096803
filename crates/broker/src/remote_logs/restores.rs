//! Lets a follower skip the records that its leader has only in remote storage (KIP-405, KIP-1023).
//!
//! The follower asks where the leader's log and its segments begin, picks a remote segment that reaches there, and has the leader confirm that
//! segment's last epoch. It then takes the segment's epochs and producers, and fetches from its end. After any failure the follower
//! fetches again, and the leader's refusal starts the next attempt.

use std::collections::BTreeMap;
use std::sync::Arc;

use protocol::codec::decode_all;
use protocol::enums::list_offsets_timestamp::{EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD};
use protocol::messages::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
use protocol::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use remote::RemoteSegment;
use storage::{EpochEnd, LeaderStart, RemoteState, Truncation};
use tiering::JobResult;

use super::status::store_cause;
use super::steps::grace_ms;
use super::{Entry, Failure, JobOf, Outcome, Partitions, Request, Response, list_offset, listed_offset, listed_start};
use crate::links::Outgoing;
use crate::replicas::Replicas;
use crate::world::World;

/// A follower's catalog may be behind its leader's for a moment.
const QUIET_MS: i64 = 10_000;

enum Stage {
    /// The leader is asked for the offset that this timestamp names.
    Listing(i64),
    /// The leader is asked about the last of these segments.
    Confirming(Vec<Arc<RemoteSegment>>),
    Ready(Arc<RemoteSegment>),
    /// A worker reads the state at this offset.
    Reading(Offset),
}

struct Restore {
    leader: NodeId,
    leader_epoch: LeaderEpoch,
    /// The follower's log end at the start.
    end: Offset,
    /// The follower joins the ISR with its first fetch, so it cannot wait for a response to learn this.
    leader_start: Option<LeaderStart>,
    /// The follower also leaves out the leader's local records that have a copy (KIP-1023).
    skips_copied: bool,
    leader_local_start: Offset,
    stage: Stage,
}

#[derive(Default)]
pub(super) struct Restores(BTreeMap<PartitionKey, Restore>);

fn last_epoch(segment: &RemoteSegment) -> LeaderEpoch {
    tiering::end_of(segment).0.unwrap_or(LeaderEpoch::NONE)
}

fn epoch_end(response: Response<'_>) -> Option<EpochEnd> {
    let response: OffsetForLeaderEpochResponse<'_> =
        response.and_then(|(version, body)| decode_all(body, version).ok())?;
    let found = response.topics.first()?.partitions.first().filter(|found| found.error_code == 0)?;
    Some(EpochEnd { epoch: LeaderEpoch(found.leader_epoch), end_offset: Offset(found.end_offset) })
}

fn fail(key: PartitionKey, entry: &mut Entry, why: String, world: &World<'_>) {
    let is_late =
        entry.restore_failure.as_ref().is_some_and(|failure| world.now.mono_ms - failure.since_ms >= QUIET_MS);
    if Failure::note(&mut entry.restore_failure, why.clone(), world.now.mono_ms) && is_late {
        tracing::error!(
            topic = entry.topic,
            partition = key.partition,
            why,
            "the follower cannot continue behind remote storage"
        );
    }
}

impl Restore {
    fn is_current(&self, key: PartitionKey, replicas: &Replicas) -> bool {
        replicas.get(key).is_some_and(|p| p.leader_epoch() == self.leader_epoch && p.log().end_offset() == self.end)
    }

    fn ask(&self, key: PartitionKey, topic: &str, world: &World<'_>) -> Option<Outcome> {
        let request = match &self.stage {
            Stage::Listing(timestamp) => list_offset(topic, key, (world.config.node_id, self.leader_epoch), *timestamp),
            Stage::Confirming(segments) => {
                let partitions = vec![OffsetForLeaderPartition {
                    partition: key.partition,
                    current_leader_epoch: self.leader_epoch.0,
                    leader_epoch: last_epoch(segments.last()?).0,
                    ..Default::default()
                }];
                let topics =
                    vec![OffsetForLeaderTopic { topic: topic.to_owned().into(), partitions, ..Default::default() }];
                Outgoing::new(OffsetForLeaderEpochRequest {
                    replica_id: world.config.node_id.0,
                    topics,
                    ..Default::default()
                })
            }
            Stage::Ready(_) | Stage::Reading(_) => return None,
        };
        Some(Outcome::Ask { broker: self.leader, purpose: Request::Restore(key), request })
    }

    /// Returns the stage after the leader's response.
    fn next_stage(&mut self, response: Response<'_>, entry: &mut Entry) -> Result<Stage, String> {
        let segments = match &mut self.stage {
            Stage::Listing(EARLIEST) => {
                self.leader_start =
                    Some(listed_start(response).map_err(|code| format!("the leader answers {}", code.name()))?);
                return Ok(Stage::Listing(EARLIEST_LOCAL));
            }
            Stage::Listing(EARLIEST_PENDING_UPLOAD) => match listed_offset(response) {
                Ok(start) if start > self.end => entry.state.remote().restore_points(start),
                _ => {
                    self.skips_copied = false;
                    return Ok(Stage::Listing(EARLIEST_LOCAL));
                }
            },
            Stage::Listing(_) => match listed_offset(response) {
                Ok(start) if self.skips_copied => {
                    self.leader_local_start = start;
                    return Ok(Stage::Listing(EARLIEST_PENDING_UPLOAD));
                }
                Ok(start) if start > self.end => {
                    self.leader_local_start = start;
                    let mut points = entry.state.remote().restore_points(start);
                    // A later segment needs the same copies as the one that has failed, so the earlier ones get another try first.
                    points.sort_by_key(|point| Some(point.end) < entry.failed_restore_end);
                    points
                }
                Ok(start) => {
                    return Err(format!(
                        "the leader refuses offset {}, although its segments begin at {start}",
                        self.end
                    ));
                }
                Err(code) => return Err(format!("the leader answers {}", code.name())),
            },
            Stage::Confirming(segments) => {
                let end = epoch_end(response).ok_or("the leader does not say where an epoch ends")?;
                let asked = segments.last().map(|segment| last_epoch(segment));
                let is_confirmed =
                    |segment: &RemoteSegment| last_epoch(segment) == end.epoch && segment.end <= end.end_offset;
                if let Some(segment) = segments.pop_if(|segment| is_confirmed(segment)) {
                    return Ok(Stage::Ready(segment));
                }
                segments.retain(|segment| Some(last_epoch(segment)) != asked || is_confirmed(segment));
                std::mem::take(segments)
            }
            Stage::Ready(_) | Stage::Reading(_) => unreachable!("these stages send no request"),
        };
        match segments.is_empty() {
            true => Err("__remote_log_metadata lists no segment that reaches the leader's local start".to_owned()),
            false => Ok(Stage::Confirming(segments)),
        }
    }
}

impl Restores {
    /// The leader has answered OFFSET_MOVED_TO_TIERED_STORAGE.
    pub fn begin(
        &mut self,
        key: PartitionKey,
        entry: &Entry,
        replicas: &Replicas,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let Some(partition) = replicas.get(key).filter(|_| !self.0.contains_key(&key)) else { return };
        let Some(leader) = partition.followed_leader() else { return };
        let skips_copied = world.config.follower_fetch_last_tiered_offset_enable
            && partition.log().size_bytes() == 0
            && entry.failed_restore_end.is_none();
        let restore = Restore {
            leader,
            leader_epoch: partition.leader_epoch(),
            end: partition.log().end_offset(),
            leader_start: None,
            skips_copied,
            leader_local_start: Offset::ZERO,
            stage: Stage::Listing(EARLIEST),
        };
        outcomes.extend(restore.ask(key, &entry.topic, world));
        self.0.insert(key, restore);
    }

    pub fn on_response(
        &mut self,
        key: PartitionKey,
        response: Response<'_>,
        partitions: &mut Partitions,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let Some((mut restore, entry)) = self.0.remove(&key).zip(partitions.get_mut(&key)) else { return };
        match restore.next_stage(response, entry) {
            Ok(stage) => restore.stage = stage,
            Err(why) => return fail(key, entry, why, world),
        }
        outcomes.extend(restore.ask(key, &entry.topic, world));
        self.0.insert(key, restore);
    }

    /// Hands confirmed segments to the free workers.
    pub fn poll(
        &mut self,
        partitions: &mut Partitions,
        replicas: &mut Replicas,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let reading = self.0.values().filter(|restore| matches!(restore.stage, Stage::Reading(_))).count();
        let mut free = (world.config.remote_log_manager_follower_thread_pool_size as usize).saturating_sub(reading);
        self.0.retain(|key, restore| {
            let (Stage::Ready(segment), 1..) = (&restore.stage, free) else { return true };
            let Some(entry) = partitions.get_mut(key).filter(|_| restore.is_current(*key, replicas)) else {
                return false;
            };
            let known = replicas.get(*key).zip(restore.leader_start);
            let deleted =
                known.and_then(|(partition, start)| entry.state.remote().deleted_start(partition.log(), start));
            if let Some(start) = deleted {
                replicas.change_log(*key, &|log| log.follow_start(start, world.now), world);
            }
            let Some(partition) = replicas.get(*key) else { return false };
            let waited_ms = entry.restore_failure.as_ref().map_or(0, |failure| world.now.mono_ms - failure.since_ms);
            if entry.state.delays_restore(partition.log(), waited_ms, grace_ms(world.config)) {
                fail(*key, entry, "it first replaces a missing or damaged copy of its own records".to_owned(), world);
                return false;
            }
            let job = entry.state.remote().restore(partition.log(), segment.clone(), restore.leader_local_start);
            outcomes.push(Outcome::Run(JobOf::Restore(*key), job));
            (restore.stage, free) = (Stage::Reading(segment.end), free - 1);
            true
        });
    }

    pub fn on_job_done(
        &mut self,
        key: PartitionKey,
        result: JobResult,
        partitions: &mut Partitions,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) {
        let Some((restore, entry)) = self.0.remove(&key).zip(partitions.get_mut(&key)) else { return };
        let JobResult::State(result) = result else { unreachable!("a job returns the result of its kind") };
        match result {
            Ok(state) if restore.is_current(key, replicas) => {
                tracing::info!(
                    topic = entry.topic,
                    partition = key.partition,
                    offset = state.end.0,
                    "the follower continues behind remote storage"
                );
                (entry.restore_failure, entry.failed_restore_end) = (None, None);
                let state = RemoteState { leader_start: restore.leader_start, ..state };
                replicas.truncate(key, Truncation::SkipToRemoteEnd(Arc::new(state)), world);
            }
            Ok(_) => {}
            Err(failure) => {
                entry.state.remote().on_read_failed(&failure);
                if let (Stage::Reading(end), None) = (restore.stage, store_cause(&failure.error)) {
                    entry.failed_restore_end = Some(end);
                }
                fail(key, entry, failure.error.to_string(), world);
            }
        }
    }
}

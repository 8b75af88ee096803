//! A member of a streams group. Its topology has one stateful subtopology, so a task is a partition of the input. Like
//! Kafka Streams, it reports its tasks only after they have changed or a request has failed. It sometimes reports wrongly.

use std::collections::BTreeSet;
use std::ops::Range;

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::streams_group_heartbeat_request::{Subtopology, TaskIds, TopicInfo, Topology};
use protocol::messages::{StreamsGroupHeartbeatRequest, streams_group_heartbeat_response};

use super::{HEARTBEAT_MS, LEAVE_EPOCH, Membership, Phase, REBALANCE_MS, SESSION_MS, STATIC_LEAVE_EPOCH};
use crate::checkers::{Checker, Checkers, hash};
use crate::client::{PARTITIONS, Reply, decoded, frame};
use crate::simulation::NODES;

/// The seeds of the runs with a streams group.
pub const SEEDS: Range<u64> = 7_000_000..8_000_000;
const VERSION: i16 = 1;
const SUBTOPOLOGY: &str = "0";
/// One of this many heartbeats has each kind of [`Mistake`].
const MISTAKE_ONE_IN: u64 = 60;

/// Returns the lines that a run adds to each node's configuration.
pub fn settings(seed: u64) -> String {
    if !SEEDS.contains(&seed) {
        return String::new();
    }
    format!(
        "group.streams.session.timeout.ms={SESSION_MS}\ngroup.streams.min.session.timeout.ms=1000\n\
         group.streams.heartbeat.interval.ms={HEARTBEAT_MS}\ngroup.streams.min.heartbeat.interval.ms=100\n\
         group.streams.initial.rebalance.delay.ms=300\ngroup.streams.assignment.interval.ms=200\n\
         group.streams.num.standby.replicas=1\n"
    )
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mistake {
    /// The member reports a task that the topology lacks.
    UnknownTask,
    /// The member sends an epoch that it has not reached.
    FutureEpoch,
    /// The member loses the response.
    LostResponse,
}

#[derive(Default)]
pub struct StreamsState {
    pub process: String,
    pub standby: BTreeSet<i32>,
    heartbeats: u64,
    /// The mistake in the heartbeat that is under way.
    mistake: Option<Mistake>,
}

impl Membership {
    pub(super) fn streams_heartbeat(&mut self, revokes: bool, checkers: &mut Checkers) -> (ApiKey, Vec<u8>) {
        self.streams.heartbeats += 1;
        let draw =
            fastrand::Rng::with_seed(hash(self.owner.as_bytes()) ^ self.streams.heartbeats).u64(..MISTAKE_ONE_IN);
        let mistake = [Mistake::UnknownTask, Mistake::FutureEpoch, Mistake::LostResponse].get(draw as usize).copied();
        self.streams.mistake = mistake.filter(|_| self.phase == Phase::In);
        if revokes && self.phase != Phase::Leaving {
            for partition in self.owned.difference(&self.target) {
                checkers.groups.on_released(&(self.group.clone(), *partition), &self.owner);
            }
            self.owned = self.target.clone();
        }
        let mut request = StreamsGroupHeartbeatRequest {
            group_id: self.group.as_str().into(),
            member_id: self.member_id.as_str().into(),
            member_epoch: match self.phase {
                Phase::Leaving if self.instance.is_some() => STATIC_LEAVE_EPOCH,
                Phase::Leaving => LEAVE_EPOCH,
                _ => self.epoch + 100 * i32::from(self.streams.mistake == Some(Mistake::FutureEpoch)),
            },
            instance_id: self.instance.as_deref().map(Into::into),
            ..Default::default()
        };
        let has_unknown_task = self.streams.mistake == Some(Mistake::UnknownTask);
        if self.sends_all_fields || revokes || has_unknown_task {
            let unknown = has_unknown_task.then_some(PARTITIONS);
            request.active_tasks = Some(task_ids(self.owned.iter().copied().chain(unknown).collect()));
            request.standby_tasks = Some(task_ids(self.streams.standby.iter().copied().collect()));
            request.warmup_tasks = Some(Vec::new());
        }
        if request.member_epoch == 0 {
            request.rebalance_timeout_ms = REBALANCE_MS;
            request.process_id = Some(self.streams.process.as_str().into());
            request.topology = Some(self.topology());
        }
        (ApiKey::StreamsGroupHeartbeat, frame(ApiKey::StreamsGroupHeartbeat, VERSION, &request))
    }

    fn topology(&self) -> Topology<'static> {
        let name = format!("{}-state-changelog", self.group).into();
        let subtopology = Subtopology {
            subtopology_id: SUBTOPOLOGY.into(),
            source_topics: vec![self.topic.into()],
            state_changelog_topics: vec![TopicInfo { name, replication_factor: NODES as i16, ..Default::default() }],
            ..Default::default()
        };
        Topology { subtopologies: vec![subtopology], ..Default::default() }
    }

    pub(super) fn on_streams_heartbeat(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<StreamsGroupHeartbeatRequest<'_>>(reply.frame, VERSION)?;
        match (ErrorCode::from_i16(response.error_code), self.streams.mistake.take()) {
            (code, _) if self.phase == Phase::Leaving => return self.on_left(code, checkers),
            (ErrorCode::None, Some(Mistake::FutureEpoch)) => {
                checkers.violation(
                    Checker::Groups,
                    format!("{} was accepted with an epoch that it has not reached", self.owner),
                );
            }
            // A group that is not ready does not check the tasks.
            (ErrorCode::None | ErrorCode::InvalidRequest, Some(_)) => {
                self.sends_all_fields = true;
                return Ok(());
            }
            (ErrorCode::None, None) => {}
            (code, _) => return self.on_error(code, checkers),
        }
        (self.epoch, self.phase) = (response.member_epoch, Phase::In);
        self.sends_all_fields = false;
        let mut must_revoke = false;
        if let (Some(active), Some(standby)) = (&response.active_tasks, &response.standby_tasks) {
            let before = std::mem::replace(&mut self.streams.standby, partitions(standby));
            self.target = partitions(active);
            // A standby task that becomes active is not revoked.
            must_revoke = before.difference(&self.streams.standby).any(|task| !self.target.contains(task));
            if self.owned.is_subset(&self.target) {
                self.owned = self.target.clone();
                (self.sends_all_fields, self.next_heartbeat_ms) = (true, reply.now.mono_ms);
            }
        }
        // Heartbeats do not extend the time that a member has to revoke tasks.
        if self.owned.is_subset(&self.target) && !must_revoke {
            self.renew_leases(reply, checkers);
        }
        Ok(())
    }
}

fn task_ids(partitions: Vec<i32>) -> Vec<TaskIds<'static>> {
    let ids = TaskIds { subtopology_id: SUBTOPOLOGY.into(), partitions, ..Default::default() };
    if ids.partitions.is_empty() { Vec::new() } else { vec![ids] }
}

fn partitions(lists: &[streams_group_heartbeat_response::TaskIds<'_>]) -> BTreeSet<i32> {
    lists.iter().flat_map(|list| list.partitions.iter().copied()).collect()
}

/// Returns a problem unless each task has one standby copy, in another process than its active owner.
pub fn find_unfinished(members: &[&Membership]) -> Option<String> {
    (0..PARTITIONS).find_map(|task| {
        let active = members.iter().find(|member| member.owned.contains(&task))?;
        let copies = members.iter().filter(|member| member.streams.standby.contains(&task));
        let processes: Vec<&String> = copies.map(|member| &member.streams.process).collect();
        let is_placed = matches!(processes[..], [process] if *process != active.streams.process);
        (!is_placed)
            .then(|| format!("task {task} runs in {} with standby tasks in {processes:?}", active.streams.process))
    })
}

//! Expands and shrinks the ISR. Every change goes through AlterPartition, with at most one in
//! flight (rules 6 to 9; KIP-497, 841, 903).

use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset};

use crate::partition::{Partition, Role};

/// The backoff after a failure that is unrelated to the partition, such as a missing controller or
/// a lost response.
const RETRY_MS: i64 = 50;

/// A change that the controller has not confirmed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingIsr {
    pub isr: Vec<NodeId>,
    /// A joining replica holds back the high watermark as soon as it is proposed. A leaving one
    /// does so until the metadata log has the change.
    pub is_expand: bool,
    pub in_flight: bool,
    /// The members' broker epochs at the first attempt. A retry repeats them, so that the controller refuses a broker that
    /// has restarted since, possibly with an empty disk (KIP-903).
    pub broker_epochs: Vec<i64>,
}

/// An ISR change to request from the controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IsrChange {
    pub leader_epoch: LeaderEpoch,
    pub partition_epoch: i32,
    /// The members and their broker epochs, or −1 where the epoch is unknown.
    pub isr: Vec<(NodeId, i64)>,
    /// The followers that the change removes. This is empty in a retry.
    pub lagging: Vec<LaggingFollower>,
    /// An earlier request for this change may still reach the controller.
    pub is_retry: bool,
}

/// A follower that is removed from the ISR, with the figures that explain why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaggingFollower {
    pub id: NodeId,
    /// `None` if it has not fetched from this leader.
    pub log_end: Option<Offset>,
    pub leader_end: Offset,
    /// The time since it was last caught up, and the time since its last fetch.
    pub behind_ms: i64,
    pub last_fetch_ms: Option<i64>,
}

/// The controller's response for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlterOutcome {
    Altered {
        leader: NodeId,
        leader_epoch: LeaderEpoch,
        isr: Vec<NodeId>,
        partition_epoch: i32,
    },
    Refused(ErrorCode),
    /// No response arrived. The change may or may not have been made.
    Lost,
}

impl Partition {
    /// Returns the change to request now, if any. `broker_epoch` returns the epoch of a broker that
    /// is eligible for an ISR: registered, not fenced and not shutting down.
    pub fn poll_isr(&mut self, broker_epoch: &dyn Fn(NodeId) -> Option<i64>, now: Now) -> Option<IsrChange> {
        let end = self.log.written_end();
        let retry_ms = match &self.role {
            Role::Leader(leader) => leader.retry_ms,
            _ => return None,
        };
        if now.mono_ms < retry_ms {
            return None;
        }
        let is_new = matches!(&self.role, Role::Leader(leader) if leader.pending.is_none());
        let mut proposal = match &self.role {
            Role::Leader(leader) => match &leader.pending {
                Some(pending) if pending.in_flight => return None,
                Some(pending) => pending.clone(),
                None => self.propose(end, broker_epoch, now)?,
            },
            _ => return None,
        };
        let local = self.local;
        let Role::Leader(leader) = &mut self.role else { return None };
        let epoch_of = |id: NodeId| if id == local { -1 } else { leader.follower(id).map_or(-1, |f| f.broker_epoch) };
        if is_new {
            proposal.broker_epochs =
                proposal.isr.iter().map(|id| broker_epoch(*id).unwrap_or_else(|| epoch_of(*id))).collect();
        }
        let isr = proposal.isr.iter().copied().zip(proposal.broker_epochs.iter().copied()).collect();
        let leaving = self.state.isr.iter().filter(|id| is_new && !proposal.isr.contains(id));
        let lagging = leaving.filter_map(|id| Some(leader.follower(*id)?.lagging(end, leader.since_ms(), now)));
        let lagging = lagging.collect();
        leader.pending = Some(PendingIsr { in_flight: true, ..proposal });
        let (leader_epoch, partition_epoch) = (self.state.leader_epoch, self.state.partition_epoch);
        Some(IsrChange { leader_epoch, partition_epoch, isr, lagging, is_retry: !is_new })
    }

    fn propose(&self, end: Offset, broker_epoch: &dyn Fn(NodeId) -> Option<i64>, now: Now) -> Option<PendingIsr> {
        let Role::Leader(leader) = &self.role else { return None };
        let joining: Vec<NodeId> = leader
            .followers
            .iter()
            .map(|follower| follower.id)
            .filter(|id| !self.state.isr.contains(id) && self.may_join(*id, end, broker_epoch))
            .collect();
        if !joining.is_empty() {
            let mut isr = self.state.isr.clone();
            isr.extend(&joining);
            tracing::info!(topic = %self.topic, partition = self.key.partition, from = ?self.state.isr, to = ?isr, "expanding the ISR: a follower has caught up");
            return Some(PendingIsr { isr, is_expand: true, in_flight: false, broker_epochs: Vec::new() });
        }
        let lag = self.settings.lag_time_max_ms;
        let lagging = |id: &NodeId| leader.follower(*id).is_some_and(|f| !f.is_caught_up(end, lag, now));
        let (leaving, staying): (Vec<NodeId>, Vec<NodeId>) = self.state.isr.iter().copied().partition(|id| lagging(id));
        if leaving.is_empty() {
            return None;
        }
        for id in &leaving {
            let follower = leader.follower(*id).copied().unwrap_or_default();
            tracing::warn!(topic = %self.topic, partition = self.key.partition, follower = id.0, follower_end = follower.log_end.0, leader_end = end.0, silent_ms = now.mono_ms.saturating_sub(follower.last_caught_up_ms), lag_time_max_ms = lag, "shrinking the ISR: a follower has fallen behind");
        }
        Some(PendingIsr { isr: staying, is_expand: false, in_flight: false, broker_epochs: Vec::new() })
    }

    /// Rule 7. The broker must be active in the metadata and must have fetched with its current
    /// broker epoch. A fetch from before a restart proves nothing about its disk.
    fn may_join(&self, id: NodeId, end: Offset, broker_epoch: &dyn Fn(NodeId) -> Option<i64>) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let Some(follower) = leader.follower(id) else { return false };
        if !follower.log_end.is_known() {
            return false;
        }
        if self.settings.planted.join_isr_without_catching_up.is_on() {
            return true;
        }
        let registered = broker_epoch(id);
        let eligible = registered.is_some_and(|epoch| follower.broker_epoch == -1 || follower.broker_epoch == epoch);
        let reached = follower.log_end >= self.high_watermark && follower.log_end >= leader.epoch_start;
        // DIFFERS: While the ISR is below `min.insync.replicas` the high watermark
        // does not advance, so a follower that has only reached it may be far behind. Kafka admits
        // such a follower, which then delays the next write and drops out again (KAFKA-19996). Here it must also
        // keep up with the log end. So must the new replica of a reassignment, because a stalled follower also holds the high
        // watermark, and the reassignment may remove the leader with its later `acks=1` records.
        let may_lag = !self.is_under_min_isr() && !self.state.adding.contains(&id);
        let near = may_lag || follower.log_end >= end || follower.keeps_up();
        eligible && reached && near
    }

    /// Whether a follower outside the ISR has reached the high watermark. This cheap check runs after each fetch.
    pub fn might_expand(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let has_reached = || leader.follower(id).is_some_and(|follower| follower.log_end >= self.high_watermark);
        !self.state.isr.contains(&id) && (has_reached() || self.settings.planted.join_isr_without_catching_up.is_on())
    }

    /// Rule 9. Returns whether delayed requests should be checked again.
    pub fn on_altered(&mut self, request_partition_epoch: i32, outcome: AlterOutcome, now: Now) -> bool {
        let before = self.state.isr.clone();
        let state_epoch = self.state.partition_epoch;
        let Role::Leader(leader) = &mut self.role else { return false };
        match outcome {
            // Newer metadata has ended this change. Another one may be pending, and must keep holding the high watermark back.
            _ if request_partition_epoch != state_epoch => return false,
            AlterOutcome::Altered { leader: id, leader_epoch, isr, partition_epoch } => {
                if leader_epoch != self.state.leader_epoch || partition_epoch < state_epoch || id != self.local {
                    return false;
                }
                // DIFFERS: a leader stops waiting for a lagging follower only when the metadata log has the smaller ISR, because the log may
                // raise `min.insync.replicas` first and put that follower in the ELR. Writes with `acks=all` wait while those metadata are late.
                let is_shrink = partition_epoch > state_epoch && before.iter().any(|id| !isr.contains(id));
                if is_shrink && !self.settings.planted.shrink_before_metadata.is_on() {
                    return false;
                }
                leader.pending = None;
                if isr.contains(&self.local) {
                    leader.admit(&before, &isr, now);
                    self.state.isr = isr;
                    self.state.partition_epoch = partition_epoch;
                }
            }
            AlterOutcome::Refused(ErrorCode::IneligibleReplica | ErrorCode::OperationNotAttempted) => {
                leader.pending = None;
                leader.retry_ms = now.mono_ms + RETRY_MS;
            }
            AlterOutcome::Refused(
                code @ (ErrorCode::UnknownTopicOrPartition
                | ErrorCode::UnknownTopicId
                | ErrorCode::FencedLeaderEpoch
                | ErrorCode::InvalidUpdateVersion
                | ErrorCode::InvalidRequest
                | ErrorCode::NewLeaderElected),
            ) => {
                // The change stays in flight until a metadata update shows the partition's real
                // state.
                tracing::info!(topic = %self.topic, partition = self.key.partition, error = code.name(), "the controller refused an ISR change");
            }
            AlterOutcome::Refused(_) | AlterOutcome::Lost => {
                if let Some(pending) = &mut leader.pending {
                    pending.in_flight = false;
                }
                leader.retry_ms = now.mono_ms + RETRY_MS;
            }
        }
        let moved = self.maybe_advance();
        self.check();
        moved || before != self.state.isr
    }

    /// When a failed change may be retried.
    pub fn isr_retry_ms(&self) -> i64 {
        match &self.role {
            Role::Leader(leader) if leader.pending.as_ref().is_some_and(|p| !p.in_flight) => leader.retry_ms,
            _ => i64::MAX,
        }
    }
}

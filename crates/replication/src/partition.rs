//! A replica of a partition: its log, its role, and the role changes that metadata updates cause.

use faults::Fault;
use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};

use storage::disposal::UnconfirmedTail;
use storage::quarantine::Reason;
use storage::rebuild::Rebuild;
use storage::{AppendError, AppendInfo, AppendOrigin, EpochEnd, Guard, LeaderStart, Log, Payload, StorageError};

use crate::isr::PendingIsr;
use crate::leader::Leader;
use crate::source::Access;

/// A leader refuses appends while its log directory has this many times the queue at which the broker slows producers down.
const CONGESTION_MAX: u64 = 4;
/// Coordinators may go further. A refusal makes them reload their state, and producers must not be able to cause that.
const COORDINATOR_CONGESTION_MAX: u64 = 5;
/// They also get room for the batch that has taken a queue beyond [`CONGESTION_MAX`].
const LARGEST_BATCH_BYTES: u64 = 100 << 20;
/// An append time that is further ahead of the clock shows that the clock was set back.
const APPEND_TIME_LEAD_MS: i64 = 10_000;

/// Deliberate bugs with which the simulator tests its checkers. All are off in a real node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedFaults {
    /// The high watermark is the leader's own log end.
    pub high_watermark_ignores_isr: Fault,
    /// acks=all is answered after the leader's append.
    pub acknowledge_before_replication: Fault,
    /// A follower truncates to its high watermark instead of to the divergence point.
    pub truncate_to_high_watermark: Fault,
    /// A follower joins the ISR with its first fetch, however far behind.
    pub join_isr_without_catching_up: Fault,
    /// The leader drops a follower when the controller responds, and does not wait for the metadata log.
    pub shrink_before_metadata: Fault,
    /// A follower never truncates records that its leader lacks.
    pub ignore_divergence: Fault,
    /// Sequence numbers of idempotent producers are not checked.
    pub accept_duplicates: Fault,
    /// read_committed consumers get everything below the high watermark.
    pub read_open_transactions: Fault,
}

/// The replication settings from the broker's and the topic's configuration.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// `min.insync.replicas`
    pub min_insync_replicas: i32,
    /// That value is the default of a new cluster, under which a partition with two replicas needs one.
    pub spares_small: bool,
    /// `replica.lag.time.max.ms`
    pub lag_time_max_ms: i64,
    pub planted: PlantedFaults,
}

/// The partition as the controller committed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionState {
    pub replicas: Vec<NodeId>,
    pub isr: Vec<NodeId>,
    /// The eligible leader replicas (KIP-966).
    pub elr: Vec<NodeId>,
    /// The replicas that a running reassignment adds.
    pub adding: Vec<NodeId>,
    pub leader: Option<NodeId>,
    pub leader_epoch: LeaderEpoch,
    pub partition_epoch: i32,
}

pub enum Role {
    /// The partition has no leader, or its leader is not known yet.
    Idle,
    Leader(Leader),
    Follower {
        leader: NodeId,
    },
}

/// The result of a follower's append.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FollowerAppend {
    pub appended: bool,
    pub high_watermark_moved: bool,
    pub log_start_moved: bool,
    /// The leader has a new log start, and tiered storage has to decide about the remote records below it.
    pub log_start_held: bool,
}

#[derive(Debug)]
pub enum AppendRefused {
    Code(ErrorCode),
    Storage(StorageError),
}

/// Invariants, see [`Partition::check`]: the high watermark never exceeds the written end, and never
/// decreases within one role unless the log is truncated; a leader is in its own ISR; the leader epoch and the partition epoch
/// never decrease.
pub struct Partition {
    pub key: PartitionKey,
    pub topic: String,
    pub(crate) local: NodeId,
    pub(crate) log: Log,
    pub(crate) high_watermark: Offset,
    /// The offsets in the leader's last response. A follower's own follow them as the records are written.
    leader_high_watermark: Offset,
    pub(crate) leader_log_start: LeaderStart,
    /// The latest `LogAppendTime` that this process has assigned, or -1.
    append_time_ms: i64,
    /// Remote storage has the offsets from the local start to this one. It is `None` until that is known.
    pub(crate) copied_end: Option<Offset>,
    /// A reassignment must keep the records, because a copy in remote storage is missing, damaged or out of reach.
    pub may_have_last_copy: bool,
    /// The latest leader epoch in which the log is known to have been a prefix of the leader's.
    confirmed_epoch: LeaderEpoch,
    /// The uncommitted records below this offset may have been acknowledged. They were produced without `acks=all`, or in an
    /// earlier leader epoch.
    early_ack_end: Offset,
    /// The partition has had no leader since this replica led it, and no other replica can be elected cleanly (rule 19).
    was_sole_leader: bool,
    /// A blank tiered log may lead in this epoch, because remote storage has no records for it. A new partition has epoch 0.
    blank_epoch: LeaderEpoch,
    /// The epoch in which the leader has last told this follower its log start. See [`Partition::must_ask_start`].
    pub start_asked_epoch: LeaderEpoch,
    pub(crate) state: PartitionState,
    pub(crate) role: Role,
    pub(crate) access: Access,
    pub(crate) settings: Settings,
}

impl Partition {
    /// `high_watermark` comes from the last checkpoint.
    pub fn new(
        key: PartitionKey,
        topic: String,
        local: NodeId,
        log: Log,
        high_watermark: Offset,
        settings: Settings,
    ) -> Self {
        let state = PartitionState {
            replicas: Vec::new(),
            isr: Vec::new(),
            elr: Vec::new(),
            adding: Vec::new(),
            leader: None,
            leader_epoch: LeaderEpoch::NONE,
            partition_epoch: -1,
        };
        let mut log = log;
        let high_watermark = high_watermark.clamp(log.local_start(), log.end_offset());
        log.on_high_watermark(high_watermark);
        Self {
            key,
            topic,
            local,
            confirmed_epoch: log.latest_epoch().unwrap_or(LeaderEpoch::NONE),
            log,
            high_watermark,
            leader_high_watermark: Offset::NONE,
            leader_log_start: LeaderStart::requested(Offset::NONE),
            append_time_ms: -1,
            copied_end: None,
            may_have_last_copy: false,
            early_ack_end: Offset::NONE,
            was_sole_leader: false,
            blank_epoch: LeaderEpoch(0),
            start_asked_epoch: LeaderEpoch::NONE,
            state,
            role: Role::Idle,
            access: Access::Writable,
            settings,
        }
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Use this for flushes, retention and configuration. Appends and truncations must go through
    /// the partition.
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    pub fn into_log(self) -> Log {
        self.log
    }

    pub fn set_copied_end(&mut self, end: Option<Offset>) {
        self.copied_end = end;
    }

    /// The replica is elected, but does not lead until it is known whether remote storage has records that it has lost.
    pub fn is_leader_pending(&self) -> bool {
        self.state.leader == Some(self.local) && !self.is_leader()
    }

    /// The next [`Partition::apply`] makes a pending leader lead.
    pub fn accept_blank_log(&mut self) {
        self.blank_epoch = self.state.leader_epoch;
    }

    fn must_ask_remote_storage(&self) -> bool {
        (self.log.config().uses_remote_storage() && self.state.leader == Some(self.local))
            && (self.log.has_unknown_end() && self.state.leader_epoch > self.blank_epoch)
    }

    pub fn state(&self) -> &PartitionState {
        &self.state
    }

    /// The high watermark in the last response that this follower has got from its leader, or −1.
    pub fn leader_high_watermark(&self) -> Offset {
        self.leader_high_watermark
    }

    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    pub fn last_stable_offset(&self) -> Offset {
        if self.settings.planted.read_open_transactions.is_on() {
            return self.high_watermark;
        }
        self.log.last_stable_offset(self.high_watermark)
    }

    /// The log end at the time when this replica became the leader.
    pub fn leader_epoch_start(&self) -> Option<Offset> {
        if let Role::Leader(leader) = &self.role { Some(leader.epoch_start) } else { None }
    }

    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Whether the partition has a leader, and this replica is in its ISR.
    pub fn is_in_sync(&self) -> bool {
        self.state.leader.is_some() && self.state.isr.contains(&self.local)
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.state.leader
    }

    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.state.leader_epoch
    }

    /// The leader that this replica fetches from, if it is a follower.
    pub fn followed_leader(&self) -> Option<NodeId> {
        match self.role {
            Role::Follower { leader } => Some(leader),
            _ => None,
        }
    }

    /// Rule 15. Whether this follower needs its leader's log start before it fetches. The leader cannot see that a log without
    /// records and epochs diverges, so a fetch would bring it into the ISR without the records below its start.
    // DIFFERS: An empty Kafka follower joins the ISR with a later log start than an uncleanly elected leader. If it leads later,
    // all replicas delete the records below that start.
    #[inline]
    pub fn must_ask_start(&self) -> bool {
        self.log.is_empty_above(Offset::ZERO)
            && self.start_asked_epoch != self.leader_epoch()
            && self.followed_leader().is_some()
            && !self.state.isr.contains(&self.local)
    }

    pub fn set_settings(&mut self, settings: Settings) {
        self.settings = settings;
        // A lower min.insync.replicas may release the high watermark (rule 2).
        self.maybe_advance();
    }

    /// A higher minimum has to apply before the state that comes with it, and a lower one after it.
    pub fn raise_min_isr(&mut self, minimum: i32, spares_small: bool) {
        self.settings.min_insync_replicas = self.settings.min_insync_replicas.max(minimum);
        self.settings.spares_small &= spares_small;
    }

    /// `min.insync.replicas`, capped at the replica count, so that a broker-wide value of 2 does
    /// not make a topic with one replica unwritable (KAFKA-15583).
    pub fn effective_min_isr(&self) -> usize {
        // A controller of Apache Kafka does not spare a partition, and relies on the minimum for the replicas that it puts into the ELR.
        let PartitionState { replicas, adding, elr, .. } = &self.state;
        if self.settings.spares_small && replicas.len() <= 2 + adding.len() && elr.is_empty() {
            return 1;
        }
        let configured = usize::try_from(self.settings.min_insync_replicas).unwrap_or(1).max(1);
        configured.min(self.state.replicas.len().max(1))
    }

    pub fn is_under_min_isr(&self) -> bool {
        self.state.isr.len() < self.effective_min_isr()
    }

    /// The scrub verifies the log up to this offset. Damage in a leader's uncommitted records stops its followers, and below
    /// `min.insync.replicas` the high watermark would never pass it.
    pub fn scrub_end(&self) -> Offset {
        if self.is_leader() && self.is_under_min_isr() { self.log.written_end() } else { self.high_watermark }
    }

    /// Rule 10 (KIP-101, KIP-497): applies the state that the controller has committed, unless it
    /// is older than the current one. Returns whether the role or the leader epoch changed.
    pub fn apply(&mut self, new: PartitionState, now: Now) -> Result<bool, StorageError> {
        if new.partition_epoch < self.state.partition_epoch || new.leader_epoch < self.state.leader_epoch {
            return Ok(false);
        }
        let same_epoch = new.leader_epoch == self.state.leader_epoch;
        let was_leader = self.is_leader();
        let is_newer = new.partition_epoch > self.state.partition_epoch;
        // A skipped epoch may have had another leader.
        let is_next = same_epoch || new.leader_epoch.0 == self.state.leader_epoch.0.wrapping_add(1);
        let is_only_candidate = new.isr.iter().chain(&new.elr).eq([&self.local]);
        self.was_sole_leader = self.answers_producers() && new.leader.is_none() && is_next && is_only_candidate;
        let before = std::mem::replace(&mut self.state, new);
        if !same_epoch {
            self.early_ack_end = self.log.end_offset();
            (self.leader_high_watermark, self.leader_log_start) = (Offset::NONE, LeaderStart::requested(Offset::NONE));
        }
        if !(was_leader && same_epoch) && self.must_ask_remote_storage() {
            self.role = Role::Idle;
        } else if self.state.leader == Some(self.local) {
            match &mut self.role {
                Role::Leader(leader) if same_epoch => {
                    if is_newer {
                        leader.pending = None;
                    }
                    leader.set_replicas(&self.state, self.local, now);
                    leader.admit(&before.isr, &self.state.isr, now);
                    if self.access == Access::Promoting {
                        self.begin_own_epoch()?;
                    }
                }
                _ => self.become_leader(now)?,
            }
            self.maybe_advance();
        } else {
            self.role = match self.state.leader {
                Some(leader) => Role::Follower { leader },
                None => Role::Idle,
            };
        }
        self.check();
        Ok(!same_epoch || was_leader != self.is_leader())
    }

    /// Returns the acknowledged records that only this replica may have, after a reassignment has removed it. The leader of
    /// `doubtful_epoch` may have lacked committed ones.
    pub fn unconfirmed_tail(&self, remaining: &[NodeId], doubtful_epoch: LeaderEpoch) -> Option<UnconfirmedTail> {
        let copied_ends = remaining.iter().filter_map(|id| self.follower_offsets(*id)).map(|offsets| offsets.end);
        let copied_end = copied_ends.fold(self.high_watermark, Offset::max);
        let tail = if self.confirmed_epoch < doubtful_epoch {
            Some((Offset::ZERO, Reason::Moved))
        } else if self.may_have_last_copy {
            Some((Offset::ZERO, Reason::ExpiredByLeader))
        } else {
            (self.early_ack_end > copied_end).then_some((copied_end, Reason::Diverged))
        };
        tail.filter(|_| self.log.size_bytes() > 0)
    }

    fn become_leader(&mut self, now: Now) -> Result<(), StorageError> {
        let epoch = self.state.leader_epoch;
        let start = self.log.end_offset();
        self.begin_own_epoch()?;
        self.log.on_caught_up(now);
        tracing::info!(topic = %self.topic, partition = self.key.partition, epoch = epoch.0, start = start.0, high_watermark = self.high_watermark.0, isr = ?self.state.isr, "became the leader");
        let mut leader = Leader::new(start, now);
        leader.reset_followers(&self.state, self.local, start, now);
        (self.role, self.confirmed_epoch) = (Role::Leader(leader), epoch);
        Ok(())
    }

    /// Rule 11: checks a request's leader epoch against the current one. An epoch of −1 skips the
    /// check.
    pub fn check_epoch(&self, claimed: LeaderEpoch) -> Result<(), ErrorCode> {
        match claimed {
            LeaderEpoch::NONE => Ok(()),
            epoch if epoch < self.state.leader_epoch => Err(ErrorCode::FencedLeaderEpoch),
            epoch if epoch > self.state.leader_epoch => Err(ErrorCode::UnknownLeaderEpoch),
            _ => Ok(()),
        }
    }

    /// Rule 5: appends a validated batch to the leader's log. With `acks_all`, nothing is written
    /// unless enough replicas are in sync.
    pub fn append_as_leader<'a>(
        &mut self,
        batch: impl Into<Payload<'a>>,
        origin: AppendOrigin,
        acks_all: bool,
        now: Now,
    ) -> Result<AppendInfo, AppendRefused> {
        if !self.is_leader() {
            return Err(AppendRefused::Code(ErrorCode::NotLeaderOrFollower));
        }
        let batch: Payload<'_> = batch.into();
        if self.access != Access::Writable {
            self.check_access(&batch, origin).map_err(AppendRefused::Code)?;
        }
        if acks_all && self.is_under_min_isr() {
            return Err(AppendRefused::Code(ErrorCode::NotEnoughReplicas));
        }
        let is_full = match origin {
            AppendOrigin::Client(_) => self.log.is_congested(CONGESTION_MAX),
            _ => self.log.is_congested_beyond(COORDINATOR_CONGESTION_MAX, LARGEST_BATCH_BYTES),
        };
        if self.log.has_blocked_writes() || is_full {
            return Err(AppendRefused::Code(ErrorCode::KafkaStorageError));
        }
        self.before_append(now);
        let planted = self.settings.planted;
        let origin = match origin {
            AppendOrigin::Client(_) if planted.accept_duplicates.is_on() => AppendOrigin::Internal,
            origin => origin,
        };
        // Threads read the clock before they wait for the partition, so a later append can bring an earlier time.
        let is_overtaken = (1..=APPEND_TIME_LEAD_MS).contains(&(self.append_time_ms - now.wall_ms));
        let now = if is_overtaken { Now { wall_ms: self.append_time_ms, ..now } } else { now };
        let info = self.log.append_as_leader(batch, self.state.leader_epoch, origin, now).map_err(|e| match e {
            AppendError::Refused(code) => AppendRefused::Code(code),
            AppendError::Storage(error) => AppendRefused::Storage(error),
            AppendError::Corrupt(_) | AppendError::Unexpected { .. } => AppendRefused::Code(ErrorCode::CorruptMessage),
        })?;
        if info.log_append_time >= 0 && !info.is_duplicate {
            self.append_time_ms = info.log_append_time;
        }
        if !acks_all && matches!(origin, AppendOrigin::Client(_)) {
            self.early_ack_end = self.log.end_offset();
        }
        self.maybe_advance();
        Ok(info)
    }

    /// KIP-890: returns a guard if a transactional batch must be verified with its coordinator
    /// first. See [`Log::begin_verification`].
    pub fn begin_verification(
        &mut self,
        producer: (i64, i16),
        sequence: i32,
        has_own_epoch: bool,
        now: Now,
    ) -> Result<Option<Guard>, ErrorCode> {
        if !self.is_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        self.log.begin_verification(producer, sequence, has_own_epoch, now)
    }

    /// Whether this replica can still acknowledge the batches that it has appended.
    pub fn answers_producers(&self) -> bool {
        self.is_leader() || self.was_sole_leader
    }

    /// The result of an acks=all write that ends at `offset`, or `None` while it has to wait for
    /// replication.
    pub fn is_replicated(&self, offset: Offset) -> Option<ErrorCode> {
        if !self.is_leader() {
            let needs_followers = self.effective_min_isr() > 1;
            return if needs_followers { Some(ErrorCode::NotLeaderOrFollower) } else { self.flush_outcome(offset) };
        }
        if self.high_watermark >= offset || self.settings.planted.acknowledge_before_replication.is_on() {
            let enough = !self.is_under_min_isr();
            return Some(if enough { ErrorCode::None } else { ErrorCode::NotEnoughReplicasAfterAppend });
        }
        None
    }

    /// The result of an acks=1 write that ends at `offset`, or `None` while it waits for its write or, with
    /// `flush.messages`, for a flush.
    pub fn flush_outcome(&self, offset: Offset) -> Option<ErrorCode> {
        match self.answers_producers() {
            true => (self.log.ackable_end() >= offset).then_some(ErrorCode::None),
            false => Some(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Queued writes of the log have run.
    pub fn on_written(&mut self, now: Now) -> Result<(), StorageError> {
        self.before_append(now);
        let result = self.log.on_written();
        self.follow_high_watermark();
        self.maybe_advance();
        result.and(self.follow_log_start(now).map(drop))
    }

    /// A flush of everything below `upto` has succeeded.
    pub fn on_flushed(&mut self, upto: Offset) {
        self.log.on_flushed(upto);
        self.maybe_advance();
    }

    /// Rule 14: appends the records of a fetch that was sent in `epoch_at_fetch`. `Err(Unexpected)`
    /// means that they do not continue this log.
    pub fn append_as_follower<'a>(
        &mut self,
        fetch_offset: Offset,
        records: impl Into<Payload<'a>>,
        leader_high_watermark: Offset,
        leader_log_start: LeaderStart,
        epoch_at_fetch: LeaderEpoch,
        now: Now,
    ) -> Result<FollowerAppend, AppendError> {
        let end = self.log.end_offset();
        if fetch_offset != end {
            return Err(AppendError::Unexpected { expected: end, got: fetch_offset });
        }
        let appended = self.log.append_as_follower(records, epoch_at_fetch, now);
        // The batches before a bad one are in the log, so the high watermark is updated even after
        // an error.
        (self.leader_high_watermark, self.confirmed_epoch) = (leader_high_watermark, epoch_at_fetch);
        let moved = self.follow_high_watermark();
        let appended = appended?.is_some();
        let is_new_start =
            std::mem::replace(&mut self.leader_log_start, leader_log_start).offset != leader_log_start.offset;
        let log_start_moved = self.follow_log_start(now).map_err(AppendError::Storage)?;
        let log_start_held =
            is_new_start && self.log.guards_remote_head() && leader_log_start.offset > self.log.log_start_offset();
        Ok(FollowerAppend { appended, high_watermark_moved: moved, log_start_moved, log_start_held })
    }

    /// Returns whether the log start has moved.
    pub fn follow_log_start(&mut self, now: Now) -> Result<bool, StorageError> {
        if self.access == Access::Mirror {
            self.log.end_deleted_transactions();
        }
        let mut start = self.leader_log_start;
        if self.log.guards_remote_head() || self.log.config().is_retention_paused {
            start.offset = start.offset.min(start.requested);
        }
        if !(self.log.log_start_offset() + 1..=self.high_watermark).contains(&start.offset) {
            return Ok(false);
        }
        self.log.follow_start(start, now).map(|()| true)
    }

    /// This is [`Offset::NONE`] until a follower has fetched from the current leader.
    pub fn leader_log_start(&self) -> Offset {
        self.leader_log_start.offset
    }

    /// Rule 3: a follower's high watermark is the lower of the leader's and its own written end, and
    /// never decreases.
    fn follow_high_watermark(&mut self) -> bool {
        let to = self.leader_high_watermark.min(self.log.written_end());
        let moved = to > self.high_watermark;
        if moved {
            self.high_watermark = to;
            self.log.on_high_watermark(to);
        }
        moved
    }

    /// Rule 12 (KIP-279, KIP-595): returns the offset to which this log must be truncated, given
    /// where its last epoch ends in the leader's log.
    pub fn divergence_point(&self, leader_end: EpochEnd) -> Offset {
        let end = self.log.end_offset();
        if self.settings.planted.ignore_divergence.is_on() {
            return Offset::MAX;
        }
        let ours = self.log.epochs().end_offset_for(leader_end.epoch, end);
        let to = match ours {
            // Both logs have the epoch, so they agree up to the earlier of its two ends.
            Some(ours) if ours.epoch == leader_end.epoch => ours.end_offset.min(leader_end.end_offset),
            // This log lacks the epoch. Truncate to the end of an earlier one, and fetch again with
            // that.
            Some(ours) => ours.end_offset.min(end),
            None => leader_end.end_offset,
        };
        if self.settings.planted.truncate_to_high_watermark.is_on() { self.high_watermark } else { to.min(end) }
    }

    /// The quarantine reason for records from `offset` on that the leader does not have.
    pub fn divergence_reason(&self, offset: Offset) -> Reason {
        if offset < self.high_watermark.max(self.log.adopted_end()) { Reason::LostByLeader } else { Reason::Diverged }
    }

    /// Rule 13: a log without leader epochs cannot be reconciled by epoch, so it keeps only its
    /// committed records.
    pub fn truncate_without_epochs(&mut self, now: Now) -> Result<(), StorageError> {
        // The planted fault is the behaviour before KIP-101, which lost records.
        let planted = self.settings.planted.truncate_to_high_watermark.is_on();
        let has_no_epochs = self.log.latest_epoch().is_none() && self.log.damage().is_none();
        if (planted || has_no_epochs) && self.log.end_offset() > self.high_watermark {
            self.truncate_to(self.high_watermark, Reason::Diverged, now)?;
        }
        Ok(())
    }

    pub fn truncate_to(&mut self, offset: Offset, reason: Reason, now: Now) -> Result<(), StorageError> {
        self.log.truncate_to(offset, reason, now)?;
        self.on_truncated(reason == Reason::LostByLeader);
        Ok(())
    }

    /// The log was truncated or has started over. `is_loss` says that the leader lacks committed records.
    pub fn on_truncated(&mut self, is_loss: bool) {
        let (start, end) = (self.log.local_start(), self.log.end_offset());
        if is_loss {
            tracing::warn!(topic = %self.topic, partition = self.key.partition, to = end.0, high_watermark = self.high_watermark.0, "the log was truncated below the high watermark");
        }
        (self.high_watermark, self.leader_high_watermark) = (self.high_watermark.clamp(start, end), Offset::NONE);
        self.early_ack_end = self.early_ack_end.min(end);
        if let Role::Leader(leader) = &mut self.role {
            leader.on_truncated(end);
        }
        // The log has replayed its transactions, and takes them all for unreplicated.
        self.log.on_high_watermark(self.high_watermark);
    }

    /// See [`Log::swap_in_rebuild`]. Another replica has deleted the records below `deleted_end`. If this log has lost the
    /// same ones, its start follows. It also passes unconfirmed offsets that no replica has.
    pub fn swap_in_rebuild(&mut self, rebuild: &Rebuild, deleted_end: Offset, now: Now) -> Result<bool, StorageError> {
        let deleted_end = self.log.unconfirmed_offsets().map_or(deleted_end, |offsets| offsets.end.max(deleted_end));
        self.move_log_start(|log| {
            let is_changed = log.swap_in_rebuild(rebuild, now)?;
            if let Some(lost) = rebuild.lost_offsets().first().filter(|lost| lost.start <= log.local_start()) {
                log.skip_missing_start(lost.end.min(deleted_end), now)?;
            }
            Ok(is_changed)
        })
    }

    /// Runs a change that may move the log start beyond the high watermark, which then follows.
    pub fn move_log_start<T>(&mut self, change: impl FnOnce(&mut Log) -> T) -> T {
        let result = change(&mut self.log);
        if self.high_watermark < self.log.local_start() {
            self.high_watermark = self.log.local_start();
            self.log.on_high_watermark(self.high_watermark);
        }
        result
    }

    pub fn check(&self) {
        let end = self.log.end_offset();
        assert!(
            self.high_watermark <= end,
            "{}-{}: the high watermark is beyond the log end",
            self.topic,
            self.key.partition
        );
        if let Role::Leader(leader) = &self.role {
            assert_eq!(self.state.leader, Some(self.local));
            let contains = |isr: &[NodeId]| isr.contains(&self.local);
            assert!(contains(&self.state.isr), "{}-{}: the leader is not in its ISR", self.topic, self.key.partition);
            if let Some(PendingIsr { isr, .. }) = &leader.pending {
                assert!(contains(isr), "{}-{}: the pending ISR lacks the leader", self.topic, self.key.partition);
            }
        }
    }
}

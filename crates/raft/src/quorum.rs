//! The quorum's state, its startup, and the turn that runs after every event.
//!
//! Role changes are in `transitions.rs`. Incoming requests are handled in `server.rs` and `fetch.rs`, and responses in
//! `client.rs`. The API for the replicated state machine is in `state_machine.rs`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset};
use storage::free_space::is_out_of_space;
use storage::{DiskRef, FlushWork, LogConfig};

use crate::config::QuorumConfig;
use crate::effect::{Effect, FetchToken, Request};
use crate::election::ElectionState;
use crate::fetch::FetchWaiter;
use crate::guards::Guards;
use crate::leader::Progress;
use crate::log::MetadataLog;
use crate::memory::Memory;
use crate::peers::{FIRST_BOOTSTRAP_ID, Peer, Peers};
use crate::role::{Evidence, Follower, Resigned, Role, Unattached};
use crate::salvage;
use crate::state_file::StateFile;
use crate::state_machine::FrozenSnapshot;
use crate::types::{Endpoint, Endpoints, LeaderAndEpoch, OffsetAndEpoch, ReplicaKey};
use crate::voter_search::VoterSearch;
use crate::voters::{Voter, VoterHistory, VoterSet};

/// The interval between retention checks for snapshots and the log (Kafka's `RaftMetadataLogCleanerManager`).
const CLEAN_PERIOD_MS: i64 = 60_000;

/// The delay after startup before a voter that knows no leader starts an election.
const FIRST_ELECTION_MS: std::ops::Range<i64> = 20..120;

/// A bound on the role changes in one turn. The longest chain is Unattached, Prospective, Candidate, Leader.
const STEPS_MAX: usize = 8;

/// A write that a full disk has refused is repeated after this time.
const FULL_DISK_RETRY_MS: i64 = 250;

/// A write that must be durable before this node sends anything else.
enum PendingWrite {
    Election(ElectionState),
    /// The disk had no space for this state. The write is repeated at this time.
    RefusedElection(ElectionState, i64),
    /// A downloaded snapshot and its size.
    Snapshot(OffsetAndEpoch, u64),
    GapClosing,
}

/// A replica of the metadata log.
///
/// Invariants, see [`Quorum::check`]: the epoch never decreases and is not below the log's last epoch; `committed`
/// never decreases or exceeds the log end, and nothing below it is truncated; the election state on disk is at least as
/// new as any message that this node has sent; only a voter can be Prospective or Candidate, or become Leader.
pub struct Quorum {
    pub(crate) cfg: QuorumConfig,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) role: Role,
    /// The high watermark while this node is not the leader. It survives role changes.
    pub(crate) high_watermark: Option<Offset>,
    /// The highest high watermark since the process started. The state machine may have applied everything below it.
    pub(crate) committed: Offset,
    pub(crate) log: MetadataLog,
    pub(crate) history: VoterHistory,
    pub(crate) memory: Memory,
    pub(crate) guards: Guards,
    pub(crate) voter_search: VoterSearch,
    pub(crate) peers: Peers,
    pub(crate) waiters: BTreeMap<FetchToken, FetchWaiter>,
    /// The high watermark has advanced, so all waiting fetches must be answered.
    pub(crate) wake_fetches: bool,
    pub(crate) effects: Vec<Effect>,
    pub(crate) rng: fastrand::Rng,
    pub(crate) announced: LeaderAndEpoch,
    /// Set during shutdown: the deadline for finding a successor.
    pub(crate) shutdown_due_ms: Option<i64>,
    /// A leader that shuts down keeps leading until this time, so that a successor can fetch its last records.
    pub(crate) hand_over_due_ms: i64,
    pub(crate) is_stopped: bool,
    /// The leader that this voter last found silent, and the time until which it expects no vote from it.
    pub(crate) silent_voter: Option<(NodeId, i64)>,
    clean_due_ms: i64,
    state_file: StateFile,
    persisted: Option<ElectionState>,
    /// The election state to write next.
    unwritten: Option<ElectionState>,
    /// A downloaded snapshot that must be made durable next.
    pub(crate) downloaded: Option<FrozenSnapshot>,
    /// See [`Memory::close_gap`].
    pub(crate) gap_closing: Option<FlushWork>,
    /// The write in progress and its start time.
    writing: Option<(PendingWrite, i64)>,
    failed: Option<String>,
}

impl Quorum {
    /// Opens the log, the snapshots and the election state in `metadata_dir` (`__cluster_metadata-0`), and takes the
    /// initial role. Effects may already be pending when it returns. `log_config` comes from
    /// [`crate::metadata_log_config`]. `evidence` says how much of the log is known to have survived the last run.
    pub fn open(
        cfg: QuorumConfig,
        disk: DiskRef,
        metadata_dir: &Path,
        log_config: LogConfig,
        evidence: storage::Evidence,
        now: Now,
        seed: u64,
    ) -> io::Result<Quorum> {
        assert!(!cfg.directory_id.is_zero(), "the directory of the metadata log has an id");
        let static_voters = VoterSet::from_config(&cfg.listener_name, &cfg.static_voters);
        let mut history = VoterHistory::new(static_voters);
        let (intact_end, memory) = salvage::prepare(&disk, metadata_dir, &cfg, evidence, now)?;
        let mut log = MetadataLog::open(disk.clone(), metadata_dir, log_config, (evidence, intact_end), now)?;
        log.load_history(&mut history, None)?;
        let state_file = StateFile::new(disk, metadata_dir);
        let election = state_file.read()?;
        let epoch = election.as_ref().map(|election| election.epoch);
        tracing::info!(voters = %history.voters(), epoch = epoch.map(|epoch| epoch.0), end = %log.end(), "metadata log opened");

        let peers = Peers::new(bootstrap_peers(&cfg), cfg.request_timeout_ms, cfg.retry_backoff_ms);
        let mut quorum = Quorum {
            epoch: LeaderEpoch::ZERO,
            role: Role::Unattached(Unattached { leader: None, voted: None, election_due_ms: i64::MAX }),
            high_watermark: None,
            committed: log.start_offset(),
            log,
            history,
            memory,
            guards: Guards::new(now),
            voter_search: VoterSearch::default(),
            peers,
            waiters: BTreeMap::new(),
            wake_fetches: false,
            effects: Vec::new(),
            rng: fastrand::Rng::with_seed(seed),
            announced: LeaderAndEpoch::default(),
            shutdown_due_ms: None,
            hand_over_due_ms: i64::MAX,
            is_stopped: false,
            silent_voter: None,
            clean_due_ms: now.mono_ms + CLEAN_PERIOD_MS,
            persisted: election.clone(),
            unwritten: None,
            downloaded: None,
            gap_closing: None,
            writing: None,
            state_file,
            failed: None,
            cfg,
        };
        quorum.take_first_role(election.unwrap_or_else(|| quorum.state_without_file()), now);
        quorum.turn(now);
        Ok(quorum)
    }

    /// Resumes the role of the last run, but never as leader or candidate (Kafka's `QuorumState.initialize`).
    fn take_first_role(&mut self, election: ElectionState, now: Now) {
        let own = self.cfg.key();
        let log_epoch = self.log.last_epoch();
        let mut due = self.first_election_due(now);
        if self.persisted.is_none() && election.epoch > LeaderEpoch::ZERO {
            // This voter has skipped epochs, which deposes a running leader. That leader has the most complete log, so it gets
            // the time to notice the new epoch and to stand first.
            due = due.saturating_add(self.cfg.fetch_timeout_ms + 2 * self.cfg.election_timeout_ms);
        }
        let voters = self.history.voters();
        let (epoch, role) = if election.epoch < log_epoch {
            tracing::warn!(epoch = election.epoch.0, log_epoch = log_epoch.0, "quorum-state is behind the log");
            (log_epoch, Role::Unattached(Unattached { leader: None, voted: None, election_due_ms: due }))
        } else if election.leader == Some(own.id) {
            // A former leader may neither vote in this epoch nor continue to lead it. Unflushed records may be lost,
            // and new records at the same offsets and epoch would make two different logs look equal.
            let unacknowledged = voters.ids().filter(|&id| id != own.id).collect();
            // The other voters detect the missing leader themselves, and a new epoch from here would only restart their
            // election. The timeout also applies to a node that is no longer a voter, so that it leaves this role.
            let due = now.mono_ms + self.election_timeout();
            let resigned = Resigned { unacknowledged, preferred_successors: Vec::new(), election_due_ms: due };
            (election.epoch, Role::Resigned(resigned))
        } else {
            // DIFFERS: a Kafka candidate resumes its election after a restart. Here it starts a new one, because it may have lost
            // unflushed records, and a voter repeats its vote without comparing the logs again.
            let known = election.leader.map(|leader| (leader, voters.endpoints(leader)));
            let role = match known {
                Some((leader, endpoints)) if endpoints.get(&self.cfg.listener_name).is_some() => {
                    Role::Follower(self.new_follower(leader, endpoints, election.voted, now))
                }
                _ => Role::Unattached(Unattached {
                    leader: election.leader,
                    voted: election.voted,
                    election_due_ms: due,
                }),
            };
            (election.epoch, role)
        };
        self.set_role(epoch, role);
        if self.is_only_voter() && self.may_stand() {
            self.become_prospective(false, now);
        }
    }

    pub(crate) fn new_follower(
        &self,
        leader: NodeId,
        leader_endpoints: Endpoints,
        voted: Option<ReplicaKey>,
        now: Now,
    ) -> Follower {
        Follower {
            leader,
            leader_endpoints,
            voted,
            fetch_due_ms: now.mono_ms + self.cfg.fetch_timeout_ms,
            leader_has_resigned: false,
            update_voter_due_ms: now.mono_ms + self.cfg.fetch_timeout_ms,
            has_fetched: false,
            has_updated_leader: false,
            download: None,
            evidence: Evidence::None,
            silent_until_ms: i64::MIN,
        }
    }

    /// Returns a time between one and two election timeouts from now. An observer has no election deadline.
    pub(crate) fn election_due(&mut self, now: Now) -> i64 {
        if !self.may_stand() {
            return i64::MAX;
        }
        now.mono_ms + self.election_timeout()
    }

    /// DIFFERS: a voter starts its first election within 120 ms of startup. It knows no leader that it could disrupt,
    /// and the PreVote finds an existing one. Kafka waits a full election timeout, so a new cluster is idle for one or
    /// two seconds.
    fn first_election_due(&mut self, now: Now) -> i64 {
        if !self.may_stand() {
            return i64::MAX;
        }
        now.mono_ms + self.rng.i64(FIRST_ELECTION_MS)
    }

    pub(crate) fn election_timeout(&mut self) -> i64 {
        self.cfg.election_timeout_ms + self.rng.i64(0..self.cfg.election_timeout_ms.max(1))
    }

    // Accessors.

    pub fn is_voter(&self) -> bool {
        self.history.voters().is_voter(&self.cfg.key())
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        self.history.voters().is_only_voter(&self.cfg.key())
    }

    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    pub fn leader_and_epoch(&self) -> LeaderAndEpoch {
        LeaderAndEpoch { leader: self.election_state().leader, epoch: self.epoch }
    }

    /// Returns the current leader and its controller endpoint, if known.
    pub fn leader_endpoint(&self) -> Option<(NodeId, Endpoint)> {
        let leader = self.election_state().leader?;
        let endpoint = self.leader_endpoints().get(&self.cfg.listener_name)?.clone();
        Some((leader, endpoint))
    }

    pub fn role_name(&self) -> &'static str {
        self.role.name()
    }

    pub fn epoch(&self) -> LeaderEpoch {
        self.epoch
    }

    /// A new leader has no high watermark until it has committed a record of its own epoch.
    pub fn high_watermark(&self) -> Option<Offset> {
        match &self.role {
            Role::Leader(leader) => leader.high_watermark,
            _ => self.high_watermark,
        }
    }

    /// Returns another replica's progress if this node is the leader.
    pub fn replica(&self, id: NodeId) -> Option<&Progress> {
        match &self.role {
            Role::Leader(leader) => leader.replica(id),
            _ => None,
        }
    }

    pub fn log_end(&self) -> OffsetAndEpoch {
        self.log.end()
    }

    /// The append time of the batch with this offset, if the log has that batch intact.
    pub fn append_time_at(&mut self, offset: Offset) -> Option<i64> {
        let bytes = self.log.read(offset, self.log.end().offset, 1).ok()?;
        protocol::records::BatchHeader::parse(&bytes).ok().map(|header| header.max_timestamp)
    }

    pub fn log_start_offset(&self) -> Offset {
        self.log.start_offset()
    }

    pub fn voters(&self) -> &VoterSet {
        self.history.voters()
    }

    pub fn kraft_version(&self) -> i16 {
        self.history.kraft_version()
    }

    pub fn config(&self) -> &QuorumConfig {
        &self.cfg
    }

    /// Returns the node that this node voted for in this epoch.
    pub fn voted_for(&self) -> Option<NodeId> {
        self.election_state().voted.map(|key| key.id)
    }

    pub(crate) fn own_voter(&self) -> Voter {
        Voter { key: self.cfg.key(), endpoints: self.cfg.listeners.clone(), kraft_versions: self.cfg.kraft_versions }
    }

    /// The durable view of the current role.
    pub(crate) fn election_state(&self) -> ElectionState {
        let own = self.cfg.key();
        let (leader, voted) = match &self.role {
            Role::Unattached(r) => (r.leader, r.voted),
            Role::Prospective(r) => (r.leader, r.voted),
            Role::Candidate(_) => (None, Some(own)),
            Role::Follower(r) => (Some(r.leader), r.voted),
            Role::Leader(_) | Role::Resigned(_) => (Some(own.id), None),
        };
        ElectionState { epoch: self.epoch, leader, voted }
    }

    pub(crate) fn leader_endpoints(&self) -> &Endpoints {
        static NONE: Endpoints = Endpoints::none();
        match &self.role {
            Role::Prospective(r) => &r.leader_endpoints,
            Role::Follower(r) => &r.leader_endpoints,
            Role::Leader(_) | Role::Resigned(_) => &self.cfg.listeners,
            Role::Unattached(_) | Role::Candidate(_) => &NONE,
        }
    }

    // Time.

    /// Runs the work that is due. Every other input does this too, so call it only at [`Quorum::next_deadline`].
    pub fn tick(&mut self, now: Now) {
        self.turn(now);
    }

    /// The monotonic time at which [`Quorum::tick`] has something to do.
    pub fn next_deadline(&self) -> i64 {
        if self.is_stopped || self.failed.is_some() || self.waits_for_disk() {
            return self.rewrite_due_ms().filter(|_| self.failed.is_none()).unwrap_or(i64::MAX);
        }
        let role = match &self.role {
            Role::Unattached(r) => r.election_due_ms,
            Role::Prospective(r) => r.election_due_ms.min(r.ask_again_due_ms.unwrap_or(i64::MAX)),
            Role::Candidate(r) => r.election_due_ms,
            Role::Follower(r) => self.follower_deadline(r),
            Role::Leader(r) => {
                let others = r.begin_epoch_due_ms.min(r.check_quorum_due_ms);
                let change = r.change.as_ref().map_or(i64::MAX, |change| change.due_ms);
                change.min(if r.is_sole_voter() { i64::MAX } else { others })
            }
            Role::Resigned(r) => r.election_due_ms,
        };
        // During shutdown, a node ignores its role's timer and keeps the role until another node leads.
        let role = match (&self.role, self.shutdown_due_ms) {
            (Role::Leader(_), Some(due)) => due.min(self.hand_over_due_ms),
            (_, Some(due)) => due,
            (_, None) => role,
        };
        let waiters = self.waiters.values().map(|waiter| waiter.due_ms).min().unwrap_or(i64::MAX);
        let files = self.clean_due_ms.min(self.log.snapshots.next_deadline()).min(self.memory.due_ms);
        role.min(self.peers.next_deadline()).min(waiters).min(files)
    }

    fn follower_deadline(&self, follower: &Follower) -> i64 {
        if !self.may_stand() {
            let joins = self.wants_to_join() && self.peers.is_ready(follower.leader);
            return if joins { follower.update_voter_due_ms } else { i64::MAX };
        }
        let stand = match follower.evidence {
            Evidence::Refused { stand_due_ms } => stand_due_ms,
            _ => i64::MAX,
        };
        // While a request is in flight, its response triggers the update.
        let update = if self.peers.is_ready(follower.leader) { follower.update_voter_due_ms } else { i64::MAX };
        let silent = if self.may_acknowledge_log() { follower.fetch_due_ms } else { i64::MAX };
        silent.min(update).min(stand)
    }

    /// Runs after every input. It makes due role changes, sends requests, answers waiting fetches and notifies the
    /// state machine.
    pub(crate) fn turn(&mut self, now: Now) {
        // A slow disk must not time out an election whose votes wait for that disk.
        if self.is_stopped || self.failed.is_some() || self.waits_for_disk() {
            return;
        }
        self.peers.expire(now.mono_ms);
        for (to, token) in self.peers.take_abandoned() {
            self.effects.push(Effect::GiveUp { to, token });
        }
        let mut steps = 0;
        while !self.is_stopped && self.failed.is_none() && self.step(now) {
            steps += 1;
            assert!(steps < STEPS_MAX, "role changes form a loop: {}", self.role.name());
        }
        self.answer_fetches(now);
        self.flush();
        self.clean(now);
        self.notify_state_machine();
        self.save_committed(now);
        if self.is_stopped {
            self.effects.push(Effect::ShutdownComplete);
        }
        if cfg!(debug_assertions) {
            self.check();
        }
    }

    pub(crate) fn save_committed(&mut self, now: Now) {
        // The file names no offset that a power failure can take, except while a broker stops and flushes the rest.
        let durable_end = if self.is_stopped && !self.needs_flush() { Offset::MAX } else { self.log.flushed() };
        self.memory.save(durable_end, |offset| self.log.epoch_at(offset), now.mono_ms, self.is_stopped);
    }

    /// Periodically deletes old snapshots and the log below them.
    fn clean(&mut self, now: Now) {
        self.log.snapshots.delete_due_files(now.mono_ms);
        if now.mono_ms < self.clean_due_ms {
            return;
        }
        self.clean_due_ms = now.mono_ms + CLEAN_PERIOD_MS;
        if let Err(error) = self.log.delete_due_files(now) {
            return self.fail(format!("cannot remove old segments of the metadata log: {error}"));
        }
        match self.log.clean(&self.cfg, now) {
            Ok(true) => tracing::info!(start = self.log.start_offset().0, "metadata log cleaned"),
            Ok(false) => {}
            Err(error) => self.fail(format!("cannot clean the metadata log: {error}")),
        }
    }

    /// Starts a flush if there is unflushed data and no flush is in progress.
    // DIFFERS: a Kafka broker leaves its copy of the metadata log to the page cache. Here it flushes the copy in the background
    // after each committed change, because a recovery may need it. Its fetches do not wait for that.
    pub(crate) fn flush(&mut self) {
        if self.needs_flush() || self.log.flushed() < self.memory.changed_end {
            match self.log.begin_flush() {
                Ok(Some(work)) => self.effects.push(Effect::Flush(work)),
                Ok(None) => {}
                Err(error) => self.fail(format!("cannot flush the metadata log: {error}")),
            }
        }
    }

    /// Whether other nodes may come to rely on this log. A permanent observer never counts towards a majority.
    fn needs_flush(&self) -> bool {
        self.cfg.can_be_voter || self.is_voter()
    }

    /// A fetch acknowledges all records before its offset, so they must be on disk first.
    pub(crate) fn may_acknowledge_log(&self) -> bool {
        !self.needs_flush() || self.log.is_flushed() || self.cfg.planted.ack_before_flush.is_on()
    }

    /// From now on the log's writes go to the directory's queue, under the metadata topic's id and partition 0.
    pub fn defer_writes(&mut self, directory: &std::sync::Arc<storage::DirectoryWrites>) {
        self.log.defer_writes(directory);
    }

    /// Called when queued writes of the log have run.
    // DIFFERS: A Kafka node stops if the disk of its metadata log is full. Here it repeats the write until there is space, and a
    // leader resigns meanwhile unless it is the only voter.
    pub fn on_log_written(&mut self, result: io::Result<()>) {
        match result.and(self.log.on_written()) {
            Ok(()) => self.flush(),
            // The write is repeated.
            Err(error) if storage::checkpoint::has_too_many_files(&error) => {}
            Err(error) if is_out_of_space(&error) => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.resign_requested |= !leader.is_sole_voter();
                }
            }
            Err(error) => self.fail(format!("cannot append to the metadata log: {error}")),
        }
    }

    /// Called when the work of [`Effect::Flush`] is done.
    pub fn on_flushed(&mut self, result: io::Result<()>, now: Now) {
        if let Err(error) = result {
            // The data that the kernel failed to write may be lost, and a second fsync would not report that.
            self.fail(format!("cannot flush the metadata log: {error}"));
            return;
        }
        self.log.on_flushed();
        if let Role::Follower(follower) = &mut self.role {
            // The follower can fetch again, so its fetch timeout restarts.
            follower.postpone_fetch_timeout(follower.fetch_due_ms.max(now.mono_ms + self.cfg.fetch_timeout_ms));
        }
        self.on_local_flush(now);
        self.turn(now);
    }

    /// Counts the flushed part of the leader's own log towards the high watermark.
    pub(crate) fn on_local_flush(&mut self, now: Now) {
        let end = if self.cfg.planted.ack_before_flush.is_on() { self.log.end().offset } else { self.log.flushed() };
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.on_local_flush(end, now) {
            self.on_leader_high_watermark();
        }
    }

    pub(crate) fn on_leader_high_watermark(&mut self) {
        self.wake_fetches = true;
        self.maybe_finish_change();
    }

    // Outputs.

    /// Returns the effects since the last call, in order. An effect is held back until the state that it depends on is
    /// on disk.
    pub fn take_effects(&mut self, now: Now) -> Vec<Effect> {
        if self.failed.is_some() {
            let mut effects = std::mem::take(&mut self.effects);
            effects.retain(|effect| matches!(effect, Effect::Fatal { .. }));
            return effects;
        }
        let is_rewrite_due = self.rewrite_due_ms().is_some_and(|due_ms| due_ms <= now.mono_ms);
        let mut since_ms = now.mono_ms;
        if let Some((PendingWrite::RefusedElection(state, _), first_ms)) = self.writing.take_if(|_| is_rewrite_due) {
            self.unwritten.get_or_insert(state);
            since_ms = first_ms;
        }
        if self.writing.is_some() {
            return Vec::new();
        }
        let (writing, work) = if let Some(state) = self.unwritten.take() {
            let work = self.state_file.write(&state, self.history.voters(), self.history.kraft_version());
            (PendingWrite::Election(state), work)
        } else if let Some(work) = self.gap_closing.take() {
            (PendingWrite::GapClosing, work)
        } else if let Some(FrozenSnapshot { id, size, work }) = self.downloaded.take() {
            (PendingWrite::Snapshot(id, size), work)
        } else {
            return std::mem::take(&mut self.effects);
        };
        self.writing = Some((writing, since_ms));
        vec![Effect::Write(work)]
    }

    fn rewrite_due_ms(&self) -> Option<i64> {
        if let Some((PendingWrite::RefusedElection(_, due_ms), _)) = self.writing { Some(due_ms) } else { None }
    }

    /// The quorum makes no decisions while this holds, so the log cannot change under a downloaded snapshot.
    fn waits_for_disk(&self) -> bool {
        self.writing.is_some() || self.downloaded.is_some()
    }

    /// Whether the owner may send a response now. Otherwise it must wait until the effects are released.
    pub fn may_answer(&self) -> bool {
        !self.waits_for_disk() && self.unwritten.is_none() && self.gap_closing.is_none()
    }

    /// Called when the work of [`Effect::Write`] is done.
    pub fn on_written(&mut self, result: io::Result<()>, now: Now) {
        let Some((written, since_ms)) = self.writing.take() else { return };
        match (written, result) {
            (PendingWrite::Election(state), Ok(())) => self.persisted = Some(state),
            // A broker that never votes goes on, because the records that it fetches may free its disk.
            (PendingWrite::Election(state), Err(error)) if is_out_of_space(&error) && !self.needs_flush() => {
                self.persisted = Some(state);
            }
            (PendingWrite::Election(state), Err(error))
                if is_out_of_space(&error) && self.shutdown_due_ms.is_none() =>
            {
                if now.mono_ms - since_ms < FULL_DISK_RETRY_MS {
                    tracing::error!(%error, "the disk of the metadata log is full, so this voter is silent until there is space");
                }
                self.writing = Some((PendingWrite::RefusedElection(state, now.mono_ms + FULL_DISK_RETRY_MS), since_ms));
                return;
            }
            (PendingWrite::RefusedElection(..), _) => unreachable!("no work runs for it"),
            // The leader offers the snapshot again.
            (PendingWrite::Snapshot(..), Err(error)) if is_out_of_space(&error) => {}
            (PendingWrite::Election(_), Err(error)) => {
                let path = self.state_file.path().display().to_string();
                return self.fail(format!("cannot write {path}: {error}"));
            }
            (PendingWrite::GapClosing, result) => {
                if let Err(error) = result.and_then(|()| self.memory.on_gap_closed()) {
                    return self.fail(format!("cannot write the metadata directory: {error}"));
                }
            }
            (PendingWrite::Snapshot(id, size), result) => {
                if let Err(error) = result.and_then(|()| self.install_snapshot(id, size, now)) {
                    return self.fail(format!("cannot install a snapshot: {error}"));
                }
            }
        }
        self.extend_deadline(now.mono_ms - since_ms);
        self.turn(now);
    }

    /// Extends the role's deadline by the time for which the disk kept this node from sending.
    fn extend_deadline(&mut self, ms: i64) {
        let due = match &mut self.role {
            Role::Unattached(r) => &mut r.election_due_ms,
            Role::Prospective(r) => &mut r.election_due_ms,
            Role::Candidate(r) => &mut r.election_due_ms,
            Role::Resigned(r) => &mut r.election_due_ms,
            Role::Follower(r) => &mut r.fetch_due_ms,
            Role::Leader(_) => return,
        };
        *due = due.saturating_add(ms);
    }

    pub(crate) fn send(&mut self, to: Peer, request: Request, now: Now) {
        if self.peers.is_ready(to.id) {
            let token = self.peers.on_sent(to.id, now.mono_ms);
            tracing::trace!(?to, ?request, "send");
            self.effects.push(Effect::Send { to, request, token });
        }
    }

    /// Reports commits before leader changes. A new leader's state machine must be offered all records of earlier
    /// leaders before it learns that it leads.
    fn notify_state_machine(&mut self) {
        if let Some(high_watermark) = self.high_watermark().filter(|&hw| hw > self.committed) {
            self.committed = high_watermark;
            self.memory.committed = self.memory.committed.max(high_watermark);
            self.log.on_high_watermark(high_watermark);
            self.effects.push(Effect::Committed { upto: high_watermark });
        }
        let now = self.leader_and_epoch();
        let is_me = now.leader == Some(self.cfg.node_id);
        let tell = match &mut self.role {
            Role::Leader(leader) => {
                let caught_up = leader.high_watermark.is_some_and(|hw| hw > leader.epoch_start_offset);
                caught_up && !std::mem::replace(&mut leader.is_announced, caught_up)
            }
            // DIFFERS: when the quorum's leader resigns, its controller learns at once that it may no longer write.
            // Kafka notifies it only once a higher epoch is known.
            Role::Resigned(_) => {
                if self.announced == now {
                    self.announced.leader = None;
                    self.effects.push(Effect::LeaderChanged { leader: None, epoch: now.epoch, is_me: false });
                }
                false
            }
            _ => {
                let news = now.epoch > self.announced.epoch;
                let found =
                    now.epoch == self.announced.epoch && self.announced.leader.is_none() && now.leader.is_some();
                (news || found) && !is_me
            }
        };
        if tell {
            self.announced = now;
            self.effects.push(Effect::LeaderChanged { leader: now.leader, epoch: now.epoch, is_me });
        }
    }

    /// Stops the quorum because the disk failed or continuing would be unsafe. The node sends nothing after this.
    pub(crate) fn fail(&mut self, message: String) {
        tracing::error!(why = message, "the quorum stops");
        if self.failed.is_none() {
            self.effects.push(Effect::Fatal { message: message.clone() });
            self.failed = Some(message);
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Schedules a write of the election state if it has changed. No message reveals the new role before that write is
    /// done.
    pub(crate) fn persist(&mut self) {
        let state = self.election_state();
        if !self.cfg.planted.vote_not_persisted.is_on() {
            let written = self.being_written().or(self.persisted.as_ref());
            self.unwritten = (written != Some(&state)).then_some(state);
        }
    }

    fn being_written(&self) -> Option<&ElectionState> {
        match &self.writing {
            Some((PendingWrite::Election(state) | PendingWrite::RefusedElection(state, _), _)) => Some(state),
            _ => None,
        }
    }

    /// Asserts the invariants. Debug builds and the simulator call it after each event.
    pub fn check(&self) {
        assert!(self.epoch >= self.log.last_epoch(), "epoch {} is behind the log", self.epoch);
        let end = self.log.end().offset;
        assert!(self.committed <= end, "committed {} is beyond the log's end {end}", self.committed);
        assert!(self.high_watermark().is_none_or(|hw| hw <= end));
        assert!(self.log.flushed() <= end);
        if self.failed.is_none()
            && !self.cfg.planted.vote_not_persisted.is_on()
            && !matches!(self.role, Role::Resigned(_))
        {
            let last = self.unwritten.as_ref().or(self.being_written());
            assert_eq!(last.or(self.persisted.as_ref()), Some(&self.election_state()), "disk and memory differ");
        }
        match &self.role {
            Role::Leader(leader) => {
                leader.check();
                assert!(leader.epoch_start_offset < end || self.failed.is_some());
            }
            Role::Follower(follower) => {
                assert_ne!(follower.leader, self.cfg.node_id);
                assert!(follower.leader_endpoints.get(&self.cfg.listener_name).is_some());
            }
            Role::Prospective(_) | Role::Candidate(_) => assert!(self.is_voter()),
            Role::Unattached(_) | Role::Resigned(_) => {}
        }
    }
}

/// Returns the peers to ask for the leader: the bootstrap servers, or else the static voters. This node is excluded.
fn bootstrap_peers(cfg: &QuorumConfig) -> Vec<Peer> {
    let own = cfg.listeners.get(&cfg.listener_name);
    if cfg.bootstrap_servers.is_empty() {
        let others = cfg.static_voters.iter().filter(|(id, _)| **id != cfg.node_id);
        return others.map(|(&id, endpoint)| Peer { id, endpoint: endpoint.clone() }).collect();
    }
    let ids = (0..).map(|n| NodeId(FIRST_BOOTSTRAP_ID - n));
    let servers = ids.zip(cfg.bootstrap_servers.iter()).filter(|(_, endpoint)| Some(*endpoint) != own);
    servers.map(|(id, endpoint)| Peer { id, endpoint: endpoint.clone() }).collect()
}

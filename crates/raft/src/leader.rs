//! The leader's state: how far each replica has fetched, and the high watermark that follows from that (Kafka's
//! `LeaderState`).

use std::collections::{BTreeMap, BTreeSet};

use protocol::enums::kraft_version;
use protocol::time::Now;
use protocol::{NodeId, Offset};

use crate::config::{PlantedFaults, QuorumConfig};
use crate::types::{Endpoints, ReplicaKey};
use crate::voter_changes::VoterChange;
use crate::voters::{Voter, VoterSet};

/// Observers that have not fetched for this long are no longer listed.
const OBSERVER_SESSION_MS: i64 = 300_000;
/// The maximum number of tracked observers, at about 100 bytes each. The one that has been silent longest is evicted
/// first.
const OBSERVERS_MAX: usize = 10_000;

/// The replication progress of one replica.
#[derive(Clone, Debug)]
pub struct Progress {
    pub key: ReplicaKey,
    pub endpoints: Endpoints,
    /// The replica has flushed all offsets below this one. For a follower, it is the fetch offset.
    pub end_offset: Option<Offset>,
    pub last_fetch: Option<Now>,
    /// The wall-clock time at which the replica last had the leader's whole log, or -1.
    pub last_caught_up_ms: i64,
    /// The replica knows that all offsets below this one are committed.
    pub heard: Offset,
    /// The high watermark in the last response to the replica.
    sent_high_watermark: Offset,
    /// The leader's log end at the replica's last fetch.
    last_fetch_log_end: Offset,
}

impl Progress {
    fn new(key: ReplicaKey, endpoints: Endpoints) -> Self {
        Self {
            key,
            endpoints,
            end_offset: None,
            last_fetch: None,
            last_caught_up_ms: -1,
            heard: Offset::NONE,
            sent_high_watermark: Offset::NONE,
            last_fetch_log_end: Offset::NONE,
        }
    }

    pub fn last_fetch_wall_ms(&self) -> i64 {
        self.last_fetch.map_or(-1, |at| at.wall_ms)
    }

    fn on_fetch(&mut self, fetch_offset: Offset, log_end: Offset, now: Now) {
        if fetch_offset >= log_end {
            self.last_caught_up_ms = self.last_caught_up_ms.max(now.wall_ms);
        } else if self.last_fetch_log_end > Offset::ZERO && fetch_offset >= self.last_fetch_log_end {
            // The replica has reached the log end of its previous fetch, so it counts as caught up at that time.
            self.last_caught_up_ms = self.last_caught_up_ms.max(self.last_fetch_wall_ms());
        }
        self.last_fetch_log_end = log_end;
        self.last_fetch = Some(now);
        self.end_offset = Some(fetch_offset);
    }
}

/// Invariants: `high_watermark` never decreases and, once set, exceeds `epoch_start_offset`; no key is in both `voters`
/// and `observers`; `fetched_voters` never contains the leader.
#[derive(Clone, Debug)]
pub struct Leader {
    pub own: Voter,
    pub epoch_start_offset: Offset,
    /// Unset until a record of this epoch is committed. Only then is the value certain not to be below one that an
    /// earlier leader reported.
    pub high_watermark: Option<Offset>,
    pub voters: BTreeMap<NodeId, Progress>,
    pub observers: BTreeMap<ReplicaKey, Progress>,
    /// The voters that have fetched since `check_quorum_due_ms` was last extended.
    fetched_voters: BTreeSet<NodeId>,
    pub check_quorum_due_ms: i64,
    pub begin_epoch_due_ms: i64,
    /// The state machine asked us to step down.
    pub resign_requested: bool,
    /// With kraft.version 0: the voter information from UpdateRaftVoter, kept for an upgrade.
    pub volatile_voters: Option<VoterSet>,
    /// The voter change in progress. There is at most one.
    pub change: Option<VoterChange>,
    /// The state machine was told that we lead.
    pub is_announced: bool,
    planted: PlantedFaults,
}

impl Leader {
    pub fn new(own: Voter, voters: &VoterSet, kraft_version: i16, start: Offset, cfg: &QuorumConfig, now: Now) -> Self {
        let mut leader = Self {
            volatile_voters: (kraft_version == kraft_version::STATIC_VOTERS)
                .then(|| voters.updated_ignoring_directory(own.clone()))
                .flatten(),
            own,
            change: None,
            epoch_start_offset: start,
            high_watermark: None,
            voters: BTreeMap::new(),
            observers: BTreeMap::new(),
            fetched_voters: BTreeSet::new(),
            check_quorum_due_ms: now.mono_ms + check_quorum_timeout_ms(cfg),
            begin_epoch_due_ms: now.mono_ms,
            resign_requested: false,
            is_announced: false,
            planted: cfg.planted,
        };
        leader.on_voters(voters);
        leader
    }

    /// Moves progress entries between voters and observers after the voter set has changed.
    pub fn on_voters(&mut self, voters: &VoterSet) {
        let mut old = std::mem::take(&mut self.voters);
        for voter in voters.iter() {
            let known = match old.get(&voter.key.id) {
                Some(progress) if progress.key.admits(&voter.key) => old.remove(&voter.key.id),
                _ => self.observers.remove(&voter.key),
            };
            let mut progress = known.unwrap_or_else(|| Progress::new(voter.key, Endpoints::default()));
            self.observers.remove(&voter.key);
            progress.key = voter.key;
            progress.endpoints = voter.endpoints.clone();
            self.voters.insert(voter.key.id, progress);
        }
        for (_, mut progress) in old {
            progress.endpoints = Endpoints::default();
            self.observers.entry(progress.key).or_insert(progress);
        }
        let voters = &self.voters;
        self.fetched_voters.retain(|id| voters.contains_key(id));
    }

    pub fn is_voter(&self, key: &ReplicaKey) -> bool {
        self.voters.get(&key.id).is_some_and(|progress| progress.key.admits(key))
    }

    fn is_own_id_voter(&self) -> bool {
        self.voters.contains_key(&self.own.key.id)
    }

    fn progress_mut(&mut self, key: ReplicaKey, now: Now) -> &mut Progress {
        if self.is_voter(&key) {
            return self.voters.get_mut(&key.id).expect("is_voter has just found it");
        }
        if self.observers.len() >= OBSERVERS_MAX && !self.observers.contains_key(&key) {
            self.forget_silent_observers(now);
            let longest = self.observers.values().min_by_key(|p| p.last_fetch_wall_ms()).map(|p| p.key);
            if let Some(longest) = longest.filter(|_| self.observers.len() >= OBSERVERS_MAX) {
                self.observers.remove(&longest);
            }
        }
        self.observers.entry(key).or_insert_with(|| Progress::new(key, Endpoints::default()))
    }

    /// Records that the leader's log is flushed up to `flushed`. Returns whether the high watermark advanced.
    pub fn on_local_flush(&mut self, flushed: Offset, now: Now) -> bool {
        let own = self.own.key;
        let progress = self.progress_mut(own, now);
        progress.end_offset = Some(progress.end_offset.unwrap_or(Offset::ZERO).max(flushed));
        self.maybe_advance()
    }

    /// Records that a replica has all offsets below `fetch_offset`. Returns whether the high watermark advanced.
    pub fn on_fetch(
        &mut self,
        key: ReplicaKey,
        fetch_offset: Offset,
        log_end: Offset,
        cfg: &QuorumConfig,
        now: Now,
    ) -> bool {
        let progress = self.progress_mut(key, now);
        if let Some(before) = progress.end_offset.filter(|&before| before > fetch_offset) {
            tracing::warn!(replica = %key, before = before.0, fetch_offset = fetch_offset.0, "a replica fetches from an earlier offset than before");
        }
        progress.on_fetch(fetch_offset, log_end, now);
        self.on_voter_alive(key, cfg, now);
        self.is_voter(&key) && self.maybe_advance()
    }

    /// Records a fetch or another sign of life from a voter. Once a majority is alive, the check-quorum deadline is
    /// extended.
    pub fn on_voter_alive(&mut self, key: ReplicaKey, cfg: &QuorumConfig, now: Now) {
        if key.id != self.own.key.id && self.is_voter(&key) {
            self.fetched_voters.insert(key.id);
        }
        let others = self.majority().saturating_sub(usize::from(self.is_own_id_voter()));
        if self.fetched_voters.len() >= others {
            self.fetched_voters.clear();
            self.check_quorum_due_ms = now.mono_ms + check_quorum_timeout_ms(cfg);
        }
    }

    fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// No majority has fetched for one and a half fetch timeouts: another leader may exist by now.
    pub fn has_lost_quorum(&self, now: Now) -> bool {
        !self.is_sole_voter() && now.mono_ms >= self.check_quorum_due_ms
    }

    /// Whether the leader is the only voter. A leader that was removed from the set still depends on the remaining
    /// voters.
    pub fn is_sole_voter(&self) -> bool {
        self.voters.len() == 1 && self.is_own_id_voter()
    }

    fn maybe_advance(&mut self) -> bool {
        let mut ends: Vec<Option<Offset>> = self.voters.values().map(|progress| progress.end_offset).collect();
        ends.sort_by(|a, b| b.cmp(a));
        let mut index = ends.len() / 2;
        if self.planted.commit_without_majority.is_on() {
            index = index.saturating_sub(1);
        }
        let Some(Some(offset)) = ends.get(index).copied() else { return false };
        // Raft §5.4.2: records of earlier epochs are committed only together with a record of the current epoch.
        if offset <= self.epoch_start_offset && !self.planted.commit_earlier_epochs.is_on() {
            return false;
        }
        match self.high_watermark {
            Some(current) if offset <= current => {
                if offset < current {
                    tracing::info!(
                        offset = offset.0,
                        current = current.0,
                        "the majority's end is below the high watermark: the voters changed"
                    );
                }
                false
            }
            _ => {
                self.high_watermark = Some(offset);
                true
            }
        }
    }

    /// Records the high watermark sent to a replica. Its next fetch confirms that the response arrived.
    pub fn on_high_watermark_sent(&mut self, key: ReplicaKey, high_watermark: Offset) {
        let voter = self.voters.get_mut(&key.id).filter(|progress| progress.key.admits(&key));
        if let Some(progress) = voter.or_else(|| self.observers.get_mut(&key)) {
            progress.sent_high_watermark = high_watermark;
        }
    }

    /// Records the high watermark that a fetching replica knows. It cannot exceed the replica's fetch offset.
    pub fn on_high_watermark_known(
        &mut self,
        key: ReplicaKey,
        fetch_offset: Offset,
        high_watermark: Option<Offset>,
        now: Now,
    ) {
        let assumes_known = self.planted.written_counts_as_known.is_on();
        let progress = self.progress_mut(key, now);
        let known = if assumes_known { Offset::MAX } else { high_watermark.unwrap_or(progress.sent_high_watermark) };
        progress.heard = known.min(fetch_offset);
    }

    /// Returns the replica with this node id that fetched most recently.
    pub fn replica(&self, id: NodeId) -> Option<&Progress> {
        let all = self.voters.values().chain(self.observers.values()).filter(|progress| progress.key.id == id);
        all.max_by_key(|progress| progress.last_fetch.map(|at| at.mono_ms))
    }

    /// Returns the voters that have not fetched recently and need a BeginQuorumEpoch.
    pub fn silent_voters(&self, period_ms: i64, now: Now) -> Vec<ReplicaKey> {
        let silent = |p: &&Progress| p.last_fetch.is_none_or(|at| now.mono_ms - at.mono_ms >= period_ms);
        self.voters.values().filter(|p| p.key.id != self.own.key.id).filter(silent).map(|p| p.key).collect()
    }

    /// Returns the other voters, longest log first. They should start elections in this order when the leader resigns.
    pub fn preferred_successors(&self) -> Vec<ReplicaKey> {
        let mut others: Vec<&Progress> = self.voters.values().filter(|p| !p.key.admits(&self.own.key)).collect();
        others.sort_by(|a, b| b.end_offset.cmp(&a.end_offset).then(a.key.cmp(&b.key)));
        others.into_iter().map(|progress| progress.key).collect()
    }

    /// Whether another voter has all records up to `log_end`.
    pub fn has_successor(&self, log_end: Offset) -> bool {
        let others = self.voters.values().filter(|progress| progress.key.id != self.own.key.id);
        others.into_iter().any(|progress| progress.end_offset.is_some_and(|end| end >= log_end))
    }

    pub fn forget_silent_observers(&mut self, now: Now) {
        let own = self.own.key;
        self.observers.retain(|key, progress| {
            *key == own || progress.last_fetch.is_some_and(|at| now.mono_ms - at.mono_ms < OBSERVER_SESSION_MS)
        });
    }

    pub fn check(&self) {
        assert!(
            self.high_watermark.is_none_or(|hw| hw > self.epoch_start_offset)
                || self.planted.commit_earlier_epochs.is_on()
        );
        assert!(!self.fetched_voters.contains(&self.own.key.id));
        assert!(self.voters.iter().all(|(id, progress)| *id == progress.key.id));
        assert!(self.observers.keys().all(|key| self.voters.get(&key.id).is_none_or(|p| p.key != *key)));
    }
}

/// Applies Kafka's `CHECK_QUORUM_TIMEOUT_FACTOR`, which tolerates a late fetch.
fn check_quorum_timeout_ms(cfg: &QuorumConfig) -> i64 {
    cfg.fetch_timeout_ms * 3 / 2
}

//! Keeps a node with a forgetful disk from losing committed metadata (docs/disasters.md).
//!
//! - A voter that may lack records which it has acknowledged takes no part in elections until it has caught up with a leader.
//! - A node ignores the messages of a separate history, and stops if only that history has a leader.
//! - A node that has been out of contact compares its last committed batch with the leader's before it fetches again. Offsets,
//!   epochs and history ids are the same in a controller's directory that was restored from an older copy.
//! - A voter that a recovery has left out elects no recovered node, and stops for good as soon as one answers it.

use protocol::codec::Message;
use protocol::messages::fetch_response::PartitionData;
use protocol::records::{BatchHeader, Batches};
use protocol::time::Now;
use protocol::wire::UnknownTags;
use protocol::{LeaderEpoch, NodeId, Offset};

use crate::effect::Request;
use crate::election::ElectionState;
use crate::lineage::{Lineage, is_from_leader};
use crate::memory::Gap;
use crate::quorum::Quorum;
use crate::requests;
use crate::role::Role;

/// A node that cannot go on says so this often.
const COMPLAINT_PERIOD_MS: i64 = 60_000;
/// The first complaint comes after this time without a leader.
const FIRST_COMPLAINT_MS: i64 = 15_000;

/// A voter that has lost `quorum-state` continues this many epochs behind its log.
const FORGOTTEN_EPOCHS: i32 = 100;
pub(crate) const SUPERSEDED: &str = "the quorum was recovered without this controller, which must not form a second one with other old voters. Move __cluster_metadata-0 away and start it again; see docs/disasters.md";

pub(crate) struct Guards {
    /// A peer has shown records, so an empty directory does not mean that the cluster is new.
    pub has_seen_history: bool,
    /// The time and the epoch of the last fetch that has succeeded.
    contact: Option<(i64, LeaderEpoch)>,
    /// The fetch in flight asks for this batch.
    comparing: Option<BatchHeader>,
    complaint_due_ms: i64,
    fork_report_due_ms: i64,
}

impl Guards {
    pub fn new(now: Now) -> Guards {
        Guards {
            has_seen_history: false,
            contact: None,
            comparing: None,
            complaint_due_ms: now.mono_ms + FIRST_COMPLAINT_MS,
            fork_report_due_ms: now.mono_ms,
        }
    }

    pub fn on_contact(&mut self, epoch: LeaderEpoch, now: Now) {
        (self.contact, self.complaint_due_ms) = (Some((now.mono_ms, epoch)), now.mono_ms + FIRST_COMPLAINT_MS);
    }

    fn should_complain(&mut self, now: Now) -> bool {
        let is_due = now.mono_ms >= self.complaint_due_ms;
        self.complaint_due_ms = if is_due { now.mono_ms + COMPLAINT_PERIOD_MS } else { self.complaint_due_ms };
        is_due
    }
}

impl Quorum {
    /// Whether this node's log counts in elections.
    // DIFFERS: a Kafka voter with a new disk votes at once, and can elect a voter that lacks committed records. Here it votes
    // only in a cluster that has no records yet, until it has caught up with a leader.
    fn trusts_own_log(&self) -> bool {
        match self.memory.gap {
            None => true,
            Some(Gap::Empty) if self.has_static_voters(1) => true,
            Some(Gap::Empty) => self.log.end().offset == Offset::ZERO && !self.guards.has_seen_history,
            Some(Gap::Damage | Gap::Superseded) => false,
        }
    }

    /// Only the configuration gives a reliable number, because an incomplete log may lack the addition of voters.
    fn has_static_voters(&self, count: usize) -> bool {
        self.history.voters_offset().is_none() && self.history.voters().len() == count
    }

    /// Of two voters, each has all committed records. So one that has lost some may still elect the other.
    pub(crate) fn may_vote(&self) -> bool {
        let has_heard_other = self.guards.has_seen_history && self.memory.gap != Some(Gap::Superseded);
        self.trusts_own_log() || (self.has_static_voters(2) && has_heard_other)
    }

    /// The election state of a node that has no `quorum-state`.
    // DIFFERS: a Kafka voter then continues in its log's epoch, and can vote twice in a later one. Here it skips those epochs.
    pub(crate) fn state_without_file(&self) -> ElectionState {
        let has_run = self.log.end().offset > self.log.snapshots.lineage.recovered_start();
        match has_run && self.may_stand() && !self.is_only_voter() {
            true => {
                ElectionState { epoch: self.log.last_epoch().saturating_add(FORGOTTEN_EPOCHS), ..Default::default() }
            }
            false => ElectionState::default(),
        }
    }

    pub(crate) fn may_stand(&self) -> bool {
        self.is_voter() && self.trusts_own_log()
    }

    /// Whether this voter has to hear from all others that can answer before it founds a cluster.
    pub(crate) fn is_founding(&self) -> bool {
        self.memory.gap == Some(Gap::Empty)
    }

    /// The node has caught up with a leader, or has voted in the election that founds the cluster.
    pub(crate) fn close_gap(&mut self) {
        if self.memory.gap.is_some() && self.log.end().offset > Offset::ZERO && self.cfg.can_be_voter {
            tracing::info!(end = %self.log.end(), "this node has all committed metadata, and may vote");
        }
        self.gap_closing = self.gap_closing.take().or(self.memory.close_gap());
    }

    /// Builds the next fetch, which is the comparison if the leader is new or may have been replaced unnoticed.
    pub(crate) fn next_fetch(&mut self, now: Now) -> Request {
        if !self.trusts_own_log() && self.cfg.can_be_voter && self.guards.should_complain(now) {
            tracing::error!(
                "this voter may have lost metadata, so it waits for a leader and does not vote. Start the other voters, or see docs/disasters.md"
            );
        }
        let is_current = self
            .guards
            .contact
            .is_some_and(|(ms, epoch)| epoch == self.epoch && now.mono_ms - ms <= self.cfg.fetch_timeout_ms);
        let last = self.memory.committed - 1;
        self.guards.comparing = None;
        if !is_current && last >= self.log.start_offset() {
            let bytes = self.log.read(last, self.log.end().offset, 1).unwrap_or_default();
            self.guards.comparing = BatchHeader::parse(&bytes).ok();
        }
        Request::Fetch(
            self.guards.comparing.map_or_else(|| requests::fetch(self), |batch| requests::fetch_batch(self, &batch)),
        )
    }

    /// Returns true if the response answers a comparison, and so must not be appended. A leader that has deleted the batch
    /// offers a snapshot, which shows nothing.
    pub(crate) fn on_compared(&mut self, answer: &PartitionData<'_>) -> bool {
        let Some(ours) = self.guards.comparing.take() else { return false };
        let records = answer.records.as_ref().map_or(&[][..], |records| records.bytes());
        let theirs = Batches::new(records).next().and_then(Result::ok).filter(|batch| batch.verify_crc().is_ok());
        if answer.snapshot_id.end_offset < 0
            && theirs.map_or(records.is_empty(), |theirs| theirs.header.crc != ours.crc)
        {
            self.on_other_history(&format!("has other records at offset {}", ours.base_offset));
        }
        true
    }

    /// `what` completes a sentence about the leader's log.
    // DIFFERS: a Kafka node that has restarted follows any leader of its cluster id. It truncates committed metadata, or appends
    // another history to its own, and then deletes the partitions that this history does not have.
    pub(crate) fn on_other_history(&mut self, what: &str) {
        let committed = self.committed.max(self.memory.committed);
        self.fail(format!(
            "the active controller's metadata log {what}, but this node has committed records up to offset {committed}. Either the controllers have lost metadata, or this node has followed controllers that had. It has changed nothing. See docs/disasters.md"
        ));
    }

    /// Takes the owner's own evidence of a committed change if `zwirn-committed` is missing or damaged. All guards need that bound.
    pub fn assume_committed(&mut self, end: Offset) {
        if self.memory.committed == Offset::ZERO {
            (self.memory.committed, self.memory.changed_end) = (end, end);
        }
    }

    pub(crate) fn lineage_tags(&self) -> UnknownTags {
        self.lineage().to_tags(matches!(self.role, Role::Leader(_)))
    }

    /// The old versions of some responses have no tagged fields.
    pub(crate) fn lineage_tags_in<M: Message>(&self, version: i16) -> UnknownTags {
        if version >= M::FLEXIBLE_FROM { self.lineage_tags() } else { UnknownTags::default() }
    }

    /// Whether a message comes from a separate history, whose epochs and leaders mean nothing here. Nobody can tell which of the two is
    /// the later one, so this node stops only if the sender leads and its own history has no leader.
    // DIFFERS: after a format or a restore, Kafka's voters elect an old voter that returns, and lose all changes since. Here they ignore it.
    pub(crate) fn refuses_history(&mut self, tags: &UnknownTags, now: Now) -> bool {
        let Some(offset) = self.lineage().fork(&Lineage::from_tags(tags)) else { return false };
        let has_leader = match &self.role {
            Role::Follower(follower) => follower.has_fetched && now.mono_ms < follower.fetch_due_ms,
            role => matches!(role, Role::Leader(_)),
        };
        if is_from_leader(tags) && !has_leader {
            self.on_other_history(&format!("comes from another format, restore or recovery at offset {offset}"));
        } else if now.mono_ms >= self.guards.fork_report_due_ms {
            self.guards.fork_report_due_ms = now.mono_ms + COMPLAINT_PERIOD_MS;
            tracing::error!(
                offset = offset.0,
                "another controller has a separate history of the metadata, and this node ignores it. See docs/disasters.md"
            );
        }
        true
    }

    /// Whether this node is a voter of a quorum that the sender's has replaced. A voter that has not run since it was
    /// formatted or recovered belongs to no quorum yet.
    pub(crate) fn is_superseded_by(&self, tags: &UnknownTags) -> bool {
        let (start, theirs) = (self.log.snapshots.lineage.recovered_start(), Lineage::from_tags(tags));
        // A recovery that has left out this node's own is a separate history, and no successor.
        let is_successor = start == Offset::ZERO || theirs.gap_at(start - 1).is_none();
        (start + 1..theirs.recovered_start()).contains(&self.log.end().offset) && is_successor && self.is_voter()
    }

    pub(crate) fn stop_if_superseded(&mut self, tags: &UnknownTags) {
        if self.is_superseded_by(tags) {
            if let Err(error) = self.memory.open_gap(Gap::Superseded) {
                tracing::error!(%error, "the metadata directory cannot be marked as superseded");
            }
            self.fail(SUPERSEDED.to_owned());
        }
    }

    /// A peer has answered with a leader of an earlier epoch than this node knows.
    pub(crate) fn on_outdated_leader(&mut self, leader: NodeId, epoch: LeaderEpoch, now: Now) {
        // A voter raises its epoch in each election, before its peers do.
        let own_epoch = if self.is_voter() { self.log.last_epoch() } else { self.epoch };
        if epoch < own_epoch && self.guards.should_complain(now) {
            tracing::error!(
                leader = leader.0,
                epoch = epoch.0,
                own_epoch = own_epoch.0,
                "the active controller has older metadata than this node, which does not follow it. It was formatted or restored; see docs/disasters.md"
            );
        }
    }
}

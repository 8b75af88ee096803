//! Tells an operator's reset of offsets from the commits of a consumer that assigns its partitions itself.
//!
//! Both send OffsetCommit without a member id. A tool describes the group first or commits a few times at most, and a consumer
//! keeps moving the offsets of one group forward. Only `zwirn why` depends on this guess.

use std::hash::BuildHasher;

use rustc_hash::FxBuildHasher;

use super::{Context, Gateway};

/// A connection belongs to a consumer after this many commits in a row that moved no offset of the same group back.
const FORWARD_COMMITS_MAX: u8 = 4;

/// The history of one connection, from which the broker tells an operator's reset from an ordinary commit.
#[derive(Clone, Copy, Default)]
pub(crate) struct Committer {
    group_hash: u32,
    forward_commits: u8,
    /// No consumer describes a group.
    has_described_group: bool,
}

impl Gateway {
    fn committer(&mut self, cx: &Context) -> Option<&mut Committer> {
        Some(&mut self.connections.get_mut(cx.reply.to.conn()?)?.committer)
    }

    pub fn note_group_description(&mut self, cx: &Context) {
        if let Some(committer) = self.committer(cx) {
            (committer.has_described_group, committer.forward_commits) = (true, 0);
        }
    }

    /// Returns false if the connection is known to be a consumer's, or if this node's mirror commits. Otherwise the caller asks [`Gateway::is_reset`].
    pub fn may_be_reset(&mut self, cx: &Context, group: &str) -> bool {
        let Some(committer) = self.committer(cx) else { return cx.principal.is_some() };
        let group_hash = FxBuildHasher.hash_one(group) as u32;
        if group_hash != committer.group_hash {
            (committer.group_hash, committer.forward_commits) = (group_hash, 0);
        }
        committer.forward_commits < FORWARD_COMMITS_MAX
    }

    /// Counts a commit, and returns whether it is recorded as a reset. Consumers commit the leader epoch of their last record.
    pub fn is_reset(&mut self, cx: &Context, is_rewind: bool, has_leader_epoch: bool) -> bool {
        let Some(committer) = self.committer(cx) else { return true };
        let is_tool = is_rewind || committer.has_described_group;
        committer.forward_commits = if is_tool { 0 } else { committer.forward_commits.saturating_add(1) };
        is_tool || !has_leader_epoch
    }
}

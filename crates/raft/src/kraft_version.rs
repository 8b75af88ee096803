//! The online upgrade of kraft.version from 0 to 1 (KIP-853), which moves the voter set from each node's configuration
//! into the log. Every voter must first report its directory id, endpoints and supported versions with UpdateRaftVoter.
//! The leader then writes a KRaftVersionRecord and a VotersRecord in one batch.

use protocol::LeaderEpoch;
use protocol::error::ErrorCode;
use protocol::time::Now;

use crate::control::ControlRecord;
use crate::quorum::Quorum;
use crate::role::Role;
use crate::voter_changes::ChangeOutcome;
use crate::voters::Voter;

impl Quorum {
    /// Returns whether the level changes. Like a voter change, the new level takes effect when it is appended and is
    /// final once it is committed. With `validate_only`, nothing is written.
    pub fn raise_kraft_version(
        &mut self,
        epoch: LeaderEpoch,
        level: i16,
        validate_only: bool,
        now: Now,
    ) -> Result<bool, ChangeOutcome> {
        let current = self.history.kraft_version();
        let invalid = |why: String| (ErrorCode::InvalidUpdateVersion, Some(why));
        let Role::Leader(leader) = &self.role else { return Err((ErrorCode::NotController, None)) };
        if epoch != self.epoch {
            return Err((ErrorCode::NotController, None));
        }
        if level == current {
            return Ok(false);
        }
        if level < current {
            return Err(invalid(format!("kraft.version cannot go back from {current} to {level}")));
        }
        let described = leader.volatile_voters.as_ref().filter(|voters| voters.ids().eq(self.history.voters().ids()));
        let Some(described) = described else {
            return Err(invalid(format!("kraft.version cannot be raised from {current} to {level}")));
        };
        let is_unsupported = |voter: &&Voter| voter.key.directory_id.is_none() || !voter.kraft_versions.contains(level);
        if let Some(voter) = described.iter().find(is_unsupported) {
            let why = match voter.key.directory_id {
                None => format!("voter {} has not told the leader yet what it supports; is it running?", voter.key.id),
                Some(_) => format!("voter {} does not support kraft.version {level}", voter.key.id),
            };
            return Err(invalid(why));
        }
        if !validate_only {
            let records = vec![ControlRecord::kraft_version(level), ControlRecord::voters(described)];
            if let Role::Leader(leader) = &mut self.role {
                leader.volatile_voters = None;
            }
            self.append_control(records, now);
            self.turn(now);
        }
        Ok(true)
    }
}

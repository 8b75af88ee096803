//! Removes members that send LeaveGroup or whose session expires.

use protocol::error::ErrorCode;
use protocol::time::Now;

use super::group::{ClassicGroup, GroupState, Member};
use super::join::refuse_join;
use super::sync::refuse_sync;
use crate::context::Context;

/// The member id and the instance id of one member in a LeaveGroup request.
pub(crate) type LeavingMember<'a> = (&'a str, Option<&'a str>);

impl ClassicGroup {
    /// Returns one error code per member. All members are removed before the group rebalances or completes its join
    /// phase.
    pub fn leave(&mut self, leaving: &[LeavingMember<'_>], cx: &mut Context, now: Now) -> Vec<ErrorCode> {
        let mut lost_members = false;
        let mut codes = Vec::with_capacity(leaving.len());
        for &(id, instance) in leaving {
            codes.push(match self.leaving_member(id, instance) {
                Ok(id) => {
                    tracing::info!(group = self.id, member = %id, "member leaves");
                    self.report_rebalance(&id, "left", cx);
                    lost_members |= self.evict(&id, cx);
                    ErrorCode::None
                }
                Err(code) => code,
            });
        }
        self.after_departures(lost_members, cx, now);
        codes
    }

    /// Resolves the id of the member to remove. An admin client can remove a static member by its instance id alone.
    fn leaving_member(&self, id: &str, instance: Option<&str>) -> Result<String, ErrorCode> {
        if self.pending.contains_key(id) {
            return Ok(id.to_owned());
        }
        let known = match instance {
            Some(instance) => self.static_members.get(instance).ok_or(ErrorCode::UnknownMemberId)?.as_str(),
            None => id,
        };
        match known {
            _ if !id.is_empty() && known != id => Err(ErrorCode::FencedInstanceId),
            _ if !self.members.contains_key(known) => Err(ErrorCode::UnknownMemberId),
            known => Ok(known.to_owned()),
        }
    }

    /// Removes a member or a pending id and fails its waiting requests. Returns whether it was a member.
    fn evict(&mut self, id: &str, cx: &mut Context) -> bool {
        self.pending.remove(id);
        let Some(member) = self.remove_member(id) else { return false };
        if let Some(token) = member.awaiting_join {
            refuse_join(token, ErrorCode::UnknownMemberId, String::new(), cx);
        }
        if let Some(token) = member.awaiting_sync {
            refuse_sync(token, ErrorCode::UnknownMemberId, cx);
        }
        true
    }

    /// Rebalances if the group lost members. A running join phase may now have all the members that it waits for.
    // DIFFERS: a client that was given a member id but has not joined with it can leave without causing a rebalance.
    // Kafka rebalances the group.
    fn after_departures(&mut self, lost_members: bool, cx: &mut Context, now: Now) {
        if lost_members && matches!(self.state, GroupState::Stable | GroupState::CompletingRebalance) {
            self.prepare_rebalance(cx, now);
        }
        self.maybe_complete_join(cx, now);
    }

    /// Removes the members whose session has expired and the pending ids that were never used.
    pub(super) fn expire_members(&mut self, cx: &mut Context, now: Now) {
        let before = self.pending.len();
        self.pending.retain(|_, until| *until > now.mono_ms);
        let fewer_pending = self.pending.len() < before;
        let is_silent = |member: &Member| !member.is_waiting() && member.session_end_ms <= now.mono_ms;
        let silent: Vec<String> = self.members.iter().filter(|(_, m)| is_silent(m)).map(|(id, _)| id.clone()).collect();
        for id in &silent {
            tracing::info!(group = self.id, member = %id, "member's session expired");
            self.report_rebalance(id, "sent no heartbeat within its session timeout", cx);
            self.evict(id, cx);
        }
        if fewer_pending || !silent.is_empty() {
            self.after_departures(!silent.is_empty(), cx, now);
        }
    }
}

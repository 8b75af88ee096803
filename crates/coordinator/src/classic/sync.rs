//! SyncGroup distributes the assignment of a generation, and Heartbeat keeps the members' sessions alive.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::{HeartbeatRequest, SyncGroupRequest, SyncGroupResponse};
use protocol::time::Now;

use super::group::{ClassicGroup, GroupState};
use super::records::group_record;
use crate::context::{Context, OnCommit, Response};
use crate::machine::Token;

pub(crate) fn refuse_sync(token: Token, code: ErrorCode, cx: &mut Context) {
    let response = SyncGroupResponse { error_code: code.into(), ..Default::default() };
    cx.respond(token, Response::Sync(response));
}

impl ClassicGroup {
    pub fn sync(
        &mut self,
        request: &SyncGroupRequest<'_>,
        token: Token,
        cx: &mut Context,
        now: Now,
    ) -> Result<(), ErrorCode> {
        let member_id = request.member_id.as_ref();
        self.check_member(member_id, request.group_instance_id.as_deref(), request.generation_id)?;
        let differs = |given: Option<&str>, known: &Option<String>| given.is_some() && given != known.as_deref();
        if differs(request.protocol_type.as_deref(), &self.protocol_type)
            || differs(request.protocol_name.as_deref(), &self.protocol)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        let is_leader = self.leader.as_deref() == Some(member_id);
        if matches!(self.state, GroupState::CompletingRebalance | GroupState::Stable) {
            self.unsynced.remove(member_id);
        }
        match self.state {
            GroupState::Empty => return Err(ErrorCode::UnknownMemberId),
            GroupState::PreparingRebalance => return Err(ErrorCode::RebalanceInProgress),
            GroupState::Stable => {
                let member = self.members.get_mut(member_id).expect("checked above");
                member.touch(now);
                let at_ms = member.session_end_ms;
                let assignment = member.assignment.clone();
                self.set_timer(at_ms, cx);
                cx.respond(token, Response::Sync(sync_response(self, assignment)));
                return Ok(());
            }
            GroupState::CompletingRebalance => {}
        }
        let member = self.members.get_mut(member_id).expect("checked above");
        let superseded = member.awaiting_sync.replace(token);
        if is_leader && !self.is_writing {
            self.write_assignments(request, cx);
        }
        if let Some(token) = superseded {
            refuse_sync(token, ErrorCode::RebalanceInProgress, cx);
        }
        Ok(())
    }

    fn write_assignments(&mut self, request: &SyncGroupRequest<'_>, cx: &mut Context) {
        self.is_writing = true;
        // A member that the leader omits gets an empty assignment.
        let mut assignments: BTreeMap<String, Vec<u8>> =
            self.members.keys().map(|id| (id.clone(), Vec::new())).collect();
        for given in &request.assignments {
            if let Some(slot) = assignments.get_mut(given.member_id.as_ref()) {
                *slot = given.assignment.to_vec();
            }
        }
        let record = group_record(&self.id, Some(&self.to_value(&assignments)));
        cx.write(vec![record], OnCommit::Assign { group: self.id.clone(), generation: self.generation, assignments });
    }

    /// Sends out the committed assignments, unless another rebalance has started in the meantime.
    pub fn on_assignments_committed(
        &mut self,
        generation: i32,
        mut assignments: BTreeMap<String, Vec<u8>>,
        cx: &mut Context,
        now: Now,
    ) {
        if self.generation != generation || self.state != GroupState::CompletingRebalance {
            return;
        }
        self.set_state(GroupState::Stable, now);
        self.is_writing = false;
        let mut responses = Vec::new();
        for (id, member) in self.members.iter_mut() {
            member.assignment = assignments.remove(id).unwrap_or_default();
            member.touch(now);
            if let Some(token) = member.awaiting_sync.take() {
                responses.push((token, member.assignment.clone()));
            }
        }
        self.set_timer(self.next_deadline(), cx);
        for (token, assignment) in responses {
            cx.respond(token, Response::Sync(sync_response(self, assignment)));
        }
    }

    /// Removes the members that did not send SyncGroup in time, even if the group is already stable. The others rejoin.
    pub(super) fn expire_sync(&mut self, cx: &mut Context, now: Now) {
        self.sync_end_ms = i64::MAX;
        let absent = std::mem::take(&mut self.unsynced);
        if absent.is_empty() {
            return;
        }
        for id in absent {
            tracing::info!(group = self.id, member = %id, "member did not ask for its assignment in time");
            self.report_rebalance(&id, "did not ask for its assignment in time", cx);
            self.remove_member(&id);
        }
        self.rebalance(cx, now);
    }

    pub fn heartbeat(&mut self, request: &HeartbeatRequest<'_>, cx: &mut Context, now: Now) -> ErrorCode {
        let member_id = request.member_id.as_ref();
        let checked = self.check_member(member_id, request.group_instance_id.as_deref(), request.generation_id);
        if let Err(code) = checked {
            return code;
        }
        let Some(member) = self.members.get_mut(member_id) else { return ErrorCode::UnknownMemberId };
        member.touch(now);
        let at_ms = member.session_end_ms;
        self.set_timer(at_ms, cx);
        match self.state {
            GroupState::Empty => ErrorCode::UnknownMemberId,
            GroupState::PreparingRebalance => ErrorCode::RebalanceInProgress,
            GroupState::CompletingRebalance | GroupState::Stable => ErrorCode::None,
        }
    }
}

fn sync_response(group: &ClassicGroup, assignment: Vec<u8>) -> SyncGroupResponse<'static> {
    SyncGroupResponse {
        protocol_type: group.protocol_type.clone().map(Into::into),
        protocol_name: group.protocol.clone().map(Into::into),
        assignment: assignment.into(),
        ..Default::default()
    }
}

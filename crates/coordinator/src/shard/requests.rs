//! Routes the members' requests to their group. The first member creates the group, and a request of another protocol
//! can convert it to another kind.

use protocol::error::ErrorCode;
use protocol::messages::leave_group_response::MemberResponse;
use protocol::messages::*;
use protocol::time::Now;

use super::GroupShard;
use crate::classic::{self, ClassicGroup, JoinError, LeavingMember};
use crate::cluster::ClusterView;
use crate::consumer::{self, ConsumerGroup, Refusal, refuse};
use crate::context::{Context, Response};
use crate::events::ClientInfo;
use crate::group::Group;
use crate::kind::GroupKind;
use crate::machine::Token;

impl GroupShard {
    pub fn join(
        &mut self,
        request: &JoinGroupRequest<'_>,
        version: i16,
        client: ClientInfo,
        cluster: &dyn ClusterView,
        token: Token,
        now: Now,
    ) {
        if self.has_uncommitted_deletion(&request.group_id) {
            return classic::refuse_join(
                token,
                ErrorCode::CoordinatorNotAvailable,
                request.member_id.to_string(),
                &mut self.cx,
            );
        }
        let metadata_bytes: usize = request.protocols.iter().map(|p| 8 + p.name.len() + p.metadata.len()).sum();
        let name_bytes = request.member_id.len()
            + request.protocol_type.len()
            + request.group_instance_id.as_deref().map_or(0, str::len);
        self.cx.changed.note(&request.group_id, 64 + client.client_id.len() + name_bytes + metadata_bytes);
        let joined = match self.groups.get_mut(request.group_id.as_ref()) {
            Some(Group::Consumer(group)) if !group.is_empty() => classic::validate_join(request, &self.cx.config)
                .map_err(|code| (code, request.member_id.to_string()))
                .and_then(|()| group.classic_join(request, version, client, cluster, token, &mut self.cx, now)),
            Some(Group::Share(_)) => Err((ErrorCode::InconsistentGroupProtocol, String::new())),
            Some(Group::Streams(group)) if !group.is_empty() => {
                Err((ErrorCode::InconsistentGroupProtocol, String::new()))
            }
            _ => self
                .classic_group_to_join(request, now)
                .and_then(|(group, cx)| group.join(request, version, client, cluster, token, cx, now)),
        };
        if let Err((code, member_id)) = joined {
            classic::refuse_join(token, code, member_id, &mut self.cx);
            if self.offsets.of_group(&request.group_id).next().is_some() || self.offsets.has_pending(&request.group_id)
            {
                self.ensure_group(&request.group_id, now);
            }
        }
    }

    /// Finds or creates the classic group of a JoinGroup request.
    fn classic_group_to_join(
        &mut self,
        request: &JoinGroupRequest<'_>,
        now: Now,
    ) -> Result<(&mut ClassicGroup, &mut Context), JoinError> {
        let id = request.group_id.as_ref();
        let refuse = |code: ErrorCode| (code, request.member_id.clone().into_owned());
        // An empty consumer group or streams group is deleted to free its id. Its offsets remain.
        if let Some(empty @ (Group::Consumer(_) | Group::Streams(_))) = self.groups.get_mut(id) {
            empty.on_removed(&mut self.cx);
            self.cx.write_group(id, empty.tombstones());
            self.groups.remove(id);
        }
        classic::validate_join(request, &self.cx.config).map_err(refuse)?;
        if !self.groups.contains_key(id) && request.member_id.is_empty() {
            self.groups.insert(id.to_owned(), Group::Classic(Box::new(ClassicGroup::create(id, &mut self.cx, now))));
        }
        match self.groups.get_mut(id) {
            Some(Group::Classic(group)) => Ok((group, &mut self.cx)),
            _ => Err(refuse(ErrorCode::UnknownMemberId)),
        }
    }

    pub fn sync(&mut self, request: &SyncGroupRequest<'_>, cluster: &dyn ClusterView, token: Token, now: Now) {
        let synced = match self.groups.get_mut(request.group_id.as_ref()) {
            Some(Group::Classic(group)) => group.sync(request, token, &mut self.cx, now),
            Some(Group::Consumer(group)) => group.classic_sync(request, cluster, token, &mut self.cx, now),
            _ => Err(ErrorCode::UnknownMemberId),
        };
        match synced {
            Ok(()) => self.maybe_downgrade(&request.group_id, cluster, now),
            Err(code) => classic::refuse_sync(token, code, &mut self.cx),
        }
    }

    pub fn heartbeat(&mut self, request: &HeartbeatRequest<'_>, cluster: &dyn ClusterView, now: Now) -> ErrorCode {
        match self.groups.get_mut(request.group_id.as_ref()) {
            Some(Group::Classic(group)) => group.heartbeat(request, &mut self.cx, now),
            Some(Group::Consumer(group)) => group.classic_heartbeat(request, cluster, &mut self.cx, now),
            _ => ErrorCode::UnknownMemberId,
        }
    }

    pub fn leave(
        &mut self,
        request: &LeaveGroupRequest<'_>,
        version: i16,
        cluster: &dyn ClusterView,
        token: Token,
        now: Now,
    ) {
        let leaving: Vec<LeavingMember<'_>> = match version < LeaveGroupRequest::MEMBERS_SINCE {
            true => vec![(request.member_id.as_ref(), None)],
            false => request.members.iter().map(|m| (m.member_id.as_ref(), m.group_instance_id.as_deref())).collect(),
        };
        let response = |codes: Vec<ErrorCode>| Response::Leave(leave_response(&leaving, codes, version));
        match self.groups.get_mut(request.group_id.as_ref()) {
            Some(Group::Classic(group)) => {
                let codes = group.leave(&leaving, &mut self.cx, now);
                self.cx.respond(token, response(codes));
            }
            Some(Group::Consumer(group)) => {
                let codes = group.classic_leave(&leaving, cluster, &mut self.cx, now);
                self.maybe_downgrade(&request.group_id, cluster, now);
                self.cx.respond_when_committed(&request.group_id, token, response(codes));
            }
            _ => self.cx.respond(token, response(vec![ErrorCode::UnknownMemberId; leaving.len()])),
        }
    }

    pub fn consumer_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest<'_>,
        version: i16,
        client: ClientInfo,
        cluster: &dyn ClusterView,
        token: Token,
        now: Now,
    ) {
        let result = consumer::validate_heartbeat(request, version, &self.cx.config)
            .and_then(|()| self.route_consumer_heartbeat(request, client, cluster, now));
        let response = result.unwrap_or_else(|Refusal(code, message)| ConsumerGroupHeartbeatResponse {
            error_code: code.into(),
            error_message: (!message.is_empty()).then(|| message.into()),
            ..Default::default()
        });
        self.cx.respond_when_committed(&request.group_id, token, Response::ConsumerHeartbeat(response));
    }

    fn route_consumer_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest<'_>,
        client: ClientInfo,
        cluster: &dyn ClusterView,
        now: Now,
    ) -> Result<ConsumerGroupHeartbeatResponse<'static>, Refusal> {
        let id = request.group_id.as_ref();
        let (joins, leaves) = (request.member_epoch == 0, request.member_epoch < 0);
        if joins && self.has_uncommitted_deletion(id) {
            return Err(ErrorCode::CoordinatorNotAvailable.into());
        }
        let not_found = |message: String| refuse(ErrorCode::GroupIdNotFound, message);
        let classic = match self.groups.get_mut(id) {
            Some(Group::Consumer(group)) if leaves => {
                let response = group.leave(request, cluster, &mut self.cx, now)?;
                self.maybe_downgrade(id, cluster, now);
                return Ok(response);
            }
            Some(Group::Consumer(group)) => return group.heartbeat(request, client, cluster, &mut self.cx, now),
            Some(Group::Classic(group)) if joins => Some(&mut **group),
            None if joins => None,
            None if leaves => return not_found(format!("Group {id} not found.")),
            None if self.offsets.of_group(id).next().is_none() => {
                return not_found(format!("Consumer group {id} not found."));
            }
            _ => return not_found(format!("Group {id} is not a consumer group.")),
        };
        let (group, response) = ConsumerGroup::create(request, client, classic, cluster, &mut self.cx, now)?;
        self.groups.insert(id.to_owned(), Group::Consumer(Box::new(group)));
        Ok(response)
    }

    fn maybe_downgrade(&mut self, id: &str, cluster: &dyn ClusterView, now: Now) {
        if let Some(group) = self.groups.get_mut(id) {
            group.maybe_downgrade(cluster, &mut self.cx, now);
        }
    }
}

fn leave_response(leaving: &[LeavingMember<'_>], codes: Vec<ErrorCode>, version: i16) -> LeaveGroupResponse<'static> {
    if version < LeaveGroupRequest::MEMBERS_SINCE {
        return LeaveGroupResponse { error_code: codes.first().map_or(0, |code| (*code).into()), ..Default::default() };
    }
    let members = leaving.iter().zip(codes).map(|(&(id, instance), code)| MemberResponse {
        member_id: id.to_owned().into(),
        group_instance_id: instance.map(|instance| instance.to_owned().into()),
        error_code: code.into(),
        ..Default::default()
    });
    LeaveGroupResponse { members: members.collect(), ..Default::default() }
}

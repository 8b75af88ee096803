//! Routes the requests of share groups. No other kind of group converts to or from a share group.

use protocol::enums::member_epoch;
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::time::Now;
use protocol::wire::Uuid;

use super::GroupShard;
use crate::cluster::ClusterView;
use crate::consumer::{Refusal, refuse};
use crate::context::{Context, Response};
use crate::events::ClientInfo;
use crate::group::Group;
use crate::kind::GroupKind;
use crate::machine::Token;
use crate::offsets;
use crate::share::{Change, Progress, ShareGroup, ShareHeartbeat, StateOperation};

impl GroupShard {
    /// Finds a share group, or creates it if `creates` is set and the id is free.
    fn share_group(&mut self, id: &str, creates: bool) -> Result<(&mut ShareGroup, &mut Context), Refusal> {
        if creates && !self.groups.contains_key(id) {
            // Offsets belong to a classic group, and Kafka cannot load a share group that follows them.
            let has_offsets = self.offsets.of_group(id).next().is_some() || self.offsets.has_pending(id);
            if has_offsets || offsets::uncommitted_of(id, &self.cx).next().is_some() {
                return refuse(ErrorCode::GroupIdNotFound, format!("Group {id} is not a share group."));
            }
            self.groups.insert(id.to_owned(), Group::Share(Box::new(ShareGroup::new(id))));
        }
        match self.groups.get_mut(id) {
            Some(Group::Share(group)) => Ok((group, &mut self.cx)),
            Some(_) => refuse(ErrorCode::GroupIdNotFound, format!("Group {id} is not a share group.")),
            None => refuse(ErrorCode::GroupIdNotFound, format!("Group {id} not found.")),
        }
    }

    fn empty_share_group(&mut self, id: &str, creates: bool) -> Result<(&mut ShareGroup, &mut Context), Refusal> {
        if !self.cx.sender.may_operate {
            return refuse(
                ErrorCode::CoordinatorLoadInProgress,
                "This client's earlier requests about share groups are under way.",
            );
        }
        let (group, cx) = self.share_group(id, creates)?;
        if group.is_empty() { Ok((group, cx)) } else { refuse(ErrorCode::NonEmptyGroup, "The group is not empty.") }
    }

    /// Handles a request that has passed [`refuse_invalid_share_heartbeat`](crate::refuse_invalid_share_heartbeat).
    pub fn share_heartbeat(
        &mut self,
        request: &ShareGroupHeartbeatRequest<'_>,
        client: ClientInfo,
        cluster: &dyn ClusterView,
        token: Token,
        now: Now,
    ) {
        let (id, epoch) = (request.group_id.as_ref(), request.member_epoch);
        let is_new = !self.has_group(id);
        let found = match epoch > 0 && is_new {
            true => refuse(ErrorCode::GroupIdNotFound, format!("Share group {id} not found.")),
            false => self.share_group(id, epoch == member_epoch::JOIN),
        };
        let result = found.and_then(|(group, cx)| group.heartbeat(request, client, cluster, cx, now));
        // A refusal writes no record, so it must not leave a group behind.
        if is_new && result.is_err() && matches!(self.groups.get(id), Some(Group::Share(_))) {
            self.groups.remove(id);
        }
        let heartbeat = result.unwrap_or_else(|Refusal(code, message)| {
            let (error_code, error_message) = (code.into(), Some(message.into()));
            let response = ShareGroupHeartbeatResponse { error_code, error_message, ..Default::default() };
            ShareHeartbeat { response, ..ShareHeartbeat::default() }
        });
        self.cx.respond_when_committed(id, token, Response::ShareHeartbeat(Box::new(heartbeat)));
    }

    /// Returns whether the start of each topic of a member is stored, or `None` while that is under way.
    pub fn has_stored_starts(&self, id: &str, member: &str, cluster: &dyn ClusterView) -> Option<bool> {
        let Some(Group::Share(group)) = self.groups.get(id) else { return Some(false) };
        group.has_stored_starts(member, cluster)
    }

    /// Handles one group of ShareGroupDescribe. An error is the message for GROUP_ID_NOT_FOUND.
    pub fn describe_share(
        &self,
        id: &str,
        cluster: &dyn ClusterView,
    ) -> Result<share_group_describe_response::DescribedGroup<'static>, String> {
        match self.groups.get(id) {
            Some(Group::Share(group)) => Ok(group.describe(cluster)),
            Some(_) => Err(format!("Group {id} is not a share group.")),
            None => Err(format!("Group {id} not found.")),
        }
    }

    /// The partitions for which a share group has stored state, by topic id.
    pub fn share_partitions(&self, id: &str) -> Vec<(Uuid, Vec<i32>)> {
        let Some(Group::Share(group)) = self.groups.get(id) else { return Vec::new() };
        let topics = group.partitions.initialized.0.iter();
        topics.map(|(topic, (_, partitions))| (*topic, partitions.iter().copied().collect())).collect()
    }

    /// Handles AlterShareGroupOffsets, which creates a missing group. `may_read` authorizes a topic.
    pub fn alter_share_offsets(
        &mut self,
        request: &AlterShareGroupOffsetsRequest<'_>,
        may_read: &dyn Fn(&str) -> bool,
        cluster: &dyn ClusterView,
        token: Token,
    ) {
        let (id, is_new) = (request.group_id.as_ref(), !self.has_group(&request.group_id));
        let progress = match self.empty_share_group(id, true) {
            Ok((group, cx)) => {
                let progress = group.alter_offsets(request, may_read, cluster, cx);
                // A request without a valid partition writes no record, so it must not leave a group behind.
                if is_new && group.operations.is_empty() {
                    self.groups.remove(id);
                }
                progress
            }
            Err(Refusal(code, message)) => {
                let (error_code, error_message) = (code.into(), Some(message.into()));
                let response = AlterShareGroupOffsetsResponse { error_code, error_message, ..Default::default() };
                Progress::Respond(Response::AlterShareOffsets(response))
            }
        };
        self.advance(id, progress, Some(token));
    }

    /// Handles DeleteShareGroupOffsets. `may_read` authorizes a topic.
    pub fn delete_share_offsets(
        &mut self,
        request: &DeleteShareGroupOffsetsRequest<'_>,
        may_read: &dyn Fn(&str) -> bool,
        cluster: &dyn ClusterView,
        token: Token,
    ) {
        let progress = match self.empty_share_group(&request.group_id, false) {
            Ok((group, cx)) => group.delete_offsets(request, may_read, cluster, cx),
            Err(Refusal(code, message)) => {
                let (error_code, error_message) = (code.into(), Some(message.into()));
                let response = DeleteShareGroupOffsetsResponse { error_code, error_message, ..Default::default() };
                Progress::Respond(Response::DeleteShareOffsets(response))
            }
        };
        self.advance(&request.group_id, progress, Some(token));
    }

    /// Whether this shard began the operation and still waits for it. No other operation may send requests.
    pub fn awaits(&self, operation: &StateOperation) -> bool {
        let group = self.groups.get(&operation.group);
        matches!(group, Some(Group::Share(group)) if group.operations.contains(&operation.id))
    }

    /// Ends an operation that the shard [awaits](Self::awaits). `token` stands for the request that caused it, unless
    /// that was a heartbeat.
    pub fn finish_operation(&mut self, operation: StateOperation, cluster: &dyn ClusterView, token: Option<Token>) {
        let id = operation.group.clone();
        let Some(Group::Share(group)) = self.groups.get_mut(&id) else {
            unreachable!("the shard awaits the operation")
        };
        let progress = group.finish(operation, cluster, &mut self.cx);
        self.advance(&id, progress, token);
    }

    pub(super) fn advance(&mut self, id: &str, progress: Progress, token: Option<Token>) {
        let response = match progress {
            Progress::Nothing => return,
            Progress::Respond(response) => response,
            Progress::DeleteGroup => {
                let mut group = self.groups.remove(id).expect("the group asked for its deletion");
                group.on_removed(&mut self.cx);
                self.cx.write_group(id, group.tombstones());
                Response::Deleted(ErrorCode::None)
            }
        };
        if let Some(token) = token {
            self.cx.respond_when_committed(id, token, response);
        }
    }

    pub(super) fn replay_share_change(&mut self, id: String, change: Change, is_tombstone: bool) {
        match self.groups.get_mut(&id) {
            Some(Group::Share(_)) if change == Change::Group(None) => drop(self.groups.remove(&id)),
            Some(Group::Share(group)) => group.apply(change),
            _ if is_tombstone => {}
            // This may replace a group of another kind whose tombstone was compacted away.
            _ => {
                let mut group = ShareGroup::new(&id);
                group.apply(change);
                self.groups.insert(id, Group::Share(Box::new(group)));
            }
        }
    }
}

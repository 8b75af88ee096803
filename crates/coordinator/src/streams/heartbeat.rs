//! StreamsGroupHeartbeat from a member that joins or stays.
//!
//! All validation happens before the first change. Every change becomes a record, and the response is sent once all
//! records are committed.

use protocol::error::ErrorCode;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::{StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse};
use protocol::time::Now;

use super::assignor::{self, MemberSpec};
use super::changes::Change;
use super::configure::{ConfiguredTopology, TaskLayout, TopologyProblem, configure};
use super::group::{CurrentAssignment, GroupMetadata, MemberInfo, StreamsGroup};
use super::reconcile::{OwnedTasks, ReconcileStep};
use super::response::Progress;
use super::settings::StreamsSettings;
use super::topology::Topology;
use super::validate::{MemberUpdate, validate_owned};
use crate::cluster::{ClusterView, metadata_hash};
use crate::consumer::{Refusal, refuse};
use crate::context::Context;
use crate::events::ClientInfo;
use crate::records::Record;

/// Starts the creation of missing internal topics as the requester. The second argument is the time for which a failed
/// creation is not repeated. Returns a sentence if the creation is denied or has failed.
pub type CreateInternalTopics<'a> = dyn FnMut(&[CreatableTopic<'static>], i64) -> Option<String> + 'a;

/// A StreamsGroupHeartbeat request with its context.
pub struct StreamsHeartbeat<'a> {
    pub request: &'a StreamsGroupHeartbeatRequest<'a>,
    pub version: i16,
    /// The length of the encoded request.
    pub size: usize,
    pub client: ClientInfo,
    pub create_topics: &'a mut CreateInternalTopics<'a>,
}

impl StreamsGroup {
    /// Adds the records of the changes to `records`. After an error, the stored state is unchanged.
    pub fn heartbeat(
        &mut self,
        heartbeat: &mut StreamsHeartbeat<'_>,
        cluster: &dyn ClusterView,
        records: &mut Vec<Record>,
        cx: &mut Context,
        now: Now,
    ) -> Result<StreamsGroupHeartbeatResponse<'static>, Refusal> {
        let (request, id) = (heartbeat.request, heartbeat.request.member_id.as_ref());
        let update = self.validate_member(request, &heartbeat.client, &cx.config)?;
        let new_topology = self.validate_topology(request.topology.as_ref())?;
        self.refresh_configuration(new_topology.as_ref(), cluster, cx);
        match self.configured.as_ref().map(|configured| &configured.outcome) {
            Some(Ok(layout)) => validate_owned(request, layout)?,
            Some(Err(TopologyProblem::Invalid(message))) => return refuse(ErrorCode::StreamsInvalidTopology, message),
            // DIFFERS: a streams member's rights create only the topics of a topology that it has sent itself. If internal topics are
            // missing after the coordinator or the member's address has changed, the member therefore has to join again.
            Some(Err(TopologyProblem::NotReady { topics_to_create, .. })) if !topics_to_create.is_empty() => {
                let sender = self.members.get(id).and_then(|member| member.topology_sender);
                if request.topology.is_none() && sender != Some(cx.sender.key) {
                    return refuse(
                        ErrorCode::FencedMemberEpoch,
                        "Internal topics are missing. The member must rejoin.",
                    );
                }
            }
            _ => {}
        }

        let settings = cluster.streams_settings(&self.id);
        if self.members.is_empty() && settings.initial_rebalance_delay_ms > 0 {
            self.delayed_until_ms.get_or_insert(now.mono_ms + settings.initial_rebalance_delay_ms);
        }
        let MemberUpdate { replaces, info, owned, task_offsets, task_end_offsets } = update;
        if let Some(old) = replaces {
            self.replace_member(&old, id, records);
        }
        let endpoint_changed = self.members.get(id).and_then(|m| m.info.endpoint.as_ref()) != info.endpoint.as_ref();
        let member_cause = self.update_info(id, info, request.instance_id.is_some(), records);
        if new_topology.is_some() {
            self.make(Change::Topology(new_topology), records);
        }
        let member = self.members.get_mut(id).expect("the member was added above");
        member.session_end_ms = now.mono_ms + settings.session_timeout_ms;
        if request.topology.is_some() {
            member.topology_sender = Some(cx.sender.key);
        }
        member.has_unconfirmed_tasks |= (1..member.current.epoch).contains(&request.member_epoch);
        task_offsets.into_iter().for_each(|offsets| member.task_offsets = offsets);
        task_end_offsets.into_iter().for_each(|offsets| member.task_end_offsets = offsets);

        self.maybe_bump_epoch(id, member_cause, &settings, records, cx);
        let delay = self.maybe_assign(&settings, records, cx, now);
        let tasks_changed = self.reconcile(id, owned.as_ref(), records, cx, now);
        let member = &self.members[id];
        if endpoint_changed || (tasks_changed && member.info.endpoint.is_some()) {
            self.endpoint_epoch = self.endpoint_epoch.wrapping_add(1);
        }
        self.set_timer(member.deadline().min(self.delayed_until_ms.unwrap_or(i64::MAX)), cx);
        if request.shutdown_application {
            self.request_shutdown(id, &heartbeat.client, cx);
        }
        Ok(self.respond(heartbeat, Progress { owned, tasks_changed, delay }, &settings, cluster, cx))
    }

    /// Configures the topology again if its topics have changed.
    fn refresh_configuration(&mut self, new_topology: Option<&Topology>, cluster: &dyn ClusterView, cx: &Context) {
        let known = self.configured.as_ref().filter(|_| new_topology.is_none());
        if known.is_some() && self.checked_topics_version == cx.topics_version {
            return;
        }
        let Some(topology) = new_topology.or(self.topology.as_ref()) else { return };
        let metadata_hash = metadata_hash(&topology.required_topics(), cluster);
        if known.is_none_or(|known| known.metadata_hash != metadata_hash) {
            let was_not_ready = known.is_some_and(|known| known.outcome.is_err());
            self.configured = Some(ConfiguredTopology { metadata_hash, outcome: configure(topology, cluster) });
            // The endpoints had no partitions meanwhile, and a member that has kept its tasks causes no new epoch.
            let mut with_endpoints = self.members.values().filter(|member| member.info.endpoint.is_some());
            if was_not_ready
                && self.layout().is_some()
                && with_endpoints.any(|member| !member.current.assigned.is_empty())
            {
                self.endpoint_epoch = self.endpoint_epoch.wrapping_add(1);
            }
        }
        self.checked_topics_version = cx.topics_version;
    }

    /// Returns the tasks of the topology if it is ready.
    pub(super) fn layout(&self) -> Option<&TaskLayout> {
        self.configured.as_ref()?.outcome.as_ref().ok()
    }

    /// Moves a static member's state to the new id under which it has returned.
    fn replace_member(&mut self, old: &str, new: &str, records: &mut Vec<Record>) {
        let Some(member) = self.members.get(old).cloned() else { return };
        let target = self.target.get(old).cloned().unwrap_or_default();
        tracing::info!(group = self.id, member = new, "static member is back");
        self.drop_member(old, records);
        self.make(Change::MemberInfo(new.to_owned(), Some(member.info)), records);
        self.make(Change::Target(new.to_owned(), Some(target)), records);
        let current = CurrentAssignment { epoch: 0, previous_epoch: 0, ..member.current };
        self.make(Change::CurrentAssignment(new.to_owned(), Some(current)), records);
    }

    /// Stores the member's metadata. Returns the cause of the rebalance if they need one. A static member can restart
    /// with another client id, host or endpoint without a rebalance.
    fn update_info(
        &mut self,
        id: &str,
        info: MemberInfo,
        is_static: bool,
        records: &mut Vec<Record>,
    ) -> Option<&'static str> {
        let cause = match self.members.get(id).map(|member| &member.info) {
            None => Some("joined"),
            Some(old) if *old == info => return None,
            Some(old) => {
                let affects_assignment = (old.topology_epoch, &old.rack, &old.tags, &old.process)
                    != (info.topology_epoch, &info.rack, &info.tags, &info.process);
                (affects_assignment || !is_static).then_some("changed its metadata")
            }
        };
        self.make(Change::MemberInfo(id.to_owned(), Some(info)), records);
        cause
    }

    /// Bumps the group epoch if the member, the topics or the group's settings call for a new assignment.
    fn maybe_bump_epoch(
        &mut self,
        member_id: &str,
        member_cause: Option<&'static str>,
        settings: &StreamsSettings,
        records: &mut Vec<Record>,
        cx: &mut Context,
    ) {
        let (Some(topology), Some(configured), old) = (&self.topology, &self.configured, &self.metadata) else {
            return;
        };
        let new = GroupMetadata {
            epoch: old.epoch.saturating_add(1),
            metadata_hash: configured.metadata_hash,
            validated_topology_epoch: if configured.outcome.is_ok() { topology.epoch } else { -1 },
            assignment_configs: settings.assignment_configs(),
            description_epochs: old.description_epochs,
        };
        let cause = match member_cause {
            Some(cause) => cause,
            None if (new.metadata_hash, new.validated_topology_epoch)
                != (old.metadata_hash, old.validated_topology_epoch) =>
            {
                "sent the first heartbeat after the topology's topics changed"
            }
            None if new.assignment_configs != old.assignment_configs => {
                "sent the first heartbeat after the group's standby replicas or rack tags changed"
            }
            None => return,
        };
        self.report_rebalance(member_id, cause, cx);
        self.make(Change::Group(Some(new)), records);
    }

    /// Computes the target assignment if the group epoch needs one. Returns the name of the setting that delays it.
    fn maybe_assign(
        &mut self,
        settings: &StreamsSettings,
        records: &mut Vec<Record>,
        cx: &Context,
        now: Now,
    ) -> Option<&'static str> {
        if self.delayed_until_ms.is_some() {
            return Some("initial rebalance delay");
        }
        if self.assignment_epoch >= self.metadata.epoch {
            return None;
        }
        if !cx.sender.may_assign {
            return Some("memory budget");
        }
        let age_ms = now.wall_ms.saturating_sub(self.assigned_at_ms);
        if self.assigned_at_ms != 0 && (0..settings.assignment_interval_ms).contains(&age_ms) {
            return Some("assignment interval");
        }
        let specs = self.members.values().map(|member| MemberSpec {
            process: &member.info.process,
            assigned: &member.current.assigned,
            task_offsets: &member.task_offsets,
        });
        let (specs, no_tasks) = (specs.collect::<Vec<_>>(), TaskLayout::default());
        let targets = assignor::assign(&specs, self.layout().unwrap_or(&no_tasks), settings.num_standby_replicas);
        let ids: Vec<String> = self.members.keys().map(|id| id.to_string()).collect();
        for (id, target) in ids.into_iter().zip(targets) {
            if self.target.get(&id) != Some(&target) {
                self.make(Change::Target(id, Some(target)), records);
            }
        }
        let epoch = self.metadata.epoch;
        self.make(Change::Assignment(Some((epoch, now.wall_ms))), records);
        tracing::info!(group = self.id, epoch, members = self.members.len(), "tasks are assigned");
        None
    }

    /// Returns whether the member's assigned tasks changed.
    fn reconcile(
        &mut self,
        member_id: &str,
        owned: Option<&OwnedTasks>,
        records: &mut Vec<Record>,
        cx: &Context,
        now: Now,
    ) -> bool {
        let member = &self.members[member_id];
        let step = ReconcileStep { group: self, member_id, member, owned, share_tasks: cx.config.planted.share_tasks };
        let Some(next) = step.next() else { return false };
        let tasks_changed = next.assigned != member.current.assigned;
        let keeps_epoch = next.epoch == member.current.epoch;
        self.make(Change::CurrentAssignment(member_id.to_owned(), Some(next)), records);
        if let Some(member) = self.members.get_mut(member_id) {
            member.restart_revoke_timer(now.mono_ms);
            member.has_unconfirmed_tasks |= tasks_changed && keeps_epoch;
        }
        tasks_changed
    }
}

//! Builds the response to a heartbeat: the member's tasks, the group's statuses and the endpoints for interactive
//! queries.

use protocol::messages::StreamsGroupHeartbeatResponse;
use protocol::messages::streams_group_heartbeat_response::{
    self as response, Endpoint, EndpointToPartitions, Status, TopicPartition,
};

use super::configure::TopologyProblem;
use super::group::{MemberInfo, StreamsGroup, StreamsMember};
use super::heartbeat::StreamsHeartbeat;
use super::reconcile::OwnedTasks;
use super::settings::StreamsSettings;
use super::tasks::{Role, Tasks, task_ids, task_lists};
use crate::cluster::ClusterView;
use crate::context::Context;
use crate::events::ShardEvent;

/// The status codes of a heartbeat response.
pub(super) mod status {
    pub const STALE_TOPOLOGY: i8 = 0;
    pub const MISSING_SOURCE_TOPICS: i8 = 1;
    pub const INCORRECTLY_PARTITIONED_TOPICS: i8 = 2;
    pub const MISSING_INTERNAL_TOPICS: i8 = 3;
    pub const SHUTDOWN_APPLICATION: i8 = 4;
    pub const ASSIGNMENT_DELAYED: i8 = 5;
    pub const MISSING_CLIENT_TAGS: i8 = 6;
    /// Clients of earlier versions fail on that status.
    pub const MISSING_CLIENT_TAGS_SINCE: i16 = 1;
}

/// The tasks that a heartbeat reported, and the changes that it caused.
pub(super) struct Progress {
    pub owned: Option<OwnedTasks>,
    pub tasks_changed: bool,
    /// The setting that delays the next assignment.
    pub delay: Option<&'static str>,
}

impl StreamsGroup {
    pub(super) fn respond(
        &mut self,
        heartbeat: &mut StreamsHeartbeat<'_>,
        progress: Progress,
        settings: &StreamsSettings,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> StreamsGroupHeartbeatResponse<'static> {
        let (request, id) = (heartbeat.request, heartbeat.request.member_id.as_ref());
        let topics_status = self.topics_status(heartbeat, settings, cx);
        let member = self.members.get_mut(id).expect("the sender is a member");
        // DIFFERS: a member gets the endpoints in its first response from a new coordinator. Kafka only compares the
        // endpoint information epoch, which restarts at 0 and can match the member's by chance.
        let sends_endpoints =
            std::mem::take(&mut member.needs_endpoints) || request.endpoint_information_epoch != self.endpoint_epoch;
        // DIFFERS: a streams member that may have missed a response gets its tasks again if it reports other ones. Kafka
        // sends them only in the response that changes them. If that is lost, the member never starts or revokes them.
        let mut sends_tasks = request.member_epoch == 0 || progress.tasks_changed;
        if let Some(owned) = progress.owned.filter(|_| member.has_unconfirmed_tasks) {
            let assigned = member.current.assigned.iter().map(|(task, held)| (task, held.role));
            member.has_unconfirmed_tasks = !owned.iter().map(|(task, role)| (task, *role)).eq(assigned);
            sends_tasks |= member.has_unconfirmed_tasks;
        }
        let member = &self.members[id];
        let assigned = &member.current.assigned;
        let ids = |role| sends_tasks.then(|| task_ids!(response::TaskIds, assigned, role));
        let delayed =
            |delay| (status::ASSIGNMENT_DELAYED, format!("Assignment delayed due to the configured {delay}."));
        let statuses = [
            self.stale_topology_status(&member.info),
            progress.delay.map(delayed),
            topics_status,
            self.shutdown_status(),
            missing_tags_status(&member.info, settings)
                .filter(|_| heartbeat.version >= status::MISSING_CLIENT_TAGS_SINCE),
        ];
        let statuses = statuses.into_iter().flatten().map(|(status_code, detail)| Status {
            status_code,
            status_detail: bounded(detail).into(),
            ..Default::default()
        });
        StreamsGroupHeartbeatResponse {
            member_id: id.to_owned().into(),
            member_epoch: member.current.epoch,
            heartbeat_interval_ms: settings.heartbeat_interval_ms,
            task_offset_interval_ms: settings.task_offset_interval_ms,
            acceptable_recovery_lag: settings.acceptable_recovery_lag,
            status: Some(statuses.collect()),
            active_tasks: ids(Role::Active),
            standby_tasks: ids(Role::Standby),
            warmup_tasks: ids(Role::Warmup),
            endpoint_information_epoch: self.endpoint_epoch,
            partitions_by_user_endpoint: sends_endpoints.then(|| self.endpoints(cluster)),
            ..Default::default()
        }
    }

    /// Says why the topology is not ready, and has its missing internal topics created.
    fn topics_status(
        &mut self,
        heartbeat: &mut StreamsHeartbeat<'_>,
        settings: &StreamsSettings,
        cx: &mut Context,
    ) -> Option<(i8, String)> {
        let Err(TopologyProblem::NotReady { status, detail, topics_to_create }) = &self.configured.as_ref()?.outcome
        else {
            self.obstacle = None;
            return None;
        };
        let mut detail = detail.clone();
        if !topics_to_create.is_empty() {
            // The creation would use this member's rights for topics that another member has chosen.
            if self.stale_topology_status(&self.members[&*heartbeat.request.member_id].info).is_some() {
                return Some((*status, detail));
            }
            let retry_ms = 2 * i64::from(settings.heartbeat_interval_ms);
            let Some(failure) = (heartbeat.create_topics)(topics_to_create, retry_ms) else {
                self.obstacle.take_if(|obstacle| !obstacle.starts_with(&detail));
                return Some((*status, detail));
            };
            detail = format!("{detail}; {failure}");
        }
        if self.obstacle.as_ref() != Some(&detail) {
            tracing::warn!(group = self.id, reason = detail, "streams group is not ready");
            cx.report(ShardEvent::StreamsGroupNotReady { group: self.id.clone(), reason: detail.clone() });
            self.obstacle = Some(detail.clone());
        }
        Some((*status, detail))
    }

    fn stale_topology_status(&self, member: &MemberInfo) -> Option<(i8, String)> {
        let (own, epoch) = (member.topology_epoch, self.topology.as_ref()?.epoch);
        let detail = || format!("The member's topology epoch {own} is behind the group's topology epoch {epoch}.");
        (own < epoch).then(|| (status::STALE_TOPOLOGY, detail()))
    }

    fn shutdown_status(&self) -> Option<(i8, String)> {
        let id = self.shutdown_requester.as_ref()?;
        let detail = format!(
            "Streams group member {id} encountered a fatal error and requested a shutdown for the entire application."
        );
        Some((status::SHUTDOWN_APPLICATION, detail))
    }

    /// Lists each member that has an endpoint, with the input partitions of its tasks.
    // DIFFERS: a member with `application.server` learns that a source topic is missing or wrongly partitioned. Kafka
    // fails to list the endpoints of such a group and answers UNKNOWN_SERVER_ERROR.
    fn endpoints(&self, cluster: &dyn ClusterView) -> Vec<EndpointToPartitions<'static>> {
        if self.members.values().all(|member| member.info.endpoint.is_none()) {
            return Vec::new();
        }
        // Only a ready topology has passed the limits on its input partitions.
        let ready = self.topology.as_ref().filter(|_| self.layout().is_some());
        let counts = ready.map(|topology| topology.input_counts(cluster)).unwrap_or_default();
        let partitions = |tasks: &Tasks, roles: &[Role]| {
            let mut listed = Vec::new();
            for list in roles.iter().flat_map(|role| task_lists(tasks, *role)) {
                listed.extend(list.inputs(&counts).map(|(topic, partitions)| TopicPartition {
                    topic: topic.to_owned().into(),
                    partitions: partitions.to_vec(),
                    ..Default::default()
                }));
            }
            listed
        };
        let of_member = |member: &StreamsMember| {
            let (host, port) = member.info.endpoint.clone()?;
            Some(EndpointToPartitions {
                user_endpoint: Endpoint { host: host.into(), port, ..Default::default() },
                active_partitions: partitions(&member.current.assigned, &[Role::Active]),
                standby_partitions: partitions(&member.current.assigned, &[Role::Standby, Role::Warmup]),
                ..Default::default()
            })
        };
        self.members.values().filter_map(of_member).collect()
    }
}

fn missing_tags_status(member: &MemberInfo, settings: &StreamsSettings) -> Option<(i8, String)> {
    let required = settings.rack_aware_assignment_tags.iter().map(String::as_str);
    let missing: Vec<&str> = required.filter(|tag| !member.tags.contains_key(*tag)).collect();
    let detail = || {
        format!(
            "Missing required client tags for rack-aware standby assignment: [{}]. Configure them via \
             'client.tag.<tagKey>' in your Streams config.",
            missing.join(", ")
        )
    };
    (!missing.is_empty()).then(|| (status::MISSING_CLIENT_TAGS, detail()))
}

/// Cuts a text that quotes a client's input to the length that a string of the protocol can have.
pub(crate) fn bounded(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(i16::MAX as usize));
    text
}

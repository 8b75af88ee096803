//! ConsumerGroupHeartbeat (Kafka's `GroupMetadataManager.consumerGroupHeartbeat`).
//!
//! All validation happens before the first change. Every change becomes a record, and the response is sent once all
//! records are committed.

use protocol::enums::member_epoch;
use protocol::error::ErrorCode;
use protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use protocol::messages::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};
use protocol::time::Now;
use protocol::wire::Uuid;

use super::changes::{Change, Changes, partitions_of};
use super::group::{ConsumerGroup, CurrentAssignment, MemberInfo, MemberState, OwnedPartitions, Partitions};
use super::reconcile::ReconcileStep;
use super::regex::Pattern;
use super::resolve::SlowRegex;
use super::subscriptions::Subscriptions;
use crate::assignor::{Assignor, MemberSpec};
use crate::classic::ClassicGroup;
use crate::cluster::ClusterView;
use crate::config::GroupConfig;
use crate::context::Context;
use crate::events::{ClientInfo, RebalanceEvent};
use crate::kind::{GroupKind, check_subscriptions};
use crate::small_map::SmallMap;

/// The error code and message for a refused request.
pub(crate) struct Refusal(pub ErrorCode, pub String);

impl From<ErrorCode> for Refusal {
    fn from(code: ErrorCode) -> Self {
        Refusal(code, String::new())
    }
}

pub(crate) fn refuse<T>(code: ErrorCode, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal(code, message.into()))
}

/// The sender of a validated request and the state that it reports.
pub(crate) struct MemberUpdate {
    pub id: String,
    /// The id of the static member that the sender replaces.
    pub replaces: Option<String>,
    pub info: MemberInfo,
    pub owned: Option<Partitions>,
    /// The member epoch of the request, or 0 if the sender joins.
    pub epoch: i32,
}

/// Runs the checks that do not depend on the group.
pub(crate) fn validate_heartbeat(
    request: &ConsumerGroupHeartbeatRequest<'_>,
    version: i16,
    config: &GroupConfig,
) -> Result<(), Refusal> {
    let invalid = |message: &str| refuse(ErrorCode::InvalidRequest, message);
    let epoch = request.member_epoch;
    let needs_id =
        version >= ConsumerGroupHeartbeatRequest::CLIENT_MEMBER_ID_SINCE || epoch > 0 || epoch == member_epoch::LEAVE;
    let is_blank = |text: &Option<protocol::wire::Str<'_>>| text.as_ref().is_some_and(|t| t.trim().is_empty());
    if needs_id && request.member_id.trim().is_empty() {
        return invalid("MemberId can't be empty.");
    }
    if request.group_id.trim().is_empty() {
        return invalid("GroupId can't be empty.");
    }
    if crate::joins_with_long_id(epoch, &request.member_id, request.instance_id.as_deref()) {
        return invalid(crate::LONG_ID);
    }
    if is_blank(&request.instance_id) {
        return invalid("InstanceId can't be empty.");
    }
    if is_blank(&request.rack_id) {
        return invalid("RackId can't be empty.");
    }
    if epoch == 0 {
        if request.rebalance_timeout_ms == -1 {
            return invalid("RebalanceTimeoutMs must be provided in first request.");
        }
        if request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()) {
            return invalid("TopicPartitions must be empty when (re-)joining.");
        }
        if request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none() {
            return invalid("A member must subscribe to topic names or to a regular expression when it joins.");
        }
    } else if epoch == member_epoch::LEAVE_STATIC && request.instance_id.is_none() {
        return invalid("InstanceId can't be null.");
    } else if epoch < member_epoch::LEAVE_STATIC {
        return invalid("MemberEpoch is invalid.");
    }
    if let Some(requested) = &request.server_assignor {
        let known = config.assignors.iter().flatten();
        if !known.clone().any(|known| known.name() == requested.as_ref()) {
            let names: Vec<&str> = known.map(|known| known.name()).collect();
            let message =
                format!("ServerAssignor {requested} is not supported. Supported assignors: {}.", names.join(", "));
            return refuse(ErrorCode::UnsupportedAssignor, message);
        }
    }
    Ok(())
}

impl ConsumerGroup {
    /// Creates a group for its first heartbeat. If a classic group has the same id, the new group takes over its
    /// members, and the caller must replace it. After an error, the classic group is unchanged.
    pub fn create(
        request: &ConsumerGroupHeartbeatRequest<'_>,
        client: ClientInfo,
        classic: Option<&mut ClassicGroup>,
        cluster: &dyn ClusterView,
        cx: &mut Context,
        now: Now,
    ) -> Result<(Self, ConsumerGroupHeartbeatResponse<'static>), Refusal> {
        let id = member_id(request, cx);
        let mut group = match classic.as_deref() {
            Some(classic) if !classic.is_empty() => Self::upgrade(classic, cluster, &cx.config, now)?,
            _ => Self::new(&request.group_id),
        };
        let update = group.validate_member(request, id, client, &cx.config)?;
        let mut changes = Changes::new(&group.id);
        if let Some(classic) = classic {
            group.replace_classic(classic, &mut changes, cx);
        }
        let (response, _) = group.apply_heartbeat(request, &update, cluster, &mut changes, cx, now);
        // The timer must also cover the members that came from the classic group.
        group.set_timer(group.next_deadline(), cx);
        changes.write(cx);
        Ok((group, response))
    }

    pub fn heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest<'_>,
        client: ClientInfo,
        cluster: &dyn ClusterView,
        cx: &mut Context,
        now: Now,
    ) -> Result<ConsumerGroupHeartbeatResponse<'static>, Refusal> {
        if let Some(response) = self.steady_heartbeat(request, &client, cluster, cx, now) {
            return Ok(response);
        }
        let id = member_id(request, cx);
        let update = self.validate_member(request, id, client, &cx.config)?;
        let mut changes = Changes::new(&self.id);
        let (response, deadline_ms) = self.apply_heartbeat(request, &update, cluster, &mut changes, cx, now);
        self.set_timer(deadline_ms, cx);
        changes.write(cx);
        Ok(response)
    }

    /// Applies a validated heartbeat. Returns the response and the member's next deadline.
    fn apply_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest<'_>,
        update: &MemberUpdate,
        cluster: &dyn ClusterView,
        changes: &mut Changes,
        cx: &mut Context,
        now: Now,
    ) -> (ConsumerGroupHeartbeatResponse<'static>, i64) {
        let joins = request.member_epoch == 0;
        let before = self.members.get(update.replaces.as_ref().unwrap_or(&update.id)).map(|m| m.current.clone());
        let is_full = request.rebalance_timeout_ms != -1
            && (request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some())
            && request.topic_partitions.is_some();
        self.admit(update, cluster, changes, cx, now);
        let settings = cluster.group_settings(&self.id);
        let session_end_ms = now.mono_ms + settings.session_timeout_ms;
        let member = self.members.get_mut(&update.id).expect("admitted above");
        member.session_end_ms = session_end_ms;
        member.join_until_ms = None;
        member.sync_until_ms = None;
        let current = &member.current;
        let changed = before.is_none_or(|before| before.assigned != current.assigned);
        let response = ConsumerGroupHeartbeatResponse {
            member_id: Some(update.id.clone().into()),
            member_epoch: current.epoch,
            heartbeat_interval_ms: settings.heartbeat_interval_ms,
            assignment: (joins || is_full || changed).then(|| assignment(&current.assigned)),
            ..Default::default()
        };
        (response, member.deadline())
    }

    /// The fast path for almost all heartbeats: the member is reconciled and nothing has changed on either side.
    fn steady_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest<'_>,
        client: &ClientInfo,
        cluster: &dyn ClusterView,
        cx: &mut Context,
        now: Now,
    ) -> Option<ConsumerGroupHeartbeatResponse<'static>> {
        let is_resolved = self.are_regexes_resolved(cx, now);
        let member = self.members.get_mut(request.member_id.as_ref())?;
        let has_no_changes = request.rack_id.is_none()
            && request.rebalance_timeout_ms == -1
            && request.subscribed_topic_names.is_none()
            && request.subscribed_topic_regex.is_none()
            && request.server_assignor.is_none();
        let is_same_client = request.instance_id.as_deref() == member.info.instance.as_deref()
            && member.info.client == *client
            && member.info.classic.is_none();
        let epoch = request.member_epoch;
        let is_reconciled = epoch > 0
            && epoch == self.epoch
            && member.current.is_reconciled_to(epoch)
            && self.assignment_epoch == epoch
            && self.checked_topics_version == Some(cx.topics_version);
        if !(has_no_changes && is_same_client && is_reconciled && is_resolved) {
            return None;
        }
        let settings = cluster.group_settings(&self.id);
        let response = ConsumerGroupHeartbeatResponse {
            member_id: Some(request.member_id.clone().into_owned().into()),
            member_epoch: epoch,
            heartbeat_interval_ms: settings.heartbeat_interval_ms,
            ..Default::default()
        };
        member.session_end_ms = now.mono_ms + settings.session_timeout_ms;
        let at_ms = member.session_end_ms;
        self.set_timer(at_ms, cx);
        Some(response)
    }

    /// Identifies the member that sent a heartbeat and checks that the group accepts the request.
    fn validate_member(
        &self,
        request: &ConsumerGroupHeartbeatRequest<'_>,
        id: String,
        client: ClientInfo,
        config: &GroupConfig,
    ) -> Result<MemberUpdate, Refusal> {
        let joins = request.member_epoch == 0;
        let max = config.consumer_size_max;
        let has_place = request.instance_id.as_deref().is_some_and(|instance| self.static_member(instance).is_some());
        if self.members.len() >= max && !has_place && (request.member_id.is_empty() || !self.members.contains_key(&id))
        {
            let message = format!("The consumer group has reached its maximum capacity of {max} members.");
            return refuse(ErrorCode::GroupMaxSizeReached, message);
        }
        let listed = request.topic_partitions.as_ref();
        let owned = listed.map(|listed| partitions_of(listed.iter().map(|t| (t.topic_id, t.partitions.as_slice()))));
        let mut replaces = None;
        let known = match request.instance_id.as_deref() {
            None => match self.members.get(&id) {
                None if !joins => {
                    let message = format!("Member {id} is not a member of group {}.", request.group_id);
                    return refuse(ErrorCode::UnknownMemberId, message);
                }
                known => known,
            },
            Some(instance) => match (self.static_member(instance), joins) {
                (None, true) => self.members.get(&id),
                (None, false) => {
                    return refuse(ErrorCode::UnknownMemberId, format!("Instance id {instance} is unknown."));
                }
                // DIFFERS: A static member can rejoin under its own member id, as after a lost response. Kafka answers with
                // UNRELEASED_INSTANCE_ID, which is fatal for the consumer.
                (Some((known_id, known)), true) if known_id == id && known.current.epoch > 0 => Some(known),
                (Some((known_id, known)), true) => {
                    if known.info.classic.is_none() && known.current.epoch != member_epoch::LEAVE_STATIC {
                        let message = format!(
                            "Static member {id} with instance id {instance} cannot join the group because the instance \
                             id is owned by {known_id} member."
                        );
                        return refuse(ErrorCode::UnreleasedInstanceId, message);
                    }
                    replaces = Some(known_id.to_owned());
                    Some(known)
                }
                (Some((known_id, _)), false) if known_id != id => {
                    let message =
                        format!("Static member {id} with instance id {instance} was fenced by member {known_id}.");
                    return refuse(ErrorCode::FencedInstanceId, message);
                }
                (Some((_, known)), false) => Some(known),
            },
        };
        if let Some(known) = known {
            if replaces.is_none() {
                check_epoch(&known.current, request.member_epoch, owned.as_ref())?;
            }
            if known.current.state == MemberState::Unknown && owned.as_ref().is_none_or(|owned| !owned.is_empty()) {
                return refuse(ErrorCode::FencedMemberEpoch, "The member must abandon all its partitions and rejoin.");
            }
        }
        let info = known
            .map(|member| member.info.clone())
            .unwrap_or(MemberInfo { rebalance_timeout_ms: -1, ..MemberInfo::default() });
        let info = updated(info, request, client);
        self.check_regex(&info.regex)?;
        self.check_topics(replaces.as_ref().unwrap_or(&id), &info)?;
        Ok(MemberUpdate { id, replaces, info, owned, epoch: request.member_epoch })
    }

    /// Checks the subscription with which a member replaces its own.
    pub(super) fn check_topics(&self, id: &str, info: &MemberInfo) -> Result<(), Refusal> {
        if self.members.get(id).is_some_and(|member| member.info.topics == info.topics) {
            return Ok(());
        }
        let others = self.members.iter().filter(|(other, _)| *other != id).map(|(_, member)| &member.info.topics);
        check_subscriptions(others, &info.topics)
    }

    /// A regular expression that no member uses yet must compile, and the worker must not have given up on it.
    fn check_regex(&self, regex: &str) -> Result<(), Refusal> {
        let error = match self.slow_regexes.get(regex) {
            _ if regex.is_empty() => None,
            _ if !self.uses_regex(regex) => Pattern::compile(regex).err(),
            Some(SlowRegex::TooExpensive) => Some("matching it against the cluster's topics takes too long"),
            _ => None,
        };
        let Some(error) = error else { return Ok(()) };
        let message = format!("SubscribedTopicRegex `{regex}` is not a valid regular expression: {error}.");
        refuse(ErrorCode::InvalidRegularExpression, message)
    }

    /// Stores the member's metadata, bumps the group epoch if the subscriptions changed, computes a new target
    /// assignment if one is due, and reconciles the member by one step.
    pub(super) fn admit(
        &mut self,
        update: &MemberUpdate,
        cluster: &dyn ClusterView,
        changes: &mut Changes,
        cx: &mut Context,
        now: Now,
    ) {
        if let Some(old) = &update.replaces {
            replace_member(self, old, &update.id, changes);
        }
        let before = self.members.get(&update.id).map(|member| member.info.clone());
        let is_new = before.is_none();
        let before = before.unwrap_or_default();
        if is_new {
            tracing::info!(group = self.id, member = %update.id, "member joins");
        }
        let epoch_before = self.epoch;
        let preferred = |group: &Self| group.effective_assignor(&cx.config);
        // Counting the members' preferences is only needed if this one changes its own.
        let assignor_before = (before.assignor != update.info.assignor).then(|| preferred(self));
        if is_new || before != update.info {
            changes.make(self, Change::MemberInfo(update.id.clone(), Some(update.info.clone())));
        }
        let assignor_changed = assignor_before.is_some_and(|assignor| assignor != preferred(self));
        let names_changed = before.topics != update.info.topics;
        let regex_changed = before.regex != update.info.regex;
        if regex_changed && !before.regex.is_empty() && !self.uses_regex(&before.regex) {
            changes.make(self, Change::Regex(before.regex, None));
        }
        let resolved = self.resolve_regexes(cluster, changes, cx, now);
        self.maybe_bump_epoch(names_changed || regex_changed || resolved || assignor_changed, cluster, changes, cx);
        if self.epoch != epoch_before {
            cx.report_rebalance(RebalanceEvent {
                group: self.id.clone(),
                generation: epoch_before,
                member: update.id.clone(),
                client: update.info.client.clone(),
                poll_interval_ms: update.info.rebalance_timeout_ms.into(),
                cause: match (is_new, names_changed || regex_changed) {
                    (true, _) => "joined",
                    (false, true) => "changed its subscription",
                    _ if assignor_changed => "changed the group's assignor",
                    _ => "sent the first heartbeat after the subscribed topics changed",
                },
            });
        }
        self.maybe_assign(cluster, changes, cx, now);
        let step = ReconcileStep {
            group: self,
            member_id: &update.id,
            target_epoch: self.assignment_epoch,
            target: self.target.get(&update.id).unwrap_or(&NO_PARTITIONS),
            subscription_changed: names_changed || regex_changed,
            owned: update.owned.as_ref(),
            cluster,
            share_partitions: cx.config.planted.share_partitions,
        };
        if let Some(mut next) = step.next() {
            // A member that has missed one response can miss this one too.
            if update.epoch > 0 {
                next.previous_epoch = next.previous_epoch.min(update.epoch);
            }
            changes.make(self, Change::CurrentAssignment(update.id.clone(), Some(next)));
            set_revoke_timer(self, &update.id, now);
        }
    }

    /// Bumps the group epoch if `bump` is set or the metadata of the subscribed topics has changed.
    fn maybe_bump_epoch(&mut self, bump: bool, cluster: &dyn ClusterView, changes: &mut Changes, cx: &Context) {
        if !bump && self.checked_topics_version == Some(cx.topics_version) {
            return;
        }
        let hash = self.current_metadata_hash(cluster);
        if bump || hash != self.metadata_hash {
            let epoch = self.epoch.saturating_add(1);
            tracing::info!(group = self.id, epoch, "group epoch is bumped");
            changes.make(self, Change::Group(Some((epoch, hash))));
        }
        self.checked_topics_version = Some(cx.topics_version);
        if self.has_old_metadata {
            changes.make(self, Change::OldMetadata(false));
        }
    }

    fn effective_assignor(&self, config: &GroupConfig) -> Assignor {
        self.preferred_assignor().and_then(Assignor::from_name).unwrap_or(config.default_assignor())
    }

    /// Whether `consumer.assignment.interval.ms` has yet to pass since the last assignment.
    pub(super) fn delays_assignment(&self, cluster: &dyn ClusterView, now: Now) -> bool {
        let age_ms = now.wall_ms.saturating_sub(self.assigned_at_ms);
        self.assigned_at_ms != 0 && (0..cluster.group_settings(&self.id).assignment_interval_ms).contains(&age_ms)
    }

    fn maybe_assign(&mut self, cluster: &dyn ClusterView, changes: &mut Changes, cx: &Context, now: Now) {
        if self.assignment_epoch >= self.epoch || self.delays_assignment(cluster, now) {
            return;
        }
        let count_of = |topic: &str| usize::try_from(cluster.partition_count(cluster.topic_id(topic)?)?).ok();
        if !cx.sender.may_assign
            && self.subscribed_topics().into_iter().filter_map(count_of).sum::<usize>() > self.partition_count
        {
            return;
        }
        let assignor = self.effective_assignor(&cx.config);
        let subscriptions = Subscriptions::of(self, assignor, cluster);
        let members = self.members.iter().enumerate().map(|(at, (id, member))| MemberSpec {
            id,
            instance: member.info.instance.as_deref(),
            topics: subscriptions.topics_of(at),
            assigned: self.target.get(id).unwrap_or(&NO_PARTITIONS),
        });
        let assigned = assignor.assign(&Vec::from_iter(members), &subscriptions.counts);
        for (id, target) in assigned {
            if self.target.get(&id) != Some(&target) {
                changes.make(self, Change::Target(id, Some(target)));
            }
        }
        self.count_partitions();
        let epoch = self.epoch;
        changes.make(self, Change::Assignment(Some((epoch, now.wall_ms))));
        tracing::info!(
            group = self.id,
            epoch,
            members = self.members.len(),
            assignor = assignor.name(),
            "partitions are assigned"
        );
    }
}

/// Returns the request's member id, or a new one if a version 0 client sent none.
fn member_id(request: &ConsumerGroupHeartbeatRequest<'_>, cx: &mut Context) -> String {
    if request.member_id.is_empty() { cx.random_id().to_string() } else { request.member_id.clone().into_owned() }
}

pub(crate) static NO_PARTITIONS: Partitions = Partitions::new();

/// A member that has missed responses may send the epoch that it had before them, provided that it reports only partitions that
/// the group counts as its own.
// DIFFERS: A member of a consumer group can miss any number of responses in a row. Kafka fences it after the second one that changes
// its assignment.
fn check_epoch(current: &CurrentAssignment, epoch: i32, owned: Option<&Partitions>) -> Result<(), Refusal> {
    let known = current.epoch;
    if epoch == 0 || epoch == known {
        return Ok(());
    }
    let is_subset = owned.is_some_and(|owned| {
        owned.iter().all(|(topic, partitions)| partitions.iter().all(|p| current.epoch_of(*topic, *p).is_some()))
    });
    if (current.previous_epoch.max(1)..known).contains(&epoch) && is_subset {
        return Ok(());
    }
    let side = if epoch > known { "greater" } else { "smaller" };
    let message = format!(
        "The consumer group member has a {side} member epoch ({epoch}) than the one known by the group coordinator \
         ({known}). The member must abandon all its partitions and rejoin."
    );
    refuse(ErrorCode::FencedMemberEpoch, message)
}

/// Fields that the heartbeat omits keep their values.
fn updated(mut info: MemberInfo, request: &ConsumerGroupHeartbeatRequest<'_>, client: ClientInfo) -> MemberInfo {
    let text = |text: &protocol::wire::Str<'_>| text.clone().into_owned();
    if let Some(instance) = &request.instance_id {
        info.instance = Some(text(instance));
    }
    if let Some(rack) = &request.rack_id {
        info.rack = Some(text(rack));
    }
    if request.rebalance_timeout_ms != -1 {
        info.rebalance_timeout_ms = request.rebalance_timeout_ms;
    }
    if let Some(assignor) = &request.server_assignor {
        info.assignor = Some(text(assignor));
    }
    if let Some(names) = &request.subscribed_topic_names {
        info.topics = names.iter().map(text).collect();
    }
    if let Some(regex) = &request.subscribed_topic_regex {
        info.regex = text(regex);
    }
    info.client = client;
    info.classic = None;
    info
}

/// Moves a static member's state to the new id under which it has returned.
fn replace_member(group: &mut ConsumerGroup, old: &str, new: &str, changes: &mut Changes) {
    let Some(member) = group.members.get(old).cloned() else { return };
    let target = group.target.get(old).cloned().unwrap_or_default();
    tracing::info!(group = group.id, member = new, "static member is back");
    changes.drop_member(group, old);
    changes.make(group, Change::MemberInfo(new.to_owned(), Some(member.info)));
    changes.make(group, Change::Target(new.to_owned(), Some(target)));
    let current = CurrentAssignment { epoch: 0, previous_epoch: 0, ..member.current };
    changes.make(group, Change::CurrentAssignment(new.to_owned(), Some(current)));
}

/// A member must revoke partitions within its rebalance timeout. Classic members use the join deadline instead.
fn set_revoke_timer(group: &mut ConsumerGroup, id: &str, now: Now) {
    let Some(member) = group.members.get_mut(id).filter(|member| member.info.classic.is_none()) else { return };
    let until_ms = now.mono_ms + i64::from(member.info.rebalance_timeout_ms.max(0));
    let waits = member.current.state == MemberState::UnrevokedPartitions;
    member.revoke_until = waits.then_some((until_ms, member.current.epoch));
}

fn assignment(owned: &OwnedPartitions) -> Assignment {
    let topic = |(topic, partitions): (&Uuid, &SmallMap<i32, i32>)| TopicPartitions {
        topic_id: *topic,
        partitions: partitions.keys().copied().collect(),
        ..Default::default()
    };
    Assignment { topic_partitions: owned.iter().map(topic).collect(), ..Default::default() }
}

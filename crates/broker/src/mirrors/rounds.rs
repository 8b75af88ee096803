//! The periodic copy of everything but records. A round copies the ACLs and then the topics, and the groups beside them.

use std::collections::BTreeMap;
use std::task::Poll;

use coordinator::OFFSETS_TOPIC;
use metadata::MetadataImage;
use metadata::mirror::{MirrorReport, SyncLayout};
use protocol::NodeId;

use super::acls::AclSync;
use super::groups::GroupSync;
use super::requests::Context;
use super::source::Source;
use super::topics::TopicSync;
use crate::world::World;

/// An operator waits for the round, so one that has failed is repeated after this time, and this often.
const HURRY_MS: i64 = 100;
const HURRIED_ROUNDS: u32 = 10;
/// Elections make single rounds fail, so a problem is reported once it has lasted this long.
const PATIENCE_MS: i64 = 2_000;
const RENEWAL_MS: i64 = 3_600_000;

/// The progress of one part of a round. An error says why it has not copied everything.
pub(super) type Progress = Poll<Result<(), String>>;

/// The problems and the blocked groups of one round.
#[derive(Default)]
pub(super) struct Findings {
    problems: Vec<String>,
    pub topic_problems: BTreeMap<String, String>,
    pub active_groups: BTreeMap<String, Vec<String>>,
    /// Some of the groups whose offsets this cluster refuses, with the errors. Reports omit them, because their readers may not see groups.
    pub refused_groups: BTreeMap<String, String>,
}

struct Round {
    topics: Option<TopicSync>,
    acls: Option<AclSync>,
    groups: Option<GroupSync>,
    findings: Findings,
}

#[derive(Default)]
pub(super) struct Rounds {
    /// The start of the current round, which first waits for the source's metadata.
    began_ms: Option<i64>,
    round: Option<Round>,
    ended_ms: Option<i64>,
    count: usize,
    /// No round has written the unchanged offsets since this time.
    renewed_ms: Option<i64>,
    hurried_rounds: u32,
    /// The start of the last round without a problem, and of the first one after it.
    complete_ms: Option<i64>,
    failing_since_ms: Option<i64>,
    /// The layouts at the start of the last round, and of the last one without a problem.
    layout: Option<SyncLayout>,
    complete_layout: Option<SyncLayout>,
    findings: Findings,
}

fn layout_of(image: &MetadataImage) -> SyncLayout {
    let first = image.brokers.values().find(|broker| broker.is_active());
    let shards = image.topic(OFFSETS_TOPIC).into_iter().flat_map(|topic| topic.partitions.values());
    SyncLayout {
        first_broker: first.map_or(NodeId::NONE, |broker| broker.id),
        coordinator_epochs: shards.map(|shard| i64::from(shard.leader_epoch.0) + 1).sum(),
    }
}

impl Rounds {
    /// The next round begins at once and looks at the settings of all topics. No earlier round counts any more.
    pub fn hurry(&mut self) {
        (self.began_ms, self.round, self.ended_ms, self.hurried_rounds) = (None, None, None, HURRIED_ROUNDS);
        (self.complete_ms, self.complete_layout) = (None, None);
    }

    pub fn add_to(&self, report: &mut MirrorReport, world: &World<'_>) {
        report.sync_age_ms = self.complete_ms.map(|ms| world.now.mono_ms - ms);
        report.sync_layout = self.complete_layout.filter(|layout| *layout == layout_of(world.image));
        report.problems.extend_from_slice(&self.findings.problems);
        report.topic_problems.clone_from(&self.findings.topic_problems);
        report.active_groups.clone_from(&self.findings.active_groups);
    }

    fn next_ms(&self, cx: &Context<'_>) -> i64 {
        let is_urgent = self.hurried_rounds > 0 || self.layout != Some(layout_of(cx.world.image));
        let pause_ms = if is_urgent { HURRY_MS } else { cx.settings.refresh_interval_ms };
        self.ended_ms.map_or(i64::MIN, |ms| ms + pause_ms)
    }

    /// Returns when to look again, unless a response comes first.
    pub fn drive(&mut self, source: &mut Source, cx: &mut Context<'_>) -> i64 {
        if self.began_ms.is_none() && cx.now_ms() < self.next_ms(cx) {
            return self.next_ms(cx);
        }
        let began_ms = *self.began_ms.get_or_insert(cx.now_ms());
        if self.round.is_none() {
            self.round = self.begin(began_ms, source, cx);
        }
        let Some(Round { topics, acls, groups, findings }) = &mut self.round else { return i64::MAX };
        let problems = [
            advance(acls, "ACLs", |sync| sync.poll(cx)),
            // A new copy's denials come before its records.
            advance(topics, "topics", |sync| {
                if acls.is_some() { Poll::Pending } else { sync.poll(&self.findings, findings, cx) }
            }),
            advance(groups, "groups' offsets", |sync| sync.poll(findings, cx)),
        ];
        findings.problems.extend(problems.into_iter().flatten());
        let due_ms = groups.as_ref().map_or(i64::MAX, GroupSync::next_deadline);
        let is_over = |round: &mut Round| round.topics.is_none() && round.acls.is_none() && round.groups.is_none();
        let Some(round) = self.round.take_if(is_over) else { return due_ms };
        self.end(began_ms, round.findings, cx);
        self.next_ms(cx)
    }

    fn begin(&mut self, began_ms: i64, source: &mut Source, cx: &mut Context<'_>) -> Option<Round> {
        let (target, metadata) = (source.any_broker(), source.metadata_since(began_ms)?);
        let layout = layout_of(cx.world.image);
        if self.layout.replace(layout).is_some_and(|previous| previous != layout) {
            self.hurried_rounds = HURRIED_ROUNDS;
        }
        let is_first = layout.first_broker == cx.world.config.node_id;
        // After an outage, the cleaner must not meet the backlog with outdated settings.
        let is_routine = self.hurried_rounds == 0 && self.count > 0 && cx.now_ms() - began_ms < PATIENCE_MS;
        let turn = is_routine.then_some(self.count);
        let retention_ms = i64::from(cx.world.config.offsets_retention_minutes) * 60_000;
        let renews = cx.now_ms() - *self.renewed_ms.get_or_insert(began_ms) > RENEWAL_MS.min(retention_ms / 10);
        self.renewed_ms.take_if(|_| renews);
        Some(Round {
            topics: is_first.then(|| TopicSync::begin(target.clone(), turn, cx)),
            acls: (is_first && !cx.settings.acls.is_empty()).then(|| AclSync::begin(target, cx)),
            groups: (!cx.settings.groups.is_empty()).then(|| GroupSync::begin(metadata, renews, cx)),
            findings: Findings::default(),
        })
    }

    fn end(&mut self, began_ms: i64, mut findings: Findings, cx: &Context<'_>) {
        (self.began_ms, self.ended_ms, self.count) = (None, Some(cx.now_ms()), self.count + 1);
        self.hurried_rounds = self.hurried_rounds.saturating_sub(1);
        if findings.problems.is_empty() {
            (self.complete_ms, self.failing_since_ms, self.hurried_rounds) = (Some(began_ms), None, 0);
            self.complete_layout = self.layout;
        } else if cx.now_ms() - *self.failing_since_ms.get_or_insert(began_ms) < PATIENCE_MS {
            findings.problems.clear();
            findings.refused_groups.clear();
        }
        for why in findings.problems.iter().filter(|why| !self.findings.problems.contains(why)) {
            tracing::warn!(mirror = cx.mirror, why, "the mirror is incomplete");
        }
        for (topic, why) in
            findings.topic_problems.iter().filter(|(topic, _)| !self.findings.topic_problems.contains_key(*topic))
        {
            tracing::warn!(mirror = cx.mirror, topic, why, "the mirror cannot create or update a topic");
        }
        for (group, why) in
            findings.refused_groups.iter().filter(|(group, _)| !self.findings.refused_groups.contains_key(*group))
        {
            tracing::warn!(
                mirror = cx.mirror,
                group,
                why,
                "this cluster refuses a group's offsets; see docs/mirroring.md#limits"
            );
        }
        self.findings = findings;
    }
}

/// Polls a part that is still running, and returns its problem if it has ended with one.
fn advance<T>(part: &mut Option<T>, subject: &str, poll: impl FnOnce(&mut T) -> Progress) -> Option<String> {
    let Poll::Ready(result) = poll(part.as_mut()?) else { return None };
    *part = None;
    result.err().map(|why| format!("the {subject} are not up to date: {why}"))
}

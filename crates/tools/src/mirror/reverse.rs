//! Turns a former source into the mirror of the cluster that has taken over. A switchover and a failback both end this way.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::mirror::settings::*;
use metadata::mirror::{Action, Cut, MirrorReport, PartitionState, Query, ReversedTopic, try_filter};
use protocol::error::ErrorCode;
use security::acl::{AclFilter, Permission};

use super::output::{listed, warn};
use super::settings::{self, Values};
use super::wait::poll;
use super::{Cluster, require_state};
use crate::terminal::Terminal;

const REPORT_TIME: Duration = Duration::from_secs(30);
const SELECTION: [&str; 6] =
    [TOPICS_INCLUDE, TOPICS_EXCLUDE, GROUPS_INCLUDE, GROUPS_EXCLUDE, ACLS_INCLUDE, ACLS_EXCLUDE];

pub struct Reversal {
    /// The settings from the user, with the address and the id of the new source.
    pub given: Values,
    /// The old source's mirror of that name, which may be empty.
    pub existing: MirrorReport,
    /// The forward mirror ends, so the reverse one takes over its selection.
    pub is_whole: bool,
}

impl Reversal {
    fn extends_running_mirror(&self) -> bool {
        self.existing.is_running && self.existing.setting(TOPICS_REVERSED).is_none()
    }

    /// Returns the settings that the reverse mirror gets for the topics of `forward`.
    pub fn settings(&self, forward: &MirrorReport) -> Values {
        let mut values = settings::stored(if self.extends_running_mirror() { &self.existing } else { forward });
        values.retain(|key, _| SELECTION.contains(&key.as_str()));
        if !self.extends_running_mirror() && !self.is_whole {
            let mut names = Vec::from_iter(forward.topics.keys().map(|name| name.replace('.', r"\."))).join(",");
            if self.existing.is_running {
                names = settings::extended(&self.existing, TOPICS_REVERSED, &names);
            }
            values.insert(TOPICS_REVERSED.to_owned(), names);
        }
        values.extend(self.given.clone());
        // Each cluster keeps the settings that were its own, or the old source would get the copy's retention.
        let lists = [&self.existing, forward].map(|mirror| mirror.setting(PROPERTIES_EXCLUDE));
        for list in lists.into_iter().flatten() {
            let keys = values.entry(PROPERTIES_EXCLUDE.to_owned()).or_default();
            *keys = settings::merged(keys, list);
        }
        values
    }

    /// Warns unless the reverse mirror selects what the forward one did.
    pub fn warn_if_partial(&self, forward: &MirrorReport, terminal: &mut Terminal<'_>) {
        let values = self.settings(forward);
        if self.extends_running_mirror()
            && SELECTION.iter().any(|key| self.existing.setting(key) != forward.setting(key))
        {
            warn(
                terminal,
                "the old source's mirror was running already, and keeps its own selection of new topics, groups and ACLs",
            );
        } else if values.contains_key(TOPICS_REVERSED) {
            let acls =
                if values.contains_key(ACLS_INCLUDE) { ". Until then, change ACLs in both clusters" } else { "" };
            warn(
                terminal,
                format_args!(
                    "the reverse mirror copies no new topics until the whole mirror has changed its direction{acls}"
                ),
            );
        }
    }

    /// Returns the command that starts the reverse mirror.
    pub fn action(&self, forward: &MirrorReport, has_authorizer: bool) -> Result<Action, String> {
        let mut values = self.settings(forward);
        values.retain(|key, _| key != ACLS_INCLUDE || has_authorizer);
        MirrorSettings::validate(&values).map_err(|why| format!("the reverse mirror is invalid: {why}"))?;
        if self.existing.settings.is_empty() {
            return Ok(Action::Create(values));
        }
        let removed = SELECTION.into_iter().chain([STOPPED, TOPICS_REVERSED]).map(|key| (key.to_owned(), None));
        Ok(Action::Alter(removed.chain(settings::changes(&self.existing, &values)).collect()))
    }

    /// Finds the obstacles while nothing has changed yet.
    pub fn check(&self, old: &mut Cluster, forward: &MirrorReport) -> Result<(), String> {
        if let Some(id) = self.existing.setting(SOURCE_CLUSTER_ID).filter(|id| *id != self.given[SOURCE_CLUSTER_ID]) {
            return Err(format!("the cluster {} has a mirror {} of another cluster, {id}", old.id, old.name));
        }
        let names = Vec::from_iter(old.topics()?.into_keys().filter(|name| forward.topics.contains_key(name)));
        let tiered = old.topics_with(&names, "remote.storage.enable", "true")?;
        if !tiered.is_empty() {
            return Err(format!(
                "these topics are tiered on the source, so they cannot become copies: {}. Deleting such a topic there lets it be copied again, so first save any records that only it has",
                listed(tiered)
            ));
        }
        self.action(forward, true).map(drop)
    }

    /// The topics of `forward` are stopped. On the old source they are fenced, missing or reversed already.
    pub fn apply(&self, old: &mut Cluster, forward: &MirrorReport) -> Result<(), String> {
        let acls = forward.setting(ACLS_INCLUDE).map(|_| old.client.describe_acls(&AclFilter::ALL));
        let has_authorizer = acls.and_then(|acls| acls.err()?.code()) != Some(ErrorCode::SecurityDisabled);
        old.send(self.action(forward, has_authorizer)?)?;
        let existing = old.topics()?;
        let fenced = poll(REPORT_TIME, || {
            let report = old.report()?;
            let mut topics = report.topics.iter().filter(|(name, t)| t.is_fenced && forward.topics.contains_key(*name));
            topics.try_for_each(|(name, topic)| require_state(name, topic, PartitionState::Fenced))?;
            Ok(report)
        })?;
        let topics = forward.topics.iter().filter(|(name, _)| existing.contains_key(*name)).map(|(name, topic)| {
            let deleted_end = |number| Some(fenced.topics.get(name)?.partitions.get(number)?.deleted_end);
            let cuts = topic
                .cuts
                .iter()
                .map(|(n, cut)| (*n, Cut { deleted_end: deleted_end(n).unwrap_or_default(), ..cut.clone() }));
            ReversedTopic { id: existing[name].id, source_id: topic.id, cuts: cuts.collect() }
        });
        old.send(Action::Reverse(topics.collect()))
    }
}

/// The reverse mirror would bring back a grant that was revoked on the old source, but not in its copy.
pub fn check_grants(old: &mut Cluster, new: &mut Cluster, settings: &MirrorSettings) -> Result<(), String> {
    if settings.acls.is_empty() || settings.is_partial() {
        return Ok(());
    }
    let ours = match old.client.describe_acls(&AclFilter::ALL) {
        Err(error) if error.code() == Some(ErrorCode::SecurityDisabled) => return Ok(()),
        result => BTreeSet::from_iter(result.map_err(|error| format!("the ACLs cannot be read: {error}"))?),
    };
    let copied =
        new.query(Query { with_acls: true, ..Query::default() })?.mirrors.into_values().flat_map(|m| m.copied_acls);
    let revoked = copied.filter(|acl| acl.permission == Permission::Allow as i8 && !ours.contains(acl));
    match listed(try_filter(revoked, |acl| settings.selects_acl(acl))?) {
        revoked if revoked.is_empty() => Ok(()),
        revoked => Err(format!(
            "the reverse mirror would bring back grants that the old source has revoked: {revoked}. Remove them from the cluster that takes over, or add them to the old source again"
        )),
    }
}

/// Waits until the old source follows the topics of `forward`.
pub fn await_mirroring(old: &mut Cluster, forward: &MirrorReport, timeout: Duration) -> Result<(), String> {
    poll(timeout, || {
        let mirror = old.mirror()?;
        let mut topics = mirror.topics.iter().filter(|(name, _)| forward.topics.contains_key(*name));
        let result = topics.try_for_each(|(name, topic)| {
            require_state(name, topic, PartitionState::Mirroring)?;
            // The source has confirmed the log by now, but its first records can still stop the partition.
            let mut behind = topic.partitions.iter().filter(|(_, p)| p.lag() != Some(0));
            match behind.find(|(number, p)| topic.cuts.get(number).is_some_and(|cut| p.log_end <= cut.offset)) {
                Some((number, _)) => Err(format!("{name}-{number} has not passed the cut")),
                None => Ok(()),
            }
        });
        result.map_err(|why| mirror.problems.first().cloned().unwrap_or(why))
    })
    .map_err(|why| format!("the old source has the mirror {}, but does not copy yet: {why}", old.name))
}

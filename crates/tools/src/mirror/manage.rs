//! The commands that change a mirror without changing its direction.

use std::time::Duration;

use metadata::mirror::settings::*;
use metadata::mirror::{Action, MirrorReport, PartitionState, TopicState};

use super::output::{listed, print_problems, warn};
use super::settings::{self, Values};
use super::wait::{Interrupt, poll};
use super::{Cluster, Scope, is_copy};
use crate::argparse::Parsed;
use crate::moves::counted;
use crate::terminal::Terminal;

/// A command waits this long for each effect of its change.
const SETTLE_TIME: Duration = Duration::from_secs(5);
const FLAGS: [(&str, &str); 5] = [
    ("from", BOOTSTRAP_SERVERS),
    ("topics", TOPICS_INCLUDE),
    ("exclude", TOPICS_EXCLUDE),
    ("groups", GROUPS_INCLUDE),
    ("acls", ACLS_INCLUDE),
];

/// `--exclude` adds to the default, so that it does not select other products' internal topics.
fn read_settings(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<Values, String> {
    let mut values = settings::read(parsed, "mirror-config", &FLAGS, terminal)?;
    let excluded = parsed.get("exclude").map(|more| settings::extended(&MirrorReport::default(), TOPICS_EXCLUDE, more));
    values.extend(excluded.map(|patterns| (TOPICS_EXCLUDE.to_owned(), patterns)));
    Ok(values)
}

/// In the flag form a mirror without a selection copies nothing until `--start`.
pub fn create(
    cluster: &mut Cluster,
    parsed: &Parsed,
    is_flag_form: bool,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let mut values = read_settings(parsed, terminal)?;
    if is_flag_form {
        values.entry(TOPICS_INCLUDE.to_owned()).or_default();
    }
    let is_new = cluster.report()?.settings.is_empty();
    if let Some(mut source) = settings::probe(&cluster.name, &values, terminal)? {
        values.insert(SOURCE_CLUSTER_ID.to_owned(), source.id.clone());
        settings::check_loop(cluster, &mut source, &values)?;
    }
    cluster.send(Action::Create(values.clone()))?;
    let verb = if is_new { "Created" } else { "This cluster already has" };
    terminal.row(format_args!("{verb} the mirror {} of the cluster {}.", cluster.name, values[SOURCE_CLUSTER_ID]));
    print_outcome(cluster, terminal)
}

pub fn alter(cluster: &mut Cluster, parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let (mirror, mut values) = (cluster.mirror()?, read_settings(parsed, terminal)?);
    if parsed.command == "start" {
        if !mirror.is_running {
            return Err(format!("the mirror {} is stopped; create another one", cluster.name));
        }
        for (flag, key) in FLAGS {
            values.extend(parsed.get(flag).map(|more| (key.to_owned(), settings::extended(&mirror, key, more))));
        }
    }
    let mut changes = settings::changes(&mirror, &values);
    for key in parsed.all("delete-config") {
        if !is_known_key(key) || key == STOPPED {
            return Err(format!("{key} is not a setting of a mirror"));
        }
        changes.insert(key.clone(), None);
    }
    if changes.is_empty() {
        return Err("no setting was given".to_owned());
    }
    cluster.send(Action::Alter(changes))?;
    terminal.row(format_args!("Changed the mirror {}.", cluster.name));
    if mirror.is_running { print_outcome(cluster, terminal) } else { Ok(()) }
}

/// Prints what the brokers make of new settings within a few seconds.
fn print_outcome(cluster: &mut Cluster, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let round = cluster.await_metadata().and_then(|()| cluster.await_round(SETTLE_TIME, &Interrupt::default()));
    let _ = round.as_ref().map(|_| cluster.await_metadata());
    let mirror = settle(cluster, |mirror| {
        round.is_err() || mirror.partitions().all(|(.., p)| p.state > PartitionState::Connecting || p.problem.is_some())
    })?;
    let copies = Vec::from_iter(mirror.topics.iter().filter(|(_, topic)| is_copy(topic)).map(|(name, _)| name));
    match copies.len() {
        0 if mirror.setting(TOPICS_INCLUDE) == Some("") => terminal.row("It selects no topic; --start adds some."),
        0 => terminal.row("It copies no topic yet."),
        count => terminal.row(format_args!("It copies {}: {}.", counted(count, "topic"), listed(copies))),
    }
    if let Some(names) = mirror.setting(TOPICS_REVERSED) {
        warn(
            terminal,
            format_args!(
                "{TOPICS_REVERSED} limits the selection to {names:.200}, and keeps new ACLs from being copied"
            ),
        );
    }
    round.err().filter(|_| mirror.problems.is_empty()).into_iter().for_each(|why| warn(terminal, why));
    print_problems(&cluster.name, &mirror, terminal);
    Ok(())
}

/// Returns the first report that satisfies `is_settled`, or a later one that does not.
fn settle(cluster: &mut Cluster, is_settled: impl Fn(&MirrorReport) -> bool) -> Result<MirrorReport, String> {
    poll(SETTLE_TIME, || Some(cluster.report()?).filter(&is_settled).ok_or(String::new())).or_else(|_| cluster.report())
}

pub fn set_state(
    cluster: &mut Cluster,
    scope: &Scope,
    state: TopicState,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let (mut mirror, pauses) = (scope.select(cluster.mirror()?)?, state == TopicState::Paused);
    mirror.topics.retain(|_, topic| is_copy(topic));
    let count = mirror.topics.len() + if scope.is_whole() { mirror.hidden_topics.max(0) as usize } else { 0 };
    if count == 0 {
        return Err("no selected topic is a read-only copy".to_owned());
    }
    cluster.send(if pauses { Action::Pause(scope.ids(&mirror)) } else { Action::Resume(scope.ids(&mirror)) })?;
    terminal.row(format_args!("{} {}.", if pauses { "Paused" } else { "Resumed" }, counted(count, "topic")));
    let is_done = |state| state != PartitionState::Unknown && (state == PartitionState::Paused) == pauses;
    settle(cluster, |now| now.partitions().all(|(name, _, p)| !mirror.topics.contains_key(name) || is_done(p.state)))?;
    Ok(())
}

pub fn delete(cluster: &mut Cluster, terminal: &mut Terminal<'_>) -> Result<(), String> {
    cluster.mirror()?;
    cluster.send(Action::Delete)?;
    terminal.row(format_args!(
        "Deleted the mirror {}. Its topics and ACLs stay, and the old source can no longer fail back.",
        cluster.name
    ));
    settle(cluster, |mirror| mirror.settings.is_empty()).map(drop)
}

/// Runs against a source whose destination is gone.
pub fn unfence(cluster: &mut Cluster, scope: &Scope, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let mut mirror = cluster.report()?;
    super::require_visible(&mirror)?;
    mirror.topics.retain(|name, topic| topic.is_fenced && scope.contains(name));
    let destination =
        &mirror.topics.values().next().ok_or("no selected topic of this cluster is fenced")?.fence_destination;
    cluster.send(Action::Unfence(mirror.topics.values().map(|t| (t.id, t.fence_destination.clone())).collect()))?;
    terminal.row(format_args!("This cluster accepts writes to {} again.", counted(mirror.topics.len(), "topic")));
    warn(
        terminal,
        format_args!("the cluster {destination} may have taken over already, so keep the clients away from it"),
    );
    cluster.await_metadata()
}

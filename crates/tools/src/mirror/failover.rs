//! Makes copies writable without their source.

use std::time::Duration;

use metadata::mirror::{Action, Cut, MirrorReport, PartitionState, TopicReport};

use super::groups::GroupOffsets;
use super::output::{grouped, listed, or_unknown, warn};
use super::wait::poll;
use super::{Cluster, Scope, is_copy, require_state, require_visible};
use crate::lag::print_table;
use crate::moves::counted;
use crate::terminal::Terminal;

pub fn run(cluster: &mut Cluster, scope: &Scope, timeout: Duration, terminal: &mut Terminal<'_>) -> Result<(), String> {
    scope.select(cluster.mirror()?)?;
    // The offsets are read before the high watermarks, because both may still rise.
    let groups = GroupOffsets::read(&mut cluster.client, terminal);
    let mirror = scope.select(cluster.mirror()?)?;
    let known =
        mirror.partitions().filter(|(name, _, p)| is_copy(&mirror.topics[*name]) && p.state != PartitionState::Unknown);
    let ends = known.map(|(name, number, p)| ((name.to_owned(), number), p.high_watermark.0)).collect();
    groups.lower(&mut cluster.client, &ends, false, terminal).unwrap_or_else(|why| warn(terminal, why));
    cluster.send(Action::Stop(scope.ids(&mirror)))?;
    let result = await_stop(cluster, scope, &mirror, timeout);
    let stopped = result.clone().or_else(|_| cluster.mirror().map(|mirror| scope.narrow(mirror)))?;
    print_cuts(&stopped, terminal);
    warn_of_gaps(&mirror, terminal);
    warn_of_compaction(cluster, &mirror, &stopped, terminal);
    require_visible(&stopped).unwrap_or_else(|why| warn(terminal, format_args!("{why}, so they are not shown")));
    result.map_err(|why| format!("the failover goes on, but {why}. Run the command again to see its result"))?;
    let writable = stopped.topics.values().filter(|topic| !topic.is_fenced).count();
    terminal.row(format_args!("Failed over: this cluster accepts writes to {}.", counted(writable, "topic")));
    Ok(())
}

/// Waits for the effect of a Stop for the topics of `before`, and returns their report.
pub fn await_stop(
    cluster: &mut Cluster,
    scope: &Scope,
    before: &MirrorReport,
    timeout: Duration,
) -> Result<MirrorReport, String> {
    poll(timeout, || {
        let mut mirror = scope.narrow(cluster.mirror()?);
        mirror.topics.retain(|name, _| scope.is_whole() || before.topics.contains_key(name));
        mirror.topics.iter().try_for_each(|(name, topic)| require_stopped(name, topic))?;
        if scope.is_whole() && mirror.is_running { Err("the mirror still runs".to_owned()) } else { Ok(mirror) }
    })
}

pub fn require_stopped(name: &str, topic: &TopicReport) -> Result<(), String> {
    require_state(name, topic, if topic.is_fenced { PartitionState::Fenced } else { PartitionState::Stopped })?;
    match is_copy(topic) || topic.cuts.values().any(|cut| !cut.is_complete) {
        true => Err(format!("{name} is not writable yet")),
        false => Ok(()),
    }
}

pub fn cuts(mirror: &MirrorReport) -> impl Iterator<Item = (&String, i32, &Cut)> {
    mirror.topics.iter().flat_map(|(name, topic)| topic.cuts.iter().map(move |(number, cut)| (name, *number, cut)))
}

fn lag(cut: &Cut) -> Option<i64> {
    (cut.offset.is_known() && cut.source_end.is_known()).then(|| cut.source_end.saturating_since(cut.offset).max(0))
}

fn print_cuts(mirror: &MirrorReport, terminal: &mut Terminal<'_>) {
    let rows = cuts(mirror).map(|(name, number, cut)| {
        let [offset, end] = [cut.offset, cut.source_end].map(|offset| or_unknown(offset.is_known().then_some(offset)));
        let aborted = or_unknown(cut.offset.is_known().then_some(cut.aborted_count));
        vec![name.clone(), number.to_string(), offset, end, or_unknown(lag(cut)), aborted]
    });
    print_table(&["TOPIC", "PARTITION", "CUT", "LAST-SOURCE-OFFSET", "LAST-LAG", "ABORTED"], rows, terminal);
    for (name, number, cut) in cuts(mirror) {
        for open in &cut.aborted {
            let (id, offset) = (open.producer_id, open.first_offset);
            terminal.row(format_args!(
                "Aborted the transaction of producer {id} in {name}-{number} from offset {offset} on."
            ));
        }
    }
    terminal.row("The source may have accepted more records after its last answer.");
}

fn is_halted(topic: &TopicReport) -> bool {
    topic.partitions.values().any(|p| matches!(p.state, PartitionState::Paused | PartitionState::Failed))
}

/// A stopped mirror reports no problems, so this is the last chance to name them.
fn warn_of_gaps(before: &MirrorReport, terminal: &mut Terminal<'_>) {
    if !before.topics.values().any(is_copy) {
        return;
    }
    match before.sync_age_ms {
        Some(ms) => terminal.row(format_args!(
            "The topics, settings, groups' offsets and any ACLs were last copied {} s ago.",
            ms / 1_000
        )),
        None => {
            warn(terminal, "it is unknown when the topics, settings, groups' offsets and any ACLs were last copied")
        }
    }
    let stale =
        before.active_groups.iter().filter(|(_, topics)| topics.iter().any(|name| before.topics.contains_key(name)));
    let stale = listed(stale.map(|(group, _)| group));
    if !stale.is_empty() {
        warn(
            terminal,
            format_args!("these groups have members here, so they lack the source's later offsets: {stale}"),
        );
    }
    let halted = listed(before.topics.iter().filter(|(_, topic)| is_halted(topic)).map(|(name, _)| name));
    if !halted.is_empty() {
        warn(
            terminal,
            format_args!(
                "these topics were paused or had failed, so their records and groups' offsets are older: {halted}"
            ),
        );
    }
    let failed =
        before.partitions().filter(|(.., p)| p.problem.as_ref().is_some_and(|why| !before.problems.contains(why)));
    let failed = failed.filter_map(|(name, number, p)| Some((format!("{name}-{number}"), p.problem.clone()?)));
    for problem in before.problems.iter().chain(&grouped(failed.chain(before.topic_problems.clone()))) {
        // The remedies behind the semicolon need a running mirror.
        warn(terminal, format_args!("the mirror had this problem: {}", problem.split(';').next().unwrap_or_default()));
    }
}

fn warn_of_compaction(
    cluster: &mut Cluster,
    before: &MirrorReport,
    mirror: &MirrorReport,
    terminal: &mut Terminal<'_>,
) {
    // The last lag of a partition that has stopped copying is out of date.
    let was_halted = |name: &str| before.topics.get(name).is_some_and(is_halted);
    let mut behind = Vec::from_iter(
        cuts(mirror).filter(|(name, _, cut)| lag(cut) != Some(0) || was_halted(name)).map(|(name, ..)| name.clone()),
    );
    behind.dedup();
    match cluster.topics_with(&behind, "cleanup.policy", "compact") {
        Ok(names) if names.is_empty() => {}
        Ok(names) => warn(
            terminal,
            format_args!("these compacted topics may be behind, and can lack whole keys: {}", listed(names)),
        ),
        Err(why) => warn(terminal, why),
    }
}

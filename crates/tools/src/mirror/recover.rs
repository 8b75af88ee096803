//! `zwirn mirror recover`: lets failed partitions go on, and keeps the groups from skipping the records that replace lost ones.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::mirror::{MirrorReport, PartitionState, Query};

use super::groups::{GroupOffsets, Offsets};
use super::output::{grouped, listed, print_problems, warn};
use super::wait::poll;
use super::{Cluster, Scope};
use crate::moves::counted;
use crate::quarantine::lost_entries;
use crate::terminal::Terminal;

pub fn run(cluster: &mut Cluster, scope: &Scope, timeout: Duration, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let before = scope.select(cluster.mirror()?)?;
    let failed = Vec::from_iter(before.partitions().filter(|(.., p)| p.is_recoverable));
    let problems = failed.iter().map(|(name, n, p)| (format!("{name}-{n}"), p.problem.clone().unwrap_or_default()));
    grouped(problems).iter().for_each(|line| terminal.row(format_args!("Recovering {line}")));
    let mut recovers = Vec::from_iter(failed.iter().map(|(name, ..)| before.topics[*name].id));
    recovers.dedup();
    let truncation = Truncation::prepare(cluster, scope, &before, terminal)?;
    cluster.query(Query { recovers, refreshes: true, ..Query::default() })?;
    let (after, recovered) = poll(timeout, || {
        let now = scope.narrow(cluster.mirror()?);
        let mut recovered = failed.len();
        for (name, number, earlier) in &failed {
            let partition = now.topics.get(*name).and_then(|topic| topic.partitions.get(number));
            // Another fault needs another consent.
            if partition.is_some_and(|p| {
                p.state == PartitionState::Failed && p.diverges_at.is_some() != earlier.diverges_at.is_some()
            }) {
                recovered -= 1;
            } else if let Some(p) = partition.filter(|p| p.state != PartitionState::Mirroring) {
                let why = p.problem.as_deref().unwrap_or(p.state.name());
                return Err(format!(
                    "{name}-{number} has not recovered in time: {why}. It may still do so within 60 s, so keep its consumers stopped"
                ));
            }
        }
        Ok((now, recovered))
    })?;
    truncation.map_or(Ok(()), |truncation| truncation.finish(cluster, terminal))?;
    let unknown = after.partitions().filter(|(.., p)| p.state == PartitionState::Unknown);
    let unknown = Vec::from_iter(unknown.map(|(name, number, _)| format!("{name}-{number}")));
    match recovered {
        0 if failed.is_empty() && !unknown.is_empty() => {}
        0 if failed.is_empty() => terminal.row("No partition waits for a recovery."),
        count => terminal.row(format_args!(
            "Recovered {}. `zwirn quarantine list` shows any records that left the logs.",
            counted(count, "partition")
        )),
    }
    print_problems(&cluster.name, &after, terminal);
    match after.partitions().filter(|(.., p)| p.state == PartitionState::Failed).count() {
        0 if unknown.is_empty() => Ok(()),
        0 => {
            Err(format!("these partitions may wait for a recovery, but no leader reports on them: {}", listed(unknown)))
        }
        count => Err(format!("another remedy is needed for {}", counted(count, "partition"))),
    }
}

/// Returns the offsets from which the copies have records that the source has lost.
fn cuts_of(mirror: &MirrorReport) -> Offsets {
    let failed = mirror.partitions().filter(|(.., p)| p.is_recoverable);
    failed.filter_map(|(name, number, p)| Some(((name.to_owned(), number), p.diverges_at?.0))).collect()
}

/// The removal of the records that the source has lost.
struct Truncation {
    cuts: Offsets,
    /// The quarantine's entries before it, by broker and id.
    old_entries: BTreeSet<(i32, i64)>,
}

impl Truncation {
    /// Lowers the groups' offsets to the cuts, if there are any. The brokers must be able to truncate at once, or a consumer could
    /// read beyond the cuts again.
    fn prepare(
        cluster: &mut Cluster,
        scope: &Scope,
        mirror: &MirrorReport,
        terminal: &mut Terminal<'_>,
    ) -> Result<Option<Truncation>, String> {
        let cuts = cuts_of(mirror);
        if cuts.is_empty() {
            return Ok(None);
        }
        let topics = cluster.topics()?;
        for (name, number) in cuts.keys() {
            let partition = topics.get(name).and_then(|topic| topic.partitions.get(number));
            if partition.is_none_or(|partition| partition.isr.len() < partition.replicas.len()) {
                return Err(format!("a replica of {name}-{number} is not in sync. Nothing has changed"));
            }
        }
        let groups = GroupOffsets::read_for_truncation(&mut cluster.client, &cuts);
        let groups = groups.map_err(|why| format!("{why}. Nothing has changed"))?;
        let (entries, _) = lost_entries(cluster.client.with_short_timeouts())?;
        groups
            .lower(&mut cluster.client, &cuts, true, terminal)
            .map_err(|why| format!("{why}. No log was truncated"))?;
        // The consent covers all failed partitions of a topic.
        if cuts_of(&scope.narrow(cluster.mirror()?)) != cuts {
            return Err("the failed partitions have changed meanwhile, so no log was truncated. Run the command again"
                .to_owned());
        }
        Ok(Some(Truncation { cuts, old_entries: entries.iter().map(|entry| (entry.broker, entry.id)).collect() }))
    }

    /// A copy that lacks one of the source's leader epochs truncates in several steps, and reports only the first. Its new entries in
    /// the quarantine show the last.
    fn finish(self, cluster: &mut Cluster, terminal: &mut Terminal<'_>) -> Result<(), String> {
        let (entries, warnings) = lost_entries(cluster.client.with_short_timeouts())?;
        warnings.iter().for_each(|warning| warn(terminal, warning));
        let mut deeper = Offsets::new();
        for entry in entries.into_iter().filter(|entry| !self.old_entries.contains(&(entry.broker, entry.id))) {
            let key = (entry.topic, entry.partition);
            if deeper.get(&key).or(self.cuts.get(&key)).is_some_and(|cut| (0..*cut).contains(&entry.first_offset)) {
                deeper.insert(key, entry.first_offset);
            }
        }
        if deeper.is_empty() {
            return Ok(());
        }
        let groups = GroupOffsets::read_for_truncation(&mut cluster.client, &deeper);
        groups.and_then(|groups| groups.lower(&mut cluster.client, &deeper, true, terminal)).map_err(|why| {
            let cuts = deeper.iter().map(|((name, number), offset)| format!("{name}-{number} at {offset}"));
            format!("{why}. The logs were truncated, so lower the groups' offsets yourself: {}", listed(cuts))
        })
    }
}

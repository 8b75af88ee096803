//! `zwirn mirror recover`: lets failed partitions go on, and keeps the groups from skipping the records that replace lost ones.

use std::time::Duration;

use metadata::mirror::{MirrorReport, PartitionState, Query};

use super::groups::{GroupOffsets, Offsets};
use super::output::{grouped, listed, print_problems};
use super::wait::poll;
use super::{Cluster, Scope};
use crate::moves::counted;
use crate::terminal::Terminal;

pub fn run(cluster: &mut Cluster, scope: &Scope, timeout: Duration, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let before = scope.select(cluster.mirror()?)?;
    let failed = Vec::from_iter(before.partitions().filter(|(.., p)| p.is_recoverable));
    let (mut after, mut outcome) = (before.clone(), "Nothing has changed");
    // A copy that lacks one of the source's leader epochs finds a deeper cut after its truncation. Each cut needs its own consent.
    loop {
        let problems = after.partitions().filter(|(.., p)| p.is_recoverable);
        let problems = problems.map(|(name, n, p)| (format!("{name}-{n}"), p.problem.clone().unwrap_or_default()));
        grouped(problems).iter().for_each(|line| terminal.row(format_args!("Recovering {line}")));
        let cuts = cuts_of(&after);
        if !cuts.is_empty() {
            let groups = check_truncation(cluster, &after, &cuts).map_err(|why| format!("{why}. {outcome}"))?;
            let lowered = groups.lower(&mut cluster.client, &cuts, true, terminal);
            lowered.map_err(|why| format!("{why}. The logs keep these records"))?;
            // The consent covers all failed partitions of a topic.
            if cuts_of(&scope.narrow(cluster.mirror()?)) != cuts {
                return Err("the failed partitions have changed meanwhile. Run the command again".to_owned());
            }
        }
        after = consent(cluster, scope, &after, timeout)?;
        let deeper =
            cuts_of(&after).into_iter().filter(|(key, cut)| cuts.get(key).is_some_and(|earlier| cut < earlier)).count();
        if deeper == 0 || deeper < after.partitions().filter(|(.., p)| p.is_recoverable).count() {
            break;
        }
        outcome = "Run the command again to finish";
    }
    let state_of = |name: &str, number| Some(after.topics.get(name)?.partitions.get(&number)?.state);
    let recovered =
        failed.iter().filter(|(name, number, _)| state_of(name, *number) == Some(PartitionState::Mirroring)).count();
    // A paused or connecting copy has not been compared with the source, which matters if the operator expected a failed one.
    let is_unknown = |state| match state {
        PartitionState::Unknown => true,
        PartitionState::Paused | PartitionState::Connecting => failed.is_empty(),
        _ => false,
    };
    let unknown = after.partitions().filter(|(.., p)| is_unknown(p.state));
    let unknown = Vec::from_iter(unknown.map(|(name, number, p)| format!("{name}-{number} ({})", p.state.name())));
    if !failed.is_empty() {
        let count = counted(recovered, "partition");
        terminal.row(format_args!("Recovered {count}. `zwirn quarantine list` shows any records that left the logs."));
    } else if unknown.is_empty() {
        terminal.row("No partition waits for a recovery.");
    }
    print_problems(&cluster.name, &after, terminal);
    match after.partitions().filter(|(.., p)| p.state == PartitionState::Failed).count() {
        0 if unknown.is_empty() => Ok(()),
        0 => Err(format!("it is unknown whether these partitions need a recovery: {}", listed(unknown))),
        count => Err(format!("another remedy is needed for {}", counted(count, "partition"))),
    }
}

/// Returns the offsets from which the copies have records that the source has lost.
fn cuts_of(mirror: &MirrorReport) -> Offsets {
    let failed = mirror.partitions().filter(|(.., p)| p.is_recoverable);
    failed.filter_map(|(name, number, p)| Some(((name.to_owned(), number), p.diverges_at?.0))).collect()
}

/// Returns the groups' offsets if they can be lowered for good. The brokers must be able to truncate at once, or a consumer could
/// read beyond the cuts again.
fn check_truncation(cluster: &mut Cluster, mirror: &MirrorReport, cuts: &Offsets) -> Result<GroupOffsets, String> {
    let topics = cluster.topics()?;
    for (name, number) in cuts.keys() {
        let partition = topics.get(name).and_then(|topic| topic.partitions.get(number));
        if partition.is_none_or(|partition| partition.isr.len() < partition.replicas.len()) {
            return Err(format!("a replica of {name}-{number} is not in sync"));
        }
    }
    let mut truncated = mirror.clone();
    truncated.topics.retain(|name, _| cuts.keys().any(|(other, _)| other == name));
    GroupOffsets::read_for_truncation(cluster, &truncated, cuts)
}

/// Agrees to the recovery of the failed partitions, and waits until each is copied again or has another fault.
fn consent(
    cluster: &mut Cluster,
    scope: &Scope,
    before: &MirrorReport,
    timeout: Duration,
) -> Result<MirrorReport, String> {
    let failed = Vec::from_iter(before.partitions().filter(|(.., p)| p.is_recoverable));
    let mut recovers = Vec::from_iter(failed.iter().map(|(name, ..)| before.topics[*name].id));
    recovers.dedup();
    cluster.query(Query { recovers, refreshes: true, ..Query::default() })?;
    poll(timeout, || {
        let now = scope.narrow(cluster.mirror()?);
        for (name, number, earlier) in &failed {
            let Some(p) = now.topics.get(*name).and_then(|topic| topic.partitions.get(number)) else { continue };
            let has_other_fault = p.state == PartitionState::Failed && p.diverges_at != earlier.diverges_at;
            if p.state != PartitionState::Mirroring && !has_other_fault {
                let why = p.problem.as_deref().unwrap_or(p.state.name());
                return Err(format!(
                    "{name}-{number} has not recovered in time: {why}. It may still do so within 60 s, so keep its consumers stopped \
                     and run the command again"
                ));
            }
        }
        Ok(now)
    })
}

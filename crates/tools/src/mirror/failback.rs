//! Makes the old source follow the cluster that has taken over in a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use chronicle::quarantine::EntryInfo;
use metadata::mirror::settings::{BOOTSTRAP_SERVERS, SOURCE_CLUSTER_ID, safer_value};
use metadata::mirror::{Action, Cut, MirrorReport, MirrorSettings, PartitionState, TopicReport, try_filter};
use protocol::{LeaderEpoch, Offset};

use super::failover::{cuts, require_stopped};
use super::groups::{GroupOffsets, Offsets};
use super::output::{grouped, listed, warn};
use super::reverse::{Reversal, await_mirroring, check_grants};
use super::wait::Interrupt;
use super::{Cluster, Scope, is_copy, require_final, require_own_fences, require_visible, settings, settings_of};
use crate::argparse::Parsed;
use crate::client::Topic;
use crate::invocation::shell_option;
use crate::moves::counted;
use crate::terminal::Terminal;
use crate::{bootstrap, quarantine};

pub fn run(
    old: &mut Cluster,
    parsed: &Parsed,
    scope: &Scope,
    timeout: Duration,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let existing = old.report()?;
    let mut given = settings::read(parsed, "mirror-config", &[("from", BOOTSTRAP_SERVERS)], terminal)?;
    let new = settings::probe(&old.name, &given, terminal)?;
    let mut new = new.ok_or("a failback must read the cuts from the cluster that has taken over")?;
    given.insert(SOURCE_CLUSTER_ID.to_owned(), new.id.clone());
    // The mirror gets the login that has just worked, and not a stored one.
    given.entry(settings::PROTOCOL.to_owned()).or_insert("PLAINTEXT".to_owned());
    let mut forward = scope.select(new.mirror()?)?;
    if forward.setting(SOURCE_CLUSTER_ID) != Some(&old.id) {
        return Err(format!("this cluster, {}, is not the source of the mirror {} at --from", old.id, old.name));
    }
    require_visible(&forward).and(require_visible(&existing))?;
    require_own_fences(&existing, scope, &new.id)?;
    forward.topics.retain(|_, topic| !is_copy(topic));
    if forward.topics.is_empty() {
        return Err("no selected topic has failed over to the cluster at --from".to_owned());
    }
    forward.topics.values_mut().for_each(cut_added_partitions);
    let local = old.topics()?;
    let is_reversed = |name: &str, id| existing.topics.get(name).is_some_and(|own| is_copy(own) && own.source_id == id);
    let mut pending = forward.clone();
    pending.topics.retain(|name, topic| local.contains_key(name) && !is_reversed(name, topic.id));
    let obstacles = grouped(pending.topics.iter().filter_map(|(name, topic)| {
        Some((name.clone(), check_topic(name, topic, &local[name], existing.topics.get(name)).err()?))
    }));
    if !obstacles.is_empty() {
        return Err(format!("{}. Nothing has changed; --topics can leave topics out", obstacles.join("; ")));
    }
    let reversal = Reversal { given, existing, is_whole: scope.is_whole() && !forward.is_running };
    reversal.check(old, &forward)?;
    let reverse_settings = MirrorSettings::parse(&reversal.settings(&forward))?;
    check_retention(old, &mut new, &pending, &reverse_settings)?;
    check_grants(old, &mut new, &reverse_settings).map_err(|why| format!("{why}. Nothing has changed"))?;
    let limits = cuts(&pending).map(|(name, number, cut)| ((name.clone(), number), cut.offset.0)).collect();
    let groups = stop_writes(old, &pending, &limits, &reversal, timeout, terminal)?;
    let lowered = groups.lower(&mut old.client, &limits, true, terminal);
    lowered.map_err(|why| format!("{why}. The topics are read-only here. Run the command again to finish"))?;
    let result = reversal.apply(old, &forward).and_then(|()| await_mirroring(old, &forward, timeout));
    let options = replay_options(parsed, &reversal.given[BOOTSTRAP_SERVERS]);
    if let Err(why) = result {
        // A partition's remedy may be its deletion, which the replay has to precede.
        print_replays(old, &forward, &options, terminal).unwrap_or_else(|why| warn(terminal, why));
        return Err(format!(
            "{why}. The topics are read-only here, and more records may reach the quarantine. Run the command again to finish, and replay before that only to delete a copy"
        ));
    }
    terminal.row(format_args!(
        "Failed back: this cluster mirrors {} of {}.",
        counted(forward.topics.len(), "topic"),
        new.id
    ));
    reversal.warn_if_partial(&forward, terminal);
    if reverse_settings.copied_settings.follows_log_start() {
        match old.report().and_then(|old| Ok((old, new.report()?))) {
            Ok((old, new)) => warn_of_starts(&old, &new, terminal),
            Err(why) => warn(terminal, format_args!("the log starts of the two clusters cannot be compared: {why}")),
        }
    }
    if let Err(why) = warn_of_uncopied(&local, &forward, &reversal, terminal) {
        warn(terminal, format_args!("topics that have no copy stay writable here, and they cannot be listed: {why}"));
    }
    print_replays(old, &forward, &options, terminal)
}

/// A partition that was added after the failover shares no record with the old source. Its leader epochs begin at the topic's highest.
fn cut_added_partitions(topic: &mut TopicReport) {
    let Some(last) = topic.cuts.values().next_back().filter(|cut| cut.is_complete) else { return };
    let cut = Cut {
        offset: Offset::ZERO,
        log_start: Offset::ZERO,
        source_end: Offset::NONE,
        aborted_count: 0,
        aborted: Vec::new(),
        ..*last
    };
    for (number, _) in topic.partitions.iter().filter(|(_, p)| p.state == PartitionState::Stopped) {
        topic.cuts.entry(*number).or_insert_with(|| cut.clone());
    }
}

/// `own` is the topic in the old source's mirror of the same name.
pub fn check_topic(name: &str, promoted: &TopicReport, local: &Topic, own: Option<&TopicReport>) -> Result<(), String> {
    let promotion = |topic: &TopicReport| topic.cuts.values().map(|cut| cut.promotion_epoch).max();
    require_stopped(name, promoted)?;
    if promoted.source_id != local.id {
        Err("the other cluster has copied an earlier topic of that name".to_owned())
    } else if own.and_then(promotion) > promotion(promoted) {
        Err("this cluster has taken over last, so the failback must run against the other one".to_owned())
    } else if local.partitions.values().map(|p| LeaderEpoch(p.leader_epoch)).max() >= promotion(promoted) {
        Err("this cluster has been through a switchover or failover that the other one has not copied, so it cannot follow that one".to_owned())
    } else if let Some(number) = local.partitions.keys().find(|number| !promoted.cuts.contains_key(number)) {
        Err(format!("the other cluster has no partition {number}; add it there first"))
    } else {
        Ok(())
    }
}

/// The other cluster may have taken over with outdated settings. Following it would then delete the last copy of records.
fn check_retention(
    old: &mut Cluster,
    new: &mut Cluster,
    pending: &MirrorReport,
    settings: &MirrorSettings,
) -> Result<(), String> {
    let names = Vec::from_iter(pending.topics.keys().cloned());
    let (ours, theirs) = (old.topic_settings(&names)?, new.topic_settings(&names)?);
    let (mut obstacles, mut lookups) = (Vec::new(), Vec::new());
    let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
    for (name, ours) in ours.iter().filter(|(name, _)| pending.topics.contains_key(*name)) {
        for (key, own) in ours.iter().filter(|(key, _)| settings.copied_settings.contains(key)) {
            let other = theirs.get(name).and_then(|values| values.get(key));
            if key == "cleanup.policy" && !own.is_empty() && other.is_some_and(String::is_empty) {
                return Err(format!(
                    "{name} has an empty {key} in the other cluster; set it there first. Nothing has changed"
                ));
            } else if let Some(other) = other.filter(|other| safer_value(key, own, other).is_some()) {
                obstacles.push((name.clone(), format!("its {key} is '{own}' here and '{other}' there")));
            }
        }
        // The operator may have corrected the settings there after they had done their harm.
        let deletes = ours.get("cleanup.policy").is_some_and(|policy| policy.contains("delete"));
        let limit = |key: &str| ours.get(key)?.parse::<i64>().ok().filter(|limit| deletes && *limit >= 0);
        if settings.copied_settings.follows_log_start() {
            let oldest_ms = limit("retention.ms").map_or(0, |ms| (now_ms - ms).max(0));
            // Only a deletion since the failover is meant for this cluster too.
            let topic = &pending.topics[name];
            let expired = topic.partitions.iter().filter(|(number, p)| {
                let is_recent = topic.cuts.get(number).is_none_or(|cut| p.deleted_end > cut.log_start);
                p.log_start > Offset::ZERO && (p.log_start > p.deleted_end || !is_recent)
            });
            // Size retention leaves at least its limit.
            let expired = expired.filter(|(_, p)| limit("retention.bytes").is_none_or(|bytes| p.size_bytes < bytes));
            lookups.extend(expired.map(|(number, _)| ((name.clone(), *number), oldest_ms)));
        }
    }
    let (local, found) = (old.topics()?, old.client.offsets(&lookups, false));
    for (key @ (name, number), _) in
        lookups.iter().filter(|((name, n), _)| local.get(name).is_some_and(|t| t.partitions.contains_key(n)))
    {
        let first_kept = found.get(key).and_then(|found| Some(found.as_ref().ok()?.offset));
        let first_kept = first_kept.ok_or_else(|| format!("{name}-{number} does not answer. Nothing has changed"))?;
        let topic = &pending.topics[name];
        let start =
            topic.cuts.get(number).map_or(Offset::ZERO, |cut| cut.offset.min(topic.partitions[number].log_start));
        if (0..start.0).contains(&first_kept) {
            obstacles.push((
                format!("{name}-{number}"),
                format!(
                    "the offsets below {start} are gone there, but are within retention.ms and retention.bytes here"
                ),
            ));
        }
    }
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the failback would delete records that this cluster keeps: {}. Nothing has changed. To keep them, list the settings in \
         topic.properties.exclude of --mirror-config. To give them up, change the settings or delete the records here",
        grouped(obstacles).join("; ")
    ))
}

fn warn_of_uncopied(
    local: &BTreeMap<String, Topic>,
    forward: &MirrorReport,
    reversal: &Reversal,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let is_copied = |name| forward.topics.contains_key(name) || reversal.existing.topics.get(name).is_some_and(is_copy);
    let selection = settings_of(forward)?;
    let left = try_filter(local.keys().filter(|name| !is_copied(*name)), |name| selection.selects_topic(name))?;
    if reversal.is_whole && !left.is_empty() {
        warn(
            terminal,
            format_args!("the other cluster has no copy of these topics, so they stay writable here: {}", listed(left)),
        );
    }
    Ok(())
}

/// A mirror never copies records below its own log start.
fn warn_of_starts(old: &MirrorReport, new: &MirrorReport, terminal: &mut Terminal<'_>) {
    let lacking = listed(old.partitions().filter_map(|(name, number, copy)| {
        let original = new.topics.get(name)?.partitions.get(&number).filter(|p| p.state == PartitionState::Stopped)?;
        // The truncation of an aborted transaction can lower the log start.
        let deleted_end = old.topics[name].cuts.get(&number).map(|cut| cut.deleted_end.min(cut.offset));
        let start = copy.log_start.max(deleted_end.unwrap_or_default());
        (start > original.log_start).then(|| format!("{name}-{number} below offset {start}"))
    }));
    if !lacking.is_empty() {
        warn(
            terminal,
            format_args!(
                "the other cluster still has records that this one had deleted: {lacking}. Delete them there, or replay the quarantine and delete the copy to copy it again"
            ),
        );
    }
}

/// The quarantine must get the marker of each transaction, or a replay could not tell its outcome. Returns the groups' final offsets.
fn stop_writes(
    old: &mut Cluster,
    pending: &MirrorReport,
    limits: &Offsets,
    Reversal { given, existing: before, .. }: &Reversal,
    timeout: Duration,
    terminal: &mut Terminal<'_>,
) -> Result<GroupOffsets, String> {
    let open = pending.topics.iter().filter(|(name, _)| !before.topics.get(*name).is_some_and(|own| own.is_fenced));
    let ids = BTreeSet::from_iter(open.map(|(_, topic)| topic.source_id));
    let interrupt = Interrupt::on_signals();
    let wait = |old: &mut Cluster, timeout| {
        interrupt.poll(timeout, || {
            let report = old.report()?;
            pending.topics.keys().try_for_each(|name| require_final(name, &report).map(drop))?;
            GroupOffsets::read_for_truncation(old, pending, limits)
        })
    };
    old.send(Action::Fence(ids.iter().map(|id| (*id, given[SOURCE_CLUSTER_ID].clone())).collect()))?;
    let result = wait(old, Duration::from_secs(1)).or_else(|why| {
        terminal.row(format_args!("The failback waits up to {} s, because {why}.", timeout.as_secs()));
        let _ = terminal.out.flush();
        wait(old, timeout)
    });
    result.map_err(|why| match old.unfence(ids, &given[SOURCE_CLUSTER_ID]) {
        Ok(()) => format!("{why}. Nothing has changed"),
        Err(error) => format!("{why}. The topics stay read-only, because {error}"),
    })
}

fn replay_options(parsed: &Parsed, target: &str) -> String {
    let own = bootstrap::addresses(parsed).0;
    let options = [
        ("bootstrap-server", Some(own.as_str())),
        ("command-config", parsed.get("command-config")),
        ("to-bootstrap-server", Some(target)),
        ("to-command-config", parsed.get("mirror-config")),
    ];
    options.into_iter().filter_map(|(long, value)| Some(shell_option(long, value?))).collect()
}

fn print_replays(
    old: &Cluster,
    forward: &MirrorReport,
    options: &str,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let (entries, warnings) = quarantine::lost_entries(old.client.with_short_timeouts())?;
    warnings.iter().for_each(|warning| warn(terminal, warning));
    let mut commands = Vec::new();
    for (name, topic) in &forward.topics {
        let is_new = |entry: &&EntryInfo| {
            topic.cuts.get(&entry.partition).is_some_and(|cut| quarantine::is_of_failback(entry, cut))
        };
        let (new, older): (Vec<_>, Vec<_>) = entries.iter().filter(|entry| entry.topic == *name).partition(is_new);
        let mut ranges = BTreeMap::new();
        for entry in &new {
            let (first, last) = ranges.entry(entry.partition).or_insert((i64::MAX, 0));
            (*first, *last) = (entry.first_offset.min(*first), entry.last_offset.max(*last));
        }
        for (number, (first, last)) in &ranges {
            terminal.row(format_args!("The quarantine has the offsets {first} to {last} of {name}-{number}."));
        }
        if !older.is_empty() {
            let ids = listed(older.iter().map(|entry| quarantine::entry_id(entry)));
            terminal.row(format_args!(
                "These entries of {name} are older than the failover, so the replay leaves them out: {ids}."
            ));
        }
        let selection = shell_option("reason", "lost-by-leader");
        let [from, to] = ["topic", "to-topic"].map(|long| shell_option(long, name));
        commands.extend((!new.is_empty()).then(|| format!("  zwirn quarantine replay{options}{from}{to}{selection}")));
    }
    terminal.row(match commands.is_empty() {
        true => "No broker reports quarantined records beyond the cut.",
        false => "These commands deliver the records. The login for the other cluster needs Read and Write.",
    });
    commands.iter().for_each(|command| terminal.row(command));
    Ok(())
}

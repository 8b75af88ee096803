//! Resets a group's offsets and deletes groups. The group must be empty, because members would overwrite the offsets.

use std::collections::BTreeMap;

use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use serde_json::{Value, json};
use tools::client::groups::Committer;
use tools::client::lag::Position;

use super::body::{Body, natural};
use super::{Action, ActionError, Result, UNKNOWN, by_partition, check_results, counted, offsets_at};
use crate::group_offsets::{Group, load_offsets};
use crate::groups;
use crate::load::Survey;

enum ResetTarget {
    /// A timestamp, `EARLIEST` or `LATEST`.
    Time(i64),
    Offset(i64),
    Offsets(BTreeMap<i32, i64>),
}

fn reset_target(body: Body<'_>) -> Result<ResetTarget> {
    body.at_most_one_of(&["to", "offset", "time", "offsets"])?;
    body.at_most_one_of(&["partitions", "offsets"])?;
    let to = body.typed("to", "earliest or latest", |to| match to.as_str()? {
        "earliest" => Some(EARLIEST),
        "latest" => Some(LATEST),
        _ => None,
    })?;
    let time = to.or(body.natural("time")?).map(ResetTarget::Time);
    let offset = body.natural("offset")?.map(ResetTarget::Offset);
    let offsets = body.by_partition("offsets", "offsets", natural)?.map(ResetTarget::Offsets);
    Ok(time.or(offset).or(offsets).ok_or("the body needs one of the fields to, offset, time and offsets")?)
}

/// Returns the group with its offsets, if it exists.
fn find_empty(action: &mut Action<'_>, name: &str) -> Result<Option<Group>> {
    let client = &mut action.session.client;
    let Some((described, kind)) = groups::find(client, name)? else { return Ok(None) };
    if described.state != "Empty" {
        let members = counted(described.members.len(), "member");
        return Err(ActionError::conflict(format!("group {name} has {members}; stop its consumers first")));
    }
    let mut group = [Group::new(name, &described.state, kind.name(&described), described.coordinator)];
    load_offsets(client, described.coordinator, &mut group);
    Ok(group.into_iter().next())
}

fn old_offset(position: Option<&Position>) -> Value {
    match position {
        Some(Position::Unavailable) => UNKNOWN.into(),
        position => position.and_then(|position| position.offset()).into(),
    }
}

/// Resets offsets as `--reset-offsets` of the group tools does.
pub fn reset(action: &mut Action<'_>, name: &str, body: &Value) -> Result<String> {
    let body = Body::of(body, &["topic", "partitions", "to", "offset", "time", "offsets"])?;
    let (topic, target) = (body.text("topic")?.ok_or("topic is missing")?, reset_target(body)?);
    let listed = match &target {
        ResetTarget::Offsets(offsets) => Some(offsets.keys().copied().collect()),
        _ => body.refuse_null("partitions").and_then(|()| body.ids("partitions"))?,
    };
    let partitions = action.partitions(topic, listed)?;
    warn_of_mirror(action, &[topic])?;
    let group = find_empty(action, name)?;
    let ends = offsets_at(&mut action.session.client, topic, &partitions, LATEST)?;
    let offsets = resolve(action, topic, &ends, &target)?;
    for (partition, new) in &offsets {
        let position = match &group {
            Some(group) if group.lacks_offsets => Some(Position::Unavailable),
            group => group.as_ref().and_then(|group| group.positions.get(&(topic.to_owned(), *partition)).copied()),
        };
        let old = describe_reset(action, position, *new, ends[partition]);
        action.record_change(format!("{topic}-{partition}"), old, *new);
    }
    if group.is_none() {
        action.warn(format!("The group {name} does not exist, so this creates it."));
    }
    if !action.is_dry_run {
        let keyed = offsets.iter().map(|(partition, offset)| ((topic.to_owned(), *partition), *offset)).collect();
        check_results(match group.is_some_and(|group| group.is_share()) {
            true => action.session.client.alter_share_offsets(name, &keyed)?,
            false => action.session.client.commit(name, &Committer::default(), &keyed)?,
        })?;
    }
    action.pin(json!({ "topic": topic, "offsets": by_partition(&offsets) }));
    (action.report["topic"], action.report["offsets"]) = (topic.into(), by_partition(&offsets));
    Ok(format!("This sets the offsets of the group {name} in {} of {topic}.", counted(offsets.len(), "partition")))
}

fn warn_of_mirror(action: &mut Action<'_>, topics: &[&str]) -> Result<()> {
    if let Some(mirror) = crate::mirrors::copier_of(action.session, topics)? {
        action.warn(format!("The mirror {mirror} undoes this if it copies a group of that name. It does so while the group has no members."));
    }
    Ok(())
}

/// Warns of repeated and skipped records, and returns the old offset.
fn describe_reset(action: &mut Action<'_>, position: Option<Position>, new: i64, end: i64) -> Value {
    // A share group's stored start offset can lie before records that it has finished.
    let (position, may_repeat) = match position {
        Some(Position::Shared { start_offset, lag: Some(0) }) => {
            (Some(Position::Committed(end.max(start_offset).into())), false)
        }
        Some(Position::Shared { start_offset, lag }) => (position, new < end && lag != Some(end - start_offset)),
        position => (position, false),
    };
    let old = position.and_then(Position::offset);
    if old.is_some_and(|old| old > end) {
        action
            .warn("The group's offset is beyond the end of the log, so it is unknown which records it has processed.");
    } else if old.is_some_and(|old| old > new) {
        action.warn("The group will process some records again.");
    } else if may_repeat {
        action
            .warn("The group may process some records again, because it has finished records above its start offset.");
    }
    if old.is_some_and(|old| old < new) {
        action.warn("The group will skip records that it has not processed.");
    }
    old_offset(position.as_ref())
}

fn resolve(
    action: &mut Action<'_>,
    topic: &str,
    ends: &BTreeMap<i32, i64>,
    target: &ResetTarget,
) -> Result<BTreeMap<i32, i64>> {
    let client = &mut action.session.client;
    let (mut offsets, partitions) = (ends.clone(), Vec::from_iter(ends.keys().copied()));
    let found =
        offsets_at(client, topic, &partitions, if let ResetTarget::Time(time) = target { *time } else { EARLIEST })?;
    for (partition, end) in &mut offsets {
        let (found, name) = (found[partition], format!("{topic}-{partition}"));
        let wanted = match target {
            ResetTarget::Offset(offset) => *offset,
            ResetTarget::Offsets(offsets) => offsets[partition],
            ResetTarget::Time(_) if found < 0 => {
                action.warn(format!("{name} has no record at or after that time, so the group continues at its end."));
                continue;
            }
            ResetTarget::Time(_) => {
                *end = found;
                continue;
            }
        };
        *end = wanted.clamp(found.min(*end), *end);
        if *end != wanted {
            action.warn(format!("{name} has no offset {wanted}, so the group continues at {end}."));
        }
    }
    Ok(offsets)
}

pub fn delete(action: &mut Action<'_>, name: &str) -> Result<String> {
    action.require_confirmation(name, "this deletes the group's offsets")?;
    let group = find_empty(action, name)?;
    let group = group.ok_or_else(|| ActionError::not_found(format!("the group {name} does not exist")))?;
    for ((topic, partition), position) in &group.positions {
        action.record_change(format!("{topic}-{partition}"), old_offset(Some(position)), ());
    }
    if group.lacks_offsets || Survey::take(action.session)?.may_hide_topics_of(&group) {
        action.warn("The group may have offsets that are not listed here. They are deleted too.");
    }
    warn_of_mirror(action, &Vec::from_iter(group.positions.keys().map(|(topic, _)| &**topic)))?;
    if !action.is_dry_run {
        action.session.client.delete_group(name)?;
    }
    action.warn("A consumer that joins later starts where its offset reset policy says.");
    Ok(format!("This deletes the group {name} and its offsets."))
}

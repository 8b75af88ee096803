//! Deletes the logs that no replica needs, or renames them to `-stray`.

use std::path::{Path, PathBuf};

use chronicle::EventKind;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};
use storage::disposal::{self, Deletion};
use storage::{Log, StorageError, StrayKind, StrayLog};

use super::LifecycleContext;
use super::new_replicas::NewReplicas;
use crate::replicas::{Outcome, World, random_uuid};

/// Renames the log's directory now, and removes it after the delay.
pub(in crate::replicas) fn delete_log(
    mut log: Log,
    reason: Deletion,
    delay_ms: i64,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    log.cancel_cleaning();
    cx.dirs.forget_log(&log);
    cx.ledger.on_quarantined(log.take_quarantined(), cx.dirs, cx.outcomes, world);
    // A new topic with this name must not inherit the log's checkpoint entries.
    cx.upkeep.hurry_checkpoints(world.now);
    let id = random_uuid(cx.rng);
    if let Err(error) = cx.dirs.delete_log(log.dir(), reason, id, world.now.mono_ms.saturating_add(delay_ms)) {
        cx.failures.push(StorageError { path: log.dir().to_owned(), error });
    }
}

pub(in crate::replicas) fn set_log_aside(
    log: Log,
    kind: StrayKind,
    reason: &str,
    new_replicas: &mut NewReplicas,
    cx: &mut LifecycleContext<'_>,
) {
    cx.dirs.forget_log(&log);
    log.save_start_for_adoption();
    if let Some(topic) = log.topic_id().or((log.size_bytes() > 0).then_some(Uuid::ZERO)) {
        cx.ledger.add_stray_topic(topic);
    }
    let Some(path) = set_dir_aside(log.dir(), kind, reason, cx) else { return };
    let name = path.file_name().and_then(|name| storage::parse_partition_dir(&name.to_string_lossy()));
    if let Some((topic, partition, _)) = name {
        let topic_id = log.topic_id().unwrap_or(Uuid::ZERO);
        let (leader_epoch, bytes) = (log.latest_epoch().unwrap_or(LeaderEpoch::NONE), log.size_bytes());
        let is_blank = log.end_offset() == Offset::ZERO;
        if kind == StrayKind::Outdated && bytes > 0 {
            cx.outcomes.push(Outcome::Event(EventKind::OldLogKept { topic: topic.clone(), partition }));
        }
        new_replicas.note_stray(
            StrayLog { path, topic, partition, topic_id, leader_epoch, bytes, is_blank, kind },
            cx.dirs.disk(),
        );
    }
}

/// Returns the directory's new path.
pub(in crate::replicas) fn set_dir_aside(
    dir: &Path,
    kind: StrayKind,
    reason: &str,
    cx: &mut LifecycleContext<'_>,
) -> Option<PathBuf> {
    kind.save(cx.dirs.disk(), dir);
    let to = disposal::set_aside(&**cx.dirs.disk(), dir, random_uuid(cx.rng));
    let to = to.map_err(|error| cx.failures.push(StorageError { path: dir.to_owned(), error })).ok()?;
    tracing::warn!(dir = %to.display(), reason, "the log is renamed to -stray and kept; delete it if you do not need its records");
    Some(to)
}

//! Prepares a metadata directory for the start. Damage that a snapshot covers costs nothing. After any other, the node keeps
//! what is intact and fetches the rest, or refuses to start if it is the only voter. No file is deleted.

use std::io;
use std::path::Path;

use protocol::Offset;
use protocol::time::Now;
use storage::disposal::{self, SideFiles};
use storage::{DiskRef, Evidence};

use crate::config::QuorumConfig;
use crate::control;
use crate::guards::SUPERSEDED;
use crate::memory::{Gap, Memory};
use crate::snapshot::{self, DAMAGED_EXTENSION};
use crate::state_file;
use crate::survey::Survey;
use crate::types::METADATA_TOPIC_ID;
use crate::voters::{VoterHistory, VoterSet};

/// Returns the offset at which damage ends the log, if there is any, and what the node remembers.
// DIFFERS: Kafka cuts its metadata log at the first bad batch, and then votes and leads with what is left. Here a voter that
// has lost committed records does not vote until it has them again.
pub(crate) fn prepare(
    disk: &DiskRef,
    dir: &Path,
    cfg: &QuorumConfig,
    evidence: Evidence,
    now: Now,
) -> io::Result<(Option<Offset>, Memory)> {
    disk.create_dir_all(dir)?;
    let (mut memory, mut controls, mut has_other_records) = (Memory::read(disk.clone(), dir), Vec::new(), false);
    if memory.gap == Some(Gap::Superseded) && cfg.can_be_voter {
        return Err(io::Error::other(format!("{}: {SUPERSEDED}", dir.display())));
    }
    let survey = Survey::of(&**disk, dir, &mut |batch, survey, is_snapshot| {
        controls
            .extend(batch.header.is_control().then(|| (batch.bytes.to_vec(), is_snapshot.then(|| survey.start() - 1))));
        // A power failure while a broker stops can undo a truncation that it had not flushed yet.
        let has_last =
            !is_snapshot && (batch.header.base_offset..batch.header.next_offset()).contains(&(memory.committed - 1));
        has_other_records |= has_last && batch.header.partition_leader_epoch != memory.stored_epoch;
        Ok(())
    })?;
    let voters = || -> io::Result<VoterSet> {
        let mut history = VoterHistory::new(VoterSet::from_config(&cfg.listener_name, &cfg.static_voters));
        controls.iter().try_for_each(|(batch, at)| control::replay(batch, *at, &mut history))?;
        Ok(history.voters().clone())
    };
    let is_empty = survey.end.offset == Offset::ZERO && !disk.exists(&dir.join(state_file::FILE_NAME));
    let (end, committed) = (survey.end.offset, memory.committed);
    let shortened = || format!("{} ends at offset {end}, but was committed up to offset {committed}", dir.display());
    let loss = survey.loss(evidence).or((committed > end).then(shortened));
    if loss.is_some() && !cfg.can_be_voter {
        // A recovery must not take the rest for all that this broker has known.
        memory.open_gap(Gap::Damage)?;
    } else if let Some(problem) = loss {
        // A dynamic quorum may have grown in the records that are lost.
        let (voters, own) = (voters()?, cfg.listeners.get(&cfg.listener_name));
        let has_no_peer = cfg.bootstrap_servers.iter().all(|server| Some(server) == own);
        let is_alone = if voters.is_empty() { has_no_peer } else { voters.is_only_voter(&cfg.key()) };
        if is_alone && cfg.bootstrap_servers.len() < 2 {
            let remedy = "No other voter has these records. Restore the file, or run `zwirn metadata recover` with a broker's copy; see docs/disasters.md";
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{problem}. {remedy}")));
        }
        tracing::error!(
            problem,
            "the metadata log has lost committed records; this node fetches them again and does not vote until then"
        );
        memory.open_gap(Gap::Damage)?;
    } else if is_empty && cfg.can_be_voter && memory.gap.is_none() && !voters()?.is_only_voter(&cfg.key()) {
        memory.open_gap(Gap::Empty)?;
    }
    if committed > end || has_other_records {
        memory.forget_committed()?;
    }
    set_aside(disk, dir, &survey, now)?;
    Ok((survey.tail_damage.map(|_| end), memory))
}

/// Leaves a log that begins at the intact snapshot or before it. Each step can be repeated after a crash.
fn set_aside(disk: &DiskRef, dir: &Path, survey: &Survey, now: Now) -> io::Result<()> {
    let start = survey.start();
    let is_detached = survey.segments.first().is_some_and(|first| first.base > start);
    if let Some(problem) = &survey.head_damage {
        tracing::warn!(
            problem,
            start = start.0,
            "the metadata log is damaged before its latest snapshot, and now starts there"
        );
        let rest = match survey.resume {
            Some((index, at)) => disk.read(&survey.segments[index].path)?.split_off(at as usize),
            None => Vec::new(),
        };
        disposal::add_segment(disk, dir, start, &rest)?;
    }
    if is_detached || survey.head_damage.is_some() {
        let useless = survey.segments.iter().filter(|segment| is_detached || segment.base < start);
        disposal::quarantine_segments(disk, (dir, METADATA_TOPIC_ID), useless.map(|s| (s.path.clone(), s.len)), now)?;
    }
    if is_detached {
        disk.remove_side_file(&dir.join("leader-epoch-checkpoint"))?;
    }
    for (id, problem) in &survey.damaged_snapshots {
        let path = &dir.join(snapshot::file_name(*id));
        tracing::warn!(problem, "a metadata snapshot is damaged, and is renamed to .{DAMAGED_EXTENSION}");
        disk.rename_side_file(path, &path.with_extension(DAMAGED_EXTENSION))?;
    }
    Ok(())
}

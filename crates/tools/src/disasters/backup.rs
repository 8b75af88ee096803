//! `zwirn metadata backup`: saves a broker's copy of the metadata.

use std::fs;
use std::path::Path;

use chronicle::disasters::BACKUP_TAG;
use metadata::Backup;

use super::recover::{contents, replay};
use super::{ask, registered_brokers};
use crate::argparse::Parsed;
use crate::bootstrap::connect;
use crate::files::write_private;
use crate::terminal::{Terminal, timestamp};

/// One broker may be cut off from the controller, so the newest of this many copies is saved.
const COPIES: usize = 3;

pub fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let path = Path::new(parsed.get("output").unwrap_or_default());
    // The cluster may have lost what an earlier backup still has.
    if fs::symlink_metadata(path).is_ok() {
        return Err(format!("{} exists already, and a backup replaces no file", path.display()));
    }
    let mut client = connect(parsed)?;
    let (mut copies, mut problems) = (Vec::new(), Vec::new());
    for broker in registered_brokers(&mut client)? {
        let bytes = ask(&mut client.with_short_timeouts(), broker, BACKUP_TAG).map_err(|error| error.to_string());
        match bytes.and_then(|bytes| Ok((Backup::decode(&bytes).map_err(|why| format!("its copy {why}"))?, bytes))) {
            Ok((backup, bytes)) => copies.push((broker, backup, bytes)),
            Err(why) => problems.push(format!("broker {broker}: {why}")),
        }
        if copies.len() == COPIES {
            break;
        }
    }
    let newest = copies.into_iter().max_by_key(|(_, backup, _)| backup.end_offset);
    let (broker, backup, bytes) =
        newest.ok_or_else(|| format!("no broker has sent its metadata; {}", problems.join("; ")))?;
    let image = replay(&backup.records).map_err(|why| format!("broker {broker}: {why}"))?;
    let failed = |error| format!("{}: {error}", path.display());
    write_private(path, &bytes).map_err(failed)?;
    if fs::read(path).map_err(failed)? != bytes {
        return Err(format!("{} does not have the bytes that were written", path.display()));
    }
    terminal.line(format_args!(
        "Saved the metadata of cluster {} as of {} UTC to {}, with {}.",
        backup.cluster_id,
        timestamp(backup.timestamp),
        path.display(),
        contents(&image)
    ));
    Ok(())
}

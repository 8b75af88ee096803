//! Deletions and compactions that a crash interrupted.

use std::io;
use std::path::Path;

use protocol::Offset;

use super::{Deletion, PERMIT, delete_segment_now};
use crate::disk::{DirEntry, Disk, OpenMode};
use crate::scan::{Checksums, Scanner, Walk};
use crate::segment::{CLEANED, DELETED, SWAP, base_of, file_name};

/// Finishes or undoes the work in a partition's directory, and returns whether any file changed.
pub(crate) fn finish_interrupted_work(disk: &dyn Disk, dir: &Path, files: &[DirEntry]) -> io::Result<bool> {
    let is_garbage = |file: &&DirEntry| [DELETED, CLEANED, ".tmp"].iter().any(|suffix| file.name.ends_with(suffix));
    let has_swaps = files.iter().any(|file| file.name.ends_with(SWAP));
    if has_swaps {
        settle_swaps(disk, dir, files)?;
    }
    // The renames to `.deleted` begin with the segment, so its indexes may still have their names. If the renames have
    // ended, such indexes are those of a compacted segment that is missing. Behind a swap, an earlier pass may have left the last name.
    let exists = |base, suffix| disk.exists(&dir.join(file_name(base, suffix)));
    let is_behind_swap = |base| bases(files, "log.swap").any(|swap| swap < base);
    let is_interrupted =
        |base: &Offset| !exists(*base, "log") && (is_behind_swap(*base) || !exists(*base, "timeindex.deleted"));
    for base in bases(files, "log.deleted").filter(is_interrupted) {
        super::remove_segment(disk, &dir.join(file_name(base, "log")), |_| Ok(()))?;
    }
    for file in files.iter().filter(is_garbage).filter(|file| !file.is_dir) {
        disk.remove_file(&dir.join(&file.name), PERMIT)?;
    }
    Ok(has_swaps || files.iter().any(|file| is_garbage(&file)))
}

fn bases<'a>(files: &'a [DirEntry], suffix: &'a str) -> impl Iterator<Item = Offset> + 'a {
    files.iter().filter_map(move |file| base_of(&file.name, suffix))
}

// DIFFERS: Kafka trusts a `.swap` file and deletes the segments that it replaces. Here the original segments stay as long as
// all of them exist, and otherwise every batch of the `.swap` file is verified first.
fn settle_swaps(disk: &dyn Disk, dir: &Path, files: &[DirEntry]) -> io::Result<()> {
    let mut swaps: Vec<&str> = files.iter().map(|file| &*file.name).filter(|name| name.ends_with(SWAP)).collect();
    // The segments come first. A crash in between must not leave an index with the wrong segment.
    swaps.sort_by_key(|name| base_of(name, "log.swap").is_none());
    let first = bases(files, "log.swap").next();
    if first.map_or(Ok(false), |first| has_originals(disk, dir, files, first))? {
        return swaps.iter().rev().try_for_each(|name| disk.remove_file(&dir.join(name), PERMIT));
    }
    for base in bases(files, "log.swap") {
        let path = dir.join(file_name(base, "log.swap"));
        let walk = verify(disk, &path, base)?;
        // The cleaner never replaces the active segment.
        if !walk.is_complete || bases(files, "log").last().is_some_and(|active| walk.next_offset > active) {
            let message = format!(
                "{} is damaged at position {}; remove the .swap files and drop the suffix of the .deleted files that they replace",
                path.display(),
                walk.position
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        for old in bases(files, "log").filter(|old| (base..walk.next_offset).contains(old)).chain([base]) {
            delete_segment_now(disk, &dir.join(file_name(old, "log")), Deletion::Compacted)?;
        }
    }
    swaps.iter().map(|name| dir.join(name)).try_for_each(|path| disk.rename(&path, &path.with_extension(""), PERMIT))
}

/// The originals are retired oldest first, so all of them exist if the one that holds `offset` does. It has a lower base
/// offset if Apache Kafka was splitting it.
fn has_originals(disk: &dyn Disk, dir: &Path, files: &[DirEntry], offset: Offset) -> io::Result<bool> {
    match bases(files, "log").filter(|base| *base <= offset).last() {
        Some(base) if base == offset => Ok(true),
        Some(base) if bases(files, "log.cleaned").any(|cleaned| cleaned == base) => {
            Ok(verify(disk, &dir.join(file_name(base, "log")), base)?.next_offset > offset)
        }
        _ => Ok(false),
    }
}

fn verify(disk: &dyn Disk, path: &Path, base: Offset) -> io::Result<Walk> {
    let file = disk.open(path, OpenMode::Read)?;
    Scanner::new(file.clone(), file.len()?).walk(0, base, Checksums::Verify, |_| Ok(()))
}

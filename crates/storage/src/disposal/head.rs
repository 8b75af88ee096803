//! Takes segments out of the directory of a log that is not open. The metadata log needs this, because it cannot have holes.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use protocol::Offset;
use protocol::time::Now;
use protocol::wire::Uuid;

use super::{PERMIT, Piece, SideFiles, TailCut};
use crate::disk::DiskRef;
use crate::quarantine::{Entry, Reason};
use crate::segment::file_name;

/// Moves whole segments to the quarantine. They are given with their sizes.
pub fn quarantine_segments(
    disk: &DiskRef,
    (dir, topic_id): (&Path, Uuid),
    segments: impl IntoIterator<Item = (PathBuf, u64)>,
    now: Now,
) -> io::Result<()> {
    let pieces = segments.into_iter().map(|(path, end)| Piece { path, from: 0, end }).collect();
    let cut = TailCut::new(disk.clone(), Entry::template(dir, topic_id, Reason::Damaged, now), pieces);
    cut.prepare(true)?;
    cut.commit()?;
    disk.sync_dir(dir.parent().unwrap_or(dir))?;
    disk.sync_dir(dir)
}

/// Durably adds a segment with these batches, unless one with that base offset exists.
pub fn add_segment(disk: &DiskRef, dir: &Path, base: Offset, batches: &[u8]) -> io::Result<()> {
    let (path, temporary) = (dir.join(file_name(base, "log")), dir.join(file_name(base, "log.tmp")));
    if disk.exists(&path) {
        return Ok(());
    }
    let file = disk.create_side_file(&temporary)?;
    file.write_at(&mut [IoSlice::new(batches)], 0)?;
    file.sync()?;
    disk.rename(&temporary, &path, PERMIT)?;
    disk.sync_dir(dir)
}

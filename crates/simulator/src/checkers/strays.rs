//! Checks that no stray log piles up. No run loses its controllers' metadata, so they explain every log that a broker gives up,
//! except in the cases that docs/disasters.md lists.

use std::path::Path;

use storage::Disk;
use storage::mem::MemDisk;

#[derive(Default)]
pub struct Strays {
    /// The run damages logs while they move between directories, and a broker keeps the copy of a damaged log.
    pub has_copies_of_damaged_logs: bool,
}

impl Strays {
    /// A moved log is a stray until the quarantine has its last records, so the caller waits for this to return `None`.
    pub fn find(&self, disk: &MemDisk) -> Option<String> {
        // A crash can leave a broker's copy of the metadata older than its logs, and the broker then trusts no proof.
        let is_orphaned = |dir: &Path| disk.read(&dir.join("zwirn-stray-kind")).is_ok_and(|kind| kind == b"orphaned\n");
        let paths = disk.paths();
        let mut dirs = paths.iter().filter_map(|path| path.parent());
        let stray = dirs.find(|dir| dir.to_string_lossy().ends_with("-stray") && !is_orphaned(dir));
        stray.filter(|_| !self.has_copies_of_damaged_logs).map(|dir| dir.display().to_string())
    }
}

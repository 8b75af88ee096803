//! Checks that no stray log piles up. No run loses its controllers' metadata, so they explain every log that a broker gives up.

use storage::mem::MemDisk;

/// Returns a file of a stray log. A moved log is one until the quarantine has its last records, so the caller waits for that.
pub fn find_stray(disk: &MemDisk) -> Option<String> {
    disk.paths().iter().map(|path| path.display().to_string()).find(|path| path.contains("-stray/"))
}

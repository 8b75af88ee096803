//! The only module that removes or shortens record data.

use std::io;

use crate::disk::Disk;
use crate::quarantine::Entry;

/// Why record data may be deleted for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// The topic's `retention.ms` or `retention.bytes` has run out.
    Retention,
    /// The records lie below the log start offset that a user or the leader has set.
    BelowLogStart,
    /// The committed metadata no longer has the topic's id.
    TopicDeleted,
    /// An operator has purged the quarantine entry.
    Purged,
    /// The quarantine exceeds its limit, or its disk is nearly full.
    QuarantineFull,
}

/// Deletes an entry of the quarantine in the background.
pub fn delete_quarantined(disk: &dyn Disk, entry: &Entry, reason: Deletion) -> io::Result<()> {
    tracing::debug!(file = %entry.path().display(), ?reason, "deleting a quarantine entry");
    disk.remove_file_later(&entry.path())
}

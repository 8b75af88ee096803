//! The log directories.

pub(super) mod capacity;
pub(super) mod disk_space;
pub(super) mod reports;
pub(super) mod usage;
pub(super) mod write_queue;

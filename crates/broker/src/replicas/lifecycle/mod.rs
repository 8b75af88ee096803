//! A replica's life: its log is found or created, follows the metadata, may move or go offline, and is closed.

pub(super) mod apply;
pub(super) mod assignments;
pub(super) mod closing;
pub(super) mod dir_failures;
pub(super) mod found_logs;
pub(super) mod future_replicas;
pub(super) mod new_replicas;
pub(super) mod offline_logs;
pub(super) mod unclaimed;

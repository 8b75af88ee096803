//! Repairs damaged replicas from the other ones, and keeps the records that a log has to drop (docs/repair.md).

pub(super) mod comparison;
pub(super) mod quarantine;
pub(super) mod ranges;
pub(super) mod rebuilds;
pub(super) mod replays;
pub(super) mod replica_report;
pub(super) mod sources;

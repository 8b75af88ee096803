//! The follower's side of replication (rules 12 to 15).

pub(super) mod fetchers;
pub(super) mod responses;
pub(super) mod sources;
pub(super) mod truncation;

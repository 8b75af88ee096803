//! The replicas on this broker.

pub(super) mod availability;

//! The leader's side of replication: ISR changes, the handover to a successor, and the limit on producer ids.

pub(super) mod handover;
pub(super) mod isr;
pub(super) mod producer_memory;

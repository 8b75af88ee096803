//! Faults that the simulator plants to prove that its checkers work.

/// Faults planted on purpose, one at a time, to prove that the simulator's checkers notice them. A test sets them;
/// no configuration key does.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlantedFaults {
    pub raft: raft::PlantedFaults,
    pub replication: replication::PlantedFaults,
    pub transactions: coordinator::transactions::PlantedTransactionFaults,
    pub groups: coordinator::PlantedGroupFaults,
    pub runtime: PlantedRuntimeFaults,
    /// Records are acknowledged before `flush.messages` has them flushed.
    pub ignore_flush_messages: bool,
}

/// Test-only: each breaks one rule on purpose, to prove that a checker notices. All off in any real node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedRuntimeFaults {
    /// A shard loads only up to the new leader's high watermark, and so misses records that may be committed.
    pub load_to_high_watermark: bool,
}

//! Faults that the simulator plants to prove that its checkers work.

use faults::Fault;

/// Faults planted on purpose, one at a time, to prove that the simulator's checkers notice them. A test sets them;
/// no configuration key does.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlantedFaults {
    pub raft: raft::PlantedFaults,
    pub replication: replication::PlantedFaults,
    pub transactions: coordinator::transactions::PlantedTransactionFaults,
    pub groups: coordinator::PlantedGroupFaults,
    pub share_state: coordinator::share_state::PlantedShareStateFaults,
    pub runtime: PlantedRuntimeFaults,
    pub share_partitions: coordinator::share_partition::PlantedSharePartitionFaults,
    pub evacuation: metadata::controller::PlantedEvacuationFaults,
    pub tiering: tiering::PlantedFaults,
    pub health: PlantedHealthFaults,
    pub replacement: metadata::controller::PlantedReplacementFaults,
    /// Records are acknowledged before `flush.messages` has them flushed.
    pub ignore_flush_messages: Fault,
    /// The scrub does not look at leader epochs.
    pub scrub_ignores_epochs: Fault,
    /// Readers get a range that is known to be damaged.
    pub serve_damaged_ranges: Fault,
    /// Appends are written at once, under the node lock.
    pub write_under_lock: Fault,
    /// A fetch that begins to wait misses what other threads have changed since it was planned.
    pub watch_late: Fault,
    /// A waiting fetch misses what other threads change while it is being checked.
    pub ignore_changes_during_check: Fault,
    /// A session marks a partition as idle although another thread has changed it since it was read.
    pub forget_changes_during_read: Fault,
}

/// Test-only: each breaks one rule on purpose, to prove that a checker notices. All off in any real node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedRuntimeFaults {
    /// A shard loads only up to the new leader's high watermark, and so misses records that may be committed.
    pub load_to_high_watermark: Fault,
}

/// Bugs in the observation of other nodes. All are off in a real node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedHealthFaults {
    /// A node counts its own stall as the silence of its peers.
    pub ignore_own_stall: Fault,
    /// A broker accuses a peer's disk although its own is as slow.
    pub ignore_own_disk: Fault,
    /// A broker that is cut off lets its clients wait.
    pub keep_clients_waiting: Fault,
    /// Requests to an evacuated or fenced broker wait for their timeouts.
    pub wait_for_given_up: Fault,
}

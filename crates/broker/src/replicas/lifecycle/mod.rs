//! A replica's life: its log is found or created, follows the metadata, may move or go offline, and is closed.

pub(super) mod apply;
pub(super) mod assignments;
pub(super) mod closing;
pub(super) mod dir_failures;
pub(super) mod found_logs;
pub(super) mod future_replicas;
pub(super) mod new_replicas;
pub(super) mod offline_logs;
pub(super) mod removal;
pub(super) mod unclaimed;

use storage::StorageError;

use super::repair::quarantine::Ledger;
use super::{LogDirs, Outcome, ReplicaTable, Upkeep};
use assignments::Assignments;

/// The parts of the replicas that are needed to claim, move or remove a log.
pub(super) struct LifecycleContext<'a> {
    pub table: &'a mut ReplicaTable,
    pub dirs: &'a mut LogDirs,
    pub assignments: &'a mut Assignments,
    pub upkeep: &'a mut Upkeep,
    pub ledger: &'a mut Ledger,
    pub rng: &'a mut fastrand::Rng,
    /// The next turn handles these errors.
    pub failures: &'a mut Vec<StorageError>,
    pub outcomes: &'a mut Vec<Outcome>,
}

/// Borrows a [`LifecycleContext`] from the replicas. Unlike a method, the macro leaves their other fields available.
macro_rules! lifecycle_context {
    ($replicas:ident) => {
        $crate::replicas::lifecycle::LifecycleContext {
            table: &mut $replicas.table,
            dirs: &mut $replicas.dirs,
            assignments: &mut $replicas.assignments,
            upkeep: &mut $replicas.upkeep,
            ledger: $replicas.repair.ledger_mut(),
            rng: &mut $replicas.rng,
            failures: &mut $replicas.failures,
            outcomes: &mut $replicas.outcomes,
        }
    };
}
pub(super) use lifecycle_context;

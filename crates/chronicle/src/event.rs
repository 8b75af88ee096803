//! What a node remembers. Few things are worth it: what changes who serves, and what explains such a change.

use crate::codec::{Value, Values};
use protocol::wire::{DecodeError, Reader};

/// Invariant of a recording: `seq` grows, `at_ms` and `offset` do not shrink but for what another node's clock says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its number in the recording of its node.
    pub seq: i64,
    /// Wall clock. Of committed metadata that of the controller which wrote them, as all nodes have it.
    pub at_ms: i64,
    /// Of committed metadata where the record is; of anything else the last record that the node had applied.
    pub offset: i64,
    pub what: What,
}

/// The number stands for the kind in files and answers, and is never used again. Fields may be added at the end: an older
/// node passes over them, and what an older one has written lacks them, which is read as zero or empty.
macro_rules! events {
    ($($(#[$doc:meta])* $name:ident = $id:literal { $($(#[$about:meta])* $field:ident: $type:ty),* $(,)? })*) => {
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum What { $($(#[$doc])* $name { $($(#[$about])* $field: $type),* }),* }

        impl What {
            pub fn name(&self) -> &'static str {
                match self { $(What::$name { .. } => stringify!($name)),* }
            }

            pub(crate) fn id(&self) -> u8 {
                match self { $(What::$name { .. } => $id),* }
            }

            /// With their names.
            pub(crate) fn values(&self) -> Values<'_> {
                match self { $(What::$name { $($field),* } => vec![$((stringify!($field), $field as &dyn Value)),*]),* }
            }

            /// `None`: a newer node knows something that this one does not.
            pub(crate) fn read(id: u8, r: &mut Reader<'_>) -> Result<Option<What>, DecodeError> {
                Ok(Some(match id {
                    $($id => What::$name { $($field: value(r)?),* },)*
                    _ => return Ok(None),
                }))
            }
        }
    };
}

fn value<T: Value + Default>(r: &mut Reader<'_>) -> Result<T, DecodeError> {
    if r.left() == 0 { Ok(T::default()) } else { T::read(r) }
}

events! {
    // Committed metadata: every node sees them, whoever is dead.

    /// A partition's leader, ISR or replicas are others.
    PartitionChanged = 1 {
        topic: String,
        partition: i32,
        partition_epoch: i32,
        /// −1 for none.
        leader_before: i32,
        leader: i32,
        isr_before: Vec<i32>,
        isr: Vec<i32>,
        replicas_before: Vec<i32>,
        replicas: Vec<i32>,
        /// Other replicas that were in sync, or known to have everything, and alive.
        eligible: Vec<i32>,
        unclean: bool,
    }
    /// `registered`, `unfenced`, `fenced`, `leaving` or `unregistered`.
    BrokerChanged = 2 { broker: i32, change: String }
    TopicChanged = 3 { topic: String, is_there: bool }
    /// Of a topic or, with an empty name or a number, of brokers. What may be secret has no value here.
    ConfigChanged = 4 { topic: String, broker: String, key: String, value: String, is_set: bool }

    // What only one node knows.

    /// The active controller has appended records, for this reason: an API's name, or `session`, `gone`, `time`.
    Decided = 10 {
        first: i64,
        last: i64,
        cause: String,
        /// Whom it is about; −1 for nobody.
        broker: i32,
        /// Since it was last heard of.
        silent_ms: i64,
        /// Who asked.
        by: String,
    }
    /// A leader wants a follower out of the ISR.
    FellBehind = 11 {
        topic: String,
        partition: i32,
        /// The change that it asks for leads to the next one.
        partition_epoch: i32,
        follower: i32,
        /// −1 where it has not fetched from this leader.
        missing_records: i64,
        behind_ms: i64,
        /// −1 where it has not fetched from this leader.
        last_fetch_ms: i64,
    }
    Truncated = 12 { topic: String, partition: i32, from: i64, to: i64, leader: i32 }
    /// −1: there is none.
    QuorumLeader = 13 { leader: i32, epoch: i32 }
    /// A voter wants another leader of the quorum: nobody listens where it was, or it was not heard of in time.
    QuorumLeaderLost = 14 { leader: i32, epoch: i32, is_refused: bool }
    SlowDisk = 15 { what: String, ms: i64 }
    /// The node's own process, or its machine, stood still.
    StoodStill = 16 { ms: i64 }
    /// Clients were made to wait for a quota's sake.
    Throttled = 17 { user: String, client: String, quota: String, ms_max: i64 }
    /// The group divides its partitions anew.
    Rebalanced = 18 { group: String, generation: i32, member: String, client: String, host: String, cause: String }
    DirectoryFailed = 19 { dir: String, error: String }
    DirectoryFull = 20 { dir: String }
    /// This process. The one before was `stopped`, `killed`, `lost` with its machine, or there was `none`.
    Started = 21 { before: String }
    Stopping = 22 { is_controlled: bool }
    /// For so long until now.
    OutOfReach = 23 { node: i32, address: String, ms: i64, why: String }
    /// Another process, at that address, goes on asking to be this broker, which is alive.
    IdTaken = 24 { broker: i32, address: String }
    /// The broker moved bytes from a log into its quarantine. The offsets are −1 if no batch is intact.
    Quarantined = 25 { topic: String, partition: i32, reason: String, first_offset: i64, last_offset: i64, bytes: i64 }
    /// The broker deleted a non-routine entry of its quarantine to free space.
    QuarantineEvicted = 26 { topic: String, partition: i32, first_offset: i64, last_offset: i64, bytes: i64, cause: String }
    /// The broker's replica is damaged or incomplete.
    ReplicaDamaged = 27 { topic: String, partition: i32, problem: String }
    /// The broker's replica is offline until the operator fixes the file that `error` names.
    ReplicaOffline = 28 { topic: String, partition: i32, error: String }
}

//! The contract between a coordinator and its runtime. A coordinator is a state machine over one partition of an
//! internal topic.
//!
//! The runtime creates an empty [`Shard`] and replays the partition's records into it in order. The shard then serves
//! requests and emits each change as an [`Output::Write`]. It holds back a response that depends on a write until
//! [`Shard::on_committed`] reports that write's ticket. If a write fails or the leadership moves, the runtime drops the
//! shard and tells waiting clients to find the coordinator again.

use protocol::Offset;
use protocol::error::ErrorCode;
use protocol::time::Now;

use crate::events::ShardEvent;
use crate::footprint::Charge;
use crate::records::{Record, ReplayError};

/// Identifies a request that waits for its response. The runtime assigns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(pub u64);

/// Identifies a write until it is committed. Tickets increase in log order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// The producer id and epoch that a request carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    pub id: i64,
    pub epoch: i16,
}

/// The verification guard (KIP-890) that came with a request. The runtime passes it to the log when it appends the
/// request's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerificationGuard(pub Option<u64>);

#[derive(Clone, Debug, PartialEq)]
pub enum Output<R> {
    Respond(Token, R),
    /// The runtime appends the records as one batch, unless they take megabytes. It then calls [`Shard::on_committed`] in ticket order, or drops
    /// the shard.
    Write(Ticket, Vec<Record>),
    /// The runtime appends the records as one batch of the producer's open transaction. It may call
    /// [`Shard::on_refused`] instead of [`Shard::on_committed`].
    WriteInTransaction(Ticket, Producer, VerificationGuard, Vec<Record>),
}

pub trait Shard {
    type Response;
    /// The cluster state that the shard needs for work that no request triggers. Each call passes it in, and the shard
    /// never stores it.
    type World<'a>: ?Sized;
    /// The internal topic whose partitions hold the state.
    const TOPIC: &'static str;
    /// Kafka's group coordinator writes batches with the base sequence 0, the transaction coordinator with −1.
    const BASE_SEQUENCE: i32;
    /// Whether a shard that is loaded below `min.insync.replicas` serves before its log is committed. That is safe only if no
    /// decision rests on a record that a later leader may lack.
    const SERVES_UNCOMMITTED_LOG: bool = false;
    /// A load replays this much of the log in one turn, so that a large log does not stall the node.
    const LOAD_STEP_BYTES: u32 = 1 << 20;

    /// Applies a record that an earlier coordinator wrote. `producer_id` is set if the record is transactional.
    fn replay(
        &mut self,
        producer_id: Option<i64>,
        key: &[u8],
        value: Option<&[u8]>,
        now: Now,
    ) -> Result<(), ReplayError>;
    /// Reports when the record that was just replayed has been written.
    fn on_replayed(&mut self, _key: &[u8], _written_ms: i64) {}
    /// Reports that the replay leaves out records here, because no replica has them intact.
    fn on_records_lost(&mut self) {}
    /// Reports that a replayed record lies above the high watermark.
    fn on_uncommitted(&mut self, _key: &[u8], _value: Option<&[u8]>) {}
    /// Called before [`Shard::on_loaded`]. Returns the tickets of writes that stand for those records, and are committed with them.
    fn inherit_writes(&mut self) -> Vec<Ticket> {
        Vec::new()
    }
    /// Reports that the next record, replayed or written, has this offset or a higher one.
    fn on_position(&mut self, _offset: Offset) {}
    /// Returns the ticket of the next write. Once the outputs are taken, all writes with earlier tickets are in the
    /// log.
    fn next_ticket(&self) -> Ticket;
    /// Ends a producer's transaction, either during replay or when its marker is committed. `before` was the next
    /// ticket when the marker was appended. Later writes belong to another transaction.
    fn on_transaction_end(&mut self, producer_id: i64, commit: bool, before: Ticket);
    /// Called when the replay is complete. The shard serves requests from then on.
    fn on_loaded(&mut self, world: &Self::World<'_>, now: Now);
    /// Called when a write is committed. Runs the actions that waited for it.
    fn on_committed(&mut self, ticket: Ticket, now: Now);
    /// Called when the log rejects a transactional write because of the producer's state.
    fn on_refused(&mut self, ticket: Ticket, code: ErrorCode);
    /// Called when the ISR is too small for a write. A shard that has not acted on the write yet fails its request and returns
    /// true. Otherwise the runtime appends the records, and they are committed once the ISR is back.
    fn withdraw(&mut self, _ticket: Ticket, _now: Now) -> bool {
        false
    }
    fn take_outputs(&mut self) -> Vec<Output<Self::Response>>;
    /// Returns diagnostic events for `zwirn why`. A shard does not have to report any.
    fn take_events(&mut self) -> Vec<ShardEvent> {
        Vec::new()
    }
    /// Returns the changes of the shard's memory. The first call after the load returns all of it.
    fn take_charges(&mut self) -> Vec<Charge> {
        Vec::new()
    }
    /// Returns the time at which [`Shard::tick`] next has work to do.
    fn next_deadline(&self) -> i64;
    fn tick(&mut self, world: &Self::World<'_>, now: Now);
    /// Returns the time at which [`Shard::run_upkeep`] next has work to do.
    fn upkeep_deadline(&self) -> i64 {
        i64::MAX
    }
    /// Takes one step of the work that no client waits for, and returns its size in bytes. All shards have such work at the same time, so
    /// they take turns.
    fn run_upkeep(&mut self, _world: &Self::World<'_>, _now: Now) -> usize {
        0
    }
    /// Asserts the machine's invariants.
    fn check(&self);
}

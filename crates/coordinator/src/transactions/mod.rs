//! The transaction coordinator for one partition of `__transaction_state`.
//!
//! A state change of a transactional id takes effect when its record is committed. Until then, other changes get
//! CONCURRENT_TRANSACTIONS. Ending a transaction takes two changes, Prepare and Complete. Between them the shard emits
//! [`Markers`]. Its owner sends them to the partition leaders and reports each partition that has written its marker.

mod end;
mod init;
mod partitions;
mod state;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use faults::Fault;
use protocol::enums::transaction_version;
use protocol::error::ErrorCode;
use protocol::time::Now;

use crate::events::ShardEvent;
use crate::footprint::{Charge, Charges, NOBODY, allocated, entry_bytes, of_text};
use crate::machine::{Output, Producer, Shard, Ticket, Token};
use crate::records::ReplayError;
use partitions::Addition;
use state::Transaction;
pub use state::{TopicPartition, TransactionState};
pub use view::ListFilter;

/// The internal topic that holds transactional ids.
pub const TRANSACTIONS_TOPIC: &str = "__transaction_state";

/// The maximum number of tombstones in one batch.
const TOMBSTONES_MAX: usize = 256;
/// A periodic check pauses after it has expired this many ids, or has aborted transactions with this many partitions.
const CHECK_WORK_MAX: usize = 2_000;
const CHECK_PAUSE_MS: i64 = 100;
/// The memory of an open transaction without its partitions, which includes the first nodes of its sets.
const OPEN_BYTES: usize = 1024;

/// Bugs that tests switch on to prove that a checker detects them. A real node has all of them off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedTransactionFaults {
    /// EndTxn is acknowledged before its record is committed.
    pub answer_ends_early: Fault,
    /// A transaction completes before its markers are written.
    pub complete_without_markers: Fault,
    /// A producer's epoch is not compared with the current epoch of its transactional id.
    pub accept_fenced_producers: Fault,
    /// A new coordinator does not complete the transactions that its predecessor prepared.
    pub forget_prepared: Fault,
}

#[derive(Clone, Copy, Debug)]
pub struct TransactionConfig {
    /// `transaction.max.timeout.ms`
    pub timeout_max_ms: i64,
    /// `transaction.abort.timed.out.transaction.cleanup.interval.ms`
    pub abort_check_ms: i64,
    /// `transactional.id.expiration.ms`
    pub expiration_ms: i64,
    /// `transaction.remove.expired.transaction.cleanup.interval.ms`
    pub expiration_check_ms: i64,
    pub planted: PlantedTransactionFaults,
}

impl Default for TransactionConfig {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            timeout_max_ms: 900_000,
            abort_check_ms: 10_000,
            expiration_ms: 604_800_000,
            expiration_check_ms: 3_600_000,
            planted: PlantedTransactionFaults::default(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionResponse {
    /// The response to InitProducerId.
    Init(Result<Producer, ErrorCode>),
    /// The response to AddPartitionsToTxn or AddOffsetsToTxn.
    Added(ErrorCode),
    /// The response to EndTxn. With transaction version 2, it has the producer id and epoch for the next transaction.
    Ended(Result<Option<Producer>, ErrorCode>),
}

/// The markers to write to the partitions of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Markers {
    pub transactional_id: String,
    pub producer: Producer,
    pub commit: bool,
    pub coordinator_epoch: i32,
    pub transaction_version: i16,
    pub partitions: BTreeSet<TopicPartition>,
}

/// The action to run when a write is committed.
enum OnCommit {
    Transition { id: String, next: Box<Transaction>, answers: Vec<(Token, TransactionResponse)> },
    Expire(Vec<String>),
}

/// Invariants: `current` is the committed state; `change` exists only while a record of this id is written but not committed, or the
/// state is a Prepare state.
#[derive(Debug)]
struct Entry {
    current: Transaction,
    /// The latest client that has initialized the id or ended a transaction. The id's memory counts for it.
    client: u64,
    change: Option<Box<Change>>,
}

/// A state change in progress. Invariant: `markers_left` is a subset of the partitions, and is empty unless the state is a Prepare state.
#[derive(Debug, Default)]
struct Change {
    /// A record of the id is written but not committed.
    is_writing: bool,
    markers_left: BTreeSet<TopicPartition>,
    /// The time at which the coordinator started to send markers.
    markers_since_ms: i64,
    held: Vec<Addition>,
}

impl Entry {
    fn new(current: Transaction, client: u64) -> Box<Self> {
        Box::new(Self { current, client, change: None })
    }

    /// Returns the client and the memory that counts for it. A prepared transaction has its partitions three times.
    fn charge(&self, id: &str) -> (u64, usize) {
        let of_partitions: usize = self.current.partitions.iter().map(|(topic, _)| 3 * (64 + topic.len())).sum();
        let of_open = if self.current.state.is_idle() { 0 } else { OPEN_BYTES + id.len() + of_partitions };
        (self.client, entry_bytes::<Box<str>, Box<Entry>>() + allocated(size_of::<Entry>()) + of_text(id) + of_open)
    }

    fn change_mut(&mut self) -> &mut Change {
        self.change.get_or_insert_default()
    }

    fn is_writing(&self) -> bool {
        self.change.as_ref().is_some_and(|change| change.is_writing)
    }

    fn markers_left(&self) -> &BTreeSet<TopicPartition> {
        static NONE: BTreeSet<TopicPartition> = BTreeSet::new();
        self.change.as_ref().map_or(&NONE, |change| &change.markers_left)
    }

    /// Whether a state change is in progress.
    fn is_busy(&self) -> bool {
        self.is_writing() || self.current.state.is_prepared()
    }

    /// Forgets the change, and returns the additions that have waited for it.
    fn end_change(&mut self) -> Vec<Addition> {
        self.change.take().map(|change| change.held).unwrap_or_default()
    }
}

/// Invariants: see [`Entry`]; `ongoing` lists exactly the ids with an open transaction; `held_due` lists every id that
/// holds an addition, in the order in which the additions time out.
pub struct TransactionShard {
    config: TransactionConfig,
    coordinator_epoch: i32,
    /// The finalized level of the feature `transaction.version`.
    version: i16,
    entries: BTreeMap<Box<str>, Box<Entry>>,
    ongoing: BTreeSet<String>,
    held_due: VecDeque<(i64, String)>,
    /// An unused producer id for the next request that needs one.
    spare_id: Option<i64>,
    /// The last check for timeouts has lacked a producer id.
    has_unaborted: bool,
    outputs: Vec<Output<TransactionResponse>>,
    markers: Vec<Markers>,
    events: Vec<ShardEvent>,
    /// The client of the latest [`TransactionShard::claim`].
    sender: u64,
    charges: Charges,
    writes: BTreeMap<Ticket, OnCommit>,
    ticket_next: u64,
    abort_due_ms: i64,
    expire_due_ms: i64,
}

impl TransactionShard {
    /// `coordinator_epoch` is the leader epoch of the partition. Markers carry it so that partition leaders can fence a
    /// stale coordinator.
    pub fn new(config: TransactionConfig, coordinator_epoch: i32, version: i16, now: Now) -> Self {
        Self {
            config,
            coordinator_epoch,
            version,
            entries: BTreeMap::new(),
            ongoing: BTreeSet::new(),
            held_due: VecDeque::new(),
            spare_id: None,
            has_unaborted: false,
            outputs: Vec::new(),
            markers: Vec::new(),
            events: Vec::new(),
            sender: NOBODY,
            charges: Charges::default(),
            writes: BTreeMap::new(),
            ticket_next: 0,
            abort_due_ms: now.mono_ms + config.abort_check_ms,
            expire_due_ms: now.mono_ms + config.expiration_check_ms,
        }
    }

    pub fn coordinator_epoch(&self) -> i32 {
        self.coordinator_epoch
    }

    pub fn has_id(&self, id: &str) -> bool {
        self.entries.contains_key(id)
    }

    /// Names the client of the next request. The id's memory counts for it from now on.
    pub fn claim(&mut self, id: &str, client: u64) {
        self.sender = client;
        if let Some(entry) = self.entries.get_mut(id).filter(|entry| entry.client != client) {
            let before = entry.charge(id);
            entry.client = client;
            self.charges.replace(before, entry.charge(id));
        }
    }

    /// The client for which the id counts.
    pub fn client_of(&self, id: &str) -> u64 {
        self.entries.get(id).map_or(NOBODY, |entry| entry.client)
    }

    /// Removes an id, and refuses the additions that wait for it.
    fn remove(&mut self, id: &str, code: ErrorCode) {
        let Some(mut entry) = self.entries.remove(id) else { return };
        self.charges.replace(entry.charge(id), (entry.client, 0));
        for addition in entry.end_change() {
            self.respond(addition.token, TransactionResponse::Added(code));
        }
    }

    pub fn partition_count_of(&self, id: &str) -> usize {
        self.entries.get(id).map_or(0, |entry| entry.current.partitions.len())
    }

    pub fn set_version(&mut self, version: i16) {
        self.version = version;
    }

    /// Whether the caller should supply a producer id before it calls [`TransactionShard::init`] or
    /// [`TransactionShard::end`].
    pub fn wants_id(&self) -> bool {
        self.spare_id.is_none()
    }

    /// Whether a transaction has timed out in the last epoch of its producer id, and waits for a new id.
    pub fn needs_id_for_timeout(&self) -> bool {
        self.wants_id() && self.has_unaborted
    }

    pub fn supply_id(&mut self, id: i64) {
        self.spare_id = Some(id);
    }

    /// Gives the unused producer id up if it is lower than `floor`.
    pub fn drop_id_below(&mut self, floor: i64) {
        self.spare_id.take_if(|id| *id < floor);
    }

    fn respond(&mut self, token: Token, response: TransactionResponse) {
        self.outputs.push(Output::Respond(token, response));
    }

    /// Writes the next state of a transactional id.
    fn write(&mut self, id: &str, next: Transaction, answer: Option<(Token, TransactionResponse)>) {
        self.write_and_answer(id, next, answer.into_iter().collect());
    }

    fn write_and_answer(&mut self, id: &str, next: Transaction, answers: Vec<(Token, TransactionResponse)>) {
        let record = next.record(id, if self.version >= transaction_version::FLEXIBLE_RECORDS { 1 } else { 0 });
        self.entries.get_mut(id).expect("the caller has it").change_mut().is_writing = true;
        let ticket = self.new_ticket();
        let is_end = matches!(answers[..], [(_, TransactionResponse::Ended(_))]);
        let (early, answers) = match self.config.planted.answer_ends_early.is_on() && is_end {
            true => (answers, Vec::new()),
            false => (Vec::new(), answers),
        };
        self.writes.insert(ticket, OnCommit::Transition { id: id.to_owned(), next: Box::new(next), answers });
        self.outputs.push(Output::Write(ticket, vec![record]));
        early.into_iter().for_each(|(token, response)| self.respond(token, response));
    }

    fn new_ticket(&mut self) -> Ticket {
        let ticket = Ticket(self.ticket_next);
        self.ticket_next += 1;
        ticket
    }

    fn apply_transition(&mut self, id: &str, next: Transaction, now: Now) {
        let entry = self.entries.get_mut(id).expect("an id with an uncommitted change does not expire");
        match next.state {
            TransactionState::Ongoing => self.ongoing.insert(id.to_owned()),
            _ => self.ongoing.remove(id),
        };
        let before = entry.charge(id);
        entry.change_mut().is_writing = false;
        entry.current = next;
        self.charges.replace(before, entry.charge(id));
        if entry.current.state.is_prepared() {
            self.emit_markers(id, now);
        }
    }

    /// Emits the markers of a prepared transaction.
    fn emit_markers(&mut self, id: &str, now: Now) {
        let Some(entry) = self.entries.get_mut(id) else { return };
        let (current, change) = (&entry.current, entry.change.get_or_insert_default());
        change.markers_since_ms = now.wall_ms;
        if current.partitions.is_empty() || self.config.planted.complete_without_markers.is_on() {
            return self.complete(id);
        }
        change.markers_left = current.partitions.clone();
        self.markers.push(Markers {
            transactional_id: id.to_owned(),
            producer: Producer { id: current.producer_id, epoch: current.epoch },
            commit: current.state == TransactionState::PrepareCommit,
            coordinator_epoch: self.coordinator_epoch,
            transaction_version: current.client_version,
            partitions: current.partitions.clone(),
        });
    }

    fn complete(&mut self, id: &str) {
        let Some(entry) = self.entries.get_mut(id) else { return };
        let since_ms = entry.change_mut().markers_since_ms;
        let done = entry.current.completed(since_ms);
        self.write(id, done, None);
    }

    pub fn take_markers(&mut self) -> Vec<Markers> {
        std::mem::take(&mut self.markers)
    }

    /// Called when partitions have written their marker or no longer need one.
    pub fn on_marked<'p>(
        &mut self,
        id: &str,
        producer: Producer,
        partitions: impl IntoIterator<Item = &'p TopicPartition>,
    ) {
        let Some(entry) = self.entries.get_mut(id) else { return };
        let current = &entry.current;
        let is_same = producer == Producer { id: current.producer_id, epoch: current.epoch };
        if !is_same || !current.state.is_prepared() || entry.is_writing() || entry.markers_left().is_empty() {
            return;
        }
        for partition in partitions {
            entry.change_mut().markers_left.remove(partition);
        }
        if entry.markers_left().is_empty() {
            self.complete(id);
        }
    }

    /// Aborts transactions that have timed out and expires unused transactional ids.
    fn run_checks(&mut self, now: Now) {
        if now.mono_ms >= self.abort_due_ms {
            self.abort_due_ms = now.mono_ms + self.config.abort_check_ms;
            self.abort_timed_out(now);
        }
        if now.mono_ms >= self.expire_due_ms {
            self.expire_due_ms = now.mono_ms + self.config.expiration_check_ms;
            self.expire_ids(now);
        }
    }

    fn expire_ids(&mut self, now: Now) {
        let oldest_ms = now.wall_ms - self.config.expiration_ms;
        let is_old = |e: &Entry| !e.is_busy() && e.current.state.is_idle() && e.current.updated_ms <= oldest_ms;
        let old: Vec<String> =
            self.entries.iter().filter(|(_, e)| is_old(e)).take(CHECK_WORK_MAX).map(|(id, _)| id.to_string()).collect();
        if old.len() == CHECK_WORK_MAX {
            self.expire_due_ms = now.mono_ms + CHECK_PAUSE_MS;
        }
        for ids in old.chunks(TOMBSTONES_MAX) {
            tracing::info!(ids = ids.len(), "transactional ids expire after transactional.id.expiration.ms");
            for id in ids {
                self.entries.get_mut(id.as_str()).expect("listed above").change_mut().is_writing = true;
            }
            let ticket = self.new_ticket();
            self.writes.insert(ticket, OnCommit::Expire(ids.to_vec()));
            self.outputs.push(Output::Write(ticket, ids.iter().map(|id| state::tombstone(id)).collect()));
        }
    }
}

impl Shard for TransactionShard {
    type Response = TransactionResponse;
    type World<'a> = ();
    const TOPIC: &'static str = TRANSACTIONS_TOPIC;
    const BASE_SEQUENCE: i32 = -1;

    fn replay(
        &mut self,
        _producer_id: Option<i64>,
        key: &[u8],
        value: Option<&[u8]>,
        _now: Now,
    ) -> Result<(), ReplayError> {
        let (id, transaction) = state::parse(key, value)?;
        match transaction {
            Some(current) => {
                match current.state {
                    TransactionState::Ongoing => self.ongoing.insert(id.clone()),
                    _ => self.ongoing.remove(&id),
                };
                self.entries.insert(id.into(), Entry::new(current, NOBODY));
            }
            None => {
                self.entries.remove(id.as_str());
                self.ongoing.remove(&id);
            }
        }
        Ok(())
    }

    /// Any id may have had a later state. An outdated one would take the end of a transaction for a retry, miss partitions, or end
    /// the next transaction with its markers. The ids without a later record therefore count as expired.
    fn on_records_lost(&mut self) {
        if !self.entries.is_empty() {
            tracing::warn!(
                ids = self.entries.len(),
                "a record of {TRANSACTIONS_TOPIC} is lost, so transactional ids without a later one expire; see docs/repair.md"
            );
        }
        self.entries.clear();
        self.ongoing.clear();
    }

    fn next_ticket(&self) -> Ticket {
        Ticket(self.ticket_next)
    }

    /// This topic is never part of a transaction.
    fn on_transaction_end(&mut self, _producer_id: i64, _commit: bool, _before: Ticket) {}

    fn on_refused(&mut self, _ticket: Ticket, _code: ErrorCode) {}

    /// A write that no request waits for cannot be repeated by a client, so it stays.
    fn withdraw(&mut self, ticket: Ticket, now: Now) -> bool {
        let Some(OnCommit::Transition { id, answers, .. }) = self.writes.get_mut(&ticket) else { return false };
        let (id, answers) = (id.clone(), std::mem::take(answers));
        if answers.is_empty() {
            return false;
        }
        self.writes.remove(&ticket);
        let code = ErrorCode::CoordinatorNotAvailable;
        for (token, answer) in answers {
            self.respond(
                token,
                match answer {
                    TransactionResponse::Init(_) => TransactionResponse::Init(Err(code)),
                    TransactionResponse::Added(_) => TransactionResponse::Added(code),
                    TransactionResponse::Ended(_) => TransactionResponse::Ended(Err(code)),
                },
            );
        }
        if let Some(entry) = self.entries.get_mut(id.as_str()) {
            entry.change_mut().is_writing = false;
            // A new id has no record yet.
            if entry.current.epoch < 0 {
                self.remove(&id, code);
            }
        }
        self.release_held(&id, now);
        true
    }

    /// Completes the transactions that an earlier coordinator prepared.
    fn on_loaded(&mut self, (): &(), now: Now) {
        self.entries.iter().for_each(|(id, entry)| self.charges.replace((NOBODY, 0), entry.charge(id)));
        if self.config.planted.forget_prepared.is_on() {
            return;
        }
        let prepared = self.entries.iter().filter(|(_, e)| e.current.state.is_prepared());
        let ids: Vec<String> = prepared.map(|(id, _)| id.to_string()).collect();
        for id in ids {
            self.emit_markers(&id, now);
        }
    }

    fn on_committed(&mut self, ticket: Ticket, now: Now) {
        match self.writes.remove(&ticket) {
            None => {}
            Some(OnCommit::Transition { id, next, answers }) => {
                self.apply_transition(&id, *next, now);
                answers.into_iter().for_each(|(token, response)| self.respond(token, response));
                self.release_held(&id, now);
            }
            Some(OnCommit::Expire(ids)) => {
                ids.iter().for_each(|id| self.remove(id, ErrorCode::InvalidProducerIdMapping))
            }
        }
    }

    fn take_outputs(&mut self) -> Vec<Output<TransactionResponse>> {
        std::mem::take(&mut self.outputs)
    }

    fn take_events(&mut self) -> Vec<ShardEvent> {
        std::mem::take(&mut self.events)
    }

    fn take_charges(&mut self) -> Vec<Charge> {
        self.charges.take()
    }

    fn next_deadline(&self) -> i64 {
        let abort_ms = if self.ongoing.is_empty() { i64::MAX } else { self.abort_due_ms };
        let expire_ms = if self.entries.is_empty() { i64::MAX } else { self.expire_due_ms };
        abort_ms.min(expire_ms).min(self.held_due.front().map_or(i64::MAX, |(until_ms, _)| *until_ms))
    }

    fn tick(&mut self, (): &(), now: Now) {
        self.refuse_held(now);
        self.run_checks(now);
    }

    fn check(&self) {
        for (id, entry) in &self.entries {
            // An id has no epoch until its first record is committed.
            if entry.current.epoch >= 0 {
                entry.current.check();
            }
            let is_ongoing = entry.current.state == TransactionState::Ongoing;
            assert_eq!(is_ongoing, self.ongoing.contains(&**id), "{id}: the set of ongoing transactions is wrong");
            assert!(entry.change.is_none() || entry.is_busy(), "{id}: an idle entry has a change");
            assert!(
                entry.markers_left().is_subset(&entry.current.partitions),
                "{id}: markers are due for partitions outside the transaction"
            );
        }
    }
}

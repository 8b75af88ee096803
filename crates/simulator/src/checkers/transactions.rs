//! Checks that read_committed consumers see a transaction completely or not at all, in its
//! producer's order, and only after the producer has requested the commit. The last stable offset
//! must not pass an open transaction.

use std::collections::{BTreeMap, BTreeSet};

/// Identifies a transaction that a client has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionNumber(pub usize);

type TopicPartition = (&'static str, i32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// The producer has sent the commit and has no response yet.
    CommitSent,
    AbortSent,
    Committed,
    Aborted,
    /// The producer was fenced or died. The transaction can only be committed if the producer had
    /// sent the commit.
    Abandoned {
        commit_sent: bool,
    },
}

impl State {
    fn may_be_seen(self) -> bool {
        matches!(self, State::CommitSent | State::Committed | State::Abandoned { commit_sent: true })
    }
}

struct Transaction {
    id: String,
    owner: usize,
    state: State,
    incarnation: ProducerIncarnation,
    /// Another producer had taken over the id before this one sent the commit.
    is_fenced: bool,
    expires_ms: i64,
    planned: Vec<(TopicPartition, String)>,
    /// The offsets of the acknowledged records.
    offsets: Vec<(TopicPartition, i64)>,
    seen: BTreeSet<String>,
}

/// The InitProducerId requests for one transactional id.
#[derive(Clone, Copy, Default)]
struct Inits {
    sent: usize,
    answered: usize,
    /// The highest producer id and epoch in any response. Responses may arrive out of order.
    latest: (i64, i16),
}

/// The producer id and epoch that InitProducerId returned, and the number of such requests for the
/// id by then.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProducerIncarnation {
    identity: (i64, i16),
    sent: usize,
}

#[derive(Default)]
pub struct Transactions {
    all: Vec<Transaction>,
    inits: BTreeMap<String, Inits>,
    now_ms: i64,
    /// The last transaction and record that were read, by partition and owner.
    last: BTreeMap<(TopicPartition, usize), (usize, usize)>,
    /// The transaction whose record read_uncommitted consumers found at each partition and offset.
    in_log: BTreeMap<(TopicPartition, i64), usize>,
    violations: Vec<String>,
}

impl Transactions {
    /// Begins a transaction and returns the records to write. Each value gets a prefix that
    /// [`parse`] reads back. An `owner` runs one transaction at a time.
    pub fn begin(
        &mut self,
        (id, incarnation): (&str, ProducerIncarnation),
        owner: usize,
        (now_ms, timeout_ms): (i64, i64),
        records: &[(TopicPartition, String)],
    ) -> (TransactionNumber, Vec<(TopicPartition, String)>) {
        let number = self.all.len();
        let named = records.iter().enumerate();
        let planned: Vec<_> = named.map(|(i, (key, rest))| (*key, format!("x{number}/{i}:{rest}"))).collect();
        self.all.push(Transaction {
            id: id.to_owned(),
            owner,
            state: State::Open,
            incarnation,
            is_fenced: false,
            expires_ms: now_ms + timeout_ms,
            planned: planned.clone(),
            offsets: Vec::new(),
            seen: BTreeSet::new(),
        });
        (TransactionNumber(number), planned)
    }

    pub fn set_now(&mut self, now_ms: i64) {
        self.now_ms = now_ms;
    }

    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    pub fn on_init_sent(&mut self, id: &str) {
        self.inits.entry(id.to_owned()).or_default().sent += 1;
    }

    pub fn on_init_answered(&mut self, id: &str) {
        self.inits.entry(id.to_owned()).or_default().answered += 1;
    }

    /// A producer has taken over a transactional id.
    pub fn on_initialized(&mut self, id: &str, identity: (i64, i16)) -> ProducerIncarnation {
        let inits = self.inits.entry(id.to_owned()).or_default();
        inits.latest = inits.latest.max(identity);
        ProducerIncarnation { identity, sent: inits.sent }
    }

    fn has_successor(&self, transaction: &Transaction) -> bool {
        self.inits.get(&transaction.id).is_some_and(|inits| inits.latest > transaction.incarnation.identity)
    }

    /// Whether neither a timeout nor another producer can have ended the transaction.
    pub fn is_surely_open(&self, TransactionNumber(number): TransactionNumber) -> bool {
        let transaction = &self.all[number];
        // An unanswered InitProducerId may arrive at any time and abort the open transaction.
        let is_alone = |inits: &Inits| inits.sent == inits.answered && inits.sent == transaction.incarnation.sent;
        let is_commit_sent = transaction.state == State::CommitSent;
        (transaction.state == State::Open || is_commit_sent)
            && self.inits.get(&transaction.id).is_some_and(is_alone)
            && self.now_ms < transaction.expires_ms
    }

    pub fn on_produced(
        &mut self,
        TransactionNumber(number): TransactionNumber,
        topic: &'static str,
        partition: i32,
        offset: i64,
    ) {
        if offset >= 0 {
            self.all[number].offsets.push(((topic, partition), offset));
        }
    }

    pub fn on_end_sent(&mut self, TransactionNumber(number): TransactionNumber, commit: bool) {
        let has_successor = self.has_successor(&self.all[number]);
        let transaction = &mut self.all[number];
        if transaction.state == State::Open {
            transaction.is_fenced = has_successor;
            transaction.state = if commit { State::CommitSent } else { State::AbortSent };
        }
    }

    pub fn on_ended(&mut self, TransactionNumber(number): TransactionNumber, commit: bool) {
        let transaction = &mut self.all[number];
        if transaction.is_fenced && commit {
            self.violations.push(format!("transaction {number} of {} was fenced and is committed", transaction.id));
        }
        transaction.state = if commit { State::Committed } else { State::Aborted };
    }

    pub fn on_abandoned(&mut self, TransactionNumber(number): TransactionNumber) {
        let transaction = &mut self.all[number];
        let commit_sent = transaction.state == State::CommitSent;
        transaction.state = State::Abandoned { commit_sent };
    }

    pub fn committed(&self) -> usize {
        self.all.iter().filter(|transaction| transaction.state == State::Committed).count()
    }

    /// A read_committed consumer has received a record.
    pub fn on_read_committed(&mut self, key: TopicPartition, offset: i64, value: &str) {
        let Some((number, index)) = parse(value) else { return };
        let Some(transaction) = self.all.get_mut(number) else { return };
        let (topic, partition) = key;
        if !transaction.state.may_be_seen() || transaction.is_fenced {
            let state = transaction.state;
            self.violations.push(format!("{value} at {offset} of {topic}-{partition} was read and is {state:?}"));
        }
        if !transaction.seen.insert(value.to_owned()) {
            self.violations.push(format!("{value} was read twice, the second time at {offset} of {topic}-{partition}"));
        }
        let before = self.last.insert((key, transaction.owner), (number, index));
        if before.is_some_and(|before| before >= (number, index)) {
            self.violations.push(format!("{value} at {offset} of {topic}-{partition} comes after {before:?}"));
        }
    }

    /// A read_uncommitted consumer has received a record.
    pub fn on_read_uncommitted(&mut self, key: TopicPartition, offset: i64, value: &str) {
        let Some((number, _)) = parse(value) else { return };
        self.in_log.insert((key, offset), number);
    }

    /// Checks the last stable offset of a fetch response. It must not be beyond a transaction that
    /// is still open.
    pub fn on_last_stable_offset(&mut self, key: TopicPartition, last_stable_offset: i64) {
        for number in (0..self.all.len()).rev().take(64) {
            let transaction = &self.all[number];
            let is_open = transaction.state == State::Open && self.is_surely_open(TransactionNumber(number));
            let passed = transaction.offsets.iter().find(|(of, at)| *of == key && *at < last_stable_offset);
            if let Some(((topic, partition), at)) = passed.filter(|_| is_open) {
                self.violations.push(format!(
                    "the last stable offset of {topic}-{partition} is {last_stable_offset}, beyond the open transaction \
                     {number} at {at}"
                ));
            }
        }
    }

    /// Runs the final checks. Call it after everything has been read.
    pub fn finish(&mut self) {
        for (number, transaction) in self.all.iter().enumerate() {
            // Acknowledged records are in the log, even if their transaction was aborted.
            let lost = transaction.offsets.iter().find(|at| self.in_log.get(at) != Some(&number));
            if let Some(((topic, partition), at)) = lost {
                self.violations.push(format!(
                    "{at} of {topic}-{partition} was acknowledged to transaction {number} and is missing"
                ));
            }
            let missing = transaction.planned.iter().find(|(_, value)| !transaction.seen.contains(value));
            let Some((key, value)) = missing else { continue };
            let is_partial = !transaction.seen.is_empty();
            if transaction.state == State::Committed || is_partial {
                let (state, seen) = (transaction.state, transaction.seen.len());
                self.violations.push(format!(
                    "transaction {number} is {state:?}, {seen} records were read, not {value} of {key:?}"
                ));
            }
        }
    }
}

/// Returns the number of a record's transaction and its index in that transaction.
pub fn parse(value: &str) -> Option<(usize, usize)> {
    let (name, _) = value.strip_prefix('x')?.split_once(':')?;
    let (number, index) = name.split_once('/')?;
    Some((number.parse().ok()?, index.parse().ok()?))
}

//! Finds and ends hanging transactions (KIP-664), which are open transactions that no coordinator knows. They would
//! block the last stable offset, and with it all `read_committed` consumers, forever. An unclean election that loses a
//! marker can leave one behind, and so can a coordinator that loses its record.
//!
//! `hanging_outcome.rs` decides how one ends. A transaction counts as hanging only if all of the following hold:
//!
//! - The transaction has been unchanged in the log for longer than the maximum transaction timeout, under one leader
//!   and by this broker's clock.
//!
//! - Every partition of `__transaction_state` has had the same leader and leader epoch for that whole time.
//!
//! - Two consecutive rounds find no coordinator for it. In a round, the broker asks each of those leaders for the
//!   producer's transactional ids (ListTransactions) and then for their partitions (DescribeTransactions). It also
//!   describes one unused probe id per partition, which proves that the leader serves all its partitions. The first
//!   round thus proves that the coordinators were loaded when the second round asked them.
//!
//! - No ACL can have filtered their responses. Otherwise the transaction is only reported.
//!
//! The marker carries the producer epoch of the transaction's batches and the epoch of its last coordinator, so it
//! fences nobody. It is appended in the same turn in which the transaction was last seen, so it cannot affect a later
//! transaction of the producer. Apache Kafka's coordinators answer these requests in the same way.

use std::collections::{BTreeMap, BTreeSet};

use coordinator::transactions::{TRANSACTIONS_TOPIC, TransactionState};
use coordinator::{Producer, partition_of};
use metadata::config::NodeConfig;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::{DescribeTransactionsRequest, DescribeTransactionsResponse};
use protocol::messages::{ListTransactionsRequest, ListTransactionsResponse};
use protocol::time::Now;
use protocol::wire::UnknownTags;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use replication::Access;

use super::Coordinators;
use super::hanging_outcome::{CoordinatorState, LogEvidence, OWN_EPOCH_TAG, UNFILTERED_TAG, outcome};
use super::runtime::EndMarker;
use super::transactions::CoordinatorOp;
use crate::links::Outgoing;
use crate::replicas::Replicas;
use crate::world::World;

/// The margin added to the maximum transaction timeout. It is capped at that timeout.
const MARGIN_MS: i64 = 60_000;
/// The number of consecutive rounds that must find no coordinator.
const ROUNDS: u32 = 2;
/// The limits on producers per round and on transactional ids per coordinator. Other producers wait for a later round.
const PRODUCERS_MAX: usize = 256;
const IDS_MAX: usize = 1024;
/// The number of candidate names per partition in the search for probe ids.
const TRIES: i32 = 100;

/// The state of an open transaction in the log.
#[derive(Clone, Copy, PartialEq, Eq)]
struct OpenTransaction {
    leader_epoch: LeaderEpoch,
    epoch: i16,
    first_offset: Offset,
    last_offset: Offset,
    coordinator_epoch: i32,
    began_under_this_leader: bool,
}

struct Suspect {
    transaction: OpenTransaction,
    since_ms: i64,
    /// The number of consecutive rounds that found no coordinator for the transaction.
    rounds: u32,
    /// The operator was told that its outcome is unknown.
    is_reported: bool,
}

/// Leader and leader epoch of each partition of `__transaction_state`.
type Leaders = BTreeMap<i32, (NodeId, LeaderEpoch)>;

struct Round {
    number: u64,
    coordinators: Leaders,
    producers: BTreeSet<i64>,
    /// The brokers that have not sent all their responses yet.
    awaited: BTreeSet<NodeId>,
    /// The producer id, topic and partition of each open transaction that a coordinator reported.
    known: BTreeSet<(i64, String, i32)>,
    states: BTreeMap<i64, CoordinatorState>,
    /// A coordinator whose ACLs may have hidden transactions or topics.
    filtered_by: Option<NodeId>,
}

impl Round {
    /// Brokers of Apache Kafka and of earlier releases confirm nothing. They may have an authorizer before this broker has one.
    fn note_filter(&mut self, broker: NodeId, tags: &UnknownTags, world: &World<'_>) {
        let is_secured = world.config.authorizer.is_some() || !world.image.acls.is_empty();
        if is_secured && !tags.contains(UNFILTERED_TAG) {
            self.filtered_by = Some(broker);
        }
    }
}

/// One request of a round to one broker.
pub(crate) enum HangingQuery {
    List {
        round: u64,
        broker: NodeId,
    },
    /// `ids` has the listed transactional ids with their producer ids. The probe ids are unused.
    Describe {
        round: u64,
        broker: NodeId,
        ids: BTreeMap<String, i64>,
        probe_ids: BTreeSet<String>,
    },
}

/// Invariant: every suspect was an open transaction in a partition that this broker led at the last scan.
pub(crate) struct HangingTransactions {
    is_on: bool,
    limit_ms: i64,
    period_ms: i64,
    due_ms: i64,
    suspects: BTreeMap<(PartitionKey, i64), Suspect>,
    coordinators: Leaders,
    coordinators_since_ms: i64,
    round: Option<Round>,
    round_next: u64,
}

impl HangingTransactions {
    pub fn new(config: &NodeConfig, now: Now) -> Self {
        let longest_ms = config.transaction_max_timeout_ms;
        let period_ms = config.transaction_abort_timed_out_transaction_cleanup_interval_ms;
        Self {
            is_on: config.zwirn_transaction_orphans_abort_enable && config.roles.broker,
            limit_ms: longest_ms.saturating_add(longest_ms.min(MARGIN_MS)),
            period_ms,
            due_ms: now.mono_ms.saturating_add(period_ms),
            suspects: BTreeMap::new(),
            coordinators: BTreeMap::new(),
            coordinators_since_ms: now.mono_ms,
            round: None,
            round_next: 0,
        }
    }

    pub fn next_deadline(&self) -> i64 {
        if self.is_on { self.due_ms } else { i64::MAX }
    }

    fn is_overdue(&self, suspect: &Suspect, now: Now) -> bool {
        now.mono_ms - suspect.since_ms >= self.limit_ms
    }

    fn round(&mut self, number: u64) -> Option<&mut Round> {
        self.round.as_mut().filter(|round| round.number == number)
    }

    /// Discards a round in which a broker did not respond or was no longer the coordinator.
    fn discard_round(&mut self, number: u64) {
        if self.round(number).is_some() {
            self.round = None;
            self.suspects.values_mut().for_each(|suspect| suspect.rounds = 0);
        }
    }
}

impl Coordinators {
    /// Scans for suspects and starts a round for those that are old enough.
    pub(super) fn poll_hanging_transactions(&mut self, replicas: &mut Replicas, world: &World<'_>) {
        if world.now.mono_ms < self.hanging.next_deadline() {
            return;
        }
        self.watch_transactions(replicas, world);
        let hanging = &mut self.hanging;
        hanging.due_ms = world.now.mono_ms.saturating_add(hanging.period_ms);
        let is_settled = world.now.mono_ms - hanging.coordinators_since_ms >= hanging.limit_ms;
        if hanging.round.is_some() || !is_settled || hanging.coordinators.is_empty() {
            return;
        }
        let overdue = hanging.suspects.iter().filter(|(_, suspect)| hanging.is_overdue(suspect, world.now));
        let producers: BTreeSet<i64> = overdue.map(|((_, id), _)| *id).take(PRODUCERS_MAX).collect();
        if !producers.is_empty() && has_controller_contact(world) {
            self.begin_round(producers);
        }
    }

    fn watch_transactions(&mut self, replicas: &Replicas, world: &World<'_>) {
        let partitions = world.image.topic(TRANSACTIONS_TOPIC).into_iter().flat_map(|topic| &topic.partitions);
        let coordinators: Leaders = partitions.map(|(id, p)| (*id, (p.leader, p.leader_epoch))).collect();
        let hanging = &mut self.hanging;
        if coordinators != hanging.coordinators {
            hanging.coordinators = coordinators;
            hanging.coordinators_since_ms = world.now.mono_ms;
        }
        let mut known = std::mem::take(&mut hanging.suspects);
        // The marker of a transaction that looks open may lie in damaged bytes.
        let is_intact = |key: PartitionKey, partition: &replication::Partition| {
            !partition.log().has_stale_producers() && !replicas.may_regain_records(key)
        };
        // A mirror's transactions belong to its source's coordinators.
        let is_own =
            |partition: &replication::Partition| matches!(partition.access(), Access::Writable | Access::Fenced);
        for (key, partition) in
            replicas.leaders().filter(|(key, partition)| is_own(partition) && is_intact(*key, partition))
        {
            let leader_epoch = partition.leader_epoch();
            for (first_offset, id, entry) in partition.log().producers().open_transactions() {
                let transaction = OpenTransaction {
                    leader_epoch,
                    epoch: entry.epoch,
                    first_offset,
                    last_offset: entry.batches.back().map_or(Offset::NONE, |batch| batch.last_offset),
                    coordinator_epoch: entry.coordinator_epoch,
                    began_under_this_leader: partition.leader_epoch_start().is_some_and(|start| start <= first_offset),
                };
                let suspect = known.remove(&(key, id)).filter(|suspect| suspect.transaction == transaction);
                let suspect = suspect.unwrap_or(Suspect {
                    transaction,
                    since_ms: world.now.mono_ms,
                    rounds: 0,
                    is_reported: false,
                });
                hanging.suspects.insert((key, id), suspect);
            }
        }
    }

    fn begin_round(&mut self, producers: BTreeSet<i64>) {
        let hanging = &mut self.hanging;
        let number = hanging.round_next;
        hanging.round_next += 1;
        let brokers: BTreeSet<NodeId> = hanging.coordinators.values().map(|(leader, _)| *leader).collect();
        let filters: Vec<i64> = producers.iter().copied().collect();
        hanging.round = Some(Round {
            number,
            coordinators: hanging.coordinators.clone(),
            producers,
            awaited: brokers.clone(),
            known: BTreeSet::new(),
            states: BTreeMap::new(),
            filtered_by: None,
        });
        tracing::info!(
            producers = filters.len(),
            "open transactions exceed the maximum timeout; checking them with the coordinators"
        );
        for broker in brokers {
            let unknown_tags = UnknownTags::one(UNFILTERED_TAG, &[]);
            let request =
                ListTransactionsRequest { producer_id_filters: filters.clone(), unknown_tags, ..Default::default() };
            let op = CoordinatorOp::Hanging(HangingQuery::List { round: number, broker });
            self.ask_broker(broker, op, Outgoing::within((0, 1), request));
        }
    }

    pub(super) fn on_hanging_answer(
        &mut self,
        op: HangingQuery,
        version: i16,
        body: &[u8],
        replicas: &mut Replicas,
        world: &World<'_>,
    ) {
        let number = match &op {
            HangingQuery::List { round, .. } | HangingQuery::Describe { round, .. } => *round,
        };
        let accepted = match op {
            HangingQuery::List { broker, .. } => self.on_listed((number, broker), (version, body), world),
            HangingQuery::Describe { broker, ids, probe_ids, .. } => {
                self.on_described((number, broker), &ids, probe_ids, (version, body), world)
            }
        };
        if accepted.is_none() {
            return self.hanging.discard_round(number);
        }
        if self.hanging.round(number).is_some_and(|round| round.awaited.is_empty()) {
            self.finish_round(replicas, world);
        }
    }

    pub(super) fn on_hanging_failure(&mut self, op: &HangingQuery) {
        let (HangingQuery::List { round, .. } | HangingQuery::Describe { round, .. }) = op;
        self.hanging.discard_round(*round);
    }

    /// Returns `None` if the response invalidates the round.
    fn on_listed(
        &mut self,
        (number, broker): (u64, NodeId),
        (version, body): (i16, &[u8]),
        world: &World<'_>,
    ) -> Option<()> {
        let response: ListTransactionsResponse<'_> = decode_all(body, version).ok()?;
        let round = self.hanging.round(number)?;
        if response.error_code != 0 || response.transaction_states.len() > IDS_MAX {
            return None;
        }
        round.note_filter(broker, &response.unknown_tags, world);
        let listed = response.transaction_states.iter();
        let ids: BTreeMap<String, i64> =
            listed.map(|t| (t.transactional_id.clone().into_owned(), t.producer_id)).collect();
        let led = round.coordinators.iter().filter(|(_, (leader, _))| *leader == broker);
        let partitions: BTreeSet<i32> = led.map(|(partition, _)| *partition).collect();
        let probe_ids = probe_ids_for(&partitions, i32::try_from(round.coordinators.len()).ok()?, &ids)?;
        let asked = ids.keys().chain(&probe_ids).map(|id| id.clone().into()).collect();
        let request = DescribeTransactionsRequest {
            transactional_ids: asked,
            unknown_tags: UnknownTags::one(OWN_EPOCH_TAG, &[]).and(UNFILTERED_TAG, &[]),
        };
        let op = CoordinatorOp::Hanging(HangingQuery::Describe { round: number, broker, ids, probe_ids });
        self.ask_broker(broker, op, Outgoing::within((0, 0), request));
        Some(())
    }

    fn on_described(
        &mut self,
        (number, broker): (u64, NodeId),
        ids: &BTreeMap<String, i64>,
        mut probe_ids: BTreeSet<String>,
        (version, body): (i16, &[u8]),
        world: &World<'_>,
    ) -> Option<()> {
        let response: DescribeTransactionsResponse<'_> = decode_all(body, version).ok()?;
        let round = self.hanging.round(number)?;
        round.note_filter(broker, &response.unknown_tags, world);
        let mut described = 0;
        for state in &response.transaction_states {
            match ErrorCode::from_i16(state.error_code) {
                ErrorCode::None | ErrorCode::TransactionalIdNotFound => {}
                ErrorCode::TransactionalIdAuthorizationFailed => round.filtered_by = Some(broker),
                _ => return None,
            }
            if probe_ids.remove(state.transactional_id.as_ref()) {
                continue;
            }
            let producer_id = ids.get(state.transactional_id.as_ref())?;
            described += 1;
            // The id has expired or has moved on to another producer id since it was listed.
            if state.producer_id != *producer_id || state.error_code != 0 {
                return None;
            }
            let has_own_epoch = state.unknown_tags.get(OWN_EPOCH_TAG) == Some(&[1]);
            let (name, epoch) = (&state.transaction_state, state.producer_epoch);
            round.states.insert(
                *producer_id,
                CoordinatorState { state: TransactionState::from_name(name), epoch, has_own_epoch },
            );
            for topic in &state.topics {
                let name = topic.topic.as_ref();
                round.known.extend(topic.partitions.iter().map(|p| (*producer_id, name.to_owned(), *p)));
            }
        }
        if !probe_ids.is_empty() || described != ids.len() {
            return None;
        }
        round.awaited.remove(&broker);
        Some(())
    }

    /// Called when all coordinators have responded.
    fn finish_round(&mut self, replicas: &mut Replicas, world: &World<'_>) {
        self.watch_transactions(replicas, world);
        let has_contact = has_controller_contact(world);
        let hanging = &mut self.hanging;
        let Some(round) = hanging.round.take() else { return };
        if round.coordinators != hanging.coordinators || !has_contact {
            hanging.suspects.values_mut().for_each(|suspect| suspect.rounds = 0);
            return;
        }
        let mut found = Vec::new();
        let limit_ms = hanging.limit_ms;
        for ((key, id), suspect) in &mut hanging.suspects {
            if !round.producers.contains(id) || world.now.mono_ms - suspect.since_ms < limit_ms {
                continue;
            }
            let Some(topic) = world.image.topics.get(&key.topic_id) else { continue };
            let next_check_ms = world.now.mono_ms - limit_ms + limit_ms.min(MARGIN_MS);
            if round.known.contains(&(*id, topic.name.clone(), key.partition)) {
                (suspect.rounds, suspect.since_ms) = (0, next_check_ms);
                continue;
            }
            suspect.rounds += 1;
            if suspect.rounds < ROUNDS {
                continue;
            }
            let OpenTransaction { epoch, first_offset, began_under_this_leader, .. } = suspect.transaction;
            let outcome = outcome(LogEvidence { epoch, began_under_this_leader }, round.states.get(id).copied());
            match outcome.filter(|_| round.filtered_by.is_none()) {
                Some(commit) => found.push((topic.name.clone(), key.partition, *id, suspect.transaction, commit)),
                None if std::mem::replace(&mut suspect.is_reported, true) => {
                    (suspect.rounds, suspect.since_ms) = (0, next_check_ms)
                }
                None => tracing::error!(
                    topic = topic.name,
                    partition = key.partition,
                    producer = id,
                    first_offset = first_offset.0,
                    may_be_hidden_by_broker = round.filtered_by.map(|id| id.0),
                    "a hanging transaction blocks read_committed consumers, and stays open because it may be committed in other partitions. See docs/guarantees.md"
                ),
            }
        }
        for (topic, partition, id, transaction, commit) in found {
            self.end_hanging((&topic, partition), (id, transaction), commit, replicas, world);
        }
    }

    // DIFFERS: the partition leader ends an open transaction that no coordinator knows if its outcome is certain, unless
    // `zwirn.transaction.orphans.abort.enable` is false. In Kafka, the partition's last stable offset is stuck until an
    // operator runs `kafka-transactions find-hanging` and `abort` (KAFKA-20716, KIP-664).
    fn end_hanging(
        &mut self,
        (topic, partition): (&str, i32),
        (id, transaction): (i64, OpenTransaction),
        commit: bool,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) {
        let end = EndMarker {
            producer: Producer { id, epoch: transaction.epoch },
            commit,
            coordinator_epoch: transaction.coordinator_epoch.max(0),
            transaction_version: 0,
        };
        match self.end_transaction((topic, partition), &end, replicas, world) {
            Ok(_) if commit => tracing::warn!(
                topic,
                partition,
                producer = id,
                first_offset = transaction.first_offset.0,
                "the log had lost the marker of a committed transaction, and has a new one"
            ),
            Ok(_) => tracing::warn!(
                topic,
                partition,
                producer = id,
                epoch = transaction.epoch,
                first_offset = transaction.first_offset.0,
                "a transaction that no coordinator knows is aborted"
            ),
            // The next round tries again.
            Err(code) => {
                tracing::warn!(topic, partition, producer = id, error = code.name(), "cannot end a hanging transaction")
            }
        }
    }
}

/// A broker that has lost contact with the controller cannot trust its view of the coordinators or of its own
/// leadership.
fn has_controller_contact(world: &World<'_>) -> bool {
    let heard_ms = world.broker.map_or(i64::MIN, |broker| broker.heard_ms);
    world.now.mono_ms.saturating_sub(heard_ms) < world.config.broker_session_timeout_ms
}

/// Returns one transactional id for each partition that maps to it and is not in use.
fn probe_ids_for(partitions: &BTreeSet<i32>, count: i32, taken: &BTreeMap<String, i64>) -> Option<BTreeSet<String>> {
    let mut left = partitions.clone();
    let mut names = BTreeSet::new();
    for i in 0..count.saturating_mul(TRIES) {
        if left.is_empty() {
            break;
        }
        let name = format!("zwirn-asks-{i}");
        if !taken.contains_key(&name) && left.remove(&partition_of(&name, count)) {
            names.insert(name);
        }
    }
    left.is_empty().then_some(names)
}

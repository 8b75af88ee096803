//! The services that a shard gives to its groups: configuration, writes, responses, timers and random ids. A group
//! changes only itself and this context, so it cannot reach another group.

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::config::GroupConfig;
use crate::consumer::RegexQuery;
use crate::events::{RebalanceEvent, ShardEvent};
use crate::footprint::{ChangedGroups, NOBODY, key_of};
use crate::machine::{Output, Producer, Ticket, Token, VerificationGuard};
use crate::offsets::OffsetChange;
use crate::records::Record;
use crate::share::{ShareHeartbeat, ShareLoad, StateOperation};

#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    Join(JoinGroupResponse<'static>),
    Sync(SyncGroupResponse<'static>),
    Leave(LeaveGroupResponse<'static>),
    OffsetCommit(OffsetCommitResponse<'static>),
    OffsetDelete(OffsetDeleteResponse<'static>),
    TxnOffsetCommit(TxnOffsetCommitResponse<'static>),
    ConsumerHeartbeat(ConsumerGroupHeartbeatResponse<'static>),
    StreamsHeartbeat(Box<StreamsGroupHeartbeatResponse<'static>>),
    /// The result for one group of a DeleteGroups request.
    Deleted(ErrorCode),
    ShareHeartbeat(Box<ShareHeartbeat>),
    AlterShareOffsets(AlterShareGroupOffsetsResponse<'static>),
    DeleteShareOffsets(DeleteShareGroupOffsetsResponse<'static>),
    /// The request continues in `GroupShard::finish_operation` once the share coordinators have answered.
    ShareOperation(Box<StateOperation>),
}

impl Response {
    /// Estimates the memory of a response that can be much larger than its request.
    pub(crate) fn memory_bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 80;
        macro_rules! bytes_of {
            ($lists:expr, $name:ident) => {
                $lists.map(|list| ENTRY_BYTES + list.$name.len() + 4 * list.partitions.len()).sum::<usize>()
            };
            ($assignment:expr) => {
                $assignment.iter().flat_map(|a| &a.topic_partitions).map(|t| ENTRY_BYTES + 4 * t.partitions.len()).sum()
            };
        }
        match self {
            Response::Join(response) => response.members.iter().map(|m| ENTRY_BYTES + m.metadata.len()).sum(),
            Response::Sync(response) => response.assignment.len(),
            Response::Leave(response) => response.members.iter().map(|m| ENTRY_BYTES + m.member_id.len()).sum(),
            Response::ConsumerHeartbeat(response) => bytes_of!(response.assignment),
            Response::ShareHeartbeat(heartbeat) => bytes_of!(heartbeat.response.assignment),
            Response::StreamsHeartbeat(response) => {
                let endpoints = response.partitions_by_user_endpoint.iter().flatten();
                let topics = endpoints.clone().flat_map(|e| e.active_partitions.iter().chain(&e.standby_partitions));
                let tasks = [&response.active_tasks, &response.standby_tasks].into_iter().flatten().flatten();
                let hosts: usize = endpoints.map(|endpoint| ENTRY_BYTES + endpoint.user_endpoint.host.len()).sum();
                hosts + bytes_of!(topics, topic) + bytes_of!(tasks, subtopology_id)
            }
            // These are small, or about as large as their requests.
            Response::OffsetCommit(_)
            | Response::OffsetDelete(_)
            | Response::TxnOffsetCommit(_)
            | Response::Deleted(_)
            | Response::AlterShareOffsets(_)
            | Response::DeleteShareOffsets(_)
            | Response::ShareOperation(_) => 0,
        }
    }
}

/// The action to run when a write is committed.
pub(crate) enum OnCommit {
    /// The group has changed in memory already.
    Group {
        group: String,
        response: Option<(Token, Response)>,
    },
    /// The assignments that a group's leader computed for a generation take effect.
    Assign {
        group: String,
        generation: i32,
        assignments: BTreeMap<String, Vec<u8>>,
    },
    Offsets {
        group: String,
        offsets: Vec<OffsetChange>,
        response: Option<(Token, Response)>,
    },
    DeleteGroup {
        group: String,
        response: Option<(Token, Response)>,
    },
    /// A transaction's offsets are in the log. They stay pending until the transaction ends.
    PendingOffsets {
        producer_id: i64,
        group: String,
        response: Option<(Token, Response)>,
    },
}

impl OnCommit {
    pub fn group(&self) -> &str {
        match self {
            OnCommit::Group { group, .. }
            | OnCommit::Assign { group, .. }
            | OnCommit::Offsets { group, .. }
            | OnCommit::DeleteGroup { group, .. }
            | OnCommit::PendingOffsets { group, .. } => group,
        }
    }
}

/// The client whose request is being handled.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    pub key: u64,
    /// Whether it has memory for a new target assignment. If not, its group gets none that has more partitions.
    pub may_assign: bool,
    /// Whether it may begin another operation at the share coordinators.
    pub may_operate: bool,
    /// The broker keeps the request until its response.
    pub request_bytes: usize,
}

impl Sender {
    /// Timers have no client.
    pub(crate) const NOBODY: Sender = Sender { key: NOBODY, may_assign: true, may_operate: true, request_bytes: 0 };
}

/// A smaller write or response counts for its sender only while more than [`FEW_WAITING`] wait.
const COUNTED_BYTES: usize = 4 << 10;
const FEW_WAITING: usize = 64;
/// The memory of a waiting write or response, besides its contents.
const WAITING_BYTES: usize = 1 << 10;

/// Invariants: `writes` holds exactly the writes that are neither committed nor refused; every key of `deferred` is in
/// `writes`.
pub(crate) struct Context {
    pub config: GroupConfig,
    /// Counts the topic changes that may affect an assignment.
    pub topics_version: u64,
    /// The latest metadata version that created topics. Regular expressions may match those topics.
    pub new_topics_version: i64,
    pub changed: ChangedGroups,
    pub sender: Sender,
    pub share_load: ShareLoad,
    /// The regular expressions that a worker has to match.
    pub regex_queries: Vec<RegexQuery>,
    /// The groups' timers as (time, group id).
    timers: BTreeSet<(i64, String)>,
    outputs: Vec<Output<Response>>,
    events: Vec<ShardEvent>,
    rng: fastrand::Rng,
    /// Each write has the key of its sender.
    writes: BTreeMap<Ticket, (u64, OnCommit)>,
    /// The keys of `writes` by the hash of their group's id.
    writes_by_group: BTreeSet<(u64, Ticket)>,
    /// The senders and the bytes of the large ones among `writes` and among the responses that wait for them.
    charges: BTreeMap<Ticket, Vec<(u64, usize)>>,
    /// The sum of `charges` for each sender that has any.
    bytes_by_sender: BTreeMap<u64, usize>,
    /// Responses that wait for a write which they do not own.
    deferred: BTreeMap<Ticket, Vec<(Token, Response)>>,
    ticket_next: u64,
}

impl Context {
    pub fn new(config: GroupConfig, seed: u64) -> Self {
        Self {
            config,
            topics_version: 0,
            new_topics_version: -1,
            changed: ChangedGroups::default(),
            sender: Sender::NOBODY,
            share_load: ShareLoad::default(),
            regex_queries: Vec::new(),
            timers: BTreeSet::new(),
            outputs: Vec::new(),
            events: Vec::new(),
            rng: fastrand::Rng::with_seed(seed),
            writes: BTreeMap::new(),
            writes_by_group: BTreeSet::new(),
            charges: BTreeMap::new(),
            bytes_by_sender: BTreeMap::new(),
            deferred: BTreeMap::new(),
            ticket_next: 0,
        }
    }

    pub fn random_up_to(&mut self, max: usize) -> usize {
        self.rng.usize(..=max)
    }

    pub fn random_id(&mut self) -> Uuid {
        let mut bytes = [0; 16];
        self.rng.fill(&mut bytes);
        Uuid::from_random(bytes)
    }

    /// Makes the group's timer fire no later than `at_ms`. `wake_ms` is the group's record of its timer. The timer is
    /// never postponed, so a heartbeat that extends a session costs no update.
    pub fn set_timer(&mut self, group_id: &str, wake_ms: &mut i64, at_ms: i64) {
        if at_ms < *wake_ms {
            self.cancel_timer(group_id, wake_ms);
            *wake_ms = at_ms;
            self.timers.insert((at_ms, group_id.to_owned()));
        }
    }

    pub fn cancel_timer(&mut self, group_id: &str, wake_ms: &mut i64) {
        self.timers.remove(&(std::mem::replace(wake_ms, i64::MAX), group_id.to_owned()));
    }

    /// Asserts that these are all timers.
    pub fn check_timers<'a>(&self, expected: impl Iterator<Item = (i64, &'a str)>) {
        let timers = self.timers.iter().map(|(at_ms, id)| (*at_ms, id.as_str()));
        assert_eq!(BTreeSet::from_iter(timers), expected.filter(|(at_ms, _)| *at_ms < i64::MAX).collect());
    }

    pub fn next_timer_ms(&self) -> i64 {
        self.timers.first().map_or(i64::MAX, |(at_ms, _)| *at_ms)
    }

    /// Removes a timer that is due, and returns its group.
    pub fn take_due_timer(&mut self, now: Now) -> Option<String> {
        if self.next_timer_ms() <= now.mono_ms { self.timers.pop_first().map(|(_, id)| id) } else { None }
    }

    pub fn next_ticket(&self) -> Ticket {
        Ticket(self.ticket_next)
    }

    /// Replayed offsets also take a ticket, so that tickets order them against later writes.
    pub fn take_ticket(&mut self) -> Ticket {
        self.ticket_next += 1;
        Ticket(self.ticket_next - 1)
    }

    pub fn await_write(&mut self, action: OnCommit) -> Ticket {
        let ticket = self.take_ticket();
        self.writes_by_group.insert((key_of(action.group()), ticket));
        self.writes.insert(ticket, (self.sender.key, action));
        ticket
    }

    fn begin_write(&mut self, records: &[Record], action: OnCommit) -> Ticket {
        let bytes = records.iter().map(|record| record.key.len() + record.value.as_ref().map_or(0, Vec::len)).sum();
        if let OnCommit::Group { group, .. } | OnCommit::Assign { group, .. } = &action {
            self.changed.note(group, bytes);
        }
        let ticket = self.await_write(action);
        self.charge(ticket, bytes, self.writes.len());
        ticket
    }

    /// Counts the bytes for the sender until the write has ended. A client that closes its connections can have any number waiting.
    fn charge(&mut self, ticket: Ticket, bytes: usize, waiting: usize) {
        if bytes >= COUNTED_BYTES || waiting > FEW_WAITING {
            let bytes = bytes + WAITING_BYTES + self.sender.request_bytes;
            self.charges.entry(ticket).or_default().push((self.sender.key, bytes));
            *self.bytes_by_sender.entry(self.sender.key).or_default() += bytes;
        }
    }

    pub fn write(&mut self, records: Vec<Record>, action: OnCommit) {
        let ticket = self.begin_write(&records, action);
        self.outputs.push(Output::Write(ticket, records));
    }

    pub fn write_group(&mut self, group: &str, records: Vec<Record>) {
        self.write(records, OnCommit::Group { group: group.to_owned(), response: None });
    }

    pub fn write_in_transaction(
        &mut self,
        producer: Producer,
        guard: VerificationGuard,
        records: Vec<Record>,
        action: OnCommit,
    ) {
        let ticket = self.begin_write(&records, action);
        self.outputs.push(Output::WriteInTransaction(ticket, producer, guard, records));
    }

    pub fn uncommitted_writes(&self) -> impl Iterator<Item = &OnCommit> {
        self.writes.values().map(|(_, action)| action)
    }

    /// Returns the group's uncommitted writes in the order of the log.
    pub fn writes_of(&self, group: &str) -> impl DoubleEndedIterator<Item = (Ticket, &OnCommit)> {
        let key = key_of(group);
        let tickets = self.writes_by_group.range((key, Ticket(0))..=(key, Ticket(u64::MAX)));
        tickets.map(|(_, ticket)| (*ticket, &self.writes[ticket].1)).filter(move |(_, action)| action.group() == group)
    }

    /// Whether the write is committed or refused.
    pub fn has_ended(&self, ticket: Ticket) -> bool {
        ticket < self.next_ticket() && !self.writes.contains_key(&ticket)
    }

    pub fn uncommitted_bytes_of(&self, sender: u64) -> usize {
        self.bytes_by_sender.get(&sender).copied().unwrap_or(0)
    }

    pub fn uncommitted_write(&mut self, ticket: Ticket) -> Option<&mut OnCommit> {
        self.writes.get_mut(&ticket).map(|(_, action)| action)
    }

    /// Removes a write that was committed or refused, and returns the key of its sender and its action.
    pub fn take_write(&mut self, ticket: Ticket) -> Option<(u64, OnCommit)> {
        let (writer, action) = self.writes.remove(&ticket)?;
        self.writes_by_group.remove(&(key_of(action.group()), ticket));
        for (sender, bytes) in self.charges.remove(&ticket).unwrap_or_default() {
            match self.uncommitted_bytes_of(sender) - bytes {
                0 => self.bytes_by_sender.remove(&sender),
                left => self.bytes_by_sender.insert(sender, left),
            };
        }
        Some((writer, action))
    }

    pub fn respond(&mut self, token: Token, response: Response) {
        self.outputs.push(Output::Respond(token, response));
    }

    /// Responds once the group's earlier changes are committed, because the response may reveal them. Offsets and other groups
    /// do not delay it, so heartbeats go on while the ISR is too small for writes.
    pub fn respond_when_committed(&mut self, group_id: &str, token: Token, response: Response) {
        let is_change =
            |action: &OnCommit| !matches!(action, OnCommit::Offsets { .. } | OnCommit::PendingOffsets { .. });
        let last = self.writes_of(group_id).rfind(|(_, action)| is_change(action)).map(|(ticket, _)| ticket);
        match last {
            Some(last) => {
                let waiting = self.deferred.get(&last).map_or(0, Vec::len) + self.writes.len();
                self.charge(last, response.memory_bytes(), waiting);
                self.deferred.entry(last).or_default().push((token, response));
            }
            None => self.respond(token, response),
        }
    }

    /// Sends the responses that waited for a write which is now committed.
    pub fn release_deferred(&mut self, ticket: Ticket) {
        for (token, response) in self.deferred.remove(&ticket).unwrap_or_default() {
            self.respond(token, response);
        }
    }

    pub fn take_outputs(&mut self) -> Vec<Output<Response>> {
        std::mem::take(&mut self.outputs)
    }

    pub fn report_rebalance(&mut self, event: RebalanceEvent) {
        self.report(ShardEvent::Rebalance(event));
    }

    pub fn report(&mut self, event: ShardEvent) {
        self.events.push(event);
    }

    pub fn take_events(&mut self) -> Vec<ShardEvent> {
        std::mem::take(&mut self.events)
    }

    pub fn check(&self) {
        assert!(self.writes.keys().all(|ticket| *ticket < self.next_ticket()), "a write has an unissued ticket");
        assert_eq!(self.writes_by_group.len(), self.writes.len(), "the index of writes is stale");
        assert!(self.deferred.keys().all(|ticket| self.writes.contains_key(ticket)), "a response waits for no write");
    }
}

//! The values that share partitions, group coordinators and share coordinators exchange.

use std::sync::Arc;

use protocol::error::ErrorCode;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};

use super::LogHistory;
use super::batches::combine;

/// Names the state that one share group has for one partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharePartitionKey {
    pub group: Arc<str>,
    pub topic: Uuid,
    pub partition: i32,
}

impl SharePartitionKey {
    /// Parses the key of a FindCoordinator request, `group:topicId:partition`. The group id may contain colons.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.rsplitn(3, ':');
        let (partition, topic) = (parts.next()?.parse().ok()?, Uuid::parse(parts.next()?)?);
        let group = parts.next().filter(|group| !group.trim().is_empty())?;
        Some(Self { group: group.into(), topic, partition })
    }

    /// The text whose hash selects the partition of `__share_group_state`.
    pub fn coordinator_key(&self) -> String {
        format!("{}:{}:{}", self.group, self.topic, self.partition)
    }
}

/// Finds keys' partitions of `__share_group_state`. It hashes a group's id once for all its consecutive keys.
#[derive(Default)]
pub struct KeyRouter(Option<(Arc<str>, i32)>);

impl KeyRouter {
    pub fn partition_of(&mut self, key: &SharePartitionKey, partitions: i32) -> i32 {
        self.0.take_if(|(group, _)| *group != key.group);
        let (_, hash) = self.0.get_or_insert_with(|| (key.group.clone(), crate::java_hash(&key.group)));
        crate::partition_of_hash(crate::extend_hash(*hash, &format!(":{}:{}", key.topic, key.partition)), partitions)
    }
}

/// A range of offsets whose records have the same state and delivery count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateBatch {
    pub first_offset: Offset,
    pub last_offset: Offset,
    pub delivery_state: i8,
    pub delivery_count: i16,
}

/// A share partition's change of its stored state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateWrite {
    pub state_epoch: i32,
    pub leader_epoch: LeaderEpoch,
    /// The writer's current epoch, which may be later than that of its read. Apache Kafka sends none.
    pub log_epoch: LeaderEpoch,
    /// −1 leaves the start offset unchanged.
    pub start_offset: Offset,
    /// The number of acknowledged or archived records at or above the start offset (KIP-1226).
    pub delivery_complete_count: i32,
    pub batches: Vec<StateBatch>,
}

impl StateWrite {
    /// Adds a later write with the same epochs. Storing the result has the same effect as storing both.
    pub fn merge(&mut self, later: &StateWrite) {
        (self.start_offset, self.delivery_complete_count) =
            later.progress_after(self.start_offset, self.delivery_complete_count);
        self.log_epoch = later.log_epoch;
        self.batches = combine(&self.batches, &later.batches, self.start_offset);
    }

    /// Returns the start offset and the delivery-complete count after this write. A late write sets neither back.
    pub(super) fn progress_after(&self, start_offset: Offset, delivery_complete_count: i32) -> (Offset, i32) {
        (start_offset, delivery_complete_count).max((self.start_offset, self.delivery_complete_count))
    }
}

/// The state from which a share partition starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredState {
    pub state_epoch: i32,
    /// −1 until a share partition has applied `share.auto.offset.reset`.
    pub start_offset: Offset,
    /// The batches are sorted and do not overlap.
    pub batches: Vec<StateBatch>,
}

impl StoredState {
    /// Sorts and merges the batches, which may come from another node.
    pub fn new(state_epoch: i32, start_offset: Offset, batches: &[StateBatch]) -> Self {
        Self { state_epoch, start_offset, batches: combine(batches, &[], start_offset) }
    }
}

/// The stored state without its batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateSummary {
    pub state_epoch: i32,
    pub leader_epoch: LeaderEpoch,
    pub start_offset: Offset,
    /// −1 if the count is unknown.
    pub delivery_complete_count: i32,
    pub has_dead_letters: bool,
}

/// The part of a request to a share coordinator that concerns one share partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateRequest {
    Initialize {
        state_epoch: i32,
        start_offset: Offset,
        /// If this is known, it replaces the start offset: the group starts where this leader epoch ends.
        after_epoch: LeaderEpoch,
        /// The group repeats an interrupted subscription. A start that the first attempt has stored stays.
        is_repeated: bool,
    },
    /// A read also fences the leaders of earlier epochs.
    Read {
        leader_epoch: LeaderEpoch,
        /// Apache Kafka sends none.
        log: Option<LogHistory>,
    },
    Write(StateWrite),
    Delete,
    ReadSummary,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateResponse {
    Done,
    /// The write is done, but the coordinator is short of memory or ranges. The leader should hand out few records at a time.
    Crowded,
    State(StoredState),
    Summary(StateSummary),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateError {
    pub code: ErrorCode,
    pub message: &'static str,
}

/// The share coordinator refuses to reset or delete a state that has unwritten dead letters.
pub const HAS_DEAD_LETTERS: ErrorCode = ErrorCode::InvalidRecordState;

/// The message for an error that needs no details, in the responses about a share partition's state.
pub fn error_message(code: ErrorCode) -> Option<&'static str> {
    Some(match code {
        ErrorCode::None => return None,
        ErrorCode::FencedLeaderEpoch => "A leader with a higher epoch has read the share partition's state.",
        ErrorCode::FencedStateEpoch => "The share partition was initialized with a higher state epoch.",
        ErrorCode::UnknownTopicOrPartition => "This server does not host this topic-partition.",
        ErrorCode::TopicAuthorizationFailed => "Topic authorization failed.",
        ErrorCode::GroupAuthorizationFailed => "Group authorization failed.",
        ErrorCode::CoordinatorNotAvailable => "The coordinator is not available.",
        ErrorCode::InvalidGroupId => "The group id is invalid.",
        HAS_DEAD_LETTERS => "The group has unwritten dead letters. Try again, or ask `zwirn why` about the group.",
        code => code.name(),
    })
}

impl From<ErrorCode> for StateError {
    fn from(code: ErrorCode) -> Self {
        Self { code, message: error_message(code).unwrap_or_default() }
    }
}

pub type StateResult = Result<StateResponse, StateError>;

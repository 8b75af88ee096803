//! The leader's side of fetch sessions (KIP-227), in which requests and responses list only the
//! partitions that have changed.
//!
//! A session tracks which of its partitions may have changed (`ready`), so the cost of a fetch
//! depends on those and not on the session's size.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use protocol::error::ErrorCode;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};

use crate::SessionSize;
use crate::fetcher::next_epoch;

/// The maximum number of partitions that do not exist in a consumer's session. Every response reports them again.
pub const MISSING_MAX: usize = 1_000;
/// No topic has a longer name.
const NAME_BYTES_MAX: usize = 249;
/// The memory of a partition in a session's maps and in the index of sessions.
const PARTITION_BYTES: usize = 300;

/// The fetch parameters that the reader last sent for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionEntry {
    pub offset: Offset,
    pub log_start: Offset,
    pub bytes_max: u32,
    pub leader_epoch: LeaderEpoch,
    pub last_fetched_epoch: LeaderEpoch,
    /// The values in the last response, or −1 before the first one.
    pub sent_high_watermark: Offset,
    pub sent_log_start: Offset,
    pub sent_requested_start: Offset,
}

impl SessionEntry {
    /// The high watermark, the log start and the requested start.
    pub fn sent(&self) -> [Offset; 3] {
        [self.sent_high_watermark, self.sent_log_start, self.sent_requested_start]
    }

    fn set_sent(&mut self, sent: [Offset; 3]) {
        [self.sent_high_watermark, self.sent_log_start, self.sent_requested_start] = sent;
    }

    /// Compares the fetch parameters, and ignores the `sent_*` fields.
    fn has_same_parameters(&self, other: &SessionEntry) -> bool {
        (self.offset, self.log_start, self.bytes_max, self.leader_epoch, self.last_fetched_epoch)
            == (other.offset, other.log_start, other.bytes_max, other.leader_epoch, other.last_fetched_epoch)
    }
}

#[derive(Debug)]
pub struct FetchSession {
    uses_topic_ids: bool,
    epoch_next: i32,
    /// Each partition with its rank. Fetches read partitions in the order of their ranks.
    partitions: BTreeMap<PartitionKey, (u64, SessionEntry)>,
    /// The partitions that may have changed, by rank. Those with an unknown topic id stay here,
    /// because every response reports their error. Each has the value of `changes` at its last change.
    ready: BTreeMap<u64, (PartitionKey, u64)>,
    changes: u64,
    rank_next: u64,
    /// In a session without topic ids, the name by which each topic was requested.
    names: BTreeMap<Uuid, String>,
    /// In a session without topic ids, the partitions of unknown or denied topics, each with its rank.
    missing: BTreeMap<(String, i32), (u64, SessionEntry)>,
    /// The length of all names in `names` and `missing`.
    name_bytes: usize,
}

impl FetchSession {
    pub fn new(uses_topic_ids: bool) -> Self {
        Self {
            uses_topic_ids,
            epoch_next: 1,
            partitions: BTreeMap::new(),
            ready: BTreeMap::new(),
            changes: 0,
            rank_next: 0,
            names: BTreeMap::new(),
            missing: BTreeMap::new(),
            name_bytes: 0,
        }
    }

    /// Accepts an incremental fetch and advances the epoch.
    pub fn resume(&mut self, epoch: i32, uses_topic_ids: bool) -> Result<(), ErrorCode> {
        if self.epoch_next != epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if self.uses_topic_ids != uses_topic_ids {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }
        self.epoch_next = next_epoch(epoch);
        Ok(())
    }

    pub fn next_epoch(&self) -> i32 {
        self.epoch_next
    }

    /// Adds or updates a partition, and returns whether it is new.
    pub fn put(&mut self, key: PartitionKey, entry: SessionEntry) -> bool {
        match self.partitions.get_mut(&key) {
            Some((rank, known)) => {
                if !known.has_same_parameters(&entry) {
                    // A reader that has moved back or changed its leader epoch has discarded the
                    // last response. A truncation of an epoch without records moves back only its last epoch.
                    let was_processed = entry.offset >= known.offset
                        && entry.last_fetched_epoch >= known.last_fetched_epoch
                        && entry.leader_epoch == known.leader_epoch;
                    let sent = if was_processed { known.sent() } else { [Offset::NONE; 3] };
                    *known = entry;
                    known.set_sent(sent);
                }
                self.ready.insert(*rank, (key, self.changes));
                false
            }
            None => {
                let rank = self.next_rank();
                self.ready.insert(rank, (key, self.changes));
                self.partitions.insert(key, (rank, entry)).is_none()
            }
        }
    }

    fn next_rank(&mut self) -> u64 {
        self.rank_next += 1;
        self.rank_next
    }

    pub fn forget(&mut self, key: PartitionKey) {
        if let Some((rank, _)) = self.partitions.remove(&key) {
            self.ready.remove(&rank);
        }
        if !self.uses_topic_ids && self.partitions.range(PartitionKey::topic_range(key.topic_id)).next().is_none() {
            self.take_name(key.topic_id);
        }
    }

    fn take_name(&mut self, topic: Uuid) -> Option<String> {
        self.names.remove(&topic).inspect(|name| self.name_bytes -= name.len())
    }

    pub fn entry(&self, key: PartitionKey) -> Option<&SessionEntry> {
        self.partitions.get(&key).map(|(_, entry)| entry)
    }

    pub fn keys(&self) -> impl Iterator<Item = PartitionKey> + '_ {
        self.partitions.keys().copied()
    }

    pub fn len(&self) -> usize {
        self.partitions.len() + self.missing.len()
    }

    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty() && self.missing.is_empty()
    }

    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        self.len() * PARTITION_BYTES + self.name_bytes
    }

    pub fn size(&self) -> SessionSize {
        SessionSize { partitions: self.len(), bytes: self.bytes() }
    }

    /// Marks a partition as changed, so that the next fetch reads it.
    pub fn touch(&mut self, key: PartitionKey) {
        if let Some((rank, _)) = self.partitions.get(&key) {
            self.changes += 1;
            self.ready.insert(*rank, (key, self.changes));
        }
    }

    /// The number of calls of [`FetchSession::touch`] that have marked a partition.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The partitions that may have changed, in the order in which to read them.
    pub fn ready(&self) -> Vec<(PartitionKey, SessionEntry)> {
        self.ready.values().filter_map(|(key, _)| Some((*key, self.partitions.get(key)?.1))).collect()
    }

    pub fn ready_len(&self) -> usize {
        self.ready.len()
    }

    /// Marks a partition as having nothing to report until it changes or is requested again. `seen` is the value of
    /// [`FetchSession::changes`] from before the partition was read. Another thread may have changed it since.
    pub fn mark_idle(&mut self, key: PartitionKey, seen: u64) {
        if let Some((rank, _)) = self.partitions.get(&key)
            && let Entry::Occupied(ready) = self.ready.entry(*rank)
            && ready.get().1 <= seen
        {
            ready.remove();
        }
    }

    pub fn record_sent(&mut self, key: PartitionKey, sent: [Offset; 3]) {
        if let Some((_, entry)) = self.partitions.get_mut(&key) {
            entry.set_sent(sent);
        }
    }

    /// Moves a partition that returned data to the back of the order, so that it does not starve
    /// the others.
    pub fn move_to_back(&mut self, key: PartitionKey) {
        let to = self.next_rank();
        let Some((rank, _)) = self.partitions.get_mut(&key) else { return };
        if let Some(ready) = self.ready.remove(&std::mem::replace(rank, to)) {
            self.ready.insert(to, ready);
        }
    }

    /// Records the name by which a topic was requested. The name outlives the topic's deletion, and goes with its last
    /// partition.
    pub fn name(&mut self, topic: Uuid, name: &str) {
        self.names.entry(topic).or_insert_with(|| {
            self.name_bytes += name.len();
            name.to_owned()
        });
    }

    pub fn name_of(&self, topic: Uuid) -> Option<&str> {
        self.names.get(&topic).map(String::as_str)
    }

    /// The session's topics and the names by which they were requested.
    pub fn names(&self) -> impl Iterator<Item = (Uuid, &str)> {
        self.names.iter().map(|(id, name)| (*id, name.as_str()))
    }

    /// Adds a partition of an unknown topic, unless the session already has [`MISSING_MAX`] of
    /// them.
    pub fn put_missing(&mut self, name: &str, partition: i32, entry: SessionEntry) {
        let ranked = (self.next_rank(), entry);
        if self.missing.len() < MISSING_MAX && self.missing.insert((name.to_owned(), partition), ranked).is_none() {
            self.name_bytes += name.len();
        }
    }

    pub fn forget_missing(&mut self, name: &str, partition: i32) -> Option<SessionEntry> {
        let (_, entry) = self.missing.remove(&(name.to_owned(), partition))?;
        self.name_bytes -= name.len();
        Some(entry)
    }

    pub fn missing(&self) -> impl Iterator<Item = (&str, i32)> {
        self.missing.keys().map(|(name, partition)| (name.as_str(), *partition))
    }

    /// [`Self::missing`] in the order in which the client asked for them.
    pub fn missing_in_order(&self) -> impl Iterator<Item = (&str, i32)> {
        let mut missing: Vec<_> = self.missing.iter().collect();
        missing.sort_unstable_by_key(|(_, (rank, _))| *rank);
        missing.into_iter().map(|((name, partition), _)| (name.as_str(), *partition))
    }

    /// Whether it has over [`MISSING_MAX`] partitions that do not exist, or a name that no topic can have.
    // DIFFERS: A Kafka fetch session keeps any number of partitions that do not exist. Zwirn gives a consumer with more than 1,000 no
    // session, and closes one that grows beyond that.
    pub fn has_too_many_missing(&self, exists: impl Fn(PartitionKey) -> bool) -> bool {
        // A partition with an error is always ready.
        let (unknown, room) = (self.ready.values().filter(|(key, _)| !exists(*key)), MISSING_MAX - self.missing.len());
        (self.ready.len() > room && unknown.count() > room)
            || self.missing().any(|(name, _)| name.len() > NAME_BYTES_MAX)
    }

    /// Moves the partitions of a deleted topic to `missing`, and returns their keys.
    pub fn on_topic_deleted(&mut self, topic: Uuid) -> Vec<PartitionKey> {
        let Some(name) = self.take_name(topic) else { return Vec::new() };
        let of_topic = self.partitions.range(PartitionKey::topic_range(topic));
        let lost: Vec<(PartitionKey, SessionEntry)> = of_topic.map(|(key, (_, entry))| (*key, *entry)).collect();
        for (key, entry) in &lost {
            self.forget(*key);
            self.put_missing(&name, key.partition, *entry);
        }
        lost.into_iter().map(|(key, _)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: Uuid = Uuid([1; 16]);
    const ENTRY: SessionEntry = SessionEntry {
        offset: Offset::ZERO,
        log_start: Offset::ZERO,
        bytes_max: 1,
        leader_epoch: LeaderEpoch::ZERO,
        last_fetched_epoch: LeaderEpoch::NONE,
        sent_high_watermark: Offset::NONE,
        sent_log_start: Offset::NONE,
        sent_requested_start: Offset::NONE,
    };

    #[test]
    fn a_partition_that_changes_during_its_read_stays_ready() {
        let (mut session, keys) =
            (FetchSession::new(true), [0, 1].map(|partition| PartitionKey::new(TOPIC, partition)));
        keys.iter().for_each(|key| _ = session.put(*key, ENTRY));
        let seen = session.changes();
        session.touch(keys[1]);
        keys.iter().for_each(|key| session.mark_idle(*key, seen));
        assert_eq!(session.ready(), [(keys[1], ENTRY)]);
    }

    #[test]
    fn a_name_counts_as_memory_and_goes_with_its_last_partition() {
        let mut session = FetchSession::new(false);
        (0..2).for_each(|partition| _ = session.put(PartitionKey::new(TOPIC, partition), ENTRY));
        session.name(TOPIC, "orders");
        session.forget(PartitionKey::new(TOPIC, 0));
        assert_eq!((session.name_of(TOPIC), session.bytes()), (Some("orders"), PARTITION_BYTES + 6));
        session.forget(PartitionKey::new(TOPIC, 1));
        assert_eq!((session.names().count(), session.bytes()), (0, 0));
    }
}

//! A consumer without a group. It looks up offsets and fetches from the partition leaders, and it never commits.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use protocol::enums::{list_offsets_timestamp, replica_id};
use protocol::error::ErrorCode;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::fetch_response::PartitionData;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use protocol::messages::{FetchRequest, ListOffsetsRequest};
use protocol::records::{Batches, ControlRecordType, Record, Scratch, TimestampType};
use protocol::wire::Uuid;

use super::groups::Committed;
use super::metadata::Topics;
use super::read_epochs::ReadEpochs;
use super::{Answer, Client, ClientError, Target};
use crate::terminal::wall_ms;

pub const LATEST: i64 = list_offsets_timestamp::LATEST;
pub const EARLIEST: i64 = list_offsets_timestamp::EARLIEST;
const POSITION_WAIT: Duration = Duration::from_secs(2);

pub type TopicPartition = (String, i32);

/// Where to start when the offset is missing or out of range (`auto.offset.reset`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reset {
    Earliest,
    Latest,
    /// The first record that is at most this old.
    ByDuration {
        ms: i64,
    },
    None,
}

#[derive(Clone, Copy, Debug)]
pub struct FetchConfig {
    pub read_committed: bool,
    pub max_wait: Duration,
    pub min_bytes: i32,
    pub max_bytes: i32,
    pub partition_max_bytes: i32,
    pub reset: Reset,
    pub check_crcs: bool,
}

impl Default for FetchConfig {
    fn default() -> Self {
        FetchConfig {
            read_committed: false,
            max_wait: Duration::from_millis(500),
            min_bytes: 1,
            max_bytes: 50 << 20,
            partition_max_bytes: 1 << 20,
            reset: Reset::Latest,
            check_crcs: true,
        }
    }
}

/// A record and where it came from.
pub struct Message<'a> {
    pub topic: &'a str,
    pub partition: i32,
    pub timestamp_type: TimestampType,
    /// How often a share group has delivered the record, including this time.
    pub delivery_count: Option<i16>,
    pub record: Record<'a>,
}

pub struct Consumer {
    pub client: Client,
    config: FetchConfig,
    /// The next offset of each partition, or `None` until it has been looked up.
    positions: BTreeMap<TopicPartition, Option<i64>>,
    /// The last positions of the partitions that are no longer assigned.
    revoked: BTreeMap<TopicPartition, i64>,
    /// The ids that each topic has had while it was read. A lagging broker can still report an earlier one.
    topic_ids: BTreeMap<String, Vec<Uuid>>,
    /// The high watermarks in the latest responses.
    ends: BTreeMap<TopicPartition, i64>,
    /// Each fetch asks the leader whether its log still has the epoch of the position.
    epochs: BTreeMap<TopicPartition, ReadEpochs>,
    truncations: Vec<(TopicPartition, Range<i64>)>,
    /// See [`Consumer::take_gap`].
    has_passed_gap: bool,
    /// Rotates the partition that comes first in a fetch, so that a busy one cannot starve the others.
    turn: usize,
}

impl Consumer {
    pub fn new(client: Client, config: FetchConfig) -> Consumer {
        Consumer {
            client,
            config,
            positions: BTreeMap::new(),
            revoked: BTreeMap::new(),
            topic_ids: BTreeMap::new(),
            ends: BTreeMap::new(),
            epochs: BTreeMap::new(),
            truncations: Vec::new(),
            has_passed_gap: false,
            turn: 0,
        }
    }

    /// Assigns a partition. Without an offset, the reset policy chooses the position.
    pub fn assign(&mut self, topic: &str, partition: i32, offset: Option<i64>) {
        self.positions.insert((topic.to_owned(), partition), offset);
    }

    /// Assigns a partition at a group's commit, which another member may have read from another branch of the log.
    pub fn assign_committed(&mut self, key: &TopicPartition, committed: Committed) {
        self.positions.insert(key.clone(), Some(committed.offset));
        if self.epoch_at(key, committed.offset) != Some(committed.leader_epoch) {
            self.epochs.insert(key.clone(), ReadEpochs::known_at(committed.offset, committed.leader_epoch));
        }
    }

    /// Stops reading a partition.
    pub fn unassign(&mut self, key: &TopicPartition) {
        if let Some((key, Some(position))) = self.positions.remove_entry(key) {
            self.revoked.insert(key, position);
        }
    }

    /// Stops reading all partitions.
    pub fn unassign_all(&mut self) {
        self.revoked.extend(self.positions());
        self.positions.clear();
    }

    pub fn take_revoked(&mut self, key: &TopicPartition) -> Option<i64> {
        self.revoked.remove(key)
    }

    pub fn position(&self, key: &TopicPartition) -> Option<i64> {
        *self.positions.get(key)?
    }

    /// The next offsets of the partitions that have one.
    pub fn positions(&self) -> BTreeMap<TopicPartition, i64> {
        self.positions.iter().filter_map(|(key, offset)| Some((key.clone(), (*offset)?))).collect()
    }

    /// Returns the number of offsets that are known to be unread.
    pub fn lag(&self) -> u64 {
        let lags = self.positions.iter().filter_map(|(key, at)| self.ends.get(key)?.checked_sub((*at)?));
        lags.fold(0, |sum, lag| sum.saturating_add(lag.max(0) as u64))
    }

    /// Returns all assigned partitions, including those without a position yet.
    pub fn assigned(&self) -> Vec<TopicPartition> {
        self.positions.keys().cloned().collect()
    }

    /// Notes the end of a partition from which nothing was read yet, so that a truncation below it is noticed too.
    pub fn note_end(&mut self, key: TopicPartition, found: FoundOffset) {
        self.epochs.entry(key).or_insert_with(|| ReadEpochs::known_at(found.offset, found.leader_epoch));
    }

    /// Returns the offsets that were read and that a leader has lost since. Their partitions continue at the first of them.
    pub fn take_truncations(&mut self) -> Vec<(TopicPartition, Range<i64>)> {
        std::mem::take(&mut self.truncations)
    }

    /// Returns whether a poll since the last call has passed offsets that compaction has removed.
    pub fn take_gap(&mut self) -> bool {
        std::mem::take(&mut self.has_passed_gap)
    }

    pub fn reset(&self) -> Reset {
        self.config.reset
    }

    pub fn is_assigned(&self, topic: &str, partition: i32) -> bool {
        self.positions.contains_key(&(topic.to_owned(), partition))
    }

    /// Fetches once from every leader and hands each record to `take` until it returns false.
    pub fn poll(&mut self, wait: Duration, mut take: impl FnMut(&Message<'_>) -> bool) -> Result<(), ClientError> {
        self.restart_replaced_topics();
        self.find_positions()?;
        let mut by_leader: BTreeMap<i32, Vec<(TopicPartition, i64)>> = BTreeMap::new();
        let mut leaderless = BTreeSet::new();
        for (key, offset) in &self.positions {
            match (self.client.metadata.leader(&key.0, key.1), offset) {
                (Some(leader), Some(offset)) => by_leader.entry(leader).or_default().push((key.clone(), *offset)),
                (Some(_), None) => {}
                (None, _) => {
                    leaderless.insert(key.0.clone());
                }
            }
        }
        if by_leader.is_empty() {
            std::thread::sleep(wait.min(self.client.settings.retry_backoff));
        } else {
            self.fetch(by_leader, wait, &mut take)?;
        }
        // The metadata change only after the fetch, so that the caller can notice a new topic id before the next one.
        if !leaderless.is_empty() {
            self.refresh(leaderless);
        }
        Ok(())
    }

    // DIFFERS: the tools' consumers read a topic that was deleted and created again from its start. Kafka's continue at the old
    // offsets if those exist, and so skip records.
    pub(super) fn restart_replaced_topics(&mut self) {
        for (topic, _) in self.positions.keys() {
            if !self.topic_ids.contains_key(topic) {
                self.topic_ids.insert(topic.clone(), Vec::new());
            }
        }
        for (topic, ids) in &mut self.topic_ids {
            let id = self.client.metadata.topics.get(topic).map(|known| known.id);
            let Some(id) = id.filter(|id| *id != Uuid::ZERO && !ids.contains(id)) else { continue };
            ids.push(id);
            if ids.len() > 1 {
                self.client.warn(&format!("The topic {topic} was created again, so it is read from its start."));
                self.positions.iter_mut().filter(|(key, _)| key.0 == *topic).for_each(|(_, position)| *position = None);
                self.revoked.retain(|key, _| key.0 != *topic);
                self.epochs.retain(|key, _| key.0 != *topic);
            }
        }
    }

    pub(super) fn is_replaced(&self, topic: &str) -> bool {
        self.topic_ids.get(topic).is_some_and(|ids| ids.len() > 1)
    }

    /// Returns the positions without those in a topic that was created again. A commit names its topics, so it would apply to the new one.
    pub(super) fn positions_to_commit(&mut self) -> BTreeMap<TopicPartition, Committed> {
        let topics: BTreeSet<String> = self.positions().into_keys().map(|key| key.0).collect();
        if !topics.is_empty() {
            self.refresh(topics);
            self.restart_replaced_topics();
        }
        self.with_epochs(self.positions())
    }

    /// Adds the leader epochs with which the next reader of these offsets notices a truncation.
    pub(super) fn with_epochs(&self, offsets: BTreeMap<TopicPartition, i64>) -> BTreeMap<TopicPartition, Committed> {
        let with_epoch = |(key, offset)| {
            let leader_epoch = self.epoch_at(&key, offset).unwrap_or(-1);
            (key, Committed { offset, leader_epoch })
        };
        offsets.into_iter().map(with_epoch).collect()
    }

    /// Returns the leader epoch in which the consumer has reached this position.
    pub fn epoch_at(&self, key: &TopicPartition, position: i64) -> Option<i32> {
        self.epochs.get(key)?.epoch_at(position)
    }

    fn refresh(&mut self, topics: BTreeSet<String>) {
        let names: Vec<&str> = topics.iter().map(String::as_str).collect();
        let _ = self.client.refresh_once(Topics::Named(&names), false);
    }

    /// All leaders are asked before the first answer is awaited, so that a quiet one does not hold up the others.
    fn fetch(
        &mut self,
        mut by_leader: BTreeMap<i32, Vec<(TopicPartition, i64)>>,
        wait: Duration,
        take: &mut impl FnMut(&Message<'_>) -> bool,
    ) -> Result<(), ClientError> {
        self.turn = self.turn.wrapping_add(1);
        let mut stale = BTreeSet::new();
        let mut asked = Vec::new();
        // An error waits until all responses are read, so that the connections stay usable.
        let mut go_on = Ok(true);
        for (leader, partitions) in &mut by_leader {
            let turn = self.turn % partitions.len();
            partitions.rotate_left(turn);
            match self.ask(*leader, partitions, wait) {
                Ok(version) => asked.push((*leader, version)),
                Err(ClientError::Network(_)) => {
                    self.client.drop_connection(*leader);
                    stale.extend(partitions.iter().map(|(key, _)| key.0.clone()));
                }
                Err(error) => go_on = go_on.and(Err(error)),
            }
        }
        let deadline = Instant::now() + self.client.settings.request_timeout + wait;
        for (leader, version) in asked {
            let answer = self
                .client
                .connection(leader)
                .and_then(|connection| connection.receive(deadline))
                .and_then(|frame| Answer::<FetchRequest<'_>>::new(frame, version));
            match answer {
                Ok(answer) if matches!(go_on, Ok(true)) => go_on = self.on_answer(&answer, take, &mut stale),
                Ok(_) => {}
                Err(ClientError::Network(_)) => {
                    self.client.drop_connection(leader);
                    stale.extend(by_leader[&leader].iter().map(|(key, _)| key.0.clone()));
                }
                Err(error) => go_on = go_on.and(Err(error)),
            }
        }
        go_on?;
        if !stale.is_empty() {
            self.refresh(stale);
            std::thread::sleep(wait.min(self.client.settings.retry_backoff));
        }
        Ok(())
    }

    fn ask(&mut self, leader: i32, partitions: &[(TopicPartition, i64)], wait: Duration) -> Result<i16, ClientError> {
        let version = self.client.connection(leader)?.versions.common(protocol::api::ApiKey::Fetch)?;
        let mut topics: Vec<FetchTopic<'_>> = Vec::new();
        for (key, offset) in partitions {
            let epoch = self.client.metadata.partition(&key.0, key.1).map_or(-1, |partition| partition.leader_epoch);
            let id = self.client.metadata.topics.get(&key.0).map_or(Uuid::ZERO, |topic| topic.id);
            let by_id = version >= FetchTopic::TOPIC_ID_SINCE;
            let (name, id) = if by_id { ("", id) } else { (key.0.as_str(), Uuid::ZERO) };
            let last = self.epoch_at(key, *offset).filter(|_| version >= FetchPartition::LAST_FETCHED_EPOCH_SINCE);
            let partition = FetchPartition {
                partition: key.1,
                current_leader_epoch: if version >= FetchPartition::CURRENT_LEADER_EPOCH_SINCE { epoch } else { -1 },
                fetch_offset: *offset,
                last_fetched_epoch: last.unwrap_or(-1),
                partition_max_bytes: self.config.partition_max_bytes,
                ..Default::default()
            };
            match topics.iter_mut().find(|topic| topic.topic == name && topic.topic_id == id) {
                Some(topic) => topic.partitions.push(partition),
                None => topics.push(FetchTopic {
                    topic: name.into(),
                    topic_id: id,
                    partitions: vec![partition],
                    ..Default::default()
                }),
            }
        }
        let request = FetchRequest {
            max_wait_ms: i32::try_from(self.config.max_wait.min(wait).as_millis()).unwrap_or(i32::MAX),
            min_bytes: self.config.min_bytes,
            max_bytes: self.config.max_bytes,
            isolation_level: i8::from(self.config.read_committed),
            session_epoch: -1,
            topics,
            ..Default::default()
        };
        self.client.connection(leader)?.send(version, &request)?;
        Ok(version)
    }

    fn on_answer(
        &mut self,
        answer: &Answer<FetchRequest<'_>>,
        take: &mut impl FnMut(&Message<'_>) -> bool,
        stale: &mut BTreeSet<String>,
    ) -> Result<bool, ClientError> {
        let response = answer.get()?;
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            code if code.is_retriable() => {
                stale.extend(self.positions.keys().map(|key| key.0.clone()));
                return Ok(true);
            }
            code => return Err(ClientError::server(code, None)),
        }
        for topic in &response.responses {
            let by_id = || self.client.metadata.topics.iter().find(|(_, known)| known.id == topic.topic_id);
            let name = if topic.topic.is_empty() {
                by_id().map(|(name, _)| name.clone())
            } else {
                Some(topic.topic.to_string())
            };
            let Some(name) = name else { continue };
            for partition in &topic.partitions {
                self.ends.insert((name.clone(), partition.partition_index), partition.high_watermark);
                if !self.on_partition(&name, partition, take, stale)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn on_partition(
        &mut self,
        topic: &str,
        data: &PartitionData<'_>,
        take: &mut impl FnMut(&Message<'_>) -> bool,
        stale: &mut BTreeSet<String>,
    ) -> Result<bool, ClientError> {
        let key = (topic.to_owned(), data.partition_index);
        let Some(Some(position)) = self.positions.get(&key).copied() else { return Ok(true) };
        match ErrorCode::from_i16(data.error_code) {
            ErrorCode::None => {}
            // A leader also answers this for an epoch that it does not know, such as one committed in another cluster.
            ErrorCode::OffsetOutOfRange if self.epochs.remove(&key).is_some() => return Ok(true),
            ErrorCode::OffsetOutOfRange if self.config.reset != Reset::None => {
                self.positions.insert(key, None);
                return Ok(true);
            }
            ErrorCode::OffsetOutOfRange => {
                let message = format!("Fetch position {position} is out of range for partition {topic}-{}", key.1);
                return Err(ClientError::Server { code: ErrorCode::OffsetOutOfRange, message });
            }
            code if code.is_retriable() || code == ErrorCode::UnknownTopicId => {
                let current = &data.current_leader;
                if !self.client.metadata.hint(topic, key.1, current.leader_id, current.leader_epoch) {
                    stale.insert(topic.to_owned());
                }
                return Ok(true);
            }
            code => return Err(ClientError::server(code, None)),
        }
        let (mut next, end) = (position, &data.diverging_epoch);
        if let Some(epochs) = self.epochs.get_mut(&key).filter(|_| end.end_offset >= 0) {
            let shared_end = epochs.truncate(end.epoch, end.end_offset).min(position);
            self.truncations.extend((shared_end < position).then(|| (key.clone(), shared_end..position)));
            self.positions.insert(key, Some(shared_end));
            return Ok(true);
        }
        let read = read_partition(topic, data, &self.config, &mut next, take);
        if next > position {
            let epochs = self.epochs.entry(key.clone()).or_insert_with(|| ReadEpochs::starting_at(position));
            epochs.continue_at(position);
            let batches = Batches::new(data.records.as_ref().map_or(&[] as &[u8], |records| records.bytes()));
            let mut expected = position;
            for header in
                batches.map_while(Result::ok).map(|batch| batch.header).take_while(|header| header.base_offset.0 < next)
            {
                epochs.add(header.partition_leader_epoch.0, header.next_offset().0.min(next));
                self.has_passed_gap |=
                    header.base_offset.0 > expected || header.records_count <= header.last_offset_delta;
                expected = header.next_offset().0;
            }
        }
        self.positions.insert(key, Some(next));
        read
    }

    /// Returns the assigned partitions that exist and have no leader.
    pub fn offline(&self) -> impl Iterator<Item = &TopicPartition> {
        self.positions.keys().filter(|key| self.is_offline(key))
    }

    fn is_offline(&self, (topic, partition): &TopicPartition) -> bool {
        let metadata = &self.client.metadata;
        metadata.partition(topic, *partition).is_some() && metadata.leader(topic, *partition).is_none()
    }

    /// Looks up the offsets of partitions that have no position. It does not wait long for a leader, because the caller has to
    /// send heartbeats.
    fn find_positions(&mut self) -> Result<(), ClientError> {
        let missing = self.positions.iter().filter(|(key, offset)| offset.is_none() && !self.is_offline(key));
        let missing: Vec<TopicPartition> = missing.map(|(key, _)| key.clone()).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let are_replaced: Vec<bool> = missing.iter().map(|key| self.is_replaced(&key.0)).collect();
        let mut look_up = |timestamp: i64| {
            let timestamps = are_replaced.iter().map(|is_replaced| if *is_replaced { EARLIEST } else { timestamp });
            let wanted: Vec<(TopicPartition, i64)> = missing.iter().cloned().zip(timestamps).collect();
            self.client.offsets_within(&wanted, self.config.read_committed, POSITION_WAIT)
        };
        let mut results = look_up(if self.config.reset == Reset::Earliest { EARLIEST } else { LATEST });
        // A partition without such a record begins at its end, which is asked first so that no record arrives in between.
        if let Reset::ByDuration { ms } = self.config.reset {
            let (ends, mut by_time) = (results, look_up(wall_ms().saturating_sub(ms).max(0)));
            results = (ends.into_iter())
                .filter_map(|(key, end)| {
                    let first = by_time.remove(&key)?;
                    Some((key, first.and_then(|first| if first.offset < 0 { end } else { Ok(first) })))
                })
                .collect();
        }
        for (key, result) in results {
            match result {
                Ok(found) => {
                    self.epochs.insert(key.clone(), ReadEpochs::known_at(found.offset, found.leader_epoch));
                    self.positions.insert(key, Some(found.offset));
                }
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Passes one partition's records to `take` and advances `next` past those that were delivered or skipped.
fn read_partition(
    topic: &str,
    data: &PartitionData<'_>,
    config: &FetchConfig,
    next: &mut i64,
    take: &mut impl FnMut(&Message<'_>) -> bool,
) -> Result<bool, ClientError> {
    let bytes = data.records.as_ref().map_or(&[] as &[u8], |records| records.bytes());
    let mut aborted: Vec<(i64, i64)> = data
        .aborted_transactions
        .as_deref()
        .unwrap_or_default()
        .iter()
        .map(|a| (a.first_offset, a.producer_id))
        .collect();
    aborted.sort_unstable();
    let mut aborting: HashSet<i64> = HashSet::new();
    let broken = |error: protocol::records::RecordError| {
        ClientError::Malformed(format!("a batch of {topic}-{} is broken: {error}", data.partition_index))
    };
    let mut scratch = Scratch::default();
    for batch in Batches::new(bytes) {
        let batch = batch.map_err(broken)?;
        let header = batch.header;
        if config.check_crcs {
            batch.verify_crc().map_err(broken)?;
        }
        if header.next_offset().0 <= *next {
            continue;
        }
        while config.read_committed && aborted.first().is_some_and(|(first, _)| *first <= header.last_offset().0) {
            aborting.insert(aborted.remove(0).1);
        }
        if header.is_control() {
            if let Some(Ok(record)) = batch.records(&mut scratch).map_err(broken)?.next() {
                let kind = record.key.and_then(ControlRecordType::parse);
                if matches!(kind, Some(ControlRecordType::Abort)) {
                    aborting.remove(&header.producer_id);
                }
            }
            *next = header.next_offset().0;
            continue;
        }
        if config.read_committed && header.is_transactional() && aborting.contains(&header.producer_id) {
            *next = header.next_offset().0;
            continue;
        }
        for record in batch.records(&mut scratch).map_err(broken)? {
            let record = record.map_err(broken)?;
            if record.offset.0 < *next {
                continue;
            }
            *next = record.offset.0 + 1;
            let timestamp_type = header.timestamp_type();
            let message =
                Message { topic, partition: data.partition_index, timestamp_type, delivery_count: None, record };
            if !take(&message) {
                return Ok(false);
            }
        }
        *next = header.next_offset().0;
    }
    Ok(true)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundOffset {
    pub offset: i64,
    pub timestamp: i64,
    pub leader_epoch: i32,
}

impl Client {
    /// Sends ListOffsets to the leaders of many partitions, and follows leader changes until the API timeout. A partition
    /// that neither the cached nor fresh metadata show fails at once.
    pub fn offsets(
        &mut self,
        wanted: &[(TopicPartition, i64)],
        read_committed: bool,
    ) -> BTreeMap<TopicPartition, Result<FoundOffset, ClientError>> {
        self.offsets_within(wanted, read_committed, self.settings.api_timeout)
    }

    fn offsets_within(
        &mut self,
        wanted: &[(TopicPartition, i64)],
        read_committed: bool,
        wait: Duration,
    ) -> BTreeMap<TopicPartition, Result<FoundOffset, ClientError>> {
        let (mut deadline, is_search) = (Instant::now() + wait, wanted.iter().any(|(_, timestamp)| *timestamp >= 0));
        let mut out = BTreeMap::new();
        let mut left: Vec<(TopicPartition, i64)> = wanted.to_vec();
        let keys = wanted.iter().map(|(key, _)| key);
        let unknown: Vec<&TopicPartition> =
            keys.filter(|key| self.metadata.partition(&key.0, key.1).is_none()).collect();
        let names: Vec<&str> = unknown.iter().map(|key| key.0.as_str()).collect();
        if !unknown.is_empty() && self.refresh_once(Topics::Named(&names), false).is_ok() {
            let missing = |key: &TopicPartition| Some((key.clone(), Err(self.metadata.missing(&key.0, key.1)?)));
            out.extend(unknown.into_iter().filter_map(missing));
            left.retain(|(key, _)| !out.contains_key(key));
        }
        loop {
            let mut by_leader: BTreeMap<i32, Vec<(TopicPartition, i64)>> = BTreeMap::new();
            for (key, timestamp) in left.drain(..) {
                let leader = self.metadata.leader(&key.0, key.1).unwrap_or(i32::MIN);
                by_leader.entry(leader).or_default().push((key, timestamp));
            }
            for (leader, partitions) in by_leader {
                let unknown = ClientError::server(ErrorCode::LeaderNotAvailable, None);
                let result = if leader == i32::MIN {
                    Err(unknown)
                } else {
                    self.ask_offsets(leader, &partitions, read_committed)
                };
                match result {
                    Ok(found) => {
                        // A leader searches remote storage for a few partitions at a time.
                        if is_search && found.values().any(Result::is_ok) {
                            deadline = Instant::now() + wait;
                        }
                        for (key, timestamp) in partitions {
                            match found.get(&key) {
                                Some(Err(error)) if error.is_transient() && Instant::now() < deadline => {
                                    left.push((key, timestamp))
                                }
                                Some(result) => {
                                    out.insert(key, result.clone());
                                }
                                None => {}
                            }
                        }
                    }
                    Err(error) if error.is_transient() && Instant::now() < deadline => left.extend(partitions),
                    Err(error) => {
                        for (key, _) in partitions {
                            out.insert(key, Err(error.clone()));
                        }
                    }
                }
            }
            if left.is_empty() {
                return out;
            }
            std::thread::sleep(self.settings.retry_backoff);
            let names: BTreeSet<String> = left.iter().map(|(key, _)| key.0.clone()).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let _ = self.refresh_once(Topics::Named(&names), false);
        }
    }

    fn ask_offsets(
        &mut self,
        leader: i32,
        partitions: &[(TopicPartition, i64)],
        read_committed: bool,
    ) -> Result<BTreeMap<TopicPartition, Result<FoundOffset, ClientError>>, ClientError> {
        // The leader answers with what it has found before the request times out.
        let timeout_ms = i32::try_from(self.settings.request_timeout.as_millis() * 3 / 4).unwrap_or(i32::MAX);
        let build = |version: i16| {
            let mut topics: Vec<ListOffsetsTopic<'_>> = Vec::new();
            for ((topic, partition), timestamp) in partitions {
                let entry =
                    ListOffsetsPartition { partition_index: *partition, timestamp: *timestamp, ..Default::default() };
                match topics.iter_mut().find(|known| known.name == topic.as_str()) {
                    Some(known) => known.partitions.push(entry),
                    None => topics.push(ListOffsetsTopic {
                        name: topic.as_str().into(),
                        partitions: vec![entry],
                        ..Default::default()
                    }),
                }
            }
            ListOffsetsRequest {
                replica_id: replica_id::CONSUMER,
                isolation_level: i8::from(read_committed),
                topics,
                timeout_ms: if version >= ListOffsetsRequest::TIMEOUT_MS_SINCE { timeout_ms } else { 0 },
                ..Default::default()
            }
        };
        let answer = self.once(Target::Broker(leader), build)?;
        let response = answer.get()?;
        let mut out = BTreeMap::new();
        for topic in &response.topics {
            for partition in &topic.partitions {
                let key = (topic.name.to_string(), partition.partition_index);
                let result = match ErrorCode::from_i16(partition.error_code) {
                    ErrorCode::None => Ok(FoundOffset {
                        offset: partition.offset,
                        timestamp: partition.timestamp,
                        leader_epoch: partition.leader_epoch,
                    }),
                    code => Err(ClientError::server(code, None)),
                };
                out.insert(key, result);
            }
        }
        Ok(out)
    }
}

//! Reads and writes `__remote_log_metadata` like a client, because its leaders may be Apache Kafka brokers.
//!
//! The broker reads only the partitions that its *members* hash to, and keeps no position on disk. A new member needs all records, so
//! the partition is read again from its start. A write ends once it has been read back.

use std::collections::{BTreeMap, BTreeSet};

use protocol::codec::decode_all;
use protocol::enums::list_offsets_timestamp;
use protocol::error::ErrorCode;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::fetch_response::PartitionData;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{FetchRequest, FetchResponse, ProduceRequest, ProduceResponse};
use protocol::records::{BatchBuilder, BatchSpec, Batches, Scratch};
use protocol::wire::{Records, Uuid};
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use tiering::{METADATA_TOPIC, MetadataRecord, metadata_partition};

use super::{Failure, Outcome, Request, Response, list_offset, listed_offset};
use crate::links::Outgoing;
use crate::replicas::Replicas;
use crate::world::World;

/// The node decodes a response in one turn.
const FETCH_BYTES: i32 = 256 << 10;
/// The topic's `compression.type` may compress the records, which then shrink to about a fifth.
const EXPANSION_MAX: usize = 64;
/// A batch stays far below `max.message.bytes`, unless it is one partition's series of copies.
const BATCH_RECORDS_MAX: usize = 256;
const PRODUCE_TIMEOUT_MS: i32 = 10_000;
const RETRY_MS: i64 = 200;
/// The pause after a read that has not brought the expected records.
const IDLE_READ_MS: i64 = 20;
const CREATE_RETRY_MS: i64 = 2_000;
/// A write that has not been read back by then was lost in an election, or is not committed on the new leader yet.
const READ_BACK_MS: i64 = 30_000;

pub(super) enum Event {
    Record(MetadataRecord),
    /// The member has all records up to the high watermark.
    Loaded(PartitionKey),
    /// A read that has begun after [`MetadataTopic::catch_up`] has reached the high watermark.
    Current(PartitionKey),
    /// The member's write has ended.
    Published(PartitionKey),
    /// The topic has lost records, so the member gets all that remain again.
    Reset(PartitionKey),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Member {
    /// It waits for the next pass from the start.
    Joining,
    Loading,
    /// It has the records below this offset from an earlier pass.
    Loaded(Offset),
}

struct Write {
    key: PartitionKey,
    values: Vec<Vec<u8>>,
}

/// One partition of the topic.
#[derive(Default)]
struct Shard {
    members: BTreeMap<PartitionKey, Member>,
    /// The reader's position, and the epoch of the record before it.
    next: Offset,
    last_epoch: Option<LeaderEpoch>,
    /// The leader of this epoch has a high watermark that covers all records of its predecessors (KIP-207).
    current_epoch: Option<LeaderEpoch>,
    /// The position has left the log.
    needs_start: bool,
    /// The reader goes back to the start once the current pass has ended.
    needs_rewind: bool,
    is_in_pass: bool,
    wants_read: bool,
    is_reading: bool,
    /// The next pass, or the current one, makes members of the partitions that the cluster's metadata lack.
    wants_sweep: bool,
    is_sweeping: bool,
    /// The members that wait for the next read, and for the end of one that has begun.
    behind: BTreeSet<PartitionKey>,
    catching_up: BTreeSet<PartitionKey>,
    writes: Vec<Write>,
    /// This many of them are in flight.
    writing: usize,
    /// Each acknowledged write with its end offset and its deadline.
    unread: Vec<(PartitionKey, Offset, i64)>,
    retry_ms: i64,
    failure: Option<Failure>,
}

#[derive(Default)]
pub(super) struct MetadataTopic {
    /// The topic's id and its number of partitions.
    identity: Option<(Uuid, i32)>,
    shards: BTreeMap<i32, Shard>,
    /// The members and the writes from before the topic exists.
    homeless: Shard,
    /// The partitions that this broker leads.
    led: BTreeSet<i32>,
    create_ms: i64,
    events: Vec<Event>,
}

impl MetadataTopic {
    fn index_of(&self, key: PartitionKey) -> Option<i32> {
        self.identity.map(|(_, count)| metadata_partition(key, count))
    }

    fn shard_of(&mut self, key: PartitionKey) -> &mut Shard {
        match self.index_of(key) {
            Some(index) => self.shards.entry(index).or_default(),
            None => &mut self.homeless,
        }
    }

    pub fn exists(&self) -> bool {
        self.identity.is_some()
    }

    /// Whether the topic neither exists nor waits for its adoption, so that no segment is listed.
    pub fn is_absent(&self, replicas: &Replicas) -> bool {
        !self.exists() && !replicas.has_stray(METADATA_TOPIC)
    }

    pub fn join(&mut self, key: PartitionKey) {
        let shard = self.shard_of(key);
        shard.members.insert(key, Member::Joining);
        (shard.needs_rewind, shard.wants_read) = (true, true);
    }

    pub fn leave(&mut self, key: PartitionKey) {
        self.shard_of(key).members.remove(&key);
    }

    pub fn refresh(&mut self, key: PartitionKey) {
        self.shard_of(key).wants_read = true;
    }

    pub fn catch_up(&mut self, key: PartitionKey) {
        self.refresh(key);
        self.shard_of(key).behind.insert(key);
    }

    pub fn refresh_all(&mut self) {
        self.shards.values_mut().filter(|shard| !shard.members.is_empty()).for_each(|shard| shard.wants_read = true);
    }

    /// Whether this broker leads the partition that has the records of `key`.
    pub fn leads_for(&self, key: PartitionKey) -> bool {
        self.index_of(key).is_some_and(|index| self.led.contains(&index))
    }

    /// Looks for the segments of deleted topics near those of `key`, if this broker leads that partition.
    pub fn sweep(&mut self, key: PartitionKey) {
        if self.leads_for(key) {
            self.shard_of(key).begin_sweep();
        }
    }

    pub fn publish(&mut self, key: PartitionKey, records: &[MetadataRecord], world: &World<'_>) {
        let values = records.iter().map(|record| record.encode(world.config.node_id, world.now.wall_ms)).collect();
        self.shard_of(key).writes.push(Write { key, values });
    }

    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Why the broker cannot read or write a partition's records.
    pub fn failure_of(&self, key: PartitionKey) -> Option<&Failure> {
        self.index_of(key).map_or(Some(&self.homeless), |index| self.shards.get(&index))?.failure.as_ref()
    }

    /// Follows the creation, the deletion and the leaders of the topic.
    pub fn on_metadata(&mut self, world: &World<'_>) {
        let topic = world.image.topic(METADATA_TOPIC);
        let identity = topic.map(|topic| (topic.id, topic.partitions.len() as i32));
        if std::mem::replace(&mut self.identity, identity) != identity {
            self.led.clear();
            let shards = std::mem::take(&mut self.shards).into_values().chain([std::mem::take(&mut self.homeless)]);
            for Shard { members, writes, unread, .. } in shards.collect::<Vec<_>>() {
                for key in members.into_keys() {
                    self.events.push(Event::Reset(key));
                    self.join(key);
                }
                let ended = writes.iter().map(|write| write.key).chain(unread.iter().map(|(key, ..)| *key));
                self.events.extend(ended.map(Event::Published));
            }
        }
        let partitions = topic.iter().flat_map(|topic| &topic.partitions);
        let led: BTreeSet<i32> =
            partitions.filter(|(_, of)| of.leader == world.config.node_id).map(|(index, _)| *index).collect();
        for index in led.difference(&self.led) {
            self.shards.entry(*index).or_default().begin_sweep();
        }
        self.led = led;
    }

    pub fn next_deadline(&self) -> i64 {
        let create_ms = if self.homeless.members.is_empty() { i64::MAX } else { self.create_ms };
        self.shards.values().filter(|shard| shard.has_request()).map(|shard| shard.retry_ms).fold(create_ms, i64::min)
    }

    /// Sends the requests that are due.
    pub fn poll(&mut self, replicas: &Replicas, world: &World<'_>, outcomes: &mut Vec<Outcome>) {
        let now_ms = world.now.mono_ms;
        let Some((topic, _)) = self.identity else {
            if !self.homeless.members.is_empty() && self.create_ms <= now_ms {
                self.create_ms = now_ms + CREATE_RETRY_MS;
                // A new topic of this name would keep the stray logs from being adopted.
                let has_stray = replicas.has_stray(METADATA_TOPIC);
                let why =
                    if has_stray { "its logs are strays; run zwirn metadata adopt" } else { "it does not exist yet" };
                self.homeless.fail(why.to_owned(), now_ms);
                outcomes.extend((!has_stray).then_some(Outcome::CreateMetadataTopic));
            }
            return;
        };
        for (index, shard) in
            self.shards.iter_mut().filter(|(_, shard)| shard.has_request() && shard.retry_ms <= now_ms)
        {
            let partition = PartitionKey::new(topic, *index);
            match world.image.partition(topic, *index).filter(|state| state.has_leader()) {
                Some(state) => shard.send(partition, (state.leader, state.leader_epoch), world, outcomes),
                None => shard.fail(format!("its partition {index} has no leader"), now_ms),
            }
        }
    }

    fn shard(&mut self, partition: PartitionKey) -> Option<(&mut Shard, &mut Vec<Event>)> {
        let is_current = self.identity.is_some_and(|(topic, _)| topic == partition.topic_id);
        Some((self.shards.get_mut(&partition.partition).filter(|_| is_current)?, &mut self.events))
    }

    pub fn on_fetched(&mut self, partition: PartitionKey, response: Response<'_>, world: &World<'_>) {
        let Some((shard, events)) = self.shard(partition).filter(|(shard, _)| shard.is_reading) else { return };
        shard.is_reading = false;
        let response = response.and_then(|(version, body)| decode_all::<FetchResponse<'_>>(body, version).ok());
        let data = response.as_ref().and_then(|response| response.responses.first()?.partitions.first());
        let result = match data.map(|data| (ErrorCode::from_i16(data.error_code), data)) {
            Some((ErrorCode::None, data)) if data.diverging_epoch.epoch < 0 => shard.read(data, world, events),
            Some((ErrorCode::None | ErrorCode::OffsetOutOfRange, _)) => {
                shard.needs_start = true;
                Ok(())
            }
            Some((code, _)) => Err(refusal(partition, code)),
            None => Err(refusal(partition, ErrorCode::NetworkException)),
        };
        shard.wants_read |= shard.needs_start || result.is_err();
        result.unwrap_or_else(|why| shard.fail(why, world.now.mono_ms));
    }

    pub fn on_start_listed(&mut self, partition: PartitionKey, response: Response<'_>, world: &World<'_>) {
        let Some((shard, events)) = self.shard(partition).filter(|(shard, _)| shard.is_reading) else { return };
        (shard.is_reading, shard.wants_read) = (false, true);
        let start = match listed_offset(response) {
            Ok(start) => start.max(Offset::ZERO),
            Err(code) => return shard.fail(refusal(partition, code), world.now.mono_ms),
        };
        // Only a pass that has just begun may lack the oldest records.
        if shard.next > Offset::ZERO {
            tracing::warn!(
                partition = partition.partition,
                offset = shard.next.0,
                "{METADATA_TOPIC} has lost records, and is read again"
            );
            shard.members.values_mut().for_each(|member| *member = Member::Loading);
            shard.unread.iter_mut().for_each(|(_, end, _)| *end = Offset::ZERO);
            events.extend(shard.members.keys().copied().map(Event::Reset));
            shard.retry_ms = world.now.mono_ms + RETRY_MS;
        }
        (shard.next, shard.last_epoch, shard.needs_start, shard.is_in_pass) = (start, None, false, true);
    }

    pub fn on_end_listed(
        &mut self,
        partition: PartitionKey,
        epoch: LeaderEpoch,
        response: Response<'_>,
        world: &World<'_>,
    ) {
        let Some((shard, _)) = self.shard(partition).filter(|(shard, _)| shard.is_reading) else { return };
        (shard.is_reading, shard.wants_read) = (false, true);
        match listed_offset(response) {
            Ok(_) => shard.current_epoch = Some(epoch),
            Err(code) => shard.fail(refusal(partition, code), world.now.mono_ms),
        }
    }

    pub fn on_produced(&mut self, partition: PartitionKey, response: Response<'_>, world: &World<'_>) {
        let Some((shard, _)) = self.shard(partition) else { return };
        let count = std::mem::take(&mut shard.writing);
        let response = response.and_then(|(version, body)| decode_all::<ProduceResponse<'_>>(body, version).ok());
        let result = response.as_ref().and_then(|response| response.responses.first()?.partition_responses.first());
        match result.map(|result| (ErrorCode::from_i16(result.error_code), Offset(result.base_offset))) {
            Some((ErrorCode::None, mut end)) => {
                for write in shard.writes.drain(..count) {
                    end = end.saturating_add(write.values.len() as i64);
                    shard.unread.push((write.key, end, world.now.mono_ms + READ_BACK_MS));
                }
                (shard.wants_read, shard.failure) = (true, None);
            }
            // A repeated record has no effect, so the write needs no producer id.
            failed => {
                let code = failed.map_or(ErrorCode::NetworkException, |(code, _)| code);
                // The writes now go one at a time and take turns, so that one which is too large holds up no other partition.
                shard.writes.rotate_left(count);
                shard.fail(refusal(partition, code), world.now.mono_ms);
            }
        }
    }
}

fn refusal(partition: PartitionKey, code: ErrorCode) -> String {
    let what = match code {
        ErrorCode::NetworkException => "does not answer".to_owned(),
        ErrorCode::TopicAuthorizationFailed => "denies access; the brokers' user needs READ and WRITE on it".to_owned(),
        ErrorCode::MessageTooLarge => "refuses a large batch; raise the topic's max.message.bytes".to_owned(),
        code => format!("answers {}", code.name()),
    };
    format!("the leader of its partition {} {what}", partition.partition)
}

impl Shard {
    fn begin_sweep(&mut self) {
        (self.wants_sweep, self.needs_rewind, self.wants_read) = (true, true, true);
    }

    fn has_request(&self) -> bool {
        (self.wants_read && !self.is_reading) || (self.writing == 0 && !self.writes.is_empty())
    }

    fn fail(&mut self, why: String, now_ms: i64) {
        self.retry_ms = now_ms + RETRY_MS;
        Failure::note(&mut self.failure, why, now_ms);
    }

    fn send(
        &mut self,
        partition: PartitionKey,
        (leader, epoch): (NodeId, LeaderEpoch),
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let mut ask = |purpose, request| outcomes.push(Outcome::Ask { broker: leader, purpose, request });
        if self.writing == 0 && !self.writes.is_empty() {
            ask(Request::Produce(partition), self.produce_request(partition, world));
        }
        if self.is_reading || !std::mem::take(&mut self.wants_read) {
            return;
        }
        self.is_reading = true;
        if self.current_epoch != Some(epoch) {
            let end = list_offset(METADATA_TOPIC, partition, (NodeId::NONE, epoch), list_offsets_timestamp::LATEST);
            return ask(Request::ListEnd(partition, epoch), end);
        }
        self.catching_up.append(&mut self.behind);
        if self.needs_start {
            let start = list_offset(
                METADATA_TOPIC,
                partition,
                (NodeId::NONE, LeaderEpoch::NONE),
                list_offsets_timestamp::EARLIEST,
            );
            return ask(Request::ListStart(partition), start);
        }
        if !self.is_in_pass && std::mem::take(&mut self.needs_rewind) {
            self.rewind();
        }
        let wanted = FetchPartition {
            partition: partition.partition,
            current_leader_epoch: epoch.0,
            fetch_offset: self.next.0,
            last_fetched_epoch: self.last_epoch.unwrap_or(LeaderEpoch::NONE).0,
            partition_max_bytes: FETCH_BYTES,
            ..Default::default()
        };
        let topics = vec![FetchTopic { topic_id: partition.topic_id, partitions: vec![wanted], ..Default::default() }];
        let request = FetchRequest { max_bytes: FETCH_BYTES, session_epoch: -1, topics, ..Default::default() };
        ask(Request::Fetch(partition), Outgoing::within((FetchTopic::TOPIC_ID_SINCE, 17), request));
    }

    fn rewind(&mut self) {
        for member in self.members.values_mut() {
            *member = match *member {
                Member::Loaded(end) => Member::Loaded(end.max(self.next)),
                Member::Joining | Member::Loading => Member::Loading,
            };
        }
        (self.next, self.last_epoch, self.is_in_pass) = (Offset::ZERO, None, true);
        self.is_sweeping = std::mem::take(&mut self.wants_sweep);
    }

    fn produce_request(&mut self, partition: PartitionKey, world: &World<'_>) -> Outgoing {
        let (mut batch, mut records) = (BatchBuilder::new(BatchSpec::default()), 0);
        while let Some(write) = self.writes.get(self.writing)
            && (records == 0 || (self.failure.is_none() && records + write.values.len() <= BATCH_RECORDS_MAX))
        {
            write.values.iter().for_each(|value| batch.append(world.now.wall_ms, None, Some(value), &[]));
            (records, self.writing) = (records + write.values.len(), self.writing + 1);
        }
        let records = Some(Records::Inline(batch.build().into()));
        let partition_data = vec![PartitionProduceData { index: partition.partition, records, ..Default::default() }];
        let topic = TopicProduceData {
            name: METADATA_TOPIC.into(),
            topic_id: partition.topic_id,
            partition_data,
            ..Default::default()
        };
        Outgoing::new(ProduceRequest {
            acks: -1,
            timeout_ms: PRODUCE_TIMEOUT_MS,
            topic_data: vec![topic],
            ..Default::default()
        })
    }

    // DIFFERS: A record that Kafka cannot decode ends its reader of `__remote_log_metadata` for good. Zwirn skips it.
    fn read(&mut self, data: &PartitionData<'_>, world: &World<'_>, events: &mut Vec<Event>) -> Result<(), String> {
        let (from, mut scratch, mut skipped) = (self.next, Scratch::default(), 0);
        let damaged = |offset: Offset| format!("its partition {} is damaged at offset {offset}", data.partition_index);
        for batch in Batches::new(data.records.as_ref().map_or(&[][..], |records| records.bytes())) {
            let batch = batch.and_then(|batch| batch.verify_crc().map(|()| batch)).map_err(|_| damaged(self.next))?;
            let records =
                batch.records_up_to(EXPANSION_MAX * batch.header.size(), &mut scratch).inspect_err(|_| skipped += 1);
            for record in records.into_iter().flatten().map_while(Result::ok).filter(|_| !batch.header.is_control()) {
                match record.value.and_then(MetadataRecord::decode) {
                    _ if record.offset < self.next => {}
                    Some(decoded) => self.deliver(record.offset, decoded, world, events),
                    None => skipped += 1,
                }
            }
            self.next = self.next.max(batch.header.next_offset());
            self.last_epoch = Some(batch.header.partition_leader_epoch);
        }
        if skipped > 0 {
            let (partition, offset) = (data.partition_index, from.0);
            tracing::warn!(
                partition,
                offset,
                skipped,
                "records of {METADATA_TOPIC} cannot be decoded, and are skipped"
            );
        }
        if self.writes.is_empty() {
            self.failure = None;
        }
        let is_complete = self.next.0 >= data.high_watermark;
        if is_complete {
            self.end_pass(world, events);
        }
        self.wants_read |= !is_complete || self.needs_rewind || !self.unread.is_empty();
        if self.next == from && !(is_complete && self.unread.is_empty()) {
            self.retry_ms = world.now.mono_ms + IDLE_READ_MS;
        }
        Ok(())
    }

    fn deliver(&mut self, offset: Offset, record: MetadataRecord, world: &World<'_>, events: &mut Vec<Event>) {
        let key = record.key();
        if self.is_sweeping && !world.image.topics.contains_key(&key.topic_id) {
            self.members.entry(key).or_insert(Member::Loading);
        }
        match self.members.get(&key) {
            Some(Member::Loading) => events.push(Event::Record(record)),
            Some(Member::Loaded(end)) if offset >= *end => events.push(Event::Record(record)),
            _ => {}
        }
    }

    fn end_pass(&mut self, world: &World<'_>, events: &mut Vec<Event>) {
        if std::mem::take(&mut self.is_in_pass) {
            for (key, member) in self.members.iter_mut().filter(|(_, member)| **member == Member::Loading) {
                *member = Member::Loaded(self.next);
                events.push(Event::Loaded(*key));
            }
        }
        self.is_sweeping = false;
        let is_current = |key: &PartitionKey| self.members.contains_key(key) && !self.behind.contains(key);
        events.extend(std::mem::take(&mut self.catching_up).into_iter().filter(is_current).map(Event::Current));
        let is_over =
            |(_, end, deadline_ms): &mut (_, Offset, i64)| *end <= self.next || *deadline_ms <= world.now.mono_ms;
        events.extend(self.unread.extract_if(.., is_over).map(|(key, ..)| Event::Published(key)));
    }
}

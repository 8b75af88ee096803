//! A group member that works on its assigned partitions. It either commits offsets, or runs a
//! transactional consume-transform-produce loop. At times it crashes, stalls or leaves.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use protocol::messages::{FetchRequest, OffsetCommitRequest, OffsetFetchRequest};
use protocol::records::Scratch;
use protocol::time::Now;

use crate::checkers::Checkers;
use crate::checkers::pipeline::result_of;
use crate::client::{ClientRequest, MetadataCache, OUTPUT, Reply, decoded, frame};
use crate::coordinators::{OFFSETS_TOPIC, partition_of};
use crate::membership::{Membership, SESSION_MS};
use crate::reader::{FETCH_VERSION, Isolation, fetch, read};
use crate::transaction::{Offsets, Outcome, Step, TIMEOUT_MS, TransactionalProducer};

const COMMIT_VERSION: i16 = 9;
const OFFSETS_VERSION: i16 = 9;
const PAUSE_MS: i64 = 150;
/// The longest time between two faults of a member.
const FAULT_INTERVAL_MS: i64 = 6_000;
/// How long a due stall waits for the worst moment.
const STALL_WAIT_MS: i64 = 2_000;

/// The worker's task on its partitions.
enum Work {
    Commit,
    Transform(Box<TransactionalProducer>),
}

/// The kind of request that is in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
enum InFlight {
    Membership,
    Producer,
    /// An OffsetFetch for a partition, and the offset that was committed when it was sent.
    Position(i32, Option<i64>),
    Commit(i32, i64),
    Input(i32),
}

pub struct Worker {
    name: usize,
    pub membership: Membership,
    work: Work,
    in_flight: InFlight,
    positions: BTreeMap<i32, i64>,
    /// The partition of the open transaction, and the input offset that it commits.
    processing: Option<(i32, i64)>,
    next_at_ms: i64,
    fault_at_ms: i64,
    scratch: Scratch,
    rng: fastrand::Rng,
    pub is_draining: bool,
}

impl Worker {
    pub fn commits(name: usize, membership: Membership, seed: u64) -> Self {
        Self::new(name, membership, Work::Commit, seed)
    }

    pub fn transforms(name: usize, membership: Membership, uses_new_protocol: bool, seed: u64) -> Self {
        let producer = TransactionalProducer::new(format!("loop-{name}"), uses_new_protocol, &membership.group);
        Self::new(name, membership, Work::Transform(Box::new(producer)), seed)
    }

    fn new(name: usize, membership: Membership, work: Work, seed: u64) -> Self {
        Worker {
            name,
            membership,
            work,
            in_flight: InFlight::Membership,
            positions: BTreeMap::new(),
            processing: None,
            next_at_ms: 0,
            fault_at_ms: 0,
            scratch: Scratch::default(),
            rng: fastrand::Rng::with_seed(seed),
            is_draining: false,
        }
    }

    fn is_busy(&self) -> bool {
        matches!(&self.work, Work::Transform(producer) if producer.is_open())
    }

    pub fn position(&self, partition: i32) -> Option<i64> {
        self.positions.get(&partition).copied()
    }

    pub fn next_request(
        &mut self,
        metadata_cache: &MetadataCache,
        now: Now,
        checkers: &mut Checkers,
    ) -> Result<ClientRequest, i64> {
        if now.mono_ms < self.next_at_ms && self.is_stalled() {
            return Err(self.next_at_ms);
        }
        if let Some(until_ms) = self.inject_fault(now, checkers) {
            return Err(until_ms);
        }
        let is_busy = self.is_busy();
        if let Some(client_request) = self.membership.client_request(metadata_cache, is_busy, now, checkers) {
            self.in_flight = InFlight::Membership;
            let owned = &self.membership.owned;
            self.positions.retain(|partition, _| owned.contains(partition));
            return Ok(client_request);
        }
        if let Work::Transform(producer) = &mut self.work {
            if !producer.is_idle() {
                if let Some(client_request) = producer.client_request(metadata_cache, now, checkers) {
                    self.in_flight = InFlight::Producer;
                    return Ok(client_request);
                }
            }
        }
        self.work_on(metadata_cache, now, checkers).ok_or_else(|| {
            let work_ms = self.next_at_ms.max(now.mono_ms + 5);
            self.membership.next_at_ms().min(work_ms).max(now.mono_ms + 1)
        })
    }

    fn is_stalled(&self) -> bool {
        self.fault_at_ms == i64::MAX
    }

    /// If a fault is due, the member crashes, leaves, aborts its transaction or stalls. Returns the
    /// end of a stall.
    fn inject_fault(&mut self, now: Now, checkers: &mut Checkers) -> Option<i64> {
        if self.is_stalled() || self.fault_at_ms == 0 {
            self.fault_at_ms = now.mono_ms + self.rng.i64(FAULT_INTERVAL_MS / 4..FAULT_INTERVAL_MS);
        }
        if self.is_draining || now.mono_ms < self.fault_at_ms {
            return None;
        }
        // A stall is worst right before a commit, with the partitions about to go to others.
        let may_stall = matches!(&self.work, Work::Transform(producer) if self.name == 0 && !producer.is_at_end());
        if may_stall && now.mono_ms < self.fault_at_ms + STALL_WAIT_MS {
            return None;
        }
        let stalls = matches!(&self.work, Work::Transform(producer) if producer.is_at_end());
        self.fault_at_ms = 0;
        match if stalls { 2 } else { self.rng.u32(0..4) } {
            0 => {
                self.membership.crash(checkers);
                self.positions.clear();
                self.processing = None;
                if let Work::Transform(producer) = &mut self.work {
                    producer.abandon(checkers);
                }
            }
            1 => self.membership.leave(),
            2 => {
                self.fault_at_ms = i64::MAX;
                self.next_at_ms = now.mono_ms + self.rng.i64(1_000..2 * i64::from(SESSION_MS));
                return Some(self.next_at_ms);
            }
            _ => {
                if let Work::Transform(producer) = &mut self.work {
                    producer.abort();
                }
            }
        }
        None
    }

    fn work_on(&mut self, metadata_cache: &MetadataCache, now: Now, checkers: &mut Checkers) -> Option<ClientRequest> {
        if self.membership.must_rebalance() || self.membership.owned.is_empty() {
            return None;
        }
        let unknown = self.membership.owned.iter().find(|p| !self.positions.contains_key(p)).copied();
        if let Some(partition) = unknown {
            let to = self.membership.coordinator().to()?;
            let expected = checkers.groups.committed(&(self.membership.group.clone(), partition));
            self.in_flight = InFlight::Position(partition, expected);
            return Some(ClientRequest::new(to, ApiKey::OffsetFetch, self.fetch_offset(partition)));
        }
        if now.mono_ms < self.next_at_ms {
            return None;
        }
        let owned: Vec<i32> = self.membership.owned.iter().copied().collect();
        let partition = *self.rng.choice(&owned)?;
        let position = self.position(partition)?;
        match self.work {
            Work::Commit if self.is_draining => None,
            Work::Commit => {
                let to = self.membership.coordinator().to()?;
                let offset = position + self.rng.i64(1..4);
                checkers.groups.on_commit_tried(&(self.membership.group.clone(), partition), offset);
                self.in_flight = InFlight::Commit(partition, offset);
                // The next commit continues from here, whether this one succeeds or not.
                self.positions.insert(partition, offset);
                Some(ClientRequest::new(to, ApiKey::OffsetCommit, self.commit(partition, offset)))
            }
            Work::Transform(_) => {
                self.in_flight = InFlight::Input(partition);
                Some(fetch(metadata_cache, (self.membership.topic, partition), position, Isolation::Committed))
            }
        }
    }

    fn fetch_offset(&self, partition: i32) -> Vec<u8> {
        let uses_new_protocol = !self.membership.protocol.is_classic();
        let group = OffsetFetchRequestGroup {
            group_id: self.membership.group.as_str().into(),
            member_id: uses_new_protocol.then(|| self.membership.member_id.as_str().into()),
            member_epoch: if uses_new_protocol { self.membership.epoch } else { -1 },
            topics: Some(vec![OffsetFetchRequestTopics {
                name: self.membership.topic.into(),
                partition_indexes: vec![partition],
                ..Default::default()
            }]),
            ..Default::default()
        };
        let request = OffsetFetchRequest { groups: vec![group], require_stable: true, ..Default::default() };
        frame(ApiKey::OffsetFetch, OFFSETS_VERSION, &request)
    }

    fn commit(&self, partition: i32, offset: i64) -> Vec<u8> {
        let part =
            OffsetCommitRequestPartition { partition_index: partition, committed_offset: offset, ..Default::default() };
        let topic = OffsetCommitRequestTopic {
            name: self.membership.topic.into(),
            partitions: vec![part],
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: self.membership.group.as_str().into(),
            generation_id_or_member_epoch: self.membership.epoch,
            member_id: self.membership.member_id.as_str().into(),
            group_instance_id: self.membership.instance.as_deref().map(Into::into),
            topics: vec![topic],
            ..Default::default()
        };
        frame(ApiKey::OffsetCommit, COMMIT_VERSION, &request)
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        match self.in_flight.clone() {
            InFlight::Membership => {
                let result = self.membership.on_response(reply, checkers);
                let owned = &self.membership.owned;
                self.positions.retain(|partition, _| owned.contains(partition));
                result
            }
            InFlight::Producer => self.on_producer(reply, checkers),
            InFlight::Position(partition, expected) => self.on_position(partition, expected, reply, checkers),
            InFlight::Commit(partition, offset) => self.on_commit(partition, offset, reply, checkers),
            InFlight::Input(partition) => self.on_input(partition, reply, checkers),
        }
    }

    pub fn on_lost(&mut self, now: Now) {
        match &self.in_flight {
            InFlight::Membership | InFlight::Position(..) | InFlight::Commit(..) => self.membership.on_lost(),
            InFlight::Producer => {
                if let Work::Transform(producer) = &mut self.work {
                    producer.on_lost(now);
                }
            }
            InFlight::Input(_) => {}
        }
    }

    fn on_position(
        &mut self,
        partition: i32,
        expected: Option<i64>,
        reply: &Reply<'_>,
        checkers: &mut Checkers,
    ) -> Result<(), String> {
        let response = decoded::<OffsetFetchRequest<'_>>(reply.frame, OFFSETS_VERSION)?;
        let group = response.groups.first().ok_or("the response lacks the group")?;
        let part = group.topics.first().and_then(|topic| topic.partitions.first());
        let code = match group.error_code {
            0 => part.map_or(-1, |part| part.error_code),
            code => code,
        };
        let error = ErrorCode::from_i16(code);
        if error != ErrorCode::None {
            self.membership.on_error_code(error);
            return Err(error.to_string());
        }
        let found = part.map(|part| part.committed_offset).filter(|offset| *offset >= 0);
        let place = (self.membership.group.clone(), partition);
        // A deposed coordinator may not know the latest commits.
        if checkers.leaders.latest(OFFSETS_TOPIC, partition_of(&place.0)) == Some(reply.node) {
            checkers.groups.on_read(&place, &self.membership.owner, expected, found);
        }
        if self.membership.owned.contains(&partition) {
            self.positions.insert(partition, found.unwrap_or(0));
        }
        Ok(())
    }

    fn on_commit(
        &mut self,
        partition: i32,
        offset: i64,
        reply: &Reply<'_>,
        checkers: &mut Checkers,
    ) -> Result<(), String> {
        self.next_at_ms = reply.now.mono_ms + self.rng.i64(0..PAUSE_MS);
        let response = decoded::<OffsetCommitRequest<'_>>(reply.frame, COMMIT_VERSION)?;
        let part = response.topics.first().and_then(|topic| topic.partitions.first());
        let error = ErrorCode::from_i16(part.ok_or("the response lacks the partition")?.error_code);
        if error != ErrorCode::None {
            self.membership.on_error_code(error);
            return Err(error.to_string());
        }
        let place = (self.membership.group.clone(), partition);
        checkers.groups.on_committed(place, &self.membership.owner, offset, (reply.sent_ms, reply.now.mono_ms));
        Ok(())
    }

    fn on_input(&mut self, partition: i32, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        self.next_at_ms = reply.now.mono_ms + self.rng.i64(0..PAUSE_MS);
        let response = decoded::<FetchRequest<'_>>(reply.frame, FETCH_VERSION)?;
        let part = response.responses.first().and_then(|topic| topic.partitions.first());
        let part = part.ok_or("the response lacks the partition")?;
        let error = ErrorCode::from_i16(part.error_code);
        if error != ErrorCode::None {
            return Err(error.to_string());
        }
        let Some(position) = self.position(partition) else { return Ok(()) };
        let (records, _) = read(part, position, &mut self.scratch)?;
        let records: Vec<i64> = records.into_iter().map(|(offset, _)| offset).take(self.rng.usize(1..20)).collect();
        let Some(last) = records.last() else { return Ok(()) };
        let offset = last + 1;
        let Work::Transform(producer) = &mut self.work else { return Ok(()) };
        if !producer.is_idle() {
            return Ok(());
        }
        let results: Vec<_> =
            records.iter().map(|offset| ((OUTPUT, partition), result_of(partition, *offset))).collect();
        let times = (reply.now.mono_ms, i64::from(TIMEOUT_MS));
        let (number, planned) = checkers.transactions.begin(producer.incarnation(), self.name, times, &results);
        let place = (self.membership.group.clone(), partition);
        checkers.groups.on_commit_tried(&place, offset);
        let values = planned.into_iter().map(|(_, value)| value).collect();
        let offsets = Offsets {
            owner: self.membership.owner.clone(),
            group: place.0,
            epoch: self.membership.epoch,
            member_id: self.membership.member_id.clone(),
            instance: self.membership.instance.clone(),
            topic: self.membership.topic,
            partition,
            offset,
        };
        let produce = Step::Produce { topic: OUTPUT, partition, values };
        producer.begin(number, vec![produce, Step::Offsets(offsets), Step::End { commit: true }]);
        self.processing = Some((partition, offset));
        Ok(())
    }

    fn on_producer(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let Work::Transform(producer) = &mut self.work else { return Ok(()) };
        let Some(outcome) = producer.on_response(reply, checkers)? else { return Ok(()) };
        let processed = self.processing.take();
        match (outcome, processed) {
            (Outcome::Committed, Some((partition, offset))) if self.membership.owned.contains(&partition) => {
                self.positions.insert(partition, offset);
            }
            (Outcome::Committed, _) => {}
            (Outcome::Aborted, _) => {
                producer.renew();
                self.positions.clear();
            }
            (Outcome::Lost, _) => self.positions.clear(),
        }
        Ok(())
    }
}

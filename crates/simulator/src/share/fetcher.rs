//! The fetches and acknowledgements of a share consumer. It has one session at a time, for its partitions on one leader.
//! It accepts most records, releases or rejects some, and sometimes acknowledges late, twice, or what it never got.
//! It reports most offsets without a record as gaps, and releases the others as a consumer does that crashes.

use std::cell::RefCell;
use std::rc::Rc;

use coordinator::share_partition::AcknowledgeType;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::share_fetch_response::PartitionData;
use protocol::messages::{ShareAcknowledgeRequest, ShareFetchRequest, share_acknowledge_request, share_fetch_request};
use protocol::records::{Batches, Scratch};
use protocol::time::Now;
use protocol::wire::Uuid;

use super::member::Identity;
use super::{GROUP, LOCK_MS, frame_of};
use crate::checkers::share::{Exchange, RecordKey, ShareGroup};
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, Reply, TOPIC, To, accept, decoded};

const VERSION: i16 = 2;
const CLOSE_EPOCH: i32 = -1;
/// Every consumer releases the records whose offset is a multiple of this, until they are out of deliveries.
const POISON_PERIOD: i64 = 97;
/// The same for offsets without a record.
const GAP_RELEASE_PERIOD: i64 = 5;
/// A session ends after this many empty responses in a row, so that the other leaders get their turn.
const EMPTY_FETCHES_MAX: u32 = 3;

/// Acknowledgements, ordered by partition and offset.
type Acknowledgements = Vec<(RecordKey, AcknowledgeType)>;

struct Session {
    member_id: String,
    node: i32,
    partitions: Vec<i32>,
    epoch: i32,
    /// The session closes when either count reaches zero.
    fetches_left: u32,
    empty_fetches_left: u32,
}

pub struct Fetcher {
    identity: Rc<RefCell<Identity>>,
    session: Option<Session>,
    sessions: u32,
    /// The lists that the next requests carry, the last one first.
    unsent: Vec<Acknowledgements>,
    in_flight: Acknowledgements,
    /// The acquired offsets of the latest response that have no record.
    gaps: Vec<RecordKey>,
    next_at_ms: i64,
    rng: fastrand::Rng,
    scratch: Scratch,
    pub is_draining: bool,
}

/// Builds the acknowledgement batches of one partition, for either request.
macro_rules! batches {
    ($module:ident, $acknowledgements:expr, $partition:expr) => {
        $acknowledgements
            .chunk_by(|(a, _), (b, _)| (a.0, a.1 + 1) == *b)
            .filter(|run| run[0].0.0 == $partition)
            .map(|run| $module::AcknowledgementBatch {
                first_offset: run[0].0.1,
                last_offset: run[run.len() - 1].0.1,
                acknowledge_types: run.iter().map(|(_, kind)| *kind as i8).collect(),
                ..Default::default()
            })
            .collect::<Vec<_>>()
    };
}

impl Fetcher {
    pub fn new(identity: Rc<RefCell<Identity>>, seed: u64) -> Self {
        Fetcher {
            identity,
            session: None,
            sessions: 0,
            unsent: Vec::new(),
            in_flight: Vec::new(),
            gaps: Vec::new(),
            next_at_ms: 0,
            rng: fastrand::Rng::with_seed(seed),
            scratch: Scratch::default(),
            is_draining: false,
        }
    }

    pub fn end_session(&mut self) {
        self.session = None;
        self.unsent.clear();
    }

    fn open_session(&mut self, metadata_cache: &MetadataCache) -> Option<Session> {
        let identity = self.identity.borrow();
        let leader_of = |partition: &i32| metadata_cache.leader(TOPIC, *partition);
        // Without a leader the request fails, which refreshes the metadata.
        let node = leader_of(self.rng.choice(&identity.assigned)?).unwrap_or(-1);
        self.sessions += 1;
        Some(Session {
            member_id: identity.member_id.clone(),
            node,
            partitions: identity.assigned.iter().copied().filter(|p| leader_of(p).unwrap_or(-1) == node).collect(),
            epoch: 0,
            fetches_left: self.rng.u32(5..60),
            empty_fetches_left: EMPTY_FETCHES_MAX,
        })
    }

    pub fn next_request(
        &mut self,
        metadata_cache: &MetadataCache,
        now: Now,
        checker: &mut ShareGroup,
    ) -> Result<ClientRequest, i64> {
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        // A dead process closes nothing, so its locks have to expire.
        if self.session.as_ref().is_none_or(|session| session.member_id != self.identity.borrow().member_id) {
            self.end_session();
            self.session = self.open_session(metadata_cache);
        }
        let Some(session) = &mut self.session else {
            self.next_at_ms = now.mono_ms + 100;
            return Err(self.next_at_ms);
        };
        self.in_flight = self.unsent.pop().unwrap_or_default();
        for (key, kind) in &self.in_flight {
            checker.on_acknowledging(&session.member_id, *key, *kind);
        }
        let is_over = session.fetches_left == 0 || session.empty_fetches_left == 0;
        if is_over && self.unsent.is_empty() {
            session.epoch = CLOSE_EPOCH;
        }
        let is_alone = is_over || !self.unsent.is_empty() || (!self.in_flight.is_empty() && self.rng.bool());
        let topic_id = metadata_cache.topic_id(TOPIC);
        let (key, frame) = match is_alone {
            true => (ApiKey::ShareAcknowledge, acknowledge_frame(session, topic_id, &self.in_flight)),
            false => (ApiKey::ShareFetch, fetch_frame(session, topic_id, &self.in_flight, &mut self.rng)),
        };
        if session.node < 0 {
            let to = To::Leader(TOPIC, session.partitions[0]);
            self.end_session();
            return Ok(ClientRequest::new(to, key, frame));
        }
        Ok(ClientRequest::new(To::Node(session.node), key, frame))
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let Some(mut session) = self.session.take() else { return Ok(()) };
        let exchange = Exchange {
            member: &session.member_id,
            session: self.sessions,
            node: reply.node,
            sent_ms: reply.sent_ms,
            received_ms: reply.now.mono_ms,
        };
        let received = match reply.key {
            ApiKey::ShareFetch => self.on_fetched(reply.frame, &exchange, checkers),
            _ => {
                let response = decoded::<ShareAcknowledgeRequest<'_>>(reply.frame, VERSION)?;
                let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
                let codes = partitions.map(|partition| (partition.partition_index, partition.error_code));
                self.settle(response.error_code, codes.collect(), &exchange, checkers).map(|()| Vec::new())
            }
        };
        let received = received.inspect_err(|_| self.unsent.clear())?;
        if session.epoch == CLOSE_EPOCH {
            return Ok(());
        }
        session.epoch += 1;
        if reply.key == ApiKey::ShareFetch {
            session.fetches_left -= 1;
            session.empty_fetches_left =
                if received.is_empty() { session.empty_fetches_left - 1 } else { EMPTY_FETCHES_MAX };
        }
        self.session = Some(session);
        self.process(received, reply.now);
        Ok(())
    }

    /// Returns the acquired offsets.
    fn on_fetched(
        &mut self,
        frame: &[u8],
        exchange: &Exchange<'_>,
        checkers: &mut Checkers,
    ) -> Result<Vec<RecordKey>, String> {
        let response = decoded::<ShareFetchRequest<'_>>(frame, VERSION)?;
        let partitions = || response.responses.iter().flat_map(|topic| &topic.partitions);
        let codes = partitions().map(|partition| (partition.partition_index, partition.acknowledge_error_code));
        let settled = self.settle(response.error_code, codes.collect(), exchange, checkers);
        let mut received = Vec::new();
        self.gaps.clear();
        for partition in partitions() {
            if partition.error_code == ErrorCode::UnknownServerError as i16 {
                checkers.violation(
                    Checker::Share,
                    format!("assigned partition {} has no usable state", partition.partition_index),
                );
            }
            self.read_records(partition, exchange, &mut received, checkers)?;
        }
        received.extend(&self.gaps);
        received.sort_unstable();
        settled.and(partitions().try_for_each(|partition| accept(partition.error_code))).map(|()| received)
    }

    fn read_records(
        &mut self,
        partition: &PartitionData<'_>,
        exchange: &Exchange<'_>,
        received: &mut Vec<RecordKey>,
        checkers: &mut Checkers,
    ) -> Result<(), String> {
        let (before, acquired) = (received.len(), &partition.acquired_records);
        for batch in Batches::new(partition.records.bytes()) {
            let batch = batch.map_err(|error| error.to_string())?;
            for record in batch.records(&mut self.scratch).map_err(|error| error.to_string())? {
                let record = record.map_err(|error| error.to_string())?;
                let key = (partition.partition_index, record.offset.0);
                if let Some(range) = acquired.iter().find(|r| (r.first_offset..=r.last_offset).contains(&key.1)) {
                    checkers.share.on_delivered(exchange, key, range.delivery_count, record.value.unwrap_or_default());
                    received.push(key);
                }
            }
        }
        let whole_bytes: usize = Batches::new(partition.records.bytes()).flatten().map(|batch| batch.bytes.len()).sum();
        let offsets = acquired.iter().flat_map(|range| range.first_offset..=range.last_offset);
        let keys = offsets.map(|offset| (partition.partition_index, offset));
        let gaps = Vec::from_iter(keys.filter(|key| !received[before..].contains(key)));
        // A node does not verify a batch that it has just appended, and a flipped length makes the batch look cut off.
        if !gaps.is_empty() && checkers.scrub.has_flip(exchange.node) && partition.records.len() > whole_bytes {
            return Err("a batch is incomplete".to_owned());
        }
        self.gaps.extend(gaps);
        if !self.gaps.is_empty() && !checkers.acknowledged.is_compacted {
            checkers.violation(Checker::Share, format!("a response lacks some of the records of {acquired:?}"));
        }
        Ok(())
    }

    /// Reports the results of the request's acknowledgements. `codes` has them by partition.
    fn settle(
        &mut self,
        top_level: i16,
        codes: Vec<(i32, i16)>,
        exchange: &Exchange<'_>,
        checkers: &mut Checkers,
    ) -> Result<(), String> {
        use ErrorCode::*;
        if top_level == 0 {
            checkers.share.on_session_alive(exchange);
        } else if top_level == UnsupportedVersion as i16 {
            checkers.violation(Checker::Share, format!("node {} denies that it serves share groups", exchange.node));
        }
        for (key, kind) in std::mem::take(&mut self.in_flight) {
            let code = codes.iter().find(|(partition, _)| *partition == key.0 && top_level == 0).map(|(_, code)| *code);
            match ErrorCode::from_i16(code.unwrap_or(top_level)) {
                None if code.is_none() => {
                    checkers.violation(Checker::Share, format!("the acknowledgement of {key:?} has no result"))
                }
                None => checkers.share.on_acknowledged(exchange, key, kind),
                InvalidRecordState | InvalidRequest | ShareSessionNotFound | InvalidShareSessionEpoch => {
                    checkers.share.on_refused(exchange.member, key, kind)
                }
                _ => {}
            }
        }
        accept(top_level)
    }

    /// Decides how and when the records are acknowledged.
    fn process(&mut self, received: Vec<RecordKey>, now: Now) {
        let Some(&(partition, last)) = received.last() else { return };
        let verdict = |key: &RecordKey| match self.rng.u32(0..100) {
            _ if key.1 % POISON_PERIOD == 0 => (*key, AcknowledgeType::Release),
            _ if self.gaps.contains(key) && key.1 % GAP_RELEASE_PERIOD == 0 => (*key, AcknowledgeType::Release),
            _ if self.gaps.contains(key) => (*key, AcknowledgeType::Gap),
            0..3 => (*key, AcknowledgeType::Release),
            3 => (*key, AcknowledgeType::Reject),
            _ => (*key, AcknowledgeType::Accept),
        };
        let verdicts: Acknowledgements = received.iter().map(verdict).collect();
        self.unsent = vec![verdicts.clone()];
        self.next_at_ms = now.mono_ms + self.rng.i64(0..10);
        match self.rng.u32(0..100) {
            _ if self.is_draining => {}
            0..2 => self.next_at_ms += self.rng.i64(LOCK_MS / 2..LOCK_MS * 3 / 2),
            2..7 => self.unsent.push(verdicts),
            7..12 => {
                self.unsent.push(vec![((partition, (last + self.rng.i64(-20..20)).max(0)), AcknowledgeType::Accept)])
            }
            12..14 => {
                self.next_at_ms += self.rng.i64(0..LOCK_MS);
                self.unsent.push(received.iter().map(|key| (*key, AcknowledgeType::Renew)).collect());
            }
            // The records stay locked while the consumer goes on.
            14 => self.unsent.clear(),
            _ => {}
        }
    }
}

fn fetch_frame(
    session: &Session,
    topic_id: Uuid,
    acknowledgements: &Acknowledgements,
    rng: &mut fastrand::Rng,
) -> Vec<u8> {
    let partitions = session.partitions.iter().map(|index| share_fetch_request::FetchPartition {
        partition_index: *index,
        acknowledgement_batches: batches!(share_fetch_request, acknowledgements, *index),
        ..Default::default()
    });
    let partitions = partitions.filter(|partition| session.epoch == 0 || !partition.acknowledgement_batches.is_empty());
    let request = ShareFetchRequest {
        group_id: Some(GROUP.into()),
        member_id: Some(session.member_id.as_str().into()),
        share_session_epoch: session.epoch,
        max_wait_ms: 100,
        min_bytes: 1,
        max_bytes: 4_000,
        max_records: rng.i32(1..60),
        batch_size: 10,
        share_acquire_mode: rng.i8(0..=1),
        topics: vec![share_fetch_request::FetchTopic {
            topic_id,
            partitions: partitions.collect(),
            ..Default::default()
        }],
        ..Default::default()
    };
    frame_of(GROUP, ApiKey::ShareFetch, VERSION, &request)
}

fn acknowledge_frame(session: &Session, topic_id: Uuid, acknowledgements: &Acknowledgements) -> Vec<u8> {
    let partitions = session.partitions.iter().map(|index| share_acknowledge_request::AcknowledgePartition {
        partition_index: *index,
        acknowledgement_batches: batches!(share_acknowledge_request, acknowledgements, *index),
        ..Default::default()
    });
    let partitions = partitions.filter(|partition| !partition.acknowledgement_batches.is_empty()).collect();
    let request = ShareAcknowledgeRequest {
        group_id: Some(GROUP.into()),
        member_id: Some(session.member_id.as_str().into()),
        share_session_epoch: session.epoch,
        is_renew_ack: acknowledgements.iter().any(|(_, kind)| *kind == AcknowledgeType::Renew),
        topics: vec![share_acknowledge_request::AcknowledgeTopic { topic_id, partitions, ..Default::default() }],
        ..Default::default()
    };
    frame_of(GROUP, ApiKey::ShareAcknowledge, VERSION, &request)
}

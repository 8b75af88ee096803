//! Reads a replica as a `read_committed` consumer. Followers of Zwirn and Apache Kafka answer those (KIP-392).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use protocol::enums::list_offsets_timestamp::EARLIEST_LOCAL;
use protocol::enums::{isolation_level, replica_id};
use protocol::error::ErrorCode;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use protocol::messages::{DescribeClusterRequest, FetchRequest, ListOffsetsRequest};
use protocol::records::{Batches, Scratch};
use protocol::wire::{UnknownTags, Uuid};
use protocol::{LeaderEpoch, Offset};
use storage::compare::{Digest, DigestBuilder, DigestQuery, DigestRequest, Granularity};

use crate::client::consumer::{EARLIEST, TopicPartition};
use crate::client::{Client, ClientError, Target};

const FETCH_BYTES: u64 = 1 << 20;
/// A replica has this long to answer, to catch up or to repair a range.
const PATIENCE: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A broker that has used up the patience gets none for this long, so that its other partitions fail fast.
const PENALTY: Duration = Duration::from_secs(60);
/// A request takes at most this long, unless `request.timeout.ms` is shorter.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// A response can be empty because compaction has overtaken the read. This many in a row mean that the log has a gap.
const EMPTY_RESPONSES_MAX: u32 = 5;
const NOT_SERVED: &str = "the broker does not serve the replica";
const STORE_FAILS: &str = "the broker cannot read them from remote storage";

type PartitionRef<'a> = (&'a TopicPartition, Uuid);

pub struct ReadFailure {
    /// The replica is readable again from this offset on.
    pub resume_at: Option<Offset>,
    pub reason: String,
}

enum FetchError {
    Unreachable(String),
    /// A retry cannot help.
    Refused(String),
    /// The replica may serve the offset soon.
    NotYet(String),
    Damaged,
    /// The replica has returned no batch although its last stable offset is higher. The digest describes that gap.
    Empty(Digest),
}

pub struct ReplicaReader {
    client: Client,
    bytes_per_second: u64,
    bytes: u64,
    /// The rate allows the next fetch at this time.
    next_fetch: Instant,
    /// When each broker last used up the patience, and the reason if it was unreachable.
    penalties: BTreeMap<i32, (Instant, Option<String>)>,
    /// The brokers serve the current partition's offsets below these from remote storage.
    local_starts: BTreeMap<i32, Offset>,
    scratch: Scratch,
}

impl ReplicaReader {
    pub fn new(of: &Client, bytes_per_second: u64) -> ReplicaReader {
        let mut client = of.with_short_timeouts();
        client.settings.request_timeout = of.settings.request_timeout.min(REQUEST_TIMEOUT);
        let (penalties, local_starts, scratch) = Default::default();
        ReplicaReader {
            client,
            bytes_per_second,
            bytes: 0,
            next_fetch: Instant::now(),
            penalties,
            local_starts,
            scratch,
        }
    }

    /// Takes fresh metadata. A broker that is in sync again gets another chance.
    pub fn learn_brokers(&mut self, from: &Client, in_sync: &[i32]) {
        self.penalties.retain(|broker, _| !in_sync.contains(broker));
        self.client.metadata.brokers.clone_from(&from.metadata.brokers);
    }

    /// Begins a partition, and returns where the segments of these brokers' replicas begin. A broker that does not answer is missing.
    pub fn learn_local_starts(&mut self, brokers: &[i32], partition: &TopicPartition) -> &BTreeMap<i32, Offset> {
        self.local_starts.clear();
        for &broker in brokers {
            if self.probe(broker, partition).is_ok()
                && let Ok(Some(start)) = self.list_offset(broker, partition, EARLIEST_LOCAL)
            {
                self.local_starts.insert(broker, start);
            }
        }
        &self.local_starts
    }

    fn is_remote(&self, broker: i32, offset: Offset) -> bool {
        self.local_starts.get(&broker).is_some_and(|start| offset < *start)
    }

    /// The bytes of all responses so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// `show` gets the bytes so far before each request.
    pub fn digest(
        &mut self,
        broker: i32,
        partition: PartitionRef<'_>,
        query: DigestQuery,
        show: &mut dyn FnMut(u64),
    ) -> Result<Digest, ReadFailure> {
        let failure = |reason: String| Err(ReadFailure { resume_at: None, reason });
        let penalty = self.penalties.get(&broker).filter(|(since, _)| since.elapsed() < PENALTY).cloned();
        if let Some((_, Some(reason))) = penalty {
            return failure(reason);
        }
        self.wait_for_rate();
        let deadline = Instant::now() + if penalty.is_some() { RETRY_PAUSE } else { PATIENCE };
        let mut empty_responses = 0;
        loop {
            show(self.bytes);
            let error = match self.fetch(broker, partition, query, FETCH_BYTES.min(self.bytes_per_second)) {
                Ok(digest) => return Ok(digest),
                Err(error) => error,
            };
            empty_responses = if matches!(error, FetchError::Empty(_)) { empty_responses + 1 } else { 0 };
            let is_late = Instant::now() >= deadline;
            match error {
                FetchError::Refused(reason) => return failure(reason),
                FetchError::Empty(digest) if empty_responses >= EMPTY_RESPONSES_MAX => return Ok(digest),
                // The offset may have moved to remote storage meanwhile.
                FetchError::Empty(_) if self.local_starts.contains_key(&broker) => {
                    let start = self.list_offset(broker, partition.0, EARLIEST_LOCAL).ok().flatten();
                    self.local_starts.extend(start.map(|start| (broker, start)));
                    std::thread::sleep(RETRY_PAUSE);
                }
                FetchError::Unreachable(reason) if is_late => {
                    self.penalties.insert(broker, (Instant::now(), Some(reason.clone())));
                    return failure(reason);
                }
                FetchError::NotYet(reason) if is_late => {
                    self.penalties.insert(broker, (Instant::now(), None));
                    return failure(reason);
                }
                FetchError::Damaged if is_late => {
                    self.penalties.insert(broker, (Instant::now(), None));
                    let resume_at = self.find_end_of_damage(broker, partition, query);
                    let reason = if self.is_remote(broker, query.from) {
                        STORE_FAILS
                    } else {
                        "the replica is damaged or offline"
                    };
                    return Err(ReadFailure { resume_at, reason: reason.to_owned() });
                }
                _ => std::thread::sleep(RETRY_PAUSE),
            }
        }
    }

    /// Checks that the broker serves the replica, without reading a record. The error is the reason why it does not.
    pub fn probe(&mut self, broker: i32, partition: &TopicPartition) -> Result<(), String> {
        let penalty = self.penalties.get(&broker).filter(|(since, _)| since.elapsed() < PENALTY).cloned();
        if let Some((_, Some(reason))) = penalty {
            return Err(reason);
        }
        let deadline = Instant::now() + if penalty.is_some() { RETRY_PAUSE } else { PATIENCE };
        loop {
            let unreachable = match self.list_offset(broker, partition, EARLIEST).map_err(FetchError::from) {
                Ok(Some(_)) => return Ok(()),
                Err(FetchError::Refused(reason)) => return Err(reason),
                Err(FetchError::Unreachable(reason)) => Some(reason),
                _ => None,
            };
            if Instant::now() >= deadline {
                self.penalties.insert(broker, (Instant::now(), unreachable.clone()));
                return Err(unreachable.unwrap_or_else(|| NOT_SERVED.to_owned()));
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Returns `None` if the broker does not answer a fetch at this offset.
    pub fn last_stable_offset(&mut self, broker: i32, partition: PartitionRef<'_>, offset: Offset) -> Option<Offset> {
        let build = |_| FetchRequest { max_wait_ms: 0, ..fetch_request(partition, offset, 1) };
        let answer = self.client.once(Target::Broker(broker), build).ok()?;
        let response = answer.get().ok()?;
        let data = response.responses.first()?.partitions.first()?;
        (data.error_code == 0).then_some(Offset(data.last_stable_offset))
    }

    /// Asks for the smallest digest, which says whether the log has a cleaner offset. Returns `None` if the broker gives
    /// none, for example because it runs Apache Kafka or the user lacks ClusterAction.
    pub fn was_cleaned(&mut self, broker: i32, topic_id: Uuid, partition: i32, leader_epoch: i32) -> Option<bool> {
        let query = DigestQuery { granularity: Granularity::Batch, from: Offset::ZERO, until: Offset(1) };
        let leader_epoch = LeaderEpoch(leader_epoch);
        let request = DigestRequest { topic_id, partition, leader_epoch, is_after_repair: false, query }.encode();
        let build = |_: i16| DescribeClusterRequest {
            unknown_tags: UnknownTags::one(chronicle::DIGEST_TAG, &request),
            ..Default::default()
        };
        let answer = self.client.once(Target::Broker(broker), build).ok()?;
        let response = answer.get().ok()?;
        let field = response.unknown_tags.get(chronicle::DIGEST_TAG)?;
        Digest::decode_response(field).ok().map(|digest| digest.was_cleaned())
    }

    /// Probes at doubling distances until an offset is readable, and then bisects.
    fn find_end_of_damage(&mut self, broker: i32, partition: PartitionRef<'_>, query: DigestQuery) -> Option<Offset> {
        let (mut damaged, mut readable, mut distance) = (query.from, query.until, 1i64);
        while readable - damaged > 1 {
            let from = damaged + distance.min((readable - damaged) / 2);
            match self.fetch(broker, partition, DigestQuery { from, ..query }, 1) {
                Ok(_) | Err(FetchError::Empty(_)) => readable = from,
                Err(FetchError::Damaged) => (damaged, distance) = (from, distance.saturating_mul(2)),
                Err(_) => return None,
            }
        }
        Some(readable)
    }

    fn wait_for_rate(&self) {
        std::thread::sleep(self.next_fetch.saturating_duration_since(Instant::now()));
    }

    fn fetch(
        &mut self,
        broker: i32,
        partition: PartitionRef<'_>,
        query: DigestQuery,
        max_bytes: u64,
    ) -> Result<Digest, FetchError> {
        self.wait_for_rate();
        let begun = Instant::now();
        let is_remote = self.is_remote(broker, query.from);
        let build = |version| {
            let mut request = fetch_request(partition, query.from, max_bytes as i32);
            // Zwirn then asks the store and not its caches.
            if is_remote && version >= FetchRequest::REPLICA_STATE_SINCE {
                request.replica_state.replica_id = replica_id::DEBUGGING;
            }
            request
        };
        let answer = self.client.once(Target::Broker(broker), build)?;
        let response = answer.get()?;
        // Apache Kafka answers a throttled fetch without any topic.
        let Some(data) = response.responses.first().and_then(|topic| topic.partitions.first()) else {
            self.next_fetch = begun + Duration::from_millis(response.throttle_time_ms.clamp(0, 60_000) as u64);
            return Err(FetchError::NotYet("the broker throttles this client or returns no partition".to_owned()));
        };
        let records = data.records.as_ref().map_or(&[][..], |records| records.bytes());
        self.bytes += records.len() as u64;
        self.next_fetch = begun + Duration::from_secs_f64(records.len() as f64 / self.bytes_per_second as f64);
        match ErrorCode::from_i16(data.error_code) {
            ErrorCode::None if data.preferred_read_replica >= 0 && records.is_empty() => {
                return Err(FetchError::Refused("its replica selector sends consumers elsewhere".to_owned()));
            }
            ErrorCode::None => {}
            code => return self.on_error(broker, partition, query, code),
        }
        let mut builder = DigestBuilder::new(query, Offset(data.log_start_offset), Offset(data.last_stable_offset));
        builder.set_aborted(
            data.aborted_transactions.iter().flatten().map(|txn| (Offset(txn.first_offset), txn.producer_id)),
        );
        // A response may end with a part of a batch. Damage behind the first batch is met again by the next fetch.
        for batch in Batches::new(records).map_while(Result::ok) {
            if builder.is_full() || builder.add(&batch, &mut self.scratch).is_err() {
                break;
            }
        }
        match builder.next_offset() > query.from {
            true => Ok(builder.finish()),
            false if data.last_stable_offset <= query.from.0 => Err(lagging()),
            false if !records.is_empty() => Err(FetchError::Damaged),
            false if is_remote => {
                Err(FetchError::NotYet("the store is slow, or its fetch quota is used up".to_owned()))
            }
            false => {
                builder.skip_to(query.until);
                Err(FetchError::Empty(builder.finish()))
            }
        }
    }

    fn on_error(
        &mut self,
        broker: i32,
        partition: PartitionRef<'_>,
        query: DigestQuery,
        code: ErrorCode,
    ) -> Result<Digest, FetchError> {
        match code {
            ErrorCode::CorruptMessage | ErrorCode::KafkaStorageError => Err(FetchError::Damaged),
            ErrorCode::OffsetNotAvailable => Err(lagging()),
            ErrorCode::TopicAuthorizationFailed => Err(FetchError::Refused("you need Read on the topic".to_owned())),
            // A follower of Zwirn answers the second for any offset outside its log.
            ErrorCode::OffsetOutOfRange | ErrorCode::NotLeaderOrFollower => {
                match self.list_offset(broker, partition.0, EARLIEST)? {
                    Some(start) if start > query.from => Ok(DigestBuilder::new(query, start, start).finish()),
                    Some(_) => Err(lagging()),
                    None => Err(FetchError::NotYet(NOT_SERVED.to_owned())),
                }
            }
            _ => Err(FetchError::NotYet(format!("the broker answers {}", code.name()))),
        }
    }

    fn list_offset(
        &mut self,
        broker: i32,
        (topic, partition): &TopicPartition,
        timestamp: i64,
    ) -> Result<Option<Offset>, ClientError> {
        let build = |_: i16| {
            let wanted = ListOffsetsPartition { partition_index: *partition, timestamp, ..Default::default() };
            let topic =
                ListOffsetsTopic { name: topic.as_str().into(), partitions: vec![wanted], ..Default::default() };
            ListOffsetsRequest { replica_id: replica_id::DEBUGGING, topics: vec![topic], ..Default::default() }
        };
        let answer = self.client.once(Target::Broker(broker), build)?;
        let response = answer.get()?;
        let found = response.topics.first().and_then(|topic| topic.partitions.first());
        Ok(found.filter(|found| found.error_code == 0).map(|found| Offset(found.offset)))
    }
}

fn fetch_request(
    ((name, partition), topic_id): PartitionRef<'_>,
    fetch_offset: Offset,
    max_bytes: i32,
) -> FetchRequest<'_> {
    let wanted = FetchPartition {
        partition: *partition,
        fetch_offset: fetch_offset.0,
        partition_max_bytes: max_bytes,
        ..Default::default()
    };
    FetchRequest {
        max_wait_ms: RETRY_PAUSE.as_millis() as i32,
        min_bytes: 1,
        max_bytes,
        isolation_level: isolation_level::READ_COMMITTED,
        session_epoch: -1,
        topics: vec![FetchTopic {
            topic: name.as_str().into(),
            topic_id,
            partitions: vec![wanted],
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn lagging() -> FetchError {
    FetchError::NotYet("the replica lags or is being repaired".to_owned())
}

impl From<ClientError> for FetchError {
    fn from(error: ClientError) -> FetchError {
        match error {
            ClientError::Network(why) | ClientError::Timeout(why) => {
                FetchError::Unreachable(format!("the broker is down or unreachable ({why})"))
            }
            error => FetchError::Refused(error.to_string()),
        }
    }
}

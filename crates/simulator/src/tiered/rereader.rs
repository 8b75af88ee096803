//! A consumer that reads a partition from its beginning again and again, and searches for the timestamps that it has read.

use protocol::api::ApiKey;
use protocol::enums::list_offsets_timestamp::EARLIEST;
use protocol::error::ErrorCode;
use protocol::messages::fetch_response::PartitionData;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use protocol::messages::{FetchRequest, ListOffsetsRequest};
use protocol::records::{Batches, Scratch};
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::checkers::history::{BatchId, Observation};
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, Reply, To, accept, decoded, frame};
use crate::reader::{self, FETCH_VERSION, Isolation};

const LIST_OFFSETS_VERSION: i16 = 9;
const PAUSE_MS: i64 = 200;

/// ListOffsets names no topic id, so it goes to the node that has just answered a fetch.
#[derive(Clone, Copy)]
enum Lookup {
    Earliest,
    Timestamp(i64, BatchId),
}

pub struct Rereader {
    pub topic: &'static str,
    pub partition: i32,
    isolation: Isolation,
    topic_id: Uuid,
    pub position: i64,
    /// The end of this pass.
    end: Option<i64>,
    lookup: Option<(i32, Lookup)>,
    /// The number of passes that are left, once the faults have ended.
    passes_left: Option<u32>,
    next_at_ms: i64,
    rng: fastrand::Rng,
    scratch: Scratch,
}

impl Rereader {
    pub fn new(topic: &'static str, partition: i32, isolation: Isolation, seed: u64) -> Rereader {
        Rereader {
            topic,
            partition,
            isolation,
            topic_id: Uuid::ZERO,
            position: 0,
            end: None,
            lookup: None,
            passes_left: None,
            next_at_ms: 0,
            rng: fastrand::Rng::with_seed(seed),
            scratch: Scratch::default(),
        }
    }

    /// The reader finishes its current pass, and then makes this many more.
    pub fn stop_after(&mut self, passes: u32) {
        self.passes_left = Some(passes + u32::from(!self.is_done()));
    }

    pub fn is_done(&self) -> bool {
        self.passes_left == Some(0)
    }

    pub fn next_request(&mut self, metadata_cache: &MetadataCache, now: Now) -> Result<ClientRequest, i64> {
        if self.is_done() || now.mono_ms < self.next_at_ms {
            return Err(if self.is_done() { now.mono_ms + 1_000 } else { self.next_at_ms });
        }
        let topic_id = metadata_cache.topic_id(self.topic);
        if std::mem::replace(&mut self.topic_id, topic_id) != topic_id {
            (self.position, self.end, self.lookup) = (0, None, None);
        }
        let Some((node, lookup)) = self.lookup else {
            return Ok(reader::fetch(metadata_cache, (self.topic, self.partition), self.position, self.isolation));
        };
        let timestamp = if let Lookup::Timestamp(timestamp, _) = lookup { timestamp } else { EARLIEST };
        let partitions =
            vec![ListOffsetsPartition { partition_index: self.partition, timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: self.topic.into(), partitions, ..Default::default() }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        let key = ApiKey::ListOffsets;
        Ok(ClientRequest::new(To::Node(node), key, frame(key, LIST_OFFSETS_VERSION, &request)))
    }

    pub fn on_lost(&mut self) {
        self.lookup = None;
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        self.next_at_ms = reply.now.mono_ms + if self.passes_left.is_some() { 0 } else { self.rng.i64(0..PAUSE_MS) };
        if let Some((_, lookup)) = self.lookup.take() {
            return self.on_listed(lookup, reply, checkers);
        }
        let response = decoded::<FetchRequest<'_>>(reply.frame, FETCH_VERSION)?;
        let part = response.responses.first().and_then(|topic| topic.partitions.first());
        let part = part.ok_or("the response lacks the partition")?;
        if ErrorCode::from_i16(part.error_code) == ErrorCode::OffsetOutOfRange {
            let history = checkers.remote_logs.history(self.topic, self.topic_id, self.partition);
            if !history.may_diverge {
                let by = format!("OFFSET_OUT_OF_RANGE from node {}", reply.node);
                history.observe(Observation::Hidden { end: self.position + 1, by });
            }
            (self.lookup, self.end) = (Some((reply.node, Lookup::Earliest)), None);
            return Ok(());
        }
        accept(part.error_code)?;
        self.on_records(part, reply.node, checkers)?;
        let readable =
            if self.isolation == Isolation::Committed { part.last_stable_offset } else { part.high_watermark };
        if self.position >= readable.min(*self.end.get_or_insert(readable)) {
            (self.position, self.end) = (0, None);
            self.passes_left = self.passes_left.map(|passes| passes.saturating_sub(1));
        }
        Ok(())
    }

    fn on_listed(&mut self, lookup: Lookup, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<ListOffsetsRequest<'_>>(reply.frame, LIST_OFFSETS_VERSION)?;
        let part = response.topics.first().and_then(|topic| topic.partitions.first());
        let part = part.ok_or("the response lacks the partition")?;
        accept(part.error_code)?;
        let observation = match lookup {
            Lookup::Timestamp(timestamp, batch) => Observation::Search { timestamp, batch, found: part.offset },
            Lookup::Earliest => {
                self.position = part.offset;
                Observation::Hidden { end: part.offset, by: format!("the earliest offset of node {}", reply.node) }
            }
        };
        checkers.remote_logs.history(self.topic, self.topic_id, self.partition).observe(observation);
        Ok(())
    }

    fn on_records(&mut self, part: &PartitionData<'_>, node: i32, checkers: &mut Checkers) -> Result<(), String> {
        let Checkers { remote_logs, violations, .. } = checkers;
        let history = remote_logs.history(self.topic, self.topic_id, self.partition);
        let (taken, _) = reader::read(part, 0, &mut self.scratch).inspect_err(|error| {
            violations.report(Checker::RemoteReads, format!("node {node} returns a damaged batch: {error}"));
        })?;
        for batch in Batches::new(part.records.as_ref().map_or(&[][..], |records| records.bytes())).flatten() {
            let (header, id) =
                (batch.header, history.on_committed(&batch, &format_args!("a fetch from node {node}"), violations));
            if !(id.base..header.next_offset().0).contains(&self.position) {
                let (topic, partition, position) = (self.topic, self.partition, self.position);
                let what = format!("node {node} continues {topic}-{partition} at {}, expected {position}", id.base);
                violations.report(Checker::RemoteReads, what);
            }
            self.position = header.next_offset().0;
            if self.isolation == Isolation::Committed && header.is_transactional() && !header.is_control() {
                let is_taken = taken.iter().any(|(offset, _)| *offset == id.base);
                history.observe(Observation::Filtered { batch: id, is_taken });
            }
            if self.rng.u8(..100) == 0 {
                self.lookup = Some((node, Lookup::Timestamp(header.max_timestamp, id)));
            }
        }
        Ok(())
    }
}

//! The state machine of one partition that this broker leads and copies.
//!
//! It finds the source's leader, has the local leader epoch raised above the source's, reads the last local batch and hands the partition
//! to a fetcher. Every halt of the fetch leads back to the start, so a fault that has gone away ends by itself. Records leave the log
//! only in a failback, or if the operator has seen the fault and asks for it.

use metadata::mirror::{Cut, EPOCH_LEAD, StoredLag, TopicState};
use protocol::enums::list_offsets_timestamp;
use protocol::error::ErrorCode;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use protocol::messages::{DescribeConfigsResponse, FetchResponse, ListOffsetsRequest, ListOffsetsResponse};
use protocol::records::BatchHeader;
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use replication::{Halt, LagClock, Limits, Partition, SourceFetch, is_same_batch};
use storage::placeholder::is_placeholder;
use storage::quarantine::Reason;
use storage::{LeaderStart, Log, ReadAnswer, RecordQuery, Truncation};

use super::fault::Fault;
use super::requests::{Context, ResponseSlot, Target};
use super::search::BatchSearch;
use super::source::{Source, SourceMetadata};
use super::topics::settings_request;
use crate::limits::{fetchers_per_leader, fetchers_per_source_broker};
use crate::links::Outgoing;
use crate::replicas::{Reader, Replicas, SourceRoute};
use crate::world::World;

/// A step that waits for the followers, a worker or a response looks again after this time.
pub(super) const POLL_MS: i64 = 20;
pub(super) const IDLE_MS: i64 = 1_000;
const FAULT_RETRY_MS: i64 = 3_000;
/// The operator's consent to a recovery expires after this time.
const CONSENT_MS: i64 = 60_000;
/// A shorter lag may be only a fetch that waits for records.
const STORED_LAG_MS_MIN: i64 = 3_000;
const STORED_LAG_STEP_MS: i64 = 60_000;
const UNREACHABLE: Fault = Fault::Transient("the source's leader does not answer in time at its advertised address");

enum Phase {
    /// The partition waits for metadata that were asked for at this time or later.
    Routing(i64),
    /// A worker reads the batch before this offset.
    Reading(Offset),
    /// The fetch has begun at this log end.
    Fetching(Offset),
    /// The source's cleaner has removed the last batch, so the source is asked for an earlier one.
    Searching(BatchSearch, Option<ResponseSlot>),
    /// A worker reads the local batch in the place of this one of the source. The offset is the log end.
    Comparing(Offset, BatchHeader),
    /// The source is asked for its log start.
    Locating(Option<ResponseSlot>),
    /// The source is asked for how long it keeps tombstones.
    Describing(Option<ResponseSlot>),
    Truncating(Truncation),
}

/// The action that follows a step.
pub(super) enum Step {
    WaitMs(i64),
    /// The local leader epoch has to rise above this one of the source.
    RaiseEpoch(LeaderEpoch),
}

pub(super) struct PartitionCopy {
    key: PartitionKey,
    phase: Phase,
    /// It stays until a fetch has succeeded, or has met another one.
    fault: Option<Fault>,
    attempts: u32,
    /// The source's epochs that have needed the last two raises.
    raises: [LeaderEpoch; 2],
    /// A log end, and the batch that the source has to confirm there.
    last_batch: Option<(Offset, Option<BatchHeader>)>,
    /// The source has contradicted this log, so only the last batch itself can confirm it.
    is_suspect: bool,
    may_miss_tombstones: bool,
    /// The result of [`Phase::Describing`], which holds only for the next fetch.
    delete_retention_ms: Option<i64>,
    /// The fault that the operator has agreed to recover from, and until when.
    consent: Option<(Fault, i64)>,
    lag: LagClock,
    source_end: Offset,
}

/// Whether the cleaner may have dropped earlier records because of the records or markers from this offset on.
fn has_cleaned_for(log: &Log, offset: Offset) -> bool {
    let has_markers = log.producers().has_forgotten()
        || log.producers().entries().any(|(_, producer)| producer.coordinator_epoch >= 0);
    // A rebuild, or a copy from another replica, resets the cleaner's offset to the log start.
    offset < log.end_offset()
        && log.cleaned_upto().is_some_and(|upto| has_markers || upto <= log.log_start_offset() || upto > offset)
}

fn is_blank(log: &Log) -> bool {
    log.size_bytes() == 0 && log.latest_epoch().is_none()
}

impl PartitionCopy {
    pub fn new(partition: &Partition, world: &World<'_>) -> Self {
        let (log, now) = (partition.log(), world.now);
        // An old source has missed everything since the failover, whatever it has appended itself.
        let cut =
            world.image.mirrors.cuts.get(&partition.key).filter(|cut| log.latest_epoch() < Some(cut.promotion_epoch));
        let stored = world.image.mirrors.lags.get(&partition.key);
        let complete_ms = stored.map(|lag| lag.since_ms).or(cut.map(|cut| cut.time_ms)).or(log.modified_ms());
        let idle_ms = complete_ms.map_or(0, |ms| now.wall_ms.saturating_sub(ms).max(0));
        PartitionCopy {
            key: partition.key,
            phase: Phase::Routing(now.mono_ms + 1),
            fault: None,
            attempts: 0,
            raises: [LeaderEpoch::NONE; 2],
            last_batch: None,
            is_suspect: stored.is_some_and(|lag| lag.is_suspect),
            may_miss_tombstones: false,
            delete_retention_ms: None,
            consent: None,
            lag: LagClock::absent_since(now.mono_ms.saturating_sub(idle_ms)),
            source_end: Offset::NONE,
        }
    }

    pub fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    /// The source's last known high watermark, or −1.
    pub fn source_end(&self) -> Offset {
        self.source_end
    }

    /// A successor has to know for how long a copy has been behind, or it could overlook missed tombstones. Returns the
    /// entry that the controller should store instead of its present one.
    pub fn lag_to_store(&self, log: &Log, world: &World<'_>) -> Option<Option<StoredLag>> {
        let (lag_ms, limit_ms) = (self.lag.lag_ms(log.end_offset(), world.now), log.config().delete_retention_ms / 4);
        let is_behind = lag_ms > limit_ms.max(STORED_LAG_MS_MIN);
        let wanted = (is_behind || self.is_suspect || self.fault().is_some_and(Fault::is_missed_cleaning))
            .then(|| StoredLag { since_ms: world.now.wall_ms.saturating_sub(lag_ms), is_suspect: self.is_suspect });
        let is_current = match (wanted, world.image.mirrors.lags.get(&self.key)) {
            (Some(wanted), Some(stored)) => {
                wanted.is_suspect == stored.is_suspect
                    && wanted.since_ms.saturating_sub(stored.since_ms) < limit_ms.max(STORED_LAG_STEP_MS)
            }
            (wanted, stored) => wanted.is_none() && stored.is_none(),
        };
        (!is_current).then_some(wanted)
    }

    /// The partition recovers only if the next attempt meets the same fault.
    pub fn recover(&mut self, now: Now) {
        let Some(fault) = self.fault.clone().filter(Fault::is_recoverable) else { return };
        self.consent = Some((fault, now.mono_ms + CONSENT_MS));
        if let Phase::Routing(_) = self.phase {
            self.phase = Phase::Routing(now.mono_ms + 1);
        }
    }

    /// The local leader epoch has changed, so another broker may have led meanwhile.
    pub fn restart(&mut self, replicas: &mut Replicas, now: Now) {
        self.disconnect(replicas, now);
        (self.phase, self.last_batch, self.delete_retention_ms) = (Phase::Routing(now.mono_ms + 1), None, None);
    }

    pub fn disconnect(&mut self, replicas: &mut Replicas, now: Now) {
        self.require_comparison();
        self.detach(replicas, now);
    }

    /// Another source may answer the next fetch, and it may have the batch that this one has removed.
    fn require_comparison(&mut self) {
        self.last_batch.take_if(|(_, header)| header.is_none());
    }

    fn detach(&mut self, replicas: &mut Replicas, now: Now) {
        if matches!(self.phase, Phase::Fetching(_) | Phase::Routing(_)) {
            self.note_progress(replicas);
            replicas.detach_source(self.key);
            self.phase = Phase::Routing(now.mono_ms + 1);
        }
    }

    /// Keeps what the fetch has learned, because a new leader epoch drops it.
    fn note_progress(&mut self, replicas: &mut Replicas) {
        let Some((end, answered_ms)) = replicas.source_answer(self.key) else { return };
        let partition = replicas.get_mut(self.key).expect("it has a source");
        let fetch = partition.source_mut().expect("it has answered");
        fetch.lag.on_answer(answered_ms);
        self.lag = fetch.lag.clone();
        self.lag.interrupt(answered_ms);
        (self.source_end, self.is_suspect) = (end, false);
    }

    pub fn step(&mut self, source: &mut Source, replicas: &mut Replicas, cx: &mut Context<'_>) -> Step {
        let now = cx.world.now;
        if cx.world.image.mirrors.topics[&self.key.topic_id].state != TopicState::Mirroring {
            (self.consent, self.may_miss_tombstones) = (None, false);
            self.restart(replicas, now);
            return Step::WaitMs(IDLE_MS);
        }
        let result = match &self.phase {
            &Phase::Routing(ms) if now.mono_ms < ms => Ok(Step::WaitMs(ms - now.mono_ms)),
            &Phase::Routing(ms) => match source.metadata_since(ms) {
                Some(metadata) => self.connect(metadata, replicas, cx),
                None => Ok(Step::WaitMs(IDLE_MS)),
            },
            Phase::Reading(_) | Phase::Comparing(..) => Ok(Step::WaitMs(IDLE_MS)),
            Phase::Searching(search, None) => self.search(search.clone(), source, replicas, cx),
            Phase::Searching(search, Some(slot)) if slot.is_filled() => self.on_searched(search.clone(), &slot.clone()),
            &Phase::Fetching(start) => Ok(self.watch(start, source, replicas, cx)),
            Phase::Locating(None) => self.ask_log_start(source, cx),
            Phase::Locating(Some(slot)) if slot.is_filled() => self.on_log_start(&slot.clone(), replicas, cx.world),
            Phase::Describing(None) => Ok(self.ask_settings(source, cx)),
            Phase::Describing(Some(slot)) if slot.is_filled() => self.on_settings(&slot.clone()),
            Phase::Locating(_) | Phase::Describing(_) | Phase::Searching(..) => Ok(Step::WaitMs(POLL_MS)),
            Phase::Truncating(truncation) => Ok(self.truncate(truncation.clone(), replicas, cx.world)),
        };
        result.unwrap_or_else(|fault| {
            self.on_fault(fault, replicas, cx.world);
            Step::WaitMs(1)
        })
    }

    fn route(&self, metadata: &SourceMetadata, cx: &Context<'_>) -> Result<(SourceRoute, LeaderEpoch), Fault> {
        let (image, settings, no_leader) = (cx.world.image, cx.settings, Fault::of_code(ErrorCode::LeaderNotAvailable));
        let topic = metadata.topics.get(&image.topics[&self.key.topic_id].name).ok_or(no_leader.clone())?;
        match topic.error {
            ErrorCode::None if image.mirrors.topics[&self.key.topic_id].is_copy_of(topic.id) => {}
            ErrorCode::None => return Err(Fault::TopicReplaced),
            ErrorCode::UnknownTopicOrPartition => return Err(Fault::TopicMissing),
            code => return Err(Fault::of_code(code)),
        }
        let (leader, epoch) = topic.leaders.get(&self.key.partition).ok_or(Fault::TopicMissing)?;
        let peer = metadata.brokers.get(leader).filter(|_| epoch.is_known()).ok_or(no_leader)?.clone();
        let per_broker = fetchers_per_source_broker(fetchers_per_leader(cx.world.config));
        let fetchers = image.mirrors.settings.len() * metadata.brokers.len() * per_broker as usize;
        let share = (cx.world.memory.budget().buffer() / fetchers).clamp(1 << 20, 1 << 30) as i32;
        let limits = Limits {
            min_bytes: 1,
            max_wait_ms: settings.fetch_wait_max_ms,
            partition_max_bytes: settings.fetch_max_bytes,
            response_max_bytes: settings.fetch_response_max_bytes.min(share),
        };
        Ok((SourceRoute { peer, limits, interval_ms: settings.fetch_interval_ms, topic_id: topic.id }, *epoch))
    }

    fn connect(&mut self, metadata: &SourceMetadata, replicas: &mut Replicas, cx: &Context<'_>) -> Result<Step, Fault> {
        let (route, leader_epoch) = self.route(metadata, cx)?;
        let partition = replicas.get_mut(self.key).expect("the caller has checked it");
        let end = partition.log().end_offset();
        if leader_epoch.0.saturating_add(EPOCH_LEAD / 10) > partition.leader_epoch().0 {
            return self.raise_epoch(leader_epoch);
        } else if partition.agreed_end().is_none() || partition.log().written_end() < end {
            // A follower's records beyond the leader's end must be gone before other records get their offsets.
            return Ok(Step::WaitMs(POLL_MS));
        }
        let known = self.last_batch.filter(|(at, _)| *at == end);
        // An empty log has no batch to compare. If its end is in doubt, the source's log has to start there.
        let log = partition.log();
        let is_doubted = self.is_suspect || is_blank(log) && self.pending_cut(log, cx.world).is_some();
        if known.is_none() && log.log_start_offset() == end && is_doubted {
            self.phase = Phase::Locating(None);
            return Ok(Step::WaitMs(1));
        } else if known.is_none() && self.read_batch(end - 1, replicas, cx.world.now) {
            self.phase = Phase::Reading(end);
            return Ok(Step::WaitMs(IDLE_MS));
        }
        let fetch = SourceFetch {
            broker: NodeId::NONE,
            leader_epoch,
            unconfirmed: known.and_then(|(_, header)| header),
            may_miss_tombstones: std::mem::take(&mut self.may_miss_tombstones),
            delete_retention_ms: self.delete_retention_ms.take(),
            follows_log_start: cx.settings.copied_settings.follows_log_start(),
            last_answer: None,
            lag: self.lag.clone(),
        };
        replicas.attach_source(self.key, route, fetch);
        self.phase = Phase::Fetching(end);
        Ok(Step::WaitMs(IDLE_MS))
    }

    /// Two copies of each other would raise their epochs in turn without an end.
    fn raise_epoch(&mut self, epoch: LeaderEpoch) -> Result<Step, Fault> {
        let [first, second] = self.raises.map(|raise| i64::from(epoch.0) - i64::from(raise.0));
        if [first, second] == [4, 2].map(|leads| leads * i64::from(EPOCH_LEAD)) {
            return Err(Fault::Loop);
        } else if second != 0 {
            self.raises = [self.raises[1], epoch];
        }
        Ok(Step::RaiseEpoch(epoch))
    }

    /// Has a worker read the first batch at or after this offset. Returns false if the log has none.
    fn read_batch(&self, offset: Offset, replicas: &mut Replicas, now: Now) -> bool {
        let log = replicas.get_mut(self.key).expect("the caller has checked it").log();
        let query =
            RecordQuery { offset, upto: log.end_offset(), bytes_max: 1, with_aborted: false, with_bytes: false };
        let Some(read) = log.cold_read(query) else { return false };
        replicas.read_for(vec![(self.key, read.with_headers(false))], Reader::Mirror(self.key), now);
        true
    }

    pub fn on_read(&mut self, result: Option<Result<ReadAnswer, ErrorCode>>, replicas: &Replicas, world: &World<'_>) {
        let (end, offset, theirs) = match self.phase {
            Phase::Reading(end) => (end, end - 1, None),
            Phase::Comparing(end, theirs) => (end, theirs.last_offset(), Some(theirs)),
            _ => return,
        };
        let ours = match result {
            Some(Ok(ReadAnswer::Records(records))) if records.offset == offset => {
                records.headers.first().map(|(header, _)| *header).filter(|header| !is_placeholder(header))
            }
            _ => return self.retry(Fault::Transient("the copy's last batches cannot be read"), world.now),
        };
        // The copy's own cleaner may have removed the source's batch, or have converted its old format.
        let differs = |(ours, theirs): (BatchHeader, BatchHeader)| {
            ours.base_offset <= offset && ours.is_old() == theirs.is_old() && !is_same_batch(&ours, &theirs)
        };
        if ours.zip(theirs).is_some_and(differs) {
            return self.on_fault(Fault::OtherRecords, replicas, world);
        }
        (self.phase, self.last_batch) = (Phase::Routing(i64::MIN), Some((end, ours.filter(|_| theirs.is_none()))));
    }

    /// Without a batch that both logs have, only the leader epochs are compared.
    fn search(
        &mut self,
        search: BatchSearch,
        source: &mut Source,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) -> Result<Step, Fault> {
        if !search.is_done() {
            let (route, epoch) = self.route(source.metadata_since(i64::MIN).ok_or(UNREACHABLE)?, cx)?;
            let request = search.request(&cx.world.image.topics[&self.key.topic_id].name, self.key.partition, epoch);
            self.phase = Phase::Searching(search, Some(cx.ask(Target::Source(route.peer), request)));
        } else if let Some(theirs) = search.found.filter(|theirs| !is_placeholder(theirs))
            && self.read_batch(theirs.last_offset(), replicas, cx.world.now)
        {
            self.phase = Phase::Comparing(search.end, theirs);
        } else {
            (self.phase, self.last_batch) = (Phase::Routing(i64::MIN), Some((search.end, None)));
        }
        Ok(Step::WaitMs(POLL_MS))
    }

    fn on_searched(&mut self, mut search: BatchSearch, slot: &ResponseSlot) -> Result<Step, Fault> {
        let response: FetchResponse<'_> = slot.decode().map_err(|_| UNREACHABLE)?;
        // A throttled response is empty.
        search
            .on_response(&response)
            .or_else(|fault| if response.throttle_time_ms > 0 { Ok(()) } else { Err(fault) })?;
        self.phase = Phase::Searching(search, None);
        Ok(Step::WaitMs(i64::from(response.throttle_time_ms).clamp(1, FAULT_RETRY_MS)))
    }

    /// A frozen leader of the source sends no error, so the metadata decide too.
    fn watch(&mut self, start: Offset, source: &mut Source, replicas: &mut Replicas, cx: &Context<'_>) -> Step {
        let current = replicas.get(self.key).and_then(|partition| Some(partition.source()?.leader_epoch));
        let is_outdated = match source.metadata_since(i64::MIN).map(|metadata| self.route(metadata, cx)) {
            Some(Ok((_, epoch))) => Some(epoch) > current,
            Some(Err(Fault::TopicReplaced)) => true,
            _ => current.is_none(),
        };
        if is_outdated {
            self.disconnect(replicas, cx.world.now);
            return Step::WaitMs(1);
        }
        self.note_progress(replicas);
        let end = replicas.get(self.key).map(|partition| partition.log().end_offset());
        let is_undecided =
            self.fault().is_some_and(Fault::is_missed_cleaning) && end == Some(start) && start < self.source_end;
        if replicas.source_answer(self.key).is_some() && !is_undecided {
            (self.attempts, self.consent) = (0, None);
            if self.fault.take().is_some_and(|fault| !fault.is_transient()) {
                let (topic, partition) = (&cx.world.image.topics[&self.key.topic_id].name, self.key.partition);
                tracing::info!(mirror = cx.mirror, topic, partition, "the mirror copies the partition again");
            }
        }
        // The high watermark may have reached the source's log start since the last response.
        replicas.follow_log_start(self.key, cx.world);
        Step::WaitMs(IDLE_MS)
    }

    pub fn on_halt(&mut self, halt: Halt, replicas: &mut Replicas, world: &World<'_>) {
        if !matches!(self.phase, Phase::Fetching(_)) {
            return;
        }
        // A restored source can write other records under an epoch of the copy. A follower that misses the recovery would never notice.
        let reuses_epoch = replicas.get(self.key).is_some_and(|partition| {
            partition.source().is_some_and(|source| Some(source.leader_epoch) <= partition.log().latest_epoch())
        });
        self.detach(replicas, world.now);
        // The source names no divergence within the last batch once it has removed that batch.
        let halt = match (halt, &self.fault) {
            (Halt::LastBatchCleaned, Some(Fault::Diverged(offset))) => Halt::Diverged(*offset),
            (halt, _) => halt,
        };
        let fault = match halt {
            Halt::Refused(ErrorCode::OffsetOutOfRange) => return self.phase = Phase::Locating(None),
            Halt::NeedsDeleteRetention => return self.phase = Phase::Describing(None),
            Halt::Refused(code) => Fault::of_code(code),
            Halt::Unreachable => UNREACHABLE,
            Halt::Diverged(_) if reuses_epoch => Fault::Shorter,
            Halt::Diverged(offset) if replicas.get(self.key).is_some_and(|p| has_cleaned_for(p.log(), offset)) => {
                Fault::DivergedAndCleaned(offset)
            }
            Halt::Diverged(offset) => Fault::Diverged(offset),
            Halt::LastBatchCleaned
                if !self.is_suspect
                    && let Some(partition) = replicas.get(self.key) =>
            {
                let offsets = partition.log().log_start_offset()..partition.log().end_offset();
                return self.phase = Phase::Searching(BatchSearch::new(offsets), None);
            }
            Halt::OtherRecords | Halt::LastBatchCleaned => Fault::OtherRecords,
            Halt::MissedTombstones
                if replicas.get(self.key).is_some_and(|p| p.log().producers().open_transactions().next().is_some()) =>
            {
                Fault::MissedMarkers
            }
            Halt::MissedTombstones => Fault::MissedTombstones,
            Halt::BadBatch(why) => Fault::BadBatch(why),
        };
        self.on_fault(fault, replicas, world);
    }

    fn ask_settings(&mut self, source: &Source, cx: &mut Context<'_>) -> Step {
        let request = settings_request([&cx.world.image.topics[&self.key.topic_id].name]);
        self.phase = Phase::Describing(Some(cx.ask(source.any_broker(), request)));
        Step::WaitMs(POLL_MS)
    }

    fn on_settings(&mut self, slot: &ResponseSlot) -> Result<Step, Fault> {
        let response: DescribeConfigsResponse<'_> = slot.decode().map_err(|_| UNREACHABLE)?;
        let found =
            response.results.iter().flat_map(|result| &result.configs).find(|c| c.name == "delete.retention.ms");
        let ms = found.and_then(|config| config.value.as_deref()?.trim().parse().ok());
        let ms = ms.ok_or(Fault::Transient("the source does not return the topic's delete.retention.ms"))?;
        (self.phase, self.delete_retention_ms) = (Phase::Routing(i64::MIN), Some(ms));
        Ok(Step::WaitMs(1))
    }

    fn ask_log_start(&mut self, source: &mut Source, cx: &mut Context<'_>) -> Result<Step, Fault> {
        let (route, epoch) = self.route(source.metadata_since(i64::MIN).ok_or(UNREACHABLE)?, cx)?;
        let partition = ListOffsetsPartition {
            partition_index: self.key.partition,
            current_leader_epoch: epoch.0,
            timestamp: list_offsets_timestamp::EARLIEST,
            ..Default::default()
        };
        let name = cx.world.image.topics[&self.key.topic_id].name.clone().into();
        let topics = vec![ListOffsetsTopic { name, partitions: vec![partition], ..Default::default() }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        self.phase = Phase::Locating(Some(cx.ask(Target::Source(route.peer), Outgoing::within((4, 7), request))));
        Ok(Step::WaitMs(POLL_MS))
    }

    fn on_log_start(&mut self, slot: &ResponseSlot, replicas: &Replicas, world: &World<'_>) -> Result<Step, Fault> {
        let response: ListOffsetsResponse<'_> = slot.decode().map_err(|_| UNREACHABLE)?;
        let answer = response.topics.iter().flat_map(|topic| &topic.partitions).next().ok_or(UNREACHABLE)?;
        let partition = replicas.get(self.key).expect("the caller has checked it");
        let (start, end) = (Offset(answer.offset), partition.log().end_offset());
        let has_reread = self.last_batch.is_some_and(|(at, header)| at == end && header.is_some());
        let is_empty = partition.log().log_start_offset() == end;
        let may_continue = match self.pending_cut(partition.log(), world) {
            Some(_) => is_blank(partition.log()),
            None => is_empty && self.last_batch.is_none_or(|(at, _)| at != end) || has_reread && !self.is_suspect,
        };
        if answer.error_code != 0 {
            Err(Fault::of_code(ErrorCode::from_i16(answer.error_code)))
        } else if (end + 1..Offset(i64::MAX / 2)).contains(&start) {
            Err(Fault::Overtaken(start))
        } else if start == end && may_continue {
            // The source has deleted the last batch, so only the leader epochs can be compared.
            (self.phase, self.last_batch) = (Phase::Routing(i64::MIN), Some((end, None)));
            Ok(Step::WaitMs(1))
        } else if is_empty && (Offset::ZERO..end).contains(&start) {
            Err(Fault::Diverged(start))
        } else {
            Err(Fault::Shorter)
        }
    }

    /// Returns the source's cut if this is a failback, and the log may still end with offsets of its own beyond it.
    fn pending_cut<'a>(&self, log: &Log, world: &World<'a>) -> Option<&'a Cut> {
        let cut = world.image.mirrors.cuts.get(&self.key).filter(|cut| cut.is_complete)?;
        let is_own = is_blank(log) || log.latest_epoch().is_some_and(|epoch| epoch < cut.promotion_epoch);
        (is_own && log.end_offset() > cut.offset).then_some(cut)
    }

    fn on_fault(&mut self, fault: Fault, replicas: &Replicas, world: &World<'_>) {
        let Some(partition) = replicas.get(self.key) else { return self.retry(UNREACHABLE, world.now) };
        let (topic, number, now) = (&partition.topic, self.key.partition, world.now);
        let consent = self.consent.as_ref().filter(|(_, until_ms)| now.mono_ms < *until_ms);
        let is_agreed = consent.is_some_and(|(agreed, _)| match (agreed, &fault) {
            // The groups' offsets were lowered only to the agreed cut, so a deeper one needs another consent.
            (Fault::Diverged(agreed), Fault::Diverged(cut)) => {
                cut >= agreed && partition.state().isr.len() == partition.state().replicas.len()
            }
            (agreed, fault) => std::mem::discriminant(agreed) == std::mem::discriminant(fault),
        });
        if let Some(truncation) = self.remedy(&fault, is_agreed, partition.log(), world) {
            (self.phase, self.fault) = (Phase::Truncating(truncation), None);
        } else if is_agreed {
            (self.phase, self.fault, self.may_miss_tombstones) = (Phase::Routing(i64::MIN), None, true);
        } else {
            // A broker of the source may not know a new topic yet.
            let is_early = fault == Fault::TopicMissing && self.attempts < 3;
            let fault = if is_early { Fault::of_code(ErrorCode::LeaderNotAvailable) } else { fault };
            if !fault.is_transient()
                && self.fault.as_ref().map(std::mem::discriminant) != Some(std::mem::discriminant(&fault))
            {
                let why = fault.explain(self.key, world.image);
                tracing::warn!(topic, partition = number, why, "the mirror has stopped copying the partition");
            }
            self.is_suspect |= fault.is_contradiction();
            self.retry(fault, now);
        }
    }

    fn remedy(&self, fault: &Fault, is_agreed: bool, log: &Log, world: &World<'_>) -> Option<Truncation> {
        // Kafka Streams deletes what it has processed, which may be before the mirror has fetched it.
        let is_purged =
            world.image.topics[&self.key.topic_id].name.ends_with("-repartition") && log.config().retention_ms < 0;
        match (fault, self.pending_cut(log, world)) {
            // The quarantine gets whole transactions, so that a replay can deliver those that the failover has aborted.
            (_, Some(cut)) if fault.is_contradiction() || matches!(fault, Fault::Overtaken(_)) && !is_blank(log) => {
                Some(Truncation::To(cut.stable_offset(), Reason::LostByLeader))
            }
            // At the log end, only an epoch without records is dropped.
            (&Fault::Diverged(offset), _) if is_agreed || offset >= log.end_offset() => {
                Some(Truncation::To(offset, Reason::LostByLeader))
            }
            // A requested start would delete the quarantined records of a recovery that a crash has interrupted.
            (&Fault::Overtaken(start), _) if is_purged || (is_blank(log) && log.requested_start().is_none()) => {
                Some(Truncation::StartOver(LeaderStart::requested(start)))
            }
            (&Fault::Overtaken(start), _) if is_agreed || is_blank(log) => {
                Some(Truncation::StartOver(LeaderStart::unrequested(start)))
            }
            _ => None,
        }
    }

    /// A passing fault does not hide a lasting one.
    fn retry(&mut self, fault: Fault, now: Now) {
        self.require_comparison();
        let wait_ms = if fault.is_transient() { (25 << self.attempts.min(6)).min(IDLE_MS) } else { FAULT_RETRY_MS };
        (self.phase, self.attempts) = (Phase::Routing(now.mono_ms + wait_ms), self.attempts.saturating_add(1));
        if !fault.is_transient() || self.fault.as_ref().is_none_or(Fault::is_transient) {
            self.fault = Some(fault);
        }
    }

    /// A truncation may have to fill the quarantine first, so it is repeated until it has taken effect.
    fn truncate(&mut self, truncation: Truncation, replicas: &mut Replicas, world: &World<'_>) -> Step {
        let log = replicas.get_mut(self.key).expect("the caller has checked it").log();
        let is_done = match truncation {
            Truncation::To(to, _) => {
                log.end_offset() <= to && log.epochs().latest().is_none_or(|last| last.start_offset < to)
            }
            Truncation::StartOver(start) => log.end_offset() >= start.offset,
            Truncation::SkipToRemoteEnd(_) => unreachable!("a copy does not ask for it"),
        };
        if is_done {
            self.is_suspect = false;
            self.restart(replicas, world.now);
        } else {
            replicas.truncate(self.key, truncation, world);
        }
        Step::WaitMs(POLL_MS)
    }
}

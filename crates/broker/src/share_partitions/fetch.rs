//! The fetch of a ShareFetch request: which partitions it reads, when it has waited long enough, and whose turn it is.
//!
//! A group's partitions take turns as the first one of a response, which has the fetch's whole limits to itself. A partition
//! keeps its place until it has had that turn, and a fetch waits for it if it is overdue, so no partition starves.

use std::collections::{BTreeMap, BTreeSet};

use coordinator::share_partition::AcquireLimits;
use protocol::error::ErrorCode;
use protocol::{Offset, PartitionKey};
use security::acl::{Operation, ResourceType};

use super::memory::Allowance;
use super::reading::{ByteBudget, DISK_WAIT_MS, ReadProgress, TURN_WAIT_MAX_MS};
use super::{CacheKey, Delivery, RequestId, SessionRef, SharePartitions, TURN_VISITS_MAX};
use crate::authorization::Rights;
use crate::effect::ConnId;
use crate::replicas::Replicas;
use crate::world::World;

/// A fetch that could return other records waits this long for a share partition to load.
const LOAD_WAIT_MS: i64 = 500;
/// A fetch whose client has no memory for its records looks again after this time.
const MEMORY_RETRY_MS: i64 = 50;
/// A session keeps at most this many partitions that do not exist.
const UNKNOWN_PARTITIONS_MAX: usize = 1_000;
/// A failure of the stored state or of a read ends a fetch's wait after this time, so that its client does not spin.
const ERROR_DELAY_MS: i64 = 500;

pub(crate) struct FetchParams<'a> {
    /// The changes of the session's partitions.
    pub added: Vec<PartitionKey>,
    pub forgotten: Vec<PartitionKey>,
    /// The request only changes its session and renews locks.
    pub is_renewal: bool,
    pub rights: &'a Rights<'a>,
    pub max_wait_ms: i64,
    pub min_bytes: u64,
    pub max_bytes: u32,
    pub limits: AcquireLimits,
}

pub(super) struct Fetch {
    pub session: SessionRef,
    min_bytes: u64,
    /// The fetch needs at least this many bytes more before it acquires any.
    missing_bytes: u64,
    max_bytes: u32,
    limits: AcquireLimits,
    /// They are sorted by key.
    partitions: Vec<FetchPartition>,
    /// It is among the waiters of its share partitions.
    is_waiting: bool,
}

pub(super) struct FetchPartition {
    key: PartitionKey,
    must_be_listed: bool,
    /// Its bytes that have counted towards `min_bytes`.
    bytes: u64,
    /// This is `None` while the partition is loading or has too many records in flight.
    result: Option<Result<Option<Delivery>, ErrorCode>>,
}

impl FetchPartition {
    fn has_failed(&self) -> bool {
        matches!(self.result, Some(Err(_)))
    }
}

/// The availability of a share partition's records for a fetch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Supply {
    Loading,
    /// Too many records are in flight, or there is no memory to load the partition.
    Blocked,
    Empty,
    /// The log has records at this offset that may be acquired.
    Records(Offset),
}

/// The state of a fetch's partitions.
#[derive(Default)]
struct Survey {
    ready: Vec<ReadyPartition>,
    bytes: u64,
    /// The time at which the latest of the running loads began.
    loading_since_ms: Option<i64>,
    /// The client has to find another leader for one of them.
    has_moved: bool,
}

/// A partition of the fetch that has records.
struct ReadyPartition {
    index: usize,
    /// Its latest turn.
    turn: u64,
    /// Its next record needs a response of its own.
    is_isolated: bool,
}

/// The result of an attempt to acquire records.
enum Attempt {
    /// The fetch has records or a new error.
    Done,
    /// It is the turn of a partition that is not ready. The fetch takes no other records before this time.
    AwaitTurn(i64),
    /// Only a worker's read can provide records.
    Reading,
    Nothing,
}

/// A member's last deliveries and ordinary responses alternate, so that neither kind waits for all partitions of the other.
///
/// A group whose workers connect for one fetch has no earlier turns. A hash of the request's id varies the order of its partitions.
fn sort_by_turn(ready: &mut [ReadyPartition], was_isolated: Option<bool>, id: RequestId) {
    let hash = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let was_isolated = was_isolated.unwrap_or(hash >> 63 == 1);
    ready.rotate_left((hash >> 32) as usize % ready.len());
    ready.sort_by_key(|part| (part.is_isolated == was_isolated, part.turn));
}

impl SharePartitions {
    /// Updates the session's partitions. Returns `None` if the request reads none.
    pub(super) fn begin_fetch(
        &mut self,
        id: RequestId,
        of: &SessionRef,
        params: FetchParams<'_>,
        world: &World<'_>,
    ) -> Option<Fetch> {
        let session = self.session_mut(of)?;
        params.added.into_iter().for_each(|key| _ = session.partitions.entry(key).or_insert(true));
        params.forgotten.iter().for_each(|key| _ = session.partitions.remove(key));
        let mut may_read = BTreeMap::new();
        let mut refusal = |PartitionKey { topic_id, partition: index }: PartitionKey| {
            let Some(topic) = world.image.topics.get(&topic_id) else { return Some(ErrorCode::UnknownTopicId) };
            let authorize = || params.rights.may(Operation::Read, ResourceType::Topic, &topic.name);
            if !params.rights.are_all() && !*may_read.entry(topic_id).or_insert_with(authorize) {
                return Some(ErrorCode::TopicAuthorizationFailed);
            }
            (!topic.partitions.contains_key(&index)).then_some(ErrorCode::UnknownTopicOrPartition)
        };
        let part = |(key, is_new): (&PartitionKey, &bool)| FetchPartition {
            key: *key,
            must_be_listed: *is_new,
            bytes: 0,
            result: refusal(*key).map(Err),
        };
        let mut partitions: Vec<FetchPartition> = session.partitions.iter().map(part).collect();
        let unknown = partitions
            .iter()
            .filter(|part| part.has_failed() && world.image.partition(part.key.topic_id, part.key.partition).is_none());
        unknown.skip(UNKNOWN_PARTITIONS_MAX).for_each(|part| _ = session.partitions.remove(&part.key));
        if params.is_renewal {
            return None;
        }
        let FetchParams { min_bytes, max_bytes, limits, .. } = params;
        if max_bytes == 0 || limits.max_records == 0 {
            partitions.retain(FetchPartition::has_failed);
        }
        session.fetch = Some(id);
        Some(Fetch {
            session: of.clone(),
            min_bytes,
            missing_bytes: 0,
            max_bytes,
            limits,
            partitions,
            is_waiting: false,
        })
    }

    /// Evaluates the runnable requests and the waiters of the changed partitions, oldest first. A partition's remaining
    /// waiters are not looked at once it has nothing left to give. A round that exceeds the turn's budget continues in the next turn.
    pub(super) fn serve(&mut self, replicas: &mut Replicas, world: &World<'_>) {
        if self.round.is_empty() {
            self.round.extend(std::mem::take(&mut self.runnable).into_iter().map(|id| (id, None)));
            for key in std::mem::take(&mut self.changed) {
                let first = self.partitions.get(&key).and_then(|cached| cached.waiters.first());
                self.round.extend(first.map(|id| (*id, Some(key))));
            }
        }
        // New requests do not wait for the end of a long round.
        while self.visits < TURN_VISITS_MAX / 2
            && let Some(id) = self.runnable.pop_first()
        {
            self.evaluate(id, replicas, world);
        }
        // One evaluation covers all partitions of a fetch.
        let mut evaluated = None;
        while self.visits < TURN_VISITS_MAX
            && let Some((id, cause)) = self.round.pop_first()
        {
            self.visits += 1;
            let mut is_due = evaluated != Some(id);
            if let Some(key) = cause {
                let is_idle = self.partitions.get(&key).is_some_and(|cached| !cached.reader.is_busy());
                let Some(Ok(Supply::Records(offset))) = is_idle.then(|| self.supply(key, replicas, world)) else {
                    continue;
                };
                is_due = is_due && self.may_have_enough(id, key, offset, replicas);
                let next = self.partitions[&key].waiters.range(id + 1..).next();
                self.round.extend(next.map(|next| (*next, Some(key))));
            }
            if is_due {
                self.evaluate(id, replicas, world);
                evaluated = Some(id);
            }
        }
    }

    /// Counts a partition's new bytes for a fetch that waits for `min_bytes`, so that a change need not survey all its partitions.
    fn may_have_enough(&mut self, id: RequestId, key: CacheKey, offset: Offset, replicas: &Replicas) -> bool {
        let fetch = self.requests.get_mut(&id).and_then(|request| request.fetch.as_mut());
        let Some(fetch) = fetch.filter(|fetch| fetch.missing_bytes > 1) else { return true };
        let Ok(index) = fetch.partitions.binary_search_by_key(&key.0, |part| part.key) else { return true };
        let counted = &mut fetch.partitions[index].bytes;
        let bytes =
            self.partitions[&key].reader.readable_bytes(key.0, offset, *counted + fetch.missing_bytes, replicas);
        let added = bytes.saturating_sub(std::mem::replace(counted, bytes));
        fetch.missing_bytes = fetch.missing_bytes.saturating_sub(added);
        fetch.missing_bytes == 0
    }

    fn supply(&mut self, key: CacheKey, replicas: &Replicas, world: &World<'_>) -> Result<Supply, ErrorCode> {
        let partition = replicas.leader_for_reads(key.0, world.image)?;
        let cached = self.partitions.get_mut(&key).filter(|cached| cached.is_valid_in(partition.leader_epoch()));
        let Some(cached) = cached else { return Ok(Supply::Blocked) };
        let isolation = cached.reader.isolation;
        let Some(state) = cached.state_mut() else { return Ok(Supply::Loading) };
        state.set_log_epoch(partition.leader_epoch());
        let log_start = partition.log().log_start_offset();
        let needed = state.next_offset().unwrap_or(state.in_flight().start);
        if needed < log_start {
            state.skip_deleted(log_start);
        }
        let next = state.next_offset();
        if needed < log_start {
            self.report_overtaken(key, needed, log_start);
        }
        Ok(match next {
            None => Supply::Blocked,
            Some(offset) if offset < partition.readable_end(isolation) => Supply::Records(offset),
            Some(_) => Supply::Empty,
        })
    }

    /// Also begins to load the share partitions that are not cached.
    fn survey(&mut self, fetch: &mut Fetch, replicas: &Replicas, world: &World<'_>) -> Survey {
        let (mut survey, mut allowance) = (Survey::default(), Allowance::of(&fetch.session));
        self.visits += fetch.partitions.len();
        for (index, part) in fetch.partitions.iter_mut().enumerate().filter(|(_, part)| !part.has_failed()) {
            let key = (part.key, fetch.session.group);
            let mut supply = self.supply(key, replicas, world);
            if supply == Ok(Supply::Blocked)
                && !self.partitions.contains_key(&key)
                && let Some(partition) = replicas.get(part.key).filter(|_| allowance.add_partition(self, world))
            {
                self.load(key, &partition, self.client_of(key.1, &fetch.session.member), world);
                supply = Ok(Supply::Loading);
            }
            part.bytes = 0;
            part.result =
                supply.map(|supply| matches!(supply, Supply::Empty | Supply::Records(_)).then_some(None)).transpose();
            match supply {
                // An error that the previous response has reported does not end the wait again.
                Err(_) => survey.has_moved |= !part.must_be_listed,
                Ok(Supply::Loading) => {
                    survey.loading_since_ms = survey.loading_since_ms.max(Some(self.partitions[&key].start_since.1));
                }
                Ok(Supply::Records(offset)) => {
                    let cached = &self.partitions[&key];
                    let is_isolated = cached.state().is_some_and(|state| state.is_next_isolated());
                    survey.ready.push(ReadyPartition { index, turn: cached.turn, is_isolated });
                    let missing = fetch.min_bytes.saturating_sub(survey.bytes);
                    let count = || cached.reader.readable_bytes(part.key, offset, missing, replicas);
                    part.bytes = if missing > 1 { count() } else { 1 };
                    survey.bytes += part.bytes;
                }
                Ok(Supply::Blocked | Supply::Empty) => {}
            }
        }
        survey
    }

    /// Acquires records if the fetch has waited long enough. Returns the time until which it waits otherwise.
    pub(super) fn try_fetch(
        &mut self,
        id: RequestId,
        fetch: &mut Fetch,
        (deadline_ms, throttled_until_ms): (i64, Option<i64>),
        replicas: &mut Replicas,
        world: &World<'_>,
    ) -> Option<i64> {
        let (had_failed, now_ms) = (fetch.partitions.iter().any(FetchPartition::has_failed), world.now.mono_ms);
        let survey = self.survey(fetch, replicas, world);
        let has_failed = fetch.partitions.iter().all(FetchPartition::has_failed) && !(had_failed && fetch.is_waiting);
        let is_readable = || fetch.partitions.iter().any(|part| matches!(part.result, Some(Ok(_))));
        let takes_nothing = fetch.min_bytes == 0 && throttled_until_ms.is_none();
        let is_over = deadline_ms <= now_ms
            || has_failed
            || (survey.loading_since_ms.is_none() && (survey.has_moved || (takes_nothing && is_readable())));
        // A partition that has loaded may end the wait for other reasons.
        let needs_only_bytes = !is_over && survey.loading_since_ms.is_none();
        fetch.missing_bytes = if needs_only_bytes { fetch.min_bytes.saturating_sub(survey.bytes) } else { 0 };
        let is_due = !survey.ready.is_empty() && (is_over || survey.bytes >= fetch.min_bytes);
        let attempt = match is_due && throttled_until_ms.is_none() {
            true => self.acquire(id, fetch, survey, deadline_ms + TURN_WAIT_MAX_MS, replicas, world),
            false => Attempt::Nothing,
        };
        let until_ms = match attempt {
            Attempt::Done => return None,
            Attempt::AwaitTurn(until_ms) => until_ms,
            Attempt::Reading if now_ms < deadline_ms => deadline_ms,
            Attempt::Reading if now_ms < deadline_ms + DISK_WAIT_MS => deadline_ms + DISK_WAIT_MS,
            _ if is_over => return None,
            _ => deadline_ms.min(throttled_until_ms.unwrap_or(i64::MAX)),
        };
        for part in fetch.partitions.iter().filter(|part| !part.has_failed()) {
            self.partitions.entry((part.key, fetch.session.group)).and_modify(|cached| _ = cached.waiters.insert(id));
        }
        fetch.is_waiting = true;
        Some(until_ms)
    }

    /// The partitions share `max_records` in the order of their turns, and `max_bytes` evenly.
    fn acquire(
        &mut self,
        id: RequestId,
        fetch: &mut Fetch,
        Survey { mut ready, loading_since_ms, .. }: Survey,
        wait_end_ms: i64,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) -> Attempt {
        let await_turn = |until_ms: Option<i64>| {
            Some(until_ms?.min(wait_end_ms)).filter(|until_ms| *until_ms > world.now.mono_ms).map(Attempt::AwaitTurn)
        };
        if let Some(attempt) = await_turn(loading_since_ms.map(|since_ms| since_ms + LOAD_WAIT_MS)) {
            return attempt;
        }
        sort_by_turn(&mut ready, self.session(&fetch.session).and_then(|it| it.was_isolated), id);
        let (client, mut retry_ms) = (self.client_of(fetch.session.group, &fetch.session.member), None);
        let max_bytes = fetch.max_bytes.min(world.memory.responses().room(|| client));
        let (mut limits, mut bytes_left, mut attempt) = (fetch.limits, max_bytes, Attempt::Nothing);
        // The allowance looks at every session.
        self.visits += self.session_count / 8;
        let (mut read_ahead_left, mut allowance, mut renewed_end) = (max_bytes, Allowance::of(&fetch.session), 0);
        for (position, ReadyPartition { index, is_isolated, .. }) in ready.iter().enumerate() {
            let key_at = |index: usize| (fetch.partitions[index].key, fetch.session.group);
            let (key, is_first) = (key_at(*index), limits.max_records == fetch.limits.max_records);
            if limits.max_records <= 0 || (*is_isolated && !is_first) {
                continue;
            }
            let mut until_ms = None;
            if is_first && position >= renewed_end {
                let keys = ready[position..].iter().map(|part| key_at(part.index));
                (renewed_end, until_ms) = self.renew_leases(keys, limits.max_records, replicas, world);
                renewed_end += position;
            }
            match await_turn(until_ms.max(self.lease_awaited_until_ms(key).filter(|_| is_first))) {
                Some(wait) => return wait,
                None if self.holds_lease(key, replicas, world) => {}
                None => continue,
            }
            let budget = ByteBudget {
                bytes: bytes_left / u32::try_from(ready.len() - position).unwrap_or(u32::MAX),
                first_batch: if is_first { u32::MAX } else { bytes_left },
                read_ahead: &mut read_ahead_left,
                client,
            };
            limits.ranges_max = allowance.ranges_max(key, self, world);
            let ranges = self.reserved_ranges(key);
            let progress = self.read(key, &fetch.session.member, limits, budget, replicas, world);
            allowance.take_ranges(self.reserved_ranges(key).saturating_sub(ranges));
            match progress {
                Ok(ReadProgress::Delivered(delivery)) => {
                    limits.max_records = if *is_isolated { 0 } else { limits.max_records - delivery.count() };
                    bytes_left = bytes_left.saturating_sub(delivery.records.len);
                    (fetch.partitions[*index].result, attempt) = (Some(Ok(Some(delivery))), Attempt::Done);
                    self.note_acquisition(key, &fetch.session, is_first, *is_isolated);
                }
                Ok(ReadProgress::Reading) if is_first => match await_turn(self.read_awaited_until_ms(key, world)) {
                    Some(wait) => return wait,
                    None => attempt = if matches!(attempt, Attempt::Done) { attempt } else { Attempt::Reading },
                },
                Ok(ReadProgress::Nothing) if self.reserved_ranges(key) >= limits.ranges_max => {
                    allowance.report("left records out of a share fetch", self)
                }
                Ok(ReadProgress::NoMemory) => retry_ms = Some(world.now.mono_ms + MEMORY_RETRY_MS),
                Ok(_) => {}
                Err(code) => (fetch.partitions[*index].result, attempt) = (Some(Err(code)), Attempt::Done),
            }
        }
        await_turn(retry_ms).filter(|_| !matches!(attempt, Attempt::Done)).unwrap_or(attempt)
    }

    fn read_awaited_until_ms(&self, key: CacheKey, world: &World<'_>) -> Option<i64> {
        let until_ms = self.partitions[&key].reader.awaited_until_ms(world.now.mono_ms);
        until_ms.filter(|_| !self.planted.pass_over_cold_partitions.is_on())
    }

    /// The first partition of a response has had its turn.
    fn note_acquisition(&mut self, key: CacheKey, session: &SessionRef, is_first: bool, is_isolated: bool) {
        self.session_mut(session).into_iter().for_each(|it| _ = it.acquired_from.insert(key.0));
        if is_first {
            let turn = self.next_id();
            self.partitions.entry(key).and_modify(|cached| cached.turn = turn);
            self.session_mut(session).into_iter().for_each(|it| it.was_isolated = Some(is_isolated));
        }
    }

    /// Returns the partitions that the response lists.
    pub(super) fn finish_fetch(
        &mut self,
        id: RequestId,
        fetch: Fetch,
    ) -> Vec<(PartitionKey, Result<Option<Delivery>, ErrorCode>)> {
        self.stop_waiting(id, &fetch);
        let readable = fetch.partitions.iter().filter(|part| matches!(part.result, Some(Ok(_)))).count();
        if let Some(percent) = (100 * readable).checked_div(fetch.partitions.len()) {
            self.group_metrics(fetch.session.group).fetch_ratio.add(percent as i64);
        }
        let Some(session) = self.session_mut(&fetch.session) else { return Vec::new() };
        let mut listed = Vec::new();
        for FetchPartition { key, must_be_listed, result, .. } in fetch.partitions {
            let Some(result) = result.filter(|result| must_be_listed || !matches!(result, Ok(None))) else { continue };
            session.partitions.entry(key).and_modify(|must_be_listed| *must_be_listed = result.is_err());
            listed.push((key, result));
        }
        listed
    }

    pub(super) fn stop_waiting(&mut self, id: RequestId, fetch: &Fetch) {
        for part in fetch.partitions.iter().filter(|_| fetch.is_waiting) {
            self.partitions.entry((part.key, fetch.session.group)).and_modify(|cached| _ = cached.waiters.remove(&id));
        }
        if let Some(session) = self.session_mut(&fetch.session) {
            session.fetch.take_if(|pending| *pending == id);
        }
    }

    /// Returns the connections on which a fetch waits for one of these partitions.
    pub fn waiting_clients(&self, partitions: &BTreeSet<PartitionKey>) -> impl Iterator<Item = ConnId> {
        let cached = self.partitions.iter().filter(|((partition, _), _)| partitions.contains(partition));
        cached
            .flat_map(|(_, cached)| &cached.waiters)
            .filter_map(|id| self.requests.get(id)?.response.route.reply.to.conn())
    }

    /// Gives an error to the fetches that wait for a share partition.
    pub(super) fn fail_waiters(&mut self, key: CacheKey, code: ErrorCode, world: &World<'_>) {
        for id in self.partitions.get_mut(&key).map(|cached| std::mem::take(&mut cached.waiters)).unwrap_or_default() {
            let fetch = self.requests.get_mut(&id).and_then(|request| request.fetch.as_mut());
            if let Some(fetch) = fetch
                && let Ok(index) = fetch.partitions.binary_search_by_key(&key.0, |part| part.key)
            {
                fetch.partitions[index].result = Some(Err(code));
            }
            self.shorten_wait(id, world.now.mono_ms + ERROR_DELAY_MS);
        }
    }
}

//! Clients' reads from remote storage. Every read is answered by its deadline, even if its worker still waits for the store.

use std::collections::BTreeMap;

use metadata::config::NodeConfig;
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use remote::LargeBatch;
use storage::{ReadAnswer, RecordQuery};
use tiering::{Job, JobResult, ReadError, RemoteRecords};

use super::fetch_quota::FetchQuota;
use super::late_records::{LateRecords, answers};
use super::read_queue::{RECORDS_WAIT_MS, Read, ReadQueue};
use super::{Failure, JobOf, Outcome, Partitions};
use crate::client_key::ClientKey;
use crate::memory::{Charge, MEMORY_RETRY_MS};
use crate::replicas::{REMOTE_BYTES_MAX, RemoteQuery, RemoteRead, Replicas};
use crate::world::World;

/// A failed read for dead letters takes at least this long.
const DEAD_LETTER_WAIT_MS: i64 = 500;

struct RunningJob {
    key: PartitionKey,
    began_ms: i64,
    /// A job that reads ahead has no client, and neither it nor a search has a query.
    client: Option<ClientKey>,
    query: Option<RecordQuery>,
    /// A read leaves at its deadline.
    read: Option<Read>,
    /// This counts a large batch while it is being read.
    charge: Charge,
}

pub(super) struct Reads {
    /// The next poll admits these.
    arrived: Vec<Read>,
    waiting: ReadQueue,
    /// These wait for their partitions' catalogs.
    unloaded: Vec<Read>,
    running: BTreeMap<u64, RunningJob>,
    late: LateRecords,
    /// Failed reads wait until their deadline, so that their clients do not retry at once.
    failed: Vec<Read>,
    next_job: u64,
    /// No read has an earlier deadline.
    expiry_ms: i64,
    quota: FetchQuota,
    throttled_until_ms: Option<i64>,
    /// A read waits for its client's memory, and is tried again at this time.
    retry_ms: Option<i64>,
}

impl Reads {
    pub fn new(config: &NodeConfig) -> Reads {
        Reads {
            arrived: Vec::new(),
            waiting: ReadQueue::default(),
            unloaded: Vec::new(),
            running: BTreeMap::new(),
            late: LateRecords::default(),
            failed: Vec::new(),
            next_job: 0,
            expiry_ms: i64::MAX,
            quota: FetchQuota::new(config),
            throttled_until_ms: None,
            retry_ms: None,
        }
    }

    pub fn waiting_fetches(&self) -> usize {
        self.waiting.fetches()
    }

    pub fn next_deadline(&self) -> i64 {
        let timers = self.throttled_until_ms.into_iter().chain(self.retry_ms);
        timers.fold(self.expiry_ms.min(self.late.next_deadline()), i64::min)
    }

    /// [`Reads::poll`] has to follow.
    pub fn add(&mut self, request: RemoteRead, now_ms: i64) {
        let read = Read::new(request, now_ms);
        self.expiry_ms = self.expiry_ms.min(read.deadline_ms);
        self.arrived.push(read);
    }

    /// Queues a read for a reader, unless it needs none.
    fn admit(&mut self, mut read: Read, partitions: &mut Partitions, replicas: &mut Replicas, world: &World<'_>) {
        let key = read.request.key;
        if let RemoteQuery::Search { timestamp, local, .. } = read.request.query
            && let Some((entry, partition)) = partitions.get_mut(&key).zip(replicas.get_mut(key))
        {
            if !entry.is_loaded {
                return self.unloaded.push(read);
            } else if entry.state.remote().search(partition.log(), timestamp, local).is_none() {
                return read.answer(Ok(ReadAnswer::Offset(local)), replicas, world);
            }
        }
        let Some(read) = self.reuse(read, replicas, world) else { return };
        if let Some(mut unqueued) =
            self.waiting.add(read, world.config.remote_log_reader_max_pending_tasks as usize, replicas)
        {
            unqueued.time_out(replicas, world);
        }
    }

    /// Gives a read the records, the failure or the running job of an earlier fetch that is over. Returns the read otherwise.
    fn reuse(&mut self, mut read: Read, replicas: &mut Replicas, world: &World<'_>) -> Option<Read> {
        let (key, Some(query)) = (read.request.key, read.shared_query()) else { return Some(read) };
        if let Some(records) = read.is_awaited(replicas).then(|| self.late.take(key, &query)).flatten() {
            deliver(read, &query, records, replicas, world);
            return None;
        }
        if let Some(failed) = self.failed.iter_mut().find(|failed| read.repeats(failed, replicas)) {
            let mut earlier = std::mem::replace(failed, read);
            failed.deadline_ms = earlier.deadline_ms;
            earlier.time_out(replicas, world);
            return None;
        }
        let is_match = |job: &&mut RunningJob| {
            job.key == key
                && job.query.is_some_and(|earlier| answers(&earlier, &query))
                && job.read.as_ref().is_none_or(|earlier| !earlier.is_awaited(replicas))
        };
        let Some(job) = self.running.values_mut().find(is_match) else { return Some(read) };
        read.on_started(world.now.mono_ms);
        job.read.replace(read)?.time_out(replicas, world);
        None
    }

    pub fn on_loaded(&mut self, key: PartitionKey) {
        self.arrived.extend(self.unloaded.extract_if(.., |read| read.request.key == key));
    }

    fn has_free_reader(&self, config: &NodeConfig) -> bool {
        self.running.len() < config.remote_log_reader_threads as usize
    }

    fn take_next(&mut self, world: &World<'_>) -> Option<Read> {
        let jobs_max = client_jobs_max(world.config);
        if self.waiting.fetches() > 0 && self.throttled_until_ms.is_none() {
            // A job that hangs must not hold a small quota for ever.
            let recent = self.running.values().filter(|job| world.now.mono_ms - job.began_ms < RECORDS_WAIT_MS);
            let reserved_bytes = recent.filter_map(|job| job.query).map(|query| f64::from(query.bytes_max)).sum();
            let wait_ms = self.quota.wait_ms(reserved_bytes, world.config, world.now.mono_ms);
            self.throttled_until_ms = (wait_ms > 0).then_some(world.now.mono_ms + wait_ms);
        }
        let has_room = |client| self.running.values().filter(|job| job.client == Some(client)).count() < jobs_max;
        let may_begin = |read: &Read| match read.record_query() {
            None => true,
            Some(_) if self.throttled_until_ms.is_some() => false,
            Some(_) if world.memory.responses().is_used_up(read.payer(), read.batch_bytes) => {
                self.retry_ms = Some(world.now.mono_ms + MEMORY_RETRY_MS);
                false
            }
            Some(_) => true,
        };
        self.waiting.take_next(has_room, may_begin)
    }

    /// Begins the reads that have a reader, and answers those whose time is up.
    pub fn poll(
        &mut self,
        partitions: &mut Partitions,
        replicas: &mut Replicas,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let now_ms = world.now.mono_ms;
        self.throttled_until_ms.take_if(|until_ms| *until_ms <= now_ms);
        self.retry_ms = None;
        // A job that hangs must not hold its client's memory for ever.
        let hung = self.running.values_mut().filter(|job| now_ms - job.began_ms >= RECORDS_WAIT_MS);
        hung.for_each(|job| job.charge = Charge::default());
        for read in std::mem::take(&mut self.arrived) {
            self.admit(read, partitions, replicas, world);
        }
        while self.has_free_reader(world.config)
            && let Some(read) = self.take_next(world)
        {
            self.begin(read, partitions, replicas, world, outcomes);
        }
        self.late.expire(now_ms);
        if self.expiry_ms <= now_ms {
            self.expire(replicas, world);
        }
    }

    fn begin(
        &mut self,
        mut read: Read,
        partitions: &mut Partitions,
        replicas: &mut Replicas,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let key = read.request.key;
        // Records are read even if their fetch is over, because the next one may not wait for them either.
        let is_wanted = (read.shared_query().is_some() || read.is_awaited(replicas))
            && fit_into_memory(&mut read.request, replicas, world);
        let Some((entry, partition)) = partitions.get_mut(&key).zip(replicas.get_mut(key)).filter(|_| is_wanted) else {
            let result = if is_wanted { Err(ErrorCode::KafkaStorageError) } else { Ok(ReadAnswer::Nothing) };
            return read.answer(result, replicas, world);
        };
        if !entry.is_loaded {
            return self.unloaded.push(read);
        }
        let log = partition.log();
        let job = match read.request.query {
            RemoteQuery::Records { query, is_check } if log.remote_head().contains(&query.offset) => {
                let small_bytes = world.memory.responses().small_batch_bytes().max(query.bytes_max as usize);
                let batch_bytes_max =
                    if read.payer().is_internal() { usize::MAX } else { small_bytes.max(read.batch_bytes) };
                entry.state.remote().read(log, query, is_check, batch_bytes_max)
            }
            RemoteQuery::Records { .. } => return read.answer(Ok(ReadAnswer::Nothing), replicas, world),
            RemoteQuery::Search { timestamp, local, .. } => match entry.state.remote().search(log, timestamp, local) {
                Some(job) => Ok(job),
                None => return read.answer(Ok(ReadAnswer::Offset(local)), replicas, world),
            },
        };
        read.on_started(world.now.mono_ms);
        match job {
            Ok(job) => self.run(key, Some(read), job, world, outcomes),
            Err(failure) => self.on_failure(key, Some(read), &failure, partitions, world),
        }
    }

    fn run(&mut self, key: PartitionKey, read: Option<Read>, job: Job, world: &World<'_>, outcomes: &mut Vec<Outcome>) {
        self.next_job += 1;
        let query = read.as_ref().and_then(Read::record_query);
        query.iter().for_each(|query| self.quota.begin(query.bytes_max));
        let client = read.as_ref().map(|read| read.request.client);
        let charge = read
            .as_ref()
            .map(|read| world.memory.responses().charge(|| read.payer(), read.batch_bytes))
            .unwrap_or_default();
        self.running
            .insert(self.next_job, RunningJob { key, began_ms: world.now.mono_ms, client, query, read, charge });
        outcomes.push(Outcome::Run(JobOf::Read(key, self.next_job), job));
    }

    // DIFFERS: Kafka answers OFFSET_OUT_OF_RANGE if no remote segment holds an offset, so the consumer skips records, and
    // UNKNOWN_SERVER_ERROR if the store fails. Zwirn answers KAFKA_STORAGE_ERROR, after which clients retry.
    fn on_failure(
        &mut self,
        key: PartitionKey,
        read: Option<Read>,
        failure: &ReadError,
        partitions: &mut Partitions,
        world: &World<'_>,
    ) {
        if let Some(entry) = partitions.get_mut(&key) {
            entry.state.remote().on_read_failed(failure);
            if Failure::note(&mut entry.read_failure, failure.error.to_string(), world.now.mono_ms) {
                let (topic, partition, error) = (&entry.topic, key.partition, &failure.error);
                tracing::error!(topic, partition, %error, "records cannot be read from remote storage");
            }
        }
        if let Some(mut read) = read {
            // A dead letter has its own backoff.
            let wait_ms =
                if read.is_for_dead_letters() { DEAD_LETTER_WAIT_MS } else { world.config.remote_fetch_max_wait_ms };
            read.deadline_ms = read.deadline_ms.min(read.began_ms + wait_ms);
            self.expiry_ms = self.expiry_ms.min(read.deadline_ms);
            self.failed.push(read);
        }
    }

    pub fn on_job_done(
        &mut self,
        (key, job): (PartitionKey, u64),
        result: JobResult,
        partitions: &mut Partitions,
        replicas: &mut Replicas,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let Some(RunningJob { query, read, .. }) = self.running.remove(&job) else { return };
        // The store has delivered these bytes, even if their fetch is over.
        let bytes = if let JobResult::Records(Ok(records)) = &result { records.bytes.len() } else { 0 };
        query.iter().for_each(|query| self.quota.end(query.bytes_max, bytes, world.now.mono_ms));
        self.throttled_until_ms = None;
        let records = match result {
            JobResult::Records(Err(failure)) | JobResult::Offset(Err(failure)) => {
                return self.on_failure(key, read, &failure, partitions, world);
            }
            JobResult::Offset(Ok(found)) => {
                return read
                    .into_iter()
                    .for_each(|mut read| read.answer(Ok(ReadAnswer::Offset(found)), replicas, world));
            }
            JobResult::LargeBatch(LargeBatch { bytes }) => {
                return read.into_iter().for_each(|read| self.waiting.put_back(read, bytes));
            }
            JobResult::Records(Ok(records)) => records,
            _ => return,
        };
        let query = query.expect("a job returns the result of its kind");
        let mut entry = partitions.get_mut(&key);
        entry.iter_mut().for_each(|entry| entry.read_failure = None);
        let read = match read {
            Some(read) if read.is_awaited(replicas) => read,
            over => {
                let bytes_max = world.memory.budget().buffer() / 4;
                self.late.keep((key, query), records, bytes_max, world.now.mono_ms);
                return over.into_iter().for_each(|mut read| read.time_out(replicas, world));
            }
        };
        if self.waiting.fetches() == 0
            && self.running.len() * 2 < world.config.remote_log_reader_threads as usize
            && let Some((entry, partition)) = entry.zip(replicas.get_mut(key))
            && let Some(last) = records.headers.last()
            && let Some(job) = entry.state.remote().read_ahead(partition.log(), last.next_offset())
        {
            self.run(key, None, job, world, outcomes);
        }
        deliver(read, &query, records, replicas, world);
    }

    /// This also drops the reads that nobody waits for any more.
    fn expire(&mut self, replicas: &mut Replicas, world: &World<'_>) {
        let is_due = |read: &mut Read| read.deadline_ms <= world.now.mono_ms;
        for mut read in self.running.values_mut().filter_map(|job| job.read.take_if(is_due)) {
            read.time_out(replicas, world);
        }
        let unloaded = Vec::from_iter(self.unloaded.extract_if(.., |read| is_due(read) || !read.is_awaited(replicas)));
        unloaded.into_iter().for_each(|mut read| read.time_out(replicas, world));
        self.waiting.expire(replicas, world);
        for mut read in self.failed.extract_if(.., is_due) {
            read.answer(Err(ErrorCode::KafkaStorageError), replicas, world);
        }
        let running = self.running.values().filter_map(|job| job.read.as_ref());
        let all = self.waiting.iter().chain(&self.unloaded).chain(running).chain(&self.failed);
        // Many reads with close deadlines end in one scan.
        let earliest_ms = all.map(|read| read.deadline_ms).min();
        self.expiry_ms = earliest_ms.map_or(i64::MAX, |at_ms| at_ms.max(world.now.mono_ms + 20));
    }
}

/// A client leaves a fifth of the readers to the others, because one read can take seconds.
fn client_jobs_max(config: &NodeConfig) -> usize {
    (config.remote_log_reader_threads as usize * 4 / 5).max(1)
}

/// Shrinks a fetch's read, so that all readers together fit into its client's memory. Returns false if the fetch has enough.
fn fit_into_memory(read: &mut RemoteRead, replicas: &Replicas, world: &World<'_>) -> bool {
    let (client, mut room) = (read.client, REMOTE_BYTES_MAX);
    if let (RemoteQuery::Records { query, .. }, true) = (&mut read.query, read.is_for_fetch && !client.is_internal()) {
        let readers = world.config.remote_log_reader_threads as usize;
        query.bytes_max = query.bytes_max.min(world.memory.responses().part_of_free(|| client, readers));
        room = room.min(world.memory.responses().room(|| client));
    }
    replicas.remote_bytes_of(read) < u64::from(room)
}

fn deliver(mut read: Read, query: &RecordQuery, records: RemoteRecords, replicas: &mut Replicas, world: &World<'_>) {
    let answer = match replicas.get_mut(read.request.key).map(|partition| partition.log()) {
        Some(log) if records.belong_to(log) => {
            ReadAnswer::Records(log.remote_records(query.offset, records.bytes, records.headers, records.aborted))
        }
        _ => ReadAnswer::Nothing,
    };
    read.answer(Ok(answer), replicas, world);
}

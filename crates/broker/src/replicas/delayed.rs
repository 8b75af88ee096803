//! Connects the purgatory to the partitions: each turn checks the requests whose partitions have changed or whose time is up.
//!
//! A change comes before its touch, and a request begins to wait before it looks again. Whichever of two threads is later
//! therefore sees the other's step, and no request waits for a change that has already happened.

use protocol::error::ErrorCode;
use protocol::{Offset, PartitionKey};
use replication::SessionId;
use storage::ReadAnswer;

use super::agenda::{reuse, take_distinct};
use super::fetch::cold_reads::{ReadResults, STALLED_READ_MS};
use super::fetch::fetch_plan::LoadedFetch;
use super::fetch::read_queue::{ReadQueries, ReadQuery};
use super::following::fetchers::FetchInputs;
use super::{Agenda, AwaitedOffset, DeleteWait, FetchWait, Notice, Outcome, ReadOwner, Replicas, World};
use crate::authorization::Requester;
use crate::effect::ConnId;
use crate::gateway::ReplyTo;

/// A fetch that waits for a stalled disk checks this often whether its other partitions have records.
const RECHECK_MS: i64 = 50;

impl Replicas {
    /// Does the work on a thread's agenda, and returns the earliest timer of its fetchers. Each fetch is checked once.
    pub fn settle(&self, agenda: &mut Agenda, world: &World<'_>) -> i64 {
        self.settle_touched(agenda, world);
        let mut deadline_ms = i64::MAX;
        if !agenda.fetchers.is_empty() {
            let inputs = FetchInputs { table: &self.table, throttles: &self.throttles, pacer: &self.pacer };
            let mut fetchers = take_distinct(&mut agenda.fetchers);
            for id in fetchers.drain(..) {
                let due_ms = self.fetchers.poll_one(id, inputs, world, &mut agenda.outcomes);
                due_ms.map_or_else(
                    || self.notices.push(Notice::FetcherHasNews),
                    |due_ms| deadline_ms = deadline_ms.min(due_ms),
                );
            }
            reuse(&mut agenda.fetchers, fetchers);
        }
        if self.fetch_deadline() <= world.now.mono_ms {
            self.planner().expire_fetches(agenda, world);
        }
        deadline_ms
    }

    /// The earliest timer that a produce request or the response to a fetch has set.
    #[inline]
    pub fn traffic_deadline(&self) -> i64 {
        self.purgatory.next_produce_deadline().min(self.pacer.next_deadline())
    }

    fn settle_touched(&self, agenda: &mut Agenda, world: &World<'_>) {
        let mut touched = take_distinct(&mut agenda.touched);
        for key in touched.drain(..) {
            agenda.outcomes.push(Outcome::PartitionAdvanced(key));
            let replica = self.table.get(key);
            if replica.as_ref().is_some_and(|replica| replica.needs_flush_schedule()) {
                self.notices.push(Notice::FlushWanted(key));
            }
            let partition = replica.as_ref().map(|replica| &replica.partition).ok_or_else(|| self.table.absence(key));
            self.purgatory.settle_produces(key, partition, self.handovers.is_checking(key), &mut agenda.outcomes);
            drop(replica);
            if self.purgatory.has_waiting_deletes(key) {
                self.purgatory.settle_deletes(key, self.low_watermark(key, world), &mut agenda.outcomes);
            }
            self.sessions.touch(key, &mut agenda.wakeups);
        }
        reuse(&mut agenda.touched, touched);
        let mut fetches = take_distinct(&mut agenda.wakeups.fetches);
        fetches.drain(..).for_each(|id| self.planner().recheck_fetch(id, agenda, world));
        reuse(&mut agenda.wakeups.fetches, fetches);
    }

    /// Checks the requests that wait for the partitions which a pause or the agenda has changed. Returns whether there were any.
    pub(super) fn settle_in_pause(&mut self, agenda: &mut Agenda, world: &World<'_>) -> bool {
        for key in self.purgatory.take_touched() {
            self.upkeep.note_growth(key, &mut self.table, world.now);
            self.dirs.record_log_end(key, self.table.get(key).as_deref());
            // A flush, a new `flush.messages` and a move to another directory can each end a follower's wait.
            let fetcher = self.table.partition(key).and_then(|partition| self.fetchers.waiting_for(&partition));
            fetcher.into_iter().for_each(|id| self.fetchers.on_ackable(id, key));
            agenda.touch(key);
        }
        // A full turn polls all fetchers.
        agenda.fetchers.clear();
        if !agenda.has_work() {
            return false;
        }
        self.settle_touched(agenda, world);
        self.outcomes.append(&mut agenda.outcomes);
        true
    }

    pub(super) fn expire_waits(&mut self, agenda: &mut Agenda, world: &World<'_>) {
        self.purgatory.expire_produces(world.now, &mut self.outcomes);
        self.purgatory.expire_deletes(world.now, &mut self.outcomes);
        self.planner().expire_fetches(agenda, world);
        self.outcomes.append(&mut agenda.outcomes);
        self.check_cold_fetches(world);
        self.reads.retry(&self.table, world, &mut self.outcomes);
    }

    /// Describes a request, a follower or a flush that waits although its condition is met. Call it after a turn.
    pub fn lost_wakeup(&self, world: &World<'_>) -> Option<String> {
        let mut overlooked = None;
        self.purgatory
            .fetches()
            .for_each_warm(|wait| overlooked = overlooked.or(self.planner().overlooked_partition(wait, world)));
        self.table.values().filter(|_| self.service.is_published()).find_map(|replica| {
            let partition = &replica.partition;
            let what = match partition.key {
                key if overlooked == Some(key) => "a fetch",
                key if !self.handovers.is_checking(key) && self.purgatory.has_overdue_produce(partition) => {
                    "a produce request"
                }
                _ if self.fetchers.has_overlooked(partition) => "the follower",
                _ if self.upkeep.has_overlooked_flush(&replica) => "a flush",
                _ => return None,
            };
            Some(format!("{what} waits for {}-{}, which is ready", partition.topic, partition.key.partition))
        })
    }

    /// Takes the connection's waiting fetches, to be answered with the data available now.
    pub fn take_fetches_of(&mut self, conn: ConnId) -> Vec<FetchWait> {
        let waiting = self.purgatory.fetches_mut().of_connection(conn);
        waiting.into_iter().filter_map(|id| self.take_fetch(id)).collect()
    }

    /// Takes the waiting fetch of a session that its client is closing from another connection.
    pub fn take_fetch_in(&self, session: SessionId, world: &World<'_>) -> Option<FetchWait> {
        self.take_fetch(self.sessions.waiting_in(session, world)?)
    }

    /// A fetch that waits for a disk read stays, because the read completes soon.
    fn take_fetch(&self, id: u64) -> Option<FetchWait> {
        self.purgatory.fetches().take(id).inspect(|wait| self.planner().end_wait(id, wait))
    }

    /// Removes a fetch, and cancels its reads that have not begun.
    pub(super) fn drop_fetch(&mut self, id: u64) -> Option<FetchWait> {
        self.cancel_reads(ReadOwner::Fetch(id));
        self.purgatory.fetches().remove(id).inspect(|wait| self.sessions.unwatch(id, &wait.source))
    }

    /// Ends all waiting requests, because this broker no longer leads any partition.
    pub(super) fn fail_waits(&mut self) {
        self.handovers.end_leader_checks(&mut self.purgatory, &mut self.outcomes);
        for key in self.table.keys() {
            self.purgatory.fail_produces(*key, &mut self.outcomes);
        }
        self.purgatory.fail_deletes(&mut self.outcomes);
        for id in self.purgatory.fetches_mut().all() {
            let wait = self.drop_fetch(id);
            self.outcomes.extend(wait.map(|wait| Outcome::Fetch(wait.into())));
        }
    }

    /// Returns the requests that it has dropped from this and other closed connections, apart from fetches.
    pub fn forget_connection(&mut self, conn: ConnId, is_open: impl Fn(ConnId) -> bool) -> Vec<ReplyTo> {
        for id in self.purgatory.fetches_mut().of_connection(conn) {
            self.drop_fetch(id);
        }
        self.cancel_reads(ReadOwner::Connection(conn));
        self.purgatory.sweep(|reply| reply.to.conn().is_some_and(|conn| !is_open(conn)))
    }

    /// Returns the smallest log start offset among the partition's replicas on active brokers.
    pub fn low_watermark(&self, key: PartitionKey, world: &World<'_>) -> Result<Offset, ErrorCode> {
        let partition = self.get(key).filter(|_| self.service.is_published());
        let low = partition.and_then(|p| p.low_watermark(|id| world.image.is_active_broker(id)));
        low.ok_or(ErrorCode::NotLeaderOrFollower)
    }

    pub fn wait_for_deleted(&mut self, wait: DeleteWait, waiting: &[AwaitedOffset], deadline_ms: i64) {
        self.purgatory.wait_for_deleted(wait, waiting, deadline_ms);
    }

    /// Lets a fetch wait until workers have read its records.
    pub(super) fn load_fetch(&mut self, wait: FetchWait, mut reads: ReadQueries, world: &World<'_>) {
        // An earlier notice may have taken a replica offline.
        reads.retain(|(key, _)| self.table.contains(*key));
        if reads.is_empty() {
            return self.outcomes.push(Outcome::Fetch(wait.into()));
        }
        let client = wait.requester.as_ref().map(Requester::client_key);
        let check_ms = match reads.iter().any(|(_, query)| matches!(query, ReadQuery::Remote(_))) {
            true => self.reads.remote_wait_end_ms(world),
            false => world.now.mono_ms + STALLED_READ_MS,
        };
        let (id, _) = self.planner().park(wait, 0, Some(check_ms));
        self.reads.read_for_fetch(id, reads, client, &self.table, world, &mut self.outcomes);
    }

    /// The workers of one directory have read the records of a waiting fetch.
    pub(super) fn on_fetch_loaded(&mut self, id: u64, results: ReadResults, is_last: bool, world: &World<'_>) {
        let Some(wait) = self.purgatory.fetches_mut().get_mut(id) else { return };
        wait.loaded.extend(results.into_iter().filter_map(|(key, result)| match result {
            Ok(ReadAnswer::Records(records)) => Some((key, Ok(records))),
            Ok(_) => None,
            Err(code) => Some((key, Err(code))),
        }));
        wait.count_loaded(world);
        if !is_last {
            if wait.blocks_own_reads(world) {
                let wait = self.drop_fetch(id);
                self.outcomes.extend(wait.map(|wait| Outcome::Fetch(wait.into())));
            }
            return;
        }
        match self.planner().resume_fetch(id, world) {
            Some(LoadedFetch::Ready(fetch)) => self.outcomes.push(Outcome::Fetch(fetch)),
            Some(LoadedFetch::Reread(wait, reads)) => self.load_fetch(wait, reads, world),
            None => {}
        }
    }

    fn check_cold_fetches(&mut self, world: &World<'_>) {
        while let Some((id, wait)) = self.purgatory.fetches_mut().take_cold(world.now, world.now.mono_ms + RECHECK_MS) {
            let Some(fetch) = self.planner().check_cold_fetch(id, wait, world) else { continue };
            self.cancel_reads(ReadOwner::Fetch(id));
            self.outcomes.push(Outcome::Fetch(fetch));
        }
    }
}

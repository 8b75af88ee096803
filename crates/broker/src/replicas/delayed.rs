//! Connects the purgatory to the partitions: each turn checks the requests whose partitions have changed or whose time is up.

use protocol::PartitionKey;
use protocol::error::ErrorCode;
use replication::SessionId;

use super::{AwaitedOffset, DeleteWait, FetchWait, Outcome, ReadOwner, Replicas, World};
use crate::effect::ConnId;

impl Replicas {
    /// Checks the requests that wait for the partitions that changed in this turn. Each fetch is checked once.
    pub(super) fn settle_touched(&mut self, world: &World<'_>) -> bool {
        let Some(mut touched) = self.purgatory.take_touched() else { return false };
        let mut fetches = Vec::new();
        for key in touched.drain(..) {
            let mut replica = self.table.get_mut(key);
            if let Some(replica) = &mut replica {
                self.flushes.note_growth(replica, world.now);
            }
            self.dirs.record_log_end(key, replica.as_deref());
            self.outcomes.push(Outcome::PartitionAdvanced(key));
            self.purgatory.settle_produces(key, &self.table, || self.handovers.is_checking(key), &mut self.outcomes);
            if self.purgatory.has_waiting_deletes(key) {
                self.purgatory.settle_deletes(key, self.low_watermark(key, world), &mut self.outcomes);
            }
            fetches.extend(
                self.sessions.touch(key).iter().filter_map(|session| self.purgatory.fetches().of_session(*session)),
            );
            self.purgatory.fetches().touch(key, &mut fetches);
        }
        self.purgatory.reuse_touched(touched);
        fetches.sort_unstable();
        fetches.dedup();
        for id in fetches {
            self.recheck_fetch(id, world);
        }
        true
    }

    pub(super) fn expire_waits(&mut self, world: &World<'_>) {
        if self.purgatory.next_deadline() > world.now.mono_ms {
            return;
        }
        self.purgatory.expire_produces(world.now, &mut self.outcomes);
        self.purgatory.expire_deletes(world.now, &mut self.outcomes);
        for id in self.purgatory.fetches().due(world.now) {
            self.on_fetch_due(id, world);
        }
    }

    /// Takes the connection's waiting fetches, to be answered with the data available now.
    pub fn take_fetches_of(&mut self, conn: ConnId) -> Vec<FetchWait> {
        let waiting = self.purgatory.fetches().of_connection(conn);
        waiting.into_iter().filter_map(|id| self.purgatory.fetches().remove_unless_cold(id)).collect()
    }

    /// Takes the waiting fetch of a session that its client is closing from another connection.
    pub fn take_fetch_in(&mut self, session: SessionId) -> Option<FetchWait> {
        self.purgatory.fetches().of_session(session).and_then(|id| self.purgatory.fetches().remove_unless_cold(id))
    }

    /// Removes a fetch, and cancels its reads that have not begun.
    pub(super) fn drop_fetch(&mut self, id: u64) -> Option<FetchWait> {
        self.cancel_reads(ReadOwner::Fetch(id));
        self.purgatory.fetches().remove(id)
    }

    /// Ends all waiting requests, because this broker no longer leads any partition.
    pub(super) fn fail_waits(&mut self) {
        self.handovers.end_leader_checks(&mut self.purgatory, &mut self.outcomes);
        for key in self.table.keys() {
            self.purgatory.fail_produces(*key, &mut self.outcomes);
        }
        self.purgatory.fail_deletes(&mut self.outcomes);
        for id in self.purgatory.fetches().all() {
            let wait = self.drop_fetch(id);
            self.outcomes.extend(wait.map(|wait| Outcome::Fetch(wait.into())));
        }
    }

    pub fn forget_connection(&mut self, conn: ConnId) {
        for id in self.purgatory.fetches().of_connection(conn) {
            self.drop_fetch(id);
        }
        self.cancel_reads(ReadOwner::Connection(conn));
    }

    /// Returns the smallest log start offset among the partition's replicas on active brokers.
    pub fn low_watermark(&self, key: PartitionKey, world: &World<'_>) -> Result<i64, ErrorCode> {
        let partition = self.get(key).filter(|_| self.is_published);
        let low = partition.and_then(|p| p.low_watermark(|id| world.image.is_active_broker(id)));
        low.ok_or(ErrorCode::NotLeaderOrFollower)
    }

    pub fn wait_for_deleted(&mut self, wait: DeleteWait, waiting: &[AwaitedOffset], deadline_ms: i64) {
        self.purgatory.wait_for_deleted(wait, waiting, deadline_ms);
    }
}

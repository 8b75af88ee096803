//! Checks a waiting fetch again when one of its partitions changes or its time is up.
//!
//! One append can wake thousands of fetches with thousands of partitions each. A thread therefore checks consumers' fetches at a
//! limited rate, and postpones the others. Their clients get equal shares of that rate. A follower's fetch is never postponed.

use replication::FetchSession;

use super::fetch_plan::FetchPlanner;
use crate::rate_limit::RateLimit;
use crate::replicas::{Agenda, FetchWait, Outcome, World};

/// A thread checks this many partitions in a millisecond, which is more than it can answer.
const PARTITIONS_PER_MS: i64 = 1_000;
/// It may use the allowance of this time at once.
const BURST_MS: i64 = 4;
/// A check counts as this many partitions more.
const FETCH_PARTITIONS: usize = 4;

/// The rate limit of one thread.
pub(in crate::replicas) type CheckRate = RateLimit<PARTITIONS_PER_MS, BURST_MS>;

impl FetchPlanner<'_> {
    /// A partition of a waiting fetch has changed.
    pub fn recheck_fetch(&self, id: u64, agenda: &mut Agenda, world: &World<'_>) {
        if let Some(wait) = self.purgatory.fetches().take_woken(id) {
            self.check_or_postpone(id, wait, agenda, world);
        }
    }

    /// Answers the fetches that have waited for records until their deadline, and checks postponed ones.
    #[inline]
    pub fn expire_fetches(&self, agenda: &mut Agenda, world: &World<'_>) {
        let fetches = self.purgatory.fetches();
        while fetches.next_deadline() <= world.now.mono_ms
            && let Some((id, wait)) = fetches.take_due(world.now)
        {
            self.check_or_postpone(id, wait, agenda, world);
        }
        while fetches.resume_ms().is_some_and(|at_ms| at_ms <= world.now.mono_ms) {
            if let Some(until_ms) = agenda.check_rate.busy_until_ms(world.now.mono_ms) {
                return fetches.resume_at(until_ms);
            }
            let Some((id, wait)) = fetches.take_postponed() else { return };
            self.check(id, wait, agenda, world);
        }
    }

    #[inline]
    fn check_or_postpone(&self, id: u64, wait: FetchWait, agenda: &mut Agenda, world: &World<'_>) {
        let fetches = self.purgatory.fetches();
        match (&wait.requester, fetches.resume_ms().or(agenda.check_rate.busy_until_ms(world.now.mono_ms))) {
            (Some(requester), Some(resume_ms)) => {
                let (client, partitions) = (requester.client_key(), wait.source.inspect(FetchSession::ready_len));
                fetches.postpone(id, wait, client, partitions.unwrap_or(0) + FETCH_PARTITIONS, resume_ms);
            }
            _ => self.check(id, wait, agenda, world),
        }
    }

    fn check(&self, id: u64, wait: FetchWait, agenda: &mut Agenda, world: &World<'_>) {
        let plan = self.plan_fetch(&wait, world);
        if wait.requester.is_some() {
            agenda.check_rate.count(plan.partitions.len() + FETCH_PARTITIONS, world.now.mono_ms);
        }
        if wait.deadline_ms <= world.now.mono_ms || self.has_enough(&wait, &plan) {
            self.end_wait(id, &wait);
            agenda.outcomes.extend(self.load_or_answer(wait, plan, world).map(Outcome::Fetch));
        } else if self.purgatory.fetches().put_back(id, wait) && !self.planted.ignore_changes_during_check.is_on() {
            agenda.wakeups.fetches.push(id);
        }
    }
}

//! Keeps a thread's incomplete frames and unsent responses within the node's memory budget. A connection that needs memory for
//! a frame waits for it. If that lasts, or if responses pile up, the connections that hold the most and move the least are closed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker::{ClientKey, Limit, MemoryBudget};
use metadata::config::NodeConfig;
use mio::Token;

use super::{Channels, queue};
use crate::channel::{Channel, Purpose};
use crate::clock;
use crate::frame::Shortage;
use crate::shared::NodeLock;

/// Only one thread at a time lets a frame that lacks more than this exceed the budget.
const HUGE_BYTES: usize = 16 << 20;
/// Once a connection has waited this long for memory, the slow ones that hold it are closed.
const STARVED_MS: i64 = 1_000;
/// A connection is slow if it has neither finished a frame nor received a MiB for this long.
const SLOW_MS: i64 = 2_000;
const SURVEY_INTERVAL_MS: i64 = 20;
/// A client has stopped reading if its socket has taken nothing for this long.
const STALLED_MS: i64 = 1_000;

/// The connections that lack memory for their frames.
#[derive(Default)]
pub(super) struct Starvation {
    /// Each connection with what it lacks and the time since which it waits.
    pub waiting: BTreeMap<Token, (Shortage, i64)>,
    /// The one frame that may exceed the budget, so that at least one connection makes progress.
    pub over_budget: Option<Token>,
    /// A frame of another client that uses the reserve meanwhile, so that a slow sender of the first one does not stop all others.
    overtaking: Option<Token>,
    /// This is set while the frame over the budget is a huge one.
    huge_frame: Option<Arc<()>>,
    /// The memory that each client held at the last survey, with the reserve that it has got since.
    by_client: BTreeMap<ClientKey, usize>,
    next_survey_ms: i64,
}

impl Starvation {
    fn survey<'a>(&mut self, channels: impl Iterator<Item = &'a Channel>, now_ms: i64) {
        if now_ms >= self.next_survey_ms {
            self.next_survey_ms = now_ms + SURVEY_INTERVAL_MS;
            self.by_client.clear();
            for channel in channels.filter(|channel| channel.reader.memory() > 0) {
                // A frame with the reserve counts in full.
                let bytes = if channel.has_reserve { channel.reader.announced() } else { 0 };
                *self.by_client.entry(channel.client).or_default() += bytes.max(channel.reader.memory());
            }
        }
    }

    pub fn has_exception(&self, token: Token) -> bool {
        [self.over_budget, self.overtaking].contains(&Some(token))
    }

    pub fn end_exception(&mut self, token: Token) {
        self.overtaking.take_if(|overtaking| *overtaking == token);
        if self.over_budget == Some(token) {
            (self.over_budget, self.huge_frame) = (None, None);
        }
    }
}

/// The memory that the incomplete frames of all threads may hold.
pub fn receive_bytes_max(config: &NodeConfig) -> usize {
    let most = usize::try_from(config.queued_max_request_bytes).ok().filter(|&bytes| bytes > 0);
    most.unwrap_or(MemoryBudget::of(config).frames())
}

impl Channels {
    /// Queues the connections for which memory has been freed, and those of clients that hold at most an eighth of it. One frame
    /// may continue without memory: the one that lacks the least, of the client that holds the least.
    pub(super) fn resume_starved(&mut self, node: &NodeLock) {
        let Channels { starvation, budget, ready, all, .. } = self;
        if starvation.over_budget.is_none() && starvation.waiting.is_empty() {
            return budget.exempt(0);
        }
        let now_ms = clock::mono_ms();
        starvation.survey(all.values(), now_ms);
        let held = |token: &Token| all.get(token).and_then(|channel| starvation.by_client.get(&channel.client));
        if starvation.over_budget.is_none()
            && let Some((token, (shortage, _))) =
                starvation.waiting.iter().min_by_key(|(token, (lack, _))| (held(token), lack.missing))
        {
            let is_huge = shortage.missing > HUGE_BYTES;
            starvation.huge_frame = is_huge.then(|| node.shared_ref().take_huge_frame()).flatten();
            starvation.over_budget = (!is_huge || starvation.huge_frame.is_some()).then_some(*token);
        }
        let over_budget = starvation.over_budget;
        budget.exempt(over_budget.and_then(|token| all.get(&token)).map_or(0, |channel| channel.reader.memory()));
        let first_client = over_budget.and_then(|token| all.get(&token)).map(|channel| channel.client);
        starvation.waiting.retain(|token, (shortage, since_ms)| {
            let Some(channel) = all.get_mut(token) else { return false };
            let held = starvation.by_client.entry(channel.client).or_default();
            if !channel.has_reserve && *held + shortage.missing <= budget.limit() / 8 {
                (channel.has_reserve, *held) = (true, *held + shortage.missing);
            }
            let may_overtake = now_ms - *since_ms >= STARVED_MS && first_client != Some(channel.client);
            if may_overtake && starvation.overtaking.is_none() && shortage.missing <= budget.limit() / 2 {
                (channel.has_reserve, starvation.overtaking) = (true, Some(*token));
            }
            let goes_on = over_budget == Some(*token) || budget.allows(shortage, channel.reserve());
            if goes_on {
                channel.progress = (now_ms, 0);
                queue(ready, *token, channel);
            }
            !goes_on
        });
    }

    /// Returns the slow connections that have to give up their frames, because others have waited for memory.
    pub fn evict_slow_senders(&mut self, node: &mut NodeLock, now_ms: i64) -> Vec<Token> {
        let limit = receive_bytes_max(node.config());
        self.budget.set_limit(limit / node.shared_ref().threads());
        if self.starvation.waiting.values().all(|(_, since_ms)| now_ms - since_ms < STARVED_MS) {
            return Vec::new();
        }
        let is_slow = |token: &Token, channel: &Channel| {
            now_ms - channel.progress.0 >= SLOW_MS && !self.starvation.waiting.contains_key(token)
        };
        let surplus = self.surplus_frames(now_ms).unwrap_or_default();
        let is_due = |token: &Token, channel: &Channel| is_slow(token, channel) || surplus.contains(token);
        let slow = self.all.iter().filter(|(token, channel)| channel.reader.memory() > 0 && is_due(token, channel));
        let slow = slow.map(|(token, channel)| (*token, channel, channel.reader.memory()));
        let bytes = if surplus.is_empty() { self.budget.used() / 2 } else { usize::MAX };
        evict(slow.collect(), bytes, Limit::Frames(limit), node)
    }

    /// Returns the frames of the client that holds the most, if one that holds less than half as much has waited for [`SLOW_MS`].
    /// It keeps one, so that equal clients cannot stop each other: the frame that may exceed the budget, or else its largest.
    fn surplus_frames(&self, now_ms: i64) -> Option<BTreeSet<Token>> {
        let Starvation { by_client, waiting, over_budget, .. } = &self.starvation;
        let (largest, most) = by_client.iter().max_by_key(|(_, bytes)| **bytes)?;
        let starved = waiting.iter().filter(|(_, (_, since_ms))| now_ms - since_ms >= SLOW_MS);
        let mut held = starved.filter_map(|(token, _)| by_client.get(&self.all.get(token)?.client));
        held.find(|bytes| **bytes < most / 2)?;
        let frames =
            || self.all.iter().filter(|(_, channel)| channel.client == *largest && channel.reader.memory() > 0);
        let (kept, _) =
            frames().max_by_key(|(token, channel)| (*over_budget == Some(**token), channel.reader.memory()))?;
        Some(frames().map(|(token, _)| *token).filter(|token| token != kept).collect())
    }

    /// Returns the connections that have to give up their unsent responses. A thread's largest response is always sent while its
    /// client reads.
    #[inline]
    pub fn evict_slow_readers(&mut self, thread: usize, node: &mut NodeLock) -> Vec<Token> {
        if self.unsent_bytes == self.reported_unsent_bytes && self.unsent_bytes == 0 {
            return Vec::new();
        }
        self.reported_unsent_bytes = self.unsent_bytes;
        let total = node.shared().set_unsent_bytes(thread, self.unsent_bytes);
        let limit = MemoryBudget::of(node.config()).responses();
        if total <= limit || self.unsent_bytes <= limit / node.shared_ref().threads() {
            return Vec::new();
        }
        let blocked = self.all.iter().filter(|(_, channel)| channel.write_blocked && channel.output.memory() > 0);
        let now_ms = clock::mono_ms();
        let (mut stalled, mut reading): (Vec<_>, Vec<_>) = blocked
            .map(|(token, channel)| (*token, channel, channel.output.memory()))
            .partition(|(_, channel, _)| now_ms - channel.last_written_ms >= STALLED_MS);
        stalled.retain(|(_, channel, _)| !channel.is_from_node);
        if stalled.is_empty() {
            let largest = (0..reading.len()).max_by_key(|at| reading[*at].2);
            let excess = total.saturating_sub(limit + largest.map_or(0, |at| reading.swap_remove(at).2));
            return evict(reading, excess, Limit::Responses(limit), node);
        }
        evict(stalled, total - limit, Limit::Responses(limit), node)
    }
}

/// Selects the largest of the clients' connections until they hold `bytes`, and reports them.
fn evict(
    mut holders: Vec<(Token, &Channel, usize)>,
    mut bytes: usize,
    limit: Limit,
    node: &mut NodeLock,
) -> Vec<Token> {
    holders.sort_unstable_by_key(|(token, _, held)| (Reverse(*held), *token));
    let mut evicted = Vec::new();
    for (token, channel, held) in holders {
        if let (Purpose::Conn { id, .. }, false, 1..) = (channel.purpose, channel.is_from_node, bytes) {
            node.evicted(id, limit, clock::now());
            bytes = bytes.saturating_sub(held);
            evicted.push(token);
        }
    }
    evicted
}

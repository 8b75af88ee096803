//! Shares the node's time among the requests that are not prompt. They all pause after each slice of time, and the client that
//! has used most of the slice waits longer than the others.

use std::collections::BTreeMap;

use protocol::api::ApiKey;

use crate::client_key::ClientKey;

/// After this much time on requests that are not prompt, they pause for [`PAUSE_MS`].
const SLICE_NANOS: u64 = 4_000_000;
const PAUSE_MS: i64 = 2;
/// A request takes this long to rewrite a transaction with about a thousand partitions. Its markers take 50 times as long.
const LARGE_TRANSACTION_NANOS: u64 = 250_000;
/// A longer time says more about the machine than about the request.
const COUNTED_MS_MAX: i64 = 500;
/// No turn lies further in the future, however many clients send long requests. A past turn is forgotten after as long.
const LEAD_MS_MAX: i64 = 1_000;

#[derive(Default)]
pub(super) struct Turns {
    /// The time of each client since the last pause.
    slice: BTreeMap<ClientKey, u64>,
    paused_until_ms: i64,
    /// The time from which each of the recently busy clients may send again.
    turns: BTreeMap<ClientKey, i64>,
    /// The latest of the turns. It is never before the end of the pause.
    last_turn_ms: i64,
    /// Until these times, a client's prompt requests of one API take turns too, because one of them was long.
    demotions: BTreeMap<(ClientKey, ApiKey), i64>,
    follow_up: Option<FollowUp>,
}

/// The work that follows the request which has started a pause: the node's turn encodes its response, and the driver sends it. Nobody
/// measures that work, so the pause and the client's wait are prolonged by the time until the next event.
struct FollowUp {
    client: ClientKey,
    since_ms: i64,
    has_turn_run: bool,
}

impl Turns {
    /// Whether no client has to wait.
    #[inline]
    pub fn is_idle(&self, now_ms: i64) -> bool {
        now_ms >= self.last_turn_ms && self.follow_up.is_none()
    }

    /// The driver must not sleep during a follow-up, or its sleep would count as work.
    pub fn next_deadline(&self) -> i64 {
        if self.follow_up.is_some() { i64::MIN } else { i64::MAX }
    }

    /// Call this at the start of each full turn of the node.
    pub fn on_node_turn(&mut self, now_ms: i64) {
        self.end_follow_up(now_ms);
        self.follow_up.iter_mut().for_each(|work| work.has_turn_run = true);
    }

    /// Call this before a request is admitted.
    pub fn end_follow_up(&mut self, now_ms: i64) {
        let Some(FollowUp { client, since_ms, .. }) = self.follow_up.take_if(|work| work.has_turn_run) else { return };
        let took_ms = (now_ms - since_ms).clamp(0, COUNTED_MS_MAX);
        self.paused_until_ms += took_ms;
        let own_ms = self.turns.entry(client).or_default();
        *own_ms += took_ms;
        self.last_turn_ms = self.last_turn_ms.max(*own_ms).max(self.paused_until_ms);
    }

    /// Returns 0 for a client that has not been busy lately.
    pub fn turn_ms(&self, client: ClientKey) -> i64 {
        self.turns.get(&client).copied().unwrap_or(0)
    }

    /// The time before which the client's requests wait.
    pub fn wait_until_ms(&self, client: ClientKey) -> i64 {
        self.paused_until_ms.max(self.turn_ms(client))
    }

    pub fn is_demoted(&self, client: ClientKey, key: ApiKey, now_ms: i64) -> bool {
        self.demotions.get(&(client, key)).is_some_and(|until_ms| now_ms < *until_ms)
    }

    /// Returns whether a prompt request was long, and must be counted. A small request can assign a large group, or end a large transaction.
    pub fn demote_if_long(&mut self, client: ClientKey, key: ApiKey, nanos: u64, now_ms: i64) -> bool {
        let is_long = match key {
            ApiKey::ConsumerGroupHeartbeat | ApiKey::ShareGroupHeartbeat | ApiKey::StreamsGroupHeartbeat => {
                nanos >= SLICE_NANOS
            }
            ApiKey::EndTxn | ApiKey::AddOffsetsToTxn => nanos >= LARGE_TRANSACTION_NANOS,
            _ => false,
        };
        if is_long {
            self.demotions.retain(|_, until_ms| now_ms < *until_ms);
            self.demotions.insert((client, key), now_ms + (nanos / 1_000_000) as i64 + 2 * LEAD_MS_MAX);
        }
        is_long
    }

    /// Counts a request that began at `now_ms`, and returns whether it was a long one.
    pub fn count(&mut self, client: ClientKey, nanos: u64, now_ms: i64) -> bool {
        *self.slice.entry(client).or_default() += nanos;
        if self.slice.values().sum::<u64>() < SLICE_NANOS {
            return false;
        }
        let busiest = std::mem::take(&mut self.slice).into_iter().max_by_key(|(_, nanos)| *nanos);
        let (took_ms, is_long) = (((nanos / 1_000_000) as i64).min(COUNTED_MS_MAX), nanos >= SLICE_NANOS);
        let ended_ms = now_ms + (nanos / 1_000_000) as i64;
        self.paused_until_ms = ended_ms + PAUSE_MS;
        // Long requests queue behind each other, and together get half of the time.
        let turn_ms = match is_long {
            true => ((self.last_turn_ms + took_ms).max(ended_ms) + took_ms + PAUSE_MS).min(ended_ms + LEAD_MS_MAX),
            false => self.paused_until_ms + 1,
        };
        self.last_turn_ms = self.last_turn_ms.max(turn_ms);
        self.turns.retain(|_, turn_ms| now_ms - *turn_ms < LEAD_MS_MAX);
        let client = busiest.map_or(client, |(busiest, _)| busiest);
        let own_ms = self.turns.entry(client).or_default();
        *own_ms = turn_ms.max(*own_ms);
        self.follow_up = Some(FollowUp { client, since_ms: ended_ms, has_turn_run: false });
        is_long
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crowd_cannot_push_turns_far_ahead() {
        let client = |number: i64| ClientKey::of(None, (number as u32).to_be_bytes().into());
        let mut turns = Turns::default();
        for number in 0..1_000 {
            turns.count(client(number), 100_000_000, number * 102);
        }
        turns.count(client(-1), 5_000_000, 102_000);
        (0..2).for_each(|_| turns.on_node_turn(102_005));
        assert!((102_500..=102_005 + LEAD_MS_MAX).contains(&turns.wait_until_ms(client(-1))));
        assert!(turns.turns.len() < 25 && turns.is_idle(102_005 + LEAD_MS_MAX));
    }

    #[test]
    fn the_work_after_a_request_does_not_use_up_the_pause() {
        let ([heavy, light], mut turns) =
            ([1, 2].map(|host| ClientKey::of(None, [127, 0, 0, host].into())), Turns::default());
        turns.count(heavy, 10_000_000, 1_000);
        turns.on_node_turn(1_010);
        assert!(!turns.is_idle(1_100) && turns.next_deadline() < 1_010);
        turns.end_follow_up(1_100);
        assert_eq!([heavy, light].map(|client| turns.wait_until_ms(client)), [1_112, 1_102]);
        assert!(turns.is_idle(1_112) && turns.next_deadline() == i64::MAX);
    }

    #[test]
    fn a_very_long_heartbeat_delays_the_next_one_beyond_its_end() {
        let (mut turns, client, key) = (Turns::default(), ClientKey::default(), ApiKey::ConsumerGroupHeartbeat);
        assert!(turns.demote_if_long(client, key, 3_000_000_000, 1_000) && turns.count(client, 3_000_000_000, 1_000));
        assert!(turns.wait_until_ms(client) > 4_500 && turns.is_demoted(client, key, 4_500));
    }
}

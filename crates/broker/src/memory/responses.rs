//! Counts each client's memory for responses, from the load of their records until a socket has taken them. As that memory grows, the
//! node first shrinks the client's fetch responses and then loads no more records for it. The driver closes connections last.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Holdings, Memory, Use};
use crate::client_key::ClientKey;

/// Most responses leave at once, so one up to this size counts only if its socket does not take it.
pub const UNCOUNTED_RESPONSE_BYTES: usize = 16 << 10;
/// A response may always have this many bytes of records.
const ROOM_BYTES_MIN: usize = 64 << 10;
/// A read that waits for its client's memory is tried again after this time.
pub(crate) const MEMORY_RETRY_MS: i64 = 10;

#[derive(Default)]
pub(super) struct Readers {
    ledger: Holdings,
    /// The ledger's clients, from the smallest up.
    by_size: BTreeSet<(usize, ClientKey)>,
}

#[derive(Clone, Copy)]
pub struct Responses<'a>(&'a Arc<Memory>);

impl Memory {
    #[inline]
    pub fn responses<'a>(self: &'a Arc<Self>) -> Responses<'a> {
        Responses(self)
    }
}

/// Bytes that count against a client until this is dropped.
#[derive(Default)]
pub struct Charge(Option<Box<ChargedBytes>>);

struct ChargedBytes {
    memory: Arc<Memory>,
    client: ClientKey,
    bytes: usize,
}

impl Drop for ChargedBytes {
    fn drop(&mut self) {
        self.memory.responses().change(self.client, self.bytes, 0);
    }
}

impl Charge {
    #[inline]
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |charged| charged.bytes)
    }

    pub fn set(&mut self, memory: &Arc<Memory>, client: ClientKey, bytes: usize) {
        match &mut self.0 {
            _ if bytes == 0 => self.0 = None,
            Some(charged) if charged.client == client => {
                memory.responses().change(client, std::mem::replace(&mut charged.bytes, bytes), bytes);
            }
            _ => {
                memory.responses().change(client, 0, bytes);
                self.0 = Some(Box::new(ChargedBytes { memory: memory.clone(), client, bytes }));
            }
        }
    }
}

impl Responses<'_> {
    #[inline]
    pub fn total(&self) -> usize {
        self.0.used(Use::Responses)
    }

    /// Reads into memory wait above this many bytes. Large batches can bring the responses to three times as much.
    pub fn share(&self) -> usize {
        (self.0.limit(Use::Responses) / 3).max(self.0.budget().buffer())
    }

    /// Whether the responses exceed their share.
    #[inline]
    pub fn are_too_many(&self) -> bool {
        self.total() > 0 && self.total() > self.share()
    }

    /// Counts a response from now on, unless it is small.
    #[inline]
    pub(crate) fn charge(&self, client: impl FnOnce() -> ClientKey, bytes: usize) -> Charge {
        let mut charge = Charge::default();
        if bytes > UNCOUNTED_RESPONSE_BYTES {
            charge.set(self.0, client(), bytes);
        }
        charge
    }

    pub fn held_by(&self, client: ClientKey) -> usize {
        self.0.readers.lock().ledger.held_by(client)
    }

    fn change(&self, client: ClientKey, old_bytes: usize, new_bytes: usize) {
        let Readers { ledger, by_size } = &mut *self.0.readers.lock();
        by_size.remove(&(ledger.held_by(client), client));
        ledger.add(client, new_bytes);
        ledger.remove(client, old_bytes);
        if let held @ 1.. = ledger.held_by(client) {
            by_size.insert((held, client));
        }
        self.0.set(Use::Responses, ledger.total());
    }

    /// The memory that counts against a client. Another client counts only as much as this one holds, or as 1/16 of the share if that is more.
    fn used_against(&self, client: impl FnOnce() -> ClientKey, share: usize) -> usize {
        if self.total() <= share / 16 {
            return self.total();
        }
        let Readers { ledger, by_size } = &*self.0.readers.lock();
        let level = ledger.held_by(client()).max(share / 16);
        ledger.total()
            - by_size
                .iter()
                .rev()
                .map_while(|(held, _)| held.checked_sub(level).filter(|over| *over > 0))
                .sum::<usize>()
    }

    /// The bytes of records that the client's next response should not exceed.
    #[inline]
    pub(crate) fn room(&self, client: impl FnOnce() -> ClientKey) -> u32 {
        if self.total() == 0 { u32::MAX } else { self.part_of_free(client, 4) }
    }

    /// Divides what the client has left of the first half of the share.
    pub(crate) fn part_of_free(&self, client: impl FnOnce() -> ClientKey, parts: usize) -> u32 {
        let share = self.share();
        let free = (share / 2).saturating_sub(self.used_against(client, share));
        u32::try_from((free / parts).max(ROOM_BYTES_MIN)).unwrap_or(u32::MAX)
    }

    /// A larger batch is counted before it is read.
    pub(crate) fn small_batch_bytes(&self) -> usize {
        self.share() / 16
    }

    /// Whether the client gets no more records in memory. Each load has a whole batch, so smaller ones would not suffice.
    pub(crate) fn is_used_up(&self, client: ClientKey, batch_bytes: usize) -> bool {
        if !self.are_too_many() || client.is_internal() {
            return false;
        }
        let share = self.share();
        let without_largest = || {
            let Readers { ledger, by_size } = &*self.0.readers.lock();
            ledger.total() - by_size.last().map_or(0, |(held, _)| *held)
        };
        // The first rule admits sixteen clients with one batch each, which is too much if the batches are large.
        self.used_against(|| client, share) > share
            || (batch_bytes > self.small_batch_bytes() && without_largest() > 2 * share)
    }

    /// Whether the client is among the largest ones while the share is exceeded. One that holds nothing never is.
    pub(crate) fn holds_too_much(&self, client: ClientKey) -> bool {
        self.are_too_many() && self.held_by(client) > self.fair_level(self.share())
    }

    /// Returns the most that each client may keep for all to fit into `limit`. The clients below it lose nothing.
    pub fn fair_level(&self, limit: usize) -> usize {
        let Readers { ledger, by_size } = &*self.0.readers.lock();
        let (mut rest, mut level) = (ledger.total(), limit);
        for (larger, (held, _)) in by_size.iter().rev().enumerate() {
            if rest + larger * held <= limit {
                break;
            }
            rest -= held;
            level = limit.saturating_sub(rest) / (larger + 1);
        }
        level
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(host: u8) -> ClientKey {
        ClientKey::of(None, [10, 0, 0, host].into())
    }

    #[test]
    fn one_client_stops_only_its_own_loads_and_a_few_huge_responses_stop_those_of_large_batches() {
        let memory = Arc::new(super::super::tests::smallest());
        let (mut charges, small) = (Vec::new(), 1 << 20);
        let are_stopped = [(1, 500), (2, 50), (3, 50)].map(|(host, mib)| {
            charges.push(memory.responses().charge(|| client(host), mib << 20));
            [(host, small), (9, 3 * small), (9, small)]
                .map(|(host, bytes)| memory.responses().is_used_up(client(host), bytes))
        });
        assert_eq!(are_stopped, [[true, false, false], [true, false, false], [true, true, false]]);
    }

    #[test]
    fn the_counts_and_the_fair_level_follow_random_charges() {
        let (memory, mut rng) = (Arc::new(super::super::tests::smallest()), fastrand::Rng::with_seed(1));
        let mut charges: [(u8, Charge); 20] = Default::default();
        for _ in 0..5_000 {
            let (host, charge) = &mut charges[rng.usize(..20)];
            *host = if rng.bool() { *host } else { rng.u8(..8) };
            let bytes_max = 1 << rng.u32(..12);
            charge.set(&memory, client(*host), rng.usize(..bytes_max));
            let held_by = |host| charges.iter().filter(|it| it.0 == host).map(|it| it.1.bytes()).sum::<usize>();
            let up_to = |level: usize| (0..8).map(|host| held_by(host).min(level)).sum::<usize>();
            assert!((0..8).all(|host| memory.responses().held_by(client(host)) == held_by(host)));
            assert_eq!(memory.responses().total(), up_to(usize::MAX));
            let limit = rng.usize(..4_000);
            let level = memory.responses().fair_level(limit);
            assert!(up_to(level) <= limit && (memory.responses().total() == up_to(level) || up_to(level + 1) > limit));
            assert_eq!(memory.responses().used_against(|| client(0), limit), up_to(held_by(0).max(limit / 16)));
        }
        drop(charges);
        assert!(memory.responses().total() == 0 && memory.readers.lock().by_size.is_empty());
    }
}

//! The memory of the large requests that wait for their responses.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use locks::Mutex;

use super::flow::Slot;
use crate::effect::ConnId;
use crate::limits::{CLIENT_REQUEST_BYTES_MAX, ClientKey, MemoryLedger};

/// The request of a closed connection may still be carried out. It counts until its response, or for this long.
const ORPHAN_MS: i64 = 30_000;
struct Charge {
    client: ClientKey,
    bytes: usize,
    /// The node drops the request when its connection closes.
    ends_with_connection: bool,
}

/// Invariant: `ledger` holds the sum of `by_request`.
#[derive(Default)]
struct Charges {
    ledger: MemoryLedger,
    by_request: BTreeMap<(ConnId, Slot), Charge>,
}

#[derive(Default)]
pub(super) struct RequestMemory {
    charges: Mutex<Charges>,
    /// The ledger's total. While it is 0, requests take no lock here.
    total: AtomicUsize,
    /// The requests of closed connections, with the time at which they stop counting. The next survey sets that time.
    orphans: VecDeque<(Option<i64>, (ConnId, Slot))>,
}

impl RequestMemory {
    pub fn total(&self) -> usize {
        self.total.load(Relaxed)
    }

    /// A client that holds little may exceed the limit. It may add one request of any size while the others, apart from the largest,
    /// hold half of the memory at most. The largest decides how long its requests wait, so it must not lock anybody out.
    pub fn allows(&self, client: ClientKey, bytes: usize, limit: usize) -> bool {
        let ledger = &self.charges.lock().ledger;
        let (held, others) = (ledger.held_by(client), || ledger.total() - ledger.largest());
        held < CLIENT_REQUEST_BYTES_MAX
            && (ledger.allows(client, bytes, limit)
                || (held <= limit / 32 && others() <= limit / 2)
                || (held + bytes <= limit / 32 && others() <= 2 * limit))
    }

    pub fn charge(&self, request: (ConnId, Slot), client: ClientKey, bytes: usize, ends_with_connection: bool) {
        let Charges { ledger, by_request } = &mut *self.charges.lock();
        by_request.entry(request).or_insert(Charge { client, bytes: 0, ends_with_connection }).bytes += bytes;
        ledger.add(client, bytes);
        self.total.store(ledger.total(), Relaxed);
    }

    #[inline]
    pub fn release(&self, request: (ConnId, Slot)) {
        if self.total() == 0 {
            return;
        }
        let Charges { ledger, by_request } = &mut *self.charges.lock();
        if let Some(charge) = by_request.remove(&request) {
            ledger.remove(charge.client, charge.bytes);
            self.total.store(ledger.total(), Relaxed);
        }
    }

    pub fn on_closed(&mut self, conn: ConnId) {
        let of_connection =
            self.charges.get_mut().by_request.range((conn, Slot::FIRST)..).take_while(|((of, _), _)| *of == conn);
        let requests: Vec<_> = of_connection.map(|(request, charge)| (*request, charge.ends_with_connection)).collect();
        for (request, has_ended) in requests {
            if has_ended { self.release(request) } else { self.orphans.push_back((None, request)) }
        }
    }

    pub fn expire_orphans(&mut self, now_ms: i64) {
        for (until_ms, _) in self.orphans.iter_mut().rev().take_while(|(until_ms, _)| until_ms.is_none()) {
            *until_ms = Some(now_ms + ORPHAN_MS);
        }
        while let Some((_, request)) = self.orphans.pop_front_if(|(until_ms, _)| *until_ms <= Some(now_ms)) {
            self.release(request);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_that_holds_everything_locks_out_no_other() {
        const LIMIT: usize = 128 << 20;
        let [heavy, second, third] = [1, 2, 3].map(|host| ClientKey::of(None, [10, 0, 0, host].into()));
        let memory = RequestMemory::default();
        memory.charge((ConnId(1), Slot::FIRST), heavy, LIMIT, true);
        memory.charge((ConnId(3), Slot::FIRST), second, 100 << 10, true);
        assert!(memory.allows(second, 100 << 20, LIMIT) && !memory.allows(heavy, 1 << 20, LIMIT));
        memory.charge((ConnId(2), Slot::FIRST), second, 100 << 20, true);
        assert!(!memory.allows(third, 100 << 20, LIMIT) && memory.allows(third, 1 << 20, LIMIT));
        memory.charge((ConnId(4), Slot::FIRST), second, 60 << 20, true);
        assert!(memory.allows(third, 1 << 20, LIMIT));
        assert!(!memory.allows(heavy, 1 << 20, 100 * LIMIT), "a large budget gives one client no more");
    }
}

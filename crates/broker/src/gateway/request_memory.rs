//! The memory of the large requests that wait for their responses.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use locks::Mutex;

use super::flow::Slot;
use crate::client_key::ClientKey;
use crate::effect::ConnId;
use crate::limits::CLIENT_REQUEST_BYTES_MAX;
use crate::memory::{Holdings, Memory, Use};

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
    ledger: Holdings,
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

    /// A client that holds little may add one request of any size while the others, apart from the largest, hold half of the ledger at
    /// most. The largest decides how long its requests wait, so it must not lock anybody out.
    pub fn allows(&self, client: ClientKey, bytes: usize, memory: &Memory) -> bool {
        let (ledger, limit) = (&self.charges.lock().ledger, memory.requests_limit());
        let held = ledger.held_by(client);
        held < CLIENT_REQUEST_BYTES_MAX
            && (bytes <= ledger.room(client, Use::Requests, memory)
                || (held <= limit / 32 && ledger.total() - ledger.largest() <= limit / 2))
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
    use crate::replicas::tests::config;

    #[test]
    fn one_client_that_holds_everything_locks_out_no_other() {
        let [small, large] =
            [0, 1u64 << 36].map(|bytes| Memory::new(&config(&format!("zwirn.memory.max.bytes={bytes}"))));
        let [heavy, second, third] = [1, 2, 3].map(|host| ClientKey::of(None, [10, 0, 0, host].into()));
        let memory = RequestMemory::default();
        memory.charge((ConnId(1), Slot::FIRST), heavy, 120 << 20, true);
        memory.charge((ConnId(3), Slot::FIRST), second, 100 << 10, true);
        assert!(memory.allows(second, 100 << 20, &small) && !memory.allows(heavy, 1 << 20, &small));
        memory.charge((ConnId(2), Slot::FIRST), second, 70 << 20, true);
        assert!(!memory.allows(third, 100 << 20, &small) && memory.allows(third, 1 << 20, &small));
        memory.charge((ConnId(4), Slot::FIRST), heavy, 8 << 20, true);
        assert!(!memory.allows(heavy, 1 << 20, &large), "a large budget gives one client no more");
    }
}

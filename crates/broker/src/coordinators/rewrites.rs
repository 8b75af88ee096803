//! Paces the additions to large transactions. Each one copies and writes all partitions of its transaction, however small its request
//! is, and leaders send it in a client's name, where the gateway cannot time it.
//!
//! DIFFERS: Kafka accepts additions to large transactions at any rate. Zwirn answers CONCURRENT_TRANSACTIONS, which clients and leaders
//! retry, once a client's additions rewrite 500 partitions in each millisecond.

use std::collections::BTreeMap;

use crate::limits::ClientKey;

/// An addition to a smaller transaction is not counted.
const LARGE_PARTITIONS: usize = 100;
/// This rate takes about a third of a slow core.
const PARTITIONS_PER_MS: i64 = 500;
const BURST_MS: i64 = 20;

/// The time at which each client has paid for its rewrites, in partitions since the clock's origin.
#[derive(Default)]
pub(super) struct RewritePace(BTreeMap<ClientKey, i64>);

impl RewritePace {
    /// Returns whether a transaction of `partitions` may grow now, and counts that.
    pub fn admit(&mut self, client: ClientKey, partitions: usize, now_ms: i64) -> bool {
        if partitions < LARGE_PARTITIONS {
            return true;
        }
        let now = now_ms * PARTITIONS_PER_MS;
        self.0.retain(|_, paid| *paid > now);
        let paid = self.0.entry(client).or_insert(now);
        let is_admitted = *paid <= now + BURST_MS * PARTITIONS_PER_MS;
        *paid += if is_admitted { partitions as i64 } else { 0 };
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_waits_for_its_own_rewrites_only() {
        let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [127, 0, 0, host].into()));
        let mut pace = RewritePace::default();
        assert_eq!((0..250).filter(|_| pace.admit(heavy, 10_000, 1_000)).count(), 2);
        assert!(pace.admit(light, 10_000, 1_000));
        assert_eq!([1_019, 1_020].map(|now_ms| pace.admit(heavy, 10_000, now_ms)), [false, true]);
    }
}

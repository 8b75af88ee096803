//! Paces the additions to large transactions. Each one copies and writes all partitions of its transaction, however small its request
//! is, and leaders send it in a client's name, where the gateway cannot time it.
//!
//! DIFFERS: Kafka accepts additions to large transactions at any rate. Zwirn answers CONCURRENT_TRANSACTIONS, which clients and leaders
//! retry, once a client's additions rewrite 500 partitions in each millisecond.

use std::collections::BTreeMap;

use crate::client_key::ClientKey;
use crate::rate_limit::RateLimit;

/// An addition to a smaller transaction is not counted.
const LARGE_PARTITIONS: usize = 100;
/// This rate takes about a third of a slow core.
const PARTITIONS_PER_MS: i64 = 500;
const BURST_MS: i64 = 20;

#[derive(Default)]
pub(super) struct RewritePace(BTreeMap<ClientKey, RateLimit<PARTITIONS_PER_MS, BURST_MS>>);

impl RewritePace {
    /// Returns whether a transaction of `partitions` may grow now, and counts that.
    pub fn admit(&mut self, client: ClientKey, partitions: usize, now_ms: i64) -> bool {
        if partitions < LARGE_PARTITIONS {
            return true;
        }
        self.0.retain(|_, rate| !rate.is_unused(now_ms));
        let rate = self.0.entry(client).or_default();
        let is_admitted = rate.busy_until_ms(now_ms).is_none();
        if is_admitted {
            rate.count(partitions, now_ms);
        }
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

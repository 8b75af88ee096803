//! A cache for the host names that this node connects to: running lookups, recent answers, and failed addresses.
//!
//! Names move, so every connection attempt causes a lookup and normally waits for it. A slow name server would make every
//! attempt time out before its answer arrives. In that case an attempt uses the previous answer, and the lookup renews it.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

/// A lookup that takes this long is slow: it uses up a good part of the quorum's request timeout.
const SLOW_MS: i64 = 250;
/// An answer is used for this long, which is the JVM's default `networkaddress.cache.ttl`.
const ANSWER_TTL_MS: i64 = 30_000;
/// The entry of a name is removed this long after its last use.
const UNUSED_MS: i64 = 600_000;

#[derive(Default)]
pub struct NameCache {
    names: HashMap<String, Entry>,
}

#[derive(Default)]
struct Entry {
    /// The start of the running lookup. A name has at most one.
    lookup_since_ms: Option<i64>,
    addresses: Vec<SocketAddr>,
    answered_ms: i64,
    was_slow: bool,
    /// Addresses whose last attempt did not complete, with the most recent failure last.
    failed: Vec<(IpAddr, u16)>,
    used_ms: i64,
}

impl Entry {
    fn has_slow_lookup(&self, now_ms: i64) -> bool {
        self.lookup_since_ms.is_some_and(|since_ms| now_ms - since_ms >= SLOW_MS)
    }
}

impl NameCache {
    /// Returns whether the caller has to start a lookup, which it need not if one is running.
    pub fn begin_lookup(&mut self, host: &str, now_ms: i64) -> bool {
        let entry = self.names.entry(host.to_owned()).or_default();
        entry.used_ms = now_ms;
        let is_idle = entry.lookup_since_ms.is_none();
        entry.lookup_since_ms.get_or_insert(now_ms);
        is_idle
    }

    /// `addresses` is empty if the lookup failed.
    pub fn end_lookup(&mut self, host: &str, addresses: Vec<SocketAddr>, now_ms: i64) {
        let Some(entry) = self.names.get_mut(host) else { return };
        entry.was_slow = entry.has_slow_lookup(now_ms);
        entry.lookup_since_ms = None;
        // A slow failure is a name server's timeout and says nothing about the name.
        if addresses.is_empty() && entry.was_slow {
            return;
        }
        entry.failed.retain(|(ip, _)| addresses.iter().any(|address| address.ip() == *ip));
        (entry.addresses, entry.answered_ms) = (addresses, now_ms);
    }

    /// Whether an attempt should use [`NameCache::addresses`] instead of waiting for the running lookup.
    pub fn should_skip_lookup(&self, host: &str, now_ms: i64) -> bool {
        let is_slow = self.names.get(host).is_some_and(|entry| entry.was_slow || entry.has_slow_lookup(now_ms));
        is_slow && !self.addresses(host, 0, now_ms).is_empty()
    }

    /// The addresses to try, in order. Failed addresses come last, so that successive attempts go through all of them.
    pub fn addresses(&self, host: &str, port: u16, now_ms: i64) -> Vec<SocketAddr> {
        let entry = self.names.get(host).filter(|entry| now_ms - entry.answered_ms < ANSWER_TTL_MS);
        let Some(entry) = entry else { return Vec::new() };
        let mut addresses = entry.addresses.clone();
        // The addresses keep their IPv6 scope.
        addresses.iter_mut().for_each(|address| address.set_port(port));
        addresses.sort_by_key(|address| entry.failed.iter().position(|failed| *failed == (address.ip(), port)));
        addresses
    }

    pub fn record_attempt(&mut self, host: &str, address: SocketAddr, has_succeeded: bool) {
        let Some(entry) = self.names.get_mut(host) else { return };
        let key = (address.ip(), address.port());
        entry.failed.retain(|failed| *failed != key);
        if !has_succeeded {
            entry.failed.push(key);
        }
    }

    pub fn remove_unused(&mut self, now_ms: i64) {
        self.names.retain(|_, entry| entry.lookup_since_ms.is_some() || now_ms - entry.used_ms < UNUSED_MS);
    }
}

//! Counts the page's connections, so that one visitor cannot take all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::memory::lock;

/// Invariant: no count is 0.
pub struct Slots<K> {
    counts: Arc<Mutex<BTreeMap<K, usize>>>,
    per_key_max: usize,
}

/// Dropping the slot frees it.
pub struct Slot<K: Ord> {
    counts: Arc<Mutex<BTreeMap<K, usize>>>,
    key: K,
}

impl<K: Ord + Clone> Slots<K> {
    pub fn new(per_key_max: usize) -> Slots<K> {
        Slots { counts: Arc::default(), per_key_max }
    }

    /// Returns `None` if the key has all its slots.
    pub fn take(&self, key: K) -> Option<Slot<K>> {
        let mut counts = lock(&self.counts);
        let count = counts.entry(key.clone()).or_default();
        (*count < self.per_key_max).then(|| {
            *count += 1;
            Slot { counts: self.counts.clone(), key }
        })
    }
}

impl<K: Ord> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut counts = lock(&self.counts);
        match counts.get_mut(&self.key) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(counts.remove(&self.key)),
        }
    }
}

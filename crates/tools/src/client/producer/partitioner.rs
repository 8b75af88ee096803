//! Chooses a record's partition: by the hash of its key, or with the sticky partitioner if it has no key.

use std::collections::BTreeMap;

/// Without keys, records stay with one partition until a batch's worth of bytes has gone there (KIP-794).
pub struct Partitioner {
    rng: fastrand::Rng,
    sticky_bytes: usize,
    current: BTreeMap<String, (i32, usize)>,
}

impl Partitioner {
    pub fn new(sticky_bytes: usize) -> Partitioner {
        Partitioner { rng: crate::random::rng(), sticky_bytes: sticky_bytes.max(1), current: BTreeMap::new() }
    }

    pub fn choose(&mut self, topic: &str, key: Option<&[u8]>, size: usize, count: i32) -> i32 {
        if let Some(key) = key {
            return (protocol::murmur2(key) & i32::MAX) % count.max(1);
        }
        let stale =
            self.current.get(topic).is_none_or(|(partition, bytes)| *bytes >= self.sticky_bytes || *partition >= count);
        if stale {
            let next = self.rng.i32(0..count.max(1));
            self.current.insert(topic.to_owned(), (next, 0));
        }
        let (partition, bytes) = self.current.get_mut(topic).expect("chosen above");
        *bytes += size;
        *partition
    }
}

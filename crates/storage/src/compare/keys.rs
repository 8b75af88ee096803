//! The last record of each key on each replica, for as many keys as fit into memory.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use protocol::Offset;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct LastRecord {
    pub offset: Offset,
    pub is_tombstone: bool,
}

/// Invariant: the maps have every key of `hashes` that was inserted. The range shrinks when they are full, and a further
/// pass over the logs covers the rest.
pub(super) struct KeyTable {
    hashes: RangeInclusive<u64>,
    /// The index is that of the replica.
    maps: Vec<BTreeMap<u64, LastRecord>>,
    entries_max: usize,
}

impl KeyTable {
    pub fn new(replicas: usize, entries_max: usize) -> KeyTable {
        KeyTable { hashes: 0..=u64::MAX, maps: vec![BTreeMap::new(); replicas], entries_max: entries_max.max(replicas) }
    }

    /// Empties the table for the keys that it has left out. Returns false if there are none.
    pub fn next_slice(&mut self) -> bool {
        self.maps.iter_mut().for_each(BTreeMap::clear);
        self.hashes.end().checked_add(1).map(|first| self.hashes = first..=u64::MAX).is_some()
    }

    pub fn is_first_slice(&self) -> bool {
        *self.hashes.start() == 0
    }

    pub fn get(&self, replica: usize, key: u64) -> Option<LastRecord> {
        self.maps[replica].get(&key).copied()
    }

    /// The key's last record on any replica.
    pub fn newest(&self, key: u64) -> Option<LastRecord> {
        self.maps.iter().filter_map(|map| map.get(&key).copied()).max_by_key(|record| record.offset)
    }

    /// Each key occurs once.
    pub fn keys(&self) -> impl Iterator<Item = u64> {
        self.maps.iter().enumerate().flat_map(move |(index, map)| {
            map.keys().copied().filter(move |key| self.maps[..index].iter().all(|map| !map.contains_key(key)))
        })
    }

    /// Returns the replica's previous record of the key.
    pub fn insert(&mut self, replica: usize, key: u64, record: LastRecord) -> Option<LastRecord> {
        let previous = self.hashes.contains(&key).then(|| self.maps[replica].insert(key, record))?;
        while self.maps.iter().map(BTreeMap::len).sum::<usize>() > self.entries_max {
            let (first, last) = (*self.hashes.start(), *self.hashes.end());
            let cut = last - (last - first) / 8;
            self.hashes = first..=cut - 1;
            self.maps.iter_mut().for_each(|map| drop(map.split_off(&cut)));
        }
        previous
    }

    pub fn remove(&mut self, key: u64) {
        self.maps.iter_mut().for_each(|map| _ = map.remove(&key));
    }
}
